"""Measures how long stock clients wait when all packets of one of three nodes are dropped.

Each round silences the next node, so each client's coordinator and the controller get their turns.
Every client has six partitions, two on each node, and consumers commit asynchronously. The run
fails if a record is lost, doubled or reordered, or if a client that gets hints waits for more than
8 s in more than a tenth of the rounds.

A client is a program with the arguments `producer|transactional|consumer BROKERS TOPIC SETTING..`.
It prints `PARTITION NUMBER` for each record. A producer sends the next number to each partition
five times a second, and prints it once it is acknowledged. A consumer prints the offset.
"""

import argparse
import math
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from pathlib import Path

from confluent_kafka import ElectionType, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from compare.silence_cluster import CLIENT_PORT, NODES, OWN_PORT, PASSWORD, Cluster, brokers, start
from harness.clients import scan

PARTITIONS = range(6)
FED_TOPIC = "fed"
HINTED_WAIT_MAX = 8
PATIENCE = 180
KIP_848, IDEMPOTENT = "group.protocol=consumer", "enable.idempotence=true"
# Each client's library, kind and settings, and whether it gets hints.
CLIENTS = {
    "librdkafka producer": ("librdkafka", "producer", [], True),
    "librdkafka idempotent producer": ("librdkafka", "producer", [IDEMPOTENT], True),
    "librdkafka transactions": ("librdkafka", "transactional", [], False),
    "librdkafka consumer": ("librdkafka", "consumer", [], True),
    "librdkafka KIP-848 consumer": ("librdkafka", "consumer", [KIP_848], True),
    "Java producer": ("java", "producer", [IDEMPOTENT], False),
    "Java transactions": ("java", "transactional", [], False),
    "Java consumer": ("java", "consumer", [], True),
    "Java KIP-848 consumer": ("java", "consumer", [KIP_848], True),
    "Java 3 consumer": ("java-3", "consumer", [], True),
    "kafka-python producer": ("kafka-python", "producer", [], False),
    "kafka-python consumer": ("kafka-python", "consumer", [], True),
    "franz-go producer": ("franz-go", "producer", [], False),
    "franz-go consumer": ("franz-go", "consumer", [], False),
    "sarama producer": ("sarama", "producer", [], False),
    "sarama consumer": ("sarama", "consumer", [], False),
}
SHORT_TIMEOUTS = {
    "librdkafka": ["socket.timeout.ms=3000", "socket.connection.setup.timeout.ms=3000"],
    "java": ["request.timeout.ms=3000", "socket.connection.setup.timeout.ms=1000",
             "socket.connection.setup.timeout.max.ms=3000"],
    "kafka-python": ["request.timeout.ms=3000"],
    "franz-go": ["short"],
    "sarama": ["short"],
}


@dataclass
class Client:
    name: str
    kind: str
    topic: str
    is_hinted: bool
    is_idempotent: bool
    # The time and the number of each record, by partition.
    records: list[list[tuple[float, int]]] = field(default_factory=lambda: [[] for _ in PARTITIONS])
    # Each round's longest wait on the silent node's partitions, and on the others.
    waits: list[tuple[float, float]] = field(default_factory=list)

    def listen(self, process: "subprocess.Popen[bytes]") -> None:
        for line in process.stdout or []:
            partition, number = map(int, line.split())
            self.records[partition].append((time.monotonic(), number))

    def has_progressed(self, since: float) -> bool:
        return all(records and records[-1][0] > since for records in self.records)

    def longest_wait(self, partition: int, began: float, ended: float) -> float:
        """A wait that only the node's return has ended is infinite."""
        times = [began, *(at for at, _ in self.records[partition] if began < at < ended)]
        is_open = ended - times[-1] > min(3, ended - began - 1)
        return math.inf if is_open else max(later - at for at, later in pairwise([*times, ended]))

    def faults(self) -> list[str]:
        seen = [[number for _, number in records] for records in self.records]
        if self.kind == "consumer":
            return ["skipped a record" for it in seen if set(it) != set(range(max(it) + 1))]
        acknowledged = [set(numbers) for numbers in seen]
        read = scan(brokers(OWN_PORT), self.topic, self.end_offsets())
        stored = [[int(it.value or "") for it in read if it.partition == at] for at in PARTITIONS]
        faults = [f"lost {sorted(lost)[:9]} in partition {at}"
                  for at in PARTITIONS if (lost := acknowledged[at] - set(stored[at]))]
        if self.is_idempotent and any(it != sorted(set(it)) for it in stored):
            faults.append("doubled or reordered records")
        last = max(acknowledged[0])
        if self.kind == "transactional" and len({tuple(n for n in it if n <= last) for it in stored}) > 1:
            faults.append("committed a part of a transaction")
        return faults

    def end_offsets(self) -> dict[int, int]:
        return {partition: len(self.records[partition]) for partition in PARTITIONS}


def command(args: argparse.Namespace, library: str) -> list[str]:
    if library.startswith("java"):
        return ["java", "-Xmx96m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp",
                f"{args.tools}/{library}/classes:{args.tools}/{library}/lib/*", "clients.Steady"]
    if library in ("franz-go", "sarama"):
        return [f"{args.tools}/go/steady", library]
    program = Path(__file__).parents[3] / "tests/clients/python/steady.py"
    return [sys.executable, "-B", str(program), library]


def login(library: str, certificate: Path) -> list[str]:
    common = ["security.protocol=SASL_SSL", "sasl.mechanism=SCRAM-SHA-512"]
    if library == "librdkafka":
        return [*common, f"ssl.ca.location={certificate}", "sasl.username=app", f"sasl.password={PASSWORD}"]
    if library == "kafka-python":
        return [*common, f"ssl.cafile={certificate}", "sasl.plain.username=app",
                f"sasl.plain.password={PASSWORD}"]
    module = "org.apache.kafka.common.security.scram.ScramLoginModule"
    return [*common, "ssl.truststore.type=PEM", f"ssl.truststore.location={certificate}",
            f'sasl.jaas.config={module} required username="app" password="{PASSWORD}";']


def start_client(args: argparse.Namespace, stack: ExitStack, cluster: Cluster, name: str) -> Client:
    library, kind, settings, is_hinted = CLIENTS[name]
    topic = FED_TOPIC if kind == "consumer" else name.replace(" ", "-")
    is_idempotent = kind == "transactional" or IDEMPOTENT in settings or library == "franz-go"
    client = Client(name, kind, topic, is_hinted and not args.no_hints, is_idempotent)
    own_id = {"consumer": "group.id", "transactional": "transactional.id"}.get(kind)
    settings = [*settings, *([f"{own_id}={uuid.uuid4()}"] if own_id else []),
                *(SHORT_TIMEOUTS["java" if "java" in library else library] if args.short_timeouts else []),
                *(login(library, cluster.certificate) if args.secure else [])]
    arguments = [*command(args, library), kind, brokers(CLIENT_PORT), topic, *settings]
    process = start(stack, arguments, cluster.home / f"{name}.log")
    threading.Thread(target=client.listen, args=[process], daemon=True).start()
    return client


def feed(cluster: Cluster) -> None:
    """Writes for the consumers. A new producer replaces one that waits."""
    while True:
        producer = Producer({"bootstrap.servers": brokers(OWN_PORT, but=cluster.silent), "log_level": 0})
        while not producer.flush(0.4):
            time.sleep(0.2)
            for partition in PARTITIONS:
                producer.produce(FED_TOPIC, b"0", partition=partition)
        producer.purge()


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"waited for {PATIENCE} s until {what}")
        time.sleep(0.2)


def admin() -> AdminClient:
    return AdminClient({"bootstrap.servers": brokers(OWN_PORT), "log_level": 0})


def has_preferred_leaders(client: AdminClient) -> bool:
    client.elect_leaders(ElectionType.PREFERRED).exception()
    topics = client.list_topics(timeout=PATIENCE).topics.values()
    partitions = [partition for topic in topics for partition in topic.partitions.values()]
    return all(it.leader == it.replicas[0] and len(it.isrs) == len(NODES) for it in partitions)


def settle(clients: list[Client]) -> None:
    """Waits until each node leads its partitions, and all clients have used them for a while."""
    def all_progress(since: float) -> None:
        for client in clients:
            wait_until(f"{client.name} goes on", partial(client.has_progressed, since))

    all_progress(time.monotonic())
    electing = admin()
    wait_until("the preferred replicas lead", lambda: has_preferred_leaders(electing))
    all_progress(time.monotonic() + 4)


def run_round(cluster: Cluster, clients: list[Client], node: int, seconds: float) -> None:
    began = cluster.silence(node, seconds)
    for client in clients:
        waits = [client.longest_wait(at, began, began + seconds) for at in PARTITIONS]
        on_silent = [wait for at, wait in enumerate(waits) if replicas(at)[0] == node]
        others = [wait for at, wait in enumerate(waits) if replicas(at)[0] != node]
        client.waits.append((max(on_silent), max(others)))
    print(f"node {node}:", *(f"{it.waits[-1][0]:.1f}" for it in clients), file=sys.stderr)
    settle(clients)


def replicas(partition: int) -> list[int]:
    return [NODES[(partition + place) % len(NODES)] for place in range(len(NODES))]


def report(args: argparse.Namespace, clients: list[Client]) -> list[str]:
    """Prints the table, and returns the faults."""
    def cell(waits: tuple[float, ...]) -> str:
        median, longest = (f"{it:.1f}" if it < math.inf else f"over {args.seconds:g}"
                           for it in (statistics.median_low(waits), max(waits)))
        return f"{median} ({longest})"

    print(f"| client | silent node's partitions, s | others, s | within {HINTED_WAIT_MAX} s |\n|---|--:|--:|--:|")
    faults = []
    for client in clients:
        on_silent, others = zip(*client.waits, strict=True)
        late = sum(max(waits) > HINTED_WAIT_MAX for waits in client.waits)
        print(f"| {client.name} | {cell(on_silent)} | {cell(others)} | {args.rounds - late} of {args.rounds} |")
        faults += [f"{client.name} {fault}" for fault in client.faults()]
        if client.is_hinted and args.seconds > HINTED_WAIT_MAX and late > args.rounds / 10:
            faults.append(f"{client.name} waited for over {HINTED_WAIT_MAX} s in {late} rounds")
    return faults


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/compare silence", description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    for hidden in ("--tidelog", "--tools"):
        parser.add_argument(hidden, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--seconds", type=float, default=12, help="of each silence; 2.1 is a false alarm")
    parser.add_argument("--clients", type=re.compile, default="", help="a pattern for their names")
    parser.add_argument("--secure", action="store_true", help="TLS and SCRAM, without the Go clients")
    parser.add_argument("--short-timeouts", action="store_true", help="the manual's client settings")
    parser.add_argument("--no-hints", action="store_true", help="broker.silence.hints.enable=false")
    args = parser.parse_args()
    args.names = [name for name in CLIENTS if args.clients.search(name)
                  and not (args.secure and name.startswith(("franz-go", "sarama")))]
    if args.rounds < 1 or args.seconds <= 1 or not args.names:
        parser.error(f"expected at least 1 round of over 1 s, and some of {', '.join(CLIENTS)}")
    return args


def main() -> None:
    args = parse_arguments()
    with ExitStack() as stack:
        home = Path(tempfile.mkdtemp(prefix="tidelog-silence-"))
        print(f"the logs are in {home}, and stay after a failure", file=sys.stderr)
        cluster = Cluster(stack, args.tidelog, home, args.secure, not args.no_hints)
        names = [FED_TOPIC, *(it.replace(" ", "-") for it in args.names if "consumer" not in it)]
        assignment, creating = [replicas(partition) for partition in PARTITIONS], admin()
        topics = [NewTopic(name, len(PARTITIONS), replica_assignment=assignment) for name in names]
        for created in creating.create_topics(topics).values():
            created.result()
        threading.Thread(target=feed, args=[cluster], daemon=True).start()
        clients = [start_client(args, stack, cluster, name) for name in args.names]
        settle(clients)
        for number in range(args.rounds):
            run_round(cluster, clients, NODES[number % len(NODES)], args.seconds)
        if faults := report(args, clients):
            sys.exit("\n".join(faults))
    shutil.rmtree(home)


if __name__ == "__main__":
    main()
