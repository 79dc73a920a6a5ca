"""A run's topics, and their committed records as the administrator reads them."""

import asyncio
from dataclasses import dataclass, field

from .administrator import POLL_SECONDS, batch_of
from .ledger import Stored
from .run import Run

BACKLOG_RECORD_BYTES = 50_000
MARKERS_IN_FLIGHT_MAX = 2


@dataclass
class Partition:
    topic: str
    index: int
    # The offset up to which the administrator has read.
    position: int = 0
    # Those that are not trimmed.
    records: list[Stored] = field(default_factory=list)


class Topics:
    def __init__(self, run: Run) -> None:
        self._run, self._administrator = run, run.administrator
        self.main, self.extra = run.name, f"extra-{run.name}"
        self.partitions: list[Partition] = []
        # Every record that the administrator has read, also if it was deleted later.
        self.history: list[Stored] = []

    def records(self) -> list[Stored]:
        return [record for it in self.partitions for record in it.records]

    def count(self, topic: str) -> int:
        return sum(it.topic == topic for it in self.partitions)

    async def create(self, topic: str, count: int) -> None:
        await self._administrator.create_topic(topic, count, self._run.scenario.topic)
        self.partitions += [Partition(topic, index) for index in range(count)]

    async def add_partition(self) -> None:
        index = self.count(self.main)
        await self._administrator.add_partition(self.main, index)
        self.partitions.append(Partition(self.main, index))

    async def recreate(self, records_in_flight: int) -> None:
        """Fills the new log past the old end, because a consumer may keep its position."""
        old = [it for it in self.partitions if it.topic == self.main]
        ends = [await self._administrator.end_offset(self.main, it.index) for it in old]
        await self._administrator.delete_topic(self.main)
        self.partitions = [it for it in self.partitions if it.topic != self.main]
        await self.create(self.main, len(old))
        filler = batch_of(max(ends) + records_in_flight + MARKERS_IN_FLIGHT_MAX, 0)
        for partition in self.partitions[-len(old) :]:
            await self._administrator.write(self.main, partition.index, filler)
            partition.position = await self._administrator.end_offset(self.main, partition.index)

    async def trim(self, percent: int) -> None:
        for it in self.partitions:
            start = await self._administrator.end_offset(it.topic, it.index) * percent // 100
            await self._administrator.trim(it.topic, it.index, start)
            it.position = max(it.position, start)
            it.records = [record for record in it.records if record.offset >= start]

    async def write_backlog(self, total_bytes: int, batch_bytes: int) -> None:
        batch = batch_of(batch_bytes // BACKLOG_RECORD_BYTES, BACKLOG_RECORD_BYTES)
        for number in range(total_bytes // batch_bytes):
            await self._administrator.write(self.main, number % self.count(self.main), batch)

    async def write_and_read_to_end(self) -> None:
        """Ends each partition with a record, which shows whether consumers are still reading."""
        batch = batch_of(1, 0)
        offsets = [
            await self._administrator.write(it.topic, it.index, batch) for it in self.partitions
        ]
        ends = list(zip(self.partitions, offsets, strict=True))
        for partition, offset in ends:
            while partition.position <= offset:
                if not await self._read(partition):
                    await asyncio.sleep(POLL_SECONDS)

    async def read_available(self) -> None:
        for partition in self.partitions:
            while await self._read(partition):
                pass

    async def _read(self, it: Partition) -> bool:
        values, end = await self._administrator.read(it.topic, it.index, it.position)
        records = [
            Stored(it.topic, it.index, at, value[:32].decode().rstrip()) for at, value in values
        ]
        it.records += records
        self.history += records
        has_advanced, it.position = end > it.position, end
        return has_advanced
