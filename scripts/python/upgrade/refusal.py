"""The refusal behind `scripts/upgrade --refused`: upgrade.refusal OLD_BINARY NEW_BINARY.

The nodes log in to each other, so a refusal must get past that too.
"""

import hashlib
import subprocess
from pathlib import Path

from harness.checks import Failed
from harness.cluster import Node
from upgrade.main import (
    TIMEOUT_SECONDS,
    Cluster,
    check_kept_records,
    main,
    start_with_records,
    stop,
    wait_until,
)

LOGIN = ["--set=listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:SASL_PLAINTEXT",
         "--set=sasl.mechanism.controller.protocol=PLAIN",
         ("--set=listener.name.controller.plain.sasl.jaas.config=org.apache.kafka.common.security."
          'plain.PlainLoginModule required username="node" password="password";')]
WAYS_OUT = "roll all nodes through 0.6.0 first, or stop all nodes once"


def refuse(cluster: Cluster, old: Path, new: Path) -> None:
    first, second, third = cluster.nodes
    cluster.client = old
    for node in cluster.nodes:
        node.command += LOGIN
    start_with_records(cluster)

    stop(first)
    before = checksums(first.directory)
    done = subprocess.run([new, *first.command[1:]], capture_output=True, text=True,
                          timeout=TIMEOUT_SECONDS, check=False)
    if done.returncode != 1 or WAYS_OUT not in done.stderr:
        raise Failed(f"the new release exited with {done.returncode}:\n{done.stderr}")
    if checksums(first.directory) != before:
        raise Failed("the new release changed the directory before it exited")
    print(f"beside running nodes: {done.stderr.splitlines()[-1]}", flush=True)
    start([first], old)
    check_kept_records(cluster)

    for node in cluster.nodes:
        stop(node)
    cluster.client = new
    start([first, second], new)
    third.start()
    wait_until("all nodes log the refusal of the one that was not upgraded",
               lambda: all(WAYS_OUT in node.log.read_text() for node in cluster.nodes))
    stop(third)
    start([third], new)
    check_kept_records(cluster)
    for node in cluster.nodes:
        node.check_log()


def start(nodes: list[Node], binary: Path) -> None:
    for node in nodes:
        node.command[0] = str(binary)
        node.start()
    for node in nodes:
        node.wait_until_ready()


def checksums(directory: Path) -> dict[Path, tuple[int, bytes]]:
    """Returns each file's time of change, and the hash of its contents."""
    return {path: (path.stat().st_ctime_ns, hashlib.sha256(path.read_bytes()).digest())
            for path in directory.rglob("*") if path.is_file()}


if __name__ == "__main__":
    main(refuse)
