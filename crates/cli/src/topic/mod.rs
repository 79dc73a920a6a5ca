//! `tidelog topic`: lists, creates, describes and deletes topics.

mod create_delete;
mod describe;

use clap::{Args, Subcommand};
pub(crate) use create_delete::create_one;
use serde_json::{Value, json};

use crate::{
    cluster_connection::connect,
    command_error::Failure,
    common_args::{BrokerArgs, Output},
    output::{self, Align},
};

const CREATE_EXAMPLE: &str = "\
Example:
  tidelog topic create orders --partitions 4 -c retention.ms=86400000";

/// The subcommands of `tidelog topic`.
#[derive(Debug, Subcommand)]
pub enum TopicCommand {
    /// Lists the topics
    List(ListArgs),
    /// Creates topics
    #[command(
        after_help = CREATE_EXAMPLE
    )]
    Create(CreateArgs),
    /// Shows a topic's settings, and each partition's leader, replicas and offsets
    Describe(DescribeArgs),
    /// Deletes topics with all their records
    Delete(DeleteArgs),
}

/// Arguments of `tidelog topic list`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Also list internal topics, such as __consumer_offsets
    #[arg(long)]
    pub internal: bool,
    /// How to print
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog topic create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Names of the topics
    #[arg(value_name = "TOPIC", required = true)]
    pub topics: Vec<String>,
    /// Number of partitions; the broker's num.partitions if not given
    #[arg(long, short, value_name = "NUMBER", value_parser = clap::value_parser!(i32).range(1..))]
    pub partitions: Option<i32>,
    /// Number of replicas; the broker's default.replication.factor if not given
    #[arg(long, short, value_name = "NUMBER", value_parser = clap::value_parser!(i16).range(1..))]
    pub replication_factor: Option<i16>,
    /// A setting of the topics, such as cleanup.policy=compact; can be repeated
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = crate::common_args::parse_pair)]
    pub config: Vec<(String, String)>,
    /// Succeed if a topic exists already, and leave it as it is
    #[arg(long)]
    pub if_not_exists: bool,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog topic describe`.
#[derive(Debug, Args)]
pub struct DescribeArgs {
    /// Names of the topics
    #[arg(value_name = "TOPIC", required = true)]
    pub topics: Vec<String>,
    /// How to print
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog topic delete`.
#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// Names of the topics
    #[arg(value_name = "TOPIC", required = true)]
    pub topics: Vec<String>,
    /// Don't ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

pub(crate) async fn run(command: &TopicCommand) -> Result<(), Failure> {
    match command {
        TopicCommand::List(args) => list(args).await,
        TopicCommand::Create(args) => create_delete::create(args).await,
        TopicCommand::Describe(args) => describe::run(args).await,
        TopicCommand::Delete(args) => create_delete::delete(args).await,
    }
}

async fn list(args: &ListArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    cluster.refresh(None).await?;
    let shown = cluster.metadata.topics.iter().filter(|topic| args.internal || !topic.is_internal);
    let mut topics: Vec<(&str, usize, usize, bool)> = shown
        .filter_map(|topic| {
            let replicas = topic.partitions.iter().map(|partition| partition.replica_nodes.len());
            let replicas = replicas.max().unwrap_or(0);
            Some((
                topic.name.as_ref()?.as_str(),
                topic.partitions.len(),
                replicas,
                topic.is_internal,
            ))
        })
        .collect();
    topics.sort_unstable();
    if args.output == Output::Json {
        let topic = |(name, partitions, replicas, is_internal): &(&str, usize, usize, bool)| {
            json!({
                "topic": name,
                "partitions": partitions,
                "replicas": replicas,
                "internal": is_internal,
            })
        };
        return output::json(&Value::Array(topics.iter().map(topic).collect()));
    }
    if topics.is_empty() {
        output::note("no topic yet; `tidelog topic create NAME` creates one");
        return Ok(());
    }
    let columns =
        [("topic", Align::Left), ("partitions", Align::Right), ("replicas", Align::Right)];
    let row = |(name, partitions, replicas, _): (&str, usize, usize, bool)| {
        vec![name.to_owned(), partitions.to_string(), replicas.to_string()]
    };
    output::table(&columns, topics.into_iter().map(row))
}
