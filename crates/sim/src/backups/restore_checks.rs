//! Checks after every step that a restore in progress harms no live record and no group.

use std::{collections::BTreeMap, sync::Arc};

use tidelog_coordinator::GroupRecord;
use tidelog_metadata::MetadataImage;
use tidelog_types::{Entry, Offset, TopicIdPartition};

use super::{PlannedRestore, contents::PointContents};
use crate::{
    consumer::local_partition,
    consumer_group::OFFSETS_TOPIC,
    invariants::ClusterModel,
    node::Node,
    transactions::model::log_tail::{LogTail, records},
    violation::{Check, ensure},
};

/// The end of each loading partition's copy in the point, by its id in this cluster.
type RestoredEnds = BTreeMap<TopicIdPartition, Offset>;

/// What the checks of a restore remember between two steps.
#[derive(Default)]
pub struct RestoreChecks {
    /// The metadata of the previous step.
    before: Arc<MetadataImage>,
    /// How far each partition of the offsets topic is checked.
    offsets_logs: BTreeMap<TopicIdPartition, LogTail>,
}

impl RestoreChecks {
    /// Checks the restore in progress, if it is among the `planned` ones.
    pub fn check(&mut self, planned: &[PlannedRestore], model: &ClusterModel, nodes: &mut [Node]) {
        let metadata = model.metadata();
        let before = std::mem::replace(&mut self.before, Arc::clone(metadata));
        let Some(restore) = metadata.backup().restore() else { return };
        let Some((_, contents)) = planned.iter().find(|(source, _)| *source == restore.source)
        else {
            return;
        };
        for (id, _) in metadata.backup().loading_topics() {
            let was_live = before.topics().get_by_id(id).is_some()
                && before.backup().loading_topic(id).is_none();
            ensure!(Check::LiveRecords, !was_live, "a restore loads into the live topic {id}");
        }
        let ends = restored_ends(metadata, contents);
        check_leaders(&ends, nodes);

        let Some(topic) = metadata.topics().get(OFFSETS_TOPIC) else { return };
        for partition in 0..topic.partition_count() {
            let id = TopicIdPartition { topic_id: topic.topic_id(), partition };
            for batch in self.offsets_logs.entry(id).or_default().read(id, nodes, &model.damage) {
                check_group_offsets(&batch, &ends);
            }
        }
    }
}

fn restored_ends(metadata: &MetadataImage, contents: &PointContents) -> RestoredEnds {
    let mut ends = RestoredEnds::new();
    for (topic_id, topic) in metadata.backup().loading_topics() {
        for (partition, backup) in (0..).zip(&contents.point.topics[&topic.source_id].partitions) {
            ends.insert(TopicIdPartition { topic_id, partition }, backup.copy.end);
        }
    }
    ends
}

/// A leader that serves too early gives the offsets of restored records to live ones.
fn check_leaders(ends: &RestoredEnds, nodes: &[Node]) {
    for (&id, &end) in ends {
        for node in nodes {
            let Some(partition) = local_partition(node, id) else { continue };
            let log_end = partition.log().log_end_offset();
            ensure!(
                Check::LiveRecords,
                !partition.is_leader() || log_end >= end,
                "node {} accepts writes to {id} at {log_end}, below the restored end {end}",
                node.id
            );
        }
    }
}

fn check_group_offsets(batch: &Entry, ends: &RestoredEnds) {
    if batch.batch_header().is_control() {
        return;
    }
    for record in records(batch) {
        let key = record.key.expect("a coordinator's record must have a key");
        let decoded = GroupRecord::decode(&key, record.value.as_ref());
        let GroupRecord::OffsetCommit { group_id, partition, value: Some(commit), .. } =
            decoded.expect("a coordinator's record must decode")
        else {
            continue;
        };
        let id = TopicIdPartition { topic_id: commit.topic_id, partition };
        let Some(&end) = ends.get(&id) else { continue };
        ensure!(
            Check::RestoredOffsets,
            commit.offset <= end,
            "{group_id} starts at {}, and the restored {id} ends at {end}",
            commit.offset
        );
    }
}
