//! Warns of the classic groups that never become stable, because their record is too large.

use tidelog_base::lock;
use tidelog_protocol::extensions::{node_report::NodeProblem, problem_kinds::ProblemKind};
use tidelog_types::{acl::Resource, recorded_loss::LossKey};

use crate::api::broker::Broker;

impl Broker {
    /// Returns a warning for each such group of this node.
    pub(crate) fn oversized_group_problems(
        &self,
        is_visible: &dyn Fn(Resource<'_>) -> bool,
    ) -> Vec<NodeProblem> {
        let history = &self.metrics.coordinator.rebalance_history;
        let mut group_ids = Vec::from_iter(lock(history).oversized().map(str::to_owned));
        group_ids.retain(|group_id| is_visible(Resource::group(group_id)));
        let problems = group_ids.iter().map(|group_id| {
            let group = LossKey::group_subject(group_id);
            ProblemKind::GroupTooLarge.with_detail(format!(
                "group {group} keeps rebalancing: its members' subscriptions and assignments \
                 exceed max.message.bytes of __consumer_offsets"
            ))
        });
        problems.collect()
    }
}
