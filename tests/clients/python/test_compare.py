"""How scripts/compare warms up and writes documents, and that the README's figures are those of
docs/performance.md."""

import re
import subprocess
import sys
import tempfile
import unittest
from itertools import count
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT / "scripts/python"))

from compare.builds import Figures, answered, table
from compare.distant_links import distant_links
from compare.documents import markers, part_in, parts_of, put_into, put_rows
from compare.features.rows import Outcome, Peer, Row, Times, worst_first
from compare.java_producer import await_steady_rate, record_counts
from compare.latency import LOADS, rows
from compare.shapes import Round, cells
from compare.warmup import SLICES_MAX, per_processor_second, warm_up


def unknown_figures(text: str, tables: str) -> set[str]:
    """Numbers of a text that the tables do not have."""
    def numbers(text: str) -> set[str]:
        return set(re.findall(r"\d+(?:[.,]\d+)*", text))

    return numbers(text) - numbers(tables)


class WarmUp(unittest.TestCase):
    def test_it_ends_when_a_broker_gets_no_faster_and_at_a_bound(self) -> None:
        for name, rates, slices in [
            ("warm from the start", [100, 103, 104, 200], 3),
            ("compiles for a while", [50, 80, 100, 104, 90, 200], 5),
            ("slower for a moment", [50, 40, 80, 81, 82, 200], 5),
            ("dead", [0, 0, 0, 0], 3),
        ]:
            with self.subTest(name):
                self.assertEqual(warm_up(iter(rates).__next__), rates[:slices])
        doubling = (2.0**each for each in count())
        self.assertEqual(len(warm_up(doubling.__next__)), SLICES_MAX)

    def test_it_goes_on_at_a_constant_rate_while_the_processor_time_falls(self) -> None:
        cpu_seconds = iter([0, 4, 4, 6, 6, 7, 7, 8, 8, 9]).__next__
        slices = warm_up(lambda: per_processor_second(cpu_seconds, lambda: 100))
        self.assertEqual(slices, [50, 100, 200, 200, 200])

    def test_the_rate_counts_if_the_process_is_unknown(self) -> None:
        self.assertEqual(per_processor_second(lambda: 0, lambda: 100), 100)


class Latency(unittest.TestCase):
    def test_a_distant_link_delays_both_directions(self) -> None:
        with distant_links(one_way_ms=4) as links:
            self.assertGreaterEqual(links.round_trip_ms(), 8)

    def test_only_distant_nodes_are_timed_in_round_trips(self) -> None:
        by_build = [[{"p50": 22, "p99": 30}], [{"p50": 44, "p99": 60}]]
        self.assertEqual(rows(LOADS["five"], by_build, 20)[0][1:],
                         ["median, round trips", "1.10", "2.20", "0.50×"])
        self.assertEqual(rows(LOADS["new-node"], by_build[:1], 20)[1][1:], ["p99, ms", "30.0"])


class Features(unittest.TestCase):
    ROW = Row("row", lambda _: float, Peer("peer", lambda _: float))

    def outcome(self, row: Row, ratios: list[float], growth: float = 1) -> Outcome:
        small = [ratio / growth / 10 for ratio in ratios]
        return Outcome(row, Times(small), Times(ratios, [1] * len(ratios) if row.peer else []))

    def test_only_a_row_without_its_own_limit_has_an_allowance_for_noise(self) -> None:
        for row, ratios, misses in [
            (self.ROW, [1.05, 2.0, 2.0], []),
            (self.ROW, [1.2, 2.0, 2.0], ["too slow"]),
            (self.ROW._replace(limit=1), [0.5, 1.05, 1.05], ["too slow"]),
            (self.ROW._replace(limit=3), [2.0, 2.0, 9.0], []),
            (self.ROW._replace(is_bound_by_sync=True), [9.0, 9.0, 9.0], []),
        ]:
            self.assertEqual(self.outcome(row, ratios).misses(), misses, (row, ratios))

    def test_growth_is_judged_without_a_peer(self) -> None:
        row = self.ROW._replace(peer=None)
        self.assertEqual([self.outcome(row, [5], growth).misses() for growth in [1.4, 1.6]],
                         [[], ["grows too fast"]])

    def test_failures_come_first_and_then_the_rows_furthest_beyond_their_limit(self) -> None:
        ordered = [Outcome(self.ROW, error="no result"), self.outcome(self.ROW, [3]),
                   self.outcome(self.ROW._replace(limit=10), [20]), self.outcome(self.ROW, [0.9])]
        self.assertEqual(worst_first(ordered[::-1]), ordered)


class Shapes(unittest.TestCase):
    def test_a_figure_has_its_range_and_a_ratio_unless_kafkas_is_zero(self) -> None:
        rounds: list[Round] = [{"Tidelog": {"p99": 2}, "Kafka": {"p99": p99}} for p99 in [4, 6, 0]]
        self.assertEqual(cells("p99", rounds[:2])[2:], ["5.00 (4.00–6.00)", "0.40× (0.33–0.50)"])
        self.assertEqual(cells("p99", rounds)[2:], ["4.00 (0–6.00)", "–"])

    def test_the_java_producer_is_measured_once_it_has_caught_up(self) -> None:
        counts = iter([9000, 50_000, 91_000, 50_100, 49_900, 50_001])
        await_steady_rate(counts)
        self.assertEqual([*counts], [50_001])
        self.assertRaises(TimeoutError, await_steady_rate, count(30_000))

    def test_a_failed_send_or_an_exit_of_the_java_producer_is_an_error(self) -> None:
        progress = "7 records sent, 7.0 records/sec"
        for rest in [[], ["org.apache.kafka.common.errors.TimeoutException", progress]]:
            counts = record_counts(["Reading payloads", progress, *rest])
            self.assertEqual(next(counts), 7)
            self.assertRaises(ChildProcessError, next, counts)


class Builds(unittest.TestCase):
    def test_a_ratio_is_taken_within_each_round(self) -> None:
        figures: Figures = {"time": {"before": [10, 20, 40], "after": [9, 10, 30]}}
        row = table(figures, "before", "after").splitlines()[-1]
        self.assertEqual(row, "| time | 20.0 | 10.0 | **0.750×** | 0.90 0.50 0.75 |")

    def test_only_produce_requests_count_and_none_may_be_refused(self) -> None:
        page = 'tidelog_requests_total{api="Fetch"} 3\ntidelog_requests_total{api="Produce"} 7\n'
        self.assertEqual(answered(page, "Produce"), 7)
        with self.assertRaisesRegex(SystemExit, "KAFKA_STORAGE_ERROR"):
            answered(page + 'tidelog_request_errors_total{api="Produce",'
                            'error="KAFKA_STORAGE_ERROR"} 1\n', "Produce")


class Documents(unittest.TestCase):
    def test_only_what_stands_between_a_documents_own_markers_is_replaced(self) -> None:
        begin, end = markers("cluster")
        with tempfile.TemporaryDirectory() as home:
            document = Path(home, "a.md")
            document.write_text(f"before\n{begin}old\n{end}after\n")
            put_into(document, {"cluster": "new\n", "generated": "tables\n"})
            self.assertEqual(document.read_text(), f"before\n{begin}new\n{end}after\n")
            for broken in ["", begin, end + begin, begin + end + end]:
                document.write_text(broken)
                self.assertEqual(parts_of(document), [], broken)

    def test_a_row_replaces_only_the_row_with_its_title(self) -> None:
        document = Path(self.enterContext(tempfile.TemporaryDirectory()), "a.md")
        document.write_text("| a | 1 |\n| b | 2 |\n".join(markers("failover")))
        put_rows(document, "failover", "| c | 3 |\n| a | 4 |\n")
        self.assertEqual(part_in(document, "failover"), "| a | 4 |\n| b | 2 |\n| c | 3 |\n")

    def test_a_document_without_markers_is_refused_before_anything_is_measured(self) -> None:
        command = [sys.executable, "-m", "compare.main", "--into", f"{ROOT}/LICENSE"]
        ended = subprocess.run(command, capture_output=True, text=True, check=False,
                               cwd=ROOT / "scripts/python")
        self.assertEqual(ended.returncode, 2)
        self.assertIn("LICENSE: expected a document with these lines, once:\n"
                      "<!-- generated: begin -->", ended.stderr)


class Summary(unittest.TestCase):
    def test_each_figure_of_the_readme_stands_in_the_tables(self) -> None:
        headlines = (ROOT / "README.md").read_text().split("## Performance\n")[1].split("\n## ")[0]
        tables = (ROOT / "docs/performance.md").read_text()
        self.assertEqual(unknown_figures(headlines, tables), set())
        self.assertEqual(unknown_figures("1,234.5 of 99", tables), {"1,234.5"})


if __name__ == "__main__":
    unittest.main()
