"""Stands between the producers of one case and the broker, and spoils one request."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress

from .broker import Broker
from .cases import REQUEST_DELAYS, Action, Case, Step
from .timeline import Timeline
from .wire import Batch, Request, Stream, read_frame, write_frame

RELEASED_BY = {"Produce": Action.DELAY_TO_PRODUCE, "EndTxn": Action.DELAY_TO_END_TXN}


class Proxy:
    port: int

    def __init__(self, case: Case, client_id: str, broker: Broker, timeline: Timeline) -> None:
        self.case, self.client_id, self.broker, self.timeline = case, client_id, broker, timeline
        self.steps: list[Step] = []
        # The rounds in which a partition had several batches in flight.
        self.pipelined_rounds: set[int] = set()
        # Whether the client has got the error, lost its connection, or timed out.
        self.has_fired = False
        # Whether a delayed request has yet to reach the broker and be processed.
        self.is_delaying = False
        self.is_released = False
        self.has_held_batch = False
        self._holds_batches = False
        self.round = 1
        self._connections: list[asyncio.Task[None]] = []

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as tasks:

            def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                if not server.is_serving():
                    return writer.close()
                connection = Connection(self, len(self._connections) + 1, (reader, writer))
                self._connections.append(tasks.create_task(connection.run()))

            with closing(server := await asyncio.start_server(accept, "127.0.0.1", 0)):
                self.port = server.sockets[0].getsockname()[1]
                yield
            for task in self._connections:
                task.cancel()

    @contextmanager
    def holding_batches(self) -> Iterator[None]:
        """Keeps Produce requests from the broker, so that several are in flight."""
        self._holds_batches, self.has_held_batch = True, False
        try:
            yield
        finally:
            self._holds_batches = False
            self.timeline.notify()

    async def hold_batch(self) -> None:
        self.has_held_batch = True
        self.timeline.notify()
        await self.timeline.until(lambda: not self._holds_batches)

    def has_seen(self, value: str) -> bool:
        return Step(self.round, "Produce", value) in self.steps

    async def end_round(self) -> None:
        self.round += 1
        await self.release(Action.DELAY_PAST_ROUND)

    async def release(self, action: Action | None) -> None:
        """If the action's time has come, lets the broker process the delayed request."""
        fault = self.case.fault
        if self.is_delaying and fault and fault.action == action and self.round > fault.step.round:
            self.is_released = True
            self.timeline.note("proxy: releases the delayed request")
            await self.timeline.until(lambda: not self.is_delaying)

    def register(self, request: Request) -> Action | None:
        """Records the request's steps, and returns the action that spoils it, if any."""
        steps = [Step(self.round, request.api, detail) for detail in request.details()]
        new = [step for step in steps if step not in self.steps]
        self.steps += new
        return self.case.fault.action if self.case.fault and self.case.fault.step in new else None

    def advertise(self, response: bytes) -> bytes:
        host = self.broker.advertised_host.encode()
        return response.replace(host + self.broker.port.to_bytes(4), host + self.port.to_bytes(4))


class Connection:
    """Forwards one request at a time. Like TCP, it never reorders the requests of a connection."""

    _broker: Stream

    def __init__(self, proxy: Proxy, number: int, client: Stream) -> None:
        self._proxy, self._number = proxy, number
        self._reader, self._writer = client
        self._until = proxy.timeline.until
        self._code = proxy.case.fault.code if proxy.case.fault else 0
        self._queue: deque[tuple[Request, Action | None]] = deque()
        self._rejected: list[Batch] = []

    async def run(self) -> None:
        broker = self._proxy.broker
        with closing(self._writer):
            self._broker = await asyncio.open_connection(broker.host, broker.port)
            with closing(self._broker[1]):
                await asyncio.gather(self._receive(), self._serve())

    async def _receive(self) -> None:
        proxy = self._proxy
        with closing(self._writer), suppress(EOFError, ConnectionError):
            while True:
                request = Request(await read_frame(self._reader), proxy.broker.input_topic)
                if request.client_id != proxy.client_id:
                    break  # the port belonged to an earlier case
                self._queue.append((request, proxy.register(request)))
                in_flight = [batch.partition for it, _ in self._queue for batch in it.batches]
                if len(set(in_flight)) < len(in_flight):
                    proxy.pipelined_rounds.add(proxy.round)
                proxy.timeline.notify()
        self._note("closed")

    async def _serve(self) -> None:
        proxy = self._proxy
        with closing(self._writer), suppress(EOFError, ConnectionError):
            while await self._until(lambda: self._queue):
                request, action = self._queue[0]
                if request.batches:
                    await proxy.hold_batch()
                if action:
                    self._note(f"FAULT {action}: {request}")
                    await self._spoil(request, action)
                elif self._follows_rejection(request):
                    self._respond_with_error(request)
                else:
                    await proxy.release(RELEASED_BY.get(request.api))
                    self._respond(await self._forward(request))

    async def _spoil(self, request: Request, action: Action) -> None:
        match action:
            case Action.LOSE_REQUEST:
                self._disconnect()
            case Action.LOSE_RESPONSE:
                await self._forward_queue()
                self._disconnect()
            case Action.DELAY_RESPONSE:
                responses = await self._forward_queue()
                await self._wait_for_timeout()
                for response in responses:
                    self._respond(response)
            case Action.ERROR_BEFORE:
                self._rejected = request.batches
                self._respond_with_error(request)
            case Action.OVERTAKE:
                # The client gets all responses before its application aborts. A later rejection
                # would hold up librdkafka's abort with any broker: see docs/clients.md.
                responses = [await self._forward(it) for it, _ in list(self._queue)[1:]]
                self._respond_with_error(request)
                for response in responses:
                    self._respond(response)
            case Action.ERROR_AFTER:
                await self._forward(request)
                self._respond_with_error(request)
            case _:
                assert action in REQUEST_DELAYS
                return await self._delay_queue()
        self._fire()

    async def _delay_queue(self) -> None:
        proxy = self._proxy
        proxy.is_delaying = True
        await self._wait_for_timeout()
        # A client that keeps the connection can only move on if the connection breaks.
        self._writer.close()
        self._fire()
        await self._until(lambda: proxy.is_released)
        try:
            await self._forward_queue()
        except (EOFError, ConnectionError):
            self._note("the broker rejects the delayed request by closing the connection")
        self._disconnect()
        proxy.is_delaying = False
        proxy.timeline.notify()

    async def _wait_for_timeout(self) -> None:
        # kafkajs keeps the connection. It has one request in flight, so another shows the timeout.
        is_kafkajs = self._proxy.case.library == "kafkajs"
        await self._until(lambda: self._writer.is_closing() or is_kafkajs and len(self._queue) > 1)

    def _follows_rejection(self, request: Request) -> bool:
        follows = any(batch.follows(it) for batch in request.batches for it in self._rejected)
        partitions = {batch.partition for batch in request.batches}
        if follows:
            partitions -= {it.partition for it in self._rejected}
            new = [batch for batch in request.batches if batch.partition in partitions]
            self._rejected = self._rejected + new
        else:
            self._rejected = [it for it in self._rejected if it.partition not in partitions]
        return follows

    async def _forward_queue(self) -> list[bytes]:
        return [await self._forward(request) for request, _ in list(self._queue)]

    async def _forward(self, request: Request) -> bytes:
        write_frame(self._broker[1], request.frame)
        response = await read_frame(self._broker[0])
        if request.api:
            self._note(f"{request} -> {request.describe_response(response)}")
        return self._proxy.advertise(response)

    def _respond_with_error(self, request: Request) -> None:
        response = request.error_response(self._code)
        self._note(f"{request} -> {request.describe_response(response)} from the proxy")
        self._respond(response)

    def _respond(self, response: bytes) -> None:
        self._queue.popleft()
        write_frame(self._writer, response)

    def _disconnect(self) -> None:
        self._queue.clear()
        self._writer.close()

    def _fire(self) -> None:
        self._proxy.has_fired = True
        self._proxy.timeline.notify()

    def _note(self, text: str) -> None:
        self._proxy.timeline.note(f"connection {self._number}: {text}")
