"""Records the events of one case, and lets its tasks wait for them."""

import asyncio
import contextlib
import time
from collections.abc import Callable


class Timeline:
    def __init__(self) -> None:
        self.lines: list[str] = []
        self._start = time.monotonic()
        self._changed = asyncio.Event()

    def note(self, text: str) -> None:
        self.lines.append(f"{time.monotonic() - self._start:7.3f} {text}")
        self.notify()

    def notify(self) -> None:
        self._changed.set()
        self._changed.clear()

    async def until(self, condition: Callable[[], object], seconds: float | None = None) -> bool:
        """Evaluates the condition after each event. Returns whether it held in time."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not condition():
                    await self._changed.wait()
        return bool(condition())
