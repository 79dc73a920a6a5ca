"""Lookups by time inside of a compressed batch of 10 MB, which kafka-python asks for with a timeout
of 0."""

import random
import sys
import time

from kafka import KafkaAdminClient, KafkaConsumer, KafkaProducer, TopicPartition

TOPIC = "large-batch"
RECORDS = 1_000
RANDOM_BYTES = 10_000  # which are written as twice as many digits, and compressed to about as many
PATIENCE_SECONDS = 120


def main(bootstrap: str) -> None:
    admin = KafkaAdminClient(bootstrap_servers=bootstrap)
    settings = {"max.message.bytes": "20000000"}
    admin.create_topics({TOPIC: {"num_partitions": 1, "configs": settings}})
    admin.close()
    start = int(time.time() * 1_000) - RECORDS
    writes_one_batch(bootstrap, start)
    partition = TopicPartition(TOPIC, 0)
    with KafkaConsumer(bootstrap_servers=bootstrap, group_id=None) as consumer:
        for number in [0, 1, RECORDS // 2, RECORDS - 1]:
            found = consumer.offsets_for_times({partition: start + number})[partition]
            assert (found.offset, found.timestamp) == (number, start + number), (number, found)
        later = consumer.offsets_for_times({partition: start + RECORDS})
        assert later == {partition: None}, later


def writes_one_batch(bootstrap: str, start: int) -> None:
    producer = KafkaProducer(
        bootstrap_servers=bootstrap,
        compression_type="gzip",
        batch_size=50_000_000,
        max_request_size=50_000_000,
        linger_ms=60_000,  # until it is flushed
    )
    noise = random.Random(7)
    sent = []
    for number in range(RECORDS):
        value = noise.randbytes(RANDOM_BYTES).hex().encode()
        sent.append(producer.send(TOPIC, value, partition=0, timestamp_ms=start + number))
    producer.flush(PATIENCE_SECONDS)
    assert [future.get(PATIENCE_SECONDS).offset for future in sent] == list(range(RECORDS))
    producer.close()


main(sys.argv[1])
print("all good")
