#!/usr/bin/env python3
"""The check at the end of a run: when it speaks, and what other commands make of it.

    final_check_test.py BUILD [TEST...]     a folder with bin/agon
"""
import json
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools/dev/lib"))
import interpreter  # noqa: E402

interpreter.require_or_skip("numpy")
import numpy as np  # noqa: E402

BUILD = Path(sys.argv.pop(1)).absolute()
SMALL = """
run = {threads = 1, evaluate_every = 0, sample_every = 0, device = "cpu"}
algorithm = {name = "cyclic", batch_size = 4, local_steps = 100}
gan.latent_dim = 4
generator.layers = ["linear 8", "relu", "linear 64", {layer = "reshape", height = 8, width = 8, channels = 1}, "tanh"]
discriminator.layers = ["flatten", "linear 8", "leaky_relu 0.2", "linear heads"]
"""
COLLAPSE = "--set generator.weight_clip=1e-9"
RELEASE = "--steps 10 --samples 100 --max-workers 0 --extractor none --threads 1 --json"


class FinalCheck(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.folder / "small.toml").write_text(SMALL)
        (self.folder / "sites").mkdir()
        random = np.random.default_rng(0)
        for site in "ab":
            np.savez(self.folder / f"sites/{site}.npz", images=random.integers(0, 256, (300, 1, 8, 8), np.uint8), labels=np.arange(300) % 2)

    def agon(self, words, code=0):
        done = subprocess.run([BUILD / "bin/agon", *words.split()], cwd=self.folder, capture_output=True, text=True, timeout=120)
        self.assertEqual(done.returncode, code, done.stderr)
        return done

    def finding(self, words, before=""):
        done = self.agon(f"{before} train small.toml --json {words}")
        found = json.loads(done.stdout.splitlines()[-1]).get("collapse", "")
        self.assertIn(found, done.stderr)
        return found

    def test_counts_steps_on_any_placement(self):
        sites = f"--set data.sites=sites {COLLAPSE}"
        self.assertEqual(self.finding(f"{sites} algorithm.local_steps=50 --iterations 2 --out short"), "")
        found = self.finding(f"{sites} --iterations 2")
        self.assertIn("the generator has collapsed", found)
        self.assertEqual(self.finding(f"{sites} --iterations 2 --out launched", before="launch --ranks 3 --"), found)

    def test_each_site_keeps_its_look_and_its_classes(self):
        random = np.random.default_rng(0)
        for site, count in ("a", 100), ("b", 150):  # The smaller site has a frame, and lacks class 2.
            images = random.integers(150, 220, (count, 1, 4, 4), np.uint8).repeat(8, 2).repeat(8, 3)
            images[:, :, :, :4] *= site == "b"
            np.savez(self.folder / f"sites/{site}.npz", images=images, labels=np.arange(count) % (2 if site == "a" else 3))
        train = "train --json --set data.sites=sites run.threads=1 run.evaluate_every=0 run.sample_every=0 run.device=cpu"
        self.agon(f"{train} run.tflop=0.2 --out run")
        for label, share in (0, 0.5), (1, 0.5), (2, 0):
            self.agon(f"sample run --count 400 --labels {label} --out {label}.npz")
            framed = np.load(self.folder / f"{label}.npz")["arr_0"].reshape(400, 32, 32)[:, :, :4].mean((1, 2)) < 90
            self.assertAlmostEqual(framed.mean(), share, delta=0.12)

        np.savez(self.folder / "sites/c.npz", images=images, labels=np.arange(count) % 2)
        wrong = '--set generator.layers=[{layer="worker_one_hot",workers=2}]'
        self.assertIn("is for 2 workers", self.agon(f"{train} {wrong} --out other", code=2).stderr)
        grown = f"{train} generator.init_from=run algorithm.local_steps=2 --iterations 4 --out"
        here, apart = (json.loads(self.agon(words).stdout.splitlines()[-1]) for words in (f"{grown} here", f"launch --ranks 3 -- {grown} apart"))
        self.assertEqual(here["weights_hash"], apart["weights_hash"])

    def test_a_failed_run_is_released_only_by_force(self):
        self.finding(f"--data sites/a.npz --workers 2 --iterations 2 --out run {COLLAPSE}")
        for source in "run", "run/generator.safetensors":
            self.assertIn("has collapsed", self.agon(f"release {source} --out release {RELEASE}", code=5).stderr)
        self.agon("export run --out model/")
        self.assertIn("at the end of training", (self.folder / "model/README.md").read_text())
        self.assertIn("unusable", self.agon(f"release model --out release {RELEASE}", code=5).stderr)
        self.assertFalse((self.folder / "release").exists())
        self.assertEqual(json.loads(self.agon(f"release run --out release --force {RELEASE}").stdout.splitlines()[-1])["verdict"], "review")
        self.assertIn("at the end of training", (self.folder / "release/README.md").read_text())

    def test_memorized_labels_make_a_useless_teacher(self):
        images = np.random.default_rng(0).integers(0, 256, (10, 1, 2, 2), np.uint8).repeat(4, 2).repeat(4, 3).repeat(10, 0)
        for flipped in 0, 1:  # Held-out images with the opposite labels cannot be guessed.
            labels = np.arange(100) // 10 % 2
            np.savez(self.folder / "data.npz", train_images=images, train_labels=labels, test_images=images, test_labels=labels ^ flipped)
            found = self.finding(f"--data data.npz --workers 1 --iterations 2 --set teacher.steps=100 --out run{flipped}")
            self.assertEqual("hardly better than guessing" in found, flipped, found)

    def test_a_useless_teacher_keeps_the_last_generator(self):
        np.savez(self.folder / "same.npz", images=np.full((100, 1, 8, 8), 99, np.uint8), labels=np.arange(100) % 2)
        found = self.finding("--data same.npz --workers 1 --iterations 2 --set teacher.steps=100 --out run")
        self.assertTrue(found.startswith("the teacher is hardly better than guessing"), found)
        run = self.folder / "run"
        (run / "generator-best.safetensors").write_bytes((run / "generator.safetensors").read_bytes())
        summary = dict(json.loads((run / "summary.json").read_text()), best={"iteration": 1})
        self.assertFalse(summary["has_degraded"])
        for has_degraded in False, True:
            (run / "summary.json").write_text(json.dumps(dict(summary, has_degraded=has_degraded)))
            self.assertEqual("best generator" in self.agon("sample run --count 4 --out grid.png").stderr, has_degraded)


if __name__ == "__main__":
    unittest.main()
