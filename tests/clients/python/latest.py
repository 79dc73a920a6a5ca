"""Members that print the new values in the topic "work" until their input ends. They retry the
value "poison" for ever.

usage: latest.py BOOTSTRAP librdkafka|librdkafka-cooperative|kafka-python consumer|classic GROUP MEMBERS
"""

import os
import sys
import threading

from confluent_kafka import Consumer, KafkaException, TopicPartition
from kafka import KafkaConsumer

bootstrap, library, protocol, group, members = sys.argv[1:]
stopped = threading.Event()


def process(value: bytes) -> bool:
    os.write(sys.stdout.fileno(), value + b"\n")
    return value != b"poison"


def librdkafka() -> None:
    config = {
        "bootstrap.servers": bootstrap, "group.id": group, "group.protocol": protocol,
        "auto.commit.interval.ms": 500, "enable.auto.offset.store": False,
        "topic.metadata.refresh.interval.ms": 5000,
    }
    if library == "librdkafka-cooperative":
        config["partition.assignment.strategy"] = "cooperative-sticky"
    consumer = Consumer(config)
    consumer.subscribe(["work"])
    while not stopped.is_set():
        if (message := consumer.poll(0.2)) is None:
            continue
        try:
            if message.error():
                print(message.error(), file=sys.stderr)
            elif process(message.value()):
                consumer.store_offsets(message)
            else:
                consumer.commit()
                consumer.seek(TopicPartition("work", message.partition(), message.offset()))
                stopped.wait(0.2)
        except KafkaException as error:  # The partition was revoked meanwhile.
            print(error, file=sys.stderr)
    consumer.close()


def kafka_python() -> None:
    consumer = KafkaConsumer(
        "work", bootstrap_servers=bootstrap.split(","), group_id=group,
        auto_commit_interval_ms=500, metadata_max_age_ms=5000,
    )
    while not stopped.is_set():
        # kafka-python 3.0 forgets a rejoin for added partitions that outlasts one poll, and stalls.
        if consumer._coordinator.rejoining:
            consumer._coordinator.request_rejoin()
        # It also discards a join that completes between two polls, so a poll must outlast a join.
        for partition, records in consumer.poll(10_000).items():
            for record in records:
                if not process(record.value):
                    consumer.seek(partition, record.offset)
                    stopped.wait(0.2)
                    break
    consumer.close()


for _ in range(int(members)):
    threading.Thread(target=kafka_python if library == "kafka-python" else librdkafka).start()
sys.stdin.read()
stopped.set()
