//! The `Shard` trait: a coordinator's state machine over one partition of an internal topic.

use std::{sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use tidelog_coordinator::{Evictable, MemoryGrowth, Now, RequestId};
use tidelog_types::{
    ErrorCode, Offset, TopicId,
    transaction_messages::{CoordinatorPosition, EndTxnMarker, ProducerIdAndEpoch},
};

use crate::{
    metadata::coordinator_metadata::CoordinatorMetadata, partition::replica_manager::Topics,
};

/// The state machine of one partition. It is pure: it neither waits nor writes, and planning
/// changes nothing.
///
/// A plan is given the `position` of its first logged event. Each further one gets the next offset.
pub(crate) trait Shard: Send + 'static {
    /// The shard's configuration.
    type Settings: Send + Sync + 'static;
    /// The shard's request type.
    type Request: Send + 'static;
    /// The shard's response type.
    type Response: Send + 'static;
    /// A state change that a plan produces and `replay` applies.
    type Event;
    /// An event that a plan reports for metrics and the operator's log. It changes no state.
    type Notice: Send;
    /// Work outside the shard that may start only once its plan is committed.
    type Effect: Send + 'static;

    /// The internal topic whose partitions store the shards' records.
    const TOPIC: &'static str;
    /// The key of the coordinator's memory limit.
    const MEMORY_SETTING: &'static str;
    /// How many entries one turn of the loop evicts. With a limit, requests run between the search
    /// and the removal, so [`Shard::plan_eviction`] must check each entry again.
    const EVICTIONS_PER_TURN_MAX: usize = usize::MAX;
    /// What the operator can do when the memory limit rejects requests. It names the setting.
    const MEMORY_ADVICE: &'static str;

    /// Creates an empty shard, ready to be loaded.
    fn new(settings: &Self::Settings) -> Self;

    /// Replays the record or marker at `offset` during a load. A standby shard is only loaded, for
    /// as long as its broker follows the partition, so this must not accumulate history.
    ///
    /// # Errors
    /// Returns a description if the record can't be decoded. The shard is then unchanged.
    fn load(&mut self, logged: Logged, offset: Offset) -> Result<(), String>;

    /// Returns the in-memory state that must last as long as the leader epoch. If an append fails,
    /// these events are replayed after the reload, which may lack the newest records.
    fn events_for_reload(&self) -> Vec<Self::Event> {
        Vec::new()
    }

    /// Plans the work that follows a completed load.
    fn plan_loaded(&self, now: Now, position: CoordinatorPosition) -> Plan<Self>;

    /// Plans a request.
    fn plan(
        &self,
        id: RequestId,
        request: &Self::Request,
        now: Now,
        position: CoordinatorPosition,
    ) -> Plan<Self>;

    /// Plans the work of the timers that are due.
    fn plan_due(&self, now: Now, position: CoordinatorPosition) -> Plan<Self>;

    /// Applies an event to the shard's state.
    fn replay(&mut self, event: &Self::Event);

    /// Applies a plan's events in order.
    fn replay_all(&mut self, events: &[Self::Event]) {
        events.iter().for_each(|event| self.replay(event));
    }

    /// Returns what the log stores for an event, or `None` if the event isn't persisted.
    /// Its key and value may be split off `buffer`, which stays empty.
    fn logged(event: &Self::Event, buffer: &mut BytesMut) -> Option<Logged>;

    /// Returns when [`Shard::plan_due`] next has work, on the clock of [`Now::elapsed`].
    fn next_deadline(&self) -> Option<Duration>;

    /// Returns the shard's estimated memory use.
    fn memory_bytes(&self) -> usize;

    /// Returns the id of the group or transaction to which a request may add memory.
    fn entry_id(request: &Self::Request) -> Option<&str>;

    /// Returns the shard's copy of such an id, and the entry's estimated memory use.
    fn entry_memory(&self, id: &str) -> Option<(&Arc<str>, usize)>;

    /// Chooses idle entries of these shards that together free `bytes`, if there are enough.
    fn choose_evictions(shards: &[&Self], bytes: usize, now: Now) -> Vec<Evictable>;

    /// Plans the removal of the entries that [`Shard::choose_evictions`] has chosen.
    fn plan_eviction(
        &self,
        ids: &[Arc<str>],
        now: Now,
        position: CoordinatorPosition,
    ) -> Plan<Self>;

    /// Plans the removal of state for topics that no longer exist.
    fn plan_reconcile(&self, topics: &Topics) -> Plan<Self>;

    /// Replaces the metadata that the shard plans with.
    fn set_metadata(&mut self, _: Arc<CoordinatorMetadata>) {}

    /// Sets the offset below which the loaded records precede an unclean election.
    fn set_unclean_election_offset(&mut self, _: Offset) {}

    /// Sets the maximum batch size of the shard's log. `max.message.bytes`
    fn set_batch_bytes_max(&mut self, bytes: usize);

    /// Returns the topics that a request writes state for, with the ids they had when it was
    /// validated.
    fn topics(request: &Self::Request) -> impl Iterator<Item = (&str, TopicId)>;

    /// Returns the error code for a request whose record exceeds the maximum batch size.
    fn too_large(request: &Self::Request) -> ErrorCode;

    /// Returns whether a crash must keep all of a request's records or none. If they exceed one
    /// batch, the request is too large.
    fn needs_one_batch(_: &Self::Request) -> bool {
        false
    }

    /// Returns whether a request changes nothing and responds at once. A shard that has only
    /// replayed the committed records may then serve it, without [`Shard::plan_loaded`].
    fn is_read(_: &Self::Request) -> bool {
        false
    }

    /// Returns whether a request finishes work that was admitted earlier, as a marker does. New
    /// work must not starve it, so the limits that reject other requests leave room for it.
    fn finishes_work(request: &Self::Request) -> bool;
}

/// Counts and logs the notices of applied plans.
pub(crate) type Reporter<S> = Arc<dyn Fn(&<S as Shard>::Notice) + Send + Sync>;

/// Receives the effects of committed plans in order, each with its shard's partition. It runs on
/// the coordinator's thread, so it must not block.
pub(crate) type EffectSink<S> = Arc<dyn Fn(i32, <S as Shard>::Effect) + Send + Sync>;

/// What a shard's log stores at one offset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Logged {
    /// One of the shard's records.
    Record(LoggedRecord),
    /// The marker that ends a producer's transaction in this log.
    Marker { producer: ProducerIdAndEpoch, marker: EndTxnMarker },
}

/// A serialized coordinator record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LoggedRecord {
    /// The record key.
    pub key: Bytes,
    /// The record value, or `None` for a tombstone.
    pub value: Option<Bytes>,
    /// The producer whose transaction includes the record, if any.
    pub producer: Option<ProducerIdAndEpoch>,
}

/// The events to replay in order, and the responses to send afterwards.
pub(crate) struct Plan<S: Shard + ?Sized> {
    /// The state changes to replay.
    pub events: Vec<S::Event>,
    /// Responses to this request or to earlier ones.
    pub replies: Vec<(RequestId, S::Response)>,
    /// Passed to the [`EffectSink`] when the responses are sent. If an append fails first, they are
    /// dropped, so [`Shard::plan_loaded`] must plan those that the log still calls for.
    pub effects: Vec<S::Effect>,
    /// Passed to the [`Reporter`] if the plan is applied.
    pub notices: Vec<S::Notice>,
    /// The memory that the request adds to [`Shard::memory_bytes`].
    pub growth: MemoryGrowth,
}
