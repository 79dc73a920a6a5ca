"""What TLS and 10,000 ACLs cost one node: `scripts/compare security`.

A node with the feature and a node without it each get a load of their own, and take turns of half a
second, as in `scripts/compare builds`. Each round has fresh nodes. The load tool runs on the same
machine, so the figures of TLS include its encryption. Needs openssl.
"""

import argparse
import signal
import struct
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path

from compare.brokers import PARTITIONS, TOPIC, Broker, call, free_port, string, tidelog
from compare.builds import Figures, add_turn_flags, loaded, measure_turns, table
from compare.loads import HISTORY, Load, short_records
from compare.main import ENDING, check_disk, end, rotated, say
from compare.runs import bench
from harness.token_logins import AUTHORIZER, GROUPS_KEY, TOKENS, client_file

ACLS, ACLS_PER_REQUEST = 10_000, 1000
GROUPS = 256
LOADS = {"32x100": short_records(32, 100),
         "fetch": Load("catch-up, 4 MiB a fetch", ["--mode", "consume", "--repeat"])}
WITHOUT, WITH = "without", "with"
SETTINGS = [f"log.{key}={value}" for key, value in TOPIC.items()]
# A node, and the flags with which the load tool reaches it.
Target = tuple[Broker, list[object]]
Start = Callable[[argparse.Namespace, Path], AbstractContextManager[Target]]


def main() -> None:
    arguments = parse_arguments()
    check_disk(arguments.dir, arguments.in_memory)
    for ending in [*ENDING, signal.SIGQUIT]:
        signal.signal(ending, end)
    figures: Figures = defaultdict(lambda: defaultdict(list))
    comparisons: list[tuple[str, Start, Start, str]] = [
        ("TLS", plain, with_tls, "32x100"), ("TLS", plain, with_tls, "fetch"),
        (f"{ACLS:,} ACLs", plain, with_acls, "32x100")]
    if arguments.groups:
        comparisons = [(f"{GROUPS} groups", partial(with_token, "User"),
                        partial(with_token, "Group"), "32x100")]
    for number in range(arguments.rounds):
        for feature, without, start, what in comparisons:
            title = f"{feature}, {LOADS[what].title}"
            say(f"round {number + 1}, {title}")
            starts: dict[str, Start] = dict(rotated([(WITHOUT, without), (WITH, start)], number))
            measure(arguments, starts, what, title, figures)
    print(table(figures, WITHOUT, WITH))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/compare security", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter)
    add_turn_flags(parser)
    parser.add_argument("--groups", action="store_true",
                        help="compare group ACLs with the same user ACLs instead")
    arguments = parser.parse_args()
    if arguments.rounds < 1 or arguments.duration < 1 or arguments.warmup < 0:
        parser.error("--rounds and --duration must be at least 1, --warmup at least 0")
    return arguments


def measure(arguments: argparse.Namespace, starts: dict[str, Start], what: str, title: str,
            figures: Figures) -> None:
    with ExitStack() as stack:
        both = {}
        for name, start in starts.items():
            home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=arguments.dir)))
            node, flags = stack.enter_context(start(arguments, home))
            if what == "fetch":
                bench(arguments, node, "bench", [*HISTORY, "--partitions", PARTITIONS, "--keep-topic"])
            api = "Fetch" if what == "fetch" else "Produce"
            flags = [*flags, *LOADS[what].flags]
            both[name] = stack.enter_context(loaded(arguments, node, flags, api))
        measure_turns(arguments, both, title, figures)


@contextmanager
def plain(arguments: argparse.Namespace, home: Path) -> Iterator[Target]:
    with tidelog(arguments, home, *SETTINGS) as node:
        yield node, ["-b", node.address]


@contextmanager
def with_tls(arguments: argparse.Namespace, home: Path) -> Iterator[Target]:
    key, certificate, client = home / "key.pem", home / "node.pem", home / "client.properties"
    subprocess.run(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=node",
                    "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", certificate],
                   check=True, capture_output=True)
    client.write_text(f"security.protocol=SSL\nssl.truststore.location={certificate}\n")
    address = f"127.0.0.1:{free_port()}"
    with tidelog(arguments, home, *SETTINGS, f"ssl.key.location={key}",
                 f"ssl.certificate.location={certificate}", listener=f"SSL://{address}") as node:
        yield node, ["-b", address, "--command-config", client]


@contextmanager
def with_acls(arguments: argparse.Namespace, home: Path) -> Iterator[Target]:
    """The load is no super user. Half of the ACLs are prefixed, and 100 cover its topic."""
    acls = [acl("bench", False, "User:ANONYMOUS")]
    acls += [acl("bench"[:1 + number % 5], True, f"User:user-{number}") for number in range(99)]
    acls += [acl(f"bench-{number}", number % 2 == 0, f"User:user-{number % 1000}")
             for number in range(ACLS - len(acls))]
    with tidelog(arguments, home, *SETTINGS, "admin.metrics.anonymous=true",
                 "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
                 "allow.everyone.if.no.acl.found=true") as node:
        create_acls(node, acls)
        yield node, ["-b", node.address]


@contextmanager
def with_token(kind: str, arguments: argparse.Namespace, home: Path) -> Iterator[Target]:
    """1,000 teams have ACLs on the topic. The load is one of them, or a member of 256."""
    teams = [f"team-{number}" for number in range(1000)]
    acls = [acl("bench"[:1 + number % 5], True, f"{kind}:{team}")
            for number, team in enumerate(teams)]
    acls += [acl(f"bench-{number}", number % 2 == 0, f"{kind}:{teams[number % len(teams)]}")
             for number in range(ACLS - len(acls))]
    client = client_file(home, teams[0], teams[::3][:GROUPS] if kind == "Group" else [])
    address = f"127.0.0.1:{free_port()}"
    with tidelog(arguments, home, *SETTINGS, *AUTHORIZER, *TOKENS, f"{GROUPS_KEY}=groups",
                 listener=f"SASL_PLAINTEXT://{address}") as node:
        create_acls(node, acls)
        yield node, ["-b", address, "--command-config", client]


def create_acls(node: Broker, acls: list[bytes]) -> None:
    for first in range(0, ACLS, ACLS_PER_REQUEST):
        body = b"".join(acls[first:first + ACLS_PER_REQUEST])
        response = call(node.address, 30, 1, struct.pack(">i", ACLS_PER_REQUEST) + body)
        # After the throttle time and the count, each result has a code and a message.
        if set(struct.iter_unpack(">hh", response[8:])) - {(0, -1), (0, 0)}:
            raise SystemExit(f"the node refuses ACLs: {response[:200]!r}")


def acl(topic: str, is_prefixed: bool, principal: str) -> bytes:
    """An entry of CreateAcls that allows everything with a topic, from any host."""
    topic_type, pattern, everything, allow = 2, 4 if is_prefixed else 3, 2, 3
    return b"".join([bytes([topic_type]), string(topic), bytes([pattern]), string(principal),
                     string("*"), bytes([everything, allow])])


if __name__ == "__main__":
    main()
