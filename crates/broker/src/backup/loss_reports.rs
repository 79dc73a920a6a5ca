//! Describes damaged backups and incomplete restores for the cluster's list of losses.

use std::{collections::BTreeSet, ops::Range};

use tidelog_metadata::{
    MetadataImage,
    image::{TopicImage, backup::Restore},
    is_internal_topic,
};
use tidelog_remote::{keys, restore_point::RestorePoint};
use tidelog_types::{
    Offset, TopicId, TopicIdPartition,
    recorded_loss::{LossChange, LossKey, LossKind, LossReport},
    remote_log::ObjectId,
};

use crate::remote_store::{RemoteError, StoreError};

/// Returns the key of the damage in a partition's backup.
pub(super) fn backup_key(topic: &str, id: TopicIdPartition) -> LossKey {
    LossKey {
        kind: LossKind::BackupDamaged,
        topic: topic.to_owned(),
        topic_id: id.topic_id,
        partition: Some(id.partition),
        subject: String::new(),
    }
}

/// Reports that these offsets of a partition can't be restored.
pub(super) fn backup_damage(
    topic: &str,
    id: TopicIdPartition,
    offsets: Range<Offset>,
    error: &RemoteError,
) -> LossChange {
    let detail = format!("the backup is damaged for {topic}-{}: {error}", id.partition);
    let key = backup_key(topic, id);
    let offsets = vec![offsets];
    LossChange::Found(LossReport { key, offsets, count: 0, detail })
}

/// Reports the pieces of a point whose packs are not among the `stored` ones.
pub(super) fn missing_packs(
    prefix: &str,
    point: &RestorePoint,
    stored: &BTreeSet<ObjectId>,
) -> Vec<LossChange> {
    let mut changes = Vec::new();
    for (id, backup) in point.partitions() {
        for piece in backup.copy.pieces.iter().filter(|piece| !stored.contains(&piece.range.pack)) {
            let key = keys::pack(prefix, piece.range.pack);
            let error = RemoteError::Request { action: "find", key, cause: StoreError::NotFound };
            let topic = &point.topics[&id.topic_id].name;
            changes.push(backup_damage(topic, id, backup.copy.offsets_of(piece), &error));
        }
    }
    changes
}

/// Reports what a restore has left out of these new topics, and of the point's internal ones.
pub(super) fn left_out(
    image: &MetadataImage,
    restore: &Restore,
    point: &RestorePoint,
    topics: &[TopicId],
) -> Vec<LossChange> {
    let mut changes = Vec::new();
    for range in &restore.left_out {
        let TopicIdPartition { topic_id: source_id, partition } = range.id;
        let Some(backup) = point.topics.get(&source_id) else { continue };
        let (topic, topic_id) = if is_internal_topic(&backup.name) {
            (backup.name.as_str(), source_id)
        } else if let Some(restored) = restored_from(image, source_id, topics) {
            (restored.name(), restored.topic_id())
        } else {
            continue;
        };
        let key = LossKey {
            kind: LossKind::RestoreIncomplete,
            subject: restore.source.point.to_string(),
            ..backup_key(topic, TopicIdPartition { topic_id, partition })
        };
        let detail = format!("a restore has skipped damaged records of {topic}-{partition}");
        let offsets = range.start..range.end;
        let report = LossReport { key, offsets: vec![offsets], count: 0, detail };
        changes.push(LossChange::Found(report));
    }
    changes
}

/// Returns the one of these `topics` that has this id in the point.
fn restored_from<'a>(
    image: &'a MetadataImage,
    source_id: TopicId,
    topics: &[TopicId],
) -> Option<&'a TopicImage> {
    for &topic_id in topics {
        if image.backup().topic(topic_id).is_some_and(|topic| topic.source_id == source_id) {
            return image.topics().get_by_id(topic_id).map(AsRef::as_ref);
        }
    }
    None
}
