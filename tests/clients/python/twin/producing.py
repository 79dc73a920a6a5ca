"""The application's producer. It goes on after each error, as the libraries' manuals say."""

from functools import partial

from .ledger import Promise, Sent
from .library import LIBRARIES
from .run import ATTEMPTS, Client, Reply, Run


class Producer:
    def __init__(self, run: Run) -> None:
        self._run, self._library = run, LIBRARIES[run.scenario.library]
        self._is_transactional = run.scenario.delivery == "transactional"
        self._client: Client | None = None
        self._fatal_error: str | None = None
        self.sent: dict[str, Sent] = {}
        # The records of the open transaction, or those that the application hasn't waited for.
        self._pending: list[Sent] = []
        # An abandoned transaction stays open until the next producer has started.
        self._has_abandoned_transaction = False

    @property
    def has_last_record_failed(self) -> bool:
        return bool(self.sent and next(reversed(self.sent.values())).error)

    async def open(self) -> Client | None:
        if not self._client:
            delivery = self._run.scenario.delivery
            kind = "plain" if delivery.startswith("acks") else delivery
            self._client = await self._run.open("producer", "producer", kind, self._on_report)
        return self._client

    async def send(self, count: int, size: int, flaw: str = "") -> None:
        """Doesn't wait, so the next call meets records that are still on their way."""
        if not count or not (client := await self._begin()):
            return
        for _ in range(count):
            record = Sent(str(len(self.sent)), self._run.step, size, flaw)
            self.sent[record.name] = record
            self._pending.append(record)
            partition = int(record.name) % self._run.scenario.partitions
            command = f"send {self._run.name} {partition} {record.name} {size} {flaw}"
            client.post(command.rstrip(), partial(self._on_sent, record))

    async def send_offsets(self) -> None:
        await self.send(1, 100)
        if self._client:
            # The commit shows whether a failure has consequences.
            await self._client.call(f"offsets {self._run.name}.producer {self._run.name} 1")

    async def flush(self) -> None:
        if self._client and self._pending:
            await self._client.call("flush")

    async def settle(self) -> None:
        """Waits for the pending records, and commits their transaction."""
        if self._has_abandoned_transaction and not self._pending:
            await self.send(1, 100)
        if not self._is_transactional:
            await self._wait_for_reports()
            return self._take_reports()
        for _ in range(ATTEMPTS):
            again = [it for it in self._pending if not it.is_excused]
            if not self._pending or await self._commit() or not again:
                return
            for record in again:
                await self.send(1, record.size)
        if self._pending and not await self._commit():
            self._run.observe("transaction fails", f"{ATTEMPTS + 1} times")

    async def abort(self) -> None:
        if not (self._client and self._pending):
            return
        reply = await self._client.call("abort")
        if not reply.is_ok:
            return self._fail(reply.text)
        has_failed_record = any(it.error for it in self._pending)
        self._end_transaction(Promise.ABORTED)
        if has_failed_record and not self._library.closes_gaps_in_transactions:
            self.abandon()

    async def purge(self) -> None:
        if self._client:
            self.excuse_pending()
            await self._client.expect("purge")
            await self.settle()

    async def close(self) -> None:
        if self._client:
            await self._client.expect("close")
            if not self._is_transactional:
                self._take_reports()
            self.abandon()

    def abandon(self) -> None:
        if self._client:
            self._client.abandon()
        self._has_abandoned_transaction |= self._is_transactional and bool(self._pending)
        self._client, self._fatal_error, self._pending = None, None, []

    def excuse_pending(self) -> None:
        for record in self._pending:
            record.is_excused = True

    async def _begin(self) -> Client | None:
        for _ in range(ATTEMPTS):
            if not (client := await self.open()):
                continue
            if not self._is_transactional or self._pending:
                return client
            if (reply := await client.call("begin")).is_ok:
                return client
            self._fail(reply.text)
        return None

    async def _wait_for_reports(self) -> None:
        await self.flush()
        unreported = list(self._pending)

        def is_all_reported() -> bool:
            while unreported and unreported[-1].is_reported:
                unreported.pop()
            return not unreported or self._fatal_error is not None

        await self._run.wait("the producer's reports", is_all_reported)
        if failed := [it for it in self._pending if it.error]:
            self._run.timeline.note(f"  {len(failed)} records failed: {failed[0].error}")

    async def _commit(self) -> bool:
        assert self._client
        if not self._library.commit_checks_records:
            await self._wait_for_reports()
        if self._fatal_error or any(it.error for it in self._pending):
            await self.abort()
            return False
        reply = await self._client.call("commit")
        if reply.is_ok:
            self._end_transaction(Promise.STORED)
            self._has_abandoned_transaction = False
        elif reply.kind == "abortable":
            await self.abort()
        else:
            self._fail(reply.text)
        return reply.is_ok

    def _end_transaction(self, promise: Promise) -> None:
        for record in self._pending:
            record.promise = promise
        self._pending, self._fatal_error = [], None

    def _take_reports(self) -> None:
        for record in self._pending:
            if record.acknowledged_offset is not None:
                record.promise = Promise.STORED
            elif not record.is_excused:
                self._run.observe("records fail", record.error or "no report")
        self._pending = []
        if self._fatal_error:
            self._fail(self._fatal_error)

    def _fail(self, error: str) -> None:
        self._run.observe("fatal error of the producer", error)
        self.abandon()

    def _on_sent(self, record: Sent, reply: Reply) -> None:
        if not reply.is_ok:
            record.error = reply.text
        if reply.kind == "fatal":
            self._fatal_error = reply.text

    def _on_report(self, words: list[str]) -> None:
        kind, name, *rest = words
        if record := self.sent.get(name):  # sarama also reports its own control messages
            if kind == "acknowledged":
                record.acknowledged_offset = int(rest[0])
            else:
                record.error = " ".join(rest)[:300]
