package clients;

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Consumer;
import java.util.regex.Pattern;
import java.util.stream.IntStream;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/** The driver's commands for a consumer. One thread polls, and runs the commands between the polls. */
final class DrivenConsumer implements Driver.Client {
    private static final Duration POLL = Duration.ofMillis(200);

    private final ExecutorService thread = Executors.newSingleThreadExecutor();
    private final KafkaConsumer<byte[], byte[]> consumer;
    private final Consumer<String> reports;
    private boolean isOpen = true;

    DrivenConsumer(Map<String, Object> config, String group, Consumer<String> reports) {
        config.put("group.id", group);
        this.consumer = new KafkaConsumer<>(config, new ByteArrayDeserializer(), new ByteArrayDeserializer());
        this.reports = reports;
    }

    @Override
    public void execute(String[] words) throws Exception {
        thread.submit(() -> executeInThread(words)).get();
    }

    @Override
    public void abandon() {
        thread.execute(() -> {
            thread.shutdown();
            close();
        });
    }

    private void executeInThread(String[] words) {
        switch (words[0]) {
            case "subscribe" -> consumer.subscribe(List.of(words[1]));
            case "match" -> consumer.subscribe(Pattern.compile(words[1]));
            case "assign" -> consumer.assign(IntStream.range(0, Integer.parseInt(words[2]))
                .mapToObj(partition -> new TopicPartition(words[1], partition)).toList());
            case "pause" -> consumer.pause(consumer.assignment());
            case "resume" -> consumer.resume(consumer.paused());
            case "commit" -> consumer.commitSync();
            case "seek" -> seek(words[1], Long.parseLong(words[2]));
            case "close" -> close();
            default -> throw new IllegalArgumentException(words[0]);
        }
        if (List.of("subscribe", "match", "assign").contains(words[0])) thread.execute(this::poll);
    }

    private void poll() {
        if (!isOpen) return;
        try {
            for (var record : consumer.poll(POLL)) {
                String name = new String(record.value(), 0, Math.min(record.value().length, 32)).strip();
                reports.accept("record " + record.topic() + " " + record.partition() + " " + record.offset() + " " + name);
            }
        } catch (RuntimeException error) {
            reports.accept("problem " + error.getClass().getSimpleName() + " " + error.getMessage());
            LockSupport.parkNanos(POLL.toNanos()); // an application's backoff
        }
        thread.execute(this::poll);
    }

    private void seek(String unit, long number) {
        Map<TopicPartition, Long> targets = new HashMap<>();
        consumer.assignment().forEach(partition -> targets.put(partition, number));
        if (unit.equals("time")) {
            consumer.offsetsForTimes(targets).forEach((partition, found) -> targets.put(partition, found.offset()));
        }
        targets.forEach(consumer::seek);
    }

    private void close() {
        isOpen = false;
        consumer.close();
    }
}
