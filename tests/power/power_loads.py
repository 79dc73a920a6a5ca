"""The stock clients of a power test. They outlive the cuts and retry, as applications do."""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from functools import partial
from random import Random
from threading import Event
from typing import Any

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from harness.checks import Failed
from harness.clients import committed_offsets, scan
from harness.ledger import Record, TopicLedger, Write
from harness.loads import attempts, check_delivery, commit, retry
from power_disk import KIB, MIB
from power_rig import Rig

# Values are slices of the filler. A cut can wait for the write of this text.
PAYLOAD = "payload"
FILLER = PAYLOAD.join(Random(block).randbytes(KIB).hex() for block in range(KIB))
# More than a batch's header and a record's own fields take.
RECORD_OVERHEAD_BYTES = 100
CLIENT = {"log_level": 0, "enable.metrics.push": False, "reconnect.backoff.ms": 50,
          "reconnect.backoff.max.ms": 200, "retry.backoff.ms": 50, "retry.backoff.max.ms": 200,
          "topic.metadata.refresh.interval.ms": 1000, "metadata.max.age.ms": 900_000,
          # After a new bootstrap, librdkafka can hang in a transaction.
          "metadata.recovery.strategy": "none"}
# With more requests in flight, librdkafka may report a retried record without its offset.
PRODUCER = {"enable.idempotence": True, "max.in.flight": 1, "message.timeout.ms": 600_000}


class Load(ABC):
    """An application, and what the nodes have acknowledged to it."""

    interval_seconds = 0.05

    def __init__(self, rig: Rig, name: str) -> None:
        self.rig, self.random, self.steps = rig, Random(f"{rig.seed} {name}"), 0
        self.settings = CLIENT | {"bootstrap.servers": rig.bootstrap}

    def run_until(self, stop: Event) -> None:
        while not stop.wait(self.interval_seconds):
            self.step()
            self.steps += 1

    @abstractmethod
    def step(self) -> None:
        """Makes one change, and returns when that is acknowledged."""

    @abstractmethod
    def check(self) -> None:
        """Compares the nodes with all acknowledgements. No step runs meanwhile."""

    def create_topic(self, name: str, partitions: int, config: Mapping[str, object]) -> None:
        topic = NewTopic(name, partitions, len(self.rig.machines),
                         config={key: str(value) for key, value in config.items()})
        self.administer(AdminClient.create_topics, topic, KafkaError.TOPIC_ALREADY_EXISTS)

    def administer(self, method: Callable[..., Any], item: object, done: int | None = None) -> None:
        """Repeats a request until it succeeds, or fails with the code `done`."""
        for _ in attempts(f"{method.__name__} succeeds for {item}"):
            admin = AdminClient(self.settings)
            response, = method(admin, [item], request_timeout=5).values()
            try:
                response.result()
                return
            except KafkaException as error:
                if error.args[0].code() == done:
                    return


class Records(Load):
    """An idempotent producer. Each record must stay at its offset, and appear once."""

    partitions, burst_max, value_bytes_max, segment_bytes = 2, 10, 2 * KIB, 64 * KIB
    topic_config: Mapping[str, object] = {}
    producer_config: Mapping[str, object] = {}

    def __init__(self, rig: Rig, topic: str) -> None:
        super().__init__(rig, topic)
        self.topic, self.ledger, self.sent = topic, TopicLedger(topic), 0
        self.create_topic(topic, self.partitions,
                          {"segment.bytes": self.segment_bytes, **self.topic_config})
        self.producer = Producer({**self.settings, **PRODUCER, **self.producer_config,
                                  "batch.size": self.segment_bytes // 2})

    def step(self) -> None:
        self.send(is_transaction=False)

    def check(self) -> None:
        self.scan()

    def send(self, is_transaction: bool) -> list[Write]:
        results: dict[Write, tuple[KafkaError | None, Message]] = {}

        def on_delivery(write: Write, error: KafkaError | None, message: Message) -> None:
            results[write] = error, message

        writes = [self.next_write() for _ in range(self.random.randint(1, self.burst_max))]
        self.ledger.on_send(writes, is_transaction)
        for write in writes:
            self.producer.produce(self.topic, write.value, write.key, write.partition,
                                  on_delivery=partial(on_delivery, write))
        self.flush()
        for write in writes:
            error, message = results[write]
            check_delivery(error, message)
            self.ledger.on_offsets([write], [message.offset()])
        self.rig.count("records", len(writes))
        return writes

    def flush(self) -> None:
        """The library raises a fatal error only when a call returns, and may wrap it."""
        try:
            while self.producer.flush(1):
                pass
        except (KafkaException, SystemError) as error:
            raise Failed(f"{self.topic}: the producer failed: {error.__cause__ or error}") from None

    def next_write(self) -> Write:
        self.sent += 1
        size = self.random.randint(self.value_bytes_max // 4, self.value_bytes_max)
        start = self.random.randrange(len(FILLER) - size)
        return Write(self.random.randrange(self.partitions), str(self.sent),
                     f"{self.sent} {FILLER[start:start + size]}", time.time())

    def scan(self) -> list[Record]:
        ends = dict.fromkeys(range(self.partitions), 0)
        # The end that consumers see may still wait for followers or for markers.
        if len(self.rig.machines) > 1 or "transactional.id" in self.producer_config:
            ends = {each: self.ledger.logs[each].last_offset + 1 for each in ends}
        records = scan(self.rig.bootstrap, self.topic, ends)
        self.ledger.check_scan(self.ledger.acknowledged(), records)
        return records


class Retained(Records):
    """Retention keeps only the newest records."""

    partitions, value_bytes_max, segment_bytes = 1, 48 * KIB, 256 * KIB
    retention_bytes = 512 * KIB
    topic_config = {"retention.bytes": retention_bytes}

    def check(self) -> None:
        kept_bytes = 0
        for write in reversed(self.ledger.acknowledged()):
            kept_bytes += len(write.value or "") + RECORD_OVERHEAD_BYTES
            if kept_bytes >= self.retention_bytes:
                self.ledger.allow_deletion(0, write.offset)
                break
        super().check()


class Large(Retained):
    """Batches of several megabytes, which the node writes to early files."""

    burst_max, value_bytes_max, segment_bytes = 12, 800 * KIB, 7 * MIB
    retention_bytes = 4 * MIB
    topic_config = {"retention.bytes": retention_bytes, "max.message.bytes": 4 * MIB}
    producer_config = {"message.max.bytes": 4 * MIB, "linger.ms": 100}


class Compacted(Records):
    """Overwrites and deletes keys."""

    burst_max, segment_bytes = 20, 32 * KIB
    # A tombstone must outlast a scan that has read its key.
    topic_config = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": 0.01,
                    "delete.retention.ms": 20_000}

    def __init__(self, rig: Rig, topic: str) -> None:
        super().__init__(rig, topic)
        self.ledger.set_compacted(True)
        self.generations = [0] * 100

    def next_write(self) -> Write:
        write, slot = super().next_write(), self.random.randrange(len(self.generations))
        write.partition, write.key = slot % self.partitions, f"{slot}.{self.generations[slot]}"
        if self.random.random() < 0.1:
            write.value = None
            self.generations[slot] += 1  # the ledger can't tell two tombstones of a key apart
        return write


class BulkyCompacted(Compacted):
    """Its replaced segments stay until compaction needs their space."""

    value_bytes_max, segment_bytes = 16 * KIB, 256 * KIB
    topic_config = {**Compacted.topic_config, "file.delete.delay.ms": 3_600_000}


class Trimmed(Records):
    """Deletes all but the newest records. The deleted ones must not return."""

    partitions, burst_max, segment_bytes, interval_seconds = 1, 30, 32 * KIB, 0.15

    def step(self) -> None:
        end = max(0, self.send(is_transaction=False)[-1].offset - 50)
        self.administer(AdminClient.delete_records, TopicPartition(self.topic, 0, end))
        self.ledger.allow_deletion(0, end)

    def check(self) -> None:
        for record in self.scan():
            if record.offset < self.ledger.logs[0].deleted_end:
                raise Failed(f"{self.ledger.where(0, record.offset)}: a deleted record is back")


class Offsets(Load):
    """Commits to the partitions in turn, so that the retry after a cut hides no lost commit."""

    topic, partitions = "consumed", 4

    def __init__(self, rig: Rig, group: str) -> None:
        super().__init__(rig, group)
        self.group = group
        self.committed: dict[int, int] = {}
        self.create_topic(self.topic, self.partitions, {})
        self.consumer = Consumer(self.settings | {"group.id": group, "enable.auto.commit": False,
                                                  "coordinator.query.interval.ms": 500})

    def step(self) -> None:
        offset = self.offset_of(self.steps)
        for _ in attempts(f"the group {self.group} commits"):
            if commit(self.consumer, [offset]):
                break
        self.on_committed(offset)

    def check(self) -> None:
        found = committed_offsets(self.rig.bootstrap, self.group, self.topic, self.partitions)
        if found != self.committed:
            raise Failed(f"the group {self.group} has the offsets {found}, but it has committed "
                         f"{self.committed}")

    def offset_of(self, step: int) -> TopicPartition:
        return TopicPartition(self.topic, step % self.partitions, step)

    def on_committed(self, offset: TopicPartition) -> None:
        self.committed[offset.partition] = offset.offset
        self.rig.count("offset commits")


class Transactions(Records):
    """Commits or aborts records. On a single node, each transaction also has an offset."""

    partitions = 3
    producer_config = {"transactional.id": "power", "transaction.timeout.ms": 600_000}

    def __init__(self, rig: Rig, topic: str) -> None:
        super().__init__(rig, topic)
        self.offsets = Offsets(rig, topic)
        retry(self.producer.init_transactions)

    def step(self) -> None:
        self.producer.begin_transaction()
        writes, offset = self.send(is_transaction=True), self.offsets.offset_of(self.steps)
        # The call can hang after the group's coordinator was fenced: librdkafka issue 5511.
        has_offset = len(self.rig.machines) == 1
        if has_offset:
            group = self.offsets.consumer.consumer_group_metadata()
            retry(partial(self.producer.send_offsets_to_transaction, [offset], group))
        if self.random.random() < 0.3:
            retry(self.producer.abort_transaction)
        else:
            retry(self.producer.commit_transaction)
            self.ledger.on_committed(writes)
            if has_offset:
                self.offsets.on_committed(offset)
        self.rig.count("transactions")

    def check(self) -> None:
        super().check()
        self.offsets.check()


class Topics(Load):
    """Creates topics, writes to them, and deletes the oldest."""

    prefix, live_max, interval_seconds = "short-", 2, 0.2

    def __init__(self, rig: Rig) -> None:
        super().__init__(rig, self.prefix)
        self.live: list[Records] = []

    def step(self) -> None:
        if len(self.live) == self.live_max:
            self.administer(AdminClient.delete_topics, self.live.pop(0).topic,
                            KafkaError.UNKNOWN_TOPIC_OR_PART)
        else:
            self.live.append(Records(self.rig, f"{self.prefix}{self.steps}"))
            self.live[-1].step()
        self.rig.count("topic changes")

    def check(self) -> None:
        admin, expected = AdminClient(self.settings), {records.topic for records in self.live}
        # The node that responds may not have applied the last change yet.
        for _ in attempts(f"the only short-lived topics are {sorted(expected)}"):
            names = admin.list_topics(timeout=60).topics
            if {name for name in names if name.startswith(self.prefix)} == expected:
                break
        for records in self.live:
            records.check()


def mixed_load(rig: Rig) -> list[Load]:
    return [Records(rig, "plain"), Retained(rig, "retained"), Compacted(rig, "compacted"),
            Trimmed(rig, "trimmed"), Offsets(rig, "commits"), Transactions(rig, "transactions"),
            Topics(rig)]
