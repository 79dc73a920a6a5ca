"""What an application was told about its records, and where the log contradicts that."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from .scenario import DISTURBANCES, LEADER_CHANGES, Scenario
from .verdict import Symptom


class Stored(NamedTuple):
    topic: str
    partition: int
    offset: int
    name: str


class Promise(Enum):
    NONE = auto()
    STORED = auto()
    ABORTED = auto()


@dataclass
class Sent:
    # The name is a number, which counts the run's records.
    name: str
    step: int
    size: int
    flaw: str = ""
    # The offset is -1 if the library reports none.
    acknowledged_offset: int | None = None
    error: str | None = None
    promise: Promise = Promise.NONE
    # A purge, a trim or the like met it on its way, so timing decides what becomes of it.
    is_excused: bool = False

    @property
    def is_reported(self) -> bool:
        return self.acknowledged_offset is not None or self.error is not None

    @property
    def must_be_stored(self) -> bool:
        return self.promise == Promise.STORED and not self.is_excused


def may_lose_records(scenario: Scenario, is_kafka: bool) -> bool:
    """Says whether the broker may lose a record that the producer has reported as sent."""
    if scenario.delivery == "acks-0":
        return scenario.has(*DISTURBANCES)
    # Tidelog serves acks=1 as acks=all.
    return is_kafka and scenario.delivery == "acks-1" and scenario.has(*LEADER_CHANGES)


def contradictions(
    sent: dict[str, Sent], log: list[Stored], may_reorder: bool
) -> Iterator[Symptom]:
    """`may_reorder` says that nothing keeps the producer from repeating or reordering batches."""
    own = [it for it in log if it.name in sent]
    copies = Counter(it.name for it in own)
    for record in sent.values():
        if record.must_be_stored and not copies[record.name]:
            yield Symptom(record.step, "lost", f"record {record.name}")
    latest: dict[int, int] = {}
    for stored in own:
        record = sent[stored.name]
        if record.promise == Promise.ABORTED:
            yield Symptom(record.step, "aborted record committed", str(stored))
        if record.flaw:
            yield Symptom(record.step, "flawed record stored", str(stored))
        if not record.must_be_stored or may_reorder:
            continue
        if copies[record.name] > 1:
            yield Symptom(record.step, "doubled", str(stored))
        elif int(record.name) < latest.get(stored.partition, -1):
            yield Symptom(record.step, "reordered", str(stored))
        elif record.acknowledged_offset not in (-1, stored.offset):
            yield Symptom(record.step, "wrong offset", f"{record.acknowledged_offset} for {stored}")
        latest[stored.partition] = int(record.name)
