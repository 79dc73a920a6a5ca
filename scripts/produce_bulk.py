#!/usr/bin/env python3
"""Writes numbered records as fast as a stock idempotent producer can; notes what was acknowledged.

Each partition gets the numbers 0, 1, 2, ... in order, as the record's key. A later run goes on
where the topic ends. With --acked FILE every acknowledgement becomes a line `partition number
offset`, so that verify_consumption.py can say whether the broker kept its word. Ends after
--records, or, with --until-stdin-closes, when its standard input is closed; either way it waits
until everything sent is acknowledged.

    scripts/produce_bulk.py --topic bulk --partitions 1 --replication-factor 3 --records 50000

Needs confluent-kafka (pip install confluent-kafka).
"""

import argparse
import select
import sys
import time
from collections.abc import Callable
from contextlib import closing
from typing import TypeVar

try:
    from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
    from confluent_kafka.admin import AdminClient, NewTopic
except ImportError:
    sys.exit("This script needs confluent-kafka: pip install confluent-kafka")

RECORDS_BETWEEN_POLLS = 500
RATE_SLICE_SECONDS = 0.02
PAUSE_SECONDS = 1.0
RETRY_SECONDS = 0.1
PASSING_ERRORS = {
    KafkaError._TRANSPORT,
    KafkaError._ALL_BROKERS_DOWN,
    KafkaError.LEADER_NOT_AVAILABLE,
    KafkaError.NOT_LEADER_FOR_PARTITION,
    KafkaError.OFFSET_NOT_AVAILABLE,
    KafkaError.UNKNOWN_TOPIC_OR_PART,
}

Answer = TypeVar("Answer")


class Acknowledgements:
    """Counts what was acknowledged, and notes it in a file for who asks later."""

    def __init__(self, path):
        self.count = 0
        self.failed = []
        self.last_at = {}
        # The longest time between two acknowledgements, and the partition that had to wait.
        self.longest_pause = (0.0, 0)
        # When each partition went on after a pause that somebody would notice.
        self.pauses = []
        self.file = open(path, "a", encoding="ascii") if path else None  # noqa: SIM115

    def on_delivery(self, error, message):
        if error is not None:
            self.failed.append(f"{message.partition()}:{message.key().decode()}: {error}")
            return
        self.count += 1
        now, partition = time.monotonic(), message.partition()
        pause = now - self.last_at.get(partition, now)
        self.longest_pause = max(self.longest_pause, (pause, partition))
        if pause >= PAUSE_SECONDS:
            self.pauses.append(f"{time.strftime('%X')}: partition {partition}: {pause:.2f} s")
        self.last_at[partition] = now
        if self.file:
            number = message.key().decode()
            self.file.write(f"{message.partition()} {number} {message.offset()}\n")

    def flush(self):
        if self.file:
            self.file.flush()


def main():
    arguments = parse_arguments()
    first_numbers = create_topic(arguments)
    acknowledgements = Acknowledgements(arguments.acked)
    producer = Producer(producer_settings(arguments))
    started = time.monotonic()
    produce(arguments, first_numbers, producer, acknowledgements)
    unsent = producer.flush(arguments.patience)
    acknowledgements.flush()
    seconds = time.monotonic() - started
    rate = acknowledgements.count / seconds
    print(f"acknowledged {acknowledgements.count} records in {seconds:.1f} s, {rate:,.0f} a second")
    pause, partition = acknowledgements.longest_pause
    print(f"longest time between two acknowledgements: {pause:.2f} s, in partition {partition}")
    if acknowledgements.pauses:
        print("went on after a pause:", *acknowledgements.pauses, sep="\n  ")
    if unsent or acknowledgements.failed:
        print(f"{unsent} unacknowledged, {len(acknowledgements.failed)} failed:", file=sys.stderr)
        print("\n".join(acknowledgements.failed[:20]), file=sys.stderr)
        return 1
    if arguments.pause_max is not None and pause > arguments.pause_max:
        print(f"that is more than {arguments.pause_max:g} s", file=sys.stderr)
        return 1
    return 0


def produce(arguments, first_numbers, producer, acknowledgements):
    filler = b"." * arguments.size
    partitions = len(first_numbers)
    between_polls = RECORDS_BETWEEN_POLLS
    if arguments.rate is not None:
        between_polls = max(1, int(arguments.rate * RATE_SLICE_SECONDS / partitions))
    started = time.monotonic()
    for step in range(sys.maxsize):
        sent = step * partitions
        if arguments.records is not None and sent >= arguments.records:
            return
        for partition, first_number in enumerate(first_numbers):
            number = first_number + step
            send(producer, arguments.topic, partition, number, filler, acknowledgements)
        if step % between_polls == 0:
            producer.poll(0)
            if arguments.rate is not None:
                wait_until(started + sent / arguments.rate, producer)
            acknowledgements.flush()
            if arguments.until_stdin_closes and is_closed(sys.stdin):
                return


def wait_until(moment, producer):
    """Handles acknowledgements meanwhile."""
    while (left := moment - time.monotonic()) > 0:
        producer.poll(left)


def send(producer, topic, partition, number, filler, acknowledgements):
    while True:
        try:
            producer.produce(
                topic,
                key=str(number),
                value=filler,
                partition=partition,
                on_delivery=acknowledgements.on_delivery,
            )
            return
        except BufferError:  # the producer's own queue is full: let it work
            producer.poll(0.05)
            acknowledgements.flush()


def ask(question: Callable[[], Answer], patience: float) -> Answer:
    """Asks again if the node that was asked went away, or leads no more."""
    deadline = time.monotonic() + patience
    while True:
        try:
            return question()
        except KafkaException as error:
            if error.args[0].code() not in PASSING_ERRORS or time.monotonic() > deadline:
                raise
            time.sleep(RETRY_SECONDS)


def create_topic(arguments):
    """Returns the first number to be written to each partition."""
    admin = AdminClient({"bootstrap.servers": arguments.bootstrap_server})
    patience = arguments.patience
    # Writing goes on where topics can't be created, such as without a metadata leader.
    if arguments.topic in ask(lambda: admin.list_topics(timeout=patience), patience).topics:
        return ask(lambda: ends(arguments), patience)
    settings = dict(setting.split("=", 1) for setting in arguments.topic_config)
    replicas = arguments.replication_factor
    topic = NewTopic(arguments.topic, arguments.partitions, replicas, config=settings)
    admin.create_topics([topic])[arguments.topic].result()
    return [0] * arguments.partitions


def ends(arguments):
    settings = {"bootstrap.servers": arguments.bootstrap_server, "group.id": "produce-bulk"}
    consumer = Consumer(settings)
    topic, patience = arguments.topic, arguments.patience
    with closing(consumer):
        known = consumer.list_topics(topic, timeout=patience).topics[topic]
        if known.error is not None:
            raise KafkaException(known.error)
        places = [TopicPartition(topic, partition) for partition in sorted(known.partitions)]
        return [consumer.get_watermark_offsets(place, patience)[1] for place in places]


def producer_settings(arguments):
    settings = {
        "bootstrap.servers": arguments.bootstrap_server,
        "enable.idempotence": True,
        "acks": "all",
        "linger.ms": 5,
        "compression.type": arguments.compression,
        # The broker may be down for a while: wait for it and try again.
        "message.timeout.ms": int(arguments.patience * 1000),
        "reconnect.backoff.ms": 20,
        "reconnect.backoff.max.ms": 200,
        "retry.backoff.ms": 20,
        "retry.backoff.max.ms": 200,
        "log_level": 3,
        "error_cb": on_error,
    }
    settings.update(setting.split("=", 1) for setting in arguments.config)
    return settings


def on_error(error):
    # Lost connections come and go; a fatal error ends an idempotent producer for good.
    if error.fatal():
        print(f"fatal: {error}", file=sys.stderr, flush=True)


def is_closed(stdin):
    readable, _, _ = select.select([stdin], [], [], 0)
    return bool(readable) and not stdin.buffer.read1(4096)


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--bootstrap-server", default="127.0.0.1:9092")
    parser.add_argument("--topic", default="bulk")
    parser.add_argument("--partitions", type=int, default=4, help="of a new topic")
    parser.add_argument(
        "--replication-factor", type=int, default=-1, help="of a new topic; -1: the broker decides"
    )
    parser.add_argument("--size", type=int, default=100, help="bytes in each value")
    parser.add_argument("--records", type=int, help="how many; without it, without end")
    parser.add_argument("--rate", type=float, help="records a second; without it, all it can")
    parser.add_argument("--until-stdin-closes", action="store_true")
    parser.add_argument("--acked", help="file that gets a line for each acknowledgement")
    parser.add_argument("--compression", default="none")
    parser.add_argument("--patience", type=float, default=120.0, help="seconds to wait for acks")
    parser.add_argument(
        "--pause-max", type=float, metavar="SECONDS",
        help="fail if a partition acknowledges nothing for longer in between",
    )
    parser.add_argument("--config", action="append", default=[], help="librdkafka key=value")
    parser.add_argument("--topic-config", action="append", default=[], help="topic key=value")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
