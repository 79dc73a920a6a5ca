"""Times every feature through every interface, beside a peer, and prints the worst rows first.

    scripts/compare features                         all rows: about five minutes
    scripts/compare features --only 'ListOffsets|^command: consume' --rounds 5
    scripts/compare features --size 170 --seed 2 --report features.json

Each row runs at --size and at ten times that. The table has the larger run: by default 1,000
groups, 3,000 partitions, a topic of a million records, and 300,000 records for the commands.

    ratio     Tidelog's time over the peer's: the median of the rounds, whose range is the spread
    limit     the highest ratio that passes; "sync" if only Tidelog waits for syncs
    growth    the time at ten times the size over the time at the size, divided by ten: 1 is linear

The exit code is 1 if a row fails, misses its limit, or has a growth above 1.5.
"""

import argparse
import json
import re
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from http.client import HTTPException
from pathlib import Path
from urllib.parse import urlsplit

from compare.brokers import (
    Broker,
    Cluster,
    await_brokers,
    free_port,
    kafka_cluster,
    tidelog_cluster,
)
from compare.features import api, commands, console, metrics, registry
from compare.features.rows import FACTOR, Outcome, Row, Times, Trial, results_table, worst_first
from compare.features.shapes import Shapes
from compare.features.site import SESSION_MS, Addresses, Site, eventually
from compare.features.wire import WrongResult
from compare.main import ENDING, KEPT_KAFKA, check_disk, end, rotated, say
from compare.rounds import ROUNDS_MIN, DisturbanceMeter
from compare.setup import conditions

INTERFACES = {"api": api.ROWS, "command": commands.ROWS, "console": console.ROWS,
              "registry": registry.ROWS, "metrics": metrics.ROWS}
# A turn repeats its trial for this long, and counts the median.
TURN_SECONDS = 0.05
# A row that takes Tidelog longer has no further round.
TRIAL_SECONDS_MAX = 10
SIZE_MIN = 10
DISK_BYTES_PER_UNIT = 30 * 10**6
# Both brokers get these. Members stay without heartbeats, and the clients may do everything.
SETTINGS = [
    "group.initial.rebalance.delay.ms=0",
    "group.share.max.size=1000",
    *(f"group.{kind}.{bound}session.timeout.ms={SESSION_MS}"
      for kind in ["consumer", "share"] for bound in ["", "max."]),
    "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users=User:ANONYMOUS",
]
ONE_KAFKA = [f"{log}.{setting}=1"
             for log in ["transaction.state.log", "share.coordinator.state.topic"]
             for setting in ["replication.factor", "min.isr"]]
# With the default of 50, thousands of connections wait for TCP to retransmit.
BACKLOG = "socket.listen.backlog.size=4096"
# Kafka writes all offsets of a commit in one batch. The default holds about 8,000.
LARGE_COMMITS = f"message.max.bytes={4 << 20}"


def main() -> None:
    arguments = parse_arguments()
    for ending in ENDING:
        signal.signal(ending, end)
    outcomes = [Outcome(row) for row in arguments.rows]
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=arguments.dir)))
        check_disk(home, arguments.in_memory, arguments.size * DISK_BYTES_PER_UNIT)
        sizes = [arguments.size, FACTOR * arguments.size]
        brokers, sites = start_sites(arguments, home, sizes, stack)
        meter = DisturbanceMeter(brokers.cpu_seconds())
        measure(arguments, outcomes, sites)
        disturbance = meter.share(brokers.cpu_seconds())
    report(arguments, worst_first(outcomes), disturbance)
    sys.exit(any(outcome.misses() for outcome in outcomes))


def start_sites(arguments: argparse.Namespace, home: Path, sizes: list[int],
                stack: ExitStack) -> tuple[Cluster, list[list[Site]]]:
    """Starts a Tidelog node for each size, and one Kafka for all if a row needs it. Returns those
    nodes, and for each size Tidelog's site and then Kafka's."""
    nodes: list[Broker] = []

    def start(cluster_of: Callable[..., AbstractContextManager[Cluster]], *settings: str) -> Broker:
        directory = Path(tempfile.mkdtemp(dir=home))
        cluster = stack.enter_context(cluster_of(arguments, directory, 1, *SETTINGS, *settings))
        stack.callback(cluster.send, signal.SIGKILL)  # a shutdown can take minutes
        await_brokers(cluster)
        nodes.extend(cluster.nodes)
        return nodes[-1]

    kafkas = []
    if any(row.peer and row.peer.is_on_kafka for row in arguments.rows):
        kafka = start(kafka_cluster, *KEPT_KAFKA, *ONE_KAFKA, BACKLOG, LARGE_COMMITS)
        kafkas.append(Addresses(kafka.address))
    sites = []
    for size in sizes:
        registry_address = f"127.0.0.1:{free_port()}"
        node = start(tidelog_cluster, f"registry.listener={registry_address}")
        ours = Addresses(node.address, urlsplit(node.metrics).netloc, registry_address)
        shapes = Shapes(size, arguments.seed, home)
        sites.append([Site(arguments, addresses, shapes) for addresses in [ours, *kafkas]])
    return Cluster(nodes, 1), sites


def measure(arguments: argparse.Namespace, outcomes: list[Outcome],
            sites: list[list[Site]]) -> None:
    """Prepares all rows, and then runs rounds over all of them. So every round meets the same data,
    and Java's compiler has time between a row's warm-up and its first round. A row's two sizes run
    back to back, so that a change in the machine's speed doesn't look like growth."""
    started, prepared = time.monotonic(), []
    for outcome in outcomes:
        with noting_failure(outcome):
            prepared.append((outcome, [prepare(outcome.row, each, arguments.warmup)
                                       for each in sites]))
    say(f"the data and the warm-up took {time.monotonic() - started:.0f} s")
    for number in range(arguments.rounds):
        started = time.monotonic()
        for outcome, (small, large) in prepared:
            if not outcome.error and sum(outcome.large.ours[:1]) < TRIAL_SECONDS_MAX:
                with noting_failure(outcome):
                    measure_round(small, outcome.small, number)
                    measure_round(large, outcome.large, number)
        say(f"round {number + 1} took {time.monotonic() - started:.0f} s")


def prepare(row: Row, sites: list[Site], warmup_seconds: float) -> list[Trial]:
    """Tidelog's trial, and then the peer's if there is one."""
    trials = [row.prepare(sites[0])]
    if row.peer and row.peer.is_on_kafka:
        trials.append(row.peer.prepare(sites[1]))
        eventually(lambda: turn(trials[1], warmup_seconds))
    elif row.peer:
        trials.append(row.peer.prepare(sites[0]))
    return trials


def measure_round(trials: list[Trial], times: Times, number: int) -> None:
    sides = [*zip(trials, [times.ours, times.peers], strict=False)]
    for trial, seconds in rotated(sides, number):
        seconds.append(turn(trial, TURN_SECONDS))


def turn(trial: Trial, seconds: float) -> float:
    deadline = time.monotonic() + seconds
    times = [trial()]
    while time.monotonic() < deadline:
        times.append(trial())
    return statistics.median(times)


@contextmanager
def noting_failure(outcome: Outcome) -> Iterator[None]:
    """A row's failure ends only that row. A LookupError means that a response has another form."""
    try:
        yield
    except (WrongResult, OSError, HTTPException, LookupError, ValueError) as error:
        outcome.error = " ".join(str(error).split()) or repr(error)
        say(f"{outcome.row.name} has failed: {outcome.error}")


def report(arguments: argparse.Namespace, outcomes: list[Outcome], disturbance: float) -> None:
    described = (f"Size {arguments.size} and {FACTOR * arguments.size:,}, seed {arguments.seed}, "
                 f"{arguments.rounds} rounds, beside {arguments.kafka.name} "
                 f"{conditions(arguments)}. Other processes and the hypervisor took "
                 f"{disturbance:.0%} of the processors.")
    print(described, "", results_table(outcomes), sep="\n")
    for outcome in outcomes:
        if outcome.error:
            print(f"* {outcome.row.name} has failed: {outcome.error}")
    print(f"{sum(not outcome.misses() for outcome in outcomes)} of {len(outcomes)} rows pass.")
    if arguments.report:
        content = {"conditions": described, "size": arguments.size, "seed": arguments.seed,
                   "disturbance": disturbance, "rows": [outcome.to_json() for outcome in outcomes]}
        arguments.report.write_text(json.dumps(content, indent=2) + "\n")


def all_rows() -> list[Row]:
    return [row._replace(name=f"{interface}: {row.name}")
            for interface, rows in INTERFACES.items() for row in rows]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/compare features", description=__doc__,
        epilog="rows:\n" + "\n".join(f"  {row.name}" for row in all_rows()),
        formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", type=int, default=100,
                        help="the groups of the smaller run; other counts follow (default: 100)")
    parser.add_argument("--seed", type=int, default=1,
                        help="draws names, record sizes, keys and partition counts (default: 1)")
    parser.add_argument("--only", default="", metavar="PATTERN",
                        help="only the rows in whose name this regular expression is found")
    parser.add_argument("--rounds", type=int, default=ROUNDS_MIN)
    parser.add_argument("--warmup", type=float, default=0.3, metavar="SECONDS",
                        help="Kafka's warm-up for each row at each size (default: %(default)s)")
    parser.add_argument("--report", type=Path, metavar="FILE",
                        help="also write the results as JSON")
    parser.add_argument("--dir", type=Path, default=tempfile.gettempdir(),
                        help="where data directories go: on the disk that is to be measured")
    parser.add_argument("--in-memory", action="store_true",
                        help="let --dir be a tmpfs: shows which rows only wait for syncs")
    for internal in ["--tidelog", "--kafka", "--serializers"]:
        parser.add_argument(internal, type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    try:
        arguments.rows = [row for row in all_rows() if re.search(arguments.only, row.name)]
    except re.error as error:
        parser.error(f"--only {arguments.only}: expected a regular expression: {error}")
    if not arguments.rows:
        parser.error(f"--only {arguments.only}: no row has such a name; --help lists them")
    if arguments.size < SIZE_MIN or arguments.rounds < 1 or arguments.warmup < 0:
        parser.error(f"--size must be at least {SIZE_MIN}, --rounds at least 1, "
                     "--warmup at least 0")
    for flag, directory in [("--dir", arguments.dir),
                            ("--report", arguments.report and arguments.report.parent)]:
        if directory and not directory.is_dir():
            parser.error(f"{flag}: there is no directory {directory}")
    return arguments


if __name__ == "__main__":
    main()
