"""The rolling upgrade behind `scripts/upgrade`: upgrade.main OLD_BINARY NEW_BINARY.

Every step runs under `tidelog bench verify`. Two topics, a group and a recorded loss also live
through all steps, so that each release reads what the other one stored.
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
# Releases from this metadata level on have transactions, group settings and share groups.
FEATURES_LEVEL = 3
TIERED_TOPIC = ["topic", "create", "tiered", "--partitions=1", "--replication-factor=3",
                "--config=remote.storage.enable=true", "--config=local.retention.ms=1",
                "--config=segment.bytes=65536"]
STREAMS_SETTING = ["group", "config", "app", "streams.num.standby.replicas=1"]
# StreamsGroupHeartbeat: a member joins the group `app` with a topology that reads `kept`.
STREAMS_JOIN = (b"\0\x58\0\0\0\0\0\x01\xff\xff\0\x04app\x02m" + bytes(10) + b"\0\0\xea\x60"
                b"\x01\0\0\0\0\x02\x020\x02\x05kept\x01\x01\x01\x01\x01\0\0"
                b"\x01\x01\x01\x02p\xff\0\0\0\0\0")
UNSUPPORTED_VERSION = 35
KEPT_TOPICS = {"kept": "delete", "compacted": "compact"}
RECORDS_PER_STEP = 300


class Cluster(harness.cluster.Cluster):
    """Three nodes that start with the old release. The new release is their client."""

    def __init__(self, home: Path, old: Path, new: Path) -> None:
        (home / "store").mkdir()
        store = f"remote.storage.url=file://{home}/store"
        super().__init__(str(old), home, [*SETTINGS, store])  # earlier releases ignore it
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

    def run(self, *words: str, given: str = "", succeeds: bool = True) -> str:
        command = self.command(*words, REQUEST_TIMEOUT) if succeeds else self.command(*words)
        done = subprocess.run(command, input=given, capture_output=True, text=True,
                              timeout=TIMEOUT_SECONDS, check=False)
        if (done.returncode == 0) != succeeds:
            raise Failed(f"tidelog {' '.join(words)} exited with {done.returncode}:\n"
                         f"{done.stdout}{done.stderr}")
        return done.stdout

    def level(self) -> dict[str, int]:
        status = subprocess.run(self.command("status", "--output=json", REQUEST_TIMEOUT),
                                capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
        if not status.stdout:
            raise Failed(f"tidelog status exited with {status.returncode}:\n{status.stderr}")
        return dict(json.loads(status.stdout)["level"])


def main() -> None:
    old, new = (Path(path).resolve() for path in sys.argv[1:])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    cluster = Cluster(Path(tempfile.mkdtemp(prefix="tidelog-upgrade-")), old, new)
    try:
        upgrade(cluster, old, new)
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
    cluster.start()
    for topic, policy in KEPT_TOPICS.items():
        cluster.run("topic", "create", topic, "--partitions=3", "--replication-factor=3",
                    f"--config=cleanup.policy={policy}")
    check_kept_records(cluster)
    before = cluster.level()["finalized"]
    old_has_features = before >= FEATURES_LEVEL
    old_has_tiering = "remote.storage.url" in subprocess.check_output([old, "settings"], text=True)
    old_has_streams = "group.streams." in subprocess.check_output([old, "settings"], text=True)
    if old_has_features:
        use_features(cluster)
    for name, binary in [("new", new), ("old", old), ("new", new)]:
        for node in cluster.nodes:
            with under_load(cluster, f"node {node.number} to the {name} release"):
                restart(cluster, node, binary)
            level = cluster.level()
            if level["finalized"] != before:
                raise Failed(f"the metadata level changed by itself, from {before} to {level}")
            if name == "new":
                # The registry can't reach nodes of release 2.
                check_recorded_loss(cluster, node, NODES[0] if old_has_features else NODES[-1])
            is_mixed = node.number != NODES[-1]
            if is_mixed and level["supported"] > before:
                cluster.run("cluster", "finalize-upgrade", "--yes", succeeds=False)
            if is_mixed and name == "old":  # the next downgrade must read all that this stores
                use_features(cluster, succeeds=old_has_features)
            if is_mixed and not old_has_tiering:
                cluster.run(*TIERED_TOPIC, succeeds=False)
            if is_mixed and not old_has_streams:
                upgraded = node if name == "new" else cluster.nodes[-1]
                if (code := join_streams_group(upgraded)) != UNSUPPORTED_VERSION:
                    raise Failed(f"a Streams member got error code {code} beside an old node")
        if name == "new" and old_has_features:
            cluster.run(*STREAMS_SETTING)  # unlike a member, it doesn't rule out the downgrade
    use_features(cluster)  # the first use switches each feature on
    wait_until("a Streams member joins", lambda: 0 in map(join_streams_group, cluster.nodes))
    with under_load(cluster, "finalize"):  # also succeeds if both releases have the same level
        cluster.run("cluster", "finalize-upgrade", "--yes")
    level = cluster.level()
    if level["finalized"] != level["supported"]:
        raise Failed(f"the upgrade is not finalized: {level}")
    cluster.run("loss", "acknowledge", "--all", "--yes")
    use_tiering(cluster)
    with under_load(cluster, f"node {KILLED} restarts at level {level['finalized']}"):
        restart(cluster, cluster.nodes[KILLED - 1], new)
    for node in cluster.nodes:
        node.check_log()


def use_features(cluster: Cluster, succeeds: bool = True) -> None:
    for use in (TRANSACTIONS, GROUP_SETTING, SHARE_CONSUMER):
        cluster.run(*use, succeeds=succeeds)


def join_streams_group(node: Node) -> int:
    """Returns the response's error code."""
    host, port = node.address.split(":")
    with socket.create_connection((host, int(port)), TIMEOUT_SECONDS) as connection:
        connection.sendall(len(STREAMS_JOIN).to_bytes(4) + STREAMS_JOIN)
        high, low = connection.makefile("rb").read(15)[13:]
    return high << 8 | low


def check_recorded_loss(cluster: Cluster, upgraded: Node, lost_after: int) -> None:
    """Causes a loss after one node's upgrade. A new controller stores it; old nodes keep it."""
    def listed() -> str:
        command = [str(cluster.client), "loss", "list", "--output=json", "-b", upgraded.address]
        return subprocess.check_output(command, text=True, timeout=TIMEOUT_SECONDS)

    if cluster.losses:
        if listed() != cluster.losses:
            raise Failed(f"the recorded losses were {cluster.losses}, and are {listed()}")
        return
    if upgraded.number == lost_after:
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


def use_tiering(cluster: Cluster) -> None:
    """Writes a tiered topic, and reads it until its records come from the store."""
    def is_read_remotely() -> bool:
        if cluster.run("consume", "tiered") != lines:
            raise Failed("the tiered topic doesn't have the records that were written")
        return any(re.search(r"^tidelog_remote_read_bytes_total \d{6}", node.page("/metrics") or "",
                             re.MULTILINE) for node in cluster.nodes)

    lines = "".join(f"{number:01000}\n" for number in range(2000))
    cluster.run(*TIERED_TOPIC)
    cluster.run("produce", "tiered", given=lines)
    wait_until("a consumer reads from the remote store", is_read_remotely)
    print("tiered storage works after the upgrade", flush=True)


def restart(cluster: Cluster, node: Node, binary: Path) -> None:
    if node.process and node.number != KILLED:
        node.process.terminate()
        if code := node.process.wait(TIMEOUT_SECONDS):
            raise Failed(f"node {node.number} stopped with exit code {code}")
    node.kill()
    command = [str(binary), *node.command[1:]]
    has_registry = node.number == NODES[0] and not cluster.losses
    registry = [f"--set=registry.listener={cluster.registry}"] if has_registry else []
    node.command = command + registry
    node.start()
    node.command = command
    wait_until("all nodes are ready",
               lambda: all(each.page("/readyz") is not None for each in cluster.nodes))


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
    main()
