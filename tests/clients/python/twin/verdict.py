"""Decides how a run on Tidelog is worse than the runs of the same scenario on Kafka."""

import math
import re
import tomllib
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from .scenario import Scenario

TIME_FACTOR, EXTRA_SECONDS = 3, 2.0
# Tidelog syncs each of these requests, and Kafka doesn't.
SYNCED_APIS, SYNC_SECONDS = ("Produce", "OffsetCommit"), 0.005
REQUEST_FACTOR, EXTRA_REQUESTS = 5, 20
# A client may notice these in any later step, so their step doesn't count.
UNTIMED = ("consumer error", "fatal error")


@dataclass
class Cost:
    """How long the application waited in one step, and what its clients sent."""

    seconds: float = 0.0
    requests: Counter[str] = field(default_factory=Counter)
    # The seconds from the run's start, or from its outage, to the step's end.
    ended_at: float = 0.0

    @property
    def allowed_seconds(self) -> float:
        syncs = sum(self.requests[api] for api in SYNCED_APIS)
        return TIME_FACTOR * self.seconds + EXTRA_SECONDS + SYNC_SECONDS * syncs


@dataclass(frozen=True, order=True)
class Symptom:
    step: int
    kind: str
    detail: str = field(default="", compare=False)
    # By how much a slow step has exceeded its limit.
    excess_seconds: float = field(default=0.0, compare=False)

    @property
    def is_stall(self) -> bool:
        return self.excess_seconds == math.inf


@dataclass
class Outcome:
    """What the application saw in one run."""

    costs: list[Cost] = field(default_factory=list)
    symptoms: set[Symptom] = field(default_factory=set)
    # The step that never ended, which is the run's last.
    stalled_step: int | None = None
    trace: list[str] = field(default_factory=list)

    @property
    def working_steps(self) -> int:
        """Counts the steps before the application stalled or lost a record."""
        ends = [it.step for it in self.symptoms if it.kind == "lost"]
        return min([*ends, len(self.costs) if self.stalled_step is None else self.stalled_step])


@dataclass(frozen=True)
class Accepted:
    """An entry of accepted.toml."""

    gain: str
    manual: str
    kind: str | None = None
    scenario: str = ""
    unreached: str | None = None
    excess_seconds_max: float = 0.0

    def covers(self, scenario: Scenario, difference: Symptom) -> bool:
        if self.kind is None:
            return False
        matches = re.match(self.kind, difference.kind) and re.search(self.scenario, str(scenario))
        return bool(matches) and difference.excess_seconds <= self.excess_seconds_max


ACCEPTED = {
    name: Accepted(**entry)
    for name, entry in tomllib.loads(Path(__file__).with_name("accepted.toml").read_text()).items()
}


def differences(tidelog: Outcome, references: list[Outcome]) -> list[Symptom]:
    """Returns what none of Kafka's runs shows. Only steps that work on Kafka count."""
    steps = min([len(tidelog.costs), *(it.working_steps for it in references)])
    shared = {symptom for it in references for symptom in it.symptoms}
    untimed = {it.kind for it in shared if it.kind.startswith(UNTIMED)}
    found = [it for it in tidelog.symptoms - shared if it.step < steps and it.kind not in untimed]
    for step, cost in enumerate(tidelog.costs[:steps]):
        slowest = max((it.costs[step] for it in references), key=lambda it: it.allowed_seconds)
        excess = cost.seconds - slowest.allowed_seconds
        detail = f"{cost.seconds:.1f} s; on Kafka {slowest.seconds:.1f} s"
        # A client's backoff can end in any step, so only a run that is behind Kafka's is slow.
        is_behind = cost.ended_at >= slowest.ended_at
        if step == tidelog.stalled_step:
            found.append(Symptom(step, "slow", f"had not ended after {detail}", math.inf))
        elif excess > 0 and is_behind:
            found.append(Symptom(step, "slow", f"took {detail}", excess))
        for api, count in cost.requests.items():
            # A consumer works in the background, so Kafka may get its requests in another step.
            most = max(it.requests[api] for run in references for it in run.costs)
            if count > REQUEST_FACTOR * most + EXTRA_REQUESTS:
                found.append(Symptom(step, f"requests {api}", f"{count}; on Kafka {most}"))
    return sorted(found)


def acceptance(scenario: Scenario, difference: Symptom) -> str | None:
    """Returns the name of the entry that accepts a difference."""
    return next((name for name, it in ACCEPTED.items() if it.covers(scenario, difference)), None)
