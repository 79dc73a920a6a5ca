"""Measures tiered storage: what uploads cost producers, remote reads, and adding a replica.

The store is a small S3 server in this process, so it shares the processors with the nodes.
"""

import argparse
import json
import os
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from compare.brokers import Cluster, await_brokers, create_topic, tidelog_cluster
from compare.disk import MB, Disk
from compare.loads import FLAT_OUT, LARGE, RECORD_BYTES, Flags
from compare.main import ENDING, check_disk, end, say
from compare.runs import bench
from compare.setup import conditions, output
from compare.tables import Report, figures
from harness.s3 import Store, running_store

TOPIC = "measured"
BATCH_BYTES = 16 * RECORD_BYTES
PARTITIONS = 4
# The share of a partition that local retention keeps.
LOCAL_SHARE = 0.05
SECONDS_MAX = 600


def main() -> None:
    arguments = parse_arguments()
    for number in ENDING:
        signal.signal(number, end)
    os.environ["NO_PROXY"] = "127.0.0.1"
    # The leader and the new replica of the untiered partition, and room for the WALs.
    check_disk(arguments.dir, False, int(2.2e9 * arguments.gigabytes) + 2 * 10**9)
    print(f"Measured {conditions(arguments)}. Each GET takes {arguments.get_ms} ms.\n")
    print("| producers, median (range) | untiered | tiered | ratio |\n|---|--:|--:|--:|")
    paced: Flags = ["--rate", round(arguments.rate * MB / BATCH_BYTES)]
    print_producers(arguments, f"steady {arguments.rate} MB/s", paced)
    print_producers(arguments, "at full speed", [])
    untiered, tiered = (measure_partition(arguments, is_tiered) for is_tiered in [False, True])
    print(f"\n| one partition of {arguments.gigabytes} GB | untiered | tiered |\n|---|--:|--:|")
    print(f"| one consumer from the start, MB/s | {untiered['mb']:.0f} | {tiered['mb']:.0f} |")
    print(f"| of that, from the store | | {tiered['remote_share']:.0%} |")
    print(f"| a new replica is in sync, s | {untiered['seconds']:.1f} | {tiered['seconds']:.1f} |")


@contextmanager
def fresh_cluster(arguments: argparse.Namespace, nodes: int, keeps_chunks: bool,
                  *settings: str) -> Iterator[tuple[Cluster, Store, Disk]]:
    with tempfile.TemporaryDirectory(prefix="compare-", dir=arguments.dir) as name:
        home = Path(name)
        disk = Disk(home)
        disk.settle()
        with (running_store(home, arguments.get_ms / 1000, keeps_chunks) as store,
              tidelog_cluster(arguments, home, nodes, *store.settings(), *settings,
                              "log.retention.check.interval.ms=1000") as cluster):
            await_brokers(cluster)
            yield cluster, store, disk
            cluster.send(signal.SIGKILL)  # a shutdown would write files that are removed at once


def print_producers(arguments: argparse.Namespace, title: str, flags: Flags) -> None:
    runs: dict[bool, list[Report]] = {False: [], True: []}
    for number in range(arguments.rounds):
        for is_tiered in sorted(runs, reverse=number % 2 == 1):
            runs[is_tiered].append(measure_producers(arguments, is_tiered, flags))
        say(f"{title}, round {number + 1}: {runs[False][-1]['mb']:.0f} MB/s untiered, "
            f"{runs[True][-1]['mb']:.0f} MB/s tiered")
    for name, unit in [("mb", "MB/s"), ("p50", "p50, ms"), ("p99", "p99, ms")]:
        untiered, tiered = ([run[name] for run in runs[it]] for it in [False, True])
        ratios = [one / other for one, other in zip(tiered, untiered, strict=True)]
        print(f"| {title}: {unit} | {cell(untiered)} | {cell(tiered)} | {cell(ratios)} |")
    shares = [run["uploaded_share"] for run in runs[True]]
    print(f"| {title}: share uploaded at the end | | {cell(shares)} | |", flush=True)


def measure_producers(arguments: argparse.Namespace, is_tiered: bool, flags: Flags) -> Report:
    with fresh_cluster(arguments, 1, keeps_chunks=False) as (cluster, store, disk):
        node, seconds = cluster.nodes[0], arguments.duration
        create_topic(node, TOPIC, {"remote.storage.enable": str(is_tiered).lower()}, PARTITIONS, 1)
        timing: Flags = ["--warmup", seconds / 4, "--duration", seconds]
        report = bench(arguments, node, TOPIC, [*LARGE, *FLAT_OUT, *flags, *timing], disk)
        measured = checked(report)
        written_bytes = report["runs"][0]["acknowledged_records"] * RECORD_BYTES
        return {**measured, "uploaded_share": store.written_bytes / written_bytes}


def measure_partition(arguments: argparse.Namespace, is_tiered: bool) -> Report:
    """Fills a partition with one replica, reads it, and adds a second replica."""
    size = int(arguments.gigabytes * 10**9)
    local_bytes = int(size * LOCAL_SHARE)
    settings = {"segment.bytes": str(max(local_bytes // 4, 1 << 20))}
    if is_tiered:
        settings |= {"remote.storage.enable": "true", "local.retention.bytes": str(local_bytes),
                     "file.delete.delay.ms": "0"}
    with fresh_cluster(arguments, 3, keeps_chunks=True) as (cluster, store, disk):
        node = cluster.nodes[0]
        create_topic(node, TOPIC, settings, 1, 1)
        # The load tool sends all scheduled requests, however long the broker takes for them.
        history: Flags = ["--rate", size // BATCH_BYTES, "--warmup", "0s", "--duration", "1s"]
        checked(bench(arguments, node, TOPIC, [*LARGE, *FLAT_OUT, *history]))
        if is_tiered:
            await_local_deletion(cluster, size - 2 * local_bytes)
        disk.settle()
        reading: Flags = ["--mode", "consume", "--duration", arguments.duration]
        report = bench(arguments, node, TOPIC, reading)
        read = figures(report)
        if not read["rate"]:
            sys.exit(f"the consumer failed: {', '.join(read['errors'])}")
        remote_share = store.read_bytes / report["runs"][0]["operations"]["fetch"]["bytes"]
        seconds = add_replica(arguments, node.address)
        return {"mb": read["mb"], "remote_share": min(remote_share, 1), "seconds": seconds}


def await_local_deletion(cluster: Cluster, deleted_bytes: int) -> None:
    """Waits until the partition's first segment begins after so many bytes."""
    deadline = time.monotonic() + SECONDS_MAX
    while True:
        offsets = [int(segment.stem) for segment in cluster.home.glob("node*/topics/*/0/*.log")]
        if offsets and min(offsets) * RECORD_BYTES >= deleted_bytes:
            return
        if time.monotonic() > deadline:
            sys.exit(f"the leader has not deleted its uploaded records within {SECONDS_MAX} s")
        time.sleep(0.2)


def add_replica(arguments: argparse.Namespace, address: str) -> float:
    """Returns the seconds until the partition has two in-sync replicas."""
    def topic(*words: str) -> str:
        return output(arguments.tidelog, "topic", *words, "-b", address)

    def in_sync() -> int:
        [described] = json.loads(topic("describe", TOPIC, "-o", "json"))
        return len(described["partitions"][0]["in_sync"])

    started = time.monotonic()
    topic("alter", TOPIC, "--replicas=2", "--no-wait", "--yes")
    while in_sync() < 2:
        if time.monotonic() > started + SECONDS_MAX:
            sys.exit(f"the new replica is not in sync after {SECONDS_MAX} s")
        time.sleep(0.05)
    return time.monotonic() - started


def checked(report: Report) -> Report:
    measured = figures(report)
    if measured["errors"]:
        sys.exit(f"the load failed: {', '.join(measured['errors'])}")
    return measured


def cell(values: list[float]) -> str:
    digits = 0 if statistics.median(values) >= 100 else 2
    low, median, high = (f"{pick(values):.{digits}f}" for pick in (min, statistics.median, max))
    return f"{median} ({low}-{high})"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/compare tiering", description=__doc__)
    parser.add_argument("--tidelog", type=Path, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--dir", type=Path, default=tempfile.gettempdir(),
                        help="where data directories go: on the disk that is to be measured")
    parser.add_argument("--rounds", type=int, default=3, help="of each load (default: 3)")
    parser.add_argument("--duration", type=int, default=8, help="seconds of a run (default: 8)")
    parser.add_argument("--rate", type=int, default=50, help="the steady MB/s (default: 50)")
    parser.add_argument("--gigabytes", type=float, default=5,
                        help="the size of the partition that is read and copied (default: 5)")
    parser.add_argument("--get-ms", type=int, default=50,
                        help="the store's delay for each read (default: 50)")
    arguments = parser.parse_args()
    if not arguments.dir.is_dir():
        parser.error(f"--dir {arguments.dir}: there is no such directory")
    if min(arguments.rounds, arguments.duration) < 1 or arguments.rate < 2:
        parser.error("--rounds and --duration must be at least 1, --rate at least 2")
    if arguments.gigabytes < 0.05 or arguments.get_ms < 0:
        parser.error("--gigabytes must be at least 0.05, --get-ms at least 0")
    return arguments


if __name__ == "__main__":
    main()
