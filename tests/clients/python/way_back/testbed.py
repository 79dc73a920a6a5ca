"""Both clusters, the mirror between them, and the processes that a scenario starts."""

import json
import re
import select
import shlex
import signal
import subprocess
import sys
import tempfile
import textwrap
import threading
import time
from pathlib import Path
from typing import Any

from .cluster import Cluster
from .proxy import HOST, Proxy
from .waiting import TIMEOUT_SECONDS, Repeater, note, wait_until

LOGIN = """
security.protocol=SASL_PLAINTEXT
sasl.mechanism=PLAIN
sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
username="mirror" password="mirror";
"""
# The table of `way-back.md`.
TIDELOG_RIGHTS = [
    "--operation alter --cluster",
    "--operation read,write,describe-configs,alter-configs --topic '*'",
    "--operation describe --group '*'",
    "--operation read --group tidelog-way-back-kafka",
]


class Process:
    """A program in the background, whose output is collected."""

    def __init__(self, name: str, words: list[str], is_shown: bool) -> None:
        self.name = name
        # Each line, with the time at which it was printed.
        self.lines: list[tuple[float, str]] = []
        self._is_shown = is_shown
        self._child = subprocess.Popen(
            words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        self._collector = threading.Thread(target=self._collect, daemon=True)
        self._collector.start()

    def output(self) -> str:
        return "".join(line + "\n" for _, line in self.lines)

    def has_ended(self) -> bool:
        return self._child.poll() is not None

    def assert_running(self) -> None:
        assert not self.has_ended(), f"{self.name} has ended:\n{self.output()[-3000:]}"

    def wait_for(self, text: str, count: int = 1) -> None:
        def is_printed() -> bool:
            self.assert_running()
            return self.output().count(text) >= count

        wait_until(f"{self.name} prints {text}", is_printed)

    def send(self, number: signal.Signals) -> None:
        self._child.send_signal(number)

    def wait(self) -> int:
        status = self._child.wait(TIMEOUT_SECONDS)
        self._collector.join(TIMEOUT_SECONDS)
        return status

    def terminate(self) -> int:
        self._child.terminate()
        return self.wait()

    def kill(self) -> None:
        self._child.kill()
        self.wait()

    def _collect(self) -> None:
        assert self._child.stdout
        for data in self._child.stdout:
            line = data.decode(errors="replace").rstrip("\n")
            self.lines.append((time.monotonic(), line))
            if self._is_shown or " ERROR " in line:
                note(f"{self.name}: {line}")


class Testbed:
    """The mirror `kafka` and its way back use the user `mirror`, and reach Kafka by the proxy."""

    def __init__(self, brokers: dict[str, Any]) -> None:
        self._dir = tempfile.TemporaryDirectory()
        self.dir = Path(self._dir.name)
        self.seed: int = brokers["seed"]
        self.programs: dict[str, list[str]] = brokers["programs"]
        self.data_dirs: list[str] = brokers["data_dirs"]
        self._binary = self.dir / "tidelog"
        self._binary.symlink_to(brokers["binary"])
        self.kafka = Cluster(brokers["kafka"], self._binary)
        self.tidelog = Cluster(brokers["tidelog"], self._binary)
        self.proxy = Proxy(brokers["proxy_ports"], brokers["kafka_login_ports"])
        self._processes: list[Process] = []
        self._requests = threading.Lock()

        source_file = Path(brokers["sources_dir"], "kafka.properties")
        source_file.write_text(f"bootstrap.servers={self.proxy.bootstrap}{LOGIN}")
        login_file = self.dir / "login.properties"
        login_file.write_text(LOGIN)
        logins = ",".join(f"{HOST}:{port}" for port in brokers["tidelog_login_ports"])
        self._flags = f"kafka -b {logins} --command-config {login_file}"
        self._flags += f" --source-config {source_file}"

    def close(self) -> None:
        for process in self._processes:
            process.kill()
        self._dir.cleanup()

    def request(self, line: str) -> None:
        """Has the test that owns the brokers stop or start one."""
        with self._requests:
            note(f"request: {line}")
            assert select.select([sys.stdin], [], [], TIMEOUT_SECONDS)[0], f"no response to {line}"
            assert sys.stdin.readline() == "done\n", f"{line} has failed"

    def start(self, name: str, words: list[str], *, is_shown: bool = False) -> Process:
        self._processes.append(Process(name, words, is_shown))
        return self._processes[-1]

    def follow_page(self, start: str, flags: str = "") -> str:
        """Runs a block of `moving-from-kafka.md`, and adds flags to its last command."""
        variables = f"OLD={self.kafka.bootstrap} NEW={self.tidelog.bootstrap}"
        return self.tidelog.run(f"{variables}\n{page_block('moving-from-kafka.md', start)} {flags}")

    def alter_as_advised(self, advice: str, topic: str) -> None:
        """Runs the quoted command for a topic in Kafka, through the super user's listener."""
        [command] = re.findall(f"`(tidelog topic alter {topic} [^`]*)`", advice)
        command, flags = command.split(" -b ")
        server, login = flags.split(" --command-config ")
        assert server in self.proxy.bootstrap.split(",")
        assert login.endswith("/kafka.properties"), "the command must log in to Kafka"
        self.kafka.run(f"{command} --yes")

    def create_mirror(self) -> None:
        self.follow_page("tidelog acl add --user mirror --operation read,")
        self.follow_page("tidelog mirror create", "--yes")

    def grant_way_back_rights(self) -> None:
        self.follow_page("tidelog acl add --user mirror --operation write,")
        for flags in TIDELOG_RIGHTS:
            self.tidelog.run(f"tidelog acl add --user mirror {flags}")

    def promote(self) -> None:
        self.follow_page("tidelog mirror promote", "--timeout 4m --yes")

    def command(self, name: str, flags: str) -> str:
        """Returns the line for `copy-back` or `go-back`."""
        return f"tidelog mirror {name} {self._flags} {flags}"

    def start_copier(self) -> Process:
        words = [str(self._binary), *shlex.split(self.command("copy-back", "--yes"))[1:]]
        return self.start(f"copier {len(self._processes) + 1}", words, is_shown=True)

    def go_back(self, topics: list[str]) -> str:
        output = self.tidelog.run(self.command("go-back", "--timeout 4m --yes"))
        assert self.kafka.ends(topics) == self.tidelog.ends(topics)
        return output

    def wait_until_copied(self, topics: list[str]) -> None:
        """Waits until Kafka has the offsets that Tidelog has now."""
        wanted = self.tidelog.ends(topics)

        def is_copied() -> bool:
            ends = self.kafka.ends(topics)
            return all(ends.get(partition, -1) >= end for partition, end in wanted.items())

        wait_until(f"Kafka reaches {wanted}", is_copied)

    def wait_until_offsets_copied(self, group: str) -> None:
        wanted = self.tidelog.group_offsets(group).items()
        wait_until(
            f"{group} has {wanted}", lambda: wanted <= self.kafka.group_offsets(group).items()
        )

    def problems(self) -> list[dict[str, Any]]:
        """Returns the problems of the way back in `mirror describe`."""
        has_succeeded, output = self.tidelog.attempt("tidelog mirror describe kafka -o json")
        assert has_succeeded or output.startswith("{"), output
        way_back = first_json(output)["mirrors"][0].get("way_back") or {}
        return list((way_back.get("report") or {}).get("problems", []))

    def findings(self) -> list[dict[str, Any]]:
        """Returns the findings of `status` about the mirror and its way back."""
        findings = first_json(self.tidelog.attempt("tidelog status -o json")[1])["findings"]
        return [it for it in findings if "mirror" in str(it) or "way-back" in str(it)]

    def watch_for_alarms(self) -> Repeater:
        """Returns a thread that fails at the first finding."""

        def check() -> None:
            findings = self.findings()
            assert not findings, f"a false alarm: {findings}"

        return Repeater(check, 1)


def page_block(page: str, start: str) -> str:
    """Returns the commands of the manual that begin like this."""
    text = (Path(__file__).parents[4] / "docs/operations" / page).read_text()
    blocks = [textwrap.dedent(it.split("\n", 1)[1]) for it in text.split("```")[1::2]]
    [block] = [block for block in blocks if block.startswith(start)]
    return block.strip()


def first_json(output: str) -> Any:
    """Ignores the standard error, which follows the document."""
    assert output.startswith("{"), output
    return json.JSONDecoder().raw_decode(output)[0]
