"""The loads of a comparison, and how each is measured."""

import json
import mmap
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from compare_brokers import (
    MIB,
    PARTITIONS,
    TOPIC,
    DoesNotStart,
    kafka,
    killed_and_started_again,
    settle,
    tidelog,
    topic_of,
)
from compare_rounds import DisturbanceMeter
from compare_tables import figures, read
from compare_warmup import SLICE_SECONDS, warm_up

# Runs that the load tool does not count: of what is read, this brings the topic into the page cache.
READ_AHEAD_SECONDS = 3


def produce(connections, inflight, records):
    title = f"{connections} × {inflight} in flight, {records} × 100 B"
    return title, ["--concurrency", connections, "--inflight", inflight,
                   "--batch-records", records, "--message-size", 100]


# Each with its title, and with what the load tool is told if that measures it.
LOADS = {
    "1x100": produce(1, 5, 100),
    "8x100": produce(8, 5, 100),
    "32x100": produce(32, 5, 100),
    "128x100": produce(128, 5, 100),
    "256x100": produce(256, 5, 100),
    "1x1": produce(1, 1, 1),
    "32x1": produce(32, 1, 1),
    "128x1": produce(128, 1, 1),
    "open": ("32 × 100 × 100 B, at half of Kafka's best rate", produce(32, 5, 100)[1]),
    "trip": ("producer to consumer, single records, at half of the slowest broker's best rate", [
        "--mode", "round-trip", "--batch-records", 1, "--message-size", 100,
        "--concurrency", 4]),
    "fetch": ("catch-up, 4 MiB a fetch", ["--mode", "consume", "--repeat"]),
    "stock": ("8 stock producers, 100 B a record", None),
    "restart": ("start after `kill -9`", None),
}
# What `fetch` reads: 2,000 batches of 1,000 records, some 220 MiB on every broker, which retention
# leaves alone.
HISTORY = ["--concurrency", 8, "--batch-records", 1000, "--message-size", 100,
           "--rate", 400, "--warmup", "0s", "--duration", "5s"]
# What is there when a broker is killed: 1 GB of values, which all stay.
GIGABYTE = ["--concurrency", 8, "--batch-records", 1000, "--message-size", 100, "--rate", 1000,
            "--warmup", "0s", "--duration", "10s", "--partitions", PARTITIONS, "--keep-topic"]
# Who is killed, by the subject's name; each is a broker of its own.
KILLED = {"tidelog": tidelog, "kafka": kafka}


def warm_up_all(arguments, out, brokers, subjects, number):
    """Warms each broker up for its loads, and notes the rates that each load rose to."""
    for name, broker in brokers.items():
        taken = {load for subject in subjects if subject["broker"] == name
                 for load in subject["loads"] if load in arguments.loads}
        needed = {warming(load) for load in taken} - {None}
        rates = {load: warm_up_for(arguments, broker, load) for load in LOADS if load in needed}
        (out / f"warm.{name}.{number}.json").write_text(json.dumps({"warm_up": rates}) + "\n")
        settle(brokers.values())


def warming(load):
    """The load that prepares a broker for this one; the number of connections matters little."""
    if load == "restart":  # starts brokers of its own
        return None
    if load in ["open", "stock"]:
        return "32x100"
    return f"32x{load.split('x')[1]}" if load[0].isdigit() else load


def warm_up_for(arguments, broker, load):
    """The rates of a load, each slice on the same topic and as fast as the broker can."""
    flags = [*LOADS[load][1], "--warmup", "0s", "--duration", SLICE_SECONDS]
    try:
        with topic_of(broker, TOPIC) as topic:
            if load == "fetch":
                bench(arguments, broker, topic, HISTORY)
            return warm_up(lambda: figures(bench(arguments, broker, topic, flags))["rate"])
    except (ConnectionError, TimeoutError):
        return []  # its own runs will say so


def run(arguments, out, load, broker, subject, file):
    """One load, on a fresh topic or a fresh broker, measured into `file`."""
    meter = DisturbanceMeter(broker.cpu_seconds() if broker.pid else 0)
    if load == "restart":
        try:
            measured = restart(arguments, KILLED[subject["name"]])
        except DoesNotStart as error:
            print(error, file=sys.stderr, flush=True)
            measured = {"errors": ["the broker does not start"]}
    else:
        more = ["--label", subject["title"]]
        more += ["--rate", SCHEDULES[load](out)] if load in SCHEDULES else []
        settings = {**TOPIC, **subject.get("topic", {})}
        measured = put_on(arguments, broker, settings, load, arguments.duration, *more)
    if broker.pid:  # else nobody can tell it from a stranger
        measured["strangers"] = meter.share(broker.cpu_seconds())
    file.write_text(json.dumps(measured, indent=2) + "\n")


def put_on(arguments, broker, settings, load, seconds, *more):
    """A load on a fresh topic, for so long: the load tool's report, or figures."""
    try:
        with topic_of(broker, settings) as topic:
            if load == "stock":
                return stock(arguments, broker, topic, seconds)
            if load == "fetch":
                bench(arguments, broker, topic, HISTORY)
                more += ("--warmup", READ_AHEAD_SECONDS)
            return bench(arguments, broker, topic, [*LOADS[load][1], *more, "--duration", seconds])
    except (ConnectionError, TimeoutError) as error:
        return nothing(f"the broker is gone: {error}")


def nothing(why):
    """The figures of a load that a broker did not bear: the other loads and brokers go on."""
    return {"rate": 0, "errors": [why]}


def bench(arguments, broker, topic, flags):
    """The load tool's report; figures that say so if it has none."""
    watched = ["--pid", broker.pid] if broker.pid else []
    watched += ["--metrics", broker.metrics] if broker.metrics else []
    with tempfile.TemporaryDirectory() as home:
        file = Path(home, "report.json")
        command = [arguments.tidelog, "bench", *flags, *watched, "--quiet", "--report", file,
                   "--bootstrap-servers", broker.address, "--topic", topic]
        command = [str(word) for word in command]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            print(f"{' '.join(command)}\n{done.stdout}{done.stderr}", file=sys.stderr, flush=True)
        if file.exists():
            return json.loads(file.read_text())
    return nothing("the load tool has measured nothing")


def stock(arguments, broker, topic, seconds):
    """What producers of an ordinary client come to; a request is a record here."""
    before = broker.cpu_seconds() if broker.pid else None
    measured = stock_producers(arguments, broker.address, topic, seconds)
    if broker.pid and measured["rate"]:
        used = broker.cpu_seconds() - before
        measured["cpu"] = 1e6 * used / measured["records"]
    return measured


def stock_producers(arguments, address, topic, seconds):
    """Against `mock`, the broker that their client brings for its own tests, they meet no other."""
    program = [arguments.python, Path(__file__).with_name("compare_stock.py")]
    producers = subprocess.Popen([*program, address, topic, str(seconds)],
                                 stdout=subprocess.PIPE, text=True, start_new_session=True)
    try:
        printed, _ = producers.communicate()
    finally:
        with suppress(ProcessLookupError):  # its own processes, if it was ended before them
            os.killpg(producers.pid, signal.SIGKILL)
    if producers.returncode:
        return nothing("the stock producers have failed")
    return json.loads(printed)


def restart(arguments, start):
    """How long a broker that was killed takes until its first answer, and to read from the disk.

    It is killed with an empty log too: what that takes has nothing to do with recovering records.
    """
    with (tempfile.TemporaryDirectory(prefix="compare-", dir=arguments.dir) as home,
          start(arguments, Path(home)) as fresh, killed_and_started_again(fresh) as broker):
        report = bench(arguments, broker, "history", GIGABYTE)
        errors, written = figures(report)["errors"], bytes_of(report)
        if written < 0.9e9:
            errors.append(f"only {written / 1e6:.0f} MB were written before")
        with killed_and_started_again(broker) as again:
            found = {} if arguments.in_memory else cold(arguments, again, Path(home), errors)
            return {"restart_ms": again.start_ms, "empty_restart_ms": broker.start_ms,
                    "recovery_ms": max(again.start_ms - broker.start_ms, 0), "errors": errors, **found}


def cold(arguments, broker, home, errors):
    """MiB/s of reading the history when the page cache has none of it, and how fast the disk is."""
    settle([broker])
    sizes = {}
    for file in home.rglob("*"):
        with suppress(IsADirectoryError, FileNotFoundError), file.open("rb") as pages:
            os.posix_fadvise(pages.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            sizes[file] = os.fstat(pages.fileno()).st_size
    found = figures(
        bench(arguments, broker, "history", ["--mode", "consume", "--duration", "60s"]))
    errors.extend(found["errors"])
    disk = disk_rate(max(sizes, key=sizes.get))
    return {"cold": found["rate"], "cold_share": disk and found["rate"] / disk}


def disk_rate(file):
    """MiB/s of reading a file past the page cache; nothing where its file system cannot."""
    try:
        opened = os.open(file, os.O_RDONLY | os.O_DIRECT)
    except OSError:
        return None
    begun, read_bytes = time.monotonic(), 0
    with open(opened, "rb", buffering=0) as blocks, mmap.mmap(-1, 4 * MIB) as buffer:
        while read_bytes % len(buffer) == 0 and (count := blocks.readinto(buffer)):
            read_bytes += count
    return read_bytes / MIB / (time.monotonic() - begun)


def raft():
    """Reads of Raft's log, which no client sees: `cargo bench` times them."""
    command = ["cargo", "bench", "-q", "-p", "tidelog-benches", "--bench", "raft_storage", "--",
               "--warm-up-time", "1", "--measurement-time", "2"]
    done = subprocess.run(command, capture_output=True, text=True, check=False,
                          cwd=Path(__file__).parent)
    if done.returncode:
        print(done.stderr, file=sys.stderr)
        return nothing("`cargo bench` has failed")
    return times(done.stdout + done.stderr)


def times(printed):
    """What the benchmark prints: a middle between two bounds, and percentiles of cold reads."""
    found = {"errors": []}
    for key, pattern in {
        "memory_us": r"raft_storage/memory/1\s+time:\s+\[\S+ \S+ (\S+) (\S+)",
        "kept_us": r"raft_storage/lru/1\s+time:\s+\[\S+ \S+ (\S+) (\S+)",
        "files_us": r"cold/1000 from the disk: .*p99 ([\d.]+)(\S+)",
    }.items():
        match = re.search(pattern, printed)
        if not match:
            found["errors"].append(f"`cargo bench` does not say {key}")
            continue
        number, unit = match.groups()
        found[key] = float(number) * {"ps": 1e-6, "ns": 1e-3, "µs": 1, "ms": 1e3, "s": 1e6}[unit]
    return found


def bytes_of(report):
    return sum(measured["bytes"] for run in report.get("runs", [])
               for measured in run["operations"].values())


def half_of_kafkas_best(out):
    """Of the first round, for all brokers and rounds alike."""
    rates = [read(file)["rate"] for file in out.glob("*x100.kafka.1.json")]
    if not rates:
        sys.exit("--loads: `open` needs one such as 32x100 before it, to know Kafka's best rate")
    return round(max(rates) / 2)


def half_of_slowest_best(out):
    """What every broker can keep up with, from the warm-up of the first round."""
    warmed = [json.loads(file.read_text())["warm_up"] for file in out.glob("warm.*.1.json")]
    best = [max(rates["trip"]) for rates in warmed if rates.get("trip")]
    return max(round(min(best, default=0) / 2, -2), 100)


# Loads that are sent on schedule, and how many requests a second that is.
SCHEDULES = {"open": half_of_kafkas_best, "trip": half_of_slowest_best}
