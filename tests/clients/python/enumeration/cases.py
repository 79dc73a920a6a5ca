"""Defines the scripts, the applications and the faults, and combines them into cases."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import IntEnum, StrEnum


@dataclass(frozen=True)
class Round:
    """A transaction, or some records of an idempotent producer."""

    # The partition of each record. The application waits for its records after each burst.
    bursts: tuple[tuple[int, ...], ...]
    sends_offsets: bool = False
    commits: bool = True


# The last round has no faults. It shows that a producer can go on.
SCRIPTS = {
    "idempotent": (Round(((0, 0, 0),)), Round(((1, 0, 1, 0),)), Round(((0, 0, 1),))),
    "transactional": (
        Round(((0, 0),)),
        Round(((0, 0),), sends_offsets=True, commits=False),
        Round(((0, 0), (1,)), sends_offsets=True),
        Round(((0, 0), (1,)), sends_offsets=True),
    ),
}
PARTITIONS = 2
# How often an application tries a call or a round.
ATTEMPTS = 3
ATTEMPTS_PER_SCRIPT = ATTEMPTS * max(map(len, SCRIPTS.values()))


class Behaviour(StrEnum):
    RETRY = "retry"  # leaves retries to the library
    ABORT = "abort"  # aborts during the library's backoff
    SERIAL = "serial"  # waits for each record before it sends the next
    IDLE = "idle"  # waits between rounds until the partitions have forgotten the producer


class Action(StrEnum):
    LOSE_REQUEST = "lose-request"
    LOSE_RESPONSE = "lose-response"
    DELAY_RESPONSE = "delay-response"
    # The broker gets the request after this round, or just before a request of a later round.
    DELAY_PAST_ROUND = "delay-past-round"
    DELAY_TO_PRODUCE = "delay-to-next-Produce"
    DELAY_TO_END_TXN = "delay-to-next-EndTxn"
    # An error without the work. As on Tidelog, the batches behind a rejected one get it too.
    ERROR_BEFORE = "before"
    # The batches behind the rejected one reach the log, as they can after an election.
    OVERTAKE = "overtake"
    ERROR_AFTER = "after"


REQUEST_DELAYS = (Action.DELAY_PAST_ROUND, Action.DELAY_TO_PRODUCE, Action.DELAY_TO_END_TXN)
DELAYS = (Action.DELAY_RESPONSE, *REQUEST_DELAYS)


class Code(IntEnum):
    NONE = 0
    UNKNOWN_TOPIC_OR_PARTITION = 3
    NOT_LEADER_OR_FOLLOWER = 6
    REQUEST_TIMED_OUT = 7
    COORDINATOR_LOAD_IN_PROGRESS = 14
    COORDINATOR_NOT_AVAILABLE = 15
    NOT_COORDINATOR = 16
    NOT_ENOUGH_REPLICAS = 19
    NOT_ENOUGH_REPLICAS_AFTER_APPEND = 20
    CONCURRENT_TRANSACTIONS = 51
    KAFKA_STORAGE_ERROR = 56


@dataclass(frozen=True)
class Step:
    """Names a request by its content, so that batching and retries don't change the name."""

    round: int
    api: str
    detail: str = ""

    def __str__(self) -> str:
        return f"{self.round}.{self.api}.{self.detail}".rstrip(".")


@dataclass(frozen=True)
class Fault:
    step: Step
    action: Action
    code: Code = Code.NONE

    def __str__(self) -> str:
        return f"{self.step}/{self.action}" + (f"-{self.code.name}" if self.code else "")


@dataclass(frozen=True)
class Case:
    library: str
    script: str
    behaviour: Behaviour = Behaviour.RETRY
    fault: Fault | None = None

    @property
    def is_transactional(self) -> bool:
        return self.script == "transactional"

    @property
    def needs_takeover(self) -> bool:
        """Whether the case needs a new leader. That leader would send no batch back to kafkajs."""
        is_overtaken = self.fault is not None and self.fault.action == Action.OVERTAKE
        return is_overtaken and self.library != "kafkajs"

    def __str__(self) -> str:
        return f"{self.library}/{self.script}/{self.behaviour}/{self.fault or 'no-fault'}"


def with_faults(clean: Case, steps: list[Step]) -> Iterator[Case]:
    """Yields the cases for the steps that a run without faults has shown."""
    for step in steps:
        if step.round == len(SCRIPTS[clean.script]):
            continue
        # librdkafka repeats FindCoordinator on a timer, so another run may lack this step.
        if clean.library == "librdkafka" and step.detail == "transaction" and step.round > 1:
            continue
        behaviours = [Behaviour.RETRY]
        # During the other requests, the application is blocked in a call.
        if clean.is_transactional and step.api in ("Produce", "AddPartitionsToTxn"):
            behaviours.append(Behaviour.ABORT)
        if clean.library in ("kafkajs", "sarama") and step.api == "Produce":
            behaviours.append(Behaviour.SERIAL)
        for fault in faults(step, clean.is_transactional):
            yield from (replace(clean, behaviour=it, fault=fault) for it in behaviours)


def faults(step: Step, is_transactional: bool) -> Iterator[Fault]:
    for action in (Action.LOSE_REQUEST, Action.LOSE_RESPONSE, *DELAYS):
        if is_transactional or action != Action.DELAY_TO_END_TXN:
            yield Fault(step, action)
    before, after = retriable_errors(step.api, is_transactional)
    yield from (Fault(step, Action.ERROR_BEFORE, code) for code in before)
    yield from (Fault(step, Action.ERROR_AFTER, code) for code in after)
    if step.api == "Produce":
        yield Fault(step, Action.OVERTAKE, Code.NOT_LEADER_OR_FOLLOWER)


def retriable_errors(api: str, is_transactional: bool) -> tuple[list[Code], list[Code]]:
    """Returns the errors that Tidelog can give before it has done the work, and after."""
    if api == "Produce":
        either = [Code.NOT_LEADER_OR_FOLLOWER, Code.REQUEST_TIMED_OUT, Code.KAFKA_STORAGE_ERROR]
        before = [*either, Code.NOT_ENOUGH_REPLICAS, Code.UNKNOWN_TOPIC_OR_PARTITION]
        return before, [*either, Code.NOT_ENOUGH_REPLICAS_AFTER_APPEND]
    if api == "FindCoordinator":
        return [Code.COORDINATOR_NOT_AVAILABLE], []
    before = [Code.COORDINATOR_LOAD_IN_PROGRESS]
    if not is_transactional:
        return before, []
    if api != "TxnOffsetCommit":
        before.append(Code.CONCURRENT_TRANSACTIONS)
    either = [Code.COORDINATOR_NOT_AVAILABLE, Code.NOT_COORDINATOR]
    return before + either, either
