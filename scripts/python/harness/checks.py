"""The rules of a soak: what consumers may read, and when a resource counts as flat.

Nothing here does I/O, and no state grows with the number of records.
"""

import random
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

VALUE_BYTES = 1000
# Values are slices of this, so that a reader can tell what a record must contain.
FILLER = random.Random(0).randbytes(1 << 16)
ABORTED = b"aborted"

# The two parts of a run whose medians are compared, as fractions of its duration. Before them,
# caches and logs fill up to their limits.
EARLY, LATE = (0.4, 0.7), (0.7, 1.0)
GROWTH_MAX = 0.1


class Failed(Exception):
    """A check of the soak failed."""


def value_of(partition: int, number: int) -> bytes:
    start = (partition * 7919 + number * 31) % (len(FILLER) - VALUE_BYTES)
    return FILLER[start:start + VALUE_BYTES]


def check_record(where: str, partition: int, expected: int, key: bytes, value: bytes) -> None:
    """Checks that a record is the partition's record with the expected number."""
    if key == ABORTED:
        raise Failed(f"{where}: read a record of an aborted transaction")
    number = int(key)
    if number > expected:
        raise Failed(f"{where}: records {expected} to {number - 1} are lost or out of order")
    if number < expected:
        raise Failed(f"{where}: record {number} is duplicated or out of order")
    if value != value_of(partition, number):
        raise Failed(f"{where}: record {number} has a value that was never written")


class Ledger:
    """What was written to a topic and what its group has read, as a few numbers per partition.

    The key of a record is its number in the partition. Aborted records have no number.
    """

    def __init__(self, topic: str, partitions: int) -> None:
        self.topic, self.partitions = topic, partitions
        self.acknowledged = [0] * partitions
        self.consumed = [0] * partitions
        # The offset after the newest record that any member has read.
        self.read_end = [0] * partitions
        # The highest offset whose commit was acknowledged.
        self.committed = [0] * partitions

    def on_record(self, partition: int, offset: int, key: bytes, value: bytes,
                  position: int) -> None:
        """Checks a record that a member has read. `position` is the lowest offset it may get."""
        where = f"{self.topic}-{partition} at offset {offset}"
        if offset < position:
            raise Failed(f"{where}: delivered again, after the group had reached {position}")
        if offset < self.read_end[partition] and key != ABORTED:
            return  # a new owner repeats what the previous one had not committed
        check_record(where, partition, self.consumed[partition], key, value)
        self.consumed[partition] += 1
        self.read_end[partition] = offset + 1

    def check_offset(self, partition: int, fetched: int, committed_before: int) -> None:
        """Checks a group offset that was fetched after `committed_before` was acknowledged."""
        where = f"the group's offset of {self.topic}-{partition} is {fetched}"
        if fetched < committed_before:
            raise Failed(f"{where}, but the commit of {committed_before} was acknowledged")
        if fetched > self.read_end[partition]:
            raise Failed(f"{where}, which no member has committed")

    def unread(self) -> int:
        """The number of acknowledged records that the group has not read."""
        pairs = zip(self.acknowledged, self.consumed, strict=True)
        return sum(max(written - read, 0) for written, read in pairs)


def check_latest_values(written: Mapping[bytes, bytes], found: Mapping[bytes, bytes]) -> None:
    """Checks that a compacted topic has the latest value of each key, and no deleted key."""
    for key in sorted(written.keys() | found.keys()):
        if written.get(key) != found.get(key):
            raise Failed(f"the compacted key {key!r} has the value {found.get(key)!r}, "
                         f"but the latest one is {written.get(key)!r}")


@dataclass(frozen=True)
class Trend:
    """The medians of one resource in the early and the late part of a run."""

    early: float
    late: float
    limit: float

    @staticmethod
    def of(samples: Sequence[tuple[float, float]], slack: float) -> "Trend":
        """`samples` has the fraction of the run that had passed, and the value at that time."""
        early, late = (statistics.median(value for at, value in samples if start <= at <= end)
                       for start, end in (EARLY, LATE))
        return Trend(early, late, early * (1 + GROWTH_MAX) + slack)

    @property
    def is_flat(self) -> bool:
        return self.late <= self.limit
