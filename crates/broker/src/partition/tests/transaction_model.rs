//! Random histories of transactions on two replicas, with failovers, restarts and deletions,
//! compared with a plain list of the partition's batches.

use std::{
    collections::BTreeSet,
    mem,
    sync::{Arc, mpsc},
};

use tidelog_journal::env::mem::MemFileSystem;
use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_replica::ProducerError;
use tidelog_types::{
    LeaderEpoch, Offset,
    replication_messages::FetchOutcome,
    transaction_messages::{TransactionResult, TransactionVersion},
};
use tidelog_wal::ReadOutcome;

use super::{
    AppendError, ONE, REGISTERED, TWO, TestBroker, bytes_of,
    transactions::{position, producer, waiter},
};

const SEEDS: u64 = 24;
const STEPS: usize = 120;
/// The protocol of each producer, by id.
const VERSIONS: [TransactionVersion; 4] = [
    TransactionVersion::V1,
    TransactionVersion::V1,
    TransactionVersion::V2,
    TransactionVersion::V2,
];

/// A batch of the model's log. Each has one record, so its index is its offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Batch {
    Plain,
    Transactional { id: i64 },
    Marker { id: i64, result: TransactionResult },
}

struct History {
    seed: u64,
    random: u64,
    /// The leader and the follower, each with its disk.
    brokers: Vec<(TestBroker, MemFileSystem)>,
    leader_epoch: i32,
    /// The leader's log.
    log: Vec<Batch>,
    follower_log: Vec<Batch>,
    /// The highest high watermark that any leader has had.
    committed: usize,
    /// The number of records in the coordinator's log.
    coordinator_offset: i64,
}

#[test]
fn read_committed_sees_exactly_the_committed_records_on_every_replica() {
    let mut aborted_reads = 0;
    for seed in 0..SEEDS {
        let mut history = History::new(seed);
        for _ in 0..STEPS {
            history.step();
            aborted_reads += history.check_reads(0) + history.check_reads(1);
        }
    }
    assert!(aborted_reads > 1000, "only {aborted_reads} reads met an abort");
}

impl History {
    fn new(seed: u64) -> History {
        let start = |me| {
            let disk = MemFileSystem::new();
            (TestBroker::start(me, Arc::new(disk.clone()), || ()), disk)
        };
        let mut history = History {
            seed,
            random: seed,
            brokers: vec![start(ONE), start(TWO)],
            leader_epoch: 0,
            log: Vec::new(),
            follower_log: Vec::new(),
            committed: 0,
            coordinator_offset: 0,
        };
        history.elect();
        history
    }

    fn below(&mut self, bound: usize) -> usize {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) as usize % bound
    }

    /// Half of the histories delete records. A rebuilt state may then lack their producers.
    fn deletes(&self) -> bool {
        self.seed % 2 == 1
    }

    fn leader(&self) -> &TestBroker {
        &self.brokers[0].0
    }

    fn step(&mut self) {
        let id = self.below(VERSIONS.len());
        match self.below(100) {
            0..35 => self.write(id, None),
            35..45 => self.write(id, Some(TransactionResult::Commit)),
            45..57 => self.write(id, Some(TransactionResult::Abort)),
            57..62 => {
                let batch = BatchBuilder::new(1000).record(1000, None, None).entry();
                self.leader().append(batch, None).unwrap();
                self.log.push(Batch::Plain);
            }
            62..68 => self.copy(),
            68..84 => self.replicate(),
            84..91 => {
                self.brokers.swap(0, 1);
                mem::swap(&mut self.log, &mut self.follower_log);
                self.elect();
            }
            91..96 => self.restart(id % 2),
            _ if self.deletes() => {
                let offsets = self.leader().partition.offsets(LeaderEpoch::NONE).unwrap();
                let before = Offset(self.below(offsets.high_watermark.0 as usize + 1) as i64);
                self.leader().partition.delete_records(Some(before), waiter()).unwrap();
                self.brokers[0].0.wal.run_until_idle().unwrap();
            }
            _ => {}
        }
    }

    /// Appends a producer's next batch, or its marker if there is a result.
    fn write(&mut self, id: usize, result: Option<TransactionResult>) {
        let (version, id, seed) = (VERSIONS[id], id as i64, self.seed);
        self.coordinator_offset += 1;
        let at = position(self.leader_epoch, self.coordinator_offset);
        let is_marker = |batch: &&Batch| matches!(batch, Batch::Marker { id: of, .. } if *of == id);
        let ended = self.log.iter().filter(is_marker).count() + usize::from(result.is_some());
        let epoch = if version == TransactionVersion::V2 { ended as i16 } else { 0 };
        let (leader, sender) = (self.leader(), (producer(id, epoch), version));
        let batch = if let Some(result) = result {
            assert_eq!(leader.end(sender, result, at), Ok(()), "seed {seed}");
            Batch::Marker { id, result }
        } else {
            let known = leader.partition.producers().into_iter().find(|it| it.producer_id.0 == id);
            let sequence = known.map_or(0, |known| known.last_sequence + 1);
            let mut written = leader.write(sender, sequence, at);
            if let Err(AppendError::Producer(ProducerError::MayHaveOvertaken { .. })) = written {
                written = leader.write(sender, sequence, at);
            }
            assert_eq!(written, Ok(self.log.len() as i64), "seed {seed}");
            Batch::Transactional { id }
        };
        self.log.push(batch);
    }

    fn elect(&mut self) {
        self.leader_epoch += 1;
        self.brokers[1].0.follow(self.leader_epoch);
        self.leader().lead(self.leader_epoch);
    }

    /// Restarts a broker. After a clean stop it reads a snapshot; after a kill it also replays.
    fn restart(&mut self, index: usize) {
        let (mut stopped, disk) = self.brokers.remove(index);
        let me = stopped.me;
        stopped.sync();
        match self.below(3) {
            0 => stopped.wal.close().unwrap(),
            1 => stopped.wal.run_until_idle().unwrap(),
            _ => {}
        }
        let disk = disk.fork();
        disk.kill();
        self.brokers.insert(index, (TestBroker::start(me, Arc::new(disk.clone()), || ()), disk));
        self.elect();
    }

    /// Lets the follower fetch until it has the leader's log, without syncing it.
    fn copy(&mut self) {
        let [(leader, _), (follower, _)] = &mut self.brokers[..] else { unreachable!() };
        for _ in 0..100 {
            let outcome = leader.answer_from_disk(follower);
            let is_done =
                matches!(&outcome, FetchOutcome::Records { batches, .. } if batches.is_empty());
            follower.apply(outcome, self.leader_epoch).unwrap();
            if is_done {
                return self.follower_log.clone_from(&self.log);
            }
        }
        panic!("seed {}: the follower doesn't catch up", self.seed);
    }

    /// Commits the whole log. Both replicas must then have the same state.
    fn replicate(&mut self) {
        self.copy();
        self.brokers.iter_mut().for_each(|(broker, _)| broker.sync());
        let follower = &self.brokers[1].0;
        let held = follower.partition.durable_offsets().unwrap();
        self.leader().partition.on_durable_offsets(follower.me, REGISTERED, &held).unwrap();
        self.copy();
        self.committed = self.log.len();
        let [leader, follower] = [0, 1].map(|index| {
            let partition = &self.brokers[index].0.partition;
            (partition.producers(), partition.shared.lock().replica.transactions().clone())
        });
        assert!(
            self.deletes() || leader == follower,
            "seed {}: {leader:?} {follower:?}",
            self.seed
        );
    }

    /// Reads from every offset of a replica. Returns how many of the reads met an abort.
    fn check_reads(&self, index: usize) -> usize {
        let (partition, seed) = (&self.brokers[index].0.partition, self.seed);
        let view = partition.local_offsets(LeaderEpoch::NONE).unwrap();
        let [start, stable, high_watermark] =
            [view.log_start_offset, view.last_stable_offset, view.high_watermark]
                .map(|offset| offset.0 as usize);
        // A replica may or may not know of deleted records, and of markers that were committed
        // before its high watermark went back.
        let least = self.first_unstable(0, high_watermark).max(start).min(high_watermark);
        let most = self.first_unstable(start, self.committed.max(high_watermark));
        let expected = least..=most.min(high_watermark);
        assert!(expected.contains(&stable), "seed {seed}: {view:?}, not {expected:?}");

        let committed: Vec<usize> = (start..stable).filter(|at| self.is_committed(*at)).collect();
        let mut aborted_reads = 0;
        for from in start..stable {
            let range =
                partition.stable_range(Offset(from as i64), view.last_stable_offset).unwrap();
            assert_eq!(range.end_offset, view.last_stable_offset, "seed {seed}");
            let mut aborts: Vec<_> = range
                .aborts
                .iter()
                .map(|it| (it.first_offset.0 as usize, it.producer_id.0))
                .collect();
            aborts.sort_unstable();
            aborted_reads += usize::from(!aborts.is_empty());
            let expected = &committed[committed.partition_point(|at| *at < from)..];
            assert_eq!(self.consume(from, stable, &aborts), expected, "seed {seed} from {from}");
        }
        aborted_reads
    }

    /// Returns the offsets that a consumer delivers, given the sorted aborts of its fetch response.
    fn consume(&self, from: usize, to: usize, aborts: &[(usize, i64)]) -> Vec<usize> {
        let (mut aborts, mut skipped) = (aborts.iter().peekable(), BTreeSet::new());
        let is_delivered = |offset: &usize| {
            while let Some((_, id)) = aborts.next_if(|(first, _)| first <= offset) {
                skipped.insert(*id);
            }
            match self.log[*offset] {
                Batch::Plain => true,
                Batch::Transactional { id } => !skipped.contains(&id),
                Batch::Marker { id, result } => {
                    if result == TransactionResult::Abort {
                        skipped.remove(&id);
                    }
                    false
                }
            }
        };
        (from..to).filter(is_delivered).collect()
    }

    fn is_committed(&self, offset: usize) -> bool {
        self.log[offset] == Batch::Plain
            || self.result(offset, self.log.len()) == Some(TransactionResult::Commit)
    }

    /// Returns the first transactional batch in `from..to` that has no marker there, or `to`.
    fn first_unstable(&self, from: usize, to: usize) -> usize {
        let is_unstable = |offset: &usize| {
            matches!(self.log[*offset], Batch::Transactional { .. })
                && self.result(*offset, to).is_none()
        };
        (from..to).find(is_unstable).unwrap_or(to)
    }

    /// Returns the outcome of a transactional batch, if its marker is below `to`.
    fn result(&self, offset: usize, to: usize) -> Option<TransactionResult> {
        let Batch::Transactional { id } = self.log[offset] else { return None };
        self.log[offset..to].iter().find_map(|batch| match *batch {
            Batch::Marker { id: of, result } if of == id => Some(result),
            Batch::Marker { .. } | Batch::Transactional { .. } | Batch::Plain => None,
        })
    }
}

impl TestBroker {
    /// Like [`TestBroker::answer`], but the batches need not be in memory.
    fn answer_from_disk(&mut self, follower: &TestBroker) -> FetchOutcome {
        let position = follower.partition.position().expect("it follows");
        if let Err(outcome) = self.partition.check_position(follower.me, REGISTERED, &position) {
            return outcome;
        }
        let (high_watermark, log_start_offset, _) =
            self.partition.offsets_for_follower(position.leader_epoch).expect("it leads");
        let batches = match self.partition.read_for_follower(position.fetch_offset, 1 << 20) {
            Ok(ReadOutcome::Entries(entries)) => entries.iter().map(bytes_of).collect(),
            Ok(ReadOutcome::Cold(read)) => {
                let (sender, receiver) = mpsc::sync_channel(1);
                let done = Box::new(move |outcome| sender.send(outcome).expect("the test waits"));
                self.partition.log().read_cold(read, done).expect("an idle reader");
                self.wal.run_reader();
                receiver.try_recv().expect("the reader has run").expect("a whole log")
            }
            Err(error) => panic!("{error}"),
        };
        let min_replica_offset = Offset::ZERO;
        FetchOutcome::Records {
            high_watermark,
            log_start_offset,
            min_replica_offset,
            last_deleted_epoch: None,
            batches,
        }
    }
}
