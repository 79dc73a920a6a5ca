"""Installs Tidelog from the wheel and with install.sh, and reads a record back.

usage: PYTHONPATH=scripts/python python3 tests/install/wheel_and_installer.py FOLDER [TEST..]

FOLDER is where scripts/package or scripts/release has written. `uvx` must be on the PATH. Under
root, the installer runs as `nobody`.
"""

import hashlib
import io
import json
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import threading
import unittest
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from subprocess import PIPE, Popen
from urllib.parse import unquote_plus

from build_wheel import normalize_version, platform_tag

NOBODY = 65534
TIMEOUT_SECONDS = 120
# All that install.sh may run, apart from curl or wget.
TOOLS = "cat chmod dirname grep gzip mkdir mktemp mv realpath rm rmdir sed sha256sum tar uname"

packages = Path()


def run(*command: str | Path, stdin: str = "") -> str:
    return subprocess.check_output(command, input=stdin, text=True, timeout=TIMEOUT_SECONDS)


class InstallTest(unittest.TestCase):
    def setUp(self) -> None:
        self.work = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.work.chmod(0o755)

    def assert_reads_a_record_back(self, *tidelog: str | Path) -> None:
        flags = ["--nodes", "1", "--port-base", "0", "--until-eof", "-o", "json"]
        with Popen([*tidelog, "dev", *flags], stdin=PIPE, stdout=PIPE) as dev:
            assert dev.stdout
            broker = ["-b", json.loads(dev.stdout.readline())["bootstrap_servers"]]
            run(*tidelog, "topic", "create", "orders", *broker)
            run(*tidelog, "produce", "orders", *broker, stdin="two apples\n")
            read = run(*tidelog, "consume", "orders", "-n", "1", *broker)
        self.assertEqual(read, "two apples\n")


class Wheel(InstallTest):
    def setUp(self) -> None:
        super().setUp()
        [self.wheel] = packages.glob(f"tidelog-*_{platform.machine()}.whl")

    def test_pip_installs_a_broker_whose_symbols_match_the_tag(self) -> None:
        run(sys.executable, "-m", "venv", self.work / "venv")
        programs = self.work / "venv/bin"
        run(programs / "pip", "install", "--quiet", "--no-index", self.wheel)
        self.assert_reads_a_record_back(programs / "tidelog")

        # The wheel's builder reads another table, with another program.
        symbols = run("objdump", "--dynamic-syms", programs / "tidelog")
        minor = max(map(int, re.findall(r"GLIBC_2\.(\d+)", symbols)))
        self.assertIn(f"-manylinux_2_{minor}_{platform.machine()}.whl", self.wheel.name)

        run(programs / "pip", "uninstall", "--quiet", "--yes", "tidelog")
        self.assertFalse((programs / "tidelog").exists())

    def test_uvx_runs_a_broker(self) -> None:
        isolated = ["--quiet", "--offline", f"--cache-dir={self.work}/cache"]
        self.assert_reads_a_record_back("uvx", *isolated, "--from", self.wheel, "tidelog")

    def test_the_tag_promises_only_what_the_binary_allows(self) -> None:
        for library, versions, expected in [
            ("libc.so.6", ["2.9", "2.28", "2.3.4"], "manylinux_2_28_aarch64"),
            ("libc.so.6", ["2.34", "ABI_DT_RELR"], "manylinux_2_36_aarch64"),
            ("libc.so.6", ["2.34", "PRIVATE"], "linux_aarch64"),
            ("libssl.so.3", ["2.34"], "linux_aarch64"),
            ("libc.so.6", [], "linux_aarch64"),
        ]:
            elf = f"  Machine:   AArch64\n 0x1 (NEEDED)  Shared library: [{library}]\n"
            elf += "".join(f"  Name: GLIBC_{version}  Flags: none\n" for version in versions)
            self.assertEqual(platform_tag(elf), expected)

    def test_a_version_has_no_leading_zeros(self) -> None:
        self.assertEqual(normalize_version("0.6.0+20270104.000959.0ab"), "0.6.0+20270104.959.0ab")


class Installer(InstallTest):
    """Each test has a copy of the release, an empty home, and a PATH with only basic tools."""

    def setUp(self) -> None:
        super().setUp()
        self.release = self.work / "the release"
        self.home = self.work / "the home"
        self.tools = self.work / "tools"
        self.installed = self.home / ".local/bin/tidelog"
        for folder in self.release, self.home, self.tools:
            folder.mkdir()
        if os.geteuid() == 0:
            os.chown(self.home, NOBODY, NOBODY)
        [tarball] = packages.glob(f"tidelog-*-{platform.machine()}.tar.gz")
        for name in "install.sh", "SHA256SUMS", tarball.name:
            shutil.copyfile(packages / name, self.release / name)
        for name in TOOLS.split():
            self.add_tool(name)

    def test_installs_from_a_folder(self) -> None:
        output = self.assert_succeeds(self.release)
        self.assertIn(f"Add {self.installed.parent} to your PATH.", output)
        self.assertEqual(self.files_in_home(), [".local", ".local/bin", ".local/bin/tidelog"])
        self.assert_reads_a_record_back(self.installed)

    def test_installs_from_an_address_with_curl_or_wget(self) -> None:
        address = self.serve(lambda body: body)
        self.assert_refuses("needs curl or wget", address)
        for client in "wget", "curl":
            self.add_tool(client)
            self.assert_succeeds(f"{address}/", client)
        self.assertEqual(self.files_in_home(), ["curl", "curl/tidelog", "wget", "wget/tidelog"])
        self.assert_reads_a_record_back(self.home / "wget/tidelog")

    def test_picks_the_tarball_of_the_machine(self) -> None:
        self.replace_release({"x86_64": "echo for x86_64", "aarch64": "echo for aarch64"})
        for machine in "x86_64", "aarch64":
            self.pretend_machine(machine)
            self.assert_succeeds(self.release)
            self.assertEqual(run(self.installed), f"for {machine}\n")
        self.pretend_machine("riscv64")
        self.assert_refuses("this machine is riscv64", self.release)

    def test_refuses_sums_that_name_no_single_tarball(self) -> None:
        sums = self.release / "SHA256SUMS"
        sums.write_text(sums.read_text() * 2)
        self.assert_refuses("lists several tarballs", self.release)
        sums.write_text("<html>Please log in.</html>\n")
        self.assert_refuses("lists no tarball", self.release)
        sums.unlink()
        self.assert_refuses("Could not get", self.release)

    def test_a_failed_download_leaves_nothing(self) -> None:
        for client in "wget", "curl":
            self.add_tool(client)
            flipped = self.serve(lambda body: body[:-1] + bytes([body[-1] ^ 1]))
            self.assert_refuses("is damaged", flipped)
            self.assert_refuses("Could not get", self.serve(lambda body: body[:1000]))
            self.assert_refuses("Could not get", f"{flipped}/missing")

    def test_a_signal_during_the_download_leaves_nothing(self) -> None:
        self.add_tool("curl")
        requested = threading.Semaphore(0)
        finished = threading.Event()

        def stall(body: bytes) -> bytes:
            requested.release()
            finished.wait()
            return b""

        address = self.serve(stall)
        self.addCleanup(finished.set)
        for number in signal.SIGHUP, signal.SIGINT, signal.SIGTERM:
            installer = self.start(address)
            self.assertTrue(requested.acquire(timeout=TIMEOUT_SECONDS))
            installer.send_signal(number)
            # A curl that survived would keep the pipe open for its timeout of a minute.
            installer.communicate(timeout=30)
            self.assertEqual(installer.returncode, 128 + number)
            self.assertEqual(self.files_in_home(), [])

    def test_a_binary_that_does_not_run_is_not_installed(self) -> None:
        self.replace_release({platform.machine(): "exit 1"})
        self.assert_refuses("doesn't run here", self.release)

    def test_a_failed_upgrade_keeps_the_installed_binary(self) -> None:
        self.replace_release({platform.machine(): "echo old"})
        self.assert_succeeds(self.release)
        self.replace_release({platform.machine(): "exit 1"})
        self.assert_refuses("doesn't run here", self.release)
        self.assertEqual(run(self.installed), "old\n")

    def assert_succeeds(self, *arguments: str | Path) -> str:
        installer = self.start(*arguments)
        output, _ = installer.communicate(timeout=TIMEOUT_SECONDS)
        self.assertEqual(installer.returncode, 0, output)
        return output

    def assert_refuses(self, message: str, source: str | Path) -> None:
        files_before = self.files_in_home()
        installer = self.start(source)
        output, _ = installer.communicate(timeout=TIMEOUT_SECONDS)
        self.assertEqual(installer.returncode, 1, output)
        self.assertIn(message, output)
        self.assertEqual(self.files_in_home(), files_before)

    def start(self, *arguments: str | Path) -> Popen[str]:
        user = NOBODY if os.geteuid() == 0 else None
        return Popen(
            ["/bin/sh", self.release / "install.sh", *arguments],
            cwd=self.home,
            # Temporary files go to the home too, so `files_in_home` shows those that are left.
            env={"HOME": str(self.home), "TMPDIR": str(self.home), "PATH": str(self.tools)},
            user=user,
            group=user,
            stdout=PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def files_in_home(self) -> list[str]:
        return sorted(str(path.relative_to(self.home)) for path in self.home.rglob("*"))

    def add_tool(self, name: str) -> None:
        program = shutil.which(name, path=os.defpath)
        assert program, f"{name} is missing"
        (self.tools / name).symlink_to(program)

    def pretend_machine(self, machine: str) -> None:
        uname = self.tools / "uname"
        uname.unlink()
        uname.write_text(f'#!/bin/sh\nif [ "$1" = -s ]; then echo Linux; else echo {machine}; fi\n')
        uname.chmod(0o755)

    def replace_release(self, commands: dict[str, str]) -> None:
        """Writes a tarball for each architecture, whose `tidelog` runs a shell command."""
        sums = ""
        for architecture, command in commands.items():
            name = f"tidelog-1.0.0+1-linux-{architecture}"
            script = f"#!/bin/sh\n{command}\n".encode()
            entry = tarfile.TarInfo(f"{name}/tidelog")
            entry.size = len(script)
            tarball = self.release / f"{name}.tar.gz"
            with tarfile.open(tarball, "w:gz") as archive:
                archive.addfile(entry, io.BytesIO(script))
            sums += f"{hashlib.sha256(tarball.read_bytes()).hexdigest()}  {tarball.name}\n"
        (self.release / "SHA256SUMS").write_text(sums)

    def serve(self, alter_tarball: Callable[[bytes], bytes]) -> str:
        """Serves the release on loopback, always with the true lengths. Returns the address."""
        release = self.release

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                # Like S3, this reads a plus sign as a space.
                file = release / unquote_plus(self.path).removeprefix("/")
                if file not in release.iterdir():
                    self.send_error(404)
                    return
                body = file.read_bytes()
                self.send_response(200)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(alter_tarball(body) if file.suffix == ".gz" else body)

            def log_message(self, format: str, *arguments: object) -> None:
                """Keeps the requests out of the test's output."""

        server = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        threading.Thread(target=server.serve_forever).start()
        self.addCleanup(server.shutdown)
        return f"http://127.0.0.1:{server.server_port}"


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    packages = Path(sys.argv.pop(1)).resolve()
    # `nobody` must be able to read the test's files.
    os.umask(0o022)
    # A shell can't trap a signal that it inherits as ignored, as under nohup. It inherits a handled
    # one with the default action.
    signal.signal(signal.SIGHUP, signal.default_int_handler)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    unittest.main(verbosity=2)
