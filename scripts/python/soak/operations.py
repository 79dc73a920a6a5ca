"""A soak of operations: draws an operator's actions from a seed, and checks all after each."""

import argparse
import random
import resource
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from harness.checks import Failed
from harness.run import Run
from soak.actions import NotNow, Operator
from soak.advice import follow_advice
from soak.damage import damage_chunk, damage_follower
from soak.deployment import Deployment, in_parallel
from soak.groups import grow_topic, reset_running_group, stop_groups
from soak.leader_acks import change_leaders_beside_acks_1
from soak.losses import elect_uncleanly, force_promotion, split_cluster
from soak.schema_losses import elect_stale_schemas, restore_schemas

ACTIONS: dict[str, Callable[[Operator], None]] = {action.__name__: action for action in (
    Operator.move_replicas, Operator.change_leaders, Operator.add_node, Operator.remove_node,
    Operator.restart_node, Operator.upgrade_node, Operator.change_one_default, Operator.kill_node,
    Operator.fail_store, Operator.slow_store, Operator.add_partitions, Operator.trim,
    Operator.change_retention, Operator.change_cleanup_policy, Operator.start_tiering,
    Operator.stop_tiering, Operator.switch_backups, Operator.restore_topic,
    Operator.restore_topic_as, Operator.restore_drill, Operator.delete_group,
    Operator.create_mirror, Operator.move_consumer, Operator.promote_topics, force_promotion,
    split_cluster, elect_uncleanly, damage_follower, damage_chunk, restore_schemas,
    elect_stale_schemas, grow_topic, stop_groups, reset_running_group,
    change_leaders_beside_acks_1, follow_advice)}
# One round has each action once. Several also tier or promote topics.
ROUND = [name for name in ACTIONS if name != "upgrade_node"]
# These come in about the first two thirds of a round, so that a slow machine reaches them too.
EARLY = dict.fromkeys(["change_one_default", "force_promotion", "split_cluster", "elect_uncleanly",
                       "damage_follower", "damage_chunk", "restore_drill", "restore_schemas",
                       "elect_stale_schemas", "grow_topic", "stop_groups",
                       "reset_running_group", "change_leaders_beside_acks_1", "follow_advice"], 0.6)
# What runs between the upgrades of two nodes. The others would meet the old release's own faults.
DURING_UPGRADE = ["move_replicas", "kill_node", "add_partitions", "start_tiering", "switch_backups",
                  "change_cleanup_policy", "fail_store"]
ACTIONS_DURING_UPGRADE = 6


class Operations(Run):
    """One run: the operator works in a thread, while this one watches the nodes."""

    def __init__(self, arguments: argparse.Namespace, home: Path) -> None:
        super().__init__()
        self.arguments = arguments
        self.deployment = Deployment(arguments.binary, arguments.set, home, self)
        # The actions that have begun, without those that had nothing to work on.
        self.actions: list[str] = []

    def run(self) -> None:
        operator, = self.spawn([self.operate])
        while operator.is_alive() and not self.problems:
            for cluster in self.deployment.clusters:
                for node in cluster.nodes:
                    node.check_process()
            operator.join(0.2)

    def operate(self) -> None:
        arguments, deployment = self.arguments, self.deployment
        deployment.start(arguments.upgrade_from or arguments.binary, arguments.tools,
                         arguments.seed)
        deployment.settle()
        for name in arguments.actions or self.draw_actions():
            self.perform(name)
        self.say("each replica leads once more")
        in_parallel(deployment.check_every_replica, deployment.applications)
        deployment.settle()
        deployment.check()

    def draw_actions(self) -> Iterator[str]:
        draw = random.Random(f"{self.arguments.seed} actions")
        nodes = len(self.deployment.cluster.nodes)
        for _ in range(nodes if self.arguments.upgrade_from else 0):
            yield from draw.sample(DURING_UPGRADE, ACTIONS_DURING_UPGRADE // nodes)
            yield "upgrade_node"
        while True:
            for name in sorted(ROUND, key=lambda name: draw.uniform(0, EARLY.get(name, 1))):
                if time.monotonic() - self.started > self.arguments.duration:
                    return
                yield name

    def perform(self, name: str) -> None:
        """An action's choices depend only on the seed and the actions before it."""
        self.actions.append(name)
        self.say(f"action {len(self.actions)}: {name}")
        draw = random.Random(f"{self.arguments.seed} {len(self.actions)}")
        try:
            ACTIONS[name](Operator(self.deployment, draw))
        except NotNow:
            if self.arguments.actions:
                raise Failed(f"--actions: {name} has nothing to work on") from None
            self.actions.pop()
            self.say("  has nothing to work on")
            return
        self.deployment.settle()
        self.deployment.check()

    def report(self) -> dict[str, object]:
        own, children = map(resource.getrusage, [resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN])
        busy = sum(each.ru_utime + each.ru_stime for each in (own, children))
        return {"seed": self.arguments.seed, "actions": ",".join(self.actions),
                "actions_left_out": ",".join(name for name in self.arguments.actions or ROUND
                                             if name not in self.actions),
                **dict(sorted(self.counts.items())),
                "cores_used": round(busy / (time.monotonic() - self.started), 2),
                "problems": self.problems}

    def verdict(self) -> str:
        return f"all records and offsets are right after {len(self.actions)} actions"
