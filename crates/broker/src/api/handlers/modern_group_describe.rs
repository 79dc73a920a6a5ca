//! Handles ConsumerGroupDescribe (KIP-848) and ShareGroupDescribe (KIP-932).

use std::{ptr, sync::Arc};

use bytes::Bytes;
use kafka_protocol::messages::{ConsumerGroupDescribeRequest, GroupId, ShareGroupDescribeRequest};
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    modern_request::{DescribedModernMember, GroupError, GroupKind, Partitions, by_topic},
};
use tidelog_metadata::MetadataImage;
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{
    RequestError,
    modern_group_responses::{
        AssignedTopic, ModernGroupDescription, ModernMemberDescription, describe_modern_groups,
    },
    request,
};
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
};

use crate::api::{
    broker::Broker,
    handlers::group_api_helpers::{check_existing_group, unexpected},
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
        let image = owner.image.load_full();
        let groups = group_ids.iter().zip(&results).map(|(id, result)| {
            let operations = || owner.authorized_operations(&context, Resource::group(id));
            let group = match group(&owner, &context, &image, result) {
                Ok(group) => ModernGroupDescription {
                    authorized_operations: with_operations.then(operations),
                    ..group
                },
                Err(error) => ModernGroupDescription {
                    error_code: context.error(&owner.metrics, error.code),
                    error_message: Some(message(error.message).to_string()),
                    ..ModernGroupDescription::default()
                },
            };
            ModernGroupDescription { group_id: id.as_str(), ..group }
        });
        Ok(context.finish(&owner.metrics, describe_modern_groups(&context.header, groups)))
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

fn group<'a>(
    broker: &Broker,
    context: &RequestContext,
    image: &'a MetadataImage,
    result: &'a ShardResult,
) -> Result<ModernGroupDescription<'a>, GroupError> {
    let described = match result {
        Ok(GroupResponse::DescribeModern(Ok(described))) => described,
        Ok(GroupResponse::DescribeModern(Err(error))) => return Err(error.clone()),
        Ok(other) => return Err(unexpected(other).into()),
        Err(code) => return Err((*code).into()),
    };
    let mut members = Vec::new();
    for described in described.members() {
        members.push(member(broker, context, image, described)?);
    }
    Ok(ModernGroupDescription {
        state: described.state(),
        group_epoch: described.group_epoch,
        assignment_epoch: described.assignment_epoch,
        assignor: described.assignor(),
        members,
        ..ModernGroupDescription::default()
    })
}

fn member<'a>(
    broker: &Broker,
    context: &RequestContext,
    image: &'a MetadataImage,
    described: DescribedModernMember<'a>,
) -> Result<ModernMemberDescription<'a>, ErrorCode> {
    let DescribedModernMember { member_id, member_epoch, subscription, owned, target } = described;
    Ok(ModernMemberDescription {
        member_id,
        instance_id: subscription.instance_id.as_deref(),
        rack_id: subscription.rack_id.as_deref(),
        member_epoch,
        client_id: &subscription.client_id,
        client_host: &subscription.client_host,
        topics: &subscription.topics,
        pattern: subscription.pattern.as_deref().unwrap_or_default(),
        assignment: assignment(broker, context, image, &owned)?,
        target: match ptr::eq(&*owned, target) {
            true => None,
            false => Some(assignment(broker, context, image, target)?),
        },
        is_classic: subscription.classic.is_some(),
    })
}

/// Names the topics. As in Kafka, one that the client may not describe hides the whole group.
fn assignment<'a>(
    broker: &Broker,
    context: &RequestContext,
    image: &'a MetadataImage,
    partitions: &Partitions,
) -> Result<Vec<AssignedTopic<'a>>, ErrorCode> {
    let mut topics = Vec::new();
    for (topic_id, partitions) in by_topic(partitions) {
        let Some(topic) = image.topics().get_by_id(topic_id) else { continue };
        broker.require(context, AclOperation::Describe, Resource::topic(topic.name()))?;
        topics.push(AssignedTopic { topic_id, name: topic.name(), partitions });
    }
    Ok(topics)
}
