//! The config records that hold other state than settings, under names that no client can use.
//!
//! The list is closed: new state gets a record of its own (decision 69).

use tidelog_types::{BrokerId, TopicId, recorded_loss::LossKey};

use crate::{
    losses::{EntryState, codec},
    record::{ConfigResource, MetadataRecord},
};

/// No broker can register with this id, so no client can read or alter its configs.
pub(crate) const RESERVED_BROKER: ConfigResource = ConfigResource::Broker(Some(BrokerId(-2)));
const SCHEMA_IDS_PREFIX: &str = "schema-ids/";
/// No topic's name has a colon.
const SPARED_TOPIC_PREFIX: &str = "spared:";

/// What the resource and the key of such a record stand for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReservedConfig<'a> {
    /// An entry of the list of losses.
    Loss(EntryState, LossKey),
    /// The bound of the schema ids of the registry with this topic.
    SchemaIdBound(&'a str),
    /// The time until which retention spares the records of a promoted topic.
    SparedTopic(TopicId),
}

impl<'a> ReservedConfig<'a> {
    /// Returns `None` for a setting, and for a key that only a later release knows.
    pub(crate) fn parse(resource: &ConfigResource, key: &'a str) -> Option<ReservedConfig<'a>> {
        if let ConfigResource::Topic(name) = resource {
            return TopicId::parse(name.strip_prefix(SPARED_TOPIC_PREFIX)?).map(Self::SparedTopic);
        }
        if *resource != RESERVED_BROKER {
            return None;
        }
        match key.strip_prefix(SCHEMA_IDS_PREFIX) {
            Some(topic) => Some(Self::SchemaIdBound(topic)),
            None => codec::decode_key(key).map(|(state, loss)| Self::Loss(state, loss)),
        }
    }

    pub(crate) fn key(&self) -> String {
        match self {
            Self::Loss(state, loss) => codec::encode_key(*state, loss),
            Self::SchemaIdBound(topic) => format!("{SCHEMA_IDS_PREFIX}{topic}"),
            // The resource's name has the topic id, and the key is always this one.
            Self::SparedTopic(_) => "retention.ms".to_owned(),
        }
    }

    /// Returns the record that stores a value, or deletes it.
    pub(crate) fn record(&self, value: Option<String>) -> MetadataRecord {
        let resource = match self {
            Self::Loss(..) | Self::SchemaIdBound(_) => RESERVED_BROKER,
            Self::SparedTopic(id) => ConfigResource::Topic(format!("{SPARED_TOPIC_PREFIX}{id}")),
        };
        let key = self.key();
        let parsed = ReservedConfig::parse(&resource, &key);
        assert_eq!(parsed.as_ref(), Some(self), "replay must recognize the record");
        MetadataRecord::Config { resource, key, value }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_released_names_read_and_write_unchanged_and_no_others_are_reserved() {
        let topic = |name: &str| ConfigResource::Topic(name.to_owned());
        let broker = |id| ConfigResource::Broker(Some(BrokerId(id)));
        for (resource, key, is_reserved) in [
            (broker(-2), "loss/4/orders/AAAAAAAAAAAAAAAAAAAAAQ/3/old", true),
            (broker(-2), "acknowledged/4/a%2Fb/AAAAAAAAAAAAAAAAAAAAAQ//x/y", true),
            (broker(-2), "schema-ids/_schemas", true),
            (topic("spared:AAAAAAAAAAAAAAAAAAAAAQ"), "retention.ms", true),
            (broker(-2), "later/1", false),
            (broker(2), "schema-ids/_schemas", false),
            (topic("AAAAAAAAAAAAAAAAAAAAAQ"), "retention.ms", false),
        ] {
            let written = ReservedConfig::parse(&resource, key).map(|config| config.record(None));
            let record = MetadataRecord::Config { resource, key: key.to_owned(), value: None };
            assert_eq!(written, is_reserved.then_some(record), "{key}");
        }
    }
}
