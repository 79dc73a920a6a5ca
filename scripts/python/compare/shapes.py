"""Compares Tidelog with Apache Kafka on the traffic of production clusters.

    scripts/compare shapes                            all shapes on one node
    scripts/compare shapes --shapes lz4-5,fan-out --rounds 5 --duration 8
    scripts/compare shapes --nodes 3 --shapes java,plain-100,plain-1
    scripts/compare zones                             three nodes with 1 ms between them

All producers are idempotent. Tidelog syncs, and Kafka acknowledges from its page cache. Before each
shape, Kafka runs it until its processor time for a request has stopped falling. The exit code is 1
if a shape could not be measured.
"""

import argparse
import math
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import NamedTuple

from compare.brokers import (
    PARTITIONS,
    Cluster,
    UsageMeter,
    await_brokers,
    kafka_cluster,
    tidelog_cluster,
)
from compare.clusters import create_topics, delete_topics
from compare.disk import Disk
from compare.distant_links import Proxy, add_round_trip, proxy_between_nodes
from compare.java_producer import (
    FLAT_OUT_RECORD_BYTES,
    SMALL_BATCHES,
    await_steady_rate,
    cost_of_records,
    default_producer,
    java_producer,
)
from compare.loads import LARGE, RECORD_BYTES, Flags, short_records
from compare.main import ENDING, KEPT_KAFKA, NODE_BYTES_MIN, check_disk, end, rotated, say
from compare.rounds import ROUNDS_MIN, DisturbanceMeter, TooBusy, repeat_disturbed
from compare.runs import LONG_SLICE_SECONDS, await_idle, bench, until_settled, write_to_all
from compare.setup import add_repeats, conditions
from compare.tables import DIRECTIONS, MB, Report, amount, figures, ratio, table, with_range
from compare.warmup import SLICE_SECONDS, has_settled

# The figures of one round, by broker.
Round = dict[str, Report]

TITLES = {"mb": "MB/s ↑", "cpu": "processor µs a request ↓", "p99": "p99, ms ↓",
          "rate": "requests/s ↑", "p50": "median write, ms ↓",
          "neighbour_mb": "the neighbours' MB/s ↑", "records": "records/s",
          "record_cpu": "processor µs a record ↓", "core_percent": "processor, % of a core",
          "compiler_percent": "Java's compiler, % of that",
          "others_percent": "other processes and the hypervisor, % of all cores"}
# These show for every shape whether the comparison was fair. They have no ratio.
CONDITIONS = ("core_percent", "compiler_percent", "others_percent")
# What lagging consumers read from the page cache: 524 MB.
HISTORY: Flags = [*LARGE, "--concurrency", 8, "--rate", 32_000, "--warmup", "0s", "--duration", "1s"]
# Neighbours run until the measured load ends, but a starved one may never end beside them.
NEIGHBOUR_EXTRA_SECONDS_MAX = 3


class Shape(NamedTuple):
    title: str
    # Empty if ProducerPerformance makes the load.
    flags: Flags
    shown: tuple[str, ...] = ("mb", "cpu")
    partitions: int = PARTITIONS
    warmup_seconds: float = 0.5
    # A second load, which runs at the same time on another topic.
    neighbours: Flags | None = None
    has_history: bool = False
    # Otherwise ProducerPerformance runs at full speed, with its defaults.
    is_java_steady: bool = False


def flat_out(codec: str, records: int) -> Shape:
    load = short_records(32, records)
    return Shape(load.title, [*load.flags, "--compression", codec])


def large(codec: str, records: int) -> Flags:
    return ["--concurrency", 8, "--compression", codec, "--message-size", RECORD_BYTES,
            "--batch-records", records]


def fan_out(fetch_kib: int) -> Shape:
    return Shape(f"a writer of 16 MB/s beside 64 lagging consumers, fetches of {fetch_kib:,} KiB",
                 [*LARGE, "--rate", 1000], ("p99", "neighbour_mb"), warmup_seconds=1,
                 neighbours=["--mode", "consume", "--repeat", "--concurrency", 64,
                             "--fetch-bytes", fetch_kib << 10], has_history=True)


SHAPES = {
    **{f"{codec}-5": flat_out(codec, 5) for codec in ["lz4", "zstd"]},
    **{f"{codec}-100": flat_out(codec, 100) for codec in ["lz4", "snappy", "zstd", "gzip"]},
    "zstd-200": Shape("8 × 5 in flight, 200 × 1 KB", large("zstd", 200)),
    "plain-100": flat_out("none", 100),
    "plain-1": flat_out("none", 1)._replace(partitions=16),
    "single-1": Shape("1 connection, which waits for each record of 100 B",
                      short_records(1, 1).flags, ("rate", "p50"), partitions=1),
    "single-256": Shape("256 such connections", short_records(256, 1).flags, ("rate",), 12),
    "java-1": Shape("Kafka's ProducerPerformance with its defaults, to one partition", [],
                    ("mb",), partitions=1),
    "java": Shape("Kafka's ProducerPerformance: 50,000 JSON records a second, lz4", [],
                  ("record_cpu", "records"), partitions=24, is_java_steady=True),
    "quiet-beside-gzip": Shape("500 small lz4 batches a second beside 8 producers of large gzip ones",
                               ["--compression", "lz4", "--batch-records", 5, "--rate", 500],
                               ("p99", "neighbour_mb"), warmup_seconds=1,
                               neighbours=[*large("gzip", 900), "--idempotent"]),
    "fan-out": fan_out(1024),
    "fan-out-small": fan_out(32),
}


def main() -> None:
    arguments = parse_arguments()
    for ending in ENDING:
        signal.signal(ending, end)
    head = [["shape", "figure", "Tidelog", "Kafka", "ratio"], ["---", "---", "--:", "--:", "--:"]]
    failures = []
    with ExitStack() as stack:
        proxy, distance = proxy_between_nodes(arguments.round_trip_ms, stack)
        print(f"Measured beside {arguments.kafka.name} {conditions(arguments)}.\n"
              f"Nodes: {arguments.nodes}.{distance} Medians and ranges of {arguments.rounds} "
              f"rounds; {DIRECTIONS}.\n\n{table(head)}", end="", flush=True)
        subjects = start_subjects(arguments, stack, proxy)
        for name in arguments.shapes:
            try:
                print(table(compare_shape(arguments, subjects, name)), end="", flush=True)
            except (OSError, TooBusy) as error:
                failures.append(f"{name} was not measured: {error}")
                say(failures[-1])
    if failures:
        sys.exit("\n".join(failures))


@dataclass
class Subject:
    """A broker that runs through all shapes. It is idle during the other one's turns."""

    name: str
    arguments: argparse.Namespace
    cluster: Cluster
    disk: Disk
    history_topic: str = ""

    def write_history(self) -> None:
        if not self.history_topic:
            topic = create_topics(self.cluster, PARTITIONS, {}).name
            self.checked_figures(self.bench(topic, HISTORY))
            self.history_topic = topic

    def warm_up_shared_code(self) -> None:
        """Changes topic and shape often, because a JVM compiles again when it takes a new path."""
        names = [name for name in dict.fromkeys(["lz4-5", "plain-1", *self.arguments.shapes])
                 if SHAPES[name].flags and not SHAPES[name].neighbours]
        turns, deadline = cycle(names), time.monotonic() + self.arguments.warmup
        while time.monotonic() < deadline:
            name = next(turns)
            try:
                found = self.run_load_tool(SHAPES[name], LONG_SLICE_SECONDS)
                say(f"warm-up, {name}: {amount(found['cpu'])} µs a request, "
                    f"{found['compiler_percent']:.0f}% of it for Java's compiler")
            except ConnectionError as error:  # a cold broker may not lead a new topic in time
                say(f"warm-up, {name}: {error}")

    def warm_up(self, shape: Shape) -> list[float]:
        """The requests for each second of processor time, slice by slice; records with Java."""
        if not shape.flags:
            return self.warm_up_with_java(shape)
        at_once = shape._replace(warmup_seconds=0)
        return until_settled(lambda: 1e6 / self.run_load_tool(at_once, SLICE_SECONDS)["cpu"],
                             self.arguments.shape_warmup)

    def warm_up_with_java(self, shape: Shape) -> list[float]:
        if not shape.is_java_steady:  # each slice has a new topic, to spare the disk
            return until_settled(lambda: 1e6 / self.run_java(shape, SLICE_SECONDS)["record_cpu"],
                                 self.arguments.shape_warmup)
        with self.topic(shape.partitions) as topic, self.java(topic, *SMALL_BATCHES) as counts:
            cost_of_records(self.cluster, counts, self.arguments.warmup)
        with self.topic(shape.partitions) as topic, self.java(topic) as counts:
            await_steady_rate(counts)
            measure = partial(cost_of_records, self.cluster, counts, LONG_SLICE_SECONDS)
            return until_settled(lambda: 1e6 / measure()["record_cpu"], self.arguments.shape_warmup)

    def run(self, shape: Shape, seconds: int) -> Report:
        self.disk.settle()
        meter = DisturbanceMeter(self.cluster.cpu_seconds())
        found = (self.run_load_tool if shape.flags else self.run_java)(shape, seconds)
        found["others_percent"] = 100 * meter.share(self.cluster.cpu_seconds())
        await_idle(self.cluster)
        return found

    def run_java(self, shape: Shape, seconds: int) -> Report:
        if not shape.is_java_steady:
            with self.topic(shape.partitions) as topic:
                return self.run_default_producer(topic, seconds)
        with self.topic(shape.partitions) as topic, self.java(topic) as counts:
            await_steady_rate(counts)
            # The load is light, and the kernel reports processor time in steps of 10 ms.
            return cost_of_records(self.cluster, counts, 2 * seconds)

    def run_default_producer(self, topic: str, seconds: int, *settings: str) -> Report:
        with default_producer(self.arguments.kafka, self.cluster, topic, *settings) as counts:
            found = cost_of_records(self.cluster, counts, seconds)
        return found | {"mb": found["records"] * FLAT_OUT_RECORD_BYTES / MB}

    def run_load_tool(self, shape: Shape, seconds: int) -> Report:
        timed: Flags = ["--warmup", shape.warmup_seconds, "--duration"]
        neighbours, ended = None, threading.Event()
        with self.topic(shape.partitions) as topic, ExitStack() as stack:
            if shape.neighbours:
                other = self.history_topic if shape.has_history else stack.enter_context(self.topic())
                flags = [*shape.neighbours, *timed, seconds + NEIGHBOUR_EXTRA_SECONDS_MAX]
                pool = stack.enter_context(ThreadPoolExecutor(1))
                stack.callback(ended.set)
                neighbours = pool.submit(self.bench, other, flags, ended)
            report = self.bench(topic, [*shape.flags, "--idempotent", *timed, seconds])
        found = self.checked_figures(report)
        # Every scheduled request is a sample, even if few complete within the measured time.
        found["p99"] = report["runs"][0]["operations"]["produce"]["latency_ms"]["p99"]
        if neighbours:
            report = neighbours.result()
            cpu_seconds = report.pop("cost")["cpu_seconds"]
            beside = self.checked_figures(report)
            # The neighbours cause most of the work, so their requests show when a JVM is warm.
            requests = beside["rate"] * (shape.warmup_seconds + report["runs"][0]["seconds"])
            found |= {"neighbour_mb": beside["mb"], "cpu": 1e6 * cpu_seconds / requests}
        return found

    @contextmanager
    def topic(self, partitions: int = PARTITIONS) -> Iterator[str]:
        topics = create_topics(self.cluster, partitions, {})
        try:
            write_to_all(topics, partial(bench, self.arguments, self.cluster.nodes[0], topics.name))
            yield topics.name
        finally:
            # A broken cluster would delay the script's exit, which removes all data anyway.
            if not isinstance(sys.exception(), SystemExit):
                delete_topics(self.cluster, topics)

    def java(self, topic: str, *settings: str) -> AbstractContextManager[Iterator[int]]:
        return java_producer(self.arguments.kafka, self.cluster, topic, *settings)

    def bench(self, topic: str, flags: Flags, ended: threading.Event | None = None) -> Report:
        cluster, usage = self.cluster, UsageMeter(self.cluster)
        report = bench(self.arguments, cluster.nodes[0], topic, flags, self.disk, ended=ended)
        return report | {"usage": usage.percentages(),
                         "cost": {"cpu_seconds": cluster.cpu_seconds() - usage.cpu_before,
                                  "resident_mib": cluster.resident_mib()}}

    def checked_figures(self, report: Report) -> Report:
        found = figures(report)
        if found["errors"]:
            raise ConnectionError(f"{self.name}: {', '.join(found['errors'])[:500]}")
        return found


def start_subjects(arguments: argparse.Namespace, stack: ExitStack,
                   proxy: Proxy | None) -> list[Subject]:
    """Starts Tidelog and Kafka, and warms up the code that all of Kafka's requests share."""
    subjects = []
    for name, start, settings in [("Tidelog", tidelog_cluster, arguments.set),
                                  ("Kafka", kafka_cluster, KEPT_KAFKA)]:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=arguments.dir)))
        check_disk(home, False, arguments.nodes * NODE_BYTES_MIN)
        cluster = stack.enter_context(
            start(arguments, home, arguments.nodes, *settings, proxy=proxy))
        stack.callback(cluster.send, signal.SIGKILL)  # a shutdown can take minutes
        await_brokers(cluster)
        subjects.append(Subject(name, arguments, cluster, Disk(home)))
    subjects[-1].warm_up_shared_code()
    return subjects


def compare_shape(arguments: argparse.Namespace, subjects: list[Subject],
                  name: str) -> list[list[str]]:
    """Warms both brokers up and measures all rounds. Returns the shape's rows of the table."""
    shape, (tidelog, kafka), is_warm = SHAPES[name], subjects, False
    if shape.has_history:
        for subject in subjects:
            subject.write_history()
    if arguments.warmup:
        slices = kafka.warm_up(shape)
        is_warm = has_settled(slices)
        costs = "; ".join(amount(1e6 / each) for each in slices)
        say(f"{name}, Kafka's warm-up, processor µs: {costs}")
        # A new node first creates the files of its write-ahead log.
        tidelog.run_load_tool(SHAPES["plain-100"], 1)
        if shape.has_history:
            # Tidelog wrote the history past the page cache, and only reads bring it there.
            tidelog.warm_up(shape)
    rounds = []
    for number in range(arguments.rounds):
        title = f"{name}, round {number + 1}"
        measure = partial(measure_round, rotated(subjects, number), shape, arguments.duration)
        rounds.append(repeat_disturbed(title, measure, arguments.allow_disturbed,
                                       arguments.repeats))
        say(f"{title}: {summary(shape, rounds[-1])}")
    label = name if is_warm else f"{name} (**Kafka was not warm**)"
    return [[label, *cells(key, rounds)] for key in shape.shown + CONDITIONS]


def measure_round(subjects: list[Subject], shape: Shape, seconds: int) -> tuple[Round, float]:
    """One run of each broker, and the worst disturbance."""
    found = {subject.name: subject.run(shape, seconds) for subject in subjects}
    return found, max(each["others_percent"] for each in found.values()) / 100


def summary(shape: Shape, found: Round) -> str:
    return "; ".join("{} {} / {}".format(*cells(key, [found])) for key in shape.shown + CONDITIONS)


def cells(key: str, rounds: list[Round]) -> list[str]:
    """A figure's title, then the median and range of Tidelog, of Kafka and of their ratio."""
    ours, theirs = ([found[name][key] for found in rounds] for name in ["Tidelog", "Kafka"])
    return [TITLES[key], with_range(ours), with_range(theirs),
            "" if key in CONDITIONS else ratio(ours, theirs)]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/compare shapes", description=__doc__,
        epilog="shapes:\n" + "\n".join(f"  {name:19}{each.title}" for name, each in SHAPES.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shapes", default=",".join(SHAPES), help="separated by commas")
    parser.add_argument("--nodes", type=int, default=1, choices=[1, 3], help="of each broker")
    parser.add_argument("--rounds", type=int, default=ROUNDS_MIN)
    parser.add_argument("--duration", type=int, default=3,
                        help="measured seconds of a run (default: 3); twice as many for java")
    parser.add_argument("--warmup", type=int, default=90, metavar="SECONDS",
                        help="Kafka's load before the first shape, and again before java "
                             "(default: 90); 0 also skips the warm-up of each shape")
    parser.add_argument("--shape-warmup", type=float, default=math.inf, metavar="SECONDS",
                        help="after this time, a shape's own warm-up starts no further slice")
    add_round_trip(parser)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE",
                        help="a setting of Tidelog's nodes; may be repeated")
    parser.add_argument("--dir", type=Path, default=tempfile.gettempdir(),
                        help="where data directories go: on the disk that is to be measured")
    parser.add_argument("--allow-disturbed", action="store_true",
                        help="keep disturbed rounds instead of repeating them")
    add_repeats(parser)
    for internal in ["--tidelog", "--kafka"]:
        parser.add_argument(internal, type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    arguments.shapes = arguments.shapes.split(",")
    if unknown := [name for name in arguments.shapes if name not in SHAPES]:
        parser.error(f"--shapes: {', '.join(unknown)}: expected some of {', '.join(SHAPES)}")
    if arguments.rounds < 1 or arguments.duration < 1 or arguments.warmup < 0:
        parser.error("--rounds and --duration must be at least 1, --warmup at least 0")
    if arguments.shape_warmup < 1:
        parser.error("--shape-warmup must be at least 1")
    if arguments.round_trip_ms and arguments.nodes == 1:
        parser.error("--round-trip-ms needs --nodes 3")
    if not arguments.dir.is_dir():
        parser.error(f"--dir {arguments.dir}: there is no such directory")
    return arguments


if __name__ == "__main__":
    main()
