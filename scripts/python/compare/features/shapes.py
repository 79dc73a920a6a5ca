"""The names, counts and records that a size and a seed give. Both brokers get the same."""

import random
import string
import struct
import time
from functools import cached_property
from pathlib import Path

from crc32c import crc32c

from compare.features.wire import varint

# So many records of a file have this text, evenly spread. They fit on one page of the console.
NEEDLE, NEEDLES = "refunded", 10
RECORDS_IN_WIDE_PARTITION, RECORDS_IN_SMALL_PARTITION = 100, 10
NOTES = 1009
# The part of a batch that its checksum doesn't cover, and where the timestamps are in the rest.
HEADER, TIMESTAMPS_POSITION = struct.Struct(">qiibI"), 6


class Shapes:
    def __init__(self, size: int, seed: int, directory: Path) -> None:
        self.size, self.directory = size, directory
        # Both sizes draw the same shapes, so that only the counts differ.
        draw = random.Random(seed)
        word = "".join(draw.choices(string.ascii_lowercase, k=draw.randint(4, 20)))
        self.prefix = f"{word}-{size}-"
        self.customers = draw.randint(100, 100_000)
        note_bytes = draw.randint(130, 190)
        self.notes = ["".join(draw.choices(string.ascii_lowercase + "    ", k=note_bytes))
                      for _ in range(NOTES)]
        self.first_timestamp = int(time.time() - 3600) * 1000
        self.wide_topic = self.name("wide")
        # Partition counts by topic. With the wide topic, they are three times the size.
        self.small_topics: dict[str, int] = {}
        missing = 2 * size
        while missing:
            count = min(draw.randint(5, 15), missing)
            self.small_topics[self.name(f"topic-{len(self.small_topics)}")] = count
            missing -= count
        self.topics = {self.wide_topic: size, **self.small_topics}
        # The records that the commands write and read.
        self.record_count = 300 * size

    def name(self, suffix: str) -> str:
        return self.prefix + suffix

    def names(self, kind: str, count: int) -> list[str]:
        return [self.name(f"{kind}-{number}") for number in range(count)]

    def records_in(self, topic: str) -> int:
        """The records in each partition of one of `topics`."""
        return RECORDS_IN_WIDE_PARTITION if topic == self.wide_topic else RECORDS_IN_SMALL_PARTITION

    def order(self, number: int, status: str = "paid") -> str:
        """A JSON document of 200 to 260 bytes."""
        return (f'{{"id":{number + 1},"customer":"c{number * 7919 % self.customers}",'
                f'"status":"{status}","total":{number % 997}.5,'
                f'"note":"{self.notes[number % NOTES]}"}}')

    def orders(self, count: int) -> list[str]:
        return [self.order(number, "paid" if (number + 1) % (count // NEEDLES) else NEEDLE)
                for number in range(count)]

    @cached_property
    def orders_file(self) -> Path:
        return self.file("orders", self.orders(self.record_count))

    def file(self, name: str, lines: list[str]) -> Path:
        path = self.directory / self.name(name)
        path.write_text("\n".join(lines) + "\n")
        return path

    def batch(self, count: int, first_ms: int = 0, step_ms: int = 0,
              producer_id: int = -1) -> bytes:
        """A record batch of orders, whose timestamps count from `first_timestamp`."""
        records = bytearray()
        for number in range(count):
            value = self.order(first_ms + number).encode()
            # Signed varints are doubled, and 1 is a null key.
            record = (b"\0" + varint(2 * number * step_ms) + varint(2 * number) + b"\1"
                      + varint(2 * len(value)) + value + b"\0")
            records += varint(2 * len(record)) + record
        first = self.first_timestamp + first_ms
        epoch = sequence = min(producer_id, 0)
        checked = struct.pack(">hiqqqhii", 0, count - 1, first, first + (count - 1) * step_ms,
                              producer_id, epoch, sequence, count) + records
        return with_header(checked)

    def shifted(self, batch: bytes, later_ms: int) -> bytes:
        """The same batch with later timestamps, which is cheaper than a new one."""
        checked = bytearray(batch[HEADER.size:])
        first, last = struct.unpack_from(">qq", checked, TIMESTAMPS_POSITION)
        struct.pack_into(">qq", checked, TIMESTAMPS_POSITION, first + later_ms, last + later_ms)
        return with_header(bytes(checked))


def with_header(checked: bytes) -> bytes:
    return HEADER.pack(0, 9 + len(checked), -1, 2, crc32c(checked)) + checked
