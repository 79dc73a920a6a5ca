//! `tidelog topic`: lists, creates, describes, alters, trims, deletes and restores topics.

mod alter;
mod create_delete;
mod describe;
mod trim;

use clap::{ArgGroup, Args, Subcommand};
use tidelog_admin::{
    command_error::Failure,
    offset_argument::Position,
    text::parse_pair,
    topic::{ListedTopic, listed},
};

use crate::{
    backup::restore,
    cluster_connection::connect,
    common_args::{BrokerArgs, Output},
    output::{self, Align},
    prompt::ChangeArgs,
    reassignment::ReassignArgs,
};

const CREATE_EXAMPLE: &str = "\
Example:
  tidelog topic create orders --partitions 4 -c retention.ms=86400000";

const ALTER_EXAMPLES: &str = "\
The command shows the old and new values, and asks before it changes them.

Examples:
  tidelog topic alter orders -c retention.ms=86400000
  tidelog topic alter orders --unset retention.ms
  tidelog topic alter orders --partitions 12
  tidelog topic alter --all --replicas 3";

const TRIM_EXAMPLES: &str = "\
The command shows how many records it will delete, and asks. Only a backup can restore them.

Examples:
  tidelog topic trim orders --before -7d
  tidelog topic trim orders --partition 3 --before 1200
  tidelog topic trim orders --before end      deletes all records";

const RESTORE_EXAMPLES: &str = "\
It needs backups. The command shows what it will restore, asks, and waits. It never overwrites.

Examples:
  tidelog topic restore orders
  tidelog topic restore orders --as orders-old      if producers have created the name again
  tidelog topic restore orders --as orders-noon --at noon";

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
    /// Shows a topic's settings, and each partition's leader, replicas, offsets and size
    Describe(DescribeArgs),
    /// Changes the settings of topics, adds partitions, or sets the number of replicas
    #[command(after_help = ALTER_EXAMPLES)]
    Alter(AlterArgs),
    /// Deletes a topic's records before an offset or a time
    #[command(after_help = TRIM_EXAMPLES)]
    Trim(TrimArgs),
    /// Deletes topics with all their records
    Delete(DeleteArgs),
    /// Brings a deleted topic back from the backups, with its offsets and those of its groups
    #[command(after_help = RESTORE_EXAMPLES)]
    Restore(RestoreArgs),
}

/// Arguments of `tidelog topic list`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Also list internal topics, such as __consumer_offsets
    #[arg(long)]
    pub internal: bool,
    /// The output format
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
    #[arg(alias = "replicas")]
    pub replication_factor: Option<i16>,
    /// A setting of the topics, such as cleanup.policy=compact; can be repeated
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = parse_pair)]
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
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog topic alter`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("changes").required(true).multiple(true)))]
#[command(group(
    ArgGroup::new("moves").args(["throttle", "no_wait"]).multiple(true).requires("replicas")
))]
pub struct AlterArgs {
    /// Names of the topics
    #[arg(value_name = "TOPIC", required_unless_present = "all")]
    pub topics: Vec<String>,
    /// Alter all topics. Only --replicas applies to internal topics, such as __consumer_offsets
    #[arg(long, conflicts_with = "topics")]
    pub all: bool,
    /// A new value of a setting, such as retention.ms=86400000; can be repeated
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = parse_pair)]
    #[arg(group = "changes", conflicts_with = "no_wait")]
    pub config: Vec<(String, String)>,
    /// Reset this setting to the brokers' default; can be repeated
    #[arg(long, value_name = "KEY", group = "changes", conflicts_with = "no_wait")]
    pub unset: Vec<String>,
    /// The new number of partitions, which can only grow
    #[arg(long, short, value_name = "NUMBER", value_parser = clap::value_parser!(i32).range(1..))]
    #[arg(group = "changes", conflicts_with = "no_wait")]
    pub partitions: Option<i32>,
    /// The new number of replicas of each partition
    #[arg(long, short, value_name = "NUMBER", value_parser = clap::value_parser!(u16).range(1..))]
    #[arg(group = "changes", alias = "replication-factor")]
    pub replicas: Option<u16>,
    /// How replicas are copied.
    #[command(flatten)]
    pub reassign: ReassignArgs,
    /// Whether to ask.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog topic trim`.
#[derive(Debug, Args)]
pub struct TrimArgs {
    /// The topic
    #[arg(value_name = "TOPIC")]
    pub topic: String,
    /// The first record to keep: an offset, -N to keep the last N, end to keep none, or a time:
    /// -7d, yesterday, 2026-12-22T12:00. Times without a zone are local
    #[arg(long, value_name = "POSITION", value_parser = trim::parse_before,
        allow_hyphen_values = true)]
    pub before: Position,
    /// Limit the command to this partition; can be repeated
    #[arg(long, short, value_name = "NUMBER")]
    pub partition: Vec<i32>,
    /// Whether to ask.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// The output format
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

/// Arguments of `tidelog topic restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// The topic's name in the backups
    pub topic: String,
    /// The name that it gets [default: the same]
    #[arg(long = "as", value_name = "NAME")]
    pub new_name: Option<String>,
    /// The prefix with the backups, as `backup list` shows it [default: this cluster's]
    #[arg(long, value_name = "PREFIX")]
    pub from: Option<String>,
    /// What both kinds of restore take.
    #[command(flatten)]
    pub common: restore::CommonArgs,
}

pub(crate) async fn run(command: &TopicCommand) -> Result<(), Failure> {
    match command {
        TopicCommand::List(args) => list(args).await,
        TopicCommand::Create(args) => create_delete::create(args).await,
        TopicCommand::Describe(args) => describe::run(args).await,
        TopicCommand::Alter(args) => alter::run(args).await,
        TopicCommand::Trim(args) => trim::run(args).await,
        TopicCommand::Delete(args) => create_delete::delete(args).await,
        TopicCommand::Restore(RestoreArgs { topic, new_name, from, common }) => {
            restore::run(from.as_ref(), Some((topic, new_name.as_ref().unwrap_or(topic))), common)
                .await
        }
    }
}

async fn list(args: &ListArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    cluster.refresh(None).await?;
    let topics = listed(&cluster, args.internal);
    if args.output == Output::Json {
        return output::json(&topics.iter().map(ListedTopic::to_json).collect());
    }
    if topics.is_empty() {
        output::note(
            "no topic yet that this user may see; `tidelog topic create NAME` creates one",
        );
        return Ok(());
    }
    let columns =
        [("topic", Align::Left), ("partitions", Align::Right), ("replicas", Align::Right)];
    let row = |it: ListedTopic<'_>| {
        vec![it.name.to_owned(), it.partitions.len().to_string(), it.replicas().to_string()]
    };
    output::table(&columns, topics.into_iter().map(row))
}
