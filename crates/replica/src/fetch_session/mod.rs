//! Incremental fetch sessions (KIP-227), which let requests and responses omit unchanged
//! partitions.
//!
//! A session is not tied to a connection. It ends when the client closes it, or when the broker
//! evicts it for a session of higher priority.

mod cache;
mod session;

#[cfg(test)]
mod tests;

pub use cache::{CacheLimits, CreatedSession, FetchSessionCache};
pub use session::{FetchSession, ReadSummary, Slot};

/// The id of a fetch session. Always positive, except for [`SessionId::NONE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub i32);

impl SessionId {
    /// No session.
    pub const NONE: SessionId = SessionId(0);
}

/// The sequence number of a request within a fetch session. The first incremental fetch has epoch
/// 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionEpoch(pub i32);

impl SessionEpoch {
    /// The epoch of a full fetch that creates a session.
    pub const INITIAL: SessionEpoch = SessionEpoch(0);
    /// The epoch of a full fetch without a session. It closes the session whose id is in the
    /// request.
    pub const FINAL: SessionEpoch = SessionEpoch(-1);

    /// Returns the epoch of the next request. Wraps from `i32::MAX` to 1, because 0 creates a
    /// session.
    #[must_use]
    pub fn next(self) -> SessionEpoch {
        assert!(self >= SessionEpoch::INITIAL, "cannot increment fetch session epoch {}", self.0);
        SessionEpoch(if self.0 == i32::MAX { 1 } else { self.0 + 1 })
    }
}

/// The kind of fetch that a request's session id and epoch select.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionRequest {
    /// A full fetch without a session. Closes the session with this id, if any.
    Sessionless(SessionId),
    /// A full fetch that creates a new session. Closes the session with this id, if any.
    Full(SessionId),
    /// An incremental fetch in an existing session.
    Incremental(SessionId, SessionEpoch),
}

impl SessionRequest {
    /// Classifies a fetch request by its session id and session epoch.
    #[must_use]
    pub fn classify(session_id: i32, session_epoch: i32) -> SessionRequest {
        let id = SessionId(session_id);
        match SessionEpoch(session_epoch) {
            SessionEpoch::FINAL => SessionRequest::Sessionless(id),
            SessionEpoch::INITIAL => SessionRequest::Full(id),
            epoch => SessionRequest::Incremental(id, epoch),
        }
    }
}
