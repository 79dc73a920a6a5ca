"""The application's consumers, which poll in the background."""

from .ledger import Stored
from .run import ATTEMPTS, Client, Run
from .topics import Topics

SEEKS = {"start": "offset 0", "time": "time 1", "beyond": "offset 1000000"}


class Consumers:
    def __init__(self, run: Run, topics: Topics) -> None:
        self._run, self._topics = run, topics
        self._members: dict[str, Client] = {}
        self._has_topics: set[str] = set()
        self._is_paused = False
        # A static member keeps its partitions while it is away, so it must return.
        self._absent: set[str] = set()
        self.seen: set[Stored] = set()
        self._unread: set[Stored] = set()

    async def open(self, name: str) -> Client | None:
        if name not in self._members:
            if not (
                client := await self._run.open("consumer", name, self._run.name, self._on_report)
            ):
                return None
            self._members[name] = client
        return self._members[name]

    async def join(self, name: str) -> None:
        if name in self._has_topics or not (client := await self.open(name)):
            return
        topics, subscription = self._topics, self._run.scenario.subscription
        arguments = {
            "subscribe": topics.main,
            "match": f"(extra-)?{topics.main}$",
            "assign": f"{topics.main} {topics.count(topics.main)}",
        }
        await client.expect(f"{subscription} {arguments[subscription]}")
        self._has_topics.add(name)
        self._absent.discard(name)

    async def leave(self, name: str) -> None:
        if client := self._members.pop(name, None):
            await client.expect("close")
            client.abandon()
        if name in self._has_topics and "static" in self._run.scenario.needs and name != "guest":
            self._absent.add(name)
        self._has_topics.discard(name)

    async def close_if_alone(self) -> None:
        """With two members, chance decides whether one must wait for the other's session."""
        if len(self._has_topics) == 1:
            await self.leave("0")

    @property
    def is_running(self) -> bool:
        return bool(self._has_topics)

    async def read(self) -> None:
        """Waits until the group has got every record that the administrator has read."""
        for name in sorted({"0", *self._absent}):
            await self.join(name)
        if self._is_paused:
            await self._tell_all("resume")
            self._is_paused = False
        self._unread = set(self._topics.records()) - self.seen
        try:
            await self._run.wait("the consumers", lambda: not self._unread)
        finally:
            if self._unread:
                self._run.timeline.note(f"  {len(self._unread)} unread, from {min(self._unread)}")

    async def pause(self) -> None:
        await self._tell_all("pause")
        self._is_paused = True

    async def seek(self, target: str) -> None:
        """Every target leads to the log start. A rebalance would undo the seek of two members."""
        if len(self._has_topics) == 1:
            seen, self.seen = self.seen, set()
            if not await self._members["0"].expect(f"seek {SEEKS[target]}"):
                self.seen |= seen
            await self.read()

    async def commit(self) -> None:
        """A rebalance may refuse or overwrite the commits of two members."""
        if len(self._has_topics) > 1:
            await self._members["0"].call("commit")
            return
        ends = {(it.topic, it.partition): it.offset + 1 for it in self._topics.records()}
        for _ in range(ATTEMPTS):
            if (reply := await self._members["0"].call("commit")).is_ok:
                break
        else:
            return self._run.observe("commit fails", reply.text)
        stored = await self._run.operate(self._run.administrator.committed_offsets(self._run.name))
        if any(stored.get(partition, -1) < end for partition, end in ends.items()):
            self._run.observe("commit is behind", f"{stored}, after reading to {ends}")

    async def _tell_all(self, command: str) -> None:
        for name in sorted(self._has_topics):
            await self._members[name].expect(command)

    def _on_report(self, words: list[str]) -> None:
        match words:
            case ["record", topic, partition, offset, name]:
                record = Stored(topic, int(partition), int(offset), name)
                self.seen.add(record)
                self._unread.discard(record)
            case ["problem", kind, *text]:
                self._run.observe(f"consumer error {kind}", " ".join(text)[:300])
