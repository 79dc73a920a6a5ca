import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Properties;
import java.util.Random;
import java.util.function.BooleanSupplier;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.state.Stores;

/**
 * Adds a second instance to a Streams group, on each cluster in turn. For each round, it prints the
 * milliseconds from the instance's start until it runs half of the tasks. It also checks that both
 * instances learn where to send interactive queries. Arguments: STATE_FOLDER ROUNDS BOOTSTRAP...
 */
public final class NewInstance {
    private static final int TASKS = 6;
    private static int instances;

    public static void main(String[] arguments) throws Exception {
        Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        List<String> clusters = List.of(arguments).subList(2, arguments.length);
        List<KafkaStreams> firsts = new ArrayList<>();
        for (String bootstrap : clusters) {
            try (Admin admin = Admin.create(settings(bootstrap))) {
                admin.createTopics(List.of(new NewTopic("input", TASKS, (short) 1))).all().get();
            }
            firsts.add(instance(bootstrap, arguments[0]));
        }
        firsts.forEach(KafkaStreams::start);
        for (int round = 0; round < Integer.parseInt(arguments[1]); round++) {
            for (int index = 0; index < clusters.size(); index++) {
                KafkaStreams first = firsts.get(index);
                await("the first instance runs all tasks", () -> runs(first, TASKS));
                if (round > 0) {
                    // An instance starts at any time between two of Kafka's heartbeats.
                    Thread.sleep(new Random().nextInt(5000));
                }
                System.out.print(add(first, instance(clusters.get(index), arguments[0])) + " ");
            }
            System.out.println();
        }
        firsts.forEach(KafkaStreams::close);
    }

    private static long add(KafkaStreams first, KafkaStreams second) throws InterruptedException {
        long started = System.nanoTime();
        second.start();
        await("the second instance runs its tasks", () -> runs(second, TASKS / 2));
        long milliseconds = (System.nanoTime() - started) / 1_000_000;
        await("both know both endpoints", () -> knowsBoth(first) && knowsBoth(second));
        second.close();
        return milliseconds;
    }

    private static KafkaStreams instance(String bootstrap, String folder) {
        instances++;
        Properties settings = settings(bootstrap);
        settings.put("application.id", "growing");
        settings.put("group.protocol", "streams");
        settings.put("state.dir", Path.of(folder, "instance-" + instances).toString());
        settings.put("application.server", "localhost:" + (40_000 + instances));
        StreamsBuilder builder = new StreamsBuilder();
        builder.stream("input", Consumed.with(Serdes.String(), Serdes.String()))
            .groupByKey()
            .count(Materialized.as(Stores.inMemoryKeyValueStore("counts")));
        return new KafkaStreams(builder.build(), settings);
    }

    private static Properties settings(String bootstrap) {
        Properties settings = new Properties();
        settings.put("bootstrap.servers", bootstrap);
        return settings;
    }

    private static boolean runs(KafkaStreams instance, int tasks) {
        return instance.state() == KafkaStreams.State.RUNNING
            && instance.metadataForLocalThreads().iterator().next().activeTasks().size() == tasks;
    }

    private static boolean knowsBoth(KafkaStreams instance) {
        return instance.streamsMetadataForStore("counts").stream()
            .filter(owner -> owner.topicPartitions().size() == TASKS / 2)
            .count() == 2;
    }

    private static void await(String what, BooleanSupplier holds) throws InterruptedException {
        long deadline = System.nanoTime() + 60_000_000_000L;
        while (!holds.getAsBoolean()) {
            if (System.nanoTime() > deadline) {
                throw new AssertionError("not within a minute: " + what);
            }
            Thread.sleep(5);
        }
    }
}
