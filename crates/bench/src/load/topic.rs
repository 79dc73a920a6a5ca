//! Where a topic's partitions are led, and how far they reach.

use std::{
    collections::BTreeMap,
    net::{SocketAddr, ToSocketAddrs},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use kafka_protocol::{
    messages::{
        ApiVersionsRequest, CreateTopicsRequest, DeleteTopicsRequest, DescribeConfigsRequest,
        describe_configs_request::DescribeConfigsResource,
    },
    protocol::{Request, StrBytes},
};
use tidelog_client::{Client, ClientConfig, ClientError, ConnectError, connect_any};
use tidelog_types::{ErrorCode, ProducerId};

use crate::{
    args::{AcksArg, KeyDistribution, LoadArgs, Mode, PARTITIONS},
    load::{batch::templates, codec::produce_answer},
    requests::{
        self, CREATE_TOPICS_VERSION, DELETE_TOPICS_VERSION, INIT_PRODUCER_ID_VERSION,
        LIST_OFFSETS_VERSION, METADATA_VERSION, NewTopic, Place, topic_name,
    },
    run::now_ms,
};

/// The first that tells of features.
const API_VERSIONS_VERSION: i16 = 3;
pub(crate) const DESCRIBE_CONFIGS_VERSION: i16 = 1;
/// What DescribeConfigs calls a topic.
pub(crate) const TOPIC_RESOURCE: i8 = 2;
const UNKNOWN_TOPIC: i16 = 3;
/// What a broker gets to create or delete a topic.
const TOPIC_TIMEOUT_MS: i32 = 30_000;
/// How long a new topic may take until it can be written to.
const TOPIC_PATIENCE: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long the high watermark may take to reach what was acknowledged before it was replicated.
pub(crate) const SETTLE_TIME: Duration = Duration::from_secs(3);

/// A topic that is there.
#[derive(Debug, Clone)]
pub(crate) struct Topic {
    pub name: String,
    pub leaders: Vec<Leader>,
    /// Whether compaction leaves gaps between its records.
    pub compacted: bool,
    /// From asking for it to its first acknowledged record, if it was created.
    pub first_produce_ms: Option<f64>,
}

/// One partition's leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Leader {
    pub partition: i32,
    pub address: SocketAddr,
    pub replicas: usize,
}

/// Connects to the first broker of the list that answers.
pub(crate) async fn connect(servers: &[String]) -> Result<Client> {
    let nobody = || format!("no broker answers at {} (--bootstrap-servers)", servers.join(", "));
    let connected = connect_any(servers, &ClientConfig::default()).await;
    let reason = |error| match error {
        ConnectError::Unreachable { source, .. } => anyhow::Error::new(source),
        other => other.into(),
    };
    connected.map_err(reason).with_context(nobody)
}

/// What the brokers have agreed on; nothing where they do not tell.
pub(crate) async fn features(servers: &[String]) -> Result<BTreeMap<String, i16>> {
    let client = connect(servers).await?;
    let request = ApiVersionsRequest::default()
        .with_client_software_name(StrBytes::from_static_str("tidelog-bench"))
        .with_client_software_version(StrBytes::from_static_str(env!("CARGO_PKG_VERSION")));
    let features = match client.call(&request, API_VERSIONS_VERSION).await {
        Ok(told) => told.finalized_features,
        Err(ClientError::Undecodable { .. }) => Vec::new(), // in an older version
        Err(error) => return Err(error.into()),
    };
    Ok(features.iter().map(|of| (of.name.to_string(), of.max_version_level)).collect())
}

/// Finds a topic or, unless it is to be read, creates a missing one and sees it work.
pub(crate) async fn open_topic(args: &LoadArgs, name: &str) -> Result<Topic> {
    let client = connect(&args.bootstrap_servers).await?;
    let (leaders, first_produce_ms) = match try_leaders(&client, name).await? {
        Err(UNKNOWN_TOPIC) if args.mode != Mode::Consume => {
            let start = Instant::now();
            create_topic(&client, args, name).await?;
            let leaders = match first_record(&client, args, name).await {
                Ok(leaders) => leaders,
                Err(error) => {
                    // The reason is worth more than that the topic may have stayed.
                    let _ = delete_topic(args, name).await;
                    return Err(error);
                }
            };
            (leaders, Some(start.elapsed().as_secs_f64() * 1000.0))
        }
        Err(UNKNOWN_TOPIC) => {
            bail!("topic {name} does not exist; `--mode produce --keep-topic` creates and fills it")
        }
        _ => (leaders(&client, args, name).await?, None),
    };
    let reads = args.mode == Mode::Consume || args.mode.reads_along();
    let compacted = reads && is_compacted(&client, name).await;
    Ok(Topic { name: name.to_owned(), leaders, compacted, first_produce_ms })
}

/// A broker that does not tell is taken at its strictest: then a gap is a loss.
async fn is_compacted(client: &Client, topic: &str) -> bool {
    let policy = StrBytes::from_static_str("cleanup.policy");
    let asked = DescribeConfigsResource::default()
        .with_resource_type(TOPIC_RESOURCE)
        .with_resource_name(StrBytes::from_string(topic.to_owned()))
        .with_configuration_keys(Some(vec![policy]));
    let request = DescribeConfigsRequest::default().with_resources(vec![asked]);
    let Ok(response) = client.call(&request, DESCRIBE_CONFIGS_VERSION).await else { return false };
    let mut configs = response.results.iter().flat_map(|topic| &topic.configs);
    configs.any(|config| config.value.as_ref().is_some_and(|policy| policy.contains("compact")))
}

/// Waits until a new topic has its leaders and one of them has taken a record.
async fn first_record(client: &Client, args: &LoadArgs, topic: &str) -> Result<Vec<Leader>> {
    let leaders = leaders(client, args, topic).await?;
    first_produce(args, topic, leaders[0]).await?;
    Ok(leaders)
}

/// Ids of as many idempotent producers.
pub(crate) async fn producer_ids(args: &LoadArgs, count: usize) -> Result<Vec<ProducerId>> {
    let client = connect(&args.bootstrap_servers).await?;
    let mut ids = Vec::with_capacity(count);
    for _ in 0..count {
        let request = requests::init_producer_id(None, i32::MAX);
        let response = client.call(&request, INIT_PRODUCER_ID_VERSION).await?;
        let code = response.error_code;
        ensure!(code == 0, "--idempotent: InitProducerId answers {}", name_of(code));
        ids.push(ProducerId(response.producer_id.0));
    }
    Ok(ids)
}

/// Deletes a topic that [`open_topic`] created, where the broker can.
pub(crate) async fn delete_topic(args: &LoadArgs, name: &str) -> Result<()> {
    let client = connect(&args.bootstrap_servers).await?;
    if !serves::<DeleteTopicsRequest>(&client).await? {
        return Ok(());
    }
    let request = requests::delete_topic(name, TOPIC_TIMEOUT_MS);
    let response = client.call(&request, DELETE_TOPICS_VERSION).await?;
    let topic = response.responses.first().context("DeleteTopics answered for no topic")?;
    let code = topic.error_code;
    ensure!(code == 0, "cannot delete topic {name}, which was created here: {}", name_of(code));
    Ok(())
}

async fn create_topic(client: &Client, args: &LoadArgs, name: &str) -> Result<()> {
    if !serves::<CreateTopicsRequest>(client).await? {
        // Such as librdkafka's mock broker: it makes what somebody asks for.
        let request = requests::metadata(name).with_allow_auto_topic_creation(true);
        client.call(&request, METADATA_VERSION).await?;
        return Ok(());
    }
    let new = NewTopic {
        name,
        partitions: args.partitions.unwrap_or(PARTITIONS),
        replication_factor: args.replication_factor,
        configs: &[],
    };
    let request = requests::create_topic(&new, TOPIC_TIMEOUT_MS);
    let response = client.call(&request, CREATE_TOPICS_VERSION).await?;
    let topic = response.topics.first().context("CreateTopics answered for no topic")?;
    let why = topic.error_message.as_ref().map_or("", StrBytes::as_str);
    let code = topic.error_code;
    ensure!(code == 0, "cannot create topic {name}: {} {why}", name_of(code));
    Ok(())
}

/// Whether the broker knows a request at all.
pub(crate) async fn serves<R: Request>(client: &Client) -> Result<bool> {
    Ok(client.served_versions().await?.range(R::KEY).is_some())
}

/// The leaders of all partitions of a topic that is there or on its way; brokers hear of it one by
/// one.
async fn leaders(client: &Client, args: &LoadArgs, topic: &str) -> Result<Vec<Leader>> {
    let start = Instant::now();
    loop {
        match try_leaders(client, topic).await? {
            Ok(leaders) => return check_shape(args, topic, &leaders).map(|()| leaders),
            Err(code) if start.elapsed() > TOPIC_PATIENCE => {
                bail!("topic {topic} has not all its leaders: {}", name_of(code))
            }
            Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
        }
    }
}

/// Refuses a topic that is not as the flags want it: its report would mislead.
fn check_shape(args: &LoadArgs, name: &str, leaders: &[Leader]) -> Result<()> {
    let asked = args.partitions.map(|asked| ("--partitions", i64::from(asked), leaders.len()));
    let replicas = (args.replication_factor != -1)
        .then(|| ("--replication-factor", i64::from(args.replication_factor), leaders[0].replicas));
    for (flag, asked, there) in asked.into_iter().chain(replicas) {
        ensure!(
            i64::try_from(there)? == asked,
            "{flag} {asked}: topic {name} is there and has {there}; leave the flag out, or name \
             another topic",
        );
    }
    Ok(())
}

/// Writes one batch to one partition; tries again until its leader takes it.
async fn first_produce(args: &LoadArgs, topic: &str, leader: Leader) -> Result<()> {
    let start = Instant::now();
    let client = Client::connect(leader.address, ClientConfig::default()).await?;
    let args = LoadArgs {
        acks: AcksArg::All,
        batch_records: 1,
        key_distribution: KeyDistribution::None,
        ..args.clone()
    };
    let template = templates(&args, &topic_name(topic), &[leader.partition])?.remove(0);
    for correlation_id in 0.. {
        let frame = template.stamp(correlation_id, now_ms(), None).concat().into();
        let answer = produce_answer(&client.exchange(frame, correlation_id).await?)?;
        match answer.error_code {
            0 => break,
            code if start.elapsed() > TOPIC_PATIENCE => {
                bail!("topic {topic} was created and takes no record: {}", name_of(code))
            }
            _ => tokio::time::sleep(RETRY_PAUSE).await,
        }
    }
    Ok(())
}

/// The offset at one end of each partition. The leaders of a fresh topic may not know yet that they
/// are, so they are asked again.
pub(crate) async fn offsets(
    leaders: &[Leader],
    topic: &str,
    place: Place,
) -> Result<BTreeMap<i32, i64>> {
    let start = Instant::now();
    loop {
        match try_offsets(leaders, topic, place).await? {
            Ok(offsets) => return Ok(offsets),
            Err(code) => {
                let passing = ErrorCode::from_wire(code).is_some_and(ErrorCode::is_retriable);
                let patient = passing && start.elapsed() < TOPIC_PATIENCE;
                ensure!(patient, "ListOffsets answers {}", name_of(code));
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// The offsets, or the first error code.
async fn try_offsets(
    leaders: &[Leader],
    topic: &str,
    place: Place,
) -> Result<Result<BTreeMap<i32, i64>, i16>> {
    let mut offsets = BTreeMap::new();
    let mut by_address: BTreeMap<SocketAddr, Vec<i32>> = BTreeMap::new();
    for leader in leaders {
        by_address.entry(leader.address).or_default().push(leader.partition);
    }
    for (address, partitions) in by_address {
        let client = Client::connect(address, ClientConfig::default()).await?;
        let request = requests::list_offsets(topic_name(topic), partitions, place);
        let response = client.call(&request, LIST_OFFSETS_VERSION).await?;
        for partition in response.topics.iter().flat_map(|topic| &topic.partitions) {
            if partition.error_code != 0 {
                return Ok(Err(partition.error_code));
            }
            offsets.insert(partition.partition_index, partition.offset);
        }
    }
    ensure!(offsets.len() == leaders.len(), "ListOffsets leaves partitions out");
    Ok(Ok(offsets))
}

/// Kafka's name of an error code, or its number.
pub(crate) fn name_of(code: i16) -> String {
    ErrorCode::from_wire(code).map_or_else(|| format!("error {code}"), ErrorCode::name)
}

pub(crate) fn resolve(server: &str) -> Result<SocketAddr> {
    let unresolved = || format!("{server} is no address of a broker (host:port)");
    let mut addresses = server.to_socket_addrs().with_context(unresolved)?;
    addresses.next().with_context(unresolved)
}

/// The leaders, or the error code that says why they are not all there yet.
async fn try_leaders(client: &Client, topic: &str) -> Result<Result<Vec<Leader>, i16>> {
    let response = client.call(&requests::metadata(topic), METADATA_VERSION).await?;
    let mut brokers = BTreeMap::new();
    for broker in &response.brokers {
        brokers.insert(broker.node_id, resolve(&format!("{}:{}", broker.host, broker.port))?);
    }
    let topic = response.topics.first().context("Metadata answered for no topic")?;
    if topic.error_code != 0 {
        return Ok(Err(topic.error_code));
    }
    let mut leaders = Vec::new();
    for partition in &topic.partitions {
        match brokers.get(&partition.leader_id) {
            Some(&address) if partition.error_code == 0 => {
                let (partition, replicas) =
                    (partition.partition_index, partition.replica_nodes.len());
                leaders.push(Leader { partition, address, replicas });
            }
            _ => return Ok(Err(ErrorCode::LeaderNotAvailable.code())),
        }
    }
    leaders.sort_by_key(|leader| leader.partition);
    ensure!(!leaders.is_empty(), "the topic has no partitions");
    Ok(Ok(leaders))
}
