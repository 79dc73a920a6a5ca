"""Repeats each difference until chance can't explain it, and shrinks its scenario."""

from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from .scenario import Scenario
from .twins import Pair
from .verdict import Symptom, acceptance, differences

Runner = Callable[[list[Scenario]], Awaitable[list[Pair]]]

# How often each round repeats a scenario. After each, a difference must have shown in a quarter
# of Tidelog's runs, at least twice, and in none of Kafka's.
REPEATS = (3, 8, 12)
SHRINK_ROUNDS, SHRINK_REPEATS = 3, 3


@dataclass
class Trial:
    """All runs of one scenario."""

    name: str
    scenario: Scenario
    pairs: list[Pair] = field(default_factory=list)

    def all_differences(self, pair: Pair) -> list[Symptom]:
        return differences(pair.tidelog, [it.kafka for it in self.pairs])

    def findings(self) -> Counter[Symptom]:
        """Counts the runs with each difference that is frequent enough, and isn't accepted."""
        every = (it for pair in self.pairs for it in self.all_differences(pair))
        unaccepted = [it for it in every if not acceptance(self.scenario, it)]
        # After a race, chance decides which step stalls, so all stalls count as the first.
        stalls = [it for it in unaccepted if it.is_stall]
        counts = Counter(stalls[0] if it.is_stall else it for it in unaccepted)
        needed = max(len(self.pairs) // 4, min(len(self.pairs), 2))
        return Counter({it: counts[it] for it in sorted(counts) if counts[it] >= needed})


async def repeat(run: Runner, trials: list[Trial], times: int) -> None:
    queue = [trial for trial in trials for _ in range(times)]
    for trial, pair in zip(queue, await run([it.scenario for it in queue]), strict=True):
        trial.pairs.append(pair)


async def confirm(run: Runner, trials: list[Trial]) -> list[Trial]:
    """Returns the trials whose differences repeat."""
    for times in REPEATS:
        await repeat(run, [it for it in trials if not is_certain(it)], times)
        trials = [it for it in trials if it.findings()]
    return trials


def is_certain(trial: Trial) -> bool:
    runs = len(trial.pairs)
    return runs > 1 + REPEATS[0] and runs in trial.findings().values()


async def shrink(run: Runner, trial: Trial) -> Trial:
    """Removes the steps and settings that the trial's first difference doesn't need."""
    kind = next(iter(trial.findings())).kind

    async def still_differ(candidates: list[Scenario]) -> list[Trial | None]:
        trials = [Trial(trial.name, it) for it in candidates]
        await repeat(run, trials, SHRINK_REPEATS)
        return [it if any(found.kind == kind for found in it.findings()) else None for it in trials]

    for _ in range(SHRINK_ROUNDS):
        scenario, parts = trial.scenario, list(trial.scenario.parts())
        singly = await still_differ([scenario.without([part]) for part in parts])
        needless = [part for part, result in zip(parts, singly, strict=True) if result]
        if not needless:
            break
        # Of two equal steps, either is needless, but not both.
        sizes = range(2, len(needless) + 1)
        together = await still_differ([scenario.without(needless[:size]) for size in sizes])
        trial = min(filter(None, singly + together), key=lambda it: len(list(it.scenario.parts())))
        if together and together[-1]:
            break
    return trial
