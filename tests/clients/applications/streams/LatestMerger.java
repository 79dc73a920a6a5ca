import java.util.List;
import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Consumed;

/**
 * Prints the values of {@code work} and {@code wide} from {@code latest} on, as the Streams group
 * {@code merger}. Argument: BOOTSTRAP
 */
public final class LatestMerger {
    public static void main(String[] arguments) {
        Properties settings = new Properties();
        settings.put("bootstrap.servers", arguments[0]);
        settings.put("application.id", "merger");
        settings.put("group.protocol", "streams");
        settings.put("auto.offset.reset", "latest");
        settings.put("commit.interval.ms", "100");
        settings.put("max.task.idle.ms", "-1");
        StreamsBuilder builder = new StreamsBuilder();
        builder.stream(List.of("work", "wide"), Consumed.with(Serdes.String(), Serdes.String()))
            .foreach((key, value) -> System.out.println(value));
        new KafkaStreams(builder.build(), settings).start();
    }
}
