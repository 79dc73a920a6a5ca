package clients;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.io.UncheckedIOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerGroupMetadata;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.OutOfOrderSequenceException;
import org.apache.kafka.common.errors.ProducerFencedException;
import org.apache.kafka.common.errors.TimeoutException;
import org.apache.kafka.common.serialization.StringSerializer;

/** Runs producers for the fault enumeration. python/enumeration/drivers.py has the protocol. */
public final class Driver {
    private final PrintStream replies;
    private KafkaProducer<String, String> producer;

    private Driver(PrintStream replies) {
        this.replies = replies;
    }

    public static void main(String[] arguments) throws IOException {
        var server = new ServerSocket(0, 128, InetAddress.getByName("127.0.0.1"));
        System.out.println(server.getLocalPort());
        while (true) {
            Socket socket = server.accept();
            new Thread(() -> serve(socket)).start();
        }
    }

    private static void serve(Socket socket) {
        try (socket) {
            socket.setTcpNoDelay(true);
            var driver = new Driver(new PrintStream(socket.getOutputStream()));
            try {
                var commands = new BufferedReader(new InputStreamReader(socket.getInputStream()));
                commands.lines().forEach(line -> driver.reply(driver.execute(line.split(" "))));
            } finally {
                if (driver.producer != null) driver.producer.close(Duration.ZERO);
            }
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    private String execute(String[] words) {
        try {
            switch (words[0]) {
                case "open" -> open(words[1], words[2], words[3].equals("transactional"), words[4], words[5]);
                case "begin" -> producer.beginTransaction();
                case "send" -> send(words[1], Integer.parseInt(words[2]), words[3]);
                case "offsets" -> sendOffsets(words[1], words[2], Integer.parseInt(words[3]));
                case "commit" -> producer.commitTransaction();
                case "abort" -> producer.abortTransaction();
                default -> throw new IllegalArgumentException(words[0]);
            }
            return "ok";
        } catch (TimeoutException error) {
            return "retriable " + error;
        } catch (ProducerFencedException | OutOfOrderSequenceException | IllegalStateException error) {
            return "fatal " + error;
        } catch (KafkaException error) {
            return "abortable " + error;
        }
    }

    private void open(String address, String name, boolean transactional, String timeoutMs, String backoffMs) {
        Map<String, Object> config = new HashMap<>(Map.of("bootstrap.servers", address, "client.id", name));
        config.put("enable.metrics.push", false);
        // Registering a producer with JMX costs more than the rest of a case.
        config.put("metric.reporters", "");
        config.put("auto.include.jmx.reporter", false);
        if (transactional) config.put("transactional.id", name);
        if (!timeoutMs.equals("0")) config.put("request.timeout.ms", timeoutMs);
        if (!backoffMs.equals("0")) config.put("retry.backoff.ms", backoffMs);
        producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer());
        if (transactional) producer.initTransactions();
    }

    private void send(String topic, int partition, String value) {
        producer.send(new ProducerRecord<>(topic, partition, null, value), (metadata, error) ->
            reply(error == null ? "acknowledged " + value + " " + metadata.offset() : "failed " + value + " " + error));
    }

    @SuppressWarnings("removal")
    private void sendOffsets(String group, String topic, int number) {
        var offset = new OffsetAndMetadata(number);
        var offsets = Map.of(new TopicPartition(topic, 0), offset, new TopicPartition(topic, number), offset);
        producer.sendOffsetsToTransaction(offsets, new ConsumerGroupMetadata(group));
    }

    private void reply(String line) {
        replies.print(line.replace('\n', ' ') + "\n");
    }
}
