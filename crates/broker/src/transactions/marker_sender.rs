//! Writes the markers of each prepared transaction, and reports to its coordinator when all are
//! safe.
//!
//! One task ends a transaction, and it stops sending before it reports. A copy of a marker that is
//! still in flight then names a leader epoch, whose leader knows if the next transaction has begun.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{Arc, Mutex},
};

use tidelog_coordinator::transaction::{
    TransactionRequest,
    request::{TopicPartition, WriteMarkers},
};
use tidelog_journal::lock;
use tidelog_peers::{Request, Response};
use tidelog_types::{
    BrokerId, ErrorCode, TopicIdPartition,
    transaction_messages::{CoordinatorPosition, MarkerRequest},
};
use tokio::{sync::Notify, task::JoinSet, time::sleep_until};
use tracing::debug;

use super::{Transactions, broker_requests::RequestClass, verification::name_of};
use crate::{
    common::backoff::Backoff, coordinator::transaction::TRANSACTION_STATE_TOPIC,
    partition::replica_manager::LeaderAndEpoch,
};

/// The maximum number of markers in a request, which then takes one slot of a peer connection.
const MARKERS_PER_REQUEST_MAX: usize = 1000;

/// The prepared transactions of the local coordinator. A transactional id has one at a time, so the
/// coordinator's memory limit bounds them.
#[derive(Default)]
pub(crate) struct MarkerQueue {
    state: Mutex<QueueState>,
    added: Notify,
}

#[derive(Default)]
struct QueueState {
    /// The transactions that have no task yet, each with its shard.
    new: Vec<(i32, WriteMarkers)>,
    /// All transactions that are new or have a task.
    unfinished: BTreeSet<(Arc<str>, CoordinatorPosition)>,
}

/// The partitions that still need a marker, with the leader that the current attempt addresses.
type Unwritten = BTreeMap<TopicIdPartition, Option<LeaderAndEpoch>>;

/// Runs one task for each prepared transaction.
pub(super) async fn run(transactions: Arc<Transactions>) {
    let queue = &transactions.parts.markers;
    let mut tasks = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            () = queue.added.notified() => {
                for (shard, effect) in queue.take_new() {
                    let transactions = Arc::clone(&transactions);
                    tasks.spawn(Prepared { transactions, shard, effect }.end());
                }
            }
            Some(_) = tasks.join_next() => {}
        }
    }
}

impl MarkerQueue {
    /// Queues a shard's effect. A shard that is reloaded repeats its effects, and those that are
    /// still unfinished are ignored.
    pub fn push(&self, shard: i32, effect: WriteMarkers) {
        let mut state = lock(&self.state);
        if state.unfinished.insert((Arc::clone(&effect.transactional_id), effect.prepared_at)) {
            state.new.push((shard, effect));
            drop(state);
            self.added.notify_one();
        }
    }

    fn take_new(&self) -> Vec<(i32, WriteMarkers)> {
        mem::take(&mut lock(&self.state).new)
    }

    fn finish(&self, effect: WriteMarkers) {
        lock(&self.state).unfinished.remove(&(effect.transactional_id, effect.prepared_at));
    }
}

/// A transaction whose outcome is committed in its coordinator's log.
struct Prepared {
    transactions: Arc<Transactions>,
    shard: i32,
    effect: WriteMarkers,
}

impl Prepared {
    async fn end(self) {
        self.write_markers().await;
        self.report().await;
        self.transactions.parts.markers.finish(self.effect);
    }

    /// Returns once all markers are safe, or this broker has lost the shard for good.
    async fn write_markers(&self) {
        let transactions = &self.transactions;
        let partitions = self.effect.partitions.iter().filter_map(|name| self.id_of(name));
        let mut unwritten: Unwritten = partitions.map(|id| (id, None)).collect();
        let (mut class, mut backoff) = (RequestClass::Markers, Backoff::default());
        while self.led_shard().is_some() {
            unwritten.retain(|id, leader| {
                *leader = transactions.leader_of(*id);
                name_of(&transactions.parts.replicas.topics(), *id).is_some()
            });
            self.attempt(&mut unwritten, class).await;
            if unwritten.is_empty() {
                return;
            }
            tokio::select! {
                biased;
                () = self.leader_change(&unwritten) => backoff.reset(),
                () = sleep_until(backoff.next().into()) => {}
            }
            transactions.parts.metrics.open_transactions.marker_retries.inc();
            class = RequestClass::Background;
        }
    }

    /// Sends the markers to all leaders at once, and removes those that are safe. A leader change
    /// ends the attempt early; its late responses are never read.
    async fn attempt(&self, unwritten: &mut Unwritten, class: RequestClass) {
        let mut requests = JoinSet::new();
        for (leader, markers) in self.by_leader(unwritten) {
            for markers in markers.chunks(MARKERS_PER_REQUEST_MAX) {
                let transactions = Arc::clone(&self.transactions);
                requests.spawn(send_markers(transactions, leader, class, markers.to_vec()));
            }
        }
        loop {
            let response = tokio::select! {
                biased;
                response = requests.join_next() => response,
                () = self.leader_change(unwritten) => None,
            };
            let Some(Ok(written)) = response else { return };
            for id in written {
                unwritten.remove(&id);
            }
        }
    }

    fn by_leader(&self, unwritten: &Unwritten) -> BTreeMap<BrokerId, Vec<MarkerRequest>> {
        let WriteMarkers { producer, result, version, prepared_at, .. } = self.effect;
        let mut by_leader: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (&partition, leader) in unwritten {
            let Some(LeaderAndEpoch { leader, leader_epoch }) = *leader else { continue };
            let marker =
                MarkerRequest { partition, leader_epoch, producer, result, version, prepared_at };
            by_leader.entry(leader).or_default().push(marker);
        }
        by_leader
    }

    async fn leader_change(&self, unwritten: &Unwritten) {
        let has_changed =
            || unwritten.iter().any(|(id, leader)| self.transactions.leader_of(*id) != *leader);
        self.transactions.metadata_change(has_changed).await;
    }

    /// Sends `MarkersWritten` until the shard has committed it, or this broker has lost the shard.
    async fn report(&self) {
        let (transactions, mut backoff) = (&self.transactions, Backoff::default());
        while let Some(shard) = self.led_shard() {
            let request = TransactionRequest::MarkersWritten {
                transactional_id: Arc::clone(&self.effect.transactional_id),
                prepared_at: self.effect.prepared_at,
            };
            let coordinator = &transactions.parts.coordinator;
            if transactions.send_to_shard(coordinator, shard, request).await.await.is_ok() {
                return;
            }
            sleep_until(backoff.next().into()).await;
        }
    }

    /// Returns the transaction's shard if this broker still leads it in the coordinator's epoch.
    fn led_shard(&self) -> Option<TopicIdPartition> {
        let topics = self.transactions.parts.replicas.topics();
        let shard = topics.named(TRANSACTION_STATE_TOPIC).ok()?.partition(self.shard).ok()?;
        shard.offsets(self.effect.prepared_at.coordinator_epoch).is_ok().then(|| shard.id())
    }

    /// Returns `None` if the topic was deleted. It can't be too new for this broker: the metadata
    /// that made it the coordinator is newer than any with which earlier ones added partitions.
    fn id_of(&self, name: &TopicPartition) -> Option<TopicIdPartition> {
        let topic_id = self.transactions.parts.replicas.topics().named(&name.topic).ok()?.id;
        Some(TopicIdPartition { topic_id, partition: name.partition })
    }
}

/// Sends markers to their leader, and returns the partitions that need no further attempt.
async fn send_markers(
    transactions: Arc<Transactions>,
    leader: BrokerId,
    class: RequestClass,
    markers: Vec<MarkerRequest>,
) -> Vec<TopicIdPartition> {
    let partitions: Vec<_> = markers.iter().map(|marker| marker.partition).collect();
    let response = transactions.send(leader, class, Request::WriteMarkers(markers)).await;
    let Some(Response::MarkersWritten(codes)) = response else { return Vec::new() };
    let written = partitions.into_iter().zip(codes).filter(|(partition, code)| match code {
        // A partition with a later epoch of the producer has already ended this transaction.
        ErrorCode::None | ErrorCode::InvalidProducerEpoch => true,
        code => {
            debug!(%partition, %leader, error = code.text(), "a marker will be sent again");
            false
        }
    });
    written.map(|(partition, _)| partition).collect()
}
