//! What the coordinator's loop asks of a state machine over one partition of an internal topic.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tidelog_coordinator::{Growth, Now, RequestId};
use tidelog_types::{ErrorCode, TopicId};

use crate::partition::replica_manager::Topics;

/// One partition's state machine. Pure: it neither waits nor writes, and plans change nothing.
pub(crate) trait Shard: Send + 'static {
    /// What an operator decides about it.
    type Settings: Clone + Send + 'static;
    /// What it is asked.
    type Request: Send + 'static;
    /// What it answers.
    type Response: Send + 'static;
    /// What a plan says has happened.
    type Event;
    /// What a plan reports for metrics and the operator's log. It changes no state.
    type Notice;

    /// The internal topic whose partitions are its logs.
    const TOPIC: &'static str;

    /// One that knows nothing, to be loaded.
    fn new(settings: &Self::Settings) -> Self;

    /// Takes in one record of its log.
    ///
    /// # Errors
    /// When it is no record of this shard's, in words. Nothing has changed then.
    fn load(&mut self, record: LoggedRecord) -> Result<(), String>;

    /// What it leads to that the log was read to its end.
    fn plan_loaded(&self, now: Now) -> Plan<Self>;

    /// What a request leads to.
    fn plan(&self, id: RequestId, request: &Self::Request, now: Now) -> Plan<Self>;

    /// What time leads to.
    fn plan_due(&self, now: Now) -> Plan<Self>;

    /// Changes the shard.
    fn replay(&mut self, event: &Self::Event);

    /// What of an event goes to the log.
    fn logged(event: &Self::Event) -> Option<LoggedRecord>;

    /// When [`Shard::plan_due`] has something to do next, as [`Now::elapsed`].
    fn next_deadline(&self) -> Option<Duration>;

    /// What it takes in memory, near enough.
    fn memory_bytes(&self) -> usize;

    /// Drops what it holds about topics that don't exist any more.
    fn plan_reconcile(&self, topics: &Topics) -> Plan<Self>;

    /// Its log takes batches of at most so many bytes from now on. `max.message.bytes`
    fn set_batch_bytes_max(&mut self, bytes: usize);

    /// Topics that a request writes about, as they were when it was checked.
    fn topics(request: &Self::Request) -> impl Iterator<Item = (&str, TopicId)>;

    /// What a request is told whose record is larger than the log takes.
    fn too_large(request: &Self::Request) -> ErrorCode;
}

/// Counts and logs the notices of applied plans.
pub(crate) type Reporter<S> = Arc<dyn Fn(&<S as Shard>::Notice) + Send + Sync>;

/// One record, as the log keeps it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LoggedRecord {
    /// What it is about.
    pub key: Bytes,
    /// `None`: there is no such thing any more.
    pub value: Option<Bytes>,
}

/// Events to replay in order, and who is answered then.
pub(crate) struct Plan<S: Shard + ?Sized> {
    /// What has happened.
    pub events: Vec<S::Event>,
    /// To requests of this plan or of earlier ones.
    pub replies: Vec<(RequestId, S::Response)>,
    /// Passed to the [`Reporter`] if the plan is applied.
    pub notices: Vec<S::Notice>,
    /// What a request adds to [`Shard::memory_bytes`].
    pub growth: Growth,
}
