"""Group ACLs in a rolling upgrade from 0.3.0: upgrade.group_acls OLD_BINARY NEW_BINARY.

That release stores `Group:` ACLs and ignores them. So a group's Deny must either apply on every
node, or be refused or reported: whether it comes from a command, a mirror or a restore point.
"""

import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from harness.checks import Failed
from harness.cluster import Cluster, Node, show_log_ends
from harness.token_logins import AUTHORIZER, GROUPS_KEY, TOKENS, client_file
from upgrade.main import TIMEOUT_SECONDS, wait_until

ALLOW = "acl add --user * --operation all --topic *"
DENY = "acl add --principal Group:interns --deny --operation all --topic"
INACTIVE = "group_acls_inactive"
# The groups of each user's token.
USERS = {"staff": ["staff"], "intern": ["interns"], "unknown": None}


class Upgrade:
    """Three old nodes, a new node as their mirror's source, and an old one for a restore."""

    def __init__(self, home: Path, old: str, new: str) -> None:
        self.home, self.old, self.new = home, old, new
        (home / "store").mkdir()
        self.cluster = Cluster(old, home, [*AUTHORIZER, *TOKENS, f"mirror.sources.dir={home}",
                                           "offsets.topic.num.partitions=1"])
        self.for_tokens = {node: self.cluster.ports.address() for node in self.cluster.nodes}
        for node, address in self.for_tokens.items():
            node.command.append(f"--listen=SASL_PLAINTEXT://{address}")
        self.singles: list[Node] = []

    def check(self) -> None:
        first, *others = self.cluster.nodes
        self.cluster.start()
        for line in ["topic create secret", ALLOW]:
            self.run(first, line)
        self.run(first, f"{DENY} secret", refusal="doesn't support group ACLs")
        subprocess.run([self.old, *DENY.split(), "secret", "-b", first.address],
                       capture_output=True, timeout=TIMEOUT_SECONDS, check=True)
        source = self.start_single(self.new)
        for line in ["topic create copied", f"{DENY} copied",
                     "acl add --user eve --deny --operation all --topic *"]:
            self.run(source, line)
        self.check_old_restore(source)

        for node in (first, others[0]):
            self.restart(node)
            self.expect_readers("secret", set(USERS))
            self.wait_for(first, "status -o json", INACTIVE)
            # After the first restart, the controller is of the old release.
            self.run(first, f"{DENY} other", refusal="tidelog.security.version 2")
        self.run(first, f"{DENY} other", refusal="also activates 1 group ACL")
        self.wait_for(first, "acl list", "ignores 1 group ACL")
        # A node that stops hands over, so the controller is now of the new release.
        self.restart(others[1], is_upgrade=False)
        self.run(first, f"{DENY} other", refusal="tidelog.security.version 2")
        self.check_waiting_mirror(first, source)

        self.restart(others[1])
        for node in self.cluster.nodes:
            self.wait_for(node, "topic list", "copied")
        for topic in ["secret", "copied"]:
            self.expect_readers(topic, {"staff"})
        if INACTIVE in self.attempt(first.address, "status -o json").stdout:
            raise Failed("status still reports inactive group ACLs")
        self.check_downgrade(others[1])

    def check_old_restore(self, source: Node) -> None:
        self.run(source, "config set backup.enable=true --yes")
        self.run(source, "backup create")
        prefix = next((self.home / "store").iterdir()).name
        old = self.start_single(self.old)
        self.run(old, f"backup restore --yes --from={prefix}", refusal="version")

    def check_waiting_mirror(self, node: Node, source: Node) -> None:
        (self.home / "source.properties").write_text(f"bootstrap.servers={source.address}")
        self.run(node, "mirror create source --acls --yes")
        self.wait_for(node, "mirror describe source -o json", "no new topic is copied")
        self.wait_for(node, "acl list", "User:eve")
        if "copied" in self.run(node, "topic list"):
            raise Failed("the mirror has copied a topic without its Deny")

    def check_downgrade(self, node: Node) -> None:
        stop(node)
        done = subprocess.run([self.old, *node.command[1:-1]], capture_output=True, text=True,
                              timeout=TIMEOUT_SECONDS, check=False)
        if "tidelog.security.version" not in done.stderr:
            raise Failed(f"the old release didn't refuse to start: {done.stderr}")

    def expect_readers(self, topic: str, expected: set[str]) -> None:
        for node in self.cluster.nodes:
            for user, groups in USERS.items():
                line = f"topic list --command-config {client_file(self.home, user, groups)}"
                done = self.attempt(self.for_tokens[node], line)
                if done.returncode or (topic in done.stdout) != (user in expected):
                    raise Failed(f"node {node.number} shows {user}: {done.stdout}")

    def start_single(self, binary: str) -> Node:
        settings = [*AUTHORIZER, f"remote.storage.url=file://{self.home}/store"]
        node = Node(10 + len(self.singles), self.cluster.ports, self.home)
        node.configure(binary, [node.address], settings)
        self.singles.append(node)
        node.start()
        node.wait_until_ready()
        return node

    def restart(self, node: Node, is_upgrade: bool = True) -> None:
        stop(node)
        if is_upgrade:
            node.command = [self.new, *node.command[1:], f"--set={GROUPS_KEY}=groups"]
        node.start()
        node.wait_until_ready()

    def wait_for(self, node: Node, line: str, text: str) -> None:
        wait_until(f"`{line}` says {text}", lambda: text in self.attempt(node.address, line).stdout)

    def run(self, node: Node, line: str, refusal: str = "") -> str:
        done = self.attempt(node.address, line)
        if bool(done.returncode) != bool(refusal) or refusal not in " ".join(done.stdout.split()):
            raise Failed(f"tidelog {line} exited with {done.returncode}:\n{done.stdout}")
        return done.stdout

    def attempt(self, address: str, line: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([self.new, *line.split(), "-b", address], stdout=subprocess.PIPE,
                              stderr=subprocess.STDOUT, text=True, timeout=TIMEOUT_SECONDS, check=False)


def stop(node: Node) -> None:
    if node.process:
        node.process.terminate()
        node.process.wait(TIMEOUT_SECONDS)
    node.kill()


def main() -> None:
    old, new = sys.argv[1:]
    if "0.3.0" not in subprocess.check_output([old, "--version"], text=True):
        return
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    upgrade = Upgrade(Path(tempfile.mkdtemp(prefix="tidelog-upgrade-")), old, new)
    try:
        upgrade.check()
    except (Failed, subprocess.TimeoutExpired) as failure:
        show_log_ends(upgrade.home)
        sys.exit(f"FAILED: {failure}\nThe nodes' logs and data are in {upgrade.home}")
    finally:
        for node in [*upgrade.cluster.nodes, *upgrade.singles]:
            node.kill()
    shutil.rmtree(upgrade.home)
    print("PASSED: no group's Deny was missed")


if __name__ == "__main__":
    main()
