"""The flags that several comparisons share, and the conditions that they publish with figures."""

import argparse
import hashlib
import os
import platform
import re
import subprocess
import tempfile
from datetime import date
from pathlib import Path

from compare.documents import parts_of
from compare.rounds import ROUNDS_MIN, Repeats


def add_places(parser: argparse.ArgumentParser) -> None:
    """The flags that say where things are, and where they go."""
    parser.add_argument("--dir", type=Path, default=tempfile.gettempdir(),
                        help="where data directories go: on the disk that is to be measured")
    parser.add_argument("--into", type=Path, metavar="FILE.md", nargs="+", default=[],
                        help="put the figures into these documents too")
    parser.add_argument("--allow-disturbed", action="store_true",
                        help="keep disturbed rounds instead of repeating them; not with --into")
    for internal in ["--tidelog", "--kafka"]:
        parser.add_argument(internal, type=Path, help=argparse.SUPPRESS)


def add_repeats(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--repeats", type=Repeats, metavar="N",
                        help="with --allow-disturbed: repeat the first N disturbed rounds once")


def check_publishing(parser: argparse.ArgumentParser, arguments: argparse.Namespace, part: str,
                     rounds: int) -> None:
    """Refuses, before anything is measured, a run whose figures can't be published."""
    for document in arguments.into:
        if rounds < ROUNDS_MIN:
            parser.error(f"--into needs at least {ROUNDS_MIN} rounds")
        if arguments.allow_disturbed:
            parser.error("--into can't be used with --allow-disturbed")
        if part not in parts_of(document):
            parser.error(f"--into {document}: expected <!-- {part}: begin --> and its end marker")


def conditions(arguments: argparse.Namespace) -> str:
    return f"on {day_and_build(arguments)}, on {machine(arguments.dir)}"


def day_and_build(arguments: argparse.Namespace) -> str:
    return f"{date.today()}, build {build_name(checksum(arguments.tidelog))}"


def checksum(program: Path) -> str:
    return hashlib.sha256(program.read_bytes()).hexdigest()


def build_name(sha256: str) -> str:
    """The commit that scripts/compare built, or else the binary's checksum."""
    root = Path(__file__).parents[3]
    if os.environ.get("TIDELOG_BIN") or not (root / ".git").exists():
        return f"`{sha256[:12]}` (SHA-256)"
    commit = output("git", "-C", root, "rev-parse", "--short", "HEAD")
    changes = output("git", "-C", root, "status", "--porcelain", "crates", "Cargo.*")
    return f"`{commit}`" + (" with local changes" if changes else "")


def machine(data: Path) -> str:
    cpu = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    memory = re.search(r"MemTotal:\s+(\d+)", Path("/proc/meminfo").read_text())
    assert memory, "/proc/meminfo has no MemTotal"
    return (f"{cpu[1] if cpu else platform.machine()}, {os.cpu_count()} cores, "
            f"{int(memory[1]) / (1 << 20):.0f} GiB, Linux {platform.release()}, "
            f"{file_system(data)}; brokers and clients share it")


def file_system(path: Path) -> str:
    return output("df", "--output=fstype", path).split()[-1]


def output(*command: str | Path) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
