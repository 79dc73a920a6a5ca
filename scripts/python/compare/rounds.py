"""Detects rounds that other processes disturbed, and repeats them."""

import os
import statistics
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

# Published figures come from at least this many undisturbed rounds.
ROUNDS_MIN = 3
ATTEMPTS_MAX = 4
# A run is disturbed if other processes and the hypervisor took more of the processors than this.
STRANGERS_MAX = 0.15
# With fewer samples, the 99th percentile is just the maximum.
P99_SAMPLES_MIN = 100
# PF_KTHREAD in the flags of /proc/PID/stat.
KERNEL_THREAD_FLAG = 0x0020_0000
# The process that simulates the device of scripts/with-volume.
VOLUME_SIMULATOR = "tidelog-volume"

Result = TypeVar("Result")


class TooBusy(SystemExit):
    """Every attempt at a round was disturbed."""


class Repeats:
    """How many more disturbed rounds a comparison with --allow-disturbed repeats."""

    def __init__(self, count: str) -> None:
        self.left = int(count)

    def take(self) -> bool:
        self.left -= 1
        return self.left >= 0


def repeat_disturbed(name: str, measure: Callable[[], tuple[Result, float]],
                     allow_disturbed: bool = False, repeats: Repeats | None = None) -> Result:
    """The first undisturbed result. `measure` also returns the share that other processes took."""
    shares = []
    for attempt in range(1, ATTEMPTS_MAX + 1):
        result, share = measure()
        if share <= STRANGERS_MAX:
            return result
        if allow_disturbed and not (attempt == 1 and repeats and repeats.take()):
            return result
        shares.append(f"{share:.0%}")
        print(f"{name}: attempt {attempt} of {ATTEMPTS_MAX} is discarded, because other processes "
              f"took {share:.0%} of the processors", file=sys.stderr, flush=True)
    raise TooBusy(f"{name} was disturbed {ATTEMPTS_MAX} times: other processes took "
                  f"{', '.join(shares)} of the processors, and the limit is {STRANGERS_MAX:.0%}. "
                  "Stop other work on this machine, or use "
                  "--allow-disturbed to print figures without publishing them.")


def disturbance(shares: list[float]) -> str:
    return (f"Other processes and the hypervisor took {statistics.median(shares):.0%} of the "
            f"processors in the median run, and at most {max(shares):.0%}")


class DisturbanceMeter:
    """Measures the processor time that neither this script nor the brokers under test use.

    Kernel threads don't count, because they write the brokers' page cache to disk. Nor does a
    simulated volume, which is that disk.
    """

    def __init__(self, broker_cpu_seconds: float = 0) -> None:
        self.started = time.monotonic()
        self.kernel_threads = kernel_thread_seconds()
        self.other_seconds = busy_seconds_outside_script() - broker_cpu_seconds

    def share(self, broker_cpu_seconds: float) -> float:
        """The share of all processors since the meter was created."""
        used = busy_seconds_outside_script() - broker_cpu_seconds - self.other_seconds
        used -= sum(seconds - self.kernel_threads.get(pid, 0)
                    for pid, seconds in kernel_thread_seconds().items())
        return max(used, 0) / (time.monotonic() - self.started) / (os.cpu_count() or 1)


def busy_seconds_outside_script() -> float:
    """The machine's busy and stolen time, less that of this script and its finished children."""
    ticks = Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:9]
    user, nice, system, _, _, interrupts, soft_interrupts, stolen = map(int, ticks)
    busy = user + nice + system + interrupts + soft_interrupts + stolen
    return busy / os.sysconf("SC_CLK_TCK") - sum(os.times()[:4])


def kernel_thread_seconds() -> dict[str, float]:
    """The processor time of each kernel thread and simulated volume, by process id. A container
    shows no kernel threads."""
    found = {}
    for file in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # the process has ended
            name, rest = file.read_text(errors="replace").rsplit(")", 1)
            fields = rest.split()
            if int(fields[6]) & KERNEL_THREAD_FLAG or name.endswith(f"({VOLUME_SIMULATOR}"):
                ticks = int(fields[11]) + int(fields[12])
                found[file.parent.name] = ticks / os.sysconf("SC_CLK_TCK")
    return found
