"""Tests that each check of scripts/soak passes what is right and fails on what is wrong."""

import argparse
import sys
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT / "scripts/python"))

from harness.checks import ABORTED, Failed, Ledger, Trend, check_latest_values, value_of
from soak.main import parse_duration


def ledger_with_two_records() -> Ledger:
    """The group has read the records 0 and 1, at the offsets 0 and 4."""
    ledger = Ledger("topic", 1)
    ledger.on_record(0, 0, b"0", value_of(0, 0), 0)
    ledger.on_record(0, 4, b"1", value_of(0, 1), 1)
    return ledger


class Records(unittest.TestCase):
    def test_a_record_that_is_not_the_next_one_fails(self) -> None:
        for offset, key, number, position, problem in [
            (5, b"3", 3, 5, "records 2 to 2 are lost"),
            (5, b"1", 1, 5, "record 1 is duplicated"),
            (5, b"2", 3, 5, "never written"),
            (5, ABORTED, 2, 5, "aborted transaction"),
            (2, ABORTED, 1, 0, "aborted transaction"),
            (4, b"1", 1, 5, "delivered again"),
        ]:
            with self.assertRaisesRegex(Failed, problem):
                ledger_with_two_records().on_record(0, offset, key, value_of(0, number), position)

    def test_a_new_owner_may_repeat_uncommitted_records(self) -> None:
        ledger = ledger_with_two_records()
        ledger.acknowledged = [4]
        ledger.on_record(0, 4, b"1", value_of(0, 1), 1)
        ledger.on_record(0, 5, b"2", value_of(0, 2), 5)
        self.assertEqual((ledger.consumed, ledger.unread()), ([3], 1))

    def test_an_offset_lies_between_the_last_commit_and_the_last_read(self) -> None:
        ledger = ledger_with_two_records()
        for fetched in [1, 5]:
            ledger.check_offset(0, fetched, 1)
        for fetched, problem in [(-1001, "acknowledged"), (0, "acknowledged"), (6, "no member")]:
            with self.assertRaisesRegex(Failed, problem):
                ledger.check_offset(0, fetched, 1)

    def test_an_old_a_missing_and_a_deleted_key_fail(self) -> None:
        written = {b"a": b"2"}
        check_latest_values(written, {b"a": b"2"})
        for found in [{b"a": b"1"}, {}, {b"a": b"2", b"deleted": b"1"}]:
            with self.assertRaises(Failed):
                check_latest_values(written, found)


class Resources(unittest.TestCase):
    def test_only_lasting_growth_is_not_flat(self) -> None:
        steps = range(100)
        for name, values, is_flat in [
            ("warm-up", [min(step, 30) * 10 for step in steps], True),
            ("sawtooth", [100 + step % 7 * 20 for step in steps], True),
            ("spike", [900 if step > 95 else 100 for step in steps], True),
            ("leak", [100 + step for step in steps], False),
            ("late jump", [150 if step > 80 else 100 for step in steps], False),
        ]:
            samples = [(step / 100, value) for step, value in enumerate(values)]
            self.assertEqual(Trend.of(samples, 8).is_flat, is_flat, name)


class Arguments(unittest.TestCase):
    def test_a_duration_has_units_or_is_in_seconds(self) -> None:
        texts = ["3600", "0.5", "90s", "45m", "1h30m", "2d"]
        self.assertEqual([*map(parse_duration, texts)], [3600, 0.5, 90, 2700, 5400, 172800])
        for text in ["", "0", "m", "-5", "5ms", "1 h"]:
            with self.assertRaises(argparse.ArgumentTypeError):
                parse_duration(text)


if __name__ == "__main__":
    unittest.main()
