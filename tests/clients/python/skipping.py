"""Writes to the topic "work", while dashboards skip its records and other groups commit them late.

usage: skipping.py BOOTSTRAP
"""

import itertools
import sys
import threading
import time

from confluent_kafka import OFFSET_END, Consumer, Producer, TopicPartition

SERVERS = {"bootstrap.servers": sys.argv[1]}
# Longer than the topic keeps a record.
DELAY_SECONDS = 25


def seek_to_end(consumer: Consumer, partitions: list[TopicPartition]) -> None:
    consumer.assign([TopicPartition(each.topic, each.partition, OFFSET_END) for each in partitions])


def dashboard(number: int) -> None:
    while True:
        consumer = Consumer({**SERVERS, "group.id": f"dashboard-{number}"})
        consumer.subscribe(["work"], on_assign=seek_to_end)
        consumer.consume(100)
        consumer.close()
        time.sleep(DELAY_SECONDS)


def late_committer(number: int) -> None:
    consumer = Consumer({**SERVERS, "group.id": f"late-{number}",
                         "auto.commit.interval.ms": DELAY_SECONDS * 1000})
    consumer.subscribe(["work"])
    while True:
        consumer.poll(1)


for target, index in itertools.product((dashboard, late_committer), range(3)):
    threading.Thread(target=target, args=[index]).start()
producer = Producer(SERVERS)
for count in itertools.count():
    producer.produce("work", b"click", key=str(count))
    producer.poll(0)
    time.sleep(0.05)
