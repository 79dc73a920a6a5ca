"""Causes the events of scenarios and reads the logs, with plain requests that nothing counts.

Each method retries until it has succeeded, so its caller sets the limit.
"""

import asyncio
import ssl
from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any

from kafka.protocol import admin, consumer, metadata, producer
from kafka.record.default_records import DefaultRecordBatchBuilder

from enumeration.wire import Stream, committed_records, exchange, outcomes

from .cluster import Cluster, Node

POLL_SECONDS = 0.1
# Twice the time in which Tidelog notices a changed keystore.
RELOAD_SECONDS = 2
RETIRED_TOPICS_MAX = 30
TOPICS = {
    "plain": {},
    # It must have keys, but keeps every record for the length of a run.
    "compacted": {"cleanup.policy": "compact", "min.compaction.lag.ms": "3600000"},
    "recompressed": {"compression.type": "lz4"},
    "append-time": {"message.timestamp.type": "LogAppendTime"},
    "small-segments": {"segment.bytes": "1048576"},
}
# Kafka's codes for ACLs and configs.
TOPIC, GROUP, BROKER, TRANSACTIONAL_ID = 2, 3, 4, 5
ALL, READ, WRITE = 2, 3, 4
DENY, ALLOW, PREFIXED = 2, 3, 4


class Administrator:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._idle: dict[int, list[Stream]] = defaultdict(list)
        self._retired: deque[str] = deque()
        self._renewing, self._certificate = asyncio.Lock(), "first"

    async def prepare(self) -> None:
        """Gives the users their rights, and waits for both coordinators."""
        await self.wait_until_healthy()
        for resource in (TOPIC, GROUP, TRANSACTIONAL_ID):
            await self.set_acl(acl("User:*", resource, "twin", ALL, ALLOW), True)
        await self.set_acl(acl("User:app", TOPIC, "extra", ALL, ALLOW), True)
        for key_type in (0, 1):
            await self._succeed(metadata.FindCoordinatorRequest[2], key="any", key_type=key_type)
        await self.wait_until_healthy()

    async def wait_until_healthy(self) -> None:
        def is_healthy(response: Any) -> bool:
            partitions = [it for topic in response.topics for it in topic.partitions]
            is_in_sync = all(len(it.isr_nodes) == len(it.replica_nodes) for it in partitions)
            return is_in_sync and len(response.brokers) == len(self.cluster.nodes)

        await self._everywhere(metadata.MetadataRequest[9], is_healthy, topics=None)

    def close(self) -> None:
        for streams in self._idle.values():
            for _, writer in streams:
                writer.close()

    async def create_topic(self, name: str, partitions: int, kind: str) -> None:
        topic = {
            "name": name,
            "num_partitions": -1,
            "replication_factor": -1,
            "assignments": [
                {"partition_index": it, "broker_ids": self._replicas(it)}
                for it in range(partitions)
            ],
            "configs": [{"name": key, "value": value} for key, value in TOPICS[kind].items()],
        }
        await self._succeed(admin.CreateTopicsRequest[4], "TOPIC_ALREADY_EXISTS", topics=[topic])
        await self._wait_for_partitions(name, partitions)

    async def delete_topic(self, name: str) -> None:
        gone = "UNKNOWN_TOPIC_OR_PARTITION"
        await self._succeed(admin.DeleteTopicsRequest[3], gone, topic_names=[name])
        await self._wait_for_partitions(name, 0)

    async def retire_topic(self, name: str) -> None:
        """Deletes a topic later. aiokafka would loop if its topic went while it is closing."""
        self._retired.append(name)
        if len(self._retired) > RETIRED_TOPICS_MAX:
            await self.delete_topic(self._retired.popleft())

    async def add_partition(self, name: str, index: int) -> None:
        assignments = [{"broker_ids": self._replicas(index)}]
        topics = [{"name": name, "count": index + 1, "assignments": assignments}]
        await self._succeed(admin.CreatePartitionsRequest[1], "INVALID_PARTITIONS", topics=topics)
        await self._wait_for_partitions(name, index + 1)

    async def elect_next_leaders(self, name: str, partitions: int, turn: int) -> None:
        indexes = list(range(partitions))
        orders = [{"partition_index": it, "replicas": self._replicas(it + turn)} for it in indexes]
        topics = [{"name": name, "partitions": orders}]
        await self._succeed(admin.AlterPartitionReassignmentsRequest[0], topics=topics)
        # A preferred leader may be down or out of sync.
        harmless = "ELECTION_NOT_NEEDED PREFERRED_LEADER_NOT_AVAILABLE"
        fields = {"election_type": 0, "topic_partitions": [{"topic": name, "partitions": indexes}]}
        await self._succeed(admin.ElectLeadersRequest[1], harmless, **fields)

    async def write(self, topic: str, partition: int, batch: bytes) -> int:
        """Returns the offset of the batch."""
        data = [{"name": topic, "partition_data": [{"index": partition, "records": batch}]}]
        fields = {"transactional_id": None, "acks": -1, "timeout_ms": 10_000, "topic_data": data}
        response = await self._at_leader(topic, partition, producer.ProduceRequest[7], **fields)
        return int(response.responses[0].partition_responses[0].base_offset)

    async def read(
        self, topic: str, partition: int, start: int
    ) -> tuple[list[tuple[int, bytes]], int]:
        """Returns the next committed records, and the offset after them."""
        wanted = {"partition": partition, "fetch_offset": start, "partition_max_bytes": 4 << 20}
        fields = {"isolation_level": 1, "topics": [{"topic": topic, "partitions": [wanted]}]}
        response = await self._at_leader(topic, partition, consumer.FetchRequest[6], **fields)
        return committed_records(response.responses[0].partitions[0], start)

    async def end_offset(self, topic: str, partition: int) -> int:
        topics = [{"name": topic, "partitions": [{"partition_index": partition, "timestamp": -1}]}]
        request_type = consumer.ListOffsetsRequest[5]
        response = await self._at_leader(
            topic, partition, request_type, replica_id=-1, topics=topics
        )
        return int(response.topics[0].partitions[0].offset)

    async def trim(self, topic: str, partition: int, offset: int) -> None:
        topics = [{"name": topic, "partitions": [{"partition_index": partition, "offset": offset}]}]
        fields = {"topics": topics, "timeout_ms": 10_000}
        await self._at_leader(topic, partition, admin.DeleteRecordsRequest[1], **fields)

    async def committed_offsets(self, group: str) -> dict[tuple[str, int], int]:
        async def find_coordinator() -> int:
            return int((await self._succeed(metadata.FindCoordinatorRequest[2], key=group)).node_id)

        request_type = consumer.OffsetFetchRequest[5]
        response = await self._at(find_coordinator, request_type, group_id=group, topics=None)
        return {
            (topic.name, it.partition_index): it.committed_offset
            for topic in response.topics
            for it in topic.partitions
        }

    async def set_acl(self, entry: dict[str, Any], is_wanted: bool) -> None:
        renamed = {"resource_pattern_type": "pattern_type"}
        exact = ("operation", "permission_type")
        matching = {
            key if key in exact else f"{renamed.get(key, key)}_filter": value
            for key, value in entry.items()
        }
        if is_wanted:
            await self._succeed(admin.CreateAclsRequest[1], creations=[entry])
        else:
            await self._succeed(admin.DeleteAclsRequest[1], filters=[matching])
        await self._everywhere(
            admin.DescribeAclsRequest[1], lambda it: bool(it.resources) == is_wanted, **matching
        )

    async def set_quota(self, client_ids: list[str], key: str, value: float) -> None:
        operations = [{"key": key, "value": value, "remove": False}]
        entities = [[{"entity_type": "client-id", "entity_name": it}] for it in client_ids]
        entries = [{"entity": it, "ops": operations} for it in entities]
        await self._succeed(admin.AlterClientQuotasRequest[0], entries=entries)

    async def renew_certificate(self, is_misnamed: bool) -> None:
        """A renewal that lacks the node's host must change nothing for clients."""
        [node] = self.cluster.nodes
        async with self._renewing:
            if not is_misnamed:
                self._certificate = "first" if self._certificate == "second" else "second"
            name = "misnamed" if is_misnamed else self._certificate
            certificate = self.cluster.certificates.install(name, self.cluster.keystore)
            if self.cluster.is_kafka:  # it reloads a keystore only on request
                key, value = "listener.name.tls.ssl.keystore.location", str(self.cluster.keystore)
                configs = [{"name": key, "config_operation": 0, "value": value}]
                resources = [{"resource_type": BROKER, "resource_name": "1", "configs": configs}]
                request_type = admin.IncrementalAlterConfigsRequest[0]
                await self._succeed(request_type, "INVALID_REQUEST", resources=resources)
            if is_misnamed:
                await asyncio.sleep(RELOAD_SECONDS)  # a client can't see that a file was refused
            while not is_misnamed and await served_certificate(node) != certificate:
                await asyncio.sleep(POLL_SECONDS)

    def _replicas(self, rotation: int) -> list[int]:
        size = len(self.cluster.nodes)
        return [(rotation + it) % size + 1 for it in range(size)]

    async def _wait_for_partitions(self, name: str, count: int) -> None:
        def has_them(response: Any) -> bool:
            return sum(it.leader_id > 0 for it in response.topics[0].partitions) == count

        await self._everywhere(metadata.MetadataRequest[9], has_them, topics=[{"name": name}])
        for partition in range(count):
            await self.end_offset(name, partition)

    async def _everywhere(self, kind: Any, is_done: Callable[[Any], bool], **fields: Any) -> None:
        for node in self.cluster.nodes:
            while node in self.cluster.live_nodes():
                response = await self._try(node.number, kind, fields)
                if response is not None and is_done(response):
                    break
                await asyncio.sleep(POLL_SECONDS)

    async def _at_leader(self, topic: str, partition: int, kind: Any, **fields: Any) -> Any:
        async def find_leader() -> int:
            if len(self.cluster.nodes) == 1:
                return 1
            node = self.cluster.live_nodes()[0].number
            found = await self._try(
                node, metadata.MetadataRequest[9], {"topics": [{"name": topic}]}
            )
            partitions = found.topics[0].partitions if found else []
            return next((it.leader_id for it in partitions if it.partition_index == partition), -1)

        return await self._at(find_leader, kind, **fields)

    async def _succeed(self, kind: Any, harmless: str = "", **fields: Any) -> Any:
        async def find_live_node() -> int:
            return self.cluster.live_nodes()[0].number

        if "timeout_ms" in kind.fields:
            fields["timeout_ms"] = 10_000
        return await self._at(find_live_node, kind, harmless, **fields)

    async def _at(self, find_node: Any, kind: Any, harmless: str = "", **fields: Any) -> Any:
        errors = {"no response"}
        try:
            while True:
                if (response := await self._try(await find_node(), kind, fields)) is not None:
                    errors = {it for it in outcomes(response) if not it.startswith("offset")}
                    if errors <= set(harmless.split()):
                        return response
                await asyncio.sleep(POLL_SECONDS)
        except asyncio.CancelledError as cancelled:
            cancelled.add_note(f"{kind.name} last got {', '.join(errors)}")
            raise

    async def _try(self, number: int, kind: Any, fields: dict[str, Any]) -> Any:
        """Returns None if the node doesn't respond."""
        if number < 1:
            return None
        idle, port = self._idle[number], self.cluster.nodes[number - 1].ports["plain"]
        with suppress(OSError, EOFError):
            stream = idle.pop() if idle else await asyncio.open_connection("127.0.0.1", port)
            try:
                response = await exchange(stream, kind, fields)
            except BaseException:
                stream[1].close()
                raise
            idle.append(stream)
            return response
        return None


def acl(principal: str, resource: int, prefix: str, operation: int, kind: int) -> dict[str, Any]:
    return {
        "resource_type": resource,
        "resource_name": prefix,
        "resource_pattern_type": PREFIXED,
        "principal": principal,
        "host": "*",
        "operation": operation,
        "permission_type": kind,
    }


def batch_of(count: int, size: int) -> bytes:
    """Returns the records of another application."""
    builder = DefaultRecordBatchBuilder(2, 0, False, -1, -1, -1, 1 << 30)
    for offset in range(count):
        builder.append(offset, None, b"other", b"other".ljust(size), [])
    return bytes(builder.build())


async def served_certificate(node: Node) -> bytes:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    _, writer = await asyncio.open_connection("127.0.0.1", node.ports["tls"], ssl=context)
    with closing(writer):
        return bytes(writer.get_extra_info("ssl_object").getpeercert(binary_form=True))
