//! One pass over a topic: a page of records, a search or a tail.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::http::StatusCode;
use tidelog_admin::{
    advice,
    advice::{Advice, suggest},
    consume::{
        partition_buffer::PartitionBuffer,
        topic_reader::{Chunk, FailedPartition, ReadLimits, Reader},
    },
    offset_argument::Position,
    offset_lookup::{Isolation, OffsetRange},
    produce::now_ms,
    text::count,
};
use tidelog_protocol::batch::record_iterator::KeyedRecord;
use tidelog_records::{Filter, Formats, SchemaCodec, decode_each};
use tokio::{
    task::yield_now,
    time::{Instant, sleep, timeout_at},
};

use super::{
    excerpt::RecordExcerpt,
    results::{ScanResults, ScanState},
    selection::{Keep, Selection},
};
use crate::{UserSession, page::PageError, urls, user_slots::Slot, visit::Visit};

/// How long a tail may run.
pub(crate) const TAIL_TIME_MAX: Duration = Duration::from_mins(10);
/// How long any other scan may run.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(30);
/// How much a scan may read, both before and after decompression.
const BYTES_MAX: u64 = 1 << 30;
pub(crate) const LIMITS: ReadLimits = ReadLimits {
    // It is small, because heartbeats between nodes may wait behind a fetch.
    fetch_bytes_max: 512 << 10,
    decompressed_bytes_max: 16 << 20,
    lag_max: i64::MAX,
};
/// The number and the size of the records from which no further batch is decoded with them.
const DECODED_RECORDS_MAX: usize = 1024;
const DECODED_BYTES_MAX: u64 = 512 << 10;
/// The delay between a tail's fetches, so that it doesn't wake up for every record.
const TAIL_DELAY: Duration = Duration::from_millis(200);
/// A tail takes a record's timestamp for the time of its write if it is at most this old.
const RECENT_MS_MAX: i64 = 5000;
/// How often a tail checks for new partitions.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);
pub(super) const RECORDS_PER_PAGE: i64 = 50;
/// How much of a key or a value is shown in a list, and on the record's own page.
const LISTED_BYTES_MAX: usize = 2 << 10;
const SINGLE_BYTES_MAX: usize = 256 << 10;
/// The longest cursor that fits into a URL.
const CURSOR_BYTES_MAX: usize = 24 << 10;
const NOTES_MAX: usize = 5;

/// Which records to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScanKind {
    Newest,
    From(Position),
    Tail,
    /// The record at this offset.
    Single(i64),
}

pub(crate) struct ScanRequest<'a> {
    pub topic: &'a str,
    pub partition: Option<i32>,
    pub kind: ScanKind,
    /// What the records must match, as for [`Filter::new`].
    pub search: &'a str,
    pub formats: Formats,
    pub isolation: Isolation,
    /// The unfinished partitions of the previous page, with the offsets at which it stopped.
    pub cursor: Option<BTreeMap<i32, i64>>,
}

/// The offsets that a scan reads in one partition. A tail goes on after the end.
struct Span {
    log_start: i64,
    start: i64,
    end: i64,
}

impl Span {
    /// `resumed` is the partition's entry in the cursor, if there is a cursor.
    fn new(kind: ScanKind, log: OffsetRange, start: i64, resumed: Option<Option<i64>>) -> Span {
        // A partition that the cursor omits is new to a tail, and finished otherwise.
        let omitted = if matches!(kind, ScanKind::From(_)) { log.end } else { log.start };
        let from = resumed.map_or(start, |offset| offset.unwrap_or(omitted).min(log.end));
        let (start, end) = match kind {
            // One more than fits shows that the partition has enough records.
            ScanKind::Newest => (log.start.max(from - RECORDS_PER_PAGE - 1), from),
            ScanKind::Single(offset) => (from, log.end.min(offset.saturating_add(1))),
            ScanKind::From(_) | ScanKind::Tail => (from, log.end),
        };
        Span { log_start: log.start, start, end: end.max(start) }
    }

    fn buffer(&self, partition: i32, kind: ScanKind) -> PartitionBuffer {
        PartitionBuffer::new(
            partition,
            self.start,
            (kind != ScanKind::Tail).then_some(self.end),
            self.end,
        )
    }
}

/// What orders the records of different partitions. Only a tail needs more than the first field.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct RecordTime {
    time_ms: i64,
    timestamp_ms: i64,
    /// The offset minus the partition's end. A producer may give a whole burst one timestamp.
    from_end: i64,
}

impl RecordTime {
    /// A new record belongs at the top of a tail, whatever its timestamp. But the order in which a
    /// burst's partitions arrive says nothing.
    fn in_tail(timestamp_ms: i64, from_end: i64, arrival_ms: i64) -> RecordTime {
        let is_recent = (arrival_ms - RECENT_MS_MAX..=arrival_ms).contains(&timestamp_ms);
        let time_ms = if is_recent { timestamp_ms } else { arrival_ms };
        RecordTime { time_ms, timestamp_ms, from_end }
    }
}

/// A running scan. Dropping it stops it.
pub(crate) struct Scan {
    topic: String,
    kind: ScanKind,
    reader: Reader,
    filter: Filter,
    formats: Formats,
    schemas: Option<Arc<SchemaCodec>>,
    /// Whether a record has had a schema id, and the node has no registry.
    lacks_registry: bool,
    /// The number of records that didn't match and could not be decoded, and the first reason.
    undecoded: Option<(u64, String)>,
    selection: Selection<RecordExcerpt, RecordTime>,
    spans: BTreeMap<i32, Span>,
    /// The partitions that end at an open transaction.
    blocked: Option<String>,
    read_records: i64,
    read_bytes: u64,
    deadline: Instant,
    /// When a tail of all partitions next checks for new ones.
    next_discovery: Option<Instant>,
    pub error: Option<PageError>,
    user: Arc<dyn UserSession>,
    _slot: Arc<Slot>,
}

/// Counts a read of records against the node's limit.
pub(crate) fn take_slot(visit: &Visit) -> Result<Arc<Slot>, PageError> {
    let busy = || PageError::busy("too many live record views and searches are running");
    visit.limits.scans.take(&visit.user).ok_or_else(busy)
}

fn size_of_record(record: &KeyedRecord) -> u64 {
    let headers = record.headers.iter().flat_map(|(name, value)| value.into_iter().chain([name]));
    let own = record.key.iter().chain(&record.value).map(|field| field.len());
    own.chain(headers.map(|field| field.len().max(1))).sum::<usize>() as u64
}

impl Scan {
    pub async fn open(visit: &Visit, request: ScanRequest<'_>) -> Result<Scan, PageError> {
        let ScanRequest { topic, partition, kind, search, formats, isolation, cursor } = request;
        let slot = take_slot(visit)?;
        let (position, keep, time_max) = match kind {
            ScanKind::Newest => (Position::End, Keep::Latest, SEARCH_TIME_MAX),
            ScanKind::From(position) => (position, Keep::Earliest, SEARCH_TIME_MAX),
            ScanKind::Single(offset) => (Position::Offset(offset), Keep::Earliest, SEARCH_TIME_MAX),
            ScanKind::Tail => (Position::End, Keep::Latest, TAIL_TIME_MAX),
        };
        let mut session = visit.session().await?;
        let located = session.locate(topic, partition, position, isolation).await?;
        let spans = located.into_iter().map(|(index, (log, start))| {
            let resumed = cursor.as_ref().map(|cursor| cursor.get(&index).copied());
            (index, Span::new(kind, log, start, resumed))
        });
        let spans = BTreeMap::from_iter(spans);
        let buffers = spans.iter().map(|(index, span)| span.buffer(*index, kind)).collect();
        let blocked = match isolation {
            Isolation::ReadCommitted if kind != ScanKind::Tail => {
                session.blocked(topic, spans.keys().copied()).await
            }
            _ => None,
        };
        // A plain tail shows only the latest records, so it needn't read the others.
        let may_skip = kind == ScanKind::Tail && search.is_empty();
        let limits =
            if may_skip { ReadLimits { lag_max: RECORDS_PER_PAGE, ..LIMITS } } else { LIMITS };
        Ok(Scan {
            topic: topic.to_owned(),
            kind,
            reader: session.into_reader(topic, isolation, buffers, limits),
            filter: Filter::new(search),
            formats,
            schemas: visit.schemas.clone(),
            lacks_registry: false,
            undecoded: None,
            selection: Selection::new(keep, RECORDS_PER_PAGE as usize),
            spans,
            blocked,
            read_records: 0,
            read_bytes: 0,
            deadline: Instant::now() + time_max,
            next_discovery: (kind == ScanKind::Tail && partition.is_none()).then(Instant::now),
            error: None,
            user: Arc::clone(&visit.user.relay),
            _slot: slot,
        })
    }

    pub fn is_running(&self) -> bool {
        self.state() == ScanState::Running
    }

    fn state(&self) -> ScanState {
        if self.error.is_some() {
            ScanState::Failed
        } else if self.reader.is_done() {
            ScanState::Finished
        } else if self.bytes() >= BYTES_MAX {
            ScanState::ByteLimit
        } else if Instant::now() >= self.deadline {
            ScanState::TimeLimit
        } else {
            ScanState::Running
        }
    }

    fn bytes(&self) -> u64 {
        self.read_bytes.max(self.reader.fetched_bytes)
    }

    /// Reads for about this long, or until the scan ends.
    pub async fn run_for(&mut self, time: Duration) {
        let end = Instant::now() + time;
        while self.is_running() && Instant::now() < end {
            self.step().await;
        }
    }

    /// Reads until the scan ends. A tail stops at its first records, or after a search's time.
    pub async fn finish(&mut self) {
        self.deadline = self.deadline.min(Instant::now() + SEARCH_TIME_MAX);
        while self.is_running() && (self.kind != ScanKind::Tail || self.selection.is_empty()) {
            self.step().await;
        }
    }

    /// Waits for one fetch response, and goes through its records.
    async fn step(&mut self) {
        if self.kind == ScanKind::Tail && (self.filter.is_empty() || self.reader.is_at_end()) {
            sleep(TAIL_DELAY).await;
        }
        if let Some(due) = self.next_discovery.as_mut().filter(|due| **due <= Instant::now()) {
            *due = Instant::now() + DISCOVERY_INTERVAL;
            // If the failure lasts, the fetches report it.
            let _ = self.reader.discover_partitions().await;
        }
        if let Ok(Err(failure)) = timeout_at(self.deadline, self.reader.fetch()).await {
            self.error = Some(failure.into());
        }
        if self.user.has_ended() {
            let message = "your token has expired, or your user was deleted";
            self.error = Some(PageError::new(StatusCode::FORBIDDEN, message, "log in again"));
        }
        self.reader.notes.truncate(NOTES_MAX);
        let arrival_ms = now_ms();
        while self.is_running()
            && let chunks = self.next_chunks()
            && !chunks.is_empty()
        {
            self.offer(chunks, arrival_ms).await;
            // A small response may decompress to gigabytes, and other pages share this thread.
            yield_now().await;
        }
        if self.kind == ScanKind::Newest && self.reader.is_done() && self.reader.failed.is_empty() {
            self.widen_sparse_spans();
        }
    }

    /// Reads further back where compaction or transactions have left too few records.
    fn widen_sparse_spans(&mut self) {
        for (index, span) in &mut self.spans {
            if span.start > span.log_start && !self.selection.deferred.contains_key(index) {
                span.start =
                    span.log_start.max(span.end - (span.end - span.start).saturating_mul(4));
                self.selection.forget(*index);
                self.reader.add(span.buffer(*index, self.kind));
            }
        }
    }

    /// Takes several batches of a partition, because each exchange with the decoder has a cost.
    fn next_chunks(&mut self) -> Vec<Chunk> {
        let (mut chunks, mut records, bytes_before) = (Vec::<Chunk>::new(), 0, self.read_bytes);
        while records < DECODED_RECORDS_MAX
            && self.read_bytes - bytes_before < DECODED_BYTES_MAX
            && chunks.first().map(|it| it.partition) == chunks.last().map(|it| it.partition)
            && let Some(chunk) = self.reader.next_chunk()
        {
            self.read_bytes += chunk.records.iter().map(size_of_record).sum::<u64>();
            // A batch without a wanted record has taken time too.
            records +=
                if chunk.records.is_empty() { DECODED_RECORDS_MAX } else { chunk.records.len() };
            chunks.push(chunk);
        }
        chunks
    }

    async fn offer(&mut self, chunks: Vec<Chunk>, arrival_ms: i64) {
        let count = chunks.iter().map(|chunk| chunk.records.len()).sum();
        let (mut sources, mut records) = (Vec::with_capacity(count), Vec::with_capacity(count));
        for chunk in chunks {
            records.extend(chunk.records);
            sources.resize(records.len(), (chunk.partition, chunk.mark, chunk.log_end));
        }
        let batch = (self.topic.as_str(), &records[..]);
        decode_each(self.schemas.as_deref(), self.formats, batch, |index, record| {
            let ((partition, mark, log_end), info) = (sources[index], &record.raw.info);
            let time = match self.kind {
                ScanKind::Tail => {
                    RecordTime::in_tail(info.timestamp_ms, info.offset.0 - log_end, arrival_ms)
                }
                _ => RecordTime { time_ms: info.timestamp_ms, ..RecordTime::default() },
            };
            let bytes_max = match self.kind {
                ScanKind::Single(_) => SINGLE_BYTES_MAX,
                _ => LISTED_BYTES_MAX,
            };
            let matched = || {
                self.read_records += 1;
                self.lacks_registry |= record.lacks_registry;
                let is_match = self.filter.matches(record);
                if !is_match && let Some(problem) = record.problems().next() {
                    self.undecoded.get_or_insert_with(|| (0, problem.to_owned())).0 += 1;
                }
                is_match.then(|| RecordExcerpt::new(record, partition, mark, bytes_max))
            };
            if let Some(done) = self.selection.offer((time, partition, info.offset.0), matched) {
                self.reader.remove(done);
            }
        })
        .await;
    }

    /// Returns the records and the progress so far.
    pub fn results(&self, visit: &Visit) -> ScanResults {
        let mut next = BTreeMap::from_iter(self.reader.unfinished());
        let unread: i64 = next
            .iter()
            .filter_map(|(index, offset)| Some(self.spans.get(index)?.end - offset))
            .sum();
        let total: i64 = self.spans.values().map(|span| span.end - span.start).sum();
        let progress = 1.0 - unread as f64 / total.max(1) as f64;
        if self.kind != ScanKind::Tail {
            next.extend(&self.selection.deferred);
        }
        let can_continue =
            !next.is_empty() && (self.kind != ScanKind::Newest || self.reader.is_done());
        let mut cursor = can_continue.then(|| urls::encode_offsets(next));
        let mut notes = self.notes();
        if cursor.take_if(|cursor| cursor.len() > CURSOR_BYTES_MAX).is_some() {
            notes.push(advice![
                "this topic has too many partitions for paging: choose one partition or a start \
                 time to see other records"
            ]);
        }
        let flags = visit.connection_flags();
        let records = self.selection.records().into_iter().map(|(_, _, record)| record.clone());
        ScanResults {
            state: self.state(),
            is_newest: self.kind == ScanKind::Newest,
            progress: (self.kind != ScanKind::Tail).then_some(progress),
            read_records: self.read_records,
            read_bytes: self.bytes(),
            records: records.collect(),
            cursor,
            notes: notes.into_iter().map(|note| note.with_flags(&flags)).collect(),
            error: self.error.clone().map(|error| error.for_user(visit)),
        }
    }

    fn notes(&self) -> Vec<Advice> {
        let mut notes = Vec::from_iter(self.reader.notes.iter().cloned().map(Advice::from));
        let has_found_nothing = self.selection.is_empty() && self.read_records > 0;
        notes.extend(self.filter.mistake().map(Advice::from));
        notes.extend(self.filter.suggestion().filter(|_| has_found_nothing).map(Advice::from));
        if self.lacks_registry {
            let text =
                "some records have a schema id: set `console.schema.registry.url` to decode them";
            notes.push(text.into());
        }
        if let Some((number, why)) = &self.undecoded {
            let records = count(*number, "record");
            let text = "could not be decoded, so matches may be missing. First error:";
            notes.push(format!("{records} {text} {why}").into());
        }
        if let Some(partitions) = &self.blocked {
            let text = format!("an open transaction hides the newest records of {partitions}");
            notes.push(text.into());
        }
        for FailedPartition { partition, offset, why } in self.reader.failed.iter().take(NOTES_MAX)
        {
            let consume = suggest("consume").operand(&self.topic);
            notes.push(advice![
                format!("partition {partition} was not read from offset {offset} on: {why}. Try "),
                consume.words(format!("-p {partition} --from {offset}")),
                ", which has higher limits"
            ]);
        }
        notes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tail_shows_the_end_of_a_burst_whichever_partition_arrives_last() {
        const NOW_MS: i64 = 1_000_000;
        // The timestamp of a burst's first record, and the milliseconds between its records.
        for (first_ms, step_ms) in [(NOW_MS - 100, 1), (NOW_MS - 100, 0), (0, 1), (2 * NOW_MS, 0)] {
            let mut selection = Selection::new(Keep::Latest, 3);
            for partition in 0..3 {
                for offset in 0..10 {
                    let number = 3 * offset + i64::from(partition);
                    let time =
                        RecordTime::in_tail(first_ms + step_ms * number, offset - 10, NOW_MS);
                    selection.offer((time, partition, offset), || Some(number));
                }
            }
            let old = RecordTime::in_tail(0, -1, NOW_MS + 1);
            let burst = Vec::from_iter(selection.records().iter().map(|it| *it.2));
            selection.offer((old, 0, 10), || Some(30));
            assert_eq!((burst, *selection.records()[0].2), (vec![29, 28, 27], 30));
        }
    }
}
