"""Writes a wheel that installs the tidelog binary, and prints its file name.

scripts/package runs this. The wheel has no Python code: pip and uv copy the binary into the
environment's `bin`. Its platform tag follows from what the binary needs, so they refuse the wheel
on a system whose glibc is too old.
"""

import argparse
import base64
import hashlib
import os
import re
import stat
import subprocess
import time
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

# Every manylinux system has these libraries of glibc and GCC.
SYSTEM_LIBRARIES = {
    "ld-linux-aarch64.so.1",
    "ld-linux-x86-64.so.2",
    "libc.so.6",
    "libdl.so.2",
    "libgcc_s.so.1",
    "libm.so.6",
    "libpthread.so.0",
    "librt.so.1",
    "libutil.so.1",
}
# Symbol versions without a number, and the release of glibc that introduced each.
NAMED_VERSIONS = {"ABI_DT_RELR": "2.36"}
# readelf's names for the architectures, and those of wheels.
ARCHITECTURES = {"Advanced Micro Devices X86-64": "x86_64", "AArch64": "aarch64"}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("version", help="as in 0.6.0+DATE.TIME.COMMIT")
    parser.add_argument("folder", type=Path)
    arguments = parser.parse_args()

    version = normalize_version(arguments.version)
    tag = f"py3-none-{platform_tag(read_elf(arguments.binary))}"
    wheel = arguments.folder / f"tidelog-{version}-{tag}.whl"
    write_wheel(wheel, arguments.binary, version, tag)
    print(wheel.name)


def normalize_version(version: str) -> str:
    """Drops the leading zeros of the numbers after the plus sign, as PEP 440 does."""
    release, build = version.split("+")
    parts = [str(int(part)) if part.isdigit() else part for part in build.split(".")]
    return f"{release}+{'.'.join(parts)}"


def read_elf(binary: Path) -> str:
    command = ["readelf", "--wide", "--file-header", "--dynamic", "--version-info", str(binary)]
    return subprocess.check_output(command, text=True, env={**os.environ, "LC_ALL": "C"})


def platform_tag(elf: str) -> str:
    """Returns the tag for a binary, from the output of `read_elf`.

    A binary that needs more than a release of glibc gets `linux_*`, which promises nothing.
    """
    architecture = ARCHITECTURES[re.findall(r"Machine: +(.+)", elf)[0]]
    libraries = set(re.findall(r"\(NEEDED\).*\[(.+)\]", elf))
    names = re.findall(r"Name: GLIBC_(\S+)", elf)
    versions = [NAMED_VERSIONS.get(name, name) for name in names]
    are_releases = all(re.fullmatch(r"2(\.\d+)+", version) for version in versions)
    if not versions or not are_releases or not libraries <= SYSTEM_LIBRARIES:
        return f"linux_{architecture}"
    minor = max(int(version.split(".")[1]) for version in versions)
    return f"manylinux_2_{minor}_{architecture}"


def write_wheel(wheel: Path, binary: Path, version: str, tag: str) -> None:
    script = f"tidelog-{version}.data/scripts/tidelog"
    dist_info = f"tidelog-{version}.dist-info"
    files = {
        script: binary.read_bytes(),
        f"{dist_info}/licenses/LICENSE": (ROOT / "LICENSE").read_bytes(),
        f"{dist_info}/METADATA": (
            "Metadata-Version: 2.1\n"
            "Name: tidelog\n"
            f"Version: {version}\n"
            "Summary: Kafka-compatible streaming broker\n"
            "License: Apache-2.0\n"
        ).encode(),
        f"{dist_info}/WHEEL": (
            f"Wheel-Version: 1.0\nGenerator: tidelog\nRoot-Is-Purelib: false\nTag: {tag}\n"
        ).encode(),
    }
    record = "".join(record_line(path, content) for path, content in files.items())
    files[f"{dist_info}/RECORD"] = f"{record}{dist_info}/RECORD,,\n".encode()

    # With the commit's time, the same binary gives the same wheel.
    modified = time.gmtime(int(os.environ["SOURCE_DATE_EPOCH"]))[:6]
    with zipfile.ZipFile(wheel, "w") as archive:
        for path, content in files.items():
            entry = zipfile.ZipInfo(path, modified)
            mode = 0o755 if path == script else 0o644
            entry.external_attr = (stat.S_IFREG | mode) << 16
            archive.writestr(entry, content, zipfile.ZIP_DEFLATED)


def record_line(path: str, content: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=")
    return f"{path},sha256={digest.decode()},{len(content)}\n"


if __name__ == "__main__":
    main()
