//! Which topics of a point a restore creates, and when each of them no longer needs the source.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_types::{
    Offset, TopicId, TopicIdPartition, Uuid,
    backup::RestoreSource,
    remote_log::{ObjectId, RemoteLog},
};

use crate::{
    ObjectKind,
    restore_point::{RestorePoint, TopicBackup},
};

/// A topic that a restore creates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SelectedTopic<'a> {
    /// Its id in the point.
    pub source_id: TopicId,
    /// Its name in this cluster.
    pub name: &'a str,
    /// What the point has of it.
    pub backup: &'a TopicBackup,
}

/// A topic that the restore has created, and not finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoadingTopic {
    /// Its id in this cluster.
    pub id: TopicId,
    /// Its id in the point.
    pub source_id: TopicId,
}

/// How far the partitions of the loading topics are.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LoadProgress {
    /// The partitions whose restored records are on all in-sync replicas.
    pub ready: BTreeSet<TopicIdPartition>,
    /// The start of each partition's remote log in this cluster, if it has one.
    pub remote_starts: BTreeMap<TopicIdPartition, Offset>,
}

/// A remote log whose objects must be copied from the source's prefix to this cluster's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemoteLogToCopy {
    /// The partition in this cluster.
    pub id: TopicIdPartition,
    /// Its topic's id in the point.
    pub source_id: TopicId,
    /// The part of the point's remote log that this cluster still has.
    pub log: RemoteLog,
}

/// One object of a remote log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourceObject {
    /// What it contains.
    pub kind: ObjectKind,
    /// Its name, which its copy keeps.
    pub id: ObjectId,
    /// Whether the operator has given up its records, so that it may be missing.
    pub is_left_out: bool,
}

/// What the copy of a remote log still needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectCopies {
    /// Whether an object with a new name must be written first. That tells the sweep that the
    /// objects with old names are new in this folder too.
    pub needs_new_object: bool,
    /// The objects that the folder lacks.
    pub lacking: BTreeSet<SourceObject>,
}

/// Returns the topics that a restore creates. Internal topics are replayed instead, and the point
/// has no records of a topic that was itself being restored.
#[must_use]
pub fn select<'a>(
    source: &'a RestoreSource,
    point: &'a RestorePoint,
    is_internal: fn(&str) -> bool,
) -> Vec<SelectedTopic<'a>> {
    let mut selected = Vec::new();
    for (&source_id, backup) in &point.topics {
        if is_internal(&backup.name) || backup.is_unrestored(source.point) {
            continue;
        }
        let name = match &source.topic {
            None => &backup.name,
            Some((wanted, new_name)) if *wanted == source_id => new_name,
            Some(_) => continue,
        };
        selected.push(SelectedTopic { source_id, name, backup });
    }
    selected
}

/// Returns whether the topics keep their ids. Only those of another cluster's whole backup do.
#[must_use]
pub fn keeps_topic_ids(source: &RestoreSource, cluster_id: Uuid) -> bool {
    let is_own_backup = source.prefix.starts_with(&cluster_id.to_string());
    source.topic.is_none() && !is_own_backup
}

impl LoadingTopic {
    /// Returns whether all partitions that the point has of this topic are loaded and replicated.
    pub(super) fn is_ready(self, point: &RestorePoint, progress: &LoadProgress) -> bool {
        let count = point.topics.get(&self.source_id).map_or(0, |topic| topic.partitions.len());
        (0..).take(count).all(|partition| progress.ready.contains(&self.partition(partition)))
    }

    /// Returns the remote logs of this topic that still are in the source's prefix.
    pub(super) fn remote_logs(
        self,
        point: &RestorePoint,
        progress: &LoadProgress,
    ) -> Vec<RemoteLogToCopy> {
        let Some(topic) = point.topics.get(&self.source_id) else { return Vec::new() };
        let mut logs = Vec::new();
        for (partition, backup) in (0..).zip(&topic.partitions) {
            let id = self.partition(partition);
            let Some(log) = backup.copy.remote else { continue };
            let Some(&start) = progress.remote_starts.get(&id) else { continue };
            // Records that this cluster has deleted since need no copy.
            let log = log.starting_at(start);
            logs.push(RemoteLogToCopy { id, source_id: self.source_id, log });
        }
        logs
    }

    fn partition(self, partition: i32) -> TopicIdPartition {
        TopicIdPartition { topic_id: self.id, partition }
    }
}

impl ObjectCopies {
    /// Compares the pages and chunks of a remote log, and its manifest, with the objects that are
    /// `present` in the new folder.
    #[must_use]
    pub fn plan(
        extents: Vec<SourceObject>,
        manifest: ObjectId,
        present: &BTreeSet<(ObjectKind, ObjectId)>,
    ) -> ObjectCopies {
        let mut lacking = BTreeSet::from_iter(extents);
        let kind = ObjectKind::Manifest;
        lacking.insert(SourceObject { kind, id: manifest, is_left_out: false });
        lacking.retain(|object| !present.contains(&(object.kind, object.id)));
        // Any other folder has a new object already, from an earlier attempt or from its leader.
        ObjectCopies { needs_new_object: present.is_empty(), lacking }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        backup::examples::{backup, is_internal, object, partition, point, source, topic_id},
        keys,
        restore_point::CopyFailure,
    };

    #[test]
    fn a_restore_creates_neither_internal_topics_nor_those_that_were_being_restored() {
        let point = point(&[
            ("a", &[backup(0..1)]),
            ("__internal", &[backup(0..1)]),
            ("unrestored", &[backup(0..0).failed(CopyFailure::Loading)]),
            ("b", &[backup(0..2)]),
        ]);
        for (wanted, expected) in [
            (None, &[(0, "a"), (3, "b")][..]),
            (Some(3), &[(3, "new")]),
            (Some(1), &[]),
            (Some(2), &[]),
            (Some(9), &[]),
        ] {
            let source = source(wanted);
            let expected = Vec::from_iter(expected.iter().map(|&(index, name)| {
                let source_id = topic_id(index);
                SelectedTopic { source_id, name, backup: &point.topics[&source_id] }
            }));
            assert_eq!(select(&source, &point, is_internal), expected, "{wanted:?}");
        }
    }

    #[test]
    fn only_the_topics_of_another_clusters_whole_backup_keep_their_ids() {
        let prefix = keys::prefix(topic_id(1), topic_id(7));
        for (wanted, cluster, expected) in
            [(None, 2, true), (None, 1, false), (Some(0), 2, false), (Some(0), 1, false)]
        {
            let source = RestoreSource { prefix: prefix.clone(), ..source(wanted) };
            assert_eq!(keeps_topic_ids(&source, topic_id(cluster)), expected);
        }
    }

    #[test]
    fn a_topic_is_ready_once_all_its_partitions_in_the_point_are() {
        let point = point(&[("a", &[backup(0..1), backup(0..1)])]);
        let topic = LoadingTopic { id: topic_id(5), source_id: topic_id(0) };
        for (ready, expected) in [(&[][..], false), (&[0], false), (&[1], false), (&[0, 1], true)] {
            let ready = ready.iter().map(|index| partition(5, *index)).collect();
            let progress = LoadProgress { ready, ..LoadProgress::default() };
            assert_eq!(topic.is_ready(&point, &progress), expected, "{progress:?}");
        }
    }

    #[test]
    fn a_repeated_copy_of_a_remote_log_writes_only_the_objects_that_are_lacking() {
        let chunk = SourceObject { kind: ObjectKind::Chunk, id: object(1), is_left_out: true };
        let manifest =
            SourceObject { kind: ObjectKind::Manifest, id: object(2), is_left_out: false };
        for (present, needs_new_object, lacking) in [
            (vec![], true, vec![chunk, manifest]),
            (vec![(ObjectKind::Manifest, object(9))], false, vec![chunk, manifest]),
            (vec![(chunk.kind, chunk.id)], false, vec![manifest]),
            (vec![(manifest.kind, manifest.id)], false, vec![chunk]),
        ] {
            let plan = ObjectCopies::plan(vec![chunk], object(2), &present.into_iter().collect());
            let lacking = lacking.into_iter().collect();
            assert_eq!(plan, ObjectCopies { needs_new_object, lacking });
        }
    }
}
