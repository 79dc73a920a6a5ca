"""Draws a scenario from a seed. It knows what applications can do, and nothing of any fault."""

import random
from dataclasses import dataclass, replace

from .library import LIBRARIES
from .scenario import Scenario

DELIVERIES = {"acks-0": 1, "acks-1": 1, "acks-all": 1, "idempotent": 4, "transactional": 4}
TOPICS = {"plain": 6, "compacted": 1, "recompressed": 1, "append-time": 1, "small-segments": 1}
# Each outage takes the whole cluster, so this many seeds in a row stop the same node.
SEEDS_PER_STOPPED_NODE = 100


@dataclass(frozen=True)
class Choice:
    weight: int
    is_possible: bool
    # The scenario gets one of these, whose steps are separated by commas.
    variants: list[str]


def generate(seed: int, nodes: int) -> Scenario:
    rng = random.Random(f"{nodes} {seed}")
    name = list(LIBRARIES)[seed % len(LIBRARIES)]
    library = LIBRARIES[name]
    needs = [pick(rng, {key: it for key, it in DELIVERIES.items() if key in library.needs})]
    needs += pick(rng, {"": 6, "login": 3, "tls": 1}).split()
    for need, share in {"read-committed": 0.7, "consumer-protocol": 0.35, "static": 0.15}.items():
        if rng.random() < share and need in library.needs:
            needs.append(need)
    subscriptions = {"subscribe": 4} | {
        it: 1 for it in ("match", "assign") if it in library.commands
    }
    keys = rng.sample(list(library.values), rng.choice([3, 4]))
    scenario = Scenario(
        library=name,
        nodes=nodes,
        partitions=rng.choice([1, 2, 8]),
        topic=pick(rng, TOPICS),
        subscription=pick(rng, subscriptions),
        needs=tuple(needs),
        settings=tuple(rng.choice(library.variants(key)) for key in keys),
        steps=(),
    )
    outage = pick(rng, {"": 2, "restart": 1, "lose_zone": 1}) if nodes > 1 else ""
    steps = draw_steps(rng, choices(scenario, may_idle_long=not outage))
    if outage:
        node = seed // SEEDS_PER_STOPPED_NODE % nodes + 1
        steps.insert(rng.randint(len(steps) // 3, len(steps)), f"{outage} {node}")
    return replace(scenario, steps=tuple(steps))


def draw_steps(rng: random.Random, all_choices: list[Choice]) -> list[str]:
    possible = [it for it in all_choices if it.is_possible]
    # A service opens its clients when it starts; a script opens each when it needs it.
    steps = rng.choice([["start"], []])
    for choice in rng.choices(possible, [it.weight for it in possible], k=rng.randint(4, 10)):
        steps += rng.choice(choice.variants).split(", ")
    return steps


def choices(scenario: Scenario, may_idle_long: bool) -> list[Choice]:
    commands = LIBRARIES[scenario.library].commands
    is_transactional = scenario.delivery == "transactional"
    is_group = scenario.subscription != "assign"
    has_login = "login" in scenario.needs
    # Encrypting megabytes would take Kafka more time than all the rest.
    has_tls = "tls" in scenario.needs
    sizes = ["1 100", "5 100", "20 100", "60 100", "20 10000", *([] if has_tls else ["40 100000"])]
    sends = [f"send {it}" for it in sizes]
    flaws = ["large", "future", *(["keyless"] if scenario.topic == "compacted" else [])]

    def after_sends(*steps: str) -> list[str]:
        return [f"{send}, {step}" for send in sends for step in steps]

    return [
        # The producer
        Choice(5, True, sends),
        Choice(8, True, after_sends("settle")),
        Choice(6, is_transactional, after_sends("abort", "flush, abort")),
        Choice(2, is_transactional and scenario.partitions > 1, ["send_offsets"]),
        Choice(4, "purge" in commands, after_sends("purge")),
        Choice(3, True, [f"send_flawed {flaw} {others}" for flaw in flaws for others in (0, 10)]),
        Choice(2, True, after_sends("close_producer", "abandon_producer")),
        # The consumers
        Choice(6, True, ["read"]),
        Choice(2, is_group, ["join 0", "join 1", "join 0, join 1"]),
        Choice(2, True, ["leave 0", "leave 1"]),
        Choice(2, "commit" in commands, ["commit_offsets"]),
        Choice(1, "pause" in commands, ["pause"]),
        Choice(2, "seek" in commands, ["seek start", "seek time", "seek beyond"]),
        # The rest of the application
        Choice(2, True, ["administer"]),
        Choice(3, True, ["idle 1", "idle 4"]),
        Choice(1, may_idle_long, ["idle 15", "idle 40"]),
        # Events
        Choice(2, not has_tls, [f"backlog {mb} {kb}" for mb in (2, 16) for kb in (100, 600)]),
        Choice(1, is_group, ["add_partition"]),
        Choice(4, scenario.subscription == "match", ["add_topic"]),
        Choice(1, True, ["recreate"]),
        Choice(2, scenario.topic != "compacted", ["trim 50", "trim 100"]),
        Choice(4, has_login, ["deny write", "deny read", "deny group"]),
        Choice(4, has_login and is_group, ["admit_guest"]),
        Choice(1, True, [f"quota {it}_byte_rate 2000000" for it in ("producer", "consumer")]),
        Choice(4, has_tls and scenario.nodes == 1, ["renew good", "renew misnamed"]),
        Choice(8, scenario.nodes > 1, ["elect", *after_sends("elect")]),
    ]


def pick(rng: random.Random, weights: dict[str, int]) -> str:
    return rng.choices(list(weights), list(weights.values()))[0]
