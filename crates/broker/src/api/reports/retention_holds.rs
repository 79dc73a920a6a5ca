//! Who may name a group in `retention.groups`, and what a node reports about its holds.

use std::collections::BTreeSet;

use tidelog_base::lock;
use tidelog_metadata::{Alteration, ConfigOperation};
use tidelog_protocol::extensions::{node_report::NodeProblem, problem_kinds::ProblemKind as Kind};
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
    retention_hold::{RETENTION_GROUPS, group_ids},
};

use crate::{
    api::{broker::Broker, request_context::RequestContext},
    partition::pending_deletion::Awaited,
};

/// The most groups or topics that a node's report names.
const NAMES_MAX: usize = 5;

impl Broker {
    /// Requires Describe on each group that these settings add to a topic, because the log start
    /// then reveals the group's offset.
    pub(crate) fn require_named_groups<'a>(
        &self,
        context: &RequestContext,
        topic: &str,
        settings: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<(), ErrorCode> {
        let image = self.image.load();
        let present = BTreeSet::from_iter(image.configs().topic(topic).flat_map(named_groups));
        let mut added =
            settings.into_iter().flat_map(named_groups).filter(|it| !present.contains(it));
        added.try_for_each(|id| self.require(context, AclOperation::Describe, Resource::group(id)))
    }

    /// Returns the problems of this node's holds. It takes no partition's lock.
    pub(crate) fn hold_problems(
        &self,
        is_visible: &dyn Fn(Resource<'_>) -> bool,
    ) -> Vec<NodeProblem> {
        let (found, mut problems) = (lock(&self.replicas.hold_problems), Vec::new());
        let sees_cluster = is_visible(Resource::CLUSTER);
        if found.on_low_disk.iter().any(|it| sees_cluster || is_visible(Resource::topic(it))) {
            let percent = self.settings.broker.hold_free_percent_min;
            problems.push(match found.is_suspending {
                true => Kind::HoldSuspended.with_detail(format!(
                    "less than {percent} % of the disk is free, so all but the smallest \
                     partitions here no longer wait for their retention.groups"
                )),
                false => Kind::HoldEndsSoon.with_detail(format!(
                    "the disk is filling. With less than {percent} % free, all but the smallest \
                     partitions here stop waiting for their retention.groups"
                )),
            });
        }
        let visible = found.silent.iter().filter(|it| {
            is_visible(Resource::group(&it.group_id)) && is_visible(Resource::topic(&it.topic))
        });
        let count = if sees_cluster { found.silent.len() } else { visible.clone().count() };
        let mut sentences = self.stalled_deletions(is_visible);
        if count > 0 {
            let names = visible.map(|it| format!("group {:?} in topic {}", it.group_id, it.topic));
            sentences.push(format!(
                "these groups in retention.groups have no known offset, so retention keeps \
                 records for them: {}",
                list_names(names, count)
            ));
        }
        if !sentences.is_empty() {
            problems.push(Kind::HoldWithoutOffset.with_detail(sentences.join("; ")));
        }
        problems
    }

    /// Returns a sentence for each kind of node that this node's deletions wait for.
    fn stalled_deletions(&self, is_visible: &dyn Fn(Resource<'_>) -> bool) -> Vec<String> {
        let stalled = lock(&self.replicas.deletions.stalled).clone();
        let topics = self.replicas.topics();
        let mut sentences = Vec::new();
        for (awaited, what) in [
            (Awaited::Coordinator, "the coordinator of a group in retention.groups"),
            (Awaited::Controller, "an active controller, which must record a group's loss"),
        ] {
            let ids = stalled.iter().filter(|(_, cause)| **cause == awaited).map(|(id, _)| id);
            let all = ids.filter_map(|id| topics.with_id(id.topic_id)).map(|topic| &*topic.name);
            let all = BTreeSet::from_iter(all);
            let visible = all.iter().filter(|name| is_visible(Resource::topic(name)));
            let sees_cluster = is_visible(Resource::CLUSTER);
            let count = if sees_cluster { all.len() } else { visible.clone().count() };
            if count > 0 {
                let names = list_names(visible.map(|name| format!("topic {name}")), count);
                sentences.push(format!("trims and retention wait for {what}: {names}"));
            }
        }
        sentences
    }
}

/// Lists the first of these names, and counts the rest of `count`.
fn list_names(names: impl Iterator<Item = String>, count: usize) -> String {
    let mut names = Vec::from_iter(names.take(NAMES_MAX));
    let others = count - names.len();
    names.extend((others > 0).then(|| format!("{others} not listed here")));
    names.join(", ")
}

/// Returns the keys with the values that an alteration sets or appends.
pub(crate) fn added_values(alteration: &Alteration) -> Vec<(&str, &str)> {
    match alteration {
        Alteration::ReplaceAll(values) => values.iter().map(|(key, it)| (&**key, &**it)).collect(),
        Alteration::Incremental(changes) => {
            let added = changes.iter().filter_map(|(key, operation)| match operation {
                ConfigOperation::Set(it) | ConfigOperation::Append(it) => Some((&**key, &**it)),
                ConfigOperation::Delete | ConfigOperation::Subtract(_) => None,
            });
            added.collect()
        }
    }
}

fn named_groups<'a>((key, value): (&'a str, &'a str)) -> impl Iterator<Item = &'a str> {
    group_ids(if key == RETENTION_GROUPS { value } else { "" })
}
