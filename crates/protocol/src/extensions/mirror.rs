//! The requests and responses of `tidelog mirror`, sent as JSON in a tagged field of
//! DescribeCluster.

use std::{collections::BTreeMap, fmt};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::tags::DescribeClusterTag;

/// The tag of both the request and the response.
pub const TAG: i32 = DescribeClusterTag::Mirror as i32;
/// The tag of an empty field of OffsetFetch. It also requests the log starts of the partitions that
/// a group has found empty.
pub const GROUP_STARTS_TAG: i32 = 10_000;
/// In a message, opens a command in backticks that must not get the flags for this cluster.
pub const AT_SOURCE: &str = "at the source with `";
/// The start of each [`way_back_group`].
pub const WAY_BACK_GROUP_PREFIX: &str = "tidelog-way-back-";

/// An operator's request. `Describe` needs Describe on the cluster, and the others need Alter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MirrorRequest {
    /// Creates a mirror, and fills [`MirrorResponse::preview`]. It may be repeated.
    Create {
        /// The new mirror.
        definition: MirrorDefinition,
        /// Whether to change nothing.
        validate_only: bool,
    },
    /// Replaces a mirror's definition, and fills [`MirrorResponse::preview`].
    Alter {
        /// The new definition.
        definition: MirrorDefinition,
        /// Whether to change nothing.
        validate_only: bool,
    },
    /// Fills [`MirrorResponse::mirrors`].
    Describe {
        /// The mirror, or `None` for all.
        name: Option<String>,
        /// Whether to fill [`TopicReport::partitions`] and [`MirrorReport::groups`].
        with_partitions: bool,
    },
    /// Begins a promotion if the source allows it, and fills [`MirrorResponse::promotion`]. It may
    /// be repeated.
    Promote {
        /// The mirror.
        name: String,
        /// A pattern for the topics. `None` promotes all, and the mirror then copies no new ones.
        topics: Option<String>,
        /// Whether to promote without consulting the source.
        force: bool,
        /// Whether a group that has committed in both clusters keeps its offsets here.
        #[serde(default)]
        keep_own_offsets: bool,
        /// Whether to change nothing.
        validate_only: bool,
    },
    /// Fills [`MirrorResponse::verification`]. The comparison ends unless the request is repeated
    /// every few seconds.
    Verify {
        /// The mirror.
        name: String,
        /// A random id. The first request with it starts the comparison.
        run: u64,
    },
    /// Like [`MirrorRequest::Verify`], for some of the topics.
    VerifyTopics {
        /// The mirror.
        name: String,
        /// A random id.
        run: u64,
        /// A pattern for the topics.
        topics: String,
    },
    /// Deletes a mirror whose topics are all promoted or deleted.
    Delete {
        /// The mirror.
        name: String,
        /// Whether to change nothing.
        validate_only: bool,
    },
    /// Reports the state of `tidelog mirror copy-back`, about once a second. The command writes
    /// nothing to the source before the active controller has accepted its first report.
    ReportWayBack {
        /// The mirror.
        name: String,
        /// The state.
        report: WayBackReport,
    },
    /// Fills [`MirrorResponse::way_back_topics`].
    ListWayBack {
        /// The mirror.
        name: String,
        /// A pattern that selects some of the topics.
        topics: Option<String>,
    },
    /// Ends the way back of topics whose clients return to the source, by extending the mirror's
    /// [`MirrorDefinition::exclude`]. It may be repeated.
    EndWayBack {
        /// The mirror.
        name: String,
        /// A pattern for the topics. `None` selects all that promotions have given to this cluster.
        topics: Option<String>,
    },
}

/// What a mirror copies.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MirrorDefinition {
    /// The name of the mirror, and of its file in `mirror.sources.dir`.
    pub name: String,
    /// A regular expression that a topic's whole name must match.
    pub pattern: String,
    /// A regular expression for the topics that are not copied, although they match `pattern`.
    #[serde(default)]
    pub exclude: Option<String>,
    /// Whether ACLs and quotas are copied. The last promotion ends that.
    pub copies_acls: bool,
    /// Topic settings that replace the source's.
    pub configs: BTreeMap<String, String>,
}

/// The response to a [`MirrorRequest`]. Each request fills only its own field.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MirrorResponse {
    /// The mirrors, by name.
    pub mirrors: Vec<MirrorReport>,
    /// What a new mirror copies.
    pub preview: Option<CreatePreview>,
    /// The state of a promotion.
    pub promotion: Option<Promotion>,
    /// The state of a comparison.
    pub verification: Option<Verification>,
    /// What `tidelog mirror copy-back` copies.
    pub way_back_topics: Option<WayBackTopics>,
}

/// The topics that the way back copies: the mirror's promoted ones, and this cluster's own ones
/// that the mirror's patterns select.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WayBackTopics {
    /// The source's cluster id.
    pub source_cluster_id: String,
    /// The mirror's [`MirrorDefinition::exclude`].
    pub exclude: Option<String>,
    /// The cut-over offsets of each topic's partitions that came from the source.
    pub topics: BTreeMap<String, Vec<i64>>,
    /// The mirror's topics that will join them once they are promoted.
    pub unpromoted: Vec<String>,
}

/// What a new mirror will copy.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CreatePreview {
    /// The source's cluster id.
    pub source_cluster_id: String,
    /// The matching topics that the mirror's user may describe, with their partition counts.
    pub topics: BTreeMap<String, usize>,
    /// The groups that have offsets in those topics.
    pub groups: Vec<String>,
    /// The number of ACLs to copy.
    pub acls: usize,
    /// The number of quotas to copy.
    pub quotas: usize,
    /// One sentence for each thing that won't arrive.
    pub warnings: Vec<String>,
}

/// The state of one mirror.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MirrorReport {
    /// What it copies.
    pub definition: MirrorDefinition,
    /// The source's cluster id.
    pub source_cluster_id: String,
    /// Whether all of it was promoted, so that it only watches the source for late writes.
    pub is_promoted: bool,
    /// The sum of its topics' lags.
    pub lag_records: u64,
    /// The longest of its topics' lags.
    pub lag_ms: u64,
    /// The age of the copied group offsets. `None` before the first round.
    pub round_age_ms: Option<u64>,
    /// The reason why the current round is not complete yet.
    pub round_waits_for: Option<String>,
    /// What an operator should look at. Only the first few of each kind are listed.
    pub problems: Vec<MirrorProblem>,
    /// What differs from the source or is not copied, without stopping the mirror.
    pub differences: Vec<Difference>,
    /// Its topics, by name.
    pub topics: Vec<TopicReport>,
    /// The number of groups that have offsets in the topics that it copies.
    pub group_count: usize,
    /// Always true: the controller compares those groups with the source's. A key of `-o json`.
    pub compares_groups: bool,
    /// The age of the last comparison of those groups with the source's, if there is one.
    pub groups_age_ms: Option<u64>,
    /// That comparison, by group and topic, if it was requested.
    pub groups: Vec<GroupReport>,
    /// Set once `tidelog mirror copy-back` has run for this mirror.
    pub way_back: Option<WayBack>,
}

/// What the active controller knows about `tidelog mirror copy-back`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WayBack {
    /// The last report, unless this controller has received none.
    pub report: Option<WayBackReport>,
    /// The time since that report, or else since this node became the active controller.
    pub report_age_ms: u64,
    /// Whether the way back has any topic: see [`WayBackTopics`].
    pub needs_copier: bool,
}

/// How far `tidelog mirror copy-back` has copied this cluster's records to the mirror's source.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WayBackReport {
    /// The mirror's [`MirrorDefinition::exclude`] that the command follows.
    pub exclude: Option<String>,
    /// The number of topics that it copies.
    pub topics: usize,
    /// The number of offsets that the source lacks.
    pub lag_records: u64,
    /// The age of the newest state of this cluster of which the source has every record.
    pub lag_ms: u64,
    /// The age of the group offsets that the source has.
    pub round_age_ms: u64,
    /// The time since the source last had no other client's records in each partition, unless some
    /// partition is not checked yet.
    pub checked_age_ms: Option<u64>,
    /// The reason why newer group offsets wait.
    pub round_waits_for: Option<String>,
    /// The first few problems. A `Stopped` partition differs at the source. What is `Failing` has
    /// been refused, or has failed for a while, and is retried.
    pub problems: Vec<MirrorProblem>,
    /// The topic settings with which the source would keep less than this cluster.
    pub differences: Vec<Difference>,
}

/// One way in which a copy differs from its source.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Difference {
    /// What differs.
    pub text: String,
    /// The first few topics, groups or ACLs that it concerns.
    pub names: Vec<String>,
    /// The number of all of them.
    pub count: usize,
    /// Whether they are topics.
    pub are_topics: bool,
}

/// A group's offsets in one topic of a mirror.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupReport {
    /// The group id.
    pub group: String,
    /// The topic's name.
    pub topic: String,
    /// The most serious state of its partitions.
    pub state: GroupState,
    /// Whether members of the group read the topic at the source.
    pub is_running: bool,
    /// The offsets of a partition in that state, unless they are equal.
    pub detail: Option<String>,
}

/// How a group's offset relates to the source's, from the least to the most serious.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GroupState {
    /// It is the source's.
    Equal,
    /// The group has continued here, and not at the source.
    Moved,
    /// The source's offset has yet to be copied.
    Behind,
    /// The source doesn't say whether it still has the group.
    Unknown,
    /// The group has continued in both clusters, or the source's offset can't be stored.
    Conflict,
}

/// One problem of a mirror.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorProblem {
    /// The kind, which determines the remedy.
    pub kind: MirrorProblemKind,
    /// The topic, unless the problem concerns the whole mirror.
    pub topic: Option<String>,
    /// What is wrong and where. It may quote the source, and end with the remedy.
    pub detail: String,
    /// The detail without the remedy.
    pub cause: String,
    /// What the operator should do, if the node knows it.
    pub remedy: Option<String>,
    /// Whether the list of recorded losses has this problem too.
    pub is_recorded_loss: bool,
}

impl MirrorProblem {
    /// Creates a problem without a remedy.
    #[must_use]
    pub fn new(kind: MirrorProblemKind, topic: Option<&str>, cause: String) -> MirrorProblem {
        MirrorProblem {
            kind,
            topic: topic.map(str::to_owned),
            detail: cause.clone(),
            cause,
            remedy: None,
            is_recorded_loss: false,
        }
    }

    /// Adds the remedy, if there is one.
    #[must_use]
    pub fn with_remedy<'a>(mut self, remedy: impl Into<Option<&'a str>>) -> MirrorProblem {
        if let Some(remedy) = remedy.into() {
            self.detail.extend(["; ", remedy]);
            self.remedy = Some(remedy.to_owned());
        }
        self
    }
}

/// The kinds of [`MirrorProblem`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MirrorProblemKind {
    /// A partition is no longer copied.
    Stopped,
    /// A topic is missing at the source, or can't be created here.
    Missing,
    /// A partition may lack tombstones or markers. A planned promotion needs `verify` first.
    Unverified,
    /// The source has records beyond a cut-over offset, or commits from after the promotion.
    SourceWritten,
    /// Reading the source or storing its data fails, and is retried. A kind that only a later
    /// release knows counts as this one.
    #[serde(other)]
    Failing,
}

/// The state of one topic of a mirror.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TopicReport {
    /// The topic's name.
    pub name: String,
    /// Its state.
    pub state: TopicState,
    /// Its number of partitions.
    pub partition_count: i32,
    /// The number of offsets that are not copied yet.
    pub lag_records: u64,
    /// The time since the source last had no records that are still missing here.
    pub lag_ms: u64,
    /// Its partitions in order, if they were requested.
    pub partitions: Vec<PartitionReport>,
}

/// The states of a mirror's topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopicState {
    /// Records are being copied.
    #[default]
    Copying,
    /// Like `Copying`, but a partition needs `verify`.
    Unverified,
    /// At least one partition has stopped.
    Stopped,
    /// Some partitions have no cut-over offset yet.
    Promoting,
    /// Clients can write to it.
    Promoted,
}

/// The state of one partition of a mirror.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PartitionReport {
    /// The partition's index.
    pub partition: i32,
    /// The log end offset here. `None` after the promotion, or if no leader responds.
    pub end_offset: Option<i64>,
    /// The source's high watermark, as last seen.
    pub source_end_offset: Option<i64>,
    /// The offset of the first own record, after the promotion.
    pub cut_over_offset: Option<i64>,
    /// The number of open transactions, which a promotion would abort.
    pub open_transactions: u32,
    /// What is wrong with it.
    pub problem: Option<String>,
}

/// The state of a promotion.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Promotion {
    /// The selected topics, including those that are promoted already.
    pub topics: Vec<String>,
    /// The reason why nothing was promoted yet. If it is `None` and the request was not only
    /// validated, the promotion finishes by itself.
    pub waits_for: Option<String>,
    /// The groups that have moved here early, and keep their own offsets.
    pub moved_groups: Vec<String>,
    /// The groups that have offsets in the selected topics.
    pub groups: Vec<String>,
}

/// The state of a comparison with the source.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Verification {
    /// The selected topics.
    pub topics: Vec<String>,
    /// The number of their partitions.
    pub partitions: usize,
    /// The number of partitions that are equal.
    pub equal: usize,
    /// One sentence for each partition that differs, and for each topic or write that may be only
    /// at the source after a promotion.
    pub differences: Vec<String>,
    /// Always true: the controller looks for those. A key of `-o json`.
    pub checks_late_writes: bool,
    /// One sentence for each partition or node that could not be compared.
    pub failures: Vec<String>,
    /// The bytes that were read from the source.
    pub bytes: u64,
    /// Whether the result is final.
    pub is_finished: bool,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Difference { text, names, count, .. } = self;
        match (names.join(", "), count.saturating_sub(names.len())) {
            (names, _) if names.is_empty() => write!(f, "{text}"),
            (names, 0) => write!(f, "{text}: {names}"),
            (names, more) => write!(f, "{text}: {names}, and {more} more"),
        }
    }
}

impl WayBack {
    /// The time without a report after which the copier counts as not running.
    pub const REPORT_AGE_MAX_MS: u64 = 30_000;

    /// Returns the last report, unless the copier has stopped since.
    #[must_use]
    pub fn current_report(&self) -> Option<&WayBackReport> {
        self.report.as_ref().filter(|_| self.report_age_ms < Self::REPORT_AGE_MAX_MS)
    }

    /// Returns the copier's problems, or the problem that it doesn't run.
    #[must_use]
    pub fn problems(&self, mirror: &str) -> Vec<MirrorProblem> {
        if let Some(report) = self.current_report() {
            return report.problems.clone();
        }
        if !self.needs_copier || self.report_age_ms < Self::REPORT_AGE_MAX_MS {
            return Vec::new();
        }
        let cause = format!(
            "its copier has sent no report for {} s, so the source may lack this cluster's new \
             records",
            self.report_age_ms / 1000
        );
        let remedy = format!(
            "run `tidelog mirror copy-back {mirror}`, or delete the mirror if you need no way back"
        );
        let problem = MirrorProblem::new(MirrorProblemKind::Failing, None, cause);
        vec![problem.with_remedy(remedy.as_str())]
    }
}

impl MirrorProblemKind {
    /// All kinds, with their labels in metrics.
    pub const LABELS: [(MirrorProblemKind, &str); 5] = [
        (MirrorProblemKind::Stopped, "stopped"),
        (MirrorProblemKind::Missing, "missing"),
        (MirrorProblemKind::Unverified, "unverified"),
        (MirrorProblemKind::SourceWritten, "source_written"),
        (MirrorProblemKind::Failing, "failing"),
    ];
}

/// Returns the group as which `tidelog mirror copy-back` reads this cluster. Its offsets are those
/// up to which the source is known to have the same records.
#[must_use]
pub fn way_back_group(mirror: &str) -> String {
    format!("{WAY_BACK_GROUP_PREFIX}{mirror}")
}

/// Returns whether this is any mirror's [`way_back_group`]. Such a group is no consumer: the way
/// back reports its own lag, and nothing may reset its offsets.
#[must_use]
pub fn is_way_back_group(group: &str) -> bool {
    group.starts_with(WAY_BACK_GROUP_PREFIX)
}

/// Encodes a request or a response.
#[must_use]
pub fn encode(message: &impl Serialize) -> Bytes {
    serde_json::to_vec(message).expect("a mirror message must serialize to JSON").into()
}

/// Decodes a request or a response. Returns `None` if this release doesn't know it.
#[must_use]
pub fn decode<T: DeserializeOwned>(json: &[u8]) -> Option<T> {
    serde_json::from_slice(json).ok()
}
