import com.nimbusds.jose.JWSAlgorithm;
import com.nimbusds.jose.JWSHeader;
import com.nimbusds.jose.JWSObject;
import com.nimbusds.jose.Payload;
import com.nimbusds.jose.crypto.ECDSASigner;
import com.nimbusds.jose.jwk.Curve;
import com.nimbusds.jose.jwk.JWKSet;
import com.nimbusds.jose.jwk.KeyUse;
import com.nimbusds.jose.jwk.gen.ECKeyGenerator;
import com.sun.net.httpserver.HttpServer;
import io.strimzi.kafka.oauth.common.BearerTokenWithPayload;
import java.io.StringReader;
import java.net.InetSocketAddress;
import java.util.ArrayList;
import java.util.Properties;
import java.util.TreeSet;
import javax.security.auth.callback.Callback;
import org.apache.kafka.common.config.internals.BrokerSecurityConfigs;
import org.apache.kafka.common.security.JaasContext;
import org.apache.kafka.common.security.auth.AuthenticateCallbackHandler;
import org.apache.kafka.common.security.oauthbearer.OAuthBearerValidatorCallback;

/**
 * Prints what a callback handler of Strimzi or Kafka makes of tokens, for token_oracle.rs.
 *
 * <p>The first line of the output is the key set. Then each line of standard input gets one:
 *
 * <pre>
 * {CLAIMS}                  the signed token
 * KEY=VALUE KEY=VALUE ...   "no start", or for each token so far "rejected" or USER:GROUP|GROUP
 * </pre>
 *
 * Tabs separate settings and results. In a setting, KEYS stands for the URL of the key set.
 */
public final class TokenOracle {
    public static void main(String[] arguments) throws Exception {
        var key = new ECKeyGenerator(Curve.P_256).keyID("a").keyUse(KeyUse.SIGNATURE).generate();
        var header = new JWSHeader.Builder(JWSAlgorithm.ES256).keyID("a").build();
        String keys = new JWKSet(key).toString();
        String url = serve(keys.getBytes());
        System.setProperty("org.apache.kafka.sasl.oauthbearer.allowed.urls", url);
        System.setProperty("org.slf4j.simpleLogger.defaultLogLevel", "off");
        System.out.println(keys);
        var tokens = new ArrayList<String>();
        for (String line : new String(System.in.readAllBytes()).split("\n")) {
            if (line.startsWith("{")) {
                var token = new JWSObject(header, new Payload(line));
                token.sign(new ECDSASigner(key));
                tokens.add(token.serialize());
                System.out.println(token.serialize());
                continue;
            }
            try {
                var handler = configure(line.replace("KEYS", url));
                var results = tokens.stream().map(token -> logIn(handler, token));
                System.out.println(String.join("\t", results.toList()));
            } catch (RuntimeException refused) {
                System.out.println("no start");
            }
        }
        System.exit(0);
    }

    private static String serve(byte[] keys) throws Exception {
        var server = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
        server.createContext("/", exchange -> {
            exchange.sendResponseHeaders(200, keys.length);
            exchange.getResponseBody().write(keys);
            exchange.close();
        });
        server.start();
        return "http://127.0.0.1:" + server.getAddress().getPort() + "/keys";
    }

    private static AuthenticateCallbackHandler configure(String line) throws Exception {
        var given = new Properties();
        given.load(new StringReader(line.replace('\t', '\n')));
        var settings = BrokerSecurityConfigs.CONFIG_DEF.parse(given);
        var type = (Class<?>) settings.get("sasl.server.callback.handler.class");
        var handler = (AuthenticateCallbackHandler) type.getConstructor().newInstance();
        var entries = JaasContext.loadClientContext(settings).configurationEntries();
        handler.configure(settings, "OAUTHBEARER", entries);
        return handler;
    }

    private static String logIn(AuthenticateCallbackHandler handler, String token) {
        var callback = new OAuthBearerValidatorCallback(token);
        try {
            handler.handle(new Callback[] {callback});
        } catch (Exception rejected) {
            return "rejected";
        }
        if (callback.token() == null) {
            return "rejected";
        }
        var groups = new TreeSet<String>();
        if (callback.token() instanceof BearerTokenWithPayload it && it.getGroups() != null) {
            groups.addAll(it.getGroups());
        }
        return callback.token().principalName() + ":" + String.join("|", groups);
    }
}
