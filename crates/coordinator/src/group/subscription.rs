//! Extracts a group's subscribed topics from its members' consumer protocol metadata.
//!
//! That metadata is defined by the clients. Its first fields, a version and the topics, have never
//! changed, so they are parsed for any version.

use std::collections::BTreeSet;

use bytes::{Buf, Bytes};
use tidelog_types::TopicIdPartition;

use super::{Group, modern::classic_partitions};
use crate::ClusterMetadata;
use crate::shard::new_topics::common_topics;

/// The protocol type whose subscriptions can be read.
pub(crate) const CONSUMER: &str = "consumer";

/// The topics that a group subscribes to, as far as they are known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Subscription {
    /// The group subscribes to exactly these topics.
    Topics(BTreeSet<String>),
    /// A member's subscription could not be parsed, so any topic may be subscribed.
    Unknown,
    /// The group does not use the consumer protocol.
    NotConsumerGroup,
}

impl Subscription {
    pub(crate) fn has(&self, topic: &str) -> bool {
        match self {
            Subscription::Topics(topics) => topics.contains(topic),
            Subscription::Unknown => true,
            Subscription::NotConsumerGroup => false,
        }
    }
}

impl Group {
    /// Returns the union of the members' subscriptions.
    pub(crate) fn subscription(&self) -> Subscription {
        if !self.uses_consumer_protocol() {
            return Subscription::NotConsumerGroup;
        }
        let mut topics = BTreeSet::new();
        // Each member's OffsetFetch needs the union, and most members list the same topics.
        let mut previous: Option<Bytes> = None;
        for member in self.members.values() {
            let subscription = member.metadata(self.protocol_name.as_deref().unwrap_or_default());
            if previous.as_ref().is_some_and(|previous| subscription.starts_with(previous)) {
                continue;
            }
            let Some(read_bytes) = read_topics(subscription.clone(), &mut topics) else {
                return Subscription::Unknown;
            };
            previous = Some(subscription.slice(..read_bytes));
        }
        Subscription::Topics(topics)
    }

    /// Returns the topics that all members subscribe to.
    pub(crate) fn common_topics(&self) -> BTreeSet<String> {
        let name = self.protocol_name.as_deref().unwrap_or_default();
        common_topics(self.members.values().filter_map(|member| {
            let mut topics = BTreeSet::new();
            read_topics(member.metadata(name), &mut topics)?;
            Some(topics)
        }))
    }

    pub(crate) fn assigned_partitions(
        &self,
        metadata: &dyn ClusterMetadata,
    ) -> Vec<TopicIdPartition> {
        self.members.values().flat_map(|it| classic_partitions(&it.assignment, metadata)).collect()
    }

    pub(crate) fn uses_consumer_protocol(&self) -> bool {
        self.protocol_type.as_deref() == Some(CONSUMER)
    }
}

/// Adds the topics of one subscription to `topics`. Returns how many bytes it has read, or `None`
/// if the subscription is malformed. Lengths are checked against the available bytes.
fn read_topics(mut subscription: Bytes, topics: &mut BTreeSet<String>) -> Option<usize> {
    let total_bytes = subscription.len();
    let version = subscription.try_get_i16().ok()?;
    let count = subscription.try_get_i32().ok()?;
    if version < 0 || count < 0 {
        return None;
    }
    for _ in 0..count {
        let length = usize::try_from(subscription.try_get_i16().ok()?).ok()?;
        if length > subscription.len() {
            return None;
        }
        topics.insert(String::from_utf8(subscription.split_to(length).to_vec()).ok()?);
    }
    Some(total_bytes - subscription.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(subscription: &[u8]) -> Option<Vec<String>> {
        let mut topics = BTreeSet::new();
        read_topics(Bytes::copy_from_slice(subscription), &mut topics)?;
        Some(topics.into_iter().collect())
    }

    #[test]
    fn topics_are_parsed_from_any_version_and_malformed_bytes_are_rejected() {
        let topics = |names: &[&str]| Some(names.iter().map(|&name| name.to_owned()).collect());
        let cases: [(&[u8], Option<Vec<String>>); 8] = [
            (b"\0\0\0\0\0\0\xff\xff\xff\xff", topics(&[])),
            (b"\0\x03\0\0\0\x02\0\x01b\0\x01arest of it", topics(&["a", "b"])),
            (b"", None),
            (b"\xff\xff\0\0\0\0", None),
            (b"\0\0\xff\xff\xff\xff", None),
            (b"\0\0\x7f\xff\xff\xff\0\x01a", None),
            (b"\0\0\0\0\0\x01\x7f\xffa", None),
            (b"\0\0\0\0\0\x01\0\x01\xff", None),
        ];
        for (bytes, expected) in cases {
            assert_eq!(read(bytes), expected, "{bytes:?}");
        }
    }
}
