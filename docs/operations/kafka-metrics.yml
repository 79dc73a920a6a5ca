# Recording rules that give Tidelog's metrics the names that the JMX exporter gives Kafka's.
# monitoring.md lists what differs from Kafka, and what is left out.
#
# The rules expect the scrape job to be called "tidelog", and keep all labels of its targets.
# Evaluate them at the scrape interval or a multiple of it, or irate() sees a value twice.
groups:
  - name: tidelog-as-kafka-replicas
    rules:
      # Dashboards count the brokers by these series, so a dedicated controller has none.
      - record: kafka_server_replicamanager_leadercount
        expr: tidelog_partitions{job="tidelog"} and tidelog_node_is_broker == 1
      - record: kafka_server_replicamanager_partitioncount
        expr: tidelog_partitions_hosted{job="tidelog"} and tidelog_node_is_broker == 1
      - record: kafka_server_replicamanager_underreplicatedpartitions
        expr: tidelog_partitions_under_replicated{job="tidelog"}
      - record: kafka_server_replicamanager_atminisrpartitioncount
        expr: tidelog_partitions_at_min_isr{job="tidelog"}
      - record: kafka_server_replicamanager_underminisrpartitioncount
        expr: tidelog_partitions_under_min_isr{job="tidelog"}
      - record: kafka_server_replicamanager_offlinereplicacount
        expr: tidelog_partitions_unavailable{job="tidelog"}
      - record: kafka_server_replicamanager_reassigningpartitions
        expr: tidelog_partitions_reassigning{job="tidelog"}
      - record: kafka_server_replicamanager_isrshrinks_total
        expr: tidelog_replication_isr_shrinks_total{job="tidelog"}
      - record: kafka_server_replicamanager_isrexpands_total
        expr: tidelog_replication_isr_expansions_total{job="tidelog"}
      - record: kafka_server_replicamanager_failedisrupdates_total
        expr: tidelog_replication_isr_update_failures_total{job="tidelog"}
      - record: kafka_cluster_partition_atminisr
        expr: sum without (state) (tidelog_partition_min_isr{job="tidelog",state="at"})
      - record: kafka_cluster_partition_underminisr
        expr: sum without (state) (tidelog_partition_min_isr{job="tidelog",state="under"})
      # As in Kafka, a follower reports 0.
      - record: kafka_cluster_partition_replicascount
        expr: tidelog_partition_replicas{job="tidelog"} or 0 * tidelog_partition_size_bytes{job="tidelog"}
      - record: kafka_log_log_size
        expr: tidelog_partition_size_bytes{job="tidelog"}
      # Kafka takes a log directory offline when its disk is full.
      - record: kafka_log_logmanager_offlinelogdirectorycount
        expr: tidelog_wal_disk_full{job="tidelog"}

  - name: tidelog-as-kafka-controller
    rules:
      # Every node reports this, so that its sum is 0, not absent, without a controller.
      - record: kafka_controller_kafkacontroller_activecontrollercount
        expr: tidelog_controller_active{job="tidelog"}
      - record: kafka_controller_controllerstats_uncleanleaderelections_total
        expr: tidelog_unclean_elections_total{job="tidelog"}
      # As in KRaft, every voter reports the figures of the whole cluster.
      - record: kafka_controller_kafkacontroller_offlinepartitionscount
        expr: tidelog_partitions_without_leader{job="tidelog"} and tidelog_node_is_voter == 1
      - record: kafka_controller_kafkacontroller_preferredreplicaimbalancecount
        expr: tidelog_partitions_without_preferred_leader{job="tidelog"} and tidelog_node_is_voter == 1
      - record: kafka_controller_kafkacontroller_globalpartitioncount
        expr: tidelog_partitions_in_cluster{job="tidelog"} and tidelog_node_is_voter == 1
      - record: kafka_controller_kafkacontroller_globaltopiccount
        expr: tidelog_topics{job="tidelog"} and tidelog_node_is_voter == 1
      - record: kafka_controller_kafkacontroller_activebrokercount
        expr: tidelog_nodes_active_brokers{job="tidelog"} and tidelog_node_is_voter == 1
      - record: kafka_controller_kafkacontroller_fencedbrokercount
        expr: tidelog_nodes_fenced_brokers{job="tidelog"} and tidelog_node_is_voter == 1
      # Strimzi writes "raftmetrics", and the exporter's example "raft_metrics". Kafka's offsets are
      # exclusive ends, and Raft's indexes start at 1, so both count the entries.
      - record: kafka_server_raftmetrics_current_epoch
        expr: tidelog_raft_term{job="tidelog"}
      - record: kafka_server_raft_metrics_current_epoch
        expr: tidelog_raft_term{job="tidelog"}
      - record: kafka_server_raftmetrics_high_watermark
        expr: tidelog_raft_commit_index{job="tidelog"}
      - record: kafka_server_raft_metrics_high_watermark
        expr: tidelog_raft_commit_index{job="tidelog"}
      - record: kafka_server_raftmetrics_log_end_offset
        expr: tidelog_raft_last_index{job="tidelog"}
      - record: kafka_server_raft_metrics_log_end_offset
        expr: tidelog_raft_last_index{job="tidelog"}

  # As in Kafka, the series without a topic is the node's total. It is a counter of its own: a sum of
  # the topics would fall when one is deleted, which rate() takes for a restart.
  - name: tidelog-as-kafka-topics
    rules:
      - record: kafka_server_brokertopicmetrics_messagesin_total
        expr: tidelog_topic_produce_records_total{job="tidelog"} or tidelog_produce_records_total{job="tidelog"}
      - record: kafka_server_brokertopicmetrics_bytesin_total
        expr: tidelog_topic_produce_bytes_total{job="tidelog"} or tidelog_produce_bytes_total{job="tidelog"}
      - record: kafka_server_brokertopicmetrics_bytesout_total
        expr: tidelog_topic_fetch_bytes_total{job="tidelog"} or tidelog_fetch_bytes_total{job="tidelog"}
      - record: kafka_server_brokertopicmetrics_totalproducerequests_total
        expr: tidelog_topic_produce_requests_total{job="tidelog"} or tidelog_produce_partition_requests_total{job="tidelog"}
      - record: kafka_server_brokertopicmetrics_totalfetchrequests_total
        expr: tidelog_topic_fetch_requests_total{job="tidelog"} or tidelog_fetch_partition_requests_total{job="tidelog"}
      # A topic without failures reports 0, so that rate() sees its first failure.
      - record: kafka_server_brokertopicmetrics_failedproducerequests_total
        expr: >-
          tidelog_topic_produce_failures_total{job="tidelog"} or 0 * tidelog_topic_produce_requests_total{job="tidelog"}
          or tidelog_produce_failures_total{job="tidelog"}
      - record: kafka_server_brokertopicmetrics_failedfetchrequests_total
        expr: >-
          tidelog_topic_fetch_failures_total{job="tidelog"} or 0 * tidelog_topic_fetch_requests_total{job="tidelog"}
          or tidelog_fetch_failures_total{job="tidelog"}
      - record: kafka_server_brokertopicmetrics_replicationbytesin_total
        expr: tidelog_replication_bytes_in_total{job="tidelog"}
      - record: kafka_server_brokertopicmetrics_replicationbytesout_total
        expr: tidelog_replication_bytes_out_total{job="tidelog"}

  - name: tidelog-as-kafka-node
    rules:
      # Followers send no Fetch requests, so all of them are what Kafka calls FetchConsumer.
      - record: kafka_network_requestmetrics_requests_total
        expr: >-
          sum without (api) (label_replace(
            label_replace(tidelog_requests_total{job="tidelog"}, "request", "$1", "api", "(.+)"),
            "request", "FetchConsumer", "api", "Fetch"))
      - record: kafka_network_requestmetrics_errors_total
        expr: sum without (api) (label_replace(tidelog_request_errors_total{job="tidelog"}, "request", "$1", "api", "(.+)"))
      - record: kafka_server_socket_server_metrics_connection_count
        expr: tidelog_connections{job="tidelog"}
      - record: kafka_server_kafkaserver_linux_disk_read_bytes
        expr: tidelog_process_disk_read_bytes_total{job="tidelog"}
      - record: kafka_server_kafkaserver_linux_disk_write_bytes
        expr: tidelog_process_disk_written_bytes_total{job="tidelog"}
