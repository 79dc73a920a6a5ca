"""Commits, aborts and is fenced with kafka-python. transactions.rs has the expected output."""

import itertools
import sys

from kafka import KafkaConsumer, KafkaProducer, OffsetAndMetadata, TopicPartition, errors

BOOTSTRAP = sys.argv[1]
PARTITION = TopicPartition("outcomes", 0)


def start_producer() -> KafkaProducer:
    producer = KafkaProducer(bootstrap_servers=BOOTSTRAP, transactional_id="outcomes")
    producer.init_transactions()
    return producer


def begin(producer: KafkaProducer, value: bytes, offset: int | None = None) -> None:
    producer.begin_transaction()
    producer.send(PARTITION.topic, value).get()
    if offset:
        offsets = {PARTITION: OffsetAndMetadata(offset, "", -1)}
        producer.send_offsets_to_transaction(offsets, "outcomes")


first = start_producer()
begin(first, b"committed", 1)
first.commit_transaction()
begin(first, b"aborted", 2)
first.abort_transaction()
begin(first, b"fenced", 3)
second = start_producer()
try:
    first.commit_transaction()
except errors.KafkaError as error:
    print("fenced:", type(error).__name__)
begin(second, b"successor")
second.commit_transaction()

consumer = KafkaConsumer(
    bootstrap_servers=BOOTSTRAP, isolation_level="read_committed", auto_offset_reset="earliest"
)
consumer.assign([PARTITION])
for record in itertools.islice(consumer, 2):
    print("read:", record.value.decode())
for client in (first, second, consumer):
    client.close()
