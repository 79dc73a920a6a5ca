package tidelog;

import java.io.*;
import java.net.*;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.nio.file.*;
import java.util.*;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.kafka.common.message.*;
import org.apache.kafka.common.requests.*;
import org.apache.kafka.common.test.JaasUtils;

/** One Tidelog process, and requests to this node alone. */
final class Node {
    private static final InetAddress LOOPBACK = InetAddress.getLoopbackAddress();
    private static final AtomicInteger PORTS = new AtomicInteger(new Random().nextInt(10000));

    final int id, port = freePort(), peerPort = freePort();
    final boolean broker, controller;
    final Map<String, String> settings = new TreeMap<>();
    boolean needsLogin, needsTls;
    Path home;
    private volatile Process process;
    private volatile boolean isStarted;

    Node(int id, boolean broker, boolean controller) {
        this.id = id;
        this.broker = broker;
        this.controller = controller;
    }

    private static int freePort() {
        while (true) {
            try (ServerSocket s = new ServerSocket(20000 + PORTS.incrementAndGet() % 10000, 1, LOOPBACK)) {
                return s.getLocalPort();
            } catch (IOException taken) {
                // The loop tries the next port.
            }
        }
    }

    Path log() { return home.resolve(id + ".log"); }
    boolean isRunning() { return isStarted; }
    boolean hasCrashed() { return isStarted && !process.isAlive(); }

    synchronized void start() {
        if (isStarted) return;
        try {
            Path file = home.resolve(id + ".properties");
            var lines = settings.entrySet().stream().map(e -> e.getKey() + "=" + e.getValue().replace("\\", "\\\\"));
            Files.write(file, lines.toList());
            process = new ProcessBuilder(System.getenv("TIDELOG_BIN"), "serve", "--config", file.toString())
                .redirectErrorStream(true).redirectOutput(ProcessBuilder.Redirect.appendTo(log().toFile())).start();
            isStarted = true;
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    synchronized void stop(boolean isControlled) {
        if (!isStarted) return;
        isStarted = false;
        try {
            if (isControlled) process.destroy();
            if (isControlled && process.waitFor(40, TimeUnit.SECONDS)) return;
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
        process.destroyForcibly().onExit().join();
    }

    /** Returns whether the node ended by itself or logged a panic. */
    boolean hasFailed() throws IOException {
        return hasCrashed() || Files.exists(log()) && Files.readString(log()).contains("panicked at");
    }

    String logTail() {
        try {
            String text = Files.readString(log()).strip().replace('\n', ' ');
            return text.substring(Math.max(0, text.length() - 500));
        } catch (IOException e) {
            return e.toString();
        }
    }

    MetadataResponseData metadata() {
        return (MetadataResponseData) send(MetadataRequest.Builder.allTopics().build((short) 12)).data();
    }

    AbstractResponse send(AbstractRequest request) {
        try (Socket socket = needsTls ? Tls.SOCKETS.createSocket(LOOPBACK, port) : new Socket(LOOPBACK, port)) {
            socket.setSoTimeout(30000);
            if (needsLogin) {
                exchange(socket, new SaslHandshakeRequest(new SaslHandshakeRequestData().setMechanism("PLAIN"), (short) 1));
                String token = "\0" + JaasUtils.KAFKA_PLAIN_ADMIN + "\0" + JaasUtils.KAFKA_PLAIN_ADMIN_PASSWORD;
                var login = new SaslAuthenticateRequestData().setAuthBytes(token.getBytes(StandardCharsets.UTF_8));
                exchange(socket, new SaslAuthenticateRequest(login, (short) 1));
            }
            return exchange(socket, request);
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    private static AbstractResponse exchange(Socket socket, AbstractRequest request) throws IOException {
        RequestHeader header = new RequestHeader(request.apiKey(), request.version(), "adapter", 1);
        ByteBuffer body = request.serializeWithHeader(header);
        socket.getOutputStream().write(ByteBuffer.allocate(4 + body.remaining()).putInt(body.remaining()).put(body).array());
        DataInputStream in = new DataInputStream(socket.getInputStream());
        byte[] response = new byte[in.readInt()];
        in.readFully(response);
        return AbstractResponse.parseResponse(ByteBuffer.wrap(response), header);
    }
}
