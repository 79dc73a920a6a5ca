"""What Tidelog is to reach on one node, and how it is read from what scripts/compare measured."""

MB, GB, MIB = 10**6, 10**9, 1 << 20
CONNECTIONS = ["1x100", "8x100", "32x100", "128x100", "256x100"]


def beside(pair, key, *loads):
    """Tidelog's figure over the other's, by load; the letter says what is compared."""
    return pair, "×", lambda results: [
        results.quotient(load, results.pairs.get(pair, ["", ""]), key) for load in loads]


def alone(unit, key, *loads, factor=1):
    """Tidelog's own figure, by load."""
    def measure(results):
        found = [results.middle(load, "tidelog", key) for load in loads]
        return [None if value is None else value * factor for value in found]
    return "", unit, measure


def beside_mock(results):
    return [results.quotient("stock", ["tidelog", "mock"], "rate")]


def of_best(results):
    """What many connections get, of what the best number of them gets."""
    rates = [results.middle(load, "tidelog", "rate") for load in CONNECTIONS]
    return [rate / max(rates) for rate in rates[-2:]] if all(rates) else [None]


def failures(results):
    rounds = [results.rounds.get((load, "tidelog"), {}) for load in CONNECTIONS[-2:]]
    return [sum(len(found["errors"]) for found in each.values()) if each else None
            for each in rounds]


# By what is done: what is looked at, the least or the most that it may be, and where that is found.
GOALS = {
    "Produce, 100 × 100 B": [
        ("requests/s: 32 connections", "≥", 2.5, beside("X", "rate", "32x100")),
        ("requests/s: 1, 8, 32 connections", "≥", 13, beside("F", "rate", *CONNECTIONS[:3])),
        ("requests/s: 32 connections", "≥", 60_000, alone("/s", "rate", "32x100")),
        ("requests/s: 128, 256 connections", "≥", 2, beside("X", "rate", *CONNECTIONS[3:])),
        ("requests/s: 128, 256 connections", "≥", 18, beside("F", "rate", *CONNECTIONS[3:])),
        ("99th percentile: 32, 128, 256 connections", "≤", 1,
         beside("X", "p99", *CONNECTIONS[2:])),
        ("99th percentile: 128 connections", "≤", 25, alone(" ms", "p99", "128x100")),
        ("128, 256 connections, of the best of 1 to 256", "≥", 0.9, ("", "×", of_best)),
        ("kinds of errors: 128, 256 connections", "≤", 0, ("", "", failures)),
        ("processor time a request: 32 connections", "≤", 0.15, beside("X", "cpu", "32x100")),
        ("processor time a request: 32 connections", "≤", 14, alone(" µs", "cpu", "32x100")),
    ],
    "Produce, 1 × 100 B": [
        ("requests/s: 32 connections", "≥", 1, beside("X", "rate", "32x1")),
        ("requests/s: 128 connections", "≥", 1.4, beside("X", "rate", "128x1")),
        ("requests/s: 1 connection", "≥", 1.5, beside("F", "rate", "1x1")),
        ("requests/s: 32 connections", "≥", 6, beside("F", "rate", "32x1")),
        ("requests/s: 1, 32, 128 connections", "≥", 1.5,
         beside("P", "rate", "1x1", "32x1", "128x1")),
        ("requests/s: 32 connections", "≥", 50_000, alone("/s", "rate", "32x1")),
        ("median: 1 connection", "≤", 0.3, alone(" ms", "p50", "1x1")),
        ("99th percentile: 1 connection", "≤", 2, alone(" ms", "p99", "1x1")),
    ],
    "Half of Kafka's best rate": [
        ("99th percentile", "≤", 0.5, beside("X", "p99", "open")),
        ("99.9th percentile", "≤", 0.3, beside("X", "p999", "open")),
    ],
    "Writes: 32, 128, 256 connections": [
        ("to the synced log, for each byte of batches", "≤", 1.05,
         alone("×", "logged", *CONNECTIONS[2:])),
        ("in all, for each byte of batches", "≤", 2.1, alone("×", "written", *CONNECTIONS[2:])),
        ("syncs a request", "≤", 0.05, alone("", "syncs", *CONNECTIONS[2:])),
    ],
    "Catch-up": [
        ("bytes/s", "≥", 1, beside("X", "rate", "fetch")),
        ("processor time a GiB", "≤", 1, beside("X", "cpu", "fetch")),
        ("bytes/s", "≥", 1.8, alone(" GB/s", "rate", "fetch", factor=MIB / GB)),
        ("bytes/s out of the page cache, of what the disk gives", "≥", 0.6,
         alone("×", "cold_share", "restart")),
    ],
    "8 stock producers": [
        ("records/s", "≥", 1, beside("X", "rate", "stock")),
        ("processor time a record", "≤", 0.3, beside("X", "cpu", "stock")),
        ("records/s, beside librdkafka's own mock broker", "≥", 0.9, ("", "×", beside_mock)),
    ],
    "Producer to consumer": [
        ("99th percentile", "≤", 0.5, beside("X", "p99", "trip")),
        ("median", "≤", 1, alone(" ms", "p50", "trip")),
        ("99th percentile", "≤", 5, alone(" ms", "p99", "trip")),
    ],
    "Memory": [
        ("idle", "≤", 1 / 12, beside("X", "idle_mib", "start")),
        ("128 connections × 5 in flight", "≤", 1 / 6, beside("X", "resident_mib", "128x100")),
        ("idle", "≤", 30, alone(" MB", "idle_mib", "start", factor=MIB / MB)),
        ("128 connections × 5 in flight", "≤", 150,
         alone(" MB", "resident_mib", "128x100", factor=MIB / MB)),
    ],
    "Start until the first answer": [
        ("fresh", "≤", 1 / 20, beside("X", "start_ms", "start")),
        ("what 1 GB adds after `kill -9`", "≤", 1 / 4, beside("X", "recovery_ms", "restart")),
        ("fresh", "≤", 100, alone(" ms", "start_ms", "start")),
        ("after `kill -9`, with 1 GB written", "≤", 1000, alone(" ms", "restart_ms", "restart")),
    ],
    "Reads of Raft's log": [
        ("an entry in memory", "≤", 5, alone(" µs", "memory_us", "raft")),
        ("an entry of a block that is kept", "≤", 50, alone(" µs", "kept_us", "raft")),
        ("1,000 entries from files, 99th percentile", "≤", 1000, alone(" µs", "files_us", "raft")),
    ],
}
