//! Injects the planned faults into a simulation, and repairs them when they end.

use std::{path::Path, sync::Arc, time::Duration};

use rand::{
    Rng as _, SeedableRng as _,
    rngs::StdRng,
    seq::{IteratorRandom as _, SliceRandom as _},
};
use tidelog_metadata::{Reassignment, TopicReference, record::ConfigResource};
use tidelog_types::BrokerId;
use tokio::task::JoinHandle;
use tracing::{info, warn};

use super::{RESTARTS_AFTER, Simulation};
use crate::{
    fault_plan::{DRIFT_PPM_MAX, FaultKind, MONTH_MS},
    logging,
    network::{Block, HEALTHY},
    node::{Node, QUICK_SYNCS},
    planted_bugs::{self, PlantedBug},
    producer::Producer,
    scenario_config::{Mode, TEMPORARY_TOPIC},
    situation_coverage::{Situation, reach},
    tiering::{StoreModel, store::StoreFault},
};

/// The time that a node in controlled shutdown gets to hand over its leaderships.
const DRAINS_FOR: Duration = Duration::from_secs(1);
/// The longest time for which share consumers stay away after a node has stopped.
const SHARE_STALL_MAX: Duration = Duration::from_secs(4);

/// The action that ends a fault.
pub(super) enum Repair {
    Unblock(Block),
    NetworkConditions,
    SyncTime {
        node: usize,
    },
    DiskSpace {
        node: usize,
    },
    Store(StoreFault),
    ForeignHold,
    /// Stops a node's process.
    Stop {
        node: usize,
        down: Duration,
    },
}

impl Simulation {
    pub(super) fn inject(&mut self, what: FaultKind) {
        logging::set_context(self.now, None);
        warn!(?what, "a fault");
        self.availability.iter_mut().for_each(|rule| rule.on_fault(self.now, what.lasting()));
        match what {
            FaultKind::PowerLoss { node, down } => self.lose_power(node, down),
            FaultKind::PowerLossAt { node, calls, down } => {
                let node = &mut self.nodes[node];
                node.disk.crash_at(node.disk.calls() + calls);
                node.starts_at = self.now + down;
            }
            FaultKind::PowerLossOfAll { down } => {
                (0..self.nodes.len()).for_each(|node| self.lose_power(node, down));
            }
            FaultKind::SilentDeath { node, down } => self.die_silently(node, down),
            FaultKind::RackOutage { rack, down } => self.lose_rack(rack, down),
            FaultKind::Kill { node, down } => self.stop(node, down),
            FaultKind::KillTwo { node, down } => {
                self.stop(node, down);
                self.stop((node + 1) % self.nodes.len(), down);
            }
            FaultKind::Pause { node, lasts } => self.pause(node, lasts),
            FaultKind::Cut { from, to, both, lasts } => {
                let (from, to) = (self.nodes[from].id.0, self.nodes[to].id.0);
                self.block(Block::Packets { from, to }, lasts);
                if both {
                    self.block(Block::Packets { from: to, to: from }, lasts);
                }
            }
            FaultKind::Firewall { from, to, lasts } => self.firewall(from, to, lasts),
            FaultKind::Isolate { node, except, lasts } => self.isolate(node, except, lasts),
            FaultKind::Storm { weather, lasts } => {
                self.network.set_conditions(weather);
                self.repair_after(lasts, Repair::NetworkConditions);
            }
            FaultKind::SlowDisk { node, takes, is_steady, lasts } => {
                let least = if is_steady { takes } else { Duration::ZERO };
                self.nodes[node].sync_takes = least..=takes;
                self.repair_after(lasts, Repair::SyncTime { node });
            }
            FaultKind::HangingDisk { node, lasts } => {
                self.nodes[node].hangs_until = self.now + lasts
            }
            FaultKind::FailedSync { node, after } => {
                let disk = &self.nodes[node].disk;
                disk.fail_sync_at(disk.syncs() + after, self.random.random());
            }
            FaultKind::FullDisk { node, lasts } => {
                self.nodes[node].fill_disk();
                self.repair_after(lasts, Repair::DiskSpace { node });
            }
            FaultKind::Wipe { node, down } => self.wipe(node, down),
            FaultKind::Flip { node, place } => self.flip(node, place),
            FaultKind::Clock { node, drift_ppm, date_off_ms } => {
                self.set_clock(node, drift_ppm, date_off_ms);
            }
            FaultKind::Leave { node, down } => {
                if let Some(running) = &mut self.nodes[node].running {
                    running.begin_shutdown();
                    self.repair_after(DRAINS_FOR, Repair::Stop { node, down });
                }
            }
            FaultKind::RollingRestart { node, down } => self.begin_rolling_restart(node, down),
            FaultKind::SlowLinks { bytes_per_second, lasts } => {
                self.network.limit_bandwidth(bytes_per_second, self.now + lasts);
            }
            FaultKind::LoseRecords { choice, lag, down } => self.lose_records(choice, lag, down),
            FaultKind::HangUp => self.producers().for_each(Producer::disconnect),
            FaultKind::Reassign { choice } => self.reassign(choice),
            FaultKind::CancelReassignments => self.cancel_reassignments(),
            FaultKind::DeleteTopic => self.delete_topic(),
            FaultKind::Decommission { node } => {
                self.controllers().for_each(|it| it.broker.decommission(self.nodes[node].id));
            }
            FaultKind::Store { fault, lasts } => {
                self.store_model().store.begin_fault(fault);
                self.repair_after(lasts, Repair::Store(fault));
            }
            FaultKind::SlowStoreLink { bytes_per_second } => {
                self.store_model().store.slow_down_link(bytes_per_second);
            }
            FaultKind::ForeignClaim => {
                let metadata = Arc::clone(self.model.metadata());
                self.store_model().write_foreign_claim(&metadata);
            }
            FaultKind::ForeignHold { lasts } => {
                let metadata = Arc::clone(self.model.metadata());
                self.store_model().write_foreign_hold(&metadata);
                self.repair_after(lasts, Repair::ForeignHold);
            }
            FaultKind::DeleteRecords { choice } => self.delete_records(choice),
            FaultKind::RestoreTopic => {
                self.restores = Some(Vec::new());
                self.request_restore();
            }
            FaultKind::PowerLossOfLoader { down } => self.loader_outages.push(down),
            FaultKind::PowerLossOfController { down } => {
                let controller = self.nodes.iter().position(|node| node.as_controller().is_some());
                controller.into_iter().for_each(|node| self.lose_power(node, down));
            }
        }
    }

    /// Ends the faults whose time is over.
    pub(super) fn repair_due(&mut self) {
        let now = self.now;
        let due: Vec<_> = self.repairs.extract_if(.., |(at, _)| *at <= now).collect();
        due.into_iter().for_each(|(_, repair)| self.repair(repair));
        let Some((index, down)) = self.rolling_restart else { return };
        let shutdown = self.nodes[index].running.as_ref().and_then(|it| it.shutdown.as_ref());
        match shutdown.map(JoinHandle::is_finished) {
            Some(false) => return,
            Some(true) => self.stop(index, down),
            None => {} // another fault has ended the process
        }
        self.rolling_restart = None;
    }

    /// Ends the faults of the cluster and of its clients, for the final checks.
    pub(super) fn repair_all(&mut self) {
        self.availability = None;
        self.end_faults();
        if let Some(clients) = &mut self.transaction_clients {
            clients.heal(&self.nodes, &mut self.model);
        }
    }

    /// Ends the faults of the cluster. Wrong clocks stay wrong.
    pub(super) fn end_faults(&mut self) {
        logging::set_context(self.now, None);
        info!("all faults end");
        self.loader_outages.clear();
        std::mem::take(&mut self.repairs).into_iter().for_each(|(_, repair)| self.repair(repair));
        for node in &mut self.nodes {
            (node.paused_until, node.hangs_until) = (self.now, self.now);
            node.starts_at = node.starts_at.min(self.now + RESTARTS_AFTER);
            node.repair_disk();
        }
    }

    fn repair(&mut self, repair: Repair) {
        match repair {
            Repair::Unblock(block) => self.network.unblock(block),
            Repair::NetworkConditions => self.network.set_conditions(HEALTHY),
            Repair::SyncTime { node } => self.nodes[node].sync_takes = QUICK_SYNCS,
            Repair::DiskSpace { node } => self.nodes[node].repair_disk(),
            Repair::Store(fault) => self.store_model().store.end_fault(fault),
            Repair::ForeignHold => self.store_model().release_foreign_hold(),
            Repair::Stop { node, down } => {
                self.stop(node, down);
                if self.scenario.loses_records && self.random.random_bool(0.7) {
                    // New records then take the lost offsets before the group's state is loaded.
                    let until = self.now + down.min(SHARE_STALL_MAX);
                    self.modern_groups.iter_mut().for_each(|it| it.stall_share_consumers(until));
                }
            }
        }
    }

    fn repair_after(&mut self, lasts: Duration, repair: Repair) {
        self.repairs.push((self.now + lasts, repair));
    }

    fn store_model(&mut self) -> &mut StoreModel {
        &mut self.model.tiering.as_mut().expect("a fault of the store needs a store").objects
    }

    fn block(&mut self, block: Block, lasts: Duration) {
        self.network.block(block);
        self.repair_after(lasts, Repair::Unblock(block));
    }

    /// Stops a node as an operator would: only while all others run, and keep a quorum without it.
    fn begin_rolling_restart(&mut self, index: usize, down: Duration) {
        let runs = |id| self.nodes.iter().any(|node| node.id == id && node.running.is_some());
        let are_all_up = {
            let mut brokers = self.model.metadata().cluster().brokers();
            brokers.all(|broker| broker.is_active() && runs(broker.broker_id))
        };
        let may_stop = self.rolling_restart.is_none() && self.voters().is_ok() && are_all_up;
        let Some(running) = self.nodes[index].running.as_mut().filter(|_| may_stop) else {
            return info!("skipped: a node is down or stopping");
        };
        running.begin_shutdown();
        self.rolling_restart = Some((index, down));
    }

    fn pause(&mut self, index: usize, lasts: Duration) {
        let node = &mut self.nodes[index];
        node.paused_until = node.paused_until.max(self.now + lasts);
        let node = node.id.0;
        self.block(Block::Process { node }, lasts);
    }

    fn firewall(&mut self, from: Option<usize>, to: usize, lasts: Duration) {
        let is_blocked = |node: &usize| *node != to && from.is_none_or(|from| from == *node);
        for from in (0..self.nodes.len()).filter(is_blocked) {
            let (from, to) = (self.nodes[from].id.0, self.nodes[to].id.0);
            self.block(Block::Connections { from, to }, lasts);
        }
    }

    fn isolate(&mut self, node: usize, except: Option<usize>, lasts: Duration) {
        for other in (0..self.nodes.len()).filter(|it| *it != node && Some(*it) != except) {
            let (from, to) = (self.nodes[node].id.0, self.nodes[other].id.0);
            self.block(Block::Packets { from, to }, lasts);
            self.block(Block::Packets { from: to, to: from }, lasts);
        }
    }

    pub(super) fn lose_power(&mut self, index: usize, down: Duration) {
        self.stop(index, down);
        self.nodes[index].lose_power(self.random.random());
    }

    fn die_silently(&mut self, node: usize, down: Duration) {
        self.isolate(node, None, down);
        self.lose_power(node, down);
    }

    fn lose_rack(&mut self, rack: usize, down: Duration) {
        reach(Situation::RackOutage);
        for node in 0..self.nodes.len() {
            if self.scenario.rack(node) == Some(rack) {
                self.die_silently(node, down);
            }
        }
    }

    fn lose_records(&mut self, choice: usize, lag: Duration, down: Duration) {
        let index = |id: BrokerId| self.nodes.iter().position(|node| node.id == id);
        let partitions = self.model.metadata().topics().iter().flat_map(|it| it.partitions());
        let pairs = partitions.filter_map(|(_, state)| {
            let follower = state.replicas.iter().find(|id| Some(**id) != state.leader)?;
            index(state.leader?).zip(index(*follower))
        });
        let mut pairs: Vec<_> = pairs.collect();
        // A new controller would wait for the leader's return.
        let spares_controller = |(leader, follower): &(usize, usize)| {
            [leader, follower].iter().all(|node| self.nodes[**node].as_controller().is_none())
        };
        if self.scenario.mode == Mode::Safety && pairs.iter().any(spares_controller) {
            pairs.retain(spares_controller);
        }
        let Some(&(leader, follower)) = pairs.get(choice % pairs.len().max(1)) else {
            return info!("skipped: no partition has a leader");
        };
        self.stop(follower, lag);
        self.repair_after(lag, Repair::Stop { node: leader, down });
    }

    fn set_clock(&mut self, index: usize, drift_ppm: i64, date_off_ms: i64) {
        if date_off_ms.abs() >= MONTH_MS {
            reach(Situation::WrongDate);
        }
        self.drift_ppm_max = DRIFT_PPM_MAX as u32;
        self.nodes[index].clock.set_drift(self.now, drift_ppm);
        let wrong = if planted_bugs::is_enabled(PlantedBug::WrongClockTrusted) {
            0..self.nodes.len()
        } else {
            index..index + 1
        };
        self.nodes[wrong].iter_mut().for_each(|node| node.clock.date_off_ms = date_off_ms);
    }

    fn flip(&mut self, index: usize, choice: u64) {
        let id = self.nodes[index].id;
        if !self.model.has_other_isr_members(id, &self.nodes) {
            return info!("skipped: the fault could destroy the last copy of some data");
        }
        let may_damage = |directory: &Path| self.model.damage.can_flip(id, directory);
        if let Some(file) = self.nodes[index].flip(choice, may_damage) {
            info!(file = %file.display(), "flipped a bit on disk");
            self.model.damage.flip(id, &file);
            if choice.is_multiple_of(2) {
                self.scrub_every_second();
            }
        }
    }

    pub(super) fn scrub_every_second(&self) {
        for controller in self.controllers() {
            controller.broker.set_config(
                ConfigResource::Broker(None),
                "log.scrub.interval.ms",
                "1000",
            );
        }
    }

    /// Replaces a node's disk, but only if the other nodes have all records and keep a Raft quorum
    /// without it.
    fn wipe(&mut self, index: usize, down: Duration) {
        let id = self.nodes[index].id;
        let is_dispensable = self.has_quorum_without(id)
            && self.model.damage.can_replace_disk(id)
            && self.model.has_other_isr_members(id, &self.nodes);
        if !is_dispensable {
            return info!("skipped: the fault could destroy the last copy of some data");
        }
        self.stop(index, down);
        self.nodes[index].wipe();
        self.model.damage.replace_disk(id);
    }

    /// Returns whether another node is the controller and a majority of voters is up without node
    /// `id`.
    fn has_quorum_without(&self, id: BrokerId) -> bool {
        let is_other = |node: &&Node| node.id != id && node.running.is_some();
        let up: Vec<&Node> = self.nodes.iter().filter(is_other).collect();
        up.iter().filter_map(|node| node.as_controller()).any(|controller| {
            let voters = controller.group().voters;
            let here = up.iter().filter(|node| voters.contains(&node.raft_id)).count();
            here * 2 > voters.len()
        })
    }

    fn reassign(&mut self, choice: u64) {
        let random = &mut StdRng::seed_from_u64(choice);
        let metadata = Arc::clone(self.model.metadata());
        let Some(topic) = metadata.topics().iter().choose(random) else { return };
        let mut replicas: Vec<BrokerId> = self.nodes.iter().map(|node| node.id).collect();
        replicas.shuffle(random);
        replicas.truncate(random.random_range(2..=3));
        let partition = random.random_range(0..topic.partition_count());
        self.model.reassigned.insert((topic.name().to_owned(), partition));
        self.request(&Reassignment {
            topic: topic.name().into(),
            partition,
            replicas: Some(replicas),
        });
    }

    fn cancel_reassignments(&self) {
        for topic in self.model.metadata().topics().iter() {
            for (partition, _) in topic.partitions().filter(|(_, state)| state.is_reassigning()) {
                self.request(&Reassignment {
                    topic: topic.name().into(),
                    partition,
                    replicas: None,
                });
            }
        }
    }

    pub(super) fn request(&self, reassignment: &Reassignment) {
        info!(?reassignment, "an operator sends a request");
        self.controllers().for_each(|controller| controller.broker.reassign(reassignment.clone()));
    }

    fn delete_topic(&mut self) {
        let Some(topic) = self.model.metadata().topics().get(TEMPORARY_TOPIC) else { return };
        let id = topic.topic_id();
        self.model.deletions.insert(id);
        self.controllers().for_each(|it| it.broker.delete_topic(TopicReference::Id(id)));
    }
}
