"""Measures one node's schema registry: its start with many schemas, reads by id, and writes."""

import argparse
import json
import os
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

CONNECTIONS = 32
WRITES = 200


def schema(number: int) -> str:
    """Returns an Avro schema of about 500 bytes."""
    fields = [{"name": f"field_{number}_{it}", "type": "int", "default": 0} for it in range(9)]
    return json.dumps({"type": "record", "name": "R", "fields": fields}, separators=(",", ":"))


def stored_record(number: int) -> str:
    version = {"subject": f"topic{number // 5}-value", "version": number % 5 + 1}
    key = json.dumps({"keytype": "SCHEMA", **version, "magic": 1}, separators=(",", ":"))
    value = json.dumps({**version, "id": number + 1, "schema": schema(number)})
    return json.dumps({"key": key, "value": value}) + "\n"


@contextmanager
def node(tidelog: str, directory: str) -> Iterator[dict[str, Any]]:
    """Runs a node, and yields its addresses."""
    flags = "--listen 127.0.0.1:0 --admin 127.0.0.1:0 --registry 127.0.0.1:0 -o json"
    command = [tidelog, "serve", "--data-dir", directory, *flags.split()]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        try:
            assert process.stdout
            yield json.loads(process.stdout.readline())
        finally:
            process.send_signal(signal.SIGTERM)


def request(port: int, path: str, body: object = None) -> int:
    connection = HTTPConnection("127.0.0.1", port, timeout=60)
    method, text = ("GET", None) if body is None else ("POST", json.dumps(body))
    connection.request(method, path, text, {"Content-Type": "application/json"})
    status = connection.getresponse().status
    connection.close()
    return status


def processor_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def read_ids(port: int, schemas: int, seconds: float) -> int:
    """Keeps one request in progress on each connection, and returns the number of responses."""
    connections = [socket.create_connection(("127.0.0.1", port)) for _ in range(CONNECTIONS)]
    count, end = 0, time.monotonic() + seconds
    while time.monotonic() < end:
        for connection in connections:
            count += 1
            number = count * 7919 % schemas + 1
            connection.sendall(b"GET /schemas/ids/%d HTTP/1.1\r\nHost: a\r\n\r\n" % number)
        for connection in connections:
            response = connection.recv(65536)
            if not (response.startswith(b"HTTP/1.1 200") and response.endswith(b"}")):
                raise SystemExit(f"A read has failed: {response!r}")
    return count


def measure(ready: dict[str, Any], launched: float, schemas: int, seconds: float) -> None:
    port, pid = int(ready["schema_registry_url"].rpartition(":")[2]), ready["pid"]
    while (status := request(port, f"/schemas/ids/{schemas}")) != 200:
        if status != 503 or time.monotonic() - launched > 120:
            raise SystemExit(f"The last schema has the status {status}.")
    print(f"start until the last of {schemas} schemas is read: {time.monotonic() - launched:.2f} s")
    resident = int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    print(f"the node's resident memory: {resident / 1e6:.0f} MB")

    before = processor_seconds(pid)
    reads = read_ids(port, schemas, seconds)
    per_core = reads / (processor_seconds(pid) - before)
    print(f"reads by id: {reads / seconds:.0f}/s, {per_core:.0f} per second of the node's CPU time")

    began = time.monotonic()
    for number in range(schemas, schemas + WRITES):
        if request(port, f"/subjects/new{number}/versions", {"schema": schema(number)}) != 200:
            raise SystemExit("A registration has failed.")
    print(f"a registration: {(time.monotonic() - began) / WRITES * 1000:.1f} ms")


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/compare registry", description=__doc__)
    parser.add_argument("--tidelog", required=True, help=argparse.SUPPRESS)
    parser.add_argument("--schemas", type=int, default=50_000)
    parser.add_argument("--seconds", type=float, default=5, help="of the reads")
    args = parser.parse_args()
    if args.schemas < 1 or args.seconds < 1:
        parser.error("expected at least 1 schema and 1 second")
    with tempfile.TemporaryDirectory() as directory:
        with node(args.tidelog, directory) as ready:
            records = "".join(map(stored_record, range(args.schemas))).encode()
            for line in [
                "topic create _schemas --config cleanup.policy=compact",
                "produce _schemas --input json --schema-registry=",
            ]:
                command = [args.tidelog, *line.split(), "-b", ready["bootstrap_servers"]]
                subprocess.run(command, input=records, check=True, stdout=subprocess.DEVNULL)
        launched = time.monotonic()
        with node(args.tidelog, directory) as ready:
            measure(ready, launched, args.schemas, args.seconds)


if __name__ == "__main__":
    main()
