//! Adds this run's connection flags to the commands in the tip of an error.

use std::{env, ffi::OsStr, sync::OnceLock};

use tidelog_admin::{command_error::Failure, status::report::DEFAULT_SERVER, text::printable};

use crate::{common_args::BrokerArgs, status::render::with_connection_flags};

/// The commands that connect to no broker, and the one that a tip suggests to another user.
const UNCHANGED: [&str; 3] = ["tidelog wal ", "tidelog raft lead-alone", "tidelog acl why"];

/// The flags of the first connection. A process runs one command.
static FLAGS: OnceLock<BrokerArgs> = OnceLock::new();

/// Records the flags, except for those that a pasted command gets from the environment too.
pub(crate) fn remember(args: &BrokerArgs) {
    let is_set = |name, value: &OsStr| env::var_os(name).is_some_and(|set| set == value);
    let mut args = args.clone();
    if is_set("TIDELOG_BOOTSTRAP_SERVERS", args.bootstrap_servers.join(",").as_ref()) {
        args.bootstrap_servers = vec![DEFAULT_SERVER.to_owned()];
    }
    args.command_config.take_if(|path| is_set("TIDELOG_COMMAND_CONFIG", path.as_os_str()));
    FLAGS.get_or_init(|| args);
}

/// Makes the commands in a failure's tip reach the same cluster.
pub(crate) fn add_to_tip(mut failure: Failure) -> Failure {
    if let (Failure::Message { tip: Some(tip), .. }, Some(args)) = (&mut failure, FLAGS.get()) {
        *tip = add_to_commands(tip, args);
    }
    failure
}

fn add_to_commands(mut rest: &str, args: &BrokerArgs) -> String {
    let mut text = String::new();
    while let Some(backtick) = rest.find("`tidelog ") {
        let (before, from_command) = rest.split_at(backtick + 1);
        let Some(length) = command_length(from_command) else { break };
        let (command, after) = from_command.split_at(length);
        let mut args = args.clone();
        if command.starts_with("tidelog raft status -b ") {
            args.bootstrap_servers = vec![DEFAULT_SERVER.to_owned()];
        }
        text += before;
        match command.ends_with(" --help") || UNCHANGED.iter().any(|it| command.starts_with(it)) {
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
        ] {
            let text = add_to_commands(&expected.replace("FLAGS", ""), &args);
            assert_eq!(text, expected.replace("FLAGS", " -b a:1 --command-config c"));
        }
        let text = add_to_commands("`tidelog raft status -b b:2`", &args);
        assert_eq!(text, "`tidelog raft status -b b:2 --command-config c`");
    }
}
