"""Meets each obstacle of the way back, checks its message, and follows its remedy."""

import re
from typing import Any

from .group import Group
from .load import Ledger, Writer, padded
from .testbed import Testbed
from .waiting import note, wait_until

HEALTHY, DENIED, STAMPED, SMALL, FOREIGN = "healthy", "denied", "stamped", "small", "foreign"
TOPICS = [HEALTHY, DENIED, STAMPED, SMALL, FOREIGN]
# It also gets a foreign record, and takes the other remedy.
GIVEN_UP = "given-up"
MARKER_RIGHT = "--user mirror --operation alter --cluster"
OWN_GROUP_DENY = "--user mirror --deny --operation read --group tidelog-way-back-kafka"
FENCE = f"--user '*' --deny --operation write --topic {DENIED}"


def run(testbed: Testbed) -> None:
    kafka, tidelog, ledger = testbed.kafka, testbed.tidelog, Ledger()
    group = Group("billing", TOPICS)
    kafka.run(f"tidelog topic create {' '.join(TOPICS)} {GIVEN_UP} --partitions 1")
    testbed.create_mirror()
    testbed.grant_way_back_rights()
    write_to_all(Writer(kafka, ledger), ledger, 1)
    group.consume(kafka, len(TOPICS))
    kafka.run(f"tidelog acl add {FENCE}")
    kafka.wait_for("tidelog acl list", lambda acls: "Deny" in acls)
    assert f"topic {DENIED} in Kafka" in refusals(testbed)
    testbed.promote()
    writer = Writer(tidelog, ledger)
    write_to_all(writer, ledger, 20)
    writer.write(SMALL, None, b"large" * 1000)
    Writer(tidelog, Ledger()).write(GIVEN_UP, None, b"never copied")
    group.consume(tidelog, 20 * len(TOPICS) + 1)

    untouched = kafka.ends(TOPICS)
    assert_start_fails(testbed)
    kafka.run(f"tidelog topic alter {STAMPED} -c message.timestamp.type=LogAppendTime --yes")
    kafka.run(f"tidelog topic alter {SMALL} -c max.message.bytes=1000 --yes")
    kafka.wait_for(f"tidelog topic describe {SMALL}", lambda topic: "max.message.bytes" in topic)
    assert f"tidelog topic alter {STAMPED}" in refusals(testbed)
    assert kafka.ends(TOPICS) == untouched

    for topic in (FOREIGN, GIVEN_UP):
        Writer(kafka, Ledger()).write(topic, None, b"of a forgotten producer")
    copier = testbed.start_copier()
    problems = {topic: wait_for_problem(testbed, topic) for topic in TOPICS[1:]}
    testbed.wait_until_copied([HEALTHY])
    # The copier splits a large batch, so only the large record is missing.
    advances = {it[0]: end - untouched[it] for it, end in kafka.ends(TOPICS).items()}
    assert advances == {HEALTHY: 20, DENIED: 0, STAMPED: 0, SMALL: 20, FOREIGN: 1}
    assert kafka.group_offsets(group.name) == untouched
    assert "LogAppendTime" in kafka.run(f"tidelog topic describe {STAMPED}")
    for problem in problems.values():
        copier.wait_for(problem["topic"])
    assert "way_back_broken" in [finding["kind"] for finding in testbed.findings()]
    assert FOREIGN in tidelog.run("tidelog mirror verify kafka", succeeds=False)
    refusal = tidelog.run(testbed.command("go-back", "--timeout 1s --yes"), succeeds=False)
    assert "the way back has stopped" in refusal

    # The partition must stay stopped, because Kafka still lacks Tidelog's record.
    wait_for_problem(testbed, GIVEN_UP)
    kafka.run(f"tidelog topic trim {GIVEN_UP} --before end --yes")
    assert "deny each producer by name" in problems[DENIED]["remedy"]
    kafka.run(f"tidelog acl delete {FENCE} --yes")
    testbed.alter_as_advised(problems[STAMPED]["remedy"], STAMPED)
    size = re.search(r"(\d+) bytes, so raise the topic's max.message", problems[SMALL]["remedy"])
    assert size, problems[SMALL]
    kafka.run(f"tidelog topic alter {SMALL} -c max.message.bytes={size[1]} --yes")
    testbed.wait_until_copied([DENIED, STAMPED, SMALL])
    group.assert_skips_nothing(kafka)
    writer.write(FOREIGN, None, kafka.records([FOREIGN])[-1].value)
    recopy_stopped_topic(testbed, FOREIGN)
    assert "--exclude" in wait_for_problem(testbed, GIVEN_UP)["remedy"]
    tidelog.run(f"tidelog mirror alter kafka --exclude {GIVEN_UP} --yes")
    wait_until("no problem is left", lambda: not testbed.problems())

    write_to_all(writer, ledger, 1)
    testbed.go_back(TOPICS)
    ledger.assert_stored(kafka, [])
    group.assert_continues_exactly(kafka, ledger)


def write_to_all(writer: Writer, ledger: Ledger, count: int) -> None:
    for topic in TOPICS:
        for _ in range(count):
            writer.send(topic, None, padded(topic, next(ledger.numbers)))
    writer.store()


def assert_start_fails(testbed: Testbed) -> None:
    """An obstacle for all topics ends the command."""
    kafka, tidelog, line = testbed.kafka, testbed.tidelog, testbed.command("copy-back", "--yes")
    testbed.proxy.set_reachable(False)
    assert re.search(r"Kafka.*127\.0\.0\.1:\d+", tidelog.run(line, succeeds=False))
    testbed.proxy.set_reachable(True)

    kafka.run(f"tidelog acl delete {MARKER_RIGHT} --yes")
    kafka.wait_for("tidelog acl list --cluster", lambda acls: "Alter" not in acls)
    assert "Alter on the cluster" in tidelog.run(line, succeeds=False)
    kafka.run(f"tidelog acl add {MARKER_RIGHT}")

    tidelog.run(f"tidelog acl add {OWN_GROUP_DENY}")
    assert "Read on that group" in tidelog.run(line.replace("--yes", "--dry-run"), succeeds=False)
    tidelog.run(f"tidelog acl delete {OWN_GROUP_DENY} --yes")


def refusals(testbed: Testbed) -> str:
    preview = testbed.tidelog.run(testbed.command("copy-back", "--dry-run"), succeeds=False)
    return "\n".join(line for line in preview.splitlines() if line.startswith("refused"))


def wait_for_problem(testbed: Testbed, topic: str) -> dict[str, Any]:
    def find() -> dict[str, Any] | None:
        return next((it for it in testbed.problems() if it["topic"] == topic), None)

    problem = wait_until(f"{topic} has a problem", find)
    note(f"mirror describe: {problem['detail']}")
    return problem


def recopy_stopped_topic(testbed: Testbed, topic: str) -> None:
    problem = wait_for_problem(testbed, topic)
    assert problem["kind"] == "stopped" and "delete the topic" in problem["remedy"], problem
    testbed.kafka.run(f"tidelog topic delete {topic} --yes")
    testbed.wait_until_copied([topic])
