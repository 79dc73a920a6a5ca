//! Runs one check: queries the leaders, and reports the verdicts and forecasts.

use std::{
    collections::{HashMap, HashSet},
    hash::{BuildHasher, Hash, RandomState},
    ops::Range,
    sync::Arc,
};

use arc_swap::ArcSwap;
use tidelog_coordinator::shard::positions::{Activity, GroupPosition};
use tidelog_metadata::MetadataImage;
use tidelog_peers::{LogOffsets, NextRecord, OffsetsQuery};
use tidelog_types::{
    BrokerId, LeaderEpoch, Offset, TopicId, TopicIdPartition,
    recorded_loss::{ELECTION_PREFIX, LossKey, LossKind},
};

use super::{
    ChangeQueue, CheckInput, FIRST_SEEN_START, GroupPartition, Observation, Source,
    entries::{GroupEntries, is_named},
    forecast::{Backlog, Trend},
    histories::{self, PartitionHistory},
    verdict::{Election, Evidence},
};
use crate::{
    common::loss_queue::LossQueue,
    coordinator::{
        group::lag_offset_lookup, internal_topics::group_shard_of,
        transaction::TRANSACTION_STATE_TOPIC,
    },
    lifecycle::Cluster,
    metrics::groups::{GroupMetrics, UnreadRisk},
    node_context::NodeContext,
    partition::replica_manager::{ReplicaManager, Topic},
};

/// The number of passes after which unchanged positions are judged again. The list of losses may
/// have room for them by then.
const REPEAT_PASSES: u64 = 60;
/// The most searches in one check that have found nothing before. They need the disk, and each
/// leader reads only for a few of them.
const REPEATED_SEARCHES_MAX: usize = 512;

/// The unclean elections of each partition.
pub(super) type Elections = HashMap<TopicIdPartition, Vec<Election>>;

/// The state of the check's thread.
pub(super) struct Checker {
    me: BrokerId,
    replicas: Arc<ReplicaManager>,
    cluster: Option<Arc<Cluster>>,
    image: Arc<ArcSwap<MetadataImage>>,
    losses: LossQueue,
    metrics: Arc<GroupMetrics>,
    queue: Arc<ChangeQueue>,
    passes: u64,
    /// The first record from each offset on. It outlasts the deletion of that offset.
    first_unread: PassCache<(TopicIdPartition, Offset), NextRecord>,
    high_watermarks: PassCache<TopicIdPartition, Offset>,
    first_seen_starts: PassCache<GroupPartition, Offset>,
    trends: PassCache<GroupPartition, (Trend, Option<UnreadRisk>)>,
    /// The suspicions that need no further verdict.
    judged: HashMap<GroupPartition, Suspicion>,
    /// The judged observations whose reminders stay until their entries are stored.
    unstored: Vec<Observation>,
}

/// An observation in a partition that responds.
struct Case<'a> {
    observed: Observation,
    topic: &'a Topic,
    log: LogOffsets,
    /// The first unread record that the log still has.
    next_record: Option<NextRecord>,
    /// The first unclean election after the group read up to its offset.
    election: Option<Election>,
}

/// What a verdict depends on, unless a consumer runs.
#[derive(PartialEq, Eq)]
struct Suspicion {
    offset: Offset,
    activity: Activity,
    log_start: Offset,
    election: Option<Election>,
}

/// A map that forgets the entries that two passes have not used.
struct PassCache<K, V>(HashMap<K, (V, u8)>);

impl Checker {
    pub fn new(node: &NodeContext, queue: Arc<ChangeQueue>) -> Checker {
        let NodeContext { me, replicas, cluster, image, losses, metrics, .. } = node.clone();
        Checker {
            me,
            replicas,
            cluster,
            image,
            losses,
            metrics: Arc::clone(&metrics.coordinator),
            queue,
            passes: 0,
            first_unread: PassCache(HashMap::new()),
            high_watermarks: PassCache(HashMap::new()),
            first_seen_starts: PassCache(HashMap::new()),
            trends: PassCache(HashMap::new()),
            judged: HashMap::new(),
            unstored: Vec::new(),
        }
    }

    pub async fn check(&mut self, input: CheckInput) {
        let CheckInput { mut observations, returned, ends_pass, .. } = input;
        let (image, topics) = (self.image.load_full(), Arc::clone(&self.replicas.topics()));
        for position in &returned {
            let Some(topic) = topics.with_id(position.id.topic_id) else { continue };
            GroupEntries { losses: &self.losses, image: &image, topic, position }.add_returned();
        }
        // A standalone node has all replicas, so its reminders are complete. And its clock may have
        // gone back since a commit.
        observations.retain(|it| !it.is_loaded() || self.cluster.is_some());
        observations.retain(|it| self.is_read_here(&it.position));
        let logs = self.query(observations.iter().map(|it| (it.position.id, None))).await;
        let (elections, mut cases) = (elections(&image), Vec::with_capacity(observations.len()));
        for (observed, log) in observations.into_iter().zip(logs) {
            let id = observed.position.id;
            let Some(topic) = topics.with_id(id.topic_id) else { continue };
            let later = elections.get(&id).into_iter().flatten();
            let election = later.filter(|it| it.follows(&observed.position)).min().copied();
            match log {
                Some(log) => cases.push(Case { observed, topic, log, next_record: None, election }),
                None => self.retry(observed),
            }
        }
        cases.iter_mut().for_each(|case| self.resolve_missing_offset(case));
        cases.iter_mut().for_each(Case::resolve_activity);
        self.search(&mut cases).await;
        self.forecast(&cases, &image);
        self.judge_all(cases, &image).await;
        self.metrics.set_at_risk(self.trends.0.values().filter_map(|it| it.0.1.as_ref()).collect());
        self.end_reminders();
        if ends_pass {
            self.end_pass();
        }
    }

    fn end_reminders(&mut self) {
        let pending = self.losses.pending();
        let keys = pending.iter().map(|it| &it.key).filter(|it| it.kind.is_of_group());
        let is_overflowing = keys.clone().any(LossKey::is_overflow);
        let groups: HashSet<&str> = keys.map(|it| it.subject.as_str()).collect();
        self.unstored.retain(|it| {
            let group = LossKey::group_subject(&it.position.group_id);
            it.has_reminder() && (is_overflowing || groups.contains(group))
        });
    }

    /// The other groups of a mirrored partition read from its source.
    fn is_read_here(&self, position: &GroupPosition) -> bool {
        let is_in_use = matches!(position.activity, Activity::Consuming | Activity::Commits(_));
        position.offset >= Offset::ZERO && (is_in_use || !self.replicas.is_mirrored(position.id))
    }

    fn resolve_missing_offset(&mut self, Case { observed, log, .. }: &mut Case<'_>) {
        if observed.position.offset == FIRST_SEEN_START && observed.position.committed_ms.is_none()
        {
            let start =
                *self.first_seen_starts.get(&observed.key()).unwrap_or(&log.log_start_offset);
            self.first_seen_starts.insert(observed.key(), start);
            observed.position.offset = start;
        }
    }

    fn retry(&mut self, observed: Observation) {
        self.first_unread.get(&(observed.position.id, observed.position.offset));
        if !observed.is_periodic() {
            self.queue.insert(observed);
        }
    }

    /// Returns one result per query. Sends equal queries once.
    async fn query(
        &self,
        all: impl ExactSizeIterator<Item = (TopicIdPartition, Option<Offset>)>,
    ) -> Vec<Option<LogOffsets>> {
        let (mut known, mut queries) = (HashMap::with_capacity(all.len()), Vec::new());
        let indexes = Vec::from_iter(all.map(|(id, search_from)| {
            *known.entry((id, search_from)).or_insert_with(|| {
                queries.push(OffsetsQuery { id, search_from });
                queries.len() - 1
            })
        }));
        let logs = lag_offset_lookup::query(&self.replicas, self.cluster.as_ref(), &queries).await;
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
        let logs = self.query(queries).await;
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
            let is_stopped =
                matches!(position.activity, Activity::Stopped | Activity::ProbablyStopped);
            // The note takes over, or an abandoned group would be warned of forever.
            if is_stopped && self.has_lost_first_unread(case) && !is_named(case.topic, position) {
                continue;
            }
            let Some(backlog) = backlog else { continue };
            let mut trend = before.unwrap_or_else(|| Trend::new(&backlog));
            let risk = trend.observe(&backlog, is_stopped).map(|seconds_left| UnreadRisk {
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
        let (position, settings) = (&case.observed.position, &case.topic.settings);
        let first = case.next_record?;
        let offsets = first.offset..case.log.high_watermark;
        if offsets.is_empty() || !settings.has_delete_policy() {
            return None;
        }
        let cap = is_named(case.topic, position).then(|| settings.retention_at_cap());
        let limit = |it: i64| if it < 0 { f64::INFINITY } else { it.max(1) as f64 };
        let retention_ms = limit(cap.map_or(settings.retention_ms, |it| it.retention_ms));
        let retention_bytes = limit(cap.map_or(settings.retention_bytes, |it| it.retention_bytes));
        let now_ms = self.queue.clock.wall_ms() as f64;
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

    async fn judge_all(&mut self, cases: Vec<Case<'_>>, image: &MetadataImage) {
        let are_suspect = Vec::from_iter(cases.iter().map(|case| self.is_suspect(case, image)));
        let suspects = cases.iter().zip(&are_suspect).filter(|(_, is_suspect)| **is_suspect);
        let ids = suspects.map(|(case, _)| case.observed.position.id).collect();
        let cluster = self.cluster.as_ref();
        let histories = histories::query(self.me, &self.replicas, cluster, image, ids).await;
        let (losses, pending) = (self.losses.clone(), self.losses.pending());
        let image = &*self.image.load_full();
        let open = image.losses().map(|it| &it.report).chain(&pending);
        let mut listed: HashSet<String> = open.map(|it| it.key.subject.clone()).collect();
        for (case, is_suspect) in cases.into_iter().zip(are_suspect) {
            let position = &case.observed.position;
            let entries = GroupEntries { losses: &losses, image, topic: case.topic, position };
            let subject = LossKey::group_subject(&position.group_id);
            if is_suspect {
                let Some(history) = histories.get(&position.id) else {
                    self.retry(case.observed);
                    continue;
                };
                self.judge(&case, history, &entries);
                listed.insert(subject.to_owned());
            }
            if listed.contains(subject) && !case.observed.is_loaded() {
                entries.update(case.log.log_start_offset);
            }
            if case.observed.has_reminder() {
                self.unstored.push(case.observed);
            }
        }
    }

    fn is_suspect(&self, case: &Case<'_>, image: &MetadataImage) -> bool {
        let GroupPosition { offset, activity, .. } = case.observed.position;
        let may_be_cut = || case.leader_epoch(image).is_unclean_since(LeaderEpoch(0));
        let is_suspect = case.election.is_some()
            || (offset < case.log.log_start_offset && activity != Activity::Commits(offset))
            || (offset > case.log.high_watermark && may_be_cut())
            || (offset < case.log.high_watermark && activity == Activity::Expires);
        is_suspect && self.judged.get(&case.observed.key()) != Some(&case.suspicion())
    }

    fn judge(&mut self, case: &Case<'_>, history: &PartitionHistory, entries: &GroupEntries<'_>) {
        let position = &case.observed.position;
        let evidence = self.evidence(case, history, entries.image);
        let missed = evidence.deleted_unread();
        let has_missed_all = missed.contains(&(position.offset..evidence.readable.start));
        entries.add_deleted(missed);
        if position.activity == Activity::Expires {
            evidence.still_unread().into_iter().for_each(|unread| entries.add_expired(unread));
        } else if !case.observed.is_loaded()
            && !self.replicas.is_mirrored(position.id)
            && let Some(skipped) = evidence.invalidated(case.election)
        {
            entries.add_invalidated(skipped, case.election);
        }
        let is_current = evidence.log_start_then() == evidence.readable.start;
        let is_final = has_missed_all
            || !evidence.has_gap()
            || (position.activity == Activity::Stopped && is_current);
        if case.observed.is_periodic() && is_final {
            self.judged.insert(case.observed.key(), case.suspicion());
        }
    }

    fn evidence<'a>(
        &mut self,
        case: &'a Case<'_>,
        history: &'a PartitionHistory,
        image: &MetadataImage,
    ) -> Evidence<'a> {
        let Case { observed: observed @ Observation { position, source, .. }, log, .. } = case;
        let current =
            Evidence::current(position, log.log_start_offset..log.high_watermark, history);
        if let Source::Reminder { missed: Some(missed), .. } = source {
            return Evidence { known_gap: Some(Range::clone(missed)), ..current };
        }
        let replicas_of = |id| image.topics().partition(id).map_or(&[][..], |it| &it.replicas[..]);
        let (time_us, replicas) = (observed.time_us(), replicas_of(position.id));
        let age_us = (self.queue.clock.elapsed().as_micros() as i64).saturating_sub(time_us);
        let is_inherited = !matches!(source, Source::Slice | Source::Plan);
        let is_unscreened = if is_inherited {
            let shard = group_shard_of(image, &position.group_id);
            let mut coordinators = shard.into_iter().flat_map(replicas_of);
            !history.has_old_replica && coordinators.any(|it| !replicas.contains(it))
        } else {
            history.has_old_replica || !replicas.contains(&self.me)
        };
        Evidence {
            time_us,
            // The node that has stopped may have delivered the records of a late commit.
            lacks_deliveries: history.has_old_replica
                || (is_inherited && history.replicas_since(time_us) < replicas.len()),
            lacks_starts: history.replicas.iter().all(|it| it.now_us < age_us),
            is_unscreened,
            first_unread: self.first_unread.get(&(position.id, position.offset)).copied(),
            // A restore or a mirror copies the markers of another cluster.
            may_have_markers: image.topics().get(TRANSACTION_STATE_TOPIC).is_some()
                || case.leader_epoch(image).0 >= LeaderEpoch::JUMP,
            ..current
        }
    }

    fn end_pass(&mut self) {
        self.first_unread.end_pass();
        self.high_watermarks.end_pass();
        self.first_seen_starts.end_pass();
        self.trends.end_pass();
        self.passes += 1;
        self.metrics.unread_checks.inc();
        if self.passes.is_multiple_of(REPEAT_PASSES) {
            self.judged = HashMap::new();
        }
    }
}

impl Case<'_> {
    /// A named group's loss must show at once, even if another consumer has read the records.
    fn resolve_activity(&mut self) {
        let position = &mut self.observed.position;
        if position.activity == Activity::ProbablyStopped && is_named(self.topic, position) {
            position.activity = Activity::Stopped;
        }
    }

    fn leader_epoch(&self, image: &MetadataImage) -> LeaderEpoch {
        let state = image.topics().partition(self.observed.position.id);
        state.map_or(LeaderEpoch(0), |it| it.leader_epoch)
    }

    fn unread(&self) -> Range<Offset> {
        self.observed.position.offset.max(self.log.log_start_offset)..self.log.high_watermark
    }

    fn suspicion(&self) -> Suspicion {
        let GroupPosition { offset, activity, .. } = self.observed.position;
        let log_start = self.log.log_start_offset;
        Suspicion { offset, activity, log_start, election: self.election }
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

/// Returns each partition's unclean elections, also the acknowledged ones.
pub(super) fn elections(image: &MetadataImage) -> Elections {
    let mut elections = Elections::new();
    for loss in image.losses().chain(image.acknowledged_losses()) {
        let key = &loss.report.key;
        if key.kind == LossKind::UncleanElection
            && let Some(partition) = key.partition
            && let Some(Ok(epoch)) = key.subject.strip_prefix(ELECTION_PREFIX).map(str::parse)
        {
            let election = Election { leader_epoch: LeaderEpoch(epoch), time_ms: loss.first_ms };
            let id = TopicIdPartition { topic_id: key.topic_id, partition };
            elections.entry(id).or_default().push(election);
        }
    }
    elections
}
