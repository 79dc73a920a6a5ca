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

use crate::api::{broker::Broker, request_context::RequestContext};

/// The most groups that a node's report names.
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
        if count > 0 {
            let names = visible.map(|it| format!("group {:?} in topic {}", it.group_id, it.topic));
            let mut names = Vec::from_iter(names.take(NAMES_MAX));
            let others = count - names.len();
            names.extend((others > 0).then(|| format!("{others} not listed here")));
            problems.push(Kind::HoldWithoutOffset.with_detail(format!(
                "these groups in retention.groups have no known offset, so retention keeps all \
                 records for them until it reaches a limit: {}",
                names.join(", ")
            )));
        }
        problems
    }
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
