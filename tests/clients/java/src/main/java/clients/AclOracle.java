package clients;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.net.InetAddress;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Map;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.acl.AclOperation;
import org.apache.kafka.common.acl.AclPermissionType;
import org.apache.kafka.common.metrics.Metrics;
import org.apache.kafka.common.metrics.internals.PluginMetricsImpl;
import org.apache.kafka.common.resource.PatternType;
import org.apache.kafka.common.resource.ResourcePattern;
import org.apache.kafka.common.resource.ResourceType;
import org.apache.kafka.common.security.auth.KafkaPrincipal;
import org.apache.kafka.common.security.auth.SecurityProtocol;
import org.apache.kafka.common.utils.internals.SecurityUtils;
import org.apache.kafka.metadata.authorizer.StandardAcl;
import org.apache.kafka.metadata.authorizer.StandardAuthorizer;
import org.apache.kafka.server.authorizer.Action;
import org.apache.kafka.server.authorizer.AuthorizableRequestContext;

/**
 * Prints the decisions of Kafka's own authorizer, one a line, for tests/clients/acl_oracle.rs.
 *
 * <p>Each line of standard input has one of these forms, with tabs between the fields and the
 * protocol's codes for types and operations:
 *
 * <pre>
 * configure SUPER_USERS ALLOW_EVERYONE    starts again without ACLs
 * acl PRINCIPAL HOST OPERATION TYPE NAME PATTERN PERMISSION
 * decide PRINCIPAL ADDRESS OPERATION TYPE NAME
 * decide-any PRINCIPAL ADDRESS OPERATION TYPE
 * </pre>
 */
public final class AclOracle {
    private record Context(
            KafkaPrincipal principal,
            InetAddress clientAddress,
            String listenerName,
            SecurityProtocol securityProtocol,
            int requestType,
            int requestVersion,
            String clientId,
            int correlationId)
            implements AuthorizableRequestContext {}

    public static void main(String[] arguments) throws Exception {
        var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        var decisions = new StringBuilder();
        StandardAuthorizer authorizer = null;
        for (String line; (line = input.readLine()) != null; ) {
            String[] fields = line.split("\t", -1);
            if (fields[0].equals("configure")) {
                authorizer = configure(fields[1], fields[2]);
                continue;
            }
            var operation = AclOperation.fromCode(Byte.parseByte(fields[3]));
            var type = ResourceType.fromCode(Byte.parseByte(fields[4]));
            switch (fields[0]) {
                case "acl" -> {
                    var pattern = PatternType.fromCode(Byte.parseByte(fields[6]));
                    var permission = AclPermissionType.fromCode(Byte.parseByte(fields[7]));
                    authorizer.addAcl(Uuid.randomUuid(), new StandardAcl(
                            type, fields[5], pattern, fields[1], fields[2], operation, permission));
                }
                case "decide" -> {
                    var resource = new ResourcePattern(type, fields[5], PatternType.LITERAL);
                    var actions = List.of(new Action(operation, resource, 1, false, false));
                    decisions.append(authorizer.authorize(context(fields), actions).get(0));
                    decisions.append('\n');
                }
                case "decide-any" -> {
                    var client = context(fields);
                    decisions.append(authorizer.authorizeByResourceType(client, operation, type));
                    decisions.append('\n');
                }
                default -> throw new IllegalArgumentException(line);
            }
        }
        System.out.print(decisions);
    }

    private static StandardAuthorizer configure(String superUsers, String allowEveryone) {
        var authorizer = new StandardAuthorizer();
        authorizer.configure(
                Map.of("super.users", superUsers, "allow.everyone.if.no.acl.found", allowEveryone));
        authorizer.withPluginMetrics(new PluginMetricsImpl(new Metrics(), Map.of()));
        authorizer.completeInitialLoad();
        return authorizer;
    }

    private static Context context(String[] fields) throws Exception {
        var principal = SecurityUtils.parseKafkaPrincipal(fields[1]);
        var address = InetAddress.getByName(fields[2]);
        return new Context(principal, address, "L", SecurityProtocol.PLAINTEXT, 0, 0, "oracle", 0);
    }
}
