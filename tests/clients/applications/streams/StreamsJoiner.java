import java.time.Duration;
import java.util.Optional;
import java.util.Properties;
import java.util.Set;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.Topology;
import org.apache.kafka.streams.kstream.JoinWindows;
import org.apache.kafka.streams.kstream.KStream;
import org.apache.kafka.streams.kstream.Repartitioned;

/**
 * Sends each record of {@code input} through two repartition topics, joins the two copies, and
 * writes the value to {@code copy.input} if it follows the stored one of its key. So a lost or
 * repeated record, or a stale store, shows in the output. {@code GROUP_PROTOCOL} is the protocol.
 */
public final class StreamsJoiner {
    public static void main(String[] arguments) {
        Properties settings = new Properties();
        settings.put("bootstrap.servers", arguments[0]);
        settings.put("state.dir", arguments[1]);
        settings.put("application.id", "joiner");
        settings.put("group.protocol", System.getenv("GROUP_PROTOCOL"));
        settings.put("processing.guarantee", "exactly_once_v2");
        settings.put("commit.interval.ms", "500");
        settings.put("statestore.cache.max.bytes", "0");
        settings.put("default.key.serde", Serdes.StringSerde.class);
        settings.put("default.value.serde", Serdes.StringSerde.class);
        settings.put("producer.transaction.timeout.ms", "60000");
        if (System.getenv("GROUP_PROTOCOL").equals("classic")) {
            settings.put("main.consumer.session.timeout.ms", "10000");
        }
        KafkaStreams streams = new KafkaStreams(topology(), settings);
        streams.setStateListener((state, before) -> {
            if (state == KafkaStreams.State.ERROR) {
                Runtime.getRuntime().halt(1);
            }
        });
        streams.start();
    }

    private static Topology topology() {
        StreamsBuilder builder = new StreamsBuilder();
        KStream<String, String> unique =
            builder.<String, String>stream("input").selectKey((key, value) -> key + ":" + value);
        JoinWindows window =
            JoinWindows.ofTimeDifferenceAndGrace(Duration.ofSeconds(1), Duration.ofDays(1));
        unique.repartition(inOrder("left"))
            .join(unique.repartition(inOrder("right")), (left, right) -> left, window)
            .groupBy((key, value) -> inputKey(key))
            .aggregate(() -> "0", (key, value, last) -> follows(last, value) ? value : "-" + value)
            .toStream()
            .to("copy.input");
        return builder.build();
    }

    /** Keeps the records of one input key in one partition. */
    private static Repartitioned<String, String> inOrder(String name) {
        return Repartitioned.<String, String>as(name).withStreamPartitioner(
            (topic, key, value, count) ->
                Optional.of(Set.of(Integer.parseInt(inputKey(key)) % count)));
    }

    private static String inputKey(String key) {
        return key.substring(0, key.indexOf(':'));
    }

    private static boolean follows(String last, String value) {
        return Long.parseLong(last) + 1 == Long.parseLong(value);
    }
}
