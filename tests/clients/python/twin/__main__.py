"""Runs generated applications on Apache Kafka and on Tidelog, and reports each difference."""

import argparse
import asyncio
import resource
import shlex
import signal
import sys
import tempfile
import time
from collections import Counter
from contextlib import AsyncExitStack, closing
from pathlib import Path

from enumeration.drivers import start_driver
from harness.cluster import show_log_ends

from .generator import generate
from .library import LIBRARIES
from .scenario import Scenario
from .search import Trial, confirm, repeat, shrink
from .twins import Pair, Twins, start_clusters
from .verdict import acceptance

STARTED = time.monotonic()
# Otherwise, the clients' many threads would starve the broker that has fewer.
DRIVER_NICENESS = 10


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/twin", description=__doc__)
    add = parser.add_argument
    add("--binary", type=Path, required=True, help="the build of Tidelog")
    add("--tools", type=Path, required=True, help="what scripts/setup fills")
    add("--nodes", type=int, choices=(1, 3), default=1, help="the size of both clusters")
    add("--seeds", type=seeds, default=range(100), help="such as 0..100, or 3,17 (default: 0..100)")
    add("--scenario", type=Scenario.parse, action="append", help="runs this JSON instead of seeds")
    add("--times", type=int, default=1, help="how often each scenario runs at first")
    add("--jobs", type=int, default=50, help="how many scenarios run at a time")
    add("--rate", type=float, default=1.5, help="how many start each second (default: 1.5)")
    add("--shrink", type=int, default=3, metavar="COUNT", help="how many findings to shrink")
    add("--traces", type=Path, metavar="FOLDER", help="gets the traces of every scenario")
    return parser.parse_args()


def seeds(text: str) -> list[int]:
    bounds = [[int(number) for number in part.split("..")] for part in text.split(",")]
    return [seed for it in bounds for seed in (range(*it) if len(it) == 2 else it)]


async def main(arguments: argparse.Namespace, home: Path) -> bool:
    trials = [Trial(f"scenario {at}", it) for at, it in enumerate(arguments.scenario or [])]
    trials = trials or [
        Trial(f"seed {it}", generate(it, arguments.nodes)) for it in arguments.seeds
    ]
    async with AsyncExitStack() as stack:
        ports = {}
        for name in sorted({it.scenario.library for it in trials}):
            driver = start_driver(LIBRARIES[name].driver, arguments.tools, False, DRIVER_NICENESS)
            ports[name] = await stack.enter_async_context(driver)
        if not all([await covers_settings(name, port) for name, port in ports.items()]):
            return False
        clusters = start_clusters(home, trials[0].scenario.nodes, arguments.tools, arguments.binary)
        twins = Twins(
            *await stack.enter_async_context(clusters), ports, arguments.jobs, arguments.rate
        )
        try:
            return await search(twins, trials, arguments)
        finally:
            if arguments.traces:
                save_traces(trials, arguments.traces)


async def covers_settings(name: str, port: int) -> bool:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):
        writer.write(b"settings\n")
        _, *own_names = (await reader.readline()).decode().split()
        await reader.readline()
    mismatches = LIBRARIES[name].mismatches(own_names)
    for mismatch in mismatches:
        say(f"twin/libraries/{name}.toml: {mismatch}")
    return not mismatches


async def search(twins: Twins, trials: list[Trial], arguments: argparse.Namespace) -> bool:
    say(f"running {len(trials)} scenarios")
    await repeat(twins.run, trials, arguments.times)
    failed = [it.name for it in trials if it.pairs[0].kafka.working_steps <= len(it.scenario.steps)]
    say(f"{len(failed)} stall or lose records on Kafka, and count up to there: {', '.join(failed)}")
    accepted = Counter(name for it in trials for name in acceptances(it))
    say(f"accepted differences: {dict(accepted)}")
    suspects = [it for it in trials if it.findings()]
    for trial in suspects:
        say(f"to repeat: {describe(trial)}")
    confirmed = await confirm(twins.run, suspects)
    for trial in confirmed:
        say(f"DIFFERENT {describe(trial)}")
    for number, trial in enumerate(confirmed):
        report(await shrink(twins.run, trial) if number < arguments.shrink else trial)
    say(f"{len(trials)} scenarios, {len(suspects)} repeated, {len(confirmed)} different")
    is_conclusive = len(failed) <= max(len(trials) // 3, 3)
    if not is_conclusive:
        say("too many scenarios failed on Kafka; run them on an idle machine, or lower --rate")
    return is_conclusive and not confirmed


def acceptances(trial: Trial) -> set[str]:
    names = (acceptance(trial.scenario, it) for it in trial.all_differences(trial.pairs[0]))
    return {name for name in names if name}


def describe(trial: Trial) -> str:
    found = [
        f"step {it.step} ({trial.scenario.action(it.step)}) in {count} of {len(trial.pairs)} runs: "
        f"{it.kind}: {it.detail}"
        for it, count in trial.findings().items()
    ]
    return f"{trial.name}, {trial.scenario.library} {trial.scenario.delivery}: {'; '.join(found)}"


def report(trial: Trial) -> None:
    first = next(iter(trial.findings()))
    pair = next(it for it in trial.pairs if first in trial.all_differences(it))
    print(f"\n==== {describe(trial)}\n{traces(pair)}")
    print(f"Repeat it: scripts/twin --times 4 --scenario {shlex.quote(str(trial.scenario))}\n")


def traces(pair: Pair) -> str:
    return "\n".join(["---- Kafka", *pair.kafka.trace, "---- Tidelog", *pair.tidelog.trace])


def save_traces(trials: list[Trial], folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for trial in trials:
        text = "\n".join([str(trial.scenario), *map(traces, trial.pairs), ""])
        (folder / f"{trial.name.replace(' ', '-')}.txt").write_text(text)


def say(text: str) -> None:
    print(f"{time.monotonic() - STARTED:5.0f} s: {text}", flush=True)


if __name__ == "__main__":
    # asyncio cancels `main` at SIGINT, which ends the drivers and the nodes.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    _, open_files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files_max, open_files_max))
    with tempfile.TemporaryDirectory(prefix="twin-") as folder:
        try:
            is_same = asyncio.run(main(parse_arguments(), Path(folder)))
        except Exception:
            show_log_ends(Path(folder))
            raise
    sys.exit(0 if is_same else 1)
