# Alert rules for Prometheus. Every rule has a test in alerts_test.yml and a section in runbooks.md.
# runbook_url is a path in Tidelog's source tree. Prefix it with the URL of your copy to get links.
# The rules expect the scrape job to be called "tidelog", and a scrape at least every 30 s:
#   scrape_configs: [{job_name: tidelog, scrape_interval: 15s, static_configs: [{targets: ["host:9644"]}]}]
groups:
  - name: tidelog-availability
    rules:
      - alert: NodeDown
        expr: up{job="tidelog"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not respond"
          description: "Prometheus got no metrics from {{ $labels.instance }} for a minute. The node, its machine or the network is down."
          runbook_url: "docs/operations/runbooks.md#nodedown"
      # With service discovery, a node without an address has no target, and so no `up` series.
      - alert: NodeMissing
        expr: max by (job) (tidelog_nodes_registered{job="tidelog"}) - count by (job) (up{job="tidelog"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Nodes of the cluster have no scrape target"
          description: "Registered nodes that Prometheus does not find: {{ $value }}. In Kubernetes, a pod may be Pending."
          runbook_url: "docs/operations/runbooks.md#nodemissing"
      - alert: AllNodesMissing
        expr: absent(up{job="tidelog"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus finds no node"
          description: "The scrape job has no target, so no other alert can fire."
          runbook_url: "docs/operations/runbooks.md#allnodesmissing"
      - alert: NodeNotServing
        expr: tidelog_node_serving{job="tidelog"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} runs, but serves no clients"
          description: "It waits for other nodes, or is still starting or stopping. /readyz has the reason."
          runbook_url: "docs/operations/runbooks.md#nodenotserving"
      # These kinds have no alert of their own.
      - alert: NodeProblem
        expr: tidelog_node_problem{job="tidelog", kind=~"cluster_forming|connection_limit|dead_letters_blocked|foreign_seed|group_acls_inactive|hold_suspended|no_remote_store|no_token_keys|session_expired|slow_follower|thread_stuck|unknown_setting|unreadable_records|wal_disk_too_small"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has the problem {{ $labels.kind }}"
          description: "`tidelog status` has the details and the remedy."
          runbook_url: "docs/operations/runbooks.md#nodeproblem"
      - alert: LogLinesDropped
        expr: increase(tidelog_logging_lines_dropped_total{job="tidelog"}[30m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The log of {{ $labels.instance }} is incomplete"
          description: "Its standard error is not read in time, or cannot be written."
          runbook_url: "docs/operations/runbooks.md#loglinesdropped"
      # All nodes report the same count, so only the active controller alerts.
      - alert: PartitionsWithoutLeader
        expr: tidelog_partitions_without_leader{job="tidelog"} > 0 and on (job, instance) tidelog_controller_active{job="tidelog"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Partitions have no leader in the cluster of {{ $labels.instance }}"
          description: "Offline partitions, which clients cannot write or read: {{ $value }}. `tidelog status` names them and the missing brokers."
          runbook_url: "docs/operations/runbooks.md#partitionswithoutleader"
      - alert: TooFewReplicasInSync
        expr: tidelog_partitions_under_min_isr{job="tidelog"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes: too few replicas are in sync"
          description: "Partitions that acknowledge no writes: {{ $value }}. Other nodes are down or too slow."
          runbook_url: "docs/operations/runbooks.md#toofewreplicasinsync"
      - alert: UnderReplicated
        expr: tidelog_partitions_under_replicated{job="tidelog"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Partitions led by {{ $labels.instance }} have replicas that aren't in sync"
          description: "Under-replicated partitions: {{ $value }}. If one more node fails, they may refuse writes."
          runbook_url: "docs/operations/runbooks.md#underreplicated"
      # A follower that is catching up raises no alert, however far behind it is.
      - alert: RackLossWouldStopWrites
        expr: max by (job, kind) (tidelog_node_problem{job="tidelog", kind=~"replicas_in_one_rack|voters_in_one_rack"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The loss of one rack would stop writes ({{ $labels.kind }})"
          description: "`tidelog status` names the rack and the repair, which is usually `tidelog cluster rebalance`."
          runbook_url: "docs/operations/runbooks.md#racklosswouldstopwrites"
      - alert: FollowerFallingBehind
        expr: tidelog_replication_lag_records{job="tidelog"} > 10000 and tidelog_replication_lag_records{job="tidelog"} > tidelog_replication_lag_records{job="tidelog"} offset 5m
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.follower }} keeps falling behind {{ $labels.instance }}"
          description: "It lacks {{ $value | humanize }} records of one partition, and the number keeps growing. At this pace it never catches up."
          runbook_url: "docs/operations/runbooks.md#followerfallingbehind"
      # Uses the smallest lag: one dead follower beside one that is in sync is UnderReplicated.
      - alert: ReplicationStalled
        expr: min by (job, instance) (tidelog_replication_lag_records{job="tidelog"}) > 0 and on (job, instance) rate(tidelog_replication_bytes_out_total{job="tidelog"}[2m]) == 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "No follower replicates from {{ $labels.instance }}"
          description: "All of its followers lack records, and it has sent them nothing for five minutes. These records may be on this node only."
          runbook_url: "docs/operations/runbooks.md#replicationstalled"
      # Restarting all nodes in turn moves each partition's leader away and back: twice.
      # Partitions that were deleted since then still count.
      - alert: PartitionLeadersUnstable
        expr: sum by (job) (increase(tidelog_partition_elections_total{job="tidelog"}[30m])) > 3 * max_over_time(sum by (job) (tidelog_partitions{job="tidelog"})[30m:1m])
        labels: {severity: warning}
        annotations:
          summary: "Partition leaders keep changing"
          description: "{{ $value | humanize }} changes in half an hour. Each interrupts clients for a moment. A node keeps failing and returning."
          runbook_url: "docs/operations/runbooks.md#partitionleadersunstable"
      - alert: TruncatedRecords
        expr: tidelog_log_truncated_files{job="tidelog"} > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has truncated acknowledged records"
          description: "The node keeps a copy for 7 days. `tidelog wal truncated` lists and prints the records."
          runbook_url: "docs/operations/runbooks.md#truncatedrecords"
      - alert: ClockSkewed
        expr: abs(tidelog_clock_skew_seconds{job="tidelog"}) > 30
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}"
          description: "Retention and expiry use the earlier time, so nothing is deleted early yet. A second wrong clock could delete records."
          runbook_url: "docs/operations/runbooks.md#clockskewed"
      - alert: OpenFilesNearLimit
        expr: process_open_fds{job="tidelog"} / process_max_fds{job="tidelog"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running out of file descriptors"
          description: "{{ $value | humanizePercentage }} of the file descriptors are in use. At the limit, the node refuses new connections."
          runbook_url: "docs/operations/runbooks.md#openfilesnearlimit"
      - alert: ConnectionsNearLimit
        expr: sum by (instance) (tidelog_connections{job="tidelog"}) / on (instance) sum by (instance) (tidelog_connections_limit{job="tidelog"}) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running out of connections"
          description: "{{ $value | humanizePercentage }} of the allowed connections are open. At the limit, the node refuses new ones."
          runbook_url: "docs/operations/runbooks.md#connectionsnearlimit"

  - name: tidelog-clients
    rules:
      - alert: LimitAlmostReached
        expr: tidelog_limit_usage_ratio{job="tidelog"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is close to its limit {{ $labels.setting }}"
          description: "{{ $value | humanizePercentage }} are in use. At the limit, the node rejects new work."
          runbook_url: "docs/operations/runbooks.md#limitalmostreached"
      # The window bridges the pauses of a client that retries. One rejection raises no alert.
      - alert: LimitReached
        expr: max_over_time(tidelog_limit_rejecting{job="tidelog"}[2m]) == 1
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects work at its limit {{ $labels.setting }}"
          description: "`tidelog status` says what it rejects."
          runbook_url: "docs/operations/runbooks.md#limitreached"
      # A leader change causes errors for a few seconds, which producers retry.
      - alert: ProduceErrors
        expr: sum by (job, topic) (rate(tidelog_topic_produce_errors_total{job="tidelog"}[2m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Writes to {{ $labels.topic }} keep failing"
          description: "{{ $value | humanize }} errors a second. tidelog_request_errors_total has their codes."
          runbook_url: "docs/operations/runbooks.md#produceerrors"
      - record: group_topic:tidelog_group_lag_records:sum
        expr: sum by (job, group, topic) (tidelog_group_lag_records{job="tidelog"})
      # No number of records suits every topic, so the age of the oldest unread record decides.
      - alert: ConsumerLagGrowing
        expr: group_topic:tidelog_group_lag_records:sum{group!~"tidelog-way-back-.*"} > group_topic:tidelog_group_lag_records:sum offset 5m and max by (job, group, topic) (tidelog_group_lag_seconds{job="tidelog"}) > 300
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The group {{ $labels.group }} keeps falling behind in {{ $labels.topic }}"
          description: "It has {{ $value | humanize }} unread records. The oldest is over five minutes old, and their number keeps growing."
          runbook_url: "docs/operations/runbooks.md#consumerlaggrowing"
      - alert: UnreadRecordsAtRisk
        expr: min by (job, group, topic) (tidelog_group_retention_left_seconds{job="tidelog"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Retention will soon delete records of {{ $labels.topic }} that the group {{ $labels.group }} has not read"
          description: "The time left is {{ $value | humanizeDuration }}."
          runbook_url: "docs/operations/runbooks.md#unreadrecordsatrisk"
      - alert: RetentionHoldProblem
        expr: tidelog_node_problem{job="tidelog", kind=~"hold_ends_soon|hold_without_offset"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports {{ $labels.kind }} for retention.groups"
          description: "`tidelog status` has the details and the remedy."
          runbook_url: "docs/operations/runbooks.md#retentionholdproblem"

  - name: tidelog-authorization
    rules:
      - alert: RequestsRefused
        expr: increase(tidelog_authorizer_refusals_total{job="tidelog"}[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps refusing requests"
          description: "ACLs deny the requests of a client. `tidelog acl why` shows the missing permission."
          runbook_url: "docs/operations/runbooks.md#requestsrefused"

      # A rolling restart that adds the authorizer should be over in less time.
      - alert: AuthorizerMissing
        expr: tidelog_authorizer_enabled{job="tidelog"} == 0 and on (job) tidelog_authorizer_enabled{job="tidelog"} == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} allows every request"
          description: "It has no authorizer, while other nodes check ACLs."
          runbook_url: "docs/operations/runbooks.md#authorizermissing"
      - alert: TokensUnverified
        expr: tidelog_node_problem{job="tidelog", kind="tokens_unverified"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} admits tokens that are not meant for it"
          description: "It doesn't verify their signature."
          runbook_url: "docs/operations/runbooks.md#tokensunverified"
      - alert: AclsNotEnforced
        expr: tidelog_authorizer_observing{job="tidelog"} == 1
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not enforce its ACLs"
          description: "authorizer.mode is observe, so every client can do anything."
          runbook_url: "docs/operations/runbooks.md#aclsnotenforced"

      - alert: AuditLinesDropped
        expr: increase(tidelog_audit_lines_dropped_total{job="tidelog"}[30m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The audit log of {{ $labels.instance }} is incomplete"
          description: "Its disk is full, fails or is too slow."
          runbook_url: "docs/operations/runbooks.md#auditlinesdropped"

  - name: tidelog-storage
    rules:
      - alert: DiskFillingUp
        expr: tidelog_storage_free_bytes{job="tidelog"} / tidelog_storage_total_bytes{job="tidelog"} < 0.3 and predict_linear(tidelog_storage_free_bytes{job="tidelog"}[1h], 6 * 3600) < 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within six hours"
          description: "{{ $value | humanizePercentage }} of the data directory's disk is free, and the trend of the last hour uses that up."
          runbook_url: "docs/operations/runbooks.md#diskfillingup"
      - alert: DiskAlmostFull
        expr: tidelog_storage_free_bytes{job="tidelog"} / tidelog_storage_total_bytes{job="tidelog"} < 0.05
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has almost no disk space left"
          description: "{{ $value | humanizePercentage }} of the data directory's disk is free. Once it is full, the node refuses writes."
          runbook_url: "docs/operations/runbooks.md#diskalmostfull"
      - alert: DiskFull
        expr: tidelog_wal_disk_full{job="tidelog"} == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes: its disk is full"
          description: "Producers get KAFKA_STORAGE_ERROR, which they retry, until there is space again. Acknowledged records are kept."
          runbook_url: "docs/operations/runbooks.md#diskfull"
      - alert: WalSyncSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(tidelog_wal_fsync_duration_seconds_bucket{job="tidelog"}[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Syncs are slow on {{ $labels.instance }}"
          description: "One in a hundred syncs of the write-ahead log takes over {{ $value | humanizeDuration }}. Every acknowledged write waits for a sync."
          runbook_url: "docs/operations/runbooks.md#walsyncslow"
      - alert: SlowDisk
        expr: tidelog_node_problem{job="tidelog", kind="slow_disk"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is much slower than the others"
          description: "The node stays out of the ISRs that have enough other replicas, so the cluster has less redundancy."
          runbook_url: "docs/operations/runbooks.md#slowdisk"
      # WalSyncSlow can't see this: a sync is measured only when it ends.
      - alert: DiskHangs
        expr: tidelog_raft_log_sync_overdue{job="tidelog"} == 1 or max without (kind) (tidelog_node_problem{job="tidelog", kind="disk_hangs"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} hangs"
          description: "A sync has not returned for a minute. The node acknowledges no writes until it does."
          runbook_url: "docs/operations/runbooks.md#diskhangs"
      - alert: CompactionBehind
        expr: tidelog_node_problem{job="tidelog", kind="compaction_behind"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Compaction is falling behind on {{ $labels.instance }}"
          description: "A partition has been due for compaction for over an hour, or its passes keep failing, so replaced records take disk space."
          runbook_url: "docs/operations/runbooks.md#compactionbehind"
      - alert: TombstonesWaitForReplica
        expr: tidelog_log_cleaner_tombstone_wait_seconds{job="tidelog"} > 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Compaction on {{ $labels.instance }} keeps tombstones for an absent replica"
          description: "After log.cleaner.replica.wait.max.ms they are removed, and the replica must copy its partitions again."
          runbook_url: "docs/operations/runbooks.md#tombstoneswaitforreplica"
      - alert: LogDamaged
        expr: tidelog_partitions_unavailable{job="tidelog"} + tidelog_partitions_damaged{job="tidelog"} > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has damaged data on its disk"
          description: "The node refuses requests for damaged or lost records. /readyz names the partitions, and the node's log names the files."
          runbook_url: "docs/operations/runbooks.md#logdamaged"
      # A start finds damage before the first scrape, so Prometheus may see no increase.
      - alert: DiskCorruptedData
        expr: increase(tidelog_wal_corrupt_records_total{job="tidelog"}[10m]) + increase(tidelog_wal_damaged_ranges_total{job="tidelog"}[10m]) > 0
          or (tidelog_wal_corrupt_records_total{job="tidelog"} + tidelog_wal_damaged_ranges_total{job="tidelog"} > 0
          and process_start_time_seconds{job="tidelog"} > time() - 600)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found damaged data in the last ten minutes"
          description: "The disk may be failing, even if the node has repaired the data."
          runbook_url: "docs/operations/runbooks.md#diskcorrupteddata"
      # Every node exports the cluster's list. The notes of groups that no topic names page nobody.
      - alert: LossRecorded
        expr: max by (job, kind) (tidelog_node_recorded_losses{job="tidelog", kind!~"deleted_unread_idle|offset_expired"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The cluster has recorded a loss of the kind {{ $labels.kind }}"
          description: "It is reported until it is repaired or acknowledged. `tidelog loss list` has the details."
          runbook_url: "docs/operations/runbooks.md#lossrecorded"

  - name: tidelog-tiered-storage
    rules:
      - alert: RemoteStoreFailing
        expr: tidelog_node_problem{job="tidelog", kind="remote_store_failing"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} can't use the remote store"
          description: "Uploads, remote reads or new replicas fail, and the disk fills meanwhile. `tidelog status` has the cause."
          runbook_url: "docs/operations/runbooks.md#remotestorefailing"
      - alert: RemoteLogDamaged
        expr: sum by (job, instance) (increase(tidelog_remote_failures_total{job="tidelog", cause="damage"}[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found a missing or damaged object in the remote store"
          description: "Its records can't be read. `tidelog status` and the node's log name the object and the partition."
          runbook_url: "docs/operations/runbooks.md#remotelogdamaged"
      - alert: RemoteUploadLagging
        expr: tidelog_remote_upload_lag_seconds{job="tidelog"} > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Uploads from {{ $labels.instance }} are behind"
          description: "An upload has been due for {{ $value | humanizeDuration }}. Records stay on the disk until they are uploaded."
          runbook_url: "docs/operations/runbooks.md#remoteuploadlagging"
      - alert: RemoteSweepFailing
        expr: tidelog_node_problem{job="tidelog", kind="remote_sweep_failing"} == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can't maintain the remote store"
          description: "Deleted records stay in the store, or a fork is not copied yet. `tidelog status` has the cause."
          runbook_url: "docs/operations/runbooks.md#remotesweepfailing"
      # A node whose metadata lags reports a higher age.
      - alert: BackupsLagging
        expr: min by (job) (tidelog_backup_age_seconds{job="tidelog"}) > 3 * max by (job) (tidelog_backup_interval_seconds{job="tidelog"}) + 300
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The cluster takes no complete restore point"
          description: "A disaster would lose the last {{ $value | humanizeDuration }}. `tidelog backup create` names the cause."
          runbook_url: "docs/operations/runbooks.md#backupslagging"
      - alert: RestoreFailing
        expr: tidelog_node_problem{job="tidelog", kind="restore_failing"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A restore fails on {{ $labels.instance }}"
          description: "Some restored partitions don't serve yet. `tidelog status` has the cause."
          runbook_url: "docs/operations/runbooks.md#restorefailing"
      # Only the active controller exports a mirror's state, so these rules drop the instance.
      - alert: RegistryProblem
        expr: tidelog_node_problem{job="tidelog", kind=~"registry_damaged|registry_read_only|registry_unavailable"} == 1
        for: 2m
        labels: {severity: '{{ if eq $labels.kind "registry_read_only" }}warning{{ else }}critical{{ end }}'}
        annotations:
          summary: "The schema registry of {{ $labels.instance }} has the problem {{ $labels.kind }}"
          description: "Producers may be unable to register schemas. `tidelog status` has the cause and the remedy."
          runbook_url: "docs/operations/runbooks.md#registryproblem"
      - alert: MirrorProblem
        expr: max by (job, mirror, kind) (tidelog_mirror_problem{job="tidelog"}) == 1
        for: 3m
        labels: {severity: '{{ if eq $labels.kind "unverified" }}warning{{ else }}critical{{ end }}'}
        annotations:
          summary: "Mirror {{ $labels.mirror }} has the problem {{ $labels.kind }}"
          description: "The copy may be incomplete. `tidelog status` has the cause and the remedy."
          runbook_url: "docs/operations/runbooks.md#mirrorproblem"
      # A round waits for all partitions, so its age covers their lag.
      - alert: MirrorBehind
        expr: >-
          min by (job, mirror) (tidelog_mirror_round_age_seconds{job="tidelog"}) > 600
          unless on (job, mirror) min_over_time(tidelog_mirror_problem{job="tidelog", kind=~"stopped|missing|failing"}[3m]) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Mirror {{ $labels.mirror }} is behind its source"
          description: "After a disaster, groups would go back by {{ $value | humanizeDuration }}, and as much may be lost."
          runbook_url: "docs/operations/runbooks.md#mirrorbehind"
      - alert: MirrorMissedRecords
        expr: sum by (job) (increase(tidelog_mirror_missed_offsets_total{job="tidelog"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A mirror's source has deleted records before they were copied"
          description: "The copy continues after them. The leader's log names the partition and the offsets."
          runbook_url: "docs/operations/runbooks.md#mirrormissedrecords"
      - alert: WayBackBroken
        expr: max by (job, mirror) (tidelog_mirror_way_back_broken{job="tidelog"}) == 1
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "The way back of mirror {{ $labels.mirror }} is broken"
          description: "The mirror's source may lack new records. `tidelog status` has the cause and the remedy."
          runbook_url: "docs/operations/runbooks.md#waybackbroken"
      # Group offsets wait for all partitions, so their age covers the lag.
      - alert: WayBackBehind
        expr: >-
          min by (job, mirror) (tidelog_mirror_way_back_round_age_seconds{job="tidelog"}) > 600
          unless on (job, mirror) min_over_time(tidelog_mirror_way_back_broken{job="tidelog"}[3m]) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The way back of mirror {{ $labels.mirror }} is behind"
          description: "If this cluster failed now, groups would go back by {{ $value | humanizeDuration }} at the mirror's source."
          runbook_url: "docs/operations/runbooks.md#waybackbehind"

  - name: tidelog-metadata
    rules:
      - alert: RaftNoLeader
        expr: tidelog_raft_leader_id{job="tidelog"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no active controller"
          description: "Topics and settings can't change through this node. Partitions work while all their replicas are in sync."
          runbook_url: "docs/operations/runbooks.md#raftnoleader"
      # A node reaches itself and those that it has a connection to. It may never have had any.
      - record: instance:tidelog_nodes_reached:count
        expr: 1 + (count by (job, instance) (tidelog_peer_connections{job="tidelog"} > 0) or on (job, instance) 0 * tidelog_raft_voters{job="tidelog"})
      - alert: RaftMajorityLost
        # The first condition counts learners too, but also covers nodes that are still starting.
        expr: >-
          instance:tidelog_nodes_reached:count <= on (job, instance) tidelog_raft_voters{job="tidelog"} / 2
          or on (job, instance) tidelog_raft_voters_unreachable{job="tidelog"} > on (job, instance) tidelog_raft_voters{job="tidelog"} / 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reaches too few nodes for a majority"
          description: "Until more nodes return, topics and settings can't change, and partitions can't get a new leader."
          runbook_url: "docs/operations/runbooks.md#raftmajoritylost"
      - alert: RaftNodeBehind
        expr: tidelog_raft_peer_lag_entries{job="tidelog"} > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A node is far behind in the metadata log"
          description: "The node with Raft id {{ $labels.peer }} lacks {{ $value }} entries of the metadata log. If it is a voter and another one fails, topics and settings can't change until it has caught up."
          runbook_url: "docs/operations/runbooks.md#raftnodebehind"
      - alert: RaftLeaderUnstable
        expr: increase(tidelog_raft_leader_changes_total{job="tidelog"}[10m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "The active controller of {{ $labels.instance }} keeps changing"
          description: "{{ $value | humanize }} changes in ten minutes. Each time, topics and settings can't change for a moment."
          runbook_url: "docs/operations/runbooks.md#raftleaderunstable"
      - alert: NodesUnreachable
        expr: instance:tidelog_nodes_reached:count < on (job, instance) tidelog_raft_voters{job="tidelog"} + on (job, instance) tidelog_raft_learners{job="tidelog"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can't connect to all nodes of its cluster"
          description: "Nodes that it reaches, itself included: {{ $value }}."
          runbook_url: "docs/operations/runbooks.md#nodesunreachable"
      # Counts the minutes with such reads, not the reads. One read returns up to 256 KiB, so their
      # rate is low even for a node that is far behind. One catch-up falls into a few minutes at most.
      - alert: RaftWalFallbackHigh
        expr: changes(sum by (instance) (tidelog_raft_wal_fallback_total{job="tidelog"})[30m:1m]) >= 6
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps reading metadata entries that are no longer in memory"
          description: "It did so in {{ $value }} of the last 30 minutes. A node keeps falling behind, or too few entries are kept in memory."
          runbook_url: "docs/operations/runbooks.md#raftwalfallbackhigh"
      # A window as long as `for` would fire after a short burst of slow reads had ended.
      - alert: RaftWalFallbackSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(tidelog_raft_wal_fallback_duration_seconds_bucket{job="tidelog"}[2m]))) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Reads of old metadata entries are slow on {{ $labels.instance }}"
          description: "One in a hundred reads of entries that are no longer in memory takes over {{ $value | humanizeDuration }}."
          runbook_url: "docs/operations/runbooks.md#raftwalfallbackslow"

  - name: tidelog-certificates
    rules:
      # The last fifth of the lifetime keeps short-lived certificates quiet while they are renewed.
      - alert: CertificateExpiring
        expr: (tidelog_tls_certificate_expiry_timestamp_seconds{job="tidelog"} - time() > 0) < clamp_max(tidelog_tls_certificate_lifetime_seconds{job="tidelog"} / 5, 14 * 86400)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires soon"
          description: "{{ $labels.subject }} in the {{ $labels.store }} of {{ $labels.listener }} expires in {{ $value | humanizeDuration }}."
          runbook_url: "docs/operations/runbooks.md#certificateexpiring"
      - alert: CertificateExpired
        expr: tidelog_tls_certificate_expiry_timestamp_seconds{job="tidelog", store="keystore"} <= time()
        labels: {severity: critical}
        annotations:
          summary: "A certificate of {{ $labels.instance }} has expired"
          description: "{{ $labels.listener }} presents {{ $labels.subject }}, so new connections fail."
          runbook_url: "docs/operations/runbooks.md#certificateexpired"
      - alert: CertificateReloadFailing
        expr: tidelog_tls_reload_failing{job="tidelog"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can't use its keystore or truststore"
          description: "{{ $labels.listener }} keeps its previous certificates. The node would not start with these files."
          runbook_url: "docs/operations/runbooks.md#certificatereloadfailing"

      # A rolling restart that adds TLS should be over in less time.
      - alert: PlaintextPeersAllowed
        expr: >-
          (tidelog_peer_tls_enabled{job="tidelog"} == 1 unless tidelog_peer_tls_required{job="tidelog"} == 1)
          or (tidelog_peer_login_enabled{job="tidelog"} == 1 unless tidelog_peer_login_required{job="tidelog"} == 1)
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} still admits nodes without TLS or a login"
          description: "cluster.plaintext.allowed is true, so anyone who reaches the controller listener can act as a node."
          runbook_url: "docs/operations/runbooks.md#plaintextpeersallowed"

  - name: tidelog-transactions
    rules:
      # Twice the default of transaction.max.timeout.ms, after which a coordinator aborts.
      - alert: OldestOpenTransaction
        expr: tidelog_partition_transaction_oldest_seconds{job="tidelog"} > 1800
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A transaction blocks consumers on {{ $labels.instance }}"
          description: "It has been open for {{ $value | humanizeDuration }}. Consumers with read_committed read nothing after its first record."
          runbook_url: "docs/operations/runbooks.md#oldestopentransaction"

  - name: tidelog-logins
    rules:
      # A mistyped password is no incident. A client that keeps retrying is one.
      - alert: LoginsFailing
        expr: increase(tidelog_logins_total{job="tidelog",result!="accepted"}[5m]) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Logins keep failing on {{ $labels.instance }}"
          description: "More than 10 logins in 5 minutes were {{ $labels.result }} on the listener {{ $labels.listener }}."
          runbook_url: "docs/operations/runbooks.md#loginsfailing"

  - name: tidelog-watchdog
    rules:
      - alert: Watchdog
        expr: vector(1)
        labels: {severity: none}
        annotations:
          summary: "Always fires"
          description: "Route this alert to a service that notifies you when it stops: Prometheus or Alertmanager is down then."
          runbook_url: "docs/operations/runbooks.md#watchdog"
