#!/usr/bin/env python3
"""tools/to-tensorboard: what TensorBoard itself reads of a run that was converted, went on, and was converted again.

    tensorboard_test.py BUILD     a folder with bin/agon; exit code 77: no Python with tensorboard here
"""
import json
import math
import os
import pathlib
import subprocess
import sys
import tempfile

ROOT = os.path.abspath(os.path.join(os.path.dirname(__file__), "../.."))
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(ROOT, "tools", "dev", "lib"))
import interpreter  # noqa: E402

if not interpreter.with_modules("tensorboard"):
    print("skipped: no Python here has tensorboard: pip install tensorboard")
    sys.exit(77)
interpreter.require("tensorboard")
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator  # noqa: E402


def agon(*arguments):
    subprocess.run([os.path.join(sys.argv[1], "bin", "agon"), *arguments, "--quiet"], check=True, timeout=100, stdout=subprocess.DEVNULL)


def convert(*arguments):
    return subprocess.run([sys.executable, os.path.join(ROOT, "tools", "to-tensorboard"), *arguments], capture_output=True, text=True, timeout=100)


def expect_shown(run, logs, iterations):
    converted = convert(run, "--out", logs)
    assert converted.returncode == 0, converted.stderr
    board = EventAccumulator(str(logs / run.name), size_guidance={"images": 0}).Reload()
    records = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines() if line.endswith("}")]
    for kind, tag in (("evaluation", "scores/high_quality"), ("log", "training/loss_generator")):
        shown, written = board.Scalars(tag), [record[tag.split("/")[1]] for record in records if record["kind"] == kind]
        assert [event.step for event in shown] == iterations, shown
        assert all(math.isclose(event.value, value, rel_tol=1e-6) for event, value in zip(shown, written, strict=True)), (shown, written)
    images = {event.step: event.encoded_image_string for event in board.Images("samples")}
    assert images == {i: (run / "samples" / f"{i:06}.png").read_bytes() for i in iterations}, list(images)


with tempfile.TemporaryDirectory() as name:
    folder = pathlib.Path(name)
    ring = folder / "ring"
    agon("train", "standalone-ring-mlp", "--iterations", "200", "--out", ring, *(f"--set=run.{what}_every=100" for what in ("log", "evaluate", "sample")))
    expect_shown(ring, folder / "logs", [100, 200])

    agon("train", "--resume", ring, "--iterations", "300")
    with open(ring / "metrics.jsonl", "a", encoding="utf-8") as file:
        file.write('{"kind": "log", "iter')  # as while a run writes
    expect_shown(ring, folder / "logs", [100, 200, 300])

    for wrong, message in (([ring, "--out", folder], "is a run itself"), ([folder / "none", "--out", folder / "logs"], "cannot read")):
        refused = convert(*wrong)
        assert refused.returncode == 1 and message in refused.stderr, refused.stderr
print("TensorBoard reads what the run has written")
