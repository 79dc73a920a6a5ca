"""The nodes of a power test, each with its own disks, and the steps of a power cut."""

import re
import subprocess
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from random import Random
from threading import Thread

from harness.checks import Failed
from harness.cluster import Node, Ports
from harness.run import Run
from power_disk import KIB, MIB, Disk, run

POLL_SECONDS = 0.03
# With these, spills, checkpoints, rolls, compactions, erasures and snapshots happen every few seconds.
SETTINGS = [f"{key}={value}" for key, value in {
    "node.memory.bytes": 1024 * MIB,
    "auto.create.topics.enable": "false",
    "log.retention.check.interval.ms": 300,
    "log.cleaner.backoff.ms": 300,
    "log.erasure.interval.ms": 1000,
    "log.segment.delete.delay.ms": 0,
    "wal.file.bytes": 4 * MIB,
    "wal.first.file.bytes": MIB,
    "wal.max.bytes": 16 * MIB,
    "wal.tail.max.bytes": MIB,
    "wal.snapshot.interval.bytes": 256 * KIB,
    "raft.segment.bytes": 64 * KIB,
    "raft.snapshot.entries": 20,
    "raft.log.tail.entries": 20,
    "offsets.topic.num.partitions": 2,
    "offsets.topic.segment.bytes": 8 * KIB,
    "transaction.state.log.num.partitions": 2,
    "transaction.state.log.segment.bytes": 8 * KIB,
}.items()]
# A node must not take a power cut for a restore, or for lost metadata.
MISDIAGNOSIS = re.compile(r"^.*(was restored|is a copy|set aside).*", re.MULTILINE)


@dataclass(frozen=True)
class Setup:
    """What a rig consists of."""

    binary: str
    device_program: Path
    file_system: str
    latency_us: int
    nodes: int
    has_wal_disk: bool
    settings: Sequence[str]


class Machine(Node):
    """A node with a disk for its data directory, and perhaps another for `wal.dir`."""

    def __init__(self, number: int, ports: Ports, home: Path, disks: list[Disk]) -> None:
        super().__init__(number, ports, home)
        self.disks = disks
        self.directories = [disk.path / "tidelog" for disk in disks]
        self.directory = self.directories[0]

    def kill_and_drain(self) -> None:
        """The signal comes first, so that the node sees no sync succeed after the cut."""
        if self.process:
            self.process.kill()
        for disk in self.disks:
            disk.drain()
        self.kill()

    def is_ready(self) -> bool:
        return self.page("/readyz") is not None

    def metrics(self) -> dict[str, float]:
        lines = re.findall(r"^tidelog_(\w+) (\S+)$", self.page("/metrics") or "", re.MULTILINE)
        return {name: float(value) for name, value in lines}

    def check_log(self) -> None:
        super().check_log()
        if found := MISDIAGNOSIS.search(self.log.read_text(errors="replace")):
            raise Failed(f"node {self.number} logged: {found[0]}")


class Rig(Run):
    """One node or a cluster. Closing `cleanup` ends the nodes and removes their disks."""

    def __init__(self, setup: Setup, home: Path, seed: str, cleanup: ExitStack) -> None:
        super().__init__()
        self.setup, self.seed, self.random, self.ports = setup, seed, Random(seed), Ports()
        self.machines: list[Machine] = []
        for number in range(1, setup.nodes + 1):
            disks = [Disk(setup.device_program, home / f"{name}-{number}", setup.file_system,
                          setup.latency_us, cleanup)
                     for name in (["data", "wal"] if setup.has_wal_disk else ["data"])]
            self.machines.append(Machine(number, self.ports, home, disks))
            cleanup.callback(self.machines[-1].kill_and_drain)
        self.disks = [disk for machine in self.machines for disk in machine.disks]
        self.bootstrap = ",".join(machine.address for machine in self.machines)
        for machine in self.machines:
            self.configure(machine)

    def configure(self, machine: Machine) -> None:
        listeners = [f"PLAINTEXT://{machine.address}"]
        settings = [*SETTINGS, *(f"wal.dir={path}" for path in machine.directories[1:])]
        if len(self.machines) > 1:
            listeners.append(f"CONTROLLER://{machine.peer_address}")
            settings.append("cluster.seeds=" + ",".join(it.peer_address for it in self.machines))
        machine.configure(self.setup.binary, listeners, [*settings, *self.setup.settings])

    def start(self, machines: Sequence[Machine]) -> None:
        for machine in machines:
            machine.start()
        self.wait_until("the nodes are ready", self.is_ready)

    def running(self) -> list[Machine]:
        return [machine for machine in self.machines if machine.process]

    def is_ready(self) -> bool:
        return all(machine.is_ready() for machine in self.running())

    def cut(self, when: str, machines: Sequence[Machine]) -> None:
        """Cuts the power of these machines, and mounts what is left. Their nodes stay down."""
        disks = [disk for machine in machines for disk in machine.disks]
        for disk in disks:
            disk.hang()
        for machine in machines:
            if machine.process and machine.process.poll():  # a clean stop may have ended
                machine.check_process()
            machine.kill_and_drain()
        dropped_bytes = sum(disk.power_on(self.random) for disk in disks)
        self.count("cuts")
        self.count("cuts that dropped writes", dropped_bytes > 0)
        self.say(f"cut {self.counts['cuts']}, {when}: dropped {dropped_bytes} bytes")

    def check_nodes(self) -> None:
        for machine in self.machines:
            machine.check_log()
        status = ["status", "-b", self.bootstrap]
        if not self.eventually(lambda: not self.failure_of(*status), 0.3):
            raise Failed(f"the status stays unhealthy: {self.failure_of(*status)}")

    def save_data(self) -> None:
        """Ends the nodes, and copies their directories next to their logs."""
        for machine in self.machines:
            machine.kill_and_drain()
            for directory in filter(Path.exists, machine.directories):
                run("cp", "-a", "--sparse=always", directory, directory.parent.with_suffix(".copy"))

    def failure_of(self, *words: str) -> str | None:
        """Runs a command of `tidelog`, and describes its failure, if any."""
        ended = subprocess.run([self.setup.binary, *words], stdin=subprocess.DEVNULL, text=True,
                               capture_output=True, check=False, timeout=120)
        if not ended.returncode:
            return None
        return f"`{' '.join(words)}` exited with {ended.returncode}: {ended.stdout}{ended.stderr}"

    def join(self, threads: Sequence[Thread]) -> None:
        def have_ended() -> bool:
            for machine in self.machines:
                machine.check_process()
            return not any(thread.is_alive() for thread in threads)

        self.wait_until("the clients get their responses", have_ended)

    def wait_until(self, what: str, holds: Callable[[], bool]) -> None:
        """Like `expect`, but fails as soon as another thread has."""
        self.expect(what, lambda: bool(self.problems) or holds(), POLL_SECONDS)
        if self.problems:
            raise Failed(f"gave up waiting until {what}")
