//! `tidelog status`: a one-screen summary of broker health, blocking transactions and group lag.

mod admin_port;
mod blocking_transactions;
mod brokers;
mod data_loss;
mod partition_health;
mod peer_security;

use clap::Args;
use serde_json::{Value, json};
use tidelog_client::{ClientSecurity, Cluster, PageError};

use crate::{
    cluster_connection::{connect, load_security},
    command_error::{Exit, Failure},
    common_args::{BrokerArgs, Output},
    finalize_upgrade::Level,
    group::queries::{self, ListedGroupInfo, Listing},
    output::{self, Align, NONE, abbreviated_list, count, format_table},
};
use admin_port::AdminPages;
use blocking_transactions::BlockingTransaction;
use brokers::Broker;
use peer_security::PeerSecurity;

const EXIT_CODES: &str = "Exits with 0 if all is well, 5 if there are problems, and 4 if no broker \
                          answers.";
/// The maximum number of groups shown; those with the highest lag come first.
const GROUPS_MAX: usize = 10;
/// The maximum number of blocking transactions shown as problems, and as notes.
const TRANSACTIONS_MAX: usize = 5;
/// The text in `/readyz` of a node that has not joined its cluster yet.
const WAITS_FOR_CLUSTER: &str = "waiting for the cluster of ";

/// Arguments of `tidelog status`.
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub struct StatusArgs {
    /// Tidelog's admin port; found automatically for a broker on this machine
    #[arg(long, value_name = "[https://]HOST:PORT")]
    pub admin: Option<String>,
    /// How to print
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// The results of all checks of `tidelog status`.
struct Status {
    server: String,
    brokers: Vec<Broker>,
    level: Option<Level>,
    topics: usize,
    partitions: usize,
    without_leader: Vec<partition_health::TopicPartitions>,
    /// Topics with a single replica. Shown as a note, not a problem, because it may be intended.
    single_copy: Vec<String>,
    admin: Option<AdminPages>,
    blocking_transactions: Vec<BlockingTransaction>,
    /// Groups with their lag, highest first and unknown last.
    groups: Vec<(ListedGroupInfo, Option<i64>)>,
    problems: Vec<String>,
    /// What was left out, because the user lacks a right or the connection doesn't reach it.
    unchecked: Vec<String>,
}

pub(crate) async fn run(args: &StatusArgs) -> Result<(), Failure> {
    let status = collect_status(args).await?;
    match args.output {
        Output::Json => output::json(&status.to_json())?,
        Output::Table => output::text(&status.to_text())?,
    }
    match status.problems.is_empty() {
        true => Ok(()),
        false => Err(Failure::Silent(Exit::Unhealthy)),
    }
}

async fn collect_status(args: &StatusArgs) -> Result<Status, Failure> {
    let mut cluster = match connect(&args.brokers).await {
        Ok(cluster) => cluster,
        Err(failure) => return Err(explain_unavailable(failure, args).await),
    };
    if let Err(failure) = cluster.refresh(None).await.map_err(Failure::from) {
        return Err(explain_unavailable(failure, args).await);
    }
    let (mut problems, mut unchecked) = (Vec::new(), unchecked(&cluster).await);
    let brokers = brokers::find(&mut cluster, &mut problems).await;
    let missing = brokers.iter().filter(|broker| !broker.is_responsive);
    let missing = missing.filter_map(|broker| broker.address.clone());
    problems.extend(cluster.foreign_servers(missing).await);
    let responding =
        brokers.iter().filter(|broker| broker.is_responsive).map(|broker| broker.id.into());
    let level = Level::of(&mut cluster, responding.collect()).await;
    problems.extend(data_loss::problems(&mut cluster, &brokers).await);
    let without_leader = partition_health::without_leader(&cluster.metadata.topics);
    let adding = partition_health::adding_replicas(&mut cluster).await;
    problems.extend(partition_health::problems(&cluster.metadata.topics, &without_leader, &adding));
    let single_copy = partition_health::single_copy(&cluster.metadata.topics, brokers.len());
    let own = cluster.metadata.topics.iter().filter(|topic| !topic.is_internal);
    let partitions: Vec<usize> = own.map(|topic| topic.partitions.len()).collect();
    let (topics, partitions) = (partitions.len(), partitions.into_iter().sum());
    let admin = match &args.admin {
        Some(address) => Some(address.clone()),
        None => admin_port::find(&cluster).await?,
    };
    let admin = match admin {
        None => None,
        Some(address) => {
            match query_admin(address, cluster.config.security.clone()).await {
                Ok(pages) => {
                    problems.extend(pages.problems.iter().cloned());
                    // Report only counts above the limit: this command's own connection is
                    // included.
                    let (open, limit) = pages.connections;
                    problems.extend(pages.connection_limit_problem().filter(|_| open > limit));
                    Some(pages)
                }
                Err(PageError::Refused(why)) if args.admin.is_none() => {
                    unchecked.push(format!("readiness, disk space and corruption: {why}"));
                    None
                }
                Err(problem) => {
                    problems.push(problem.to_string());
                    None
                }
            }
        }
    };
    let blocking_transactions =
        blocking_transactions(&mut cluster, &mut problems, &mut unchecked).await?;
    let groups = match groups(&mut cluster, &mut problems).await {
        Ok(groups) => groups,
        Err(Failure::Message { message, .. }) => {
            problems.push(format!("cannot list groups: {message}"));
            Vec::new()
        }
        Err(other) => return Err(other),
    };
    let server = cluster.server;
    Ok(Status {
        server,
        brokers,
        level,
        topics,
        partitions,
        without_leader,
        single_copy,
        admin,
        blocking_transactions,
        groups,
        problems,
        unchecked,
    })
}

/// Describes the checks that this connection can't make.
async fn unchecked(cluster: &Cluster) -> Vec<String> {
    let mut unchecked = Vec::new();
    if cluster.is_operator() && cluster.metadata.brokers.len() > 1 {
        let what = "the other nodes and their groups: the operator socket reaches only its own";
        unchecked.push(what.to_owned());
    }
    if !brokers::may_describe_cluster(cluster).await {
        let what = "lost records, and topics and groups that this user may not describe: it lacks \
                    Describe on the cluster";
        unchecked.push(what.to_owned());
    }
    unchecked
}

async fn query_admin(address: String, security: ClientSecurity) -> Result<AdminPages, PageError> {
    let joined = tokio::task::spawn_blocking(move || admin_port::query(&address, &security)).await;
    joined.expect("asking does not panic")
}

/// Adds to a connection failure any cause that the admin port reports.
async fn explain_unavailable(failure: Failure, args: &StatusArgs) -> Failure {
    let Some(address) = args.admin.clone() else { return failure };
    let Ok(security) = load_security(&args.brokers) else { return failure };
    let Ok(pages) = query_admin(address, security).await else { return failure };
    match (failure, pages.connection_limit_problem()) {
        (Failure::Message { exit, message, .. }, Some(full)) => {
            let tip = "end some clients, or raise what limits them: max.connections, or the open \
                       files that the system allows";
            Failure::new(exit, format!("{message}: {full}")).tip(tip)
        }
        (Failure::Message { exit, message, .. }, None) if !pages.problems.is_empty() => {
            let known = pages.problems.iter().map(|problem| format!("\n  {problem}"));
            let failure = Failure::new(exit, message + &known.collect::<String>());
            match pages.problems.iter().any(|problem| problem.contains(WAITS_FOR_CLUSTER)) {
                true => failure.tip(
                    "start the other nodes in cluster.seeds: a new cluster forms once all of them \
                     run; later, a majority of the voters is enough",
                ),
                false => failure,
            }
        }
        (other, _) => other,
    }
}

async fn blocking_transactions(
    cluster: &mut Cluster,
    problems: &mut Vec<String>,
    unchecked: &mut Vec<String>,
) -> Result<Vec<BlockingTransaction>, Failure> {
    match blocking_transactions::find(cluster).await {
        Ok(found) => {
            problems.extend(transaction_lines(found.iter().filter(|of| of.is_problem())));
            Ok(found)
        }
        Err(Failure::Message { exit: Exit::Refused, message, .. }) => {
            unchecked.push(format!("open transactions: {message}"));
            Ok(Vec::new())
        }
        Err(Failure::Message { message, .. }) => {
            problems.push(format!("cannot check the open transactions: {message}"));
            Ok(Vec::new())
        }
        Err(other) => Err(other),
    }
}

/// Describes the first few transactions, and counts the rest.
fn transaction_lines<'a>(mut all: impl Iterator<Item = &'a BlockingTransaction>) -> Vec<String> {
    let shown = all.by_ref().take(TRANSACTIONS_MAX);
    let mut lines: Vec<String> = shown.map(BlockingTransaction::to_text).collect();
    if let more @ 1.. = all.count() {
        lines.push(format!(
            "{} like these; -o json has all",
            count(more as u64, "more transaction")
        ));
    }
    lines
}

async fn groups(
    cluster: &mut Cluster,
    problems: &mut Vec<String>,
) -> Result<Vec<(ListedGroupInfo, Option<i64>)>, Failure> {
    let Listing { groups, gaps } = queries::list(cluster).await?;
    for gap in gaps {
        // An unreachable broker has already been reported.
        if !problems.contains(&gap) && !cluster.is_operator() {
            problems.push(format!("some groups may be missing: {gap}"));
        }
    }
    let lags = queries::lags(cluster, &groups).await?;
    let mut groups: Vec<_> = groups
        .into_iter()
        .map(|group| {
            let lag = lags.get(&group.name).copied();
            (group, lag)
        })
        .collect();
    groups.sort_by_key(|(_, lag)| std::cmp::Reverse(*lag));
    Ok(groups)
}

impl Status {
    fn to_json(&self) -> Value {
        let broker = |broker: &Broker| {
            json!({
                "id": broker.id,
                "address": broker.address,
                "answers": broker.is_responsive,
            })
        };
        let group = |(group, lag): &(ListedGroupInfo, Option<i64>)| {
            json!({
                "group": group.name,
                "state": group.state,
                "lag": lag,
            })
        };
        let admin = self.admin.as_ref().map(|admin| {
            json!({
                "address": admin.address,
                "free_bytes": admin.free_bytes,
                "total_bytes": admin.total_bytes,
                "peers": admin.peers.as_ref().map(PeerSecurity::to_json),
            })
        });
        json!({
            "well": self.problems.is_empty(),
            "problems": self.problems,
            "unchecked": self.unchecked,
            "brokers": self.brokers.iter().map(broker).collect::<Vec<_>>(),
            "level": self.level.map(Level::to_json),
            "topics": self.topics,
            "partitions": self.partitions,
            "without_leader":
                self.without_leader.iter().map(|topic| topic.to_json()).collect::<Vec<_>>(),
            "single_copy": self.single_copy,
            "admin": admin,
            "blocking_transactions":
                self.blocking_transactions.iter().map(|of| of.to_json()).collect::<Vec<_>>(),
            "groups": self.groups.iter().map(group).collect::<Vec<_>>(),
        })
    }

    fn to_text(&self) -> String {
        let mut text = match self.problems.as_slice() {
            [] => format!("{} is well\n", self.server),
            problems => {
                let problems = problems.iter().map(|problem| format!("  {problem}\n"));
                format!("{} is not well:\n{}", self.server, problems.collect::<String>())
            }
        };
        let answering = self.brokers.iter().filter(|broker| broker.is_responsive).count();
        let partitions = count(self.partitions as u64, "partition");
        text += &format!("\nbrokers  {answering} of {} answer\n", self.brokers.len());
        if let Some(level) = self.level {
            text += &format!("level    {}\n", level.to_text());
        }
        text += &format!("topics   {} with {partitions}\n", self.topics);
        if !self.single_copy.is_empty() {
            let topics = count(self.single_copy.len() as u64, "topic");
            let names = abbreviated_list(&self.single_copy);
            text += &format!("note     {topics} with a single copy: {names}\n");
        }
        for line in
            transaction_lines(self.blocking_transactions.iter().filter(|of| !of.is_problem()))
        {
            text += &format!("note     {line}\n");
        }
        for what in &self.unchecked {
            text += &format!("note     not checked: {what}\n");
        }
        if let Some(admin) = &self.admin
            && let (Some(free), Some(total)) = (admin.free_bytes, admin.total_bytes)
        {
            text += &format!("disk     {} of {} free\n", size(free), size(total));
        }
        if let Some(peers) = self.admin.as_ref().and_then(|admin| admin.peers.as_ref()) {
            text += &format!("peers    {}\n", peers.to_text());
        }
        let lags: Vec<Option<i64>> = self.groups.iter().map(|(_, lag)| *lag).collect();
        text += &format!("groups   {}\n", lag_summary(&lags));
        let mut lagging = self.groups.iter().filter(|(_, lag)| *lag != Some(0)).peekable();
        if lagging.peek().is_none() {
            return text;
        }
        let columns = [("group", Align::Left), ("state", Align::Left), ("lag", Align::Right)];
        let row = |(group, lag): &(ListedGroupInfo, Option<i64>)| {
            let state = if group.state.is_empty() { NONE } else { &group.state };
            let lag = lag.map_or(NONE.to_owned(), |lag| lag.to_string());
            vec![group.name.clone(), state.to_owned(), lag]
        };
        text + "\n" + &format_table(&columns, lagging.take(GROUPS_MAX).map(row))
    }
}

/// Formats how many groups are lagging. Counts groups, not records.
fn lag_summary(lags: &[Option<i64>]) -> String {
    let behind = lags.iter().filter(|lag| lag.is_some_and(|lag| lag > 0)).count();
    let text = format!("{behind} of {} behind", lags.len());
    match lags.iter().filter(|lag| lag.is_none()).count() {
        0 => text,
        unknown => format!("{text}, {unknown} unknown"),
    }
}

/// Formats a byte count in binary units, like `df -h`.
fn size(bytes: u64) -> String {
    let (mut amount, mut units) = (bytes as f64, ["B", "KiB", "MiB", "GiB"].into_iter());
    let mut unit = units.next().unwrap_or_default();
    for larger in units {
        if amount < 1024.0 {
            break;
        }
        (amount, unit) = (amount / 1024.0, larger);
    }
    format!("{amount:.1} {unit}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_counted_and_not_their_records() {
        for (lags, expected) in [
            (&[][..], "0 of 0 behind"),
            (&[Some(1001)], "1 of 1 behind"),
            (&[Some(7), Some(0), None], "1 of 3 behind, 1 unknown"),
        ] {
            assert_eq!(lag_summary(lags), expected);
        }
    }
}
