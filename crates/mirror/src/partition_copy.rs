//! One leader's copy of its partition, as a state machine: when it fetches, from where, and when it
//! stops or raises its log start. `tidelog_replica::mirror_fetch` judges each response.
//!
//! | [`CopyState`] | the leader | leaves it |
//! |---|---|---|
//! | `Confirming` | fetches its last batch again | once the source has continued the log |
//! | `Following` | fetches from its log end | after a failure, or an election at the source |
//! | `BackingOff` | waits after a failure | for `Confirming` |
//! | `Stopped` | only looks up the source's log start | see [`CopyState::Stopped`] |
//!
//! A plain fetch doesn't notice that the source was truncated, which is why `Confirming` exists.
//!
//! Only the log, and what the controller has stored of the leaders' reports, are durable. The log
//! end is the only position, so a new leader begins in `Confirming` with a new machine. It finds
//! the cause of a stored stop again, or lifts the stop. If the old leader died before it raised its
//! log start past a gap, the controller's next round raises it.

use std::time::Duration;

use tidelog_metadata::MetadataImage;
use tidelog_types::{
    LeaderEpoch, Offset, TopicIdPartition,
    mirror::{CopyProgress, MirrorPhase, Stop, StopCause},
};

use crate::source::SourceError;

const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// The failures in a row after which the error is shown. An election causes fewer.
const FAILURES_SHOWN_FROM: u32 = 4;
/// The interval at which a stopped partition looks up the source's log start offset.
const STOPPED_INTERVAL: Duration = Duration::from_secs(5);
/// The empty responses in a row that prove that the source's log ends in a gap.
const EMPTY_RESPONSES_MIN: u32 = 3;
/// Those after which a problem is shown.
const EMPTY_RESPONSES_SHOWN_FROM: u32 = 20;

/// The copy of a partition in one leader epoch of this cluster.
#[derive(Debug, Clone)]
pub struct Copier {
    id: TopicIdPartition,
    /// Set while no failure has put the last batch in doubt.
    confirmed: Option<ConfirmedEnd>,
    /// The source's last leader epoch in which a response has continued the log.
    confirmed_epoch: LeaderEpoch,
    stopped: Option<StoppedIn>,
    source_start: Offset,
    source_end: Option<Offset>,
    /// The highest log end offset after an append.
    appended_end: Offset,
    /// The source's log start, if the copy has skipped offsets to reach it.
    skipped_below: Offset,
    /// The same, unless the copy has only begun there.
    missed_below: Option<Offset>,
    /// The oldest high watermark of the source that the copy has not reached yet.
    target: Option<SourceEnd>,
    caught_up_ms: i64,
    /// The number of responses in a row that lack batches which the source has.
    empty_responses: u32,
    served_at: Option<Duration>,
    retry_at: Duration,
    backoff: Duration,
    /// The number of failures since the last append.
    failures: u32,
    last_failure: Option<CopyError>,
}

/// What a leader may do now. The module's comment has the transitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyState {
    /// The source must show that it still has the last batch.
    Confirming,
    /// The source's current leader has continued this log.
    Following,
    /// The last attempt has failed.
    BackingOff,
    /// The leader fetches nothing until the source has a new leader, or has deleted the batch that
    /// can't be stored here.
    Stopped,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ConfirmedEnd {
    source_epoch: LeaderEpoch,
    log_end: Offset,
}

#[derive(Debug, Clone, Copy)]
struct StoppedIn {
    stop: Stop,
    source_epoch: LeaderEpoch,
}

/// A partition in one fetch request.
#[derive(Debug, Clone, Copy)]
pub struct FetchPosition {
    /// The epoch of the source's leader.
    pub source_epoch: LeaderEpoch,
    /// The log end offset here.
    pub log_end: Offset,
    /// The first offset that the leader needs: its log end, or one in its last batch.
    pub wanted_offset: Offset,
    /// That offset, or the source's log start as last seen if that is higher.
    pub fetch_offset: Offset,
}

/// A partition in the response to that request.
#[derive(Debug, Clone, Copy)]
pub struct FetchResponse {
    /// The source's log start offset.
    pub log_start_offset: Offset,
    /// The source's high watermark.
    pub high_watermark: Offset,
    /// Whether it has no bytes of any batch.
    pub is_empty: bool,
    /// Whether no earlier partition of the request had records, so that no size limit applied.
    pub is_first: bool,
}

/// A high watermark of the source.
#[derive(Debug, Clone, Copy)]
pub struct SourceEnd {
    /// The offset.
    pub offset: Offset,
    /// A time before the source has read it, in milliseconds since 1970.
    pub read_after_ms: i64,
}

/// The result of an append. It may have had no batches.
#[derive(Debug, Clone, Copy)]
pub struct Appended {
    /// The new log end offset.
    pub log_end: Offset,
    /// The source's log start offset in the response.
    pub source_start: Offset,
    /// The source's high watermark in the response.
    pub source_end: SourceEnd,
    /// Whether the source has deleted records before they were copied.
    pub has_missed_records: bool,
}

/// What has happened to a copy.
#[derive(Debug, Clone)]
pub enum Event {
    /// A request to the source, a read or an append has failed.
    Failed(CopyError),
    /// The source has sent a response whose offsets are valid.
    Responded(FetchPosition, FetchResponse),
    /// The source has the last batch, but the leader has appended nothing.
    LastBatchConfirmed(FetchPosition),
    /// The source continues the log, and the leader has appended its batches.
    Appended(FetchPosition, Appended),
    /// The source has other records than the copy, or a batch that can't be stored.
    CannotContinue(FetchPosition, Stop),
    /// The source's topic has another id.
    TopicRecreated {
        /// The log end offset here.
        log_end: Offset,
    },
    /// The leader has looked up the source's offsets, because a fetch may have been out of range.
    OffsetsLookedUp {
        /// That fetch.
        position: FetchPosition,
        /// The source's log start offset.
        start: Offset,
        /// The source's high watermark.
        end: Offset,
    },
    /// A stopped copy has looked up the source's log start offset.
    StartLookedUp(Result<Offset, SourceError>),
}

/// What the shell does after an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Log this stop, and report it to the controller, because the metadata lacks it.
    ReportStop(Stop),
}

/// The reason why a copy makes no progress. The leader retries after each.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CopyError {
    /// A request to the source has failed.
    #[error("{0}")]
    Source(SourceError),
    /// The source has sent damaged batches or impossible offsets.
    #[error("{0}")]
    InvalidResponse(String),
    /// The source rejects an offset that is within its log.
    #[error("the source doesn't serve offset {0}")]
    OffsetNotServed(Offset),
    /// The source has records, but many responses in a row have had none.
    #[error("the source responds without records; check its tiered storage and its quotas")]
    EmptyResponses,
    /// The leader can't read its own last batch.
    #[error("cannot read the last copied batch: {0}")]
    LastBatchUnreadable(String),
    /// The leader can't append.
    #[error("cannot append to the partition in this cluster: {0}")]
    Append(String),
    /// The metadata must call the partition unverified before the leader appends doubtful batches.
    #[error(
        "copying is paused until the active controller has recorded that the partition must be \
         checked with `tidelog mirror verify`"
    )]
    UnverifiedNotStored,
}

/// The offsets of a leader's log.
#[derive(Debug, Clone, Copy)]
pub struct LeaderOffsets {
    /// The log start offset.
    pub log_start_offset: Offset,
    /// The last stable offset.
    pub last_stable_offset: Offset,
    /// The log end offset.
    pub log_end_offset: Offset,
    /// The number of open transactions.
    pub open_transactions: usize,
}

/// Returns whether a leader raises its log start offset to the source's. It waits until the gap
/// below that offset is committed, so that the log start never passes the high watermark.
#[must_use]
pub fn may_follow_source_start(
    phase: MirrorPhase,
    source_start: Offset,
    log_start_offset: Offset,
    high_watermark: Offset,
) -> bool {
    phase == MirrorPhase::Copying
        && log_start_offset < source_start
        && source_start <= high_watermark
}

impl Copier {
    /// Returns the machine of a new leader. `caught_up_ms` is from the metadata.
    #[must_use]
    pub fn new(id: TopicIdPartition, caught_up_ms: i64) -> Copier {
        Copier {
            id,
            confirmed: None,
            confirmed_epoch: LeaderEpoch::NONE,
            stopped: None,
            source_start: Offset::ZERO,
            source_end: None,
            appended_end: Offset::ZERO,
            skipped_below: Offset::ZERO,
            missed_below: None,
            target: None,
            caught_up_ms,
            empty_responses: 0,
            served_at: None,
            retry_at: Duration::ZERO,
            backoff: BACKOFF_MIN,
            failures: 0,
            last_failure: None,
        }
    }

    /// Returns the state, given the source's current leader epoch and the log end offset here.
    #[must_use]
    pub fn state(&self, source_epoch: LeaderEpoch, log_end: Offset, now: Duration) -> CopyState {
        if self.is_stopped_in(source_epoch) {
            CopyState::Stopped
        } else if now < self.retry_at {
            CopyState::BackingOff
        } else if self.confirmed == Some(ConfirmedEnd { source_epoch, log_end }) {
            CopyState::Following
        } else {
            CopyState::Confirming
        }
    }

    /// Applies an event. Most need no action.
    pub fn on_event(
        &mut self,
        event: Event,
        image: &MetadataImage,
        now: Duration,
    ) -> Option<Action> {
        let mut found = None;
        match event {
            Event::Failed(error) => self.fail(error, now),
            Event::Responded(position, response) => {
                self.source_start = response.log_start_offset;
                self.source_end = Some(response.high_watermark);
                self.empty_responses = self.empty_responses_with(position, response);
            }
            Event::LastBatchConfirmed(FetchPosition { source_epoch, log_end, .. }) => {
                self.confirmed = Some(ConfirmedEnd { source_epoch, log_end });
            }
            Event::Appended(position, appended) => self.on_appended(position, appended, now),
            Event::CannotContinue(position, stop) => {
                found = Some(StoppedIn { stop, source_epoch: position.source_epoch });
            }
            // The listing has no leader for the old topic, so no fetch follows in any epoch.
            Event::TopicRecreated { log_end } => {
                let stop = Stop { cause: StopCause::Recreated, offset: log_end };
                found = Some(StoppedIn { stop, source_epoch: LeaderEpoch::NONE });
            }
            Event::OffsetsLookedUp { position, start, end } => {
                found = self.on_source_offsets(position, start, end, now);
            }
            Event::StartLookedUp(start) => found = self.review_stop(start),
        }
        let action = match found {
            Some(stopped) => self.stop(stopped, image, now),
            None => None,
        };
        self.check_invariants();
        action
    }

    /// Checks that the log start that this leader wants is within what it has appended.
    ///
    /// # Panics
    /// If it is not, or if failures have no cause.
    pub fn check_invariants(&self) {
        assert!(
            self.skipped_below <= self.appended_end,
            "a copy would start beyond the offsets that it has appended: {self:?}"
        );
        assert_eq!(self.failures > 0, self.last_failure.is_some(), "{self:?}");
    }

    /// Returns whether the copy has stopped under this leader of the source.
    #[must_use]
    pub fn is_stopped_in(&self, source_epoch: LeaderEpoch) -> bool {
        self.stopped.is_some_and(|stopped| stopped.source_epoch == source_epoch)
    }

    /// Returns the time until a failed or stopped partition is tried again.
    #[must_use]
    pub fn backoff_left(&self, now: Duration) -> Duration {
        self.retry_at.saturating_sub(now)
    }

    /// Returns the source's log start offset, as last seen.
    #[must_use]
    pub fn source_start(&self) -> Offset {
        self.source_start
    }

    /// Returns the log start offset that the leader takes once [`may_follow_source_start`] agrees.
    #[must_use]
    pub fn wanted_log_start(&self) -> Offset {
        self.skipped_below
    }

    /// Returns when the leader last appended batches.
    #[must_use]
    pub fn served_at(&self) -> Option<Duration> {
        self.served_at
    }

    /// Returns whether this response, with those before it, proves that the source has no more
    /// batches. A size limit or a slow read can cause a few empty responses too.
    #[must_use]
    pub fn is_exhaustive(&self, position: FetchPosition, response: FetchResponse) -> bool {
        response.is_first && self.empty_responses_with(position, response) >= EMPTY_RESPONSES_MIN
    }

    /// Returns whether the copy has been behind for so long that compaction at the source may have
    /// removed a tombstone or a marker. An earlier leader's progress counts through the rounds.
    #[must_use]
    pub fn is_late(&self, image: &MetadataImage, delete_retention_ms: i64, now_ms: i64) -> bool {
        let mut caught_up_ms = self.caught_up_ms;
        if let Some(topic) = image.mirrors().topic(self.id.topic_id) {
            caught_up_ms = caught_up_ms.max(image.mirrors().caught_up_ms(topic));
        }
        now_ms.saturating_sub(caught_up_ms) >= delete_retention_ms
    }

    /// Returns the offset below which records were missed, if the metadata needs that report.
    #[must_use]
    pub fn unreported_missed(&self, image: &MetadataImage) -> Option<Offset> {
        let missed_below = self.missed_below?;
        let stored = image.mirrors().partition(self.id).missed_below;
        let is_new = stored.is_none_or(|stored| stored < missed_below);
        is_new.then_some(missed_below)
    }

    /// Returns the report for the controller.
    #[must_use]
    pub fn progress(&self, log: LeaderOffsets) -> CopyProgress {
        CopyProgress {
            id: self.id,
            log_start_offset: log.log_start_offset.max(self.skipped_below),
            last_stable_offset: log.last_stable_offset,
            log_end_offset: log.log_end_offset,
            open_transactions: u32::try_from(log.open_transactions).unwrap_or(u32::MAX),
            source_end_offset: self.source_end,
            confirmed_epoch: self.confirmed_epoch,
            caught_up_ms: self.caught_up_ms,
            error: self.lasting_error().map(|error| error.to_string()),
        }
    }

    fn lasting_error(&self) -> Option<CopyError> {
        if self.failures >= FAILURES_SHOWN_FROM {
            return self.last_failure.clone();
        }
        if self.empty_responses >= EMPTY_RESPONSES_SHOWN_FROM {
            return Some(CopyError::EmptyResponses);
        }
        None
    }

    /// A failure delays the next fetch, and puts the last batch in doubt.
    fn fail(&mut self, error: CopyError, now: Duration) {
        self.failures = self.failures.saturating_add(1);
        self.last_failure = Some(error);
        self.retry_at = self.retry_at.max(now + self.backoff);
        self.backoff = (2 * self.backoff).min(BACKOFF_MAX);
        self.confirmed = None;
        self.empty_responses = 0;
    }

    fn empty_responses_with(&self, position: FetchPosition, response: FetchResponse) -> u32 {
        let lacks_batches = response.is_empty && position.fetch_offset < response.high_watermark;
        if !lacks_batches {
            0
        } else if response.is_first {
            self.empty_responses.saturating_add(1)
        } else {
            self.empty_responses // another partition may have used up the size limit
        }
    }

    fn on_appended(&mut self, position: FetchPosition, appended: Appended, now: Duration) {
        let Appended { log_end, source_start, source_end, has_missed_records } = appended;
        assert!(log_end >= position.log_end, "a mirror has truncated {}: {appended:?}", self.id);
        self.confirmed = Some(ConfirmedEnd { source_epoch: position.source_epoch, log_end });
        self.confirmed_epoch = position.source_epoch;
        self.appended_end = self.appended_end.max(log_end);
        self.failures = 0;
        self.last_failure = None;
        self.backoff = BACKOFF_MIN;
        if log_end > position.log_end {
            self.served_at = Some(now);
        }
        // This append has bridged offsets that the source has deleted.
        if position.log_end < source_start && source_start <= log_end {
            self.skipped_below = source_start;
        }
        if has_missed_records {
            self.missed_below = self.missed_below.max(Some(source_start));
        }
        // A busy source is always ahead, so the copy is as recent as the last end that it reached.
        for end in self.target.take().into_iter().chain([source_end]) {
            if end.offset <= log_end {
                self.caught_up_ms = self.caught_up_ms.max(end.read_after_ms);
            } else if self.target.is_none() {
                self.target = Some(end);
            }
        }
    }

    /// Returns a stop if the source's log ends below the copy.
    fn on_source_offsets(
        &mut self,
        position: FetchPosition,
        start: Offset,
        end: Offset,
        now: Duration,
    ) -> Option<StoppedIn> {
        if end < position.log_end {
            self.source_end = Some(end);
            let stop = Stop { cause: StopCause::Truncated, offset: end };
            return Some(StoppedIn { stop, source_epoch: position.source_epoch });
        }
        if position.wanted_offset.max(start) == position.fetch_offset {
            self.fail(CopyError::OffsetNotServed(position.fetch_offset), now);
        } else {
            // The next fetch begins at the new log start, and leaves a gap.
            self.source_start = start;
            self.confirmed = None;
        }
        None
    }

    /// Ends the stop if the source has deleted the batch that can't be stored. Otherwise it returns
    /// the stop, so that a lost report is repeated.
    fn review_stop(&mut self, source_start: Result<Offset, SourceError>) -> Option<StoppedIn> {
        let stopped = self.stopped.take()?;
        let is_deleted = source_start.is_ok_and(|start| start > stopped.stop.offset);
        // Retention at the source must not hide that it has lost copied records.
        if is_deleted && stopped.stop.cause != StopCause::Truncated {
            return None;
        }
        Some(stopped)
    }

    fn stop(&mut self, stopped: StoppedIn, image: &MetadataImage, now: Duration) -> Option<Action> {
        self.stopped = Some(stopped);
        self.confirmed = None;
        self.confirmed_epoch = LeaderEpoch::NONE;
        self.retry_at = now + STOPPED_INTERVAL;
        match image.mirrors().partition(self.id).stop {
            Some(stored) if stored.cause == stopped.stop.cause => None,
            Some(_) | None => Some(Action::ReportStop(stopped.stop)),
        }
    }
}

#[cfg(test)]
mod tests;
