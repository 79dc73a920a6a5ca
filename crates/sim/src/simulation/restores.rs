//! The operator's restores, and the last checks of a run with backups.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use rand::Rng as _;
use tidelog_coordinator::{GroupRequest, GroupResponse, partition_for, request::FetchOffsets};
use tidelog_metadata::{image::backup::RestorePhase, is_internal_topic};
use tidelog_remote::keys;
use tidelog_types::{
    Acks, Entry, ErrorCode, Offset, ProducerId, TopicIdPartition,
    transaction_messages::TransactionResult,
};
use tokio::sync::oneshot::Receiver;
use tracing::info;

use super::Simulation;
use crate::{
    backups::{
        BackupModel, Disaster, PlannedRestore,
        contents::PointContents,
        replica_reads::{ExpectedLog, ReplicaReads},
    },
    consumer::{leader_partition, local_partition},
    consumer_group::OFFSETS_TOPIC,
    fault_plan::{self, Fault},
    situation_coverage::{Situation, reach},
    tiering::store::Store,
    violation::{Check, ensure},
};

/// The longest time for which a new cluster has faults.
const TARGET_FAULT_PERIOD: Duration = Duration::from_secs(4);

impl Simulation {
    /// Requests the restore that the operator wants, until one has begun that doesn't give up.
    pub(super) fn request_restore(&mut self) {
        let Some(planned) = &self.restores else { return };
        let (metadata, store) = (Arc::clone(self.model.metadata()), Arc::clone(self.store()));
        let exists = |prefix, point| store.object(&keys::restore_point(prefix, point)).is_some();
        let has_point = planned.last().is_some_and(|(it, _)| exists(&it.prefix, it.point));
        if let Some(last) = metadata.backup().last_restore() {
            if last.phase != RestorePhase::Ended {
                return;
            }
            let hold = keys::restore_hold(&last.source.prefix, self.scenario.cluster_id());
            ensure!(Check::Restores, store.has_released(&hold), "{last:?} has left its hold");
            // A late request may write the hold again, which only an operator can then release.
            store.delete(&hold);
            if last.error.is_none() {
                return;
            }
            let has_cause = store.has_flipped() || !exists(&last.source.prefix, last.source.point);
            ensure!(Check::Restores, has_cause, "{last:?} has given up");
            reach(Situation::RestoreBegunAgain);
        }
        let backups = self.backups.as_mut().filter(|_| !has_point);
        let next = backups.and_then(|backups| backups.plan_topic_restore(&metadata));
        next.iter().for_each(|(source, _)| info!(?source, "an operator restores a topic"));
        self.restores.get_or_insert_default().extend(next);
        for (source, _) in self.restores.iter().filter_map(|planned| planned.last()) {
            self.controllers().for_each(|it| it.broker.begin_restore(source.clone()));
        }
    }

    /// Cuts the power of a leader that has restored records, which its followers may still lack.
    pub(super) fn interrupt_load(&mut self) {
        if self.loader_outages.is_empty() || !self.random.random_ratio(1, 10) {
            return;
        }
        let metadata = Arc::clone(self.model.metadata());
        let loader = metadata.backup().loading_topics().find_map(|(topic_id, _)| {
            let id = TopicIdPartition { topic_id, partition: 0 };
            let leader = metadata.topics().partition(id)?.leader?;
            let index = self.nodes.iter().position(|node| node.id == leader)?;
            let partition = local_partition(&self.nodes[index], id)?;
            let has_records = partition.log().log_end_offset() > partition.log().log_start_offset();
            has_records.then(|| (index, partition.is_leader()))
        });
        let Some((index, is_loaded)) = loader else { return };
        info!(index, is_loaded, "the leader of a restored log loses power");
        if !is_loaded {
            reach(Situation::LoadResumed);
        }
        let down = self.loader_outages.remove(0);
        self.lose_power(index, down);
    }

    /// Waits for the end of the restore, if there is one, and checks what it has brought back.
    pub(super) fn finish_restore(&mut self) {
        if self.restores.is_none() {
            return;
        }
        self.run_until(Check::Restores, "the restore has ended", |world| {
            let last = world.model.metadata().backup().last_restore();
            world.is_restored().then_some(()).ok_or_else(|| format!("the metadata has {last:?}"))
        });
        self.request_restore();
        let metadata = Arc::clone(self.model.metadata());
        let source = metadata.backup().last_restore().map(|restore| &restore.source);
        let mut planned = self.restores.iter().flatten();
        let planned = planned.find(|(it, _)| Some(it) == source).cloned();
        let planned = planned.expect("only the operator may begin a restore");
        if self.scenario.is_restore_target {
            // The new cluster must no longer need its source.
            self.store().keys(&planned.0.prefix).iter().for_each(|key| self.store().delete(key));
        }
        self.check_restored(&planned);
    }

    /// Waits for a new complete point, and until the sweep has deleted the `old` points and packs.
    /// Then it restores an earlier point into a new cluster.
    pub(super) fn finish_backups(&mut self, old: &[String]) {
        let before = self.backup_model().completions;
        // The first of the two may have begun earlier.
        let what = "there is a new complete point";
        self.run_within(self.transfer_timeout(), Check::Convergence, what, |world| {
            let chain = world.model.metadata().backup().chain();
            let is_new = world.backup_model().completions >= before + 2 && chain.complete.is_some();
            is_new.then_some(()).ok_or_else(|| format!("the metadata has {chain:?}"))
        });
        if self.scenario.loses_records {
            self.compare_leaders_with_last_point();
        }
        self.finish_tiering();
        self.run_until(Check::Sweep, "the old points and packs are deleted", |world| {
            world.backup_model().are_swept(old)
        });
        let disaster = self.backup_model().take_disaster();
        self.restore_cluster(disaster.expect("a complete point must have been chosen"));
    }

    /// Without one committed log, only the final leaders show what a point must have.
    fn compare_leaders_with_last_point(&mut self) {
        let contents = self.backup_model().last_complete().expect("a point must be complete");
        let mut reads = ReplicaReads::default();
        self.run_until(Check::Convergence, "the leaders have served their logs", |world| {
            world.model.partitions.keys().try_for_each(|&id| {
                let (log, check) = (&contents.logs[&id], Check::PointRecords);
                let expected = ExpectedLog { id, log, is_limited_by_size: false, check };
                let leader = Vec::from_iter(world.model.state(id).leader);
                reads.step(&expected, &leader, &mut world.nodes, &world.model)
            })
        });
    }

    /// Runs a second cluster in this one's place, which restores a point despite its own faults.
    fn restore_cluster(&self, Disaster { restore, objects }: Disaster) {
        let mut target = Simulation::new(self.scenario.restore_target());
        info!(scenario = ?target.scenario, source = ?restore.0, "restoring into a new cluster");
        (target.now, target.next_timed_checks_at, target.creates_topics) =
            (self.now, self.now, false);
        for (key, bytes) in objects {
            target.store().create(&key, bytes);
        }
        target.run_until(Check::Convergence, "the new cluster has formed", |world| {
            let alive = world.alive();
            (alive == world.nodes.len()).then_some(()).ok_or(format!("{alive} nodes are alive"))
        });
        target.restores = Some(vec![restore]);
        target.request_restore();
        let began = target.now;
        for Fault { at, what } in fault_plan::plan_for_restore_target(&target.scenario) {
            target.run_to(began + at);
            target.inject(what);
        }
        while target.now < began + TARGET_FAULT_PERIOD && !target.is_restored() {
            target.step();
        }
        target.repair_all();
        target.finish_restore();
    }

    fn check_restored(&mut self, (source, contents): &PlannedRestore) {
        let metadata = Arc::clone(self.model.metadata());
        let mut logs = Vec::new();
        for (&id, log) in &contents.logs {
            let name = match &source.topic {
                Some((wanted, name)) if *wanted == id.topic_id => name.as_str(),
                None if !is_internal_topic(contents.topic_of(id)) => contents.topic_of(id),
                _ => continue,
            };
            let topic =
                metadata.topics().get(name).filter(|it| id.partition < it.partition_count());
            ensure!(Check::Restores, topic.is_some(), "{name}-{} is not restored", id.partition);
            let topic_id = topic.map(|topic| topic.topic_id()).unwrap_or_default();
            let mut configs = metadata.configs().topic(name);
            let is_limited_by_size = configs.any(|(key, _)| key == "retention.bytes");
            let (restored, check) = (TopicIdPartition { topic_id, ..id }, Check::Restores);
            logs.push((id, name, ExpectedLog { id: restored, log, is_limited_by_size, check }));
            if log.open.contains(&TransactionResult::Commit) {
                reach(Situation::PreparedCommitRestored);
            }
            if contents.point.partition(id).and_then(|it| it.copy.remote?.records).is_some() {
                reach(Situation::RemoteLogRestored);
            }
            if source.topic.is_some() {
                let is_deleted = metadata.topics().partition(id).is_none();
                reach(if is_deleted {
                    Situation::DeletedTopicRestored
                } else {
                    Situation::TopicRestored
                });
            }
        }
        let mut reads = ReplicaReads::default();
        self.run_until(Check::Restores, "every restored replica has served its log", |world| {
            let Simulation { nodes, model, .. } = world;
            let results = logs.iter().map(|(.., expected)| {
                reads.step(expected, &model.state(expected.id).replicas, nodes, model)
            });
            Vec::from_iter(results).into_iter().collect()
        });
        let restored = Vec::from_iter(logs.iter().map(|(id, name, _)| (*id, *name)));
        for group in BTreeSet::from_iter(contents.offsets.keys().map(|(group, ..)| group)) {
            self.check_restored_offsets(group, contents, &restored);
        }
        logs.iter().for_each(|(.., expected)| self.repeat_restored_batches(expected));
    }

    /// Lets the producers of a restored log write to it. Each reuses the id and sequence of its
    /// last restored batch, as a running producer may, and then retries.
    fn repeat_restored_batches(&mut self, ExpectedLog { id, log, .. }: &ExpectedLog<'_>) {
        let batches = log.batches.iter().map(|(batch, _)| (batch.batch_header(), batch));
        let plain = batches.filter(|(it, _)| !it.is_transactional() && it.records_count > 0);
        let idempotent = plain.filter(|(it, _)| it.producer_id != ProducerId::NONE);
        let last =
            BTreeMap::from_iter(idempotent.map(|(header, batch)| (header.producer_id, batch)));
        for batch in last.into_values().take(2) {
            let [first, retry] = [(); 2].map(|()| self.append_once(*id, batch));
            ensure!(
                Check::Idempotence,
                first >= log.end && retry == first,
                "{id} is restored up to offset {}, and has a new batch at {first} and its retry \
                 at {retry}",
                log.end
            );
            reach(Situation::RestoredBatchRepeated);
        }
    }

    /// Sends a batch until the leader accepts it, and returns its offset.
    fn append_once(&mut self, id: TopicIdPartition, batch: &Entry) -> Offset {
        let mut base_offset = Offset::ZERO;
        self.run_until(Check::Restores, "a restored topic takes a batch", |world| {
            let (node, partition) = (world.nodes.iter())
                .find_map(|node| {
                    node.clock.install(world.now);
                    Some((node, leader_partition(node, id)?))
                })
                .ok_or("it has no leader")?;
            node.clock.install(world.now);
            let wal = node.running.as_ref().expect("a leader must be running").wal.wal();
            let reserved = wal.try_reserve(batch.memory_bytes()).ok().flatten();
            let mut reservation = reserved.ok_or("the WAL has no room")?;
            let placed = partition.append(batch.clone(), Acks::All, None, &mut reservation);
            base_offset = placed.map_err(|error| error.to_string())?.base_offset;
            Ok(())
        });
        base_offset
    }

    /// Checks a group's offsets in these partitions of the point, each with its topic's new name.
    fn check_restored_offsets(
        &mut self,
        group: &str,
        contents: &PointContents,
        restored: &[(TopicIdPartition, &str)],
    ) {
        let expected = Vec::from_iter(restored.iter().map(|(id, _)| {
            let key = (group.to_owned(), contents.topic_of(*id).to_owned(), id.partition);
            let (offset, metadata) = contents.offsets.get(&key)?;
            Some((contents.logs[id].end.min(*offset), metadata.clone()))
        }));
        let has_topic = self.model.metadata().topics().get(OFFSETS_TOPIC).is_some();
        if !has_topic && expected.iter().all(Option::is_none) {
            return;
        }
        let partitions =
            Vec::from_iter(restored.iter().map(|(id, it)| ((*it).into(), id.partition)));
        let mut pending = None;
        self.run_until(Check::Restores, "the restored offsets are read", |world| {
            let sent = world.fetch_offsets(group, partitions.clone());
            let response = std::mem::replace(&mut pending, sent).map(|mut it| it.try_recv());
            let Some(Ok(Ok(GroupResponse::FetchOffsets(Ok(found))))) = response else {
                return Err(format!("the coordinator of {group} responds with {response:?}"));
            };
            let found = Vec::from_iter(found.into_iter().map(|it| Some((it.offset?, it.metadata))));
            ensure!(
                Check::Restores,
                found == expected,
                "{group} has {found:?} in {partitions:?}, and the point has {expected:?}"
            );
            Ok(())
        });
    }

    fn fetch_offsets(
        &self,
        group: &str,
        partitions: Vec<(Arc<str>, i32)>,
    ) -> Option<Receiver<Result<GroupResponse, ErrorCode>>> {
        let topic = self.model.metadata().topics().get(OFFSETS_TOPIC)?;
        let leader = topic.partition(partition_for(group, topic.partition_count()))?.leader?;
        let node = self.nodes.iter().find(|node| node.id == leader)?;
        node.clock.install(self.now);
        let request = FetchOffsets {
            group_id: group.to_owned(),
            member_id: None,
            member_epoch: -1,
            partitions: Some(partitions),
            require_stable: true,
        };
        node.running.as_ref()?.broker.send_group_request(group, GroupRequest::FetchOffsets(request))
    }

    pub(super) fn is_restored(&self) -> bool {
        let last = self.model.metadata().backup().last_restore();
        last.is_some_and(|it| it.phase == RestorePhase::Ended && it.error.is_none())
    }

    fn backup_model(&mut self) -> &mut BackupModel {
        self.backups.as_mut().expect("the scenario must have backups")
    }

    pub(super) fn store(&self) -> &Arc<Store> {
        self.model.tiering.as_ref().expect("a restore needs a store").store()
    }
}
