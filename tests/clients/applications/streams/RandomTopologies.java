import java.io.DataInputStream;
import java.io.IOException;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.Set;
import java.util.TreeMap;
import java.util.TreeSet;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.message.StreamsGroupDescribeRequestData;
import org.apache.kafka.common.message.StreamsGroupDescribeResponseData;
import org.apache.kafka.common.message.StreamsGroupHeartbeatRequestData;
import org.apache.kafka.common.message.StreamsGroupHeartbeatRequestData.CopartitionGroup;
import org.apache.kafka.common.message.StreamsGroupHeartbeatRequestData.KeyValue;
import org.apache.kafka.common.message.StreamsGroupHeartbeatRequestData.Subtopology;
import org.apache.kafka.common.message.StreamsGroupHeartbeatRequestData.TopicInfo;
import org.apache.kafka.common.message.StreamsGroupHeartbeatRequestData.Topology;
import org.apache.kafka.common.message.StreamsGroupHeartbeatResponseData;
import org.apache.kafka.common.protocol.ApiKeys;
import org.apache.kafka.common.protocol.ApiMessage;
import org.apache.kafka.common.protocol.Errors;
import org.apache.kafka.common.requests.AbstractResponse;
import org.apache.kafka.common.requests.RequestHeader;
import org.apache.kafka.common.requests.RequestUtils;

/**
 * Joins Streams groups on a single broker with random topologies, some of them faulty. It prints a
 * line for each: the error or the statuses, the tasks, the description and the internal topics.
 * The topologies go to standard error. Arguments: PORT SEED COUNT
 */
public final class RandomTopologies {
    private static final byte MISSING_INTERNAL_TOPICS = 3;
    private static final Map<String, Integer> EXISTING =
        Map.of("a", 1, "b", 2, "c", 2, "d", 2, "e", 3, "old-changelog", 2);

    private static Random random;
    private static Admin admin;
    private static Socket socket;

    public static void main(String[] arguments) throws Exception {
        random = new Random(Long.parseLong(arguments[1]));
        admin = Admin.create(Map.of("bootstrap.servers", "127.0.0.1:" + arguments[0]));
        admin.createTopics(EXISTING.entrySet().stream()
            .map(it -> new NewTopic(it.getKey(), it.getValue(), (short) 1)).toList()).all().get();
        admin.listConsumerGroupOffsets("loads-the-coordinator").all().get();
        socket = new Socket("127.0.0.1", Integer.parseInt(arguments[0]));
        for (int number = 0; number < Integer.parseInt(arguments[2]); number++) {
            String group = "g" + number;
            Topology topology = topology(group);
            System.err.println(group + " " + topology);
            System.out.println(group + " " + join(group, topology, (short) (number % 2)));
        }
        admin.close();
    }

    private static Topology topology(String group) {
        List<Subtopology> all = new ArrayList<>();
        for (int count = 1 + random.nextInt(4); all.size() < count;) {
            all.add(subtopology(group + "-" + all.size(), all));
        }
        Subtopology any = pick(all);
        switch (random.nextInt(30)) {
            case 0 -> any.sourceTopics().add("missing");
            case 1 -> any.sourceTopics().add("no topic");
            case 2 -> any.sourceTopics().add("__consumer_offsets");
            case 3 -> any.sourceTopicRegex().add("a.*");
            case 4 -> any.stateChangelogTopics().add(internal(group + "-sized").setPartitions(2));
            case 5, 6 -> any.stateChangelogTopics().add(internal("old-changelog"));
            case 7 -> any.repartitionSourceTopics().add(internal(group + "-unwritten"));
            // Alone, because only Kafka reports a conflict of partition counts before this fault.
            case 8 -> all = List.of(new Subtopology().setSubtopologyId("without-sources"));
            case 9 -> {
                any.repartitionSourceTopics().add(internal(group + "-loop"));
                any.repartitionSinkTopics().add(group + "-loop");
            }
            default -> { }
        }
        return new Topology().setSubtopologies(all);
    }

    private static Subtopology subtopology(String prefix, List<Subtopology> writers) {
        Subtopology made = new Subtopology().setSubtopologyId("" + writers.size());
        for (int left = writers.isEmpty() ? 0 : random.nextInt(3); left > 0; left--) {
            TopicInfo topic = internal(prefix + "-repartition-" + left);
            made.repartitionSourceTopics().add(topic.setPartitions(pick(List.of(0, 0, 0, 2, 4))));
            pick(writers).repartitionSinkTopics().add(topic.name());
        }
        Set<String> sources = new TreeSet<>();
        int least = made.repartitionSourceTopics().isEmpty() ? 1 : 0;
        for (int left = least + random.nextInt(2); left > 0; left--) {
            sources.add(pick(List.of("a", "b", "c", "d", "e")));
        }
        made.sourceTopics().addAll(sources);
        for (int left = random.nextInt(3); left > 0; left--) {
            made.stateChangelogTopics().add(internal(prefix + "-changelog-" + left));
        }
        CopartitionGroup joined = new CopartitionGroup()
            .setSourceTopics(someIndexes(sources.size()))
            .setRepartitionSourceTopics(someIndexes(made.repartitionSourceTopics().size()));
        if (joined.sourceTopics().size() + joined.repartitionSourceTopics().size() > 1) {
            made.copartitionGroups().add(joined);
        }
        return made;
    }

    private static TopicInfo internal(String name) {
        String policy = pick(List.of("compact", "delete"));
        return new TopicInfo().setName(name).setReplicationFactor((short) (random.nextInt(3) - 1))
            .setTopicConfigs(List.of(new KeyValue().setKey("cleanup.policy").setValue(policy)));
    }

    private static List<Short> someIndexes(int count) {
        List<Short> indexes = new ArrayList<>();
        for (short index = 0; index < count; index++) {
            if (random.nextInt(4) > 0) {
                indexes.add(index);
            }
        }
        return indexes;
    }

    private static <T> T pick(List<T> choices) {
        return choices.get(random.nextInt(choices.size()));
    }

    /** Sends heartbeats until the member has tasks, or waiting can't help. */
    private static String join(String group, Topology topology, short version) throws Exception {
        var request = new StreamsGroupHeartbeatRequestData().setGroupId(group).setMemberId("m");
        var join = request.duplicate().setRebalanceTimeoutMs(60_000).setProcessId("p")
            .setActiveTasks(List.of()).setStandbyTasks(List.of()).setWarmupTasks(List.of());
        var response = heartbeat(join.setTopology(topology), version);
        if (response.errorCode() != 0) {
            return Errors.forCode(response.errorCode()).name();
        }
        List<Byte> first = statuses(response);
        while (response.errorCode() == 0 && tasks(response).isEmpty()
            && List.of(MISSING_INTERNAL_TOPICS).containsAll(statuses(response))) {
            Thread.sleep(10);
            response = heartbeat(request.setMemberEpoch(response.memberEpoch()), version);
        }
        return "statuses " + first + " then " + statuses(response) + ", tasks " + tasks(response)
            + ", " + description(group, version) + ", topics " + internalTopics(group);
    }

    private static List<Byte> statuses(StreamsGroupHeartbeatResponseData response) {
        return response.status().stream().map(it -> it.statusCode()).sorted().toList();
    }

    private static Map<String, Set<Integer>> tasks(StreamsGroupHeartbeatResponseData response) {
        Map<String, Set<Integer>> tasks = new TreeMap<>();
        if (response.activeTasks() != null) {
            response.activeTasks()
                .forEach(it -> tasks.put(it.subtopologyId(), new TreeSet<>(it.partitions())));
        }
        return tasks;
    }

    private static String description(String group, short version) throws IOException {
        var request = new StreamsGroupDescribeRequestData().setGroupIds(List.of(group));
        var described = ((StreamsGroupDescribeResponseData) call(request, version)).groups().get(0);
        Map<String, Integer> partitions = new TreeMap<>();
        for (var part : described.topology().subtopologies()) {
            for (var list : List.of(part.stateChangelogTopics(), part.repartitionSourceTopics())) {
                list.forEach(topic -> partitions.put(topic.name(), topic.partitions()));
            }
        }
        partitions.remove("old-changelog"); // Kafka shows 0 if the group had no topic to create
        return described.groupState() + " " + described.assignorName() + " " + partitions;
    }

    private static Map<String, String> internalTopics(String group) throws Exception {
        List<String> names = admin.listTopics().names().get().stream()
            .filter(name -> name.startsWith(group + "-")).toList();
        Map<String, String> topics = new TreeMap<>();
        for (var topic : admin.describeTopics(names).allTopicNames().get().values()) {
            var resource = new ConfigResource(ConfigResource.Type.TOPIC, topic.name());
            var settings = admin.describeConfigs(List.of(resource)).all().get().get(resource);
            String policy = settings.get("cleanup.policy").value();
            topics.put(topic.name(), topic.partitions().size() + " " + policy);
        }
        return topics;
    }

    private static StreamsGroupHeartbeatResponseData heartbeat(ApiMessage request, short version)
        throws Exception {
        while (true) {
            var response = (StreamsGroupHeartbeatResponseData) call(request, version);
            if (response.errorCode() != Errors.COORDINATOR_LOAD_IN_PROGRESS.code()) {
                return response;
            }
            Thread.sleep(10);
        }
    }

    private static ApiMessage call(ApiMessage request, short version) throws IOException {
        var header = new RequestHeader(ApiKeys.forId(request.apiKey()), version, "random", 1);
        var body = RequestUtils.serialize(header.data(), header.headerVersion(), request, version);
        var frame = ByteBuffer.allocate(4 + body.remaining()).putInt(body.remaining()).put(body);
        socket.getOutputStream().write(frame.array());
        var input = new DataInputStream(socket.getInputStream());
        var response = ByteBuffer.wrap(input.readNBytes(input.readInt()));
        return AbstractResponse.parseResponse(response, header).data();
    }
}
