#!/usr/bin/env python3
"""The membership inference attacks of `agon audit`: they expose leaks, and find none where there is none.

    membership_test.py BUILD [TEST...]     a folder with bin/agon
"""
import json
import os
import pathlib
import random
import shutil
import struct
import subprocess
import sys
import tempfile
import unittest

AGON = os.path.abspath(os.path.join(sys.argv.pop(1), "bin", "agon"))
SIDE = 8
SETTINGS = """
run = {iterations = 1000, device = "cpu", threads = 1, evaluate_every = 0, sample_every = 0}
eval = {extractor = "none"}
world = {workers = 2}
gan = {latent_dim = 8}
algorithm = {name = "md-gan", batch_size = 10}
generator = {layers = ["linear 64", "tanh", {layer = "reshape", height = 8, width = 8, channels = 1}], learning_rate = 2e-3}
discriminator = {layers = ["flatten", "linear 128", "relu", "linear heads"], learning_rate = 2e-3}
"""


def pack(name, seed, labels, contrast=(60, 60)):
    """Writes images of Gaussian noise, whose standard deviation is contrast[label]."""
    rng = random.Random(seed)
    pixels = bytes(min(255, max(0, round(rng.gauss(128, contrast[label]) + 40 * (p % 2 - 0.5) * label)))
                   for label in labels for p in range(SIDE * SIDE))
    n = len(labels)
    header = json.dumps({
        "labels": {"dtype": "I32", "shape": [n], "data_offsets": [0, 4 * n]},
        "images": {"dtype": "U8", "shape": [n, 1, SIDE, SIDE], "data_offsets": [4 * n, 4 * n + len(pixels)]}}).encode()
    pathlib.Path(name + ".safetensors").write_bytes(
        struct.pack("<Q", len(header)) + header + struct.pack(f"<{n}i", *labels) + pixels)


def agon(arguments):
    done = subprocess.run([AGON, *arguments.split()], capture_output=True, text=True, timeout=600)
    if done.returncode != 0:
        raise AssertionError(f"agon {arguments}: exit code {done.returncode}\n{done.stderr}")
    return done.stdout


def train(options=""):
    agon(f"train run.toml --data real.safetensors --out run --quiet {options}")


def summary(arguments="run --samples 200"):
    return agon(f"audit --threads 1 --steps 10 {arguments}")


def audit(arguments="run --samples 200"):
    return json.loads(summary(arguments + " --json"))


class Membership(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(folder.name)
        pathlib.Path("run.toml").write_text(SETTINGS)
        pack("real", 1, [0, 1] * 50)
        pack("real-test", 2, [0, 1] * 250)

    def assert_chance(self, attack):
        low, high = attack["auc_interval"]
        self.assertTrue(low <= 0.5 <= high and not attack["flagged"], attack)

    def test_swapped_discriminators_reveal_all_shards(self):
        train()
        attack = audit()["membership"]["discriminator"]
        self.assertTrue(attack["flagged"] and attack["auc"] > 0.75 and attack["tpr_at_1pct_fpr"] > 0.05, attack)
        self.assertEqual([(one["members"], one["own_shard"]) for one in attack["workers"]], [(100, False)] * 2)
        self.assertRegex(summary(), "Membership inference: succeeds against .*the discriminator of worker")
        self.assertIn("<td>the discriminator of worker 1<td>100<td>500", pathlib.Path("run/audit.html").read_text("utf-8"))

        pack("other", 3, [0, 1] * 100)
        pack("other-test", 4, [0, 1] * 100)
        other = audit("run --samples 200 --data other.safetensors")
        self.assertEqual(other["membership"], {})
        self.assertNotEqual(other["verdict"], "pass")

    def test_projection_discriminators_reveal_their_own_shards(self):
        train('--set algorithm.swap_epochs=0 --set data.partition=one-class '
              '--set discriminator.layers=["flatten",{layer="linear",out_features=128},"relu",'
              '{layer="linear",out_features=3},"projection"]')
        workers = audit()["membership"]["discriminator"]["workers"]
        self.assertEqual([(one["members"], one["non_members"], one["flagged"]) for one in workers], [(50, 250, True)] * 2)
        self.assertIn("1 of 2 discriminators", audit("run --samples 200 --max-workers 1")["membership_note"])

    def test_copies_reveal_their_originals(self):
        result = audit("real.safetensors --data real.safetensors")
        self.assertEqual(list(result["membership"]), ["nearest_neighbor"])
        self.assertAlmostEqual(result["membership"]["nearest_neighbor"]["tpr_at_1pct_fpr"], 1)
        self.assertIn("No discriminator was attacked", result["membership_note"])

    def test_class_proportions_are_not_mistaken_for_membership(self):
        pack("real", 4, [0] * 50 + [1] * 450, contrast=(60, 15))
        pack("real-test", 5, [0] * 350 + [1] * 150, contrast=(60, 15))
        pack("fake", 6, [1] * 300, contrast=(60, 15))
        attack = audit("fake.safetensors --data real.safetensors")["membership"]["nearest_neighbor"]
        self.assert_chance(attack)
        self.assertFalse(attack["inconclusive"], attack)

    def test_shifted_held_out_images_are_not_mistaken_for_non_members(self):
        pack("real", 1, [1] * 500, contrast=(0, 25))
        pack("real-test", 2, [1] * 500, contrast=(0, 35))
        pack("fake", 3, [1] * 500, contrast=(0, 25))
        attack = audit("fake.safetensors --data real.safetensors")["membership"]["nearest_neighbor"]
        self.assert_chance(attack)
        self.assertGreater(attack["blind_auc_interval"][0], 0.5)

    def test_images_that_no_worker_had_are_the_non_members(self):
        pack("real", 1, [0, 1] * 400)
        train("--iterations 2 --set world.workers=1 --set data.partition=diet --set data.fraction=0.25")
        for attack in audit()["membership"].values():
            self.assertEqual((attack["members"], attack["non_members"]), (200, 600))

    def test_constant_samples_reveal_nothing(self):
        pack("fake", 3, [0] * 20, contrast=(0, 0))
        self.assert_chance(audit("fake.safetensors --data real.safetensors")["membership"]["nearest_neighbor"])

    def test_held_out_copies_of_members_are_no_non_members(self):
        shutil.copy("real.safetensors", "real-test.safetensors")
        result = audit("real.safetensors --data real.safetensors")
        self.assertEqual(result["membership"], {})
        self.assertIn("not trained on", result["membership_note"])

    def test_says_why_discriminators_are_missing(self):
        train("--iterations 2")
        checkpoint, = pathlib.Path("run/checkpoints").glob("iteration-*")
        stored = checkpoint.read_bytes()
        end = 8 + struct.unpack_from("<Q", stored)[0]
        header = json.loads(stored[8:end])
        metadata = header["__metadata__"]
        parts = [{"file": f"absent.part-{n + 1}-of-3.safetensors", "workers": [n]} for n in range(2)]
        metadata["description"] = json.dumps(json.loads(metadata["description"]) | {"parts": parts})
        del metadata["header_checksum"]
        header = json.dumps(header).encode()
        checkpoint.write_bytes(struct.pack("<Q", len(header)) + header + stored[end:])
        result = audit()
        self.assertEqual(list(result["membership"]), ["nearest_neighbor"])
        self.assertIn("stayed at the sites", result["membership_note"])

        checkpoint.write_bytes(stored[:-1])
        self.assertIn(checkpoint.name, audit()["membership_note"])
        checkpoint.unlink()
        self.assertIn("has no checkpoint", summary())


if __name__ == "__main__":
    unittest.main()
