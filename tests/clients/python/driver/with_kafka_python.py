"""The driver's commands with kafka-python."""

from typing import Any

import kafka
from kafka.coordinator.assignors.cooperative_sticky import CooperativeStickyAssignor
from kafka.coordinator.assignors.range import RangePartitionAssignor
from kafka.coordinator.assignors.roundrobin import RoundRobinPartitionAssignor
from kafka.coordinator.assignors.sticky.sticky_assignor import StickyPartitionAssignor
from kafka.errors import KafkaConfigurationError

from .common import (
    POLL_SECONDS,
    Config,
    PollThread,
    Record,
    Reply,
    checking_settings,
    consumed,
    typed,
)

JOIN_TIMEOUT_MS = 30_000
ASSIGNORS = {
    "range": RangePartitionAssignor,
    "roundrobin": RoundRobinPartitionAssignor,
    "sticky": StickyPartitionAssignor,
    "cooperative-sticky": CooperativeStickyAssignor,
}


def create(client_type: Any, address: str, name: str, config: Config, **more: object) -> Any:
    with checking_settings(KafkaConfigurationError, AssertionError, ValueError):
        settings = typed(config, ASSIGNORS) | more
        return client_type(bootstrap_servers=address.split(","), client_id=name, **settings)


class Producer:
    def __init__(self, address: str, name: str, kind: str, config: Config, reply: Reply) -> None:
        self.client = create(
            kafka.KafkaProducer,
            address,
            name,
            config,
            enable_idempotence=kind != "plain",
            transactional_id=name if kind == "transactional" else None,
            metrics_enabled=False,
        )
        self.reply = reply
        self.init, self.begin = self.client.init_transactions, self.client.begin_transaction
        self.commit, self.abort = self.client.commit_transaction, self.client.abort_transaction
        self.flush, self.close = self.client.flush, self.client.close

    def send(self, *words: str) -> None:
        record = Record.of(*words)
        fields = {"partition": record.partition, "timestamp_ms": record.timestamp_ms}
        future = self.client.send(record.topic, record.value, record.key, **fields)
        future.add_callback(
            lambda result: self.reply(f"acknowledged {record.name} {result.offset}")
        )
        future.add_errback(lambda error: self.reply(f"failed {record.name} {error!r}"))

    def offsets(self, group: str, topic: str, number: str) -> None:
        offset = kafka.OffsetAndMetadata(int(number), "", -1)
        offsets = {kafka.TopicPartition(topic, p): offset for p in (0, int(number))}
        self.client.send_offsets_to_transaction(offsets, group)

    def abandon(self) -> None:
        self.client.close(timeout=0)


class Consumer:
    def __init__(self, address: str, name: str, group: str, config: Config, reply: Reply) -> None:
        more = {"group_id": group, "metrics_enabled": False}
        self.client = create(kafka.KafkaConsumer, address, name, config, **more)
        self.reply, self.thread = reply, PollThread(self.poll, reply)

    def poll(self) -> None:
        # kafka-python 3.0 can stall if a join outlasts one poll, and a long poll would delay the
        # commands. So the join gets a longer timeout of its own.
        coordinator = self.client._coordinator
        if coordinator.rejoining:
            coordinator.request_rejoin()
        if self.client.subscription() and coordinator.need_rejoin():
            coordinator.poll(JOIN_TIMEOUT_MS)
        for records in self.client.poll(POLL_SECONDS * 1000).values():
            for it in records:
                self.reply(consumed(it.topic, it.partition, it.offset, it.value))

    def subscribe(self, topic: str) -> None:
        self.client.subscribe([topic])
        self.thread.start()

    def match(self, pattern: str) -> None:
        self.client.subscribe(pattern=pattern)
        self.thread.start()

    def assign(self, topic: str, count: str) -> None:
        self.client.assign([kafka.TopicPartition(topic, it) for it in range(int(count))])
        self.thread.start()

    def pause(self) -> None:
        self.thread.call(lambda: self.client.pause(*self.client.assignment()))

    def resume(self) -> None:
        self.thread.call(lambda: self.client.resume(*self.client.paused()))

    def commit(self) -> None:
        self.thread.call(self.client.commit)

    def seek(self, unit: str, number: str) -> None:
        def seek() -> None:
            targets = dict.fromkeys(self.client.assignment(), int(number))
            if unit == "time":
                found = self.client.offsets_for_times(targets)
                targets = {partition: it.offset for partition, it in found.items()}
            for partition, offset in targets.items():
                self.client.seek(partition, offset)

        self.thread.call(seek)

    def close(self) -> None:
        self.thread.end_with(self.client.close)

    abandon = close


class Admin:
    def __init__(self, address: str, name: str, _: str, config: Config, reply: Reply) -> None:
        self.client = create(kafka.KafkaAdminClient, address, name, config)
        self.close = self.abandon = self.client.close

    def create(self, topic: str) -> None:
        self.client.create_topics({topic: {"num_partitions": 1, "replication_factor": 1}})

    def describe(self, topic: str, group: str) -> None:
        self.client.describe_topics([topic])
        self.client.list_group_offsets(group)

    def delete(self, topic: str) -> None:
        self.client.delete_topics([topic])


def classify(_: Exception) -> str:
    return "abortable"  # after a fatal error, the abort fails too


def setting_names() -> list[str]:
    clients = (kafka.KafkaProducer, kafka.KafkaConsumer, kafka.KafkaAdminClient)
    return [name for client in clients for name in client.DEFAULT_CONFIG]
