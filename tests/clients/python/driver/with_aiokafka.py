"""The driver's commands with aiokafka, whose clients share one event loop."""

import asyncio
import inspect
import ssl
import threading
from collections.abc import Callable, Coroutine
from typing import Any

import aiokafka
from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from aiokafka.coordinator.assignors.range import RangePartitionAssignor
from aiokafka.coordinator.assignors.roundrobin import RoundRobinPartitionAssignor
from aiokafka.coordinator.assignors.sticky.sticky_assignor import StickyPartitionAssignor
from aiokafka.errors import for_code

from .common import POLL_SECONDS, Config, Record, Reply, checking_settings, consumed, typed

ASSIGNORS = {
    "range": RangePartitionAssignor,
    "roundrobin": RoundRobinPartitionAssignor,
    "sticky": StickyPartitionAssignor,
}
LOOP = asyncio.new_event_loop()
threading.Thread(target=LOOP.run_forever, daemon=True).start()


def run(call: Coroutine[Any, Any, Any]) -> Any:
    return asyncio.run_coroutine_threadsafe(call, LOOP).result()


def in_loop(function: Callable[[], Any]) -> Any:
    async def call() -> Any:
        return function()

    return run(call())


def start(client_type: Any, address: str, name: str, config: Config, **more: object) -> Any:
    settings = typed(config, ASSIGNORS) | more | {"bootstrap_servers": address, "client_id": name}
    if "ssl_context" in settings:
        settings["ssl_context"] = ssl.create_default_context(cafile=config["ssl_context"])
    with checking_settings(ValueError):
        client = in_loop(lambda: client_type(**settings))
    run(client.start())
    return client


class Producer:
    def __init__(self, address: str, name: str, kind: str, config: Config, reply: Reply) -> None:
        self.client = start(
            aiokafka.AIOKafkaProducer,
            address,
            name,
            config,
            enable_idempotence=kind != "plain",
            transactional_id=name if kind == "transactional" else None,
        )
        self.reply = reply
        self.init = lambda: None  # part of `start`
        self.begin = lambda: run(self.client.begin_transaction())
        self.commit = lambda: run(self.client.commit_transaction())
        self.abort = lambda: run(self.client.abort_transaction())
        self.flush = lambda: run(self.client.flush())
        self.close = self.abandon = lambda: run(self.client.stop())

    def send(self, *words: str) -> None:
        record = Record.of(*words)

        def report(future: asyncio.Future[Any]) -> None:
            if error := future.exception():
                self.reply(f"failed {record.name} {error!r}")
            else:
                result = future.result()  # None with acks=0
                self.reply(f"acknowledged {record.name} {result.offset if result else -1}")

        fields = {"partition": record.partition, "timestamp_ms": record.timestamp_ms}
        future = run(self.client.send(record.topic, record.value, record.key, **fields))
        LOOP.call_soon_threadsafe(future.add_done_callback, report)

    def offsets(self, group: str, topic: str, number: str) -> None:
        offsets = {aiokafka.TopicPartition(topic, p): int(number) for p in (0, int(number))}
        run(self.client.send_offsets_to_transaction(offsets, group))


class Consumer:
    def __init__(self, address: str, name: str, group: str, config: Config, reply: Reply) -> None:
        self.client = start(aiokafka.AIOKafkaConsumer, address, name, config, group_id=group)
        self.reply, self.is_open = reply, True

    async def poll(self) -> None:
        while self.is_open:
            try:
                batches = await self.client.getmany(timeout_ms=POLL_SECONDS * 1000)
            except Exception as error:  # noqa: BLE001 (the library also raises built-in errors)
                if self.is_open:
                    self.reply(f"problem {type(error).__name__} {error}")
                await asyncio.sleep(POLL_SECONDS)  # an application's backoff
                continue
            for it in (record for records in batches.values() for record in records):
                self.reply(consumed(it.topic, it.partition, it.offset, it.value))

    def poll_after(self, function: Callable[[], None]) -> None:
        in_loop(function)
        self.polling = asyncio.run_coroutine_threadsafe(self.poll(), LOOP)

    def subscribe(self, topic: str) -> None:
        self.poll_after(lambda: self.client.subscribe([topic]))

    def match(self, pattern: str) -> None:
        self.poll_after(lambda: self.client.subscribe(pattern=pattern))

    def assign(self, topic: str, count: str) -> None:
        partitions = [aiokafka.TopicPartition(topic, it) for it in range(int(count))]
        self.poll_after(lambda: self.client.assign(partitions))

    def pause(self) -> None:
        in_loop(lambda: self.client.pause(*self.client.assignment()))

    def resume(self) -> None:
        in_loop(lambda: self.client.resume(*self.client.paused()))

    def commit(self) -> None:
        run(self.client.commit())

    def seek(self, unit: str, number: str) -> None:
        async def seek() -> None:
            targets = dict.fromkeys(self.client.assignment(), int(number))
            if unit == "time":
                found = await self.client.offsets_for_times(targets)
                targets = {partition: it.offset for partition, it in found.items()}
            for partition, offset in targets.items():
                self.client.seek(partition, offset)

        run(seek())

    def close(self) -> None:
        self.is_open = False
        run(self.client.stop())

    abandon = close


class Admin:
    def __init__(self, address: str, name: str, _: str, config: Config, reply: Reply) -> None:
        self.client = start(AIOKafkaAdminClient, address, name, config)
        self.close = self.abandon = lambda: run(self.client.close())

    def create(self, topic: str) -> None:
        check(run(self.client.create_topics([NewTopic(topic, 1, 1)])).topic_errors[0][1])

    def describe(self, topic: str, group: str) -> None:
        check(run(self.client.describe_topics([topic]))[0]["error_code"])
        run(self.client.list_consumer_group_offsets(group))

    def delete(self, topic: str) -> None:
        check(run(self.client.delete_topics([topic])).topic_error_codes[0][1])


def check(code: int) -> None:
    if code:
        raise for_code(code)


def classify(_: Exception) -> str:
    return "abortable"  # after a fatal error, the abort fails too


def setting_names() -> list[str]:
    clients = (aiokafka.AIOKafkaProducer, aiokafka.AIOKafkaConsumer, AIOKafkaAdminClient)
    return [name for client in clients for name in inspect.signature(client).parameters]
