"""The report of `scripts/coverage`: coverage_report.py LCOV_FILE MISSED_FILE."""

import re
import sys
from collections import Counter
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TEST_FILE = re.compile(r"(^|[/_])tests?(/|\.rs$)|/test_[a-z_]+\.rs$")
TEST_MODULE = re.compile(r"^#\[cfg\(test\)\]\n(pub\S* )?mod \w+ \{", re.MULTILINE)


def main() -> None:
    lcov, missed_file = map(Path, sys.argv[1:])
    lines: Counter[str] = Counter()
    ran: Counter[str] = Counter()
    missed = []
    for path, counts in product_files(lcov):
        crate = path.parts[1]
        lines[crate] += len(counts)
        ran[crate] += sum(count > 0 for count in counts.values())
        for has_run, group in groupby(counts.items(), key=lambda item: item[1] > 0):
            numbers = [number for number, _ in group]
            if not has_run:
                missed.append(f"{path}:{numbers[0]}-{numbers[-1]}\n")
    missed_file.write_text("".join(missed), encoding="utf-8")
    print(f"{'crate':12} {'lines':>7} {'ran':>7}")
    for crate, count in sorted((+lines).items()):
        print(f"{crate:12} {count:7} {100 * ran[crate] / count:5.1f} %")


def product_files(lcov: Path) -> Iterator[tuple[Path, dict[int, int]]]:
    """Yields each source file of the crates, and how often each line before its tests ran."""
    for record in lcov.read_text(encoding="utf-8").split("SF:")[1:]:
        file = Path(record.partition("\n")[0]).resolve()
        if not file.is_relative_to(ROOT / "crates"):
            continue
        path = file.relative_to(ROOT)
        if path.parts[2] != "src" or TEST_FILE.search(str(path)):
            continue
        product = TEST_MODULE.split(file.read_text(encoding="utf-8"))[0]
        last = product.count("\n")
        counts = re.findall(r"^DA:(\d+),(\d+)", record, re.MULTILINE)
        yield path, {int(number): int(count) for number, count in counts if int(number) <= last}


if __name__ == "__main__":
    main()
