"""Tests that each check of the ledger of scripts/soak --operations can pass, and can fail."""

import sys
import unittest
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT / "scripts/python"))

from harness.checks import Failed
from harness.ledger import (
    GroupLedger,
    Record,
    ShareGroupLedger,
    TopicLedger,
    Write,
    check_command,
    check_invalidated,
    check_progress,
)

# The key `a` is overwritten, `b` is deleted, and `c` stays.
LOG = [Record(0, offset, key, value) for offset, (key, value) in enumerate(
    [("a", "1"), ("b", "2"), ("a", "3"), ("b", None), ("c", "4")])]
NEXT = Record(0, 5, "c", "5")


def send(topic: TopicLedger, *records: Record, is_transaction: bool = False) -> list[Write]:
    """Each record is sent at the time of its offset."""
    writes = [Write(each.partition, each.key, each.value, sent_at=each.offset) for each in records]
    topic.on_send(writes, is_transaction)
    return writes


def written() -> TopicLedger:
    topic = TopicLedger("topic")
    topic.on_offsets(send(topic, *LOG), range(len(LOG)))
    return topic


def scan(topic: TopicLedger, records: list[Record]) -> None:
    topic.check_scan(topic.acknowledged(), records)


def at(*offsets: int) -> list[Record]:
    return [LOG[offset] for offset in offsets]


class Records(unittest.TestCase):
    def test_a_scan_finds_each_acknowledged_record_once_and_in_order(self) -> None:
        scan(written(), LOG)
        for records, problem in [
            (at(1, 2, 3, 4), "offset 0: an acknowledged record is lost"),
            (at(0, 1, 3, 4), "offset 2: an acknowledged record is lost"),
            (at(0, 1, 2, 3), "offset 4: an acknowledged record is lost"),
            (at(0, 2, 1, 3, 4), "out of order"),
            (at(0, 1, 1, 2, 3, 4), "out of order"),
            ([*LOG, LOG[4]._replace(offset=5)], "duplicate of that at 4"),
            ([LOG[2]._replace(offset=0)], "replaced"),
            ([*LOG, NEXT], "no producer has sent"),
            ([*LOG, LOG[4]._replace(partition=1)], "no producer has sent"),
        ]:
            with self.subTest(problem), self.assertRaisesRegex(Failed, problem):
                scan(written(), records)

    def test_a_new_record_is_acknowledged_at_a_new_offset(self) -> None:
        for offset in [-1, 0, 4]:
            topic = written()
            with self.assertRaisesRegex(Failed, "lost or out of order"):
                topic.on_offsets(send(topic, NEXT), [offset])

    def test_the_response_agrees_with_a_consumer_that_was_faster(self) -> None:
        topic = written()
        first, second = send(topic, NEXT, Record(0, 6, "c", "6"))
        topic.on_read(NEXT)
        with self.assertRaisesRegex(Failed, "duplicate of that at 5"):
            topic.on_offsets([first], [6])
        with self.assertRaisesRegex(Failed, "lost or out of order"):
            topic.on_offsets([second], [5])
        topic.on_offsets([first, second], [5, 6])

    def test_a_record_without_a_response_may_be_missing_until_it_was_read(self) -> None:
        topic = written()
        send(topic, NEXT)
        scan(topic, LOG)
        scan(topic, [*LOG, NEXT])
        with self.assertRaisesRegex(Failed, "offset 5: an acknowledged record is lost"):
            scan(topic, LOG)

    def test_a_transaction_appears_only_after_its_commit_and_then_whole(self) -> None:
        topic, other = written(), Record(1, 0, "d", "6")
        writes = send(topic, NEXT, other, is_transaction=True)
        topic.on_offsets(writes, [5, 0])
        with self.assertRaisesRegex(Failed, "open or aborted transaction"):
            scan(topic, [*LOG, NEXT])
        topic.on_commit_sent(writes)
        scan(topic, LOG)
        topic.on_read(NEXT)
        scan(topic, [*LOG, NEXT, other])
        with self.assertRaisesRegex(Failed, "topic-1 at offset 0: an acknowledged record is lost"):
            scan(topic, [*LOG, NEXT])

    def test_only_the_records_that_a_preview_has_named_may_go(self) -> None:
        permissions: list[Callable[[TopicLedger], None]] = [
            lambda topic: topic.allow_deletion(0, 2), lambda topic: topic.allow_expiry(2)]
        for allow in permissions:
            topic = written()
            allow(topic)
            topic.allow_deletion(1, 5)
            scan(topic, LOG)
            scan(topic, at(2, 3, 4))
            with self.assertRaisesRegex(Failed, "offset 2: an acknowledged record is lost"):
                scan(topic, at(3, 4))


class Compaction(unittest.TestCase):
    def test_it_keeps_the_latest_value_and_brings_no_key_back(self) -> None:
        topic = written()
        topic.set_compacted(True)
        for records in [LOG, at(2, 3, 4), at(2, 4)]:
            scan(topic, records)
        for records, problem in [(at(0, 4), "offset 2: an acknowledged record is lost"),
                                 (at(1, 2, 4), "the deleted key b is back")]:
            with self.assertRaisesRegex(Failed, problem):
                scan(topic, records)

    def test_it_may_overtake_a_scan_and_remove_an_overwritten_tombstone(self) -> None:
        topic, again = written(), Record(0, 5, "b", "5")
        topic.set_compacted(True)
        topic.on_offsets(send(topic, again), [5])
        scan(topic, [*at(0, 1, 2, 4), again])

    def test_an_aborted_record_overwrites_nothing(self) -> None:
        topic = written()
        topic.set_compacted(True)
        topic.on_offsets(send(topic, NEXT, is_transaction=True), [5])
        with self.assertRaisesRegex(Failed, "offset 4: an acknowledged record is lost"):
            scan(topic, at(2))

    def test_it_ends_with_its_policy(self) -> None:
        topic = written()
        topic.set_compacted(True)
        topic.set_compacted(False)
        topic.on_offsets(send(topic, NEXT), [5])
        scan(topic, [*at(2, 4), NEXT])
        with self.assertRaisesRegex(Failed, "offset 4: an acknowledged record is lost"):
            scan(topic, [*at(2), NEXT])


class Groups(unittest.TestCase):
    def setUp(self) -> None:
        """The group has committed the offset 1, and sent a commit of 2."""
        self.topic = written()
        self.group = GroupLedger("group", self.topic)
        for record in at(0, 1):
            self.group.on_read(record)
            self.group.on_commit_sent([record])
        self.group.on_committed(at(0))

    def test_only_an_uncommitted_record_is_delivered_again(self) -> None:
        self.group.on_read(LOG[1])
        with self.assertRaisesRegex(Failed, "got it again"):
            self.group.on_read(LOG[0])

    def test_after_a_reset_the_records_from_its_offset_on_are_due_again(self) -> None:
        self.group.on_reset(0, 1)
        self.group.on_read(LOG[2])
        with self.assertRaisesRegex(Failed, "offset 1: the group group has skipped"):
            self.group.unread(self.topic.acknowledged())

    def test_the_reports_of_what_a_group_misses_are_exact(self) -> None:
        self.group.check_deleted_unread({0: 3})
        self.assertRaises(Failed, self.group.check_deleted_unread, {0: 4})
        check_invalidated({"a": 2, "b": 3}, 2, {"b": [2, 3]})
        self.assertRaises(Failed, check_invalidated, {"b": 3}, 2, {})

    def test_no_record_is_skipped_or_late(self) -> None:
        unread = self.group.unread(self.topic.acknowledged())
        self.assertEqual([write.offset for write in unread], [2, 3, 4])
        self.group.on_read(LOG[3])
        with self.assertRaisesRegex(Failed, "offset 2: the group group has skipped"):
            self.group.unread(unread)
        with self.assertRaisesRegex(Failed, "out of order"):
            self.group.on_read(LOG[2])
        self.topic.allow_deletion(0, 3)
        self.assertEqual(self.group.unread(unread), unread[2:])
        self.group.on_read(LOG[2])

    def test_a_group_gets_back_the_offset_that_it_committed(self) -> None:
        for fetched in [{0: 1}, {0: 2}]:
            self.group.check_offsets({0: 1}, fetched)
        for before, fetched, problem in [({0: 1}, {}, "it has committed 1"),
                                         ({0: 2}, {0: 1}, "it has committed 2"),
                                         ({0: 1}, {0: 3}, "has not committed"),
                                         ({}, {1: 1}, "has not committed")]:
            with self.assertRaisesRegex(Failed, problem):
                self.group.check_offsets(before, fetched)

    def test_an_offset_may_rise_to_the_log_start_but_past_no_record_that_must_stay(self) -> None:
        self.topic.allow_deletion(0, 3)
        self.group.check_offsets({0: 1}, {0: 3})
        with self.assertRaisesRegex(Failed, "has not committed"):
            self.group.check_offsets({0: 1}, {0: 4})
        self.topic.allow_deletion(0, 5)
        with self.assertRaisesRegex(Failed, "has not committed"):
            self.group.check_offsets({0: 1}, {0: 7})

    def test_before_any_commit_only_an_added_partition_starts_at_its_log_start(self) -> None:
        self.topic.on_offsets(send(self.topic, Record(1, 0, "a", "1")), [0])
        self.group.check_offsets({0: 1}, {0: 1, 1: 0})
        self.group = GroupLedger("new", self.topic)
        with self.assertRaisesRegex(Failed, "has not committed"):
            self.group.check_offsets({}, {1: 0})
        self.topic.added_partitions.add(1)
        self.group.check_offsets({}, {1: 0})
        with self.assertRaisesRegex(Failed, "has not committed"):
            self.group.check_offsets({}, {1: 1})

    def test_a_share_group_gets_each_record_until_it_has_accepted_it(self) -> None:
        group = ShareGroupLedger("workers", self.topic)
        for record in at(4, 0, 4, 2, 3):
            group.on_read(record)
        self.assertEqual([write.offset for write in group.unread(self.topic.acknowledged())], [1])
        group.on_committed(at(4))
        with self.assertRaisesRegex(Failed, "after it had accepted it"):
            group.on_read(LOG[4])
        group.allow_redelivery()
        group.on_read(LOG[4])

    def test_groups_check_their_records_too(self) -> None:
        for group in [self.group, ShareGroupLedger("workers", self.topic)]:
            with self.assertRaisesRegex(Failed, "no producer has sent"):
                group.on_read(NEXT)


class AnnouncedLosses(unittest.TestCase):
    def test_exactly_the_announced_records_go(self) -> None:
        topic = written()
        self.assertEqual(topic.allow_truncation(0, 3, aborts=False), 2)
        scan(topic, at(0, 1, 2))
        for records, problem in [(at(0, 1), "offset 2: .* is lost"), (LOG, "has called lost")]:
            with self.subTest(problem), self.assertRaisesRegex(Failed, problem):
                scan(topic, records)

    def test_nothing_excuses_a_new_record_at_a_lost_offset(self) -> None:
        topic = written()
        topic.allow_deletion(0, 5)
        topic.allow_truncation(0, 3, aborts=False)
        topic.on_offsets(send(topic, NEXT), [3])
        with self.assertRaisesRegex(Failed, "offset 3: .* is lost"):
            scan(topic, [])

    def test_a_lost_record_overwrites_no_value(self) -> None:
        topic = written()
        topic.set_compacted(True)
        topic.allow_truncation(0, 2, aborts=False)
        with self.assertRaisesRegex(Failed, "offset 0: .* is lost"):
            scan(topic, at(1))

    def test_a_commit_is_aborted_only_in_the_announced_partition(self) -> None:
        topic, other = written(), Record(1, 0, "d", "6")
        writes = send(topic, NEXT, other, is_transaction=True)
        topic.on_offsets(writes, [5, 0])
        topic.on_committed(writes)
        topic.allow_truncation(0, 6, aborts=False)
        with self.assertRaisesRegex(Failed, "topic-0 at offset 5: .* is lost"):
            scan(topic, [*LOG, other])
        topic.allow_truncation(0, 6, aborts=True)
        scan(topic, [*LOG, other])
        for records, problem in [(LOG, "topic-1 .* is lost"), ([*LOG, NEXT], "has called lost")]:
            with self.subTest(problem), self.assertRaisesRegex(Failed, problem):
                scan(topic, records)

    def test_a_group_continues_between_its_copied_offset_and_the_new_end(self) -> None:
        topic = written()
        group = GroupLedger("group", topic)
        for record in LOG:
            group.on_read(record)
            group.on_commit_sent([record])
            group.on_committed([record])
        topic.allow_truncation(0, 3, aborts=False)
        group.on_truncation(0, 3)
        self.assertEqual(group.committed, {0: 3})
        group.allow_rewind({0: 2})
        for offset in [2, 3]:
            group.check_offsets(group.committed, {0: offset})
        for offset, problem in [(1, "it has committed 2"), (5, "it has not committed")]:
            with self.subTest(problem), self.assertRaisesRegex(Failed, problem):
                group.check_offsets(group.committed, {0: offset})
        new = send(topic, NEXT)
        topic.on_offsets(new, [3])
        self.assertEqual(group.unread(topic.acknowledged()), new)


class Actions(unittest.TestCase):
    def test_a_command_ends_or_fails_with_a_message(self) -> None:
        check_command("tidelog", 0, "")
        check_command("tidelog", 1, "the store is down")
        for code, message, problem in [(None, "waiting", "doesn't end"), (1, "\n", "no message"),
                                       (101, "panicked", "exited with 101"), (-6, "", "with -6")]:
            with self.assertRaisesRegex(Failed, problem):
                check_command("tidelog", code, message)

    def test_status_becomes_healthy_and_no_client_is_stuck_then(self) -> None:
        check_progress([], [])
        for stuck, problems, problem in [(["reader"], [], "healthy while a client is stuck"),
                                         ([], ["node 1 is down"], "doesn't become healthy")]:
            with self.assertRaisesRegex(Failed, problem):
                check_progress(stuck, problems)


if __name__ == "__main__":
    unittest.main()
