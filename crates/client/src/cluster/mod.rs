//! Caches a cluster's metadata and one connection to each broker, for a single owner.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kafka_protocol::{
    messages::{
        BrokerId, MetadataRequest, MetadataResponse,
        metadata_response::{MetadataResponsePartition, MetadataResponseTopic},
    },
    protocol::Request,
};
use tidelog_types::Uuid;

use crate::{
    Client, ClientConfig, ClientError, ConnectError, RetryPolicy, ServedVersions,
    is_authorization_code, is_retriable_code,
    request_builders::{
        CoordinatorType, FIND_COORDINATOR_VERSION, METADATA_VERSION, find_coordinator, metadata_of,
        server_of,
    },
    resolve_and_connect::{handshake_any, operator_socket},
};

const UNKNOWN_TOPIC: i16 = 3;
/// How long a leader may be unreachable before that is reported. If the leader has just died, the
/// cluster elects another within this time.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Why an operation of [`Cluster`] failed. The caller formats the error message.
#[derive(Debug)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum ClusterError {
    /// No bootstrap server responds. Holds at least one error.
    Bootstrap(Vec<ConnectError>),
    /// A request to the bootstrap broker `server` failed.
    BootstrapRequest { server: String, source: ClientError },
    /// A request to `server` failed.
    Request { server: String, source: ClientError },
    /// Connecting to broker `id` failed at `server`, its address in the metadata from `bootstrap`.
    Unreachable {
        id: BrokerId,
        server: String,
        bootstrap: String,
        is_only_broker: bool,
        source: ConnectError,
    },
    /// A broker is not in the metadata or was marked as unusable, for this reason.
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
        matches!(self, ClusterError::Code { code, .. } if is_retriable_code(*code))
    }

    /// Returns whether TLS or the login failed in a way that another attempt won't change.
    pub fn is_refusal(&self) -> bool {
        matches!(self, ClusterError::Request { source, .. } if source.is_refusal())
    }
}

/// A client's view of a cluster: its metadata and the connections to its brokers.
#[derive(Debug)]
pub struct Cluster {
    /// The configuration of every connection.
    pub config: ClientConfig,
    /// The retry policy for lookups and for the caller's own requests.
    pub retry: RetryPolicy,
    /// The bootstrap servers from the command line.
    servers: Vec<String>,
    /// The address of the bootstrap server that responded first.
    pub server: String,
    /// The connection to `server`.
    pub bootstrap: Client,
    versions: ServedVersions,
    /// The most recent Metadata response, with its topics sorted by name.
    pub metadata: MetadataResponse,
    clients: BTreeMap<i32, Client>,
    /// The brokers that get no further requests, with the reason.
    unusable: BTreeMap<i32, String>,
}

impl Cluster {
    /// Connects to the first bootstrap server that responds in Kafka's protocol.
    pub async fn connect(
        servers: Vec<String>,
        config: ClientConfig,
        retry: RetryPolicy,
    ) -> Result<Cluster> {
        let (server, bootstrap, versions) =
            handshake_any(&servers, &config).await.map_err(ClusterError::Bootstrap)?;
        Ok(Cluster {
            config,
            retry,
            servers,
            server,
            bootstrap,
            versions,
            metadata: MetadataResponse::default(),
            clients: BTreeMap::new(),
            unusable: BTreeMap::new(),
        })
    }

    /// Sends a request to the bootstrap broker.
    pub async fn send<R: Request>(&self, request: &R, version: i16) -> Result<R::Response> {
        let failed =
            |source| ClusterError::BootstrapRequest { server: self.server.clone(), source };
        self.bootstrap.call(request, version).await.map_err(failed)
    }

    /// Refreshes the metadata of the given topics, or of all topics for `None`.
    pub async fn refresh(&mut self, topics: Option<&[String]>) -> Result<()> {
        let is_brokers_only = topics.is_some_and(<[String]>::is_empty);
        let request = metadata_of(topics);
        let mut metadata = match self.bootstrap.call(&request, METADATA_VERSION).await {
            Ok(metadata) => metadata,
            Err(ClientError::Disconnected(_)) => {
                // The broker may have closed an idle connection, or restarted.
                self.reconnect().await?;
                self.send(&request, METADATA_VERSION).await?
            }
            Err(source) => {
                return Err(ClusterError::Request { server: self.server.clone(), source });
            }
        };
        if is_brokers_only {
            metadata.topics = std::mem::take(&mut self.metadata.topics);
        }
        metadata.topics.sort_by(|a, b| a.name.cmp(&b.name));
        self.metadata = metadata;
        Ok(())
    }

    /// Reconnects to the bootstrap broker, or to any other known broker.
    async fn reconnect(&mut self) -> Result<()> {
        let connected = handshake_any(&self.known_servers(), &self.config).await;
        (self.server, self.bootstrap, self.versions) =
            connected.map_err(|mut failures| ClusterError::Bootstrap(vec![failures.remove(0)]))?;
        Ok(())
    }

    /// Makes another broker the bootstrap broker, if one responds. Repeated calls try each in turn.
    pub async fn fail_over(&mut self) {
        let mut servers = self.known_servers();
        servers.sort_by_key(|server| (*server <= self.server, server.clone()));
        if let Ok(connected) = handshake_any(&servers, &self.config).await {
            (self.server, self.bootstrap, self.versions) = connected;
        }
    }

    /// Returns the bootstrap broker, the other bootstrap servers and the advertised brokers.
    fn known_servers(&self) -> Vec<String> {
        let advertised = self.metadata.brokers.iter().filter(|_| !self.is_operator());
        let advertised = advertised.filter_map(|broker| server_of(&self.metadata, broker.node_id));
        let mut servers = vec![self.server.clone()];
        for server in self.servers.iter().cloned().chain(advertised) {
            if !servers.contains(&server) {
                servers.push(server);
            }
        }
        servers
    }

    /// Returns the cached metadata of a topic.
    pub fn topic(&self, name: &str) -> Option<&MetadataResponseTopic> {
        let topics = &self.metadata.topics;
        let found = topics
            .binary_search_by_key(&Some(name), |it| it.name.as_ref().map(|name| name.as_str()));
        topics.get(found.ok()?)
    }

    /// Asks a broker for a topic's id, by default the bootstrap broker. Returns `None` if it has no
    /// such topic, or is older than Kafka 2.8.
    pub async fn topic_id(&mut self, name: &str, broker: Option<BrokerId>) -> Result<Option<Uuid>> {
        let Some(version) = self.version::<MetadataRequest>(10..=12) else { return Ok(None) };
        let request = metadata_of(Some(&[name.to_owned()]));
        let metadata = match broker {
            None => self.send(&request, version).await?,
            Some(id) => {
                let response = self.broker(id).await?.call(&request, version).await;
                response.map_err(|error| self.request_failure(id, &error))?
            }
        };
        let id = metadata.topics.first().map(|topic| Uuid(topic.topic_id.into_bytes()));
        Ok(id.filter(|id| !id.is_zero()))
    }

    /// Refreshes the metadata until it has all of these topics. Their partitions may lack leaders:
    /// each command waits only for the partitions that it uses.
    pub async fn find_topics(&mut self, topics: &[String]) -> Result<()> {
        let retry = self.retry;
        let attempt = async || {
            self.refresh(Some(topics)).await?;
            let mut outcome = Ok(());
            for name in topics {
                match self.topic(name).map_or(UNKNOWN_TOPIC, |topic| topic.error_code) {
                    0 => {}
                    UNKNOWN_TOPIC => return Err(self.unknown_topic(name).await),
                    code => {
                        let context = format!("topic {name}");
                        outcome = Err(ClusterError::Code { code, context, message: None });
                        if !is_retriable_code(code) {
                            break;
                        }
                    }
                }
            }
            outcome
        };
        retry.run(ClusterError::is_retriable, attempt).await
    }

    /// Waits until every partition of a topic that this command created has a leader.
    pub async fn wait_for_new_topic(&mut self, name: &str) -> Result<()> {
        let codes = |topic: &MetadataResponseTopic| {
            let partitions = topic.partitions.iter().map(|partition| partition.error_code);
            [topic.error_code].into_iter().chain(partitions).find(|code| *code != 0)
        };
        self.wait_for_topic(name, codes).await
    }

    /// Waits for a topic that another client created, perhaps just now. Its partitions may lack
    /// leaders.
    pub async fn wait_for_existing_topic(&mut self, name: &str) -> Result<()> {
        let code = |topic: &MetadataResponseTopic| Some(topic.error_code).filter(|code| *code != 0);
        self.wait_for_topic(name, code).await
    }

    /// Polls the metadata until `error_of` finds no error. Brokers learn of a new topic slightly
    /// after the create request returns.
    async fn wait_for_topic(
        &mut self,
        name: &str,
        error_of: impl Fn(&MetadataResponseTopic) -> Option<i16>,
    ) -> Result<()> {
        let (retry, topics) = (self.retry, [name.to_owned()]);
        let attempt = async || {
            self.refresh(Some(&topics)).await?;
            let Some(code) = self.topic(name).map_or(Some(UNKNOWN_TOPIC), &error_of) else {
                return Ok(());
            };
            let context = format!("topic {name} exists, but is not ready yet");
            Err(ClusterError::Code { code, context, message: None })
        };
        retry.run(ClusterError::is_retriable, attempt).await
    }

    /// Builds the "no such topic" error, with suggestions of similar names.
    async fn unknown_topic(&mut self, name: &str) -> ClusterError {
        if let Err(failure) = self.refresh(None).await {
            return failure;
        }
        let topics = self.metadata.topics.iter().filter(|topic| !topic.is_internal);
        let existing = topics.filter_map(|topic| Some(topic.name.as_ref()?.to_string())).collect();
        ClusterError::UnknownTopic { name: name.to_owned(), existing }
    }

    /// Returns the partitions of a topic from the cached metadata.
    pub fn partitions(&self, topic: &str) -> BTreeSet<i32> {
        let partitions = self.topic(topic).into_iter().flat_map(|topic| &topic.partitions);
        partitions.map(|partition| partition.partition_index).collect()
    }

    /// Returns whether a partition was deleted. If the topic's lookup failed with another error,
    /// the partition may still exist.
    pub fn is_deleted(&self, topic: &str, partition: i32) -> bool {
        let Some(topic) = self.topic(topic) else { return true };
        match topic.error_code {
            0 => find_partition(topic, partition).is_none(),
            code => code == UNKNOWN_TOPIC,
        }
    }

    /// Returns a partition's leader, if the metadata lists that broker.
    pub fn leader(&self, topic: &str, partition: i32) -> Option<BrokerId> {
        let found = find_partition(self.topic(topic)?, partition)?;
        self.metadata.brokers.iter().find(|b| b.node_id == found.leader_id).map(|b| b.node_id)
    }

    /// Returns the given partitions whose leaders are reachable; at least one. Waits while no
    /// partition has a leader, and waits briefly for unreachable leaders to be replaced.
    ///
    /// # Errors
    /// Fails if no leader is reachable in time. Fails at once if the only broker is unreachable.
    pub async fn reachable(&mut self, topic: &str, partitions: &[i32]) -> Result<Vec<i32>> {
        let (retries, topics) = (self.retry.start(), [topic.to_owned()]);
        loop {
            let (failure, retries) = match self.reachable_now(topic, partitions).await {
                (reachable, _) if !reachable.is_empty() => return Ok(reachable),
                (_, Some(refusal)) if refusal.is_refusal() => return Err(refusal),
                (_, Some(unreachable)) => (unreachable, retries.within(self.failover_timeout())),
                (_, None) => {
                    let (topic, partitions) = (topic.to_owned(), partitions.to_vec());
                    (ClusterError::NoLeader { topic, partitions }, retries)
                }
            };
            retries.backoff(failure).await?;
            self.refresh(Some(&topics)).await?;
        }
    }

    /// Like [`Cluster::reachable`], but doesn't wait. Also returns the error of an unreachable
    /// leader, if any.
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

    /// Returns how long to wait for an unreachable leader to be replaced.
    pub fn failover_timeout(&self) -> Duration {
        let has_others = self.metadata.brokers.len() > 1;
        if has_others { FAILOVER_TIMEOUT } else { Duration::ZERO }
    }

    /// Returns whether a broker has closed its connection and has not been reconnected yet.
    pub fn has_closed_connection(&self) -> bool {
        self.clients.values().any(Client::is_closed)
    }

    /// Returns a connection for admin requests. In a cluster without ZooKeeper, any broker accepts
    /// them.
    pub async fn controller(&mut self) -> Result<Client> {
        self.refresh(Some(&[])).await?;
        self.broker(self.metadata.controller_id).await
    }

    /// Returns a connection to the coordinator of a group or a transactional id.
    pub async fn coordinator(&mut self, kind: CoordinatorType, name: &str) -> Result<Client> {
        let (retry, request) = (self.retry, find_coordinator(kind, name));
        let attempt = async || {
            self.refresh(Some(&[])).await?;
            let response = self.send(&request, FIND_COORDINATOR_VERSION).await?;
            if response.error_code == 0 {
                return self.broker(response.node_id).await;
            }
            let context = match kind {
                _ if is_authorization_code(response.error_code) => {
                    format!("cannot look up the coordinator of {}", name.escape_debug())
                }
                CoordinatorType::Group => format!("group {name} has no coordinator"),
                CoordinatorType::TransactionalId => {
                    format!("transactional id {} has no coordinator", name.escape_debug())
                }
            };
            let message = response.error_message.map(|message| message.to_string());
            Err(ClusterError::Code { code: response.error_code, context, message })
        };
        retry.run(ClusterError::is_retriable, attempt).await
    }

    /// Returns a connection to a broker at its advertised address.
    pub async fn broker(&mut self, id: BrokerId) -> Result<Client> {
        if let Some(why) = self.unusable.get(&id.0) {
            return Err(ClusterError::Unavailable(why.clone()));
        }
        if let Some(client) = self.clients.get(&id.0).filter(|client| !client.is_closed()) {
            return Ok(client.clone());
        }
        let server = self.address_of(id)?;
        let client = if server == self.server && !self.bootstrap.is_closed() {
            self.bootstrap.clone()
        } else {
            Client::connect(&server, &self.config).await.map_err(|source| match source {
                ConnectError::Handshake { source: source @ ClientError::Security(_), .. } => {
                    ClusterError::Request { server, source }
                }
                _ => {
                    let (bootstrap, is_only_broker) =
                        (self.server.clone(), self.metadata.brokers.len() == 1);
                    ClusterError::Unreachable { id, server, bootstrap, is_only_broker, source }
                }
            })?
        };
        self.clients.insert(id.0, client.clone());
        Ok(client)
    }

    fn address_of(&self, id: BrokerId) -> Result<String> {
        let address = match self.is_operator() {
            true => self.can_reach(id).then(|| self.server.clone()).ok_or(
                "is on another node, and the operator socket reaches only one node (the one in \
                 -b unix:DIR): use -b HOST:PORT",
            ),
            false => server_of(&self.metadata, id).ok_or("is not available"),
        };
        address.map_err(|why| ClusterError::Unavailable(format!("node {} {why}", id.0)))
    }

    /// Returns whether the connection goes through a node's operator socket.
    pub fn is_operator(&self) -> bool {
        operator_socket(&self.server).is_some()
    }

    /// Returns whether the client runs inside a node, where it shares memory and connections.
    pub fn is_relayed(&self) -> bool {
        self.config.relay.is_some()
    }

    /// Returns false for the other nodes of an operator socket's cluster.
    pub fn can_reach(&self, id: BrokerId) -> bool {
        // Every Tidelog broker reports itself as the controller.
        !self.is_operator() || id == self.metadata.controller_id
    }

    /// Builds the error for a request to a broker that got no response.
    pub fn request_failure(&self, id: BrokerId, error: &ClientError) -> ClusterError {
        let server = self.address_of(id).unwrap_or_else(|_| format!("node {}", id.0));
        ClusterError::Request { server, source: error.clone() }
    }

    /// Stores the result of the caller's own check of a broker: a connection to reuse, or the
    /// reason why the broker gets no further requests.
    pub fn set_connection(&mut self, id: BrokerId, checked: std::result::Result<Client, String>) {
        match checked {
            Ok(client) => drop(self.clients.insert(id.0, client)),
            Err(why) => drop(self.unusable.insert(id.0, why)),
        }
    }

    /// Drops the cached connection to a broker.
    pub fn disconnect(&mut self, id: BrokerId) {
        self.clients.remove(&id.0);
    }

    /// Returns the newest version of an API that both sides support, or `None` if there is none.
    pub fn version<R: Request>(&self, supported: std::ops::RangeInclusive<i16>) -> Option<i16> {
        self.versions.newest(R::KEY, supported)
    }

    /// Returns whether the cluster serves this version of an API that the codec lacks.
    pub fn serves(&self, api_key: i16, version: i16) -> bool {
        self.versions.newest(api_key, version..=version).is_some()
    }
}

/// Tidelog lists partitions in order, so the first candidate is usually the right one.
fn find_partition(topic: &MetadataResponseTopic, index: i32) -> Option<&MetadataResponsePartition> {
    let expected = topic.partitions.get(usize::try_from(index).ok()?);
    expected.into_iter().chain(&topic.partitions).find(|it| it.partition_index == index)
}
