"""Measures an ordinary node: thousands of partitions at a modest rate, and then a crash.

Idempotent producers write batches of 2 KB. Consumers read at the end, and one more stays behind.
Then the broker is killed, started again with an empty page cache, and stopped. Run it on a volume:

    GIB=9 scripts/with-volume --at /mnt/data scripts/compare ordinary --dir /mnt/data
"""

import argparse
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import AbstractContextManager, nullcontext, suppress
from multiprocessing.sharedctypes import Synchronized
from pathlib import Path

from confluent_kafka import Consumer, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient

from compare.brokers import Broker, Cluster, await_brokers, kafka_cluster, tidelog_cluster
from compare.clusters import Topics, create_topics
from compare.disk import MB, Disk, evict, simulated_volume
from compare.loads import ATTACHED, RECORD_BYTES, Flags
from compare.main import ENDING, check_disk, end, rotated, say
from compare.page_cache import kept_in_cache
from compare.runs import bench
from compare.setup import conditions
from compare.tables import BEHIND, Report, amount, figures

BATCHES, RECORDS = 10, 2
REQUEST_BYTES = BATCHES * RECORDS * RECORD_BYTES
WARM_UP_SHARE = 0.2
SECONDS_MAX = 300
ROWS = {
    "p50": "produce latency, median, ms",
    "p99": "produce latency, p99, ms",
    "trip_p99": "producer to consumer, p99, ms",
    "cpu": "processor, % of a core",
    "memory": "peak memory, MiB",
    "written": "bytes written for each byte",
    "late": "late consumer's reads from the disk, %",
    "start": "start after `kill -9`, s",
    "stop": "stop after that start, s",
}


def main() -> None:
    arguments = parse_arguments()
    for ending in ENDING:
        signal.signal(ending, end)
    check_disk(arguments.dir, False, int(1.5 * arguments.rate * MB * arguments.duration) + 10**9)
    programs = {"Tidelog": arguments.tidelog}
    if arguments.before:
        programs["before"] = arguments.before
    if not arguments.without_kafka:
        programs["Kafka"] = None
    runs: list[tuple[str, Report]] = []
    for number in range(arguments.rounds):
        for name in rotated([*programs], number):
            say(f"round {number + 1}, {name}")
            runs.append((name, measure(arguments, programs[name])))
    volume = simulated_volume(arguments.dir)
    print(f"Measured {conditions(arguments)}{f', on {volume}' if volume else ''}.\n")
    print(f"| lower is better | {' | '.join(programs)} |\n|---|{'--:|' * len(programs)}")
    for key, title in ROWS.items():
        cells = ("; ".join(cell(run, key) for of, run in runs if of == name) for name in programs)
        print(f"| {title} | {' | '.join(cells)} |")
    if any(run["is_behind"] for _, run in runs):
        print(f"\n{BEHIND} This broker fell behind the schedule.")
    if any(run["reclaimed"] for _, run in runs):
        print("\nThis machine evicts idle pages although memory is free: see --keep-cached.")


def cell(run: Report, key: str) -> str:
    if run["is_behind"] and key in ("p50", "p99", "trip_p99"):
        return BEHIND
    return amount(run[key]) if key in run else "–"


def measure(arguments: argparse.Namespace, program: Path | None) -> Report:
    """One run of a build of Tidelog, or of Kafka."""
    disk = Disk(arguments.dir)
    with (tempfile.TemporaryDirectory(dir=arguments.dir) as home,
          started(arguments, program, Path(home)) as cluster):
        await_brokers(cluster)
        node, topics = cluster.nodes[0], create_topics(cluster, arguments.partitions, {})
        await_leaders(node, topics)
        disk.settle()
        with kept_in_cache(Path(home)) if arguments.keep_cached else nullcontext():
            found = measure_load(arguments, cluster, topics, disk)
        return found | measure_restart(node, topics, Path(home), disk)


def started(arguments: argparse.Namespace, program: Path | None,
            home: Path) -> AbstractContextManager[Cluster]:
    cluster: AbstractContextManager[Cluster] = (
        tidelog_cluster(argparse.Namespace(tidelog=program), home, 1) if program
        else kafka_cluster(arguments, home, 1))
    return cluster


def measure_load(arguments: argparse.Namespace, cluster: Cluster, topics: Topics,
                 disk: Disk) -> Report:
    node, seconds = cluster.nodes[0], arguments.duration
    rate = round(arguments.rate * MB / REQUEST_BYTES)
    flags: Flags = [*topics.flags(), *ATTACHED, "--mode", "round-trip", "--rate", rate,
                    "--message-size", RECORD_BYTES, "--batch-records", RECORDS,
                    "--partitions-per-request", BATCHES, "--warmup", seconds * WARM_UP_SHARE,
                    "--duration", seconds * (1 - WARM_UP_SHARE)]
    consumed = multiprocessing.Value("q", 0)
    late = multiprocessing.Process(
        target=consume_late, args=(arguments, node.address, topics, consumed), daemon=True)
    before = counters(cluster, disk)
    if arguments.behind:
        late.start()
    try:
        report = bench(arguments, node, topics.name, flags)
    finally:
        if arguments.behind:
            late.kill()
    elapsed, cpu, read, written, reclaimed = (
        now - then for now, then in zip(counters(cluster, disk), before, strict=True))
    found = figures(report)
    if found["errors"]:
        sys.exit(f"the load failed: {', '.join(found['errors'])}")
    if consumed.value:
        found["late"] = 100 * read / consumed.value
    return found | {
        "is_behind": found["rate"] < 0.98 * rate, "cpu": 100 * cpu / elapsed,
        "memory": node.process("status", "VmHWM") / 1024,
        "written": written / (report["runs"][0]["acknowledged_records"] * RECORD_BYTES),
        "reclaimed": reclaimed > 0 and not arguments.keep_cached}


def counters(cluster: Cluster, disk: Disk) -> tuple[float, ...]:
    """Seconds, the broker's processor seconds, the bytes that the disk has read and written, and
    the pages that the kernel has evicted without a need for memory."""
    kernel = dict(line.split() for line in Path("/proc/vmstat").read_text().splitlines())
    return (time.monotonic(), cluster.cpu_seconds(), disk.read_bytes(), disk.written_bytes(),
            int(kernel.get("pgsteal_proactive", 0)))


def consume_late(arguments: argparse.Namespace, address: str, topics: Topics,
                 consumed: "Synchronized[int]") -> None:
    """Reads as many bytes as had been written `--behind` seconds ago."""
    begins_at, names = time.monotonic() + arguments.behind, topics.names()
    consumer = Consumer({
        "bootstrap.servers": address, "log_level": 0, "group.id": "late",
        "enable.auto.commit": False, "max.partition.fetch.bytes": 32768,
        "queued.max.messages.kbytes": 32768, "fetch.max.bytes": 64 << 20,
        "fetch.queue.backoff.ms": 50})
    time.sleep(arguments.behind)
    consumer.assign([TopicPartition(name, partition, 0) for name in names
                     for partition in range(topics.partitions // len(names))])
    while True:
        if consumed.value < (time.monotonic() - begins_at) * arguments.rate * MB:
            consumed.value += RECORD_BYTES * len(consumer.consume(500, 0.2))
        else:
            time.sleep(0.02)


def measure_restart(node: Broker, topics: Topics, home: Path, disk: Disk) -> Report:
    command = Path(f"/proc/{node.pid}/cmdline").read_text().split("\0")[:-1]
    os.kill(node.pid, signal.SIGKILL)
    os.waitid(os.P_PID, node.pid, os.WEXITED | os.WNOWAIT)  # it holds its directory till then
    disk.sync()
    evict(home)
    began = time.monotonic()
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as again:
        try:
            await_leaders(node, topics)
            served = time.monotonic()
            again.terminate()
            again.wait(SECONDS_MAX)
        finally:
            again.kill()
    return {"start": served - began, "stop": time.monotonic() - served}


def await_leaders(node: Broker, topics: Topics) -> None:
    deadline = time.monotonic() + SECONDS_MAX
    while time.monotonic() < deadline:
        with suppress(KafkaException, KeyError):
            admin = AdminClient({"bootstrap.servers": node.address, "log_level": 0})
            found = admin.list_topics(timeout=0.5).topics
            if all(it.leader >= 0 for name in topics.names()
                   for it in found[name].partitions.values()):
                return
        time.sleep(0.05)
    sys.exit(f"{node.address} does not lead all partitions after {SECONDS_MAX} s")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/compare ordinary", description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--partitions", type=int, default=2000,
                        help="up to 1000, or a multiple of that (default: %(default)s)")
    parser.add_argument("--rate", type=int, default=20, help="MB/s (default: %(default)s)")
    parser.add_argument("--duration", type=int, default=200, metavar="SECONDS",
                        help="the first fifth is not measured (default: %(default)s)")
    parser.add_argument("--behind", type=int, default=60, metavar="SECONDS",
                        help="the late consumer's lag; 0 leaves it out (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=1, help="default: %(default)s")
    parser.add_argument("--before", type=Path, metavar="PROGRAM", help="also measure this build")
    parser.add_argument("--without-kafka", action="store_true", help="measure only Tidelog")
    parser.add_argument("--keep-cached", action="store_true",
                        help="map the segments during the load, for a machine that evicts idle "
                             "pages although it has free memory")
    parser.add_argument("--dir", type=Path, default=tempfile.gettempdir(),
                        help="where data directories go: on the disk that is to be measured")
    for internal in ["--tidelog", "--kafka"]:
        parser.add_argument(internal, type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if min(arguments.partitions, arguments.rate, arguments.duration, arguments.rounds) < 1:
        parser.error("--partitions, --rate, --duration and --rounds must be at least 1")
    if arguments.partitions > 1000 and arguments.partitions % 1000:
        parser.error(f"--partitions {arguments.partitions}: expected a multiple of 1000")
    if not 0 <= arguments.behind < arguments.duration:
        parser.error("--behind must be at least 0, and less than --duration")
    if arguments.before and not os.access(arguments.before, os.X_OK):
        parser.error(f"--before {arguments.before}: there is no such program")
    if not arguments.dir.is_dir():
        parser.error(f"--dir {arguments.dir}: there is no such directory")
    return arguments


if __name__ == "__main__":
    main()
