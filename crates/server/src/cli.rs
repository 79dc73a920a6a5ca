//! The command-line definition of `tidelog`, including its `--help` text.

use std::{
    env,
    ffi::OsString,
    io::{self, Write as _},
    path::PathBuf,
    process,
};

use clap::{ArgMatches, Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use tidelog_admin::{command_error::Failure, config::units::parse_setting};
use tidelog_bench::BenchArgs;
use tidelog_cli::{BrokerConfigCommand, ClientCommand, Invocation, LazyArgs, profile_flags};

use crate::{
    dev::DevArgs,
    settings::{Diagnostic, Origin, RawSetting, key_prefix},
    tools::{
        accept_loss::AcceptLoss,
        cert::CertCommand,
        export::Export,
        force_sole_voter::LeadAlone,
        generate::GenerateCommand,
        inspect::{Output, RaftCommand, WalCommand},
        segment_dump::Dump,
        truncated_records::Truncated,
    },
    usage,
};

/// A Kafka-compatible streaming broker: an acknowledged record is on disk.
///
/// Without a command, starts one node: data in ./tidelog-data, clients on port 9092, metrics and
/// health on 127.0.0.1:9644.
#[derive(Debug, Parser)]
#[command(name = "tidelog", version = env!("VERSION_AND_COMMIT"))]
#[command(args_conflicts_with_subcommands = true)]
pub struct Cli {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// The options for starting a node, used if no subcommand is given.
    #[command(flatten)]
    pub node: NodeArgs,
    /// For a command that connects: take its cluster from this profile [env: TIDELOG_PROFILE]
    #[arg(long, value_name = "NAME", global = true, display_order = 1000)]
    profile: Option<String>,
}

/// The subcommands of `tidelog`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Starts a node.
    Serve(NodeArgs),
    /// Commands for topics, records, groups and transactions.
    #[command(flatten)]
    Client(ClientCommand),
    /// Prints every setting, as a configuration file with the defaults.
    Settings(SettingsArgs),
    /// Shows and changes the settings of running nodes, or checks a configuration file.
    #[command(subcommand)]
    Config(LazyArgs<ConfigCommand>),
    /// Signs and renews certificates with the CA of `serve --secure`.
    #[command(subcommand)]
    Cert(CertCommand),
    /// Prints alert rules, a dashboard, a systemd unit or shell completions.
    #[command(subcommand)]
    Generate(GenerateCommand),
    /// Starts nodes on this machine as a cluster, for experiments and an application's tests.
    Dev(DevArgs),
    /// Measures a Kafka-compatible broker under load.
    Bench(LazyArgs<BenchArgs>),
    /// Shows a cluster's metadata quorum or a node's metadata log, or recovers from a lost
    /// majority.
    #[command(subcommand)]
    Raft(MetadataCommand),
    /// Shows, verifies or exports a node's records on disk, or accepts their loss.
    #[command(subcommand)]
    Wal(LogCommand),
}

/// The subcommands of `tidelog raft`.
#[derive(Debug, Subcommand)]
pub enum MetadataCommand {
    /// Read-only commands.
    #[command(flatten)]
    Look(RaftCommand),
    /// Makes a stopped node the sole voter, after a majority of voters is permanently lost.
    LeadAlone(LeadAlone),
}

/// The subcommands of `tidelog wal`.
#[derive(Debug, Subcommand)]
pub enum LogCommand {
    /// Read-only commands.
    #[command(flatten)]
    Look(WalCommand),
    /// Accepts the loss of a stopped node's damaged records, to make their partitions available.
    AcceptLoss(AcceptLoss),
    /// Lists, prints or deletes the saved copies of the records that a node has truncated.
    Truncated(Truncated),
    /// Prints the records of segment files as JSON lines, for `tidelog produce --input json`.
    Dump(Dump),
    /// Prints the acknowledged records of stopped nodes by topic, for `tidelog produce --input
    /// json`; exits with 1 if any may be missing.
    Export(Export),
}

/// Arguments of `tidelog settings`.
#[derive(Debug, Args)]
pub struct SettingsArgs {
    /// Prints the values that a start with the same options uses, and where each was set
    #[arg(long)]
    pub effective: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Output::Table, requires = "effective")]
    pub output: Output,
    /// The options that the node would be started with.
    #[command(flatten)]
    pub serve: ServeArgs,
}

/// The subcommands of `tidelog config`.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Commands for running nodes.
    #[command(flatten)]
    Brokers(BrokerConfigCommand),
    /// Prints the problems and warnings that a start would print; exits with 2 if it would fail.
    Check {
        /// TOML, or Kafka's server.properties; without one, the environment alone is checked
        #[arg(value_name = "FILE")]
        file: Option<PathBuf>,
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Output::Table)]
        output: Output,
    },
}

/// Arguments of `tidelog serve`.
#[derive(Debug, Args)]
pub struct NodeArgs {
    /// The node's settings.
    #[command(flatten)]
    pub serve: ServeArgs,
    /// How to print the addresses once the node is ready; json prints one line
    #[arg(long, short, value_enum, default_value_t = Output::Table)]
    pub output: Output,
    /// Ends when this process, the parent, does; used by `tidelog dev`
    #[arg(long, hide = true, value_name = "PID")]
    pub ends_with_parent: Option<i32>,
}

/// Options for starting a node. Flags override the environment, which overrides the file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct ServeArgs {
    /// Configuration file: TOML with Kafka's names as quoted keys, or Kafka's server.properties
    #[arg(long, short, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Directory for all data of this node (log.dirs)
    #[arg(long, value_name = "DIRECTORY")]
    pub data_dir: Option<String>,
    /// Address to listen on for clients, such as 127.0.0.1:9092; several with names, such as
    /// PLAINTEXT://:9092,OUTSIDE://:19092 (listeners)
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    pub listen: Vec<String>,
    /// Address that clients are told to connect to, one for each listener; needed for clients on
    /// other machines (advertised.listeners)
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    pub advertise: Vec<String>,
    /// Address of the console, metrics and health, with https:// for TLS; ""
    /// turns them off (admin.listener)
    #[arg(long, value_name = "HOST:PORT")]
    pub admin: Option<String>,
    /// Address of the schema registry, with https:// for TLS; off by default (registry.listener)
    #[arg(long, value_name = "HOST:PORT")]
    pub registry: Option<String>,
    /// This node's id in its cluster (node.id)
    #[arg(long, value_name = "NUMBER")]
    pub node_id: Option<String>,
    /// Requires TLS, a login and ACLs. An empty directory gets a CA, a certificate and the user
    /// admin, and then stays secure without this flag
    #[arg(long)]
    pub secure: bool,
    /// Any other setting; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub set: Vec<String>,
}

impl Cli {
    /// Parses the command line, with the flags of its profile. On failure, prints the error and
    /// exits.
    pub fn read() -> Cli {
        // Help for a pipe is not wrapped, so that `grep` finds a flag's whole description.
        let mut root = Cli::command().term_width(0);
        let mut arguments = Vec::from_iter(env::args_os());
        let (cli, typed) = parse(&mut root, &arguments);
        let command = innermost_command(&mut root, &typed);
        let flags = or_exit(profile_flags(command, innermost(&typed), cli.profile.as_deref()));
        *command = std::mem::take(command).mut_args(|flag| match flag.get_long() {
            Some(long) if flags.without_variable.contains(&long) => flag.env(None),
            _ => flag,
        });
        let operands = arguments.iter().position(|it| it == "--").unwrap_or(arguments.len());
        let (cli, effective) = if flags.added.is_empty() {
            (cli, typed.clone())
        } else {
            arguments.splice(operands..operands, flags.added.into_iter().map(OsString::from));
            parse(&mut root, &arguments)
        };
        let invocation = Invocation {
            name: typed.subcommand_name().unwrap_or_default(),
            command: innermost_command(&mut root, &typed),
            typed: innermost(&typed),
            effective: innermost(&effective),
        };
        or_exit(invocation.check());
        cli
    }
}

fn parse(root: &mut clap::Command, arguments: &[OsString]) -> (Cli, ArgMatches) {
    let parsed = root.try_get_matches_from_mut(arguments);
    let parsed = parsed.and_then(|matches| Ok((Cli::from_arg_matches(&matches)?, matches)));
    parsed.unwrap_or_else(|error| usage::improve(error, Cli::command(), arguments).exit())
}

fn innermost(matches: &ArgMatches) -> &ArgMatches {
    matches.subcommand().map_or(matches, |(_, inner)| innermost(inner))
}

fn innermost_command<'a>(
    outer: &'a mut clap::Command,
    matches: &ArgMatches,
) -> &'a mut clap::Command {
    let Some((name, matches)) = matches.subcommand() else { return outer };
    let inner = outer.find_subcommand_mut(name).expect("a parsed subcommand must exist");
    innermost_command(inner, matches)
}

fn or_exit<T>(result: Result<T, Failure>) -> T {
    result.unwrap_or_else(|failure| {
        let _ = write!(io::stderr(), "{failure}");
        process::exit(failure.exit_code().into())
    })
}

impl ServeArgs {
    /// Converts the flags to settings, in the order in which they apply. Malformed flags are added
    /// to `problems`.
    pub fn to_settings(&self, problems: &mut Vec<Diagnostic>) -> Vec<RawSetting> {
        let mut refuse =
            |flag, text| problems.push(Diagnostic { origin: Origin::Flag(flag), text });
        for (flag, addresses) in [("--listen", &self.listen), ("--advertise", &self.advertise)] {
            for address in addresses.iter().filter(|address| !address.contains(':')) {
                let expected = "expected HOST:PORT, such as 127.0.0.1:9092, or NAME://HOST:PORT";
                refuse(flag, format!("{address:?}: {expected}"));
            }
        }
        let unnamed = if self.secure { "SASL_SSL" } else { "PLAINTEXT" };
        let named = [
            ("--data-dir", "log.dirs", self.data_dir.clone()),
            ("--listen", "listeners", listeners(&self.listen, unnamed)),
            ("--advertise", "advertised.listeners", listeners(&self.advertise, unnamed)),
            ("--admin", "admin.listener", self.admin.clone()),
            ("--registry", "registry.listener", self.registry.clone()),
            ("--node-id", "node.id", self.node_id.clone()),
        ];
        let given = |flag, key: &str, value: &str| {
            let (key, value) = (key.trim().to_owned(), value.trim().to_owned());
            RawSetting { key, value, origin: Origin::Flag(flag) }
        };
        let named = named.into_iter().filter_map(|(flag, key, value)| Some((flag, key, value?)));
        let mut settings: Vec<RawSetting> =
            named.map(|(flag, key, value)| given(flag, key, &value)).collect();
        for text in &self.set {
            match text.split_once('=') {
                Some((key, value)) => match parse_setting(text) {
                    Ok((key, value)) => settings.push(given("--set", &key, &value)),
                    // The setting's own check says what is wrong.
                    Err(_) => settings.push(given("--set", key, value)),
                },
                None => refuse("--set", format!("{:?}: expected KEY=VALUE", key_prefix(text))),
            }
        }
        settings
    }
}

/// Formats addresses as a Kafka `listeners` value. An address without a listener name gets
/// `unnamed`.
fn listeners(addresses: &[String], unnamed: &str) -> Option<String> {
    let named = |address: &String| match address.contains("://") {
        true => address.trim().to_owned(),
        false => format!("{unnamed}://{}", address.trim()),
    };
    // The caller has already reported addresses without a port.
    let named: Vec<String> = addresses.iter().filter(|a| a.contains(':')).map(named).collect();
    (!named.is_empty()).then(|| named.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    /// The commands that connect to no broker, with their subcommands.
    const OFFLINE: [&str; 12] = [
        "serve",
        "profile",
        "settings",
        "config check",
        "cert",
        "dev",
        "generate",
        "wal",
        "raft log",
        "raft lead-alone",
        "bench report",
        "bench compare",
    ];

    #[test]
    fn every_command_that_connects_has_the_same_connection_flags() {
        let mut root = Cli::command();
        root.build();
        let mut unchecked: Vec<&clap::Command> = root.get_subcommands().collect();
        let mut checked = Vec::new();
        while let Some(command) = unchecked.pop() {
            let name = command.get_bin_name().unwrap().strip_prefix("tidelog ").unwrap();
            if command.get_name() == "help" || OFFLINE.contains(&name) {
                continue;
            }
            unchecked.extend(command.get_subcommands());
            if command.is_subcommand_required_set() {
                continue;
            }
            let flag = |long| {
                let found = command.get_arguments().find(|flag| {
                    flag.get_long_and_visible_aliases().is_some_and(|names| names.contains(&long))
                });
                found.unwrap_or_else(|| panic!("`{name}` lacks --{long}"))
            };
            let variable = |long| flag(long).get_env().and_then(|name| name.to_str());
            let servers = flag("bootstrap-servers");
            assert_eq!(servers.get_short(), Some('b'), "{name}");
            assert_eq!(servers.get_all_aliases(), Some(vec!["bootstrap-server"]), "{name}");
            assert_eq!(variable("command-config"), Some("TIDELOG_COMMAND_CONFIG"), "{name}");
            // `raft status` reads the variable itself, because `--data-dir` overrides it.
            let expected = (name != "raft status").then_some("TIDELOG_BOOTSTRAP_SERVERS");
            assert_eq!(variable("bootstrap-servers"), expected, "{name}");
            let timeout = clap::Command::new("").arg(flag("timeout").clone());
            for (value, is_valid) in [("500ms", true), ("1h", true), ("0s", false)] {
                let parsed = timeout.clone().try_get_matches_from(["", "--timeout", value]);
                assert_eq!(parsed.is_ok(), is_valid, "{name} --timeout {value}");
            }
            checked.push(name);
        }
        for name in ["bench", "bench verify", "raft status", "config set", "topic trim", "status"] {
            assert!(checked.contains(&name), "{name} is not among {checked:?}");
        }
    }

    #[test]
    fn wait_takes_the_next_word_only_where_that_is_no_operand() {
        for line in
            ["status --wait 5m", "status --wait=5m", "status --wait", "cluster can-stop --wait 2"]
        {
            let parsed = Cli::try_parse_from(["tidelog"].into_iter().chain(line.split(' ')));
            assert!(parsed.is_ok(), "{line}: {parsed:?}");
        }
    }

    #[test]
    fn flags_become_settings() {
        let read = |line: &[&str]| {
            let line = ["tidelog"].iter().chain(line);
            let mut problems = Vec::new();
            let given = Cli::try_parse_from(line)
                .expect("valid flags")
                .node
                .serve
                .to_settings(&mut problems);
            let given = given.iter().map(|g| format!("{}: {}={}", g.origin, g.key, g.value));
            (
                given.collect::<Vec<_>>(),
                problems.iter().map(Diagnostic::to_string).collect::<Vec<_>>(),
            )
        };
        for (line, expected) in [
            (&["--set", "num.partitions = 3"][..], "--set: num.partitions=3"),
            (&["--set", "log.retention.ms=1s"], "--set: log.retention.ms=1000"),
            (&["--listen", "127.0.0.1:0"], "--listen: listeners=PLAINTEXT://127.0.0.1:0"),
            (
                &["--listen", ":1, OUT://:2", "--listen", "IN://:3"],
                "--listen: listeners=PLAINTEXT://:1,OUT://:2,IN://:3",
            ),
            (
                &["--advertise", "OUT://a:2", "--advertise", "b:1"],
                "--advertise: advertised.listeners=OUT://a:2,PLAINTEXT://b:1",
            ),
        ] {
            assert_eq!(read(line), (vec![expected.to_owned()], vec![]), "{line:?}");
        }
        let address = "expected HOST:PORT, such as 127.0.0.1:9092, or NAME://HOST:PORT";
        for (flag, value, expected) in [
            ("--set", "x", "expected KEY=VALUE"),
            ("--listen", "9092", address),
            ("--advertise", "", address),
        ] {
            let expected_problems = vec![format!("{flag}: {value:?}: {expected}")];
            assert_eq!(
                read(&[flag, value]),
                (vec![], expected_problems),
                "one mistake is told once"
            );
        }
    }
}
