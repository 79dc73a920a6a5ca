//! Records the damage of remote logs in the cluster's list of losses, and looks it up there.

use std::ops::Range;

use tidelog_metadata::MetadataImage;
use tidelog_types::{
    Offset, TopicIdPartition,
    recorded_loss::{LossChange, LossKey, LossKind, LossReport},
};

use super::{RemoteError, RemoteStore};

/// The subject of offsets that no object should have. No replica can repair them.
const GAP: &str = "gap";

impl RemoteStore {
    /// Records the offsets that an error names. Returns false if the remote log has none of them.
    pub fn record_damage(
        &self,
        image: &MetadataImage,
        id: TopicIdPartition,
        error: &RemoteError,
    ) -> bool {
        let (offsets, subject) = match error {
            RemoteError::Unreadable { offsets, .. } => (offsets, ""),
            RemoteError::Gap(offsets) => (offsets, GAP),
            _ => return false,
        };
        let log = image.remote().log(id).unwrap_or_default();
        let offsets = Offset(offsets.start).max(log.start)..Offset(offsets.end).min(log.end());
        let Some(key) = damage_key(image, id).filter(|_| !offsets.is_empty()) else { return false };
        let detail = format!("remote reads fail for {}-{}: {error}", key.topic, id.partition);
        let key = LossKey { subject: subject.to_owned(), ..key };
        self.losses.push(LossChange::Found(LossReport {
            key,
            offsets: vec![offsets],
            count: 0,
            detail,
        }));
        true
    }
}

/// Returns the offsets of a remote log whose objects are recorded as missing or damaged.
pub(crate) fn recorded_damage(image: &MetadataImage, id: TopicIdPartition) -> &[Range<Offset>] {
    let key = image.losses().next().and_then(|_| damage_key(image, id));
    key.and_then(|key| image.loss(&key)).map_or(&[], |loss| &loss.report.offsets)
}

/// Returns the key of a remote log's entry, unless its topic was deleted.
pub(crate) fn damage_key(image: &MetadataImage, id: TopicIdPartition) -> Option<LossKey> {
    Some(LossKey {
        kind: LossKind::RemoteLogDamaged,
        topic: image.topics().get_by_id(id.topic_id)?.name().to_owned(),
        topic_id: id.topic_id,
        partition: Some(id.partition),
        subject: String::new(),
    })
}
