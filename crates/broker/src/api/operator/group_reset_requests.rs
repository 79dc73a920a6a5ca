//! Authorizes, executes and audits the requests of `tidelog group reset --running`.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use futures_util::future::join_all;
use tidelog_base::lock;
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    record::NextCommit,
    request::{CommitOffsets, LastReset, OffsetToCommit, ResetOffsets, ResetPartition},
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::extensions::{
    group_reset::{
        DESCRIBED_GROUPS_MAX, GroupReport, PartitionReset, ResetReport, ResetRequest, TAG, decode,
        encode,
    },
    node_report::NodeProblem,
    problem_kinds::ProblemKind,
};
use tidelog_types::{
    ErrorCode, LeaderEpoch, Offset,
    acl::{AclOperation, Resource},
    recorded_loss::LossKey,
};

use super::tagged_reply::respond_in_field;
use crate::{
    api::{
        broker::Broker,
        handlers::group_api_helpers::{check_group, unexpected},
        request_context::RequestContext,
        routing::group_shard_routing::call_group,
    },
    common::{Rejection, rejection},
    mirror::Mirrors,
};

/// The size of a request that is not decoded any more. Its offsets would not fit into a batch.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The most partitions in one line of the audit log, which truncates long lines.
const AUDITED_PER_LINE: usize = 12;
const TOO_LARGE: &str = "its members and the new offsets don't fit into one batch. Reset fewer \
                         partitions at a time, or stop the members";

/// Responds to a DescribeCluster request that carries a [`ResetRequest`].
pub(crate) fn respond(broker: Arc<Broker>, context: RequestContext, request: Bytes) -> Handled {
    let work = execute(Arc::clone(&broker), context.clone(), request);
    respond_in_field(broker, context, TAG, work)
}

impl Broker {
    /// Returns a warning for each group of this node whose recent reset didn't hold.
    pub(crate) fn reset_problems(
        &self,
        is_visible: &dyn Fn(Resource<'_>) -> bool,
    ) -> Vec<NodeProblem> {
        let mut resets = lock(&self.metrics.coordinator.overwritten_resets).clone();
        resets.retain(|it| {
            is_visible(Resource::group(&it.group_id))
                && is_visible(Resource::topic(&it.first.topic))
        });
        let problems = resets.iter().map(|reset| {
            let group = LossKey::group_subject(&reset.group_id);
            let ResetPartition { topic, partition, .. } = &reset.first;
            ProblemKind::ResetOverwritten.with_detail(format!(
                "the reset of group {group} didn't hold in {topic}-{partition}: a client that is \
                 not a member has committed another offset"
            ))
        });
        problems.collect()
    }
}

async fn execute(
    broker: Arc<Broker>,
    context: RequestContext,
    encoded: Bytes,
) -> Result<Bytes, Rejection> {
    if encoded.len() > REQUEST_BYTES_MAX {
        return Err(Rejection::invalid(TOO_LARGE));
    }
    let request: ResetRequest = decode(&encoded)
        .ok_or_else(|| Rejection::invalid("the request needs a later release on this node"))?;
    let group = &request.group;
    if !request.described.is_empty() {
        return Ok(encode(&describe_all(&broker, &context, &request.described).await?));
    }
    if request.offsets.is_empty() {
        return Ok(encode(&describe(&broker, &context, group).await?));
    }
    let mut reset = check(&broker, &context, &request)?;
    if !broker.mirrors.lower_commits(&mut reset.commit.offsets).await.is_empty() {
        return Err(rejection(Mirrors::UNCHECKED_COMMIT));
    }
    let result = call(&broker, &context, group, GroupRequest::ResetOffsets(reset)).await;
    audit(&broker, &context, &request, &result);
    for of_topic in request.offsets.chunk_by(|a, b| a.topic == b.topic).filter(|_| result.is_ok()) {
        broker.unread.end_notes(group, Some(&of_topic[0].topic));
    }
    if let Some(confirmed) = broker.replicas.rewinds.wait_for(group) {
        confirmed.await;
    }
    Ok(encode(&result?))
}

async fn describe_all(
    broker: &Broker,
    context: &RequestContext,
    groups: &[String],
) -> Result<Vec<GroupReport>, Rejection> {
    // Each report may be large, so a request must not repeat a group.
    if groups.len() > DESCRIBED_GROUPS_MAX || !groups.is_sorted_by(|a, b| a < b) {
        let why = format!("expected up to {DESCRIBED_GROUPS_MAX} different groups, in order");
        return Err(Rejection::invalid(why));
    }
    let resets = join_all(groups.iter().map(|group| describe(broker, context, group))).await;
    let listed = broker.listed_losses(context);
    let starts = Arc::clone(&lock(&broker.metrics.coordinator.latest_starts));
    let mut reports = Vec::new();
    for (group, last_reset) in groups.iter().zip(resets) {
        let starts = starts.get(group.as_str()).into_iter().flatten();
        let visible = starts.filter(|(topic, ..)| broker.may_list(context, Resource::topic(topic)));
        reports.push(GroupReport {
            last_reset: last_reset?,
            losses: Some(broker.group_losses(context, &listed, group)),
            latest_starts: visible.cloned().collect(),
        });
    }
    Ok(reports)
}

async fn describe(
    broker: &Broker,
    context: &RequestContext,
    group: &str,
) -> Result<ResetReport, Rejection> {
    broker.require(context, AclOperation::Describe, Resource::group(group)).map_err(rejection)?;
    let request = GroupRequest::DescribeReset(group.to_owned());
    let mut report = call(broker, context, group, request).await?;
    report.rebalances = lock(&broker.metrics.coordinator.rebalance_history).of_group(group);
    Ok(report)
}

/// Requires the rights of LeaveGroup and OffsetCommit.
fn check(
    broker: &Broker,
    context: &RequestContext,
    request: &ResetRequest,
) -> Result<ResetOffsets, Rejection> {
    check_group(broker, context, AclOperation::Read, &request.group).map_err(rejection)?;
    let image = broker.image.load();
    let mut offsets = Vec::new();
    let mut seen = BTreeSet::new();
    for &PartitionReset { ref topic, partition, to, .. } in &request.offsets {
        broker.require(context, AclOperation::Read, Resource::topic(topic)).map_err(rejection)?;
        let known = image.topics().get(topic).filter(|it| it.partition(partition).is_some());
        let known = known.ok_or_else(|| rejection(ErrorCode::UnknownTopicOrPartition))?;
        if to < 0 || !seen.insert((topic, partition)) {
            return Err(Rejection::invalid(format!(
                "{topic}-{partition} needs one offset of at least 0"
            )));
        }
        offsets.push(OffsetToCommit {
            topic: topic.as_str().into(),
            topic_id: known.topic_id(),
            partition,
            offset: Offset(to),
            leader_epoch: LeaderEpoch::NONE,
            metadata: String::new(),
        });
    }
    let commit = CommitOffsets {
        group_id: request.group.clone(),
        generation_id: -1,
        member_id: String::new(),
        group_instance_id: None,
        retention: None,
        unknown_group: ErrorCode::GroupIdNotFound,
        allows_member_epoch: true,
        offsets,
    };
    let previewed = request.offsets.iter().map(|it| it.from.map(Offset)).collect();
    Ok(ResetOffsets {
        commit,
        id: request.id,
        previewed,
        requires_unchanged: request.requires_unchanged,
        requires_stopped: request.requires_stopped,
    })
}

async fn call(
    broker: &Broker,
    context: &RequestContext,
    group: &str,
    request: GroupRequest,
) -> Result<ResetReport, Rejection> {
    match call_group(broker, context.user(), group, request).await {
        Ok(GroupResponse::LastReset(Ok(mut reset))) => {
            reset.partitions.retain(|it| broker.may_list(context, Resource::topic(&it.topic)));
            Ok(to_report(reset))
        }
        Ok(GroupResponse::LastReset(Err(error))) => Err(Rejection::new(error.code, error.message)),
        Ok(other) => Err(rejection(unexpected(&other))),
        Err(ErrorCode::InvalidCommitOffsetSize) => Err(Rejection::invalid(TOO_LARGE)),
        Err(code) => Err(rejection(code)),
    }
}

fn to_report(reset: LastReset) -> ResetReport {
    let LastReset { members, awaits_members, is_streams, partitions } = reset;
    let mut report = ResetReport { members, awaits_members, is_streams, ..ResetReport::default() };
    for ResetPartition { topic, partition, mark } in partitions {
        let topic = topic.to_string();
        let from = mark.from.map(|from| from.0);
        if mark.next_commit == NextCommit::NonMember {
            report.overwritten.push((topic.clone(), partition));
        }
        report.reset_ms = Some(mark.reset_ms);
        report.offsets.push(PartitionReset { topic, partition, from, to: mark.to.0 });
    }
    report
}

fn audit(
    broker: &Broker,
    context: &RequestContext,
    request: &ResetRequest,
    result: &Result<ResetReport, Rejection>,
) {
    let (offsets, code) = match result {
        Ok(report) if report.offsets.len() == request.offsets.len() => {
            (&report.offsets, Some(ErrorCode::None))
        }
        Ok(_) => (&request.offsets, Some(ErrorCode::None)),
        // The next coordinator may have the batch.
        Err(Rejection {
            code: ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable,
            ..
        }) => (&request.offsets, None),
        Err(rejected) => (&request.offsets, Some(rejected.code)),
    };
    let show = |PartitionReset { topic, partition, from, to }: &PartitionReset| {
        format!("{topic}-{partition} from {} to {to}", from.unwrap_or(-1))
    };
    let user = &context.identity();
    let address = context.client_address().ip();
    for offsets in offsets.chunks(AUDITED_PER_LINE) {
        let offsets = Vec::from_iter(offsets.iter().map(show)).join(", ");
        let change = match request.requires_stopped {
            true => format!("reset group {} in {offsets}", request.group),
            false => format!("remove the members of group {} and reset {offsets}", request.group),
        };
        broker.audit.change(user, address, "DescribeCluster", &change, code);
    }
}
