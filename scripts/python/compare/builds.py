"""Whether this build of Tidelog is better than another one: `scripts/compare builds`.

A machine's speed changes within seconds, and a node needs a long, unbroken load until it reuses
files. So each build gets a load of its own, and they take turns of half a second: the node and the
load tool of the other build are stopped meanwhile. Each round has fresh nodes. Both builds get
their load from this build's tool.
"""

import argparse
import os
import re
import shutil
import signal
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from compare.brokers import (
    PARTITIONS,
    RETENTION,
    TOPIC,
    Broker,
    DoesNotStart,
    await_brokers,
    killed_and_started_again,
    tidelog,
    tidelog_cluster,
)
from compare.clusters import Topics
from compare.disk import Disk
from compare.loads import Load, all_loads, short_records
from compare.main import ENDING, NODE_BYTES_MIN, check_disk, end, rotated, say
from compare.runs import FULL_SHARE
from compare.tables import amount

# Named by connections and records in a request. All have 4 partitions and a short retention.
LOADS = {f"{connections}x{records}": short_records(connections, records)
         for records in [100, 1] for connections in [1, 8, 32, 128, 256]}
LOADS["transactions"] = Load("64 transactional producers", [
    "--mode", "transactions", "--concurrency", 64, "--batch-records", 10])
# The loads of scripts/compare that write batches at full speed.
LOADS |= {name: load for name, load in all_loads().items() if load.counts_writes and load.flags}
TURN_SECONDS = 0.5
# Fresh starts of each build in a round.
STARTS = 10
# A node counts as idle so long after its start.
IDLE_SECONDS = 2
BEFORE, AFTER = "before", "after"
# For each row, one figure of each build for each round.
Figures = dict[str, dict[str, list[float]]]


class LoadFailed(SystemExit):
    """A load has no figures. The other loads can still be measured."""


@dataclass
class Contestant:
    """A node and its load."""

    node: Broker
    load: subprocess.Popen[bytes]
    # The API whose requests count.
    api: str
    # The other nodes of its cluster.
    peers: list[Broker] = field(default_factory=list)
    seconds: float = 0

    def take_turn(self) -> None:
        self.send(signal.SIGCONT)
        begun = time.monotonic()
        time.sleep(TURN_SECONDS)
        self.seconds += time.monotonic() - begun
        self.send(signal.SIGSTOP)
        if self.load.poll() is not None:
            raise LoadFailed(f"the load tool has ended with {self.load.returncode}")

    def send(self, what: signal.Signals) -> None:
        for node in [self.node, *self.peers]:
            os.kill(node.pid, what)
        self.load.send_signal(what)

    def counters(self) -> tuple[float, float, float]:
        """Requests, processor seconds and seconds so far."""
        nodes, requests = [self.node, *self.peers], 0.0
        for node in nodes:
            os.kill(node.pid, signal.SIGCONT)
        for node in nodes:
            with build_opener(ProxyHandler({})).open(node.metrics, timeout=60) as page:
                requests += answered(page.read().decode(), self.api)
        for node in nodes:
            os.kill(node.pid, signal.SIGSTOP)
        return requests, sum(node.cpu_seconds() for node in nodes), self.seconds


def main() -> None:
    arguments = parse_arguments()
    check_disk(arguments.dir, arguments.in_memory, arguments.nodes * NODE_BYTES_MIN)
    for ending in [*ENDING, signal.SIGQUIT]:
        signal.signal(ending, end)
    figures: Figures = {}
    try:
        failures = measure_rounds(arguments, figures)
    finally:
        print(table(figures, BEFORE, AFTER), flush=True)
    if failures:
        raise SystemExit("\n".join(failures))


def measure_rounds(arguments: argparse.Namespace, figures: Figures) -> list[str]:
    """Adds to `figures` after each load. Returns why loads have failed."""
    failures = []
    with tempfile.TemporaryDirectory(dir=arguments.dir) as copies:
        # How much of a program counts as resident depends on how it got into the page cache.
        builds = {name: Path(shutil.copy(program, Path(copies, name)))
                  for name, program in [(BEFORE, arguments.before), (AFTER, arguments.tidelog)]}
        for number in range(arguments.rounds):
            in_turn = {name: builds[name] for name in rotated([*builds], number)}
            with collected_into(figures) as found:
                measure_starts(arguments, in_turn, found)
            for what in arguments.loads:
                say(f"round {number + 1}, {what}")
                try:
                    with collected_into(figures) as found:
                        measure_load(arguments, in_turn, what, found)
                except (LoadFailed, DoesNotStart, OSError) as error:
                    failures.append(f"round {number + 1} of {what} has failed: {error}")
                    say(failures[-1])
    return failures


@contextmanager
def collected_into(figures: Figures) -> Iterator[Figures]:
    """Adds the block's figures only if it succeeds, so that both builds have the same rounds."""
    found: Figures = defaultdict(lambda: defaultdict(list))
    yield found
    for title, by_build in found.items():
        for name, values in by_build.items():
            figures.setdefault(title, {}).setdefault(name, []).extend(values)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/compare builds", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--before", type=Path, required=True, metavar="PROGRAM",
                        help="a release build to compare with")
    parser.add_argument("--loads", default="32x100,128x100",
                        help=f"some of {','.join(LOADS)} (default: %(default)s)")
    parser.add_argument("--nodes", type=int, default=1, choices=[1, 3], help="of each build")
    add_turn_flags(parser)
    arguments = parser.parse_args()
    arguments.loads = arguments.loads.split(",")
    if not set(arguments.loads) <= set(LOADS):
        parser.error(f"--loads: expected some of {', '.join(LOADS)}")
    if arguments.rounds < 1 or arguments.duration < 1 or arguments.warmup < 0:
        parser.error("--rounds and --duration must be at least 1, --warmup at least 0")
    if not shutil.which(arguments.before.absolute()):
        parser.error(f"--before {arguments.before}: there is no such program")
    if arguments.before.samefile(arguments.tidelog):
        parser.error(f"--before {arguments.before} is this build: name a copy of the other one")
    if not arguments.dir.is_dir():
        parser.error(f"--dir {arguments.dir}: there is no such directory")
    return arguments


def add_turn_flags(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=4,
                        help="an even number lets each node go first as often (default: 4)")
    parser.add_argument("--warmup", type=int, default=25, metavar="SECONDS",
                        help="load for each node before it is measured (default: %(default)s)")
    parser.add_argument("--duration", type=int, default=20, metavar="SECONDS",
                        help="measured load for each node (default: %(default)s)")
    parser.add_argument("--dir", type=Path, default=tempfile.gettempdir(),
                        help="where data directories go: on the disk that is to be measured")
    parser.add_argument("--in-memory", action="store_true", help="let --dir be a tmpfs")
    parser.add_argument("--tidelog", type=Path, help=argparse.SUPPRESS)


def measure_starts(arguments: argparse.Namespace, builds: dict[str, Path],
                   figures: Figures) -> None:
    starts = defaultdict(list)
    for number in range(STARTS):
        for name, program in builds.items():
            with fresh_node(arguments, program) as node:
                starts[name].append(node.start_ms)
                if number == 0:
                    time.sleep(IDLE_SECONDS)
                    resident = node.process("status", "VmRSS") * 1024 / 1e6
                    figures["idle memory, MB"][name].append(resident)
    for name, times in starts.items():
        figures["fresh start, ms"][name].append(statistics.median(times))


def measure_load(arguments: argparse.Namespace, builds: dict[str, Path], what: str,
                 figures: Figures) -> None:
    title = LOADS[what].title
    with ExitStack() as stack:
        both = {name: stack.enter_context(under_load(arguments, program, what))
                for name, program in builds.items()}
        measure_turns(arguments, both, title, figures)
        if arguments.nodes > 1:
            return
        for name, one in both.items():
            os.sync()  # what the last start wrote is not to slow this one down
            with killed_and_started_again(one.node) as again:
                figures[f"{title}: start after `kill -9`, ms"][name].append(again.start_ms)
                os.kill(again.pid, signal.SIGKILL)  # a shutdown would spill files that are removed


def measure_turns(arguments: argparse.Namespace, both: dict[str, Contestant], title: str,
                  figures: Figures) -> None:
    disk = Disk(arguments.dir)
    take_turns(both, arguments.warmup, disk)
    begun = {name: one.counters() for name, one in both.items()}
    take_turns(both, arguments.duration, disk)
    for name, one in both.items():
        requests, used, seconds = (
            now - then for now, then in zip(one.counters(), begun[name], strict=True))
        if not requests:
            raise LoadFailed(f'{title}: the node "{name}" has answered no request')
        figures[f"{title}: requests/s"][name].append(requests / seconds)
        figures[f"{title}: processor time, µs a request"][name].append(1e6 * used / requests)


def take_turns(contestants: dict[str, Contestant], seconds: int, disk: Disk) -> None:
    for _ in range(round(seconds / TURN_SECONDS)):
        for contestant in contestants.values():
            contestant.take_turn()
        if disk.used_share() > FULL_SHARE:  # retention frees nothing with many partitions
            raise LoadFailed("the data has reached its limit: lower --warmup or --duration")


@contextmanager
def fresh_node(arguments: argparse.Namespace, program: Path) -> Iterator[Broker]:
    settings = [f"log.{key}={value}" for key, value in TOPIC.items()]
    with (tempfile.TemporaryDirectory(dir=arguments.dir) as home,
          tidelog(argparse.Namespace(tidelog=program), Path(home), *settings) as node):
        try:
            yield node
        except (OSError, SystemExit):
            say(f"The build {program.name} said:\n{Path(home, 'log').read_text()[-1000:]}")
            raise


@contextmanager
def fresh_nodes(arguments: argparse.Namespace, program: Path) -> Iterator[list[Broker]]:
    if arguments.nodes == 1:
        with fresh_node(arguments, program) as node:
            yield [node]
        return
    settings = [*(f"log.{key}={value}" for key, value in TOPIC.items()),
                *(f"{key}={value}" for key, value in RETENTION.items())]
    build = argparse.Namespace(tidelog=program)
    with (tempfile.TemporaryDirectory(dir=arguments.dir) as home,
          tidelog_cluster(build, Path(home), arguments.nodes, *settings) as cluster):
        await_brokers(cluster)
        yield cluster.nodes


@contextmanager
def under_load(arguments: argparse.Namespace, program: Path, what: str) -> Iterator[Contestant]:
    """Fresh nodes and their load, all stopped."""
    api = "EndTxn" if what == "transactions" else "Produce"
    load = LOADS[what]
    with fresh_nodes(arguments, program) as [node, *peers]:
        flags = ["-b", node.address, "--replication-factor", arguments.nodes, *load.flags]
        with loaded(arguments, node, flags, api, load.partitions, peers) as contestant:
            yield contestant


@contextmanager
def loaded(arguments: argparse.Namespace, node: Broker, flags: list[object],
           api: str, partitions: int = PARTITIONS,
           peers: Sequence[Broker] = ()) -> Iterator[Contestant]:
    """A node and the load tool with these flags, both stopped. Both are killed afterwards."""
    # Longer than all turns, and no longer than needed if this program is killed.
    seconds = 4 * (arguments.warmup + arguments.duration) + 60
    topics = Topics("bench", partitions).flags()
    command = [arguments.tidelog, "bench", *topics, *flags,
               "--duration", f"{seconds}s", "--quiet"]
    with subprocess.Popen([str(part) for part in command], stdout=subprocess.DEVNULL,
                          start_new_session=True) as load:
        contestant = Contestant(node, load, api, list(peers))
        try:
            contestant.take_turn()
            yield contestant
        finally:
            load.kill()
            for each in [node, *peers]:
                os.kill(each.pid, signal.SIGKILL)  # a stopped process hears nothing else


def answered(metrics: str, api: str) -> float:
    """Requests that a node has answered. Refusing is cheap, so a refusal is an error."""
    refused = re.search(rf'^tidelog_request_errors_total\{{api="{api}".*', metrics, re.MULTILINE)
    if refused:
        raise LoadFailed(f"a node has refused records: {refused[0]}")
    found = re.search(rf'^tidelog_requests_total\{{api="{api}"\}} (\S+)', metrics, re.MULTILINE)
    return float(found[1]) if found else 0


def table(figures: Figures, base: str, other: str) -> str:
    """Medians of the rounds. A ratio is taken within each round."""
    lines = [f"| | {base} | {other} | {other} over {base} | in each round |",
             "| --- | --: | --: | --: | --- |"]
    for title, of in figures.items():
        ratios = [after / before for before, after in zip(of[base], of[other], strict=True)]
        cells = [amount(statistics.median(each)) for each in [of[base], of[other], ratios]]
        rounds = " ".join(f"{ratio:.2f}" for ratio in ratios)
        lines.append(f"| {title} | {cells[0]} | {cells[1]} | **{cells[2]}×** | {rounds} |")
    return "\n".join(lines)


if __name__ == "__main__":
    main()
