"""The tables of scripts/compare, from reports as the load tool writes them."""

import argparse
import contextlib
import io
import json
import os
import pathlib
import sys
import tempfile
import unittest
from unittest import mock

ROOT = pathlib.Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT / "scripts"))

from compare_brokers import Broker, DoesNotStart, tidelog
from compare_disk import add_disk, whole_blocks
from compare_loads import run, times
from compare_tables import Results, figures, goals, markdown

LATENCY = {"p50": 1.0, "p99": 2.0, "p999": 3.0}
DEAD = {"requests": 0, "bytes": 0, "latency_ms": dict.fromkeys(LATENCY, 0.0)}


def measured(requests, size):
    return {"requests": requests, "bytes": size, "latency_ms": LATENCY}


def report(operations, seconds=2.0, errors=(), broker=None):
    run = {"seconds": seconds, "operations": operations, "errors": dict.fromkeys(errors, 1),
           "problems": [], "broker": broker}
    return {"runs": [run]}


def broker(cpu_seconds, **counters):
    return {"process": {"cpu_seconds": cpu_seconds, "written_bytes": 2100},
            "counters": {f"tidelog_{name}": value for name, value in counters.items()},
            "series": {"resident MiB": [40.0, 90.0, 60.0]}}


class Figures(unittest.TestCase):
    def test_a_broker_that_collapses_comes_to_nothing(self):
        collapsed = {
            "no run": {"runs": []},
            "no operation": report({}, errors=["gone"]),
            "dead in the warm-up": report({"produce": DEAD}, errors=["gone"], broker=broker(1.0)),
            "no time was measured": report({"produce": DEAD}, seconds=0.0),
        }
        for name, found in collapsed.items():
            with self.subTest(name):
                found = figures(found)
                self.assertEqual([found["rate"], found["p99"], found.get("cpu")],
                                 [0, None, None])
                self.assertIn("nothing was answered", found["errors"])

    def test_a_round_trip_is_no_request_of_its_own(self):
        found = figures(report({
            "round-trip": measured(100, 0), "produce": measured(100, 0), "fetch": measured(50, 0),
        }, broker=broker(0.003)))
        self.assertEqual((found["rate"], round(found["cpu"], 3)), (50, 20))

    def test_reading_is_judged_by_how_much_was_read_not_by_how_many_fetches_it_took(self):
        gibibyte = 1 << 30
        for fetches in [256, 1024]:
            with self.subTest(fetches):
                found = figures(report({"fetch": measured(fetches, gibibyte)}, broker=broker(0.5)))
                self.assertEqual([found["rate"], found["cpu"], found["p99"]], [512, 500, None])

    def test_what_a_broker_used_is_told_by_what_it_did(self):
        counters = {"produce_bytes_total": 1000, "wal_append_bytes_total": 1050,
                    "wal_fsync_duration_seconds_count": 5}
        found = figures(report({"produce": measured(100, 900)}, broker=broker(1, **counters)))
        self.assertEqual([found[key] for key in ["syncs", "logged", "written", "resident_mib"]],
                         [0.05, 1.05, 2.1, 90])


class Tables(unittest.TestCase):
    def test_a_collapse_stands_beside_what_others_did_and_the_command_repeats_the_run(self):
        subjects = [{"name": "tidelog", "title": "Tidelog"},
                    {"name": "kafka", "title": "Kafka", "pair": "X", "of": ["tidelog", "kafka"]}]
        files = {
            "setup": {"day": "today", "seconds": 2, "loads": ["a", "restart"], "brokers": [],
                      "dir": "/dev/shm", "in_memory": True, "described": {}, "subjects": subjects},
            "a.tidelog.1": report({}, errors=["gone"]),
            "a.kafka.1": report({"produce": measured(100, 0)}),
            "restart.tidelog.1": {"restart_ms": 500, "errors": []},
            "restart.kafka.1": {"restart_ms": 5000, "errors": []},
        }
        with tempfile.TemporaryDirectory() as home:
            for name, content in files.items():
                pathlib.Path(home, f"{name}.json").write_text(json.dumps(content))
            shown = markdown(Results(pathlib.Path(home)), {"a": "A load", "restart": "Restart"})
        for line in [
            "One round of 2 s on today, which does not say how far rounds lie apart. A ratio is "
            "Tidelog's figure over the other's; behind it, its range from round to round.",
            "* Command: `scripts/compare --loads a,restart --rounds 1 --duration 2 "
            "--dir /dev/shm --in-memory`",
            "* **Errors** in a of tidelog, round 1: gone, nothing was answered",
            "| A load | 0 | 50.0 | **0×** |",
            "| A load | – | 1.00 / 2.00 / 3.00 | – |",
            "| the same after `kill -9`, with 1 GB written, ms | 500 | 5,000 | – |",
        ]:
            self.assertIn(line, shown.splitlines())

    def test_a_goal_is_reached_where_each_of_its_loads_reaches_it(self):
        class Measured:
            pairs = {"X": ["tidelog", "kafka"]}
            rounds = {}
            rates = {"128x100": 2, "256x100": 1.9, "32x100": 3.4, "32x1": 1, "1x1": 2}

            def quotient(self, load, pair, key):
                return self.rates.get(load) if pair == self.pairs["X"] and key == "rate" else None

            def middle(self, load, subject, key):
                return {("fetch", "rate"): 2000, ("1x1", "p50"): 0.2}.get((load, key))

        shown = [" | ".join(cells) for cells in goals(Measured(), every=True)]
        for line in [
            "Produce, 100 × 100 B | requests/s: 32 connections | X | ≥ 2.5× | 3.40× | yes",
            " | requests/s: 128, 256 connections | X | ≥ 2× | 2.00× / 1.90× | **no**",
            " | requests/s: 128, 256 connections | F | ≥ 18× | – / – | –",
            "Produce, 1 × 100 B | requests/s: 32 connections | X | ≥ 1× | 1.00× | yes",
            " | median: 1 connection |  | ≤ 0.3 ms | 0.200 ms | yes",
            " | bytes/s |  | ≥ 1.8 GB/s | 2.10 GB/s | yes",
        ]:
            self.assertIn(line, shown)
        self.assertNotIn("–", "".join(cells[4] for cells in goals(Measured(), every=False)))


class Brokers(unittest.TestCase):
    def test_one_that_does_not_start_is_told_with_what_it_said(self):
        with tempfile.TemporaryDirectory() as home:
            program = pathlib.Path(home, "tidelog")
            program.write_text("#!/bin/sh\necho no room on the disk\nexit 3\n")
            program.chmod(0o700)
            arguments = argparse.Namespace(tidelog=program)
            with self.assertRaises(DoesNotStart) as ended, tidelog(arguments, pathlib.Path(home)):
                self.fail("it has started")
        self.assertEqual(str(ended.exception), "Tidelog does not start: it has ended. It said:\n"
                                               "no room on the disk\n")


class Disk(unittest.TestCase):
    figures = {"groups_per_second": 10, "mb_per_second": 0.4, "median_ms": 90.0, "p99_ms": 200.0}

    def measure(self, program, found):
        """The report after a program in sh had its turn, and what was said of it."""
        with tempfile.TemporaryDirectory() as home, \
                contextlib.redirect_stderr(io.StringIO()) as said:
            file, disk = pathlib.Path(home, "found.json"), pathlib.Path(home, "disk")
            file.write_text(json.dumps(found))
            disk.write_text(f"#!/bin/sh\n{program}\n")
            disk.chmod(0o700)
            add_disk(disk, pathlib.Path("/data"), file)
            return json.loads(file.read_text()), said.getvalue()

    def synced_load(self):
        """Five groups in two seconds, of two blocks or three, in the log or past it."""
        counters = {"produce_bytes_total": 1000, "wal_append_bytes_total": 6 * 4096,
                    "wal_early_bytes_total": 5 * 4096, "wal_fsync_duration_seconds_count": 5}
        return report({"produce": measured(100, 900)}, broker=broker(1, **counters))

    def test_it_takes_groups_as_large_as_the_load_had(self):
        program = f"""[ "$*" = "--json --dir /data --seconds 1 --group-bytes 8192" ] || exit 1
echo '{json.dumps(self.figures)}'"""
        found, said = self.measure(program, self.synced_load())
        self.assertEqual((found["disk"], said), (self.figures, ""))
        self.assertEqual([whole_blocks(mean) for mean in [1, 6100, 6200, 1e9]],
                         [4096, 4096, 8192, 64 << 20])

    def test_a_load_without_synced_groups_and_a_disk_that_fails_leave_the_report_as_it_is(self):
        read_only = report({"fetch": measured(1, 1)},
                           broker=broker(1, wal_fsync_duration_seconds_count=5))
        for name, program, load, expected in [
            ("nothing synced", "echo called >&2; exit 1", read_only, ""),
            ("another broker", "echo called >&2; exit 1", {"rate": 1, "errors": []}, ""),
            ("no room", "echo no room >&2; exit 1", self.synced_load(),
             "The disk was not measured: no room\n"),
        ]:
            with self.subTest(name):
                self.assertEqual(self.measure(program, load), (load, expected))

    def test_the_share_is_one_of_groups_and_a_dash_where_the_disk_was_not_measured(self):
        setup = {"day": "today", "seconds": 2, "loads": ["a", "b"], "brokers": [], "described": {},
                 "subjects": [{"name": "tidelog", "title": "Tidelog"}]}
        with tempfile.TemporaryDirectory() as home:
            for name, content in {
                "setup": setup, "a.tidelog.1": {**self.synced_load(), "disk": self.figures},
                "b.tidelog.1": self.synced_load(),
            }.items():
                pathlib.Path(home, f"{name}.json").write_text(json.dumps(content))
            shown = markdown(Results(pathlib.Path(home)), {"a": "With", "b": "Without"})
        for line in ["| With | 9,010 | 2.50 | 10.0 | 25.0 | 0.400 | 90.0 / 200 |",
                     "| Without | 9,010 | 2.50 | – | – | – | – |"]:
            self.assertIn(line, shown.splitlines())


class RaftLog(unittest.TestCase):
    def test_times_are_read_from_what_the_benchmark_prints(self):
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


class Strangers(unittest.TestCase):
    def test_a_broker_whose_process_is_unknown_is_no_stranger(self):
        for pid, is_told in [(None, False), (os.getpid(), True)]:
            with self.subTest(pid), tempfile.TemporaryDirectory() as home:
                file = pathlib.Path(home, "found.json")
                with mock.patch("compare_loads.put_on", return_value={"rate": 1}):
                    arguments, subject = argparse.Namespace(duration=0), {"title": "Other"}
                    run(arguments, home, "32x1", Broker("127.0.0.1:9", pid), subject, file)
                self.assertEqual("strangers" in json.loads(file.read_text()), is_told)


if __name__ == "__main__":
    unittest.main()
