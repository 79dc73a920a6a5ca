package clients;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.BitSet;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.Future;
import java.util.function.BooleanSupplier;
import java.util.function.IntPredicate;
import java.util.stream.IntStream;
import org.apache.kafka.clients.consumer.CommitFailedException;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.RebalanceInProgressException;
import org.apache.kafka.common.serialization.LongDeserializer;
import org.apache.kafka.common.serialization.LongSerializer;

/**
 * Members of one group, each of which starts at another node, while nodes die.
 *
 * <p>Each line of standard input is answered with "settled" once the members share all partitions
 * and have committed a later record in each. At the end of the input everything that was
 * acknowledged must have been consumed. All the time, a partition has one owner at most, and no
 * committed offset goes back.
 *
 * <p>Arguments: the topic, which is new, and one node for each member.
 */
public final class Members {
    private static final String GROUP = "members";
    private static final Duration PATIENCE = Duration.ofSeconds(60);
    private static final int NOBODY = -1;

    private final String topic;
    private final List<String> nodes;
    private final KafkaProducer<Long, Long> producer;
    private final int partitions;
    private volatile boolean mayWrite = true;
    private volatile boolean mayRead = true;

    // By partition. This object's monitor guards them, and `acknowledged`.
    private final int[] owners;
    private final long[] committed;
    private final BitSet[] consumed;
    /** How many records were acknowledged in every partition. */
    private long acknowledged;

    private Members(String topic, List<String> nodes) {
        this.topic = topic;
        this.nodes = nodes;
        // Without lingering, the producer takes all the processor time that there is.
        Map<String, Object> settings =
                Map.of("bootstrap.servers", String.join(",", nodes), "linger.ms", 20);
        this.producer = new KafkaProducer<>(settings, new LongSerializer(), new LongSerializer());
        this.partitions = producer.partitionsFor(topic).size();
        this.owners = IntStream.range(0, partitions).map(at -> NOBODY).toArray();
        this.committed = new long[partitions];
        this.consumed = new BitSet[partitions];
        Arrays.setAll(consumed, at -> new BitSet());
    }

    public static void main(String[] args) {
        orHalt(() -> new Members(args[0], List.of(args).subList(1, args.length)).run());
    }

    private Void run() throws Exception {
        Thread writer = start(this::write);
        List<Thread> members = new ArrayList<>();
        for (int number = 0; number < nodes.size(); number++) {
            members.add(start(new Member(number)::read));
        }
        BufferedReader questions =
                new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        while (questions.readLine() != null) {
            settle();
            System.out.println("settled");
        }
        mayWrite = false;
        writer.join();
        await("everything is consumed",
                () -> inEach(at -> consumed[at].nextClearBit(0) == acknowledged));
        mayRead = false;
        for (Thread member : members) {
            member.join();
        }
        System.out.println("all good: " + acknowledged);
        return null;
    }

    private synchronized void settle() throws InterruptedException {
        // The record that is under way was written before the question.
        long old = acknowledged + 1;
        await("they share everything and go on",
                () -> inEach(at -> owners[at] != NOBODY && committed[at] > old)
                        && Arrays.stream(owners).distinct().count() == nodes.size());
    }

    /** Each record's value is the offset that it must get. */
    private Void write() throws Exception {
        for (long next = 0; mayWrite; next++) {
            List<Future<RecordMetadata>> round = new ArrayList<>();
            for (int partition = 0; partition < partitions; partition++) {
                round.add(producer.send(new ProducerRecord<>(topic, partition, null, next)));
            }
            for (Future<RecordMetadata> sent : round) {
                check(sent.get().offset() == next, "record " + next + " is " + sent.get());
            }
            synchronized (this) {
                acknowledged = next + 1;
            }
        }
        producer.close();
        return null;
    }

    private final class Member implements ConsumerRebalanceListener {
        private final int number;
        private final KafkaConsumer<Long, Long> consumer;

        Member(int number) {
            this.number = number;
            Map<String, Object> settings = Map.of(
                    "bootstrap.servers", nodes.get(number),
                    "group.id", GROUP,
                    "client.id", "member-" + number,
                    "auto.offset.reset", "earliest",
                    "enable.auto.commit", false,
                    "session.timeout.ms", 10_000,
                    "heartbeat.interval.ms", 500);
            this.consumer =
                    new KafkaConsumer<>(settings, new LongDeserializer(), new LongDeserializer());
        }

        Void read() {
            consumer.subscribe(List.of(topic), this);
            while (mayRead) {
                Map<TopicPartition, OffsetAndMetadata> ends = new HashMap<>();
                for (var record : consumer.poll(Duration.ofMillis(100))) {
                    check(record.value() == record.offset(), "its value is its offset: " + record);
                    noteConsumed(record.partition(), record.offset());
                    ends.put(new TopicPartition(topic, record.partition()),
                            new OffsetAndMetadata(record.offset() + 1));
                }
                if (!ends.isEmpty()) {
                    // First, because the next offset commit would hide a lost one.
                    checkCommitted();
                    commit(ends);
                }
            }
            consumer.close();
            return null;
        }

        private void checkCommitted() {
            long[] known = committedSoFar();
            var told = consumer.committed(consumer.assignment());
            for (TopicPartition place : consumer.assignment()) {
                long offset = told.get(place) == null ? 0 : told.get(place).offset();
                long least = known[place.partition()];
                check(offset >= least, place + " has " + least + " committed, but got " + offset);
            }
        }

        private void commit(Map<TopicPartition, OffsetAndMetadata> ends) {
            try {
                consumer.commitSync(ends);
            } catch (CommitFailedException | RebalanceInProgressException refused) {
                return; // the next owner consumes these records again
            }
            ends.forEach((place, end) -> noteCommitted(place.partition(), end.offset()));
        }

        @Override
        public void onPartitionsAssigned(Collection<TopicPartition> places) {
            places.forEach(place -> changeOwner(place.partition(), NOBODY, number));
        }

        /** Also called for partitions that were lost. */
        @Override
        public void onPartitionsRevoked(Collection<TopicPartition> places) {
            places.forEach(place -> changeOwner(place.partition(), number, NOBODY));
        }
    }

    private synchronized void changeOwner(int partition, int from, int to) {
        check(owners[partition] == from, "partition " + partition + " goes from " + from + " to "
                + to + ", but belongs to " + owners[partition]);
        owners[partition] = to;
        notifyAll();
    }

    private synchronized void noteConsumed(int partition, long offset) {
        consumed[partition].set(Math.toIntExact(offset));
        notifyAll();
    }

    private synchronized void noteCommitted(int partition, long offset) {
        check(offset >= committed[partition], "partition " + partition + " goes on from "
                + committed[partition] + ", but " + offset + " was committed");
        committed[partition] = offset;
        notifyAll();
    }

    private synchronized long[] committedSoFar() {
        return committed.clone();
    }

    private synchronized void await(String claim, BooleanSupplier holds)
            throws InterruptedException {
        Instant deadline = Instant.now().plus(PATIENCE);
        while (!holds.getAsBoolean()) {
            long left = Duration.between(Instant.now(), deadline).toMillis();
            check(left > 0, claim + ": owners " + Arrays.toString(owners) + ", acknowledged "
                    + acknowledged + ", committed " + Arrays.toString(committed));
            wait(left);
        }
    }

    private boolean inEach(IntPredicate holds) {
        return IntStream.range(0, partitions).allMatch(holds);
    }

    private static Thread start(Callable<Void> work) {
        Thread thread = new Thread(() -> orHalt(work));
        thread.start();
        return thread;
    }

    private static void orHalt(Callable<Void> work) {
        try {
            work.call();
        } catch (Throwable failed) {
            halt(failed);
        }
    }

    /** Halts instead of throwing: the consumer may swallow what a rebalance listener throws. */
    private static void check(boolean holds, String claim) {
        if (!holds) {
            halt(new AssertionError("not so: " + claim));
        }
    }

    private static void halt(Throwable failed) {
        failed.printStackTrace();
        // The other threads would go on.
        Runtime.getRuntime().halt(1);
    }
}
