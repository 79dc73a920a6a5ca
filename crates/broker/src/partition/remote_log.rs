//! A partition's side of tiered storage: where its two tiers meet, and what must change there.
//!
//! The log's start offset is the *local start*. Clients see the start of the remote log instead.
//! The partition only records what is due; the tiering task does the work with the store.

use std::{ops::Range, sync::Arc, time::Duration};

use tidelog_remote::tiering::{
    TierStatus,
    local_log::{LocalDeletion, LocalLog, Restart},
};
use tidelog_replica::{Leadership, PartitionSnapshot, replica::LeaderWait};
use tidelog_types::{BrokerId, Offset, remote_log::RemoteLog};
use tidelog_wal::{Log, LogSettings, StorageError};
use tokio::sync::Notify;
use tracing::{info, warn};

use super::{AppendError, LockedReplica, Partition, truncation::Truncation, wake_all};
use crate::remote_store::{LoadWait, LogReader, RemoteRead, RemoteReader};

/// How long a replica that lacks the producer state of its remote records rejects appends. After
/// that it accepts them without, so that writes survive an outage of the store.
const REMOTE_STATE_TIMEOUT: Duration = Duration::from_secs(5);

/// What the tiered partitions of a broker share.
#[derive(Default)]
pub(crate) struct TieringLink {
    /// `None` on a node without a store.
    pub reader: Option<Arc<RemoteReader>>,
    /// Wakes the tiering task for work that a client or a replica waits for.
    pub urgent: Notify,
}

/// The state of a partition whose topic is tiered.
pub(super) struct Tier {
    link: Arc<TieringLink>,
    cache_key: u64,
    log: Option<RemoteLog>,
    /// The start of the last `log`. Turning tiering off removes that before the settings apply.
    last_start: Option<Offset>,
    settings: LogSettings,
    /// The offset below which local retention would delete, according to `settings`.
    deletable_below: Offset,
    /// The start that DeleteRecords requests wait for.
    requested_start: Offset,
    /// The offsets whose objects are recorded as damaged. Local retention keeps them.
    damage: Vec<Range<Offset>>,
    /// The end of the expired remote records that a future date kept at the last check.
    blocked_below: Option<Offset>,
    /// Whether this follower's empty log waits to restart at the remote end.
    awaits_restart: bool,
    /// The log's truncation count when it last got the state of a manifest.
    merged_at: Option<u64>,
    /// Until when appends wait for the state of a manifest.
    merge_deadline: Option<Duration>,
}

impl Partition {
    /// Applies the topic's settings, whether its tiering was turned off, and the partition's remote
    /// log from the metadata.
    pub(super) fn set_tiering(
        &self,
        link: &Arc<TieringLink>,
        settings: &LogSettings,
        was_tiered: bool,
        log: Option<RemoteLog>,
    ) {
        let mut state = self.shared.lock();
        state.was_tiered = was_tiered;
        if (!settings.is_tiered || log.is_none())
            && let Some(start) = state.tier.as_mut().and_then(|tier| tier.last_start.take())
            && start < self.log.log_start_offset()
        {
            state.on_unrecorded_deletion(start);
        }
        match &mut state.tier {
            None if !settings.is_tiered => return,
            tier if !settings.is_tiered => {
                *tier = None;
                state.replica.end_wait(LeaderWait::RemoteState);
            }
            tier @ None => *tier = Some(Box::new(Tier::new(link, *settings))),
            Some(tier) if tier.settings == *settings => {}
            Some(tier) => {
                tier.settings = *settings;
                tier.deletable_below = Offset::ZERO;
            }
        }
        state.raise_start_to_followers(&self.log);
        drop(state);
        self.set_remote_log(log);
    }

    /// Applies a committed change of the remote log.
    pub(super) fn set_remote_log(&self, log: Option<RemoteLog>) {
        let mut state = self.shared.lock();
        let now = self.shared.clock.elapsed();
        if let Some(tier) = &mut state.tier {
            tier.log = log;
            tier.last_start = log.map(|log| log.start).or(tier.last_start);
        }
        let remote_start = state.remote_log().map(|remote| remote.start);
        let wakes = state.replica.set_remote_start(remote_start, self.log.log_start_offset());
        state.request_remote_state(&self.log, now);
        drop(state);
        wakes.into_iter().for_each(wake_all);
        self.delete_below_remote_start();
    }

    /// Deletes a leader's records below the committed start. Its followers do so when they fetch.
    pub(super) fn delete_below_remote_start(&self) {
        let mut state = self.shared.lock();
        let Some(log) = state.remote_log() else { return };
        if state.replica.leader().is_none() {
            return;
        }
        if log.start > self.log.log_start_offset() && !state.defers_log_start(log.start) {
            self.log.advance_log_start(log.start, Box::new(|| {}));
        }
    }

    /// Returns whether the log must restart at the remote end before this broker can lead. If so,
    /// the leadership begins after [`Partition::apply_manifest`].
    pub(super) fn defer_leadership(&self, me: BrokerId, leadership: &Leadership) -> bool {
        let mut state = self.shared.lock();
        if state.leads_in(leadership.leader_epoch) {
            return false;
        }
        state.end_role();
        if !state.conflicts_with_remote(&self.log) {
            return false;
        }
        let Some(tier) = &state.tier else { return false };
        tier.link.urgent.notify_one();
        state.on_durable = None;
        let failed = state.replica.wait_to_lead(me, leadership.clone(), LeaderWait::RemoteState);
        drop(state);
        wake_all(failed);
        true
    }

    /// Returns whether this follower must not fetch yet, because its log is empty and will restart
    /// at the remote end.
    pub(crate) fn defer_fetch(&self) -> bool {
        let mut state = self.shared.lock();
        let log_end = state.replica.log_end_offset();
        let Some(tier) = &mut state.tier else { return false };
        let is_waiting = tier.awaits_restart;
        let is_behind =
            tier.log.is_some_and(|remote| remote.records.is_some() && remote.end() > log_end);
        let is_empty = self.log.log_start_offset() == log_end;
        tier.awaits_restart =
            is_behind && is_empty && tier.merged_at != Some(self.log.truncation_count());
        if tier.awaits_restart && !is_waiting {
            tier.link.urgent.notify_one();
        }
        tier.awaits_restart
    }

    /// Returns the first offset that clients can read.
    #[must_use]
    pub fn log_start_offset(&self) -> Offset {
        self.shared.lock().log_start_offset(&self.log)
    }

    /// Returns whether only the leader knows what has become of this offset. A follower can restart
    /// at the leader's local start before its metadata has the uploads below that, or even shows
    /// that the topic is tiered.
    #[must_use]
    pub fn defers_to_leader(&self, offset: Offset) -> bool {
        let state = self.shared.lock();
        let remote_end = state.remote_log().unwrap_or_default().end();
        state.replica.leader().is_none()
            && (remote_end..self.log.log_start_offset()).contains(&offset)
    }

    /// Tries to read the block that contains `from`. Returns `None` unless that offset is only in
    /// the remote log.
    #[must_use]
    pub fn try_read_remote(&self, from: Offset, wait: &LoadWait) -> Option<RemoteRead> {
        Some(self.remote_reader_for(from)?.try_read(from, wait))
    }

    /// Returns a reader if `offset` is only in the remote log.
    pub(crate) fn remote_reader_for(&self, offset: Offset) -> Option<LogReader> {
        self.remote_reader()
            .filter(|reader| (reader.log.start..reader.local_start).contains(&offset))
    }

    /// Returns a reader of the committed remote log, if there is one.
    pub(crate) fn remote_reader(&self) -> Option<LogReader> {
        let state = self.shared.lock();
        let Tier { link, cache_key, log, .. } = state.tier.as_deref()?;
        let log = (*log)?;
        let reader = link.reader.clone()?;
        let local_start = self.log.log_start_offset();
        Some(LogReader { reader, id: self.id(), cache_key: *cache_key, log, local_start })
    }

    /// Returns `None` unless the topic is tiered.
    pub(crate) fn tier_status(&self) -> Option<TierStatus> {
        let state = self.shared.lock();
        let tier = state.tier.as_ref()?;
        let replica = &state.replica;
        let local_start = self.log.log_start_offset();
        let deletion = state.local_log(&self.log).map(|local| local.on_check());
        Some(TierStatus {
            log: tier.log.unwrap_or(RemoteLog { start: local_start, records: None }),
            leader_epoch: replica.leader().map(|leader| leader.leader_epoch()),
            local_start,
            local_bytes: self.log.size_bytes(),
            stable_end: replica.last_stable_offset(),
            log_end: replica.log_end_offset(),
            deletable_below: tier.deletable_below,
            requested_start: tier.requested_start,
            restored_end: replica.copied_end_offset(),
            needs_manifest: state.must_restart()
                || state.lacks_remote_state(&self.log)
                || deletion == Some(LocalDeletion::ReadingManifest),
        })
    }

    /// Sets the offsets that local retention must keep, because the store lacks them.
    pub(crate) fn set_remote_damage(&self, damage: &[Range<Offset>]) {
        if let Some(tier) = &mut self.shared.lock().tier {
            damage.clone_into(&mut tier.damage);
        }
    }

    pub(crate) fn set_remote_blocked_below(&self, offset: Option<Offset>) {
        if let Some(tier) = &mut self.shared.lock().tier {
            tier.blocked_below = offset;
        }
    }

    /// Returns the end of the expired remote records that a future date kept at the last check.
    pub(crate) fn remote_blocked_below(&self) -> Option<Offset> {
        self.shared.lock().tier.as_ref()?.blocked_below
    }

    /// Returns the offsets of the remote log that this replica has too.
    pub(crate) fn uploaded_offsets(&self) -> Range<Offset> {
        let state = self.shared.lock();
        let start = self.log.log_start_offset();
        match state.remote_log() {
            Some(remote) if remote.end() <= state.replica.log_end_offset() => {
                start..state.replica.uploaded_end(&remote, start)
            }
            _ => start..start,
        }
    }

    /// Acts on the manifest of `log`, which the caller has just read from the store: restarts the
    /// log at the remote end, adds missing state, or deletes local records. Blocks on the disk.
    ///
    /// # Errors
    /// If the log is closed, or records that it must keep can't be saved right now.
    pub(crate) fn apply_manifest(
        &self,
        log: RemoteLog,
        snapshot: PartitionSnapshot,
    ) -> Result<(), StorageError> {
        let must_restart = self.shared.lock().must_restart();
        if must_restart {
            return self.restart_at_remote_end(log, snapshot);
        }
        let _apply = self.shared.lock_apply();
        let mut state = self.shared.lock();
        let local = self.log.log_start_offset()..=state.replica.log_end_offset();
        if state.lacks_remote_state(&self.log) && local.contains(&log.end()) {
            state.merge_remote_state(&self.log, log.end(), snapshot);
        }
        if let Some(local) = state.local_log(&self.log)
            && let LocalDeletion::Deleting(end) = local.on_manifest_read(log)
        {
            self.log.advance_log_start(end, Box::new(|| {}));
        }
        Ok(())
    }

    fn restart_at_remote_end(
        &self,
        log: RemoteLog,
        snapshot: PartitionSnapshot,
    ) -> Result<(), StorageError> {
        let _apply = self.shared.lock_apply();
        let end = log.end();
        let log_end = self.log.log_end_offset();
        let in_both_tiers = self.log.log_start_offset()..log_end.min(end);
        let diverging = {
            let state = self.shared.lock();
            state.replica.leader_epochs().diverges_from(&snapshot.leader_epochs, in_both_tiers)
        };
        // The remote log has the records below the divergence.
        let wanted = diverging.and_then(|from| self.shared.lock().replica.save_diverging(from));
        let is_wanted = || self.shared.lock().must_restart();
        let Some(permit) = self.save_records(wanted.as_slice(), &is_wanted)? else {
            return Ok(());
        };
        let _role = self.shared.lock_role();
        let mut state = self.shared.lock();
        let elected_in = state.replica.awaited_epoch(LeaderWait::RemoteState);
        // A previous leader may have uploaded more before this one was elected.
        let is_outdated =
            elected_in.is_some() && state.remote_log().is_some_and(|remote| remote.end() != end);
        if !state.must_restart() || is_outdated {
            return Ok(());
        }
        let pending = state.replica.end_wait(LeaderWait::RemoteState);
        if let Some(tier) = &mut state.tier {
            tier.awaits_restart = false;
        }
        let restart = Restart {
            is_elected: pending.is_some(),
            conflicts: state.conflicts_with_remote(&self.log),
            diverges: diverging.is_some(),
            log_end,
            remote_end: end,
        };
        if restart.truncates() {
            let leader_epoch = elected_in.unwrap_or(state.replica.leader_epoch());
            self.truncate_log(&mut state, leader_epoch, Truncation::RestartAt(end), permit)?;
            state.merge_remote_state(&self.log, end, snapshot);
            self.log_restart(restart);
        }
        let now = self.shared.clock.elapsed();
        let wakes = pending.map(|pending| state.replica.lead(pending.me, &pending.leadership, now));
        state.schedule_isr_check();
        drop(state);
        wakes.into_iter().for_each(wake_all);
        Ok(())
    }

    fn log_restart(&self, Restart { is_elected, log_end, remote_end, .. }: Restart) {
        let partition = self.log.name();
        if is_elected {
            warn!(
                partition, old_end_offset = %log_end, start_offset = %remote_end,
                "the new leader lacks records that are in the remote store; its log continues \
                 after them"
            );
        } else {
            info!(
                partition, start_offset = %remote_end,
                "skipping the records that are in the remote store, and copying the leader's log \
                 after them"
            );
        }
    }
}

impl LockedReplica {
    pub(super) fn remote_log(&self) -> Option<RemoteLog> {
        self.tier.as_ref()?.log
    }

    /// Returns the first offset that clients can read.
    pub(super) fn log_start_offset(&self, log: &Log) -> Offset {
        self.remote_log().map_or_else(|| log.log_start_offset(), |remote| remote.start)
    }

    /// Fails while a new leader compares its log with the followers', or waits for the producer
    /// state of the remote records.
    pub(super) fn check_ready_to_append(&self, now: Duration) -> Result<(), AppendError> {
        if self.replica.is_checking_log(|| now) {
            return Err(AppendError::CheckingLog);
        }
        match self.tier.as_ref().and_then(|tier| tier.merge_deadline) {
            Some(deadline) if now < deadline => Err(AppendError::LoadingRemoteState),
            _ => Ok(()),
        }
    }

    /// Returns whether the log waits to restart at the remote end.
    fn must_restart(&self) -> bool {
        self.tier.as_ref().is_some_and(|tier| tier.awaits_restart)
            || self.replica.awaited_epoch(LeaderWait::RemoteState).is_some()
    }

    fn conflicts_with_remote(&self, log: &Log) -> bool {
        self.remote_log()
            .is_some_and(|remote| self.replica.conflicts_with(&remote, log.log_start_offset()))
    }

    /// Deletes the leader's records that a follower lacks, once tiering is off. Otherwise they
    /// would vanish at some later change of leader.
    pub(super) fn raise_start_to_followers(&mut self, log: &Log) {
        if !self.was_tiered {
            return;
        }
        let Some(start) = self.replica.highest_follower_start() else { return };
        if start <= log.log_start_offset() {
            return;
        }
        assert!(self.tier.is_none(), "a tiered log would start at a follower's offset {start}");
        if !self.defers_trim(start) && !self.defers_log_start(start) {
            log.advance_log_start(start, Box::new(|| {}));
        }
    }

    /// Requests the remote log's state for a replica whose own state was rebuilt.
    pub(super) fn merge_remote_state_again(&mut self, log: &Log, now: Duration) {
        if let Some(tier) = &mut self.tier {
            tier.merged_at = None;
        }
        self.request_remote_state(log, now);
    }

    fn request_remote_state(&mut self, log: &Log, now: Duration) {
        if self.lacks_remote_state(log)
            && let Some(tier) = &mut self.tier
            && tier.merge_deadline.is_none()
        {
            tier.merge_deadline = Some(now + REMOTE_STATE_TIMEOUT);
            tier.link.urgent.notify_one();
        }
    }

    fn lacks_remote_state(&self, log: &Log) -> bool {
        let Some(tier) = &self.tier else { return false };
        let Some(remote) = tier.log else { return false };
        self.replica.lacks_remote_state(&remote, log.log_start_offset())
            && tier.merged_at != Some(log.truncation_count())
    }

    fn merge_remote_state(&mut self, log: &Log, end: Offset, snapshot: PartitionSnapshot) {
        self.replica.merge_remote_state(end, snapshot);
        self.count_producers();
        log.request_snapshot();
        if let Some(tier) = &mut self.tier {
            tier.merged_at = Some(log.truncation_count());
            tier.merge_deadline = None;
        }
    }

    /// Returns the facts for local retention, if the partition has a committed remote log.
    fn local_log(&self, log: &Log) -> Option<LocalLog<'_>> {
        let tier = self.tier.as_ref()?;
        let committed = tier.log?;
        let start = log.log_start_offset();
        Some(LocalLog {
            start,
            high_watermark: self.replica.high_watermark(),
            committed,
            uploaded_end: self.replica.uploaded_end(&committed, start),
            deletable_below: tier.deletable_below,
            damage: &tier.damage,
            pinned_from: self.pinned_log().map(|pinned| pinned.start),
        })
    }
}

impl Tier {
    fn new(link: &Arc<TieringLink>, settings: LogSettings) -> Tier {
        Tier {
            link: Arc::clone(link),
            cache_key: link.reader.as_ref().map_or(0, |reader| reader.new_cache_key()),
            log: None,
            last_start: None,
            settings,
            deletable_below: Offset::ZERO,
            requested_start: Offset::ZERO,
            damage: Vec::new(),
            blocked_below: None,
            awaits_restart: false,
            merged_at: None,
            merge_deadline: None,
        }
    }

    /// Records the offset below which local retention would delete.
    pub fn set_deletable_below(&mut self, offset: Offset, settings: &LogSettings) {
        if self.settings == *settings {
            self.deletable_below = offset;
        }
    }

    /// Makes the tiering task commit a start of at least `offset`.
    pub fn request_start(&mut self, offset: Offset) {
        self.requested_start = self.requested_start.max(offset);
        self.link.urgent.notify_one();
    }

    /// Forgets what the previous role was waiting for.
    pub fn end_role(&mut self) {
        self.awaits_restart = false;
        self.deletable_below = Offset::ZERO;
        self.requested_start = Offset::ZERO;
    }
}
