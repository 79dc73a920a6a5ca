"""The disk of a comparison: its own speed, what is written to it, and how much of it is in use."""

import mmap
import os
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

MB = 10**6
# No comparison keeps more data than this.
DATA_BYTES_MAX = 20 * 10**9
# On a smaller disk, this much stays free for the records that Tidelog has yet to spill.
SPILL_BYTES = 10**9
# By default, Linux starts the write-back at a tenth of the memory, which is late in a short run.
# A run starts it at this many dirty bytes, or more with many partitions, so that writes stay large.
DIRTY_BYTES, DIRTY_BYTES_PER_PARTITION = 64 << 20, 256 << 10
DIRTY_SAMPLE_SECONDS = 0.05
BLOCK_BYTES, BLOCKS_PER_SYNC = 4 << 20, 16
PROBE_SECONDS, PROBE_BYTES_MAX = 2, 4 * 10**9
# The disk is quiet once it writes less than this many bytes in this time.
QUIET_BYTES, QUIET_SECONDS = MB, 0.3
SETTLE_SECONDS_MAX = 30


class Disk:
    """The file system that holds the data directories."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.free_at_start = shutil.disk_usage(directory).free
        self.data_bytes_max = min(DATA_BYTES_MAX, max(self.free_at_start - SPILL_BYTES, 1))
        self.statistics = device_of(directory) / "stat"

    def used_share(self) -> float:
        """The share of `data_bytes_max` that the comparison uses now."""
        return (self.free_at_start - shutil.disk_usage(self.directory).free) / self.data_bytes_max

    def written_bytes(self) -> int:
        """What the device has written for all processes; 0 if the kernel names no device."""
        return self.counted_bytes(6)

    def read_bytes(self) -> int:
        return self.counted_bytes(2)

    def counted_bytes(self, field: int) -> int:
        if not self.statistics.exists():
            return 0
        return 512 * int(self.statistics.read_text().split()[field])

    def sync(self) -> None:
        """Syncs only this file system, so that the time is that of this device."""
        subprocess.run(["sync", "--file-system", self.directory], check=True)

    @contextmanager
    def early_write_back(self, partitions: int) -> Iterator[None]:
        """Syncs whenever the page cache has enough to write. Otherwise the disk would be idle at
        the start of a run, and that time would count against a broker that doesn't sync."""
        def write_back() -> None:
            while not ended.wait(DIRTY_SAMPLE_SECONDS):
                if dirty_bytes() > max(DIRTY_BYTES, partitions * DIRTY_BYTES_PER_PARTITION):
                    self.sync()

        ended = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            thread = pool.submit(write_back)
            try:
                yield
            finally:
                ended.set()
        thread.result()

    def settle(self) -> None:
        """Waits until deferred writes and deletions are done, so that the next run doesn't pay."""
        deadline = time.monotonic() + SETTLE_SECONDS_MAX
        while time.monotonic() < deadline:
            before = self.written_bytes()
            os.sync()
            time.sleep(QUIET_SECONDS)
            if self.written_bytes() - before < QUIET_BYTES:
                return

    def write_rate(self) -> float | None:
        """MB/s of writing a new file past the page cache; None if the file system can't."""
        with (tempfile.TemporaryDirectory(dir=self.directory) as home,
              mmap.mmap(-1, BLOCK_BYTES) as block):
            block.write(os.urandom(BLOCK_BYTES))  # so that no layer can compress it
            try:
                opened = os.open(Path(home, "probe"), os.O_WRONLY | os.O_CREAT | os.O_DIRECT)
            except OSError:
                return None
            with open(opened, "wb", buffering=0) as file:
                begun, written = time.monotonic(), 0
                while time.monotonic() < begun + PROBE_SECONDS and written < PROBE_BYTES_MAX:
                    written += sum(file.write(block) for _ in range(BLOCKS_PER_SYNC))
                    os.fdatasync(file)
                return written / MB / (time.monotonic() - begun)


def device_of(directory: Path) -> Path:
    device = directory.stat().st_dev
    return Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}")


def simulated_volume(directory: Path) -> str | None:
    """The description of the volume that holds `directory`, if scripts/with-volume made it."""
    try:
        backing_file = Path((device_of(directory) / "loop/backing_file").read_text().strip())
        return backing_file.with_name("description").read_text().strip()
    except OSError:
        return None


def dirty_bytes() -> int:
    return 1024 * int(Path("/proc/meminfo").read_text().split("Dirty:")[1].split()[0])


def evict(home: Path) -> dict[Path, int]:
    """Drops the synced files below `home` from the page cache, and returns their sizes."""
    sizes = {}
    for file in home.rglob("*"):
        # A running broker deletes files, and a data directory also holds a socket.
        with suppress(OSError), file.open("rb") as pages:
            os.posix_fadvise(pages.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            sizes[file] = os.fstat(pages.fileno()).st_size
    return sizes


def read_rate(file: Path) -> float | None:
    """MB/s of reading a file past the page cache; None if its file system can't."""
    try:
        opened = os.open(file, os.O_RDONLY | os.O_DIRECT)
    except OSError:
        return None
    begun, read_bytes = time.monotonic(), 0
    with open(opened, "rb", buffering=0) as blocks, mmap.mmap(-1, BLOCK_BYTES) as buffer:
        while read_bytes % len(buffer) == 0 and (count := blocks.readinto(buffer)):
            read_bytes += count
    return read_bytes / MB / (time.monotonic() - begun)
