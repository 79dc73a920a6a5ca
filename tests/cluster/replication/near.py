"""Reads partition 0 of a topic as a group's only member, in a rack, from the start and in order.

Each line of standard input is an offset to read up to; it is repeated once everything below it is
read, and the place committed.
"""

import sys
import time

from confluent_kafka import Consumer, KafkaException

PATIENCE_SECONDS = 60


def main():
    bootstrap, topic, rack, group = sys.argv[1:]
    consumer = Consumer(
        {
            "bootstrap.servers": bootstrap,
            "client.rack": rack,
            "group.id": group,
            "enable.auto.commit": False,
            # Whoever loses its place begins again, and finds the wrong offset.
            "auto.offset.reset": "earliest",
        }
    )
    consumer.subscribe([topic])
    position = 0
    for line in sys.stdin:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while position < int(line):
            assert time.monotonic() < deadline, f"nothing behind {position}"
            message = consumer.poll(1.0)
            # Errors that it gets over by itself come here too.
            if message is not None and message.error() is None:
                assert message.offset() == position, (message.offset(), position)
                position += 1
        commit(consumer, deadline)
        print(position, flush=True)
    consumer.close()


def commit(consumer, deadline):
    while True:
        try:
            consumer.commit(asynchronous=False)
            return
        except KafkaException as error:
            # The node that looks after the group may just have died.
            assert time.monotonic() < deadline, f"the place is not committed: {error}"
            time.sleep(0.1)


main()
