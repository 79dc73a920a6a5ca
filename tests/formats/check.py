"""Says what a broker holds, or whether it holds what a released version stored.

check.py HOST:PORT                      prints what is there, as JSON
check.py HOST:PORT expected.json        exits with 0 when nothing is lost or changed

It compares the cluster id, the topics' own settings, the committed offsets of every group, and of
every partition the log start, the log end and all records: offset, key, value, headers, timestamp.
A compacted topic may be compacted further, so only the last value of each key counts there.
Where the topic `jobs` exists, it also compares users, ACLs, quotas and a share group, which it reads
with the binary in $TIDELOG.
The commits are old: start the broker with offsets.retention.minutes=2147483647.
"""

import hashlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, ConfigSource, ResourceType

PATIENCE_SECONDS = 20
SHARE_GROUP = "workers"

Facts = dict[str, Any]


def main(address: str, expected: str | None = None) -> str | None:
    """Returns what is wrong, if anything is."""
    # Through JSON, so that both sides have its types.
    found = json.loads(json.dumps(facts(address)))
    if expected is None:
        print(json.dumps(found, indent=1, sort_keys=True))
        return None
    stored = json.loads(Path(expected).read_text(encoding="utf-8"))
    return "\n".join(differences(stored, found)) or None


def facts(address: str) -> Facts:
    admin = AdminClient({"bootstrap.servers": address})
    consumer = Consumer(
        {
            "bootstrap.servers": address,
            "group.id": "check",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "auto.offset.reset": "error",
            # Many partitions are short, and each ends in a fetch that finds nothing.
            "fetch.wait.max.ms": 10,
        }
    )
    metadata = admin.list_topics(timeout=PATIENCE_SECONDS)
    names = sorted(name for name in metadata.topics if not name.startswith("__"))
    topics = {}
    for name in names:
        own = own_settings(admin, name)
        is_compacted = "compact" in own.get("cleanup.policy", "")
        partitions = {
            str(partition): partition_facts(consumer, name, partition, is_compacted)
            for partition in sorted(metadata.topics[name].partitions)
        }
        topics[name] = {"settings": own, "partitions": partitions}
    consumer.close()
    found = {"cluster_id": metadata.cluster_id, "topics": topics, "groups": group_facts(admin)}
    return found | command_facts(address) if "jobs" in names else found


def command_facts(address: str) -> Facts:
    def rows(command: str) -> list[Facts]:
        arguments = [os.environ["TIDELOG"], *command.split(), "-o", "json", "-b", address]
        return json.loads(subprocess.check_output(arguments))

    def columns(table: list[Facts], names: str) -> list[str]:
        selected = ([row[name] for name in names.split()] for row in table)
        return sorted(json.dumps(values, sort_keys=True) for values in selected)

    partitions = rows(f"group describe {SHARE_GROUP}")[0]["partitions"]
    settings = [row for row in rows(f"group config {SHARE_GROUP}") if row["origin"] == "group"]
    return {
        "users": columns(rows("user list"), "name mechanisms"),
        "acls": columns(rows("acl list"), "principal permission operation resource pattern host"),
        "quotas": columns(rows("quota list"), "entity quotas"),
        "share": columns(partitions, "topic partition committed"),
        "share_settings": columns(settings, "key value"),
    }


def own_settings(admin: AdminClient, topic: str) -> dict[str, str]:
    resource = ConfigResource(ResourceType.TOPIC, topic)
    settings = admin.describe_configs([resource])[resource].result()
    set_here = ConfigSource.DYNAMIC_TOPIC_CONFIG.value
    return {key: entry.value for key, entry in settings.items() if entry.source == set_here}


def partition_facts(consumer: Consumer, topic: str, partition: int, is_compacted: bool) -> Facts:
    name = f"{topic}-{partition}"
    start, end = consumer.get_watermark_offsets(
        TopicPartition(topic, partition), timeout=PATIENCE_SECONDS
    )
    consumer.assign([TopicPartition(topic, partition, start)])
    records = []
    position = start
    while position < end:
        message = consumer.poll(PATIENCE_SECONDS)
        if message is None:
            raise SystemExit(f"{name}: nothing more from offset {position} on; the end is {end}")
        if message.error():
            if message.error().name() == "_PARTITION_EOF":
                break
            raise SystemExit(f"{name}: {message.error()}")
        records.append(
            [
                message.offset(),
                message.key(),
                message.value(),
                message.headers(),
                message.timestamp(),
            ]
        )
        position = message.offset() + 1
    consumer.unassign()
    if is_compacted:
        last = {record[1]: record for record in records}
        records = sorted(record for record in last.values() if record[2] is not None)
    digest = hashlib.sha256(repr(records).encode()).hexdigest()
    return {"start": start, "end": end, "records": len(records), "sha256": digest}


def group_facts(admin: AdminClient) -> dict[str, Facts]:
    groups = {}
    for group in sorted(listed.group_id for listed in admin.list_consumer_groups().result().valid):
        if group == SHARE_GROUP:
            continue
        request = [ConsumerGroupTopicPartitions(group)]
        answer = admin.list_consumer_group_offsets(request)[group].result()
        groups[group] = {
            f"{committed.topic}-{committed.partition}": [committed.offset, committed.metadata]
            for committed in answer.topic_partitions
        }
    return groups


def differences(stored: object, found: object, path: str = "") -> Iterator[str]:
    if isinstance(stored, dict) and isinstance(found, dict):
        for key in sorted(stored.keys() | found.keys()):
            yield from differences(stored.get(key), found.get(key), f"{path}/{key}")
    elif stored != found:
        yield f"{path}: stored {stored!r}, found {found!r}"


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
