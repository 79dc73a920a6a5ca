"""What the operator of a soak does, with the commands and the procedures of docs/operations."""

import random
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TypeVar

from harness.checks import Failed
from harness.clients import deletion_settings
from harness.cluster import Node
from harness.ledger import GroupLedger
from soak.applications import Application
from soak.deployment import DEFAULTS, KEEPING_DEFAULTS, Deployment, in_parallel
from soak.operated_cluster import OperatedCluster
from soak.schemas import HOST_APPLICATION, REGISTRY_TOPIC, SUBJECTS

Item = TypeVar("Item")

NODES_MIN, NODES_MAX = 3, 4
PARTITIONS_MAX = 4
RETENTION_SECONDS = 20
LOCAL_RETENTION_MS = 4000
# The share of the longer actions during which a node or the store fails.
DISTURBED_SHARE = 0.5
RESTORED = "an earlier restore .* has finished"


class NotNow(Exception):
    """The action has nothing to work on."""


class Operator:
    """Has the everyday actions. Each draws its choices from `draw`, never from what it observes."""

    def __init__(self, deployment: Deployment, draw: random.Random) -> None:
        self.deployment, self.draw, self.run = deployment, draw, deployment.run

    def move_replicas(self) -> None:
        self.move(self.application())

    def change_leaders(self) -> None:
        self.deployment.check_every_replica(self.application())

    def add_node(self) -> None:
        self.grow(self.cluster(lambda each: len(each.brokers) < NODES_MAX))

    def remove_node(self) -> None:
        """Removes a running or a dead node. In the smallest cluster, it adds another first."""
        cluster = self.cluster()
        if len(cluster.brokers) == NODES_MIN:
            self.grow(cluster)
        node, is_dead = self.draw.choice(cluster.brokers), self.draw.random() < 0.5
        self.run.say(f"  node {node.number}, {'dead' if is_dead else 'running'}")
        if is_dead:
            node.kill()
        process, node.process = node.process, None
        cluster.set_brokers([each for each in cluster.brokers if each is not node])
        cluster.command("cluster", "remove", node.number, "--yes", unless="has no node")
        if process:
            cluster.wait_for_exit(node, process)

    def restart_node(self) -> None:
        cluster = self.cluster()
        self.restart(cluster, self.draw.choice(cluster.nodes))

    def upgrade_node(self) -> None:
        """Upgrades the next node, and finalizes the upgrade after the last."""
        cluster = self.deployment.cluster
        old = [node for node in cluster.nodes if cluster.releases[node] != cluster.binary]
        node = self.choose(old)
        cluster.releases[node] = cluster.binary
        self.restart(cluster, node)
        if old == [node]:
            cluster.command("cluster", "finalize-upgrade", "--yes")

    def change_one_default(self) -> None:
        """Gives one broker's file another retention, until `status` reports that."""
        cluster = self.cluster()
        node = self.draw.choice(cluster.brokers)
        cluster.own_defaults[node] = {"log.retention.ms": 30 * 86_400_000}
        self.restart(cluster, node)
        cluster.expect_problem("defaults_differ")
        del cluster.own_defaults[node]
        self.restart(cluster, node)

    def kill_node(self) -> None:
        self.deployment.kill_node(self.cluster(), self.draw)

    def fail_store(self) -> None:
        self.deployment.fail_store(self.draw)

    def slow_store(self) -> None:
        self.deployment.slow_store(self.draw)

    def add_partitions(self) -> None:
        application = self.application(lambda each: each.partitions < PARTITIONS_MAX)
        with application.lock:
            application.ledger.added_partitions.add(application.partitions)
        with self.disturbed(application.cluster):
            alter(application, f"--partitions={application.partitions + 1}")
        application.partitions += 1

    def trim(self) -> None:
        application = self.application(lambda each: not each.is_compacted)
        cluster, share = application.cluster, self.draw.choice([0.1, 0.5, 1])
        partition = self.draw.randrange(application.partitions)
        state = cluster.partitions(application.topic)[partition]
        offset = state["start"] + int((state["end"] - state["start"]) * share)
        trim = ["topic", "trim", application.topic, f"--partition={partition}",
                f"--before={offset}"]
        for each in cluster.query(*trim, "--dry-run")["partitions"]:
            with application.lock:
                application.ledger.allow_deletion(each["partition"], each["new_start"])
        with self.disturbed(cluster):
            cluster.command(*trim, "--yes")

    def change_retention(self) -> None:
        """Shortens one topic's retention until records go, or restores it."""
        is_short = any(each.retention_seconds for each in self.deployment.applications)
        application = self.application(
            lambda each: bool(each.retention_seconds) if is_short else not each.is_compacted)
        if is_short:
            inherits = application.cluster.defaults in KEEPING_DEFAULTS
            alter(application, "--unset=retention.ms" if inherits else "--config=retention.ms=7d")
            self.deployment.settle()  # all nodes have the setting
            with application.lock:
                application.allow_expiry()
                application.retention_seconds = None
            return
        change = f"--config=retention.ms={RETENTION_SECONDS}s"
        expect_warning(application, [change], f"older than {RETENTION_SECONDS}s will be deleted")
        starts = offsets(application, "start")
        application.retention_seconds = RETENTION_SECONDS
        alter(application, change)
        self.expect_rise(application, "start", starts)

    def change_cleanup_policy(self) -> None:
        """Compacts one topic until records go, or ends that."""
        has_compacted = any(each.is_compacted for each in self.deployment.applications)
        application = self.application(lambda each: each.is_compacted if has_compacted
                                       else not each.is_tiered and not each.retention_seconds)
        application.is_compacted = not has_compacted
        if has_compacted:
            alter(application, "--config=cleanup.policy=delete")
            self.deployment.settle()  # all nodes have the setting, but a mirror may lag
            with application.lock:
                application.ledger.set_compacted(self.is_mirrored(application))
            return
        with application.lock:
            application.ledger.set_compacted(True)
        alter(application, "--config=cleanup.policy=compact")

        def has_gaps() -> bool:
            kept = [write for write in application.acknowledged()
                    if not application.ledger.is_deleted(write)]
            return not application.check_records(application.cluster, kept).issuperset(kept)

        self.run.expect(f"compaction removes records of {application.topic}", has_gaps,
                        backoff_seconds=2)

    def start_tiering(self) -> None:
        self.tier(self.application(lambda each: not each.is_tiered and not each.is_compacted))

    def stop_tiering(self) -> None:
        """Gives up the records below LOCAL START, which stands still once uploads have stopped."""
        application = self.application(lambda each: each.is_tiered)
        if self.draw.random() < 0.5:
            self.move(application)  # a new replica has fewer local records than the leader
        alter(application, "--config=remote.log.copy.disable=true", "--unset=local.retention.ms")
        self.deployment.settle()  # all nodes have the setting
        changes = ["--config=remote.storage.enable=false",
                   "--config=remote.log.delete.on.disable=true"]
        expect_warning(application, changes, "only in the remote store.* will be deleted")
        for partition, start in enumerate(offsets(application, "local_start")):
            with application.lock:
                application.ledger.allow_deletion(partition, start)
        with self.disturbed(application.cluster):
            alter(application, *changes)
        application.is_tiered = False
        self.deployment.check_every_replica(application)

    def switch_backups(self) -> None:
        cluster = self.cluster()
        if cluster.has_backups:
            set_backups(cluster, False)
            return
        with self.disturbed(cluster):
            take_point(cluster)
        cluster.command("backup", "verify")

    def restore_topic(self) -> None:
        """Deletes a topic and restores it. Its clients restart, because it has a new id."""
        application = self.unmirrored_application()
        application.close()
        self.restore(application, application.topic)

    def restore_topic_as(self) -> None:
        """Restores a topic under another name, to which its running producer then writes."""
        application = self.unmirrored_application()
        application.stop()
        self.restore(application, f"{application.name}-{next(self.deployment.numbers)}")

    def restore_drill(self) -> None:
        """Restores the running cluster into a new one, which must have one state of its past."""
        cluster = self.cluster()
        applications = [each for each in self.deployment.applications if each.cluster is cluster]
        required = {each: each.acknowledged() for each in applications}
        committed = {worker: worker.committed() for each in applications for worker in each.workers
                     if worker.cluster is cluster}
        take_point(cluster)
        prefix = own_prefix(cluster)["prefix"]
        drill = self.deployment.new_cluster("drill")
        drill.form(1, drill.binary, self.draw.choice(DEFAULTS), has_controllers=False)
        with self.disturbed(drill):
            drill.command("backup", "restore", f"--from={prefix}", "--yes", unless=RESTORED)
        drill.command("status", "--wait=2m")
        for application in applications:
            found = application.check_records(drill, required[application])
            if transactions := {write for each in found for write in each.transaction}:
                application.check_records(drill, list(transactions))
            old, new = (deletion_settings(each.bootstrap, application.topic)
                        for each in (cluster, drill))
            if new != old:  # retention would show that only after a day
                raise Failed(f"{application.topic} had {old}, but is restored with {new}")
        for worker, before in committed.items():
            worker.check_offsets(drill, before)
        if cluster is self.deployment.schemas.cluster():
            self.deployment.schemas.write_each(cluster)
            self.deployment.schemas.write_each(drill)
            self.deployment.schemas.check(drill)
        self.run.expect("the drill removes its hold", lambda: not own_prefix(cluster)["holds"],
                        backoff_seconds=1)
        drill.destroy()

    def delete_group(self) -> None:
        """Lets an application start over."""
        application = self.application(
            lambda each: all(reader.cluster is each.cluster for reader in each.readers))
        application.stop()
        delete_group(application)
        application.start()

    def create_mirror(self) -> None:
        if self.deployment.target:
            raise NotNow
        source, target = self.deployment.cluster, self.form_target()
        with self.disturbed(self.draw.choice([source, target])):
            target.command("mirror", "create", source.name, "--yes", unless="exist")

    def move_consumer(self) -> None:
        """Moves a group to the mirror before its topic."""
        source, target = self.deployment.cluster, self.target()
        reader = self.application(lambda each: each.readers[0].cluster is source).readers[0]
        reader.stop()
        target.command("mirror", "verify", source.name, f"--group={reader.group.name}")
        reader.cluster = target
        reader.start()

    def promote_topics(self) -> None:
        """Moves half of the applications. After the last, it ends the mirror and its source."""
        source, target = self.deployment.cluster, self.target()
        remaining = [each for each in self.deployment.applications if each.cluster is source]
        moving = self.draw.sample(remaining, len(self.deployment.applications) // 2)
        self.run.say(f"  {', '.join(each.topic for each in moving)} to {target.name}")
        in_parallel(Application.close, moving)
        if self.draw.random() < 0.25 and moving[0].readers[0].cluster is source:
            delete_group(moving[0])
        target.command("mirror", "verify", source.name, topics_flag(remaining))
        with self.deployment.schemas.lock:
            with self.disturbed(self.draw.choice([source, target])):
                target.command("mirror", "promote", source.name, "--yes", topics_flag(moving))
            move_clients(moving, target)
        if len(moving) == len(remaining):
            self.end_mirror()

    def form_target(self) -> OperatedCluster:
        target = self.deployment.new_cluster("cluster")
        self.run.say(f"  from {self.deployment.cluster.name} into {target.name}")
        target.form(NODES_MIN, target.binary, self.draw.choice(DEFAULTS),
                    has_controllers=self.draw.random() < 0.5)
        self.deployment.target = target
        self.deployment.configure_share_group(target)
        return target

    def end_mirror(self) -> None:
        source, target = self.deployment.cluster, self.target()
        target.command("mirror", "delete", source.name, "--yes", unless="no mirror")
        self.deployment.cluster, self.deployment.target = target, None
        source.destroy()

    def move(self, application: Application) -> None:
        """Moves each partition to two of the nodes, and then to three."""
        cluster = application.cluster
        numbers = [node.number for node in cluster.brokers]
        with self.disturbed(cluster):
            for partition in range(application.partitions):
                for count in (2, 3):
                    nodes = ",".join(map(str, self.draw.sample(numbers, count)))
                    cluster.command("topic", "move", application.topic,
                                    f"--partition={partition}", f"--to={nodes}", "--yes")

    def tier(self, application: Application) -> None:
        starts = offsets(application, "start")
        with self.disturbed(application.cluster):
            alter(application, "--config=remote.storage.enable=true",
                  f"--config=local.retention.ms={LOCAL_RETENTION_MS}",
                  "--unset=remote.log.copy.disable")
            self.expect_rise(application, "local_start", starts)
        application.is_tiered = True

    def grow(self, cluster: OperatedCluster) -> None:
        node = cluster.new_node(cluster.binary)
        cluster.set_brokers([*cluster.brokers, node])
        cluster.start(node)
        node.wait_until_ready()
        with self.disturbed(cluster):
            cluster.command("cluster", "rebalance", "--yes")

    def restart(self, cluster: OperatedCluster, node: Node) -> None:
        self.run.say(f"  node {node.number} of {cluster.name}")
        cluster.command("cluster", "can-stop", node.number, "--wait")
        cluster.stop(node)
        cluster.start(node)
        node.wait_until_ready()

    def restore(self, application: Application, name: str) -> None:
        """Replaces the topic of a stopped application with its backup."""
        cluster, topic = application.cluster, application.topic
        deletes_first = name == topic or self.draw.random() < 0.5
        delete = ["topic", "delete", topic, "--yes"]
        take_point(cluster)
        restore = ["topic", "restore", topic, f"--as={name}", "--yes"]
        if deletes_first:
            cluster.command(*delete, unless="no topic")
        else:  # without a time, the command would prefer a deleted topic of that name
            restore.append(f"--at=@{int(time.time() * 1000)}")
        with self.disturbed(cluster):
            cluster.command(*restore, unless=RESTORED)
        if not deletes_first:
            cluster.command(*delete, unless="no topic")
        application.ledger.name = name
        application.allow_redelivery()
        application.check()
        application.start()

    def expect_rise(self, application: Application, column: str, before: list[int]) -> None:
        self.run.expect(f"the {column} of {application.topic} rises above {before}",
                        lambda: offsets(application, column) > before, backoff_seconds=1)

    @contextmanager
    def disturbed(self, cluster: OperatedCluster) -> Iterator[None]:
        """Sometimes kills a node, or lets the store fail or slow down, while the block runs."""
        deployment, draw = self.deployment, random.Random(self.draw.getrandbits(32))
        faults: list[Callable[[], None]] = [
            lambda: deployment.kill_node(cluster, draw),
            lambda: deployment.fail_store(draw), lambda: deployment.slow_store(draw)]

        def disturb() -> None:
            if draw.random() < DISTURBED_SHARE:
                time.sleep(draw.expovariate(3))  # most commands take less than a second
                draw.choices(faults, weights=[2, 1, 1])[0]()
                self.run.count("actions_disturbed")

        thread, = self.run.spawn([disturb])
        yield
        thread.join()

    def application(self, suits: Callable[[Application], bool] = lambda _: True) -> Application:
        application = self.choose([each for each in self.deployment.applications if suits(each)])
        self.run.say(f"  {application.topic} on {application.cluster.name}")
        return application

    def cluster(self, suits: Callable[[OperatedCluster], bool] = lambda _: True) -> OperatedCluster:
        cluster = self.choose([each for each in self.deployment.clusters if suits(each)])
        self.run.say(f"  {cluster.name}")
        return cluster

    def target(self) -> OperatedCluster:
        """Creates a mirror if there is none."""
        if not self.deployment.target:
            self.create_mirror()
        return self.deployment.clusters[1]

    def unmirrored_application(self) -> Application:
        """Promotes some topics if all are mirrored."""
        if all(map(self.is_mirrored, self.deployment.applications)):
            self.promote_topics()
            self.deployment.settle()
        return self.application(lambda each: not self.is_mirrored(each))

    def is_mirrored(self, application: Application) -> bool:
        return self.deployment.target not in (None, application.cluster)

    def choose(self, items: Sequence[Item]) -> Item:
        if not items:
            raise NotNow
        return self.draw.choice(items)


def topics_flag(applications: list[Application]) -> str:
    names = [each.name for each in applications]
    if HOST_APPLICATION in names:
        names += [REGISTRY_TOPIC, *SUBJECTS]
    return f"--topics=({'|'.join(names)}).*"


def move_clients(applications: list[Application], target: OperatedCluster) -> None:
    """Starts closed applications on their promoted topics."""
    for application in applications:
        application.cluster, application.is_tiered = target, False
        application.allow_redelivery()
        for worker in application.workers:
            worker.cluster = target
        application.check()
        application.start()


def alter(application: Application, *changes: str) -> None:
    application.cluster.command("topic", "alter", application.topic, *changes, "--yes")


def expect_warning(application: Application, changes: list[str], pattern: str) -> None:
    preview = application.cluster.query("topic", "alter", application.topic, *changes, "--dry-run")
    if not any(re.search(pattern, warning) for warning in preview["warnings"]):
        raise Failed(f"the preview of {' '.join(changes)} doesn't say that records go: {preview}")


def offsets(application: Application, column: str) -> list[int]:
    return [each.get(column) or 0 for each in application.cluster.partitions(application.topic)]


def own_prefix(cluster: OperatedCluster) -> dict[str, object]:
    return next(each for each in cluster.query("backup", "list") if each["role"] == "own")


def set_backups(cluster: OperatedCluster, is_on: bool) -> None:
    cluster.command("config", "set", f"backup.enable={str(is_on).lower()}", "--yes")
    cluster.has_backups = is_on


def take_point(cluster: OperatedCluster) -> None:
    if not cluster.has_backups:
        set_backups(cluster, True)
    cluster.command("backup", "create")


def delete_group(application: Application) -> None:
    reader = application.readers[0]
    reader.run.say(f"  the group {reader.group.name} is deleted")
    reader.cluster.command("group", "delete", reader.group.name, "--yes", unless="no group")
    reader.group = GroupLedger(reader.group.name, application.ledger)
    reader.check_offsets(reader.cluster, {})
