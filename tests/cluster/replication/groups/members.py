"""Members of one group, each of which knows another node, while nodes die.

    members.py TOPIC HOST:PORT..

Each line of standard input is answered with "settled" once the members share all partitions and
have committed something new in each. At the end of the input everything that was acknowledged must
have been consumed. All the time, a partition has one owner at most, and no committed offset goes
back.
"""

import sys
import threading
import time
from collections.abc import Callable

from confluent_kafka import (
    Consumer,
    ConsumerGroupTopicPartitions,
    KafkaException,
    Message,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient

GROUP = "members"
PATIENCE_SECONDS = 60
ANSWER_SECONDS = 10
RECORDS_A_SECOND = 500


class Tally:
    """What all members know together."""

    def __init__(self, partitions: int) -> None:
        self.lock = threading.Lock()
        self.owners: list[int | None] = [None] * partitions
        self.consumed: list[set[int]] = [set() for _ in range(partitions)]
        self.committed = [0] * partitions
        self.acknowledged = [0] * partitions
        self.mistake: str | None = None
        self.is_over = False

    def expect(self, holds: bool, claim: str) -> None:
        if not holds and self.mistake is None:
            self.mistake = claim

    def assigned(self, member: int, partitions: list[int]) -> None:
        with self.lock:
            for partition in partitions:
                owner = self.owners[partition]
                self.expect(owner is None, f"{partition} is {owner}'s, and given to {member}")
                self.owners[partition] = member

    def revoked(self, member: int, partitions: list[int]) -> None:
        with self.lock:
            for partition in partitions:
                owner = self.owners[partition]
                self.expect(owner == member, f"{partition} is {owner}'s, and taken from {member}")
                self.owners[partition] = None

    def found(self, known: list[int], told: list[TopicPartition]) -> None:
        """`known` was committed before the cluster was asked."""
        for place in told:
            offset = max(place.offset, 0)
            claim = f"{place.partition}: {known[place.partition]} was committed, {offset} is told"
            self.expect(place.error is not None or offset >= known[place.partition], claim)

    def is_shared(self, members: int) -> bool:
        return set(self.owners) == set(range(members))


def consume(tally: Tally, topic: str, node: str, number: int) -> None:
    consumer = Consumer(
        {
            "bootstrap.servers": node,
            "group.id": GROUP,
            "client.id": f"member-{number}",
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "session.timeout.ms": 10000,
            "heartbeat.interval.ms": 500,
            "reconnect.backoff.max.ms": 500,
            "log_level": 3,
        }
    )

    def on_assign(consumer: Consumer, places: list[TopicPartition]) -> None:
        tally.assigned(number, [place.partition for place in places])
        known = list(tally.committed)
        try:
            tally.found(known, consumer.committed(places, timeout=20))
        except KafkaException:
            return  # the coordinator died meanwhile, and the assignment goes with it

    def on_revoke(_: Consumer, places: list[TopicPartition]) -> None:
        tally.revoked(number, [place.partition for place in places])

    consumer.subscribe([topic], on_assign=on_assign, on_revoke=on_revoke, on_lost=on_revoke)
    while not tally.is_over:
        messages = [m for m in consumer.consume(50, timeout=0.1) if m.error() is None]
        if not messages:
            continue
        for message in messages:
            tally.consumed[message.partition()].add(message.offset())
        try:
            for place in consumer.commit(asynchronous=False):
                if place.error is None:
                    known = tally.committed[place.partition]
                    tally.committed[place.partition] = max(known, place.offset)
        except KafkaException:
            continue  # the next one may get through; what it repeats may be consumed again
    consumer.close()


def produce(tally: Tally, topic: str, nodes: list[str], wants_more: Callable[[], bool]) -> None:
    def on_delivery(error: object, message: Message) -> None:
        tally.expect(error is None, f"a record was not acknowledged: {error}")
        tally.acknowledged[message.partition()] += 1

    producer = Producer({"bootstrap.servers": ",".join(nodes), "enable.idempotence": True})
    partitions = len(tally.owners)
    while wants_more():
        for partition in range(partitions):
            producer.produce(topic, b"work", partition=partition, on_delivery=on_delivery)
        producer.poll(partitions / RECORDS_A_SECOND)
    tally.expect(producer.flush(PATIENCE_SECONDS) == 0, "everything is acknowledged")


def wait_until(tally: Tally, what: str, holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not holds():
        state = f"owners {tally.owners}, committed {tally.committed}"
        assert time.monotonic() < deadline, f"not in time: {what}: {state}"
        assert tally.mistake is None, tally.mistake
        time.sleep(0.02)


def committed_offsets(nodes: list[str]) -> list[TopicPartition]:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while True:
        # A new client each time: an old one may wait a minute for a coordinator that is dead.
        admin = AdminClient({"bootstrap.servers": ",".join(nodes), "log_level": 3})
        asked = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(GROUP)])
        try:
            return list(asked[GROUP].result(ANSWER_SECONDS).topic_partitions)
        except (KafkaException, TimeoutError) as error:
            assert time.monotonic() < deadline, f"nobody tells the group's offsets: {error}"


def settle(tally: Tally, nodes: list[str]) -> None:
    before = list(tally.committed)
    wait_until(tally, "all go on", lambda: all(
        now > then for now, then in zip(tally.committed, before, strict=True)
    ))
    wait_until(tally, "they share everything", lambda: tally.is_shared(len(nodes)))
    known = list(tally.committed)
    tally.found(known, committed_offsets(nodes))
    assert tally.mistake is None, tally.mistake


def main(topic: str, nodes: list[str]) -> None:
    admin = AdminClient({"bootstrap.servers": ",".join(nodes)})
    tally = Tally(len(admin.list_topics(topic, timeout=30).topics[topic].partitions))
    wants_more = threading.Event()
    wants_more.set()
    threads = [
        threading.Thread(target=consume, args=(tally, topic, node, number), daemon=True)
        for number, node in enumerate(nodes)
    ]
    producer = threading.Thread(
        target=produce, args=(tally, topic, nodes, wants_more.is_set), daemon=True
    )
    for thread in [*threads, producer]:
        thread.start()
    for _ in sys.stdin:
        settle(tally, nodes)
        print("settled", flush=True)
    wants_more.clear()
    producer.join()
    wait_until(tally, "everything is consumed", lambda: all(
        consumed >= set(range(count))
        for consumed, count in zip(tally.consumed, tally.acknowledged, strict=True)
    ))
    tally.is_over = True
    for thread in threads:
        thread.join()
    assert tally.mistake is None, tally.mistake
    print(f"all good: {tally.acknowledged}", flush=True)


main(sys.argv[1], sys.argv[2:])
