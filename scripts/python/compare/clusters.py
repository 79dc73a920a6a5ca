"""Gives each run a cluster and empty topics, and keeps the other clusters from running."""

import argparse
import signal
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from compare.brokers import (
    Cluster,
    await_brokers,
    create_topic,
    delete_topic,
    new_topic_name,
    tidelog_cluster,
)
from compare.disk import Disk

# Kafka refuses a topic with 10,000 partitions, so more than this many are spread over topics.
TOPIC_PARTITIONS_MAX = 1000
DELETION_SECONDS_MAX = 120


class Topics(NamedTuple):
    """The topics of one load, named as the load tool names them."""

    name: str
    partitions: int

    def names(self) -> list[str]:
        topics = -(-self.partitions // TOPIC_PARTITIONS_MAX)
        return [self.name] if topics == 1 else [f"{self.name}-{each}" for each in range(topics)]

    def flags(self) -> list[object]:
        topics = len(self.names())
        return ["--topics", topics, "--partitions", self.partitions // topics]


class FreshCluster:
    """Tidelog, which needs no warm-up and gets new nodes for each run. So no run inherits the
    memory, the unfinished spill or the reusable files of another."""

    def __init__(self, arguments: argparse.Namespace, disk: Disk, *settings: str,
                 wal_disk: Disk | None = None) -> None:
        self.arguments, self.disk, self.settings = arguments, disk, settings
        self.disks = [disk, wal_disk] if wal_disk else [disk]
        self.running = ExitStack()

    @contextmanager
    def prepared(self, partitions: int,
                 settings: dict[str, str]) -> Iterator[tuple[Cluster, Topics]]:
        with ExitStack() as directories, self.running:
            home, *wal_dirs = [
                Path(directories.enter_context(tempfile.TemporaryDirectory(dir=disk.directory)))
                for disk in self.disks]
            cluster = self.running.enter_context(
                tidelog_cluster(self.arguments, home, self.arguments.nodes, *self.settings,
                                *(f"wal.dir={path}" for path in wal_dirs)))
            await_brokers(cluster)
            yield cluster, create_topics(cluster, partitions, settings)

    def flush(self) -> None:
        """Writes what the nodes have deferred: they spill their tail cache when they stop."""
        self.running.close()
        for disk in self.disks:
            disk.sync()


class KeptCluster:
    """A cluster that lives through all runs, so that it stays warm. Between its runs, its processes
    are stopped with SIGSTOP, unless another program has started them."""

    def __init__(self, cluster: Cluster, disk: Disk, *more_disks: Disk) -> None:
        self.cluster, self.disk, self.disks = cluster, disk, [disk, *more_disks]
        self.topics: Topics | None = None

    @contextmanager
    def prepared(self, partitions: int,
                 settings: dict[str, str]) -> Iterator[tuple[Cluster, Topics]]:
        self.cluster.send(signal.SIGCONT)
        try:
            if self.topics and self.topics.partitions != partitions:
                self.delete_topics()
            self.topics = self.topics or create_topics(self.cluster, partitions, settings)
            yield self.cluster, self.topics
            # Kafka takes up to minutes to create many partitions, so the next run uses them too.
            if partitions < TOPIC_PARTITIONS_MAX or self.disk.used_share() > 0.5:
                self.delete_topics()
        except OSError:
            self.topics = None
            raise
        finally:
            self.cluster.send(signal.SIGSTOP)

    def flush(self) -> None:
        for disk in self.disks:
            disk.sync()

    def delete_topics(self) -> None:
        topics, self.topics = self.topics, None
        if topics:
            delete_topics(self.cluster, topics)


def create_topics(cluster: Cluster, partitions: int, settings: dict[str, str]) -> Topics:
    topics = Topics(new_topic_name(), partitions)
    names = topics.names()
    for name in names:
        create_topic(cluster.nodes[0], name, settings, partitions // len(names), cluster.replicas)
    return topics


def delete_topics(cluster: Cluster, topics: Topics) -> None:
    """Also waits until Kafka's files are gone, if the data directories are known."""
    for name in topics.names():
        delete_topic(cluster.nodes[0], name)
    deadline = time.monotonic() + DELETION_SECONDS_MAX
    while cluster.home and any(cluster.home.glob(f"*/{topics.name}*")):
        if time.monotonic() > deadline:
            raise TimeoutError(f"the files of topic {topics.name} are not deleted")
        time.sleep(0.1)
