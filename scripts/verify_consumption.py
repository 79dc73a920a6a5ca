#!/usr/bin/env python3
"""Reads back what produce_bulk.py wrote: is every acknowledged record there, once, in order?

For each partition the numbers must be 0, 1, 2, ... at offsets without a gap, and each
acknowledged number must lie at the offset that its acknowledgement named. Ends with status 1 and
the first few differences otherwise. Without --bootstrap-server, TIDELOG_BOOTSTRAP_SERVERS says
where the brokers are.

Needs confluent-kafka (pip install confluent-kafka).
"""

import argparse
import os
import sys
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from confluent_kafka import Consumer, TopicPartition

SHOWN_MAX = 20
BROKERS = "TIDELOG_BOOTSTRAP_SERVERS"
# How long brokers may take to say what they have.
ANSWER_SECONDS = 30
RETRY_SECONDS = 0.1


def check(acknowledged, consumed):
    """Says what is wrong, one sentence each.

    `acknowledged` holds (partition, number, offset); the offset is None where librdkafka had no
    answer for that very record. `consumed` holds for each partition the list of (offset, number)
    in the order in which they were read.
    """
    problems = []
    for partition, records in sorted(consumed.items()):
        problems += check_order(partition, records)
    places = {
        partition: {number: offset for offset, number in records}
        for partition, records in consumed.items()
    }
    for partition, number, offset in acknowledged:
        found = places.get(partition, {}).get(number)
        if found is None:
            problems.append(f"lost: partition {partition}: {number}, acknowledged at {offset}")
        elif offset is not None and found != offset:
            problems.append(
                f"moved: partition {partition}: {number}, acknowledged at {offset}, is at {found}"
            )
    return problems


def check_order(partition, records):
    problems = []
    seen = set()
    offset_expected, number_expected = 0, 0
    for offset, number in records:
        if offset != offset_expected:
            problems.append(
                f"offsets: partition {partition}: {offset} follows {offset_expected - 1}"
            )
        if number in seen:
            problems.append(f"duplicate: partition {partition}: {number} again at {offset}")
        elif number < number_expected:
            problems.append(f"order: partition {partition}: {number} late, at {offset}")
        elif number > number_expected:
            problems.append(
                f"gap: partition {partition}: {number} at {offset} follows {number_expected - 1}"
            )
        seen.add(number)
        offset_expected = offset + 1
        number_expected = max(number_expected, number + 1)
    return problems


class Unusable(Exception):
    """What was given can't be checked; says why, and what to do."""


def main():
    arguments = parse_arguments()
    try:
        acknowledged = list(read_acknowledged(arguments.acked)) if arguments.acked else []
        consumed, problems = consume(arguments)
    except Unusable as error:
        print(error, file=sys.stderr)
        return 1
    problems += check(acknowledged, consumed)
    count = sum(len(records) for records in consumed.values())
    print(f"consumed {count} records{verdict(acknowledged, problems)}")
    if problems:
        print(f"{len(problems)} problems:", file=sys.stderr)
        print("\n".join(problems[:SHOWN_MAX]), file=sys.stderr)
        return 1
    if count == 0 and not arguments.may_be_empty:
        print("nothing to verify", file=sys.stderr)
        return 1
    return 0


def verdict(acknowledged, problems):
    if problems or not acknowledged:
        return ""
    return f": all {len(acknowledged)} acknowledged records are there"


def read_acknowledged(path):
    try:
        with open(path, encoding="ascii") as lines:
            for place, line in enumerate(lines, 1):
                try:
                    partition, number, offset = line.split()
                    offset = None if offset == "None" else int(offset)
                    yield int(partition), int(number), offset
                except ValueError:
                    raise Unusable(
                        f"{path}, line {place}: not 'partition number offset', as "
                        "produce_bulk.py --acked writes them"
                    ) from None
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or error
        raise Unusable(f"--acked: can't read {path}: {reason}") from None


def number_of(message):
    """The record's number, which produce_bulk.py writes as its key."""
    key = message.key()
    try:
        return int(key)
    except (TypeError, ValueError):
        raise Unusable(
            f"{message.topic()}, partition {message.partition()}, offset {message.offset()}: the "
            f"key is {key!r} and not a number, so produce_bulk.py didn't write this record; name "
            "a topic of its own with --topic"
        ) from None


def consume(arguments):
    """Everything from the start of every partition to its end as it is now."""
    # Not needed by `check`, so that it can be tested without a client.
    try:
        from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, TopicPartition
    except ImportError:
        sys.exit("This script needs confluent-kafka: pip install confluent-kafka")

    consumer = Consumer(
        {
            "bootstrap.servers": arguments.bootstrap_server,
            "group.id": "verify-consumption",
            "enable.auto.commit": False,
            "enable.partition.eof": False,
            "auto.offset.reset": "error",
            # Brokers that are down are told of once, where that matters.
            "log_level": 0,
        }
    )
    try:
        ends = find_ends(consumer, arguments, TopicPartition)
    except KafkaException as error:
        raise Unusable(
            f"can't ask {arguments.bootstrap_server} for the topic {arguments.topic}: "
            f"{error.args[0].str()}; name brokers that run with --bootstrap-server or {BROKERS}"
        ) from None
    partitions = list(ends)
    consumer.assign([TopicPartition(arguments.topic, p, OFFSET_BEGINNING) for p in partitions])
    consumed = {partition: [] for partition in partitions}
    missing = {partition for partition, end in ends.items() if end > 0}
    problems = []
    progress = time.monotonic()
    while missing and not problems:
        messages = consumer.consume(10_000, timeout=1.0)
        if messages:
            progress = time.monotonic()
        elif time.monotonic() - progress > arguments.patience:
            problems.append(f"no more records for {arguments.patience} s; partitions {missing}")
        for message in messages:
            if message.error():
                problems.append(f"consumer: {message.error()}")
                continue
            partition, offset = message.partition(), message.offset()
            if offset < ends[partition]:
                consumed[partition].append((offset, number_of(message)))
            if offset + 1 >= ends[partition]:
                missing.discard(partition)
    consumer.close()
    return consumed, problems


def find_ends(consumer, arguments, place):
    """The end of every partition."""
    topic = consumer.list_topics(arguments.topic, ANSWER_SECONDS).topics[arguments.topic]
    if topic.error is not None:
        raise Unusable(f"the topic {arguments.topic}: {topic.error.str()}; name another: --topic")
    places = [place(arguments.topic, partition) for partition in topic.partitions]
    return {place.partition: end_offset(consumer, place) for place in places}


def end_offset(consumer: "Consumer", partition: "TopicPartition") -> int:
    """Retries while the leader changes, as when a restarted node gets its partitions back."""
    from confluent_kafka import KafkaError, KafkaException

    passing = (
        KafkaError.LEADER_NOT_AVAILABLE,
        KafkaError.NOT_LEADER_FOR_PARTITION,
        KafkaError.OFFSET_NOT_AVAILABLE,
    )
    deadline = time.monotonic() + ANSWER_SECONDS
    while True:
        try:
            return int(consumer.get_watermark_offsets(partition, ANSWER_SECONDS)[1])
        except KafkaException as error:
            if error.args[0].code() not in passing or time.monotonic() > deadline:
                raise
        time.sleep(RETRY_SECONDS)
        consumer.list_topics(partition.topic, ANSWER_SECONDS)


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    brokers = os.environ.get(BROKERS) or "127.0.0.1:9092"
    parser.add_argument(
        "--bootstrap-server", default=brokers, help=f"default: {BROKERS}, else 127.0.0.1:9092"
    )
    parser.add_argument("--topic", default="bulk")
    parser.add_argument("--acked", help="the file that produce_bulk.py --acked wrote")
    parser.add_argument("--patience", type=float, default=30.0, help="seconds without a record")
    parser.add_argument("--may-be-empty", action="store_true")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
