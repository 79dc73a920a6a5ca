//! Tests of the coordinator loop with one shard on a real log: topic deletion, reloads and lag
//! metrics.

use std::task::Waker;

use prometheus::{Registry, core::Collector as _};
use tidelog_coordinator::{
    GroupRequest, GroupResponse, GroupSettings, GroupShard,
    request::{
        CommitOffsets, CommitTxnOffsets, FetchOffsets, JoinGroup, OffsetToCommit, Verification,
    },
};
use tidelog_journal::env::mem::MemFileSystem;
use tidelog_protocol::batch::builder::{BatchBuilder, marker_batch};
use tidelog_types::{
    Acks, BrokerId, LeaderEpoch, Offset, PartitionEpoch, TopicId, Uuid,
    topic_settings::TopicSettings,
    transaction_messages::{
        CoordinatorPosition, EndTxnMarker, MarkerRequest, ProducerIdAndEpoch, TransactionResult,
        TransactionVersion,
    },
};
use tidelog_wal::{WalConfig, WalMetrics};
use tokio::sync::oneshot;
use tracing::subscriber::with_default;

use super::*;
use crate::{
    common::clock::SystemClock,
    coordinator::{
        group::{
            lag::{LagMeter, UnreadCache},
            lag_selection::{GroupOffset, OffsetKind, Reader},
        },
        runtime::command_queue::{ReplyTo, ResponseReceiver},
    },
    metrics::{BrokerMetrics, groups::GroupMetrics},
    partition::{
        Leadership, Partition,
        purgatory::{ProduceWait, ProduceWaiter},
        replica_manager::{Role, TopicSpec},
    },
};

const ME: BrokerId = BrokerId(1);
/// A replica that never fetches. While it is in the ISR, nothing is committed.
const SILENT: BrokerId = BrokerId(2);
const OFFSETS: &str = GroupShard::TOPIC;

/// The timeout for any wait in a test.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A test fixture: the coordinator loop's state for a one-partition offsets topic, and its mailbox.
struct ShardsTest {
    shards: Shards<GroupShard>,
    shared: CoordinatorMailbox,
    replicas: Arc<ReplicaManager>,
    partition: Arc<Partition>,
    metrics: Arc<GroupMetrics>,
}

impl ShardsTest {
    fn new() -> ShardsTest {
        let registry = Registry::new();
        let metrics = WalMetrics::register(&registry).expect("new names");
        let mut config = WalConfig { aborts_per_file: 1, ..WalConfig::new("/data") };
        (config.file_bytes, config.first_file_bytes) = (1 << 20, 1 << 20);
        let (wal, _) = Wal::open(config, Arc::new(MemFileSystem::new()), metrics).expect("a log");
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::default());
        let metrics = Arc::new(BrokerMetrics::register(&registry).expect("new names"));
        let replicas =
            ReplicaManager::new(ME, wal.clone(), Arc::clone(&clock), Arc::clone(&metrics));
        let offsets = TopicSpec { partitions: vec![Role::Leader(led_in(0))], ..topic(OFFSETS, 1) };
        let topics = vec![offsets, topic("topic", 2), topic("gone", 3)];
        replicas.apply(topics, &[], &mut |_| None);
        let partition =
            replicas.topics().named(OFFSETS).and_then(|topic| topic.partition(0).cloned());
        let replicas = Arc::new(replicas);
        let context = ShardContext {
            metadata: Default::default(),
            settings: GroupSettings::default(),
            replicas: Arc::clone(&replicas),
            wal,
            clock,
            metrics: Arc::clone(&metrics.coordinator.runtime),
            reporter: Arc::new(|_| {}),
            effects: Arc::new(|_, _| {}),
        };
        let shards = Shards::new(Arc::new(context), MemoryBudget::new(1 << 20, -1));
        let partition = partition.expect("led here");
        let shared = CoordinatorMailbox::default();
        let metrics = Arc::clone(&metrics.coordinator);
        let mut test = ShardsTest { shards, shared, replicas, partition, metrics };
        test.apply_metadata();
        test
    }

    /// Makes the loop apply the current metadata, and waits until it is idle.
    fn apply_metadata(&mut self) {
        self.shared.published(false);
        self.shards.apply_metadata(&self.shared);
        self.run_until_idle();
    }

    /// Deletes a topic and notifies the loop. With `recreated_id`, recreates the topic under that
    /// id.
    fn delete(&mut self, name: &str, recreated_id: Option<u8>) {
        let id = self.replicas.topics().named(name).expect("it is there").id;
        let specs = recreated_id.map(|id| topic(name, id));
        self.replicas.apply(specs.into_iter().collect(), &[id], &mut |_| None);
        self.shared.published(true);
    }

    /// Sends an offset commit. [`ShardsTest::run_until_idle`] waits for it to be committed.
    fn commit(&mut self, topic: &str, offset: i64) {
        let topic_id = self.replicas.topics().named(topic).expect("it is there").id;
        self.commit_to(topic, topic_id, offset);
    }

    /// Sends an offset commit that was validated against `topic_id`, and returns the response
    /// receiver.
    fn commit_to(
        &mut self,
        topic: &str,
        topic_id: TopicId,
        offset: i64,
    ) -> ResponseReceiver<GroupResponse> {
        self.send(GroupRequest::CommitOffsets(commit_of(topic, topic_id, Offset(offset))))
    }

    /// Sends a request, and steps the loop until the shard responds.
    fn call(&mut self, request: GroupRequest) -> Result<GroupResponse, ErrorCode> {
        let mut response = self.send(request);
        self.step_until("the shard responds", |_| !response.is_empty());
        response.try_recv().expect("a response")
    }

    fn send(&mut self, request: GroupRequest) -> ResponseReceiver<GroupResponse> {
        let (reply, response) = oneshot::channel();
        let shard_request =
            ShardRequest { partition: 0, request, user: None, reply: ReplyTo(reply) };
        self.shards.handle_all(&self.shared, [shard_request]);
        response
    }

    /// Makes the log reject the planned records, so that the shard is reloaded.
    fn force_reload(&mut self) {
        let lost = self.shards.context.metrics.lost.get();
        self.partition.resign();
        self.step_until("the shard is lost", |shards| shards.context.metrics.lost.get() > lost);
        self.lead_in(1);
        self.apply_metadata();
    }

    /// Makes this broker the leader in another epoch, without notifying the loop.
    fn lead_in(&self, leader_epoch: i32) {
        let partitions = vec![Role::Leader(led_in(leader_epoch))];
        let offsets = TopicSpec { partitions, ..topic(OFFSETS, 1) };
        self.replicas.apply(vec![offsets], &[], &mut |_| None);
    }

    /// Leads with this ISR and a minimum of two, and notifies the loop.
    fn set_isr(&mut self, leader_epoch: i32, partition_epoch: i32, isr: &[BrokerId]) {
        let leadership = Leadership {
            partition_epoch: PartitionEpoch(partition_epoch),
            isr: isr.to_vec(),
            replicas: vec![ME, SILENT],
            min_insync_replicas: 2,
            ..led_in(leader_epoch)
        };
        let offsets = TopicSpec { partitions: vec![Role::Leader(leadership)], ..topic(OFFSETS, 1) };
        self.replicas.apply(vec![offsets], &[], &mut |_| None);
        self.shared.published(false);
        self.shards.apply_metadata(&self.shared);
    }

    /// Fetches the group's offset as a client does, with retries.
    fn fetch_offset(&mut self) -> Option<Offset> {
        let fetch = GroupRequest::FetchOffsets(FetchOffsets {
            group_id: "group".to_owned(),
            member_id: None,
            member_epoch: -1,
            partitions: Some(vec![("topic".into(), 0)]),
            require_stable: true,
        });
        let deadline = self.shards.context.now().elapsed + TIMEOUT;
        loop {
            match self.call(GroupRequest::Reads(vec![fetch.clone()])) {
                Ok(GroupResponse::Reads(responses)) => match &responses[..] {
                    [GroupResponse::FetchOffsets(Ok(fetched))] => return fetched[0].offset,
                    other => panic!("the fetch got {other:?}"),
                },
                other => assert_eq!(other, Err(ErrorCode::CoordinatorNotAvailable)),
            }
            assert!(self.shards.context.now().elapsed < deadline, "the read is still rejected");
            self.step();
        }
    }

    /// Steps the loop until all planned records are committed.
    fn run_until_idle(&mut self) {
        let is_quiet = |serving: &ActiveShard<_>| !serving.has_uncommitted_records();
        self.step_until("all is safe", |shards| shards.serving().any(is_quiet));
        self.step();
    }

    fn step_until(&mut self, what: &str, condition: impl Fn(&Shards<GroupShard>) -> bool) {
        let deadline = self.shards.context.now().elapsed + TIMEOUT;
        while !condition(&self.shards) {
            assert!(self.shards.context.now().elapsed < deadline, "not in {TIMEOUT:?}: {what}");
            self.step();
        }
    }

    fn step(&mut self) {
        let Shards { owned, context, .. } = &mut self.shards;
        let _ = poll_owned(owned, &mut 0, context, &mut Context::from_waker(Waker::noop()));
        self.shards.advance(&self.shared);
    }

    fn offsets(&self) -> Vec<(&str, i64)> {
        let groups = self.shards.serving().flat_map(|serving| serving.shard().groups());
        let offsets = groups.flat_map(|group| group.offsets());
        offsets.map(|(topic, _, offset)| (topic, offset.0)).collect()
    }
}

fn led_in(leader_epoch: i32) -> Leadership {
    let leader_epoch = LeaderEpoch(leader_epoch);
    Leadership {
        leader_epoch,
        partition_epoch: PartitionEpoch(0),
        isr: vec![ME],
        replicas: vec![ME],
        min_insync_replicas: 1,
    }
}

/// Returns the spec of a topic without partitions.
fn topic(name: &str, id: u8) -> TopicSpec {
    let settings = TopicSettings::default();
    TopicSpec { id: Uuid([id; 16]), name: name.into(), settings, partitions: Vec::new() }
}

fn group_offset(group_id: Arc<str>, offset: Offset) -> GroupOffset {
    let (kind, reader) = (OffsetKind::Committed, Reader::Absent);
    GroupOffset { group_id, topic: OFFSETS.into(), partition: 0, offset, kind, reader }
}

fn commit_of(topic: &str, topic_id: TopicId, offset: Offset) -> CommitOffsets {
    let offset = OffsetToCommit {
        topic: topic.into(),
        topic_id,
        partition: 0,
        offset,
        leader_epoch: LeaderEpoch::NONE,
        metadata: String::new(),
    };
    CommitOffsets {
        group_id: "group".to_owned(),
        generation_id: -1,
        member_id: String::new(),
        group_instance_id: None,
        retention: None,
        unknown_group: ErrorCode::GroupIdNotFound,
        allows_member_epoch: true,
        offsets: vec![offset],
    }
}

#[test]
fn a_reminder_of_an_earlier_release_gets_one_tombstone() {
    let mut test = ShardsTest::new();
    let key = [&10_000_i16.to_be_bytes()[..], &0_i64.to_be_bytes()].concat();
    let reminder = BatchBuilder::new(0).record(0, Some(&key), Some(b"value")).entry();
    let mut reservation = test.shards.context.wal.try_reserve(1 << 10).unwrap().expect("memory");
    test.partition.append(reminder, Acks::Leader, None, &mut reservation).expect("a leader");
    for leader_epoch in [1, 2] {
        test.lead_in(leader_epoch);
        test.apply_metadata();
        test.run_until_idle();
        assert_eq!(test.partition.log().log_end_offset(), Offset(2));
    }
}

/// FindCoordinator responds from the image, which a client may see before the loop is notified.
#[test]
fn a_new_shard_serves_a_client_that_arrives_before_the_loop_is_notified() {
    let mut test = ShardsTest::new();
    test.shards.owned.clear();
    test.shared.published(false);
    let topic_id = test.replicas.topics().named("topic").expect("it is there").id;
    let mut response = test.commit_to("topic", topic_id, 7);
    assert_eq!(response.try_recv(), Err(oneshot::error::TryRecvError::Empty), "not refused");
    test.run_until_idle();
    assert_eq!(test.offsets(), [("topic", 7)]);
}

#[test]
fn a_log_removed_during_a_load_is_an_error_only_if_this_broker_still_leads() {
    for is_led in [true, false] {
        let mut test = ShardsTest::new();
        test.commit("topic", 7);
        test.run_until_idle();
        test.shards.owned.clear();
        test.shared.published(false);
        test.shards.apply_metadata(&test.shared);
        if !is_led {
            test.partition.resign();
        }
        test.shards.context.wal.remove_log(test.partition.id()).expect("an open log");
        let output = tempfile::NamedTempFile::new().expect("a file");
        let writer = output.reopen().expect("a file");
        let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(writer)).finish();
        // While no request waits for a load, the only deadline is that of a retry.
        let has_failed = |shards: &Shards<_>| shards.owned[&0].next_deadline().is_some();
        with_default(subscriber, || test.step_until("the load fails", has_failed));
        let output = std::fs::read_to_string(output.path()).expect("text");
        assert_eq!(output.contains("cannot read this partition"), is_led, "{output}");
    }
}

#[test]
fn offsets_of_a_deleted_topic_are_removed_even_if_the_first_append_fails() {
    let mut test = ShardsTest::new();
    test.commit("gone", 7);
    test.commit("topic", 8);
    test.run_until_idle();
    test.delete("gone", None);
    test.shards.apply_metadata(&test.shared);
    test.shards.advance(&test.shared);
    assert_eq!(test.offsets(), [("topic", 8)], "planned");
    test.force_reload();
    assert_eq!(test.offsets(), [("topic", 8)], "planned again");
}

#[test]
fn a_late_marker_is_still_rejected_after_a_reload_in_the_same_leader_epoch() {
    let mut test = ShardsTest::new();
    let (producer, version) = (ProducerIdAndEpoch::default(), TransactionVersion::V1);
    let at = |offset| CoordinatorPosition { coordinator_epoch: LeaderEpoch(0), offset };
    let commit = commit_of("topic", Uuid([2; 16]), Offset(7));
    let attempt = |verification| {
        let commit = commit.clone();
        GroupRequest::CommitTxnOffsets(CommitTxnOffsets { commit, producer, verification })
    };
    let Ok(GroupResponse::VerificationRequired(guard)) = test.call(attempt(None)) else {
        panic!("a first commit is verified");
    };
    let committed = test.call(attempt(Some(Verification { guard, at: at(Offset(10)), version })));
    assert_eq!(committed, Ok(GroupResponse::CommitOffsets(vec![ErrorCode::None])));

    // Another writer makes the shard's next append fail.
    let foreign = BatchBuilder::new(0).record(0, None, None).entry();
    let mut reservation = test.shards.context.wal.try_reserve(1 << 10).unwrap().expect("memory");
    test.partition.append(foreign, Acks::Leader, None, &mut reservation).expect("a leader");
    assert_eq!(test.call(attempt(None)), Err(ErrorCode::NotCoordinator));
    test.run_until_idle();

    for (prepared_at, code, offsets) in [
        (9, ErrorCode::TransactionCoordinatorFenced, &[][..]),
        (11, ErrorCode::None, &[("topic", 7)]),
    ] {
        let marker = GroupRequest::WriteMarker(MarkerRequest {
            partition: test.partition.id(),
            leader_epoch: LeaderEpoch(0),
            producer,
            result: TransactionResult::Commit,
            version,
            prepared_at: at(Offset(prepared_at)),
        });
        assert_eq!(test.call(marker), Ok(GroupResponse::Marker(code)));
        assert_eq!(test.offsets(), offsets);
    }
}

#[test]
fn a_topic_deletion_is_applied_before_the_offsets_of_the_recreated_topic() {
    let mut test = ShardsTest::new();
    test.commit("topic", 7);
    test.run_until_idle();
    test.delete("topic", Some(9));
    test.commit("topic", 3);
    test.shards.apply_metadata(&test.shared); // the loop handles the notification only now
    test.run_until_idle();
    assert_eq!(test.offsets(), [("topic", 3)]);
    test.commit("topic", 4);
    test.force_reload();
    assert_eq!(test.offsets(), [("topic", 3)]);
}

#[test]
fn a_commit_is_rejected_if_its_topic_was_deleted_after_validation() {
    for again in [None, Some(9)] {
        let mut test = ShardsTest::new();
        let checked = test.replicas.topics().named("topic").expect("it is there").id;
        test.delete("topic", again);
        let mut response = test.commit_to("topic", checked, 7);
        assert_eq!(response.try_recv(), Ok(Err(ErrorCode::CoordinatorNotAvailable)), "{again:?}");
        test.run_until_idle();
        assert_eq!(test.offsets(), []);
    }
}

#[test]
fn a_loaded_shard_removes_the_offsets_of_topics_deleted_before_the_load() {
    let mut test = ShardsTest::new();
    test.commit("gone", 7);
    test.commit("topic", 8);
    test.run_until_idle();
    test.shards.owned.clear(); // simulate a coordinator failover
    test.delete("gone", None);
    test.apply_metadata();
    assert_eq!(test.offsets(), [("topic", 8)]);
    test.shards.owned.clear();
    test.apply_metadata();
    assert_eq!(test.offsets(), [("topic", 8)], "in the log");
}

#[test]
fn a_new_coordinator_deletes_the_offsets_of_a_topic_that_was_created_again_before_it_led() {
    let mut test = ShardsTest::new();
    test.commit("topic", 900);
    test.run_until_idle();
    test.shards.owned.clear();
    test.delete("topic", Some(9));
    test.apply_metadata();
    assert_eq!(test.offsets(), []);
}

#[test]
fn a_broker_with_old_metadata_keeps_the_offsets_of_a_topic_that_it_does_not_know_yet() {
    let mut test = ShardsTest::new();
    test.delete("topic", None);
    test.apply_metadata();
    // Another leader commits an offset for the recreated topic. This broker then leads again in
    // epoch 2, but the publisher has not stored that metadata's topics yet.
    let (reply, _answer) = oneshot::channel();
    let request = GroupRequest::CommitOffsets(commit_of("topic", Uuid([9; 16]), Offset(3)));
    test.shards.handle(ShardRequest { partition: 0, request, user: None, reply: ReplyTo(reply) });
    test.run_until_idle();
    test.shards.owned.clear();
    test.partition.lead(ME, &led_in(2));
    test.shared.published(true);
    test.shards.apply_metadata(&test.shared);
    test.step_until("the shard is lost", |shards| shards.context.metrics.lost.get() > 0);
    test.replicas.apply(vec![topic("topic", 9)], &[], &mut |_| None);
    test.lead_in(2);
    test.apply_metadata();
    assert_eq!(test.offsets(), [("topic", 3)]);
}

#[test]
fn below_the_minimum_isr_a_commit_in_flight_fails_at_once_and_reads_get_the_committed_offset() {
    let mut test = ShardsTest::new();
    test.commit("topic", 7);
    test.run_until_idle();
    test.set_isr(1, 1, &[ME, SILENT]);
    test.run_until_idle();
    let committed_end = test.partition.log().log_end_offset();
    let mut response = test.commit_to("topic", Uuid([2; 16]), 8);
    let partition = Arc::clone(&test.partition);
    test.step_until("it is appended", |_| partition.log().log_end_offset() > committed_end);

    test.set_isr(1, 2, &[ME]);
    assert_eq!(response.try_recv(), Ok(Err(ErrorCode::CoordinatorNotAvailable)));
    assert_eq!(test.fetch_offset(), Some(Offset(7)));

    // The high watermark of a new leader may be below an acknowledged commit.
    test.set_isr(2, 3, &[ME]);
    test.step_until("the shard is loaded", |shards| shards.serving().count() == 1);
    for _ in 0..10 {
        let read = test.call(GroupRequest::Reads(Vec::new()));
        assert_eq!(read, Err(ErrorCode::CoordinatorNotAvailable));
        test.step();
    }

    test.lead_in(3);
    test.apply_metadata();
    assert_eq!(test.fetch_offset(), Some(Offset(8)));
}

#[test]
fn a_record_that_was_planned_in_an_earlier_leader_epoch_does_not_reach_the_log() {
    let mut test = ShardsTest::new();
    let mut response = test.commit_to("topic", Uuid([2; 16]), 7);
    test.lead_in(2);
    test.step_until("it has a response", |shards| {
        !shards.serving().any(ActiveShard::has_uncommitted_records)
    });
    assert_eq!(response.try_recv(), Ok(Err(ErrorCode::NotCoordinator)));
    assert_eq!(test.partition.log().log_end_offset(), Offset(0));
}

#[tokio::test]
async fn a_group_has_no_time_lag_if_all_its_unread_records_were_deleted() {
    /// A clock that is one hour ahead of the records' timestamps.
    struct Later;
    impl Clock for Later {
        fn wall_ms(&self) -> i64 {
            SystemClock::default().wall_ms() + 3_600_000
        }
        fn elapsed(&self) -> Duration {
            Duration::ZERO
        }
    }
    let mut test = ShardsTest::new();
    for offset in 0..3 {
        test.commit("topic", offset); // only to add a record to the offsets topic's log
        test.run_until_idle();
    }
    let (replicas, metrics) = (Arc::clone(&test.replicas), Arc::clone(&test.metrics));
    let meter =
        LagMeter { replicas, cluster: None, clock: Arc::new(Later), metrics, series_max: 1 };
    let group_id: Arc<str> = "group".into();
    let progress = group_offset(group_id, Offset(1));
    let seconds = || {
        let labels = ["group", OFFSETS, "0"];
        test.metrics.lag_seconds.get(labels).expect("a series")
    };
    let cache = meter
        .export(&meter.measure(vec![progress.clone()]).await.lags, &UnreadCache::new(), |_| false)
        .await;
    assert!(seconds() >= 3_600.0, "{}", seconds());
    let waiter = ProduceWaiter { wait: ProduceWait::new(1), slot: 0 };
    test.partition.delete_records(None, waiter).expect("a leader");
    meter.export(&meter.measure(vec![progress]).await.lags, &cache, |_| false).await;
    assert_eq!(seconds(), 0.0);
}

#[tokio::test]
async fn a_record_without_a_timestamp_has_no_age() {
    let mut test = ShardsTest::new();
    test.commit("topic", 0); // only to add a record to the offsets topic's log
    test.run_until_idle();
    let end = || test.partition.offsets(LeaderEpoch::NONE).expect("a leader").high_watermark;
    let (timeless, before) = (BatchBuilder::new(-1).record(-1, None, None).entry(), end());
    let reserved =
        test.shards.context.wal.try_reserve(timeless.memory_bytes()).expect("an open log");
    let mut reservation = reserved.expect("there is room");
    let placed = test.partition.append(timeless, Acks::Leader, None, &mut reservation);
    assert_eq!(placed.expect("a leader").base_offset, before);
    while end() == before {
        std::thread::yield_now();
    }
    let (replicas, metrics) = (Arc::clone(&test.replicas), Arc::clone(&test.metrics));
    let clock = Arc::new(SystemClock::default());
    let meter = LagMeter { replicas, cluster: None, clock, metrics, series_max: 1 };
    let mut cache = UnreadCache::new();
    for (offset, has_age) in [(Offset(0), true), (before, false)] {
        let group_id: Arc<str> = "group".into();
        let progress = group_offset(group_id, offset);
        cache = meter.export(&meter.measure(vec![progress]).await.lags, &cache, |_| false).await;
        let shown = test.metrics.lag_seconds.collect()[0].get_metric().len();
        assert_eq!(shown, usize::from(has_age), "{offset}");
    }
}

#[tokio::test]
async fn markers_and_aborted_records_are_no_lag() {
    let test = ShardsTest::new();
    let (replicas, metrics) = (Arc::clone(&test.replicas), Arc::clone(&test.metrics));
    let clock = Arc::new(SystemClock::default());
    let now_ms = clock.wall_ms();
    let meter = LagMeter { replicas, cluster: None, clock, metrics, series_max: 1 };
    let producer = ProducerIdAndEpoch::default();
    let hours_ago = |hours: i64| now_ms - hours * 3_600_000;
    let record = |hours, bytes| {
        let batch = BatchBuilder::new(hours_ago(hours)).producer(producer.id, producer.epoch, -1);
        batch.transactional().record(hours_ago(hours), None, Some(&vec![7; bytes])).entry()
    };
    let marker = |hours, result| {
        let marker = EndTxnMarker { result, coordinator_epoch: LeaderEpoch(0) };
        marker_batch(producer, marker, hours_ago(hours))
    };
    let mut cache = UnreadCache::new();
    // The group has read the first record and commits the offset after it.
    for (batch, expected_records, expected_hours) in [
        (record(9, 1), 0, 0),
        (marker(8, TransactionResult::Commit), 0, 0),
        (record(7, 100_000), 2, 7),
        (marker(6, TransactionResult::Abort), 0, 0),
        (record(5, 1), 4, 5),
        (marker(4, TransactionResult::Commit), 5, 5),
    ] {
        let reserved =
            test.shards.context.wal.try_reserve(batch.memory_bytes()).expect("an open log");
        let mut reservation = reserved.expect("there is room");
        let wait = ProduceWait::new(1);
        let waiter = Some(ProduceWaiter { wait: Arc::clone(&wait), slot: 0 });
        let (partition, epoch) = (&test.partition, LeaderEpoch(0));
        let appended =
            partition.append_from_coordinator(epoch, batch, Acks::All, waiter, &mut reservation);
        let offset = appended.expect("a leader").base_offset;
        poll_fn(|context| wait.poll(context)).await;
        let group_id = "group".into();
        let progress = group_offset(group_id, Offset(1));
        let lags = meter.measure(vec![progress]).await.lags;
        for (known, is_spilled) in
            [(UnreadCache::new(), false), (cache.clone(), false), (UnreadCache::new(), true)]
        {
            if is_spilled {
                let (spilled, done) = oneshot::channel();
                partition.log().advance_log_start(Offset(0), Box::new(|| _ = spilled.send(())));
                done.await.expect("a checkpoint");
            }
            cache = meter.export(&lags, &known, |_| false).await;
            let labels = ["group", OFFSETS, "0"];
            let records = test.metrics.lag_records.get(labels).expect("a series") as i64;
            let hours = test.metrics.lag_seconds.get(labels).expect("a series") as i64 / 3_600;
            assert_eq!((records, hours), (expected_records, expected_hours), "after {offset}");
        }
    }
    let range = test.partition.stable_range(Offset(1), Offset(6)).expect("no damage");
    assert_eq!((range.aborts.len(), range.abort_files.len()), (0, 1), "the abort is in a file");
}

/// Clients may commit any offset, even one below the log start or beyond the log end.
#[tokio::test]
async fn lag_is_reported_for_any_committed_offset() {
    let test = ShardsTest::new();
    let (replicas, metrics) = (Arc::clone(&test.replicas), Arc::clone(&test.metrics));
    let clock = Arc::new(SystemClock::default());
    let meter = LagMeter { replicas, cluster: None, clock, metrics, series_max: 3 };
    let progress = [i64::MIN, 0, i64::MAX]
        .map(|offset| group_offset(offset.to_string().into(), Offset(offset)));
    meter
        .export(&meter.measure(progress.to_vec()).await.lags, &UnreadCache::new(), |_| false)
        .await;
    let records = |group: i64| {
        let labels = [&*group.to_string(), OFFSETS, "0"];
        test.metrics.lag_records.get(labels).expect("a series") as i64
    };
    assert_eq!([i64::MIN, 0, i64::MAX].map(records), [i64::MAX, 0, 0]);
}

#[test]
fn a_groups_size_is_limited_by_the_offsets_topics_max_message_bytes() {
    let mut test = ShardsTest::new();
    let cases = [(1 << 20, true), (64 << 10, false), (1 << 20, true)];
    for (member, (max_message_bytes, is_accepted)) in (0..).zip(cases) {
        let settings = TopicSettings { max_message_bytes, ..TopicSettings::default() };
        let partitions = vec![Role::Leader(led_in(0))];
        let offsets = TopicSpec { partitions, settings, ..topic(OFFSETS, 1) };
        test.replicas.apply(vec![offsets], &[], &mut |_| None);
        test.apply_metadata();
        let (reply, mut response) = oneshot::channel();
        let request = GroupRequest::Join(join_of(member, vec![7; 100 << 10]));
        let shard_request =
            ShardRequest { partition: 0, request, user: None, reply: ReplyTo(reply) };
        test.shards.handle_all(&test.shared, [shard_request]);
        let rejected = matches!(
            response.try_recv(),
            Ok(Ok(GroupResponse::Join(joined))) if joined.error_code == ErrorCode::InvalidRequest
        );
        assert_eq!(rejected, !is_accepted, "{max_message_bytes}");
    }
}

fn join_of(member: u8, metadata: Vec<u8>) -> JoinGroup {
    JoinGroup {
        group_id: "group".into(),
        member_id: String::new(),
        group_instance_id: None,
        client_id: "client".into(),
        client_host: "/127.0.0.1".into(),
        new_member: Uuid([member; 16]),
        session_timeout: Duration::from_secs(10),
        rebalance_timeout: Duration::from_secs(10),
        protocol_type: "consumer".into(),
        protocols: vec![("range".into(), metadata.into())],
        requires_known_member_id: false,
        supports_skipping_assignment: true,
        hides_kept_partitions: false,
        reason: None,
    }
}
