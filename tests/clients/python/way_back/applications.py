"""Moves groups, Kafka Streams and Flink to Tidelog and back, under load.

Each key of the applications' input has the values 1, 2, 3 and so on. Flink copies them and Streams
counts them, so the committed output of both must equal the input.
"""

from collections import Counter

from .cluster import Cluster, assert_same
from .journey import Journey
from .load import STATE, TOPICS, WORK, Ledger, Writer
from .testbed import Process, Testbed
from .waiting import wait_until

INPUT, COPIES, COUNTS = "input", "copy.input", "counts"
KEYS = 25
TRANSACTION_RECORDS = 50
# The member is static, so it leaves its group only at the end of its session.
STREAMS_SETTINGS = f"""
output={COUNTS}
repartition=true
commit.interval.ms=1000
repartition.purge.interval.ms=1000
main.consumer.session.timeout.ms=20000
"""


def run(testbed: Testbed) -> None:
    kafka, tidelog = testbed.kafka, testbed.tidelog
    kafka.run(f"tidelog topic create {INPUT} {COPIES} {COUNTS} --partitions 2")
    journey, java = Journey(testbed), JavaGroup(testbed)
    java.consume(kafka, 10)
    applications = Applications(testbed)
    applications.run_on(kafka)

    copier = testbed.start_copier()
    journey.move()
    java.consume(tidelog, 40)
    applications.run_on(tidelog)
    [repartition] = [topic for topic in tidelog.topics() if topic.endswith("-repartition")]
    starts = tidelog.starts([repartition])
    assert min(starts.values()) > 0, "Streams has trimmed its repartition topic"
    wait_until(f"Kafka's copy starts at {starts}", lambda: kafka.starts([repartition]) == starts)

    tidelog.run("tidelog mirror verify kafka")
    journey.go_back()
    assert copier.terminate() == 0
    java.assert_continues_exactly(journey.ledger)
    streams = applications.run_on(kafka)
    restores = [line for line in streams.output().splitlines() if "Finished restoring" in line]
    assert len(restores) >= 2, "each partition has a store"
    assert all("total number of 0 records" in line for line in restores), restores


def run_groups(testbed: Testbed) -> None:
    """Without a copier at the end, so that `go-back` copies the rest."""
    journey, java = Journey(testbed), JavaGroup(testbed)
    java.consume(testbed.kafka, 10)
    copier = testbed.start_copier()
    journey.move()
    java.consume(testbed.tidelog, 40)
    testbed.wait_until_copied(TOPICS)
    assert copier.terminate() == 0
    copied = max(record.offset for record in journey.ledger.of([STATE]))

    def has_backlog_with_gaps() -> bool:
        stored = set(testbed.tidelog.records([STATE]))
        newest = max(record.offset for record in stored)
        written = journey.ledger.of([STATE])
        return any(copied < it.offset < newest - 100 and it not in stored for it in written)

    wait_until("compaction removes records that are not copied yet", has_backlog_with_gaps)
    journey.go_back()
    java.assert_continues_exactly(journey.ledger)


class JavaGroup:
    """Kafka's console consumer. Unlike librdkafka, it stalls at a leader epoch from the future."""

    def __init__(self, testbed: Testbed) -> None:
        self._testbed = testbed
        self._values: list[bytes] = []

    def consume(self, cluster: Cluster, count: int) -> None:
        flags = f"--bootstrap-server {cluster.bootstrap} --topic {WORK} --group java"
        flags += f" --from-beginning --isolation-level read_committed --max-messages {count}"
        consumer = self._testbed.start("Java", self._testbed.programs["consumer"] + flags.split())
        assert consumer.wait() == 0, consumer.output()
        lines = consumer.output().encode().splitlines()
        self._values += [line for line in lines if line.startswith((b"committed ", b"aborted "))]

    def assert_continues_exactly(self, ledger: Ledger) -> None:
        expected = sorted(record.value or b"" for record in ledger.of([WORK]))
        self.consume(self._testbed.kafka, len(expected) - len(self._values))
        assert_same("what Java's group has read", sorted(self._values), expected)


class Applications:
    def __init__(self, testbed: Testbed) -> None:
        self._testbed = testbed
        self._written = 0
        self._settings = testbed.dir / "streams.properties"
        self._settings.write_text(STREAMS_SETTINGS)

    def run_on(self, cluster: Cluster) -> Process:
        """Has both process input, stops them, and leaves more input. Returns Streams' process."""
        writer = Writer(cluster, Ledger(), "lz4", "feeder")
        streams = self._start("streams", cluster, str(self._settings))
        flink = self._start("flink", cluster, "execution.checkpointing.interval=2s")
        for _ in range(3):
            self._feed(writer)
            self._wait_until_processed(cluster, COUNTS, streams)
            self._wait_until_processed(cluster, COPIES, flink)
        # A checkpoint with a transaction can only be restored in the same cluster.
        flink.wait_for("Completed checkpoint", flink.output().count("Completed checkpoint") + 2)
        flink.kill()
        streams.terminate()
        self._feed(writer)
        return streams

    def _start(self, name: str, cluster: Cluster, argument: str) -> Process:
        arguments = [cluster.bootstrap, str(self._testbed.dir / name), argument]
        return self._testbed.start(name, self._testbed.programs[name] + arguments)

    def _feed(self, writer: Writer) -> None:
        for _ in range(2):
            writer.begin()
            for number in range(self._written, self._written + TRANSACTION_RECORDS):
                writer.send(INPUT, b"%d" % (number % KEYS), b"%d" % (number // KEYS + 1))
            writer.commit()
            self._written += TRANSACTION_RECORDS

    def _wait_until_processed(self, cluster: Cluster, output: str, application: Process) -> None:
        def is_processed() -> bool:
            application.assert_running()
            counts: Counter[bytes | None] = Counter()
            for record in cluster.records([output]):
                counts[record.key] += 1
                assert record.value == b"%d" % counts[record.key], record
            return counts.total() == self._written

        wait_until(f"{application.name} has processed all input", is_processed)
