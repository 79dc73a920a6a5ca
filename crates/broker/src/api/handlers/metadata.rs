//! Metadata: which topics there are, who leads them, and where to find who leads.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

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
    CreateTopic, CreateTopicResult, MetadataImage,
    image::{BrokerRegistration, TopicImage},
    is_internal_topic,
    record::{Endpoint, PartitionRegistration},
};
use tidelog_net::service::{CloseReason, Handled, Reply};
use tidelog_protocol::{Outgoing, RequestError, request};
use tidelog_types::{BrokerId, ErrorCode, TopicId, Uuid};

use crate::api::{
    broker::Broker,
    forwarding::forward,
    handlers::describe_cluster::CLUSTER_OPERATIONS,
    partition_state::PartitionState,
    pending_reply::{Answer, park},
    reachable_brokers::ReachableBrokers,
    request_context::RequestContext,
};

/// Up to this version replicas that the client cannot reach are left out, with an error.
const REACHABLE_REPLICAS_UNTIL: i16 = 0;
/// First version with a code of its own for a leader without the client's listener.
const LISTENER_NOT_FOUND_FROM: i16 = 6;
/// How long creating a topic may take before the client is told to ask again.
const PATIENCE: Duration = Duration::from_secs(10);
/// Topics that one request may create by asking. The others are unknown: a client that asks again
/// gets the next ones.
const CREATED_MAX: usize = 100;
/// Every operation on a topic, as bits: all are allowed where nobody says otherwise.
pub(crate) const TOPIC_OPERATIONS: i32 = 0b1101_1111_1000;

/// Why topics that asking should have created were not, by name.
type Refusals = BTreeMap<String, ErrorCode>;

/// What an answer is made from.
struct View<'a> {
    image: &'a MetadataImage,
    reachable: ReachableBrokers<'a>,
    version: i16,
}

/// One topic that a client asks for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Wanted {
    Name(StrBytes),
    Id(TopicId),
}

pub(crate) fn handle(
    broker: &Arc<Broker>,
    mut context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: MetadataRequest = request::decode(context.version(), body)?;
    context.check_items(request.topics.as_ref().map_or(0, Vec::len))?;
    let wanted = wanted(&request, context.version());
    let creatable = creatable(broker, &request, wanted.as_ref());
    if creatable.is_empty() {
        let broker = Arc::clone(broker);
        let settled = broker.await_successors(|| known_topics(&broker, wanted.as_ref()));
        let answer = move || {
            let response = respond(&broker, &context, &request, wanted.as_ref(), &Refusals::new());
            finish(&broker, &context, response)
        };
        return Ok(match settled {
            Some(settled) => park(settled, None, move |_| answer()),
            None => answer().map_or_else(Handled::Close, |it| Handled::Reply(Reply::Ready(it))),
        });
    }
    if let Some(original) = context.original.take() {
        return Ok(forward(broker, context, original));
    }
    let receiver = broker.controller_for(&context).create_topics(creatable, false);
    let broker = Arc::clone(broker);
    Ok(park(receiver, Some(PATIENCE), move |created| {
        let response = respond(&broker, &context, &request, wanted.as_ref(), &not_created(created));
        finish(&broker, &context, response)
    }))
}

/// Adapts a response to a recent failover and to an expired lease, and encodes it.
fn finish(
    broker: &Broker,
    context: &RequestContext,
    mut response: MetadataResponse,
) -> Result<Outgoing, CloseReason> {
    // Only librdkafka needs them, beside new leaders. An admin client would connect to them.
    if context.client_software().is_some_and(is_librdkafka) && !response.topics.is_empty() {
        let image = broker.image.load();
        let mut departed = broker.departed(&image, context.listener());
        departed.retain(|(it, _)| response.brokers.iter().all(|b| b.node_id.0 != it.broker_id.0));
        response.brokers.extend(departed.into_iter().map(told));
    }
    if hide_deposed_leader(broker, &mut response) || has_only_stale_leaders(broker, &response) {
        context.note_cut_off()?;
    }
    context.encode(&broker.metrics, &response)
}

/// Names no leader for this broker's partitions of topics that others may lead by now. Returns
/// whether there are any.
fn hide_deposed_leader(broker: &Broker, response: &mut MetadataResponse) -> bool {
    let (me, mut found) = (broker.identity.node_id.0, false);
    for topic in &mut response.topics {
        if !broker.may_mislead(topic.name.as_deref().map(StrBytes::as_str)) {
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

/// Whether this broker has had no controller for a whole session, and leads none of the partitions.
/// The client then needs it for nothing, and would never learn from it of another leader.
fn has_only_stale_leaders(broker: &Broker, response: &MetadataResponse) -> bool {
    let is_cut_off = broker.cluster.as_ref().is_some_and(|it| it.touch.lost_for().is_some());
    let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions).peekable();
    is_cut_off
        && partitions.peek().is_some()
        && partitions.all(|partition| partition.leader_id.0 != broker.identity.node_id.0)
}

/// Whether a client's software name and version (KIP-511) are those of librdkafka or a binding.
fn is_librdkafka(software: &str) -> bool {
    software.contains("rdkafka") || software.starts_with("confluent-kafka")
}

/// Those of the topics asked for that there are.
fn known_topics(broker: &Broker, wanted: Option<&BTreeSet<Wanted>>) -> Vec<TopicId> {
    let image = broker.image.load();
    let topics = image.topics();
    let Some(wanted) = wanted else { return topics.iter().map(|it| it.topic_id()).collect() };
    let known = wanted.iter().filter_map(|wanted| match wanted {
        Wanted::Name(name) => topics.get(name).map(|topic| topic.topic_id()),
        Wanted::Id(id) => Some(*id),
    });
    known.collect()
}

/// `None` asks for all topics: no list, or in version 0 an empty one.
fn wanted(request: &MetadataRequest, version: i16) -> Option<BTreeSet<Wanted>> {
    let topics = request.topics.as_ref()?;
    if version == 0 && topics.is_empty() {
        return None;
    }
    let name = |topic: &kafka_protocol::messages::metadata_request::MetadataRequestTopic| {
        match &topic.name {
            Some(name) => Wanted::Name(name.0.clone()),
            None => Wanted::Id(Uuid(topic.topic_id.into_bytes())),
        }
    };
    Some(topics.iter().map(name).collect())
}

/// Topics that asking for creates: only by name, only where both sides allow it, and never those
/// that asking for all topics would have shown.
fn creatable(
    broker: &Broker,
    request: &MetadataRequest,
    wanted: Option<&BTreeSet<Wanted>>,
) -> Vec<CreateTopic> {
    let image = broker.image.load();
    let allowed = request.allow_auto_topic_creation
        && broker.settings_now(&image).broker.auto_create_topics_enable;
    let Some(wanted) = wanted.filter(|_| allowed) else { return Vec::new() };
    let missing = wanted.iter().filter_map(|wanted| match wanted {
        Wanted::Name(name) => Some(name.as_str()),
        Wanted::Id(_) => None,
    });
    missing
        .filter(|name| image.topics().get(name).is_none())
        .filter(|name| is_lawful_name(name) && !is_internal_topic(name))
        .take(CREATED_MAX)
        .map(CreateTopic::with_defaults)
        .collect()
}

/// Kafka answers first and creates behind the client's back, so that it must ask again; the
/// finished topic is as good an answer to every client, and a better one.
fn not_created(created: Answer<Result<Vec<CreateTopicResult>, ErrorCode>>) -> Refusals {
    match created {
        Answer::Got(Ok(created)) => created.into_iter().filter_map(refusal).collect(),
        // What could not be created now is unknown: the client asks again.
        Answer::Got(Err(_)) | Answer::TimedOut | Answer::Lost => Refusals::new(),
    }
}

fn refusal(created: CreateTopicResult) -> Option<(String, ErrorCode)> {
    let CreateTopicResult { name, result } = created;
    result.err().map(|error| (name, error.error_code()))
}

fn respond(
    broker: &Broker,
    context: &RequestContext,
    request: &MetadataRequest,
    wanted: Option<&BTreeSet<Wanted>>,
    refusals: &Refusals,
) -> MetadataResponse {
    let image = broker.image.load();
    let reachable = ReachableBrokers::of(&image, context.listener());
    let view = View { image: &image, reachable, version: context.version() };
    let mut topics: Vec<MetadataResponseTopic> = match wanted {
        None => image.topics().iter().map(|topic| known(&view, topic)).collect(),
        Some(wanted) => wanted.iter().map(|wanted| one(&view, wanted, refusals)).collect(),
    };
    for topic in &mut topics {
        broker.metrics.api(context.header.api_key).error(code_of(topic));
        if request.include_topic_authorized_operations && topic.error_code == 0 {
            topic.topic_authorized_operations = TOPIC_OPERATIONS;
        }
    }
    let mut response = MetadataResponse::default()
        .with_brokers(view.reachable.iter().map(told).collect())
        .with_cluster_id(Some(broker.cluster_id()))
        .with_controller_id(view.reachable.some_controller(broker.identity.node_id))
        .with_topics(topics);
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = CLUSTER_OPERATIONS;
    }
    response
}

fn told((broker, endpoint): (&BrokerRegistration, &Endpoint)) -> MetadataResponseBroker {
    MetadataResponseBroker::default()
        .with_node_id(WireBrokerId(broker.broker_id.0))
        .with_host(StrBytes::from_string(endpoint.host.clone()))
        .with_port(i32::from(endpoint.port))
        .with_rack(broker.rack.clone().map(StrBytes::from_string))
}

fn one(view: &View<'_>, wanted: &Wanted, refusals: &Refusals) -> MetadataResponseTopic {
    let topics = view.image.topics();
    let (found, name, topic_id) = match wanted {
        Wanted::Name(name) => (topics.get(name), Some(name), TopicId::ZERO),
        Wanted::Id(id) => (topics.get_by_id(*id), None, *id),
    };
    if let Some(topic) = found {
        return known(view, topic);
    }
    let code = match name {
        None => ErrorCode::UnknownTopicId,
        Some(name) if !is_lawful_name(name) => ErrorCode::InvalidTopicException,
        Some(name) => {
            let refused = refusals.get(name.as_str()).copied();
            refused.unwrap_or(ErrorCode::UnknownTopicOrPartition)
        }
    };
    MetadataResponseTopic::default()
        .with_error_code(code.code())
        .with_name(name.map(|name| TopicName(name.clone())))
        .with_topic_id(uuid(topic_id))
}

fn known(view: &View<'_>, topic: &TopicImage) -> MetadataResponseTopic {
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
    view: &View<'_>,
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

/// 1 to 249 letters, digits, dots, underscores and dashes, but not `.` or `..`.
pub(crate) fn is_lawful_name(name: &str) -> bool {
    let lawful = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    (1..=249).contains(&name.len()) && name.chars().all(lawful) && name != "." && name != ".."
}

fn code_of(topic: &MetadataResponseTopic) -> ErrorCode {
    ErrorCode::from_wire(topic.error_code).expect("a code of ours")
}

pub(crate) fn uuid(id: Uuid) -> uuid::Uuid {
    uuid::Uuid::from_bytes(id.0)
}
