"""The headline figures of a comparison, for the README: each is a figure of the tables."""

from textwrap import fill

from compare_loads import all_loads
from compare_publish import FLAT_OUT, SINGLE, measured_on
from compare_tables import Results, amount

PAIR = ["tidelog", "kafka"]


def headlines(results: Results) -> str:
    """A line for each headline that was measured, then what it was measured on."""
    described = results.setup["described"]
    wins = kafka_wins(results)
    about = [f"* **Kafka wrote faster** in every round with: {'; '.join(wins)}."] if wins else []
    disk = results.middle("disk", "alone", "mb")
    disk_rate = f" The disk writes {amount(disk)} MB/s." if disk else ""
    about.append(f"* **Measured on** {described['Machine']}.{disk_rate} {measured_on(results)} "
                 f"Build: {described['Build']}.")
    return "".join(fill(line, 100, subsequent_indent="  ", break_on_hyphens=False) + "\n"
                   for line in [*sentences(results), *about])


def sentences(results: Results) -> list[str]:
    def shown(load: str, subject: str, key: str) -> str | None:
        value = results.middle(load, subject, key)
        return None if value is None or results.is_behind(load, subject) else amount(value)

    def both(load: str, *keys: str) -> list[str | None]:
        return [shown(load, subject, key) for subject in PAIR for key in keys]

    synced = shown("p100", "kafka-synced", "mb")
    if_synced = f", or {synced} MB/s if it syncs before it responds, as Tidelog does" * bool(synced)
    found = {
        "* **Write** to 100 partitions with default settings, in batches of 16 KB: {} MB/s, 99th "
        "percentile {} ms. Apache Kafka: {} MB/s and {} ms" + if_synced + ".":
            both("p100", "mb", "p99"),
        "* **Write** to 10,000 partitions, in batches of 1 KB: {} MB/s. Apache Kafka: {} MB/s.":
            both("p10000", "mb"),
        f"* **From producer to consumer** with {all_loads()['steady100'].title}: median {{}} ms, "
        "99th percentile {} ms. Apache Kafka: {} and {} ms.":
            both("steady100", "trip_p50", "trip_p99"),
        "* **Start:** {} ms until the first response, and {} MiB of memory when idle. Apache "
        "Kafka: {} ms and {} MiB.": both("start", "start_ms", "idle_mib"),
    }
    return [sentence.format(*values) for sentence, values in found.items() if None not in values]


def kafka_wins(results: Results) -> list[str]:
    """The loads in which Kafka with its defaults had the higher rate in every round."""
    wins = []
    for load in FLAT_OUT + SINGLE:
        ours, theirs = (results.values(load, subject, "rate") for subject in PAIR)
        if ours and all(theirs.get(number, 0) > rate for number, rate in ours.items()):
            wins.append(all_loads()[load].title)
    return wins
