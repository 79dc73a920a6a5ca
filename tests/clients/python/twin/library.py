"""Reads what the twin runs know of each client library, from the files in `libraries`.

    driver      its name in enumeration/drivers.py
    commands    the driver's optional commands that the library has
    commit_checks_records
                whether a commit fails if a record has. Otherwise the application must check them.
    closes_gaps_in_transactions
                false if the application needs a new producer after a transaction with a failed record
    needs       the settings for each thing that a scenario can ask for; one that is missing, the
                library lacks
    values      for each setting that changes requests: a small value, a large one, and what tuning
                guides advise. Further settings that a value needs follow it.
    excused     patterns of the library's other settings, by the reason for leaving them out

A setting is written `KEY=VALUE`, or `ROLE:KEY=VALUE` if only a producer, a consumer or an admin
client gets it.
"""

import shlex
import tomllib
from collections.abc import Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path


@dataclass(frozen=True)
class Library:
    driver: str
    commands: list[str]
    needs: dict[str, str]
    values: dict[str, list[str | int | bool]]
    excused: dict[str, str]
    commit_checks_records: bool = False
    closes_gaps_in_transactions: bool = True

    def variants(self, key: str) -> list[str]:
        return [
            f"{key}={str(it).lower() if isinstance(it, bool) else it}" for it in self.values[key]
        ]

    def mismatches(self, own_names: Iterable[str]) -> list[str]:
        """Compares the tables with the library's own list of settings."""
        names = set(own_names)
        texts = [*self.needs.values(), *(it for key in self.values for it in self.variants(key))]
        covered = {key for role in ROLES for key in settings_of(role, texts)}
        patterns = " ".join(self.excused.values()).split()
        excused = {name for name in names if any(fnmatchcase(name, it) for it in patterns)}
        unused = [it for it in patterns if not any(fnmatchcase(name, it) for name in names)]
        return [
            *(f"{name} needs values or an excuse" for name in sorted(names - covered - excused)),
            *(f"the library has no {name}" for name in [*sorted(covered - names), *unused]),
        ]


ROLES = ("producer", "consumer", "admin")
LIBRARIES = {
    path.stem: Library(**tomllib.loads(path.read_text()))
    for path in sorted(Path(__file__).with_name("libraries").glob("*.toml"))
}


def settings_of(role: str, texts: Iterable[str]) -> dict[str, str]:
    """Returns the settings that a client of this role gets. The last value of a key counts."""
    settings = {}
    for setting in shlex.split(" ".join(texts)):
        name, value = setting.split("=", 1)
        only_role, _, key = name.rpartition(":")
        if only_role in ("", role):
            settings[key] = value
    return settings
