"""The action of a soak in which a producer with acks=1 writes, while leaders change and fail."""

import threading
from typing import Self

from confluent_kafka import KafkaError, Message, Producer

from harness.checks import Failed
from harness.clients import scan
from harness.run import Run
from soak.actions import Operator
from soak.operated_cluster import OperatedCluster

BURST_RECORDS = 500
BURST_PAUSE_SECONDS = 0.2
VALUE = b"." * 1000
# Any default of the cluster may delete records.
TOPIC_SETTINGS = ["cleanup.policy=delete", "retention.ms=-1", "retention.bytes=-1",
                  "segment.bytes=1048576"]


class LeaderAcksProducer:
    """Writes bursts with acks=1 and without idempotence, for as long as its `with` block runs."""

    def __init__(self, cluster: OperatedCluster, topic: str, run: Run) -> None:
        self.cluster, self.topic, self.run = cluster, topic, run
        # The offset and the key of each acknowledged record.
        self.acknowledged: list[tuple[int, str]] = []
        self.bursts = 0
        self.is_stopping = threading.Event()

    def __enter__(self) -> Self:
        self.thread, = self.run.spawn([self.work])
        return self

    def __exit__(self, *_: object) -> None:
        self.is_stopping.set()
        self.thread.join()

    def work(self) -> None:
        producer = Producer({"bootstrap.servers": self.cluster.bootstrap, "acks": 1,
                             "message.timeout.ms": 30_000, "log_level": 0})
        while not self.is_stopping.wait(BURST_PAUSE_SECONDS):
            for number in range(BURST_RECORDS):
                producer.produce(self.topic, VALUE, f"{self.bursts}.{number}", partition=0,
                                 on_delivery=self.on_delivery)
            producer.flush()
            self.bursts += 1

    def on_delivery(self, error: KafkaError | None, message: Message) -> None:
        offset, key = message.offset(), message.key()
        if error is None and offset is not None and key is not None:
            self.acknowledged.append((offset, key.decode()))

    def wait_for_bursts(self, count: int) -> None:
        wanted = self.bursts + count
        self.run.expect(f"{self.topic} takes writes with acks=1", lambda: self.bursts >= wanted)

    def check(self) -> None:
        end = max(self.acknowledged)[0] + 1
        records = scan(self.cluster.bootstrap, self.topic, {0: end})
        stored = {(record.offset, record.key) for record in records}
        if lost := sorted(set(self.acknowledged) - stored):
            raise Failed(f"{self.topic} lacks {len(lost)} records that were acknowledged with "
                         f"acks=1, from offset {lost[0][0]} on")
        self.run.count("records_acknowledged_with_acks_1", len(self.acknowledged))


def change_leaders_beside_acks_1(operator: Operator) -> None:
    """Elects, restarts, kills and moves the leader. As with acks=all, no record may be lost."""
    cluster = operator.deployment.clusters[-1]  # no mirror copies its topics
    topic = create_own_topic(operator, cluster, "clicks")
    first, second, third = operator.draw.sample(cluster.brokers, 3)
    move = ["topic", "move", topic, "--partition=0", "--yes"]
    with LeaderAcksProducer(cluster, topic, operator.run) as producer:
        producer.wait_for_bursts(1)
        cluster.command(*move, f"--to={first.number},{second.number},{third.number}")
        cluster.command(*move, f"--leader={second.number}")
        producer.wait_for_bursts(2)
        operator.restart(cluster, second)
        cluster.command(*move, f"--to={third.number},{first.number},{second.number}")
        cluster.command(*move, f"--leader={third.number}")
        producer.wait_for_bursts(1)
        third.check_process()
        third.kill()
        cluster.start(third)
        third.wait_until_ready()
        producer.wait_for_bursts(1)
        cluster.command(*move, f"--to={third.number},{first.number}")
        producer.wait_for_bursts(2)
    producer.check()
    cluster.command("topic", "delete", topic, "--yes", unless="no topic")


def create_own_topic(operator: Operator, cluster: OperatedCluster, name: str) -> str:
    """Creates a topic with one partition, which the ledger doesn't know."""
    topic = f"{name}-{next(operator.deployment.numbers)}"
    cluster.command("topic", "create", topic, "--partitions=1",
                    *(f"--config={setting}" for setting in TOPIC_SETTINGS), unless="already exists")
    return topic
