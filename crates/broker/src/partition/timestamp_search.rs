//! Searches partitions by timestamp, in both tiers, for ListOffsets and share groups.
//!
//! The remote log's indexes or the WAL's reader thread find candidate batches, and the record
//! walker decompresses them. If none has the record, the search continues after them.
//!
//! Waking a thread takes longer than searching a small partition. So searches run in rounds, and
//! each thread handles a whole round at once.

use std::{
    collections::VecDeque,
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{FutureExt as _, future::join};
use tidelog_protocol::batch::record_iterator::{RecordFinder, RecordInfo};
use tidelog_remote::Block;
use tidelog_types::{Compression, Entry, ErrorCode, LeaderEpoch, Offset};
use tidelog_wal::{CandidateBatches, ColdReply, IntactRange, ReadError, SearchTarget};
use tokio::sync::oneshot;

use super::{Partition, error_codes, replica_manager::Topic};
use crate::{
    common::{
        decompression_limits::DECOMPRESSED_BYTES_MAX,
        timestamp_scan_thread::{RecordWalker, WalkerPermit},
    },
    remote_store::RemoteError,
};

/// The size of the batches after which a round starts no further search.
const ROUND_BYTES: usize = 1 << 20;
/// The number of searches in the first round, and the most in any round.
const FIRST_ROUND_SEARCHES: usize = 32;
const ROUND_SEARCHES_MAX: usize = 512;
/// The time after which a round starts no further scan, so that other clients get their turn.
const ROUND_SCAN_TIME: Duration = Duration::from_millis(5);

/// The result of a search.
pub(crate) type SearchResult = Result<TimestampAndOffset, ErrorCode>;
/// The outcomes of a round's first searches, of which there is at least one.
type RoundSteps = Vec<Result<SearchStep, ErrorCode>>;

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
    /// The whole range of a search for the greatest timestamp, if its result may be kept.
    intact_range: Option<IntactRange>,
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
    fn check(self, result: TimestampAndOffset) -> SearchResult {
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
    sender: oneshot::Sender<RoundSteps>,
    walker: RecordWalker,
    permit: WalkerPermit,
    searches: Vec<Search>,
}

/// Runs searches, and stores each result at the search's index in `results`. The indexes must
/// ascend. Dropping the future cancels the unfinished searches.
pub(crate) async fn run_searches(
    searches: VecDeque<(usize, Search)>,
    walker: &RecordWalker,
    results: &mut [SearchResult],
) {
    // With two rounds in flight, two processors share the work, and waits for the disk overlap.
    // The queues take turns, because the searches of one topic may cost much more than another's.
    let queue_count = if searches.len() > FIRST_ROUND_SEARCHES { 2 } else { 1 };
    let mut queues = [VecDeque::new(), VecDeque::new()];
    let mut results = results.iter_mut().enumerate();
    for (number, (index, search)) in searches.into_iter().enumerate() {
        let result = results.find(|(other, _)| *other == index);
        let (_, result) = result.expect("the indexes of the searches must ascend");
        queues[number % queue_count].push_back((result, search));
    }
    let [first, second] = queues;
    join(run_rounds(first, walker), run_rounds(second, walker)).await;
}

/// Runs searches one round at a time, and stores their results.
async fn run_rounds(mut queue: VecDeque<(&mut SearchResult, Search)>, walker: &RecordWalker) {
    let mut round_len = FIRST_ROUND_SEARCHES;
    while let Some((result, first)) = queue.front_mut() {
        let Ok(block) = first.next_remote_block().await else {
            **result = Err(ErrorCode::KafkaStorageError);
            queue.pop_front();
            continue;
        };
        let mut round = vec![first.clone()];
        if block.is_none() {
            for (_, search) in queue.iter_mut().take(round_len).skip(1) {
                // A search that needs the remote store starts a later round.
                let Some(Ok(None)) = search.next_remote_block().now_or_never() else { break };
                round.push(search.clone());
            }
        }
        let steps = run_round(round, block, walker).await;
        // Large batches end a round early, and the rest of it was prepared in vain.
        round_len = ROUND_SEARCHES_MAX.min(2 * steps.len());
        let stepped = Vec::from_iter(queue.drain(..steps.len()).zip(steps));
        for ((result, search), step) in stepped {
            match step {
                _ if search.is_overtaken() => queue.push_front((result, search)),
                Ok(SearchStep::Continue(next)) => queue.push_front((result, next)),
                Ok(SearchStep::Found(found)) => {
                    if let Some(range) = search.intact_range {
                        search.partition.greatest_timestamp.set(range, found);
                    }
                    *result = search.check_bound(found);
                }
                Err(code) => *result = Err(code),
            }
        }
    }
}

/// Scans the remote block of a single search, or else the searches' local candidate batches.
async fn run_round(
    searches: Vec<Search>,
    block: Option<Arc<Block>>,
    walker: &RecordWalker,
) -> RoundSteps {
    // Reserve memory for the batches before reading them, so that no read is wasted.
    let batch_bytes_max = searches.iter().map(|search| search.batch_bytes_max).max();
    let earlier_bytes = if searches.len() > 1 { ROUND_BYTES } else { 0 };
    let bytes = earlier_bytes + batch_bytes_max.unwrap_or(0).max(ROUND_BYTES);
    let permit = walker.reserve(bytes).await;
    let (sender, steps) = oneshot::channel();
    let reply = Box::new(SearchReply { sender, walker: walker.clone(), permit, searches });
    let first = &reply.searches[0];
    if let Some(block) = block {
        let batches = block.read(first.from..first.upper, usize::MAX, true);
        reply.done(Ok(vec![Ok(batches)]));
    } else {
        let log = first.partition.log().clone();
        let in_log = |it: &Search| it.partition.log().search(it.target, it.from..it.upper);
        let searches = reply.searches.iter().map(in_log).collect();
        log.run_searches(searches, ROUND_BYTES, reply);
    }
    // The channel closes if a thread has exited or the log is closing.
    steps.await.unwrap_or_else(|_| vec![Err(ErrorCode::RequestTimedOut)])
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
        let intact_range = match target {
            SearchTarget::MaxTimestamp => partition.log().intact_range(offsets.clone()),
            SearchTarget::AtOrAfter(_) => None,
        };
        let known = intact_range.and_then(|range| partition.greatest_timestamp.get(&range));
        let (from, before) = match known {
            Some((searched_end, record)) => (searched_end, Some(record)),
            None => (offsets.start, None),
        };
        Search {
            partition: Arc::clone(partition),
            target,
            from,
            upper: offsets.end,
            new_leader_bound,
            batch_bytes_max: topic.settings.max_message_bytes as usize,
            before,
            is_remote: false,
            intact_range,
        }
    }

    /// Returns the result if the partition knows it without a search.
    pub(crate) fn known_result(&self) -> Option<SearchResult> {
        let record = self.before?;
        (self.from == self.upper).then(|| self.check_bound(record))
    }

    /// Runs the search to completion. Dropping the future cancels it.
    pub(crate) async fn run(self, walker: &RecordWalker) -> SearchResult {
        let mut results = [Err(ErrorCode::RequestTimedOut)];
        run_searches(VecDeque::from([(0, self)]), walker, &mut results).await;
        results[0]
    }

    fn check_bound(&self, found: TimestampAndOffset) -> SearchResult {
        self.new_leader_bound.map_or(Ok(found), |bound| bound.check(found))
    }

    /// Returns whether local retention has deleted records while the local log was searched.
    fn is_overtaken(&self) -> bool {
        !self.is_remote && self.partition.remote_reader_for(self.from).is_some()
    }

    /// Skips the remote blocks that can't have the record, and returns the first that may. Returns
    /// `None` once the search has reached the local log.
    async fn next_remote_block(&mut self) -> Result<Option<Arc<Block>>, RemoteError> {
        self.is_remote = false;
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
        self.is_remote = self.from < reader.local_start;
        match self.is_remote {
            true => reader.read(self.from).await.map(Some),
            false => Ok(None),
        }
    }

    fn is_tiered(&self) -> bool {
        self.partition.tier_status().is_some()
    }

    /// Scans the batches' records until the target is found.
    fn scan(self, batches: &[Entry], finder: &mut RecordFinder) -> SearchStep {
        match self.target {
            SearchTarget::AtOrAfter(time_ms) => self.scan_for_timestamp(time_ms, batches, finder),
            SearchTarget::MaxTimestamp => self.scan_for_max_timestamp(batches, finder),
        }
    }

    fn scan_for_timestamp(
        self,
        timestamp_ms: i64,
        batches: &[Entry],
        finder: &mut RecordFinder,
    ) -> SearchStep {
        for batch in batches {
            let found = match self.stamped(batch) {
                Some(result) => Some(result).filter(|result| result.timestamp_ms >= timestamp_ms),
                None => {
                    match finder.first_at_or_after(batch, self.from, timestamp_ms, bytes_max(batch))
                    {
                        Ok(record) => record.map(|record| TimestampAndOffset::of(batch, &record)),
                        Err(_) => Some(self.start_of(batch)),
                    }
                }
            };
            if let Some(result) = found {
                return SearchStep::Found(result);
            }
        }
        self.continue_after(batches.last(), None)
    }

    fn scan_for_max_timestamp(self, batches: &[Entry], finder: &mut RecordFinder) -> SearchStep {
        let mut latest = self.before;
        for batch in batches {
            let found = self.stamped(batch).or_else(|| {
                match finder.with_max_timestamp(batch, self.from, bytes_max(batch)) {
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

/// Scans the candidate batches of a round's first searches.
fn scan_round(searches: Vec<Search>, found: Vec<CandidateBatches>) -> RoundSteps {
    let started = Instant::now();
    let mut finder = RecordFinder::default();
    let mut steps = Vec::with_capacity(found.len());
    for (search, batches) in searches.into_iter().zip(found) {
        steps.push(match batches {
            Ok(batches) => Ok(search.scan(&batches, &mut finder)),
            Err(error) => Err(error_codes::read(&error)),
        });
        if started.elapsed() >= ROUND_SCAN_TIME {
            break;
        }
    }
    steps
}

impl ColdReply<Vec<CandidateBatches>> for SearchReply {
    fn is_abandoned(&self) -> bool {
        self.sender.is_closed()
    }

    fn done(self: Box<Self>, found: Result<Vec<CandidateBatches>, ReadError>) {
        let SearchReply { sender, walker, permit, searches } = *self;
        let found = found.unwrap_or_else(|error| vec![Err(error)]);
        let is_plain =
            |batch: &Entry| batch.batch_header().compression() == Some(Compression::None);
        // The reader thread scans uncompressed records about as fast as it reads them.
        let is_quick = !searches[0].is_remote && found.iter().flatten().flatten().all(is_plain);
        let scan = move || {
            // The client may have disconnected.
            if !sender.is_closed() {
                let _ = sender.send(scan_round(searches, found));
            }
        };
        if is_quick { scan() } else { walker.queue(permit, scan) }
    }
}
