//! One shard over a real log, stepped by hand: what it is told of topics that were deleted.

use std::task::Waker;

use prometheus::{Registry, core::Collector as _};
use tidelog_coordinator::{
    GroupRequest, GroupResponse, GroupSettings, GroupShard,
    request::{CommitOffsets, JoinGroup, OffsetToCommit},
};
use tidelog_journal::env::mem::MemFileSystem;
use tidelog_protocol::batch_builder::BatchBuilder;
use tidelog_types::{
    Acks, BrokerId, Offset, PartitionEpoch, TopicId, Uuid, topic_settings::TopicSettings,
};
use tidelog_wal::{WalConfig, WalMetrics};
use tokio::sync::oneshot;
use tracing::subscriber::with_default;

use super::*;
use crate::{
    common::clock::SystemClock,
    coordinator::{
        group::lag::{Known, LagMeter, Progress},
        runtime::commands::{Asked, ReplyTo},
    },
    metrics::{BrokerMetrics, groups::GroupMetrics},
    partition::{
        Leadership,
        purgatory::{ProduceWait, ProduceWaiter},
        replica_manager::{Role, TopicSpec},
    },
};

const ME: BrokerId = BrokerId(1);
const OFFSETS: &str = GroupShard::TOPIC;

/// How long anything may take before a test fails.
const PATIENCE: Duration = Duration::from_secs(20);

/// The loop's state with the only partition of the offsets topic, and what metadata tells it.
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
        let mut config = WalConfig::new("/data");
        (config.file_bytes, config.first_file_bytes) = (1 << 20, 1 << 20);
        let (wal, _) = Wal::open(config, Arc::new(MemFileSystem::new()), metrics).expect("a log");
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::default());
        let metrics = Arc::new(BrokerMetrics::register(&registry).expect("new names"));
        let replicas =
            ReplicaManager::new(ME, wal.clone(), Arc::clone(&clock), Arc::clone(&metrics));
        let offsets = TopicSpec { partitions: vec![Role::Leads(led_in(0))], ..topic(OFFSETS, 1) };
        let topics = vec![offsets, topic("topic", 2), topic("gone", 3)];
        replicas.apply(topics, &[], &mut |_| None);
        let partition =
            replicas.topics().named(OFFSETS).and_then(|topic| topic.partition(0).cloned());
        let replicas = Arc::new(replicas);
        let shards = Shards {
            owned: BTreeMap::new(),
            settings: GroupSettings::default(),
            memory: Memory { bytes_max: 1 << 20, held_bytes: 0 },
            replicas: Arc::clone(&replicas),
            wal,
            clock,
            metrics: Arc::clone(&metrics.coordinator.runtime),
            reporter: Arc::new(|_| {}),
            is_behind: false,
            not_before: Duration::ZERO,
        };
        let partition = partition.expect("led here");
        let shared = CoordinatorMailbox::default();
        let metrics = Arc::clone(&metrics.coordinator);
        let mut test = ShardsTest { shards, shared, replicas, partition, metrics };
        test.follow();
        test
    }

    /// Has the loop look at what metadata says.
    fn follow(&mut self) {
        self.shared.published(false);
        self.shards.follow(&self.shared);
        self.settle();
    }

    /// The topic goes, and its shards hear of it; with an id, another one takes its name.
    fn delete(&mut self, name: &str, again: Option<u8>) {
        let id = self.replicas.topics().named(name).expect("it is there").id;
        let specs = again.map(|id| topic(name, id));
        self.replicas.apply(specs.into_iter().collect(), &[id], &mut |_| None);
        self.shared.published(true);
    }

    /// Has an offset committed; whether it is safe is for [`ShardsTest::settle`] to see.
    fn commit(&mut self, topic: &str, offset: i64) {
        let topic_id = self.replicas.topics().named(topic).expect("it is there").id;
        self.commit_to(topic, topic_id, offset);
    }

    /// The same for the topic as a client's request found it, with the answer.
    fn commit_to(&mut self, topic: &str, topic_id: TopicId, offset: i64) -> Asked<GroupResponse> {
        let (reply, answer) = oneshot::channel();
        let request = GroupRequest::CommitOffsets(commit_of(topic, topic_id, Offset(offset)));
        let ask = Ask { partition: 0, request, reply: ReplyTo(reply) };
        self.shards.ask_all(&self.shared, [ask]);
        answer
    }

    /// The log refuses what was planned, so that the shard is loaded again.
    fn lose(&mut self) {
        let lost = self.shards.metrics.lost.get();
        self.partition.resign();
        self.step_until("the shard is lost", |shards| shards.metrics.lost.get() > lost);
        self.lead_in(1);
        self.follow();
    }

    /// Metadata makes this broker the leader in another epoch. The loop is not notified.
    fn lead_in(&self, leader_epoch: i32) {
        let partitions = vec![Role::Leads(led_in(leader_epoch))];
        let offsets = TopicSpec { partitions, ..topic(OFFSETS, 1) };
        self.replicas.apply(vec![offsets], &[], &mut |_| None);
    }

    /// Moves on until everything that was planned is safe.
    fn settle(&mut self) {
        let is_quiet = |serving: &Serving<_>| !serving.is_busy();
        self.step_until("all is safe", |shards| shards.serving().any(is_quiet));
    }

    fn step_until(&mut self, what: &str, holds: impl Fn(&Shards<GroupShard>) -> bool) {
        let deadline = self.shards.now().elapsed + PATIENCE;
        while !holds(&self.shards) {
            assert!(self.shards.now().elapsed < deadline, "not in {PATIENCE:?}: {what}");
            let _ = self.shards.poll(&mut Context::from_waker(Waker::noop()));
            self.shards.advance();
        }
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

/// A topic whose partitions do not matter here.
fn topic(name: &str, id: u8) -> TopicSpec {
    let settings = TopicSettings::default();
    TopicSpec { id: Uuid([id; 16]), name: name.into(), settings, partitions: Vec::new() }
}

fn commit_of(topic: &str, topic_id: TopicId, offset: Offset) -> CommitOffsets {
    let offset = OffsetToCommit {
        topic: topic.to_owned(),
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
        offsets: vec![offset],
    }
}

/// FindCoordinator answers from the image, which a client may see before the loop hears its bell.
#[test]
fn a_new_shard_answers_whoever_was_sent_to_it_before_the_bell_was_heard() {
    let mut test = ShardsTest::new();
    test.shards.owned.clear();
    test.shared.published(false);
    let topic_id = test.replicas.topics().named("topic").expect("it is there").id;
    let mut answer = test.commit_to("topic", topic_id, 7);
    assert_eq!(answer.try_recv(), Err(oneshot::error::TryRecvError::Empty), "not refused");
    test.settle();
    assert_eq!(test.offsets(), [("topic", 7)]);
}

#[test]
fn a_log_that_goes_while_it_is_loaded_is_an_error_only_if_this_broker_still_leads() {
    for is_led in [true, false] {
        let mut test = ShardsTest::new();
        test.commit("topic", 7);
        test.settle();
        test.shards.owned.clear();
        test.shared.published(false);
        test.shards.follow(&test.shared);
        if !is_led {
            test.partition.resign();
        }
        test.shards.wal.remove_log(test.partition.id()).expect("an open log");
        let said = tempfile::NamedTempFile::new().expect("a file");
        let writer = said.reopen().expect("a file");
        let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(writer)).finish();
        let has_failed = |shards: &Shards<_>| matches!(shards.owned[&0].phase, Phase::Failed(_));
        with_default(subscriber, || test.step_until("the load fails", has_failed));
        let said = std::fs::read_to_string(said.path()).expect("text");
        assert_eq!(said.contains("cannot read this partition"), is_led, "{said}");
    }
}

#[test]
fn a_deleted_topic_is_forgotten_though_the_log_refused_that_at_first() {
    let mut test = ShardsTest::new();
    test.commit("gone", 7);
    test.commit("topic", 8);
    test.settle();
    test.delete("gone", None);
    test.shards.follow(&test.shared);
    test.shards.advance();
    assert_eq!(test.offsets(), [("topic", 8)], "planned");
    test.lose();
    assert_eq!(test.offsets(), [("topic", 8)], "planned again");
}

#[test]
fn a_deletion_comes_before_the_offsets_of_a_topic_that_is_there_again_and_never_after() {
    let mut test = ShardsTest::new();
    test.commit("topic", 7);
    test.settle();
    test.delete("topic", Some(9));
    test.commit("topic", 3);
    test.shards.follow(&test.shared); // the bell is heard only now
    test.settle();
    assert_eq!(test.offsets(), [("topic", 3)]);
    test.commit("topic", 4);
    test.lose();
    assert_eq!(test.offsets(), [("topic", 3)]);
}

#[test]
fn a_commit_is_refused_whose_topic_has_gone_since_it_was_checked() {
    for again in [None, Some(9)] {
        let mut test = ShardsTest::new();
        let checked = test.replicas.topics().named("topic").expect("it is there").id;
        test.delete("topic", again);
        let mut answer = test.commit_to("topic", checked, 7);
        assert_eq!(answer.try_recv(), Ok(Err(ErrorCode::CoordinatorNotAvailable)), "{again:?}");
        test.settle();
        assert_eq!(test.offsets(), []);
    }
}

#[test]
fn a_shard_that_is_loaded_forgets_what_was_deleted_before_and_is_not_there_again() {
    let mut test = ShardsTest::new();
    test.commit("gone", 7);
    test.commit("topic", 8);
    test.settle();
    test.shards.owned.clear(); // the broker ends, and another one takes over
    test.delete("gone", None);
    test.follow();
    assert_eq!(test.offsets(), [("topic", 8)]);
    test.shards.owned.clear();
    test.follow();
    assert_eq!(test.offsets(), [("topic", 8)], "in the log");
}

#[test]
fn a_new_coordinator_deletes_the_offsets_of_a_topic_that_was_created_again_before_it_led() {
    let mut test = ShardsTest::new();
    test.commit("topic", 900);
    test.settle();
    test.shards.owned.clear();
    test.delete("topic", Some(9));
    test.follow();
    assert_eq!(test.offsets(), []);
}

#[test]
fn a_broker_with_old_metadata_keeps_the_offsets_of_a_topic_that_it_does_not_know_yet() {
    let mut test = ShardsTest::new();
    test.delete("topic", None);
    test.follow();
    // Another leader commits for the topic's successor. The partition is back in epoch 2, but the
    // publisher has not stored the topics of that metadata yet.
    let (reply, _answer) = oneshot::channel();
    let request = GroupRequest::CommitOffsets(commit_of("topic", Uuid([9; 16]), Offset(3)));
    test.shards.ask(Ask { partition: 0, request, reply: ReplyTo(reply) });
    test.settle();
    test.shards.owned.clear();
    test.partition.lead(ME, &led_in(2));
    test.shared.published(true);
    test.shards.follow(&test.shared);
    test.step_until("the shard is lost", |shards| shards.metrics.lost.get() > 0);
    test.replicas.apply(vec![topic("topic", 9)], &[], &mut |_| None);
    test.lead_in(2);
    test.follow();
    assert_eq!(test.offsets(), [("topic", 3)]);
}

#[test]
fn a_record_that_was_planned_in_an_earlier_leader_epoch_does_not_reach_the_log() {
    let mut test = ShardsTest::new();
    let mut answer = test.commit_to("topic", Uuid([2; 16]), 7);
    test.lead_in(2);
    test.step_until("it has a response", |shards| !shards.serving().any(Serving::is_busy));
    assert_eq!(answer.try_recv(), Ok(Err(ErrorCode::NotCoordinator)));
    assert_eq!(test.partition.log().log_end_offset(), Offset(0));
}

#[tokio::test]
async fn a_group_does_not_lag_where_all_that_it_lacked_was_deleted() {
    /// An hour after all that was written.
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
        test.commit("topic", offset); // any log will do: this one has a record of each now
        test.settle();
    }
    let (replicas, metrics) = (Arc::clone(&test.replicas), Arc::clone(&test.metrics));
    let meter =
        LagMeter { replicas, cluster: None, clock: Arc::new(Later), metrics, series_max: 1 };
    let group_id: Arc<str> = "group".into();
    let progress = Progress { group_id, topic: OFFSETS.into(), partition: 0, offset: Offset(1) };
    let seconds = || {
        let labels = ["group", OFFSETS, "0"];
        test.metrics.lag_seconds.with_label_values(&labels).get()
    };
    let known = meter.show(&meter.lags(vec![progress.clone()]).await, &Known::new()).await;
    assert!(seconds() >= 3_600.0, "{}", seconds());
    let nobody = ProduceWaiter { wait: ProduceWait::new(1), slot: 0 };
    test.partition.delete_records(None, nobody).expect("a leader");
    meter.show(&meter.lags(vec![progress]).await, &known).await;
    assert_eq!(seconds(), 0.0);
}

#[tokio::test]
async fn a_record_without_a_time_has_no_age() {
    let mut test = ShardsTest::new();
    test.commit("topic", 0); // any log will do: this one has a record now
    test.settle();
    let end = || test.partition.view(LeaderEpoch::NONE).expect("a leader").high_watermark;
    let (timeless, before) = (BatchBuilder::new(-1).record(-1, None, None).entry(), end());
    let reserved = test.shards.wal.try_reserve(timeless.memory_bytes()).expect("an open log");
    let mut reservation = reserved.expect("there is room");
    let placed = test.partition.append(timeless, Acks::Leader, None, &mut reservation);
    assert_eq!(placed.expect("a leader").base_offset, before);
    while end() == before {
        std::thread::yield_now();
    }
    let (replicas, metrics) = (Arc::clone(&test.replicas), Arc::clone(&test.metrics));
    let clock = Arc::new(SystemClock::default());
    let meter = LagMeter { replicas, cluster: None, clock, metrics, series_max: 1 };
    let mut known = Known::new();
    for (offset, has_age) in [(Offset(0), true), (before, false)] {
        let group_id: Arc<str> = "group".into();
        let progress = Progress { group_id, topic: OFFSETS.into(), partition: 0, offset };
        known = meter.show(&meter.lags(vec![progress]).await, &known).await;
        let shown = test.metrics.lag_seconds.collect()[0].get_metric().len();
        assert_eq!(shown, usize::from(has_age), "{offset}");
    }
}

/// Clients may commit any number, before the log's start and behind its end.
#[tokio::test]
async fn lags_of_any_committed_offset_can_be_told() {
    let test = ShardsTest::new();
    let (replicas, metrics) = (Arc::clone(&test.replicas), Arc::clone(&test.metrics));
    let clock = Arc::new(SystemClock::default());
    let meter = LagMeter { replicas, cluster: None, clock, metrics, series_max: 3 };
    let progress = [i64::MIN, 0, i64::MAX].map(|offset| Progress {
        group_id: offset.to_string().into(),
        topic: OFFSETS.into(),
        partition: 0,
        offset: Offset(offset),
    });
    meter.show(&meter.lags(progress.to_vec()).await, &Known::new()).await;
    let records = |group: i64| {
        let labels = [&*group.to_string(), OFFSETS, "0"];
        test.metrics.lag_records.with_label_values(&labels).get()
    };
    assert_eq!([i64::MIN, 0, i64::MAX].map(records), [i64::MAX, 0, 0]);
}

#[test]
fn a_group_may_be_as_large_as_the_offsets_topic_takes_records() {
    let mut test = ShardsTest::new();
    let cases = [(1 << 20, true), (64 << 10, false), (1 << 20, true)];
    for (member, (max_message_bytes, is_taken)) in (0..).zip(cases) {
        let settings = TopicSettings { max_message_bytes, ..TopicSettings::default() };
        let partitions = vec![Role::Leads(led_in(0))];
        let offsets = TopicSpec { partitions, settings, ..topic(OFFSETS, 1) };
        test.replicas.apply(vec![offsets], &[], &mut |_| None);
        test.follow();
        let (reply, mut answer) = oneshot::channel();
        let request = GroupRequest::Join(join_of(member, vec![7; 100 << 10]));
        let ask = Ask { partition: 0, request, reply: ReplyTo(reply) };
        test.shards.ask_all(&test.shared, [ask]);
        let refused = matches!(
            answer.try_recv(),
            Ok(Ok(GroupResponse::Join(joined))) if joined.error_code == ErrorCode::InvalidRequest
        );
        assert_eq!(refused, !is_taken, "{max_message_bytes}");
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
        reason: None,
    }
}
