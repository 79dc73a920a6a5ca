"""A client that retries at once, so that its waits are the cluster's and not a library's backoff."""

import random
import socket
import struct
import time
from collections.abc import Callable
from io import BufferedRWPair

from kafka.record.default_records import DefaultRecordBatchBuilder

from harness.checks import Failed
from harness.run import WAIT_SECONDS_MAX

PRODUCE, OFFSET_COMMIT = (0, 3), (8, 2)
BACKOFF_SECONDS = 0.01


class Probe:
    """Sends a request to the node that took the last one, and after an error to the next node."""

    def __init__(self, bootstrap: str) -> None:
        self.addresses = bootstrap.split(",")
        self.connections: dict[str, BufferedRWPair] = {}
        self.nodes: dict[object, int] = {}

    def write(self, topic: str, partition: int, key: str) -> int:
        """Writes one record with acks=all, and returns its offset."""
        builder = DefaultRecordBatchBuilder(2, 0, False, -1, -1, -1, 1 << 20)
        builder.append(0, None, key.encode(), b"x" * 100, [])
        batch = builder.build()
        body = (struct.pack(">hhii", -1, -1, 30_000, 1) + string(topic)
                + struct.pack(">iii", 1, partition, len(batch)) + batch)
        return int.from_bytes(self.send((topic, partition), PRODUCE, topic, body)[:8])

    def commit(self, group: str, topic: str, offset: int, partitions: int, note: str = "") -> None:
        value = struct.pack(">q", offset) + string(note)
        body = (string(group) + struct.pack(">ihqi", -1, 0, -1, 1) + string(topic)
                + partitions.to_bytes(4) + b"".join(n.to_bytes(4) + value for n in range(partitions)))
        self.send(group, OFFSET_COMMIT, topic, body)

    def send(self, target: object, api: tuple[int, int], topic: str, body: bytes) -> bytes:
        """Returns what follows the first partition's error code, once that is 0."""
        frame = struct.pack(">hhi", *api, 0) + string("probe") + body
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while time.monotonic() < deadline:
            for _ in self.addresses:
                node = self.nodes.get(target, 0)
                result = self.call(self.addresses[node], frame)[18 + len(topic):]
                if result[:2] == b"\0\0":
                    return result[2:]
                self.nodes[target] = (node + 1) % len(self.addresses)
            time.sleep(BACKOFF_SECONDS)
        raise Failed(f"no node took a request for {target} within {WAIT_SECONDS_MAX} s")

    def call(self, address: str, frame: bytes) -> bytes:
        """Returns nothing if the connection fails. A node that is starting doesn't respond."""
        try:
            stream = self.connections.pop(address, None) or connect(address)
            response = exchange(stream, frame)
        except OSError:
            return b""
        self.connections[address] = stream
        return response


def connect(address: str) -> BufferedRWPair:
    host, port = address.split(":")
    with socket.create_connection((host, int(port)), 5 * BACKOFF_SECONDS) as connection:
        stream = connection.makefile("rwb")
        exchange(stream, struct.pack(">hhih", 18, 0, 0, -1))  # ApiVersions
        connection.settimeout(WAIT_SECONDS_MAX)
        return stream


def exchange(stream: BufferedRWPair, frame: bytes) -> bytes:
    stream.write(len(frame).to_bytes(4) + frame)
    stream.flush()
    if not (response := stream.read(int.from_bytes(stream.read(4)))):
        raise ConnectionResetError
    return response


def string(text: str) -> bytes:
    return len(text).to_bytes(2) + text.encode()


class Timings:
    """Repeats an operation about 40 times a second, and keeps how long each took."""

    def __init__(self, operation: Callable[[int], None]) -> None:
        self.operation = operation
        self.seconds: list[float] = []
        self.is_running = True

    def repeat(self) -> None:
        while self.is_running:
            began = time.monotonic()
            self.operation(len(self.seconds))
            self.seconds.append(time.monotonic() - began)
            time.sleep(random.uniform(0, 0.05))
