//! One leader's copy of its partition. [`Copier`] decides when and where it fetches, and
//! [`MirroredLog`] judges each response. This file reads the log for them, and appends.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use tidelog_base::lock;
use tidelog_metadata::MetadataImage;
use tidelog_mirror::partition_copy::{
    Action, Appended, Copier, CopyError, CopyState, Event, FetchPosition, FetchResponse,
    LeaderOffsets, SourceEnd,
};
use tidelog_protocol::batch::builder::empty_batch;
use tidelog_replica::{
    StableRange,
    mirror_fetch::{CopyPlan, FetchFacts, FetchVerdict, MirroredLog, SourceResponse},
};
use tidelog_types::{
    BatchHeader, Entry, LeaderEpoch, Offset, TopicId,
    mirror::{CopyEvent, CopyProgress, CopyReport, MirrorPhase},
};
use tokio::{
    task::yield_now,
    time::{Instant, timeout},
};
use tracing::{error, info, warn};

use super::{
    Mirrors, RESPONSE_TIMEOUT, SourcePartition, SourceRecords, cut_over::abort_markers,
    report::describe_stop, source_batches,
};
use crate::partition::{AppendError, Partition};

/// The size of the batches that are appended together.
const APPEND_BYTES: u64 = 1 << 20;

/// The copy of a partition in one leader epoch.
pub(super) struct PartitionCopy {
    pub partition: Arc<Partition>,
    pub leader_epoch: LeaderEpoch,
    pub topic: Arc<str>,
    pub source_id: TopicId,
    /// Whether the source compacts a topic that is tiered here, and so isn't compacted.
    is_compacted_at_source: AtomicBool,
    /// The origin of the machine's time.
    started_at: Instant,
    copier: Mutex<Copier>,
}

/// A partition in one fetch request.
pub(super) struct Position<'a> {
    pub copy: &'a PartitionCopy,
    pub source: &'a SourcePartition,
    pub fetch: FetchPosition,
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
    source_end: SourceEnd,
}

impl PartitionCopy {
    pub fn new(
        partition: Arc<Partition>,
        leader_epoch: LeaderEpoch,
        topic: Arc<str>,
        source_id: TopicId,
        caught_up_ms: i64,
    ) -> PartitionCopy {
        PartitionCopy {
            copier: Mutex::new(Copier::new(partition.id(), caught_up_ms)),
            partition,
            leader_epoch,
            topic,
            source_id,
            is_compacted_at_source: AtomicBool::new(false),
            started_at: Instant::now(),
        }
    }

    /// Returns `None` if this node no longer leads in the copy's epoch.
    pub fn progress(&self) -> Option<CopyProgress> {
        let offsets = self.partition.offsets(self.leader_epoch).ok()?;
        let log = LeaderOffsets {
            log_start_offset: offsets.log_start_offset,
            last_stable_offset: offsets.last_stable_offset,
            log_end_offset: offsets.log_end_offset,
            open_transactions: self.partition.open_transactions().len(),
        };
        Some(lock(&self.copier).progress(log))
    }

    /// Returns where to fetch, or `None` while the partition must wait.
    pub async fn position<'a>(
        &'a self,
        mirrors: &Mirrors,
        source: &'a SourcePartition,
    ) -> Option<Position<'a>> {
        let copier = lock(&self.copier).clone();
        self.partition.follow_source_start(copier.wanted_log_start());
        let log = self.partition.mirrored_log(self.leader_epoch, MirrorPhase::Copying);
        let log_end = log.as_ref().map_or(Offset::ZERO, |log| log.end_offset);
        let state = copier.state(source.leader_epoch, log_end, self.started_at.elapsed());
        let mut log = match (state, log) {
            (CopyState::Stopped | CopyState::BackingOff, _) => return None,
            (CopyState::Confirming | CopyState::Following, Ok(log)) => log,
            (CopyState::Confirming | CopyState::Following, Err(error)) => {
                self.fail(mirrors, CopyError::Append(error.to_string()));
                return None;
            }
        };
        let topic =
            mirrors.node.replicas.topics().with_id(self.partition.id().topic_id).cloned()?;
        if self.partition.must_pause_copy(&topic.settings) {
            return None;
        }
        log.is_compacted =
            topic.settings.is_compacted() || self.is_compacted_at_source.load(Ordering::Relaxed);
        if state == CopyState::Confirming {
            match self.last_batch(log_end).await {
                Ok(last) => log.unconfirmed = last,
                Err(error) => {
                    self.fail(mirrors, error);
                    return None;
                }
            }
        }
        let fetch = FetchPosition {
            source_epoch: source.leader_epoch,
            log_end,
            wanted_offset: log.fetch_offset(Offset::ZERO),
            fetch_offset: log.fetch_offset(copier.source_start()),
        };
        Some(Position {
            copy: self,
            source,
            fetch,
            served_at: copier.served_at().map(|time| self.started_at + time),
            is_tiered: topic.settings.remote_storage_enable,
            log,
            delete_retention_ms: topic.settings.delete_retention_ms,
        })
    }

    /// Passes an event to the machine. Returns the report that the controller must get.
    pub fn on_event(&self, mirrors: &Mirrors, event: Event) -> Option<CopyReport> {
        let image = mirrors.node.image.load();
        let action = lock(&self.copier).on_event(event, &image, self.started_at.elapsed())?;
        let Action::ReportStop(stop) = action;
        let partition = self.partition.log().name();
        let cause = describe_stop(stop).detail;
        error!(partition, cause, "a mirror has stopped copying a partition");
        Some(self.report(CopyEvent::Stopped(stop)))
    }

    pub fn fail(&self, mirrors: &Mirrors, error: CopyError) {
        self.on_event(mirrors, Event::Failed(error));
    }

    /// Returns the time until a failed or stopped partition is tried again.
    pub fn backoff_left(&self) -> Duration {
        lock(&self.copier).backoff_left(self.started_at.elapsed())
    }

    /// Returns whether the copy has stopped under this leader of the source.
    pub fn is_stopped_in(&self, source: &SourcePartition) -> bool {
        lock(&self.copier).is_stopped_in(source.leader_epoch)
    }

    pub fn set_compacted_at_source(&self, is_compacted: bool) {
        self.is_compacted_at_source.store(is_compacted, Ordering::Relaxed);
    }

    /// Returns the report of missed records, if the controller needs one.
    pub fn report_missed(&self, image: &MetadataImage) -> Option<CopyReport> {
        let below = lock(&self.copier).unreported_missed(image)?;
        Some(self.report(CopyEvent::Missed(below)))
    }

    pub fn report(&self, event: CopyEvent) -> CopyReport {
        CopyReport { id: self.partition.id(), leader_epoch: self.leader_epoch, event }
    }

    async fn last_batch(&self, end_offset: Offset) -> Result<Option<BatchHeader>, CopyError> {
        if end_offset <= self.partition.log_start_offset() {
            return Ok(None);
        }
        let mut range = StableRange { end_offset, ..StableRange::default() };
        let mut disk_reads = 2;
        let read = self.partition.read_batches(end_offset.plus(-1), &mut range, 1, &mut disk_reads);
        let batches =
            read.await.map_err(|error| CopyError::LastBatchUnreadable(error.to_string()))?;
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
        let SourceRecords { log_start_offset, high_watermark, .. } = *records;
        let is_empty = records.batches.is_empty();
        let response = FetchResponse { log_start_offset, high_watermark, is_empty, is_first };
        let now_ms = mirrors.node.clock.wall_ms();
        let (verdict, mut entries) = self.judge(mirrors, records, response, now_ms);
        if !matches!(verdict, FetchVerdict::Invalid(_) | FetchVerdict::Unsupported(_)) {
            copy.on_event(mirrors, Event::Responded(self.fetch, response));
        }
        let event = match verdict {
            FetchVerdict::Append { plan, unverified_below } => {
                return Step::Append(PlannedAppend {
                    entries: self.with_fillers(&plan, entries.split_off(plan.first_new), now_ms),
                    unverified_below,
                    missed: plan.missed,
                    source_start: log_start_offset,
                    source_end: SourceEnd { offset: high_watermark, read_after_ms: sent_ms },
                });
            }
            FetchVerdict::Resume => {
                let partition = copy.partition.log().name();
                info!(partition, "a mirror is copying a stopped partition again");
                return Step::Report(Some(copy.report(CopyEvent::Resumed)));
            }
            FetchVerdict::FetchAgain => return Step::Report(None),
            FetchVerdict::LookUpOffsets => return Step::LookUpOffsets,
            FetchVerdict::Invalid(cause) => Event::Failed(CopyError::InvalidResponse(cause)),
            FetchVerdict::Unsupported(stop) | FetchVerdict::Diverged(stop) => {
                Event::CannotContinue(self.fetch, stop)
            }
            FetchVerdict::FetchNext => Event::LastBatchConfirmed(self.fetch),
        };
        Step::Report(copy.on_event(mirrors, event))
    }

    /// Appends the batches, and reports the result to the machine.
    pub async fn append(&self, mirrors: &Mirrors, planned: PlannedAppend) {
        let PlannedAppend { entries, unverified_below, missed, source_start, source_end } = planned;
        let copy = self.copy;
        if let Some(below) = unverified_below
            && timeout(RESPONSE_TIMEOUT, self.await_unverified(mirrors, below)).await.is_err()
        {
            return copy.fail(mirrors, CopyError::UnverifiedNotStored);
        }
        let log_end = match self.append_all(mirrors, &entries).await {
            Ok(log_end) => log_end,
            Err(error) => return copy.fail(mirrors, CopyError::Append(error.to_string())),
        };
        let has_missed_records = missed > 0;
        if has_missed_records {
            mirrors.node.metrics.mirrors.missed_offsets.inc_by(missed.unsigned_abs());
            warn!(
                partition = copy.partition.log().name(), offsets = missed, %source_start,
                "the source has deleted records before the mirror copied them"
            );
        }
        let appended = Appended { log_end, source_start, source_end, has_missed_records };
        copy.on_event(mirrors, Event::Appended(self.fetch, appended));
    }

    /// Returns the verdict about a response, and its valid batches.
    fn judge(
        &self,
        mirrors: &Mirrors,
        records: &SourceRecords,
        response: FetchResponse,
        now_ms: i64,
    ) -> (FetchVerdict, Vec<Entry>) {
        let batch_bytes_max = mirrors.node.settings.broker.wal_file_bytes;
        let (entries, unusable) = source_batches::split(records, batch_bytes_max);
        let headers = Vec::from_iter(entries.iter().map(Entry::batch_header));
        let image = mirrors.node.image.load();
        let copier = lock(&self.copy.copier);
        let judged = SourceResponse {
            log_start_offset: response.log_start_offset,
            high_watermark: response.high_watermark,
            batches: &headers,
            is_exhaustive: copier.is_exhaustive(self.fetch, response),
        };
        let facts = FetchFacts {
            fetch_offset: self.fetch.fetch_offset,
            unusable,
            stored_stop: image.mirrors().partition(self.copy.partition.id()).stop,
            is_late: copier.is_late(&image, self.delete_retention_ms, now_ms),
        };
        (self.log.decide(&judged, facts), entries)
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
        let id = self.copy.partition.id();
        let mut changes = mirrors.node.mirrors_changed.subscribe();
        while mirrors.node.image.load().mirrors().partition(id).unverified_below < Some(below) {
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
            let next;
            (next, rest) = rest.split_at(batches_in_one_append(rest));
            let mut reservation = mirrors.reserve(next).await?;
            let copies =
                Vec::from_iter(next.iter().map(|entry| Entry {
                    records: Bytes::copy_from_slice(&entry.records),
                    ..*entry
                }));
            let expected = (*leader_epoch, MirrorPhase::Copying, end);
            end = partition.append_mirrored(expected, copies, &mut reservation)?;
            drop(reservation);
            yield_now().await;
        }
        Ok(end)
    }
}

/// Returns how many of these batches fit into [`APPEND_BYTES`], but at least one.
fn batches_in_one_append(entries: &[Entry]) -> usize {
    let mut bytes = 0;
    for (count, entry) in entries.iter().enumerate() {
        bytes += entry.memory_bytes();
        if bytes > APPEND_BYTES {
            return count.max(1);
        }
    }
    entries.len()
}
