"""Writes plain, transactional and compacted topics, and checks a cluster against what it wrote."""

import itertools
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from confluent_kafka import KafkaException, Producer

from .cluster import Cluster, Headers, Record, assert_same, in_order
from .waiting import TIMEOUT_SECONDS, note, wait_until

PLAIN, WORK, STATE = "plain", "work", "state"
TOPICS = [PLAIN, WORK, STATE]
CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
# The records that a producer writes to a topic at once.
BURST = 6
KEYS = 40


class AbandonedError(Exception):
    """The cluster is gone for good."""


def create_topics(cluster: Cluster) -> None:
    cluster.run(f"tidelog topic create {PLAIN} {WORK} --partitions 2")
    cluster.run(
        f"tidelog topic create {STATE} --partitions 2 -c cleanup.policy=compact "
        "-c segment.ms=2000 -c min.cleanable.dirty.ratio=0.01"
    )


class Ledger:
    """The records that either cluster has acknowledged and committed, with their offsets."""

    def __init__(self) -> None:
        self.records: list[Record] = []
        self.numbers = itertools.count()

    def of(self, topics: list[str]) -> list[Record]:
        return in_order(record for record in self.records if record.topic in topics)

    def assert_stored(self, cluster: Cluster, compacted: list[str]) -> None:
        topics = sorted({record.topic for record in self.records} - set(compacted))
        assert_same("the committed records", cluster.records(topics), self.of(topics))
        stored, written = cluster.records(compacted), self.of(compacted)
        assert_same("the live keys", live_records(stored), live_records(written))
        # `go-back` adds the tombstones that have expired before they were copied.
        unknown = [record for record in set(stored) - set(written) if record.value is not None]
        assert not unknown, f"no producer has committed {unknown[:3]}"


def live_records(records: list[Record]) -> list[Record]:
    newest = {(record.topic, record.key): record for record in records}
    return in_order(record for record in newest.values() if record.value is not None)


class Writer:
    """An idempotent producer, which adds what it has committed to a ledger."""

    def __init__(
        self, cluster: Cluster, ledger: Ledger, codec: str = "none", transactional_id: str = ""
    ) -> None:
        self.is_abandoned = False
        self._ledger = ledger
        self._acknowledged: list[Record] = []
        self._errors: list[Any] = []
        settings = {"enable.idempotence": True, "compression.type": codec, "linger.ms": 20}
        if transactional_id:
            settings["transactional.id"] = transactional_id
        self._producer = Producer(cluster.settings | settings)
        self._producer.list_topics(timeout=TIMEOUT_SECONDS)
        if transactional_id:
            self._call(self._producer.init_transactions)

    def write(self, topic: str, key: bytes | None, value: bytes | None, **options: Any) -> None:
        self.send(topic, key, value, **options)
        self.store()

    def send(
        self,
        topic: str,
        key: bytes | None,
        value: bytes | None,
        *,
        headers: Headers = (),
        partition: int = -1,
        age_ms: int = 0,
    ) -> None:
        timestamp = int(time.time() * 1000) - age_ms

        def on_delivery(error: Any, message: Any) -> None:
            if error:
                self._errors.append(error)
                return
            place = (topic, message.partition(), message.offset())
            self._acknowledged.append(Record(*place, key, value, headers, timestamp))

        options = {"partition": partition, "headers": list(headers), "timestamp": timestamp}
        self._producer.produce(topic, value, key, on_delivery=on_delivery, **options)

    def flush(self) -> None:
        def is_flushed() -> bool:
            if self.is_abandoned:
                raise AbandonedError
            return bool(self._producer.flush(1) == 0)

        wait_until("the records are acknowledged", is_flushed)

    def store(self) -> None:
        """Waits for the records that were sent outside a transaction."""
        self.flush()
        assert not self._errors, self._errors
        self._ledger.records += self._acknowledged
        self._acknowledged = []

    def begin(self) -> None:
        self._producer.begin_transaction()

    def commit(self) -> None:
        self.flush()
        try:
            self._call(self._producer.commit_transaction)
        except KafkaException as error:
            if not error.args[0].txn_requires_abort():
                raise
            note(f"a transaction aborts: {error}")
            self.abort()
        self.store()

    def abort(self) -> None:
        self.flush()
        self._call(self._producer.abort_transaction)
        self._acknowledged, self._errors = [], []

    def _call(self, call: Callable[[float], None]) -> None:
        wait_until("the transaction coordinator responds", partial(self._attempt, call))

    def _attempt(self, call: Callable[[float], None]) -> bool:
        if self.is_abandoned:
            raise AbandonedError
        try:
            call(5)
        except KafkaException as error:
            if not error.args[0].retriable():
                raise
            return False
        return True


class Load:
    """Producers with every codec. Two have a transaction open at once, and each third aborts."""

    def __init__(self, cluster: Cluster, ledger: Ledger) -> None:
        self.rounds = 0
        self._ledger = ledger
        self._partitions = len(cluster.metadata([PLAIN]))
        self._plain = [Writer(cluster, ledger, codec) for codec in CODECS]
        self._transactional = [Writer(cluster, ledger, it, it) for it in ["none", "zstd"]]

    def write_rounds(self, count: int = len(CODECS)) -> None:
        for _ in range(count):
            self.write_round()

    def write_round(self) -> None:
        self._write_plain(self._plain[self.rounds % len(CODECS)])
        aborts = [(2 * self.rounds + index) % 3 == 1 for index in range(2)]
        for writer, is_aborted in zip(self._transactional, aborts, strict=True):
            writer.begin()
            for number in itertools.islice(self._ledger.numbers, BURST):
                key = b"%d" % (number % KEYS)
                value = padded("aborted" if is_aborted else "committed", number)
                writer.send(WORK, key, value, headers=(("number", b"%d" % number),))
                writer.send(STATE, key, value if number % 7 else None)
            writer.flush()
        for writer, is_aborted in zip(self._transactional, aborts, strict=True):
            if is_aborted:
                writer.abort()
            else:
                writer.commit()
        self.rounds += 1

    def abandon(self) -> None:
        """Makes the current round raise `AbandonedError`."""
        for writer in self._plain + self._transactional:
            writer.is_abandoned = True

    def _write_plain(self, writer: Writer) -> None:
        for number in itertools.islice(self._ledger.numbers, BURST):
            key = [None, b"", b"\xff\x00%d" % number][number % 3]
            value = {0: None, 1: b""}.get(number % 11, padded("plain", number))
            headers = (("number", b"%d" % number), ("twice", b"\xfe"), ("twice", None))
            partition, age_ms = number % self._partitions, number * 7919 % 60_000
            writer.send(PLAIN, key, value, headers=headers, partition=partition, age_ms=age_ms)
        writer.store()


def padded(name: str, number: int) -> bytes:
    """librdkafka compresses only a batch that shrinks."""
    return f"{name} {number} ".encode().ljust(100, b".")
