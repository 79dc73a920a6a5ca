//! A leader and a follower over real logs, whose threads are stepped by hand.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use prometheus::Registry;
use tidelog_journal::env::{
    FileSystem,
    fault::{Call, Fault, FaultFileSystem},
    mem::MemFileSystem,
};
use tidelog_protocol::batch_builder::BatchBuilder;
use tidelog_types::{
    Acks, BrokerEpoch, BrokerId, Clock, Entry, ErrorCode, LeaderEpoch, Offset, PartitionEpoch,
    ProducerEpoch, ProducerId, TopicIdPartition,
    replication::{Fetched, Held, News},
};
use tidelog_wal::{LogObserver, LogSettings, ReadOutcome, SteppedWal, WalConfig, WalMetrics};

use super::{AppendError, Leadership, Partition, Placed, TakeError, Taken};
use crate::{
    common::clock::SystemClock,
    partition::purgatory::{ProduceWait, ProduceWaiter},
};

const ONE: BrokerId = BrokerId(1);
const TWO: BrokerId = BrokerId(2);
const REGISTERED: BrokerEpoch = BrokerEpoch(7);

/// A broker's log with one partition.
struct TestBroker {
    me: BrokerId,
    wal: SteppedWal,
    partition: Partition,
    /// What a follower would tell its leader, newest last.
    held: Arc<Mutex<Vec<Held>>>,
}

impl TestBroker {
    fn new(me: BrokerId) -> TestBroker {
        TestBroker::start(me, Arc::new(MemFileSystem::new()), || ())
    }

    /// Opens what is on disk; `before_partition` is called once the log is open, and nothing else.
    fn start(me: BrokerId, fs: Arc<dyn FileSystem>, before_partition: impl FnOnce()) -> TestBroker {
        let mut config = WalConfig::new("/data");
        (config.file_bytes, config.first_file_bytes) = (1 << 20, 1 << 20);
        let metrics = WalMetrics::register(&Registry::new()).expect("new names");
        let (wal, recovered) = SteppedWal::open(config, fs, metrics).expect("a log");
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::default());
        let (id, found) = (TopicIdPartition::default(), recovered.partitions.first());
        before_partition();
        let partition = Partition::open(wal.wal(), id, found, LogSettings::default(), clock);
        TestBroker { me, wal, partition: partition.expect("a log"), held: Arc::default() }
    }

    fn lead(&self, leader_epoch: i32) {
        let (leader_epoch, partition_epoch) = (LeaderEpoch(leader_epoch), PartitionEpoch(1));
        let all = vec![ONE, TWO];
        let (isr, replicas) = (all.clone(), all);
        let min_insync_replicas = 2;
        self.partition.lead(
            self.me,
            &Leadership { leader_epoch, partition_epoch, isr, replicas, min_insync_replicas },
        );
    }

    fn follow(&self, leader_epoch: i32) {
        let held = Arc::clone(&self.held);
        let on_held = Arc::new(move |news| held.lock().expect("no panic").push(news));
        self.partition.follow(LeaderEpoch(leader_epoch), on_held);
    }

    fn append(&self, entry: Entry, waiter: Option<ProduceWaiter>) -> Result<Placed, AppendError> {
        let reserved = self.wal.wal().try_reserve(entry.memory_bytes()).expect("an open log");
        self.partition.append(entry, Acks::All, waiter, &mut reserved.expect("there is room"))
    }

    fn take(&self, news: News, leader_epoch: i32) -> Result<Taken, TakeError> {
        let reserved = self.wal.wal().try_reserve(1 << 10).expect("an open log");
        let leader_epoch = LeaderEpoch(leader_epoch);
        let fetched = Fetched { id: TopicIdPartition::default(), leader_epoch, news };
        self.partition.take(fetched, &mut reserved.expect("there is room"))
    }

    /// What this leader has to say to a follower that reads on there.
    fn answer(&self, follower: &TestBroker) -> News {
        let position = follower.partition.position().expect("it follows");
        let leader_epoch = position.leader_epoch;
        if let Err(news) = self.partition.check_position(follower.me, REGISTERED, &position) {
            return news;
        }
        let (high_watermark, log_start_offset, _) =
            self.partition.follower_view(leader_epoch).expect("it leads");
        let read = self.partition.read_for_follower(position.fetch_offset, 1 << 20);
        let ReadOutcome::Entries(entries) = read.expect("a whole log") else {
            panic!("it is in memory")
        };
        let batches = entries.iter().map(bytes_of).collect();
        let min_replica_offset = Offset::ZERO;
        News::Records { high_watermark, log_start_offset, min_replica_offset, batches }
    }

    /// Takes a leader's answers until it has everything; returns how many there were.
    fn catch_up(&self, leader: &TestBroker, leader_epoch: i32) -> usize {
        for answers in 1..10 {
            let taken = self.take(leader.answer(self), leader_epoch).expect("a lawful leader");
            if taken == Taken::On {
                return answers;
            }
        }
        panic!("the follower doesn't catch up")
    }

    fn sync(&mut self) {
        self.wal.write().expect("a healthy disk");
    }

    fn newest_held(&self) -> Option<i64> {
        Some(self.held.lock().expect("no panic").last()?.durable_end_offset.0)
    }

    /// Everything that the log holds.
    fn bytes(&self) -> Vec<Bytes> {
        match self.partition.read_for_follower(Offset::ZERO, 1 << 20).expect("a whole log") {
            ReadOutcome::Entries(entries) => entries.iter().map(bytes_of).collect(),
            ReadOutcome::Cold(_) => panic!("it is in memory"),
        }
    }
}

fn bytes_of(entry: &Entry) -> Bytes {
    [&entry.header[..], &entry.records].concat().into()
}

/// One record of the only producer.
fn batch(sequence: i32) -> Entry {
    let value = sequence.to_string();
    BatchBuilder::new(1000)
        .producer(ProducerId(5), ProducerEpoch(0), sequence)
        .record(1000, None, Some(value.as_bytes()))
        .entry()
}

#[test]
fn a_record_is_safe_once_it_is_on_both_disks() {
    let (mut leader, mut follower) = (TestBroker::new(ONE), TestBroker::new(TWO));
    leader.lead(3);
    follower.follow(3);
    let wait = ProduceWait::new(1);
    leader.append(batch(0), Some(ProduceWaiter { wait: Arc::clone(&wait), slot: 0 })).unwrap();
    assert_eq!(follower.catch_up(&leader, 3), 1, "it reads what isn't synced yet");
    assert_eq!(follower.newest_held(), Some(0));
    leader.sync();
    assert!(!wait.is_complete(), "the follower has it in memory only");
    follower.sync();
    let held = follower.partition.held().expect("it follows");
    assert_eq!(follower.newest_held(), Some(1));
    assert_eq!(leader.partition.on_held(TWO, REGISTERED, &held), Ok(Offset(1)));
    assert!(wait.is_complete());
    assert_eq!(wait.outcome(0), ErrorCode::None);
    assert_eq!(follower.bytes(), leader.bytes());
}

#[test]
fn a_former_leader_takes_back_what_only_it_had_and_knows_its_producers() {
    let (mut old, mut new) = (TestBroker::new(ONE), TestBroker::new(TWO));
    old.lead(0);
    new.follow(0);
    for sequence in 0..3 {
        old.append(batch(sequence), None).unwrap();
    }
    new.catch_up(&old, 0);
    for sequence in 3..9 {
        old.append(batch(sequence), None).unwrap(); // more than is remembered of a producer
    }
    old.sync();
    new.sync();
    new.lead(1);
    new.append(batch(3), None).unwrap();
    old.follow(1);
    assert_eq!(old.partition.held(), None, "nobody knows yet whether it is the new leader's log");
    assert_eq!(old.catch_up(&new, 1), 2);
    old.sync();
    assert_eq!(old.bytes(), new.bytes());
    assert_eq!(old.newest_held(), Some(4));

    old.lead(2);
    let retried = [2, 3].map(|sequence| old.append(batch(sequence), None).unwrap());
    assert_eq!(
        retried.map(|placed| (placed.base_offset.0, placed.duplicate)),
        [(2, true), (3, true)]
    );
    assert!(!old.append(batch(4), None).unwrap().duplicate);
}

#[test]
fn news_of_a_sync_from_before_a_cut_is_not_taken_for_what_came_after_it() {
    let mut leader = TestBroker::new(ONE);
    leader.lead(0);
    leader.append(batch(0), None).unwrap();
    leader.sync();
    leader.append(batch(1), None).unwrap();
    leader.partition.shared.on_durable(Offset(2));
    assert_eq!(leader.partition.shared.lock().replica.durable_end_offset(), Offset(1));
}

#[test]
fn what_is_damaged_on_its_way_is_not_appended() {
    let (leader, follower) = (TestBroker::new(ONE), TestBroker::new(TWO));
    leader.lead(0);
    leader.append(batch(0), None).unwrap();
    follower.follow(0);
    let records = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut news = leader.answer(&follower);
        let News::Records { batches, .. } = &mut news else { panic!("it has records") };
        let mut bytes = batches[0].to_vec();
        change(&mut bytes);
        batches[0] = bytes.into();
        news
    };
    let flipped = follower.take(records(&|bytes| bytes[65] ^= 1), 0);
    assert!(matches!(flipped, Err(TakeError::Crc { .. })), "{flipped:?}");
    let cut = follower.take(records(&|bytes| bytes.truncate(64)), 0);
    assert_eq!(cut, Err(TakeError::NotABatch { bytes: 64 }));
    let newer = follower.take(records(&|bytes| bytes[15] = 9), 0);
    assert!(matches!(newer, Err(TakeError::Copy(_))), "{newer:?}");
    assert_eq!(follower.take(leader.answer(&follower), 1), Ok(Taken::Ignored));
    assert_eq!(follower.bytes(), [] as [Bytes; 0]);
    assert_eq!(follower.take(records(&|_| ()), 0), Ok(Taken::On));
}

#[test]
fn a_damaged_copy_is_fetched_anew() {
    let (leader, mut follower) = (TestBroker::new(ONE), TestBroker::new(TWO));
    leader.lead(0);
    for sequence in 0..3 {
        leader.append(batch(sequence), None).unwrap();
    }
    let copy_anew = |of: &TestBroker, epoch| of.partition.copy_anew(LeaderEpoch(epoch));
    assert_eq!(copy_anew(&follower, 0), Ok(Taken::Ignored), "it follows nobody");
    follower.follow(0);
    follower.catch_up(&leader, 0);
    follower.sync();
    assert_eq!(follower.newest_held(), Some(3));
    assert_eq!(copy_anew(&follower, 1), Ok(Taken::Ignored), "it follows another leader");
    let Ok(Taken::From(position)) = copy_anew(&follower, 0) else { panic!("it follows") };
    assert_eq!(position.fetch_offset, Offset::ZERO);
    assert_eq!(follower.partition.held(), None);
    follower.catch_up(&leader, 0);
    assert_eq!(follower.newest_held(), Some(0), "it isn't on disk again");
    follower.sync();
    assert_eq!((follower.newest_held(), follower.bytes()), (Some(3), leader.bytes()));
}

#[test]
fn a_deletion_is_answered_once_both_disks_are_rid_of_the_records() {
    let (mut leader, mut follower) = (TestBroker::new(ONE), TestBroker::new(TWO));
    leader.lead(0);
    follower.follow(0);
    for sequence in 0..3 {
        leader.append(batch(sequence), None).unwrap();
    }
    assert_eq!(follower.take(leader.answer(&follower), 0), Ok(Taken::On));
    let tell = |leader: &mut TestBroker, follower: &mut TestBroker| {
        leader.wal.rest().expect("a healthy disk");
        follower.wal.rest().expect("a healthy disk");
        let held = follower.partition.held().expect("it follows");
        leader.partition.on_held(TWO, REGISTERED, &held).expect("it leads");
        held.log_start_offset
    };
    assert_eq!(tell(&mut leader, &mut follower), Offset(0));
    let wait = ProduceWait::new(1);
    let waiter = ProduceWaiter { wait: Arc::clone(&wait), slot: 0 };
    leader.partition.delete_records(Some(Offset(2)), waiter).expect("it leads");
    assert_eq!((tell(&mut leader, &mut follower), wait.is_complete()), (Offset(0), false));
    assert_eq!(follower.take(leader.answer(&follower), 0), Ok(Taken::On));
    assert_eq!((tell(&mut leader, &mut follower), wait.is_complete()), (Offset(2), true));
    assert_eq!(wait.outcome(0), ErrorCode::None);
}

#[test]
fn a_follower_that_is_out_of_its_leaders_range_begins_where_the_leader_does() {
    let follower = TestBroker::new(TWO);
    follower.follow(0);
    let (log_start_offset, log_end_offset) = (Offset(5), Offset(9));
    let out_of_range = || News::OutOfRange { log_start_offset, log_end_offset };
    // The second time it is in range, and has to ask again.
    for _ in 0..2 {
        let taken = follower.take(out_of_range(), 0).expect("a lawful leader");
        let Taken::From(position) = taken else { panic!("{taken:?}") };
        assert_eq!(position.fetch_offset, Offset(5));
    }
}

#[test]
fn what_a_start_could_not_read_back_is_read_before_the_partition_is_led() {
    let mem = MemFileSystem::new();
    let faults = FaultFileSystem::new(Arc::new(mem.clone()));
    let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
    let mut leader = TestBroker::start(ONE, Arc::clone(&fs), || ());
    leader.lead(0);
    for sequence in 0..3 {
        leader.append(batch(sequence), None).unwrap();
    }
    for _ in 0..10 {
        leader.wal.rest().expect("a healthy disk"); // until all of it is in segments
    }
    drop(leader);
    mem.kill();
    let leader = TestBroker::start(ONE, fs, || faults.inject(Fault::emfile(Call::Open).times(9)));
    assert_eq!(leader.partition.producers(), [], "there was no descriptor");
    faults.clear();
    leader.lead(1);
    assert!(leader.append(batch(2), None).expect("a known producer").duplicate);

    let follower = TestBroker::new(TWO);
    follower.lead(0);
    for sequence in 0..5 {
        follower.append(batch(sequence), None).unwrap();
    }
    follower.follow(1);
    let news = leader.answer(&follower);
    let (epoch, end_offset) = (LeaderEpoch(0), Offset(3));
    assert_eq!(news, News::Diverging { epoch, end_offset }, "it is not refused");
}

#[test]
fn a_follower_deletes_by_size_but_only_a_leader_by_time() {
    let by_time = LogSettings { retention_ms: 1, ..LogSettings::default() };
    let by_size = LogSettings { retention_bytes: 0, ..LogSettings::default() };
    for (settings, expected) in [(by_time, [1, 0]), (by_size, [1, 1])] {
        let (mut leader, mut follower) = (TestBroker::new(ONE), TestBroker::new(TWO));
        leader.lead(1);
        follower.follow(1);
        leader.append(batch(0), None).expect("it leads");
        follower.catch_up(&leader, 1);
        leader.sync();
        follower.sync();
        let held = follower.partition.held().expect("its log matches");
        leader.partition.on_held(TWO, REGISTERED, &held).expect("it leads");
        follower.catch_up(&leader, 1);
        let log_starts = [leader, follower].map(|mut broker| {
            broker.wal.wal().update_settings(broker.partition.id(), settings);
            broker.wal.wal().run_retention(1_000_000);
            broker.wal.rest().expect("a healthy disk");
            broker.partition.log().log_start_offset().0
        });
        assert_eq!(log_starts, expected, "{settings:?}");
    }
}

#[test]
fn a_follower_on_a_full_disk_deletes_by_time() {
    let faults = FaultFileSystem::new(Arc::new(MemFileSystem::new()));
    let (mut leader, mut follower) =
        (TestBroker::new(ONE), TestBroker::start(TWO, Arc::new(faults.clone()), || ()));
    leader.lead(1);
    follower.follow(1);
    leader.append(batch(0), None).expect("it leads");
    follower.catch_up(&leader, 1);
    leader.sync();
    follower.sync();
    let held = follower.partition.held().expect("its log matches");
    leader.partition.on_held(TWO, REGISTERED, &held).expect("it leads");
    follower.catch_up(&leader, 1);
    follower.wal.rest().expect("a healthy disk");
    faults.inject(Fault::enospc(Call::Write));
    // The writer finds the disk full, with a frame that changes no record.
    let other = TopicIdPartition { partition: 1, ..follower.partition.id() };
    let clock = Arc::new(SystemClock::default());
    let other = Partition::open(follower.wal.wal(), other, None, LogSettings::default(), clock);
    other.expect("a log").log().reset(LeaderEpoch(1), Offset(5)).expect("an open log");
    follower.sync();
    assert!(follower.wal.wal().refusal().is_some(), "it fetches nothing from now on");
    let by_time = LogSettings { retention_ms: 1, ..LogSettings::default() };
    follower.wal.wal().update_settings(follower.partition.id(), by_time);
    follower.wal.wal().run_retention(1_000_000);
    follower.wal.run_background().expect("a full disk is not fatal");
    assert_eq!(follower.partition.log().log_start_offset(), Offset(1));
}
