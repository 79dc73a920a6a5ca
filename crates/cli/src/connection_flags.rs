//! Adds this run's connection flags to the commands that it suggests.

use std::{env, sync::OnceLock};

use tidelog_admin::{command_error::Failure, status::report::DEFAULT_SERVER, text::printable};
use tidelog_protocol::extensions::mirror::AT_SOURCE;

use crate::{common_args::BrokerArgs, profile, status::render::with_connection_flags};

/// The commands that connect to no broker, and the one that a tip suggests to another user.
const UNCHANGED: [&str; 3] = ["tidelog wal ", "tidelog raft lead-alone", "tidelog acl why"];

/// The flags of the first connection. A process runs one command.
static FLAGS: OnceLock<BrokerArgs> = OnceLock::new();

/// Records the flags of the first connection.
pub(crate) fn remember(args: &BrokerArgs) {
    FLAGS.get_or_init(|| args.clone());
}

/// Returns the brokers that a suggested command must name.
pub(crate) fn servers_to_name(args: &BrokerArgs) -> &[String] {
    let servers = &args.bootstrap_servers[..];
    if servers == [DEFAULT_SERVER] && are_implied(servers) { &[] } else { servers }
}

/// Returns whether a command without flags would connect to these brokers.
fn are_implied(servers: &[String]) -> bool {
    let exported = env::var("TIDELOG_BOOTSTRAP_SERVERS");
    servers.join(",") == exported.as_deref().unwrap_or(DEFAULT_SERVER) && !profile::is_implied()
}

/// Makes the commands in backticks reach the same cluster.
pub(crate) fn for_this_cluster(text: &str) -> String {
    FLAGS.get().map_or_else(|| text.to_owned(), |args| add_to_commands(text, args))
}

/// Makes the commands in a failure's tip reach the same cluster.
pub(crate) fn add_to_tip(mut failure: Failure) -> Failure {
    if let Failure::Message { tip: Some(tip), .. } = &mut failure {
        *tip = for_this_cluster(tip);
    }
    failure
}

/// Adds the flags to the commands in backticks, except for those that the environment supplies.
pub(crate) fn add_to_commands(mut rest: &str, args: &BrokerArgs) -> String {
    let exported = env::var_os("TIDELOG_COMMAND_CONFIG");
    let mut text = String::new();
    while let Some(backtick) = rest.find("`tidelog ") {
        let (before, from_command) = rest.split_at(backtick + 1);
        let Some(length) = command_length(from_command) else { break };
        let (command, after) = from_command.split_at(length);
        let mut args = args.clone();
        args.command_config.take_if(|path| exported.as_deref() == Some(path.as_os_str()));
        if command.starts_with("tidelog raft status -b ") || are_implied(&args.bootstrap_servers) {
            args.bootstrap_servers.clear();
        }
        text += before;
        let is_unchanged = before.ends_with(AT_SOURCE)
            || command.ends_with(" --help")
            || UNCHANGED.iter().any(|it| command.starts_with(it));
        match is_unchanged {
            true => text += command,
            false => text += &printable(&with_connection_flags(command, &args)),
        }
        rest = after;
    }
    text + rest
}

/// Finds the backtick that ends a command. A quoted name may contain others.
fn command_length(text: &str) -> Option<usize> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    text.bytes().position(|byte| {
        is_quoted ^= byte == b'\'' && !is_escaped;
        is_escaped = byte == b'\\' && !is_quoted;
        byte == b'`' && !is_quoted
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_commands_in_a_tip_connect_as_the_failed_command_did() {
        let args = BrokerArgs {
            bootstrap_servers: vec!["a:1".to_owned()],
            command_config: Some("c".into()),
            timeout: Duration::ZERO,
        };
        for expected in [
            "run `tidelog topic alter --replicas 2FLAGS -- t`, or `tidelog statusFLAGS`.",
            r"it's `tidelog group describe 'a'\''`b'FLAGS`",
            "`tidelog wal verify`, `tidelog acl why`, `tidelog cluster --help`, `tidelog`",
            "`tidelog status",
            "delete them at the source with `tidelog topic trim`",
        ] {
            let text = add_to_commands(&expected.replace("FLAGS", ""), &args);
            assert_eq!(text, expected.replace("FLAGS", " -b a:1 --command-config c"));
        }
        let text = add_to_commands("`tidelog raft status -b b:2`", &args);
        assert_eq!(text, "`tidelog raft status -b b:2 --command-config c`");
    }
}
