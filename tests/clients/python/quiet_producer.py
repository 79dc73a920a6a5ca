"""Commits one transaction, stays quiet until its standard input ends, and commits another."""

import sys

from confluent_kafka import Producer


def commit(producer: Producer) -> None:
    producer.begin_transaction()
    producer.produce("quiet", b"record")
    producer.commit_transaction(60)
    print("committed", flush=True)


def main() -> None:
    producer = Producer(
        {
            "bootstrap.servers": sys.argv[1],
            "transactional.id": "quiet",
            "transaction.timeout.ms": 30000,
        }
    )
    producer.init_transactions(60)
    commit(producer)
    sys.stdin.read()
    commit(producer)


if __name__ == "__main__":
    main()
