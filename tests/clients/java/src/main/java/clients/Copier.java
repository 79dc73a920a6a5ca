package clients;

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.CommitFailedException;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * A consume-transform-produce loop that copies {@code input} to {@code copy.input} and aborts every
 * seventh transaction. It recovers from a rebalance; any other error ends it.
 */
public final class Copier {
    public static void main(String[] arguments) {
        Map<String, Object> producing = Map.of(
            "bootstrap.servers", arguments[0],
            "transactional.id", "copier");
        Map<String, Object> consuming = new HashMap<>(Map.of(
            "bootstrap.servers", arguments[0],
            "group.id", "copier",
            "group.protocol", System.getenv().getOrDefault("GROUP_PROTOCOL", "classic"),
            "isolation.level", "read_committed",
            "auto.offset.reset", "earliest",
            "enable.auto.commit", false));
        // Only a classic group lets a static member replace its killed predecessor.
        if (consuming.get("group.protocol").equals("classic")) {
            consuming.put("group.instance.id", "copier");
        }
        var producer = new KafkaProducer<>(producing, new StringSerializer(), new StringSerializer());
        var consumer =
            new KafkaConsumer<>(consuming, new StringDeserializer(), new StringDeserializer());
        producer.initTransactions();
        consumer.subscribe(List.of("input"));
        for (long number = 1; ; ) {
            ConsumerRecords<String, String> records = consumer.poll(Duration.ofSeconds(1));
            if (records.isEmpty()) {
                continue;
            }
            producer.beginTransaction();
            if (send(records, producer, consumer) && number++ % 7 != 0) {
                producer.commitTransaction();
                continue;
            }
            producer.flush();
            producer.abortTransaction();
            for (TopicPartition partition : records.partitions()) {
                consumer.seek(partition, records.records(partition).get(0).offset());
            }
        }
    }

    /** Sends the copies and the offsets. Returns false if the group has rebalanced. */
    private static boolean send(
            ConsumerRecords<String, String> records,
            KafkaProducer<String, String> producer,
            KafkaConsumer<String, String> consumer) {
        Map<TopicPartition, OffsetAndMetadata> offsets = new HashMap<>();
        for (ConsumerRecord<String, String> record : records) {
            producer.send(new ProducerRecord<>("copy.input", record.key(), record.value()));
            offsets.put(
                new TopicPartition(record.topic(), record.partition()),
                new OffsetAndMetadata(record.offset() + 1));
        }
        try {
            producer.sendOffsetsToTransaction(offsets, consumer.groupMetadata());
            return true;
        } catch (CommitFailedException rebalanced) {
            return false;
        }
    }
}
