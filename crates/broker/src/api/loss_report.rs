//! Shows the list of recorded losses to a user, and in the metrics.

use std::cmp::Reverse;

use tidelog_metadata::losses::loss_id;
use tidelog_protocol::{
    loss_tagged_field::ListedLoss,
    node_report_tagged_field::{LOSS_PREFIX, NodeProblem, NodeProblemKind},
};
use tidelog_types::{
    acl::Resource,
    recorded_loss::{LossChange, LossKey, LossKind, LossReport},
};

use super::{broker::Broker, request_context::RequestContext};

/// The most entries of one kind that a node's report describes.
const DESCRIBED_MAX: usize = 10;
const UNSTORED_DAMAGE: &str = "it is not repaired, and nodes of 0.3.0 may delete their copies; \
    the cluster needs an active controller of 0.4.0 or later";

impl Broker {
    /// Reports a loss or a repair that another part of the process has found.
    pub fn change_losses(&self, change: LossChange) {
        self.losses.queue().push(change);
    }

    /// Returns the kind of each entry, including those that only this node knows.
    pub(super) fn loss_kinds(&self) -> Vec<LossKind> {
        let (pending, image) = (self.losses.queue().pending(), self.image.load());
        let new = pending.iter().filter(|it| image.loss(&it.key).is_none());
        image.losses().map(|it| &it.report).chain(new).map(|it| it.key.kind).collect()
    }

    /// Returns the entries by kind, the newest first.
    pub(super) fn listed_losses(&self, context: &RequestContext) -> Vec<(LossKind, ListedLoss)> {
        let (pending, image) = (self.losses.queue().pending(), self.image.load());
        let stored = image.losses().map(|loss| {
            let (id, first_ms, last_ms) =
                (Some(loss_id(loss)), Some(loss.first_ms), Some(loss.last_ms));
            (&loss.report.key, ListedLoss { id, first_ms, last_ms, ..to_listed(&loss.report) })
        });
        let unstored = pending.iter().map(|report| {
            let (detail, me) = (&report.detail, self.identity.node_id);
            let risk = match report.key.kind {
                LossKind::RemoteLogDamaged => UNSTORED_DAMAGE.to_owned(),
                _ => format!("a restart of node {me} forgets it"),
            };
            let detail = format!("{detail} (not stored yet, so {risk})");
            (&report.key, ListedLoss { detail, ..to_listed(report) })
        });
        let mut all = Vec::from_iter(stored.chain(unstored).map(|(key, listed)| {
            if self.may_see_loss(context, key) {
                return (key.kind, listed);
            }
            let detail = "it concerns a topic or group that this user may not describe".to_owned();
            let ListedLoss { kind, first_ms, last_ms, .. } = listed;
            (key.kind, ListedLoss { kind, first_ms, last_ms, detail, ..ListedLoss::default() })
        }));
        all.sort_by_key(|(kind, it)| (*kind, Reverse(it.last_ms.unwrap_or(i64::MAX))));
        all
    }

    /// Returns the entries as problems. Every node reports them, so that any one is enough.
    pub(super) fn loss_problems(&self, context: &RequestContext) -> Vec<NodeProblem> {
        let mut problems = Vec::new();
        for entries in self.listed_losses(context).chunk_by(|a, b| a.0 == b.0) {
            let (described, rest) = entries.split_at(entries.len().min(DESCRIBED_MAX));
            let more =
                rest.first().map(|it| format!("{} more of the kind {}", rest.len(), it.1.kind));
            let details = described.iter().map(|(_, loss)| describe(loss)).chain(more);
            let kind = NodeProblemKind::of_loss(entries[0].0);
            problems.extend(details.map(|it| kind.with_detail(format!("{LOSS_PREFIX}{it}"))));
        }
        problems
    }

    fn may_see_loss(&self, context: &RequestContext, key: &LossKey) -> bool {
        let may_name_group = matches!(key.kind, LossKind::Unknown(_)) && !key.subject.is_empty();
        (key.topic.is_empty() || self.may_list(context, Resource::topic(&key.topic)))
            && (!may_name_group || self.may_list(context, Resource::group(&key.subject)))
    }
}

/// Adds the offsets to the detail, which is only that of the last report.
pub(super) fn describe(loss: &ListedLoss) -> String {
    match loss.show_offsets() {
        offsets if loss.detail.contains(&offsets) => loss.detail.clone(),
        offsets => format!("{} (affected offsets: {offsets})", loss.detail),
    }
}

fn to_listed(LossReport { key, offsets, count, detail }: &LossReport) -> ListedLoss {
    let offsets = Vec::from_iter(offsets.iter().map(|it| (it.start.0, it.end.0)));
    ListedLoss {
        kind: key.kind.name().to_owned(),
        topic: Some(key.topic.clone()).filter(|topic| !topic.is_empty()),
        partition: key.partition,
        subject: key.subject.clone(),
        count: offsets.iter().map(|(start, end)| end.abs_diff(*start)).sum::<u64>().max(*count),
        offsets,
        detail: detail.clone(),
        ..ListedLoss::default()
    }
}
