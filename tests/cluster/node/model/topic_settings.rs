//! The model of a topic's settings: how they affect size limits, stored batches and retention.

use bytes::Bytes;
use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    batch::{self, Batch, HEADER_BYTES},
    external_programs::wait_until,
    seeded_random::Random,
    wire::RESPONSE_TIMEOUT,
};

use super::{
    batches::{CODECS, Codec, SentBatch},
    error_codes::*,
    offset_requests::{earliest, latest},
    partition_log::StoredBatch,
    world::{MESSAGE_BYTES_MAX, RETENTION, TOPICS, World, now_ms},
};

/// Position of the attributes in a batch header. They hold the timestamp type and the codec, and
/// the CRC covers everything from here on.
const ATTRIBUTES: usize = 21;
const MAX_TIMESTAMP: std::ops::Range<usize> = 35..43;
const LOG_APPEND_TIME: u8 = 0b1000;
const CODEC_BITS: u8 = 0b111;

/// The topic settings that the model tracks.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    max_message_bytes: usize,
    /// The topic's `compression.type`. `None` keeps the producer's codec.
    codec: Option<Codec>,
    pub log_append_time: bool,
}

/// A change to one topic setting. `None` restores the default.
#[derive(Debug, Clone, Copy)]
pub enum SettingChange {
    MaxMessageBytes(Option<usize>),
    CompressionType(Option<Codec>),
    LogAppendTime(Option<bool>),
}

/// A retention limit, by age or by size.
#[derive(Debug, Clone, Copy)]
pub enum RetentionLimit {
    Milliseconds(i64),
    Bytes(i64),
}

/// The predicted result of checking a batch against `max.message.bytes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SizeCheck {
    Fits,
    TooLarge,
    /// The result depends on how well the broker compresses the batch.
    Unclear,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings { max_message_bytes: MESSAGE_BYTES_MAX, codec: None, log_append_time: false }
    }
}

impl Settings {
    pub fn apply(&mut self, change: SettingChange) {
        let default = Settings::default();
        match change {
            SettingChange::MaxMessageBytes(to) => {
                self.max_message_bytes = to.unwrap_or(default.max_message_bytes);
            }
            SettingChange::CompressionType(to) => self.codec = to,
            SettingChange::LogAppendTime(to) => self.log_append_time = to.unwrap_or_default(),
        }
    }

    /// Checks a batch against `max.message.bytes`, which applies to both its sent and its stored
    /// size.
    pub fn check_size(&self, sent: &SentBatch) -> SizeCheck {
        let stored = HEADER_BYTES + sent.uncompressed.len();
        // Incompressible records may grow slightly when compressed.
        let at_worst = stored + stored / 50 + 200;
        match self.new_codec(sent) {
            _ if sent.bytes.len() > self.max_message_bytes => SizeCheck::TooLarge,
            Some(Codec::None) if stored > self.max_message_bytes => SizeCheck::TooLarge,
            None | Some(Codec::None) => SizeCheck::Fits,
            Some(_) if at_worst > self.max_message_bytes => SizeCheck::Unclear,
            Some(_) => SizeCheck::Fits,
        }
    }

    /// Whether the batch is stored as it was sent.
    pub fn stores_unchanged(&self, sent: &SentBatch) -> bool {
        self.new_codec(sent).is_none() && !self.log_append_time
    }

    fn new_codec(&self, sent: &SentBatch) -> Option<Codec> {
        self.codec.filter(|codec| *codec != sent.codec)
    }

    /// Checks that a stored batch follows these settings, and otherwise equals the batch that was
    /// sent.
    pub fn check(&self, sent: &SentBatch, stored: &[u8]) {
        let codec = self.codec.unwrap_or(sent.codec);
        let records = &stored[HEADER_BYTES..];
        match self.new_codec(sent) {
            Some(codec) => assert_eq!(codec.decompress(records), sent.uncompressed, "its records"),
            None => assert_eq!(*records, sent.bytes[HEADER_BYTES..], "its records"),
        }
        let attributes = stored[ATTRIBUTES + 1];
        assert_eq!(attributes & CODEC_BITS, codec as u8, "its codec");
        assert_eq!(attributes & LOG_APPEND_TIME != 0, self.log_append_time, "whose time it has");
        let mut expected = sent.bytes[..HEADER_BYTES].to_vec();
        expected[8..12].copy_from_slice(&stored[8..12]); // length, verified by the split
        expected[12..ATTRIBUTES].copy_from_slice(&stored[12..ATTRIBUTES]); // leader epoch, CRC
        expected[ATTRIBUTES + 1] = attributes;
        if self.log_append_time {
            expected[MAX_TIMESTAMP].copy_from_slice(&stored[MAX_TIMESTAMP]);
        }
        assert_eq!(stored[8..HEADER_BYTES], expected[8..], "the rest of its header");
        let mut sealed = stored.to_vec();
        batch::update_crc(&mut sealed);
        assert_eq!(stored, sealed, "its checksum");
    }
}

impl StoredBatch {
    /// Creates a stored batch that the broker recompressed or timestamped.
    pub fn rewritten(base_offset: i64, sent: SentBatch, bytes: Bytes) -> StoredBatch {
        let stamped = bytes[ATTRIBUTES + 1] & LOG_APPEND_TIME != 0;
        let stamp = i64::from_be_bytes(bytes[MAX_TIMESTAMP].try_into().expect("eight bytes"));
        let timestamps = match stamped {
            true => vec![stamp; sent.timestamps.len()],
            false => sent.timestamps.clone(),
        };
        assert!(!stamped || stamp <= now_ms(), "a stamp of the future");
        StoredBatch { base_offset, sent, bytes, timestamps }
    }
}

impl SettingChange {
    pub fn choose(random: &mut Random) -> SettingChange {
        match random.below(8) {
            0 => SettingChange::MaxMessageBytes(Some(500 + random.index(5_000))),
            1 => SettingChange::MaxMessageBytes(None),
            2..5 => SettingChange::CompressionType(Some(CODECS[random.index(CODECS.len())])),
            5 => SettingChange::CompressionType(None),
            6 => SettingChange::LogAppendTime(Some(true)),
            _ => SettingChange::LogAppendTime([None, Some(false)][random.index(2)]),
        }
    }

    fn entry(self) -> (&'static str, Option<String>) {
        match self {
            SettingChange::MaxMessageBytes(to) => {
                ("max.message.bytes", to.map(|to| to.to_string()))
            }
            SettingChange::CompressionType(to) => {
                ("compression.type", to.map(|to| to.name().to_owned()))
            }
            SettingChange::LogAppendTime(to) => {
                let name = |is| if is { "LogAppendTime" } else { "CreateTime" };
                ("message.timestamp.type", to.map(|to| name(to).to_owned()))
            }
        }
    }
}

impl RetentionLimit {
    fn entry(self) -> (&'static str, String) {
        match self {
            RetentionLimit::Milliseconds(ms) => ("retention.ms", ms.to_string()),
            RetentionLimit::Bytes(bytes) => ("retention.bytes", bytes.to_string()),
        }
    }
}

impl World {
    pub fn alter(&mut self, topic: usize, change: SettingChange) {
        self.await_topic_unacknowledged(topic);
        let (key, value) = change.entry();
        let code = self.set(topic, key, value);
        match self.topics.get_mut(&topic) {
            None => assert_eq!(code, UNKNOWN_TOPIC_OR_PARTITION),
            Some(topic) => {
                assert_eq!(code, 0, "{change:?}");
                topic.settings.apply(change);
            }
        }
    }

    /// Applies a retention limit temporarily and checks what was deleted. If `kills_node` is set,
    /// the node is killed and restarted while the limit is in force.
    pub fn run_retention(&mut self, topic: usize, limit: RetentionLimit, kills_node: bool) {
        self.await_topic_unacknowledged(topic);
        let (key, value) = limit.entry();
        if !self.topics.contains_key(&topic) {
            let code = self.set(topic, key, Some(value));
            return assert_eq!(code, UNKNOWN_TOPIC_OR_PARTITION);
        }
        assert_eq!(self.set(topic, key, Some(value)), 0);
        if kills_node {
            self.node.kill();
            self.restart_node();
        }
        self.await_retention_pass();
        let partitions: Vec<_> =
            self.partitions().into_iter().filter(|partition| partition.0 == topic).collect();
        if matches!(limit, RetentionLimit::Milliseconds(1)) {
            for partition in &partitions {
                let end_offset = self.log(*partition).expect("it exists").end_offset();
                let wire = &mut self.wire;
                wait_until("all is old", RESPONSE_TIMEOUT, || {
                    earliest(wire, *partition) == end_offset
                });
            }
        }
        assert_eq!(self.set(topic, key, None), 0);
        self.await_retention_pass();
        for partition in partitions {
            let start_offset = earliest(&mut self.wire, partition);
            let before = self.log(partition).expect("it exists").log_start_offset;
            self.log_mut(partition).apply_retention(start_offset, limit, now_ms());
            self.retained += usize::from(start_offset > before);
            // The DeleteRecords response guarantees that the log start offset is durable.
            let actual = self.delete_records_below(partition, start_offset, 2);
            assert_eq!(actual, (0, start_offset));
        }
    }

    /// Waits for one complete retention pass over all logs. It waits for two deletions, because the
    /// first may come from a pass that had already started.
    fn await_retention_pass(&mut self) {
        for _ in 0..2 {
            let batch = Batch { timestamp_ms: self.now_ms - 60_000, ..Batch::new(vec![vec![]]) };
            let produced = self.wire.produce(TOPICS[RETENTION], batch.encode().freeze());
            assert_eq!(produced.expect("a response").0, 0);
            let wire = &mut self.wire;
            wait_until("a search for old records", RESPONSE_TIMEOUT, || {
                earliest(wire, (RETENTION, 0)) == latest(wire, (RETENTION, 0))
            });
        }
    }

    /// Sets a topic setting, or restores its default for `None`. Returns the error code.
    fn set(&mut self, topic: usize, key: &str, value: Option<String>) -> i16 {
        alter(&mut self.wire, ConfigResource::Topic(TOPICS[topic]), key, value.as_deref())
    }

    fn await_topic_unacknowledged(&mut self, topic: usize) {
        let partitions = self.partitions().into_iter().filter(|partition| partition.0 == topic);
        partitions.for_each(|partition| self.await_unacknowledged(partition));
    }
}
