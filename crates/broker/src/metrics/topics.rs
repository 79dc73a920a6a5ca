//! Traffic by topic: plain counters that requests add to, and the series that a scrape exports.
//!
//! The counters belong to the topic, so they go when it is deleted, and an unknown name has none.

use std::{
    cmp::Reverse,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use prometheus::IntGauge;
use tidelog_base::metrics_table;

use super::{
    keep_first,
    series_table::{SeriesTable, counter_table},
};

/// One topic's traffic on this node. Its partitions share it.
#[derive(Debug, Default)]
pub struct TopicCounters {
    produce_bytes: AtomicU64,
    produce_records: AtomicU64,
    produce_errors: AtomicU64,
    fetch_bytes: AtomicU64,
    fetch_errors: AtomicU64,
}

metrics_table! {
    /// The series of the topics with the most traffic.
    pub struct TopicMetrics {
        /// Bytes of record batches that producers wrote to a topic.
        produce_bytes: SeriesTable<1> = counter_table("tidelog_topic_produce_bytes_total", "topic");
        /// Records that producers wrote to a topic.
        produce_records: SeriesTable<1> =
            counter_table("tidelog_topic_produce_records_total", "topic");
        /// Errors for a topic's partitions in Produce responses.
        produce_errors: SeriesTable<1> =
            counter_table("tidelog_topic_produce_errors_total", "topic");
        /// Bytes of a topic's record batches sent to consumers.
        fetch_bytes: SeriesTable<1> = counter_table("tidelog_topic_fetch_bytes_total", "topic");
        /// Errors for a topic's partitions in Fetch responses.
        fetch_errors: SeriesTable<1> = counter_table("tidelog_topic_fetch_errors_total", "topic");
    }
}

impl TopicCounters {
    /// Counts an appended batch.
    pub fn produced(&self, bytes: u64, records: u64) {
        self.produce_bytes.fetch_add(bytes, Relaxed);
        self.produce_records.fetch_add(records, Relaxed);
    }

    /// Counts the batches of one partition in a Fetch response.
    pub fn fetched(&self, bytes: u64) {
        self.fetch_bytes.fetch_add(bytes, Relaxed);
    }

    /// Counts the partitions with an error in a Produce response.
    pub fn produce_failed(&self, partitions: u64) {
        self.produce_errors.fetch_add(partitions, Relaxed);
    }

    /// Counts the partitions with an error in a Fetch response.
    pub fn fetch_failed(&self, partitions: u64) {
        self.fetch_errors.fetch_add(partitions, Relaxed);
    }

    /// Returns the produced bytes, the produced records and the fetched bytes.
    pub(crate) fn totals(&self) -> [u64; 3] {
        [&self.produce_bytes, &self.produce_records, &self.fetch_bytes].map(|it| it.load(Relaxed))
    }

    /// Returns the bytes and the errors so far, by which topics are ranked.
    fn traffic(&self) -> (u64, u64) {
        let bytes = self.produce_bytes.load(Relaxed) + self.fetch_bytes.load(Relaxed);
        (bytes, self.produce_errors.load(Relaxed) + self.fetch_errors.load(Relaxed))
    }

    /// Returns whether nothing has been counted.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.traffic() == (0, 0)
    }
}

impl TopicMetrics {
    /// Exports the counters of the `topics_max` topics with the most traffic since the start.
    pub fn export<'a>(
        &self,
        topics: impl Iterator<Item = (&'a str, &'a TopicCounters)>,
        topics_max: usize,
        omitted: &IntGauge,
    ) {
        // Read each rank once, because the counters change during the sort.
        let mut ranked: Vec<_> = topics.map(|(name, it)| (it.traffic(), name, it)).collect();
        ranked.sort_unstable_by_key(|(traffic, name, _)| (Reverse(*traffic), *name));
        keep_first(&mut ranked, topics_max, omitted);
        let export = |table: &SeriesTable<1>, counter: fn(&TopicCounters) -> &AtomicU64| {
            table.replace(ranked.iter().map(|(_, name, counters)| {
                ([(*name).to_owned()], counter(counters).load(Relaxed) as f64)
            }));
        };
        export(&self.produce_bytes, |counters| &counters.produce_bytes);
        export(&self.produce_records, |counters| &counters.produce_records);
        export(&self.produce_errors, |counters| &counters.produce_errors);
        export(&self.fetch_bytes, |counters| &counters.fetch_bytes);
        export(&self.fetch_errors, |counters| &counters.fetch_errors);
    }
}
