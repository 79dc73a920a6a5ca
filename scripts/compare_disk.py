"""The disk of a comparison: its own speed, what is written to it, and how much of it is in use."""

import mmap
import os
import shutil
import tempfile
import time
from contextlib import suppress
from pathlib import Path

MB = 10**6
# No comparison keeps more data than this.
DATA_BYTES_MAX = 20 * 10**9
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
        device = directory.stat().st_dev
        self.statistics = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")

    def used_share(self) -> float:
        """The share of `DATA_BYTES_MAX` that the comparison uses now."""
        return (self.free_at_start - shutil.disk_usage(self.directory).free) / DATA_BYTES_MAX

    def written_bytes(self) -> int:
        """What the device has written for all processes; 0 if the kernel names no device."""
        if not self.statistics.exists():
            return 0
        return 512 * int(self.statistics.read_text().split()[6])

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
