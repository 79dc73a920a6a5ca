//! `tidelog config get`, `set` and `unset`: the settings of running brokers.

mod get;
pub(crate) mod preview;
mod set_unset;

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    config::{
        requests,
        settings::{Change, Settings},
        units::parse_setting,
    },
    name_suggestions,
    text::parse_pair,
};
use tidelog_client::Cluster;
use tidelog_types::topic_settings::TopicSettings;

use crate::{
    common_args::{BrokerArgs, Output},
    json_preview,
    output::note,
    prompt::ChangeArgs,
};

const GET_EXAMPLES: &str = "\
The origin of a value is, in order of precedence:
  node     `tidelog config set --node N`
  cluster  `tidelog config set`
  static   the node's file, environment or flags
  default

Examples:
  tidelog config get                       everything that differs from its default
  tidelog config get log.retention.ms
  tidelog config get --all --node 2";

const SET_EXAMPLES: &str = "\
The value is stored in the cluster. It survives restarts, and overrides files and flags.

Examples:
  tidelog config set auto.create.topics.enable=false
  tidelog config set log.retention.ms=7d log.retention.bytes=10GiB
  tidelog config set logging.level=debug --node 2 --yes";

/// The subcommands of `tidelog config` that connect to a cluster.
#[derive(Debug, Subcommand)]
pub enum BrokerConfigCommand {
    /// Shows the settings of the running nodes, and the origin of each value
    #[command(after_help = GET_EXAMPLES)]
    Get(GetArgs),
    /// Changes settings of all nodes or of one, without a restart
    #[command(after_help = SET_EXAMPLES)]
    Set(SetArgs),
    /// Removes values that `config set` stored, so that the static value or the default applies
    Unset(UnsetArgs),
}

/// Arguments of `tidelog config get`.
#[derive(Debug, Args)]
pub struct GetArgs {
    /// The settings to show; by default, all that are set on at least one node
    #[arg(value_name = "KEY")]
    pub keys: Vec<String>,
    /// Also show the settings that have their default
    #[arg(long, short, conflicts_with = "keys")]
    pub all: bool,
    /// Show only this node's settings
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(i32).range(0..))]
    pub node: Option<i32>,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog config set`.
#[derive(Debug, Args)]
pub struct SetArgs {
    /// The settings and their new values
    #[arg(value_name = "KEY=VALUE", required = true)]
    pub pairs: Vec<String>,
    /// Where to store them.
    #[command(flatten)]
    pub target: TargetArgs,
}

/// Arguments of `tidelog config unset`.
#[derive(Debug, Args)]
pub struct UnsetArgs {
    /// Names of the settings to unset
    #[arg(value_name = "KEY", required = true)]
    pub keys: Vec<String>,
    /// Where to remove them.
    #[command(flatten)]
    pub target: TargetArgs,
}

/// The arguments that `config set` and `config unset` share.
#[derive(Debug, Args)]
pub struct TargetArgs {
    /// Change this node's own value, which overrides the cluster's
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(i32).range(0..))]
    pub node: Option<i32>,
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

pub(crate) async fn run(command: &BrokerConfigCommand) -> Result<(), Failure> {
    match command {
        BrokerConfigCommand::Get(args) => get::run(args).await,
        BrokerConfigCommand::Set(args) => change(&args.target, parse_pairs(&args.pairs)?).await,
        BrokerConfigCommand::Unset(args) => {
            let changes = args.keys.iter().map(|key| Change::unset(key));
            change(&args.target, changes.collect()).await
        }
    }
}

async fn change(args: &TargetArgs, changes: Vec<Change>) -> Result<(), Failure> {
    let run = async |preview: &mut _| set_unset::run(args, changes, preview).await;
    json_preview::run((args.output, args.change), run).await
}

/// Parses the pairs here, because clap's error would quote a malformed one, which may be a secret.
fn parse_pairs(pairs: &[String]) -> Result<Vec<Change>, Failure> {
    let parse = |(number, text): (usize, &String)| match parse_setting(text) {
        Ok((key, value)) => Ok(Change::set(&key, &value)),
        Err(why) if parse_pair(text).is_ok() => Err(Failure::new(Exit::Usage, why)),
        Err(why) => Err(Failure::new(Exit::Usage, format!("argument {number}: {why}"))
            .tip("join each key and its value with =, as in auto.create.topics.enable=false")),
    };
    (1..).zip(pairs).map(parse).collect()
}

/// The settings of the nodes that responded; at least one.
struct NodeSettings {
    by_id: BTreeMap<i32, Settings>,
    /// Whether every node that was queried responded.
    is_complete: bool,
}

impl NodeSettings {
    /// Queries one node, or all in the cached metadata. Notes those that don't respond.
    async fn fetch(cluster: &mut Cluster, node: Option<i32>) -> Result<NodeSettings, Failure> {
        let all = cluster.metadata.brokers.iter().map(|broker| broker.node_id.0);
        let ids: Vec<i32> = node.map_or_else(|| all.collect(), |id| vec![id]);
        let (mut by_id, mut failures) = (BTreeMap::new(), Vec::new());
        for id in ids {
            match requests::describe_node(cluster, id).await {
                Ok(settings) => drop(by_id.insert(id, settings)),
                Err(failure) => failures.push((id, failure)),
            }
        }
        if by_id.is_empty() {
            let no_broker = || Failure::new(Exit::Unavailable, "the cluster lists no broker");
            return Err(failures.pop().map_or_else(no_broker, |(_, failure)| failure));
        }
        for (id, failure) in &failures {
            if let Failure::Message { message, .. } = failure {
                note(&format!("the values of node {id} are unknown: {message}"));
            }
        }
        Ok(NodeSettings { by_id, is_complete: failures.is_empty() })
    }

    fn has_key(&self, key: &str) -> bool {
        self.by_id.values().any(|settings| settings.contains_key(key))
    }

    /// Builds the error for a key that no node has, with similar keys as a tip.
    fn unknown_key(&self, key: &str) -> Failure {
        let keys = self.by_id.values().take(1).flat_map(|settings| settings.keys());
        let failure = name_suggestions::unknown("broker setting", key, keys.map(String::as_str));
        if TopicSettings::property(key).is_some() {
            let alter = suggest("topic alter TOPIC").words(format!("-c {key}=VALUE"));
            return failure.append_tip(advice!["It is a topic setting: ", alter]);
        }
        match failure {
            Failure::Message { tip: None, .. } => {
                failure.tip(advice![suggest("config get --all"), " lists the settings"])
            }
            _ => failure,
        }
    }
}
