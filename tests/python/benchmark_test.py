"""Tests `tools/reproduce benchmark`: its rules on fixed numbers, and a tiny benchmark with a plugin."""
import gzip
import importlib.util
import json
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
import time
import unittest

import agon
import numpy as np

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.dont_write_bytecode = True
sys.path.insert(0, str(ROOT / "tools"))
from experiments import benchmark_report as report  # noqa: E402


def result(name, iid, dirichlet, traffic):
    runs = [{"algorithm": name, "settings": {}, "partition": partition, "seed": 1, "points": [{"accuracy": accuracy, "bytes": traffic}]}
            for partition, accuracy in (("iid", iid), ("dirichlet", dirichlet))]
    return report.Result([{"settings": {}, "validation": {"iid": 0}}], runs)


class Rules(unittest.TestCase):
    def test_pareto_front(self):
        points = [{"bytes": cost, "accuracy": score, "fd": score} for cost, score in [(3, 7), (1, 5), (2, 5), (1, 4), (4, 6), (5, 2)]]
        for score, expected in ("accuracy", [(1, 5), (3, 7)]), ("fd", [(1, 4), (5, 2)]):
            self.assertEqual([(point["bytes"], point[score]) for point in report.pareto_front(points, "bytes", score)], expected)

    def test_a_challenger_wins_on_both_partitions_without_more_traffic(self):
        rows = [("md-gan", 80, 82, 10), ("better", 81, 83, 10), ("only-iid", 90, 81, 1), ("costly", 90, 90, 11), ("standalone", 90, 90, 0)]
        self.assertEqual(report.challengers({row[0]: result(*row) for row in rows}, "md-gan"), ["better"])

    def test_a_trial_must_clearly_beat_the_first(self):
        for accuracies, expected in ([80, 80.4, 70], 0), ([80, 80.6, 81], 2):
            trials = [{"validation": {"iid": accuracy + 1, "dirichlet": accuracy - 1}} for accuracy in accuracies]
            self.assertIs(report.Result(trials).chosen(), trials[expected])

    def test_the_compiled_defaults_follow_from_the_record(self):
        results = report.finished(report.read(ROOT / "algorithms/experiments/comparison/benchmark.jsonl"), 3)
        self.assertEqual((ROOT / "algorithms/presets/parts/tuned.toml").read_text(), report.tuned_defaults(results, report.STYLES))


def write_dataset(folder):
    """Writes IDX files of noisy images, in which a bright row gives the class."""
    random = np.random.default_rng(0)
    for split, count in ("train", 1200), ("t10k", 200):
        labels = np.arange(count, dtype=np.uint8) % 10
        images = random.integers(0, 60, (count, 28, 28), np.uint8)
        images[np.arange(count), 2 * labels + 4] = 255
        for name, array in ("images-idx3", images), ("labels-idx1", labels):
            header = bytes([0, 0, 8, array.ndim]) + np.array(array.shape, ">u4").tobytes()
            (folder / f"{split}-{name}-ubyte.gz").write_bytes(gzip.compress(header + array.tobytes(), 1))


@unittest.skipUnless(all(map(importlib.util.find_spec, ["matplotlib", "optuna", "torch"])), "SKIPPED: needs Matplotlib, Optuna and PyTorch")
class Command(unittest.TestCase):
    def test_a_plugin_joins_and_an_interrupted_benchmark_resumes(self):
        plugin = pathlib.Path(agon.__file__).parent / "lib/libmd_gan_weighted.so"
        with tempfile.TemporaryDirectory() as name:
            folder = pathlib.Path(name)
            (folder / "data").mkdir()
            write_dataset(folder / "data")
            record = folder / "out/benchmark.jsonl"

            script = [sys.executable, ROOT / "tools/reproduce", "benchmark", "--out", record.parent]
            command = [*script, "md-gan-weighted", "--plugin", plugin, "--data", folder / "data", "--tune", "algorithm.local_steps=1:1:2",
                       "--tflop", "0.01", "--trials", "2", "--samples", "100", "--steps", "10"]
            environment = {**os.environ, "OMP_NUM_THREADS": "1"}

            def benchmark():
                subprocess.run(command, check=True, timeout=400, env=environment)
                return record.read_text().splitlines(keepends=True)

            def expect_refused(arguments, message):
                outcome = subprocess.run([*command, *arguments], timeout=400, env=environment, capture_output=True, text=True)
                self.assertNotEqual(outcome.returncode, 0)
                self.assertIn(message, outcome.stderr)
                self.assertNotIn("Traceback", outcome.stderr)

            killed = subprocess.Popen(command, env=environment, stderr=subprocess.PIPE)
            deadline = time.monotonic() + 200
            while not (record.exists() and report.read(record)) and time.monotonic() < deadline:
                time.sleep(0.05)
            killed.send_signal(signal.SIGSTOP)  # Keeps the lock, however soon its job finishes.
            try:
                expect_refused([], "another benchmark is writing")
            finally:
                killed.kill()
            killed.communicate(timeout=30)  # Returns when the job, which shares the pipe, has ended too.

            lines = benchmark()
            _, first, second, *runs = map(json.loads, lines)
            self.assertEqual(first["settings"]["algorithm.local_steps"], 1)
            self.assertNotEqual(first["settings"], second["settings"])
            self.assertEqual(sorted((run["partition"], run["seed"]) for run in runs),
                             [(partition, seed) for partition in ("dirichlet", "iid") for seed in (1, 2, 3)])
            self.assertEqual(len({run["weights_hash"] for run in runs}), 6)
            for run in runs:
                self.assertTrue(0.008 < run["points"][-1]["tflop"] < 0.0105, run)
                self.assertEqual(len({point["fd"] for point in run["points"]}), 3)
            page = (record.parent / "benchmark.md").read_text()
            self.assertEqual(page.count("| `md-gan-weighted` |"), 3)
            self.assertTrue((record.parent / "figures/benchmark-dirichlet.png").exists())

            record.write_text("".join(lines)[:-40])
            self.assertEqual(benchmark(), lines)
            subprocess.run([*script, "--draw"], check=True, timeout=400)
            self.assertEqual((record.parent / "benchmark.md").read_text(), page)

            expect_refused(["--steps", "20"], "--steps is 20, but was 10")
            expect_refused(["--tflop", "0"], "expected a positive number")
            expect_refused(["--out", record], "File exists")
            (folder / "data/t10k-labels-idx1-ubyte.gz").write_bytes(gzip.compress(b"other"))
            expect_refused([], "--data is ")
            record.write_text("".join([*lines[:2], "{oops\n", *lines[2:]]))
            expect_refused([], "line 3: expected a JSON object")


if __name__ == "__main__":
    unittest.main()
