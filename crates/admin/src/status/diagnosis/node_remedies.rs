//! The table of the problems that nodes report, each with its name in `status` and its remedy.

use tidelog_protocol::extensions::node_report::NodeProblemKind as Kind;

use crate::group::losses::NOTE_ADVICE;

pub(super) const CUT_OFF_REMEDY: &str = "repair the network: every node must reach the controller \
     listener of every other. This node's log gives the cause in the line `not connected to \
     another node`";
pub(super) const FINAL_DAMAGE_REMEDY: &str = "check the node's disk. Then stop the node, and \
     restore the segments from a backup or accept the loss of the records";
pub(super) const LOST_STORE_REMEDY: &str = "check remote.storage.url and the mount. If the store \
     is gone for good, give it up with `tidelog topic trim` as docs/operations/tiered-storage.md \
     describes, and wait until the leaders have uploaded their records again";
const NO_TOKEN_KEYS_REMEDY: &str = "check the JWKS URL and the identity provider; the node keeps \
     trying. Keys behind a login need Strimzi's handler (docs/operations/security.md)";
const EXPIRED_CERTIFICATE_REMEDY: &str = "replace the keystore, which the node reloads by itself. \
     Don't restart the node before that: it doesn't start with an expired certificate";
const SLOW_FOLLOWER_REMEDY: &str = "check the follower's disk and network. If only that node is \
     slow, stop it. Otherwise reduce the load";
const OPEN_CONTROLLER_PORT_REMEDY: &str = "make the nodes authenticate each other on the \
     controller listener (docs/operations/security.md)";
const NO_REMOTE_STORE_REMEDY: &str =
    "set remote.storage.url on this node as on the other nodes, and restart the node";
const REMOTE_STORE_REMEDY: &str = "check the remote store, and this node's remote.storage.* \
     settings. The node keeps trying, and deletes no record that the store lacks, so watch its \
     disk";
const REMOTE_DAMAGE_REMEDY: &str = "a replica that has the records uploads them again. If this \
     lasts, put the object back from a copy or an earlier version in the bucket. If there is none, \
     move the groups past the damage with `tidelog group reset` \
     (docs/operations/tiered-storage.md)";
const REMOTE_SWEEP_REMEDY: &str = "check the remote store, and that this node may list, read, \
    write and delete its objects. `tidelog backup list` shows whether another cluster has a hold \
    (a marker that blocks deletions in the store). Meanwhile deleted records stay in the store, \
    and uploads may wait";
const BACKUP_LAG_REMEDY: &str = "`tidelog backup create` names the partitions that fail, or the \
    error of the remote store. Until it succeeds, the backup lacks all records since the last \
    complete restore point";
const RESTORE_REMEDY: &str = "check the remote store and the node's disk; the restore keeps \
     trying. If an object is lost, run the restore again with --skip-damaged. `tidelog backup \
     cancel` ends the restore (docs/operations/backup.md)";
const BACKUP_DAMAGE_REMEDY: &str = "stop whatever changes or deletes objects in the remote store. \
    The next restore point copies the records again; check it with `tidelog backup verify`. \
    Earlier restore points need --skip-damaged (docs/operations/backup.md)";
const INCOMPLETE_RESTORE_REMEDY: &str =
    "produce the missing records again, and check the groups' offsets";
const SOURCE_WRITTEN_REMEDY: &str = "stop the producers at the mirror's source, and keep its \
     topics until this cluster has the records";
const DELETED_UNREAD_REMEDY: &str = "tell the group's owners. If a running consumer has jumped to \
     the end, reset the group to the records that are left; add --running if it has members";
const OVERWRITTEN_REMEDY: &str = "unless that client started after the reset, stop it and reset \
     again. The warning ends a day after the reset";
const INVALID_OFFSET_REMEDY: &str = "reset the group, so that it reads the records; add --running \
     if it has members. A consumer that has logged a truncation may have gone back by itself";
const AT_RISK_REMEDY: &str = "start or add consumers, or keep the records for longer with the \
     topic's retention.groups, retention.groups.max.ms and retention.groups.max.factor";
const UPLOAD_LAG_REMEDY: &str = "solve any problem with the remote store, or raise \
     remote.log.manager.copy.max.bytes.per.second. Records stay on disk until they are uploaded";

/// Returns `None` for a problem that gets no finding of its own.
pub(super) fn name_and_remedy(kind: Kind) -> Option<(&'static str, &'static str)> {
    Some(match kind {
        Kind::WalDiskTooSmall => (
            "wal_disk_too_small",
            "grow that disk, remove files of other programs from it, or lower wal.max.bytes",
        ),
        Kind::DiskFull => {
            ("disk_full", "grow that disk, or remove files of other programs from it")
        }
        Kind::DiskHangs => {
            ("disk_hangs", "check the node's disk (dmesg, iostat), or stop the node")
        }
        Kind::ForeignSeed => (
            "foreign_seed",
            "correct cluster.seeds (the addresses of this cluster's nodes), or follow the advice \
             in the message above",
        ),
        Kind::SessionExpired => ("node_cut_off", CUT_OFF_REMEDY),
        Kind::CatchingUp => {
            ("node_catching_up", "wait for this node, and stop no other node meanwhile")
        }
        Kind::UnknownSetting => (
            "unknown_setting",
            "upgrade the node, replace an unreadable policy, or remove a topic's setting with \
             `tidelog topic alter --unset`. That topic's default retention then applies at once",
        ),
        Kind::HoldWithoutOffset => (
            "hold_without_offset",
            "start the group, or correct retention.groups with `tidelog topic alter`. If the group \
             has offsets there, check its coordinator",
        ),
        Kind::HoldSuspended => ("hold_suspended", "grow the disk, or free space on it"),
        Kind::HoldEndsSoon => ("hold_ends_soon", "grow the disk, or let the named groups catch up"),
        Kind::Stopping => ("node_stopping", "start the node again once it has stopped"),
        Kind::DamagedPartitions => (
            "partition_damaged",
            "check the node's disk, and start the other replicas' nodes if they are down: the node \
             copies the records from them. If this lasts, follow the runbook of the alert \
             LogDamaged",
        ),
        Kind::UnreadableRecords => (
            "records_unreadable",
            "the node's log names the records. Stop the node and verify its data",
        ),
        Kind::LimitReached => {
            ("limit_reached", "reduce the usage, or raise the setting named above")
        }
        Kind::DeadLettersBlocked => (
            "dead_letters_blocked",
            "repair the dead-letter topic or the ACLs (see `tidelog acl why`), or configure \
             another dead-letter topic",
        ),
        Kind::GroupMemory => (
            "coordinator_memory_full",
            "delete unused groups, or raise group.memory.max.bytes with `tidelog config set`",
        ),
        Kind::TransactionMemory => (
            "coordinator_memory_full",
            "make producers reuse their transactional ids, or raise transaction.memory.max.bytes \
             with `tidelog config set`",
        ),
        Kind::ConnectionLimit => {
            ("connection_limit", "disconnect some clients, or raise max.connections")
        }
        Kind::CertificateReload => (
            "certificate_reload_failing",
            "find `cannot reload TLS` in the node's log, and correct the file named there. Until \
             then the old certificates stay in use, and the node can't restart",
        ),
        Kind::ThreadStuck => ("thread_stuck", "check the node's disk, and restart the node"),
        Kind::GroupAclsInactive => (
            "group_acls_inactive",
            "review them with `tidelog acl list`. Delete them, or upgrade all nodes and add one of \
             them again. That activates all of them, and rules out a downgrade to 0.3.0",
        ),
        Kind::TokensUnverified => (
            "tokens_unverified",
            "add that setting, and restart the node. If your provider's tokens lack the claim, \
             follow the runbook of the alert TokensUnverified",
        ),
        Kind::NoTokenKeys => ("no_token_keys", NO_TOKEN_KEYS_REMEDY),
        Kind::CertificateExpired => ("certificate_expired", EXPIRED_CERTIFICATE_REMEDY),
        Kind::ControllerPortOpen => ("controller_port_open", OPEN_CONTROLLER_PORT_REMEDY),
        Kind::ClusterForming => {
            ("cluster_forming", "wait, or read the logs of the other nodes in cluster.seeds")
        }
        Kind::SlowFollower => ("slow_follower", SLOW_FOLLOWER_REMEDY),
        Kind::SlowDisk => (
            "slow_disk",
            "check the node's disk (iostat, the volume's limits), and stop no other node. The \
             node rejoins the ISRs once its disk has been healthy for 10 s. If the disk was slow \
             repeatedly, that takes up to 10 minutes",
        ),
        Kind::WritesNotSynced => {
            ("writes_not_synced", "set wal.durability=synced, and restart the node")
        }
        Kind::CoordinatorReplaying => {
            ("coordinator_replaying", "wait before you stop another node")
        }
        Kind::CompactionBehind => (
            "compaction_behind",
            "check the node's free disk space, and raise log.cleaner.io.max.bytes.per.second and \
             log.cleaner.dedupe.buffer.size, or move compacted partitions to other nodes",
        ),
        Kind::NoRemoteStore => ("no_remote_store", NO_REMOTE_STORE_REMEDY),
        Kind::RemoteStoreFailing => ("remote_store_failing", REMOTE_STORE_REMEDY),
        Kind::RemoteLogDamaged => ("remote_log_damaged", REMOTE_DAMAGE_REMEDY),
        Kind::RemoteSweepFailing => ("remote_sweep_failing", REMOTE_SWEEP_REMEDY),
        Kind::RemoteUploadLagging => ("remote_upload_lagging", UPLOAD_LAG_REMEDY),
        Kind::BackupsLagging => ("backups_lagging", BACKUP_LAG_REMEDY),
        Kind::RestoreFailing => ("restore_failing", RESTORE_REMEDY),
        Kind::BackupDamaged => ("backup_damaged", BACKUP_DAMAGE_REMEDY),
        Kind::RestoreIncomplete => ("restore_incomplete", INCOMPLETE_RESTORE_REMEDY),
        Kind::RegistryUnavailable => (
            "registry_unavailable",
            "start the nodes that have the topic's replicas. Until then the registry serves only \
             the schemas that it knows",
        ),
        Kind::RegistryReadOnly => ("registry_read_only", "finish the move to this registry"),
        Kind::RegistryDamaged => {
            ("registry_damaged", "follow the runbook of the alert RegistryProblem")
        }
        Kind::MirrorSourceWritten => ("mirror_source_written", SOURCE_WRITTEN_REMEDY),
        Kind::RecordsLost => ("records_lost", "restart the partition's clients"),
        Kind::DeletedUnread => ("deleted_unread", DELETED_UNREAD_REMEDY),
        Kind::OffsetInvalid => ("offset_invalid", INVALID_OFFSET_REMEDY),
        Kind::IdleGroupLoss => ("idle_group_loss", NOTE_ADVICE),
        Kind::UnreadAtRisk => ("unread_at_risk", AT_RISK_REMEDY),
        Kind::ResetOverwritten => ("reset_overwritten", OVERWRITTEN_REMEDY),
        Kind::LossRecorded => ("loss_recorded", "see the manual of the later release"),
        Kind::AclsNotEnforced => return None, // one finding covers all nodes
        Kind::Unknown => ("node_problem", "the node's log has the details"),
    })
}
