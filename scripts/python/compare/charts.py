"""Draws a comparison on one node as SVG: bars for the medians, and whiskers for the ranges."""

import statistics
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from compare.tables import Results, amount


class Chart(NamedTuple):
    title: str
    # The label of each load, and the heading of each figure.
    loads: dict[str, str]
    panels: dict[str, str]


# These loads saturate the processors, so their latency would only show a queue.
CPU_TIME = {"cpu": "CPU µs a request (lower is better)"}
CHARTS = {
    "concurrency.svg": Chart(
        "Single records of 100 B at rising concurrency",
        {"1x1": "1 connection", "32x1": "32 connections", "256x1": "256 connections"},
        {"rate": "Requests/s (higher is better)", **CPU_TIME}),
    "partitions.svg": Chart(
        "Batches from 32 producers at full speed",
        {"p4": "4 partitions, 16 KB", "p100": "100 partitions, 16 KB",
         "p1000": "1,000 partitions, 1 KB", "p10000": "10,000 partitions, 1 KB"},
        {"mb": "MB/s (higher is better)", **CPU_TIME}),
}
# Each subject's label and colour.
SUBJECTS = {"tidelog": ("Tidelog, synced", "#3d8fe0"), "kafka": ("Kafka, not synced", "#e08a2e"),
            "kafka-synced": ("Kafka, synced", "#8b949e")}
# The chart has its own background, because a page's theme may differ from the system's.
STYLE = ("svg{font:13px sans-serif;color:#1f2328;background:#fff}"
         "text{fill:currentColor}path{stroke:currentColor}"
         "@media(prefers-color-scheme:dark){svg{color:#e6edf3;background:#0d1117}}")
WIDTH, LEFT, TOP, PANEL_WIDTH, BAR_WIDTH_MAX, ROW_HEIGHT = 860, 304, 68, 280, 205, 20


def write_charts(results: Results, folder: Path) -> str:
    """Writes each chart that has a measured load, and returns the Markdown that shows them."""
    shown = ""
    for name, chart in CHARTS.items():
        if set(chart.loads) & set(results.setup["loads"]):
            (folder / name).write_text("\n".join(elements(results, chart)) + "\n")
            shown += f"![{chart.title}: rate and CPU time of Tidelog and Kafka]({name})\n\n"
    return shown


def elements(results: Results, chart: Chart) -> Iterator[str]:
    rows = [(load, subject) for load in chart.loads for subject in SUBJECTS
            if (load, subject) in results.rounds]
    tops = [TOP + ROW_HEIGHT * number + 14 * [*chart.loads].index(load)
            for number, (load, _) in enumerate(rows)]
    height = tops[-1] + 56
    yield (f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" '
           f'viewBox="0 0 {WIDTH} {height}"><style>{STYLE}</style>')
    yield f'<text x="12" y="26" font-size="16" font-weight="bold">{chart.title}</text>'
    for (load, subject), top in zip(rows, tops, strict=True):
        if subject == "tidelog":
            yield text(12, top, chart.loads[load])
        yield text(LEFT - 126, top, SUBJECTS[subject][0])
    for number, (key, heading) in enumerate(chart.panels.items()):
        left = LEFT + PANEL_WIDTH * number
        yield text(left, TOP - 26, heading)
        rounds = [[*results.values(load, subject, key).values()] for load, subject in rows]
        scale = BAR_WIDTH_MAX / max((value for values in rounds for value in values), default=1)
        for (_, subject), top, values in zip(rows, tops, rounds, strict=True):
            if values:
                yield bar(left, top, scale, values, SUBJECTS[subject][1])
    yield text(12, height - 26, "tidelog bench on one node. Bars and numbers are medians; whiskers "
                                "show the range of the rounds.")
    yield "</svg>"


def bar(left: int, top: int, scale: float, values: list[float], colour: str) -> str:
    median = statistics.median(values)
    low, high = left + scale * min(values), left + scale * max(values)
    return (f'<rect x="{left}" y="{top}" width="{scale * median:.1f}" height="16" fill="{colour}"/>'
            f'<path d="M{low:.1f} {top + 5}v6m0-3H{high:.1f}m0-3v6"/>'
            + text(high + 6, top, amount(median)))


def text(left: float, top: int, content: str) -> str:
    return f'<text x="{left:.0f}" y="{top + 13}">{content}</text>'
