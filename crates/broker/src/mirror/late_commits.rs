//! Finds the offsets that groups have committed at the source after their topic's promotion.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_metadata::MetadataImage;
use tidelog_protocol::mirror_tagged_field::{MirrorProblem, MirrorProblemKind};
use tidelog_types::{
    Offset, TopicId, TopicIdPartition,
    mirror::{LocalOffsets, OffsetOrigin},
};

use super::{SourceGroup, name_of, report::problem, topics::mirrored_by};

/// The source's offsets before each topic's promotion, or else when this controller first saw them.
#[derive(Default)]
pub(super) struct LateCommits {
    topics: BTreeSet<TopicId>,
    offsets: BTreeMap<(String, TopicIdPartition), Offset>,
}

impl LateCommits {
    /// Returns a problem for each group whose offset has changed, or is ahead of its copy.
    pub fn update(
        &mut self,
        (image, mirror): (&MetadataImage, &str),
        groups: &[SourceGroup],
        local: &[LocalOffsets],
    ) -> Vec<MirrorProblem> {
        let is_promoted = |id| image.mirrors().topic(id).is_some_and(|it| it.promoted_ms.is_some());
        self.offsets.retain(|(_, id), _| is_promoted(id.topic_id));
        let copied = BTreeMap::from_iter(local.iter().flat_map(|group| {
            let copied = group.offsets.iter().filter(|it| it.origin == OffsetOrigin::Mirror);
            copied.map(|it| ((&group.group_id, it.id), it.offset))
        }));
        let mut problems = BTreeMap::new();
        for (group, it) in
            groups.iter().flat_map(|group| group.offsets.iter().map(|it| (&group.id, it)))
        {
            let topic = image
                .topics()
                .get(&it.topic)
                .filter(|_| mirrored_by(image, mirror, &it.topic).is_some());
            let Some(topic_id) = topic.map(|topic| topic.topic_id()) else { continue };
            let key @ (_, id) =
                &(group.clone(), TopicIdPartition { topic_id, partition: it.partition });
            if !is_promoted(topic_id) || !self.topics.contains(&topic_id) {
                self.offsets.insert(key.clone(), it.offset);
            }
            let Some(cut_over) = image.mirrors().partition(*id).cut_over else { continue };
            let is_ahead = copied
                .get(&(group, *id))
                .is_some_and(|here| *here < it.offset.min(cut_over.offset));
            if is_ahead || self.offsets.get(key) != Some(&it.offset) {
                let text = format!(
                    "the group {group} has committed offset {} of {} only at the source; stop its \
                     consumers there, check its offsets here, and delete the group there",
                    it.offset,
                    name_of(image, *id)
                );
                problems.entry(group).or_insert(problem(
                    MirrorProblemKind::SourceWritten,
                    Some(&it.topic),
                    text,
                ));
            }
        }
        self.topics = image.mirrors().topics_of(mirror).map(|(id, _)| id).collect();
        problems.into_values().collect()
    }
}
