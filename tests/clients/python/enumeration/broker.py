"""Creates topics on a single broker and reads what it has stored, without the proxy."""

import asyncio
import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import closing
from typing import Any

from kafka.protocol import admin, consumer, metadata, producer

from .cases import ATTEMPTS_PER_SCRIPT, PARTITIONS
from .wire import Topic, committed_records, exchange

POLL_SECONDS = 0.05


class Broker:
    input_topic: Topic
    advertised_host: str

    def __init__(self, address: str) -> None:
        host, port = address.rsplit(":", 1)
        self.host, self.port = host, int(port)

    async def prepare(self) -> None:
        """Creates the topic whose offsets the scripts commit, and waits for both coordinators."""
        name = await self.create_topic(ATTEMPTS_PER_SCRIPT + 1)
        cluster = await self._call(metadata.MetadataRequest[12], topics=[{"name": name}])
        [node] = cluster.brokers
        assert node.port == self.port, "the broker must advertise the port that it listens on"
        self.advertised_host = node.host
        self.input_topic = Topic(name, cluster.topics[0].topic_id.bytes)
        for key_type in (0, 1):
            await self._poll(metadata.FindCoordinatorRequest[2], is_ok, key=name, key_type=key_type)
        fields = {"transactional_id": name, "transaction_timeout_ms": 60_000}
        await self._poll(producer.InitProducerIdRequest[1], is_ok, **fields)
        await self.stable_offsets(name)

    async def create_topic(self, partitions: int = PARTITIONS) -> str:
        name = f"enumeration-{uuid.uuid4().hex[:12]}"
        topic = {"name": name, "num_partitions": partitions, "replication_factor": 1}
        created = await self._call(admin.CreateTopicsRequest[4], topics=[topic], timeout_ms=60_000)
        assert is_ok(created.topics[0]), created
        await self.end_offsets(name)
        return name

    async def end_offsets(self, topic: str) -> list[int]:
        """Waits until the partitions have no open transaction."""
        return [(await self._fetch(topic, it, 0, 1)).high_watermark for it in range(PARTITIONS)]

    async def read_committed(
        self, topic: str, partition: int, start: int
    ) -> AsyncIterator[tuple[int, str]]:
        """Waits until the partition has no open transaction, and yields offsets and values."""
        while (fetched := await self._fetch(topic, partition, start)).high_watermark > start:
            records, start = committed_records(fetched, start)
            for offset, value in records:
                yield offset, value.decode()

    async def stable_offsets(self, group: str) -> dict[int, int]:
        """Waits until the group has no pending offsets, and returns the committed ones."""
        partitions = list(range(ATTEMPTS_PER_SCRIPT + 1))
        response = await self._poll(
            consumer.OffsetFetchRequest[7],
            lambda it: is_ok(it) and all(map(is_ok, it.topics[0].partitions)),
            group_id=group,
            topics=[{"name": self.input_topic.name, "partition_indexes": partitions}],
            require_stable=True,
        )
        committed = [it for it in response.topics[0].partitions if it.committed_offset >= 0]
        return {it.partition_index: it.committed_offset for it in committed}

    async def wait_until_producers_expire(self, topic: str) -> None:
        await self._poll(
            admin.DescribeProducersRequest[0],
            lambda it: all(is_ok(p) and not p.active_producers for p in it.topics[0].partitions),
            topics=[{"name": topic, "partition_indexes": list(range(PARTITIONS))}],
        )

    async def _fetch(self, topic: str, partition: int, start: int, max_bytes: int = 1 << 20) -> Any:
        def is_stable(response: Any) -> bool:
            [result] = response.responses[0].partitions
            return is_ok(result) and result.last_stable_offset == result.high_watermark

        wanted = {"partition": partition, "fetch_offset": start, "partition_max_bytes": max_bytes}
        topics = [{"topic": topic, "partitions": [wanted]}]
        response = await self._poll(
            consumer.FetchRequest[6], is_stable, isolation_level=1, topics=topics
        )
        return response.responses[0].partitions[0]

    async def _poll(self, request_type: Any, is_done: Callable[[Any], bool], **fields: Any) -> Any:
        while not is_done(response := await self._call(request_type, **fields)):
            await asyncio.sleep(POLL_SECONDS)
        return response

    async def _call(self, request_type: Any, **fields: Any) -> Any:
        stream = await asyncio.open_connection(self.host, self.port)
        with closing(stream[1]):
            return await exchange(stream, request_type, fields)


def is_ok(result: Any) -> bool:
    return result.error_code == 0
