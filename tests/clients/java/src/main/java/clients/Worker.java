package clients;

import java.time.Duration;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.errors.UnknownMemberIdException;
import org.apache.kafka.common.serialization.StringDeserializer;

/**
 * Members of the group "workers" that print the numbers in the topic "work", until their input ends.
 *
 * <p>usage: Worker BOOTSTRAP consumer|classic|share MEMBERS
 */
public final class Worker {
    private static final Duration POLL = Duration.ofMillis(100);
    private static final Set<Integer> FAILED_ONCE = ConcurrentHashMap.newKeySet();
    private static volatile boolean running = true;

    public static void main(String[] args) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        for (int member = 0; member < Integer.parseInt(args[2]); member++) {
            Map<String, Object> settings = new HashMap<>(Map.of(
                    "bootstrap.servers", args[0], "group.id", "workers",
                    "key.deserializer", StringDeserializer.class,
                    "value.deserializer", StringDeserializer.class));
            String mode = member % 2 == 0 ? "batch_optimized" : "record_limit";
            Runnable work = args[1].equals("share")
                    ? () -> share(settings, mode) : () -> consume(settings, args[1]);
            new Thread(work).start();
        }
        System.in.readAllBytes();
        running = false;
    }

    private static void consume(Map<String, Object> settings, String protocol) {
        // With group.protocol=consumer, an automatic commit can cover records that aren't printed yet.
        settings.putAll(Map.of("group.protocol", protocol, "auto.offset.reset", "earliest",
                "enable.auto.commit", false));
        if (protocol.equals("classic")) {
            settings.put("heartbeat.interval.ms", 200);
        }
        try (var consumer = new KafkaConsumer<String, String>(settings)) {
            consumer.subscribe(List.of("work"));
            while (running) {
                var lines = new StringBuilder();
                try {
                    consumer.poll(POLL).forEach(record -> lines.append(record.value()).append('\n'));
                } catch (UnknownMemberIdException expired) {
                    // The session has expired before OffsetFetch. The next poll rejoins.
                    expired.printStackTrace();
                }
                System.out.print(lines);
                consumer.commitAsync();
            }
        }
    }

    private static void share(Map<String, Object> settings, String mode) {
        settings.putAll(Map.of("share.acknowledgement.mode", "explicit", "share.acquire.mode", mode));
        try (var consumer = new KafkaShareConsumer<String, String>(settings)) {
            consumer.subscribe(List.of("work"));
            var renewed = new HashSet<String>();
            while (running) {
                var lines = new StringBuilder();
                for (var record : consumer.poll(POLL)) {
                    if (record.value().endsWith("004") && renewed.add(record.value())) {
                        // Looked up by name, because this file must also compile with version 3.
                        consumer.acknowledge(record, AcknowledgeType.valueOf("RENEW"));
                        continue;
                    }
                    var outcome = outcome(record);
                    if (outcome == AcknowledgeType.ACCEPT) {
                        lines.append(record.value()).append('\n');
                    }
                    consumer.acknowledge(record, outcome); // sent by the next poll
                }
                System.out.print(lines);
            }
        }
    }

    /** Some records are rejected, some always fail, and some fail once. */
    private static AcknowledgeType outcome(ConsumerRecord<String, String> record) {
        int value = Integer.parseInt(record.value());
        if (value % 1000 == 1) {
            return AcknowledgeType.REJECT;
        }
        boolean failsOnce = value % 100 == 3 && FAILED_ONCE.add(value);
        return value % 1000 == 2 || failsOnce ? AcknowledgeType.RELEASE : AcknowledgeType.ACCEPT;
    }
}
