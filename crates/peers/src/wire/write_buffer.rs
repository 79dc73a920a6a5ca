//! A buffer of outgoing frames for vectored writes, which does not copy their bodies.

use std::{collections::VecDeque, io::IoSlice};

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{Frame, frame_codec::HEADER_BYTES};

/// The limits for collecting frames. tokio passes at most 64 buffers to one system call.
const CHUNKS_MAX: usize = 64;
const BYTES_MAX: usize = 64 << 10;

/// The bytes of outgoing frames that have not been written to the socket yet.
#[derive(Debug, Default)]
pub(crate) struct WriteBuffer {
    chunks: VecDeque<Bytes>,
    /// The total size of `chunks`.
    bytes: usize,
}

impl WriteBuffer {
    /// Appends a frame to the buffer.
    pub(crate) fn add(&mut self, frame: Frame) {
        let (bytes, limit) = (frame.body_bytes(), frame.kind.bytes_max());
        assert!(
            bytes <= limit,
            "a {:?} message of {bytes} bytes exceeds the limit of {limit}",
            frame.kind
        );
        self.bytes += HEADER_BYTES + bytes;
        let mut head = BytesMut::with_capacity(HEADER_BYTES);
        head.put_u32(1 + bytes as u32);
        head.put_u8(frame.kind as u8);
        let pieces = [head.freeze(), frame.body].into_iter().chain(frame.more);
        self.chunks.extend(pieces.filter(|piece| !piece.is_empty()));
    }

    /// Returns whether the buffer should be written before another frame is added.
    pub(crate) fn is_full(&self) -> bool {
        self.chunks.len() >= CHUNKS_MAX || self.remaining() >= BYTES_MAX
    }
}

impl From<Frame> for WriteBuffer {
    fn from(frame: Frame) -> WriteBuffer {
        let mut buffer = WriteBuffer::default();
        buffer.add(frame);
        buffer
    }
}

impl Buf for WriteBuffer {
    fn remaining(&self) -> usize {
        self.bytes
    }

    fn chunk(&self) -> &[u8] {
        self.chunks.front().map_or(&[], |first| first)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let filled = slices.iter_mut().zip(&self.chunks);
        filled.map(|(slice, piece)| *slice = IoSlice::new(piece)).count()
    }

    fn advance(&mut self, mut bytes: usize) {
        while bytes > 0 {
            let first = self
                .chunks
                .front_mut()
                .expect("the bytes written must not exceed the bytes buffered");
            let written = bytes.min(first.len());
            first.advance(written);
            if first.is_empty() {
                self.chunks.pop_front();
            }
            bytes -= written;
            self.bytes -= written;
        }
    }
}
