"""Delays a dead copier's last request until its successor has written, or has decided to write."""

from typing import NamedTuple

from .group import Group
from .load import Ledger, Writer
from .obstacles import recopy_stopped_topic
from .proxy import Action, Api
from .testbed import Process, Testbed
from .waiting import note, wait_until


class Case(NamedTuple):
    topic: str
    api: Api
    # Whether the delayed request arrives just before the successor's first one of that API.
    overtakes: bool


CASES = [
    Case("late-batch", Api.PRODUCE, overtakes=False),
    Case("late-marker", Api.WRITE_TXN_MARKERS, overtakes=False),
    Case("overtaking-batch", Api.PRODUCE, overtakes=True),
    Case("overtaking-marker", Api.WRITE_TXN_MARKERS, overtakes=True),
]


def run(testbed: Testbed) -> None:
    kafka, ledger = testbed.kafka, Ledger()
    kafka.run(f"tidelog topic create {' '.join(case.topic for case in CASES)} --partitions 1")
    testbed.create_mirror()
    testbed.grant_way_back_rights()
    testbed.promote()
    writer = Writer(testbed.tidelog, ledger, transactional_id="writer")
    copier, groups = testbed.start_copier(), []
    for case in CASES:
        groups.append(Group(case.topic, [case.topic]))
        copier = take_over(testbed, case, copier, writer)
        commit_records(writer, case.topic, "after")
        groups[-1].consume(testbed.tidelog, 7)
        assert_exact_or_stopped(testbed, case, groups[-1], ledger)
    testbed.go_back([case.topic for case in CASES])
    ledger.assert_stored(kafka, [])
    for group in groups:
        group.assert_continues_exactly(kafka, ledger)


def take_over(testbed: Testbed, case: Case, copier: Process, writer: Writer) -> Process:
    """Returns the successor, once Kafka has processed the delayed request."""
    commit_records(writer, case.topic, "before")
    wait_for_end(testbed, case.topic, 4)
    delayed = testbed.proxy.arm(Action.HOLD_REQUEST, case.api, case.topic)
    commit_records(writer, case.topic, "during")
    wait_until("the request is held", delayed.has_hit.is_set)
    copier.kill()

    overtaken = None
    if case.overtakes:
        overtaken = testbed.proxy.arm(Action.HOLD_REQUEST, case.api, case.topic)
    successor = testbed.start_copier()
    if overtaken:
        wait_until("the successor's request is held", overtaken.has_hit.is_set)
    else:
        wait_for_end(testbed, case.topic, 8)
    for fault in filter(None, [delayed, overtaken]):
        fault.is_released.set()
        wait_until("Kafka processes the request", fault.is_processed.is_set)
    return successor


def assert_exact_or_stopped(testbed: Testbed, case: Case, group: Group, ledger: Ledger) -> None:
    """Only a marker that overtakes can't be fenced, because markers have no sequence."""
    kafka = testbed.kafka

    def is_decided() -> bool:
        group.assert_skips_nothing(kafka)
        is_exact = kafka.records([case.topic]) == ledger.of([case.topic])
        return is_exact or any(it["kind"] == "stopped" for it in testbed.problems())

    wait_until(f"{case.topic} is copied or stopped", is_decided)
    is_fenced = kafka.records([case.topic]) == ledger.of([case.topic])
    note(f"{case.topic}: {'fenced' if is_fenced else 'stopped'}")
    if not is_fenced:
        assert case.overtakes and case.api == Api.WRITE_TXN_MARKERS
        testbed.tidelog.run(testbed.command("go-back", "--timeout 8s --yes"), succeeds=False)
        group.assert_skips_nothing(kafka)
        recopy_stopped_topic(testbed, case.topic)
    wait_for_end(testbed, case.topic, 12)


def commit_records(writer: Writer, topic: str, name: str) -> None:
    """Takes four offsets."""
    writer.begin()
    for number in range(3):
        writer.send(topic, None, f"{name} {number}".encode())
    writer.commit()


def wait_for_end(testbed: Testbed, topic: str, end: int) -> None:
    wait_until(f"{topic} ends at {end}", lambda: testbed.kafka.ends([topic]) == {(topic, 0): end})
