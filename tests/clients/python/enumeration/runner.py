"""Runs cases concurrently, each with its own proxy, and collects their violations."""

import asyncio
import uuid
from collections.abc import Iterator
from dataclasses import dataclass

from .application import Application
from .broker import Broker
from .cases import SCRIPTS, Case, Step
from .check import Stored, Violation, violations
from .drivers import PIPELINING
from .proxy import Proxy
from .timeline import Timeline

# Below the libraries' transaction timeouts, which would hide a transaction that stays open.
READ_SECONDS = 30


@dataclass(frozen=True)
class Result:
    case: Case
    violations: list[Violation]
    steps: list[Step]
    trace: list[str]


class Runner:
    def __init__(self, broker: Broker, jobs: int, topics: list[str]) -> None:
        self._broker, self._jobs = broker, asyncio.Semaphore(jobs)
        # A topic costs more than a case, so a case that passes leaves its topic to another.
        self._free_topics = list(topics)

    async def run(self, case: Case, driver_port: int) -> Result:
        async with self._jobs:
            free = self._free_topics
            topic = free.pop() if free else await self._broker.create_topic()
            proxy = Proxy(case, uuid.uuid4().hex[:12], self._broker, Timeline())
            found = await self._find_violations(proxy, driver_port, topic)
            if not found:
                free.append(topic)
            return Result(case, found, proxy.steps, proxy.timeline.lines)

    async def _find_violations(self, proxy: Proxy, driver_port: int, topic: str) -> list[Violation]:
        starts = await self._broker.end_offsets(topic)
        application = Application(proxy, driver_port, topic)
        async with proxy.listening():
            await application.run()
        found = [*application.violations, *untested(proxy)]
        try:
            stored = await asyncio.wait_for(self._read(proxy, topic, starts), READ_SECONDS)
        except TimeoutError:
            return [*found, ("blocked", "a transaction stays open")]
        proxy.timeline.note(str(stored))
        found += violations(application.attempts, application.reports, stored)
        if not proxy.case.fault and len(application.attempts) > len(SCRIPTS[proxy.case.script]):
            found.append(("error", "the application had to repeat a round"))
        return found

    async def _read(self, proxy: Proxy, topic: str, starts: list[int]) -> Stored:
        partitions = [
            [record async for record in self._broker.read_committed(topic, partition, start)]
            for partition, start in enumerate(starts)
        ]
        return Stored(partitions, await self._broker.stable_offsets(proxy.client_id))


def untested(proxy: Proxy) -> Iterator[Violation]:
    """Yields a violation if the case didn't test what its name says."""
    case = proxy.case
    if case.fault and (not proxy.has_fired or proxy.is_delaying):
        yield "untested", "the fault didn't happen"
    must_pipeline = not case.fault and case.library in PIPELINING
    if must_pipeline and len(SCRIPTS[case.script]) not in proxy.pipelined_rounds:
        yield "untested", "only one batch was in flight"
