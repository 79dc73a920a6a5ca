"""Stands in front of Kafka's listeners for logins, and loses or delays single messages."""

import socket
import struct
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, IntEnum

HOST = "127.0.0.1"


class Api(IntEnum):
    PRODUCE = 0
    OFFSET_COMMIT = 8
    WRITE_TXN_MARKERS = 27


class Action(Enum):
    LOSE_RESPONSE = "closes the connection in place of the response"
    DELAY_RESPONSE = "holds the response for `seconds`"
    HOLD_REQUEST = "holds the request until `is_released`, even if its sender dies"


@dataclass
class Fault:
    """Hits the next request of one API that names the topic."""

    action: Action
    api: Api
    topic: str
    seconds: float = 0
    has_hit: threading.Event = field(default_factory=threading.Event)
    is_released: threading.Event = field(default_factory=threading.Event)
    # Whether Kafka has responded to the request.
    is_processed: threading.Event = field(default_factory=threading.Event)


class Proxy:
    """Replaces Kafka's advertised addresses in the responses, so that no client bypasses it."""

    def __init__(self, ports: list[int], kafka_ports: list[int]) -> None:
        self.bootstrap = ",".join(f"{HOST}:{port}" for port in ports)
        self._ports = dict(zip(kafka_ports, ports, strict=True))
        self._lock = threading.Lock()
        self._armed: list[Fault] = []
        self._clients: set[socket.socket] = set()
        self._is_reachable = True
        for kafka_port, port in self._ports.items():
            listener = socket.create_server((HOST, port))
            threading.Thread(target=self._accept, args=(listener, kafka_port), daemon=True).start()

    def arm(self, action: Action, api: Api, topic: str, seconds: float = 0) -> Fault:
        fault = Fault(action, api, topic, seconds)
        with self._lock:
            self._armed.append(fault)
        return fault

    def set_reachable(self, is_reachable: bool) -> None:
        with self._lock:
            self._is_reachable = is_reachable
            if not is_reachable:
                for client in self._clients:
                    disconnect(client)

    def _accept(self, listener: socket.socket, kafka_port: int) -> None:
        while True:
            client, _ = listener.accept()
            threading.Thread(target=self._serve, args=(client, kafka_port), daemon=True).start()

    def _serve(self, client: socket.socket, kafka_port: int) -> None:
        """Forwards one request at a time, which is also how Kafka reads a connection."""
        with self._lock:
            if not self._is_reachable:
                client.close()
                return
            self._clients.add(client)
        with suppress(OSError, EOFError), socket.create_connection((HOST, kafka_port)) as kafka:
            for connection in (client, kafka):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
            while True:
                self._exchange(client, kafka)
        with self._lock:
            self._clients.remove(client)
        client.close()

    def _exchange(self, client: socket.socket, kafka: socket.socket) -> None:
        request = read_frame(client)
        fault = self._take_fault(request)
        if fault and fault.action == Action.HOLD_REQUEST:
            fault.is_released.wait()
        kafka.sendall(request)
        response = read_frame(kafka)
        if fault:
            fault.is_processed.set()
            if fault.action == Action.LOSE_RESPONSE:
                raise EOFError
            time.sleep(fault.seconds)
        for kafka_port, port in self._ports.items():
            response = response.replace(address(kafka_port), address(port))
        client.sendall(response)

    def _take_fault(self, request: bytes) -> Fault | None:
        with self._lock:
            for fault in self._armed:
                if fault.api == int.from_bytes(request[4:6]) and fault.topic.encode() in request:
                    self._armed.remove(fault)
                    fault.has_hit.set()
                    return fault
        return None


def address(port: int) -> bytes:
    return HOST.encode() + struct.pack(">i", port)


def read_frame(connection: socket.socket) -> bytes:
    """Returns a message with its length."""
    length = read_exactly(connection, 4)
    return length + read_exactly(connection, int.from_bytes(length))


def read_exactly(connection: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        if not (chunk := connection.recv(count - len(data))):
            raise EOFError
        data += chunk
    return data


def disconnect(connection: socket.socket) -> None:
    with suppress(OSError):  # the peer may have closed it
        connection.shutdown(socket.SHUT_RDWR)
