import java.util.Map;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.springframework.kafka.core.DefaultKafkaConsumerFactory;
import org.springframework.kafka.core.DefaultKafkaProducerFactory;
import org.springframework.kafka.core.KafkaTemplate;
import org.springframework.kafka.listener.BatchMessageListener;
import org.springframework.kafka.listener.ContainerProperties;
import org.springframework.kafka.listener.DefaultAfterRollbackProcessor;
import org.springframework.kafka.listener.KafkaMessageListenerContainer;
import org.springframework.kafka.transaction.KafkaTransactionManager;
import org.springframework.util.backoff.FixedBackOff;

/**
 * Copies {@code input} to {@code copy.input} with a transactional listener container of Spring
 * Kafka. The listener throws in every seventh transaction, which Spring then rolls back.
 */
public final class SpringCopier {
    private static long transactions;

    public static void main(String[] arguments) {
        Map<String, Object> producing = Map.of("bootstrap.servers", arguments[0]);
        var producers =
            new DefaultKafkaProducerFactory<>(producing, new StringSerializer(), new StringSerializer());
        producers.setTransactionIdPrefix("copier-");
        var template = new KafkaTemplate<>(producers);
        // Aborts the transaction of a killed predecessor, whose pending offsets would block the group.
        producers.createProducer().close();

        var properties = new ContainerProperties("input");
        properties.setKafkaAwareTransactionManager(new KafkaTransactionManager<>(producers));
        properties.setMessageListener((BatchMessageListener<String, String>) records -> {
            records.forEach(record -> template.send("copy.input", record.key(), record.value()));
            if (++transactions % 7 == 0) {
                template.flush();
                throw new IllegalStateException("this transaction is meant to be rolled back");
            }
        });
        Map<String, Object> consuming = Map.of(
            "bootstrap.servers", arguments[0],
            "group.id", "copier",
            "group.instance.id", "copier",
            "isolation.level", "read_committed",
            "auto.offset.reset", "earliest",
            "enable.auto.commit", false);
        var consumers = new DefaultKafkaConsumerFactory<>(
            consuming, new StringDeserializer(), new StringDeserializer());
        var container = new KafkaMessageListenerContainer<>(consumers, properties);
        container.setAfterRollbackProcessor(
            new DefaultAfterRollbackProcessor<>(new FixedBackOff(0, FixedBackOff.UNLIMITED_ATTEMPTS)));
        container.start();
    }
}
