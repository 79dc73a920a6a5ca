//! Waits until a request's batches are acknowledged, and encodes the response.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Instant,
};

use tidelog_net::request_handler_trait::{CloseReason, Handled, PendingReply, Reply};
use tidelog_protocol::{
    Outgoing,
    produce::{ProducePartitionResponse, ProduceResponse, ProduceTopicResponse},
};
use tidelog_types::{Acks, ErrorCode};

use crate::{
    api::{
        broker::Broker,
        pending_reply::extend_for_leader,
        request_context::RequestContext,
        routing::{leader_hints, silent_brokers, stuck_producers},
    },
    metrics::topics::is_produce_failure,
    partition::purgatory::ProduceWait,
};

/// A Produce response that waits only for its partitions to acknowledge the batches.
pub(super) struct ProduceReply {
    pub broker: Arc<Broker>,
    pub context: RequestContext,
    pub response: ProduceResponse,
    pub wait: Arc<ProduceWait>,
    pub deadline: Option<Instant>,
}

impl ProduceReply {
    /// Responds at once if the batches are acknowledged, and otherwise parks the response.
    pub(super) fn respond(mut self, acks: Acks) -> Handled {
        if acks == Acks::None {
            return self.close_on_error();
        }
        if self.wait.is_complete() {
            return Handled::Reply(Reply::Ready(self.finish()));
        }
        Handled::Reply(Reply::Pending(Box::new(self)))
    }

    /// Fills in each partition's outcome and encodes the response.
    fn finish(&mut self) -> Outgoing {
        let metrics = &self.broker.metrics;
        let partitions = self.response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
        for (slot, partition) in partitions.enumerate() {
            let code = self.wait.outcome(slot);
            self.context.error(metrics, code);
            if code != ErrorCode::None && partition.error_code == ErrorCode::None {
                // The appended batch may still be committed later. The client retries.
                *partition = ProducePartitionResponse::failed(partition.index, code);
            }
        }
        self.count_errors_by_topic();
        leader_hints::hint_produce(&self.broker, &self.context, &mut self.response);
        silent_brokers::hint_produce(&self.broker, &self.context, &mut self.response);
        stuck_producers::on_produce(&self.broker, &self.context, &self.response);
        self.response.throttle_time_ms = self.context.throttle_produce();
        let RequestContext { header, .. } = &self.context;
        let outgoing = self.response.encode(header.api_version, header.correlation_id);
        self.context.finish(metrics, outgoing)
    }

    /// Returns whether some batch waits only for this broker's sync.
    fn awaits_only_a_sync(&self) -> bool {
        let topics = self.broker.replicas.topics();
        let batches = self.response.topics.iter();
        let batches = batches.flat_map(|it| it.partitions.iter().map(|batch| (&it.topic, batch)));
        let mut pending = batches.enumerate().filter(|(slot, _)| self.wait.is_pending(*slot));
        pending.any(|(_, (topic, batch))| {
            let partition = topics.find(topic).and_then(|topic| topic.partition(batch.index));
            partition.is_ok_and(|partition| partition.have_followers_synced(batch.base_offset))
        })
    }

    fn count_errors_by_topic(&self) {
        for ProduceTopicResponse { topic, partitions } in &self.response.topics {
            let errors = partitions.iter().filter(|it| it.error_code != ErrorCode::None).count();
            if errors > 0
                && let Ok(topic) = self.broker.replicas.topics().find(topic)
            {
                let failures = partitions.iter().filter(|it| is_produce_failure(it.error_code));
                let failures = failures.count() as u64;
                topic.counters.produce_failed(errors as u64, failures);
                self.broker.metrics.produce.failures.inc_by(failures);
                if partitions.iter().any(|it| it.error_code == ErrorCode::NotEnoughReplicas) {
                    self.broker.note_if_mirrored(topic.id);
                }
            }
        }
    }

    /// With acks=0 there is no response, so closing the connection is the only way to signal an
    /// error.
    fn close_on_error(&mut self) -> Handled {
        self.finish();
        let mut partitions = self.response.topics.iter().flat_map(|topic| &topic.partitions);
        match partitions.all(|partition| partition.error_code == ErrorCode::None) {
            true => Handled::NoReply,
            false => Handled::Close(CloseReason::ProduceFailed),
        }
    }
}

impl PendingReply for ProduceReply {
    fn poll_reply(&mut self, context: &mut Context<'_>) -> Poll<Result<Outgoing, CloseReason>> {
        match self.wait.poll(context) {
            Poll::Ready(()) => Poll::Ready(Ok(self.finish())),
            Poll::Pending => Poll::Pending,
        }
    }

    fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn expire(&mut self) -> Poll<Result<Outgoing, CloseReason>> {
        self.deadline = extend_for_leader(self.context.started(), || self.awaits_only_a_sync());
        if self.deadline.is_some() { Poll::Pending } else { Poll::Ready(Ok(self.finish())) }
    }
}
