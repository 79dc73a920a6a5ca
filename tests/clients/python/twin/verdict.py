"""Decides how a run on Tidelog is worse than the runs of the same scenario on Kafka."""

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

    @property
    def allowed_seconds(self) -> float:
        syncs = sum(self.requests[api] for api in SYNCED_APIS)
        return TIME_FACTOR * self.seconds + EXTRA_SECONDS + SYNC_SECONDS * syncs


@dataclass(frozen=True, order=True)
class Symptom:
    step: int
    kind: str
    detail: str = field(default="", compare=False)


@dataclass
class Outcome:
    """What the application saw in one run."""

    costs: list[Cost] = field(default_factory=list)
    symptoms: set[Symptom] = field(default_factory=set)
    # The step that never ended, which is the run's last.
    stalled_step: int | None = None
    trace: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Accepted:
    """An entry of accepted.toml."""

    kind: str
    scenario: str
    gain: str
    manual: str

    def covers(self, scenario: Scenario, difference: Symptom) -> bool:
        return bool(
            re.match(self.kind, difference.kind) and re.search(self.scenario, str(scenario))
        )


ACCEPTED = {
    name: Accepted(**entry)
    for name, entry in tomllib.loads(Path(__file__).with_name("accepted.toml").read_text()).items()
}


def differences(tidelog: Outcome, references: list[Outcome]) -> list[Symptom]:
    """Returns what none of Kafka's runs shows. The steps from a stall on Kafka on don't count."""
    stalls = [it.stalled_step for it in references if it.stalled_step is not None]
    steps = min([len(tidelog.costs), *stalls])
    shared = {symptom for it in references for symptom in it.symptoms}
    untimed = {it.kind for it in shared if it.kind.startswith(UNTIMED)}
    found = [it for it in tidelog.symptoms - shared if it.step < steps and it.kind not in untimed]
    for step, cost in enumerate(tidelog.costs[:steps]):
        costs = [it.costs[step] for it in references]
        slowest = max(costs, key=lambda it: it.allowed_seconds)
        if cost.seconds > slowest.allowed_seconds or step == tidelog.stalled_step:
            end = "had not ended after" if step == tidelog.stalled_step else "took"
            detail = f"{end} {cost.seconds:.1f} s; on Kafka {slowest.seconds:.1f} s"
            found.append(Symptom(step, "slow", detail))
        for api, count in cost.requests.items():
            most = max(it.requests[api] for it in costs)
            if count > REQUEST_FACTOR * most + EXTRA_REQUESTS:
                found.append(Symptom(step, f"requests {api}", f"{count}; on Kafka {most}"))
    return sorted(found)


def acceptance(scenario: Scenario, difference: Symptom) -> str | None:
    """Returns the name of the entry that accepts a difference."""
    return next((name for name, it in ACCEPTED.items() if it.covers(scenario, difference)), None)
