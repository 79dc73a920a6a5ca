"""Checks that Tidelog decodes what confluent-kafka's three serializers write, and that their
deserializers read back what Tidelog encodes.

usage: serializers.py TIDELOG BOOTSTRAP_SERVERS
The program is also the schema registry, with TLS and a basic login.
"""

import base64
import json
import os
import ssl
import subprocess
import sys
import tempfile
import threading
import uuid
from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime, time
from decimal import Decimal
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from pprint import pformat
from typing import Any
from urllib.parse import unquote, urlsplit

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.schema_registry import (
    Schema,
    SchemaReference,
    SchemaRegistryClient,
    header_schema_id_serializer,
    prefix_schema_id_serializer,
)
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.confluent.type import decimal_pb2
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import (
    any_pb2,
    descriptor_pb2,
    descriptor_pool,
    duration_pb2,
    json_format,
    message_factory,
    struct_pb2,
    text_format,
    timestamp_pb2,
    wrappers_pb2,
)
from google.type import date_pb2, money_pb2

LOGIN = "reader:p@ss"
CUSTOMER = {"name": "Müller <b>", "address": {"city": "Köln"}}
# Functions from settings to a serializer and to a deserializer, the value that goes in, and the
# JSON that comes out.
Factory = Callable[[dict[str, Any]], Any]
Case = tuple[Factory, Factory, Any, Any]


class Registry(BaseHTTPRequestHandler):
    """The part of Confluent's API that serializers and readers use."""

    by_path: dict[str, dict[str, Any]] = {}

    def do_POST(self) -> None:
        subject = unquote(urlsplit(self.path).path).removesuffix("/versions")
        schema = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if schema.get("schemaType") == "AVRO":
            del schema["schemaType"]
        ids = {"id": len(self.by_path) + 1, "guid": str(uuid.uuid4()), "version": 1}
        ids["subject"] = subject.removeprefix("/subjects/")
        stored = self.by_path.setdefault(f"{subject}/versions/1", schema | ids)
        self.by_path[f"{subject}/versions/latest"] = stored
        self.by_path[f"/schemas/ids/{stored['id']}"] = stored
        self.by_path[f"/schemas/guids/{stored['guid']}"] = stored
        self.respond(200, stored)

    def do_GET(self) -> None:
        found = self.by_path.get(unquote(urlsplit(self.path).path))
        if self.headers["authorization"] != "Basic " + base64.b64encode(LOGIN.encode()).decode():
            self.respond(401, {"error_code": 401, "message": "Unauthorized"})
        else:
            self.respond(200 if found else 404, found or {"error_code": 40403, "message": "None"})

    def respond(self, status: int, body: dict[str, Any]) -> None:
        text = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("content-length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    def log_message(self, format: str, *args: Any) -> None:
        pass


def start_registry(folder: Path) -> str:
    certificate = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem "
        "-out ca.pem -subj /CN=registry -addext subjectAltName=IP:127.0.0.1"
    )
    subprocess.run(certificate.split(), cwd=folder, check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(folder / "ca.pem", folder / "key.pem")
    server = ThreadingHTTPServer(("127.0.0.1", 0), Registry)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"https://127.0.0.1:{server.server_port}"


def avro(registry: Any) -> Case:
    def record(name: str, fields: dict[str, Any], *references: str) -> Any:
        listed = [{"name": key, "type": kind} for key, kind in fields.items()]
        text = json.dumps({"type": "record", "name": name, "namespace": "shop", "fields": listed})
        named = [SchemaReference(f"shop.{it}", f"avro/{it}", 1) for it in references]
        registry.register_schema(f"avro/{name}", Schema(text, "AVRO", named))
        return Schema(text, "AVRO", named)

    def logical(name: str, kind: str, /, **more: Any) -> dict[str, Any]:
        return {"type": kind, "logicalType": name, **more}

    instant, some_id = datetime(2026, 12, 22, 12, 0, 1, 250000, UTC), uuid.UUID(int=7)
    fee = logical("decimal", "fixed", name="Fee", size=8, precision=10, scale=4)
    status = {"type": "enum", "name": "Status", "symbols": ["open", "paid"]}
    # Each field's type, the value that goes in, and the JSON that comes out.
    fields: dict[str, tuple[Any, Any, Any]] = {
        "customer": ("shop.Customer", CUSTOMER, CUSTOMER),
        "status": (status, "paid", "paid"),
        "id": ("long", 2**63 - 1, 2**63 - 1),
        "note": (["null", "string"], 'a "b"\n', 'a "b"\n'),
        "none": (["null", "shop.Customer"], None, None),
        "total": (logical("decimal", "bytes", precision=30, scale=2), Decimal("-12.50"), "-12.50"),
        "fee": (fee, Decimal("0.0075"), "0.0075"),
        "fees": ({"type": "array", "items": ["null", "Fee"]}, [Decimal("1.0000")], ["1.0000"]),
        "at": (logical("timestamp-millis", "long"), instant, "2026-12-22T12:00:01.250Z"),
        "local": (
            logical("local-timestamp-micros", "long"),
            instant.replace(tzinfo=None, microsecond=7),
            "2026-12-22T12:00:01.000007",
        ),
        "day": (logical("date", "int"), date(1969, 7, 20), "1969-07-20"),
        "time": (logical("time-millis", "int"), time(23, 59, 1), "23:59:01"),
        "uuid": (logical("uuid", "string"), some_id, str(some_id)),
        "ratios": (
            {"type": "map", "values": "double"},
            {"a": float("nan"), "b": float("-inf"), "c": 0.1},
            {"a": "NaN", "b": "-Infinity", "c": 0.1},
        ),
        "raw": ("bytes", b"\0\xff", "AP8="),
    }
    record("Address", {"city": "string"})
    record("Customer", {"name": "string", "address": "shop.Address"}, "Address")
    schema = record("Order", {key: it[0] for key, it in fields.items()}, "Customer")
    value, expected = ({key: it[index] for key, it in fields.items()} for index in (1, 2))
    return (
        lambda conf: AvroSerializer(registry, schema, conf=conf),
        lambda conf: AvroDeserializer(registry, conf=conf),
        value,
        expected,
    )


def protobuf(registry: Any) -> Case:
    known = [any_pb2, date_pb2, decimal_pb2, duration_pb2, money_pb2, struct_pb2]
    imports = [it.DESCRIPTOR.name for it in [*known, timestamp_pb2, wrappers_pb2]]
    # Each field's type, and its value in Protobuf's own JSON.
    fields: dict[str, tuple[str, Any]] = {
        "customer": ("shop.Customer", CUSTOMER),
        "status": ("shop.Status", "PAID"),
        "order_id": ("TYPE_UINT64", 2**64 - 1),
        "count": ("TYPE_INT32", 0),
        "ratio": ("TYPE_DOUBLE", "NaN"),
        "raw": ("TYPE_BYTES", "AP8="),
        "at": ("google.protobuf.Timestamp", "2026-12-22T12:00:01.250Z"),
        "wait": ("google.protobuf.Duration", "-1.5s"),
        "note": ("google.protobuf.StringValue", "wrapped"),
        "extra": ("google.protobuf.Struct", {"a": [1.5, None, {"b": True}]}),
        "any": ("google.protobuf.Any", {"@type": "x/shop.Address", "city": "Bonn"}),
        "price": ("google.type.Money", {"currency_code": "EUR", "units": 3, "nanos": 5}),
        "day": ("google.type.Date", {"year": 2026, "month": 12, "day": 22}),
        "total": ("confluent.type.Decimal", {"value": "+x4=", "precision": 4, "scale": 2}),
    }

    def field(number: int, name: str, kind: str) -> str:
        kind = f"type: {kind}" if kind.startswith("TYPE_") else f"type_name: '.{kind}'"
        return f"field {{ name: '{name}' number: {number} {kind} }}"

    listed = " ".join(field(n, name, it[0]) for n, (name, it) in enumerate(fields.items(), 1))
    city, name = field(1, "city", "TYPE_STRING"), field(1, "name", "TYPE_STRING")
    files = [
        f"name: 'shop/address.proto' message_type {{ name: 'Address' {city} }}",
        f"""name: 'shop/customer.proto' dependency: 'shop/address.proto'
            message_type {{ name: 'Customer' {name} {field(2, "address", "shop.Address")} }}""",
        f"""name: 'shop/order.proto' dependency: {["shop/customer.proto", *imports]}
            enum_type {{ name: 'Status' value {{ name: 'OPEN' number: 0 }}
                                        value {{ name: 'PAID' number: 1 }} }}
            message_type {{ name: 'First' }}
            message_type {{ name: 'Events' nested_type {{ name: 'Other' }}
                                           nested_type {{ name: 'Order' {listed} }} }}""",
    ]
    pool = descriptor_pool.Default()
    for text in files:
        file = descriptor_pb2.FileDescriptorProto(package="shop", syntax="proto3")
        pool.AddSerializedFile(text_format.Merge(text, file).SerializeToString())
    order = message_factory.GetMessageClass(pool.FindMessageTypeByName("shop.Events.Order"))
    value = {name: it[1] for name, it in fields.items()}
    readable = {"any": {"@type": "x/shop.Address", "value": {"city": "Bonn"}}}
    expected = value | readable | {"day": "2026-12-22", "total": "-12.50"}
    message = json_format.ParseDict(value, order())
    return (
        lambda conf: ProtobufSerializer(order, registry, conf=conf),
        lambda conf: ProtobufDeserializer(order, conf, registry),
        message,
        expected | {"@type": "shop.Events.Order"},
    )


def json_schema(registry: Any) -> Case:
    customer = Schema(json.dumps({"type": "object", "required": ["name"]}), "JSON")
    registry.register_schema("json-customer", customer)
    text = json.dumps({"title": "Order", "properties": {"customer": {"$ref": "customer.json"}}})
    schema = Schema(text, "JSON", [SchemaReference("customer.json", "json-customer", 1)])
    value = {"customer": CUSTOMER, "id": 2**63 - 1, "total": 12.5, "items": [None]}
    return (
        lambda conf: JSONSerializer(schema, registry, conf=conf),
        lambda conf: JSONDeserializer(None, schema_registry_client=registry, conf=conf),
        value,
        value,
    )


def produce(bootstrap: str, registry: Any) -> Iterator[tuple[str, Case]]:
    """Writes each case with its id in the prefix and in headers. Yields each with its topic."""
    producer = Producer({"bootstrap.servers": bootstrap})
    for build in [avro, protobuf, json_schema]:
        topic, case = build.__name__, build(registry)
        serializer, _, value, _ = case
        for place in [prefix_schema_id_serializer, header_schema_id_serializer]:
            conf = {"schema.id.serializer": place, "subject.name.strategy.type": "TOPIC"}
            headers: list[tuple[str, Any]] = []
            key, data = (
                serializer(conf)(value, SerializationContext(topic, part, headers))
                for part in [MessageField.KEY, MessageField.VALUE]
            )
            assert len(headers) == (2 if place is header_schema_id_serializer else 0)
            producer.produce(topic, data, key, headers=headers)
        assert producer.flush(120) == 0
        yield topic, case


def check_read_back(bootstrap: str, topic: str, case: Case, offsets: range) -> None:
    """Checks that the deserializer gets the case's value from these keys and values."""
    _, deserializer, value, _ = case
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "read-back"})
    consumer.assign([TopicPartition(topic, 0, offsets.start)])
    records = consumer.consume(len(offsets), 120)
    consumer.close()
    assert [it.offset() for it in records] == list(offsets), topic
    deserialize = deserializer({"subject.name.strategy.type": "TOPIC"})
    for record in records:
        for part, data in [(MessageField.KEY, record.key()), (MessageField.VALUE, record.value())]:
            read = deserialize(data, SerializationContext(topic, part, record.headers()))
            # As text, NaN equals itself, and a decimal's scale counts.
            assert pformat(read) == pformat(value), f"{topic}: {read}"


def check(tidelog: str, bootstrap: str, folder: Path) -> None:
    url, ca = start_registry(folder), folder / "ca.pem"
    trust = f"schema.registry.ssl.truststore.location={ca}\n"

    def run(properties: str, *arguments: str, stdin: bytes = b"") -> bytes:
        (folder / "client.properties").write_text(properties)
        flags = f"-b {bootstrap} --schema-registry {url} --command-config client.properties"
        command = [tidelog, *arguments, *flags.split()]
        return subprocess.check_output(command, cwd=folder, input=stdin)

    def consume(properties: str, *arguments: str) -> list[Any]:
        output = run(properties, "consume", "-o", "json", *arguments)
        return [json.loads(line) for line in output.splitlines()]

    complete = f"{trust}basic.auth.user.info={LOGIN}"
    settings = {"url": url, "ssl.ca.location": str(ca), "basic.auth.user.info": LOGIN}
    topics = dict(produce(bootstrap, SchemaRegistryClient(settings)))
    for topic, (*_, expected) in topics.items():
        records = consume(complete, topic)
        decoded = [it.get(f"{part}_decoded") for it in records for part in ["key", "value"]]
        assert decoded == 4 * [expected], f"{topic}: {records}"
    for city, count in [("Köln", 6), ("Bonn", 0)]:
        found = consume(complete, *topics, "--filter", f"value.customer.address.city={city}")
        assert len(found) == count, found
    for topic, case in topics.items():
        lines = run(complete, "consume", topic, "-K", "\\t")
        objects = run(complete, "consume", topic, "-o", "json")
        run(complete, "produce", topic, "-K", "\\t", stdin=lines)
        chosen = f"--input json --key-schema latest --value-schema {topic}-value:1"
        run(complete, "produce", topic, *chosen.split(), stdin=objects)
        check_read_back(bootstrap, topic, case, range(2, 6))
    assert "responds with 401" in consume(trust, "avro")[0]["value_error"]
    (folder / "other").mkdir()
    start_registry(folder / "other")
    untrusted = consume(complete.replace("ca.pem", "other/ca.pem"), "avro")[0]["value_error"]
    assert "certificate" in untrusted and LOGIN not in untrusted, untrusted


if __name__ == "__main__":
    # The registry is on this machine.
    os.environ["NO_PROXY"] = os.environ["no_proxy"] = "127.0.0.1"
    with tempfile.TemporaryDirectory() as directory:
        check(sys.argv[1], sys.argv[2], Path(directory))
    print("all good")
