//! The simulation's main loop, which steps the nodes, network, clients and checks one event at a
//! time.

mod fault_injection;
mod idle_cost;
mod mirror_promotion;
mod restores;
mod tiered_storage;
pub mod written;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use tidelog_coordinator::modern_request::GroupKind;
use tidelog_metadata::{BEST_LOG_TIMEOUT, MetadataImage, record::ConfigResource};
use tidelog_types::{ProducerId, TopicIdPartition};
use tracing::{info, warn};

use self::{fault_injection::Repair, tiered_storage::PendingDeletion};
use crate::{
    backups::{BackupModel, PlannedRestore, restore_checks::RestoreChecks},
    balancing,
    committed_log::{CommittedLog, TrueTime},
    consumer::Consumer,
    consumer_group::Group,
    damage_signs,
    fault_plan::{FAULT_PERIOD, Fault},
    final_checks,
    invariants::ClusterModel,
    liveness::{self, Availability, CHECK_INTERVAL, StaleLeaders, Topology, WRITE_WITHIN},
    logging,
    mirror::{MirrorModel, SourceSession},
    modern_groups::ModernGroups,
    network::Network,
    node::{Node, Running},
    planted_bugs::{self, PlantedBug},
    producer::Producer,
    resource_limits,
    scenario_config::{Mode, RESTORED_TOPIC, Scenario, Timings},
    situation_coverage::{Situation, has_reached, reach},
    transactions::clients::TransactionClients,
    unclean_elections,
    violation::{Check, ensure},
};

/// The number of nodes that start at the beginning of a run.
const FIRST_NODES: usize = 3;
/// The maximum simulated time between two steps.
const STEP_MAX: Duration = Duration::from_millis(5);
/// The minimum simulated time between two steps.
const STEP_MIN: Duration = Duration::from_millis(1);
/// How long a cluster without faults may take to reach an expected state.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for each record of a log that passes to or from the store. A simulated block has only
/// about six records, and a read waits for several requests.
const RECORD_TRANSFER_TIME_MAX: Duration = Duration::from_millis(20);
/// Time until an ended process is started again.
const RESTARTS_AFTER: Duration = Duration::from_millis(300);
/// How long lasting faults are observed beyond the limit of the availability rule.
const OBSERVED_LONGER: Duration = Duration::from_secs(3);

/// The whole state of one simulation run: nodes, network, clients and checkers.
pub struct Simulation {
    scenario: Scenario,
    random: StdRng,
    now: Duration,
    network: Arc<Network>,
    nodes: Vec<Node>,
    clients: BTreeMap<TopicIdPartition, PartitionClients>,
    producers_started: i64,
    /// Whether the scenario's topics are created.
    creates_topics: bool,
    /// Whether producers create new batches.
    is_producing: bool,
    /// Whether the plain consumers and the classic group run.
    has_consumers: bool,
    group: Group,
    /// Set once the topics exist, if the scenario has transactions.
    transaction_clients: Option<TransactionClients>,
    /// Set once the topics exist, if the scenario has such groups.
    modern_groups: Option<ModernGroups>,
    model: ClusterModel,
    /// Set while faults last in liveness mode.
    availability: Option<Availability>,
    stale_leaders: StaleLeaders,
    /// The metadata before mild slowness began.
    stable_leaders: Option<Arc<MetadataImage>>,
    next_timed_checks_at: Duration,
    /// The largest drift of any clock so far, in parts per million.
    drift_ppm_max: u32,
    /// When each fault ends.
    repairs: Vec<(Duration, Repair)>,
    /// The node that is in the controlled shutdown of a rolling restart, and its time down.
    rolling_restart: Option<(usize, Duration)>,
    deletions: Vec<PendingDeletion>,
    /// Set if the scenario has backups.
    backups: Option<BackupModel>,
    /// Set once an operator wants a restore. It lists each point that the operator has tried.
    restores: Option<Vec<PlannedRestore>>,
    restore_checks: RestoreChecks,
    /// The lengths of the power losses that wait for a node to load a restored log.
    loader_outages: Vec<Duration>,
    /// Set once the topics exist, if the scenario has a mirror.
    mirror: Option<MirrorModel>,
    steps: u64,
}

struct PartitionClients {
    producers: Vec<Producer>,
    consumer: Consumer,
}

impl Simulation {
    /// Creates the scenario's nodes, which know each other's addresses but have no data yet.
    pub fn new(scenario: Scenario) -> Simulation {
        let mut random = StdRng::seed_from_u64(scenario.seed);
        let model = ClusterModel::new(scenario.clone());
        let store = model.tiering.as_ref().map(|tiering| tiering.store());
        let source = SourceSession::new(scenario.seed);
        let new_node = |index| Node::new(index, &scenario, store.cloned(), source.clone());
        let mut nodes: Vec<Node> = (0..scenario.nodes).map(new_node).collect();
        if scenario.has_late_nodes() {
            for node in nodes.iter_mut().skip(FIRST_NODES) {
                node.starts_at = Duration::from_millis(random.random_range(0..5000));
            }
        }
        Simulation {
            network: Network::new(random.random(), scenario.timings),
            now: Duration::ZERO,
            nodes,
            clients: BTreeMap::new(),
            producers_started: 0,
            creates_topics: true,
            is_producing: false,
            has_consumers: true,
            group: Group::new(),
            transaction_clients: None,
            modern_groups: None,
            backups: BackupModel::new(&scenario, &model),
            restores: None,
            restore_checks: RestoreChecks::default(),
            loader_outages: Vec::new(),
            model,
            availability: None,
            stale_leaders: StaleLeaders::default(),
            stable_leaders: None,
            next_timed_checks_at: Duration::ZERO,
            drift_ppm_max: 0,
            repairs: Vec::new(),
            rolling_restart: None,
            deletions: Vec::new(),
            mirror: None,
            steps: 0,
            random,
            scenario,
        }
    }

    /// Runs the whole simulation with these faults. Panics if a check fails.
    pub fn run(self, faults: Vec<Fault>) {
        self.run_with(|world| {
            let began = world.now;
            for Fault { at, what } in faults {
                world.run_to(began + at);
                world.inject(what);
            }
            let Scenario { mode, is_mild, loses_records, .. } = world.scenario;
            world.run_to(match (mode, loses_records) {
                (Mode::Safety, true) => began + FAULT_PERIOD + OBSERVED_LONGER,
                (Mode::Liveness, false) if !is_mild => world.now + WRITE_WITHIN + OBSERVED_LONGER,
                _ => began + FAULT_PERIOD,
            });
        });
    }

    /// Starts the cluster and its clients, calls `cause_faults`, and runs the final checks.
    fn run_with(mut self, cause_faults: impl FnOnce(&mut Simulation)) {
        info!(scenario = ?self.scenario, "starting a cluster");
        self.form_cluster();
        if self.scenario.loses_records {
            self.start_share_group_at_earliest();
            // A new controller delays unclean elections.
            self.run_to(BEST_LOG_TIMEOUT);
        }
        self.is_producing = true;
        self.transaction_clients = self
            .scenario
            .transactions
            .map(|plan| TransactionClients::new(self.scenario.seed, &plan));
        self.modern_groups =
            self.scenario.has_modern_groups.then(|| ModernGroups::new(&self.scenario));
        let (source, seed) = (self.nodes[0].source.clone(), self.scenario.seed);
        self.mirror = self.scenario.has_mirror.then(|| MirrorModel::new(source, seed, self.now));
        cause_faults(&mut self);
        if self.scenario.loses_records {
            self.finish_with_losses();
            return info!(steps = self.steps, "the history ends without a violation");
        }
        (self.is_producing, self.has_consumers) = (false, true);
        self.repair_all();
        self.finish();
        let batches: usize =
            self.model.partitions.values().map(CommittedLog::acknowledged_batches).sum();
        info!(batches, steps = self.steps, "the history ends without a violation");
    }

    fn form_cluster(&mut self) {
        if self.scenario.timings != Timings::Short {
            reach(Situation::DefaultTimings);
        }
        self.run_until(Check::Convergence, "the topics exist", |world| world.has_topics());
        if self.scenario.mode == Mode::Safety {
            return;
        }
        self.run_until(Check::Convergence, "the cluster has formed", |world| {
            world.voters()?;
            final_checks::has_converged(&world.model, &world.nodes)
        });
        self.run_until(Check::VoterRacks, "the voters are spread over the racks", |world| {
            liveness::are_voters_spread(&world.scenario, &world.voters()?)
        });
        self.availability = (!self.scenario.loses_records).then(|| Availability::new(&self.model));
        if self.scenario.is_mild {
            reach(Situation::MildSlowness);
            self.stable_leaders = Some(Arc::clone(self.model.metadata()));
        }
    }

    /// Waits until the cluster has recovered, and checks what it has stored.
    fn finish(&mut self) {
        let old_backups = self.stored_backups();
        self.finish_mirror();
        self.run_until(Check::Convergence, "all producers have their responses", |world| {
            world.producers().try_for_each(|producer| producer.is_done())
        });
        let healed = self.now;
        self.run_until(Check::Convergence, "the group's offset is read", |world| {
            let is_read = world.group.read_at().is_some_and(|at| at > healed);
            is_read.then_some(()).ok_or_else(|| "its members get no response".to_owned())
        });
        self.finish_transactions();
        self.run_until(Check::Convergence, "the modern groups have settled", |world| {
            let mut groups = world.modern_groups.iter();
            groups.try_for_each(|groups| groups.have_settled(world.model.metadata(), world.now))
        });
        self.modern_groups = None;
        self.finish_restore();
        if self.scenario.has_automatic_moves() {
            self.run_until(Check::Balance, "the controller has ended its moves", |world| {
                world.has_topics()?;
                balancing::is_done(&world.scenario, world.model.metadata(), &world.nodes)
            });
        }
        planted_bugs::damage_segments(&self.nodes);
        self.run_until(Check::Convergence, "all replicas are the same", |world| {
            world.has_topics()?;
            if world.rolling_restart.is_some() {
                return Err("a node is still stopping".to_owned());
            }
            final_checks::has_converged(&world.model, &world.nodes)?;
            final_checks::read_all_replicas(&world.model, &mut world.nodes)
        });
        self.run_until(Check::Deletion, "the files of removed replicas are deleted", |world| {
            final_checks::are_removed_logs_gone(&world.model, &world.nodes)
        });
        self.finish_store(&old_backups);
    }

    /// Makes the share group skip no record even if its own state is lost.
    fn start_share_group_at_earliest(&mut self) {
        let group = ConfigResource::Group(GroupKind::Share.name().to_owned());
        self.run_until(Check::Convergence, "the share group has its setting", |world| {
            for controller in world.controllers() {
                controller.broker.set_config(group.clone(), "share.auto.offset.reset", "earliest");
            }
            let configs = world.model.metadata().configs().get(&group);
            configs.map(drop).ok_or_else(|| "no controller has stored it".to_owned())
        });
    }

    /// Ends a run with unclean elections. In liveness mode, the copiers must commit again while the
    /// former leader is still down.
    fn finish_with_losses(&mut self) {
        if self.scenario.mode == Mode::Liveness {
            self.transaction_clients
                .iter_mut()
                .for_each(|it| it.heal(&self.nodes, &mut self.model));
            self.finish_transactions();
        }
        self.is_producing = false;
        self.repair_all();
        let old_backups = self.stored_backups();
        self.finish_transactions();
        self.run_until(Check::Convergence, "all replicas are in sync and stable", |world| {
            unclean_elections::has_converged(&world.model, &world.nodes)
        });
        let records = unclean_elections::check_final_logs(&self.model, &mut self.nodes);
        self.run_until(Check::ShareDelivery, "the share group has all new records", |world| {
            world.modern_groups.iter().try_for_each(|groups| groups.have_received(&records))
        });
        self.finish_store(&old_backups);
    }

    fn stored_backups(&self) -> Vec<String> {
        self.backups.iter().flat_map(BackupModel::stored_keys).collect()
    }

    fn finish_store(&mut self, old_backups: &[String]) {
        match self.backups {
            Some(_) => self.finish_backups(old_backups),
            None => self.finish_tiering(),
        }
    }

    fn finish_transactions(&mut self) {
        self.run_until(Check::Convergence, "all transactions have ended", |world| {
            let Some(clients) = &world.transaction_clients else { return Ok(()) };
            clients.are_done()?;
            world.model.transactions.have_all_ended()?;
            clients.check_offsets_match_outputs(&world.model);
            Ok(())
        });
    }

    fn run_to(&mut self, end: Duration) {
        while self.now < end {
            self.step();
        }
    }

    fn run_until(
        &mut self,
        check: Check,
        what: &str,
        holds: impl FnMut(&mut Simulation) -> Result<(), String>,
    ) {
        self.run_within(CONVERGENCE_TIMEOUT, check, what, holds);
    }

    /// Returns the time in which the longest log must pass to or from the remote store.
    fn transfer_timeout(&self) -> Duration {
        let logs = self.model.partitions.values();
        let records = logs.map(|log| log.committed_end.0).max().unwrap_or(0);
        CONVERGENCE_TIMEOUT.max(RECORD_TRANSFER_TIME_MAX * records as u32)
    }

    fn run_within(
        &mut self,
        timeout: Duration,
        check: Check,
        what: &str,
        mut holds: impl FnMut(&mut Simulation) -> Result<(), String>,
    ) {
        info!("waiting until {what}");
        let end = self.now + timeout;
        while let Err(why) = holds(self) {
            ensure!(check, self.now < end, "timed out waiting until {what}: {why}");
            self.run_to(self.now + CHECK_INTERVAL);
        }
    }

    /// Steps every node and client, runs the checks, and advances time to the next event.
    fn step(&mut self) {
        self.steps += 1;
        if planted_bugs::is_enabled(PlantedBug::PutBackUnnoticed) && self.steps.is_multiple_of(400)
        {
            self.nodes.iter_mut().for_each(Node::copy_disk);
        }
        let drift_max = self.now / 1_000_000 * self.drift_ppm_max;
        self.model.time = TrueTime { now: self.now, drift_max };
        self.network.deliver(self.now);
        self.model.tiering.iter().for_each(|tiering| tiering.store().deliver(self.now));
        self.repair_due();
        self.interrupt_load();
        let mut order: Vec<usize> = (0..self.nodes.len()).collect();
        order.shuffle(&mut self.random);
        order.iter().for_each(|at| self.step_node(*at));
        logging::set_context(self.now, None);
        self.model.check(&mut self.nodes);
        self.check_deletions();
        if let Some(backups) = &mut self.backups {
            if !self.scenario.loses_records {
                backups.acknowledgements.observe(&self.nodes, &self.model, self.group.committed());
            }
            backups.check(&mut self.model, self.transaction_clients.as_ref());
        }
        if let Some(planned) = &self.restores {
            self.restore_checks.check(planned, &self.model, &mut self.nodes);
        }
        self.step_mirror();
        self.run_clients();
        resource_limits::check(&self.nodes, &self.network);
        if let Some(before) = &self.stable_leaders {
            liveness::check_leaders_unchanged(before, self.model.metadata());
        }
        if self.now >= self.next_timed_checks_at {
            self.next_timed_checks_at += CHECK_INTERVAL;
            self.run_timed_checks();
            self.create_missing_topics();
            self.switch_tiering();
            self.request_restore();
        }
        let next = self.network.next_at().unwrap_or(Duration::MAX);
        self.now = next.clamp(self.now + STEP_MIN, self.now + STEP_MAX);
    }

    fn step_node(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        if !node.is_removed && self.model.metadata().cluster().is_decommissioned(node.directory_id)
        {
            reach(Situation::NodeDecommissioned);
            node.is_removed = true;
            node.stop(&self.network);
        }
        if node.is_removed || node.is_paused(self.now) {
            return;
        }
        logging::set_context(self.now, Some(node.id));
        node.clock.install(self.now);
        if node.running.is_none() {
            if self.now >= node.starts_at.max(node.hangs_until) {
                self.start(index);
            }
            return;
        }
        let ended = node.step(&self.network, self.now, &mut self.random);
        damage_signs::check(node, &self.model.damage);
        if let Err(why) = ended.and_then(|()| logging::ended_process()) {
            info!(why = format!("{why:#}"), "the process ends");
            if self.scenario.transactions.is_some() || self.scenario.tiering.is_some() {
                // Other nodes may act on what it has committed in this step.
                self.model.observe(&mut self.nodes);
            }
            self.stop(index, RESTARTS_AFTER);
        }
    }

    fn run_clients(&mut self) {
        if !self.scenario.loses_records && !self.scenario.is_restore_target {
            self.run_plain_clients();
        }
        let Simulation { nodes, model, .. } = self;
        self.transaction_clients.iter_mut().for_each(|clients| clients.step(nodes, model));
        if let Some(groups) = &mut self.modern_groups {
            groups.step(nodes, model.metadata(), self.now, self.is_producing);
        }
    }

    /// Steps the producers, consumers and classic group, whose checks allow no lost record.
    fn run_plain_clients(&mut self) {
        let Simulation { nodes, model, random, clients, producers_started, .. } = self;
        clients.retain(|id, _| model.partitions.contains_key(id));
        // With transactions, the copiers write as much as the second producer would.
        let producer_count = if self.scenario.transactions.is_some() { 1 } else { 2 };
        // Beside a mirror, they write as little as in liveness mode.
        let load = if self.scenario.has_mirror { Mode::Liveness } else { self.scenario.mode };
        for (id, committed_log) in &model.partitions {
            clients.entry(*id).or_insert_with(|| {
                let new_producer = |_| {
                    *producers_started += 1;
                    match self.scenario.has_idempotence {
                        true => Producer::new(ProducerId(*producers_started), *id, load),
                        false => Producer::without_idempotence(ProducerId(*producers_started), *id),
                    }
                };
                let mut producers = Vec::from_iter((0..producer_count).map(new_producer));
                if self.scenario.has_leader_acks && committed_log.allows_lost_batches() {
                    *producers_started += 1;
                    producers.push(Producer::with_leader_acks(ProducerId(*producers_started), *id));
                }
                PartitionClients { producers, consumer: Consumer::new(*id) }
            });
        }
        for PartitionClients { producers, consumer } in clients.values_mut() {
            producers.iter_mut().for_each(|it| it.step(nodes, model, random, self.is_producing));
            if self.has_consumers {
                consumer.step(nodes, model, random, self.now);
            }
        }
        self.availability.iter_mut().for_each(|rule| rule.step(nodes, model, random));
        if self.has_consumers {
            self.group.step(nodes, model.metadata(), random, self.now);
        }
    }

    fn run_timed_checks(&mut self) {
        let topology = Topology { nodes: &self.nodes, network: &self.network, now: self.now };
        self.stale_leaders.check(&topology, &self.model);
        if let Some(availability) = &mut self.availability {
            availability.check(&topology, &self.model, self.scenario.min_insync);
        }
        let may_reuse = [Situation::RetentionByAge, Situation::RetentionBySize].map(has_reached);
        let is_sought = may_reuse.contains(&true) && !has_reached(Situation::SegmentReused);
        if is_sought && final_checks::has_reused_segment(&self.nodes[0]) {
            reach(Situation::SegmentReused);
        }
    }

    fn start(&mut self, index: usize) {
        let others = self.nodes.iter().enumerate().filter(|(other, _)| *other != index);
        let others = others.map(|(_, node)| node.as_known_peer()).collect();
        let node = &mut self.nodes[index];
        info!("starts");
        let started = node.start(&self.network, others, self.now);
        damage_signs::check(node, &self.model.damage);
        if let Err(why) = started {
            warn!(why = format!("{why:#}"), "does not start");
            self.stop(index, RESTARTS_AFTER);
        }
    }

    /// Stops a node's process for `down`. If its disk lost power, the seed decides which unsynced
    /// writes survive.
    fn stop(&mut self, index: usize, down: Duration) {
        let node = &mut self.nodes[index];
        let (is_off, was_down) = (node.disk.is_off(), node.running.is_none());
        if node.as_controller().is_some() && self.model.metadata().backup().restore().is_some() {
            reach(Situation::RestoreResumed);
        }
        node.stop(&self.network);
        if is_off {
            node.lose_power(self.random.random());
        }
        let stays_down = was_down && self.scenario.mode == Mode::Liveness;
        node.starts_at = (self.now + down).max(if stays_down { node.starts_at } else { self.now });
    }

    fn producers(&mut self) -> impl Iterator<Item = &mut Producer> {
        self.clients.values_mut().flat_map(|clients| &mut clients.producers)
    }

    /// The processes that consider themselves the controller.
    fn controllers(&self) -> impl Iterator<Item = &Running> {
        self.nodes.iter().filter_map(Node::as_controller)
    }

    /// Returns the indexes of the voters, once there are three or more and no membership change is
    /// in progress.
    fn voters(&self) -> Result<Vec<usize>, String> {
        let group = self.controllers().next().ok_or("there is no controller")?.group();
        if group.is_joint || group.voters.len() < FIRST_NODES {
            return Err(format!("the voters are {:?}", group.voters));
        }
        let votes = |at: &usize| group.voters.contains(&self.nodes[*at].raft_id);
        Ok((0..self.nodes.len()).filter(votes).collect())
    }

    fn has_topics(&self) -> Result<(), String> {
        let (topics, alive) = (self.model.metadata().topics(), self.alive());
        let restored = usize::from(topics.get(RESTORED_TOPIC).is_some());
        let mirrored = self.model.metadata().mirrors().topics().count();
        match topics.len() - restored - mirrored == self.scenario.all_topics().count() {
            true => Ok(()),
            false => Err(format!("{} topics exist, and {alive} nodes are alive", topics.len())),
        }
    }

    fn create_missing_topics(&self) {
        let needed = if self.scenario.has_late_nodes() { FIRST_NODES } else { self.nodes.len() };
        let is_first = self.model.metadata().topics().is_empty();
        if !self.creates_topics || self.has_topics().is_ok() || is_first && self.alive() < needed {
            return;
        }
        for controller in self.controllers() {
            // Ignore the response: the metadata will show the result, and existing topics are
            // rejected.
            drop(controller.broker.create_topics(self.scenario.create_requests()));
        }
    }

    fn alive(&self) -> usize {
        self.model.metadata().cluster().alive().count()
    }
}
