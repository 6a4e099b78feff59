"""Tells the linters which lines are new: those that differ from BASE, the last commit before all code was linted."""
import re
import subprocess
import sys
from collections.abc import Container
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
BASE = "5081e517e892ace2c96a02cbf33a6186ba9b9f3e"
ALL_LINES = range(sys.maxsize)


def git(*arguments: str) -> str:
    """Returns the output of a git command in the repository's root."""
    return subprocess.check_output(["git", "-c", "core.quotePath=false", *arguments], cwd=ROOT, text=True, errors="replace")


def files(*selection: str) -> list[str]:
    """Returns the existing files that the options `selection` of git ls-files select, relative to ROOT."""
    return [file for file in git("ls-files", "-z", "--exclude-standard", *selection).split("\0") if (ROOT / file).is_file()]


def base_commit() -> str:
    """Returns BASE, or the oldest commit of a checkout that lacks it."""
    if subprocess.run(["git", "cat-file", "-e", BASE + "^{commit}"], cwd=ROOT, capture_output=True).returncode == 0:
        return BASE
    oldest = git("rev-list", "--first-parent", "--max-parents=0", "HEAD").strip()
    print(f"This checkout lacks commit {BASE[:8]}, so only the changes after its oldest commit, {oldest[:8]}, count as new.", flush=True)
    return oldest


def new_lines() -> dict[str, Container[int]]:
    """Returns the numbers of the new lines of each changed file, the most recently changed file first.

    Uncommitted and untracked files count too. The lines of a moved file stay old.
    """
    base = base_commit()
    changed: dict[str, set[int]] = {}
    diff = git("diff", "--no-ext-diff", "--no-color", "--dst-prefix=b/", "--unified=0", "--inter-hunk-context=0", "--find-renames", "-l0", base, "--")
    for section in re.split(r"(?m)^diff --git ", diff):
        if name := re.search(r"(?m)^\+\+\+ b/(.*?)\t?$", section):
            hunks = re.findall(r"(?m)^@@ \S+ \+(\d+)(?:,(\d+))? @@", section)
            changed[name[1]] = {int(first) + i for first, count in hunks for i in range(int(count or 1))}
    recent = git("diff", "--name-only", "HEAD", "--") + git("log", "--name-only", "--no-renames", "--format=", f"{base}..HEAD", "--")
    lines: dict[str, Container[int]] = dict.fromkeys(files("--others"), ALL_LINES)
    return lines | {file: changed[file] for file in [*recent.split("\n"), *changed] if file in changed}
