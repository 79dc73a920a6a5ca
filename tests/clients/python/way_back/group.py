"""A consumer group that moves between the clusters, and remembers what it has read."""

from typing import Any

from confluent_kafka import KafkaException, TopicPartition

from .cluster import Cluster, Record, assert_same, in_order, to_record
from .load import Ledger
from .waiting import Repeater, note, wait_until


class Group:
    _consumer: Any
    _reader: Repeater

    def __init__(self, name: str, topics: list[str]) -> None:
        self.name, self.topics = name, topics
        self.read: list[Record] = []
        # The next offsets of the present member.
        self._positions: dict[tuple[str, int], int] = {}

    def consume(self, cluster: Cluster, count: int) -> None:
        """Joins, reads exactly so many records, commits and leaves."""
        self._join(cluster)
        total = len(self.read) + count
        wait_until(f"{self.name} reads {count} records", lambda: self._poll(total) == total)
        self._leave()

    def follow(self, cluster: Cluster) -> None:
        """Joins, and reads and commits in the background."""
        self._join(cluster)
        self._reader = Repeater(self._poll_and_commit, 0.3)

    def stop(self) -> None:
        self._reader.stop()
        self._leave()

    def abandon(self) -> None:
        """Stops without a last commit."""
        self._reader.stop()

    def assert_continues_exactly(self, cluster: Cluster, ledger: Ledger) -> None:
        expected = ledger.of(self.topics)
        assert 0 < len(self.read) < len(expected), f"{self.name} has left records"
        self.consume(cluster, len(expected) - len(self.read))
        assert_same(f"what {self.name} has read", in_order(self.read), expected)

    def assert_skips_nothing(self, kafka: Cluster) -> None:
        """Checks that the group has read each of Kafka's records below its offsets there."""
        offsets = kafka.group_offsets(self.name)
        read = {record._replace(offset=0) for record in self.read}
        for record in kafka.records(self.topics):
            if record.offset < offsets.get((record.topic, record.partition), 0):
                assert record._replace(offset=0) in read, f"{self.name} skips {record}"

    def _join(self, cluster: Cluster) -> None:
        self._positions = {}
        self._consumer = cluster.consumer(self.name, {"fetch.wait.max.ms": 100})
        self._consumer.subscribe(self.topics)

    def _poll(self, total_max: float = float("inf")) -> int:
        """Returns the number of all records that the group has read."""
        while len(self.read) < total_max and (message := self._consumer.poll(0.05)) is not None:
            if message.error():
                note(f"{self.name}: {message.error()}")
                continue
            partition = (message.topic(), message.partition())
            # A member that joins again after an election repeats what it has not committed yet.
            if message.offset() >= self._positions.get(partition, 0):
                self._positions[partition] = message.offset() + 1
                self.read.append(to_record(message))
        return len(self.read)

    def _poll_and_commit(self) -> None:
        before = len(self.read)
        if self._poll(before + 200) > before:
            self._consumer.commit(asynchronous=True)

    def _leave(self) -> None:
        wait_until(f"{self.name} commits", self._commit)
        self._consumer.close()

    def _commit(self) -> bool:
        offsets = [TopicPartition(*it, offset) for it, offset in self._positions.items()]
        try:
            committed = self._consumer.commit(offsets=offsets, asynchronous=False)
        except KafkaException as error:
            note(f"{self.name} commits: {error}")
            return False
        return not any(partition.error for partition in committed)
