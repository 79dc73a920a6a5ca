//! The bytes between nodes: frames, and what they hold.

mod codec;
mod fields;
mod messages;
mod proto;
mod questions;
mod raft;
mod sending;

use std::{io, time::Duration};

pub use codec::FETCH_BYTES_MAX;
pub(crate) use codec::{Frame, FrameCodec, Kind};
pub use messages::PROTOCOL_VERSION;
pub(crate) use messages::{Hello, PROTOCOL_VERSION_MIN, Purpose, Welcome, can_be_said, refusal};
pub(crate) use questions::{Question, Reply};
pub(crate) use raft::{
    GROUP, Lane, RAFT_BYTES_MAX, RAFT_MESSAGES_MAX, raft_frame, raft_messages, snapshot_message,
};
pub(crate) use sending::Sending;

/// Why a connection ended, or never came to be.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Broken {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the other side closed the connection")]
    Closed,
    #[error("no sign of life for {0:?}")]
    Silent(Duration),
    /// The other side sent what it must not.
    #[error("{0}")]
    Bad(String),
    /// The other side wants nothing to do with this node.
    #[error("{0}")]
    Refused(String),
    /// Nobody, or another node, is where this one was looked for.
    #[error("{0}")]
    NotThere(String),
    /// Nothing was sent for long. The next message opens the connection again.
    #[error("not needed")]
    Idle,
}

impl Broken {
    /// Whether the other machine says that nobody listens there, or that whoever did is gone.
    pub(crate) fn is_refusal(&self) -> bool {
        let Broken::Io(error) = self else { return false };
        matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset)
    }
}
