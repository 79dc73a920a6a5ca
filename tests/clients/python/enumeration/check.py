"""Compares what a client reported with what the broker has stored."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum, auto

# What went wrong, as one word, and to what.
Violation = tuple[str, str]


class Outcome(Enum):
    NO_TRANSACTION = auto()
    COMMITTED = auto()
    ABORTED = auto()  # or never committed
    UNKNOWN = auto()


@dataclass
class Attempt:
    """One attempt at a round."""

    number: int
    outcome: Outcome
    # The partition of each value, in the order of sending.
    records: dict[str, int] = field(default_factory=dict)
    sent_offsets: bool = False


@dataclass(frozen=True)
class Stored:
    # The offsets and values that `read_committed` shows in each partition.
    partitions: list[list[tuple[int, str]]]
    group_offsets: dict[int, int]


def violations(
    attempts: list[Attempt], reports: dict[str, int | None], stored: Stored
) -> Iterator[Violation]:
    visible = {value for records in stored.partitions for _, value in records}
    required: dict[str, int] = {}
    allowed: set[str] = set()
    offsets: dict[int, int] = {}
    for attempt in attempts:
        has_effect = attempt.number in stored.group_offsets or visible & attempt.records.keys()
        if attempt.outcome == Outcome.NO_TRANSACTION:
            allowed |= attempt.records.keys()
            required |= {v: p for v, p in attempt.records.items() if reports.get(v) is not None}
        elif attempt.outcome == Outcome.COMMITTED or (
            attempt.outcome == Outcome.UNKNOWN and has_effect
        ):
            required |= attempt.records
            if attempt.sent_offsets:
                offsets |= {0: attempt.number, attempt.number: attempt.number}
    for value in sorted(visible - allowed - required.keys()):
        yield "aborted-visible", value
    for partition, records in enumerate(stored.partitions):
        expected = [value for value in required if required[value] == partition]
        yield from partition_violations(expected, reports, records)
    if stored.group_offsets != offsets:
        yield "group-offsets", f"{stored.group_offsets} instead of {offsets}"


def partition_violations(
    expected: list[str], reports: dict[str, int | None], records: list[tuple[int, str]]
) -> Iterator[Violation]:
    values = [value for _, value in records]
    distinct = list(dict.fromkeys(values))
    yield from (("doubled", value) for value in distinct if values.count(value) > 1)
    yield from (("lost", value) for value in expected if value not in values)
    present = [value for value in expected if value in values]
    if [value for value in distinct if value in expected] != present:
        yield "reordered", " ".join(values)
    for value in present:
        # A client reports a negative offset if it doesn't know the offset.
        offset = reports.get(value)
        if offset is not None and offset >= 0 and (offset, value) not in records:
            yield "wrong-offset", value
