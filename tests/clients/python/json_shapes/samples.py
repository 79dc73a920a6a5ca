"""Takes samples of JSON, and compares their shapes with the expected ones."""

import json
import re
import time
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase

from . import shape
from .nodes import Node

# Intended differences from the release: a glob for samples, a regex for paths, and why.
INTENDED = [
    ("*alice@*", r".*\.(leaders|replicas)", "the user may not see all partitions"),
    ("*status $ALICE", r".*\.(leaders|replicas)", "the user may not see all partitions"),
    ("*alice@/cluster", r"\$\.error", "every user may see the list of nodes"),
    ("busy: *streams*", r".*\.lag(_at_least)?", "without any commit, the lag is unknown"),
    ("busy: /groups/waiting", r".*\.lag(_at_least)?", "without any commit, the lag is unknown"),
    ("outage: /cluster/nodes/3", r".*\.(role|gaps\.\[\])", "the page says that the node is down"),
]
# A recording can't know which figures are still to come, so it waits for this long.
RECORDING_DELAY_SECONDS = 15
# How long a check waits for missing keys.
SETTLING_SECONDS = 45
UNKNOWN_TO_RELEASE = re.compile("unrecognized subcommand|unexpected argument")


class Samples:
    """A sample is a command without `tidelog` and `-o json`, or `[USER@]/PAGE [FORM]`.

    Without expected shapes, this only records.
    """

    def __init__(self, expected: dict[str, shape.Shape] | None) -> None:
        self.expected = expected
        self.shapes: dict[str, shape.Shape] = {}
        self.stage = ""
        self._outputs: dict[str, str] = {}

    def once(self, node: Node, samples: str) -> None:
        """Takes one sample of each line, in their order."""
        for sample in lines_of(samples):
            self._take(node, sample)

    def settled(self, node: Node, samples: str) -> None:
        """Repeats samples that change nothing, until each has had all its keys."""
        if self.expected is None:
            time.sleep(RECORDING_DELAY_SECONDS)
        pending = lines_of(samples)
        deadline = time.monotonic() + SETTLING_SECONDS
        with ThreadPoolExecutor(4) as pool:
            while pending and time.monotonic() < deadline:
                list(pool.map(lambda sample: self._take(node, sample), pending))
                if self.expected is None:
                    return
                pending = [it for it in pending if self._problems_of(self._name(it))]
                if pending:
                    time.sleep(1)

    def add(self, sample: str, output: str, errors: str = "") -> None:
        """Adds one JSON value, or JSON lines."""
        name = self._name(sample)
        self._outputs[name] = output + errors
        found = self.shapes.setdefault(name, {})
        rest = output.strip()
        while rest:
            try:
                value, end = json.JSONDecoder().raw_decode(rest)
            except ValueError as error:
                raise AssertionError(f"{name}: {error}: {output}") from None
            shape.add(found, value)
            rest = rest[end:].lstrip()

    def problems(self) -> list[str]:
        names = sorted({*self.shapes, *(self.expected or {})})
        return [
            f"{name}: {'; '.join(problems)}\n    {self._outputs.get(name, '')[:300]!r}"
            for name in names
            if (problems := self._problems_of(name))
        ]

    def covers(self, command: str) -> bool:
        return any(f"{name} ".partition(": ")[2].startswith(f"{command} ") for name in self.shapes)

    def _name(self, sample: str) -> str:
        return f"{self.stage}: {sample}"

    def _take(self, node: Node, sample: str) -> None:
        if page := re.fullmatch(r"(?:(\w+)@)?/(\S*)(?: (.*))?", sample):
            self.add(sample, node.page(page[2], page[3], page[1] or "root"))
            return
        result = node.attempt(f"tidelog {sample} -o json")
        if self.expected is not None or not UNKNOWN_TO_RELEASE.search(result.stderr):
            self.add(sample, result.stdout, result.stderr)

    def _problems_of(self, name: str) -> list[str]:
        if not self.shapes.get(name):
            return ["there is no JSON"]
        found = shape.differences((self.expected or {}).get(name, {}), self.shapes[name])
        intended = "|".join(paths for samples, paths, _ in INTENDED if fnmatchcase(name, samples))
        return [f"{path} {why}" for path, why in found.items() if not re.fullmatch(intended, path)]


def lines_of(text: str) -> list[str]:
    return [line.strip() for line in text.strip().splitlines()]
