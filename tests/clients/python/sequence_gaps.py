"""Leaves gaps in librdkafka's sequences, and writes on: sequence_gaps.py BOOTSTRAP.

The client closes such a gap only when it gets OUT_OF_ORDER_SEQUENCE_NUMBER. Its log shows
each error, so no check depends on the machine's speed.
"""

import logging
import sys

from confluent_kafka import KafkaError, KafkaException, Message, Producer
from confluent_kafka.admin import AdminClient, NewTopic

TIMEOUT = 20
CLIENT = {"bootstrap.servers": sys.argv[1]}


class Errors(logging.Handler):
    """Collects the errors of Produce responses from the client's debug log."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if "encountered error: Broker:" in (line := record.getMessage()):
            self.lines.append(line)


def start(topic: str, settings: dict[str, str | int | bool]) -> tuple[Producer, Errors]:
    admin = AdminClient(CLIENT)
    limits = {"max.message.bytes": "1000"}
    admin.create_topics([NewTopic(topic, 1, 1, config=limits)])[topic].result(TIMEOUT)
    logger = logging.getLogger(topic)
    logger.setLevel(logging.DEBUG)
    logger.addHandler(errors := Errors())
    return Producer({**CLIENT, **settings, "debug": "msg", "logger": logger}), errors


def send(producer: Producer, topic: str) -> list[int]:
    """Queues a record, and returns the list that will get its error code."""
    codes: list[int] = []

    def on_delivery(error: KafkaError | None, _: Message) -> None:
        codes.append(error.code() if error else 0)

    producer.produce(topic, "record", partition=0, on_delivery=on_delivery)
    return codes


def write(producer: Producer, topic: str) -> None:
    codes = send(producer, topic)
    producer.flush(TIMEOUT)
    if codes == [KafkaError._PURGE_QUEUE]:  # a purge goes on in the background
        return write(producer, topic)
    assert codes == [0], codes


def check_reported_at_once(errors: Errors) -> None:
    assert any("out of order" in line for line in errors.lines), f"no gap: {errors.lines}"
    assert not any("Not leader" in line for line in errors.lines), errors.lines


def purge() -> None:
    producer, errors = start("purged", {"enable.idempotence": True, "linger.ms": 60_000})
    write(producer, "purged")
    dropped = send(producer, "purged")
    producer.purge(in_queue=True, in_flight=False)
    while not dropped:
        producer.poll(0.1)
    write(producer, "purged")
    check_reported_at_once(errors)


def abort() -> None:
    producer, errors = start("aborted", {"transactional.id": "gaps"})
    producer.init_transactions(TIMEOUT)
    outcomes = []
    for value in ["kept", "too large" * 200, "kept", "kept"]:
        producer.begin_transaction()
        producer.produce("aborted", value, partition=0)
        try:
            producer.commit_transaction(TIMEOUT)
            outcomes.append("committed")
        except KafkaException as exception:
            assert exception.args[0].txn_requires_abort(), exception
            producer.abort_transaction(TIMEOUT)
            outcomes.append("aborted")
    assert outcomes == ["committed", "aborted", "aborted", "committed"], outcomes
    check_reported_at_once(errors)


purge()
abort()
print("all good")
