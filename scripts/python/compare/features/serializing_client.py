"""What a user would write in Python in place of `tidelog produce` or `consume` with a schema.

    serializing_client.py HOST:PORT TOPIC Avro|Protobuf produce SCHEMA_ID FILE
    serializing_client.py HOST:PORT TOPIC Avro|Protobuf consume COUNT
"""

import json
import sys
from collections.abc import Callable
from io import BytesIO
from typing import Any, NamedTuple

from confluent_kafka import Consumer, Producer, TopicPartition

FIELDS = {"id": "long", "customer": "string", "status": "string", "total": "double",
          "note": "string"}
PREFIX_BYTES = 5


class Codec(NamedTuple):
    encode: Callable[[dict[str, Any]], bytes]
    decode: Callable[[bytes], Any]


def avro() -> Codec:
    import fastavro

    schema = fastavro.parse_schema({"type": "record", "name": "Order", "fields": [
        {"name": name, "type": kind} for name, kind in FIELDS.items()]})

    def encode(order: dict[str, Any]) -> bytes:
        out = BytesIO()
        fastavro.schemaless_writer(out, schema, order)
        return out.getvalue()

    return Codec(encode, lambda data: fastavro.schemaless_reader(BytesIO(data), schema))


def protobuf() -> Codec:
    from google.protobuf import descriptor_pb2, message_factory

    file = descriptor_pb2.FileDescriptorProto(name="order.proto", syntax="proto3")
    message = file.message_type.add(name="Order")
    types = {"long": "TYPE_INT64", "string": "TYPE_STRING", "double": "TYPE_DOUBLE"}
    for number, (name, kind) in enumerate(FIELDS.items(), 1):
        message.field.add(name=name, number=number, type=types[kind], label="LABEL_OPTIONAL")
    order_class = message_factory.GetMessages([file])["Order"]

    # The first byte chooses the schema's first message.
    def decode(data: bytes) -> dict[str, Any]:
        order = order_class.FromString(data[1:])
        return {name: getattr(order, name) for name in FIELDS}

    return Codec(lambda order: b"\0" + order_class(**order).SerializeToString(), decode)


def produce(address: str, topic: str, codec: Codec, schema_id: str, file: str) -> None:
    producer = Producer({"bootstrap.servers": address, "queue.buffering.max.messages": 0})
    # Otherwise librdkafka may look for the topic only after a second.
    producer.list_topics(topic)
    prefix = int(schema_id).to_bytes(PREFIX_BYTES)
    with open(file) as lines:
        for line in lines:
            producer.produce(topic, prefix + codec.encode(json.loads(line)))
    producer.flush()


def consume(address: str, topic: str, codec: Codec, count: str) -> None:
    consumer = Consumer({"bootstrap.servers": address, "group.id": "unused",
                         "enable.auto.commit": False, "queued.min.messages": 10**7,
                         "fetch.wait.max.ms": 10})
    consumer.list_topics(topic)
    consumer.assign([TopicPartition(topic, 0, 0)])
    missing = int(count)
    while missing:
        for record in consumer.consume(min(missing, 1000)):
            print(json.dumps(codec.decode((record.value() or b"")[PREFIX_BYTES:])))
            missing -= 1


def main(address: str, topic: str, kind: str, action: str, *rest: str) -> None:
    codec = avro() if kind == "Avro" else protobuf()
    if action == "produce":
        produce(address, topic, codec, *rest)
    else:
        consume(address, topic, codec, *rest)


if __name__ == "__main__":
    main(*sys.argv[1:])
