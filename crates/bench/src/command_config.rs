//! `--command-config`: how the load tool encrypts its connections and logs in.

use std::path::Path;

use anyhow::{Result, ensure};
use clap::Args;
use serde::{Serialize, Serializer};
use tidelog_client::{
    AttemptError, ClientConfig, ClientError, ClientSecurity, CommandConfigError, is_closed_by_peer,
    operator_socket,
};

/// The security options of a load.
#[derive(Debug, Clone, Default, Args, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct SecurityArgs {
    /// A client.properties file with the settings for TLS and SASL.
    #[arg(long, value_name = "FILE", env = "TIDELOG_COMMAND_CONFIG", value_parser = load)]
    command_config: Option<CommandConfig>,
}

/// A file that has been read. A report has only its path.
#[derive(Debug, Clone)]
struct CommandConfig {
    path: String,
    security: ClientSecurity,
}

impl SecurityArgs {
    /// Returns the default configuration of a connection, with these options.
    pub(crate) fn client_config(&self) -> ClientConfig {
        let security = self.command_config.as_ref().map(|config| config.security.clone());
        ClientConfig { security: security.unwrap_or_default(), ..ClientConfig::default() }
    }

    /// Returns the file's path, if there is one.
    pub(crate) fn path(&self) -> Option<&str> {
        self.command_config.as_ref().map(|config| config.path.as_str())
    }
}

fn load(path: &str) -> Result<CommandConfig, CommandConfigError> {
    Ok(CommandConfig { path: path.to_owned(), security: ClientSecurity::load(Path::new(path))? })
}

impl Serialize for CommandConfig {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.path)
    }
}

/// Rejects the operator socket, because a load connects to the leaders' advertised addresses.
pub(crate) fn check_servers(servers: &[String]) -> Result<()> {
    ensure!(
        servers.iter().all(|server| operator_socket(server).is_none()),
        "--bootstrap-servers unix:PATH: a benchmark can't use the operator socket; use HOST:PORT"
    );
    Ok(())
}

/// Returns whether the client lacks a right, or TLS or its login fails permanently.
pub(crate) fn is_refusal(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        cause.downcast_ref().is_some_and(AttemptError::is_refusal)
            || cause.downcast_ref().is_some_and(ClientError::is_refusal)
    })
}

/// Adds a hint to an error that a port with TLS or SASL causes for a client without them.
pub(crate) fn explain_close(error: anyhow::Error) -> anyhow::Error {
    let is_closed = error.chain().any(|cause| {
        cause.downcast_ref::<std::sync::Arc<_>>().is_some_and(|cause| is_closed_by_peer(cause))
    });
    match is_closed {
        true => anyhow::anyhow!("{error:#}; a port with TLS or SASL needs --command-config FILE"),
        false => error,
    }
}
