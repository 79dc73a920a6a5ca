"""The clients of a soak. Each load runs on its own thread, and raises Failed if a check fails."""

import itertools
import random
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, NewTopic

from harness.checks import ABORTED, Failed, Ledger, check_latest_values, check_record, value_of

NUMBERED, TRANSACTIONAL, COMPACTED = "soak-numbered", "soak-transactional", "soak-compacted"
# The longest time for which a kill may hold up a client.
TIMEOUT_SECONDS = 120
BATCH_RECORDS = 10
TRANSACTIONAL_PRODUCERS = 2
TRANSACTIONS_PER_SECOND = 2
TRANSACTION_PARTITIONS = 4
ABORTED_SHARE = 0.25
KEYS_PER_PARTITION = 20
DELETED_SHARE = 0.1
COMMIT_SECONDS = 2
# The partitions whose offsets a member fetches again after each commit.
CHECKED_OFFSETS = 20

# The loads report errors themselves. librdkafka would log every lost connection.
CLIENT = {"log_level": 0, "reconnect.backoff.max.ms": 1000}
PRODUCER = {"enable.idempotence": True, "linger.ms": 20}
# Few large fetches, because librdkafka names all of its partitions in each one.
CONSUMER = {"enable.auto.commit": False, "auto.offset.reset": "error", "check.crcs": True,
            "isolation.level": "read_committed", "session.timeout.ms": 30_000,
            "fetch.min.bytes": 1 << 20, "fetch.wait.max.ms": 500}
# Errors of a consumer that no kill explains. It retries after all others.
CONSUMER_FAILURES = (KafkaError._AUTO_OFFSET_RESET, KafkaError.OFFSET_OUT_OF_RANGE,
                     KafkaError._LOG_TRUNCATION, KafkaError._BAD_MSG, KafkaError._BAD_COMPRESSION,
                     KafkaError._FATAL)


class Loads:
    """The topics of a soak, the loads on them, and what those have counted."""

    def __init__(self, bootstrap: str, partitions: int, rate: float, retention: float) -> None:
        self.bootstrap, self.rate, self.retention = bootstrap, rate, retention
        self.compacted_partitions = partitions // 10
        self.transactional = Ledger(TRANSACTIONAL, partitions // 5)
        self.numbered = Ledger(NUMBERED, partitions - partitions // 10 - partitions // 5)
        self.ledgers = [self.numbered, self.transactional]
        # Producers end first, so that the groups can read the last records.
        self.stop_producing, self.stop_consuming = threading.Event(), threading.Event()
        # Guards the counts, and the ledgers against two members of one group.
        self.lock = threading.Lock()
        self.counts: Counter[str] = Counter()
        self.verifier: subprocess.Popen[str] | None = None

    def create_topics(self) -> None:
        topics = [NewTopic(ledger.topic, ledger.partitions, 3) for ledger in self.ledgers]
        topics.append(NewTopic(COMPACTED, self.compacted_partitions, 3, config={
            "cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.1"}))
        admin = AdminClient(self.settings())
        for created in admin.create_topics(topics, operation_timeout=TIMEOUT_SECONDS).values():
            created.result()
        # From now on, a partition without a committed offset is a failure.
        for ledger in self.ledgers:
            consumer = self.consumer(ledger.topic)
            offsets = [TopicPartition(ledger.topic, each, 0) for each in range(ledger.partitions)]
            for _ in attempts(f"the first commit for {ledger.topic}"):
                if len(commit(consumer, offsets)) == len(offsets):
                    break
            consumer.close()

    def producers(self, binary: str) -> list[Callable[[], None]]:
        transactional = [partial(self.produce_transactions, number)
                         for number in range(TRANSACTIONAL_PRODUCERS)]
        return [self.produce_numbered, self.reread_numbered, *transactional,
                self.produce_compacted, partial(self.verify_new_topics, binary)]

    def consumers(self) -> list[Callable[[], None]]:
        """Two members for each group. One of them leaves and joins again now and then."""
        return [partial(self.consume_in_group, ledger, rejoins)
                for ledger in self.ledgers for rejoins in (False, True)]

    def produce_numbered(self) -> None:
        """Writes batches to the partitions in turn. A record's offset must equal its number."""
        ledger, sent = self.numbered, [0] * self.numbered.partitions

        def on_delivery(error: KafkaError | None, message: Message) -> None:
            check_delivery(error, message)
            partition, number = message.partition(), int(message.key())
            if message.offset() != number:
                raise Failed(f"{NUMBERED}-{partition}: record {number} was acknowledged at offset "
                             f"{message.offset()}, so earlier records were lost or duplicated")
            ledger.acknowledged[partition] = number + 1

        producer = self.producer({"on_delivery": on_delivery})
        partitions = itertools.cycle(range(ledger.partitions))
        for _ in self.ticks(self.rate / BATCH_RECORDS):
            partition = next(partitions)
            for number in range(sent[partition], sent[partition] + BATCH_RECORDS):
                send(producer, NUMBERED, partition, b"%d" % number, value_of(partition, number))
            sent[partition] += BATCH_RECORDS
            producer.poll(0)
        flush(producer)

    def reread_numbered(self) -> None:
        """Reads every record a second time, when it is older and may have another leader."""
        start = list(self.numbered.acknowledged)
        while True:
            is_last = self.stop_producing.wait(self.retention / 4)
            end = list(self.numbered.acknowledged)
            expected = list(start)
            for message in self.scan(NUMBERED, start, end):
                partition = message.partition()
                check_record(f"{NUMBERED}-{partition}, read again", partition, expected[partition],
                             message.key(), message.value())
                expected[partition] += 1
            for partition in (each for each, last in enumerate(end) if expected[each] < last):
                raise Failed(f"{NUMBERED}-{partition}, read again: record {expected[partition]} "
                             "is lost")
            start = end
            if is_last:
                return

    def produce_transactions(self, number: int) -> None:
        """Writes to its own partitions, and commits an offset that counts its transactions."""
        ledger, name = self.transactional, f"soak-producer-{number}"
        own = range(number, ledger.partitions, TRANSACTIONAL_PRODUCERS)
        producer = self.producer({"transactional.id": name, "compression.type": "lz4",
                                  "transaction.timeout.ms": TIMEOUT_SECONDS * 1000})
        consumer, committed = self.consumer(name), 0
        retry(producer.init_transactions)
        for _ in self.ticks(TRANSACTIONS_PER_SECOND):
            partitions = random.sample(own, min(TRANSACTION_PARTITIONS, len(own)))
            offset = TopicPartition(NUMBERED, 0, committed + 1)
            if self.transact(producer, partitions, offset, consumer.consumer_group_metadata()):
                committed += 1
                for partition in partitions:
                    ledger.acknowledged[partition] += BATCH_RECORDS
                self.count("transactions_committed")
                continue
            self.count("transactions_aborted")
            for fetched in fetch_offsets(consumer, [TopicPartition(NUMBERED, 0)]):
                if max(fetched.offset, 0) != committed:
                    raise Failed(f"{name} has committed {committed} transactions, but the offset "
                                 f"that they commit is {fetched.offset}")
        consumer.close()

    def transact(self, producer: Producer, partitions: list[int], offset: TopicPartition,
                 group: object) -> bool:
        """Runs one transaction, and returns whether it was committed."""
        aborts = random.random() < ABORTED_SHARE
        producer.begin_transaction()
        try:
            for partition in partitions:
                first = self.transactional.acknowledged[partition]
                for number in range(first, first + BATCH_RECORDS):
                    key = ABORTED if aborts else b"%d" % number
                    send(producer, TRANSACTIONAL, partition, key, value_of(partition, number))
            retry(partial(producer.send_offsets_to_transaction, [offset], group))
            # Otherwise an abort would drop the records before they are sent.
            flush(producer)
            if not aborts:
                retry(producer.commit_transaction)
                return True
        except KafkaException as exception:
            error = exception.args[0]
            # `produce` reports with _STATE that the transaction has failed already.
            if not error.txn_requires_abort() and error.code() != KafkaError._STATE:
                raise
        retry(producer.abort_transaction)
        return False

    def produce_compacted(self) -> None:
        """Overwrites and deletes keys. In between, a new consumer must find their latest values."""
        latest: dict[bytes, bytes] = {}
        end = [0] * self.compacted_partitions

        def on_delivery(error: KafkaError | None, message: Message) -> None:
            check_delivery(error, message)
            end[message.partition()] = message.offset() + 1

        producer, versions = self.producer({"on_delivery": on_delivery}), itertools.count()
        while not self.stop_producing.is_set():
            for _ in self.ticks(self.rate / BATCH_RECORDS / 5, self.retention / 4):
                partition = random.randrange(self.compacted_partitions)
                for each in random.sample(range(KEYS_PER_PARTITION), BATCH_RECORDS):
                    key = b"%d-%d" % (partition, each)
                    value = None if random.random() < DELETED_SHARE else b"%d" % next(versions)
                    send(producer, COMPACTED, partition, key, value)
                    update(latest, key, value)
                producer.poll(0)
            flush(producer)
            self.check_compacted(latest, end)

    def check_compacted(self, latest: dict[bytes, bytes], end: list[int]) -> None:
        found: dict[bytes, bytes] = {}
        records = 0
        for message in self.scan(COMPACTED, [OFFSET_BEGINNING] * len(end), end):
            update(found, message.key(), message.value())
            records += 1
        check_latest_values(latest, found)
        self.count("compaction_checks")
        with self.lock:
            self.counts["removed_by_compaction"] = sum(end) - records

    def verify_new_topics(self, binary: str) -> None:
        """Runs `tidelog bench verify` again and again. Each run creates and deletes a topic."""
        for flags in itertools.cycle([["--transactions", "--rate=2"], ["--rate=10"]]):
            self.verifier = subprocess.Popen(
                [binary, "bench", "verify", f"--bootstrap-servers={self.bootstrap}", "--quiet",
                 "--concurrency=2", "--partitions=2", "--replication-factor=3", "--duration=15s",
                 f"--patience={TIMEOUT_SECONDS}s", *flags],
                stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True)
            report, _ = self.verifier.communicate()
            if self.verifier.returncode != 0:
                raise Failed(f"tidelog bench verify {' '.join(flags)} reported:\n{report}")
            self.count("topics_come_and_gone")
            if self.stop_producing.wait(5):
                return

    def consume_in_group(self, ledger: Ledger, rejoins: bool) -> None:
        # Retention may delete the markers and aborted records that follow a committed offset. The
        # records' numbers still show a loss.
        reset = {"auto.offset.reset": "earliest"} if ledger is self.transactional else {}
        while not self.stop_consuming.is_set():
            member = Member(self.consumer(ledger.topic, reset), ledger, self.lock)
            leaves_at = time.monotonic() + random.uniform(0.5, 1.5) * self.retention
            while not self.stop_consuming.is_set() and not (rejoins and has_passed(leaves_at)):
                member.read(COMMIT_SECONDS)
                self.count("offsets_checked", member.commit_and_check())
            member.consumer.close()

    def count_deleted(self) -> None:
        """Counts the records that retention has deleted from one partition."""
        consumer = self.consumer("soak-scan")
        offsets = consumer.get_watermark_offsets(TopicPartition(NUMBERED, 0), TIMEOUT_SECONDS)
        self.count("deleted_from_first_partition", offsets[0])
        consumer.close()

    def scan(self, topic: str, start: list[int], end: list[int]) -> Iterator[Message]:
        """Reads each partition with a new consumer, from `start` to at least `end`."""
        consumer = self.consumer("soak-scan", {"enable.partition.eof": True, "fetch.min.bytes": 1})
        unfinished = {each for each, last in enumerate(end) if last > max(start[each], 0)}
        consumer.assign([TopicPartition(topic, each, start[each]) for each in unfinished])
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while unfinished:
            if has_passed(deadline):
                partition = min(unfinished)
                raise Failed(f"{topic}-{partition} is lost or offline: no consumer reaches offset "
                             f"{end[partition]}, up to which it acknowledged records")
            message = consumer.poll(0.5)
            if message is None:
                continue
            if is_record(message):
                yield message
            elif (message.error().code() == KafkaError._PARTITION_EOF
                  and message.offset() >= end[message.partition()]):
                unfinished.discard(message.partition())
        consumer.close()

    def ticks(self, per_second: float, seconds: float = float("inf")) -> Iterator[None]:
        """Yields at a steady rate until producers stop. It makes up for a second at most."""
        due = time.monotonic()
        deadline = due + seconds
        while due < deadline and not self.stop_producing.wait(due - time.monotonic()):
            yield
            due = max(due + 1 / per_second, time.monotonic() - 1)

    def count(self, what: str, number: int = 1) -> None:
        with self.lock:
            self.counts[what] += number

    def producer(self, more: dict[str, Any]) -> Producer:
        timeout = {"message.timeout.ms": TIMEOUT_SECONDS * 1000}
        return Producer(self.settings() | PRODUCER | timeout | more)

    def consumer(self, group: str, more: dict[str, Any] | None = None) -> Consumer:
        return Consumer(self.settings() | CONSUMER | {"group.id": group} | (more or {}))

    def settings(self) -> dict[str, Any]:
        return {"bootstrap.servers": self.bootstrap, **CLIENT}


class Member:
    """One member of the group that reads a ledger's topic."""

    def __init__(self, consumer: Consumer, ledger: Ledger, lock: threading.Lock) -> None:
        self.consumer, self.ledger, self.lock = consumer, ledger, lock
        # The lowest offset that each assigned partition may deliver next.
        self.positions: dict[int, int] = {}
        self.uncommitted: set[int] = set()
        consumer.subscribe([ledger.topic], on_assign=self.on_assign, on_revoke=self.on_revoke)

    def on_assign(self, _: Consumer, partitions: list[TopicPartition]) -> None:
        self.positions = {each.partition: self.ledger.committed[each.partition]
                          for each in partitions}

    def on_revoke(self, *_: object) -> None:
        self.positions, self.uncommitted = {}, set()

    def read(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while not has_passed(deadline):
            # One record at a time, so that none is handled after its partition was revoked.
            message = self.consumer.poll(0.5)
            if message is not None and is_record(message):
                partition, offset = message.partition(), message.offset()
                with self.lock:
                    self.ledger.on_record(partition, offset, message.key(), message.value(),
                                          self.positions[partition])
                self.positions[partition] = offset + 1
                self.uncommitted.add(partition)

    def commit_and_check(self) -> int:
        """Commits, then fetches some of the group's offsets. Returns how many it has checked."""
        ledger = self.ledger
        offsets = [TopicPartition(ledger.topic, each, self.positions[each])
                   for each in self.uncommitted]
        for done in commit(self.consumer, offsets):
            self.uncommitted.discard(done.partition)
            with self.lock:
                before = ledger.committed[done.partition]
                ledger.committed[done.partition] = max(before, done.offset)
        chosen = random.sample(range(ledger.partitions), min(CHECKED_OFFSETS, ledger.partitions))
        committed = {each: ledger.committed[each] for each in chosen}
        fetched = fetch_offsets(self.consumer, [TopicPartition(ledger.topic, n) for n in chosen])
        for each in fetched:
            ledger.check_offset(each.partition, each.offset, committed[each.partition])
        return len(fetched)


def send(producer: Producer, topic: str, partition: int, key: bytes, value: bytes | None) -> None:
    while True:
        try:
            producer.produce(topic, value, key, partition)
            return
        except BufferError:
            producer.poll(0.1)


def flush(producer: Producer) -> None:
    if producer.flush(2 * TIMEOUT_SECONDS):
        raise Failed("a producer's records were neither acknowledged nor rejected")


def check_delivery(error: KafkaError | None, message: Message) -> None:
    if error is not None:
        raise Failed(f"{message.topic()}-{message.partition()}: a write failed: {error}")


def is_record(message: Message) -> bool:
    error = message.error()
    if error is not None and error.code() in CONSUMER_FAILURES:
        raise Failed(f"{message.topic()}-{message.partition()}: a consumer failed: {error}")
    return error is None


def update(values: dict[bytes, bytes], key: bytes, value: bytes | None) -> None:
    if value is None:
        values.pop(key, None)
    else:
        values[key] = value


def commit(consumer: Consumer, offsets: list[TopicPartition]) -> list[TopicPartition]:
    """Returns the offsets whose commit was acknowledged. A kill or a rebalance fails commits."""
    try:
        results = consumer.commit(offsets=offsets, asynchronous=False) if offsets else []
    except KafkaException:
        return []
    return [each for each in results if each.error is None]


def fetch_offsets(consumer: Consumer, partitions: list[TopicPartition]) -> list[TopicPartition]:
    """Returns the committed offsets that the coordinator reports within a few seconds."""
    try:
        return [each for each in consumer.committed(partitions, 5) if each.error is None]
    except KafkaException:
        return []


def retry(call: Callable[[float], object]) -> None:
    """Repeats a call of a transactional producer until its outcome is known."""
    for _ in attempts("a call of a transactional producer"):
        try:
            call(10)
            return
        except KafkaException as exception:
            if not exception.args[0].retriable():
                raise


def attempts(what: str) -> Iterator[None]:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not has_passed(deadline):
        yield
        time.sleep(0.1)
    raise Failed(f"not within {TIMEOUT_SECONDS} s: {what}")


def has_passed(deadline: float) -> bool:
    return time.monotonic() > deadline
