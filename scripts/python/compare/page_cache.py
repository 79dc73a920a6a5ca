"""Keeps a broker's segments in the page cache, on a machine that evicts idle pages.

Some virtual machines return unmapped pages to their host after half a minute, although memory is
free. A page that the broker has not left in the cache is read from the disk when it is mapped
here, so it still counts against that broker.
"""

import ctypes
import mmap
import multiprocessing
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

INTERVAL_SECONDS = 5
# The part of each file that is mapped: the default size of a segment.
MAPPED_BYTES = 1 << 30
MADV_POPULATE_READ = 22


@contextmanager
def kept_in_cache(home: Path) -> Iterator[None]:
    """Maps the pages of the segments below `home` as they are written, until the block ends."""
    process = multiprocessing.Process(target=map_new_pages, args=(home,), daemon=True)
    process.start()
    try:
        yield
    finally:
        process.kill()
        process.join()


def map_new_pages(home: Path) -> None:
    """Python's own `mmap` would keep a descriptor for each file, and refuses to map past its end."""
    libc = ctypes.CDLL(None, use_errno=True)
    libc.mmap.restype = ctypes.c_void_p
    size = ctypes.c_size_t
    # Each file's address, and the bytes that have been populated.
    mapped: dict[Path, tuple[int, int]] = {}
    os.nice(19)
    while True:
        time.sleep(INTERVAL_SECONDS)
        for path in home.glob("**/0*.log"):
            with suppress(FileNotFoundError), path.open("rb") as file:
                address, start = mapped.get(path) or (libc.mmap(
                    None, size(MAPPED_BYTES), mmap.PROT_READ, mmap.MAP_SHARED, file.fileno(),
                    size(0)), 0)
                end = min(os.fstat(file.fileno()).st_size, MAPPED_BYTES)
                # Writing to a mapped page would cost the broker more, so the last one waits.
                end -= end % mmap.PAGESIZE
                libc.madvise(ctypes.c_void_p(address + start), size(max(end - start, 0)),
                             MADV_POPULATE_READ)
                mapped[path] = (address, end)
