//! Remembers this run's connection flags, for the commands that it suggests.

use std::{env, sync::OnceLock};

use tidelog_admin::{
    advice::{Advice, ConnectionFlags},
    status::report::DEFAULT_SERVER,
};

use crate::{common_args::BrokerArgs, profile};

/// The flags of the first connection. A process runs one command.
static FLAGS: OnceLock<ConnectionFlags> = OnceLock::new();

/// Records the flags of the first connection.
pub(crate) fn remember(args: &BrokerArgs) {
    FLAGS.get_or_init(|| of(args));
}

/// Returns the flags of the first connection, or none before it.
pub(crate) fn current() -> ConnectionFlags {
    FLAGS.get().cloned().unwrap_or_default()
}

/// Formats advice, with commands that reach the same cluster.
pub(crate) fn for_this_cluster(advice: impl Into<Advice>) -> String {
    advice.into().with_flags(&current()).to_string()
}

/// Returns the flags that a command needs, apart from those that the environment supplies.
pub(crate) fn of(args: &BrokerArgs) -> ConnectionFlags {
    let exported = env::var("TIDELOG_BOOTSTRAP_SERVERS");
    let are_servers_implied = !profile::is_implied()
        && args.bootstrap_servers.join(",") == exported.as_deref().unwrap_or(DEFAULT_SERVER);
    let exported = env::var_os("TIDELOG_COMMAND_CONFIG");
    let path = args.command_config.as_deref();
    let path = path.filter(|path| exported.as_deref() != Some(path.as_os_str()));
    ConnectionFlags {
        servers: if are_servers_implied { Vec::new() } else { args.bootstrap_servers.clone() },
        command_config: path.map(|path| path.display().to_string()),
    }
}
