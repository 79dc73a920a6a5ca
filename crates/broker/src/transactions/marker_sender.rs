//! Writes the markers of each prepared transaction, and reports to its coordinator when all are
//! safe.
//!
//! One task ends a transaction, and it stops sending before it reports. A copy of a marker that is
//! still in flight then names a leader epoch, whose leader knows if the next transaction has begun.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use tidelog_base::lock;
use tidelog_coordinator::transaction::{
    TransactionRequest,
    request::{TopicPartition, WriteMarkers},
};
use tidelog_peers::{Request, Response};
use tidelog_types::{
    BrokerId, ErrorCode, TopicIdPartition,
    transaction_messages::{CoordinatorPosition, MarkerRequest},
};
use tokio::{sync::Notify, task::JoinSet, time::sleep};
use tracing::{debug, warn};

use super::{Transactions, broker_requests::RequestClass, verification::name_of};
use crate::{
    common::RETRY_BACKOFF, coordinator::transaction::TRANSACTION_STATE_TOPIC,
    partition::replica_manager::LeaderAndEpoch,
};

/// The maximum number of markers in a request, which then takes one slot of a peer connection.
const MARKERS_PER_REQUEST_MAX: usize = 1000;
/// How long markers may stay unwritten before the first warning. A failover takes less.
const WARNING_DELAY: Duration = Duration::from_secs(10);
/// The time between two warnings about one transaction.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);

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

/// The errors with which leaders rejected markers in one attempt.
type Rejections = BTreeMap<TopicIdPartition, ErrorCode>;

/// The time of the next warning about a transaction that can't finish.
struct NextWarning(Instant);

impl NextWarning {
    fn new(started: Instant) -> NextWarning {
        NextWarning(started + WARNING_DELAY)
    }

    /// Returns whether to warn now. If so, schedules the next warning.
    fn take_if_due(&mut self, now: Instant) -> bool {
        let is_due = now >= self.0;
        if is_due {
            self.0 = now + WARNING_INTERVAL;
        }
        is_due
    }
}

/// Runs one task for each prepared transaction.
pub(super) async fn run(transactions: Arc<Transactions>) {
    let queue = &transactions.markers;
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
        self.transactions.markers.finish(self.effect);
    }

    /// Returns once all markers are safe, or this broker has lost the shard for good.
    async fn write_markers(&self) {
        let transactions = &self.transactions;
        let partitions = self.effect.partitions.iter().filter_map(|name| self.id_of(name));
        let mut unwritten: Unwritten = partitions.map(|id| (id, None)).collect();
        let (mut class, mut backoff) = (RequestClass::Markers, RETRY_BACKOFF);
        let mut next_warning = NextWarning::new(Instant::now());
        while self.led_shard().is_some() {
            unwritten.retain(|id, leader| {
                *leader = transactions.leader_of(*id);
                name_of(&transactions.node.replicas.topics(), *id).is_some()
            });
            let rejections = self.attempt(&mut unwritten, class).await;
            if unwritten.is_empty() {
                return;
            }
            if next_warning.take_if_due(Instant::now()) {
                self.warn_unwritten(&unwritten, &rejections);
            }
            tokio::select! {
                biased;
                () = self.leader_change(&unwritten) => backoff.reset(),
                () = sleep(backoff.delay()) => {}
            }
            transactions.node.metrics.open_transactions.marker_retries.inc();
            class = RequestClass::Background;
        }
    }

    /// Sends the markers to all leaders at once, and removes those that are safe. A leader change
    /// ends the attempt early; its late responses are never read.
    async fn attempt(&self, unwritten: &mut Unwritten, class: RequestClass) -> Rejections {
        let (mut requests, mut rejections) = (JoinSet::new(), Rejections::new());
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
            let Some(Ok(results)) = response else { return rejections };
            for (partition, code) in results {
                // A partition with a later epoch of the producer has already ended the transaction.
                if matches!(code, ErrorCode::None | ErrorCode::InvalidProducerEpoch) {
                    unwritten.remove(&partition);
                } else {
                    debug!(%partition, error = code.text(), "retrying a transaction marker");
                    rejections.insert(partition, code);
                }
            }
        }
    }

    /// Logs the first partition that still lacks its marker, and the reason.
    fn warn_unwritten(&self, unwritten: &Unwritten, rejections: &Rejections) {
        let Some((id, leader)) = unwritten.first_key_value() else { return };
        let Some(name) = name_of(&self.transactions.node.replicas.topics(), *id) else { return };
        let error = match (leader, rejections.get(id)) {
            (_, Some(code)) => code.name(),
            (Some(_), None) => "the leader did not respond".to_owned(),
            (None, None) => "the partition has no leader".to_owned(),
        };
        warn!(
            transactional_id = &*self.effect.transactional_id,
            partition = %format_args!("{}-{}", name.topic, name.partition),
            leader = leader.map(|known| known.leader.0),
            error,
            unwritten_markers = unwritten.len(),
            "a transaction cannot finish until this partition accepts its marker; trying again"
        );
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
        let (transactions, mut backoff) = (&self.transactions, RETRY_BACKOFF);
        while let Some(shard) = self.led_shard() {
            let request = TransactionRequest::MarkersWritten {
                transactional_id: Arc::clone(&self.effect.transactional_id),
                prepared_at: self.effect.prepared_at,
            };
            let coordinator = &transactions.coordinator;
            if transactions.send_to_shard(coordinator, shard, request).await.await.is_ok() {
                return;
            }
            sleep(backoff.delay()).await;
        }
    }

    /// Returns the transaction's shard if this broker still leads it in the coordinator's epoch.
    fn led_shard(&self) -> Option<TopicIdPartition> {
        let topics = self.transactions.node.replicas.topics();
        let shard = topics.named(TRANSACTION_STATE_TOPIC).ok()?.partition(self.shard).ok()?;
        shard.offsets(self.effect.prepared_at.coordinator_epoch).is_ok().then(|| shard.id())
    }

    /// Returns `None` if the topic was deleted. It can't be too new for this broker: the metadata
    /// that made it the coordinator is newer than any with which earlier ones added partitions.
    fn id_of(&self, name: &TopicPartition) -> Option<TopicIdPartition> {
        let topic_id = self.transactions.node.replicas.topics().named(&name.topic).ok()?.id;
        let id = TopicIdPartition { topic_id, partition: name.partition };
        // No transaction adds a mirrored partition, so it has replaced one of the same name.
        (!self.transactions.node.replicas.is_mirrored(id)).then_some(id)
    }
}

/// Sends markers to their leader, and returns each partition's result, or none without a response.
async fn send_markers(
    transactions: Arc<Transactions>,
    leader: BrokerId,
    class: RequestClass,
    markers: Vec<MarkerRequest>,
) -> Vec<(TopicIdPartition, ErrorCode)> {
    let partitions: Vec<_> = markers.iter().map(|marker| marker.partition).collect();
    let response = transactions.send(leader, class, Request::WriteMarkers(markers)).await;
    let Some(Response::MarkersWritten(codes)) = response else { return Vec::new() };
    partitions.into_iter().zip(codes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unwritten_markers_are_reported_after_ten_seconds_and_then_once_a_minute() {
        let started = Instant::now();
        let mut next = NextWarning::new(started);
        let warned = (0..140).filter(|s| next.take_if_due(started + Duration::from_secs(*s)));
        assert_eq!(warned.collect::<Vec<_>>(), [10, 70, 130]);
    }
}
