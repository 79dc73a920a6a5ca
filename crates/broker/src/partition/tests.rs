//! Tests of a leader and a follower partition on real logs whose threads are stepped by hand.

mod deleted_offsets;
mod deletion_gate;
mod producer_budget;
mod transaction_model;
mod transaction_storage;
mod transactions;

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use prometheus::Registry;
use tidelog_journal::env::{
    FileSystem,
    fault_injection::{Call, Fault, FaultFileSystem},
    mem::MemFileSystem,
};
use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_types::{
    Acks, BrokerEpoch, BrokerId, Clock, Entry, ErrorCode, LeaderEpoch, Offset, PartitionEpoch,
    ProducerEpoch, ProducerId, TopicIdPartition,
    remote_log::{RemoteLog, RemoteRecords},
    replication_messages::{DurableOffsets, FetchOutcome, FetchedPartition},
};
use tidelog_wal::{LogObserver, LogSettings, ReadOutcome, SteppedWal, WalConfig, WalMetrics};

use super::{AppendError, AppendInfo, ApplyError, ApplyOutcome, Leadership, Partition};
use crate::{
    common::clock::SystemClock,
    partition::purgatory::{ProduceWait, ProduceWaiter},
};

const ONE: BrokerId = BrokerId(1);
const TWO: BrokerId = BrokerId(2);
const REGISTERED: BrokerEpoch = BrokerEpoch(7);

/// A test broker: a WAL with one partition.
struct TestBroker {
    me: BrokerId,
    wal: SteppedWal,
    partition: Partition,
    /// The durable offsets that a follower would report to its leader, newest last.
    reports: Arc<Mutex<Vec<DurableOffsets>>>,
}

impl TestBroker {
    fn new(me: BrokerId) -> TestBroker {
        TestBroker::start(me, Arc::new(MemFileSystem::new()), || ())
    }

    /// Opens the broker's disk. `before_partition` runs after the WAL is open and before the
    /// partition is.
    fn start(me: BrokerId, fs: Arc<dyn FileSystem>, before_partition: impl FnOnce()) -> TestBroker {
        TestBroker::start_with_clock(me, fs, Arc::new(SystemClock::default()), before_partition)
    }

    fn start_with_clock(
        me: BrokerId,
        fs: Arc<dyn FileSystem>,
        clock: Arc<dyn Clock>,
        before_partition: impl FnOnce(),
    ) -> TestBroker {
        let mut config = WalConfig::new("/data");
        (config.file_bytes, config.first_file_bytes) = (1 << 20, 1 << 20);
        let metrics = WalMetrics::register(&Registry::new()).expect("new names");
        let (wal, recovered) = SteppedWal::open(config, fs, metrics).expect("a log");
        let (id, found) = (TopicIdPartition::default(), recovered.partitions.first());
        before_partition();
        let partition = Partition::open(wal.wal(), id, found, LogSettings::default(), clock);
        TestBroker { me, wal, partition: partition.expect("a log"), reports: Arc::default() }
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

    /// Leads as the only member of the ISR, so that a sync commits the records.
    fn lead_alone(&self, leader_epoch: i32) {
        let leadership = Leadership {
            leader_epoch: LeaderEpoch(leader_epoch),
            partition_epoch: PartitionEpoch(1),
            isr: vec![self.me],
            replicas: vec![ONE, TWO],
            min_insync_replicas: 1,
        };
        self.partition.lead(self.me, &leadership);
    }

    fn follow(&self, leader_epoch: i32) {
        let reports = Arc::clone(&self.reports);
        let on_durable = Arc::new(move |offsets| reports.lock().expect("no panic").push(offsets));
        self.partition.follow(LeaderEpoch(leader_epoch), on_durable);
    }

    fn append(
        &self,
        entry: Entry,
        waiter: Option<ProduceWaiter>,
    ) -> Result<AppendInfo, AppendError> {
        let reserved = self.wal.wal().try_reserve(entry.memory_bytes()).expect("an open log");
        self.partition.append(entry, Acks::All, waiter, &mut reserved.expect("there is room"))
    }

    fn apply(&self, outcome: FetchOutcome, leader_epoch: i32) -> Result<ApplyOutcome, ApplyError> {
        let reserved = self.wal.wal().try_reserve(1 << 10).expect("an open log");
        let leader_epoch = LeaderEpoch(leader_epoch);
        let fetched = FetchedPartition { id: TopicIdPartition::default(), leader_epoch, outcome };
        self.partition.apply_fetch(fetched, &mut reserved.expect("there is room"))
    }

    /// Returns this leader's response to a fetch from the follower's current position.
    fn answer(&self, follower: &TestBroker) -> FetchOutcome {
        let position = follower.partition.position().expect("it follows");
        let leader_epoch = position.leader_epoch;
        if let Err(outcome) = self.partition.check_position(follower.me, REGISTERED, &position) {
            return outcome;
        }
        let (high_watermark, log_start_offset, _) =
            self.partition.offsets_for_follower(leader_epoch).expect("it leads");
        let read = self.partition.read_for_follower(position.fetch_offset, 1 << 20);
        let ReadOutcome::Entries(entries) = read.expect("a whole log") else {
            panic!("it is in memory")
        };
        let batches = entries.iter().map(bytes_of).collect();
        let min_replica_offset = Offset::ZERO;
        FetchOutcome::Records {
            high_watermark,
            log_start_offset,
            min_replica_offset,
            last_deleted_epoch: self.partition.epoch_before(log_start_offset),
            batches,
        }
    }

    /// Applies the leader's responses until this follower has caught up. Returns how many it took.
    fn catch_up(&self, leader: &TestBroker, leader_epoch: i32) -> usize {
        for responses in 1..10 {
            let outcome = self.apply(leader.answer(self), leader_epoch).expect("a valid leader");
            if outcome == ApplyOutcome::Appended {
                return responses;
            }
        }
        panic!("the follower doesn't catch up")
    }

    fn sync(&mut self) {
        self.wal.write().expect("a healthy disk");
    }

    fn last_reported_offset(&self) -> Option<i64> {
        Some(self.reports.lock().expect("no panic").last()?.durable_end_offset.0)
    }

    /// Returns all batches in the log.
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

/// Returns a one-record batch from the test's only producer.
fn batch(sequence: i32) -> Entry {
    let value = sequence.to_string();
    BatchBuilder::new(1000)
        .producer(ProducerId(5), ProducerEpoch(0), sequence)
        .record(1000, None, Some(value.as_bytes()))
        .entry()
}

#[test]
fn a_record_is_committed_once_it_is_on_both_disks() {
    let (mut leader, mut follower) = (TestBroker::new(ONE), TestBroker::new(TWO));
    leader.lead(3);
    follower.follow(3);
    let wait = ProduceWait::new(1);
    leader.append(batch(0), Some(ProduceWaiter { wait: Arc::clone(&wait), slot: 0 })).unwrap();
    assert_eq!(follower.catch_up(&leader, 3), 1, "it reads what isn't synced yet");
    assert_eq!(follower.last_reported_offset(), Some(0));
    leader.sync();
    assert!(!wait.is_complete(), "the follower has it in memory only");
    follower.sync();
    let held = follower.partition.durable_offsets().expect("it follows");
    assert_eq!(follower.last_reported_offset(), Some(1));
    assert_eq!(leader.partition.on_durable_offsets(TWO, REGISTERED, &held), Ok(Offset(1)));
    assert!(wait.is_complete());
    assert_eq!(wait.outcome(0), ErrorCode::None);
    assert_eq!(follower.bytes(), leader.bytes());
}

#[test]
fn a_new_leader_asks_for_a_retry_of_a_deletion_up_to_its_predecessors_high_watermark() {
    let (mut old, mut new) = (TestBroker::new(ONE), TestBroker::new(TWO));
    let confirm = |follower: &mut TestBroker, leader: &TestBroker, leader_epoch| {
        follower.catch_up(leader, leader_epoch);
        follower.sync();
        let held = follower.partition.durable_offsets().expect("it follows");
        leader.partition.on_durable_offsets(follower.me, REGISTERED, &held)
    };
    old.lead(0);
    new.follow(0);
    for sequence in 0..2 {
        old.append(batch(sequence), None).unwrap();
        old.sync();
        assert_eq!(confirm(&mut new, &old, 0), Ok(Offset(i64::from(sequence) + 1)));
    }
    new.lead(1);
    old.follow(1);
    new.append(batch(2), None).unwrap();
    let delete = |before| {
        let waiter = ProduceWaiter { wait: ProduceWait::new(1), slot: 0 };
        let result = new.partition.delete_records(Some(Offset(before)), waiter);
        (result.map_err(|error| error.error_code()), new.partition.log_start_offset())
    };
    assert_eq!(delete(3), (Err(ErrorCode::OffsetOutOfRange), Offset(0)));
    assert_eq!(delete(2), (Err(ErrorCode::OffsetNotAvailable), Offset(1)));
    confirm(&mut old, &new, 1).expect("a valid report");
    assert_eq!(delete(2), (Ok(Offset(2)), Offset(2)));
}

#[test]
fn a_follower_keeps_no_fetch_response_in_memory() {
    let follower = TestBroker::new(TWO);
    let leader = TestBroker::new(ONE);
    leader.lead(3);
    follower.follow(3);
    leader.append(batch(0), None).unwrap();
    let response = leader.answer(&follower);
    assert_eq!(follower.apply(response.clone(), 3).unwrap(), ApplyOutcome::Appended);
    assert!(matches!(response, FetchOutcome::Records { batches, .. } if batches[0].is_unique()));
}

#[test]
fn a_former_leader_truncates_its_diverging_records_and_keeps_its_producer_state() {
    let (mut old, mut new) = (TestBroker::new(ONE), TestBroker::new(TWO));
    old.lead(0);
    new.follow(0);
    for sequence in 0..3 {
        old.append(batch(sequence), None).unwrap();
    }
    new.catch_up(&old, 0);
    for sequence in 3..9 {
        old.append(batch(sequence), None).unwrap(); // more batches than the producer state keeps
    }
    old.sync();
    new.sync();
    new.lead(1);
    new.append(batch(3), None).unwrap();
    old.follow(1);
    assert_eq!(
        old.partition.durable_offsets(),
        None,
        "nobody knows yet whether it is the new leader's log"
    );
    assert_eq!(old.catch_up(&new, 1), 2);
    old.sync();
    assert_eq!(old.bytes(), new.bytes());
    assert_eq!(old.last_reported_offset(), Some(4));

    old.lead(2);
    let retried = [2, 3].map(|sequence| old.append(batch(sequence), None).unwrap());
    assert_eq!(
        retried.map(|placed| (placed.base_offset.0, placed.duplicate)),
        [(2, true), (3, true)]
    );
    assert!(!old.append(batch(4), None).unwrap().duplicate);
}

#[test]
fn a_follower_copies_the_log_again_if_it_was_compacted_with_records_that_are_lost() {
    let (old, elected, follower) =
        (TestBroker::new(ONE), TestBroker::new(ONE), TestBroker::new(TWO));
    for (leader, records) in [(&old, 4), (&elected, 2)] {
        leader.lead(1);
        for sequence in 0..records {
            leader.append(batch(sequence), None).expect("it leads");
        }
    }
    follower.follow(1);
    let mut compacted = old.answer(&follower);
    let FetchOutcome::Records { batches, .. } = &mut compacted else { panic!("{compacted:?}") };
    batches.retain(|batch| [&old.bytes()[1], &old.bytes()[3]].contains(&batch));
    follower.apply(compacted, 1).expect("a valid leader");
    elected.lead(2);
    follower.follow(2);
    follower.partition.accept_loss(LeaderEpoch(2));
    follower.catch_up(&elected, 2);
    assert_eq!(follower.bytes(), elected.bytes());
}

#[test]
fn a_stale_sync_notification_does_not_advance_the_durable_end_offset() {
    let mut leader = TestBroker::new(ONE);
    leader.lead(0);
    leader.append(batch(0), None).unwrap();
    leader.sync();
    leader.append(batch(1), None).unwrap();
    leader.partition.shared.on_durable(Offset(2));
    assert_eq!(leader.partition.shared.lock().replica.durable_end_offset(), Offset(1));
}

#[test]
fn a_batch_corrupted_in_transit_is_not_appended() {
    let (leader, follower) = (TestBroker::new(ONE), TestBroker::new(TWO));
    leader.lead(0);
    leader.append(batch(0), None).unwrap();
    follower.follow(0);
    let records = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut outcome = leader.answer(&follower);
        let FetchOutcome::Records { batches, .. } = &mut outcome else { panic!("it has records") };
        let mut bytes = batches[0].to_vec();
        change(&mut bytes);
        batches[0] = bytes.into();
        outcome
    };
    let flipped = follower.apply(records(&|bytes| bytes[65] ^= 1), 0);
    assert!(matches!(flipped, Err(ApplyError::Crc { .. })), "{flipped:?}");
    let truncated = follower.apply(records(&|bytes| bytes.truncate(64)), 0);
    assert_eq!(truncated, Err(ApplyError::NotABatch { bytes: 64 }));
    let newer = follower.apply(records(&|bytes| bytes[15] = 9), 0);
    assert!(matches!(newer, Err(ApplyError::Copy(_))), "{newer:?}");
    assert_eq!(follower.apply(leader.answer(&follower), 1), Ok(ApplyOutcome::Ignored));
    assert_eq!(follower.bytes(), [] as [Bytes; 0]);
    assert_eq!(follower.apply(records(&|_| ()), 0), Ok(ApplyOutcome::Appended));
}

#[test]
fn a_follower_keeps_the_committed_records_that_its_new_leader_lacks() {
    let (mut leader, mut follower) = (TestBroker::new(ONE), TestBroker::new(TWO));
    leader.lead(0);
    follower.follow(0);
    leader.append(batch(0), None).unwrap();
    leader.sync();
    follower.catch_up(&leader, 0);
    follower.sync();
    let durable = follower.partition.durable_offsets().unwrap();
    leader.partition.on_durable_offsets(TWO, REGISTERED, &durable).unwrap();
    follower.catch_up(&leader, 0);

    follower.follow(1);
    let lacks_all = FetchOutcome::Diverging { epoch: LeaderEpoch(0), end_offset: Offset::ZERO };
    let (leader_epoch, from, high_watermark) = (LeaderEpoch(1), Offset::ZERO, Offset(1));
    let conflict = ApplyError::LeaderLacksRecords { leader_epoch, from, high_watermark };
    assert_eq!(follower.apply(lacks_all, 1), Err(conflict));
    assert_eq!(follower.bytes(), leader.bytes());
}

#[test]
fn a_damaged_replica_is_fetched_again_from_the_start() {
    let (leader, mut follower) = (TestBroker::new(ONE), TestBroker::new(TWO));
    leader.lead(0);
    for sequence in 0..3 {
        leader.append(batch(sequence), None).unwrap();
    }
    let discard = |of: &TestBroker, epoch| of.partition.discard_in(LeaderEpoch(epoch));
    assert_eq!(discard(&follower, 0), Ok(ApplyOutcome::Ignored), "it follows nobody");
    follower.follow(0);
    follower.catch_up(&leader, 0);
    follower.sync();
    assert_eq!(follower.last_reported_offset(), Some(3));
    assert_eq!(discard(&follower, 1), Ok(ApplyOutcome::Ignored), "it follows another leader");
    let Ok(ApplyOutcome::FetchFrom(position)) = discard(&follower, 0) else { panic!("it follows") };
    assert_eq!(position.fetch_offset, Offset::ZERO);
    assert_eq!(follower.partition.durable_offsets(), None);
    follower.catch_up(&leader, 0);
    assert_eq!(follower.last_reported_offset(), Some(0), "it isn't on disk again");
    follower.sync();
    assert_eq!((follower.last_reported_offset(), follower.bytes()), (Some(3), leader.bytes()));
}

#[test]
fn delete_records_completes_once_both_replicas_have_the_deletion_on_disk() {
    let (mut leader, mut follower) = (TestBroker::new(ONE), TestBroker::new(TWO));
    leader.lead(0);
    follower.follow(0);
    for sequence in 0..3 {
        leader.append(batch(sequence), None).unwrap();
    }
    assert_eq!(follower.apply(leader.answer(&follower), 0), Ok(ApplyOutcome::Appended));
    let report = |leader: &mut TestBroker, follower: &mut TestBroker| {
        leader.wal.run_until_idle().expect("a healthy disk");
        follower.wal.run_until_idle().expect("a healthy disk");
        let held = follower.partition.durable_offsets().expect("it follows");
        leader.partition.on_durable_offsets(TWO, REGISTERED, &held).expect("it leads");
        held.log_start_offset
    };
    assert_eq!(report(&mut leader, &mut follower), Offset(0));
    let wait = ProduceWait::new(1);
    let waiter = ProduceWaiter { wait: Arc::clone(&wait), slot: 0 };
    leader.partition.delete_records(Some(Offset(2)), waiter).expect("it leads");
    assert_eq!((report(&mut leader, &mut follower), wait.is_complete()), (Offset(0), false));
    assert_eq!(follower.apply(leader.answer(&follower), 0), Ok(ApplyOutcome::Appended));
    assert_eq!((report(&mut leader, &mut follower), wait.is_complete()), (Offset(2), true));
    assert_eq!(wait.outcome(0), ErrorCode::None);
}

#[test]
fn a_follower_out_of_range_restarts_at_the_leaders_log_start() {
    let follower = TestBroker::new(TWO);
    follower.follow(0);
    let (log_start_offset, log_end_offset) = (Offset(5), Offset(9));
    let out_of_range = || FetchOutcome::OutOfRange { log_start_offset, log_end_offset };
    // The second time, the follower is in range and only resends its position.
    for _ in 0..2 {
        let taken = follower.apply(out_of_range(), 0).expect("a valid leader");
        let ApplyOutcome::FetchFrom(position) = taken else { panic!("{taken:?}") };
        assert_eq!(position.fetch_offset, Offset(5));
    }
}

#[test]
fn a_follower_defers_to_the_leader_below_its_start_until_its_metadata_has_the_uploads() {
    let follower = TestBroker::new(TWO);
    follower.follow(0);
    let (log_start_offset, log_end_offset) = (Offset(5), Offset(9));
    follower.apply(FetchOutcome::OutOfRange { log_start_offset, log_end_offset }, 0).unwrap();
    for (is_tiered, remote_end, expected) in
        [(false, None, 0..5), (true, None, 0..5), (true, Some(3), 3..5), (true, Some(5), 5..5)]
    {
        let records =
            remote_end.map(|end| RemoteRecords { end: Offset(end), ..Default::default() });
        let log = records.map(|_| RemoteLog { start: Offset::ZERO, records });
        let settings = LogSettings { is_tiered, ..LogSettings::default() };
        follower.partition.set_tiering(&Arc::default(), &settings, false, log);
        let deferred = (0..9).filter(|offset| follower.partition.defers_to_leader(Offset(*offset)));
        assert_eq!(
            Vec::from_iter(deferred),
            Vec::from_iter(expected),
            "{is_tiered}, {remote_end:?}"
        );
    }
}

#[test]
fn state_that_failed_to_load_at_startup_is_rebuilt_before_leading() {
    let mem = MemFileSystem::new();
    let faults = FaultFileSystem::new(Arc::new(mem.clone()));
    let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
    let mut leader = TestBroker::start(ONE, Arc::clone(&fs), || ());
    leader.lead(0);
    for sequence in 0..3 {
        leader.append(batch(sequence), None).unwrap();
    }
    for _ in 0..10 {
        leader.wal.run_until_idle().expect("a healthy disk"); // until all records are in segments
    }
    drop(leader);
    mem.kill();
    let leader = TestBroker::start(ONE, fs, || faults.inject(Fault::emfile(Call::Open).times(9)));
    assert_eq!(leader.partition.producers(), [], "there was no descriptor");
    assert!(leader.partition.stable_range(Offset::ZERO, Offset(3)).is_err());
    faults.clear();
    leader.lead(1);
    assert!(leader.append(batch(2), None).expect("a known producer").duplicate);

    let follower = TestBroker::new(TWO);
    follower.lead(0);
    for sequence in 0..5 {
        follower.append(batch(sequence), None).unwrap();
    }
    follower.follow(1);
    let outcome = leader.answer(&follower);
    let (epoch, end_offset) = (LeaderEpoch(0), Offset(3));
    assert_eq!(outcome, FetchOutcome::Diverging { epoch, end_offset }, "it is not refused");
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
        let held = follower.partition.durable_offsets().expect("its log matches");
        leader.partition.on_durable_offsets(TWO, REGISTERED, &held).expect("it leads");
        follower.catch_up(&leader, 1);
        let log_starts = [leader, follower].map(|mut broker| {
            broker.wal.wal().update_settings(broker.partition.id(), settings);
            broker.wal.wal().run_retention(1_000_000);
            broker.wal.run_until_idle().expect("a healthy disk");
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
    let held = follower.partition.durable_offsets().expect("its log matches");
    leader.partition.on_durable_offsets(TWO, REGISTERED, &held).expect("it leads");
    follower.catch_up(&leader, 1);
    follower.wal.run_until_idle().expect("a healthy disk");
    faults.inject(Fault::enospc(Call::Write));
    // Make the writer hit the full disk, with a frame that changes no record.
    let other = TopicIdPartition { partition: 1, ..follower.partition.id() };
    let clock = Arc::new(SystemClock::default());
    let other = Partition::open(follower.wal.wal(), other, None, LogSettings::default(), clock);
    other.expect("a log").log().reset(LeaderEpoch(1), Offset(5)).expect("an open log");
    follower.sync();
    assert!(follower.wal.wal().append_error().is_some(), "it fetches nothing from now on");
    let by_time = LogSettings { retention_ms: 1, ..LogSettings::default() };
    follower.wal.wal().update_settings(follower.partition.id(), by_time);
    follower.wal.wal().run_retention(1_000_000);
    follower.wal.run_background().expect("a full disk is not fatal");
    assert_eq!(follower.partition.log().log_start_offset(), Offset(1));
}
