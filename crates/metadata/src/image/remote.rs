//! The part of the metadata image that describes the remote store and the remote logs in it.

use std::sync::Arc;

use imbl::OrdMap;
use tidelog_types::{
    TopicId, TopicIdPartition, Uuid,
    remote_log::{KeptPoint, RemoteLog, SweepEpoch},
    topic_settings::REMOTE_STORAGE_ENABLE,
};

use super::MetadataImage;
use crate::{delta::MetadataDelta, record::MetadataRecord};

/// The remote logs of the tiered partitions, and the state of the store.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RemoteImage {
    logs: OrdMap<TopicIdPartition, RemoteLog>,
    store: Option<Arc<StoreState>>,
}

/// The cluster's part of the remote store: its prefix, its claim on it, and its points.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StoreState {
    /// The folder that has all objects of this cluster.
    pub prefix: String,
    /// The first epoch of this prefix. A manifest of an earlier one was written to another prefix.
    pub first_epoch: SweepEpoch,
    /// The current epoch.
    pub epoch: SweepEpoch,
    /// The random contents of the claim of `epoch`.
    pub token: Uuid,
    /// Whether the claim of `epoch` is in the store. It is false only while a prefix is new.
    pub is_claimed: bool,
    /// The token for the next epoch, which begins once its claim is in the store.
    pub next_token: Option<Uuid>,
    /// How long controllers have maintained the store, in total.
    pub running_ms: u64,
    /// The value of `running_ms` when `epoch` began.
    pub epoch_start_ms: u64,
    /// The kept points, oldest first.
    pub points: Vec<KeptPoint>,
    /// Whether another cluster may use the prefix, so that this one must take a new one.
    pub is_fork_requested: bool,
    /// The earlier prefixes that reads fall back to until a fork has copied them, newest first.
    pub sources: Vec<String>,
    /// The keys of the holds that a finished fork has yet to delete.
    pub finished_holds: Vec<String>,
    /// Whether the claim was last seen in the default store, inside a node's data directory.
    pub is_in_data_dir: bool,
}

impl StoreState {
    /// Returns the epoch for new objects, or `None` while leaders must not upload.
    #[must_use]
    pub fn write_epoch(&self) -> Option<SweepEpoch> {
        (self.is_claimed && !self.is_fork_requested).then_some(self.epoch)
    }

    /// Returns the state in which the cluster has left this prefix for a new one. Its first epoch
    /// is a new one, so that no upload to the old prefix can be committed.
    #[must_use]
    pub fn forked(&self, prefix: String, token: Uuid) -> StoreState {
        let epoch = SweepEpoch(self.epoch.0 + 1);
        StoreState {
            prefix,
            first_epoch: epoch,
            epoch,
            token,
            is_claimed: false,
            next_token: None,
            epoch_start_ms: self.running_ms,
            points: Vec::new(),
            is_fork_requested: false,
            sources: [&self.prefix].into_iter().chain(&self.sources).cloned().collect(),
            ..self.clone()
        }
    }

    /// Returns whether a manifest of this epoch may still be committed. The sweep relies on it.
    #[must_use]
    pub fn accepts(&self, epoch: SweepEpoch) -> bool {
        let oldest = SweepEpoch(self.epoch.0.saturating_sub(1)).max(self.first_epoch);
        self.write_epoch().is_some_and(|current| (oldest..=current).contains(&epoch))
    }
}

impl RemoteImage {
    /// Returns a partition's remote log. It has none before its leader's first commit.
    #[must_use]
    pub fn log(&self, id: TopicIdPartition) -> Option<RemoteLog> {
        self.logs.get(&id).copied()
    }

    /// Returns all remote logs, in order.
    pub fn logs(&self) -> impl Iterator<Item = (TopicIdPartition, RemoteLog)> {
        self.logs.iter().map(|(id, log)| (*id, *log))
    }

    /// Returns whether any remote log has records.
    #[must_use]
    pub fn has_records(&self) -> bool {
        self.logs.values().any(|log| log.records.is_some())
    }

    /// Returns the state of the store, or `None` if no controller has chosen a prefix yet.
    #[must_use]
    pub fn store(&self) -> Option<&StoreState> {
        self.store.as_deref()
    }

    /// Returns the record that makes the cluster fork, unless it has no prefix or forks already.
    pub(crate) fn fork_request(&self) -> Option<MetadataRecord> {
        let state = self.store().filter(|state| !state.is_fork_requested)?;
        Some(MetadataRecord::RemoteStore(StoreState { is_fork_requested: true, ..state.clone() }))
    }

    pub(super) fn replay_log(&mut self, id: TopicIdPartition, log: RemoteLog) {
        self.logs.insert(id, log);
    }

    pub(super) fn replay_store(&mut self, state: &StoreState) {
        self.store = Some(Arc::new(state.clone()));
    }

    pub(super) fn replay_remove_logs(&mut self, topic_id: TopicId, delta: &mut MetadataDelta) {
        let [first, last] = [0, i32::MAX].map(|partition| TopicIdPartition { topic_id, partition });
        for id in Vec::from_iter(self.logs.range(first..=last).map(|(id, _)| *id)) {
            self.logs.remove(&id);
            delta.remote_logs.insert(id);
        }
    }

    pub(super) fn to_records(&self, records: &mut Vec<MetadataRecord>) {
        records.extend(self.store().cloned().map(MetadataRecord::RemoteStore));
        records.extend(self.logs().map(|(id, log)| MetadataRecord::RemoteLog { id, log }));
    }
}

impl MetadataImage {
    /// Returns whether the topic with this name has `remote.storage.enable=true`.
    #[must_use]
    pub fn is_tiered(&self, topic: &str) -> bool {
        enables_tiering(self.configs.topic(topic))
    }

    /// Returns this image for a cluster that may be a copy of another one. It takes a new prefix
    /// before it uploads or sweeps.
    #[must_use]
    pub fn with_fork_requested(&self) -> MetadataImage {
        let mut image = self.clone();
        if let Some(record) = self.remote.fork_request() {
            image.replay(&record, &mut MetadataDelta::default());
        }
        image
    }
}

/// Returns whether a topic with these overrides is tiered. No broker setting makes that a default.
pub(crate) fn enables_tiering<K: AsRef<str>, V: AsRef<str>>(
    overrides: impl IntoIterator<Item = (K, V)>,
) -> bool {
    overrides.into_iter().any(|(key, value)| {
        key.as_ref() == REMOTE_STORAGE_ENABLE && value.as_ref().eq_ignore_ascii_case("true")
    })
}
