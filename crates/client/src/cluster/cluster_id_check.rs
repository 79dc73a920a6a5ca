//! Checks that a broker responds and belongs to this cluster; another cluster may have its address.

use std::{collections::BTreeSet, time::Duration};

use kafka_protocol::{messages::BrokerId, protocol::StrBytes};
use tokio::{task::JoinSet, time::timeout};

use super::{Cluster, ClusterError};
use crate::{
    Client, ClientError,
    request_builders::{METADATA_VERSION, metadata_of, server_of},
};

/// The time within which a healthy broker responds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for probing an address for a broker of another cluster. Usually nothing listens
/// there.
const FOREIGN_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

impl Cluster {
    /// Checks that a broker responds promptly and belongs to this cluster. A broker that fails gets
    /// no further requests: its process may be paused while the kernel still accepts connections.
    pub async fn check(&mut self, id: BrokerId) -> Result<(), ClusterError> {
        let client = self.broker(id).await?;
        let why = match timeout(RESPONSE_TIMEOUT, cluster_id(&client)).await {
            Ok(Ok(found)) => match self.foreign_cluster_id(found) {
                None => return Ok(()),
                Some(other) => {
                    let server = server_of(&self.metadata, id).unwrap_or_default();
                    format!(
                        "broker {0} should be at {server}, but a broker of another cluster \
                         ({other}) is there: stop that one, and start broker {0} with its own \
                         settings",
                        id.0
                    )
                }
            },
            Err(_) | Ok(Err(ClientError::TimedOut(_))) => {
                format!("broker {} accepts connections, but doesn't answer", id.0)
            }
            Ok(Err(error)) => return Err(self.request_failure(id, &error)),
        };
        self.unusable.insert(id.0, why.clone());
        Err(ClusterError::Unavailable(why))
    }

    /// Reports servers that belong to other clusters, among the bootstrap servers and the addresses
    /// of missing brokers. Skips servers that don't respond, and advertised brokers, which
    /// [`Cluster::check`] covers.
    pub async fn foreign_servers(&self, missing: impl IntoIterator<Item = String>) -> Vec<String> {
        let brokers = self.metadata.brokers.iter();
        let own = brokers.filter_map(|broker| server_of(&self.metadata, broker.node_id));
        let own: BTreeSet<String> = own.chain([self.server.clone()]).collect();
        let candidates: BTreeSet<String> = self.servers.iter().cloned().chain(missing).collect();
        let mut probes = JoinSet::new();
        for server in candidates.difference(&own).cloned() {
            let config = self.config.clone();
            probes.spawn(timeout(FOREIGN_PROBE_TIMEOUT, async move {
                let client = Client::connect(&server, &config).await.ok()?;
                Some((server, cluster_id(&client).await.ok()?))
            }));
        }
        let responses =
            probes.join_all().await.into_iter().filter_map(|response| response.ok().flatten());
        let describe_foreign = |(server, found)| {
            let other = self.foreign_cluster_id(found)?;
            Some(format!("{server} belongs to another cluster ({other}) than {}", self.server))
        };
        let mut strangers: Vec<String> = responses.filter_map(describe_foreign).collect();
        strangers.sort_unstable();
        strangers
    }

    /// Returns the cluster id if it differs from this cluster's. Old brokers report no id.
    fn foreign_cluster_id(&self, reported: Option<StrBytes>) -> Option<StrBytes> {
        let own = self.metadata.cluster_id.as_ref()?;
        reported.filter(|reported| reported != own)
    }
}

async fn cluster_id(client: &Client) -> Result<Option<StrBytes>, ClientError> {
    Ok(client.call(&metadata_of(Some(&[])), METADATA_VERSION).await?.cluster_id)
}
