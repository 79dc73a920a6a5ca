//! Searches one partition by timestamp, in both tiers, for ListOffsets and share groups.
//!
//! The remote log's indexes or the WAL's reader thread find candidate batches, and the record
//! walker decompresses them. If none has the record, the search continues after them.

use std::{ops::Range, sync::Arc};

use tidelog_protocol::batch::record_iterator::{RecordInfo, first_at_or_after, with_max_timestamp};
use tidelog_remote::Block;
use tidelog_types::{Entry, ErrorCode, LeaderEpoch, Offset};
use tidelog_wal::{ColdReply, ReadError};
use tokio::sync::oneshot;

use super::{Partition, error_codes, replica_manager::Topic};
use crate::{
    common::{
        decompression_limits::DECOMPRESSED_BYTES_MAX,
        timestamp_scan_thread::{RecordWalker, WalkerPermit},
    },
    remote_store::RemoteError,
};

/// The total size of the small batches that a search processes at once.
const BATCHES_BYTES: usize = 1 << 20;

/// An offset with its record's timestamp and leader epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimestampAndOffset {
    pub(crate) timestamp_ms: i64,
    pub(crate) offset: i64,
    pub(crate) leader_epoch: LeaderEpoch,
}

impl TimestampAndOffset {
    /// The result if there is no such record.
    pub(crate) const NONE: TimestampAndOffset =
        TimestampAndOffset { timestamp_ms: -1, offset: -1, leader_epoch: LeaderEpoch::NONE };

    fn of(batch: &Entry, record: &RecordInfo) -> TimestampAndOffset {
        let leader_epoch = batch.batch_header().leader_epoch;
        TimestampAndOffset {
            timestamp_ms: record.timestamp_ms,
            offset: record.offset.0,
            leader_epoch,
        }
    }
}

/// The record that a search looks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SearchTarget {
    /// The first record with this timestamp or a later one.
    AtOrAfter(i64),
    /// The record with the largest timestamp; the first one if several have it (KIP-734).
    MaxTimestamp,
}

/// A timestamp search over a range of a partition's records.
#[derive(Clone)]
pub(crate) struct Search {
    partition: Arc<Partition>,
    target: SearchTarget,
    from: Offset,
    upper: Offset,
    new_leader_bound: Option<NewLeaderBound>,
    /// The topic's maximum batch size.
    batch_bytes_max: usize,
    /// The record with the largest timestamp before `from`.
    before: Option<TimestampAndOffset>,
    /// Whether the batches being scanned are one block of the remote log.
    is_remote: bool,
}

/// The limit on results while a new leader's high watermark is below the start of its epoch
/// (KIP-207). Only a record below the high watermark is valid: consumers may have read further at
/// the previous leader.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NewLeaderBound {
    pub(crate) readable_end: Offset,
    /// The error code for any other result.
    pub(crate) error_code: ErrorCode,
}

impl NewLeaderBound {
    fn check(self, result: TimestampAndOffset) -> Result<TimestampAndOffset, ErrorCode> {
        if (0..self.readable_end.0).contains(&result.offset) {
            Ok(result)
        } else {
            Err(self.error_code)
        }
    }
}

/// The outcome of scanning one set of batches.
enum SearchStep {
    Found(TimestampAndOffset),
    /// The record may be in a later batch.
    Continue(Search),
}

/// Receives candidate batches from the reader thread and scans them. Skips the work if the client
/// has disconnected.
struct SearchReply {
    sender: oneshot::Sender<Result<SearchStep, ErrorCode>>,
    walker: RecordWalker,
    permit: WalkerPermit,
    search: Search,
}

impl Search {
    /// Prepares a search among these offsets of one of the topic's partitions.
    pub(crate) fn new(
        topic: &Topic,
        partition: &Arc<Partition>,
        target: SearchTarget,
        offsets: Range<Offset>,
        new_leader_bound: Option<NewLeaderBound>,
    ) -> Search {
        Search {
            partition: Arc::clone(partition),
            target,
            from: offsets.start,
            upper: offsets.end,
            new_leader_bound,
            batch_bytes_max: topic.settings.max_message_bytes as usize,
            before: None,
            is_remote: false,
        }
    }

    /// Runs the search to completion. Dropping the future cancels it.
    pub(crate) async fn run(
        mut self,
        walker: RecordWalker,
    ) -> Result<TimestampAndOffset, ErrorCode> {
        let bound = self.new_leader_bound;
        loop {
            let block = self.next_remote_block().await.or(Err(ErrorCode::KafkaStorageError))?;
            self.is_remote = block.is_some();
            // Reserve memory for the batches before reading them, so that no read is wasted.
            let permit = walker.reserve(self.batch_bytes_max.max(BATCHES_BYTES)).await;
            let (sender, step) = oneshot::channel();
            self.clone().find_batches(block, sender, walker.clone(), permit);
            // The channel closes if a thread has exited or the log is closing.
            let step = step.await.unwrap_or(Err(ErrorCode::RequestTimedOut));
            if !self.is_remote && self.partition.remote_reader_for(self.from).is_some() {
                continue; // local retention has overtaken the search
            }
            match step? {
                SearchStep::Found(result) => {
                    return bound.map_or(Ok(result), |it| it.check(result));
                }
                SearchStep::Continue(search) => self = search,
            }
        }
    }

    /// Skips the remote blocks that can't have the record, and returns the first that may. Returns
    /// `None` once the search has reached the local log.
    async fn next_remote_block(&mut self) -> Result<Option<Arc<Block>>, RemoteError> {
        self.from = self.from.max(self.partition.log_start_offset());
        let Some(reader) = self.partition.remote_reader_for(self.from) else {
            return match self.from < self.partition.log().log_start_offset() && self.is_tiered() {
                true => Err(RemoteError::Other("this node has no remote store".to_owned())),
                false => Ok(None),
            };
        };
        let timestamp_ms = match self.target {
            SearchTarget::AtOrAfter(timestamp_ms) => timestamp_ms,
            SearchTarget::MaxTimestamp => {
                let to_beat = self.before.map_or(i64::MIN, |it| it.timestamp_ms.saturating_add(1));
                reader.known_max_timestamp(self.from).await?.max(to_beat)
            }
        };
        self.from = reader.find_timestamp(self.from, timestamp_ms).await?;
        match self.from < reader.local_start {
            true => reader.read(self.from).await.map(Some),
            false => Ok(None),
        }
    }

    fn is_tiered(&self) -> bool {
        self.partition.tier_status().is_some()
    }

    fn find_batches(
        self,
        block: Option<Arc<Block>>,
        sender: oneshot::Sender<Result<SearchStep, ErrorCode>>,
        walker: RecordWalker,
        permit: WalkerPermit,
    ) {
        let log = self.partition.log().clone();
        let Search { target, from, upper, .. } = self;
        let done = Box::new(SearchReply { sender, walker, permit, search: self });
        if let Some(block) = block {
            return done.done(Ok(block.read(from..upper, usize::MAX, true)));
        }
        match target {
            SearchTarget::AtOrAfter(timestamp_ms) => {
                log.find_by_timestamp(timestamp_ms, from, upper, done);
            }
            SearchTarget::MaxTimestamp => log.find_max_timestamp(from, upper, done),
        }
    }

    /// Scans the batches' records until the target is found.
    fn scan(self, batches: &[Entry]) -> SearchStep {
        match self.target {
            SearchTarget::AtOrAfter(timestamp_ms) => self.scan_for_timestamp(timestamp_ms, batches),
            SearchTarget::MaxTimestamp => self.scan_for_max_timestamp(batches),
        }
    }

    fn scan_for_timestamp(self, timestamp_ms: i64, batches: &[Entry]) -> SearchStep {
        for batch in batches {
            let found = match self.stamped(batch) {
                Some(result) => Some(result).filter(|result| result.timestamp_ms >= timestamp_ms),
                None => match first_at_or_after(batch, self.from, timestamp_ms, bytes_max(batch)) {
                    Ok(record) => record.map(|record| TimestampAndOffset::of(batch, &record)),
                    Err(_) => Some(self.start_of(batch)),
                },
            };
            if let Some(result) = found {
                return SearchStep::Found(result);
            }
        }
        self.continue_after(batches.last(), None)
    }

    fn scan_for_max_timestamp(self, batches: &[Entry]) -> SearchStep {
        let mut latest = self.before;
        for batch in batches {
            let found = self.stamped(batch).or_else(|| {
                match with_max_timestamp(batch, self.from, bytes_max(batch)) {
                    Ok(record) => record.map(|record| TimestampAndOffset::of(batch, &record)),
                    Err(_) => Some(self.start_of(batch)),
                }
            });
            let is_later = |candidate: &TimestampAndOffset| {
                latest.is_none_or(|latest| candidate.timestamp_ms > latest.timestamp_ms)
            };
            latest = found.filter(is_later).or(latest);
        }
        // If the log starts inside a batch, the header's maximum timestamp may belong to a deleted
        // record. The true maximum may then be in a later batch.
        let max_ms = latest.map_or(i64::MIN, |latest| latest.timestamp_ms);
        let partial = batches.iter().find(|batch| {
            let header = batch.batch_header();
            header.base_offset < self.from && header.latest_timestamp() > max_ms
        });
        match partial {
            _ if self.is_remote => self.continue_after(batches.last(), latest),
            Some(_) => self.continue_after(partial, latest),
            None => SearchStep::Found(latest.unwrap_or(TimestampAndOffset::NONE)),
        }
    }

    /// Returns the batch's first record if the batch uses log append time, so that all its records
    /// share one timestamp.
    fn stamped(&self, batch: &Entry) -> Option<TimestampAndOffset> {
        batch.batch_header().is_log_append_time().then(|| self.start_of(batch))
    }

    /// Returns the start of a batch, also used as the result if it can't be decoded. A consumer
    /// then starts slightly too early, never too late.
    fn start_of(&self, batch: &Entry) -> TimestampAndOffset {
        let header = batch.batch_header();
        TimestampAndOffset {
            timestamp_ms: header.latest_timestamp(),
            offset: header.base_offset.max(self.from).0,
            leader_epoch: header.leader_epoch,
        }
    }

    fn continue_after(
        self,
        batch: Option<&Entry>,
        before: Option<TimestampAndOffset>,
    ) -> SearchStep {
        match batch {
            Some(batch) => SearchStep::Continue(Search {
                from: batch.batch_header().next_offset(),
                before,
                ..self
            }),
            None => SearchStep::Found(before.unwrap_or(TimestampAndOffset::NONE)),
        }
    }
}

/// Returns the maximum decompressed size of a batch.
fn bytes_max(batch: &Entry) -> usize {
    DECOMPRESSED_BYTES_MAX.max(batch.records.len())
}

impl ColdReply<Vec<Entry>> for SearchReply {
    fn is_abandoned(&self) -> bool {
        self.sender.is_closed()
    }

    fn done(self: Box<Self>, found: Result<Vec<Entry>, ReadError>) {
        let SearchReply { sender, walker, permit, search } = *self;
        // Send errors are ignored: the client may have disconnected.
        match found {
            Ok(batches) => walker.queue(permit, move || {
                if !sender.is_closed() {
                    let _ = sender.send(Ok(search.scan(&batches)));
                }
            }),
            Err(error) => _ = sender.send(Err(error_codes::read(&error))),
        }
    }
}
