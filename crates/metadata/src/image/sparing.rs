//! The topics whose copied records `retention.ms` spares, after a restore or a forced promotion.
//!
//! A restore stores the time in its `RestoredTopic`. That record would turn the remote store on, so
//! a promotion stores it as a setting of a name that no topic can have.

use tidelog_types::TopicId;

use super::backup::{BackupImage, RestoredTopic};
use crate::{delta::MetadataDelta, record::MetadataRecord, reserved_configs::ReservedConfig};

impl BackupImage {
    /// Returns the topics whose records are spared, each with the time until which they are.
    pub fn spared(&self) -> impl Iterator<Item = (TopicId, i64)> {
        let restored = self.topics().filter_map(|(id, it)| Some((id, it.retained_until_ms?)));
        restored.chain(self.promoted.iter().map(|(id, until_ms)| (*id, *until_ms)))
    }

    /// Returns the time of a topic's restore or promotion, if its records are spared.
    #[must_use]
    pub fn spared_since_ms(&self, id: TopicId) -> Option<i64> {
        let until_ms =
            self.promoted.get(&id).copied().or_else(|| self.topic(id)?.retained_until_ms);
        Some(until_ms?.saturating_sub(RestoredTopic::RETAINED_FOR_MS))
    }

    /// Returns the record that applies `retention.ms` to a topic's records, if they are spared.
    #[must_use]
    pub fn end_sparing(&self, topic_id: TopicId) -> Option<MetadataRecord> {
        self.spared_since_ms(topic_id).map(|_| match self.promoted.contains_key(&topic_id) {
            true => promoted_record(topic_id, None),
            false => MetadataRecord::RestoredTopic { topic_id, state: None },
        })
    }

    pub(super) fn replay_promoted(
        &mut self,
        id: TopicId,
        until_ms: Option<&str>,
        delta: &mut MetadataDelta,
    ) {
        let until_ms = until_ms.and_then(|it| it.parse().ok());
        let before = match until_ms {
            Some(until_ms) => self.promoted.insert(id, until_ms),
            None => self.promoted.remove(&id),
        };
        if before != until_ms {
            delta.restored_topics.insert(id);
        }
    }
}

/// Returns the record that spares a promoted topic's records until a time, or no longer.
pub(crate) fn promoted_record(id: TopicId, until_ms: Option<i64>) -> MetadataRecord {
    ReservedConfig::SparedTopic(id).record(until_ms.map(|ms| ms.to_string()))
}
