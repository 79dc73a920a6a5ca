import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executors;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.BooleanSupplier;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * The loads of `scripts/compare groups` that use Kafka's own clients. Prints one figure.
 *
 * <p>usage: GroupLoad.java BOOTSTRAP rebalance|share
 */
public final class GroupLoad {
    private static final int PARTITIONS = 12;
    private static final int SHARE_CONSUMERS = 4;
    private static final int SHARE_RECORDS = 3_000_000;
    private static final Duration POLL = Duration.ofMillis(20);
    /** The name of the topic and of the group. */
    private static final String NAME = "load-" + UUID.randomUUID();
    private static final Map<String, Object> SETTINGS = new HashMap<>(Map.of(
            "group.id", NAME,
            "key.serializer", ByteArraySerializer.class,
            "value.serializer", ByteArraySerializer.class,
            "key.deserializer", ByteArrayDeserializer.class,
            "value.deserializer", ByteArrayDeserializer.class));

    public static void main(String[] args) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        SETTINGS.put("bootstrap.servers", args[0]);
        var admin = Admin.create(SETTINGS);
        admin.createTopics(List.of(new NewTopic(NAME, PARTITIONS, (short) 1))).all().get();
        var producer = new KafkaProducer<byte[], byte[]>(SETTINGS);
        System.out.println(args[1].equals("share") ? share(admin, producer) : rebalance(producer));
        admin.deleteTopics(List.of(NAME)).all().get();
        Runtime.getRuntime().halt(0);
    }

    /** Returns the median time in which a fourth member joins or leaves, in seconds. */
    private static double rebalance(KafkaProducer<byte[], byte[]> producer) throws Exception {
        Executors.newScheduledThreadPool(1).scheduleAtFixedRate(
                () -> produce(producer, PARTITIONS), 0, 20, TimeUnit.MILLISECONDS);
        SETTINGS.put("group.protocol", "consumer");
        var members = new ArrayList<>(List.of(new Member(), new Member(), new Member()));
        BooleanSupplier isBalanced = () -> members.stream()
                .allMatch(member -> member.reading.size() == PARTITIONS / members.size());
        secondsUntil(isBalanced);
        var times = new ArrayList<Double>();
        for (int change = 0; change < 6; change++) {
            // So that the change doesn't always come right after a heartbeat.
            Thread.sleep(ThreadLocalRandom.current().nextInt(2000));
            if (change % 2 == 0) {
                members.add(new Member());
            } else {
                members.remove(0).running = false;
            }
            times.add(secondsUntil(isBalanced));
        }
        Collections.sort(times);
        return (times.get(2) + times.get(3)) / 2;
    }

    /** Returns the records a second. The first third warms up, and the last tenth is left. */
    private static double share(Admin admin, KafkaProducer<byte[], byte[]> producer)
            throws Exception {
        var earliest = new ConfigEntry("share.auto.offset.reset", "earliest");
        admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.GROUP, NAME),
                List.of(new AlterConfigOp(earliest, AlterConfigOp.OpType.SET)))).all().get();
        produce(producer, SHARE_RECORDS);
        producer.flush();
        var consumed = new AtomicLong();
        for (int member = 0; member < SHARE_CONSUMERS; member++) {
            var consumer = new KafkaShareConsumer<byte[], byte[]>(SETTINGS);
            consumer.subscribe(List.of(NAME));
            new Thread(() -> {
                while (true) {
                    consumed.addAndGet(consumer.poll(POLL).count());
                }
            }).start();
        }
        secondsUntil(() -> consumed.get() >= SHARE_RECORDS / 3);
        long before = consumed.get();
        double seconds = secondsUntil(() -> consumed.get() >= SHARE_RECORDS * 0.9);
        return (consumed.get() - before) / seconds;
    }

    private static void produce(KafkaProducer<byte[], byte[]> producer, int records) {
        for (int record = 0; record < records; record++) {
            producer.send(new ProducerRecord<>(NAME, record % PARTITIONS, null, new byte[100]));
        }
    }

    private static double secondsUntil(BooleanSupplier condition) throws InterruptedException {
        long start = System.nanoTime();
        while (!condition.getAsBoolean()) {
            Thread.sleep(2);
        }
        return (System.nanoTime() - start) / 1e9;
    }

    private static final class Member {
        /** The assigned partitions from which it has received a record. */
        final Set<Object> reading = ConcurrentHashMap.newKeySet();
        volatile boolean running = true;

        Member() {
            new Thread(this::consume).start();
        }

        private void consume() {
            try (var consumer = new KafkaConsumer<byte[], byte[]>(SETTINGS)) {
                consumer.subscribe(List.of(NAME));
                while (running) {
                    reading.addAll(consumer.poll(POLL).partitions());
                    reading.retainAll(consumer.assignment());
                }
            }
        }
    }
}
