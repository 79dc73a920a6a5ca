"""Moves to Tidelog, writes every kind of record, kills the copier, and goes back."""

from . import load
from .group import Group
from .load import PLAIN, STATE, TOPICS, WORK, Ledger, Load, Writer
from .testbed import Testbed
from .waiting import note, wait_until

SCHEMAS, NEW = "_schemas", "new"


def run(testbed: Testbed) -> None:
    kafka, tidelog, ledger = testbed.kafka, testbed.tidelog, Ledger()
    lagging = Group("lagging", [PLAIN, WORK])
    load.create_topics(kafka)
    kafka.run(f"tidelog topic create {SCHEMAS} -c cleanup.policy=compact")
    testbed.create_mirror()
    testbed.grant_way_back_rights()
    tidelog.run(testbed.command("copy-back", "--dry-run"))
    first = testbed.start_copier()
    Load(kafka, ledger).write_rounds(2)
    writer = Writer(kafka, ledger)
    writer.write(STATE, b"doomed", b"until its tombstone", partition=0)
    write_schema(writer, 1)
    lagging.consume(kafka, 10)
    testbed.promote()
    testbed.follow_page("tidelog acl add --user shop --deny")
    cut_over = kafka.ends(TOPICS)

    watcher = testbed.watch_for_alarms()
    first.wait_for("copying")
    second = testbed.start_copier()
    second.wait_for("waiting")
    tidelog.run(f"tidelog topic create {NEW} --partitions 2 -c retention.ms=123456789")
    tidelog.run(f"tidelog topic alter {PLAIN} --partitions 3 --yes")
    writer, producers = Writer(tidelog, ledger), Load(tidelog, ledger)
    writer.write(NEW, b"key", b"value")
    write_schema(writer, 2)
    producers.write_rounds()
    lagging.consume(tidelog, 50)
    testbed.wait_until_copied([*TOPICS, SCHEMAS, NEW])
    testbed.wait_until_offsets_copied(lagging.name)
    tidelog.run("tidelog mirror verify kafka")
    assert "copying" not in second.output()
    assert second.terminate() == 0
    watcher.stop()

    first.kill()
    producers.write_rounds()
    lagging.consume(tidelog, 20)
    expire_a_tombstone(testbed, writer)
    note(str(wait_until("status reports the dead copier", testbed.findings)))
    third = testbed.start_copier()
    testbed.wait_until_copied(TOPICS)
    wait_until("status has no finding", lambda: not testbed.findings())

    watcher = testbed.watch_for_alarms()
    producers.write_rounds(2)
    tidelog.run(f"tidelog mirror verify kafka --topics '{PLAIN}|{WORK}|{SCHEMAS}'")
    # Kafka keeps the deleted key until `go-back`.
    assert f"{STATE}-0: the key" in tidelog.run("tidelog mirror verify kafka", succeeds=False)
    testbed.alter_as_advised(testbed.go_back([*TOPICS, SCHEMAS, NEW]), STATE)
    testbed.follow_page("tidelog acl delete", "--yes")
    kafka.wait_for("tidelog acl list", lambda acls: "User:shop" not in acls)
    # Its success would mean that Kafka's topics can be deleted.
    assert "has gone back" in tidelog.run("tidelog mirror verify kafka", succeeds=False)
    for cluster in (tidelog, kafka):
        ledger.assert_stored(cluster, [STATE])
    assert "123456789" in kafka.run(f"tidelog topic describe {NEW}")
    for record in kafka.records(TOPICS, "read_uncommitted"):
        if record.offset >= cut_over.get((record.topic, record.partition), 0):
            assert not (record.value or b"").startswith(b"aborted"), record

    Load(kafka, ledger).write_rounds(2)
    lagging.assert_continues_exactly(kafka, ledger)
    watcher.stop()
    tidelog.run("tidelog mirror delete kafka --yes")
    assert third.wait() == 0


def write_schema(writer: Writer, version: int) -> None:
    key = b'{"keytype":"SCHEMA","subject":"s","version":%d,"magic":1}' % version
    value = b'{"subject":"s","version":%d,"id":%d,"schema":"\\"int\\""}' % (version, version)
    writer.write(SCHEMAS, key, value)


def expire_a_tombstone(testbed: Testbed, writer: Writer) -> None:
    """Deletes a key that Kafka has, and waits until compaction has left no trace of it."""
    tidelog = testbed.tidelog
    tidelog.run(f"tidelog topic alter {STATE} -c delete.retention.ms=100 -c segment.ms=500 --yes")
    writer.write(STATE, b"doomed", None, partition=0)

    def is_gone() -> bool:
        for partition in range(2):
            writer.write(STATE, b"filler %d" % partition, b"rolls a segment", partition=partition)
        return all(record.key != b"doomed" for record in tidelog.records([STATE]))

    wait_until("the tombstone has expired", is_gone)
    assert any(record.key == b"doomed" for record in testbed.kafka.records([STATE]))
