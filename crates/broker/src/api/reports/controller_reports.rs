//! Relays the reports of the nodes that are only controllers, which `tidelog status` can't reach.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use kafka_protocol::{
    messages::{
        DescribeClusterRequest, DescribeClusterResponse, RequestHeader, ResponseHeader,
        describe_cluster_response::DescribeClusterBroker,
    },
    protocol::{Decodable as _, Encodable as _, HeaderVersion as _, StrBytes},
};
use tidelog_metadata::image::BrokerRegistration;
use tidelog_net::request_handler_trait::Handled;
use tidelog_peers::ClientRequest;
use tidelog_protocol::{ApiKey, extensions::node_report::NodeReport};
use tidelog_types::BrokerId;
use tokio::{task::JoinSet, time::timeout};

use crate::api::{broker::Broker, pending_reply::respond_with, request_context::RequestContext};

/// The time within which a healthy controller responds.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Responds to DescribeCluster with the nodes that clients are not told about. The entry of each
/// node that responds has the report's tagged field, which is empty if the node refuses the user.
pub(crate) fn respond(broker: Arc<Broker>, context: RequestContext) -> Handled {
    respond_with(async move {
        let (image, mut entries) = (broker.image.load_full(), JoinSet::new());
        for node in image.cluster().brokers().filter(|node| !image.serves_clients(node)) {
            let report = request_report(Arc::clone(&broker), context.clone(), node.broker_id);
            let entry = describe(node);
            entries.spawn(async move {
                entry.with_unknown_tagged_fields(report.await.unwrap_or_default())
            });
        }
        let mut response = DescribeClusterResponse::default().with_cluster_id(broker.cluster_id());
        while let Some(entry) = entries.join_next().await {
            response.brokers.extend(entry.ok());
        }
        context.encode(&broker.metrics, &response)
    })
}

fn describe(node: &BrokerRegistration) -> DescribeClusterBroker {
    // A node registers its controller listener last.
    let address = node.endpoints.last().map(|it| (it.host.clone(), it.port));
    let (host, port) = address.unwrap_or_default();
    DescribeClusterBroker::default()
        .with_broker_id(node.broker_id.0.into())
        .with_host(StrBytes::from_string(host))
        .with_port(port.into())
        .with_rack(node.rack.clone().map(StrBytes::from_string))
        .with_is_fenced(node.fenced)
}

async fn request_report(
    broker: Arc<Broker>,
    context: RequestContext,
    node: BrokerId,
) -> Option<BTreeMap<i32, Bytes>> {
    let (mut frame, mut fields) = (BytesMut::new(), NodeReport::request_fields());
    let header = RequestHeader::default().with_request_api_key(ApiKey::DescribeCluster.code());
    header.encode(&mut frame, DescribeClusterRequest::header_version(0)).ok()?;
    let body = DescribeClusterRequest::default().with_unknown_tagged_fields(fields.clone());
    body.encode(&mut frame, 0).ok()?;
    let (listener, client) = (context.listener().to_string(), context.client_address());
    let request = ClientRequest { frame: frame.freeze(), listener, client };
    let relayed = broker.relay_to(node, context.identity(), request, REPORT_TIMEOUT);
    let mut frame = timeout(REPORT_TIMEOUT, relayed).await.ok()?.ok()?;
    ResponseHeader::decode(&mut frame, DescribeClusterResponse::header_version(0)).ok()?;
    fields.extend(DescribeClusterResponse::decode(&mut frame, 0).ok()?.unknown_tagged_fields);
    Some(fields)
}
