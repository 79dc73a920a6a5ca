//! Tiered storage: the simulated store, and the checks of what the cluster keeps in it.
//!
//! `remote_log.rs` checks each partition's records, `objects.rs` what exists in the store, and
//! `reads.rs` what the nodes read from it. A scenario without tiering runs none of this.

mod objects;
pub mod reads;
mod remote_log;
pub mod store;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidelog_broker::partition::Partition;
use tidelog_metadata::{MetadataImage, record::PartitionRegistration};
use tidelog_remote::Sizes;
use tidelog_types::{LeaderEpoch, Offset, TopicIdPartition, Uuid};

pub use self::{objects::StoreModel, remote_log::RemoteLogModel};
use crate::{
    committed_log::{CommittedLog, TrueTime},
    node::Node,
    scenario_config::{Mode, Scenario},
    situation_coverage::{Situation, reach},
    violation::{Check, ensure},
};

/// `remote.memory.max.bytes`: less than the remote logs of a run.
pub const MEMORY_BYTES_MAX: u64 = 256 << 10;
/// The first seed that may have tiered storage by default. The tests depend on lower ones.
const FIRST_SEED: u64 = 200;

/// The parameters of a scenario with a store.
#[derive(Debug, Clone, Copy)]
pub struct TieringPlan {
    /// Whether the topics of clients that are not compacted are tiered. Otherwise only backups use
    /// the store.
    pub tiers_topics: bool,
    pub sizes: Sizes,
    /// The topic setting that limits the local log.
    pub local_retention: LocalRetention,
    /// The longest time that a request to the store, or its response, takes without a fault.
    pub latency_max: Duration,
    /// `backup.retention.ms`, which is four sweep epochs.
    pub backup_retention: Duration,
    /// When an operator enables tiering, unless the topics are created with it.
    pub enabled_at: Option<Duration>,
    /// When an operator turns tiering off, which deletes the remote records.
    pub disabled_at: Option<Duration>,
    /// Whether an operator deletes records, with DeleteRecords or by turning tiering off.
    pub deletes_records: bool,
}

/// The limit of a tiered topic's local log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalRetention {
    /// `local.retention.ms`
    Millis(u64),
    /// `local.retention.bytes`
    Bytes(u64),
}

/// The checker's model of tiered storage.
pub struct TieringModel {
    pub plan: TieringPlan,
    pub objects: StoreModel,
    /// The partitions that are tiered in the newest metadata.
    pub logs: BTreeMap<TopicIdPartition, RemoteLogModel>,
    /// The index of the metadata that was checked last.
    checked_index: u64,
    /// Each replica's log end offset at the last check, by process.
    log_ends: BTreeMap<(Uuid, TopicIdPartition), Offset>,
}

/// Returns whether a seed has tiered storage even without `--tiering`.
pub fn is_tiered_seed(seed: u64) -> bool {
    seed >= FIRST_SEED && seed % 5 == 1
}

impl TieringPlan {
    pub fn new(scenario: &Scenario) -> TieringPlan {
        let random = &mut StdRng::seed_from_u64(scenario.seed ^ 0x71e2);
        let block_bytes = 1024 << random.random_range(0..2);
        let sizes = Sizes {
            block_bytes,
            chunk_bytes: block_bytes * random.random_range(3..=8),
            page_chunks: random.random_range(2..=8),
        };
        // A liveness run writes too little to fill several segments.
        let local_retention = match scenario.mode == Mode::Safety && random.random() {
            true => LocalRetention::Bytes(random.random_range(1..16 << 10)),
            false => LocalRetention::Millis(random.random_range(1..600)),
        };
        let is_distant = random.random_ratio(1, 3);
        let has_one_log = scenario.mode == Mode::Safety && !scenario.loses_records;
        let enabled_at = Duration::from_millis(random.random_range(1000..5000));
        let plan = TieringPlan {
            tiers_topics: true,
            sizes,
            local_retention,
            latency_max: Duration::from_millis(if is_distant { 15 } else { 2 }),
            enabled_at: (has_one_log && random.random_ratio(1, 6)).then_some(enabled_at),
            deletes_records: has_one_log && random.random_ratio(1, 3),
            // With short epochs, a deposed leader's commit is too old before it needs fencing.
            backup_retention: Duration::from_secs(match random.random_ratio(1, 5) {
                true => 8,
                false => 1 + u64::from(is_distant),
            }),
            disabled_at: None,
        };
        let disabled_at = enabled_at + Duration::from_millis(random.random_range(500..3000));
        let is_disabled = plan.deletes_records && random.random_ratio(2, 3);
        TieringPlan { disabled_at: is_disabled.then_some(disabled_at), ..plan }
    }

    /// Returns the plan of written scenarios.
    pub fn plain(backup_retention: Duration) -> TieringPlan {
        TieringPlan {
            tiers_topics: true,
            sizes: Sizes { block_bytes: 2048, chunk_bytes: 8192, page_chunks: 4 },
            local_retention: LocalRetention::Millis(300),
            latency_max: Duration::from_millis(2),
            backup_retention,
            enabled_at: None,
            disabled_at: None,
            deletes_records: false,
        }
    }

    /// Adapts the plan to backups. Their uploads must end within a sweep epoch, and each block that
    /// they read from a disk waits for the node's reader.
    pub fn for_backups(self, is_tiered: bool, random: &mut StdRng) -> TieringPlan {
        let (tiers_topics, factor) = (random.random() || is_tiered, random.random_range(1..=4));
        let Sizes { block_bytes, chunk_bytes, page_chunks } = self.sizes;
        let (block_bytes, chunk_bytes) = (block_bytes * factor, chunk_bytes * factor);
        TieringPlan {
            tiers_topics,
            sizes: Sizes { block_bytes, chunk_bytes, page_chunks },
            backup_retention: (self.backup_retention * 3 / 2).min(Duration::from_secs(5)),
            enabled_at: self.enabled_at.filter(|_| tiers_topics),
            ..self
        }
    }

    /// Returns the settings with which a tiered topic is created.
    pub fn topic_settings(&self) -> [(&'static str, String); 2] {
        let limit = match self.local_retention {
            LocalRetention::Millis(ms) => ("local.retention.ms", ms.to_string()),
            LocalRetention::Bytes(bytes) => ("local.retention.bytes", bytes.to_string()),
        };
        [("remote.storage.enable", self.enabled_at.is_none().to_string()), limit]
    }
}

impl TieringModel {
    pub fn new(seed: u64, plan: TieringPlan) -> TieringModel {
        TieringModel {
            plan,
            objects: StoreModel::new(store::Store::new(seed, plan.latency_max)),
            logs: BTreeMap::new(),
            checked_index: 0,
            log_ends: BTreeMap::new(),
        }
    }

    pub fn store(&self) -> &Arc<store::Store> {
        &self.objects.store
    }

    /// Checks the changes of the remote logs and of the store. Call it after the committed logs
    /// were extended.
    pub fn check(
        &mut self,
        metadata: &MetadataImage,
        partitions: &mut BTreeMap<TopicIdPartition, CommittedLog>,
        time: TrueTime,
    ) {
        if std::mem::replace(&mut self.checked_index, metadata.index()) != metadata.index() {
            self.objects.on_metadata(metadata);
            self.logs.retain(|id, _| partitions.contains_key(id));
            for (id, committed_log) in partitions.iter_mut() {
                let topic = metadata.topics().get_by_id(id.topic_id);
                if topic.is_some_and(|topic| metadata.is_tiered(topic.name())) {
                    let log = self.logs.entry(*id).or_default();
                    log.on_metadata(*id, metadata, &mut self.objects, committed_log, time);
                } else if let Some(RemoteLogModel { log, .. }) = self.logs.remove(id) {
                    // A replica may lack any uploaded record, and no others.
                    committed_log.deletable_below = committed_log.deletable_below.max(log.end());
                    log.records.inspect(|_| reach(Situation::TieringDisabled));
                }
            }
        }
        self.objects.check_deletions(metadata);
    }

    /// Compares the new remote records with the committed logs, in a run that has those.
    pub fn compare_records(&mut self, partitions: &BTreeMap<TopicIdPartition, CommittedLog>) {
        self.logs.iter_mut().for_each(|(id, log)| log.compare(&partitions[id]));
    }

    /// Checks that a replica has deleted only what is in the remote log or may be deleted there,
    /// and that a leader's log continues the remote log.
    pub fn check_replica(
        &mut self,
        (node, process): (&Node, Uuid),
        partition: &Partition,
        state: &PartitionRegistration,
        committed_log: &mut CommittedLog,
        time: TrueTime,
    ) {
        let (id, local_start) = (partition.id(), partition.log().log_start_offset());
        let Some(remote) = self.logs.get(&id).map(|model| model.log) else { return };
        // The offset below which a fetch gets OFFSET_OUT_OF_RANGE, once the replica is tiered.
        let view = partition.local_offsets(LeaderEpoch::NONE).ok();
        let client_start = view
            .filter(|view| view.remote_end_offset.is_some())
            .map(|view| view.log_start_offset)
            .filter(|start| !partition.defers_to_leader(start.plus(-1)));
        if self.plan.enabled_at.is_some() {
            // A replica applies the topic's retention until it learns that the topic is tiered.
            let deleted = Some(local_start).filter(|start| *start > remote.end());
            let start = deleted.max(client_start).unwrap_or_default();
            committed_log.check_log_start(format_args!("node {}", node.id), start, time);
        } else {
            ensure!(
                Check::LocalDeletion,
                local_start <= remote.end(),
                "{committed_log}: node {} has deleted the records below {local_start}, and the \
                 metadata has {remote:?}",
                node.id
            );
            ensure!(
                Check::RemoteReads,
                client_start.is_none_or(|start| start <= remote.start),
                "{committed_log}: node {} resets consumers to {client_start:?}, and the metadata \
                 has {remote:?}",
                node.id
            );
        }
        let end_before = self.log_ends.insert((process, id), partition.log().log_end_offset());
        if end_before.is_some_and(|end| end < local_start) && remote.start < local_start {
            let is_leader = state.leader == Some(node.id);
            reach(if is_leader { Situation::StoreWon } else { Situation::StartedAtRemoteEnd });
        }
        let (Ok(view), Some(records)) = (partition.offsets(state.leader_epoch), remote.records)
        else {
            return;
        };
        let last_epoch = partition.epoch_of(records.end.plus(-1));
        let has_last_batch = view.log_end_offset >= records.end
            && [records.last_epoch, LeaderEpoch::NONE].contains(&last_epoch);
        ensure!(
            Check::RemoteRecords,
            has_last_batch || partition.log().damage().is_some(),
            "{committed_log}: leader {} has {view:?} with {last_epoch:?} at the remote end, and \
             the metadata has {remote:?}",
            node.id
        );
    }
}
