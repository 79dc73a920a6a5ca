//! `tidelog cluster recover`: previews unclean elections of offline partitions, then requests them.

mod replica_logs;

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use kafka_protocol::messages::{ElectLeadersRequest, elect_leaders_request::TopicPartitions};
use serde::Serialize;
use tidelog_admin::{
    advice,
    advice::suggest,
    cluster_facts::{PartitionFacts, QuorumFacts, node_list, partition_list},
    command_error::{Exit, Failure},
    text::{self, NONE, count},
};
use tidelog_client::{Cluster, request_builders::topic_name};
use tidelog_types::ErrorCode;

use self::replica_logs::{OfflinePartition, ReplicaLog};
use crate::{
    cluster_connection::collect,
    common_args::{BrokerArgs, Output},
    output::{self, Align, format_table},
    prompt::ChangeArgs,
};

/// The ElectLeaders type that may elect a replica that is not in sync.
const UNCLEAN_ELECTION: i8 = 1;

/// Arguments of `tidelog cluster recover`.
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Recover only these topics; by default all, internal ones too
    #[arg(value_name = "TOPIC")]
    pub topics: Vec<String>,
    /// Whether to ask.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// The format of the preview
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// What unclean elections would do.
#[derive(Default, Serialize)]
pub(crate) struct RecoveryPreview {
    partitions: Vec<PartitionPreview>,
}

#[derive(Serialize)]
struct PartitionPreview {
    topic: String,
    partition: i32,
    replicas: Vec<ReplicaRow>,
    /// `None` if no replica runs.
    new_leader: Option<i32>,
    consequence: String,
}

#[derive(Serialize)]
struct ReplicaRow {
    #[serde(rename = "broker")]
    node: i32,
    state: ReplicaState,
    /// Whether it has every acknowledged record.
    complete: bool,
    end_offset: Option<i64>,
    last_epoch: Option<i32>,
    bytes: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(into = "&str")]
enum ReplicaState {
    Up,
    Damaged,
    Suspect,
    Down,
}

impl From<ReplicaState> for &str {
    fn from(state: ReplicaState) -> Self {
        match state {
            ReplicaState::Up => "up",
            ReplicaState::Damaged => "damaged",
            ReplicaState::Suspect => "suspect",
            ReplicaState::Down => "down",
        }
    }
}

pub(crate) async fn run(args: &RecoverArgs, preview: &mut RecoveryPreview) -> Result<(), Failure> {
    let (mut cluster, offline) = find_offline(args).await?;
    if offline.is_empty() {
        return output::text("no partition is offline\n");
    }
    preview.partitions = offline.iter().map(preview_of).collect();
    output::text(&to_text(&preview.partitions))?;
    let (electable, stranded): (Vec<_>, Vec<_>) =
        offline.iter().partition(|partition| partition.expected_leader().is_some());
    if !electable.is_empty() {
        let partitions = count(electable.len() as u64, "partition");
        let question = format!(
            "Elect leaders for {partitions}, and lose the records that the new leaders lack?"
        );
        if !args.change.should_apply(&question)? {
            return Ok(());
        }
        if !args.change.yes {
            let (reconnected, now) = find_offline(args).await?;
            check_unchanged(&electable, &now)?;
            cluster = reconnected;
        }
        elect(&cluster, &Vec::from_iter(electable.iter().map(|it| &it.state))).await?;
    }
    if stranded.is_empty() || args.change.dry_run {
        return Ok(());
    }
    let names = partition_list(&Vec::from_iter(stranded.iter().map(|it| &it.state)));
    Err(Failure::new(Exit::Failed, format!("still offline, because no replica runs: {names}")).tip(
        "start a node that has a replica of these partitions. If its disk is lost, start it on \
         an empty directory with --set node.accept.loss=true, and run this command again",
    ))
}

async fn find_offline(args: &RecoverArgs) -> Result<(Cluster, Vec<OfflinePartition>), Failure> {
    let (mut cluster, facts) = collect(&args.brokers).await?;
    if let QuorumFacts::Leaderless { .. } = facts.quorum {
        let what = "no leader can be elected, because the cluster has no active controller";
        return Err(Failure::new(Exit::Unavailable, what)
            .tip(advice![suggest("status"), " says what to do"]));
    }
    if !args.topics.is_empty() {
        cluster.find_topics(&args.topics).await?;
    }
    let is_wanted =
        |it: &&PartitionFacts| args.topics.is_empty() || args.topics.contains(&it.topic);
    let offline = facts.partitions.iter().filter(|it| it.leader.is_none()).filter(is_wanted);
    let offline = replica_logs::describe(&mut cluster, &facts, offline.collect()).await?;
    Ok((cluster, offline))
}

/// Fails if a replica has stopped or started while the question was open, so that an election
/// would have another result than the user confirmed.
fn check_unchanged(
    confirmed: &[&OfflinePartition],
    now: &[OfflinePartition],
) -> Result<(), Failure> {
    let confirmed = BTreeMap::from_iter(confirmed.iter().map(|it| (it.name(), consequence(it))));
    for partition in now {
        let name = partition.name();
        if confirmed.get(&name).is_some_and(|shown| *shown != consequence(partition)) {
            let message = format!(
                "nothing was changed: the state of partition {name} has changed, so the plan \
                 shown above is out of date"
            );
            return Err(Failure::new(Exit::Failed, message).tip("run the command again"));
        }
    }
    Ok(())
}

/// Formats a row for each replica, and then a sentence for each partition.
fn to_text(offline: &[PartitionPreview]) -> String {
    let columns = [
        ("partition", Align::Left),
        ("node", Align::Right),
        ("state", Align::Left),
        ("complete", Align::Left),
        ("end offset", Align::Right),
        ("last epoch", Align::Right),
        ("size", Align::Right),
    ];
    let rows = offline.iter().flat_map(|partition| {
        partition.replicas.iter().map(|replica| replica_row(partition, replica))
    });
    let mut text = format_table(&columns, rows) + "\n";
    for PartitionPreview { topic, partition, consequence, .. } in offline {
        text += &format!("{topic}-{partition}: {consequence}\n");
    }
    let loses_records = |partition: &PartitionPreview| {
        partition.replicas.iter().any(|it| Some(it.node) == partition.new_leader && !it.complete)
    };
    if offline.iter().any(loses_records) {
        text += "A transaction whose commit marker is lost may also lose its earlier records.\n";
    }
    // The return of these nodes ends the outage without any loss.
    let replicas = offline.iter().flat_map(|partition| &partition.replicas);
    let awaited = replicas.filter(|it| it.complete && it.state == ReplicaState::Down);
    let awaited = BTreeSet::from_iter(awaited.map(|replica| replica.node));
    if !awaited.is_empty() {
        let nodes = node_list(awaited);
        text += &format!(
            "\nWaiting loses nothing: a partition continues by itself once a replica with all \
             acknowledged records is back. Start {nodes} if you can.\n"
        );
    }
    text
}

fn preview_of(partition: &OfflinePartition) -> PartitionPreview {
    let replicas = partition.replicas.iter().map(|replica| ReplicaRow {
        node: replica.broker,
        state: match replica {
            ReplicaLog { is_running: false, .. } => ReplicaState::Down,
            ReplicaLog { is_suspect: true, .. } => ReplicaState::Suspect,
            ReplicaLog { is_damaged: true, .. } => ReplicaState::Damaged,
            _ => ReplicaState::Up,
        },
        complete: replica.is_complete,
        end_offset: replica.end_offset,
        last_epoch: replica.last_epoch,
        bytes: replica.bytes,
    });
    PartitionPreview {
        topic: partition.state.topic.clone(),
        partition: partition.state.index,
        replicas: replicas.collect(),
        new_leader: partition.expected_leader().map(|leader| leader.broker),
        consequence: consequence(partition),
    }
}

fn replica_row(partition: &PartitionPreview, replica: &ReplicaRow) -> Vec<String> {
    let known = |text: Option<String>| text.unwrap_or_else(|| NONE.to_owned());
    vec![
        format!("{}-{}", partition.topic, partition.partition),
        replica.node.to_string(),
        <&str>::from(replica.state).to_owned(),
        if replica.complete { "yes" } else { "no" }.to_owned(),
        known(replica.end_offset.map(|offset| offset.to_string())),
        known(replica.last_epoch.map(|epoch| epoch.to_string())),
        known(replica.bytes.map(text::bytes)),
    ]
}

/// Says what an election of this partition would do.
fn consequence(partition: &OfflinePartition) -> String {
    let Some(leader) = partition.expected_leader() else {
        return "no replica runs, so none can be elected".to_owned();
    };
    let loss = match leader.end_offset {
        _ if leader.is_suspect => {
            let accept = suggest("wal accept-loss").without_flags();
            let why = "its log may lack records, so it refuses reads and writes until you run ";
            advice![why, accept].to_string()
        }
        _ if leader.is_complete => "it has every acknowledged record".to_owned(),
        Some(end) if let Some(stored) = partition.remote_end.filter(|stored| *stored > end) => {
            format!(
                "the remote store keeps the records below offset {stored}, and any later ones \
                 would be lost"
            )
        }
        // Apache Kafka, or a broker that denies DescribeLogDirs, doesn't report a remote log.
        Some(0) => "it is empty, so all records would be lost, unless they are tiered or in a \
                    backup"
            .to_owned(),
        Some(end) => format!("any records from offset {end} on would be lost"),
        None => "the records that it lacks would be lost".to_owned(),
    };
    format!("node {} would lead; {loss}", leader.broker)
}

/// Requests elections of exactly these sorted partitions, and prints the result.
async fn elect(cluster: &Cluster, partitions: &[&PartitionFacts]) -> Result<(), Failure> {
    let topics = partitions.chunk_by(|a, b| a.topic == b.topic).map(|of_topic| {
        TopicPartitions::default()
            .with_topic(topic_name(&of_topic[0].topic))
            .with_partitions(of_topic.iter().map(|partition| partition.index).collect())
    });
    let request = ElectLeadersRequest::default()
        .with_election_type(UNCLEAN_ELECTION)
        .with_topic_partitions(Some(topics.collect()))
        .with_timeout_ms(cluster.config.timeout_ms());
    let version = cluster.version::<ElectLeadersRequest>(1..=2).unwrap_or(1);
    let response = cluster.send(&request, version).await?;
    if response.error_code != 0 {
        return Err(Failure::from_code(response.error_code, "cannot elect leaders", None));
    }
    let mut first_failure = None;
    for topic in &response.replica_election_results {
        for result in &topic.partition_result {
            let name = format!("{}-{}", topic.topic.as_str(), result.partition_id);
            if result.error_code == 0 {
                output::text(&format!("{name} has a new leader\n"))?;
            } else if result.error_code == ErrorCode::ElectionNotNeeded.code() {
                output::text(&format!("{name} got a leader meanwhile, without this election\n"))?;
            } else {
                let what = format!("cannot elect a leader of {name}");
                let message = result.error_message.as_deref();
                first_failure.get_or_insert(Failure::from_code(result.error_code, what, message));
            }
        }
    }
    first_failure.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use tidelog_admin::cluster_facts::examples::partition;

    use super::*;

    fn offline(replicas: Vec<ReplicaLog>, compares_logs: bool) -> OfflinePartition {
        let replicas = (1..).zip(replicas).map(|(broker, log)| ReplicaLog { broker, ..log });
        let state = partition("t", &[], &[]);
        OfflinePartition { state, replicas: replicas.collect(), compares_logs, remote_end: None }
    }

    fn log(last_epoch: i32, end_offset: i64) -> ReplicaLog {
        let (last_epoch, end_offset) = (Some(last_epoch).filter(|it| *it >= 0), Some(end_offset));
        ReplicaLog { is_running: true, last_epoch, end_offset, ..ReplicaLog::default() }
    }

    #[test]
    fn the_records_in_the_remote_store_do_not_count_as_lost() {
        for (end_offset, expected) in
            [(0, "keeps the records below offset 50,"), (70, "any records from offset 70 on")]
        {
            let partition = offline(vec![log(1, end_offset)], true);
            let text = consequence(&OfflinePartition { remote_end: Some(50), ..partition });
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn the_preview_names_the_replica_that_the_controller_would_elect_and_the_loss() {
        let down = ReplicaLog::default;
        let suspect = || ReplicaLog { is_suspect: true, ..log(9, 90) };
        for (replicas, compares_logs, expected) in [
            (vec![down(), log(1, 5), log(1, 7)], true, "node 3 would lead; any records from"),
            (vec![log(1, 50), log(2, 7)], true, "node 2 would lead; any records from offset 7 "),
            (vec![log(1, 7), log(1, 7)], true, "node 1 would lead"),
            (vec![suspect(), log(1, 7)], true, "node 2 would lead"),
            (vec![log(-1, 0), suspect()], true, "node 2 would lead; its log may lack records"),
            (vec![log(-1, 0)], true, "node 1 would lead; it is empty"),
            (vec![down(), log(1, 5), log(1, 7)], false, "node 2 would lead"),
            (vec![down()], true, "no replica runs"),
        ] {
            let text = consequence(&offline(replicas, compares_logs));
            assert!(text.starts_with(expected), "{expected}: {text}");
        }
    }

    #[test]
    fn a_confirmation_covers_only_the_loss_that_was_shown() {
        let both = || offline(vec![log(1, 7), log(-1, 0)], true);
        let only_empty = offline(vec![ReplicaLog::default(), log(-1, 0)], true);
        for (now, is_accepted) in [(vec![both()], true), (vec![], true), (vec![only_empty], false)]
        {
            assert_eq!(check_unchanged(&[&both()], &now).is_ok(), is_accepted, "{now:?}");
        }
    }

    #[test]
    fn the_preview_recommends_waiting_only_for_a_complete_replica() {
        for is_complete in [true, false] {
            let absent = ReplicaLog { is_complete, ..ReplicaLog::default() };
            let text = to_text(&[preview_of(&offline(vec![log(1, 5), absent], true))]);
            assert_eq!(text.contains("Start node 2 if you can"), is_complete, "{text}");
        }
    }
}
