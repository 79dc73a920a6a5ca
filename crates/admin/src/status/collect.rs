//! Makes the requests of `tidelog status`. Once there is metadata, a failed check is a finding.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use chrono::Utc;
use kafka_protocol::messages::BrokerId;
use tidelog_balancer::Placement;
use tidelog_client::{Cluster, PageError};
use tidelog_protocol::extensions::{lost_records::LossReport, problem_kinds::ProblemKind};

use super::{
    Status,
    admin_port::{self, AdminPages},
    blocking_transactions,
    diagnosis::{
        CLIENT_FINDINGS_MAX, StatusFacts, Storage, StuckGroup, diagnose,
        full_disks::is_almost_full, racks,
    },
    size_limits,
};
use crate::{
    cluster_facts::{
        ClusterFacts, Contact, NodeState, QuorumFacts, node_list,
        topic_configs::describe_topic_configs,
    },
    command_error::{Exit, Failure},
    group::{
        list::{self, GroupRow},
        losses,
        queries::{self, ListedGroupInfo, Listing},
        rebalances, running_reset,
        streams::{self, NOT_READY, STREAMS},
    },
    log_dirs::{self, BrokerLogDirs},
    metadata_level::Level,
    mirror,
    reassignment::{configs, throttle_settings},
};

/// The maximum number of stalled groups that are described.
const STUCK_GROUPS_MAX: usize = 100;

/// The checks of one run, and what they have found so far.
struct Checks {
    cluster: Cluster,
    facts: StatusFacts,
    unchecked: Vec<String>,
}

/// Runs the checks that follow those of the nodes. `admin` is an admin port that the user named.
pub async fn check(
    (cluster, found): (Cluster, ClusterFacts),
    stalled_after: Duration,
    admin: Option<String>,
) -> Status {
    let (unchecked, bootstrap_node) =
        (unchecked(&cluster, &found), cluster.metadata.controller_id.0);
    let facts = StatusFacts { cluster: found, stalled_after, ..StatusFacts::default() };
    let mut checks = Checks { cluster, facts, unchecked };
    let responding =
        checks.facts.cluster.nodes.iter().filter(|it| it.1.contact == Contact::Responds);
    let responding =
        responding.filter(|it| !it.1.is_only_controller).map(|(id, _)| BrokerId(*id)).collect();
    let level = Level::of(&mut checks.cluster, responding).await;
    checks.storage().await;
    let suspects = checks.suspect_topics();
    checks.size_limits(&suspects).await;
    checks.topic_configs(&suspects).await;
    checks.throttle().await;
    checks.own_problems().await;
    checks.removals().await;
    let admin = checks.admin_pages(admin, bootstrap_node).await;
    // The later checks replace the cached metadata of all topics, which this one needs.
    let transactions = blocking_transactions::find(&mut checks.cluster, &checks.facts).await;
    checks.facts.blocking_transactions = checks.or_default("open transactions", transactions);
    let groups = checks.groups().await;
    let groups = checks.or_default("groups", groups);
    // This one is last, because later requests would queue behind it if it timed out.
    if checks.facts.cluster.is_tidelog() && checks.facts.cluster.may_describe_cluster {
        let mirrors = mirror::list(&checks.cluster).await;
        checks.facts.mirrors = checks.or_default("mirrors", mirrors);
    }
    let Checks { facts, unchecked, .. } = checks;
    Status { findings: diagnose(&facts), facts, level, bootstrap_node, admin, groups, unchecked }
}

/// Describes the checks that this connection can't make.
fn unchecked(cluster: &Cluster, facts: &ClusterFacts) -> Vec<String> {
    let mut unchecked = Vec::new();
    if cluster.is_operator() && facts.nodes.len() > 1 {
        let what = "the other nodes and their groups: the operator socket reaches only one node \
             (the one in -b unix:DIR)";
        unchecked.push(what.to_owned());
    }
    let silent = facts.nodes.iter().filter(|it| it.1.contact == Contact::Responds);
    let silent = Vec::from_iter(silent.filter(|it| it.1.report.is_none()).map(|(id, _)| *id));
    let (controllers, silent): (Vec<_>, Vec<_>) =
        silent.into_iter().partition(|id| facts.nodes[id].is_only_controller);
    if !controllers.is_empty() {
        let names = node_list(controllers);
        unchecked
            .push(format!("the health of {names}, where the user lacks Describe on the cluster"));
    }
    if !facts.may_describe_cluster {
        let what = "the nodes' own health, and topics and groups that this user may not describe: \
             the user lacks Describe on the cluster";
        unchecked.push(what.to_owned());
    } else if !silent.is_empty() {
        unchecked.push(format!(
            "the clock, readiness, and stalled groups and reassignments of {}: Apache Kafka \
             doesn't report them",
            node_list(silent)
        ));
    }
    unchecked
}

impl Checks {
    /// Returns the result of a check, or records why there is none.
    fn or_default<T: Default>(&mut self, what: &str, result: Result<T, Failure>) -> T {
        let cluster = &self.facts.cluster;
        // A node that is not up is the likely cause, and has a finding of its own.
        let is_explained = cluster.nodes.keys().any(|id| cluster.state_of(*id) != NodeState::Up);
        if let Err(Failure::Message { exit, message, .. }) = &result {
            match *exit == Exit::Refused || is_explained {
                true => self.unchecked.push(format!("{what}: {message}")),
                false => {
                    self.facts.failed_checks.push(format!("cannot check the {what}: {message}"))
                }
            }
        }
        result.unwrap_or_default()
    }

    /// Queries every disk, and the sizes of the replicas if one of them needs room.
    async fn storage(&mut self) {
        if !self.facts.cluster.may_describe_cluster {
            return;
        }
        let mut log_dirs = log_dirs::describe(&mut self.cluster, Some(&[])).await;
        let mut problems = self.facts.cluster.nodes.values().flat_map(|node| node.problems());
        if problems.any(|problem| problem.kind == ProblemKind::DiskFull)
            || log_dirs.brokers.values().filter_map(|it| it.disk.as_ref()).any(is_almost_full)
        {
            log_dirs = log_dirs::describe(&mut self.cluster, None).await;
        }
        let topics = self.facts.cluster.partitions.iter().filter(|it| !it.is_internal);
        let topics: BTreeSet<&str> = topics.map(|partition| partition.topic.as_str()).collect();
        let brokers = log_dirs.brokers.into_iter();
        self.facts.storage = brokers.map(|(id, dirs)| (id, storage_of(dirs, &topics))).collect();
    }

    /// Returns the topics whose `min.insync.replicas` decides whether a rack's loss stops them.
    fn suspect_topics(&self) -> BTreeSet<String> {
        let cluster = &self.facts.cluster;
        let racks = cluster.racks();
        let topics = racks::suspects(cluster, &racks).map(|partition| &partition.topic);
        BTreeSet::from_iter(topics).into_iter().cloned().collect()
    }

    async fn topic_configs(&mut self, suspects: &BTreeSet<String>) {
        let StatusFacts { cluster, storage, configs, .. } = &self.facts;
        let degraded = cluster.partitions.iter().filter(|partition| {
            let in_sync = partition.isr.iter().filter(|id| cluster.is_serving(**id));
            in_sync.count() < partition.replication_factor()
        });
        let sized = storage.values().flat_map(|storage| storage.topics.keys());
        let suspects = suspects.iter().filter(|topic| !configs.contains_key(*topic));
        let topics = degraded.map(|partition| &partition.topic).chain(suspects).chain(sized);
        let topics = BTreeSet::from_iter(topics.map(String::as_str));
        let configs = describe_topic_configs(&self.cluster, cluster.is_tidelog(), topics).await;
        let configs = self.or_default("settings of topics", configs);
        self.facts.configs.extend(configs);
    }

    async fn size_limits(&mut self, suspects: &BTreeSet<String>) {
        if self.facts.storage.values().all(|storage| storage.disk.is_none()) {
            return;
        }
        let cluster = &self.facts.cluster;
        let suspects = BTreeSet::from_iter(suspects.iter().map(String::as_str));
        match size_limits::describe(&self.cluster, cluster, &suspects).await {
            Ok(described) => {
                self.facts.size_limits = described.limits;
                self.facts.configs = described.min_insync;
            }
            // It can find only a warning, so its failure is no problem either.
            Err(failure) => self.unchecked.push(format!("size limits of topics: {failure}")),
        }
    }

    async fn own_problems(&mut self) {
        let ClusterFacts { nodes, may_describe_cluster: false, .. } = &self.facts.cluster else {
            return;
        };
        let responding = nodes.iter().filter(|it| it.1.contact == Contact::Responds);
        for id in Vec::from_iter(responding.map(|it| *it.0)) {
            let problems = losses::own_problems(&mut self.cluster, id).await;
            let problems = self.or_default("losses of groups", problems);
            self.facts.cluster.nodes.entry(id).or_default().own_problems = problems;
        }
    }

    async fn throttle(&mut self) {
        let reports = self.facts.cluster.nodes.values().filter_map(|node| node.report.as_ref());
        if reports.filter_map(|it| it.reassignment_idle).any(|it| it >= self.facts.stalled_after) {
            let is_throttled = throttle_settings::is_set(&mut self.cluster).await;
            self.facts.is_throttled = self.or_default("throttle", is_throttled);
        }
        if self.facts.configs.values().any(|config| config.has_throttled_replicas) {
            let has_rate =
                throttle_settings::has_kafka_rate(&self.cluster, self.facts.cluster.brokers());
            let has_rate = has_rate.await;
            self.facts.has_replication_throttle = self.or_default("replication throttle", has_rate);
        }
    }

    async fn removals(&mut self) {
        let cluster = &self.facts.cluster;
        if cluster.is_tidelog() && matches!(cluster.quorum, QuorumFacts::Led { .. }) {
            let placements =
                configs::node_placements(&self.cluster, cluster.nodes.keys().copied()).await;
            for (id, placement) in self.or_default("removals of nodes", placements) {
                match placement {
                    Placement::Open => {}
                    Placement::Cordoned => self.facts.cordoned.extend([id]),
                    Placement::Draining => self.facts.leaving.extend([id]),
                }
            }
        }
    }

    /// Reads the admin port that the user named, or that of a local node that sends no report.
    async fn admin_pages(&mut self, named: Option<String>, local_node: i32) -> Option<AdminPages> {
        let nodes = &self.facts.cluster.nodes;
        let is_named = named.is_some();
        let address = match named {
            Some(address) => address,
            None => admin_port::find(&self.cluster, local_node).await?,
        };
        if !is_named && nodes.get(&local_node).is_some_and(|node| node.report.is_some()) {
            let disk = self.facts.storage.get(&local_node).and_then(|storage| storage.disk);
            return Some(AdminPages::of_disk(address, disk));
        }
        match admin_port::query(address, self.cluster.config.security.clone()).await {
            Ok(pages) => {
                self.facts.admin_problems = pages.unreported_problems(&self.facts.cluster);
                return Some(pages);
            }
            Err(PageError::Refused(why)) if !is_named => {
                self.unchecked.push(format!("readiness and corruption: {why}"));
            }
            Err(error) => self.facts.failed_checks.push(error.to_string()),
        }
        None
    }

    /// Finds the stalls in partitions that their group still consumes. Groups keep their offsets in
    /// topics that they have unsubscribed from.
    async fn stuck_groups(&mut self, groups: &[ListedGroupInfo]) {
        let reports = self.facts.cluster.nodes.values().filter_map(|node| node.report.as_ref());
        let stalls = reports.flat_map(|report| report.stalled_groups.iter().cloned());
        let mut stalls =
            Vec::from_iter(stalls.filter(|it| it.duration >= self.facts.stalled_after));
        stalls.sort_by_key(|stall| std::cmp::Reverse(stall.duration));
        stalls.truncate(STUCK_GROUPS_MAX);
        let stalled = BTreeSet::from_iter(stalls.iter().map(|stall| &stall.group_id));
        let stalled = groups.iter().filter(|group| stalled.contains(&group.name));
        let described = queries::describe_listed(&mut self.cluster, stalled).await;
        for stall in stalls {
            let Some(group) = described.get(stall.group_id.as_str()) else { continue };
            let partition = (stall.topic.clone(), stall.partition);
            let member = group.members.iter().find(|it| it.partitions.contains(&partition));
            let is_rebalancing = !["Stable", "Empty", NOT_READY].contains(&group.state.as_str());
            if member.is_some() || is_rebalancing {
                let member = member.map(queries::Member::show);
                // A stable group's earlier rebalances say nothing about this stall.
                let age_max = if is_rebalancing { Duration::MAX } else { stall.duration };
                let rebalances = match self.facts.stuck_groups.len() < CLIENT_FINDINGS_MAX {
                    true => self.last_rebalances(&stall.group_id, age_max).await,
                    false => Vec::new(), // the later ones are only counted
                };
                let is_share_group = group.kind == crate::group::share::SHARE;
                let mut lacks_commit = false;
                if !is_share_group && self.facts.stuck_groups.len() < CLIENT_FINDINGS_MAX {
                    let committed = queries::committed(&mut self.cluster, &stall.group_id).await;
                    lacks_commit = committed.is_ok_and(|it| !it.contains_key(&partition));
                }
                let stuck = StuckGroup { stall, member, is_share_group, lacks_commit, rebalances };
                self.facts.stuck_groups.push(stuck);
            }
        }
    }

    /// Describes a group's last few rebalances. The finding that quotes them is valid without them.
    async fn last_rebalances(&mut self, group_id: &str, age_max: Duration) -> Vec<String> {
        const DESCRIBED_MAX: usize = 3;
        let Ok(Some(report)) = running_reset::last_reset(&mut self.cluster, group_id).await else {
            return Vec::new();
        };
        let age_max_ms = i64::try_from(age_max.as_millis()).unwrap_or(i64::MAX);
        let since_ms = Utc::now().timestamp_millis().saturating_sub(age_max_ms);
        let recent = report.rebalances.iter().filter(|rebalance| rebalance.time_ms >= since_ms);
        recent.take(DESCRIBED_MAX).map(rebalances::describe).collect()
    }

    async fn unready_groups(&mut self, groups: &[ListedGroupInfo]) {
        let running = groups.iter().filter(|it| it.kind == STREAMS && it.state != "Empty");
        let running = Vec::from_iter(running);
        let described = streams::describe_all(&mut self.cluster, &running).await;
        for (listed, described) in running.into_iter().zip(described) {
            if let Some(reason) = described.iter().flatten().find_map(streams::shutdown_reason) {
                self.facts.stopping_groups.insert(listed.name.clone(), reason);
                continue;
            }
            let reason = match &described {
                Ok(group) => group.as_ref().and_then(streams::not_ready_reason),
                Err(_) => (listed.state == NOT_READY).then_some("it is not ready"),
            };
            self.facts.unready_groups.extend(reason.map(|it| (listed.name.clone(), it.to_owned())));
        }
    }

    async fn groups(&mut self) -> Result<Vec<GroupRow>, Failure> {
        let Listing { groups, gaps } = queries::list(&mut self.cluster).await?;
        if !gaps.is_empty() && !self.cluster.is_operator() {
            let gaps = Failure::new(Exit::Unavailable, gaps.join("; "));
            self.or_default::<()>("groups of some nodes", Err(gaps));
        }
        self.stuck_groups(&groups).await;
        self.unready_groups(&groups).await;
        let mut groups = list::rows(&mut self.cluster, &groups).await?;
        list::sort_by_lag(&mut groups);
        Ok(groups)
    }
}

/// Sums up a broker's replicas of these topics.
fn storage_of(dirs: BrokerLogDirs, topics: &BTreeSet<&str>) -> Storage {
    let loss = LossReport::from_tagged_fields(&dirs.tagged_fields);
    let mut storage = Storage { disk: dirs.disk, topics: BTreeMap::new(), loss };
    for ((topic, _), bytes) in dirs.replicas {
        if topics.contains(topic.as_str()) {
            let size = storage.topics.entry(topic).or_default();
            size.bytes = size.bytes.saturating_add(bytes);
            size.largest_replica_bytes = size.largest_replica_bytes.max(bytes);
        }
    }
    storage
}
