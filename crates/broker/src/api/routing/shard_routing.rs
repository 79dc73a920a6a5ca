//! Sends a client's request to one or more shards of a coordinator, and builds the response from
//! their results.

use std::{
    iter,
    pin::Pin,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use tidelog_net::request_handler_trait::{CloseReason, Handled, PendingReply, Reply};
use tidelog_protocol::Outgoing;
use tidelog_types::{ErrorCode, Principal, TopicIdPartition};
use tokio::sync::oneshot;

use crate::{
    api::broker::Broker,
    coordinator::runtime::command_queue::{
        CoordinatorHandle, ReplyTo, ResponseReceiver, ShardRequest,
    },
};

/// What a handler makes of the shards' results.
pub(crate) enum Finished {
    Now(Result<Outgoing, CloseReason>),
    /// The response needs more than the shards know. The future must end by itself.
    Later(LaterResponse),
}

type LaterResponse = Pin<Box<dyn Future<Output = Result<Outgoing, CloseReason>> + Send>>;

impl From<Result<Outgoing, CloseReason>> for Finished {
    fn from(response: Result<Outgoing, CloseReason>) -> Finished {
        Finished::Now(response)
    }
}

/// Sends each call to its shard, unless it has already failed, and passes the results to `finish`
/// in the same order. With a `timeout` of `None`, only the shards' own timers apply.
pub(crate) fn call_coordinator<Request, Response, F, R: Into<Finished>>(
    broker: &Broker,
    user: Option<Principal>,
    handle: &CoordinatorHandle<Request, Response>,
    calls: impl ExactSizeIterator<Item = Result<(TopicIdPartition, Request), ErrorCode>>,
    timeout: Option<Duration>,
    finish: F,
) -> Handled
where
    Request: Send + 'static,
    Response: Send + 'static,
    F: FnOnce(Vec<Result<Response, ErrorCode>>) -> R,
    F: Send + Unpin + 'static,
{
    let mut requests = Vec::with_capacity(calls.len());
    let users = iter::repeat_n(user, calls.len());
    let results = calls.zip(users).map(|(call, user)| match call {
        Err(code) => PendingResult::Ready(Err(code)),
        // Another coordinator may have newer state.
        Ok((shard, _)) if broker.may_be_deposed(shard) => {
            PendingResult::Ready(Err(ErrorCode::NotCoordinator))
        }
        Ok((TopicIdPartition { partition, .. }, request)) => {
            let (sender, receiver) = oneshot::channel();
            requests.push(ShardRequest { partition, request, user, reply: ReplyTo(sender) });
            PendingResult::Waiting(receiver)
        }
    });
    let results = results.collect();
    let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
    let finish = Some(move |results| -> Finished { finish(results).into() });
    let reply = ShardReply { results, ready_count: 0, deadline, finish, later: None };
    let pending = |reply| Handled::Reply(Reply::Pending(Box::new(reply)));
    if requests.is_empty() {
        return pending(reply);
    }
    match handle.try_send(requests) {
        Ok(()) => pending(reply),
        Err(requests) => {
            let handle = handle.clone();
            Handled::Wait(Box::pin(async move {
                handle.send(requests).await;
                pending(reply)
            }))
        }
    }
}

enum PendingResult<Response> {
    Ready(Result<Response, ErrorCode>),
    Waiting(ResponseReceiver<Response>),
}

struct ShardReply<Response, F> {
    results: Vec<PendingResult<Response>>,
    /// The number of trailing results that are ready.
    ready_count: usize,
    deadline: Option<Instant>,
    finish: Option<F>,
    later: Option<LaterResponse>,
}

impl<Response, F> ShardReply<Response, F>
where
    F: FnOnce(Vec<Result<Response, ErrorCode>>) -> Finished,
{
    /// Builds the response. Results that are still pending get the error code `pending_code`.
    fn finish(&mut self, pending_code: ErrorCode) -> Finished {
        let result = self.results.drain(..).map(|slot| match slot {
            PendingResult::Ready(result) => result,
            PendingResult::Waiting(mut receiver) => {
                receiver.try_recv().unwrap_or(Err(pending_code))
            }
        });
        let finish = self.finish.take().expect("a completed response must not be polled again");
        finish(result.collect())
    }
}

impl<Response, F> PendingReply for ShardReply<Response, F>
where
    Response: Send,
    F: FnOnce(Vec<Result<Response, ErrorCode>>) -> Finished + Send + Unpin,
{
    fn poll_reply(&mut self, context: &mut Context<'_>) -> Poll<Result<Outgoing, CloseReason>> {
        if let Some(later) = &mut self.later {
            return later.as_mut().poll(context);
        }
        // The shards respond mostly in order. So waiting for the last result first wakes this task
        // once, and not for each result.
        for slot in self.results.iter_mut().rev().skip(self.ready_count) {
            if let PendingResult::Waiting(receiver) = slot {
                let Poll::Ready(result) = Pin::new(receiver).poll(context) else {
                    return Poll::Pending;
                };
                // A closed channel means that the loop stopped with the broker.
                *slot = PendingResult::Ready(result.unwrap_or(Err(ErrorCode::NotCoordinator)));
            }
            self.ready_count += 1;
        }
        match self.finish(ErrorCode::NotCoordinator) {
            Finished::Now(response) => Poll::Ready(response),
            Finished::Later(later) => self.later.insert(later).as_mut().poll(context),
        }
    }

    fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn expire(&mut self) -> Poll<Result<Outgoing, CloseReason>> {
        match self.later.is_none().then(|| self.finish(ErrorCode::CoordinatorNotAvailable)) {
            Some(Finished::Now(response)) => Poll::Ready(response),
            // No time is left for the second step. The client retries on a new connection.
            Some(Finished::Later(_)) | None => Poll::Ready(Err(CloseReason::Shutdown)),
        }
    }

    /// A member that is waiting for a rebalance must not delay shutdown.
    fn on_shutdown(&mut self) {
        self.deadline = Some(Instant::now());
    }
}
