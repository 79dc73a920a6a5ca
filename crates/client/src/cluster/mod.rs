//! Caches a cluster's metadata and one connection to each broker, for a single owner.

mod membership;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kafka_protocol::{
    messages::{BrokerId, MetadataResponse, metadata_response::MetadataResponseTopic},
    protocol::Request,
};

use crate::{
    Client, ClientConfig, ClientError, ConnectError, RetryPolicy, ServedVersions,
    connect::{connect, greet_any},
    is_passing,
    requests::{
        Coordinated, FIND_COORDINATOR_VERSION, METADATA_VERSION, find_coordinator, metadata_of,
        server_of,
    },
};

const UNKNOWN_TOPIC: i16 = 3;
/// How long a leader may be out of reach before that is told. If it has just died, the others
/// notice within this time, and one of them leads.
const DEATH_PATIENCE: Duration = Duration::from_secs(5);

/// Why an operation of [`Cluster`] failed. The caller words the message.
#[derive(Debug)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum ClusterError {
    /// No bootstrap server responds. Holds at least one error.
    Bootstrap(Vec<ConnectError>),
    /// A request to the bootstrap broker `server` failed.
    BootstrapRequest { server: String, source: ClientError },
    /// A request to `server` failed.
    Request { server: String, source: ClientError },
    /// The metadata from `bootstrap` puts broker `id` at `server`, where connecting fails.
    Unreachable {
        id: BrokerId,
        server: String,
        bootstrap: String,
        is_only_broker: bool,
        source: ConnectError,
    },
    /// A broker is not in the metadata or has failed [`Cluster::check`], for this reason.
    Unavailable(String),
    /// There is no topic `name`. `existing` lists the topics that are not internal.
    UnknownTopic { name: String, existing: Vec<String> },
    /// None of these partitions has a leader.
    NoLeader { topic: String, partitions: Vec<i32> },
    /// The broker responded with an error code and perhaps a message. `context` names the lookup.
    Code { code: i16, context: String, message: Option<String> },
}

type Result<T> = std::result::Result<T, ClusterError>;

impl ClusterError {
    fn is_retriable(&self) -> bool {
        matches!(self, ClusterError::Code { code, .. } if is_passing(*code))
    }
}

/// A cluster, as the broker that answered first tells of it.
#[derive(Debug)]
pub struct Cluster {
    /// For every connection.
    pub config: ClientConfig,
    /// For lookups, and for the caller's own requests.
    pub retry: RetryPolicy,
    /// Those of the command line.
    servers: Vec<String>,
    /// The broker that answered first, as the command line names it.
    pub server: String,
    /// The connection to `server`.
    pub entry: Client,
    versions: ServedVersions,
    /// As last told.
    pub metadata: MetadataResponse,
    clients: BTreeMap<i32, Client>,
    /// Brokers that nobody can use, as [`Cluster::check`] has found, and why.
    unusable: BTreeMap<i32, String>,
}

impl Cluster {
    /// Connects to the first of the brokers that answers in Kafka's protocol.
    pub async fn connect(
        servers: Vec<String>,
        config: ClientConfig,
        retry: RetryPolicy,
    ) -> Result<Cluster> {
        let (server, entry, versions) =
            greet_any(&servers, &config).await.map_err(ClusterError::Bootstrap)?;
        Ok(Cluster {
            config,
            retry,
            servers,
            server,
            entry,
            versions,
            metadata: MetadataResponse::default(),
            clients: BTreeMap::new(),
            unusable: BTreeMap::new(),
        })
    }

    /// Asks the broker that answered first.
    pub async fn ask<R: Request>(&self, request: &R, version: i16) -> Result<R::Response> {
        let failed =
            |source| ClusterError::BootstrapRequest { server: self.server.clone(), source };
        self.entry.call(request, version).await.map_err(failed)
    }

    /// Asks who leads what: of these topics, or of all.
    pub async fn refresh(&mut self, topics: Option<&[String]>) -> Result<()> {
        let asks_for_none = topics.is_some_and(<[String]>::is_empty);
        let request = metadata_of(topics);
        let mut metadata = match self.entry.call(&request, METADATA_VERSION).await {
            Ok(metadata) => metadata,
            Err(ClientError::Disconnected(_)) => {
                // It may have been idle for too long, or the broker was restarted.
                self.enter_again().await?;
                self.ask(&request, METADATA_VERSION).await?
            }
            Err(source) => {
                return Err(ClusterError::Request { server: self.server.clone(), source });
            }
        };
        if asks_for_none {
            metadata.topics = std::mem::take(&mut self.metadata.topics);
        }
        self.metadata = metadata;
        Ok(())
    }

    /// Connects to the broker that was asked so far, or to another one that is known.
    async fn enter_again(&mut self) -> Result<()> {
        let told = self.metadata.brokers.iter();
        let told = told.filter_map(|broker| server_of(&self.metadata, broker.node_id));
        let mut servers = vec![self.server.clone()];
        for server in self.servers.iter().cloned().chain(told) {
            if !servers.contains(&server) {
                servers.push(server);
            }
        }
        let found = greet_any(&servers, &self.config).await;
        (self.server, self.entry, self.versions) =
            found.map_err(|mut failures| ClusterError::Bootstrap(vec![failures.remove(0)]))?;
        Ok(())
    }

    /// What was last told of a topic.
    pub fn topic(&self, name: &str) -> Option<&MetadataResponseTopic> {
        let is_named = |topic: &&MetadataResponseTopic| {
            topic.name.as_ref().is_some_and(|found| found.as_str() == name)
        };
        self.metadata.topics.iter().find(is_named)
    }

    /// Refreshes until each of these topics is there. Their partitions may lack leaders: only those
    /// that a command uses matter to it, and it waits for them itself.
    pub async fn find_topics(&mut self, topics: &[String]) -> Result<()> {
        let retry = self.retry;
        let attempt = async || {
            self.refresh(Some(topics)).await?;
            let mut outcome = Ok(());
            for name in topics {
                match self.topic(name).map_or(UNKNOWN_TOPIC, |topic| topic.error_code) {
                    0 => {}
                    UNKNOWN_TOPIC => return Err(self.no_topic(name).await),
                    code => {
                        let context = format!("topic {name}");
                        outcome = Err(ClusterError::Code { code, context, message: None });
                        if !is_passing(code) {
                            break;
                        }
                    }
                }
            }
            outcome
        };
        retry.run(ClusterError::is_retriable, attempt).await
    }

    /// Waits for a topic that this command has made, until each partition has a leader.
    pub async fn find_new_topic(&mut self, name: &str) -> Result<()> {
        let codes = |topic: &MetadataResponseTopic| {
            let partitions = topic.partitions.iter().map(|partition| partition.error_code);
            [topic.error_code].into_iter().chain(partitions).find(|code| *code != 0)
        };
        self.find_made(name, codes).await
    }

    /// Waits for a topic that somebody else has made, perhaps just now. Its partitions may lack
    /// leaders.
    pub async fn find_made_topic(&mut self, name: &str) -> Result<()> {
        let code = |topic: &MetadataResponseTopic| Some(topic.error_code).filter(|code| *code != 0);
        self.find_made(name, code).await
    }

    /// The brokers hear of a topic a little later than whoever made it.
    async fn find_made(
        &mut self,
        name: &str,
        trouble: impl Fn(&MetadataResponseTopic) -> Option<i16>,
    ) -> Result<()> {
        let (retry, topics) = (self.retry, [name.to_owned()]);
        let attempt = async || {
            self.refresh(Some(&topics)).await?;
            let Some(code) = self.topic(name).map_or(Some(UNKNOWN_TOPIC), &trouble) else {
                return Ok(());
            };
            let context = format!("topic {name} exists, but is not ready yet");
            Err(ClusterError::Code { code, context, message: None })
        };
        retry.run(ClusterError::is_retriable, attempt).await
    }

    /// Names the topics that may have been meant.
    async fn no_topic(&mut self, name: &str) -> ClusterError {
        if let Err(failure) = self.refresh(None).await {
            return failure;
        }
        let topics = self.metadata.topics.iter().filter(|topic| !topic.is_internal);
        let existing = topics.filter_map(|topic| Some(topic.name.as_ref()?.to_string())).collect();
        ClusterError::UnknownTopic { name: name.to_owned(), existing }
    }

    /// The partitions of a topic that was found.
    pub fn partitions(&self, topic: &str) -> BTreeSet<i32> {
        let partitions = self.topic(topic).into_iter().flat_map(|topic| &topic.partitions);
        partitions.map(|partition| partition.partition_index).collect()
    }

    /// Whether a partition is gone. One of a topic that can't be looked up may still be there.
    pub fn is_deleted(&self, topic: &str, partition: i32) -> bool {
        let Some(topic) = self.topic(topic) else { return true };
        match topic.error_code {
            0 => !topic.partitions.iter().any(|found| found.partition_index == partition),
            code => code == UNKNOWN_TOPIC,
        }
    }

    /// A partition's leader, if the metadata lists that broker.
    pub fn leader(&self, topic: &str, partition: i32) -> Option<BrokerId> {
        let mut partitions = self.topic(topic)?.partitions.iter();
        let found = partitions.find(|found| found.partition_index == partition)?;
        self.metadata.brokers.iter().find(|b| b.node_id == found.leader_id).map(|b| b.node_id)
    }

    /// Those of a topic's partitions whose leaders can be reached from here; at least one. Waits
    /// while none has a leader, and a moment for successors of leaders that can't be reached.
    ///
    /// # Errors
    /// If none can be reached in time; at once where there is only one broker.
    pub async fn reachable(&mut self, topic: &str, partitions: &[i32]) -> Result<Vec<i32>> {
        let (retries, topics) = (self.retry.start(), [topic.to_owned()]);
        loop {
            let (failure, retries) = match self.reachable_now(topic, partitions).await {
                (reachable, _) if !reachable.is_empty() => return Ok(reachable),
                (_, Some(unreachable)) => (unreachable, retries.within(self.death_patience())),
                (_, None) => {
                    let (topic, partitions) = (topic.to_owned(), partitions.to_vec());
                    (ClusterError::NoLeader { topic, partitions }, retries)
                }
            };
            retries.backoff(failure).await?;
            self.refresh(Some(&topics)).await?;
        }
    }

    /// The same without waiting, and why a leader can't be reached, if one can't.
    pub async fn reachable_now(
        &mut self,
        topic: &str,
        partitions: &[i32],
    ) -> (Vec<i32>, Option<ClusterError>) {
        self.clients.retain(|_, client| !client.is_closed());
        let mut by_leader: BTreeMap<BrokerId, Vec<i32>> = BTreeMap::new();
        for partition in partitions {
            if let Some(leader) = self.leader(topic, *partition) {
                by_leader.entry(leader).or_default().push(*partition);
            }
        }
        let (mut reachable, mut unreachable) = (Vec::new(), None);
        for (leader, mut led) in by_leader {
            match self.broker(leader).await {
                Ok(_) => reachable.append(&mut led),
                Err(failure) => unreachable = Some(failure),
            }
        }
        reachable.sort_unstable();
        (reachable, unreachable)
    }

    /// How long to wait for somebody who leads in place of a broker that can't be reached.
    pub fn death_patience(&self) -> Duration {
        let has_others = self.metadata.brokers.len() > 1;
        if has_others { DEATH_PATIENCE } else { Duration::ZERO }
    }

    /// Whether a broker has ended its connection and was not looked for again.
    pub fn has_lost_a_broker(&self) -> bool {
        self.clients.values().any(Client::is_closed)
    }

    /// Whom to ask for changes: any broker of a cluster that has no ZooKeeper.
    pub async fn controller(&mut self) -> Result<Client> {
        self.refresh(Some(&[])).await?;
        self.broker(self.metadata.controller_id).await
    }

    /// The broker that looks after a group.
    pub async fn coordinator(&mut self, group: &str) -> Result<Client> {
        let (retry, request) = (self.retry, find_coordinator(Coordinated::Group, group));
        let attempt = async || {
            self.refresh(Some(&[])).await?;
            let found = self.ask(&request, FIND_COORDINATOR_VERSION).await?;
            if found.error_code == 0 {
                return self.broker(found.node_id).await;
            }
            let context = format!("group {group} has no coordinator");
            let message = found.error_message.map(|message| message.to_string());
            Err(ClusterError::Code { code: found.error_code, context, message })
        };
        retry.run(ClusterError::is_retriable, attempt).await
    }

    /// A connection to one broker, where it tells its clients to connect.
    pub async fn broker(&mut self, id: BrokerId) -> Result<Client> {
        if let Some(why) = self.unusable.get(&id.0) {
            return Err(ClusterError::Unavailable(why.clone()));
        }
        if let Some(client) = self.clients.get(&id.0).filter(|client| !client.is_closed()) {
            return Ok(client.clone());
        }
        let server = server_of(&self.metadata, id).ok_or_else(|| {
            ClusterError::Unavailable(format!("broker {} is not available", id.0))
        })?;
        let client = if server == self.server && !self.entry.is_closed() {
            self.entry.clone()
        } else {
            connect(&server, &self.config).await.map_err(|source| {
                let (bootstrap, is_only_broker) =
                    (self.server.clone(), self.metadata.brokers.len() == 1);
                ClusterError::Unreachable { id, server, bootstrap, is_only_broker, source }
            })?
        };
        self.clients.insert(id.0, client.clone());
        Ok(client)
    }

    /// Why a broker gave no answer.
    pub fn unanswered(&self, id: BrokerId, error: &ClientError) -> ClusterError {
        let server = server_of(&self.metadata, id).unwrap_or_else(|| format!("broker {}", id.0));
        ClusterError::Request { server, source: error.clone() }
    }

    /// Forgets a connection that is of no more use.
    pub fn hang_up(&mut self, id: BrokerId) {
        self.clients.remove(&id.0);
    }

    /// The version of an API to use: the newest that both know. `None` where the broker knows none.
    pub fn version<R: Request>(&self, ours: std::ops::RangeInclusive<i16>) -> Option<i16> {
        self.versions.newest(R::KEY, ours)
    }
}
