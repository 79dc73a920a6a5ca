"""Writes one aborted and one committed record: abort_and_commit.py BOOTSTRAP TOPIC."""

import sys

from confluent_kafka import Producer

bootstrap, topic = sys.argv[1:]
producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": "abort-and-commit"})
producer.init_transactions()
for value, end in [("aborted", producer.abort_transaction),
                   ("committed", producer.commit_transaction)]:
    producer.begin_transaction()
    producer.produce(topic, value)
    producer.flush()
    end()
