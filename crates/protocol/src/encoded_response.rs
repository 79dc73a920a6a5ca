//! An encoded response, split into chunks for vectored writes so that record bytes are never
//! copied.

use std::{collections::VecDeque, io::IoSlice};

use bytes::Bytes;
use tidelog_types::{BATCH_HEADER_LEN, Entry, FileBytes};

use crate::{ApiKey, header::encode_response_header, primitive_types::Writer};

/// The size of a frame's length prefix. The length doesn't include the prefix itself.
const LENGTH_PREFIX_LEN: usize = 4;
/// Length prefix, correlation id and the header's empty tagged fields.
const PREFIX_BYTES_MAX: usize = LENGTH_PREFIX_LEN + 5;

/// Contiguous bytes of a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Chunk {
    /// Shared bytes.
    Bytes(Bytes),
    /// The header of a batch, which was patched after it was read.
    Header([u8; BATCH_HEADER_LEN]),
    /// A range of a file, which the kernel sends with `sendfile`.
    File(FileBytes),
}

impl Chunk {
    fn len(&self) -> usize {
        match self {
            Chunk::Bytes(bytes) => bytes.len(),
            Chunk::Header(header) => header.len(),
            Chunk::File(file) => file.len,
        }
    }

    /// Returns the chunk's bytes, or `None` if they are in a file.
    fn in_memory(&self) -> Option<&[u8]> {
        match self {
            Chunk::Bytes(bytes) => Some(bytes),
            Chunk::Header(header) => Some(header),
            Chunk::File(_) => None,
        }
    }
}

/// The result of [`Outgoing::fill_io_slices`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FilledSlices {
    /// The number of slices filled.
    pub slices: usize,
    /// Whether the slices cover all remaining bytes of the response.
    pub is_all: bool,
}

/// A complete response frame: length prefix, header and body. Written bytes are consumed from the
/// front.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outgoing {
    /// The first chunk, stored inline so that a small response needs no queue.
    front: Chunk,
    rest: VecDeque<Chunk>,
    /// The number of bytes of the first chunk already written.
    position: usize,
    remaining: usize,
}

impl Outgoing {
    /// Bytes still to be written.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.remaining
    }

    /// Whether everything is written.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.remaining == 0
    }

    /// Fills `slices` with the next chunks to write, stopping at the first chunk that is in a file.
    pub fn fill_io_slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> FilledSlices {
        if self.is_done() {
            return FilledSlices { slices: 0, is_all: true };
        }
        let front = self.front.in_memory().map(|front| &front[self.position..]);
        let chunks = std::iter::once(front).chain(self.rest.iter().map(Chunk::in_memory));
        let mut filled = 0;
        for (slice, chunk) in slices.iter_mut().zip(chunks) {
            let Some(chunk) = chunk else { break };
            *slice = IoSlice::new(chunk);
            filled += 1;
        }
        FilledSlices { slices: filled, is_all: filled == 1 + self.rest.len() }
    }

    /// Returns the next range to write if it is in a file.
    #[must_use]
    pub fn next_file(&self) -> Option<FileBytes> {
        match &self.front {
            Chunk::File(file) if !self.is_done() => Some(file.without_first(self.position)),
            _ => None,
        }
    }

    /// Drops `count` written bytes.
    pub fn advance(&mut self, count: usize) {
        assert!(
            count <= self.remaining,
            "wrote {count} bytes of a response with only {} left",
            self.remaining
        );
        self.remaining -= count;
        self.position += count;
        while self.position >= self.front.len() {
            let Some(next) = self.rest.pop_front() else { break };
            self.position -= self.front.len();
            self.front = next;
        }
    }

    /// Copies all remaining bytes into one buffer. Only for tests and small responses, which have
    /// no file chunks.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        const IN_MEMORY: &str = "the response must be entirely in memory";
        let mut bytes = Vec::with_capacity(self.remaining);
        bytes.extend_from_slice(&self.front.in_memory().expect(IN_MEMORY)[self.position..]);
        for chunk in &self.rest {
            bytes.extend_from_slice(chunk.in_memory().expect(IN_MEMORY));
        }
        assert_eq!(bytes.len(), self.remaining, "the response's chunks don't add up to its size");
        Bytes::from(bytes)
    }

    /// Wraps raw bytes without framing, for a client that doesn't speak Kafka's protocol.
    #[must_use]
    pub fn foreign(bytes: Vec<u8>) -> Outgoing {
        let (remaining, rest) = (bytes.len(), VecDeque::new());
        Outgoing { front: Chunk::Bytes(bytes.into()), rest, position: 0, remaining }
    }

    /// Frames a forwarded response, which another node encoded without a length prefix.
    #[must_use]
    pub fn from_forwarded(response: &[u8]) -> Outgoing {
        let mut frame = Vec::with_capacity(LENGTH_PREFIX_LEN + response.len());
        frame.extend_from_slice(&[0; LENGTH_PREFIX_LEN]);
        frame.extend_from_slice(response);
        Outgoing::from_frame(frame)
    }

    /// Frames a SASL token that follows SaslHandshake v0. It has no header, and may be empty.
    #[must_use]
    pub fn from_bare_token(token: &[u8]) -> Outgoing {
        let length = i32::try_from(token.len()).expect("a SASL token must be smaller than 2 GiB");
        let frame = [&length.to_be_bytes(), token].concat();
        let remaining = frame.len();
        Outgoing {
            front: Chunk::Bytes(frame.into()),
            rest: VecDeque::new(),
            position: 0,
            remaining,
        }
    }

    /// Returns a small, still unwritten response without its length prefix, for the forwarding node
    /// to relay.
    #[must_use]
    pub fn to_forwarded(&self) -> Bytes {
        self.to_bytes().slice(LENGTH_PREFIX_LEN..)
    }

    /// Keeps `guard` until the first chunk is written or dropped. That is the whole of a response
    /// without records.
    #[must_use]
    pub fn holding(mut self, guard: impl Send + 'static) -> Outgoing {
        struct Guarded<G>(Bytes, G);
        impl<G> AsRef<[u8]> for Guarded<G> {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        if let Chunk::Bytes(bytes) = &mut self.front {
            *bytes = Bytes::from_owner(Guarded(std::mem::take(bytes), guard));
        }
        self
    }

    /// Returns the integer at `position` behind the length prefix, if the first chunk has it.
    pub(crate) fn int32_at(&self, position: usize) -> Option<i32> {
        let bytes = self.front.in_memory()?.get(LENGTH_PREFIX_LEN + position..)?;
        Some(i32::from_be_bytes(*bytes.first_chunk()?))
    }

    /// Wraps a complete frame that was started with [`begin_frame`].
    pub(crate) fn from_frame(frame: Vec<u8>) -> Outgoing {
        Outgoing::from_parts(frame, Vec::new())
    }

    /// Wraps a frame that was started with [`begin_frame`], and splices in records at the given
    /// positions.
    pub(crate) fn from_parts(mut plain: Vec<u8>, inserts: Vec<Insert>) -> Outgoing {
        assert!(
            plain.len() > LENGTH_PREFIX_LEN,
            "a response of {} bytes has no header",
            plain.len()
        );
        let inserted: usize = inserts.iter().map(|insert| insert.records.len()).sum();
        let remaining = plain.len() + inserted;
        let length = i32::try_from(remaining - LENGTH_PREFIX_LEN);
        let length = length.expect("a response must be smaller than 2 GiB");
        plain[..LENGTH_PREFIX_LEN].copy_from_slice(&length.to_be_bytes());
        let plain = Bytes::from(plain);
        let Some(first) = inserts.first() else {
            let (front, rest) = (Chunk::Bytes(plain), VecDeque::new());
            return Outgoing { front, rest, position: 0, remaining };
        };
        let front = Chunk::Bytes(plain.slice(..first.position));
        let rest = interleave(&plain, inserts);
        Outgoing { front, rest, position: 0, remaining }
    }
}

/// Record bytes and the position in the frame at which to splice them in.
pub(crate) struct Insert {
    pub(crate) position: usize,
    pub(crate) records: RecordChunks,
}

/// Batches to send, in the form in which storage returned them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum RecordChunks {
    /// No records: sent as zero bytes, never as null.
    #[default]
    None,
    /// Batches from the tail of the log.
    Entries(Vec<Entry>),
    /// Whole batches, back to back, from segments.
    Bytes(Vec<Bytes>),
    /// Whole batches in memory, followed by more batches that are still in a segment file.
    File(Vec<Bytes>, FileBytes),
}

impl RecordChunks {
    /// Bytes of all batches.
    #[must_use]
    pub fn len(&self) -> usize {
        match self {
            RecordChunks::None => 0,
            RecordChunks::Entries(entries) => entries.iter().map(Entry::len).sum(),
            RecordChunks::Bytes(pieces) => pieces.iter().map(Bytes::len).sum(),
            RecordChunks::File(pieces, file) => {
                pieces.iter().map(Bytes::len).sum::<usize>() + file.len
            }
        }
    }

    /// Whether there is no batch.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn push_into(self, chunks: &mut VecDeque<Chunk>) {
        match self {
            RecordChunks::None => {}
            RecordChunks::Entries(entries) => {
                for entry in entries {
                    chunks.push_back(Chunk::Header(entry.header));
                    push_bytes(entry.records, chunks);
                }
            }
            RecordChunks::Bytes(pieces) => {
                pieces.into_iter().for_each(|piece| push_bytes(piece, chunks));
            }
            RecordChunks::File(pieces, file) => {
                pieces.into_iter().for_each(|piece| push_bytes(piece, chunks));
                if file.len > 0 {
                    chunks.push_back(Chunk::File(file));
                }
            }
        }
    }
}

/// Starts a response frame with a length placeholder and the header. `body_bytes` is a capacity
/// hint.
pub(crate) fn begin_frame(
    api_key: ApiKey,
    version: i16,
    correlation_id: i32,
    body_bytes: usize,
) -> Vec<u8> {
    let mut frame = Vec::with_capacity(PREFIX_BYTES_MAX + body_bytes);
    frame.put_int32(0); // length placeholder
    encode_response_header(api_key, version, correlation_id, &mut frame);
    frame
}

/// Returns the chunks from the first insert's position on, alternating records and frame bytes.
fn interleave(plain: &Bytes, inserts: Vec<Insert>) -> VecDeque<Chunk> {
    let mut chunks = VecDeque::new();
    let mut inserts = inserts.into_iter().peekable();
    while let Some(Insert { position, records }) = inserts.next() {
        let end = inserts.peek().map_or(plain.len(), |next| next.position);
        assert!(
            position <= end,
            "records are inserted into the response out of order: byte {end} after {position}"
        );
        records.push_into(&mut chunks);
        push_bytes(plain.slice(position..end), &mut chunks);
    }
    chunks
}

/// Appends a chunk unless it is empty: a vectored write of zero bytes looks like a closed
/// connection.
fn push_bytes(bytes: Bytes, chunks: &mut VecDeque<Chunk>) {
    if !bytes.is_empty() {
        chunks.push_back(Chunk::Bytes(bytes));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(filler: u8, records: usize) -> Entry {
        Entry { header: [filler; BATCH_HEADER_LEN], records: vec![filler; records].into() }
    }

    fn frame(inserts: Vec<Insert>) -> Outgoing {
        let mut plain = begin_frame(ApiKey::Fetch, 18, 7, 0);
        plain.extend(0..100);
        Outgoing::from_parts(plain, inserts)
    }

    #[test]
    fn the_prefix_counts_what_follows_it() {
        let records = RecordChunks::Entries(vec![entry(1, 10), entry(2, 0)]);
        let outgoing = frame(vec![Insert { position: 20, records }]);
        let bytes = outgoing.to_bytes();
        assert_eq!(bytes[..9], [0, 0, 0, 237, 0, 0, 0, 7, 0]);
        assert_eq!(bytes.len(), 241);
        assert_eq!(bytes[20..81], [1; 61]);
    }

    #[test]
    fn records_are_not_copied() {
        let piece = Bytes::from(vec![9; 100]);
        let records = RecordChunks::Bytes(vec![piece.clone(), Bytes::new()]);
        let outgoing = frame(vec![Insert { position: 20, records }]);
        let mut slices = [IoSlice::new(&[]); 8];
        assert_eq!(outgoing.fill_io_slices(&mut slices), FilledSlices { slices: 3, is_all: true });
        assert_eq!(slices[1].as_ptr(), piece.as_ptr());
    }

    proptest! {
        #[test]
        fn partial_writes_add_up_to_the_frame(
            sizes in prop::collection::vec((0_usize..40, 0_usize..3), 0..6),
            writes in prop::collection::vec(1_usize..90, 1..10),
            slots in 1_usize..5,
        ) {
            let mut position = 9;
            let inserts = sizes.into_iter().map(|(records, entries)| {
                position += 10;
                let entries = (0..entries).map(|filler| entry(filler as u8, records)).collect();
                Insert { position, records: RecordChunks::Entries(entries) }
            });
            let mut outgoing = frame(inserts.collect());
            let whole = outgoing.to_bytes();
            let mut written = Vec::new();
            for write in writes.into_iter().cycle() {
                if outgoing.is_done() {
                    break;
                }
                let mut slices = vec![IoSlice::new(&[]); slots];
                let filled = outgoing.fill_io_slices(&mut slices).slices;
                prop_assert!(slices[..filled].iter().all(|slice| !slice.is_empty()));
                let offered: Vec<u8> =
                    slices[..filled].iter().flat_map(|slice| slice.iter().copied()).collect();
                let write = write.min(offered.len());
                written.extend_from_slice(&offered[..write]);
                outgoing.advance(write);
                prop_assert_eq!(outgoing.remaining(), whole.len() - written.len());
            }
            prop_assert_eq!(written, whole);
            prop_assert_eq!(outgoing.fill_io_slices(&mut [IoSlice::new(&[])]).slices, 0);
        }
    }
}
