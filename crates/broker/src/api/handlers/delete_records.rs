//! Handles DeleteRecords (KIP-107). The response waits until every in-sync replica has the new log
//! start offset on disk, and is an error if those are fewer than `min.insync.replicas`.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Instant,
};

use bytes::Bytes;
use kafka_protocol::messages::{
    DeleteRecordsRequest, DeleteRecordsResponse,
    delete_records_request::DeleteRecordsPartition,
    delete_records_response::{DeleteRecordsPartitionResult, DeleteRecordsTopicResult},
};
use tidelog_metadata::is_internal_topic;
use tidelog_net::request_handler_trait::{CloseReason, Handled, PendingReply, Reply};
use tidelog_protocol::{Outgoing, RequestError, request};
use tidelog_types::{
    ErrorCode, Offset,
    acl::{AclOperation, Resource},
};

use crate::{
    api::{
        broker::Broker,
        pending_reply::{extend_for_leader, timeout},
        request_context::RequestContext,
    },
    partition::{
        Partition,
        purgatory::{ProduceWait, ProduceWaiter},
        replica_manager::Topics,
    },
};

/// The special offset that deletes all records below the high watermark.
const HIGH_WATERMARK: i64 = -1;
/// The low watermark in the response for a partition whose deletion failed.
const NO_LOW_WATERMARK: i64 = -1;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DeleteRecordsRequest = request::decode(context.version(), body)?;
    let items = request.topics.iter().map(|topic| topic.partitions.len()).sum();
    broker.check_topic_items(&context, items)?;
    let topics = broker.replicas.topics();
    // Reuse the Produce purgatory: one counter, and one outcome per partition.
    let wait = ProduceWait::new(items);
    let mut partitions = Vec::with_capacity(items);
    for topic in &request.topics {
        let allowed = broker.require(&context, AclOperation::Delete, Resource::topic(&topic.name));
        for wanted in &topic.partitions {
            let found = allowed.and_then(|()| find(&topics, &topic.name, wanted.partition_index));
            let waiter = ProduceWaiter { wait: Arc::clone(&wait), slot: partitions.len() };
            partitions.push(delete(found, wanted, waiter));
        }
    }
    let deadline = context.started().checked_add(timeout(request.timeout_ms));
    let broker = Arc::clone(broker);
    let reply = DeleteRecords { broker, context, request, partitions, wait, deadline };
    Ok(Handled::Reply(Reply::Pending(Box::new(reply))))
}

/// Starts deleting one partition's records, and returns its new log start offset. On an error,
/// completes the waiter with it and returns `None`.
fn delete(
    partition: Result<Arc<Partition>, ErrorCode>,
    wanted: &DeleteRecordsPartition,
    waiter: ProduceWaiter,
) -> Option<(Arc<Partition>, Offset)> {
    let partition = match partition {
        Ok(partition) => partition,
        Err(code) => {
            waiter.complete(code);
            return None;
        }
    };
    let before = (wanted.offset != HIGH_WATERMARK).then_some(Offset(wanted.offset));
    let (wait, slot) = (Arc::clone(&waiter.wait), waiter.slot);
    match partition.delete_records(before, waiter) {
        Ok(start) => Some((partition, start)),
        Err(error) => {
            ProduceWaiter { wait, slot }.complete(error.error_code());
            None
        }
    }
}

/// Looks up a partition, and checks that its records may be deleted.
fn find(topics: &Topics, topic: &str, index: i32) -> Result<Arc<Partition>, ErrorCode> {
    let topic = topics.named(topic).map_err(|error| error.error_code())?;
    if is_internal_topic(&topic.name) {
        return Err(ErrorCode::InvalidTopicException);
    }
    let partition = topic.partition_for_client(index).map_err(|error| error.error_code())?;
    // A compact-only topic must keep the last record of each key, so deletion is rejected.
    match topic.settings.is_compacted() && !topic.settings.has_delete_policy() {
        true => Err(ErrorCode::PolicyViolation),
        false => Ok(Arc::clone(partition)),
    }
}

/// A DeleteRecords request that waits for its deletions to be replicated.
struct DeleteRecords {
    broker: Arc<Broker>,
    context: RequestContext,
    request: DeleteRecordsRequest,
    /// The partitions and their new log start offsets in request order, or `None` if rejected.
    partitions: Vec<Option<(Arc<Partition>, Offset)>>,
    wait: Arc<ProduceWait>,
    deadline: Option<Instant>,
}

impl DeleteRecords {
    fn finish(&self) -> Result<Outgoing, CloseReason> {
        let metrics = &self.broker.metrics;
        let mut slots = self.partitions.iter().enumerate();
        let mut topics = Vec::with_capacity(self.request.topics.len());
        for topic in &self.request.topics {
            let slots = slots.by_ref().take(topic.partitions.len());
            let results = topic.partitions.iter().zip(slots).map(|(wanted, (slot, partition))| {
                let code = self.wait.outcome(slot);
                let deleted = partition.as_ref().filter(|_| code == ErrorCode::None);
                let low_watermark =
                    deleted.map_or(NO_LOW_WATERMARK, |(it, _)| it.log_start_offset().0);
                DeleteRecordsPartitionResult::default()
                    .with_partition_index(wanted.partition_index)
                    .with_low_watermark(low_watermark)
                    .with_error_code(self.context.error(metrics, code))
            });
            let partitions = results.collect();
            let result = DeleteRecordsTopicResult::default().with_name(topic.name.clone());
            topics.push(result.with_partitions(partitions));
        }
        let response = DeleteRecordsResponse::default().with_topics(topics);
        self.context.encode(metrics, &response)
    }
}

impl PendingReply for DeleteRecords {
    fn poll_reply(&mut self, context: &mut Context<'_>) -> Poll<Result<Outgoing, CloseReason>> {
        self.wait.poll(context).map(|()| self.finish())
    }

    fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn expire(&mut self) -> Poll<Result<Outgoing, CloseReason>> {
        self.deadline = extend_for_leader(self.context.started(), || {
            let slots = self.partitions.iter().enumerate();
            let pending = slots.filter(|(slot, _)| self.wait.is_pending(*slot));
            pending
                .filter_map(|(_, it)| it.as_ref())
                .any(|(it, start)| it.have_followers_deleted(*start) && it.due_deletion().is_none())
        });
        if self.deadline.is_some() { Poll::Pending } else { Poll::Ready(self.finish()) }
    }
}
