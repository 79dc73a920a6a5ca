//! Tests of what the runtime guarantees to any shard, with one that records what it is given.

mod long_replays;

use std::{
    sync::{
        Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    task::Waker,
    time::Instant,
};

use bytes::{Bytes, BytesMut};
use prometheus::Registry;
use tidelog_coordinator::{MemoryGrowth, Now, RequestId};
use tidelog_journal::env::mem::MemFileSystem;
use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_types::{
    Acks, BrokerId, LeaderEpoch, Offset, PartitionEpoch, ProducerEpoch, ProducerId, TopicId, Uuid,
    replication_messages::{FetchOutcome, FetchedPartition},
    topic_settings::TopicSettings,
    transaction_messages::{
        CoordinatorPosition, EndTxnMarker, ProducerIdAndEpoch, TransactionResult,
    },
};
use tidelog_wal::{Reservation, WalConfig, WalMetrics};
use tokio::sync::oneshot::{self, error::TryRecvError};
use tracing::subscriber::with_default;

use super::*;
use crate::{
    coordinator::runtime::{
        active_shard::{APPENDS_IN_FLIGHT_MAX, PARKED_MAX},
        command_queue::{ReplyTo, ResponseReceiver},
        owned_shard::{LOAD_WAIT_MAX, WRITE_BACKOFF},
        shard_trait::{Logged, LoggedRecord, Plan},
    },
    metrics::BrokerMetrics,
    partition::{
        Leadership, Partition,
        replica_manager::{LeaderAndEpoch, Role, TopicSpec, Topics},
    },
};

const ME: BrokerId = BrokerId(1);
/// A replica that never fetches. While it is in the ISR, nothing is committed.
const SILENT: BrokerId = BrokerId(2);
/// The memory that a [`Recorder`] reports for each record.
const RECORD_BYTES: usize = 100;
const REJECTED: Result<Result<CoordinatorPosition, ErrorCode>, TryRecvError> =
    Ok(Err(ErrorCode::CoordinatorNotAvailable));

/// A shard that logs what its requests contain. Each response and effect is its plan's position.
struct Recorder {
    records: Vec<(Offset, Logged)>,
    settings: Arc<RecorderSettings>,
}

#[derive(Default)]
struct RecorderSettings {
    /// The number of records that all shards have loaded.
    loaded: AtomicUsize,
    /// That number when the last request was planned.
    loaded_at_request: AtomicUsize,
    /// What a shard logs after its load.
    after_load: Mutex<Vec<Logged>>,
}

impl Recorder {
    fn plan_logging(logged: &[Logged], position: CoordinatorPosition) -> Plan<Recorder> {
        let offsets = (0..).map(|index| position.offset.plus(index));
        Plan {
            events: offsets.zip(logged.iter().cloned()).collect(),
            replies: Vec::new(),
            effects: logged.first().map(|_| position).into_iter().collect(),
            notices: Vec::new(),
            growth: MemoryGrowth { bytes: logged.len() * RECORD_BYTES, ..MemoryGrowth::default() },
        }
    }
}

impl Shard for Recorder {
    type Settings = Arc<RecorderSettings>;
    type Request = Vec<Logged>;
    type Response = CoordinatorPosition;
    type Event = (Offset, Logged);
    type Notice = ();
    type Effect = CoordinatorPosition;

    const TOPIC: &'static str = "__recorder";
    const MEMORY_SETTING: &'static str = "recorder.memory.max.bytes";
    const MEMORY_ADVICE: &'static str = "raise recorder.memory.max.bytes";

    fn new(settings: &Arc<RecorderSettings>) -> Recorder {
        Recorder { records: Vec::new(), settings: Arc::clone(settings) }
    }

    fn load(&mut self, logged: Logged, offset: Offset) -> Result<(), String> {
        self.settings.loaded.fetch_add(1, Ordering::Relaxed);
        self.records.push((offset, logged));
        Ok(())
    }

    fn plan_loaded(&self, _: Now, position: CoordinatorPosition) -> Plan<Self> {
        Recorder::plan_logging(&self.settings.after_load.lock().unwrap(), position)
    }

    fn plan(
        &self,
        id: RequestId,
        request: &Vec<Logged>,
        _: Now,
        position: CoordinatorPosition,
    ) -> Plan<Self> {
        let loaded = self.settings.loaded.load(Ordering::Relaxed);
        self.settings.loaded_at_request.store(loaded, Ordering::Relaxed);
        Plan { replies: vec![(id, position)], ..Recorder::plan_logging(request, position) }
    }

    fn plan_due(&self, _: Now, position: CoordinatorPosition) -> Plan<Self> {
        Recorder::plan_logging(&[], position)
    }

    fn replay(&mut self, event: &(Offset, Logged)) {
        self.records.push(event.clone());
    }

    fn logged((_, logged): &(Offset, Logged), _: &mut BytesMut) -> Option<Logged> {
        Some(logged.clone())
    }

    fn next_deadline(&self) -> Option<Duration> {
        None
    }

    fn memory_bytes(&self) -> usize {
        self.records.len() * RECORD_BYTES
    }

    fn entry_id(_: &Vec<Logged>) -> Option<&str> {
        None
    }

    fn entry_memory(&self, _: &str) -> Option<(&Arc<str>, usize)> {
        None
    }

    fn choose_evictions(_: &[&Self], _: usize, _: Now) -> Vec<tidelog_coordinator::Evictable> {
        Vec::new()
    }

    fn plan_eviction(&self, _: &[Arc<str>], _: Now, _: CoordinatorPosition) -> Plan<Self> {
        unreachable!("no entry was chosen")
    }

    fn plan_reconcile(&self, _: &Topics) -> Plan<Self> {
        Recorder::plan_logging(&[], CoordinatorPosition::default())
    }

    fn set_batch_bytes_max(&mut self, _: usize) {}

    fn topics(_: &Vec<Logged>) -> impl Iterator<Item = (&str, TopicId)> {
        std::iter::empty()
    }

    fn too_large(_: &Vec<Logged>) -> ErrorCode {
        ErrorCode::MessageTooLarge
    }

    fn finishes_work(request: &Vec<Logged>) -> bool {
        matches!(request[..], [Logged::Marker { .. }])
    }
}

#[derive(Default)]
struct ManualClock(AtomicU64);

impl Clock for ManualClock {
    fn wall_ms(&self) -> i64 {
        1_800_000_000_000
    }

    fn elapsed(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::Relaxed))
    }
}

/// The loop's state for a topic of two partitions on a real log. Partition 1 is always healthy.
struct Fixture {
    shards: Shards<Recorder>,
    context: Arc<ShardContext<Recorder>>,
    mailbox: CoordinatorMailbox,
    clock: Arc<ManualClock>,
    effects: Arc<Mutex<Vec<(i32, CoordinatorPosition)>>>,
    partition_epoch: i32,
}

impl Fixture {
    fn new() -> Fixture {
        let registry = Registry::new();
        let metrics = WalMetrics::register(&registry).unwrap();
        let mut config = WalConfig::new("/data");
        (config.file_bytes, config.first_file_bytes) = (1 << 20, 1 << 20);
        let (wal, _) = Wal::open(config, Arc::new(MemFileSystem::new()), metrics).unwrap();
        let clock = Arc::new(ManualClock::default());
        let metrics = Arc::new(BrokerMetrics::register(&registry).unwrap());
        let replicas = ReplicaManager::new(ME, wal.clone(), clock.clone(), Arc::clone(&metrics));
        let effects = Arc::new(Mutex::new(Vec::new()));
        let sink = Arc::clone(&effects);
        let context = Arc::new(ShardContext {
            metadata: Default::default(),
            settings: Arc::default(),
            replicas: Arc::new(replicas),
            wal,
            clock: clock.clone(),
            metrics: Arc::clone(&metrics.coordinator.runtime),
            reporter: Arc::new(|()| {}),
            effects: Arc::new(move |index, effect| sink.lock().unwrap().push((index, effect))),
        });
        let shards = Shards::new(Arc::clone(&context), MemoryBudget::new(1 << 30, -1));
        let mailbox = CoordinatorMailbox::default();
        Fixture { shards, context, mailbox, clock, effects, partition_epoch: 0 }
    }

    /// Makes this broker the leader of partition 0.
    fn lead(&mut self, leader_epoch: i32, isr: &[BrokerId], min_insync_replicas: usize) {
        self.partition_epoch += 1;
        self.set_role(Role::Leader(Leadership {
            partition_epoch: PartitionEpoch(self.partition_epoch),
            isr: isr.to_vec(),
            min_insync_replicas,
            ..alone_in(leader_epoch)
        }));
    }

    /// Makes this broker a follower of partition 0 in leader epoch 0.
    fn follow(&mut self) {
        let following = LeaderAndEpoch { leader: SILENT, leader_epoch: LeaderEpoch(0) };
        self.set_role(Role::Follower(following));
    }

    fn set_role(&mut self, role: Role) {
        let (id, name, settings) =
            (Uuid([1; 16]), Recorder::TOPIC.into(), TopicSettings::default());
        let partitions = vec![role, Role::Leader(alone_in(0))];
        let topic = TopicSpec { id, name, settings, partitions };
        self.context.replicas.apply(vec![topic], &[], &mut |_| None);
        self.mailbox.published(false);
        self.shards.apply_metadata(&self.mailbox);
    }

    fn partition(&self) -> Arc<Partition> {
        Arc::clone(self.context.replicas.topics().named(Recorder::TOPIC).unwrap().log(0).unwrap())
    }

    fn send(
        &mut self,
        partition: i32,
        request: &[Logged],
    ) -> ResponseReceiver<CoordinatorPosition> {
        let (reply, response) = oneshot::channel();
        let request = ShardRequest {
            partition,
            request: request.to_vec(),
            user: None,
            reply: ReplyTo(reply),
        };
        self.shards.handle_all(&self.mailbox, [request]);
        response
    }

    /// Sends a request and runs the loop until it responds.
    fn call(&mut self, partition: i32, request: &[Logged]) -> Result<Offset, ErrorCode> {
        let response = self.send(partition, request);
        self.wait(response).map(|position| position.offset)
    }

    fn wait(
        &mut self,
        mut response: ResponseReceiver<CoordinatorPosition>,
    ) -> Result<CoordinatorPosition, ErrorCode> {
        self.run_until(|_| !response.is_empty());
        response.try_recv().unwrap()
    }

    /// Runs the loop until it has nothing to do without the WAL's threads.
    fn run(&mut self) {
        let task = &mut Context::from_waker(Waker::noop());
        loop {
            self.shards.advance(&self.mailbox);
            if poll_owned(&mut self.shards.owned, &mut self.shards.next_load, &self.context, task)
                .is_pending()
                && self.shards.standby.poll(task).is_pending()
            {
                return;
            }
        }
    }

    fn run_until(&mut self, condition: impl Fn(&Fixture) -> bool) {
        let started = Instant::now();
        while !condition(self) {
            assert!(started.elapsed() < Duration::from_mins(1), "the condition never held");
            self.run();
            std::thread::yield_now();
        }
    }

    fn advance_clock(&self, by: Duration) {
        self.clock.0.fetch_add(by.as_millis() as u64, Ordering::Relaxed);
    }

    fn reserve(&self) -> Reservation {
        self.context.wal.try_reserve(1 << 16).unwrap().unwrap()
    }

    fn apply_fetch(&self, outcome: FetchOutcome) {
        let (partition, leader_epoch) = (self.partition(), LeaderEpoch(0));
        let fetched = FetchedPartition { id: partition.id(), leader_epoch, outcome };
        partition.apply_fetch(fetched, &mut self.reserve()).unwrap();
    }

    /// Replicates these records to partition 0, with the leader's offsets.
    fn replicate(&mut self, records: &[(i64, &'static str)], log_start: i64, high_watermark: i64) {
        let batch = |(offset, key): &(i64, &str)| {
            let mut entry = BatchBuilder::new(0).record(0, Some(key.as_bytes()), None).entry();
            entry.assign_offset_and_epoch(Offset(*offset), LeaderEpoch(0));
            Bytes::from([&entry.header[..], &entry.records].concat())
        };
        let (log_start_offset, high_watermark) = (Offset(log_start), Offset(high_watermark));
        self.apply_fetch(FetchOutcome::Records {
            high_watermark,
            log_start_offset,
            min_replica_offset: Offset::ZERO,
            last_deleted_epoch: None,
            batches: records.iter().map(batch).collect(),
        });
        self.run_until(|test| {
            let offsets = test.partition().local_offsets(LeaderEpoch::NONE).unwrap();
            (offsets.log_start_offset, offsets.high_watermark) == (log_start_offset, high_watermark)
        });
    }

    /// Lets the standby shard catch up, until it holds this many records.
    fn catch_up(&mut self, records: usize) {
        self.advance_clock(Duration::from_secs(1));
        self.run_until(|test| test.shards.standby.memory_bytes() == records * RECORD_BYTES);
    }

    /// Waits until partition 0 serves, and returns its records.
    fn records(&mut self) -> Vec<(Offset, Logged)> {
        self.run_until(|test| test.shards.owned[&0].serving().is_some());
        self.shards.owned[&0].serving().unwrap().shard().records.clone()
    }

    fn effects(&self) -> Vec<(i32, CoordinatorPosition)> {
        self.effects.lock().unwrap().clone()
    }

    fn loaded(&self) -> usize {
        self.context.settings.loaded.load(Ordering::Relaxed)
    }
}

fn alone_in(leader_epoch: i32) -> Leadership {
    Leadership {
        leader_epoch: LeaderEpoch(leader_epoch),
        partition_epoch: PartitionEpoch(0),
        isr: vec![ME],
        replicas: vec![ME, SILENT],
        min_insync_replicas: 1,
    }
}

fn producer(id: i64) -> ProducerIdAndEpoch {
    ProducerIdAndEpoch { id: ProducerId(id), epoch: ProducerEpoch(3) }
}

fn record(key: &'static str) -> Logged {
    Logged::Record(LoggedRecord { key: key.into(), value: None, producer: None })
}

fn transactional(id: i64) -> Logged {
    let (key, value) = ("key".into(), Some("value".into()));
    Logged::Record(LoggedRecord { key, value, producer: Some(producer(id)) })
}

fn marker(id: i64, result: TransactionResult) -> Logged {
    let marker = EndTxnMarker { result, coordinator_epoch: LeaderEpoch(7) };
    Logged::Marker { producer: producer(id), marker }
}

fn position(leader_epoch: i32, offset: i64) -> CoordinatorPosition {
    CoordinatorPosition { coordinator_epoch: LeaderEpoch(leader_epoch), offset: Offset(offset) }
}

fn at_offsets(records: &[(i64, &'static str)]) -> Vec<(Offset, Logged)> {
    records.iter().map(|(offset, key)| (Offset(*offset), record(key))).collect()
}

#[test]
fn a_load_sees_records_and_markers_at_the_offsets_that_their_plans_saw() {
    let mut test = Fixture::new();
    test.lead(0, &[ME], 1);
    test.send(0, &[record("a"), transactional(1), transactional(1)]);
    test.send(0, &[transactional(2), record("b")]);
    test.run();
    test.send(0, &[transactional(1), marker(1, TransactionResult::Commit), transactional(1)]);
    assert_eq!(test.call(0, &[marker(2, TransactionResult::Abort)]), Ok(Offset(8)));
    assert_eq!(test.context.metrics.batches.get(), 8);
    let planned = test.records();
    test.lead(1, &[ME], 1);
    assert_eq!((test.records(), test.loaded()), (planned, 9));
}

#[test]
fn appends_overlap_and_their_outputs_leave_in_order_once_committed() {
    let mut test = Fixture::new();
    test.lead(4, &[ME, SILENT], 1);
    let (in_flight, all) = (APPENDS_IN_FLIGHT_MAX as i64, APPENDS_IN_FLIGHT_MAX as i64 + 5);
    let mut responses = Vec::new();
    for sent in 1..=all {
        responses.push(test.send(0, &[record("a")]));
        test.run();
        assert_eq!(test.partition().log().log_end_offset(), Offset(sent.min(in_flight)));
    }
    assert!(responses.iter().all(ResponseReceiver::is_empty) && test.effects().is_empty());
    test.lead(4, &[ME], 1);
    for (offset, response) in (0..).zip(responses) {
        assert_eq!(test.wait(response), Ok(position(4, offset)));
    }
    assert_eq!(test.effects(), (0..all).map(|offset| (0, position(4, offset))).collect::<Vec<_>>());
    assert_eq!(test.context.metrics.batches.get(), APPENDS_IN_FLIGHT_MAX as u64 + 1);
}

#[test]
fn a_deposed_coordinator_drops_the_effects_of_uncommitted_plans() {
    let mut test = Fixture::new();
    test.lead(0, &[ME, SILENT], 1);
    let response = test.send(0, &[record("a")]);
    test.run();
    test.partition().resign();
    assert_eq!(test.wait(response), Err(ErrorCode::NotCoordinator));
    assert_eq!(test.effects(), []);
}

#[test]
fn a_full_shard_rejects_new_work_but_not_markers_or_other_shards_requests() {
    let mut test = Fixture::new();
    test.lead(0, &[ME, SILENT], 1);
    test.send(0, &[transactional(1)]);
    test.run();
    (2..PARKED_MAX).for_each(|_| drop(test.send(0, &[])));
    assert_eq!(test.send(0, &[record("a")]).try_recv(), REJECTED);
    assert_eq!(test.call(1, &[record("a")]), Ok(Offset(0)));
    let finishing = test.send(0, &[marker(1, TransactionResult::Commit)]);
    test.lead(0, &[ME], 1);
    assert_eq!(test.wait(finishing), Ok(position(0, 1)));
    assert_eq!(test.call(0, &[record("a")]), Ok(Offset(2)));
}

#[test]
fn a_burst_does_not_fill_a_shard_whose_log_keeps_up() {
    let mut test = Fixture::new();
    test.lead(0, &[ME], 1);
    let value = Some(Bytes::from(vec![7; 400 << 10]));
    let large = [Logged::Record(LoggedRecord { key: "key".into(), value, producer: None })];
    let responses: Vec<_> = (0..15).map(|_| test.send(0, &large)).collect();
    for (offset, response) in (0..).zip(responses) {
        assert_eq!(test.wait(response), Ok(position(0, offset)));
    }
}

#[test]
fn below_the_minimum_isr_a_shard_rejects_writes_and_serves_only_committed_state() {
    let mut test = Fixture::new();
    test.lead(0, &[ME], 2);
    assert_eq!(test.send(0, &[record("a")]).try_recv(), REJECTED);
    assert_eq!(test.call(0, &[]), Ok(Offset(0)));
    assert_eq!(test.call(1, &[record("a")]), Ok(Offset(0)));

    test.lead(0, &[ME, SILENT], 2);
    let mut uncommitted = test.send(0, &[record("a")]);
    test.run();
    test.lead(0, &[ME], 2);
    assert_eq!(uncommitted.try_recv(), REJECTED);
    assert_eq!(test.send(0, &[]).try_recv(), REJECTED);
    test.lead(0, &[ME], 1);
    test.run_until(|test| test.effects().contains(&(0, position(0, 0))));
    assert_eq!(test.context.metrics.lost.get(), 0);
}

#[test]
fn planned_records_wait_for_the_minimum_isr_without_a_reload() {
    let mut test = Fixture::new();
    test.lead(0, &[ME], 1);
    *test.context.settings.after_load.lock().unwrap() = vec![record("a")];
    test.lead(1, &[ME], 2);
    for _ in 0..3 {
        test.advance_clock(Duration::from_mins(1));
        test.run();
    }
    assert!(test.shards.next_deadline() > Some(test.clock.elapsed()), "the loop wakes to retry");
    assert_eq!(test.effects(), []);
    test.lead(1, &[ME], 1);
    test.advance_clock(Duration::from_secs(1));
    test.run_until(|test| test.effects() == [(0, position(1, 0))]);
    assert_eq!(test.context.metrics.lost.get(), 0);
}

#[test]
fn a_plan_whose_records_get_other_offsets_fails_and_the_shard_reloads_after_a_backoff() {
    let mut test = Fixture::new();
    test.lead(0, &[ME], 1);
    let foreign = BatchBuilder::new(0).record(0, Some(b"foreign"), None).entry();
    test.partition().append(foreign, Acks::Leader, None, &mut test.reserve()).unwrap();
    assert_eq!(test.call(0, &[record("a")]), Err(ErrorCode::NotCoordinator));
    assert_eq!(test.call(0, &[]), Err(ErrorCode::CoordinatorLoadInProgress));
    test.advance_clock(WRITE_BACKOFF);
    assert_eq!(test.records(), at_offsets(&[(0, "foreign"), (1, "a")]));
    assert_eq!(test.effects(), []);
}

#[test]
fn the_memory_limit_admits_markers_and_names_its_setting_once_a_minute() {
    let mut test = Fixture::new();
    test.shards.memory.static_bytes_max = RECORD_BYTES;
    test.lead(0, &[ME], 1);
    assert_eq!(test.call(0, &[transactional(1)]), Ok(Offset(0)));
    let output = tempfile::NamedTempFile::new().unwrap();
    let writer = Arc::new(output.reopen().unwrap());
    with_default(tracing_subscriber::fmt().with_writer(writer).finish(), || {
        for _ in 0..4 {
            assert_eq!(test.send(0, &[record("a")]).try_recv(), REJECTED);
            test.run();
            test.advance_clock(WARNING_INTERVAL / 2);
        }
    });
    let output = std::fs::read_to_string(output.path()).unwrap();
    assert_eq!(output.matches(Recorder::MEMORY_ADVICE).count(), 2, "{output}");
    assert_eq!(test.call(0, &[marker(1, TransactionResult::Commit)]), Ok(Offset(1)));
}

#[test]
fn requests_wait_in_order_for_a_short_load_but_not_for_a_long_one() {
    let mut test = Fixture::new();
    test.lead(0, &[ME], 1);
    assert_eq!(test.call(0, &[record("a")]), Ok(Offset(0)));

    test.lead(1, &[ME], 1);
    let responses = [test.send(0, &[record("b")]), test.send(0, &[record("c")])];
    assert_eq!(responses.map(|it| test.wait(it)), [Ok(position(1, 1)), Ok(position(1, 2))]);

    test.lead(2, &[ME], 1);
    let deposed = test.send(0, &[]);
    test.lead(3, &[ME], 1);
    assert_eq!(test.wait(deposed), Err(ErrorCode::NotCoordinator));

    let mut late = test.send(0, &[]);
    assert_eq!(test.shards.next_deadline(), Some(LOAD_WAIT_MAX));
    test.advance_clock(LOAD_WAIT_MAX);
    test.shards.advance(&test.mailbox);
    assert_eq!(late.try_recv(), Ok(Err(ErrorCode::CoordinatorLoadInProgress)));
}

#[test]
fn a_standby_replays_committed_records_so_that_a_takeover_reads_only_the_rest() {
    let mut test = Fixture::new();
    test.follow();
    let records = [(0, "a"), (1, "b"), (2, "c"), (3, "d")];
    test.replicate(&records, 0, 2);
    test.catch_up(2);
    test.replicate(&[], 0, 3);
    test.catch_up(3);
    assert_eq!(test.call(0, &[]), Err(ErrorCode::NotCoordinator));
    test.set_role(Role::Leaderless);
    test.lead(1, &[ME], 1);
    assert_eq!((test.records(), test.loaded()), (at_offsets(&records), 4));
    assert_eq!(test.shards.standby.memory_bytes(), 0);
}

#[test]
fn a_standby_reloads_if_its_log_loses_a_record_that_matters() {
    type Case = (fn(&mut Fixture), &'static [(i64, &'static str)]);
    let truncation = |test: &mut Fixture| {
        test.replicate(&[], 0, 1);
        test.apply_fetch(FetchOutcome::Diverging { epoch: LeaderEpoch(0), end_offset: Offset(1) });
        test.replicate(&[(1, "x"), (2, "y")], 0, 3);
    };
    let reset = |test: &mut Fixture| {
        test.partition().discard_in(LeaderEpoch(0)).unwrap();
        test.replicate(&[(0, "x"), (1, "y")], 0, 2);
    };
    let cases: [Case; 4] = [
        (truncation, &[(0, "a"), (1, "x"), (2, "y")]),
        (reset, &[(0, "x"), (1, "y")]),
        (|test| test.replicate(&[], 1, 2), &[(1, "b")]),
        // Compaction may have removed a tombstone from the gap.
        (|test| test.replicate(&[(5, "x")], 0, 6), &[(0, "a"), (1, "b"), (5, "x")]),
    ];
    for (change_log, expected) in cases {
        let mut test = Fixture::new();
        test.follow();
        test.replicate(&[(0, "a"), (1, "b")], 0, 2);
        test.catch_up(2);
        change_log(&mut test);
        test.lead(1, &[ME], 1);
        assert_eq!((test.records(), test.loaded()), (at_offsets(expected), 2 + expected.len()));
    }
}

#[test]
fn a_standby_gives_its_memory_to_serving_shards_and_returns_when_there_is_room() {
    let mut test = Fixture::new();
    test.shards.memory.static_bytes_max = 3 * RECORD_BYTES;
    test.follow();
    test.replicate(&[(0, "a"), (1, "b")], 0, 2);
    test.catch_up(2);
    assert_eq!(test.call(1, &[record("a"), record("b")]), Ok(Offset(0)));
    test.advance_clock(Duration::from_mins(1));
    test.run();
    assert_eq!((test.shards.standby.memory_bytes(), test.loaded()), (0, 2));
    test.shards.memory.static_bytes_max = 4 * RECORD_BYTES;
    test.advance_clock(Duration::from_mins(10));
    test.catch_up(2);
}
