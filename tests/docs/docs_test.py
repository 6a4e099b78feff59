#!/usr/bin/env python3
"""Runs the commands of the README and the documentation. Usage: tests/docs/docs_test.py BUILD [PAGE.md ...]

The ```sh blocks of a page run in order, as one `bash -e` script, in a fresh folder with small example data (see make_data).
`agon` on the PATH is this script, which shortens training and calls the real program. A block after the line
`<!-- not run: REASON -->` is not executed, but its agon commands and flags must exist.
A block after the line `<!-- from: FILE -->` must be a part of that file, apart from its indentation.

Each key in docs/reference/keys.md, and each flag in docs/reference/commands.md and of agon-bench, must be used by a preset,
a guide or an experiment. Pass these two pages to check only that.
"""
import collections
import json
import os
import pathlib
import re
import shutil
import signal
import struct
import subprocess
import sys
import tempfile
import time
import zlib

try:
    import tomllib
except ImportError:  # before Python 3.11
    from pip._vendor import tomli as tomllib

ROOT = pathlib.Path(__file__).resolve().parents[2]
TIMEOUT = 240  # seconds per page
ITERATIONS = 4
PAGES_BESIDE_CODE = ("README.md", "kernels/cpu/README.md", "tools/examples/stylegan2.md")
# The presets, the guides and the experiments. The reference does not count, because it lists everything.
USERS_OF_OPTIONS = """
    algorithms/presets/**/*.toml algorithms/settings/auto/auto_*.cpp algorithms/settings/auto/recipes.cpp tools/examples/**/*
    README.md docs/tutorial.md docs/*.ipynb docs/how-to/*.md docs/concepts/*.md docs/results/*.md
    algorithms/experiments/**/*.toml tools/experiments/*.py tools/experiments/reports/*.md
    tools/device-check tools/dev/lib/device-check/* tools/deploy/*""".split()
# The options that stay although none of these uses them, and why.
UNUSED_OPTIONS = {
    "run.plugins": "A run writes this record for itself.",
    "run.rescheduled": "A run writes this record for itself.",
    "data.split_version": "A run records in it the rules of its held-out split.",
    "run.device": "--device sets it.",
    "world.ranks": "agon serve records in it which site runs each worker.",
    "generator.epsilon": "It is a basic argument of Adam, which comparisons with PyTorch and between devices must raise.",
    "discriminator.feature_cache": "It limits memory, and lets agon check and the tests reach the uncached path with small data.",
    "eval.size": "The audit sets it, and the tests need it to run pretrained models quickly.",
    "--epochs": "The tests need it to train a feature extractor quickly.",
    "--label": "It is the only remedy if agon project has too many classes to search.",
    "--save-stats": "Scripts depend on it to exchange statistics with other implementations of FID.",
}


def run_shortened(arguments):
    """Replaces this process by agon, with training cut to a few iterations."""
    command = arguments[arguments.index("--") + 1] if "--" in arguments else next(iter(arguments), "")
    if command in ("train", "serve") and "--help" not in arguments:
        # Training a feature extractor on all of `strokes` would take minutes.
        arguments = ["my-images" if argument == "strokes" else argument for argument in arguments]
        for flag in {"--iterations", "--minutes"} & set(arguments):
            at = arguments.index(flag)
            del arguments[at:at + 2]
        arguments += ["--iterations", str(2 * ITERATIONS if "--resume" in arguments else ITERATIONS)]
        if any(argument.startswith("tools/examples/networks/") for argument in arguments):
            arguments += ["--set", "eval.extractor=random", "eval.samples=20"]
        if "lipizzaner-ring-mlp" in arguments:  # Its iterations are epochs.
            arguments += ["--set", "data.fraction=0.01"]
    elif command == "sample" and "--count" in arguments:
        at = arguments.index("--count") + 1
        arguments[at] = str(min(int(arguments[at]), 200))
    elif command == "sweep" and "--help" not in arguments:
        arguments += ["--set", f"run.iterations={ITERATIONS}"]
    elif command in ("audit", "release") and "--help" not in arguments:
        arguments += ["--steps", "10"]
        if arguments[1].startswith(("runs/", "generator")):
            arguments += ["--samples", "200"]
    os.execv(os.environ["AGON_UNDER_TEST"], [os.environ["AGON_UNDER_TEST"], *arguments])


def make_data(folder, agon):
    """Writes my-images/, sites/hospital-{a,b,c}/ and data/mnist/ with images of the built-in dataset `strokes`."""
    packed = folder / "strokes.safetensors"
    subprocess.run([agon, "data", "synth", "strokes", packed, "--count", "1200"], check=True, stdout=subprocess.DEVNULL, timeout=60)
    content = packed.read_bytes()
    start = 8 + struct.unpack("<Q", content[:8])[0]
    header = json.loads(content[8:start])
    images, labels = (content[start:][slice(*header[name]["data_offsets"])] for name in ("images", "labels"))
    labels = labels[::4]  # int32, little-endian

    def png(i):
        rows = b"".join(b"\0" + images[at:at + 28] for at in range(784 * i, 784 * (i + 1), 28))
        chunks = [b"IHDR" + struct.pack(">2I5B", 28, 28, 8, 0, 0, 0, 0), b"IDAT" + zlib.compress(rows), b"IEND"]
        return b"\x89PNG\r\n\x1a\n" + b"".join(struct.pack(">I", len(c) - 4) + c + struct.pack(">I", zlib.crc32(c)) for c in chunks)

    for name, indices in {"my-images": range(600), **{f"sites/hospital-{s}": range(600 + n, 1200, 3) for n, s in enumerate("abc")}}.items():
        for i in indices:
            (folder / name / str(labels[i])).mkdir(parents=True, exist_ok=True)
            (folder / name / str(labels[i]) / f"{i}.png").write_bytes(png(i))
    (folder / "data/mnist").mkdir(parents=True)
    for split, begin, end in (("train", 0, 1000), ("t10k", 1000, 1200)):
        (folder / f"data/mnist/{split}-images-idx3-ubyte").write_bytes(struct.pack(">4I", 0x803, end - begin, 28, 28) + images[784 * begin:784 * end])
        (folder / f"data/mnist/{split}-labels-idx1-ubyte").write_bytes(struct.pack(">2I", 0x801, end - begin) + labels[begin:end])


def unknown_flags(block, agon):
    """Yields an error for each agon command or flag in `block` that the program's help does not list."""
    for line in re.findall(r"(?:^|\s)agon ([a-z].*)", re.sub(r"\\\n|(?<!\S)#.*", " ", block)):
        for part in re.split(r"[|&;]", line)[0].split(" -- "):
            words = part.split()
            result = subprocess.run([agon, *words[:2 if words[0] == "data" else 1], "--help"], capture_output=True, text=True, timeout=60)
            if f"agon {words[0]} " not in result.stdout:
                yield f"unknown command: agon {part}"
            yield from (f"unknown flag {flag}: agon {part}" for flag in re.findall(r"(?<!\S)--[a-z-]+", part) if flag not in result.stdout)


def stale_excerpts(text):
    """Yields an error for each block in `text` that differs from the file that it quotes."""
    def unindented(lines):
        return re.sub(r"(?m)^ +", "", lines)

    for name, block in re.findall(r"(?ms)^<!-- from: (\S+) -->\n+```\w*\n(.*?)^```", text):
        if unindented(block) not in unindented((ROOT / name).read_text()):
            yield f"this block is not in {name}; copy it from there:\n{block}"


def dotted_keys(table, prefix=""):
    """Yields the full name of each value in a TOML table."""
    for name, value in table.items():
        yield from dotted_keys(value, f"{prefix}{name}.") if isinstance(value, dict) else [prefix + name]


def text_with_options(path):
    """Returns the text of a file in which to search for keys and flags. In C++, these are only the string literals."""
    text = path.read_text(errors="replace")
    if path.suffix == ".cpp":
        return " ".join(re.findall(r'"(?:\\.|[^"\\\n])*"', text))
    return " ".join([text, *dotted_keys(tomllib.loads(text))]) if path.suffix == ".toml" else text


def commands_by_flag(page, bench):
    """Returns the last word of each command that has a flag, from the reference `page` and the help of agon-bench."""
    def help_of(*words):
        return subprocess.run([bench, *words, "--help"], capture_output=True, text=True, timeout=60, check=True).stdout

    commands = collections.defaultdict(set)
    for section in re.split(r"(?m)^#{2,} ", page)[1:]:
        for flag in re.findall(r"(?m)^\| [^|]*?(--\w[\w-]*)", section):
            commands[flag].add(section.split("\n")[0].split()[-1])
    for text in help_of(), *map(help_of, re.findall(r"(?m)^  (\w+)  ", help_of())):
        for flag in re.findall(r"(?m)^ +(--\w[\w-]*)", text):
            commands[flag].add("bench")
    return commands


def unused_options(page, agon):
    """Yields an error for each key or flag on a page of the reference that is used nowhere, and for each stale exception."""
    texts = [text_with_options(path) for pattern in USERS_OF_OPTIONS for path in ROOT.glob(pattern) if path.is_file()]
    keys = set(re.findall(r"(?m)^\| `(\w+\.\w+)`", (ROOT / "docs/reference/keys.md").read_text()))

    def has_key(key):
        """Counts the flag of a data.* key as that key, and the same key of both networks as one."""
        section, name = key.split(".")
        pattern = rf"{'(generator|discriminator)' if section in ('generator', 'discriminator') else section}\.{name}(?![\w(])"
        if section == "data":
            pattern += rf"|--{name.replace('_', '-')}(?![\w-])"
        return any(re.search(pattern, text) for text in texts)

    def has_flag(flag, commands):
        """Counts only files that also name one of the `commands`, because other programs have flags of the same names."""
        return any(re.search(rf"{flag}(?![\w-])", text) and re.search(rf"\b({'|'.join(commands)})\b", text) for text in texts)

    if page.name == "keys.md":
        used = {key: has_key(key) for key in keys if key.replace("discriminator.", "generator.") not in keys - {key}}
    else:
        flags = commands_by_flag(page.read_text(), agon + "-bench")
        used = {flag: has_flag(flag, commands) for flag, commands in flags.items() if "data." + flag[2:].replace("-", "_") not in keys}
    for name in sorted(used):
        if not used[name] and name not in UNUSED_OPTIONS:
            yield f"no preset, guide or experiment uses {name}; remove it, or show it where a reader needs it"
    for name in UNUSED_OPTIONS:
        if name.startswith("--") == (page.name != "keys.md") and used.get(name, True):
            yield f"{name} is used or no longer exists; remove it from UNUSED_OPTIONS"


def run_page(page, shared, environment):
    """Returns the errors of one page, and the number of blocks that were run."""
    errors, script = [*stale_excerpts(page.read_text())], []
    for not_run, block in re.findall(r"(?ms)^(<!-- not run: [^\n]+-->\n+)?```sh\n(.*?)^```", page.read_text()):
        if not_run:
            errors += unknown_flags(block, environment["AGON_UNDER_TEST"])
        else:
            script.append(block)
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile("w+", errors="replace") as log:
        for name in ("my-images", "sites") if script else ():  # Their tables must not lead through a link.
            shutil.copytree(shared / name, f"{folder}/{name}", copy_function=os.link)
        for name in ("data", "build", "tools", "algorithms"):
            os.symlink(shared / name, f"{folder}/{name}")
        shell = subprocess.Popen(["bash", "-exo", "pipefail", "-c", "".join(script)], cwd=folder, env=environment, stdin=subprocess.DEVNULL,
                                 stdout=log, stderr=log, start_new_session=True)
        try:
            status = shell.wait(TIMEOUT)
        except subprocess.TimeoutExpired:
            status = "timeout"
        try:
            os.killpg(shell.pid, signal.SIGKILL)  # also what the page left running in the background
        except ProcessLookupError:
            pass
        log.seek(0)
        output = log.read()
    # Background commands do not fail the script.
    if status != 0 or re.search(r"(?m)^(agon: )?error\b", output):
        errors.append(f"exit status {status}:\n{output[-3000:]}")
    return errors, len(script)


def main():
    build = pathlib.Path(sys.argv[1]).resolve()
    pages = [pathlib.Path(name) for name in sys.argv[2:]] or [*(ROOT / name for name in PAGES_BESIDE_CODE), *sorted((ROOT / "docs").rglob("*.md"))]
    failed = total = 0
    with tempfile.TemporaryDirectory() as folder:
        shared = pathlib.Path(folder)
        make_data(shared, build / "bin/agon")
        for name, target in {"build": build, "tools": ROOT / "tools", "algorithms": ROOT / "algorithms", "agon": __file__}.items():
            os.symlink(os.path.abspath(target), shared / name)
        environment = {**os.environ, "PATH": f"{shared}:{build}/bin:{os.environ['PATH']}", "AGON_CACHE": f"{shared}/cache",
                       "XDG_STATE_HOME": f"{shared}/state", "AGON_UNDER_TEST": str(build / "bin/agon"), "AGON_DATA": ""}
        for page in pages:
            start = time.monotonic()
            errors, blocks = run_page(page, shared, environment)
            lists_options = page.name in ("keys.md", "commands.md")
            if lists_options:
                errors += unused_options(page, environment["AGON_UNDER_TEST"])
            if errors or blocks or lists_options:
                print(f"{'FAILED' if errors else 'ok':6} {time.monotonic() - start:5.1f} s  {blocks:2} blocks  {page}", *errors, sep="\n", flush=True)
            failed += bool(errors)
            total += blocks + lists_options
    return failed > 0 or total == 0


if __name__ == "__main__":
    sys.exit(run_shortened(sys.argv[1:]) if os.path.basename(sys.argv[0]) == "agon" else main())
