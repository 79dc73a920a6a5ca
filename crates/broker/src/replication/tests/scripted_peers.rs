//! Tests of the replication tasks against scripted peers.

use std::{
    future::{Future, pending, poll_fn},
    pin::{Pin, pin},
    task::Poll,
    time::Instant,
};

use crossbeam::channel::{Receiver, bounded};
use tidelog_metadata::{
    MetadataRecord,
    record::{PartitionRegistration, RegisterBroker},
};
use tidelog_peers::{KnownPeer, NodeInfo, PeerMetrics, Peers, Request, RpcError, SimulatedNetwork};
use tidelog_raft::{NoTransport, RaftConfig, RaftEvent, RaftMetrics, RaftNode};
use tidelog_types::replication_messages::{IsrResponse, IsrState, RepairResponse};
use tidelog_wal::ReadOutcome;
use tokio::{
    sync::oneshot,
    task::{JoinHandle, spawn_blocking},
};

use super::*;
use crate::{
    common::clock::ClusterClock,
    replication::follower::repair::{FetchMode, NextFetch},
};

/// The timeout for any wait in a test.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

/// A fake peer whose closure responds immediately, or returns `None` to never respond.
struct Script<F>(F);

impl<F: Fn(Request) -> Option<Response> + Send + Sync + 'static> SimulatedNetwork for Script<F> {
    fn send(
        &self,
        _: u64,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Result<Response, RpcError>> + Send>> {
        let response = (self.0)(request);
        Box::pin(async move {
            match response {
                Some(response) => Ok(response),
                None => pending().await,
            }
        })
    }

    fn is_up(&self, _: u64) -> bool {
        true
    }

    fn last_received_at(&self, _: u64) -> Option<Instant> {
        Some(Instant::now())
    }
}

/// A test fixture: the replication context of a broker whose peer is scripted.
pub(super) struct Fixture {
    pub context: Arc<ReplicationContext>,
    /// Keeps the Raft node's event channel open.
    pub _events: Receiver<RaftEvent>,
}

impl Fixture {
    pub fn new(
        me: BrokerId,
        node: &Node,
        script: impl Fn(Request) -> Option<Response> + Send + Sync + 'static,
    ) -> Fixture {
        Fixture::on_network(me, node, Arc::new(Script(script)))
    }

    pub fn on_network(me: BrokerId, node: &Node, network: Arc<dyn SimulatedNetwork>) -> Fixture {
        let (registry, runtime) = (Registry::new(), Handle::current());
        let raft_id = |of: BrokerId| u64::from(of.0.unsigned_abs());
        let introduction = NodeInfo {
            cluster_id: Some(Uuid([1; 16])),
            node_id: me,
            raft_id: raft_id(me),
            directory_id: Uuid([2; 16]),
            incarnation_id: Uuid([3; 16]),
            address: "nowhere:1".to_owned(),
            seeds: Vec::new(),
            is_new: false,
            generation: 0,
            version_max: tidelog_peers::PROTOCOL_VERSION,
        };
        let metrics = PeerMetrics::register(&registry).expect("new names");
        let peers = Peers::simulated(introduction, network, metrics, runtime.clone());
        let other = if me == LEADER { FOLLOWER } else { LEADER };
        let address = "nowhere:2".to_owned();
        peers.set_members(vec![KnownPeer { raft_id: raft_id(other), node_id: other, address }]);
        let (events, receiver) = bounded(1024);
        let config = RaftConfig::sole_voter(raft_id(me), "/data/raft/group-0".into());
        let metrics = RaftMetrics::register(&registry).expect("new names");
        let fs = Arc::new(MemFileSystem::new());
        let raft = RaftNode::start(config, fs, Box::new(NoTransport), events, metrics);
        let (requests, _) = bounded(1);
        let context = ReplicationContext {
            me,
            cluster: Arc::new(Cluster::new(
                peers,
                runtime,
                raft.expect("a node"),
                ClusterClock::for_test(),
                requests,
            )),
            replicas: Arc::clone(&node.replicas),
            image: Arc::new(ArcSwap::from_pointee(image(3, &[LEADER], &[]))),
            wal: node.wal.clone(),
            clock: Arc::new(SystemClock::default()),
            metrics: Arc::clone(&node.metrics),
            queue_bytes_max: 1 << 20,
            lag_max: Duration::from_secs(3600),
        };
        Fixture { context: Arc::new(context), _events: receiver }
    }
}

/// Returns an image with both brokers registered and one partition in this leader epoch.
fn image(leader_epoch: i32, isr: &[BrokerId], elr: &[BrokerId]) -> MetadataImage {
    image_of(leader_epoch, &[isr], elr)
}

/// Returns an image with one partition for each of the given ISRs.
pub(super) fn image_of(leader_epoch: i32, isrs: &[&[BrokerId]], elr: &[BrokerId]) -> MetadataImage {
    let broker = |broker_id| {
        MetadataRecord::RegisterBroker(RegisterBroker {
            broker_id,
            broker_epoch: BROKER_EPOCH,
            incarnation_id: Uuid([1; 16]),
            endpoints: Vec::new(),
            rack: None,
            fenced: false,
            in_controlled_shutdown: false,
            directories: Vec::new(),
            features: Vec::new(),
            raft_id: None,
            replaced_raft_id: None,
            is_cordoned: false,
            only_role: None,
        })
    };
    let registration = |isr: &&[BrokerId]| PartitionRegistration {
        replicas: vec![LEADER, FOLLOWER],
        isr: isr.to_vec(),
        leader: Some(LEADER),
        leader_epoch: LeaderEpoch(leader_epoch),
        partition_epoch: PartitionEpoch(0),
        elr: elr.to_vec(),
        last_known_elr: Vec::new(),
        adding_replicas: Vec::new(),
        removing_replicas: Vec::new(),
        leader_recovery_state: Default::default(),
        directories: Vec::new(),
    };
    let topic = MetadataRecord::Topic { name: "topic".to_owned(), topic_id: TOPIC };
    let partitions = (0..).zip(isrs.iter().map(registration));
    let partitions = partitions.map(|(partition, registration)| MetadataRecord::Partition {
        topic_id: TOPIC,
        partition,
        registration,
    });
    let records: Vec<_> =
        [broker(LEADER), broker(FOLLOWER), topic].into_iter().chain(partitions).collect();
    MetadataImage::default().apply(&records, 1).0
}

/// Returns a leader that is the only ISR member, and whose follower has caught up.
fn alone_in_sync() -> Node {
    let leadership = Leadership {
        leader_epoch: LeaderEpoch(3),
        partition_epoch: PartitionEpoch(0),
        isr: vec![LEADER],
        replicas: vec![LEADER, FOLLOWER],
        min_insync_replicas: 1,
    };
    let node = Node::new(LEADER, 1, &Role::Leader(leadership));
    let position = first(1, 0).positions[0];
    let partition = node.partition(0);
    partition.check_position(FOLLOWER, BROKER_EPOCH, &position).expect("nothing fits everywhere");
    let leader_epoch = LeaderEpoch(3);
    let (durable_end_offset, log_start_offset) = (Offset::ZERO, Offset::ZERO);
    let is_damaged = false;
    let held = DurableOffsets {
        id: id(0),
        leader_epoch,
        durable_end_offset,
        log_start_offset,
        is_damaged,
    };
    partition.on_durable_offsets(FOLLOWER, BROKER_EPOCH, &held).expect("it was compared");
    node
}

/// Responds like a controller that commits the proposed ISR at metadata index 9.
fn accept_isr_change(request: Request) -> Option<Response> {
    let Request::AlterIsr { proposals, .. } = request else { panic!("{request:?}") };
    let state = IsrState {
        leader_epoch: LeaderEpoch(3),
        partition_epoch: PartitionEpoch(1),
        isr: proposals[0].isr.iter().map(|(id, _)| *id).collect(),
    };
    let results = vec![IsrResponse { id: proposals[0].id, result: Ok(state) }];
    Some(Response::IsrAltered { results, index: 9 })
}

/// Runs the ISR manager with partition 0 as a candidate, and waits until it has taken that.
async fn start_isr_manager(context: &Arc<ReplicationContext>) -> JoinHandle<()> {
    context.cluster.lease.on_peer_request(FOLLOWER, &Request::Fetch(first(1, 0)));
    let candidates = Arc::new(ExpansionCandidates::default());
    candidates.add(id(0));
    let manager = alter_isr::run_isr_manager(Arc::clone(context), Arc::clone(&candidates));
    let manager = tokio::spawn(manager);
    wait_until("the manager takes the candidate", || candidates.is_empty()).await;
    manager
}

pub(super) async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "not in time: {what}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Returns a leader's response with one record, for a follower with an empty log.
pub(super) async fn one_record(partition: i32) -> FetchedPartition {
    let leader = Node::leader(1);
    leader.append(0, 10);
    let mut sent = fetched(leader.followers().fetch(FOLLOWER, first(1, LONG_WAIT_MS)).await);
    FetchedPartition { id: id(partition), ..sent.remove(0) }
}

/// Returns a follower with one synced record in each partition, and with nothing to report. Its WAL
/// is closed, so that no late sync callback queues a report.
pub(super) async fn synced_follower(partitions: u8) -> Node {
    let node = Node::follower(partitions.into());
    for partition in 0..partitions {
        assert_eq!(node.apply(one_record(partition.into()).await), ApplyOutcome::Appended);
    }
    node.wal.flush_and_close().expect("a healthy disk");
    let assignment = node.replicas.fetcher_assignments().for_leader(LEADER);
    assert_eq!(assignment.take_durable_offsets(usize::MAX).len(), usize::from(partitions));
    node
}

#[tokio::test]
async fn only_a_follower_that_fetches_may_join_the_isr() {
    let node = alone_in_sync();
    let Fixture { context, _events } = Fixture::new(LEADER, &node, |_| None);
    let proposals = || context.proposals_for([id(0)].into());
    assert_eq!(proposals(), [], "it would join, fall behind and join again");
    let keepalive = Request::DurableOffsets {
        broker_epoch: BROKER_EPOCH,
        partitions: Vec::new(),
        number: Default::default(),
    };
    context.cluster.lease.on_peer_request(FOLLOWER, &keepalive);
    assert_eq!(proposals(), [], "a follower with a full disk sends only keepalives");
    context.cluster.lease.on_peer_request(FOLLOWER, &Request::Fetch(first(1, 0)));
    assert_eq!(proposals()[0].isr, [(LEADER, BrokerEpoch(-1)), (FOLLOWER, BROKER_EPOCH)]);
}

#[tokio::test]
async fn an_idle_follower_joins_the_isr_once_the_leader_learns_that_it_is_unfenced() {
    let node = alone_in_sync();
    let Fixture { context, _events } = Fixture::new(LEADER, &node, accept_isr_change);
    let unfenced = context.image.load_full();
    let follower = unfenced.cluster().broker(FOLLOWER).expect("registered").as_ref().clone();
    let fenced = MetadataRecord::RegisterBroker(RegisterBroker { fenced: true, ..follower });
    context.image.store(Arc::new(unfenced.apply(&[fenced], 2).0));
    let manager = start_isr_manager(&context).await;
    let isr = || node.partition(0).maximal_isr();
    assert_eq!(isr(), Some(vec![LEADER]));
    context.image.store(unfenced);
    context.cluster.published.send_replace(9);
    let in_sync = || node.partition(0).replication_status().expect("it leads").in_sync;
    wait_until("the follower joins", || in_sync() == 2).await;
    manager.abort();
}

#[tokio::test]
async fn the_lag_check_skips_an_idle_partition_until_its_absent_follower_is_eligible_again() {
    let node = alone_in_sync();
    let Fixture { context, _events } = Fixture::new(LEADER, &node, |_| None);
    let mut checks = alter_isr::LagChecks::default();
    assert_eq!(checks.run(&context, true).await, []);
    assert_eq!(node.replicas.isr_watch().take().len(), 0);
    context.cluster.lease.on_peer_request(FOLLOWER, &Request::Fetch(next(1, 0)));
    let proposals = checks.run(&context, true).await;
    assert_eq!(proposals[0].isr, [(LEADER, BrokerEpoch(-1)), (FOLLOWER, BROKER_EPOCH)]);
}

#[tokio::test]
async fn a_failed_isr_expansion_is_proposed_again_with_newer_metadata() {
    let rejected = IsrResponse { id: id(0), result: Err(ErrorCode::IneligibleReplica) };
    for failure in [
        Response::IsrAltered { results: vec![rejected], index: 0 },
        Response::Rejected { code: ErrorCode::RequestTimedOut, message: String::new() },
    ] {
        let node = alone_in_sync();
        let failure = Mutex::new(Some(failure));
        let fails_once = move |request| {
            failure.lock().expect("no panic").take().or_else(|| accept_isr_change(request))
        };
        let Fixture { context, _events } = Fixture::new(LEADER, &node, fails_once);
        let manager = start_isr_manager(&context).await;
        context.cluster.published.send_replace(9);
        let in_sync = || node.partition(0).replication_status().expect("it leads").in_sync;
        wait_until("the follower joins", || in_sync() == 2).await;
        manager.abort();
    }
}

#[tokio::test]
async fn an_isr_change_takes_effect_once_its_metadata_is_published() {
    let node = alone_in_sync();
    let partition = node.partition(0);
    let Fixture { context: replication, _events } = Fixture::new(LEADER, &node, accept_isr_change);
    replication.cluster.lease.on_peer_request(FOLLOWER, &Request::Fetch(first(1, 0)));
    let in_sync = || partition.replication_status().expect("it leads").in_sync;
    let mut sending =
        pin!(replication.send_proposals(replication.proposals_for([id(0)].into()), Vec::new()));
    for published in 0..9 {
        replication.cluster.published.send_replace(published);
        // The response arrives immediately, so the request can only be waiting for the metadata.
        for _ in 0..100 {
            let polled = poll_fn(|context| Poll::Ready(sending.as_mut().poll(context))).await;
            assert_eq!((polled, in_sync()), (Poll::Pending, 1));
        }
    }
    replication.cluster.published.send_replace(9);
    sending.await;
    assert_eq!(in_sync(), 2);
}

#[tokio::test]
async fn a_report_that_the_leader_rejects_for_one_partition_delays_no_other() {
    let node = synced_follower(2).await;
    let assignment = node.replicas.fetcher_assignments().for_leader(LEADER);
    let (sent, received) = std::sync::mpsc::sync_channel(100);
    let more = Arc::clone(&assignment);
    let refuses_the_first = move |request| {
        let Request::DurableOffsets { partitions, .. } = request else { panic!("{request:?}") };
        let ids: Vec<_> = partitions.iter().map(|partitions| partitions.id.partition).collect();
        if ids == [0, 1] {
            more.mark_unreported([id(1)]); // as if partition 1 had synced more
        }
        let judge = |partition: &i32| match partition {
            0 => Err(ErrorCode::UnknownLeaderEpoch),
            _ => Ok(Offset::ZERO),
        };
        let results = ids.iter().map(judge).collect();
        // An empty report is a keepalive, which a slow run may send at any point.
        if !ids.is_empty() {
            sent.send(ids).expect("the test waits");
        }
        Some(Response::DurableOffsets(results))
    };
    let Fixture { context, _events } = Fixture::new(FOLLOWER, &node, refuses_the_first);
    assignment.mark_unreported([id(0), id(1)]);
    let reporter = tokio::spawn(durable_offsets::run_offset_reporter(context, assignment));
    let received = spawn_blocking(move || {
        [0; 3].map(|_| received.recv_timeout(TIMEOUT).expect("the leader is told"))
    });
    assert_eq!(received.await.expect("no panic"), [vec![0, 1], vec![1], vec![0]]);
    reporter.abort();
}

#[tokio::test]
async fn busy_partitions_take_turns_in_reports_that_are_too_small_for_all() {
    let node = synced_follower(3).await;
    let assignment = node.replicas.fetcher_assignments().for_leader(LEADER);
    let reports = [(); 3].map(|()| {
        assignment.mark_unreported((0..3).map(id));
        Vec::from_iter(assignment.take_durable_offsets(2).iter().map(|held| held.id.partition))
    });
    assert_eq!(reports, [[0, 1], [2, 0], [1, 0]]);
}

#[tokio::test]
async fn the_responses_of_all_leaders_fit_into_the_fetch_memory() {
    let node = Node::follower(1);
    let Fixture { context, _events } = Fixture::new(FOLLOWER, &node, |_| None);
    let context = Arc::into_inner(context).expect("no task runs");
    let context = ReplicationContext { queue_bytes_max: 1 << 30, ..context };
    for (brokers, expected) in [(3, 8 << 20), (33, 1 << 20)] {
        let image = context.image.load_full();
        let known = image.cluster().broker(LEADER).expect("registered").as_ref();
        let register = |id| RegisterBroker { broker_id: BrokerId(id), ..known.clone() };
        let new = (3..=brokers).filter(|id| image.cluster().broker(BrokerId(*id)).is_none());
        let records: Vec<_> = new.map(register).map(MetadataRecord::RegisterBroker).collect();
        context.image.store(Arc::new(image.apply(&records, image.index() + 1).0));
        assert_eq!(context.window_max(), expected, "{brokers} brokers");
    }
}

#[tokio::test]
async fn a_follower_that_has_nothing_to_report_sends_keepalives() {
    let node = Node::follower(1);
    let (sent, received) = std::sync::mpsc::sync_channel(100);
    let records_reports = move |request| {
        let Request::DurableOffsets { partitions, .. } = request else { panic!("{request:?}") };
        sent.send(partitions).expect("the test waits");
        Some(Response::DurableOffsets(Vec::new()))
    };
    let Fixture { context, _events } = Fixture::new(FOLLOWER, &node, records_reports);
    let task = tokio::spawn(durable_offsets::run_offset_reporter(
        context,
        node.replicas.fetcher_assignments().for_leader(LEADER),
    ));
    let first = spawn_blocking(move || received.recv_timeout(TIMEOUT));
    assert_eq!(first.await.expect("no panic"), Ok(Vec::new()));
    task.abort();
}

#[tokio::test]
async fn a_follower_throttles_only_the_replicas_that_a_topic_lists() {
    let node = Node::follower(3);
    let following = LeaderAndEpoch { leader: LEADER, leader_epoch: LeaderEpoch(3) };
    let named = [("follower.replication.throttled.replicas", "0:2,1:1")];
    let topic = topic(3, &Role::Follower(following), &named);
    node.replicas.apply(vec![topic], &[], &mut |_| None);
    node.replicas.throttles().follower.set(1);
    let response = vec![one_record(0).await, one_record(1).await, one_record(2).await];
    let (sent, received) = std::sync::mpsc::sync_channel(100);
    let answers_once = move |request| {
        let Request::Fetch(request) = request else { return None };
        sent.send(request.removed).expect("the test waits");
        (request.number == 0).then(|| Response::Fetched(response.clone()))
    };
    let Fixture { context, _events } = Fixture::new(FOLLOWER, &node, answers_once);
    let assignment = node.replicas.fetcher_assignments().for_leader(LEADER);
    let fetching = tokio::spawn(fetcher::run_fetcher(context, assignment));
    let received = spawn_blocking(move || {
        [0; 2].map(|_| received.recv_timeout(TIMEOUT).expect("the leader is asked"))
    });
    assert_eq!(received.await.expect("no panic"), [vec![], vec![id(0)]]);
    fetching.abort();
}

#[tokio::test]
async fn a_report_has_the_current_durable_offsets_and_not_those_before_a_truncation() {
    let node = Node::follower(1);
    node.apply(one_record(0).await);
    let partition = node.partition(0);
    node.wait_until_durable(&partition);
    let assignment = node.replicas.fetcher_assignments().for_leader(LEADER);
    assignment.mark_unreported([id(0)]);
    assert!(matches!(partition.discard_in(LeaderEpoch(3)), Ok(ApplyOutcome::FetchFrom(_))));
    assert_eq!(
        assignment.take_durable_offsets(usize::MAX),
        [],
        "the leader has not compared what is there"
    );
}

#[test]
fn a_full_truncation_delays_no_other_partition() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.max_blocking_threads(1).enable_all().build().expect("a thread");
    runtime.block_on(async {
        let node = Node::follower(2);
        let (log_start_offset, log_end_offset) = (Offset(5), Offset(9));
        let out_of_range = FetchedPartition {
            id: id(0),
            leader_epoch: LeaderEpoch(3),
            outcome: FetchOutcome::OutOfRange { log_start_offset, log_end_offset },
        };
        let response = vec![out_of_range, one_record(1).await];
        let (sent, received) = std::sync::mpsc::sync_channel(100);
        let answers_once = move |request| {
            // The follower goes on without the producer state of a leader that gives none.
            if let Request::Repair(request) = request {
                return Some(Response::Repair(RepairResponse::Missing(request.end)));
            }
            let Request::Fetch(request) = request else { panic!("{request:?}") };
            sent.send(request.positions.clone()).expect("the test waits");
            (request.number == 0).then(|| Response::Fetched(response.clone()))
        };
        // Occupy the only blocking thread, so that disk work has to wait.
        let (release, released) = oneshot::channel::<()>();
        let disk = spawn_blocking(move || released.blocking_recv());
        let Fixture { context, _events } = Fixture::new(FOLLOWER, &node, answers_once);
        let at = node.replicas.fetcher_assignments().for_leader(LEADER);
        let fetching = tokio::spawn(fetcher::run_fetcher(context, at));
        let end = |partition| node.partition(partition).log().log_end_offset();
        wait_until("the other partition is copied", || end(1) == Offset(1)).await;
        assert_eq!(end(0), Offset::ZERO);
        release.send(()).expect("the disk waits");
        disk.await.expect("no panic").expect("it was released");
        let began = || {
            received.try_iter().flatten().any(|at| (at.id, at.fetch_offset) == (id(0), Offset(5)))
        };
        wait_until("the leader hears where the first one goes on", began).await;
        fetching.abort();
    });
}

#[tokio::test]
async fn a_later_part_of_a_response_does_not_overtake_the_batch_with_the_log_start() {
    let part = |outcome| FetchedPartition { id: id(0), leader_epoch: LeaderEpoch(3), outcome };
    let (log_start_offset, log_end_offset) = (Offset(1), Offset(6));
    let three_records = |base_offset: i64| {
        let batch = (0..3).fold(BatchBuilder::new(0), |batch, _| batch.record(0, None, None));
        let mut batch = batch.build().to_vec();
        batch[..8].copy_from_slice(&base_offset.to_be_bytes());
        batch[12..16].copy_from_slice(&3_i32.to_be_bytes()); // the leader epoch
        part(FetchOutcome::Records {
            high_watermark: log_end_offset,
            log_start_offset,
            min_replica_offset: Offset::ZERO,
            last_deleted_epoch: None,
            batches: vec![batch.into()],
        })
    };
    let parts = [three_records(0), three_records(3)];
    let out_of_range = part(FetchOutcome::OutOfRange { log_start_offset, log_end_offset });
    let leader = move |request| {
        if let Request::Repair(request) = request {
            return Some(Response::Repair(RepairResponse::Missing(request.end)));
        }
        let Request::Fetch(request) = request else { panic!("{request:?}") };
        Some(Response::Fetched(match request.positions.first().map(|at| at.fetch_offset.0) {
            Some(0) => vec![out_of_range.clone()],
            Some(1) => parts.to_vec(),
            Some(3) => parts[1..].to_vec(),
            _ => Vec::new(),
        }))
    };
    let node = Node::follower(1);
    let Fixture { context, _events } = Fixture::new(FOLLOWER, &node, leader);
    let assignment = node.replicas.fetcher_assignments().for_leader(LEADER);
    let fetching = tokio::spawn(fetcher::run_fetcher(context, assignment));
    let partition = node.partition(0);
    let log = partition.log();
    wait_until("the log is copied", || log.durable_end_offset() == log_end_offset).await;
    fetching.abort();
    let read = log.read(log_start_offset, log_end_offset, usize::MAX, true);
    let Ok(ReadOutcome::Entries(batches)) = read else { panic!("{read:?}") };
    let offsets = Vec::from_iter(batches.iter().map(|batch| batch.batch_header().base_offset.0));
    assert_eq!(offsets, [0, 3]);
}

#[tokio::test]
async fn a_damaged_log_is_discarded_unless_its_replica_is_in_the_isr_or_elr() {
    let mem = MemFileSystem::new();
    let node = Node::follower_on(&mem, 1);
    node.apply(one_record(0).await);
    node.wal.flush_and_close().expect("room for a segment");
    drop(node);
    let segment = format!("/data/topics/{TOPIC}/0/{:020}.log", 0);
    mem.flip(segment, 65, 0).expect("a record");
    let node = Node::follower_on(&mem, 1);
    let partition = node.partition(0);
    let position = partition.position().expect("it follows");
    assert_eq!(position.fetch_offset, Offset(1));
    let read = partition.read_for_follower(Offset::ZERO, 1 << 20);
    let Ok(ReadOutcome::Cold(read)) = read else { panic!("{read:?}") };
    let (told, found) = oneshot::channel();
    let done = move |read: Result<_, _>| told.send(read.is_err()).expect("the test waits");
    partition.log().read_cold(read, Box::new(done)).expect("few reads wait");
    assert!(found.await.expect("a response"), "it is damaged");

    let Fixture { context, _events } = Fixture::new(FOLLOWER, &node, |_| None);
    let check_in = |leader_epoch| {
        let own = FetchPosition { leader_epoch: LeaderEpoch(leader_epoch), ..position };
        tidelog_replica::LeaderLogCheck::new(own, false)
    };
    let (new, checked) = (FetchMode::Undecided, FetchMode::Discarding(check_in(3)));
    context.image.store(Arc::new(image(3, &[LEADER], &[])));
    let next = new.clone().next_fetch(&context, &partition, position);
    assert_eq!(next, NextFetch::Later, "a range repair runs");
    for failed_at in [0, 5].map(Duration::from_secs) {
        context.replicas.repairs.with(&partition, |state| state.deadline.on_failure(failed_at));
    }
    for (mode, leader_epoch, isr, elr, expected) in [
        (&new, 2, &[LEADER][..], &[][..], None), // the image is still in an older epoch
        (&new, 3, &[LEADER, FOLLOWER], &[], Some(1)),
        (&new, 3, &[LEADER], &[FOLLOWER], Some(1)),
        (&new, 3, &[LEADER], &[], Some(-1)), // it checks the leader's log first
        (&FetchMode::Discarding(check_in(2)), 3, &[LEADER], &[], Some(-1)),
        (&FetchMode::Following(LeaderEpoch(3)), 3, &[LEADER], &[], Some(1)),
        (&checked, 3, &[LEADER, FOLLOWER], &[], Some(1)),
        (&checked, 3, &[LEADER], &[], Some(0)),
    ] {
        context.image.store(Arc::new(image(leader_epoch, isr, elr)));
        let sent = match mode.clone().next_fetch(&context, &partition, position) {
            NextFetch::From(position) => Some(position.fetch_offset),
            NextFetch::Later => None,
            NextFetch::AfterDiscard(check) => {
                partition.discard_log(&check).expect("an open log");
                partition.position().map(|position| position.fetch_offset)
            }
        };
        assert_eq!(sent, expected.map(Offset), "{mode:?} {isr:?} {elr:?}");
    }
    assert_eq!(partition.log().damage(), None);
}

#[tokio::test]
async fn a_follower_with_a_backlog_repeats_its_offsets_only_while_its_disk_makes_progress() {
    let node = Node::follower(2);
    assert_eq!(node.apply(one_record(0).await), ApplyOutcome::Appended);
    let assignment = node.replicas.fetcher_assignments().for_leader(LEADER);
    assignment.remove(id(1)); // its syncs stand for those of another leader's partition
    let (sent, received) = bounded(100);
    let Fixture { context, _events } = Fixture::new(FOLLOWER, &node, move |request| {
        let Request::DurableOffsets { partitions, .. } = request else { panic!("{request:?}") };
        sent.send(partitions.len()).expect("the test waits");
        Some(Response::DurableOffsets(Vec::new()))
    });
    let _backlog = node.wal.try_reserve(8 << 20).expect("an open log").expect("there is room");
    let task = tokio::spawn(durable_offsets::run_offset_reporter(context, assignment));
    wait_until("an empty report", || received.try_recv() == Ok(0)).await;
    assert_eq!(node.apply(one_record(1).await), ApplyOutcome::Appended);
    wait_until("a repeated report", || received.try_recv() == Ok(1)).await;
    task.abort();
}
