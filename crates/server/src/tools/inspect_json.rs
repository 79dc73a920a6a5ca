//! The JSON of `tidelog wal inspect|verify` and `tidelog raft status`.

use std::collections::BTreeMap;

use serde::Serialize;
use tidelog_types::TopicId;
use tidelog_wal::inspect as wal;

use crate::{
    data_dir::identity::Identity,
    tools::inspect::{GROUP, partition_name},
};

#[derive(Serialize)]
pub(super) struct RaftState<'a> {
    group: u32,
    raft_id: Option<u64>,
    node_id: Option<i32>,
    term: u64,
    vote: u64,
    commit_index: u64,
    snapshot_index: Option<u64>,
    snapshot_term: Option<u64>,
    voters: &'a [u64],
    first_index: u64,
    last_index: u64,
    last_term: u64,
    files: Vec<RaftFile<'a>>,
}

#[derive(Serialize)]
struct RaftFile<'a> {
    name: &'a str,
    number: u64,
    first_sequence: u64,
    bytes: u64,
}

#[derive(Serialize)]
pub(super) struct WalContents<'a> {
    durable_sequence: u64,
    oldest_needed: u64,
    early_bytes: u64,
    unneeded_bytes: u64,
    partitions: Vec<StoredPartition<'a>>,
    files: Vec<WalFile<'a>>,
}

#[derive(Serialize)]
struct StoredPartition<'a> {
    topic: Option<&'a String>,
    topic_id: String,
    partition: i32,
    log_start_offset: i64,
    checkpoint_high_watermark: i64,
    recovery_point: i64,
    segments: usize,
    bytes: u64,
    /// The first offset of each damaged range, and the offset behind it.
    damaged: Vec<[i64; 2]>,
    damaged_files: Vec<String>,
    suspect: bool,
}

#[derive(Serialize)]
struct WalFile<'a> {
    name: &'a str,
    bytes: u64,
    missing: bool,
    number: Option<u64>,
    first_sequence: Option<u64>,
}

#[derive(Serialize)]
pub(super) struct WalVerdict<'a> {
    frames: u64,
    batches: u64,
    segments: u64,
    bytes: u64,
    torn_frames: u64,
    damage: Vec<FoundDamage<'a>>,
}

#[derive(Serialize)]
struct FoundDamage<'a> {
    partition: Option<String>,
    path: String,
    position: Option<u64>,
    what: &'a str,
}

impl<'a> RaftState<'a> {
    pub fn new(found: &'a tidelog_raft::Inspection, own: Option<&Identity>) -> RaftState<'a> {
        let files = found.files.iter().map(|file| RaftFile {
            name: &file.name,
            number: file.number,
            first_sequence: file.first_sequence,
            bytes: file.bytes,
        });
        RaftState {
            group: GROUP,
            raft_id: own.map(|own| own.raft_id),
            node_id: own.map(|own| own.node_id.0),
            term: found.term,
            vote: found.vote,
            commit_index: found.commit,
            snapshot_index: found.snapshot.map(|(index, _)| index),
            snapshot_term: found.snapshot.map(|(_, term)| term),
            voters: &found.voters,
            first_index: found.first_index,
            last_index: found.last_index,
            last_term: found.last_term,
            files: files.collect(),
        }
    }
}

impl<'a> WalContents<'a> {
    pub fn new(found: &'a wal::Inspection, names: &'a BTreeMap<TopicId, String>) -> Self {
        let partitions = found.partitions.iter().map(|partition| {
            let offsets = partition.damaged.iter().map(|range| &range.offsets);
            let files = partition.damaged.iter().map(|range| range.location.file());
            StoredPartition {
                topic: names.get(&partition.id.topic_id),
                topic_id: partition.id.topic_id.to_string(),
                partition: partition.id.partition,
                log_start_offset: partition.log_start.0,
                checkpoint_high_watermark: partition.high_watermark.0,
                recovery_point: partition.recovery_point.0,
                segments: partition.segments,
                bytes: partition.bytes,
                damaged: offsets.map(|range| [range.start.0, range.end.0]).collect(),
                damaged_files: files.map(|file| file.display().to_string()).collect(),
                suspect: partition.is_suspect,
            }
        });
        let files = found.files.iter().map(|file| WalFile {
            name: &file.name,
            bytes: file.bytes,
            missing: file.is_missing,
            number: file.header.map(|header| header.number),
            first_sequence: file.header.map(|header| header.first_sequence),
        });
        WalContents {
            durable_sequence: found.durable_sequence,
            oldest_needed: found.oldest_needed,
            early_bytes: found.early_bytes,
            unneeded_bytes: found.unneeded_bytes,
            partitions: partitions.collect(),
            files: files.collect(),
        }
    }
}

impl<'a> WalVerdict<'a> {
    pub fn new(found: &'a wal::VerifyReport, names: &BTreeMap<TopicId, String>) -> Self {
        let damage = found.damage.iter().map(|damage| FoundDamage {
            partition: damage.partition.map(|id| partition_name(id, names)),
            path: damage.path.display().to_string(),
            position: damage.position,
            what: &damage.description,
        });
        WalVerdict {
            frames: found.frames,
            batches: found.batches,
            segments: found.segments,
            bytes: found.bytes,
            torn_frames: found.torn_frames,
            damage: damage.collect(),
        }
    }
}
