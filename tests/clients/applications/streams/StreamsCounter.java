import java.io.FileReader;
import java.io.IOException;
import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Produced;
import org.apache.kafka.streams.kstream.Repartitioned;

/**
 * Counts the records of each key of {@code input} with Kafka Streams and {@code exactly_once_v2},
 * and writes every new count to {@code copy.input}. After a kill, Streams restores its store from
 * the compacted changelog. The optional third argument is a file with more settings.
 * There, {@code output} names another topic, and {@code repartition=true} adds a repartition topic.
 */
public final class StreamsCounter {
    public static void main(String[] arguments) throws IOException {
        Properties settings = new Properties();
        if (arguments.length > 2) {
            settings.load(new FileReader(arguments[2]));
        }
        settings.put("bootstrap.servers", arguments[0]);
        settings.put("state.dir", arguments[1]);
        settings.put("application.id", "counter");
        settings.put("processing.guarantee", "exactly_once_v2");
        settings.put("statestore.cache.max.bytes", "0");
        settings.put("main.consumer.group.instance.id", "counter");
        settings.put("producer.transaction.timeout.ms", "60000");
        settings.put("topic.segment.ms", "1000");
        settings.put("topic.min.cleanable.dirty.ratio", "0.01");

        String output = settings.getProperty("output", "copy.input");
        StreamsBuilder builder = new StreamsBuilder();
        var input = builder.stream("input", Consumed.with(Serdes.String(), Serdes.String()));
        if ("true".equals(settings.getProperty("repartition"))) {
            input = input.repartition(Repartitioned.with(Serdes.String(), Serdes.String()));
        }
        input.groupByKey()
            .count()
            .toStream()
            .mapValues(count -> count.toString())
            .to(output, Produced.with(Serdes.String(), Serdes.String()));
        KafkaStreams streams = new KafkaStreams(builder.build(), settings);
        streams.setStateListener((state, before) -> {
            if (state == KafkaStreams.State.ERROR) {
                Runtime.getRuntime().halt(1);
            }
        });
        // Only a clean shutdown keeps the local state usable.
        Runtime.getRuntime().addShutdownHook(new Thread(streams::close));
        streams.start();
    }
}
