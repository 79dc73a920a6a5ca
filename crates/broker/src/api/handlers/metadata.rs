//! Handles Metadata: topics, partition leaders and broker addresses, with automatic topic creation.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        BrokerId as WireBrokerId, MetadataRequest, MetadataResponse, TopicName,
        metadata_response::{
            MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
        },
    },
    protocol::StrBytes,
};
use tidelog_metadata::{
    MetadataImage,
    image::{BrokerRegistration, TopicImage},
    is_internal_topic,
    record::{Endpoint, PartitionRegistration},
};
use tidelog_net::request_handler_trait::{CloseReason, Handled, Reply};
use tidelog_protocol::{Outgoing, RequestError, request};
use tidelog_types::{
    BrokerId, ErrorCode, TopicId, Uuid,
    acl::{AclOperation, Resource},
};

use crate::api::{
    access::change_audit::audit_automatic_creation,
    automatic_creation::{CreateErrors, creatable, create_errors, create_on_controller},
    broker::Broker,
    pending_reply::{WaitOutcome, park},
    request_context::RequestContext,
    routing::{
        forwarding::respond_later, partition_metadata::PartitionState,
        reachable_brokers::ReachableBrokers, silent_brokers::is_librdkafka, stuck_producers,
    },
};

/// The last version that omits unreachable replicas and reports an error for them.
const REACHABLE_REPLICAS_UNTIL: i16 = 0;
/// The first version with `LISTENER_NOT_FOUND`, for a leader that lacks the client's listener.
const LISTENER_NOT_FOUND_FROM: i16 = 6;
/// The timeout for creating topics automatically. After it, the client gets a retriable error.
const CREATE_TIMEOUT: Duration = Duration::from_secs(10);

/// The inputs from which a Metadata response is built.
struct ResponseInputs<'a> {
    image: &'a MetadataImage,
    reachable: ReachableBrokers<'a>,
    version: i16,
}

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
        let build_response = move || {
            let response = respond(&broker, &context, &request, wanted.as_ref(), &errors);
            finish(&broker, &context, response)
        };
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
            let response = respond(&broker, &context, &request, wanted.as_ref(), &errors);
            finish(&broker, &context, response)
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
        let response = respond(&broker, &context, &request, wanted.as_ref(), &errors);
        finish(&broker, &context, response)
    }))
}

/// Adapts a response to a recent failover and to an expired lease, and encodes it.
fn finish(
    broker: &Broker,
    context: &RequestContext,
    mut response: MetadataResponse,
) -> Result<Outgoing, CloseReason> {
    // Only librdkafka needs recently fenced brokers listed, and only along with partition leaders.
    // An admin client would connect to them.
    if context.client_software().is_some_and(is_librdkafka) && !response.topics.is_empty() {
        let image = broker.image.load();
        let mut fenced = broker.recently_fenced(&image, context);
        fenced.retain(|(it, _)| response.brokers.iter().all(|b| b.node_id.0 != it.broker_id.0));
        response.brokers.extend(fenced.into_iter().map(to_wire_broker));
        stuck_producers::hide_leaders(broker, context, &mut response);
    }
    if hide_deposed_leader(broker, &mut response) || has_only_stale_leaders(broker, &response) {
        context.note_cut_off()?;
    }
    context.encode(&broker.metrics, &response)
}

/// Reports no leader for this broker's partitions in topics that another broker may have taken
/// over. Returns whether there are any such topics.
fn hide_deposed_leader(broker: &Broker, response: &mut MetadataResponse) -> bool {
    let (me, mut found) = (broker.identity.node_id.0, false);
    for topic in response.topics.iter_mut().filter(|topic| topic.error_code == 0) {
        if !broker.may_have_stale_leaders(topic.name.as_deref().map(StrBytes::as_str)) {
            continue;
        }
        found = true;
        for partition in topic.partitions.iter_mut().filter(|it| it.leader_id.0 == me) {
            partition.leader_id = WireBrokerId(-1);
            partition.error_code = ErrorCode::LeaderNotAvailable.code();
        }
    }
    found
}

/// Returns whether this broker has had no controller for a whole session and leads none of the
/// partitions. The client then has no use for this broker, and would never learn of new leaders
/// from it.
fn has_only_stale_leaders(broker: &Broker, response: &MetadataResponse) -> bool {
    let is_isolated =
        broker.cluster.as_ref().is_some_and(|it| it.lease.session_expired_for().is_some());
    let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions).peekable();
    is_isolated
        && partitions.peek().is_some()
        && partitions.all(|partition| partition.leader_id.0 != broker.identity.node_id.0)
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
) -> MetadataResponse {
    let image = broker.image.load();
    let reachable = ReachableBrokers::of(&image, context.listener());
    let view = ResponseInputs { image: &image, reachable, version: context.version() };
    let mut topics: Vec<MetadataResponseTopic> = match wanted {
        None => {
            let all = image.topics().iter();
            let visible = all.filter(|it| broker.may_list(context, Resource::topic(it.name())));
            visible.map(|topic| describe_topic(&view, topic)).collect()
        }
        Some(wanted) => {
            let describe = |wanted| match find_authorized(broker, context, &image, wanted, errors) {
                Ok(topic) => describe_topic(&view, topic),
                Err(code) => failed_topic(wanted, code),
            };
            wanted.iter().map(describe).collect()
        }
    };
    for topic in &mut topics {
        broker.metrics.api(context.header.api_key).error(code_of(topic));
        if request.include_topic_authorized_operations
            && let (0, Some(name)) = (topic.error_code, &topic.name)
        {
            topic.topic_authorized_operations =
                broker.authorized_operations(context, Resource::topic(name));
        }
    }
    let mut response = MetadataResponse::default()
        .with_brokers(view.reachable.iter().map(to_wire_broker).collect())
        .with_cluster_id(Some(broker.cluster_id()))
        .with_controller_id(view.reachable.some_controller(broker.identity.node_id))
        .with_topics(topics);
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = broker.cluster_operations(context);
    }
    response
}

fn to_wire_broker((broker, endpoint): (&BrokerRegistration, &Endpoint)) -> MetadataResponseBroker {
    MetadataResponseBroker::default()
        .with_node_id(WireBrokerId(broker.broker_id.0))
        .with_host(StrBytes::from_string(endpoint.host.clone()))
        .with_port(i32::from(endpoint.port))
        .with_rack(broker.rack.clone().map(StrBytes::from_string))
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

/// Builds the entry for a topic with an error. It has only the name or id from the request.
fn failed_topic(wanted: &RequestedTopic, code: ErrorCode) -> MetadataResponseTopic {
    let failed = MetadataResponseTopic::default().with_error_code(code.code());
    match wanted {
        RequestedTopic::Name(name) => failed.with_name(Some(TopicName(name.clone()))),
        RequestedTopic::Id(id) => failed.with_name(None).with_topic_id(uuid(*id)),
    }
}

fn describe_topic(view: &ResponseInputs<'_>, topic: &TopicImage) -> MetadataResponseTopic {
    let partitions = topic
        .partitions()
        .map(|(index, registration)| partition(view, index, registration))
        .collect();
    MetadataResponseTopic::default()
        .with_name(Some(TopicName(StrBytes::from_string(topic.name().to_owned()))))
        .with_topic_id(uuid(topic.topic_id()))
        .with_is_internal(is_internal_topic(topic.name()))
        .with_partitions(partitions)
}

fn partition(
    view: &ResponseInputs<'_>,
    index: i32,
    registration: &PartitionRegistration,
) -> MetadataResponsePartition {
    let state = PartitionState::of(view.image, &view.reachable, registration);
    let names_all = view.version > REACHABLE_REPLICAS_UNTIL;
    let named = |ids: &[BrokerId]| {
        let named = ids.iter().filter(|id| names_all || view.reachable.has(**id));
        named.map(|id| WireBrokerId(id.0)).collect()
    };
    let code = match state.code {
        ErrorCode::ListenerNotFound if view.version < LISTENER_NOT_FOUND_FROM => {
            ErrorCode::LeaderNotAvailable
        }
        ErrorCode::None if !names_all && !state.offline.is_empty() => {
            ErrorCode::ReplicaNotAvailable
        }
        code => code,
    };
    MetadataResponsePartition::default()
        .with_error_code(code.code())
        .with_partition_index(index)
        .with_leader_id(state.leader)
        .with_leader_epoch(registration.leader_epoch.0)
        .with_replica_nodes(named(&registration.replicas))
        .with_isr_nodes(named(&registration.isr))
        .with_offline_replicas(state.offline)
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

fn code_of(topic: &MetadataResponseTopic) -> ErrorCode {
    ErrorCode::from_wire(topic.error_code).expect("the topic's error code must be known")
}

pub(crate) fn uuid(id: Uuid) -> uuid::Uuid {
    uuid::Uuid::from_bytes(id.0)
}
