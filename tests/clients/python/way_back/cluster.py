"""Reads one cluster with librdkafka, and runs `tidelog` commands against it, as a super user."""

import os
import subprocess
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    ConsumerGroupTopicPartitions,
    KafkaError,
    KafkaException,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, OffsetSpec

from .waiting import TIMEOUT_SECONDS, note, wait_until

Partition = tuple[str, int]
Headers = tuple[tuple[str, bytes | None], ...]


class Record(NamedTuple):
    topic: str
    partition: int
    offset: int
    key: bytes | None
    value: bytes | None
    headers: Headers
    timestamp: int


class Cluster:
    def __init__(self, bootstrap: str, binary: Path) -> None:
        self.bootstrap = bootstrap
        self.environment = os.environ | {
            "TIDELOG_BOOTSTRAP_SERVERS": bootstrap,
            "PATH": f"{binary.parent}:{os.environ['PATH']}",
        }
        # Brokers die on purpose, and each failed call raises an exception.
        self.settings = {
            "bootstrap.servers": bootstrap,
            "log_level": 2,
            "reconnect.backoff.max.ms": 1000,
            "topic.metadata.refresh.interval.ms": 5000,
        }
        self._admin = AdminClient(self.settings)

    def run(self, line: str, *, succeeds: bool = True) -> str:
        """Runs a shell line, checks its exit status, and returns all of its output."""
        has_succeeded, output = self.attempt(line)
        note(f"$ {line}\n{output}".rstrip())
        assert has_succeeded == succeeds, f"{line} has {'failed' if succeeds else 'succeeded'}"
        return output

    def wait_for(self, line: str, is_expected: Callable[[str], bool]) -> None:
        """Kafka's brokers apply a change only after the controller has acknowledged it."""

        def is_done() -> bool:
            has_succeeded, output = self.attempt(line)
            return has_succeeded and is_expected(output)

        wait_until(f"{line} has the expected output", is_done)

    def attempt(self, line: str) -> tuple[bool, str]:
        result = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", line],
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=2 * TIMEOUT_SECONDS,
            check=False,
        )
        return result.returncode == 0, result.stdout

    def metadata(self, topics: Iterable[str]) -> dict[Partition, Any]:
        """Returns the leader and replicas of each partition of those topics that exist."""
        known = self._admin.list_topics(timeout=TIMEOUT_SECONDS).topics
        found = [known[topic] for topic in topics if topic in known]
        return {(it.topic, number): one for it in found for number, one in it.partitions.items()}

    def topics(self) -> list[str]:
        return sorted(self._admin.list_topics(timeout=TIMEOUT_SECONDS).topics)

    def ends(self, topics: Iterable[str]) -> dict[Partition, int]:
        return self._list_offsets(list(topics), OffsetSpec.latest())

    def starts(self, topics: Iterable[str]) -> dict[Partition, int]:
        return self._list_offsets(list(topics), OffsetSpec.earliest())

    def group_offsets(self, group: str) -> dict[Partition, int]:
        def fetch() -> list[Any] | None:
            request = [ConsumerGroupTopicPartitions(group)]
            try:
                return [self._admin.list_consumer_group_offsets(request)[group].result()]
            except KafkaException as error:
                note(f"the offsets of {group}: {error}")
                return None

        [found] = wait_until(f"the offsets of {group} are available", fetch)
        return {(it.topic, it.partition): it.offset for it in found.topic_partitions}

    def records(self, topics: Iterable[str], isolation: str = "read_committed") -> list[Record]:
        """Returns the records in the order of topics, partitions and offsets."""
        unfinished = set(self.metadata(topics))
        settings = {"isolation.level": isolation, "enable.partition.eof": True}
        # Only an empty response shows the end of a partition that is still written.
        consumer = self.consumer("never-joined", settings | {"fetch.wait.max.ms": 10})
        consumer.assign([TopicPartition(*it, OFFSET_BEGINNING) for it in unfinished])
        records, deadline = [], time.monotonic() + TIMEOUT_SECONDS
        while unfinished:
            assert time.monotonic() < deadline, f"no end in {unfinished}"
            message = consumer.poll(1)
            if message is None:
                continue
            if not message.error():
                records.append(to_record(message))
            elif message.error().code() == KafkaError._PARTITION_EOF:
                unfinished.discard((message.topic(), message.partition()))
            else:
                note(f"a reader: {message.error()}")
        consumer.close()
        return in_order(records)

    def consumer(self, group: str, settings: dict[str, Any]) -> Any:
        own = {"group.id": group, "enable.auto.commit": False, "check.crcs": True}
        return Consumer(self.settings | own | {"auto.offset.reset": "earliest"} | settings)

    def _list_offsets(self, topics: list[str], spec: Any) -> dict[Partition, int]:
        def list_offsets() -> list[dict[Partition, int]] | None:
            request = {TopicPartition(*it): spec for it in self.metadata(topics)}
            try:
                futures = self._admin.list_offsets(request, request_timeout=10) if request else {}
                return [{(it.topic, it.partition): futures[it].result().offset for it in futures}]
            except KafkaException as error:
                note(f"the offsets of {topics}: {error}")
                return None

        return wait_until(f"the partitions of {topics} have leaders", list_offsets)[0]


def to_record(message: Any) -> Record:
    place = (message.topic(), message.partition(), message.offset())
    headers = tuple(message.headers() or [])
    return Record(*place, message.key(), message.value(), headers, message.timestamp()[1])


def in_order(records: Iterable[Record]) -> list[Record]:
    return sorted(records, key=lambda record: record[:3])


def assert_same(what: str, actual: list[Any], expected: list[Any]) -> None:
    """Like `==`, but shows only the first difference."""
    for found, wanted in zip(actual, expected, strict=False):
        assert found == wanted, f"{what}: {found} instead of {wanted}"
    rest = (actual[len(expected) :] + expected[len(actual) :])[:3]
    assert not rest, f"{what}: {len(actual)} instead of {len(expected)}; the rest begins {rest}"
