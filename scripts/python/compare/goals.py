"""What Tidelog is to reach on one node, and whether a comparison shows that it does."""

from collections.abc import Callable
from typing import NamedTuple

from compare.tables import Results, amount, table

Measure = Callable[[Results], float | None]


class Goal(NamedTuple):
    title: str
    sign: str
    bound: float
    unit: str
    measure: Measure


def beside(subject: str, load: str, key: str) -> Measure:
    """Tidelog's figure over another subject's."""
    return lambda results: results.quotient(load, ["tidelog", subject], key)


def own(load: str, key: str, factor: float = 1) -> Measure:
    def measure(results: Results) -> float | None:
        value = results.middle(load, "tidelog", key)
        return None if value is None else value * factor
    return measure


def over(above: Measure, below: Measure) -> Measure:
    def measure(results: Results) -> float | None:
        dividend, divisor = above(results), below(results)
        return dividend / divisor if dividend is not None and divisor else None
    return measure


def disk(results: Results) -> float | None:
    return results.middle("disk", "alone", "mb")


GOALS = [
    Goal("4 partitions: MB/s, of the disk's", "≥", 0.85, "×", over(own("p4", "mb"), disk)),
    Goal("1,000 partitions: MB/s, of those with 4", "≥", 0.8, "×",
         over(own("p1000", "mb"), own("p4", "mb"))),
    Goal("10,000 partitions: MB/s, of those with 4", "≥", 0.5, "×",
         over(own("p10000", "mb"), own("p4", "mb"))),
    Goal("1,000 partitions: 99th percentile", "≤", 100, " ms", own("p1000", "p99")),
    Goal("10,000 partitions: 99th percentile", "≤", 100, " ms", own("p10000", "p99")),
    Goal("100 partitions: MB/s, of Kafka's, where the disk allows it", "≥", 2, "×",
         beside("kafka", "p100", "mb")),
    Goal("single records, 32 connections: requests/s, of Kafka's", "≥", 1.5, "×",
         beside("kafka", "32x1", "rate")),
    Goal("single records, 256 connections: requests/s, of Kafka's", "≥", 1.5, "×",
         beside("kafka", "256x1", "rate")),
    Goal("100 partitions, steady: 99th percentile", "≤", 5, " ms", own("steady100", "p99")),
    Goal("a backlog: producers' 99th percentile meanwhile, of that before", "≤", 2, "×",
         over(own("backlog", "meanwhile_p99"), own("backlog", "before_p99"))),
    Goal("idle memory, without the binary's pages", "≤", 30, " MB",
         own("start", "idle_mib_without_binary", (1 << 20) / 1e6)),
    Goal("start with a new data directory", "≤", 100, " ms", own("start", "start_ms")),
    Goal("start after `kill -9`, with 1 GB written", "≤", 1000, " ms",
         own("restart", "restart_ms")),
    Goal("what that 1 GB adds to a start, of Kafka's", "≤", 0.25, "×",
         beside("kafka", "restart", "recovery_ms")),
    Goal("reading that 1 GB: MB/s, of the disk's", "≥", 0.6, "×", own("restart", "cold_share")),
    Goal("stock producers: records/s, of Kafka's", "≥", 1, "×", beside("kafka", "stock", "rate")),
    Goal("stock producers: records/s, of librdkafka's mock broker", "≥", 0.9, "×",
         beside("mock", "stock", "rate")),
    Goal("stock producers: processor time, of Kafka's", "≤", 0.3, "×",
         beside("kafka", "stock", "cpu")),
    Goal("Raft's log: an entry in memory", "≤", 5, " µs", own("raft", "memory_us")),
    Goal("Raft's log: an entry of a cached block", "≤", 50, " µs", own("raft", "kept_us")),
    Goal("Raft's log: 1,000 entries from files, 99th percentile", "≤", 1000, " µs",
         own("raft", "files_us")),
]


def goals(results: Results) -> str:
    """A table of the goals that were measured; empty if there are none."""
    rows = []
    for goal in GOALS if results.setup["nodes"] == 1 else []:
        if (value := goal.measure(results)) is not None:
            is_reached = value >= goal.bound if goal.sign == "≥" else value <= goal.bound
            rows.append([goal.title, f"{goal.sign} {goal.bound:,}{goal.unit}",
                         amount(value) + goal.unit, "yes" if is_reached else "**no**"])
    head = [["", "goal", "measured", "reached"], ["---", "--:", "--:", "---"]]
    return "### Goals\n\n" + table(head + rows) if rows else ""
