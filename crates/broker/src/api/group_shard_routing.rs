//! Sends a client's request to one or more group shards, and builds the response from their
//! results.

use std::{
    future::Future as _,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use tidelog_coordinator::{GroupRequest, GroupResponse};
use tidelog_net::request_handler_trait::{CloseReason, Handled, PendingReply, Reply};
use tidelog_protocol::Outgoing;
use tidelog_types::{ErrorCode, TopicIdPartition};
use tokio::sync::oneshot;

use super::{
    broker::Broker,
    offsets_topic::{self, partition_of},
};
use crate::coordinator::runtime::command_queue::{ReplyTo, ResponseReceiver, ShardRequest};

/// The timeout for a request's records to be committed. JoinGroup and SyncGroup also wait for other
/// members, so the shard's own timers end them instead.
pub(crate) const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A shard's response, or the error code that replaces it.
pub(crate) type ShardResult = Result<GroupResponse, ErrorCode>;

/// One part of a client's request: a request for a shard, or an error that is already known.
pub(crate) enum GroupCall {
    /// A request for the shard that owns this group.
    ForGroup(String, GroupRequest),
    /// A request for the shard with this partition index.
    ForPartition(i32, GroupRequest),
    /// The request has already failed with this error.
    Failed(ErrorCode),
}

/// Sends the calls to their shards, and passes the results to `finish` in the same order. With a
/// `timeout` of `None`, only the shards' own timers apply.
pub(crate) fn call_shards<F>(
    broker: &Arc<Broker>,
    calls: Vec<GroupCall>,
    timeout: Option<Duration>,
    finish: F,
) -> Handled
where
    F: FnOnce(Vec<ShardResult>) -> Result<Outgoing, CloseReason> + Send + Unpin + 'static,
{
    // This image is at least as new as the one that FindCoordinator responded from.
    let image = broker.image.load();
    let topic_id = offsets_topic::find(&image);
    let mut requests = Vec::with_capacity(calls.len());
    let results = calls.into_iter().map(|call| {
        let (partition, request) = match call {
            GroupCall::Failed(code) => return PendingResult::Ready(Err(code)),
            GroupCall::ForPartition(partition, request) => (partition, request),
            GroupCall::ForGroup(group_id, request) => match partition_of(&image, &group_id) {
                Some(partition) => (partition, request),
                // The client then sends FindCoordinator, which creates the topic.
                None => return PendingResult::Ready(Err(ErrorCode::NotCoordinator)),
            },
        };
        // Another coordinator may have newer offsets and generations.
        let shard = topic_id.map(|topic_id| TopicIdPartition { topic_id, partition });
        if shard.is_some_and(|shard| broker.may_be_deposed(shard)) {
            return PendingResult::Ready(Err(ErrorCode::NotCoordinator));
        }
        let (sender, receiver) = oneshot::channel();
        requests.push(ShardRequest { partition, request, reply: ReplyTo(sender) });
        PendingResult::Waiting(receiver)
    });
    let results = results.collect();
    let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
    let reply = GroupReply { results, ready_count: 0, deadline, finish: Some(finish) };
    let pending = |reply| Handled::Reply(Reply::Pending(Box::new(reply)));
    if requests.is_empty() {
        return pending(reply);
    }
    match broker.groups.handle.try_send(requests) {
        Ok(()) => pending(reply),
        Err(requests) => {
            let handle = broker.groups.handle.clone();
            Handled::Wait(Box::pin(async move {
                handle.send(requests).await;
                pending(reply)
            }))
        }
    }
}

enum PendingResult {
    Ready(ShardResult),
    Waiting(ResponseReceiver<GroupResponse>),
}

struct GroupReply<F> {
    results: Vec<PendingResult>,
    /// The number of leading results that are ready.
    ready_count: usize,
    deadline: Option<Instant>,
    finish: Option<F>,
}

impl<F> GroupReply<F>
where
    F: FnOnce(Vec<ShardResult>) -> Result<Outgoing, CloseReason>,
{
    /// Builds the response. Results that are still pending get the error code `pending_code`.
    fn finish(&mut self, pending_code: ErrorCode) -> Poll<Result<Outgoing, CloseReason>> {
        let result = self.results.drain(..).map(|slot| match slot {
            PendingResult::Ready(result) => result,
            PendingResult::Waiting(_) => Err(pending_code),
        });
        let finish = self.finish.take().expect("a reply is polled until it is ready, once");
        Poll::Ready(finish(result.collect()))
    }
}

impl<F> PendingReply for GroupReply<F>
where
    F: FnOnce(Vec<ShardResult>) -> Result<Outgoing, CloseReason> + Send + Unpin,
{
    fn poll_reply(&mut self, context: &mut Context<'_>) -> Poll<Result<Outgoing, CloseReason>> {
        while let Some(slot) = self.results.get_mut(self.ready_count) {
            if let PendingResult::Waiting(receiver) = slot {
                let Poll::Ready(result) = Pin::new(receiver).poll(context) else {
                    return Poll::Pending;
                };
                // A closed channel means that the loop stopped with the broker.
                *slot = PendingResult::Ready(result.unwrap_or(Err(ErrorCode::NotCoordinator)));
            }
            self.ready_count += 1;
        }
        self.finish(ErrorCode::NotCoordinator)
    }

    fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn expire(&mut self) -> Poll<Result<Outgoing, CloseReason>> {
        self.finish(ErrorCode::CoordinatorNotAvailable)
    }

    /// A member that is waiting for a rebalance must not delay shutdown.
    fn on_shutdown(&mut self) {
        self.deadline = Some(Instant::now());
    }
}
