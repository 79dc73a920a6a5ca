//! One leader's copy of its partition: where it fetches, and what it does with the response.
//!
//! A plain fetch doesn't notice that the source was truncated. So after an error, a new connection
//! or a new leader on either side, the leader fetches its last batch again and compares it.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use tidelog_base::{Backoff, lock};
use tidelog_metadata::{
    MetadataImage,
    control::features::{MIRROR_FEATURE, MIRROR_LEVEL},
};
use tidelog_protocol::batch::builder::empty_batch;
use tidelog_replica::{
    StableRange,
    mirror_fetch::{CopyPlan, FetchFacts, FetchVerdict, MirroredLog, SourceResponse},
};
use tidelog_types::{
    BatchHeader, Entry, LeaderEpoch, Offset, TopicId,
    mirror::{CopyEvent, CopyProgress, CopyReport, MirrorPhase, Stop, StopCause},
};
use tokio::{
    task::yield_now,
    time::{Instant, timeout},
};
use tracing::{error, info, warn};

use super::{
    Mirrors, RESPONSE_TIMEOUT, SourceError, SourcePartition, SourceRecords,
    cut_over::abort_markers, report::describe_stop, source_batches,
};
use crate::partition::{AppendError, Partition};

const FAILURE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// The failures in a row after which the error is shown. An election causes fewer.
const FAILURES_SHOWN_FROM: u32 = 4;
/// The interval at which a stopped partition looks up the source's log start offset.
const STOPPED_INTERVAL: Duration = Duration::from_secs(5);
/// The empty responses in a row that prove that the source's log ends in a gap.
const EMPTY_RESPONSES_MIN: u32 = 3;
/// Those after which a problem is shown.
const EMPTY_RESPONSES_SHOWN_FROM: u32 = 20;
/// The size of the batches that are appended together.
const APPEND_BYTES: usize = 1 << 20;

/// The copy of a partition in one leader epoch.
pub(super) struct PartitionCopy {
    pub partition: Arc<Partition>,
    pub leader_epoch: LeaderEpoch,
    pub topic: Arc<str>,
    pub source_id: TopicId,
    state: Mutex<CopyState>,
}

struct CopyState {
    /// The source's leader epoch and this log's end offset, while no error has put them in doubt.
    confirmed: Option<(LeaderEpoch, Offset)>,
    confirmed_epoch: LeaderEpoch,
    source_start: Offset,
    source_end: Option<Offset>,
    /// The source's log start, if the copy has skipped offsets to reach it.
    skipped_below: Offset,
    /// The same, unless the copy has only begun there.
    missed_below: Option<Offset>,
    /// The stop, and the source's leader epoch in which it was found. Nothing is fetched in it.
    stopped: Option<(Stop, LeaderEpoch)>,
    /// Whether the source compacts a topic that is tiered here, and so isn't compacted.
    is_compacted_at_source: bool,
    /// A high watermark of the source that the copy has not reached yet, with its time.
    target: Option<(Offset, i64)>,
    caught_up_ms: i64,
    empty_responses: u32,
    served_at: Option<Instant>,
    retry_at: Option<Instant>,
    backoff: Backoff,
    /// The number of failures in a row.
    failures: u32,
    last_failure: String,
}

/// A partition in one fetch request.
pub(super) struct Position<'a> {
    pub copy: &'a PartitionCopy,
    pub source: &'a SourcePartition,
    pub fetch_offset: Offset,
    pub served_at: Option<Instant>,
    pub is_tiered: bool,
    log: MirroredLog,
    delete_retention_ms: i64,
}

/// What a response requires.
pub(super) enum Step {
    Append(PlannedAppend),
    Report(Option<CopyReport>),
    /// The fetch offset may be outside the source's log.
    LookUpOffsets,
}

pub(super) struct PlannedAppend {
    pub entries: Vec<Entry>,
    /// Set if the controller must store this first.
    pub unverified_below: Option<Offset>,
    missed: i64,
    source_start: Offset,
    /// The source's high watermark, and a time before the source has read it.
    source_end: (Offset, i64),
}

impl PartitionCopy {
    pub fn new(
        partition: Arc<Partition>,
        leader_epoch: LeaderEpoch,
        (topic, source_id): (Arc<str>, TopicId),
        caught_up_ms: i64,
    ) -> PartitionCopy {
        let state = Mutex::new(CopyState {
            confirmed: None,
            confirmed_epoch: LeaderEpoch::NONE,
            source_start: Offset::ZERO,
            source_end: None,
            skipped_below: Offset::ZERO,
            missed_below: None,
            stopped: None,
            is_compacted_at_source: false,
            target: None,
            caught_up_ms,
            empty_responses: 0,
            served_at: None,
            retry_at: None,
            backoff: FAILURE_BACKOFF,
            failures: 0,
            last_failure: String::new(),
        });
        PartitionCopy { partition, leader_epoch, topic, source_id, state }
    }

    /// Returns `None` if this node no longer leads in the copy's epoch.
    pub fn progress(&self) -> Option<CopyProgress> {
        let offsets = self.partition.offsets(self.leader_epoch).ok()?;
        let open_transactions = self.partition.open_transactions().len();
        let state = lock(&self.state);
        let slow = (state.empty_responses >= EMPTY_RESPONSES_SHOWN_FROM).then(|| {
            "the source responds without records; check its tiered storage and its quotas"
                .to_owned()
        });
        Some(CopyProgress {
            id: self.partition.id(),
            log_start_offset: offsets.log_start_offset.max(state.skipped_below),
            last_stable_offset: offsets.last_stable_offset,
            log_end_offset: offsets.log_end_offset,
            open_transactions: u32::try_from(open_transactions).unwrap_or(u32::MAX),
            source_end_offset: state.source_end,
            confirmed_epoch: state.confirmed_epoch,
            caught_up_ms: state.caught_up_ms,
            error: (state.failures >= FAILURES_SHOWN_FROM)
                .then(|| state.last_failure.clone())
                .or(slow),
        })
    }

    /// Returns where to fetch, or `None` while the partition must wait.
    pub async fn position<'a>(
        &'a self,
        mirrors: &Mirrors,
        source: &'a SourcePartition,
    ) -> Option<Position<'a>> {
        let CopyState { confirmed, source_start, skipped_below, served_at, retry_at, .. } =
            *lock(&self.state);
        self.partition.follow_source_start(skipped_below);
        if retry_at.is_some_and(|retry_at| Instant::now() < retry_at) || self.is_stopped_in(source)
        {
            return None;
        }
        let mut log = match self.partition.mirrored_log(self.leader_epoch, MirrorPhase::Copying) {
            Ok(log) => log,
            Err(error) => {
                self.fail(cannot_append(&error));
                return None;
            }
        };
        let topic =
            mirrors.node.replicas.topics().with_id(self.partition.id().topic_id).cloned()?;
        if self.partition.must_pause_copy(&topic.settings) {
            return None;
        }
        log.is_compacted =
            topic.settings.is_compacted() || lock(&self.state).is_compacted_at_source;
        if confirmed != Some((source.leader_epoch, log.end_offset)) {
            let last = self.last_batch(log.end_offset).await;
            log.unconfirmed = last.map_err(|error| self.fail(error)).ok()?;
        }
        Some(Position {
            copy: self,
            source,
            fetch_offset: log.fetch_offset(source_start),
            served_at,
            is_tiered: topic.settings.remote_storage_enable,
            log,
            delete_retention_ms: topic.settings.delete_retention_ms,
        })
    }

    /// Returns the time until a failed or stopped partition is tried again.
    pub fn backoff_left(&self) -> Duration {
        let retry_at = lock(&self.state).retry_at;
        retry_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(Instant::now()))
    }

    /// Records a failure, which delays the next fetch and puts the last batch in doubt.
    pub fn fail(&self, reason: String) {
        let mut state = lock(&self.state);
        state.failures = state.failures.saturating_add(1);
        state.last_failure = reason;
        state.retry_at = state.retry_at.max(Some(Instant::now() + state.backoff.delay()));
        state.confirmed = None;
        state.empty_responses = 0;
    }

    /// Returns whether the copy has stopped under this leader of the source.
    pub fn is_stopped_in(&self, source: &SourcePartition) -> bool {
        lock(&self.state).stopped.is_some_and(|(_, epoch)| epoch == source.leader_epoch)
    }

    /// Lets a stopped copy fetch again if the source has deleted the batch that it can't store.
    /// Otherwise it repeats a report that was lost.
    pub fn on_start_while_stopped(
        &self,
        image: &MetadataImage,
        start: Option<Offset>,
    ) -> Option<CopyReport> {
        let (stop, source_epoch) = lock(&self.state).stopped.take()?;
        let is_deleted = stop.cause != StopCause::Truncated && start > Some(stop.offset);
        if is_deleted { None } else { self.stop(image, stop, source_epoch) }
    }

    pub fn set_compacted_at_source(&self, is_compacted: bool) {
        lock(&self.state).is_compacted_at_source = is_compacted;
    }

    /// Returns the report of missed records, unless the metadata has it or can't store it yet.
    pub fn report_missed(&self, image: &MetadataImage) -> Option<CopyReport> {
        let below = lock(&self.state).missed_below?;
        let is_new = image.mirrors().partition(self.partition.id()).missed_below < Some(below);
        (is_new && image.features().level(MIRROR_FEATURE) >= MIRROR_LEVEL)
            .then(|| self.report(CopyEvent::Missed(below)))
    }

    /// Stops the copy. Returns the report, unless the metadata has the stop already.
    pub fn stop(
        &self,
        image: &MetadataImage,
        stop: Stop,
        source_epoch: LeaderEpoch,
    ) -> Option<CopyReport> {
        let mut state = lock(&self.state);
        state.confirmed = None;
        state.confirmed_epoch = LeaderEpoch::NONE;
        state.retry_at = Some(Instant::now() + STOPPED_INTERVAL);
        state.stopped = Some((stop, source_epoch));
        drop(state);
        let stored = image.mirrors().partition(self.partition.id()).stop;
        stored.is_none_or(|stored| stored.cause != stop.cause).then(|| {
            let (cause, remedy) = describe_stop(stop);
            let (partition, cause) = (self.partition.log().name(), format!("{cause}; {remedy}"));
            error!(partition, cause, "a mirror has stopped copying a partition");
            self.report(CopyEvent::Stopped(stop))
        })
    }

    pub fn report(&self, event: CopyEvent) -> CopyReport {
        CopyReport { id: self.partition.id(), leader_epoch: self.leader_epoch, event }
    }

    /// Returns when the copy last had all records, under this leader or an earlier one.
    fn caught_up_ms(&self, image: &MetadataImage) -> i64 {
        let topic = image.mirrors().topic(self.partition.id().topic_id);
        let stored_ms = topic.map_or(i64::MIN, |topic| image.mirrors().caught_up_ms(topic));
        stored_ms.max(lock(&self.state).caught_up_ms)
    }

    async fn last_batch(&self, end_offset: Offset) -> Result<Option<BatchHeader>, String> {
        if end_offset <= self.partition.log_start_offset() {
            return Ok(None);
        }
        let (mut range, mut reads) = (StableRange { end_offset, ..StableRange::default() }, 2);
        let read = self.partition.read_batches(end_offset.plus(-1), &mut range, 1, &mut reads);
        let batches =
            read.await.map_err(|error| format!("cannot read the last copied batch: {error}"))?;
        Ok(batches.first().map(Entry::batch_header))
    }
}

impl Position<'_> {
    /// Acts on the verdict about a response. `is_first` says that no earlier partition of the
    /// request had records to read.
    pub fn on_records(
        &self,
        mirrors: &Mirrors,
        records: &SourceRecords,
        is_first: bool,
        sent_ms: i64,
    ) -> Step {
        let copy = self.copy;
        let image = mirrors.node.image.load();
        let now_ms = mirrors.node.clock.wall_ms();
        let batch_bytes_max = mirrors.node.settings.broker.wal_file_bytes;
        let (mut entries, unusable) = source_batches::split(records, batch_bytes_max);
        let batches = &Vec::from_iter(entries.iter().map(Entry::batch_header));
        let empty_responses = self.empty_responses_with(records, is_first);
        let is_exhaustive = is_first && empty_responses >= EMPTY_RESPONSES_MIN;
        let SourceRecords { log_start_offset, high_watermark, .. } = *records;
        let response = SourceResponse { log_start_offset, high_watermark, batches, is_exhaustive };
        let facts = FetchFacts {
            fetch_offset: self.fetch_offset,
            unusable,
            stored_stop: image.mirrors().partition(copy.partition.id()).stop,
            is_late: now_ms.saturating_sub(copy.caught_up_ms(&image)) >= self.delete_retention_ms,
        };

        let verdict = self.log.decide(&response, facts);
        if !matches!(verdict, FetchVerdict::Invalid(_) | FetchVerdict::Unsupported(_)) {
            let mut state = lock(&copy.state);
            state.source_start = log_start_offset;
            state.source_end = Some(high_watermark);
            state.empty_responses = empty_responses;
        }
        match verdict {
            FetchVerdict::Append { plan, unverified_below } => Step::Append(PlannedAppend {
                entries: self.with_fillers(&plan, entries.split_off(plan.first_new), now_ms),
                unverified_below,
                missed: plan.missed,
                source_start: log_start_offset,
                source_end: (high_watermark, sent_ms),
            }),
            FetchVerdict::Invalid(reason) => {
                copy.fail(reason);
                Step::Report(None)
            }
            FetchVerdict::Unsupported(stop) | FetchVerdict::Diverged(stop) => {
                Step::Report(copy.stop(&image, stop, self.source.leader_epoch))
            }
            FetchVerdict::Resume => {
                let partition = copy.partition.log().name();
                info!(partition, "a mirror is copying a stopped partition again");
                Step::Report(Some(copy.report(CopyEvent::Resumed)))
            }
            FetchVerdict::FetchNext => {
                lock(&copy.state).confirmed = Some((self.source.leader_epoch, self.log.end_offset));
                Step::Report(None)
            }
            FetchVerdict::FetchAgain => Step::Report(None),
            FetchVerdict::LookUpOffsets => Step::LookUpOffsets,
        }
    }

    /// Appends the batches, and records that the source continues the log.
    pub async fn append(&self, mirrors: &Mirrors, planned: PlannedAppend) {
        let PlannedAppend { entries, missed, source_start, source_end, .. } = planned;
        let copy = self.copy;
        if let Some(below) = planned.unverified_below
            && timeout(RESPONSE_TIMEOUT, self.await_unverified(mirrors, below)).await.is_err()
        {
            return copy.fail(
                "copying is paused until the active controller has recorded that the partition \
                 must be checked with `tidelog mirror verify`"
                    .into(),
            );
        }
        let has_records = !entries.is_empty();
        let end = match self.append_all(mirrors, &entries).await {
            Ok(end) => end,
            Err(error) => return copy.fail(cannot_append(&error)),
        };
        if missed > 0 {
            mirrors.node.metrics.mirrors.missed_offsets.inc_by(missed.unsigned_abs());
            warn!(
                partition = copy.partition.log().name(), offsets = missed, %source_start,
                "the source has deleted records before the mirror copied them"
            );
        }
        let mut state = lock(&copy.state);
        state.confirmed = Some((self.source.leader_epoch, end));
        state.confirmed_epoch = self.source.leader_epoch;
        state.failures = 0;
        state.backoff = FAILURE_BACKOFF;
        if has_records {
            state.served_at = Some(Instant::now());
        }
        if (self.log.end_offset.plus(1)..=end).contains(&source_start) {
            state.skipped_below = source_start;
        }
        state.missed_below = state.missed_below.max((missed > 0).then_some(source_start));
        let targets = [state.target, Some(source_end)].into_iter().flatten();
        let reached = targets.clone().filter(|(offset, _)| *offset <= end).map(|(_, ms)| ms);
        state.caught_up_ms = reached.fold(state.caught_up_ms, i64::max);
        state.target = targets.into_iter().find(|(offset, _)| *offset > end);
    }

    /// Acts on the source's offsets, after a fetch that may have been outside its log.
    pub fn on_offsets(
        &self,
        image: &MetadataImage,
        start: Result<Offset, SourceError>,
        end: Result<Offset, SourceError>,
    ) -> Option<CopyReport> {
        let copy = self.copy;
        match start.and_then(|start| Ok((start, end?))) {
            Ok((_, offset)) if offset < self.log.end_offset => {
                lock(&copy.state).source_end = Some(offset);
                return copy.stop(
                    image,
                    Stop { cause: StopCause::Truncated, offset },
                    self.source.leader_epoch,
                );
            }
            Ok((start, _)) if self.log.fetch_offset(start) != self.fetch_offset => {
                let mut state = lock(&copy.state);
                state.source_start = start;
                state.confirmed = None;
            }
            Ok(_) => copy.fail(format!("the source doesn't serve offset {}", self.fetch_offset)),
            Err(error) => copy.fail(error.0),
        }
        None
    }

    /// Returns how many responses in a row, up to this one, lack batches that the source has.
    fn empty_responses_with(&self, records: &SourceRecords, is_first: bool) -> u32 {
        match records.batches.is_empty() && self.fetch_offset < records.high_watermark {
            true => lock(&self.copy.state).empty_responses.saturating_add(is_first.into()),
            false => 0,
        }
    }

    fn with_fillers(&self, plan: &CopyPlan, batches: Vec<Entry>, now_ms: i64) -> Vec<Entry> {
        let mut entries = match plan.aborts {
            0 => Vec::new(),
            count => abort_markers(&self.copy.partition, self.log.end_offset, count, now_ms),
        };
        entries.extend(plan.fillers.iter().map(|offsets| {
            let mut filler = empty_batch((offsets.end.0 - offsets.start.0) as i32);
            filler.assign_offset_and_epoch(offsets.start, LeaderEpoch::NONE);
            filler
        }));
        entries.extend(batches);
        entries
    }

    async fn await_unverified(&self, mirrors: &Mirrors, below: Offset) {
        let (id, image) = (self.copy.partition.id(), &mirrors.node.image);
        let mut changes = mirrors.node.mirrors_changed.subscribe();
        while image.load().mirrors().partition(id).unverified_below < Some(below) {
            let _ = changes.changed().await; // the replica manager has the sender
        }
    }

    /// Returns the new log end offset. The batches are copied, because a slice in the tail cache
    /// would keep the whole response in memory.
    async fn append_all(
        &self,
        mirrors: &Mirrors,
        mut rest: &[Entry],
    ) -> Result<Offset, AppendError> {
        let PartitionCopy { partition, leader_epoch, .. } = self.copy;
        let mut end = self.log.end_offset;
        while !rest.is_empty() {
            let mut bytes = 0;
            let fitting = rest.iter().take_while(|entry| {
                bytes += entry.memory_bytes();
                bytes <= APPEND_BYTES as u64
            });
            let next;
            (next, rest) = rest.split_at(fitting.count().max(1));
            let mut reservation = mirrors.reserve(next).await?;
            let own = |it: &Entry| Entry { records: Bytes::copy_from_slice(&it.records), ..*it };
            let expected = (*leader_epoch, MirrorPhase::Copying, end);
            end = partition.append_mirrored(
                expected,
                next.iter().map(own).collect(),
                &mut reservation,
            )?;
            drop(reservation);
            yield_now().await;
        }
        Ok(end)
    }
}

fn cannot_append(error: &AppendError) -> String {
    format!("cannot append to the partition in this cluster: {error}")
}
