"""How Tidelog behaves with many partitions and with many nodes: `scripts/compare scale`.

Each cluster runs on this machine, on fresh directories. The script creates its partitions with
three replicas, writes one record to each, and measures the idle nodes. Then it kills the active
controller, which also leads its share of the partitions, and restarts it. Next it stops and
starts three nodes, one at a time. Last, it kills and restarts all nodes. 100,000 partitions need
about 8 GB of disk and a million inodes.
"""

import argparse
import os
import re
import signal
import statistics
import struct
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from compare.brokers import call, string
from compare.disk import Disk
from compare.documents import parts_of, put_into, put_rows
from compare.main import ENDING, end, say
from compare.setup import conditions, day_and_build
from harness.checks import Failed
from harness.cluster import Cluster, Node

PART = "scale"
FIRST_WRITE = "failover until the first write, s"
FAILOVER = "failover until a write to each moved partition, s"
REPLICAS = 3
PARTITIONS_PER_TOPIC = 1000
WRITERS = 4
STEP_SECONDS_MAX = 600
POLL_SECONDS = 0.02
SPILL_POLL_SECONDS = 1
# Nodes are ready a little before the last of them has become a voter or a learner.
FORMATION_SECONDS = 1
# All nodes share one disk.
SETTINGS = [f"wal.file.bytes={8 << 20}"]
PRODUCE, METADATA, CREATE_TOPICS = 0, 3, 19

# Partition indexes by topic.
Partitions = dict[str, list[int]]
Figures = dict[str, str]


def main() -> None:
    arguments = parse_arguments()
    for ending in ENDING:
        signal.signal(ending, end)
    shapes = [(REPLICAS, partitions) for partitions in arguments.partitions]
    shapes += [(count, count * arguments.partitions_per_node) for count in arguments.nodes]
    columns: dict[str, Figures] = {}
    for count, partitions in shapes:
        title = f"{count} nodes, {partitions:,} partitions"
        with cluster(arguments, count) as nodes:
            columns[title] = {}
            for what, figure in measure(arguments, nodes, partitions):
                say(f"{title}: {what}: {figure}")
                columns[title][what] = figure
    print(described(arguments), table(columns), sep="\n")
    for document in arguments.into:
        publish(arguments, document, columns)


def publish(arguments: argparse.Namespace, document: Path, columns: dict[str, Figures]) -> None:
    """Failover times go into the document's table of them, if it has one."""
    left_out = []
    if "failover" in parts_of(document):
        left_out = [FIRST_WRITE, FAILOVER]
        for title, figures in columns.items():
            first, last = (f"{1000 * float(figures[what]):,.0f}" for what in left_out)
            put_rows(document, "failover", f"| Tidelog, {title} | 1 | {first} | – | – | {last} "
                                           f"| – | – | {day_and_build(arguments)} |\n")
    put_into(document, {PART: described(arguments) + "\n" + table(columns, *left_out)})


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/compare scale", description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--partitions", type=sizes, default=[100_000], metavar="N,..",
                        help="a cluster of three nodes for each of these counts (100000)")
    parser.add_argument("--nodes", type=sizes, default=[10, 20, 30], metavar="N,..",
                        help="a cluster of each of these sizes (10,20,30); '' for none")
    parser.add_argument("--partitions-per-node", type=int, default=100, metavar="N",
                        help="how many partitions each node of those clusters leads (100)")
    parser.add_argument("--idle", type=int, default=10, metavar="SECONDS",
                        help="how long idle nodes are measured (10)")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE",
                        help="a setting for all nodes, such as a higher limit")
    parser.add_argument("--dir", type=Path, default=tempfile.gettempdir(),
                        help="where data directories go: on the disk that is to be measured")
    parser.add_argument("--into", type=Path, metavar="FILE.md", nargs="+", default=[],
                        help="put the figures into these documents too")
    parser.add_argument("--tidelog", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if not arguments.partitions and not arguments.nodes:
        parser.error("--partitions and --nodes are both empty: there is nothing to measure")
    if min(arguments.partitions_per_node, arguments.idle) < 1:
        parser.error("--partitions-per-node and --idle must be at least 1")
    for document in arguments.into:
        if PART not in parts_of(document):
            parser.error(f"--into {document}: expected <!-- {PART}: begin --> and its end marker")
    return arguments


def sizes(text: str) -> list[int]:
    parts = text.split(",") if text else []
    if not all(part.isdecimal() and int(part) >= REPLICAS for part in parts):
        raise argparse.ArgumentTypeError(f"{text}: expected numbers above 2, as in 10,20")
    return [int(part) for part in parts]


@contextmanager
def cluster(arguments: argparse.Namespace, count: int) -> Iterator[list[Node]]:
    """Starts the nodes. They are killed at the end, because their data is deleted anyway."""
    with tempfile.TemporaryDirectory(dir=arguments.dir) as home:
        started = Cluster(str(arguments.tidelog), Path(home), SETTINGS + arguments.set, count)
        try:
            for node in started.nodes:
                node.start()
            yield started.nodes
        except Failed as failure:
            raise SystemExit(str(failure)) from None
        finally:
            started.kill()


def measure(arguments: argparse.Namespace, nodes: list[Node],
            count: int) -> Iterator[tuple[str, str]]:
    """Runs the steps on a cluster that is starting, and yields each figure with its name."""
    wait_until_ready(nodes)
    time.sleep(FORMATION_SECONDS)
    yield "processor of an idle node without partitions, %", idle_percent(arguments, nodes)
    started = time.monotonic()
    partitions = create(nodes, count)
    yield "creation, s", since(started)
    started = time.monotonic()
    write(nodes, partitions)
    yield "first write to each partition, s", since(started)
    # A node is idle only once it has moved the records from its WAL to segment files.
    stored = count * REPLICAS * len(BATCH)
    wait_for("all records are in segment files",
             lambda: sum(spilled_bytes(node) for node in nodes) >= stored, SPILL_POLL_SECONDS)
    Disk(arguments.dir).settle()
    yield "processor of an idle node, %", idle_percent(arguments, nodes)
    yield "memory of an idle node, MB", spread([memory_bytes(node) / 1e6 for node in nodes], 0)
    yield "descriptors of an idle node", spread([descriptors(node) for node in nodes], 0)
    yield from fail_over(nodes, partitions)
    started = time.monotonic()
    restart_in_turn(nodes)
    yield "rolling restart of three nodes, s", since(started)
    for node in nodes:
        node.kill()
    started = time.monotonic()
    for node in nodes:
        node.start()
    wait_until_ready(nodes)
    yield "restart of all nodes until all are ready, s", since(started)


def fail_over(nodes: list[Node], partitions: Partitions) -> Iterator[tuple[str, str]]:
    """Kills the active controller, writes to the partitions that it led, and restarts it."""
    victim = next(node for node in nodes
                  if "\ntidelog_raft_is_leader 1" in (node.page("/metrics") or ""))
    led = {topic: leaders(victim, topic)[nodes.index(victim) + 1] for topic in partitions}
    led = {topic: indexes for topic, indexes in led.items() if indexes}
    first_topic = next(iter(led))
    started = time.monotonic()
    os.kill(victim.pid, signal.SIGKILL)
    write(nodes, {first_topic: led[first_topic][:1]}, victim)
    yield FIRST_WRITE, since(started)
    write(nodes, led, victim)
    yield FAILOVER, since(started)
    victim.kill()
    started = time.monotonic()
    victim.start()
    wait_until_ready([victim])
    yield "restart of the killed node until it is in sync, s", since(started)


def restart_in_turn(nodes: list[Node]) -> None:
    for node in nodes[:REPLICAS]:
        assert node.process, f"node {node.number} is not running"
        node.process.terminate()
        node.process.wait(STEP_SECONDS_MAX)
        node.start()
        wait_until_ready(nodes)


def idle_percent(arguments: argparse.Namespace, nodes: list[Node]) -> str:
    before, started = [cpu_seconds(node) for node in nodes], time.monotonic()
    time.sleep(arguments.idle)
    used = [cpu_seconds(node) - earlier for node, earlier in zip(nodes, before, strict=True)]
    return spread([100 * seconds / (time.monotonic() - started) for seconds in used], 1)


def spilled_bytes(node: Node) -> float:
    found = re.search(r"^tidelog_wal_spill_bytes_total (.+)$", node.page("/metrics") or "",
                      re.MULTILINE)
    return float(found[1]) if found else 0


def cpu_seconds(node: Node) -> float:
    """Reads the scheduler's nanoseconds, because clock ticks are too coarse for idle nodes."""
    threads = Path(f"/proc/{node.pid}/task").glob("*/schedstat")
    return sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9


def memory_bytes(node: Node) -> int:
    pages = Path(f"/proc/{node.pid}/statm").read_text().split()[1]
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


def descriptors(node: Node) -> int:
    return len(os.listdir(f"/proc/{node.pid}/fd"))


def create(nodes: list[Node], count: int) -> Partitions:
    """Creates topics, one for each request, and waits until every node serves them."""
    partitions = {}
    for first in range(0, count, PARTITIONS_PER_TOPIC):
        topic, size = f"scale-{first}", min(PARTITIONS_PER_TOPIC, count - first)
        body = struct.pack(">i", 1) + string(topic)
        body += struct.pack(">ihiiib", size, REPLICAS, 0, 0, 60_000, 0)
        result = call(nodes[0].address, CREATE_TOPICS, 4, body)[8 + len(string(topic)):]
        if code := struct.unpack_from(">h", result)[0]:
            raise SystemExit(f"topic {topic} is refused with error {code}: {result[4:].decode()}")
        partitions[topic] = list(range(size))
    wait_for("every node has the topics", lambda: all(leaders(node, topic) for node in nodes))
    return partitions


def write(nodes: list[Node], partitions: Partitions, dead: Node | None = None) -> None:
    """Writes one record to each partition with `acks=all`, and retries like a producer."""
    alive = {node_id: node for node_id, node in enumerate(nodes, 1) if node is not dead}

    def write_topic(topic: str) -> None:
        pending = set(partitions[topic])

        def attempt() -> bool:
            for leader, led in leaders(next(iter(alive.values())), topic).items():
                if leader in alive and (indexes := pending.intersection(led)):
                    pending.difference_update(produce(alive[leader], topic, sorted(indexes)))
            return not pending

        wait_for(f"all partitions of {topic} accept a write", attempt)

    writers = ThreadPoolExecutor(WRITERS)
    try:
        list(writers.map(write_topic, partitions))
    finally:
        writers.shutdown(wait=False, cancel_futures=True)


def leaders(node: Node, topic: str) -> dict[int, list[int]]:
    """Returns a topic's partitions by leader, from one node's metadata."""
    response = call(node.address, METADATA, 4, struct.pack(">i", 1) + string(topic) + b"\0")
    position = response.index(string(topic)) + len(string(topic)) + 1
    count, = struct.unpack_from(">i", response, position)
    position += 4
    found = defaultdict(list)
    for _ in range(count):
        _, index, leader, replicas = struct.unpack_from(">hiii", response, position)
        position += 14 + 4 * replicas
        position += 4 + 4 * struct.unpack_from(">i", response, position)[0]
        found[leader].append(index)
    return found


def produce(node: Node, topic: str, indexes: list[int]) -> list[int]:
    """Sends one record for each partition, and returns the partitions that acknowledged it."""
    body = struct.pack(">hhii", -1, -1, 30_000, 1) + string(topic) + struct.pack(">i", len(indexes))
    body += b"".join(struct.pack(">ii", index, len(BATCH)) + BATCH for index in indexes)
    try:
        response = call(node.address, PRODUCE, 3, body)
    except ConnectionError:
        return []
    results = struct.iter_unpack(">ihqq", response[8 + len(string(topic)):-4])
    return [index for index, code, _, _ in results if not code]


def record_batch() -> bytes:
    """Builds a batch with one record of 50 bytes, without a key or a producer id."""
    now = int(time.time() * 1000)
    record = bytes([0, 0, 0, 1, 2 * 50]) + bytes(50) + bytes([0])  # lengths are zigzag varints
    checked = struct.pack(">hiqqqhii", 0, 0, now, now, -1, -1, -1, 1)
    checked += bytes([2 * len(record)]) + record
    crc = 0xFFFFFFFF
    for byte in checked:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return struct.pack(">qiibI", 0, 9 + len(checked), -1, 2, crc ^ 0xFFFFFFFF) + checked


BATCH = record_batch()


def wait_until_ready(nodes: list[Node]) -> None:
    for node in nodes:
        # A node that is catching up counts its partitions for each request.
        wait_for(f"{node.address} is ready", partial(node.page, "/readyz"), 5 * POLL_SECONDS)


def wait_for(what: str, condition: Callable[[], object], pause: float = POLL_SECONDS) -> None:
    deadline = time.monotonic() + STEP_SECONDS_MAX
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit(f"not within {STEP_SECONDS_MAX} s: {what}")
        time.sleep(pause)


def since(started: float) -> str:
    seconds = time.monotonic() - started
    return f"{seconds:.2f}" if seconds < 1 else f"{seconds:.1f}"


def spread(values: list[float], digits: int) -> str:
    return f"{statistics.median(values):,.{digits}f} ({max(values):,.{digits}f})"


def described(arguments: argparse.Namespace) -> str:
    partitions, nodes = (",".join(map(str, values)) or "''"
                         for values in [arguments.partitions, arguments.nodes])
    flags = [f"--partitions {partitions} --nodes {nodes}",
             f"--partitions-per-node {arguments.partitions_per_node}",
             *(f"--set {setting}" for setting in arguments.set)]
    return (f"One run {conditions(arguments)}: `scripts/compare scale {' '.join(flags)}`\n"
            "Figures of an idle node are the median, with the highest in parentheses.\n")


def table(columns: dict[str, Figures], *left_out: str) -> str:
    lines = ["| lower is better | " + " | ".join(columns) + " |", "| --- |" + " --: |" * len(columns)]
    for what in next(iter(columns.values())):
        if what not in left_out:
            lines.append(f"| {what} | {' | '.join(found[what] for found in columns.values())} |")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    main()
