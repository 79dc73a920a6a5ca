"""Clients of every kind, which stay connected so that the commands and pages show them."""

import socket
import struct
import threading
from functools import partial
from typing import Any

import confluent_kafka
from confluent_kafka import Consumer, Producer

from .nodes import TIMEOUT_SECONDS, Node, wait_until


class Applications:
    """A steady producer, a group of each protocol, and an open transaction."""

    def __init__(self, nodes: list[Node]) -> None:
        settings = {"bootstrap.servers": nodes[0].address, "log_level": 2, "client.id": "shop"}
        self._nodes = nodes
        self._producer = Producer(settings)
        self._consumers: list[Any] = []
        for protocol in ["classic", "consumer"]:
            own = {"group.id": protocol, "group.protocol": protocol}
            own |= {"auto.offset.reset": "earliest", "auto.commit.interval.ms": "500"}
            self._consumers.append(Consumer(settings | own))
        self._consumers.append(confluent_kafka.ShareConsumer(settings | {"group.id": "share"}))
        for consumer in self._consumers:
            consumer.subscribe(["orders"])
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._work, daemon=True)
        self._thread.start()

        own = {"transactional.id": "open", "transaction.timeout.ms": "900000"}
        self._transactional = Producer(settings | own)
        self._transactional.init_transactions(TIMEOUT_SECONDS)
        self._transactional.begin_transaction()
        self._transactional.produce("ledger", b"uncommitted", partition=0)
        assert self._transactional.flush(TIMEOUT_SECONDS) == 0
        self.join_streams_groups()

    def join_streams_groups(self) -> None:
        """The group `waiting` lacks its topic."""
        for group, topic in [("streams", "orders"), ("waiting", "absent")]:
            wait_until(f"{group} has a member", partial(self._join, group, topic))

    def stop(self) -> None:
        self._stopping.set()
        self._thread.join(TIMEOUT_SECONDS)

    def _join(self, group: str, topic: str) -> bool:
        return any(join_streams_group(node, group, topic) for node in self._nodes)

    def _work(self) -> None:
        while not self._stopping.wait(0.1):
            for key in ["a", "b", "d"]:
                self._producer.produce("orders", b"x" * 100, key)
            self._producer.poll(0)
            for consumer in self._consumers:
                consumer.poll(0.01)


def join_streams_group(node: Node, group: str, topic: str) -> bool:
    """Sends the first StreamsGroupHeartbeat of a member, which librdkafka can't."""

    def text(value: str) -> bytes:
        return bytes([len(value) + 1]) + value.encode()

    request = struct.pack(">hhih", 88, 0, 1, 1) + b"c\0" + text(group) + text("m")
    request += bytes(10) + struct.pack(">i", 60_000)  # the epochs, no instance or rack, a timeout
    request += bytes([1, 0, 0, 0, 0, 2]) + text("0") + b"\2" + text(topic)  # one subtopology
    request += bytes([1, 1, 1, 1, 1, 0, 0])  # no patterns, internal topics or copartition groups
    request += bytes([1, 1, 1]) + text("p") + bytes([0xFF, 0, 0, 0, 0, 0])  # no tasks, a process id
    host, port = node.address.split(":")
    with socket.create_connection((host, int(port)), TIMEOUT_SECONDS) as connection:
        connection.sendall(struct.pack(">i", len(request)) + request)
        return connection.recv(15, socket.MSG_WAITALL)[13:] == bytes(2)
