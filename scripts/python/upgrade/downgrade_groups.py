"""Groups in a downgrade to 0.3.0 or later, and back. The arguments are OLD_BINARY NEW_BINARY.

The old release must load assignments and offsets that have partition counts, and keep those.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

from confluent_kafka import OFFSET_INVALID, Consumer, TopicPartition

from harness.checks import Failed
from harness.cluster import Node, Ports, show_log_ends
from upgrade.main import TIMEOUT_SECONDS, wait_until

SETTINGS = ["offsets.topic.num.partitions=1", "group.initial.rebalance.delay.ms=0"]


def main() -> None:
    old, new = sys.argv[1:]
    ports = Ports()
    with tempfile.TemporaryDirectory() as home:
        node = Node(1, ports, Path(home))
        try:
            downgrade(node, old, new)
        except Exception:
            show_log_ends(Path(home))
            raise
        finally:
            node.kill()
    print("PASSED: both releases load the groups, and an added partition keeps its start")


def downgrade(node: Node, old: str, new: str) -> None:
    def run(line: str) -> None:
        subprocess.run([new, *line.split(), "-b", node.address], check=True)

    restart(node, old)
    run("topic create grown --partitions=2")
    run("topic create uncommitted")
    restart(node, new)
    run("group reset stopped --create --topic=grown --partition=0 --to=end --yes")
    run("topic alter grown --partitions=3 --yes")
    for protocol in ("classic", "consumer"):
        join_and_leave(node, protocol)
    ignores_counts = "0.3.0" in subprocess.check_output([old, "--version"], text=True)
    for binary, start in [(old, OFFSET_INVALID if ignores_counts else 0), (new, 0)]:
        restart(node, binary)
        run("group describe classic consumer")
        consumer = Consumer({"bootstrap.servers": node.address, "group.id": "stopped"})
        partitions = [TopicPartition("grown", index) for index in range(3)]
        offsets = [each.offset for each in consumer.committed(partitions, TIMEOUT_SECONDS)]
        consumer.close()
        if offsets != [0, OFFSET_INVALID, start]:
            raise Failed(f"{binary} returned the offsets {offsets}")
    node.check_log()


def join_and_leave(node: Node, protocol: str) -> None:
    member = Consumer({"bootstrap.servers": node.address, "group.id": protocol,
                       "group.protocol": protocol, "enable.auto.commit": False})
    member.subscribe(["uncommitted"])
    wait_until("an assignment", lambda: member.poll(0.1) is None and bool(member.assignment()))
    member.close()


def restart(node: Node, binary: str) -> None:
    node.kill()
    node.configure(binary, [f"PLAINTEXT://{node.address}"], SETTINGS)
    node.start()
    node.wait_until_ready()


if __name__ == "__main__":
    main()
