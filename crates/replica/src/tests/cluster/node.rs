//! A model broker that connects one `Replica` to a model disk, as the real broker does.

use std::time::Duration;

use tidelog_types::{
    Acks, BatchHeader, BrokerEpoch, BrokerId, LeaderEpoch, Offset, TopicIdPartition,
    replication_messages::{
        DurableOffsets, FetchOutcome, FetchPosition, FetchedPartition, IsrRequest,
    },
};

use super::{
    LAG_MAX,
    controller::Metadata,
    disk::{Disk, Log, StoredBatch},
    random::Random,
};
use crate::{
    AppendRejection, AppendVerdict, FollowerAppendPlan, FollowerStep, PartitionSnapshot,
    RecoveredLog, Replica, ScannedBatches, Wakes, tests::NO_MARKERS,
};

/// The wall clock is fixed, so no producer expires.
const NOW_MS: i64 = 1;
pub(super) const ID: TopicIdPartition =
    TopicIdPartition { topic_id: tidelog_types::Uuid::ZERO, partition: 0 };

pub(super) struct Node {
    pub me: usize,
    pub replica: Replica<u64, ()>,
    pub disk: Disk,
    pub is_up: bool,
    /// The node's broker epoch. `applied` is the index of its latest metadata version.
    pub broker_epoch: i64,
    pub applied: usize,
    /// Whether a fetch request is in flight.
    pub is_fetch_in_flight: bool,
    /// The number of times that the node had to truncate below its high watermark.
    pub conflicts: usize,
}

impl Node {
    pub fn new(me: usize) -> Node {
        Node {
            me,
            replica: Replica::default(),
            disk: Disk::default(),
            is_up: true,
            broker_epoch: 0,
            applied: 0,
            is_fetch_in_flight: false,
            conflicts: 0,
        }
    }

    pub fn crash(&mut self, random: &mut Random) {
        self.disk.crash(random);
        self.is_up = false;
        self.is_fetch_in_flight = false;
    }

    /// Restarts the node and recovers its replica from the log on disk.
    pub fn restart(&mut self) {
        self.replica = self.recover();
        self.is_up = true;
    }

    pub fn apply(&mut self, metadata: &Metadata, min_isr: usize, now: Duration) -> Wakes<u64, ()> {
        let leader_epoch = LeaderEpoch(metadata.leader_epoch);
        let before = self.replica.leader_epoch();
        let wakes = match metadata.leader {
            Some(leader) if leader == self.me => {
                self.replica.lead(BrokerId(self.me as i32), &metadata.leadership(min_isr), now)
            }
            Some(_) => self.replica.follow(leader_epoch),
            None => self.replica.resign(),
        };
        if self.replica.leader_epoch() != before {
            self.is_fetch_in_flight = false;
        }
        wakes
    }

    /// Appends a produced batch with `acks=all`, or detects it as a duplicate. `token` is parked
    /// until the batch is committed, or returned at once if it already is.
    pub fn append(
        &mut self,
        mut batch: BatchHeader,
        value: u64,
        token: u64,
        now: Duration,
    ) -> Result<(Offset, Option<u64>), AppendRejection> {
        let (leader_epoch, verdict) = self.replica.check_append(&batch, Acks::All, NOW_MS)?;
        let base_offset = match verdict {
            AppendVerdict::Duplicate { base_offset, .. } => base_offset,
            AppendVerdict::Append => {
                batch.base_offset = self.replica.log_end_offset();
                batch.leader_epoch = leader_epoch;
                self.disk.append(StoredBatch { batch, value });
                let _ = self.replica.on_append(&batch, 1, NOW_MS, now);
                batch.base_offset
            }
        };
        let end_offset = base_offset.plus(i64::from(batch.last_offset_delta) + 1);
        Ok((base_offset, self.replica.wait(Acks::All, end_offset, token)))
    }

    pub fn sync(&mut self, count: usize) -> (Wakes<u64, ()>, Option<DurableOffsets>) {
        self.disk.sync(count);
        let wakes = self.replica.on_durable(self.disk.durable_end());
        (wakes, self.replica.durable_offsets(ID))
    }

    /// Handles a follower's fetch request as the leader.
    pub fn handle_fetch(
        &mut self,
        follower: usize,
        broker_epoch: i64,
        position: &FetchPosition,
        batches_max: usize,
        now: Duration,
    ) -> FetchedPartition {
        let log = &self.disk.log;
        let (follower, broker_epoch) = (BrokerId(follower as i32), BrokerEpoch(broker_epoch));
        let checked = self.replica.check_position(follower, broker_epoch, position, log.start, now);
        let outcome = checked.err().unwrap_or_else(|| {
            let is_next =
                |written: &&StoredBatch| written.batch.next_offset() > position.fetch_offset;
            let batches = log.batches.iter().filter(is_next).take(batches_max).map(pack).collect();
            FetchOutcome::Records {
                min_replica_offset: self.replica.min_replica_offset(),
                high_watermark: self.replica.high_watermark(),
                log_start_offset: log.start,
                last_deleted_epoch: self.replica.epoch_before(log.start),
                batches,
            }
        });
        FetchedPartition { id: ID, leader_epoch: self.replica.leader_epoch(), outcome }
    }

    /// Applies a fetch response as the real broker does. Returns the durable offsets to report to
    /// the leader, if any.
    pub fn apply_fetch(&mut self, fetched: &FetchedPartition) -> Option<DurableOffsets> {
        self.is_fetch_in_flight = false;
        match self.replica.plan(fetched, self.disk.log.start) {
            FollowerStep::Ignore | FollowerStep::Rejected(_) | FollowerStep::Retry => None,
            FollowerStep::Conflict { .. } => {
                self.conflicts += 1;
                self.replica.accept_loss(fetched.leader_epoch);
                self.apply_fetch(fetched)
            }
            FollowerStep::Discard => {
                self.truncate_fully(Offset::ZERO);
                None
            }
            FollowerStep::Append => self.append_fetched(fetched),
            FollowerStep::TruncateTo(to) => {
                self.disk.truncate(to);
                let (end, durable_end) = (self.disk.log.end, self.disk.durable_end());
                if self.replica.on_truncated(end, durable_end) {
                    self.replica.adopt_rebuilt_state(self.recover());
                }
                None
            }
            FollowerStep::TruncateFully(at) | FollowerStep::Restart(at) => {
                self.truncate_fully(at);
                None
            }
        }
    }

    pub fn propose_isr_change(
        &mut self,
        metadata: &Metadata,
        now: Duration,
    ) -> (Option<IsrRequest>, Wakes<u64, ()>) {
        let eligible = |id: BrokerId| {
            let broker = metadata.brokers[id.0 as usize];
            (!broker.is_fenced).then_some(BrokerEpoch(broker.epoch))
        };
        let needs_check = self.replica.needs_isr_check(|id| eligible(id).is_some());
        let (request, wakes) = self.replica.propose_isr_change(ID, (now, LAG_MAX), &eligible);
        assert!(needs_check || request.is_none(), "the broker would skip {request:?}");
        (request, wakes)
    }

    /// Takes a snapshot if all writes are synced, because a checkpoint only refers to durable data.
    pub fn make_snapshot(&mut self) {
        if !self.disk.has_unsynced() {
            self.disk.snapshot = self.replica.snapshot(NOW_MS);
        }
    }

    pub fn delete_below(&mut self, offset: Offset) {
        self.disk.delete_below(offset);
        let _ = self.replica.on_log_start(self.disk.log.start);
    }

    fn append_fetched(&mut self, fetched: &FetchedPartition) -> Option<DurableOffsets> {
        let FetchOutcome::Records { high_watermark, log_start_offset, batches, .. } =
            &fetched.outcome
        else {
            panic!("only records are copied")
        };
        let written: Vec<StoredBatch> = batches.iter().map(unpack).collect();
        let headers: Vec<BatchHeader> = written.iter().map(|written| written.batch).collect();
        let planned =
            self.replica.plan_follower_append(&headers, self.disk.log.start, *log_start_offset);
        let FollowerAppendPlan { skip, restart_at } = planned.expect("a valid leader sent them");
        if let Some(at) = restart_at {
            self.truncate_fully(at);
        }
        for written in &written[skip..] {
            self.disk.append(*written);
            self.replica.on_follower_append(&written.batch, None, NOW_MS);
        }
        let is_newly_matched = self.replica.on_fetch_applied(*high_watermark);
        if *log_start_offset > self.disk.log.start {
            self.delete_below(*log_start_offset);
        }
        self.replica.durable_offsets(ID).filter(|_| is_newly_matched)
    }

    fn truncate_fully(&mut self, at: Offset) {
        self.replica.prepare_truncation(at);
        self.disk.reset(at);
        self.replica.on_reset(at, self.disk.durable_end());
    }

    /// Rebuilds the replica state from the snapshot and the log, as at startup.
    fn recover(&self) -> Replica<u64, ()> {
        let Log { start, end, batches } = &self.disk.log;
        let snapshot = self.disk.snapshot.as_ref().map(|(snapshot_offset, bytes)| {
            (*snapshot_offset, PartitionSnapshot::decode(bytes).expect("it was encoded here"))
        });
        let found = RecoveredLog {
            is_tiered: false,
            log_start_offset: *start,
            log_end_offset: *end,
            high_watermark: *start,
            snapshot,
        };
        let mut replica = Replica::restore(found);
        let from = replica.replayed_end_offset().max(*start);
        let later = batches.iter().map(|written| written.batch);
        let later: Vec<_> = later.filter(|batch| batch.next_offset() > from).collect();
        let found = ScannedBatches {
            batches: &later,
            markers: &NO_MARKERS,
            holes_below: *end,
            damaged_below: None,
        };
        let lost = replica.replay_all(found, from, NOW_MS);
        assert!(lost.is_none() || later.is_empty(), "only compaction makes holes");
        replica
    }
}

/// Encodes a batch as its header followed by its value, which stands in for the records.
fn pack(written: &StoredBatch) -> bytes::Bytes {
    [&written.batch.encode()[..], &written.value.to_be_bytes()].concat().into()
}

fn unpack(bytes: &bytes::Bytes) -> StoredBatch {
    let (header, value) = bytes.split_first_chunk().expect("a header");
    let value = u64::from_be_bytes(value.try_into().expect("a value"));
    StoredBatch { batch: BatchHeader::decode(header), value }
}
