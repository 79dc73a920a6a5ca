# Names Kafka's MBeans as the usual setups of the JMX exporter do. It reads only those that
# kafka-metrics.yml provides, because a full scrape takes seconds.
lowercaseOutputName: true
includeObjectNames:
  - kafka.cluster:type=Partition,*
  - kafka.controller:*
  - kafka.log:type=Log,name=Size,*
  - kafka.log:type=LogManager,*
  - kafka.network:type=RequestMetrics,name=ErrorsPerSec,*
  - kafka.network:type=RequestMetrics,name=RequestsPerSec,*
  - kafka.server:type=BrokerTopicMetrics,*
  - kafka.server:type=KafkaServer,*
  - kafka.server:type=ReplicaManager,*
  - kafka.server:type=raft-metrics
  - kafka.server:type=socket-server-metrics,*
rules:
  - pattern: 'kafka\.(\w+)<type=(\w+), name=(\w+)PerSec(?:, (\w+)=([^,]+))?(?:, (\w+)=([^,]+))?><>Count'
    name: kafka_$1_$2_$3_total
    type: COUNTER
    labels: {"$4": "$5", "$6": "$7"}
  - pattern: 'kafka\.(\w+)<type=(\w+), name=([\w-]+)(?:, (\w+)=([^,]+))?(?:, (\w+)=([^,]+))?><>Value'
    name: kafka_$1_$2_$3
    type: GAUGE
    labels: {"$4": "$5", "$6": "$7"}
  - pattern: 'kafka\.server<type=socket-server-metrics, listener=(\w+), networkProcessor=(\d+)><>connection-count'
    name: kafka_server_socket_server_metrics_connection_count
    type: GAUGE
    labels: {listener: "$1", networkProcessor: "$2"}
  - pattern: 'kafka\.server<type=raft-metrics><>(current-epoch|high-watermark|log-end-offset):'
    name: kafka_server_raftmetrics_$1
    type: GAUGE
