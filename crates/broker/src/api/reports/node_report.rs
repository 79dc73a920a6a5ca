//! Builds this node's report on its own health, for `tidelog status` and the readiness check.

use std::{net::SocketAddr, sync::atomic::Ordering, time::Duration};

use tidelog_base::lock;
use tidelog_metadata::MetadataImage;
use tidelog_protocol::extensions::{
    node_report::{NodeProblem, NodeReport, OfflineLog, PeerAuthentication, PeerTlsState},
    problem_kinds::ProblemKind as Kind,
};
use tidelog_security::sasl::TokenGap;
use tidelog_types::{BrokerId, TopicIdPartition, acl::Resource, recorded_loss::LossKind};
use tidelog_wal::StorageError;

use super::node_limits::NodeLimit;
use crate::{
    api::{broker::Broker, handlers::describe_log_dirs::log_dir, request_context::RequestContext},
    config::{dynamic_config::describe_unknown_topic_settings, topic_defaults::deletion_defaults},
    metrics::coordinator::CoordinatorMetrics,
    partition::Partition,
};

/// The not-ready reason for a disk that hangs without returning an error.
pub const DISK_HANGS: &str = "a write to the metadata log is overdue: the disk hangs or is full";

/// The part of a node's report that comes from the process around the broker.
pub struct ProcessInfo {
    /// The version of the build.
    pub version: &'static str,
    /// Returns the problems that the broker can't detect.
    pub problems: Box<dyn Fn() -> Vec<NodeProblem> + Send + Sync>,
    /// Returns the limits on connections.
    pub limits: Box<dyn Fn() -> Vec<NodeLimit> + Send + Sync>,
    /// The address that the schema registry listens on, if it is on.
    pub registry: Option<SocketAddr>,
    /// The address of the admin port, if there is one.
    pub admin: Option<SocketAddr>,
}

impl Broker {
    /// Completes the node's report. Only the first call has an effect.
    pub fn set_process_info(&self, info: ProcessInfo) {
        self.process.get_or_init(|| info);
    }

    /// Returns whether the metadata has this partition.
    #[must_use]
    pub fn knows_partition(&self, id: TopicIdPartition) -> bool {
        self.image.load().topics().partition(id).is_some()
    }

    /// Returns the first reason why this broker is not ready, if any.
    #[must_use]
    pub fn unready_problem(&self) -> Option<NodeProblem> {
        if let Some(error) = self.wal.append_error() {
            let mut problem = Kind::DiskFull.with_detail(error.to_string());
            problem.facts.is_out_of_inodes =
                matches!(error, StorageError::DiskFull { is_out_of_inodes: true, .. });
            return Some(problem);
        }
        if self.raft.status().is_sync_overdue {
            return Some(Kind::DiskHangs.with_detail(DISK_HANGS));
        }
        if let Some(problem) = self.stall_problem() {
            return Some(problem);
        }
        let expired = self.expired_session_message().map(|it| Kind::SessionExpired.with_detail(it));
        expired.or_else(|| Some(Kind::CatchingUp.with_detail(self.catching_up()?)))
    }

    /// Builds the report for a client that may describe the cluster.
    pub(crate) fn node_report(&self, context: &RequestContext) -> NodeReport {
        let image = self.image.load();
        let mut stalled_groups = lock(&self.metrics.coordinator.stalled).clone();
        stalled_groups.retain(|stall| {
            self.may_list(context, Resource::group(&stall.group_id))
                && self.may_list(context, Resource::topic(&stall.topic))
        });
        let mut offline_logs = self.offline_logs(&image);
        offline_logs.retain(|log| self.may_list(context, Resource::topic(&log.topic)));
        let is_visible = |topic: &str| self.may_list(context, Resource::topic(topic));
        let mut problems = self.problems(&self.limits(), &is_visible);
        // These need the partitions' locks, or a scan of the metadata.
        problems.extend(self.damage_problems(&image));
        problems.extend(self.paused_moves(&image));
        problems.extend(self.blocked_retention(&image, &is_visible));
        problems.extend(self.group_problems(context));
        problems.extend(self.oversized_group_problems(&|group| self.may_list(context, group)));
        NodeReport {
            node_id: self.identity.node_id,
            version: self.process.get().map_or("", |process| process.version).to_owned(),
            data_dir: log_dir(self),
            has_metadata_leader: self.raft.status().leader.is_some(),
            voters: self.voter_ids(&image),
            problems,
            disk_users: self.disk_users(&is_visible),
            peer_tls: self.peer_tls(),
            stalled_groups,
            reassignment_idle: self.reassignment_idle(&image),
            offline_logs,
            has_authorizer: self.has_authorizer(),
            is_store_on_data_disk: self.is_store_on_data_disk(),
            backups: self.backup_status(),
            spared_topics: self.spared_topics(&is_visible),
            deletion_defaults: deletion_defaults(&self.effective_settings(&image)),
            wall_ms: self.clock.wall_ms(),
        }
    }

    fn damage_problems(&self, image: &MetadataImage) -> Vec<NodeProblem> {
        let sentences = self.replicas.damaged_partitions();
        let mut problems =
            Vec::from_iter(sentences.sentences().map(|it| Kind::DamagedPartitions.with_detail(it)));
        if let Some(last) = problems.last_mut() {
            let copies = self.replicas.describe_copies(image);
            last.detail.push_str(&copies.sentences);
            last.facts.accept_loss_operands = copies.accept_loss_operands;
        }
        problems
    }

    fn paused_moves(&self, image: &MetadataImage) -> Option<NodeProblem> {
        if self.wal.room_for_copies() != Some(0) {
            return None;
        }
        let states = image.topics().iter().flat_map(|topic| topic.partitions());
        let count = states.filter(|(_, state)| state.is_copying_to(self.identity.node_id)).count();
        let detail = format!(
            "it has paused copying {count} of its new replicas, because its other partitions need \
             the rest of its disk"
        );
        (count > 0).then(|| Kind::MovePaused.with_detail(detail))
    }

    fn unreadable_policy(&self) -> Option<String> {
        self.image.load().parse_topic_policy()?.err()
    }

    /// Updates the metrics of problems and limits.
    pub(crate) fn export_health(&self) {
        self.export_backup_age();
        self.export_deleted_unread();
        let (limits, logs) = (self.limits(), &self.metrics.logs);
        let problems = self.problems(&limits, &|_| false);
        let mut kinds = Vec::from_iter(problems.iter().map(|problem| problem.kind));
        kinds.extend(self.oversized_group_problems(&|_| true).iter().map(|problem| problem.kind));
        kinds.extend(self.reset_problems(&|_| true).iter().map(|problem| problem.kind));
        kinds.extend(self.hold_problems(&|_| true).iter().map(|problem| problem.kind));
        kinds.extend(self.rack_risks());
        if logs.unavailable.get() + logs.damaged.get() > 0 {
            kinds.push(Kind::DamagedPartitions);
        }
        let metrics = &self.metrics.health;
        kinds.extend(lock(&self.metrics.coordinator.at_risk).first().map(|_| Kind::UnreadAtRisk));
        let losses = self.loss_kinds();
        kinds.extend(losses.iter().copied().map(Kind::of_loss));
        let names = LossKind::ALL.iter().map(|it| it.2).chain([LossKind::Unknown(0).name()]);
        let count = |name: &str| losses.iter().filter(|kind| kind.name() == name).count() as f64;
        metrics.losses.replace(names.map(|name| ([name.to_owned()], count(name))));
        let flag = |label: &str, is_set: bool| ([label.to_owned()], f64::from(is_set));
        let export = |kind: &Kind| Some(flag(kind.row().metric_label?, kinds.contains(kind)));
        metrics.problems.replace(Kind::ALL.iter().filter_map(export));
        metrics.limit_rejecting.replace(limits.iter().map(|it| flag(it.setting, it.is_rejecting)));
        let ratios =
            limits.iter().filter_map(|it| Some(([it.setting.to_owned()], it.usage_ratio()?)));
        metrics.limit_usage.replace(ratios);
        metrics.nodes.set(self.image.load().cluster().brokers().count() as i64);
        let voters = self.voter_ids(&self.image.load());
        metrics.is_voter.set(voters.contains(&self.identity.node_id).into());
        metrics.is_broker.set((!self.settings.broker.is_only_controller()).into());
        let unreachable = self.cluster.iter().flat_map(|it| it.peers.broken_links().outbound);
        metrics.unreachable_voters.set(unreachable.filter(|id| voters.contains(id)).count() as i64);
        self.metrics.authorizer.enabled.set(self.has_authorizer().into());
    }

    /// Returns the problems that both the report and the metrics have. A scrape calls this, so it
    /// takes no partition's lock once the node has caught up, and waits for no other thread.
    fn problems(
        &self,
        limits: &[NodeLimit],
        is_visible: &dyn Fn(&str) -> bool,
    ) -> Vec<NodeProblem> {
        let is_stopping = self.cluster.as_ref().is_some_and(|it| *it.shutting_down.borrow());
        let stopping = is_stopping.then(|| Kind::Stopping.with_detail("the node is shutting down"));
        let mut problems = Vec::from_iter(stopping.or_else(|| self.unready_problem()));
        problems.extend(self.process.get().into_iter().flat_map(|process| (process.problems)()));
        let blocked = self.shares.blocked_dead_letters();
        problems.extend(blocked.map(|it| Kind::DeadLettersBlocked.with_detail(it)));
        for id in self.replicas.isr_watch().slow_followers(self.clock.elapsed()) {
            let detail =
                format!("the node delays producers, because its follower on node {id} lags");
            problems.push(Kind::SlowFollower.with_detail(detail));
        }
        problems.extend(self.slow_disk().into_iter().chain(self.unsynced_writes()));
        problems.extend(self.replaying().into_iter().chain(self.compaction_behind(is_visible)));
        if self.has_authorizer() && self.metrics.authorizer.observing.get() == 1 {
            problems.push(Kind::AclsNotEnforced.with_detail("authorizer.mode is observe"));
        }
        if self.has_authorizer() && self.image.load().acls().has_inactive_groups() {
            let detail = "some group ACLs have never applied, and have no effect, not even a Deny";
            problems.push(Kind::GroupAclsInactive.with_detail(detail));
        }
        if let Some(cause) = self.logins.why_no_token_keys() {
            let detail = format!(
                "the node has no current OAuth token keys (JWKS), so every login with a token \
                 fails: {cause}"
            );
            problems.push(Kind::NoTokenKeys.with_detail(detail));
        }
        for (listener, gap) in self.logins.token_gaps() {
            // Unsigned tokens without ACLs are a setup for development.
            if gap == TokenGap::Signature && self.has_authorizer() {
                let detail = format!("listener {listener}: {gap}");
                problems.push(Kind::TokensUnverified.with_detail(detail));
            }
        }
        problems.extend(self.missing_seeds());
        problems.extend(unreadable_records("group", &self.metrics.coordinator.runtime));
        let transactions = &self.metrics.transaction_coordinator.runtime;
        problems.extend(unreadable_records("transaction", transactions));
        problems.extend(limits.iter().filter_map(NodeLimit::problem));
        problems.extend(self.remote_store_problems(is_visible));
        problems.extend(self.expired_on_arrival(is_visible));
        problems.extend(self.clients_wait_for_mirror(is_visible));
        let unknown = describe_unknown_topic_settings(&self.image.load(), is_visible);
        let unknown = unknown.into_iter().chain(self.unreadable_policy());
        problems.extend(unknown.map(|it| Kind::UnknownSetting.with_detail(it)));
        problems
    }

    fn slow_disk(&self) -> Option<NodeProblem> {
        let detail = "its disk has been much slower than the other nodes', so it stays out of the \
                      ISRs that have enough other replicas. The cluster has less redundancy";
        let slow = self.replicas.isr_watch().slow_broker.id()?;
        (slow == self.identity.node_id).then(|| Kind::SlowDisk.with_detail(detail))
    }

    /// A replica outside the ISR is another problem.
    fn replaying(&self) -> Option<NodeProblem> {
        let (image, me) = (self.image.load(), self.identity.node_id);
        let states =
            self.metrics.replaying().into_iter().filter_map(|id| image.topics().partition(id));
        let count = states.filter(|state| state.isr.contains(&me)).count();
        let detail = format!(
            "it is still replaying {count} of the partitions that store groups and transactions, \
             so it could not take them over at once"
        );
        (count > 0).then(|| Kind::CoordinatorReplaying.with_detail(detail))
    }

    fn unsynced_writes(&self) -> Option<NodeProblem> {
        let is_unsafe = self.cluster.is_some() && self.settings.broker.wal_durability != "synced";
        let detail = "wal.durability is page-cache, so a power loss of this node can lose \
                      acknowledged records on all replicas";
        is_unsafe.then(|| Kind::WritesNotSynced.with_detail(detail))
    }

    fn missing_seeds(&self) -> Option<NodeProblem> {
        let seeds = self.cluster.as_ref()?.founding_seeds.load(Ordering::Relaxed);
        let nodes = self.image.load().cluster().brokers().count();
        let detail = || {
            format!(
                "the cluster is forming: {nodes} of {seeds} seeds have joined (the nodes in \
                 cluster.seeds)"
            )
        };
        (nodes < seeds).then(|| Kind::ClusterForming.with_detail(detail()))
    }

    /// Returns the node id of each voter that is registered.
    pub(super) fn voter_ids(&self, image: &MetadataImage) -> Vec<BrokerId> {
        let voters = self.raft.group().voters;
        let voting = image.cluster().brokers().filter(|broker| {
            [broker.raft_id, broker.replaced_raft_id].iter().flatten().any(|id| voters.contains(id))
        });
        voting.map(|broker| broker.broker_id).collect()
    }

    fn peer_tls(&self) -> Option<PeerTlsState> {
        let peers = &self.cluster.as_ref()?.peers;
        let authentication = match (peers.has_login(), peers.has_tls()) {
            (true, true) => PeerAuthentication::LoginWithTls,
            (true, false) => PeerAuthentication::Login,
            (false, true) => PeerAuthentication::MutualTls,
            (false, false) => return None,
        };
        let required = (!peers.is_plaintext_allowed()).then_some(authentication);
        Some(PeerTlsState { required, plaintext_peers: peers.plaintext_peers() })
    }

    /// Returns the shortest idle time, because a throttle lets the new replicas take turns.
    fn reassignment_idle(&self, image: &MetadataImage) -> Option<Duration> {
        let (me, hosted) = (self.identity.node_id, self.replicas.topics());
        let mut idle_times = Vec::new();
        for topic in image.topics().iter() {
            for (index, state) in topic.partitions() {
                if state.adding_replicas.contains(&me) && !state.isr.contains(&me) {
                    let replica = hosted.with_id(topic.topic_id()).and_then(|it| it.log(index));
                    idle_times.extend(replica.map(|replica| replica.fetch_idle_time()));
                }
            }
        }
        idle_times.into_iter().min()
    }

    fn offline_logs(&self, image: &MetadataImage) -> Vec<OfflineLog> {
        let (mut names, mut ids) = (Vec::new(), Vec::new());
        for topic in image.topics().iter() {
            for (partition, state) in topic.partitions() {
                if state.leader.is_none() && state.replicas.contains(&self.identity.node_id) {
                    names.push(topic.name());
                    ids.push(TopicIdPartition { topic_id: topic.topic_id(), partition });
                }
            }
        }
        let logs = self.replicas.summarize_logs(&ids, Partition::log_summary);
        let logs = names.into_iter().zip(&ids).zip(logs).map(|((topic, id), log)| OfflineLog {
            topic: topic.to_owned(),
            partition: id.partition,
            log_end_offset: log.log_end_offset,
            last_epoch: log.last_epoch(),
            is_damaged: log.is_damaged,
            is_suspect: log.is_suspect,
        });
        logs.collect()
    }
}

fn unreadable_records(coordinator: &str, metrics: &CoordinatorMetrics) -> Option<NodeProblem> {
    let count = Some(metrics.unreadable_records.get()).filter(|count| *count > 0)?;
    let detail = format!("the {coordinator} coordinator has skipped {count} unreadable records");
    Some(Kind::UnreadableRecords.with_detail(detail))
}
