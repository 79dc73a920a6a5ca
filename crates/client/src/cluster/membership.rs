//! Whether a broker answers, and for this cluster: another one may have taken its address.

use std::{collections::BTreeSet, time::Duration};

use kafka_protocol::{messages::BrokerId, protocol::StrBytes};
use tokio::{task::JoinSet, time::timeout};

use super::{Cluster, ClusterError};
use crate::{
    Client, ClientError,
    connect::connect,
    requests::{METADATA_VERSION, metadata_of, server_of},
};

/// How soon a broker answers that is well.
const ANSWER_PATIENCE: Duration = Duration::from_secs(5);
/// How long to look for brokers of other clusters. Most often nobody is there.
const STRANGER_PATIENCE: Duration = Duration::from_secs(2);

impl Cluster {
    /// Whether a broker answers soon, as one of this cluster. One that doesn't is asked for nothing
    /// else: the process may stand still while the system still accepts connections for it.
    pub async fn check(&mut self, id: BrokerId) -> Result<(), ClusterError> {
        let client = self.broker(id).await?;
        let why = match timeout(ANSWER_PATIENCE, cluster_id(&client)).await {
            Ok(Ok(found)) => match self.differs_from(found) {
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
            Ok(Err(error)) => return Err(self.unanswered(id, &error)),
        };
        self.unusable.insert(id.0, why.clone());
        Err(ClusterError::Unavailable(why))
    }

    /// Says which servers belong to other clusters: of the command line, and where brokers are
    /// missing. Those that don't answer are left out, and those that clients are sent to:
    /// [`Cluster::check`] asks them.
    pub async fn strangers(&self, missing: impl IntoIterator<Item = String>) -> Vec<String> {
        let brokers = self.metadata.brokers.iter();
        let own = brokers.filter_map(|broker| server_of(&self.metadata, broker.node_id));
        let own: BTreeSet<String> = own.chain([self.server.clone()]).collect();
        let asked: BTreeSet<String> = self.servers.iter().cloned().chain(missing).collect();
        let mut asking = JoinSet::new();
        for server in asked.difference(&own).cloned() {
            let config = self.config.clone();
            asking.spawn(timeout(STRANGER_PATIENCE, async move {
                let client = connect(&server, &config).await.ok()?;
                Some((server, cluster_id(&client).await.ok()?))
            }));
        }
        let answers =
            asking.join_all().await.into_iter().filter_map(|answer| answer.ok().flatten());
        let stranger = |(server, found)| {
            let other = self.differs_from(found)?;
            Some(format!("{server} belongs to another cluster ({other}) than {}", self.server))
        };
        let mut strangers: Vec<String> = answers.filter_map(stranger).collect();
        strangers.sort_unstable();
        strangers
    }

    /// The id of a cluster, if it is another one. Old brokers tell none.
    fn differs_from(&self, found: Option<StrBytes>) -> Option<StrBytes> {
        let own = self.metadata.cluster_id.as_ref()?;
        found.filter(|found| found != own)
    }
}

async fn cluster_id(client: &Client) -> Result<Option<StrBytes>, ClientError> {
    Ok(client.call(&metadata_of(Some(&[])), METADATA_VERSION).await?.cluster_id)
}
