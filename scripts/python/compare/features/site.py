"""One broker with the data of one size. The first row that needs a part of the data creates it."""

import argparse
import struct
import time
from collections.abc import Callable
from functools import cached_property
from itertools import count, cycle
from typing import Any, NamedTuple, TypeVar

from compare.brokers import READY_SECONDS_MAX, string
from compare.features.shapes import Shapes
from compare.features.wire import Client, Message, WrongResult, expect, values_at

Result = TypeVar("Result")
# Partition counts by topic.
Topics = dict[str, int]

LATEST, EARLIEST, MAX_TIMESTAMP = -1, -2, -3
TIMEOUT_MS = 50_000
# No member or transaction expires during a run, although none sends heartbeats.
SESSION_MS, TRANSACTION_MS = 1_800_000, 900_000
# Each group has read so many records of each of its partitions.
COMMITTED = 4
# So many of the largest records fit into a batch of 1 MB.
FULL_BATCH_RECORDS = 3500
LONG_PARTITIONS = 4
TOPIC_RESOURCE, LITERAL, READ, ALLOW, SCRAM_SHA_256 = 2, 3, 3, 3, 1


class Addresses(NamedTuple):
    kafka_api: str
    # Only Tidelog has these.
    admin: str = ""
    registry: str = ""


class Site:
    def __init__(self, arguments: argparse.Namespace, addresses: Addresses, shapes: Shapes) -> None:
        self.arguments, self.addresses, self.shapes = arguments, addresses, shapes
        self.size, self.is_kafka = shapes.size, not addresses.admin
        self.client = Client(addresses.kafka_api, arguments.kafka)
        self.serial_numbers = count()

    def new_name(self, kind: str) -> str:
        return self.shapes.name(f"{kind}-{next(self.serial_numbers)}")

    @cached_property
    def topics(self) -> Topics:
        """Three times the size in partitions. The times of a topic's partitions are interleaved."""
        shapes = self.shapes
        self.create_topics(shapes.topics)
        producer = eventually(lambda: self.client.call("InitProducerId", TransactionalId=None))
        for topic, partitions in shapes.topics.items():
            records = shapes.records_in(topic)
            self.produce(topic, [shapes.batch(records, index, partitions, producer["ProducerId"])
                                 for index in range(partitions)])
        return shapes.topics

    @cached_property
    def wide_topic(self) -> str:
        """The one of `topics` that has as many partitions as the size."""
        return next(iter(self.topics))

    @cached_property
    def long_topics(self) -> Topics:
        """Long partitions to which no row writes."""
        return self.new_long_topics()

    def new_long_topics(self) -> Topics:
        """1,000 records for each unit of the size, as a bulk load writes them: in the largest
        batches, whose records share a timestamp. That is the first one plus the batch's offset."""
        topic = self.new_topic("long", LONG_PARTITIONS)
        batch = self.shapes.batch(FULL_BATCH_RECORDS)
        for offset in range(0, 1000 * self.size // LONG_PARTITIONS, FULL_BATCH_RECORDS):
            self.produce(topic, [self.shapes.shifted(batch, offset)] * LONG_PARTITIONS)
        return {topic: LONG_PARTITIONS}

    @cached_property
    def scratch_topics(self) -> Topics:
        """Partitions whose records no row counts."""
        partitions = 3 * self.size // 10
        return {self.new_topic("scratch", partitions): partitions}

    @cached_property
    def groups(self) -> dict[str, str]:
        """Classic groups with their topics. Each has one member, and is behind."""
        self.await_coordinator()
        small_topics = [topic for topic in self.topics if topic != self.wide_topic]
        groups = dict(zip(self.shapes.names("group", self.size), cycle(small_topics)))
        for group, topic in groups.items():
            self.commit(group, {topic: self.topics[topic]})
            self.join_classic_group(group, topic)
        return groups

    @cached_property
    def wide_group(self) -> str:
        """A group without members that has an offset in every partition of `topics`."""
        self.await_coordinator()
        group = self.shapes.name("wide-group")
        self.commit(group, self.topics)
        return group

    def modern_groups(self, kind: str, number: int) -> list[str]:
        """New groups of the kind Consumer or Share, with one member each."""
        self.await_coordinator()
        groups = [self.new_name(kind) for _ in range(number)]
        for group, topic in zip(groups, cycle([*self.topics][1:])):
            self.client.call(f"{kind}GroupHeartbeat", **joining(kind, group, "member", topic))
        return groups

    @cached_property
    def transactions(self) -> list[str]:
        """The ids of open transactions, each with one partition."""
        ids, (topic, partitions) = self.shapes.names("txn", self.size), *self.scratch_topics.items()
        for number, each in enumerate(ids):
            producer = self.init_transactions(each)
            self.client.call(
                "AddPartitionsToTxn", V3AndBelowTransactionalId=each,
                V3AndBelowProducerId=producer["ProducerId"],
                V3AndBelowProducerEpoch=producer["ProducerEpoch"],
                V3AndBelowTopics=[{"Name": topic, "Partitions": [number % partitions]}])
        return ids

    @cached_property
    def acls(self) -> list[str]:
        """The topic names that have an ACL."""
        names = self.shapes.names("acl", self.size)
        self.client.call("CreateAcls", Creations=acls_for(names, self.shapes.name("reader")))
        return names

    @cached_property
    def quotas(self) -> list[str]:
        """The client ids that have a quota."""
        names = self.shapes.names("client", self.size)
        self.client.call("AlterClientQuotas", Entries=quotas_for(names, 1e6))
        return names

    @cached_property
    def users(self) -> list[str]:
        names = self.shapes.names("user", self.size)
        self.client.call("AlterUserScramCredentials", Upsertions=credentials_for(names, 4096))
        return names

    def new_topic(self, kind: str, partitions: int = 1) -> str:
        topic = self.new_name(kind)
        self.create_topics({topic: partitions})
        return topic

    def create_topics(self, topics: Topics) -> float:
        """Returns the seconds until the response, but only once every partition is served."""
        seconds, _ = self.client.timed_call("CreateTopics", Topics=[
            {"Name": name, "NumPartitions": partitions, "ReplicationFactor": 1}
            for name, partitions in topics.items()])
        self.await_partitions(topics)
        return seconds

    def await_partitions(self, topics: Topics) -> None:
        eventually(lambda: self.end_offsets(topics))

    def delete_topics(self, names: list[str]) -> float:
        """Returns the seconds until the response, but only once Metadata has none of them."""
        seconds, response = self.client.timed_call("DeleteTopics", TopicNames=names,
                                                   TimeoutMs=TIMEOUT_MS)
        expect("deleted topics", len(response["Responses"]), len(names))
        request = self.client.encode("DescribeConfigs", Resources=[
            {"ResourceType": TOPIC_RESOURCE, "ResourceName": names[-1],
             "ConfigurationKeys": ["retention.ms"]}])
        eventually(lambda: expect("a deleted topic has settings",
                                  b"retention.ms" in self.client.round_trip(request)[1], False))
        return seconds

    def end_offsets(self, topics: Topics) -> list[int]:
        response = self.client.call("ListOffsets", **offsets_at(topics, LATEST))
        return values_at(response, "Topics.Partitions.Offset")

    def produce(self, topic: str, batches: list[bytes]) -> None:
        self.client.call("Produce", **producing(topic, batches))

    def commit(self, group: str, topics: Topics) -> None:
        eventually(lambda: self.client.call("OffsetCommit", **committing(group, topics, COMMITTED)))

    def await_coordinator(self) -> None:
        """The first request for a coordinator creates its topic."""
        keys = self.shapes.names("probe", 500)
        eventually(lambda: self.client.call("FindCoordinator", CoordinatorKeys=keys))
        groups = [{"GroupId": key} for key in keys]
        eventually(lambda: self.client.call("OffsetFetch", Groups=groups))

    def join_classic_group(self, group: str, topic: str) -> Message:
        """Returns the fields that identify the new group's only member."""
        names = struct.pack(">hi", 0, 1) + string(topic)
        no_user_data, partitions = struct.pack(">i", -1), self.topics[topic]
        joined = self.client.call(
            "JoinGroup", GroupId=group, SessionTimeoutMs=SESSION_MS, RebalanceTimeoutMs=TIMEOUT_MS,
            ProtocolType="consumer",
            Protocols=[{"Name": "range", "Metadata": names + no_user_data}])
        member = {"GroupId": group, "GenerationId": joined["GenerationId"],
                  "MemberId": joined["MemberId"]}
        assigned = names + struct.pack(f">{partitions + 1}i", partitions, *range(partitions))
        self.client.call("SyncGroup", **member, Assignments=[
            {"MemberId": joined["MemberId"], "Assignment": assigned + no_user_data}])
        return member

    def init_transactions(self, transactional_id: str) -> Message:
        def attempt() -> Message:
            self.client.call("FindCoordinator", KeyType=1, CoordinatorKeys=[transactional_id])
            return self.client.call("InitProducerId", TransactionalId=transactional_id,
                                    TransactionTimeoutMs=TRANSACTION_MS)
        return eventually(attempt)


def eventually(attempt: Callable[[], Result]) -> Result:
    """Repeats an attempt until its result is right: Kafka applies a change after its response."""
    deadline = time.monotonic() + READY_SECONDS_MAX
    while True:
        try:
            return attempt()
        except WrongResult:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.02)


def each_partition(topics: Topics, name: str = "Name", index: str = "PartitionIndex",
                   **fields: Any) -> list[Message]:
    """A request's topics, in which every partition has these fields."""
    return [{name: topic, "Partitions": [{index: each, **fields} for each in range(partitions)]}
            for topic, partitions in topics.items()]


def offsets_at(topics: Topics, timestamp: int) -> Message:
    return {"ReplicaId": -1, "Topics": each_partition(topics, Timestamp=timestamp)}


def committing(group: str, topics: Topics, offset: int) -> Message:
    return {"GroupId": group, "Topics": each_partition(topics, CommittedOffset=offset)}


def producing(topic: str, batches: list[bytes]) -> Message:
    """One batch for each partition."""
    data = [{"Index": index, "Records": batch} for index, batch in enumerate(batches)]
    return {"Acks": -1, "TimeoutMs": TIMEOUT_MS,
            "TopicData": [{"Name": topic, "PartitionData": data}]}


def fetching(topics: Topics, offset: int) -> Message:
    return {"Topics": each_partition(topics, "Topic", "Partition", FetchOffset=offset,
                                     PartitionMaxBytes=1 << 20)}


def joining(kind: str, group: str, member: str, topic: str) -> Message:
    """The first heartbeat of a member of a Consumer or Share group."""
    more = {"RebalanceTimeoutMs": SESSION_MS, "TopicPartitions": []} if kind == "Consumer" else {}
    return {"GroupId": group, "MemberId": member, "SubscribedTopicNames": [topic], **more}


def acls_for(topics: list[str], user: str) -> list[Message]:
    return [{"ResourceType": TOPIC_RESOURCE, "ResourceName": topic, "ResourcePatternType": LITERAL,
             "Principal": f"User:{user}", "Host": "*", "Operation": READ, "PermissionType": ALLOW}
            for topic in topics]


def quotas_for(client_ids: list[str], rate: float) -> list[Message]:
    return [{"Entity": [{"EntityType": "client-id", "EntityName": name}],
             "Ops": [{"Key": "producer_byte_rate", "Value": rate}]} for name in client_ids]


def credentials_for(users: list[str], iterations: int) -> list[Message]:
    return [{"Name": name, "Mechanism": SCRAM_SHA_256, "Iterations": iterations,
             "Salt": name.encode(), "SaltedPassword": bytes(range(32))} for name in users]
