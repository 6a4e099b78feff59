#!/usr/bin/env python3
"""Runs the commands of the README and the documentation. Usage: tests/docs/docs_test.py BUILD [PAGE.md ...]

The ```sh blocks of a page run in order, as one `bash -e` script, in a fresh folder with small example data (see make_data).
`agon` on the PATH is this script, which shortens training and calls the real program. A block after the line
`<!-- not run: REASON -->` is not executed, but its agon commands and flags must exist.
A block after the line `<!-- from: FILE -->` must be a part of that file, apart from its indentation.
"""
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

ROOT = pathlib.Path(__file__).resolve().parents[2]
TIMEOUT = 240  # seconds per page
ITERATIONS = 4
PAGES_BESIDE_CODE = ("README.md", "kernels/cpu/README.md", "tools/examples/stylegan2.md")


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
            if errors or blocks:
                print(f"{'FAILED' if errors else 'ok':6} {time.monotonic() - start:5.1f} s  {blocks:2} blocks  {page}", *errors, sep="\n", flush=True)
            failed += bool(errors)
            total += blocks
    return failed > 0 or total == 0


if __name__ == "__main__":
    sys.exit(run_shortened(sys.argv[1:]) if os.path.basename(sys.argv[0]) == "agon" else main())
