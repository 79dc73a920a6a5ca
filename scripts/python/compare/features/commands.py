"""The rows of `tidelog`'s commands. Each times a whole process, as its user waits for it."""

import json
import os
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable
from functools import cache, partial
from pathlib import Path

from compare.features import api, registry
from compare.features.rows import Peer, Prepare, Row, Trial, beside_kafka
from compare.features.shapes import NEEDLE, NEEDLES, RECORDS_IN_WIDE_PARTITION
from compare.features.site import Site
from compare.features.wire import Message, expect

Words = list[object]

SECONDS_MAX = 60
# The user's profile and variables are not to redirect a command to another cluster.
ENVIRONMENT = {name: value for name, value in os.environ.items()
               if not name.startswith(("TIDELOG_", "KAFKA_", "KCAT_"))}
# Without these, kcat may pause to look offsets up, when its queue is full, and at a log's end.
KCAT_CONSUMER = ["-C", "-o", 0, "-e", "-q", "-X", "fetch.wait.max.ms=10",
                 "-X", "queued.min.messages=10000000", "-X", "queued.max.messages.kbytes=1000000"]
ORDER_FIELDS = {"id": "long", "customer": "string", "status": "string", "total": "double",
                "note": "string"}
ORDER_SCHEMAS = {
    "Avro": registry.schema_body("AVRO", {"type": "record", "name": "Order", "fields": [
        {"name": name, "type": kind} for name, kind in ORDER_FIELDS.items()]}),
    "Protobuf": registry.schema_body(
        "PROTOBUF", 'syntax = "proto3"; message Order { int64 id = 1; string customer = 2; '
                    "string status = 3; double total = 4; string note = 5; }"),
    "JSON Schema": registry.schema_body("JSON", {
        "type": "object", "required": [*ORDER_FIELDS],
        "properties": {name: {"type": "string" if kind == "string" else "number"}
                       for name, kind in ORDER_FIELDS.items()}}),
}
# `status` exits with 5 if it finds a problem, such as the groups that never commit again.
STATUS_CODES, INVALID_SETTINGS = (0, 5), (2,)


def run(words: Words, codes: tuple[int, ...] = (0,)) -> tuple[float, bytes]:
    """The seconds and the output. It goes to a file, so that this process takes no part."""
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        started = time.perf_counter()
        # With a timeout of its own, `subprocess` would poll.
        code = subprocess.call(["timeout", str(SECONDS_MAX), *map(str, words)], env=ENVIRONMENT,
                               stdin=subprocess.DEVNULL, stdout=output, stderr=errors)
        seconds = time.perf_counter() - started
        output.seek(0)
        errors.seek(0)
        if code not in codes:
            said = f"no result in {SECONDS_MAX} s" if code == 124 else errors.read(400).decode()
            expect(f"the exit code ({said.strip()})", code, codes[0])
        return seconds, output.read() + (errors.read() if code else b"")


def tidelog(site: Site, *words: object) -> Words:
    return [site.arguments.tidelog, *words, "--bootstrap-servers", site.addresses.kafka_api]


def kcat(site: Site, topic: str, *words: object) -> Words:
    return ["kcat", "-b", site.addresses.kafka_api, "-t", topic, *words]


def script(site: Site, *words: object) -> Words:
    return [site.arguments.serializers, "-BP", Path(__file__).with_name("serializing_client.py"),
            site.addresses.kafka_api, *words]


def printing(words: Words, text: str, count: int, codes: tuple[int, ...] = (0,)) -> Trial:
    """The output must have the text so many times."""
    def trial() -> float:
        seconds, output = run(words, codes)
        expect(f"occurrences of {text!r}", output.count(text.encode()), count)
        return seconds

    return trial


def writing(site: Site, topic: str, words: Words, count: int) -> Trial:
    """The command must add so many records to the topic's one partition."""
    def trial() -> float:
        before, = site.end_offsets({topic: 1})
        seconds, _ = run(words)
        expect("the end offset", site.end_offsets({topic: 1}), [before + count])
        return seconds

    return trial


@cache
def orders_topic(site: Site) -> str:
    topic = site.new_topic("orders", 4)
    run(kcat(site, topic, "-P", "-l", site.shapes.orders_file))
    return topic


def consume_wide(site: Site) -> Trial:
    return printing(tidelog(site, "consume", site.wide_topic), "\n",
                    site.size * RECORDS_IN_WIDE_PARTITION)


def kcat_wide(site: Site) -> Trial:
    return printing(kcat(site, site.wide_topic, *KCAT_CONSUMER), "\n",
                    site.size * RECORDS_IN_WIDE_PARTITION)


def consume(flags: Words, site: Site) -> Trial:
    count = NEEDLES if "--filter" in flags else site.shapes.record_count
    return printing(tidelog(site, "consume", orders_topic(site), *flags), "\n", count)


def kcat_consume(flags: Words, site: Site) -> Trial:
    return printing(kcat(site, orders_topic(site), *KCAT_CONSUMER, *flags), "\n",
                    site.shapes.record_count)


def kcat_and_grep(site: Site) -> Trial:
    pipeline = ["sh", "-c", f'"$@" | grep -F {NEEDLE}', "sh"]
    return printing([*pipeline, *kcat(site, orders_topic(site), *KCAT_CONSUMER)], "\n", NEEDLES)


def produce(flags: Words, site: Site) -> Trial:
    topic, shapes = site.new_topic("written"), site.shapes
    return writing(site, topic, tidelog(site, "produce", topic, shapes.orders_file, *flags),
                   shapes.record_count)


def produce_json(site: Site) -> Trial:
    topic, shapes = site.new_topic("written"), site.shapes
    file = shapes.file("envelopes", [json.dumps({"key": None, "value": order, "headers": []})
                                     for order in shapes.orders_file.read_text().splitlines()])
    return writing(site, topic, tidelog(site, "produce", topic, file, "--input", "json"),
                   shapes.record_count)


def kcat_produce(flags: Words, site: Site) -> Trial:
    topic, shapes = site.new_topic("written"), site.shapes
    return writing(site, topic, kcat(site, topic, "-P", *flags, "-l", shapes.orders_file),
                   shapes.record_count)


@cache
def few_orders(site: Site) -> tuple[Path, int]:
    """The file for the slower rows with schemas, and its lines."""
    count = site.shapes.record_count // 3
    return site.shapes.file("few-orders", site.shapes.orders(count)), count


def topic_with_schema(site: Site, body: Message) -> tuple[str, int]:
    topic = site.new_topic("typed")
    return topic, registry.register(site, f"{topic}-value", body)


def produce_with_schema(kind: str, site: Site) -> Trial:
    (topic, _), (file, count) = topic_with_schema(site, ORDER_SCHEMAS[kind]), few_orders(site)
    return writing(site, topic, tidelog(site, "produce", topic, file), count)


def script_produce(kind: str, site: Site) -> Trial:
    topic, schema_id = topic_with_schema(site, ORDER_SCHEMAS[kind])
    file, count = few_orders(site)
    return writing(site, topic, script(site, topic, kind, "produce", schema_id, file), count)


@cache
def encoded_topic(kind: str, site: Site) -> str:
    topic, _ = topic_with_schema(site, ORDER_SCHEMAS[kind])
    run(tidelog(site, "produce", topic, few_orders(site)[0]))
    return topic


def consume_with_schema(kind: str, site: Site) -> Trial:
    return printing(tidelog(site, "consume", encoded_topic(kind, site)), '"customer":',
                    few_orders(site)[1])


def script_consume(kind: str, site: Site) -> Trial:
    count = few_orders(site)[1]
    return printing(script(site, encoded_topic(kind, site), kind, "consume", count),
                    '"customer":', count)


def produce_values(site: Site, body: Message, values: Iterable[object]) -> tuple[str, Trial]:
    topic, _ = topic_with_schema(site, body)
    lines = [json.dumps(value, separators=(",", ":")) for value in values]
    file = site.shapes.file(f"values-{next(site.serial_numbers)}", lines)
    return topic, writing(site, topic, tidelog(site, "produce", topic, file), len(lines))


def unique_items(site: Site) -> Trial:
    schema = {"type": "array", "items": {"type": "integer"}, "uniqueItems": True}
    return produce_values(site, registry.schema_body("JSON", schema), [[*range(20 * site.size)]])[1]


def union_values(site: Site) -> Trial:
    """One record for each branch."""
    name, branches = registry.new_type_name(site), registry.part_count(site, registry.avro_union, 4)
    values = ({"@type": f"{name}_{number}", "id": number} for number in range(branches))
    return produce_values(site, registry.avro_union(name, branches), values)[1]


def wide_values(family: registry.Family, site: Site) -> Trial:
    """Writes ten records with many fields, and reads them."""
    fields = registry.part_count(site, family, 5)
    value = {f"f{number}": number + 1 for number in range(fields)}
    topic, write = produce_values(site, family(registry.new_type_name(site), fields), [value] * 10)
    read = printing(tidelog(site, "consume", topic, "--from", "-10"), '"f', 10 * fields)
    return lambda: write() + read()


def check_toml(site: Site) -> Trial:
    """A long file, in which the command must find the one unknown key."""
    keys = [f'"listener.name.l{number}.connections.max.reauth.ms" = 1'
            for number in range(20 * site.size)]
    file = site.shapes.file("node.toml", [*keys, '"misspelt.key" = 1'])
    return printing([site.arguments.tidelog, "config", "check", file], "misspelt.key", 1,
                    INVALID_SETTINGS)


def describe_groups(site: Site) -> Trial:
    return printing(tidelog(site, "group", "describe", *site.groups), "COMMITTED", site.size)


def requests_of_describe(site: Site) -> Trial:
    """The fetch is for the lag in seconds."""
    return in_turn(api.find_coordinators(site, [*site.groups]), api.describe_groups(site),
                   api.offsets_of_groups(site), api.metadata(site), api.end_offsets(site),
                   api.fetch_small_topics(site))


def reset_group(site: Site) -> Trial:
    site.await_coordinator()
    group = site.new_name("reset")
    reset = printing(tidelog(site, "group", "reset", group, "--to", "start", "--yes"),
                     "read again", 3 * site.size)

    def trial() -> float:
        site.commit(group, site.topics)
        return reset()

    return trial


def requests_of_reset(site: Site) -> Trial:
    group = site.wide_group
    return in_turn(api.find_coordinators(site, [group]),
                   api.repeated(site, "DescribeGroups", {"Groups": [group]}, "Groups", 1),
                   api.offsets_of_wide_group(site), api.metadata(site), api.start_offsets(site),
                   api.end_offsets(site), api.commit_offsets(site))


def in_turn(*trials: Trial) -> Trial:
    return lambda: sum(trial() for trial in trials)


def naming(words: str, names: Callable[[Site], Iterable[str]],
           takes_names: bool = False) -> Prepare:
    """A command whose output must have each of the names."""
    def prepare(site: Site) -> Trial:
        wanted = [*names(site)]
        command = tidelog(site, *words.split(), *(wanted if takes_names else []))

        def trial() -> float:
            seconds, output = run(command)
            printed = {*output.decode().replace(":", " ").split()}
            expect("missing names", [name for name in wanted if name not in printed], [])
            return seconds

        return trial

    return prepare


def of_busy_node(words: str, text: str, codes: tuple[int, ...], site: Site) -> Trial:
    assert site.groups
    return printing(tidelog(site, *words.split()), text, 1, codes)


GREP = Peer("kcat and grep", kcat_and_grep)
KCAT_LINES = Peer("kcat", partial(kcat_produce, []))

ROWS = [
    Row("consume, many partitions", consume_wide, Peer("kcat", kcat_wide), limit=1),
    Row("consume", partial(consume, []), Peer("kcat", partial(kcat_consume, [])), limit=1),
    Row("consume -o json", partial(consume, ["-o", "json"]),
        Peer("kcat -J", partial(kcat_consume, ["-J"]))),
    Row("consume --filter TEXT", partial(consume, ["--filter", NEEDLE]), GREP, limit=1),
    Row("consume --filter FIELD=VALUE", partial(consume, ["--filter", f"value.status={NEEDLE}"]),
        GREP, limit=1),
    *(Row(f"consume, {kind}", partial(consume_with_schema, kind),
          Peer("Python", partial(script_consume, kind))) for kind in ["Avro", "Protobuf"]),
    Row("produce", partial(produce, []), KCAT_LINES, limit=1),
    Row("produce -z lz4", partial(produce, ["-z", "lz4"]),
        Peer("kcat", partial(kcat_produce, ["-z", "lz4"]))),
    Row("produce --input json", produce_json, KCAT_LINES, limit=2),
    Row("produce, Protobuf", partial(produce_with_schema, "Protobuf"),
        Peer("Python", partial(script_produce, "Protobuf")), limit=1),
    Row("produce, Avro", partial(produce_with_schema, "Avro"),
        Peer("Python", partial(script_produce, "Avro"))),
    Row("produce, JSON Schema", partial(produce_with_schema, "JSON Schema")),
    Row("produce, uniqueItems", unique_items),
    Row("produce, Avro union", union_values),
    Row("produce and consume, wide Avro record", partial(wide_values, registry.avro_record)),
    Row("produce and consume, wide Protobuf message",
        partial(wide_values, registry.protobuf_message)),
    Row("produce and consume, wide JSON Schema", partial(wide_values, registry.json_object)),
    Row("group describe", describe_groups, Peer("its requests", requests_of_describe), limit=10),
    Row("group reset", reset_group, Peer("its requests", requests_of_reset), limit=10),
    beside_kafka("group list", naming("group list", lambda site: site.groups)),
    beside_kafka("topic list", naming("topic list", lambda site: site.topics)),
    beside_kafka("topic describe", naming("topic describe", lambda site: site.topics, True)),
    beside_kafka("transaction list", naming("transaction list", lambda site: site.transactions)),
    beside_kafka("acl list", naming("acl list", lambda site: site.acls)),
    beside_kafka("quota list", naming("quota list", lambda site: site.quotas)),
    beside_kafka("user list", naming("user list", lambda site: site.users)),
    beside_kafka("status", partial(of_busy_node, "status", "1 of 1 responding", STATUS_CODES)),
    Row("top", partial(of_busy_node, "top --once", "THROTTLED", (0,))),
    Row("schema list", naming("schema list", registry.subjects)),
    Row("config check, TOML", check_toml),
]
