"""How long writing stops when a leader dies: `scripts/compare failover`.

Three nodes of Apache Kafka and then three of Tidelog run on this machine, each on a fresh
directory. A stock producer writes to a partition with three replicas and `min.insync.replicas=2`,
one record every 2 ms. It is librdkafka with its default settings, but for idempotence. The node
that leads both the partition and the metadata gets `kill -9`, again and again. What counts is the
longest time between two acknowledgements. With `--partitions 3`, the topic has partitions on the
other nodes too, as most have, and the producer writes to them now and then. At the end of each
round every acknowledged record is looked for. A kill that other processes disturbed is repeated.
--into needs three kills of each cluster, and a 99th percentile needs a hundred.
"""

import argparse
import os
import random
import re
import signal
import statistics
import subprocess
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from compare.brokers import Broker, Cluster, kafka_cluster, stop, tidelog_cluster
from compare.documents import put_rows
from compare.main import ENDING, end, say
from compare.rounds import P99_SAMPLES_MIN, DisturbanceMeter, repeat_disturbed
from compare.setup import add_places, check_publishing, conditions, day_and_build
from compare.tables import table

NODES = 3
THREE, KAFKA = "Tidelog, 3 nodes", "Kafka, 3 nodes"
STARTS = {KAFKA: kafka_cluster, THREE: tidelog_cluster}
# Writing goes on so long before the leader is looked at, and then before it is killed.
SECONDS_BEFORE, SECONDS_BEFORE_KILL = 0.5, 0.1
HEAD = [["lower is better", "kills", "shortest, ms", "median, ms", "p99, ms", "longest, ms", "lost",
         "duplicated", "measured"], ["---", *["--:"] * 7, "---"]]


def main() -> None:
    arguments = parse_arguments()
    for ending in ENDING:
        signal.signal(ending, end)
    rows = []
    for name, kills in [(KAFKA, arguments.kafka_kills), (THREE, arguments.kills)]:
        with ExitStack() as stack:
            home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=arguments.dir)))
            cluster = stack.enter_context(STARTS[name](arguments, home, NODES))
            checks: list[tuple[int, int]] = []
            measure = partial(one_round, arguments, cluster, stack, checks)
            gaps = [repeat_disturbed(f"kill {number} of {name}", measure, arguments.allow_disturbed)
                    for number in range(1, kills + 1)]
            cluster.send(signal.SIGKILL)  # without a quorum, the last node stops slowly
        title = f"{name}, {arguments.partitions} partition{'s' * (arguments.partitions > 1)}"
        rows.append([title, str(kills), *summary(gaps, checks), day_and_build(arguments)])
        say(str(rows[-1]))
    print(f"Time without an acknowledgement {conditions(arguments)}\n\n{table(HEAD + rows)}")
    for document in arguments.into:
        put_rows(document, "failover", table(HEAD + rows))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/compare failover", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=10, help="of Tidelog's nodes")
    parser.add_argument("--kafka-kills", type=int, help="of Kafka's nodes; as many if not given")
    parser.add_argument("--partitions", type=int, default=1, choices=range(1, NODES + 1),
                        help="of the topic; each is led by another node")
    add_places(parser)
    arguments = parser.parse_args()
    if arguments.kafka_kills is None:
        arguments.kafka_kills = arguments.kills
    if min(arguments.kills, arguments.kafka_kills) < 1:
        parser.error("each cluster needs at least one kill")
    check_publishing(parser, arguments, "failover", min(arguments.kills, arguments.kafka_kills))
    return arguments


def one_round(arguments: argparse.Namespace, cluster: Cluster,
              stack: ExitStack, checks: list[tuple[int, int]]) -> tuple[float, float]:
    """The longest gap in seconds, and the share of the processors that other processes took.

    Adds to `checks` how many records were lost or are there twice: a disturbed round counts too.
    """
    # Who only asks for help may not have the client.
    from compare.writer import Writer, look_for, new_topic, wait_until_in_sync

    servers = ",".join(node.address for node in cluster.nodes)
    leader = metadata_leader(arguments, servers)
    others = [node for node in range(1, NODES + 1) if node != leader]
    topic = new_topic(servers, [leader, *others], arguments.partitions)
    meter = DisturbanceMeter(cluster.cpu_seconds())
    writer = Writer(servers, topic, arguments.partitions)
    writer.write_on_after(time.monotonic())  # a cold cluster takes seconds for the first record
    writer.write_until(time.monotonic() + SECONDS_BEFORE + random.random())
    if wait_until_in_sync(servers, topic, NODES) != leader:
        say(f"node {leader} leads no more: once again")
        return one_round(arguments, cluster, stack, checks)
    writer.write_until(time.monotonic() + SECONDS_BEFORE_KILL)
    node = cluster.nodes[leader - 1]
    command = Path(f"/proc/{node.pid}/cmdline").read_text().split("\0")[:-1]
    killed = time.monotonic()
    os.kill(node.pid, signal.SIGKILL)
    writer.write_on_after(killed)
    gap = writer.longest_gap(killed)
    share = meter.share(cluster.cpu_seconds())  # the killed node is not reaped yet
    start_again(node, command, stack)
    wait_until_in_sync(servers, topic, NODES)
    checks.append(look_for(writer.acknowledged, servers, topic))
    say(f"node {leader} died: {1000 * gap:,.0f} ms without an acknowledgement; "
        f"other processes took {share:.0%}")
    return gap, share


def metadata_leader(arguments: argparse.Namespace, servers: str) -> int:
    tool = "org.apache.kafka.tools.MetadataQuorumCommand"
    command = ["java", "-cp", f"{arguments.kafka}/*", tool, "--bootstrap-server", servers,
               "describe", "--status"]
    said = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    found = re.search(r"LeaderId:\s+(\d+)", said)
    if not found:
        raise SystemExit(f"nobody leads the metadata:\n{said}")
    return int(found[1])


def start_again(node: Broker, command: list[str], stack: ExitStack) -> None:
    os.waitid(os.P_PID, node.pid, os.WEXITED | os.WNOWAIT)  # it holds its directory till then
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
                               start_new_session=True)
    stack.callback(stop, process)
    node.pid = process.pid


def summary(seconds: list[float], checks: list[tuple[int, int]]) -> list[str]:
    gaps = sorted(1000 * gap for gap in seconds)
    late = gaps[-(-99 * len(gaps) // 100) - 1] if len(gaps) >= P99_SAMPLES_MIN else None
    times = ["–" if gap is None else f"{gap:,.0f}"
             for gap in [gaps[0], statistics.median(gaps), late, gaps[-1]]]
    return [*times, str(sum(lost for lost, _ in checks)), str(sum(twice for _, twice in checks))]


if __name__ == "__main__":
    main()
