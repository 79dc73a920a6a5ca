"""Runs the tasks of security/program.rs: `secure.py librdkafka|kafka-python|aiokafka KEYS`."""

import asyncio
import ssl
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import aiokafka
import aiokafka.abc
import aiokafka.errors
import confluent_kafka
from kafka import KafkaConsumer, KafkaProducer
from kafka.errors import KafkaError
from kafka.net.sasl.oauth import AbstractTokenProvider

VALUE = b"0123456789" * 1000
TIMEOUT_SECONDS = 60
LIBRARY, KEYS = sys.argv[1], Path(sys.argv[2])


class Task(NamedTuple):
    action: str
    bootstrap: str
    mechanism: str
    user: str
    password: str
    topic: str
    group: str
    client_id: str
    records: str

    def token(self) -> str:
        return (KEYS / f"{self.user}.jwt").read_text()


class Result:
    def __init__(self, task: Task) -> None:
        self.offsets: list[int] = []
        self.is_throttled = False
        self.wanted = int(task.records)
        self.deadline = time.monotonic() + TIMEOUT_SECONDS

    def is_incomplete(self) -> bool:
        assert time.monotonic() < self.deadline, f"only {self.offsets} in time"
        return len(self.offsets) < self.wanted

    def add(self, offset: int | None, value: bytes | None = VALUE) -> None:
        assert offset is not None and value == VALUE, f"another value at offset {offset}"
        self.offsets.append(offset)


def run_librdkafka(task: Task, result: Result) -> None:
    def check(error: Any) -> None:
        if error:
            raise confluent_kafka.KafkaException(error)

    def on_error(error: Any) -> None:
        # librdkafka reports a failed login, and then retries it forever.
        if error.name() == "_AUTHENTICATION":
            check(error)

    def on_throttle(event: Any) -> None:
        result.is_throttled |= event.throttle_time > 0

    def on_record(error: Any, record: Any) -> None:
        check(error)
        result.add(record.offset(), record.value())

    config: dict[str, Any] = {
        "bootstrap.servers": task.bootstrap, "client.id": task.client_id,
        "security.protocol": "SASL_SSL", "ssl.ca.location": str(KEYS / "ca.pem"),
        "error_cb": on_error, "throttle_cb": on_throttle,
    }
    if task.mechanism == "CERTIFICATE":
        config |= {"security.protocol": "SSL",
                   "ssl.certificate.location": str(KEYS / f"{task.user}.pem"),
                   "ssl.key.location": str(KEYS / f"{task.user}.key")}
    elif task.mechanism == "OAUTHBEARER":
        config |= {"sasl.mechanisms": task.mechanism,
                   "oauth_cb": lambda _: (task.token(), time.time() + 3600)}
    else:
        config |= {"sasl.mechanisms": task.mechanism, "sasl.username": task.user,
                   "sasl.password": task.password}
    if task.action == "produce":
        producer = confluent_kafka.Producer(config)
        while result.is_incomplete():
            if not len(producer):
                producer.produce(task.topic, VALUE, on_delivery=on_record)
            producer.poll(0.1)
        return
    config |= {"group.id": task.group, "auto.offset.reset": "earliest"}
    with closing(confluent_kafka.Consumer(config)) as consumer:
        consumer.subscribe([task.topic])
        while result.is_incomplete():
            if (record := consumer.poll(0.1)) is not None:
                on_record(record.error(), record)
        consumer.commit(asynchronous=False)


def python_config(task: Task) -> dict[str, Any]:
    """The settings that kafka-python and aiokafka have in common."""
    context = ssl.create_default_context(cafile=KEYS / "ca.pem")
    config = {"bootstrap_servers": task.bootstrap, "client_id": task.client_id,
              "ssl_context": context}
    if task.mechanism == "CERTIFICATE":
        context.load_cert_chain(KEYS / f"{task.user}.pem", KEYS / f"{task.user}.key")
        return config | {"security_protocol": "SSL"}
    return config | {"security_protocol": "SASL_SSL", "sasl_mechanism": task.mechanism,
                     "sasl_plain_username": task.user, "sasl_plain_password": task.password}


def run_kafka_python(task: Task, result: Result) -> None:
    class Tokens(AbstractTokenProvider):
        def token(self) -> str:
            return task.token()

    config = python_config(task) | {"sasl_oauth_token_provider": Tokens()}
    if task.password == "wrong":  # kafka-python retries a failed login until this timeout
        config["bootstrap_timeout_ms"] = 2000
    if task.action == "produce":
        with closing(KafkaProducer(**config)) as producer:
            while result.is_incomplete():
                result.add(producer.send(task.topic, VALUE).get(TIMEOUT_SECONDS).offset)
        return
    config |= {"group_id": task.group, "auto_offset_reset": "earliest"}
    with closing(KafkaConsumer(task.topic, **config)) as consumer:
        # Without the topic's metadata, the consumer joins twice, and may stall in the second join.
        consumer.partitions_for_topic(task.topic)
        while result.is_incomplete():
            for records in consumer.poll(1000).values():
                for record in records:
                    result.add(record.offset, record.value)
        consumer.commit()


async def run_aiokafka(task: Task, result: Result) -> None:
    class Tokens(aiokafka.abc.AbstractTokenProvider):
        async def token(self) -> str:
            return task.token()

    config = python_config(task) | {"sasl_oauth_token_provider": Tokens()}
    if task.action == "produce":
        client = aiokafka.AIOKafkaProducer(**config)
    else:
        client = aiokafka.AIOKafkaConsumer(
            task.topic, group_id=task.group, auto_offset_reset="earliest", **config)
    try:
        await client.start()
        while result.is_incomplete():
            if task.action == "produce":
                result.add((await client.send_and_wait(task.topic, VALUE)).offset)
            else:
                record = await asyncio.wait_for(client.getone(), TIMEOUT_SECONDS)
                result.add(record.offset, record.value)
    finally:
        await client.stop()  # a consumer commits here


RUNNERS: dict[str, Callable[[Task, Result], None]] = {
    "librdkafka": run_librdkafka,
    "kafka-python": run_kafka_python,
    "aiokafka": lambda task, result: asyncio.run(run_aiokafka(task, result)),
}


def run(task: Task) -> str:
    result = Result(task)
    try:
        RUNNERS[LIBRARY](task, result)
    except (confluent_kafka.KafkaException, KafkaError, aiokafka.errors.KafkaError) as error:
        return f"error: {error!r}"
    return f"offsets {result.offsets}" + " throttled" * result.is_throttled


for line in sys.stdin:
    print(run(Task(*line.rstrip("\n").split("\t"))), flush=True)
