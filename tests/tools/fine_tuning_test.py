#!/usr/bin/env python3
"""Fine-tuning with labels or attributes that the pretrained networks did not have, and without those that they had.
Weights that do not fit the networks are refused.

    fine_tuning_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: no Python with NumPy here
"""
import json
import os
import re
import subprocess
import sys
import tempfile
import unittest

ROOT = os.path.abspath(os.path.join(os.path.dirname(__file__), "../.."))
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(ROOT, "tools", "dev", "lib"))
import interpreter  # noqa: E402

interpreter.require_or_skip("numpy")
import numpy as np  # noqa: E402

AGON = os.path.abspath(os.path.join(sys.argv.pop(1), "bin", "agon"))
TRAIN = "--iterations 1 --workers 1 --device cpu --set run.threads=1 run.evaluate_every=0 algorithm.batch_size=4"
CONDITIONS = {"none": "--labels none", "labels": "", "attributes": "--labels none --attributes old,tall", "both": "--attributes tall,thin,old"}
RING = """
run = {iterations = 1, evaluate_every = 0, threads = 1, device = "cpu"}
data.path = "ring"
gan = {latent_dim = 4, conditional = "no"}
generator.layers = ["linear 5", "relu", "linear 5", "relu", "linear 5", "relu", "linear 2"]
discriminator.layers = ["linear 4", "relu", "linear heads"]
"""


def save_weights(shapes):
    """Writes w.safetensors, with a tensor of zeros for each of `shapes`."""
    header, end = {}, 0
    for name, shape in shapes.items():
        begin, end = end, end + 4 * int(np.prod(shape))
        header[name] = {"dtype": "F32", "shape": shape, "data_offsets": [begin, end]}
    text = json.dumps(header).encode()
    with open("w.safetensors", "wb") as file:
        file.write(len(text).to_bytes(8, "little") + text + bytes(end))


class FineTuningTest(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.addCleanup(os.chdir, ROOT)
        os.chdir(folder.name)

    def agon(self, command, code=0):
        done = subprocess.run([AGON, *command.split()], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=100)
        self.assertEqual(done.returncode, code, done.stdout)
        return done.stdout

    def check(self, preset, shape, changes):
        """Fine-tunes for each of `changes`, which are pairs of CONDITIONS."""
        random = np.random.default_rng(0)
        np.savez("d.npz", x=random.integers(0, 256, (60, *shape), np.uint8), y=np.arange(60) % 3, old=random.normal(size=60),
                 tall=np.arange(60) % 2, thin=np.arange(60) // 30)
        for old, new in changes:
            if not os.path.exists(old):
                self.agon(f"train {preset} --data d.npz {CONDITIONS[old]} {TRAIN} --out {old}")
            log = self.agon(f"train {preset} --data d.npz {CONDITIONS[new]} {TRAIN} generator.init_from={old} discriminator.init_from={old} "
                            f"--out {old}-{new}")
            counts = re.findall(r"loaded (\d+) of (\d+) parameters", log)
            self.assertEqual([int(loaded) > 0.9 * int(total) for loaded, total in counts], [True, True], log)

    def test_small_images(self):
        self.check("auto", (28, 28), [("none", "labels"), ("labels", "none"), ("none", "both"), ("both", "none"), ("attributes", "both")])

    def test_color_images(self):
        self.check("auto", (32, 32, 3), [("none", "labels"), ("labels", "attributes")])

    def test_preset(self):
        self.check("md-gan-mnist-mlp", (28, 28), [("none", "labels"), ("labels", "none")])

    def test_every_tensor_of_a_state_dict_needs_its_place(self):
        with open("ring.toml", "w") as file:
            file.write(RING)
        train = "train ring.toml --set generator.init_from=w.safetensors --out run"
        layers = {"fc1": [5, 4], "fc2": [5, 5], "fc3": [5, 5], "fc4": [2, 5]}
        whole = {f"{name}.{kind}": shape[:size] for name, shape in layers.items() for kind, size in (("weight", 2), ("bias", 1))}
        for culprit, shapes in [("norm.weight [5]", whole | {"norm.weight": [5], "norm.bias": [5]}),
                                ("fc4.weight [3, 5]", whole | {"fc4.weight": [3, 5], "fc4.bias": [3]}),
                                ("middle.weight [5, 5]", {name.replace("fc3", "middle"): shape for name, shape in whole.items()}),
                                ("fc1.weight_v [5, 4]", {name.replace("fc1.weight", "fc1.weight_v"): shape for name, shape in whole.items()})]:
            save_weights(shapes)
            self.assertIn(culprit, self.agon(train, 3).split("no place for")[1])
            self.assertFalse(os.path.exists("run"))
        save_weights(whole | {"optimizer.state.0.exp_avg": [5, 4], "optimizer.state.0.step": [], "loss": []})
        self.assertIn("loaded 97 of 97 parameters", self.agon(train))

    def test_a_run_of_another_architecture_is_refused(self):
        for name, text in ("narrow", RING), ("wide", RING.replace('5", "relu", "linear 5", "relu", "linear 5', '5", "relu", "linear 9", "relu", "linear 9')):
            with open(f"{name}.toml", "w") as file:
                file.write(text)
        self.agon("train narrow.toml --out first")
        tune = "--set generator.init_from=first --out tuned"
        self.assertRegex(self.agon(f"train wide.toml {tune}", 3), "another architecture.*Name the earlier run's folder")
        self.assertFalse(os.path.exists("tuned"))
        self.assertIn("loaded 97 of 97 parameters", self.agon(f"train first {tune}"))


if __name__ == "__main__":
    unittest.main()
