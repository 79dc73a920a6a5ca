"""How three nodes fare that keep every record three times: `scripts/compare cluster`.

Three nodes of Tidelog and three of Apache Kafka run on this machine, each on a fresh directory, and
a single node of Tidelog beside them. Producers wait for all in-sync replicas (`acks=all`,
`min.insync.replicas=2`). Each load goes to one cluster after the other, in an order that changes.
Tidelog syncs on every replica before it acknowledges, Kafka on none. A disturbed round of a load is
repeated. --into needs three rounds, and leaves out the single node, which has its own tables.
"""

import argparse
import hashlib
import json
import signal
import statistics
import subprocess
import tempfile
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from datetime import date
from functools import partial
from pathlib import Path
from typing import Any

from compare import ENDING, build_name, end, machine, rotated, say
from compare_brokers import (
    JVM,
    RETENTION,
    TOPIC,
    Broker,
    free_port,
    running_together,
    settle,
    topic_of,
)
from compare_documents import parts_of, put_into
from compare_loads import LOADS, bench
from compare_rounds import P99_SAMPLES_MIN, ROUNDS_MIN, DisturbanceMeter, repeat_disturbed
from compare_tables import amount, figures
from compare_warmup import warm_up

NODES = 3
# Three virtual machines of Java share the processors, and compile for long.
WARM_UP_SECONDS = 10
ONE, THREE, KAFKA = "Tidelog, 1 node", "Tidelog, 3 nodes", "Kafka, 3 nodes"
# What each column shows, by the names of the load tool's figures.
COLUMNS = {"requests/s": "rate", "median, ms": "p50", "99th percentile, ms": "p99",
           "processor time of all nodes, µs a request": "cpu"}


class Cluster:
    """The nodes of one cluster, the first of which clients ask."""

    def __init__(self, nodes: list[Broker], replicas: int) -> None:
        self.nodes, self.replicas = nodes, replicas

    def cpu_seconds(self) -> float:
        return sum(node.cpu_seconds() for node in self.nodes)


def main() -> None:
    arguments = parse_arguments()
    for ending in ENDING:
        signal.signal(ending, end)
    measured: dict[tuple[str, str], list[dict[str, float]]] = {}
    with ExitStack() as stack:
        clusters: dict[str, Cluster] = {}
        for name, start in STARTS.items():
            home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=arguments.dir)))
            clusters[name] = stack.enter_context(start(arguments, home))
            for what in arguments.loads:
                rates = warm_up(partial(rate, arguments, clusters[name], what))
                say(f"{name}, {what}: warm at {max(rates):,.0f} requests/s")
        for number in range(arguments.rounds):
            for what in arguments.loads:
                measure = partial(measure_load, arguments, clusters, what, number)
                by_cluster = repeat_disturbed(f"round {number + 1} of {what}", measure,
                                              arguments.allow_disturbed)
                for name in clusters:
                    measured.setdefault((what, name), []).append(by_cluster[name])
    print(described(arguments) + "\n" + table(measured))
    replicated = {key: rounds for key, rounds in measured.items() if key[1] != ONE}
    for document in arguments.into:
        put_into(document, {"cluster": described(arguments) + "\n" + table(replicated)})


def measure_load(arguments: argparse.Namespace, clusters: dict[str, Cluster], what: str,
                 number: int) -> tuple[dict[str, dict[str, float]], float]:
    """One round of a load by cluster, and the worst disturbance of its runs."""
    found, shares = {}, []
    for name in rotated([*clusters], number):  # nobody is always the first
        settle([node for cluster in clusters.values() for node in cluster.nodes])
        meter = DisturbanceMeter(clusters[name].cpu_seconds())
        found[name] = load(arguments, clusters[name], what, arguments.duration)
        shares.append(meter.share(clusters[name].cpu_seconds()))
        say(f"round {number + 1}, {what}, {name}: {found[name]['rate']:,.0f}/s")
    return found, max(shares)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/compare cluster", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--loads", default="32x100,128x100")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--duration", type=int, default=10, help="measured seconds of one run")
    add_places(parser)
    arguments = parser.parse_args()
    possible = [name for name in LOADS if name[0].isdigit()]
    arguments.loads = arguments.loads.split(",")
    unknown = [name for name in arguments.loads if name not in possible]
    if unknown:
        parser.error(f"--loads: {', '.join(unknown)}: expected some of {', '.join(possible)}")
    check_publishing(parser, arguments, "cluster", arguments.rounds)
    return arguments


def check_publishing(parser: argparse.ArgumentParser, arguments: argparse.Namespace, part: str,
                     rounds: int) -> None:
    """Refuses, before anything is measured, a run whose figures can't be published."""
    for document in arguments.into:
        if rounds < ROUNDS_MIN:
            parser.error(f"--into needs at least {ROUNDS_MIN} rounds")
        if arguments.allow_disturbed:
            parser.error("--into can't be used with --allow-disturbed")
        if part not in parts_of(document):
            parser.error(f"--into {document}: expected <!-- {part}: begin --> and its end marker")


def add_places(parser: argparse.ArgumentParser) -> None:
    """The flags that say where things are, and where they go."""
    parser.add_argument("--dir", type=Path, default=tempfile.gettempdir(),
                        help="where data directories go: on the disk that is to be measured")
    parser.add_argument("--into", type=Path, metavar="FILE.md", nargs="+", default=[],
                        help="put the figures into these documents too")
    parser.add_argument("--allow-disturbed", action="store_true",
                        help="keep disturbed rounds instead of repeating them; not with --into")
    for internal in ["--tidelog", "--kafka"]:
        parser.add_argument(internal, type=Path, help=argparse.SUPPRESS)


def rate(arguments: argparse.Namespace, cluster: Cluster, what: str) -> float:
    return load(arguments, cluster, what, WARM_UP_SECONDS)["rate"]


def load(arguments: argparse.Namespace, cluster: Cluster, what: str,
         seconds: int) -> dict[str, float]:
    """Figures of one load on a fresh topic; the processor time is that of all nodes."""
    first = Broker(cluster.nodes[0].address)
    copies = {"min.insync.replicas": "2"} if cluster.replicas > 1 else {}
    flags = [*LOADS[what][1], "--warmup", "0s", "--duration", seconds]
    with topic_of(first, {**TOPIC, **copies}, cluster.replicas) as topic:
        before = cluster.cpu_seconds()
        report = bench(arguments, first, topic, flags)
        used = cluster.cpu_seconds() - before
    found: dict[str, Any] = figures(report)
    if found["errors"]:
        raise SystemExit(f"{what}: {', '.join(found['errors'])}\n{json.dumps(report)[:2000]}")
    return {**{name: found[name] for name in ["rate", "p50", "p99", "samples"]},
            "cpu": 1e6 * used / (found["rate"] * seconds)}


@contextmanager
def tidelog(arguments: argparse.Namespace, home: Path, count: int = NODES) -> Iterator[Cluster]:
    ports = [free_port() for _ in range(3 * count)]
    seeds = ",".join(f"127.0.0.1:{port}" for port in ports[count:2 * count])
    nodes = {}
    for number in range(count):
        client, controller, admin = ports[number::count]
        settings = {**RETENTION, "node.id": number + 1}
        listeners = f"PLAINTEXT://127.0.0.1:{client}"
        if count > 1:
            listeners += f",CONTROLLER://127.0.0.1:{controller}"
            settings["cluster.seeds"] = seeds
        settings["listeners"] = listeners
        command = [
            arguments.tidelog, "serve", "--data-dir", home / f"node{number + 1}",
            "--admin", f"127.0.0.1:{admin}", *(f"--set={k}={v}" for k, v in settings.items())]
        nodes[client] = (command, home / f"{client}.log")
    with running_together("Tidelog", nodes) as brokers:
        yield Cluster(brokers, count)


@contextmanager
def kafka(arguments: argparse.Namespace, home: Path) -> Iterator[Cluster]:
    clients, controllers = ([free_port() for _ in range(NODES)] for _ in range(2))
    voters = ",".join(f"{number}@127.0.0.1:{port}" for number, port in enumerate(controllers, 1))
    java, cluster_id = ["java", *JVM, "-cp", f"{arguments.kafka}/*"], str(uuid.uuid4())
    nodes = {}
    for number, (client, controller) in enumerate(zip(clients, controllers, strict=True), 1):
        settings = {
            "process.roles": "broker,controller", "node.id": number,
            "controller.quorum.voters": voters, "controller.listener.names": "CONTROLLER",
            "listeners": f"PLAINTEXT://127.0.0.1:{client},CONTROLLER://127.0.0.1:{controller}",
            "log.dirs": home / f"node{number}", "log.initial.task.delay.ms": 1000, **RETENTION,
        }
        properties = home / f"server{number}.properties"
        properties.write_text("\n".join(f"{key}={value}" for key, value in settings.items()))
        subprocess.run([*java, "kafka.tools.StorageTool", "format", "-t", cluster_id,
                        "-c", properties], check=True, stdout=subprocess.DEVNULL)
        nodes[client] = ([*java, "kafka.Kafka", properties], home / f"{client}.log")
    with running_together("Apache Kafka", nodes) as brokers:
        yield Cluster(brokers, NODES)


def described(arguments: argparse.Namespace) -> str:
    rounds = f"Medians of {arguments.rounds} rounds" if arguments.rounds > 1 else "One round"
    return (f"{rounds} of {arguments.duration} s {conditions(arguments)}: `scripts/compare cluster "
            f"--loads {','.join(arguments.loads)} --rounds {arguments.rounds} "
            f"--duration {arguments.duration}`\n")


def conditions(arguments: argparse.Namespace) -> str:
    build = build_name(hashlib.sha256(arguments.tidelog.read_bytes()).hexdigest())
    return f"on {date.today()}, build {build}, on {machine(arguments.dir)}"


def table(measured: dict[tuple[str, str], list[dict[str, float]]]) -> str:
    """A row for each load and cluster; ratios are of the medians."""
    lines = ["| | " + " | ".join(COLUMNS) + " |", "| --- |" + " --: |" * len(COLUMNS)]
    for what in dict.fromkeys(load for load, _ in measured):
        values = {name: {key: [found[key] for found in rounds] for key in COLUMNS.values()
                         if key != "p99" or min(f["samples"] for f in rounds) >= P99_SAMPLES_MIN}
                  for (load, name), rounds in measured.items() if load == what}
        for name, found in values.items():
            cells = [with_range(found[key]) if key in found else "–" for key in COLUMNS.values()]
            lines.append(f"| {LOADS[what][0]}: {name} | {' | '.join(cells)} |")
        for over, title in {KAFKA: "over Kafka's", ONE: "over one node's"}.items():
            if over in values:
                ratios = [ratio(values[THREE].get(key), values[over].get(key))
                          for key in COLUMNS.values()]
                lines.append(f"| Tidelog's three nodes {title} | {' | '.join(ratios)} |")
    return "\n".join(lines) + "\n"


def with_range(values: list[float]) -> str:
    spread = f" ({amount(min(values))}–{amount(max(values))})" if len(values) > 1 else ""
    return f"{amount(statistics.median(values))}{spread}"


def ratio(ours: list[float] | None, theirs: list[float] | None) -> str:
    if not ours or not theirs:
        return "–"
    return f"**{amount(statistics.median(ours) / statistics.median(theirs))}×**"


STARTS: dict[str, Callable[[argparse.Namespace, Path], AbstractContextManager[Cluster]]] = {
    KAFKA: kafka, THREE: tidelog, ONE: partial(tidelog, count=1)}


if __name__ == "__main__":
    main()
