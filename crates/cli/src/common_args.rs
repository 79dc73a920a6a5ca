//! Arguments shared by all commands: the bootstrap servers and the output format.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand, ValueEnum};
use tidelog_base::parse_timeout;

use crate::{
    acl::AclCommand,
    backup::BackupCommand,
    cluster::ClusterCommand,
    consume::ConsumeArgs,
    group::GroupCommand,
    lazy_args::LazyArgs,
    loss::LossCommand,
    mirror::{CheckArgs, MirrorCommand},
    produce::ProduceArgs,
    profile::ProfileCommand,
    quota::QuotaCommand,
    schema::SchemaCommand,
    status::StatusArgs,
    top::TopArgs,
    topic::TopicCommand,
    transaction::TransactionCommand,
    user::UserCommand,
};

/// The subcommands that act as a Kafka client.
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Lists, creates, describes, alters, trims, deletes and restores topics.
    #[command(subcommand)]
    Topic(LazyArgs<TopicCommand>),
    /// Writes lines to a topic, from a file or standard input.
    Produce(LazyArgs<ProduceArgs>),
    /// Prints, decodes and searches the records of topics.
    Consume(LazyArgs<ConsumeArgs>),
    /// Lists, describes, resets and deletes consumer groups.
    #[command(subcommand)]
    Group(LazyArgs<GroupCommand>),
    /// Lists, registers, checks and deletes schemas.
    #[command(subcommand)]
    Schema(LazyArgs<SchemaCommand>),
    /// Lists, describes and aborts transactions.
    #[command(subcommand)]
    Transaction(LazyArgs<TransactionCommand>),
    /// Lists, creates and deletes users, and changes their passwords.
    #[command(subcommand)]
    User(LazyArgs<UserCommand>),
    /// Adds, lists and deletes ACLs, and explains refusals.
    #[command(subcommand)]
    Acl(LazyArgs<AclCommand>),
    /// Lists, sets and removes the quotas of users, client ids and addresses.
    #[command(subcommand)]
    Quota(LazyArgs<QuotaCommand>),
    /// Checks every node, and names each problem with its remedy.
    Status(LazyArgs<StatusArgs>),
    /// Shows which users, client ids and partitions have the most load, and who is throttled.
    Top(LazyArgs<TopArgs>),
    /// Stores the connection flags of clusters under names.
    #[command(subcommand)]
    Profile(LazyArgs<ProfileCommand>),
    /// Grows, balances, shrinks, restarts and upgrades a cluster.
    #[command(subcommand)]
    Cluster(LazyArgs<ClusterCommand>),
    /// Creates, lists, verifies and restores backups of the whole cluster.
    #[command(subcommand)]
    Backup(LazyArgs<BackupCommand>),
    /// Copies topics from another cluster with the same offsets, and promotes them.
    #[command(subcommand)]
    Mirror(LazyArgs<MirrorCommand>),
    /// Lists and acknowledges the recorded losses of records and schemas.
    #[command(subcommand)]
    Loss(LazyArgs<LossCommand>),
}

impl ClientCommand {
    /// Returns the arguments of `mirror check`, which needs the server's rules for settings.
    #[must_use]
    pub fn as_mirror_check(&self) -> Option<&CheckArgs> {
        let ClientCommand::Mirror(command) = self else { return None };
        let MirrorCommand::Check(args) = &*command.0 else { return None };
        Some(args)
    }
}

/// Connection arguments: the bootstrap servers, the credentials and the request timeout.
#[derive(Debug, Clone, Args)]
pub struct BrokerArgs {
    /// Bootstrap brokers, separated by commas. unix:DATA_DIR connects to a local node through the
    /// Unix socket in its data directory (the operator socket)
    #[arg(
        long,
        short,
        alias = "bootstrap-server",
        value_name = "HOST:PORT",
        env = "TIDELOG_BOOTSTRAP_SERVERS",
        hide_env_values = true,
        default_value = "localhost:9092",
        value_delimiter = ','
    )]
    pub bootstrap_servers: Vec<String>,
    /// A client.properties file with the settings for TLS and SASL
    #[arg(long, value_name = "FILE", env = "TIDELOG_COMMAND_CONFIG", hide_env_values = true)]
    pub command_config: Option<PathBuf>,
    /// How long to wait for a response, such as 500ms or 1m
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_timeout)]
    pub timeout: Duration,
}

/// The output format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// For people.
    #[default]
    Table,
    /// For programs.
    Json,
}

/// Parses the separator between a key and its value.
pub(crate) fn parse_separator(text: &str) -> Result<String, String> {
    let text = unescape(text)
        .ok_or("expected text with no backslash escapes other than \\r, \\t, \\n, \\0 or \\\\")?;
    if text.is_empty() { Err("expected at least one character".to_owned()) } else { Ok(text) }
}

/// Expands `\t`, `\n`, `\r`, `\0` and `\\`, which shells pass through unchanged.
pub(crate) fn unescape(text: &str) -> Option<String> {
    let mut letters = text.chars();
    let mut unescaped = String::with_capacity(text.len());
    while let Some(letter) = letters.next() {
        unescaped.push(match letter {
            '\\' => match letters.next()? {
                'n' => '\n',
                't' => '\t',
                'r' => '\r',
                '0' => '\0',
                '\\' => '\\',
                _ => return None,
            },
            letter => letter,
        });
    }
    Some(unescaped)
}

#[cfg(test)]
mod tests {
    use clap::{Command, error::ErrorKind};

    use super::*;

    #[test]
    fn every_duration_flag_takes_bare_seconds_and_rejects_an_overflow() {
        for line in [
            "topic list --timeout",
            "status --wait",
            "status --stalled-after",
            "cluster can-stop 1 --wait",
            "acl preview --since",
        ] {
            let error = |duration: &str| {
                let mut words = Vec::from_iter(line.split(' ').map(str::to_owned));
                words.last_mut().unwrap().extend(["=", duration]);
                let command = Command::new("tidelog").no_binary_name(true);
                let parsed =
                    ClientCommand::augment_subcommands(command).try_get_matches_from(words);
                parsed.err().map(|error| error.kind())
            };
            let errors = ["5", "1m30s", "18446744073709551615s 1000000000ns"].map(error);
            assert_eq!(errors, [None, None, Some(ErrorKind::ValueValidation)], "{line}");
        }
    }
}
