"""Spoils each request of stock producers in turn, on one node of Tidelog or Apache Kafka."""

import argparse
import asyncio
import re
import resource
import signal
import sys
from collections import Counter
from pathlib import Path

from .broker import Broker
from .cases import SCRIPTS, Behaviour, Case, with_faults
from .drivers import LIBRARIES, start_driver
from .known_failures import KNOWN_FAILURES, known_failure
from .runner import Result, Runner

# If all drivers start at once, Java's first round can time out on a busy machine.
DRIVER_SLOTS = asyncio.Semaphore(3)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m enumeration", description=__doc__)
    add = parser.add_argument
    add("address", help="the broker's HOST:PORT on this machine")
    add("--library", action="append", choices=LIBRARIES, help="may be repeated (default: all)")
    add("--only", default="", metavar="REGEX", help="runs the faults whose case names match")
    add("--idle", action="store_true", help="no faults; needs a short producer.id.expiration.ms")
    add("--taken-over", nargs="+", default=[], metavar="TOPIC",
        help="runs only `overtake`, in these topics, which the broker has just taken over")
    add("--control", action="store_true", help="succeeds if the broker has each known failure")
    add("--jobs", type=int, default=32, help="how many cases run at a time")
    add("--tools", type=Path, default=Path(sys.prefix).parent, help="what scripts/setup fills")
    add("--verbose", action="store_true", help="prints all traces, and the drivers' logs")
    arguments = parser.parse_args()
    if arguments.control:
        arguments.library = sorted({it.cases.split("/")[0] for it in KNOWN_FAILURES})
        arguments.only = "|".join(it.cases for it in KNOWN_FAILURES)
    return arguments


async def main(arguments: argparse.Namespace) -> bool:
    broker = Broker(arguments.address)
    await asyncio.wait_for(broker.prepare(), 120)
    runner = Runner(broker, arguments.jobs, arguments.taken_over)
    libraries = arguments.library or LIBRARIES
    counts = await asyncio.gather(*(run_library(it, runner, arguments) for it in libraries))
    for library, verdicts in zip(libraries, counts, strict=True):
        summary = ", ".join(f"{count} {verdict}" for verdict, count in sorted(verdicts.items()))
        print(f"{library}: {verdicts.total()} cases: {summary or 'NONE MATCHES'}")
    if arguments.control:
        return all(any(verdicts[it.name] for verdicts in counts) for it in KNOWN_FAILURES)
    return all(verdicts and not verdicts["FAILED"] for verdicts in counts)


async def run_library(library: str, runner: Runner, arguments: argparse.Namespace) -> Counter[str]:
    async with DRIVER_SLOTS, start_driver(library, arguments.tools, arguments.verbose) as port:
        if arguments.idle:
            cases = [Case(library, script, Behaviour.IDLE) for script in SCRIPTS]
        else:
            clean = await asyncio.gather(*(runner.run(Case(library, it), port) for it in SCRIPTS))
            if any(it.violations for it in clean):
                return Counter(report(it, arguments.verbose) for it in clean)
            cases = [case for it in clean for case in with_faults(it.case, it.steps)]
            cases = [it for it in cases if it.needs_takeover == bool(arguments.taken_over)]
        runs = [runner.run(case, port) for case in cases if re.search(arguments.only, str(case))]
        return Counter([report(await it, arguments.verbose) for it in asyncio.as_completed(runs)])


def report(result: Result, is_verbose: bool) -> str:
    """Prints a result if it is of interest, and returns its verdict."""
    verdict = "passed"
    if result.violations:
        verdict = known_failure(str(result.case), result.violations) or "FAILED"
    if result.violations or is_verbose:
        found = "; ".join(" ".join(violation) for violation in result.violations)
        print(f"{verdict} {result.case}: {found}", flush=True)
    if verdict == "FAILED" or is_verbose:
        print(*result.trace, "", sep="\n", flush=True)
    return verdict


if __name__ == "__main__":
    # asyncio cancels `main` at SIGINT, which ends the drivers.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    _, open_files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files_max, open_files_max))
    sys.exit(0 if asyncio.run(main(parse_arguments())) else 1)
