//! `tidelog mirror`: creates, alters, describes, verifies, promotes and deletes mirrors.

mod definition;
mod describe;
mod excluded_topics;
mod promote;
mod verify;
mod way_back;

use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use tidelog_admin::{
    advice::{Advice, SuggestedCommand, suggest},
    cluster_facts::require_supported,
    command_error::{Exit, Failure},
    config::units::parse_setting,
    mirror::{failure_context, send},
    text::printable,
};
use tidelog_client::Cluster;
use tidelog_protocol::extensions::mirror::{MirrorReport, MirrorRequest, MirrorResponse};

use crate::{
    cluster_connection,
    common_args::{BrokerArgs, Output},
    connection_flags::for_this_cluster,
    json_preview,
    prompt::ChangeArgs,
};

/// The delay between two polls.
const POLL_DELAY: Duration = Duration::from_millis(500);

const CHECK_EXAMPLES: &str = "\
-b names Kafka. The command only reads, and needs no Tidelog node. It lists the settings that
Tidelog refuses or treats differently, the load, the machines for it, and a command to imitate it.

Examples:
  tidelog mirror check -b kafka-1:9092
  tidelog mirror check -b kafka-1:9092 --topics 'orders.*' --duration 5m -o json";

const CREATE_EXAMPLES: &str = "\
First put NAME.properties into mirror.sources.dir on every node. It is a client's file, with the
source's bootstrap.servers and its settings for TLS and SASL.

Examples:
  tidelog mirror create old --acls
  tidelog mirror create old --topics 'orders|payments-.*' -c remote.storage.enable=true";

const PROMOTE_EXAMPLES: &str = "\
Stop the topics' producers and consumers at the source first. The command waits until the source
has no consumers of them, has been unchanged for 5 s, and everything is copied. If --timeout passes,
it changes nothing.

Examples:
  tidelog mirror promote old --dry-run
  tidelog mirror promote old --topics 'orders.*' --timeout 5m
  tidelog mirror promote old --force      # the source is lost";

/// The subcommands of `tidelog mirror`.
#[derive(Debug, Subcommand)]
pub enum MirrorCommand {
    /// Checks a running Kafka before a move; exits with 1 if Tidelog refuses something
    #[command(after_help = CHECK_EXAMPLES)]
    Check(CheckArgs),
    /// Begins to copy another cluster's topics, with their offsets, settings and group offsets
    #[command(after_help = CREATE_EXAMPLES)]
    Create(CreateArgs),
    /// Changes which new topics a mirror copies, their settings, and whether it copies ACLs
    Alter(AlterArgs),
    /// Shows the lag, the problems and the topics of mirrors
    Describe(DescribeArgs),
    /// Compares the copied records and group offsets with the source's; exits with 1 if they differ
    Verify(VerifyArgs),
    /// Ends the copy, and makes the topics writable
    #[command(after_help = PROMOTE_EXAMPLES)]
    Promote(PromoteArgs),
    /// Keeps the source current after a promotion, with the same offsets; runs until it is stopped
    #[command(after_help = way_back::COPY_BACK_EXAMPLES)]
    CopyBack(way_back::CopyBackArgs),
    /// Waits until the source has everything, verifies that, and ends the way back
    #[command(after_help = way_back::GO_BACK_EXAMPLES)]
    GoBack(way_back::GoBackArgs),
    /// Deletes a mirror whose topics are all promoted, and keeps the topics
    Delete(DeleteArgs),
}

/// Arguments of `tidelog mirror check`.
#[derive(Debug, Args)]
pub struct CheckArgs {
    /// Check only the topics whose whole name matches, and their groups
    #[arg(long, value_parser = parse_pattern, value_name = "REGEX", default_value = ".*")]
    pub topics: String,
    /// How long to measure the load
    #[arg(long, value_parser = tidelog_base::parse_timeout, default_value = "10s")]
    pub duration: Duration,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// Kafka's brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog mirror create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// The name of the mirror, and of its file NAME.properties
    pub name: String,
    /// Copy the topics whose whole name matches, also future ones
    #[arg(long, value_parser = parse_pattern, value_name = "REGEX", default_value = ".*")]
    pub topics: String,
    /// Leave out the topics whose whole name matches
    #[arg(long, value_parser = parse_pattern, value_name = "REGEX")]
    pub exclude: Option<String>,
    /// Also copy ACLs and quotas. The source's administrators can then grant rights in this cluster
    #[arg(long)]
    pub acls: bool,
    /// A setting of the topics that replaces the source's; can be repeated
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = parse_setting)]
    pub config: Vec<(String, String)>,
    /// Preview and confirmation.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog mirror alter`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("changes").required(true).multiple(true))]
pub struct AlterArgs {
    /// The mirror
    pub name: String,
    /// Copy the new topics whose whole name matches. Those that it has already stay
    #[arg(long, value_parser = parse_pattern, value_name = "REGEX", group = "changes")]
    pub topics: Option<String>,
    /// Leave out the new topics whose whole name matches, and end the way back of any that match;
    /// '' leaves out none
    #[arg(long, value_parser = parse_pattern, value_name = "REGEX", group = "changes")]
    pub exclude: Option<String>,
    /// Copy ACLs and quotas. The source's administrators can then grant rights in this cluster
    #[arg(long, group = "changes")]
    pub acls: bool,
    /// Stop copying ACLs and quotas. Those that were copied stay
    #[arg(long, conflicts_with = "acls", group = "changes")]
    pub no_acls: bool,
    /// A setting of the topics that replaces the source's; can be repeated
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = parse_setting, group = "changes")]
    pub config: Vec<(String, String)>,
    /// Remove a setting of -c. Topics keep its value, unless they copy the source's
    #[arg(long, value_name = "KEY", group = "changes")]
    pub unset: Vec<String>,
    /// Preview and confirmation.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog mirror describe`.
#[derive(Debug, Args)]
pub struct DescribeArgs {
    /// Show only this mirror, with its partitions
    pub name: Option<String>,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog mirror verify`.
#[derive(Debug, Args)]
#[command(mut_arg("timeout", |timeout| {
    timeout.default_value("1m").help("How long to wait for the group offsets")
}))]
pub struct VerifyArgs {
    /// The mirror
    pub name: String,
    /// Compare only the topics whose whole name matches
    #[arg(long, value_parser = parse_pattern, value_name = "REGEX")]
    pub topics: Option<String>,
    /// Compare no records, but wait until this group has stopped at the source and has its offsets
    #[arg(long, short, conflicts_with = "topics")]
    pub group: Option<String>,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog mirror promote`.
#[derive(Debug, Args)]
#[command(mut_arg("timeout", |timeout| {
    timeout.default_value("1m").help("How long to wait for the source to be idle and fully copied")
}))]
pub struct PromoteArgs {
    /// The mirror
    pub name: String,
    /// Promote only the topics whose whole name matches, and keep copying the others
    #[arg(long, value_parser = parse_pattern, value_name = "REGEX")]
    pub topics: Option<String>,
    /// Don't wait for the source. Records that are not copied yet will be missing
    #[arg(long)]
    pub force: bool,
    /// Let a group that was used in both clusters continue from its offsets in this one
    #[arg(long)]
    pub keep_own_offsets: bool,
    /// Preview and confirmation.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog mirror delete`.
#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// The mirror
    pub name: String,
    /// Preview and confirmation.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Rejects a list as MirrorMaker takes it, which would match no topic.
fn parse_pattern(text: &str) -> Result<String, &'static str> {
    match text.contains(',') && !text.contains(['{', '[']) {
        true => Err("expected one regular expression: write a|b for a,b"),
        false => Ok(text.to_owned()),
    }
}

pub(crate) async fn run(command: &MirrorCommand) -> Result<(), Failure> {
    match command {
        MirrorCommand::Check(_) => unreachable!("the server runs `mirror check`"),
        MirrorCommand::Create(args) => {
            let run = async |shown: &mut _| definition::create(args, shown).await;
            json_preview::run((args.output, args.change), run).await
        }
        MirrorCommand::Alter(args) => {
            let run = async |shown: &mut _| definition::alter(args, shown).await;
            json_preview::run((args.output, args.change), run).await
        }
        MirrorCommand::Describe(args) => describe::run(args).await,
        MirrorCommand::Verify(args) => verify::run(args).await,
        MirrorCommand::Promote(args) => {
            let run = async |shown: &mut _| promote::run(args, shown).await;
            json_preview::run((args.output, args.change), run).await
        }
        MirrorCommand::CopyBack(args) => way_back::copy_back(args).await,
        MirrorCommand::GoBack(args) => way_back::go_back(args).await,
        MirrorCommand::Delete(args) => definition::delete(args).await,
    }
}

/// Connects, and learns the other brokers, so that a request can fail over to them.
async fn connect(brokers: &BrokerArgs) -> Result<Cluster, Failure> {
    let mut cluster = cluster_connection::connect(brokers).await?;
    require_supported(&cluster).await?;
    cluster.refresh(Some(&[])).await?;
    Ok(cluster)
}

/// Sends a request, and repeats it while a broker restarts or the controller changes.
async fn call(cluster: &mut Cluster, request: &MirrorRequest) -> Result<MirrorResponse, Failure> {
    let retries = cluster.retry.start();
    loop {
        match send(cluster, request).await {
            Ok(Some(response)) => return Ok(response),
            Ok(None) => {
                let (context, server) = (failure_context(request), &cluster.server);
                let text = format!("{context}: {server} doesn't know this request");
                return Err(Failure::new(Exit::Failed, text).tip(
                    "the broker may be Apache Kafka. -b must name the cluster that receives the \
                     copy",
                ));
            }
            Err(failure) if is_transient(&failure) => retries.backoff(failure).await?,
            Err(failure) => return Err(failure),
        }
        cluster.fail_over().await;
    }
}

/// Returns whether a request may succeed later. It may also have taken effect.
fn is_transient(failure: &Failure) -> bool {
    matches!(failure, Failure::Message { exit: Exit::Unavailable | Exit::Retriable, .. })
}

/// Describes one mirror with its partitions.
async fn describe_one(cluster: &mut Cluster, name: &str) -> Result<MirrorReport, Failure> {
    let request = MirrorRequest::Describe { name: Some(name.to_owned()), with_partitions: true };
    required(call(cluster, &request).await?.mirrors.pop())
}

fn required<T>(field: Option<T>) -> Result<T, Failure> {
    field.ok_or_else(|| Failure::new(Exit::Failed, "the broker's response is incomplete"))
}

/// Formats one line of a preview or a description.
fn line(label: &str, text: impl Into<Advice>) -> String {
    format!("{label:10}{}\n", printable(&for_this_cluster(text)))
}

/// Formats a line whose text a node or a copier has written.
fn node_line(label: &str, text: &(impl ToString + ?Sized)) -> String {
    line(label, Advice::of_node(&text.to_string()))
}

/// Suggests a subcommand for this mirror.
fn suggestion(subcommand: &str, name: &str) -> SuggestedCommand {
    suggest("mirror").words(subcommand).operand(name)
}
