"""The actions of a soak that flip a bit. Another copy is intact, so the ledger excuses nothing."""

import random
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from harness.checks import Failed
from harness.clients import topic_id
from soak.actions import LOCAL_RETENTION_MS, Operator, alter, offsets, take_point
from soak.applications import Application

SCRUB_INTERVAL = "log.scrub.interval.ms"
# A batch begins with its base offset and the length of the rest.
BATCH_START = struct.Struct(">qi")
# Its checksum is at this position, and covers all that follows.
CRC_POSITION = 17
UPLOAD_SECONDS_MAX = 20


def damage_follower(operator: Operator) -> None:
    """Damages an old segment that no client reads. The node must find and repair that."""
    def keeps_segments(application: Application) -> bool:
        return not application.is_tiered and not application.retention_seconds

    while not any(map(keeps_segments, operator.deployment.applications)):
        operator.stop_tiering()
    application, run = operator.application(keeps_segments), operator.run
    cluster, topic = application.cluster, application.topic
    partition = operator.draw.randrange(application.partitions)
    draw = random.Random(operator.draw.getrandbits(32))  # for choices among what it observes
    state = cluster.partitions(topic)[partition]
    node = draw.choice([each for each in cluster.brokers
                        if each.number in state["replicas"] and each.number != state["leader"]])
    directory = node.directory / "topics" / topic_id(cluster.bootstrap, topic) / str(partition)
    node.expected_errors.append(rf"(?=.*damaged).*\b{topic}\b")
    damaged = run.wait_for(f"{directory} has an old segment",
                           lambda: damage_batch(directory, state["start"], draw))
    run.say(f"  partition {partition} on node {node.number}, at offset "
            f"{BATCH_START.unpack_from(damaged)[0]}")
    configure = ["config", "set", f"--node={node.number}", "--yes"]
    cluster.command(*configure, f"{SCRUB_INTERVAL}=5000")
    with operator.disturbed(cluster):
        run.expect(f"node {node.number} repairs {directory}",
                   lambda: all(damaged not in content for _, content in segments(directory)),
                   backoff_seconds=1)
    cluster.command(*configure, f"{SCRUB_INTERVAL}=120000")  # so that it meets later actions
    operator.deployment.wait_until_healthy()
    operator.deployment.check_every_replica(application)


def damage_chunk(operator: Operator) -> None:
    """Damages a chunk whose records the disks have, and lets local retention delete those."""
    application = operator.application(
        lambda each: not each.is_compacted and not each.retention_seconds)
    cluster, topic, run = application.cluster, application.topic, operator.run
    partition = operator.draw.randrange(application.partitions)
    draw = random.Random(operator.draw.getrandbits(32))  # for choices among what it observes
    if not application.is_tiered:
        operator.tier(application)
    chunks = run.wait_for(f"{topic}-{partition} uploads a chunk",
                          lambda: upload_and_keep(operator, application, partition))
    end = offsets(application, "remote_end")[partition]
    run.say(f"  partition {partition}, below offset {end}")
    take_point(cluster)
    for chunk in chunks:
        with chunk.open("r+b") as file:
            flip_bit(file, range(chunk.stat().st_size), draw)

    def is_found() -> bool:
        code, output, errors = cluster.attempt("backup", "verify")
        if code == 0:
            raise Failed(f"`backup verify` misses a damaged chunk of {topic}-{partition}")
        return ".chunk" in output + errors

    run.expect("`backup verify` names the chunk", is_found, backoff_seconds=1)
    with operator.disturbed(cluster):
        alter(application, f"--config=local.retention.ms={LOCAL_RETENTION_MS}")
        run.expect(f"the local start of {topic}-{partition} reaches {end}",
                   lambda: offsets(application, "local_start")[partition] >= end, backoff_seconds=1)
    application.check()
    take_point(cluster)
    cluster.command("backup", "verify")


def upload_and_keep(operator: Operator, application: Application,
                    partition: int) -> list[Path] | None:
    """Ends local retention during an upload, because only that makes a leader upload so little.

    Returns the chunks' files, or None if a change of leader has cancelled the upload.
    """
    store, run = operator.deployment.store, operator.run
    folder = f"/logs/{topic_id(application.cluster.bootstrap, application.topic)}-{partition}/"
    alter(application, f"--config=local.retention.ms={LOCAL_RETENTION_MS}")
    with store.delaying_chunks(folder) as keys:
        run.expect(f"an upload to {folder} begins", lambda: bool(keys))
        alter(application, "--unset=local.retention.ms")
        before = offsets(application, "remote_end")[partition]
    if not run.eventually(lambda: offsets(application, "remote_end")[partition] > before,
                          backoff_seconds=0.5, seconds_max=UPLOAD_SECONDS_MAX):
        return None
    return [store.objects[key][0] for key in keys if key in store.objects]


def damage_batch(directory: Path, start: int, draw: random.Random) -> bytes | None:
    """Damages a batch from `start` on in a closed segment, if there is one, and returns it."""
    batches = []
    for path, content in list(segments(directory))[:-1]:
        position = 0
        while position + BATCH_START.size <= len(content):
            offset, length = BATCH_START.unpack_from(content, position)
            end = position + BATCH_START.size + length
            if offset >= start and position + CRC_POSITION < end <= len(content):
                batches.append((path, content, position, end))
            position = end
    if not batches:
        return None
    path, content, position, end = draw.choice(batches)
    with suppress(FileNotFoundError), path.open("r+b") as file:
        if file.read() == content:  # or compaction has replaced it
            flip_bit(file, range(position + CRC_POSITION, end), draw)
            file.seek(position)
            return file.read(end - position)
    return None


def segments(directory: Path) -> Iterator[tuple[Path, bytes]]:
    with suppress(FileNotFoundError):  # a repair may discard the whole log
        for path in sorted(directory.glob("*.log")):
            with suppress(FileNotFoundError):
                yield path, path.read_bytes()


def flip_bit(file: BinaryIO, positions: range, draw: random.Random) -> None:
    position = file.seek(draw.choice(positions))
    byte, = file.read(1)
    file.seek(position)
    file.write(bytes([byte ^ (1 << draw.randrange(8))]))
