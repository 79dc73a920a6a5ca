"""Prints what a summary repeats of a failure's output: failure_excerpt.py OUTPUT_FILE [TEST].

That is the error and the end of each log. TEST selects one test of a Rust test binary's output.
"""

import re
import sys
from pathlib import Path

LOG = re.compile(r"^==== log of ([^\n]*)\n(.*?)^==== end of log\n", re.MULTILINE | re.DOTALL)
END_OF_TEST = re.compile(r"^(?:---- \S+ stdout ----|failures:)$", re.MULTILINE)
# Lines of a backtrace that belong to the runtime or the test harness.
RUNTIME_FRAME = re.compile(r" +(at /rustc/|\d+: <?(std|core|alloc|test|__rustc)::)")
# The first line of an error: of a Rust test, the compiler, a Python program or one of our scripts.
ERROR = re.compile(r" panicked at |^error[:\[]|^Traceback |^FAILED: ")
# An error begins with its message. If it quotes a client's output, that ends with the cause.
ERROR_HEAD_LINES = 10
ERROR_TAIL_LINES = 20
LOG_TAIL_LINES = 15
# A test may have stopped many nodes before it fails.
LOGS_MAX = 10
COLUMNS_MAX = 400


def main() -> None:
    output = Path(sys.argv[1]).read_text(errors="replace")
    if len(sys.argv) > 2:
        output = output_of_test(output, sys.argv[2])
    for line in excerpt(output):
        print(line[:COLUMNS_MAX])


def output_of_test(output: str, test: str) -> str:
    _, _, rest = output.partition(f"---- {test} stdout ----\n")
    return END_OF_TEST.split(rest, maxsplit=1)[0]


def excerpt(output: str) -> list[str]:
    lines = error_lines(LOG.sub("", output))
    for owner, log in LOG.findall(output)[-LOGS_MAX:]:
        lines.append(f"The end of the log of {owner}:")
        lines.extend(f"  {line}" for line in log.splitlines()[-LOG_TAIL_LINES:])
    return lines


def error_lines(output: str) -> list[str]:
    lines = [line for line in output.splitlines() if line and not RUNTIME_FRAME.match(line)]
    errors = [number for number, line in enumerate(lines) if ERROR.search(line)]
    if not errors:
        return lines[-ERROR_HEAD_LINES - ERROR_TAIL_LINES:]
    lines = lines[errors[0]:]
    if len(lines) <= ERROR_HEAD_LINES + ERROR_TAIL_LINES:
        return lines
    return [*lines[:ERROR_HEAD_LINES], "...", *lines[-ERROR_TAIL_LINES:]]


if __name__ == "__main__":
    main()
