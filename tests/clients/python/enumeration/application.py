"""Runs a script with one library's producer, and handles errors as an application would."""

import asyncio
from functools import partial
from string import ascii_lowercase

from .cases import ATTEMPTS, DELAYS, SCRIPTS, Behaviour, Round
from .check import Attempt, Outcome, Violation
from .drivers import PIPELINING, ClientError, Producer, producer_settings
from .proxy import Proxy

# The client's request timeout in cases with a delay. The others keep the default.
REQUEST_TIMEOUT_MS = 5000
# An application that aborts gives up on its records this long after the fault.
ABORT_DEADLINE_SECONDS = 0.3
ABORT_BACKOFF_MS = 1000
# A client may keep a batch until earlier ones are acknowledged, and nothing shows that it does.
BURST_SECONDS = 0.5
# After this time, the application reports that its producer hangs, and replaces it.
ROUND_SECONDS = 50


class Application:
    def __init__(self, proxy: Proxy, driver_port: int, topic: str) -> None:
        self.attempts: list[Attempt] = []
        self.reports: dict[str, int | None] = {}
        self.violations: list[Violation] = []
        self._proxy, self._driver_port, self._topic = proxy, driver_port, topic
        self._case, self._until = proxy.case, proxy.timeline.until
        self._producer: Producer | None = None
        self._aborts_early = self._case.behaviour == Behaviour.ABORT

    async def run(self) -> None:
        try:
            for plan in SCRIPTS[self._case.script]:
                if self._case.behaviour == Behaviour.IDLE:
                    expiry = self._proxy.broker.wait_until_producers_expire(self._topic)
                    await asyncio.wait_for(expiry, ROUND_SECONDS)
                await self._complete(plan)
        finally:
            self._close()

    async def _complete(self, plan: Round) -> None:
        """Tries a round with new records each time. The last attempt has a new producer."""
        outcome = Outcome.ABORTED if self._case.is_transactional else Outcome.NO_TRANSACTION
        for attempts_left in reversed(range(ATTEMPTS)):
            if not attempts_left:
                self._close()
            self.attempts.append(attempt := Attempt(len(self.attempts) + 1, outcome))
            succeeded = await self._try(plan, attempt)
            await self._proxy.end_round()
            if succeeded:
                return
        self.violations.append(("stuck", "a new producer fails too"))

    async def _try(self, plan: Round, attempt: Attempt) -> bool:
        try:
            async with asyncio.timeout(ROUND_SECONDS):
                producer = self._producer or await self._open()
                if self._case.is_transactional:
                    return await self._transact(producer, plan, attempt)
                return await self._send_all(producer, plan, attempt)
        except (ClientError, TimeoutError) as error:
            if isinstance(error, TimeoutError):
                self.violations.append(("hangs", f"in round {attempt.number}"))
            self._close()
            return False

    async def _transact(self, producer: Producer, plan: Round, attempt: Attempt) -> bool:
        await producer.call("begin")
        try:
            succeeded = await self._send_all(producer, plan, attempt)
            if succeeded and plan.sends_offsets:
                attempt.sent_offsets = True
                group, topic = self._proxy.client_id, self._proxy.broker.input_topic.name
                await producer.call(f"offsets {group} {topic} {attempt.number}")
            if succeeded and plan.commits:
                attempt.outcome = Outcome.UNKNOWN
                await producer.call("commit")
                attempt.outcome = Outcome.COMMITTED
                return True
        except ClientError as error:
            if error.is_fatal:
                raise
        await producer.call("abort")
        attempt.outcome = Outcome.ABORTED
        return not plan.commits

    async def _send_all(self, producer: Producer, plan: Round, attempt: Attempt) -> bool:
        """Returns whether all records were acknowledged."""
        bursts = plan.bursts
        if self._case.behaviour == Behaviour.SERIAL:
            bursts = tuple((partition,) for burst in bursts for partition in burst)
        for burst in bursts:
            with self._proxy.holding_batches():
                await self._send_burst(producer, burst, attempt)
            if not await self._flush(attempt):
                return False
        return True

    async def _send_burst(
        self, producer: Producer, burst: tuple[int, ...], attempt: Attempt
    ) -> None:
        """Sends each record when the previous one is in flight, so that each has its own batch."""
        # This round has to show several batches in flight, also on a busy machine.
        must_pipeline = not self._case.fault and attempt.number == len(SCRIPTS[self._case.script])
        seconds = ROUND_SECONDS / 10 if must_pipeline else BURST_SECONDS
        is_in_flight = True
        for index, partition in enumerate(burst):
            value = f"{attempt.number}{ascii_lowercase[len(attempt.records)]}"
            attempt.records[value] = partition
            await producer.call(f"send {self._topic} {partition} {value}")
            if index == 0:
                await self._wait_for_first_request(value)
            elif is_in_flight and self._case.library in PIPELINING:
                is_in_flight = await self._until(partial(self._may_send_after, value), seconds)

    async def _wait_for_first_request(self, value: str) -> None:
        # The record may be queued behind a retry from an aborted round.
        await self._until(lambda: self._may_send_after(value) or self._proxy.has_held_batch)

    def _may_send_after(self, value: str) -> bool:
        return self._proxy.has_seen(value) or value in self.reports or self._must_abort()

    async def _flush(self, attempt: Attempt) -> bool:
        def is_reported() -> bool:
            known = [self.reports[value] for value in attempt.records if value in self.reports]
            # In a failed transaction, some clients report the other records only at the abort.
            has_failed = self._case.is_transactional and None in known
            return has_failed or len(known) == len(attempt.records)

        await self._until(lambda: is_reported() or self._must_abort())
        if self._must_abort():
            self._aborts_early = False
            await self._until(is_reported, ABORT_DEADLINE_SECONDS)
            return False
        return all(self.reports.get(value) is not None for value in attempt.records)

    def _must_abort(self) -> bool:
        return self._aborts_early and self._proxy.has_fired

    async def _open(self) -> Producer:
        case, proxy = self._case, self._proxy
        stream = await asyncio.open_connection("127.0.0.1", self._driver_port)
        self._producer = Producer(stream, proxy.timeline, self.reports)
        backoff_ms = ABORT_BACKOFF_MS if case.behaviour == Behaviour.ABORT else 0
        timeout_ms = 0
        if case.fault and case.fault.action in DELAYS:
            # kafka-python spends several backoffs of its timeout on connecting.
            timeout_ms = REQUEST_TIMEOUT_MS + 3 * backoff_ms
        command = f"producer 127.0.0.1:{proxy.port} {proxy.client_id} {case.script}"
        settings = producer_settings(case.library, timeout_ms, backoff_ms)
        await self._producer.call(f"{command} {settings}".rstrip())
        return self._producer

    def _close(self) -> None:
        if self._producer:
            self._producer.close()
        self._producer = None
