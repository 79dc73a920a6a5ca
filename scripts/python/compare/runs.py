"""Measures one load on one broker: with the load tool, with stock producers, or by a start."""

import argparse
import json
import math
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, nullcontext, suppress
from functools import partial
from pathlib import Path

from compare.brokers import (
    PARTITIONS,
    STOP_SECONDS_MAX,
    Broker,
    Cluster,
    DoesNotStart,
    UsageMeter,
    kafka,
    killed_and_started_again,
    tidelog,
)
from compare.clusters import TOPIC_PARTITIONS_MAX, FreshCluster, KeptCluster, Topics
from compare.disk import Disk, evict, read_rate
from compare.loads import Flags, Load, warm_up_loads
from compare.rounds import STRANGERS_MAX, DisturbanceMeter
from compare.tables import Report, figures, sustained
from compare.warmup import SLICE_SECONDS, has_settled, per_processor_second, warm_up

Host = FreshCluster | KeptCluster

# A broker counts as idle so long after its start.
IDLE_SECONDS = 2
LONG_SLICE_SECONDS = 5
WARM_UP_SERIES_MAX = 3
# Tidelog creates a partition's files at its first spill, which an idle node starts within this
# time. Kafka creates them with the topic. Neither is to do that during a run with many partitions.
IDLE_SPILL_SECONDS = 7
# A run waits, up to a limit, while its nodes use this many processors without a load.
BUSY_PROCESSORS, BUSY_SAMPLE_SECONDS, BUSY_SECONDS_MAX = 0.5, 0.2, 8
# A run ends early at this share of the limit on data, which leaves room for deferred writes.
FULL_SHARE = 0.85
# What a broker holds when it is killed: 1 GB of values.
GIGABYTE: Flags = ["--concurrency", 8, "--batch-records", 1000, "--message-size", 100,
                   "--rate", 1000, "--warmup", "0s", "--duration", "10s",
                   "--partitions", PARTITIONS, "--keep-topic"]
# The loads `start` and `restart` start brokers of their own.
STARTS = {"tidelog": tidelog, "kafka": kafka}


def warm_up_cluster(arguments: argparse.Namespace, host: KeptCluster) -> dict[str, list[float]]:
    """Runs all kinds of load for --warmup seconds, then each until it gets no cheaper. Returns the
    requests per processor second of that part. Each slice has its own topic, to spare the disk."""
    def rate(load: Load, seconds: int) -> float:
        flags = [*load.flags, "--warmup", "0s", "--duration", seconds]
        with host.prepared(load.partitions, {}) as (cluster, topics):
            put_on = partial(bench, arguments, cluster.nodes[0], topics.name, disk=host.disk)
            write_to_all(topics, put_on)  # followers take up to seconds to fetch a new topic
            report = put_on(flags)
        return float(figures(report)["rate"])

    loads, deadline = warm_up_loads(), time.monotonic() + arguments.warmup
    while time.monotonic() < deadline:
        rates = {name: round(rate(load, LONG_SLICE_SECONDS)) for name, load in loads.items()}
        print(f"warm-up, requests/s: {rates}", file=sys.stderr, flush=True)
    # On a slow volume, the rate of a slice depends on the write-back more than on the compiler.
    if not arguments.warmup or arguments.volume:
        return {}
    return {name: until_settled(partial(per_processor_second, host.cluster.cpu_seconds,
                                        partial(rate, load, SLICE_SECONDS)))
            for name, load in loads.items()}


def until_settled(measure: Callable[[], float], seconds_max: float = math.inf) -> list[float]:
    """The rates of the first series of slices that settles, or else those of the last one."""
    deadline = time.monotonic() + seconds_max
    for _ in range(WARM_UP_SERIES_MAX):
        rates = warm_up(measure, deadline)
        if has_settled(rates) or time.monotonic() >= deadline:
            break
    return rates


def run(arguments: argparse.Namespace, name: str, load: Load, host: Host,
        subject: Report) -> Report:
    """The load tool's report or figures. They list a broker's failure as an error.

    A disturbed run is repeated once, which costs less than repeating its round. So is a failed run
    of a kept cluster, because SIGSTOP may have caused the failure. Tidelog's failures stand.
    """
    report = run_once(arguments, name, load, host, subject)
    share, errors = report.get("strangers", 0), figures(report)["errors"]
    if errors:
        is_repeated, why = isinstance(host, KeptCluster), ", ".join(errors)[:500]
    else:
        is_repeated = share > STRANGERS_MAX and not arguments.allow_disturbed
        why = f"other processes took {share:.0%} of the processors"
    if not is_repeated:
        return report
    print(f"{name} of {subject['name']} is repeated: {why}", file=sys.stderr, flush=True)
    return run_once(arguments, name, load, host, subject)


def run_once(arguments: argparse.Namespace, name: str, load: Load, host: Host,
             subject: Report) -> Report:
    try:
        if name in ["start", "restart"]:
            host.disk.settle()
            with tempfile.TemporaryDirectory(dir=host.disk.directory) as home:
                measure = measure_start if name == "start" else measure_restart
                return measure(arguments, subject["name"], Path(home))
        with host.prepared(load.partitions, subject.get("topic", {})) as (cluster, topics):
            if name == "stock":
                return measure_stock(arguments, host, cluster, topics)
            return measure_load(arguments, load, host, cluster, topics)
    except (OSError, DoesNotStart) as error:
        return failure(f"the broker failed: {error}")


def measure_load(arguments: argparse.Namespace, load: Load, host: Host, cluster: Cluster,
                 topics: Topics) -> Report:
    """The load tool's report, with what the load cost the nodes and the disk."""
    disk = host.disk
    put_on = partial(bench, arguments, cluster.nodes[0], topics.name, disk=disk)
    prepare_topics(load, cluster, topics, host, put_on)
    cpu_before, written_before = cluster.cpu_seconds(), written_bytes(host)
    meter, usage, started = DisturbanceMeter(cpu_before), UsageMeter(cluster), time.monotonic()
    with ExitStack() as write_backs:
        if load.counts_writes and cluster.home:
            for each in host.disks:
                write_backs.enter_context(each.early_write_back(load.partitions))
        report = put_on([*topics.flags(), *load.timed_flags(arguments.duration)])
        if not cluster.home:  # an unknown process can't be told from the others on this machine
            return report
        cpu_seconds = cluster.cpu_seconds()
        report["strangers"] = meter.share(cpu_seconds)
        report["usage"] = usage.percentages()
        report["cost"] = {"cpu_seconds": cpu_seconds - cpu_before,
                          "resident_mib": cluster.resident_mib()}
        if load.counts_writes:
            report["cost"] |= flush(host, cluster, started, written_before)
        elif isinstance(host, FreshCluster):
            cluster.send(signal.SIGKILL)  # a shutdown would write files that are removed at once
    return report


def flush(host: Host, cluster: Cluster, started: float, written_before: int) -> Report:
    """Forces all deferred writes. Returns the time and the bytes since the load started."""
    deadline = time.monotonic() + STOP_SECONDS_MAX
    host.flush()
    # A node that takes longer to stop is killed, and its spill is then incomplete.
    is_complete = isinstance(host, KeptCluster) or time.monotonic() < deadline
    return {"seconds_until_idle": time.monotonic() - started if is_complete else None,
            "written_bytes": (written_bytes(host) - written_before) / cluster.replicas}


def written_bytes(host: Host) -> int:
    return sum(disk.written_bytes() for disk in host.disks)


def prepare_topics(load: Load, cluster: Cluster, topics: Topics, host: Host,
                   put_on: Callable[..., Report]) -> None:
    """Writes to every partition, so that all replicas exist, then the load's history if any."""
    is_new = isinstance(host, FreshCluster)
    write_to_all(topics, put_on)
    if is_new and load.counts_writes and load.partitions >= TOPIC_PARTITIONS_MAX:
        time.sleep(IDLE_SPILL_SECONDS)
    if load.history:
        report = put_on([*topics.flags(), *load.history])
        if errors := figures(report)["errors"]:
            raise ConnectionError(f"the backlog was not written: {', '.join(errors)}")
    for disk in host.disks:
        disk.settle()
    await_idle(cluster)
    if load.history and cluster.home:
        evict(cluster.home)


def write_to_all(topics: Topics, put_on: Callable[..., Report]) -> None:
    """Returns once every replica of every partition has a record."""
    put_on([*topics.flags(), "--partitions-per-request", topics.partitions, "--batch-records", 1,
            "--inflight", 1, "--warmup", "0s", "--duration", "50ms"], is_checked=False)


def await_idle(cluster: Cluster) -> None:
    """Waits for the work that follows SIGCONT or a new topic: elections, fetchers, compilation."""
    deadline = time.monotonic() + BUSY_SECONDS_MAX
    while time.monotonic() < deadline:
        before = cluster.cpu_seconds()
        time.sleep(BUSY_SAMPLE_SECONDS)
        if cluster.cpu_seconds() - before < BUSY_PROCESSORS * BUSY_SAMPLE_SECONDS:
            return


def bench(arguments: argparse.Namespace, broker: Broker, topic: str, flags: Flags,
          disk: Disk | None = None, is_checked: bool = True,
          ended: threading.Event | None = None) -> Report:
    """The load tool's report, or figures with an error. Ends the load before `disk` is too full."""
    with tempfile.TemporaryDirectory() as home:
        file, log = Path(home, "report.json"), Path(home, "log")
        words = [arguments.tidelog, "bench", *flags, "--quiet", "--report", file, "--timeout", "2m",
                 "--bootstrap-servers", broker.address, "--topic", topic]
        command = [str(word) for word in words]
        with log.open("w") as output:
            tool = subprocess.Popen(command, stdout=output, stderr=output)
        is_shortened = wait_or_interrupt(tool, disk, ended)
        if tool.returncode and is_checked and not is_shortened:
            print(f"{' '.join(command)}\n{log.read_text()[-4000:]}", file=sys.stderr, flush=True)
        if not file.exists():
            return failure("the load tool has measured nothing")
        return {**json.loads(file.read_text()), "is_shortened": is_shortened}


def wait_or_interrupt(tool: subprocess.Popen[bytes], disk: Disk | None,
                      ended: threading.Event | None = None) -> bool:
    """Waits for the load tool. Returns whether it was interrupted: by its data's size or `ended`."""
    is_interrupted = False
    try:
        while tool.poll() is None:
            if not is_interrupted and ((ended and ended.is_set())
                                       or (disk and disk.used_share() > FULL_SHARE)):
                tool.send_signal(signal.SIGINT)
                is_interrupted = True
            time.sleep(0.05)
    finally:
        tool.kill()
    return is_interrupted


def failure(why: str) -> Report:
    return {"rate": 0, "errors": [why]}


def measure_stock(arguments: argparse.Namespace, host: Host, cluster: Cluster,
                  topics: Topics) -> Report:
    """The figures of an ordinary client's producers. A request is a record here."""
    host.disk.settle()
    before, written_before = cluster.cpu_seconds(), written_bytes(host)
    meter = DisturbanceMeter(before)
    with host.disk.early_write_back(topics.partitions) if cluster.home else nullcontext():
        measured = stock_producers(arguments, cluster.nodes[0].address, topics.name, host.disk)
        if cluster.home and measured["rate"]:
            measured["cpu"] = 1e6 * (cluster.cpu_seconds() - before) / measured["records"]
            measured["strangers"] = meter.share(cluster.cpu_seconds())
            used = flush(host, cluster, measured["started"], written_before)
            measured |= sustained(used, measured["bytes"])
    return measured


def stock_producers(arguments: argparse.Namespace, address: str, topic: str,
                    disk: Disk | None = None) -> Report:
    """With the address `mock`, they use their client's test broker, which shows their own limit."""
    program = [arguments.python, Path(__file__).with_name("stock.py")]
    producers = subprocess.Popen([*program, address, topic, str(arguments.duration)],
                                 stdout=subprocess.PIPE, start_new_session=True)
    try:
        is_shortened = wait_or_interrupt(producers, disk)
    finally:
        with suppress(ProcessLookupError):  # its own processes, if it was ended before them
            os.killpg(producers.pid, signal.SIGKILL)
        printed, _ = producers.communicate()
    if producers.returncode:
        return failure("the stock producers have failed")
    return {**json.loads(printed), "is_shortened": is_shortened}


def measure_start(arguments: argparse.Namespace, name: str, home: Path) -> Report:
    """The time until a new broker's first response, and its memory when it is idle."""
    meter = DisturbanceMeter()
    with STARTS[name](arguments, home) as broker:
        time.sleep(IDLE_SECONDS)
        return {"start_ms": broker.start_ms, "idle_mib": broker.process("status", "VmRSS") / 1024,
                "idle_mib_without_binary": broker.mib_without_binary(),
                "errors": [], "strangers": meter.share(broker.cpu_seconds())}


def measure_restart(arguments: argparse.Namespace, name: str, home: Path) -> Report:
    """How long a killed broker takes until its first response, and to read from the disk.

    It is killed with an empty log too: what that takes has nothing to do with recovering records.
    """
    meter = DisturbanceMeter()
    with STARTS[name](arguments, home) as fresh, killed_and_started_again(fresh) as broker:
        written = figures(bench(arguments, broker, "history", GIGABYTE))
        errors = written["errors"]
        if (megabytes := 10 * written.get("mb", 0)) < 900:
            errors.append(f"only {megabytes:.0f} MB were written before")
        with killed_and_started_again(broker) as again:
            found = {} if arguments.in_memory else read_cold(arguments, again, home, errors)
    return {"restart_ms": again.start_ms, "empty_restart_ms": broker.start_ms,
            "recovery_ms": max(again.start_ms - broker.start_ms, 0), "errors": errors, **found,
            "strangers": meter.share(0)}


def read_cold(arguments: argparse.Namespace, broker: Broker, home: Path,
              errors: list[str]) -> Report:
    """MB/s of reading the history with an empty page cache, and its share of the disk's rate."""
    Disk(home).settle()
    sizes = evict(home)
    found = figures(bench(arguments, broker, "history", ["--mode", "consume", "--duration", "60s"]))
    errors.extend(found["errors"])
    rate, disk = found.get("mb", 0), read_rate(max(sizes, key=sizes.__getitem__))
    return {"cold": rate, "cold_share": disk and rate / disk}


def raft() -> Report:
    """Reads of Raft's log, which no client sees: `cargo bench` times them."""
    command = ["cargo", "bench", "-q", "-p", "tidelog-benches", "--bench", "raft_storage", "--",
               "--warm-up-time", "1", "--measurement-time", "2"]
    done = subprocess.run(command, capture_output=True, text=True, check=False,
                          cwd=Path(__file__).parent)
    if done.returncode:
        print(done.stderr, file=sys.stderr)
        return failure("`cargo bench` has failed")
    return times(done.stdout + done.stderr)


def times(printed: str) -> Report:
    """What the benchmark prints: a middle between two bounds, and percentiles of cold reads."""
    found: Report = {"errors": []}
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
