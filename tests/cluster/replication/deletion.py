"""Deletes records of partition 0 of a topic, and reads what is left.

Each line of standard input is a command: "delete OFFSET" is answered with the offset that the
partition begins at then, "read" with the first offset that is left and the one behind the last.
"""

import sys
import time

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition
from confluent_kafka.admin import AdminClient

PATIENCE_SECONDS = 60


def delete(bootstrap, topic, before):
    partition = TopicPartition(topic, 0, before)
    client = AdminClient({"bootstrap.servers": bootstrap})
    return client.delete_records([partition])[partition].result(PATIENCE_SECONDS).low_watermark


def read(bootstrap, topic):
    # A new client each time: an old one may wait long for a node that has died.
    consumer = Consumer(
        {
            "bootstrap.servers": bootstrap,
            "group.id": "needed-by-the-client-but-never-joined",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "auto.offset.reset": "error",
        }
    )
    consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
    offsets, is_at_end = [], False
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not is_at_end:
        assert time.monotonic() < deadline, f"no end behind {offsets[-1:]}"
        message = consumer.poll(1.0)
        if message is None:
            continue
        if message.error() is None:
            offsets.append(message.offset())
        # Errors that it gets over by itself come here too.
        is_at_end = (message.error() is not None
                     and message.error().code() == KafkaError._PARTITION_EOF)
    consumer.close()
    first, end = offsets[0], offsets[-1] + 1
    assert offsets == list(range(first, end)), "no record is missing, and none comes twice"
    return f"{first} {end}"


def main():
    bootstrap, topic = sys.argv[1:]
    for line in sys.stdin:
        command, *arguments = line.split()
        match command:
            case "delete":
                print(delete(bootstrap, topic, int(*arguments)), flush=True)
            case "read":
                print(read(bootstrap, topic), flush=True)
            case _:
                sys.exit(f"no such command: {line}")


main()
