"""The loads of a comparison: their titles, their topics and the load tool's flags."""

from typing import NamedTuple

from compare.brokers import PARTITIONS

Flags = list[object]

# The OpenMessaging benchmark's record size.
RECORD_BYTES = 1024
# What one node gets in the steady loads, in requests a second: 49 MB/s in batches of 16 KB.
STEADY_RATE = 3000
# The same with 10,000 partitions: 10 MB/s in single records.
SPARSE_RATE = 500
# What a network volume sustains even if each byte is written twice: 30 MB/s in batches of 16 KB.
VOLUME_RATE = 1831
# The batches of 16 KB that precede a backlog on one node, for each second of --duration: 250 MB.
HISTORY_REQUESTS = 15_000
HISTORY_SECONDS_MAX = 8

LARGE: Flags = ["--message-size", RECORD_BYTES, "--batch-records", 16]
SMALL: Flags = ["--message-size", RECORD_BYTES, "--batch-records", 1,
                "--partitions-per-request", 20]
FLAT_OUT: Flags = ["--concurrency", 32, "--inflight", 5]
# Six producers and six consumers divide evenly among three nodes.
ATTACHED: Flags = ["--concurrency", 6, "--idempotent"]
# 2,000 batches of 1,000 records: about 220 MiB, which a short retention leaves alone.
HISTORY: Flags = ["--concurrency", 8, "--batch-records", 1000, "--message-size", 100,
                  "--rate", 400, "--warmup", "0s", "--duration", "5s"]


class Load(NamedTuple):
    title: str
    # Empty if the load tool doesn't make this load.
    flags: Flags
    partitions: int = PARTITIONS
    # The unmeasured and the measured time of a run, as multiples of --duration.
    warmup: float = 0.5
    duration: float = 1
    # The load that fills the topic first. Its records are then dropped from the page cache.
    history: Flags | None = None
    # Whether the run lasts until the disk is idle, for a sustained rate and the bytes written.
    counts_writes: bool = False

    def timed_flags(self, seconds: float) -> Flags:
        return [*self.flags, "--warmup", self.warmup * seconds,
                "--duration", self.duration * seconds]


def all_loads(nodes: int = 1, seconds: float = 1) -> dict[str, Load]:
    """The loads in the order in which they run. Those with many partitions come last, because Kafka
    takes long to delete their topics. Fixed rates are divided by the nodes, which share a disk."""
    return {
        "start": Load("start with a new data directory", []),
        "restart": Load("start after `kill -9`", []),
        "stock": Load("8 stock producers, 100 B a record", [], warmup=0, counts_writes=True),
        **{f"{connections}x1": single_records(connections) for connections in [1, 32, 256]},
        "p4": large_batches(4),
        "p100": large_batches(100),
        "p100x20": Load("100 partitions, 16 KB to each of 20",
                        [*LARGE, *FLAT_OUT, "--partitions-per-request", 20], 100,
                        counts_writes=True),
        "paced100": paced(VOLUME_RATE // nodes),
        "steady16": steady(16, STEADY_RATE // nodes, LARGE, 16),
        "steady100": steady(100, STEADY_RATE // nodes, LARGE, 16),
        "backlog": backlog(nodes, seconds),
        "p1000": small_batches(1000),
        "p10000": small_batches(10_000),
        "steady10000": steady(10_000, SPARSE_RATE // nodes, SMALL, 20),
    }


def warm_up_loads() -> dict[str, Load]:
    """Closed loops that together take every path of the measured loads."""
    tailed = Load("", [*SMALL, *ATTACHED, "--mode", "round-trip"], 100)
    return {"large": large_batches(4), "single": single_records(32), "tailed": tailed}


def single_records(connections: int) -> Load:
    title = f"single records, {connections} connection{'s' * (connections > 1)}"
    return Load(title, short_records(connections, 1).flags, warmup=0.125, duration=0.375)


def short_records(connections: int, records: int) -> Load:
    """Records of 100 B for one partition in each request. Single records wait for each response."""
    inflight = 1 if records == 1 else 5
    return Load(f"{connections} × {inflight} in flight, {records} × 100 B",
                ["--concurrency", connections, "--inflight", inflight,
                 "--batch-records", records, "--message-size", 100])


def large_batches(partitions: int) -> Load:
    return Load(f"{partitions} partitions, batches of 16 KB", [*LARGE, *FLAT_OUT], partitions,
                counts_writes=True)


def small_batches(partitions: int) -> Load:
    """The warm-up is longer, because this load takes longer to fill a broker's memory."""
    title = f"{partitions:,} partitions, 1 KB to each of 20"
    return Load(title, [*SMALL, *FLAT_OUT], partitions, warmup=1, counts_writes=True)


def steady(partitions: int, rate: int, shape: Flags, records: int) -> Load:
    title = f"{partitions:,} partitions, steady {rate * records * RECORD_BYTES / 1e6:.0f} MB/s"
    flags = [*shape, *ATTACHED, "--mode", "round-trip", "--rate", rate]
    return Load(title, flags, partitions, warmup=0.25, duration=0.75)


def paced(rate: int) -> Load:
    """`p100` at a fixed rate. The run is longer, so that it includes a spill of Tidelog."""
    title = f"100 partitions, steady {rate * 16 * RECORD_BYTES / 1e6:.0f} MB/s, no consumers"
    return Load(title, [*LARGE, *FLAT_OUT, "--rate", rate], 100, warmup=0.25, duration=2)


def backlog(nodes: int, seconds: float) -> Load:
    rate = STEADY_RATE // nodes
    requests = int(HISTORY_REQUESTS * min(seconds, HISTORY_SECONDS_MAX)) // nodes
    # The load tool sends all scheduled requests, however long the broker takes for them.
    history = [*LARGE, *FLAT_OUT, "--rate", requests, "--warmup", "0s", "--duration", "1s"]
    title = (f"a backlog of {requests * 16 * RECORD_BYTES / 1e9:.1f} GB in 100 partitions, steady "
             f"{rate * 16 * RECORD_BYTES / 1e6:.0f} MB/s")
    flags = [*LARGE, *ATTACHED, "--mode", "produce-consume", "--rate", rate,
             "--backlog", seconds / 2]
    return Load(title, flags, 100, warmup=0.125, duration=1.25, history=history)
