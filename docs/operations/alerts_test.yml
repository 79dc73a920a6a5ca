# `promtool test rules alerts_test.yml`: every rule fires, stays quiet where it should, and resolves.
rule_files: [alerts.yml]
evaluation_interval: 15s

tests:
  - name: NodeDown fires after a minute and resolves
    interval: 15s
    input_series:
      - {series: 'up{job="tidelog",instance="a"}', values: '1x8 0x12 1x20'}
      - {series: 'up{job="node",instance="b"}', values: '0x40'}
    alert_rule_test:
      - {alertname: NodeDown, eval_time: 2m, exp_alerts: []}
      - {alertname: NodeDown, eval_time: 3m, exp_alerts: []}
      - alertname: NodeDown
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: a}
            exp_annotations:
              summary: a does not respond
              description: Prometheus got no metrics from a for a minute. The node, its machine or the network is down.
              runbook_url: docs/operations/runbooks.md#nodedown
      - {alertname: NodeDown, eval_time: 6m, exp_alerts: []}

  - name: RegistryProblem only warns during a move, and resolves
    interval: 15s
    input_series:
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="registry_unavailable"}', values: '1x12 0x20'}
      - {series: 'tidelog_node_problem{job="tidelog",instance="b",kind="registry_read_only"}', values: '1x12 0x20'}
    alert_rule_test:
      - {alertname: RegistryProblem, eval_time: 1m, exp_alerts: []}
      - alertname: RegistryProblem
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: a, kind: registry_unavailable}
            exp_annotations:
              summary: The schema registry of a has the problem registry_unavailable
              description: Producers may be unable to register schemas. `tidelog status` has the cause and the remedy.
              runbook_url: docs/operations/runbooks.md#registryproblem
          - exp_labels: {severity: warning, job: tidelog, instance: b, kind: registry_read_only}
            exp_annotations:
              summary: The schema registry of b has the problem registry_read_only
              description: Producers may be unable to register schemas. `tidelog status` has the cause and the remedy.
              runbook_url: docs/operations/runbooks.md#registryproblem
      - {alertname: NodeProblem, eval_time: 3m, exp_alerts: []}
      - {alertname: RegistryProblem, eval_time: 5m, exp_alerts: []}

  - name: PartitionsWithoutLeader fires once for a cluster, and not while a node restarts
    interval: 15s
    input_series:
      # b leads the metadata of a and b. c is a cluster of its own, whose node restarts in 45 s.
      - {series: 'tidelog_partitions_without_leader{job="tidelog",instance="a"}', values: '0x8 7x12 0x20'}
      - {series: 'tidelog_partitions_without_leader{job="tidelog",instance="b"}', values: '0x8 7x12 0x20'}
      - {series: 'tidelog_partitions_without_leader{job="tidelog",instance="c"}', values: '0x12 4x2 0x26'}
      - {series: 'tidelog_controller_active{job="tidelog",instance="a"}', values: '0x40'}
      - {series: 'tidelog_controller_active{job="tidelog",instance="b"}', values: '1x40'}
      - {series: 'tidelog_controller_active{job="tidelog",instance="c"}', values: '1x40'}
    alert_rule_test:
      - {alertname: PartitionsWithoutLeader, eval_time: 3m, exp_alerts: []}
      - alertname: PartitionsWithoutLeader
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: b}
            exp_annotations:
              summary: Partitions have no leader in the cluster of b
              description: "Offline partitions, which clients cannot write or read: 7. `tidelog status` names them and the missing brokers."
              runbook_url: docs/operations/runbooks.md#partitionswithoutleader
      - {alertname: PartitionsWithoutLeader, eval_time: 6m, exp_alerts: []}

  - name: TruncatedRecords fires at once and ends with the last file
    interval: 15s
    input_series:
      - {series: 'tidelog_log_truncated_files{job="tidelog",instance="a"}', values: '0x8 2x8 0x8'}
    alert_rule_test:
      - {alertname: TruncatedRecords, eval_time: 1m, exp_alerts: []}
      - alertname: TruncatedRecords
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: a}
            exp_annotations:
              summary: a has truncated acknowledged records
              description: The node keeps a copy for 7 days. `tidelog wal truncated` lists and prints the records.
              runbook_url: docs/operations/runbooks.md#truncatedrecords
      - {alertname: TruncatedRecords, eval_time: 6m, exp_alerts: []}

  - name: TooFewReplicasInSync fires after a minute and resolves
    interval: 15s
    input_series:
      - {series: 'tidelog_partitions_under_min_isr{job="tidelog",instance="a"}', values: '0x8 3x12 0x20'}
      - {series: 'tidelog_partitions_under_min_isr{job="tidelog",instance="b"}', values: '0x12 3x2 0x26'}
    alert_rule_test:
      - {alertname: TooFewReplicasInSync, eval_time: 3m, exp_alerts: []}
      - alertname: TooFewReplicasInSync
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: a}
            exp_annotations:
              summary: "a refuses writes: too few replicas are in sync"
              description: "Partitions that acknowledge no writes: 3. Other nodes are down or too slow."
              runbook_url: docs/operations/runbooks.md#toofewreplicasinsync
      - {alertname: TooFewReplicasInSync, eval_time: 6m, exp_alerts: []}

  - name: UnderReplicated stays quiet while a node restarts
    interval: 1m
    input_series:
      - {series: 'tidelog_partitions_under_replicated{job="tidelog",instance="a"}', values: '0x5 9x10 0x10'}
      - {series: 'tidelog_partitions_under_replicated{job="tidelog",instance="b"}', values: '0x5 9x2 0x18'}
    alert_rule_test:
      - {alertname: UnderReplicated, eval_time: 9m, exp_alerts: []}
      - alertname: UnderReplicated
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a}
            exp_annotations:
              summary: Partitions led by a have replicas that aren't in sync
              description: "Under-replicated partitions: 9. If one more node fails, they may refuse writes."
              runbook_url: docs/operations/runbooks.md#underreplicated
      - {alertname: UnderReplicated, eval_time: 20m, exp_alerts: []}

  - name: FollowerFallingBehind fires for a lag that grows, not for one that falls or is small
    interval: 1m
    input_series:
      # 2 falls behind for 20 minutes and then catches up. 3 is new and copies. 4 lacks a few records.
      - {series: 'tidelog_replication_lag_records{job="tidelog",instance="a",follower="2"}', values: '0+20000x20 380000-20000x19'}
      - {series: 'tidelog_replication_lag_records{job="tidelog",instance="a",follower="3"}', values: '0x5 900000-20000x34'}
      - {series: 'tidelog_replication_lag_records{job="tidelog",instance="a",follower="4"}', values: '0+10x40'}
    alert_rule_test:
      - {alertname: FollowerFallingBehind, eval_time: 14m, exp_alerts: []}
      - alertname: FollowerFallingBehind
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a, follower: "2"}
            exp_annotations:
              summary: Node 2 keeps falling behind a
              description: It lacks 360k records of one partition, and the number keeps growing. At this pace it never catches up.
              runbook_url: docs/operations/runbooks.md#followerfallingbehind
      - {alertname: FollowerFallingBehind, eval_time: 25m, exp_alerts: []}

  - name: ReplicationStalled fires when records are due and no bytes flow, not for an idle leader
    interval: 1m
    input_series:
      # a sends nothing from minute 5 to 15. b is idle, and one of its followers is dead. c is busy.
      - {series: 'tidelog_replication_lag_records{job="tidelog",instance="a",follower="2"}', values: '0x5 40x9 0x10'}
      - {series: 'tidelog_replication_lag_records{job="tidelog",instance="a",follower="3"}', values: '0x5 40x9 0x10'}
      - {series: 'tidelog_replication_bytes_out_total{job="tidelog",instance="a"}', values: '0+1000x5 5000x9 6000+1000x10'}
      - {series: 'tidelog_replication_lag_records{job="tidelog",instance="b",follower="1"}', values: '0x26'}
      - {series: 'tidelog_replication_lag_records{job="tidelog",instance="b",follower="4"}', values: '70x26'}
      - {series: 'tidelog_replication_bytes_out_total{job="tidelog",instance="b"}', values: '5000x26'}
      - {series: 'tidelog_replication_lag_records{job="tidelog",instance="c",follower="1"}', values: '40x26'}
      - {series: 'tidelog_replication_bytes_out_total{job="tidelog",instance="c"}', values: '0+1000x26'}
    alert_rule_test:
      - {alertname: ReplicationStalled, eval_time: 8m, exp_alerts: []}
      - alertname: ReplicationStalled
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: a}
            exp_annotations:
              summary: No follower replicates from a
              description: All of its followers lack records, and it has sent them nothing for five minutes. These records may be on this node only.
              runbook_url: docs/operations/runbooks.md#replicationstalled
      - {alertname: ReplicationStalled, eval_time: 17m, exp_alerts: []}

  - name: PartitionLeadersUnstable fires for a node that keeps going away, not for a restart of all
    interval: 1m
    input_series:
      # Of 30 partitions each node leads half.
      - {series: 'tidelog_partitions{job="tidelog",instance="a"}', values: '15x150'}
      - {series: 'tidelog_partitions{job="tidelog",instance="b"}', values: '15x150'}
      # In minute 5 each node takes over from the other, which restarts. From minute 60 to 90 it is
      # always a that goes away, and b that takes over.
      - {series: 'tidelog_partition_elections_total{job="tidelog",instance="a"}', values: '15x5 30x144'}
      - {series: 'tidelog_partition_elections_total{job="tidelog",instance="b"}', values: '15x5 30x54 30+5x30 180x60'}
    alert_rule_test:
      - {alertname: PartitionLeadersUnstable, eval_time: 20m, exp_alerts: []}
      - alertname: PartitionLeadersUnstable
        eval_time: 88m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog}
            exp_annotations:
              summary: Partition leaders keep changing
              description: 135 changes in half an hour. Each interrupts clients for a moment. A node keeps failing and returning.
              runbook_url: docs/operations/runbooks.md#partitionleadersunstable
      - {alertname: PartitionLeadersUnstable, eval_time: 130m, exp_alerts: []}

  - name: ClockSkewed fires for a clock that is ahead or behind, and not for a small skew
    interval: 15s
    input_series:
      - {series: 'tidelog_clock_skew_seconds{job="tidelog",instance="a"}', values: '0x8 2592000x16 0x20'}
      - {series: 'tidelog_clock_skew_seconds{job="tidelog",instance="b"}', values: '0x8 -90x16 0x20'}
      - {series: 'tidelog_clock_skew_seconds{job="tidelog",instance="c"}', values: '2x44'}
    alert_rule_test:
      - {alertname: ClockSkewed, eval_time: 3m, exp_alerts: []}
      - alertname: ClockSkewed
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a}
            exp_annotations:
              summary: The clock of a is off by 30d 0h 0m 0s
              description: Retention and expiry use the earlier time, so nothing is deleted early yet. A second wrong clock could delete records.
              runbook_url: docs/operations/runbooks.md#clockskewed
          - exp_labels: {severity: warning, job: tidelog, instance: b}
            exp_annotations:
              summary: The clock of b is off by 1m 30s
              description: Retention and expiry use the earlier time, so nothing is deleted early yet. A second wrong clock could delete records.
              runbook_url: docs/operations/runbooks.md#clockskewed
      - {alertname: ClockSkewed, eval_time: 8m, exp_alerts: []}

  - name: OpenFilesNearLimit
    interval: 1m
    input_series:
      - {series: 'process_open_fds{job="tidelog",instance="a"}', values: '100x5 900x10 100x10'}
      - {series: 'process_max_fds{job="tidelog",instance="a"}', values: '1000x30'}
    alert_rule_test:
      - {alertname: OpenFilesNearLimit, eval_time: 9m, exp_alerts: []}
      - alertname: OpenFilesNearLimit
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a}
            exp_annotations:
              summary: a is running out of file descriptors
              description: 90% of the file descriptors are in use. At the limit, the node refuses new connections.
              runbook_url: docs/operations/runbooks.md#openfilesnearlimit
      - {alertname: OpenFilesNearLimit, eval_time: 18m, exp_alerts: []}

  - name: ConnectionsNearLimit adds up the listeners
    interval: 1m
    input_series:
      - {series: 'tidelog_connections{job="tidelog",instance="a",listener="IN"}', values: '450x15 0x10'}
      - {series: 'tidelog_connections{job="tidelog",instance="a",listener="OUT"}', values: '450x15 0x10'}
      - {series: 'tidelog_connections_limit{job="tidelog",instance="a"}', values: '1000x30'}
      - {series: 'tidelog_connections{job="tidelog",instance="b",listener="IN"}', values: '450x30'}
      - {series: 'tidelog_connections_limit{job="tidelog",instance="b"}', values: '1000x30'}
    alert_rule_test:
      - {alertname: ConnectionsNearLimit, eval_time: 4m, exp_alerts: []}
      - alertname: ConnectionsNearLimit
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: a is running out of connections
              description: 90% of the allowed connections are open. At the limit, the node refuses new ones.
              runbook_url: docs/operations/runbooks.md#connectionsnearlimit
      - {alertname: ConnectionsNearLimit, eval_time: 18m, exp_alerts: []}

  - name: CertificateExpiring ignores a short-lived certificate, and ends with the renewal
    interval: 1m
    input_series:
      - {series: 'tidelog_tls_certificate_expiry_timestamp_seconds{job="tidelog",instance="a",listener="SSL",store="keystore",subject="CN=a"}', values: '87000x15 31536000x10'}
      - {series: 'tidelog_tls_certificate_lifetime_seconds{job="tidelog",instance="a",listener="SSL",store="keystore",subject="CN=a"}', values: '31536000x30'}
      - {series: 'tidelog_tls_certificate_expiry_timestamp_seconds{job="tidelog",instance="b",listener="SSL",store="keystore",subject="CN=b"}', values: '43200x30'}
      - {series: 'tidelog_tls_certificate_lifetime_seconds{job="tidelog",instance="b",listener="SSL",store="keystore",subject="CN=b"}', values: '86400x30'}
      - {series: 'tidelog_tls_certificate_expiry_timestamp_seconds{job="tidelog",instance="c",listener="SSL",store="keystore",subject="CN=c"}', values: '1728000x30'}
      - {series: 'tidelog_tls_certificate_lifetime_seconds{job="tidelog",instance="c",listener="SSL",store="keystore",subject="CN=c"}', values: '31536000x30'}
      - {series: 'tidelog_tls_certificate_expiry_timestamp_seconds{job="tidelog",instance="d",listener="SSL",store="truststore",subject="CN=d"}', values: '0x30'}
      - {series: 'tidelog_tls_certificate_lifetime_seconds{job="tidelog",instance="d",listener="SSL",store="truststore",subject="CN=d"}', values: '31536000x30'}
    alert_rule_test:
      - {alertname: CertificateExpiring, eval_time: 4m, exp_alerts: []}
      - alertname: CertificateExpiring
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a, listener: SSL, store: keystore, subject: CN=a}
            exp_annotations:
              summary: A certificate of a expires soon
              description: CN=a in the keystore of SSL expires in 1d 0h 0m 0s.
              runbook_url: docs/operations/runbooks.md#certificateexpiring
      - {alertname: CertificateExpiring, eval_time: 18m, exp_alerts: []}

  - name: CertificateExpired ignores an old CA in the truststore, and ends with the renewal
    interval: 1m
    input_series:
      - {series: 'tidelog_tls_certificate_expiry_timestamp_seconds{job="tidelog",instance="a",listener="SSL",store="keystore",subject="CN=a"}', values: '300x15 31536000x10'}
      - {series: 'tidelog_tls_certificate_expiry_timestamp_seconds{job="tidelog",instance="b",listener="SSL",store="truststore",subject="CN=b"}', values: '300x30'}
    alert_rule_test:
      - {alertname: CertificateExpired, eval_time: 4m, exp_alerts: []}
      - alertname: CertificateExpired
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: a, listener: SSL, store: keystore, subject: CN=a}
            exp_annotations:
              summary: A certificate of a has expired
              description: SSL presents CN=a, so new connections fail.
              runbook_url: docs/operations/runbooks.md#certificateexpired
      - {alertname: CertificateExpired, eval_time: 18m, exp_alerts: []}

  - name: CertificateReloadFailing ignores a key that is written after its certificate
    interval: 1m
    input_series:
      - {series: 'tidelog_tls_reload_failing{job="tidelog",instance="a",listener="SSL"}', values: '1x15 0x10'}
      - {series: 'tidelog_tls_reload_failing{job="tidelog",instance="b",listener="SSL"}', values: '0x4 1x1 0x20'}
    alert_rule_test:
      - {alertname: CertificateReloadFailing, eval_time: 4m, exp_alerts: []}
      - alertname: CertificateReloadFailing
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a, listener: SSL}
            exp_annotations:
              summary: a can't use its keystore or truststore
              description: SSL keeps its previous certificates. The node would not start with these files.
              runbook_url: docs/operations/runbooks.md#certificatereloadfailing
      - {alertname: CertificateReloadFailing, eval_time: 18m, exp_alerts: []}

  - name: PlaintextPeersAllowed ignores nodes without TLS, and a migration that ends
    interval: 1m
    input_series:
      - {series: 'tidelog_peer_tls_enabled{job="tidelog",instance="a"}', values: '1x370'}
      - {series: 'tidelog_peer_tls_required{job="tidelog",instance="a"}', values: '0x370'}
      - {series: 'tidelog_peer_tls_enabled{job="tidelog",instance="b"}', values: '1x370'}
      - {series: 'tidelog_peer_tls_required{job="tidelog",instance="b"}', values: '0x60 1x309'}
      - {series: 'tidelog_peer_tls_enabled{job="tidelog",instance="c"}', values: '0x370'}
      - {series: 'tidelog_peer_tls_required{job="tidelog",instance="c"}', values: '0x370'}
      - {series: 'tidelog_peer_login_enabled{job="tidelog",instance="d"}', values: '1x370'}
      - {series: 'tidelog_peer_login_required{job="tidelog",instance="d"}', values: '0x370'}
    alert_rule_test:
      - {alertname: PlaintextPeersAllowed, eval_time: 5h, exp_alerts: []}
      - alertname: PlaintextPeersAllowed
        eval_time: 6h5m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a}
            exp_annotations:
              summary: a still admits nodes without TLS or a login
              description: cluster.plaintext.allowed is true, so anyone who reaches the controller listener can act as a node.
              runbook_url: docs/operations/runbooks.md#plaintextpeersallowed
          - exp_labels: {severity: warning, job: tidelog, instance: d}
            exp_annotations:
              summary: d still admits nodes without TLS or a login
              description: cluster.plaintext.allowed is true, so anyone who reaches the controller listener can act as a node.
              runbook_url: docs/operations/runbooks.md#plaintextpeersallowed

  - name: AclsNotEnforced ignores a migration that ends
    interval: 1m
    input_series:
      - {series: 'tidelog_authorizer_observing{job="tidelog",instance="a"}', values: '1x370'}
      - {series: 'tidelog_authorizer_observing{job="tidelog",instance="b"}', values: '1x300 0x69'}
    alert_rule_test:
      - {alertname: AclsNotEnforced, eval_time: 5h, exp_alerts: []}
      - alertname: AclsNotEnforced
        eval_time: 6h5m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a}
            exp_annotations:
              summary: a does not enforce its ACLs
              description: authorizer.mode is observe, so every client can do anything.
              runbook_url: docs/operations/runbooks.md#aclsnotenforced

  - name: RequestsRefused ignores a single mistake, and ends with the refusals
    interval: 1m
    input_series:
      - {series: 'tidelog_authorizer_refusals_total{job="tidelog",instance="a"}', values: '0+5x30 150x20'}
      - {series: 'tidelog_authorizer_refusals_total{job="tidelog",instance="b"}', values: '0 3x50'}
    alert_rule_test:
      - {alertname: RequestsRefused, eval_time: 14m, exp_alerts: []}
      - alertname: RequestsRefused
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a}
            exp_annotations:
              summary: a keeps refusing requests
              description: ACLs deny the requests of a client. `tidelog acl why` shows the missing permission.
              runbook_url: docs/operations/runbooks.md#requestsrefused
      - {alertname: RequestsRefused, eval_time: 38m, exp_alerts: []}

  - name: AuditLinesDropped fires for half an hour
    interval: 1m
    input_series:
      - {series: 'tidelog_audit_lines_dropped_total{job="tidelog",instance="a"}', values: '0x5 7x50'}
      - {series: 'tidelog_audit_lines_dropped_total{job="tidelog",instance="b"}', values: '0x55'}
    alert_rule_test:
      - {alertname: AuditLinesDropped, eval_time: 4m, exp_alerts: []}
      - alertname: AuditLinesDropped
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a}
            exp_annotations:
              summary: The audit log of a is incomplete
              description: Its disk is full, fails or is too slow.
              runbook_url: docs/operations/runbooks.md#auditlinesdropped
      - {alertname: AuditLinesDropped, eval_time: 40m, exp_alerts: []}

  - name: DiskAlmostFull
    interval: 1m
    input_series:
      - {series: 'tidelog_storage_free_bytes{job="tidelog",instance="a"}', values: '50x3 4x5 50x10'}
      - {series: 'tidelog_storage_total_bytes{job="tidelog",instance="a"}', values: '100x20'}
    alert_rule_test:
      - {alertname: DiskAlmostFull, eval_time: 4m, exp_alerts: []}
      - alertname: DiskAlmostFull
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: a}
            exp_annotations:
              summary: a has almost no disk space left
              description: 4% of the data directory's disk is free. Once it is full, the node refuses writes.
              runbook_url: docs/operations/runbooks.md#diskalmostfull
      - {alertname: DiskAlmostFull, eval_time: 12m, exp_alerts: []}

  - name: DiskFull fires at once
    interval: 15s
    input_series:
      - {series: 'tidelog_wal_disk_full{job="tidelog",instance="a"}', values: '0x4 1x4 0x10'}
    alert_rule_test:
      - {alertname: DiskFull, eval_time: 1m, exp_alerts: []}
      - alertname: DiskFull
        eval_time: 90s
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: a}
            exp_annotations:
              summary: "a refuses writes: its disk is full"
              description: Producers get KAFKA_STORAGE_ERROR, which they retry, until there is space again. Acknowledged records are kept.
              runbook_url: docs/operations/runbooks.md#diskfull
      - {alertname: DiskFull, eval_time: 3m, exp_alerts: []}

  - name: WalSyncSlow looks at the slowest hundredth, for five minutes
    interval: 1m
    input_series:
      # a: every sync in (0.065, 0.131] for 15 minutes, then fast; b: fast throughout.
      - {series: 'tidelog_wal_fsync_duration_seconds_bucket{job="tidelog",instance="a",le="0.065536"}', values: '0x15 100+100x20'}
      - {series: 'tidelog_wal_fsync_duration_seconds_bucket{job="tidelog",instance="a",le="0.131072"}', values: '0+100x35'}
      - {series: 'tidelog_wal_fsync_duration_seconds_bucket{job="tidelog",instance="a",le="+Inf"}', values: '0+100x35'}
      - {series: 'tidelog_wal_fsync_duration_seconds_bucket{job="tidelog",instance="b",le="0.065536"}', values: '0+100x35'}
      - {series: 'tidelog_wal_fsync_duration_seconds_bucket{job="tidelog",instance="b",le="0.131072"}', values: '0+100x35'}
      - {series: 'tidelog_wal_fsync_duration_seconds_bucket{job="tidelog",instance="b",le="+Inf"}', values: '0+100x35'}
    alert_rule_test:
      - {alertname: WalSyncSlow, eval_time: 4m, exp_alerts: []}
      - alertname: WalSyncSlow
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: Syncs are slow on a
              description: One in a hundred syncs of the write-ahead log takes over 130.4ms. Every acknowledged write waits for a sync.
              runbook_url: docs/operations/runbooks.md#walsyncslow
      - {alertname: WalSyncSlow, eval_time: 25m, exp_alerts: []}

  - name: SlowDisk warns, and pages nobody
    interval: 1m
    input_series:
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="slow_disk"}', values: '1x5 0x5'}
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="writes_not_synced"}', values: '1x10'}
    alert_rule_test:
      - {alertname: NodeProblem, eval_time: 4m, exp_alerts: []}
      - alertname: SlowDisk
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a, kind: slow_disk}
            exp_annotations:
              summary: The disk of a is much slower than the others
              description: The node stays out of the ISRs that have enough other replicas, so the cluster has less redundancy.
              runbook_url: docs/operations/runbooks.md#slowdisk
      - {alertname: SlowDisk, eval_time: 7m, exp_alerts: []}

  - name: RackLossWouldStopWrites fires once for all nodes, and not while the voters change
    interval: 1m
    input_series:
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="replicas_in_one_rack"}', values: '1x20 0x5'}
      - {series: 'tidelog_node_problem{job="tidelog",instance="b",kind="replicas_in_one_rack"}', values: '1x20 0x5'}
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="voters_in_one_rack"}', values: '0x13 1x4 0x7'}
    alert_rule_test:
      - {alertname: RackLossWouldStopWrites, eval_time: 14m, exp_alerts: []}
      - alertname: RackLossWouldStopWrites
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, kind: replicas_in_one_rack}
            exp_annotations:
              summary: The loss of one rack would stop writes (replicas_in_one_rack)
              description: "`tidelog status` names the rack and the repair, which is usually `tidelog cluster rebalance`."
              runbook_url: docs/operations/runbooks.md#racklosswouldstopwrites
      - {alertname: RackLossWouldStopWrites, eval_time: 22m, exp_alerts: []}

  - name: CompactionBehind warns, and a coordinator's replay fires nothing
    interval: 1m
    input_series:
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="compaction_behind"}', values: '1x7 0x3'}
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="coordinator_replaying"}', values: '1x10'}
    alert_rule_test:
      - {alertname: NodeProblem, eval_time: 6m, exp_alerts: []}
      - alertname: CompactionBehind
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a, kind: compaction_behind}
            exp_annotations:
              summary: Compaction is falling behind on a
              description: A partition has been due for compaction for over an hour, or its passes keep failing, so replaced records take disk space.
              runbook_url: docs/operations/runbooks.md#compactionbehind
      - {alertname: CompactionBehind, eval_time: 9m, exp_alerts: []}

  - name: TombstonesWaitForReplica fires after a day, and not while a node restarts
    interval: 1m
    input_series:
      - {series: 'tidelog_log_cleaner_tombstone_wait_seconds{job="tidelog",instance="a"}', values: '86000+60x30 0x10'}
      - {series: 'tidelog_log_cleaner_tombstone_wait_seconds{job="tidelog",instance="b"}', values: '0x20 200000x5 0x15'}
    alert_rule_test:
      - {alertname: TombstonesWaitForReplica, eval_time: 20m, exp_alerts: []}
      - alertname: TombstonesWaitForReplica
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a}
            exp_annotations:
              summary: Compaction on a keeps tombstones for an absent replica
              description: After log.cleaner.replica.wait.max.ms they are removed, and the replica must copy its partitions again.
              runbook_url: docs/operations/runbooks.md#tombstoneswaitforreplica
      - {alertname: TombstonesWaitForReplica, eval_time: 35m, exp_alerts: []}

  - name: Repaired damage raises DiskCorruptedData, and not LogDamaged
    interval: 1m
    input_series:
      - {series: 'tidelog_wal_corrupt_records_total{job="tidelog",instance="a"}', values: '0x5 1x30'}
      - {series: 'tidelog_wal_damaged_ranges_total{job="tidelog",instance="a"}', values: '0x35'}
      - {series: 'tidelog_wal_corrupt_records_total{job="tidelog",instance="b"}', values: '7x35'}
      - {series: 'tidelog_wal_damaged_ranges_total{job="tidelog",instance="b"}', values: '3x35'}
    alert_rule_test:
      - {alertname: DiskCorruptedData, eval_time: 5m, exp_alerts: []}
      - {alertname: LogDamaged, eval_time: 8m, exp_alerts: []}
      - alertname: DiskCorruptedData
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a}
            exp_annotations:
              summary: a has found damaged data in the last ten minutes
              description: The disk may be failing, even if the node has repaired the data.
              runbook_url: docs/operations/runbooks.md#diskcorrupteddata
      - {alertname: DiskCorruptedData, eval_time: 20m, exp_alerts: []}

  - name: DiskCorruptedData fires for damage that a node finds when it starts after a long stop
    interval: 1m
    input_series:
      - {series: 'tidelog_wal_corrupt_records_total{job="tidelog",instance="a"}', values: '_x20 0x15'}
      - {series: 'tidelog_wal_damaged_ranges_total{job="tidelog",instance="a"}', values: '_x20 1x15'}
      - {series: 'process_start_time_seconds{job="tidelog",instance="a"}', values: '_x20 1190x15'}
    alert_rule_test:
      - alertname: DiskCorruptedData
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a}
            exp_annotations:
              summary: a has found damaged data in the last ten minutes
              description: The disk may be failing, even if the node has repaired the data.
              runbook_url: docs/operations/runbooks.md#diskcorrupteddata
      - {alertname: DiskCorruptedData, eval_time: 31m, exp_alerts: []}

  - name: LogDamaged fires for as long as a partition refuses requests, whenever the damage was found
    interval: 1m
    input_series:
      # a refuses requests from its start on and is repaired, b has nothing damaged.
      - {series: 'tidelog_wal_corrupt_records_total{job="tidelog",instance="a"}', values: '0x35'}
      - {series: 'tidelog_wal_damaged_ranges_total{job="tidelog",instance="a"}', values: '0x35'}
      - {series: 'tidelog_partitions_unavailable{job="tidelog",instance="a"}', values: '2x15 0x20'}
      - {series: 'tidelog_partitions_damaged{job="tidelog",instance="a"}', values: '0x10 1x10 0x15'}
      - {series: 'tidelog_partitions_unavailable{job="tidelog",instance="b"}', values: '0x35'}
      - {series: 'tidelog_partitions_damaged{job="tidelog",instance="b"}', values: '0x35'}
    alert_rule_test:
      - alertname: LogDamaged
        eval_time: 1m
        exp_alerts: &damaged
          - exp_labels: {severity: critical, job: tidelog, instance: a}
            exp_annotations:
              summary: a has damaged data on its disk
              description: The node refuses requests for damaged or lost records. /readyz names the partitions, and the node's log names the files.
              runbook_url: docs/operations/runbooks.md#logdamaged
      - {alertname: LogDamaged, eval_time: 19m, exp_alerts: *damaged}
      - {alertname: LogDamaged, eval_time: 25m, exp_alerts: []}

  - name: RaftNoLeader fires for each node that knows no leader, whatever other clusters have
    interval: 15s
    input_series:
      - {series: 'tidelog_raft_leader_id{job="tidelog",instance="a"}', values: '7x8 0x20 7x20'}
      - {series: 'tidelog_raft_leader_id{job="tidelog",instance="b"}', values: '9x48'}
    alert_rule_test:
      - {alertname: RaftNoLeader, eval_time: 2m, exp_alerts: []}
      - alertname: RaftNoLeader
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: a}
            exp_annotations:
              summary: a has no active controller
              description: Topics and settings can't change through this node. Partitions work while all their replicas are in sync.
              runbook_url: docs/operations/runbooks.md#raftnoleader
      - {alertname: RaftNoLeader, eval_time: 9m, exp_alerts: []}

  - name: RaftMajorityLost fires where two of three voters are out of reach, also after a restart
    interval: 15s
    input_series:
      # a loses the others one after the other, and they return. b has never reached any.
      - {series: 'tidelog_raft_voters{job="tidelog",instance="a"}', values: '3x60'}
      - {series: 'tidelog_peer_connections{job="tidelog",instance="a",peer="2"}', values: '2x8 0x32 2x20'}
      - {series: 'tidelog_peer_connections{job="tidelog",instance="a",peer="3"}', values: '2x20 0x20 2x20'}
      - {series: 'tidelog_raft_voters{job="tidelog",instance="b"}', values: '3x30 _x30'}
    alert_rule_test:
      - alertname: RaftMajorityLost
        eval_time: 4m
        exp_alerts:
          - &no_majority_at_b
            exp_labels: {severity: critical, job: tidelog, instance: b}
            exp_annotations:
              summary: b reaches too few nodes for a majority
              description: Until more nodes return, topics and settings can't change, and partitions can't get a new leader.
              runbook_url: docs/operations/runbooks.md#raftmajoritylost
      - alertname: RaftMajorityLost
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: a}
            exp_annotations:
              summary: a reaches too few nodes for a majority
              description: Until more nodes return, topics and settings can't change, and partitions can't get a new leader.
              runbook_url: docs/operations/runbooks.md#raftmajoritylost
          - *no_majority_at_b
      - {alertname: RaftMajorityLost, eval_time: 14m, exp_alerts: []}

  - name: RaftMajorityLost fires on a broker that reaches other brokers, but too few controllers
    interval: 15s
    input_series:
      - {series: 'tidelog_raft_voters{job="tidelog",instance="b"}', values: '3x40'}
      - {series: 'tidelog_raft_voters_unreachable{job="tidelog",instance="b"}', values: '1x20 2x20'}
      - {series: 'tidelog_peer_connections{job="tidelog",instance="b",peer="5"}', values: '2x40'}
    alert_rule_test:
      - {alertname: RaftMajorityLost, eval_time: 4m, exp_alerts: []}
      - alertname: RaftMajorityLost
        eval_time: 9m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: b}
            exp_annotations:
              summary: b reaches too few nodes for a majority
              description: Until more nodes return, topics and settings can't change, and partitions can't get a new leader.
              runbook_url: docs/operations/runbooks.md#raftmajoritylost

  - name: RaftMajorityLost stays quiet while a majority is there, and for a node that is alone
    interval: 15s
    input_series:
      - {series: 'tidelog_raft_voters{job="tidelog",instance="a"}', values: '3x40'}
      - {series: 'tidelog_peer_connections{job="tidelog",instance="a",peer="2"}', values: '0x40'}
      - {series: 'tidelog_peer_connections{job="tidelog",instance="a",peer="3"}', values: '1x40'}
      - {series: 'tidelog_raft_voters{job="tidelog",instance="alone"}', values: '1x40'}
    alert_rule_test:
      - {alertname: RaftMajorityLost, eval_time: 8m, exp_alerts: []}

  - name: RaftNodeBehind leaves a node five minutes to catch up
    interval: 1m
    input_series:
      - {series: 'tidelog_raft_peer_lag_entries{job="tidelog",instance="a",peer="7"}', values: '0x5 4000x10 0x10'}
      - {series: 'tidelog_raft_peer_lag_entries{job="tidelog",instance="a",peer="8"}', values: '9000x3 3x22'}
    alert_rule_test:
      - {alertname: RaftNodeBehind, eval_time: 9m, exp_alerts: []}
      - alertname: RaftNodeBehind
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a, peer: "7"}
            exp_annotations:
              summary: A node is far behind in the metadata log
              description: The node with Raft id 7 lacks 4000 entries of the metadata log. If it is a voter and another one fails, topics and settings can't change until it has caught up.
              runbook_url: docs/operations/runbooks.md#raftnodebehind
      - {alertname: RaftNodeBehind, eval_time: 18m, exp_alerts: []}

  - name: RaftLeaderUnstable fires for one change a minute, not for a restart of every node
    interval: 1m
    input_series:
      - {series: 'tidelog_raft_leader_changes_total{job="tidelog",instance="a"}', values: '1x10 1+1x20 21x20'}
      - {series: 'tidelog_raft_leader_changes_total{job="tidelog",instance="b"}', values: '1x10 2 3 4 4x37'}
    alert_rule_test:
      - {alertname: RaftLeaderUnstable, eval_time: 10m, exp_alerts: []}
      - alertname: RaftLeaderUnstable
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a}
            exp_annotations:
              summary: The active controller of a keeps changing
              description: 10 changes in ten minutes. Each time, topics and settings can't change for a moment.
              runbook_url: docs/operations/runbooks.md#raftleaderunstable
      - {alertname: RaftLeaderUnstable, eval_time: 45m, exp_alerts: []}

  - name: NodesUnreachable fires for a node that is missed, not for one that was removed
    interval: 1m
    input_series:
      # a misses node 3 for ten minutes. b has known a node 4 that is no member any more.
      - {series: 'tidelog_raft_voters{job="tidelog",instance="a"}', values: '3x30'}
      - {series: 'tidelog_raft_learners{job="tidelog",instance="a"}', values: '0x30'}
      - {series: 'tidelog_peer_connections{job="tidelog",instance="a",peer="2"}', values: '2x30'}
      - {series: 'tidelog_peer_connections{job="tidelog",instance="a",peer="3"}', values: '2x5 0x10 2x15'}
      - {series: 'tidelog_raft_voters{job="tidelog",instance="b"}', values: '1x30'}
      - {series: 'tidelog_raft_learners{job="tidelog",instance="b"}', values: '1x30'}
      - {series: 'tidelog_peer_connections{job="tidelog",instance="b",peer="2"}', values: '2x30'}
      - {series: 'tidelog_peer_connections{job="tidelog",instance="b",peer="4"}', values: '0x30'}
    alert_rule_test:
      - {alertname: NodesUnreachable, eval_time: 9m, exp_alerts: []}
      - alertname: NodesUnreachable
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a}
            exp_annotations:
              summary: a can't connect to all nodes of its cluster
              description: "Nodes that it reaches, itself included: 2."
              runbook_url: docs/operations/runbooks.md#nodesunreachable
      - {alertname: NodesUnreachable, eval_time: 18m, exp_alerts: []}

  - name: RaftWalFallbackHigh fires for one read every four minutes, from cache and disk together
    interval: 1m
    input_series:
      - {series: 'tidelog_raft_wal_fallback_total{job="tidelog",instance="a",result="cache"}', values: '0x3 1x7 2x7 3x50'}
      - {series: 'tidelog_raft_wal_fallback_total{job="tidelog",instance="a",result="disk"}', values: '0x7 1x7 2x7 3x46'}
    alert_rule_test:
      - {alertname: RaftWalFallbackHigh, eval_time: 23m, exp_alerts: []}
      - alertname: RaftWalFallbackHigh
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: a keeps reading metadata entries that are no longer in memory
              description: It did so in 6 of the last 30 minutes. A node keeps falling behind, or too few entries are kept in memory.
              runbook_url: docs/operations/runbooks.md#raftwalfallbackhigh
      - {alertname: RaftWalFallbackHigh, eval_time: 36m, exp_alerts: []}

  - name: RaftWalFallbackHigh stays quiet for one long catch-up, and for two short ones with a restart
    interval: 15s
    input_series:
      - {series: 'tidelog_raft_wal_fallback_total{job="tidelog",instance="a",result="disk"}', values: '0x9 0+15000x12 180000x120'}
      - {series: 'tidelog_raft_wal_fallback_total{job="tidelog",instance="b",result="disk"}', values: '0x9 56x20 112x20 0x90'}
    alert_rule_test:
      - {alertname: RaftWalFallbackHigh, eval_time: 3m, exp_alerts: []}
      - {alertname: RaftWalFallbackHigh, eval_time: 6m, exp_alerts: []}
      - {alertname: RaftWalFallbackHigh, eval_time: 10m, exp_alerts: []}
      - {alertname: RaftWalFallbackHigh, eval_time: 20m, exp_alerts: []}
      - {alertname: RaftWalFallbackHigh, eval_time: 30m, exp_alerts: []}

  - name: ProduceErrors ignores a leader change, and ends with the errors
    interval: 1m
    input_series:
      - {series: 'tidelog_topic_produce_errors_total{job="tidelog",instance="a",topic="refused"}', values: '0+60x20 1200x10'}
      - {series: 'tidelog_topic_produce_errors_total{job="tidelog",instance="a",topic="moved"}', values: '0x3 500x27'}
    alert_rule_test:
      - {alertname: ProduceErrors, eval_time: 10m, exp_alerts: []}
      - alertname: ProduceErrors
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, topic: refused}
            exp_annotations:
              summary: Writes to refused keep failing
              description: 1 errors a second. tidelog_request_errors_total has their codes.
              runbook_url: docs/operations/runbooks.md#produceerrors
      - {alertname: ProduceErrors, eval_time: 25m, exp_alerts: []}

  - name: ConsumerLagGrowing ignores a group that catches up, and one whose unread records are recent
    interval: 1m
    input_series:
      - {series: 'tidelog_group_lag_records{job="tidelog",instance="a",group="stuck",topic="t",partition="0"}', values: '0+10x25 0x10'}
      - {series: 'tidelog_group_lag_seconds{job="tidelog",instance="a",group="stuck",topic="t",partition="0"}', values: '0+60x25 0x10'}
      - {series: 'tidelog_group_lag_records{job="tidelog",instance="a",group="replaying",topic="t",partition="0"}', values: '9000-100x36'}
      - {series: 'tidelog_group_lag_seconds{job="tidelog",instance="a",group="replaying",topic="t",partition="0"}', values: '9000-100x36'}
      - {series: 'tidelog_group_lag_records{job="tidelog",instance="a",group="busy",topic="t",partition="0"}', values: '0+9000x36'}
      - {series: 'tidelog_group_lag_seconds{job="tidelog",instance="a",group="busy",topic="t",partition="0"}', values: '2x36'}
    alert_rule_test:
      - {alertname: ConsumerLagGrowing, eval_time: 15m, exp_alerts: []}
      - alertname: ConsumerLagGrowing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, group: stuck, topic: t}
            exp_annotations:
              summary: The group stuck keeps falling behind in t
              description: It has 200 unread records. The oldest is over five minutes old, and their number keeps growing.
              runbook_url: docs/operations/runbooks.md#consumerlaggrowing
      - {alertname: ConsumerLagGrowing, eval_time: 27m, exp_alerts: []}

  - name: DiskFillingUp ignores a disk that is steady or has much room, and ends when space returns
    interval: 1m
    input_series:
      - {series: 'tidelog_storage_free_bytes{job="tidelog",instance="a"}', values: '290-1x60 900x10'}
      - {series: 'tidelog_storage_free_bytes{job="tidelog",instance="b"}', values: '100x70'}
      - {series: 'tidelog_storage_free_bytes{job="tidelog",instance="c"}', values: '900-5x70'}
      - {series: 'tidelog_storage_total_bytes{job="tidelog",instance="a"}', values: '1000x70'}
      - {series: 'tidelog_storage_total_bytes{job="tidelog",instance="b"}', values: '1000x70'}
      - {series: 'tidelog_storage_total_bytes{job="tidelog",instance="c"}', values: '1000x70'}
    alert_rule_test:
      - {alertname: DiskFillingUp, eval_time: 10m, exp_alerts: []}
      - alertname: DiskFillingUp
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a}
            exp_annotations:
              summary: The disk of a will be full within six hours
              description: 25% of the data directory's disk is free, and the trend of the last hour uses that up.
              runbook_url: docs/operations/runbooks.md#diskfillingup
      - {alertname: DiskFillingUp, eval_time: 62m, exp_alerts: []}

  - name: DiskHangs ignores one overdue sync, and ends when the sync returns
    interval: 15s
    input_series:
      - {series: 'tidelog_raft_log_sync_overdue{job="tidelog",instance="a"}', values: '0 1x1 0x5 1x11 0x8'}
    alert_rule_test:
      - {alertname: DiskHangs, eval_time: 1m, exp_alerts: []}
      - alertname: DiskHangs
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: a}
            exp_annotations:
              summary: The disk of a hangs
              description: A sync has not returned for a minute. The node acknowledges no writes until it does.
              runbook_url: docs/operations/runbooks.md#diskhangs
      - {alertname: DiskHangs, eval_time: 6m, exp_alerts: []}

  - name: RaftWalFallbackSlow fires on slow reads, not on many fast ones
    interval: 15s
    input_series:
      - {series: 'tidelog_raft_wal_fallback_duration_seconds_bucket{job="tidelog",instance="a",le="0.05"}', values: '0x60 0+100x60'}
      - {series: 'tidelog_raft_wal_fallback_duration_seconds_bucket{job="tidelog",instance="a",le="0.1"}', values: '0+100x120'}
      - {series: 'tidelog_raft_wal_fallback_duration_seconds_bucket{job="tidelog",instance="a",le="+Inf"}', values: '0+100x120'}
      - {series: 'tidelog_raft_wal_fallback_duration_seconds_bucket{job="tidelog",instance="b",le="0.05"}', values: '0+9000x120'}
      - {series: 'tidelog_raft_wal_fallback_duration_seconds_bucket{job="tidelog",instance="b",le="0.1"}', values: '0+9000x120'}
      - {series: 'tidelog_raft_wal_fallback_duration_seconds_bucket{job="tidelog",instance="b",le="+Inf"}', values: '0+9000x120'}
    alert_rule_test:
      - {alertname: RaftWalFallbackSlow, eval_time: 4m, exp_alerts: []}
      - alertname: RaftWalFallbackSlow
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: Reads of old metadata entries are slow on a
              description: One in a hundred reads of entries that are no longer in memory takes over 99.5ms.
              runbook_url: docs/operations/runbooks.md#raftwalfallbackslow
      - {alertname: RaftWalFallbackSlow, eval_time: 20m, exp_alerts: []}

  - name: LoginsFailing ignores a burst and accepted logins, and ends with the failures
    interval: 1m
    input_series:
      - {series: 'tidelog_logins_total{job="tidelog",instance="a",listener="L",result="rejected"}', values: '0+6x20 120x10'}
      - {series: 'tidelog_logins_total{job="tidelog",instance="b",listener="L",result="rejected"}', values: '0 50x29'}
      - {series: 'tidelog_logins_total{job="tidelog",instance="b",listener="L",result="accepted"}', values: '0+100x30'}
    alert_rule_test:
      - {alertname: LoginsFailing, eval_time: 9m, exp_alerts: []}
      - alertname: LoginsFailing
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a, listener: L, result: rejected}
            exp_annotations:
              summary: Logins keep failing on a
              description: More than 10 logins in 5 minutes were rejected on the listener L.
              runbook_url: docs/operations/runbooks.md#loginsfailing
      - {alertname: LoginsFailing, eval_time: 26m, exp_alerts: []}

  - name: Watchdog always fires
    interval: 1m
    input_series: []
    alert_rule_test:
      - alertname: Watchdog
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: none}
            exp_annotations:
              summary: Always fires
              description: "Route this alert to a service that notifies you when it stops: Prometheus or Alertmanager is down then."
              runbook_url: docs/operations/runbooks.md#watchdog

  - name: OldestOpenTransaction ignores transactions that time out, and ends with the transaction
    interval: 1m
    input_series:
      - {series: 'tidelog_partition_transaction_oldest_seconds{job="tidelog",instance="a"}', values: '0+60x44 0x10'}
      - {series: 'tidelog_partition_transaction_oldest_seconds{job="tidelog",instance="b"}', values: '0+60x15 0+60x15 0+60x15 0x7'}
    alert_rule_test:
      - {alertname: OldestOpenTransaction, eval_time: 35m, exp_alerts: []}
      - alertname: OldestOpenTransaction
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a}
            exp_annotations:
              summary: A transaction blocks consumers on a
              description: It has been open for 40m 0s. Consumers with read_committed read nothing after its first record.
              runbook_url: docs/operations/runbooks.md#oldestopentransaction
      - {alertname: OldestOpenTransaction, eval_time: 46m, exp_alerts: []}

  - name: NodeMissing fires for a pod that stays Pending
    interval: 1m
    input_series:
      - {series: 'tidelog_nodes_registered{job="tidelog",instance="a"}', values: '2x20'}
      - {series: 'up{job="tidelog",instance="a"}', values: '1x20'}
      - {series: 'up{job="tidelog",instance="b"}', values: '1 1 stale _x5 1x10'}
    alert_rule_test:
      - {alertname: NodeMissing, eval_time: 3m, exp_alerts: []}
      - alertname: NodeMissing
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog}
            exp_annotations:
              summary: "Nodes of the cluster have no scrape target"
              description: "Registered nodes that Prometheus does not find: 1. In Kubernetes, a pod may be Pending."
              runbook_url: docs/operations/runbooks.md#nodemissing
      - {alertname: NodeMissing, eval_time: 10m, exp_alerts: []}

  - name: AllNodesMissing fires when the last target is gone, not when it is down
    interval: 1m
    input_series:
      - {series: 'up{job="tidelog",instance="a"}', values: '0x3 stale _x5 1x10'}
    alert_rule_test:
      - {alertname: AllNodesMissing, eval_time: 5m, exp_alerts: []}
      - alertname: AllNodesMissing
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog}
            exp_annotations:
              summary: "Prometheus finds no node"
              description: "The scrape job has no target, so no other alert can fire."
              runbook_url: docs/operations/runbooks.md#allnodesmissing
      - {alertname: AllNodesMissing, eval_time: 12m, exp_alerts: []}

  - name: NodeNotServing fires for a node that waits, not for a restart
    interval: 1m
    input_series:
      - {series: 'tidelog_node_serving{job="tidelog",instance="a"}', values: '0x9 1x5'}
      - {series: 'tidelog_node_serving{job="tidelog",instance="b"}', values: '1x4 0x2 1x8'}
    alert_rule_test:
      - {alertname: NodeNotServing, eval_time: 4m, exp_alerts: []}
      - alertname: NodeNotServing
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: a}
            exp_annotations:
              summary: "a runs, but serves no clients"
              description: "It waits for other nodes, or is still starting or stopping. /readyz has the reason."
              runbook_url: docs/operations/runbooks.md#nodenotserving
      - {alertname: NodeNotServing, eval_time: 11m, exp_alerts: []}

  - name: NodeProblem fires for the kinds that have no other alert
    interval: 1m
    input_series:
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="thread_stuck"}', values: '0 1x5 0x5'}
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="catching_up"}', values: '1x12'}
    alert_rule_test:
      - {alertname: NodeProblem, eval_time: 2m, exp_alerts: []}
      - alertname: NodeProblem
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: a, kind: thread_stuck}
            exp_annotations:
              summary: "a has the problem thread_stuck"
              description: "`tidelog status` has the details and the remedy."
              runbook_url: docs/operations/runbooks.md#nodeproblem
      - {alertname: NodeProblem, eval_time: 8m, exp_alerts: []}

  - name: LogLinesDropped lasts half an hour
    interval: 1m
    input_series:
      - {series: 'tidelog_logging_lines_dropped_total{job="tidelog",instance="a"}', values: '0x4 9x40'}
    alert_rule_test:
      - {alertname: LogLinesDropped, eval_time: 3m, exp_alerts: []}
      - alertname: LogLinesDropped
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a}
            exp_annotations:
              summary: "The log of a is incomplete"
              description: "Its standard error is not read in time, or cannot be written."
              runbook_url: docs/operations/runbooks.md#loglinesdropped
      - {alertname: LogLinesDropped, eval_time: 40m, exp_alerts: []}

  - name: LimitAlmostReached fires before a budget is full
    interval: 1m
    input_series:
      - {series: 'tidelog_limit_usage_ratio{job="tidelog",instance="a",setting="group.memory.max.bytes"}', values: '0.7x9 0.85x9 0.5x5'}
    alert_rule_test:
      - {alertname: LimitAlmostReached, eval_time: 14m, exp_alerts: []}
      - alertname: LimitAlmostReached
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a, setting: group.memory.max.bytes}
            exp_annotations:
              summary: "a is close to its limit group.memory.max.bytes"
              description: "85% are in use. At the limit, the node rejects new work."
              runbook_url: docs/operations/runbooks.md#limitalmostreached
      - {alertname: LimitAlmostReached, eval_time: 21m, exp_alerts: []}

  - name: LimitReached fires for repeated rejections, not for one
    interval: 1m
    input_series:
      - {series: 'tidelog_limit_rejecting{job="tidelog",instance="a",setting="group.memory.max.bytes"}', values: '0 1 0x7 1 0 1 0 1 0x9'}
    alert_rule_test:
      - {alertname: LimitReached, eval_time: 4m, exp_alerts: []}
      - alertname: LimitReached
        eval_time: 14m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: a, setting: group.memory.max.bytes}
            exp_annotations:
              summary: "a rejects work at its limit group.memory.max.bytes"
              description: "`tidelog status` says what it rejects."
              runbook_url: docs/operations/runbooks.md#limitreached
      - {alertname: LimitReached, eval_time: 18m, exp_alerts: []}

  - name: AuthorizerMissing fires only if another node has an authorizer
    interval: 1m
    input_series:
      - {series: 'tidelog_authorizer_enabled{job="tidelog",instance="a"}', values: '0x39 1x5'}
      - {series: 'tidelog_authorizer_enabled{job="tidelog",instance="b"}', values: '0x19 1x25'}
    alert_rule_test:
      - {alertname: AuthorizerMissing, eval_time: 30m, exp_alerts: []}
      - alertname: AuthorizerMissing
        eval_time: 37m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: a}
            exp_annotations:
              summary: "a allows every request"
              description: "It has no authorizer, while other nodes check ACLs."
              runbook_url: docs/operations/runbooks.md#authorizermissing
      - {alertname: AuthorizerMissing, eval_time: 42m, exp_alerts: []}

  - name: TokensUnverified is only a warning
    interval: 1m
    input_series:
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="tokens_unverified"}', values: '1x19 0x5'}
    alert_rule_test:
      - {alertname: NodeProblem, eval_time: 17m, exp_alerts: []}
      - alertname: TokensUnverified
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a, kind: tokens_unverified}
            exp_annotations:
              summary: "a admits tokens that are not meant for it"
              description: "It doesn't verify their signature."
              runbook_url: "docs/operations/runbooks.md#tokensunverified"
      - {alertname: TokensUnverified, eval_time: 22m, exp_alerts: []}

  - name: PartitionLeadersUnstable ignores topics that are deleted after a rolling restart
    interval: 1m
    input_series:
      - {series: 'tidelog_partitions{job="tidelog",instance="a"}', values: '100x9 3x30'}
      - {series: 'tidelog_partition_elections_total{job="tidelog",instance="a"}', values: '0x4 200x35'}
    alert_rule_test:
      - {alertname: PartitionLeadersUnstable, eval_time: 20m, exp_alerts: []}

  - name: DiskHangs also fires for the write-ahead log
    interval: 1m
    input_series:
      - {series: 'tidelog_raft_log_sync_overdue{job="tidelog",instance="a"}', values: '0x5'}
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="disk_hangs"}', values: '1x5'}
    alert_rule_test:
      - alertname: DiskHangs
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: a}
            exp_annotations:
              summary: The disk of a hangs
              description: A sync has not returned for a minute. The node acknowledges no writes until it does.
              runbook_url: docs/operations/runbooks.md#diskhangs

  - name: RemoteStoreFailing ignores a short outage
    interval: 1m
    input_series:
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="remote_store_failing"}', values: '0 1x9 0x5'}
      - {series: 'tidelog_node_problem{job="tidelog",instance="b",kind="remote_store_failing"}', values: '0x4 1x2 0x9'}
    alert_rule_test:
      - {alertname: RemoteStoreFailing, eval_time: 5m, exp_alerts: []}
      - alertname: RemoteStoreFailing
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: a, kind: remote_store_failing}
            exp_annotations:
              summary: "a can't use the remote store"
              description: "Uploads, remote reads or new replicas fail, and the disk fills meanwhile. `tidelog status` has the cause."
              runbook_url: docs/operations/runbooks.md#remotestorefailing
      - {alertname: NodeProblem, eval_time: 7m, exp_alerts: []}
      - {alertname: RemoteStoreFailing, eval_time: 12m, exp_alerts: []}

  - name: UnreadRecordsAtRisk warns, and an abandoned group's loss pages nobody
    interval: 1m
    input_series:
      - {series: 'tidelog_group_retention_left_seconds{job="tidelog",instance="a",group="g",topic="t"}', values: '600-60x8 stale'}
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="unread_at_risk"}', values: '1x12'}
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="idle_group_loss"}', values: '1x12'}
      - {series: 'tidelog_node_recorded_losses{job="tidelog",instance="a",kind="deleted_unread_idle"}', values: '1x12'}
    alert_rule_test:
      - alertname: UnreadRecordsAtRisk
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, group: g, topic: t}
            exp_annotations:
              summary: "Retention will soon delete records of t that the group g has not read"
              description: "The time left is 4m 0s."
              runbook_url: docs/operations/runbooks.md#unreadrecordsatrisk
      - {alertname: UnreadRecordsAtRisk, eval_time: 11m, exp_alerts: []}
      - {alertname: NodeProblem, eval_time: 11m, exp_alerts: []}
      - {alertname: LossRecorded, eval_time: 11m, exp_alerts: []}

  - name: RetentionHoldProblem warns of a filling disk and of a name without a group
    interval: 1m
    input_series:
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="hold_ends_soon"}', values: '1x5 0x5'}
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="hold_without_offset"}', values: '1x5 0x5'}
    alert_rule_test:
      - alertname: RetentionHoldProblem
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a, kind: hold_ends_soon}
            exp_annotations:
              summary: a reports hold_ends_soon for retention.groups
              description: "`tidelog status` has the details and the remedy."
              runbook_url: docs/operations/runbooks.md#retentionholdproblem
          - exp_labels: {severity: warning, job: tidelog, instance: a, kind: hold_without_offset}
            exp_annotations:
              summary: a reports hold_without_offset for retention.groups
              description: "`tidelog status` has the details and the remedy."
              runbook_url: docs/operations/runbooks.md#retentionholdproblem
      - {alertname: NodeProblem, eval_time: 4m, exp_alerts: []}
      - {alertname: RetentionHoldProblem, eval_time: 8m, exp_alerts: []}

  - name: LossRecorded fires once for the cluster, until the entry ends
    interval: 1m
    input_series:
      - {series: 'tidelog_node_recorded_losses{job="tidelog",instance="a",kind="late_writes"}', values: '0 2x8 0x5'}
      - {series: 'tidelog_node_recorded_losses{job="tidelog",instance="b",kind="late_writes"}', values: '0 2x8 0x5'}
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="mirror_source_written"}', values: '0 1x8 0x5'}
    alert_rule_test:
      - alertname: LossRecorded
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, kind: late_writes}
            exp_annotations:
              summary: "The cluster has recorded a loss of the kind late_writes"
              description: "It is reported until it is repaired or acknowledged. `tidelog loss list` has the details."
              runbook_url: docs/operations/runbooks.md#lossrecorded
      - {alertname: NodeProblem, eval_time: 6m, exp_alerts: []}
      - {alertname: LossRecorded, eval_time: 12m, exp_alerts: []}

  - name: RemoteLogDamaged fires for one damaged object, and not for an outage
    interval: 1m
    input_series:
      - {series: 'tidelog_remote_failures_total{job="tidelog",instance="a",activity="read",cause="damage"}', values: '0x5 1x30'}
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="remote_log_damaged"}', values: '0x5 1x3 0x25'}
      - {series: 'tidelog_remote_failures_total{job="tidelog",instance="b",activity="read",cause="damage"}', values: '0x35'}
      - {series: 'tidelog_remote_failures_total{job="tidelog",instance="b",activity="read",cause="unavailable"}', values: '0+9x35'}
    alert_rule_test:
      - {alertname: RemoteLogDamaged, eval_time: 5m, exp_alerts: []}
      - alertname: RemoteLogDamaged
        eval_time: 9m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: a}
            exp_annotations:
              summary: "a has found a missing or damaged object in the remote store"
              description: "Its records can't be read. `tidelog status` and the node's log name the object and the partition."
              runbook_url: docs/operations/runbooks.md#remotelogdamaged
      - {alertname: NodeProblem, eval_time: 9m, exp_alerts: []}
      - {alertname: RemoteLogDamaged, eval_time: 20m, exp_alerts: []}

  - name: RemoteUploadLagging fires once an upload has waited for a quarter of an hour
    interval: 1m
    input_series:
      - {series: 'tidelog_remote_upload_lag_seconds{job="tidelog",instance="a"}', values: '0+60x20 0x5'}
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="remote_upload_lagging"}', values: '0x10 1x9 0x5'}
    alert_rule_test:
      - {alertname: RemoteUploadLagging, eval_time: 15m, exp_alerts: []}
      - alertname: RemoteUploadLagging
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a}
            exp_annotations:
              summary: "Uploads from a are behind"
              description: "An upload has been due for 17m 0s. Records stay on the disk until they are uploaded."
              runbook_url: docs/operations/runbooks.md#remoteuploadlagging
      - {alertname: NodeProblem, eval_time: 17m, exp_alerts: []}
      - {alertname: RemoteUploadLagging, eval_time: 22m, exp_alerts: []}

  - name: RemoteSweepFailing fires after half an hour
    interval: 1m
    input_series:
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="remote_sweep_failing"}', values: '1x40 0x20'}
      - {series: 'tidelog_node_problem{job="tidelog",instance="b",kind="remote_sweep_failing"}', values: '1x2 0x50'}
    alert_rule_test:
      - {alertname: RemoteSweepFailing, eval_time: 29m, exp_alerts: []}
      - alertname: RemoteSweepFailing
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, instance: a, kind: remote_sweep_failing}
            exp_annotations:
              summary: "a can't maintain the remote store"
              description: "Deleted records stay in the store, or a fork is not copied yet. `tidelog status` has the cause."
              runbook_url: docs/operations/runbooks.md#remotesweepfailing
      - {alertname: NodeProblem, eval_time: 35m, exp_alerts: []}
      - {alertname: RemoteSweepFailing, eval_time: 50m, exp_alerts: []}

  - name: BackupsLagging fires after three intervals and five minutes, and not for one stale node
    interval: 1m
    input_series:
      - {series: 'tidelog_backup_age_seconds{job="tidelog",instance="a"}', values: '0+60x15 30x10'}
      - {series: 'tidelog_backup_age_seconds{job="tidelog",instance="b"}', values: '0+60x26'}
      - {series: 'tidelog_backup_interval_seconds{job="tidelog",instance="a"}', values: '60x26'}
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="backups_lagging"}', values: '0x8 1x6 0x10'}
    alert_rule_test:
      - {alertname: BackupsLagging, eval_time: 9m, exp_alerts: []}
      - alertname: BackupsLagging
        eval_time: 14m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog}
            exp_annotations:
              summary: "The cluster takes no complete restore point"
              description: "A disaster would lose the last 14m 0s. `tidelog backup create` names the cause."
              runbook_url: docs/operations/runbooks.md#backupslagging
      - {alertname: NodeProblem, eval_time: 14m, exp_alerts: []}
      - {alertname: BackupsLagging, eval_time: 20m, exp_alerts: []}

  - name: RestoreFailing fires after two minutes
    interval: 1m
    input_series:
      - {series: 'tidelog_node_problem{job="tidelog",instance="a",kind="restore_failing"}', values: '1x5 0x5'}
    alert_rule_test:
      - {alertname: RestoreFailing, eval_time: 1m, exp_alerts: []}
      - alertname: RestoreFailing
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, instance: a, kind: restore_failing}
            exp_annotations:
              summary: "A restore fails on a"
              description: "Some restored partitions don't serve yet. `tidelog status` has the cause."
              runbook_url: docs/operations/runbooks.md#restorefailing
      - {alertname: NodeProblem, eval_time: 4m, exp_alerts: []}
      - {alertname: RestoreFailing, eval_time: 8m, exp_alerts: []}

  - name: MirrorProblem fires through a change of the controller, and only warns of an unverified partition
    interval: 1m
    input_series:
      - {series: 'tidelog_mirror_problem{job="tidelog",instance="a",mirror="m",kind="stopped"}', values: '1 1 stale'}
      - {series: 'tidelog_mirror_problem{job="tidelog",instance="b",mirror="m",kind="stopped"}', values: '_ _ 1x3 0x5'}
      - {series: 'tidelog_mirror_problem{job="tidelog",instance="b",mirror="m",kind="unverified"}', values: '1x5 0x5'}
    alert_rule_test:
      - {alertname: MirrorProblem, eval_time: 2m, exp_alerts: []}
      - alertname: MirrorProblem
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, mirror: m, kind: stopped}
            exp_annotations:
              summary: "Mirror m has the problem stopped"
              description: "The copy may be incomplete. `tidelog status` has the cause and the remedy."
              runbook_url: docs/operations/runbooks.md#mirrorproblem
          - exp_labels: {severity: warning, job: tidelog, mirror: m, kind: unverified}
            exp_annotations:
              summary: "Mirror m has the problem unverified"
              description: "The copy may be incomplete. `tidelog status` has the cause and the remedy."
              runbook_url: docs/operations/runbooks.md#mirrorproblem
      - {alertname: MirrorProblem, eval_time: 8m, exp_alerts: []}

  - name: MirrorBehind fires after a quarter of an hour without a round, unless a problem explains it
    interval: 1m
    input_series:
      - {series: 'tidelog_mirror_round_age_seconds{job="tidelog",instance="a",mirror="m"}', values: '0+60x20 5x5'}
      - {series: 'tidelog_mirror_problem{job="tidelog",instance="a",mirror="m",kind="failing"}', values: '0x13 1 0 0 1 0x8'}
      - {series: 'tidelog_mirror_round_age_seconds{job="tidelog",instance="a",mirror="n"}', values: '0+60x26'}
      - {series: 'tidelog_mirror_problem{job="tidelog",instance="a",mirror="n",kind="stopped"}', values: '1x26'}
    alert_rule_test:
      - {alertname: MirrorBehind, eval_time: 14m, exp_alerts: []}
      - alertname: MirrorBehind
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, mirror: m}
            exp_annotations:
              summary: "Mirror m is behind its source"
              description: "After a disaster, groups would go back by 18m 0s, and as much may be lost."
              runbook_url: docs/operations/runbooks.md#mirrorbehind
      - {alertname: MirrorBehind, eval_time: 23m, exp_alerts: []}

  - name: WayBackBroken fires after three minutes, and WayBackBehind unless that explains the lag
    interval: 1m
    input_series:
      - {series: 'tidelog_mirror_way_back_round_age_seconds{job="tidelog",instance="a",mirror="m"}', values: '0+60x20 5x5'}
      - {series: 'tidelog_mirror_way_back_broken{job="tidelog",instance="a",mirror="m"}', values: '0 1 1 0x23'}
      - {series: 'tidelog_mirror_way_back_round_age_seconds{job="tidelog",instance="a",mirror="n"}', values: '0+60x20 5x5'}
      - {series: 'tidelog_mirror_way_back_broken{job="tidelog",instance="a",mirror="n"}', values: '1x20 0x5'}
    alert_rule_test:
      - {alertname: WayBackBroken, eval_time: 2m, exp_alerts: []}
      - alertname: WayBackBroken
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidelog, mirror: "n"}
            exp_annotations:
              summary: "The way back of mirror n is broken"
              description: "The mirror's source may lack new records. `tidelog status` has the cause and the remedy."
              runbook_url: docs/operations/runbooks.md#waybackbroken
      - {alertname: WayBackBehind, eval_time: 14m, exp_alerts: []}
      - alertname: WayBackBehind
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog, mirror: m}
            exp_annotations:
              summary: "The way back of mirror m is behind"
              description: "If this cluster failed now, groups would go back by 18m 0s at the mirror's source."
              runbook_url: docs/operations/runbooks.md#waybackbehind
      - {alertname: WayBackBroken, eval_time: 23m, exp_alerts: []}
      - {alertname: WayBackBehind, eval_time: 23m, exp_alerts: []}

  - name: MirrorMissedRecords fires for an hour
    interval: 1m
    input_series:
      - {series: 'tidelog_mirror_missed_offsets_total{job="tidelog",instance="a"}', values: '0x5 40x70'}
    alert_rule_test:
      - {alertname: MirrorMissedRecords, eval_time: 5m, exp_alerts: []}
      - alertname: MirrorMissedRecords
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidelog}
            exp_annotations:
              summary: "A mirror's source has deleted records before they were copied"
              description: "The copy continues after them. The leader's log names the partition and the offsets."
              runbook_url: docs/operations/runbooks.md#mirrormissedrecords
      - {alertname: MirrorMissedRecords, eval_time: 70m, exp_alerts: []}
