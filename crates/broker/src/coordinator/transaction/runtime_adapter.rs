//! Adapts `TransactionShard` to the coordinator runtime.

use std::{sync::Arc, time::Duration};

use bytes::BytesMut;
use tidelog_coordinator::{
    Evictable, Now, RequestId,
    transaction::{
        TransactionEvent, TransactionNotice, TransactionPlan, TransactionRecord,
        TransactionRequest, TransactionResponse, TransactionSettings, TransactionShard,
        WriteMarkers,
    },
};
use tidelog_types::{ErrorCode, Offset, TopicId, transaction_messages::CoordinatorPosition};

use super::TRANSACTION_STATE_TOPIC;
use crate::{
    coordinator::runtime::shard_trait::{Logged, LoggedRecord, Plan, Shard},
    metadata::coordinator_metadata::CoordinatorMetadata,
    partition::replica_manager::Topics,
};

/// An upper bound on the size of a one-record batch without the record's key and value.
const FRAME_BYTES_MAX: usize = 128;

impl Shard for TransactionShard {
    type Settings = TransactionSettings;
    type Request = TransactionRequest;
    type Response = TransactionResponse;
    type Event = TransactionEvent;
    type Notice = TransactionNotice;
    type Effect = WriteMarkers;

    const TOPIC: &'static str = TRANSACTION_STATE_TOPIC;
    const MEMORY_SETTING: &'static str = "transaction.memory.max.bytes";
    const EVICTIONS_PER_TURN_MAX: usize = 1_000;
    const MEMORY_ADVICE: &'static str =
        "raise transaction.memory.max.bytes, or lower transactional.id.expiration.ms";

    fn new(settings: &TransactionSettings) -> TransactionShard {
        TransactionShard::new(settings.clone())
    }

    fn load(&mut self, logged: Logged, offset: Offset) -> Result<(), String> {
        let Logged::Record(LoggedRecord { key, value, .. }) = logged else {
            return Err(
                "the record is a transaction marker, which doesn't belong in this topic".to_owned()
            );
        };
        let record = TransactionRecord::decode(&key, value.as_ref());
        TransactionShard::load(self, record.map_err(|error| error.to_string())?, offset);
        Ok(())
    }

    fn plan_loaded(&self, now: Now, position: CoordinatorPosition) -> Plan<Self> {
        TransactionShard::plan_loaded(self, now, position).into()
    }

    fn plan(
        &self,
        id: RequestId,
        request: &TransactionRequest,
        now: Now,
        position: CoordinatorPosition,
    ) -> Plan<Self> {
        TransactionShard::plan(self, id, request, now, position).into()
    }

    fn plan_due(&self, now: Now, position: CoordinatorPosition) -> Plan<Self> {
        TransactionShard::plan_due(self, now, position).into()
    }

    fn replay(&mut self, event: &TransactionEvent) {
        TransactionShard::replay(self, event);
    }

    fn logged(event: &TransactionEvent, _: &mut BytesMut) -> Option<Logged> {
        let (key, value) = event.record()?.encode();
        Some(Logged::Record(LoggedRecord { key, value, producer: None }))
    }

    fn next_deadline(&self) -> Option<Duration> {
        TransactionShard::next_deadline(self)
    }

    fn memory_bytes(&self) -> usize {
        TransactionShard::memory_bytes(self)
    }

    fn entry_id(request: &TransactionRequest) -> Option<&str> {
        match request {
            TransactionRequest::InitProducerId(init) => Some(&init.transactional_id),
            TransactionRequest::AddPartitions(add) => Some(&add.transactional_id),
            TransactionRequest::EndTxn(end) => Some(&end.transactional_id),
            _ => None,
        }
    }

    fn entry_memory(&self, id: &str) -> Option<(&Arc<str>, usize)> {
        self.memory_of(id)
    }

    fn choose_evictions(shards: &[&Self], bytes: usize, now: Now) -> Vec<Evictable> {
        TransactionShard::choose_evictions(shards, bytes, now)
    }

    fn plan_eviction(
        &self,
        ids: &[Arc<str>],
        now: Now,
        position: CoordinatorPosition,
    ) -> Plan<Self> {
        TransactionShard::plan_eviction(self, ids, now, position).into()
    }

    /// A deleted topic stays in its transactions, and gets no markers when they end.
    fn plan_reconcile(&self, _: &Topics) -> Plan<Self> {
        TransactionPlan::default().into()
    }

    fn set_metadata(&mut self, metadata: Arc<CoordinatorMetadata>) {
        TransactionShard::set_metadata(self, metadata);
    }

    fn set_unclean_election_offset(&mut self, offset: Offset) {
        TransactionShard::set_unclean_election_offset(self, offset);
    }

    fn set_batch_bytes_max(&mut self, bytes: usize) {
        self.set_record_bytes_max(bytes.saturating_sub(FRAME_BYTES_MAX));
    }

    fn topics(request: &TransactionRequest) -> impl Iterator<Item = (&str, TopicId)> {
        let partitions = match request {
            TransactionRequest::AddPartitions(add) => add.partitions.as_slice(),
            _ => &[],
        };
        partitions.iter().map(|(partition, topic_id)| (&*partition.topic, *topic_id))
    }

    /// Kafka's code for this.
    fn too_large(_: &TransactionRequest) -> ErrorCode {
        ErrorCode::UnknownServerError
    }

    fn finishes_work(request: &TransactionRequest) -> bool {
        matches!(request, TransactionRequest::MarkersWritten { .. })
    }
}

impl From<TransactionPlan> for Plan<TransactionShard> {
    fn from(plan: TransactionPlan) -> Plan<TransactionShard> {
        let TransactionPlan { events, replies, effects, notices, growth } = plan;
        Plan { events, replies, effects, notices, growth }
    }
}
