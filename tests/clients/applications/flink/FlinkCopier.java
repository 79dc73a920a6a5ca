import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.Comparator;
import java.util.HashMap;
import java.util.Map;
import java.util.Optional;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SerializationSchema;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.connector.kafka.source.reader.deserializer.KafkaRecordDeserializationSchema;
import org.apache.flink.core.execution.SavepointFormatType;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.util.Collector;
import org.apache.kafka.clients.consumer.ConsumerRecord;

/**
 * Copies {@code input} to {@code copy.input} with Flink's exactly-once sink. It starts from the
 * newest checkpoint of a killed predecessor, and so repeats that one's last commit.
 *
 * <p>Further arguments are settings as key=value. Besides Flink's, {@code sink.uid} names the sink's
 * state, and {@code savepoint=true} stops the job with a savepoint when the standard input ends.
 * The environment may set {@code SUBTASKS}, {@code CHECKPOINT_INTERVAL} and {@code TIMEOUT_MS}.
 */
public final class FlinkCopier {
    public static void main(String[] arguments) throws Exception {
        Path checkpoints = Files.createDirectories(Path.of(arguments[1]));
        Map<String, String> settings = new HashMap<>(Map.of(
            "parallelism.default", System.getenv().getOrDefault("SUBTASKS", "1"),
            "rest.bind-address", "127.0.0.1",
            "jobmanager.bind-host", "127.0.0.1",
            "taskmanager.bind-host", "127.0.0.1",
            "execution.checkpointing.interval",
            System.getenv().getOrDefault("CHECKPOINT_INTERVAL", "500 ms"),
            "execution.checkpointing.dir", checkpoints.toUri().toString(),
            "execution.checkpointing.externalized-checkpoint-retention", "RETAIN_ON_CANCELLATION"));
        Arrays.stream(arguments).skip(2).map(setting -> setting.split("=", 2))
            .forEach(setting -> settings.put(setting[0], setting[1]));
        newest(checkpoints).ifPresent(
            metadata -> settings.put("execution.state-recovery.path", metadata.toUri().toString()));
        var flink = StreamExecutionEnvironment.getExecutionEnvironment(Configuration.fromMap(settings));

        var source = KafkaSource.<byte[][]>builder()
            .setBootstrapServers(arguments[0])
            .setTopics("input")
            .setGroupId("flink-copier")
            .setDeserializer(new KeyAndValue())
            .build();
        var serializer = KafkaRecordSerializationSchema.<byte[][]>builder()
            .setTopic("copy.input")
            .setKeySerializationSchema(new Field(0))
            .setValueSerializationSchema(new Field(1))
            .build();
        var sink = KafkaSink.<byte[][]>builder()
            .setBootstrapServers(arguments[0])
            .setRecordSerializer(serializer)
            .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
            .setTransactionalIdPrefix("copier")
            .setProperty("transaction.timeout.ms", System.getenv().getOrDefault("TIMEOUT_MS", "900000"))
            .build();
        flink.fromSource(source, WatermarkStrategy.noWatermarks(), "input").uid("source")
            .sinkTo(sink).uid(settings.getOrDefault("sink.uid", "sink"));
        if (settings.containsKey("savepoint")) {
            var job = flink.executeAsync();
            System.in.readAllBytes();
            job.stopWithSavepoint(false, checkpoints.toUri().toString(), SavepointFormatType.CANONICAL)
                .get();
        } else {
            flink.execute();
        }
    }

    private static Optional<Path> newest(Path checkpoints) throws IOException {
        try (var files = Files.walk(checkpoints)) {
            return files.filter(file -> file.endsWith("_metadata"))
                .max(Comparator.comparingLong(file -> file.toFile().lastModified()));
        }
    }

    private record Field(int index) implements SerializationSchema<byte[][]> {
        @Override
        public byte[] serialize(byte[][] keyAndValue) {
            return keyAndValue[index];
        }
    }

    private static final class KeyAndValue implements KafkaRecordDeserializationSchema<byte[][]> {
        @Override
        public void deserialize(ConsumerRecord<byte[], byte[]> record, Collector<byte[][]> out) {
            out.collect(new byte[][] {record.key(), record.value()});
        }

        @Override
        public TypeInformation<byte[][]> getProducedType() {
            return TypeInformation.of(byte[][].class);
        }
    }
}
