//! `tidelog group`: lists, describes, configures, resets and deletes groups of every type.

mod config;
mod delete;
mod describe;
mod reset;

use clap::{Args, Subcommand};
use tidelog_admin::{
    command_error::{Exit, Failure},
    group::list::{GroupList, GroupRow, LossMark},
    offset_argument::{self, Position},
    offset_lookup::Offsets,
    text::NONE,
};

use crate::{
    cluster_connection::connect,
    common_args::{BrokerArgs, Output},
    json_preview,
    output::{self, Align},
    prompt::ChangeArgs,
};

const DESCRIBE_HELP: &str = "\
LAG is the number of records after the committed offset. SECONDS is the age of the first of them,
by its timestamp and this machine's clock. For a share group, the offset is that of the first
unfinished record, and LAG counts only the unfinished ones. >= marks a lower bound.";

const RESET_EXAMPLES: &str = "\
Stop the group's members first, or add --running.
Without --yes, the command shows the changes and asks for confirmation.

Examples:
  tidelog group reset billing --to start
  tidelog group reset billing --topic orders --to \"yesterday 12:00\"
  tidelog group reset billing --topic orders --partition 3 --to 1200 --yes
  tidelog group reset billing --running --to -1h
  tidelog group reset billing --running -t orders -p 3 --skip 1207";

const DELETE_OFFSETS_EXAMPLES: &str = "\
The group may keep running, unless it is subscribed to the topic. A share group must be empty.
The command shows the offsets, and asks before it deletes them.

Example:
  tidelog group delete-offsets billing --topic orders";

/// The subcommands of `tidelog group`.
#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// Lists the groups and their lag, the number of records they have still to read
    List(ListArgs),
    /// Shows a group's offset, lag in records and seconds, and member for each partition
    #[command(after_help = DESCRIBE_HELP)]
    Describe(DescribeArgs),
    /// Shows or changes the settings of a consumer group or share group
    #[command(after_help = config::EXAMPLES)]
    Config(config::ConfigArgs),
    /// Resets a group's committed offsets, to an offset or a time
    #[command(after_help = RESET_EXAMPLES)]
    Reset(ResetArgs),
    /// Deletes groups and their offsets
    Delete(DeleteArgs),
    /// Deletes a group's offsets in one topic
    #[command(after_help = DELETE_OFFSETS_EXAMPLES, alias = "offset-delete")]
    DeleteOffsets(DeleteOffsetsArgs),
}

/// Arguments of `tidelog group list`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog group describe`.
#[derive(Debug, Args)]
pub struct DescribeArgs {
    /// Names of the groups
    #[arg(value_name = "GROUP", required = true)]
    pub groups: Vec<String>,
    /// Repeat every 2 seconds, until Ctrl-C
    #[arg(long, short)]
    pub watch: bool,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog group reset`.
#[derive(Debug, Args)]
pub struct ResetArgs {
    /// The group
    #[arg(value_name = "GROUP")]
    pub group: String,
    /// The topic; can be repeated. By default, every topic in which the group has offsets
    #[arg(long, short, value_name = "TOPIC")]
    pub topic: Vec<String>,
    /// Limit the command to this partition; can be repeated
    #[arg(long, short, value_name = "NUMBER")]
    pub partition: Vec<i32>,
    /// start, end, an offset, -N for N records before the end, or a time: -1h, yesterday,
    /// "yesterday 12:00", 2026-12-22T12:00, 2026-12-22T12:00+01:00. Times without a zone are
    /// local
    #[arg(long, value_name = "POSITION", value_parser = offset_argument::parse,
        allow_hyphen_values = true, required_unless_present_any = ["skip", "offsets"])]
    pub to: Option<Position>,
    /// Continue behind the record at this offset, in one partition. Fails if the group commits
    /// there after the preview
    #[arg(long, value_name = "OFFSET", requires = "running", conflicts_with = "to")]
    pub skip: Option<i64>,
    /// The offsets of one topic, as in orders:0=120,1=98; can be repeated
    #[arg(long, value_name = "OFFSETS", value_parser = reset::parse_offsets,
        conflicts_with_all = ["to", "skip", "topic", "partition"])]
    pub offsets: Vec<Offsets>,
    /// Allow the group to have members. They rejoin, and continue at the new offsets
    #[arg(long)]
    pub running: bool,
    /// Don't ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
    /// Only show what would change
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// Create the group if it doesn't exist
    #[arg(long)]
    pub create: bool,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog group delete`.
#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// Names of the groups
    #[arg(value_name = "GROUP", required = true)]
    pub groups: Vec<String>,
    /// Whether to ask.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog group delete-offsets`.
#[derive(Debug, Args)]
pub struct DeleteOffsetsArgs {
    /// The group
    #[arg(value_name = "GROUP")]
    pub group: String,
    /// The topic
    #[arg(long, short, value_name = "TOPIC")]
    pub topic: String,
    /// Limit the command to this partition; can be repeated
    #[arg(long, short, value_name = "NUMBER")]
    pub partition: Vec<i32>,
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

pub(crate) async fn run(command: &GroupCommand) -> Result<(), Failure> {
    match command {
        GroupCommand::List(args) => list(args).await,
        GroupCommand::Describe(args) => describe::run(args).await,
        GroupCommand::Config(args) => config::run(args).await,
        GroupCommand::Reset(args) => reset::run(args).await,
        GroupCommand::Delete(args) => delete::groups(args).await,
        GroupCommand::DeleteOffsets(args) => {
            let deletion = async |preview: &mut _| Box::pin(delete::offsets(args, preview)).await;
            json_preview::run((args.output, args.change), deletion).await
        }
    }
}

/// Lists the groups of all reachable brokers. The exit code shows whether the list is complete.
async fn list(args: &ListArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    let GroupList { groups, gaps } = GroupList::fetch(&mut cluster).await?;
    gaps.iter().for_each(|gap| output::note(gap));
    match args.output {
        Output::Json => output::json(&groups)?,
        Output::Table if !groups.is_empty() => print_table(&groups)?,
        Output::Table if gaps.is_empty() => {
            output::note(
                "no group yet that this user may see: one appears when its first member joins or \
                 commits",
            );
        }
        Output::Table => {}
    }
    match gaps.is_empty() {
        true => Ok(()),
        false => Err(Failure::Silent(Exit::Unavailable)),
    }
}

fn print_table(groups: &[GroupRow]) -> Result<(), Failure> {
    let columns = [
        ("group", Align::Left),
        ("state", Align::Left),
        ("type", Align::Left),
        ("lag", Align::Right),
        ("loss", Align::Left),
    ];
    let has_losses = groups.iter().any(|group| group.loss.is_some());
    let columns = &columns[..columns.len() - usize::from(!has_losses)];
    let or_none = |text: &str| if text.is_empty() { NONE.to_owned() } else { text.to_owned() };
    let row = |group: &GroupRow| {
        let cells = [
            output::name_cell(&group.group),
            or_none(&group.state),
            or_none(&group.kind),
            group.lag.cell(|lag| lag),
            group.loss.map_or(NONE, LossMark::name).to_owned(),
        ];
        cells[..columns.len()].to_vec()
    };
    output::table(columns, groups.iter().map(row))
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use kafka_protocol::messages::{ApiKey, ListGroupsResponse, list_groups_response::ListedGroup};
    use tidelog_admin::scripted_broker::{ScriptedBroker, bind, encoded, metadata, reserve};
    use tidelog_client::request_builders::{METADATA_VERSION, group_id};

    use super::*;

    #[tokio::test]
    async fn a_possibly_incomplete_list_has_its_own_exit_code() {
        let (_reserved, closed_port) = reserve(0);
        for (lacks_one, expected) in [(false, None), (true, Some(Exit::Unavailable))] {
            let (listener, port) = bind().await;
            let ports = if lacks_one { vec![port, closed_port] } else { vec![port] };
            let metadata_bytes = encoded(&metadata(&ports, &[1]), METADATA_VERSION);
            let group = ListedGroup::default().with_group_id(group_id("billing"));
            let listed = encoded(&ListGroupsResponse::default().with_groups(vec![group]), 0);
            let script = move |key| match key {
                ApiKey::Metadata => metadata_bytes.clone(),
                ApiKey::ListGroups => listed.clone(),
                _ => None,
            };
            let _broker = ScriptedBroker::start(listener, Arc::new(script));
            let brokers = BrokerArgs {
                bootstrap_servers: vec![format!("127.0.0.1:{port}")],
                command_config: None,
                timeout: Duration::from_mins(1),
            };
            let exit = match list(&ListArgs { output: Output::Table, brokers }).await {
                Ok(()) => None,
                Err(Failure::Silent(exit)) => Some(exit),
                Err(failure) => panic!("{failure}"),
            };
            assert_eq!(exit, expected);
        }
    }
}
