"""Runs producers of a Python library for the fault enumeration.

usage: producer_driver.py librdkafka|kafka-python|aiokafka

enumeration/drivers.py has the protocol.
"""

import asyncio
import contextlib
import socketserver
import sys
import threading
from collections.abc import Callable, Coroutine
from typing import Any

import aiokafka
import confluent_kafka
import kafka

Reply = Callable[[str], None]


class Librdkafka:
    def __init__(self, config: dict[str, Any], reply: Reply) -> None:
        config = {key.replace("_", "."): value for key, value in config.items()}
        if timeout_ms := config.get("request.timeout.ms"):
            config["socket.timeout.ms"] = timeout_ms
        # Otherwise, sending offsets can hang after a lost connection: see docs/clients.md.
        config["metadata.recovery.strategy"] = "none"
        self.client = confluent_kafka.Producer(config)
        self.reply, self.is_open = reply, True
        self.init, self.begin = self.client.init_transactions, self.client.begin_transaction
        self.commit, self.abort = self.client.commit_transaction, self.client.abort_transaction
        threading.Thread(target=self.poll).start()

    def poll(self) -> None:
        while self.is_open:
            # The next command reports a fatal error too.
            with contextlib.suppress(confluent_kafka.KafkaException, SystemError):
                self.client.poll(0.5)

    def send(self, topic: str, partition: str, value: str) -> None:
        def report(error: Any, message: Any) -> None:
            offset = -1 if message.offset() is None else message.offset()
            self.reply(f"failed {value} {error}" if error else f"acknowledged {value} {offset}")

        self.client.produce(topic, value.encode(), partition=int(partition), on_delivery=report)

    def offsets(self, group: str, topic: str, number: str) -> None:
        consumer = confluent_kafka.Consumer({"group.id": group, "log_level": 0})
        metadata = consumer.consumer_group_metadata()
        consumer.close()
        offsets = [confluent_kafka.TopicPartition(topic, p, int(number)) for p in (0, int(number))]
        self.client.send_offsets_to_transaction(offsets, metadata)

    def close(self) -> None:
        self.client.purge()
        self.is_open = False


class KafkaPython:
    def __init__(self, config: dict[str, Any], reply: Reply) -> None:
        self.client = kafka.KafkaProducer(**config, metrics_enabled=False)
        self.reply = reply
        self.init, self.begin = self.client.init_transactions, self.client.begin_transaction
        self.commit, self.abort = self.client.commit_transaction, self.client.abort_transaction

    def send(self, topic: str, partition: str, value: str) -> None:
        future = self.client.send(topic, value.encode(), partition=int(partition))
        future.add_callback(lambda result: self.reply(f"acknowledged {value} {result.offset}"))
        future.add_errback(lambda error: self.reply(f"failed {value} {error!r}"))

    def offsets(self, group: str, topic: str, number: str) -> None:
        offset = kafka.OffsetAndMetadata(int(number), "", -1)
        offsets = {kafka.TopicPartition(topic, p): offset for p in (0, int(number))}
        self.client.send_offsets_to_transaction(offsets, group)

    def close(self) -> None:
        self.client.close(timeout=0)


class Aiokafka:
    def __init__(self, config: dict[str, Any], reply: Reply) -> None:
        async def start() -> Any:
            client = aiokafka.AIOKafkaProducer(**config)
            await client.start()
            return client

        self.client, self.reply = run(start()), reply
        self.init = lambda: None  # part of `start`
        self.begin = lambda: run(self.client.begin_transaction())
        self.commit = lambda: run(self.client.commit_transaction())
        self.abort = lambda: run(self.client.abort_transaction())
        self.close = lambda: run(self.client.stop())

    def send(self, topic: str, partition: str, value: str) -> None:
        def report(future: asyncio.Future[Any]) -> None:
            if error := future.exception():
                self.reply(f"failed {value} {error!r}")
            else:
                self.reply(f"acknowledged {value} {future.result().offset}")

        future = run(self.client.send(topic, value.encode(), partition=int(partition)))
        LOOP.call_soon_threadsafe(future.add_done_callback, report)

    def offsets(self, group: str, topic: str, number: str) -> None:
        offsets = {aiokafka.TopicPartition(topic, p): int(number) for p in (0, int(number))}
        run(self.client.send_offsets_to_transaction(offsets, group))


LIBRARIES = {"librdkafka": Librdkafka, "kafka-python": KafkaPython, "aiokafka": Aiokafka}
LOOP = asyncio.new_event_loop()


def run(call: Coroutine[Any, Any, Any]) -> Any:
    return asyncio.run_coroutine_threadsafe(call, LOOP).result()


class Handler(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True
    producer: Any = None

    def handle(self) -> None:
        for line in self.rfile:
            command, *words = line.decode().split()
            call = self.open if command == "open" else getattr(self.producer, command)
            try:
                call(*words)
                self.reply("ok")
            except Exception as error:  # noqa: BLE001 (the libraries also raise built-in errors)
                self.reply(f"{classify(error)} {error!r}")

    def finish(self) -> None:
        super().finish()
        if self.producer:
            self.producer.close()
            self.producer = None  # librdkafka's threads end with the last reference

    def open(self, address: str, name: str, kind: str, timeout_ms: str, backoff_ms: str) -> None:
        config = {
            "bootstrap_servers": address,
            "client_id": name,
            "enable_idempotence": True,
            "transactional_id": kind == "transactional" and name,
            "request_timeout_ms": int(timeout_ms),
            "retry_backoff_ms": int(backoff_ms),
        }
        config = {key: value for key, value in config.items() if value}
        self.producer = LIBRARIES[sys.argv[1]](config, self.reply)
        if kind == "transactional":
            self.producer.init()

    def reply(self, line: str) -> None:
        with contextlib.suppress(OSError):  # a closing producer still reports its records
            self.request.sendall(line.replace("\n", " ").encode() + b"\n")


def classify(error: Exception) -> str:
    if not isinstance(error, confluent_kafka.KafkaException):
        return "abortable"  # after a fatal error, the abort fails too
    if error.args[0].txn_requires_abort():
        return "abortable"
    return "retriable" if error.args[0].retriable() else "fatal"


class Server(socketserver.ThreadingTCPServer):
    request_queue_size = 128


if __name__ == "__main__":
    threading.Thread(target=LOOP.run_forever, daemon=True).start()
    with Server(("127.0.0.1", 0), Handler) as server:
        print(server.server_address[1], flush=True)
        server.serve_forever()
