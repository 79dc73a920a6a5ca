//! Connects to one broker as a client would, and finds out who responds there.

use std::{
    collections::BTreeMap,
    io,
    time::{Duration, Instant},
};

use chrono::Utc;
use kafka_protocol::messages::DescribeClusterRequest;
use tidelog_client::{
    Client, ClientError, Cluster, ConnectError,
    request_builders::{METADATA_VERSION, metadata_of},
};
use tidelog_protocol::extensions::node_report::NodeReport;
use tokio::time::timeout;

use super::{Contact, NodeFacts, collect::FENCED_BROKERS_VERSION};
use crate::{
    command_error::Failure,
    connection_errors::{describe_io_error, reason},
};

/// The endpoint type with which DescribeCluster requests the controllers.
const CONTROLLERS: i8 = 2;

/// A broker of the cluster that has responded.
pub struct Responder {
    pub client: Client,
    /// Its report, and [`NodeFacts::clock_offset_ms`].
    pub report: Option<(NodeReport, i64)>,
}

/// Checks the server at `address` within `limit`, on a connection of its own.
pub(super) async fn probe(
    cluster: &Cluster,
    address: &str,
    limit: Duration,
) -> Result<Responder, Contact> {
    let limit = limit.min(cluster.config.request_timeout);
    match probe_once(cluster, address, limit).await {
        Err(contact @ (Contact::WrongProtocol(_) | Contact::Silent)) if cluster.is_relayed() => {
            Err(Contact::NotRelayed(contact.failure().unwrap_or_default()))
        }
        // A node closes all of its connections when it stops, and when its lease expires.
        Err(Contact::WrongProtocol(_)) => probe_once(cluster, address, limit).await,
        probed => probed,
    }
}

/// Checks the nodes that are only controllers, through a Tidelog broker. Release 3 lists none.
pub(super) async fn probe_controllers(cluster: &Cluster) -> Result<Vec<(i32, NodeFacts)>, Failure> {
    let request = DescribeClusterRequest::default()
        .with_endpoint_type(CONTROLLERS)
        .with_unknown_tagged_fields(NodeReport::request_fields());
    let sent = (Utc::now().timestamp_millis(), Instant::now());
    let response = cluster.send(&request, FENCED_BROKERS_VERSION).await?;
    let controllers = response.brokers.iter().map(|entry| {
        let fields = &entry.unknown_tagged_fields;
        let report = NodeReport::from_tagged_fields(fields);
        let (report, clock_offset_ms) = report.map(|it| with_clock_offset(it, sent)).unzip();
        let contact = match fields.is_empty() {
            true => {
                Contact::NotRelayed(format!("{} gets no response from that node", cluster.server))
            }
            false => Contact::Responds,
        };
        let node = NodeFacts {
            own_problems: Vec::new(),
            address: (entry.port > 0).then(|| format!("{}:{}", entry.host.as_str(), entry.port)),
            rack: entry.rack.as_deref().map(str::to_owned),
            is_fenced: entry.is_fenced,
            is_only_controller: true,
            contact,
            report,
            clock_offset_ms,
        };
        (entry.broker_id.0, node)
    });
    Ok(controllers.collect())
}

/// Returns the topics whose restored records are spared from `retention.ms`, and until when. Only
/// Tidelog reports them, and only to a user who may describe the cluster.
pub(crate) async fn spared_topics(cluster: &Cluster) -> BTreeMap<String, i64> {
    if cluster.version::<DescribeClusterRequest>(0..=0).is_none() {
        return BTreeMap::new();
    }
    let report = request_report(&cluster.bootstrap).await.ok().flatten();
    report.into_iter().flat_map(|(report, _)| report.spared_topics).collect()
}

async fn probe_once(
    cluster: &Cluster,
    address: &str,
    limit: Duration,
) -> Result<Responder, Contact> {
    let client = match timeout(limit, Client::connect(address, &cluster.config)).await {
        Ok(Ok(client)) => client,
        Ok(Err(ConnectError::Handshake { source, .. })) => return Err(contact_of(source)),
        Ok(Err(error)) => return Err(Contact::Unreachable(reason(&error))),
        Err(_) => return Err(Contact::Unreachable(format!("no connection within {limit:?}"))),
    };
    let identify = async {
        let metadata = client.call(&metadata_of(Some(&[])), METADATA_VERSION).await;
        // Old brokers report no cluster id.
        match (metadata.map_err(contact_of)?.cluster_id, &cluster.metadata.cluster_id) {
            (Some(found), Some(own)) if found != *own => {
                Err(Contact::ForeignCluster(found.to_string()))
            }
            _ if cluster.version::<DescribeClusterRequest>(0..=0).is_none() => Ok(None),
            _ => request_report(&client).await.map_err(contact_of),
        }
    };
    let report = timeout(limit, identify).await.map_err(|_| Contact::Silent)??;
    Ok(Responder { client, report })
}

async fn request_report(client: &Client) -> Result<Option<(NodeReport, i64)>, ClientError> {
    let request =
        DescribeClusterRequest::default().with_unknown_tagged_fields(NodeReport::request_fields());
    let sent = (Utc::now().timestamp_millis(), Instant::now());
    let response = client.call(&request, 0).await?;
    let report = NodeReport::from_tagged_fields(&response.unknown_tagged_fields);
    Ok(report.map(|report| with_clock_offset(report, sent)))
}

fn with_clock_offset(report: NodeReport, (sent_ms, sent): (i64, Instant)) -> (NodeReport, i64) {
    let round_trip_ms = i64::try_from(sent.elapsed().as_millis()).unwrap_or(i64::MAX);
    // The node read its clock at some time during the round trip.
    let since_sent_ms = report.wall_ms.saturating_sub(sent_ms);
    let offset_ms = since_sent_ms - since_sent_ms.clamp(0, round_trip_ms);
    (report, offset_ms)
}

fn contact_of(error: ClientError) -> Contact {
    match error {
        ClientError::TimedOut(_) => Contact::Silent,
        ClientError::Security(error) if error.is_retriable => Contact::WrongProtocol(error.problem),
        ClientError::Security(error) => {
            Contact::Rejected { problem: error.problem, remedy: error.remedy }
        }
        ClientError::Disconnected(cause) if cause.kind() == io::ErrorKind::Unsupported => {
            Contact::NotTried
        }
        ClientError::Disconnected(cause) => Contact::WrongProtocol(describe_io_error(&cause)),
        other => Contact::WrongProtocol(other.to_string()),
    }
}
