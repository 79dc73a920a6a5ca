//! What a service knows about a connection, and how it changes what the connection reads next.

use std::{
    net::SocketAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use tidelog_types::{Identity, Principal};

use crate::response_memory_budget::ReplyBudget;

/// One connection, as a service sees it.
#[derive(Debug)]
pub struct ConnectionInfo {
    /// Unique in this process. A newer connection has a higher id.
    pub id: u64,
    /// The listener's name.
    pub listener: Arc<str>,
    /// The client's address. On the operator socket it is the loopback address, with port 0.
    pub peer: SocketAddr,
    /// Our address, as the client reached it.
    pub local: SocketAddr,
    /// How the client is connected.
    pub transport: Transport,
    /// The budget from which a large response reserves memory before it allocates.
    pub replies: Arc<ReplyBudget>,
    /// The client library and its version, once the client has named them.
    pub software: OnceLock<Box<str>>,
    /// The state behind this type's methods.
    pub control: ConnectionControl,
}

/// How a client is connected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Transport {
    /// TCP without encryption.
    Plaintext,
    /// TLS over TCP. Responses must not contain file ranges, because `sendfile` can't encrypt.
    Tls {
        /// The principal of the client's verified certificate, if it sent one.
        certificate: Option<Principal>,
    },
    /// The Unix socket in the data directory.
    Operator,
    /// The web console of this node or of another one, which has verified this user's login.
    /// Responses must not contain file ranges.
    Console(Identity),
}

/// The login and throttling state that a service sets and its connection obeys.
///
/// A change doesn't wake the connection. So a service makes it while it handles a request, or
/// before that request's response completes.
#[derive(Debug)]
pub struct ConnectionControl {
    is_logged_in: AtomicBool,
    expects_bare_tokens: AtomicBool,
    may_pause_reading: AtomicBool,
    /// The connection sets this field and the next three for the service.
    is_abandoned: AtomicBool,
    is_backed_up: AtomicBool,
    blocks_others: AtomicBool,
    is_draining: AtomicBool,
    created: Instant,
    /// The end of the mute, in nanoseconds since `created`, or 0 if the connection isn't muted.
    muted_until_ns: AtomicU64,
}

impl Default for ConnectionControl {
    fn default() -> ConnectionControl {
        ConnectionControl {
            is_logged_in: AtomicBool::new(false),
            expects_bare_tokens: AtomicBool::new(false),
            may_pause_reading: AtomicBool::new(false),
            is_abandoned: AtomicBool::new(false),
            is_backed_up: AtomicBool::new(false),
            blocks_others: AtomicBool::new(false),
            is_draining: AtomicBool::new(false),
            created: Instant::now(),
            muted_until_ns: AtomicU64::new(0),
        }
    }
}

impl ConnectionInfo {
    /// Lifts the limits before login. Until then, on a listener that requires a login, frames are
    /// small and each is handled only after the previous response is written.
    pub fn mark_logged_in(&self) {
        self.control.is_logged_in.store(true, Ordering::SeqCst);
    }

    /// Returns whether [`ConnectionInfo::mark_logged_in`] was called.
    #[must_use]
    pub fn is_logged_in(&self) -> bool {
        self.control.is_logged_in.load(Ordering::SeqCst)
    }

    /// Sets whether the next frames are SASL tokens without a request header, as they are after
    /// SaslHandshake version 0. It has no effect after the login.
    pub fn expect_bare_tokens(&self, is_expected: bool) {
        self.control.expects_bare_tokens.store(is_expected, Ordering::SeqCst);
    }

    /// Returns the last value passed to [`ConnectionInfo::expect_bare_tokens`].
    #[must_use]
    pub fn expects_bare_tokens(&self) -> bool {
        self.control.expects_bare_tokens.load(Ordering::SeqCst)
    }

    /// Lets the client pause in a response for as long as it may be idle, while at least half of
    /// the response memory is free.
    pub fn allow_read_pauses(&self) {
        self.control.may_pause_reading.store(true, Ordering::Relaxed);
    }

    pub(crate) fn may_pause_reading(&self) -> bool {
        self.control.may_pause_reading.load(Ordering::Relaxed)
    }

    /// Stops the handling of further requests until `until`. Responses are still sent. An existing
    /// mute is never shortened.
    pub fn mute_until(&self, until: Instant) {
        self.control.muted_until_ns.fetch_max(self.control.nanoseconds(until), Ordering::SeqCst);
    }

    /// Returns the end of the mute. It may have passed, if the connection hasn't run since.
    #[must_use]
    pub fn muted_until(&self) -> Option<Instant> {
        let nanoseconds = self.control.muted_until_ns.load(Ordering::SeqCst);
        (nanoseconds > 0).then(|| self.control.created + Duration::from_nanos(nanoseconds))
    }

    /// Returns whether the client has closed the connection while its requests were delayed. The
    /// service still receives those requests.
    #[must_use]
    pub fn is_abandoned(&self) -> bool {
        self.control.is_abandoned.load(Ordering::SeqCst)
    }

    pub(crate) fn mark_abandoned(&self) {
        self.control.is_abandoned.store(true, Ordering::SeqCst);
    }

    /// Returns whether so much input is queued behind a waiting request that
    /// [`ConnectionInfo::is_abandoned`] may miss the client's close, which arrives after it.
    #[must_use]
    pub fn is_backed_up(&self) -> bool {
        self.control.is_backed_up.load(Ordering::SeqCst)
    }

    pub(crate) fn set_backed_up(&self, is_backed_up: bool) {
        self.control.is_backed_up.store(is_backed_up, Ordering::SeqCst);
    }

    /// Returns whether a request has waited for long while the request memory is used up.
    #[must_use]
    pub fn blocks_others(&self) -> bool {
        self.control.blocks_others.load(Ordering::SeqCst)
    }

    pub(crate) fn set_blocks_others(&self, blocks_others: bool) {
        self.control.blocks_others.store(blocks_others, Ordering::SeqCst);
    }

    /// Returns whether the connection closes as soon as its requests have their responses.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.control.is_draining.load(Ordering::SeqCst)
    }

    pub(crate) fn mark_draining(&self) {
        self.control.is_draining.store(true, Ordering::SeqCst);
    }

    /// Ends the mute that lasted until `until`, unless the service has extended it meanwhile.
    pub(crate) fn unmute(&self, until: Instant) {
        let (muted, ended) = (&self.control.muted_until_ns, self.control.nanoseconds(until));
        let _ = muted.compare_exchange(ended, 0, Ordering::SeqCst, Ordering::SeqCst);
    }
}

impl ConnectionControl {
    fn nanoseconds(&self, until: Instant) -> u64 {
        u64::try_from(until.saturating_duration_since(self.created).as_nanos()).unwrap_or(u64::MAX)
    }
}
