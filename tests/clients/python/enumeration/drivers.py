"""Starts a library's driver, and controls its producers.

A driver prints a port of 127.0.0.1, and runs one producer for each connection to it. The commands
are lines:

    open ADDRESS NAME idempotent|transactional TIMEOUT_MS BACKOFF_MS    0 keeps a default
    send TOPIC PARTITION VALUE                                          doesn't wait for the broker
    offsets GROUP TOPIC N                                               offset N, partitions 0 and N
    begin, commit, abort

The reply is `ok`, or an error after `retriable`, `abortable` or `fatal`. At any time, the driver
reports `acknowledged VALUE OFFSET` or `failed VALUE ERROR`.
"""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from .cases import ATTEMPTS
from .timeline import Timeline

# The libraries that can have several batches of a partition in flight.
PIPELINING = ("java-3", "java-4", "librdkafka", "franz-go")
LIBRARIES = (*PIPELINING, "sarama", "kafka-python", "aiokafka", "kafkajs")
CLIENTS = Path(__file__).parents[2]


@asynccontextmanager
async def start_driver(library: str, tools: Path, shows_log: bool) -> AsyncIterator[int]:
    process = await asyncio.create_subprocess_exec(
        *driver_command(library, tools),
        env=os.environ
        | {"NODE_PATH": str(tools / "node/node_modules"), "KAFKAJS_NO_PARTITIONER_WARNING": "1"},
        stdout=asyncio.subprocess.PIPE,
        stderr=None if shows_log else asyncio.subprocess.DEVNULL,
    )
    assert process.stdout
    port = await process.stdout.readline()
    assert port, f"the driver of {library} doesn't start; --verbose shows its log"
    try:
        yield int(port)
    finally:
        assert process.returncode is None, f"the driver of {library} ended; see --verbose"
        process.kill()
        await process.wait()


def driver_command(library: str, tools: Path) -> list[str | Path]:
    match library:
        case "java-3" | "java-4":
            build = tools / library.removesuffix("-4")
            flags = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Dlog4j2.level=OFF"]
            return ["java", *flags, "-cp", f"{build}/classes:{build}/lib/*", "clients.Driver"]
        case "franz-go" | "sarama":
            return [tools / "go/driver", library]
        case "kafkajs":
            return ["node", CLIENTS / "node/driver.js"]
    return [sys.executable, CLIENTS / "python/producer_driver.py", library]


class ClientError(Exception):
    def __init__(self, is_fatal: bool) -> None:
        self.is_fatal = is_fatal


class Producer:
    def __init__(
        self,
        stream: tuple[asyncio.StreamReader, asyncio.StreamWriter],
        timeline: Timeline,
        reports: dict[str, int | None],
    ) -> None:
        """Adds each reported record to `reports`, with its offset, or `None` if it failed."""
        self._reader, self._writer = stream
        self._timeline, self._reports = timeline, reports
        self._reply = ""
        self._listener = asyncio.create_task(self._listen())

    async def call(self, command: str) -> None:
        for _ in range(ATTEMPTS):
            self._timeline.note(f"application: {command}")
            self._reply = ""
            self._writer.write(f"{command}\n".encode())
            await self._timeline.until(lambda: self._reply)
            if self._reply != "retriable":
                break
        if self._reply != "ok":
            raise ClientError(is_fatal=self._reply != "abortable")

    def close(self) -> None:
        self._listener.cancel()
        self._writer.close()

    async def _listen(self) -> None:
        async for line in self._reader:
            match line.decode().split():
                case ["acknowledged", value, offset]:
                    self._reports[value] = int(offset)
                case ["failed", value, *_]:
                    self._reports[value] = None
                case [reply, *_]:
                    self._reply = reply
            self._timeline.note(f"client: {line.decode().strip()}")
