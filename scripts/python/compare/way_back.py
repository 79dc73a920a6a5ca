"""Compares `tidelog mirror copy-back` with MirrorMaker 2, and measures the copier's lag.

Both run all the time, and copy equal backlogs from one Tidelog node to one Apache Kafka broker, in
turns. An open transaction hides each backlog until it is complete, so no time includes a start-up.
Exits with 1 if a copy is incomplete, if the copier is slower, or if it exceeds its memory limit.
"""

import argparse
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import zlib
from collections import Counter, deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

from compare.brokers import Broker, connect, create_topic, kafka_cluster
from compare.disk import MB, Disk
from compare.loads import FLAT_OUT, Flags
from compare.main import ENDING, check_disk, end, rotated, say
from compare.mirror import (
    POLL_SECONDS,
    READ_UNCOMMITTED,
    STALLED_SECONDS_MAX,
    copying,
    create_mirror,
    end_offsets,
    flow,
    mirror_maker,
    new_node,
    new_parser,
    tidelog,
)
from compare.runs import bench
from compare.setup import conditions
from compare.tiering import cell, checked
from compare.transactional_producer import Records, TransactionalProducer
from compare.warmup import SLICES_MAX, warm_up

# The prefixes of each program's topics.
COPIER, MIRROR_MAKER = "copier", "mirror-maker"
PARTITIONS = 8
RESIDENT_MIB_MAX = 200
TRANSACTIONAL_PRODUCERS = 16
ABORT_EVERY = 10
# MirrorMaker has a flow for each codec, so that its batches are compressed like the copier's.
CODECS = ["none", "lz4"]


class Load(NamedTuple):
    title: str
    batch_records: int
    record_bytes: int
    # The backlog's size, as a share of --megabytes.
    share: float = 1
    partitions: int = PARTITIONS
    codec: str = "none"
    # Whether each batch is a transaction of its own.
    is_transactional: bool = False
    # The batches a second of a steady load. Without it, the load is a backlog.
    rate: int | None = None

    @property
    def batch_bytes(self) -> int:
        return self.batch_records * self.record_bytes


# The widest load is last, so that its partitions slow no other.
LOADS = {
    "plain": Load("batches of 16 × 1 KB", 16, 1024),
    "compressed": Load("lz4 batches of 100 × 200 B", 100, 200, share=0.4, codec="lz4"),
    "small": Load("batches of 1 × 100 B", 1, 100, share=0.1),
    "transactions": Load("transactions of 100 × 1 KB", 100, 1024, share=0.5, is_transactional=True),
    "small-transactions": Load("transactions of 10 × 100 B", 10, 100, share=0.02,
                               is_transactional=True),
    "lag": Load("20 MB/s in batches of 16 × 1 KB", 16, 1024, rate=1221),
    "lag-transactions": Load("1,000 transactions of 10 × 100 B a second", 10, 100,
                             is_transactional=True, rate=1000),
    "wide": Load("2,000 partitions, batches of 16 × 1 KB", 16, 1024, partitions=2000),
}


@dataclass
class Topic:
    name: str
    load: Load
    # By partition, the offsets in Tidelog that hold no committed record.
    skipped: Counter[int] = field(default_factory=Counter)

    @property
    def partitions(self) -> range:
        return range(self.load.partitions)


class Run(NamedTuple):
    mb_per_second: float
    cpu_seconds: float


def main() -> None:
    arguments = parse_arguments()
    for number in ENDING:
        signal.signal(number, end)
    # Each backlog is in both clusters, for both programs.
    shares = sum(LOADS[name].share for name in arguments.loads) * (arguments.rounds + 1)
    check_disk(arguments.dir, False, int(4 * (shares + 2 * SLICES_MAX) * arguments.megabytes * MB))
    backlogs = [("| backlog, median (range) | copier, MB/s | MirrorMaker, MB/s | ratio | "
                 "copier, CPU s | MirrorMaker, CPU s | copier's peak RSS, MiB |"),
                "|---|--:|--:|--:|--:|--:|--:|"]
    lags = ["| steady load | batches/s | copier's lag: median, ms | p99 | maximum |",
            "|---|--:|--:|--:|--:|"]
    with running_comparison(arguments) as comparison:
        for name in arguments.loads:
            if LOADS[name].rate:
                lags.append(comparison.measure_lag(name))
            else:
                backlogs.append(comparison.compare_backlogs(name))
        tables = ["\n".join(lines) for lines in [backlogs, lags] if len(lines) > 2]
        print(f"Measured {conditions(arguments)}.", *tables, sep="\n\n", flush=True)
        tidelog(arguments, comparison.node, "mirror", "go-back", "kafka", "--yes",
                "--source-config", str(comparison.home / "kafka.properties"))
    if comparison.missed_goals:
        sys.exit("\n".join(comparison.missed_goals))


@contextmanager
def running_comparison(arguments: argparse.Namespace) -> Iterator["Comparison"]:
    """Starts both clusters, promotes a mirror, and starts both programs."""
    with (tempfile.TemporaryDirectory(prefix="compare-", dir=arguments.dir) as kafka_home,
          kafka_cluster(arguments, Path(kafka_home), 1) as cluster,
          new_node(arguments, cluster.nodes[0]) as (node, home)):
        kafka = cluster.nodes[0]
        create_topic(kafka, f"{COPIER}.moved", {}, 1, 1)
        create_mirror(arguments, node, f"{COPIER}[.].*")
        tidelog(arguments, node, "mirror", "promote", "kafka", "--yes")
        comparison = Comparison(arguments, node, kafka, home)
        # MirrorMaker restarts its tasks for each new topic, so it gets most of them at its start.
        for name in arguments.loads:
            if LOADS[name].partitions == PARTITIONS:
                comparison.topics_of(name)
        copy_back = [str(arguments.tidelog), "mirror", "copy-back", "kafka", "--yes",
                     "-b", node.address, "--source-config", str(home / "kafka.properties")]
        with (copying("The copier", copy_back, home / "copier.log") as copier,
              mirror_maker(arguments, mirror_maker_settings(node, kafka), home) as java):
            comparison.processes = {COPIER: copier, MIRROR_MAKER: java}
            yield comparison
        cluster.send(signal.SIGKILL)  # a shutdown would write files that are removed at once


def mirror_maker_settings(node: Broker, kafka: Broker) -> str:
    aliases = ", ".join(f"tidelog-{codec}, kafka-{codec}" for codec in CODECS)
    settings = f"clusters = {aliases}\nrefresh.topics.interval.seconds = 10\n"
    # By default, it writes a pair of offsets for every 100 records.
    settings += "offset.lag.max = 10000\n"
    for codec in CODECS:
        old, new = f"tidelog-{codec}", f"kafka-{codec}"
        settings += flow(old, node, new, kafka, f"{MIRROR_MAKER}[.]{codec}[.].*")
        settings += (f"{old}.consumer.isolation.level = read_committed\n"
                     f"{old}.consumer.max.poll.records = 5000\n"
                     f"{old}.consumer.receive.buffer.bytes = -1\n"
                     f"{new}.producer.compression.type = {codec}\n"
                     f"{new}.producer.buffer.memory = {128 << 20}\n"
                     f"{new}.producer.max.request.size = {4 << 20}\n"
                     f"{new}.producer.send.buffer.bytes = -1\n")
    return settings


@dataclass
class Comparison:
    arguments: argparse.Namespace
    node: Broker
    kafka: Broker
    home: Path
    # Both are by program, and the topics first by load.
    processes: dict[str, Broker] = field(default_factory=dict)
    topics: dict[str, dict[str, Topic]] = field(default_factory=dict)
    is_warm: bool = False
    missed_goals: list[str] = field(default_factory=list)

    def compare_backlogs(self, name: str) -> str:
        """Returns a row of the table. The first backlog of each program is not measured."""
        topics = self.topics_of(name)
        for program, topic in topics.items():
            self.copy_backlog(program, topic)
        self.compare_records(topics[COPIER])
        # Kafka compiles its code for markers only once the copier has written many.
        if not self.is_warm or LOADS[name].is_transactional:
            for program, topic in topics.items():
                warm_up(partial(self.backlog_rate, program, topic))
            self.is_warm = True
        runs: dict[str, list[Run]] = {program: [] for program in topics}
        for number in range(self.arguments.rounds):
            for program in rotated([*topics], number):
                runs[program].append(self.copy_backlog(program, topics[program]))
        rates = [[run.mb_per_second for run in found] for found in runs.values()]
        cpu_seconds = [statistics.median(run.cpu_seconds for run in found)
                       for found in runs.values()]
        ratios = [ours / theirs for ours, theirs in zip(*rates, strict=True)]
        resident_mib = self.processes[COPIER].process("status", "VmHWM") / 1024
        if statistics.median(ratios) < 1:
            self.missed_goals.append(f"{name}: the copier is slower than MirrorMaker")
        if resident_mib > RESIDENT_MIB_MAX:
            self.missed_goals.append(f"{name}: the copier has used over {RESIDENT_MIB_MAX} MiB")
        load = LOADS[name]
        return row(f"{load.title}, {load.share * self.arguments.megabytes:g} MB",
                   *map(cell, [*rates, ratios]), *(f"{seconds:.2f}" for seconds in cpu_seconds),
                   f"{resident_mib:.0f}")

    def backlog_rate(self, program: str, topic: Topic) -> float:
        return self.copy_backlog(program, topic).mb_per_second

    def copy_backlog(self, program: str, topic: Topic) -> Run:
        load, process = topic.load, self.processes[program]
        batches = max(round(load.share * self.arguments.megabytes * MB / load.batch_bytes), 1)
        with connect(self.node.address) as connection:
            # Both programs read only up to the first record of an open transaction.
            gate = TransactionalProducer(connection, topic.name)
            gate.begin(topic.partitions, Records(1, 1))
            self.write(topic, batches, 1)
            Disk(self.home).settle()
            log_ends = end_offsets(self.node, topic.name, topic.partitions, READ_UNCOMMITTED)
            cpu_before, started = process.cpu_seconds(), time.monotonic()
            gate.end(commits=True)
        topic.skipped += gate.skipped
        # The gate's marker follows the backlog. Only the copier keeps the offsets.
        ends = {index: offset + 1 - (topic.skipped[index] if program == MIRROR_MAKER else 0)
                for index, offset in log_ends.items()}
        self.await_ends(topic, ends)
        seconds = time.monotonic() - started
        run = Run(batches * load.batch_bytes / MB / seconds, process.cpu_seconds() - cpu_before)
        say(f"{topic.name}: {run.mb_per_second:.1f} MB/s in {seconds:.2f} s")
        return run

    def measure_lag(self, name: str) -> str:
        """Returns a row of the table. The first, shorter run is not measured."""
        topic = self.topics_of(name)[COPIER]
        rate, seconds = topic.load.rate, self.arguments.duration
        assert rate, "the load is a backlog"
        self.write(topic, rate, 1)
        self.await_ends(topic, end_offsets(self.node, topic.name, topic.partitions))
        self.compare_records(topic)
        with ThreadPoolExecutor(1) as pool:
            writing = pool.submit(self.write, topic, rate, seconds)
            lags = self.sample_lags(topic, writing.done)
        percentiles = statistics.quantiles(lags, n=100, method="inclusive")
        figures = [percentiles[49], percentiles[98], max(lags)]
        return row(topic.load.title, f"{writing.result():,.0f}",
                   *(f"{1000 * lag:,.0f}" for lag in figures))

    def sample_lags(self, topic: Topic, is_written: Callable[[], bool]) -> list[float]:
        """Polls both clusters. Returns how long Kafka took to reach each new state of Tidelog."""
        waiting: deque[tuple[float, dict[int, int]]] = deque()
        lags: list[float] = []
        latest = end_offsets(self.node, topic.name, topic.partitions)
        while waiting or not is_written():
            time.sleep(POLL_SECONDS)
            polled_at = time.monotonic()
            ends = end_offsets(self.node, topic.name, topic.partitions)
            if ends != latest:
                waiting.append((polled_at, ends))
                latest = ends
            copied = end_offsets(self.kafka, topic.name, topic.partitions)
            while waiting and not lagging(copied, waiting[0][1]):
                lags.append(time.monotonic() - waiting.popleft()[0])
            if waiting and polled_at > waiting[0][0] + STALLED_SECONDS_MAX:
                raise TimeoutError(f"{topic.name} lags by over {STALLED_SECONDS_MAX} s")
        return lags

    def topics_of(self, name: str) -> dict[str, Topic]:
        """Returns a load's topic for each program, and creates those that are missing."""
        if name not in self.topics:
            load = LOADS[name]
            programs = [COPIER] if load.rate else [COPIER, MIRROR_MAKER]
            self.topics[name] = {program: Topic(f"{program}.{load.codec}.{name}", load)
                                 for program in programs}
            for topic in self.topics[name].values():
                create_topic(self.node, topic.name, {}, load.partitions, 1)
        return self.topics[name]

    def write(self, topic: Topic, rate: int, seconds: int) -> float:
        """Writes `rate * seconds` batches, however long that takes. Returns the achieved rate."""
        load = topic.load
        if not load.is_transactional:
            flags: Flags = [*FLAT_OUT, "--message-size", load.record_bytes, "--idempotent",
                            "--batch-records", load.batch_records, "--compression", load.codec,
                            "--rate", rate, "--warmup", "0s", "--duration", seconds]
            return float(checked(bench(self.arguments, self.node, topic.name, flags))["rate"])
        started = time.monotonic()
        schedules = [range(first, rate * seconds, TRANSACTIONAL_PRODUCERS)
                     for first in range(TRANSACTIONAL_PRODUCERS)]
        with ThreadPoolExecutor(TRANSACTIONAL_PRODUCERS) as pool:
            for skipped in pool.map(partial(self.write_transactions, topic, rate), schedules):
                topic.skipped += skipped
        return rate * seconds / (time.monotonic() - started)

    def write_transactions(self, topic: Topic, rate: int, numbers: range) -> Counter[int]:
        """Writes one producer's transactions, and returns the offsets that they have skipped."""
        records = Records(topic.load.batch_records, topic.load.record_bytes)
        with connect(self.node.address) as connection:
            producer = TransactionalProducer(connection, topic.name)
            started = time.monotonic()
            for number in numbers:
                time.sleep(max(started + number / rate - time.monotonic(), 0))
                turn, partition = divmod(number, topic.load.partitions)
                producer.begin([partition], records)
                producer.end(commits=(turn + partition) % ABORT_EVERY != 0)
        return producer.skipped

    def await_ends(self, topic: Topic, ends: dict[int, int]) -> None:
        """Waits until Kafka has exactly these end offsets."""
        deadline = time.monotonic() + STALLED_SECONDS_MAX
        while True:
            copied = end_offsets(self.kafka, topic.name, topic.partitions)
            if not (behind := lagging(copied, ends)):
                break
            # Polling thousands of partitions would slow Kafka, so this watches a few.
            watched = behind[::max(len(behind) // PARTITIONS, 1)]
            while lagging(end_offsets(self.kafka, topic.name, watched), ends):
                if time.monotonic() > deadline:
                    raise TimeoutError(f"{topic.name} is incomplete after {STALLED_SECONDS_MAX} s")
                time.sleep(POLL_SECONDS)
        if copied != ends:
            sys.exit(f"{topic.name} has more offsets in Kafka than it should")

    def compare_records(self, topic: Topic) -> None:
        if self.checksum(self.node, topic) != self.checksum(self.kafka, topic):
            sys.exit(f"{topic.name} has other records in Kafka than in Tidelog")

    def checksum(self, broker: Broker, topic: Topic) -> int:
        """Covers the committed records with their offsets, in whichever order they are read."""
        command = [self.arguments.tidelog, "consume", topic.name, "-b", broker.address,
                   "--format", "%p %o %T %s\\n"]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as consumer:
            assert consumer.stdout
            checksum = sum(map(zlib.crc32, consumer.stdout))
        if consumer.returncode or not checksum:
            sys.exit(f"cannot read the records of {topic.name} from {broker.address}")
        return checksum


def lagging(copied: dict[int, int], ends: dict[int, int]) -> list[int]:
    return [index for index, offset in copied.items() if offset < ends[index]]


def row(*cells: str) -> str:
    line = f"| {' | '.join(cells)} |"
    say(line)
    return line


def parse_arguments() -> argparse.Namespace:
    parser = new_parser("way-back", __doc__)
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=[*LOADS], metavar="LOAD",
                        help=f"some of {', '.join(LOADS)} (default: all)")
    parser.add_argument("--megabytes", type=int, default=200,
                        help="the size of the largest backlogs (default: 200)")
    parser.add_argument("--duration", type=int, default=10,
                        help="the seconds of a steady load (default: 10)")
    arguments = parser.parse_args()
    if min(arguments.rounds, arguments.megabytes, arguments.duration) < 1:
        parser.error("--rounds, --megabytes and --duration must be at least 1")
    arguments.loads = [name for name in LOADS if name in arguments.loads]
    return arguments


if __name__ == "__main__":
    main()
