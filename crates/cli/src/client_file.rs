//! Compares the cluster that a `--command-config` file names with the one that a command uses.
//!
//! The file never selects the cluster, because a script may share one login among several.

use std::{env, path::Path, time::Duration};

use futures_util::future::join;
use tidelog_admin::{
    command_error::{Exit, Failure},
    text::printable,
};
use tidelog_security::{config_providers::ConfigProviders, text_file};
use tidelog_types::{properties, secret::redact};
use tokio::{runtime::Builder, time::timeout};

use crate::{cluster_connection::open, common_args::BrokerArgs, output::note};

/// How long a cluster may take to report its id.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Fails if the file's `bootstrap.servers` belong to another cluster than `servers`. If that can't
/// be determined, it fails for a destructive command, and warns for the others.
pub(crate) fn check_cluster(
    file: &Path,
    servers: &str,
    is_destructive: bool,
) -> Result<(), Failure> {
    let Some(named) = value_of(file, "bootstrap.servers") else { return Ok(()) };
    if split(&named).any(|server| split(servers).any(|used| used == server)) {
        return Ok(());
    }
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let ids = runtime.block_on(join(cluster_id(file, servers), cluster_id(file, &named)));
    // The lookup of a host name may still block a thread.
    runtime.shutdown_background();
    let (verb, is_refused) = match ids {
        (Some(used), Some(named)) if used == named => return Ok(()),
        (Some(_), Some(_)) => ("is", true),
        _ => ("may be", is_destructive),
    };
    let (file, named) = (file.display(), redact(&named));
    let problem = format!(
        "{file} has bootstrap.servers={named}, but this command connects to {servers}, which \
         {verb} another cluster"
    );
    let tip = "choose the cluster with -b HOST:PORT";
    if is_refused {
        return Err(Failure::new(Exit::Usage, problem).tip(tip));
    }
    note(&printable(&format!("warning: {problem}; {tip}")));
    Ok(())
}

/// Returns a key's value, unless it is empty. The command itself reports an unreadable file.
pub(crate) fn value_of(file: &Path, key: &str) -> Option<String> {
    // A pipe can be read only once, and the command needs its login.
    let text = file.is_file().then(|| text_file::read(file))?.ok()?;
    let (entries, _) = properties::read(&text);
    let pairs = || entries.iter().map(|entry| (entry.key.as_str(), entry.value.as_str()));
    let (_, value) = pairs().rfind(|(name, _)| *name == key)?;
    let resolved = ConfigProviders::new(pairs(), env::vars_os()).resolve(value).ok().flatten();
    Some(resolved.unwrap_or_else(|| value.to_owned())).filter(|it| !it.trim().is_empty())
}

fn split(servers: &str) -> impl Iterator<Item = &str> {
    servers.split(',').map(str::trim)
}

async fn cluster_id(file: &Path, servers: &str) -> Option<String> {
    let args = BrokerArgs {
        bootstrap_servers: split(servers).map(str::to_owned).collect(),
        command_config: Some(file.to_owned()),
        timeout: LOOKUP_TIMEOUT,
    };
    let mut cluster = timeout(LOOKUP_TIMEOUT, open(&args)).await.ok()?.ok()?;
    cluster.refresh(Some(&[])).await.ok()?;
    cluster.metadata.cluster_id.as_deref().map(str::to_owned)
}
