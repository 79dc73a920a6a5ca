//! The wire format between nodes: frames and the messages in them.

mod field_codec;
mod frame_codec;
mod handshake;
mod proto;
mod raft_frames;
mod rpc_messages;
mod write_buffer;

use std::{io, time::Duration};

use crate::discovery::outdated_nodes::OutdatedNode;

pub use frame_codec::FETCH_BYTES_MAX;
pub(crate) use frame_codec::{Frame, FrameCodec, FrameKind};
pub use handshake::PROTOCOL_VERSION;
pub(crate) use handshake::{
    Challenge, Hello, Proof, Purpose, Welcome, fits_in_hello, is_standalone_frame, rejection_frame,
    standalone_frame, tls_offer_frame,
};
pub(crate) use raft_frames::{
    GROUP, Lane, RAFT_BYTES_MAX, RAFT_MESSAGES_MAX, raft_frame, raft_messages, snapshot_message,
};
pub(crate) use rpc_messages::{RpcRequest, RpcResponse};
pub(crate) use write_buffer::WriteBuffer;

/// The reason why a peer connection ended or could not be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error(transparent)]
    Io(io::Error),
    #[error("the peer closed the connection")]
    Closed,
    #[error("the peer timed out after {0:?}")]
    TimedOut(Duration),
    /// The peer violated the protocol.
    #[error("{0}")]
    Protocol(String),
    /// One of the two nodes rejected the other's hello, certificate or login.
    #[error("{0}")]
    Rejected(String),
    /// The peer doesn't speak this node's version of the protocol yet.
    #[error(transparent)]
    Outdated(OutdatedNode),
    /// The peer rejected a plaintext hello, and accepts TLS instead.
    #[error("{0}")]
    TlsOffered(String),
    /// The peer's address is unknown, does not resolve, or belongs to a different node.
    #[error("{0}")]
    PeerNotFound(String),
    /// The connection was closed for being idle. The next message reopens it.
    #[error("the connection is idle")]
    Idle,
}

impl ConnectionError {
    /// Returns whether the connection was refused or reset, which shows that no process listens at
    /// the address any more.
    pub(crate) fn is_refused_or_reset(&self) -> bool {
        let ConnectionError::Io(error) = self else { return false };
        matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset)
    }
}
