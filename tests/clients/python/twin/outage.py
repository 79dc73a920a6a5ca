"""Stops a node once for all the runs that share a cluster."""

import asyncio

from .administrator import Administrator


class Outage:
    def __init__(self, administrator: Administrator, step: str, run_count: int) -> None:
        self._administrator = administrator
        action, number = step.split()
        self._is_restart, self._node = (
            action == "restart",
            administrator.cluster.nodes[int(number) - 1],
        )
        self._run_count = run_count
        self._arrived: set[str] = set()
        self._has_begun = asyncio.Event()
        self._restart: asyncio.Task[None] | None = None

    def arrive(self, run_name: str) -> None:
        """A run has reached its step, or has ended before it."""
        self._arrived.add(run_name)
        if len(self._arrived) == self._run_count and not self._has_begun.is_set():
            if self._is_restart:
                self._restart = asyncio.create_task(self._stop_and_start())
            else:
                self._node.kill()
            self._has_begun.set()

    async def wait_for_begin(self) -> None:
        await self._has_begun.wait()

    async def wait_for_restart(self) -> None:
        """A lost zone stays down until all runs have ended."""
        if self._restart:
            await asyncio.shield(self._restart)

    async def end(self) -> None:
        await self.wait_for_restart()
        if not self._node.process:
            self._node.start()
        await self._administrator.wait_until_healthy()

    async def _stop_and_start(self) -> None:
        await self._node.stop()
        self._node.start()
        await self._administrator.wait_until_healthy()
