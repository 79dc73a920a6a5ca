"""Starts a library's driver, and controls its producers.

A driver prints a port of 127.0.0.1, and runs one client for each connection to it. The commands
are lines. The first one opens the client, with settings in the library's own names, whose values
are percent-encoded:

    producer ADDRESSES NAME plain|idempotent|transactional [KEY=VALUE..]
    consumer ADDRESSES NAME GROUP [KEY=VALUE..]
    admin ADDRESSES NAME - [KEY=VALUE..]
    settings                                    reports `settings NAME..`, the library's own list

A producer reports `acknowledged NAME OFFSET` or `failed NAME ERROR` at any time. It takes:

    send TOPIC PARTITION NAME [SIZE [FLAW]]     doesn't wait; a flaw is `keyless` or `future`
    offsets GROUP TOPIC N                       offset N, partitions 0 and N
    begin, commit, abort, flush, purge

A consumer polls once it has topics, and reports `record TOPIC PARTITION OFFSET NAME` or
`problem KIND TEXT`. It takes:

    subscribe TOPIC, match PATTERN, assign TOPIC PARTITIONS
    seek offset|time NUMBER, pause, resume, commit

An admin client takes `create TOPIC`, `describe TOPIC GROUP` and `delete TOPIC`. Every client takes
`close`. A disconnect ends the client without waiting for the broker.

The reply is `ok`, or an error after `invalid` (settings), `retriable`, `abortable`, `error` or
`fatal`. The tables in twin/libraries say which commands a library has. kafkajs only produces.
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
# The names of a request's timeout and of the backoff, and the unit that their values need.
TIMEOUT_SETTINGS = {
    "java": ("request.timeout.ms", "retry.backoff.ms", ""),
    "librdkafka": ("request.timeout.ms socket.timeout.ms", "retry.backoff.ms", ""),
    "franz-go": ("RequestTimeoutOverhead ProduceRequestTimeout", "RetryBackoffFn", "ms"),
    "sarama": ("Net.ReadTimeout", "Producer.Retry.Backoff", "ms"),
    "kafka-python": ("request_timeout_ms", "retry_backoff_ms", ""),
    "aiokafka": ("request_timeout_ms", "retry_backoff_ms", ""),
    "kafkajs": ("requestTimeout", "initialRetryTime", ""),
}
OTHER_SETTINGS = {
    "java": "enable.metrics.push=false",
    # Otherwise, sending offsets can hang after a lost connection: see docs/clients.md.
    "librdkafka": "metadata.recovery.strategy=none",
    "franz-go": "DisableClientMetrics=true",
    # The delay lets partitions share a request.
    "sarama": "Version=4.0.0 Metadata.Full=false Producer.Flush.Frequency=100ms",
}


def producer_settings(library: str, timeout_ms: int, backoff_ms: int) -> str:
    """0 keeps a default."""
    library = library.removesuffix("-3").removesuffix("-4")
    timeout_keys, backoff_key, unit = TIMEOUT_SETTINGS[library]
    values = dict.fromkeys(timeout_keys.split(), timeout_ms) | {backoff_key: backoff_ms}
    settings = [f"{key}={value}{unit}" for key, value in values.items() if value]
    return " ".join([*settings, *OTHER_SETTINGS.get(library, "").split()])


@asynccontextmanager
async def start_driver(
    library: str, tools: Path, shows_log: bool, niceness: int = 0
) -> AsyncIterator[int]:
    process = await asyncio.create_subprocess_exec(
        *("nice", f"-{niceness}"),
        *driver_command(library, tools),
        cwd=CLIENTS / "python",
        process_group=0,  # Ctrl-C is for the caller, which ends the driver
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
        case "franz-go" | "sarama" | "kafka-go":
            return [tools / "go/driver", library]
        case "kafkajs":
            return ["node", CLIENTS / "node/driver.js"]
    return [sys.executable, "-B", "-m", "driver", library]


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
