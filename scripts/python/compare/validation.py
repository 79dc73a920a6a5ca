"""Measures what the validation of produced records costs, with batches of 100 records of 100 B."""

import argparse
import json
import statistics
from pathlib import Path
from tempfile import NamedTemporaryFile
from urllib.parse import urljoin

from compare.console import OPENER, Cluster, dev_cluster

CODECS = ["lz4", "snappy", "zstd", "gzip"]
LOAD = "bench --concurrency 32 --partitions 4 --duration 4s --quiet --compression"


def metric(node: Cluster, name: str) -> float:
    lines = OPENER.open(urljoin(node.console, "/metrics")).read().decode().splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))


def measure(tool: str, node: Cluster, codec: str) -> tuple[float, float]:
    """Returns the records per second, and the node's processor time for a record."""
    names = ["process_cpu_seconds_total", "tidelog_produce_records_total"]
    before = [metric(node, name) for name in names]
    with NamedTemporaryFile() as report:
        Cluster(tool, node.brokers, node.console).run(f"{LOAD} {codec} --report {report.name}")
        [run] = json.loads(Path(report.name).read_text())["runs"]
    seconds, records = (metric(node, name) - old for name, old in zip(names, before, strict=True))
    return run["operations"]["produce"]["records"] / run["seconds"], seconds / records


def print_ratios(validating: Cluster, other: Cluster, codec: str, rounds: int) -> None:
    rates, times = [], []
    for number in range(rounds):
        order = [validating, other] if number % 2 else [other, validating]
        results = {node.brokers: measure(validating.tidelog, node, codec) for node in order}
        (rate, time), (other_rate, other_time) = results[validating.brokers], results[other.brokers]
        rates.append(rate / other_rate)
        times.append(time / other_time)
    cells = [f"{statistics.median(it):.2f} ({min(it):.2f} to {max(it):.2f})" for it in (rates, times)]
    print(f"| {codec} | {cells[0]} | {cells[1]} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/compare validation", description=__doc__)
    parser.add_argument("--tidelog", required=True, help=argparse.SUPPRESS)
    parser.add_argument("--before", help="a build without validation, for uncompressed batches")
    parser.add_argument("--rounds", type=int, default=5, help="at least 1")
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error("expected at least 1 round")
    print("| codec | records/s | processor time for a record |\n|---|--:|--:|")
    with dev_cluster(args.tidelog, 1) as validating:
        if args.before:
            with dev_cluster(args.before, 1) as other:
                print_ratios(validating, other, "none", args.rounds)
        with dev_cluster(args.tidelog, 1, "producer.compressed.validation.enable=false") as other:
            for codec in CODECS:
                print_ratios(validating, other, codec, args.rounds)


if __name__ == "__main__":
    main()
