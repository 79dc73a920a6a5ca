"""Compares Tidelog with Apache Kafka on simulated cloud volumes, one for each node.

    LATENCY_US=2000 scripts/with-volume scripts/compare volumes
    LATENCY_US=2000 GIB=2 scripts/with-volume scripts/with-volume scripts/with-volume \\
        scripts/compare volumes --loads steady,slow-disk
    LATENCY_US=2000 scripts/with-volume scripts/compare volumes --loads java-1 \\
        --java batch.size=65536 --java batch.size=262144,linger.ms=20

Tidelog syncs, and Kafka acknowledges from its page cache.
"""

import argparse
import mmap
import os
import signal
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from compare.brokers import await_brokers, kafka_cluster, tidelog_cluster
from compare.disk import Disk
from compare.distant_links import Proxy, add_round_trip, proxy_between_nodes
from compare.java_producer import producer_performance
from compare.loads import Flags
from compare.main import ENDING, KEPT_KAFKA, end, rotated
from compare.rounds import ROUNDS_MIN
from compare.setup import conditions
from compare.shapes import Subject
from compare.tables import ratio, table, with_range

SECONDS = 4
# The slow disk stalls and works for these times in turns. The measurement begins after the third.
STALL_SECONDS, WORKING_SECONDS, SLOW_SECONDS = 0.2, 0.006, 15
SMALL: Flags = ["--batch-records", 1]
LARGE: Flags = ["--message-size", 1024, "--batch-records", 16]
LATENCY, THROUGHPUT = "median write, ms ↓", "MB/s ↑"


class Volume(NamedTuple):
    # The volume stalls while this process is stopped.
    pid: int
    path: Path


class VolumeLoad(NamedTuple):
    figure: str
    partitions: int
    # Gets the broker and the topic.
    measure: Callable[[Subject, str], float]


def median_write(flags: Flags, subject: Subject, topic: str) -> float:
    report = subject.bench(topic, [*flags, "--warmup", 1, "--duration", SECONDS])
    subject.checked_figures(report)
    return float(report["runs"][0]["operations"]["produce"]["latency_ms"]["p50"])


def java_rate(subject: Subject, topic: str, settings: Sequence[str] = ()) -> float:
    return float(subject.run_default_producer(topic, SECONDS, *settings)["mb"])


def steady(subject: Subject, topic: str) -> float:
    return median_write([*SMALL, "--message-size", 4000, "--rate", 300, "--concurrency", 12],
                        subject, topic)


def slow_disk(subject: Subject, topic: str) -> float:
    flags = ["--record-size", "4000", "--throughput", "300"]
    with stalling(subject.arguments.volumes[-1]):
        # A stock producer follows the changes of leader.
        with producer_performance(subject.arguments.kafka, subject.cluster, topic, flags) as counts:
            next(islice(counts, SLOW_SECONDS, None))
        return steady(subject, topic)


def writes(*flags: object) -> VolumeLoad:
    return VolumeLoad(LATENCY, 1, partial(median_write, list(flags)))


LOADS = {
    "one-small": writes(*SMALL, "--inflight", 1),
    "one-large": writes(*LARGE, "--inflight", 1),
    "five-large": writes(*LARGE, "--inflight", 5),
    "eight-clients": writes(*SMALL, "--inflight", 1, "--concurrency", 8),
    "rate-300": writes(*SMALL, "--rate", 300),
    "rate-1000": writes(*SMALL, "--rate", 1000, "--concurrency", 4),
    "java-1": VolumeLoad(THROUGHPUT, 1, java_rate),
    "java-12": VolumeLoad(THROUGHPUT, 12, java_rate),
    "steady": VolumeLoad(LATENCY, 12, steady),
    "slow-disk": VolumeLoad(LATENCY, 12, slow_disk),
}


def main() -> None:
    arguments = parse_arguments()
    for ending in ENDING:
        signal.signal(ending, end)
    head = [["load", "figure", "Tidelog", "Kafka", "ratio"], ["---", "---", "--:", "--:", "--:"]]
    with ExitStack() as stack:
        proxy, distance = proxy_between_nodes(arguments.round_trip_ms, stack)
        print(f"Measured beside {arguments.kafka.name} {conditions(arguments)}.\n"
              f"Nodes: {len(arguments.volumes)}.{distance} "
              f"Medians and ranges of {arguments.rounds} rounds. "
              f"The disk's round trip takes {round_trip_ms(arguments.dir):.2f} ms.\n\n"
              f"{table(head)}", end="", flush=True)
        subjects = start_subjects(arguments, stack, proxy)
        for name, load in chosen_loads(arguments):
            found: dict[str, list[float]] = {subject.name: [] for subject in subjects}
            for number in range(arguments.rounds):
                for subject in rotated(subjects, number):
                    subject.disk.settle()
                    with subject.topic(load.partitions) as topic:
                        found[subject.name].append(load.measure(subject, topic))
            ours, theirs = found.values()
            row = [name, load.figure, with_range(ours), with_range(theirs), ratio(ours, theirs)]
            print(table([row]), end="", flush=True)


def chosen_loads(arguments: argparse.Namespace) -> Iterator[tuple[str, VolumeLoad]]:
    """The table's rows. A load of Java's producer has a further one for each --java."""
    for name in arguments.loads:
        load = LOADS[name]
        yield name, load
        if load.measure is java_rate:
            for settings in arguments.java:
                measure = partial(java_rate, settings=settings.split(","))
                yield f"{name}, `{settings}`", load._replace(measure=measure)


def round_trip_ms(directory: Path) -> float:
    """The median time to overwrite one block and sync it."""
    block, times = mmap.mmap(-1, 4096), []
    file = os.open(directory, os.O_RDWR | os.O_TMPFILE | os.O_DIRECT)
    for _ in range(300):
        started = time.perf_counter()
        os.pwrite(file, block, 0)
        os.fdatasync(file)
        times.append(time.perf_counter() - started)
    os.close(file)
    return 1000 * statistics.median(times)


def start_subjects(arguments: argparse.Namespace, stack: ExitStack,
                   proxy: Proxy | None) -> list[Subject]:
    """Starts Tidelog and Kafka, and warms Kafka up."""
    subjects = []
    # With the default limit of the WAL, such small volumes would get no early files.
    for name, start, settings in [("Tidelog", tidelog_cluster, [f"wal.max.bytes={512 << 20}"]),
                                  ("Kafka", kafka_cluster, KEPT_KAFKA)]:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        for number, volume in enumerate(arguments.volumes, 1):
            data = stack.enter_context(tempfile.TemporaryDirectory(dir=volume.path))
            (home / f"node{number}").symlink_to(data)
        cluster = stack.enter_context(
            start(arguments, home, len(arguments.volumes), *settings, proxy=proxy))
        stack.callback(cluster.send, signal.SIGKILL)
        await_brokers(cluster)
        subjects.append(Subject(name, arguments, cluster, Disk(arguments.dir)))
    with subjects[-1].topic(12) as topic:
        subjects[-1].bench(topic, [*SMALL, "--concurrency", 12, "--inflight", 1, "--warmup", 0,
                                   "--duration", arguments.warmup * len(arguments.volumes)])
    return subjects


@contextmanager
def stalling(volume: Volume) -> Iterator[None]:
    def stall() -> None:
        while not ended.wait(WORKING_SECONDS):
            os.kill(volume.pid, signal.SIGSTOP)
            time.sleep(STALL_SECONDS)
            os.kill(volume.pid, signal.SIGCONT)

    ended = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        stalls = pool.submit(stall)
        try:
            yield
        finally:
            ended.set()
    stalls.result()


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/compare volumes", description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--loads", type=lambda text: text.split(","), default=list(LOADS)[:-1],
                        help=f"some of {', '.join(LOADS)} (default: all but the last)")
    parser.add_argument("--java", action="append", default=[], metavar="KEY=VALUE,...",
                        help="also run java-1 and java-12 with these settings of the producer; "
                             "may be repeated")
    parser.add_argument("--rounds", type=int, default=ROUNDS_MIN)
    parser.add_argument("--warmup", type=int, default=60, metavar="SECONDS",
                        help="Kafka's warm-up, for each node (default: %(default)s)")
    add_round_trip(parser)
    parser.add_argument("--tidelog", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--kafka", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    lines = (line.split(" ", 1) for line in os.environ.get("ALL_VOLUMES", "").splitlines())
    arguments.volumes = [Volume(int(pid), Path(path)) for pid, path in lines]
    if not arguments.volumes:
        parser.error("there is no volume: run this under scripts/with-volume")
    if not set(arguments.loads) <= set(LOADS):
        parser.error(f"--loads: expected some of {', '.join(LOADS)}")
    if min(arguments.rounds, arguments.warmup) < 1:
        parser.error("--rounds and --warmup must be at least 1")
    arguments.dir = arguments.volumes[0].path
    return arguments


if __name__ == "__main__":
    main()
