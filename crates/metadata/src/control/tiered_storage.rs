//! Validation and planning for tiered storage: which topics may be tiered, and who may change a
//! remote log.

use std::collections::BTreeMap;

use tidelog_types::{
    BrokerId, ErrorCode, Offset,
    remote_log::{RemoteLog, RemoteLogChange},
    topic_settings::REMOTE_STORAGE_ENABLE,
};

use super::{configs::Alteration, replication::is_internal_topic};
use crate::{
    Controller, ControllerError, ControllerResult, MetadataRecord,
    image::{StoreState, remote::enables_tiering},
};

impl Controller {
    /// Plans a leader's changes of remote logs. Results are in request order. An in-sync follower
    /// may replace a manifest with one of the same offsets, because it may have the last copy.
    ///
    /// A change fails with `INVALID_UPDATE_VERSION` if it builds on another manifest than the
    /// present one, or if the store no longer accepts its new manifest's epoch. The objects that a
    /// new manifest adds must not be of an earlier epoch than the manifest.
    pub fn commit_remote_logs(
        &self,
        leader: BrokerId,
        changes: &[RemoteLogChange],
    ) -> ControllerResult<Vec<Result<(), ErrorCode>>> {
        let mut planned = BTreeMap::new();
        let commit = |change: &RemoteLogChange| {
            let present = planned.get(&change.id).copied().or(self.image.remote().log(change.id));
            self.check_remote_log(leader, change, present.unwrap_or_default())?;
            let next = change.next.starting_at(present.unwrap_or_default().start);
            if present != Some(next) {
                planned.insert(change.id, next);
            }
            Ok(())
        };
        let response = changes.iter().map(commit).collect();
        let records = planned.into_iter().map(|(id, log)| MetadataRecord::RemoteLog { id, log });
        ControllerResult { records: records.collect(), response }
    }

    /// Plans to replace the state of the store, if it still is `expected`. Responds whether it is.
    pub fn replace_store_state(
        &self,
        expected: Option<&StoreState>,
        next: StoreState,
    ) -> ControllerResult<bool> {
        if !self.image.uses_remote_store() || self.image.remote().store() != expected {
            return ControllerResult::unchanged(false);
        }
        ControllerResult { records: vec![MetadataRecord::RemoteStore(next)], response: true }
    }

    fn check_remote_log(
        &self,
        leader: BrokerId,
        change: &RemoteLogChange,
        present: RemoteLog,
    ) -> Result<(), ErrorCode> {
        let topic = self.image.topics().get_by_id(change.id.topic_id);
        let topic = topic.ok_or(ErrorCode::UnknownTopicId)?;
        let state = topic.partition(change.id.partition);
        let state = state.ok_or(ErrorCode::UnknownTopicOrPartition)?;
        if state.leader_epoch != change.leader_epoch {
            return Err(ErrorCode::FencedLeaderEpoch);
        }
        let is_repair = state.isr.contains(&leader)
            && change.next.start <= present.start
            && change.next.records.is_some_and(|records| records.end == present.end());
        if state.leader != Some(leader) && !is_repair {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        if !self.image.is_tiered(topic.name()) || change.next.start < Offset::ZERO {
            return Err(ErrorCode::InvalidRequest);
        }
        let new_manifest = change.next.manifest().filter(|it| Some(*it) != present.manifest());
        let store = self.image.remote().store();
        let is_accepted =
            new_manifest.is_none_or(|id| store.is_some_and(|it| it.accepts(id.epoch)));
        if change.previous_manifest != present.manifest() || !is_accepted {
            return Err(ErrorCode::InvalidUpdateVersion);
        }
        Ok(())
    }

    /// Checks a topic's future `overrides` if they turn tiering on. Returns the record that enables
    /// the remote store, if this is its first use.
    pub(super) fn admit_tiering(
        &self,
        topic: &str,
        overrides: &BTreeMap<String, String>,
    ) -> Result<Option<MetadataRecord>, ControllerError> {
        if !enables_tiering(overrides) || self.image.is_tiered(topic) {
            return Ok(None);
        }
        if is_internal_topic(topic) {
            return Err(ControllerError::InvalidConfig(format!(
                "{topic} is an internal topic, which can't have remote.storage.enable = true"
            )));
        }
        let has_peers = self.image.cluster().brokers().count() > 1;
        if !self.config.has_remote_store || self.config.is_store_in_data_dir && has_peers {
            return Err(ControllerError::InvalidConfig(
                "remote.storage.enable = true needs a store that all nodes share: set \
                 remote.storage.url on every node, and restart them"
                    .to_owned(),
            ));
        }
        Ok(self.enable_remote_store())
    }

    /// Rejects an alteration that would delete a topic's remote logs, unless it explicitly does so.
    pub(super) fn check_tiering_disabled(
        &self,
        topic: &str,
        alteration: &Alteration,
        overrides: &BTreeMap<String, String>,
    ) -> Result<(), ControllerError> {
        if enables_tiering(overrides) || !self.image.is_tiered(topic) {
            return Ok(());
        }
        let is_omitted = matches!(alteration, Alteration::ReplaceAll(_))
            && !overrides.contains_key(REMOTE_STORAGE_ENABLE);
        let may_delete = overrides.get("remote.log.delete.on.disable");
        let text = if is_omitted {
            "The request replaces all settings of a tiered topic and omits remote.storage.enable, \
             which would delete the topic's remote records. Add remote.storage.enable=true, or \
             use IncrementalAlterConfigs."
        } else if may_delete.is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return Ok(());
        } else {
            "It is invalid to disable remote storage without deleting remote data. To keep the \
             remote records and stop uploads, set remote.log.copy.disable=true instead. To delete \
             them, also set remote.log.delete.on.disable=true."
        };
        Err(ControllerError::InvalidConfig(text.to_owned()))
    }

    /// Rejects a second node while tiered topics or backups use the first one's data directory as
    /// their store. Its replicas would rely on objects that only one disk has.
    pub(super) fn check_store_is_shared(&self, joining: BrokerId) -> Result<(), ControllerError> {
        let has_not_moved = self.image.remote().store().is_some_and(|state| state.is_in_data_dir);
        let is_private = (self.config.is_store_in_data_dir || has_not_moved)
            && self.image.cluster().broker(joining).is_none()
            && (self.image.backup().chain().current_ms.is_some()
                || self.image.topics().iter().any(|topic| self.image.is_tiered(topic.name())));
        if !is_private {
            return Ok(());
        }
        // The node retries after this error, so the controller has time to find a moved store.
        Err(ControllerError::PolicyViolation(format!(
            "Node {joining} can't join: the cluster's tiered records or backups are in remote/ in \
             the data directory of the cluster's first node, which other nodes can't read. Stop \
             the first node, copy the contents of remote/ to a bucket or a shared directory, set \
             remote.storage.url to that location on every node, and start the nodes."
        )))
    }
}

#[cfg(test)]
mod tests;
