"""Writes transactions to the topics "work" and "state": keyed_transactions.py BOOTSTRAP NAME.

It writes a few, and then continues until its input ends. Each has the same records in both topics,
and every third aborts. The values are unique, and begin with "committed NAME" or "aborted NAME".
Some records of "state" are tombstones. It prints the number of committed records in each topic.
"""

import itertools
import sys
import threading

from confluent_kafka import Producer

ROUNDS_MIN = 6
RECORDS = 12
KEYS = 50
PAUSE_SECONDS = 0.2

bootstrap, name = sys.argv[1:]
producers = [
    Producer({"bootstrap.servers": bootstrap, "transactional.id": codec, "compression.type": codec})
    for codec in ["none", "lz4"]
]
for producer in producers:
    producer.init_transactions()
    producer.list_topics()  # otherwise the first record waits for a periodic refresh
waiter = threading.Thread(target=sys.stdin.read, daemon=True)
waiter.start()
numbers, transactions, committed = itertools.count(), itertools.count(), 0
for done in itertools.count():
    if done >= ROUNDS_MIN and not waiter.is_alive():
        break
    # Both producers have a transaction open at once.
    outcomes = ["aborted" if next(transactions) % 3 == 1 else "committed" for _ in producers]
    for producer, outcome in zip(producers, outcomes, strict=True):
        producer.begin_transaction()
        for number in itertools.islice(numbers, RECORDS):
            key, value = str(number % KEYS), f"{outcome} {name} {number}"
            producer.produce("work", value, key, headers={"number": str(number)})
            producer.produce("state", value if number % 7 else None, key)
        producer.flush()
    for producer, outcome in zip(producers, outcomes, strict=True):
        if outcome == "committed":
            producer.commit_transaction()
            committed += RECORDS
        else:
            producer.abort_transaction()
    waiter.join(PAUSE_SECONDS)
print(committed)
