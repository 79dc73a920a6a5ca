//! One pass over a topic: a page of records, a search or a tail.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::http::StatusCode;
use memchr::memmem::Finder;
use serde_json::{Value, json};
use tidelog_admin::session::{
    FailedPartition, Isolation, OffsetRange, PartitionBuffer, Position, ReadLimits, Reader,
};
use tidelog_protocol::record_iterator::KeyedRecord;
use tokio::{
    task::yield_now,
    time::{Instant, sleep, timeout_at},
};

use super::{
    excerpt::RecordExcerpt,
    selection::{Keep, Selection},
};
use crate::{UserSession, page::PageError, urls, user_slots::Slot, visit::Visit};

/// How long a tail may run.
pub(crate) const TAIL_TIME_MAX: Duration = Duration::from_mins(10);
/// How long any other scan may run.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(30);
/// How much a scan may read, both before and after decompression.
const BYTES_MAX: u64 = 1 << 30;
/// The size of one fetch. It is small, because heartbeats between nodes may wait behind it.
const FETCH_BYTES_MAX: i32 = 512 << 10;
const DECOMPRESSED_BYTES_MAX: usize = 16 << 20;
/// The delay between a tail's fetches, so that it doesn't wake up for every record.
const TAIL_DELAY: Duration = Duration::from_millis(200);
/// How often a tail checks for new partitions.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);
const RECORDS_PER_PAGE: i64 = 50;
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
    /// The text that a key, a value or a header must contain.
    pub search: &'a str,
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

/// A running scan. Dropping it stops it.
pub(crate) struct Scan {
    kind: ScanKind,
    reader: Reader,
    finder: Finder<'static>,
    selection: Selection<RecordExcerpt>,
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

impl Scan {
    pub async fn open(visit: &Visit, request: ScanRequest<'_>) -> Result<Scan, PageError> {
        let ScanRequest { topic, partition, kind, search, isolation, cursor } = request;
        let busy = || PageError::busy("too many live record views and searches are running");
        let slot = visit.limits.scans.take(&visit.user).ok_or_else(busy)?;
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
        let limits = ReadLimits {
            fetch_bytes_max: FETCH_BYTES_MAX,
            decompressed_bytes_max: DECOMPRESSED_BYTES_MAX,
            lag_max: if may_skip { RECORDS_PER_PAGE } else { i64::MAX },
        };
        Ok(Scan {
            kind,
            reader: session.into_reader(topic, isolation, buffers, limits),
            finder: Finder::new(search).into_owned(),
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
        self.state() == "running"
    }

    fn state(&self) -> &'static str {
        if self.error.is_some() {
            "failed"
        } else if self.reader.is_done() {
            "finished"
        } else if self.bytes() >= BYTES_MAX {
            "byte_limit"
        } else if Instant::now() >= self.deadline {
            "time_limit"
        } else {
            "running"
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
        if self.kind == ScanKind::Tail
            && (self.finder.needle().is_empty() || self.reader.is_at_end())
        {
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
        while self.is_running()
            && let Some((partition, records)) = self.reader.next_chunk()
        {
            records.iter().for_each(|record| self.offer(partition, record));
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

    fn offer(&mut self, partition: i32, record: &KeyedRecord) {
        let (time, bytes_max) = match self.kind {
            // A new record belongs at the top, whatever its timestamp.
            ScanKind::Tail => (self.read_records, LISTED_BYTES_MAX),
            ScanKind::Single(_) => (0, SINGLE_BYTES_MAX),
            ScanKind::Newest | ScanKind::From(_) => (record.info.timestamp_ms, LISTED_BYTES_MAX),
        };
        let matched = || {
            let mut is_match = self.finder.needle().is_empty();
            let mut search = |field: &[u8]| {
                self.read_bytes += field.len() as u64;
                is_match = is_match || self.finder.find(field).is_some();
            };
            record.key.iter().chain(&record.value).for_each(|field| search(field));
            for (name, value) in record.headers.iter() {
                value.iter().chain([&name]).for_each(|field| search(field));
            }
            self.read_records += 1;
            is_match.then(|| RecordExcerpt::new(record, bytes_max))
        };
        if let Some(done) = self.selection.offer((time, partition, record.info.offset.0), matched) {
            self.reader.remove(done);
        }
    }

    /// Returns the records and the progress so far, with the `cursor` at which to continue.
    pub fn to_json(&self) -> Value {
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
        let mut notes = self.reader.notes.clone();
        notes.extend(self.blocked.iter().map(|partitions| {
            format!("an open transaction hides the newest records of {partitions}")
        }));
        for FailedPartition { partition, offset, why } in self.reader.failed.iter().take(NOTES_MAX)
        {
            notes.push(format!(
                "partition {partition} was not read from offset {offset} on: {why}. Try `tidelog \
                 consume`, which has higher limits"
            ));
        }
        if cursor.take_if(|cursor| cursor.len() > CURSOR_BYTES_MAX).is_some() {
            notes.push(
                "this topic has too many partitions for paging: choose one partition or a start \
                 time to see other records"
                    .to_owned(),
            );
        }
        let records = self.selection.records().into_iter();
        let records = records.map(|(partition, offset, record)| record.to_json(partition, offset));
        json!({
            "state": self.state(),
            "is_newest": self.kind == ScanKind::Newest,
            "progress": (self.kind != ScanKind::Tail).then_some(progress),
            "read_records": self.read_records,
            "read_bytes": self.bytes(),
            "records": Value::from_iter(records),
            "cursor": cursor,
            "notes": notes,
            "error": self.error.as_ref().map(PageError::to_json),
        })
    }
}
