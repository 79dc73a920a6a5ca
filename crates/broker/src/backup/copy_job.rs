//! Performs the actions of [`PartitionCopy`] for all partitions that this node has cut.
//!
//! All partitions reach their cuts first. The time that is left goes to rewrites of small pieces,
//! and to new copies of compacted logs. The node responds only after it has stored all packs.

use std::{ops::Range, sync::Arc, time::Duration};

use tidelog_remote::{
    backup::partition_copy::{
        Action, CopyFacts, Deadline, Event, LogNow, PartitionCopy, WrittenPieces,
        assert_packs_stored,
    },
    restore_point::{CopyFailure, PartitionBackup, RestorePoint, encode_changes},
};
use tidelog_types::{
    ErrorCode, Offset, TopicIdPartition,
    backup::{CopyRequest, PeerBackupResponse},
    remote_log::SweepEpoch,
};
use tokio::time::{Instant, sleep, timeout};

use super::{
    Backups, RESPONSE_TIMEOUT, Rejection,
    cuts::LedPartition,
    errors::CopyError,
    pack_writer::{PackWriter, Written},
    point_attempt::COPY_TIMEOUT,
    rejection, unavailable,
};
use crate::{
    common::{concurrently::concurrently, spawn_blocking::spawn_blocking},
    partition::backup_cut::Cut,
    remote_store::Activity,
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
    began_at: Instant,
    time_limit: Duration,
}

/// A partition's copy with its cut. Dropping it lets retention and compaction continue.
struct ActiveCopy {
    copy: PartitionCopy,
    cut: Cut,
}

enum CopyProgress {
    Finished {
        id: TopicIdPartition,
        backup: PartitionBackup,
    },
    /// The copy has reached its cut, and has optional work.
    Deferred(Box<ActiveCopy>),
}

impl Backups {
    /// Copies the logs of an attempt.
    pub(super) async fn copy(&self, request: CopyRequest) -> Result<PeerBackupResponse, Rejection> {
        let led = self.take_cuts(request.attempt)?;
        if let Some(cluster) = &self.node.cluster {
            let mut published = cluster.published.subscribe();
            let caught_up = published.wait_for(|index| *index >= request.metadata_index);
            let has_caught_up = matches!(timeout(RESPONSE_TIMEOUT, caught_up).await, Ok(Ok(_)));
            if !has_caught_up {
                return Err(rejection(ErrorCode::RequestTimedOut));
            }
        }
        // The cuts delay retention and DeleteRecords, and the controller has stopped waiting.
        let copied = match timeout(COPY_TIMEOUT, self.copy_logs(&request, led)).await {
            Ok(copied) => copied,
            Err(_) => Err(CopyError::TimedOut(COPY_TIMEOUT)),
        };
        let copied = copied.map_err(|error| error.to_report());
        self.store.health.record(Activity::Backup, "upload", copied.as_ref().err());
        copied.map_err(|error| unavailable(&error))
    }

    async fn copy_logs(
        &self,
        request: &CopyRequest,
        led: Vec<LedPartition>,
    ) -> Result<PeerBackupResponse, CopyError> {
        let cuts = led.iter().map(|partition| (partition.id, partition.leader_epoch)).collect();
        let job = &self.new_job(request).await?;
        let mut results = Vec::new();
        let mut round = concurrently(led, PARTITIONS_IN_FLIGHT, |led| job.start(led)).await;
        while !round.is_empty() {
            let mut deferred = Vec::new();
            for progress in round {
                match progress {
                    CopyProgress::Finished { id, backup } => results.push((id, backup)),
                    CopyProgress::Deferred(active) => deferred.push(active),
                }
            }
            let resume = |active| job.perform_actions(active, Event::Resumed);
            round = concurrently(deferred, PARTITIONS_IN_FLIGHT, resume).await;
        }
        results.retain(|(id, backup)| job.previous.partition_or_empty(*id) != backup);
        if results.is_empty() {
            return Ok(PeerBackupResponse::Copied { cuts, changes: None });
        }
        let changes = job.writer.finish(encode_changes(&results)).await?;
        assert_packs_stored(&results, &job.previous, &job.writer.stored_packs());
        Ok(PeerBackupResponse::Copied { cuts, changes: Some(changes) })
    }

    async fn new_job(&self, request: &CopyRequest) -> Result<CopyJob, CopyError> {
        let store = &self.store;
        let image = self.node.image.load_full();
        match image.remote().store() {
            Some(state) if state.prefix == request.prefix => check_claim(store, state).await?,
            Some(_) | None => return Err(CopyError::Forked),
        }
        let previous = match request.previous {
            Some(name) => store.restore_point(&request.prefix, name).await?,
            None => RestorePoint::default(),
        };
        let settings = self.settings();
        Ok(CopyJob {
            writer: PackWriter::new(Arc::clone(store), request.prefix.clone(), request.epoch),
            previous,
            now_ms: self.node.clock.wall_ms(),
            pack_bytes: store.object_bytes(),
            oldest_shared_epoch: settings.schedule.oldest_shared_epoch(request.epoch),
            tombstone_wait: settings.interval + TOMBSTONE_WAIT,
            began_at: Instant::now(),
            time_limit: Duration::from_millis(request.time_limit_ms.min(u32::MAX.into())),
        })
    }
}

impl CopyJob {
    async fn start(&self, led: LedPartition) -> CopyProgress {
        let LedPartition { id, compaction_lag_max_ms, cut, .. } = led;
        let previous = self.previous.partition_or_empty(id);
        let cut = match cut {
            Ok(cut) => cut,
            Err(failure) => return CopyProgress::Finished { id, backup: previous.failed(failure) },
        };
        let facts = CopyFacts {
            log: cut.log,
            compaction_lag_max_ms,
            now_ms: self.now_ms,
            pack_bytes: self.pack_bytes,
            oldest_shared_epoch: self.oldest_shared_epoch,
        };
        let copy = PartitionCopy::new(facts, previous.clone());
        self.perform_actions(Box::new(ActiveCopy { copy, cut }), Event::Started).await
    }

    async fn perform_actions(&self, mut active: Box<ActiveCopy>, mut event: Event) -> CopyProgress {
        loop {
            let log = log_now(&active.cut);
            let actions = active.copy.on_event(event, log);
            event = Event::Done;
            for action in actions {
                let cut = &active.cut;
                event = match action {
                    Action::AwaitCommit => self.await_commit(cut).await,
                    Action::HoldTombstones(from) => {
                        cut.hold_tombstones(from, self.tombstone_wait);
                        Event::Done
                    }
                    Action::ReadEpochs(offsets) => {
                        let epoch = |offset| (offset, cut.partition.epoch_of(offset));
                        Event::EpochsRead(offsets.into_iter().map(epoch).collect())
                    }
                    Action::Write { offsets, may_share, deadline } => {
                        self.write(cut, offsets, may_share, deadline).await
                    }
                    Action::MeasureLog => measure_log(cut).await,
                    Action::Defer => return CopyProgress::Deferred(active),
                    Action::Finish(backup) => {
                        return CopyProgress::Finished { id: cut.partition.id(), backup };
                    }
                };
            }
        }
    }

    async fn await_commit(&self, cut: &Cut) -> Event {
        loop {
            match cut.is_committed() {
                Ok(true) => return Event::Done,
                Ok(false) if Instant::now() < self.time_of(Deadline::Commit) => {
                    sleep(COMMIT_POLL_INTERVAL).await;
                }
                Ok(false) => return Event::Failed(CopyFailure::Uncommitted),
                Err(failure) => return Event::Failed(failure),
            }
        }
    }

    async fn write(
        &self,
        cut: &Cut,
        offsets: Range<Offset>,
        may_share: bool,
        deadline: Deadline,
    ) -> Event {
        match self.writer.write(cut, offsets, may_share, self.time_of(deadline)).await {
            Ok(Written { pieces, end }) => {
                // The leader epoch is that of the cut's log only if the cut still holds afterwards.
                let last_epoch = cut.partition.epoch_of(end.plus(-1));
                let is_cut_void = cut.is_committed().is_err();
                Event::Written(WrittenPieces { pieces, end, last_epoch, is_cut_void })
            }
            Err(failure) => Event::Failed(failure),
        }
    }

    fn time_of(&self, deadline: Deadline) -> Instant {
        self.began_at + deadline.within(self.time_limit)
    }
}

fn log_now(cut: &Cut) -> LogNow {
    let log = cut.partition.log();
    LogNow {
        tombstones_removed_below: log.tombstones_removed_below(),
        size_bytes: log.size_bytes(),
    }
}

async fn measure_log(cut: &Cut) -> Event {
    let log = cut.partition.log().clone();
    match spawn_blocking(move || log.min_bytes_from(Offset::ZERO)).await {
        Ok(bytes) => Event::LogMeasured(bytes),
        Err(_) => Event::Failed(CopyFailure::LeaderFailed),
    }
}
