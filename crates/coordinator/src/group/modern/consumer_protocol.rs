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
    let (topics, owned) = read_up_to_owned(bytes)?;
    let owned = owned.map_or(Ok(Partitions::new()), |mut it| read_partitions(&mut it, metadata))?;
    Ok(ClassicSubscription { topics, owned })
}

/// Returns whether a classic member's subscription lists partitions that it thinks it owns.
pub(crate) fn claims_partitions(subscription: &Bytes, metadata: &dyn ClusterMetadata) -> bool {
    read_subscription(subscription, metadata).is_ok_and(|read| !read.owned.is_empty())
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

/// Returns the partitions that a classic member gets or gives up, by topic name. They need not
/// exist. A cooperative assignment lacks those that it is about to move.
pub(crate) fn named_partitions(
    subscription: &Bytes,
    assignment: &Bytes,
) -> Vec<(String, Vec<i32>)> {
    let owned = read_up_to_owned(subscription).ok().and_then(|(_, owned)| owned);
    let mut assigned = Reader::new(assignment);
    let assigned = assigned.i16("a version").is_ok().then_some(assigned);
    let topic = |from: &mut Reader| {
        Ok((from.string("a topic")?, from.list("the partitions", |it| it.i32("a partition"))?))
    };
    let topics =
        |mut from: Reader| -> Vec<_> { from.list("the topics", topic).unwrap_or_default() };
    owned.into_iter().chain(assigned).flat_map(topics).collect()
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

/// Returns an assignment in version 0 without topics or user data.
pub(crate) fn empty_assignment() -> Bytes {
    Bytes::from_static(&[0; 10])
}

/// Returns a subscription's topics, and a reader at its owned partitions if it has that field.
fn read_up_to_owned(bytes: &Bytes) -> Result<(BTreeSet<Arc<str>>, Option<Reader>), RecordError> {
    let mut from = Reader::new(bytes);
    let version = from.i16("a version")?;
    let topics = from.list("the topics", |from| from.string("a topic").map(Arc::from))?;
    from.nullable_bytes("the user data")?;
    // Some clients name version 1 but write the fields of version 0.
    let has_owned = version >= 1 && !from.rest().is_empty();
    Ok((topics, has_owned.then_some(from)))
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
