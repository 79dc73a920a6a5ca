//! Computes Kafka's load from two readings of its partitions and a sample of their new batches.
//!
//! Architecture invariant: pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use serde::Serialize;
use tidelog_broker::mirror::{SourceGroup, SourceListing};
use tidelog_types::{BatchHeader, Compression, ProducerId};

/// The most partitions whose batches are read, however many there are.
const SAMPLES: u32 = 32;

/// The load of the checked topics. Bytes are compressed and count one replica. `None` is unknown.
#[derive(Debug, Default, PartialEq, Serialize)]
pub(super) struct Load {
    pub measured_seconds: f64,
    pub topics: Option<usize>,
    pub partitions: Option<usize>,
    /// Without what tiered topics have only in the remote store.
    pub stored_bytes: Option<u64>,
    pub written_partitions: Option<usize>,
    /// Transaction markers count as records.
    pub records_per_second: Option<f64>,
    pub written_bytes_per_second: Option<f64>,
    /// The groups whose members read the topics.
    pub running_groups: Option<usize>,
    /// An estimate, which assumes that these groups keep up, and that no other consumer reads.
    pub read_bytes_per_second: Option<f64>,
    /// An estimate from the samples. `None` also without writes.
    pub batches: Option<Batches>,
}

/// The producers' batches.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct Batches {
    pub per_second: f64,
    pub records_per_batch: f64,
    /// The fractions of the batches, from 0 to 1.
    pub compressed: f64,
    pub idempotent: f64,
    pub transactional: f64,
}

/// What has happened to Kafka's partitions between two readings.
pub(super) struct Observation {
    /// The time between the two readings of the offsets.
    pub offsets_time: Duration,
    /// The same for the sizes.
    pub sizes_time: Duration,
    pub changes: Vec<PartitionChange>,
    pub samples: Vec<Sample>,
}

/// The change of one partition at its leader.
pub(super) struct PartitionChange {
    pub topic: Arc<str>,
    pub new_offsets: Option<u64>,
    pub first_bytes: Option<u64>,
    pub last_bytes: Option<u64>,
}

/// Some new batches of one partition.
pub(super) struct Sample {
    /// How many equal shares of all new offsets it stands for.
    pub weight: u32,
    pub headers: Vec<BatchHeader>,
}

/// Chooses partitions in proportion to their new offsets. Returns their weights by their indexes.
pub(super) fn choose_samples(changes: &[PartitionChange]) -> BTreeMap<usize, u32> {
    let offsets = |change: &PartitionChange| change.new_offsets.unwrap_or(0) as f64;
    let share = changes.iter().map(offsets).sum::<f64>() / f64::from(SAMPLES);
    let mut weights = BTreeMap::new();
    let mut chosen = 0;
    let mut passed = 0.0;
    for (index, change) in changes.iter().enumerate() {
        passed += offsets(change);
        // Each share is represented by the partition that has its middle.
        while chosen < SAMPLES && (f64::from(chosen) + 0.5) * share < passed {
            *weights.entry(index).or_default() += 1;
            chosen += 1;
        }
    }
    weights
}

impl Load {
    /// `groups` is `None` if some may be missing.
    pub fn of(
        listing: &SourceListing,
        observation: &Observation,
        groups: Option<&[SourceGroup]>,
    ) -> Load {
        let Observation { offsets_time, sizes_time, changes, samples } = observation;
        let measured_seconds = offsets_time.as_secs_f64();
        if listing.topics.is_empty() {
            return Load { measured_seconds, ..Load::default() };
        }
        let new_offsets = sum_of_known(changes.iter().map(|change| change.new_offsets));
        let records_per_second = new_offsets.map(|offsets| offsets as f64 / measured_seconds);
        let written = changes.iter().filter(|change| change.new_offsets > Some(0));

        let bytes = written_bytes(changes);
        let per_second = |bytes: f64| bytes / sizes_time.as_secs_f64();
        let readers = groups.map(|groups| count_readers(listing, groups));
        let read_bytes = bytes.as_ref().zip(readers.as_ref()).map(|(bytes, readers)| {
            bytes.iter().map(|(topic, bytes)| bytes * readers.of_topic(topic)).sum()
        });
        Load {
            measured_seconds,
            topics: Some(listing.topics.len()),
            partitions: Some(listing.topics.values().flatten().map(|it| it.partitions.len()).sum()),
            stored_bytes: sum_of_known(changes.iter().map(|change| change.last_bytes)),
            written_partitions: new_offsets.map(|_| written.count()),
            records_per_second,
            written_bytes_per_second: bytes.map(|bytes| per_second(bytes.values().sum())),
            running_groups: readers.map(|readers| readers.groups.len()),
            read_bytes_per_second: read_bytes.map(per_second),
            batches: records_per_second.and_then(|rate| Batches::estimate(rate, samples)),
        }
    }
}

impl Batches {
    fn estimate(offsets_per_second: f64, samples: &[Sample]) -> Option<Batches> {
        let samples = Vec::from_iter(samples.iter().filter(|sample| !sample.headers.is_empty()));
        let weights: f64 = samples.iter().map(|sample| f64::from(sample.weight)).sum();
        // The mean of a batch's property for each offset. Markers only take offsets.
        let per_offset = |property: fn(&BatchHeader) -> f64| {
            let mut sum = 0.0;
            for Sample { weight, headers } in &samples {
                let offsets = headers.iter().map(|it| f64::from(it.last_offset_delta.max(0)) + 1.0);
                let values = headers.iter().filter(|it| !it.is_control()).map(property);
                sum += f64::from(*weight) * values.sum::<f64>() / offsets.sum::<f64>();
            }
            sum / weights
        };
        let batches = Some(per_offset(|_| 1.0)).filter(|batches| *batches > 0.0)?;
        let per_batch = |property: fn(&BatchHeader) -> f64| per_offset(property) / batches;
        Some(Batches {
            per_second: offsets_per_second * batches,
            records_per_batch: per_batch(|it| it.records_count.into()),
            compressed: per_batch(|it| (it.compression() != Some(Compression::None)).into()),
            idempotent: per_batch(|it| (it.producer_id != ProducerId::NONE).into()),
            transactional: per_batch(|it| it.is_transactional().into()),
        })
    }
}

/// The running groups of the checked topics.
#[derive(Default)]
struct Readers<'a> {
    groups: BTreeSet<&'a str>,
    by_topic: BTreeMap<&'a str, u32>,
}

impl Readers<'_> {
    fn of_topic(&self, topic: &str) -> f64 {
        self.by_topic.get(topic).copied().unwrap_or(0).into()
    }
}

fn count_readers<'a>(listing: &SourceListing, groups: &'a [SourceGroup]) -> Readers<'a> {
    let mut readers = Readers::default();
    for group in groups {
        for topic in group.read_topics.iter().filter(|it| listing.topics.contains_key(it.as_str()))
        {
            readers.groups.insert(&group.id);
            *readers.by_topic.entry(topic).or_default() += 1;
        }
    }
    readers
}

/// Returns each topic's new bytes. Where retention or compaction has hidden a partition's growth,
/// its new offsets count with the mean size of the others.
fn written_bytes(changes: &[PartitionChange]) -> Option<BTreeMap<&str, f64>> {
    let growth = |change: &PartitionChange| {
        let bytes = change.last_bytes?.checked_sub(change.first_bytes?);
        match change.new_offsets? {
            0 => Some(0),
            _ => bytes,
        }
    };
    let grown = changes.iter().filter(|change| growth(change).is_some());
    let bytes = sum_of_known(grown.clone().map(growth))?;
    let offsets = sum_of_known(grown.map(|change| change.new_offsets))?;
    let mut by_topic = BTreeMap::new();
    for change in changes {
        let new_bytes = match (growth(change), change.new_offsets) {
            (Some(bytes), _) => bytes as f64,
            (None, None | Some(0)) => 0.0,
            (None, Some(_)) if offsets == 0 => return None,
            (None, Some(own)) => own as f64 * bytes as f64 / offsets as f64,
        };
        *by_topic.entry(&*change.topic).or_default() += new_bytes;
    }
    Some(by_topic)
}

/// Returns `None` if no number is known.
fn sum_of_known(numbers: impl Iterator<Item = Option<u64>>) -> Option<u64> {
    numbers.flatten().reduce(u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use tidelog_broker::mirror::SourceTopic;
    use tidelog_types::{BATCH_HEADER_LEN, TopicId};

    use super::*;

    fn change(new_offsets: Option<u64>, sizes: Option<(u64, u64)>) -> PartitionChange {
        let (first_bytes, last_bytes) = sizes.unzip();
        PartitionChange { topic: "t".into(), new_offsets, first_bytes, last_bytes }
    }

    /// Returns the load of one topic in two seconds.
    fn load_of(changes: Vec<PartitionChange>, groups: Option<&[SourceGroup]>) -> Load {
        let topic = SourceTopic { id: TopicId::ZERO, partitions: Vec::new() };
        let listing =
            SourceListing { topics: [("t".into(), Ok(topic))].into(), ..Default::default() };
        let time = Duration::from_secs(2);
        let observation =
            Observation { offsets_time: time, sizes_time: time, changes, samples: Vec::new() };
        Load::of(&listing, &observation, groups)
    }

    #[test]
    fn a_rate_is_measured_or_unknown_and_a_deletion_does_not_lower_it() {
        let grown = || change(Some(10), Some((100, 300)));
        let trimmed = || change(Some(20), Some((900, 100)));
        let idle = || change(Some(0), Some((900, 0)));
        for (changes, expected) in [
            (vec![grown(), idle()], (Some(5.0), Some(100.0), Some(300))),
            (vec![grown(), trimmed()], (Some(15.0), Some(300.0), Some(400))),
            (vec![idle(), trimmed()], (Some(10.0), None, Some(100))),
            (vec![idle()], (Some(0.0), Some(0.0), Some(0))),
            (vec![change(Some(10), None)], (Some(5.0), None, None)),
            (vec![change(Some(0), None)], (Some(0.0), None, None)),
            (vec![change(None, Some((1, 2)))], (None, None, Some(2))),
        ] {
            let load = load_of(changes, None);
            let found = (load.records_per_second, load.written_bytes_per_second, load.stored_bytes);
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn each_running_group_reads_what_its_topics_receive() {
        let group = |id: &str, topic: &str| SourceGroup {
            id: id.to_owned(),
            read_topics: [topic.to_owned()].into(),
            ..SourceGroup::default()
        };
        let groups = [group("a", "t"), group("b", "t"), group("c", "other")];
        for (groups, expected) in [
            (Some(&groups[..]), (Some(2), Some(200.0))),
            (Some(&[]), (Some(0), Some(0.0))),
            (None, (None, None)),
        ] {
            let load = load_of(vec![change(Some(10), Some((0, 200)))], groups);
            assert_eq!((load.running_groups, load.read_bytes_per_second), expected);
        }
    }

    #[test]
    fn samples_follow_the_new_offsets_and_are_few() {
        let choose = |offsets: &[u64]| {
            choose_samples(&Vec::from_iter(offsets.iter().map(|it| change(Some(*it), None))))
        };
        assert_eq!(choose(&[0, 0]), [].into());
        assert_eq!(choose(&[0, 1]), [(1, 32)].into());
        assert_eq!(choose(&[300, 0, 100]), [(0, 24), (2, 8)].into());
        assert_eq!(Vec::from_iter(choose(&[5; 10_000]).into_values()), [1; 32]);
    }

    #[test]
    fn batches_are_weighted_by_offsets_and_markers_are_none() {
        const ZSTD: i16 = 4;
        const TRANSACTIONAL: i16 = 0x10;
        const MARKER: i16 = 0x30;
        let header = |records_count: i32, attributes, producer_id| BatchHeader {
            records_count,
            last_offset_delta: records_count - 1,
            attributes,
            producer_id,
            ..BatchHeader::decode(&[0; BATCH_HEADER_LEN])
        };
        let transaction =
            vec![header(3, TRANSACTIONAL, ProducerId(1)), header(1, MARKER, ProducerId(1))];
        let samples = [
            Sample { weight: 2, headers: transaction },
            Sample { weight: 2, headers: vec![header(4, ZSTD, ProducerId::NONE)] },
            Sample { weight: 9, headers: Vec::new() },
        ];
        let expected = Batches {
            per_second: 200.0,
            records_per_batch: 3.5,
            compressed: 0.5,
            idempotent: 0.5,
            transactional: 0.5,
        };
        assert_eq!(Batches::estimate(800.0, &samples), Some(expected));
        assert_eq!(Batches::estimate(800.0, &samples[2..]), None);
    }
}
