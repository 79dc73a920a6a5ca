//! Splits a byte stream into frames. A frame's kind and length are validated before any of its body
//! is buffered.

use bytes::{Buf, Bytes, BytesMut};
use protobuf::Message;
use tidelog_types::protobuf_nesting_guard::{Shape, has_no_groups};
use tokio_util::codec::Decoder;

use super::ConnectionError;

/// The size of a frame header: a 4-byte length and the kind.
pub(super) const HEADER_BYTES: usize = 5;

/// The maximum number of record bytes that a follower requests in one fetch.
pub const FETCH_BYTES_MAX: usize = 8 << 20;
/// The maximum size of one batch, which is the upper limit of `message.max.bytes` and
/// `socket.request.max.bytes`.
const BATCH_BYTES_MAX: usize = i32::MAX as usize;
/// The maximum size of a frame without records.
const PLAIN_BYTES_MAX: usize = 16 << 20;

/// The type of a frame's body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum FrameKind {
    Hello = 1,
    Welcome = 2,
    Refusal = 3,
    /// Acknowledges that the peer has read one more frame. Has no body.
    Ack = 4,
    /// Requests only an acknowledgement. Has no body.
    Ping = 5,
    Raft = 6,
    Request = 7,
    Response = 8,
    /// A fetch response with records.
    Records = 9,
    /// A ping after which the sender may be silent for long. Has no body.
    SlowPing = 10,
    /// Responds only to a hello that offers a login.
    Challenge = 11,
    Proof = 12,
}

impl FrameKind {
    /// Returns the maximum body size for this frame kind.
    pub(crate) fn bytes_max(self) -> usize {
        match self {
            FrameKind::Ack | FrameKind::Ping | FrameKind::SlowPing => 0,
            FrameKind::Refusal | FrameKind::Challenge | FrameKind::Proof => 4 << 10,
            FrameKind::Hello => 64 << 10,
            FrameKind::Welcome => 512 << 10,
            FrameKind::Raft | FrameKind::Request | FrameKind::Response => PLAIN_BYTES_MAX,
            FrameKind::Records => PLAIN_BYTES_MAX + FETCH_BYTES_MAX + BATCH_BYTES_MAX,
        }
    }
}

/// One frame, without its length.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) kind: FrameKind,
    pub(crate) body: Bytes,
    /// Further buffers that follow `body` in an outgoing frame. A received frame has everything in
    /// `body`.
    pub(crate) more: Vec<Bytes>,
}

impl Frame {
    pub(crate) const ACK: Frame = Frame::of(FrameKind::Ack, Bytes::new());
    pub(crate) const PING: Frame = Frame::of(FrameKind::Ping, Bytes::new());
    pub(crate) const SLOW_PING: Frame = Frame::of(FrameKind::SlowPing, Bytes::new());

    pub(crate) const fn of(kind: FrameKind, body: Bytes) -> Frame {
        Frame { kind, body, more: Vec::new() }
    }

    pub(crate) fn new(kind: FrameKind, message: &impl Message) -> Frame {
        Frame::of(
            kind,
            message.write_to_bytes().expect("a peer message must have all required fields").into(),
        )
    }

    /// Returns the frame's size on the wire, including the header.
    pub(crate) fn len(&self) -> usize {
        HEADER_BYTES + self.body_bytes()
    }

    /// Returns the size of the body, across all of its buffers.
    pub(crate) fn body_bytes(&self) -> usize {
        self.body.len() + self.more.iter().map(Bytes::len).sum::<usize>()
    }

    /// Parses the body as the protobuf message `M`, whose nesting `shape` describes.
    pub(crate) fn parse<M: Message>(&self, shape: Shape) -> Result<M, ConnectionError> {
        parse(&self.body, shape)
    }
}

/// Parses a protobuf message from a peer, after checking that it contains no groups.
pub(super) fn parse<M: Message>(bytes: &Bytes, shape: Shape) -> Result<M, ConnectionError> {
    let name = M::descriptor_static().name();
    if !has_no_groups(bytes, shape) {
        return Err(ConnectionError::Protocol(format!(
            "the peer sent a {name} that is truncated or uses protobuf groups, which are not \
             supported"
        )));
    }
    M::parse_from_carllerche_bytes(bytes).map_err(|error| {
        ConnectionError::Protocol(format!("the peer sent a malformed {name}: {error}"))
    })
}

/// Reads the frames of one direction of a connection.
#[derive(Debug)]
pub(crate) struct FrameCodec {
    /// The frame kinds that the peer may currently send.
    pub(crate) accepts: &'static [FrameKind],
    /// The response size that this node requested. Buffer space for a frame up to this size is
    /// reserved as soon as its header arrives.
    pub(crate) expected_bytes: usize,
}

impl FrameCodec {
    pub(crate) fn new(accepts: &'static [FrameKind]) -> FrameCodec {
        FrameCodec { accepts, expected_bytes: 0 }
    }

    /// Validates a frame header, and returns the frame's kind and body length.
    fn check(&self, length: u32, kind: u8) -> Result<(FrameKind, usize), ConnectionError> {
        let accepted = self.accepts.iter().find(|accepted| **accepted as u8 == kind);
        let Some(&kind) = accepted else {
            let why = "the peer speaks another protocol, or sent an unexpected message type";
            return Err(ConnectionError::Protocol(format!("{why} (kind {kind}, {length} bytes)")));
        };
        let (bytes, limit) = (length as usize, 1 + kind.bytes_max());
        match (1..=limit).contains(&bytes) {
            true => Ok((kind, bytes - 1)),
            false => Err(ConnectionError::Protocol(format!(
                "the peer sent a {kind:?} message of {bytes} bytes; the limit is {limit}"
            ))),
        }
    }
}

impl Decoder for FrameCodec {
    type Item = Frame;
    type Error = ConnectionError;

    fn decode(&mut self, source: &mut BytesMut) -> Result<Option<Frame>, ConnectionError> {
        let Some(&[a, b, c, d, kind]) = source.first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let (kind, bytes) = self.check(u32::from_be_bytes([a, b, c, d]), kind)?;
        let missing = bytes.saturating_sub(source.len() - HEADER_BYTES);
        if missing > 0 {
            // Don't trust the announced length beyond the requested size: the buffer then grows
            // only as bytes arrive.
            if bytes <= self.expected_bytes {
                source.reserve(missing);
            }
            return Ok(None);
        }
        source.advance(HEADER_BYTES);
        Ok(Some(Frame::of(kind, source.split_to(bytes).freeze())))
    }
}

#[cfg(test)]
mod tests {
    use bytes::BufMut as _;

    use super::*;
    use crate::wire::WriteBuffer;

    fn decoded(accepts: &'static [FrameKind], bytes: &[u8]) -> Result<Option<Frame>, String> {
        let mut source = BytesMut::from(bytes);
        FrameCodec::new(accepts).decode(&mut source).map_err(|broken| broken.to_string())
    }

    #[test]
    fn frames_decode_however_the_stream_is_split() {
        let frames = [
            Frame::PING,
            Frame::of(FrameKind::Raft, Bytes::from_static(b"twelve bytes")),
            Frame::ACK,
        ];
        let mut bytes = BytesMut::new();
        for frame in frames.clone() {
            bytes.put(WriteBuffer::from(frame));
        }
        let mut codec = FrameCodec::new(&[FrameKind::Ping, FrameKind::Raft, FrameKind::Ack]);
        let mut source = BytesMut::new();
        let mut read = Vec::new();
        for byte in bytes {
            source.put_u8(byte);
            read.extend(codec.decode(&mut source).expect("what was written"));
        }
        assert_eq!(read, frames);
    }

    #[test]
    fn an_announced_length_allocates_nothing_before_the_body_arrives() {
        let mut source = BytesMut::from(&[1, 0, 0, 1, FrameKind::Raft as u8, 7][..]);
        let decoded = FrameCodec::new(&[FrameKind::Raft]).decode(&mut source);
        assert!(matches!(decoded, Ok(None)), "{decoded:?}");
        assert!(source.capacity() < 1024, "{} bytes for 16 MiB", source.capacity());
    }

    #[test]
    fn a_frame_is_rejected_by_its_header() {
        for (bytes, expected) in [
            (
                &[0, 1, 0, 2, 1][..],
                Err("the peer sent a Hello message of 65538 bytes; the limit is 65537"),
            ),
            (&[0, 0, 0, 0, 1], Err("the peer sent a Hello message of 0 bytes; the limit is 65537")),
            (&[0, 0, 0, 9, 6], Err("(kind 6, 9 bytes)")),
            (b"GET / HTTP/1.1\r\n", Err("(kind 47, 1195725856 bytes)")),
            (&[0, 1, 0, 1, 1], Ok(None)),
            (&[0, 1, 0, 1], Ok(None)),
        ] {
            match (decoded(&[FrameKind::Hello], bytes), expected) {
                (Err(found), Err(expected)) => assert!(found.ends_with(expected), "{found}"),
                (found, expected) => assert_eq!(found, expected.map_err(str::to_owned)),
            }
        }
    }
}
