package clients;

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.CooperativeStickyAssignor;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/**
 * Members that print the new values in the topic "work" until their input ends. They retry the value
 * "poison" for ever.
 *
 * <p>usage: Latest BOOTSTRAP java[-cooperative][-static] consumer|classic GROUP MEMBERS
 */
public final class Latest {
    private static volatile boolean running = true;

    public static void main(String[] args) throws Exception {
        // With KIP-848, a background thread commits, and may do so between a poll and its seek.
        boolean autoCommits = args[2].equals("classic");
        Map<String, Object> settings = new HashMap<>(Map.of("bootstrap.servers", args[0], "group.protocol", args[2],
                "group.id", args[3], "auto.commit.interval.ms", 500, "metadata.max.age.ms", 5000,
                "enable.auto.commit", autoCommits));
        if (args[1].contains("-cooperative")) {
            settings.put("partition.assignment.strategy", CooperativeStickyAssignor.class.getName());
        }
        if (args[1].contains("-static")) {
            settings.put("group.instance.id", "only");
        }
        for (int member = 0; member < Integer.parseInt(args[4]); member++) {
            new Thread(() -> consume(settings, autoCommits)).start();
        }
        System.in.readAllBytes();
        running = false;
    }

    private static void consume(Map<String, Object> settings, boolean autoCommits) {
        var text = new StringDeserializer();
        try (var consumer = new KafkaConsumer<>(settings, text, text)) {
            consumer.subscribe(List.of("work"));
            while (running) {
                var records = consumer.poll(Duration.ofMillis(200));
                for (var partition : records.partitions()) {
                    for (var record : records.records(partition)) {
                        System.out.println(record.value());
                        if (record.value().equals("poison")) {
                            seekIfAssigned(consumer, partition, record.offset());
                            Thread.sleep(200);
                            break;
                        }
                    }
                }
                if (!autoCommits) {
                    consumer.commitAsync();
                }
            }
        } catch (Exception error) {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
    }

    /** With KIP-848, the background thread of a removed member may drop the partition after the poll. */
    private static void seekIfAssigned(KafkaConsumer<?, ?> consumer, TopicPartition partition, long offset) {
        try {
            consumer.seek(partition, offset);
        } catch (IllegalStateException error) {
            if (consumer.assignment().contains(partition)) {
                throw error;
            }
        }
    }
}
