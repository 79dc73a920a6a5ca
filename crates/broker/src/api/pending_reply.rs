//! Pending replies, which wait for a result from another thread or for a future.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use tidelog_net::request_handler_trait::{CloseReason, Handled, PendingReply, Reply};
use tidelog_protocol::Outgoing;
use tidelog_types::ErrorCode;
use tokio::sync::oneshot;

/// The timeout for an admin request that has no timeout field.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// How often a request that has outlasted its timeout checks whether it now waits for a follower.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The outcome of waiting for another thread.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum WaitOutcome<T> {
    /// The thread responded.
    Received(T),
    /// The thread didn't respond in time, but may still execute the request.
    TimedOut,
    /// The thread dropped the request without responding.
    Dropped,
}

impl<T> WaitOutcome<Result<T, ErrorCode>> {
    /// Returns the controller's result, or the client's error code for a missing one.
    pub fn into_result(self) -> Result<T, ErrorCode> {
        match self {
            WaitOutcome::Received(result) => result,
            WaitOutcome::TimedOut => Err(ErrorCode::RequestTimedOut),
            WaitOutcome::Dropped => Err(ErrorCode::NotController),
        }
    }
}

/// A reply that is encoded once another thread has responded.
pub(crate) struct ParkedReply<T, F> {
    receiver: oneshot::Receiver<T>,
    deadline: Option<Instant>,
    finish: Option<F>,
}

/// Parks a reply until `receiver` yields a value or `timeout` passes.
pub(crate) fn park<T, F>(
    receiver: oneshot::Receiver<T>,
    timeout: Option<Duration>,
    finish: F,
) -> Handled
where
    T: Send + 'static,
    F: FnOnce(WaitOutcome<T>) -> Result<Outgoing, CloseReason> + Send + Unpin + 'static,
{
    let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
    let awaited = ParkedReply { receiver, deadline, finish: Some(finish) };
    Handled::Reply(Reply::Pending(Box::new(awaited)))
}

/// Returns a response that is already encoded.
pub(crate) fn ready(response: Result<Outgoing, CloseReason>) -> Handled {
    response.map_or_else(Handled::Close, |outgoing| Handled::Reply(Reply::Ready(outgoing)))
}

/// Responds with a future's result. The future starts once the connection's earlier responses are
/// complete, and is dropped if the client disconnects or the broker shuts down.
pub(crate) fn respond_with(
    response: impl Future<Output = Result<Outgoing, CloseReason>> + Send + 'static,
) -> Handled {
    let reply = FutureReply { response: Box::pin(response), shutdown_at: None };
    Handled::Reply(Reply::Pending(Box::new(reply)))
}

/// Converts a request's `timeout_ms`. A negative value becomes zero.
pub(crate) fn timeout(milliseconds: i32) -> Duration {
    Duration::from_millis(u64::try_from(milliseconds).unwrap_or(0))
}

/// Returns the next deadline of a request whose timeout has passed, if it goes on waiting. The
/// timeout limits only the wait for followers: Kafka's clients don't allow for a leader's sync.
pub(crate) fn extend_for_leader(
    started: Instant,
    awaits_only_leader: impl FnOnce() -> bool,
) -> Option<Instant> {
    let now = Instant::now();
    (now < started + DEFAULT_TIMEOUT && awaits_only_leader()).then(|| now + RECHECK_INTERVAL)
}

impl<T, F> ParkedReply<T, F>
where
    F: FnOnce(WaitOutcome<T>) -> Result<Outgoing, CloseReason>,
{
    fn finish(&mut self, outcome: WaitOutcome<T>) -> Poll<Result<Outgoing, CloseReason>> {
        let finish = self.finish.take().expect("a completed response must not be polled again");
        Poll::Ready(finish(outcome))
    }
}

impl<T, F> PendingReply for ParkedReply<T, F>
where
    T: Send,
    F: FnOnce(WaitOutcome<T>) -> Result<Outgoing, CloseReason> + Send + Unpin,
{
    fn poll_reply(&mut self, context: &mut Context<'_>) -> Poll<Result<Outgoing, CloseReason>> {
        match Pin::new(&mut self.receiver).poll(context) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Ok(value)) => self.finish(WaitOutcome::Received(value)),
            Poll::Ready(Err(_)) => self.finish(WaitOutcome::Dropped),
        }
    }

    fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn expire(&mut self) -> Poll<Result<Outgoing, CloseReason>> {
        self.finish(WaitOutcome::TimedOut)
    }
}

struct FutureReply {
    response: Pin<Box<dyn Future<Output = Result<Outgoing, CloseReason>> + Send>>,
    shutdown_at: Option<Instant>,
}

impl PendingReply for FutureReply {
    fn poll_reply(&mut self, context: &mut Context<'_>) -> Poll<Result<Outgoing, CloseReason>> {
        self.response.as_mut().poll(context)
    }

    fn deadline(&self) -> Option<Instant> {
        self.shutdown_at
    }

    fn expire(&mut self) -> Poll<Result<Outgoing, CloseReason>> {
        Poll::Ready(Err(CloseReason::Shutdown))
    }

    fn on_shutdown(&mut self) {
        self.shutdown_at.get_or_insert_with(Instant::now);
    }
}
