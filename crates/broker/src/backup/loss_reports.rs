//! Describes damaged backups and incomplete restores for the cluster's list of losses.

use std::{collections::BTreeSet, ops::Range};

use tidelog_metadata::{MetadataImage, image::backup::Restore, is_internal_topic};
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
        for piece in backup.copy.pieces.iter().filter(|it| !stored.contains(&it.range.pack)) {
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
    let changes = restore.left_out.iter().filter_map(|range| {
        let TopicIdPartition { topic_id: source_id, partition } = range.id;
        let is_new =
            |id: &&TopicId| image.backup().topic(**id).is_some_and(|it| it.source_id == source_id);
        let (topic, topic_id) = match point.topics.get(&source_id)?.name.as_str() {
            name if is_internal_topic(name) => (name, source_id),
            _ => {
                let topic = image.topics().get_by_id(*topics.iter().find(is_new)?)?;
                (topic.name(), topic.topic_id())
            }
        };
        let key = LossKey {
            kind: LossKind::RestoreIncomplete,
            subject: restore.source.point.to_string(),
            ..backup_key(topic, TopicIdPartition { topic_id, partition })
        };
        let detail = format!("a restore has skipped damaged records of {topic}-{partition}");
        let offsets = range.start..range.end;
        Some(LossChange::Found(LossReport { key, offsets: vec![offsets], count: 0, detail }))
    });
    changes.collect()
}
