"""Writes a comparison's table, and decides if it may be published."""

import shlex
from typing import NamedTuple

from compare.loads import all_loads
from compare.rounds import ROUNDS_MIN, STRANGERS_MAX, disturbance
from compare.tables import BEHIND, DIRECTIONS, Results, table
from compare.warmup import has_settled

FLAT_OUT = ["p4", "p100", "p100x20", "p1000", "p10000"]
SINGLE = ["1x1", "32x1", "256x1"]
STEADY = ["paced100", "steady16", "steady100", "steady10000"]
# These subjects are only printed.
UNPUBLISHED = ["tidelog-cached"]
# The figures that are published for a simulated volume with all their printed rows. It also gets
# the usual rows of the p99.
VOLUME_KEYS = ["sustained", "mb", "written"]


class Section(NamedTuple):
    """The rows of one figure. The terminal shows those of `printed` instead, if it has any."""

    title: str
    key: str
    published: list[str]
    printed: list[str]


SECTIONS = [
    Section("Sustained write rate, MB/s ↑", "sustained", [*FLAT_OUT, "stock"], []),
    Section("Write rate during the load, MB/s ↑", "mb", [*FLAT_OUT, "stock"], []),
    Section("Requests/s ↑", "rate", SINGLE, []),
    Section("Records/s ↑", "rate", ["stock"], []),
    Section("Produce latency, median, ms ↓", "p50", ["1x1", "steady16"],
            FLAT_OUT + SINGLE + STEADY),
    Section("Produce latency, p99, ms ↓", "p99", ["1x1", "paced100"], FLAT_OUT + SINGLE + STEADY),
    Section("Producer to consumer, median, ms ↓", "trip_p50", ["steady100"], STEADY),
    Section("Producer to consumer, p99, ms ↓", "trip_p99", ["steady100", "steady10000"], STEADY),
    Section("Catch-up, MB/s ↑", "drain_mb", ["backlog"], []),
    Section("Producers' p99 before a catch-up, ms ↓", "before_p99", [], ["backlog"]),
    Section("Producers' p99 during a catch-up, ms ↓", "meanwhile_p99", [], ["backlog"]),
    Section("Reading 1 GB from the disk, MB/s ↑", "cold", ["restart"], []),
    Section("Bytes written for each byte of a replica ↓", "written", ["p100", "p10000"],
            [*FLAT_OUT, "stock"]),
    Section("Processor time for a request, µs ↓", "cpu", ["p100", "p10000", "1x1", "32x1"],
            FLAT_OUT + SINGLE + STEADY),
    Section("Processor time for a record, µs ↓", "cpu", ["stock"], []),
    Section("Processor, % of a core", "core_percent", [], FLAT_OUT + SINGLE + STEADY),
    Section("Java's compiler, % of that", "compiler_percent", [], FLAT_OUT + SINGLE + STEADY),
    Section("Resident memory, MiB ↓", "resident_mib", ["p100", "p10000"], FLAT_OUT),
    Section("Idle memory, MiB ↓", "idle_mib", ["start"], []),
    Section("Time to the first response, ms ↓", "start_ms", ["start"], []),
    Section("Restart with an empty log, ms ↓", "empty_restart_ms", ["restart"], []),
    Section("Restart with 1 GB written, ms ↓", "restart_ms", ["restart"], []),
]


def rounds_min(is_volume: bool) -> int:
    """One round is enough on a simulated volume, whose fixed budgets set the rates."""
    return 1 if is_volume else ROUNDS_MIN


def objections(results: Results) -> list[str]:
    """The reasons not to publish these results, one a line."""
    found, needed = warnings(results), rounds_min(bool(results.setup.get("volume")))
    if results.setup["in_memory"]:
        found.append("* The data was in memory, where a sync costs nothing")
    if results.setup.get("volume") and results.setup["nodes"] > 1:
        found.append("* The figures of a simulated volume are published only for one node")
    if results.setup["brokers"]:
        found.append("* Runs against another --broker can't be checked for disturbance")
    subjects = [each for each in results.setup["subjects"] if each["name"] not in UNPUBLISHED]
    if not {"tidelog", "kafka"} <= {subject["name"] for subject in subjects}:
        found.append("* Pair X was not measured")
    for subject in subjects:
        name = subject["name"]
        for load in (load for load in results.setup["loads"] if load in subject["loads"]):
            total = len(results.rounds.get((load, name), {}))
            if total < needed:
                found.append(f"* {load} of {name} has {total} of the {needed} rounds needed")
            elif not results.values(load, name, "strangers"):
                found.append(f"* {load} of {name} was not checked for disturbance in every round")
    return found


def why_incomplete(results: Results, load: str) -> str:
    failed = [subject["title"] for subject in results.setup["subjects"]
              if any(found.get("errors")
                     for found in results.rounds.get((load, subject["name"]), {}).values())]
    return f"{' and '.join(failed)} had errors" if failed else "too few rounds were undisturbed"


def warnings(results: Results) -> list[str]:
    """Why not to trust some of the figures, a line each."""
    lines = []
    each = [(load, subject, number, found) for (load, subject), rounds in
            sorted(results.rounds.items()) for number, found in sorted(rounds.items())]
    busy = max((found.get("strangers") or 0 for *_, found in each), default=0)
    if busy > STRANGERS_MAX:
        lines.append(f"* **The machine was not idle**: others took up to {busy:.0%} of its "
                     "processors during a run, and the figures say little")
    rising = {(subject, load) for _, subject, _, found in each
              for load, rates in found.get("warm_up", {}).items() if not has_settled(rates)}
    lines += [f"* **Still warming up**: {subject} was getting faster in `{load}` when measuring "
              "began" for subject, load in sorted(rising)]
    lines += [f"* **Errors** in {load} of {subject}, round {number}: {', '.join(found['errors'])}"
              for load, subject, number, found in each if found.get("errors")]
    return lines


def tables(results: Results, is_published: bool) -> str:
    """The table of what was measured, then its conditions."""
    subjects = [subject for subject in results.setup["subjects"]
                if not (is_published and subject["name"] in UNPUBLISHED)]
    head = [DIRECTIONS, *(title for subject in subjects
                          for title in [subject["title"], "ratio"][:1 + ("of" in subject)])]
    lines = [head, ["---", *["--:"] * (len(head) - 1)]]
    for title, key, published, printed in SECTIONS:
        if is_published and results.setup.get("volume") and key != "p99":
            published = (printed or published) if key in VOLUME_KEYS else []
        loads = [load for load in (published if is_published else printed or published)
                 if any(results.values(load, subject["name"], key) for subject in subjects)]
        if loads:
            lines += [[f"**{title}**"], *(row(results, load, key, subjects) for load in loads)]
    text = table(lines)
    if BEHIND in text:
        text += (f"\n{BEHIND} This broker fell behind the schedule, so its latency is that of a "
                 "growing queue and is left out.\n")
    return text + "\n" + described(results)


def row(results: Results, load: str, key: str, subjects: list[dict[str, str]]) -> list[str]:
    """A cell for each subject, and beside it the ratio of its pair."""
    cells = [all_loads(results.setup["nodes"], results.setup["seconds"])[load].title]
    for subject in subjects:
        cells.append(results.cell(load, subject["name"], key))
        if "of" in subject:
            cells.append(results.ratio(load, subject["of"], key))
    return cells


def described(results: Results) -> str:
    """What was measured on what, and what speaks against it."""
    setup = results.setup
    command = ["scripts/compare", *(["--nodes", setup["nodes"]] if setup["nodes"] > 1 else []),
               *(["--dir", "VOLUME"] if setup.get("volume") else []),
               *(["--wal-dir", "WAL_VOLUME"] if setup.get("has_wal_dir") else []),
               "--loads", ",".join(setup["loads"]), "--rounds", rounds(results),
               "--duration", setup["seconds"], "--warmup", setup["warmup"],
               "--pairs", ",".join(setup["pairs"]),
               *(word for each in setup["brokers"] for word in ["--broker", each]),
               *(["--in-memory"] if setup["in_memory"] else [])]
    lines = [f"{measured_on(results)} A ratio is Tidelog's figure over the other's. Ranges are "
             "over the rounds.", "",
             f"* Command: `{shlex.join(map(str, command))}`",
             *(f"* {what}: {value}" for what, value in setup["described"].items())]
    if results.values("disk", "alone", "mb"):
        lines.append(f"* Disk: writes a new file at {results.cell('disk', 'alone', 'mb')} MB/s "
                     "without a broker, with a sync after each 64 MiB")
    shares = [share for load, subject in results.rounds
              for share in results.values(load, subject, "strangers").values()]
    if shares:
        lines.append(f"* {disturbance(shares)}")
    shortened = [f"{load} of {subject}" for load, subject in sorted(results.rounds)
                 if any(results.values(load, subject, "is_shortened").values())]
    if shortened:
        lines.append(f"* Runs that ended early at the limit on data: {', '.join(shortened)}")
    return "\n".join([*lines, *warnings(results)]) + "\n"


def rounds(results: Results) -> int:
    """How many rounds every load has."""
    return min((len(found) for (load, _), found in results.rounds.items()
                if load in results.setup["loads"]), default=0)


def measured_on(results: Results) -> str:
    day, count = results.setup["day"], rounds(results)
    if count > 1:
        return f"Medians of {count} rounds on {day}."
    return f"One round on {day}, which does not say how far rounds lie apart."
