//! The replica manager, which opens, updates and removes the partitions that this broker hosts.
//!
//! Only the metadata publisher writes. Readers load an immutable, structurally shared map without a
//! lock.

mod topic_map;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::{ArcSwap, Guard};
use tidelog_base::lock;
use tidelog_metadata::{
    MetadataImage,
    image::{BackupImage, MirrorsImage, RemoteImage},
    is_internal_topic,
};
use tidelog_replica::replica::OPEN_TRANSACTIONS_MAX;
use tidelog_types::{
    BrokerId, Clock, LeaderEpoch, TopicId, TopicIdPartition, replication_messages::LogSummary,
    topic_settings::TopicSettings,
};
use tidelog_wal::{CompactionConfig, LogSettings, RecoveredPartition, Wal, WalError};
use tracing::{error, info, warn};

use self::topic_map::{HostedPartition, LeadershipCheck};
pub use self::topic_map::{LeaderAndEpoch, LookupError, Topic, Topics};
use crate::{
    config::BrokerSettings,
    metrics::{BrokerMetrics, topics::TopicCounters},
    partition::{
        Leadership, Partition,
        damaged_partition_report::DamagedPartitions,
        fetcher_assignments::FetcherAssignments,
        isr_watch::IsrWatch,
        log_conflict_queue::LogConflicts,
        producer_budget::ProducerBudget,
        remote_log::TieringLink,
        repair_states::RepairStates,
        replication_throttle::Throttles,
        retention_hold::{HoldProblems, LeaseCheck, UnconfirmedRewinds},
        transaction_watch::TransactionWatch,
        truncation::save_before_removals,
    },
};

/// How long after startup a leader rejects appends while a follower has not reported its log.
const STARTUP_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The time that followers still get if the broker's registration was slow, as it is during a
/// controller failover. They cannot fetch before the registration.
const STARTUP_CHECK_TIMEOUT_MIN: Duration = Duration::from_millis(1500);

/// The desired state of one topic, according to the metadata.
pub struct TopicSpec {
    /// The topic id.
    pub id: TopicId,
    /// The topic name.
    pub name: Arc<str>,
    /// The topic's effective settings.
    pub settings: TopicSettings,
    /// This broker's role for each partition, by partition index.
    pub partitions: Vec<Role>,
}

/// A broker's role for a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Role {
    /// The broker is the leader.
    Leader(Leadership),
    /// The broker is a follower.
    Follower(LeaderAndEpoch),
    /// The broker has a replica, but the partition has no leader.
    Leaderless,
    /// The broker has no replica. The partition is in this leader epoch.
    Absent(LeaderEpoch),
    /// Neither the partition's state nor its topic's settings have changed.
    Unchanged,
}

/// Extracts the topic settings that the log itself applies.
fn log_settings(name: &str, settings: &TopicSettings, restored_ms: Option<i64>) -> LogSettings {
    let milliseconds = |ms: i64| Duration::from_millis(u64::try_from(ms).unwrap_or(0));
    let compaction = settings.is_compacted().then_some(CompactionConfig {
        min_dirty_ratio: settings.min_cleanable_dirty_ratio,
        min_lag_ms: settings.min_compaction_lag_ms,
        max_lag_ms: settings.max_compaction_lag_ms,
        delete_retention_ms: settings.delete_retention_ms,
    });
    // The active segment can't be compacted, so it must roll within the maximum compaction lag.
    let segment_ms_max = compaction.map_or(i64::MAX, |compaction| compaction.max_lag_ms);
    // Without uploads, the local log has the only copy of the newer records.
    let is_uploaded = settings.is_uploaded();
    let (retention_ms, retention_bytes) = match settings.has_delete_policy() {
        // Local retention deletes no record from the topic, so it applies under any policy.
        _ if is_uploaded => {
            (settings.effective_local_retention_ms(), settings.effective_local_retention_bytes())
        }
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
        grace_ms: if is_uploaded { 0 } else { super::late_arrivals::grace_ms(retention_ms) },
        hold_cap: settings.hold_cap().filter(|_| !is_uploaded),
        restored_ms: restored_ms.filter(|_| !is_uploaded),
        is_tiered: settings.remote_storage_enable,
        is_uploaded,
        compaction,
        is_internal: is_internal_topic(name),
        file_delete_delay: milliseconds(settings.file_delete_delay_ms),
    }
}

fn startup_check_deadline(started_at: Duration, registered_at: Duration) -> Duration {
    (started_at + STARTUP_CHECK_TIMEOUT).max(registered_at + STARTUP_CHECK_TIMEOUT_MIN)
}

/// Opens partitions, changes their roles and removes them as the metadata requires.
pub struct ReplicaManager {
    pub(crate) me: BrokerId,
    pub(crate) hold_problems: Mutex<HoldProblems>,
    pub(crate) rewinds: UnconfirmedRewinds,
    pub(crate) deletions: Arc<super::pending_deletion::DeletionQueue>,
    pub(super) is_lease_expired: LeaseCheck,
    leadership_check: LeadershipCheck,
    wal: Wal,
    pub(super) clock: Arc<dyn Clock>,
    metrics: Arc<BrokerMetrics>,
    topics: ArcSwap<Topics>,
    /// The followed partitions by leader, which the fetchers read.
    assignments: Arc<FetcherAssignments>,
    isr_watch: Arc<IsrWatch>,
    throttles: Throttles,
    validates_compressed: AtomicBool,
    gives_silence_hints: AtomicBool,
    /// The topics with a replica that was reassigned here while its old log is still being deleted.
    pending_reopen: Mutex<BTreeSet<TopicId>>,
    conflicts: LogConflicts,
    pub(crate) repairs: RepairStates,
    transaction_watch: TransactionWatch,
    /// The topics that existed at the start, and the deadline of their startup checks. A restored
    /// disk can lack such a topic's log altogether.
    at_startup: OnceLock<(BTreeSet<TopicId>, Duration)>,
    started_at: Duration,
    open_transactions_max: usize,
    producer_budget: Arc<ProducerBudget>,
    tiering_link: Arc<TieringLink>,
    /// The remote logs according to the metadata that is being applied.
    remote_logs: ArcSwap<RemoteImage>,
    /// The restored topics according to the metadata that is being applied.
    restores: ArcSwap<BackupImage>,
    /// The mirrors according to the metadata that is being applied.
    mirrors: ArcSwap<MirrorsImage>,
}

impl ReplicaManager {
    /// Creates a manager without partitions.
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
            hold_problems: Mutex::default(),
            rewinds: UnconfirmedRewinds::default(),
            deletions: Arc::default(),
            is_lease_expired: Arc::new(|| false),
            leadership_check: Arc::new(|_| false),
            assignments: Arc::default(),
            isr_watch: Arc::default(),
            throttles: Throttles::default(),
            validates_compressed: AtomicBool::new(true),
            gives_silence_hints: AtomicBool::new(true),
            pending_reopen: Mutex::default(),
            conflicts: LogConflicts::default(),
            repairs: RepairStates::default(),
            transaction_watch: TransactionWatch::default(),
            at_startup: OnceLock::new(),
            open_transactions_max: OPEN_TRANSACTIONS_MAX,
            producer_budget: Arc::default(),
            tiering_link: Arc::default(),
            remote_logs: ArcSwap::default(),
            restores: ArcSwap::default(),
            mirrors: ArcSwap::default(),
        }
    }

    /// Sets the number of open transactions at which a partition rejects new ones.
    #[must_use]
    pub fn with_open_transactions_max(self, open_transactions_max: usize) -> ReplicaManager {
        ReplicaManager { open_transactions_max, ..self }
    }

    /// Sets the budget for the producer state of all partitions.
    pub(crate) fn with_producer_budget(self, budget: ProducerBudget) -> ReplicaManager {
        ReplicaManager { producer_budget: Arc::new(budget), ..self }
    }

    /// Sets what the tiered partitions share.
    pub(crate) fn with_tiering_link(self, link: TieringLink) -> ReplicaManager {
        ReplicaManager { tiering_link: Arc::new(link), ..self }
    }

    /// Returns what the tiered partitions share.
    pub(crate) fn tiering_link(&self) -> &TieringLink {
        &self.tiering_link
    }

    /// Applies changes of remote logs. Only the publisher may call this, before
    /// [`ReplicaManager::apply`], so that a new leader knows what its predecessor has uploaded.
    pub(crate) fn apply_remote_logs(
        &self,
        image: &RemoteImage,
        changed: &BTreeSet<TopicIdPartition>,
    ) {
        self.remote_logs.store(Arc::new(image.clone()));
        let topics = self.topics();
        for id in changed {
            let partition = topics.with_id(id.topic_id).and_then(|topic| topic.log(id.partition));
            partition.inspect(|partition| partition.set_remote_log(image.log(*id)));
        }
    }

    /// Sets which topics their leaders must load first. Only the publisher may call this, before
    /// [`ReplicaManager::apply`].
    pub(crate) fn apply_restores(&self, image: &BackupImage) {
        self.restores.store(Arc::new(image.clone()));
    }

    /// Returns when a topic was restored or promoted, if retention spares its records. Unlike the
    /// published image, this is never behind the topics' settings.
    pub(crate) fn restored_ms(&self, id: TopicId) -> Option<i64> {
        self.restores.load().spared_since_ms(id)
    }

    /// Sets the phases of mirrored partitions. Only the publisher may call this, before
    /// [`ReplicaManager::apply`].
    pub(crate) fn apply_mirrors(&self, image: &MirrorsImage) {
        self.mirrors.store(Arc::new(image.clone()));
    }

    /// Returns whether a partition is mirrored and not promoted yet. Unlike the published image,
    /// this is never behind the partitions' roles.
    pub(crate) fn is_mirrored(&self, id: TopicIdPartition) -> bool {
        self.mirrors.load().is_read_only(id)
    }

    /// Returns the budget for the producer state of all partitions.
    pub(crate) fn producer_budget(&self) -> &ProducerBudget {
        &self.producer_budget
    }

    /// Returns a snapshot of all topics.
    pub fn topics(&self) -> Guard<Arc<Topics>> {
        self.topics.load()
    }

    /// Returns the partitions that this broker follows, by leader.
    pub(crate) fn fetcher_assignments(&self) -> &Arc<FetcherAssignments> {
        &self.assignments
    }

    /// Makes the logs of these topics compare themselves with the other replicas before they accept
    /// appends. Called once, before the first log is opened.
    pub(crate) fn begin_startup_checks(&self, topics: BTreeSet<TopicId>) {
        let deadline = startup_check_deadline(self.started_at, self.clock.elapsed());
        assert!(self.at_startup.set((topics, deadline)).is_ok(), "the broker was started twice");
    }

    /// Returns the queue of partitions whose leader may lack acknowledged records. The broker
    /// reports them to the controller, which compares the replicas' logs to elect a leader.
    pub(crate) fn conflicts(&self) -> &LogConflicts {
        &self.conflicts
    }

    /// Returns the led partitions whose ISR may have to change.
    pub(crate) fn isr_watch(&self) -> &Arc<IsrWatch> {
        &self.isr_watch
    }

    /// Returns the led partitions that may have open transactions.
    pub(crate) fn transaction_watch(&self) -> &TransactionWatch {
        &self.transaction_watch
    }

    /// Counts the local replicas that wait for a startup check or a best-log election.
    pub(crate) fn count_comparing(&self, image: &MetadataImage) -> usize {
        let states = image.topics().iter().flat_map(|topic| topic.partitions());
        let electing =
            states.filter(|(_, it)| it.awaits_best_log() && it.replicas.contains(&self.me));
        let topics = self.topics();
        let led = topics.iter().flat_map(|topic| topic.led_partitions());
        electing.count() + led.filter(|partition| partition.is_checking_log()).count()
    }

    /// Describes these partitions' logs for elections by best log.
    pub(crate) fn describe_logs(&self, ids: &[TopicIdPartition]) -> Vec<LogSummary> {
        self.summarize_logs(ids, Partition::describe_for_election)
    }

    /// Describes these partitions' logs with `summarize`. A replica without a log counts as empty.
    pub(crate) fn summarize_logs(
        &self,
        ids: &[TopicIdPartition],
        summarize: fn(&Partition) -> LogSummary,
    ) -> Vec<LogSummary> {
        let topics = self.topics();
        let describe = |id: &TopicIdPartition| {
            let hosted = topics.with_id(id.topic_id).and_then(|topic| topic.hosted(id.partition));
            let is_suspect = matches!(hosted, Some(HostedPartition::Failed));
            match hosted.and_then(HostedPartition::log) {
                Some(partition) => summarize(partition),
                None => LogSummary { is_suspect, ..LogSummary::EMPTY },
            }
        };
        ids.iter().map(describe).collect()
    }

    /// Applies the dynamic settings that requests read too often to look them up in the metadata.
    pub(crate) fn configure(&self, settings: &BrokerSettings) {
        self.throttles.configure(settings);
        let validates = settings.producer_compressed_validation_enable;
        self.validates_compressed.store(validates, Ordering::Relaxed);
        self.gives_silence_hints.store(settings.broker_silence_hints_enable, Ordering::Relaxed);
    }

    /// Returns `broker.silence.hints.enable`.
    pub(crate) fn gives_silence_hints(&self) -> bool {
        self.gives_silence_hints.load(Ordering::Relaxed)
    }

    /// Returns `producer.compressed.validation.enable`.
    pub(crate) fn validates_compressed(&self) -> bool {
        self.validates_compressed.load(Ordering::Relaxed)
    }

    /// Returns the replication throttles.
    pub(crate) fn throttles(&self) -> &Throttles {
        &self.throttles
    }

    /// Returns the partitions that reject requests because of damage, sorted by name.
    #[must_use]
    pub fn damaged_partitions(&self) -> DamagedPartitions {
        let topics = self.topics();
        let mut by_name: Vec<&Arc<Topic>> = topics.iter().collect();
        by_name.sort_unstable_by_key(|topic| &topic.name);
        let mut found = DamagedPartitions::default();
        by_name.iter().for_each(|topic| topic.count_damage(&mut found));
        found
    }

    /// Applies topic changes: opens partitions, sets their roles and removes deleted topics. Only
    /// the publisher may call this. `recovered` hands over a partition's recovered state when its
    /// log is opened.
    pub fn apply(
        &self,
        specs: Vec<TopicSpec>,
        removed: &[TopicId],
        recovered: &mut dyn FnMut(TopicIdPartition) -> Option<RecoveredPartition>,
    ) {
        let mut topics = Topics::clone(&self.topics.load());
        for id in removed {
            if let Some(topic) = topics.remove(*id) {
                self.remove_topic(&topic);
            }
        }
        let mut recovered = self.open_recovered(&specs, recovered);
        save_before_removals(&leaving_replicas(&specs, &topics, &recovered));
        let mut with_transactions = Vec::new();
        for spec in specs {
            let before = topics.with_id(spec.id).cloned();
            let topic = self.apply_topic(spec, before.as_deref(), &mut recovered);
            let elected = topic.newly_led(before.as_deref());
            with_transactions.extend(elected.filter(|it| it.has_transactions()).map(|it| it.id()));
            topics.insert(Arc::new(topic));
        }
        self.metrics.logs.topics.set(i64::try_from(topics.len()).unwrap_or(i64::MAX));
        self.topics.store(Arc::new(topics));
        self.transaction_watch.add_elected(&with_transactions);
    }

    /// Takes the topics to apply again, because a replica couldn't be opened before its old log was
    /// deleted.
    pub fn take_pending_reopen(&self) -> BTreeSet<TopicId> {
        mem::take(&mut *self.lock_pending_reopen())
    }

    /// Returns whether [`ReplicaManager::take_pending_reopen`] would return a topic.
    pub fn has_pending_reopen(&self) -> bool {
        !self.lock_pending_reopen().is_empty()
    }

    fn lock_pending_reopen(&self) -> MutexGuard<'_, BTreeSet<TopicId>> {
        // Nothing panics under this lock.
        lock(&self.pending_reopen)
    }

    /// Removes a log whose topic was deleted.
    pub fn remove_stray(&self, id: TopicIdPartition) {
        match self.wal.remove_log(id) {
            Ok(()) => self.metrics.logs.strays_removed.inc(),
            Err(error) => error!(%id, %error, "a log of a deleted topic could not be removed"),
        }
    }

    /// Sets aside a log whose topic the metadata neither has nor records as deleted.
    pub fn set_stray_aside(&self, id: TopicIdPartition) {
        if let Err(error) = self.wal.mark_log_stray(id) {
            error!(
                %id, %error,
                "found a log whose partition is not in the metadata, but cannot mark the log as \
                 stray"
            );
        }
    }

    /// Opens the recovered logs that get a role, several at once.
    fn open_recovered(
        &self,
        specs: &[TopicSpec],
        recovered: &mut dyn FnMut(TopicIdPartition) -> Option<RecoveredPartition>,
    ) -> BTreeMap<TopicIdPartition, RecoveredReplica> {
        let (mut replicas, mut to_open) = (BTreeMap::new(), Vec::new());
        for spec in specs {
            let settings = log_settings(&spec.name, &spec.settings, self.restored_ms(spec.id));
            let roles = (0..).zip(&spec.partitions).filter(|(_, role)| **role != Role::Unchanged);
            for (partition, role) in roles {
                match recovered(TopicIdPartition { topic_id: spec.id, partition }) {
                    Some(found) if is_removed_unopened(&found, role) => {
                        replicas.insert(found.id, RecoveredReplica::Unopened);
                    }
                    found => to_open.extend(found.map(|found| (found, settings))),
                }
            }
        }
        replicas.extend(self.wal.open_concurrently(to_open, |found, settings| {
            let clock = Arc::clone(&self.clock);
            let opened = Partition::open(&self.wal, found.id, Some(&found), settings, clock);
            // The replay has restored evicted producers, which must not pile up in all partitions.
            let opened = opened.inspect(|it| it.join_producer_budget(&self.producer_budget));
            (found.id, RecoveredReplica::Opened(opened))
        }));
        replicas
    }

    fn apply_topic(
        &self,
        spec: TopicSpec,
        before: Option<&Topic>,
        recovered: &mut BTreeMap<TopicIdPartition, RecoveredReplica>,
    ) -> Topic {
        let TopicSpec { id: topic_id, name, settings, partitions } = spec;
        let log_settings = log_settings(&name, &settings, self.restored_ms(topic_id));
        let was_tiered = settings.remote_log_delete_on_disable && !settings.remote_storage_enable;
        let counters = before.map(|topic| Arc::clone(&topic.counters)).unwrap_or_default();
        let mut hosted = Vec::with_capacity(partitions.len());
        for (partition, role) in (0..).zip(partitions) {
            let before = before.and_then(|topic| topic.hosted(partition));
            let change = RoleChange {
                topic: &name,
                id: TopicIdPartition { topic_id, partition },
                settings: log_settings,
                topic_settings: &settings,
                was_tiered,
                counters: &counters,
                before: before.unwrap_or(&HostedPartition::Elsewhere),
            };
            let applied = self.apply_role(&change, role, recovered.remove(&change.id));
            let now = applied.unwrap_or_else(|error| match error {
                WalError::Removing { .. } => {
                    self.lock_pending_reopen().insert(topic_id);
                    HostedPartition::Elsewhere
                }
                error => {
                    error!(
                        topic = &*name, partition, %error,
                        "a partition refuses all reads and writes: its log could not be opened"
                    );
                    HostedPartition::Failed
                }
            });
            self.count_led(change.before, &now);
            hosted.push(now);
        }
        let may_be_deposed = Arc::clone(&self.leadership_check);
        Topic { id: topic_id, name, settings, counters, partitions: hosted, may_be_deposed }
    }

    /// Gives a partition its new role. A follower is first removed from its previous leader's
    /// fetcher.
    fn apply_role(
        &self,
        change: &RoleChange<'_>,
        role: Role,
        recovered: Option<RecoveredReplica>,
    ) -> Result<HostedPartition, WalError> {
        if let (HostedPartition::Follower(partition, current), Role::Follower(following)) =
            (change.before, &role)
            && current == following
        {
            self.apply_settings(partition, change);
            return Ok(change.before.clone());
        }
        if role != Role::Unchanged {
            self.stop_following(change.id, change.before);
        }
        match role {
            Role::Unchanged => Ok(change.before.clone()),
            Role::Leader(leadership) => {
                let partition = self.open(change, recovered)?;
                let leader_epoch = leadership.leader_epoch;
                if partition.is_ahead_of_metadata(leader_epoch) {
                    warn!(
                        partition = partition.log().name(), %leader_epoch,
                        "the log has a later leader epoch than the metadata; asking the \
                         controller to elect the replica with the most complete log"
                    );
                    self.conflicts.report(change.id, leader_epoch);
                    partition.resign();
                    return Ok(HostedPartition::Leaderless(partition));
                }
                match self.restores.load().loading_topic(change.id.topic_id) {
                    Some(_) => partition.lead_after_load(self.me, &leadership),
                    None => partition.lead(self.me, &leadership),
                }
                self.isr_watch.register(&partition);
                Ok(HostedPartition::Leader(partition, leadership.leader_epoch))
            }
            Role::Follower(following) => {
                let partition = self.open(change, recovered)?;
                let assignment = self.assignments.for_leader(following.leader);
                let reporter = Arc::clone(&assignment);
                partition.follow(
                    following.leader_epoch,
                    Arc::new(move |offsets| reporter.mark_unreported([offsets.id])),
                );
                assignment.add(&partition);
                Ok(HostedPartition::Follower(partition, following))
            }
            Role::Leaderless => self.make_leaderless(change, recovered),
            Role::Absent(leader_epoch) => {
                self.remove_replica(change, leader_epoch, recovered.as_ref());
                Ok(HostedPartition::Elsewhere)
            }
        }
    }

    /// Returns the partition, opening its log if necessary. Its role is unchanged.
    fn open(
        &self,
        change: &RoleChange<'_>,
        recovered: Option<RecoveredReplica>,
    ) -> Result<Arc<Partition>, WalError> {
        if let Some(partition) = change.before.log() {
            self.apply_settings(partition, change);
            return Ok(Arc::clone(partition));
        }
        let partition = match recovered {
            Some(RecoveredReplica::Opened(opened)) => opened?,
            Some(RecoveredReplica::Unopened) | None => {
                let clock = Arc::clone(&self.clock);
                let partition =
                    Partition::open(&self.wal, change.id, None, change.settings, clock)?;
                partition.join_producer_budget(&self.producer_budget);
                partition
            }
        };
        self.apply_settings(&partition, change);
        partition.limit_open_transactions(self.open_transactions_max);
        if let Some((topics, deadline)) = self.at_startup.get()
            && topics.contains(&change.id.topic_id)
        {
            partition.begin_startup_check(*deadline);
        }
        Ok(Arc::new(Partition { topic_counters: Arc::clone(change.counters), ..partition }))
    }

    fn apply_settings(&self, partition: &Partition, change: &RoleChange<'_>) {
        // The hold must begin before a shorter retention applies.
        partition.reset_hold(change.topic_settings, self);
        // A mirrored topic has no retention, and its promotion must not count as lowering that.
        let retention_ms = change.topic_settings.retention_ms;
        if retention_ms >= 0 || self.mirrors.load().phase(change.id).is_none() {
            partition.shared.lock().late_arrivals.on_retention(retention_ms);
        }
        self.wal.update_settings(change.id, change.settings);
        let log = self.remote_logs.load().log(change.id);
        partition.set_tiering(&self.tiering_link, &change.settings, change.was_tiered, log);
        let is_restored = self.restores.load().topic(change.id.topic_id).is_some();
        partition.shared.lock().replica.set_recently_restored(is_restored);
        if let Some(mirror) = self.mirrors.load().phase(change.id) {
            partition.set_mirror(mirror);
        }
    }

    /// Makes a partition leaderless. An existing log stays open, so that a later leadership
    /// continues at its true end with its producer state. No new log is created.
    fn make_leaderless(
        &self,
        change: &RoleChange<'_>,
        recovered: Option<RecoveredReplica>,
    ) -> Result<HostedPartition, WalError> {
        if change.before.log().is_none() && recovered.is_none() {
            return Ok(change.before.clone());
        }
        let partition = self.open(change, recovered)?;
        partition.resign();
        Ok(HostedPartition::Leaderless(partition))
    }

    /// Removes a replica that is no longer assigned to this broker, and deletes its log.
    fn remove_replica(
        &self,
        change: &RoleChange<'_>,
        leader_epoch: LeaderEpoch,
        recovered: Option<&RecoveredReplica>,
    ) {
        match (change.before.log(), recovered) {
            (Some(partition), _) => partition.resign_for_removal(leader_epoch),
            (None, Some(RecoveredReplica::Opened(Ok(partition)))) => {
                partition.resign_for_removal(leader_epoch)
            }
            (None, Some(RecoveredReplica::Opened(Err(_)) | RecoveredReplica::Unopened)) => {}
            (None, None) => return,
        }
        let (topic, partition) = (change.topic, change.id.partition);
        match self.wal.remove_log(change.id) {
            Ok(()) => {
                info!(topic, partition, "removing a log: the replica is on another broker now")
            }
            Err(error) => error!(topic, partition, %error, "a log could not be removed"),
        }
    }

    fn stop_following(&self, id: TopicIdPartition, before: &HostedPartition) {
        if let HostedPartition::Follower(_, following) = before {
            self.assignments.for_leader(following.leader).remove(id);
        }
    }

    fn count_led(&self, before: &HostedPartition, now: &HostedPartition) {
        match (
            matches!(before, HostedPartition::Leader(..)),
            matches!(now, HostedPartition::Leader(..)),
        ) {
            (false, true) => {
                self.metrics.logs.partitions.inc();
                if matches!(now, HostedPartition::Leader(_, leader_epoch) if leader_epoch.0 > 0) {
                    self.metrics.replication.elections.inc();
                }
            }
            (true, false) => self.metrics.logs.partitions.dec(),
            (false, false) | (true, true) => {}
        }
    }

    /// Removes a deleted topic: fails its waiting requests, then deletes its logs.
    fn remove_topic(&self, topic: &Topic) {
        for hosted in &topic.partitions {
            self.count_led(hosted, &HostedPartition::Elsewhere);
            let Some(partition) = hosted.log() else { continue };
            self.stop_following(partition.id(), hosted);
            partition.resign();
            if let Err(error) = self.wal.remove_log(partition.id()) {
                error!(
                    partition = partition.log().name(), %error,
                    "a deleted topic's log could not be removed"
                );
            }
        }
    }
}

/// Returns whether a recovered log is removed, and needs no replay to rule out a copy.
fn is_removed_unopened(found: &RecoveredPartition, role: &Role) -> bool {
    let Role::Absent(leader_epoch) = role else { return false };
    found.high_watermark >= found.log_end_offset && !leader_epoch.is_unclean_since(LeaderEpoch(0))
}

/// Returns the open replicas that these changes remove from this broker.
fn leaving_replicas<'a>(
    specs: &[TopicSpec],
    topics: &'a Topics,
    recovered: &'a BTreeMap<TopicIdPartition, RecoveredReplica>,
) -> Vec<(&'a Partition, LeaderEpoch)> {
    let mut leaving = Vec::new();
    for spec in specs {
        for (partition, role) in (0..).zip(&spec.partitions) {
            let Role::Absent(leader_epoch) = *role else { continue };
            let hosted = topics.with_id(spec.id).and_then(|topic| topic.log(partition));
            match (hosted, recovered.get(&TopicIdPartition { topic_id: spec.id, partition })) {
                (Some(hosted), _) => leaving.push((&**hosted, leader_epoch)),
                (None, Some(RecoveredReplica::Opened(Ok(opened)))) => {
                    leaving.push((opened, leader_epoch))
                }
                (None, _) => {}
            }
        }
    }
    leaving
}

/// A partition whose role is about to change, with its previous state.
struct RoleChange<'a> {
    topic: &'a str,
    id: TopicIdPartition,
    settings: LogSettings,
    topic_settings: &'a TopicSettings,
    was_tiered: bool,
    counters: &'a Arc<TopicCounters>,
    before: &'a HostedPartition,
}

/// A log that recovery found, when its partition first gets a role.
enum RecoveredReplica {
    Opened(Result<Partition, WalError>),
    /// The replica is no longer assigned to this broker.
    Unopened,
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
