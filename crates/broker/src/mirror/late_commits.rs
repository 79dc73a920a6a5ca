//! Finds the offsets that groups have committed at the source after their topic's promotion.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_metadata::MetadataImage;
use tidelog_protocol::extensions::mirror::{MirrorProblem, MirrorProblemKind};
use tidelog_types::{
    Offset, TopicId, TopicIdPartition,
    mirror::{LocalOffsets, OffsetOrigin},
};

use super::{SourceGroup, name_of, topics::mirrored_by};

/// The source's offsets before each topic's promotion. A later controller takes the offsets that it
/// first sees, unless they are ahead of the last ones that were copied.
#[derive(Default)]
pub(super) struct LateCommits {
    topics: BTreeSet<TopicId>,
    offsets: BTreeMap<(String, TopicIdPartition), Offset>,
}

impl LateCommits {
    /// Returns a problem for each group and topic with an offset that is new or ahead of its copy.
    pub fn update(
        &mut self,
        (image, mirror): (&MetadataImage, &str),
        groups: &[SourceGroup],
        local: &[LocalOffsets],
    ) -> Vec<MirrorProblem> {
        let is_promoted = |id| image.mirrors().topic(id).is_some_and(|it| it.promoted_ms.is_some());
        self.offsets.retain(|(_, id), _| is_promoted(id.topic_id));
        let local = BTreeMap::from_iter(
            local
                .iter()
                .flat_map(|group| group.offsets.iter().map(|it| ((&group.group_id, it.id), it))),
        );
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
            let (cut_over, here) =
                (image.mirrors().partition(*id).cut_over, local.get(&(group, *id)));
            let is_above =
                |offset: Offset| cut_over.is_some_and(|end| offset < it.offset.min(end.offset));
            let is_ahead = here.is_none_or(|here| {
                here.offset != it.offset
                    && here.origin.last_copied(here.offset).is_some_and(is_above)
            });
            if !is_promoted(topic_id) || !(self.topics.contains(&topic_id) || is_ahead) {
                self.offsets.insert(key.clone(), it.offset);
            }
            if cut_over.is_none() {
                continue;
            }
            let is_ahead = is_ahead && here.is_some_and(|here| here.origin == OffsetOrigin::Mirror);
            if is_ahead || self.offsets.get(key) != Some(&it.offset) {
                let cause = format!(
                    "the group {group} has committed offset {} of {} only at the source",
                    it.offset,
                    name_of(image, *id)
                );
                let remedy = "stop its consumers there, check its offsets in this cluster, and \
                    delete the group at the source";
                let late =
                    MirrorProblem::new(MirrorProblemKind::SourceWritten, Some(&it.topic), cause);
                problems.entry((group, topic_id)).or_insert(late.with_remedy(remedy));
            }
        }
        self.topics = image.mirrors().topics_of(mirror).map(|(id, _)| id).collect();
        problems.into_values().collect()
    }
}
