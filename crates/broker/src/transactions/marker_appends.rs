//! Appends markers to the partitions that this broker leads, and waits until they are safe: synced
//! by all in-sync replicas.

use std::{future::poll_fn, sync::Arc};

use tidelog_coordinator::{GroupRequest, GroupResponse, GroupShard};
use tidelog_protocol::batch::builder::marker_batch;
use tidelog_types::{
    ErrorCode, LeaderEpoch, TopicIdPartition,
    transaction_messages::{
        EndTxnMarker, MarkerRequest, OpenTransaction, ProducerIdAndEpoch, TransactionResult,
    },
};
use tidelog_wal::{Reservation, ReserveTicket};
use tokio::time::timeout;
use tracing::warn;

use super::{Transactions, broker_requests::SERVE_TIMEOUT, verification::name_of};
use crate::{
    coordinator::runtime::shard_trait::Shard as _,
    partition::{
        error_codes,
        purgatory::{ProduceWait, ProduceWaiter},
    },
};

/// A marker to append.
#[derive(Debug, Clone, Copy)]
pub(super) enum Marker {
    /// A coordinator ends a transaction.
    Requested(MarkerRequest),
    /// The leader aborts a transaction that no coordinator will end.
    Hanging(LedTransaction),
}

/// An open transaction in a partition that this broker leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LedTransaction {
    pub partition: TopicIdPartition,
    pub leader_epoch: LeaderEpoch,
    pub open: OpenTransaction,
}

impl Transactions {
    /// Appends the markers under one sync, and returns a code for each. A marker that isn't safe in
    /// time gets `REQUEST_TIMED_OUT`.
    pub(super) async fn append_markers(&self, markers: &[Marker]) -> Vec<ErrorCode> {
        let wait = ProduceWait::new(markers.len());
        match timeout(SERVE_TIMEOUT, self.append_and_wait(markers, &wait)).await {
            Ok(Err(code)) => vec![code; markers.len()],
            Ok(Ok(())) | Err(_) => (0..markers.len()).map(|slot| wait.outcome(slot)).collect(),
        }
    }

    /// Returns the transaction that a marker aborts although no coordinator has requested that.
    fn hanging_transaction(&self, marker: &Marker) -> Option<OpenTransaction> {
        match marker {
            Marker::Requested(it) => self.led_partition(it.partition)?.aborted_despite(it),
            Marker::Hanging(hanging) => Some(hanging.open),
        }
    }

    fn report_abort(&self, id: TopicIdPartition, hanging: Option<OpenTransaction>) {
        let Some(open) = hanging else { return };
        self.node.metrics.open_transactions.hanging_aborted.inc();
        let name = name_of(&self.node.replicas.topics(), id);
        warn!(
            topic = name.as_ref().map(|name| &*name.topic),
            partition = id.partition,
            producer_id = open.producer.id.0,
            producer_epoch = open.producer.epoch.0,
            first_offset = open.first_offset.0,
            "aborted a hanging transaction: its marker or its coordinator's records may be lost, \
             and it may have committed in other partitions"
        );
    }

    async fn append_and_wait(
        &self,
        markers: &[Marker],
        wait: &Arc<ProduceWait>,
    ) -> Result<(), ErrorCode> {
        let waiter = |slot| ProduceWaiter { wait: Arc::clone(wait), slot };
        let mut reservation = self.reserve(markers.len()).await?;
        let mut for_groups = Vec::new();
        for (slot, marker) in markers.iter().enumerate() {
            if self.is_offsets_partition(marker.partition()) {
                for_groups.push((slot, marker));
            } else if let Err(code) = self.append(marker, waiter(slot), &mut reservation) {
                waiter(slot).complete(code);
            }
        }
        drop(reservation);
        // A group shard is the only writer of its partition.
        let mut responses = Vec::with_capacity(for_groups.len());
        for (slot, marker) in for_groups {
            let request = match *marker {
                Marker::Requested(request) => GroupRequest::WriteMarker(request),
                Marker::Hanging(hanging) => GroupRequest::AbortHanging(hanging.open),
            };
            let (groups, hanging) = (&self.groups, self.hanging_transaction(marker));
            let response = self.send_to_shard(groups, marker.partition(), request).await;
            responses.push((slot, hanging, response));
        }
        for (slot, hanging, response) in responses {
            match response.await {
                Ok(GroupResponse::Marker(ErrorCode::None)) => {
                    self.report_abort(markers[slot].partition(), hanging);
                    waiter(slot).complete(ErrorCode::None);
                }
                Ok(GroupResponse::Marker(code)) | Err(code) => waiter(slot).complete(code),
                Ok(other) => unreachable!("unexpected response to a transaction marker: {other:?}"),
            }
        }
        poll_fn(|context| wait.poll(context)).await;
        Ok(())
    }

    /// Waits for WAL memory for this many markers, which all have the same size.
    async fn reserve(&self, count: usize) -> Result<Reservation, ErrorCode> {
        let marker =
            EndTxnMarker { result: TransactionResult::Abort, coordinator_epoch: LeaderEpoch::NONE };
        let bytes = marker_batch(ProducerIdAndEpoch::NONE, marker, 0).memory_bytes() * count as u64;
        let (wal, mut ticket) = (&self.node.wal, ReserveTicket::default());
        let reserved = poll_fn(|context| wal.poll_reserve(&mut ticket, bytes, context.waker()));
        reserved.await.map_err(|error| error_codes::storage(&error))
    }

    fn append(
        &self,
        marker: &Marker,
        waiter: ProduceWaiter,
        reservation: &mut Reservation,
    ) -> Result<(), ErrorCode> {
        let (id, topics) = (marker.partition(), self.node.replicas.topics());
        let topic = topics.with_id(id.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
        let partition = topic.partition(id.partition).map_err(|error| error.error_code())?;
        let hanging = self.hanging_transaction(marker);
        let appended = match *marker {
            Marker::Requested(request) => partition.append_marker(&request, waiter, reservation),
            Marker::Hanging(LedTransaction { open, leader_epoch, .. }) => {
                partition.abort_hanging(open, leader_epoch, waiter, reservation)
            }
        };
        appended.map_err(|error| error.error_code())?;
        // Not after the wait: if that fails, the retry finds no open transaction to report.
        self.report_abort(id, hanging);
        Ok(())
    }

    pub(super) fn is_offsets_partition(&self, id: TopicIdPartition) -> bool {
        let topics = self.node.replicas.topics();
        topics.with_id(id.topic_id).is_some_and(|topic| &*topic.name == GroupShard::TOPIC)
    }
}

impl Marker {
    fn partition(&self) -> TopicIdPartition {
        match self {
            Marker::Requested(request) => request.partition,
            Marker::Hanging(hanging) => hanging.partition,
        }
    }
}
