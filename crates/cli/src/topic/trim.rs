//! `tidelog topic trim`: deletes the records before an offset or a time, with DeleteRecords.

use std::collections::BTreeMap;

use chrono::Utc;
use kafka_protocol::messages::{
    BrokerId, DeleteRecordsRequest,
    delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic},
    delete_records_response::DeleteRecordsPartitionResult,
};
use serde::Serialize;
use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    config::requests::describe_topics,
    connection_errors::no_leader,
    group::holds::trim_warnings,
    offset_argument::{self, Position, show_time},
    offset_lookup::{self, NEW_LEADER_TEXT, OffsetRange, select_partitions},
    text::{abbreviated_list, count},
    topic::schemas_topic::{SchemasTopic, require_force},
};
use tidelog_client::{Cluster, is_retriable_code, request_builders::topic_name};
use tidelog_types::{
    ErrorCode,
    retention_hold::{RETENTION_GROUPS, group_ids},
};

use super::TrimArgs;
use crate::{
    cluster_connection::connect,
    common_args::Output,
    loss::give_up_store,
    output::{self, Align, format_table},
};

/// Every broker since Kafka 2.0 supports this version.
const DELETE_RECORDS_VERSION: i16 = 1;
/// The offset with which the leader deletes up to its high watermark, once it can confirm that.
const HIGH_WATERMARK: i64 = -1;

/// One partition's offsets before the deletion, and its start offset afterwards.
struct Trim {
    partition: i32,
    range: OffsetRange,
    /// False if the leader is new, and the partition may have committed records beyond `range`.
    is_end_confirmed: bool,
    new_start: i64,
}

/// What the command deletes.
#[derive(Serialize)]
struct TrimPreview<'a> {
    topic: &'a str,
    dry_run: bool,
    partitions: Vec<TrimRow>,
    warnings: &'a [String],
}

#[derive(Serialize)]
struct TrimRow {
    partition: i32,
    start: i64,
    new_start: i64,
    end: i64,
    deleted: i64,
}

/// The settings of a topic that matter for a trim.
struct TrimPolicy {
    is_tiered: bool,
    /// `retention.groups`
    groups: String,
}

/// The new start offsets that no leader has confirmed yet, by partition.
type PendingStarts = BTreeMap<i32, i64>;

pub(super) async fn run(args: &TrimArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    cluster.find_topics(std::slice::from_ref(&args.topic)).await?;
    require_force(SchemasTopic::find(&cluster).await?.risk(&args.topic), args.force)?;
    let TrimPolicy { is_tiered, groups } = check_policy(&cluster, &args.topic).await?;
    let trims = plan(&mut cluster, args).await?;
    let deleted = trims.iter().map(|it| (it.partition, it.range.start..it.new_start)).collect();
    let warnings = trim_warnings(&mut cluster, &args.topic, &groups, &deleted).await;
    let preview = TrimPreview {
        topic: &args.topic,
        dry_run: args.change.dry_run,
        partitions: trims.iter().map(Trim::row).collect(),
        warnings: &warnings,
    };
    match args.output {
        Output::Json => output::json(&preview)?,
        Output::Table => output::text(&to_text(args.before, &preview))?,
    }
    warnings.iter().for_each(|warning| output::note(&format!("warning: {warning}")));
    let total = trims.iter().map(Trim::deleted).fold(0, i64::saturating_add);
    let mut pending = PendingStarts::new();
    let mut deletes_more = false;
    for trim in &trims {
        if !trim.is_end_confirmed && matches!(args.before, Position::End) {
            pending.insert(trim.partition, HIGH_WATERMARK);
            deletes_more = true;
        } else if is_tiered || trim.deleted() > 0 {
            // Even a trim that deletes nothing gives up a lost store.
            pending.insert(trim.partition, trim.new_start);
        }
    }
    if total == 0 && !deletes_more {
        if is_tiered && args.change.yes && !args.change.dry_run {
            delete(&mut cluster, &args.topic, is_tiered, pending).await?;
        }
        check_complete(args, &trims)?;
        output::note("nothing to delete");
        return Ok(());
    }
    let at_least = if deletes_more { "at least " } else { "" };
    let what = format!("{at_least}{} of topic {}", count(total, "record"), args.topic);
    if !args.change.should_apply(&format!("Permanently delete {what}?"))? {
        return check_complete(args, &trims);
    }
    let deleted = delete(&mut cluster, &args.topic, is_tiered, pending).await;
    deleted.map_err(|failure| explain_timeout(failure, &groups))?;
    check_complete(args, &trims)?;
    match args.output {
        Output::Json => Ok(()),
        Output::Table => output::text(&format!("deleted {what}\n")),
    }
}

/// Parses `--before`. Rejects the times that would delete far more than the user expects.
pub(super) fn parse_before(text: &str) -> Result<Position, String> {
    match offset_argument::parse(text)? {
        Position::Time(time) if time > Utc::now() => {
            Err(format!("{} is in the future; `end` deletes all records", show_time(&time)))
        }
        position => Ok(position),
    }
}

/// Rejects the topics that brokers refuse to trim, so that a dry run finds that too.
async fn check_policy(cluster: &Cluster, topic: &str) -> Result<TrimPolicy, Failure> {
    if cluster.topic(topic).is_some_and(|topic| topic.is_internal) {
        let why = format!("{topic} is an internal topic and can't be trimmed");
        return Err(Failure::new(Exit::Failed, why));
    }
    // A user who may delete records need not have the right to read settings.
    let described = describe_topics(cluster, &[topic.to_owned()]).await.unwrap_or_default();
    let value = |key: &str| described.get(topic)?.get(key)?.current.value.as_deref();
    let has = |key, wanted| value(key).is_some_and(|it| it.trim().eq_ignore_ascii_case(wanted));
    let is_tiered = has("remote.storage.enable", "true");
    if has("cleanup.policy", "compact") && !is_tiered {
        let why = format!("topic {topic} is compacted, so it keeps the last record of each key");
        return Err(Failure::new(Exit::Failed, why).tip(advice![
            suggest("topic alter -c cleanup.policy=compact,delete").operand(topic),
            " allows trimming, but also lets retention delete records"
        ]));
    }
    Ok(TrimPolicy { is_tiered, groups: value(RETENTION_GROUPS).unwrap_or_default().to_owned() })
}

async fn plan(cluster: &mut Cluster, args: &TrimArgs) -> Result<Vec<Trim>, Failure> {
    let partitions = select_partitions(cluster, &args.topic, &args.partition)?;
    let (ranges, unconfirmed) = offset_lookup::deletable_ranges(cluster, &partitions).await?;
    // Other commands take such an offset for the end. Here a typo would delete everything.
    if let Position::Offset(offset) = args.before
        && let Some((id, range)) = ranges.iter().find(|(_, it)| it.end < offset)
    {
        let ((topic, partition), end) = (id, range.end);
        if unconfirmed.contains(id) {
            let why = format!(
                "partition {partition} of topic {topic} can't be trimmed beyond offset {end} yet"
            );
            return Err(Failure::new(Exit::Failed, why).tip(NEW_LEADER_TEXT));
        }
        let why = format!("partition {partition} of topic {topic} ends at {end}, before {offset}");
        return Err(Failure::new(Exit::Failed, why).tip(
            "the offset must exist in every trimmed partition: pass a lower one, or choose \
             partitions with --partition. `--before end` deletes all records, and a Unix time \
             begins with @",
        ));
    }
    let starts = offset_lookup::resolve(cluster, &ranges, args.before).await?;
    let trim = |(partition, new_start)| {
        let (range, is_end_confirmed) = (ranges[&partition], !unconfirmed.contains(&partition));
        Trim { partition: partition.1, range, is_end_confirmed, new_start }
    };
    Ok(starts.into_iter().map(trim).collect())
}

/// Fails if a time or a distance was resolved without a partition's newest records.
fn check_complete(args: &TrimArgs, trims: &[Trim]) -> Result<(), Failure> {
    let incomplete = trims.iter().filter(|trim| trim.may_leave_records(args.before));
    let partitions = Vec::from_iter(incomplete.map(|trim| trim.partition));
    if partitions.is_empty() {
        return Ok(());
    }
    let noun = if partitions.len() == 1 { "partition" } else { "partitions" };
    let why = format!(
        "the trim may leave more records than shown in {noun} {} of topic {}, because the leader \
         can't confirm its end offset; repeat the trim later",
        abbreviated_list(&partitions),
        args.topic
    );
    Err(Failure::new(Exit::Failed, why).tip(NEW_LEADER_TEXT))
}

/// Adds to a timeout that the leader keeps the request, and what it may be waiting for.
fn explain_timeout(failure: Failure, groups: &str) -> Failure {
    if !matches!(failure, Failure::Message { exit: Exit::Unavailable, .. }) {
        return failure;
    }
    let failure = failure.detail("the trim may still take effect");
    if group_ids(groups).next().is_none() {
        return failure;
    }
    failure.append_tip(advice![
        "a topic with retention.groups deletes only when the groups' coordinators respond, and \
         records their losses with the active controller first. ",
        suggest("status"),
        " shows what it waits for"
    ])
}

/// Moves the start offsets, and retries while leaders change. A repeated request deletes no more.
async fn delete(
    cluster: &mut Cluster,
    topic: &str,
    is_tiered: bool,
    mut pending: PendingStarts,
) -> Result<(), Failure> {
    let (retries, all) = (cluster.retry.start(), pending.len());
    loop {
        cluster.refresh(Some(&[topic.to_owned()])).await?;
        let Err((failure, is_retriable)) =
            delete_once(cluster, topic, is_tiered, &mut pending).await
        else {
            return Ok(());
        };
        let left = abbreviated_list(&pending.keys().collect::<Vec<_>>());
        let failure = match pending.len() < all {
            true => failure.detail(&format!("all partitions were trimmed except {left}")),
            false => failure,
        };
        match is_retriable {
            true => retries.backoff(failure).await?,
            false => return Err(failure),
        }
    }
}

/// Sends one request to each leader, and removes the trimmed partitions from `pending`. Returns the
/// last error, and whether it is retriable.
async fn delete_once(
    cluster: &mut Cluster,
    topic: &str,
    is_tiered: bool,
    pending: &mut PendingStarts,
) -> Result<(), (Failure, bool)> {
    let mut by_leader: BTreeMap<BrokerId, PendingStarts> = BTreeMap::new();
    for (partition, offset) in &*pending {
        if let Some(leader) = cluster.leader(topic, *partition) {
            by_leader.entry(leader).or_default().insert(*partition, *offset);
        }
    }
    let mut error = None;
    for (leader, starts) in by_leader {
        let results = call_leader(cluster, leader, topic, is_tiered, &starts).await.unwrap_or_else(
            |failure| {
                let is_retriable = !failure.is_refusal();
                error = Some((failure, is_retriable));
                Vec::new()
            },
        );
        for DeleteRecordsPartitionResult { partition_index, error_code, .. } in results {
            if error_code == 0 {
                pending.remove(&partition_index);
                continue;
            }
            let context = format!("cannot trim partition {partition_index} of topic {topic}");
            let mut failure = Failure::from_code(error_code, context, None);
            if error_code == ErrorCode::PolicyViolation.code() {
                failure = failure.tip(advice![
                    "a compacted topic can't be trimmed, and a mirrored topic follows its source: \
                     trim it in the source cluster, or run ",
                    suggest("mirror promote"),
                    " first. ",
                    suggest("mirror describe"),
                    " lists the mirrored topics"
                ]);
            }
            let unconfirmed = [ErrorCode::NotEnoughReplicas, ErrorCode::OffsetNotAvailable];
            if unconfirmed.iter().any(|code| code.code() == error_code) {
                failure = failure.tip(
                    "the leader has deleted the records that it could, which frees its disk. They \
                     may return with another leader, so repeat the trim once the replicas are in \
                     sync",
                );
            }
            error = Some((failure, is_retriable_code(error_code)));
        }
    }
    let left: Vec<i32> = pending.keys().copied().collect();
    if left.is_empty() { Ok(()) } else { Err(error.unwrap_or((no_leader(topic, &left), true))) }
}

async fn call_leader(
    cluster: &mut Cluster,
    leader: BrokerId,
    topic: &str,
    is_tiered: bool,
    starts: &PendingStarts,
) -> Result<Vec<DeleteRecordsPartitionResult>, Failure> {
    let partitions = starts.iter().map(|(partition, offset)| {
        DeleteRecordsPartition::default().with_partition_index(*partition).with_offset(*offset)
    });
    let named = DeleteRecordsTopic::default().with_name(topic_name(topic));
    let request = DeleteRecordsRequest::default()
        .with_topics(vec![named.with_partitions(partitions.collect())])
        .with_timeout_ms(cluster.config.timeout_ms());
    let response = cluster.broker(leader).await?.call(&request, DELETE_RECORDS_VERSION).await;
    let response = response.map_err(|error| cluster.request_failure(leader, &error))?;
    let results = Vec::from_iter(response.topics.into_iter().flat_map(|topic| topic.partitions));
    if is_tiered {
        let trimmed = results.iter().filter(|it| it.error_code == 0).map(|it| it.partition_index);
        let trimmed = Vec::from_iter(trimmed);
        give_up_store(cluster, leader, topic, &trimmed).await?;
    }
    Ok(results)
}

impl Trim {
    /// Returns whether the new start depends on an end offset that may be too low.
    fn may_leave_records(&self, before: Position) -> bool {
        match before {
            Position::BeforeEnd(_) => !self.is_end_confirmed,
            Position::Time(_) => !self.is_end_confirmed && self.kept() == 0,
            // The leader resolves `end`, and an offset beyond the range is refused.
            Position::Start | Position::End | Position::Offset(_) => false,
        }
    }

    fn deleted(&self) -> i64 {
        self.new_start - self.range.start
    }

    fn kept(&self) -> i64 {
        self.range.end - self.new_start
    }

    fn row(&self) -> TrimRow {
        let Trim { partition, range, new_start, .. } = *self;
        TrimRow {
            partition,
            start: range.start,
            new_start,
            end: range.end,
            deleted: self.deleted(),
        }
    }
}

fn to_text(before: Position, preview: &TrimPreview<'_>) -> String {
    let time = match before {
        Position::Time(time) => format!(
            "Each partition will start at its first record at or after {}:\n",
            show_time(&time)
        ),
        _ => String::new(),
    };
    let columns = ["partition", "start", "new start", "deleted", "kept"];
    let row = |&TrimRow { partition, start, new_start, end, deleted }: &TrimRow| {
        let numbers = [partition.into(), start, new_start, deleted, end - new_start];
        numbers.iter().map(i64::to_string).collect()
    };
    time + &format_table(
        &columns.map(|name| (name, Align::Right)),
        preview.partitions.iter().map(row),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_timeout_may_still_take_effect_and_only_named_groups_explain_it() {
        for (exit, groups, expected) in [
            (Exit::Unavailable, "g", [true, true]),
            (Exit::Unavailable, "", [true, false]),
            (Exit::Failed, "g", [false, false]),
        ] {
            let text = format!("{:?}", explain_timeout(Failure::new(exit, "failed"), groups));
            assert_eq!(["take effect", "coordinators"].map(|part| text.contains(part)), expected);
        }
    }

    #[test]
    fn a_typo_in_a_time_does_not_delete_everything() {
        for text in ["9999-01-01", "@1766404800123456", "-6M", "6M ago"] {
            assert!(parse_before(text).is_err(), "{text}");
        }
        for text in ["end", "-10", "-6m", "-6months", "2020-01-01T12:00Z"] {
            assert!(parse_before(text).is_ok(), "{text}");
        }
    }
}
