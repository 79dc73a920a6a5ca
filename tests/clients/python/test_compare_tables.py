"""The figures and tables of scripts/compare, from reports as the load tool writes them."""

import argparse
import json
import signal
import sys
import tempfile
import threading
import unittest
from pathlib import Path
from typing import Any
from unittest import mock

ROOT = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT / "scripts/python"))

from compare import clusters as compare_clusters
from compare import disk as compare_disk
from compare.brokers import DoesNotStart, tidelog
from compare.clusters import KeptCluster, Topics
from compare.goals import goals
from compare.publish import tables
from compare.runs import times, wait_or_interrupt
from compare.tables import BEHIND, Report, Results, figures, ratio

LATENCY = {"p50": 1.0, "p99": 2.0}
SUBJECTS = [{"name": "tidelog", "title": "Tidelog"},
            {"name": "kafka", "title": "Kafka", "of": ["tidelog", "kafka"]}]


def measured(requests: int, size: int = 0, p50: float = 1.0) -> Report:
    return {"requests": requests, "records": 10 * requests, "bytes": size,
            "latency_ms": {"p50": p50, "p99": 2 * p50}}


def report(operations: Report, **more: Any) -> Report:
    return {"runs": [{"seconds": 2.0, "operations": operations, "errors": {}, **more}]}


def results(**files: Report) -> Results:
    """A comparison with one round; `p4_kafka` is what Kafka did in the load `p4`."""
    loads = [*dict.fromkeys(name.split("_")[0] for name in files if not name.startswith("disk"))]
    setup = {"day": "2026-01-02", "nodes": 1, "seconds": 8, "warmup": 90, "loads": loads,
             "pairs": ["X"], "brokers": [], "in_memory": False, "described": {},
             "subjects": SUBJECTS}
    with tempfile.TemporaryDirectory() as home:
        Path(home, "setup.json").write_text(json.dumps(setup))
        for name, found in files.items():
            Path(home, f"{name.replace('_', '.')}.1.json").write_text(json.dumps(found))
        return Results(Path(home))


class Figures(unittest.TestCase):
    def test_a_broker_that_collapses_has_a_rate_of_zero_and_an_error(self) -> None:
        for name, collapsed in {"no run": {"runs": []}, "no operation": report({}),
                                "no response": report({"produce": measured(0)}, seconds=0)}.items():
            with self.subTest(name):
                found = figures(collapsed)
                self.assertEqual([found["rate"], found.get("p99"), found["errors"]],
                                 [0, None, ["nothing was answered"]])

    def test_costs_are_divided_by_all_records_including_the_warm_up(self) -> None:
        used = {"cpu_seconds": 0.003, "resident_mib": 90, "written_bytes": 3000,
                "seconds_until_idle": 0.0005}
        found = figures({**report({"produce": measured(100, 1000)}, acknowledged_records=1500),
                         "cost": used})
        self.assertEqual([found[key] for key in ["rate", "cpu", "written", "sustained"]],
                         [50, 20, 2, 3])

    def test_a_99th_percentile_needs_a_hundred_samples(self) -> None:
        for samples, expected in [(99, None), (100, 2.0)]:
            backlog = {"drain_seconds": 0.5, "bytes": 10**6, "requests_meanwhile": samples,
                       "produce_before_ms": LATENCY, "produce_meanwhile_ms": LATENCY}
            found = figures(report({"produce": measured(samples), "round-trip": measured(samples)},
                                   backlog=backlog))
            self.assertEqual([found.get(key) for key in ["p99", "trip_p99", "meanwhile_p99"]],
                             [expected] * 3)
            self.assertEqual([found["trip_p50"], found["drain_mb"]], [1, 2])


class Tables(unittest.TestCase):
    def test_a_collapse_and_a_shortened_run_are_named(self) -> None:
        shortened = report({"produce": measured(100, 10**8)}, problems=["stopped after 2 of 8 s"])
        found = results(p4_tidelog=report({}, errors={"gone": 1}),
                        p4_kafka={**shortened, "is_shortened": True})
        lines = tables(found, is_published=False).splitlines()
        self.assertEqual([line for line in lines if line.startswith("*")], [
            "* Command: `scripts/compare --loads p4 --rounds 1 --duration 8 --warmup 90 --pairs X`",
            "* Runs that ended early at the limit on data: p4 of kafka",
            "* **Errors** in p4 of tidelog, round 1: gone, nothing was answered"])
        self.assertIn("| 4 partitions, batches of 16 KB | – | 50.0 | – |", lines)

    def test_a_broker_that_falls_behind_is_marked_and_not_compared(self) -> None:
        def steady(rate: int, p50: float) -> Report:
            return {**report({"produce": measured(2 * rate, p50=p50)}), "settings": {"rate": "3000"}}

        for rate, cells in [(2990, "600 | 0.0017×"), (2900, f"{BEHIND} | –")]:
            found = results(steady16_tidelog=steady(3000, 1), steady16_kafka=steady(rate, 600))
            shown = tables(found, is_published=False)
            self.assertIn(f"| 16 partitions, steady 49 MB/s | 1.00 | {cells} |", shown)
            self.assertEqual("fell behind the schedule" in shown, BEHIND in cells)

    def test_a_ratio_whose_range_includes_one_is_unclear(self) -> None:
        for lowest, expected in [(0.5, "unclear (0.50–3.0)"), (1.02, "unclear (1.0–3.0)"),
                                 (1.1, "2.0× (1.1–3.0)")]:
            self.assertEqual(ratio([lowest, 2, 3], [1, 1, 1]), expected)

    def test_only_measured_goals_are_listed(self) -> None:
        found = results(p4_tidelog={"mb": 360}, disk_alone={"mb": 400},
                        p1000_tidelog={"mb": 180, "p99": 50})
        self.assertEqual(goals(found).splitlines()[4:], [
            "| 4 partitions: MB/s, of the disk's | ≥ 0.85× | 0.900× | yes |",
            "| 1,000 partitions: MB/s, of those with 4 | ≥ 0.8× | 0.500× | **no** |",
            "| 1,000 partitions: 99th percentile | ≤ 100 ms | 50.0 ms | yes |"])


class Brokers(unittest.TestCase):
    def test_a_failed_start_is_reported_with_the_brokers_log(self) -> None:
        with tempfile.TemporaryDirectory() as home:
            program = Path(home, "tidelog")
            program.write_text("#!/bin/sh\necho no room on the disk\nexit 3\n")
            program.chmod(0o700)
            arguments = argparse.Namespace(tidelog=program)
            with self.assertRaises(DoesNotStart) as ended, tidelog(arguments, Path(home)):
                self.fail("it has started")
        self.assertEqual(str(ended.exception), "Tidelog does not start: it has ended. It said:\n"
                                               "no room on the disk\n")

    def test_a_kept_cluster_stops_between_runs_and_keeps_only_large_topics_that_fit(self) -> None:
        for partitions, used_share, deleted in [(100, 0, 1), (10_000, 0, 0), (10_000, 0.6, 10)]:
            cluster, disk = mock.MagicMock(home=None), mock.Mock()
            disk.used_share.return_value = used_share
            with (mock.patch.multiple(compare_clusters, create_topic=mock.DEFAULT,
                                      delete_topic=mock.DEFAULT) as requests,
                  KeptCluster(cluster, disk).prepared(partitions, {})):
                cluster.send.assert_called_once_with(signal.SIGCONT)
            cluster.send.assert_called_with(signal.SIGSTOP)
            self.assertEqual(requests["delete_topic"].call_count, deleted)
        self.assertEqual(Topics("t", 10_000).flags(), ["--topics", 10, "--partitions", 1000])

    def test_a_load_is_interrupted_once_when_its_data_nears_the_limit(self) -> None:
        for used_share, signals in [(0.5, []), (0.9, [mock.call(signal.SIGINT)])]:
            tool, disk = mock.Mock(), mock.Mock()
            tool.poll.side_effect, disk.used_share.return_value = [None, None, 0], used_share
            self.assertEqual(wait_or_interrupt(tool, disk), bool(signals))
            self.assertEqual(tool.send_signal.call_args_list, signals)


class Disks(unittest.TestCase):
    def test_the_limit_on_data_leaves_room_for_a_spill_on_a_small_disk(self) -> None:
        for free, limit in [(6 * 10**9, 5 * 10**9), (100 * 10**9, 20 * 10**9)]:
            usages = [mock.Mock(free=free), mock.Mock(free=free - limit // 2)]
            with mock.patch("shutil.disk_usage", side_effect=usages):
                self.assertEqual(compare_disk.Disk(ROOT).used_share(), 0.5)

    def test_write_back_starts_later_with_more_partitions(self) -> None:
        sampled = threading.Event()

        def dirty_bytes() -> int:
            sampled.set()
            return 100 << 20

        for partitions, is_synced in [(100, True), (1000, False)]:
            sampled.clear()
            with (mock.patch.object(compare_disk, "dirty_bytes", dirty_bytes),
                  mock.patch.object(compare_disk.Disk, "sync") as sync,
                  compare_disk.Disk(ROOT).early_write_back(partitions)):
                self.assertTrue(sampled.wait(60))
            self.assertEqual(sync.called, is_synced)


class RaftLog(unittest.TestCase):
    def test_times_are_read_from_what_the_benchmark_prints(self) -> None:
        printed = """raft_storage/memory/1   time:   [123.45 ns 124.5 ns 125.67 ns]
raft_storage/memory/1000
                        time:   [11.345 µs 12.456 µs 13.567 µs]
raft_storage/lru/1      time:   [1.2345 µs 2.3456 µs 3.4567 µs]
raft_storage/cold/1000 from the page cache: median 500.5µs, p99 1.4ms
raft_storage/cold/1000 from the disk: median 1.2ms, p99 3.5ms
"""
        self.assertEqual(times(printed), {
            "errors": [], "memory_us": 0.1245, "kept_us": 2.3456, "files_us": 3500})
        self.assertEqual(len(times("nothing")["errors"]), 3)


if __name__ == "__main__":
    unittest.main()
