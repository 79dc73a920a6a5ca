//! The brokers of a cluster: whom to ask for what, and what to say when nobody answers.

mod membership;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::{Duration, Instant},
};

use kafka_protocol::{
    messages::{
        BrokerId, MetadataRequest, MetadataResponse, metadata_request::MetadataRequestTopic,
        metadata_response::MetadataResponseTopic,
    },
    protocol::Request,
};
use tidelog_client::{
    Client, ClientConfig, ClientError, ConnectError, ServedVersions, connect,
    requests::{
        Coordinated, FIND_COORDINATOR_VERSION, METADATA_VERSION, find_coordinator, server_of,
        topic_name,
    },
    stop,
};
use tokio::{select, task::JoinSet, time::timeout};

use crate::{
    args::BrokerArgs,
    failure::{Exit, Failure, is_passing},
    names,
    output::some_of,
};

/// Before what is on its way is looked for again, such as the leader of a new topic.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long a broker may fail to read its disk before that is told. Where it was only busy, this
/// passes; damage stays.
pub(crate) const DISK_PATIENCE: Duration = Duration::from_secs(2);
/// How long a leader may be out of reach before that is told. If it has just died, the others
/// notice within this time, and one of them leads.
const DEATH_PATIENCE: Duration = Duration::from_secs(5);
/// A server that says nothing for so long is not waited for alone: the next one is tried too.
const GREETING_PATIENCE: Duration = Duration::from_secs(1);
/// For a server that accepts a connection and then says nothing.
const SILENCE_TIP: &str = "a node answers no client while it starts or waits for its cluster. A \
                           new cluster forms once all nodes in cluster.seeds run: start the \
                           others. The node's log says what it waits for, and so does `tidelog \
                           status --admin HOST:PORT` (port 9644 unless it was set)";

/// A cluster, as the broker that answered first tells of it.
#[derive(Debug)]
pub(crate) struct Cluster {
    config: ClientConfig,
    /// Those of the command line.
    servers: Vec<String>,
    /// The broker that answered first, as the command line names it.
    pub server: String,
    pub entry: Client,
    pub versions: ServedVersions,
    /// As last told.
    pub metadata: MetadataResponse,
    clients: BTreeMap<i32, Client>,
    /// Brokers that nobody can use, as [`Cluster::check`] has found, and why.
    unusable: BTreeMap<i32, String>,
}

/// How long something may go on that is expected to pass.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Patience {
    until: Instant,
}

impl Patience {
    pub fn new(timeout: Duration) -> Patience {
        Patience::since(Instant::now(), timeout)
    }

    pub fn since(began: Instant, timeout: Duration) -> Patience {
        Patience { until: began + timeout }
    }

    /// Rests before the next attempt.
    ///
    /// # Errors
    /// Gives the last failure back once the time is up, or Ctrl-C was pressed.
    pub async fn rest(self, failure: Failure) -> Result<(), Failure> {
        if Instant::now() >= self.until {
            return Err(failure);
        }
        select! {
            () = tokio::time::sleep(RETRY_PAUSE) => Ok(()),
            () = stop::asked() => Err(failure),
        }
    }
}

impl Cluster {
    /// Connects to the first of the brokers that answers in Kafka's protocol.
    pub async fn connect(args: &BrokerArgs) -> Result<Cluster, Failure> {
        let config = ClientConfig {
            client_id: "tidelog-cli".to_owned(),
            connect_timeout: args.timeout.min(ClientConfig::default().connect_timeout),
            request_timeout: args.timeout,
            ..ClientConfig::default()
        };
        let servers = args.bootstrap_servers.clone();
        let (server, entry, versions) = greet_any(&servers, &config).await.map_err(nobody)?;
        Ok(Cluster {
            config,
            servers,
            server,
            entry,
            versions,
            metadata: MetadataResponse::default(),
            clients: BTreeMap::new(),
            unusable: BTreeMap::new(),
        })
    }

    pub fn timeout(&self) -> Duration {
        self.config.request_timeout
    }

    pub fn timeout_ms(&self) -> i32 {
        i32::try_from(self.timeout().as_millis()).unwrap_or(i32::MAX)
    }

    /// Asks the broker that answered first.
    pub async fn ask<R: Request>(&self, request: &R, version: i16) -> Result<R::Response, Failure> {
        self.entry.call(request, version).await.map_err(|error| {
            let failure = Failure::from(&error).at(&self.server);
            match error {
                ClientError::Disconnected(_) => failure.tip(
                    "it may have lost touch with its cluster: ask another broker. Or it wants its \
                     clients to log in (SASL), which these commands cannot",
                ),
                _ => failure,
            }
        })
    }

    /// Asks who leads what: of these topics, or of all.
    pub async fn refresh(&mut self, topics: Option<&[String]>) -> Result<(), Failure> {
        let asked =
            |topic: &String| MetadataRequestTopic::default().with_name(Some(topic_name(topic)));
        let asks_for_none = topics.is_some_and(<[String]>::is_empty);
        let topics = topics.map(|topics| topics.iter().map(asked).collect());
        let request =
            MetadataRequest::default().with_topics(topics).with_allow_auto_topic_creation(false);
        let mut metadata = match self.entry.call(&request, METADATA_VERSION).await {
            Ok(metadata) => metadata,
            Err(ClientError::Disconnected(_)) => {
                // It may have been idle for too long, or the broker was restarted.
                self.enter_again().await?;
                self.ask(&request, METADATA_VERSION).await?
            }
            Err(error) => return Err(Failure::from(&error).at(&self.server)),
        };
        if asks_for_none {
            metadata.topics = std::mem::take(&mut self.metadata.topics);
        }
        self.metadata = metadata;
        Ok(())
    }

    /// Connects to the broker that was asked so far, or to another one that is known.
    async fn enter_again(&mut self) -> Result<(), Failure> {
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
            found.map_err(|mut failures| failures.remove(0))?;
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
    pub async fn find_topics(&mut self, topics: &[String]) -> Result<(), Failure> {
        let patience = Patience::new(self.timeout());
        loop {
            self.refresh(Some(topics)).await?;
            let mut failure = None;
            for name in topics {
                match self.topic(name).map_or(UNKNOWN_TOPIC, |topic| topic.error_code) {
                    0 => {}
                    UNKNOWN_TOPIC => return Err(self.no_topic(name).await),
                    code => {
                        let told = Failure::of_code(code, format!("topic {name}"), None);
                        if !is_passing(code) {
                            return Err(told);
                        }
                        failure = Some(told);
                    }
                }
            }
            match failure {
                None => return Ok(()),
                Some(failure) => patience.rest(failure).await?,
            }
        }
    }

    /// Waits for a topic that this command has made, until each partition has a leader.
    pub async fn find_new_topic(&mut self, name: &str) -> Result<(), Failure> {
        let codes = |topic: &MetadataResponseTopic| {
            let partitions = topic.partitions.iter().map(|partition| partition.error_code);
            [topic.error_code].into_iter().chain(partitions).find(|code| *code != 0)
        };
        self.find_made(name, codes).await
    }

    /// Waits for a topic that somebody else has made, perhaps just now. Its partitions may lack
    /// leaders.
    pub async fn find_made_topic(&mut self, name: &str) -> Result<(), Failure> {
        let code = |topic: &MetadataResponseTopic| Some(topic.error_code).filter(|code| *code != 0);
        self.find_made(name, code).await
    }

    /// The brokers hear of a topic a little later than whoever made it.
    async fn find_made(
        &mut self,
        name: &str,
        trouble: impl Fn(&MetadataResponseTopic) -> Option<i16>,
    ) -> Result<(), Failure> {
        let (patience, topics) = (Patience::new(self.timeout()), [name.to_owned()]);
        loop {
            self.refresh(Some(&topics)).await?;
            let Some(code) = self.topic(name).map_or(Some(UNKNOWN_TOPIC), &trouble) else {
                return Ok(());
            };
            let what = format!("topic {name} exists, but is not ready yet");
            let failure = Failure::of_code(code, what, None);
            match is_passing(code) {
                true => patience.rest(failure).await?,
                false => return Err(failure),
            }
        }
    }

    /// Names the topics that may have been meant.
    pub async fn no_topic(&mut self, name: &str) -> Failure {
        if let Err(failure) = self.refresh(None).await {
            return failure;
        }
        let topics = self.metadata.topics.iter().filter(|topic| !topic.is_internal);
        let topics = topics.filter_map(|topic| topic.name.as_ref().map(|name| name.as_str()));
        names::unknown("topic", name, topics)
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
    pub async fn reachable(
        &mut self,
        topic: &str,
        partitions: &[i32],
    ) -> Result<Vec<i32>, Failure> {
        let (began, topics) = (Instant::now(), [topic.to_owned()]);
        loop {
            let (failure, timeout) = match self.reachable_now(topic, partitions).await {
                (reachable, _) if !reachable.is_empty() => return Ok(reachable),
                (_, Some(unreachable)) => (unreachable, self.death_patience()),
                (_, None) => (no_leader(topic, partitions), self.timeout()),
            };
            Patience::since(began, timeout).rest(failure).await?;
            self.refresh(Some(&topics)).await?;
        }
    }

    /// The same without waiting, and why a leader can't be reached, if one can't.
    pub async fn reachable_now(
        &mut self,
        topic: &str,
        partitions: &[i32],
    ) -> (Vec<i32>, Option<Failure>) {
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
        if has_others { DEATH_PATIENCE.min(self.timeout()) } else { Duration::ZERO }
    }

    /// Whether a broker has ended its connection and was not looked for again.
    pub fn has_lost_a_broker(&self) -> bool {
        self.clients.values().any(Client::is_closed)
    }

    /// Whom to ask for changes: any broker of a cluster that has no ZooKeeper.
    pub async fn controller(&mut self) -> Result<Client, Failure> {
        self.refresh(Some(&[])).await?;
        self.broker(self.metadata.controller_id).await
    }

    /// The broker that looks after a group.
    pub async fn coordinator(&mut self, group: &str) -> Result<Client, Failure> {
        let patience = Patience::new(self.timeout());
        let request = find_coordinator(Coordinated::Group, group);
        loop {
            self.refresh(Some(&[])).await?;
            let found = self.ask(&request, FIND_COORDINATOR_VERSION).await?;
            if found.error_code == 0 {
                return self.broker(found.node_id).await;
            }
            let words = found.error_message.as_deref();
            let what = format!("group {group} has no coordinator");
            let failure = Failure::of_code(found.error_code, what, words);
            if !is_passing(found.error_code) {
                return Err(failure);
            }
            patience.rest(failure).await?;
        }
    }

    /// A connection to one broker, where it tells its clients to connect.
    pub async fn broker(&mut self, id: BrokerId) -> Result<Client, Failure> {
        if let Some(why) = self.unusable.get(&id.0) {
            return Err(Failure::new(Exit::NoAnswer, why));
        }
        if let Some(client) = self.clients.get(&id.0).filter(|client| !client.is_closed()) {
            return Ok(client.clone());
        }
        let server = server_of(&self.metadata, id).ok_or_else(|| {
            Failure::new(Exit::NoAnswer, format!("broker {} is not available", id.0))
        })?;
        let client = if server == self.server && !self.entry.is_closed() {
            self.entry.clone()
        } else {
            let connected = connect(&server, &self.config).await;
            connected.map_err(|error| self.misled(id, &server, &error))?
        };
        self.clients.insert(id.0, client.clone());
        Ok(client)
    }

    /// Why a broker gave no answer.
    pub fn unanswered(&self, id: BrokerId, error: &ClientError) -> Failure {
        let server = server_of(&self.metadata, id);
        Failure::from(error).at(&server.unwrap_or_else(|| format!("broker {}", id.0)))
    }

    /// Forgets a connection that is of no more use.
    pub fn hang_up(&mut self, id: BrokerId) {
        self.clients.remove(&id.0);
    }

    /// The version of an API to use: the newest that both know. `None` where the broker knows none.
    pub fn version<R: Request>(&self, ours: std::ops::RangeInclusive<i16>) -> Option<i16> {
        self.versions.newest(R::KEY, ours)
    }

    /// A broker is not where it tells its clients to connect.
    fn misled(&self, id: BrokerId, told: &str, error: &ConnectError) -> Failure {
        if told == self.server {
            return Failure::new(Exit::NoAnswer, format!("{told}: {}", reason(error)));
        }
        if self.metadata.brokers.len() > 1 {
            let what = format!("broker {} should be at {told}, but {}", id.0, reason(error));
            return Failure::new(Exit::NoAnswer, what)
                .tip("if it runs, its advertised.listeners needs an address that works from here");
        }
        let what = format!(
            "the broker at {} tells its clients to connect to {told}, but {}",
            self.server,
            reason(error)
        );
        Failure::new(Exit::NoAnswer, what).tip(format!(
            "start it with an address that works from here: tidelog --advertise {} (in Apache \
             Kafka advertised.listeners)",
            self.server
        ))
    }
}

const UNKNOWN_TOPIC: i16 = 3;

impl Failure {
    /// Says of whom it is told.
    pub fn at(self, server: &str) -> Failure {
        match self {
            Failure::Told { exit, what, tip } => {
                Failure::Told { exit, what: format!("{server}: {what}"), tip }
            }
            other => other,
        }
    }
}

/// Says nothing of whom was asked, and for what: [`Failure::at`] does.
impl From<&ClientError> for Failure {
    fn from(error: &ClientError) -> Failure {
        let (exit, what) = match error {
            ClientError::Disconnected(cause) => (Exit::NoAnswer, in_words(cause)),
            ClientError::TimedOut(_) => (Exit::NoAnswer, error.to_string()),
            _ => (Exit::Failed, error.to_string()),
        };
        Failure::new(exit, what)
    }
}

/// Partitions that nobody can use until a leader is back.
pub(crate) fn no_leader(topic: &str, partitions: &[i32]) -> Failure {
    let what = match partitions {
        [partition] => format!("partition {partition} of topic {topic} has no leader"),
        _ => format!("partitions {} of topic {topic} have no leader", some_of(partitions)),
    };
    Failure::new(Exit::NoAnswer, what).tip("`tidelog status` names the brokers that are missing")
}

/// Finds the first of some servers that answers. The failures are those of all, of one at least.
async fn greet_any(
    servers: &[String],
    config: &ClientConfig,
) -> Result<(String, Client, ServedVersions), Vec<Failure>> {
    let (mut greeting, mut failures) = (JoinSet::new(), Vec::new());
    let mut servers = servers.iter();
    loop {
        if let Some(server) = servers.next() {
            let (server, config) = (server.clone(), config.clone());
            greeting.spawn(async move {
                let greeted = greet(&server, &config).await;
                greeted.map(|(client, versions)| (server, client, versions))
            });
        }
        let is_last = servers.as_slice().is_empty();
        let answered = match is_last {
            true => greeting.join_next().await,
            false => timeout(GREETING_PATIENCE, greeting.join_next()).await.unwrap_or_default(),
        };
        match answered.map(|answered| answered.expect("greeting does not panic")) {
            Some(Ok(found)) => return Ok(found),
            Some(Err(failure)) => failures.push(failure),
            None if is_last => return Err(failures),
            None => {} // silence
        }
    }
}

/// Connects and asks which versions are served: whoever answers that is a broker.
async fn greet(server: &str, config: &ClientConfig) -> Result<(Client, ServedVersions), Failure> {
    let client = connect(server, config).await.map_err(|error| {
        let tip = "if a node ran there, start it again with its own settings; for a first try, \
                   `tidelog` starts a new one. -b HOST:PORT names another";
        match error {
            ConnectError::Malformed { .. } => {
                Failure::new(Exit::Usage, format!("{server:?}: {}", reason(&error)))
            }
            ConnectError::Unresolved { .. } | ConnectError::Unreachable { .. } => {
                Failure::new(Exit::NoAnswer, format!("{server}: {}", reason(&error))).tip(tip)
            }
        }
    })?;
    let versions = client.served_versions().await.map_err(|error| {
        let failure = Failure::from(&error).at(server);
        match &error {
            ClientError::Disconnected(cause) if cause.kind() == io::ErrorKind::InvalidData => {
                failure.tip("Kafka's clients have a port of their own: 9092 unless it was set")
            }
            ClientError::Disconnected(_) => failure.tip(
                "it may be Tidelog's admin port, or a port for TLS, which these commands do not \
                 speak. Or all connections are in use: `tidelog status --admin HOST:PORT` tells, \
                 and so do tidelog_connections and tidelog_connections_limit in /metrics",
            ),
            ClientError::TimedOut(_) => failure.tip(SILENCE_TIP),
            _ => failure,
        }
    })?;
    Ok((client, versions))
}

/// Why there is no connection, after the name of the server.
fn reason(error: &ConnectError) -> String {
    match error {
        ConnectError::Malformed { .. } => "expected HOST:PORT, such as localhost:9092".to_owned(),
        ConnectError::Unresolved { .. } => "that name has no address here".to_owned(),
        ConnectError::Unreachable { source: ClientError::Disconnected(cause), .. } => {
            in_words(cause)
        }
        ConnectError::Unreachable { source, .. } => source.to_string(),
    }
}

fn in_words(cause: &io::Error) -> String {
    match cause.kind() {
        io::ErrorKind::ConnectionRefused => "nothing listens there".to_owned(),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
            "it closed the connection without an answer".to_owned()
        }
        io::ErrorKind::NotConnected => "the connection has ended".to_owned(),
        _ => cause.to_string(),
    }
}

/// None of the brokers that the command line names has answered.
fn nobody(mut failures: Vec<Failure>) -> Failure {
    if failures.len() == 1 {
        return failures.remove(0);
    }
    let told = failures.iter().filter_map(|failure| match failure {
        Failure::Told { what, .. } => Some(what.as_str()),
        _ => None,
    });
    let told: Vec<&str> = told.collect();
    let failure = Failure::new(Exit::NoAnswer, format!("no broker answers: {}", told.join("; ")));
    let is_silent =
        |one: &Failure| matches!(one, Failure::Told { tip: Some(tip), .. } if tip == SILENCE_TIP);
    if failures.iter().any(is_silent) { failure.tip(SILENCE_TIP) } else { failure }
}

#[cfg(test)]
mod tests;
