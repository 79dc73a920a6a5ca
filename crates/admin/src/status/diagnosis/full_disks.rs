//! Says what fills a disk, and offers only remedies that free whole segments.

use std::cmp::Reverse;

use tidelog_protocol::extensions::{
    disk_users::{DiskUser, FREE_PERCENT_MIN, Relief},
    problem_facts::FutureDate,
    problem_kinds::ProblemKind as Kind,
};

use super::{Finding, StatusFacts, alter_command};
use crate::{
    advice,
    advice::{Advice, SuggestedCommand, suggest},
    cluster_facts::{ClusterFacts, NodeFacts, topic_configs::SizeLimit},
    log_dirs::DiskSpace,
    offset_argument::local_time,
    text::bytes,
};

pub(super) const CANCEL_MOVES: &str = "cluster moves --cancel";
pub(super) const NO_INODES_REMEDY: &str = "remove files of other programs from that disk (df -i), \
     or delete a topic that you don't need";
const USUAL_REMEDY: &str = "grow the disk, or remove files of other programs from it";

pub(in crate::status) fn is_almost_full(disk: &DiskSpace) -> bool {
    disk.usable_bytes < disk.total_bytes / 100 * FREE_PERCENT_MIN
}

pub(super) fn almost_full_disk(facts: &StatusFacts, id: i32, node: &NodeFacts) -> Option<Finding> {
    let disk = facts.storage.get(&id)?.disk.filter(is_almost_full)?;
    if node.problems().any(|problem| problem.kind == Kind::DiskFull) {
        return None;
    }
    let (free, total) = (bytes(disk.usable_bytes), bytes(disk.total_bytes));
    let text = format!("the disk of node {id} is almost full: {free} of {total} are free");
    Some(make_room(facts, id, Kind::DiskAlmostFull, text))
}

/// Suggests cancelling the moves to the node, or else the mildest remedy for one of its topics.
pub(super) fn make_room(facts: &StatusFacts, id: i32, kind: Kind, text: String) -> Finding {
    let finding = |remedy: Advice| Finding::new(kind, text, advice![USUAL_REMEDY, remedy]);
    if facts.cluster.partitions.iter().any(|partition| partition.adding.contains(&id)) {
        let remedy = ". Or cancel all moves, which deletes the node's new replicas";
        return finding(remedy.into()).with_command(suggest(CANCEL_MOVES));
    }
    let mut users = disk_users(facts, id);
    users.sort_by_key(|user| (severity(user.relief), Reverse(user.bytes)));
    let is_blocked =
        |user: &&DiskUser| user.relief != Relief::Nothing && has_future_date(facts, user);
    if let Some(DiskUser { topic, bytes: size, .. }) = users.iter().find(is_blocked) {
        return finding(format!(
            ". Or run the trims below: topic {topic} takes {} on that disk, and a future date has \
             stopped its retention",
            bytes(*size)
        ).into());
    }
    let Some(user) = users.first() else { return finding(Advice::default()) };
    let (remedy, command) = relieve(user, &hosted_partitions(facts, id, &user.topic));
    finding(remedy).with_command(command)
}

/// Orders the remedies by what they destroy.
fn severity(relief: Relief) -> u8 {
    match relief {
        Relief::Compaction { .. } | Relief::Limit { is_local: true, .. } => 0,
        Relief::NoCompactionLag { .. } => 1,
        Relief::Limit { is_local: false, .. } => 2,
        Relief::Trim { .. } => 3,
        Relief::Nothing => 4,
    }
}

/// Returns the topic's partitions that have a replica on the node, or none if all have one.
fn hosted_partitions(facts: &StatusFacts, id: i32, topic: &str) -> Vec<i32> {
    let of_topic = facts.cluster.partitions.iter().filter(|partition| partition.topic == topic);
    let (hosted, others): (Vec<_>, Vec<_>) = of_topic.partition(|it| it.replicas.contains(&id));
    if others.is_empty() { Vec::new() } else { hosted.iter().map(|it| it.index).collect() }
}

/// Returns the remedy's text after the usual one, and its command.
fn relieve(user: &DiskUser, hosted: &[i32]) -> (Advice, Option<SuggestedCommand>) {
    let topic = user.topic.as_str();
    let size = bytes(user.bytes);
    match user.relief {
        Relief::Compaction { uncompacted_bytes } => {
            let remedy = format!(
                ". Or wait while the node compacts topic {topic}: {} of its {size} on that disk \
                 are not compacted yet",
                bytes(uncompacted_bytes)
            );
            (remedy.into(), None)
        }
        Relief::NoCompactionLag { uncompacted_bytes } => {
            let remedy = format!(
                ". Or let the node compact the recent records of topic {topic}: {} of its {size} \
                 on that disk are not compacted yet",
                bytes(uncompacted_bytes)
            );
            (remedy.into(), Some(alter_command(&[topic], "-c min.compaction.lag.ms=0")))
        }
        Relief::Limit { is_local, limit, freed_bytes } => {
            let (action, key) = match is_local {
                true => ("delete the local copies of", "local.retention.bytes"),
                false => ("delete", "retention.bytes"),
            };
            let remedy = format!(
                ". Or {action} the oldest records of topic {topic}, which frees {} of its {size} \
                 on that disk",
                bytes(freed_bytes)
            );
            (remedy.into(), Some(alter_command(&[topic], &format!("-c {key}={limit}"))))
        }
        Relief::Trim { freed_bytes } => {
            let size = bytes(freed_bytes);
            let which = if hosted.is_empty() { "" } else { "this node's partitions of " };
            let flags = String::from_iter(hosted.iter().map(|index| format!("-p {index} ")));
            let remedy = format!(
                ". Or delete ALL records of {which}topic {topic}, which frees {size} on that \
                 disk. Its partitions have too few segments for a smaller step. If the trim fails \
                 for lack of in-sync replicas, it still frees the disk: repeat it once they are \
                 back"
            );
            (remedy.into(), Some(trim_command(topic, &format!("{flags}--before end"))))
        }
        Relief::Nothing => {
            let remedy = advice![
                format!(". Its largest topic is {topic}, with {size}. "),
                suggest("topic list --sort size"),
                " shows which topics you could delete"
            ];
            (remedy, None)
        }
    }
}

/// Returns the node's largest topics, without the remedies that its other problems rule out.
fn disk_users(facts: &StatusFacts, id: i32) -> Vec<DiskUser> {
    let node = facts.cluster.nodes.get(&id);
    let reported = node.and_then(|node| Some(node.report.as_ref()?.disk_users.clone()));
    let mut users = reported.unwrap_or_else(|| estimate_disk_users(facts, id));
    let mut problems = node.into_iter().flat_map(NodeFacts::problems);
    let is_compaction_behind = problems.any(|problem| problem.kind == Kind::CompactionBehind);
    for user in &mut users {
        let works = match user.relief {
            Relief::Limit { is_local: true, .. } => can_offload(&facts.cluster, id),
            Relief::Compaction { .. } | Relief::NoCompactionLag { .. } => !is_compaction_behind,
            Relief::Limit { is_local: false, .. } | Relief::Trim { .. } | Relief::Nothing => true,
        };
        if !works {
            user.relief = Relief::Nothing;
        }
    }
    users
}

/// Estimates the segments from `segment.bytes` if a node sends no report, as Apache Kafka doesn't.
fn estimate_disk_users(facts: &StatusFacts, id: i32) -> Vec<DiskUser> {
    let Some(storage) = facts.storage.get(&id) else { return Vec::new() };
    let wanted_bytes = storage.disk.map_or(0, |disk| disk.total_bytes / 100 * FREE_PERCENT_MIN);
    let mut users = Vec::new();
    for (topic, size) in &storage.topics {
        let config = facts.configs.get(topic).copied().unwrap_or_default();
        let limit = size.largest_replica_bytes / 2;
        let freed_bytes = size.bytes / 2;
        let relief = match config.size_limit {
            Some(kind) if limit >= config.segment_bytes && freed_bytes >= wanted_bytes => {
                Relief::Limit { is_local: kind == SizeLimit::LocalRetention, limit, freed_bytes }
            }
            _ => Relief::Nothing,
        };
        users.push(DiskUser { topic: topic.clone(), bytes: size.bytes, relief });
    }
    users
}

/// Returns whether a lower local retention would free space on this node's disk.
fn can_offload(cluster: &ClusterFacts, id: i32) -> bool {
    let report = cluster.nodes.get(&id).and_then(|node| node.report.as_ref());
    report.is_none_or(|report| {
        let fails = |kind| matches!(kind, Kind::NoRemoteStore | Kind::RemoteStoreFailing);
        !report.is_store_on_data_disk && !report.problems.iter().any(|it| fails(it.kind))
    })
}

/// Returns whether a leader reports expired records of this topic on the local disks.
fn has_future_date(facts: &StatusFacts, user: &DiskUser) -> bool {
    let problems = facts.cluster.nodes.values().flat_map(NodeFacts::problems);
    let mut dates = problems.filter_map(|problem| problem.facts.future_date.as_deref());
    dates.any(|date| date.topic == user.topic && date.is_local)
}

/// Offers a trim by offset, because one by time would stop at the same record.
pub(super) fn blocked_retention(date: &FutureDate) -> Finding {
    let FutureDate { topic, partition, date_ms, trim_offset, .. } = date;
    let text = format!(
        "retention.ms deletes nothing in {topic}-{partition}, because one of its oldest records is \
         dated {}",
        local_time(*date_ms)
    );
    let remedy = "if that date is wrong, correct the producer, and delete that record and those \
         that were written longer ago than retention.ms";
    let command = trim_command(topic, &format!("--partition {partition} --before {trim_offset}"));
    Finding::new(Kind::RetentionBlocked, text, remedy).with_command(command)
}

fn trim_command(topic: &str, flags: &str) -> SuggestedCommand {
    suggest("topic trim").operand(topic).words(flags)
}
