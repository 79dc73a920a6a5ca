//! Copies one node's logs up to their cuts, by extending their copies in the previous point.
//!
//! All partitions reach their cuts first. The time that is left goes to rewrites of small pieces,
//! and to new copies of compacted logs.

use std::{ops::Range, sync::Arc, time::Duration};

use tidelog_remote::{
    log_copy::{LogCopy, Piece},
    restore_point::{CopyFailure, PartitionBackup, RestorePoint, encode_changes},
};
use tidelog_types::{
    ErrorCode, Offset, TopicIdPartition,
    backup::{CopyRequest, PeerBackupResponse},
    remote_log::SweepEpoch,
};
use tokio::time::{Instant, sleep, timeout};

use super::{
    Backups, RESPONSE_TIMEOUT, Rejection, cuts::LedPartition, pack_writer::PackWriter,
    points::COPY_TIMEOUT, rejection, unavailable,
};
use crate::{
    common::{concurrently::concurrently, spawn_blocking::spawn_blocking},
    partition::backup_cut::Cut,
    remote_store::{Activity, RemoteError},
    tiering::check_claim,
};

/// How many partitions are copied at once. Each has a block in memory.
const PARTITIONS_IN_FLIGHT: usize = 8;
/// The interval at which a leader checks whether its high watermark has reached the cut.
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How much longer than `backup.interval.ms` tombstones wait for the backup.
const TOMBSTONE_WAIT: Duration = Duration::from_mins(10);

struct CopyJob {
    writer: PackWriter,
    previous: RestorePoint,
    now_ms: i64,
    pack_bytes: u64,
    oldest_shared_epoch: SweepEpoch,
    tombstone_wait: Duration,
    commit_deadline: Instant,
    rewrite_deadline: Instant,
    deadline: Instant,
}

/// A partition that has reached its cut, and still needs that for more work.
struct Unfinished {
    cut: Cut,
    compaction_lag_max_ms: Option<i64>,
    copy: LogCopy,
    /// A new copy that replaces `copy` once it has caught up.
    replacement: Option<LogCopy>,
}

impl Backups {
    /// Copies the logs of an attempt.
    pub(super) async fn copy(&self, request: CopyRequest) -> Result<PeerBackupResponse, Rejection> {
        let led = self.take_cuts(request.attempt)?;
        if let Some(cluster) = &self.node.cluster {
            let mut published = cluster.published.subscribe();
            let caught_up = published.wait_for(|index| *index >= request.metadata_index);
            let has_caught_up =
                timeout(RESPONSE_TIMEOUT, caught_up).await.is_ok_and(|it| it.is_ok());
            if !has_caught_up {
                return Err(rejection(ErrorCode::RequestTimedOut));
            }
        }
        // The cuts delay retention and DeleteRecords, and the controller has stopped waiting.
        let copied = timeout(COPY_TIMEOUT, self.copy_logs(&request, led)).await;
        let copied = copied.unwrap_or_else(|_| {
            Err(RemoteError::Other(format!(
                "the uploads for a restore point took over {COPY_TIMEOUT:?}; a node needs about \
                 1 MB/s to the remote store, beyond what its tiered topics use"
            )))
        });
        self.store.health.record(Activity::Backup, "upload", copied.as_ref().err());
        copied.map_err(|error| unavailable(&error))
    }

    async fn copy_logs(
        &self,
        request: &CopyRequest,
        led: Vec<LedPartition>,
    ) -> Result<PeerBackupResponse, RemoteError> {
        let cuts = led.iter().map(|it| (it.id, it.leader_epoch)).collect();
        let job = &self.new_job(request).await?;
        let (mut results, mut unfinished) = (Vec::new(), Vec::new());
        for (id, result) in concurrently(led, PARTITIONS_IN_FLIGHT, |it| job.reach_cut(it)).await {
            match result {
                Ok(backup) => results.push((id, backup)),
                Err(more) => unfinished.push(more),
            }
        }
        results.extend(concurrently(unfinished, PARTITIONS_IN_FLIGHT, |it| job.finish(*it)).await);
        let absent = PartitionBackup::default();
        results.retain(|(id, backup)| job.previous.partition(*id).unwrap_or(&absent) != backup);
        let changes = match results.is_empty() {
            true => None,
            false => Some(job.writer.finish(encode_changes(&results)).await?),
        };
        Ok(PeerBackupResponse::Copied { cuts, changes })
    }

    async fn new_job(&self, request: &CopyRequest) -> Result<CopyJob, RemoteError> {
        let (store, image) = (&self.store, self.node.image.load_full());
        let state = image.remote().store().filter(|state| state.prefix == request.prefix);
        let forked = || {
            RemoteError::Other(
                "the cluster has moved to a new prefix in the remote store, so the backup starts \
            over under that prefix"
                    .to_owned(),
            )
        };
        check_claim(store, state.ok_or_else(forked)?).await?;
        let previous = match request.previous {
            Some(name) => store.restore_point(&request.prefix, name).await?,
            None => RestorePoint::default(),
        };
        let (settings, now) = (self.settings(), Instant::now());
        let time_limit = Duration::from_millis(request.time_limit_ms.min(u32::MAX.into()));
        Ok(CopyJob {
            writer: PackWriter::new(Arc::clone(store), request.prefix.clone(), request.epoch),
            previous,
            now_ms: self.node.clock.wall_ms(),
            pack_bytes: store.object_bytes(),
            oldest_shared_epoch: settings.schedule.oldest_shared_epoch(request.epoch),
            tombstone_wait: settings.interval + TOMBSTONE_WAIT,
            commit_deadline: now + time_limit / 4,
            rewrite_deadline: now + time_limit / 2,
            deadline: now + time_limit,
        })
    }
}

impl CopyJob {
    /// Extends a partition's copy to its cut. Returns its backup, unless it has more work.
    async fn reach_cut(
        &self,
        LedPartition { id, compaction_lag_max_ms, cut, .. }: LedPartition,
    ) -> (TopicIdPartition, Result<PartitionBackup, Box<Unfinished>>) {
        let absent = PartitionBackup::default();
        let previous = self.previous.partition(id).unwrap_or(&absent);
        let cut = match self.await_commit(cut).await {
            Ok(cut) => cut,
            Err(failure) => return (id, Ok(previous.failed(failure))),
        };
        let is_compacted = compaction_lag_max_ms.is_some();
        if is_compacted {
            cut.hold_tombstones(Offset::ZERO, self.tombstone_wait);
        }
        let (mut copy, replacement) = continue_from(previous, &cut);
        let extended = self.extend(&cut, &mut copy, self.deadline).await;
        if is_compacted {
            let end = replacement.as_ref().unwrap_or(&copy).end;
            cut.hold_tombstones(end, self.tombstone_wait);
        }
        let result = match extended {
            Ok(true) => {
                let more = Unfinished { cut, compaction_lag_max_ms, copy, replacement };
                if self.has_work(&more) {
                    Err(Box::new(more))
                } else {
                    Ok(complete(more.copy, &more.cut))
                }
            }
            Ok(false) => {
                let unfinished = Some(Box::new(copy));
                Ok(PartitionBackup { unfinished, ..previous.failed(CopyFailure::Behind) })
            }
            Err(failure) => Ok(previous.failed(failure)),
        };
        (id, result)
    }

    /// Rewrites small pieces, or works on a new copy. A failure only loses that work.
    async fn finish(&self, more: Unfinished) -> (TopicIdPartition, PartitionBackup) {
        let id = more.cut.partition.id();
        let must_replace = more.replacement.is_some() || self.is_outdated(&more).await;
        let Unfinished { cut, mut copy, replacement, .. } = more;
        if !must_replace && self.rewrite(&cut, &mut copy).await {
            return (id, complete(copy, &cut));
        }
        cut.hold_tombstones(Offset::ZERO, self.tombstone_wait);
        let mut replacement = replacement.unwrap_or_else(|| begin(&cut));
        let backup = match self.extend(&cut, &mut replacement, self.rewrite_deadline).await {
            Ok(true) => complete(replacement, &cut),
            Ok(false) if !replacement.pieces.is_empty() => {
                PartitionBackup { unfinished: Some(Box::new(replacement)), ..complete(copy, &cut) }
            }
            Ok(false) | Err(_) => complete(copy, &cut),
        };
        let end = backup.unfinished.as_deref().unwrap_or(&backup.copy).end;
        cut.hold_tombstones(end, self.tombstone_wait);
        (id, backup)
    }

    async fn await_commit(&self, cut: Result<Cut, CopyFailure>) -> Result<Cut, CopyFailure> {
        let cut = cut?;
        while !cut.is_committed()? {
            if Instant::now() >= self.commit_deadline {
                return Err(CopyFailure::Uncommitted);
            }
            sleep(COMMIT_POLL_INTERVAL).await;
        }
        Ok(cut)
    }

    /// Returns whether the copy has reached the cut.
    async fn extend(
        &self,
        cut: &Cut,
        copy: &mut LogCopy,
        deadline: Instant,
    ) -> Result<bool, CopyFailure> {
        let (pieces, end) = self.write(cut, copy, copy.end..cut.log.cut, true, deadline).await?;
        if !pieces.is_empty() {
            copy.began_ms = if copy.pieces.is_empty() { self.now_ms } else { copy.began_ms };
            copy.end = end;
            copy.last_epoch = cut.partition.epoch_of(end.plus(-1));
            copy.pieces.extend(pieces);
        }
        // The leader epochs were those of the cut's log only if the cut still holds.
        cut.is_committed()?;
        Ok(end == cut.log.cut)
    }

    /// Does the rewrite that is due. Returns false if only a new copy can do that.
    async fn rewrite(&self, cut: &Cut, copy: &mut LogCopy) -> bool {
        let removed_below = cut.partition.log().tombstones_removed_below();
        let due = copy.next_rewrite(self.pack_bytes, self.oldest_shared_epoch, removed_below);
        let Some(due) = due else { return true };
        if copy.misses_tombstones(due.offsets.start, removed_below) {
            return false;
        }
        let (end, deadline) = (due.offsets.end, self.rewrite_deadline);
        if let Ok((pieces, reached)) =
            self.write(cut, copy, due.offsets, due.may_share, deadline).await
            && reached == end
        {
            copy.pieces.splice(due.pieces, pieces);
        }
        true
    }

    /// Writes pieces for `copy`, unless compaction has removed a tombstone from them meanwhile.
    async fn write(
        &self,
        cut: &Cut,
        copy: &LogCopy,
        offsets: Range<Offset>,
        may_share: bool,
        deadline: Instant,
    ) -> Result<(Vec<Piece>, Offset), CopyFailure> {
        let from = offsets.start;
        let written = self.writer.write(cut, offsets, may_share, deadline).await?;
        match copy.misses_tombstones(from, cut.partition.log().tombstones_removed_below()) {
            true => Err(CopyFailure::Changed),
            false => Ok(written),
        }
    }

    fn has_work(&self, more: &Unfinished) -> bool {
        let Unfinished { cut, copy, replacement, .. } = more;
        replacement.is_some()
            || copy.next_rewrite(self.pack_bytes, self.oldest_shared_epoch, Offset::ZERO).is_some()
            || self.is_outdated_at(more, cut.partition.log().size_bytes())
    }

    /// Asks the disk before a new copy is made, because the size is too low just after a start.
    async fn is_outdated(&self, more: &Unfinished) -> bool {
        let log = more.cut.partition.log().clone();
        self.is_outdated_at(more, log.size_bytes())
            && (spawn_blocking(move || log.min_bytes_from(Offset::ZERO)).await)
                .is_ok_and(|bytes| self.is_outdated_at(more, bytes))
    }

    fn is_outdated_at(&self, more: &Unfinished, local_bytes: u64) -> bool {
        more.compaction_lag_max_ms.is_some_and(|lag_ms| {
            let began_before_ms = self.now_ms.saturating_sub(lag_ms);
            more.copy.is_outdated(local_bytes, self.pack_bytes / 16, began_before_ms)
        })
    }
}

/// Returns the longest copy that is still a prefix of the log, and an unfinished replacement of it.
fn continue_from(previous: &PartitionBackup, cut: &Cut) -> (LogCopy, Option<LogCopy>) {
    let removed_below = cut.partition.log().tombstones_removed_below();
    let continued = |copy: &LogCopy| {
        let copy = copy.continued(&cut.log, cut.partition.epoch_of(copy.end.plus(-1)))?;
        (!copy.misses_tombstones(copy.end, removed_below)).then_some(copy)
    };
    match (continued(&previous.copy), previous.unfinished.as_deref().and_then(continued)) {
        (Some(copy), Some(unfinished)) if unfinished.end < copy.end => (copy, Some(unfinished)),
        (_, Some(copy)) | (Some(copy), None) => (copy, None),
        (None, None) => (begin(cut), None),
    }
}

fn begin(cut: &Cut) -> LogCopy {
    LogCopy::begin(&cut.log, cut.partition.log().tombstones_removed_below())
}

fn complete(copy: LogCopy, Cut { partition, log, .. }: &Cut) -> PartitionBackup {
    let id = partition.id();
    assert!(copy.end >= log.cut, "{id}: the copy ends at {}, below its cut {}", copy.end, log.cut);
    PartitionBackup { copy, failure: None, unfinished: None }
}
