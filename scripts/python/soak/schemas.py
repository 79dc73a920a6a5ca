"""The schemas of a soak of operations, and the records that are written with them."""

import http.client
import itertools
import json
import struct
import threading
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial

from confluent_kafka import Producer

from harness.checks import Failed
from harness.cluster import Node
from harness.loads import CLIENT
from harness.run import Run
from soak.operated_cluster import OperatedCluster

REGISTRY_TOPIC = "_schemas"
# Each topic's subject. Their contexts count their ids separately.
SUBJECTS = {"documents": "documents-value", "memos": ":.team:memos-value"}
# These topics and the registry's move between clusters together with this application.
HOST_APPLICATION = "orders"
PAUSE_SECONDS = 5
TIMEOUT_SECONDS = 10
# Every schema has one field of the type long, so a wrong schema decodes this without an error.
PAYLOAD, VALUE = b"\x54", 42


@dataclass
class Schema:
    """An acknowledged schema. Its field's name is the key of its records."""

    topic: str
    id: int
    field: str
    may_be_lost: bool = False


class SchemaLoad:
    """Registers one schema after another, and writes a record with each."""

    def __init__(self, cluster: Callable[[], OperatedCluster], run: Run) -> None:
        self.cluster, self.run = cluster, run
        self.schemas: list[Schema] = []
        self.numbers = itertools.count()
        # The operator holds it to stop the load.
        self.lock = threading.RLock()

    def start(self) -> None:
        for topic in SUBJECTS:
            self.cluster().command("topic", "create", topic, unless="already exists")
        self.write_each(self.cluster())
        self.run.spawn([self.keep_writing])

    def keep_writing(self) -> None:
        for topic in itertools.cycle(SUBJECTS):
            time.sleep(PAUSE_SECONDS)
            with self.lock:
                if self.run.has_ended:
                    return
                self.write(self.cluster(), topic)

    def write_each(self, cluster: OperatedCluster) -> None:
        with self.lock:
            for topic in SUBJECTS:
                self.run.expect(f"{cluster.name} takes a schema and a record of {topic}",
                                partial(self.write, cluster, topic), backoff_seconds=1)

    def write(self, cluster: OperatedCluster, topic: str) -> bool:
        number, brokers = next(self.numbers), cluster.brokers
        field = f"f{number}"
        schema_id = register(cluster, brokers[number % len(brokers)], SUBJECTS[topic], field)
        if schema_id is None:
            return False
        for known in self.schemas:
            if (known.topic, known.id) == (topic, schema_id):
                raise Failed(f"{cluster.name} gives the id {schema_id} of {SUBJECTS[topic]} to "
                             f"{field}, but it stands for {known.field}")
        self.schemas.append(Schema(topic, schema_id, field))
        self.run.count("schemas_registered")
        return produce(cluster, self.schemas[-1:])

    def allow_loss(self, kept: int) -> None:
        """Gives up all but the first schemas. A producer that has their ids still uses them."""
        lost = self.schemas[kept:]
        for schema in lost:
            schema.may_be_lost = True
        self.run.expect("records with lost ids are written", lambda: produce(self.cluster(), lost))
        self.write_each(self.cluster())

    def check(self, cluster: OperatedCluster) -> None:
        for topic in SUBJECTS:
            self.run.expect(f"{cluster.name} decodes each record of {topic} whose schema it must "
                            "have", partial(self.decodes, cluster, topic), backoff_seconds=1)

    def decodes(self, cluster: OperatedCluster, topic: str) -> bool:
        """Returns false after an error that may pass. A wrong value ends the run."""
        registry = cluster.registries[cluster.brokers[len(self.schemas) % len(cluster.brokers)]]
        code, output, _ = cluster.attempt("consume", topic, "--output=json",
                                          f"--schema-registry=http://{registry}")
        records = [json.loads(line) for line in output.splitlines()]
        failed = {each["key"] for each in records if each.get("value_error")}
        for record in records:
            written = {record["key"]: VALUE}
            if not record.get("value_error") and record.get("value_decoded") != written:
                raise Failed(f"{cluster.name} shows {written} as {record}")
        self.run.count("reads_without_schema", len(failed))
        lost = {each.field for each in self.schemas if each.may_be_lost}
        return bool(records) and failed <= lost and (code == 0 or bool(failed))


def register(cluster: OperatedCluster, node: Node, subject: str, field: str) -> int | None:
    """Returns None if the node or its registry is unavailable."""
    fields = [{"name": field, "type": "long", "default": 0}]
    body = json.dumps({"schema": json.dumps({"type": "record", "name": "R", "fields": fields})})
    connection = http.client.HTTPConnection(cluster.registries[node], timeout=TIMEOUT_SECONDS)
    try:
        with closing(connection):
            connection.request("POST", f"/subjects/{subject}/versions", body,
                               {"Content-Type": "application/json"})
            response = json.load(connection.getresponse())
    except (OSError, http.client.HTTPException):
        return None
    if response.get("error_code") not in (None, 503):
        raise Failed(f"{cluster.name} refuses a schema of {subject}: {response}")
    return int(response["id"]) if "id" in response else None


def produce(cluster: OperatedCluster, schemas: list[Schema]) -> bool:
    producer = Producer(CLIENT | {"bootstrap.servers": cluster.bootstrap,
                                  "message.timeout.ms": TIMEOUT_SECONDS * 1000})
    errors: list[object] = []
    for schema in schemas:
        producer.produce(schema.topic, struct.pack(">bi", 0, schema.id) + PAYLOAD, schema.field,
                         on_delivery=lambda error, _: errors.append(error))
    producer.flush()
    return not any(errors)
