"""All that the operator of a soak runs: the store, the clusters and the applications."""

import itertools
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from harness.clients import LIBRARIES, Program
from harness.ledger import GroupLedger, ShareGroupLedger, check_progress
from harness.run import Run
from soak.applications import Application, Reader, TransactionalWriter, Writer
from soak.operated_cluster import OperatedCluster
from soak.schemas import HOST_APPLICATION, SchemaLoad
from soak.store import FaultyStore

Item = TypeVar("Item")

APPLICATIONS = {"orders": Writer, "payments": TransactionalWriter, "profiles": Writer,
                "invoices": TransactionalWriter}
SHARE_GROUP = "workers"
# Short periods, so that each background task has work within one action.
SETTINGS = {
    "node.memory.bytes": 512 << 20,
    "wal.max.bytes": 32 << 20,
    "wal.file.bytes": 4 << 20,
    "auto.create.topics.enable": "false",
    "offsets.topic.num.partitions": 3,
    "transaction.state.log.num.partitions": 3,
    "log.retention.check.interval.ms": 1000,
    "log.segment.delete.delay.ms": 1000,
    "log.cleaner.backoff.ms": 2000,
    "remote.log.manager.task.interval.ms": 2000,
    "backup.interval.ms": 5000,
    "backup.retention.ms": 240_000,
    "group.initial.rebalance.delay.ms": 0,
    "group.consumer.heartbeat.interval.ms": 1000,
    "group.consumer.session.timeout.ms": 15_000,
    "group.share.heartbeat.interval.ms": 1000,
    "group.share.session.timeout.ms": 15_000,
    "group.share.record.lock.duration.ms": 15_000,
    "group.share.delivery.count.limit": 10,
}
# A tombstone outlasts any scan, and any lag of a mirror.
TOPIC_SETTINGS = ["segment.ms=4000", "min.cleanable.dirty.ratio=0.1", "delete.retention.ms=120000"]
# Defaults in brokers' files. The first cluster's topics inherit one that keeps their records. A
# mirror or a restore must then protect them from the defaults of each later cluster.
KEEPING_DEFAULTS: list[dict[str, object]] = [
    {}, {"log.retention.ms": -1, "log.cleaner.min.compaction.lag.ms": 1000}]
DELETING_DEFAULTS: list[dict[str, object]] = [
    {"log.retention.ms": 10_000}, {"log.retention.bytes": 1000}, {"log.cleanup.policy": "compact"}]
DEFAULTS = [*KEEPING_DEFAULTS, *DELETING_DEFAULTS]
STATUS_BACKOFF_SECONDS = 0.5


class Deployment:
    """The applications run on `cluster`. During a move, a mirror copies it into `target`."""

    def __init__(self, binary: str, settings: list[str], home: Path, run: Run) -> None:
        self.binary, self.home, self.run = binary, home, run
        self.store = FaultyStore(home / "store", run)
        threading.Thread(target=self.store.serve_forever, daemon=True).start()
        self.settings = [*(f"{key}={value}" for key, value in SETTINGS.items()),
                         *self.store.settings(), *settings]
        self.numbers = itertools.count(1)
        self.cluster = self.new_cluster("cluster")
        self.target: OperatedCluster | None = None
        self.applications: list[Application] = []
        self.programs: list[Program] = []
        self.schemas = SchemaLoad(lambda: self.schemas_host.cluster, run)

    @property
    def schemas_host(self) -> Application:
        return next(each for each in self.applications if each.name == HOST_APPLICATION)

    @property
    def clusters(self) -> list[OperatedCluster]:
        return [self.cluster, self.target] if self.target else [self.cluster]

    def new_cluster(self, kind: str) -> OperatedCluster:
        return OperatedCluster(f"{kind}-{next(self.numbers)}", self.binary, self.settings,
                               self.home, self.run)

    def start(self, release: str, tools: Path, seed: int) -> None:
        """Each library writes one topic, and reads one. The seed decides which."""
        programs = [Program(library, tools, self.home, self.run) for library in LIBRARIES]
        self.programs, draw = programs, random.Random(seed)
        self.cluster.form(3, release, draw.choice(KEEPING_DEFAULTS), has_controllers=seed % 2 == 0)
        self.configure_share_group(self.cluster)
        writers, readers = (draw.sample(programs, len(programs)) for _ in range(2))
        for name, writer, reader in zip(APPLICATIONS, writers, readers, strict=True):
            application = Application(name, self.cluster, self.run)
            group = GroupLedger(f"{name}-reader", application.ledger)
            application.workers = [APPLICATIONS[name](application, writer, draw.getrandbits(32)),
                                   Reader(application, reader, group)]
            self.cluster.command("topic", "create", name, f"--partitions={application.partitions}",
                                 *(f"--config={setting}" for setting in TOPIC_SETTINGS),
                                 unless="already exists")
            self.applications.append(application)
        queue = draw.choice(self.applications)
        queue.workers.append(Reader(queue, programs[LIBRARIES.index("java")],
                                    ShareGroupLedger(SHARE_GROUP, queue.ledger)))
        for application in self.applications:
            self.run.say(f"{application.name}: {', '.join(map(str, application.workers))}")
            application.start()
        self.schemas.start()

    def configure_share_group(self, cluster: OperatedCluster) -> None:
        cluster.command("group", "config", SHARE_GROUP, "share.auto.offset.reset=earliest",
                        "share.isolation.level=read_committed")

    def settle(self) -> None:
        """Waits until `status` is healthy and each client has made progress since."""
        self.wait_until_healthy()
        watches = [worker.watch() for each in self.applications for worker in each.workers]

        def stuck() -> list[str]:
            return [remaining for watch in watches if (remaining := watch())]

        if not self.run.eventually(lambda: not stuck()):
            check_progress(stuck(), self.problems())

    def wait_until_healthy(self) -> None:
        if not self.run.eventually(lambda: not self.problems(), STATUS_BACKOFF_SECONDS):
            check_progress([], self.problems())

    def problems(self) -> list[str]:
        return [problem for cluster in self.clusters for problem in cluster.problems()]

    def check(self) -> None:
        """Reads all topics and offsets, and the nodes' logs."""
        in_parallel(Application.check, self.applications)
        self.schemas.check(self.schemas.cluster())
        for cluster in self.clusters:
            cluster.check_logs()

    def check_every_replica(self, application: Application) -> None:
        """Lets each replica lead in turn, and reads the topic from it."""
        cluster, topic = application.cluster, application.topic
        replicas = [each["replicas"] for each in cluster.partitions(topic)]
        for turn in range(1, max(map(len, replicas)) + 1):
            for partition, nodes in enumerate(replicas):
                cluster.command("topic", "move", topic, f"--partition={partition}",
                                f"--leader={nodes[turn % len(nodes)]}", "--yes")
            application.check_records(cluster, application.acknowledged())

    def kill_node(self, cluster: OperatedCluster, draw: random.Random) -> None:
        node, seconds = draw.choice(cluster.nodes), draw.uniform(0, 6)
        self.run.say(f"  node {node.number} of {cluster.name} is killed for {seconds:.1f} s")
        node.check_process()
        node.kill()
        time.sleep(seconds)
        cluster.start(node)
        node.wait_until_ready()

    def fail_store(self, draw: random.Random) -> None:
        is_early, seconds = draw.random() < 0.5, draw.uniform(2, 10)
        self.run.say(f"  the store {'refuses requests' if is_early else 'loses responses'} "
                     f"for {seconds:.1f} s")
        self.store.fails_before, self.store.fails_after = is_early, not is_early
        time.sleep(seconds)
        self.store.fails_before = self.store.fails_after = False

    def slow_store(self, draw: random.Random) -> None:
        delay, seconds = draw.uniform(0.2, 2), draw.uniform(2, 10)
        self.run.say(f"  the store delays each request by {delay:.1f} s, for {seconds:.1f} s")
        self.store.delay_seconds = delay
        time.sleep(seconds)
        self.store.delay_seconds = 0


def in_parallel(task: Callable[[Item], object], items: list[Item]) -> None:
    with ThreadPoolExecutor(len(items)) as threads:
        list(threads.map(task, items))
