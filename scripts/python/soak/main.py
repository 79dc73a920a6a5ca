"""Runs three nodes under mixed load, kills one every few minutes, and checks what they keep.

    scripts/soak --duration 45m
    scripts/soak --operations --duration 15m
    scripts/soak --aged

Stock clients produce, consume in groups, and run transactions, while retention and compaction
delete records. The run fails on a lost, duplicated, reordered or aborted record, on a wrong value
of a compacted key or a wrong group offset, and if memory, descriptors or disk keep growing.
With --operations, an operator moves, restores and mirrors the topics instead, under a light load.
With --aged, it times writes and commits during routine procedures on nodes with a long history.
docs/internals/soak.md has the details.
"""

import argparse
import json
import os
import random
import re
import resource
import shutil
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from harness.checks import Failed, Trend
from harness.cluster import NODES, Cluster, Node, Usage, show_log_ends
from harness.run import Run

try:
    from harness.loads import TIMEOUT_SECONDS, Loads
    from soak.aged import AgedCluster
    from soak.operations import ACTIONS, Operations
except ImportError:
    sys.exit("This script needs confluent-kafka: run scripts/soak, or pip install confluent-kafka")

# After this fraction of the run, one node is no longer killed: a restart would hide its leaks.
SPARED_FROM = 0.25
DOWN_SECONDS_MAX = 10
# The number of samples, whatever the duration.
SAMPLES = 120
# A run needs this many retention periods to fill its logs before the trends are measured.
RETENTIONS_MIN = 5
# For each field of Usage: its name, the growth that counts as noise, and whether a kill resets it.
RESOURCES = {
    "resident_mb": ("memory, MiB", 8, True),
    "uncached_descriptors": ("descriptors without cached segments", 16, True),
    "wal_mb": ("write-ahead log, MiB", 64, False),
    "data_mb": ("other files, MiB", 16, False),
}
# A full run in which one of these counts is 0 has not tested what it should.
REQUIRED_COUNTS = ["transactions_committed", "transactions_aborted", "offsets_checked",
                   "removed_by_compaction", "deleted_from_first_partition"]


def main() -> int:
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    home = Path(tempfile.mkdtemp(prefix="tidelog-soak-", dir=arguments.dir))
    print(f"seed {arguments.seed}; the nodes' data and logs are in {home}", flush=True)
    soak = (AgedCluster(arguments, home) if arguments.aged
            else Operations(arguments, home) if arguments.operations else Soak(arguments, home))
    try:
        soak.guard(soak.run)
    except KeyboardInterrupt:
        soak.fail("interrupted")
    finally:
        soak.end()
    print(json.dumps(soak.report(), indent=2))
    if soak.problems:
        show_log_ends(home)
        print(f"FAILED: {'; '.join(soak.problems)}\nThe nodes' data and logs are kept in {home}")
        return 1
    shutil.rmtree(home)
    print(f"PASSED: {soak.verdict()}")
    return 0


class Soak(Run):
    """One run: the cluster, the threads that load and kill it, and the samples."""

    def __init__(self, arguments: argparse.Namespace, home: Path) -> None:
        super().__init__()
        self.arguments = arguments
        self.is_full_run = arguments.duration >= RETENTIONS_MIN * arguments.retention
        settings = [*node_settings(arguments.retention), *arguments.set]
        self.cluster = Cluster(arguments.binary, home, settings)
        self.loads = Loads(self.cluster.bootstrap, arguments.partitions, arguments.rate,
                           arguments.retention)
        self.kill_schedule = random.Random(arguments.seed)
        self.spared = self.kill_schedule.choice(self.cluster.nodes)
        self.samples: dict[int, list[tuple[float, Usage]]] = {number: [] for number in NODES}
        # For each kill, the seconds from the restart until the node had caught up.
        self.restarts: list[float] = []

    def run(self) -> None:
        self.cluster.start()
        self.loads.create_topics()
        self.started = time.monotonic()
        producers = self.spawn([*self.loads.producers(self.arguments.binary), self.kill_nodes])
        consumers = self.spawn(self.loads.consumers())
        self.monitor()
        self.loads.stop_producing.set()
        self.wait_until("the producers end", lambda: not any(t.is_alive() for t in producers))
        self.wait_until("the groups read every acknowledged record",
                        lambda: not any(ledger.unread() for ledger in self.loads.ledgers))
        self.loads.stop_consuming.set()
        self.wait_until("the consumers end", lambda: not any(t.is_alive() for t in consumers))
        if not self.problems:
            self.judge()

    def end(self) -> None:
        """Kills all processes. The errors that this causes in the loads are no problems."""
        super().end()
        self.loads.stop_producing.set()
        self.loads.stop_consuming.set()
        self.cluster.kill()
        if self.loads.verifier:
            self.loads.verifier.kill()

    def kill_nodes(self) -> None:
        schedule, stop = self.kill_schedule, self.loads.stop_producing
        while not stop.wait(schedule.uniform(0.5, 1.5) * self.arguments.kill_every):
            is_sparing = self.progress() >= SPARED_FROM
            node = schedule.choice([node for node in self.cluster.nodes
                                    if not (is_sparing and node is self.spared)])
            down = schedule.uniform(0, min(DOWN_SECONDS_MAX, self.arguments.kill_every / 4))
            node.check_process()
            node.kill()
            stop.wait(down)
            self.restarts.append(self.restart(node))
            self.say(f"kill {len(self.restarts)}: node {node.number} was down for {down:.1f} s, "
                     f"and caught up {self.restarts[-1]:.1f} s later")

    def restart(self, node: Node) -> float:
        started = time.monotonic()
        with self.lock:
            if not self.has_ended:
                node.start()
        node.wait_until_ready()
        return round(time.monotonic() - started, 2)

    def monitor(self) -> None:
        """Samples the nodes until the time is up or a check fails, and prints once a minute."""
        sample_at, print_at = 0.0, 60.0
        while self.progress() < 1 and not self.problems:
            for node in self.cluster.nodes:
                node.check_process()
            if self.progress() >= sample_at:
                sample_at += max(1 / SAMPLES, 5 / self.arguments.duration)
                for node in self.cluster.nodes:
                    if usage := node.usage():
                        self.samples[node.number].append((self.progress(), usage))
            if time.monotonic() - self.started >= print_at:
                print_at += 60
                self.print_usage()
            time.sleep(0.2)

    def print_usage(self) -> None:
        parts = []
        for node in self.cluster.nodes:
            usage = node.usage()
            parts.append(f"node {node.number}: " + (
                f"{usage.resident_mb} MiB, {usage.descriptors} descriptors, "
                f"{usage.disk_mb} MiB on disk" if usage else "down"))
        acknowledged, consumed = self.totals()
        self.say(f"{'; '.join(parts)}; {acknowledged} acknowledged, {consumed} consumed; "
                 f"this script: {resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10} MiB")

    def wait_until(self, what: str, holds: Callable[[], bool]) -> None:
        deadline = time.monotonic() + 2 * TIMEOUT_SECONDS
        while not self.problems and not holds():
            if time.monotonic() > deadline:
                raise Failed(f"not within {2 * TIMEOUT_SECONDS} s: {what}")
            time.sleep(0.1)

    def judge(self) -> None:
        """Checks what can only be checked at the end."""
        self.loads.count_deleted()
        for node in self.cluster.nodes:
            self.guard(node.check_process)
            self.guard(node.check_log)
        for ledger in self.loads.ledgers:
            if ledger.consumed != ledger.acknowledged:
                self.fail(f"{ledger.topic}: the group read records that were never acknowledged")
        if self.is_full_run:
            self.judge_full_run()

    def judge_full_run(self) -> None:
        for count in REQUIRED_COUNTS:
            if not self.loads.counts[count]:
                self.fail(f"{count} is 0")
        for field, (name, slack, is_reset) in RESOURCES.items():
            for node in [self.spared] if is_reset else self.cluster.nodes:
                samples = [(at, getattr(usage, field)) for at, usage in self.samples[node.number]]
                trend = Trend.of(samples, slack)
                text = (f"node {node.number}, {name}: from {trend.early:.0f} to {trend.late:.0f} "
                        f"(limit {trend.limit:.0f})")
                if trend.is_flat:
                    self.say(f"flat: {text}")
                else:
                    self.fail(f"not flat: {text}")

    def report(self) -> dict[str, object]:
        usages = [usage for samples in self.samples.values() for _, usage in samples]
        acknowledged, consumed = self.totals()
        own, children = map(resource.getrusage, [resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN])
        busy = sum(each.ru_utime + each.ru_stime for each in (own, children))
        return {
            "kills": len(self.restarts), "acknowledged": acknowledged, "consumed": consumed,
            "topics_come_and_gone": 0, **self.loads.counts,
            **{field: spread([getattr(usage, field) for usage in usages])
               for field in ["resident_mb", "descriptors", "disk_mb"]},
            "seconds_to_serve": spread(self.restarts),
            "cores_used": round(busy / (time.monotonic() - self.started), 2),
            "script_peak_resident_mb": own.ru_maxrss >> 10,
            "problems": self.problems,
        }

    def verdict(self) -> str:
        trends = "memory, descriptors and disk are flat" if self.is_full_run else (
            "memory, descriptors and disk were not judged: "
            f"that takes {RETENTIONS_MIN} x --retention")
        return f"all records and offsets are right after {len(self.restarts)} kills; {trends}"

    def totals(self) -> tuple[int, int]:
        ledgers = self.loads.ledgers
        return (sum(sum(ledger.acknowledged) for ledger in ledgers),
                sum(sum(ledger.consumed) for ledger in ledgers))

    def progress(self) -> float:
        return float((time.monotonic() - self.started) / self.arguments.duration)


def node_settings(retention: float) -> list[str]:
    """Limits that a run reaches within minutes, so that what still grows afterwards is a leak."""
    period = int(retention * 1000)
    return [f"{key}={value}" for key, value in {
        "node.memory.bytes": 512 << 20,
        "wal.max.bytes": 256 << 20,
        "log.retention.ms": period,
        "log.roll.ms": period // 2,
        "log.roll.jitter.ms": period // 8,
        "log.retention.check.interval.ms": period // 10,
        "log.segment.delete.delay.ms": period // 10,
        "log.cleaner.backoff.ms": period // 10,
        "log.cleaner.delete.retention.ms": period,
        "transactional.id.expiration.ms": 5 * TIMEOUT_SECONDS * 1000,
        "transaction.remove.expired.transaction.cleanup.interval.ms": period,
        "raft.snapshot.entries": 200,
        "raft.log.tail.entries": 200,
        "raft.entries.memory.max": 200,
    }.items()]


def spread(values: Sequence[float]) -> dict[str, float] | None:
    if not values:
        return None
    return {"least": min(values), "median": statistics.median_high(values), "most": max(values)}


def parse_duration(text: str) -> float:
    """Parses `90`, `90s`, `45m`, `1h30m` or `2d` into seconds."""
    part = r"(\d+(?:\.\d+)?)([smhd]|$)"
    units = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}
    seconds = sum(float(number) * units[unit] for number, unit in re.findall(part, text))
    if not re.fullmatch(f"(?:{part})+", text) or not seconds:
        raise argparse.ArgumentTypeError(f"{text!r}: expected a duration such as 90s, 45m or 24h")
    return seconds


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/soak", description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--duration", "--seconds", type=parse_duration, default="1h", help="default: 1h")
    add("--kill-every", "--kill-seconds", type=parse_duration, default="3m", metavar="DURATION",
        help="the mean time between two kills; default: 3m")
    add("--retention", type=parse_duration, default="2m", metavar="DURATION",
        help="how long the topics keep records; default: 2m")
    add("--partitions", type=int, default=1000, help="of all topics together; default: 1000")
    add("--rate", type=float, default=1000, help="numbered records of 1 KB a second; default: 1000")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of all nodes")
    add("--binary", required=True, help="the tidelog to run; scripts/soak builds one by default")
    add("--dir", help="where the data goes; default: the system's temporary directory")
    add("--seed", type=int, default=random.randrange(1 << 32),
        help="decides the kills, or the actions")
    add = parser.add_argument_group("operations").add_argument
    add("--operations", action="store_true", help="runs an operator's actions, not the mixed load")
    add("--actions", type=lambda text: text.split(","), default=[], metavar="NAME,..",
        help=f"runs just these, whatever the duration: {', '.join(ACTIONS)}")
    add("--upgrade-from", metavar="BINARY", help="begins with this release, and upgrades its nodes")
    add = parser.add_argument_group("an aged cluster").add_argument
    add("--aged", action="store_true", help="times routine procedures, and ignores the duration")
    add("--history", type=float, default=1, metavar="FACTOR",
        help="scales 50,000 segments, 1 GB of offsets, 5,000 groups and 2 million keys; default: 1")
    add("--tools", type=Path, default="target/tools", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    for is_valid, error in [
        (arguments.partitions >= 10, "--partitions: expected at least 10"),
        (0.01 <= arguments.history <= 10, "--history: expected a factor from 0.01 to 10"),
        (not (arguments.aged and arguments.operations), "choose --aged or --operations"),
        (arguments.rate > 0, "--rate: expected a positive number"),
        (arguments.retention >= 30, "--retention: expected at least 30s, to outlast a failover"),
        (shutil.which(arguments.binary), f"--binary: {arguments.binary} is not a program"),
        (os.path.isdir(arguments.dir or "."), f"--dir: {arguments.dir} is not a directory"),
        (arguments.operations or not (arguments.actions or arguments.upgrade_from),
         "--actions and --upgrade-from need --operations"),
        (set(arguments.actions) <= ACTIONS.keys(), f"--actions: expected {', '.join(ACTIONS)}"),
        (shutil.which(arguments.upgrade_from or arguments.binary),
         f"--upgrade-from: {arguments.upgrade_from} is not a program"),
    ]:
        if not is_valid:
            parser.error(error)
    return arguments


if __name__ == "__main__":
    status = main()
    sys.stdout.flush()
    # After a failure, librdkafka's clients would wait for the killed nodes before they close.
    os._exit(status)
