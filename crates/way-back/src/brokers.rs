//! The connections to one cluster's brokers, and the errors of their requests.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fmt,
    ops::RangeInclusive,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use kafka_protocol::{
    messages::{ApiKey, BrokerId, MetadataResponse},
    protocol::Request,
};
use tidelog_admin::{
    advice::Advice,
    command_error::{Exit, Failure},
};
use tidelog_client::{
    Client, ClientConfig, ClientError, ConnectError, ServedVersions, handshake_any,
    is_authorization_code,
    request_builders::{metadata_of, server_of},
};
use tidelog_mirror::obstacle::PartitionName;
use tidelog_types::ErrorCode;

/// How long a broker may wait for its replicas or its controller.
pub(crate) const BROKER_TIMEOUT_MS: i32 = 10_000;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How to reach a cluster.
#[derive(Debug, Clone)]
pub struct Endpoint {
    /// The bootstrap servers.
    pub servers: Vec<String>,
    /// The credentials. The timeouts are the way back's own.
    pub config: ClientConfig,
    /// The file with those credentials, for suggested commands.
    pub command_config: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Tidelog,
    Kafka,
}

/// A failure that the way back reports and retries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Trouble {
    pub cause: String,
    /// What an operator must do, unless the failure may pass by itself. It is text, because the
    /// copier reports it to the controller.
    pub remedy: Option<String>,
}

pub(crate) type Result<T> = std::result::Result<T, Trouble>;

/// One cluster. Each owner has its own connections, because a broker handles a connection's
/// requests one at a time.
pub(crate) struct Brokers {
    pub side: Side,
    pub endpoint: Rc<Endpoint>,
    addresses: Rc<RefCell<BTreeMap<BrokerId, String>>>,
    /// The connection for the requests that any broker serves has the key `None`.
    connections: RefCell<BTreeMap<Option<BrokerId>, Connection>>,
    /// Counts the connections to any broker, so that each begins with another server.
    turn: Cell<usize>,
    pub coordinators: RefCell<BTreeMap<String, BrokerId>>,
}

#[derive(Clone)]
pub(crate) struct Connection {
    pub side: Side,
    server: Rc<str>,
    pub client: Client,
    versions: Rc<ServedVersions>,
    /// Set once a request has failed. Later ones then fail at once.
    has_failed: Rc<Cell<bool>>,
}

/// A partition's leader in one cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Leadership {
    pub topic_id: uuid::Uuid,
    pub broker: BrokerId,
    pub leader_epoch: i32,
}

/// A cluster's topics.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    pub cluster_id: String,
    pub brokers: Vec<BrokerId>,
    pub topics: BTreeMap<Arc<str>, ListedTopic>,
}

#[derive(Debug)]
pub(crate) struct ListedTopic {
    pub id: uuid::Uuid,
    pub is_internal: bool,
    pub replicas: usize,
    /// By partition index.
    pub leaders: Vec<Option<Leadership>>,
}

impl Brokers {
    pub fn new(side: Side, mut endpoint: Endpoint) -> Brokers {
        endpoint.config.client_id = "tidelog-way-back".to_owned();
        endpoint.config.connect_timeout = CONNECT_TIMEOUT;
        endpoint.config.request_timeout = REQUEST_TIMEOUT;
        Brokers::with_addresses(side, Rc::new(endpoint), Rc::default())
    }

    /// Returns the same cluster with connections of its own.
    pub fn separate(&self) -> Brokers {
        Brokers::with_addresses(self.side, Rc::clone(&self.endpoint), Rc::clone(&self.addresses))
    }

    fn with_addresses(
        side: Side,
        endpoint: Rc<Endpoint>,
        addresses: Rc<RefCell<BTreeMap<BrokerId, String>>>,
    ) -> Brokers {
        let (connections, turn, coordinators) = Default::default();
        Brokers { side, endpoint, addresses, connections, turn, coordinators }
    }

    /// Returns the bootstrap servers and the advertised ones, each time in another order.
    pub fn servers(&self) -> Vec<String> {
        let mut servers = self.endpoint.servers.clone();
        let addresses = self.addresses.borrow();
        servers
            .extend(addresses.values().filter(|it| !self.endpoint.servers.contains(it)).cloned());
        let first = self.turn.replace(self.turn.get() + 1) % servers.len();
        servers.rotate_left(first);
        servers
    }

    pub async fn any(&self) -> Result<Connection> {
        match self.cached(None) {
            Some(connection) => Ok(connection),
            None => self.connect(None, self.servers()).await,
        }
    }

    /// Makes another broker serve the metadata, which is outdated on one that is cut off.
    pub fn try_another(&self) {
        self.connections.borrow_mut().remove(&None);
    }

    pub async fn broker(&self, id: BrokerId) -> Result<Connection> {
        let address = self.addresses.borrow().get(&id).cloned();
        let Some(address) = address else {
            return Err(Trouble::passing(format!("{}'s broker {} is offline", self.side, id.0)));
        };
        match self.cached(Some(id)).filter(|connection| *connection.server == address) {
            Some(connection) => Ok(connection),
            None => self.connect(Some(id), vec![address]).await,
        }
    }

    pub fn add_address(&self, id: BrokerId, address: String) {
        self.addresses.borrow_mut().insert(id, address);
    }

    /// Lists the topics that the user may describe.
    pub async fn list(&self) -> Result<Listing> {
        let metadata = self.any().await?.call(&metadata_of(None)).await?;
        let brokers = Vec::from_iter(metadata.brokers.iter().map(|broker| broker.node_id));
        let addresses = brokers.iter().filter_map(|id| Some((*id, server_of(&metadata, *id)?)));
        self.addresses.borrow_mut().extend(addresses);
        let cluster_id = metadata.cluster_id.as_deref().unwrap_or_default().to_owned();
        Ok(Listing { cluster_id, topics: listed_topics(&metadata, &brokers), brokers })
    }

    fn cached(&self, id: Option<BrokerId>) -> Option<Connection> {
        let connection = self.connections.borrow().get(&id).cloned()?;
        (!connection.has_failed.get() && !connection.client.is_closed()).then_some(connection)
    }

    async fn connect(&self, id: Option<BrokerId>, servers: Vec<String>) -> Result<Connection> {
        self.connections.borrow_mut().remove(&id);
        let (server, client, versions) = match handshake_any(&servers, &self.endpoint.config).await
        {
            Ok(handshake) => handshake,
            Err(failures) => return Err(self.connect_trouble(failures)),
        };
        let connection = Connection {
            side: self.side,
            server: server.into(),
            client,
            versions: Rc::new(versions),
            has_failed: Rc::default(),
        };
        self.connections.borrow_mut().insert(id, connection.clone());
        Ok(connection)
    }

    fn connect_trouble(&self, failures: Vec<ConnectError>) -> Trouble {
        let side = self.side;
        match failures.into_iter().max_by_key(ConnectError::is_refusal) {
            Some(ConnectError::Handshake { server, source }) => {
                let mut trouble = client_trouble(side, &server, &source);
                if trouble.remedy.is_none() {
                    trouble.cause += &format!(" (is security.protocol in {} right?)", side.flag());
                }
                trouble
            }
            Some(failure) => Trouble::passing(format!("cannot reach {side}: {failure}")),
            None => Trouble::passing(format!("cannot reach {side}")),
        }
    }
}

fn listed_topics(
    metadata: &MetadataResponse,
    brokers: &[BrokerId],
) -> BTreeMap<Arc<str>, ListedTopic> {
    let mut topics = BTreeMap::new();
    for topic in &metadata.topics {
        let Some(name) = &topic.name else { continue };
        let mut leaders = vec![None; topic.partitions.len()];
        for partition in topic.partitions.iter().filter(|it| brokers.contains(&it.leader_id)) {
            if let Some(leader) = leaders.get_mut(partition.partition_index as usize) {
                *leader = Some(Leadership {
                    topic_id: topic.topic_id,
                    broker: partition.leader_id,
                    leader_epoch: partition.leader_epoch,
                });
            }
        }
        let replicas = topic.partitions.iter().map(|it| it.replica_nodes.len()).min().unwrap_or(0);
        let listed =
            ListedTopic { id: topic.topic_id, is_internal: topic.is_internal, replicas, leaders };
        topics.insert(Arc::from(name.as_str()), listed);
    }
    topics
}

impl Listing {
    pub fn leader(&self, name: &PartitionName) -> Option<Leadership> {
        *self.topics.get(&name.topic)?.leaders.get(name.partition as usize)?
    }

    /// Returns the partitions of a topic, or none if it is not listed.
    pub fn partitions(&self, topic: &str) -> impl Iterator<Item = PartitionName> {
        self.topics.get_key_value(topic).into_iter().flat_map(|(name, listed)| {
            let indexes = 0..listed.leaders.len() as i32;
            indexes.map(|partition| PartitionName { topic: Arc::clone(name), partition })
        })
    }
}

impl Connection {
    pub fn version<R: Request>(&self) -> Option<i16> {
        self.versions.newest(R::KEY, usable_versions(api_key::<R>()))
    }

    pub async fn call<R: Request>(&self, request: &R) -> Result<R::Response> {
        let Connection { side, server, .. } = self;
        let Some(version) = self.version::<R>() else {
            let cause = format!("{side} at {server} doesn't support {:?}", api_key::<R>());
            return Err(Trouble::lasting(
                cause,
                "upgrade it, or check that this is a client's port",
            ));
        };
        if self.has_failed.get() {
            return Err(Trouble::passing(format!("{side} at {server}: the connection has failed")));
        }
        self.client.call(request, version).await.map_err(|error| {
            self.has_failed.set(true);
            client_trouble(*side, server, &error)
        })
    }
}

fn api_key<R: Request>() -> ApiKey {
    ApiKey::try_from(R::KEY).expect("a request must have a known key")
}

/// Kafka 2.8 has the first version of each, except for those of share groups.
fn usable_versions(key: ApiKey) -> RangeInclusive<i16> {
    match key {
        ApiKey::Metadata => 10..=12,
        ApiKey::Fetch => 12..=13,
        ApiKey::Produce | ApiKey::OffsetCommit => 8..=8,
        ApiKey::OffsetFetch => 7..=7,
        ApiKey::ListOffsets => 6..=6,
        ApiKey::CreateTopics | ApiKey::DescribeGroups | ApiKey::JoinGroup => 5..=5,
        ApiKey::DescribeConfigs | ApiKey::ListGroups => 4..=4,
        ApiKey::FindCoordinator | ApiKey::Heartbeat | ApiKey::SyncGroup => 3..=3,
        ApiKey::CreatePartitions | ApiKey::DeleteRecords | ApiKey::LeaveGroup => 2..=2,
        ApiKey::IncrementalAlterConfigs | ApiKey::WriteTxnMarkers => 1..=1,
        _ => 0..=0,
    }
}

fn client_trouble(side: Side, server: &str, error: &ClientError) -> Trouble {
    match error {
        ClientError::Security(error) => Trouble {
            cause: format!("{side} at {server}: {}", error.problem),
            remedy: (!error.is_retriable)
                .then(|| error.remedy.replace("--command-config", side.flag())),
        },
        other => Trouble::passing(format!("{side} at {server}: {other}")),
    }
}

impl Side {
    /// Fails for an error code. The request needs `right`, such as `Read on the topic`.
    pub fn check(self, code: i16, subject: impl fmt::Display, right: &str) -> Result<()> {
        if code == 0 {
            return Ok(());
        }
        let known = ErrorCode::from_wire(code);
        let name = known.map_or_else(|| format!("error {code}"), ErrorCode::name);
        if is_authorization_code(code) {
            let cause = format!("{self} denies the request for {subject} ({name})");
            return Err(Trouble::lasting(cause, self.grant(right)));
        }
        let text = known.map_or("", ErrorCode::text).trim_end_matches('.');
        Err(Trouble::passing(format!(
            "{self} has rejected the request for {subject}: {text} ({name})"
        )))
    }

    pub fn grant(self, right: &str) -> String {
        format!("in {self}, give the user of {} {right}", self.flag())
    }

    fn flag(self) -> &'static str {
        match self {
            Side::Tidelog => "--command-config",
            Side::Kafka => "--source-config",
        }
    }
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl Trouble {
    pub fn passing(cause: impl Into<String>) -> Trouble {
        Trouble { cause: cause.into(), remedy: None }
    }

    pub fn lasting(cause: impl Into<String>, remedy: impl Into<String>) -> Trouble {
        Trouble { cause: cause.into(), remedy: Some(remedy.into()) }
    }

    /// Adds the broker's own message, if it has sent one.
    pub fn with_message(mut self, message: Option<&str>) -> Trouble {
        if let Some(message) = message.filter(|message| !message.is_empty()) {
            self.cause += ": ";
            self.cause.extend(message.trim_end_matches('.').chars().take(300));
        }
        self
    }
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.cause)?;
        self.remedy.iter().try_for_each(|remedy| write!(f, "; {remedy}"))
    }
}

impl From<Trouble> for Failure {
    fn from(trouble: Trouble) -> Failure {
        match trouble.remedy {
            Some(remedy) => Failure::new(Exit::Failed, trouble.cause).tip(Advice::of_node(&remedy)),
            None => Failure::new(Exit::Unavailable, trouble.cause)
                .tip("check that cluster and the network, and run the command again"),
        }
    }
}
