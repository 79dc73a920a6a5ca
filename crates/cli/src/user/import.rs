//! `tidelog user import`: copies Apache Kafka's SCRAM users, who keep their passwords.

use std::{collections::BTreeMap, path::PathBuf};

use clap::Args;
use tidelog_admin::{
    command_error::{Exit, Failure},
    reassignment::requests::{check, with_failover},
    text::{count, shell_word},
    user::{VERSION, listed, super_users},
};
use tidelog_client::Cluster;
use tidelog_protocol::user_import::{Users, to_request};
use tidelog_types::{ErrorCode, scram_credential::ImportedUser};

use super::source;
use crate::{
    cluster_connection::connect,
    common_args::BrokerArgs,
    interruptible,
    output::{self, Align},
    prompt::ChangeArgs,
    security_level,
};

/// So many fit into one Raft entry, even with the longest names and salts.
const USERS_PER_REQUEST: usize = 200;

pub(super) const EXAMPLES: &str = "\
The command only reads the source, so Kafka may be running. It deletes no user, and can be repeated.

Examples:
  tidelog user import /var/lib/kafka/__cluster_metadata-0 --exclude admin
  tidelog user import /var/lib/kafka/__cluster_metadata-0 --user shop --replace
  kafka-configs.sh --zookeeper zk:2181 --describe --entity-type users | tidelog user import - -y";

/// Arguments of `tidelog user import`.
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// Kafka's folder __cluster_metadata-0, or a file with the output of kafka-configs --zookeeper
    /// (- is standard input)
    source: PathBuf,
    /// Import only this user; can be repeated
    #[arg(long, value_name = "NAME", conflicts_with = "exclude")]
    user: Vec<String>,
    /// Leave this user out; can be repeated
    #[arg(long, value_name = "NAME")]
    exclude: Vec<String>,
    /// Overwrite all credentials of the users that --user names
    #[arg(long, requires = "user", conflicts_with = "exclude")]
    replace: bool,
    #[command(flatten)]
    change: ChangeArgs,
    #[command(flatten)]
    brokers: BrokerArgs,
}

/// The reason for each user who was not imported.
type Rejections = BTreeMap<String, String>;

impl ImportArgs {
    fn selects(&self, name: &String) -> bool {
        (self.user.is_empty() || self.user.contains(name)) && !self.exclude.contains(name)
    }
}

/// Reads the source before Ctrl-C is handled, because that read can't be cancelled.
pub(super) async fn run(args: &ImportArgs) -> Result<(), Failure> {
    let users = select(args, source::read(&args.source)?)?;
    interruptible(Box::pin(import(args, users))).await
}

/// Rejects unknown names, because a misspelled exclusion would import its user.
fn select(args: &ImportArgs, users: Users) -> Result<Vec<ImportedUser>, Failure> {
    if let Some(name) = args.user.iter().chain(&args.exclude).find(|it| !users.contains_key(*it)) {
        return Err(Failure::new(Exit::NotFound, format!("the source has no user {name}"))
            .tip("--dry-run without --user and --exclude lists its users"));
    }
    let selected = users.into_iter().filter(|(name, _)| args.selects(name));
    let may_replace = args.replace;
    Ok(selected
        .map(|(name, credentials)| ImportedUser { name, credentials, may_replace })
        .collect())
}

async fn import(args: &ImportArgs, mut users: Vec<ImportedUser>) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    security_level::require(&cluster, "importing users").await?;
    preview(args, &mut cluster, &users).await?;
    let selected = users.len();
    let problem = |user: &ImportedUser| Some((user.name.clone(), user.check().err()?.to_owned()));
    let mut rejections = Rejections::from_iter(users.iter().filter_map(problem));
    users.retain(|user| !rejections.contains_key(&user.name));
    if !args.change.should_apply(&format!("Import {}?", count(users.len() as u64, "user")))? {
        return Ok(());
    }
    for chunk in users.chunks(USERS_PER_REQUEST) {
        let sent = with_failover(&mut cluster, async |cluster| send(cluster, chunk).await).await;
        rejections.extend(sent?);
    }
    let imported = count((selected - rejections.len()) as u64, "user");
    output::text(&format!("this cluster has the source's credentials of {imported}\n"))?;
    if rejections.is_empty() {
        return Ok(());
    }
    let message = format!("did not import {}", count(rejections.len() as u64, "user"));
    let mut failure = Failure::new(Exit::Failed, message);
    for (name, reason) in rejections {
        failure = failure.detail(&format!("{}: {reason}", shell_word(&name)));
    }
    Err(failure.tip("--user NAME --replace overwrites a user, and --exclude NAME leaves one out"))
}

async fn preview(
    args: &ImportArgs,
    cluster: &mut Cluster,
    users: &[ImportedUser],
) -> Result<(), Failure> {
    let here = listed(cluster).await?.into_iter().map(|user| (user.name, user.mechanisms));
    let mut here = BTreeMap::from_iter(here);
    let super_users = super_users(cluster).await.unwrap_or_else(|| {
        output::note("warning: super users are not marked, because super.users can't be read");
        Vec::new()
    });
    let row = |name: &str, mechanisms: String, state: &str| {
        let is_super_user = super_users.iter().any(|it| it.strip_prefix("User:") == Some(name));
        let mark = if is_super_user { ", SUPER USER" } else { "" };
        vec![output::name_cell(name), mechanisms, format!("{state}{mark}")]
    };
    let mut rows = Vec::new();
    for user in users {
        let state = match (user.check(), here.remove(&user.name)) {
            (Err(reason), _) => format!("unacceptable ({reason})"),
            (Ok(()), None) => "new".to_owned(),
            (Ok(()), Some(_)) if user.may_replace => "existing, will be replaced".to_owned(),
            (Ok(()), Some(_)) => "existing".to_owned(),
        };
        let mechanisms = user.credentials.iter();
        let mechanisms = mechanisms.map(|(it, keys)| format!("{}:{}", it.name(), keys.iterations));
        rows.push(row(&user.name, Vec::from_iter(mechanisms).join(","), &state));
    }
    here.retain(|name, _| args.selects(name));
    rows.extend(here.iter().map(|(name, mechanisms)| row(name, mechanisms.join(","), "only here")));
    output::table(&["user", "mechanism:iterations", "state"].map(|it| (it, Align::Left)), rows)?;
    if cluster.config.security.tls.is_none() && !cluster.is_operator() {
        output::note("warning: this connection has no TLS, so it would expose the users' keys");
    }
    Ok(())
}

async fn send(cluster: &Cluster, users: &[ImportedUser]) -> Result<Rejections, Failure> {
    let mut rejections = Rejections::new();
    for result in cluster.send(&to_request(users), VERSION).await?.results {
        let code = result.error_code;
        let message = result.error_message.as_deref();
        match ErrorCode::from_wire(code) {
            Some(ErrorCode::DuplicateResource | ErrorCode::UnacceptableCredential) => {
                rejections.insert(result.user.to_string(), message.unwrap_or_default().to_owned());
            }
            _ => check(code, "cannot import all users", message)?,
        }
    }
    Ok(rejections)
}
