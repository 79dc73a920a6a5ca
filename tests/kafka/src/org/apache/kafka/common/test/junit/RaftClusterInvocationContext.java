package org.apache.kafka.common.test.junit;

import java.util.List;
import org.apache.kafka.common.test.api.ClusterConfig;
import org.apache.kafka.common.test.api.Type;
import org.junit.jupiter.api.extension.*;
import tidelog.Cluster;

/** Replaces Kafka's class of this name, so that each cluster test gets Tidelog processes. */
public class RaftClusterInvocationContext implements TestTemplateInvocationContext {
    private final String name;
    private final ClusterConfig config;
    private final boolean isCombined;

    public RaftClusterInvocationContext(String name, ClusterConfig config, boolean isCombined) {
        this.name = name;
        this.config = config;
        this.isCombined = isCombined;
    }

    @Override
    public String getDisplayName(int index) {
        return name + " [" + index + "] " + (isCombined ? "combined" : "separate");
    }

    @Override
    public List<Extension> getAdditionalExtensions() {
        Cluster cluster = new Cluster(config, isCombined);
        return List.of(
            (ExecutionCondition) this::selectLayout,
            (BeforeEachCallback) test -> { if (config.isAutoStart()) cluster.start(); },
            (AfterEachCallback) cluster::finish,
            new ClusterInstanceParameterResolver(cluster));
    }

    /** A test that allows both layouts runs in one: with one node if that is enough, else with separate roles. */
    private ConditionEvaluationResult selectLayout(ExtensionContext test) {
        boolean allowsBoth = config.clusterTypes().containsAll(List.of(Type.KRAFT, Type.CO_KRAFT));
        boolean needsOneNode = config.numBrokers() == 1 && config.numControllers() == 1
            && config.perServerOverrideProperties().keySet().stream().allMatch(id -> id == 0);
        return !allowsBoth || isCombined == needsOneNode
            ? ConditionEvaluationResult.enabled("")
            : ConditionEvaluationResult.disabled("it runs in the other layout");
    }
}
