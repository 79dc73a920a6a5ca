"""Kafka's requests and responses as dictionaries, by the specifications in its client's jar.

A request is encoded before its time starts, and its response is decoded after that time ends.
"""

import json
import re
import socket
import struct
import time
import zipfile
from collections.abc import Iterator
from contextlib import ExitStack
from functools import cache
from io import BytesIO
from pathlib import Path
from typing import Any, NamedTuple

from compare.brokers import connect

Message = dict[str, Any]

NUMBERS = {"bool": "?", "int8": "b", "int16": "h", "uint16": "H", "int32": "i", "int64": "q",
           "float64": "d"}
# The versions that are sent: the newest that name topics, and need no earlier request's result.
VERSIONS = {
    "AddPartitionsToTxn": 3, "AlterClientQuotas": 1, "AlterUserScramCredentials": 0,
    "ConsumerGroupDescribe": 0, "ConsumerGroupHeartbeat": 1, "CreateAcls": 3, "CreatePartitions": 3,
    "CreateTopics": 7, "DeleteAcls": 3, "DeleteGroups": 2, "DeleteRecords": 2, "DeleteTopics": 5,
    "DescribeAcls": 3, "DescribeClientQuotas": 1, "DescribeConfigs": 4, "DescribeGroups": 5,
    "DescribeLogDirs": 4, "DescribeProducers": 0, "DescribeTopicPartitions": 0,
    "DescribeTransactions": 0, "DescribeUserScramCredentials": 0, "Fetch": 12, "FindCoordinator": 4,
    "Heartbeat": 4, "IncrementalAlterConfigs": 1, "InitProducerId": 4, "JoinGroup": 3,
    "ListGroups": 5, "ListOffsets": 8, "ListTransactions": 1, "Metadata": 12, "OffsetCommit": 9,
    "OffsetDelete": 0, "OffsetFetch": 9, "OffsetForLeaderEpoch": 4, "Produce": 11,
    "ShareGroupDescribe": 1, "ShareGroupHeartbeat": 1, "SyncGroup": 3,
}


class WrongResult(Exception):
    """An operation has failed, or has returned something other than it must."""


def expect(what: str, found: object, wanted: object) -> None:
    if found != wanted:
        raise WrongResult(f"{what}: expected {str(wanted)[:150]}, found {str(found)[:150]}")


class Field(NamedTuple):
    name: str
    # A primitive type, or the fields of a structure.
    kind: "str | list[Field]"
    is_array: bool
    default: Any


class Layout(NamedTuple):
    api_key: int
    is_flexible: bool
    fields: list[Field]


class Request(NamedTuple):
    api: str
    frame: bytes


class Client:
    """One connection to a broker, which is opened again after a failure."""

    def __init__(self, address: str, jars: Path) -> None:
        self.address, self.jars = address, jars
        self.connection: socket.socket | None = None

    def call(self, api: str, **fields: Any) -> Message:
        return self.timed_call(api, **fields)[1]

    def timed_call(self, api: str, **fields: Any) -> tuple[float, Message]:
        seconds, response = self.round_trip(self.encode(api, **fields))
        return seconds, self.decode(api, response)

    def encode(self, api: str, **fields: Any) -> Request:
        api_key, is_flexible, known = layout(self.jars, api, "Request")
        out = bytearray(struct.pack(">hhih", api_key, VERSIONS[api], 0, 7) + b"compare")
        out += b"\0" * is_flexible
        write_value(out, known, fields, is_flexible)
        return Request(api, struct.pack(">i", len(out)) + out)

    def round_trip(self, request: Request) -> tuple[float, bytearray]:
        connection = self.connection or connect(self.address)
        self.connection = None
        started = time.perf_counter()
        connection.sendall(request.frame)
        response = receive(connection, int.from_bytes(receive(connection, 4)))
        seconds = time.perf_counter() - started
        self.connection = connection
        return seconds, response

    def decode(self, api: str, response: bytearray) -> Message:
        """Raises WrongResult if any part of the response has an error code."""
        _, is_flexible, known = layout(self.jars, api, "Response")
        source = BytesIO(response)
        source.seek(4 + is_flexible)
        try:
            return dict(read_value(source, known, is_flexible))
        except WrongResult as error:
            raise WrongResult(f"{api}: {error}") from None


def concurrent_round_trips(address: str, requests: list[Request],
                           width: int) -> tuple[float, list[bytearray]]:
    """Keeps one request in flight on each of `width` new connections."""
    with ExitStack() as stack:
        connections = [stack.enter_context(connect(address)) for _ in requests[:width]]
        responses: list[bytearray] = []
        started = time.perf_counter()
        for connection, request in zip(connections, requests, strict=False):
            connection.sendall(request.frame)
        for index in range(len(requests)):
            connection = connections[index % width]
            responses.append(receive(connection, int.from_bytes(receive(connection, 4))))
            if index + width < len(requests):
                connection.sendall(requests[index + width].frame)
        return time.perf_counter() - started, responses


def values_at(message: Message, path: str) -> list[Any]:
    """All values at a path such as `Topics.Partitions.Offset`, through any arrays."""
    found: list[Any] = [message]
    for name in path.split("."):
        values = [each[name] for each in found]
        found = [item for value in values
                 for item in (value if isinstance(value, list) else [value])]
    return found


def receive(connection: socket.socket, size: int) -> bytearray:
    data = bytearray(size)
    missing = memoryview(data)
    while missing:
        if not (count := connection.recv_into(missing)):
            raise ConnectionError("the broker has closed the connection")
        missing = missing[count:]
    return data


@cache
def layout(jars: Path, api: str, direction: str) -> Layout:
    with zipfile.ZipFile(next(jars.glob("kafka-clients-*.jar"))) as jar:
        text = jar.read(f"common/message/{api}{direction}.json").decode()
    message = json.loads(re.sub(r"(?m)^\s*//.*", "", text))
    shared = {each["name"]: each["fields"] for each in message.get("commonStructs", [])}
    version = VERSIONS[api]

    def fields_of(specified: list[Message]) -> Iterator[Field]:
        for each in specified:
            if has(each["versions"], version) and not has(each.get("taggedVersions"), version):
                name, is_array = each["type"].removeprefix("[]"), each["type"].startswith("[]")
                inner = each.get("fields") or shared.get(name)
                yield Field(each["name"], [*fields_of(inner)] if inner else name, is_array,
                            default_of(each))

    return Layout(message["apiKey"], has(message["flexibleVersions"], version),
                  [*fields_of(message["fields"])])


def has(versions: str | None, version: int) -> bool:
    if versions in (None, "none"):
        return False
    bounds = re.findall(r"\d+", str(versions))
    return int(bounds[0]) <= version and (str(versions)[-1] == "+" or version <= int(bounds[-1]))


def default_of(field: Message) -> Any:
    kind, text = field["type"], str(field.get("default", "")).lower()
    if text == "null":
        return None
    if kind in NUMBERS:
        return text == "true" if kind == "bool" else int(text or "0", 0)
    return {"string": "", "bytes": b"", "uuid": bytes(16)}.get(kind, [])


def write_value(out: bytearray, kind: str | list[Field], value: Any, is_flexible: bool) -> None:
    if isinstance(kind, list):
        assert value.keys() <= {field.name for field in kind}, f"unknown fields: {[*value]}"
        for field in kind:
            write_field(out, field, value.get(field.name, field.default), is_flexible)
        out += b"\0" * is_flexible
    elif kind in NUMBERS:
        out += struct.pack(">" + NUMBERS[kind], value)
    elif kind == "uuid":
        out += value
    else:
        data = value.encode() if isinstance(value, str) else value
        out += length_of(data, 2 if kind == "string" else 4, is_flexible) + (data or b"")


def write_field(out: bytearray, field: Field, value: Any, is_flexible: bool) -> None:
    if field.is_array:
        out += length_of(value, 4, is_flexible)
        for item in value or []:
            write_value(out, field.kind, item, is_flexible)
    elif value is None and isinstance(field.kind, list):
        out += b"\xff"
    else:
        write_value(out, field.kind, value, is_flexible)


def length_of(value: Any, width: int, is_flexible: bool) -> bytes:
    length = -1 if value is None else len(value)
    return varint(length + 1) if is_flexible else length.to_bytes(width, signed=True)


def varint(number: int) -> bytes:
    out = bytearray()
    while number > 127:
        out.append(number & 127 | 128)
        number >>= 7
    return bytes([*out, number])


def read_value(source: BytesIO, kind: str | list[Field], is_flexible: bool) -> Any:
    if isinstance(kind, list):
        message = {field.name: read_field(source, field, is_flexible) for field in kind}
        for _ in range(read_varint(source) if is_flexible else 0):
            read_varint(source)
            source.read(read_varint(source))
        if code := message.get("ErrorCode") or message.get("PartitionErrorCode"):
            raise WrongResult(f"error {code} in {str(message)[:200]}")
        return message
    if kind in NUMBERS:
        form = ">" + NUMBERS[kind]
        return struct.unpack(form, source.read(struct.calcsize(form)))[0]
    if kind == "uuid":
        return source.read(16)
    length = read_length(source, 2 if kind == "string" else 4, is_flexible)
    if length < 0:
        return None
    return source.read(length).decode() if kind == "string" else source.read(length)


def read_field(source: BytesIO, field: Field, is_flexible: bool) -> Any:
    if field.is_array:
        count = read_length(source, 4, is_flexible)
        return [read_value(source, field.kind, is_flexible) for _ in range(count)]
    is_optional_structure = isinstance(field.kind, list) and field.default is None
    if is_optional_structure and source.read(1) == b"\xff":
        return None
    return read_value(source, field.kind, is_flexible)


def read_length(source: BytesIO, width: int, is_flexible: bool) -> int:
    if is_flexible:
        return read_varint(source) - 1
    return int.from_bytes(source.read(width), signed=True)


def read_varint(source: BytesIO) -> int:
    number = shift = 0
    while (byte := source.read(1)[0]) > 127:
        number |= (byte & 127) << shift
        shift += 7
    return number | byte << shift
