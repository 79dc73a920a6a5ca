"""Gives a cluster a year of history in a few minutes. Its segments are tiny, but real."""

import os
import time
from collections.abc import Iterable

from confluent_kafka import Producer

from harness.checks import Failed
from harness.cluster import Node
from harness.loads import CLIENT, PRODUCER
from harness.run import WAIT_SECONDS_MAX
from soak.operated_cluster import OperatedCluster
from soak.probes import Probe

ARCHIVE, STATE = "archive", "state"
ARCHIVE_PARTITIONS, STATE_PARTITIONS = 100, 8
SEGMENTS, OFFSET_BYTES, ABANDONED_GROUPS, KEYS = 50_000, 10 ** 9, 5000, 2_000_000
DAY_MS = 86_400_000
# They cover the partitions of __consumer_offsets about evenly.
BUSY_GROUPS = [f"service-{number}" for number in range(200)]
# With this metadata, a partition's commit has about COMMIT_BYTES.
NOTE, COMMIT_BYTES = "x" * 200, 255


def build(cluster: OperatedCluster, scale: float) -> None:
    segments, keys = int(SEGMENTS * scale), int(KEYS * scale)
    now_ms = int(time.time() * 1000)
    # Each record is so much newer than its predecessor that it begins a segment.
    cluster.command("topic", "create", ARCHIVE, "-p", ARCHIVE_PARTITIONS,
                    "-c", f"retention.ms={400 * DAY_MS}", "-c", "segment.ms=3600000")
    produce(cluster, ARCHIVE, 1, (
        (number % ARCHIVE_PARTITIONS, number, now_ms - 365 * DAY_MS * (segments - number) // segments)
        for number in range(segments)))
    cluster.command("topic", "create", STATE, "-p", STATE_PARTITIONS,
                    "-c", "cleanup.policy=compact", "-c", f"segment.bytes={8 << 20}")
    produce(cluster, STATE, 1000, ((number % keys % STATE_PARTITIONS, number % keys, now_ms)
                                   for number in range(keys * 5 // 4)))
    cluster.command("group", "reset", "rewound", "--create", "-t", ARCHIVE, "--to=end", "--yes")
    probe, end = Probe(cluster.bootstrap), segments // ARCHIVE_PARTITIONS
    for number in range(int(ABANDONED_GROUPS * scale)):
        probe.commit(f"abandoned-{number}", ARCHIVE, number % end, 4)
    for number in range(int(OFFSET_BYTES * scale) // (ARCHIVE_PARTITIONS * COMMIT_BYTES)):
        probe.commit(BUSY_GROUPS[number % len(BUSY_GROUPS)], ARCHIVE, end, ARCHIVE_PARTITIONS, NOTE)


def produce(cluster: OperatedCluster, topic: str, batch_records: int,
            records: Iterable[tuple[int, int, int]]) -> None:
    """Each record is a partition, a key and a timestamp."""
    errors = []
    producer = Producer(CLIENT | PRODUCER | {
        "bootstrap.servers": cluster.bootstrap, "batch.num.messages": batch_records,
        "queue.buffering.max.messages": 0, "delivery.report.only.error": True,
        "on_delivery": lambda error, _: errors.append(error)})
    for partition, key, timestamp in records:
        producer.produce(topic, bytes(60), str(key), partition, timestamp=timestamp)
    if producer.flush(WAIT_SECONDS_MAX) or errors:
        raise Failed(f"cannot fill the topic {topic}: {errors[:1] or 'timed out'}")


def drop_cached_pages(node: Node) -> None:
    for folder, _, names in os.walk(node.directory / "topics"):
        for name in names:
            file = os.open(f"{folder}/{name}", os.O_RDONLY)
            os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
            os.close(file)
