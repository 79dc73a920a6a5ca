"""How consumer groups fare on Tidelog and on Apache Kafka: `scripts/compare groups`.

Every broker starts on a fresh data directory and commits offsets until it gets no faster. Each load
then goes to one after the other, in an order that changes. Last, each is killed with `kill -9` and
started again.
"""

import argparse
import os
import re
import signal
import statistics
import subprocess
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from compare import ENDING, end, rotated, say
from compare_brokers import Broker, kafka, killed_and_started_again, tidelog
from compare_warmup import SLICE_SECONDS, per_processor_second, warm_up

COMMITS = "offset commits a second, 32 connections"
SETTLING = "seconds until {:,} members share the work"
OUTAGE = "seconds without a commit after `kill -9` and a start"
# The loads of GroupLoad.java, by title.
JAVA_LOADS = {
    "seconds until all partitions are read after a join or leave (KIP-848)": ["rebalance"],
    "records a second, 4 share consumers": ["share"],
}
JAVA_SECONDS_MAX = 300
ONE_NODE = ["share.coordinator.state.topic.replication.factor=1",
            "share.coordinator.state.topic.min.isr=1"]
# A new group waits for more members, three seconds and longer: that is not what is to be timed.
AT_ONCE = "group.initial.rebalance.delay.ms=0"
# Else members wait to be connected, which is not timed either.
BACKLOG = "socket.listen.backlog.size=1024"
# What starts each, with which settings.
SUBJECTS = {
    "Tidelog, synced": [tidelog, AT_ONCE],
    "Kafka, page cache": [kafka, AT_ONCE, BACKLOG, *ONE_NODE],
    "Kafka, synced": [kafka, AT_ONCE, BACKLOG, *ONE_NODE, "log.flush.interval.messages=1"],
}
OUTAGE_SECONDS_MAX = 60


def main():
    parser = argparse.ArgumentParser(prog="scripts/compare groups")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--duration", type=int, default=3, help="seconds of commits in one run")
    parser.add_argument("--members", type=int, default=1000)
    parser.add_argument("--dir", type=Path, default=tempfile.gettempdir(),
                        help="where data directories go: on the disk that is to be measured")
    for internal in ["--tidelog", "--kafka", "--load"]:
        parser.add_argument(internal, type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    for number in ENDING:
        signal.signal(number, end)
    loads = {
        COMMITS: ["commits", 32, arguments.duration],
        SETTLING.format(arguments.members): ["members", arguments.members],
        **JAVA_LOADS,
    }
    with ExitStack() as stack:
        brokers, measured = {}, {}
        for name, (start, *settings) in SUBJECTS.items():
            home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=arguments.dir)))
            brokers[name] = stack.enter_context(start(arguments, home, *settings))
            commits = partial(load, arguments, brokers[name], ["commits", 32, SLICE_SECONDS])
            warm_up(partial(per_processor_second, brokers[name].cpu_seconds, commits))
            java_load(arguments, brokers[name], ["share"])  # warms up
        for number in range(arguments.rounds):
            for title, flags in loads.items():
                for name in rotated([*brokers], number):  # nobody is always the first
                    os.sync()  # what the last load left is not for the next to write
                    run = java_load if title in JAVA_LOADS else load
                    figure = run(arguments, brokers[name], flags)
                    say(f"{name}: {figure} {title}")
                    measured.setdefault((title, name), []).append(figure)
        for name, broker in brokers.items():
            measured[OUTAGE, name] = [outage(arguments, broker)]
    print(table([*loads, OUTAGE], measured))


def load(arguments, broker, flags):
    """The first number that the load says."""
    done = subprocess.run(command(arguments, broker, flags), capture_output=True, text=True,
                          check=False)
    if done.returncode:
        raise SystemExit(f"{flags} against {broker.address}:\n{done.stderr[-2000:]}")
    return number_in(done.stderr)


def java_load(arguments: argparse.Namespace, broker: Broker, flags: list[str]) -> float:
    program = Path(__file__).parent / "kafka/GroupLoad.java"
    done = subprocess.run(["java", "-cp", f"{arguments.kafka}/*", program, broker.address, *flags],
                          capture_output=True, text=True, timeout=JAVA_SECONDS_MAX, check=False)
    if done.returncode:
        raise SystemExit(f"{flags} against {broker.address}:\n{done.stderr[-2000:]}")
    return number_in(done.stdout)


def command(arguments, broker, flags):
    port = broker.address.rsplit(":", 1)[1]
    return [str(word) for word in [arguments.load, port, *flags]]


def number_in(text):
    return float(re.search(r"[\d.]+", text)[0])


def outage(arguments, broker):
    """Kills a broker and starts it again, while a member of a group tries to commit."""
    member = subprocess.Popen(
        command(arguments, broker, ["outage"]), stderr=subprocess.PIPE, text=True)
    try:
        assert member.stderr.readline() == "committing\n"
        with killed_and_started_again(broker):
            return number_in(member.communicate(timeout=OUTAGE_SECONDS_MAX)[1])
    finally:
        member.kill()


def table(rows, measured):
    """Medians, and how far the rounds lie apart."""
    def cell(values):
        shown = [f"{value:,.0f}" if value >= 100 else f"{value:.2g}" for value in
                 [statistics.median(values), min(values), max(values)]]
        return shown[0] if len(values) == 1 else "{} ({}–{})".format(*shown)

    lines = [["", *SUBJECTS], ["---", *["--:"] * len(SUBJECTS)]]
    lines += [[row, *(cell(measured[row, name]) for name in SUBJECTS)] for row in rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


if __name__ == "__main__":
    main()
