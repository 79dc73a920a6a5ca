//! The partitions that this broker hosts, found without a lock.
//!
//! One writer, who publishes the metadata; readers load an immutable, structurally shared map.

mod topics;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

use arc_swap::{ArcSwap, Guard};
use tidelog_metadata::MetadataImage;
use tidelog_types::{
    BrokerId, Clock, TopicId, TopicIdPartition, replication::LogSummary,
    topic_settings::TopicSettings,
};
use tidelog_wal::{Compaction, LogSettings, RecoveredPartition, Wal, WalError};
use tracing::{error, info, warn};

use self::topics::Hosted;
pub use self::topics::{Following, LookupError, Topic, Topics};
use crate::{
    metrics::BrokerMetrics,
    partition::{
        Leadership, Partition, damaged_partitions::DamagedPartitions,
        fetcher_assignments::Followed, log_conflicts::LogConflicts,
        replication_throttle::Throttles,
    },
};

/// How long after a start a leader refuses appends while a follower has not shown its log.
const STARTUP_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The time that followers still get if the broker's registration was slow, as it is during a
/// controller failover. They cannot fetch before the registration.
const STARTUP_CHECK_TIMEOUT_MIN: Duration = Duration::from_millis(1500);

/// What metadata says of one topic.
pub struct TopicSpec {
    /// Its identity.
    pub id: TopicId,
    /// Its name.
    pub name: Arc<str>,
    /// What holds for it.
    pub settings: TopicSettings,
    /// What this broker is to each partition, by number.
    pub partitions: Vec<Role>,
}

/// What a broker is to a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Role {
    /// It leads.
    Leads(Leadership),
    /// It copies what another broker leads.
    Follows(Following),
    /// It has a replica, and nobody leads.
    Rests,
    /// It has no replica.
    Absent,
}

/// What of a topic's settings the log itself honours.
fn log_settings(settings: &TopicSettings) -> LogSettings {
    let milliseconds = |ms: i64| Duration::from_millis(u64::try_from(ms).unwrap_or(0));
    let compaction = settings.is_compacted().then_some(Compaction {
        min_dirty_ratio: settings.min_cleanable_dirty_ratio,
        min_lag_ms: settings.min_compaction_lag_ms,
        max_lag_ms: settings.max_compaction_lag_ms,
        delete_retention_ms: settings.delete_retention_ms,
    });
    // What is written to cannot be compacted: a segment ends in time for its oldest record.
    let segment_ms_max = compaction.map_or(i64::MAX, |compaction| compaction.max_lag_ms);
    let (retention_ms, retention_bytes) = match settings.is_deleted() {
        true => (settings.retention_ms, settings.retention_bytes),
        false => (-1, -1),
    };
    LogSettings {
        segment_bytes: u64::from(settings.segment_bytes),
        segment_ms: settings.segment_ms.min(segment_ms_max),
        segment_jitter_ms: settings.segment_jitter_ms,
        index_interval_bytes: u32::try_from(settings.index_interval_bytes).unwrap_or(0),
        retention_ms,
        retention_bytes,
        compaction,
        file_delete_delay: milliseconds(settings.file_delete_delay_ms),
    }
}

fn startup_check_deadline(started_at: Duration, registered_at: Duration) -> Duration {
    (started_at + STARTUP_CHECK_TIMEOUT).max(registered_at + STARTUP_CHECK_TIMEOUT_MIN)
}

/// Opens, leads and removes partitions as metadata says.
pub struct ReplicaManager {
    me: BrokerId,
    wal: Wal,
    clock: Arc<dyn Clock>,
    metrics: Arc<BrokerMetrics>,
    topics: ArcSwap<Topics>,
    /// Heeded by those who fetch.
    followed: Arc<Followed>,
    throttles: Throttles,
    /// Topics with a replica that comes back while its old log is still going.
    returning: Mutex<BTreeSet<TopicId>>,
    conflicts: LogConflicts,
    /// The topics that existed at the start, and the deadline of their startup checks. A restored
    /// disk can lack such a topic's log altogether.
    at_startup: OnceLock<(BTreeSet<TopicId>, Duration)>,
    started_at: Duration,
}

impl ReplicaManager {
    /// Hosts nothing yet.
    #[must_use]
    pub fn new(
        me: BrokerId,
        wal: Wal,
        clock: Arc<dyn Clock>,
        metrics: Arc<BrokerMetrics>,
    ) -> ReplicaManager {
        let topics = ArcSwap::from_pointee(Topics::default());
        ReplicaManager {
            started_at: clock.elapsed(),
            me,
            wal,
            clock,
            metrics,
            topics,
            followed: Arc::default(),
            throttles: Throttles::default(),
            returning: Mutex::default(),
            conflicts: LogConflicts::default(),
            at_startup: OnceLock::new(),
        }
    }

    /// All topics, as of now.
    pub fn topics(&self) -> Guard<Arc<Topics>> {
        self.topics.load()
    }

    /// What this broker follows.
    pub(crate) fn followed(&self) -> &Arc<Followed> {
        &self.followed
    }

    /// Makes the logs of these topics check themselves against the other replicas before they take
    /// appends. Called once, before the first log is opened.
    pub(crate) fn begin_startup_checks(&self, topics: BTreeSet<TopicId>) {
        let deadline = startup_check_deadline(self.started_at, self.clock.elapsed());
        assert!(self.at_startup.set((topics, deadline)).is_ok(), "a broker starts once");
    }

    /// The partitions for which the controller is to elect the best log.
    pub(crate) fn conflicts(&self) -> &LogConflicts {
        &self.conflicts
    }

    /// How many replicas here wait for a startup check or for an election by best log.
    pub(crate) fn count_comparing(&self, image: &MetadataImage) -> usize {
        let states = image.topics().iter().flat_map(|topic| topic.partitions());
        let electing =
            states.filter(|(_, it)| it.awaits_best_log() && it.replicas.contains(&self.me));
        let topics = self.topics();
        let led = topics.iter().flat_map(|topic| topic.hosted_here());
        electing.count() + led.filter(|partition| partition.is_checking_log()).count()
    }

    /// Describes these partitions' logs for elections by best log.
    pub(crate) fn describe_logs(&self, ids: &[TopicIdPartition]) -> Vec<LogSummary> {
        let topics = self.topics();
        let describe = |id: &TopicIdPartition| {
            let hosted = topics.with_id(id.topic_id).and_then(|topic| topic.hosted(id.partition));
            let is_suspect = matches!(hosted, Some(Hosted::Failed));
            match hosted.and_then(Hosted::log) {
                Some(partition) => partition.describe_for_election(),
                None => LogSummary { is_suspect, ..LogSummary::EMPTY },
            }
        };
        ids.iter().map(describe).collect()
    }

    /// How fast records may go between brokers.
    pub(crate) fn throttles(&self) -> &Throttles {
        &self.throttles
    }

    /// Counts the partitions led here that lack replicas in sync, and how far each follower is
    /// behind.
    pub(crate) fn measure_replication(&self, image: &MetadataImage) {
        let (mut under_replicated, mut under_min_isr) = (0, 0);
        let mut lags: BTreeMap<BrokerId, i64> = BTreeMap::new();
        let topics = self.topics();
        let led = topics.iter().flat_map(|topic| topic.hosted_here());
        for partition in led {
            let Some(replication) = partition.replication() else { continue };
            let state = image.topics().partition(partition.id());
            under_replicated += i64::from(state.is_some_and(|state| state.is_under_replicated()));
            under_min_isr += i64::from(replication.is_under_min_isr);
            for (follower, lag) in replication.lags {
                let greatest = lags.entry(follower).or_default();
                *greatest = lag.max(*greatest);
            }
        }
        let metrics = &self.metrics.replication;
        metrics.under_replicated.set(under_replicated);
        metrics.under_min_isr.set(under_min_isr);
        // Those that follow nothing here any more must not stay.
        metrics.lag.reset();
        for (follower, lag) in lags {
            metrics.lag.with_label_values(&[&follower.to_string()]).set(lag);
        }
    }

    /// Partitions that refuse requests now because of damage, in order of their names. Brings the
    /// gauges of them up to date.
    #[must_use]
    pub fn damaged_partitions(&self) -> DamagedPartitions {
        let topics = self.topics();
        let mut by_name: Vec<&Arc<Topic>> = topics.iter().collect();
        by_name.sort_unstable_by_key(|topic| &topic.name);
        let mut found = DamagedPartitions::default();
        by_name.iter().for_each(|topic| topic.count_damage(&mut found));
        let gauge = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        self.metrics.logs.unavailable.set(gauge(found.unavailable.count));
        self.metrics.logs.damaged.set(gauge(found.damaged.count));
        found
    }

    /// Opens and leads what metadata says, and gives up what it no longer has. For whoever
    /// publishes alone. `recovered` tells what is on disk; what is opened is taken out of it.
    pub fn apply(
        &self,
        specs: Vec<TopicSpec>,
        removed: &[TopicId],
        recovered: &mut dyn FnMut(TopicIdPartition) -> Option<RecoveredPartition>,
    ) {
        let mut topics = Topics::clone(&self.topics.load());
        for id in removed {
            if let Some(topic) = topics.remove(*id) {
                self.retire(&topic);
            }
        }
        for spec in specs {
            let before = topics.with_id(spec.id).cloned();
            topics.insert(Arc::new(self.host(spec, before.as_deref(), recovered)));
        }
        self.metrics.logs.topics.set(i64::try_from(topics.len()).unwrap_or(i64::MAX));
        self.topics.store(Arc::new(topics));
    }

    /// Topics to be applied again: a replica could not be opened, for its old log was not gone.
    pub fn take_returning(&self) -> BTreeSet<TopicId> {
        mem::take(&mut *self.returning())
    }

    fn returning(&self) -> MutexGuard<'_, BTreeSet<TopicId>> {
        // Nothing panics under this lock.
        self.returning.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes a log whose topic was deleted.
    pub fn remove_stray(&self, id: TopicIdPartition) {
        match self.wal.remove_log(id) {
            Ok(()) => self.metrics.logs.strays_removed.inc(),
            Err(error) => error!(%id, %error, "a log of a deleted topic could not be removed"),
        }
    }

    /// Sets aside a log that metadata does not know, and never did as far as it tells.
    pub fn set_stray_aside(&self, id: TopicIdPartition) {
        if let Err(error) = self.wal.set_log_aside(id) {
            error!(%id, %error, "a log that metadata does not know could not be set aside");
        }
    }

    fn host(
        &self,
        spec: TopicSpec,
        before: Option<&Topic>,
        recovered: &mut dyn FnMut(TopicIdPartition) -> Option<RecoveredPartition>,
    ) -> Topic {
        let TopicSpec { id: topic_id, name, settings, partitions } = spec;
        let log_settings = log_settings(&settings);
        let mut hosted = Vec::with_capacity(partitions.len());
        for (partition, role) in (0..).zip(partitions) {
            let before = before.and_then(|topic| topic.hosted(partition));
            let place = Place {
                id: TopicIdPartition { topic_id, partition },
                settings: log_settings,
                before: before.unwrap_or(&Hosted::Elsewhere),
            };
            let played = self.play(&place, role, recovered);
            let now = played.unwrap_or_else(|error| match error {
                WalError::Removing { .. } => {
                    self.returning().insert(topic_id);
                    Hosted::Elsewhere
                }
                error => {
                    error!(
                        topic = &*name, partition, %error,
                        "a partition refuses all reads and writes: its log could not be opened"
                    );
                    Hosted::Failed
                }
            });
            self.count_led(place.before, &now);
            hosted.push(now);
        }
        let has_rivals = Default::default();
        Topic { id: topic_id, name, settings, partitions: hosted, has_rivals }
    }

    /// Takes a role. Whoever follows another leader from now on leaves the present one first.
    fn play(
        &self,
        place: &Place<'_>,
        role: Role,
        recovered: &mut dyn FnMut(TopicIdPartition) -> Option<RecoveredPartition>,
    ) -> Result<Hosted, WalError> {
        if let (Hosted::Followed(_, present), Role::Follows(following)) = (place.before, &role)
            && present == following
        {
            self.wal.update_settings(place.id, place.settings);
            return Ok(place.before.clone());
        }
        self.stop_following(place.id, place.before);
        match role {
            Role::Leads(leadership) => {
                let partition = self.open(place, recovered(place.id))?;
                let leader_epoch = leadership.leader_epoch;
                if partition.is_ahead_of_metadata(leader_epoch) {
                    warn!(
                        partition = partition.log().name(), %leader_epoch,
                        "the log has a later leader epoch than the metadata; asking the controller \
                         to elect the best log"
                    );
                    self.conflicts.report(place.id, leader_epoch);
                    partition.resign();
                    return Ok(Hosted::Resting(partition));
                }
                partition.lead(self.me, &leadership);
                Ok(Hosted::Led(partition, leadership.leader_epoch))
            }
            Role::Follows(following) => {
                let partition = self.open(place, recovered(place.id))?;
                let at = self.followed.at(following.leader);
                let told = Arc::clone(&at);
                partition
                    .follow(following.leader_epoch, Arc::new(move |held| told.hold([held.id])));
                at.join(&partition);
                Ok(Hosted::Followed(partition, following))
            }
            Role::Rests => self.rest(place, recovered(place.id)),
            Role::Absent => {
                self.give_up(place, recovered(place.id).is_some());
                Ok(Hosted::Elsewhere)
            }
        }
    }

    /// The partition with its log open, as it is.
    fn open(
        &self,
        place: &Place<'_>,
        recovered: Option<RecoveredPartition>,
    ) -> Result<Arc<Partition>, WalError> {
        if let Some(partition) = place.before.log() {
            self.wal.update_settings(place.id, place.settings);
            return Ok(Arc::clone(partition));
        }
        let (recovered, clock) = (recovered.as_ref(), Arc::clone(&self.clock));
        let partition = Partition::open(&self.wal, place.id, recovered, place.settings, clock)?;
        if let Some((topics, deadline)) = self.at_startup.get()
            && topics.contains(&place.id.topic_id)
        {
            partition.begin_startup_check(*deadline);
        }
        Ok(Arc::new(partition))
    }

    /// Neither leads nor follows. The log stays open: whoever leads it again goes on at its real
    /// end, and knows its producers. None is begun.
    fn rest(
        &self,
        place: &Place<'_>,
        recovered: Option<RecoveredPartition>,
    ) -> Result<Hosted, WalError> {
        if place.before.log().is_none() && recovered.is_none() {
            return Ok(place.before.clone());
        }
        let partition = self.open(place, recovered)?;
        partition.resign();
        Ok(Hosted::Resting(partition))
    }

    /// The replica is none any more, and its log goes.
    fn give_up(&self, place: &Place<'_>, is_unopened: bool) {
        if let Some(partition) = place.before.log() {
            partition.resign();
        } else if !is_unopened {
            return;
        }
        match self.wal.remove_log(place.id) {
            Ok(()) => info!(id = %place.id, "removing a log: the replica is on another broker now"),
            Err(error) => error!(id = %place.id, %error, "a log could not be removed"),
        }
    }

    fn stop_following(&self, id: TopicIdPartition, before: &Hosted) {
        if let Hosted::Followed(_, following) = before {
            self.followed.at(following.leader).leave(id);
        }
    }

    fn count_led(&self, before: &Hosted, now: &Hosted) {
        match (matches!(before, Hosted::Led(..)), matches!(now, Hosted::Led(..))) {
            (false, true) => {
                self.metrics.logs.partitions.inc();
                self.metrics.replication.elections.inc();
            }
            (true, false) => self.metrics.logs.partitions.dec(),
            (false, false) | (true, true) => {}
        }
    }

    /// Gives up a topic that was deleted: its waits fail, then its logs go.
    fn retire(&self, topic: &Topic) {
        for hosted in &topic.partitions {
            self.count_led(hosted, &Hosted::Elsewhere);
            let Some(partition) = hosted.log() else { continue };
            self.stop_following(partition.id(), hosted);
            partition.resign();
            if let Err(error) = self.wal.remove_log(partition.id()) {
                error!(id = %partition.id(), %error, "a deleted topic's log could not be removed");
            }
        }
    }
}

/// A partition as it is before it gets another role.
struct Place<'a> {
    id: TopicIdPartition,
    settings: LogSettings,
    before: &'a Hosted,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_registration_shortens_the_startup_check_down_to_its_minimum() {
        let ms = Duration::from_millis;
        for (registered_at, deadline) in [(1000, 4000), (2500, 4000), (3300, 4800), (9000, 10500)] {
            assert_eq!(startup_check_deadline(ms(1000), ms(registered_at)), ms(deadline));
        }
    }
}
