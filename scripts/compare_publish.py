"""Writes a comparison's tables, one for each question, and decides if they may be published."""

import shlex
from typing import NamedTuple

from compare_loads import all_loads
from compare_rounds import ROUNDS_MIN, STRANGERS_MAX
from compare_tables import BEHIND, Results, table
from compare_warmup import has_settled

FLAT_OUT = ["p4", "p100", "p1000", "p10000"]
SINGLE = ["1x1", "32x1", "256x1"]
STEADY = ["steady16", "steady100", "steady10000"]
# These subjects are only printed.
UNPUBLISHED = ["tidelog-cached"]


class Row(NamedTuple):
    load: str
    key: str
    unit: str

    def title(self, results: Results) -> str:
        loads = all_loads(results.setup["nodes"], results.setup["seconds"])
        return f"{loads[self.load].title}: {self.unit}"


def rows_of(loads: list[str], **units: str) -> list[Row]:
    return [Row(load, key, unit) for key, unit in units.items() for load in loads]


QUESTIONS = {
    "How fast can clients write?":
        rows_of(FLAT_OUT, mb="MB/s") + rows_of(SINGLE, rate="requests/s")
        + rows_of(["stock"], rate="records/s"),
    "How long does a request take at full load?":
        rows_of(FLAT_OUT + SINGLE, p50="median, ms", p99="99th percentile, ms"),
    "How long does a request take at a steady rate?":
        rows_of(STEADY, p50="median, ms", p99="99th percentile, ms"),
    "How soon does a consumer have a record?":
        rows_of(STEADY, trip_p50="end to end, median, ms",
                trip_p99="end to end, 99th percentile, ms"),
    "How fast do consumers catch up, and what does it cost producers?":
        rows_of(["backlog"], drain_mb="read, MB/s",
                before_p99="producers' 99th percentile before, ms",
                meanwhile_p99="producers' 99th percentile meanwhile, ms")
        + rows_of(["restart"], cold="reading 1 GB from the disk, MB/s"),
    "How much does the disk write?":
        rows_of(FLAT_OUT, written="bytes for each byte of a replica",
                deferred="% of them after the load's end"),
    "How much processor time does the broker use?":
        rows_of(FLAT_OUT + SINGLE + STEADY, cpu="processor µs a request")
        + rows_of(["stock"], cpu="processor µs a record"),
    "How much memory does the broker use?":
        rows_of(["start"], idle_mib="idle, MiB") + rows_of(FLAT_OUT, resident_mib="resident MiB"),
    "How soon does the broker start?":
        rows_of(["start"], start_ms="ms")
        + rows_of(["restart"], empty_restart_ms="with an empty log, ms",
                  restart_ms="with 1 GB written, ms"),
}


def objections(results: Results) -> list[str]:
    """The reasons not to publish these results, one a line."""
    found = warnings(results)
    if results.setup["in_memory"]:
        found.append("* The data was in memory, where a sync costs nothing")
    if results.setup["brokers"]:
        found.append("* Runs against another --broker can't be checked for disturbance")
    subjects = [each for each in results.setup["subjects"] if each["name"] not in UNPUBLISHED]
    if not {"tidelog", "kafka"} <= {subject["name"] for subject in subjects}:
        found.append("* Pair X was not measured")
    for subject in subjects:
        name = subject["name"]
        for load in (load for load in results.setup["loads"] if load in subject["loads"]):
            total = len(results.rounds.get((load, name), {}))
            if total < ROUNDS_MIN:
                found.append(f"* {load} of {name} has {total} of the {ROUNDS_MIN} rounds needed")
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
    """The conditions, then one table for each question that was measured."""
    subjects = [subject for subject in results.setup["subjects"]
                if not (is_published and subject["name"] in UNPUBLISHED)]
    parts = [described(results)]
    for question, rows in QUESTIONS.items():
        rows = [row for row in rows
                if any(results.values(row.load, each["name"], row.key) for each in subjects)]
        if rows:
            parts += [f"### {question}\n", question_table(results, rows, subjects)]
    if any(BEHIND in part for part in parts):
        parts.append(f"{BEHIND} This broker fell behind the schedule, so its latency is that of a "
                     "growing queue and is left out.\n")
    return "\n".join(parts)


def question_table(results: Results, rows: list[Row], subjects: list[dict[str, str]]) -> str:
    """A column for each subject that has a figure, and beside it the ratio of its pair."""
    subjects = [subject for subject in subjects
                if any(results.values(row.load, subject["name"], row.key) for row in rows)]
    head = ["", *(title for subject in subjects
                  for title in [subject["title"], "ratio"][:1 + ("of" in subject)])]
    lines = [head, ["---", *["--:"] * (len(head) - 1)]]
    for row in rows:
        lines.append([row.title(results)])
        for subject in subjects:
            lines[-1].append(results.cell(row.load, subject["name"], row.key))
            if "of" in subject:
                ratio = results.ratio(row.load, subject["of"], row.key)
                lines[-1].append("–" if row.key == "deferred" else ratio)  # it is a share itself
    return table(lines)


def described(results: Results) -> str:
    """What was measured on what, and what speaks against it."""
    setup = results.setup
    command = ["scripts/compare", *(["--nodes", setup["nodes"]] if setup["nodes"] > 1 else []),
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
