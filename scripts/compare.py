#!/usr/bin/env python3
"""Runs the same loads in turn against Tidelog and Apache Kafka, and says how they compare.

    scripts/compare                      every load once, for 5 s: some ten minutes
    scripts/compare --full               every load, five rounds of 30 s: some two hours
    scripts/compare --loads 128x100,1x1 --rounds 5 --duration 10
    scripts/compare --into docs/performance.md README.md      three rounds, then publishes
    scripts/compare --broker Other=127.0.0.1:9092     a third one, which runs already
    scripts/compare --show DIRECTORY     prints the tables of an earlier comparison again

A round starts every broker on a fresh data directory, warms each up until it gets no faster, and
then gives each load to one broker after the other, every time with a fresh topic. Two loads are not the load tool's:
`stock` is eight producers of an ordinary client, `restart` a start after `kill -9`. The first table
says of each goal whether it was reached. Brokers are paired by what an acknowledgement means:

    X  Tidelog synced, Kafka as it comes: it acknowledges from the page cache
    F  both sync before they acknowledge (flush.messages=1 on Kafka's topic)
    P  both acknowledge from the page cache (wal.durability=page-cache)

If other processes disturb a round of a load, that round is repeated for all brokers; after four
attempts the script stops. --into publishes only figures from at least three undisturbed rounds
without errors. The goals and the tables about Tidelog's disk use are printed, never published.

Whatever was started is ended, and its data removed. Needs Linux and Rust; scripts/compare brings
the rest. TIDELOG_BIN=PATH names a release build of Tidelog that is there already.
"""

import argparse
import hashlib
import json
import math
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from compare_brokers import (
    JVM,
    PARTITIONS,
    RETENTION,
    TOPIC,
    Broker,
    is_ready,
    kafka,
    settle,
    tidelog,
)
from compare_disk import add_disk
from compare_documents import PARTS, markers, parts_of, put_into
from compare_loads import LOADS, raft, run, stock_producers, warm_up_all
from compare_publish import objections, published
from compare_rounds import (
    ROUNDS_MIN,
    DisturbanceMeter,
    TooBusy,
    discard_round,
    repeat_disturbed,
)
from compare_summary import headlines
from compare_tables import Results, markdown, read

MIB = 1 << 20
DISK_BYTES = 20 << 30
IDLE_SECONDS = 2
ENDING = [signal.SIGINT, signal.SIGTERM, signal.SIGHUP]

# The columns of the tables, and which is divided by which. Two may share a broker. Each takes the
# loads in which what it promises makes a difference.
SUBJECTS = [
    {"name": "tidelog", "title": "Tidelog, synced", "broker": "tidelog", "loads": [*LOADS]},
    {"name": "kafka", "title": "Kafka, page cache", "broker": "kafka", "loads": [*LOADS],
     "pair": "X", "of": ["tidelog", "kafka"]},
    {"name": "kafka-synced", "title": "Kafka, synced", "broker": "kafka",
     "loads": [load for load in LOADS if load[0].isdigit()],
     "topic": {"flush.messages": "1"}, "pair": "F", "of": ["tidelog", "kafka-synced"]},
    {"name": "tidelog-cached", "title": "Tidelog, page cache", "broker": "tidelog-cached",
     "loads": ["1x1", "32x1", "128x1"],
     "pair": "P", "of": ["tidelog-cached", "kafka"]},
]


def main():
    arguments = parse_arguments()
    out = arguments.show
    if not out:
        for number in ENDING:
            signal.signal(number, end)
        out = arguments.out or Path(tempfile.mkdtemp(prefix="tidelog-compare-"))
        out.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix="compare-", dir=arguments.dir) as data:
            check_disk(data, arguments.in_memory)
            compare(arguments, out, Path(data))
    results = Results(out)
    tables = markdown(results, {load: title for load, (title, _) in LOADS.items()})
    if not arguments.show:
        draw(arguments.tidelog, out)
        say(f"what was measured is in {out}")
    print(tables, flush=True)
    if arguments.into:
        publish(results, out, arguments.into)


def publish(results: Results, out: Path, documents: list[Path]) -> None:
    if reasons := objections(results):
        sys.exit("\n".join(["Nothing was published:", *reasons]))
    picture = out / "report.svg"
    for document in documents:
        tables = published(results)
        if "generated" in parts_of(document):
            copy = document.with_suffix(".svg")
            copy.unlink(missing_ok=True)  # it shows the figures that are being replaced
            if picture.exists():
                shutil.copyfile(picture, copy)
                tables += f"\n![Requests a second and latency, by number of clients]({copy.name})\n"
        put_into(document, {"generated": tables, "figures": headlines(results)})


def parse_arguments():
    parser = argparse.ArgumentParser(
        prog="scripts/compare", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--full", action="store_true", help="every load, 5 rounds of 30 s")
    parser.add_argument("--loads", help=f"some of {','.join(LOADS)}")
    parser.add_argument("--pairs", default="X,F,P", help="only some of X, F and P")
    parser.add_argument("--rounds", type=int, help=f"1 by default, {ROUNDS_MIN} with --into")
    parser.add_argument("--allow-disturbed", action="store_true",
                        help="keep disturbed rounds instead of repeating them; not with --into")
    parser.add_argument("--duration", type=int, help="measured seconds of one run")
    parser.add_argument("--broker", action="append", default=[], metavar="NAME=HOST:PORT",
                        help="compare with this one too; it must be running; may be repeated")
    parser.add_argument("--dir", type=Path, default=tempfile.gettempdir(),
                        help="where data directories go: on the disk that is to be measured")
    parser.add_argument("--in-memory", action="store_true",
                        help="let --dir be a tmpfs: shows what brokers do where no disk limits "
                             "them, and nothing about durability")
    parser.add_argument("--out", type=Path, help="keep the figures here; rounds there add up")
    parser.add_argument("--show", type=Path, metavar="DIRECTORY", help="only print its tables")
    parser.add_argument("--into", type=Path, metavar="FILE.md", nargs="+", default=[],
                        help="publish the figures in these documents, and put "
                             "the picture beside the one with the tables")
    parser.add_argument("--raft", action="store_true",
                        help="time reads of Raft's log too, which `cargo bench` builds first; "
                             "scripts/compare does so unless loads or TIDELOG_BIN are given")
    parser.add_argument("--disk", type=Path, metavar="PROGRAM",
                        help="a build of benches/disk.rs, which measures the disk behind each "
                             "synced load; scripts/compare builds it unless TIDELOG_BIN is given")
    parser.add_argument("--tidelog", help=argparse.SUPPRESS)
    parser.add_argument("--kafka", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--python", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    rounds, duration = (5, 30) if arguments.full else (ROUNDS_MIN if arguments.into else 1, 5)
    arguments.rounds = arguments.rounds or rounds
    arguments.duration = arguments.duration or duration
    if arguments.in_memory:  # there is no disk
        arguments.disk = None
    if arguments.disk and not shutil.which(arguments.disk.absolute()):
        parser.error(f"--disk {arguments.disk}: there is no such program")
    asked = arguments.loads.split(",") if arguments.loads else [*LOADS]
    arguments.loads = [load for load in LOADS if load in asked]
    unknown = [load for load in asked if load not in LOADS]
    if unknown:
        parser.error(f"--loads: {', '.join(unknown)}: expected some of {', '.join(LOADS)}")
    pairs = {subject["pair"] for subject in SUBJECTS if "pair" in subject}
    arguments.pairs = set(arguments.pairs.split(","))
    if not arguments.pairs <= pairs:
        parser.error(f"--pairs: expected some of {', '.join(sorted(pairs))}")
    if "open" in asked and not any(load.endswith("x100") for load in asked):
        parser.error("--loads: `open` needs one such as 32x100 too, to know Kafka's best rate")
    for document in arguments.into:
        if not parts_of(document):
            expected = "\nor\n".join("".join(markers(part)) + f"around {what}"
                                     for part, what in PARTS.items())
            parser.error(f"--into {document}: expected a document with these lines, once:\n"
                         f"{expected}")
    if arguments.into and not arguments.show:
        earlier = last_round(arguments.out) if arguments.out else 0
        if earlier + arguments.rounds < ROUNDS_MIN:
            parser.error(f"--into needs at least {ROUNDS_MIN} rounds")
        if arguments.allow_disturbed or arguments.in_memory or arguments.broker:
            parser.error("--into can't be used with --allow-disturbed, --in-memory or --broker")
        if "X" not in arguments.pairs:
            parser.error("--into needs X among the --pairs")
    if not all(re.fullmatch(r"[^=]+=.+:\d+", broker) for broker in arguments.broker):
        parser.error("--broker: expected NAME=HOST:PORT, such as Other=127.0.0.1:9092")
    names = [broker.split("=", 1)[0] for broker in arguments.broker]
    taken = [subject["name"] for subject in SUBJECTS]
    for name in names:  # it becomes a part of files' names
        if not re.fullmatch(r"[\w-]+", name) or name in taken or names.count(name) > 1:
            parser.error(f"--broker: {name!r}: expected letters, digits, - and _, and none of "
                         f"{', '.join(taken)} or another broker's name")
    return arguments


def draw(tidelog, out):
    """The page and the picture of the load tool, throughput and latency by connections."""
    files = []
    for subject in json.loads((out / "setup.json").read_text())["subjects"]:
        found = sorted(out.glob(f"*x100.{subject['name']}.*.json"))
        reports = [json.loads(file.read_text()) for file in found]
        reports = [report for report in reports if "runs" in report]
        if reports:
            files.append(out / f"{subject['name']}.json")
            runs = [run for report in reports for run in report["runs"]]
            write(files[-1], {**reports[0], "runs": runs})
    if files:
        drawn = ["--html", out / "report.html", "--svg", out / "report.svg"]
        subprocess.run([tidelog, "bench", "report", *files, *drawn], check=True,
                       stdout=subprocess.DEVNULL)


def end(*_):
    """Leaves every block, and so ends every broker; nothing may interrupt that."""
    for number in ENDING:
        signal.signal(number, signal.SIG_IGN)
    sys.exit("ended before all was measured")


def compare(arguments, out, data):
    """Adds rounds to those that are in `out` already."""
    named = dict(broker.split("=", 1) for broker in arguments.broker)
    for name, address in named.items():
        if not is_ready(address):
            sys.exit(f"--broker {name}={address}: nobody answers there")
    pairs = [subject["of"] for subject in SUBJECTS if subject.get("pair") in arguments.pairs]
    subjects = [subject for subject in SUBJECTS
                if any(subject["name"] in pair for pair in pairs)] + [
        {"name": name, "title": f"{name}, as it is set up", "broker": name,
         "loads": [load for load in LOADS if load != "restart"],
         "pair": "ratio", "of": ["tidelog", name]} for name in named
    ]
    note_setup(out / "setup.json", setup(arguments, data, subjects))
    say(f"this takes about {minutes(arguments, subjects)} min; figures go to {out}")
    first = 1 + last_round(out)
    for number in range(first, first + arguments.rounds):
        try:
            with ExitStack() as stack:
                brokers = {name: Broker(address) for name, address in named.items()}
                brokers |= start_all(stack, arguments, data, out, number)
                warm_up_all(arguments, out, brokers, subjects, number)
                for turn, load in enumerate(rotated(arguments.loads, number - 1)):
                    taking = [subject for subject in subjects if load in subject["loads"]]
                    # Nobody is always the first, nor always behind the same load.
                    measure = partial(measure_load, arguments, out, data, brokers,
                                      rotated(taking, number + turn), load, number)
                    repeat_disturbed(f"round {number} of {load}", measure,
                                     arguments.allow_disturbed)
                    if load == "stock":
                        most = stock_producers(arguments, "mock", "compare", arguments.duration)
                        write(out / f"stock.mock.{number}.json", most)
        except TooBusy:
            discard_round(out, number)
            say(f"the finished rounds are in {out}; --out {out} adds more to them")
            raise
    if arguments.raft:
        say("reads of Raft's log")
        write(out / "raft.tidelog.1.json", raft())


def last_round(out: Path) -> int:
    return max((int(file.stem.split(".")[2]) for file in out.glob("*.*.*.json")), default=0)


def measure_load(arguments: argparse.Namespace, out: Path, data: Path, brokers: dict[str, Broker],
                 subjects: list[dict[str, Any]], load: str, number: int) -> tuple[None, float]:
    """Runs one round of a load into its files, and returns the worst disturbance of its runs."""
    shares = []
    for subject in subjects:
        file = out / f"{load}.{subject['name']}.{number}.json"
        run(arguments, out, load, brokers[subject["broker"]], subject, file)
        settle(brokers.values())
        if arguments.disk and subject["name"] == "tidelog":
            add_disk(arguments.disk, data, file)
        found = read(file)
        say(f"round {number}, {load}, {subject['title']}: {summary(found)}")
        shares.append(found.get("strangers", 0))
    return None, max(shares)


def minutes(arguments, subjects):
    """Roughly: beside each run lie a new topic and the wait until all is written, before them the
    warm-up, and `restart` takes longer."""
    runs = [(subject["broker"], load) for subject in subjects for load in arguments.loads
            if load in subject["loads"]]
    seconds = len(runs) * (arguments.duration + 6) + len(set(runs)) * 4 + 30
    return math.ceil(arguments.rounds * seconds / 60)


def summary(found):
    if found["errors"]:
        return f"errors, {', '.join(found['errors'])}"
    return f"{found['restart_ms']:,.0f} ms" if "restart_ms" in found else f"{found['rate']:,.0f}/s"


def start_all(stack, arguments, data, out, number):
    """One broker after the other on a fresh directory, each looked at while it is idle."""
    home = data / str(number)
    stack.callback(shutil.rmtree, home, ignore_errors=True)
    start = {
        "tidelog": lambda home: tidelog(arguments, home),
        "tidelog-cached": lambda home: tidelog(arguments, home, "wal.durability=page-cache"),
        "kafka": lambda home: kafka(arguments, home),
    }
    brokers = {}
    for name, starting in start.items():
        measure = partial(measure_start, stack.enter_context(ExitStack()), starting, home / name,
                          out / f"start.{name}.{number}.json")
        brokers[name] = repeat_disturbed(f"round {number} of the start of {name}", measure,
                                         arguments.allow_disturbed)
    return brokers


def measure_start(running: ExitStack, start: Callable[[Path], AbstractContextManager[Broker]],
                  home: Path, file: Path) -> tuple[Broker, float]:
    """Starts a broker on a new directory, in place of the previous attempt's."""
    running.close()
    shutil.rmtree(home, ignore_errors=True)
    home.mkdir(parents=True)
    meter = DisturbanceMeter()
    broker = running.enter_context(start(home))
    time.sleep(IDLE_SECONDS)  # so long it is left alone before its memory is read
    idle = broker.process("status", "VmRSS") / 1024
    share = meter.share(broker.cpu_seconds())
    write(file, {"start_ms": broker.start_ms, "idle_mib": idle, "strangers": share})
    return broker, share


def rotated(items, places):
    places %= len(items)
    return items[places:] + items[:places]


def check_disk(data, may_be_memory):
    if file_system(data) in ("tmpfs", "ramfs") and not may_be_memory:
        sys.exit(f"{data} is memory, where syncing costs nothing: name a disk with --dir, "
                 "or say --in-memory")
    free = shutil.disk_usage(data).free
    if free < DISK_BYTES:
        sys.exit(f"{data} has {free >> 30} GiB free, and this needs {DISK_BYTES >> 30}: "
                 "name another disk with --dir")


def file_system(path):
    return output("df", "--output=fstype", path).split()[-1]


def note_setup(file, setup):
    """Rounds add up only where everything but the day is the same."""
    if file.exists():
        earlier = json.loads(file.read_text())
        names = sorted(setup.keys() | earlier.keys())
        differing = [name for name in names if setup.get(name) != earlier.get(name)]
        if differing not in ([], ["day"]):
            sys.exit(f"{file.parent} has rounds of another setup ({', '.join(differing)}): name "
                     "another --out")
    write(file, setup)


def setup(arguments, data, subjects):
    """What a stranger needs to judge the figures, or to get them again."""
    version = output(arguments.tidelog, "--version").split()[1]
    kafka = next(arguments.kafka.glob("kafka-server-[0-9]*.jar")).stem.split("-")[-1]
    java = output("java", "--version").splitlines()[0]
    client = output(arguments.python, "-c", "import confluent_kafka as c; print(c.libversion()[0])")
    listed = [f"`{key}={value}`" for key, value in {**TOPIC, **RETENTION}.items()]
    build = hashlib.sha256(Path(arguments.tidelog).read_bytes()).hexdigest()
    described = {
        "Build": build_name(build),
        "Versions": f"Tidelog {version}, Apache Kafka {kafka} on {java}; "
                    f"stock producers: librdkafka {client}",
        "Machine": machine(data),
        "All brokers": f"{PARTITIONS} partitions, {', '.join(listed)}",
        "Kafka's Java": f"`{' '.join(JVM)}`",
    }
    return {"day": time.strftime("%Y-%m-%d"), "seconds": arguments.duration,
            "loads": arguments.loads, "brokers": arguments.broker, "build": build,
            "pairs": sorted(arguments.pairs), "dir": str(arguments.dir),
            "in_memory": arguments.in_memory,
            "described": described, "subjects": subjects}


def machine(data: Path) -> str:
    cpu = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    memory = re.search(r"MemTotal:\s+(\d+)", Path("/proc/meminfo").read_text())
    assert memory, "/proc/meminfo has no MemTotal"
    return (f"{cpu[1] if cpu else platform.machine()}, {os.cpu_count()} cores, "
            f"{int(memory[1]) / MIB:.0f} GiB, Linux {platform.release()}, "
            f"{file_system(data)}; brokers and clients share it")


def build_name(sha256: str) -> str:
    """The commit that scripts/compare built, or else the binary's checksum."""
    root = Path(__file__).parents[1]
    if os.environ.get("TIDELOG_BIN") or not (root / ".git").exists():
        return f"a binary with SHA-256 `{sha256[:12]}`"
    commit = output("git", "-C", root, "rev-parse", "--short", "HEAD")
    changes = output("git", "-C", root, "status", "--porcelain", "crates", "Cargo.*")
    return f"`{commit}`" + (" with local changes" if changes else "")


def output(*command):
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


def write(file, value):
    file.write_text(json.dumps(value, indent=2, default=str) + "\n")


def say(text):
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
