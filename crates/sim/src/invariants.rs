//! The safety invariants that are checked after every simulated event.
//!
//! Each node's state is compared with what all nodes together have reported before. Groups are
//! checked by their own members, in `consumer_group.rs`, and transactions in `transactions/`.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};

use tidelog_broker::partition::{OffsetSnapshot, Partition};
use tidelog_metadata::{MetadataImage, record::PartitionRegistration, snapshot};
use tidelog_raft::Role;
use tidelog_types::{BrokerId, LeaderEpoch, Offset, TopicId, TopicIdPartition, Uuid};
use tidelog_wal::BatchHeaders;

use crate::{
    balancing,
    committed_log::{CommittedLog, TrueTime},
    disk_damage::Damage,
    node::{Node, Running},
    scenario_config::Scenario,
    situation_coverage::{Situation, reach},
    tiering::TieringModel,
    transactions::model::{TransactionModel, check_no_hanging_aborts, replica_checks},
    unclean_elections::UncleanElections,
    violation::{Check, ensure},
};

/// The checker's model of the cluster: everything that nodes have reported, which no node may later
/// contradict.
pub struct ClusterModel {
    scenario: Scenario,
    pub time: TrueTime,
    /// The partitions that clients use, as long as their topic exists.
    pub partitions: BTreeMap<TopicIdPartition, CommittedLog>,
    pub transactions: TransactionModel,
    pub damage: Damage,
    /// Set if the scenario loses records. The committed logs then stay empty.
    pub unclean_elections: Option<UncleanElections>,
    /// Set if the scenario has tiered storage.
    pub tiering: Option<TieringModel>,
    /// Topics whose deletion was requested.
    pub deletions: BTreeSet<TopicId>,
    /// The partitions whose reassignment an operator has requested, by topic name and index.
    pub reassigned: BTreeSet<(String, i32)>,
    /// The newest metadata image on any node. Images hold only committed records.
    newest: Arc<MetadataImage>,
    /// A fingerprint of the metadata at each index.
    images: BTreeMap<u64, u64>,
    /// The last metadata index that was checked for each process.
    checked_indexes: BTreeMap<Uuid, u64>,
    /// The Raft id of the leader of each term.
    terms: BTreeMap<u64, u64>,
    /// The process that leads each partition in each leader epoch.
    leaders: BTreeMap<(TopicIdPartition, LeaderEpoch), Uuid>,
    /// For each process and partition: the leader epoch and truncation count of its log, and the
    /// offset up to which that was compared with the committed log.
    compared: BTreeMap<(Uuid, TopicIdPartition), ((LeaderEpoch, u64), Offset)>,
    /// The newest last stable offset of each partition's leader in each leader epoch.
    last_stable_offsets: BTreeMap<(TopicIdPartition, LeaderEpoch), Offset>,
}

/// A partition's log on a running node.
#[derive(Clone, Copy)]
struct Replica<'a> {
    node: &'a Node,
    process: Uuid,
    partition: &'a Partition,
    /// The partition in the newest metadata.
    state: &'a PartitionRegistration,
}

impl ClusterModel {
    pub fn new(scenario: Scenario) -> ClusterModel {
        ClusterModel {
            unclean_elections: scenario.loses_records.then(UncleanElections::default),
            tiering: scenario.tiering.map(|plan| TieringModel::new(scenario.seed, plan)),
            scenario,
            time: TrueTime::default(),
            partitions: BTreeMap::new(),
            transactions: TransactionModel::default(),
            damage: Damage::default(),
            deletions: BTreeSet::new(),
            reassigned: BTreeSet::new(),
            newest: Arc::default(),
            images: BTreeMap::new(),
            checked_indexes: BTreeMap::new(),
            terms: BTreeMap::new(),
            leaders: BTreeMap::new(),
            compared: BTreeMap::new(),
            last_stable_offsets: BTreeMap::new(),
        }
    }

    /// The newest metadata that any node has.
    pub fn metadata(&self) -> &Arc<MetadataImage> {
        &self.newest
    }

    /// Returns a partition's registration in the newest metadata. The partition must exist.
    pub fn state(&self, id: TopicIdPartition) -> &PartitionRegistration {
        self.newest.topics().partition(id).expect("a client's partition must exist")
    }

    pub fn committed_log(&mut self, id: TopicIdPartition) -> &mut CommittedLog {
        self.partitions.get_mut(&id).expect("a client's partition must exist")
    }

    /// Returns whether every partition has a running in-sync replica on a node other than `node`.
    pub fn has_other_isr_members(&self, node: BrokerId, nodes: &[Node]) -> bool {
        let is_up = |id: &BrokerId| {
            *id != node && nodes.iter().any(|node| node.id == *id && node.running.is_some())
        };
        let mut partitions = self.newest.topics().iter().flat_map(|topic| topic.partitions());
        partitions.all(|(_, state)| state.isr.iter().any(is_up))
    }

    /// Checks all invariants that have no time limit.
    pub fn check(&mut self, nodes: &mut [Node]) {
        self.observe(nodes);
        if let Some(tiering) = &mut self.tiering {
            tiering.check(&self.newest, &mut self.partitions, self.time);
            self.for_each_replica(nodes, ClusterModel::check_tiers);
        }
        if self.scenario.loses_records {
            return;
        }
        self.tiering.iter_mut().for_each(|tiering| tiering.compare_records(&self.partitions));
        self.transactions.check_completed(&self.newest);
        self.for_each_replica(nodes, |model, replica| {
            let view = replica.partition.offsets(LeaderEpoch::NONE).ok();
            view.into_iter().for_each(|view| model.check_leader(replica, &view));
            model.check_log(replica);
            model.compare_log(replica, view);
            model.check_last_stable_offset(replica, view.is_some());
        });
    }

    /// Adds what the nodes have committed to the model.
    pub fn observe(&mut self, nodes: &mut [Node]) {
        for node in &*nodes {
            let Some(running) = &node.running else { continue };
            self.check_metadata(running);
            self.check_raft(node, running);
        }
        if let Some(elections) = &mut self.unclean_elections {
            self.transactions.on_missed_batch();
            return elections.observe(nodes, &self.newest, &self.transactions.clients);
        }
        if self.scenario.transactions.is_some() {
            check_no_hanging_aborts(nodes);
            let (metadata, now) = (&self.newest, self.time.now);
            self.transactions.read_internal_topics(nodes, metadata, &self.damage, now);
        }
        self.for_each_replica(nodes, ClusterModel::observe_high_watermark);
        if self.partitions.values().any(|log| log.committed_end < log.high_watermark) {
            self.transactions.on_missed_batch();
            self.for_each_replica(nodes, ClusterModel::observe_follower);
        }
    }

    fn for_each_replica(&mut self, nodes: &[Node], visit: fn(&mut ClusterModel, Replica<'_>)) {
        let newest = Arc::clone(&self.newest);
        let ids: Vec<TopicIdPartition> = self.partitions.keys().copied().collect();
        let mut replicas = Vec::new();
        let running = nodes.iter().filter_map(|node| Some((node, node.running.as_ref()?)));
        let hosted: Vec<_> = running
            .map(|(node, it)| (node, it.incarnation_id, it.broker.replicas().topics()))
            .collect();
        for id in ids {
            let state = newest.topics().partition(id).expect("a partition to check must exist");
            replicas.extend(hosted.iter().filter_map(|(node, process, topics)| {
                let partition = topics.with_id(id.topic_id)?.log(id.partition)?;
                Some(Replica { node, process: *process, partition, state })
            }));
        }
        replicas.into_iter().for_each(|replica| visit(self, replica));
    }

    fn check_raft(&mut self, node: &Node, running: &Running) {
        let status = running.raft_status();
        if status.role == Role::Leader {
            let (term, known) =
                (status.term, *self.terms.entry(status.term).or_insert(node.raft_id));
            ensure!(Check::OneController, known == node.raft_id, "two leaders in term {term}");
        }
    }

    /// Checks that all nodes have the same metadata at the same index, and that epochs never
    /// decrease.
    fn check_metadata(&mut self, running: &Running) {
        let image = running.broker.image();
        let index = image.index();
        if self.checked_indexes.insert(running.incarnation_id, index) == Some(index) || index == 0 {
            return;
        }
        let mut hasher = DefaultHasher::new();
        snapshot::encode(image).hash(&mut hasher);
        let fingerprint = hasher.finish();
        let known = *self.images.entry(index).or_insert(fingerprint);
        ensure!(
            Check::SameMetadata,
            known == fingerprint,
            "two nodes have different metadata at log index {index}"
        );
        if index > self.newest.index() {
            let before = std::mem::replace(&mut self.newest, Arc::clone(image));
            self.compare_images(&before);
            self.update_topics();
            self.damage.on_metadata(&self.newest);
        }
    }

    fn compare_images(&self, before: &MetadataImage) {
        for broker in before.cluster().brokers() {
            let now = self.newest.cluster().broker(broker.broker_id);
            let has_risen = now.is_none_or(|now| now.broker_epoch >= broker.broker_epoch);
            ensure!(Check::PartitionState, has_risen, "a broker epoch decreased");
        }
        for (_, state) in self.newest.topics().iter().flat_map(|topic| topic.partitions()) {
            self.check_registration(state);
        }
        for topic in before.topics().iter() {
            let Some(now) = self.newest.topics().get_by_id(topic.topic_id()) else {
                let is_requested = self.deletions.contains(&topic.topic_id());
                if before.backup().loading_topic(topic.topic_id()).is_some() {
                    continue; // a restore has given up, which `restores.rs` checks
                }
                ensure!(Check::Deletion, is_requested, "topic {} disappeared", topic.name());
                reach(Situation::TopicDeleted);
                continue;
            };
            for ((index, old), (_, new)) in topic.partitions().zip(now.partitions()) {
                let is_in_order = new.leader_epoch >= old.leader_epoch
                    && new.partition_epoch >= old.partition_epoch
                    && (new.leader == old.leader || new.leader_epoch > old.leader_epoch);
                ensure!(Check::PartitionState, is_in_order, "{new:?} can't follow {old:?}");
                if old.removing_replicas.iter().any(|id| !new.replicas.contains(id)) {
                    reach(Situation::ReplicaMoved);
                }
                let is_reassigned = self.reassigned.contains(&(topic.name().to_owned(), index));
                if self.scenario.topic(topic.name()).is_some() && !is_reassigned {
                    balancing::check_change(&self.scenario, &self.newest, [old, new]);
                }
            }
        }
    }

    /// Removes deleted topics from the model, and adds an empty log for each new partition.
    fn update_topics(&mut self) {
        let topics = self.newest.topics();
        self.partitions.retain(|id, _| topics.partition(*id).is_some());
        for plan in &self.scenario.topics {
            let Some(topic) = topics.get(plan.name) else { continue };
            for (partition, _) in topic.partitions() {
                let id = TopicIdPartition { topic_id: topic.topic_id(), partition };
                let empty =
                    || CommittedLog::new(format!("{}-{partition}", plan.name), plan.cleanup);
                self.partitions.entry(id).or_insert_with(empty);
            }
        }
    }

    fn check_registration(&self, state: &PartitionRegistration) {
        let PartitionRegistration { replicas, isr, elr, leader, .. } = state;
        let is_fenced =
            |id: &BrokerId| self.newest.cluster().broker(*id).is_none_or(|broker| broker.fenced);
        let has_enough = isr.len() >= state.min_insync_replicas(self.scenario.min_insync);
        for (is_broken, problem) in [
            (
                isr.iter().chain(elr).any(|id| !replicas.contains(id)),
                "an ISR or ELR member is not a replica",
            ),
            (isr.iter().any(|id| elr.contains(id)), "a replica is in the ISR and the ELR"),
            (isr.iter().any(is_fenced), "a fenced broker is in the ISR"),
            (has_enough && !elr.is_empty(), "the ISR is large enough and the ELR isn't empty"),
            (leader.is_some_and(|id| !isr.contains(&id)), "the leader isn't in the ISR"),
        ] {
            ensure!(Check::PartitionState, !is_broken, "{problem}: {state:?}");
        }
    }

    /// Extends the committed log to this replica's high watermark. Consumers can read below any
    /// replica's high watermark, so those records are committed.
    fn observe_high_watermark(&mut self, replica @ Replica { partition, .. }: Replica<'_>) {
        let Ok(OffsetSnapshot { high_watermark, .. }) = partition.local_offsets(LeaderEpoch::NONE)
        else {
            return;
        };
        let committed_log =
            self.partitions.get_mut(&partition.id()).expect("a partition to check must exist");
        committed_log.high_watermark = committed_log.high_watermark.max(high_watermark);
        self.read_committed(replica, high_watermark);
    }

    /// Reads the committed batches that are damaged on the leader from a follower. Retention may
    /// delete them before that follower receives the high watermark.
    fn observe_follower(&mut self, replica @ Replica { partition, state, .. }: Replica<'_>) {
        let (committed_log, log) = (&self.partitions[&partition.id()], partition.log());
        let epoch = partition.durable_offsets().map(|offsets| offsets.leader_epoch);
        if epoch == Some(state.leader_epoch)
            && log.log_start_offset() <= committed_log.committed_end
        {
            let known_end = committed_log.committed_end;
            let end = committed_log.high_watermark.min(log.durable_end_offset());
            self.read_committed(replica, end);
            if self.partitions[&partition.id()].committed_end > known_end {
                reach(Situation::DamagedBatchesCommitted);
            }
        }
    }

    /// Extends the committed log with this replica's batches below `end`.
    fn read_committed(&mut self, Replica { node, partition, .. }: Replica<'_>, end: Offset) {
        let committed_log =
            self.partitions.get_mut(&partition.id()).expect("a partition to check must exist");
        if end <= committed_log.committed_end {
            return;
        }
        let range = (committed_log.committed_end, end);
        let Some(found) = headers(&self.damage, node, partition, range) else { return };
        for header in found.headers {
            let marker = found.markers.get(&header.base_offset).copied();
            committed_log.commit(header, marker, self.time.now);
            if header.is_transactional() {
                self.transactions.on_committed(partition.id(), &header, marker, &self.newest);
            }
        }
    }

    fn check_tiers(&mut self, Replica { node, process, partition, state }: Replica<'_>) {
        let log =
            self.partitions.get_mut(&partition.id()).expect("a partition to check must exist");
        if let Some(tiering) = &mut self.tiering {
            tiering.check_replica((node, process), partition, state, log, self.time);
        }
    }

    fn check_last_stable_offset(&mut self, replica: Replica<'_>, is_leader: bool) {
        let (id, node) = (replica.partition.id(), replica.node.id);
        let log = &self.partitions[&id];
        if log.transactions.is_empty() || log.committed_end < log.high_watermark {
            return;
        }
        let Ok(view) = replica.partition.local_offsets(LeaderEpoch::NONE) else { return };
        if replica.partition.log().damage().is_some()
            || replica.partition.check_stable(&view).is_err()
        {
            return; // the replica can't read all its batches, so it may not know their transactions
        }
        // A replica that catches up may never get the batches of a compacted transaction.
        let known_end = if log.is_compacted() { log.committed_end } else { view.log_end_offset };
        let name = format_args!("{log}: node {node}");
        replica_checks::check_stable_records(name, &log.transactions, &view, known_end);
        replica_checks::check_markers_applied(name, &log.transactions, &view);
        if is_leader {
            let found = view.last_stable_offset;
            let before = self.last_stable_offsets.insert((id, view.leader_epoch), found);
            ensure!(
                Check::LastStableOffset,
                before <= Some(found),
                "{name} has {view:?}, and its last stable offset was {before:?}"
            );
        }
    }

    fn check_leader(&mut self, replica: Replica<'_>, view: &OffsetSnapshot) {
        let Replica { node, process, partition, state } = replica;
        let (committed_log, epoch) = (&self.partitions[&partition.id()], view.leader_epoch);
        let known = *self.leaders.entry((partition.id(), epoch)).or_insert(process);
        ensure!(
            Check::OneLeader,
            known == process,
            "{committed_log}: two leaders in epoch {}",
            epoch.0
        );
        if epoch != state.leader_epoch {
            return;
        }
        if let Some(awaited) = partition.maximal_isr() {
            ensure!(
                Check::WaitsForIsr,
                state.isr_and_elr().all(|id| awaited.contains(&id)),
                "{committed_log}: the leader waits for {awaited:?}, and others may be elected: \
                 {state:?}"
            );
        }
        ensure!(
            Check::Durability,
            view.log_end_offset >= committed_log.acknowledged_end,
            "{committed_log}: leader {} ends at {}, and offsets up to {} were acknowledged",
            node.id,
            view.log_end_offset,
            committed_log.acknowledged_end
        );
        ensure!(
            Check::HighWatermark,
            !view.is_high_watermark_current || view.high_watermark >= committed_log.high_watermark,
            "{committed_log}: the latest offset decreases from {} to {}",
            committed_log.high_watermark,
            view.high_watermark
        );
    }

    /// Checks that a log has no unexplained damage and a valid start offset, and that an ISR or ELR
    /// member has all acknowledged records.
    fn check_log(&mut self, Replica { node, partition, state, .. }: Replica<'_>) {
        let (id, log) = (partition.id(), partition.log());
        if let Some(damage) = log.damage() {
            self.damage.check_report(node.id, id, &format!("{damage:?}"));
        }
        let committed_log = self.partitions.get_mut(&id).expect("a partition to check must exist");
        if self.tiering.as_ref().is_none_or(|tiering| !tiering.logs.contains_key(&id)) {
            let start = log.log_start_offset();
            committed_log.check_log_start(format_args!("node {}", node.id), start, self.time);
        }
        let is_complete = state.isr.contains(&node.id) || state.elr.contains(&node.id);
        let durable_end = log.durable_end_offset();
        ensure!(
            Check::Durability,
            !is_complete
                || self.damage.is_lossy(node.id)
                || durable_end >= committed_log.acknowledged_end,
            "{committed_log}: node {} counts as complete and has {durable_end} on disk, and \
             offsets up to {} were acknowledged",
            node.id,
            committed_log.acknowledged_end
        );
    }

    /// Checks that the leader, or a follower that has reconciled its log, has the committed
    /// batches.
    fn compare_log(&mut self, replica: Replica<'_>, view: Option<OffsetSnapshot>) {
        let Replica { node, process, partition, state } = replica;
        let followed = || Some(partition.durable_offsets()?.leader_epoch);
        let epoch = view.map(|view| view.leader_epoch).or_else(followed);
        if epoch != Some(state.leader_epoch) {
            return; // the replica's log may diverge
        }
        let (committed_log, log) = (&self.partitions[&partition.id()], partition.log());
        let (compared_in, end) = self.compared.entry((process, partition.id())).or_default();
        let current = (state.leader_epoch, log.truncation_count());
        let from = if *compared_in == current { *end } else { Offset::ZERO };
        let from = from.max(log.log_start_offset());
        let to = log.durable_end_offset().min(committed_log.committed_end);
        (*compared_in, *end) = (current, to.max(from));
        if from >= to {
            return;
        }
        let Some(found) = headers(&self.damage, node, partition, (from, to)) else { return };
        for header in found.headers {
            committed_log.check_header(node.id, &header);
            let epoch = partition.epoch_of(header.base_offset);
            ensure!(
                Check::SameRecords,
                epoch == header.leader_epoch,
                "{committed_log}: node {} has leader epoch {} in its cache for {header:?}",
                node.id,
                epoch.0
            );
        }
    }
}

/// Returns the headers of the batches in an offset range, or `None` if an injected fault makes some
/// unreadable.
fn headers(
    damage: &Damage,
    node: &Node,
    partition: &Partition,
    (from, to): (Offset, Offset),
) -> Option<BatchHeaders> {
    let mut found = headers_from(damage, node, partition, from)?;
    found.headers.retain(|header| header.base_offset >= from && header.next_offset() <= to);
    Some(found)
}

/// Like [`headers`], for all batches that end above an offset.
pub fn headers_from(
    damage: &Damage,
    node: &Node,
    partition: &Partition,
    from: Offset,
) -> Option<BatchHeaders> {
    let found = partition.log().inspect_headers_from(from);
    let found = found.map_err(|error| damage.check_error(node, partition.id(), &error)).ok()?;
    if let Some(end) = found.damaged_below {
        damage.check_report(node.id, partition.id(), &format!("headers below {end}"));
        return None;
    }
    Some(found)
}
