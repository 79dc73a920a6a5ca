"""Kills all of Tidelog's nodes under load, and completes Kafka's copy from their directories."""

from .cluster import Record, assert_same, in_order
from .journey import Journey
from .load import BURST, PLAIN, STATE, TOPICS, WORK, live_records
from .proxy import Action, Api
from .testbed import Testbed, page_block
from .waiting import note, wait_until


def run(testbed: Testbed) -> None:
    kafka, journey = testbed.kafka, Journey(testbed)
    copier = testbed.start_copier()
    journey.move()
    testbed.wait_until_copied(TOPICS)
    testbed.wait_until_offsets_copied(journey.lagging.name)
    at_cut_over = sum(kafka.group_offsets(journey.live.name).values())
    wait_until(
        "the running group advances in Kafka",
        lambda: sum(kafka.group_offsets(journey.live.name).values()) > at_cut_over,
    )
    # So that Kafka lacks records, and some transactions in only some of their partitions.
    fault = testbed.proxy.arm(Action.DELAY_RESPONSE, Api.PRODUCE, WORK, 20)
    wait_until("the copier waits for a response", fault.has_hit.is_set)
    wait_for_rounds(journey, 3)
    testbed.proxy.set_reachable(False)
    wait_for_rounds(journey, 3)
    testbed.request("kill-all-nodes")
    journey.abandon()
    assert copier.terminate() == 0

    written, copied = journey.ledger.of([PLAIN, WORK]), kafka.records([PLAIN, WORK])
    ends = kafka.ends(TOPICS)
    rest = [record for record in written if record.offset >= ends[record.topic, record.partition]]
    assert {record.topic for record in rest} == {PLAIN, WORK}
    assert set(written) - set(rest) <= set(copied)
    for group in (journey.live, journey.lagging):
        group.assert_skips_nothing(kafka)

    export(testbed)
    completed = kafka.records(TOPICS)
    assert_completed(completed, journey.ledger.of(TOPICS))
    note(f"the export has supplied {len(rest)} records, after {len(copied)} copied ones")
    for group in (journey.live, journey.lagging):
        offsets = kafka.group_offsets(group.name)
        records = [record for record in completed if record.topic in group.topics]
        unread = [it for it in records if it.offset >= offsets.get((it.topic, it.partition), 0)]
        group.assert_skips_nothing(kafka)
        group.consume(kafka, len(unread))
        assert_same(f"what {group.name} reads", in_order(group.read[-len(unread) :]), unread)


def wait_for_rounds(journey: Journey, count: int) -> None:
    rounds = journey.load.rounds + count
    wait_until("the load continues", lambda: journey.load.rounds >= rounds)


def export(testbed: Testbed) -> None:
    """Runs the manual's commands, with this test's topics, directories and address."""
    starts = ['tidelog topic describe orders payments -b "$OLD" -o json > ends', "for file in"]
    script = "\n".join(page_block("way-back.md", start) for start in starts)
    script = script.replace("orders payments", " ".join(TOPICS))
    script = script.replace("$OLD", testbed.kafka.bootstrap)
    for number, directory in enumerate(testbed.data_dirs, 1):
        (testbed.dir / f"node{number}").symlink_to(directory)
    testbed.kafka.run(f"cd {testbed.dir}\n{script}")


def assert_completed(stored: list[Record], acknowledged: list[Record]) -> None:
    """The exported records have new offsets. Those of one unacknowledged write may follow them."""
    stored = [record._replace(offset=0) for record in stored]
    acknowledged = [record._replace(offset=0) for record in acknowledged]
    known = set(acknowledged)
    extra = [record for record in stored if record not in known]
    assert len(set(extra)) == len(extra) <= 2 * BURST, extra
    assert not any((record.value or b"").startswith(b"aborted") for record in extra), extra

    def of(topic: str, records: list[Record]) -> list[Record]:
        return in_order(record for record in records if record.topic == topic)

    for topic in (PLAIN, WORK):
        assert_same(topic, of(topic, stored), of(topic, acknowledged + extra))
    live = [set(live_records(of(STATE, records))) for records in (stored, acknowledged + extra)]
    assert live[0] == live[1], live[0] ^ live[1]
