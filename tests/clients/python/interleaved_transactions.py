"""Writes transactions to three partitions: interleaved_transactions.py BOOTSTRAP TOPIC FIRST END.

For each number from FIRST to before END, one producer commits the records "committed NUMBER.0" and
so on, while another writes "aborted" between them and aborts. Each value is padded to 1 KiB.
"""

import sys
from collections.abc import Callable

from confluent_kafka import KafkaException, Producer

RECORDS = 300
PARTITIONS = 3


def succeeds(call: Callable[[], object]) -> bool:
    """Retries a call while its error is retriable. Returns False if the transaction must abort."""
    while True:
        try:
            call()
            return True
        except KafkaException as failure:
            if failure.args[0].txn_requires_abort():
                return False
            if not failure.args[0].retriable():
                raise


def write(committing: Producer, aborting: Producer, topic: str, number: int) -> bool:
    """Returns whether the transaction was committed."""
    committing.begin_transaction()
    aborting.begin_transaction()
    for record in range(RECORDS):
        partition = record % PARTITIONS
        committing.produce(topic, f"committed {number}.{record}".ljust(1024), partition=partition)
        if record < RECORDS // 4:
            aborting.produce(topic, "aborted".ljust(1024), partition=partition)
    aborting.flush()
    is_committed = succeeds(committing.commit_transaction)
    if not is_committed:
        succeeds(committing.abort_transaction)
    succeeds(aborting.abort_transaction)
    return is_committed


def main() -> None:
    bootstrap, topic, first, end = sys.argv[1:]
    committing, aborting = (
        Producer({"bootstrap.servers": bootstrap, "transactional.id": name, "batch.size": 16384,
                  "transaction.timeout.ms": 240_000, "reconnect.backoff.max.ms": 500})
        for name in ["committing", "aborting"])
    for producer in (committing, aborting):
        succeeds(producer.init_transactions)
        producer.list_topics(topic)  # otherwise the first record waits for a periodic refresh
    for number in range(int(first), int(end)):
        while not write(committing, aborting, topic, number):
            pass


if __name__ == "__main__":
    main()
