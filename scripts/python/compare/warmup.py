"""Repeats a load until a request's processor time stops falling: Java compiles what runs often."""

import math
import time
from collections.abc import Callable

SLICE_SECONDS = 2
SLICES_MAX = 12
RISE = 1.05


def warm_up(measure: Callable[[], float], deadline: float = math.inf) -> list[float]:
    """The rates that `measure` returned, from a cold broker to a warm one."""
    rates: list[float] = []
    while len(rates) < SLICES_MAX and not has_settled(rates) and time.monotonic() < deadline:
        rates.append(measure())
    return rates


def per_processor_second(cpu_seconds: Callable[[], float], measure: Callable[[], float]) -> float:
    """Runs a slice, whose rate `measure` returns. Returns its requests for each second of the
    broker's processor time, which still rise when the disk or the client limits the rate. For a
    broker whose process is unknown, it returns the rate."""
    before = cpu_seconds()
    rate = measure()
    used = cpu_seconds() - before
    return rate * SLICE_SECONDS / used if used else rate


def has_settled(rates: list[float]) -> bool:
    """Whether two slices in a row were no faster than an earlier one, within the noise."""
    return len(rates) > 2 and max(rates[-2:]) <= RISE * max(rates[:-2])
