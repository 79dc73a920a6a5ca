"""What scripts/compare has measured, as Markdown: medians over the rounds, and their ratios."""

import json
import math
import shlex
import statistics
from collections import defaultdict

from compare_goals import GOALS
from compare_rounds import STRANGERS_MAX
from compare_warmup import has_settled

MIB, GIB = 1 << 20, 1 << 30

# Of what was asked for; a broker that does less has not kept up.
SCHEDULE_KEPT = 0.98
BEHIND = "†"

# A heading, the figures in a cell, and which of them the ratio is of.
TABLES = [
    ("Throughput: requests/s; MiB/s of the catch-up, records/s of stock producers",
     ["rate"], "rate"),
    ("Latency: median / 99th / 99.9th percentile in ms; ratios are of the 99th",
     ["p50", "p99", "p999"], "p99"),
    ("Processor time of the broker: µs a request; ms a GiB of the catch-up, µs a record of stock "
     "producers", ["cpu"], "cpu"),
]
# What one figure says of a broker, the load that it comes from, and whether a ratio says more.
STARTS = [
    ("start until the first answer, ms", "start", "start_ms", True),
    ("the same after `kill -9`, with an empty log, ms", "restart", "empty_restart_ms", False),
    ("the same after `kill -9`, with 1 GB written, ms", "restart", "restart_ms", False),
    ("the difference: what recovering 1 GB takes, ms", "restart", "recovery_ms", False),
    ("memory when idle, MiB", "start", "idle_mib", True),
    ("most memory with 128 connections × 5 in flight, MiB", "128x100", "resident_mib", True),
    ("reading that 1 GB when the page cache has none of it, MiB/s", "restart", "cold", True),
]
NOTES = {
    "Start and memory":
        "After `kill -9` Kafka first waits until its own last session has timed out "
        "(`broker.session.timeout.ms`, 9 s), whatever its log holds.",
    "What Tidelog writes, synced":
        "One sync is counted for each group. Where large batches go to new segment files, each of "
        "these takes another one.",
    "Tidelog's share of what the disk gives":
        "A group is everything that becomes durable at once. Large batches are written once, straight to "
        "their segments. All others are written there once more, later, which the share leaves "
        "out: where they are most of the bytes, the disk is the limit from about 50 % on. Above "
        "100 %, the disk was slower behind the load than during it, and the row says little.",
}
# Only Tidelog counts these. Of single records there is more padding than batches.
WRITES = [
    ("syncs a request", "syncs"),
    ("bytes to the synced log, for each byte of batches", "logged"),
    ("bytes written in all, for each byte of batches", "written"),
]
# Of the synced log, and of the disk alone with groups as large.
DISK = [
    ("bytes a group", ["group_bytes"]),
    ("Tidelog, groups/s", ["groups"]),
    ("the disk, groups/s", ["disk_groups"]),
    ("Tidelog's share, %", ["disk_share"]),
    ("the disk, MB/s", ["disk_mb"]),
    ("a group on the disk: median / 99th percentile, ms", ["disk_p50", "disk_p99"]),
]
OPERATIONS = ["round-trip", "produce", "fetch"]
NOTHING = {"requests": 0, "bytes": 0, "latency_ms": {}}


def read(file):
    return figures(json.loads(file.read_text()))


def figures(report):
    """What the tables need of one report of the load tool. Whatever else measures gives figures."""
    if "runs" not in report:
        return report
    # None, or one where nothing was done, if the broker did not bear the load.
    run = next(iter(report["runs"]), {})
    operations = run.get("operations", {})
    errors = [*run.get("errors", []), *run.get("problems", [])]
    # A round trip produces and fetches as well.
    operation = next((name for name in OPERATIONS if name in operations), None)
    measured = operations.get(operation, NOTHING)
    if not measured["requests"]:
        errors.append("nothing was answered")
    amount = measured["bytes"] / MIB if operation == "fetch" else measured["requests"]
    # How much comes with a fetch is up to the broker, so how long one takes says nothing.
    timed = measured["requests"] and operation != "fetch"
    latency = measured["latency_ms"] if timed else {}
    return {
        "rate": amount / run["seconds"] if amount else 0, "errors": errors,
        "strangers": report.get("strangers", 0), "samples": measured["requests"],
        "asked": float(report.get("settings", {}).get("rate", 0)),
        **{name: latency.get(name) for name in ["p50", "p99", "p999"]},
        **cost(run.get("broker") or {}, operations),
        **synced(run, report.get("disk")),
    }


def cost(broker, operations):
    """What a broker used for what it did: by GiB where it was only read, else by request."""
    process = broker.get("process")
    # A round trip is no request: its produce and its fetch are.
    requests = sum(measured["requests"] for name, measured in operations.items()
                   if name != "round-trip")
    if not process or not requests:
        return {}
    found = {"cpu": 1e6 * process["cpu_seconds"] / requests,
             "resident_mib": max(broker["series"]["resident MiB"])}
    if list(operations) == ["fetch"]:
        found["cpu"] = 1e3 * process["cpu_seconds"] * GIB / operations["fetch"]["bytes"]
    counters = defaultdict(int, broker["counters"])  # has none that did not rise
    batches = counters["tidelog_produce_bytes_total"]
    if batches:
        found["syncs"] = counters["tidelog_wal_fsync_duration_seconds_count"] / requests
        found["logged"] = counters["tidelog_wal_append_bytes_total"] / batches
        found["written"] = process["written_bytes"] / batches
    return found


def synced(run, disk):
    """The groups of Tidelog's log, beside those that the disk took right behind the load."""
    counters = defaultdict(int, (run.get("broker") or {}).get("counters", {}))
    count = counters["tidelog_wal_fsync_duration_seconds_count"]
    if not (counters["tidelog_produce_bytes_total"] and count and run["seconds"]):
        return {}
    groups = count / run["seconds"]
    # Large batches go to their segments under the same syncs.
    synced_bytes = (counters["tidelog_wal_append_bytes_total"]
                    + counters["tidelog_wal_early_bytes_total"])
    found = {"groups": groups, "group_bytes": synced_bytes / count}
    if disk:
        # Not of the bytes: the disk's groups are as large only to the nearest block.
        found |= {"disk_share": 100 * groups / disk["groups_per_second"],
                  "disk_groups": disk["groups_per_second"], "disk_mb": disk["mb_per_second"],
                  "disk_p50": disk["median_ms"], "disk_p99": disk["p99_ms"]}
    return found


class Results:
    """The figures of every round, by load and subject."""

    def __init__(self, directory):
        self.setup = json.loads((directory / "setup.json").read_text())
        self.pairs = {subject["pair"]: subject["of"] for subject in self.setup["subjects"]
                      if "pair" in subject}
        self.rounds = defaultdict(dict)
        for file in directory.glob("*.*.*.json"):
            load, subject, number = file.stem.split(".")
            self.rounds[load, subject][int(number)] = read(file)

    def values(self, load, subject, key):
        rounds = self.rounds.get((load, subject), {})
        return {number: found[key] for number, found in rounds.items()
                if found.get(key) is not None}

    def middle(self, load, subject, key):
        """The median of the rounds."""
        values = self.values(load, subject, key).values()
        return statistics.median(values) if values else None

    def is_behind(self, load, subject):
        """Whether it did less than the schedule asked for, so that its latency is a queue's."""
        asked = self.middle(load, subject, "asked")
        return bool(asked) and self.middle(load, subject, "rate") < SCHEDULE_KEPT * asked

    def quotient(self, load, pair, key):
        """Of the medians of two subjects; nothing where one of them did not keep its schedule."""
        ours, theirs = [self.middle(load, subject, key) for subject in pair]
        is_fair = not any(self.is_behind(load, subject) for subject in pair)
        return ours / theirs if ours is not None and theirs and is_fair else None

    def cell(self, load, subject, keys):
        middles = [self.middle(load, subject, key) for key in keys]
        if all(value is None for value in middles):
            return "–"
        return listed(middles) + (f" {BEHIND}" if self.is_behind(load, subject) else "")

    def ratio(self, load, pair, key):
        """Of the medians, and how far it went from round to round."""
        ratio = self.quotient(load, pair, key)
        ours, theirs = [self.values(load, subject, key) for subject in pair]
        if ratio is None or not all(theirs.values()):
            return "–"
        each = [ours[number] / theirs[number] for number in ours if number in theirs]
        spread = f" ({amount(min(each), 2)}–{amount(max(each), 2)})" if len(each) > 1 else ""
        return f"**{amount(ratio, 2)}×**{spread}"

    def rows(self, loads, keys, judged):
        """The cells of a table: a column a subject, and beside it what it is compared with."""
        head = [""]
        for subject in self.setup["subjects"]:
            head += [subject["title"]] + ([subject["pair"]] if "pair" in subject else [])
        yield head
        yield ["---"] + ["--:"] * (len(head) - 1)
        for load, title in loads.items():
            if not any(self.values(load, subject["name"], judged)
                       for subject in self.setup["subjects"]):
                continue
            cells = [title]
            for subject in self.setup["subjects"]:
                cells.append(self.cell(load, subject["name"], keys))
                if "pair" in subject:
                    cells.append(self.ratio(load, subject["of"], judged))
            yield cells


def markdown(results, titles):
    every = results.setup["loads"] == [*titles]
    tables = {"Goals, and what was measured": goals(results, every)}
    tables |= {heading: results.rows(titles, keys, judged) for heading, keys, judged in TABLES}
    tables["Start and memory"] = starts(results)
    tables["What Tidelog writes, synced"] = writes(results, titles)
    tables["Tidelog's share of what the disk gives"] = shares(results, titles)
    parts = [described(results)]
    for heading, rows in tables.items():
        head, line, *rows = rows
        if not rows:
            continue
        shown = table([head, line, *rows])
        notes = [NOTES[heading]] if heading in NOTES else []
        if BEHIND in shown:
            notes.append(f"{BEHIND} This broker fell behind the schedule of its load, so its latency "
                         "is that of a growing queue, and there is no ratio.")
        parts.append("\n".join([f"**{heading}**\n", shown, *(f"{note}\n" for note in notes)]))
    return "\n".join(parts)


def goals(results, every):
    """`every` goal, or those that were looked at. Where one has several loads, all must reach it."""
    yield from [["", "", "", "goal", "measured", "reached"], ["---"] * 3 + ["--:"] * 2 + ["---"]]
    for what, looked_at in GOALS.items():
        for figure, sign, bound, (pair, unit, measure) in looked_at:
            values = measure(results)
            if not every and not any(value is not None for value in values):
                continue
            missed = [value is not None and (value < bound if sign == "≥" else value > bound)
                      for value in values]
            reached = "**no**" if any(missed) else "–" if None in values else "yes"
            goal = f"{sign} {round(bound, 3):,}{unit}"
            yield [what, figure, pair, goal, listed(values, unit), reached]
            what = ""


def starts(results):
    yield from [["", "Tidelog", "Apache Kafka", "ratio"], ["---", "--:", "--:", "--:"]]
    for title, load, key, is_compared in STARTS:
        pair = ["tidelog", "kafka"]
        medians = [results.cell(load, broker, [key]) for broker in pair]
        if medians != ["–", "–"]:
            yield [title, *medians, results.ratio(load, pair, key) if is_compared else "–"]


def writes(results, titles):
    yield from [["", *(title for title, _ in WRITES)], ["---", *["--:"] * len(WRITES)]]
    for load, title in titles.items():
        if load.endswith("x100") and results.values(load, "tidelog", "syncs"):
            yield [title, *(results.cell(load, "tidelog", [key]) for _, key in WRITES)]


def shares(results, titles):
    """A dash where the disk was not measured."""
    yield from [["", *(title for title, _ in DISK)], ["---", *["--:"] * len(DISK)]]
    for load, title in titles.items():
        if results.values(load, "tidelog", "groups"):
            yield [title, *(results.cell(load, "tidelog", keys) for _, keys in DISK)]


def described(results):
    """What was measured on what, and what speaks against it."""
    setup = results.setup
    command = ["scripts/compare", "--loads", ",".join(setup["loads"]), "--rounds", rounds(results),
               "--duration", setup["seconds"],
               *(["--pairs", ",".join(setup["pairs"])] if setup.get("pairs") else []),
               *(word for each in setup["brokers"] for word in ["--broker", each]),
               *(["--dir", setup["dir"]] if setup.get("dir") else []),
               *(["--in-memory"] if setup.get("in_memory") else []),
               *(["--raft"] if ("raft", "tidelog") in results.rounds else [])]
    lines = [f"{measured_on(results)} A ratio is Tidelog's figure over the other's; behind it, its "
             "range from round to round.", "",
             f"* Command: `{shlex.join(map(str, command))}`",
             *(f"* {what}: {value}" for what, value in setup["described"].items()),
             *warnings(results)]
    return "\n".join(lines) + "\n"


def rounds(results):
    """How many of them every load has."""
    return min(len(found) for (load, _), found in results.rounds.items()
               if load in results.setup["loads"])


def measured_on(results):
    setup, count = results.setup, rounds(results)
    if count > 1:
        return f"Medians of {count} rounds of {setup['seconds']} s on {setup['day']}."
    return (f"One round of {setup['seconds']} s on {setup['day']}, which does not say how far "
            "rounds lie apart.")


def warnings(results):
    """Why not to trust some of the figures, a line each."""
    lines = []
    each = [(load, subject, number, found) for (load, subject), rounds in
            sorted(results.rounds.items()) for number, found in sorted(rounds.items())]
    busy = max(found.get("strangers", 0) for *_, found in each)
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


def table(rows):
    return "".join(f"| {' | '.join(cells)} |\n" for cells in rows)


def listed(values, unit=""):
    return " / ".join("–" if value is None else amount(value) + unit for value in values)


def amount(value, digits=3):
    """Rounded to so many digits that count, and written without an exponent."""
    decimals = digits - 1 - math.floor(math.log10(value)) if value > 0 else 0
    return f"{round(value, decimals):,.{max(decimals, 0)}f}"
