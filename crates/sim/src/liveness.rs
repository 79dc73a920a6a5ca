//! The checks that something happens in time: writes resume, and replaced leaders stop serving.

use std::{collections::BTreeMap, time::Duration};

use rand::rngs::StdRng;
use tidelog_metadata::MetadataImage;
use tidelog_raft::Role;
use tidelog_types::{BrokerId, LeaderEpoch, ProducerId, TopicIdPartition};

use crate::{
    consumer::{leader_partition, local_partition},
    invariants::ClusterModel,
    network::Network,
    node::Node,
    producer::Producer,
    scenario_config::Scenario,
    situation_coverage::{Situation, reach},
    violation::{Check, ensure},
};

/// The time within which a new client must be able to write (see [`Availability`]).
pub const WRITE_WITHIN: Duration = Duration::from_secs(5);
/// The interval between checks of leases and of the availability rule's precondition.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long a running node may serve as a partition's leader after its successor has begun to.
const STALE_LEADER_MAX: Duration = Duration::from_secs(3);
/// Time between a probe's success and the next probe.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// Producer ids of probes start above those of the other producers.
const FIRST_PROBE_ID: i64 = 1000;

/// Checks the availability rule with one probe at a time for each partition.
///
/// The rule: if the controller and `min.insync.replicas` complete replicas reach each other both
/// ways and their disks work, a new client can write within 5 s, however long other faults last.
pub struct Availability {
    probes: BTreeMap<TopicIdPartition, Probe>,
    probes_started: i64,
    last_fault_at: Duration,
    /// The situations that are reached if a write succeeds long after the last permanent fault
    /// began.
    lasting_faults: Vec<Situation>,
}

/// A new client that writes one batch.
struct Probe {
    producer: Producer,
    starts_at: Duration,
    /// How long the availability rule's precondition has held since this probe and the last fault
    /// began.
    waited: Duration,
}

/// The time since which each replaced leader has been serving clients alongside its successor.
#[derive(Default)]
pub struct StaleLeaders(BTreeMap<(TopicIdPartition, BrokerId), Duration>);

/// The nodes and their network links at one instant.
pub struct Topology<'a> {
    pub nodes: &'a [Node],
    pub network: &'a Network,
    pub now: Duration,
}

impl Availability {
    pub fn new(model: &ClusterModel) -> Availability {
        let ids = model.partitions.keys().zip(0..);
        let probes: BTreeMap<_, _> =
            ids.map(|(id, number)| (*id, Probe::new(*id, number, model.time.now))).collect();
        Availability {
            probes_started: probes.len() as i64,
            probes,
            last_fault_at: model.time.now,
            lasting_faults: Vec::new(),
        }
    }

    /// Restarts the availability rule's 5 s limit when a fault begins.
    pub fn on_fault(&mut self, now: Duration, lasting: Option<Situation>) {
        self.last_fault_at = now;
        self.lasting_faults.extend(lasting);
        self.probes.values_mut().for_each(|probe| probe.waited = Duration::ZERO);
    }

    /// Runs the probes, and replaces those that have succeeded.
    pub fn step(&mut self, nodes: &[Node], model: &mut ClusterModel, random: &mut StdRng) {
        let now = model.time.now;
        for (id, probe) in self.probes.iter_mut().filter(|(_, probe)| now >= probe.starts_at) {
            probe.producer.step(nodes, model, random, false);
            if probe.producer.is_done().is_err() {
                continue;
            }
            if now >= self.last_fault_at + WRITE_WITHIN {
                self.lasting_faults.iter().copied().for_each(reach);
            }
            *probe = Probe::new(*id, self.probes_started, now + PROBE_INTERVAL);
            self.probes_started += 1;
        }
    }

    /// Checks that no probe has waited too long while a write was possible. Call every
    /// [`CHECK_INTERVAL`].
    pub fn check(&mut self, topology: &Topology<'_>, model: &ClusterModel, min_insync: u32) {
        let controllers = topology.controllers();
        for (id, probe) in &mut self.probes {
            let state = model.state(*id);
            let complete: Vec<BrokerId> = state.isr_and_elr().collect();
            let needed = state.min_insync_replicas(min_insync);
            let holds_with = |controller| topology.has_clique(&[controller], &complete, needed);
            let holds = !controllers.is_empty() && controllers.iter().copied().all(holds_with);
            if holds && topology.now >= probe.starts_at {
                probe.waited += CHECK_INTERVAL;
            }
            ensure!(
                Check::Availability,
                probe.waited <= WRITE_WITHIN,
                "{}: no write for {WRITE_WITHIN:?}, although the controller (one of \
                 {controllers:?}) and {needed} complete replicas reach each other: {state:?}",
                model.partitions[id]
            );
        }
    }
}

impl Probe {
    fn new(id: TopicIdPartition, number: i64, starts_at: Duration) -> Probe {
        let producer = Producer::probe(ProducerId(FIRST_PROBE_ID + number), id, starts_at);
        Probe { producer, starts_at, waited: Duration::ZERO }
    }
}

impl StaleLeaders {
    /// Checks that no replaced leader keeps serving clients for too long. Call every
    /// [`CHECK_INTERVAL`].
    pub fn check(&mut self, Topology { nodes, now, .. }: &Topology<'_>, model: &ClusterModel) {
        let before = std::mem::take(&mut self.0);
        for (id, committed_log) in &model.partitions {
            let mut serving = Vec::new();
            for node in nodes.iter().filter(|node| !node.is_paused(*now)) {
                let Some(view) =
                    local_partition(node, *id).and_then(|it| it.offsets(LeaderEpoch::NONE).ok())
                else {
                    continue;
                };
                node.clock.install(*now);
                match leader_partition(node, *id) {
                    Some(_) => serving.push((view.leader_epoch, node.id)),
                    None => reach(Situation::LeaseExpired),
                }
            }
            serving.sort_unstable();
            let Some(((_, successor), replaced)) = serving.split_last() else { continue };
            for (_, node) in replaced {
                let since = before.get(&(*id, *node)).copied().unwrap_or(*now);
                ensure!(
                    Check::Lease,
                    *now - since <= STALE_LEADER_MAX,
                    "{committed_log}: node {node} has served as leader beside its successor \
                     {successor} for {STALE_LEADER_MAX:?}"
                );
                self.0.insert((*id, *node), since);
            }
        }
    }
}

impl Topology<'_> {
    /// Returns the active controller if it has a working quorum, or else the voters that could have
    /// one. Election time counts against the availability limit.
    fn controllers(&self) -> Vec<BrokerId> {
        let running = self.nodes.iter().filter_map(|node| Some((node, node.running.as_ref()?)));
        let newest = running.clone().map(|(_, it)| it.group()).max_by_key(|group| group.index);
        let raft_ids = newest.map(|group| group.voters).unwrap_or_default();
        let voters = self.nodes.iter().filter(|node| raft_ids.contains(&node.raft_id));
        let voters: Vec<BrokerId> = voters.map(|node| node.id).collect();
        let has_quorum = |id: &BrokerId| {
            let reached = voters.iter().filter(|other| self.are_connected(*id, **other));
            2 * reached.count() > raft_ids.len()
        };
        let leaders = running.filter(|(_, it)| it.raft_status().role == Role::Leader);
        match leaders.map(|(node, _)| node.id).find(has_quorum) {
            Some(controller) => vec![controller],
            None => voters.iter().copied().filter(has_quorum).collect(),
        }
    }

    /// Whether `needed` of the `candidates` reach each other and all `members`.
    fn has_clique(&self, members: &[BrokerId], candidates: &[BrokerId], needed: usize) -> bool {
        needed == 0
            || candidates.iter().enumerate().any(|(at, candidate)| {
                let members = [members, &[*candidate]].concat();
                members.iter().all(|member| self.are_connected(*member, *candidate))
                    && self.has_clique(&members, &candidates[at + 1..], needed - 1)
            })
    }

    /// Whether two nodes work and reach each other both ways.
    fn are_connected(&self, one: BrokerId, other: BrokerId) -> bool {
        let works = |id| self.nodes.iter().any(|node| node.id == id && node.works(self.now));
        works(one) && works(other) && self.network.are_connected(one.0, other.0)
    }
}

/// Checks that every partition has the leader that it had in `before`.
pub fn check_leaders_unchanged(before: &MetadataImage, now: &MetadataImage) {
    for (old, new) in before.topics().iter().zip(now.topics().iter()) {
        for ((number, before), (_, now)) in old.partitions().zip(new.partitions()) {
            ensure!(
                Check::StableLeaders,
                before.leader == now.leader,
                "{}-{number}: mild slowness changed the leader from {:?} to {:?}",
                old.name(),
                before.leader,
                now.leader
            );
        }
    }
}

/// Whether the voters keep their majority if any one rack fails.
///
/// # Errors
/// Names a rack that has too many of them.
pub fn are_voters_spread(scenario: &Scenario, voters: &[usize]) -> Result<(), String> {
    let racks = || voters.iter().filter_map(|node| scenario.rack(*node));
    match racks().find(|rack| 2 * racks().filter(|other| other == rack).count() >= voters.len()) {
        Some(rack) => Err(format!("rack {rack} has half of the voters {voters:?} or more")),
        None => Ok(()),
    }
}
