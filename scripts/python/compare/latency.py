"""Measures how long this build's writes take, and with --before those of another build in turns.

    scripts/compare latency                       three nodes that are 20 ms apart
    scripts/compare latency --loads fan-out --before /tmp/tidelog-before
    scripts/with-volume scripts/compare latency --loads new-node,aged-node

Each build gets fresh nodes in each round. Both get their load from this build's tool.
"""

import argparse
import os
import signal
import tempfile
import threading
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from compare.brokers import PARTITIONS, Cluster, await_brokers, tidelog_cluster
from compare.clusters import create_topics
from compare.distant_links import DistantLinks, distant_links
from compare.loads import LARGE, Flags, all_loads
from compare.main import ENDING, end, rotated, say
from compare.rounds import ROUNDS_MIN
from compare.runs import bench
from compare.shapes import HISTORY, SHAPES
from compare.tables import Report, figures, ratio, table, with_range

SMALL: Flags = ["--batch-records", 1]
SPREAD: Flags = ["--concurrency", 12, "--inflight", 50]


class LatencyLoad(NamedTuple):
    title: str
    flags: Flags
    partitions: int
    # Whether it runs on three distant nodes, and is timed in round trips. Otherwise on one, in ms.
    is_distant: bool = True
    warmup_seconds: float = 2
    seconds: int = 5
    # Consumers that read another topic's history at the same time.
    neighbours: Flags | None = None


def on_one_node(title: str, warmup_seconds: float) -> LatencyLoad:
    paced = all_loads()["paced100"]
    return LatencyLoad(f"30 MB/s to 100 partitions, {title}", paced.flags, paced.partitions,
                       is_distant=False, warmup_seconds=warmup_seconds, seconds=12)


LOADS = {
    "one": LatencyLoad("one request at a time", [*SMALL, "--inflight", 1], 1),
    "five": LatencyLoad("five batches of 16 KB in flight", [*LARGE, "--inflight", 5], 1),
    "small": LatencyLoad("1,000 small records a second", [*SMALL, *SPREAD, "--rate", 1000], 12),
    "steady": LatencyLoad("10 MB/s to 12 partitions", [*LARGE, *SPREAD, "--rate", 600], 12),
    "new-node": on_one_node("on a new node", 1.5),
    # By then, the WAL has its size and reuses its files.
    "aged-node": on_one_node("after 25 s", 25),
    "fan-out": LatencyLoad(SHAPES["fan-out"].title, SHAPES["fan-out"].flags, PARTITIONS,
                           is_distant=False, neighbours=SHAPES["fan-out"].neighbours),
}


def main() -> None:
    arguments = parse_arguments()
    for ending in ENDING:
        signal.signal(ending, end)
    builds = {"this build": arguments.tidelog}
    if arguments.before:
        builds["before"] = arguments.before
    head = ["load", "figure", *builds, *(["ratio"] if arguments.before else [])]
    with distant_links(arguments.one_way_ms) as links:
        round_trip_ms = links.round_trip_ms()
        print(f"Medians and ranges of {arguments.rounds} rounds. A round trip between distant nodes "
              f"takes {round_trip_ms:.1f} ms.\n\n"
              f"{table([head, ['---'] * 2 + ['--:'] * (len(head) - 2)])}", end="", flush=True)
        for name in arguments.loads:
            load = LOADS[name]
            found: dict[str, list[Report]] = defaultdict(list)
            for number in range(arguments.rounds):
                for build in rotated([*builds], number):
                    say(f"{name}, round {number + 1}, {build}")
                    with fresh_nodes(arguments, builds[build], load, links) as cluster:
                        found[build].append(measure(arguments, cluster, load))
            by_build = [found[build] for build in builds]
            print(table(rows(load, by_build, round_trip_ms)), end="", flush=True)


@contextmanager
def fresh_nodes(arguments: argparse.Namespace, program: Path, load: LatencyLoad,
                links: DistantLinks) -> Iterator[Cluster]:
    os.sync()  # what the last run has deleted is not to slow this one down
    build = argparse.Namespace(tidelog=program)
    with (tempfile.TemporaryDirectory(dir=arguments.dir) as home,
          tidelog_cluster(build, Path(home), 3 if load.is_distant else 1,
                          proxy=links.proxy) as cluster):
        try:
            await_brokers(cluster)
            yield cluster
        finally:
            cluster.send(signal.SIGKILL)  # a shutdown would spill files that are removed


def measure(arguments: argparse.Namespace, cluster: Cluster, load: LatencyLoad) -> Report:
    """The load tool's percentiles of the writes, in ms."""
    node, topic = cluster.nodes[0], create_topics(cluster, load.partitions, {}).name
    with ExitStack() as stack:
        if load.neighbours:
            stack.enter_context(lagging_consumers(arguments, cluster, load))
        timed = ["--warmup", load.warmup_seconds, "--duration", load.seconds]
        report = checked(bench(arguments, node, topic, [*load.flags, *timed]))
    return dict(report["runs"][0]["operations"]["produce"]["latency_ms"])


@contextmanager
def lagging_consumers(arguments: argparse.Namespace, cluster: Cluster,
                      load: LatencyLoad) -> Iterator[None]:
    """Writes a history, and reads it again and again until the block's end."""
    node, history = cluster.nodes[0], create_topics(cluster, PARTITIONS, {}).name
    checked(bench(arguments, node, history, HISTORY))
    flags: Flags = [*(load.neighbours or []), "--warmup", 0, "--duration"]
    # Only reads bring the history into the page cache.
    checked(bench(arguments, node, history, [*flags, load.seconds]))
    ended = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(bench, arguments, node, history, [*flags, "10m"], ended=ended)
        try:
            yield
        finally:
            ended.set()
    checked(reading.result())


def checked(report: Report) -> Report:
    if errors := figures(report)["errors"]:
        raise SystemExit(f"a load has failed: {', '.join(errors)[:500]}")
    return report


def rows(load: LatencyLoad, by_build: list[list[Report]], round_trip_ms: float) -> list[list[str]]:
    unit, unit_ms = ("round trips", round_trip_ms) if load.is_distant else ("ms", 1)
    lines = []
    for key, title in [("p50", "median"), ("p99", "p99")]:
        values = [[latency[key] / unit_ms for latency in rounds] for rounds in by_build]
        cells = [with_range(each) for each in values]
        if len(values) == 2:
            cells.append(ratio(*values))
        lines.append([load.title, f"{title}, {unit}", *cells])
    return lines


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/compare latency", description=__doc__,
        epilog="loads:\n" + "\n".join(f"  {name:11}{each.title}" for name, each in LOADS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--loads", type=lambda text: text.split(","),
                        default=[name for name, load in LOADS.items() if load.is_distant],
                        help="separated by commas (default: those on distant nodes)")
    parser.add_argument("--before", type=Path, metavar="PROGRAM",
                        help="a release build to compare with")
    parser.add_argument("--one-way-ms", type=float, default=10,
                        help="the delay between distant nodes (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=ROUNDS_MIN)
    parser.add_argument("--dir", type=Path, default=os.environ.get("VOLUME", tempfile.gettempdir()),
                        help="where data directories go (default: the simulated volume, if any)")
    parser.add_argument("--tidelog", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if not set(arguments.loads) <= set(LOADS):
        parser.error(f"--loads: expected some of {', '.join(LOADS)}")
    if arguments.rounds < 1 or arguments.one_way_ms < 0:
        parser.error("--rounds must be at least 1, --one-way-ms at least 0")
    if arguments.before and not os.access(arguments.before, os.X_OK):
        parser.error(f"--before {arguments.before}: there is no such program")
    if not arguments.dir.is_dir():
        parser.error(f"--dir {arguments.dir}: there is no such directory")
    return arguments


if __name__ == "__main__":
    main()
