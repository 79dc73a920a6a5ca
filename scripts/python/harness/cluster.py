"""The nodes of a soak, an upgrade or a scale test: their processes, logs and resources."""

import os
import re
import socket
import subprocess
import time
import urllib.request
from collections import deque
from dataclasses import dataclass
from pathlib import Path

from harness.checks import Failed

NODES = (1, 2, 3)
READY_SECONDS_MAX = 120
LOG_TAIL_LINES = 30


@dataclass(frozen=True)
class Usage:
    """The resources of one node at one time. Sizes are in MiB."""

    resident_mb: int
    descriptors: int
    # Without existing segment files, whose bounded cache varies by a thousand. A leaked one counts
    # once retention has deleted it.
    uncached_descriptors: int
    # The write-ahead log grows by whole files, which would hide a slow leak among the other files.
    wal_mb: int
    data_mb: int

    @property
    def disk_mb(self) -> int:
        return self.wal_mb + self.data_mb


class Ports:
    """Keeps ports on loopback from all other programs, also while their nodes are down."""

    def __init__(self) -> None:
        self.holders: list[socket.socket] = []

    def reserve(self) -> int:
        holder = socket.socket()
        holder.bind(("127.0.0.1", 0))
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # a node may listen there
        self.holders.append(holder)
        return int(holder.getsockname()[1])

    def address(self) -> str:
        return f"127.0.0.1:{self.reserve()}"

    def release(self) -> None:
        for holder in self.holders:
            holder.close()


class Node:
    """One node. Its ports, directory and log stay while its process comes and goes."""

    def __init__(self, number: int, ports: Ports, home: Path) -> None:
        self.number = number
        self.address = ports.address()
        self.peer_address = ports.address()
        self.admin_port = ports.reserve()
        self.directory, self.log = home / f"node-{number}", home / f"node-{number}.log"
        self.command: list[str] = []
        self.environment: dict[str, str] = {}
        self.process: subprocess.Popen[bytes] | None = None
        # Patterns of the errors that it may log, because the test has caused them.
        self.expected_errors: list[str] = []

    @property
    def pid(self) -> int:
        assert self.process, f"node {self.number} is not running"
        return self.process.pid

    def configure(self, binary: str, listeners: list[str], settings: list[str]) -> None:
        """Sets the command of the next starts."""
        self.command = [binary, "serve", f"--listen={','.join(listeners)}",
                        *(f"--set={setting}" for setting in settings),
                        f"--node-id={self.number}", f"--data-dir={self.directory}",
                        f"--admin=127.0.0.1:{self.admin_port}"]

    def start(self) -> None:
        with open(self.log, "ab") as log:
            # In a session of its own, or Ctrl-C and `timeout` would end it under the loads.
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log,
                                            env=os.environ | self.environment,
                                            start_new_session=True)

    def kill(self) -> None:
        process, self.process = self.process, None
        if process:
            process.kill()
            process.wait()

    def wait_until_ready(self) -> None:
        """Waits until the node has caught up, or was killed."""
        deadline = time.monotonic() + READY_SECONDS_MAX
        while self.process and self.page("/readyz") is None:
            if time.monotonic() > deadline:
                raise Failed(f"node {self.number} is not ready after {READY_SECONDS_MAX} s")
            time.sleep(0.05)

    def page(self, path: str) -> str | None:
        """Returns an admin page, or None unless its status is 200. Fails if the node has exited."""
        self.check_process()
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(f"http://127.0.0.1:{self.admin_port}{path}", timeout=10) as response:
                return str(response.read().decode())
        except OSError:
            return None

    def check_process(self) -> None:
        process = self.process
        if process and process.poll() is not None and process is self.process:
            raise Failed(f"node {self.number} exited by itself, with {process.returncode}:\n"
                         + self.log.read_text(errors="replace")[-2000:])

    def check_log(self) -> None:
        with open(self.log, errors="replace") as lines:
            for line in lines:
                if re.search(r"\b(ERROR|panicked)\b", line) and not any(
                        re.match(pattern, line) for pattern in self.expected_errors):
                    raise Failed(f"node {self.number} logged: {line.strip()}")

    def usage(self) -> Usage | None:
        """Returns None while the node is down."""
        process = self.process
        if not process:
            return None
        try:
            pages = int(Path(f"/proc/{process.pid}/statm").read_text().split()[1])
            files = [link_target(link) for link in Path(f"/proc/{process.pid}/fd").iterdir()]
        except OSError:
            return None
        topics = str(self.directory.resolve() / "topics")
        uncached = [file for file in files
                    if file and (not file.startswith(topics) or file.endswith(" (deleted)"))]
        # `du` counts a file once, so the second line lacks the first. It complains about files that
        # retention deletes meanwhile.
        sizes = subprocess.run(["du", "-sm", self.directory / "wal", self.directory],
                               capture_output=True, text=True, check=False).stdout
        wal_mb, data_mb = (int(line.split()[0]) for line in sizes.splitlines())
        return Usage(pages * os.sysconf("SC_PAGE_SIZE") >> 20, len(files), len(uncached), wal_mb,
                     data_mb)


class Cluster:
    """Nodes on loopback. The first three are the seeds."""

    def __init__(self, binary: str, home: Path, settings: list[str],
                 count: int = len(NODES)) -> None:
        self.ports = Ports()
        self.nodes = [Node(number, self.ports, home) for number in range(1, count + 1)]
        self.bootstrap = ",".join(node.address for node in self.nodes)
        seeds = ",".join(node.peer_address for node in self.nodes[:len(NODES)])
        for node in self.nodes:
            listeners = [f"PLAINTEXT://{node.address}", f"CONTROLLER://{node.peer_address}"]
            node.configure(binary, listeners, [*settings, f"cluster.seeds={seeds}"])

    def start(self) -> None:
        for node in self.nodes:
            node.start()
        for node in self.nodes:
            node.wait_until_ready()

    def kill(self) -> None:
        for node in self.nodes:
            node.kill()


def show_log_ends(home: Path) -> None:
    """Prints the end of each node's log below `home`, for the summary of scripts/test."""
    for log in sorted([*home.glob("node-*.log"), *home.glob("*/node-*.log")]):
        with open(log, errors="replace") as lines:
            end = "".join(deque(lines, maxlen=LOG_TAIL_LINES)).rstrip()
        print(f"==== log of the node in {log.with_suffix('')}\n{end}\n==== end of log", flush=True)


def link_target(link: Path) -> str:
    """Returns "" if the descriptor was closed meanwhile."""
    try:
        return os.readlink(link)
    except OSError:
        return ""
