//! Shows the list of recorded losses to a user, and in the metrics.

use std::{cmp::Reverse, time::Duration};

use tidelog_base::lock;
use tidelog_metadata::losses::loss_id;
use tidelog_protocol::extensions::{
    loss::{GroupLosses, ListedLoss},
    node_report::{NodeProblem, NodeProblemKind},
    problem_facts::ProblemFacts,
    released_texts::LOSS_PREFIX,
};
use tidelog_types::{
    acl::Resource,
    recorded_loss::{LossChange, LossKey, LossKind, LossReport},
};
use tokio::time::timeout;
use tracing::warn;

use crate::{
    api::{broker::Broker, request_context::RequestContext},
    metrics::groups::UnreadRisk,
    tiering::reset::is_of_lost_store,
};

/// The most entries of one kind that a node's report describes.
const DESCRIBED_MAX: usize = 10;
/// The same for the entries of groups that may be abandoned.
const NOTES_MAX: usize = 3;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
const UNSTORED_DAMAGE: &str = "it is not repaired, and nodes of 0.3.0 may delete their copies; \
    the cluster needs an active controller of 0.4.0 or later";

impl Broker {
    /// Reports a loss or a repair that another part of the process has found.
    pub fn change_losses(&self, change: LossChange) {
        self.losses.queue().push(change);
    }

    /// Gives the controller time to store this node's queued losses before the node stops, and logs
    /// those that remain.
    pub async fn flush_losses(&self) {
        let queue = self.losses.queue();
        let _ = timeout(FLUSH_TIMEOUT, queue.wait_until_stored()).await;
        // The next coordinator finds a group's loss again.
        for report in queue.pending().iter().filter(|it| !it.key.kind.is_of_group()) {
            warn!(
                kind = report.key.kind.name(),
                loss = describe(&to_listed(report)),
                "stopping before the controller has stored a loss, so `tidelog loss list` may \
                 lack it; see docs/operations/losses.md for its remedy"
            );
        }
    }

    /// Returns the kind of each entry, including those that only this node knows.
    pub(crate) fn loss_kinds(&self) -> Vec<LossKind> {
        let (pending, image) = (self.losses.queue().pending(), self.image.load());
        let new = pending.iter().filter(|it| image.loss(&it.key).is_none());
        image.losses().map(|it| &it.report).chain(new).map(|it| it.key.kind).collect()
    }

    /// Returns the entries by kind, the newest first.
    pub(crate) fn listed_losses(&self, context: &RequestContext) -> Vec<(LossKind, ListedLoss)> {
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
    pub(crate) fn loss_problems(&self, context: &RequestContext) -> Vec<NodeProblem> {
        let mut problems = Vec::new();
        for entries in self.listed_losses(context).chunk_by(|a, b| a.0 == b.0) {
            let kind = NodeProblemKind::of_loss(entries[0].0);
            let described_max = if kind.is_note() { NOTES_MAX } else { DESCRIBED_MAX };
            let (described, rest) = entries.split_at(entries.len().min(described_max));
            let more =
                rest.first().map(|it| format!("{} more of the kind {}", rest.len(), it.1.kind));
            for (_, loss) in described {
                problems.push(loss_problem(kind, &describe(loss), Some(loss)));
            }
            problems.extend(more.map(|text| loss_problem(kind, &text, None)));
        }
        let mut at_risk = self.describe_risks(context, None);
        let rest = at_risk.split_off(at_risk.len().min(DESCRIBED_MAX));
        at_risk.extend(rest.first().map(|_| "further groups or topics are at risk".to_owned()));
        let kind = NodeProblemKind::UnreadAtRisk;
        problems.extend(at_risk.into_iter().map(|it| kind.with_detail(it)));
        problems
    }

    pub(crate) fn group_losses(&self, context: &RequestContext, group_id: &str) -> GroupLosses {
        let (all, subject) = (self.listed_losses(context), LossKey::group_subject(group_id));
        let own = all.into_iter().filter(|(kind, it)| kind.is_of_group() && it.subject == subject);
        let at_risk = self.describe_risks(context, Some(group_id));
        GroupLosses { recorded: own.map(|(_, it)| it).collect(), at_risk }
    }

    pub(crate) fn export_deleted_unread(&self) {
        let kinds = [LossKind::DeletedUnread, LossKind::DeletedUnreadIdle];
        let image = self.image.load();
        let losses = image.losses().filter(|it| kinds.contains(&it.report.key.kind));
        let counts = losses.flat_map(|it| &it.report.offsets).map(|it| it.end.0 - it.start.0);
        self.metrics.coordinator.deleted_unread.set(counts.fold(0, i64::saturating_add));
    }

    /// Describes the warnings of one group that this node coordinates, or of all.
    fn describe_risks(&self, context: &RequestContext, group_id: Option<&str>) -> Vec<String> {
        let mut risks = lock(&self.metrics.coordinator.at_risk).clone();
        risks.retain(|risk| {
            group_id.is_none_or(|id| *id == *risk.group_id)
                && self.may_list(context, Resource::group(&risk.group_id))
                && self.may_list(context, Resource::topic(&risk.topic))
        });
        risks.iter().map(describe_risk).collect()
    }

    fn may_see_loss(&self, context: &RequestContext, key: &LossKey) -> bool {
        let is_unknown = matches!(key.kind, LossKind::Unknown(_)) && !key.subject.is_empty();
        let may_name_group = is_unknown || (key.kind.is_of_group() && !key.is_overflow());
        (key.topic.is_empty() || self.may_list(context, Resource::topic(&key.topic)))
            && (!may_name_group || self.may_list(context, Resource::group(&key.subject)))
    }
}

/// Losses are ordinary problems, so that the `status` of earlier releases shows them too.
fn loss_problem(kind: NodeProblemKind, text: &str, loss: Option<&ListedLoss>) -> NodeProblem {
    let facts = ProblemFacts {
        is_recorded_loss: true,
        loss: loss.cloned().map(Box::new),
        is_store_lost: loss.is_some_and(is_of_lost_store),
    };
    NodeProblem { kind, detail: format!("{LOSS_PREFIX}{text}"), facts }
}

/// Adds the offsets to the detail, which is only that of the last report.
pub(crate) fn describe(loss: &ListedLoss) -> String {
    match loss.show_offsets() {
        offsets if loss.detail.contains(&offsets) => loss.detail.clone(),
        offsets => format!("{} (affected offsets: {offsets})", loss.detail),
    }
}

fn describe_risk(risk: &UnreadRisk) -> String {
    let UnreadRisk { group_id, topic, partition, seconds_left, is_near_size_limit } = risk;
    let when = match *seconds_left as u64 {
        0 => "at any time".to_owned(),
        u64::MAX => "after further writes".to_owned(),
        seconds => {
            let sooner = if *is_near_size_limit { ", or sooner with more writes" } else { "" };
            format!("in {}{sooner}", humantime::format_duration(Duration::from_secs(seconds)))
        }
    };
    let why = if *is_near_size_limit { ", because they take most of retention.bytes" } else { "" };
    let group = LossKey::group_subject(group_id);
    format!("group {group} in {topic}-{partition}: retention may delete unread records {when}{why}")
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
