"""Checks that byte rate quotas hold over a minute, and that throttled consumers stay in the group.

Usage: quota_over_a_minute.py BOOTSTRAP BYTES_PER_SECOND

The client ids `producer`, `librdkafka` and `kafka-python` must have that quota, and the topics
`backlog` and `throttled` must exist.
"""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import confluent_kafka
import kafka

SECONDS = 60
RECORD = b"x" * 10_000
SESSION_TIMEOUT_MS = 10_000


def fill_backlog(bootstrap: str, size: int) -> None:
    settings = {"bootstrap.servers": bootstrap, "batch.size": 50_000, "client.id": "unlimited"}
    producer = confluent_kafka.Producer(settings)
    for _ in range(size // len(RECORD)):
        producer.produce("backlog", RECORD)
    assert producer.flush(SECONDS) == 0


def produce(bootstrap: str) -> int:
    """Produces as fast as the broker allows, and returns the acknowledged bytes."""
    producer = confluent_kafka.Producer(
        {
            "bootstrap.servers": bootstrap,
            "client.id": "producer",
            "batch.size": 50_000,
            "queue.buffering.max.messages": 100,
        }
    )
    errors: list[Any] = []
    deadline = time.monotonic() + SECONDS
    while time.monotonic() < deadline:
        try:
            producer.produce("throttled", RECORD, on_delivery=lambda error, _: errors.append(error))
        except BufferError:
            producer.poll(0.05)
    assert not any(errors), errors
    return len(errors) * len(RECORD)


def consume_with_librdkafka(bootstrap: str) -> int:
    consumer = confluent_kafka.Consumer(
        {
            "bootstrap.servers": bootstrap,
            "client.id": "librdkafka",
            "group.id": "librdkafka",
            "auto.offset.reset": "earliest",
            "session.timeout.ms": SESSION_TIMEOUT_MS,
        }
    )
    assignments: list[Any] = []
    consumer.subscribe(["backlog"], on_assign=lambda _, assigned: assignments.append(assigned))
    received = 0
    deadline = time.monotonic() + SECONDS
    while time.monotonic() < deadline:
        for message in consumer.consume(100, 0.1):
            assert message.error() is None, message.error()
            received += len(RECORD)
    assert len(assignments) == 1, assignments
    consumer.close()
    return received


class AssignmentCounter(kafka.ConsumerRebalanceListener):
    count = 0

    def on_partitions_assigned(self, assigned: Any) -> None:
        self.count += bool(assigned)

    def on_partitions_revoked(self, revoked: Any) -> None:
        pass


def consume_with_kafka_python(bootstrap: str) -> int:
    consumer = kafka.KafkaConsumer(
        bootstrap_servers=bootstrap,
        client_id="kafka-python",
        group_id="kafka-python",
        auto_offset_reset="earliest",
        session_timeout_ms=SESSION_TIMEOUT_MS,
    )
    assignments = AssignmentCounter()
    consumer.subscribe(["backlog"], listener=assignments)
    received = 0
    deadline = time.monotonic() + SECONDS
    while time.monotonic() < deadline:
        received += sum(map(len, consumer.poll(100).values())) * len(RECORD)
    assert assignments.count == 1, assignments.count
    consumer.close()
    return received


def main(bootstrap: str, quota: int) -> None:
    fill_backlog(bootstrap, 2 * quota * SECONDS)
    clients = [produce, consume_with_librdkafka, consume_with_kafka_python]
    with ThreadPoolExecutor(len(clients)) as pool:
        totals = list(pool.map(lambda client: client(bootstrap), clients))
    shares = {
        it.__name__: total / SECONDS / quota for it, total in zip(clients, totals, strict=True)
    }
    print(shares)
    assert all(0.9 <= share <= 1.1 for share in shares.values()), shares
    print("all good")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
