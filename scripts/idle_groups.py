"""Compares the processor use of two idle nodes with many groups, each behind in its own partition.

It fails if the new binary takes over one percent of a core more than the old one.
"""

import argparse
import os
import socket
import struct
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

sys.path.insert(0, str(Path(__file__).with_name("python")))

from harness.checks import Failed
from harness.cluster import Node, Ports
from upgrade.main import TIMEOUT_SECONDS, wait_until

TOPIC_PARTITIONS = 100
OFFSET_COMMIT, FIND_COORDINATOR = 8, 10


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("old")
    parser.add_argument("new")
    parser.add_argument("--topics", type=int, default=100, help="each adds 100 groups")
    parser.add_argument("--seconds", type=int, default=120, help="to settle, and then to measure")
    arguments = parser.parse_args()
    ports = Ports()
    with tempfile.TemporaryDirectory() as home:
        nodes = [Node(number, ports, Path(home)) for number in (1, 2)]
        try:
            for node, binary in zip(nodes, (arguments.old, arguments.new), strict=True):
                node.configure(binary, [f"PLAINTEXT://{node.address}"], [])
                node.start()
                node.wait_until_ready()
                fill(node, arguments.topics)
            time.sleep(arguments.seconds)
            before = {node: processor_seconds(node) for node in nodes}
            time.sleep(arguments.seconds)
            old, new = [(processor_seconds(it) - before[it]) / arguments.seconds for it in nodes]
        finally:
            for node in nodes:
                node.kill()
    print(f"the old binary takes {old:.2%} of a core, and the new one {new:.2%}")
    sys.exit(new - old > 0.01)


def fill(node: Node, topics: int) -> None:
    admin = AdminClient({"bootstrap.servers": node.address})
    producer = Producer({"bootstrap.servers": node.address})
    call(node, FIND_COORDINATOR, 0, string("any"))  # creates the offsets topic
    for topic in (f"topic-{number}" for number in range(topics)):
        admin.create_topics([NewTopic(topic, TOPIC_PARTITIONS, 1)])[topic].result()
        for partition in [*range(TOPIC_PARTITIONS)] * 2:
            producer.produce(topic, b"value", partition=partition)
        producer.list_topics(topic)  # or the producer finds the topic only after a second
        if producer.flush(TIMEOUT_SECONDS):
            raise Failed(f"{topic} takes no records")
        for partition in range(TOPIC_PARTITIONS):
            wait_until("a commit succeeds", partial(commit_first_record, node, topic, partition))


def commit_first_record(node: Node, topic: str, partition: int) -> bool:
    non_member = string(f"{topic}-{partition}") + struct.pack(">ihq", -1, 0, -1)
    offsets = struct.pack(">i", 1) + string(topic) + struct.pack(">iiqh", 1, partition, 1, 0)
    return call(node, OFFSET_COMMIT, 2, non_member + offsets).endswith(b"\0\0")


def call(node: Node, api_key: int, version: int, body: bytes) -> bytes:
    host, port = node.address.split(":")
    frame = struct.pack(">hhi", api_key, version, 1) + string("idle") + body
    with socket.create_connection((host, int(port)), TIMEOUT_SECONDS) as connection:
        connection.sendall(len(frame).to_bytes(4) + frame)
        response = connection.makefile("rb")
        return response.read(int.from_bytes(response.read(4)))


def string(text: str) -> bytes:
    return len(text).to_bytes(2) + text.encode()


def processor_seconds(node: Node) -> float:
    node.check_process()
    user, system = Path(f"/proc/{node.pid}/stat").read_text().rsplit(")")[-1].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


if __name__ == "__main__":
    main()
