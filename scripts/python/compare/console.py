"""Measures the web console on three nodes: the time of each page, and its cost to producers."""

import argparse
import json
import os
import statistics
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

PAGES = [
    "",
    "topics",
    "topics/t-0",
    "topics/t-0/records",
    "groups",
    "groups/g-0",
    "cluster",
    "cluster/clients",
    "cluster/transactions",
    "cluster/access",
]
# The shortest time between two refreshes of an open page.
TURN_SECONDS = 2.5
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


@dataclass
class Cluster:
    tidelog: str
    brokers: str
    console: str

    def command(self, line: str) -> list[str]:
        return [self.tidelog, *line.split(), "-b", self.brokers]

    def run(self, line: str) -> bytes:
        return subprocess.run(self.command(line), check=True, stdout=subprocess.PIPE).stdout

    def page_ms(self, page: str) -> float:
        start = time.monotonic()
        with OPENER.open(self.console + page) as response:
            response.read()
        return 1000 * (time.monotonic() - start)

    def written(self) -> tuple[float, int]:
        """Returns the time, and the number of records that the load has written."""
        [topic] = json.loads(self.run("topic describe load -o json"))
        return time.monotonic(), sum(partition["end"] for partition in topic["partitions"])


@contextmanager
def running(command: list[str]) -> Iterator[Iterator[str]]:
    """Runs a process until the block ends, and yields the lines of its output."""
    environment = {key: value for key, value in os.environ.items() if key != "TIDELOG_BIN"}
    process = subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, env=environment
    )
    try:
        yield iter(process.stdout or [])
    finally:
        process.terminate()
        process.communicate()


@contextmanager
def dev_cluster(tidelog: str, nodes: int, *settings: str) -> Iterator[Cluster]:
    """Runs `tidelog dev` on free ports."""
    flags = [f"--set={setting}" for setting in settings]
    with running([tidelog, "dev", f"--nodes={nodes}", "--port-base=0", *flags]) as banner:
        console, brokers = (
            next(line.split()[1] for line in banner if line.startswith(f"  {label} "))
            for label in ["console", "brokers"]
        )
        yield Cluster(tidelog, brokers, console)


def fill(cluster: Cluster, topics: int, partitions: int, groups: int) -> None:
    cluster.run(
        f"bench --topic t --topics {topics} --partitions {partitions} --keep-topic --quiet "
        "--rate 2000 --batch-records 10 --concurrency 3"
    )
    for group in range(groups):
        cluster.run(f"group reset g-{group} --create -t t-{group % topics} --to start --yes")
    # Once transactions are in use, the overview checks every partition for a blocking one.
    cluster.run("bench --mode transactions --duration 1s --quiet")


def rate_of_turn(cluster: Cluster, viewer: str) -> float:
    """Returns the load's records per second during one turn with this page open."""
    start, records_before = cluster.written()
    if viewer == "tail":
        with OPENER.open(f"{cluster.console}topics/load/records?tail=1&format=events") as events:
            while time.monotonic() < start + TURN_SECONDS:
                if not events.read1(1 << 20):
                    raise SystemExit("The tail has ended early.")
    elif viewer == "overview":
        cluster.page_ms("")
    time.sleep(max(0, start + TURN_SECONDS - time.monotonic()))
    end, records = cluster.written()
    return (records - records_before) / (end - start)


def print_cost(cluster: Cluster, rounds: int) -> None:
    cluster.run("topic create load -p 6")
    rates: dict[str, list[float]] = {"nothing": [], "overview": [], "tail": []}
    # Single records keep the processors busy, for which the console competes, and not the disk.
    load = "bench --topic load --concurrency 32 --batch-records 1 --duration 24h --quiet"
    with running(cluster.command(load)):
        rate_of_turn(cluster, "nothing")  # The warm-up.
        for number in range(rounds):
            for viewer in sorted(rates, reverse=number % 2 == 1):
                rates[viewer].append(rate_of_turn(cluster, viewer))
    print("\nproducers' rate, as a ratio to that without a console: median (quartiles)")
    for viewer in ["overview", "tail"]:
        ratios = [rate / base for rate, base in zip(rates[viewer], rates["nothing"], strict=True)]
        low, median, high = statistics.quantiles(ratios)
        print(f"{viewer:32} {median:.3f} ({low:.3f}-{high:.3f})")


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/compare console", description=__doc__)
    parser.add_argument("--tidelog", required=True, help=argparse.SUPPRESS)
    parser.add_argument("--topics", type=int, default=1000, help="at least 2")
    parser.add_argument("--partitions", type=int, default=10, help="of each topic")
    parser.add_argument("--groups", type=int, default=1000, help="each has offsets in one topic")
    parser.add_argument("--rounds", type=int, default=24, help="at least 2")
    args = parser.parse_args()
    if min(args.topics, args.rounds) < 2 or min(args.partitions, args.groups) < 1:
        parser.error("expected at least 2 topics, 2 rounds, 1 partition and 1 group")
    # The write-ahead log has the sizes of `serve`, because the load is measured.
    settings = [f"wal.file.bytes={64 << 20}", f"wal.max.bytes={2 << 30}"]
    with dev_cluster(args.tidelog, 3, *settings) as cluster:
        fill(cluster, args.topics, args.partitions, args.groups)
        print("milliseconds for a page: median (range)")
        for page in PAGES:
            times = [cluster.page_ms(page) for _ in range(args.rounds)]
            spread = f"({min(times):.0f}-{max(times):.0f})"
            print(f"/console/{page:23} {statistics.median(times):.0f} {spread}", flush=True)
        print_cost(cluster, args.rounds)


if __name__ == "__main__":
    main()
