//! Turns the facts about a cluster into findings, each with its remedy, causes before symptoms.
//!
//! Architecture invariant: pure. No request, clock or output.

mod disk_limits;
pub(crate) mod full_disks;
mod mirrors;
pub(crate) mod nodes;
pub(crate) mod partitions;
pub(super) mod racks;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Serialize, Serializer};
use tidelog_protocol::extensions::{
    lost_records::LossReport,
    mirror::MirrorReport,
    node_report::StalledGroup,
    problem_kinds::{self, ProblemKind as Kind},
};

use super::{blocking_transactions::BlockingTransaction, size_limits::ReplicaLimit};
use crate::{
    advice,
    advice::{Advice, ConnectionFlags, SuggestedCommand, suggest},
    cluster_facts::{ClusterFacts, topic_configs::TopicConfig},
    group::streams::SHUTDOWN_REMEDY,
    log_dirs::DiskSpace,
    text::count,
    transaction::show_age,
};

/// The time without a commit from which a stalled group is a problem. A consumer may take that long
/// for one poll: it is the default of `max.poll.interval.ms`.
const GROUP_STALL_MAX: Duration = Duration::from_mins(5);
/// The maximum number of stalled groups, and of blocking transactions, that get a finding each.
pub(super) const CLIENT_FINDINGS_MAX: usize = 5;
/// The maximum number of topics in one suggested command.
const COMMAND_TOPICS_MAX: usize = 20;

/// Everything that the diagnosis depends on.
#[derive(Debug, Default)]
pub struct StatusFacts {
    pub cluster: ClusterFacts,
    /// The storage of the brokers that describe their log directories, by id.
    pub storage: BTreeMap<i32, Storage>,
    /// The settings of the topics that lack in-sync replicas, crowd a rack or fill a disk.
    pub configs: BTreeMap<String, TopicConfig>,
    /// The known limits on the size of each topic's replicas.
    pub size_limits: BTreeMap<String, ReplicaLimit>,
    /// The nodes that the controller is removing.
    pub leaving: BTreeSet<i32>,
    /// The other nodes that get no new replicas.
    pub cordoned: BTreeSet<i32>,
    /// Whether a throttle limits the reassignments. Queried only if one of them has stalled.
    pub is_throttled: bool,
    /// Whether a rate of Kafka's replication throttle is set. Queried only if a topic that lacks
    /// in-sync replicas lists throttled ones.
    pub has_replication_throttle: bool,
    /// How long a group, a reassignment or a mirror may make no progress.
    pub stalled_after: Duration,
    /// The groups that have stalled for that long, longest first.
    pub stuck_groups: Vec<StuckGroup>,
    /// The Streams groups whose members get no tasks, each with the reason.
    pub unready_groups: BTreeMap<String, String>,
    /// The Streams groups with a request to shut down, each with its description.
    pub stopping_groups: BTreeMap<String, String>,
    pub blocking_transactions: Vec<BlockingTransaction>,
    pub mirrors: Vec<MirrorReport>,
    /// The problems on the admin pages of a node that sends no report.
    pub admin_problems: Vec<String>,
    /// The checks that failed, each with its error.
    pub failed_checks: Vec<String>,
}

/// A broker's disk.
#[derive(Debug, Default)]
pub struct Storage {
    pub disk: Option<DiskSpace>,
    /// The size of the largest replica and of all replicas of each topic that is not internal.
    pub topics: BTreeMap<String, TopicSize>,
    pub loss: LossReport,
}

#[derive(Debug, Default, Clone, Copy)]
pub struct TopicSize {
    pub largest_replica_bytes: u64,
    pub bytes: u64,
}

/// A stalled group whose partition is still assigned to it.
#[derive(Debug)]
pub struct StuckGroup {
    pub stall: StalledGroup,
    /// The member that has the partition, or `None` during a rebalance.
    pub member: Option<String>,
    /// A share group can't be reset while it runs.
    pub is_share_group: bool,
    /// Without a commit in the partition, the record that blocks the member may be an earlier one.
    pub lacks_commit: bool,
    /// Descriptions of the rebalances that may explain the stall, the newest first.
    pub rebalances: Vec<String>,
}

/// Something that is wrong or at risk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Its row's name is stable for programs, such as `node_down`.
    #[serde(serialize_with = "kind_name")]
    pub kind: Kind,
    pub severity: Severity,
    /// What is wrong. It may have names that clients chose.
    pub text: String,
    /// What to do about it.
    pub remedy: Advice,
    /// The command that does it.
    pub command: Option<SuggestedCommand>,
    /// The node whose own state it describes.
    pub node: Option<i32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(into = "&str")]
pub enum Severity {
    /// The cluster is not healthy.
    Problem,
    /// A risk, or something that may be intended. It doesn't change the exit code.
    Warning,
}

impl From<Severity> for &str {
    fn from(severity: Severity) -> Self {
        match severity {
            Severity::Problem => "problem",
            Severity::Warning => "warning",
        }
    }
}

fn kind_name<S: Serializer>(kind: &Kind, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(kind.row().name)
}

/// Returns the problems and then the warnings.
pub fn diagnose(facts: &StatusFacts) -> Vec<Finding> {
    let mut findings = nodes::findings(facts);
    findings.extend(racks::findings(facts));
    findings.extend(partitions::findings(facts));
    findings.extend(mirrors::findings(facts));
    findings.extend(disk_limits::finding(facts));
    let mut transactions =
        Vec::from_iter(facts.blocking_transactions.iter().map(BlockingTransaction::to_finding));
    if findings.iter().any(|finding| finding.kind == Kind::DiskFull) {
        for finding in &mut transactions {
            let first = "no transaction ends on a full disk, so make room. Then ";
            finding.remedy = advice![first, finding.remedy.clone()];
        }
    }
    findings.extend(abbreviated(transactions, "more blocking transaction"));
    let groups = facts.stuck_groups.iter().map(stuck_group);
    findings.extend(abbreviated(groups.collect(), "more stuck group"));
    let groups = facts.unready_groups.iter().map(|(name, reason)| unready_group(name, reason));
    findings.extend(abbreviated(groups.collect(), "more waiting Streams group"));
    let groups = facts.stopping_groups.iter().map(|(name, reason)| {
        let text = format!("Streams group {name} is shutting down: {reason}");
        Finding::new(Kind::GroupShuttingDown, text, SHUTDOWN_REMEDY)
    });
    findings.extend(abbreviated(groups.collect(), "more stopping Streams group"));
    findings.extend(facts.failed_checks.iter().map(|error| {
        Finding::new(Kind::CheckFailed, error, "solve any problem above, and check again")
    }));
    findings.sort_by_key(|finding| finding.severity);
    findings
}

/// Returns the command that gives these topics `needed` replicas, or the usual three if it can.
pub fn more_replicas_command(
    topics: BTreeSet<&str>,
    needed: usize,
    nodes: usize,
) -> SuggestedCommand {
    let replicas = needed.max(nodes.min(3));
    let topics = Vec::from_iter(topics.into_iter().take(COMMAND_TOPICS_MAX));
    alter_command(&topics, &format!("--replicas {replicas}"))
}

/// Suggests `topic alter`. `flags` must need no quoting.
pub fn alter_command(topics: &[&str], flags: &str) -> SuggestedCommand {
    topics.iter().fold(suggest("topic alter"), |command, topic| command.operand(topic)).words(flags)
}

impl Finding {
    /// Creates a finding with the severity of its kind.
    pub fn new(kind: Kind, text: impl Into<String>, remedy: impl Into<Advice>) -> Finding {
        let severity = match kind.row().severity {
            problem_kinds::Severity::Unready | problem_kinds::Severity::Problem => {
                Severity::Problem
            }
            problem_kinds::Severity::Warning => Severity::Warning,
        };
        Finding {
            kind,
            severity,
            text: text.into(),
            remedy: remedy.into(),
            command: None,
            node: None,
        }
    }

    /// Creates a finding of a kind whose row has its remedy.
    pub fn with_usual_remedy(kind: Kind, text: impl Into<String>) -> Finding {
        Finding::new(kind, text, usual_remedy(kind))
    }

    /// Returns its name for programs, such as `node_down`.
    pub fn name(&self) -> &'static str {
        self.kind.row().name
    }

    /// Makes this finding a warning if `condition` holds.
    pub fn warning_if(self, condition: bool) -> Finding {
        if condition { Finding { severity: Severity::Warning, ..self } } else { self }
    }

    pub fn with_command(self, command: impl Into<Option<SuggestedCommand>>) -> Finding {
        Finding { command: command.into(), ..self }
    }

    /// Makes its commands reach the cluster.
    pub fn with_flags(self, flags: &ConnectionFlags) -> Finding {
        let command = self.command.map(|command| command.with_flags(flags));
        let text = match self.kind {
            // These have only names that clients chose. The others may quote a node's advice.
            Kind::GroupStuck
            | Kind::GroupNotReady
            | Kind::GroupShuttingDown
            | Kind::TransactionBlocks => self.text,
            _ => Advice::of_node(&self.text).with_flags(flags).to_string(),
        };
        Finding { text, remedy: self.remedy.with_flags(flags), command, ..self }
    }
}

fn usual_remedy(kind: Kind) -> Advice {
    Advice::of_node(kind.row().remedy.unwrap_or_default())
}

/// Keeps the first few findings, problems first, and counts the rest in one more.
fn abbreviated(mut findings: Vec<Finding>, more: &str) -> Vec<Finding> {
    findings.sort_by_key(|finding| finding.severity);
    let rest = findings.split_off(findings.len().min(CLIENT_FINDINGS_MAX));
    findings.extend(rest.first().map(|first| Finding {
        severity: first.severity,
        ..Finding::new(first.kind, count(rest.len() as u64, more), "apply the same fix as above")
    }));
    findings
}

fn unready_group(name: &str, reason: &str) -> Finding {
    let text = format!("Streams group {name} gets no tasks: {reason}");
    let remedy = "correct these topics, or the application's rights or settings";
    Finding::new(Kind::GroupNotReady, text, remedy)
        .with_command(suggest("group describe").operand(name))
}

fn stuck_group(stuck: &StuckGroup) -> Finding {
    let StuckGroup { stall, member, is_share_group, lacks_commit, rebalances } = stuck;
    let StalledGroup { group_id, topic, partition, offset, duration } = stall;
    let (offset, duration_text) = (offset.0, show_age(*duration));
    let at = if *lacks_commit { "at or before" } else { "at" };
    let mut text = format!(
        "group {group_id} is stuck {at} offset {offset} of {topic}-{partition}: it has members and \
         unread records, but has committed nothing there for {duration_text}"
    );
    if !rebalances.is_empty() {
        text += &format!(". Its last rebalances: {}", rebalances.join("; "));
    }
    let finding = match member {
        None => Finding::new(
            Kind::GroupStuck,
            text,
            "the group is rebalancing: find the member that keeps joining or leaving, and restart \
             it",
        )
        .with_command(suggest("group describe").operand(group_id)),
        Some(member) if *is_share_group || *lacks_commit => Finding::new(
            Kind::GroupStuck,
            text,
            format!("read the logs of its consumers, such as {member}, and restart the stuck ones"),
        )
        .with_command(suggest("group describe").operand(group_id)),
        Some(member) => Finding::new(
            Kind::GroupStuck,
            text,
            format!(
                "read the log of its consumer {member}, and restart that consumer. If it always \
                 fails on this record, skip the record"
            ),
        )
        .with_command(
            suggest("group reset")
                .words(format!("--topic={topic} --partition={partition} --skip={offset} --running"))
                .operand(group_id),
        ),
    };
    finding.warning_if(*duration < GROUP_STALL_MAX)
}

#[cfg(test)]
mod tests;
