package tidelog;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.*;
import java.util.*;
import java.util.concurrent.Callable;
import java.util.function.*;
import java.util.stream.*;
import kafka.server.ControllerServer;
import kafka.server.KafkaBroker;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.FeatureUpdate;
import org.apache.kafka.clients.admin.FeatureUpdate.UpgradeType;
import org.apache.kafka.clients.consumer.GroupProtocol;
import org.apache.kafka.common.acl.*;
import org.apache.kafka.common.network.ListenerName;
import org.apache.kafka.common.requests.*;
import org.apache.kafka.common.security.auth.SecurityProtocol;
import org.apache.kafka.common.test.ClusterInstance;
import org.apache.kafka.common.test.JaasUtils;
import org.apache.kafka.common.test.api.ClusterConfig;
import org.apache.kafka.common.test.api.Type;
import org.apache.kafka.common.utils.Utils;
import org.apache.kafka.server.common.Feature;
import org.apache.kafka.server.fault.FaultHandlerException;
import org.junit.jupiter.api.extension.ExtensionContext;

/** The cluster that a test asks for, made of Tidelog processes on loopback. */
public final class Cluster implements ClusterInstance {
    /** Small nodes, and Kafka's defaults where Tidelog's differ and the tests rely on them. */
    private static final String BASE_SETTINGS = """
        admin.listener=
        node.memory.bytes=536870912
        wal.file.bytes=4194304
        wal.first.file.bytes=1048576
        default.replication.factor=1
        min.insync.replicas=1
        replica.lag.time.max.ms=30000
        broker.session.timeout.ms=9000
        leader.imbalance.check.interval.seconds=300
        group.streams.min.heartbeat.interval.ms=5000
        group.streams.min.session.timeout.ms=45000
        group.streams.max.session.timeout.ms=60000
        group.streams.min.task.offset.interval.ms=15000
        raft.sync.timeout.ms=20000
        raft.tick.ms=50
        connection.first.request.timeout.ms=-1""";
    /** The id of the first node that is only a controller, as in Kafka's test clusters. */
    private static final int CONTROLLER_ID = 3000;

    static final class NodeFailure extends AssertionError {
        NodeFailure(Node node) { super("node " + node.id + " ended: " + node.logTail()); }
    }

    private final ClusterConfig config;
    private final boolean isCombined;
    private final SortedMap<Integer, Node> nodes = new TreeMap<>();
    private final Map<Integer, KafkaBroker> brokers = new TreeMap<>();
    private Path home;
    private String clusterId;
    private boolean started, stopped;

    public Cluster(ClusterConfig config, boolean isCombined) {
        this.config = config;
        this.isCombined = isCombined;
    }

    private synchronized Collection<Node> nodes() {
        if (!nodes.isEmpty()) return nodes.values();
        try {
            home = Files.createTempDirectory("tidelog");
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
        for (int i = 0; i < config.numBrokers(); i++)
            nodes.put(i, new Node(i, true, isCombined && i < config.numControllers()));
        for (int i = 0; i < config.numControllers(); i++)
            nodes.computeIfAbsent(isCombined ? i : CONTROLLER_ID + i, id -> new Node(id, false, true));
        // A sole voter with both roles admits no other broker, so such a cluster gets a controller of its own.
        if (isCombined && config.numControllers() == 1 && config.numBrokers() > 1) {
            nodes.put(0, new Node(0, true, false));
            nodes.put(CONTROLLER_ID, new Node(CONTROLLER_ID, false, true));
        }
        nodes.values().forEach(this::configure);
        return nodes.values();
    }

    private void configure(Node node) {
        Map<String, String> settings = node.settings;
        String client = clientListener().value(), peer = controllerListenerName().value();
        BASE_SETTINGS.lines().map(line -> line.split("=", -1)).forEach(pair -> settings.put(pair[0], pair[1]));
        node.home = home;
        node.needsLogin = config.brokerSecurityProtocol() == SecurityProtocol.SASL_PLAINTEXT;
        node.needsTls = config.brokerSecurityProtocol() == SecurityProtocol.SSL;
        settings.put("node.id", "" + node.id);
        settings.put("process.roles", !node.controller ? "broker" : node.broker ? "broker,controller" : "controller");
        String clientListener = node.broker ? client + "://localhost:" + node.port + "," : "";
        settings.put("listeners", clientListener + peer + "://localhost:" + node.peerPort);
        settings.put("controller.listener.names", peer);
        settings.put("listener.security.protocol.map",
            client + ":" + config.brokerSecurityProtocol() + "," + peer + ":" + config.controllerSecurityProtocol());
        var voters = nodes.values().stream().filter(n -> n.controller).map(n -> n.id + "@localhost:" + n.peerPort);
        settings.put("controller.quorum.voters", voters.collect(Collectors.joining(",")));
        if (config.numControllers() > 3) settings.put("controller.quorum.voters.max", "" + config.numControllers());
        // Kafka's tests combine logins and ACLs with a controller listener that has neither.
        if (config.controllerSecurityProtocol() == SecurityProtocol.PLAINTEXT)
            settings.put("cluster.plaintext.allowed", "true");
        if (node.needsLogin) configureLogins(settings, client, peer);
        if (node.needsTls) settings.putAll(Tls.SETTINGS);
        settings.putAll(config.serverProperties());
        settings.putAll(config.perServerOverrideProperties().getOrDefault(node.id, Map.of()));
        settings.put("log.dirs", home.resolve("data" + node.id).toString());
        // Tidelog takes these only for a topic, and doesn't start with them.
        settings.keySet().removeAll(
            List.of("retention.bytes", "log.cleaner.enable", "file.delete.delay.ms", "unclean.leader.election.enable"));
        if ("true".equals(settings.get("remote.log.storage.system.enable")))
            settings.put("remote.storage.url", "file://" + home.resolve("remote"));
    }

    private void configureLogins(Map<String, String> settings, String client, String peer) {
        String admin = JaasUtils.KAFKA_PLAIN_ADMIN, password = JaasUtils.KAFKA_PLAIN_ADMIN_PASSWORD;
        String jaas = "org.apache.kafka.common.security.plain.PlainLoginModule required "
            + "username=\"%s\" password=\"%s\" user_%s=\"%s\" user_%s=\"%s\";".formatted(
                admin, password, admin, password, JaasUtils.KAFKA_PLAIN_USER1, JaasUtils.KAFKA_PLAIN_USER1_PASSWORD);
        settings.put("sasl.enabled.mechanisms", "PLAIN");
        settings.put("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer");
        settings.put("super.users", "User:" + admin);
        settings.put("listener.name." + client.toLowerCase() + ".plain.sasl.jaas.config", jaas);
        if (config.controllerSecurityProtocol() == SecurityProtocol.SASL_PLAINTEXT) {
            settings.put("sasl.mechanism.controller.protocol", "PLAIN");
            settings.put("listener.name." + peer.toLowerCase() + ".plain.sasl.jaas.config", jaas);
        }
    }

    private Set<Integer> idsOf(Predicate<Node> role) {
        return nodes().stream().filter(role).map(n -> n.id).collect(Collectors.toCollection(TreeSet::new));
    }

    private List<Integer> portsOf(Predicate<Node> role, Function<Node, Integer> port) {
        return nodes().stream().filter(role).map(port).toList();
    }

    private static String addresses(List<Integer> ports) {
        return ports.stream().map(port -> "localhost:" + port).collect(Collectors.joining(","));
    }

    private List<Node> live() { return nodes().stream().filter(n -> n.broker && n.isRunning()).toList(); }

    Node anyBroker() { return live().get(0); }

    private void await(String what, Callable<Boolean> condition) {
        Exception last = null;
        for (long end = System.nanoTime() + 60_000_000_000L; System.nanoTime() < end; ) {
            for (Node node : nodes()) if (node.hasCrashed()) throw new NodeFailure(node);
            try {
                if (condition.call()) return;
            } catch (Exception e) {
                last = e;
            }
            try {
                Thread.sleep(100);
            } catch (InterruptedException e) {
                throw new IllegalStateException("interrupted while waiting for " + what, last);
            }
        }
        throw new IllegalStateException("timed out waiting for " + what, last);
    }

    @Override public Type type() { return isCombined ? Type.CO_KRAFT : Type.KRAFT; }
    @Override public ClusterConfig config() { return config; }
    @Override public ListenerName clientListener() { return config.brokerListenerName(); }
    @Override public ListenerName controllerListenerName() { return config.controllerListenerName(); }
    @Override public Set<Integer> controllerIds() { return idsOf(n -> n.controller); }
    @Override public Set<Integer> brokerIds() { return idsOf(n -> n.broker); }
    @Override public List<Integer> brokerBoundPorts() { return portsOf(n -> n.broker, n -> n.port); }
    @Override public List<Integer> controllerBoundPorts() { return portsOf(n -> n.controller, n -> n.peerPort); }
    @Override public String bootstrapServers() { return addresses(brokerBoundPorts()); }
    @Override public String bootstrapControllers() { return addresses(controllerBoundPorts()); }
    @Override public String clusterId() { return clusterId; }
    @Override public Set<GroupProtocol> supportedGroupProtocols() { return Set.of(GroupProtocol.CLASSIC, GroupProtocol.CONSUMER); }
    @Override public Optional<FaultHandlerException> firstFatalException() { return Optional.empty(); }
    @Override public Optional<FaultHandlerException> firstNonFatalException() { return Optional.empty(); }
    @Override public boolean started() { return started; }
    @Override public boolean stopped() { return stopped; }

    @Override
    public Map<String, Object> setClientSslConfig(Map<String, Object> own) {
        if (config.brokerSecurityProtocol() != SecurityProtocol.SSL) return own;
        Map<String, Object> settings = new HashMap<>(Tls.SETTINGS);
        settings.put("security.protocol", "SSL");
        settings.putAll(own);
        return settings;
    }

    @Override
    public synchronized Map<Integer, KafkaBroker> brokers() {
        for (int id : brokerIds()) brokers.computeIfAbsent(id, i -> ServerMock.broker(this, nodes.get(i)));
        return new TreeMap<>(brokers);
    }

    @Override
    public Map<Integer, ControllerServer> controllers() {
        return controllerIds().stream()
            .collect(Collectors.toMap(id -> id, id -> ServerMock.controller(this, nodes.get(id))));
    }

    @Override
    public void start() {
        if (started) return;
        started = true;
        nodes().forEach(Node::start);
        waitForReadyBrokers();
        clusterId = anyBroker().metadata().clusterId();
        // The quorum's leader publishes its members' progress once a tick. A test's own settings may forbid this request.
        boolean hasDefaults = config.serverProperties().isEmpty() && !anyBroker().needsLogin;
        if (config.numControllers() > 1 || hasDefaults) await("the quorum", () -> caughtUpMembers() == nodes.size());
        if (config.features().getOrDefault(Feature.TRANSACTION_VERSION, (short) 2) == 1)
            await("transaction version 1", () -> setFeature(Feature.TRANSACTION_VERSION, 1, UpgradeType.SAFE_DOWNGRADE));
        if (config.features().getOrDefault(Feature.STREAMS_VERSION, (short) 1) == 0)
            await("Streams version 0", () -> setFeature(Feature.STREAMS_VERSION, 0, UpgradeType.SAFE_DOWNGRADE));
    }

    private long caughtUpMembers() throws Exception {
        try (Admin admin = admin()) {
            var quorum = admin.describeMetadataQuorum().quorumInfo().get();
            return Stream.concat(quorum.voters().stream(), quorum.observers().stream())
                .filter(member -> member.lastCaughtUpTimestamp().isPresent()).count();
        }
    }

    private boolean setFeature(Feature feature, int level, UpgradeType type) throws Exception {
        try (Admin admin = admin()) {
            admin.updateFeatures(Map.of(feature.featureName(), new FeatureUpdate((short) level, type))).all().get();
            var range = admin.describeFeatures().featureMetadata().get().finalizedFeatures().get(feature.featureName());
            return (range == null ? 0 : range.maxVersionLevel()) == level;
        }
    }

    @Override
    public void stop() {
        stopped = true;
        nodes.values().forEach(n -> n.stop(false));
    }

    /** Ends the nodes, keeps the logs of a failed test, and fails the test if a node has failed. */
    public void finish(ExtensionContext test) throws IOException {
        NodeFailure failure = null;
        for (Node node : nodes.values()) if (node.hasFailed()) failure = new NodeFailure(node);
        stop();
        if (home == null) return;
        if (failure != null || test.getExecutionException().isPresent()) {
            String name = test.getRequiredTestClass().getSimpleName() + "." + test.getRequiredTestMethod().getName();
            Path kept = Files.createDirectories(Runner.OUT.resolve(name));
            for (Node node : nodes.values())
                if (Files.exists(node.log()))
                    Files.copy(node.log(), kept.resolve(node.id + ".log"), StandardCopyOption.REPLACE_EXISTING);
        }
        Utils.delete(home.toFile());
        if (failure != null) throw failure;
    }

    @Override
    public void shutdownBroker(int id) {
        Node node = nodes.get(id);
        node.stop(!"false".equals(node.settings.get("controlled.shutdown.enable")));
    }

    @Override
    public void startBroker(int id) {
        nodes.get(id).start();
        await("broker " + id, () -> nodes.get(id).metadata().brokers().find(id) != null);
    }

    @Override
    public void restartBroker(int id, Map<String, Object> overrides) {
        shutdownBroker(id);
        overrides.forEach((key, value) -> nodes.get(id).settings.put(key, value.toString()));
        startBroker(id);
    }

    @Override
    public void restartBrokersWithSwappedClientListenerPorts(int first, int second) {
        throw new UnsupportedOperationException("no published test swaps ports");
    }

    @Override
    public void waitForReadyBrokers() {
        await("the brokers", () -> live().stream().allMatch(n -> n.metadata().brokers().size() >= live().size()));
    }

    @Override
    public void waitTopicCreation(String topic, int partitions) {
        await("topic " + topic, () -> live().stream().map(n -> n.metadata().topics().find(topic))
            .allMatch(t -> t != null && t.partitions().size() == partitions));
    }

    @Override
    public void waitTopicDeletion(String topic) {
        await("the deletion of " + topic, () -> live().stream().allMatch(n -> n.metadata().topics().find(topic) == null));
    }

    @Override
    public void ensureConsistentMetadata() {
        await("equal metadata", () -> live().stream()
            .map(n -> n.metadata().topics().stream().map(Object::toString).collect(Collectors.toSet()))
            .distinct().count() <= 1);
    }

    @Override
    public void ensureConsistentMetadata(Collection<KafkaBroker> brokers, Collection<ControllerServer> controllers) {
        ensureConsistentMetadata();
    }

    @Override
    public void waitAcls(AclBindingFilter filter, Collection<AccessControlEntry> entries) {
        await("the ACLs " + entries, () -> live().stream().allMatch(n -> {
            var found = ((DescribeAclsResponse) n.send(new DescribeAclsRequest.Builder(filter).build())).acls();
            return DescribeAclsResponse.aclBindings(found).stream().map(AclBinding::entry)
                .collect(Collectors.toSet()).equals(new HashSet<>(entries));
        }));
    }
}
