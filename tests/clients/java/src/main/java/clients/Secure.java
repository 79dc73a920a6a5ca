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
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.Metric;
import org.apache.kafka.common.MetricName;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Runs the tasks of security/program.rs with Kafka's Java client, a JKS and a PKCS12 store. */
public final class Secure {
    private static final String VALUE = "0123456789".repeat(1000);
    private static final Duration TIMEOUT = Duration.ofSeconds(60);
    private static final String SECURITY = "org.apache.kafka.common.security.";

    private record Task(String action, String bootstrap, String mechanism, String user,
            String password, String topic, String group, String clientId, int count) {}

    public static void main(String[] args) throws Exception {
        String keys = args[0];
        var lines = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = lines.readLine(); line != null; line = lines.readLine()) {
            String[] f = line.split("\t");
            var task = new Task(f[0], f[1], f[2], f[3], f[4], f[5], f[6], f[7], Integer.parseInt(f[8]));
            try {
                var config = config(task, keys);
                System.out.println(
                        task.action.equals("consume") ? consume(task, config) : produce(task, config));
            } catch (ExecutionException failed) {
                System.out.println("error: " + failed.getCause());
            } catch (KafkaException failed) {
                System.out.println("error: " + failed);
            }
        }
    }

    private static Map<String, Object> config(Task task, String keys) {
        Map<String, Object> config = new HashMap<>(Map.of(
                "bootstrap.servers", task.bootstrap,
                "client.id", task.clientId,
                "ssl.truststore.location", keys + "/ca.jks",
                "ssl.truststore.password", "changeit"));
        String login = " required username=\"%s\" password=\"%s\";".formatted(task.user, task.password);
        switch (task.mechanism) {
            case "CERTIFICATE" -> {
                config.put("security.protocol", "SSL");
                config.put("ssl.keystore.type", "PKCS12");
                config.put("ssl.keystore.location", keys + "/" + task.user + ".p12");
                config.put("ssl.keystore.password", "changeit");
                return config;
            }
            case "OAUTHBEARER" -> {
                String url = "file:" + keys + "/" + task.user + ".jwt";
                System.setProperty("org.apache.kafka.sasl.oauthbearer.allowed.urls", url);
                config.put("sasl.oauthbearer.token.endpoint.url", url);
                config.put("sasl.login.callback.handler.class",
                        SECURITY + "oauthbearer.OAuthBearerLoginCallbackHandler");
                config.put("sasl.jaas.config", SECURITY + "oauthbearer.OAuthBearerLoginModule required;");
            }
            case "PLAIN" -> config.put("sasl.jaas.config", SECURITY + "plain.PlainLoginModule" + login);
            default -> config.put("sasl.jaas.config", SECURITY + "scram.ScramLoginModule" + login);
        }
        config.put("security.protocol", "SASL_SSL");
        config.put("sasl.mechanism", task.mechanism);
        return config;
    }

    private static String produce(Task task, Map<String, Object> config) throws Exception {
        var serializer = new StringSerializer();
        var record = new ProducerRecord<String, String>(task.topic, VALUE);
        try (var producer = new KafkaProducer<>(config, serializer, serializer)) {
            if (task.action.equals("reauthenticate")) {
                Instant deadline = Instant.now().plus(TIMEOUT);
                while (metric(producer.metrics(), "successful-reauthentication-total") == 0) {
                    checkTime(deadline);
                    producer.send(record).get();
                    Thread.sleep(100);
                }
                producer.send(record).get();
                return "reauthenticated";
            }
            List<Long> offsets = new ArrayList<>();
            while (offsets.size() < task.count) {
                offsets.add(producer.send(record).get().offset());
            }
            return result(offsets, metric(producer.metrics(), "produce-throttle-time-max"));
        }
    }

    private static String consume(Task task, Map<String, Object> config) {
        config.putAll(Map.of("group.id", task.group, "auto.offset.reset", "earliest"));
        var deserializer = new StringDeserializer();
        try (var consumer = new KafkaConsumer<>(config, deserializer, deserializer)) {
            consumer.subscribe(List.of(task.topic));
            List<Long> offsets = new ArrayList<>();
            Instant deadline = Instant.now().plus(TIMEOUT);
            while (offsets.size() < task.count) {
                checkTime(deadline);
                for (var record : consumer.poll(Duration.ofMillis(100))) {
                    if (!record.value().equals(VALUE)) {
                        throw new AssertionError("another value at offset " + record.offset());
                    }
                    offsets.add(record.offset());
                }
            }
            consumer.commitSync();
            return result(offsets, metric(consumer.metrics(), "fetch-throttle-time-max"));
        }
    }

    private static String result(List<Long> offsets, double throttleTimeMs) {
        return "offsets " + offsets + (throttleTimeMs > 0 ? " throttled" : "");
    }

    private static double metric(Map<MetricName, ? extends Metric> metrics, String name) {
        return metrics.values().stream()
                .filter(metric -> metric.metricName().name().equals(name))
                .mapToDouble(metric -> (Double) metric.metricValue())
                .findFirst()
                .orElseThrow();
    }

    private static void checkTime(Instant deadline) {
        if (Instant.now().isAfter(deadline)) {
            throw new AssertionError("not done within " + TIMEOUT);
        }
    }
}
