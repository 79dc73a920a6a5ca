//! Connects to one broker as a client would, and finds out who responds there.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bytes::Bytes;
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
    command_error::{Exit, Failure},
    connection_errors::{describe_io_error, reason},
};

/// The endpoint type with which DescribeCluster requests the controllers.
const CONTROLLERS: i8 = 2;

/// A broker of the cluster that has responded.
pub struct Responder {
    pub client: Client,
    pub report: ReceivedReport,
}

/// A node's report, and [`NodeFacts::clock_offset_ms`]. An error if the command can't read it.
type ReceivedReport = Result<Option<(NodeReport, i64)>, Failure>;

/// Fails if the bootstrap broker runs a release of Tidelog that the commands don't support. Any
/// other failure is left to the caller's own request.
pub async fn require_supported(cluster: &Cluster) -> Result<(), Failure> {
    if cluster.version::<DescribeClusterRequest>(0..=0).is_some()
        && let Ok(received) = request_report(&cluster.bootstrap).await
    {
        received?;
    }
    Ok(())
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

/// Checks the nodes that are only controllers, through a Tidelog broker.
pub(super) async fn probe_controllers(cluster: &Cluster) -> Result<Vec<(i32, NodeFacts)>, Failure> {
    let request = DescribeClusterRequest::default()
        .with_endpoint_type(CONTROLLERS)
        .with_unknown_tagged_fields(NodeReport::request_fields());
    let sent = (Utc::now().timestamp_millis(), Instant::now());
    let response = cluster.send(&request, FENCED_BROKERS_VERSION).await?;
    let controllers = response.brokers.iter().map(|entry| {
        let fields = &entry.unknown_tagged_fields;
        let (report, clock_offset_ms) = read_report(fields, sent)?.unzip();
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
        Ok((entry.broker_id.0, node))
    });
    controllers.collect()
}

/// Returns the topics whose restored records are spared from `retention.ms`, and until when. Only
/// Tidelog reports them, and only to a user who may describe the cluster.
pub(crate) async fn spared_topics(cluster: &Cluster) -> BTreeMap<String, i64> {
    if cluster.version::<DescribeClusterRequest>(0..=0).is_none() {
        return BTreeMap::new();
    }
    match request_report(&cluster.bootstrap).await {
        Ok(Ok(Some((report, _)))) => report.spared_topics.into_iter().collect(),
        _ => BTreeMap::new(),
    }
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
        // Old versions of Kafka report no cluster id.
        match (metadata.map_err(contact_of)?.cluster_id, &cluster.metadata.cluster_id) {
            (Some(found), Some(own)) if found != *own => {
                Err(Contact::ForeignCluster(found.to_string()))
            }
            _ if cluster.version::<DescribeClusterRequest>(0..=0).is_none() => Ok(Ok(None)),
            _ => request_report(&client).await.map_err(contact_of),
        }
    };
    let report = timeout(limit, identify).await.map_err(|_| Contact::Silent)??;
    Ok(Responder { client, report })
}

async fn request_report(client: &Client) -> Result<ReceivedReport, ClientError> {
    let request =
        DescribeClusterRequest::default().with_unknown_tagged_fields(NodeReport::request_fields());
    let sent = (Utc::now().timestamp_millis(), Instant::now());
    let response = client.call(&request, 0).await?;
    Ok(read_report(&response.unknown_tagged_fields, sent))
}

/// Rejects a report that is unreadable, because ignoring it would hide the node's problems.
fn read_report(fields: &BTreeMap<i32, Bytes>, sent: (i64, Instant)) -> ReceivedReport {
    if let Some(report) = NodeReport::from_tagged_fields(fields) {
        return Ok(Some(with_clock_offset(report, sent)));
    }
    let Some((node, version)) = NodeReport::sender(fields) else { return Ok(None) };
    let own = env!("CARGO_PKG_VERSION");
    let message = format!(
        "node {} runs Tidelog {version}, which this command of version {own} doesn't support",
        node.0
    );
    let tip = format!(
        "use the tidelog binary that this node runs. If other nodes run {own}, upgrade this one \
         now, because they can't share a cluster with it"
    );
    Err(Failure::new(Exit::Failed, message).tip(tip))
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
        ClientError::Disconnected(cause) => Contact::WrongProtocol(describe_io_error(&cause)),
        other => Contact::WrongProtocol(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_facts::examples;

    #[test]
    fn an_incomplete_report_is_refused_and_a_missing_one_is_not() {
        let sent = (0, Instant::now());
        let report = examples::node(2).report.expect("a report");
        let mut fields = report.to_tagged_fields();
        assert_eq!(read_report(&fields, sent).unwrap(), Some((report, 0)));
        fields.pop_last();
        let refusal = read_report(&fields, sent).unwrap_err().to_string();
        assert!(refusal.contains("node 2 runs Tidelog 1.2.3, which this command"), "{refusal}");
        assert!(refusal.contains("can't share a cluster"), "{refusal}");
        assert_eq!(read_report(&BTreeMap::new(), sent).unwrap(), None);
    }
}
