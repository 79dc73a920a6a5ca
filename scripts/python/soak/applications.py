"""The applications of a soak of operations: their clients, which report to the ledger."""

import itertools
import random
import threading
import time
from collections.abc import Callable, Iterator

from harness.clients import NONE, Client, ClientError, Program, committed_offsets, scan
from harness.ledger import GroupLedger, Record, ShareGroupLedger, TopicLedger, Write
from harness.run import Run
from soak.operated_cluster import OperatedCluster

STEP_SECONDS = 0.5
RECORDS_PER_STEP = 4
ABORTED_SHARE = 0.25
WRITES_PER_KEY = 5
FILLER_BYTES = 100
FIRST_PARTITIONS = 2


class Application:
    """One topic with its producer and its groups, and what the operator has set for it."""

    def __init__(self, name: str, cluster: OperatedCluster, run: Run) -> None:
        self.name, self.cluster, self.run = name, cluster, run
        self.ledger = TopicLedger(name)
        # Guards the ledgers of the topic and its groups.
        self.lock = threading.Lock()
        # The producer, the group's member, and perhaps the share group's.
        self.workers: list[Worker] = []
        self.partitions = FIRST_PARTITIONS
        self.is_tiered = self.is_compacted = False
        self.retention_seconds: float | None = None

    @property
    def topic(self) -> str:
        return self.ledger.name

    @property
    def readers(self) -> list["Reader"]:
        return [worker for worker in self.workers if isinstance(worker, Reader)]

    def start(self) -> None:
        for worker in self.workers:
            worker.start()

    def stop(self) -> None:
        """Ends the consumers. The producer finishes its step, and stays connected."""
        for worker in self.workers:
            worker.is_stopping.set()
        for worker in self.workers:
            worker.stop()

    def close(self) -> None:
        self.stop()
        for worker in self.workers:
            worker.close()

    def allow_redelivery(self) -> None:
        for worker in self.workers:
            if isinstance(worker.group, ShareGroupLedger):
                worker.group.allow_redelivery()

    def allow_truncation(self, partition: int, end: int, aborts: bool) -> int:
        with self.lock:
            lost = self.ledger.allow_truncation(partition, end, aborts)
            for worker in self.workers:
                worker.group.on_truncation(partition, end)
        self.run.say(f"  {self.topic}-{partition} gives up {lost} records: it ends at {end}"
                     + (", in a transaction" if aborts else ""))
        self.run.count("records_given_up", lost)
        return lost

    def allow_expiry(self) -> None:
        if self.retention_seconds is not None:
            self.ledger.allow_expiry(time.time() - self.retention_seconds)

    def acknowledged(self) -> list[Write]:
        with self.lock:
            return self.ledger.acknowledged()

    def check(self) -> None:
        self.check_records(self.cluster, self.acknowledged())
        for worker in self.workers:
            worker.check_offsets(worker.cluster, worker.committed())

    def check_records(self, cluster: OperatedCluster, required: list[Write]) -> set[Write]:
        ends = dict.fromkeys(range(self.partitions), 0)
        for write in required:
            ends[write.partition] = max(ends[write.partition], write.offset + 1)
        records = scan(cluster.bootstrap, self.topic, ends)
        with self.lock:
            self.allow_expiry()
            found = self.ledger.check_scan(required, records)
        self.run.count("records_read_again", len(records))
        return found


class Worker:
    """A thread that repeats one step with a client, and replaces the client after an error."""

    def __init__(self, application: Application, program: Program, group: GroupLedger) -> None:
        self.application, self.program, self.group = application, program, group
        self.cluster, self.run, self.lock = application.cluster, application.run, application.lock
        self.client: Client | None = None
        self.is_stopping = threading.Event()
        self.thread: threading.Thread | None = None
        # The steps that have written or committed records.
        self.steps = 0
        self.last_error = "none"

    def __str__(self) -> str:
        return f"{self.group.name} ({self.program.library})"

    def start(self) -> None:
        self.is_stopping.clear()
        self.thread, = self.run.spawn([self.work])

    def stop(self) -> None:
        self.is_stopping.set()
        self.run.expect(f"{self} stops", lambda: not (self.thread and self.thread.is_alive()))

    def close(self) -> None:
        client, self.client = self.client, None
        if client:
            client.close()

    def work(self) -> None:
        """Stops only after a step without an error, so that no transaction stays open."""
        while True:
            try:
                if not self.client:
                    self.client = Client(self.program)
                    self.open(self.client)
                self.step(self.client)
                if self.is_stopping.wait(STEP_SECONDS):
                    return
            except ClientError as error:
                self.last_error = str(error)
                self.run.say(f"  {self} restarts after an error of {error}"[:300])
                self.run.count("client_errors")
                self.close()
                time.sleep(STEP_SECONDS)

    def open(self, client: Client) -> None:
        raise NotImplementedError

    def step(self, client: Client) -> None:
        raise NotImplementedError

    def watch(self) -> Callable[[], str | None]:
        """Returns a function that says what this worker has yet to do, to show progress."""
        steps = self.steps + 2  # the current step may have begun long ago
        return lambda: None if self.steps >= steps else (
            f"{self} finishes no step, last error: {self.last_error}")

    def committed(self) -> dict[int, int]:
        with self.lock:
            return dict(self.group.committed)

    def check_offsets(self, cluster: OperatedCluster, committed_before: dict[int, int]) -> None:
        if isinstance(self.group, ShareGroupLedger):
            return  # its offsets show only in what it gets
        fetched = committed_offsets(cluster.bootstrap, self.group.name, self.application.topic,
                                    self.application.partitions)
        with self.lock:
            self.application.allow_expiry()
            self.group.check_offsets(committed_before, fetched)
        self.run.count("offsets_checked", len(fetched))


class Writer(Worker):
    """An idempotent producer. It overwrites and deletes keys, in case the topic is compacted."""

    is_transactional = False

    def __init__(self, application: Application, program: Program, seed: int) -> None:
        super().__init__(application, program,
                         GroupLedger(f"{application.name}-writer", application.ledger))
        self.random = random.Random(seed)
        self.writes = self.generate_writes()

    def open(self, client: Client) -> None:
        transactional_id = self.group.name if self.is_transactional else NONE
        client.call("producer", self.cluster.bootstrap, transactional_id)

    def step(self, client: Client) -> None:
        self.run.count("records_acknowledged", len(self.send(client)))
        self.steps += 1

    def send(self, client: Client) -> list[Write]:
        writes = list(itertools.islice(self.writes, RECORDS_PER_STEP))
        with self.lock:
            self.application.ledger.on_send(writes, self.is_transactional)
        offsets = client.send(self.application.topic, writes)
        with self.lock:
            self.application.ledger.on_offsets(writes, offsets)
        return writes

    def generate_writes(self) -> Iterator[Write]:
        """Each key is in use for a while, and gets one tombstone, which may be its last record."""
        for number in itertools.count():
            newest, turn = divmod(number, WRITES_PER_KEY)
            key = newest + 1 if turn == 0 else newest + self.random.randrange(4)
            value = None if turn == 0 else f"{number}.{self.random.randbytes(FILLER_BYTES).hex()}"
            yield Write(key % self.application.partitions, f"k{key}", value, time.time())


class TransactionalWriter(Writer):
    """Each transaction also commits, for a group, the offset after its last record."""

    is_transactional = True

    def step(self, client: Client) -> None:
        client.call("begin")
        writes, ledger = self.send(client), self.application.ledger
        last = Record(writes[-1].partition, writes[-1].offset, writes[-1].key, writes[-1].value)
        client.call("offset", self.group.name, ledger.name, last.partition, last.offset + 1)
        if self.random.random() < ABORTED_SHARE:
            client.call("end", "abort")
            self.run.count("transactions_aborted")
            return
        with self.lock:
            ledger.on_commit_sent(writes)
            self.group.on_commit_sent([last])
        client.call("end", "commit")
        with self.lock:
            ledger.on_committed(writes)
            self.group.on_committed([last])
        self.run.count("transactions_committed")
        self.run.count("records_acknowledged", len(writes))
        self.steps += 1


class Reader(Worker):
    """The only member of a group or a share group. It commits after each poll."""

    # Further settings of its next client. Only librdkafka's program takes them.
    settings: tuple[str, ...] = ()

    def open(self, client: Client) -> None:
        kind = "share-consumer" if isinstance(self.group, ShareGroupLedger) else "consumer"
        client.call(kind, self.cluster.bootstrap, self.group.name, self.application.topic,
                    *self.settings)

    def work(self) -> None:
        super().work()
        self.close()

    def step(self, client: Client) -> None:
        if not (records := client.poll()):
            return
        with self.lock:
            for record in records:
                self.group.on_read(record)
            self.group.on_commit_sent(records)
        client.call("commit")
        with self.lock:
            self.group.on_committed(records)
        self.run.count("records_consumed", len(records))
        self.steps += 1

    def watch(self) -> Callable[[], str | None]:
        required, steps = self.application.acknowledged(), super().watch()

        def remaining() -> str | None:
            nonlocal required
            with self.lock:
                self.application.allow_expiry()
                required = self.group.unread(required)
            if not required:
                return steps()
            where = self.application.ledger.where(required[0].partition, required[0].offset)
            return f"{self} doesn't get {where}, last error: {self.last_error}"

        return remaining
