//! A model cluster for tests, whose brokers have logs, may have stale metadata and may get late
//! responses. The logs show whether the controller ever elects a replica that lacks an acknowledged
//! record.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidelog_types::{
    BrokerEpoch, BrokerId, LeaderEpoch, PartitionEpoch, TopicId, TopicIdPartition, TopicSettings,
    replication_messages::{IsrRequest, IsrResponse},
    setting_definition::Property,
};

use super::election_config_changes::MIN_INSYNC;
use crate::{
    BrokerSetting, Controller, MetadataImage, record::PartitionRegistration,
    test_controller::ControllerTest,
};

pub(super) type Partition = (TopicId, i32);

/// The real state of the model cluster, alongside the controller and its metadata.
pub(super) struct TestCluster {
    pub test: ControllerTest,
    pub nodes: BTreeMap<BrokerId, Node>,
    /// The records acknowledged to `acks=all` producers, by partition.
    pub acknowledged: BTreeMap<Partition, Vec<u32>>,
    next_value: u32,
}

/// One broker of the model cluster.
pub(super) struct Node {
    pub is_alive: bool,
    pub incarnation: u8,
    pub disk: u8,
    /// The broker's possibly stale metadata image.
    image: Arc<MetadataImage>,
    logs: BTreeMap<Partition, Vec<u32>>,
    leads: BTreeMap<Partition, LeaderState>,
}

/// A model leader's state for one partition.
struct LeaderState {
    epoch: LeaderEpoch,
    partition_epoch: PartitionEpoch,
    isr: BTreeSet<BrokerId>,
    /// The maximal ISR: the committed ISR plus any proposed members.
    maximal: BTreeSet<BrokerId>,
    /// Each follower's broker epoch and log length, as reported in this leader epoch.
    follower_ends: BTreeMap<BrokerId, (BrokerEpoch, usize)>,
    epoch_start: usize,
    response: Option<IsrResponse>,
}

impl TestCluster {
    /// Creates brokers 1 to `brokers`, with broker 1 as the active controller.
    pub fn new(brokers: i32) -> TestCluster {
        let mut test = ControllerTest::with_brokers(1);
        let property = *TopicSettings::property(MIN_INSYNC).expect("a setting");
        let property = Box::leak(Box::new(Property { dynamic: true, ..property }));
        let minimum = BrokerSetting { property, value: "1".to_owned() };
        test.controller.config.broker_settings = vec![minimum];
        for id in 2..=brokers {
            test.join(id, 1, 0).expect("a valid registration");
            test.unfence(id).expect("its present registration");
        }
        let node = || Node {
            is_alive: true,
            incarnation: 1,
            disk: 0,
            image: Arc::clone(&test.image),
            logs: BTreeMap::new(),
            leads: BTreeMap::new(),
        };
        let nodes = (1..=brokers).map(|id| (BrokerId(id), node())).collect();
        TestCluster { test, nodes, acknowledged: BTreeMap::new(), next_value: 0 }
    }

    /// Makes a broker apply the latest metadata.
    pub fn apply_metadata(&mut self, id: BrokerId) {
        let image = Arc::clone(&self.test.image);
        let node = self.nodes.get_mut(&id).expect("a broker");
        if !node.is_alive {
            return;
        }
        node.image = Arc::clone(&image);
        // A broker leads only once its metadata includes its own registration.
        let is_registered = image.cluster().broker(id).is_some_and(|existing| {
            existing.incarnation_id.0[..2] == [node.disk, node.incarnation]
        });
        let states = partitions(&image);
        node.logs.retain(|partition, _| {
            states.get(partition).is_some_and(|state| state.replicas.contains(&id))
        });
        node.leads.retain(|partition, leading| {
            let state = states.get(partition);
            state.is_some_and(|s| s.leader == Some(id) && s.leader_epoch == leading.epoch)
        });
        for (partition, state) in states {
            if state.leader != Some(id) || !is_registered {
                continue;
            }
            let log = node.logs.entry(partition).or_default();
            let leading = node.leads.entry(partition).or_insert_with(|| LeaderState {
                epoch: state.leader_epoch,
                partition_epoch: PartitionEpoch(-1),
                isr: BTreeSet::new(),
                maximal: BTreeSet::new(),
                follower_ends: BTreeMap::new(),
                epoch_start: log.len(),
                response: None,
            });
            leading.update_isr(state.partition_epoch, &state.isr);
        }
    }

    /// Makes a broker append a record to every partition that it believes it leads.
    pub fn write(&mut self, id: BrokerId) {
        let node = self.nodes.get_mut(&id).filter(|node| node.is_alive).expect("a living broker");
        for partition in node.leads.keys() {
            self.next_value += 1;
            node.logs.get_mut(partition).expect("a leader has a log").push(self.next_value);
        }
        self.acknowledge(id);
    }

    /// Makes a broker replicate its leaders' logs and report its progress to them.
    pub fn fetch(&mut self, id: BrokerId) {
        let node = &self.nodes[&id];
        let existing = node.image.cluster().broker(id);
        let Some(broker_epoch) = existing.map(|existing| existing.broker_epoch) else { return };
        let followed = partitions(&node.image).into_iter().filter_map(|(partition, state)| {
            let leader = state.leader.filter(|leader| *leader != id)?;
            state.replicas.contains(&id).then_some((partition, leader, state.leader_epoch))
        });
        for (partition, leader, epoch) in followed.collect::<Vec<_>>() {
            let Some(node) = self.nodes.get_mut(&leader).filter(|node| node.is_alive) else {
                continue;
            };
            let leads = node.leads.get_mut(&partition).filter(|leads| leads.epoch == epoch);
            let Some(leads) = leads else { continue };
            let log = node.logs[&partition].clone();
            leads.follower_ends.insert(id, (broker_epoch, log.len()));
            self.nodes.get_mut(&id).expect("a broker").logs.insert(partition, log);
            self.acknowledge(leader);
        }
    }

    /// Acknowledges the records that a leader believes to be on all in-sync replicas.
    fn acknowledge(&mut self, id: BrokerId) {
        let node = &self.nodes[&id];
        for (partition, leads) in &node.leads {
            let states = partitions(&node.image);
            let (state, name) = (&states[partition], node.image.topics().get_by_id(partition.0));
            let stale_controller = Controller::new(Arc::clone(&node.image));
            let rules = stale_controller.election_rules(name.expect("a topic").name());
            if leads.isr.len() < state.min_insync_replicas(rules.min_insync_replicas) {
                continue;
            }
            let log = &node.logs[partition];
            let log_end = |follower: &BrokerId| match *follower == id {
                true => log.len(),
                false => leads.follower_ends.get(follower).map_or(0, |(_, log_end)| *log_end),
            };
            let high_watermark = leads.maximal.iter().map(log_end).min().expect("it is in sync");
            let acknowledged = self.acknowledged.entry(*partition).or_default();
            if high_watermark > acknowledged.len() {
                assert!(
                    log.starts_with(acknowledged),
                    "broker {id} overwrites what was acknowledged"
                );
                *acknowledged = log[..high_watermark].to_vec();
            }
        }
    }

    /// Makes a leader propose an ISR of its fully caught-up followers, plus the current members if
    /// `keeps_lagging` is set. The response is delivered later.
    pub fn propose_isr(&mut self, id: BrokerId, keeps_lagging: bool) {
        let node = self.nodes.get_mut(&id).filter(|node| node.is_alive).expect("a living broker");
        let cluster = node.image.cluster();
        let epoch = |id: &BrokerId| cluster.broker(*id).map(|broker| broker.broker_epoch);
        let Some(broker_epoch) = epoch(&id) else { return };
        let mut requests = Vec::new();
        for (partition, leads) in &mut node.leads {
            let end = node.logs[partition].len();
            let keeps_up = |other: &BrokerId| {
                let has_all = leads.follower_ends.get(other).is_some_and(|(_, held)| *held == end);
                *other == id || has_all || keeps_lagging && leads.isr.contains(other)
            };
            let replicas = &partitions(&node.image)[partition].replicas;
            let isr: Vec<BrokerId> = replicas.iter().copied().filter(keeps_up).collect();
            if leads.response.is_some() || end < leads.epoch_start || !isr.contains(&id) {
                continue;
            }
            leads.maximal.extend(&isr);
            let fetched = |id: &BrokerId| leads.follower_ends.get(id).map(|(epoch, _)| *epoch);
            let registered = |id: &BrokerId| fetched(id).or(epoch(id)).unwrap_or(BrokerEpoch(-1));
            requests.push(IsrRequest {
                id: TopicIdPartition { topic_id: partition.0, partition: partition.1 },
                leader_epoch: leads.epoch,
                partition_epoch: leads.partition_epoch,
                isr: isr.iter().map(|id| (*id, registered(id))).collect(),
            });
        }
        let alive = self.nodes.iter().filter(|(_, node)| node.is_alive).map(|(id, _)| *id);
        // A leader that drops its lagging followers also reports all other brokers as silent.
        let silent =
            self.nodes.keys().copied().filter(|other| !keeps_lagging && *other != id).collect();
        let isolation =
            crate::LeaderIsolation { silent, responsive: alive.collect(), ..Default::default() };
        let planned = self.test.controller.alter_isr(id, broker_epoch, &requests, &isolation);
        for response in self.test.play(planned).into_iter().flatten() {
            let node = self.nodes.get_mut(&id).expect("it asked");
            let partition = (response.id.topic_id, response.id.partition);
            node.leads.get_mut(&partition).expect("it asked").response = Some(response);
        }
    }

    /// Delivers the pending responses to a leader's ISR change requests.
    pub fn deliver_isr_responses(&mut self, id: BrokerId) {
        let node = self.nodes.get_mut(&id).expect("a broker");
        for leads in node.leads.values_mut() {
            if let Some(IsrResponse { result: Ok(state), .. }) = leads.response.take()
                && state.leader_epoch == leads.epoch
            {
                leads.update_isr(state.partition_epoch, &state.isr);
            }
        }
    }

    /// Kills a broker's process without the controller noticing.
    pub fn kill(&mut self, id: BrokerId) {
        let node = self.nodes.get_mut(&id).expect("a broker");
        node.is_alive = false;
        node.leads.clear();
    }

    /// Restarts a dead broker with its old disk or an empty one. It stays down if its registration
    /// is rejected.
    pub fn start(&mut self, id: BrokerId, is_empty: bool) {
        let node = self.nodes.get_mut(&id).expect("a broker");
        if node.is_alive {
            return;
        }
        let (incarnation, disk) = (node.incarnation + 1, (node.disk + u8::from(is_empty)) % 4);
        if self.test.join(id.0, incarnation, disk).is_err() {
            return;
        }
        (node.is_alive, node.incarnation, node.disk) = (true, incarnation, disk);
        if is_empty {
            node.logs.clear();
        }
        self.apply_metadata(id);
    }

    /// Checks the invariants of every partition's metadata.
    pub fn check(&self) {
        let image = &self.test.image;
        let cluster = image.cluster();
        for topic in image.topics().iter() {
            let rules = self.test.controller.election_rules(topic.name());
            for (number, state) in topic.partitions() {
                let id = (topic.topic_id(), number);
                let what = format!("{}-{number}: {state:?}", topic.name());
                assert_eq!(state.leader.is_some(), !state.isr.is_empty(), "{what}");
                let is_stopping = |id: &BrokerId| state.leader == Some(*id) && state.isr.len() == 1;
                for member in &state.isr {
                    let broker = cluster.broker(*member).expect("a registered broker");
                    assert!(!broker.fenced, "fenced, and in sync: {what}");
                    assert!(broker.is_active() || is_stopping(member), "it stops: {what}");
                }
                let is_enough =
                    state.isr.len() >= state.min_insync_replicas(rules.min_insync_replicas);
                assert!(!is_enough || state.elr.is_empty(), "eligible for nothing: {what}");
                let could_lead = state.isr_and_elr().any(|id| cluster.is_active(id));
                assert!(state.leader.is_some() || !could_lead, "somebody could lead: {what}");
                self.check_complete(id, state, &what);
            }
        }
    }

    /// Checks that every ISR and ELR member has all acknowledged records.
    fn check_complete(&self, id: Partition, state: &PartitionRegistration, what: &str) {
        let Some(acknowledged) = self.acknowledged.get(&id) else { return };
        for member in state.isr_and_elr() {
            let log = self.nodes[&member].logs.get(&id).map_or(&[][..], Vec::as_slice);
            assert!(log.starts_with(acknowledged), "broker {member} lacks records: {what}");
        }
    }
}

impl LeaderState {
    /// Adopts an ISR if its partition epoch is newer than the current one.
    fn update_isr(&mut self, partition_epoch: PartitionEpoch, isr: &[BrokerId]) {
        if partition_epoch > self.partition_epoch {
            self.partition_epoch = partition_epoch;
            self.isr = isr.iter().copied().collect();
            self.maximal.clone_from(&self.isr);
        }
    }
}

pub(super) fn partitions(image: &MetadataImage) -> BTreeMap<Partition, PartitionRegistration> {
    let topics = image.topics().iter();
    let states = topics.flat_map(|topic| {
        topic
            .partitions()
            .map(|(number, state)| ((topic.topic_id(), number), state.as_ref().clone()))
    });
    states.collect()
}
