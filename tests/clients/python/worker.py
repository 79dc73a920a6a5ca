"""A member of the group "workers" that prints the numbers in the topic "work" until its input ends.

usage: worker.py BOOTSTRAP consumer|classic 1
"""

import sys
import threading

from confluent_kafka import Consumer, KafkaException

bootstrap, protocol, members = sys.argv[1:]
assert members == "1"
classic = {"heartbeat.interval.ms": 200} if protocol == "classic" else {}
consumer = Consumer({
    "bootstrap.servers": bootstrap, "group.id": "workers", "group.protocol": protocol,
    "auto.offset.reset": "earliest", "auto.commit.interval.ms": 200,
    "enable.auto.offset.store": False, "reconnect.backoff.max.ms": 500, **classic,
})
consumer.subscribe(["^wor.*"])
waiter = threading.Thread(target=sys.stdin.read, daemon=True)
waiter.start()
while waiter.is_alive():
    message = consumer.poll(0.1)
    if message is None:
        continue
    if message.error():
        print(message.error(), file=sys.stderr)
        continue
    print(message.value().decode(), flush=True)
    try:
        consumer.store_offsets(message)
    except KafkaException as error:  # The partition was revoked meanwhile.
        print(error, file=sys.stderr)
consumer.close()
