//! A node's report on its own health, sent as a tagged field of its DescribeCluster response.
//!
//! So `tidelog status` can check every node with the address and the login of a client. A node
//! sends the report only on request, and only to a client that may describe the cluster. Other
//! brokers skip the unknown tag.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use tidelog_types::{BrokerId, LeaderEpoch, Offset, recorded_loss::LossKind};

use super::{
    mirror::{decode, encode},
    problem_facts::ProblemFacts,
    tags::DescribeClusterTag,
};
use crate::{
    error::Malformed,
    primitive_types::{Reader, Writer as _},
};

/// The tag of both the request's and the response's field. Earlier releases send fewer fields.
const TAG: i32 = DescribeClusterTag::NodeReport as i32;
/// The response's field with the [`ProblemFacts`] of all problems in order, as a JSON list.
const FACTS_TAG: i32 = DescribeClusterTag::ProblemFacts as i32;
/// The response's field with the problems that are [`NodeProblemKind::is_skippable`].
const WARNINGS_TAG: i32 = DescribeClusterTag::Warnings as i32;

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
    /// Whether it checks ACLs. `None` if its release does not report that.
    pub has_authorizer: Option<bool>,
    /// Whether the cluster uses a store in this node's data directory. This is no [`NodeProblem`],
    /// because earlier releases take every unknown kind for a sign of bad health.
    pub is_store_on_data_disk: bool,
    /// `None` while backups are off.
    pub backups: Option<BackupStatus>,
    /// The topics whose restored records are spared from `retention.ms`, each with the time until
    /// which they are, in milliseconds since 1970.
    pub spared_topics: Vec<(String, i64)>,
    /// Whether it has damaged records, and has found that no other replica has any of them.
    pub is_damage_final: bool,
    /// Its defaults for the topic settings that delete records, by broker key.
    pub deletion_defaults: Vec<(String, String)>,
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
    pub kind: NodeProblemKind,
    /// The node's own description, for people.
    pub detail: String,
    /// What else the remedy depends on.
    pub facts: ProblemFacts,
}

/// The kinds of [`NodeProblem`], with their wire codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeProblemKind {
    /// A kind that only a later release knows.
    Unknown = 0,
    /// The WAL rejects appends.
    DiskFull = 1,
    /// A sync of the metadata log is overdue.
    DiskHangs = 2,
    /// A seed belongs to another cluster.
    ForeignSeed = 3,
    /// The node's session has expired, so its metadata may be stale.
    SessionExpired = 4,
    /// Some replicas have not been in sync since the node started.
    CatchingUp = 5,
    /// A controlled shutdown has begun.
    Stopping = 6,
    /// Partitions reject requests because their logs are damaged.
    DamagedPartitions = 7,
    /// Compaction or a coordinator has skipped damaged records.
    UnreadableRecords = 8,
    /// The group coordinator is at `group.memory.max.bytes`.
    GroupMemory = 9,
    /// The transaction coordinator is at `transaction.memory.max.bytes`.
    TransactionMemory = 10,
    /// Only clients on the node's own machine can still connect.
    ConnectionLimit = 11,
    /// A changed keystore or truststore is unusable.
    CertificateReload = 12,
    /// The authorizer is in observe mode, so it refuses nothing.
    AclsNotEnforced = 13,
    /// A limit rejects new work. The detail names its setting.
    LimitReached = 14,
    /// A share group can't write to its dead-letter topic.
    DeadLettersBlocked = 15,
    /// A thread that clients depend on is blocked.
    ThreadStuck = 16,
    /// The keys that sign tokens are unknown, so every login with a token fails.
    NoTokenKeys = 17,
    /// A listener presents an expired certificate.
    CertificateExpired = 18,
    /// Clients must authenticate, but other nodes need not.
    ControllerPortOpen = 19,
    /// The node has founded a cluster, and some of its seeds have not registered yet.
    ClusterForming = 20,
    /// A follower that stays in sync keeps delaying the producers of this leader.
    SlowFollower = 21,
    /// The node stays out of the ISRs that can spare it, because its disk is slow.
    SlowDisk = 80,
    /// A node of a cluster acknowledges records before it has synced them.
    WritesNotSynced = 81,
    /// The node could not take over some groups or transactions at once yet.
    CoordinatorReplaying = 82,
    /// A partition has been due for compaction for a long time.
    CompactionBehind = 83,
    /// The volume of `wal.dir` has no room for `wal.max.bytes`.
    WalDiskTooSmall = 22,
    /// A topic is tiered or backups are on, and the node has no remote store.
    NoRemoteStore = 23,
    /// Uploads, remote reads or new replicas fail, and a retry may succeed.
    RemoteStoreFailing = 24,
    /// An object in the remote store is missing or damaged.
    RemoteLogDamaged = 25,
    /// The active controller can't claim an epoch, sweep, or copy objects after a fork.
    RemoteSweepFailing = 26,
    /// An upload has been due for a long time.
    RemoteUploadLagging = 27,
    /// The last complete restore point is too old.
    BackupsLagging = 28,
    /// A step of a restore fails.
    RestoreFailing = 29,
    /// An object of the cluster's restore points is missing or damaged.
    BackupDamaged = 30,
    /// A restore has left damaged records out.
    RestoreIncomplete = 31,
    /// The schema registry can't read its topic.
    RegistryUnavailable = 32,
    /// A mirror or another registry writes the schema registry's topic.
    RegistryReadOnly = 33,
    /// The schema registry's topic has wrong settings, unreadable records or contradictory ones.
    RegistryDamaged = 34,
    /// A promoted mirror lacks records that its source has committed.
    MirrorSourceWritten = 40,
    /// The list of recorded losses has an entry of a later release's kind.
    LossRecorded = 41,
    /// A topic has a stored setting that only another release knows.
    UnknownSetting = 42,
    /// An unclean election may have lost acknowledged records.
    RecordsLost = 43,
    /// Records were deleted before a group read them.
    DeletedUnread = 50,
    /// A group's offset lies beyond records that it has not read.
    OffsetInvalid = 51,
    /// Groups that their topics don't name have notes in the list of losses.
    IdleGroupLoss = 52,
    /// Retention will soon delete records that a group has not read.
    UnreadAtRisk = 53,
    /// A client that is no member has overwritten the reset of a running group.
    ResetOverwritten = 54,
    /// An earlier release has stored `Group:` ACLs, which don't apply yet.
    GroupAclsInactive = 60,
    /// A listener doesn't verify the signature, the issuer or the audience of tokens.
    TokensUnverified = 61,
    /// Retention waits for a group that has no offset in the topic, or whose coordinator is silent.
    HoldWithoutOffset = 44,
    /// The disk is so low that retention no longer waits for groups.
    HoldSuspended = 45,
    /// The disk is nearly low enough for that.
    HoldEndsSoon = 90,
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
        let (warnings, problems): (Vec<_>, Vec<_>) =
            self.problems.iter().cloned().partition(|it| it.kind.is_skippable());
        let (notes, problems): (Vec<_>, Vec<_>) =
            problems.into_iter().partition(|it| it.kind.is_note());
        put_list(&mut out, &problems, put_problem);
        put_list(&mut out, self.peer_tls.as_slice(), |out, tls| {
            out.push(tls.required.map_or(0, |required| required as u8));
            put_list(out, &tls.plaintext_peers, |out, id| out.put_int32(id.0));
        });
        put_list(&mut out, &self.stalled_groups, put_stalled_group);
        put_list(&mut out, self.reassignment_idle.as_slice(), put_seconds);
        put_list(&mut out, &self.offline_logs, put_offline_log);
        if let Some(has_authorizer) = self.has_authorizer {
            out.extend([has_authorizer, self.is_store_on_data_disk].map(u8::from));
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
            out.push(self.is_damage_final.into());
            put_list(&mut out, &notes, put_problem);
        }
        let facts = Vec::from_iter(problems.iter().chain(&notes).map(|problem| &problem.facts));
        let mut skippable = Vec::new();
        put_list(&mut skippable, &warnings, put_problem);
        BTreeMap::from([
            (TAG, out.into()),
            (FACTS_TAG, encode(&facts)),
            (WARNINGS_TAG, skippable.into()),
        ])
    }

    /// Decodes the report of a response. A malformed field comes from another product and is
    /// ignored.
    #[must_use]
    pub fn from_tagged_fields(fields: &BTreeMap<i32, Bytes>) -> Option<NodeReport> {
        let mut report = report(&mut Reader::new(fields.get(&TAG)?)).ok()?;
        let sent: Option<Vec<ProblemFacts>> = fields.get(&FACTS_TAG).and_then(|json| decode(json));
        let mut sent = sent.unwrap_or_default().into_iter();
        for NodeProblem { detail, facts, .. } in &mut report.problems {
            *facts = sent.next().unwrap_or_else(|| ProblemFacts::of_older_node(detail));
        }
        let warnings = fields.get(&WARNINGS_TAG).and_then(|it| Reader::new(it).list(problem).ok());
        report.problems.extend(warnings.into_iter().flatten().filter(|it| it.kind.is_skippable()));
        Some(report)
    }
}

impl NodeProblemKind {
    /// Every known kind, with its label in `tidelog_node_problem`.
    pub const ALL: &[(NodeProblemKind, &str)] = &[
        (NodeProblemKind::DiskFull, "disk_full"),
        (NodeProblemKind::DiskHangs, "disk_hangs"),
        (NodeProblemKind::ForeignSeed, "foreign_seed"),
        (NodeProblemKind::SessionExpired, "session_expired"),
        (NodeProblemKind::CatchingUp, "catching_up"),
        (NodeProblemKind::Stopping, "stopping"),
        (NodeProblemKind::DamagedPartitions, "damaged_partitions"),
        (NodeProblemKind::UnreadableRecords, "unreadable_records"),
        (NodeProblemKind::GroupMemory, "group_memory"),
        (NodeProblemKind::TransactionMemory, "transaction_memory"),
        (NodeProblemKind::ConnectionLimit, "connection_limit"),
        (NodeProblemKind::CertificateReload, "certificate_reload"),
        (NodeProblemKind::AclsNotEnforced, "acls_not_enforced"),
        (NodeProblemKind::LimitReached, "limit_reached"),
        (NodeProblemKind::DeadLettersBlocked, "dead_letters_blocked"),
        (NodeProblemKind::ThreadStuck, "thread_stuck"),
        (NodeProblemKind::NoTokenKeys, "no_token_keys"),
        (NodeProblemKind::TokensUnverified, "tokens_unverified"),
        (NodeProblemKind::GroupAclsInactive, "group_acls_inactive"),
        (NodeProblemKind::CertificateExpired, "certificate_expired"),
        (NodeProblemKind::ControllerPortOpen, "controller_port_open"),
        (NodeProblemKind::ClusterForming, "cluster_forming"),
        (NodeProblemKind::SlowFollower, "slow_follower"),
        (NodeProblemKind::SlowDisk, "slow_disk"),
        (NodeProblemKind::WritesNotSynced, "writes_not_synced"),
        (NodeProblemKind::CoordinatorReplaying, "coordinator_replaying"),
        (NodeProblemKind::CompactionBehind, "compaction_behind"),
        (NodeProblemKind::WalDiskTooSmall, "wal_disk_too_small"),
        (NodeProblemKind::NoRemoteStore, "no_remote_store"),
        (NodeProblemKind::RemoteStoreFailing, "remote_store_failing"),
        (NodeProblemKind::RemoteLogDamaged, "remote_log_damaged"),
        (NodeProblemKind::RemoteSweepFailing, "remote_sweep_failing"),
        (NodeProblemKind::RemoteUploadLagging, "remote_upload_lagging"),
        (NodeProblemKind::BackupsLagging, "backups_lagging"),
        (NodeProblemKind::RestoreFailing, "restore_failing"),
        (NodeProblemKind::BackupDamaged, "backup_damaged"),
        (NodeProblemKind::RestoreIncomplete, "restore_incomplete"),
        (NodeProblemKind::RegistryUnavailable, "registry_unavailable"),
        (NodeProblemKind::RegistryReadOnly, "registry_read_only"),
        (NodeProblemKind::RegistryDamaged, "registry_damaged"),
        (NodeProblemKind::UnknownSetting, "unknown_setting"),
        (NodeProblemKind::MirrorSourceWritten, "mirror_source_written"),
        (NodeProblemKind::LossRecorded, "loss_recorded"),
        (NodeProblemKind::RecordsLost, "records_lost"),
        (NodeProblemKind::DeletedUnread, "deleted_unread"),
        (NodeProblemKind::OffsetInvalid, "offset_invalid"),
        (NodeProblemKind::IdleGroupLoss, "idle_group_loss"),
        (NodeProblemKind::UnreadAtRisk, "unread_at_risk"),
        (NodeProblemKind::ResetOverwritten, "reset_overwritten"),
        (NodeProblemKind::HoldWithoutOffset, "hold_without_offset"),
        (NodeProblemKind::HoldSuspended, "hold_suspended"),
        (NodeProblemKind::HoldEndsSoon, "hold_ends_soon"),
    ];

    /// Returns the kind under which every node reports a recorded loss.
    #[must_use]
    pub fn of_loss(kind: LossKind) -> NodeProblemKind {
        match kind {
            LossKind::RemoteLogDamaged => NodeProblemKind::RemoteLogDamaged,
            LossKind::BackupDamaged => NodeProblemKind::BackupDamaged,
            LossKind::RestoreIncomplete => NodeProblemKind::RestoreIncomplete,
            LossKind::LateWrites | LossKind::CommitAborted => NodeProblemKind::MirrorSourceWritten,
            LossKind::SchemasLost => NodeProblemKind::RegistryDamaged,
            LossKind::UncleanElection => NodeProblemKind::RecordsLost,
            LossKind::DeletedUnread => NodeProblemKind::DeletedUnread,
            LossKind::OffsetInvalid => NodeProblemKind::OffsetInvalid,
            LossKind::DeletedUnreadIdle | LossKind::OffsetExpired => NodeProblemKind::IdleGroupLoss,
            LossKind::Unknown(_) => NodeProblemKind::LossRecorded,
        }
    }

    /// Returns whether this is a warning that earlier releases must not see. They take every
    /// unknown kind for a sign of bad health.
    #[must_use]
    pub fn is_note(self) -> bool {
        matches!(self, Self::IdleGroupLoss | Self::UnreadAtRisk | Self::ResetOverwritten)
    }

    /// Returns whether this is a warning that a command skips unless it knows the kind. New
    /// warnings belong here, because 0.4.0 takes even an unknown note for a sign of bad health.
    #[must_use]
    pub fn is_skippable(self) -> bool {
        matches!(
            self,
            Self::TokensUnverified
                | Self::WritesNotSynced
                | Self::CoordinatorReplaying
                | Self::CompactionBehind
                | Self::HoldEndsSoon
        )
    }

    /// Creates a problem of this kind.
    #[must_use]
    pub fn with_detail(self, detail: impl Into<String>) -> NodeProblem {
        NodeProblem { kind: self, detail: detail.into(), facts: ProblemFacts::default() }
    }

    /// Returns whether a node with this problem fails its readiness check.
    #[must_use]
    pub fn makes_unready(self) -> bool {
        use NodeProblemKind::{
            CatchingUp, DiskFull, DiskHangs, ForeignSeed, SessionExpired, Stopping, ThreadStuck,
        };
        matches!(
            self,
            DiskFull
                | DiskHangs
                | ForeignSeed
                | SessionExpired
                | CatchingUp
                | Stopping
                | ThreadStuck
        )
    }
}

type Result<T> = std::result::Result<T, Malformed>;

fn put_list<T>(out: &mut Vec<u8>, items: &[T], put: fn(&mut Vec<u8>, &T)) {
    out.put_count(true, Some(items.len()));
    items.iter().for_each(|item| put(out, item));
}

fn put_problem(out: &mut Vec<u8>, problem: &NodeProblem) {
    out.push(problem.kind as u8);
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
        has_authorizer: reader.int8().ok().map(|flag| flag != 0),
        is_store_on_data_disk: reader.int8().is_ok_and(|flag| flag != 0),
        backups: reader.list(backup_status).unwrap_or_default().pop(),
        spared_topics: reader.list(|it| Ok((it.owned_text()?, it.int64()?))).unwrap_or_default(),
        deletion_defaults: reader
            .list(|it| Ok((it.owned_text()?, it.owned_text()?)))
            .unwrap_or_default(),
        is_damage_final: reader.int8().is_ok_and(|flag| flag != 0),
    };
    report.problems.extend(reader.list(problem).unwrap_or_default());
    Ok(report)
}

fn backup_status(reader: &mut Reader<'_>) -> Result<BackupStatus> {
    Ok(BackupStatus { age: reader.list(Reader::seconds)?.pop(), retention: reader.seconds()? })
}

fn broker_id(reader: &mut Reader<'_>) -> Result<BrokerId> {
    reader.int32().map(BrokerId)
}

fn problem(reader: &mut Reader<'_>) -> Result<NodeProblem> {
    let code = reader.int8()?;
    let kind = NodeProblemKind::ALL.iter().map(|(kind, _)| *kind).find(|kind| *kind as i8 == code);
    Ok(kind.unwrap_or(NodeProblemKind::Unknown).with_detail(reader.owned_text()?))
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
            version: "0.1.0".to_owned(),
            data_dir: "/data".to_owned(),
            wall_ms: 1 << 40,
            has_authorizer: Some(true),
            is_store_on_data_disk: true,
            backups: Some(BackupStatus {
                age: Some(Duration::from_secs(4)),
                retention: Duration::from_secs(9),
            }),
            spared_topics: vec![("s".to_owned(), 1 << 41)],
            deletion_defaults: vec![("k".to_owned(), "v".to_owned())],
            has_metadata_leader: true,
            is_damage_final: true,
            voters: vec![BrokerId(1), BrokerId(3)],
            problems: NodeProblemKind::ALL
                .iter()
                .filter(|(kind, _)| !kind.is_note() && !kind.is_skippable())
                .map(|(kind, _)| kind.with_detail("é"))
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
        let field = report.to_tagged_fields()[&TAG].clone();
        let decode = |field: Bytes| NodeReport::from_tagged_fields(&[(TAG, field)].into());
        assert_eq!(
            decode([&field[..], b"of a later release"].concat().into()),
            Some(report.clone())
        );
        let mut warned = report.clone();
        warned.problems.push(NodeProblemKind::TokensUnverified.with_detail("issuer"));
        assert_eq!(warned.to_tagged_fields()[&TAG], field);
        assert_eq!(NodeReport::from_tagged_fields(&warned.to_tagged_fields()), Some(warned));
        // A note follows all that earlier releases read.
        let mut noted = report.clone();
        noted.problems.push(NodeProblemKind::UnreadAtRisk.with_detail("soon"));
        let (field, with_note) = (field.slice(..field.len() - 1), &noted.to_tagged_fields()[&TAG]);
        assert!(with_note.starts_with(&field));
        assert_eq!(decode(with_note.clone()), Some(noted));
        let (field, report) =
            (field.slice(..field.len() - 1), NodeReport { is_damage_final: false, ..report });
        assert_eq!(decode(field.clone()), Some(report.clone()));
        let of_0_3 = NodeReport { deletion_defaults: Vec::new(), ..report.clone() };
        let field = field.slice(..field.len() - 5);
        assert_eq!(decode(field.clone()), Some(of_0_3.clone()));
        let before_0_3 = NodeReport { spared_topics: Vec::new(), ..of_0_3 };
        let without_tiering =
            NodeReport { is_store_on_data_disk: false, backups: None, ..before_0_3.clone() };
        let of_release_3 = NodeReport { has_authorizer: None, ..without_tiering.clone() };
        assert_eq!(decode(field.slice(..field.len() - 11)), Some(before_0_3));
        assert_eq!(decode(field.slice(..field.len() - 16)), Some(without_tiering));
        assert_eq!(decode(field.slice(..field.len() - 17)), Some(of_release_3));
        for length in 0..field.len() - 17 {
            assert_eq!(decode(field.slice(..length)), None, "{length}");
        }
    }
}
