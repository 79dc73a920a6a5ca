//! Identifiers of brokers, topics, partitions and producers.

use std::fmt;

/// A broker's `node.id`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct BrokerId(pub i32);

impl fmt::Display for BrokerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Sixteen random bytes, written as Kafka writes a UUID: 22 characters of URL-safe base64.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Uuid(pub [u8; 16]);

/// A topic's unique id. A topic that is deleted and recreated with the same name gets a new id
/// (KIP-516).
pub type TopicId = Uuid;

impl Uuid {
    /// All zeros: "no id" on the wire.
    pub const ZERO: Uuid = Uuid([0; 16]);

    /// Returns whether this is the all-zero UUID, which means "no id" on the wire.
    #[must_use]
    pub fn is_zero(&self) -> bool {
        self.0 == [0; 16]
    }

    /// Turns a random id into one of version 8, whose last six bytes are a time.
    #[must_use]
    pub fn with_creation_time(mut self, created_ms: i64) -> Uuid {
        self.0[6] = 0x80 | (self.0[6] & 0x0f);
        self.0[10..].copy_from_slice(&created_ms.max(0).to_be_bytes()[2..]);
        self
    }

    /// Returns when a client created the topic with this id, in milliseconds since 1970. Returns
    /// `None` for a purely random id, such as that of a mirrored or restored topic.
    #[must_use]
    pub fn created_ms(&self) -> Option<i64> {
        let time = self.0[10..].iter().fold(0, |time, byte| (time << 8) | i64::from(*byte));
        (self.0[6] >> 4 == 8).then_some(time)
    }

    /// Parses the [`fmt::Display`] format. Returns `None` unless the text is exactly 22 URL-safe
    /// base64 characters whose padding bits are zero.
    #[must_use]
    pub fn parse(text: &str) -> Option<Uuid> {
        let text = text.as_bytes();
        if text.len() != 22 {
            return None;
        }
        let mut bits: u128 = 0;
        for (index, character) in text.iter().enumerate() {
            let value = ALPHABET.iter().position(|letter| letter == character)? as u128;
            if index == 21 {
                if value & 0b1111 != 0 {
                    return None;
                }
                bits = (bits << 2) | (value >> 4);
            } else {
                bits = (bits << 6) | value;
            }
        }
        Some(Uuid(bits.to_be_bytes()))
    }
}

const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

impl fmt::Display for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bits = u128::from_be_bytes(self.0);
        let mut text = [0_u8; 22];
        for (index, letter) in text.iter_mut().enumerate() {
            let value = if index == 21 {
                (bits & 0b11) << 4
            } else {
                (bits >> (122 - 6 * index)) & 0b11_1111
            };
            *letter = ALPHABET[value as usize];
        }
        f.pad(std::str::from_utf8(&text).map_err(|_| fmt::Error)?)
    }
}

impl fmt::Debug for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A partition identified by topic id, which unlike the name is unique across topic re-creations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct TopicIdPartition {
    /// The topic id.
    pub topic_id: TopicId,
    /// The partition index, starting at 0.
    pub partition: i32,
}

impl fmt::Display for TopicIdPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.topic_id, self.partition)
    }
}

/// An idempotent producer's id. An id is never assigned twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ProducerId(pub i64);

impl ProducerId {
    /// The producer id in batches from a non-idempotent producer.
    pub const NONE: ProducerId = ProducerId(-1);
}

/// A producer's epoch. It is bumped to fence an older instance with the same producer id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ProducerEpoch(pub i16);

impl ProducerEpoch {
    /// The producer epoch in batches from a non-idempotent producer.
    pub const NONE: ProducerEpoch = ProducerEpoch(-1);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_uuid_is_written_as_kafka_writes_it() {
        // Kafka's Uuid.METADATA_TOPIC_ID (0, 1) and an arbitrary one.
        let metadata = Uuid(1_u128.to_be_bytes());
        assert_eq!(metadata.to_string(), "AAAAAAAAAAAAAAAAAAAAAQ");
        assert_eq!(Uuid([0xff; 16]).to_string(), "_____________________w");
    }

    #[test]
    fn invalid_uuid_text_is_rejected() {
        for text in [
            "",
            "AAAA",
            "AAAAAAAAAAAAAAAAAAAAAB",
            "AAAAAAAAAAAAAAAAAAAAA=",
            "AAAAAAAAAAAAAAAAAAAAAQA",
        ] {
            assert_eq!(Uuid::parse(text), None, "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn every_uuid_round_trips(bytes: [u8; 16]) {
            prop_assert_eq!(Uuid::parse(&Uuid(bytes).to_string()), Some(Uuid(bytes)));
        }
    }
}
