//! Where a topic's partitions are led, and how far they reach.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use kafka_protocol::{
    messages::{
        ApiVersionsRequest, CreateTopicsRequest, DeleteTopicsRequest, DescribeConfigsRequest,
    },
    protocol::StrBytes,
};
use tidelog_client::{
    AttemptError, Client, ClientConfig, ClientError, ConnectError, Leader, RetryPolicy,
    connect_any, find_leaders, is_passing, list_offsets,
};
use tidelog_types::{ErrorCode, ProducerId};

use super::{batch::templates, codec::produce_answer};
use crate::{
    args::{AcksArg, KeyDistribution, LoadArgs, Mode, PARTITIONS},
    requests::{
        self, CREATE_TOPICS_VERSION, DELETE_TOPICS_VERSION, DESCRIBE_CONFIGS_VERSION,
        INIT_PRODUCER_ID_VERSION, METADATA_VERSION, NewTopic, Place, TOPIC_RESOURCE, topic_name,
    },
    run::now_ms,
};

/// The first that tells of features.
const API_VERSIONS_VERSION: i16 = 3;
const UNKNOWN_TOPIC: i16 = 3;
/// What a broker gets to create or delete a topic.
const TOPIC_TIMEOUT_MS: i32 = 30_000;
/// How long a new topic may take until it can be written to.
const TOPIC_PATIENCE: Duration = Duration::from_secs(20);
const RETRY: RetryPolicy = RetryPolicy {
    timeout: TOPIC_PATIENCE,
    backoff: Duration::from_millis(50),
    is_interruptible: false,
};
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
    let (leaders, first_produce_ms) = match find_leaders(&client, name, None).await {
        Err(AttemptError::Code(UNKNOWN_TOPIC)) if args.mode != Mode::Consume => {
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
        Err(AttemptError::Code(UNKNOWN_TOPIC)) => {
            bail!("topic {name} does not exist; `--mode produce --keep-topic` creates and fills it")
        }
        Ok(_) | Err(AttemptError::Code(_)) => (leaders(&client, args, name).await?, None),
        Err(error) => return Err(error.into()),
    };
    let reads = args.mode == Mode::Consume || args.mode.reads_along();
    let compacted = reads && is_compacted(&client, name).await;
    Ok(Topic { name: name.to_owned(), leaders, compacted, first_produce_ms })
}

/// A broker that does not tell is taken at its strictest: then a gap is a loss.
async fn is_compacted(client: &Client, topic: &str) -> bool {
    let asked = requests::config_resource(TOPIC_RESOURCE, topic, Some(&["cleanup.policy"]));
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
    if !client.serves::<DeleteTopicsRequest>().await? {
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
    if !client.serves::<CreateTopicsRequest>().await? {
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

/// The leaders of all partitions of a topic that is there or on its way; brokers hear of it one by
/// one.
async fn leaders(client: &Client, args: &LoadArgs, topic: &str) -> Result<Vec<Leader>> {
    let has_code = |error: &AttemptError| matches!(error, AttemptError::Code(_));
    let leaders = match RETRY.run(has_code, async || find_leaders(client, topic, None).await).await
    {
        Err(AttemptError::Code(code)) => {
            bail!("topic {topic} has not all its leaders: {}", name_of(code))
        }
        found => found?,
    };
    ensure!(!leaders.is_empty(), "the topic has no partitions");
    check_shape(args, topic, &leaders).map(|()| leaders)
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
    let retries = RETRY.start();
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
        if answer.error_code == 0 {
            break;
        }
        let name = name_of(answer.error_code);
        retries.backoff(anyhow!("topic {topic} was created and takes no record: {name}")).await?;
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
    let config = ClientConfig::default();
    let is_retriable = |error: &_| matches!(error, AttemptError::Code(code) if is_passing(*code));
    let attempt = async || list_offsets(leaders, topic, place, &config).await;
    let offsets = match RETRY.run(is_retriable, attempt).await {
        Err(AttemptError::Code(code)) => bail!("ListOffsets answers {}", name_of(code)),
        found => found?,
    };
    ensure!(offsets.len() == leaders.len(), "ListOffsets leaves partitions out");
    Ok(offsets)
}

/// Kafka's name of an error code, or its number.
fn name_of(code: i16) -> String {
    ErrorCode::from_wire(code).map_or_else(|| format!("error {code}"), ErrorCode::name)
}
