"""The remote store of a soak of operations: an S3 server that can fail or slow down."""

import io
import re
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import unquote

from harness.run import Run
from harness.s3 import BUCKET, Handler, Store


class FaultyStore(Store):
    """One bucket for all clusters."""

    def __init__(self, directory: Path, run: Run) -> None:
        directory.mkdir()
        super().__init__(directory, read_seconds=0, keeps_chunks=True)
        self.RequestHandlerClass = FaultyHandler
        self.run = run
        # Returns the status 503, after a PUT or a deletion has taken effect or instead of that.
        self.fails_after = self.fails_before = False
        self.delay_seconds = 0.0
        # A folder whose chunks wait, their keys, and the event that they wait for.
        self.delayed: tuple[str, set[str], threading.Event] | None = None

    @contextmanager
    def delaying_chunks(self, folder: str) -> Iterator[set[str]]:
        """Lets the uploads of chunks into a folder wait while the block runs. Yields their keys."""
        self.delayed = (folder, set(), threading.Event())
        _, keys, resumed = self.delayed
        yield keys
        self.delayed = None
        resumed.set()

    def handle_error(self, request: object, client_address: object) -> None:
        self.run.fail(f"the store can't serve a request: {sys.exception()!r}")


class FaultyHandler(Handler):
    server: FaultyStore

    def parse_request(self) -> bool:
        """Receives the whole body first, so that a killed node leaves no part of an object."""
        if not super().parse_request():
            return False
        size = int(self.headers.get("Content-Length", 0))
        self.body = self.rfile.read(size)
        time.sleep(self.server.delay_seconds)
        if len(self.body) < size:
            self.close_connection = True
        elif self.server.fails_before:
            self.fail()
        else:
            return True
        return False

    def do_PUT(self) -> None:
        """Stores or copies an object."""
        if "x-amz-copy-source" not in self.headers:
            self.wait_if_delayed()
            connection, self.rfile = self.rfile, io.BytesIO(self.body)
            try:
                super().do_PUT()
            finally:
                self.rfile = connection
            return
        source = unquote(self.headers["x-amz-copy-source"]).lstrip("/").removeprefix(f"{BUCKET}/")
        with self.server.lock:
            if found := self.server.objects.get(source):
                self.server.objects[self.key()] = found
        if found:
            self.respond(200, '<CopyObjectResult><ETag>"any"</ETag></CopyObjectResult>')
        else:
            self.respond(404, "<Error><Code>NoSuchKey</Code></Error>")

    def wait_if_delayed(self) -> None:
        if delayed := self.server.delayed:
            folder, keys, resumed = delayed
            if folder in self.key() and self.key().endswith(".chunk"):
                keys.add(self.key())
                resumed.wait()

    def do_POST(self) -> None:
        """Deletes a batch of objects."""
        keys = re.findall("<Key>(.*?)</Key>", self.body.decode())
        with self.server.lock:
            for key in keys:
                self.server.objects.pop(key, None)  # its file stays, for a GET that is in flight
        deleted = "".join(f"<Deleted><Key>{key}</Key></Deleted>" for key in keys)
        self.respond(200, f"<DeleteResult>{deleted}</DeleteResult>")

    def respond(self, status: int, body: str = "") -> None:
        if self.server.fails_after:
            self.fail()
        else:
            super().respond(status, body)

    def fail(self) -> None:
        super().respond(503, "<Error><Code>ServiceUnavailable</Code></Error>")
