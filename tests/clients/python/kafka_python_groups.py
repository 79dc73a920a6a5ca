"""Python services that share their work through kafka-python."""

import subprocess
import sys
import threading
import time
import traceback

from kafka import (
    ConsumerRebalanceListener,
    KafkaAdminClient,
    KafkaConsumer,
    KafkaProducer,
    TopicPartition,
)
from kafka.admin import OffsetSpec
from kafka.coordinator.assignors.cooperative_sticky import CooperativeStickyAssignor
from kafka.coordinator.assignors.range import RangePartitionAssignor

from group import EACH, PARTITIONS, Group, ends_with_its_parent
from records import PATIENCE_SECONDS, equal


class Member(ConsumerRebalanceListener):
    """A thread that commits whatever it has consumed, before it polls again."""

    def __init__(self, group, name, seeks=None, **settings):
        self.group, self.name = group, name
        self.seeks = seeks or {}  # where to go on instead of what is committed
        self.consumer = KafkaConsumer(
            bootstrap_servers=sys.argv[1],
            group_id=group.name,
            auto_offset_reset="earliest",
            enable_auto_commit=False,
            heartbeat_interval_ms=100,
            fetch_max_wait_ms=50,
            **settings,
        )
        self.consumer.subscribe([group.name], listener=self)
        self.leaving = False
        self.thread = threading.Thread(target=self.consumes, daemon=True)
        self.thread.start()

    def on_partitions_revoked(self, revoked):
        self.group.revoked(self.name, [partition.partition for partition in revoked])

    def on_partitions_assigned(self, assigned):
        self.group.assigned(self.name, [partition.partition for partition in assigned])
        for partition in assigned:
            if partition.partition in self.seeks:
                self.consumer.seek(partition, self.seeks[partition.partition])

    def consumes(self):
        try:
            while not self.leaving:
                # Joining starts over when it takes longer than this.
                polled = self.consumer.poll(timeout_ms=500)
                for records in polled.values():
                    for record in records:
                        self.group.consumed(self.name, record.partition, record.offset)
                if polled:
                    self.consumer.commit()
            self.consumer.close()
        except Exception:  # noqa: BLE001
            self.group.failure = f"{self.name}: {traceback.format_exc()}"

    def leaves(self):
        self.leaving = True
        self.thread.join()


class Program:
    def __init__(self, bootstrap):
        self.bootstrap = bootstrap
        self.admin = KafkaAdminClient(bootstrap_servers=bootstrap)

    def run(self):
        self.members_come_and_go("eager", RangePartitionAssignor)
        self.members_come_and_go("cooperative", CooperativeStickyAssignor)
        self.static_members_come_back()
        self.the_killed_is_replaced()
        self.offsets_are_moved_and_forgotten()
        self.a_pattern_finds_what_comes_later()
        self.admin.close()

    def creates(self, name, partitions=PARTITIONS):
        self.admin.create_topics({name: {"num_partitions": partitions}})
        return Group(name)

    def produces(self, group):
        producer = KafkaProducer(bootstrap_servers=self.bootstrap)
        for number in range(EACH * PARTITIONS):
            producer.send(group.name, b"work", partition=number % PARTITIONS)
        producer.close()  # when everything is acknowledged
        group.written = [written + EACH for written in group.written]

    def members_come_and_go(self, kind, assignor):
        """Every record is consumed once, whoever joins and leaves meanwhile."""
        group = self.creates(f"kafka-python-{kind}")
        settings = {"partition_assignment_strategy": [assignor]}
        self.produces(group)
        first = Member(group, "first", **settings)
        settles(group, "first")
        second, third = (Member(group, name, **settings) for name in ["second", "third"])
        self.produces(group)
        settles(group, "first", "second", "third")
        self.produces(group)
        second.leaves()
        settles(group, "first", "third")
        first.leaves()
        settles(group, "third")  # closing in a rebalance would revoke its partitions twice
        third.leaves()
        self.produces(group)
        fourth = Member(group, "fourth", **settings)  # goes on from what the others committed
        settles(group, "fourth")
        fourth.leaves()

    def static_members_come_back(self):
        """Nobody else notices, whether or not the one that goes leads the group."""
        group = self.creates("kafka-python-static")
        names = ["first", "second"]
        members = [Member(group, name, group_instance_id=name) for name in names]
        settles(group, *names)
        for number, name in enumerate(names):
            owners, given = list(group.owners), list(group.given)
            members[number].leaves()
            members[number] = Member(group, name, group_instance_id=name)
            settles(group, *names)
            equal(f"owners after {name} came back", owners, group.owners)
            more = [times + (owner == name) for times, owner in zip(given, owners)]
            equal(f"times given after {name} came back", more, group.given)
        for member in members:
            member.leaves()

    def the_killed_is_replaced(self):
        group = self.creates("kafka-python-killed")
        survivor = Member(group, "survivor")
        settles(group, "survivor")
        command = [sys.executable, __file__, self.bootstrap, group.name]
        other = subprocess.Popen(command, stdin=subprocess.PIPE)
        until(group, lambda: group.owners.count("survivor") == PARTITIONS // 2)
        other.kill()
        other.wait()
        self.produces(group)
        settles(group, "survivor")
        survivor.leaves()

    def offsets_are_moved_and_forgotten(self):
        group = self.creates("kafka-python-moved")
        partitions = [TopicPartition(group.name, partition) for partition in range(PARTITIONS)]
        self.produces(group)
        self.admin.reset_group_offsets(group.name, {partitions[0]: 5})
        group.next[:2] = [5, 7]
        member = Member(group, "member", seeks={1: 7})
        settles(group, "member")
        equal("described", ("Stable", 1), self.described(group))
        equal("deleted", "NonEmptyGroupError", self.deletes(group))
        member.leaves()
        equal("described", ("Empty", 0), self.described(group))
        equal("committed", {EACH}, {found.offset for found in self.committed(group).values()})

        earliest = dict.fromkeys(partitions, OffsetSpec.EARLIEST)
        self.admin.reset_group_offsets(group.name, earliest)
        group.next = [0] * PARTITIONS
        again = Member(group, "again")
        settles(group, "again")
        again.leaves()
        equal("deleted", "OK", self.deletes(group))
        equal("committed", {}, self.committed(group))

    def described(self, group):
        described = self.admin.describe_groups([group.name])[group.name]
        return described["group_state"], len(described["members"])

    def deletes(self, group):
        return self.admin.delete_groups([group.name])[group.name]

    def committed(self, group):
        return self.admin.list_group_offsets(group.name)[group.name]

    def a_pattern_finds_what_comes_later(self):
        consumer = KafkaConsumer(
            bootstrap_servers=self.bootstrap,
            group_id="kafka-python-patterns",
            auto_offset_reset="earliest",
            heartbeat_interval_ms=100,
            metadata_max_age_ms=200,
        )
        consumer.subscribe(pattern="^kafka-python-pattern-.*")
        producer = KafkaProducer(bootstrap_servers=self.bootstrap)
        expected = set()
        for topic in ["kafka-python-pattern-a", "kafka-python-pattern-b"]:
            self.creates(topic, partitions=1)
            expected.add(TopicPartition(topic, 0))
            producer.send(topic, b"work").get(PATIENCE_SECONDS)
            # One long poll: if a poll times out during the join that a new topic causes,
            # kafka-python never applies the new assignment.
            polled = consumer.poll(timeout_ms=PATIENCE_SECONDS * 1000)
            equal("polled", [TopicPartition(topic, 0)], list(polled))
            equal("assigned", expected, consumer.assignment())
            consumer.commit()
        producer.close()
        consumer.close()


def settles(group, *names):
    """Waits until exactly these share all partitions and have consumed everything."""
    until(group, lambda: group.settled(*names))


def until(group, holds):
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not holds():
        assert time.monotonic() < deadline, f"{group}"
        time.sleep(0.01)  # before looking again


if len(sys.argv) > 2:  # a member that is there to be killed
    ends_with_its_parent()
    Member(Group(sys.argv[2]), "killed", session_timeout_ms=1_000).thread.join()
Program(sys.argv[1]).run()
print("all good")
