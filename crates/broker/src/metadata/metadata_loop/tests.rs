//! Tests of the metadata loop, stepped by hand while its Raft events are delayed or dropped.

mod failure_detector;

use std::time::{Duration, Instant};

use crossbeam::channel::{Receiver, Sender, bounded};
use prometheus::Registry;
use tidelog_journal::env::mem::MemFileSystem;
use tidelog_metadata::{CreateTopic, CreateTopicResult, control::features::supported_features};
use tidelog_raft::{ChannelTransport, RaftConfig, RaftMetrics, RaftNode};
use tidelog_types::{BrokerId, LeaderEpoch, Offset, TopicIdPartition, Uuid};
use tidelog_wal::{LogSettings, RecoveredPartition, Wal, WalConfig, WalMetrics};
use tokio::sync::oneshot;

use super::*;
use crate::{
    common::{clock::SystemClock, random_uuid},
    metadata::{
        controller_handle::{ControllerHandle, FailureSlot, plan},
        coordinator_mailbox::CoordinatorMailbox,
    },
    partition::{Partition, replica_manager::ReplicaManager},
};

/// A test fixture: the loop's state, and a real Raft node whose events the test delivers
/// explicitly.
struct LoopTest {
    state: RunningLoop,
    wal: Wal,
    replicas: Arc<ReplicaManager>,
    groups: Arc<CoordinatorMailbox>,
    withheld: Receiver<RaftEvent>,
    ready: Receiver<Result<(), MetadataLoopError>>,
    term: u64,
}

type Created = oneshot::Receiver<Result<Vec<CreateTopicResult>, ErrorCode>>;

impl LoopTest {
    /// Creates a node that is the active controller and has registered.
    fn new() -> LoopTest {
        let mut test = LoopTest::with_recovered(Vec::new());
        test.state.on_event(RaftEvent::Leader { term: test.term }).expect("leads");
        test.deliver(2);
        assert!(test.ready.try_recv().is_ok_and(|ready| ready.is_ok()), "registered");
        test
    }

    fn with_recovered(recovered: Vec<RecoveredPartition>) -> LoopTest {
        let fs: Arc<dyn tidelog_journal::env::FileSystem> = Arc::new(MemFileSystem::new());
        let registry = Registry::new();
        let metrics = WalMetrics::register(&registry).expect("new names");
        let mut config = WalConfig::new("/data");
        (config.file_bytes, config.first_file_bytes) = (1 << 20, 1 << 20);
        let (wal, _) = Wal::open(config, Arc::clone(&fs), metrics).expect("a log");
        let (events, withheld): (Sender<RaftEvent>, Receiver<RaftEvent>) = bounded(1024);
        let config = RaftConfig::sole_voter(7, "/data/raft/group-0".into());
        let metrics = RaftMetrics::register(&registry).expect("new names");
        let (nowhere, _) = ChannelTransport::new(0, 1);
        let raft = RaftNode::start(config, fs, Box::new(nowhere), events, metrics);
        let term = loop {
            if let RaftEvent::Leader { term } = next_event(&withheld) {
                break term;
            }
        };
        let metrics = Arc::new(BrokerMetrics::register(&registry).expect("new names"));
        let (clock, me) = (Arc::new(SystemClock::default()), BrokerId(1));
        let replicas = ReplicaManager::new(me, wal.clone(), clock, Arc::clone(&metrics));
        let (startup, ready) = StartupSignal::new();
        let startup = Arc::new(startup);
        let inputs = MetadataLoop {
            raft: raft.expect("a node"),
            events: crossbeam::channel::never(),
            commands: crossbeam::channel::never(),
            clock: Arc::new(SystemClock::default()),
            metrics,
            registration: registration(me),
            controller: ControllerConfig::default(),
            settings: Arc::default(),
            initial_users: Vec::new(),
            logs_found: recovered.len(),
            startup: Arc::clone(&startup),
            members: None,
        };
        let (replicas, groups) = (Arc::new(replicas), Arc::new(CoordinatorMailbox::default()));
        let hosted = PublisherParts {
            wal: wal.clone(),
            replicas: Arc::clone(&replicas),
            published: Arc::default(),
            metrics: Arc::clone(&inputs.metrics),
            settings: Arc::default(),
            recovered: recovered.into_iter().map(|found| (found.id, found)).collect(),
            coordinators: vec![Arc::clone(&groups)],
            subscribers: Vec::new(),
            on_reconfigure: Box::new(|_, _| {}),
            startup,
            cluster: None,
        };
        let publisher = Publisher::new(hosted, &inputs.registration);
        let state = RunningLoop::new(inputs, PublishMode::inline(publisher));
        LoopTest { state, wal, replicas, groups, withheld, ready, term }
    }

    /// Delivers the next committed entries to the loop.
    fn deliver(&mut self, entries: usize) {
        for _ in 0..entries {
            let event = next_event(&self.withheld);
            assert!(matches!(event, RaftEvent::Committed { .. }), "{event:?}");
            self.state.on_event(event).expect("a valid entry");
        }
    }

    fn create(&mut self, name: &str) -> Created {
        self.create_topic(CreateTopic::with_defaults(name))
    }

    fn create_topic(&mut self, topic: CreateTopic) -> Created {
        let topics = vec![topic];
        let (command, created) =
            plan(move |controller| controller.create_topics(&topics, false, &mut random_uuid));
        self.state.on_command(command);
        created
    }

    fn has_topic(&self, name: &str) -> bool {
        self.replicas.topics().named(name).is_ok()
    }
}

fn next_event(events: &Receiver<RaftEvent>) -> RaftEvent {
    events.recv_deadline(Instant::now() + Duration::from_secs(20)).expect("an event")
}

fn registration(broker_id: BrokerId) -> RegisterBrokerRequest {
    RegisterBrokerRequest {
        broker_id,
        cluster_id: Uuid([9; 16]),
        incarnation_id: random_uuid(),
        endpoints: Vec::new(),
        rack: None,
        directories: Vec::new(),
        features: supported_features(),
        raft_id: 7,
        suspects: Default::default(),
        accepts_loss: false,
        is_cordoned: false,
        only_role: None,
    }
}

/// Returns a recovered partition with five records.
fn recovered(topic_id: u8) -> RecoveredPartition {
    RecoveredPartition {
        id: TopicIdPartition { topic_id: Uuid([topic_id; 16]), partition: 0 },
        log_start_offset: Offset::ZERO,
        log_end_offset: Offset(5),
        high_watermark: Offset(5),
        snapshot: None,
        damaged: Vec::new(),
        suspect: false,
    }
}

/// Returns the result for the request's only topic, or `None` if there is no response yet.
fn result_of(created: &mut Created) -> Option<Result<(), ErrorCode>> {
    let answer = created.try_recv().ok()?;
    Some(answer.and_then(|topics| match &topics[0].result {
        Ok(_) => Ok(()),
        Err(error) => Err(error.error_code()),
    }))
}

#[test]
fn create_topics_responds_once_the_topic_is_committed_and_served() {
    let mut test = LoopTest::new();
    let mut created = test.create("topic");
    assert_eq!((result_of(&mut created), test.has_topic("topic")), (None, false));
    test.deliver(1);
    assert_eq!((result_of(&mut created), test.has_topic("topic")), (Some(Ok(())), true));
}

#[test]
fn a_response_that_depends_on_an_uncommitted_proposal_waits_for_it() {
    let mut test = LoopTest::new();
    let mut first = test.create("topic");
    let mut second = test.create("topic");
    assert_eq!(result_of(&mut second), None, "the refusal may turn out wrong");
    test.deliver(1);
    assert_eq!(result_of(&mut first), Some(Ok(())));
    assert_eq!(result_of(&mut second), Some(Err(ErrorCode::TopicAlreadyExists)));
}

#[test]
fn a_deposed_controller_fails_its_pending_requests() {
    let mut test = LoopTest::new();
    let mut waiting = test.create("topic");
    let term = test.term + 1;
    test.state.on_event(RaftEvent::Follower { term, leader: None }).expect("follows");
    assert_eq!(result_of(&mut waiting), Some(Err(ErrorCode::NotController)));
    let mut refused = test.create("other");
    assert_eq!(result_of(&mut refused), Some(Err(ErrorCode::NotController)));
    test.deliver(1); // the entry is committed although its request failed
    assert!(test.has_topic("topic"));
}

#[test]
fn an_unproposed_request_is_distinguished_from_one_that_may_still_commit() {
    let mut test = LoopTest::new();
    let (commands, queue) = bounded(1);
    let controller = ControllerHandle::new(commands);
    let create = |test: &mut LoopTest, name: &str| {
        let (slot, topics) = (FailureSlot::default(), vec![CreateTopic::with_defaults(name)]);
        let _created = controller.reporting_to(&slot).create_topics(topics, false, None);
        test.state.on_command(queue.try_recv().expect("a command"));
        slot
    };
    let (proposed, dropped) = (create(&mut test, "proposed"), create(&mut test, "dropped"));
    let tickets = vec![test.state.next_ticket - 1];
    test.state.on_event(RaftEvent::ProposalDropped { tickets }).expect("goes on");
    test.state
        .on_event(RaftEvent::Follower { term: test.term + 1, leader: None })
        .expect("follows");
    let late = create(&mut test, "late");
    let not_proposed = Some(PlanFailure::NotProposed(ErrorCode::NotController));
    assert_eq!(
        [proposed, dropped, late].map(|slot| slot.get().copied()),
        [Some(PlanFailure::LeadershipLost), not_proposed, not_proposed]
    );
}

#[test]
fn a_dropped_proposal_fails_later_proposals_but_not_earlier_ones() {
    let mut test = LoopTest::new();
    let mut kept = test.create("kept");
    let mut dropped = test.create("dropped");
    let mut behind = test.create("behind");
    let first = test.state.next_ticket - 2;
    test.state.on_event(RaftEvent::ProposalDropped { tickets: vec![first] }).expect("goes on");
    assert_eq!(result_of(&mut dropped), Some(Err(ErrorCode::NotController)));
    assert_eq!(result_of(&mut behind), Some(Err(ErrorCode::NotController)));
    assert_eq!(result_of(&mut kept), None);
    let leading = test.state.active.as_ref().expect("it still leads");
    let planned = leading.controller.image().topics();
    assert!(planned.get("kept").is_some() && planned.get("dropped").is_none());

    let mut anew = test.create("dropped");
    test.state.on_event(RaftEvent::ProposalDropped { tickets: vec![first + 1] }).expect("goes on");
    assert_eq!(result_of(&mut anew), None, "it was proposed after the drop");
    test.deliver(1);
    assert_eq!(result_of(&mut kept), Some(Ok(())));
}

#[test]
fn no_record_overtakes_an_upgrade_that_is_not_in_the_log() {
    let mut test = LoopTest::new();
    let level = |level| MetadataRecord::FeatureLevel { name: "group.version".to_owned(), level };
    test.state.submit(vec![level(0)], Vec::new());
    test.deliver(1);
    let first_record = |test: &mut LoopTest, topic| {
        test.create(topic);
        let active = test.state.active.as_ref().expect("it leads");
        active.parked.back().expect("a proposal").records[0].clone()
    };
    assert_eq!(first_record(&mut test, "dropped"), level(1));
    let tickets = vec![test.state.next_ticket - 1];
    test.state.on_event(RaftEvent::ProposalDropped { tickets }).expect("goes on");
    assert_eq!(first_record(&mut test, "first"), level(1));
    assert!(matches!(first_record(&mut test, "second"), MetadataRecord::Topic { .. }));
}

#[test]
fn producer_ids_come_from_one_block_until_it_is_spent() {
    let mut test = LoopTest::new();
    let ask = |test: &mut LoopTest| {
        let (reply, mut given) = oneshot::channel();
        test.state.on_command(Command::NextProducerId { reply });
        move || given.try_recv().ok().map(|id| id.expect("an id").0)
    };
    let (mut first, mut second) = (ask(&mut test), ask(&mut test));
    assert_eq!((first(), second()), (None, None));
    test.deliver(1); // one block for both
    assert_eq!((first(), second()), (Some(0), Some(1)));
    for expected in 2..1000 {
        assert_eq!(ask(&mut test)(), Some(expected));
    }
    let mut next = ask(&mut test);
    assert_eq!(next(), None);
    test.deliver(1);
    assert_eq!(next(), Some(1000));
}

#[test]
fn startup_fails_if_partition_logs_exist_without_metadata() {
    let mut test = LoopTest::with_recovered(vec![recovered(3)]);
    let refused = test.state.on_event(RaftEvent::Leader { term: test.term });
    assert!(matches!(refused, Err(MetadataLoopError::LogsWithoutMetadata { count: 1 })));
}

#[test]
fn an_error_after_registration_is_returned_instead_of_sent_as_the_startup_result() {
    let test = LoopTest::new(); // startup succeeded, and the receiver is still alive
    let result = test.state.inputs.startup.send(Err(MetadataLoopError::Stopped));
    assert!(matches!(result, Err(MetadataLoopError::Stopped)));
    assert!(test.ready.try_recv().is_err());

    let starting = LoopTest::with_recovered(Vec::new());
    assert!(starting.state.inputs.startup.send(Err(MetadataLoopError::Stopped)).is_ok());
    assert!(matches!(starting.ready.try_recv(), Ok(Err(MetadataLoopError::Stopped))));
}

#[test]
fn a_partition_is_led_only_in_the_epoch_that_metadata_says() {
    let mut test = LoopTest::new();
    let _created = test.create("topic");
    test.deliver(1);
    let topics = test.replicas.topics();
    let partition = topics.named("topic").expect("there").partition(0).expect("led");
    let view = partition.offsets(LeaderEpoch::NONE).expect("led");
    assert_eq!((view.leader_epoch, view.high_watermark), (LeaderEpoch(0), Offset::ZERO));
    assert!(partition.offsets(LeaderEpoch(1)).is_err());
}

#[test]
fn logs_of_topics_deleted_before_a_snapshot_are_removed_at_registration() {
    let mut test = LoopTest::with_recovered(vec![recovered(1)]);
    let inputs = &test.state.inputs;
    let clock = Arc::new(SystemClock::default());
    let _log = Partition::open(&test.wal, recovered(1).id, None, LogSettings::default(), clock);
    let topic = |name: &str, id| {
        let (name, topic_id) = (name.to_owned(), Uuid([id; 16]));
        MetadataRecord::Topic { name, topic_id }
    };
    let remove = |id| MetadataRecord::RemoveTopic { topic_id: Uuid([id; 16]) };
    let past = [topic("gone", 1), topic("again", 2), remove(1), remove(2), topic("again", 3)];
    let cluster = Controller::with_config(Arc::default(), ControllerConfig::default());
    let begun = cluster.bootstrap(inputs.registration.cluster_id).records;
    let (image, _) = MetadataImage::default().apply(&[&begun[..], &past].concat(), 1);
    let data = snapshot::encode(&image);
    test.state.on_event(RaftEvent::Restore { index: 1, term: 0, data }).expect("a valid snapshot");
    assert_eq!(test.groups.take_change(), None, "it knows nothing yet");
    test.state.on_event(RaftEvent::Leader { term: test.term }).expect("leads");
    test.deliver(1);
    assert!(test.groups.take_change().is_some(), "the coordinator loads and reconciles");
    assert_eq!(test.state.inputs.metrics.logs.strays_removed.get(), 1);
}
