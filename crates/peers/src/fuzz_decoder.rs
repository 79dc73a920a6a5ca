//! Decodes the bytes of a peer connection without a socket, for the fuzzer and for corpus replay.
//!
//! Every message that parses must survive a round trip through the encoder.

use bytes::BytesMut;
use tokio_util::codec::Decoder as _;

use crate::{
    raft::snapshot_receiver::SnapshotReceiver,
    wire::{
        Challenge, ConnectionError, Frame, FrameCodec, FrameKind, Hello, Proof, RpcRequest,
        RpcResponse, Welcome, raft_frame, raft_messages,
    },
};

/// The Raft id of the sending node.
const FROM: u64 = 1;
/// The Raft id of the receiving node.
const TO: u64 = 2;
/// The response size that the receiving node has requested.
const EXPECTED_BYTES: usize = 16 << 10;

/// The kind of traffic that a connection carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamKind {
    /// The handshake of the connecting node.
    Hello,
    /// The response to a hello.
    Welcome,
    /// Raft messages.
    Raft,
    /// Requests and snapshot chunks.
    Requests,
    /// Acknowledgements and responses.
    Responses,
    /// Acknowledgements and responses, including fetch responses with records.
    Records,
}

/// The receiving end of a connection, fed with bytes by the caller.
#[derive(Debug)]
pub struct StreamDecoder {
    kind: StreamKind,
    codec: FrameCodec,
    source: BytesMut,
    snapshot_receiver: SnapshotReceiver,
}

impl StreamDecoder {
    /// Creates a decoder that expects this kind of traffic.
    #[must_use]
    pub fn new(kind: StreamKind) -> StreamDecoder {
        let mut codec = FrameCodec::new(match kind {
            StreamKind::Hello => &[FrameKind::Hello, FrameKind::Proof],
            StreamKind::Welcome => &[FrameKind::Welcome, FrameKind::Refusal, FrameKind::Challenge],
            StreamKind::Raft => &[FrameKind::Ping, FrameKind::SlowPing, FrameKind::Raft],
            StreamKind::Requests => &[FrameKind::Ping, FrameKind::SlowPing, FrameKind::Request],
            StreamKind::Responses => &[FrameKind::Ack, FrameKind::Response],
            StreamKind::Records => &[FrameKind::Ack, FrameKind::Response, FrameKind::Records],
        });
        codec.expected_bytes = EXPECTED_BYTES;
        StreamDecoder {
            kind,
            codec,
            source: BytesMut::new(),
            snapshot_receiver: SnapshotReceiver::default(),
        }
    }

    /// Returns the capacity of the receive buffer, in bytes.
    #[must_use]
    pub fn buffer_capacity(&self) -> usize {
        self.source.capacity()
    }

    /// Feeds received bytes to the decoder, and returns the number of frames that they completed.
    ///
    /// # Errors
    /// The reason why a node would close the connection.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<usize, String> {
        self.source.extend_from_slice(bytes);
        let mut decode = || self.codec.decode(&mut self.source);
        let mut frames = 0;
        while let Some(frame) = decode().map_err(|broken| broken.to_string())? {
            let checked = check_round_trip(self.kind, &mut self.snapshot_receiver, &frame);
            checked.map_err(|broken| broken.to_string())?;
            frames += 1;
        }
        Ok(frames)
    }
}

fn check_round_trip(
    kind: StreamKind,
    receiver: &mut SnapshotReceiver,
    frame: &Frame,
) -> Result<(), ConnectionError> {
    match kind {
        _ if frame.body.is_empty() => {}
        _ if frame.kind == FrameKind::Challenge => {
            let challenge = Challenge::parse(frame)?;
            assert_eq!(Challenge::parse(&challenge.frame())?, challenge);
        }
        _ if frame.kind == FrameKind::Proof => {
            let proof = Proof::parse(frame)?;
            assert_eq!(Proof::parse(&proof.frame())?, proof);
        }
        StreamKind::Hello => {
            let hello = Hello::parse(frame)?;
            assert_eq!(Hello::parse(&hello.frame())?, hello);
        }
        StreamKind::Welcome => {
            let welcome = Welcome::parse(frame)?;
            assert_eq!(Welcome::parse(&welcome.frame())?, welcome);
        }
        StreamKind::Raft => {
            let messages = raft_messages(frame, FROM, TO)?;
            assert_eq!(raft_messages(&raft_frame(&messages), FROM, TO)?, messages);
        }
        StreamKind::Requests => {
            let (number, request) = RpcRequest::parse(frame)?;
            let again = joined(request.frame(number));
            assert_eq!(RpcRequest::parse(&again)?, (number, request.clone()));
            match request {
                RpcRequest::Request(_) | RpcRequest::Cancel => {}
                RpcRequest::SnapshotBegin { message, data_bytes, data_crc, .. } => {
                    receiver.begin(&message, (FROM, TO), (data_bytes, data_crc))?;
                }
                RpcRequest::SnapshotChunk { position, data } => {
                    receiver.add(FROM, position, &data)?;
                }
            }
        }
        StreamKind::Responses | StreamKind::Records => {
            let (number, reply) = RpcResponse::parse(frame)?;
            let again = reply.frame(number);
            assert_eq!(RpcResponse::parse(&joined(again))?, (number, reply));
        }
    }
    Ok(())
}

/// Joins the buffers of an outgoing frame into one body, as a receiver would see it.
fn joined(frame: Frame) -> Frame {
    let pieces = [vec![frame.body], frame.more].concat();
    Frame::of(frame.kind, pieces.concat().into())
}
