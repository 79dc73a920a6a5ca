"""Runs one client of a Python library for each connection.

usage: python -m driver librdkafka|kafka-python|aiokafka
"""

import contextlib
import importlib
import socketserver
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import unquote

from .common import InvalidSettings

ABANDON_SECONDS = 2
LIBRARY = importlib.import_module(f".with_{sys.argv[1].replace('-', '_')}", __package__)


class Handler(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True
    client: Any = None

    def handle(self) -> None:
        commands = ThreadPoolExecutor(1)
        with contextlib.suppress(ConnectionError):
            for line in self.rfile:
                commands.submit(self.respond, line.decode())
        try:
            commands.submit(self.abandon).result(ABANDON_SECONDS)
        except TimeoutError:
            self.abandon()  # a call hangs, and kafka-python then keeps a core busy

    def respond(self, line: str) -> None:
        try:
            self.execute(*line.split())
            self.reply("ok")
        except InvalidSettings as error:
            self.reply(f"invalid {error.__cause__!r}")
        except Exception as error:  # noqa: BLE001 (the libraries also raise built-in errors)
            self.reply(f"{LIBRARY.classify(error)} {error!r}")

    def abandon(self) -> None:
        client, self.client = self.client, None  # librdkafka's threads end with the last reference
        if client:
            client.abandon()

    def execute(self, command: str, *words: str) -> None:
        if command == "settings":
            self.reply(f"settings {' '.join(LIBRARY.setting_names())}")
        elif command in ("producer", "consumer", "admin"):
            address, name, argument, *settings = words
            config = {key: unquote(value) for key, value in (it.split("=") for it in settings)}
            client_type = getattr(LIBRARY, command.capitalize())
            self.client = client_type(address, name, argument, config, self.reply)
            if argument == "transactional":
                self.client.init()
        else:
            getattr(self.client, command)(*words)

    def reply(self, line: str) -> None:
        with contextlib.suppress(OSError):  # a closing producer still reports its records
            self.request.sendall(line.replace("\n", " ").encode() + b"\n")


class Server(socketserver.ThreadingTCPServer):
    request_queue_size = 128


with Server(("127.0.0.1", 0), Handler) as server:
    print(server.server_address[1], flush=True)
    server.serve_forever()
