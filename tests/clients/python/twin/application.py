"""Takes the steps of a scenario. Each public method but `play` is one kind of step."""

import asyncio
import time

from .administrator import DENY, GROUP, POLL_SECONDS, READ, TOPIC, WRITE, acl
from .consuming import Consumers
from .ledger import Promise, contradictions, may_lose_records
from .outage import Outage
from .producing import Producer
from .run import Client, Run, Stalled
from .scenario import DISTURBANCES
from .topics import Topics

DENIALS = {"write": (TOPIC, WRITE), "read": (TOPIC, READ), "group": (GROUP, READ)}
# A denial or a guest stays for longer than any interval of heartbeats or fetches.
EPISODE_SECONDS = 7
# How long an acknowledged record may take to become readable.
VISIBLE_SECONDS = 10
LARGE_RECORD_BYTES = 1_100_000


class Application:
    def __init__(self, run: Run, outage: Outage | None) -> None:
        self._run, self._administrator, self._outage = run, run.administrator, outage
        self._topics = Topics(run)
        self._producer, self._consumers = Producer(run), Consumers(run, self._topics)
        self._admin: Client | None = None
        self._elections = 0

    async def play(self) -> None:
        run = self._run
        try:
            await run.operate(self._topics.create(run.name, run.scenario.partitions))
            for step in (*run.scenario.steps, "finish"):
                await self._take(step)
                if run.outcome.stalled_step is not None:
                    break
        finally:
            run.abandon_clients()
            if self._outage:
                self._outage.arrive(run.name)
        for topic in {it.topic for it in self._topics.partitions}:
            await run.operate(self._administrator.retire_topic(topic))

    async def start(self) -> None:
        await self._producer.open()
        await self._consumers.open("0")
        await self._open_admin()

    async def finish(self) -> None:
        """Uses each client once more, checks the records, and closes the clients."""
        if self._outage:
            await self._run.operate(self._outage.wait_for_restart())
        await self._producer.send(self._run.scenario.partitions, 100)
        await self.read()
        if self._admin:
            await self._admin.expect(f"describe {self._run.name} {self._run.name}")
        await self._check_records()
        await self._producer.close()
        await self._consumers.close_if_alone()

    async def idle(self, seconds: str) -> None:
        await asyncio.sleep(int(seconds))

    async def send(self, count: str, size: str) -> None:
        await self._producer.send(int(count), int(size))

    async def send_flawed(self, flaw: str, others: str) -> None:
        """Sends a record that the broker must refuse, between others that may fail with it."""
        await self.settle()
        await self._producer.send(int(others), 100)
        await self._producer.send(1, LARGE_RECORD_BYTES if flaw == "large" else 100, flaw)
        await self._producer.send(int(others), 100)
        self._producer.excuse_pending()
        await self.settle()

    async def send_offsets(self) -> None:
        await self._producer.send_offsets()

    async def flush(self) -> None:
        await self._producer.flush()

    async def settle(self) -> None:
        await self._producer.settle()

    async def abort(self) -> None:
        await self._producer.abort()

    async def purge(self) -> None:
        await self._producer.purge()

    async def close_producer(self) -> None:
        await self._producer.close()

    async def abandon_producer(self) -> None:
        self._producer.abandon()

    async def read(self) -> None:
        await self.settle()
        await self._run.operate(self._topics.write_and_read_to_end())
        await self._consumers.read()

    async def join(self, member: str) -> None:
        await self._consumers.join(member)

    async def leave(self, member: str) -> None:
        await self._consumers.leave(member)

    async def pause(self) -> None:
        await self._consumers.pause()

    async def seek(self, target: str) -> None:
        await self.read()
        await self._consumers.seek(target)

    async def commit_offsets(self) -> None:
        await self.read()
        await self._consumers.commit()

    async def administer(self) -> None:
        name = self._run.name
        if admin := await self._open_admin():
            await admin.expect(f"describe {name} {name}")
            if await admin.expect(f"create {name}-{self._run.step}"):
                await admin.expect(f"delete {name}-{self._run.step}")

    async def backlog(self, total_mb: str, batch_kb: str) -> None:
        """Another application writes, and the consumers must catch up."""
        total_bytes, batch_bytes = int(total_mb) * 1_000_000, int(batch_kb) * 1000
        await self._run.operate(self._topics.write_backlog(total_bytes, batch_bytes))

    async def add_partition(self) -> None:
        # kafka-go never notices a partition that is added while it joins.
        if self._consumers.is_running:
            await self.read()
        await self._run.operate(self._topics.add_partition())

    async def add_topic(self) -> None:
        if not self._topics.count(self._topics.extra):
            await self._run.operate(self._topics.create(self._topics.extra, 1))

    async def recreate(self) -> None:
        await self._prepare_deletion()
        unreported = sum(not it.is_reported for it in self._producer.sent.values())
        await self._run.operate(self._topics.recreate(unreported))

    async def trim(self, percent: str) -> None:
        await self._prepare_deletion()
        await self._run.operate(self._topics.trim(int(percent)))

    async def deny(self, right: str) -> None:
        """Withdraws a right for some seconds, in which the application needs it."""
        await self.read()
        resource, operation = DENIALS[right]
        entry = acl("User:app", resource, self._run.name, operation, DENY)
        await self._run.operate(self._administrator.set_acl(entry, True))
        if right == "write":
            await self._producer.send(self._run.scenario.partitions, 100)
            self._producer.excuse_pending()
            await self.settle()
        else:
            await asyncio.sleep(EPISODE_SECONDS)
        await self._run.operate(self._administrator.set_acl(entry, False))
        if right == "write":
            await self._send_until_accepted()

    async def admit_guest(self) -> None:
        """A member that may not read the extra topic joins the group for some seconds."""
        await self._consumers.join("0")
        await self._consumers.join("guest")
        await asyncio.sleep(EPISODE_SECONDS)
        await self._consumers.leave("guest")

    async def quota(self, key: str, rate: str) -> None:
        client_ids = [f"{self._run.name}.{it}" for it in ("producer", "0", "1")]
        await self._run.operate(self._administrator.set_quota(client_ids, key, float(rate)))

    async def renew(self, certificate: str) -> None:
        await self._run.operate(self._administrator.renew_certificate(certificate == "misnamed"))

    async def elect(self) -> None:
        self._elections += 1
        name, count = self._run.name, self._topics.count(self._run.name)
        await self._run.operate(
            self._administrator.elect_next_leaders(name, count, self._elections)
        )

    async def restart(self, _node: str) -> None:
        """Waits for the other runs, and goes on as soon as the node begins to stop."""
        assert self._outage
        self._outage.arrive(self._run.name)
        await self._outage.wait_for_begin()
        self._run.clock_start = time.monotonic()

    lose_zone = restart

    async def _take(self, step: str) -> None:
        action, *arguments = step.split()
        self._run.begin_step(step)
        try:
            await getattr(self, action)(*arguments)
        except Stalled as stall:
            self._run.timeline.note(f"  stalled, waiting for {stall}")
            self._run.outcome.stalled_step = self._run.step
        await self._run.end_step()

    async def _open_admin(self) -> Client | None:
        self._admin = self._admin or await self._run.open("admin", "admin", "-", lambda _: None)
        return self._admin

    async def _send_until_accepted(self) -> None:
        """After a refusal, librdkafka itself refuses a topic's records until it has new metadata."""
        deadline = time.monotonic() + VISIBLE_SECONDS
        while time.monotonic() < deadline:
            await self._producer.send(1, 100)
            self._producer.excuse_pending()
            await self.settle()
            if not self._producer.has_last_record_failed:
                return
            await asyncio.sleep(POLL_SECONDS)
        self._run.observe("records fail", "although the right is back")

    async def _prepare_deletion(self) -> None:
        await self._read_promised_records()
        self._producer.excuse_pending()

    async def _read_promised_records(self) -> None:
        missing = {it.name for it in self._producer.sent.values() if it.must_be_stored}
        missing.difference_update(it.name for it in self._topics.history)
        deadline = time.monotonic() + VISIBLE_SECONDS
        while missing:
            is_last_attempt = time.monotonic() > deadline
            await self._run.operate(self._topics.read_available())
            missing.difference_update(it.name for it in self._topics.history)
            if is_last_attempt:
                return  # the ledger reports them
            if missing:
                await asyncio.sleep(POLL_SECONDS)

    async def _check_records(self) -> None:
        scenario, sent = self._run.scenario, self._producer.sent
        is_disturbed = scenario.has(*DISTURBANCES)
        if not may_lose_records(scenario, self._administrator.cluster.is_kafka):
            await self._read_promised_records()
            # Without responses, kafka-go spreads a partition's batches over several connections.
            is_plain = scenario.delivery.startswith("acks")
            may_reorder = (is_disturbed and is_plain) or scenario.delivery == "acks-0"
            found = set(contradictions(sent, self._topics.history, may_reorder))
            self._run.outcome.symptoms |= found
            for symptom in sorted(found):
                self._run.timeline.note(f"  {symptom}")
        aborted = {name for name, it in sent.items() if it.promise == Promise.ABORTED}
        for record in self._consumers.seen if "read-committed" in scenario.needs else ():
            if record.name in aborted:
                self._run.observe("aborted record consumed", str(record))
