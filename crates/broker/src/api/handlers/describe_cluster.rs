//! Handles DescribeCluster, which lists the cluster's brokers (KIP-700).

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        BrokerId as WireBrokerId, DescribeClusterRequest, DescribeClusterResponse,
        describe_cluster_response::DescribeClusterBroker,
    },
    protocol::StrBytes,
};
use tidelog_metadata::MetadataImage;
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{
    RequestError,
    extensions::{
        activity, backup, group_reset, growing_topics, loss, mirror,
        node_report::NodeReport,
        registry::{self, RegistryReport},
    },
    request,
};
use tidelog_types::{ErrorCode, acl::Resource, recorded_loss::LossKind};

use crate::{
    api::{
        broker::Broker,
        operator::{backup_requests, group_reset_requests, loss_requests, mirror_requests},
        reports::controller_reports,
        request_context::RequestContext,
        routing::reachable_brokers::ReachableBrokers,
    },
    config::Endpoint,
};

/// The endpoint types: clients request the brokers, or, on a controller listener, the controllers
/// (KIP-919).
const BROKERS: i8 = 1;
const CONTROLLERS: i8 = 2;
/// The first version that reports fenced brokers.
const FENCED_FROM: i16 = 2;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DescribeClusterRequest = request::decode(context.version(), body)?;
    if let Some(backup) = backup::from_tagged_fields(&request.unknown_tagged_fields) {
        return Ok(backup_requests::respond(Arc::clone(broker), context, backup));
    }
    if let Some(mirror) = request.unknown_tagged_fields.get(&mirror::TAG) {
        return Ok(mirror_requests::respond(Arc::clone(broker), context, mirror.clone()));
    }
    if let Some(loss) = request.unknown_tagged_fields.get(&loss::TAG) {
        return Ok(loss_requests::respond(Arc::clone(broker), context, loss.clone()));
    }
    if let Some(reset) = request.unknown_tagged_fields.get(&group_reset::TAG) {
        return Ok(group_reset_requests::respond(Arc::clone(broker), context, reset.clone()));
    }
    let wants_report = NodeReport::is_requested(&request.unknown_tagged_fields)
        && broker.may_list(&context, Resource::CLUSTER);
    if wants_report && request.endpoint_type == CONTROLLERS && context.version() >= FENCED_FROM {
        return Ok(controller_reports::respond(Arc::clone(broker), context));
    }
    if request.endpoint_type != BROKERS {
        let code = match request.endpoint_type {
            CONTROLLERS => ErrorCode::MismatchedEndpointType,
            _ => ErrorCode::UnsupportedEndpointType,
        };
        let text = "This is a client listener. Use --bootstrap-server or bootstrap.servers: \
                    every broker forwards admin requests to the controller.";
        let response = DescribeClusterResponse::default()
            .with_error_code(context.error(&broker.metrics, code))
            .with_error_message(Some(StrBytes::from_static_str(text)));
        return Ok(context.respond(&broker.metrics, &response));
    }
    let image = broker.image.load();
    let reachable = ReachableBrokers::of(&image, context.listener());
    let mut response = DescribeClusterResponse::default()
        .with_cluster_id(broker.cluster_id())
        .with_controller_id(reachable.some_controller(broker.identity.node_id))
        .with_brokers(brokers(&image, &context, request.include_fenced_brokers));
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = broker.cluster_operations(&context);
    }
    if wants_report {
        response.unknown_tagged_fields = broker.node_report(&context).to_tagged_fields();
    }
    if let Some(query) = activity::from_tagged_fields(&request.unknown_tagged_fields) {
        let report = broker.activity_report(&context, query);
        response.unknown_tagged_fields.extend(activity::to_tagged_fields(&report));
    }
    if request.unknown_tagged_fields.contains_key(&registry::TAG) {
        let report = registry_report(broker, &image, &context);
        let field = report.map(|it| (registry::TAG, mirror::encode(&it)));
        response.unknown_tagged_fields.extend(field);
    }
    let tag = registry::TOPIC_TAG;
    let topic = &broker.settings.broker.registry_topic;
    if request.unknown_tagged_fields.contains_key(&tag)
        && broker.may_list(&context, Resource::topic(topic))
    {
        response.unknown_tagged_fields.insert(tag, mirror::encode(topic));
    }
    if request.unknown_tagged_fields.contains_key(&growing_topics::TAG) {
        let growing = image.configs().growing_topics();
        let names = growing.filter_map(|id| Some(image.topics().get_by_id(id)?.name()));
        let names: Vec<_> =
            names.filter(|name| broker.may_list(&context, Resource::topic(name))).collect();
        response.unknown_tagged_fields.insert(growing_topics::TAG, mirror::encode(&names));
    }
    Ok(context.respond(&broker.metrics, &response))
}

/// Returns `None` unless this node has a schema registry that the client may reach.
fn registry_report(
    broker: &Broker,
    image: &MetadataImage,
    context: &RequestContext,
) -> Option<RegistryReport> {
    let (settings, process) = (&broker.settings.broker, broker.process.get()?);
    let listening = process.registry?;
    if listening.ip().is_loopback() && !context.client_address().ip().to_canonical().is_loopback() {
        return None;
    }
    let advertised =
        broker.identity.endpoints.iter().find(|it| *it.listener == **context.listener());
    let host = match listening.ip().is_unspecified() {
        true => advertised?.host.clone(),
        false => settings.registry().ok()??.host,
    };
    let address = Endpoint { host, port: listening.port() };
    let has_topic = image.topics().get(&settings.registry_topic).is_some();
    let is_used = has_topic || broker.loss_kinds().contains(&LossKind::SchemasLost);
    Some(RegistryReport { url: format!("{}://{address}", settings.registry_scheme()), is_used })
}

fn brokers(
    image: &MetadataImage,
    context: &RequestContext,
    include_fenced: bool,
) -> Vec<DescribeClusterBroker> {
    let wanted = image.cluster().brokers().filter(|broker| !broker.fenced || include_fenced);
    let described = wanted.filter_map(|broker| {
        let endpoint =
            broker.endpoint(context.listener()).filter(|_| image.serves_clients(broker))?;
        let described = DescribeClusterBroker::default()
            .with_broker_id(WireBrokerId(broker.broker_id.0))
            .with_host(StrBytes::from_string(endpoint.host.clone()))
            .with_port(i32::from(endpoint.port))
            .with_rack(broker.rack.clone().map(StrBytes::from_string))
            .with_is_fenced(broker.fenced && context.version() >= FENCED_FROM);
        Some(described)
    });
    described.collect()
}
