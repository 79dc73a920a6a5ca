"""What a row of the benchmark is, and how its times are judged. Nothing here measures."""

import statistics
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from compare.features.site import Site
from compare.tables import amount, table

# Each row runs at the size and at this multiple of it.
FACTOR = 10
GROWTH_MAX = 1.5
# A row without its own limit is slower than its peer if every round has a higher ratio than this.
NOISE = 1.1

# Does the operation once and checks its result. Returns the seconds of the operation alone.
Trial = Callable[[], float]
# Creates what a trial needs.
Prepare = Callable[[Site], Trial]


class Peer(NamedTuple):
    title: str
    prepare: Prepare
    # Otherwise the peer is another client of the same Tidelog node.
    is_on_kafka: bool = False


class Row(NamedTuple):
    name: str
    prepare: Prepare
    peer: Peer | None = None
    # The highest median ratio, with no allowance for noise.
    limit: float | None = None
    # Tidelog waits for syncs that Kafka doesn't make, so the ratio has no limit.
    is_bound_by_sync: bool = False


def beside_kafka(name: str, prepare: Prepare, limit: float | None = None,
                 is_bound_by_sync: bool = False) -> Row:
    return Row(name, prepare, Peer("Kafka", prepare, is_on_kafka=True), limit, is_bound_by_sync)


@dataclass
class Times:
    """The seconds of each round at one size."""

    ours: list[float] = field(default_factory=list)
    peers: list[float] = field(default_factory=list)

    def ratios(self) -> list[float]:
        return [ours / peers for ours, peers in zip(self.ours, self.peers, strict=False)]


@dataclass
class Outcome:
    row: Row
    small: Times = field(default_factory=Times)
    large: Times = field(default_factory=Times)
    error: str | None = None

    def ratio(self) -> float | None:
        return median(self.large.ratios())

    def growth(self) -> float | None:
        pairs = zip(self.small.ours, self.large.ours, strict=False)
        return median([large / small / FACTOR for small, large in pairs])

    def misses(self) -> list[str]:
        found = ["failed"] if self.error else []
        if self.is_too_slow():
            found.append("too slow")
        if (self.growth() or 0) > GROWTH_MAX:
            found.append("grows too fast")
        return found

    def is_too_slow(self) -> bool:
        ratios = self.large.ratios()
        if not ratios or self.row.is_bound_by_sync:
            return False
        if self.row.limit:
            return statistics.median(ratios) > self.row.limit
        return min(ratios) > NOISE

    def rank(self) -> tuple[bool, bool, float]:
        """Failures are worst, then missed limits. Among those, the share of a limit counts."""
        ratio = 0 if self.row.is_bound_by_sync else (self.ratio() or 0) / (self.row.limit or 1)
        return bool(self.error), bool(self.misses()), max(ratio, (self.growth() or 0) / GROWTH_MAX)

    def cells(self) -> list[str]:
        row, ratios = self.row, self.large.ratios()
        limit = "sync" if row.is_bound_by_sync else f"{row.limit or 1:g}" if row.peer else "–"
        spread = f"{figure(min(ratios))}–{figure(max(ratios))}" if len(ratios) > 1 else "–"
        return [row.name, row.peer.title if row.peer else "–", milliseconds(self.large.ours),
                milliseconds(self.large.peers), figure(self.ratio()), spread, limit,
                figure(median(self.small.ratios())), figure(self.growth()),
                ", ".join(self.misses())]

    def to_json(self) -> dict[str, object]:
        row = self.row
        return {"name": row.name, "peer": row.peer and row.peer.title, "limit": row.limit,
                "is_bound_by_sync": row.is_bound_by_sync, "ratio": self.ratio(),
                "growth": self.growth(), "misses": self.misses(), "error": self.error,
                "seconds": {"small": vars(self.small), "large": vars(self.large)}}


def worst_first(outcomes: list[Outcome]) -> list[Outcome]:
    return sorted(outcomes, key=Outcome.rank, reverse=True)


def results_table(outcomes: list[Outcome]) -> str:
    head = ["row", "peer", "Tidelog, ms", "peer, ms", "ratio", "spread", "limit",
            "ratio at a tenth", "growth", "verdict"]
    return table([head, ["---"] * 2 + ["--:"] * 7 + ["---"],
                  *(outcome.cells() for outcome in outcomes)])


def median(values: list[float]) -> float | None:
    return statistics.median(values) if values else None


def milliseconds(seconds: list[float]) -> str:
    return amount(1000 * statistics.median(seconds)) if seconds else "–"


def figure(value: float | None) -> str:
    return amount(value, 2) if value else "–"
