"""Producers of a stock client, librdkafka, with their defaults: what several processes come to.

scripts/compare runs it with the Python of the tests, which has that client:
stock.py HOST:PORT TOPIC SECONDS. For HOST:PORT, `mock` is the broker that librdkafka brings
for its own tests: it does next to nothing, so that is the most that these producers come to.
"""

import json
import signal
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, nullcontext
from multiprocessing import Barrier, Event, Pipe, Process

from confluent_kafka import Producer

PROCESSES = 8
RECORD = b"x" * 100
FLUSH_SECONDS_MAX = 60
READY = Barrier(PROCESSES, timeout=60)
# SIGINT ends the load early, with figures.
INTERRUPTED = Event()


def main(address, topic, seconds):
    signal.signal(signal.SIGINT, lambda *_: INTERRUPTED.set())
    with mock() if address == "mock" else nullcontext(address) as broker:
        produce_all(broker, topic, seconds)


@contextmanager
def mock():
    """The address of librdkafka's mock broker, in a process of its own."""
    ours, theirs = Pipe()
    process = Process(target=serve_mock, args=[theirs], daemon=True)
    process.start()
    theirs.close()  # so that its end is heard of
    try:
        yield ours.recv()
    finally:
        process.kill()


def serve_mock(told):
    host = Producer({"test.mock.num.brokers": 1, "log_level": 4})
    broker, = host.list_topics(timeout=10).brokers.values()
    told.send(f"{broker.host}:{broker.port}")
    told.recv()  # until it is killed


def produce_all(address, topic, seconds):
    with ProcessPoolExecutor(PROCESSES) as pool:
        running = [pool.submit(produce, address, topic, float(seconds)) for _ in range(PROCESSES)]
        counts, starts, ends, failures = zip(*(process.result() for process in running))
    failed = sum(failures, Counter())
    records, taken = sum(counts) - sum(failed.values()), max(ends) - min(starts)
    errors = [f"{count} × {name}" for name, count in failed.items()]
    print(json.dumps({"records": records, "rate": records / taken, "errors": errors,
                      "bytes": records * len(RECORD), "started": min(starts),
                      "mb": records * len(RECORD) / 1e6 / taken}))


def produce(address, topic, seconds):
    """How many records were handed over, from when to when, and what became of the others."""
    failed = Counter()
    producer = Producer({
        "bootstrap.servers": address,
        "acks": "all",
        # Else most of the time goes to calls of Python, one for each record.
        "delivery.report.only.error": True,
        "on_delivery": lambda error, _: failed.update([error.name()]),
    })
    producer.list_topics(topic)
    READY.wait()
    count, started = 0, time.monotonic()
    while time.monotonic() - started < seconds and not INTERRUPTED.is_set():
        try:
            for _ in range(1000):
                producer.produce(topic, RECORD)
                count += 1
            producer.poll(0)
        except BufferError:  # as much waits as may
            producer.poll(0.005)
    failed["NOT_ANSWERED"] += producer.flush(FLUSH_SECONDS_MAX)
    return count, started, time.monotonic(), +failed


if __name__ == "__main__":
    main(*sys.argv[1:])
