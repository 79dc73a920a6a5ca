//! The subscriptions and assignments that classic consumers embed in JoinGroup and SyncGroup.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tidelog_types::TopicIdPartition;

use crate::cluster_metadata::ClusterMetadata;
use crate::modern_request::{Partitions, by_topic};
use crate::record::modern::AssignedPartitions;
use crate::record::{RecordError, reader::Reader, writer::Writer};

/// A classic member's subscription.
pub(super) struct ClassicSubscription {
    pub(super) topics: BTreeSet<Arc<str>>,
    /// The partitions that a cooperative member keeps while it rejoins.
    pub(super) owned: Partitions,
}

/// A classic member's assignment.
#[derive(Default)]
pub(super) struct ClassicAssignment {
    pub(super) partitions: Partitions,
    /// Whether a custom assignor has added data, which no server-side assignor could provide.
    pub(super) has_user_data: bool,
}

pub(super) fn read_subscription(
    bytes: &Bytes,
    metadata: &dyn ClusterMetadata,
) -> Result<ClassicSubscription, RecordError> {
    let mut from = Reader::new(bytes);
    let version = from.i16("a version")?;
    let topics = from.list("the topics", |from| from.string("a topic").map(Arc::from))?;
    from.nullable_bytes("the user data")?;
    // Some clients name version 1 but write the fields of version 0.
    let has_owned = version >= 1 && !from.rest().is_empty();
    let owned = if has_owned { read_partitions(&mut from, metadata)? } else { Partitions::new() };
    Ok(ClassicSubscription { topics, owned })
}

pub(super) fn read_assignment(
    bytes: &Bytes,
    metadata: &dyn ClusterMetadata,
) -> Result<ClassicAssignment, RecordError> {
    if bytes.is_empty() {
        return Ok(ClassicAssignment::default());
    }
    let mut from = Reader::new(bytes);
    from.i16("a version")?;
    let partitions = read_partitions(&mut from, metadata)?;
    let has_user_data = from.nullable_bytes("the user data")?.is_some_and(|it| !it.is_empty());
    Ok(ClassicAssignment { partitions, has_user_data })
}

/// Returns the partitions in a classic member's assignment; none if it is unreadable.
pub(crate) fn classic_partitions(assignment: &Bytes, metadata: &dyn ClusterMetadata) -> Partitions {
    let mut from = Reader::new(assignment);
    from.i16("a version").and_then(|_| read_partitions(&mut from, metadata)).unwrap_or_default()
}

/// Returns whether a classic member's assignment has one of these partitions, which need not exist.
pub(crate) fn is_in_classic_assignment(assignment: &Bytes, wanted: &BTreeSet<(&str, i32)>) -> bool {
    let has_wanted = |from: &mut Reader| {
        let topic = from.string("a topic")?;
        let indexes: Vec<i32> = from.list("the partitions", |from| from.i32("a partition"))?;
        Ok(indexes.into_iter().any(|index| wanted.contains(&(topic.as_str(), index))))
    };
    let mut from = Reader::new(assignment);
    let topics = from.i16("a version").and_then(|_| from.list("the topics", has_wanted));
    topics.is_ok_and(|topics: Vec<bool>| topics.contains(&true))
}

/// Writes an assignment in version 0. Later versions have the same fields.
pub(super) fn write_assignment(
    partitions: &AssignedPartitions,
    metadata: &dyn ClusterMetadata,
) -> Bytes {
    let named = |(topic_id, indexes)| Some((metadata.topic_name(topic_id)?, indexes));
    let topics: Vec<(_, Vec<i32>)> =
        by_topic(partitions.keys()).into_iter().filter_map(named).collect();
    let mut bytes = BytesMut::zeroed(2);
    let mut out = Writer::non_flexible(&mut bytes);
    out.list(topics.into_iter(), |out, (name, indexes)| {
        out.string(name);
        out.list(indexes.into_iter(), Writer::i32);
    });
    out.bytes(&[]);
    bytes.freeze()
}

/// Reads partitions by topic name, and drops those that don't exist.
fn read_partitions(
    from: &mut Reader,
    metadata: &dyn ClusterMetadata,
) -> Result<Partitions, RecordError> {
    let mut partitions = Partitions::new();
    for _ in 0..from.count("the topics", 1)? {
        let (topic_id, count) = metadata.topic(&from.string("a topic")?).unwrap_or_default();
        let indexes: Vec<i32> = from.list("the partitions", |from| from.i32("a partition"))?;
        let existing = indexes.into_iter().filter(|index| (0..count).contains(index));
        partitions.extend(existing.map(|partition| TopicIdPartition { topic_id, partition }));
    }
    Ok(partitions)
}
