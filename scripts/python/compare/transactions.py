"""How fast transactions commit on Tidelog and on Apache Kafka: `scripts/compare transactions`.

Producers commit back to back, each time 10 records of 100 B in each of 4 partitions. One node of
Tidelog, which syncs, is compared with Kafka in its page cache (pair X) and with Kafka syncing all
its topics, the internal ones too (pair F). Each load goes to one broker after the other, in an order
that changes. A disturbed round of a load is repeated. The defaults take about five minutes, and are
enough for --into.
"""

import argparse
import os
import signal
import tempfile
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from compare.brokers import PARTITIONS, TOPIC, Broker, kafka, tidelog, topic_of
from compare.documents import put_into
from compare.main import ENDING, check_disk, end, rotated, say
from compare.rounds import P99_SAMPLES_MIN, ROUNDS_MIN, DisturbanceMeter, repeat_disturbed
from compare.runs import bench
from compare.setup import add_places, check_publishing, conditions
from compare.tables import DIRECTIONS, ratio, table, with_range
from compare.warmup import SLICE_SECONDS, has_settled, per_processor_second, warm_up

RECORDS, RECORD_BYTES = 10, 100
TIDELOG, KAFKA, KAFKA_SYNCED = "Tidelog", "Kafka", "Kafka, synced"
ONE_NODE = ["transaction.state.log.replication.factor=1", "transaction.state.log.min.isr=1"]
# How each broker is started, and with which settings.
STARTS: dict[str, tuple[Callable[..., AbstractContextManager[Broker]], list[str]]] = {
    TIDELOG: (tidelog, []),
    KAFKA: (kafka, ONE_NODE),
    KAFKA_SYNCED: (kafka, [*ONE_NODE, "log.flush.interval.messages=1"]),
}
# The figures of the table, in its order.
UNITS = {"rate": "transactions/s ↑", "p50": "EndTxn, median, ms ↓", "p99": "EndTxn, p99, ms ↓"}


class Load(NamedTuple):
    producers: int
    version: int

    def __str__(self) -> str:
        return f"{self.producers} producer{'s' * (self.producers > 1)}, version {self.version}"


# The figures of each round, by load and broker.
Measured = dict[Load, dict[str, list[dict[str, float]]]]


def main() -> None:
    arguments = parse_arguments()
    for ending in ENDING:
        signal.signal(ending, end)
    loads = [Load(producers, version)
             for producers in arguments.producers for version in arguments.versions]
    measured: Measured = {load: {name: [] for name in STARTS} for load in loads}
    with ExitStack() as stack:
        brokers, still_warming = {}, []
        for name, (start, settings) in STARTS.items():
            home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=arguments.dir)))
            check_disk(home, False)
            brokers[name] = stack.enter_context(start(arguments, home, *settings))
            if not warm_up_broker(arguments, name, brokers[name]):
                still_warming.append(name)
        for number in range(arguments.rounds):
            for load in loads:
                measure = partial(measure_round, arguments, brokers, load, number)
                by_broker = repeat_disturbed(f"round {number + 1} of {load}", measure,
                                             arguments.allow_disturbed)
                for name, found in by_broker.items():
                    measured[load][name].append(found)
    text = described(arguments, still_warming) + "\n" + figures_table(measured)
    print(text)
    for document in arguments.into:
        put_into(document, {"transactions": text})


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/compare transactions", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--producers", type=int, nargs="+", default=[1, 64], metavar="N")
    parser.add_argument("--versions", type=int, nargs="+", default=[1, 2], choices=[1, 2],
                        help="the transaction versions that the producers use")
    parser.add_argument("--rounds", type=int, default=ROUNDS_MIN)
    parser.add_argument("--duration", type=int, default=3, help="measured seconds of one run")
    add_places(parser)
    arguments = parser.parse_args()
    if min(*arguments.producers, arguments.rounds, arguments.duration) < 1:
        parser.error("--producers, --rounds and --duration: expected at least 1")
    check_publishing(parser, arguments, "transactions", arguments.rounds)
    return arguments


def warm_up_broker(arguments: argparse.Namespace, name: str, broker: Broker) -> bool:
    """Runs the most producers in each version. Returns whether the broker stopped getting faster."""
    is_warm = True
    for version in arguments.versions:
        load = Load(max(arguments.producers), version)
        with topic_of(broker, TOPIC) as topic:
            rates = warm_up(partial(per_processor_second, broker.cpu_seconds,
                                    partial(warm_up_slice, arguments, broker, topic, load)))
        say(f"{name}, {load}: warmed up to {max(rates):,.0f} transactions a processor second")
        is_warm = is_warm and has_settled(rates)
    return is_warm


def warm_up_slice(arguments: argparse.Namespace, broker: Broker, topic: str, load: Load) -> float:
    return run(arguments, broker, topic, load, SLICE_SECONDS)["rate"]


def measure_round(arguments: argparse.Namespace, brokers: dict[str, Broker], load: Load,
                  number: int) -> tuple[dict[str, dict[str, float]], float]:
    """One round of a load by broker, and the worst disturbance of its runs."""
    found, shares = {}, []
    for name in rotated([*brokers], number):
        broker = brokers[name]
        with topic_of(broker, TOPIC) as topic:
            os.sync()  # so that this run doesn't write what the last one left
            meter = DisturbanceMeter(broker.cpu_seconds())
            found[name] = run(arguments, broker, topic, load, arguments.duration)
            shares.append(meter.share(broker.cpu_seconds()))
        say(f"round {number + 1}, {load}, {name}: {found[name]['rate']:,.0f}/s")
    return found, max(shares)


def run(arguments: argparse.Namespace, broker: Broker, topic: str, load: Load,
        seconds: int) -> dict[str, float]:
    flags = ["--mode", "transactions", "--concurrency", load.producers,
             "--transaction-version", load.version, "--batch-records", RECORDS,
             "--message-size", RECORD_BYTES, "--warmup", "200ms", "--duration", seconds]
    return figures_of(bench(arguments, Broker(broker.address), topic, flags), load)


def figures_of(report: dict[str, Any], load: Load) -> dict[str, float]:
    """The figures of the load tool's report. Ends the program if the run had an error."""
    [result] = report.get("runs", [report])
    if errors := [*result["errors"], *result.get("problems", [])]:
        raise SystemExit(f"{load}: {', '.join(errors)}")
    commits = result["operations"]["end-txn"]
    found = {"rate": commits["requests"] / result["seconds"], "p50": commits["latency_ms"]["p50"]}
    if commits["requests"] >= P99_SAMPLES_MIN:
        found["p99"] = commits["latency_ms"]["p99"]
    return found


def described(arguments: argparse.Namespace, still_warming: list[str]) -> str:
    rounds = f"Medians of {arguments.rounds} rounds" if arguments.rounds > 1 else "One round"
    flags = " ".join(map(str, ["--producers", *arguments.producers, "--versions",
                               *arguments.versions, "--rounds", arguments.rounds,
                               "--duration", arguments.duration]))
    text = (f"{rounds} of {arguments.duration} s {conditions(arguments)}: `scripts/compare "
            f"transactions {flags}`. A transaction has {RECORDS} records of {RECORD_BYTES} B for "
            f"each of {PARTITIONS} partitions. A ratio is Tidelog's figure over the other's.\n")
    return text + "".join(f'"{name}" was still getting faster when its warm-up ended.\n'
                          for name in still_warming)


def figures_table(measured: Measured) -> str:
    """A row for each figure and load. A figure that some round lacks is left out."""
    lines = [[DIRECTIONS, TIDELOG, KAFKA, "ratio", KAFKA_SYNCED, "ratio"], ["---", *["--:"] * 5]]
    for key, unit in UNITS.items():
        for load, by_broker in measured.items():
            values = {name: [found[key] for found in rounds] for name, rounds in by_broker.items()
                      if all(key in found for found in rounds)}
            cells = [f"{load}: {unit}"]
            for name in STARTS:
                cells.append(with_range(values[name]) if name in values else "–")
                if name != TIDELOG:
                    cells.append(ratio(values.get(TIDELOG), values.get(name)))
            lines.append(cells)
    return table(lines)


if __name__ == "__main__":
    main()
