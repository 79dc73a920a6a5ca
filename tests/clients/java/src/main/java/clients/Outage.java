package clients;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicLongArray;
import java.util.stream.IntStream;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.serialization.LongDeserializer;
import org.apache.kafka.common.serialization.LongSerializer;

/**
 * A service that writes and reads without a pause, with the defaults it would have, while nodes
 * die and return. It has no handling of errors: any exception ends it.
 *
 * <p>Each line of standard input names partitions of the topic, which is new. It is answered once
 * records that were written later have been read from each of them. At the end of the input, each
 * partition must have every record once and in order.
 *
 * <p>Arguments: the brokers, the topic, the group, and any number of settings as key=value.
 */
public final class Outage {
    /** Records that a partition's writer has under way. */
    private static final int BURST = 20;
    private static final Duration PATIENCE = Duration.ofSeconds(90);

    private final String topic;
    private final KafkaProducer<Long, Long> producer;
    private final KafkaConsumer<Long, Long> consumer;
    /** How many records of each partition were acknowledged, and how many were read. */
    private final AtomicLongArray written;
    private final AtomicLongArray read;
    private volatile boolean mayWrite = true;
    private volatile boolean mayWait = true;

    private Outage(String bootstrap, String topic, String group, List<String> more) {
        this.topic = topic;
        Map<String, Object> settings = new HashMap<>(Map.of("bootstrap.servers", bootstrap));
        more.stream().map(it -> it.split("=", 2)).forEach(it -> settings.put(it[0], it[1]));
        this.producer = new KafkaProducer<>(settings, new LongSerializer(), new LongSerializer());
        settings.putAll(Map.of("group.id", group, "auto.offset.reset", "earliest"));
        this.consumer =
                new KafkaConsumer<>(settings, new LongDeserializer(), new LongDeserializer());
        int partitions = producer.partitionsFor(topic).size();
        this.written = new AtomicLongArray(partitions);
        this.read = new AtomicLongArray(partitions);
    }

    public static void main(String[] args) throws Exception {
        try {
            new Outage(args[0], args[1], args[2], List.of(args).subList(3, args.length)).run();
        } catch (Throwable failed) {
            failed.printStackTrace();
            // The other threads would go on.
            Runtime.getRuntime().halt(1);
        }
    }

    private void run() throws Exception {
        ExecutorService threads = Executors.newCachedThreadPool();
        Future<?> reader = threads.submit(this::read);
        List<Future<?>> writers = new ArrayList<>();
        for (int partition = 0; partition < written.length(); partition++) {
            int its = partition;
            writers.add(threads.submit(() -> write(its)));
        }
        List<Future<?>> all = new ArrayList<>(writers);
        all.add(reader);

        BufferedReader questions =
                new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = questions.readLine(); line != null; line = questions.readLine()) {
            for (String partition : line.split(" ")) {
                awaitNews(Integer.parseInt(partition), all);
            }
            System.out.println("goes on: " + line);
        }
        mayWrite = false;
        for (Future<?> writer : writers) {
            writer.get();
        }
        mayWait = false;
        try {
            reader.get(PATIENCE.toSeconds(), TimeUnit.SECONDS);
        } catch (TimeoutException late) {
            check(false, "every record is read: written " + written + ", read " + read);
        }
        threads.shutdown();
        producer.close();
        System.out.println("all good: " + read);
    }

    private void awaitNews(int partition, List<Future<?>> threads) throws Exception {
        // What is under way was written before the question.
        long old = written.get(partition) + BURST;
        Instant deadline = Instant.now().plus(PATIENCE);
        while (read.get(partition) <= old) {
            for (Future<?> thread : threads) {
                if (thread.isDone()) {
                    thread.get();
                }
            }
            check(Instant.now().isBefore(deadline), "partition " + partition + " goes on: written "
                    + written + ", read " + read);
            Thread.sleep(5);
        }
    }

    private Void write(int partition) throws Exception {
        long next = 0;
        while (mayWrite) {
            List<Future<RecordMetadata>> burst = new ArrayList<>();
            for (long number = next; number < next + BURST; number++) {
                burst.add(producer.send(new ProducerRecord<>(topic, partition, null, number)));
            }
            for (Future<RecordMetadata> sent : burst) {
                equal("partition " + partition + ": offset written", next, sent.get().offset());
                next++;
            }
            written.set(partition, next);
        }
        return null;
    }

    private Void read() {
        consumer.subscribe(List.of(topic));
        while (mayWait || !hasReadAll()) {
            for (var record : consumer.poll(Duration.ofMillis(100))) {
                String at = "partition " + record.partition();
                long next = read.get(record.partition());
                equal(at + ": offset read", next, record.offset());
                equal(at + ": its record", next, record.value());
                read.set(record.partition(), next + 1);
            }
        }
        consumer.close();
        return null;
    }

    private boolean hasReadAll() {
        return IntStream.range(0, read.length()).allMatch(at -> read.get(at) == written.get(at));
    }

    private static void equal(String what, long expected, long saw) {
        check(expected == saw, what + ": expected " + expected + ", saw " + saw);
    }

    private static void check(boolean holds, String claim) {
        if (!holds) {
            throw new AssertionError("not so: " + claim);
        }
    }
}
