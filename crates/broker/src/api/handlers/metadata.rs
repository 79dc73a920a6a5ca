//! Handles Metadata: topics, partition leaders and broker addresses, with automatic topic creation.

use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use kafka_protocol::{messages::MetadataRequest, protocol::StrBytes};
use tidelog_metadata::{
    MetadataImage,
    image::{BrokerRegistration, TopicImage},
    record::Endpoint,
};
use tidelog_net::request_handler_trait::{CloseReason, Handled, Reply};
use tidelog_protocol::{
    Outgoing, RequestError,
    metadata_responses::{
        self, BrokerMetadata, ClusterMetadata, OMITS_OFFLINE_UNTIL, PartitionMetadata,
        TopicMetadata,
    },
    request,
};
use tidelog_types::{
    ErrorCode, TopicId, Uuid,
    acl::{AclOperation, Resource},
};

use crate::api::{
    access::change_audit::audit_automatic_creation,
    automatic_creation::{CreateErrors, creatable, create_errors, create_on_controller},
    broker::Broker,
    pending_reply::{WaitOutcome, park},
    request_context::RequestContext,
    routing::{
        forwarding::respond_later, partition_metadata::describe_topic,
        reachable_brokers::ReachableBrokers, silent_brokers::is_librdkafka, stuck_producers,
    },
};

const ALL_PARTITIONS: Range<usize> = 0..usize::MAX;
/// The first version with `LISTENER_NOT_FOUND`, for a leader that lacks the client's listener.
const LISTENER_NOT_FOUND_FROM: i16 = 6;
/// The timeout for creating topics automatically. After it, the client gets a retriable error.
const CREATE_TIMEOUT: Duration = Duration::from_secs(10);

/// A topic in a request, by name or by id.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum RequestedTopic {
    Name(StrBytes),
    Id(TopicId),
}

impl RequestedTopic {
    fn find<'a>(&self, image: &'a MetadataImage) -> Option<&'a Arc<TopicImage>> {
        match self {
            RequestedTopic::Name(name) => image.topics().get(name),
            RequestedTopic::Id(id) => image.topics().get_by_id(*id),
        }
    }
}

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: MetadataRequest = request::decode(context.version(), body)?;
    broker.check_topic_items(&context, request.topics.as_ref().map_or(0, Vec::len))?;
    let wanted = requested_topics(&request, context.version());
    let names = wanted.iter().flatten().filter_map(|topic| match topic {
        RequestedTopic::Name(name) if request.allow_auto_topic_creation => Some(name.as_str()),
        RequestedTopic::Name(_) | RequestedTopic::Id(_) => None,
    });
    let (creatable, mut errors) = creatable(broker, &context, names);
    if creatable.is_empty() {
        let broker = Arc::clone(broker);
        let elected = broker.await_new_leaders(|| known_topics(&broker, &context, wanted.as_ref()));
        let build_response = move || respond(&broker, &context, &request, wanted.as_ref(), &errors);
        return Ok(match elected {
            Some(elected) => park(elected, None, move |_| build_response()),
            None => {
                build_response().map_or_else(Handled::Close, |it| Handled::Reply(Reply::Ready(it)))
            }
        });
    }
    if let Some(cluster) = broker.cluster.as_ref().filter(|_| context.raw_request.is_some()) {
        let broker = Arc::clone(broker);
        return Ok(respond_later(cluster, async move {
            errors.extend(create_on_controller(&broker, &context, creatable).await);
            respond(&broker, &context, &request, wanted.as_ref(), &errors)
        }));
    }
    let now_ms = Some(broker.clock.wall_ms());
    let receiver = broker.controller_for(&context).create_topics(creatable, false, now_ms);
    let broker = Arc::clone(broker);
    Ok(park(receiver, Some(CREATE_TIMEOUT), move |created| {
        if let WaitOutcome::Received(Ok(results)) = &created {
            audit_automatic_creation(&broker, &context, results);
        }
        errors.extend(create_errors(&broker, created));
        respond(&broker, &context, &request, wanted.as_ref(), &errors)
    }))
}

/// Adapts a response to a recent failover and to an expired lease, and encodes it.
fn finish<'a>(
    broker: &Broker,
    context: &RequestContext,
    image: &'a MetadataImage,
    mut response: ClusterMetadata<'a>,
) -> Result<Outgoing, CloseReason> {
    // Only librdkafka needs recently fenced brokers listed, and only along with partition leaders.
    // An admin client would connect to them.
    if context.client_software().is_some_and(is_librdkafka) && !response.topics.is_empty() {
        let mut fenced = broker.recently_fenced(image, context);
        fenced.retain(|(it, _)| response.brokers.iter().all(|listed| listed.id != it.broker_id));
        response.brokers.extend(fenced.into_iter().map(describe_broker));
        stuck_producers::hide_leaders(broker, context, &mut response);
    }
    if hide_deposed_leader(broker, &mut response) || has_only_stale_leaders(broker, &response) {
        context.note_cut_off()?;
    }
    Ok(context.finish(&broker.metrics, metadata_responses::metadata(&context.header, &response)))
}

/// Reports no leader for this broker's partitions in topics that another broker may have taken
/// over. Returns whether there are any such topics.
fn hide_deposed_leader(broker: &Broker, response: &mut ClusterMetadata<'_>) -> bool {
    let (me, mut found) = (broker.identity.node_id, false);
    for topic in response.topics.iter_mut().filter(|topic| topic.error_code == ErrorCode::None) {
        if !broker.may_have_stale_leaders(topic.name) {
            continue;
        }
        found = true;
        for partition in topic.partitions.iter_mut().filter(|it| it.leader == Some(me)) {
            partition.hide_leader();
        }
    }
    found
}

/// Returns whether this broker has had no controller for a whole session and leads none of the
/// partitions. The client then has no use for this broker, and would never learn of new leaders
/// from it.
fn has_only_stale_leaders(broker: &Broker, response: &ClusterMetadata<'_>) -> bool {
    let is_isolated =
        broker.cluster.as_ref().is_some_and(|it| it.lease.session_expired_for().is_some());
    let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions).peekable();
    is_isolated
        && partitions.peek().is_some()
        && partitions.all(|partition| partition.leader != Some(broker.identity.node_id))
}

/// Returns the ids of the requested topics that exist. Forbidden topics are omitted, or the delay
/// of the response would reveal them.
fn known_topics(
    broker: &Broker,
    context: &RequestContext,
    wanted: Option<&BTreeSet<RequestedTopic>>,
) -> Vec<TopicId> {
    let image = broker.image.load();
    let visible_id = |topic: &Arc<TopicImage>| {
        broker.may_list(context, Resource::topic(topic.name())).then(|| topic.topic_id())
    };
    match wanted {
        None => image.topics().iter().filter_map(visible_id).collect(),
        Some(wanted) => {
            wanted.iter().filter_map(|it| it.find(&image)).filter_map(visible_id).collect()
        }
    }
}

/// Returns the requested topics, or `None` for all topics: a null list, or an empty list in version
/// 0.
fn requested_topics(request: &MetadataRequest, version: i16) -> Option<BTreeSet<RequestedTopic>> {
    let topics = request.topics.as_ref()?;
    if version == 0 && topics.is_empty() {
        return None;
    }
    let name = |topic: &kafka_protocol::messages::metadata_request::MetadataRequestTopic| {
        match &topic.name {
            // Java's admin client sends an empty name with an id.
            Some(name) if !name.is_empty() || topic.topic_id.is_nil() => {
                RequestedTopic::Name(name.0.clone())
            }
            _ => RequestedTopic::Id(Uuid(topic.topic_id.into_bytes())),
        }
    };
    Some(topics.iter().map(name).collect())
}

fn respond(
    broker: &Broker,
    context: &RequestContext,
    request: &MetadataRequest,
    wanted: Option<&BTreeSet<RequestedTopic>>,
    errors: &CreateErrors,
) -> Result<Outgoing, CloseReason> {
    let image = broker.image.load();
    let reachable = ReachableBrokers::of(&image, context.listener());
    let mut topics: Vec<TopicMetadata<'_>> = match wanted {
        None => {
            let all = image.topics().iter();
            let visible = all.filter(|it| broker.may_list(context, Resource::topic(it.name())));
            visible.map(|topic| describe_topic(&image, &reachable, topic, ALL_PARTITIONS)).collect()
        }
        Some(wanted) => {
            let describe = |wanted| match find_authorized(broker, context, &image, wanted, errors) {
                Ok(topic) => describe_topic(&image, &reachable, topic, ALL_PARTITIONS),
                Err(code) => failed_topic(wanted, code),
            };
            wanted.iter().map(describe).collect()
        }
    };
    for topic in &mut topics {
        broker.metrics.api(context.header.api_key).error(topic.error_code);
        if request.include_topic_authorized_operations
            && let (ErrorCode::None, Some(name)) = (topic.error_code, topic.name)
        {
            topic.authorized_operations =
                Some(broker.authorized_operations(context, Resource::topic(name)));
        }
        for partition in &mut topic.partitions {
            partition.error_code = error_code_in(context.version(), partition);
        }
    }
    let cluster_id = broker.cluster_id();
    let response = ClusterMetadata {
        brokers: reachable.iter().map(describe_broker).collect(),
        cluster_id: cluster_id.as_str(),
        controller_id: reachable.some_controller(broker.identity.node_id).0,
        topics,
        authorized_operations: (request.include_cluster_authorized_operations)
            .then(|| broker.cluster_operations(context)),
    };
    finish(broker, context, &image, response)
}

fn describe_broker<'a>(
    (broker, endpoint): (&'a BrokerRegistration, &'a Endpoint),
) -> BrokerMetadata<'a> {
    BrokerMetadata {
        id: broker.broker_id,
        host: &endpoint.host,
        port: endpoint.port,
        rack: broker.rack.as_deref(),
    }
}

/// Returns a requested topic if it exists and the client may describe it.
fn find_authorized<'a>(
    broker: &Broker,
    context: &RequestContext,
    image: &'a MetadataImage,
    wanted: &RequestedTopic,
    errors: &CreateErrors,
) -> Result<&'a Arc<TopicImage>, ErrorCode> {
    let found = wanted.find(image);
    let name = match wanted {
        RequestedTopic::Name(name) => name.as_str(),
        RequestedTopic::Id(_) => found.ok_or(ErrorCode::UnknownTopicId)?.name(),
    };
    broker.require(context, AclOperation::Describe, Resource::topic(name))?;
    found.ok_or_else(|| match errors.get(name) {
        Some(code) => *code,
        None if is_valid_name(name) => ErrorCode::UnknownTopicOrPartition,
        None => ErrorCode::InvalidTopicException,
    })
}

fn failed_topic(wanted: &RequestedTopic, code: ErrorCode) -> TopicMetadata<'_> {
    match wanted {
        RequestedTopic::Name(name) => TopicMetadata::failed(code, Some(name.as_str()), None),
        RequestedTopic::Id(id) => TopicMetadata::failed(code, None, Some(*id)),
    }
}

/// Returns a partition's error code in this version.
fn error_code_in(version: i16, partition: &PartitionMetadata<'_>) -> ErrorCode {
    match partition.error_code {
        ErrorCode::ListenerNotFound if version < LISTENER_NOT_FOUND_FROM => {
            ErrorCode::LeaderNotAvailable
        }
        ErrorCode::None if version <= OMITS_OFFLINE_UNTIL && !partition.offline.is_empty() => {
            ErrorCode::ReplicaNotAvailable
        }
        code => code,
    }
}

/// Returns whether a topic name has 1 to 249 letters, digits, dots, underscores and dashes, and is
/// not `.` or `..`.
pub(crate) fn is_valid_name(name: &str) -> bool {
    let is_valid_char = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    (1..=249).contains(&name.len())
        && name.chars().all(is_valid_char)
        && name != "."
        && name != ".."
}

pub(crate) fn uuid(id: Uuid) -> uuid::Uuid {
    uuid::Uuid::from_bytes(id.0)
}
