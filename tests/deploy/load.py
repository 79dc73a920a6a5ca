"""Writes 200 numbered records a second until SIGTERM, for 30 minutes at most, then reads them.

usage: load.py ADDRESS TOPIC [KEY=VALUE...]
"""

import signal
import sys
import time
from collections import Counter

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

PARTITIONS = 6
address, topic, *options = sys.argv[1:]
client = {"bootstrap.servers": address, **dict(option.split("=", 1) for option in options)}
admin = AdminClient(client)
admin.create_topics([NewTopic(topic, PARTITIONS)])[topic].result(60)

acknowledged, errors, slowest, stop = set(), Counter(), 0.0, []
signal.signal(signal.SIGTERM, lambda *_: stop.append(True))


def delivered(error, message):
    global slowest
    if error:
        errors[error.name()] += 1
        return
    if not acknowledged:
        print("started", flush=True)
    acknowledged.add(int(message.value()))
    if message.latency() > max(slowest, 1):
        print(time.strftime("%T"), f"a write took {message.latency():.1f} s", file=sys.stderr, flush=True)
    slowest = max(slowest, message.latency())


producer = Producer({**client, "enable.idempotence": True, "message.timeout.ms": 120000})
for number in range(200 * 1800):
    if stop:
        break
    producer.produce(topic, str(number), partition=number % PARTITIONS, on_delivery=delivered)
    if number % 10 == 0:
        producer.poll(0)
        time.sleep(0.05)
producer.flush(130)

consumer = Consumer({**client, "group.id": topic, "enable.partition.eof": True})
consumer.assign([TopicPartition(topic, index, 0) for index in range(PARTITIONS)])
read, ended, deadline = Counter(), set(), time.time() + 90
while len(ended) < PARTITIONS and time.time() < deadline:
    for message in consumer.consume(5000, 1):
        if not message.error():
            read[int(message.value())] += 1
        elif message.error().code() == KafkaError._PARTITION_EOF:
            ended.add(message.partition())
missing, twice = len(acknowledged - read.keys()), sum(count > 1 for count in read.values())
print(f"note: {len(acknowledged)} acknowledged, {missing} missing, {twice} twice, errors {dict(errors)},",
      f"slowest write {slowest:.1f} s")
print("verdict:", "bad" if missing or twice or errors or not acknowledged else "good", flush=True)
