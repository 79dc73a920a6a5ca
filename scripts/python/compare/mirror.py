"""Compares a mirror with MirrorMaker 2, and measures a planned cut-over.

Both copy the same backlog from one Apache Kafka into a new Tidelog node. A rate counts from the
first fifth of the backlog on, so it has no start-up time.
"""

import argparse
import os
import signal
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from compare.brokers import JVM, Broker, call, create_topic, kafka_cluster, string, tidelog_cluster
from compare.disk import MB, Disk
from compare.loads import FLAT_OUT, LARGE, RECORD_BYTES, Flags
from compare.main import ENDING, check_disk, end, say
from compare.runs import bench
from compare.setup import conditions
from compare.tiering import BATCH_BYTES, cell, checked

BACKLOG, BACKLOG_PARTITIONS = "backlog", 8
WIDE = "wide"
WARM_UP_SHARE = 0.2
MEASURED_SECONDS_MAX = 10
STALLED_SECONDS_MAX = 120
POLL_SECONDS = 0.02
READ_UNCOMMITTED, READ_COMMITTED = 0, 1
# MirrorMaker gets a task for each processor, and `flow` gives it larger batches than its default.
MIRROR_MAKER = f"""
tasks.max = {os.cpu_count()}
replication.policy.class = org.apache.kafka.connect.mirror.IdentityReplicationPolicy
offset-syncs.topic.location = target
emit.heartbeats.enabled = false
plugin.discovery = service_load
replication.factor = 1
checkpoints.topic.replication.factor = 1
heartbeats.topic.replication.factor = 1
offset-syncs.topic.replication.factor = 1
config.storage.replication.factor = 1
offset.storage.replication.factor = 1
status.storage.replication.factor = 1
"""


def main() -> None:
    arguments = parse_arguments()
    for number in ENDING:
        signal.signal(number, end)
    check_disk(arguments.dir, False, int(3e9 * arguments.gigabytes) + 2 * 10**9)
    print(f"Measured {conditions(arguments)}.\n\n| | median (range) |\n|---|--:|")
    with (tempfile.TemporaryDirectory(prefix="compare-", dir=arguments.dir) as home,
          kafka_cluster(arguments, Path(home), 1) as kafka):
        print_rates(arguments, kafka.nodes[0])
        create_topic(kafka.nodes[0], WIDE, {}, arguments.partitions, 1)
        seconds = [measure_cut_over(arguments, kafka.nodes[0]) for _ in range(arguments.rounds)]
        print(f"| cut-over of {arguments.partitions:,} partitions, s | {cell(seconds)} |")
        kafka.send(signal.SIGKILL)  # a shutdown would write files that are removed at once


def print_rates(arguments: argparse.Namespace, source: Broker) -> None:
    create_topic(source, BACKLOG, {}, BACKLOG_PARTITIONS, 1)
    # The load tool sends all scheduled requests, however long the broker takes for them.
    batches = int(arguments.gigabytes * 10**9) // BATCH_BYTES
    history: Flags = ["--rate", batches, "--warmup", "0s", "--duration", "1s"]
    checked(bench(arguments, source, BACKLOG, [*LARGE, *FLAT_OUT, *history]))
    records = count_records(source, BACKLOG, BACKLOG_PARTITIONS)
    rates: dict[bool, list[float]] = {False: [], True: []}
    for number in range(arguments.rounds):
        for is_mirror in sorted(rates, reverse=number % 2 == 1):
            with new_node(arguments, source) as (node, home):
                if is_mirror:
                    create_mirror(arguments, node, BACKLOG)
                    rates[True].append(measure_rate(node, records))
                else:
                    settings = "clusters = old, new\n" + flow("old", source, "new", node, BACKLOG)
                    with mirror_maker(arguments, settings, home):
                        rates[False].append(measure_rate(node, records))
        say(f"round {number + 1}: {rates[True][-1]:.0f} MB/s with a mirror, "
            f"{rates[False][-1]:.0f} MB/s with MirrorMaker")
    ratios = [one / other for one, other in zip(rates[True], rates[False], strict=True)]
    print(f"| a mirror, MB/s | {cell(rates[True])} |")
    print(f"| MirrorMaker 2, MB/s | {cell(rates[False])} |")
    print(f"| ratio | {cell(ratios)} |", flush=True)


def measure_rate(node: Broker, records: int) -> float:
    first = await_records(node, BACKLOG, BACKLOG_PARTITIONS, int(records * WARM_UP_SHARE))
    started, copied = time.monotonic(), first
    if first == records:
        sys.exit("the backlog was copied too fast to measure: raise --gigabytes")
    while copied < records and time.monotonic() < started + MEASURED_SECONDS_MAX:
        copied = await_records(node, BACKLOG, BACKLOG_PARTITIONS, copied + 1)
    return (copied - first) * RECORD_BYTES / MB / (time.monotonic() - started)


def measure_cut_over(arguments: argparse.Namespace, source: Broker) -> float:
    """Returns the seconds from the source's last write until the first one to Tidelog."""
    lines = "".join(f"{key}:value\n" for key in range(10 * arguments.partitions))
    with new_node(arguments, source) as (node, _):
        tidelog(arguments, source, "produce", WIDE, "-K:", lines=lines)
        create_mirror(arguments, node, WIDE)
        records = count_records(source, WIDE, arguments.partitions)
        await_records(node, WIDE, arguments.partitions, records)
        tidelog(arguments, source, "produce", WIDE, "-K:", lines=lines)
        started = time.monotonic()
        tidelog(arguments, node, "mirror", "promote", "kafka", "--yes")
        tidelog(arguments, node, "produce", WIDE, lines="first\n")
        seconds = time.monotonic() - started
        own, old = (count_records(it, WIDE, arguments.partitions) for it in [node, source])
        if own != old + 1:
            sys.exit(f"after the cut-over, Tidelog has {own} records instead of {old + 1}")
        say(f"cut-over: {seconds:.1f} s")
        return seconds


@contextmanager
def new_node(arguments: argparse.Namespace, source: Broker) -> Iterator[tuple[Broker, Path]]:
    with tempfile.TemporaryDirectory(prefix="compare-", dir=arguments.dir) as name:
        home = Path(name)
        (home / "kafka.properties").write_text(f"bootstrap.servers={source.address}\n")
        Disk(home).settle()
        with tidelog_cluster(arguments, home, 1, f"mirror.sources.dir={home}") as cluster:
            yield cluster.nodes[0], home
            cluster.send(signal.SIGKILL)


def create_mirror(arguments: argparse.Namespace, node: Broker, topic: str) -> None:
    tidelog(arguments, node, "mirror", "create", "kafka", "--topics", topic, "--yes")


def flow(old: str, source: Broker, new: str, target: Broker, topics: str) -> str:
    """Returns MirrorMaker's settings for copying between two clusters, named `old` and `new`."""
    return (f"{old}.bootstrap.servers = {source.address}\n"
            f"{new}.bootstrap.servers = {target.address}\n"
            f"{old}->{new}.enabled = true\n"
            f"{old}->{new}.topics = {topics}\n"
            f"{new}.producer.batch.size = 524288\n"
            f"{new}.producer.linger.ms = 20\n"
            f"{new}.plugin.discovery = service_load\n")


def mirror_maker(arguments: argparse.Namespace, settings: str,
                 home: Path) -> AbstractContextManager[Broker]:
    file = home / "mirror-maker.properties"
    file.write_text(settings + MIRROR_MAKER)
    # With a broker's heap, it runs out of memory in 2,000 partitions.
    command = ["java", *JVM, "-Xmx4G",
               "-cp", f"{arguments.connect}/classes:{arguments.connect}/lib/*",
               "org.apache.kafka.connect.mirror.MirrorMaker", str(file)]
    return copying("MirrorMaker", command, home / "mirror-maker.log")


@contextmanager
def copying(name: str, command: list[str], log: Path) -> Iterator[Broker]:
    """Runs a program that copies, and shows the end of its log if the block times out."""
    with (log.open("wb") as output,
          subprocess.Popen(command, stdout=output, stderr=output) as process):
        try:
            yield Broker(name, process.pid)
        except TimeoutError:
            say(f"{name} said:\n{log.read_text(errors='replace')[-2000:]}")
            raise
        finally:
            process.kill()


def await_records(node: Broker, topic: str, partitions: int, records: int) -> int:
    """Waits until a topic has at least so many records, and returns their number."""
    deadline = time.monotonic() + STALLED_SECONDS_MAX
    while time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
        if (count := count_records(node, topic, partitions)) >= records:
            return count
    raise TimeoutError(f"{topic} has fewer than {records} records after {STALLED_SECONDS_MAX} s")


def count_records(broker: Broker, topic: str, partitions: int) -> int:
    return sum(end_offsets(broker, topic, range(partitions), READ_UNCOMMITTED).values())


def end_offsets(broker: Broker, topic: str, partitions: Sequence[int],
                isolation: int = READ_COMMITTED) -> dict[int, int]:
    """Returns the end offsets, from ListOffsets. A missing partition counts as empty."""
    head = struct.pack(">i", 1) + string(topic) + struct.pack(">i", len(partitions))
    latest = b"".join(struct.pack(">iq", index, -1) for index in partitions)
    response = call(broker.address, 2, 2, struct.pack(">ib", -1, isolation) + head + latest)
    found = struct.iter_unpack(">ihqq", response[4 + len(head):])  # after the throttle time
    return {index: max(end, 0) for index, _, _, end in found}


def tidelog(arguments: argparse.Namespace, broker: Broker, *words: str, lines: str = "") -> None:
    done = subprocess.run([arguments.tidelog, *words, "-b", broker.address, "--timeout", "2m"],
                          input=lines, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"tidelog {' '.join(words)} failed: {done.stderr[-2000:]}")


def new_parser(name: str, description: str | None) -> argparse.ArgumentParser:
    """Returns a parser with the flags of every comparison with MirrorMaker."""
    parser = argparse.ArgumentParser(prog=f"scripts/compare {name}", description=description)
    for internal in ["--tidelog", "--kafka", "--connect"]:
        parser.add_argument(internal, type=Path, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--dir", type=directory, default=tempfile.gettempdir(),
                        help="where data directories go: on the disk that is to be measured")
    parser.add_argument("--rounds", type=int, default=3, help="of each measurement (default: 3)")
    return parser


def directory(name: str) -> Path:
    if not Path(name).is_dir():
        raise argparse.ArgumentTypeError(f"{name}: there is no such directory")
    return Path(name)


def parse_arguments() -> argparse.Namespace:
    parser = new_parser("mirror", __doc__)
    parser.add_argument("--gigabytes", type=float, default=2,
                        help="the size of the backlog (default: 2)")
    parser.add_argument("--partitions", type=int, default=1000,
                        help="of the topic that is cut over (default: 1000)")
    arguments = parser.parse_args()
    if min(arguments.rounds, arguments.partitions) < 1 or arguments.gigabytes < 0.05:
        parser.error("--rounds and --partitions must be at least 1, --gigabytes at least 0.05")
    return arguments


if __name__ == "__main__":
    main()
