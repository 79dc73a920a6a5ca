//! Brokers with logs, for tests: what they believe of the metadata may be old, and what they ask
//! for may be answered late. The logs tell whether a plan ever made a leader of somebody who lacks
//! a record that was acknowledged.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidelog_types::{
    BrokerEpoch, BrokerId, LeaderEpoch, PartitionEpoch, TopicId, TopicIdPartition, TopicSettings,
    property::Property,
    replication::{IsrAnswer, IsrRequest},
};

use super::rules::MIN_INSYNC;
use crate::{
    BrokerSetting, Controller, MetadataImage, controller_test::ControllerTest,
    record::PartitionRegistration,
};

pub(super) type Partition = (TopicId, i32);

/// The cluster as it is, beside the metadata that the controller has of it.
pub(super) struct World {
    pub test: ControllerTest,
    pub nodes: BTreeMap<BrokerId, Node>,
    /// What was acknowledged to producers that wait for all in-sync replicas.
    pub acknowledged: BTreeMap<Partition, Vec<u32>>,
    next_value: u32,
}

/// One broker.
pub(super) struct Node {
    pub is_alive: bool,
    pub incarnation: u8,
    pub disk: u8,
    /// The metadata that it has.
    seen: Arc<MetadataImage>,
    logs: BTreeMap<Partition, Vec<u32>>,
    leads: BTreeMap<Partition, Leading>,
}

/// What a leader knows of its followers.
struct Leading {
    epoch: LeaderEpoch,
    partition_epoch: PartitionEpoch,
    isr: BTreeSet<BrokerId>,
    /// Who may be in sync by what it asked for, too.
    maximal: BTreeSet<BrokerId>,
    /// What followers said in this epoch that they have, each in its registration.
    held: BTreeMap<BrokerId, (BrokerEpoch, usize)>,
    began_at: usize,
    answer: Option<IsrAnswer>,
}

impl World {
    /// Brokers 1 to `brokers`; the first one leads the metadata.
    pub fn new(brokers: i32) -> World {
        let mut test = ControllerTest::with_brokers(1);
        let property = *TopicSettings::property(MIN_INSYNC).expect("a setting");
        let property = Box::leak(Box::new(Property { dynamic: true, ..property }));
        let minimum = BrokerSetting { property, value: "1".to_owned() };
        test.controller.config.broker_settings = vec![minimum];
        for id in 2..=brokers {
            test.join(id, 1, 0).expect("a lawful registration");
            test.unfence(id).expect("its present registration");
        }
        let node = || Node {
            is_alive: true,
            incarnation: 1,
            disk: 0,
            seen: Arc::clone(&test.image),
            logs: BTreeMap::new(),
            leads: BTreeMap::new(),
        };
        let nodes = (1..=brokers).map(|id| (BrokerId(id), node())).collect();
        World { test, nodes, acknowledged: BTreeMap::new(), next_value: 0 }
    }

    /// A broker takes over the newest metadata.
    pub fn look(&mut self, id: BrokerId) {
        let image = Arc::clone(&self.test.image);
        let node = self.nodes.get_mut(&id).expect("a broker");
        if !node.is_alive {
            return;
        }
        node.seen = Arc::clone(&image);
        // It leads once it knows of its own registration.
        let is_registered = image
            .cluster()
            .broker(id)
            .is_some_and(|known| known.incarnation_id.0[..2] == [node.disk, node.incarnation]);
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
            let leading = node.leads.entry(partition).or_insert_with(|| Leading {
                epoch: state.leader_epoch,
                partition_epoch: PartitionEpoch(-1),
                isr: BTreeSet::new(),
                maximal: BTreeSet::new(),
                held: BTreeMap::new(),
                began_at: log.len(),
                answer: None,
            });
            leading.follow(state.partition_epoch, &state.isr);
        }
    }

    /// Whoever believes that it leads appends a record.
    pub fn write(&mut self, id: BrokerId) {
        let node = self.nodes.get_mut(&id).filter(|node| node.is_alive).expect("a living broker");
        for partition in node.leads.keys() {
            self.next_value += 1;
            node.logs.get_mut(partition).expect("a leader has a log").push(self.next_value);
        }
        self.acknowledge(id);
    }

    /// A broker takes over what its leaders have, and tells them.
    pub fn fetch(&mut self, id: BrokerId) {
        let node = &self.nodes[&id];
        let known = node.seen.cluster().broker(id);
        let Some(broker_epoch) = known.map(|known| known.broker_epoch) else { return };
        let followed = partitions(&node.seen).into_iter().filter_map(|(partition, state)| {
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
            leads.held.insert(id, (broker_epoch, log.len()));
            self.nodes.get_mut(&id).expect("a broker").logs.insert(partition, log);
            self.acknowledge(leader);
        }
    }

    /// Acknowledges what a leader believes to be on all in-sync replicas.
    fn acknowledge(&mut self, id: BrokerId) {
        let node = &self.nodes[&id];
        for (partition, leads) in &node.leads {
            let states = partitions(&node.seen);
            let (state, name) = (&states[partition], node.seen.topics().get_by_id(partition.0));
            let believes = Controller::new(Arc::clone(&node.seen));
            let rules = believes.election_rules(name.expect("a topic").name());
            if leads.isr.len() < state.min_insync_replicas(rules.min_insync_replicas) {
                continue;
            }
            let log = &node.logs[partition];
            let held = |follower: &BrokerId| match *follower == id {
                true => log.len(),
                false => leads.held.get(follower).map_or(0, |(_, held)| *held),
            };
            let high_watermark = leads.maximal.iter().map(held).min().expect("it is in sync");
            let known = self.acknowledged.entry(*partition).or_default();
            if high_watermark > known.len() {
                assert!(log.starts_with(known), "broker {id} overwrites what was acknowledged");
                *known = log[..high_watermark].to_vec();
            }
        }
    }

    /// A leader asks for the ISR that it wants: those who have all that it has, or who keep up with
    /// what it began with. The answer stays under way.
    pub fn wish(&mut self, id: BrokerId, keeps: bool) {
        let node = self.nodes.get_mut(&id).filter(|node| node.is_alive).expect("a living broker");
        let cluster = node.seen.cluster();
        let epoch = |id: &BrokerId| cluster.broker(*id).map(|broker| broker.broker_epoch);
        let Some(broker_epoch) = epoch(&id) else { return };
        let mut wishes = Vec::new();
        for (partition, leads) in &mut node.leads {
            let end = node.logs[partition].len();
            let keeps_up = |other: &BrokerId| {
                let has_all = leads.held.get(other).is_some_and(|(_, held)| *held == end);
                *other == id || has_all || keeps && leads.isr.contains(other)
            };
            let replicas = &partitions(&node.seen)[partition].replicas;
            let isr: Vec<BrokerId> = replicas.iter().copied().filter(keeps_up).collect();
            if leads.answer.is_some() || end < leads.began_at || !isr.contains(&id) {
                continue;
            }
            leads.maximal.extend(&isr);
            let fetched = |id: &BrokerId| leads.held.get(id).map(|(epoch, _)| *epoch);
            let registered = |id: &BrokerId| fetched(id).or(epoch(id)).unwrap_or(BrokerEpoch(-1));
            wishes.push(IsrRequest {
                id: TopicIdPartition { topic_id: partition.0, partition: partition.1 },
                leader_epoch: leads.epoch,
                partition_epoch: leads.partition_epoch,
                isr: isr.iter().map(|id| (*id, registered(id))).collect(),
            });
        }
        let alive = self.nodes.iter().filter(|(_, node)| node.is_alive).map(|(id, _)| *id);
        // A leader that keeps nobody who lags reports all others as silent.
        let silent = self.nodes.keys().copied().filter(|other| !keeps && *other != id).collect();
        let isolation =
            crate::LeaderIsolation { silent, responsive: alive.collect(), ..Default::default() };
        let planned = self.test.controller.alter_isr(id, broker_epoch, &wishes, &isolation);
        for answer in self.test.play(planned).into_iter().flatten() {
            let node = self.nodes.get_mut(&id).expect("it asked");
            let partition = (answer.id.topic_id, answer.id.partition);
            node.leads.get_mut(&partition).expect("it asked").answer = Some(answer);
        }
    }

    /// A leader is told what became of its wishes.
    pub fn hear(&mut self, id: BrokerId) {
        let node = self.nodes.get_mut(&id).expect("a broker");
        for leads in node.leads.values_mut() {
            if let Some(IsrAnswer { result: Ok(state), .. }) = leads.answer.take()
                && state.leader_epoch == leads.epoch
            {
                leads.follow(state.partition_epoch, &state.isr);
            }
        }
    }

    /// A broker's process ends; the cluster has not noticed yet.
    pub fn kill(&mut self, id: BrokerId) {
        let node = self.nodes.get_mut(&id).expect("a broker");
        node.is_alive = false;
        node.leads.clear();
    }

    /// A broker starts, with what it has on disk or with another one. It is let in if the cluster
    /// takes it.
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
        self.look(id);
    }

    /// Checks what must hold of the metadata at every moment.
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
                let could_lead = state.complete().any(|id| cluster.is_active(id));
                assert!(state.leader.is_some() || !could_lead, "somebody could lead: {what}");
                self.check_complete(id, state, &what);
            }
        }
    }

    /// Whoever may be elected has every acknowledged record.
    fn check_complete(&self, id: Partition, state: &PartitionRegistration, what: &str) {
        let Some(acknowledged) = self.acknowledged.get(&id) else { return };
        for member in state.complete() {
            let log = self.nodes[&member].logs.get(&id).map_or(&[][..], Vec::as_slice);
            assert!(log.starts_with(acknowledged), "broker {member} lacks records: {what}");
        }
    }
}

impl Leading {
    /// Takes over a state that is not older than the one that it has.
    fn follow(&mut self, partition_epoch: PartitionEpoch, isr: &[BrokerId]) {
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
