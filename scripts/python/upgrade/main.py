"""The rolling upgrade behind `scripts/upgrade`: upgrade.main OLD_BINARY NEW_BINARY.

Every step runs under `tidelog bench verify`. Topics, groups and a recorded loss also live through
all steps, so that each release reads what the other one stored.
"""

import json
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import harness.cluster
from harness.checks import Failed
from harness.cluster import NODES, Node, show_log_ends

# This node is killed instead of stopped, so that the other release recovers its log.
KILLED = 2
# The timeouts allow for unoptimised builds on a busy machine.
TIMEOUT_SECONDS = 300
REQUEST_TIMEOUT = "--timeout=60s"
SETTINGS = ["min.insync.replicas=2", "offsets.topic.num.partitions=3",
            "transaction.state.log.num.partitions=3", "broker.session.timeout.ms=20000",
            "replica.lag.time.max.ms=20000", "raft.sync.timeout.ms=20000",
            "log.retention.check.interval.ms=1000"]
LOAD = ["bench", "verify", "--concurrency=6", "--partitions=3", "--replication-factor=3",
        "--consumers=2", "--rate=200", "--duration=8s", "--patience=2m", REQUEST_TIMEOUT]
TRANSACTIONS = ["bench", "verify", "--transactions", "--concurrency=2", "--partitions=3",
                "--replication-factor=3", "--rate=100", "--duration=3s"]
GROUP_SETTING = ["group", "config", "queue", "share.auto.offset.reset=earliest"]
SHARE_CONSUMER = ["consume", "kept", "--share-group=queue", "--max=5", "--follow"]
TIERED_TOPIC = ["topic", "create", "tiered", "--partitions=1", "--replication-factor=3",
                "--config=remote.storage.enable=true", "--config=local.retention.ms=1",
                "--config=segment.bytes=65536"]
TIERED_LINES = "".join(f"{number:01000}\n" for number in range(2000))
STREAMS_SETTING = ["group", "config", "app", "streams.num.standby.replicas=1"]
# StreamsGroupHeartbeat: a member joins the group `app` with a topology that reads `kept`.
STREAMS_JOIN = (b"\0\x58\0\0\0\0\0\x01\xff\xff\0\x04app\x02m" + bytes(10) + b"\0\0\xea\x60"
                b"\x01\0\0\0\0\x02\x020\x02\x05kept\x01\x01\x01\x01\x01\0\0"
                b"\x01\x01\x01\x02p\xff\0\0\0\0\0")
KEPT_TOPICS = {"kept": "delete", "compacted": "compact"}
RECORDS_PER_STEP = 300


class Cluster(harness.cluster.Cluster):
    """Three nodes that start with the old release. The new release is their client."""

    def __init__(self, home: Path, old: Path, new: Path) -> None:
        (home / "store").mkdir()
        store = f"remote.storage.url=file://{home}/store"
        super().__init__(str(old), home, [*SETTINGS, store])
        self.home, self.client = home, new
        self.written = 0
        self.registry = f"http://{self.ports.address()}"
        self.losses = ""

    def produce_requests(self) -> float:
        pages = "".join(node.page("/metrics") or "" for node in self.nodes)
        counts = re.findall(r'^tidelog_requests_total\{api="Produce"\} (\S+)', pages, re.MULTILINE)
        return sum(map(float, counts))

    def command(self, *words: str) -> list[str]:
        return [str(self.client), *words, f"--bootstrap-servers={self.bootstrap}"]

    def run(self, *words: str, given: str = "", binary: str | None = None) -> str:
        client, *arguments = self.command(*words, REQUEST_TIMEOUT)
        done = subprocess.run([binary or client, *arguments], input=given, capture_output=True,
                              text=True, timeout=TIMEOUT_SECONDS, check=False)
        if done.returncode != 0:
            raise Failed(f"tidelog {' '.join(words)} exited with {done.returncode}:\n"
                         f"{done.stdout}{done.stderr}")
        return done.stdout


def main(scenario: Callable[[Cluster, Path, Path], None]) -> None:
    old, new = (Path(path).resolve() for path in sys.argv[1:])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    cluster = Cluster(Path(tempfile.mkdtemp(prefix="tidelog-upgrade-")), old, new)
    try:
        scenario(cluster, old, new)
    except (Failed, subprocess.TimeoutExpired) as failure:
        show_log_ends(cluster.home)
        sys.exit(f"FAILED: {failure}\nThe nodes' logs and data are in {cluster.home}")
    except Exception:
        show_log_ends(cluster.home)
        raise
    finally:
        cluster.kill()
    shutil.rmtree(cluster.home)
    print("PASSED: no record was lost, and no write failed")


def upgrade(cluster: Cluster, old: Path, new: Path) -> None:
    start_with_records(cluster)
    use_features(cluster)
    for roll, (name, binary) in enumerate([("new", new), ("old", old), ("new", new)]):
        for node in cluster.nodes:
            with under_load(cluster, f"node {node.number} to the {name} release"):
                restart(cluster, node, binary)
            if name == "new":
                check_recorded_loss(cluster, node)
            if node.number == NODES[0]:  # beside the other release, which must read all this
                use_features(cluster)
        if roll == 0:  # before the downgrade, for the same reason
            cluster.run(*STREAMS_SETTING)
            cluster.run(*TIERED_TOPIC)
            cluster.run("produce", "tiered", given=TIERED_LINES)
            cluster.run("cluster", "finalize-upgrade", "--yes")
        wait_until("a Streams member joins", lambda: 0 in map(join_streams_group, cluster.nodes))
        wait_until("a consumer reads from the remote store", lambda: is_read_remotely(cluster))
    cluster.run("loss", "acknowledge", "--all", "--yes")
    for node in cluster.nodes:
        node.check_log()
        # A node only warns of a snapshot that it can't read, and replays the log instead.
        if found := re.search(".*cannot decode.*", node.log.read_text(errors="replace")):
            raise Failed(f"node {node.number} logged: {found[0]}")


def start_with_records(cluster: Cluster) -> None:
    cluster.start()
    for topic, policy in KEPT_TOPICS.items():
        cluster.run("topic", "create", topic, "--partitions=3", "--replication-factor=3",
                    f"--config=cleanup.policy={policy}")
    check_kept_records(cluster)


def use_features(cluster: Cluster) -> None:
    for use in (TRANSACTIONS, GROUP_SETTING, SHARE_CONSUMER):
        cluster.run(*use)


def join_streams_group(node: Node) -> int:
    """Returns the response's error code."""
    host, port = node.address.split(":")
    with socket.create_connection((host, int(port)), TIMEOUT_SECONDS) as connection:
        connection.sendall(len(STREAMS_JOIN).to_bytes(4) + STREAMS_JOIN)
        high, low = connection.makefile("rb").read(15)[13:]
    return high << 8 | low


def check_recorded_loss(cluster: Cluster, upgraded: Node) -> None:
    """Causes a loss after one node's upgrade. It must outlast the later restarts."""
    def listed() -> str:
        command = [str(cluster.client), "loss", "list", "--output=json", "-b", upgraded.address]
        return subprocess.check_output(command, text=True, timeout=TIMEOUT_SECONDS)

    if cluster.losses:
        if listed() != cluster.losses:
            raise Failed(f"the recorded losses were {cluster.losses}, and are {listed()}")
        return
    if upgraded.number == NODES[0]:
        request = urllib.request.Request(f"{cluster.registry}/subjects/lost/versions",
                                         json.dumps({"schema": '"int"'}).encode(),
                                         {"Content-Type": "application/json"})
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        opener.open(request, timeout=TIMEOUT_SECONDS).close()
        cluster.run("topic", "delete", "_schemas", "--force", "--yes")
        wait_until("the node reports the loss", lambda: "schemas_lost" in listed())
    if upgraded.number == NODES[-1]:
        wait_until("the loss is stored", lambda: "schemas_lost" in listed())
        cluster.losses = listed()


def is_read_remotely(cluster: Cluster) -> bool:
    """Reads the tiered topic, and returns whether its records came from the store."""
    if cluster.run("consume", "tiered") != TIERED_LINES:
        raise Failed("the tiered topic doesn't have the records that were written")
    return any(re.search(r"^tidelog_remote_read_bytes_total \d{6}", node.page("/metrics") or "",
                         re.MULTILINE) for node in cluster.nodes)


def restart(cluster: Cluster, node: Node, binary: Path) -> None:
    if node.process and node.number != KILLED:
        # As in the chart's hook, the command has the release of the node that stops.
        cluster.run("cluster", "can-stop", str(node.number), "--wait", binary=node.command[0])
        stop(node)
    node.kill()
    command = [str(binary), *node.command[1:]]
    has_registry = node.number == NODES[0] and not cluster.losses
    registry = [f"--set=registry.listener={cluster.registry}"] if has_registry else []
    node.command = command + registry
    node.start()
    node.command = command
    wait_until("all nodes are ready",
               lambda: all(each.page("/readyz") is not None for each in cluster.nodes))


def stop(node: Node) -> None:
    assert node.process, f"node {node.number} is not running"
    node.process.terminate()
    if code := node.process.wait(TIMEOUT_SECONDS):
        raise Failed(f"node {node.number} stopped with exit code {code}")
    node.kill()


@contextmanager
def under_load(cluster: Cluster, step: str) -> Iterator[None]:
    """Runs the block while `bench verify` writes, then checks what was written."""
    before = cluster.produce_requests()
    load = subprocess.Popen(cluster.command(*LOAD), stdout=subprocess.PIPE,
                            stderr=subprocess.STDOUT, text=True)
    try:
        wait_until("the load has begun",
                   lambda: load.poll() is not None or cluster.produce_requests() > before + 50)
        yield
        report, _ = load.communicate(timeout=TIMEOUT_SECONDS)
    finally:
        load.kill()
        load.wait()
    # The only line with just three counts: records acknowledged, rejected, and of unknown outcome.
    # The JSON report lacks the last two.
    counts = re.findall(r"^\d+ [a-z ]+, (\d+) [a-z ]+, (\d+) [a-z ]+$", report, re.MULTILINE)
    if load.returncode != 0 or counts != [("0", "0")]:
        raise Failed(f"{step}: bench verify reported:\n{report}")
    check_kept_records(cluster)
    print(f"{step}: {report.splitlines()[0]}", flush=True)


def check_kept_records(cluster: Cluster) -> None:
    """Adds records to the kept topics. All are there, and the group gets just the new ones."""
    first, cluster.written = cluster.written, cluster.written + RECORDS_PER_STEP
    lines = "".join(f"{number}:{number}\n" for number in range(first, cluster.written))
    for topic in KEPT_TOPICS:
        cluster.run("produce", topic, "-K", ":", given=lines)
        for flags, start in [([], 0), ([f"--group={topic}"], first)]:
            found = sorted(map(int, cluster.run("consume", topic, *flags).split()))
            if found != list(range(start, cluster.written)):
                raise Failed(f"consume {' '.join([topic, *flags])} returned {len(found)} records, "
                             f"expected {start} to {cluster.written - 1}")


def wait_until(what: str, holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not holds():
        if time.monotonic() > deadline:
            raise Failed(f"not within {TIMEOUT_SECONDS} s: {what}")
        time.sleep(0.1)


if __name__ == "__main__":
    main(upgrade)
