"""Tests that scripts/test and .ci/run hide no failure, and that their summaries explain it."""

import os
import select
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TIMEOUT_SECONDS = 120
PASSING = "echo 'test a::b ... ok'; echo 'test result: ok. 1 passed; 0 failed'"
FAILING = r"""
printf 'test a::b ... FAILED\n\nfailures:\n\n---- a::b stdout ----\n'
printf 'bytes \0 \377\nTIDELOG_SEED=17\nthread a::b panicked at a.rs:1:\nthe cause\n\n'
printf 'failures:\n    a::b\n\ntest result: FAILED. 0 passed; 1 failed\n'
exit 101
"""
# Leaves a process behind that holds the script's output, and the pipe that the test watches.
LEAVE_A_PROCESS = 'exec 8>"$WATCHED"; sleep 600 >/dev/null & echo >&8'


class Scripts(unittest.TestCase):
    """Runs copies of the scripts, with mocks for the test binaries and the other programs."""

    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for folder in ["scripts", ".ci"]:
            shutil.copytree(ROOT / folder, self.root / folder)
        subprocess.run(["git", "init", "-q", self.root], check=True)
        self.mock("scripts/setup", "true")
        self.mock("scripts/lint", "true")
        self.mock("bin/chrt", "true")  # at idle priority, a busy machine would starve the mocks
        os.mkfifo(self.root / "watched")
        self.watched = os.open(self.root / "watched", os.O_RDONLY | os.O_NONBLOCK)
        self.addCleanup(os.close, self.watched)
        self.environment = os.environ | {
            "CARGO_TARGET_DIR": str(self.root / "target"),
            "PATH": f"{self.root}/bin:{os.environ['PATH']}",
            "WATCHED": str(self.root / "watched"),
            "BUILT_EXECUTABLES": "",
        }

    def mock(self, path: str, code: str) -> None:
        program = self.root / path
        program.parent.mkdir(exist_ok=True)
        program.write_text(f"#!/usr/bin/env bash\n{code}\n")
        program.chmod(0o755)

    def mock_test_binaries(self, **code: str) -> None:
        rows = ["server/tidelog\tfalse\t.\t/bin/true\n"]
        lists = 'case "$*" in --list*--ignored) exit ;; --list*) echo "a::b: test"; exit ;; esac'
        for name in ["quorum", "replication", "node"]:
            self.mock(name, f"{lists}\n{code.get(name, PASSING)}")
            rows.append(f"tests/{name}\ttrue\t{self.root}\t{self.root / name}\n")
        (self.root / "executables").write_text("".join(rows))
        self.environment["BUILT_EXECUTABLES"] = str(self.root / "executables")

    def start(self, line: str) -> "subprocess.Popen[bytes]":
        return subprocess.Popen(line.split(), cwd=self.root, env=self.environment,
                                stdout=subprocess.PIPE, stderr=subprocess.STDOUT)

    def assert_fails(self, script: "subprocess.Popen[bytes]", *expected: str) -> str:
        output = script.communicate(timeout=TIMEOUT_SECONDS)[0].decode(errors="replace")
        self.assertNotEqual(script.returncode, 0, output)
        self.assertIn("== summary", output)
        summary = output.rpartition("== summary")[2]
        for text in expected:
            self.assertIn(text, summary)
        return summary

    def read_watched(self) -> bytes:
        """Waits for a line, or until no process has the pipe open any more."""
        self.assertTrue(select.select([self.watched], [], [], TIMEOUT_SECONDS)[0])
        return os.read(self.watched, 1)

    def test_a_binary_that_cannot_list_its_tests_fails_the_run(self) -> None:
        self.mock_test_binaries()
        self.mock("replication", "echo 'a library is missing'; exit 127")
        self.assert_fails(self.start("scripts/test --all clusters"), "a library is missing",
                          "FAILED   tests/replication", "passed   tests/node")

    def test_a_failure_with_binary_output_keeps_its_cause_and_its_seed(self) -> None:
        self.mock_test_binaries(node=FAILING)
        self.assert_fails(self.start("scripts/test --all clusters"), "the cause", "Load average",
                          "TIDELOG_SEED=17 scripts/test --all tests/node a::b",
                          "2 passed, 1 failed")

    def test_a_crash_hides_no_earlier_failure_and_leaves_no_process(self) -> None:
        self.mock_test_binaries(node=f"echo 'test a::b ... FAILED'; {LEAVE_A_PROCESS}; kill -9 $$")
        self.assert_fails(self.start("scripts/test --all clusters"), "FAILED   tests/node a::b",
                          "exit status 137")
        self.assertEqual([self.read_watched(), self.read_watched()], [b"\n", b""])

    def test_a_failed_step_shows_the_compilers_first_error_and_leaves_no_process(self) -> None:
        errors = "echo 'error[E0308]: bad' >&2; seq 99 >&2"
        self.mock("bin/cargo", f"{errors}; {LEAVE_A_PROCESS}; exit 1")
        self.assert_fails(self.start("scripts/test build"), "error[E0308]: bad", "Load average")
        self.assertEqual([self.read_watched(), self.read_watched()], [b"\n", b""])

    def test_a_terminated_run_prints_its_summary_and_ends_its_step(self) -> None:
        self.mock("bin/cargo", f"{LEAVE_A_PROCESS}; wait")
        for line in ["scripts/test build", ".ci/run build"]:
            with open(self.root / "watched", "wb"):  # so that a reader waits for the line
                script = self.start(line)
                self.assertEqual(self.read_watched(), b"\n")
            script.terminate()
            self.assert_fails(script, f"FAILED   {line} ended early")
            self.assertEqual(self.read_watched(), b"")

    def test_a_stage_that_fails_outside_a_step_is_explained_and_the_others_run(self) -> None:
        self.mock("scripts/test", 'if [ "$*" = build ]; then echo "no compiler"; exit 1; fi')
        self.assert_fails(self.start(".ci/run"), "FAILED   stage quick-build", "no compiler",
                          "Load average", "stage    simulator", "stage    soak")

    def test_later_stages_do_not_repeat_a_failed_build(self) -> None:
        self.mock("bin/cargo", f"echo \"$*\" >>{self.root}/builds; exit 1")
        self.assert_fails(self.start(".ci/run"), "FAILED   stage build", "FAILED   stage clusters")
        self.assertEqual((self.root / "builds").read_text().count("--test=quorum"), 1)


class Excerpts(unittest.TestCase):
    def test_a_quoted_panic_does_not_displace_the_error_that_quotes_it(self) -> None:
        output = "==== log of a\nlast\n==== end of log\nFAILED: it exited\nmain panicked at a.rs\n"
        program = ["python3", f"{ROOT}/scripts/python/failure_excerpt.py", "/dev/stdin"]
        self.assertEqual(subprocess.check_output(program, input=output, text=True),
                         "FAILED: it exited\nmain panicked at a.rs\n"
                         "The end of the log of a:\n  last\n")


if __name__ == "__main__":
    unittest.main()
