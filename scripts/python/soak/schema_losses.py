"""The actions of a soak that make the registry's topic lose schemas which records still use."""

import time

from soak.actions import RESTORED, Operator, take_point
from soak.operated_cluster import OperatedCluster
from soak.schemas import REGISTRY_TOPIC


def restore_schemas(operator: Operator) -> None:
    """Restores the topic twice from one point. The first time, no node remembers the schemas."""
    cluster, schemas = owner(operator), operator.deployment.schemas
    with schemas.lock:
        take_point(cluster)
        kept, point_ms = len(schemas.schemas), int(time.time() * 1000)
        schemas.write_each(cluster)
        for restarting in (cluster.brokers, []):
            cluster.command("topic", "delete", REGISTRY_TOPIC, "--force", "--yes",
                            unless="no topic")
            for node in restarting:
                operator.restart(cluster, node)
            cluster.expect_problem("registry_damaged")
            cluster.command("topic", "restore", REGISTRY_TOPIC, f"--at=@{point_ms}", "--yes",
                            unless=RESTORED)
            schemas.allow_loss(kept)
        acknowledge(operator, cluster)


def elect_stale_schemas(operator: Operator) -> None:
    """Loses the topic's only complete replica, and elects a stale one."""
    cluster, schemas = owner(operator), operator.deployment.schemas
    complete, stale, *others = operator.draw.sample(cluster.brokers, len(cluster.brokers))
    for node in others:  # or the topic would get a third replica again
        cluster.command("config", "set", "cordoned.log.dirs=*", f"--node={node.number}", "--yes")
    cluster.command("topic", "move", REGISTRY_TOPIC, "--partition=0",
                    f"--to={complete.number},{stale.number}", "--yes")
    with schemas.lock:
        operator.deployment.wait_until_healthy()
        kept = len(schemas.schemas)
        stale.kill()
        schemas.write_each(cluster)
        complete.kill()
        cluster.start(stale)
        operator.run.expect("`cluster recover` finds the topic offline", lambda: bool(
            cluster.query("cluster", "recover", REGISTRY_TOPIC, "--dry-run")["partitions"]))
        cluster.command("cluster", "recover", REGISTRY_TOPIC, "--yes")
        schemas.allow_loss(kept)
        cluster.expect_problem("registry_damaged")
    cluster.start(complete)
    complete.wait_until_ready()
    for node in others:
        cluster.command("config", "unset", "cordoned.log.dirs", f"--node={node.number}", "--yes")
    operator.run.expect(f"{REGISTRY_TOPIC} has three replicas in sync",
                        lambda: len(cluster.partitions(REGISTRY_TOPIC)[0]["in_sync"]) == 3)
    cluster.command("wal", "truncated", f"--data-dir={complete.directory}", "--delete", "--yes")
    acknowledge(operator, cluster)


def owner(operator: Operator) -> OperatedCluster:
    """Returns the registry's cluster, and promotes topics until no mirror copies the registry."""
    while operator.is_mirrored(operator.deployment.schemas_host):
        operator.promote_topics()
        operator.deployment.settle()
    return operator.deployment.schemas.cluster()


def acknowledge(operator: Operator, cluster: OperatedCluster) -> None:
    """Uses each node's registry first, so that all have reported what they miss."""
    for _ in cluster.brokers:
        operator.deployment.schemas.write_each(cluster)
    cluster.command("loss", "acknowledge", "--all", "--yes")
