"""Runs the same loads in turn against Tidelog and Apache Kafka, and says how they compare.

    scripts/compare                      one round on one node: about ten minutes
    scripts/compare --nodes 3            the same on three nodes, with fewer loads
    scripts/compare --loads p100,32x1 --rounds 5 --duration 20
    scripts/compare --into docs/internals/measurements.md    three rounds, then publishes
    scripts/with-volume --at /mnt/data scripts/compare --dir /mnt/data    a simulated cloud volume
    scripts/compare --broker Other=127.0.0.1:9092     a third one, which runs already
    scripts/compare --show DIRECTORY     prints the tables of an earlier comparison again
    scripts/compare MODE --help          another comparison, such as shapes, builds or failover;
                                         docs/internals/measuring.md lists them all

    p4, p100                 32 producers at full speed, batches of 16 KB, 4 or 100 partitions
    p100x20                  the same with 16 KB for each of 20 partitions in a request
    paced100                 p100 at a fixed rate of 30 MB/s
    p1000, p10000            the same with 1 KB for each of 20 partitions in a request
    1x1, 32x1, 256x1         single records of 100 B from 1, 32 or 256 connections
    steady16, steady100, steady10000    a fixed rate with consumers attached
    backlog                  consumers drain a backlog from the disk while producers go on
    start, restart           a start with a new directory, and after `kill -9`
    stock                    eight producers of an ordinary client

All brokers have their default settings. Tidelog gets new nodes for each run. Kafka is started and
warmed up once, and is stopped with SIGSTOP while another broker runs. Brokers are paired by what an
acknowledgement means:

    X  Tidelog synced, Kafka with its defaults: it acknowledges from the page cache
    F  both sync before they acknowledge (flush.messages=1 on Kafka's topic)
    P  both acknowledge from the page cache (wal.durability=page-cache)

A sustained rate counts the time until the disk is idle. On a volume of scripts/with-volume, the
default loads are those that the disk limits, and --into fills the volume's own part of a document.

A run that other processes disturb is repeated once. If that is disturbed too, its round is repeated
for all brokers, at most four times. Each round is saved at once: a later call with the same --out
measures only the rounds that are missing or had errors, and may name other --loads. --into
publishes only the loads with at least three undisturbed rounds without errors (one on a simulated
volume), and names the others. The goals and pair P are printed, never published.

Whatever was started is ended, and its data removed. Needs Linux and Rust; scripts/compare installs
the rest. TIDELOG_BIN=PATH names a release build of Tidelog that is there already.
"""

import argparse
import json
import math
import re
import shutil
import signal
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TypeVar

from compare.brokers import JVM, Broker, Cluster, await_brokers, is_ready, kafka_cluster
from compare.charts import write_charts
from compare.clusters import FreshCluster, KeptCluster
from compare.disk import DATA_BYTES_MAX, Disk, device_of, simulated_volume
from compare.documents import PARTS, markers, parts_of, put_into
from compare.goals import goals
from compare.loads import all_loads
from compare.publish import SINGLE, objections, rounds_min, tables, why_incomplete
from compare.rounds import ROUNDS_MIN, STRANGERS_MAX, TooBusy, repeat_disturbed
from compare.runs import Host, raft, run, stock_producers, warm_up_cluster
from compare.setup import (
    add_places,
    add_repeats,
    build_name,
    checksum,
    file_system,
    machine,
    output,
)
from compare.tables import Report, Results, figures, read
from compare.warmup import has_settled

Item = TypeVar("Item")

ENDING = [signal.SIGINT, signal.SIGTERM, signal.SIGHUP]
LOADS = [*all_loads()]
STARTS = ["start", "restart"]
ON_REQUEST = ["restart", "stock", "p100x20", "paced100"]
# By the number of nodes.
DEFAULT_LOADS = {1: [load for load in LOADS if load not in ON_REQUEST],
                 3: ["256x1", "p100", "steady100", "p1000", "p10000"]}
WARM_UP_SECONDS = {1: 60, 3: 180}
VOLUME_LOADS = ["stock", "p4", "p100", "p100x20", "paced100", "p1000"]
VOLUME_WARM_UP_SECONDS = 30
# With less free space for each node, or for the write-ahead log, runs would be too short.
NODE_BYTES_MIN, WAL_BYTES_MIN = 5 * 10**9, 3 * 10**9
# None affects a load. With the first two, a deleted topic's files are gone at once, from the start
# on. With the third, the controller doesn't fence the brokers when they continue after SIGSTOP.
KEPT_KAFKA = ["log.segment.delete.delay.ms=100", "log.initial.task.delay.ms=1000",
              "broker.session.timeout.ms=3600000"]


def main() -> None:
    arguments = parse_arguments()
    out = arguments.show
    if not out:
        for number in ENDING:
            signal.signal(number, end)
        out = arguments.out or Path(tempfile.mkdtemp(prefix="tidelog-compare-"))
        out.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix="compare-", dir=arguments.dir) as data:
            check_disk(Path(data), arguments.in_memory, arguments.nodes * NODE_BYTES_MIN)
            if arguments.wal_dir:
                check_disk(arguments.wal_dir, arguments.in_memory, WAL_BYTES_MIN, "--wal-dir")
            compare(arguments, out, Disk(Path(data)))
        say(f"what was measured is in {out}")
    results = Results(out, arguments.loads)
    print(tables(results, is_published=False), goals(results), sep="\n", flush=True)
    if arguments.into and arguments.show:
        publish(results, arguments.into)
    elif arguments.into:
        publish_complete_loads(out, arguments.loads, arguments.into)


def publish_complete_loads(out: Path, loads: list[str], documents: list[Path]) -> None:
    """One failed load doesn't void the others. The published conditions name it, and say why."""
    reasons = {load: objections(Results(out, [load])) for load in loads}
    complete = [load for load in loads if not reasons[load]]
    results = Results(out, complete or loads)
    left_out = [f"`{load}`, because {why_incomplete(Results(out, [load]), load)}"
                for load in loads if reasons[load]]
    if left_out:
        results.setup["described"]["Left out"] = "; ".join(left_out)
    publish(results, documents)
    if left_out:
        sys.exit("\n".join([f"Only {','.join(complete)} were published:",
                            *(line for lines in reasons.values() for line in lines),
                            f"The same command with --out {out} repeats the missing and failed "
                            "rounds."]))


def publish(results: Results, documents: list[Path]) -> None:
    if reasons := objections(results):
        sys.exit("\n".join(["Nothing was published:", *reasons,
                            "The same command with --out DIRECTORY repeats the missing and failed "
                            "rounds. --loads leaves loads out."]))
    text = tables(results, is_published=True)
    for document in documents:
        if results.setup.get("volume"):
            put_into(document, {"volume": text})
        elif results.setup["nodes"] == 1:
            put_into(document, {"generated": write_charts(results, document.parent) + text})
        else:
            put_into(document, {"cluster": text})


def compare(arguments: argparse.Namespace, out: Path, disk: Disk) -> None:
    """Measures the rounds that `out` doesn't have yet, all rounds of one load after another."""
    subjects = chosen_subjects(arguments)
    note_setup(out / "setup.json", setup(arguments, disk.directory, subjects))
    numbers = range(1, arguments.rounds + 1)
    rounds = [(load, number) for load in arguments.loads for number in numbers
              if not is_measured(out, load, subjects, number)]
    say(f"this takes about {minutes(arguments, subjects, rounds)} min; figures go to {out}")
    with ExitStack() as stack:
        comparison = Comparison(arguments, out, disk, subjects)
        comparison.start_hosts(stack, {load for load, _ in rounds})
        for load, number in rounds:
            try:
                comparison.measure_round(load, number)
            except TooBusy as error:
                say(str(error))
    if arguments.raft:
        say("reads of Raft's log")
        write(out / "raft.tidelog.1.json", raft())


@dataclass
class Comparison:
    """The brokers of a comparison, and the directory that their figures go to."""

    arguments: argparse.Namespace
    out: Path
    disk: Disk
    subjects: list[Report]
    hosts: dict[str, Host] = field(default_factory=dict)

    def start_hosts(self, stack: ExitStack, loads: set[str]) -> None:
        """Starts Kafka if these loads need it, and warms up the brokers that are kept."""
        arguments, disk = self.arguments, self.disk
        self.hosts = {"tidelog": FreshCluster(arguments, disk),
                      "tidelog-cached": FreshCluster(arguments, disk, "wal.durability=page-cache")}
        kafka_disks = {"kafka": [disk]}
        if arguments.wal_dir:
            wal_disk = Disk(arguments.wal_dir)
            self.hosts["tidelog-wal"] = FreshCluster(arguments, disk, wal_disk=wal_disk)
            kafka_disks["kafka-two-disks"] = [disk, wal_disk]
        kept = {name: KeptCluster(Cluster([Broker(address)], arguments.nodes), disk)
                for name, address in other_brokers(arguments).items()}
        for name, disks in kafka_disks.items():
            if any(subject["broker"] == name and (loads & set(subject["loads"])) - set(STARTS)
                   for subject in self.subjects):
                kept[name] = self.start_kafka(stack, disks)
        for name, host in kept.items():
            self.hosts[name] = host
            if not host.cluster.home:
                stack.callback(host.delete_topics)
            say(f"warming up {name}")
            rates = warm_up_cluster(arguments, host)
            if rates:
                say(f"the last slices of {name}'s warm-up: {rates}")
            if arguments.into and not all(map(has_settled, rates.values())):
                sys.exit(f"{name} still gets faster, so nothing could be published: run this again")
            write(self.out / f"warm.{name}.1.json", {"warm_up": rates})

    def start_kafka(self, stack: ExitStack, disks: list[Disk]) -> KeptCluster:
        """Starts Kafka with a log directory on each disk, and pauses it."""
        homes = [Path(stack.enter_context(tempfile.TemporaryDirectory(dir=disk.directory)))
                 for disk in disks]
        settings = [*KEPT_KAFKA]
        if len(homes) > 1:  # only with one node; it replaces the key's earlier value
            settings.append(f"log.dirs={','.join(str(home / 'node1') for home in homes)}")
        cluster = stack.enter_context(
            kafka_cluster(self.arguments, homes[0], self.arguments.nodes, *settings))
        stack.callback(cluster.send, signal.SIGKILL)  # its shutdown can take minutes
        await_brokers(cluster)
        cluster.send(signal.SIGSTOP)
        return KeptCluster(cluster, *disks)

    def measure_round(self, load: str, number: int) -> None:
        """Gives a load to each broker, in changing order, and saves the undisturbed round."""
        taking = [subject for subject in self.subjects if load in subject["loads"]]
        measure = partial(self.attempt_round, load, number, rotated(taking, number))
        reports = repeat_disturbed(f"round {number} of {load}", measure,
                                   self.arguments.allow_disturbed, self.arguments.repeats)
        for name, report in reports.items():
            write(self.out / f"{load}.{name}.{number}.json", report)
        if load == "stock" and not self.arguments.volume:
            write(self.out / f"stock.mock.{number}.json",
                  stock_producers(self.arguments, "mock", "compare"))
        if load == "p4" and not self.arguments.in_memory:
            self.disk.settle()
            write(self.out / f"disk.alone.{number}.json", {"mb": self.disk.write_rate()})

    def attempt_round(self, name: str, number: int,
                      subjects: list[Report]) -> tuple[dict[str, Report], float]:
        """The reports by subject, and the worst disturbance of their runs."""
        arguments, reports = self.arguments, {}
        load = all_loads(arguments.nodes, arguments.duration)[name]
        for subject in subjects:
            host = self.hosts["tidelog" if name in STARTS else subject["broker"]]
            reports[subject["name"]] = report = run(arguments, name, load, host, subject)
            say(f"round {number}, {name}, {subject['title']}: {summary(figures(report))}")
            if report.get("strangers", 0) > STRANGERS_MAX and not arguments.allow_disturbed:
                break  # the round will be discarded
        return reports, max(report.get("strangers", 0) for report in reports.values())


def chosen_subjects(arguments: argparse.Namespace) -> list[Report]:
    """The columns of the tables, each with its loads and with the pair that its ratio is of."""
    is_single = arguments.nodes == 1
    # Three JVMs with 30,000 replicas need a machine each.
    kafkas = [load for load in LOADS if is_single or not load.endswith("10000")]
    known: list[Report] = [
        {"name": "tidelog", "title": "Tidelog", "broker": "tidelog", "loads": LOADS},
        {"name": "kafka", "title": "Kafka", "broker": "kafka", "loads": kafkas,
         "pair": "X", "of": ["tidelog", "kafka"]},
        {"name": "kafka-synced", "title": "Kafka, synced", "broker": "kafka",
         "loads": ["32x1", "p100"], "topic": {"flush.messages": "1"},
         "pair": "F", "of": ["tidelog", "kafka-synced"]},
        {"name": "tidelog-cached", "title": "Tidelog, page cache", "broker": "tidelog-cached",
         "loads": SINGLE, "pair": "P", "of": ["tidelog-cached", "kafka"]},
    ]
    names = {name for each in known if each.get("pair") in arguments.pairs for name in each["of"]}
    if arguments.wal_dir:
        written_twice, pair = ["p100", "p1000", "p10000"], ["tidelog-wal", "kafka-two-disks"]
        known += [{"name": "tidelog-wal", "title": "Tidelog, `wal.dir`", "broker": "tidelog-wal",
                   "loads": written_twice},
                  {"name": "kafka-two-disks", "title": "Kafka, two `log.dirs`",
                   "broker": "kafka-two-disks", "loads": written_twice, "of": pair}]
        names.update(pair)
    others = [{"name": name, "title": f"{name}, as it is set up", "broker": name,
               "loads": [load for load in LOADS if load not in STARTS], "of": ["tidelog", name]}
              for name in other_brokers(arguments)]
    return [subject for subject in known if subject["name"] in names] + others


def other_brokers(arguments: argparse.Namespace) -> dict[str, str]:
    return dict(broker.split("=", 1) for broker in arguments.broker)


def is_measured(out: Path, load: str, subjects: list[Report], number: int) -> bool:
    files = [out / f"{load}.{subject['name']}.{number}.json"
             for subject in subjects if load in subject["loads"]]
    return all(file.exists() and not read(file)["errors"] for file in files)


def minutes(arguments: argparse.Namespace, subjects: list[Report],
            rounds: list[tuple[str, int]]) -> int:
    """An estimate, with some seconds around each run for its topics and its deferred writes."""
    loads = all_loads()
    runs = [loads[load] for load, _ in rounds for subject in subjects if load in subject["loads"]]
    seconds = sum((load.warmup + load.duration) * arguments.duration + 7 for load in runs)
    return math.ceil((seconds + arguments.warmup + 120) / 60)


def summary(found: Report) -> str:
    if found["errors"]:
        return f"errors, {', '.join(found['errors'])[:500]}"
    units = {"restart_ms": "ms", "start_ms": "ms", "rate": "requests/s", "mb": "MB/s",
             "sustained": "MB/s sustained", "p99": "ms at the 99th percentile"}
    return ", ".join(f"{found[key]:,.0f} {unit}" for key, unit in units.items() if key in found)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/compare", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=1, choices=[*DEFAULT_LOADS],
                        help="of each broker; every node has a replica of every partition")
    parser.add_argument("--full", action="store_true", help="every load, 5 rounds of 30 s")
    parser.add_argument("--loads", help=f"some of {','.join(LOADS)}")
    parser.add_argument("--pairs", help="some of X, F and P; X,F on one node, X on three "
                                        "or on a simulated volume")
    parser.add_argument("--rounds", type=int, help=f"1 by default, {ROUNDS_MIN} with --into")
    parser.add_argument("--duration", type=int, help="measured seconds of most runs (default: 8)")
    parser.add_argument("--warmup", type=int, metavar="SECONDS",
                        help="Kafka's shortest warm-up; 60 on one node, 180 on three, "
                             f"{VOLUME_WARM_UP_SECONDS} on a simulated volume")
    parser.add_argument("--wal-dir", type=Path, metavar="DIRECTORY",
                        help="a second disk: also measure Tidelog with its wal.dir there, and "
                             "Kafka with a second entry of log.dirs")
    parser.add_argument("--broker", action="append", default=[], metavar="NAME=HOST:PORT",
                        help="compare with this one too; it must be running; may be repeated")
    parser.add_argument("--in-memory", action="store_true",
                        help="let --dir be a tmpfs: shows what brokers do where no disk limits "
                             "them, and nothing about durability")
    parser.add_argument("--out", type=Path, help="keep the figures here, and use those it has")
    parser.add_argument("--show", type=Path, metavar="DIRECTORY", help="only print its tables")
    parser.add_argument("--raft", action="store_true",
                        help="time reads of Raft's log too, which `cargo bench` builds first")
    parser.add_argument("--python", type=Path, help=argparse.SUPPRESS)
    add_places(parser)
    add_repeats(parser)
    arguments = parser.parse_args()
    check_directories(parser, arguments)
    arguments.volume = None if arguments.show else simulated_volume(arguments.dir)
    add_defaults(arguments)
    check_choices(parser, arguments)
    check_documents(parser, arguments)
    return arguments


def check_directories(parser: argparse.ArgumentParser, arguments: argparse.Namespace) -> None:
    for flag, directory in [("--dir", arguments.dir), ("--wal-dir", arguments.wal_dir)]:
        if directory and not directory.is_dir():
            parser.error(f"{flag} {directory}: there is no such directory")
    if arguments.wal_dir and arguments.nodes > 1:
        parser.error("--wal-dir can only be used with one node")
    if arguments.wal_dir and device_of(arguments.wal_dir) == device_of(arguments.dir):
        parser.error("--wal-dir must be on another device than --dir")


def add_defaults(arguments: argparse.Namespace) -> None:
    nodes = arguments.nodes
    rounds, duration = (5, 30) if arguments.full else (ROUNDS_MIN if arguments.into else 1, 8)
    defaults = {"rounds": rounds, "duration": duration, "warmup": WARM_UP_SECONDS[nodes],
                "pairs": "X,F" if nodes == 1 else "X"}
    if arguments.volume:
        defaults |= {"warmup": VOLUME_WARM_UP_SECONDS, "pairs": "X"}
    for name, value in defaults.items():
        if getattr(arguments, name) is None:
            setattr(arguments, name, value)
    arguments.pairs = set(arguments.pairs.split(","))
    arguments.possible = [load for load in LOADS if nodes == 1 or load not in STARTS]
    if arguments.loads:
        arguments.loads = arguments.loads.split(",")
    elif not arguments.show:
        usual = VOLUME_LOADS if arguments.volume else DEFAULT_LOADS[nodes]
        arguments.loads = arguments.possible if arguments.full else usual


def check_choices(parser: argparse.ArgumentParser, arguments: argparse.Namespace) -> None:
    if arguments.loads:
        if unknown := [load for load in arguments.loads if load not in arguments.possible]:
            parser.error(f"--loads: {', '.join(unknown)}: expected some of "
                         f"{', '.join(arguments.possible)}")
        arguments.loads = [load for load in LOADS if load in arguments.loads]
    if not arguments.pairs <= set("XFP"):
        parser.error("--pairs: expected some of X, F, P")
    if arguments.rounds < 1 or arguments.duration < 1 or arguments.warmup < 0:
        parser.error("--rounds and --duration must be at least 1, --warmup at least 0")
    if not all(re.fullmatch(r"[^=]+=.+:\d+", broker) for broker in arguments.broker):
        parser.error("--broker: expected NAME=HOST:PORT, such as Other=127.0.0.1:9092")
    names = [broker.split("=", 1)[0] for broker in arguments.broker]
    for name in names:  # it becomes a part of files' names
        if not re.fullmatch(r"(?!tidelog|kafka|mock)[\w-]+", name) or names.count(name) > 1:
            parser.error(f"--broker: {name!r}: expected a unique name of letters, digits, - and _ "
                         "that doesn't begin with tidelog, kafka or mock")
    for name, address in other_brokers(arguments).items():
        if not is_ready(address):
            parser.error(f"--broker {name}={address}: no broker responds there")


def check_documents(parser: argparse.ArgumentParser, arguments: argparse.Namespace) -> None:
    """Refuses, before anything is measured, a run whose figures can't be published."""
    part = "volume" if arguments.volume else "generated" if arguments.nodes == 1 else "cluster"
    for document in arguments.into:
        if not set(parts_of(document)) & set(PARTS if arguments.show else [part]):
            parser.error(f"--into {document}: expected a document with these lines, once:\n"
                         f"{''.join(markers(part))}around {PARTS[part]}")
    if arguments.into and not arguments.show:
        if arguments.rounds < rounds_min(bool(arguments.volume)):
            parser.error(f"--into needs at least {ROUNDS_MIN} rounds")
        if arguments.volume and arguments.nodes > 1:
            parser.error("--into on a simulated volume needs one node")
        if arguments.allow_disturbed or arguments.in_memory or arguments.broker:
            parser.error("--into can't be used with --allow-disturbed, --in-memory or --broker")
        if "X" not in arguments.pairs:
            parser.error("--into needs X among the --pairs")


def check_disk(data: Path, may_be_memory: bool, bytes_min: int = DATA_BYTES_MAX,
               flag: str = "--dir") -> None:
    if file_system(data) in ("tmpfs", "ramfs") and not may_be_memory:
        sys.exit(f"{data} is memory, where syncing costs nothing: name a disk with {flag}, "
                 "or say --in-memory")
    free = shutil.disk_usage(data).free
    if free < bytes_min:
        sys.exit(f"{data} has {free // 10**9} GB free, and this needs {bytes_min // 10**9}: "
                 f"name another disk with {flag}")


def note_setup(file: Path, setup: Report) -> None:
    """Rounds add up only where everything but the day and the loads is the same."""
    if file.exists():
        earlier = json.loads(file.read_text())
        names = sorted((setup.keys() | earlier.keys()) - {"day", "loads"})
        if differing := [name for name in names if setup.get(name) != earlier.get(name)]:
            sys.exit(f"{file.parent} has rounds of another setup ({', '.join(differing)}): name "
                     "another --out")
        setup["loads"] = [load for load in LOADS if load in [*setup["loads"], *earlier["loads"]]]
    write(file, setup)


def setup(arguments: argparse.Namespace, data: Path, subjects: list[Report]) -> Report:
    """What a reader needs to judge the figures, or to measure them again."""
    version = output(arguments.tidelog, "--version").split()[1]
    kafka = next(arguments.kafka.glob("kafka-server-[0-9]*.jar")).stem.split("-")[-1]
    java = output("java", "--version").splitlines()[0]
    client = output(arguments.python, "-c", "import confluent_kafka as c; print(c.libversion()[0])")
    build = checksum(arguments.tidelog)
    described = {
        "Build": build_name(build),
        "Versions": f"Tidelog {version}, Apache Kafka {kafka} on {java}; "
                    f"stock producers: librdkafka {client}",
        "Machine": machine(data),
        "Settings": f"the defaults; for Kafka also `{'`, `'.join(KEPT_KAFKA)}`",
        "Kafka's Java": f"`{' '.join(JVM)}`",
    }
    for title, directory in [("Volume", data), ("Volume of `wal.dir`", arguments.wal_dir)]:
        if directory and (volume := simulated_volume(directory)):
            described[title] = f"simulated by `scripts/with-volume`: {volume}"
    return {"day": time.strftime("%Y-%m-%d"), "nodes": arguments.nodes,
            "seconds": arguments.duration, "warmup": arguments.warmup, "loads": arguments.loads,
            "brokers": arguments.broker, "build": build, "pairs": sorted(arguments.pairs),
            "dir": str(arguments.dir), "in_memory": arguments.in_memory,
            "volume": arguments.volume, "has_wal_dir": bool(arguments.wal_dir),
            "described": described, "subjects": subjects}


def end(*_: object) -> None:
    """Leaves every block, and so ends every broker; nothing may interrupt that."""
    for number in ENDING:
        signal.signal(number, signal.SIG_IGN)
    sys.exit("ended before all was measured")


def rotated(items: list[Item], places: int) -> list[Item]:
    places %= len(items)
    return items[places:] + items[:places]


def write(file: Path, value: Report) -> None:
    file.write_text(json.dumps(value, indent=2, default=str) + "\n")


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
