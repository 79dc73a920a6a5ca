"""The driver's commands with librdkafka, through confluent-kafka."""

import contextlib
import ctypes
import re
import tempfile
import threading
from pathlib import Path
from typing import Any

import confluent_kafka
from confluent_kafka import ConsumerGroupTopicPartitions, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

from .common import POLL_SECONDS, Config, PollThread, Record, Reply, checking_settings, consumed

TRANSACTION_FLUSH_SECONDS = 1


def create(client_type: Any, address: str, name: str, config: Config) -> Any:
    with checking_settings(KafkaException):
        return client_type({"bootstrap.servers": address, "client.id": name} | config)


class Producer:
    def __init__(self, address: str, name: str, kind: str, config: Config, reply: Reply) -> None:
        config["enable.idempotence"] = kind != "plain"
        if kind == "transactional":
            config["transactional.id"] = name
        self.client = create(confluent_kafka.Producer, address, name, config)
        self.reply, self.is_open = reply, True
        self.init, self.begin = self.client.init_transactions, self.client.begin_transaction
        self.commit, self.abort = self.client.commit_transaction, self.client.abort_transaction
        # After an abortable error, records stay queued until the abort.
        seconds = TRANSACTION_FLUSH_SECONDS if kind == "transactional" else -1
        self.flush = self.close = lambda: self.client.flush(seconds)
        threading.Thread(target=self.poll).start()

    def poll(self) -> None:
        while self.is_open:
            # The next command reports a fatal error too.
            with contextlib.suppress(KafkaException, SystemError):
                self.client.poll(0.5)

    def send(self, *words: str) -> None:
        record = Record.of(*words)

        def report(error: Any, message: Any) -> None:
            offset = -1 if message.offset() is None else message.offset()
            name = record.name
            self.reply(f"failed {name} {error}" if error else f"acknowledged {name} {offset}")

        fields = {"partition": record.partition, "timestamp": record.timestamp_ms}
        while True:
            try:
                self.client.produce(
                    record.topic, record.value, record.key, callback=report, **fields
                )
                return
            except BufferError:
                self.client.poll(0.01)

    def purge(self) -> None:
        self.client.purge(in_queue=True, in_flight=False)

    def offsets(self, group: str, topic: str, number: str) -> None:
        consumer = confluent_kafka.Consumer({"group.id": group, "log_level": 0})
        metadata = consumer.consumer_group_metadata()
        consumer.close()
        offsets = [TopicPartition(topic, p, int(number)) for p in (0, int(number))]
        self.client.send_offsets_to_transaction(offsets, metadata)

    def abandon(self) -> None:
        self.client.purge()
        self.is_open = False


class Consumer:
    def __init__(self, address: str, name: str, group: str, config: Config, reply: Reply) -> None:
        self.client = create(confluent_kafka.Consumer, address, name, config | {"group.id": group})
        self.reply, self.thread = reply, PollThread(self.poll, reply)

    def poll(self) -> None:
        first = self.client.poll(POLL_SECONDS)
        for it in [] if first is None else [first, *self.client.consume(500, 0)]:
            if error := it.error():
                self.reply(f"problem {error.name()} {error.str()}")
            else:
                self.reply(consumed(it.topic(), it.partition(), it.offset(), it.value()))

    def subscribe(self, topic: str) -> None:
        self.client.subscribe([topic])
        self.thread.start()

    def match(self, pattern: str) -> None:
        self.subscribe(f"^{pattern}")

    def assign(self, topic: str, count: str) -> None:
        self.client.assign([TopicPartition(topic, it) for it in range(int(count))])
        self.thread.start()

    def pause(self) -> None:
        self.thread.call(lambda: self.client.pause(self.client.assignment()))

    def resume(self) -> None:
        self.thread.call(lambda: self.client.resume(self.client.assignment()))

    def commit(self) -> None:
        def commit() -> None:
            positions = self.client.position(self.client.assignment())
            self.client.commit(offsets=positions, asynchronous=False)

        self.thread.call(commit)

    def seek(self, unit: str, number: str) -> None:
        def seek() -> None:
            assigned = self.client.assignment()
            targets = [TopicPartition(it.topic, it.partition, int(number)) for it in assigned]
            for target in self.client.offsets_for_times(targets) if unit == "time" else targets:
                self.client.seek(target)

        self.thread.call(seek)

    def close(self) -> None:
        self.thread.end_with(self.client.close)

    abandon = close


class Admin:
    def __init__(self, address: str, name: str, _: str, config: Config, reply: Reply) -> None:
        self.client = create(AdminClient, address, name, config)

    def create(self, topic: str) -> None:
        self.client.create_topics([NewTopic(topic, 1)])[topic].result()

    def describe(self, topic: str, group: str) -> None:
        resource = ConfigResource("topic", topic)
        self.client.describe_configs([resource])[resource].result()
        request = [ConsumerGroupTopicPartitions(group)]
        self.client.list_consumer_group_offsets(request)[group].result()

    def delete(self, topic: str) -> None:
        self.client.delete_topics([topic])[topic].result()

    def close(self) -> None:
        self.client = None

    abandon = close


def classify(error: Exception) -> str:
    if not isinstance(error, KafkaException):
        return "fatal"  # a fatal error in a callback surfaces as a SystemError
    if error.args[0].txn_requires_abort():
        return "abortable"
    if error.args[0].fatal() or error.args[0].name() == "_FATAL":
        return "fatal"
    return "retriable" if error.args[0].retriable() else "error"


def setting_names() -> list[str]:
    """Reads the table that librdkafka prints of its settings. The binding doesn't offer it."""
    maps = Path("/proc/self/maps").read_text()
    library = ctypes.CDLL(re.findall(r"/\S*/librdkafka\S*", maps)[0])
    libc = ctypes.CDLL(None)
    libc.fopen.restype = ctypes.c_void_p
    with tempfile.NamedTemporaryFile("r") as table:
        stream = ctypes.c_void_p(libc.fopen(table.name.encode(), b"w"))
        library.rd_kafka_conf_properties_show(stream)
        libc.fclose(stream)
        return re.findall(r"^([a-z]\S+) +\|", table.read(), re.MULTILINE)
