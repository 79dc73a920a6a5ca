package clients;

import java.time.Duration;
import java.util.Map;
import java.util.function.Consumer;
import org.apache.kafka.clients.consumer.ConsumerGroupMetadata;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringSerializer;

/** The driver's commands for a producer. */
final class DrivenProducer implements Driver.Client {
    private final KafkaProducer<String, String> producer;
    private final Consumer<String> reports;

    DrivenProducer(Map<String, Object> config, String kind, Consumer<String> reports) {
        config.put("enable.idempotence", !kind.equals("plain"));
        if (kind.equals("transactional")) config.put("transactional.id", config.get("client.id"));
        this.producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer());
        this.reports = reports;
    }

    @Override
    public void execute(String[] words) {
        switch (words[0]) {
            case "init" -> producer.initTransactions();
            case "begin" -> producer.beginTransaction();
            case "send" -> send(words);
            case "flush" -> producer.flush();
            case "offsets" -> sendOffsets(words[1], words[2], Integer.parseInt(words[3]));
            case "commit" -> producer.commitTransaction();
            case "abort" -> producer.abortTransaction();
            case "close" -> producer.close();
            default -> throw new IllegalArgumentException(words[0]);
        }
    }

    @Override
    public void abandon() {
        producer.close(Duration.ZERO);
    }

    private void send(String[] words) {
        String name = words[3];
        int size = words.length > 4 ? Integer.parseInt(words[4]) : 0;
        String flaw = words.length > 5 ? words[5] : "";
        String key = flaw.equals("keyless") ? null : name;
        Long timestamp = flaw.equals("future") ? System.currentTimeMillis() + Duration.ofDays(1).toMillis() : null;
        String value = name + " ".repeat(Math.max(size - name.length(), 0));
        var record = new ProducerRecord<>(words[1], Integer.parseInt(words[2]), timestamp, key, value);
        producer.send(record, (metadata, error) -> reports.accept(
            error == null ? "acknowledged " + name + " " + metadata.offset() : "failed " + name + " " + error));
    }

    @SuppressWarnings("removal")
    private void sendOffsets(String group, String topic, int number) {
        var offset = new OffsetAndMetadata(number);
        var offsets = Map.of(new TopicPartition(topic, 0), offset, new TopicPartition(topic, number), offset);
        producer.sendOffsetsToTransaction(offsets, new ConsumerGroupMetadata(group));
    }
}
