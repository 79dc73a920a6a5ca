//! The table of all problems and warnings, with one row for each kind.
//!
//! Names, codes and metric labels are released, and must not change. A test checks the table
//! against the alerts, the runbooks and the tests that it names.

use super::{
    ProblemRow,
    ReportList::{Notes, Skippable},
    Severity::{Problem, Unready, Warning},
    row,
};

macro_rules! problem_kinds {
    ($($(#[$doc:meta])* $kind:ident: $row:expr,)*) => {
        /// A kind of problem or warning.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum ProblemKind {
            $($(#[$doc])* $kind,)*
        }

        impl ProblemKind {
            /// Every kind.
            pub const ALL: &[ProblemKind] = &[$(ProblemKind::$kind,)*];
        }

        /// The rows, in the order of the kinds.
        pub(super) static ROWS: &[ProblemRow] = &[$($row,)*];
    };
}

problem_kinds! {
    // The problems that nodes report.
    /// A kind that only a later release knows.
    Unknown: row("node_problem", Problem).remedy("the node's log has the details"),
    /// The WAL rejects appends.
    DiskFull: row("disk_full", Unready).code(1).exported().alert("DiskFull")
        .test("a_full_node_hands_over_and_has_room_again_once_retention_is_lowered")
        .remedy("grow that disk, or remove files of other programs from it"),
    /// A sync of the metadata log is overdue.
    DiskHangs: row("disk_hangs", Unready).code(2).exported().alert("DiskHangs")
        .remedy("check the node's disk (dmesg, iostat), or stop the node"),
    /// A seed belongs to another cluster.
    ForeignSeed: row("foreign_seed", Unready).code(3).exported().alert("NodeProblem")
        .remedy("correct cluster.seeds (the addresses of this cluster's nodes), or follow the \
            advice in the message above"),
    /// The node refuses another one that doesn't speak its version of the peer protocol.
    NodeTooOld: row("node_too_old", Warning).code(130).list(Skippable)
        .remedy("stop the named node, and start it with the release of the other nodes"),
    /// The node's session has expired, so its metadata may be stale.
    SessionExpired: row("node_cut_off", Unready).code(4).exported_as("session_expired")
        .alert("NodeProblem")
        .remedy("repair the network: every node must reach the controller listener of every \
            other. This node's log gives the cause in the line `not connected to another node`"),
    /// Some replicas have not been in sync since the node started.
    CatchingUp: row("node_catching_up", Unready).code(5).exported_as("catching_up")
        .alert("UnderReplicated").remedy("wait for this node, and stop no other node meanwhile"),
    /// A controlled shutdown has begun.
    Stopping: row("node_stopping", Unready).code(6).exported_as("stopping")
        .remedy("start the node again once it has stopped"),
    /// Partitions reject requests because their logs are damaged.
    DamagedPartitions: row("partition_damaged", Problem).code(7).exported_as("damaged_partitions")
        .alert("LogDamaged").test("accepting_a_loss_spares_the_topics_that_have_other_replicas")
        .remedy("check the node's disk, and start the other replicas' nodes if they are down: \
            the node copies the records from them. If this lasts, follow the runbook of the \
            alert LogDamaged"),
    /// Compaction or a coordinator has skipped damaged records.
    UnreadableRecords: row("records_unreadable", Problem).code(8).exported_as("unreadable_records")
        .alert("NodeProblem")
        .remedy("the node's log names the records. Stop the node and verify its data"),
    /// The group coordinator is at `group.memory.max.bytes`.
    GroupMemory: row("coordinator_memory_full", Problem).code(9).exported_as("group_memory")
        .alert("LimitReached")
        .test("far_above_the_dynamic_limits_only_new_groups_and_transactional_ids_are_rejected")
        .remedy("delete unused groups, or raise group.memory.max.bytes with `tidelog config \
            set`"),
    /// The transaction coordinator is at `transaction.memory.max.bytes`.
    TransactionMemory: row("coordinator_memory_full", Problem).code(10)
        .exported_as("transaction_memory").alert("LimitReached")
        .test("far_above_the_dynamic_limits_only_new_groups_and_transactional_ids_are_rejected")
        .remedy("make producers reuse their transactional ids, or raise \
            transaction.memory.max.bytes with `tidelog config set`"),
    /// Only clients on the node's own machine can still connect.
    ConnectionLimit: row("connection_limit", Problem).code(11).exported().alert("NodeProblem")
        .remedy("disconnect some clients, or raise max.connections"),
    /// A changed keystore or truststore is unusable.
    CertificateReload: row("certificate_reload_failing", Problem).code(12)
        .exported_as("certificate_reload").alert("CertificateReloadFailing")
        .remedy("find `cannot reload TLS` in the node's log, and correct the file named there. \
            Until then the old certificates stay in use, and a restart may fail"),
    /// The authorizer is in observe mode, so it refuses nothing.
    AclsNotEnforced: row("acls_not_enforced", Warning).code(13).exported().alert("AclsNotEnforced")
        .test("observed_acls_are_enforced")
        .remedy("see what would be refused with `tidelog acl preview`, then enforce the ACLs"),
    /// A limit rejects new work. The detail names its setting.
    LimitReached: row("limit_reached", Problem).code(14).exported().alert("LimitReached")
        .remedy("reduce the usage, or raise the setting named above"),
    /// A share group can't write to its dead-letter topic.
    DeadLettersBlocked: row("dead_letters_blocked", Problem).code(15).exported()
        .alert("NodeProblem")
        .remedy("repair the dead-letter topic or the ACLs (see `tidelog acl why`), or configure \
            another dead-letter topic"),
    /// A thread that clients depend on is blocked.
    ThreadStuck: row("thread_stuck", Unready).code(16).exported().alert("NodeProblem")
        .remedy("check the node's disk, and restart the node"),
    /// The keys that sign tokens are unknown, so every login with a token fails.
    NoTokenKeys: row("no_token_keys", Problem).code(17).exported().alert("NodeProblem")
        .remedy("check the JWKS URL and the identity provider; the node keeps trying. Keys \
            behind a login need Strimzi's handler (docs/operations/security.md)"),
    /// A listener presents an expired certificate.
    CertificateExpired: row("certificate_expired", Problem).code(18).exported()
        .alert("CertificateExpired")
        .remedy("replace the keystore, which the node reloads by itself. Don't restart the node \
            before that: it doesn't start with an expired certificate"),
    // Code 19 was released, and must not be used again.
    /// The node has founded a cluster, and some of its seeds have not registered yet.
    ClusterForming: row("cluster_forming", Problem).code(20).exported().alert("NodeProblem")
        .remedy("wait, or read the logs of the other nodes in cluster.seeds"),
    /// A follower that stays in sync keeps delaying the producers of this leader.
    SlowFollower: row("slow_follower", Problem).code(21).exported().alert("NodeProblem")
        .remedy("check the follower's disk and network. If only that node is slow, stop it. \
            Otherwise reduce the load"),
    /// The node stays out of the ISRs that can spare it, because its disk is slow.
    SlowDisk: row("slow_disk", Problem).code(80).exported().alert("SlowDisk")
        .remedy("check the node's disk (iostat, the volume's limits), and stop no other node. \
            The node rejoins the ISRs once its disk has been healthy for 10 s. If the disk was \
            slow repeatedly, that takes up to 10 minutes"),
    /// A node of a cluster acknowledges records before it has synced them.
    WritesNotSynced: row("writes_not_synced", Warning).code(81).list(Skippable).exported()
        .remedy("set wal.durability=synced, and restart the node"),
    /// The node could not take over some groups or transactions at once yet.
    CoordinatorReplaying: row("coordinator_replaying", Warning).code(82).list(Skippable).exported()
        .remedy("wait before you stop another node"),
    /// A partition has been due for compaction for a long time, or its passes keep failing.
    CompactionBehind: row("compaction_behind", Warning).code(83).list(Skippable).exported()
        .alert("CompactionBehind")
        .remedy("remove that cause. A cleaner that is too slow needs a higher \
            log.cleaner.io.max.bytes.per.second or log.cleaner.dedupe.buffer.size, or fewer \
            compacted partitions on its node"),
    /// A record with a future date keeps `retention.ms` from deleting expired records.
    RetentionBlocked: row("retention_blocked", Warning).code(101).list(Skippable)
        .test("a_future_date_fills_the_disks_until_the_printed_trims_are_run")
        .remedy("if that date is wrong, correct the producer, and trim the partition"),
    /// The volume of `wal.dir` has no room for `wal.max.bytes`.
    WalDiskTooSmall: row("wal_disk_too_small", Problem).code(22).exported().alert("NodeProblem")
        .remedy("grow that disk, remove files of other programs from it, or lower wal.max.bytes"),
    /// A topic is tiered or backups are on, and the node has no remote store.
    NoRemoteStore: row("no_remote_store", Problem).code(23).exported().alert("NodeProblem")
        .remedy("set remote.storage.url on this node as on the other nodes, and restart the \
            node"),
    /// Uploads, remote reads or new replicas fail, and a retry may succeed.
    RemoteStoreFailing: row("remote_store_failing", Problem).code(24).exported()
        .alert("RemoteStoreFailing")
        .remedy("check the remote store, and this node's remote.storage.* settings. The node \
            keeps trying, and deletes no record that the store lacks, so watch its disk"),
    /// An object in the remote store is missing or damaged.
    RemoteLogDamaged: row("remote_log_damaged", Problem).code(25).exported()
        .alert("RemoteLogDamaged")
        .test("a_lost_store_is_given_up_with_a_trim_that_deletes_no_local_record")
        .remedy("a replica that has the records uploads them again. If this lasts, put the \
            object back from a copy or an earlier version in the bucket. If there is none, move \
            the groups past the damage with `tidelog group reset` \
            (docs/operations/tiered-storage.md)"),
    /// The active controller can't claim an epoch, sweep, or copy objects after a fork.
    RemoteSweepFailing: row("remote_sweep_failing", Problem).code(26).exported()
        .alert("RemoteSweepFailing")
        .test("a_leftover_hold_is_reported_until_it_is_released")
        .remedy("check the remote store, and that this node may list, read, write and delete \
            its objects. `tidelog backup list` shows whether another cluster has a hold (a \
            marker that blocks deletions in the store). Meanwhile deleted records stay in the \
            store, and uploads may wait"),
    /// An upload has been due for a long time.
    RemoteUploadLagging: row("remote_upload_lagging", Warning).code(27).exported()
        .alert("RemoteUploadLagging")
        .remedy("solve any problem with the remote store, or raise \
            remote.log.manager.copy.max.bytes.per.second. Records stay on disk until they are \
            uploaded"),
    /// The last complete restore point is too old.
    BackupsLagging: row("backups_lagging", Problem).code(28).exported().alert("BackupsLagging")
        .test("an_outage_shows_in_the_report_and_delays_no_write")
        .remedy("`tidelog backup create` names the partitions that fail, or the error of the \
            remote store. Until it succeeds, the backup lacks all records since the last \
            complete restore point"),
    /// A step of a restore fails.
    RestoreFailing: row("restore_failing", Problem).code(29).exported().alert("RestoreFailing")
        .test("any_node_cancels_a_restore_whose_hold_is_denied")
        .remedy("check the remote store and the node's disk; the restore keeps trying. If an \
            object is lost, run the restore again with --skip-damaged. `tidelog backup cancel` \
            ends the restore (docs/operations/backup.md)"),
    /// An object of the cluster's restore points is missing or damaged.
    BackupDamaged: row("backup_damaged", Problem).code(30).exported().alert("LossRecorded")
        .test("damage_that_a_verification_finds_is_reported_and_copied_again")
        .remedy("stop whatever changes or deletes objects in the remote store. The next restore \
            point copies the records again; check it with `tidelog backup verify`. Earlier \
            restore points need --skip-damaged (docs/operations/backup.md)"),
    /// A restore has left damaged records out.
    RestoreIncomplete: row("restore_incomplete", Warning).code(31).exported().alert("LossRecorded")
        .remedy("produce the missing records again, and check the groups' offsets"),
    /// The schema registry can't read its topic.
    RegistryUnavailable: row("registry_unavailable", Problem).code(32).exported()
        .alert("RegistryProblem")
        .remedy("start the nodes that have the topic's replicas. Until then the registry serves \
            only the schemas that it knows"),
    /// A mirror or another registry writes the schema registry's topic.
    RegistryReadOnly: row("registry_read_only", Warning).code(33).exported()
        .alert("RegistryProblem").remedy("finish the move to this registry"),
    /// The schema registry's topic has wrong settings, unreadable records or contradictory ones.
    RegistryDamaged: row("registry_damaged", Problem).code(34).exported().alert("RegistryProblem")
        .remedy("follow the runbook of the alert RegistryProblem"),
    /// A promoted mirror lacks records that its source has committed.
    MirrorSourceWritten: row("mirror_source_written", Problem).code(40).exported()
        .alert("LossRecorded")
        .test("a_record_that_is_written_just_before_a_procedures_check_fails_it")
        .remedy("stop the producers at the mirror's source, and keep its topics until this \
            cluster has the records"),
    /// The list of recorded losses has an entry of a later release's kind.
    LossRecorded: row("loss_recorded", Problem).code(41).exported().alert("LossRecorded")
        .remedy("see the manual of the later release"),
    /// A topic has a stored setting that only another release knows.
    UnknownSetting: row("unknown_setting", Problem).code(42).exported().alert("NodeProblem")
        .test("a_setting_of_a_later_release_is_reported_and_leaves_the_others_in_effect")
        .remedy("upgrade the node, replace an unreadable policy, or remove a topic's setting \
            with `tidelog topic alter --unset`. That topic's default retention then applies at \
            once"),
    /// An unclean election may have lost acknowledged records.
    RecordsLost: row("records_lost", Problem).code(43).exported().alert("LossRecorded")
        .test("the_loss_of_an_unclean_election_is_recorded_saved_and_cleared")
        .remedy("restart the partition's clients"),
    /// Records were deleted before a group read them.
    DeletedUnread: row("deleted_unread", Problem).code(50).exported().alert("LossRecorded")
        .test("a_group_that_has_jumped_over_records_is_reset_to_the_rest")
        .remedy("tell the group's owners. If a running consumer has jumped to the end, reset \
            the group to the records that are left; add --running if it has members"),
    /// A group's offset lies beyond records that it has not read.
    OffsetInvalid: row("offset_invalid", Problem).code(51).exported().alert("LossRecorded")
        .test("the_report_outlasts_new_records_and_ends_with_its_reset")
        .remedy("reset the group, so that it reads the records; add --running if it has \
            members. A consumer that has logged a truncation may have gone back by itself"),
    /// Groups that their topics don't name have notes in the list of losses.
    IdleGroupLoss: row("idle_group_loss", Warning).code(52).list(Notes).exported()
        .test("a_user_without_a_right_on_the_cluster_sees_one_line_for_each_of_its_own_groups")
        .remedy("a note needs no action, and ends after seven days or with a reset. If the \
            group must read every record, reset it, and then add it to the topic's \
            retention.groups"),
    /// Retention will soon delete records that a group has not read.
    UnreadAtRisk: row("unread_at_risk", Warning).code(53).list(Notes).exported()
        .alert("UnreadRecordsAtRisk")
        .remedy("start or add consumers, or keep the records for longer with the topic's \
            retention.groups, retention.groups.max.ms and retention.groups.max.factor"),
    /// A client that is no member has overwritten the reset of a running group.
    ResetOverwritten: row("reset_overwritten", Warning).code(54).list(Notes).exported()
        .remedy("unless that client started after the reset, stop it and reset again. The \
            warning ends a day after the reset"),
    /// A classic group's record exceeds `max.message.bytes` of `__consumer_offsets`.
    GroupTooLarge: row("group_too_large", Warning).code(120).list(Skippable).exported()
        .test("a_group_whose_record_is_too_large_is_named_until_the_limit_is_raised")
        .remedy("raise that limit, as in `tidelog topic alter __consumer_offsets -c \
            max.message.bytes=8388608`, or use fewer members or topics"),
    /// The cluster has group ACLs that have never applied.
    GroupAclsInactive: row("group_acls_inactive", Problem).code(60).exported().alert("NodeProblem")
        .remedy("once all nodes are upgraded, `tidelog acl list` shows them as InactiveGroup:NAME. \
            Add each again as Group:NAME if it should apply, and then delete the inactive one"),
    /// A listener accepts unsigned tokens, although the node checks ACLs.
    TokensUnverified: row("tokens_unverified", Warning).code(61).list(Skippable).exported()
        .alert("TokensUnverified")
        .remedy("add that setting, and restart the node"),
    /// Retention waits for a group that has no offset in the topic, or whose coordinator is silent.
    /// Or a deletion waits for such a coordinator, or for the controller.
    HoldWithoutOffset: row("hold_without_offset", Warning).code(44).exported()
        .alert("RetentionHoldProblem")
        .test("a_misspelled_group_holds_and_shows_in_status_and_in_previews")
        .remedy("start the group, or correct retention.groups with `tidelog topic alter`. If \
            the group has offsets there, or a deletion waits, start the nodes that are down"),
    /// The disk is so low that retention no longer waits for groups.
    HoldSuspended: row("hold_suspended", Problem).code(45).exported().alert("NodeProblem")
        .remedy("grow the disk, or free space on it"),
    /// The disk is nearly low enough for that.
    HoldEndsSoon: row("hold_ends_soon", Warning).code(90).list(Skippable).exported()
        .alert("RetentionHoldProblem").remedy("grow the disk, or let the named groups catch up"),
    // Code 91 is reserved.
    /// The node has stopped copying new replicas, because they would fill its disk.
    MovePaused: row("move_paused", Problem).code(92).list(Skippable)
        .test("a_move_that_would_fill_its_target_pauses_and_is_cancelled")
        .remedy("free space on that disk or grow it, and the moves continue. Or cancel all \
            moves"),
    /// Clients have written batches that were already older than their topic's `retention.ms`.
    ExpiredOnArrival: row("expired_on_arrival", Warning).code(100).list(Skippable).exported()
        .test("records_that_arrive_expired_are_named_and_each_remedy_keeps_the_next")
        .remedy("correct the producer's timestamps if they are wrong. Otherwise keep records for \
            longer than their age with `tidelog topic alter TOPIC -c retention.ms=TIME`, or \
            replace the timestamps of new records with `tidelog topic alter TOPIC -c \
            message.timestamp.type=LogAppendTime`. Only a longer retention keeps those that have \
            arrived. If they aren't needed, the warning ends an hour after the last one"),
    /// Producers retry writes to a mirrored topic, or a consumer an offset beyond its end.
    ClientsWaitForMirror: row("clients_wait_for_mirror", Warning).code(110).list(Skippable)
        .exported().test("a_producer_that_waits_for_a_promotion_is_reported_until_then")
        .remedy("if the clients are meant to move here, promote the topic with `tidelog mirror \
            promote`. Otherwise point them at the mirror's source"),

    // The problems that `status` finds itself. Their remedies depend on what else it finds.
    /// A bootstrap server belongs to another cluster.
    ForeignServer: row("foreign_server", Problem),
    /// A node that sends no report shows a problem on its admin port.
    AdminPort: row("admin_port", Problem),
    /// A node runs, but the other nodes can't reach it.
    NodeCutOff: row("node_cut_off", Problem).alert("NodesUnreachable"),
    /// A node doesn't respond.
    NodeDown: row("node_down", Problem).alert("NodeDown")
        .test("a_move_to_a_lost_node_is_cancelled_and_the_node_is_removed"),
    /// A broker rejects this command's login or certificate.
    NodeRejectsClient: row("node_rejects_client", Problem),
    /// A broker's listener has another security protocol than the others.
    WrongProtocol: row("wrong_protocol", Problem),
    /// A broker advertises an address that clients can't reach.
    WrongAdvertisedAddress: row("wrong_advertised_address", Problem),
    /// The cluster has no active controller, although most voters run.
    NoController: row("no_controller", Problem).alert("RaftNoLeader"),
    /// Most voters are down.
    MajorityLost: row("majority_lost", Problem).alert("RaftMajorityLost")
        .test("the_last_of_three_nodes_continues_alone_and_new_ones_join_it"),
    /// Little of a broker's disk is free.
    DiskAlmostFull: row("disk_almost_full", Problem).alert("DiskAlmostFull")
        .test("a_disk_that_is_almost_full_gets_advice_that_frees_space"),
    /// The size limits of a broker's replicas add up to more than its disk.
    LimitsExceedDisk: row("limits_exceed_disk", Warning)
        .test("limits_beyond_the_disk_are_named_and_lowered"),
    /// A clock differs from the others.
    ClockWrong: row("clock_wrong", Problem).alert("ClockSkewed"),
    /// Most voters are in one rack.
    VotersInOneRack: row("voters_in_one_rack", Warning).exported().alert("RackLossWouldStopWrites"),
    /// One rack has so many of a partition's replicas that its loss would stop the partition.
    ReplicasInOneRack: row("replicas_in_one_rack", Warning).exported()
        .alert("RackLossWouldStopWrites")
        .test("replicas_that_crowd_a_rack_are_previewed_reported_and_repaired"),
    /// Some nodes check ACLs, and others don't.
    AuthorizerMissing: row("authorizer_missing", Problem).alert("AuthorizerMissing"),
    /// The brokers have different defaults for a setting that deletes records.
    DefaultsDiffer: row("defaults_differ", Problem)
        .test("a_mirror_takes_the_default_of_the_leader_and_status_reports_brokers_that_differ"),
    /// Retention spares the records of a restored or promoted topic for now.
    RestoredRecordsSpared: row("restored_records_spared", Warning)
        .test("a_forced_promotion_announces_that_it_spares_old_records"),
    /// The remote store is in a node's data directory.
    RemoteStoreOnDataDisk: row("remote_store_on_data_disk", Warning),
    /// Partitions have no leader.
    PartitionsOffline: row("partitions_offline", Problem).alert("PartitionsWithoutLeader")
        .test("recover_shows_the_loss_and_elects_only_what_it_was_asked_to"),
    /// Partitions have too few in-sync replicas for `acks=all`.
    UnderMinIsr: row("under_min_isr", Problem).alert("TooFewReplicasInSync")
        .test("a_forgotten_throttle_is_named_and_removed"),
    /// Partitions have a replica that is not in sync.
    UnderReplicated: row("under_replicated", Problem).alert("UnderReplicated")
        .test("a_forgotten_throttle_is_named_and_removed"),
    /// A new replica copies nothing.
    MoveStalled: row("move_stalled", Problem)
        .test("a_move_to_a_lost_node_is_cancelled_and_the_node_is_removed"),
    /// A broker keeps a copy of lost records.
    RecordsTruncated: row("records_truncated", Problem).alert("TruncatedRecords")
        .test("the_loss_of_an_unclean_election_is_recorded_saved_and_cleared"),
    /// A topic of a cluster has one replica.
    SingleCopy: row("single_copy", Warning)
        .test("each_problem_is_named_and_ends_with_its_remedy"),
    /// A group has members and unread records, but commits nothing.
    GroupStuck: row("group_stuck", Problem).alert("ConsumerLagGrowing")
        .test("a_stuck_group_and_a_full_coordinator_are_named"),
    /// A Streams group gets no tasks.
    GroupNotReady: row("group_not_ready", Warning),
    /// A member has asked a Streams group to shut down.
    GroupShuttingDown: row("group_shutting_down", Warning),
    /// An open transaction blocks `read_committed` consumers.
    TransactionBlocks: row("transaction_blocks", Problem).alert("OldestOpenTransaction")
        .test("a_transaction_that_blocks_readers_is_named_and_aborted"),
    /// A mirror has stopped copying a partition.
    MirrorStopped: row("mirror_stopped", Problem).alert("MirrorProblem"),
    /// A mirror has a topic in only one cluster.
    MirrorTopicMissing: row("mirror_topic_missing", Problem).alert("MirrorProblem")
        .test("the_advice_for_a_topic_that_the_source_has_deleted_promotes_only_that_topic"),
    /// A mirror must be verified before its promotion.
    MirrorUnverified: row("mirror_unverified", Warning).alert("MirrorProblem")
        .test("a_planned_promotion_needs_a_quiet_source_and_after_a_late_gap_a_verification"),
    /// A mirror can't use its source.
    MirrorFailing: row("mirror_failing", Problem).alert("MirrorProblem"),
    /// A mirror's settings or rights differ from its source's.
    MirrorDiffers: row("mirror_differs", Warning),
    /// A mirror's group offsets are old.
    MirrorBehind: row("mirror_behind", Problem).alert("MirrorBehind"),
    /// A mirror's way back has a problem, or its copier doesn't run.
    WayBackBroken: row("way_back_broken", Problem).alert("WayBackBroken"),
    /// A way back's records or group offsets at the mirror's source are old.
    WayBackBehind: row("way_back_behind", Problem).alert("WayBackBehind"),
    /// One of the command's own requests has failed.
    CheckFailed: row("check_failed", Problem),
}
