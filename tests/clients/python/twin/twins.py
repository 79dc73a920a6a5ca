"""Runs scenarios side by side, each on both clusters at the same time."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from .administrator import Administrator
from .application import Application
from .cluster import Cluster
from .outage import Outage
from .run import Run
from .scenario import Scenario
from .verdict import Outcome

START_SECONDS = 180


@dataclass(frozen=True)
class Pair:
    kafka: Outcome
    tidelog: Outcome


@dataclass(frozen=True)
class Twins:
    kafka: Administrator
    tidelog: Administrator
    driver_ports: dict[str, int]
    jobs: int
    starts_per_second: float

    async def run(self, scenarios: list[Scenario]) -> list[Pair]:
        by_outage: dict[str | None, list[int]] = defaultdict(list)
        for index, scenario in enumerate(scenarios):
            by_outage[scenario.outage].append(index)
        pairs: dict[int, Pair] = {}
        slots, turn = asyncio.Semaphore(self.jobs), asyncio.Lock()

        async def run_one(index: int, outages: list[Outage]) -> None:
            async with slots:
                # On a saturated machine, chance would decide which broker is slower.
                async with turn:
                    await asyncio.sleep(1 / self.starts_per_second)
                pairs[index] = await self._run_pair(scenarios[index], outages)

        # The long ones begin first, so that they don't run alone at the end.
        quiet = sorted(by_outage.pop(None, []), key=lambda it: -idle_seconds(scenarios[it]))
        await asyncio.gather(*(run_one(index, []) for index in quiet))
        for step, indexes in by_outage.items():
            assert step
            count = -(-len(indexes) // self.jobs)
            for wave in (indexes[first::count] for first in range(count)):
                outages = [Outage(it, step, len(wave)) for it in (self.kafka, self.tidelog)]
                await asyncio.gather(*(run_one(index, outages) for index in wave))
                await asyncio.wait_for(asyncio.gather(*(it.end() for it in outages)), START_SECONDS)
        return [pairs[index] for index in range(len(scenarios))]

    async def _run_pair(self, scenario: Scenario, outages: list[Outage]) -> Pair:
        port = self.driver_ports[scenario.library]
        kafka = Run(scenario, self.kafka, port, None)
        tidelog = Run(scenario, self.tidelog, port, kafka.outcome)
        runs = zip((kafka, tidelog), outages or (None, None), strict=True)
        await asyncio.gather(*(Application(run, outage).play() for run, outage in runs))
        return Pair(kafka.outcome, tidelog.outcome)


@asynccontextmanager
async def start_clusters(
    home: Path, nodes: int, tools: Path, binary: Path
) -> AsyncIterator[tuple[Administrator, Administrator]]:
    """Yields the administrators of Kafka and of Tidelog."""
    kafka, tidelog = (Administrator(Cluster(home, nodes, tools, it)) for it in (None, binary))
    async with AsyncExitStack() as stack:
        for administrator in (kafka, tidelog):
            await stack.enter_async_context(administrator.cluster.running())
            stack.callback(administrator.close)
        await asyncio.wait_for(asyncio.gather(kafka.prepare(), tidelog.prepare()), START_SECONDS)
        yield kafka, tidelog


def idle_seconds(scenario: Scenario) -> int:
    return sum(int(step.split()[1]) for step in scenario.steps if step.startswith("idle"))
