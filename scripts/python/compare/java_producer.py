"""Sends varied JSON at a steady rate with Kafka's ProducerPerformance, and measures its cost."""

import json
import random
import re
import subprocess
import tempfile
import uuid
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import islice, pairwise
from pathlib import Path

from compare.brokers import Cluster, UsageMeter

RECORDS_PER_SECOND = 50_000
PAYLOADS = 10_000
# A new producer is first slower than its rate, and then catches up.
RATE_TOLERANCE = 0.05
START_SECONDS_MAX = 60
# Without a fixed rate, a new producer reaches its own in this time.
RAMP_SECONDS = 6
FLAT_OUT_RECORD_BYTES = 1000
# Many more requests for the same records, so that a JVM compiles their path sooner.
SMALL_BATCHES = ["linger.ms=0", "batch.size=2048"]


@contextmanager
def java_producer(jars: Path, cluster: Cluster, topic: str,
                  *settings: str) -> Iterator[Iterator[int]]:
    """Runs the producer during the block, which gets the acknowledged records of each second."""
    with tempfile.NamedTemporaryFile("w") as payloads:
        draw = random.Random(1)
        payloads.writelines(f"{payload(draw)}\n" for _ in range(PAYLOADS))
        payloads.flush()
        flags = ["--payload-file", payloads.name, "--throughput", str(RECORDS_PER_SECOND),
                 "--command-property", "compression.type=lz4", "enable.idempotence=true", *settings]
        with producer_performance(jars, cluster, topic, flags) as counts:
            yield counts


@contextmanager
def default_producer(jars: Path, cluster: Cluster, topic: str,
                     *settings: str) -> Iterator[Iterator[int]]:
    """Like `java_producer`, but with its defaults and `settings`, once it has its full speed."""
    flags = ["--record-size", str(FLAT_OUT_RECORD_BYTES), "--throughput", "-1"]
    if settings:
        flags += ["--command-property", *settings]
    with producer_performance(jars, cluster, topic, flags) as counts:
        next(islice(counts, RAMP_SECONDS - 1, None))
        yield counts


@contextmanager
def producer_performance(jars: Path, cluster: Cluster, topic: str,
                         flags: list[str]) -> Iterator[Iterator[int]]:
    """Like `java_producer`, with the records and the rate that these flags choose."""
    command = ["java", "-Xmx512M", "-cp", f"{jars}/*", "org.apache.kafka.tools.ProducerPerformance",
               "--bootstrap-server", cluster.nodes[0].address, "--topic", topic,
               "--num-records", str(10**10), "--reporting-interval", "1000", *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                          text=True) as producer:
        try:
            assert producer.stdout
            yield record_counts(producer.stdout)
        finally:
            producer.kill()


def payload(draw: random.Random) -> str:
    """An event of a web shop, of about 300 B."""
    return json.dumps({
        "id": str(uuid.UUID(int=draw.getrandbits(128))),
        "timestamp": 1_800_000_000_000 + draw.randrange(10**8),
        "type": draw.choice(["page_view", "search", "add_to_cart", "checkout", "refund"]),
        "customer": f"customer-{draw.randrange(10**6)}",
        "country": draw.choice(["BR", "DE", "FR", "IN", "JP", "US"]),
        "device": draw.choice(["android", "desktop", "iphone", "tablet"]),
        "path": f"/products/{draw.randrange(10**5)}",
        "items": [{"sku": f"SKU-{draw.randrange(10**5)}", "quantity": draw.randint(1, 5),
                   "price": draw.randrange(10**5) / 100} for _ in range(draw.randint(1, 4))],
    }, separators=(",", ":"))


def record_counts(lines: Iterable[str]) -> Iterator[int]:
    """The count of each progress line. Raises an error if a send fails or the producer exits."""
    line = ""
    for line in lines:
        if "Exception" in line:
            break
        if progress := re.match(r"(\d+) records sent", line):
            yield int(progress[1])
    raise ChildProcessError(f"ProducerPerformance has failed: {line.strip()}")


def await_steady_rate(counts: Iterator[int]) -> None:
    for pair in pairwise(islice(counts, START_SECONDS_MAX)):
        if all(abs(count / RECORDS_PER_SECOND - 1) <= RATE_TOLERANCE for count in pair):
            return
    raise TimeoutError(f"ProducerPerformance does not hold {RECORDS_PER_SECOND:,} records a second")


def cost_of_records(cluster: Cluster, counts: Iterator[int], seconds: int) -> dict[str, float]:
    """The rate of the next seconds, and the nodes' processor time for a record in µs."""
    usage = UsageMeter(cluster)
    records = sum(islice(counts, seconds))
    return {"records": records / seconds, **usage.percentages(),
            "record_cpu": 1e6 * (cluster.cpu_seconds() - usage.cpu_before) / records}
