"""The actions of a soak that test that a group skips no record. Each has a topic of its own."""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager

from harness.clients import LIBRARIES, Program
from harness.ledger import GroupLedger
from soak.actions import Operator, alter, offsets
from soak.applications import Application, Reader, Writer
from soak.losses import wait_for_writes

RETENTION_SECONDS = 8
# A cluster's defaults may delete records.
SETTINGS = ["segment.ms=2000", "retention.ms=-1", "retention.bytes=-1", "cleanup.policy=delete"]


def grow_topic(operator: Operator) -> None:
    """Adds a partition for a running and a stopped group, which would both begin at its end."""
    program = operator.deployment.programs[LIBRARIES.index("librdkafka")]
    with new_application(operator, program) as application:
        running, stopped = application.readers
        for reader in application.readers:
            reader.stop()
            reader.settings = ("auto.offset.reset=latest",)
        running.start()
        wait_until_read(running)
        with operator.disturbed(application.cluster):
            alter(application, f"--partitions={application.partitions + 1}")
            application.partitions += 1
            wait_for_writes(application)
        stopped.start()
        wait_until_read(running, stopped)


def stop_groups(operator: Operator) -> None:
    """Stops two groups for three times the retention, which waits for only one of them."""
    run, deployment = operator.run, operator.deployment
    with new_application(operator, operator.draw.choice(deployment.programs)) as application:
        cluster, (named, other) = application.cluster, application.readers
        writer = application.workers[0]
        writer.stop()
        wait_until_read(named, other)
        application.stop()
        for partition, offset in named.committed().items():
            application.ledger.allow_deletion(partition, offset)
        alter(application, f"--config=retention.groups={named.group.name}",
              f"--config=retention.ms={RETENTION_SECONDS}s")
        restarts_at = time.monotonic() + 3 * RETENTION_SECONDS
        writer.start()
        wait_for_writes(application)
        writer.stop()
        run.expect(f"`status` warns of {other}", lambda: is_at_risk(other), backoff_seconds=1)
        deployment.kill_node(cluster, operator.draw)
        time.sleep(max(restarts_at - time.monotonic(), 0))
        deployment.check_every_replica(application)
        named.start()
        wait_until_read(named)

        application.ledger.allow_expiry(time.time())
        run.expect("retention deletes all records", lambda: offsets(application, "start")
                   == offsets(application, "end"), backoff_seconds=1)
        other.start()
        expect_count(other, "deleted_unread_idle")
        expect_count(named, "deleted_unread")


def reset_running_group(operator: Operator) -> None:
    """Rewinds a group while its member runs."""
    program = operator.draw.choice(operator.deployment.programs)
    with new_application(operator, program) as application:
        writer, reader = application.workers[0], application.readers[0]
        writer.stop()
        wait_until_read(reader)
        offset = int(reader.committed()[0] * operator.draw.random())
        with application.lock:
            reader.group.on_reset(0, offset)
        application.cluster.command("group", "reset", reader.group.name, "--running", "--yes",
                                    f"--offsets={application.topic}:0={offset}")
        with operator.disturbed(application.cluster):
            writer.start()
            wait_for_writes(application)
        wait_until_read(*application.readers)


@contextmanager
def new_application(operator: Operator, program: Program) -> Iterator[Application]:
    """Runs a producer and two groups, which have committed, on a cluster that no mirror copies."""
    cluster = operator.deployment.clusters[-1]
    topic = f"events-{next(operator.deployment.numbers)}"
    operator.run.say(f"  {topic} on {cluster.name}, with {program.library}")
    application = Application(topic, cluster, operator.run)
    groups = [GroupLedger(f"{topic}-{name}", application.ledger) for name in ("first", "second")]
    application.workers = [Writer(application, program, operator.draw.getrandbits(32)),
                           *(Reader(application, program, group) for group in groups)]
    cluster.command("topic", "create", topic, f"--partitions={application.partitions}",
                    *(f"--config={setting}" for setting in SETTINGS), unless="already exists")
    application.start()
    wait_for_writes(application)
    wait_until_read(*application.readers)
    yield application
    application.close()
    application.check()
    cluster.command("topic", "delete", topic, "--yes", unless="no topic")


def wait_until_read(*readers: Reader) -> None:
    """Waits until the groups have committed what is acknowledged now. A skipped record fails."""
    required = readers[0].application.acknowledged()

    def has_read(reader: Reader) -> bool:
        with reader.lock:
            return not reader.group.unread(required) and all(
                each.offset < reader.group.committed.get(each.partition, 0) for each in required)

    readers[0].run.expect(f"all records reach {', '.join(map(str, readers))}",
                          lambda: all(map(has_read, readers)))


def is_at_risk(reader: Reader) -> bool:
    _, output, _ = reader.cluster.attempt("status", "--output=json")
    return any(each["kind"] == "unread_at_risk" and reader.group.name in each["text"]
               for each in (json.loads(output)["findings"] if output else []))


def expect_count(reader: Reader, kind: str) -> None:
    def reported() -> dict[int, int]:
        return {each["partition"]: each["count"] for each in reader.cluster.losses(kind)
                if each["subject"] == reader.group.name}

    unread = len(reader.application.acknowledged()) - len(reader.group.read)
    reader.run.eventually(lambda: sum(reported().values()) >= unread, backoff_seconds=1)
    reader.group.check_deleted_unread(reported())
