//! A node's report on its own health, sent as a tagged field of its DescribeCluster response.
//!
//! So `tidelog status` can check every node with the address and the login of a client. A node
//! sends the report only on request, and only to a client that may describe the cluster. Other
//! brokers skip the unknown tag.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use tidelog_types::{BrokerId, LeaderEpoch, Offset};

use super::{
    disk_users::DiskUser,
    mirror::{decode, encode},
    problem_facts::ProblemFacts,
    problem_kinds::{ProblemKind, ReportList},
    tags::DescribeClusterTag,
};
use crate::{
    error::Malformed,
    primitive_types::{Reader, Writer as _},
};

/// The tag of both the request's and the response's field.
const TAG: i32 = DescribeClusterTag::NodeReport as i32;
/// The response's field with the [`ProblemFacts`] of all problems in order, as a JSON list.
const FACTS_TAG: i32 = DescribeClusterTag::ProblemFacts as i32;
/// The response's field with the problems of [`ReportList::Skippable`].
const WARNINGS_TAG: i32 = DescribeClusterTag::Warnings as i32;
/// The response's field with the [`DiskUser`]s, as a JSON list.
const DISK_USERS_TAG: i32 = DescribeClusterTag::DiskUsers as i32;

/// What a node knows about itself and Kafka's protocol has no field for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeReport {
    /// The reporting node.
    pub node_id: BrokerId,
    /// The version of its build.
    pub version: String,
    /// The absolute path of its data directory.
    pub data_dir: String,
    /// Its clock, in milliseconds since 1970.
    pub wall_ms: i64,
    /// Whether it knows a leader of the metadata log.
    pub has_metadata_leader: bool,
    /// The voters in its metadata log. Without a leader, DescribeQuorum doesn't list them.
    pub voters: Vec<BrokerId>,
    /// Its problems, causes before symptoms.
    pub problems: Vec<NodeProblem>,
    /// `None` if it has no TLS between nodes.
    pub peer_tls: Option<PeerTlsState>,
    /// The groups that it coordinates and that have committed nothing for the longest time.
    pub stalled_groups: Vec<StalledGroup>,
    /// How long it has fetched no records for any replica that a reassignment is adding to it.
    /// `None` if all such replicas are in sync.
    pub reassignment_idle: Option<Duration>,
    /// Its replicas of the partitions that have no leader.
    pub offline_logs: Vec<OfflineLog>,
    /// Whether it checks ACLs.
    pub has_authorizer: bool,
    /// Whether the cluster uses a store in this node's data directory.
    pub is_store_on_data_disk: bool,
    /// `None` while backups are off.
    pub backups: Option<BackupStatus>,
    /// The topics whose restored records are spared from `retention.ms`, each with the time until
    /// which they are, in milliseconds since 1970.
    pub spared_topics: Vec<(String, i64)>,
    /// Its defaults for the topic settings that delete records, by broker key.
    pub deletion_defaults: Vec<(String, String)>,
    /// Its largest topics, if its disk is almost full.
    pub disk_users: Vec<DiskUser>,
}

/// The state of a cluster's backups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupStatus {
    /// How much the last complete restore point lacks, in whole seconds. `None` before the first.
    pub age: Option<Duration>,
    /// `backup.retention.ms`, in whole seconds.
    pub retention: Duration,
}

/// One problem of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeProblem {
    /// The kind, which determines the remedy.
    pub kind: ProblemKind,
    /// The node's own description, for people.
    pub detail: String,
    /// What else the remedy depends on.
    pub facts: ProblemFacts,
}

/// How nodes authenticate each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerAuthentication {
    /// By their certificates.
    MutualTls = 1,
    /// By a password, inside TLS.
    LoginWithTls = 2,
    /// By a password, without encryption.
    Login = 3,
}

/// How far a node's connections to the other nodes are secured.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerTlsState {
    /// What the node requires of other nodes; `None` while it allows plaintext.
    pub required: Option<PeerAuthentication>,
    /// The nodes with which it has plaintext connections.
    pub plaintext_peers: Vec<BrokerId>,
}

/// A group that has members and unread records in a partition, but commits no new offset there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StalledGroup {
    /// The group id.
    pub group_id: String,
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub partition: i32,
    /// The offset of the first unread record.
    pub offset: Offset,
    /// How long the coordinator has observed this, in whole seconds.
    pub duration: Duration,
}

/// One replica's log of a partition that has no leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OfflineLog {
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub partition: i32,
    /// The offset after the last synced record.
    pub log_end_offset: Offset,
    /// The leader epoch of the last batch, or [`LeaderEpoch::NONE`] for an empty log.
    pub last_epoch: LeaderEpoch,
    /// Whether some records are unreadable.
    pub is_damaged: bool,
    /// Whether records may be missing undetectably.
    pub is_suspect: bool,
}

impl NodeReport {
    /// Returns the tagged fields with which a DescribeCluster request asks for the report.
    #[must_use]
    pub fn request_fields() -> BTreeMap<i32, Bytes> {
        BTreeMap::from([(TAG, Bytes::new())])
    }

    /// Returns whether a request with these tagged fields asks for the report.
    #[must_use]
    pub fn is_requested(fields: &BTreeMap<i32, Bytes>) -> bool {
        fields.contains_key(&TAG)
    }

    /// Encodes the report as a response's tagged fields.
    #[must_use]
    pub fn to_tagged_fields(&self) -> BTreeMap<i32, Bytes> {
        let mut out = Vec::new();
        out.put_int32(self.node_id.0);
        out.put_string(true, Some(&self.version));
        out.put_string(true, Some(&self.data_dir));
        out.put_int64(self.wall_ms);
        out.push(self.has_metadata_leader.into());
        put_list(&mut out, &self.voters, |out, id| out.put_int32(id.0));
        let (warnings, problems): (Vec<_>, Vec<_>) = self
            .problems
            .iter()
            .cloned()
            .partition(|it| it.kind.row().list == ReportList::Skippable);
        let (notes, problems): (Vec<_>, Vec<_>) =
            problems.into_iter().partition(|it| it.kind.row().list == ReportList::Notes);
        put_list(&mut out, &problems, put_problem);
        put_list(&mut out, self.peer_tls.as_slice(), |out, tls| {
            out.push(tls.required.map_or(0, |required| required as u8));
            put_list(out, &tls.plaintext_peers, |out, id| out.put_int32(id.0));
        });
        put_list(&mut out, &self.stalled_groups, put_stalled_group);
        put_list(&mut out, self.reassignment_idle.as_slice(), put_seconds);
        put_list(&mut out, &self.offline_logs, put_offline_log);
        out.extend([self.has_authorizer, self.is_store_on_data_disk].map(u8::from));
        put_list(&mut out, self.backups.as_slice(), |out, backups| {
            put_list(out, backups.age.as_slice(), put_seconds);
            put_seconds(out, &backups.retention);
        });
        put_list(&mut out, &self.spared_topics, |out, (topic, until_ms)| {
            out.put_string(true, Some(topic));
            out.put_int64(*until_ms);
        });
        put_list(&mut out, &self.deletion_defaults, |out, (key, value)| {
            out.put_string(true, Some(key));
            out.put_string(true, Some(value));
        });
        out.push(0); // reserved
        put_list(&mut out, &notes, put_problem);
        out.push(0); // reserved
        let in_order = problems.iter().chain(&notes).chain(&warnings);
        let facts = Vec::from_iter(in_order.map(|problem| &problem.facts));
        let mut skippable = Vec::new();
        put_list(&mut skippable, &warnings, put_problem);
        BTreeMap::from([
            (TAG, out.into()),
            (FACTS_TAG, encode(&facts)),
            (WARNINGS_TAG, skippable.into()),
            (DISK_USERS_TAG, encode(&self.disk_users)),
        ])
    }

    /// Decodes the report of a response. Returns `None` unless all of its fields are readable.
    #[must_use]
    pub fn from_tagged_fields(fields: &BTreeMap<i32, Bytes>) -> Option<NodeReport> {
        let mut report = report(&mut Reader::new(fields.get(&TAG)?)).ok()?;
        let mut warnings = Reader::new(fields.get(&WARNINGS_TAG)?).list(problem).ok()?;
        let facts: Vec<ProblemFacts> = decode(fields.get(&FACTS_TAG)?)?;
        for (problem, facts) in report.problems.iter_mut().chain(&mut warnings).zip(facts) {
            problem.facts = facts;
        }
        warnings.retain(|warning| warning.kind != ProblemKind::Unknown);
        report.problems.extend(warnings);
        report.disk_users = decode(fields.get(&DISK_USERS_TAG)?)?;
        Some(report)
    }

    /// Decodes only the node's id and version, with which every report begins. Returns `None` for
    /// another product.
    #[must_use]
    pub fn sender(fields: &BTreeMap<i32, Bytes>) -> Option<(BrokerId, String)> {
        let mut reader = Reader::new(fields.get(&TAG)?);
        Some((broker_id(&mut reader).ok()?, reader.owned_text().ok()?))
    }
}

impl ProblemKind {
    /// Creates a problem of this kind.
    #[must_use]
    pub fn with_detail(self, detail: impl Into<String>) -> NodeProblem {
        NodeProblem { kind: self, detail: detail.into(), facts: ProblemFacts::default() }
    }
}

type Result<T> = std::result::Result<T, Malformed>;

fn put_list<T>(out: &mut Vec<u8>, items: &[T], put: fn(&mut Vec<u8>, &T)) {
    out.put_count(true, Some(items.len()));
    items.iter().for_each(|item| put(out, item));
}

fn put_problem(out: &mut Vec<u8>, problem: &NodeProblem) {
    out.push(problem.kind.code());
    out.put_string(true, Some(&problem.detail));
}

fn put_stalled_group(out: &mut Vec<u8>, group: &StalledGroup) {
    out.put_string(true, Some(&group.group_id));
    out.put_string(true, Some(&group.topic));
    out.put_int32(group.partition);
    out.put_int64(group.offset.0);
    put_seconds(out, &group.duration);
}

fn put_offline_log(out: &mut Vec<u8>, log: &OfflineLog) {
    out.put_string(true, Some(&log.topic));
    out.put_int32(log.partition);
    out.put_int64(log.log_end_offset.0);
    out.put_int32(log.last_epoch.0);
    out.extend([log.is_damaged, log.is_suspect].map(u8::from));
}

fn put_seconds(out: &mut Vec<u8>, duration: &Duration) {
    out.put_unsigned_varint(duration.as_secs().try_into().unwrap_or(u32::MAX));
}

fn report(reader: &mut Reader<'_>) -> Result<NodeReport> {
    let mut report = NodeReport {
        node_id: broker_id(reader)?,
        version: reader.owned_text()?,
        data_dir: reader.owned_text()?,
        wall_ms: reader.int64()?,
        has_metadata_leader: reader.int8()? != 0,
        voters: reader.list(broker_id)?,
        problems: reader.list(problem)?,
        peer_tls: reader.list(peer_tls)?.pop(),
        stalled_groups: reader.list(stalled_group)?,
        reassignment_idle: reader.list(Reader::seconds)?.pop(),
        offline_logs: reader.list(offline_log)?,
        has_authorizer: reader.int8()? != 0,
        is_store_on_data_disk: reader.int8()? != 0,
        backups: reader.list(backup_status)?.pop(),
        spared_topics: reader.list(|it| Ok((it.owned_text()?, it.int64()?)))?,
        deletion_defaults: reader.list(|it| Ok((it.owned_text()?, it.owned_text()?)))?,
        disk_users: Vec::new(),
    };
    let _reserved = reader.int8()?;
    report.problems.extend(reader.list(problem)?);
    let _reserved = reader.int8()?;
    Ok(report)
}

fn backup_status(reader: &mut Reader<'_>) -> Result<BackupStatus> {
    Ok(BackupStatus { age: reader.list(Reader::seconds)?.pop(), retention: reader.seconds()? })
}

fn broker_id(reader: &mut Reader<'_>) -> Result<BrokerId> {
    reader.int32().map(BrokerId)
}

fn problem(reader: &mut Reader<'_>) -> Result<NodeProblem> {
    let kind = ProblemKind::from_code(reader.int8()?.cast_unsigned());
    Ok(kind.with_detail(reader.owned_text()?))
}

fn peer_tls(reader: &mut Reader<'_>) -> Result<PeerTlsState> {
    let required = match reader.int8()? {
        0 => None,
        2 => Some(PeerAuthentication::LoginWithTls),
        3 => Some(PeerAuthentication::Login),
        _ => Some(PeerAuthentication::MutualTls),
    };
    Ok(PeerTlsState { required, plaintext_peers: reader.list(broker_id)? })
}

fn stalled_group(reader: &mut Reader<'_>) -> Result<StalledGroup> {
    Ok(StalledGroup {
        group_id: reader.owned_text()?,
        topic: reader.owned_text()?,
        partition: reader.int32()?,
        offset: Offset(reader.int64()?),
        duration: reader.seconds()?,
    })
}

fn offline_log(reader: &mut Reader<'_>) -> Result<OfflineLog> {
    Ok(OfflineLog {
        topic: reader.owned_text()?,
        partition: reader.int32()?,
        log_end_offset: Offset(reader.int64()?),
        last_epoch: LeaderEpoch(reader.int32()?),
        is_damaged: reader.int8()? != 0,
        is_suspect: reader.int8()? != 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_reads_back_unless_it_is_truncated() {
        let report = NodeReport {
            node_id: BrokerId(3),
            version: "1.2.3".to_owned(),
            data_dir: "/data".to_owned(),
            wall_ms: 1 << 40,
            has_authorizer: true,
            is_store_on_data_disk: true,
            backups: Some(BackupStatus {
                age: Some(Duration::from_secs(4)),
                retention: Duration::from_secs(9),
            }),
            spared_topics: vec![("s".to_owned(), 1 << 41)],
            deletion_defaults: vec![("k".to_owned(), "v".to_owned())],
            disk_users: Vec::new(),
            has_metadata_leader: true,
            voters: vec![BrokerId(1), BrokerId(3)],
            problems: ProblemKind::ALL
                .iter()
                .filter(|kind| kind.row().code.is_some() && kind.row().list == ReportList::Problems)
                .map(|kind| kind.with_detail("é"))
                .collect(),
            peer_tls: Some(PeerTlsState {
                required: Some(PeerAuthentication::Login),
                plaintext_peers: vec![BrokerId(2)],
            }),
            stalled_groups: vec![StalledGroup {
                group_id: "g".to_owned(),
                topic: "t".to_owned(),
                partition: 4,
                offset: Offset(5),
                duration: Duration::from_secs(300),
            }],
            reassignment_idle: Some(Duration::from_secs(7)),
            offline_logs: vec![OfflineLog {
                topic: "u".to_owned(),
                partition: 6,
                log_end_offset: Offset(8),
                last_epoch: LeaderEpoch(9),
                is_damaged: true,
                is_suspect: false,
            }],
        };
        let fields = report.to_tagged_fields();
        let field = &fields[&TAG];
        let with_field = |field: Bytes| {
            let mut fields = fields.clone();
            fields.insert(TAG, field);
            fields
        };
        let longer = with_field([&field[..], b"of a later release"].concat().into());
        assert_eq!(NodeReport::from_tagged_fields(&longer), Some(report.clone()));

        let mut warned = report.clone();
        warned.problems.push(ProblemKind::UnreadAtRisk.with_detail("a note"));
        warned.problems.push(ProblemKind::TokensUnverified.with_detail("a warning"));
        assert_eq!(NodeReport::from_tagged_fields(&warned.to_tagged_fields()), Some(warned));

        for length in 0..field.len() {
            let truncated = with_field(field.slice(..length));
            assert_eq!(NodeReport::from_tagged_fields(&truncated), None, "{length}");
        }
        for tag in [FACTS_TAG, WARNINGS_TAG, DISK_USERS_TAG] {
            let mut incomplete = fields.clone();
            incomplete.remove(&tag);
            assert_eq!(NodeReport::from_tagged_fields(&incomplete), None, "{tag}");
            assert_eq!(NodeReport::sender(&incomplete), Some((BrokerId(3), "1.2.3".to_owned())));
        }
    }
}
