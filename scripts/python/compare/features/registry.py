"""The rows of the schema registry. Kafka has none, so only their growth is judged."""

import json
from collections.abc import Callable
from functools import cache, partial

from compare.features.rows import FACTOR, Row, Trial
from compare.features.site import Site
from compare.features.web import WebClient
from compare.features.wire import Message, expect

# Gives a schema with a name and a number of parts. One with more parts can read one with fewer.
Family = Callable[[str, int], Message]
# A schema is one record in `_schemas`, whose batches may have 1 MiB.
SCHEMA_BYTES_MAX = 950_000


def schema_body(kind: str, schema: object) -> Message:
    text = schema if isinstance(schema, str) else json.dumps(schema, separators=(",", ":"))
    return {"schemaType": kind, "schema": text}


def avro_record(name: str, fields: int) -> Message:
    return schema_body("AVRO", {"type": "record", "name": name, "fields": [
        {"name": f"f{number}", "type": "long", "default": 0} for number in range(fields)]})


def avro_union(name: str, branches: int) -> Message:
    return schema_body("AVRO", [
        {"type": "record", "name": f"{name}_{number}", "fields": [{"name": "id", "type": "long"}]}
        for number in range(branches)])


def protobuf_message(name: str, fields: int) -> Message:
    # The numbers from 19,000 to 19,999 are reserved.
    lines = "".join(f"  int32 f{number} = {20_000 + number};\n" for number in range(fields))
    return schema_body("PROTOBUF", f'syntax = "proto3";\nmessage {name} {{\n{lines}}}\n')


def json_object(name: str, fields: int) -> Message:
    return schema_body("JSON", {
        "title": name, "type": "object", "additionalProperties": False,
        "properties": {f"f{number}": {"type": "integer"} for number in range(fields)}})


def part_count(site: Site, family: Family, parts_per_unit: int) -> int:
    """If the larger size's schema would be too large, both sizes get the same share of parts."""
    largest_size = FACTOR * site.arguments.size
    largest = family(f"E{largest_size}x99999", parts_per_unit * largest_size)
    return int(parts_per_unit * site.size * min(1, SCHEMA_BYTES_MAX / len(json.dumps(largest))))


def register(site: Site, subject: str, body: Message) -> int:
    return int(WebClient(site.addresses.registry).json(f"/subjects/{subject}/versions", body)["id"])


def new_type_name(site: Site) -> str:
    """With it, a schema is one that the registry has never seen."""
    return f"E{site.size}x{next(site.serial_numbers)}"


@cache
def subjects(site: Site) -> dict[str, tuple[int, Message]]:
    """As many subjects as the size, each with its schema's id and the body that registered it."""
    bodies = {name: avro_record(new_type_name(site), 10)
              for name in site.shapes.names("subject", site.size)}
    return {name: (register(site, name, body), body) for name, body in bodies.items()}


def requests(send: Callable[[Site, WebClient], None]) -> Callable[[Site], Trial]:
    def prepare(site: Site) -> Trial:
        subjects(site)

        def trial() -> float:
            web = WebClient(site.addresses.registry)
            send(site, web)
            return web.seconds

        return trial

    return prepare


def sample(site: Site) -> list[tuple[str, tuple[int, Message]]]:
    return [*subjects(site).items()][::10]


def register_subjects(site: Site, web: WebClient) -> None:
    ids = {web.json(f"/subjects/{site.new_name('new')}/versions",
                    avro_record(new_type_name(site), 10))["id"] for _ in range(site.size // 10)}
    expect("new ids", len(ids), site.size // 10)


def register_versions(site: Site, web: WebClient) -> None:
    subject, name, count = site.new_name("evolving"), new_type_name(site), site.size // 10
    schema = json.loads(avro_record(name, 10)["schema"])
    for number in range(count):
        schema["fields"][0]["name"] = f"version{number}"
        web.json(f"/subjects/{subject}/versions", schema_body("AVRO", schema))
    expect("versions", len(web.json(f"/subjects/{subject}/versions")), count)


def look_up(site: Site, web: WebClient) -> None:
    for subject, (schema_id, body) in sample(site):
        expect("the id", web.json(f"/subjects/{subject}", body)["id"], schema_id)


def get_by_id(site: Site, web: WebClient) -> None:
    for _, (schema_id, body) in sample(site):
        found = web.json(f"/schemas/ids/{schema_id}")["schema"]
        expect("the schema", json.loads(found), json.loads(body["schema"]))


def get_latest(site: Site, web: WebClient) -> None:
    for subject, (schema_id, _) in sample(site):
        expect("the id", web.json(f"/subjects/{subject}/versions/latest")["id"], schema_id)


def list_subjects(site: Site, web: WebClient) -> None:
    expect("subjects", len(subjects(site).keys() & web.json("/subjects")), site.size)


def list_schemas(site: Site, web: WebClient) -> None:
    found = web.json(f"/schemas?subjectPrefix={site.shapes.name('subject')}&limit={site.size}")
    expect("schemas", len(found), site.size)


def compatibility(family: Family, parts_per_unit: int, site: Site) -> Trial:
    """Checks a large schema against its predecessor. Each trial adds one more part."""
    subject, name = site.new_name("large"), new_type_name(site)
    parts = part_count(site, family, parts_per_unit)
    register(site, subject, family(name, parts))

    def trial() -> float:
        nonlocal parts
        parts += 1
        web = WebClient(site.addresses.registry)
        found = web.json(f"/compatibility/subjects/{subject}/versions/latest", family(name, parts))
        expect("is_compatible", found["is_compatible"], True)
        return web.seconds

    return trial


ROWS = [
    Row("look up schemas", requests(look_up)),
    Row("get schemas by id", requests(get_by_id)),
    Row("get latest versions", requests(get_latest)),
    Row("list subjects", requests(list_subjects)),
    Row("list schemas", requests(list_schemas)),
    Row("register subjects", requests(register_subjects)),
    Row("register versions", requests(register_versions)),
    Row("compatibility, Avro union", partial(compatibility, avro_union, 8)),
    Row("compatibility, wide Avro record", partial(compatibility, avro_record, 10)),
    Row("compatibility, wide Protobuf message", partial(compatibility, protobuf_message, 10)),
    Row("compatibility, wide JSON Schema", partial(compatibility, json_object, 10)),
]
