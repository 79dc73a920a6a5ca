//! Connects a command to its cluster.

use tidelog_admin::{
    cluster_facts::{ClusterFacts, collect::collect_on},
    command_error::{Exit, Failure},
    connection_errors::RETRY_BACKOFF,
};
use tidelog_client::{ClientConfig, ClientSecurity, Cluster, RetryPolicy, operator_socket};

use crate::{common_args::BrokerArgs, connection_flags, prompt};

/// Connects to the cluster that the command's tips and confirmations then name.
pub(crate) async fn connect(args: &BrokerArgs) -> Result<Cluster, Failure> {
    connection_flags::remember(args);
    let cluster = open(args).await?;
    prompt::set_target(&format!("Cluster {}", cluster.server));
    Ok(cluster)
}

/// Connects with the timeouts and the retry policy of the commands.
pub(crate) async fn open(args: &BrokerArgs) -> Result<Cluster, Failure> {
    let config = ClientConfig {
        client_id: "tidelog-cli".to_owned(),
        connect_timeout: args.timeout.min(ClientConfig::default().connect_timeout),
        request_timeout: args.timeout,
        security: load_security(args)?,
        ..ClientConfig::default()
    };
    let retry =
        RetryPolicy { timeout: args.timeout, backoff: RETRY_BACKOFF, is_interruptible: true };
    Ok(Cluster::connect(args.bootstrap_servers.clone(), config, retry).await?)
}

/// Reads `--command-config`. The operator socket must work whatever is in that file.
pub(crate) fn load_security(args: &BrokerArgs) -> Result<ClientSecurity, Failure> {
    let has_tcp = args.bootstrap_servers.iter().any(|server| operator_socket(server).is_none());
    match args.command_config.as_ref().filter(|_| has_tcp) {
        Some(path) => ClientSecurity::load(path)
            .map_err(|error| Failure::new(Exit::Usage, format!("--command-config {error}"))),
        None => Ok(ClientSecurity::default()),
    }
}

/// Connects, and checks every node.
pub(crate) async fn collect(args: &BrokerArgs) -> Result<(Cluster, ClusterFacts), Failure> {
    collect_on(connect(args).await?, &args.bootstrap_servers).await
}

#[cfg(test)]
mod tests;
