//! The steps of a random workload, and how the next one is chosen.

use tidelog_tests::seeded_random::Random;

use super::{
    batches::{CODECS, Codec},
    topic_settings::SettingChange,
    world::World,
};

/// A partition: its topic's index in [`super::world::TOPICS`], and the partition index.
pub type TopicPartition = (usize, i32);

/// One client action or node failure in a workload.
#[derive(Debug, Clone)]
pub enum Step {
    CreateTopic {
        topic: usize,
        partitions: i32,
        version: i16,
    },
    DeleteTopic {
        topic: usize,
    },
    Produce {
        to: TopicPartition,
        version: i16,
        acks: i16,
        kind: BatchKind,
    },
    Fetch {
        wanted: Vec<TopicPartition>,
        version: i16,
        limits: FetchLimits,
    },
    SessionFetch {
        session: usize,
        max_bytes: i32,
    },
    Subscribe {
        session: usize,
        to: TopicPartition,
    },
    Unsubscribe {
        session: usize,
    },
    ListOffsets {
        of: TopicPartition,
        version: i16,
        timestamp: Timestamp,
    },
    DeleteRecords {
        of: TopicPartition,
    },
    Alter {
        topic: usize,
        change: SettingChange,
    },
    /// Applies this retention limit temporarily.
    Retain {
        topic: usize,
        limit: Retained,
        kills_node: bool,
    },
    NewProducer,
    Restart,
    Kill,
    /// Pipelines produce requests and kills the node before all responses have arrived.
    KillUnderLoad {
        requests: usize,
    },
}

/// The kind of batch that a produce step sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatchKind {
    Plain(Codec),
    /// The next batch of the idempotent producer with this index.
    Next(usize, Codec),
    /// A retry: the producer's index, and how many batches back the retried one is.
    Retry(usize, usize),
    /// A batch that skips sequence numbers.
    Gap(usize),
    /// A batch with a bumped producer epoch.
    NewEpoch(usize),
    /// A batch with a stale producer epoch.
    OldEpoch(usize),
    TooLarge,
    Damaged,
    Transactional,
}

/// The byte limits of a fetch request.
#[derive(Debug, Clone, Copy)]
pub struct FetchLimits {
    pub max_bytes: i32,
    pub partition_max_bytes: i32,
}

impl FetchLimits {
    /// Limits larger than any log in the test.
    pub const WIDE: FetchLimits =
        FetchLimits { max_bytes: 10_000_000, partition_max_bytes: 10_000_000 };
}

/// The timestamp in a ListOffsets request.
#[derive(Debug, Clone, Copy)]
pub enum Timestamp {
    Special(i64),
    /// This many milliseconds before the workload started.
    Before(i64),
}

/// The records that a retention step keeps.
#[derive(Debug, Clone, Copy)]
pub enum Retained {
    Nothing,
    /// Records newer than this many milliseconds before the workload started.
    Since(i64),
    Bytes(i64),
}

impl Step {
    pub fn choose(random: &mut Random, world: &World) -> Step {
        match random.below(1000) {
            0..60 => Step::CreateTopic {
                topic: world.any_topic(random),
                partitions: 1 + random.below(3) as i32,
                version: 2 + random.below(6) as i16,
            },
            60..75 => Step::DeleteTopic { topic: world.any_topic(random) },
            75..420 => produce(random, world),
            420..450 => Step::Alter {
                topic: world.any_topic(random),
                change: SettingChange::choose(random),
            },
            450..462 => retain(random, world),
            462..620 => Step::Fetch {
                wanted: (0..1 + random.index(4)).map(|_| world.any_partition(random)).collect(),
                version: 4 + random.below(14) as i16,
                limits: limits(random),
            },
            620..760 => {
                Step::SessionFetch { session: random.index(2), max_bytes: limits(random).max_bytes }
            }
            760..800 => {
                Step::Subscribe { session: random.index(2), to: world.any_partition(random) }
            }
            800..815 => Step::Unsubscribe { session: random.index(2) },
            815..930 => list_offsets(random, world),
            930..965 => Step::DeleteRecords { of: world.any_partition(random) },
            965..975 => Step::NewProducer,
            975..983 => Step::Restart,
            983..992 => Step::Kill,
            _ => Step::KillUnderLoad { requests: 1 + random.index(30) },
        }
    }
}

fn produce(random: &mut Random, world: &World) -> Step {
    let producer = random.index(4);
    let codec = CODECS[random.index(CODECS.len())];
    let kind = match random.below(20) {
        0..9 => BatchKind::Plain(codec),
        9..13 => BatchKind::Next(producer, codec),
        13 => BatchKind::Retry(producer, random.index(6)),
        14 => BatchKind::Gap(producer),
        15 => BatchKind::NewEpoch(producer),
        16 => BatchKind::OldEpoch(producer),
        17 => BatchKind::TooLarge,
        18 => BatchKind::Damaged,
        _ => BatchKind::Transactional,
    };
    // A retried batch may use any codec, including zstd.
    let needs_zstd = codec == Codec::Zstd || matches!(kind, BatchKind::Retry(..));
    let version = if needs_zstd { 7 } else { 3 };
    Step::Produce {
        to: world.any_partition(random),
        version: (version + random.below(14 - version)) as i16,
        acks: [-1, -1, 1, 0][random.index(4)],
        kind,
    }
}

fn list_offsets(random: &mut Random, world: &World) -> Step {
    let timestamp = match random.below(3) {
        0 => Timestamp::Before(random.below(60_000).cast_signed() - 5_000),
        _ => Timestamp::Special(-1 - random.below(7).cast_signed()),
    };
    let version = 1 + random.below(10) as i16;
    Step::ListOffsets { of: world.any_partition(random), version, timestamp }
}

fn retain(random: &mut Random, world: &World) -> Step {
    let limit = match random.below(4) {
        0 => Retained::Nothing,
        1 => Retained::Since(random.below(60_000).cast_signed()),
        _ => Retained::Bytes(random.below(30_000).cast_signed()),
    };
    Step::Retain { topic: world.any_topic(random), limit, kills_node: random.below(4) == 0 }
}

fn limits(random: &mut Random) -> FetchLimits {
    let bytes = |random: &mut Random| match random.below(4) {
        0 => random.below(200) as i32,
        1 => random.below(30_000) as i32,
        _ => 10_000_000,
    };
    FetchLimits { max_bytes: bytes(random), partition_max_bytes: bytes(random) }
}
