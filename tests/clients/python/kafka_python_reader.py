"""Prints and commits the next values of the topic "work" with kafka-python.

usage: kafka_python_reader.py BOOTSTRAP GROUP COUNT
"""

import itertools
import sys

from kafka import KafkaConsumer

bootstrap, group, count = sys.argv[1:]
consumer = KafkaConsumer(
    "work",
    bootstrap_servers=bootstrap.split(","),
    group_id=group,
    auto_offset_reset="earliest",
    enable_auto_commit=False,
)
for message in itertools.islice(consumer, int(count)):
    print(message.value.decode())
consumer.commit()
consumer.close()
