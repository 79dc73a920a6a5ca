"""The action of a soak that causes a problem, and then runs whatever `status` prints."""

import json
import random
import re
import shlex
from collections.abc import Callable
from typing import Any

from harness.clients import topic_id
from soak.actions import Operator
from soak.damage import SCRUB_INTERVAL, damage_batch
from soak.leader_acks import LeaderAcksProducer, create_own_topic
from soak.operated_cluster import OperatedCluster

READING_COMMANDS = ("list", "describe", "verify")
THROTTLED_RATE = "leader.replication.throttled.rate"


def follow_advice(operator: Operator) -> None:
    """The ledger excuses nothing, so the advice may cost records only in the action's own topic."""
    cluster = operator.deployment.clusters[-1]  # no mirror copies its topics
    causes = list(CAUSES.items())
    operator.draw.shuffle(causes)
    for kind, cause in causes:
        operator.run.say(f"  {kind} on {cluster.name}")
        topic = create_own_topic(operator, cluster, "advised")
        cause(operator, cluster, topic)
        run_until_solved(operator, cluster, kind)
        cluster.command("topic", "delete", topic, "--yes", unless="no topic")
    cluster.command("config", "unset", THROTTLED_RATE, "--yes")


def damage_only_replica(operator: Operator, cluster: OperatedCluster, topic: str) -> None:
    node = operator.draw.choice(cluster.brokers)
    draw = random.Random(operator.draw.getrandbits(32))  # for choices among what it observes
    cluster.command("topic", "move", topic, "--partition=0", f"--to={node.number}", "--yes")
    directory = node.directory / "topics" / topic_id(cluster.bootstrap, topic) / "0"
    node.expected_errors.append(rf"(?=.*damaged).*\b{topic}\b")
    with LeaderAcksProducer(cluster, topic, operator.run):
        operator.run.wait_for(f"{directory} has an old segment",
                              lambda: damage_batch(directory, 0, draw))
    configure = ["config", "set", f"--node={node.number}", "--yes"]
    cluster.command(*configure, f"{SCRUB_INTERVAL}=5000")
    cluster.expect_problem("partition_damaged")
    cluster.command(*configure, f"{SCRUB_INTERVAL}=120000")


def forget_throttle(operator: Operator, cluster: OperatedCluster, topic: str) -> None:
    cluster.command("config", "set", f"{THROTTLED_RATE}=1000", "--yes")
    cluster.command("topic", "alter", topic, "--config=leader.replication.throttled.replicas=*",
                    "--yes")
    replicas = cluster.partitions(topic)[0]["replicas"]
    node = operator.draw.choice([each for each in cluster.brokers if each.number in replicas])
    cluster.command("cluster", "can-stop", node.number, "--wait")
    cluster.stop(node)
    with LeaderAcksProducer(cluster, topic, operator.run) as producer:
        producer.wait_for_bursts(5)
    cluster.start(node)


CAUSES: dict[str, Callable[[Operator, OperatedCluster, str], None]] = {
    "partition_damaged": damage_only_replica, "under_replicated": forget_throttle}


def run_until_solved(operator: Operator, cluster: OperatedCluster, kind: str) -> None:
    def is_advised() -> bool:
        return any(each["kind"] == kind and each["command"] for each in findings(cluster))

    def is_solved() -> bool:
        found = findings(cluster)
        for finding in found:
            follow(operator, cluster, finding)
        return all(each["severity"] != "problem" for each in found)

    operator.run.expect(f"`status` prints a command for {kind}", is_advised, backoff_seconds=1)
    operator.run.expect(f"the printed commands end {kind}", is_solved, backoff_seconds=1)


def findings(cluster: OperatedCluster) -> list[dict[str, Any]]:
    _, output, errors = cluster.attempt("status", "--output=json")
    if not output:
        return [{"kind": errors, "severity": "problem", "command": None, "remedy": ""}]
    found: list[dict[str, Any]] = json.loads(output)["findings"]
    return found


def follow(operator: Operator, cluster: OperatedCluster, finding: dict[str, Any]) -> None:
    """Runs a finding's command, and the acknowledgement of a loss that its remedy quotes."""
    lines = [finding["command"]] if finding["command"] else []
    lines += re.findall(r"`(tidelog loss acknowledge[^`]*)`", finding["remedy"])
    for line in lines:
        operator.run.say(f"  {line}")
        operator.run.count("printed_commands_run")
        words = shlex.split(line)[1:]
        if words[1] not in READING_COMMANDS:
            words.insert(2, "--yes")
        if words[1] != "accept-loss":
            cluster.attempt(*words)  # if it fails, the problem stays
            continue
        node, = (each for each in cluster.brokers if str(each.directory) in words)
        cluster.stop(node)
        cluster.command(*words)
        cluster.start(node)
        node.wait_until_ready()
