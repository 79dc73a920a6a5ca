"""Which rounds scripts/compare repeats, and which figures it publishes. All data is made up."""

import argparse
import contextlib
import io
import json
import subprocess
import sys
import tempfile
import unittest
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

ROOT = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT / "scripts"))

import compare
import compare_cluster
import compare_failover
import compare_transactions
from compare_documents import markers, part_in
from compare_rounds import ATTEMPTS_MAX, TooBusy
from compare_tables import Results

SETUP = {"day": "2026-01-02", "seconds": 5, "loads": ["32x100"], "brokers": [],
         "described": {"Build": "`abc`", "Machine": "a box"}, "subjects": compare.SUBJECTS[:2]}


def run_script(name: str, *flags: str | Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, ROOT / "scripts" / name, *flags]
    return subprocess.run([str(word) for word in command], capture_output=True, text=True,
                          check=False)


class InDirectory(unittest.TestCase):
    def setUp(self) -> None:
        self.out = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.page = self.out / "page.md"
        parts = ["generated", "figures", "cluster", "failover"]
        self.old_page = "".join("old\n".join(markers(part)) for part in parts)
        self.page.write_text(self.old_page)


class Publishing(InDirectory):
    def publish(self, rounds: int = 3, **last_run: Any) -> subprocess.CompletedProcess[str]:
        """Publishes made-up rounds; `last_run` overrides figures of Tidelog's last run."""
        compare.write(self.out / "setup.json", SETUP)
        for number in range(1, rounds + 1):
            for name, scale in [("tidelog", 2), ("kafka", 1)]:
                quiet = {"errors": [], "strangers": 0.1}
                found = {**quiet, "rate": 100 * scale * number, "p99": scale, "samples": 100,
                         "groups": 5, **(last_run if (name, number) == ("tidelog", rounds) else {})}
                compare.write(self.out / f"32x100.{name}.{number}.json", found)
                compare.write(self.out / f"start.{name}.{number}.json",
                              {**quiet, "start_ms": 100 / scale, "idle_mib": 40 / scale})
        return run_script("compare.py", "--show", self.out, "--into", self.page)

    def test_three_rounds_are_published_with_ranges_and_internal_tables_are_printed(self) -> None:
        done = self.publish()
        self.assertEqual((done.returncode, done.stderr), (0, ""))
        tables = part_in(self.page, "generated")
        self.assertIn("| 32 × 5 in flight, 100 × 100 B: requests/s | 400 (200–600) | 200 (100–300) "
                      "| **2.0×** (2.0–2.0) |", tables.splitlines())
        for heading in ["Goals", "share of what the disk gives"]:
            self.assertEqual((heading in done.stdout, heading in tables), (True, False))
        self.assertEqual(part_in(self.page, "figures").replace("\n  ", " ").splitlines(), [
            "* **Write:** 400 requests a second from 32 clients, each with 100 records of 100 "
            "bytes. Apache Kafka: 200.",
            "* **Start:** 50.0 ms until the first answer, and 20.0 MiB of memory when idle. Apache "
            "Kafka: 100 ms and 40.0 MiB.",
            "* **Kafka was better** in every round for: 32 × 5 in flight, 100 × 100 B: 99th "
            "percentile, ms.",
            "* **Measured on** a box. Medians of 3 rounds of 5 s on 2026-01-02. Build: `abc`.",
        ])

    def test_too_few_disturbed_or_failed_rounds_leave_the_document_unchanged(self) -> None:
        cases: list[tuple[int, dict[str, Any], str]] = [
            (2, {}, "32x100 of tidelog has 2 of the 3 rounds needed"),
            (3, {"strangers": 0.2}, "others took up to 20%"),
            (3, {"errors": ["gone"]}, "in 32x100 of tidelog, round 3: gone"),
            (3, {"warm_up": {"32x100": [1, 2, 4]}}, "Still warming up"),
        ]
        for rounds, last_run, reason in cases:
            with self.subTest(reason):
                done = self.publish(rounds, **last_run)
                self.assertEqual((done.returncode, self.page.read_text()), (1, self.old_page))
                self.assertIn(reason, done.stderr)

    def test_a_run_that_cannot_be_published_is_refused_before_it_starts(self) -> None:
        for script, flag, reason in [
            ("compare.py", "--rounds=2", "at least 3 rounds"),
            ("compare.py", "--allow-disturbed", "can't be used with"),
            ("compare_cluster.py", "--rounds=2", "at least 3 rounds"),
            ("compare_transactions.py", "--rounds=2", "at least 3 rounds"),
            ("compare_transactions.py", "--rounds=3", "transactions: begin"),
            ("compare_failover.py", "--kafka-kills=1", "at least 3 rounds"),
            ("compare_failover.py", "--partitions=3", "failover-all: begin"),
        ]:
            with self.subTest(script=script, flag=flag):
                done = run_script(script, flag, "--into", self.page)
                self.assertEqual(done.returncode, 2)
                self.assertIn(reason, done.stderr)

    def test_a_99th_percentile_needs_a_hundred_samples(self) -> None:
        self.assertEqual(self.publish(samples=99).returncode, 0)
        self.assertNotIn("99th", self.page.read_text())
        self.assertEqual(compare_failover.summary([1, 3, 2], [(0, 0), (1, 2)]),
                         ["1,000", "2,000", "–", "3,000", "1", "2"])
        self.assertEqual(compare_failover.summary([1.0] * 99 + [2.0], [])[2], "1,000")
        rounds = [{"rate": rate, "p50": 1.0, "p99": 2, "cpu": 1, "samples": 99}
                  for rate in [1, 2, 3]]
        table = compare_cluster.table({("1x1", name): rounds for name in compare_cluster.STARTS})
        self.assertIn("| 2.00 (1.00–3.00) | 1.00 (1.00–1.00) | – |", table)

    def test_transactions_are_compared_with_both_kafkas_unless_a_run_had_errors(self) -> None:
        load = compare_transactions.Load(64, 2)

        def figures(commits: int, *problems: str) -> dict[str, float]:
            measured = {"requests": commits, "latency_ms": {"p50": 1.0, "p99": 4.0}}
            run = {"seconds": 2, "errors": {}, "problems": problems,
                   "operations": {"end-txn": measured}}
            return compare_transactions.figures_of({"runs": [run]}, load)

        commits = {"Tidelog": [400, 600, 800], "Kafka": [400] * 3, "Kafka, synced": [100, 100, 98]}
        rows = compare_transactions.figures_table(
            {load: {name: [*map(figures, rounds)] for name, rounds in commits.items()}})
        self.assertEqual(rows.splitlines()[2::2], [
            "| 64 producers, version 2: transactions/s | 300 (200–400) | 200 (200–200) | **1.50×** "
            "| 50.0 (49.0–50.0) | **6.00×** |",
            "| 64 producers, version 2: EndTxn, 99th percentile, ms | 4.00 (4.00–4.00) "
            "| 4.00 (4.00–4.00) | **1.00×** | – | – |"])
        with self.assertRaisesRegex(SystemExit, "a marker is missing"):
            figures(400, "a marker is missing")


class Repeating(InDirectory):
    def measure(self, shares: list[float], start_shares: list[float]) -> None:
        """Two rounds against mock brokers. A run's rate is its position among all runs."""
        runs = enumerate(shares, 1)

        def run(*arguments: Any) -> None:
            rate, share = next(runs)
            arguments[-1].write_text(json.dumps({"rate": rate, "errors": [], "strangers": share}))

        @contextlib.contextmanager
        def start(*_: Any) -> Iterator[mock.Mock]:
            yield mock.Mock(start_ms=1, process=lambda *_: 1024)

        meter = mock.Mock()
        meter.return_value.share.side_effect = start_shares + [0] * 6
        arguments = argparse.Namespace(broker=[], pairs={"X"}, loads=["32x100"], rounds=2,
                                       disk=None, duration=1, raft=False, allow_disturbed=False)
        with contextlib.redirect_stderr(io.StringIO()), mock.patch.multiple(
                compare, run=run, tidelog=start, kafka=start, DisturbanceMeter=meter,
                IDLE_SECONDS=0, setup=lambda *_: SETUP, settle=mock.Mock(),
                warm_up_all=mock.Mock()):
            compare.compare(arguments, self.out, self.out / "data")

    def test_a_disturbed_round_is_repeated_for_all_brokers(self) -> None:
        self.measure([0, 0.5, 0, 0, 0, 0], start_shares=[0.5, 0.1])
        results = Results(self.out)
        self.assertEqual([results.values("32x100", name, "rate") for name in ["kafka", "tidelog"]],
                         [{1: 3, 2: 6}, {1: 4, 2: 5}])
        self.assertEqual(results.values("start", "tidelog", "strangers"), {1: 0.1, 2: 0})

    def test_a_round_that_stays_disturbed_is_an_error_and_is_not_kept(self) -> None:
        message = f"round 2 of 32x100 was disturbed {ATTEMPTS_MAX} times"
        with self.assertRaisesRegex(TooBusy, message):
            self.measure([0, 0] + [0, 0.5] * ATTEMPTS_MAX, start_shares=[])
        self.assertEqual(compare.last_round(self.out), 1)


if __name__ == "__main__":
    unittest.main()
