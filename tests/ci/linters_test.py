#!/usr/bin/env python3
"""tools/dev/check-tidy and check-python find the faults in all new code, and leave old lines alone.

    linters_test.py [TEST...]     needs git, clang-tidy-22, ruff and mypy on the PATH, and so runs in .ci/run and not in tools/test
"""
import json
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
COPIED = ("tools/dev/check-tidy", "tools/dev/check-python", "tools/dev/lib/new_code.py", "tools/dev/lib/mypy.toml", ".clang-tidy", "tests/.clang-tidy",
          "pyproject.toml", ".gitignore")
CLEAN = "int clean();\n"
UNTYPED = "def old(x):\n    return x\n"


def faulty(name):
    """Returns a line of C++ with a finding of bugprone-sizeof-expression."""
    return f"inline int {name}() {{ return sizeof(sizeof(int)); }}\n"


class Project(unittest.TestCase):
    """A repository whose first commit has findings that no linter has seen."""

    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.root = Path(folder.name).resolve() / "project"
        for file in COPIED:
            (self.root / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / file, self.root / file)
        self.git("init")
        self.commit({"engine/a.cpp": '#include "engine/lone.h"\n', "engine/b.cpp": CLEAN, "engine/lone.h": CLEAN,
                     "tests/old_test.cpp": faulty("old") + 9 * CLEAN, "tools/old.py": UNTYPED})

    def git(self, *arguments):
        subprocess.run(["git", "-c", "user.name=a", "-c", "user.email=a@example.org", *arguments], cwd=self.root, check=True, capture_output=True)

    def append(self, texts):
        for file, text in texts.items():
            (self.root / file).parent.mkdir(parents=True, exist_ok=True)
            with open(self.root / file, "a") as stream:
                stream.write(text)

    def commit(self, texts):
        """Commits the `texts`, and then something else."""
        for change in texts, {"README.md": "more\n"}:
            self.append(change)
            self.git("add", ".")
            self.git("commit", "-m", "Change")

    def check(self, code, script, *arguments):
        done = subprocess.run([self.root / "tools/dev" / script, *arguments], cwd=self.root, capture_output=True, text=True, timeout=300)
        self.assertEqual((done.returncode, done.stderr), (code, ""), done.stdout)
        return done.stdout


class TidyTest(Project):
    def tidy(self, code, *flags):
        """Runs check-tidy with a build that compiles engine/ as a unity build, and each test by itself."""
        unity = self.root / "build/Unity/unity_0_cxx.cxx"
        unity.parent.mkdir(parents=True, exist_ok=True)
        unity.write_text("".join(f'#include "{source}"\n' for source in self.root.glob("engine/*.cpp")))
        outputs = {unity: "engine.o", **{test: "tests/test.o" for test in self.root.glob("tests/*.cpp")}}
        entries = [{"directory": f"{self.root}/build", "file": str(file), "command": f"g++ -std=c++23 -o {output} -c {file}"}
                   for file, output in outputs.items()]
        (self.root / "build/compile_commands.json").write_text(json.dumps(entries))
        return self.check(code, "check-tidy", "build", "--new", "build/passed", *flags)

    def test_findings_in_an_earlier_commit_fail(self):
        files = "engine/b.cpp", "engine/lone.h", "engine/unused.h", "tests/new_test.cpp", "tests/old_test.cpp", "tools/examples/new.cpp"
        self.commit({file: faulty(f"f{i}") for i, file in enumerate(files)})
        self.append({"tests/untracked_test.cpp": faulty("untracked")})
        for _ in range(2):  # A failure is not remembered as a pass.
            log = self.tidy(1)
            for file in *files, "tests/untracked_test.cpp":
                self.assertRegex(log, rf"{file}:\d+:\d+: error: .*bugprone-sizeof-expression")
            self.assertNotIn("old_test.cpp:1:", log)

    def test_old_lines_pass_in_a_moved_and_changed_file(self):
        self.git("mv", "tests/old_test.cpp", "tests/moved_test.cpp")
        self.commit({"tests/moved_test.cpp": CLEAN})
        self.assertIn("1 translation units, 0 with findings", self.tidy(0))
        self.assertIn("0 translation units", self.tidy(0))
        self.append({"tests/moved_test.cpp": faulty("later")})
        self.assertIn("moved_test.cpp:12:", self.tidy(1))

    def test_every_line_of_a_library_counts(self):
        self.append({"engine/b.cpp": faulty("old")})
        self.git("checkout", "--orphan", "other")
        self.commit({})
        self.commit({"engine/b.cpp": CLEAN})
        self.assertIn("engine/b.cpp:2:", self.tidy(1))

    def test_code_that_does_not_compile_fails(self):
        self.commit({"tests/new_test.cpp": '#include "missing.h"\n'})
        self.assertIn("file not found", self.tidy(1))

    def test_the_time_limit_leaves_out_the_oldest_changes(self):
        for name in "bca":
            self.commit({f"tests/{name}_test.cpp": CLEAN})
        log = self.tidy(0, "--minutes", "0")
        self.assertIn("3 skipped", log)
        order = subprocess.check_output(["python3", "-Bc", "import new_code; print(*new_code.new_lines())"], cwd=self.root / "tools/dev/lib", text=True)
        self.assertIn("tests/a_test.cpp tests/c_test.cpp tests/b_test.cpp", order)

    def test_a_shallow_clone_checks_the_commits_that_it_has(self):
        self.commit({"tests/new_test.cpp": faulty("f")})
        self.git("clone", "--depth=3", f"file://{self.root}", "../shallow")
        self.root = self.root.with_name("shallow")
        self.assertIn("new_test.cpp:1:", self.tidy(1))


class PythonTest(Project):
    def test_findings_in_an_earlier_commit_fail(self):
        self.commit({"tools/new.py": UNTYPED, "tools/old.py": 'count: int = "one"\n', "tools/script": "#!/usr/bin/env python3\n" + UNTYPED})
        log = self.check(1, "check-python")
        for finding in "new.py:1: .*no-untyped-def", "script:2: .*no-untyped-def", "old.py:3: .*assignment":
            self.assertRegex(log, finding)
        self.assertNotIn("old.py:1:", log)

    def test_scripts_and_tests_are_linted(self):
        self.commit({"tools/script": "#!/usr/bin/env python3\nimport os\n", "tests/new_test.py": "import sys\n"})
        log = self.check(1, "check-python")
        self.assertIn("tools/script:2", log)
        self.assertIn("tests/new_test.py:1", log)

    def test_tests_and_old_lines_need_no_annotations(self):
        self.commit({"tests/new_test.py": UNTYPED, "tools/old.py": "\n\ndef new(x: int) -> None:\n    old(x)\n"})
        self.assertIn("1 changed sources, 0 type errors", self.check(0, "check-python"))


if __name__ == "__main__":
    unittest.main()
