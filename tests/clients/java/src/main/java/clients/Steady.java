package clients;

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** A client with a steady load. scripts/python/compare/silence.py runs it. */
public final class Steady {
    private static final int PARTITIONS = 6;
    private static final Duration INTERVAL = Duration.ofMillis(200);

    private static long number;

    public static void main(String[] args) throws InterruptedException {
        Map<String, Object> settings = new HashMap<>(Map.of("bootstrap.servers", args[1]));
        for (String pair : List.of(args).subList(3, args.length)) {
            settings.put(pair.split("=", 2)[0], pair.split("=", 2)[1]);
        }
        if (args[0].equals("consumer")) {
            consume(args[2], settings);
        }
        while (true) {
            var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
            try {
                produce(producer, args[2], args[0].equals("transactional"));
            } catch (KafkaException failed) {
                failed.printStackTrace();
                producer.close(Duration.ZERO);
            }
        }
    }

    private static void consume(String topic, Map<String, Object> settings) {
        settings.put("auto.offset.reset", "earliest");
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
        while (true) {
            var records = consumer.poll(INTERVAL);
            records.forEach(record -> System.out.println(record.partition() + " " + record.offset()));
            if (!records.isEmpty()) {
                consumer.commitAsync();
            }
        }
    }

    private static void produce(KafkaProducer<String, String> producer, String topic, boolean isTransactional)
            throws InterruptedException {
        if (isTransactional) {
            producer.initTransactions();
        }
        while (true) {
            String value = Long.toString(number++);
            if (isTransactional) {
                producer.beginTransaction();
            }
            for (int partition = 0; partition < PARTITIONS; partition++) {
                producer.send(new ProducerRecord<>(topic, partition, "k", value), (sent, error) -> {
                    if (error == null && !isTransactional) {
                        System.out.println(sent.partition() + " " + value);
                    }
                });
            }
            if (isTransactional) {
                producer.commitTransaction();
                for (int partition = 0; partition < PARTITIONS; partition++) {
                    System.out.println(partition + " " + value);
                }
            }
            Thread.sleep(INTERVAL.toMillis());
        }
    }
}
