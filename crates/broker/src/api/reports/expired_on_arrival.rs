//! Remembers for an hour which topics have received batches that were already past `retention.ms`.
//!
//! Retention goes by the records' timestamps, so it deletes such a batch when its grace ends.
//! Mirrors and restores don't append through Produce, so they are never counted.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use tidelog_base::{LogThrottle, lock};
use tidelog_protocol::extensions::{
    activity::ClientIdentity, node_report::NodeProblem, problem_kinds::ProblemKind,
};
use tidelog_types::{TopicId, retention_hold::group_ids, topic_settings::TopicSettings};
use tracing::warn;

use crate::api::{broker::Broker, request_context::RequestContext};

/// How long the warning outlasts a topic's last expired batch, and the time between its log lines.
const WARNING_DURATION: Duration = Duration::from_hours(1);
/// Younger batches never count. With a very short retention, every batch expires on its way here.
const AGE_MIN_MS: i64 = 60_000;
/// The most topics that are remembered. The one whose last expired batch is the oldest makes room.
const TOPICS_MAX: usize = 100;
/// The most topics that a node's report describes.
const DESCRIBED_MAX: usize = 3;
/// The most log lines in a minute, for all topics.
const LINES_MAX: u64 = 10;

/// Tells the batches that have expired from the others, for one topic at one time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExpiryRule {
    now_ms: i64,
    /// The greatest age that causes no warning.
    age_max_ms: i64,
}

/// The recent expired batches of the partitions that this node leads. Only they take its lock.
#[derive(Debug, Default)]
pub(crate) struct ExpiredArrivals(Mutex<ArrivalTable>);

#[derive(Debug, Default)]
struct ArrivalTable {
    topics: BTreeMap<TopicId, TopicArrivals>,
    throttle: LogThrottle<LINES_MAX>,
}

/// A topic's expired batches, since it last had none for an hour.
#[derive(Debug, Clone, Default)]
struct TopicArrivals {
    batches: u64,
    greatest_age_ms: i64,
    /// The client of the last batch. `None` for the console.
    client: Option<Arc<ClientIdentity>>,
    last_at: Duration,
    next_log_at: Duration,
}

impl ExpiryRule {
    /// The rule under which no batch has expired.
    pub const EXEMPT: ExpiryRule = ExpiryRule { now_ms: 0, age_max_ms: i64::MAX };

    /// `now_ms` is the time by which records expire, which one wrong clock doesn't advance. The
    /// rule ignores `local.retention.ms`, because the remote store keeps what that deletes.
    pub fn of(settings: &TopicSettings, now_ms: i64) -> ExpiryRule {
        let expires = settings.retention_ms >= 0 && settings.has_delete_policy();
        // A held record's time counts from its arrival.
        let waits_for_groups = group_ids(&settings.retention_groups).next().is_some();
        if !expires || waits_for_groups || settings.is_log_append_time() {
            return ExpiryRule::EXEMPT;
        }
        ExpiryRule { now_ms, age_max_ms: settings.retention_ms.max(AGE_MIN_MS) }
    }

    /// Returns the age of a batch whose newest record has this timestamp, if it has expired.
    pub fn expired_age_ms(self, timestamp_ms: i64) -> Option<i64> {
        let has_timestamp = timestamp_ms >= 0;
        let age_ms = self.now_ms.saturating_sub(timestamp_ms);
        (has_timestamp && age_ms > self.age_max_ms).then_some(age_ms)
    }
}

impl Broker {
    /// Counts an expired batch that this leader has appended, and logs it once an hour.
    #[cold]
    pub(crate) fn count_expired_batch(&self, context: &RequestContext, id: TopicId, age_ms: i64) {
        let now = self.clock.elapsed();
        let mut table = lock(&self.expired_arrivals.0);
        let arrivals = table.count(id, age_ms, context.listed_client().cloned(), now);
        if now < arrivals.next_log_at || table.throttle.should_log(context.started()).is_none() {
            return;
        }
        table.topics.entry(id).and_modify(|topic| topic.next_log_at = now + WARNING_DURATION);
        drop(table);
        let topics = self.replicas.topics();
        let Some(topic) = topics.with_id(id) else { return };
        warn!(
            topic = &*topic.name,
            sender = %describe_client(arrivals.client.as_deref()),
            age = %show_ms(age_ms),
            retention = %show_ms(topic.settings.retention_ms),
            "records arrive already older than retention.ms, so retention deletes them a day \
             later, or sooner if retention.ms is shorter or the disk is low. Raise the topic's \
             retention.ms, set its message.timestamp.type to LogAppendTime, or correct the \
             producer's timestamps"
        );
    }

    /// Returns the warning, without the topics whose settings would keep those batches by now.
    pub(super) fn expired_on_arrival(
        &self,
        is_visible: &dyn Fn(&str) -> bool,
    ) -> Option<NodeProblem> {
        let recent = lock(&self.expired_arrivals.0).recent(self.clock.elapsed());
        let topics = self.replicas.topics();
        let mut sentences = Vec::new();
        let mut unlisted = 0;
        for (id, arrivals) in recent {
            let Some(topic) = topics.with_id(id) else { continue };
            if arrivals.greatest_age_ms <= ExpiryRule::of(&topic.settings, 0).age_max_ms {
                continue;
            }
            if sentences.len() < DESCRIBED_MAX && is_visible(&topic.name) {
                sentences.push(arrivals.describe(&topic.name, topic.settings.retention_ms));
            } else {
                unlisted += 1;
            }
        }
        match unlisted {
            0 if sentences.is_empty() => return None,
            0 => {}
            1 => sentences.push("1 topic is not listed here".to_owned()),
            _ => sentences.push(format!("{unlisted} topics are not listed here")),
        }
        Some(ProblemKind::ExpiredOnArrival.with_detail(format!(
            "records have arrived already older than retention.ms, so retention deletes them a \
             day later, or sooner if retention.ms is shorter or the disk is low: {}",
            sentences.join("; ")
        )))
    }
}

impl ArrivalTable {
    /// Counts a batch, and returns its topic's totals.
    fn count(
        &mut self,
        id: TopicId,
        age_ms: i64,
        client: Option<Arc<ClientIdentity>>,
        now: Duration,
    ) -> TopicArrivals {
        if self.topics.len() == TOPICS_MAX && !self.topics.contains_key(&id) {
            let quietest = self.topics.iter().min_by_key(|(_, arrivals)| arrivals.last_at);
            let quietest = *quietest.expect("a full table must have a topic").0;
            self.topics.remove(&quietest);
        }
        let arrivals = self.topics.entry(id).or_default();
        if !arrivals.is_recent(now) {
            *arrivals = TopicArrivals::default();
        }
        arrivals.batches += 1;
        arrivals.greatest_age_ms = arrivals.greatest_age_ms.max(age_ms);
        arrivals.client = client;
        arrivals.last_at = now;
        arrivals.clone()
    }

    /// Returns the topics whose warning lasts, those with the most batches first.
    fn recent(&mut self, now: Duration) -> Vec<(TopicId, TopicArrivals)> {
        self.topics.retain(|_, arrivals| arrivals.is_recent(now));
        let mut recent = Vec::from_iter(self.topics.clone());
        recent.sort_by_key(|(_, arrivals)| Reverse(arrivals.batches));
        recent
    }
}

impl TopicArrivals {
    fn is_recent(&self, now: Duration) -> bool {
        now < self.last_at + WARNING_DURATION
    }

    fn describe(&self, topic: &str, retention_ms: i64) -> String {
        format!(
            "topic {topic} keeps records for {}, and got {} {} up to {} old, the last from {}",
            show_ms(retention_ms),
            self.batches,
            if self.batches == 1 { "batch" } else { "batches" },
            show_ms(self.greatest_age_ms),
            describe_client(self.client.as_deref()),
        )
    }
}

/// Quotes and escapes the names, which a client chose.
fn describe_client(client: Option<&ClientIdentity>) -> String {
    match client {
        Some(ClientIdentity { client_id, principal, host, .. }) => {
            format!("client {client_id:?} of {principal:?} at {host}")
        }
        None => "the console".to_owned(),
    }
}

/// Formats a time, rounded down to a unit that `tidelog topic alter` takes.
fn show_ms(ms: i64) -> String {
    let units = [("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1000)];
    match units.into_iter().find(|(_, unit_ms)| ms >= 2 * unit_ms) {
        Some((unit, unit_ms)) => format!("{}{unit}", ms / unit_ms),
        None => format!("{ms}ms"),
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::Uuid;

    use super::*;

    const DAY_MS: i64 = 86_400_000;
    const NOW_MS: i64 = 1000 * DAY_MS;
    const MINUTE: Duration = Duration::from_mins(1);

    fn topic_id(number: usize) -> TopicId {
        Uuid((number as u128).to_be_bytes())
    }

    #[test]
    fn a_batch_has_expired_only_if_retention_would_delete_it_for_its_timestamp() {
        let old_ms = NOW_MS - 30 * DAY_MS;
        let tiered = [("remote.storage.enable", "true"), ("local.retention.ms", "1000")];
        for (overrides, timestamp_ms, expected) in [
            (&[][..], old_ms, Some(30 * DAY_MS)),
            (&[], NOW_MS - 7 * DAY_MS, None),
            (&[], NOW_MS - 7 * DAY_MS - 1, Some(7 * DAY_MS + 1)),
            (&[], 0, Some(NOW_MS)),
            (&[], -1, None),
            (&[], i64::MIN, None),
            (&[], i64::MAX, None),
            (&[("retention.ms", "-1")], old_ms, None),
            (&[("retention.ms", "9223372036854775807")], 0, None),
            (&[("retention.ms", "1")], NOW_MS - AGE_MIN_MS, None),
            (&[("retention.ms", "1")], NOW_MS - AGE_MIN_MS - 1, Some(AGE_MIN_MS + 1)),
            (&[("cleanup.policy", "compact")], old_ms, None),
            (&[("cleanup.policy", "")], old_ms, None),
            (&[("cleanup.policy", "compact,delete")], old_ms, Some(30 * DAY_MS)),
            (&[("retention.groups", "billing")], old_ms, None),
            (&[("message.timestamp.type", "LogAppendTime")], old_ms, None),
            (&tiered, NOW_MS - DAY_MS, None),
            (&tiered, old_ms, Some(30 * DAY_MS)),
        ] {
            let settings = TopicSettings::default().with_overrides(overrides.iter().copied());
            let rule = ExpiryRule::of(&settings.unwrap(), NOW_MS);
            assert_eq!(rule.expired_age_ms(timestamp_ms), expected, "{overrides:?} {timestamp_ms}");
        }
    }

    #[test]
    fn the_warning_ends_an_hour_after_the_last_batch_and_then_counts_anew() {
        let mut table = ArrivalTable::default();
        let totals = |arrivals: TopicArrivals| (arrivals.batches, arrivals.greatest_age_ms);
        table.count(topic_id(1), 9, None, MINUTE);
        assert_eq!(totals(table.count(topic_id(1), 7, None, 60 * MINUTE)), (2, 9));
        assert_eq!(totals(table.count(topic_id(1), 5, None, 120 * MINUTE)), (1, 5));
        assert_eq!([179, 180].map(|minutes| table.recent(minutes * MINUTE).len()), [1, 0]);
    }

    #[test]
    fn ever_new_topics_use_bounded_memory_and_do_not_hide_a_busy_one() {
        let mut table = ArrivalTable::default();
        for number in 1..=1000 {
            let now = Duration::from_secs(number as u64);
            table.count(topic_id(0), 9, None, now);
            table.count(topic_id(number), 9, None, now);
        }
        let recent = table.recent(20 * MINUTE);
        assert_eq!(recent.len(), TOPICS_MAX);
        assert_eq!((recent[0].0, recent[0].1.batches), (topic_id(0), 1000));
    }
}
