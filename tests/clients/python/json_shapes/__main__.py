"""python -m json_shapes check|record BINARY SHAPES PORT.."""

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from . import shape
from .samples import Samples
from .scenario import Scenario


def commands_with_json(binary: Path, words: list[str]) -> Iterator[str]:
    text = subprocess.check_output([binary, *words, "-h"], text=True)
    # Without a command, the binary runs `serve`.
    if words and re.search(r"^ +-o, --output ", text, re.MULTILINE):
        yield " ".join(words)
    commands = text.partition("\nCommands:\n")[2].partition("\n\n")[0]
    for name in re.findall(r"^  (?!help )(\S+)", commands, re.MULTILINE):
        yield from commands_with_json(binary, [*words, name])


def main() -> None:
    mode, binary, file = sys.argv[1], Path(sys.argv[2]).resolve(), Path(sys.argv[3])
    samples = Samples(None if mode == "record" else shape.from_text(file.read_text()))
    with tempfile.TemporaryDirectory(prefix="tidelog-json-") as home, ExitStack() as cleanup:
        Path(home, "tidelog").symlink_to(binary)
        scenario = Scenario(Path(home), map(int, sys.argv[4:]), samples, cleanup)
        scenario.run()
    commands = list(commands_with_json(binary, []))
    assert "topic list" in commands, "the help's format has changed"
    problems = samples.problems()
    problems += [
        f"scenario.py has no sample of `{it}`" for it in commands if not samples.covers(it)
    ]
    if mode == "record":
        file.write_text(shape.to_text(dict(sorted(samples.shapes.items()))))
    print("\n".join(problems) or f"{len(samples.shapes)} samples of {len(commands)} commands")
    sys.stdout.flush()
    # The destructors of the scenario's clients would wait for the nodes, which are gone.
    os._exit(bool(problems))


main()
