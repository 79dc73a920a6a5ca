"""Which rounds scripts/compare repeats, and which figures it publishes. All data is made up."""

import argparse
import contextlib
import io
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from typing import Any
from unittest import mock
from xml.etree import ElementTree

ROOT = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT / "scripts/python"))

from compare import failover as compare_failover
from compare import main as compare
from compare import transactions as compare_transactions
from compare.documents import markers, part_in
from compare.rounds import ATTEMPTS_MAX, Repeats
from compare.tables import Results

ARGUMENTS = argparse.Namespace(nodes=1, broker=[], pairs={"X"}, loads=["p100"], rounds=2, duration=1,
                               warmup=0, raft=False, allow_disturbed=False, wal_dir=None,
                               repeats=None)
SETUP = {"day": "2026-01-02", "nodes": 1, "seconds": 5, "warmup": 90, "loads": ["start", "p100"],
         "pairs": ["X"], "brokers": [], "in_memory": False,
         "described": {"Build": "`abc`", "Machine": "a box"},
         "subjects": compare.chosen_subjects(ARGUMENTS)}


def run_script(name: str, *flags: str | Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", name, *flags]
    return subprocess.run([str(word) for word in command], capture_output=True, text=True,
                          check=False, cwd=ROOT / "scripts/python")


class InDirectory(unittest.TestCase):
    def setUp(self) -> None:
        self.out = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.page = self.out / "page.md"
        parts = ["generated", "cluster", "volume"]
        self.old_page = "".join("old\n".join(markers(part)) for part in parts)
        self.page.write_text(self.old_page)


class Publishing(InDirectory):
    def publish(self, rounds: int = 3, nodes: int = 1, flags: tuple[str, ...] = (),
                volume: str | None = None, **last_run: Any) -> subprocess.CompletedProcess[str]:
        """Publishes made-up rounds; `last_run` overrides figures of Tidelog's last run."""
        compare.write(self.out / "setup.json", {**SETUP, "nodes": nodes, "volume": volume})
        for number in range(1, rounds + 1):
            for name, scale in [("tidelog", 1), ("kafka", 2)]:
                quiet = {"errors": [], "strangers": 0.1}
                found = {**quiet, "rate": scale, "mb": 100 * scale * number, "cpu": scale,
                         **(last_run if (name, number) == ("tidelog", rounds) else {})}
                compare.write(self.out / f"p100.{name}.{number}.json", found)
                compare.write(self.out / f"start.{name}.{number}.json",
                              {**quiet, "start_ms": 50 * scale, "idle_mib": 20 * scale})
        return run_script("compare.main", "--show", self.out, "--into", self.page, *flags)

    def test_three_rounds_are_published_with_ranges_and_the_goals_are_printed(self) -> None:
        done = self.publish()
        self.assertEqual((done.returncode, done.stderr), (0, ""))
        tables = part_in(self.page, "generated")
        self.assertIn("| 100 partitions, batches of 16 KB | 200 (100–300) | 400 (200–600) "
                      "| 0.50× (0.50–0.50) |", tables.splitlines())
        self.assertEqual(("Goals" in done.stdout, "Goals" in tables), (True, False))

    def test_measured_loads_are_charted_to_scale_beside_the_document(self) -> None:
        self.assertEqual(self.publish().returncode, 0)
        [chart] = self.out.glob("*.svg")
        self.assertIn(f"]({chart.name})", part_in(self.page, "generated"))
        widths = [bar.get("width") for bar in ElementTree.parse(chart).findall("{*}rect")]
        self.assertEqual(widths, ["68.3", "136.7", "102.5", "205.0"])

    def test_three_nodes_have_their_own_part_and_no_chart(self) -> None:
        self.assertEqual(self.publish(nodes=3).returncode, 0)
        changed = [part_in(self.page, part) != "old\n" for part in ["generated", "cluster"]]
        self.assertEqual((changed, [*self.out.glob("*.svg")]), ([False, True], []))

    def test_one_round_on_a_simulated_volume_changes_only_the_volumes_part(self) -> None:
        self.assertEqual(self.publish(1, nodes=3, volume="slow").returncode, 1)
        self.assertEqual(self.publish(1, volume="slow", strangers=0.2).returncode, 1)
        self.assertEqual(self.publish(1, volume="slow", sustained=60).returncode, 0)
        self.assertEqual(part_in(self.page, "volume").splitlines()[2:4], [
            "| **Sustained write rate, MB/s ↑** |",
            "| 100 partitions, batches of 16 KB | 60.0 | – | – |"])
        self.assertEqual(part_in(self.page, "generated"), "old\n")

    def test_a_failed_load_can_be_left_out(self) -> None:
        self.assertEqual(self.publish(flags=("--loads", "start"), errors=["gone"]).returncode, 0)
        self.assertNotIn("100 partitions", self.page.read_text())

    def test_too_few_disturbed_or_failed_rounds_leave_the_document_unchanged(self) -> None:
        cases: list[tuple[int, dict[str, Any], str]] = [
            (2, {}, "p100 of tidelog has 2 of the 3 rounds needed"),
            (3, {"strangers": 0.2}, "others took up to 20%"),
            (3, {"strangers": None}, "p100 of tidelog was not checked for disturbance"),
            (3, {"errors": ["gone"]}, "in p100 of tidelog, round 3: gone"),
            (3, {"warm_up": {"large": [1, 2, 4]}}, "Still warming up"),
        ]
        for rounds, last_run, reason in cases:
            with self.subTest(reason):
                done = self.publish(rounds, **last_run)
                self.assertEqual((done.returncode, self.page.read_text()), (1, self.old_page))
                self.assertIn(reason, done.stderr)

    def test_a_run_that_cannot_be_published_is_refused_before_it_starts(self) -> None:
        for script, flag, reason in [
            ("compare.main", "--rounds=2", "at least 3 rounds"),
            ("compare.main", "--allow-disturbed", "can't be used with"),
            ("compare.transactions", "--rounds=2", "at least 3 rounds"),
            ("compare.transactions", "--rounds=3", "transactions: begin"),
            ("compare.failover", "--kafka-kills=1", "at least 3 rounds"),
            ("compare.failover", "--partitions=3", "failover: begin"),
        ]:
            with self.subTest(script=script, flag=flag):
                done = run_script(script, flag, "--into", self.page)
                self.assertEqual(done.returncode, 2)
                self.assertIn(reason, done.stderr)

    def test_a_99th_percentile_of_failovers_needs_a_hundred_kills(self) -> None:
        self.assertEqual(compare_failover.summary([1, 3, 2], [(0, 0), (1, 2)]),
                         ["1,000", "2,000", "–", "3,000", "1", "2"])
        self.assertEqual(compare_failover.summary([1.0] * 99 + [2.0], [])[2], "1,000")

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
            "| 64 producers, version 2: transactions/s ↑ | 300 (200–400) | 200 (200–200) "
            "| unclear (1.0–2.0) | 50.0 (49.0–50.0) | 6.0× (4.0–8.2) |",
            "| 64 producers, version 2: EndTxn, p99, ms ↓ | 4.00 (4.00–4.00) "
            "| 4.00 (4.00–4.00) | unclear (1.0–1.0) | – | – |"])
        with self.assertRaisesRegex(SystemExit, "a marker is missing"):
            figures(400, "a marker is missing")


class Repeating(InDirectory):
    def measure(self, shares: list[float], failing: int = 0) -> list[dict[int, float]]:
        """Kafka's and Tidelog's rates in two rounds. A run's rate is its position among the runs."""
        runs = [{"rate": rate, "errors": ["gone"] * (rate == failing), "strangers": share}
                for rate, share in enumerate(shares, 1)]
        with (contextlib.redirect_stderr(io.StringIO()),
              mock.patch.multiple(compare, run=mock.Mock(side_effect=runs), setup=lambda *_: SETUP),
              mock.patch.object(compare.Comparison, "start_hosts",
                                lambda self, *_: self.hosts.update(tidelog=None, kafka=None))):
            compare.compare(ARGUMENTS, self.out, mock.Mock())
        return [Results(self.out).values("p100", name, "rate") for name in ["kafka", "tidelog"]]

    def test_a_disturbed_round_is_repeated_for_all_brokers(self) -> None:
        self.assertEqual(self.measure([0, 0.5, 0, 0, 0, 0]), [{1: 3, 2: 6}, {1: 4, 2: 5}])

    def test_a_round_that_stays_disturbed_is_not_kept_and_a_second_call_measures_it(self) -> None:
        self.assertEqual(self.measure([0, 0.5] * ATTEMPTS_MAX + [0, 0]), [{2: 10}, {2: 9}])
        self.assertEqual(self.measure([0, 0]), [{1: 1, 2: 10}, {1: 2, 2: 9}])

    def test_disturbed_rounds_are_kept_once_the_allowed_repeats_are_used(self) -> None:
        with mock.patch.multiple(ARGUMENTS, allow_disturbed=True, repeats=Repeats("1")):
            self.assertEqual(self.measure([0.5] * 6), [{1: 3, 2: 6}, {1: 4, 2: 5}])

    def test_a_second_call_repeats_only_the_round_with_errors(self) -> None:
        self.assertEqual(self.measure([0] * 4, failing=4), [{1: 1, 2: 4}, {1: 2, 2: 3}])
        self.assertEqual(self.measure([0] * 2), [{1: 1, 2: 2}, {1: 2, 2: 1}])


if __name__ == "__main__":
    unittest.main()
