"""A real file system on a simulated disk with a volatile write cache: scripts/lib/volume/volume.c."""

import os
import subprocess
from contextlib import ExitStack, suppress
from errno import EBUSY, ENOSPC
from pathlib import Path
from random import Random

from harness.loads import attempts

SOURCE = Path(__file__).parents[2] / "scripts/lib/volume/volume.c"
KIB, MIB = 1 << 10, 1 << 20
DISK_GIB = 1
UNLIMITED = 1_000_000
EXT4 = "mkfs.ext4 -q -b 4096 -m 0 -E nodiscard,assume_storage_prezeroed=1"
MKFS = {"ext4": EXT4, "ext4-without-journal": f"{EXT4} -O ^has_journal", "xfs": "mkfs.xfs -qK",
        "btrfs": "mkfs.btrfs -qK"}
# What a cut leaves of the cache: pieces of so many bytes (0: whole writes), and their percentage.
WHOLE_BLOCKS = [(0, 0), (0, 0), (0, 50), (4096, 10), (4096, 50), (4096, 90)]
TORN_BLOCKS = [(512, 10), (512, 90), (512, 99)]


class Disk:
    """A mounted file system at `path`. Closing `cleanup` removes it."""

    def __init__(self, program: Path, path: Path, file_system: str, latency_us: int,
                 cleanup: ExitStack) -> None:
        self.path, file = path, path.with_suffix(".disk")
        # XFS can't mount with a torn block of its own metadata.
        self.survivors = WHOLE_BLOCKS if file_system == "xfs" else WHOLE_BLOCKS + TORN_BLOCKS
        path.mkdir()
        file.touch()
        # In a session of its own, so that Ctrl-C doesn't end it while the file system is mounted.
        words = [program, file, DISK_GIB, UNLIMITED, UNLIMITED, latency_us, "cache"]
        self.process = subprocess.Popen(list(map(str, words)), stdin=subprocess.PIPE, text=True,
                                        stdout=subprocess.PIPE, start_new_session=True)
        self.request("hangs")  # it responds once the file is mounted
        cleanup.callback(run, "umount", "--lazy", file)  # which ends the program
        self.device = Path(run("losetup", "--find", "--show", "--direct-io=on", file))
        cleanup.callback(run, "losetup", "--detach", self.device)
        for name, expected in [("queue/write_cache", "write back"), ("loop/dio", "1")]:
            setting = Path("/sys/block", self.device.name, name)
            if setting.read_text().strip() != expected:
                raise RuntimeError(f"{setting} must be {expected!r}, or the disk misses requests")
        run(*MKFS[file_system].split(), self.device)
        cleanup.callback(self.unmount)
        self.mount()

    def flushes(self) -> int:
        return self.request("flushes")

    def hang(self, at_flush: int = 0, after_text: str = "") -> None:
        """Cuts the power now, or at a later flush, which counts from a write with this text."""
        self.request("cut", at_flush, after_text)

    def hangs(self) -> bool:
        return bool(self.request("hangs"))

    def drain(self) -> None:
        """Lets requests complete without a lasting effect, so that a killed process can end."""
        self.request("drain")

    def power_on(self, random: Random) -> int:
        """Mounts what the cut has left. Returns how many bytes it has dropped from the cache."""
        self.unmount()
        for _ in attempts(f"no other mount namespace or process uses {self.device}"):
            if self.is_unused():
                break
        run("blockdev", "--flushbufs", self.device)
        dropped_bytes = self.request("on", random.getrandbits(31), *random.choice(self.survivors))
        self.mount()
        return dropped_bytes

    def fill(self) -> Path:
        """Takes all free space, as another program might. Returns the file that has it."""
        path = self.path / "ballast"
        with open(path, "ab") as file:
            for piece_bytes in (64 * MIB, MIB, 4 * KIB):
                try:
                    while True:
                        os.posix_fallocate(file.fileno(), path.stat().st_size, piece_bytes)
                except OSError as error:
                    if error.errno != ENOSPC:
                        raise
            os.fsync(file.fileno())
        return path

    def sync(self) -> None:
        run("sync", "--file-system", self.path)

    def mount(self) -> None:
        run("mount", "-o", "nodiscard", self.device, self.path)

    def unmount(self) -> None:
        if self.path.is_mount():
            run("umount", self.path)

    def is_unused(self) -> bool:
        """While a file system is mounted anywhere, its page cache would hide what a cut drops."""
        try:
            os.close(os.open(self.device, os.O_RDONLY | os.O_EXCL))
        except OSError as error:
            if error.errno != EBUSY:
                raise
            return False
        return True

    def request(self, *words: object) -> int:
        assert self.process.stdin and self.process.stdout
        with suppress(BrokenPipeError):
            print(" ".join(map(str, words)), file=self.process.stdin, flush=True)
        response = self.process.stdout.readline().strip()
        if not response.isdigit():
            raise RuntimeError(f"the disk of {self.path} has ended, or rejects the command {words}")
        return int(response)


def compile_device(directory: Path) -> Path:
    program = directory / "volume"
    flags = run("pkg-config", "--cflags", "--libs", "fuse3").split()
    run("cc", "-O2", "-o", program, SOURCE, *flags)
    return program


def run(*words: object) -> str:
    command = list(map(str, words))
    ended = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True,
                           check=False)
    if ended.returncode:
        raise RuntimeError(f"`{' '.join(command)}` failed: {ended.stdout}{ended.stderr}")
    return ended.stdout.strip()
