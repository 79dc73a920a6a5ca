//! The `Service` trait through which connections dispatch requests, and its response types.

use std::{
    fmt,
    future::Future,
    net::IpAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_protocol::encoded_response::Outgoing;

pub use crate::connection_info::ConnectionInfo;

/// Handles the requests of all connections of a listener.
pub trait Service: Send + Sync + 'static {
    /// The service's per-connection state. Pending responses may also hold a reference to it.
    type ConnectionState: Default + Send + Sync + 'static;

    /// Handles one request frame, which has the header but no length prefix. Called in arrival
    /// order on the connection's task, so it must not block and should not compute for long.
    ///
    /// `frame` has its own allocation, so keeping a slice of it retains no other request. `now` is
    /// the time of dispatch. After [`ConnectionInfo::expect_bare_tokens`], `frame` is only a token.
    fn handle(
        &self,
        connection: &Arc<ConnectionInfo>,
        state: &Arc<Self::ConnectionState>,
        frame: Bytes,
        now: Instant,
    ) -> Handled;

    /// Returns the bytes that handling this request allocates and its response may retain,
    /// excluding the frame. An expensive request is handled only once that memory is available.
    fn cost(&self, frame: &Bytes) -> u64 {
        let _ = frame;
        0
    }

    /// Records the time that a request spent in a phase. `api_key` is the raw value from the frame.
    fn record_phase(&self, api_key: i16, phase: Phase, time: Duration) {
        let _ = (api_key, phase, time);
    }

    /// Returns the `host:port` of this process's HTTP server, to which misdirected HTTP clients are
    /// pointed.
    fn http_address(&self) -> Option<&str> {
        None
    }

    /// Returns the quota on new connections per second from this address, if it has one.
    fn connection_creation_rate(&self, ip: IpAddr) -> Option<u32> {
        let _ = ip;
        None
    }
}

/// The phases of a received request, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// The request waits for earlier requests to be handled, or for memory.
    Queue,
    /// The service is handling the request.
    Handle,
    /// The response is pending. Requests that complete immediately skip this phase.
    Wait,
    /// The response is complete but not fully written, because of earlier responses or a slow
    /// client.
    Write,
}

impl Phase {
    /// Every phase, in order.
    pub const ALL: [Phase; 4] = [Phase::Queue, Phase::Handle, Phase::Wait, Phase::Write];

    /// The phase as metrics name it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Phase::Queue => "queue",
            Phase::Handle => "handle",
            Phase::Wait => "wait",
            Phase::Write => "write",
        }
    }
}

/// The outcome of handling one request.
pub enum Handled {
    /// The request gets a response, now or later, after the responses to earlier requests.
    Reply(Reply),
    /// The request gets no response (a produce request with `acks=0`).
    NoReply,
    /// The connection closes after the responses to earlier requests.
    Close(CloseReason),
    /// The request gets this response, and then the connection closes.
    ReplyAndClose(Outgoing, CloseReason),
    /// The connection handles and reads nothing more until this resolves. Replies to requests
    /// before it still go out.
    Wait(Pin<Box<dyn Future<Output = Handled> + Send>>),
}

/// A response that is either complete or pending.
pub enum Reply {
    /// The encoded response, ready to be written.
    Ready(Outgoing),
    /// A delayed response. It is polled only when it is next in the connection's queue.
    Pending(Box<dyn PendingReply>),
}

/// A delayed response that waits for an offset, a deadline or another broker.
///
/// Dropped without a further call when its connection ends first.
pub trait PendingReply: Send {
    /// Polls for the response. Implementations must register the waker before they check their
    /// condition, so that no event is missed. Called only for the connection's next response.
    fn poll_reply(&mut self, cx: &mut Context<'_>) -> Poll<Result<Outgoing, CloseReason>>;

    /// Returns the time at which the wait expires, or `None` for never. May change between polls.
    fn deadline(&self) -> Option<Instant>;

    /// Called instead of [`PendingReply::poll_reply`] once the deadline has passed and polling
    /// gave nothing. `Pending` keeps waiting for the waker registered by the last poll.
    fn expire(&mut self) -> Poll<Result<Outgoing, CloseReason>>;

    /// Notifies the response that the process is shutting down. A response that waits only for an
    /// event that may never occur should move its deadline earlier. May be called repeatedly.
    fn on_shutdown(&mut self) {}
}

/// Why a connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CloseReason {
    /// The client closed it, or the network did.
    Disconnected,
    /// The input is not a valid request: bad length, or undecodable header or body.
    Malformed,
    /// A request longer than `socket.request.max.bytes`.
    Oversized,
    /// An API key or version that is not served.
    Unsupported,
    /// A write with `acks=0` failed, a producer's topic id is stale, or a producer must send its
    /// queued requests again. Only closing notifies it.
    ProduceFailed,
    /// The client is not authorized or has not authenticated.
    Unauthorized,
    /// The TLS handshake failed.
    HandshakeFailed,
    /// No TLS handshake and login within `connection.login.timeout.ms`, and a newer connection
    /// needed the place.
    LoginTimeout,
    /// The client had not logged in, and a newer connection needed its place among
    /// `max.connections.before.login`.
    Displaced,
    /// The request failed with an internal error, which was logged.
    Internal,
    /// No traffic within `connections.max.idle.ms`, or no login in that time.
    Idle,
    /// No whole request within `connection.first.request.timeout.ms`, and a newer connection needed
    /// the place.
    NoRequest,
    /// The client read too little of its responses within `connection.write.stall.timeout.ms`.
    SlowReader,
    /// A request took longer to arrive than `connection.request.timeout.ms` allows.
    SlowSender,
    /// `queued.max.request.bytes` was exhausted, and this connection's request had stalled longest.
    Evicted,
    /// A request may have been delayed on this connection, since its client has used a newer one.
    Superseded,
    /// The process is shutting down, or clients must fail over to another broker.
    Shutdown,
}

impl CloseReason {
    /// Every reason, in order of declaration.
    pub const ALL: [CloseReason; 17] = [
        CloseReason::Disconnected,
        CloseReason::Malformed,
        CloseReason::Oversized,
        CloseReason::Unsupported,
        CloseReason::ProduceFailed,
        CloseReason::Unauthorized,
        CloseReason::HandshakeFailed,
        CloseReason::LoginTimeout,
        CloseReason::Displaced,
        CloseReason::Internal,
        CloseReason::Idle,
        CloseReason::NoRequest,
        CloseReason::SlowReader,
        CloseReason::SlowSender,
        CloseReason::Evicted,
        CloseReason::Superseded,
        CloseReason::Shutdown,
    ];

    /// The reason as metrics and logs name it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            CloseReason::Disconnected => "disconnected",
            CloseReason::Malformed => "malformed",
            CloseReason::Oversized => "oversized",
            CloseReason::Unsupported => "unsupported",
            CloseReason::ProduceFailed => "produce_failed",
            CloseReason::Unauthorized => "unauthorized",
            CloseReason::HandshakeFailed => "tls_handshake_failed",
            CloseReason::LoginTimeout => "login_timeout",
            CloseReason::Displaced => "displaced_before_login",
            CloseReason::Internal => "internal",
            CloseReason::Idle => "idle",
            CloseReason::NoRequest => "no_request",
            CloseReason::SlowReader => "slow_reader",
            CloseReason::SlowSender => "slow_sender",
            CloseReason::Evicted => "evicted",
            CloseReason::Superseded => "superseded",
            CloseReason::Shutdown => "shutdown",
        }
    }
}

impl fmt::Display for CloseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
