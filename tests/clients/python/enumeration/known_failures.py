"""Lists the failures that Apache Kafka has too. docs/clients.md gives the way around each."""

import re
from dataclasses import dataclass

from .check import Violation


@dataclass(frozen=True)
class KnownFailure:
    name: str
    cases: str  # a pattern for the start of a case's name
    violations: tuple[str, ...]


KNOWN_FAILURES = (
    # After an error, the next `send` gets the failed batch's sequence. The `serial` cases pass.
    KnownFailure(
        "concurrent-sends",
        r"kafkajs/(idempotent/retry/\d.Produce|transactional/retry/[13].Produce.\da)",
        ("lost", "doubled", "reordered"),
    ),
    # `abort` doesn't cancel a `send`, whose retry joins the next transaction.
    KnownFailure(
        "send-outlives-abort",
        "kafkajs/transactional/abort/",
        ("aborted-visible", "lost", "doubled", "reordered"),
    ),
)


def known_failure(case_name: str, found: list[Violation]) -> str | None:
    """Returns the name of the known failure that explains all of a case's violations."""
    for known in KNOWN_FAILURES:
        if re.match(known.cases, case_name) and all(kind in known.violations for kind, _ in found):
            return known.name
    return None
