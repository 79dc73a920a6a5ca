//! Handles ConsumerGroupDescribe (KIP-848) and ShareGroupDescribe (KIP-932).

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        ConsumerGroupDescribeRequest, GroupId, ShareGroupDescribeRequest, TopicName,
        consumer_group_describe_response::{Assignment, DescribedGroup, Member, TopicPartitions},
        share_group_describe_response as share,
    },
    protocol::StrBytes,
};
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    modern_request::{DescribedModernMember, GroupError, GroupKind, Partitions, by_topic},
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request, response::encode_each};
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
};

use crate::api::{
    broker::Broker,
    handlers::{
        group_api_helpers::{check_existing_group, text, unexpected},
        metadata::uuid,
    },
    request_context::{RequestContext, message},
    routing::group_shard_routing::{GroupReads, ShardResult},
};

pub(crate) fn consumer(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: ConsumerGroupDescribeRequest = request::decode(context.version(), body)?;
    let with_operations = request.include_authorized_operations;
    describe(broker, context, GroupKind::Consumer, request.group_ids, with_operations)
}

pub(crate) fn share(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: ShareGroupDescribeRequest = request::decode(context.version(), body)?;
    let with_operations = request.include_authorized_operations;
    describe(broker, context, GroupKind::Share, request.group_ids, with_operations)
}

fn describe(
    broker: &Arc<Broker>,
    context: RequestContext,
    kind: GroupKind,
    group_ids: Vec<GroupId>,
    with_operations: bool,
) -> Result<Handled, RequestError> {
    let ids = group_ids.iter().map(|id| id.as_str());
    let reads = describe_reads(broker, &context, ids, |id| GroupRequest::DescribeModern(kind, id))?;
    let owner = Arc::clone(broker);
    Ok(reads.send(broker, move |results| {
        let groups = group_ids.into_iter().zip(results).map(|(id, result)| {
            let operations = || owner.authorized_operations(&context, Resource::group(&id));
            let group = match group(&owner, &context, kind, result) {
                Ok(group) if with_operations => group.with_authorized_operations(operations()),
                Ok(group) => group,
                Err(error) => DescribedGroup::default()
                    .with_error_code(context.error(&owner.metrics, error.code))
                    .with_error_message(Some(message(error.message))),
            };
            group.with_group_id(id)
        });
        let encoded = match kind {
            GroupKind::Consumer => encode_each(&context.header, groups, |group, _| group),
            GroupKind::Share => encode_each(&context.header, groups, |it, _| to_share_group(it)),
        };
        context.finish_encoded(&owner.metrics, encoded)
    }))
}

/// Returns a read of each group, which fails unless the client may describe the group.
pub(super) fn describe_reads<'a>(
    broker: &Broker,
    context: &RequestContext,
    group_ids: impl ExactSizeIterator<Item = &'a str>,
    request: impl Fn(String) -> GroupRequest,
) -> Result<GroupReads, RequestError> {
    context.check_items(group_ids.len())?;
    let reads = group_ids.map(|id| {
        check_existing_group(broker, context, AclOperation::Describe, id)?;
        Ok((id, request(id.to_owned())))
    });
    Ok(GroupReads::of(broker, reads))
}

fn group(
    broker: &Broker,
    context: &RequestContext,
    kind: GroupKind,
    result: ShardResult,
) -> Result<DescribedGroup, GroupError> {
    let described = match result? {
        GroupResponse::DescribeModern(described) => described?,
        other => Err(unexpected(&other))?,
    };
    let mut members = Vec::with_capacity(described.members.len());
    for described in &described.members {
        members.push(member(broker, context, kind, described)?);
    }
    Ok(DescribedGroup::default()
        .with_group_state(StrBytes::from_static_str(described.state))
        .with_group_epoch(described.group_epoch)
        .with_assignment_epoch(described.assignment_epoch)
        .with_assignor_name(StrBytes::from_static_str(described.assignor))
        .with_members(members))
}

fn member(
    broker: &Broker,
    context: &RequestContext,
    kind: GroupKind,
    described: &DescribedModernMember,
) -> Result<Member, ErrorCode> {
    let (subscription, copy) =
        (&described.subscription, |name: &Arc<str>| text(String::from(&**name)));
    let owned = assignment(broker, context, &described.owned)?;
    let target = match Arc::ptr_eq(&described.owned, &described.target) {
        true if kind == GroupKind::Share => Assignment::default(), // its response has no target
        true => owned.clone(),
        false => assignment(broker, context, &described.target)?,
    };
    Ok(Member::default()
        .with_member_id(copy(&described.member_id))
        .with_instance_id(subscription.instance_id.as_ref().map(copy))
        .with_rack_id(subscription.rack_id.as_ref().map(copy))
        .with_member_epoch(described.member_epoch)
        .with_client_id(copy(&subscription.client_id))
        .with_client_host(copy(&subscription.client_host))
        .with_subscribed_topic_names(subscription.topics.iter().map(copy).map(TopicName).collect())
        .with_subscribed_topic_regex(Some(
            subscription.pattern.as_ref().map(copy).unwrap_or_default(),
        ))
        .with_assignment(owned)
        .with_target_assignment(target)
        .with_member_type(subscription.classic.is_none().into()))
}

/// Names the topics. As in Kafka, one that the client may not describe hides the whole group.
fn assignment(
    broker: &Broker,
    context: &RequestContext,
    partitions: &Partitions,
) -> Result<Assignment, ErrorCode> {
    let (image, mut topics) = (broker.image.load(), Vec::new());
    for (topic_id, indexes) in by_topic(partitions) {
        let Some(topic) = image.topics().get_by_id(topic_id) else { continue };
        broker.require(context, AclOperation::Describe, Resource::topic(topic.name()))?;
        let named =
            TopicPartitions::default().with_topic_name(text(topic.name().to_owned()).into());
        topics.push(named.with_topic_id(uuid(topic_id)).with_partitions(indexes));
    }
    Ok(Assignment::default().with_topic_partitions(topics))
}

/// Keeps the fields that a share group has too.
fn to_share_group(group: DescribedGroup) -> share::DescribedGroup {
    let topic = |topic: TopicPartitions| {
        share::TopicPartitions::default()
            .with_topic_id(topic.topic_id)
            .with_topic_name(topic.topic_name)
            .with_partitions(topic.partitions)
    };
    let member = |member: Member| {
        let topics = member.assignment.topic_partitions.into_iter().map(topic).collect();
        share::Member::default()
            .with_member_id(member.member_id)
            .with_rack_id(member.rack_id)
            .with_member_epoch(member.member_epoch)
            .with_client_id(member.client_id)
            .with_client_host(member.client_host)
            .with_subscribed_topic_names(member.subscribed_topic_names)
            .with_assignment(share::Assignment::default().with_topic_partitions(topics))
    };
    share::DescribedGroup::default()
        .with_error_code(group.error_code)
        .with_error_message(group.error_message)
        .with_group_id(group.group_id)
        .with_group_state(group.group_state)
        .with_group_epoch(group.group_epoch)
        .with_assignment_epoch(group.assignment_epoch)
        .with_assignor_name(group.assignor_name)
        .with_members(group.members.into_iter().map(member).collect())
        .with_authorized_operations(group.authorized_operations)
}
