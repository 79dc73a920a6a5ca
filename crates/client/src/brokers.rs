//! Asks brokers that may be away just now: again and again, as long as patience lasts.

use std::{
    cell::Cell,
    net::SocketAddr,
    rc::Rc,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow};
use kafka_protocol::{
    messages::{
        AddPartitionsToTxnRequest, EndTxnRequest, FindCoordinatorRequest, OffsetCommitRequest,
        OffsetFetchRequest,
    },
    protocol::Request,
};
use tidelog_client::{Client, ClientConfig, ClientError};
use tidelog_types::{ErrorCode, ProducerEpoch, ProducerId};

use crate::{
    cluster::resolve,
    report::Storage,
    requests::{
        self, ADD_PARTITIONS_TO_TXN_VERSION, CREATE_TOPICS_VERSION, Coordinated,
        DELETE_TOPICS_VERSION, END_TXN_VERSION, FIND_COORDINATOR_VERSION, INIT_PRODUCER_ID_VERSION,
        Identity, LIST_OFFSETS_VERSION, METADATA_VERSION, NewTopic, OFFSET_COMMIT_VERSION,
        OFFSET_FETCH_VERSION, Place, topic_name,
    },
    storage,
};

/// Rest before whatever failed is tried again.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The cluster, as known to somebody who does not give up easily.
#[derive(Debug, Clone)]
pub(super) struct Brokers {
    /// Where to ask first, `host:port` each.
    pub bootstrap_servers: Vec<String>,
    /// The number of the one that answered last. Others may take up connections and never answer.
    pub first: Rc<Cell<usize>>,
    /// For how long nothing may work.
    pub patience: Duration,
    /// For each answer.
    pub request_timeout: Duration,
}

/// Why something did not work, and whether it may yet.
#[derive(Debug)]
pub(super) enum Trouble {
    Passing(anyhow::Error),
    Lasting(anyhow::Error),
}

impl Trouble {
    /// `Ok` for no error.
    pub fn of_code(code: i16) -> Result<(), Trouble> {
        let known = ErrorCode::from_wire(code);
        match known {
            Some(ErrorCode::None) => Ok(()),
            Some(known) if known.is_retriable() => Err(Trouble::Passing(anyhow!(known.name()))),
            Some(known) => Err(Trouble::Lasting(anyhow!(known.name()))),
            None => Err(Trouble::Lasting(anyhow!("error code {code}"))),
        }
    }
}

impl From<ClientError> for Trouble {
    fn from(error: ClientError) -> Trouble {
        match error {
            ClientError::Disconnected(_) | ClientError::TimedOut(_) => {
                Trouble::Passing(error.into())
            }
            _ => Trouble::Lasting(error.into()),
        }
    }
}

impl Brokers {
    pub async fn create_topic(&self, topic: NewTopic<'_>) -> Result<()> {
        let request = requests::create_topic(&topic, self.timeout_ms());
        let what = format!("cannot create topic {}", topic.name);
        self.persist(&what, async |client| {
            let response = client.call(&request, CREATE_TOPICS_VERSION).await?;
            let code = response.topics.first().map_or(-1, |topic| topic.error_code);
            // An earlier attempt may have done it: nobody else uses the name.
            if code == ErrorCode::TopicAlreadyExists.code() {
                Ok(())
            } else {
                Trouble::of_code(code)
            }
        })
        .await
    }

    pub async fn delete_topic(&self, name: &str) -> Result<()> {
        let request = requests::delete_topic(name, self.timeout_ms());
        self.persist(&format!("cannot delete topic {name}"), async |client| {
            let response = client.call(&request, DELETE_TOPICS_VERSION).await?;
            let code = response.responses.first().map_or(-1, |topic| topic.error_code);
            let gone = code == ErrorCode::UnknownTopicOrPartition.code();
            if gone { Ok(()) } else { Trouble::of_code(code) }
        })
        .await
    }

    /// A producer id that nobody had.
    pub async fn new_identity(&self) -> Result<Identity> {
        let request = requests::init_producer_id(None, self.timeout_ms());
        self.persist("no producer id is given", async |client| {
            let response = client.call(&request, INIT_PRODUCER_ID_VERSION).await?;
            Trouble::of_code(response.error_code)?;
            let producer_id = ProducerId(response.producer_id.0);
            Ok(Identity { producer_id, epoch: ProducerEpoch(response.producer_epoch) })
        })
        .await
    }

    /// Where a partition is led.
    pub async fn leader(&self, topic: &str, partition: i32) -> Result<SocketAddr> {
        let what = format!("partition {partition} of {topic} has no leader");
        self.persist(&what, async |client| find_leader(client, topic, partition).await).await
    }

    /// The offset at a place of a partition.
    pub async fn offset(&self, topic: &str, partition: i32, place: Place) -> Result<i64> {
        let request = requests::list_offsets(topic_name(topic), [partition], place);
        self.persist("ListOffsets is not answered", async |client| {
            let leader = find_leader(client, topic, partition).await?;
            let client = Client::connect(leader, self.client_config()).await?;
            let response = client.call(&request, LIST_OFFSETS_VERSION).await?;
            let answer = response.topics.first().and_then(|topic| topic.partitions.first());
            let answer = answer.ok_or_else(|| lasting("ListOffsets answers for no partition"))?;
            Trouble::of_code(answer.error_code)?;
            Ok(answer.offset)
        })
        .await
    }

    /// Whether consumer groups can commit offsets.
    pub async fn serves_offset_commits(&self) -> Result<bool> {
        self.serves(&[
            (FindCoordinatorRequest::KEY, FIND_COORDINATOR_VERSION),
            (OffsetCommitRequest::KEY, OFFSET_COMMIT_VERSION),
            (OffsetFetchRequest::KEY, OFFSET_FETCH_VERSION),
        ])
        .await
    }

    /// Whether producers can write to several partitions at once or to none.
    pub async fn serves_transactions(&self) -> Result<bool> {
        self.serves(&[
            (FindCoordinatorRequest::KEY, FIND_COORDINATOR_VERSION),
            (AddPartitionsToTxnRequest::KEY, ADD_PARTITIONS_TO_TXN_VERSION),
            (EndTxnRequest::KEY, END_TXN_VERSION),
        ])
        .await
    }

    async fn serves(&self, needed: &[(i16, i16)]) -> Result<bool> {
        self.persist("ApiVersions is not answered", async |client| {
            let served = client.served_versions().await?;
            let serves = |(api, version): &_| served.newest(*api, *version..=*version).is_some();
            Ok(needed.iter().all(serves))
        })
        .await
    }

    /// What an acknowledgement means in a topic.
    pub async fn storage(&self, topic: &str) -> Result<Storage> {
        self.persist("DescribeConfigs is not answered", async |client| {
            storage::ask(client, topic, None).await.map_err(Trouble::Passing)
        })
        .await
    }

    /// The broker that looks after a group or a transactional id.
    pub async fn coordinator(&self, kind: Coordinated, name: &str) -> Result<SocketAddr> {
        let request = requests::find_coordinator(kind, name);
        self.persist(&format!("{name} has no coordinator"), async |client| {
            let found = client.call(&request, FIND_COORDINATOR_VERSION).await?;
            Trouble::of_code(found.error_code)?;
            resolve(&format!("{}:{}", found.host, found.port)).map_err(Trouble::Lasting)
        })
        .await
    }

    pub fn client_config(&self) -> ClientConfig {
        ClientConfig {
            client_id: CLIENT_ID.to_owned(),
            connect_timeout: self.request_timeout,
            request_timeout: self.request_timeout,
            ..ClientConfig::default()
        }
    }

    pub fn timeout_ms(&self) -> i32 {
        i32::try_from(self.request_timeout.as_millis()).unwrap_or(i32::MAX)
    }

    /// Asks one broker after the other until one has done it.
    async fn persist<T>(
        &self,
        what: &str,
        attempt: impl AsyncFn(&Client) -> Result<T, Trouble>,
    ) -> Result<T> {
        let start = Instant::now();
        for (number, server) in
            self.bootstrap_servers.iter().enumerate().cycle().skip(self.first.get())
        {
            let outcome = match self.connect(server).await {
                Ok(client) => attempt(&client).await,
                Err(trouble) => Err(trouble),
            };
            match outcome {
                Ok(done) => {
                    self.first.set(number);
                    return Ok(done);
                }
                Err(Trouble::Lasting(error)) => return Err(error.context(what.to_owned())),
                Err(Trouble::Passing(error)) if start.elapsed() > self.patience => {
                    let patience = self.patience;
                    return Err(error.context(format!("{what}, {patience:?} long")));
                }
                Err(Trouble::Passing(_)) => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
        Err(anyhow!("no broker is named"))
    }

    async fn connect(&self, server: &str) -> Result<Client, Trouble> {
        let address = resolve(server).map_err(Trouble::Lasting)?;
        Ok(Client::connect(address, self.client_config()).await?)
    }
}

/// What brokers' logs call us.
pub(super) const CLIENT_ID: &str = "tidelog-bench-verify";

async fn find_leader(client: &Client, topic: &str, partition: i32) -> Result<SocketAddr, Trouble> {
    let response = client.call(&requests::metadata(topic), METADATA_VERSION).await?;
    let topic = response.topics.first().ok_or_else(|| lasting("Metadata answers for no topic"))?;
    Trouble::of_code(topic.error_code)?;
    let found = topic.partitions.iter().find(|found| found.partition_index == partition);
    let passing = || Trouble::Passing(anyhow!(ErrorCode::LeaderNotAvailable.name()));
    let found = found.ok_or_else(passing)?;
    Trouble::of_code(found.error_code)?;
    let leader = requests::server_of(&response, found.leader_id).ok_or_else(passing)?;
    resolve(&leader).map_err(Trouble::Lasting)
}

/// An error for an error code, whether it passes or not.
pub(super) fn check_code(code: i16) -> Result<()> {
    Trouble::of_code(code).map_err(|(Trouble::Passing(error) | Trouble::Lasting(error))| error)
}

fn lasting(message: &'static str) -> Trouble {
    Trouble::Lasting(anyhow!(message))
}
