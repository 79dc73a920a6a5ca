"""Decides whether a comparison may be published, and writes the tables of docs/performance.md."""

from typing import NamedTuple

from compare_loads import LOADS
from compare_rounds import P99_SAMPLES_MIN, ROUNDS_MIN
from compare_tables import BEHIND, Results, amount, described, table, warnings

# Tidelog is compared with each of the other subjects.
COLUMNS = {"tidelog": "Tidelog", "kafka": "Kafka", "kafka-synced": "Kafka, synced"}
CLOSED_LOOPS = [load for load in LOADS if load[0].isdigit()]
TIMED = [*CLOSED_LOOPS, "open", "trip"]
# The figures of which more is better.
RATES = ["rate", "cold"]


class Row(NamedTuple):
    title: str
    load: str
    key: str


def rows_of(loads: list[str], key: str, unit: str) -> list[Row]:
    return [Row(f"{LOADS[load][0]}: {unit}", load, key) for load in loads]


QUESTIONS = {
    "How fast can clients write?":
        rows_of(CLOSED_LOOPS, "rate", "requests/s") + rows_of(["stock"], "rate", "records/s"),
    "How long does a typical request take?": rows_of(TIMED, "p50", "median, ms"),
    "How long do the slowest requests take?": rows_of(TIMED, "p99", "99th percentile, ms"),
    "How fast can consumers read old records?": [
        Row("reading from the page cache: MiB/s", "fetch", "rate"),
        Row("reading from the disk: MiB/s", "restart", "cold")],
    "How much processor time does the broker use?":
        rows_of(CLOSED_LOOPS, "cpu", "processor µs a request")
        + rows_of(["stock"], "cpu", "processor µs a record")
        + rows_of(["fetch"], "cpu", "processor ms a GiB"),
    "How much memory does the broker use?": [
        Row("idle: MiB", "start", "idle_mib"),
        Row(f"{LOADS['128x100'][0]}: peak MiB", "128x100", "resident_mib")],
    "How soon does the broker start?": [
        Row("start with a new data directory: ms", "start", "start_ms"),
        Row("start after `kill -9`, with an empty log: ms", "restart", "empty_restart_ms"),
        Row("start after `kill -9`, with 1 GB written: ms", "restart", "restart_ms")],
}


def objections(results: Results) -> list[str]:
    """The reasons not to publish these results, one a line."""
    found = warnings(results) if results.rounds else []
    if results.setup.get("in_memory"):
        found.append("* The data was in memory, where a sync costs nothing")
    if results.setup["brokers"]:
        found.append("* Runs against another --broker can't be checked for disturbance")
    subjects = [subject for subject in results.setup["subjects"] if subject["name"] in COLUMNS]
    if not {"tidelog", "kafka"} <= {subject["name"] for subject in subjects}:
        found.append("* Pair X was not measured")
    for subject in subjects:
        name = subject["name"]
        loads = [load for load in results.setup["loads"] if load in subject["loads"]]
        for load in loads + (["start"] if name == subject["broker"] else []):
            checked = len(results.values(load, name, "strangers"))
            total = len(results.rounds.get((load, name), {}))
            if checked < total:
                found.append(f"* {load} of {name} was not checked for disturbance in every round")
            elif total < ROUNDS_MIN:
                found.append(f"* {load} of {name} has {total} of the {ROUNDS_MIN} rounds needed")
    return found


def published(results: Results) -> str:
    """The conditions, then one table for each question that was measured."""
    parts = [described(results) + disk_line(results)]
    for question, rows in QUESTIONS.items():
        rows = [row for row in rows if samples(results, row, "tidelog")]
        if rows:
            parts += [f"### {question}\n", question_table(results, rows)]
    if any(BEHIND in part for part in parts):
        parts.append(f"{BEHIND} This broker fell behind the schedule, so its latency is that of a "
                     "growing queue and is left out.\n")
    return "\n".join(parts)


def kafka_wins(results: Results) -> list[str]:
    """The rows in which Kafka with its defaults was better in every round."""
    wins = []
    for row in (row for rows in QUESTIONS.values() for row in rows):
        ours, theirs = (samples(results, row, subject) for subject in ["tidelog", "kafka"])
        ratio = results.quotient(row.load, ["tidelog", "kafka"], row.key)
        if not ours or not theirs or ratio is None:
            continue
        leads = [theirs[number] - ours[number] for number in ours if number in theirs]
        if all(lead > 0 if row.key in RATES else lead < 0 for lead in leads):
            wins.append(row.title)
    return wins


def samples(results: Results, row: Row, subject: str) -> dict[int, float]:
    """The row's figure by round; empty if the rounds or their requests are too few for it."""
    values: dict[int, float] = results.values(row.load, subject, row.key)
    requests = results.values(row.load, subject, "samples").values()
    if row.key == "p99" and min(requests, default=0) < P99_SAMPLES_MIN:
        return {}
    return values if len(values) >= ROUNDS_MIN else {}


def question_table(results: Results, rows: list[Row]) -> str:
    others = [subject for subject in [*COLUMNS][1:]
              if any(samples(results, row, subject) for row in rows)]
    head = ["", COLUMNS["tidelog"]]
    head += [title for subject in others for title in [COLUMNS[subject], "ratio"]]
    lines = [head, ["---", *["--:"] * (len(head) - 1)]]
    for row in rows:
        cells = [row.title, cell(results, row, "tidelog")]
        for subject in others:
            ratio = results.ratio(row.load, ["tidelog", subject], row.key)
            cells += [cell(results, row, subject), ratio if samples(results, row, subject) else "–"]
        lines.append(cells)
    return str(table(lines))


def cell(results: Results, row: Row, subject: str) -> str:
    values = samples(results, row, subject).values()
    if not values:
        return "–"
    if results.is_behind(row.load, subject):
        return BEHIND
    median = results.middle(row.load, subject, row.key)
    return f"{amount(median)} ({amount(min(values))}–{amount(max(values))})"


def disk_line(results: Results) -> str:
    """The disk's speed limits Tidelog's write rate, so it is one of the conditions."""
    rates = [results.middle(load, "tidelog", "disk_mb") for load in CLOSED_LOOPS]
    best = max((rate for rate in rates if rate), default=None)
    if best is None:
        return "* Disk: not measured\n"
    return f"* Disk: writes and syncs up to {amount(best)} MB/s without a broker\n"
