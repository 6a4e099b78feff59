#!/usr/bin/python3
"""Trains the papers' presets for a few iterations, and compares the weights' hashes with recorded ones.

    weights_test.py BUILD [--record] [PRESET...]

A refactoring must keep every hash. If one has to change, record it in a commit of its own that says why. GEMM kernels
round differently on other processors, so the test skips there (exit code 77); record on the base commit to use it.
"""
import json
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np

AGON = Path(sys.argv[1]).resolve() / "bin/agon"
RECORD = Path(__file__).with_name("weights_hashes.json")
SHAPES = {"mnist": (1, 28, 28), "cifar10": (3, 32, 32), "celeba": (3, 128, 128), "celeba64": (3, 64, 64)}


def agon(*arguments):
    done = subprocess.run([AGON, *map(str, arguments)], capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    return done.stdout


def weights_hash(preset, data, overrides, folder):
    """Trains on 48 images, so that swaps and rounds happen within a few iterations."""
    path = folder / f"{data}.npz"
    if not path.exists():
        index = np.arange(48 * np.prod(SHAPES[data]), dtype=np.uint64)
        images = ((index * index * 2654435761) >> 13).astype(np.uint8).reshape(48, *SHAPES[data])
        np.savez(path, images=images, **({} if data.startswith("celeba") else {"labels": np.arange(48) % 10}))
    settings = ["run.evaluate_every=0", "run.sample_every=0", "run.checkpoint_every=0", "run.threads=1", "run.iterations=5",
                "algorithm.batch_size=4", *overrides]
    summary = agon("train", preset, "--data", path, "--hold-out", "no", "--device", "cpu", "--quiet", "--json",
                   "--out", tempfile.mkdtemp(dir=folder), *(word for setting in settings for word in ("--set", setting)))
    return json.loads(summary.splitlines()[-1])["weights_hash"]


def main():
    record = json.loads(RECORD.read_text())
    processor = next(line for line in open("/proc/cpuinfo") if line.startswith(("model name", "CPU part"))).split(": ")[1].strip()
    processor += ", AVX-512" if " avx512vl" in Path("/proc/cpuinfo").read_text() else ""
    records = "--record" in sys.argv
    if processor != record["processor"] and not records:
        print(f"skipped: needs another CPU: the hashes were recorded on {record['processor']}, not on {processor}")
        return 77
    only = [word for word in sys.argv[2:] if word != "--record"]
    changed = []
    with tempfile.TemporaryDirectory() as folder:
        for row in record["runs"]:
            preset, data, overrides, expected = row
            if not only or preset in only:
                row[3] = weights_hash(preset, data, overrides.split(), Path(folder))
                changed += [f"{preset} {overrides}: expected {expected}, got {row[3]}"] * (row[3] != expected)
    print(*changed, f"{len(changed)} hashes changed", sep="\n")
    if records:
        rows = ",\n".join(map(json.dumps, record["runs"]))
        RECORD.write_text(f'{{"processor": {json.dumps(processor)}, "runs": [\n{rows}\n]}}\n')
    return bool(changed) and not records


if __name__ == "__main__":
    sys.exit(main())
