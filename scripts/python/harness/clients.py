"""The stock clients of a soak of operations, and the reader that checks topics and offsets.

Each library has a program in tests/clients, which prints a port and runs until its input ends. A
connection to that port is one client. Each line is a call, and gets the line `ok WORD..` or
`error MESSAGE`. `-` stands for no transactional id, and for the value of a tombstone.

    producer BROKERS TRANSACTIONAL_ID
    begin
    send TOPIC PARTITION:KEY:VALUE..        returns their offsets
    offset GROUP TOPIC PARTITION OFFSET     adds the offset to the transaction
    end commit|abort
    consumer|share-consumer BROKERS GROUP TOPIC [KEY=VALUE..]
    poll                                    returns PARTITION:OFFSET:KEY:VALUE..
    commit                                  commits or accepts the records of the last poll
    close
"""

import re
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaError,
    KafkaException,
    TopicCollection,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, ConfigResource

from harness.checks import Failed
from harness.ledger import Record, Write
from harness.loads import CLIENT, CONSUMER, TIMEOUT_SECONDS, attempts, fetch_offsets, is_record
from harness.run import Run

LIBRARIES = ("librdkafka", "java", "franz-go", "sarama")
NONE = "-"
DELETION_SETTINGS = ("cleanup.policy", "retention.ms", "retention.bytes", "delete.retention.ms",
                     "min.compaction.lag.ms", "max.compaction.lag.ms")
# What the libraries say when a broker has lost or damaged records. No action explains that.
DATA_LOSS = re.compile(r"out.?of.?order|truncation|corrupt|crc", re.IGNORECASE)


class ClientError(Exception):
    """A call has failed, so the application replaces its client."""


class Program:
    """The process that runs all clients of one library."""

    def __init__(self, library: str, tools: Path, home: Path, run: Run) -> None:
        self.library, self.log = library, home / f"{library}.log"
        python = Path(__file__).parents[3] / "tests/clients/python/soak_client.py"
        command = {
            "librdkafka": [sys.executable, "-B", str(python)],
            "java": ["java", "-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp",
                     f"{tools}/java/classes:{tools}/java/lib/*", "clients.Soak"],
        }.get(library, [f"{tools}/go/soak", library])
        with open(self.log, "ab") as log:
            self.process = run.adopt(subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log,
                start_new_session=True))
        assert self.process.stdout
        port = self.process.stdout.readline()
        if not port.strip().isdigit():
            raise Failed(f"the program for {library} doesn't start: see {self.log}")
        self.port = int(port)


class Client:
    """One producer or consumer."""

    def __init__(self, program: Program) -> None:
        self.program = program
        with socket.create_connection(("127.0.0.1", program.port)) as connection:
            self.lines = connection.makefile("rw")

    def call(self, *words: object) -> list[str]:
        print(*words, file=self.lines, flush=True)
        status, _, result = self.lines.readline().strip().partition(" ")
        if not status:
            raise Failed(f"a client of {self.program.library} has crashed: see {self.program.log}")
        if status == "ok":
            return result.split()
        if DATA_LOSS.search(result):
            raise Failed(f"{self.program.library} reports for `{words[0]}`: {result}")
        raise ClientError(f"{words[0]}: {result}")

    def send(self, topic: str, writes: Iterable[Write]) -> list[int]:
        records = (f"{write.partition}:{write.key}:{write.value or NONE}" for write in writes)
        return [int(offset) for offset in self.call("send", topic, *records)]

    def poll(self) -> list[Record]:
        fields = (record.split(":") for record in self.call("poll"))
        return [Record(int(partition), int(offset), key, None if value == NONE else value)
                for partition, offset, key, value in fields]

    def close(self) -> None:
        with suppress(ClientError):
            self.call("close")
        self.lines.close()


def scan(brokers: str, topic: str, ends: dict[int, int]) -> list[Record]:
    """Reads these partitions whole. It waits for an end that is below the one in `ends`."""
    consumer = new_consumer(brokers, "soak-scan")
    consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in ends])
    records, unfinished, positions = [], set(ends), dict.fromkeys(ends, 0)
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while unfinished:
        if time.monotonic() > deadline:
            for stuck in (each for each in unfinished if positions[each] < ends[each]):
                raise Failed(f"{topic}-{stuck}: a new consumer is stuck at offset "
                             f"{positions[stuck]}, below the acknowledged {ends[stuck]}")
            break  # it has all required records, and only the producer is faster
        if (message := consumer.poll(0.5)) is None:
            continue
        partition, offset, value = message.partition(), message.offset(), message.value()
        if is_record(message):
            if positions[partition] <= offset < ends[partition]:  # remote reads may be slow
                deadline = time.monotonic() + TIMEOUT_SECONDS
            positions[partition] = max(positions[partition], offset + 1)
            records.append(Record(partition, offset, message.key().decode(),
                                  None if value is None else value.decode()))
        elif message.error().code() == KafkaError._PARTITION_EOF and offset >= ends[partition]:
            unfinished.discard(partition)
    consumer.close()
    return records


def committed_offsets(brokers: str, group: str, topic: str, partitions: int) -> dict[int, int]:
    consumer = new_consumer(brokers, group)
    for _ in attempts(f"a consumer fetches the offsets of the group {group}"):
        offsets = fetch_offsets(consumer, [TopicPartition(topic, n) for n in range(partitions)])
        if len(offsets) == partitions:
            break
    consumer.close()
    return {each.partition: each.offset for each in offsets if each.offset >= 0}


def topic_id(brokers: str, topic: str) -> str:
    """Returns the id as it is in paths and keys."""
    found = describe(brokers, lambda admin: admin.describe_topics(TopicCollection([topic])))
    return str(found.topic_id).replace("+", "-").replace("/", "_")


def deletion_settings(brokers: str, topic: str) -> dict[str, str]:
    """Returns the effective values of the settings that delete records."""
    resource = ConfigResource("topic", topic)
    found = describe(brokers, lambda admin: admin.describe_configs([resource]))
    return {key: found[key].value for key in DELETION_SETTINGS}


def describe(brokers: str, request: Callable[[AdminClient], Any]) -> Any:
    admin = AdminClient(CLIENT | {"bootstrap.servers": brokers})
    for _ in attempts("an admin client describes a topic"):
        with suppress(KafkaException):
            response, = request(admin).values()
            return response.result()
    raise AssertionError("the last attempt fails the run")


def new_consumer(brokers: str, group: str) -> Consumer:
    # Retention may overtake a scan. The ledger judges what that skips.
    return Consumer(CLIENT | CONSUMER | {
        "bootstrap.servers": brokers, "group.id": group, "auto.offset.reset": "earliest",
        "enable.partition.eof": True, "fetch.min.bytes": 1, "fetch.wait.max.ms": 50})
