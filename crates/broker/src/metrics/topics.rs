//! Traffic by topic: plain counters that requests add to, and the series that a scrape exports.
//!
//! The counters belong to the topic, so they go when it is deleted, and an unknown name has none.

use std::{
    cmp::Reverse,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use prometheus::IntGauge;
use tidelog_base::metrics_table;
use tidelog_types::ErrorCode;

use super::{
    keep_first,
    series_table::{SeriesTable, counter_table},
};

/// The most topics that have request counts. With 1,000, a scrape would take a fifth longer.
const REQUEST_TOPICS_MAX: usize = 200;

/// One topic's traffic on this node. Its partitions share it.
#[derive(Debug, Default)]
pub struct TopicCounters {
    produce_bytes: AtomicU64,
    produce_records: AtomicU64,
    produce_requests: AtomicU64,
    produce_errors: AtomicU64,
    produce_failures: AtomicU64,
    fetch_bytes: AtomicU64,
    fetch_requests: AtomicU64,
    fetch_errors: AtomicU64,
    fetch_failures: AtomicU64,
}

metrics_table! {
    /// The series of the topics with the most traffic.
    pub struct TopicMetrics {
        /// Bytes of record batches that producers wrote to a topic.
        produce_bytes: SeriesTable<1> = counter_table("tidelog_topic_produce_bytes_total", "topic");
        /// Records that producers wrote to a topic.
        produce_records: SeriesTable<1> =
            counter_table("tidelog_topic_produce_records_total", "topic");
        /// Produce requests for a topic, once for each partition in them. Absent before the first.
        produce_requests: SeriesTable<1> =
            counter_table("tidelog_topic_produce_requests_total", "topic");
        /// A topic's Produce errors that Kafka counts as failures. Absent before the first.
        produce_failures: SeriesTable<1> =
            counter_table("tidelog_topic_produce_failures_total", "topic");
        /// Errors for a topic's partitions in Produce responses.
        produce_errors: SeriesTable<1> =
            counter_table("tidelog_topic_produce_errors_total", "topic");
        /// Bytes of a topic's record batches sent to consumers.
        fetch_bytes: SeriesTable<1> = counter_table("tidelog_topic_fetch_bytes_total", "topic");
        /// Consumers' Fetch requests for a topic, once for each partition. Absent before the first.
        fetch_requests: SeriesTable<1> =
            counter_table("tidelog_topic_fetch_requests_total", "topic");
        /// A topic's Fetch errors that Kafka counts as failures. Absent before the first.
        fetch_failures: SeriesTable<1> =
            counter_table("tidelog_topic_fetch_failures_total", "topic");
        /// Errors for a topic's partitions in Fetch responses.
        fetch_errors: SeriesTable<1> = counter_table("tidelog_topic_fetch_errors_total", "topic");
    }
}

impl TopicCounters {
    /// Counts one partition in a Produce request.
    pub fn produce_requested(&self) {
        self.produce_requests.fetch_add(1, Relaxed);
    }

    /// Counts one partition that a Fetch request has read.
    pub fn fetch_requested(&self) {
        self.fetch_requests.fetch_add(1, Relaxed);
    }

    /// Counts an appended batch.
    pub fn produced(&self, bytes: u64, records: u64) {
        self.produce_bytes.fetch_add(bytes, Relaxed);
        self.produce_records.fetch_add(records, Relaxed);
    }

    /// Counts the batches of one partition in a Fetch response.
    pub fn fetched(&self, bytes: u64) {
        self.fetch_bytes.fetch_add(bytes, Relaxed);
    }

    /// Counts the partitions with an error in a Produce response, and the failures among them.
    pub fn produce_failed(&self, errors: u64, failures: u64) {
        self.produce_errors.fetch_add(errors, Relaxed);
        self.produce_failures.fetch_add(failures, Relaxed);
    }

    /// Counts the partitions with an error in a Fetch response, and the failures among them.
    pub fn fetch_failed(&self, errors: u64, failures: u64) {
        self.fetch_errors.fetch_add(errors, Relaxed);
        self.fetch_failures.fetch_add(failures, Relaxed);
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
        // Read each rank once, because the counters change during the selection.
        let mut ranked: Vec<_> = topics.map(|(name, it)| (it.traffic(), name, it)).collect();
        if ranked.len() > topics_max {
            ranked.select_nth_unstable_by_key(topics_max, |(traffic, name, _)| {
                (Reverse(*traffic), *name)
            });
        }
        keep_first(&mut ranked, topics_max, omitted);
        let mut busiest = ranked.clone();
        if busiest.len() > REQUEST_TOPICS_MAX {
            busiest.select_nth_unstable_by_key(REQUEST_TOPICS_MAX, |(traffic, name, _)| {
                (Reverse(*traffic), *name)
            });
            busiest.truncate(REQUEST_TOPICS_MAX);
        }
        let export_requests =
            |table: &SeriesTable<1>, counter: fn(&TopicCounters) -> &AtomicU64| {
                table.replace(busiest.iter().filter_map(|(_, name, counters)| {
                    let count = counter(counters).load(Relaxed);
                    (count > 0).then(|| ([(*name).to_owned()], count as f64))
                }));
            };
        export_requests(&self.produce_requests, |counters| &counters.produce_requests);
        export_requests(&self.fetch_requests, |counters| &counters.fetch_requests);
        // Each table sorts its series by name, which takes one pass if they are sorted already.
        ranked.sort_unstable_by_key(|(_, name, _)| *name);
        // A table has no series whose count is below `least`.
        let export = |table: &SeriesTable<1>, least, counter: fn(&TopicCounters) -> &AtomicU64| {
            table.replace(ranked.iter().filter_map(|(_, name, counters)| {
                let count = counter(counters).load(Relaxed);
                (count >= least).then(|| ([(*name).to_owned()], count as f64))
            }));
        };
        export(&self.produce_bytes, 0, |counters| &counters.produce_bytes);
        export(&self.produce_records, 0, |counters| &counters.produce_records);
        export(&self.produce_errors, 0, |counters| &counters.produce_errors);
        export(&self.produce_failures, 1, |counters| &counters.produce_failures);
        export(&self.fetch_bytes, 0, |counters| &counters.fetch_bytes);
        export(&self.fetch_errors, 0, |counters| &counters.fetch_errors);
        export(&self.fetch_failures, 1, |counters| &counters.fetch_failures);
    }
}

/// Returns whether Kafka counts this error in `FailedProduceRequestsPerSec`. It leaves out the
/// errors that it expects, and those that arise before or after the append.
pub(crate) fn is_produce_failure(code: ErrorCode) -> bool {
    !matches!(
        code,
        ErrorCode::None
            | ErrorCode::UnknownTopicOrPartition
            | ErrorCode::UnknownTopicId
            | ErrorCode::NotLeaderOrFollower
            | ErrorCode::MessageTooLarge
            | ErrorCode::RecordListTooLarge
            | ErrorCode::CorruptMessage
            | ErrorCode::KafkaStorageError
            | ErrorCode::TopicAuthorizationFailed
            | ErrorCode::TransactionalIdAuthorizationFailed
            | ErrorCode::RequestTimedOut
            | ErrorCode::NotEnoughReplicasAfterAppend
    )
}

/// Returns whether Kafka counts this error in `FailedFetchRequestsPerSec`.
pub(crate) fn is_fetch_failure(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::CorruptMessage | ErrorCode::UnknownServerError)
}
