package clients;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.io.UncheckedIOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.URLDecoder;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.HashMap;
import java.util.Map;
import java.util.TreeSet;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.admin.AdminClientConfig;
import org.apache.kafka.clients.consumer.ConsumerConfig;
import org.apache.kafka.clients.producer.ProducerConfig;
import org.apache.kafka.common.errors.OutOfOrderSequenceException;
import org.apache.kafka.common.errors.ProducerFencedException;
import org.apache.kafka.common.errors.TimeoutException;

/** Runs one client for each connection. python/enumeration/drivers.py has the protocol. */
public final class Driver {
    interface Client {
        void execute(String[] words) throws Exception;

        /** Ends the client without waiting for the broker. */
        void abandon();
    }

    private final PrintStream replies;
    private Client client;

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
                if (driver.client != null) driver.client.abandon();
            }
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    private String execute(String[] words) {
        try {
            if (words[0].equals("settings")) {
                reply("settings " + String.join(" ", settingNames()));
            } else if (client == null) {
                return open(words);
            } else {
                client.execute(words);
            }
            return "ok";
        } catch (ExecutionException error) {
            return classify(error.getCause());
        } catch (Exception error) {
            return classify(error);
        }
    }

    private String open(String[] words) throws Exception {
        Map<String, Object> config = new HashMap<>(Map.of("bootstrap.servers", words[1], "client.id", words[2]));
        // Registering a client with JMX costs more than the rest of a case.
        config.put("metric.reporters", "");
        config.put("auto.include.jmx.reporter", false);
        for (String setting : Arrays.copyOfRange(words, 4, words.length)) {
            String[] parts = setting.split("=");
            config.put(parts[0], URLDecoder.decode(parts[1], StandardCharsets.UTF_8));
        }
        try {
            client = switch (words[0]) {
                case "producer" -> new DrivenProducer(config, words[3], this::reply);
                case "consumer" -> new DrivenConsumer(config, words[3], this::reply);
                default -> new DrivenAdmin(config);
            };
        } catch (RuntimeException error) {
            return "invalid " + error + " " + error.getCause(); // the constructors need no broker
        }
        if (words[3].equals("transactional")) client.execute(new String[] {"init"});
        return "ok";
    }

    private static String classify(Throwable error) {
        if (error instanceof TimeoutException) return "retriable " + error;
        boolean isFatal = error instanceof ProducerFencedException || error instanceof OutOfOrderSequenceException
            || error instanceof IllegalStateException;
        return (isFatal ? "fatal " : "abortable ") + error + " " + error.getCause();
    }

    private static TreeSet<String> settingNames() {
        var names = new TreeSet<>(ProducerConfig.configNames());
        names.addAll(ConsumerConfig.configNames());
        names.addAll(AdminClientConfig.configNames());
        return names;
    }

    private void reply(String line) {
        replies.print(line.replace('\n', ' ') + "\n");
    }
}
