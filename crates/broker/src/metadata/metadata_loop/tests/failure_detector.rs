//! Tests of the controller when brokers die, have a damaged replica, or hand a partition over.

use std::{
    collections::BTreeMap,
    future::Future,
    pin::Pin,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use tidelog_metadata::{
    ReplicaAssignment,
    record::{Endpoint, SecurityProtocol},
};
use tidelog_peers::{
    Heartbeat, NodeInfo, PeerMetrics, Peers, Request, Response, RpcError, SimulatedNetwork,
};
use tidelog_types::{BrokerEpoch, replication_messages::DamagedReplica};
use tokio::runtime::Runtime;

use super::*;
use crate::{
    common::clock::ClusterClock,
    lifecycle::{BrokerRequest, Cluster},
    metadata::metadata_loop::MembersConfig,
};

const LISTENER: &str = "CONTROLLER";
const PAIR: [BrokerId; 2] = [BrokerId(2), BrokerId(3)];

/// A fake transport that reports when each other node last sent a message.
#[derive(Default)]
struct FakeContacts {
    received_at: Mutex<BTreeMap<u64, Instant>>,
    /// Otherwise every handover times out.
    finishes_writes: AtomicBool,
}

impl FakeContacts {
    fn record(&self, node: BrokerId) {
        self.received_at.lock().expect("nobody panics").insert(raft_id(node), Instant::now());
    }
}

impl SimulatedNetwork for FakeContacts {
    fn send(
        &self,
        _: u64,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Result<Response, RpcError>> + Send>> {
        match request {
            Request::FinishWrites { .. } if self.finishes_writes.load(Ordering::Relaxed) => {
                Box::pin(std::future::ready(Ok(Response::WritesFinished)))
            }
            _ => Box::pin(std::future::pending()),
        }
    }

    fn is_up(&self, _: u64) -> bool {
        true
    }

    fn last_received_at(&self, raft_id: u64) -> Option<Instant> {
        self.received_at.lock().expect("nobody panics").get(&raft_id).copied()
    }
}

fn raft_id(node: BrokerId) -> u64 {
    u64::from(node.0.unsigned_abs()) + 6 // node 1 has Raft id 7
}

/// A test fixture: broker 1 is the controller, and one partition has replicas on brokers 2 and 3.
struct ThreeBrokers {
    test: LoopTest,
    contacts: Arc<FakeContacts>,
    cluster: Arc<Cluster>,
    epochs: BTreeMap<BrokerId, BrokerEpoch>,
    _runtime: Runtime,
}

impl ThreeBrokers {
    fn new() -> ThreeBrokers {
        let runtime = Runtime::new().expect("threads");
        let mut test = LoopTest::with_recovered(Vec::new());
        let (registry, inputs) = (Registry::new(), &mut test.state.inputs);
        let me = NodeInfo {
            cluster_id: Some(inputs.registration.cluster_id),
            node_id: BrokerId(1),
            raft_id: raft_id(BrokerId(1)),
            directory_id: Uuid([1; 16]),
            incarnation_id: inputs.registration.incarnation_id,
            address: "nowhere:1".to_owned(),
            seeds: Vec::new(),
            is_new: false,
            generation: 0,
            version_max: tidelog_peers::PROTOCOL_VERSION,
        };
        let metrics = PeerMetrics::register(&registry).expect("new names");
        let contacts = Arc::new(FakeContacts::default());
        let courier = Arc::clone(&contacts) as Arc<dyn SimulatedNetwork>;
        let peers = Peers::simulated(me, courier, metrics, runtime.handle().clone());
        let handle = runtime.handle().clone();
        let (sender, requests) = bounded(8);
        let cluster = Arc::new(Cluster::new(
            peers,
            handle,
            inputs.raft.clone(),
            ClusterClock::for_test(),
            sender,
        ));
        inputs.members = Some(Members::new(MembersConfig {
            cluster: Arc::clone(&cluster),
            requests,
            raft: inputs.raft.clone(),
            me: BrokerId(1),
            listener: LISTENER.to_owned(),
            session: Duration::from_secs(60),
            silence: Duration::from_millis(1500),
            heartbeat_interval: Duration::from_millis(500),
            tick: Duration::from_millis(10),
        }));
        test.state.on_event(RaftEvent::Leader { term: test.term }).expect("leads");
        let mut brokers =
            ThreeBrokers { test, contacts, cluster, epochs: BTreeMap::new(), _runtime: runtime };
        brokers.commit_all();
        for node in PAIR {
            brokers.register(node);
            brokers.heartbeat(node);
        }
        let topic = CreateTopic {
            assignments: vec![ReplicaAssignment { partition: 0, broker_ids: PAIR.to_vec() }],
            configs: vec![("min.insync.replicas".to_owned(), Some("1".to_owned()))],
            ..CreateTopic::with_defaults("pair")
        };
        let _created = brokers.test.create_topic(topic);
        brokers.commit_all();
        assert_eq!(brokers.leader_isr_elr(), (Some(PAIR[0]), PAIR.to_vec(), Vec::new()));
        brokers
    }

    /// Plans the shutdown of the partition's leader, and then a topic.
    fn begin_handover(&mut self) -> Created {
        let controller = &self.test.state.active.as_ref().expect("it is active").controller;
        let planned = controller.begin_shutdown(PAIR[0], self.epochs[&PAIR[0]]);
        self.test.state.propose(planned.records, Vec::new());
        // With more replicas, a death would shrink its ISR to one, and wait for signs of life.
        let later = CreateTopic { replication_factor: 1, ..CreateTopic::with_defaults("later") };
        let created = self.test.create_topic(later);
        assert_eq!(self.held_plans(), 2);
        created
    }

    fn held_plans(&self) -> usize {
        self.test.state.active.as_ref().map_or(0, |active| active.held.len())
    }

    /// Waits for the handovers, and commits all pending proposals.
    fn commit_all(&mut self) {
        while self.held_plans() > 0 {
            let requests = &self.test.state.inputs.members.as_ref().expect("a cluster").requests;
            let ended = requests.recv_timeout(Duration::from_secs(20)).expect("a handover ends");
            self.test.state.on_broker_request(ended);
        }
        while self.test.state.active.as_ref().is_some_and(|leading| !leading.parked.is_empty()) {
            let event = next_event(&self.test.withheld);
            self.test.state.on_event(event).expect("a valid event");
        }
    }

    /// Registers a new process for this node.
    fn register(&mut self, node: BrokerId) {
        self.contacts.record(node);
        let port = u16::try_from(node.0).expect("a small number");
        let endpoint = Endpoint {
            listener: LISTENER.to_owned(),
            host: "nowhere".to_owned(),
            port,
            security_protocol: SecurityProtocol::Plaintext,
        };
        let registration = RegisterBrokerRequest {
            raft_id: raft_id(node),
            directories: vec![Uuid([port as u8; 16])],
            endpoints: vec![endpoint],
            ..registration(node)
        };
        let (reply, _) = oneshot::channel();
        let registration = Box::new(registration);
        self.test.state.on_broker_request(BrokerRequest::Register { registration, reply });
        self.commit_all();
        self.cluster.peers.set_reachable(raft_id(node), true);
    }

    /// Sends a heartbeat from a broker whose metadata is up to date.
    fn heartbeat(&mut self, node: BrokerId) {
        self.heartbeat_with(node, Vec::new());
    }

    /// Sends a heartbeat that reports damaged replicas.
    fn heartbeat_with(&mut self, node: BrokerId, damaged: Vec<DamagedReplica>) {
        self.contacts.record(node);
        let known = self.test.state.image.cluster().broker(node).expect("it is registered");
        self.epochs.insert(node, known.broker_epoch);
        let heartbeat = Heartbeat {
            broker_id: node,
            broker_epoch: known.broker_epoch,
            metadata_index: self.test.state.image.index(),
            wants_shutdown: false,
            cannot_write: false,
            is_disk_slow: false,
            disk: None,
            replaying: Vec::new(),
            successors_behind: Vec::new(),
            damaged,
            broken_links: None,
        };
        let (reply, _) = oneshot::channel();
        self.test.state.on_broker_request(BrokerRequest::Heartbeat(heartbeat, reply));
        self.commit_all();
    }

    /// Reports to the controller that a node's process has exited.
    fn kill(&mut self, node: BrokerId) {
        self.cluster.peers.set_reachable(raft_id(node), false);
        self.test.state.on_broker_request(BrokerRequest::Died(node));
        self.commit_all();
    }

    /// Runs the controller's periodic checks.
    fn tick(&mut self) {
        self.test.state.on_tick();
        self.commit_all();
    }

    /// Returns the partition's leader, ISR and ELR.
    fn leader_isr_elr(&self) -> (Option<BrokerId>, Vec<BrokerId>, Vec<BrokerId>) {
        let topic = self.test.state.image.topics().get("pair").expect("a topic");
        let state = topic.partition(0).expect("its partition");
        (state.leader, state.isr.clone(), state.elr.clone())
    }
}

#[test]
fn the_first_of_two_brokers_that_died_together_to_return_becomes_leader() {
    for [returning, gone] in [PAIR, [PAIR[1], PAIR[0]]] {
        for is_missed in [true, false] {
            let mut brokers = ThreeBrokers::new();
            if is_missed {
                brokers.kill(returning);
            }
            brokers.register(returning); // the other broker still looks alive
            brokers.tick();
            brokers.kill(gone);
            for _ in 0..3 {
                brokers.contacts.record(returning);
                brokers.tick();
            }
            brokers.heartbeat(returning);
            assert_eq!(brokers.leader_isr_elr().0, Some(returning), "missed: {is_missed}");
        }
    }
}

#[test]
fn a_replica_leads_again_once_its_broker_can_read_it_and_leader_rebalancing_is_on() {
    let mut brokers = ThreeBrokers::new();
    brokers.contacts.finishes_writes.store(true, Ordering::Relaxed);
    let settings = Arc::make_mut(&mut brokers.test.state.inputs.settings);
    settings.broker.leader_imbalance_check_interval_seconds = 0; // rebalance leaders on every tick
    let topic_id = brokers.test.state.image.topics().get("pair").expect("a topic").topic_id();
    let id = TopicIdPartition { topic_id, partition: 0 };
    let damaged = DamagedReplica::new(id, false);
    brokers.heartbeat(PAIR[1]); // the second replica is undamaged
    for (damaged, is_enabled, leader) in
        [(vec![damaged], true, PAIR[1]), (Vec::new(), false, PAIR[1]), (Vec::new(), true, PAIR[0])]
    {
        let settings = Arc::make_mut(&mut brokers.test.state.inputs.settings);
        settings.broker.auto_leader_rebalance_enable = is_enabled;
        brokers.heartbeat_with(PAIR[0], damaged);
        brokers.tick();
        assert_eq!(brokers.leader_isr_elr(), (Some(leader), PAIR.to_vec(), Vec::new()));
    }
}

#[test]
fn a_planned_election_goes_ahead_only_if_the_leader_confirms_it() {
    for (responds, leader, later_plan) in
        [(true, PAIR[1], Ok(())), (false, PAIR[0], Err(ErrorCode::NotController))]
    {
        let mut brokers = ThreeBrokers::new();
        brokers.contacts.finishes_writes.store(responds, Ordering::Relaxed);
        let mut created = brokers.begin_handover();
        brokers.commit_all();
        assert_eq!(brokers.leader_isr_elr().0, Some(leader));
        assert_eq!(result_of(&mut created), Some(later_plan));
    }
}

#[test]
fn a_failover_waits_for_no_handover() {
    let mut brokers = ThreeBrokers::new();
    let mut created = brokers.begin_handover();
    brokers.cluster.peers.set_reachable(raft_id(PAIR[1]), false);
    brokers.test.state.on_broker_request(BrokerRequest::Died(PAIR[1]));
    assert_eq!(brokers.held_plans(), 0);
    assert_eq!(result_of(&mut created), Some(Err(ErrorCode::NotController)));
    brokers.contacts.record(PAIR[0]); // the ISR shrinks only to a broker that is known to run
    brokers.tick();
    let (leader, isr, _) = brokers.leader_isr_elr();
    assert_eq!((leader, isr), (Some(PAIR[0]), vec![PAIR[0]]));
}

#[test]
fn held_plans_fail_with_a_dropped_proposal_and_with_the_controller() {
    for is_deposed in [false, true] {
        let mut brokers = ThreeBrokers::new();
        let _earlier = brokers.test.create("earlier");
        let mut created = brokers.begin_handover();
        let state = &mut brokers.test.state;
        match is_deposed {
            true => state.on_follower(None),
            false => state.on_dropped(&[state.next_ticket - 1]),
        }
        assert_eq!(result_of(&mut created), Some(Err(ErrorCode::NotController)));
        assert!(state.active.iter().all(|it| it.controller.image().cluster().is_active(PAIR[0])));
    }
}

#[test]
fn learners_get_every_heartbeat_while_fencing_waits_for_signs_of_life() {
    let mut brokers = ThreeBrokers::new();
    let interval = |brokers: &ThreeBrokers| {
        brokers.test.state.inputs.members.as_ref().unwrap().learner_heartbeat_interval.as_millis()
    };
    brokers.tick();
    let idle = interval(&brokers);
    brokers.kill(PAIR[0]); // the ISR would shrink to one replica
    let waiting = interval(&brokers);
    brokers.contacts.record(PAIR[1]);
    (0..2).for_each(|_| brokers.tick());
    assert_eq!([idle, waiting, interval(&brokers)], [150, 0, 150]);
}
