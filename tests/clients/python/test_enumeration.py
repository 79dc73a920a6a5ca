"""Tests that each check of the fault enumeration can fail."""

import unittest

from enumeration.broker import Broker
from enumeration.cases import Action, Case, Fault, Step
from enumeration.check import Attempt, Outcome, Stored, violations
from enumeration.known_failures import known_failure
from enumeration.proxy import Proxy
from enumeration.runner import untested
from enumeration.timeline import Timeline


def kinds(
    outcome: Outcome, reports: dict[str, int | None], log: str, offsets: dict[int, int]
) -> list[str]:
    attempt = Attempt(1, outcome, {"a": 0, "b": 0}, sent_offsets=True)
    stored = Stored([list(enumerate(log))], offsets)
    return [kind for kind, _ in violations([attempt], reports, stored)]


class Checks(unittest.TestCase):
    def test_acknowledged_records_are_stored_once_and_in_order(self) -> None:
        for report, log, expected in [
            (1, "ab", []),
            (None, "ab", []),
            (None, "a", []),
            (1, "a", ["lost"]),
            (None, "abb", ["doubled"]),
            (0, "ba", ["reordered"]),
            (0, "ab", ["wrong-offset"]),
        ]:
            found = kinds(Outcome.NO_TRANSACTION, {"a": -1, "b": report}, log, {})
            self.assertEqual(found, expected, (report, log))

    def test_a_transaction_has_one_outcome(self) -> None:
        committed = {0: 1, 1: 1}
        for outcome, log, offsets, expected in [
            (Outcome.COMMITTED, "ab", committed, []),
            (Outcome.COMMITTED, "b", committed, ["lost"]),
            (Outcome.COMMITTED, "ab", {}, ["group-offsets"]),
            (Outcome.ABORTED, "", {}, []),
            (Outcome.ABORTED, "a", {}, ["aborted-visible"]),
            (Outcome.ABORTED, "", committed, ["group-offsets"]),
            (Outcome.UNKNOWN, "", {}, []),
            (Outcome.UNKNOWN, "ab", committed, []),
            (Outcome.UNKNOWN, "a", {}, ["lost", "group-offsets"]),
            (Outcome.UNKNOWN, "", committed, ["lost", "lost"]),
        ]:
            self.assertEqual(kinds(outcome, {}, log, offsets), expected, (outcome, log, offsets))

    def test_a_case_fails_without_its_fault_or_its_batches_in_flight(self) -> None:
        for fault in (Fault(Step(1, "Produce", "1a"), Action.LOSE_REQUEST), None):
            case = Case("librdkafka", "idempotent", fault=fault)
            proxy = Proxy(case, "client", Broker("127.0.0.1:0"), Timeline())
            self.assertEqual([kind for kind, _ in untested(proxy)], ["untested"])

    def test_a_known_failure_covers_only_its_cases_and_violations(self) -> None:
        for behaviour, found, expected in [
            ("retry", [("lost", "1b")], "concurrent-sends"),
            ("retry", [("lost", "1b"), ("untested", "")], None),
            ("serial", [("lost", "1b")], None),
        ]:
            name = f"kafkajs/idempotent/{behaviour}/1.Produce.1a/lose-response"
            self.assertEqual(known_failure(name, found), expected)
