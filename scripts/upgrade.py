"""The rolling upgrade behind `scripts/upgrade`: upgrade.py OLD_BINARY NEW_BINARY.

Every step runs under `tidelog bench verify`. Two topics and a group also live through all steps,
so that each release reads what the other one stored.
"""

import json
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from compare_brokers import free_port, stop

NODES = (1, 2, 3)
# This node is killed instead of stopped, so that the other release recovers its log.
KILLED = 2
TIMEOUT_SECONDS = 120
LOAD = ["bench", "verify", "--concurrency=6", "--partitions=3", "--replication-factor=3",
        "--consumers=2", "--rate=200", "--duration=8s", "--request-timeout=2s"]
TRANSACTIONS = ["bench", "verify", "--transactions", "--concurrency=2", "--partitions=3",
                "--replication-factor=3", "--rate=100", "--duration=3s"]
GROUP_SETTING = ["group", "config", "queue", "share.auto.offset.reset=earliest"]
SHARE_CONSUMER = ["consume", "kept", "--share-group=queue", "--max=5", "--follow"]
KEPT_TOPICS = {"kept": "delete", "compacted": "compact"}
RECORDS_PER_STEP = 300


class Failed(Exception):
    """A check of the upgrade failed."""


class Cluster:
    """Three nodes on loopback, each with the binary that it was last started with."""

    def __init__(self, home: Path, client: Path) -> None:
        self.home, self.client = home, client
        self.ports = {node: [free_port() for _ in range(3)] for node in NODES}
        self.bootstrap = ",".join(f"127.0.0.1:{ports[0]}" for ports in self.ports.values())
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.written = 0

    def start(self, node: int, binary: Path) -> None:
        clients, controller, admin = (f"127.0.0.1:{port}" for port in self.ports[node])
        seeds = ",".join(f"127.0.0.1:{ports[1]}" for ports in self.ports.values())
        command = [str(binary), "serve", f"--node-id={node}", f"--data-dir={self.home / str(node)}",
                   f"--listen=PLAINTEXT://{clients},CONTROLLER://{controller}", f"--admin={admin}",
                   f"--set=cluster.seeds={seeds}", "--set=min.insync.replicas=2",
                   "--set=offsets.topic.num.partitions=3",
                   "--set=transaction.state.log.num.partitions=3"]
        with open(self.log(node), "ab") as log:
            self.processes[node] = subprocess.Popen(command, stdout=log, stderr=log)

    def log(self, node: int) -> Path:
        return self.home / f"{node}.log"

    def page(self, node: int, path: str) -> str | None:
        """An admin page; None unless the node responds with 200."""
        if self.processes[node].poll() is not None:
            raise Failed(f"node {node} has exited")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(f"http://127.0.0.1:{self.ports[node][2]}{path}", timeout=5) as page:
                return str(page.read().decode())
        except OSError:
            return None

    def wait_until_ready(self) -> None:
        wait_until("all nodes are ready",
                   lambda: all(self.page(node, "/readyz") is not None for node in NODES))

    def produce_requests(self) -> float:
        pages = "".join(self.page(node, "/metrics") or "" for node in NODES)
        counts = re.findall(r'^tidelog_requests_total\{api="Produce"\} (\S+)', pages, re.MULTILINE)
        return sum(map(float, counts))

    def command(self, *words: str) -> list[str]:
        return [str(self.client), *words, f"--bootstrap-servers={self.bootstrap}"]

    def run(self, *words: str, given: str = "", succeeds: bool = True) -> str:
        done = subprocess.run(self.command(*words), input=given, capture_output=True, text=True,
                              timeout=TIMEOUT_SECONDS, check=False)
        if (done.returncode == 0) != succeeds:
            raise Failed(f"tidelog {' '.join(words)} exited with {done.returncode}:\n"
                         f"{done.stdout}{done.stderr}")
        return done.stdout

    def level(self) -> dict[str, int]:
        status = subprocess.run(self.command("status", "--output=json"), capture_output=True,
                                text=True, timeout=TIMEOUT_SECONDS, check=False)
        return dict(json.loads(status.stdout)["level"])


def main() -> None:
    old, new = (Path(path).resolve() for path in sys.argv[1:])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    cluster = Cluster(Path(tempfile.mkdtemp(prefix="tidelog-upgrade-")), new)
    try:
        upgrade(cluster, old, new)
    except (Failed, subprocess.TimeoutExpired) as failure:
        sys.exit(f"FAILED: {failure}\nThe nodes' logs and data are in {cluster.home}")
    finally:
        for process in cluster.processes.values():
            stop(process)
    shutil.rmtree(cluster.home)
    print("PASSED: no record was lost, and no write failed")


def upgrade(cluster: Cluster, old: Path, new: Path) -> None:
    for node in NODES:
        cluster.start(node, old)
    cluster.wait_until_ready()
    for topic, policy in KEPT_TOPICS.items():
        cluster.run("topic", "create", topic, "--partitions=3", "--replication-factor=3",
                    f"--config=cleanup.policy={policy}")
    check_kept_records(cluster)
    before = cluster.level()["finalized"]
    for name, binary in [("new", new), ("old", old), ("new", new)]:
        for node in NODES:
            with under_load(cluster, f"node {node} to the {name} release"):
                restart(cluster, node, binary)
            level = cluster.level()
            if level["finalized"] != before:
                raise Failed(f"the metadata level changed by itself, from {before} to {level}")
            if node != NODES[-1] and level["supported"] > before:  # an old node still runs
                cluster.run("cluster", "finalize-upgrade", "--yes", succeeds=False)
                if name == "old":  # the next downgrade shows that this stored nothing
                    for use in (TRANSACTIONS, GROUP_SETTING, SHARE_CONSUMER):
                        cluster.run(*use, succeeds=False)
    for use in (TRANSACTIONS, GROUP_SETTING, SHARE_CONSUMER):
        cluster.run(*use)  # the first use switches each feature on
    with under_load(cluster, "finalize"):
        cluster.run("cluster", "finalize-upgrade", "--yes")
    level = cluster.level()
    if level["finalized"] != level["supported"]:
        raise Failed(f"the upgrade is not finalized: {level}")
    with under_load(cluster, f"node {KILLED} restarts at level {level['finalized']}"):
        restart(cluster, KILLED, new)
    for node in NODES:
        log = cluster.log(node).read_text()
        errors = re.findall(r"^.*\b(?:ERROR|panicked)\b.*", log, re.MULTILINE)
        if errors:
            raise Failed(f"node {node} logged: {errors[0]}")


def restart(cluster: Cluster, node: int, binary: Path) -> None:
    process = cluster.processes[node]
    process.send_signal(signal.SIGKILL if node == KILLED else signal.SIGTERM)
    if process.wait(TIMEOUT_SECONDS) != 0 and node != KILLED:
        raise Failed(f"node {node} stopped with exit code {process.returncode}")
    cluster.start(node, binary)
    cluster.wait_until_ready()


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
    counts = re.search(r"^(\d+) records acknowledged, 0 refused, 0 without", report, re.MULTILINE)
    if load.returncode != 0 or not counts:
        raise Failed(f"{step}: bench verify reported:\n{report}")
    check_kept_records(cluster)
    pause = re.findall(r"^longest time without an acknowledgement: (.*) in ", report, re.MULTILINE)
    print(f"{step}: {counts[1]} records found, longest pause {pause[0]}", flush=True)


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
