"""Commits, aborts and is fenced with aiokafka. transactions.rs has the expected output."""

import asyncio
import sys

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.errors import KafkaError

BOOTSTRAP = sys.argv[1]
PARTITION = TopicPartition("outcomes", 0)


def new_producer() -> AIOKafkaProducer:
    return AIOKafkaProducer(bootstrap_servers=BOOTSTRAP, transactional_id="outcomes")


async def begin(producer: AIOKafkaProducer, value: bytes, offset: int | None = None) -> None:
    await producer.begin_transaction()
    await producer.send_and_wait(PARTITION.topic, value)
    if offset:
        await producer.send_offsets_to_transaction({PARTITION: offset}, "outcomes")


async def main() -> None:
    async with new_producer() as first:
        await begin(first, b"committed", 1)
        await first.commit_transaction()
        await begin(first, b"aborted", 2)
        await first.abort_transaction()
        await begin(first, b"fenced", 3)
        async with new_producer() as second:
            try:
                await first.commit_transaction()
            except KafkaError as error:
                print("fenced:", type(error).__name__)
            await begin(second, b"successor")
            await second.commit_transaction()

    async with AIOKafkaConsumer(
        PARTITION.topic,
        bootstrap_servers=BOOTSTRAP,
        isolation_level="read_committed",
        auto_offset_reset="earliest",
    ) as consumer:
        for _ in range(2):
            print("read:", (await consumer.getone()).value.decode())


asyncio.run(main())
