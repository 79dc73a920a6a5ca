"""A cluster as its operator sees it: nodes that come and go, and the commands of `tidelog`."""

import json
import re
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

from harness.checks import Failed
from harness.cluster import READY_SECONDS_MAX, Node, Ports
from harness.ledger import check_command
from harness.run import Run

# The time for one command, and for all attempts of one that fails with a message.
COMMAND_SECONDS_MAX = 240
RETRY_BACKOFF_SECONDS = 1
SEEDS_MAX = 3


class OperatedCluster:
    """Nodes on loopback. `binary` runs the commands, and `releases` says what each node runs."""

    def __init__(self, name: str, binary: str, settings: list[str], home: Path, run: Run) -> None:
        self.name, self.binary, self.run = name, binary, run
        self.home, self.sources = home / name, home / "mirrors"
        self.settings = [*settings, f"mirror.sources.dir={self.sources}"]
        self.brokers: list[Node] = []
        # The nodes that are only controllers. Without any, each broker has both roles.
        self.controllers: list[Node] = []
        # The topics' defaults in the brokers' files, and what single brokers have instead.
        self.defaults: dict[str, object] = {}
        self.own_defaults: dict[Node, dict[str, object]] = {}
        self.releases: dict[Node, str] = {}
        self.registries: dict[Node, str] = {}
        self.ports = Ports()
        self.has_backups = False
        self.home.mkdir()
        self.sources.mkdir(exist_ok=True)

    @property
    def nodes(self) -> list[Node]:
        return [*self.controllers, *self.brokers]

    @property
    def bootstrap(self) -> str:
        return ",".join(node.address for node in self.brokers)

    def form(self, brokers: int, release: str, defaults: dict[str, object],
             has_controllers: bool) -> None:
        self.run.say(f"  {self.name} has {'separate' if has_controllers else 'no separate'} "
                     f"controllers, and its brokers have the defaults {defaults}")
        self.defaults = defaults
        self.controllers = [self.new_node(release) for _ in range(SEEDS_MAX) if has_controllers]
        self.set_brokers([self.new_node(release) for _ in range(brokers)])
        self.start_all()

    def new_node(self, release: str) -> Node:
        node = Node(len(self.releases) + 1, self.ports, self.home)
        self.releases[node] = release
        self.registries[node] = self.ports.address()
        return node

    def set_brokers(self, brokers: list[Node]) -> None:
        """Also writes the file with which a mirror finds this cluster."""
        self.brokers = brokers
        draft = self.home / "source.properties"
        draft.write_text(f"bootstrap.servers={self.bootstrap}\n")
        draft.rename(self.sources / f"{self.name}.properties")

    def start_all(self) -> None:
        for node in self.nodes:
            self.start(node)
        for node in self.nodes:
            node.wait_until_ready()

    def start(self, node: Node) -> None:
        seeds = ",".join(seed.peer_address for seed in self.nodes[:SEEDS_MAX])
        listeners, own = [f"CONTROLLER://{node.peer_address}"], [f"cluster.seeds={seeds}"]
        if node in self.brokers:
            listeners.insert(0, f"PLAINTEXT://{node.address}")
            own.append(f"registry.listener={self.registries[node]}")
            defaults = self.defaults | self.own_defaults.get(node, {})
            own += [f"{key}={value}" for key, value in defaults.items()]
        if self.releases[node] == self.binary:  # the host's disk may be nearly full
            own.append("log.retention.groups.min.free.percent=0")
        if self.controllers:
            own.append(f"process.roles={'broker' if node in self.brokers else 'controller'}")
        node.configure(self.releases[node], listeners, [*own, *self.settings])
        node.start()
        assert node.process
        self.run.adopt(node.process)

    def stop(self, node: Node) -> None:
        assert node.process
        process, node.process = node.process, None
        process.terminate()
        self.wait_for_exit(node, process)

    def wait_for_exit(self, node: Node, process: "subprocess.Popen[bytes]") -> None:
        if code := process.wait(READY_SECONDS_MAX):
            raise Failed(f"node {node.number} of {self.name} has stopped with exit code {code}")

    def kill(self) -> None:
        for node in self.nodes:
            node.kill()

    def destroy(self) -> None:
        """Keeps only the logs."""
        self.kill()
        self.check_logs()
        for node in self.releases:
            shutil.rmtree(node.directory)
        self.ports.release()

    def check_logs(self) -> None:
        for node in self.releases:
            node.check_log()

    def command(self, *words: object, unless: str | None = None) -> str:
        """Runs a command until it succeeds, and returns its output.

        A failed attempt may have taken effect. `unless` matches what the next one then says.
        """
        deadline, previous = time.monotonic() + COMMAND_SECONDS_MAX, ""
        while True:
            code, output, errors = self.attempt(*words)
            if code == 0 or (previous and unless and re.search(unless, errors)):
                return output
            failure = (f"`tidelog {' '.join(map(str, words))}` on {self.name} exited with {code}: "
                       + " ".join((errors or output).split())[-500:])
            if time.monotonic() > deadline:
                raise Failed(f"still after {COMMAND_SECONDS_MAX} s, {failure}")
            if failure != previous:
                self.run.say(f"  {failure}")
            self.run.count("commands_repeated")
            previous = failure
            time.sleep(RETRY_BACKOFF_SECONDS)

    def query(self, *words: object) -> Any:
        return json.loads(self.command(*words, "--output=json"))

    def partitions(self, topic: str) -> list[dict[str, Any]]:
        """Describes a topic, once each of its partitions has a leader that responds."""
        partitions: list[dict[str, Any]] = []

        def is_described() -> bool:
            partitions[:] = self.query("topic", "describe", topic)[0]["partitions"]
            return all(each["start"] is not None and each["end"] is not None for each in partitions)

        self.run.expect(f"all partitions of {topic} are online", is_described)
        return partitions

    def problems(self) -> list[str]:
        return [f"{self.name}: {text}" for _, text in self.status()]

    def losses(self, kind: str) -> list[dict[str, Any]]:
        """The stored entries of one kind."""
        return [each for each in self.query("loss", "list") if each["kind"] == kind and each["id"]]

    def expect_problem(self, kind: str) -> None:
        self.run.expect(f"`status` reports {kind} on {self.name}",
                        lambda: kind in dict(self.status()), RETRY_BACKOFF_SECONDS)

    def status(self) -> list[tuple[str, str]]:
        """The kind and the text of each problem that `status` reports."""
        code, output, errors = self.attempt("status", "--output=json")
        if code == 0:
            return []
        findings = json.loads(output)["findings"] if output else []
        return [(each["kind"], each["text"]) for each in findings
                if each["severity"] == "problem"] or [("", errors.strip())]

    def attempt(self, *words: object) -> tuple[int, str, str]:
        """Runs a command once, and adds it to the cluster's commands.log."""
        arguments = [*map(str, words)]
        if words[0] != "wal" and "-b" not in arguments:  # `wal` works on a data directory
            arguments.append(f"--bootstrap-servers={self.bootstrap}")
        text, began = " ".join(["tidelog", *arguments]), time.strftime("%H:%M:%S")
        process = self.run.adopt(subprocess.Popen(
            [self.binary, *arguments], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
            stderr=subprocess.PIPE, start_new_session=True))
        try:
            streams, code = process.communicate(timeout=COMMAND_SECONDS_MAX), process.returncode
        except subprocess.TimeoutExpired:
            process.kill()
            streams, code = process.communicate(), None
        output, errors = (stream.decode(errors="replace") for stream in streams)
        with open(self.home / "commands.log", "a") as log:
            log.write(f"{began} $ {text}\n{output}{errors}exit code {code}\n\n")
        check_command(text, code, (output + errors)[-2000:])
        return process.returncode, output, errors
