"""Members that print the new values in the topic "work" until their input ends. They retry the
value "poison" for ever.

usage: latest.py BOOTSTRAP LIBRARY[-cooperative][-static] consumer|classic GROUP MEMBERS

LIBRARY is librdkafka, kafka-python or aiokafka.
"""

import asyncio
import os
import sys
import threading

from aiokafka import AIOKafkaConsumer
from confluent_kafka import Consumer, KafkaException, TopicPartition
from kafka import KafkaConsumer
from kafka.coordinator.assignors.cooperative_sticky import CooperativeStickyAssignor

bootstrap, library, protocol, group, members = sys.argv[1:]
is_cooperative = "-cooperative" in library
instance_id = "only" if "-static" in library else None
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
    if instance_id:
        config["group.instance.id"] = instance_id
    if is_cooperative:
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
    options = {"partition_assignment_strategy": [CooperativeStickyAssignor]} if is_cooperative else {}
    consumer = KafkaConsumer(
        "work", bootstrap_servers=bootstrap.split(","), group_id=group,
        auto_commit_interval_ms=500, metadata_max_age_ms=5000, group_instance_id=instance_id,
        **options,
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


async def aiokafka() -> None:
    async with AIOKafkaConsumer(
        "work", bootstrap_servers=bootstrap, group_id=group, group_instance_id=instance_id,
        auto_commit_interval_ms=500, metadata_max_age_ms=5000,
    ) as consumer:
        while not stopped.is_set():
            for partition, records in (await consumer.getmany(timeout_ms=200)).items():
                for record in records:
                    if not process(record.value):
                        consumer.seek(partition, record.offset)
                        break


def consume() -> None:
    if library.startswith("aiokafka"):
        asyncio.run(aiokafka())
    elif library.startswith("kafka-python"):
        kafka_python()
    else:
        librdkafka()


for _ in range(int(members)):
    threading.Thread(target=consume).start()
sys.stdin.read()
stopped.set()
