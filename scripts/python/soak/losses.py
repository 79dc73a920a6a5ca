"""The actions of a soak that give records up, which Tidelog must announce and report."""

import re
import time
from contextlib import closing, suppress
from functools import partial
from typing import Any

from harness.checks import Failed
from harness.clients import NONE, Client, ClientError, committed_offsets
from harness.ledger import ShareGroupLedger, Write, check_invalidated
from soak.actions import Operator, move_clients, topics_flag
from soak.applications import Application
from soak.deployment import in_parallel
from soak.operated_cluster import OperatedCluster

MIRROR_QUOTA = "mirror.max.bytes.per.second"
LATE_WRITES = "mirror_source_written"


def elect_uncleanly(operator: Operator) -> None:
    """Loses the only complete replica of a partition, and elects a stale one."""
    application = operator.unmirrored_application()
    cluster, topic, writer = application.cluster, application.topic, application.workers[0]
    partition = operator.draw.randrange(application.partitions)
    complete, stale, third = operator.draw.sample(cluster.brokers, 3)
    operator.run.say(f"  partition {partition}: node {stale.number} replaces {complete.number}")
    move = ["topic", "move", topic, f"--partition={partition}", "--yes"]
    cluster.command(*move, f"--to={complete.number},{stale.number}")
    wait_for_writes(application)
    writer.stop()
    application.check()  # waits for the commit markers: no preview names what a lost one aborts
    operator.deployment.wait_until_healthy()
    stale.kill()
    writer.start()
    wait_for_writes(application)
    application.close()
    complete.kill()
    cluster.start(stale)

    end = preview_election(application, partition)
    cluster.command("cluster", "recover", topic, "--yes")
    application.allow_truncation(partition, end, aborts=False)
    cluster.expect_problem("records_lost")
    application.check_records(cluster, application.acknowledged())
    lower_offsets(application, partition, end)
    cluster.command("loss", "acknowledge", "--all", "--yes")
    application.start()
    wait_for_writes(application)  # or the old leader would bring the lost records back

    cluster.start(complete)
    complete.wait_until_ready()
    with operator.disturbed(cluster):
        cluster.command(*move, f"--to={complete.number},{stale.number},{third.number}")
    operator.run.expect(f"all replicas of {topic}-{partition} are in sync",
                        lambda: len(cluster.partitions(topic)[partition]["in_sync"]) == 3)
    cluster.command("wal", "truncated", f"--data-dir={complete.directory}", "--delete", "--yes")


def force_promotion(operator: Operator) -> None:
    """Loses the source of a mirror that lags. It returns once, which must reveal the loss."""
    deployment, schemas = operator.deployment, operator.deployment.schemas
    source, target = deployment.cluster, operator.target()
    kept = len(schemas.schemas)
    moving = [each for each in deployment.applications if each.cluster is source]
    copied = {worker: worker.committed() for each in moving for worker in each.workers
              if worker.cluster is source}
    wait_for_round(source, target)
    target.command("config", "set", f"{MIRROR_QUOTA}=1", "--yes")
    in_parallel(wait_for_writes, moving)
    in_parallel(Application.close, moving)
    schemas.write_each(schemas.cluster())
    source.kill()
    target.command("config", "unset", MIRROR_QUOTA, "--yes")

    source_has_more = False
    for application in moving:
        for each in preview_promotion(application, target):
            lost = application.allow_truncation(each["partition"], each["end_offset"],
                                                aborts=each["open_transactions"] > 0)
            source_has_more |= lost > 0 and not application.retention_seconds
    for worker, offsets in copied.items():
        worker.group.allow_rewind(offsets)
    with operator.disturbed(target):
        target.command("mirror", "promote", source.name, "--force", "--yes")
    with schemas.lock:
        move_clients(moving, target)
        if deployment.schemas_host in moving:
            schemas.allow_loss(kept)
    if source_has_more:
        source.start_all()
        target.expect_problem(LATE_WRITES)
    operator.end_mirror()
    if source_has_more:
        acknowledge_late_writes(operator, target)


def split_cluster(operator: Operator) -> None:
    """Moves half of the applications into a new cluster. A second mirror copies the others."""
    deployment = operator.deployment
    while deployment.target:
        operator.promote_topics()
    moving = operator.draw.sample(deployment.applications, len(deployment.applications) // 2)
    source, target = deployment.cluster, operator.form_target()
    operator.run.say(f"  {', '.join(each.topic for each in moving)}")
    create, verify = ["mirror", "create", source.name, "--yes"], ["mirror", "verify", source.name]
    target.command(*create, topics_flag(moving), unless="exist")
    target.command(*verify)
    in_parallel(Application.close, moving)
    with deployment.schemas.lock:
        with operator.disturbed(operator.draw.choice([source, target])):
            target.command("mirror", "promote", source.name, "--yes")
        move_clients(moving, target)
    target.command(*verify)

    operator.run.expect("a forgotten producer writes", lambda: write_once(moving[0], source))
    if target.attempt(*verify)[0] == 0:
        raise Failed(f"`mirror verify` lets the operator delete {moving[0].topic} on "
                     f"{source.name}, with an acknowledged record that {target.name} lacks")
    target.expect_problem(LATE_WRITES)
    target.command("mirror", "delete", source.name, "--yes", unless="no mirror")
    acknowledge_late_writes(operator, target)
    for each in moving:
        source.command("group", "delete", each.readers[0].group.name, "--yes", unless="no group")
        source.command("topic", "delete", each.topic, "--yes", unless="no topic")
    staying = [each for each in deployment.applications if each not in moving]
    target.command(*create, topics_flag(staying), unless="exist")


def preview_election(application: Application, partition: int) -> int:
    """Returns the first offset that `cluster recover` calls lost."""
    def announced() -> re.Match[str] | None:
        preview = application.cluster.query("cluster", "recover", application.topic, "--dry-run")
        offline = preview["partitions"]
        if [each["partition"] for each in offline] != [partition]:
            return None
        return re.search(r"offset (\d+).* lost", offline[0]["consequence"])

    return int(application.run.wait_for("`cluster recover` names the loss", announced)[1])


def preview_promotion(application: Application, target: OperatedCluster) -> list[dict[str, Any]]:
    """Returns the previewed partitions, once the last copied records are replicated."""
    def announced() -> list[dict[str, Any]] | None:
        ends = [each["end"] for each in target.partitions(application.topic)]
        preview = target.query("mirror", "promote", application.cluster.name, "--force",
                               "--dry-run")
        partitions = [each for topic in preview["topics"] if topic["name"] == application.topic
                      for each in topic["partitions"]]
        return partitions if [each["end_offset"] for each in partitions] == ends else None

    return application.run.wait_for(f"the preview has the ends of {application.topic}", announced)


def lower_offsets(application: Application, partition: int, end: int) -> None:
    """Resets the groups that the cluster names. A share group goes back by itself."""
    cluster, topic = application.cluster, application.topic
    groups = [worker.group.name for worker in application.workers
              if not isinstance(worker.group, ShareGroupLedger)]
    offsets = {group: committed_offsets(cluster.bootstrap, group, topic, application.partitions)
               .get(partition, 0) for group in groups}
    beyond = {group: [end, offset] for group, offset in offsets.items() if offset > end}

    def ranges() -> dict[str, list[int]]:
        return {each["subject"]: each["offsets"][0] for each in cluster.losses("offset_expired")}

    # An entry may begin with the group's previous commit, and grow at the coordinator's next check.
    application.run.eventually(lambda: ranges() == beyond, 1)
    reported = ranges()
    check_invalidated(offsets, end, reported)
    application.run.count("offsets_invalidated", len(beyond))
    for group in reported:
        cluster.command("group", "reset", group, f"--topic={topic}", f"--partition={partition}",
                        f"--to={end}", "--yes")
    application.run.expect("the resets end their entries",
                           lambda: not cluster.losses("offset_expired"), backoff_seconds=1)


def acknowledge_late_writes(operator: Operator, cluster: OperatedCluster) -> None:
    """The report must outlast its mirror, and a restart."""
    cluster.expect_problem(LATE_WRITES)
    operator.restart(cluster, operator.draw.choice(cluster.controllers or cluster.brokers))
    cluster.expect_problem(LATE_WRITES)
    cluster.command("loss", "acknowledge", "--all", "--yes")


def wait_for_writes(application: Application) -> None:
    """Waits twice for a new record in each partition: a fetch in flight may get the first."""
    def has_written(since: float) -> bool:
        written = {each.partition for each in application.acknowledged() if each.sent_at > since}
        return len(written) == application.partitions

    for _ in range(2):
        application.run.expect(f"each partition of {application.topic} gets a record",
                               partial(has_written, time.time()))


def wait_for_round(source: OperatedCluster, target: OperatedCluster) -> None:
    """Waits until `describe` says that the groups' current offsets have arrived."""
    began = time.monotonic()

    def is_newer() -> bool:
        waited_ms = (time.monotonic() - began) * 1000
        age_ms = target.query("mirror", "describe", source.name)["mirrors"][0]["round_age_ms"]
        return age_ms is not None and age_ms < waited_ms

    target.run.expect("a round of the mirror completes", is_newer, backoff_seconds=1)


def write_once(application: Application, cluster: OperatedCluster) -> bool:
    with suppress(ClientError), closing(Client(application.workers[0].program)) as client:
        client.call("producer", cluster.bootstrap, NONE)
        client.send(application.topic, [Write(0, "late", "late", time.time())])
        return True
    return False
