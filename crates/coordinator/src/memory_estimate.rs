//! Estimates of the memory that groups and transactions use, accurate enough to enforce a limit.
//!
//! Most of it is client-supplied: names, member metadata and offset metadata. The constants cover
//! the fixed overhead, and a test compares them with the process's resident memory.

use tidelog_types::streams_messages::{Subtopology, TaskId, TaskOffsets};

use crate::record::{modern::ModernRecord, streams::StreamsRecord};

/// The fixed overhead of a group in bytes, excluding its id, members and offsets.
pub(crate) const GROUP_BYTES: usize = 1_024;
/// The fixed overhead of a member in bytes, excluding client-supplied data.
pub(crate) const MEMBER_BYTES: usize = 1_024;
/// The fixed overhead of a pending member id in bytes, excluding the id itself.
pub(crate) const PENDING_MEMBER_BYTES: usize = 256;
/// The fixed overhead in bytes of each topic that a group has offsets for, excluding its name.
pub(crate) const TOPIC_BYTES: usize = 512;
/// The fixed overhead of a committed offset in bytes, excluding its metadata.
pub(crate) const OFFSET_BYTES: usize = 192;
/// The bytes of a partition that a group has found empty.
pub(crate) const EMPTY_PARTITION_BYTES: usize = 16;
/// What a reset adds to a committed offset, in bytes.
pub(crate) const RESET_MARK_BYTES: usize = 96;
/// The fixed overhead of a transactional id in bytes, excluding the id itself.
pub(crate) const TRANSACTIONAL_ID_BYTES: usize = 384;
/// The fixed overhead of an unfinished transaction in bytes, excluding its partitions.
pub(crate) const TRANSACTION_BYTES: usize = 256;
/// The fixed overhead of a transaction's partition in bytes, excluding its topic's name.
pub(crate) const TRANSACTION_PARTITION_BYTES: usize = 64;
/// The fixed overhead of a pending offset in bytes, excluding its topic and metadata. It covers the
/// committed offset that replaces it, so a marker never adds memory.
pub(crate) const PENDING_OFFSET_BYTES: usize = TOPIC_BYTES + OFFSET_BYTES;
/// The fixed overhead in bytes of a transaction with pending offsets.
pub(crate) const OPEN_TRANSACTION_BYTES: usize = 1_024;
/// The fixed overhead in bytes of each offset in such a transaction, excluding group id and topic.
pub(crate) const OFFSET_KEY_BYTES: usize = 128;
/// What a consumer, share or Streams group adds to [`GROUP_BYTES`]: the roots of its maps.
pub(crate) const MODERN_GROUP_BYTES: usize = 8_192;
/// The fixed overhead in bytes of each record of such a group.
const MODERN_RECORD_BYTES: usize = 512;
/// The fixed overhead in bytes of a name in such a record, with its entry in an index.
const NAME_BYTES: usize = 96;
/// The bytes of a partition in a target assignment.
const TARGET_PARTITION_BYTES: usize = 32;
/// The bytes of a partition that a member owns, with its entry in the index of owners.
const OWNED_PARTITION_BYTES: usize = 112;
/// The bytes of a task in a set or an index, excluding its subtopology's id.
const TASK_BYTES: usize = 64;

/// The memory that a request adds to a shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemoryGrowth {
    /// An upper bound on the added bytes.
    pub bytes: usize,
    /// Whether the request creates a new group or transactional id.
    pub adds_entry: bool,
    /// Whether the request only continues a rebalance, and at most doubles its group. Refusing it
    /// would fail every member's heartbeat, and the whole group would expire.
    pub is_essential: bool,
}

/// Returns the memory that a record takes in its group. It is 0 only for a tombstone.
pub(crate) fn modern_record_bytes(record: &ModernRecord) -> usize {
    let variable = match record {
        ModernRecord::Epoch(value) => value.map(|_| 0),
        ModernRecord::TargetEpoch(value) => value.as_ref().map(|_| 0),
        ModernRecord::Member(id, value) => value.as_ref().map(|it| {
            let optional = [&it.instance_id, &it.rack_id, &it.pattern, &it.assignor];
            let protocols = it.classic.iter().flat_map(|classic| classic.protocols.iter());
            names([id, &it.client_id, &it.client_host])
                + names(optional.into_iter().flatten().chain(it.topics.iter()))
                + protocols.map(|(name, metadata)| names([name]) + metadata.len()).sum::<usize>()
        }),
        ModernRecord::Target(id, value) => {
            value.as_ref().map(|it| id.len() + it.len() * TARGET_PARTITION_BYTES)
        }
        ModernRecord::Assignment(id, value) => {
            value.as_ref().map(|it| id.len() + it.owned().count() * OWNED_PARTITION_BYTES)
        }
        ModernRecord::Pattern(pattern, value) => {
            value.as_ref().map(|it| pattern.len() + names(&it.topics))
        }
        ModernRecord::ShareState(_, value) => value.as_ref().map(|it| size_of_val(&*it.batches)),
    };
    variable.map_or(0, |bytes| MODERN_RECORD_BYTES + bytes)
}

/// As [`modern_record_bytes`], for a Streams group.
pub(crate) fn streams_record_bytes(record: &StreamsRecord) -> usize {
    let variable = match record {
        StreamsRecord::Epoch(value) => value.map(|_| 0),
        StreamsRecord::TargetEpoch(value) => value.as_ref().map(|_| 0),
        StreamsRecord::Topology(value) => {
            value.as_ref().map(|it| it.subtopologies.iter().map(subtopology_bytes).sum())
        }
        StreamsRecord::Member(id, value) => value.as_ref().map(|it| {
            names([id, &it.client_id, &it.client_host, &it.process_id])
                + names(it.instance_id.iter().chain(&it.rack_id))
                + names(it.endpoint.iter().map(|endpoint| &endpoint.host))
                + pairs(&it.client_tags)
        }),
        StreamsRecord::Target(id, value) => {
            value.as_ref().map(|it| id.len() + tasks(it.active.iter().chain(&it.standby)))
        }
        // The index of holders has each task too.
        StreamsRecord::Assignment(id, value) => {
            value.as_ref().map(|it| id.len() + 2 * tasks(it.held()))
        }
    };
    variable.map_or(0, |bytes| MODERN_RECORD_BYTES + bytes)
}

pub(crate) fn task_offsets_bytes(offsets: &TaskOffsets) -> usize {
    tasks(offsets.keys())
}

/// Counts internal topics twice, because the group keeps a copy of those that are missing.
fn subtopology_bytes(it: &Subtopology) -> usize {
    let internal = it.changelog_topics.iter().chain(&it.repartition_sources);
    let internal = internal.map(|topic| 2 * (names([&topic.name]) + pairs(&topic.configs)));
    let joins = it.copartition_groups.iter().map(|join| {
        NAME_BYTES + size_of_val(&*join.source_topics) + size_of_val(&*join.repartition_sources)
    });
    size_of_val(it)
        + names([&it.id])
        + names(it.source_topics.iter().chain(&it.repartition_sinks))
        + internal.chain(joins).sum::<usize>()
}

fn tasks<'a>(tasks: impl Iterator<Item = &'a TaskId>) -> usize {
    tasks.map(|task| TASK_BYTES + task.subtopology.len()).sum()
}

fn pairs(pairs: &[(String, String)]) -> usize {
    names(pairs.iter().flat_map(|(key, value)| [key, value]))
}

fn names(names: impl IntoIterator<Item: AsRef<str>>) -> usize {
    names.into_iter().map(|name| NAME_BYTES + name.as_ref().len()).sum()
}
