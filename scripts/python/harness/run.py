"""What both kinds of soak share: their threads and processes, and the problems that end a run."""

import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TypeVar

from harness.checks import Failed

Found = TypeVar("Found")

# The longest wait for a condition.
WAIT_SECONDS_MAX = 240


class Run:
    """One run. The first problem of any thread ends it."""

    def __init__(self) -> None:
        self.started = time.monotonic()
        self.problems: list[str] = []
        self.counts: Counter[str] = Counter()
        self.has_ended = False
        self.processes: list[subprocess.Popen[bytes]] = []
        # Guards the counts, and keeps a thread from leaving a process behind after the end.
        self.lock = threading.Lock()

    def end(self) -> None:
        """Kills the adopted processes. The errors that this causes are no problems."""
        with self.lock:
            self.has_ended = True
        for process in self.processes:
            process.kill()
        for process in self.processes:
            process.wait()

    def adopt(self, process: "subprocess.Popen[bytes]") -> "subprocess.Popen[bytes]":
        with self.lock:
            if self.has_ended:
                process.kill()
            self.processes = [each for each in self.processes if each.returncode is None]
            self.processes.append(process)
        return process

    def spawn(self, tasks: Sequence[Callable[[], None]]) -> list[threading.Thread]:
        threads = [threading.Thread(target=self.guard, args=[task], daemon=True) for task in tasks]
        for thread in threads:
            thread.start()
        return threads

    def guard(self, task: Callable[[], None]) -> None:
        try:
            task()
        except Failed as failure:
            self.fail(str(failure))
        except Exception as error:  # noqa: BLE001 - any error of a thread must end the run
            self.fail(f"{getattr(task, 'func', task).__name__}: {error!r}")

    def fail(self, problem: str) -> None:
        if not self.has_ended:
            self.problems.append(problem)
            self.say(f"PROBLEM {problem}")

    def expect(self, what: str, holds: Callable[[], bool], backoff_seconds: float = 0.1) -> None:
        if not self.eventually(holds, backoff_seconds):
            raise Failed(f"not within {WAIT_SECONDS_MAX} s: {what}")

    def wait_for(self, what: str, find: Callable[[], Found | None]) -> Found:
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while (found := find()) is None:
            if time.monotonic() > deadline:
                raise Failed(f"not within {WAIT_SECONDS_MAX} s: {what}")
            time.sleep(0.5)
        return found

    def eventually(self, holds: Callable[[], bool], backoff_seconds: float = 0.1,
                   seconds_max: float = WAIT_SECONDS_MAX) -> bool:
        deadline = time.monotonic() + seconds_max
        while not holds():
            if time.monotonic() > deadline:
                return False
            time.sleep(backoff_seconds)
        return True

    def count(self, what: str, number: int = 1) -> None:
        with self.lock:
            self.counts[what] += number

    def say(self, text: str) -> None:
        if not self.has_ended:
            minutes, seconds = divmod(int(time.monotonic() - self.started), 60)
            print(f"{minutes // 60}:{minutes % 60:02}:{seconds:02} {text}\n", end="", flush=True)
