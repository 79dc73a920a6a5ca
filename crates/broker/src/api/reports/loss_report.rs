//! Shows the list of recorded losses to a user, and in the metrics.

use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

use tidelog_base::lock;
use tidelog_metadata::losses::loss_id;
use tidelog_protocol::extensions::{
    loss::{GroupLosses, ListedLoss, totals},
    node_report::NodeProblem,
    problem_facts::ProblemFacts,
    problem_kinds::ProblemKind,
};
use tidelog_types::{
    acl::Resource,
    recorded_loss::{LossChange, LossKey, LossKind, LossReport},
};
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::{
    api::{broker::Broker, request_context::RequestContext},
    metrics::groups::{RiskRank, UnreadRisk},
    tiering::reset::is_of_lost_store,
};

/// The most entries of one kind that a node's report describes.
const DESCRIBED_MAX: usize = 10;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
const STORED_CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl Broker {
    /// Reports a loss or a repair that another part of the process has found.
    pub fn change_losses(&self, change: LossChange) {
        self.losses.queue().push(change);
    }

    /// Reports losses, and waits until the controller has stored them.
    pub async fn record_losses(&self, reports: Vec<LossReport>) {
        let queue = self.losses.queue();
        let keys = BTreeSet::from_iter(reports.iter().map(|report| report.key.clone()));
        reports.into_iter().for_each(|report| queue.push(LossChange::Found(report)));
        while queue.pending().iter().any(|report| keys.contains(&report.key)) {
            sleep(STORED_CHECK_INTERVAL).await;
        }
    }

    /// Records what this node may lack because it runs on a copy of its data directory: the newer
    /// records of the partitions that have no other replica.
    pub async fn record_losses_of_copy(&self) {
        let (me, image) = (self.identity.node_id, self.image.load_full());
        let epoch = image.cluster().broker(me).map_or(0, |broker| broker.broker_epoch.0);
        let mut reports = Vec::new();
        for topic in image.topics().iter() {
            if topic.partitions().all(|(_, state)| state.replicas != [me]) {
                continue;
            }
            let key = LossKey {
                kind: LossKind::ReplacedByCopy,
                topic: topic.name().to_owned(),
                topic_id: topic.topic_id(),
                partition: None,
                subject: format!("broker {me} epoch {epoch}"),
            };
            let detail = format!(
                "node {me} has started on a copy of its data directory. Where it is the only \
                 replica of topic {}, any records written since that copy was made are lost",
                topic.name()
            );
            reports.push(LossReport { key, offsets: Vec::new(), count: 1, detail });
        }
        self.record_losses(reports).await;
    }

    /// Gives the controller time to store this node's queued losses before the node stops, and logs
    /// those that remain.
    pub async fn flush_losses(&self) {
        let queue = self.losses.queue();
        let _ = timeout(FLUSH_TIMEOUT, queue.wait_until_stored()).await;
        // The next coordinator finds notes and invalid offsets again.
        let is_forgotten = |kind: LossKind| kind == LossKind::DeletedUnread || !kind.is_of_group();
        for report in queue.pending().iter().filter(|it| is_forgotten(it.key.kind)) {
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

    /// Returns the entries by kind, the newest first. A user that may describe the cluster also
    /// gets the kind and the times of those that are hidden from it.
    pub(crate) fn listed_losses(&self, context: &RequestContext) -> Vec<ListedLoss> {
        let (pending, image) = (self.losses.queue().pending(), self.image.load());
        let stored = image.losses().map(|loss| {
            let (id, first_ms, last_ms) =
                (Some(loss_id(loss)), Some(loss.first_ms), Some(loss.last_ms));
            (&loss.report.key, ListedLoss { id, first_ms, last_ms, ..to_listed(&loss.report) })
        });
        let unstored = pending.iter().map(|report| {
            let (detail, me) = (&report.detail, self.identity.node_id);
            let risk = match report.key.kind {
                LossKind::RemoteLogDamaged => "it is not repaired".to_owned(),
                _ => format!("a restart of node {me} forgets it"),
            };
            let detail = format!("{detail} (not stored yet, so {risk})");
            (&report.key, ListedLoss { detail, ..to_listed(report) })
        });
        let sees_cluster = self.may_list(context, Resource::CLUSTER);
        let mut all = Vec::from_iter(stored.chain(unstored).filter_map(|(key, listed)| {
            if self.may_see_loss(context, key) {
                return (sees_cluster || !key.topic.is_empty()).then_some((key.kind, listed));
            }
            let detail = "it concerns a topic or group that this user may not describe".to_owned();
            let ListedLoss { kind, first_ms, last_ms, .. } = listed;
            let hidden = ListedLoss { kind, first_ms, last_ms, detail, ..ListedLoss::default() };
            sees_cluster.then_some((key.kind, hidden))
        }));
        all.sort_by_key(|(kind, it)| (*kind, Reverse(it.last_ms.unwrap_or(i64::MAX))));
        all.into_iter().map(|(_, listed)| listed).collect()
    }

    /// Returns the problems that a user gets for its groups and topics, with or without a right on
    /// the cluster. Every node reports the recorded losses, so that any one is enough.
    pub(crate) fn group_problems(&self, context: &RequestContext) -> Vec<NodeProblem> {
        let is_visible = |resource: Resource<'_>| self.may_list(context, resource);
        let mut problems =
            [self.reset_problems(&is_visible), self.hold_problems(&is_visible)].concat();
        let (notes, losses): (Vec<_>, Vec<_>) = totals(&self.listed_losses(context))
            .into_iter()
            .partition(|it| it.loss_kind().is_note());
        for entries in losses.chunk_by(|a, b| a.kind == b.kind) {
            let kind = ProblemKind::of_loss(entries[0].loss_kind());
            let (described, rest) = entries.split_at(entries.len().min(DESCRIBED_MAX));
            let more =
                rest.first().map(|it| format!("{} more of the kind {}", rest.len(), it.kind));
            problems.extend(described.iter().map(|it| loss_problem(kind, &describe(it), Some(it))));
            problems.extend(more.map(|text| loss_problem(kind, &text, None)));
        }
        problems.extend(sum_up(&notes));
        let risks = self.visible_risks(context, None);
        let (named, others) =
            risks.split_at(risks.partition_point(|it| it.rank == RiskRank::Named));
        let (first, rest) = named.split_at(named.len().min(DESCRIBED_MAX));
        problems.extend(first.chunks(1).chain([rest, others]).filter_map(risk_problem));
        problems
    }

    /// `listed` are the [`Broker::listed_losses`] of the same user.
    pub(crate) fn group_losses(
        &self,
        context: &RequestContext,
        listed: &[ListedLoss],
        group_id: &str,
    ) -> GroupLosses {
        let subject = LossKey::group_subject(group_id);
        let recorded = listed.iter().filter(|it| it.group() == Some(subject)).cloned().collect();
        let at_risk =
            self.visible_risks(context, Some(group_id)).iter().map(describe_risk).collect();
        GroupLosses { recorded, at_risk }
    }

    pub(crate) fn export_deleted_unread(&self) {
        let kinds = [LossKind::DeletedUnread, LossKind::DeletedUnreadIdle];
        let image = self.image.load();
        let losses = image.losses().filter(|it| kinds.contains(&it.report.key.kind));
        let counts = losses.filter(|it| !it.report.key.is_overflow()).map(|it| it.report.total());
        self.metrics.coordinator.deleted_unread.set(counts.fold(0, i64::saturating_add_unsigned));
    }

    /// Returns the warnings of one group that this node coordinates, or of all.
    fn visible_risks(&self, context: &RequestContext, group_id: Option<&str>) -> Vec<UnreadRisk> {
        let mut risks = lock(&self.metrics.coordinator.at_risk).clone();
        risks.retain(|risk| {
            group_id.is_none_or(|id| *id == *risk.group_id)
                && self.may_list(context, Resource::group(&risk.group_id))
                && self.may_list(context, Resource::topic(&risk.topic))
        });
        risks
    }

    fn may_see_loss(&self, context: &RequestContext, key: &LossKey) -> bool {
        let is_unknown = matches!(key.kind, LossKind::Unknown(_)) && !key.subject.is_empty();
        let may_name_group = is_unknown || (key.kind.is_of_group() && !key.is_overflow());
        (key.topic.is_empty() || self.may_list(context, Resource::topic(&key.topic)))
            && (!may_name_group || self.may_list(context, Resource::group(&key.subject)))
    }
}

/// Returns one warning for all notes.
fn sum_up(notes: &[ListedLoss]) -> Option<NodeProblem> {
    let newest = notes.iter().max_by_key(|it| (it.group().is_some(), it.last_ms))?;
    let groups = BTreeSet::from_iter(notes.iter().filter_map(ListedLoss::group)).len();
    let unlisted = notes.iter().filter(|it| it.group().is_none()).map(|it| it.count.max(1));
    let mut text = newest.detail.clone();
    if notes.len() > 1 {
        text += &format!(". Groups with such notes: {groups}");
        text.extend(
            unlisted
                .reduce(u64::saturating_add)
                .map(|it| format!("; notes not listed: at least {it}")),
        );
    }
    Some(loss_problem(ProblemKind::IdleGroupLoss, &text, (notes.len() == 1).then_some(newest)))
}

/// Describes the first of these risks, and counts the others.
fn risk_problem(risks: &[UnreadRisk]) -> Option<NodeProblem> {
    let (first, rest) = risks.split_first()?;
    let mut problem = ProblemKind::UnreadAtRisk.with_detail(describe_risk(first));
    problem.detail.extend(rest.first().map(|_| format!(" (and {} more)", rest.len())));
    problem.facts.is_of_unnamed_groups = first.rank != RiskRank::Named;
    Some(problem)
}

fn loss_problem(kind: ProblemKind, text: &str, loss: Option<&ListedLoss>) -> NodeProblem {
    let facts = ProblemFacts {
        is_recorded_loss: true,
        loss: loss.cloned().map(Box::new),
        is_store_lost: loss.is_some_and(is_of_lost_store),
        ..ProblemFacts::default()
    };
    NodeProblem { kind, detail: format!("recorded loss: {text}"), facts }
}

/// Adds the offsets to the detail, which is only that of the last report.
pub(crate) fn describe(loss: &ListedLoss) -> String {
    match loss.show_offsets() {
        offsets if loss.detail.contains(&offsets) => loss.detail.clone(),
        offsets => format!("{} (affected offsets: {offsets})", loss.detail),
    }
}

fn describe_risk(risk: &UnreadRisk) -> String {
    let UnreadRisk { group_id, topic, partition, seconds_left, is_near_size_limit, .. } = risk;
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

fn to_listed(report @ LossReport { key, offsets, detail, .. }: &LossReport) -> ListedLoss {
    let offsets = Vec::from_iter(offsets.iter().map(|it| (it.start.0, it.end.0)));
    ListedLoss {
        kind: key.kind.name().to_owned(),
        topic: Some(key.topic.clone()).filter(|topic| !topic.is_empty()),
        partition: key.partition,
        subject: key.subject.clone(),
        count: report.total(),
        offsets,
        detail: detail.clone(),
        ..ListedLoss::default()
    }
}
