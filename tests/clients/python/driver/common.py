"""What the Python libraries' drivers share: records, settings, and a consumer's thread."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

Reply = Callable[[str], None]
Config = dict[str, Any]

POLL_SECONDS = 0.2
DAY_MS = 86_400_000


class InvalidSettings(Exception):
    """The library refuses a combination of settings."""


@contextmanager
def checking_settings(*errors: type[Exception]) -> Iterator[None]:
    try:
        yield
    except errors as error:
        raise InvalidSettings from error


@dataclass(frozen=True)
class Record:
    """The arguments of the command `send`."""

    topic: str
    partition: int
    name: str
    key: bytes | None
    value: bytes
    timestamp_ms: int

    @staticmethod
    def of(topic: str, partition: str, name: str, size: str = "0", flaw: str = "") -> "Record":
        key = None if flaw == "keyless" else name.encode()
        timestamp_ms = time.time_ns() // 1_000_000 + (DAY_MS if flaw == "future" else 0)
        return Record(
            topic, int(partition), name, key, name.encode().ljust(int(size)), timestamp_ms
        )


def consumed(topic: str, partition: int, offset: int, value: bytes) -> str:
    return f"record {topic} {partition} {offset} {value[:32].decode().rstrip()}"


def typed(config: Config, assignors: dict[str, type]) -> Config:
    """Converts the values for kafka-python and aiokafka, which take no text for other types."""

    def convert(key: str, text: str) -> object:
        if key == "partition_assignment_strategy":
            return [assignors[text]]
        if key == "api_version":
            return tuple(map(int, text.split(".")))
        if text in ("true", "false"):
            return text == "true"
        return int(text) if text.lstrip("-").isdigit() else text

    return {key: convert(key, text) for key, text in config.items()}


class PollThread:
    """Polls a consumer that isn't thread-safe, and runs other calls between the polls."""

    def __init__(self, poll: Callable[[], None], reply: Reply) -> None:
        self._poll, self._reply = poll, reply
        self._executor = ThreadPoolExecutor(1)
        self._is_open = True

    def start(self) -> None:
        self._executor.submit(self._poll_again)

    def call(self, function: Callable[[], object]) -> None:
        self._executor.submit(function).result()

    def end_with(self, close: Callable[[], object]) -> None:
        if self._is_open:
            self._is_open = False
            self.call(close)

    def _poll_again(self) -> None:
        if not self._is_open:
            return
        try:
            self._poll()
        except Exception as error:  # noqa: BLE001 (the libraries also raise built-in errors)
            self._reply(f"problem {type(error).__name__} {error}")
            time.sleep(POLL_SECONDS)  # an application's backoff
        self.start()
