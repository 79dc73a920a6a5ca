import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.connect.cli.ConnectDistributed;
import org.apache.kafka.connect.runtime.Herder;
import org.apache.kafka.connect.runtime.rest.entities.ConnectorInfo;
import org.apache.kafka.connect.util.FutureCallback;

/**
 * Copies {@code input} to {@code copy.input} with a Connect worker and an exactly-once source:
 * the connector of MirrorMaker 2.
 */
public final class ConnectCopier {
    private static final String BYTES = "org.apache.kafka.connect.converters.ByteArrayConverter";

    public static void main(String[] arguments) throws InterruptedException, ExecutionException {
        var connect = new ConnectDistributed().startConnect(worker(arguments[0]));
        var created = new FutureCallback<Herder.Created<ConnectorInfo>>();
        connect.herder().putConnectorConfig("copier", connector(arguments[0]), true, created);
        created.get();
        connect.awaitStop();
    }

    private static Map<String, String> worker(String bootstrap) {
        Map<String, String> settings = new HashMap<>(Map.of(
            "bootstrap.servers", bootstrap,
            "listeners", "http://127.0.0.1:0",
            "group.id", "connect",
            "exactly.once.source.support", "enabled",
            "key.converter", BYTES,
            "value.converter", BYTES,
            "offset.storage.partitions", "1",
            "status.storage.partitions", "1",
            "scheduled.rebalance.max.delay.ms", "0",
            "plugin.discovery", "service_load"));
        for (String kind : new String[] {"config", "offset", "status"}) {
            settings.put(kind + ".storage.topic", "connect-" + kind);
            settings.put(kind + ".storage.replication.factor", "-1");
        }
        return settings;
    }

    private static Map<String, String> connector(String bootstrap) {
        Map<String, String> settings = new HashMap<>(Map.of(
            "name", "copier",
            "connector.class", "org.apache.kafka.connect.mirror.MirrorSourceConnector",
            "exactly.once.support", "required",
            "topics", "input",
            "source.cluster.alias", "copy",
            "source.cluster.bootstrap.servers", bootstrap,
            "target.cluster.bootstrap.servers", bootstrap,
            "source.consumer.isolation.level", "read_committed"));
        settings.put("sync.topic.acls.enabled", "false");
        settings.put("emit.offset-syncs.enabled", "false");
        return settings;
    }
}
