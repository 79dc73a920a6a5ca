//! The checks of a heartbeat and its topology that depend on neither the group nor the cluster.
//!
//! The caller checks the topics' names, as for any request that may create topics.

use std::collections::BTreeSet;

use tidelog_types::ErrorCode;
use tidelog_types::streams_messages::{StreamsHeartbeat, Subtopology, Tasks, Topology};

use super::topic_resolution::{check_resolvable, internal_topics};
use crate::modern_request::{GroupError, JOIN_EPOCH, LEAVE_EPOCH, STATIC_LEAVE_EPOCH};
use crate::record::STRING_BYTES_MAX;

/// With these two limits and that of the tasks, a member's assignment fits into a record.
const SUBTOPOLOGIES_MAX: usize = 1_000;
const SUBTOPOLOGY_ID_BYTES_MAX: usize = 100;
/// How often a topology may name topics. Each change of the metadata looks them all up.
const TOPIC_REFERENCES_MAX: usize = 10_000;
const CLIENT_TAGS_MAX: usize = 100;

/// Checks a Streams heartbeat by itself.
///
/// # Errors
/// If every group would reject it.
pub(crate) fn check_heartbeat(request: &StreamsHeartbeat) -> Result<(), GroupError> {
    let joins = request.member_epoch == JOIN_EPOCH;
    let least_epoch = if request.instance_id.is_some() { STATIC_LEAVE_EPOCH } else { LEAVE_EPOCH };
    let lists = [&request.active_tasks, &request.standby_tasks, &request.warmup_tasks];
    let ids = [
        ("MemberId", Some(&request.member_id)),
        ("GroupId", Some(&request.group_id)),
        ("InstanceId", request.instance_id.as_ref()),
        ("RackId", request.rack_id.as_ref()),
    ];
    if let Some((name, _)) = ids.iter().find(|(_, id)| id.is_some_and(|id| id.trim().is_empty())) {
        return Err(invalid_request(format!("{name} can't be empty.")));
    }
    let tags = request.client_tags.as_deref().unwrap_or_default();
    let mut texts = (ids.into_iter().filter_map(|(_, id)| id))
        .chain(request.process_id.iter().chain([&request.client_id]))
        .chain(request.endpoint.iter().map(|endpoint| &endpoint.host))
        .chain(tags.iter().flat_map(|(key, value)| [key, value]));
    let problem = if texts.any(|text| text.len() > STRING_BYTES_MAX) {
        "An id, host or tag in the request has more than 32,767 bytes."
    } else if tags.len() > CLIENT_TAGS_MAX {
        "A member can have at most 100 client tags."
    } else if request.member_epoch < least_epoch {
        "MemberEpoch must be at least -1, or -2 with an InstanceId."
    } else if joins && request.rebalance_timeout_ms.is_none() {
        "A joining member must send RebalanceTimeoutMs."
    } else if joins && !lists.iter().all(|list| list.as_ref().is_some_and(Tasks::is_empty)) {
        "A joining member must send three empty lists of tasks."
    } else if lists.iter().any(|list| list.is_some() != request.active_tasks.is_some()) {
        "A member must send all three lists of tasks, or none."
    } else if joins != request.topology.is_some() {
        "A member must send its Topology when it joins, and only then."
    } else {
        return request.topology.as_ref().map_or(Ok(()), check_topology);
    };
    Err(invalid_request(problem))
}

fn check_topology(topology: &Topology) -> Result<(), GroupError> {
    let all = &topology.subtopologies;
    if all.iter().any(|it| !it.source_patterns.is_empty()) {
        return Err(invalid_request(
            "Streams groups don't support source patterns. Name the topics, or use \
             group.protocol=classic.",
        ));
    }
    if topology.epoch < 0 {
        return Err(invalid_topology("The topology's epoch is negative."));
    }
    let groups = all.iter().flat_map(|it| &it.copartition_groups);
    let indexes = groups.map(|it| (it.source_topics.len() + it.repartition_sources.len()).max(1));
    let references = topology.topics().count() + indexes.sum::<usize>();
    check_size("subtopologies", all.len(), SUBTOPOLOGIES_MAX).map_err(invalid_topology)?;
    check_size("references to topics", references, TOPIC_REFERENCES_MAX)
        .map_err(invalid_topology)?;
    let configs = all.iter().flat_map(internal_topics).flat_map(|topic| &topic.configs);
    let settings = configs.flat_map(|(key, value)| [key.as_str(), value.as_str()]);
    if topology.topics().chain(settings).any(|text| text.len() > STRING_BYTES_MAX) {
        return Err(invalid_topology("A topic's name or setting has more than 32,767 bytes."));
    }
    let mut ids = BTreeSet::new();
    for it in all {
        let problem = if ids.insert(&it.id) { problem_of(it) } else { Some("occurs twice".into()) };
        if let Some(problem) = problem {
            return Err(invalid_topology(format!("Subtopology {:.100} {problem}.", it.id)));
        }
    }
    check_resolvable(topology).map_err(invalid_topology)
}

fn problem_of(it: &Subtopology) -> Option<String> {
    let are_below = |indexes: &[i16], len: usize| {
        indexes.iter().all(|index| usize::try_from(*index).is_ok_and(|index| index < len))
    };
    let has_valid_indexes = it.copartition_groups.iter().all(|group| {
        are_below(&group.source_topics, it.source_topics.len())
            && are_below(&group.source_patterns, it.source_patterns.len())
            && are_below(&group.repartition_sources, it.repartition_sources.len())
    });
    if it.id.len() > SUBTOPOLOGY_ID_BYTES_MAX {
        Some(format!("has an id of more than {SUBTOPOLOGY_ID_BYTES_MAX} bytes"))
    } else if it.inputs().next().is_none() {
        Some("reads no topic".into())
    } else if !has_valid_indexes {
        Some("has a copartition group with an index outside its lists of topics".into())
    } else if let Some(topic) = it.changelog_topics.iter().find(|topic| topic.partitions != 0) {
        Some(format!("must leave the partition count of changelog {} unset", topic.name))
    } else {
        let topic = it.repartition_sources.iter().find(|topic| topic.partitions < 0)?;
        Some(format!("gives topic {} a negative partition count", topic.name))
    }
}

pub(super) fn check_size(items: &str, count: usize, count_max: usize) -> Result<(), String> {
    if count <= count_max {
        return Ok(());
    }
    Err(format!(
        "The topology has {count} {items}, but the limit is {count_max}. Split the application, \
         or use group.protocol=classic."
    ))
}

pub(super) fn invalid_request(message: impl Into<String>) -> GroupError {
    GroupError::new(ErrorCode::InvalidRequest, message)
}

pub(super) fn invalid_topology(message: impl Into<String>) -> GroupError {
    GroupError::new(ErrorCode::StreamsInvalidTopology, message)
}
