//! Tests of a leader serving a follower's fetches, without a network.

mod distant_nodes;
mod idle_partitions;
mod scripted_peers;
mod silent_followers;

use std::{
    pin::pin,
    task::{Context, Poll, Waker},
    time::Instant,
};

use prometheus::Registry;
use tidelog_journal::env::mem::MemFileSystem;
use tidelog_peers::Response;
use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_types::{
    Acks, ErrorCode, LeaderEpoch, Offset, PartitionEpoch, TopicIdPartition, Uuid,
    replication_messages::{
        DurableOffsets, FetchOutcome, FetchPosition, FetchRecords, FetchedPartition,
    },
    topic_settings::TopicSettings,
};
use tidelog_wal::{Recovered, SteppedWal, WalConfig, WalMetrics};

use super::*;
use crate::{
    common::clock::SystemClock,
    partition::{
        ApplyOutcome, LOCKS_TAKEN, Leadership, Partition,
        replica_manager::{LeaderAndEpoch, Role, TopicSpec},
    },
};

const LEADER: BrokerId = BrokerId(1);
const FOLLOWER: BrokerId = BrokerId(2);
const TOPIC: Uuid = Uuid([7; 16]);
const BROKER_EPOCH: BrokerEpoch = BrokerEpoch(5);
/// A fetch wait, in milliseconds, that no test should reach.
const LONG_WAIT_MS: u32 = 10_000;

/// A test broker's WAL and partitions.
struct Node {
    wal: Wal,
    wal_metrics: WalMetrics,
    replicas: Arc<ReplicaManager>,
    metrics: Arc<BrokerMetrics>,
    clock: Arc<dyn Clock>,
}

impl Node {
    /// Creates a broker with one topic, and the same role in each of its partitions.
    fn new(me: BrokerId, partitions: usize, role: &Role) -> Node {
        Node::open(&MemFileSystem::new(), me, partitions, role)
    }

    /// Like `new`, on a disk that may already hold data.
    fn open(disk: &MemFileSystem, me: BrokerId, partitions: usize, role: &Role) -> Node {
        Node::with_wal(me, partitions, role, |config, metrics| {
            Wal::open(config, Arc::new(disk.clone()), metrics).expect("a healthy disk")
        })
    }

    fn with_wal(
        me: BrokerId,
        partitions: usize,
        role: &Role,
        open: impl FnOnce(WalConfig, WalMetrics) -> (Wal, Recovered),
    ) -> Node {
        let registry = Registry::new();
        let wal_metrics = WalMetrics::register(&registry).expect("new names");
        let mut config = WalConfig::new("/data");
        (config.file_bytes, config.first_file_bytes) = (1 << 20, 1 << 20);
        let (wal, recovered) = open(config, wal_metrics.clone());
        let metrics = Arc::new(BrokerMetrics::register(&registry).expect("new names"));
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::default());
        let replicas =
            ReplicaManager::new(me, wal.clone(), Arc::clone(&clock), Arc::clone(&metrics));
        let mut recovered = recovered.partitions;
        replicas.apply(vec![topic(partitions, role, &[])], &[], &mut |id| {
            let index = recovered.iter().position(|found| found.id == id)?;
            Some(recovered.swap_remove(index))
        });
        Node { wal, wal_metrics, replicas: Arc::new(replicas), metrics, clock }
    }

    fn leader(partitions: usize) -> Node {
        Node::leader_on(&MemFileSystem::new(), partitions)
    }

    fn leader_on(disk: &MemFileSystem, partitions: usize) -> Node {
        Node::open(disk, LEADER, partitions, &Node::leading())
    }

    fn leading() -> Role {
        Role::Leader(Leadership {
            leader_epoch: LeaderEpoch(3),
            partition_epoch: PartitionEpoch(0),
            isr: vec![LEADER, FOLLOWER],
            replicas: vec![LEADER, FOLLOWER],
            min_insync_replicas: 2,
        })
    }

    fn follower(partitions: usize) -> Node {
        Node::follower_on(&MemFileSystem::new(), partitions)
    }

    fn follower_on(disk: &MemFileSystem, partitions: usize) -> Node {
        let following = LeaderAndEpoch { leader: LEADER, leader_epoch: LeaderEpoch(3) };
        Node::open(disk, FOLLOWER, partitions, &Role::Follower(following))
    }

    fn followers(&self) -> FollowerService {
        self.followers_with_image(MetadataImage::default())
    }

    /// Returns the leader's service for followers, with this metadata image.
    fn followers_with_image(&self, image: MetadataImage) -> FollowerService {
        let (replicas, metrics) = (Arc::clone(&self.replicas), Arc::clone(&self.metrics));
        let (image, clock) = (ArcSwap::from_pointee(image), Arc::clone(&self.clock));
        FollowerService::new(replicas, Arc::default(), metrics, Arc::new(image), clock)
    }

    fn partition(&self, index: usize) -> Arc<Partition> {
        let topics = self.replicas.topics();
        let topic = topics.with_id(TOPIC).expect("there is one");
        Arc::clone(topic.local_partitions().nth(index).expect("a partition"))
    }

    /// Appends one record of so many bytes, and waits until the replica knows that it is on disk.
    fn append(&self, partition: usize, bytes: usize) {
        let value = vec![b'x'; bytes];
        let entry = BatchBuilder::new(0).record(0, None, Some(&value)).entry();
        let reserved = self.wal.try_reserve(entry.memory_bytes()).expect("an open log");
        let partition = self.partition(partition);
        let mut reservation = reserved.expect("there is room");
        partition.append(entry, Acks::None, None, &mut reservation).expect("a leader");
        let locks_taken = LOCKS_TAKEN.get();
        while !partition.has_synced_all() {
            std::thread::yield_now();
        }
        LOCKS_TAKEN.set(locks_taken); // the number of polls varies
    }

    fn wait_until_durable(&self, partition: &Partition) {
        while partition.log().durable_end_offset() < partition.log().log_end_offset() {
            std::thread::yield_now();
        }
    }

    /// Applies a leader's response to this follower's partition.
    fn apply(&self, fetched: FetchedPartition) -> ApplyOutcome {
        let partition = self.partition(usize::try_from(fetched.id.partition).expect("a number"));
        let reserved = self.wal.try_reserve(fetched.bytes() as u64).expect("an open log");
        partition
            .apply_fetch(fetched, &mut reserved.expect("there is room"))
            .expect("a valid response")
    }
}

/// Returns the spec of a topic in which this broker has the same role in every partition.
fn topic(partitions: usize, role: &Role, settings: &[(&str, &str)]) -> TopicSpec {
    let settings = TopicSettings::default().with_overrides(settings.iter().copied());
    TopicSpec {
        id: TOPIC,
        name: "topic".into(),
        settings: settings.expect("valid settings"),
        partitions: vec![role.clone(); partitions],
    }
}

fn id(partition: i32) -> TopicIdPartition {
    TopicIdPartition { topic_id: TOPIC, partition }
}

/// Returns a session's first request, which fetches these partitions from offset 0.
fn first(partitions: i32, wait_ms: u32) -> FetchRecords {
    let position = |partition| FetchPosition {
        id: id(partition),
        leader_epoch: LeaderEpoch(3),
        fetch_offset: Offset::ZERO,
        last_fetched_epoch: LeaderEpoch::NONE,
    };
    FetchRecords {
        broker_epoch: BROKER_EPOCH,
        session: 77,
        number: 0,
        positions: (0..partitions).map(position).collect(),
        removed: Vec::new(),
        bytes_max: 1 << 20,
        wait_ms,
        pipeline: Default::default(),
    }
}

fn next(number: u64, wait_ms: u32) -> FetchRecords {
    FetchRecords { number, positions: Vec::new(), ..first(0, wait_ms) }
}

fn fetched(response: Response) -> Vec<FetchedPartition> {
    match response {
        Response::Fetched(fetched) => fetched,
        other => panic!("{other:?}"),
    }
}

/// Returns the partitions that have records in a response, with their byte counts.
fn records(fetched: &[FetchedPartition]) -> Vec<(i32, usize)> {
    let with_records = fetched.iter().filter(|fetched| fetched.bytes() > 0);
    with_records.map(|fetched| (fetched.id.partition, fetched.bytes())).collect()
}

#[tokio::test]
async fn disk_reads_for_a_follower_start_together_and_delay_no_record_in_memory() {
    let disk = MemFileSystem::new();
    let leader = Node::leader_on(&disk, 6);
    (0..5).for_each(|partition| leader.append(partition, 300_000));
    leader.wal.flush_and_close().expect("a healthy disk");
    drop(leader);
    let mut stepped = None;
    let leader = Node::with_wal(LEADER, 6, &Node::leading(), |config, metrics| {
        let (wal, recovered) = SteppedWal::open(config, Arc::new(disk), metrics).unwrap();
        (stepped.insert(wal).wal().clone(), recovered)
    });
    let (mut stepped, followers) = (stepped.unwrap(), leader.followers());
    let append = |partition| {
        let entry = BatchBuilder::new(0).record(0, None, None).entry();
        let mut reservation = leader.wal.try_reserve(entry.memory_bytes()).unwrap().unwrap();
        leader.partition(partition).append(entry, Acks::Leader, None, &mut reservation).unwrap();
    };
    let fetch = async |request| {
        let found = records(&fetched(followers.fetch(FOLLOWER, request).await));
        Vec::from_iter(found.into_iter().map(|(partition, _)| partition))
    };
    append(5);
    assert_eq!(fetch(first(6, LONG_WAIT_MS)).await, [5]);
    [0, 5].into_iter().for_each(append);
    assert_eq!(fetch(next(1, LONG_WAIT_MS)).await, [5]);
    stepped.run_reader();
    assert_eq!(leader.wal_metrics.cold_reads.get(), 4, "a mebibyte is in flight");
    assert_eq!(fetch(next(2, 0)).await, [0, 1, 2]);
    assert_eq!(fetch(next(3, 0)).await, [3, 0], "with the record that arrived during its read");
    let (mut last, task) =
        (pin!(fetch(next(4, LONG_WAIT_MS))), &mut Context::from_waker(Waker::noop()));
    let early = last.as_mut().poll(task);
    stepped.run_reader();
    assert_eq!((early, last.poll(task)), (Poll::Pending, Poll::Ready(vec![4])));
}

#[tokio::test]
async fn a_record_is_acknowledged_once_the_follower_has_it_on_disk() {
    let (leader, follower) = (Node::leader(1), Node::follower(1));
    let followers = leader.followers();
    leader.append(0, 10);
    let high_watermark =
        || leader.partition(0).offsets(LeaderEpoch::NONE).expect("leads").high_watermark;
    for response in fetched(followers.fetch(FOLLOWER, first(1, LONG_WAIT_MS)).await) {
        assert_eq!(follower.apply(response), ApplyOutcome::Appended);
    }
    assert_eq!(high_watermark(), Offset::ZERO, "it was received, and no more is known");
    let copy = follower.partition(0);
    follower.wait_until_durable(&copy);
    let held = loop {
        match copy.durable_offsets() {
            Some(held) if held.durable_end_offset == Offset(1) => break held,
            _ => std::thread::yield_now(),
        }
    };
    assert_eq!(
        followers.on_durable_offsets(FOLLOWER, BROKER_EPOCH, &[held]),
        Response::DurableOffsets(vec![Ok(Offset(1))])
    );
    assert_eq!(high_watermark(), Offset(1));
    // The next response has the new high watermark, although it has no records.
    let response = fetched(followers.fetch(FOLLOWER, next(1, LONG_WAIT_MS)).await);
    let FetchOutcome::Records { high_watermark, ref batches, .. } = response[0].outcome else {
        panic!("{response:?}")
    };
    assert_eq!((response.len(), high_watermark, batches.len()), (1, Offset(1), 0));
}

#[test]
fn a_follower_out_of_range_resumes_at_the_leaders_log_start() {
    let follower = Node::follower(1);
    for (start, end, expected) in [(0, 5, 0), (7, 9, 7)] {
        let (log_start_offset, log_end_offset) = (Offset(start), Offset(end));
        let outcome = FetchOutcome::OutOfRange { log_start_offset, log_end_offset };
        let leader_epoch = LeaderEpoch(3);
        match follower.apply(FetchedPartition { id: id(0), leader_epoch, outcome }) {
            ApplyOutcome::FetchFrom(position) => {
                assert_eq!(position.fetch_offset, Offset(expected))
            }
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn an_append_ends_the_wait_of_a_fetch() {
    let leader = Node::leader(2);
    let followers = leader.followers();
    let joined = fetched(followers.fetch(FOLLOWER, first(2, LONG_WAIT_MS)).await);
    assert_eq!((joined.len(), records(&joined)), (2, vec![]), "both are at their end");
    let (response, ()) = tokio::join!(followers.fetch(FOLLOWER, next(1, LONG_WAIT_MS)), async {
        tokio::task::yield_now().await; // let the fetch start waiting
        leader.append(1, 10);
    });
    assert_eq!(records(&fetched(response)).iter().map(|r| r.0).collect::<Vec<_>>(), [1]);
}

#[tokio::test]
async fn the_next_request_ends_the_wait_of_the_one_before() {
    let leader = Node::leader(1);
    let followers = leader.followers();
    let began = Instant::now();
    fetched(followers.fetch(FOLLOWER, first(1, LONG_WAIT_MS)).await);
    let (before, after) = tokio::join!(
        followers.fetch(FOLLOWER, next(1, LONG_WAIT_MS)),
        followers.fetch(FOLLOWER, next(2, 1)),
    );
    assert_eq!((fetched(before), fetched(after)), (vec![], vec![]));
    assert!(
        began.elapsed() < Duration::from_millis(LONG_WAIT_MS.into()),
        "nobody waited to the end"
    );
}

#[tokio::test]
async fn a_request_of_an_ended_session_is_rejected() {
    let leader = Node::leader(1);
    let followers = leader.followers();
    fetched(followers.fetch(FOLLOWER, first(1, LONG_WAIT_MS)).await);
    let other = FetchRecords { session: 78, ..next(1, LONG_WAIT_MS) };
    let repeated = FetchRecords { session: 77, ..first(1, LONG_WAIT_MS) };
    fetched(followers.fetch(FOLLOWER, repeated).await);
    fetched(followers.fetch(FOLLOWER, next(1, 1)).await);
    for request in [other, next(1, LONG_WAIT_MS)] {
        let refused = followers.fetch(FOLLOWER, request).await;
        let code = ErrorCode::FetchSessionIdNotFound;
        assert!(
            matches!(refused, Response::Rejected { code: found, .. } if found == code),
            "{refused:?}"
        );
    }
}

#[tokio::test]
async fn partitions_take_turns_if_a_response_is_too_small_for_all() {
    let leader = Node::leader(3);
    (0..3).for_each(|partition| leader.append(partition, 1000));
    (0..3).for_each(|partition| leader.append(partition, 1000));
    let followers = leader.followers();
    let mut order = Vec::new();
    for number in 0..6 {
        let request = if number == 0 { first(3, LONG_WAIT_MS) } else { next(number, LONG_WAIT_MS) };
        let response = followers.fetch(FOLLOWER, FetchRecords { bytes_max: 500, ..request }).await;
        order.extend(records(&fetched(response)).into_iter().map(|(partition, _)| partition));
    }
    assert_eq!(order, [0, 1, 2, 0, 1, 2]);
}

#[tokio::test]
async fn in_sync_partitions_go_first_and_catching_up_waits_for_the_followers_disk() {
    const BATCH_BYTES: usize = 300 << 10;
    let leads = |isr: &[BrokerId]| {
        Role::Leader(Leadership {
            leader_epoch: LeaderEpoch(3),
            partition_epoch: PartitionEpoch(0),
            isr: isr.to_vec(),
            replicas: vec![LEADER, FOLLOWER],
            min_insync_replicas: 1,
        })
    };
    let leader = Node::new(LEADER, 1, &leads(&[LEADER]));
    let partitions = vec![leads(&[LEADER]), leads(&[LEADER, FOLLOWER])];
    let spec = TopicSpec { partitions, ..topic(0, &leads(&[LEADER]), &[]) };
    leader.replicas.apply(vec![spec], &[], &mut |_| None);
    (0..3).for_each(|_| leader.append(0, BATCH_BYTES));
    let followers = leader.followers();
    let served = async |request| {
        leader.append(1, 10);
        let response = fetched(followers.fetch(FOLLOWER, request).await);
        Vec::from_iter(records(&response).into_iter().map(|(partition, _)| partition))
    };
    assert_eq!(served(first(2, LONG_WAIT_MS)).await, [1, 0]);
    assert_eq!(served(next(1, LONG_WAIT_MS)).await, [1], "the follower has synced nothing of 0");
    let held = DurableOffsets {
        id: id(0),
        leader_epoch: LeaderEpoch(3),
        durable_end_offset: Offset(1),
        log_start_offset: Offset::ZERO,
        is_damaged: false,
    };
    followers.on_durable_offsets(FOLLOWER, BROKER_EPOCH, &[held]);
    assert_eq!(served(next(2, LONG_WAIT_MS)).await[..2], [1, 0]);
}

#[tokio::test]
async fn a_leader_throttles_only_listed_replicas_that_are_out_of_sync() {
    let role = Role::Leader(Leadership {
        leader_epoch: LeaderEpoch(3),
        partition_epoch: PartitionEpoch(0),
        isr: vec![LEADER],
        replicas: vec![LEADER, FOLLOWER],
        min_insync_replicas: 1,
    });
    let leader = Node::new(LEADER, 5, &role);
    let named = [("leader.replication.throttled.replicas", "0:2,1:2,2:3,4:1")];
    leader.replicas.apply(vec![topic(5, &role, &named)], &[], &mut |_| None);
    leader.replicas.throttles().leader.set(1);
    let alone = [LEADER];
    let isrs = [&alone[..], &[LEADER, FOLLOWER], &alone, &alone, &alone];
    let followers = leader.followers_with_image(scripted_peers::image_of(3, &isrs, &[]));
    let mut sent = Vec::new();
    for request in [first(5, LONG_WAIT_MS), next(1, LONG_WAIT_MS)] {
        (0..5).for_each(|partition| leader.append(partition, 10));
        let response = fetched(followers.fetch(FOLLOWER, request).await);
        sent.push(
            records(&response).into_iter().map(|(partition, _)| partition).collect::<Vec<_>>(),
        );
    }
    sent[1].sort_unstable();
    assert_eq!(sent, [vec![0, 1, 2, 3], vec![1, 2, 3]], "partition 0 exhausts the throttle");
}

#[tokio::test]
async fn a_follower_in_another_epoch_gets_an_error_and_leaves_the_session() {
    let leader = Node::leader(1);
    let followers = leader.followers();
    let mut request = first(1, LONG_WAIT_MS);
    request.positions[0].leader_epoch = LeaderEpoch(4);
    let response = fetched(followers.fetch(FOLLOWER, request).await);
    assert_eq!(response[0].outcome, FetchOutcome::Rejected(ErrorCode::UnknownLeaderEpoch));
    let early = DurableOffsets {
        id: id(0),
        leader_epoch: LeaderEpoch(3),
        durable_end_offset: Offset::ZERO,
        log_start_offset: Offset::ZERO,
        is_damaged: false,
    };
    let rejected = followers.on_durable_offsets(FOLLOWER, BROKER_EPOCH, &[early]);
    assert_eq!(rejected, Response::DurableOffsets(vec![Err(ErrorCode::FetchSessionIdNotFound)]));
}
