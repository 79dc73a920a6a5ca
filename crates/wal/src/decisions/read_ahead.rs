//! Detects sequential reads of a log and holds the data read ahead for them. Pure.
//!
//! A stream is identified by its partition and the offset of its next read. Any read starts a
//! stream, but read-ahead begins only when a read starts where an earlier one ended.

use std::{collections::VecDeque, mem};

use tidelog_types::{Offset, TopicIdPartition};

/// The maximum number of streams tracked.
const STREAMS_MAX: usize = 32;
/// The maximum number of streams that hold read-ahead data.
const BUFFERED_MAX: usize = 4;

/// The recent reads that a consumer may continue sequentially.
#[derive(Debug)]
pub(crate) struct ReadStreams<R> {
    /// The streams, least recently read first.
    streams: VecDeque<ReadStream<R>>,
}

#[derive(Debug)]
struct ReadStream<R> {
    id: TopicIdPartition,
    next: Offset,
    state: ReadAheadState<R>,
}

#[derive(Debug)]
enum ReadAheadState<R> {
    /// No read-ahead is wanted.
    None,
    /// Up to this many bytes should be read ahead.
    Due(u64),
    /// The data that was read ahead.
    Buffered(R),
}

/// A read-ahead that is due for one stream.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ReadAheadRequest {
    pub(crate) id: TopicIdPartition,
    pub(crate) from: Offset,
    pub(crate) max_bytes: u64,
}

impl<R> Default for ReadStreams<R> {
    fn default() -> ReadStreams<R> {
        ReadStreams { streams: VecDeque::new() }
    }
}

impl<R> ReadStreams<R> {
    /// Starts a read. Returns whether it continues an earlier read, and any data that was read
    /// ahead for it.
    pub(crate) fn begin(&mut self, id: TopicIdPartition, from: Offset) -> (bool, Option<R>) {
        let found = self.streams.iter().rposition(|s| (s.id, s.next) == (id, from));
        match found.and_then(|index| self.streams.remove(index)) {
            Some(ReadStream { state: ReadAheadState::Buffered(buffered), .. }) => {
                (true, Some(buffered))
            }
            Some(_) => (true, None),
            None => (false, None),
        }
    }

    /// Records that a read of up to `bytes` ended at offset `next`. `is_sequential` is the flag
    /// that [`ReadStreams::begin`] returned.
    pub(crate) fn end(
        &mut self,
        id: TopicIdPartition,
        next: Offset,
        is_sequential: bool,
        bytes: u64,
    ) {
        let state = if is_sequential { ReadAheadState::Due(bytes) } else { ReadAheadState::None };
        self.streams.push_back(ReadStream { id, next, state });
        if self.streams.len() > STREAMS_MAX {
            self.streams.pop_front();
        }
    }

    /// Takes the read-ahead request that has waited longest. Drops all requests if there are more
    /// than buffers, because their data would be evicted before it is used.
    pub(crate) fn take_due(&mut self) -> Option<ReadAheadRequest> {
        let is_due = |stream: &&mut ReadStream<R>| matches!(stream.state, ReadAheadState::Due(_));
        if self.streams.iter_mut().filter(is_due).count() > BUFFERED_MAX {
            self.streams.iter_mut().filter(is_due).for_each(|s| s.state = ReadAheadState::None);
        }
        let stream = self.streams.iter_mut().find(is_due)?;
        match mem::replace(&mut stream.state, ReadAheadState::None) {
            ReadAheadState::Due(max_bytes) => {
                Some(ReadAheadRequest { id: stream.id, from: stream.next, max_bytes })
            }
            ReadAheadState::None | ReadAheadState::Buffered(_) => None,
        }
    }

    /// Stores read-ahead data for a stream. If too many streams hold data, drops that of the least
    /// recently read one.
    pub(crate) fn store(&mut self, due: &ReadAheadRequest, read: R) {
        let buffered =
            self.streams.iter_mut().filter(|s| matches!(s.state, ReadAheadState::Buffered(_)));
        let mut buffered: Vec<_> = buffered.collect();
        if buffered.len() >= BUFFERED_MAX {
            buffered[0].state = ReadAheadState::None;
        }
        let found = self.streams.iter_mut().rfind(|s| (s.id, s.next) == (due.id, due.from));
        if let Some(stream) = found {
            stream.state = ReadAheadState::Buffered(read);
        }
    }

    /// Drops all streams, and returns whether there were any.
    pub(crate) fn clear(&mut self) -> bool {
        !mem::take(&mut self.streams).is_empty()
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::Uuid;

    use super::*;

    fn id(partition: i32) -> TopicIdPartition {
        TopicIdPartition { topic_id: Uuid([1; 16]), partition }
    }

    /// Simulates reading `from..next` of a partition, and returns the data that had been read ahead
    /// for it.
    fn read(streams: &mut ReadStreams<u8>, partition: i32, from: i64, next: i64) -> Option<u8> {
        let (is_sequential, buffered) = streams.begin(id(partition), Offset(from));
        streams.end(id(partition), Offset(next), is_sequential, 100);
        buffered
    }

    fn due(partition: i32, from: i64) -> ReadAheadRequest {
        ReadAheadRequest { id: id(partition), from: Offset(from), max_bytes: 100 }
    }

    #[test]
    fn only_a_sequential_read_triggers_read_ahead() {
        let mut streams = ReadStreams::default();
        assert_eq!(read(&mut streams, 0, 0, 10), None);
        assert_eq!(streams.take_due(), None);
        assert_eq!(read(&mut streams, 0, 12, 20), None);
        assert_eq!(read(&mut streams, 1, 10, 20), None);
        assert_eq!(streams.take_due(), None);
        assert_eq!(read(&mut streams, 0, 10, 30), None);
        assert_eq!((streams.take_due(), streams.take_due()), (Some(due(0, 30)), None));
    }

    #[test]
    fn read_ahead_data_is_returned_once_and_only_at_its_start_offset() {
        let mut streams = ReadStreams::default();
        read(&mut streams, 0, 0, 10);
        read(&mut streams, 0, 10, 20);
        let ahead = streams.take_due().unwrap();
        streams.store(&ahead, 7);
        assert_eq!(read(&mut streams, 0, 21, 30), None);
        assert_eq!(read(&mut streams, 0, 20, 30), Some(7));
        assert_eq!(read(&mut streams, 0, 20, 30), None);
        assert!(streams.clear() && !streams.clear());
        streams.store(&ahead, 7);
        assert_eq!(read(&mut streams, 0, 20, 30), None);
    }

    #[test]
    fn tracked_streams_and_buffers_are_bounded() {
        let mut streams = ReadStreams::default();
        for partition in 0..STREAMS_MAX as i32 + 1 {
            read(&mut streams, partition, 0, 10);
            assert_eq!(read(&mut streams, partition, 10, 20), None);
        }
        assert_eq!(streams.streams.len(), STREAMS_MAX);
        assert_eq!(streams.take_due(), None, "more streams than buffers");
        for partition in 1..=BUFFERED_MAX as i32 + 1 {
            read(&mut streams, partition, 20, 30);
            assert_eq!(streams.take_due(), Some(due(partition, 30)));
            streams.store(&due(partition, 30), partition as u8);
        }
        assert_eq!(read(&mut streams, 1, 30, 40), None);
        assert_eq!(read(&mut streams, 2, 30, 40), Some(2));
    }
}
