"""Waits for conditions, repeats work in the background, and prints the test's log."""

import os
import threading
import time
from collections.abc import Callable
from typing import TypeVar

Value = TypeVar("Value")

TIMEOUT_SECONDS = 240
BEGAN = time.monotonic()


def note(text: str) -> None:
    # One write, so that the lines of threads don't mix.
    os.write(1, f"{time.monotonic() - BEGAN:6.1f} {text}\n".encode())


def wait_until(what: str, condition: Callable[[], Value | None]) -> Value:
    """Returns the condition's first true value."""
    began = time.monotonic()
    while not (value := condition()):
        waited = time.monotonic() - began
        assert waited < TIMEOUT_SECONDS, f"not within {TIMEOUT_SECONDS} s: {what}"
        time.sleep(min(0.05 + waited / 5, 1))
    return value


class Repeater:
    """Calls a function again and again in a thread, until it is stopped or the function fails."""

    def __init__(self, step: Callable[[], object], pause_seconds: float) -> None:
        self._stopping = threading.Event()
        self._has_failed = True
        self._thread = threading.Thread(target=self._run, args=(step, pause_seconds), daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        self._thread.join(TIMEOUT_SECONDS)
        assert not self._has_failed, "a background thread hangs, or has printed its exception"

    def _run(self, step: Callable[[], object], pause_seconds: float) -> None:
        while not self._stopping.is_set():
            step()
            self._stopping.wait(pause_seconds)
        self._has_failed = False
