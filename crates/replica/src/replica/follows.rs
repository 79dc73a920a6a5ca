//! A follower copies what its leader has, and cuts what its leader never had.
//!
//! A follower serves consumers that are near it, up to its own high watermark (KIP-392).

use std::ops::Range;

use tidelog_types::{
    BatchHeader, LeaderEpoch, Offset, TopicIdPartition,
    replication::{Fetched, Held, News, Position},
};

use super::{Replica, Role, tell};
use crate::{
    error::CopyError,
    follower::{OwnLog, Step},
    leader_epoch_cache::LeaderEpochCache,
    producer_state::ProducerState,
    waiting::Fetch,
};

/// More than any fetch waits for: a follower doesn't count what became readable.
const ENOUGH_BYTES: u64 = 1 << 32;

impl<P, F> Replica<P, F> {
    /// Where to read on; `None` unless it follows.
    #[must_use]
    pub fn position(&self, id: TopicIdPartition) -> Option<Position> {
        let Role::Follows(follower) = &self.role else { return None };
        Some(Position {
            id,
            leader_epoch: follower.leader_epoch,
            fetch_offset: self.log_end_offset,
            last_fetched_epoch: self.last_batch_epoch(),
        })
    }

    /// What the leader may be told that is on disk here. Nothing before it has found this log to
    /// be a part of its own: it would count records that it never had. Whether all of it can be
    /// read back is for the log to say.
    #[must_use]
    pub fn held(&self, id: TopicIdPartition) -> Option<Held> {
        let Role::Follows(follower) = &self.role else { return None };
        follower.is_matched.then_some(Held {
            id,
            leader_epoch: follower.leader_epoch,
            durable_end_offset: self.durable_end_offset,
            log_start_offset: self.durable_log_start,
            is_damaged: false,
        })
    }

    /// How many records consumers can read at the leader, as it said last, that are not here.
    #[must_use]
    pub fn lag(&self) -> i64 {
        let Role::Follows(follower) = &self.role else { return 0 };
        (follower.leaders_high_watermark.0 - self.log_end_offset.0).max(0)
    }

    /// What is to be done about a leader's news.
    pub fn plan(&mut self, fetched: &Fetched, log_start_offset: Offset) -> Step {
        let step = self.step(fetched, log_start_offset);
        // A damaged log may not know its own leader epochs, so it proves nothing.
        let is_protected = !self.accepts_loss() && self.doubted_below.is_none();
        let high_watermark = self.high_watermark;
        if let Some(from) = step.truncates_from(log_start_offset, self.log_end_offset)
            && from < high_watermark
            && is_protected
        {
            return Step::Conflict { from, high_watermark };
        }
        if let Step::Cut(to) | Step::BeginAnew(to) = step {
            self.expect_cut(to);
        }
        step
    }

    /// The offsets that this response truncates after an election with loss. The caller keeps a
    /// copy of them before it calls [`Replica::plan`]. An ordinary failover keeps nothing.
    #[must_use]
    pub fn offsets_to_keep(
        &self,
        fetched: &Fetched,
        log_start_offset: Offset,
    ) -> Option<Range<Offset>> {
        let step = self.accepts_loss().then(|| self.step(fetched, log_start_offset))?;
        let from = step.truncates_from(log_start_offset, self.log_end_offset)?;
        (from < self.log_end_offset).then_some(from..self.log_end_offset)
    }

    fn step(&self, fetched: &Fetched, log_start_offset: Offset) -> Step {
        let own = OwnLog {
            log_start_offset,
            log_end_offset: self.log_end_offset,
            leader_epochs: &self.leader_epochs,
        };
        match &self.role {
            Role::Follows(follower) if follower.leader_epoch == fetched.leader_epoch => {
                own.step(&fetched.news)
            }
            Role::Rests | Role::Leads(_) | Role::Follows(_) => Step::Ignore,
        }
    }

    fn accepts_loss(&self) -> bool {
        matches!(&self.role, Role::Follows(follower) if follower.accepts_loss)
    }

    /// The log is about to be cut. The high watermark is lowered first, so that no checkpoint has
    /// one above the cut.
    pub fn expect_cut(&mut self, to: Offset) {
        let Role::Follows(follower) = &mut self.role else { return };
        follower.is_matched = false;
        follower.leaders_high_watermark = follower.leaders_high_watermark.min(to);
        self.high_watermark = self.high_watermark.min(to);
    }

    /// Checks that batches can follow this log: in order, with holes at most, and in leader epochs
    /// that never go back.
    ///
    /// # Errors
    /// They were not sent in answer to this log's position, or by a leader with a mistake.
    pub fn plan_copies(
        &self,
        batches: &[BatchHeader],
        log_start_offset: Offset,
        leaders_start: Offset,
    ) -> Result<Copies, CopyError> {
        let log_end_offset = self.log_end_offset;
        let refused = |batch: &BatchHeader, end| {
            let BatchHeader { base_offset, last_offset_delta, .. } = *batch;
            CopyError::Place { base_offset, last_offset_delta, end }
        };
        if let Some(batch) = batches.iter().find(|batch| !has_a_place(batch)) {
            return Err(refused(batch, log_end_offset));
        }
        let skip = batches.iter().take_while(|batch| batch.next_offset() <= log_end_offset).count();
        let first = batches.get(skip).map_or(log_end_offset, |batch| batch.base_offset);
        let is_empty = log_end_offset <= leaders_start.max(log_start_offset);
        let begin_at = (is_empty && first < log_end_offset).then_some(first);
        let (mut end, mut least) = match begin_at {
            Some(at) => (at, LeaderEpoch::NONE),
            None => (log_end_offset, self.last_batch_epoch()),
        };
        let most = self.leader_epoch();
        for batch in &batches[skip..] {
            let BatchHeader { base_offset, leader_epoch: found, .. } = *batch;
            if base_offset < end {
                return Err(refused(batch, end));
            }
            if found < least.max(LeaderEpoch(0)) || found > most {
                return Err(CopyError::LeaderEpoch { base_offset, found, least, most });
            }
            (end, least) = (batch.next_offset(), found);
        }
        Ok(Copies { skip, begin_at })
    }

    /// A batch was appended as the leader has it. Offsets in front of it may be missing.
    pub fn on_copy(&mut self, batch: &BatchHeader, now_ms: i64) {
        assert!(matches!(self.role, Role::Follows(_)), "only a follower copies");
        assert!(batch.base_offset >= self.log_end_offset, "a copy lies behind the log's end");
        // An epoch that has no records, for nothing was written in it or everything was deleted,
        // says nothing of what comes.
        self.leader_epochs.truncate_from_end(self.log_end_offset);
        // No hole lies where an epoch begins: compaction keeps the batch that begins it.
        self.leader_epochs.assign(batch.leader_epoch, batch.base_offset);
        self.include(batch, now_ms);
    }

    /// The leader's answer to a position was carried out: the whole log is a part of the leader's.
    /// Returns whether that is news, so that what is on disk is to be told.
    pub fn on_copied(&mut self, leaders_high_watermark: Offset) -> bool {
        let Role::Follows(follower) = &mut self.role else { return false };
        follower.leaders_high_watermark = leaders_high_watermark;
        let is_news = !std::mem::replace(&mut follower.is_matched, true);
        follower.accepts_loss = false;
        self.startup_check = None;
        self.follow_high_watermark();
        is_news
    }

    /// The log was cut to `log_end_offset`. Returns whether it has to be read back: it has batches
    /// of producers that are not remembered.
    #[must_use]
    pub fn on_cut(&mut self, log_end_offset: Offset, durable_end_offset: Offset) -> bool {
        if !self.is_suspect() {
            self.doubted_below = self.doubted_below.map(|below| below.min(log_end_offset));
        }
        self.end_at(log_end_offset, durable_end_offset);
        self.leader_epochs.truncate_from_end(log_end_offset);
        self.lacks_batches |= self.producers.truncate_from_end(log_end_offset) > 0;
        self.lacks_batches
    }

    /// The whole log was taken back and goes on at `start`. What was known of it went with it.
    pub fn on_reset(&mut self, start: Offset, durable_end_offset: Offset) {
        self.end_at(start, durable_end_offset);
        self.durable_log_start = start;
        self.leader_epochs = LeaderEpochCache::default();
        self.producers = ProducerState::default();
        self.lacks_batches = false;
        self.doubted_below = None;
    }

    /// Producers and leader epochs as the log itself tells them, read back up to its present end.
    pub fn recollect(&mut self, found: Replica<P, F>) {
        assert_eq!(found.log_end_offset, self.log_end_offset, "the log was changed meanwhile");
        self.producers = found.producers;
        self.leader_epochs = found.leader_epochs;
        self.lacks_batches = found.lacks_batches;
        self.doubted_below = found.doubted_below;
    }

    /// The leader's log starts here. So may this one, as far as it is on disk: see
    /// [`Replica::log_start_to_follow`].
    pub fn on_leaders_log_start(&mut self, log_start_offset: Offset) {
        if let Role::Follows(follower) = &mut self.role {
            follower.leaders_log_start = log_start_offset;
        }
    }

    /// What a follower may delete, for its leader has.
    #[must_use]
    pub fn log_start_to_follow(&self) -> Offset {
        let Role::Follows(follower) = &self.role else { return Offset::ZERO };
        follower.leaders_log_start.min(self.durable_end_offset)
    }

    fn end_at(&mut self, log_end_offset: Offset, durable_end_offset: Offset) {
        assert!(durable_end_offset <= log_end_offset, "nothing is on disk behind the log's end");
        self.log_end_offset = log_end_offset;
        self.included_end_offset = log_end_offset;
        self.durable_end_offset = durable_end_offset;
        self.high_watermark = self.high_watermark.min(durable_end_offset);
    }

    /// The leader's high watermark as far as this log is on disk. It goes back where a new leader
    /// knows less than the last one did.
    pub(super) fn follow_high_watermark(&mut self) {
        if let Role::Follows(follower) = &self.role {
            self.high_watermark = follower.leaders_high_watermark.min(self.durable_end_offset);
        }
    }

    /// Leader epoch of the last batch; [`LeaderEpoch::NONE`] where there is none.
    pub(super) fn last_batch_epoch(&self) -> LeaderEpoch {
        let last = Offset(self.log_end_offset.0 - 1);
        self.leader_epochs.epoch_of(last).unwrap_or(LeaderEpoch::NONE)
    }

    /// The epoch in which consumers may read here; `None` where this broker neither leads nor
    /// follows.
    #[must_use]
    pub fn serving_epoch(&self) -> Option<LeaderEpoch> {
        (!matches!(self.role, Role::Rests)).then(|| self.leader_epoch())
    }
}

impl<P, F: Fetch> Replica<P, F> {
    /// Fetches that wait at a follower and are to look again: its high watermark is another than
    /// when this was asked last.
    #[must_use]
    pub fn follow_fetches(&mut self) -> Vec<F> {
        let Role::Follows(follower) = &mut self.role else { return Vec::new() };
        let told: Offset = std::mem::replace(&mut follower.told, self.high_watermark);
        if told == self.high_watermark {
            return Vec::new();
        }
        tell(&mut self.purgatory.fetches, ENOUGH_BYTES)
    }
}

/// How batches are to be copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Copies {
    /// So many of them are there already.
    pub skip: usize,
    /// The log is to begin anew at this offset first: where records were deleted, a log may start
    /// inside a batch, and one that has nothing else has to begin with that.
    pub begin_at: Option<Offset>,
}

/// Whether a batch's offsets are ones that a log can have.
fn has_a_place(batch: &BatchHeader) -> bool {
    let BatchHeader { base_offset, last_offset_delta, .. } = *batch;
    let next_offset = base_offset.0.checked_add(i64::from(last_offset_delta) + 1);
    base_offset.0 >= 0 && last_offset_delta >= 0 && next_offset.is_some()
}

/// Whether [`Replica::plan`] may ask for a cut, which reads the disk.
#[must_use]
pub fn may_cut(news: &News) -> bool {
    match news {
        News::Diverging { .. } | News::OutOfRange { .. } => true,
        News::Records { .. } | News::Refused(_) => false,
    }
}
