//! Two brokers of which the metadata leader hears one after the other that they have died, or can't
//! read a replica.

use std::{collections::BTreeMap, future::Future, pin::Pin, sync::Mutex};

use tidelog_metadata::{
    ReplicaAssignment,
    record::{Endpoint, SecurityProtocol},
};
use tidelog_peers::{
    Answer, AskError, Courier, Heartbeat, Introduction, PeerMetrics, Peers, Request,
};
use tidelog_types::{BrokerEpoch, replication::DamagedReplica};
use tokio::runtime::Runtime;

use super::*;
use crate::{
    common::clock::ClusterClock,
    lifecycle::{BrokerRequest, Cluster, Joining},
    metadata::metadata_loop::MembersConfig,
};

const LISTENER: &str = "CONTROLLER";
const PAIR: [BrokerId; 2] = [BrokerId(2), BrokerId(3)];

/// When each other node was last heard.
#[derive(Default)]
struct Heard(Mutex<BTreeMap<u64, Instant>>);

impl Heard {
    fn now(&self, node: BrokerId) {
        self.0.lock().expect("nobody panics").insert(raft_id(node), Instant::now());
    }
}

impl Courier for Heard {
    fn ask(
        &self,
        _: u64,
        _: Request,
    ) -> Pin<Box<dyn Future<Output = Result<Answer, AskError>> + Send>> {
        unreachable!("the metadata leader asks nobody")
    }

    fn is_up(&self, _: u64) -> bool {
        true
    }

    fn heard_at(&self, raft_id: u64) -> Option<Instant> {
        self.0.lock().expect("nobody panics").get(&raft_id).copied()
    }
}

fn raft_id(node: BrokerId) -> u64 {
    u64::from(node.0.unsigned_abs()) + 6 // that of node 1 is 7
}

/// Broker 1 leads the metadata, and a partition has its replicas on the two others.
struct Trio {
    test: LoopTest,
    heard: Arc<Heard>,
    cluster: Arc<Cluster>,
    epochs: BTreeMap<BrokerId, BrokerEpoch>,
    _runtime: Runtime,
}

impl Trio {
    fn new() -> Trio {
        let runtime = Runtime::new().expect("threads");
        let mut test = LoopTest::with_recovered(Vec::new());
        let (registry, given) = (Registry::new(), &mut test.state.given);
        let me = Introduction {
            cluster_id: Some(given.registration.cluster_id),
            node_id: BrokerId(1),
            raft_id: raft_id(BrokerId(1)),
            directory_id: Uuid([1; 16]),
            incarnation_id: given.registration.incarnation_id,
            address: "nowhere:1".to_owned(),
            seeds: Vec::new(),
            is_new: false,
            generation: 0,
            version_max: tidelog_peers::PROTOCOL_VERSION,
        };
        let metrics = PeerMetrics::register(&registry).expect("new names");
        let heard = Arc::new(Heard::default());
        let courier = Arc::clone(&heard) as Arc<dyn Courier>;
        let peers = Peers::carried(me, courier, metrics, runtime.handle().clone());
        let joining = Joining { peers, runtime: runtime.handle().clone() };
        let (asked, requests) = bounded(8);
        let cluster =
            Arc::new(Cluster::new(joining, given.raft.clone(), ClusterClock::for_test(), asked));
        given.members = Some(Members::new(MembersConfig {
            cluster: Arc::clone(&cluster),
            requests,
            raft: given.raft.clone(),
            me: BrokerId(1),
            listener: LISTENER.to_owned(),
            session: Duration::from_secs(60),
            silence: Duration::from_millis(1500),
            tick: Duration::from_millis(10),
        }));
        test.state.on_event(Event::Leader { term: test.term }).expect("leads");
        let mut trio = Trio { test, heard, cluster, epochs: BTreeMap::new(), _runtime: runtime };
        trio.settle();
        for node in PAIR {
            trio.arrive(node);
            trio.stay(node);
        }
        let topic = CreateTopic {
            assignments: vec![ReplicaAssignment { partition: 0, broker_ids: PAIR.to_vec() }],
            configs: vec![("min.insync.replicas".to_owned(), Some("1".to_owned()))],
            ..CreateTopic::with_defaults("pair")
        };
        let _created = trio.test.create_topic(topic);
        trio.settle();
        assert_eq!(trio.standing(), (Some(PAIR[0]), PAIR.to_vec(), Vec::new()));
        trio
    }

    /// Commits all that was proposed.
    fn settle(&mut self) {
        while self.test.state.leading.as_ref().is_some_and(|leading| !leading.parked.is_empty()) {
            let event = take(&self.test.withheld);
            self.test.state.on_event(event).expect("a lawful event");
        }
    }

    /// Another process of a node asks to be registered.
    fn arrive(&mut self, node: BrokerId) {
        self.heard.now(node);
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
        self.settle();
        self.cluster.peers.find(raft_id(node), true);
    }

    /// A node's broker says that it is alive, and knows everything.
    fn stay(&mut self, node: BrokerId) {
        self.stay_with(node, Vec::new());
    }

    /// The same of one that can't read some of its replicas.
    fn stay_with(&mut self, node: BrokerId, damaged: Vec<DamagedReplica>) {
        self.heard.now(node);
        let known = self.test.state.image.cluster().broker(node).expect("it is registered");
        self.epochs.insert(node, known.broker_epoch);
        let heartbeat = Heartbeat {
            broker_id: node,
            broker_epoch: known.broker_epoch,
            metadata_index: self.test.state.image.index(),
            wants_shutdown: false,
            cannot_write: false,
            is_disk_slow: false,
            damaged,
            broken_links: None,
        };
        let (reply, _) = oneshot::channel();
        self.test.state.on_broker_request(BrokerRequest::Heartbeat(heartbeat, reply));
        self.settle();
    }

    /// Its process has ended, and this node finds nobody where it was.
    fn miss(&mut self, node: BrokerId) {
        self.cluster.peers.find(raft_id(node), false);
        self.test.state.on_broker_request(BrokerRequest::Died(node));
        self.settle();
    }

    /// The metadata leader looks after its cluster.
    fn look(&mut self) {
        self.test.state.watch_members();
        self.settle();
    }

    /// The pair's leader, who is in sync, and who else is complete.
    fn standing(&self) -> (Option<BrokerId>, Vec<BrokerId>, Vec<BrokerId>) {
        let topic = self.test.state.image.topics().get("pair").expect("a topic");
        let state = topic.partition(0).expect("its partition");
        (state.leader, state.isr.clone(), state.elr.clone())
    }
}

#[test]
fn whoever_returns_first_of_two_that_died_together_leads_however_soon_that_is() {
    for [returning, gone] in [PAIR, [PAIR[1], PAIR[0]]] {
        for is_missed in [true, false] {
            let mut trio = Trio::new();
            if is_missed {
                trio.miss(returning);
            }
            trio.arrive(returning); // the other one was heard a moment ago
            trio.look();
            trio.miss(gone);
            for _ in 0..3 {
                trio.heard.now(returning);
                trio.look();
            }
            trio.stay(returning);
            assert_eq!(trio.standing().0, Some(returning), "missed: {is_missed}");
        }
    }
}

#[test]
fn a_replica_leads_again_once_its_broker_can_read_it() {
    let mut trio = Trio::new();
    let settings = Arc::make_mut(&mut trio.test.state.given.settings);
    settings.broker.leader_imbalance_check_interval_seconds = 0; // it looks each time
    let topic_id = trio.test.state.image.topics().get("pair").expect("a topic").topic_id();
    let id = TopicIdPartition { topic_id, partition: 0 };
    let damaged = DamagedReplica { id, is_suspect: false };
    trio.stay(PAIR[1]); // its replica is whole
    for (damaged, leader) in [(vec![damaged], PAIR[1]), (Vec::new(), PAIR[0])] {
        trio.stay_with(PAIR[0], damaged);
        trio.look();
        assert_eq!(trio.standing(), (Some(leader), PAIR.to_vec(), Vec::new()));
    }
}
