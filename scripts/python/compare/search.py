"""Measures how fast the console and `consume` search records that they must decode."""

import argparse
import base64
import json
import struct
import subprocess
import threading
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from compare.console import OPENER, Cluster, dev_cluster

TEXTS = {
    "status": "paid",
    "customer": "customer-0000007",
    "email": "customer-0000007@shop.example",
    "address": "Street of the example 12, 50667 Köln",
    "note": "Leave the parcel at the door if nobody opens. " * 4,
}
NUMBERS = {"id": 9_000_000_007, "items": 3, "cents": 12_950, "shop": 42, "time": 1_766_404_800_123}
AVRO_FIELDS = [{"name": it, "type": "string" if it in TEXTS else "long"} for it in TEXTS | NUMBERS]
PROTOBUF_FIELDS = " ".join(
    f"{'string' if name in TEXTS else 'int64'} {name} = {number};"
    for number, name in enumerate(TEXTS | NUMBERS, 1)
)
SCHEMAS = [
    ("AVRO", json.dumps({"type": "record", "name": "Order", "fields": AVRO_FIELDS})),
    ("PROTOBUF", f'syntax = "proto3"; message Order {{ {PROTOBUF_FIELDS} }}'),
    ("JSON", "{}"),
]


class Registry(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        kind, text = SCHEMAS[int(self.path.partition("?")[0].rsplit("/", 1)[1]) - 1]
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"schemaType": kind, "schema": text}).encode())

    def log_message(self, format: str, *args: object) -> None:
        pass


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def encodings() -> list[bytes]:
    """Returns one order in each format of SCHEMAS."""
    texts = [text.encode() for text in TEXTS.values()]
    avro = [varint(2 * len(it)) + it for it in texts] + [varint(2 * it) for it in NUMBERS.values()]
    fields = [(2, varint(len(it)) + it) for it in texts]
    fields += [(0, varint(it)) for it in NUMBERS.values()]
    protobuf = [varint(number << 3 | wire) + it for number, (wire, it) in enumerate(fields, 1)]
    return [b"".join(avro), b"\0" + b"".join(protobuf), json.dumps(TEXTS | NUMBERS).encode()]


def best_seconds(search: Callable[[], object]) -> float:
    def seconds() -> float:
        start = time.monotonic()
        search()
        return time.monotonic() - start

    return min(seconds() for _ in range(3))


def measure(cluster: Cluster, registry: str, topic: str, value: bytes, megabytes: int) -> None:
    count = megabytes * 1_000_000 // len(value)
    line = json.dumps({"value_base64": base64.b64encode(value).decode()}).encode() + b"\n"
    produce = cluster.command(f"produce {topic} --create --input json")
    subprocess.run(produce, input=line * count, check=True, stdout=subprocess.DEVNULL)
    consume = f"consume {topic} --schema-registry {registry}"
    if json.loads(cluster.run(f"{consume} -n 1")) != TEXTS | NUMBERS:
        raise SystemExit(f"The records of {topic} are not decoded.")

    def console() -> None:
        page = f"topics/{topic}/records?format=json&search=value.status%3Dlost"
        if json.load(OPENER.open(cluster.console + page))["read_records"] != count:
            raise SystemExit("The console's search has stopped early. Lower --megabytes.")

    searches = [console, lambda: cluster.run(f"{consume} --filter value.status=lost")]
    rates = [megabytes / best_seconds(search) for search in searches]
    print(f"{topic:10} {len(value):12} {rates[0]:14.1f} {rates[1]:14.1f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/compare search", description=__doc__)
    parser.add_argument("--tidelog", required=True, help=argparse.SUPPRESS)
    parser.add_argument("--megabytes", type=int, default=100, help="of each format; at least 1")
    args = parser.parse_args()
    if args.megabytes < 1:
        parser.error("expected at least 1 megabyte")
    server = ThreadingHTTPServer(("127.0.0.1", 0), Registry)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    registry = f"http://127.0.0.1:{server.server_port}"
    with dev_cluster(args.tidelog, 1, f"console.schema.registry.url={registry}") as cluster:
        print("format     record bytes   console MB/s   consume MB/s")
        for number, ((kind, _), encoded) in enumerate(zip(SCHEMAS, encodings(), strict=True), 1):
            value = struct.pack(">bi", 0, number) + encoded
            measure(cluster, registry, kind.lower(), value, args.megabytes)


if __name__ == "__main__":
    main()
