package clients;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.OutputStream;
import java.io.PrintWriter;
import java.io.UncheckedIOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import org.apache.kafka.clients.consumer.ConsumerGroupMetadata;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Runs Java clients for the soak. scripts/python/harness/clients.py describes the protocol. */
public final class Soak {
    private static final Duration POLL_TIMEOUT = Duration.ofMillis(500);
    private static final String NONE = "-";

    private KafkaProducer<String, String> producer;
    private KafkaConsumer<String, String> consumer;
    private KafkaShareConsumer<String, String> shareConsumer;
    /** The offsets after the records of the last poll. */
    private final Map<TopicPartition, OffsetAndMetadata> polled = new HashMap<>();

    public static void main(String[] arguments) throws IOException {
        var listener = new ServerSocket(0, 50, InetAddress.getByName("127.0.0.1"));
        System.out.println(listener.getLocalPort());
        new Thread(() -> accept(listener)).start();
        System.in.transferTo(OutputStream.nullOutputStream());
        System.exit(0);
    }

    private static void accept(ServerSocket listener) {
        try {
            while (true) {
                Socket connection = listener.accept();
                new Thread(() -> new Soak().serve(connection)).start();
            }
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    private void serve(Socket connection) {
        try (connection) {
            var lines = new BufferedReader(new InputStreamReader(connection.getInputStream(), UTF_8));
            var responses = new PrintWriter(connection.getOutputStream(), true, UTF_8);
            for (String line; (line = lines.readLine()) != null; ) {
                try {
                    responses.println("ok " + String.join(" ", call(line.split(" "))));
                } catch (KafkaException | ExecutionException | InterruptedException error) {
                    responses.println(("error " + error + ", " + error.getCause()).replace('\n', ' '));
                }
            }
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    @SuppressWarnings("removal") // Only this constructor names a group without joining it.
    private List<String> call(String[] words) throws ExecutionException, InterruptedException {
        switch (words[0]) {
            case "producer" -> openProducer(words[1], words[2]);
            case "consumer" -> openConsumer(words[1], words[2], words[3]);
            case "share-consumer" -> openShareConsumer(words[1], words[2], words[3]);
            case "begin" -> producer.beginTransaction();
            case "send" -> {
                return send(words[1], List.of(words).subList(2, words.length));
            }
            case "offset" -> producer.sendOffsetsToTransaction(
                    Map.of(new TopicPartition(words[2], Integer.parseInt(words[3])),
                            new OffsetAndMetadata(Long.parseLong(words[4]))),
                    new ConsumerGroupMetadata(words[1]));
            case "end" -> end(words[1].equals("commit"));
            case "poll" -> {
                return poll();
            }
            case "commit" -> commit();
            case "close" -> close();
            default -> throw new IllegalArgumentException("unknown call: " + words[0]);
        }
        return List.of();
    }

    private void openProducer(String brokers, String transactionalId) {
        var settings = settings(brokers);
        settings.put("delivery.timeout.ms", 60_000);
        if (!transactionalId.equals(NONE)) {
            settings.put("transactional.id", transactionalId);
        }
        producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
        if (!transactionalId.equals(NONE)) {
            producer.initTransactions();
        }
    }

    private void openConsumer(String brokers, String group, String topic) {
        var settings = settings(brokers);
        settings.putAll(Map.of("group.id", group, "group.protocol", "consumer",
                "enable.auto.commit", false, "auto.offset.reset", "earliest",
                "isolation.level", "read_committed"));
        consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
    }

    private void openShareConsumer(String brokers, String group, String topic) {
        var settings = settings(brokers);
        settings.put("group.id", group);
        shareConsumer =
                new KafkaShareConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        shareConsumer.subscribe(List.of(topic));
    }

    private static Map<String, Object> settings(String brokers) {
        return new HashMap<>(Map.of("bootstrap.servers", brokers, "metadata.max.age.ms", 3000,
                "enable.metrics.push", false));
    }

    private List<String> send(String topic, List<String> records)
            throws ExecutionException, InterruptedException {
        var results = new ArrayList<Future<RecordMetadata>>();
        for (String record : records) {
            String[] fields = record.split(":");
            String value = fields[2].equals(NONE) ? null : fields[2];
            results.add(producer.send(
                    new ProducerRecord<>(topic, Integer.valueOf(fields[0]), fields[1], value)));
        }
        var offsets = new ArrayList<String>();
        for (var result : results) {
            offsets.add(Long.toString(result.get().offset()));
        }
        return offsets;
    }

    private void end(boolean commits) {
        if (commits) {
            producer.commitTransaction();
        } else {
            producer.abortTransaction();
        }
    }

    private List<String> poll() {
        var records = new ArrayList<String>();
        polled.clear();
        for (var record : consumer != null ? consumer.poll(POLL_TIMEOUT) : shareConsumer.poll(POLL_TIMEOUT)) {
            records.add(record.partition() + ":" + record.offset() + ":" + record.key() + ":"
                    + (record.value() == null ? NONE : record.value()));
            polled.put(new TopicPartition(record.topic(), record.partition()),
                    new OffsetAndMetadata(record.offset() + 1, record.leaderEpoch(), ""));
        }
        return records;
    }

    private void commit() {
        if (consumer != null) {
            consumer.commitSync(polled);
            return;
        }
        // The result lacks a partition whose acknowledgements the client has not sent.
        var unconfirmed = new HashSet<>(polled.keySet());
        for (var result : shareConsumer.commitSync().entrySet()) {
            if (result.getValue().isPresent()) {
                throw result.getValue().get();
            }
            unconfirmed.remove(result.getKey().topicPartition());
        }
        if (!unconfirmed.isEmpty()) {
            throw new KafkaException("no confirmation for " + unconfirmed);
        }
    }

    private void close() {
        if (producer != null) {
            producer.close(Duration.ZERO);
        }
        if (consumer != null) {
            consumer.close();
        }
        if (shareConsumer != null) {
            shareConsumer.close();
        }
    }
}
