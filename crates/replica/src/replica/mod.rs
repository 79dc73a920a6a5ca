//! One partition's replication on one broker: the owner of everything that is known about it.

mod compares;
mod follows;
mod leads;
mod restores;
mod tombstones;

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use tidelog_types::{BatchHeader, BrokerId, ErrorCode, LeaderEpoch, Offset};

use self::compares::StartupCheck;
pub use self::{
    follows::{Copies, may_cut},
    restores::{ReadBack, Restored},
};
use crate::{
    follower::Follower,
    leader::{Leader, Leadership},
    leader_epoch_cache::LeaderEpochCache,
    partition_snapshot,
    producer_state::ProducerState,
    progress::UncommittedBatch,
    purgatory::Purgatory,
    waiting::{Fetch, Heard, Produce, Wakes},
};

/// One partition as one broker has it. `P` and `F` are the produces and fetches that wait.
///
/// Invariant: `high_watermark <= durable_end_offset <= log_end_offset`. All of them may go back
/// where a follower's log is cut, and only there.
#[derive(Debug)]
pub struct Replica<P, F> {
    role: Role,
    /// The offset that the next record gets.
    log_end_offset: Offset,
    /// Everything below is on disk.
    durable_end_offset: Offset,
    high_watermark: Offset,
    /// Everything below is deleted, also after a restart.
    durable_log_start: Offset,
    /// Producers and leader epochs know every batch below; the log's end but for the start-up.
    included_end_offset: Offset,
    producers: ProducerState,
    leader_epochs: LeaderEpochCache,
    /// Producers and leader epochs lack batches that the log has: it has to be read for them.
    lacks_batches: bool,
    /// Batches below may be lost, and with them a leader epoch; all of them where it lies behind
    /// the log's end, which isn't known then.
    doubted_below: Option<Offset>,
    purgatory: Purgatory<P, F>,
    /// Batches above the high watermark, the last ones together where they are many.
    unreadable: VecDeque<UncommittedBatch>,
    /// The epoch in which the controller was last asked for another ISR. What it answers says
    /// nothing of a later epoch.
    asked_in: Option<LeaderEpoch>,
    /// Set while only the disk vouches for the log.
    startup_check: Option<Box<StartupCheck>>,
}

/// What a broker is to a partition.
#[derive(Debug, Default)]
pub(crate) enum Role {
    /// Neither leads nor follows.
    #[default]
    Rests,
    Leads(Leader),
    Follows(Follower),
}

impl<P, F> Default for Replica<P, F> {
    fn default() -> Self {
        Replica {
            role: Role::Rests,
            log_end_offset: Offset::ZERO,
            durable_end_offset: Offset::ZERO,
            high_watermark: Offset::ZERO,
            durable_log_start: Offset::ZERO,
            included_end_offset: Offset::ZERO,
            producers: ProducerState::default(),
            leader_epochs: LeaderEpochCache::default(),
            lacks_batches: false,
            doubted_below: None,
            purgatory: Purgatory::default(),
            unreadable: VecDeque::new(),
            asked_in: None,
            startup_check: None,
        }
    }
}

impl<P: Produce, F: Fetch> Replica<P, F> {
    /// Leads in this epoch, or hears what changed inside it. Whatever waited in another epoch
    /// fails. News of an older epoch is ignored.
    pub fn lead(&mut self, me: BrokerId, to: &Leadership, now: Duration) -> Wakes<P, F> {
        if self.leader_epoch() > to.leader_epoch {
            return Wakes::NONE;
        }
        if let Role::Leads(leader) = &mut self.role
            && leader.leader_epoch() == to.leader_epoch
        {
            leader.on_metadata(to, self.log_end_offset, now);
            return self.raise_watermarks();
        }
        let failed = self.rest();
        self.forget_followers_ahead();
        self.leader_epochs.assign(to.leader_epoch, self.log_end_offset);
        let leader = Leader::new(me, to, self.log_end_offset, now);
        if leader.followers().next().is_none() {
            self.startup_check = None; // there is no log to compare with
        }
        self.role = Role::Leads(leader);
        let risen = self.raise_watermarks();
        assert!(risen.produces.is_empty() && risen.fetches.is_empty(), "nobody waits yet");
        failed
    }

    /// Follows the leader of this epoch. Whatever waited fails. News of an older epoch, or of the
    /// one that it follows in, is ignored.
    pub fn follow(&mut self, leader_epoch: LeaderEpoch) -> Wakes<P, F> {
        if self.leader_epoch() >= leader_epoch {
            return Wakes::NONE;
        }
        let failed = self.rest();
        self.role = Role::Follows(Follower::new(leader_epoch, self.high_watermark));
        failed
    }

    /// Neither leads nor follows. Whatever waits fails.
    pub fn rest(&mut self) -> Wakes<P, F> {
        self.role = Role::Rests;
        self.unreadable.clear();
        let (produces, fetches) = self.purgatory.take_all();
        fetches.iter().for_each(F::on_change);
        Wakes { outcome: ErrorCode::NotLeaderOrFollower, produces, fetches }
    }

    /// This is on disk at this moment. Whoever was told so earlier asks anew: a cut may have come
    /// between.
    pub fn on_durable(&mut self, durable_end_offset: Offset) -> Wakes<P, F> {
        assert!(
            durable_end_offset <= self.log_end_offset,
            "{durable_end_offset} is on disk, but the log ends at {}",
            self.log_end_offset
        );
        self.durable_end_offset = durable_end_offset;
        match &self.role {
            Role::Rests => Wakes::NONE,
            Role::Follows(_) => {
                self.follow_high_watermark();
                Wakes::NONE
            }
            Role::Leads(_) => {
                let mut wakes = self.raise_watermarks();
                wakes.produces.extend(self.purgatory.durable.complete_up_to(durable_end_offset));
                wakes
            }
        }
    }

    /// The log starts later now.
    pub fn on_log_start(&mut self, log_start_offset: Offset) -> Wakes<P, F> {
        self.leader_epochs.truncate_from_start(log_start_offset);
        self.doubted_below = self.doubted_below.filter(|below| *below > log_start_offset);
        let watching = self.purgatory.fetches.iter().chain(self.purgatory.copies.iter());
        let fetches: Vec<F> = watching.cloned().collect();
        fetches.iter().for_each(F::on_change);
        Wakes { fetches, ..Wakes::NONE }
    }

    /// The log start is this on disk.
    pub fn on_durable_log_start(&mut self, log_start_offset: Offset) -> Wakes<P, F> {
        self.durable_log_start = log_start_offset.max(self.durable_log_start);
        self.raise_watermarks()
    }

    /// Whoever waits for what is not on disk here, as far as it gives up. It stays in the log and
    /// may be written yet, as after any error that clients try again after: an idempotent
    /// producer's retry finds it.
    pub fn give_up_unwritten(&mut self) -> Vec<P> {
        let durable_end_offset = self.durable_end_offset;
        let Purgatory { durable, replicated, .. } = &mut self.purgatory;
        let mut given_up = durable.give_up_above(durable_end_offset, P::gives_up);
        given_up.extend(replicated.give_up_above(durable_end_offset, P::gives_up));
        given_up
    }

    /// Ends the waits for what is on all in-sync replicas by now, or on none of them any more.
    fn raise_watermarks(&mut self) -> Wakes<P, F> {
        let Role::Leads(leader) = &self.role else { return Wakes::NONE };
        let held = leader.held_by_all(self.durable_end_offset);
        let mut produces = match self.purgatory.deleted.is_empty() {
            true => Vec::new(),
            false => {
                let deleted = leader.deleted_by_all(self.durable_log_start);
                self.purgatory.deleted.complete_up_to(deleted)
            }
        };
        let Some(high_watermark) = held.filter(|held| *held > self.high_watermark) else {
            return Wakes { produces, ..Wakes::NONE };
        };
        self.high_watermark = high_watermark;
        produces.append(&mut self.purgatory.replicated.complete_up_to(high_watermark));
        // Batches of an earlier leadership are not counted, but there they are.
        let bytes = self.take_readable(high_watermark).max(1);
        let fetches = tell(&mut self.purgatory.fetches, bytes);
        Wakes { produces, fetches, ..Wakes::NONE }
    }

    /// Bytes of the batches that the high watermark has passed.
    fn take_readable(&mut self, high_watermark: Offset) -> u64 {
        let mut bytes = 0;
        while let Some(batch) = self.unreadable.pop_front_if(|it| it.end_offset <= high_watermark) {
            bytes += batch.bytes;
        }
        bytes
    }
}

impl<P, F> Replica<P, F> {
    /// What this broker knows as the leader, if it leads.
    #[must_use]
    pub fn leader(&self) -> Option<&Leader> {
        match &self.role {
            Role::Leads(leader) => Some(leader),
            Role::Rests | Role::Follows(_) => None,
        }
    }

    /// The epoch in which it leads or follows.
    #[must_use]
    pub fn leader_epoch(&self) -> LeaderEpoch {
        match &self.role {
            Role::Rests => LeaderEpoch::NONE,
            Role::Leads(leader) => leader.leader_epoch(),
            Role::Follows(follower) => follower.leader_epoch,
        }
    }

    /// The offset that the next record gets.
    #[must_use]
    pub fn log_end_offset(&self) -> Offset {
        self.log_end_offset
    }

    /// Everything below is on this broker's disk.
    #[must_use]
    pub fn durable_end_offset(&self) -> Offset {
        self.durable_end_offset
    }

    /// First offset not yet on all in-sync replicas, as far as is known here.
    #[must_use]
    pub fn high_watermark(&self) -> Offset {
        self.high_watermark
    }

    /// First offset that a read_committed fetch must not see. The high watermark, for as long as
    /// no transaction can be open; nothing where nobody says what is stable.
    #[must_use]
    pub fn last_stable_offset(&self) -> Offset {
        match &self.role {
            Role::Rests => Offset::ZERO,
            Role::Leads(_) | Role::Follows(_) => self.high_watermark,
        }
    }

    /// Whether "latest" may be told: after an election the high watermark is not to be trusted
    /// until it reaches the start of the leader's epoch (OFFSET_NOT_AVAILABLE).
    #[must_use]
    pub fn is_high_watermark_settled(&self) -> bool {
        self.leader().is_some_and(|leader| self.high_watermark >= leader.start_offset())
    }

    /// Bytes of the batches that consumers may not read yet.
    #[must_use]
    pub fn unreadable_bytes(&self) -> u64 {
        self.unreadable.iter().map(|batch| batch.bytes).sum()
    }

    /// Who wrote here.
    #[must_use]
    pub fn producers(&self) -> &ProducerState {
        &self.producers
    }

    /// Where each leader epoch starts.
    #[must_use]
    pub fn leader_epochs(&self) -> &LeaderEpochCache {
        &self.leader_epochs
    }

    /// Whether nobody knows what the log once held, not even its end: no follower is to be like it.
    #[must_use]
    pub fn is_suspect(&self) -> bool {
        self.doubted_below.is_some_and(|below| below > self.log_end_offset)
    }

    /// Who waits.
    #[must_use]
    pub fn purgatory(&self) -> &Purgatory<P, F> {
        &self.purgatory
    }

    /// The same, for who joins or leaves by himself.
    pub fn purgatory_mut(&mut self) -> &mut Purgatory<P, F> {
        &mut self.purgatory
    }

    /// What a restart would otherwise read the whole log for, and the offset up to which it is
    /// included; `None` where the log cannot be read back, so that this is incomplete.
    pub fn snapshot(&mut self, now_ms: i64) -> Option<(Offset, Bytes)> {
        if self.lacks_batches || self.producers.is_incomplete(now_ms) {
            return None; // the next start reads the log again and finds the same gap
        }
        self.producers.expire(now_ms);
        let bytes = partition_snapshot::encode(&self.producers, &self.leader_epochs);
        Some((self.included_end_offset, bytes))
    }

    /// Remembers a batch that has its place behind the log's end.
    fn include(&mut self, batch: &BatchHeader, now_ms: i64) {
        self.log_end_offset = batch.next_offset();
        self.included_end_offset = self.log_end_offset;
        self.producers.replay(batch, now_ms);
    }
}

/// Tells all of them, and returns who is to be woken. Nobody may be told of the batches by another
/// way before a session knows of them.
fn tell<F: Fetch>(watchers: &mut crate::purgatory::Watchers<F>, bytes: u64) -> Vec<F> {
    let mut woken = Vec::new();
    watchers.tell(|fetch| {
        let heard = fetch.on_readable(bytes);
        if heard == Heard::Enough {
            woken.push(fetch.clone());
        }
        heard != Heard::Leaves
    });
    woken
}
