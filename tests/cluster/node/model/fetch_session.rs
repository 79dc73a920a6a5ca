//! A client that uses an incremental fetch session, following Kafka's client rules (KIP-227).

use std::collections::BTreeMap;

use kafka_protocol::messages::{
    FetchRequest,
    fetch_request::{FetchPartition, FetchTopic, ForgottenTopic},
};
use tidelog_tests::wire::topic_name;
use uuid::Uuid;

use super::world::TOPICS;

/// A topic's identity in a fetch session: its name or its id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TopicKey {
    Name(usize),
    Id(Uuid),
}

/// A partition's identity in a fetch session.
pub type PartitionKey = (TopicKey, i32);

/// A partition's error or offsets, as reported in a fetch response or predicted by the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartitionStatus {
    Error(i16),
    Offsets { log_start_offset: i64, high_watermark: i64 },
}

impl PartitionStatus {
    /// Returns the status as Fetch `version` reports it. Versions before 5 omit the log start
    /// offset.
    pub fn in_version(self, version: i16) -> PartitionStatus {
        match self {
            PartitionStatus::Offsets { high_watermark, .. } if version < 5 => {
                PartitionStatus::Offsets { log_start_offset: -1, high_watermark }
            }
            status => status,
        }
    }
}

/// The client side of one fetch session.
#[derive(Debug)]
pub struct Session {
    /// The Fetch version. Versions 7 to 12 identify topics by name, 13 and later by id.
    pub version: i16,
    /// The per-partition limit. It is fixed, because the client doesn't resend what the session
    /// caches.
    pub partition_max_bytes: i32,
    pub id: i32,
    pub epoch: i32,
    /// Whether the broker still has the session.
    pub is_cached: bool,
    /// The fetch offset of each partition that the client subscribes to.
    pub wanted: BTreeMap<PartitionKey, i64>,
    /// The value of `wanted` as last sent to the broker.
    sent: BTreeMap<PartitionKey, i64>,
    pub view: BTreeMap<PartitionKey, PartitionStatus>,
}

impl Session {
    pub fn new(version: i16, partition_max_bytes: i32) -> Session {
        Session {
            version,
            partition_max_bytes,
            id: 0,
            epoch: 0,
            is_cached: false,
            wanted: BTreeMap::new(),
            sent: BTreeMap::new(),
            view: BTreeMap::new(),
        }
    }

    pub fn uses_ids(&self) -> bool {
        self.version >= 13
    }

    /// Builds a full fetch request at epoch 0, and otherwise an incremental one with only the
    /// changes.
    pub fn request(&mut self, max_bytes: i32) -> FetchRequest {
        let is_full = self.epoch == 0;
        if is_full {
            self.view.clear();
        }
        let before = std::mem::replace(&mut self.sent, self.wanted.clone());
        let is_new = |key: &PartitionKey, offset: &i64| is_full || before.get(key) != Some(offset);
        let wanted = self.wanted.iter().filter(|(key, offset)| is_new(key, offset));
        let wanted = wanted.map(|((topic, partition), offset)| {
            let partition = FetchPartition::default()
                .with_partition(*partition)
                .with_fetch_offset(*offset)
                .with_current_leader_epoch(-1)
                .with_partition_max_bytes(self.partition_max_bytes);
            let partitions = vec![partition];
            match topic {
                TopicKey::Name(topic) => {
                    FetchTopic::default().with_topic(topic_name(TOPICS[*topic]))
                }
                TopicKey::Id(id) => FetchTopic::default().with_topic_id(*id),
            }
            .with_partitions(partitions)
        });
        let forgotten = before.keys().filter(|key| !is_full && !self.wanted.contains_key(key));
        let forgotten: Vec<PartitionKey> = forgotten.copied().collect();
        self.view.retain(|key, _| !forgotten.contains(key));
        let forgotten = forgotten.into_iter().map(|(topic, partition)| {
            match topic {
                TopicKey::Name(topic) => {
                    ForgottenTopic::default().with_topic(topic_name(TOPICS[topic]))
                }
                TopicKey::Id(id) => ForgottenTopic::default().with_topic_id(id),
            }
            .with_partitions(vec![partition])
        });
        FetchRequest::default()
            .with_max_bytes(max_bytes)
            .with_session_id(self.id)
            .with_session_epoch(self.epoch)
            .with_topics(wanted.collect())
            .with_forgotten_topics_data(forgotten.collect())
    }

    /// Advances the session epoch after a response that carried `session_id`.
    pub fn advance(&mut self, session_id: i32) {
        self.epoch = if session_id == 0 { 0 } else { self.epoch + 1 };
        self.is_cached = session_id != 0;
        self.id = session_id;
    }

    /// Resets the session after the broker has lost it.
    pub fn reset(&mut self) {
        (self.id, self.epoch, self.is_cached) = (0, 0, false);
    }

    /// Removes a deleted topic from the subscription.
    pub fn drop_topic(&mut self, topic: TopicKey) {
        self.wanted.retain(|(wanted, _), _| *wanted != topic);
    }
}
