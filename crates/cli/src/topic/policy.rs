//! `tidelog topic policy`: shows and changes the rules for topics, and lists their violations.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use clap::{Args, Subcommand};
use kafka_protocol::messages::{
    BrokerId, DescribeConfigsRequest, describe_configs_response::DescribeConfigsResult,
};
use serde::Serialize;
use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    config::{
        requests::{self, Mode, Resource},
        settings::{Change, Origin},
    },
    offset_lookup::Partition,
    reassignment::{self, requests::check, snapshot::RunningMove},
    text::{NONE, count},
    topic::{ListedTopic, listed, schemas_topic::SchemasTopic},
};
use tidelog_client::{
    Client, Cluster,
    request_builders::{
        BROKER_RESOURCE, DESCRIBE_CONFIGS_VERSION, TOPIC_RESOURCE, config_resource,
    },
};
use tidelog_security::text_file;
use tidelog_types::{
    ErrorCode, TopicSettings,
    topic_policy::{TOPIC_POLICY, TopicFacts, TopicPolicy, Violation},
};

use crate::{
    cluster_connection,
    common_args::{BrokerArgs, Output},
    connection_flags::for_this_cluster,
    output::{self, Align},
    prompt::ChangeArgs,
    security_level,
};

const TOPICS_PER_REQUEST: usize = 200;

const SET_EXAMPLE: &str = r"For each key, the longest prefix that has a rule decides. Example file:
  [*]
  name = [a-z]+\..+
  partitions = 1..50
  replicas = 3..
  cleanup.policy = delete|compact
  unclean.leader.election.enable = false

  [payments.]
  partitions = any";

/// The subcommands of `tidelog topic policy`.
#[derive(Debug, Subcommand)]
pub enum PolicyCommand {
    /// Prints the policy
    Show(BrokerArgs),
    /// Replaces the policy, after a preview of the changed rules and the topics that violate it
    #[command(after_help = SET_EXAMPLE)]
    Set(SetArgs),
    /// Removes the policy
    Unset(UnsetArgs),
    /// Lists the topics that violate the policy; exits with 5 if there are any
    Check(CheckArgs),
}

/// Arguments of `tidelog topic policy set`.
#[derive(Debug, Args)]
pub struct SetArgs {
    /// The file with the rules
    file: PathBuf,
    #[command(flatten)]
    change: ChangeArgs,
    #[command(flatten)]
    brokers: BrokerArgs,
}

/// Arguments of `tidelog topic policy unset`.
#[derive(Debug, Args)]
pub struct UnsetArgs {
    #[command(flatten)]
    change: ChangeArgs,
    #[command(flatten)]
    brokers: BrokerArgs,
}

/// Arguments of `tidelog topic policy check`.
#[derive(Debug, Args)]
pub struct CheckArgs {
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    brokers: BrokerArgs,
}

/// The violations of each topic that was checked.
type Findings = BTreeMap<String, BTreeSet<Violation>>;

#[derive(Serialize)]
struct ViolationRow<'a> {
    topic: &'a str,
    key: &'a str,
    value: &'a str,
    section: &'a str,
    rule: &'a str,
}

pub(super) async fn run(command: &PolicyCommand) -> Result<(), Failure> {
    match command {
        PolicyCommand::Show(brokers) => {
            output::text(&stored(&connect(brokers).await?).await?.unwrap_or_default())
        }
        PolicyCommand::Set(args) => set(args).await,
        PolicyCommand::Unset(args) => unset(args).await,
        PolicyCommand::Check(args) => check_topics(args).await,
    }
}

async fn set(args: &SetArgs) -> Result<(), Failure> {
    let invalid = |why| Failure::new(Exit::Usage, format!("{}: {why}", args.file.display()));
    let text = text_file::read_lossy(&args.file).map_err(invalid)?;
    if text.trim().is_empty() {
        let tip = advice![suggest("topic policy unset"), " removes the policy"];
        return Err(invalid("the file is empty".to_owned()).tip(tip));
    }
    let without_comments = text.lines().map(|line| line.split('#').next().unwrap_or_default());
    text_file::check_lines(without_comments).map_err(invalid)?;
    let policy = TopicPolicy::parse(&text).map_err(invalid)?;
    let mut cluster = connect(&args.brokers).await?;
    alter(&cluster, Change::set(TOPIC_POLICY, &text), Mode::ValidateOnly).await?;
    // Replacing a policy needs no right to read it, and is the remedy for an unreadable one.
    let stored = read(&cluster).await.map_err(|_| "it can't be described".to_owned());
    match stored.and_then(|text| TopicPolicy::parse(&text.unwrap_or_default())) {
        Ok(before) => print_changes(&before, &policy)?,
        Err(why) => output::note(&format!("cannot compare with the current policy: {why}")),
    }
    print(&find_violations(&mut cluster, &policy).await?, Output::default())?;
    security_level::note_inactive_acls(&cluster).await?;
    if args.change.should_apply("Set the topic policy?")? {
        alter(&cluster, Change::set(TOPIC_POLICY, &text), Mode::Apply).await?;
        output::text("set the topic policy; existing topics stay as they are\n")?;
    }
    Ok(())
}

async fn unset(args: &UnsetArgs) -> Result<(), Failure> {
    let cluster = connect(&args.brokers).await?;
    let Some(text) = stored(&cluster).await? else { return Ok(()) };
    output::text(&text)?;
    if args.change.should_apply("Remove this topic policy?")? {
        alter(&cluster, Change::unset(TOPIC_POLICY), Mode::Apply).await?;
        output::text("removed the topic policy\n")?;
    }
    Ok(())
}

async fn check_topics(args: &CheckArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    let text = stored(&cluster).await?.unwrap_or_default();
    let policy = TopicPolicy::parse(text.trim_end()).map_err(|why| {
        Failure::new(Exit::Failed, format!("this release can't read the topic policy: {why}"))
    })?;
    let findings = find_violations(&mut cluster, &policy).await?;
    print(&findings, args.output)?;
    match findings.values().all(BTreeSet::is_empty) {
        true => Ok(()),
        false => Err(Failure::Silent(Exit::Unhealthy)),
    }
}

async fn connect(brokers: &BrokerArgs) -> Result<Cluster, Failure> {
    let cluster = cluster_connection::connect(brokers).await?;
    security_level::require(&cluster, "topic policies").await?;
    Ok(cluster)
}

/// Returns the policy's lines, or notes that there is none.
async fn stored(cluster: &Cluster) -> Result<Option<String>, Failure> {
    let Some(text) = read(cluster).await? else {
        let set = suggest("topic policy set FILE");
        output::note(&for_this_cluster(advice![
            "the cluster has no topic policy; ",
            set,
            " sets one"
        ]));
        return Ok(None);
    };
    // The output would escape tabs and carriage returns, and `set` couldn't read it again.
    Ok(Some(text.lines().map(|line| line.replace('\t', " ") + "\n").collect()))
}

async fn read(cluster: &Cluster) -> Result<Option<String>, Failure> {
    let request = describe_request(BROKER_RESOURCE, [""]);
    let result = cluster.send(&request, DESCRIBE_CONFIGS_VERSION).await?.results.pop();
    let result = result.unwrap_or_default();
    check(result.error_code, "cannot read the topic policy", result.error_message.as_deref())?;
    let config = result.configs.into_iter().find(|config| config.name.as_str() == TOPIC_POLICY);
    Ok(config.and_then(|config| config.value).map(|text| text.to_string()))
}

async fn alter(cluster: &Cluster, change: Change, mode: Mode) -> Result<(), Failure> {
    let changes = [(Resource::Cluster, vec![change])];
    requests::alter(cluster, &cluster.bootstrap, &changes, mode).await
}

fn describe_request<'a>(
    kind: i8,
    names: impl IntoIterator<Item = &'a str>,
) -> DescribeConfigsRequest {
    let resources = names.into_iter().map(|name| config_resource(kind, name, None));
    DescribeConfigsRequest::default().with_resources(resources.collect())
}

async fn find_violations(cluster: &mut Cluster, policy: &TopicPolicy) -> Result<Findings, Failure> {
    let moves = reassignment::requests::list(cluster).await?;
    let schemas = SchemasTopic::find(cluster).await?;
    cluster.refresh(None).await?;
    let brokers = brokers_with_distinct_defaults(cluster).await?;
    let mut topics = listed(cluster, false);
    topics.retain(|topic| !schemas.is(topic.name));
    let skipped = [ErrorCode::TopicAuthorizationFailed, ErrorCode::UnknownTopicOrPartition];
    let mut findings = Findings::new();
    for chunk in topics.chunks(TOPICS_PER_REQUEST) {
        let request = describe_request(TOPIC_RESOURCE, chunk.iter().map(|it| it.name));
        for (id, client) in &brokers {
            let response = client.call(&request, DESCRIBE_CONFIGS_VERSION).await;
            let results = response.map_err(|error| cluster.request_failure(*id, &error))?.results;
            for (topic, result) in chunk.iter().zip(results) {
                if skipped.iter().all(|error| error.code() != result.error_code) {
                    check(result.error_code, topic.name, result.error_message.as_deref())?;
                    let found = violations(policy, topic, &result, &moves);
                    findings.entry(topic.name.to_owned()).or_default().extend(found);
                }
            }
        }
    }
    Ok(findings)
}

/// Connects to one broker for each set of defaults, because a broker describes topics with its own.
async fn brokers_with_distinct_defaults(
    cluster: &mut Cluster,
) -> Result<BTreeMap<BrokerId, Client>, Failure> {
    let mut seen = BTreeSet::new();
    let mut brokers = BTreeMap::new();
    for id in Vec::from_iter(cluster.metadata.brokers.iter().map(|it| it.node_id)) {
        let Ok(settings) = requests::describe_node(cluster, id.0).await else {
            output::note(&format!("warning: cannot check with the defaults of node {}", id.0));
            continue;
        };
        // All defaults for topics are dynamic, unlike a node's id and addresses.
        let dynamic = settings.into_iter().filter(|(_, setting)| !setting.is_static);
        let values = dynamic.map(|(key, it)| (key, it.current.origin, it.current.value));
        if seen.insert(Vec::from_iter(values)) {
            brokers.insert(id, cluster.broker(id).await?);
        }
    }
    if brokers.is_empty() {
        brokers.insert(cluster.metadata.controller_id, cluster.bootstrap.clone());
    }
    Ok(brokers)
}

fn violations(
    policy: &TopicPolicy,
    topic: &ListedTopic<'_>,
    described: &DescribeConfigsResult,
    moves: &BTreeMap<Partition, RunningMove>,
) -> BTreeSet<Violation> {
    let mut values = Vec::new();
    let mut overrides = BTreeMap::new();
    for config in &described.configs {
        let key = config.name.as_str();
        let value = config.value.as_deref().unwrap_or_default();
        values.push((key, value));
        if Origin::from_wire(config.config_source) == Origin::Topic {
            overrides.insert(key.to_owned(), value.to_owned());
        }
    }
    let settings = TopicSettings::default().with_stored(values);
    let name = topic.name;
    let partitions = topic.partitions.len();
    let overrides = &overrides;
    let counts = topic.partitions.iter().map(|partition| {
        let running = moves.get(&(name.to_owned(), partition.partition_index));
        running.map_or(partition.replica_nodes.len(), |it| it.target_replicas().len())
    });
    let found = BTreeSet::from_iter(counts).into_iter().flat_map(|replicas| {
        policy.violations(TopicFacts { name, partitions, replicas, overrides }, &settings)
    });
    found.collect()
}

fn print_changes(before: &TopicPolicy, after: &TopicPolicy) -> Result<(), Failure> {
    let (before, after) = (before.rules(), after.rules());
    if before == after {
        return output::text("no rule changes\n");
    }
    let rows =
        BTreeSet::from_iter(before.keys().chain(after.keys())).into_iter().filter_map(|at| {
            let [old, new] = [&before, &after].map(|rules| rules.get(at).copied().unwrap_or(NONE));
            (old != new).then(|| [at.0, at.1, old, new].map(str::to_owned).to_vec())
        });
    output::table(&["section", "key", "before", "after"].map(|name| (name, Align::Left)), rows)
}

fn print(findings: &Findings, format: Output) -> Result<(), Failure> {
    let columns = ["topic", "key", "value", "section", "rule"];
    let mut rows = Vec::new();
    for (topic, violations) in findings {
        for Violation { key, value, section, rule } in violations {
            rows.push(ViolationRow { topic, key, value, section, rule });
        }
    }
    let found = count(rows.len() as u64, "violation");
    if format == Output::Json {
        output::json(&rows)?;
    } else if !rows.is_empty() {
        let cells = |it: &ViolationRow<'_>| {
            [it.topic, it.key, it.value, it.section, it.rule].map(str::to_owned).to_vec()
        };
        output::table(&columns.map(|name| (name, Align::Left)), rows.iter().map(cells))?;
    }
    let checked = count(findings.len() as u64, "topic");
    output::note(&format!("{found} in the {checked} whose settings this user may describe"));
    Ok(())
}
