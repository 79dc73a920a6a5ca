"""The headline figures of a comparison, for the README: each is a figure of the tables."""

from textwrap import fill

from compare_publish import Row, kafka_wins, samples
from compare_tables import Results, amount, measured_on

SUBJECTS = ["tidelog", "kafka", "kafka-synced"]


def headlines(results: Results) -> str:
    """A line for each headline that was measured, then what it was measured on."""
    described = results.setup["described"]
    wins = kafka_wins(results)
    about = [f"* **Kafka was better** in every round for: {'; '.join(wins)}."] if wins else []
    build = f" Build: {described['Build']}." if "Build" in described else ""
    about.append(f"* **Measured on** {described['Machine']}. {measured_on(results)}{build}")
    return "".join(fill(line, 100, subsequent_indent="  ", break_on_hyphens=False) + "\n"
                   for line in [*sentences(results), *about])


def sentences(results: Results) -> list[str]:
    def shown(load: str, subject: str, key: str) -> str | None:
        if not samples(results, Row("", load, key), subject) or results.is_behind(load, subject):
            return None
        return str(amount(results.middle(load, subject, key)))

    *produced, synced = [shown("32x100", subject, "rate") for subject in SUBJECTS]
    if_synced = f", or {synced} if it syncs before it responds, as Tidelog does" if synced else ""
    trips = [shown("trip", subject, key) for subject in SUBJECTS[:2] for key in ["p50", "p99"]]
    reads = [shown("fetch", subject, "rate") for subject in SUBJECTS[:2]]
    starts = [shown("start", subject, key)
              for subject in SUBJECTS[:2] for key in ["start_ms", "idle_mib"]]
    found = {
        "* **Write:** {} requests a second from 32 clients, each with 100 records of 100 bytes. "
        "Apache Kafka: {}" + if_synced + ".": produced,
        "* **From producer to consumer,** single records at a steady rate: median {} ms, 99th "
        "percentile {} ms. Apache Kafka: {} and {} ms.": trips,
        "* **Read old records:** {} MiB/s. Apache Kafka: {} MiB/s.": reads,
        "* **Start:** {} ms until the first answer, and {} MiB of memory when idle. Apache Kafka: "
        "{} ms and {} MiB.": starts,
    }
    return [sentence.format(*values) for sentence, values in found.items() if None not in values]
