"""Reads the runs of scripts/compare, and gives their medians, ranges and ratios as table cells."""

import json
import math
import statistics
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from compare.rounds import P99_SAMPLES_MIN

# A report of the load tool, or figures by name.
Report = dict[str, Any]

MB = 10**6
# A broker that serves less than this share of a fixed rate has not kept up.
SCHEDULE_KEPT = 0.98
BEHIND = "†"
DIRECTIONS = "↑ higher is better, ↓ lower is better"


def read(file: Path) -> Report:
    return figures(json.loads(file.read_text()))


def figures(report: Report) -> Report:
    """What the tables need of one report of the load tool. Whatever else measures gives figures."""
    if "runs" not in report:
        return report
    # There is no run, or an empty one, if the broker failed under the load.
    run: Report = next(iter(report["runs"]), {})
    operations, is_shortened = run.get("operations", {}), report.get("is_shortened", False)
    problems = [problem for problem in run.get("problems", [])
                if not (is_shortened and problem.startswith("stopped after"))]
    found = {"rate": 0, "errors": [*run.get("errors", []), *problems],
             "strangers": report.get("strangers"), "is_shortened": is_shortened,
             "asked": float(report.get("settings", {}).get("rate", 0))}
    measured = operations.get("produce") or operations.get("fetch")
    if not measured or not measured["requests"]:
        return {**found, "errors": [*found["errors"], "nothing was answered"]}
    found |= {"rate": measured["requests"] / run["seconds"],
              "mb": measured["bytes"] / MB / run["seconds"]}
    for prefix, operation in [("", "produce"), ("trip_", "round-trip")]:
        if timed := operations.get(operation):
            found |= percentiles(prefix, timed["latency_ms"], timed["requests"])
    found |= report.get("usage", {})
    return found | drain(run.get("backlog")) | cost(report.get("cost"), run)


def percentiles(prefix: str, latency: Report | None, samples: int) -> Report:
    names = ["p50", "p99"] if samples >= P99_SAMPLES_MIN else ["p50"]
    return {prefix + name: latency[name] for name in names} if latency else {}


def drain(backlog: Report | None) -> Report:
    if not backlog or not backlog["drain_seconds"]:
        return {}
    samples = backlog["requests_meanwhile"]
    return {"drain_mb": backlog["bytes"] / MB / backlog["drain_seconds"],
            **percentiles("before_", backlog["produce_before_ms"], samples),
            **percentiles("meanwhile_", backlog["produce_meanwhile_ms"], samples)}


def cost(used: Report | None, run: Report) -> Report:
    """What the nodes used for all acknowledged records, including those of the run's warm-up."""
    if not used:
        return {}
    measured = run["operations"]["produce"]
    scale = run["acknowledged_records"] / measured["records"]
    found = {"cpu": 1e6 * used["cpu_seconds"] / (scale * measured["requests"]),
             "resident_mib": used["resident_mib"]}
    return found | sustained(used, scale * measured["bytes"])


def sustained(used: Report, acknowledged_bytes: float) -> Report:
    """MB/s until the disk was idle, and its bytes for each byte, as far as they were measured."""
    found = {}
    if seconds := used.get("seconds_until_idle"):
        found["sustained"] = acknowledged_bytes / MB / seconds
    if written := used.get("written_bytes"):
        found["written"] = written / acknowledged_bytes
    return found


class Results:
    """The figures of every round, by load and subject; only of `loads` if they are given."""

    def __init__(self, directory: Path, loads: list[str] | None = None) -> None:
        self.setup: Report = json.loads((directory / "setup.json").read_text())
        left_out = set(self.setup["loads"]) - set(loads or self.setup["loads"])
        self.setup["loads"] = [load for load in self.setup["loads"] if load not in left_out]
        self.rounds: dict[tuple[str, str], dict[int, Report]] = defaultdict(dict)
        for file in directory.glob("*.*.*.json"):
            load, subject, number = file.stem.split(".")
            if load not in left_out:
                self.rounds[load, subject][int(number)] = read(file)

    def values(self, load: str, subject: str, key: str) -> dict[int, float]:
        """A figure by round; empty unless every round has it."""
        rounds = self.rounds.get((load, subject), {})
        values = {number: found[key] for number, found in rounds.items()
                  if found.get(key) is not None}
        return values if len(values) == len(rounds) else {}

    def middle(self, load: str, subject: str, key: str) -> float | None:
        """The median of the rounds."""
        values = self.values(load, subject, key).values()
        return statistics.median(values) if values else None

    def is_behind(self, load: str, subject: str) -> bool:
        """Whether it served less than the fixed rate, so that its latency is that of a queue."""
        asked, rate = (self.middle(load, subject, key) or 0 for key in ["asked", "rate"])
        return rate < SCHEDULE_KEPT * asked

    def quotient(self, load: str, pair: Sequence[str], key: str) -> float | None:
        """The ratio of two subjects' medians; None if one of them did not keep its schedule."""
        ours, theirs = [self.middle(load, subject, key) for subject in pair]
        is_fair = not any(self.is_behind(load, subject) for subject in pair)
        return ours / theirs if ours is not None and theirs and is_fair else None

    def cell(self, load: str, subject: str, key: str) -> str:
        values = [*self.values(load, subject, key).values()]
        if not values:
            return "–"
        return BEHIND if self.is_behind(load, subject) else with_range(values)

    def ratio(self, load: str, pair: Sequence[str], key: str) -> str:
        """The ratio of the medians, and its range over the rounds."""
        if self.quotient(load, pair, key) is None:
            return "–"
        ours, theirs = [self.values(load, subject, key) for subject in pair]
        both = ours.keys() & theirs.keys()
        return ratio([ours[number] for number in both], [theirs[number] for number in both])


def table(rows: Iterable[list[str]]) -> str:
    return "".join(f"| {' | '.join(cells)} |\n" for cells in rows)


def with_range(values: list[float]) -> str:
    spread = f" ({amount(min(values))}–{amount(max(values))})" if len(values) > 1 else ""
    return f"{amount(statistics.median(values))}{spread}"


def ratio(ours: list[float] | None, theirs: list[float] | None) -> str:
    """The ratio of the medians and its range over the rounds; "unclear" if that range has 1."""
    if not ours or not theirs or not all(theirs):
        return "–"
    middle = f"{amount(statistics.median(ours) / statistics.median(theirs), 2)}×"
    each = [above / below for above, below in zip(ours, theirs, strict=True)]
    if len(each) == 1:
        return middle
    is_unclear = round(min(each), 1) <= 1 <= round(max(each), 2)  # as the range is shown
    return f"{'unclear' if is_unclear else middle} ({amount(min(each), 2)}–{amount(max(each), 2)})"


def amount(value: float, digits: int = 3) -> str:
    """Rounded to so many significant digits, and written without an exponent."""
    decimals = digits - 1 - math.floor(math.log10(value)) if value > 0 else 0
    return f"{round(value, decimals):,.{max(decimals, 0)}f}"
