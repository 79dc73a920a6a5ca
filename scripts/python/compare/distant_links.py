"""Proxies that delay all traffic in both directions, as the network between two zones does."""

import argparse
import asyncio
import selectors
import socket
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

READ_BYTES = 1 << 20
# The reads that may be in transit in one direction of a connection.
IN_TRANSIT_MAX = 1024
CONTROL_ROUND_TRIPS = 50
CLOSE_SECONDS_MAX = 5

# Gets a port, and returns a new one that leads to it.
Proxy = Callable[[int], int]


class DistantLinks:
    """Opens proxies on loopback, which run on another thread's event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, one_way_seconds: float) -> None:
        self.loop, self.one_way_seconds = loop, one_way_seconds

    def proxy(self, port: int) -> int:
        """Returns a new port that leads to `port`."""
        opening = asyncio.start_server(partial(self.forward, port), "127.0.0.1", 0,
                                       limit=READ_BYTES)
        server = asyncio.run_coroutine_threadsafe(opening, self.loop).result()
        return int(server.sockets[0].getsockname()[1])

    def round_trip_ms(self) -> float:
        """The median time in which a byte passes a proxy and returns."""
        with (socket.create_server(("127.0.0.1", 0)) as listener,
              socket.create_connection(("127.0.0.1", self.proxy(listener.getsockname()[1]))) as near,
              listener.accept()[0] as far):
            times = []
            for _ in range(CONTROL_ROUND_TRIPS):
                started = time.perf_counter()
                near.sendall(b"x")
                far.sendall(far.recv(1))
                near.recv(1)
                times.append(time.perf_counter() - started)
        return 1000 * statistics.median(times)

    async def forward(self, port: int, reader: asyncio.StreamReader,
                      writer: asyncio.StreamWriter) -> None:
        try:
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port,
                                                                   limit=READ_BYTES)
        except OSError:  # the node has not started yet, or has ended
            writer.close()
            return
        await asyncio.gather(self.copy(reader, far_writer), self.copy(far_reader, writer))

    async def copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Writes each read after the delay, while it goes on reading."""
        in_transit: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(IN_TRANSIT_MAX)
        delivery = asyncio.create_task(deliver(in_transit, writer))
        with suppress(OSError):
            while data := await reader.read(READ_BYTES):
                await in_transit.put((time.monotonic() + self.one_way_seconds, data))
        await in_transit.put((0, b""))
        await delivery


async def deliver(in_transit: asyncio.Queue[tuple[float, bytes]],
                  writer: asyncio.StreamWriter) -> None:
    """Writes each piece when it is due, and closes the connection at an empty one."""
    while True:
        due, data = await in_transit.get()
        if not data:
            writer.close()
            return
        await asyncio.sleep(due - time.monotonic())
        if not writer.is_closing():
            writer.write(data)
            with suppress(OSError):  # the other direction notices that too, and ends this one
                await writer.drain()


async def await_connections() -> None:
    """Lets the proxies notice that their connections are closed."""
    if others := asyncio.all_tasks() - {asyncio.current_task()}:
        await asyncio.wait(others, timeout=CLOSE_SECONDS_MAX)


@contextmanager
def distant_links(one_way_ms: float) -> Iterator[DistantLinks]:
    """The proxies stop at the block's end."""
    # The default selector, epoll, rounds each wait up to whole milliseconds.
    loop = asyncio.SelectorEventLoop(selectors.SelectSelector())
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    try:
        yield DistantLinks(loop, one_way_ms / 1000)
    finally:
        asyncio.run_coroutine_threadsafe(await_connections(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()


def add_round_trip(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--round-trip-ms", type=float, default=0, metavar="MS",
                        help="the round trip between the nodes of a cluster; clients stay near")


def proxy_between_nodes(round_trip_ms: float, stack: ExitStack) -> tuple[Proxy | None, str]:
    """A proxy if a round trip is wanted, and a sentence with the one that it really has."""
    if round_trip_ms <= 0:
        return None, ""
    links = stack.enter_context(distant_links(round_trip_ms / 2))
    # The proxy's own work is a part of the round trip.
    excess_ms = links.round_trip_ms() - round_trip_ms
    links.one_way_seconds = max(links.one_way_seconds - excess_ms / 2000, 0)
    return links.proxy, f" A round trip between them takes {links.round_trip_ms():.2f} ms."
