"""A stock producer whose acknowledgements are timed, and what else is asked of clients."""

import time
import uuid
from collections import Counter
from itertools import pairwise

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaError,
    Message,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, NewTopic

SECONDS_BETWEEN_RECORDS = 0.002
# The other partitions, if there are any, get one record for so many of the first.
RECORDS_FOR_ONE_BESIDE = 50
# Writing goes on so long after the first acknowledgement that follows a kill.
SECONDS_AFTER = 0.5
PATIENCE = 120.0


# A partition and a number in it.
Written = tuple[int, int]


class Writer:
    """Writes the numbers 0, 1, 2, ... and notes when each was acknowledged."""

    def __init__(self, servers: str, topic: str, partitions: int) -> None:
        self.topic, self.next, self.partitions = topic, 0, partitions
        self.acknowledged: dict[Written, float] = {}
        self.producer = Producer({"bootstrap.servers": servers, "enable.idempotence": True,
                                  "log_level": 2})

    def write_until(self, moment: float) -> None:
        while (now := time.monotonic()) < moment:
            self.producer.produce(self.topic, str(self.next), partition=0,
                                  on_delivery=self.on_delivery)
            if self.next % RECORDS_FOR_ONE_BESIDE == 0:
                for partition in range(1, self.partitions):
                    self.producer.produce(self.topic, str(self.next), partition=partition,
                                          on_delivery=self.on_delivery)
            self.next += 1
            self.producer.poll(0)
            time.sleep(max(0.0, now + SECONDS_BETWEEN_RECORDS - time.monotonic()))

    def on_delivery(self, error: KafkaError | None, message: Message) -> None:
        if error is not None:
            raise SystemExit(f"a write failed: {error}")
        self.acknowledged[written(message)] = time.monotonic()

    def write_on_after(self, since: float) -> None:
        """Writes until the next record is acknowledged, and a little longer."""
        first = self.next
        while (0, first) not in self.acknowledged:
            if time.monotonic() > since + PATIENCE:
                raise SystemExit(f"nothing was acknowledged for {PATIENCE:.0f} s")
            self.write_until(time.monotonic() + 0.01)
        self.write_until(time.monotonic() + SECONDS_AFTER)
        self.producer.flush(PATIENCE)

    def longest_gap(self, since: float) -> float:
        """Between two acknowledgements of the first partition."""
        times = sorted(at for (partition, _), at in self.acknowledged.items() if partition == 0)
        assert times[0] < since, "nothing was acknowledged before the kill, so its gap has no start"
        return max(after - before for before, after in pairwise(times) if after > since)


def written(message: Message) -> Written:
    return int(message.partition()), int(message.value())


def new_topic(servers: str, replicas: list[int], partitions: int) -> str:
    """A topic on these nodes. The first one leads its first partition, the next one the next."""
    assignment = [replicas[first:] + replicas[:first] for first in range(partitions)]
    admin = AdminClient({"bootstrap.servers": servers})  # it must outlive the answers
    while True:
        topic = NewTopic(f"failover-{uuid.uuid4()}", replica_assignment=assignment,
                         num_partitions=partitions, config={"min.insync.replicas": "2"})
        admin.create_topics([topic])[topic.topic].result()
        # A node that has just started may not have been taken yet. Another one leads then.
        if wait_until_in_sync(servers, topic.topic, len(replicas)) == replicas[0]:
            return str(topic.topic)


def wait_until_in_sync(servers: str, topic: str, replicas: int) -> int:
    """Returns who leads the partition then."""
    admin = AdminClient({"bootstrap.servers": servers, "log_level": 2})
    deadline = time.monotonic() + PATIENCE
    while True:
        known = admin.list_topics(topic, timeout=PATIENCE).topics[topic].partitions.get(0)
        if known and len(known.isrs) == replicas:
            return int(known.leader)
        if time.monotonic() > deadline:
            raise SystemExit(f"{topic} is not in sync: {known and known.isrs}")
        time.sleep(0.1)


def look_for(acknowledged: dict[Written, float], servers: str, topic: str) -> tuple[int, int]:
    """How many records are missing, and how many are there more than once."""
    consumer = Consumer({"bootstrap.servers": servers, "group.id": topic, "log_level": 2})
    found: Counter[Written] = Counter()
    for partition in {partition for partition, _ in acknowledged}:
        place = TopicPartition(topic, partition, OFFSET_BEGINNING)
        _, end_offset = consumer.get_watermark_offsets(place, PATIENCE)
        consumer.assign([place])
        position = 0
        while position < end_offset:
            message = consumer.poll(PATIENCE)
            if message is None or message.error():
                raise SystemExit(f"{topic} can't be read: {message and message.error()}")
            found[written(message)] += 1
            position = message.offset() + 1
    consumer.close()
    lost = sum(record not in found for record in acknowledged)
    return lost, sum(times > 1 for times in found.values())
