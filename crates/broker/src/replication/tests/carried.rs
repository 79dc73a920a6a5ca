//! What a broker does where a courier answers in place of the other nodes.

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
use tidelog_peers::{AskError, Courier, Introduction, KnownPeer, PeerMetrics, Peers, Request};
use tidelog_raft::{Event, NoTransport, RaftConfig, RaftMetrics, RaftNode};
use tidelog_types::replication::{IsrAnswer, IsrState};
use tidelog_wal::ReadOutcome;
use tokio::{sync::oneshot, task::spawn_blocking};

use super::*;
use crate::{common::clock::ClusterClock, lifecycle::Joining};

/// How long anything may take before a test fails.
const PATIENCE: Duration = Duration::from_secs(20);

/// Says what others answer at once; `None` where they never do.
struct Script<F>(F);

impl<F: Fn(Request) -> Option<Answer> + Send + Sync + 'static> Courier for Script<F> {
    fn ask(
        &self,
        _: u64,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Result<Answer, AskError>> + Send>> {
        let answer = (self.0)(request);
        Box::pin(async move {
            match answer {
                Some(answer) => Ok(answer),
                None => pending().await,
            }
        })
    }

    fn is_up(&self, _: u64) -> bool {
        true
    }

    fn heard_at(&self, _: u64) -> Option<Instant> {
        Some(Instant::now())
    }
}

/// What replication works with on a broker whose partner answers by a script.
struct Around {
    around: Arc<Surroundings>,
    /// Raft tells somebody.
    _events: Receiver<Event>,
}

impl Around {
    fn new(
        me: BrokerId,
        node: &Node,
        script: impl Fn(Request) -> Option<Answer> + Send + Sync + 'static,
    ) -> Around {
        let (registry, runtime) = (Registry::new(), Handle::current());
        let raft_id = |of: BrokerId| u64::from(of.0.unsigned_abs());
        let introduction = Introduction {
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
        let peers =
            Peers::carried(introduction, Arc::new(Script(script)), metrics, runtime.clone());
        let other = if me == LEADER { FOLLOWER } else { LEADER };
        let address = "nowhere:2".to_owned();
        peers.know(vec![KnownPeer { raft_id: raft_id(other), node_id: other, address }]);
        let (events, told) = bounded(1024);
        let config = RaftConfig::sole_voter(raft_id(me), "/data/raft/group-0".into());
        let metrics = RaftMetrics::register(&registry).expect("new names");
        let fs = Arc::new(MemFileSystem::new());
        let raft = RaftNode::start(config, fs, Box::new(NoTransport), events, metrics);
        let (requests, _) = bounded(1);
        let joining = Joining { peers, runtime };
        let around = Surroundings {
            me,
            cluster: Arc::new(Cluster::new(
                joining,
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
        Around { around: Arc::new(around), _events: told }
    }
}

/// Both brokers are registered, and the first partition is led in this epoch.
fn image(leader_epoch: i32, isr: &[BrokerId], elr: &[BrokerId]) -> MetadataImage {
    image_of(leader_epoch, &[isr], elr)
}

/// The same of several partitions, each with these replicas in sync.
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

/// A leader that is alone in sync, whose follower has everything.
fn alone_in_sync() -> Node {
    let leadership = Leadership {
        leader_epoch: LeaderEpoch(3),
        partition_epoch: PartitionEpoch(0),
        isr: vec![LEADER],
        replicas: vec![LEADER, FOLLOWER],
        min_insync_replicas: 1,
    };
    let node = Node::new(LEADER, 1, &Role::Leads(leadership));
    let position = first(1, 0).positions[0];
    let partition = node.partition(0);
    partition.check_position(FOLLOWER, BROKER_EPOCH, &position).expect("nothing fits everywhere");
    let leader_epoch = LeaderEpoch(3);
    let (durable_end_offset, log_start_offset) = (Offset::ZERO, Offset::ZERO);
    let is_damaged = false;
    let held = Held { id: id(0), leader_epoch, durable_end_offset, log_start_offset, is_damaged };
    partition.on_held(FOLLOWER, BROKER_EPOCH, &held).expect("it was compared");
    node
}

async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !condition() {
        assert!(Instant::now() < deadline, "not in time: {what}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// What a leader sends to somebody who has nothing: one record.
async fn one_record(partition: i32) -> Fetched {
    let leader = Node::leader(1);
    leader.append(0, 10);
    let mut sent = fetched(leader.followers().fetch(FOLLOWER, first(1, LONG)).await);
    Fetched { id: id(partition), ..sent.remove(0) }
}

#[tokio::test]
async fn only_who_asks_for_records_may_join_the_isr() {
    let node = alone_in_sync();
    let Around { around, _events } = Around::new(LEADER, &node, |_| None);
    let wishes = || around.wishes_of([id(0)].into());
    assert_eq!(wishes(), [], "it would join, fall behind and join again");
    let keepalive = Request::Held { broker_epoch: BROKER_EPOCH, held: Vec::new() };
    around.cluster.touch.hear(FOLLOWER, &keepalive);
    assert_eq!(wishes(), [], "a follower with a full disk sends only keepalives");
    around.cluster.touch.hear(FOLLOWER, &Request::Fetch(first(1, 0)));
    assert_eq!(wishes()[0].isr, [(LEADER, BrokerEpoch(-1)), (FOLLOWER, BROKER_EPOCH)]);
}

#[tokio::test]
async fn the_isr_changes_once_what_changed_with_it_is_published() {
    let node = alone_in_sync();
    let partition = node.partition(0);
    let agrees = |request| {
        let Request::AlterIsr { wishes, .. } = request else { panic!("{request:?}") };
        let state = IsrState {
            leader_epoch: LeaderEpoch(3),
            partition_epoch: PartitionEpoch(1),
            isr: wishes[0].isr.iter().map(|(id, _)| *id).collect(),
        };
        let answers = vec![IsrAnswer { id: wishes[0].id, result: Ok(state) }];
        Some(Answer::IsrAltered { answers, index: 9 })
    };
    let Around { around, _events } = Around::new(LEADER, &node, agrees);
    around.cluster.touch.hear(FOLLOWER, &Request::Fetch(first(1, 0)));
    let in_sync = || partition.replication().expect("it leads").in_sync;
    let mut asks = pin!(around.ask_for(around.wishes_of([id(0)].into()), Vec::new()));
    for published in 0..9 {
        around.cluster.published.send_replace(published);
        // The answer is there at once: whoever still waits does so for metadata.
        for _ in 0..100 {
            let polled = poll_fn(|context| Poll::Ready(asks.as_mut().poll(context))).await;
            assert_eq!((polled, in_sync()), (Poll::Pending, 1));
        }
    }
    around.cluster.published.send_replace(9);
    asks.await;
    assert_eq!(in_sync(), 2);
}

#[tokio::test]
async fn a_partition_that_its_leader_refuses_holds_up_no_other() {
    let node = Node::follower(2);
    for partition in 0..2 {
        assert_eq!(node.take(one_record(partition).await), Taken::On);
    }
    let at = node.replicas.followed().at(LEADER);
    at.take_held(usize::MAX); // told by nobody yet
    let (told, heard) = std::sync::mpsc::sync_channel(100);
    let more = Arc::clone(&at);
    let refuses_the_first = move |request| {
        let Request::Held { held, .. } = request else { panic!("{request:?}") };
        let ids: Vec<_> = held.iter().map(|held| held.id.partition).collect();
        if ids == [0, 1] {
            more.hold([id(1)]); // more of it is on disk
        }
        let judge = |partition: &i32| match partition {
            0 => Err(ErrorCode::UnknownLeaderEpoch),
            _ => Ok(Offset::ZERO),
        };
        let results = ids.iter().map(judge).collect();
        told.send(ids).expect("the test waits");
        Some(Answer::Held(results))
    };
    let Around { around, _events } = Around::new(FOLLOWER, &node, refuses_the_first);
    at.hold([id(0), id(1)]);
    let telling = tokio::spawn(durable_offsets::keep_telling(around, at));
    let heard = spawn_blocking(move || {
        [0; 3].map(|_| heard.recv_timeout(PATIENCE).expect("the leader is told"))
    });
    assert_eq!(heard.await.expect("no panic"), [vec![0, 1], vec![1], vec![0]]);
    telling.abort();
}

#[tokio::test]
async fn busy_partitions_take_turns_in_reports_that_are_too_small_for_all() {
    let node = Node::follower(3);
    for partition in 0..3 {
        assert_eq!(node.take(one_record(partition).await), Taken::On);
    }
    let at = node.replicas.followed().at(LEADER);
    let reports = [(); 3].map(|()| {
        at.hold((0..3).map(id));
        Vec::from_iter(at.take_held(2).iter().map(|held| held.id.partition))
    });
    assert_eq!(reports, [[0, 1], [2, 0], [1, 2]]);
}

#[tokio::test]
async fn the_responses_of_all_leaders_fit_into_the_memory_for_them() {
    let node = Node::follower(1);
    let Around { around, _events } = Around::new(FOLLOWER, &node, |_| None);
    let around = Arc::into_inner(around).expect("no task runs");
    let around = Surroundings { queue_bytes_max: 1 << 30, ..around };
    for (brokers, expected) in [(3, 8 << 20), (33, 1 << 20)] {
        let image = around.image.load_full();
        let known = image.cluster().broker(LEADER).expect("registered").as_ref();
        let register = |id| RegisterBroker { broker_id: BrokerId(id), ..known.clone() };
        let new = (3..=brokers).filter(|id| image.cluster().broker(BrokerId(*id)).is_none());
        let records: Vec<_> = new.map(register).map(MetadataRecord::RegisterBroker).collect();
        around.image.store(Arc::new(image.apply(&records, image.index() + 1).0));
        assert_eq!(around.window_max(), expected, "{brokers} brokers");
    }
}

#[tokio::test]
async fn a_follower_that_has_nothing_to_report_sends_keepalives() {
    let node = Node::follower(1);
    let (sent, received) = std::sync::mpsc::sync_channel(100);
    let records_reports = move |request| {
        let Request::Held { held, .. } = request else { panic!("{request:?}") };
        sent.send(held).expect("the test waits");
        Some(Answer::Held(Vec::new()))
    };
    let Around { around, _events } = Around::new(FOLLOWER, &node, records_reports);
    let task =
        tokio::spawn(durable_offsets::keep_telling(around, node.replicas.followed().at(LEADER)));
    let first = spawn_blocking(move || received.recv_timeout(PATIENCE));
    assert_eq!(first.await.expect("no panic"), Ok(Vec::new()));
    task.abort();
}

#[tokio::test]
async fn a_follower_leaves_alone_for_a_while_only_what_a_topic_names() {
    let node = Node::follower(3);
    let following = Following { leader: LEADER, leader_epoch: LeaderEpoch(3) };
    let named = [("follower.replication.throttled.replicas", "0:2,1:1")];
    let topic = topic(3, &Role::Follows(following), &named);
    node.replicas.apply(vec![topic], &[], &mut |_| None);
    node.replicas.throttles().follower.set(1);
    let answer = vec![one_record(0).await, one_record(1).await, one_record(2).await];
    let (told, heard) = std::sync::mpsc::sync_channel(100);
    let answers_once = move |request| {
        let Request::Fetch(request) = request else { return None };
        told.send(request.left).expect("the test waits");
        (request.number == 0).then(|| Answer::Fetched(answer.clone()))
    };
    let Around { around, _events } = Around::new(FOLLOWER, &node, answers_once);
    let at = node.replicas.followed().at(LEADER);
    let fetching = tokio::spawn(fetcher::keep_fetching(around, at));
    let heard = spawn_blocking(move || {
        [0; 2].map(|_| heard.recv_timeout(PATIENCE).expect("the leader is asked"))
    });
    assert_eq!(heard.await.expect("no panic"), [vec![], vec![id(0)]]);
    fetching.abort();
}

#[tokio::test]
async fn a_leader_is_told_what_is_on_disk_and_not_what_was() {
    let node = Node::follower(1);
    node.take(one_record(0).await);
    let partition = node.partition(0);
    node.wait_until_durable(&partition);
    let at = node.replicas.followed().at(LEADER);
    at.hold([id(0)]);
    assert!(matches!(partition.copy_anew(LeaderEpoch(3)), Ok(Taken::From(_))));
    assert_eq!(at.take_held(usize::MAX), [], "the leader has not compared what is there");
}

#[test]
fn a_log_that_begins_anew_holds_up_no_other() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.max_blocking_threads(1).enable_all().build().expect("a thread");
    runtime.block_on(async {
        let node = Node::follower(2);
        let (log_start_offset, log_end_offset) = (Offset(5), Offset(9));
        let out_of_range = Fetched {
            id: id(0),
            leader_epoch: LeaderEpoch(3),
            news: News::OutOfRange { log_start_offset, log_end_offset },
        };
        let answer = vec![out_of_range, one_record(1).await];
        let (told, heard) = std::sync::mpsc::sync_channel(100);
        let answers_once = move |request| {
            let Request::Fetch(request) = request else { panic!("{request:?}") };
            told.send(request.positions.clone()).expect("the test waits");
            (request.number == 0).then(|| Answer::Fetched(answer.clone()))
        };
        // Whatever takes the disk has to wait.
        let (release, released) = oneshot::channel::<()>();
        let disk = spawn_blocking(move || released.blocking_recv());
        let Around { around, _events } = Around::new(FOLLOWER, &node, answers_once);
        let at = node.replicas.followed().at(LEADER);
        let fetching = tokio::spawn(fetcher::keep_fetching(around, at));
        let end = |partition| node.partition(partition).log().log_end_offset();
        wait_until("the other partition is copied", || end(1) == Offset(1)).await;
        assert_eq!(end(0), Offset::ZERO);
        release.send(()).expect("the disk waits");
        disk.await.expect("no panic").expect("it was released");
        let began =
            || heard.try_iter().flatten().any(|at| (at.id, at.fetch_offset) == (id(0), Offset(5)));
        wait_until("the leader hears where the first one goes on", began).await;
        fetching.abort();
    });
}

#[tokio::test]
async fn a_damaged_log_begins_anew_unless_somebody_counts_on_it() {
    let mem = MemFileSystem::new();
    let node = Node::follower_on(&mem, 1);
    node.take(one_record(0).await);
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
    assert!(found.await.expect("an answer"), "it is damaged");

    let Around { around, _events } = Around::new(FOLLOWER, &node, |_| None);
    for (leader_epoch, isr, elr, expected) in [
        (2, &[LEADER][..], &[][..], None), // metadata has yet to say
        (3, &[LEADER, FOLLOWER], &[], Some(1)),
        (3, &[LEADER], &[FOLLOWER], Some(1)),
        (3, &[LEADER], &[], Some(0)),
    ] {
        around.image.store(Arc::new(image(leader_epoch, isr, elr)));
        let told = around.first_position(&partition, position);
        assert_eq!(told.map(|at| at.fetch_offset), expected.map(Offset), "{isr:?} {elr:?}");
    }
    assert_eq!(partition.log().damage(), None);
}
