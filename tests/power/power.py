"""Cuts the power of Tidelog's disks below real file systems, and checks all acknowledgements.

docs/internals/power-cuts.md describes the cases.
"""

import argparse
import faulthandler
import json
import multiprocessing
import os
import random
import shutil
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from power_disk import MIB, MKFS, compile_device
from power_rig import Rig, Setup
from power_scenarios import (
    ACTIVITIES,
    SMALL_WAL_BYTES,
    compaction_without_room,
    control,
    first_starts,
    full_disk,
    under_load,
    warning,
)

# A complete run fails without these, because it would then prove too little.
REQUIRED_COUNTS = ["cuts that dropped writes", *(f"rounds with {name}" for name in ACTIVITIES)]


@dataclass(frozen=True)
class Case:
    """A scenario, and the rig on which it runs for each file system."""

    scenario: Callable[[Rig, int], None]
    cuts: int
    nodes: int = 1
    has_wal_disk: bool = False
    settings: Sequence[str] = ()
    file_systems: Sequence[str] = ("ext4", "xfs", "btrfs")


CASES = {
    "control": Case(control, 20, settings=["wal.durability=page-cache"]),
    "warning": Case(warning, 0, file_systems=list(MKFS)),
    "full-disk": Case(full_disk, 4),
    "compaction": Case(compaction_without_room, 10, file_systems=("ext4", "xfs"),
                       settings=[f"wal.file.bytes={MIB}", f"wal.max.bytes={SMALL_WAL_BYTES}"]),
    "first-start": Case(first_starts, 10),
    "first-start-wal-dir": Case(first_starts, 6, has_wal_disk=True),
    "first-start-cluster": Case(first_starts, 8, nodes=3),
    "load": Case(under_load, 32),
    "load-wal-dir": Case(under_load, 14, has_wal_disk=True),
    "load-large": Case(partial(under_load, has_large_batches=True), 6,
                       settings=[f"wal.tail.max.bytes={12 * MIB}"]),
    "load-cluster": Case(under_load, 15, nodes=3),
}


def main() -> int:
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    home = Path(tempfile.mkdtemp(prefix="tidelog-power-")).resolve()
    print(f"seed {arguments.seed}; the nodes' logs are in {home}", flush=True)
    program, failures = compile_device(home), []
    totals: Counter[str] = Counter()
    for name, file_system in arguments.runs:
        case, directory = CASES[name], home / f"{name}-{file_system}"
        setup = Setup(arguments.binary, program, file_system, arguments.latency_us, case.nodes,
                      case.has_wal_disk, [*case.settings, *arguments.set])
        print(f"\n{name} on {file_system}", flush=True)
        directory.mkdir()
        if not succeeds(partial(run_case, case, setup, directory, arguments)):
            failures.append(f"{name} --fs {file_system} --seed {arguments.seed}")
            continue
        totals.update(json.loads((directory / "counts.json").read_text()))
        shutil.rmtree(directory)
    if not (arguments.cases or arguments.cuts):
        failures += [f"there were no {name}" for name in REQUIRED_COUNTS if not totals[name]]
    print(json.dumps(totals, indent=2, sort_keys=True))
    if failures:
        print(*(f"FAILED: {each}" for each in failures), f"Logs and data are in {home}", sep="\n")
        return 1
    shutil.rmtree(home)
    print(f"PASSED: {totals['cuts']} cuts with seed {arguments.seed}")
    return 0


def succeeds(task: Callable[[], None]) -> bool:
    """Runs the task in a child process, because nothing else ends a client that is retrying."""
    process = multiprocessing.get_context("fork").Process(target=task)
    process.start()
    try:
        process.join()
    except KeyboardInterrupt:
        process.terminate()
        process.join()
        sys.exit("interrupted")
    return process.exitcode == 0


def run_case(case: Case, setup: Setup, directory: Path, arguments: argparse.Namespace) -> None:
    os.setsid()  # only the parent's signal interrupts the case, so none interrupts the cleanup
    with ExitStack() as cleanup:
        rig = Rig(setup, directory, f"{arguments.seed} {directory.name}", cleanup)
        try:
            rig.guard(partial(case.scenario, rig, arguments.cuts or case.cuts))
        except KeyboardInterrupt:
            rig.fail("interrupted")
        finally:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            rig.end()
        if rig.problems:
            with open(directory / "client-stacks.txt", "w") as stacks:
                faulthandler.dump_traceback(stacks)
            rig.save_data()
    (directory / "counts.json").write_text(json.dumps(rig.counts))
    sys.stdout.flush()
    os._exit(bool(rig.problems))  # the clients would wait for the killed nodes before they close


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/power/run", description=__doc__)
    add = parser.add_argument
    add("cases", nargs="*", metavar="CASE", help=f"default: all of {', '.join(CASES)}")
    add("--fs", choices=MKFS, help="runs the cases only on this file system")
    add("--cuts", type=int, help="of each case on each file system; default: the case's own number")
    add("--latency-us", type=int, default=0, help="added to each read, write and flush; default: 0")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of all nodes")
    add("--seed", type=int, default=random.randrange(1 << 32),
        help="decides the cuts and the records, but not the timing of threads")
    add("--binary", required=True, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    for is_valid, error in [
        (set(arguments.cases) <= CASES.keys(), f"CASE: expected {', '.join(CASES)}"),
        (arguments.cuts is None or arguments.cuts > 0, "--cuts: expected a positive number"),
        (arguments.latency_us >= 0, "--latency-us: expected 0 or more"),
        (shutil.which(arguments.binary), f"TIDELOG_BIN: {arguments.binary} is not a program"),
    ]:
        if not is_valid:
            parser.error(error)
    arguments.runs = [(name, each) for name in arguments.cases or CASES
                      for each in ([arguments.fs] if arguments.fs else CASES[name].file_systems)]
    return arguments


if __name__ == "__main__":
    sys.exit(main())
