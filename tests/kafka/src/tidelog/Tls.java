package tidelog;

import java.nio.file.Path;
import java.security.KeyStore;
import java.util.*;
import javax.net.SocketFactory;
import javax.net.ssl.*;

/** One self-signed certificate for localhost, which all nodes present and all clients trust. */
final class Tls {
    private static final String PASSWORD = "password";
    private static final Path STORE = Runner.OUT.resolve("localhost.p12").toAbsolutePath();

    static final Map<String, String> SETTINGS = Map.of(
        "ssl.keystore.type", "PKCS12", "ssl.keystore.location", STORE.toString(), "ssl.keystore.password", PASSWORD,
        "ssl.truststore.type", "PKCS12", "ssl.truststore.location", STORE.toString(), "ssl.truststore.password", PASSWORD);
    static final SocketFactory SOCKETS;

    static {
        try {
            String keytool = Path.of(System.getProperty("java.home"), "bin", "keytool").toString();
            new ProcessBuilder(keytool, "-genkeypair", "-keyalg", "EC", "-dname", "CN=localhost", "-ext", "san=dns:localhost",
                "-keystore", STORE.toString(), "-storepass", PASSWORD).start().waitFor();
            var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
            trust.init(KeyStore.getInstance(STORE.toFile(), PASSWORD.toCharArray()));
            SSLContext context = SSLContext.getInstance("TLS");
            context.init(null, trust.getTrustManagers(), null);
            SOCKETS = context.getSocketFactory();
        } catch (Exception e) {
            throw new IllegalStateException("cannot create " + STORE, e);
        }
    }
}
