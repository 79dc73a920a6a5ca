//! Creates and deletes the benchmark topics, and looks up their partition leaders and offsets.

use std::{
    collections::BTreeMap,
    sync::Arc,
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
    AttemptError, Client, ClientError, ConnectError, Leader, RetryPolicy, check_code, connect_any,
    explain_code, find_leaders, is_authorization_code, is_retriable_code,
};
use tidelog_types::ProducerId;

use super::{
    produce_request::ProduceRequest, produce_template::single_record,
    response_parser::parse_produce_response, topic_set::TopicSet,
};
use crate::{
    args::{AcksArg, LoadArgs, Mode, PARTITIONS},
    request_builders::{
        self, CREATE_TOPICS_VERSION, DELETE_TOPICS_VERSION, DESCRIBE_CONFIGS_VERSION,
        INIT_PRODUCER_ID_VERSION, LIST_OFFSETS_VERSION, METADATA_VERSION, NewTopic, OffsetSpec,
        TOPIC_RESOURCE,
    },
};

/// The first ApiVersions version whose response includes feature levels.
const API_VERSIONS_VERSION: i16 = 3;
const UNKNOWN_TOPIC: i16 = 3;
/// The timeout of CreateTopics and DeleteTopics requests.
const TOPIC_TIMEOUT_MS: i32 = 30_000;
/// The maximum time to wait for a new topic to become writable.
const TOPIC_READY_TIMEOUT: Duration = Duration::from_secs(20);
/// The additional time for each partition. Apache Kafka creates their files one after the other.
const PARTITION_READY_TIMEOUT: Duration = Duration::from_millis(20);
pub(super) const RETRY: RetryPolicy = RetryPolicy {
    timeout: TOPIC_READY_TIMEOUT,
    backoff: Duration::from_millis(50),
    is_interruptible: false,
};
/// The maximum time to wait for the high watermark to cover records that were acknowledged before
/// they were replicated.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// A run's existing topics and their partition leaders.
#[derive(Debug, Clone)]
pub(crate) struct Topics {
    pub set: Arc<TopicSet>,
    /// The leaders of all partitions, indexed and identified by their numbers in `set`.
    pub leaders: Vec<Leader>,
    /// Whether a topic is compacted, so that its offsets may have gaps.
    pub compacted: bool,
    /// The time from requesting the first topic's creation to the first acknowledged record. `None`
    /// if all topics already existed.
    pub first_produce_ms: Option<f64>,
}

/// Connects to the first reachable bootstrap server.
pub(crate) async fn connect(args: &LoadArgs) -> Result<Client> {
    let servers = &args.bootstrap_servers;
    let unreachable =
        || format!("no broker responds at {} (--bootstrap-servers)", servers.join(", "));
    let connected = connect_any(servers, &args.client_config()).await;
    connected.map_err(|error| match error {
        ConnectError::Handshake { source: source @ ClientError::Security(_), .. } => source.into(),
        ConnectError::Unreachable { source, .. } => anyhow!(source).context(unreachable()),
        other => anyhow!(other).context(unreachable()),
    })
}

/// Returns the cluster's finalized feature levels, or an empty map if the broker does not report
/// them.
pub(crate) async fn features(client: &Client) -> Result<BTreeMap<String, i16>, ClientError> {
    let request = ApiVersionsRequest::default()
        .with_client_software_name(StrBytes::from_static_str("tidelog-bench"))
        .with_client_software_version(StrBytes::from_static_str(env!("CARGO_PKG_VERSION")));
    let features = match client.call(&request, API_VERSIONS_VERSION).await {
        Ok(response) => response.finalized_features,
        // the broker has only an older ApiVersions
        Err(ClientError::Undecodable { .. }) => Vec::new(),
        Err(error) => return Err(error),
    };
    Ok(features.iter().map(|of| (of.name.to_string(), of.max_version_level)).collect())
}

/// Looks up topics. Unless the run only consumes, creates the missing ones, adds their names to
/// `created` even if it fails later, and waits until the last one accepts a record.
pub(crate) async fn open_topics(
    args: &LoadArgs,
    names: &[String],
    created: &mut Vec<String>,
) -> Result<Topics> {
    let client = connect(args).await?;
    let mut start = None;
    for name in names {
        if is_missing(&client, args, name).await? {
            start.get_or_insert_with(Instant::now);
            create_topic(&client, args, name).await?;
            created.push(name.clone());
        }
    }
    let (set, leaders) = numbered_leaders(&client, args, names).await?;
    if let Some(last) = created.last() {
        let number = set.number(last.as_bytes(), 0)?;
        first_produce(args, &set, &leaders[number as usize]).await?;
    }
    let first_produce_ms = start.map(|start| start.elapsed().as_secs_f64() * 1000.0);
    let mut compacted = false;
    if args.mode == Mode::Consume || args.mode.consumes_concurrently() {
        for name in names {
            compacted = compacted || is_compacted(&client, name).await;
        }
    }
    Ok(Topics { set: Arc::new(set), leaders, compacted, first_produce_ms })
}

async fn is_missing(client: &Client, args: &LoadArgs, name: &str) -> Result<bool> {
    match find_leaders(client, name, None).await {
        Err(AttemptError::Code(UNKNOWN_TOPIC)) if args.mode == Mode::Consume => {
            bail!("topic {name} does not exist; `--mode produce --keep-topic` creates and fills it")
        }
        Err(AttemptError::Code(UNKNOWN_TOPIC)) => Ok(true),
        Ok(_) | Err(AttemptError::Code(_)) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Numbers the partitions of all topics, and returns their leaders in that order.
async fn numbered_leaders(
    client: &Client,
    args: &LoadArgs,
    names: &[String],
) -> Result<(TopicSet, Vec<Leader>)> {
    let (mut all, mut per_topic) = (Vec::new(), None);
    for name in names {
        let leaders = leaders(client, args, name).await?;
        let (count, expected) = (leaders.len(), *per_topic.get_or_insert(leaders.len()));
        ensure!(
            count == expected,
            "topic {name} has {count} partitions and {} has {expected}, but all topics need the \
             same number; name other topics",
            names[0],
        );
        all.extend(leaders);
    }
    all.iter_mut().zip(0..).for_each(|(leader, number)| leader.partition = number);
    Ok((TopicSet::new(names, i32::try_from(all.len() / names.len())?), all))
}

/// Returns the policy for requests that fail until the run's new partitions are ready.
fn retry_until_ready(args: &LoadArgs) -> RetryPolicy {
    let partitions = args.partitions.unwrap_or(PARTITIONS).unsigned_abs();
    let partitions = partitions.saturating_mul(args.topics as u32);
    RetryPolicy { timeout: TOPIC_READY_TIMEOUT + PARTITION_READY_TIMEOUT * partitions, ..RETRY }
}

/// Returns whether the topic is compacted. Returns false if the broker does not report the policy,
/// so that offset gaps count as data loss.
async fn is_compacted(client: &Client, topic: &str) -> bool {
    let resource =
        request_builders::config_resource(TOPIC_RESOURCE, topic, Some(&["cleanup.policy"]));
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
    let Ok(response) = client.call(&request, DESCRIBE_CONFIGS_VERSION).await else { return false };
    let mut configs = response.results.iter().flat_map(|topic| &topic.configs);
    configs.any(|config| config.value.as_ref().is_some_and(|policy| policy.contains("compact")))
}

/// Allocates `count` producer ids for idempotent producers.
pub(crate) async fn producer_ids(args: &LoadArgs, count: usize) -> Result<Vec<ProducerId>> {
    let client = connect(args).await?;
    let mut ids = Vec::with_capacity(count);
    for _ in 0..count {
        let request = request_builders::init_producer_id(None, i32::MAX);
        // A new Kafka broker first has to get a block of ids from the controller.
        let attempt = async || {
            let response = client.call(&request, INIT_PRODUCER_ID_VERSION).await?;
            check_code(response.error_code).map(|()| ProducerId(response.producer_id.0))
        };
        let id = RETRY.run(has_retriable_code, attempt).await;
        ids.push(id.context("--idempotent: InitProducerId failed")?);
    }
    Ok(ids)
}

/// Deletes the topics that [`open_topics`] created. Returns a problem for those that remain.
pub(crate) async fn delete_topics(args: &LoadArgs, names: &[String]) -> Option<String> {
    let mut remaining = names;
    let deleting = async {
        let client = connect(args).await?;
        while let [name, rest @ ..] = remaining {
            delete_topic(&client, name).await?;
            remaining = rest;
        }
        anyhow::Ok(())
    };
    let error = deleting.await.err()?;
    Some(match remaining {
        [] => return None,
        [name] => format!("topic {name} is left behind: {error:#}"),
        [first, .., last] => format!("topics {first} to {last} are left behind: {error:#}"),
    })
}

/// Deletes a topic, if the broker supports DeleteTopics.
async fn delete_topic(client: &Client, name: &str) -> Result<()> {
    if !client.serves::<DeleteTopicsRequest>().await? {
        return Ok(());
    }
    let request = request_builders::delete_topic(name, TOPIC_TIMEOUT_MS);
    let response = client.call(&request, DELETE_TOPICS_VERSION).await?;
    let topic = response.responses.first().context("the DeleteTopics response has no topic")?;
    let code = topic.error_code;
    ensure!(
        code == 0,
        "cannot delete topic {name}, which this run created: {}",
        explain_code(code)
    );
    Ok(())
}

async fn create_topic(client: &Client, args: &LoadArgs, name: &str) -> Result<()> {
    if !client.serves::<CreateTopicsRequest>().await? {
        // Brokers without CreateTopics, such as librdkafka's mock broker, auto-create topics on a
        // Metadata request.
        let request = request_builders::metadata(name).with_allow_auto_topic_creation(true);
        client.call(&request, METADATA_VERSION).await?;
        return Ok(());
    }
    let new = NewTopic {
        name,
        partitions: args.partitions.unwrap_or(PARTITIONS),
        replication_factor: args.replication_factor,
        configs: &[],
    };
    let request = request_builders::create_topic(&new, TOPIC_TIMEOUT_MS);
    let response = client.call(&request, CREATE_TOPICS_VERSION).await?;
    let topic = response.topics.first().context("the CreateTopics response has no topic")?;
    let why = topic.error_message.as_ref().map_or("", StrBytes::as_str);
    let code = topic.error_code;
    ensure!(code == 0, "cannot create topic {name}: {} {why}", explain_code(code));
    Ok(())
}

/// Returns the leaders of all partitions of a topic. Retries, because a new topic's metadata
/// reaches the brokers one by one.
async fn leaders(client: &Client, args: &LoadArgs, topic: &str) -> Result<Vec<Leader>> {
    let may_pass =
        |error: &AttemptError| matches!(error, AttemptError::Code(_)) && !error.is_refusal();
    let attempt = async || find_leaders(client, topic, None).await;
    let leaders = match retry_until_ready(args).run(may_pass, attempt).await {
        Err(error) if error.is_refusal() => bail!("topic {topic}: {error}"),
        Err(AttemptError::Code(code)) => {
            bail!("topic {topic} has partitions without a leader: {}", explain_code(code))
        }
        found => found?,
    };
    ensure!(!leaders.is_empty(), "the topic has no partitions");
    check_shape(args, topic, &leaders).map(|()| leaders)
}

/// Rejects a topic whose partition count or replication factor differs from the flags, because the
/// report would be misleading.
fn check_shape(args: &LoadArgs, name: &str, leaders: &[Leader]) -> Result<()> {
    let requested =
        args.partitions.map(|requested| ("--partitions", i64::from(requested), leaders.len()));
    let replicas = (args.replication_factor != -1)
        .then(|| ("--replication-factor", i64::from(args.replication_factor), leaders[0].replicas));
    for (flag, requested, actual) in requested.into_iter().chain(replicas) {
        ensure!(
            i64::try_from(actual)? == requested,
            "{flag} {requested}: topic {name} exists and has {actual}; leave the flag out, or \
             name another topic",
        );
    }
    Ok(())
}

/// Writes one batch to one partition, and retries until the leader accepts it.
async fn first_produce(args: &LoadArgs, topics: &TopicSet, leader: &Leader) -> Result<()> {
    let retries = retry_until_ready(args).start();
    let client = Client::connect(&leader.address, &args.client_config()).await?;
    let args = LoadArgs { acks: AcksArg::All, ..args.clone() };
    let template = single_record(&args, leader.partition);
    let batches = [(&template, &template.variants[0])];
    let request = ProduceRequest { args: &args, topics, batches: &batches };
    for correlation_id in 0.. {
        let (mut frame, mut code) = (Vec::new(), None);
        request.encode(correlation_id, |_| None, |piece| frame.extend_from_slice(&piece));
        parse_produce_response(&client.exchange(frame.into(), correlation_id).await?, |result| {
            code = Some(result.error_code);
            Ok(())
        })?;
        let code = code.context("the Produce response has no partition")?;
        if code == 0 {
            break;
        }
        let (topic, name) = (topics.locate(leader.partition).0.as_str(), explain_code(code));
        let error = anyhow!("topic {topic} was created, but producing to it fails: {name}");
        if is_authorization_code(code) {
            return Err(error);
        }
        retries.backoff(error).await?;
    }
    Ok(())
}

/// Returns the start or end offset of each partition. Retries, because the brokers may not yet know
/// that they lead a new topic's partitions.
pub(crate) async fn offsets(
    args: &LoadArgs,
    topics: &Topics,
    spec: OffsetSpec,
) -> Result<BTreeMap<i32, i64>> {
    let mut by_broker: BTreeMap<&str, Vec<i32>> = BTreeMap::new();
    for leader in &topics.leaders {
        by_broker.entry(&leader.address).or_default().push(leader.partition);
    }
    let mut offsets = BTreeMap::new();
    for (address, partitions) in by_broker {
        let client = Client::connect(address, &args.client_config()).await?;
        let request = topics.set.list_offsets(&partitions, spec);
        let attempt = async || {
            let topics = client.call(&request, LIST_OFFSETS_VERSION).await?.topics;
            let mut results = topics.iter().flat_map(|topic| &topic.partitions);
            results.try_for_each(|result| check_code(result.error_code))?;
            Ok(topics)
        };
        let listed = match retry_until_ready(args).run(has_retriable_code, attempt).await {
            Err(AttemptError::Code(code)) => {
                bail!("ListOffsets failed with {}", explain_code(code))
            }
            listed => listed?,
        };
        for topic in &listed {
            for result in &topic.partitions {
                let number = topics.set.number(topic.name.as_bytes(), result.partition_index)?;
                offsets.insert(number, result.offset);
            }
        }
    }
    ensure!(
        offsets.len() == topics.leaders.len(),
        "the ListOffsets response omits requested partitions"
    );
    Ok(offsets)
}

fn has_retriable_code(error: &AttemptError) -> bool {
    matches!(error, AttemptError::Code(code) if is_retriable_code(*code))
}
