//! `tidelog topic`: lists, creates, describes, alters, trims, deletes and restores topics.

mod alter;
mod create_delete;
mod describe;
mod list;
mod move_partition;
pub(crate) mod patterns;
mod policy;
mod trim;

use clap::{ArgGroup, Args, Subcommand};
use tidelog_admin::{
    command_error::Failure, config::units::parse_setting, offset_argument::Position,
    topic::counts::parse_count,
};

use crate::{
    backup::restore,
    common_args::{BrokerArgs, Output},
    json_preview,
    prompt::ChangeArgs,
    reassignment::ReassignArgs,
};

const CREATE_EXAMPLE: &str = "\
Example:
  tidelog topic create orders --partitions 4 -c retention.ms=7d";

const ALTER_EXAMPLES: &str = "\
The command shows the old and new values, and asks for confirmation before it changes them.

Examples:
  tidelog topic alter orders -c retention.ms=7d
  tidelog topic alter orders --unset retention.ms
  tidelog topic alter orders --partitions 12
  tidelog topic alter --all --replicas 3";

const TRIM_EXAMPLES: &str = "\
The command shows how many records it will delete, and asks for confirmation. Only a backup can
restore deleted records.

Examples:
  tidelog topic trim orders --before -7d
  tidelog topic trim orders --partition 3 --before 1200
  tidelog topic trim orders --before end      deletes all records";

const DELETE_EXAMPLES: &str = "\
With --regex, the command lists the topics that match, and asks for confirmation. The pattern never
matches an internal topic.

Examples:
  tidelog topic delete orders
  tidelog topic delete --regex 'test-.*' --dry-run";

const RESTORE_EXAMPLES: &str = "\
Backups must be enabled. The command shows what it will restore, asks for confirmation, and waits
until the restore finishes. It never overwrites an existing topic.

Examples:
  tidelog topic restore orders
  tidelog topic restore orders --as orders-old      if a topic named orders exists again
  tidelog topic restore orders --as orders-noon --at noon";

/// The subcommands of `tidelog topic`.
#[derive(Debug, Subcommand)]
pub enum TopicCommand {
    /// Lists the topics, with the size of one copy of each
    #[command(after_help = list::EXAMPLES)]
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
    /// Moves one partition's replicas or its leadership to other nodes
    #[command(after_help = move_partition::EXAMPLES)]
    Move(move_partition::MoveArgs),
    /// Deletes a topic's records before an offset or a time
    #[command(after_help = TRIM_EXAMPLES)]
    Trim(TrimArgs),
    /// Deletes topics with all their records
    #[command(after_help = DELETE_EXAMPLES)]
    Delete(DeleteArgs),
    /// Brings a deleted topic back from the backups, with its offsets and those of its groups
    #[command(after_help = RESTORE_EXAMPLES)]
    Restore(RestoreArgs),
    /// Shows, sets and checks the cluster's rules for topics
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
}

/// Arguments of `tidelog topic list`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// List only these topics
    #[arg(value_name = "TOPIC")]
    pub topics: Vec<String>,
    /// Take each TOPIC as a regular expression for the whole name, such as 'test-.*'
    #[arg(long, short, requires = "topics")]
    pub regex: bool,
    /// Also list internal topics, such as __consumer_offsets
    #[arg(long)]
    pub internal: bool,
    /// Also show each topic's last write, its groups and its retention
    #[arg(long, short)]
    pub long: bool,
    /// The order of the topics
    #[arg(long, value_name = "KEY", value_enum, default_value_t)]
    pub sort: list::TopicOrder,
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
    #[arg(long, short, value_name = "NUMBER", value_parser = parse_count)]
    pub partitions: Option<i32>,
    /// Number of replicas; the broker's default.replication.factor if not given
    #[arg(long, short, value_name = "NUMBER", value_parser = parse_count)]
    #[arg(alias = "replicas")]
    pub replication_factor: Option<i32>,
    /// A setting of the topics, such as cleanup.policy=compact; can be repeated
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = parse_setting)]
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
    /// Alter all topics. Only --replicas applies to internal topics and to the schema registry's
    #[arg(long, conflicts_with = "topics")]
    pub all: bool,
    /// A new value of a setting, such as retention.ms=7d; can be repeated
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = parse_setting)]
    #[arg(group = "changes", conflicts_with = "no_wait")]
    pub config: Vec<(String, String)>,
    /// Reset this setting to the brokers' default; can be repeated
    #[arg(long, value_name = "KEY", group = "changes", conflicts_with = "no_wait")]
    pub unset: Vec<String>,
    /// The new number of partitions, which can only grow
    #[arg(long, short, value_name = "NUMBER", value_parser = parse_count)]
    #[arg(group = "changes", conflicts_with = "no_wait")]
    pub partitions: Option<i32>,
    /// The new number of replicas of each partition
    #[arg(long, short, value_name = "NUMBER", value_parser = parse_count)]
    #[arg(group = "changes", alias = "replication-factor")]
    pub replicas: Option<i32>,
    /// Allow ending the compaction of the schema registry's topic, or adding partitions to it
    #[arg(long)]
    pub force: bool,
    /// How replicas are copied.
    #[command(flatten)]
    pub reassign: ReassignArgs,
    /// Whether to ask.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// The format of the preview
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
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
    /// Allow trimming the schema registry's topic
    #[arg(long)]
    pub force: bool,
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
    /// Take each TOPIC as a regular expression for the whole name, such as 'test-.*'
    #[arg(long, short)]
    pub regex: bool,
    /// Allow naming the schema registry's topic, which patterns never match
    #[arg(long)]
    pub force: bool,
    /// Whether to ask.
    #[command(flatten)]
    pub change: ChangeArgs,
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
        TopicCommand::List(args) => list::run(args).await,
        TopicCommand::Create(args) => create_delete::create(args).await,
        TopicCommand::Describe(args) => describe::run(args).await,
        TopicCommand::Alter(args) => {
            let alter = async |preview: &mut _| alter::run(args, preview).await;
            json_preview::run((args.output, args.change), alter).await
        }
        TopicCommand::Move(args) => {
            let run = async |preview: &mut _| move_partition::run(args, preview).await;
            json_preview::run((args.output, args.change), run).await
        }
        TopicCommand::Policy(command) => policy::run(command).await,
        TopicCommand::Trim(args) => trim::run(args).await,
        TopicCommand::Delete(args) => create_delete::delete(args).await,
        TopicCommand::Restore(RestoreArgs { topic, new_name, from, common }) => {
            restore::run(from.as_ref(), Some((topic, new_name.as_ref().unwrap_or(topic))), common)
                .await
        }
    }
}
