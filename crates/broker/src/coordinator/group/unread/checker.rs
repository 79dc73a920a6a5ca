//! Runs one check: queries the leaders, and reports the verdicts and forecasts.

use std::{
    collections::HashMap,
    hash::{BuildHasher, Hash, RandomState},
    ops::Range,
    sync::Arc,
};

use tidelog_base::lock;
use tidelog_coordinator::{
    GroupShard,
    missed_records::{Election, Evidence, Verdict},
    shard::positions::{Activity, GroupPosition, NO_COMMIT},
};
use tidelog_metadata::MetadataImage;
use tidelog_peers::{LogOffsets, NextRecord, OffsetsQuery};
use tidelog_protocol::extensions::mirror::is_way_back_group;
use tidelog_types::{
    LeaderEpoch, Offset, TopicId, TopicIdPartition,
    recorded_loss::{LossChange, LossKind, LossReport},
    replica_history::ReplicaHistory,
};
use tokio::task::coop::consume_budget;

use super::{
    CheckInput, GroupPartition, Observation, Source, UnreadCheck,
    entries::{Entries, elections},
    forecast::{Backlog, Trend},
    histories,
};
use crate::{
    coordinator::{
        group::lag_offset_lookup::query_only_leaders, runtime::shard_trait::Shard,
        transaction::TRANSACTION_STATE_TOPIC,
    },
    metrics::groups::{RiskRank, UnreadRisk},
    node_context::NodeContext,
    partition::replica_manager::Topic,
};

/// The most searches in one check that have found nothing before. They need the disk, and each
/// leader reads only for a few of them.
const REPEATED_SEARCHES_MAX: usize = 512;

/// The state of the check's task.
pub(super) struct Checker<'a> {
    shared: &'a UnreadCheck,
    node: &'a NodeContext,
    /// The first record from each offset on. It outlasts the deletion of that offset.
    first_unread: PassCache<(TopicIdPartition, Offset), NextRecord>,
    high_watermarks: PassCache<TopicIdPartition, Offset>,
    trends: PassCache<GroupPartition, (Trend, Option<UnreadRisk>)>,
    /// How many notes of each kind had no room in this pass.
    refused: HashMap<LossKind, u64>,
}

/// An observation in a partition that responds.
pub(super) struct Case<'a> {
    pub observed: Observation,
    pub topic: &'a Topic,
    pub log: LogOffsets,
    /// The first unread record that the log still has.
    next_record: Option<NextRecord>,
    /// The first unclean election after the group read up to its offset.
    pub election: Option<Election>,
    pub verdict: Verdict,
}

/// A map that forgets the entries that two passes have not used.
struct PassCache<K, V>(HashMap<K, (V, u8)>);

impl<'a> Checker<'a> {
    pub fn new(shared: &'a UnreadCheck) -> Self {
        Checker {
            shared,
            node: &shared.node,
            first_unread: PassCache(HashMap::new()),
            high_watermarks: PassCache(HashMap::new()),
            trends: PassCache(HashMap::new()),
            refused: HashMap::new(),
        }
    }

    pub async fn check(&mut self, input: CheckInput) {
        let CheckInput { mut observations, resets, ends_pass, .. } = input;
        let (image, topics) =
            (self.node.image.load_full(), Arc::clone(&self.node.replicas.topics()));
        observations.retain(|it| self.is_read_here(&it.position));
        observations.retain(|it| !is_way_back_group(&it.position.group_id));
        let logs = self.query(observations.iter().map(|it| (it.position.id, None)).collect()).await;
        let mut cases = Vec::with_capacity(observations.len());
        for (mut observed, log) in observations.into_iter().zip(logs) {
            consume_budget().await;
            let id = observed.position.id;
            let topic = topics.with_id(id.topic_id);
            let Some(topic) = topic.filter(|it| !is_purged_by_streams(&observed, it)) else {
                continue;
            };
            let Some(log) = log else {
                self.retry(observed);
                continue;
            };
            if observed.position.offset == NO_COMMIT && observed.position.committed_ms.is_none() {
                observed.position.offset = log.log_start_offset;
            }
            let election = elections(&image, id).filter(|it| it.follows(&observed.position)).min();
            let verdict = Verdict::default();
            cases.push(Case { observed, topic, log, next_record: None, election, verdict });
        }
        self.search(&mut cases).await;
        self.forecast(&cases, &image);
        let judged = self.judge_all(cases, &image).await;
        self.record(judged).await;
        resets.iter().for_each(|reset| self.shared.repair_notes(reset));
        let risks = self.trends.0.values().filter_map(|it| it.0.1.as_ref());
        self.node.metrics.coordinator.set_at_risk(risks.collect());
        if ends_pass {
            self.learn_held_starts().await;
            self.end_pass();
        }
    }

    /// This node may become a named group's coordinator while one of its partitions is offline.
    async fn learn_held_starts(&self) {
        let topics = Arc::clone(&self.node.replicas.topics());
        if !topics.named(GroupShard::TOPIC).is_ok_and(|it| it.local_partitions().next().is_some()) {
            return;
        }
        let mut queries = Vec::new();
        for topic in topics.iter().filter(|it| it.settings.hold_cap().is_some()) {
            let query = |partition| (TopicIdPartition { topic_id: topic.id, partition }, None);
            queries.extend((0..topic.partition_count()).map(query));
        }
        self.query(queries).await;
    }

    /// The other groups of a mirrored partition read from its source.
    fn is_read_here(&self, position: &GroupPosition) -> bool {
        let is_in_use = matches!(position.activity, Activity::Consuming | Activity::Commits(_));
        position.offset >= Offset::ZERO
            && (is_in_use || !self.node.replicas.is_mirrored(position.id))
    }

    fn retry(&mut self, observed: Observation) {
        self.first_unread.get(&(observed.position.id, observed.position.offset));
        if !observed.is_periodic() {
            self.shared.requeue(observed);
        }
    }

    /// Returns one result per query. Sends equal queries once, and remembers the log starts.
    async fn query(&self, all: Vec<(TopicIdPartition, Option<Offset>)>) -> Vec<Option<LogOffsets>> {
        let (mut known, mut queries) = (HashMap::with_capacity(all.len()), Vec::new());
        let indexes = Vec::from_iter(all.into_iter().map(|(id, search_from)| {
            *known.entry((id, search_from)).or_insert_with(|| {
                queries.push(OffsetsQuery { id, search_from });
                queries.len() - 1
            })
        }));
        let logs =
            query_only_leaders(&self.node.replicas, self.node.cluster.as_ref(), &queries).await;
        let starts = queries
            .iter()
            .zip(&logs)
            .filter_map(|(query, log)| Some((query.id, log.as_ref()?.log_start_offset)));
        lock(&self.shared.log_starts).extend(starts);
        indexes.into_iter().map(|index| logs[index]).collect()
    }

    /// Looks up the first unread records, except for the consumers that keep up.
    async fn search(&mut self, cases: &mut [Case<'_>]) {
        let (mut searches, mut repeated) = (Vec::new(), Vec::new());
        for case in cases.iter_mut() {
            let GroupPosition { id, offset, activity, .. } = case.observed.position;
            let unread = case.unread();
            if offset < unread.start {
                self.first_unread.get(&(id, offset));
            }
            if unread.is_empty() {
                continue;
            }
            let is_behind = match activity {
                Activity::Commits(_) => false,
                Activity::Consuming => self.high_watermarks.get(&id).is_some_and(|it| offset < *it),
                _ => true,
            };
            case.next_record = self.first_unread.get(&(id, unread.start)).copied();
            match case.next_record {
                _ if !is_behind => {}
                Some(it) if it.is_stable || it.offset >= unread.end => {}
                Some(it)
                    if it.offset == unread.start
                        && it.timestamp_ms.is_none()
                        && case.observed.is_periodic() =>
                {
                    repeated.push(case)
                }
                _ => searches.push(case),
            }
        }
        // The order is random, so that the limit on disk reads starves none.
        rotate_randomly(&mut repeated);
        searches.extend(repeated.into_iter().take(REPEATED_SEARCHES_MAX));
        rotate_randomly(&mut searches);
        let from = |case: &Case<'_>| case.next_record.map_or(case.unread().start, |it| it.offset);
        let queries = searches.iter().map(|case| (case.observed.position.id, Some(from(case))));
        let logs = self.query(queries.collect()).await;
        for (case, log) in searches.into_iter().zip(logs) {
            if let Some(record) = log.and_then(|it| it.next_record) {
                case.next_record = Some(record);
                self.first_unread.insert((case.observed.position.id, case.unread().start), record);
            }
        }
        for case in cases.iter().filter(|it| it.observed.position.activity == Activity::Consuming) {
            self.high_watermarks.insert(case.observed.position.id, case.log.high_watermark);
        }
    }

    fn forecast(&mut self, cases: &[Case<'_>], image: &MetadataImage) {
        let spared: HashMap<TopicId, i64> = image.backup().spared().collect();
        for case in cases.iter().filter(|it| it.observed.is_periodic()) {
            let backlog = self.backlog(case, spared.get(&case.topic.id).copied());
            let backlog = backlog.filter(Backlog::is_watched);
            if backlog.is_none() && self.trends.0.is_empty() {
                continue;
            }
            let (position, key) = (&case.observed.position, case.observed.key());
            let before = self.trends.0.remove(&key).map(|((trend, _), _)| trend);
            let (is_stopped, is_named) =
                (position.activity == Activity::Stopped, case.observed.is_named);
            // The note takes over, or an abandoned group would be warned of forever.
            if is_stopped && self.has_lost_first_unread(case) && !is_named {
                continue;
            }
            let Some(backlog) = backlog else { continue };
            let mut trend = before.unwrap_or_else(|| Trend::new(&backlog));
            let risk = trend.observe(&backlog, is_stopped).map(|seconds_left| UnreadRisk {
                rank: match (is_named, is_stopped) {
                    (true, _) => RiskRank::Named,
                    (false, false) => RiskRank::WithMembers,
                    (false, true) => RiskRank::WithoutMembers,
                },
                group_id: Arc::clone(&position.group_id),
                topic: Arc::clone(&case.topic.name),
                partition: position.id.partition,
                seconds_left,
                is_near_size_limit: backlog.is_near_size_limit(),
            });
            self.trends.insert(key, (trend, risk));
        }
    }

    fn has_lost_first_unread(&mut self, case: &Case<'_>) -> bool {
        let GroupPosition { id, offset, .. } = case.observed.position;
        let first = self.first_unread.get(&(id, offset)).map_or(offset, |it| it.offset);
        first < case.log.log_start_offset
    }

    /// Returns `None` if retention can delete no unread record.
    fn backlog(&self, case: &Case<'_>, spared_until_ms: Option<i64>) -> Option<Backlog> {
        let settings = &case.topic.settings;
        let first = case.next_record?;
        let offsets = first.offset..case.log.high_watermark;
        if offsets.is_empty() || !settings.has_delete_policy() {
            return None;
        }
        let cap = case.observed.is_named.then(|| settings.retention_at_cap());
        let limit = |it: i64| if it < 0 { f64::INFINITY } else { it.max(1) as f64 };
        let retention_ms = limit(cap.map_or(settings.retention_ms, |it| it.retention_ms));
        let retention_bytes = limit(cap.map_or(settings.retention_bytes, |it| it.retention_bytes));
        let now_ms = self.node.clock.wall_ms() as f64;
        let age_ms = first.timestamp_ms.filter(|ms| *ms >= 0).map_or(0.0, |ms| now_ms - ms as f64);
        let spared_age_ms = spared_until_ms.map_or(age_ms, |ms| now_ms + retention_ms - ms as f64);
        let count_from = |from: Offset| (offsets.end.0 - from.0) as f64;
        let unread_share = count_from(offsets.start) / count_from(case.log.log_start_offset);
        Some(Backlog {
            time: case.observed.time,
            retention_seconds: retention_ms / 1000.0,
            time_share: age_ms.min(spared_age_ms) / retention_ms,
            size_share: unread_share * case.log.size_bytes as f64 / retention_bytes,
            offsets,
        })
    }

    /// Returns the cases that have their verdicts. The others are retried.
    async fn judge_all<'t>(
        &mut self,
        cases: Vec<Case<'t>>,
        image: &MetadataImage,
    ) -> Vec<Case<'t>> {
        let ids = cases.iter().filter(|it| it.needs_verdict()).map(|it| it.observed.position.id);
        let histories = histories::query(self.node, ids.collect()).await;
        let mut judged = Vec::with_capacity(cases.len());
        for case in cases {
            consume_budget().await;
            match histories.get(&case.observed.position.id) {
                _ if !case.needs_verdict() => judged.push(case),
                Some(it) => judged.push(Case { verdict: self.judge(&case, it, image), ..case }),
                None => self.retry(case.observed),
            }
        }
        judged
    }

    fn judge(
        &mut self,
        case: &Case<'_>,
        leader: &ReplicaHistory,
        image: &MetadataImage,
    ) -> Verdict {
        let Case { observed: observed @ Observation { position, .. }, log, .. } = case;
        let first_unread = self.first_unread.get(&(position.id, position.offset)).copied();
        let state = image.topics().partition(position.id);
        let evidence = Evidence {
            position,
            is_named: observed.is_named,
            deleted_below: match observed.source {
                Source::Slice => log.log_start_offset,
                Source::Plan { log_start } => log_start,
            },
            readable: log.log_start_offset..log.high_watermark,
            first_unread: first_unread.map_or(position.offset, |it| it.offset),
            has_found_record: first_unread.is_some_and(|it| it.timestamp_ms.is_some()),
            leader,
            // A restore or a mirror copies the markers of another cluster.
            may_have_markers: image.topics().get(TRANSACTION_STATE_TOPIC).is_some()
                || state.is_some_and(|it| it.leader_epoch.0 >= LeaderEpoch::JUMP),
            election: case.election,
        };
        let mut verdict = evidence.verdict();
        // A mirror may still copy the records.
        verdict.skipped.take_if(|_| self.node.replicas.is_mirrored(position.id));
        verdict
    }

    async fn record(&mut self, mut cases: Vec<Case<'_>>) {
        let (pending, image) = (self.node.losses.pending(), self.node.image.load_full());
        let mut entries = Entries::new(&self.node.losses, &pending, &image);
        cases.sort_by(|a, b| a.group_and_topic().cmp(&b.group_and_topic()));
        let groups =
            Vec::from_iter(cases.chunk_by(|a, b| a.group_and_topic() == b.group_and_topic()));
        for of_group in groups {
            consume_budget().await;
            entries.record(of_group);
        }
        entries.refused.into_iter().for_each(|kind| *self.refused.entry(kind).or_default() += 1);
    }

    fn end_pass(&mut self) {
        self.first_unread.end_pass();
        self.high_watermarks.end_pass();
        self.trends.end_pass();
        let (image, now_ms) = (self.node.image.load(), self.node.clock.wall_ms());
        lock(&self.shared.log_starts).retain(|id, _| image.topics().partition(*id).is_some());
        for (kind, count) in self.refused.drain() {
            let detail =
                format!("at least {count} more notes of groups without members had no room");
            let report = LossReport { count, detail, ..LossReport::overflow(kind) };
            self.node.losses.push(LossChange::Found(report));
        }
        let expired = image.expired_notes(now_ms);
        if !expired.is_empty() {
            // This succeeds only on the active controller.
            drop(self.node.controller.plan(1, move |it| it.acknowledge_losses(&expired, now_ms)));
        }
        self.node.metrics.coordinator.unread_checks.inc();
    }
}

impl Case<'_> {
    fn needs_verdict(&self) -> bool {
        let GroupPosition { offset, activity, .. } = self.observed.position;
        self.election.is_some()
            || matches!(activity, Activity::Commits(to) if to > self.log.high_watermark)
            || offset > self.log.high_watermark
            || (offset < self.log.log_start_offset && !self.observed.is_named)
            || (offset < self.log.high_watermark && activity == Activity::Expires)
    }

    fn group_and_topic(&self) -> (&str, TopicId) {
        (&self.observed.position.group_id, self.topic.id)
    }

    fn unread(&self) -> Range<Offset> {
        self.observed.position.offset.max(self.log.log_start_offset)..self.log.high_watermark
    }
}

impl<K: Eq + Hash, V> PassCache<K, V> {
    /// Returns an entry, and keeps it for two more passes.
    fn get(&mut self, key: &K) -> Option<&V> {
        let (value, unused_passes) = self.0.get_mut(key)?;
        *unused_passes = 0;
        Some(value)
    }

    fn insert(&mut self, key: K, value: V) {
        self.0.insert(key, (value, 0));
    }

    fn end_pass(&mut self) {
        self.0.retain(|_, (_, unused_passes)| {
            *unused_passes += 1;
            *unused_passes <= 2
        });
    }
}

fn rotate_randomly<T>(items: &mut [T]) {
    items.rotate_left(RandomState::new().hash_one(0) as usize % items.len().max(1));
}

/// Kafka Streams deletes the records of its repartition topics itself. A classic group has no
/// topology here, so only the name identifies them.
fn is_purged_by_streams(observed: &Observation, topic: &Topic) -> bool {
    let suffix = topic.name.strip_prefix(&*observed.position.group_id);
    !observed.is_named && suffix.is_some_and(|it| it.ends_with("-repartition"))
}
