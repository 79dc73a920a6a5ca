package tidelog;

import java.io.UncheckedIOException;
import java.util.*;
import java.util.function.Function;
import kafka.cluster.Partition;
import kafka.network.SocketServer;
import kafka.raft.KafkaRaftManager;
import kafka.server.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.message.*;
import org.apache.kafka.common.message.MetadataResponseData.*;
import org.apache.kafka.common.requests.DescribeConfigsRequest;
import org.apache.kafka.common.requests.DescribeLogDirsRequest;
import org.apache.kafka.common.requests.ListOffsetsRequest;
import org.apache.kafka.controller.Controller;
import org.apache.kafka.coordinator.group.GroupCoordinator;
import org.apache.kafka.image.loader.MetadataLoader;
import org.apache.kafka.metadata.*;
import org.apache.kafka.raft.*;
import org.apache.kafka.storage.internals.log.LogConfig;
import org.apache.kafka.storage.internals.log.LogManager;
import org.apache.kafka.storage.internals.log.UnifiedLog;
import org.mockito.MockMakers;
import org.mockito.Mockito;
import scala.Option;

/** A mock of one of Kafka's server objects. It returns what a request to the node shows, and fails any other call. */
final class ServerMock<T> {
    /** An Error, so that the tests' retry loops don't catch it. */
    static final class Unavailable extends Error {
        Unavailable(String what) { super(what); }
    }

    private final Map<String, Function<Object[], Object>> methods = new HashMap<>();
    final T object;

    private ServerMock(Class<T> type) {
        var settings = Mockito.withSettings().mockMaker(MockMakers.SUBCLASS).stubOnly();
        object = Mockito.mock(type, settings.defaultAnswer(call -> {
            String name = call.getMethod().getName();
            if (name.equals("toString")) return type.getSimpleName();
            if (!methods.containsKey(name)) throw new Unavailable(type.getSimpleName() + "." + name);
            return methods.get(name).apply(call.getArguments());
        }));
    }

    private static <T> ServerMock<T> of(Class<T> type) { return new ServerMock<>(type); }

    private ServerMock<T> on(String method, Function<Object[], Object> result) {
        methods.put(method, result);
        return this;
    }

    private static KafkaConfig config(Node node) {
        Map<String, String> s = new HashMap<>(node.settings);
        s.put("process.roles", "broker,controller");
        s.put("controller.quorum.voters", node.id + "@localhost:" + node.peerPort);
        s.putIfAbsent("listeners", "");
        s.putIfAbsent("inter.broker.listener.name", s.get("listeners").split(":")[0]);
        return new KafkaConfig(s, false);
    }

    private static Optional<MetadataResponseTopic> topic(Node node, Object name) {
        try {
            return Optional.ofNullable(node.metadata().topics().find((String) name));
        } catch (UncheckedIOException down) {
            return Optional.empty();
        }
    }

    private static Optional<MetadataResponsePartition> partition(Node node, Object name, Object index) {
        return topic(node, name).flatMap(t -> t.partitions().stream().filter(p -> index.equals(p.partitionIndex())).findAny());
    }

    private static Optional<UnifiedLog> log(Node node, TopicPartition tp) {
        if (!node.isRunning()) return Optional.empty();
        var request = new DescribeLogDirsRequest(new DescribeLogDirsRequestData().setTopics(null), (short) 4);
        var dirs = (DescribeLogDirsResponseData) node.send(request).data();
        boolean held = dirs.results().stream().flatMap(d -> d.topics().stream())
            .filter(t -> t.name().equals(tp.topic())).flatMap(t -> t.partitions().stream())
            .anyMatch(p -> p.partitionIndex() == tp.partition());
        if (!held) return Optional.empty();
        return Optional.of(of(UnifiedLog.class)
            .on("config", a -> topicConfig(node, tp.topic()))
            .on("logEndOffset", a -> logEndOffset(node, tp)).object);
    }

    private static long logEndOffset(Node node, TopicPartition tp) {
        var partition = new ListOffsetsRequestData.ListOffsetsPartition()
            .setPartitionIndex(tp.partition()).setTimestamp(ListOffsetsRequest.LATEST_TIMESTAMP);
        var topic = new ListOffsetsRequestData.ListOffsetsTopic().setName(tp.topic()).setPartitions(List.of(partition));
        var request = ListOffsetsRequest.Builder.forReplica((short) 7, ListOffsetsRequest.DEBUGGING_REPLICA_ID);
        var found = (ListOffsetsResponseData) node.send(request.setTargetTimes(List.of(topic)).build()).data();
        return found.topics().get(0).partitions().get(0).offset();
    }

    private static LogConfig topicConfig(Node node, String topic) {
        var wanted = new DescribeConfigsRequestData.DescribeConfigsResource()
            .setResourceType((byte) 2).setResourceName(topic).setConfigurationKeys(null);
        var request = new DescribeConfigsRequest(new DescribeConfigsRequestData().setResources(List.of(wanted)), (short) 4);
        var found = (DescribeConfigsResponseData) node.send(request).data();
        Map<String, String> values = new HashMap<>();
        found.results().get(0).configs().forEach(c -> values.put(c.name(), c.value()));
        return new LogConfig(values);
    }

    private static Option<Partition> replica(Node node, TopicPartition tp) {
        var hosted = partition(node, tp.topic(), tp.partition()).filter(p -> p.replicaNodes().contains(node.id));
        return Option.apply(hosted.map(p -> of(Partition.class)
            .on("leaderIdIfLocal", a -> Option.apply(p.leaderId() == node.id ? (Object) node.id : null))
            .on("leaderLogIfLocal", a -> Option.apply(p.leaderId() == node.id ? log(node, tp).orElse(null) : null)).object).orElse(null));
    }

    static KafkaBroker broker(Cluster cluster, Node node) {
        KafkaConfig config = config(node);
        return of(BrokerServer.class)
            .on("config", a -> config)
            .on("clusterId", a -> cluster.clusterId())
            .on("boundPort", a -> node.port)
            .on("socketServer", a -> of(SocketServer.class).on("boundPort", b -> node.port).object)
            .on("startup", a -> { cluster.startBroker(node.id); return null; })
            .on("shutdown", a -> { cluster.shutdownBroker(node.id); return null; })
            .on("awaitShutdown", a -> null)
            .on("isShutdown", a -> !node.isRunning())
            .on("brokerState", a -> node.isRunning() ? BrokerState.RUNNING : BrokerState.SHUTTING_DOWN)
            .on("dataPlaneRequestProcessor", a -> of(KafkaApis.class).on("brokerId", b -> node.id).object)
            .on("groupCoordinator", a -> of(GroupCoordinator.class)
                .on("groupMetadataTopicConfigs", b -> new Properties()).object)
            .on("sharedServer", a -> of(SharedServer.class)
                .on("loader", b -> of(MetadataLoader.class).on("lastAppliedOffset", c -> 0L).object).object)
            .on("logManager", a -> of(LogManager.class).on("getLog", b -> log(node, (TopicPartition) b[0])).object)
            .on("replicaManager", a -> of(ReplicaManager.class)
                .on("onlinePartition", b -> replica(node, (TopicPartition) b[0])).object)
            .on("metadataCache", a -> of(KRaftMetadataCache.class)
                .on("contains", b -> b[0] instanceof TopicPartition tp
                    ? partition(node, tp.topic(), tp.partition()).isPresent() : topic(node, b[0]).isPresent())
                .on("numPartitions", b -> topic(node, b[0]).map(t -> t.partitions().size()))
                .on("getLeaderAndIsr", b -> partition(node, b[0], b[1])
                    .map(p -> new LeaderAndIsr(p.leaderId(), p.leaderEpoch(), p.isrNodes(), LeaderRecoveryState.RECOVERED, 0)))
                .on("getAliveBrokerNodes", b -> node.metadata().brokers().stream()
                    .map(n -> new org.apache.kafka.common.Node(n.nodeId(), n.host(), n.port(), n.rack())).toList())
                .object)
            .object;
    }

    static ControllerServer controller(Cluster cluster, Node node) {
        return of(ControllerServer.class)
            .on("config", a -> config(node))
            .on("clusterId", a -> cluster.clusterId())
            .on("raftManager", a -> of(KafkaRaftManager.class)
                .on("raftLog", b -> of(RaftLog.class).on("endOffset", c -> new LogOffsetMetadata(0)).object).object)
            .on("controller", a -> of(Controller.class).on("findAllTopicIds", b -> {
                Map<String, Uuid> ids = new HashMap<>();
                cluster.anyBroker().metadata().topics().forEach(t -> ids.put(t.name(), t.topicId()));
                return java.util.concurrent.CompletableFuture.completedFuture(ids);
            }).object)
            .object;
    }
}
