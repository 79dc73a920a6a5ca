"""A client for the node's HTTP ports, which keeps its connection and times the requests."""

import json
import time
from http.client import HTTPConnection
from typing import Any

from compare.features.wire import expect

SECONDS_MAX = 60


class WebClient:
    """`seconds` is the sum of its round trips."""

    def __init__(self, address: str) -> None:
        self.connection = HTTPConnection(address, timeout=SECONDS_MAX)
        self.seconds = 0.0

    def text(self, path: str, body: object = None) -> str:
        """Sends a GET, or a POST with the body as JSON."""
        method, data = ("GET", None) if body is None else ("POST", json.dumps(body).encode())
        started = time.perf_counter()
        self.connection.request(method, path, data, {"Content-Type": "application/json"})
        response = self.connection.getresponse()
        content = response.read()
        self.seconds += time.perf_counter() - started
        expect(f"the status of {path} ({content[:200]!r})", response.status, 200)
        return content.decode()

    def json(self, path: str, body: object = None) -> Any:
        return json.loads(self.text(path, body))
