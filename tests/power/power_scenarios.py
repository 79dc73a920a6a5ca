"""When a power test cuts the power, and what must hold afterwards."""

import os
import shutil
from collections.abc import Sequence
from functools import partial
from threading import Event

from harness.checks import Failed
from power_disk import KIB, MIB, Disk
from power_loads import PAYLOAD, BulkyCompacted, Large, Load, Offsets, Records, mixed_load
from power_rig import POLL_SECONDS, Machine, Rig

SMALL_WAL_BYTES = 4 * MIB
# A file system writes these texts when the node writes records, or changes files with such names.
AIMS = ["", PAYLOAD, PAYLOAD, "checkpoint", "checkpoint", ".deleted", ".seek", ".swap", ".tmp"]
# The text may never be written, so the cut then comes at the next flush.
AIM_SECONDS_MAX = 1
# What the nodes must have done under the load, and the metric that shows it.
ACTIVITIES = {"checkpoints": "wal_checkpoints_total", "early files": "wal_early_bytes_total",
              "retention": "log_dropped_segments_total", "compaction": "log_cleaner_passes_total"}


def under_load(rig: Rig, cuts: int, has_large_batches: bool = False) -> None:
    """Cuts the power under a mixed load, in a clean stop, after a kill and in a recovery."""
    rig.start(rig.machines)
    loads = mixed_load(rig)
    if has_large_batches:
        loads.append(Large(rig, "large"))
    while rig.counts["cuts"] < cuts:
        stop = Event()
        threads = rig.spawn([partial(load.run_until, stop) for load in loads])
        wait_for_progress(rig, loads)
        metrics = rig.machines[0].metrics()
        for activity, metric in ACTIVITIES.items():
            rig.count(f"rounds with {activity}", metrics[metric] > 0)
        cut_all(rig, loads)
        stop.set()
        if rig.random.random() < 0.25:
            cut_start(rig, "in a recovery", rig.random.choice(rig.disks), rig.random.randint(1, 30))
        if rig.random.random() < 0.25:
            directory = rig.random.choice(rig.machines).directory
            if failure := rig.failure_of("wal", "verify", f"--data-dir={directory}"):
                raise Failed(failure)
        # Any majority must serve all records.
        machines = rig.random.sample(rig.machines, len(rig.machines))
        early = rig.random.randint(len(machines) // 2 + 1, len(machines))
        rig.start(machines[:early])
        rig.join(threads)
        rig.join(rig.spawn([load.check for load in loads]))
        rig.start(machines[early:])
        rig.check_nodes()


def control(rig: Rig, cuts: int) -> None:
    """With acknowledgements before the sync, the checks must find lost records and offsets."""
    rig.start(rig.machines)
    unseen = {Records(rig, "plain"): "record is lost", Offsets(rig, "commits"): "has committed"}
    while unseen:
        if rig.counts["cuts"] == cuts:
            raise Failed(f"no check has reported {list(unseen.values())} in {cuts} cuts")
        for load in unseen:
            load.step()
            load.steps += 1
        rig.cut("after an acknowledgement", rig.machines)
        rig.start(rig.machines)
        for load, text in list(unseen.items()):
            try:
                load.check()
            except Failed as failure:
                if text not in str(failure):
                    raise
                rig.say(f"as expected: {failure}")
                del unseen[load]


def first_starts(rig: Rig, cuts: int) -> None:
    """Cuts first starts at flushes that are spread over the whole start."""
    before = {disk: disk.flushes() for disk in rig.disks}
    rig.start(rig.machines)
    flushes = {disk: disk.flushes() - before[disk] for disk in rig.disks}
    for number in range(cuts):
        wipe(rig)
        disk = rig.random.choice(rig.disks)
        # The early flushes create the most files, so they get more cuts.
        share = ((number + rig.random.random()) / cuts) ** 2
        cut_start(rig, "in a first start", disk, 1 + int(share * flushes[disk]))
        rig.start(rig.machines)
        records = Records(rig, "first")
        records.step()
        records.check()
        rig.check_nodes()


def full_disk(rig: Rig, cuts: int) -> None:
    """Another program takes all free space. Each start must use only a part of the reserve."""
    machine, disk = rig.machines[0], rig.disks[0]
    machine.expected_errors.append(".*disk (is )?full")
    reserve = machine.directory / "reserve"
    (machine.directory / "raft").mkdir(parents=True)
    with open(reserve, "wb") as file:  # in one piece, as earlier releases allocate it
        os.posix_fallocate(file.fileno(), 0, 12 * MIB)
    rig.start(rig.machines)
    records = Records(rig, "kept")
    records.step()
    for _ in range(cuts):
        before = reserve.stat().st_size
        disk.fill()
        rig.cut("on a full disk", rig.machines)
        disk.fill()
        machine.start()
        rig.wait_until("the node serves", lambda: machine.metrics().get("node_serving") == 1)
        records.check()
        if (left := reserve.stat().st_size) < max(1, before - 4 * MIB):
            raise Failed(f"one start has left {left} of the reserve's {before} bytes")
    disk.fill().unlink()
    disk.sync()
    rig.wait_until("the node accepts writes again", rig.is_ready)
    records.step()
    records.check()
    rig.check_nodes()


def compaction_without_room(rig: Rig, cuts: int) -> None:
    """Cuts the power while compaction runs on a disk that has at most 3 MiB beside its WAL."""
    machine, disk = rig.machines[0], rig.disks[0]
    machine.expected_errors.append(".*disk (is )?full")
    rig.start(rig.machines)
    loads = [BulkyCompacted(rig, "compacted"), Offsets(rig, "commits")]
    while rig.counts["cuts"] < cuts:
        ballast = disk.fill()
        room = rig.random.randint(1536, 3072) * KIB + SMALL_WAL_BYTES - wal_bytes(machine)
        os.truncate(ballast, ballast.stat().st_size - room)
        disk.sync()
        stop = Event()
        threads = rig.spawn([partial(load.run_until, stop) for load in loads])
        wait_for_progress(rig, loads)
        rig.wait_until("compaction writes",
                       lambda: machine.metrics().get("log_cleaner_written_bytes_total", 0) > 0)
        cut_load(rig, rig.machines, [".cleaned", ".cleaned", ".swap", ".deleted", "checkpoint"])
        stop.set()
        rig.start(rig.machines)
        rig.join(threads)
        rig.join(rig.spawn([load.check for load in loads]))
        machine.check_log()
    disk.fill().unlink()
    disk.sync()
    rig.check_nodes()


def wal_bytes(machine: Machine) -> int:
    """Returns the size of the WAL, each of whose files has 1 MiB."""
    return min(len(list(machine.directory.glob("wal/*.wal"))) * MIB, SMALL_WAL_BYTES)


def warning(rig: Rig, _cuts: int) -> None:
    """The node must warn of ext4 without a journal, and of none of the other file systems."""
    rig.start(rig.machines)
    log = rig.machines[0].log
    rig.wait_until("the start is logged", lambda: "recovered the data directory" in log.read_text())
    warns = "a power failure can lose acknowledged records" in log.read_text()
    if warns != (rig.setup.file_system == "ext4-without-journal"):
        raise Failed(f"the node gives {'a' if warns else 'no'} warning of power failures")


def wait_for_progress(rig: Rig, loads: Sequence[Load]) -> None:
    goals = {load: load.steps + rig.random.randint(1, 2) for load in loads}
    rig.wait_until("all clients make progress",
                   lambda: all(load.steps >= goal for load, goal in goals.items()))


def cut_all(rig: Rig, loads: Sequence[Load]) -> None:
    dice = rig.random.random()
    if dice < 0.1:
        cut_stop(rig)
    elif dice < 0.2:
        for machine in rig.machines:
            machine.kill()
        cut_start(rig, "after a kill", rig.random.choice(rig.disks), rig.random.randint(1, 40))
    else:
        if dice < 0.5 and len(rig.machines) > 1:
            cut_load(rig, [rig.random.choice(rig.machines)])
            wait_for_progress(rig, loads)
        cut_load(rig, rig.running())


def cut_load(rig: Rig, machines: Sequence[Machine], aims: Sequence[str] = AIMS) -> None:
    disks = [disk for machine in machines for disk in machine.disks]
    aim = rig.random.choice(aims)
    for disk in disks:
        disk.hang(1 if aim == PAYLOAD else rig.random.randint(1, 8), aim)
    if not rig.eventually(lambda: any(map(Disk.hangs, disks)), POLL_SECONDS, AIM_SECONDS_MAX):
        aim = ""
        for disk in disks:
            disk.hang(1)
        rig.wait_until("the load causes a flush", lambda: any(map(Disk.hangs, disks)))
    numbers = [machine.number for machine in machines]
    rig.cut(f"of nodes {numbers} under load, aimed at {aim or 'any flush'}", machines)


def cut_stop(rig: Rig) -> None:
    disk, flush = rig.random.choice(rig.disks), rig.random.randint(1, 30)
    processes = [machine.process for machine in rig.machines if machine.process]
    disk.hang(flush)
    for process in processes:
        process.terminate()
    rig.wait_until("the nodes stop",
                   lambda: disk.hangs() or all(each.poll() is not None for each in processes))
    rig.cut(f"in a stop, at flush {flush} of {disk.path.name}", rig.machines)


def cut_start(rig: Rig, when: str, disk: Disk, flush: int) -> None:
    disk.hang(flush)
    for machine in rig.machines:
        machine.start()
    rig.wait_until("the nodes start", lambda: disk.hangs() or rig.is_ready())
    rig.cut(f"{when}, at flush {flush} of {disk.path.name}", rig.machines)


def wipe(rig: Rig) -> None:
    for machine in rig.machines:
        machine.kill()
        for disk, directory in zip(machine.disks, machine.directories, strict=True):
            shutil.rmtree(directory)
            disk.sync()
