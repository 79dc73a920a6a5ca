"""Writes a record to `outcomes` with confluent-kafka, and exits without ending the transaction."""

import sys

from confluent_kafka import Producer

settings = {"transactional.id": "outcomes", "transaction.timeout.ms": 900_000}
producer = Producer({"bootstrap.servers": sys.argv[1], **settings})
producer.init_transactions()
producer.begin_transaction()
producer.produce("outcomes", b"open")
producer.flush()
