"""Measures what backups cost the producers of three nodes, and how long their pause is.

The store is a small S3 server in this process, so it shares the processors with the nodes.
"""

import argparse
import os
import re
import signal
import tempfile
import urllib.request
from pathlib import Path

from compare.brokers import Cluster, create_topic
from compare.disk import MB
from compare.loads import FLAT_OUT, LARGE, RECORD_BYTES, Flags
from compare.main import ENDING, check_disk, end, say
from compare.runs import bench
from compare.setup import conditions
from compare.tables import Report
from compare.tiering import BATCH_BYTES, TOPIC, cell, checked, fresh_cluster

NODES = 3
PARTITIONS = 6


def main() -> None:
    arguments = parse_arguments()
    for number in ENDING:
        signal.signal(number, end)
    os.environ["NO_PROXY"] = "127.0.0.1"
    check_disk(arguments.dir, False, 10**9 * arguments.duration)
    print(f"Measured {conditions(arguments)}. A point is taken every {arguments.interval} s.\n")
    print("| median (range) | backups off | on | ratio |\n|---|--:|--:|--:|")
    paced: Flags = ["--rate", round(arguments.rate * MB / BATCH_BYTES)]
    print_rows(arguments, f"steady {arguments.rate} MB/s", paced)
    print_rows(arguments, "at full speed", [])


def print_rows(arguments: argparse.Namespace, title: str, flags: Flags) -> None:
    runs: dict[bool, list[Report]] = {False: [], True: []}
    for number in range(arguments.rounds):
        for is_on in sorted(runs, reverse=number % 2 == 1):
            runs[is_on].append(measure(arguments, is_on, flags))
        say(f"{title}, round {number + 1}: {runs[False][-1]['mb']:.0f} MB/s without backups, "
            f"{runs[True][-1]['mb']:.0f} MB/s with them")
    for name, unit in [("mb", "MB/s"), ("p50", "p50, ms"), ("p99", "p99, ms")]:
        off, on = ([run[name] for run in runs[it]] for it in [False, True])
        ratios = [one / other for one, other in zip(on, off, strict=True)]
        print(f"| {title}: {unit} | {cell(off)} | {cell(on)} | {cell(ratios)} |")
    for name, text in [("pause_ms", "mean pause, ms"), ("share", "share uploaded at the end")]:
        print(f"| {title}: {text} | | {cell([run[name] for run in runs[True]])} | |", flush=True)


def measure(arguments: argparse.Namespace, is_on: bool, flags: Flags) -> Report:
    settings = [f"backup.enable={str(is_on).lower()}", f"backup.interval.ms={arguments.interval}000"]
    with fresh_cluster(arguments, NODES, False, *settings) as (cluster, store, disk):
        node = cluster.nodes[0]
        create_topic(node, TOPIC, {}, PARTITIONS, NODES)
        timing: Flags = ["--warmup", 2, "--duration", arguments.duration]
        report = bench(arguments, node, TOPIC, [*LARGE, *FLAT_OUT, *flags, *timing], disk)
        measured = checked(report)
        written_bytes = report["runs"][0]["acknowledged_records"] * RECORD_BYTES
        seconds, count = (total(cluster, f"tidelog_backup_pause_seconds_{part}")
                          for part in ["sum", "count"])
        return {**measured, "share": store.written_bytes / written_bytes,
                "pause_ms": 1000 * seconds / max(count, 1)}


def total(cluster: Cluster, series: str) -> float:
    """Returns the sum of a series over all nodes."""
    pages = ""
    for node in cluster.nodes:
        with urllib.request.urlopen(node.metrics, timeout=30) as response:
            pages += response.read().decode()
    return sum(float(value) for value in re.findall(rf"^{series} (.+)$", pages, re.MULTILINE))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/compare backup", description=__doc__)
    parser.add_argument("--tidelog", type=Path, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--dir", type=Path, default=tempfile.gettempdir(),
                        help="where data directories go: on the disk that is to be measured")
    parser.add_argument("--rounds", type=int, default=3, help="of each load (default: 3)")
    parser.add_argument("--duration", type=int, default=15, help="seconds of a run (default: 15)")
    parser.add_argument("--interval", type=int, default=5,
                        help="seconds between two restore points (default: 5)")
    parser.add_argument("--rate", type=int, default=20, help="the steady MB/s (default: 20)")
    parser.set_defaults(get_ms=20)
    arguments = parser.parse_args()
    if not arguments.dir.is_dir():
        parser.error(f"--dir {arguments.dir}: there is no such directory")
    if min(arguments.rounds, arguments.duration, arguments.interval) < 1 or arguments.rate < 2:
        parser.error("--rounds, --duration and --interval must be at least 1, --rate at least 2")
    return arguments


if __name__ == "__main__":
    main()
