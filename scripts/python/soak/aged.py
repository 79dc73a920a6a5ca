"""Times writes and commits during routine procedures, on three nodes with a long history."""

import argparse
import os
import re
import shutil
import statistics
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from harness.checks import Failed
from harness.clients import committed_offsets, scan
from harness.cluster import Node
from harness.run import Run
from soak import history
from soak.history import ARCHIVE, BUSY_GROUPS, DAY_MS, STATE
from soak.operated_cluster import OperatedCluster
from soak.probes import Probe, Timings

TOPIC, PARTITIONS = "light", 6
WAIT_MS_MAX, MEDIAN_FACTOR_MAX = 2000, 3
# How long the idle cluster, the undisturbed one and the backfill are measured.
SAMPLE_SECONDS = 20
SETTINGS = [f"node.memory.bytes={4 << 30}", "log.retention.check.interval.ms=5000",
            "log.segment.delete.delay.ms=1000"]


class AgedCluster(Run):
    """One run: the operator works in this thread, and two others write and commit."""

    def __init__(self, arguments: argparse.Namespace, home: Path) -> None:
        super().__init__()
        self.scale, self.library = arguments.history, home / "slow_reads.so"
        self.cluster = OperatedCluster("aged", arguments.binary, SETTINGS + arguments.set, home, self)
        self.cluster.set_brokers([self.cluster.new_node(arguments.binary) for _ in range(3)])
        self.nodes = self.cluster.nodes
        self.producer, self.committer = (Probe(self.cluster.bootstrap) for _ in range(2))
        self.writes, self.commits = Timings(self.write), Timings(self.commit)
        self.acknowledged: set[tuple[int, int, str]] = set()
        self.committed: dict[str, int] = {}
        self.costs: dict[str, float] = {}
        self.rows: dict[str, dict[str, float]] = {}

    def run(self) -> None:
        self.build()
        self.measure_costs()
        threads = self.spawn([self.writes.repeat, self.commits.repeat])
        for procedure in (self.undisturbed, self.rolling_restart, self.kill, self.replaced_disk,
                          self.backfill, self.reset_to_a_time, self.shorter_retention,
                          self.topic_deletion):
            self.perform(procedure)
        self.writes.is_running = self.commits.is_running = False
        for thread in threads:
            thread.join()
        self.check()

    def build(self) -> None:
        source = Path(__file__).with_name("slow_reads.c")
        subprocess.run(["cc", "-O1", "-shared", "-fPIC", "-o", self.library, source], check=True)
        for node in self.nodes:
            node.environment = {"LD_PRELOAD": str(self.library), "SKIP_SYNCS": "1"}
        self.cluster.start_all()
        self.cluster.command("status", "--wait")
        self.cluster.command("topic", "create", TOPIC, "-p", PARTITIONS)
        history.build(self.cluster, self.scale)
        for node in self.nodes:
            self.cluster.stop(node)
            del node.environment["SKIP_SYNCS"]
        os.sync()
        self.say("the history is built")

    def measure_costs(self) -> None:
        """Measures the nodes' recovery, and what they use while they are idle."""
        for node in self.nodes:
            history.drop_cached_pages(node)
        self.cluster.start_all()
        self.wait_until_safe()
        self.expect("the nodes have loaded the summaries of their segments", lambda: not any(
            thread_seconds(node).keys() & {"wal-summaries"} for node in self.nodes), 1)
        before = sum(sum(thread_seconds(node).values()) for node in self.nodes)
        time.sleep(SAMPLE_SECONDS)
        busy = sum(sum(thread_seconds(node).values()) for node in self.nodes) - before
        self.costs = {name: round(statistics.mean(metric(node, name) for node in self.nodes), 2)
                      for name in ("tidelog_log_segments", "tidelog_wal_recovery_seconds_sum",
                                   "process_resident_memory_bytes")}
        self.costs["idle_percent_of_a_core"] = round(100 * busy / 3 / SAMPLE_SECONDS, 2)
        self.say(f"for each node: {self.costs}")

    def perform(self, procedure: Callable[[], None]) -> None:
        writes, commits = self.writes.seconds, self.commits.seconds
        first_write, first_commit = len(writes), len(commits)
        procedure()
        self.wait_until_safe()
        last_write, last_commit = len(writes), len(commits)
        self.expect("the write and the commit in flight end",
                    lambda: len(writes) > last_write and len(commits) > last_commit)
        row = {"median_write_ms": statistics.median(writes[first_write:]),
               "longest_write_ms": max(writes[first_write:]),
               "longest_commit_ms": max(commits[first_commit:])}
        name = procedure.__name__
        row = self.rows[name] = {key: round(1000 * seconds, 1) for key, seconds in row.items()}
        self.say(f"{name:18}" + "".join(f"  {key} {ms:6}" for key, ms in row.items()))
        if max(row.values()) > WAIT_MS_MAX:
            self.fail(f"{name}: a write or commit waited for more than {WAIT_MS_MAX} ms")
        if row["median_write_ms"] > MEDIAN_FACTOR_MAX * self.rows["undisturbed"]["median_write_ms"]:
            self.fail(f"{name}: the median write took over {MEDIAN_FACTOR_MAX} times as long")

    def wait_until_safe(self) -> None:
        """Waits for the preferred elections too, so that they count for the procedure."""
        self.expect("the preferred leaders have returned", lambda: all(
            each["leader"] == each["replicas"][0] for topic in (TOPIC, "__consumer_offsets")
            for each in self.cluster.partitions(topic)), 1)
        for node in self.nodes:
            self.cluster.command("cluster", "can-stop", node.number, "--wait")

    def start_cold(self, node: Node) -> None:
        history.drop_cached_pages(node)
        self.cluster.start(node)
        self.expect(f"node {node.number} is ready", lambda: node.page("/readyz") is not None, 0.5)

    def undisturbed(self) -> None:
        time.sleep(SAMPLE_SECONDS)

    def rolling_restart(self) -> None:
        for node in self.nodes:
            self.cluster.command("cluster", "can-stop", node.number, "--wait")
            self.cluster.stop(node)
            self.start_cold(node)

    def kill(self) -> None:
        self.nodes[0].kill()
        self.start_cold(self.nodes[0])

    def replaced_disk(self) -> None:
        node = self.nodes[1]
        self.cluster.stop(node)
        # Deleting the files would load the disk, which the other nodes share.
        shutil.move(node.directory, node.directory.with_suffix(".old"))
        self.start_cold(node)

    def backfill(self) -> None:
        for node in self.nodes:
            history.drop_cached_pages(node)
        for topic in (STATE, ARCHIVE):
            self.cluster.command("bench", "--mode=consume", "--topic", topic, "--concurrency=8",
                                 f"--duration={SAMPLE_SECONDS}s", "--quiet")

    def reset_to_a_time(self) -> None:
        for hours in (1, 100 * 24, 300 * 24):
            self.cluster.command("group", "reset", "rewound", f"--to=-{hours}h", "--yes")

    def shorter_retention(self) -> None:
        self.cluster.command("topic", "alter", ARCHIVE, "-c", f"retention.ms={180 * DAY_MS}", "--yes")
        self.wait_for_deletion(0.4)

    def topic_deletion(self) -> None:
        self.cluster.command("topic", "delete", ARCHIVE, "--yes")
        self.wait_for_deletion(0.9)

    def wait_for_deletion(self, share: float) -> None:
        left = self.costs["tidelog_log_segments"] - share * history.SEGMENTS * self.scale
        self.expect("the nodes have deleted the files", lambda: all(
            metric(node, "tidelog_log_segments") <= left
            and not metric(node, "tidelog_log_removals_waiting") for node in self.nodes), 2)

    def write(self, number: int) -> None:
        partition, key = number % PARTITIONS, str(number)
        self.acknowledged.add((partition, self.producer.write(TOPIC, partition, key), key))

    def commit(self, number: int) -> None:
        group, offset = BUSY_GROUPS[number % len(BUSY_GROUPS)], len(self.acknowledged) // PARTITIONS
        self.committer.commit(group, TOPIC, offset, 1)
        self.committed[group] = offset

    def check(self) -> None:
        brokers = self.cluster.bootstrap
        ends = {partition: offset + 1 for partition, offset, _ in sorted(self.acknowledged)}
        stored = {(each.partition, each.offset, each.key) for each in scan(brokers, TOPIC, ends)}
        if lost := self.acknowledged - stored:
            raise Failed(f"{len(lost)} acknowledged records are lost, such as {min(lost)}")
        for group in BUSY_GROUPS[::20]:
            if (found := committed_offsets(brokers, group, TOPIC, 1)) != {0: self.committed[group]}:
                raise Failed(f"{group} has committed {self.committed[group]}, but has {found}")
        self.cluster.check_logs()

    def report(self) -> dict[str, object]:
        return {"history": self.scale, **self.costs, **self.rows, "problems": self.problems}

    def verdict(self) -> str:
        return f"no write or commit waited for more than {WAIT_MS_MAX} ms"


def metric(node: Node, name: str) -> float:
    if not (found := re.search(rf"^{name} (\S+)$", node.page("/metrics") or "", re.MULTILINE)):
        raise Failed(f"node {node.number} doesn't report {name}")
    return float(found[1])


def thread_seconds(node: Node) -> dict[str, float]:
    """The processor time of a node's running threads, by their name."""
    seconds: dict[str, float] = {}
    for task in Path(f"/proc/{node.pid}/task").iterdir():
        try:
            name, times = ((task / file).read_text().split()[0] for file in ("comm", "schedstat"))
        except OSError:
            continue  # the thread has ended
        seconds[name] = seconds.get(name, 0) + int(times) / 1e9
    return seconds
