//! Creates and deletes the benchmark topic, and looks up its partition leaders and offsets.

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
    AttemptError, Client, ClientError, ConnectError, Leader, RetryPolicy, connect_any,
    explain_code, find_leaders, is_authorization_code, is_retriable_code, list_offsets,
};
use tidelog_types::ProducerId;

use super::{produce_template::templates, response_parser::parse_produce_response};
use crate::{
    args::{AcksArg, KeyDistribution, LoadArgs, Mode, PARTITIONS},
    request_builders::{
        self, CREATE_TOPICS_VERSION, DELETE_TOPICS_VERSION, DESCRIBE_CONFIGS_VERSION,
        INIT_PRODUCER_ID_VERSION, METADATA_VERSION, NewTopic, OffsetSpec, TOPIC_RESOURCE,
        topic_name,
    },
    run::now_ms,
};

/// The first ApiVersions version whose response includes feature levels.
const API_VERSIONS_VERSION: i16 = 3;
const UNKNOWN_TOPIC: i16 = 3;
/// The timeout of CreateTopics and DeleteTopics requests.
const TOPIC_TIMEOUT_MS: i32 = 30_000;
/// The maximum time to wait for a new topic to become writable.
const TOPIC_READY_TIMEOUT: Duration = Duration::from_secs(20);
pub(super) const RETRY: RetryPolicy = RetryPolicy {
    timeout: TOPIC_READY_TIMEOUT,
    backoff: Duration::from_millis(50),
    is_interruptible: false,
};
/// The maximum time to wait for the high watermark to cover records that were acknowledged before
/// they were replicated.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// An existing topic and its partition leaders.
#[derive(Debug, Clone)]
pub(crate) struct Topic {
    pub name: String,
    pub leaders: Vec<Leader>,
    /// Whether the topic is compacted, so that its offsets may have gaps.
    pub compacted: bool,
    /// The time from requesting the topic's creation to its first acknowledged record. `None` if
    /// the topic already existed.
    pub first_produce_ms: Option<f64>,
}

/// Connects to the first reachable bootstrap server.
pub(crate) async fn connect(args: &LoadArgs) -> Result<Client> {
    let servers = &args.bootstrap_servers;
    let unreachable =
        || format!("no broker answers at {} (--bootstrap-servers)", servers.join(", "));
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

/// Looks up a topic. Unless the run only consumes, creates a missing topic and waits until it
/// accepts a record.
pub(crate) async fn open_topic(args: &LoadArgs, name: &str) -> Result<Topic> {
    let client = connect(args).await?;
    let (leaders, first_produce_ms) = match find_leaders(&client, name, None).await {
        Err(AttemptError::Code(UNKNOWN_TOPIC)) if args.mode != Mode::Consume => {
            let start = Instant::now();
            create_topic(&client, args, name).await?;
            let leaders = match wait_until_writable(&client, args, name).await {
                Ok(leaders) => leaders,
                Err(error) => {
                    // Best-effort cleanup: the original error matters more than a leftover topic.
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
    let reads = args.mode == Mode::Consume || args.mode.consumes_concurrently();
    let compacted = reads && is_compacted(&client, name).await;
    Ok(Topic { name: name.to_owned(), leaders, compacted, first_produce_ms })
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

/// Waits until all partitions of a new topic have leaders and the first one has accepted a record.
async fn wait_until_writable(client: &Client, args: &LoadArgs, topic: &str) -> Result<Vec<Leader>> {
    let leaders = leaders(client, args, topic).await?;
    first_produce(args, topic, &leaders[0]).await?;
    Ok(leaders)
}

/// Allocates `count` producer ids for idempotent producers.
pub(crate) async fn producer_ids(args: &LoadArgs, count: usize) -> Result<Vec<ProducerId>> {
    let client = connect(args).await?;
    let mut ids = Vec::with_capacity(count);
    for _ in 0..count {
        let request = request_builders::init_producer_id(None, i32::MAX);
        let response = client.call(&request, INIT_PRODUCER_ID_VERSION).await?;
        let code = response.error_code;
        ensure!(code == 0, "--idempotent: InitProducerId answers {}", explain_code(code));
        ids.push(ProducerId(response.producer_id.0));
    }
    Ok(ids)
}

/// Deletes a topic that [`open_topic`] created, if the broker supports DeleteTopics.
pub(crate) async fn delete_topic(args: &LoadArgs, name: &str) -> Result<()> {
    let client = connect(args).await?;
    if !client.serves::<DeleteTopicsRequest>().await? {
        return Ok(());
    }
    let request = request_builders::delete_topic(name, TOPIC_TIMEOUT_MS);
    let response = client.call(&request, DELETE_TOPICS_VERSION).await?;
    let topic = response.responses.first().context("DeleteTopics answered for no topic")?;
    let code = topic.error_code;
    ensure!(
        code == 0,
        "cannot delete topic {name}, which was created here: {}",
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
    let topic = response.topics.first().context("CreateTopics answered for no topic")?;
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
    let leaders = match RETRY.run(may_pass, async || find_leaders(client, topic, None).await).await
    {
        Err(error) if error.is_refusal() => bail!("topic {topic}: {error}"),
        Err(AttemptError::Code(code)) => {
            bail!("topic {topic} has not all its leaders: {}", explain_code(code))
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
            "{flag} {requested}: topic {name} is there and has {actual}; leave the flag out, or \
             name another topic",
        );
    }
    Ok(())
}

/// Writes one batch to one partition, and retries until the leader accepts it.
async fn first_produce(args: &LoadArgs, topic: &str, leader: &Leader) -> Result<()> {
    let retries = RETRY.start();
    let client = Client::connect(&leader.address, &args.client_config()).await?;
    let args = LoadArgs {
        acks: AcksArg::All,
        batch_records: 1,
        key_distribution: KeyDistribution::None,
        ..args.clone()
    };
    let template = templates(&args, &topic_name(topic), &[leader.partition])?.remove(0);
    for correlation_id in 0.. {
        let frame = template.stamp(correlation_id, now_ms(), None).concat().into();
        let response = parse_produce_response(&client.exchange(frame, correlation_id).await?)?;
        if response.error_code == 0 {
            break;
        }
        let name = explain_code(response.error_code);
        let error = anyhow!("topic {topic} was created and takes no record: {name}");
        if is_authorization_code(response.error_code) {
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
    Topic { name, leaders, .. }: &Topic,
    spec: OffsetSpec,
) -> Result<BTreeMap<i32, i64>> {
    let config = args.client_config();
    let should_retry =
        |error: &_| matches!(error, AttemptError::Code(code) if is_retriable_code(*code));
    let attempt = async || list_offsets(leaders, name, spec, &config).await;
    let offsets = match RETRY.run(should_retry, attempt).await {
        Err(AttemptError::Code(code)) => bail!("ListOffsets answers {}", explain_code(code)),
        found => found?,
    };
    ensure!(offsets.len() == leaders.len(), "ListOffsets leaves partitions out");
    Ok(offsets)
}
