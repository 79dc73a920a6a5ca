"""A consume-transform-produce loop with confluent-kafka, which wraps librdkafka.

It copies `input` to `copy.input` and aborts every seventh transaction. It handles errors as
librdkafka's documentation says; a fatal one ends it.
"""

import itertools
import sys
from collections.abc import Callable

from confluent_kafka import Consumer, KafkaException, Message, Producer, TopicPartition


def retried(call: Callable[..., None], *arguments: object) -> None:
    while True:
        try:
            return call(*arguments)
        except KafkaException as exception:
            if not exception.args[0].retriable():
                raise


def next_messages(consumer: Consumer) -> list[Message]:
    while True:
        messages = consumer.consume(500, timeout=0.1)
        if messages := [message for message in messages if not message.error()]:
            return messages


def copy(messages: list[Message], producer: Producer, consumer: Consumer, commits: bool) -> bool:
    """Returns whether the transaction was committed."""
    ends = {message.partition(): message.offset() + 1 for message in messages}
    offsets = [TopicPartition("input", *end) for end in ends.items()]
    producer.begin_transaction()
    try:
        for message in messages:
            producer.produce("copy.input", key=message.key(), value=message.value())
        group = consumer.consumer_group_metadata()
        retried(producer.send_offsets_to_transaction, offsets, group)
        if commits:
            retried(producer.commit_transaction)
            return True
        producer.flush()
    except KafkaException as exception:
        if not exception.args[0].txn_requires_abort():
            raise
    retried(producer.abort_transaction)
    return False


def main(bootstrap: str) -> None:
    producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": "copier"})
    consumer = Consumer(
        {
            "bootstrap.servers": bootstrap,
            "group.id": "copier",
            "group.instance.id": "copier",
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
        }
    )
    retried(producer.init_transactions)
    consumer.subscribe(["input"])
    for number in itertools.count(1):
        messages = next_messages(consumer)
        if not copy(messages, producer, consumer, commits=number % 7 != 0):
            starts = {message.partition(): message.offset() for message in reversed(messages)}
            for start in starts.items():
                consumer.seek(TopicPartition("input", *start))


main(sys.argv[1])
