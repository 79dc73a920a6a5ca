//! Compares the cluster and the registry in a `--command-config` file with a command's own.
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

use crate::{
    cluster_connection::open, common_args::BrokerArgs, output::note, schema_registry::built_in,
};

/// How long a cluster may take to report its id.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The keys that name brokers. librdkafka has both.
const SERVER_KEYS: [&str; 2] = ["bootstrap.servers", "metadata.broker.list"];

/// Fails if the file's bootstrap servers belong to another cluster than `servers`. If that can't
/// be determined, it fails for a destructive command, and warns for the others.
pub(crate) fn check_cluster(
    file: &Path,
    servers: &str,
    is_destructive: bool,
) -> Result<(), Failure> {
    SERVER_KEYS.iter().try_for_each(|key| check_servers(file, key, servers, is_destructive))
}

/// Fails unless one of the file's `urls` is that of the built-in registry of `servers`.
pub(crate) fn check_registry(file: &Path, urls: &str, servers: &str) -> Result<(), Failure> {
    let normalized = |url: &str| url.trim_end_matches('/').replace("//localhost:", "//127.0.0.1:");
    let used = block_on(registry_url(file, servers))?.as_deref().map(normalized);
    if split(urls).any(|url| Some(normalized(url)) == used) {
        return Ok(());
    }
    let file = file.display();
    let urls = Vec::from_iter(split(urls).map(redact)).join(",");
    let problem = format!(
        "{file} has schema.registry.url={urls}, but this command uses the registry of {servers}, \
         which may be another one"
    );
    Err(Failure::new(Exit::Usage, problem).tip("choose the registry with --schema-registry URL"))
}

fn check_servers(
    file: &Path,
    key: &str,
    servers: &str,
    is_destructive: bool,
) -> Result<(), Failure> {
    let Some(named) = value_of(file, key) else { return Ok(()) };
    if split(&named).any(|server| split(servers).any(|used| used == server)) {
        return Ok(());
    }
    let ids = block_on(join(cluster_id(file, servers), cluster_id(file, &named)))?;
    let (verb, is_refused) = match ids {
        (Some(used), Some(named)) if used == named => return Ok(()),
        (Some(_), Some(_)) => ("is", true),
        _ => ("may be", is_destructive),
    };
    let file = file.display();
    let named = redact(&named);
    let problem = format!(
        "{file} has {key}={named}, but this command connects to {servers}, which \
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
    let text = file.is_file().then(|| text_file::read_lossy(file))?.ok()?;
    let (entries, _) = properties::read(&text);
    let pairs = || entries.iter().map(|entry| (entry.key.as_str(), entry.value.as_str()));
    let (_, value) = pairs().rfind(|(name, _)| *name == key)?;
    let resolved = ConfigProviders::new(pairs(), env::vars_os()).resolve(value).ok().flatten();
    Some(resolved.unwrap_or_else(|| value.to_owned())).filter(|it| !it.trim().is_empty())
}

fn split(servers: &str) -> impl Iterator<Item = &str> {
    servers.split(',').map(str::trim)
}

fn block_on<T>(lookup: impl Future<Output = T>) -> Result<T, Failure> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let found = runtime.block_on(lookup);
    // The lookup of a host name may still block a thread.
    runtime.shutdown_background();
    Ok(found)
}

fn lookup_args(file: &Path, servers: &str) -> BrokerArgs {
    BrokerArgs {
        bootstrap_servers: split(servers).map(str::to_owned).collect(),
        command_config: Some(file.to_owned()),
        timeout: LOOKUP_TIMEOUT,
    }
}

async fn registry_url(file: &Path, servers: &str) -> Option<String> {
    let args = lookup_args(file, servers);
    let mut cluster = timeout(LOOKUP_TIMEOUT, open(&args)).await.ok()?.ok()?;
    let (registry, _) = built_in(&mut cluster, &args).await.ok()??;
    Some(registry.url.expose().to_owned())
}

async fn cluster_id(file: &Path, servers: &str) -> Option<String> {
    let args = lookup_args(file, servers);
    let mut cluster = timeout(LOOKUP_TIMEOUT, open(&args)).await.ok()?.ok()?;
    cluster.refresh(Some(&[])).await.ok()?;
    cluster.metadata.cluster_id.as_deref().map(str::to_owned)
}
