"""One run of a scenario on one cluster: its clients, its waits, and what it has seen."""

import asyncio
import time
import uuid
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypeVar
from urllib.parse import quote

from enumeration.timeline import Timeline
from enumeration.wire import Stream

from .administrator import Administrator
from .library import LIBRARIES, settings_of
from .scenario import Scenario
from .verdict import Cost, Outcome, Symptom

Result = TypeVar("Result")

# How long an application waits in one step. Kafka needs longer to replace a node.
STEP_SECONDS, OUTAGE_STEP_SECONDS = 30, 50
EVENT_SECONDS = 90
# As an application would, a run repeats a call or a transaction that may succeed later.
ATTEMPTS = 3


class Stalled(Exception):
    """A step has reached its limit."""


@dataclass(frozen=True)
class Reply:
    # `ok`, or the class of the error.
    kind: str
    text: str

    @property
    def is_ok(self) -> bool:
        return self.kind == "ok"


class Run:
    def __init__(
        self, scenario: Scenario, administrator: Administrator, port: int, reference: Outcome | None
    ) -> None:
        """`port` is the driver's. `reference` is the outcome of Kafka's run, which is in progress."""
        self.scenario, self.administrator = scenario, administrator
        self._port, self._reference = port, reference
        # Also the name of its topic and its group.
        self.name = f"twin-{uuid.uuid4().hex[:10]}"
        self.timeline = Timeline()
        self.outcome = Outcome(trace=self.timeline.lines)
        self._clients: list[Client] = []
        self.clock_start = time.monotonic()

    @property
    def step(self) -> int:
        return len(self.outcome.costs) - 1

    def begin_step(self, text: str) -> None:
        self.outcome.costs.append(Cost())
        self.timeline.note(f"step {self.step}: {text}")

    async def end_step(self) -> None:
        cost = self.outcome.costs[-1]
        cost.ended_at = time.monotonic() - self.clock_start
        cost.requests = await self.administrator.cluster.take_request_counts(self.name)
        self.timeline.note(f"  waited {cost.seconds:.2f} s; requests: {dict(cost.requests)}")

    def observe(self, kind: str, detail: str) -> None:
        symptom = Symptom(self.step, kind, detail)
        if symptom not in self.outcome.symptoms:
            self.outcome.symptoms.add(symptom)
            self.timeline.note(f"  {kind}: {detail}")

    async def wait(self, what: str, condition: Callable[[], object]) -> None:
        """Waits as the application, so the time counts."""
        cost = self.outcome.costs[-1]
        while not condition():
            if cost.seconds >= (limit := self._step_limit()):
                raise Stalled(what)
            began = time.monotonic()
            await self.timeline.until(condition, limit - cost.seconds)
            cost.seconds += time.monotonic() - began

    async def operate(self, event: Awaitable[Result]) -> Result:
        """Waits for the administrator, whose time doesn't count."""
        try:
            return await asyncio.wait_for(event, EVENT_SECONDS)
        except TimeoutError as error:
            notes = getattr(error.__cause__, "__notes__", [])
            raise Stalled(" ".join(["the administrator", *notes])) from None

    async def open(
        self, role: str, name: str, argument: str, on_report: Callable[[list[str]], None]
    ) -> "Client | None":
        """Leaves out the drawn settings that the library refuses, from the last one on."""
        stream = await asyncio.open_connection("127.0.0.1", self._port)
        self._clients.append(client := Client(self, name, stream, on_report))
        listener = next((it for it in ("login", "tls") if it in self.scenario.needs), "plain")
        opening = f"{role} {self.administrator.cluster.bootstrap(listener)} {self.name}.{name}"
        for count in reversed(range(len(self.scenario.settings) + 1)):
            settings = self._settings(role, name, self.scenario.settings[:count])
            reply = await client.call(" ".join([opening, argument, *settings]), attempts=1)
            if reply.kind != "invalid":
                break
        assert reply.kind != "invalid", f"{self.scenario}: {reply.text}"
        if reply.is_ok:
            return client
        self.observe(f"{role} doesn't open", reply.text)
        client.abandon()
        return None

    def abandon_clients(self) -> None:
        for client in self._clients:
            client.abandon()

    def _settings(self, role: str, name: str, drawn: tuple[str, ...]) -> list[str]:
        scenario, user = self.scenario, "guest" if name == "guest" else "app"
        # A static guest would keep its partitions after it has left.
        needs = ["always", *(it for it in scenario.needs if (it, user) != ("static", "guest"))]
        texts = [*(LIBRARIES[scenario.library].needs[it] for it in needs), *drawn]
        if scenario.has("add_partition", "add_topic", "recreate"):
            texts.append(LIBRARIES[scenario.library].needs["refresh"])
        authority = self.administrator.cluster.certificates.authority
        return [
            f"{key}={quote(value.format(name=name, user=user, authority=authority))}"
            for key, value in settings_of(role, texts).items()
        ]

    def _step_limit(self) -> float:
        limit: float = OUTAGE_STEP_SECONDS if self.scenario.outage else STEP_SECONDS
        reference = self._reference
        if reference and self.step < len(reference.costs) and reference.stalled_step is None:
            limit = max(limit, reference.costs[self.step].allowed_seconds)
        return limit


class Client:
    """One connection to the driver."""

    def __init__(
        self, run: Run, name: str, stream: Stream, on_report: Callable[[list[str]], None]
    ) -> None:
        self._run, self._name, self._on_report = run, name, on_report
        self._reader, self._writer = stream
        self._waiting: deque[Callable[[Reply], None]] = deque()
        self._listener = asyncio.create_task(self._listen())

    def post(self, command: str, on_reply: Callable[[Reply], None]) -> None:
        """Queues a command. The driver runs it right after the previous one."""
        self._waiting.append(on_reply)
        self._writer.write(f"{command}\n".encode())

    async def call(self, command: str, attempts: int = ATTEMPTS) -> Reply:
        replies: list[Reply] = []
        self.post(command, replies.append)
        await self._run.wait(f"{self._name}: {command}", lambda: replies)
        [reply] = replies
        self._run.timeline.note(f"  {self._name}: {command} -> {reply.kind} {reply.text}")
        if reply.kind == "retriable" and attempts > 1:
            return await self.call(command, attempts - 1)
        return reply

    async def expect(self, command: str) -> bool:
        """Calls what should succeed."""
        reply = await self.call(command)
        if not reply.is_ok:
            self._run.observe(f"{command.split()[0]} fails", reply.text)
        return reply.is_ok

    def abandon(self) -> None:
        self._listener.cancel()
        self._writer.close()

    async def _listen(self) -> None:
        async for line in self._reader:
            kind, _, text = line.decode().rstrip().partition(" ")
            if kind in ("acknowledged", "failed", "record", "problem"):
                self._on_report([kind, *text.split(" ")])
            else:
                self._waiting.popleft()(Reply(kind, text[:300]))
            self._run.timeline.notify()
