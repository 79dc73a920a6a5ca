"""A client of librdkafka or kafka-python with a steady load. scripts/python/compare/silence.py runs it."""

import itertools
import os
import sys
import time
from typing import Any

PARTITIONS = range(6)
INTERVAL = 0.2


def report(partition: int, number: int) -> None:
    os.write(1, f"{partition} {number}\n".encode())


def librdkafka(kind: str, topic: str, settings: dict[str, Any]) -> None:
    from confluent_kafka import Consumer, KafkaException, Producer

    if kind == "consumer":
        consumer = Consumer(settings | {"auto.offset.reset": "earliest"})
        consumer.subscribe([topic])
        while True:
            messages = [it for it in consumer.consume(1000, INTERVAL) if not it.error()]
            for message in messages:
                report(message.partition(), message.offset())
            if messages:
                consumer.commit(asynchronous=True)

    def on_delivery(error: object, message: Any) -> None:
        if kind == "producer" and not error:
            report(message.partition(), int(message.value()))

    def send(producer: Producer, number: int) -> None:
        for partition in PARTITIONS:
            producer.produce(topic, str(number), "k", partition, on_delivery)

    numbers = itertools.count()
    while True:
        producer = Producer(settings)
        try:
            if kind == "transactional":
                producer.init_transactions()
            for number in numbers:
                if kind == "producer":
                    send(producer, number)
                else:
                    producer.begin_transaction()
                    send(producer, number)
                    producer.commit_transaction()
                    for partition in PARTITIONS:
                        report(partition, number)
                time.sleep(INTERVAL)
                producer.poll(0)
        except KafkaException as error:
            print("replacing the producer:", error, file=sys.stderr)


def kafka_python(kind: str, topic: str, settings: dict[str, Any]) -> None:
    from kafka import KafkaConsumer, KafkaProducer

    settings = {key.replace(".", "_"): int(it) if it.isdigit() else it for key, it in settings.items()}
    settings["bootstrap_servers"] = settings["bootstrap_servers"].split(",")
    if kind == "consumer":
        for message in KafkaConsumer(topic, auto_offset_reset="earliest", **settings):
            report(message.partition, message.offset)
    producer = KafkaProducer(**settings)
    for number in itertools.count():
        for partition in PARTITIONS:
            sent = producer.send(topic, str(number).encode(), b"k", partition=partition)
            sent.add_callback(lambda it, number=number: report(it.partition, number))
        time.sleep(INTERVAL)


if __name__ == "__main__":
    library, kind, brokers, topic, *pairs = sys.argv[1:]
    run = librdkafka if library == "librdkafka" else kafka_python
    run(kind, topic, dict(pair.split("=", 1) for pair in pairs) | {"bootstrap.servers": brokers})
