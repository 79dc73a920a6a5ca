"""The judge of a soak of operations: what clients wrote, and so what they may read.

Nothing here does I/O or uses code of the broker. The caller serializes the calls for one topic.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from harness.checks import Failed

# The exit codes of a command that was refused, found nothing, reached no broker, or objected.
REFUSALS = (1, 3, 4, 5)


class Record(NamedTuple):
    """A record that a consumer has read. A tombstone has no value."""

    partition: int
    offset: int
    key: str
    value: str | None


class Outcome(Enum):
    # Its transaction is open or aborted.
    UNCOMMITTED = auto()
    # It was sent, or the commit of its transaction was. It may appear once, or never.
    UNKNOWN = auto()
    # The broker has acknowledged it, or a consumer has read it.
    ACKNOWLEDGED = auto()
    # An unclean election or a forced promotion has given it up, as its preview said.
    LOST = auto()


@dataclass(eq=False)
class Write:
    """A record that a producer has sent. No two have the same key and value."""

    partition: int
    key: str
    value: str | None
    sent_at: float
    outcome: Outcome = Outcome.UNKNOWN
    # It is -1 until a response or a consumer reveals it.
    offset: int = -1
    # All writes of its transaction, if it has one.
    transaction: Sequence["Write"] = field(default=(), repr=False)


@dataclass
class Log:
    """The writes to one partition, and what the operator has allowed to go."""

    by_offset: dict[int, Write] = field(default_factory=dict)
    by_key: dict[str, list[Write]] = field(default_factory=dict)
    # The highest offset in a response to the producer.
    last_offset: int = -1
    # A preview has said that the records below this offset go.
    deleted_end: int = 0
    # Below this offset, compaction may have removed tombstones and overwritten values.
    compacted_end: float = 0


class TopicLedger:
    """The writes to one topic. It follows the topic through restores and mirrors."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.logs: dict[int, Log] = defaultdict(Log)
        self.is_compacted = False
        # A group without a commit in one of these partitions gets its log start as the offset.
        self.added_partitions: set[int] = set()
        # Retention may have deleted the records that were sent before this time.
        self.expired_before = -math.inf

    def on_send(self, writes: Sequence[Write], is_transaction: bool) -> None:
        for write in writes:
            self.logs[write.partition].by_key.setdefault(write.key, []).append(write)
            if is_transaction:
                write.outcome, write.transaction = Outcome.UNCOMMITTED, writes

    def on_offsets(self, writes: Sequence[Write], offsets: Sequence[int]) -> None:
        """Checks the offsets with which the broker has responded to the producer."""
        for write, offset in zip(writes, offsets, strict=True):
            log, where = self.logs[write.partition], self.where(write.partition, offset)
            if offset <= log.last_offset or log.by_offset.get(offset, write) is not write:
                raise Failed(f"{where}: a new record was acknowledged there, after another at "
                             f"offset {log.last_offset}, so one of them is lost or out of order")
            if write.offset not in (-1, offset):
                raise Failed(f"{where}: the record is a duplicate of that at {write.offset}")
            write.offset = log.last_offset = offset
            log.by_offset[offset] = write
            if not write.transaction:
                write.outcome = Outcome.ACKNOWLEDGED

    def on_commit_sent(self, writes: Sequence[Write]) -> None:
        for write in writes:
            write.outcome = Outcome.UNKNOWN

    def on_committed(self, writes: Sequence[Write]) -> None:
        for write in writes:
            write.outcome = Outcome.ACKNOWLEDGED

    def on_read(self, record: Record) -> Write:
        """Checks a record that a read_committed consumer got. From now on, it must stay."""
        log, where = self.logs[record.partition], self.where(record.partition, record.offset)
        write = next((each for each in log.by_key.get(record.key, [])
                      if each.value == record.value), None)
        if write is None:
            raise Failed(f"{where}: no producer has sent this record of the key {record.key}")
        if write.outcome is Outcome.UNCOMMITTED:
            raise Failed(f"{where}: read a record of an open or aborted transaction")
        if write.outcome is Outcome.LOST:
            raise Failed(f"{where}: read a record that a preview has called lost")
        if log.by_offset.get(record.offset, write) is not write:
            raise Failed(f"{where}: another record has replaced the acknowledged one")
        if write.offset not in (-1, record.offset):
            raise Failed(f"{where}: the record is a duplicate of that at {write.offset}")
        write.offset, log.by_offset[record.offset] = record.offset, write
        self.on_committed(write.transaction or [write])
        return write

    def allow_deletion(self, partition: int, end: int) -> None:
        log = self.logs[partition]
        log.deleted_end = max(log.deleted_end, end)

    def allow_truncation(self, partition: int, end: int, aborts: bool) -> int:
        """A preview has said that the log will end here, and whether a transaction is open there.

        The lost records must not return. Returns how many of them were acknowledged.
        """
        log = self.logs[partition]
        lost = {write for write in log.by_offset.values() if write.offset >= end}
        if aborts and (last := log.by_offset.get(end - 1)):  # the topic has only one producer
            lost.update(write for write in last.transaction if write.partition == partition)
        acknowledged = sum(write.outcome is Outcome.ACKNOWLEDGED for write in lost)
        for write in lost:
            write.outcome = Outcome.LOST
            del log.by_offset[write.offset]
            for other in write.transaction:
                other.transaction = [each for each in other.transaction if each not in lost]
        log.last_offset = min(log.last_offset, end - 1)
        log.deleted_end, log.compacted_end = min(log.deleted_end, end), min(log.compacted_end, end)
        return acknowledged

    def allow_expiry(self, before: float) -> None:
        self.expired_before = max(self.expired_before, before)

    def set_compacted(self, is_compacted: bool) -> None:
        if self.is_compacted:
            for log in self.logs.values():
                log.compacted_end = log.last_offset + 1
        self.is_compacted = is_compacted

    def acknowledged(self) -> list[Write]:
        return [write for log in self.logs.values() for write in log.by_offset.values()
                if write.outcome is Outcome.ACKNOWLEDGED]

    def check_scan(self, required: Collection[Write], records: Iterable[Record]) -> set[Write]:
        """Checks all records of the topic. `required` was acknowledged before the scan began."""
        found: set[Write] = set()
        ends: dict[int, int] = {}
        for record in records:
            if record.offset < ends.get(record.partition, 0):
                raise Failed(f"{self.where(record.partition, record.offset)}: read out of order")
            ends[record.partition] = record.offset + 1
            found.add(self.on_read(record))
        if lost := self.missing(required, found):
            raise Failed(f"{self.where(lost[0].partition, lost[0].offset)}: an acknowledged record "
                         f"is lost, the first of {len(lost)} that no preview has named")
        for gone in (write for write in required if write.value is None and write not in found):
            kept = [write for write in self.logs[gone.partition].by_key[gone.key] if write in found]
            if kept and kept[-1].offset < gone.offset and not self.is_deleted(kept[-1]):
                raise Failed(f"{self.where(gone.partition, kept[-1].offset)}: the deleted key "
                             f"{gone.key} is back without its tombstone at {gone.offset}")
        return found

    def missing(self, required: Iterable[Write], found: Collection[Write]) -> list[Write]:
        """The required writes that were not found, although nothing allowed them to go."""
        return [write for write in required if write not in found
                and not self.is_deleted(write) and not self.is_compactable(write)]

    def is_deleted(self, write: Write) -> bool:
        return (write.offset < self.logs[write.partition].deleted_end
                or write.sent_at < self.expired_before)

    def may_start_at(self, partition: int, offset: int) -> bool:
        """Whether all records below this offset were allowed to go. A mirror raises an offset that
        is out of range to the log start, which may follow the last record's marker."""
        log = self.logs[partition]
        below = (write for write in log.by_offset.values() if write.offset < offset)
        return offset <= log.last_offset + 2 and all(map(self.is_deleted, below))

    def is_compactable(self, write: Write) -> bool:
        log = self.logs[write.partition]
        end = math.inf if self.is_compacted else log.compacted_end
        versions = log.by_key[write.key]
        return write.offset < end and (write.value is None or any(
            later.outcome in (Outcome.UNKNOWN, Outcome.ACKNOWLEDGED) and later.offset < end
            for later in versions[versions.index(write) + 1:]))

    def where(self, partition: int, offset: int) -> str:
        return f"{self.name}-{partition} at offset {offset}"


class GroupLedger:
    """What one group has read from a topic, and the offsets that it has committed there."""

    def __init__(self, name: str, topic: TopicLedger) -> None:
        self.name, self.topic = name, topic
        self.read: set[Write] = set()
        # For each partition: the offset after the newest record read, and the last acknowledged
        # commit.
        self.read_end: dict[int, int] = {}
        self.committed: dict[int, int] = {}
        # The partition and offset of each commit that was sent.
        self.sent: set[tuple[int, int]] = set()

    def on_read(self, record: Record) -> None:
        write, partition = self.topic.on_read(record), record.partition
        where = f"{self.topic.where(partition, record.offset)}: the group {self.name}"
        if record.offset < self.committed.get(partition, 0):
            raise Failed(f"{where} got it again, after its commit of {self.committed[partition]}")
        if record.offset >= self.read_end.get(partition, 0):
            self.read_end[partition] = record.offset + 1
        elif self.topic.missing([write], self.read):  # replicas compact and delete on their own
            raise Failed(f"{where} got it out of order")
        self.read.add(write)

    def on_commit_sent(self, records: Iterable[Record]) -> None:
        self.sent |= offsets_after(records).items()

    def on_committed(self, records: Iterable[Record]) -> None:
        self.committed |= offsets_after(records)

    def on_truncation(self, partition: int, end: int) -> None:
        """The group must read the new records from `end` on, so its offset may be lowered to it."""
        for offsets in (self.read_end, self.committed):
            if partition in offsets:
                offsets[partition] = min(offsets[partition], end)
        if beyond := {each for each in self.sent if each[0] == partition and each[1] > end}:
            self.sent = (self.sent - beyond) | {(partition, end)}

    def allow_rewind(self, copied: dict[int, int]) -> None:
        """A forced promotion may lose the commits after those that the mirror has reported."""
        self.committed = {partition: min(offset, copied.get(partition, -1))
                          for partition, offset in self.committed.items()}

    def on_reset(self, partition: int, offset: int) -> None:
        """The group must read the records from this offset on again, and no earlier one."""
        self.read = {each for each in self.read
                     if each.partition != partition or each.offset < offset}
        self.read_end[partition] = self.committed[partition] = offset
        self.sent.add((partition, offset))

    def check_deleted_unread(self, reported: dict[int, int]) -> None:
        """Checks the counts that the cluster reports, once all records are deleted."""
        unread = Counter(each.partition for each in set(self.topic.acknowledged()) - self.read)
        if reported != dict(unread):
            raise Failed(f"the group {self.name} has missed {dict(unread)} records of "
                         f"{self.topic.name}, but {reported} are reported")

    def unread(self, required: Iterable[Write]) -> list[Write]:
        """The required writes that the group has yet to read. Fails if it has passed one."""
        unread = self.topic.missing(required, self.read)
        for write in unread:
            if write.offset < self.read_end.get(write.partition, 0):
                raise Failed(f"{self.topic.where(write.partition, write.offset)}: the group "
                             f"{self.name} has skipped this record")
        return unread

    def check_offsets(self, committed_before: dict[int, int], fetched: dict[int, int]) -> None:
        """Checks offsets that were fetched after `committed_before` was acknowledged."""
        for partition in committed_before.keys() | fetched.keys():
            offset = fetched.get(partition, -1)
            where = f"the group {self.name} has offset {offset} in {self.topic.name}-{partition}"
            if offset < committed_before.get(partition, -1):
                raise Failed(f"{where}, but it has committed {committed_before[partition]}")
            has_position = partition in committed_before or partition in self.topic.added_partitions
            # After its first commit, a group starts a partition that was empty at its log start.
            if self.sent and (offset == 0 or self.topic.logs[partition].last_offset >= 0):
                has_position = True
            is_raised = has_position and self.topic.may_start_at(partition, offset)
            if (partition, offset) not in self.sent and not is_raised:
                raise Failed(f"{where}, which it has not committed")


class ShareGroupLedger(GroupLedger):
    """A share group has no order, and commits by accepting single records."""

    def __init__(self, name: str, topic: TopicLedger) -> None:
        super().__init__(name, topic)
        self.accepted: set[Record] = set()

    def on_read(self, record: Record) -> None:
        self.read.add(self.topic.on_read(record))
        if record in self.accepted:
            raise Failed(f"{self.topic.where(record.partition, record.offset)}: the share group "
                         f"{self.name} got it again, after it had accepted it")

    def on_committed(self, records: Iterable[Record]) -> None:
        self.accepted.update(records)

    def on_truncation(self, partition: int, end: int) -> None:
        self.accepted = {record for record in self.accepted if record.partition != partition}

    def allow_redelivery(self) -> None:
        """A restore or a mirror keeps only the group's start offsets."""
        self.accepted.clear()


def offsets_after(records: Iterable[Record]) -> dict[int, int]:
    return {record.partition: record.offset + 1 for record in records}


def check_invalidated(offsets: dict[str, int], cut: int, reported: dict[str, list[int]]) -> None:
    """Checks the groups and the ranges that an unclean election reports."""
    expected = {group: [cut, offset] for group, offset in offsets.items() if offset > cut}
    if reported != expected:
        raise Failed(f"the election has invalidated {expected}, but {reported} is reported")


def check_command(command: str, code: int | None, message: str) -> None:
    """Checks that a command has ended, and has said why if it failed."""
    if code is None:
        raise Failed(f"`{command}` doesn't end: {message}")
    if code != 0 and (code not in REFUSALS or not message.strip()):
        raise Failed(f"`{command}` exited with {code}: {message.strip() or 'no message'}")


def check_progress(stuck: Sequence[str], problems: Sequence[str]) -> None:
    """Judges the end of an action by the clients that are stuck and the problems in `status`."""
    if problems:
        raise Failed(f"status doesn't become healthy: {'; '.join([*problems, *stuck])}")
    if stuck:
        raise Failed(f"status is healthy while a client is stuck: {'; '.join(stuck)}")
