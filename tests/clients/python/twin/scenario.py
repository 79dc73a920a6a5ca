"""A scenario: one application, with its settings, its calls and the events around it."""

import json
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace

# These steps stop a node, so all scenarios on the cluster take them together.
OUTAGES = ("restart", "lose_zone")
LEADER_CHANGES = ("elect", *OUTAGES)
# These steps can make a producer lose its connection, or repeat a batch.
DISTURBANCES = ("send_flawed", "deny", "recreate", "quota", *LEADER_CHANGES)


@dataclass(frozen=True)
class Scenario:
    library: str
    nodes: int
    partitions: int
    # A key of `TOPICS` in administrator.py.
    topic: str
    # The driver's command that gives a consumer its topics.
    subscription: str
    # Keys of the library's `needs`. The first says how the producer delivers.
    needs: tuple[str, ...]
    settings: tuple[str, ...]
    # Each is a method of `Application` with its arguments. Any selection of them is valid.
    steps: tuple[str, ...]

    def __str__(self) -> str:
        return json.dumps(asdict(self))

    @staticmethod
    def parse(text: str) -> "Scenario":
        fields = json.loads(text)
        return Scenario(**fields | {it: tuple(fields[it]) for it in ("needs", "settings", "steps")})

    @property
    def delivery(self) -> str:
        return self.needs[0]

    @property
    def outage(self) -> str | None:
        return next((step for step in self.steps if step.startswith(OUTAGES)), None)

    def has(self, *actions: str) -> bool:
        return any(step.split()[0] in actions for step in self.steps)

    def action(self, step: int) -> str:
        """Every run ends with the step `finish`."""
        return (*self.steps, "finish")[step].split()[0]

    def parts(self) -> Iterator[tuple[str, int]]:
        """Lists what shrinking may remove."""
        for field in ("steps", "settings"):
            yield from ((field, index) for index in range(len(getattr(self, field))))

    def without(self, parts: list[tuple[str, int]]) -> "Scenario":
        def rest(field: str) -> tuple[str, ...]:
            values = enumerate(getattr(self, field))
            return tuple(value for index, value in values if (field, index) not in parts)

        return replace(self, steps=rest("steps"), settings=rest("settings"))
