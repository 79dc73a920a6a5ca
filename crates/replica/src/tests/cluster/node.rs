//! One broker: a replica, its disk, and what a shell does between them.

use std::time::Duration;

use tidelog_types::{
    Acks, BatchHeader, BrokerEpoch, BrokerId, LeaderEpoch, Offset, TopicIdPartition,
    replication::{Fetched, Held, IsrRequest, News, Position},
};

use super::{
    LAG_MAX,
    controller::Metadata,
    disk::{Disk, Log, Written},
    random::Random,
};
use crate::{
    AppendRefusal, Copies, PartitionSnapshot, ReadBack, Replica, Restored, Step, Verdict, Wakes,
};

/// The wall clock stands still: nobody expires.
const NOW_MS: i64 = 1;
pub(super) const ID: TopicIdPartition =
    TopicIdPartition { topic_id: tidelog_types::Uuid::ZERO, partition: 0 };

pub(super) struct Node {
    pub me: usize,
    pub replica: Replica<u64, ()>,
    pub disk: Disk,
    pub is_up: bool,
    /// Its registration, and how much of the metadata it knows.
    pub broker_epoch: i64,
    pub applied: usize,
    /// A position was sent, and no answer came.
    pub awaits_news: bool,
    /// How often it truncated below its high watermark.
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
            awaits_news: false,
            conflicts: 0,
        }
    }

    pub fn crash(&mut self, random: &mut Random) {
        self.disk.crash(random);
        self.is_up = false;
        self.awaits_news = false;
    }

    /// Opens the log as it was left.
    pub fn restart(&mut self) {
        self.replica = self.restored();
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
            None => self.replica.rest(),
        };
        if self.replica.leader_epoch() != before {
            self.awaits_news = false;
        }
        wakes
    }

    /// Appends a batch without a place, or finds it appended already. `token` waits for all in
    /// sync; it comes back at once where the batch is safe.
    pub fn append(
        &mut self,
        mut batch: BatchHeader,
        value: u64,
        token: u64,
        now: Duration,
    ) -> Result<(Offset, Option<u64>), AppendRefusal> {
        let (leader_epoch, verdict) = self.replica.check_append(&batch, Acks::All, NOW_MS)?;
        let base_offset = match verdict {
            Verdict::Duplicate { base_offset, .. } => base_offset,
            Verdict::Append => {
                batch.base_offset = self.replica.log_end_offset();
                batch.leader_epoch = leader_epoch;
                self.disk.append(Written { batch, value });
                let _ = self.replica.on_append(&batch, 1, NOW_MS, now);
                batch.base_offset
            }
        };
        let end_offset = base_offset.plus(i64::from(batch.last_offset_delta) + 1);
        Ok((base_offset, self.replica.wait(Acks::All, end_offset, token)))
    }

    pub fn sync(&mut self, count: usize) -> (Wakes<u64, ()>, Option<Held>) {
        self.disk.sync(count);
        let wakes = self.replica.on_durable(self.disk.durable_end());
        (wakes, self.replica.held(ID))
    }

    /// A leader's answer to a follower's position.
    pub fn answer(
        &mut self,
        follower: usize,
        broker_epoch: i64,
        position: &Position,
        most: usize,
        now: Duration,
    ) -> Fetched {
        let log = &self.disk.log;
        let (follower, broker_epoch) = (BrokerId(follower as i32), BrokerEpoch(broker_epoch));
        let checked = self.replica.check_position(follower, broker_epoch, position, log.start, now);
        let news = checked.err().unwrap_or_else(|| {
            let is_next = |written: &&Written| written.batch.next_offset() > position.fetch_offset;
            let batches = log.batches.iter().filter(is_next).take(most).map(pack).collect();
            News::Records {
                min_replica_offset: self.replica.min_replica_offset(),
                high_watermark: self.replica.high_watermark(),
                log_start_offset: log.start,
                batches,
            }
        });
        Fetched { id: ID, leader_epoch: self.replica.leader_epoch(), news }
    }

    /// Carries out a leader's news, as the broker's shell does. Returns what the leader is to hear.
    pub fn take(&mut self, fetched: &Fetched) -> Option<Held> {
        self.awaits_news = false;
        match self.replica.plan(fetched, self.disk.log.start) {
            Step::Ignore | Step::Refused(_) | Step::AskAgain => None,
            Step::Conflict { .. } => {
                self.conflicts += 1;
                self.replica.accept_loss(fetched.leader_epoch);
                self.take(fetched)
            }
            Step::Discard => unreachable!("these logs are not compacted"),
            Step::Copy => self.copy(fetched),
            Step::Cut(to) => {
                self.disk.truncate(to);
                let (end, durable_end) = (self.disk.log.end, self.disk.durable_end());
                if self.replica.on_cut(end, durable_end) {
                    self.replica.recollect(self.restored());
                }
                None
            }
            Step::BeginAnew(at) => {
                self.begin_anew(at);
                None
            }
        }
    }

    pub fn wish(
        &mut self,
        metadata: &Metadata,
        now: Duration,
    ) -> (Option<IsrRequest>, Wakes<u64, ()>) {
        let eligible = |id: BrokerId| {
            let broker = metadata.brokers[id.0 as usize];
            (!broker.is_fenced).then_some(BrokerEpoch(broker.epoch))
        };
        self.replica.isr_wish(ID, (now, LAG_MAX), &eligible)
    }

    /// A checkpoint names a snapshot only of what is on disk.
    pub fn make_snapshot(&mut self) {
        if !self.disk.has_waiting() {
            self.disk.snapshot = self.replica.snapshot(NOW_MS);
        }
    }

    pub fn delete_below(&mut self, offset: Offset) {
        self.disk.delete_below(offset);
        let _ = self.replica.on_log_start(self.disk.log.start);
    }

    fn copy(&mut self, fetched: &Fetched) -> Option<Held> {
        let News::Records { high_watermark, log_start_offset, batches, .. } = &fetched.news else {
            panic!("only records are copied")
        };
        let written: Vec<Written> = batches.iter().map(unpack).collect();
        let headers: Vec<BatchHeader> = written.iter().map(|written| written.batch).collect();
        let planned = self.replica.plan_copies(&headers, self.disk.log.start, *log_start_offset);
        let Copies { skip, begin_at } = planned.expect("a lawful leader sent them");
        if let Some(at) = begin_at {
            self.begin_anew(at);
        }
        for written in &written[skip..] {
            self.disk.append(*written);
            self.replica.on_copy(&written.batch, NOW_MS);
        }
        let is_news = self.replica.on_copied(*high_watermark);
        if *log_start_offset > self.disk.log.start {
            self.delete_below(*log_start_offset);
        }
        self.replica.held(ID).filter(|_| is_news)
    }

    fn begin_anew(&mut self, at: Offset) {
        self.replica.expect_cut(at);
        self.disk.reset(at);
        self.replica.on_reset(at, self.disk.durable_end());
    }

    /// What the log itself tells, as at a start.
    fn restored(&self) -> Replica<u64, ()> {
        let Log { start, end, batches } = &self.disk.log;
        let snapshot = self.disk.snapshot.as_ref().map(|(tag, bytes)| {
            (*tag, PartitionSnapshot::decode(bytes).expect("it was encoded here"))
        });
        let found = Restored {
            log_start_offset: *start,
            log_end_offset: *end,
            high_watermark: *start,
            snapshot,
        };
        let mut replica = Replica::restore(found, NOW_MS);
        let from = replica.included_end_offset().max(*start);
        let behind = batches.iter().map(|written| written.batch);
        let behind: Vec<_> = behind.filter(|batch| batch.next_offset() > from).collect();
        let found = ReadBack { batches: &behind, holes_below: *end, damaged_below: None };
        let lost = replica.replay_all(found, from, NOW_MS);
        assert!(lost.is_none() || behind.is_empty(), "only compaction makes holes");
        replica
    }
}

/// A batch as bytes: its header, and its value instead of records.
fn pack(written: &Written) -> bytes::Bytes {
    [&written.batch.encode()[..], &written.value.to_be_bytes()].concat().into()
}

fn unpack(bytes: &bytes::Bytes) -> Written {
    let (header, value) = bytes.split_first_chunk().expect("a header");
    let value = u64::from_be_bytes(value.try_into().expect("a value"));
    Written { batch: BatchHeader::decode(header), value }
}
