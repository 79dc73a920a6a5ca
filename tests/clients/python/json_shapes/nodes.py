"""Starts nodes, and runs commands and requests pages against them."""

import base64
import os
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

TIMEOUT_SECONDS = 90
PASSWORD = "secret"
# Commands log in as root, or as alice, who has few rights. Applications are anonymous.
SETTINGS = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:root;User:ANONYMOUS",
    "sasl.scram.initial.users": f"SCRAM-SHA-256=[name=root,password={PASSWORD}]",
    "sasl.enabled.mechanisms": "SCRAM-SHA-256",
    "cluster.plaintext.allowed": "true",
    "console.write": "true",
    "node.memory.bytes": "2147483648",
    "offsets.topic.num.partitions": "2",
    "transaction.state.log.num.partitions": "1",
    # Only a stop changes leaders, however busy the machine is.
    "broker.session.timeout.ms": "600000",
    "raft.sync.timeout.ms": "600000",
    "auto.leader.rebalance.enable": "false",
    "group.streams.session.timeout.ms": "1800000",
    # Background work starts soon.
    "group.initial.rebalance.delay.ms": "0",
    "group.streams.initial.rebalance.delay.ms": "0",
    "group.check.interval.ms": "1000",
    "log.retention.check.interval.ms": "500",
    "remote.log.manager.task.interval.ms": "500",
}
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"not within {TIMEOUT_SECONDS} s: {what}"
        time.sleep(0.2)


class Node:
    """One node. Its commands run in `home`, where `./tidelog` is the binary."""

    def __init__(self, home: Path, name: str, ports: Iterator[int]) -> None:
        self.home = home
        self.name = name
        self.address, self.login_address, self.admin, self.registry = (
            f"127.0.0.1:{next(ports)}" for _ in range(4)
        )
        self.settings = SETTINGS | {
            "log.dirs": str(home / name),
            "listeners": f"PLAINTEXT://{self.address},SASL_PLAINTEXT://{self.login_address}",
            "admin.listener": self.admin,
            "registry.listener": self.registry,
        }
        self.environment = {
            "PATH": f"{home}:{os.environ['PATH']}",
            "HOME": str(home),
            "TIDELOG_BOOTSTRAP_SERVERS": self.login_address,
            "TIDELOG_COMMAND_CONFIG": "root.properties",
            "ADMIN": self.admin,
            "ALICE": "--command-config alice.properties",
        }
        self._process: subprocess.Popen[str] | None = None

    def spawn(self) -> None:
        command = ["./tidelog", "serve", "-o", "json"]
        command += [f"--set={key}={value}" for key, value in self.settings.items()]
        with open(self.home / f"{self.name}.log", "a") as log:
            self._process = subprocess.Popen(
                command, cwd=self.home, env={}, stdout=subprocess.PIPE, stderr=log, text=True
            )

    def wait_until_ready(self) -> str:
        """Returns the line with the node's addresses."""
        assert self._process and self._process.stdout
        line = self._process.stdout.readline()
        assert line, (self.home / f"{self.name}.log").read_text()
        return line

    def start(self) -> str:
        self.spawn()
        return self.wait_until_ready()

    def stop(self) -> None:
        assert self._process
        self._process.terminate()
        self._process.communicate(timeout=TIMEOUT_SECONDS)

    def kill(self) -> None:
        if self._process:
            self._process.kill()
            self._process.wait()

    def attempt(self, line: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["bash", "-ec", line],
            cwd=self.home,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )

    def run(self, lines: str) -> str:
        result = self.attempt(lines)
        assert result.returncode == 0, f"{lines}\n{result.stderr}"
        return result.stdout

    def wait_for(self, line: str) -> None:
        """Repeats a line until it succeeds. The last attempt reports the error."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while self.attempt(line).returncode != 0:
            if time.monotonic() > deadline:
                self.run(line)
            time.sleep(0.2)

    def page(self, path: str, form: str | None, user: str) -> str:
        """Returns a page's JSON, whatever its status."""
        url = f"http://{self.admin}/console/{path}{'&' if '?' in path else '?'}format=json"
        login = base64.b64encode(f"{user}:{PASSWORD}".encode()).decode()
        headers = {"Origin": f"http://{self.admin}", "Authorization": f"Basic {login}"}
        request = urllib.request.Request(url, None if form is None else form.encode(), headers)
        try:
            with OPENER.open(request, timeout=TIMEOUT_SECONDS) as response:
                return response.read().decode()
        except urllib.error.HTTPError as error:
            return error.read().decode()
