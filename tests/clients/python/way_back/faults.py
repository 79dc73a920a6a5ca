"""Copies under load through 50 random faults of the copier, its connections and both clusters."""

import random
import signal
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor

from .cluster import Cluster
from .journey import Journey
from .load import STATE, TOPICS, WORK
from .proxy import Action, Api
from .testbed import Process, Testbed
from .waiting import TIMEOUT_SECONDS, note, wait_until

# The kinds of faults and their numbers. A copier's session lasts 10 s.
COUNTS = {
    ("copier", "kill"): 6,
    ("copier", "short pause"): 6,
    ("copier", "long pause"): 4,
    ("response", "lose"): 9,
    ("response", "delay"): 9,
    ("tidelog", "kill"): 4,
    ("tidelog", "terminate"): 2,
    ("tidelog", "elect"): 3,
    ("kafka", "kill"): 2,
    ("kafka", "terminate"): 1,
    ("kafka", "elect"): 4,
}


def run(testbed: Testbed) -> None:
    journey, faults = Journey(testbed), Faults(testbed)
    journey.move()
    testbed.tidelog.run(f"tidelog topic alter {STATE} -c delete.retention.ms=1000 --yes")
    assert_outage_is_reported(testbed)
    faults.inject_all()
    journey.go_back()


def assert_outage_is_reported(testbed: Testbed) -> None:
    testbed.wait_until_copied(TOPICS)
    testbed.proxy.set_reachable(False)
    wait_until(
        "status says that the copier can't reach Kafka",
        lambda: any(it["kind"] == "way_back_broken" for it in testbed.findings()),
    )
    assert "Kafka" in testbed.problems()[0]["cause"]
    testbed.proxy.set_reachable(True)
    wait_until("status has no finding", lambda: not testbed.findings())


class Faults:
    """The faults of each cluster run in a thread, and so overlap with the others."""

    def __init__(self, testbed: Testbed) -> None:
        self._testbed = testbed
        self._random = random.Random(testbed.seed)
        self._copiers = [testbed.start_copier(), testbed.start_copier()]
        self._clusters = {"kafka": testbed.kafka, "tidelog": testbed.tidelog}

    def inject_all(self) -> None:
        plan = list(Counter(COUNTS).elements())
        self._random.shuffle(plan)
        threads = {name: ThreadPoolExecutor(1) for name in self._clusters}
        elections: list[Future[None]] = []
        for number, (target, action) in enumerate(plan, 1):
            self._wait_for_progress()
            note(f"fault {number}: {target}, {action}")
            if target == "copier":
                self._hit_copier(action)
            elif target == "response":
                self._hit_response(action)
            else:
                choice = self._random.randrange(1 << 30)
                elections.append(threads[target].submit(self._hit_leader, target, action, choice))
        for election in elections:
            election.result(TIMEOUT_SECONDS)
        self._wait_for_progress()
        note(f"{len(plan)} faults: {COUNTS}")

    def _wait_for_progress(self) -> None:
        """A fault must hit a copier that writes."""
        kafka = self._testbed.kafka
        before = sum(kafka.ends(TOPICS).values())

        def has_progressed() -> bool:
            self._restart_failed_starts()
            return sum(kafka.ends(TOPICS).values()) > before

        wait_until("the copy continues", has_progressed)

    def _restart_failed_starts(self) -> None:
        """A copier exits if a cluster fails during its preview. Its service then restarts it."""
        for index, copier in enumerate(self._copiers):
            if copier.has_ended():
                assert not any(line.startswith(("copying", "waiting")) for _, line in copier.lines)
                self._copiers[index] = self._testbed.start_copier()

    def _hit_copier(self, action: str) -> None:
        copier = max(self._copiers, key=began_to_copy)
        if action == "kill":
            copier.kill()
            self._copiers.remove(copier)
            self._copiers.append(self._testbed.start_copier())
            return
        copier.send(signal.SIGSTOP)
        time.sleep(self._random.uniform(*((0.5, 5) if action == "short pause" else (11, 16))))
        copier.send(signal.SIGCONT)

    def _hit_response(self, action: str) -> None:
        api, proxy = self._random.choice(list(Api)), self._testbed.proxy
        if action == "lose":
            fault = proxy.arm(Action.LOSE_RESPONSE, api, WORK)
        else:
            fault = proxy.arm(Action.DELAY_RESPONSE, api, WORK, self._random.choice([1, 3, 12, 20]))
        wait_until(f"the copier sends {api.name}", fault.has_hit.is_set)
        note(f"the proxy has hit {api.name}, for {fault.seconds} s")

    def _hit_leader(self, name: str, action: str, choice: int) -> None:
        cluster = self._clusters[name]
        partitions = sorted(cluster.metadata(TOPICS).items())
        (topic, number), partition = partitions[choice % len(partitions)]
        leader = partition.leader
        if action == "elect":
            line = f"tidelog topic move {topic} -p {number} --leader {leader % 3 + 1} --yes"
            cluster.run(line)
            return
        self._testbed.request(f"{action}-{name} {leader}")
        # Kafka's first broker is also its only controller, so no election happens without it.
        if (name, leader) != ("kafka", 1):
            wait_until(
                f"{topic}-{number} has another leader",
                lambda: cluster.metadata([topic])[topic, number].leader not in (leader, -1),
            )
        self._testbed.request(f"start-{name} {leader}")
        wait_until(f"all replicas of {name} are in sync", lambda: is_in_sync(cluster))


def began_to_copy(copier: Process) -> float:
    """Returns the time since which the copier is the active one, or else 0."""
    began = 0.0
    for printed_at, line in copier.lines:
        if line.startswith("copying"):
            began = printed_at
        elif line.startswith("waiting"):
            began = 0
    return began


def is_in_sync(cluster: Cluster) -> bool:
    """Also checks that each leader responds, since the metadata may predate a kill."""
    cluster.ends(TOPICS)
    partitions = cluster.metadata(cluster.topics()).values()
    return all(len(partition.isrs) == 3 for partition in partitions)
