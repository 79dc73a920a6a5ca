"""A minimal S3 server on the loopback address, whose reads take a set time. It checks no keys."""

import os
import re
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

BUCKET = "bucket"
PIECE_BYTES = 1 << 20
# The controller reads the end of a node's last pack, which is no larger than this.
READ_PACK_BYTES_MAX = 9 << 20


class Store(ThreadingHTTPServer):
    """One bucket. Without `keeps_chunks`, it discards records, so that it needs no disk."""

    request_queue_size = 256

    def __init__(self, directory: Path, read_seconds: float, keeps_chunks: bool) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.directory, self.read_seconds, self.keeps_chunks = directory, read_seconds, keeps_chunks
        self.lock = threading.Lock()
        # The file and the size of each object.
        self.objects: dict[str, tuple[Path, int]] = {}
        self.written_bytes = self.read_bytes = 0

    def settings(self) -> list[str]:
        """The settings of a node that uses this store."""
        return [f"remote.storage.url=s3://{BUCKET}",
                f"remote.storage.s3.endpoint=http://127.0.0.1:{self.server_port}",
                "remote.storage.s3.access.key.id=any", "remote.storage.s3.secret.access.key=any"]


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Store

    def handle(self) -> None:
        with suppress(ConnectionError):  # a node was stopped, or has cancelled its request
            super().handle()

    def log_message(self, format: str, *args: object) -> None:
        pass

    def key(self) -> str:
        return unquote(urlsplit(self.path).path).removeprefix(f"/{BUCKET}/")

    def do_PUT(self) -> None:
        store, key, size = self.server, self.key(), int(self.headers["Content-Length"])
        is_kept = store.keeps_chunks or not (key.endswith(".chunk") or size > READ_PACK_BYTES_MAX)
        path = store.directory / uuid.uuid4().hex if is_kept else Path(os.devnull)
        with path.open("wb") as file:
            for start in range(0, size, PIECE_BYTES):
                file.write(self.rfile.read(min(PIECE_BYTES, size - start)))
        with store.lock:
            is_refused = "If-None-Match" in self.headers and key in store.objects
            if not is_refused:
                store.objects[key] = (path, size)
                store.written_bytes += size
        self.respond(412 if is_refused else 200)

    def do_GET(self) -> None:
        store = self.server
        time.sleep(store.read_seconds)
        if query := dict(parse_qsl(urlsplit(self.path).query)):
            self.respond(200, self.listing(query.get("prefix", "")))
        elif found := store.objects.get(self.key()):
            self.send_object(*found)
        else:
            self.respond(404, "<Error><Code>NoSuchKey</Code></Error>")

    def listing(self, prefix: str) -> str:
        with self.server.lock:
            below = {key.removeprefix(prefix): size
                     for key, (_, size) in self.server.objects.items() if key.startswith(prefix)}
        objects = [f"<Contents><Key>{prefix}{name}</Key><Size>{size}</Size>"
                   "<LastModified>2000-01-01T00:00:00Z</LastModified></Contents>"
                   for name, size in below.items() if "/" not in name]
        folders = {f"<CommonPrefixes><Prefix>{prefix}{name.split('/')[0]}/</Prefix>"
                   "</CommonPrefixes>" for name in below if "/" in name}
        return f"<ListBucketResult>{''.join([*objects, *folders])}</ListBucketResult>"

    def send_object(self, path: Path, size: int) -> None:
        wanted = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        start, end = (int(wanted[1]), min(int(wanted[2]) + 1, size)) if wanted else (0, size)
        self.send_response(206 if wanted else 200)
        self.send_header("Content-Range", f"bytes {start}-{end - 1}/{size}")
        self.send_header("Content-Length", str(end - start))
        self.end_headers()
        with path.open("rb") as file:
            self.connection.sendfile(file, start, end - start)
        with self.server.lock:
            self.server.read_bytes += end - start

    def respond(self, status: int, body: str = "") -> None:
        self.send_response(status)
        self.send_header("ETag", '"any"')
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())


@contextmanager
def running_store(directory: Path, read_seconds: float, keeps_chunks: bool) -> Iterator[Store]:
    with Store(directory, read_seconds, keeps_chunks) as store:
        threading.Thread(target=store.serve_forever, daemon=True).start()
        try:
            yield store
        finally:
            store.shutdown()
