"""A transactional producer that can abort and be paced, which the load tool's can't.

It sends the requests itself, because a stock client would take much of the processors at 1,000
transactions a second. The broker must be a single node.
"""

import socket
import struct
import time
import uuid
from collections import Counter
from collections.abc import Sequence

from crc32c import crc32c

from compare.brokers import exchange, string

PRODUCE, FIND_COORDINATOR, INIT_PRODUCER_ID, ADD_PARTITIONS_TO_TXN, END_TXN = 0, 10, 22, 24, 26
# COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_NOT_AVAILABLE, NOT_COORDINATOR, CONCURRENT_TRANSACTIONS
RETRIABLE = {14, 15, 16, 51}
RETRY_SECONDS_MAX = 60
BACKOFF_SECONDS = 0.002
TRANSACTION_TIMEOUT_MS = 600_000
TRANSACTIONAL_ATTRIBUTE = 0x10


class Records:
    """The encoded records of a batch, without keys."""

    def __init__(self, count: int, value_bytes: int) -> None:
        self.count = count
        value = varint(value_bytes) + b"x" * value_bytes
        # Attributes, timestamp delta, offset delta, key, value and the number of headers.
        bodies = (b"\0\0" + varint(delta) + varint(-1) + value + b"\0" for delta in range(count))
        self.encoded = b"".join(varint(len(body)) + body for body in bodies)


class TransactionalProducer:
    """Writes transactions with one batch for each of their partitions, in one topic."""

    def __init__(self, connection: socket.socket, topic: str) -> None:
        self.connection = connection
        self.topic = topic
        self.transactional_id = string(uuid.uuid4().hex)
        self.sequences: Counter[int] = Counter()
        self.open_records: dict[int, int] = {}
        # By partition, the offsets that hold no committed record: markers and aborted records.
        self.skipped: Counter[int] = Counter()
        self.call(FIND_COORDINATOR, self.transactional_id + b"\1")
        response = self.call(INIT_PRODUCER_ID,
                             self.transactional_id + struct.pack(">i", TRANSACTION_TIMEOUT_MS))
        self.id_and_epoch = response[6:16]

    def begin(self, partitions: Sequence[int], records: Records) -> None:
        topic = struct.pack(">i", 1) + string(self.topic) + struct.pack(">i", len(partitions))
        indexes = struct.pack(f">{len(partitions)}i", *partitions)
        # The first partition's error follows the throttle time, the topic and its index.
        self.call(ADD_PARTITIONS_TO_TXN,
                  self.transactional_id + self.id_and_epoch + topic + indexes, 4 + len(topic) + 4)
        batches = b"".join(self.next_batch(partition, records) for partition in partitions)
        head = self.transactional_id + struct.pack(">hi", -1, 30_000)
        response = exchange(self.connection, PRODUCE, 7, head + topic + batches)
        for partition, code, *_ in struct.iter_unpack(">ihqqq", response[len(topic):-4]):
            if code:
                raise ConnectionError(f"{self.topic}-{partition} refuses a batch: error {code}")
        self.open_records = dict.fromkeys(partitions, records.count)

    def end(self, commits: bool) -> None:
        self.call(END_TXN, self.transactional_id + self.id_and_epoch + bytes([commits]))
        for partition, count in self.open_records.items():
            self.skipped[partition] += 1 if commits else 1 + count

    def next_batch(self, partition: int, records: Records) -> bytes:
        now_ms = int(1000 * time.time())
        checked = (struct.pack(">hiqq", TRANSACTIONAL_ATTRIBUTE, records.count - 1, now_ms, now_ms)
                   + self.id_and_epoch
                   + struct.pack(">ii", self.sequences[partition], records.count) + records.encoded)
        self.sequences[partition] += records.count
        # The base offset, the length of what follows, the leader epoch, the magic and the CRC.
        batch = struct.pack(">qiibI", 0, 9 + len(checked), -1, 2, crc32c(checked)) + checked
        return struct.pack(">ii", partition, len(batch)) + batch

    def call(self, api_key: int, body: bytes, error_position: int = 4) -> bytes:
        """Sends version 1 of a request to the coordinator until it succeeds."""
        deadline = time.monotonic() + RETRY_SECONDS_MAX
        while True:
            response = exchange(self.connection, api_key, 1, body)
            code, = struct.unpack_from(">h", response, error_position)
            if not code:
                return response
            if code not in RETRIABLE or time.monotonic() > deadline:
                raise ConnectionError(f"the coordinator refuses API {api_key}: error {code}")
            time.sleep(BACKOFF_SECONDS)


def varint(number: int) -> bytes:
    rest = (number << 1) ^ (number >> 31)
    encoded = bytearray()
    while rest > 0x7f:
        encoded.append(rest & 0x7f | 0x80)
        rest >>= 7
    return bytes([*encoded, rest])
