import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import java.util.concurrent.atomic.AtomicLong;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Writes 60 records a second with Java's default DNS cache and retries, until a file
 * appears or for 30 minutes. Usage: Load ADDRESS TOPIC FILE
 */
public class Load {
    public static void main(String[] arguments) throws InterruptedException {
        var acknowledged = new AtomicLong();
        var failed = new AtomicLong();
        var slowestNanos = new AtomicLong();
        // After a restart of all pods, the bootstrap Service has none for a minute.
        Map<String, Object> settings = Map.of("bootstrap.servers", arguments[0], "max.block.ms", "120000");
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            int partitions = producer.partitionsFor(arguments[1]).size();
            // The first write is not timed, because it loads most classes.
            producer.send(new ProducerRecord<>(arguments[1], "first"));
            producer.flush();
            for (int number = 0; number < 60 * 1800 && !Files.exists(Path.of(arguments[2])); number++) {
                long began = System.nanoTime();
                producer.send(new ProducerRecord<>(arguments[1], number % partitions, null, "a"), (at, error) -> {
                    slowestNanos.accumulateAndGet(System.nanoTime() - began, Math::max);
                    if (error != null) {
                        failed.incrementAndGet();
                    } else if (acknowledged.incrementAndGet() == 1) {
                        System.out.println("started");
                    }
                });
                Thread.sleep(1000 / 60);
            }
        }
        System.out.printf("note: Java: %s acknowledged, %s failed, slowest write %.1f s%n",
            acknowledged, failed, slowestNanos.get() / 1e9);
        System.out.println("verdict: " + (failed.get() == 0 && acknowledged.get() > 0 ? "good" : "bad"));
    }
}
