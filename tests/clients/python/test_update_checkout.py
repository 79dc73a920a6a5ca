"""Tests that the copy in which CI builds never hides a change from cargo."""

import os
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]


class UpdateCheckout(unittest.TestCase):
    def setUp(self) -> None:
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.tree, self.copy = folder / "tree", folder / "copy"
        self.binary = self.copy / "target/debug/example"
        (self.tree / "src").mkdir(parents=True)
        (self.tree / ".gitignore").write_text("/target\n")
        (self.tree / "Cargo.toml").write_text('[package]\nname = "example"\nedition = "2024"\n')
        self.write_program("old")
        self.assertEqual(self.update_and_run(), "old")

    def write_program(self, word: str) -> None:
        source = self.tree / "src/main.rs"
        source.write_text(f'fn main() {{ print!("{word}"); }}')
        os.utime(source, (1, 1))

    def update_and_run(self) -> str:
        subprocess.run([ROOT / "scripts/lib/update-checkout", self.tree, self.copy], check=True)
        flags = [f"--manifest-path={self.copy}/Cargo.toml", f"--target-dir={self.copy}/target"]
        # In CI, a build at idle priority may hold the lock of the usual home for minutes.
        environment = os.environ | {"CARGO_HOME": str(self.tree.parent / "cargo")}
        return subprocess.check_output(["cargo", "run", "-q", *flags], cwd=ROOT, env=environment,
                                       text=True)

    def test_a_changed_file_of_the_same_size_and_old_date_is_rebuilt(self) -> None:
        self.write_program("new")
        self.assertEqual(self.update_and_run(), "new")

    def test_an_unchanged_file_with_a_new_date_is_not_rebuilt(self) -> None:
        built = self.binary.stat().st_mtime_ns
        (self.tree / "src/main.rs").touch()
        self.update_and_run()
        self.assertEqual(self.binary.stat().st_mtime_ns, built)

    def test_a_change_is_rebuilt_after_the_clock_has_gone_back(self) -> None:
        tomorrow = time.time() + 86400
        for path in self.copy.rglob("*"):
            os.utime(path, (tomorrow, tomorrow))
        self.write_program("new")
        self.assertEqual(self.update_and_run(), "new")

    def test_a_deleted_file_leaves_the_copy(self) -> None:
        (self.copy / "build.rs").write_text("fn main() { panic!(); }")
        self.assertEqual(self.update_and_run(), "old")


if __name__ == "__main__":
    unittest.main()
