"""The rows of the Kafka API. Each times raw round trips, with the same bytes for both brokers."""

from collections.abc import Callable
from functools import partial
from itertools import count, cycle
from typing import Any

from compare.brokers import Broker
from compare.features.rows import Trial, beside_kafka
from compare.features.shapes import RECORDS_IN_SMALL_PARTITION
from compare.features.site import (
    COMMITTED,
    EARLIEST,
    FULL_BATCH_RECORDS,
    LATEST,
    MAX_TIMESTAMP,
    TIMEOUT_MS,
    TOPIC_RESOURCE,
    TRANSACTION_MS,
    Site,
    Topics,
    acls_for,
    committing,
    credentials_for,
    each_partition,
    eventually,
    fetching,
    joining,
    offsets_at,
    producing,
    quotas_for,
)
from compare.features.wire import Message, concurrent_round_trips, expect, values_at
from compare.rounds import P99_SAMPLES_MIN
from compare.runs import bench
from compare.tables import Report, figures

# Matches every operation or permission in a filter of ACLs.
ANY = 1
# A 99th percentile needs a longer warm-up than a median.
PRODUCE_WARMUP_FACTOR = 20


def repeated(site: Site, api: str, fields: Message, path: str, wanted: object,
             summary: Callable[[list[Any]], object] = len) -> Trial:
    """Sends the same request in each trial. `wanted` is the summary of the values at `path`."""
    request, checked = site.client.encode(api, **fields), bytearray()

    def trial() -> float:
        nonlocal checked
        seconds, response = site.client.round_trip(request)
        if response != checked:
            values = values_at(site.client.decode(api, response), path)
            expect(f"{api}, {path}", summary(values), wanted)
            checked = response
        return seconds

    eventually(trial)
    return trial


def listing(site: Site, api: str, fields: Message, path: str, names: list[str]) -> Trial:
    """The response must have these names, and may have those of other rows."""
    return repeated(site, api, fields, path, len(names), lambda found: len({*found} & {*names}))


def changing(site: Site, api: str, fields: Callable[[int], Message], path: str,
             wanted: int) -> Trial:
    """Alternates between two requests, so that each of them changes something."""
    trials = cycle([repeated(site, api, fields(number), path, wanted) for number in range(2)])
    return lambda: next(trials)()


def one_by_one(site: Site, api: str, requests: list[Message]) -> float:
    """The sum of the round trips."""
    encoded = [site.client.encode(api, **fields) for fields in requests]
    results = [site.client.round_trip(request) for request in encoded]
    for _, response in results:
        site.client.decode(api, response)
    return sum(seconds for seconds, _ in results)


def put_load(site: Site, topic: str, *flags: object) -> Report:
    """Runs `tidelog bench`, and returns its figures."""
    found = figures(bench(site.arguments, Broker(site.addresses.kafka_api), topic, [*flags]))
    expect("errors of the load", found["errors"], [])
    return found


def metadata(site: Site) -> Trial:
    fields = {"Topics": [{"Name": topic} for topic in site.topics], "AllowAutoTopicCreation": False}
    return repeated(site, "Metadata", fields, "Topics.Partitions", 3 * site.size)


def metadata_of_all(site: Site) -> Trial:
    return listing(site, "Metadata", {"Topics": None}, "Topics.Name", [*site.topics])


def describe_topic_partitions(site: Site) -> Trial:
    """Kafka returns at most 2,000 partitions, so this asks for the wide topic."""
    return repeated(site, "DescribeTopicPartitions", {"Topics": [{"Name": site.wide_topic}]},
                    "Topics.Partitions", min(site.size, 2000))


def list_offsets(timestamp: int, offset: Callable[[int], int], site: Site) -> Trial:
    """`offset` gives a partition's right offset from the number of its records."""
    wanted = sum(partitions * offset(site.shapes.records_in(topic))
                 for topic, partitions in site.topics.items())
    return repeated(site, "ListOffsets", offsets_at(site.topics, timestamp),
                    "Topics.Partitions.Offset", wanted, sum)


end_offsets = partial(list_offsets, LATEST, lambda records: records)
start_offsets = partial(list_offsets, EARLIEST, lambda _: 0)


def offsets_by_time(site: Site) -> Trial:
    topics = [each for topic, partitions in site.topics.items() for each in each_partition(
        {topic: partitions}, Timestamp=site.shapes.first_timestamp + COMMITTED * partitions)]
    return repeated(site, "ListOffsets", {"ReplicaId": -1, "Topics": topics},
                    "Topics.Partitions.Offset", [COMMITTED] * 3 * site.size, list)


def greatest_timestamp_of_last_batches(site: Site, topics: Topics) -> Trial:
    last_batches = [end - FULL_BATCH_RECORDS for end in site.end_offsets(topics)]
    return repeated(site, "ListOffsets", offsets_at(topics, MAX_TIMESTAMP),
                    "Topics.Partitions.Offset", last_batches, list)


def after_write(site: Site, topics: Topics, search: Trial) -> Trial:
    """Tidelog searches only the records that are new since the last request. So each trial first
    writes an old record to every partition: the result stays the same, but needs a search."""
    write = produce(site, topics)

    def trial() -> float:
        write()
        return search()

    return trial


def first_greatest_timestamp(site: Site) -> Trial:
    partitions, records = 3 * site.size // 10, RECORDS_IN_SMALL_PARTITION
    topic = site.new_topic("searched", partitions)
    topics = {topic: partitions}
    site.produce(topic, [site.shapes.batch(records, step_ms=1)] * partitions)
    search = repeated(site, "ListOffsets", offsets_at(topics, MAX_TIMESTAMP),
                      "Topics.Partitions.Offset", [records - 1] * partitions, list)
    return after_write(site, topics, search)


def first_greatest_timestamp_of_long_topic(site: Site) -> Trial:
    topics = site.new_long_topics()
    return after_write(site, topics, greatest_timestamp_of_last_batches(site, topics))


def greatest_timestamp_of_small_batches(site: Site) -> Trial:
    topic = site.new_topic("trickled")
    put_load(site, topic, "--batch-records", 50, "--concurrency", 8, "--rate", 20 * site.size,
             "--warmup", 0, "--duration", 1)
    newest = site.client.call("ListOffsets", **offsets_at({topic: 1}, MAX_TIMESTAMP))
    timestamp, = values_at(newest, "Topics.Partitions.Timestamp")
    later = site.client.call("ListOffsets", **offsets_at({topic: 1}, timestamp + 1))
    expect("a later record", values_at(later, "Topics.Partitions.Offset"), [-1])
    return repeated(site, "ListOffsets", offsets_at({topic: 1}, MAX_TIMESTAMP),
                    "Topics.Partitions.Timestamp", [timestamp], list)


def time_in_long_topic(site: Site) -> Trial:
    ends = site.end_offsets(site.long_topics)
    middle = ends[0] // FULL_BATCH_RECORDS // 2 * FULL_BATCH_RECORDS
    fields = offsets_at(site.long_topics, site.shapes.first_timestamp + middle)
    return repeated(site, "ListOffsets", fields, "Topics.Partitions.Offset",
                    [middle] * len(ends), list)


def leader_epochs(site: Site) -> Trial:
    topics = each_partition(site.topics, "Topic", "Partition", LeaderEpoch=0)
    return repeated(site, "OffsetForLeaderEpoch", {"ReplicaId": -1, "Topics": topics},
                    "Topics.Partitions", 3 * site.size)


def fetch_small_topics(site: Site) -> Trial:
    topics = {topic: site.topics[topic] for topic in site.shapes.small_topics}
    return repeated(site, "Fetch", fetching(topics, COMMITTED), "Responses.Partitions.Records",
                    2 * site.size, lambda batches: sum(map(bool, batches)))


def produce(site: Site, topics: Topics) -> Trial:
    (topic, partitions), = topics.items()
    return repeated(site, "Produce", producing(topic, [site.shapes.batch(1)] * partitions),
                    "Responses.PartitionResponses", partitions)


def write_beside_connections(site: Site) -> Trial:
    """The 99th percentile, while five connections for each unit each write a record a second."""
    topic, connections = site.new_topic("quiet", site.size // 10), 5 * site.size
    load = partial(put_load, site, topic, "--batch-records", 1, "--inflight", 1, "--idempotent")
    if site.is_kafka and site.arguments.warmup:
        load("--concurrency", 32, "--warmup", 0,
             "--duration", PRODUCE_WARMUP_FACTOR * site.arguments.warmup)
    # Each connection's first request falls into the warm-up.
    flags = ["--concurrency", connections, "--rate", connections, "--warmup", 1.2,
             "--duration", max(1.5, 2 * P99_SAMPLES_MIN / connections)]
    return lambda: float(load(*flags)["p99"]) / 1000


def delete_records(site: Site) -> Trial:
    topics = site.scratch_topics
    write = produce(site, topics)

    def trial() -> float:
        write()
        seconds, response = site.client.timed_call(
            "DeleteRecords", Topics=each_partition(topics, Offset=LATEST), TimeoutMs=TIMEOUT_MS)
        expect("start offsets", sorted(values_at(response, "Topics.Partitions.LowWatermark")),
               sorted(site.end_offsets(topics)))
        return seconds

    return trial


def topic_life(step: str, site: Site) -> Trial:
    """Creates a topic for every ten units of the size and deletes them, and times one step."""
    def trial() -> float:
        names = [site.new_name("brief") for _ in range(site.size // 10)]
        seconds = {"create": site.create_topics(dict.fromkeys(names, 1))}
        if step == "grow":
            seconds["grow"], _ = site.client.timed_call(
                "CreatePartitions", TimeoutMs=TIMEOUT_MS,
                Topics=[{"Name": name, "Count": 2, "Assignments": None} for name in names])
            site.await_partitions(dict.fromkeys(names, 2))
        seconds["delete"] = site.delete_topics(names)
        return seconds[step]

    return trial


def describe_configs(site: Site) -> Trial:
    resources = [{"ResourceType": TOPIC_RESOURCE, "ResourceName": topic, "ConfigurationKeys": None}
                 for topic in site.topics]
    return repeated(site, "DescribeConfigs", {"Resources": resources}, "Results.Configs.Name",
                    len(resources), lambda names: names.count("retention.ms"))


def alter_configs(site: Site) -> Trial:
    def fields(number: int) -> Message:
        configs = [{"Name": "retention.ms", "Value": str(10**9 + number)}]
        return {"Resources": [{"ResourceType": TOPIC_RESOURCE, "ResourceName": topic,
                               "Configs": configs} for topic in site.shapes.small_topics]}

    return changing(site, "IncrementalAlterConfigs", fields, "Responses", len(site.topics) - 1)


def describe_log_dirs(site: Site) -> Trial:
    topics = [{"Topic": topic, "Partitions": range(each)} for topic, each in site.topics.items()]
    return repeated(site, "DescribeLogDirs", {"Topics": topics},
                    "Results.Topics.Partitions.PartitionSize", 3 * site.size,
                    lambda sizes: sum(map(bool, sizes)))


def indexes_by_topic(site: Site) -> list[Message]:
    return [{"Name": topic, "PartitionIndexes": range(each)} for topic, each in site.topics.items()]


def describe_producers(site: Site) -> Trial:
    return repeated(site, "DescribeProducers", {"Topics": indexes_by_topic(site)},
                    "Topics.Partitions.ActiveProducers", 3 * site.size)


def find_coordinators(site: Site, groups: list[str]) -> Trial:
    return repeated(site, "FindCoordinator", {"CoordinatorKeys": groups}, "Coordinators",
                    len(groups))


def list_groups(site: Site) -> Trial:
    return listing(site, "ListGroups", {}, "Groups.GroupId", [*site.groups])


def describe_groups(site: Site) -> Trial:
    return repeated(site, "DescribeGroups", {"Groups": [*site.groups]}, "Groups.Members", site.size)


def describe_modern_groups(kind: str, share: int, site: Site) -> Trial:
    groups = site.modern_groups(kind, site.size // share)
    return repeated(site, f"{kind}GroupDescribe", {"GroupIds": groups}, "Groups.Members",
                    len(groups))


def offsets_of_wide_group(site: Site) -> Trial:
    fields = {"Groups": [{"GroupId": site.wide_group, "Topics": indexes_by_topic(site)}]}
    return repeated(site, "OffsetFetch", fields, "Groups.Topics.Partitions.CommittedOffset",
                    [COMMITTED] * 3 * site.size, list)


def offsets_of_groups(site: Site) -> Trial:
    fields = {"Groups": [{"GroupId": group, "Topics": None} for group in site.groups]}
    partitions = sum(site.topics[topic] for topic in site.groups.values())
    return repeated(site, "OffsetFetch", fields, "Groups.Topics.Partitions.CommittedOffset",
                    [COMMITTED] * partitions, list)


def commit_offsets(site: Site) -> Trial:
    site.await_coordinator()
    fields = partial(committing, site.new_name("committer"), site.topics)
    return changing(site, "OffsetCommit", fields, "Topics.Partitions", 3 * site.size)


def delete_offsets(site: Site) -> Trial:
    site.await_coordinator()
    group, topics = site.new_name("forgetful"), site.topics
    commit = repeated(site, "OffsetCommit", committing(group, topics, COMMITTED),
                      "Topics.Partitions", 3 * site.size)
    delete = repeated(site, "OffsetDelete", {"GroupId": group, "Topics": each_partition(topics)},
                      "Topics.Partitions", 3 * site.size)

    def trial() -> float:
        commit()
        return delete()

    return trial


def delete_groups(site: Site) -> Trial:
    site.await_coordinator()

    def trial() -> float:
        groups = [site.new_name("brief") for _ in range(site.size // 10)]
        one_by_one(site, "OffsetCommit",
                   [committing(group, {site.wide_topic: 1}, COMMITTED) for group in groups])
        seconds, response = site.client.timed_call("DeleteGroups", GroupsNames=groups)
        expect("deleted groups", len(response["Results"]), len(groups))
        return seconds

    return trial


def heartbeats(site: Site) -> Trial:
    site.await_coordinator()
    member = site.join_classic_group(site.new_name("beating"), site.wide_topic)
    return partial(one_by_one, site, "Heartbeat", [member] * (site.size // 10))


def join_one_group(kind: str, share: int, width: int, site: Site) -> Trial:
    """Members join a new group for the wide topic, `width` at a time. Afterwards they leave."""
    site.await_coordinator()
    api, members = f"{kind}GroupHeartbeat", site.shapes.names("member", site.size // share)

    def trial() -> float:
        group = site.new_name("joined")
        joins = [site.client.encode(api, **joining(kind, group, member, site.wide_topic))
                 for member in members]
        seconds, responses = concurrent_round_trips(site.addresses.kafka_api, joins, width)
        for response in responses:
            site.client.decode(api, response)
        described = site.client.call(f"{kind}GroupDescribe", GroupIds=[group])
        expect("members", len(values_at(described, "Groups.Members")), len(members))
        one_by_one(site, api, [{"GroupId": group, "MemberId": member, "MemberEpoch": -1}
                               for member in members])
        return seconds

    return trial


def init_producer_ids(site: Site) -> Trial:
    ids = [site.new_name("txn") + "-idle" for _ in range(site.size // 10)]
    for each in ids:
        site.init_transactions(each)
    return partial(one_by_one, site, "InitProducerId", [
        {"TransactionalId": each, "TransactionTimeoutMs": TRANSACTION_MS} for each in ids])


def list_transactions(site: Site) -> Trial:
    return listing(site, "ListTransactions", {}, "TransactionStates.TransactionalId",
                   site.transactions)


def describe_transactions(site: Site) -> Trial:
    return repeated(site, "DescribeTransactions", {"TransactionalIds": site.transactions},
                    "TransactionStates.Topics.Partitions", site.size)


def acl_filter(topic: str | None, user: str) -> Message:
    return {"ResourceTypeFilter": TOPIC_RESOURCE, "ResourceNameFilter": topic, "HostFilter": None,
            "PrincipalFilter": f"User:{user}", "Operation": ANY, "PermissionType": ANY}


def describe_acls(site: Site) -> Trial:
    return listing(site, "DescribeAcls", acl_filter(None, site.shapes.name("reader")),
                   "Resources.ResourceName", site.acls)


def acl_life(step: str, site: Site) -> Trial:
    """Adds an ACL for each name that has one, deletes each by a filter, and times one step."""
    users = (site.shapes.name(f"{step}-{number}") for number in count())

    def trial() -> float:
        user, seconds = next(users), {}
        seconds["create"], _ = site.client.timed_call("CreateAcls",
                                                      Creations=acls_for(site.acls, user))
        names = site.acls if step == "delete" else [None]
        seconds["delete"], response = site.client.timed_call(
            "DeleteAcls", Filters=[acl_filter(name, user) for name in names])
        expect("deleted ACLs", len(values_at(response, "FilterResults.MatchingAcls")), site.size)
        return seconds[step]

    return trial


def describe_quotas(site: Site) -> Trial:
    return listing(site, "DescribeClientQuotas", {}, "Entries.Entity.EntityName", site.quotas)


def alter_quotas(site: Site) -> Trial:
    return changing(site, "AlterClientQuotas",
                    lambda number: {"Entries": quotas_for(site.quotas, 2e6 + number)},
                    "Entries", site.size)


def describe_users(site: Site) -> Trial:
    return listing(site, "DescribeUserScramCredentials", {"Users": None}, "Results.User",
                   site.users)


def alter_users(site: Site) -> Trial:
    return changing(site, "AlterUserScramCredentials",
                    lambda number: {"Upsertions": credentials_for(site.users, 5000 + number)},
                    "Results", site.size)


ROWS = [
    beside_kafka("Metadata, named topics", metadata),
    beside_kafka("Metadata, all topics", metadata_of_all),
    beside_kafka("DescribeTopicPartitions", describe_topic_partitions),
    beside_kafka("ListOffsets, end", end_offsets),
    beside_kafka("ListOffsets, start", start_offsets),
    beside_kafka("ListOffsets, by time", offsets_by_time, limit=1),
    beside_kafka("ListOffsets, greatest timestamp",
                 partial(list_offsets, MAX_TIMESTAMP, lambda records: records - 1), limit=1),
    beside_kafka("ListOffsets, greatest timestamp of long partitions",
                 lambda site: greatest_timestamp_of_last_batches(site, site.long_topics), limit=1),
    beside_kafka("ListOffsets, greatest timestamp after a write", first_greatest_timestamp,
                 limit=1),
    beside_kafka("ListOffsets, greatest timestamp of long partitions after a write",
                 first_greatest_timestamp_of_long_topic, limit=1),
    beside_kafka("ListOffsets, greatest timestamp of small batches",
                 greatest_timestamp_of_small_batches, limit=1),
    beside_kafka("ListOffsets, by time in long partitions", time_in_long_topic),
    beside_kafka("OffsetForLeaderEpoch", leader_epochs),
    beside_kafka("Fetch, small partitions", fetch_small_topics),
    beside_kafka("DescribeConfigs", describe_configs),
    beside_kafka("DescribeLogDirs", describe_log_dirs),
    beside_kafka("DescribeProducers", describe_producers),
    beside_kafka("FindCoordinator", lambda site: find_coordinators(site, [*site.groups])),
    beside_kafka("ListGroups", list_groups),
    beside_kafka("DescribeGroups", describe_groups, limit=1),
    beside_kafka("ConsumerGroupDescribe", partial(describe_modern_groups, "Consumer", 1)),
    beside_kafka("ShareGroupDescribe", partial(describe_modern_groups, "Share", 10)),
    beside_kafka("OffsetFetch, one group", offsets_of_wide_group, limit=1),
    beside_kafka("OffsetFetch, many groups", offsets_of_groups),
    beside_kafka("Heartbeat", heartbeats),
    beside_kafka("ListTransactions", list_transactions),
    beside_kafka("DescribeTransactions", describe_transactions),
    beside_kafka("DescribeAcls", describe_acls),
    beside_kafka("DescribeClientQuotas", describe_quotas),
    beside_kafka("DescribeUserScramCredentials", describe_users),
    beside_kafka("Produce, p99 beside many connections", write_beside_connections, limit=3),
    beside_kafka("Produce, a record for each partition",
                 lambda site: produce(site, site.scratch_topics), is_bound_by_sync=True),
    beside_kafka("OffsetCommit", commit_offsets, limit=1.2),
    beside_kafka("OffsetDelete", delete_offsets),
    beside_kafka("DeleteGroups", delete_groups, is_bound_by_sync=True),
    beside_kafka("ConsumerGroupHeartbeat, joins", partial(join_one_group, "Consumer", 1, 50),
                 limit=1.2),
    beside_kafka("ConsumerGroupHeartbeat, joins in turn", partial(join_one_group, "Consumer", 1, 1),
                 is_bound_by_sync=True),
    beside_kafka("ShareGroupHeartbeat, joins", partial(join_one_group, "Share", 10, 1),
                 is_bound_by_sync=True),
    beside_kafka("InitProducerId", init_producer_ids, is_bound_by_sync=True),
    beside_kafka("DeleteRecords", delete_records),
    beside_kafka("IncrementalAlterConfigs", alter_configs),
    beside_kafka("CreateAcls", partial(acl_life, "create")),
    beside_kafka("DeleteAcls", partial(acl_life, "delete")),
    beside_kafka("AlterClientQuotas", alter_quotas),
    beside_kafka("AlterUserScramCredentials", alter_users),
    beside_kafka("CreateTopics", partial(topic_life, "create")),
    beside_kafka("CreatePartitions", partial(topic_life, "grow")),
    beside_kafka("DeleteTopics", partial(topic_life, "delete")),
]
