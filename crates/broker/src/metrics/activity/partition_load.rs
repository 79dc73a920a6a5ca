//! The traffic of each partition between two samples, and the busiest partitions, for `top`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use tidelog_protocol::extensions::activity::{PartitionRate, TopicRate};

/// One partition's traffic on this node since the last sample.
#[derive(Debug, Default)]
pub(crate) struct PartitionCounters {
    produce_bytes: AtomicU64,
    produce_records: AtomicU64,
    fetch_bytes: AtomicU64,
}

/// The result of the last sample.
#[derive(Debug, Default)]
pub(crate) struct BusiestPartitions {
    sampled_at: Option<Instant>,
    /// The rates between the last two samples, highest first.
    pub rates: Arc<Vec<PartitionRate>>,
}

impl PartitionCounters {
    /// Counts an appended batch.
    pub fn produced(&self, bytes: u64, records: u64) {
        self.produce_bytes.fetch_add(bytes, Relaxed);
        self.produce_records.fetch_add(records, Relaxed);
    }

    /// Counts batches that are sent to a consumer.
    pub fn fetched(&self, bytes: u64) {
        self.fetch_bytes.fetch_add(bytes, Relaxed);
    }

    /// Resets the counters. Returns their rates, unless the partition was idle.
    fn take(&self, seconds: f64) -> Option<TopicRate> {
        let counts = [&self.produce_bytes, &self.produce_records, &self.fetch_bytes]
            .map(|counter| counter.swap(0, Relaxed));
        let [produce_bytes, produce_records, fetch_bytes] = counts.map(|it| it as f64 / seconds);
        (counts != [0; 3]).then_some(TopicRate { produce_bytes, produce_records, fetch_bytes })
    }
}

impl BusiestPartitions {
    /// Resets the counters of these partitions, and keeps the highest rates.
    pub fn sample<'a>(
        &mut self,
        now: Instant,
        partitions: impl Iterator<Item = (&'a str, i32, &'a PartitionCounters)>,
    ) {
        let Some(then) = self.sampled_at.replace(now) else { return };
        let seconds = now.duration_since(then).as_secs_f64();
        let mut busy = Vec::from_iter(
            partitions.filter_map(|(topic, index, it)| Some((topic, index, it.take(seconds)?))),
        );
        busy.sort_by(|a, b| TopicRate::by_load(&a.2, &b.2));
        let rates =
            busy.into_iter().take(PartitionRate::REPORTED_MAX).map(|(topic, partition, rate)| {
                PartitionRate { topic: topic.to_owned(), partition, rate }
            });
        self.rates = Arc::new(rates.collect());
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_sample_has_the_highest_rates_since_the_previous_one() {
        let counters = Vec::from_iter((0..150).map(|_| PartitionCounters::default()));
        let (mut busiest, start) = (BusiestPartitions::default(), Instant::now());
        let mut sample = |seconds| {
            let partitions = (0..).zip(&counters).map(|(index, it)| ("t", index, it));
            busiest.sample(start + Duration::from_secs(seconds), partitions);
            Arc::clone(&busiest.rates)
        };
        assert_eq!(*sample(0), []);
        (0..).zip(&counters).for_each(|(index, it)| it.produced(5 * index, 10));
        counters[1].fetched(5000);
        let rates = sample(5);
        let expected = Vec::from_iter([1].into_iter().chain((51..150).rev()));
        assert_eq!(Vec::from_iter(rates.iter().map(|it| it.partition)), expected);
        let first = TopicRate { produce_bytes: 1.0, produce_records: 2.0, fetch_bytes: 1000.0 };
        assert_eq!(rates[0].rate, first);
        assert_eq!(*sample(10), [], "all partitions were idle");
    }
}
