"""Reads a producer's requests and builds error responses, with kafka-python's codec."""

import asyncio
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from kafka import errors
from kafka.protocol import metadata, producer
from kafka.record import MemoryRecords
from kafka.record.default_records import DefaultRecordBatch

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]

# The APIs that the proxy spoils.
APIS: dict[int, Any] = {
    request.API_KEY: request
    for request in (
        producer.ProduceRequest,
        producer.InitProducerIdRequest,
        producer.AddPartitionsToTxnRequest,
        producer.AddOffsetsToTxnRequest,
        producer.TxnOffsetCommitRequest,
        producer.EndTxnRequest,
        metadata.FindCoordinatorRequest,
    )
}


async def read_frame(reader: asyncio.StreamReader) -> bytes:
    return await reader.readexactly(int.from_bytes(await reader.readexactly(4)))


def write_frame(writer: asyncio.StreamWriter, frame: bytes) -> None:
    if not writer.is_closing():
        writer.write(len(frame).to_bytes(4) + frame)


async def exchange(stream: Stream, request_type: Any, fields: dict[str, Any]) -> Any:
    request = build(request_type, fields)
    request.with_header()
    write_frame(stream[1], request.encode(header=True))
    return request.header.get_response_class().decode(await read_frame(stream[0]), header=True)


def committed_records(fetched: Any, start: int) -> tuple[list[tuple[int, bytes]], int]:
    """Returns the offsets and values in a partition's Fetch response, and the next offset."""
    aborts = {(it.producer_id, it.first_offset) for it in fetched.aborted_transactions or []}
    batches, records, end = MemoryRecords(bytes(fetched.records)), [], start
    while batch := batches.next_batch():
        end = batch.next_offset
        begun = {it for it in aborts if it[0] == batch.producer_id and it[1] < end}
        if batch.is_control_batch:
            aborts -= begun
        elif not (begun and batch.is_transactional):
            records += [(it.offset, it.value) for it in batch if it.offset >= start]
    return records, end


@dataclass(frozen=True)
class Topic:
    name: str
    id: bytes


@dataclass(frozen=True)
class Batch:
    partition: int
    epoch: int
    sequence: int
    values: tuple[str, ...]

    def __str__(self) -> str:
        values = ",".join(self.values)
        return f"[{values}: partition {self.partition} epoch {self.epoch} sequence {self.sequence}]"

    def follows(self, other: "Batch") -> bool:
        is_same_series = (self.partition, self.epoch) == (other.partition, other.epoch)
        return is_same_series and self.sequence > other.sequence


class Request:
    def __init__(self, frame: bytes, input_topic: Topic) -> None:
        key, self._version, self._correlation_id, size = struct.unpack_from(">hhih", frame)
        self.frame, self.client_id = frame, frame[10 : 10 + size].decode()
        self.api = APIS[key].name.removesuffix("Request") if key in APIS else ""
        self.batches: list[Batch] = []
        if not self.api:
            return
        # The codec lacks TxnOffsetCommit 6, which is version 5 with topic ids in place of names.
        self._id = self._name = b""
        if (self.api, self._version) == ("TxnOffsetCommit", 6):
            self._version, self._id = 5, input_topic.id
            self._name = bytes([len(input_topic.name) + 1]) + input_topic.name.encode()
        self._body = self._decode(APIS[key], frame)
        module = metadata if self.api == "FindCoordinator" else producer
        self._response_type = getattr(module, f"{self.api}Response")
        if self.api == "Produce":
            self.batches = [parse_batch(it) for it in self._body.topic_data[0].partition_data]

    def __str__(self) -> str:
        words = [self.api, *(self.batches or self.details())]
        if hasattr(self._body, "producer_epoch"):
            words.append(f"epoch {self._body.producer_epoch}")
        return " ".join(str(word) for word in words if word)

    def details(self) -> list[str]:
        """Returns what distinguishes this request from others of its API in one round."""
        match self.api:
            case "Produce":
                return [value for batch in self.batches for value in batch.values]
            case "AddPartitionsToTxn":
                return [str(it) for it in self._body.v3_and_below_topics[0].partitions]
            case "FindCoordinator":
                return ["transaction" if self._body.key_type else "group"]
            case "EndTxn":
                return ["commit" if self._body.committed else "abort"]
        return [""] if self.api else []

    def error_response(self, code: int) -> bytes:
        response = build(self._response_type[self._version], self._error_fields(code))
        response.with_header(self._correlation_id)
        return bytes(response.encode(header=True)).replace(self._name, self._id)

    def describe_response(self, frame: bytes) -> str:
        return " ".join(outcomes(self._decode(self._response_type, frame))) or "ok"

    def _decode(self, message_type: Any, frame: bytes) -> Any:
        return message_type.decode(frame.replace(self._id, self._name), self._version, header=True)

    def _error_fields(self, code: int) -> dict[str, Any]:
        error: dict[str, Any] = {"error_code": code}
        match self.api:
            case "Produce":
                [topic] = self._body.topic_data
                results = [error | {"index": b.partition, "base_offset": -1} for b in self.batches]
                names = {"name": topic.name, "topic_id": topic.topic_id}
                return {"responses": [names | {"partition_responses": results}]}
            case "AddPartitionsToTxn":
                [topic] = self._body.v3_and_below_topics
                error = {"partition_error_code": code}
                results = [error | {"partition_index": it} for it in topic.partitions]
                topics = [{"name": topic.name, "results_by_partition": results}]
                return {"results_by_topic_v3_and_below": topics}
            case "TxnOffsetCommit":
                [topic] = self._body.topics
                results = [error | {"partition_index": p.partition_index} for p in topic.partitions]
                return {"topics": [{"name": topic.name, "partitions": results}]}
            case "FindCoordinator":
                error |= {"node_id": -1, "port": -1}
                results = [error | {"key": key} for key in self._body.coordinator_keys]
                return error | {"coordinators": results}
        return error


def build(message_type: Any, fields: dict[str, Any]) -> Any:
    """Builds a message whose nested structures are given as dictionaries."""
    nested = {
        name: [build(message_type.fields[name].data_class, item) for item in value]
        for name, value in fields.items()
        if isinstance(value, list) and value and isinstance(value[0], dict)
    }
    return message_type(**fields | nested)


def outcomes(message: Any) -> Iterator[str]:
    """Yields the errors and base offsets of a response."""
    for name in message.fields:
        value = getattr(message, name)
        if name.endswith("error_code") and value:
            yield errors.for_code(value).message
        elif name == "base_offset" and value >= 0:
            yield f"offset {value}"
        elif isinstance(value, list):
            yield from (outcome for item in value for outcome in outcomes(item))


def parse_batch(partition: Any) -> Batch:
    batch = DefaultRecordBatch(bytes(partition.records))
    values = tuple(record.value.decode() for record in batch)
    return Batch(partition.index, batch.producer_epoch, batch.base_sequence, values)
