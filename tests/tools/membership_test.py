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


def write(name, pixels, **columns):
    """Writes a packed file with these images, and with a tensor of integers for each of `columns`."""
    n = len(pixels) // SIDE**2
    header = {key: {"dtype": "I32", "shape": [n], "data_offsets": [4 * n * i, 4 * n * (i + 1)]} for i, key in enumerate(columns)}
    numbers = b"".join(struct.pack(f"<{n}i", *values) for values in columns.values())
    header["images"] = {"dtype": "U8", "shape": [n, 1, SIDE, SIDE], "data_offsets": [len(numbers), len(numbers) + len(pixels)]}
    text = json.dumps(header).encode()
    pathlib.Path(name + ".safetensors").write_bytes(struct.pack("<Q", len(text)) + text + numbers + pixels)


def pack(name, seed, labels, contrast=(60, 60)):
    """Writes images of Gaussian noise, whose standard deviation is contrast[label]."""
    rng = random.Random(seed)
    pixels = bytes(min(255, max(0, round(rng.gauss(128, contrast[label]) + 40 * (p % 2 - 0.5) * label)))
                   for label in labels for p in range(SIDE * SIDE))
    write(name, pixels, labels=labels)


def noise(seed, count):
    return random.Random(seed).randbytes(count * SIDE**2)


def jittered(seed, pixels, levels):
    rng = random.Random(seed)
    return bytes(min(255, max(0, value + rng.randint(-levels, levels))) for value in pixels)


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

    def attack(self, arguments, non_members):
        """Returns the attack on the samples, which must have been measured on this many non-members."""
        result = audit(arguments)
        self.assertNotIn("membership", result["not_measured"], result["membership_note"])
        self.assertEqual(result["membership"]["nearest_neighbor"]["non_members"], non_members)
        return result["membership"]["nearest_neighbor"]

    def test_held_out_images_that_look_alike_are_used(self):
        for alike in 5, 43:
            write("real", noise(1, 200))
            write("real-test", jittered(2, noise(1, alike), 3) + noise(3, 43 - alike))
            write("fake", noise(4, 200))
            attack = self.attack("fake.safetensors --data real.safetensors", 43)
            self.assertEqual((attack["flagged"], attack["inconclusive"], attack["lower_bound"]), (False, True, True))
            self.assertTrue(self.attack("real.safetensors --data real.safetensors", 43)["flagged"])

    def test_held_out_images_need_no_labels_or_shared_classes(self):
        train("--iterations 2")
        write("unseen", noise(1, 43))
        self.assertFalse(self.attack("run --samples 200 --unseen unseen.safetensors", 43)["lower_bound"])
        write("real", noise(2, 100), labels=[0, 1] * 50)
        write("unseen", noise(1, 43), labels=[2] * 40 + [0] * 3)
        self.assertEqual(self.attack("real.safetensors --data real.safetensors --unseen unseen.safetensors", 43)["auc"], 1)

    def test_the_test_splits_of_sites_are_used(self):
        os.mkdir("sites")
        for n in range(2):
            pack(f"sites/{n}", 10 + n, [0, 1] * 20)
            pack(f"sites/{n}-test", 20 + n, [0, 1] * 10)
        agon("train run.toml --iterations 2 --set data.sites=sites --out run --quiet")
        self.attack("run --samples 200", 40)
        shutil.copy("run/generator.safetensors", ".")
        self.attack("generator.safetensors --samples 200 --data sites", 40)

    def test_what_a_site_has_held_out_is_used(self):
        os.mkdir("sites")
        pack("sites/0", 10, [0, 1] * 200)
        agon("train run.toml --iterations 2 --set data.sites=sites world.workers=1 --hold-out yes --out run --quiet")
        result = audit()
        attack = result["membership"]["nearest_neighbor"]
        self.assertEqual((attack["members"], attack["non_members"]), (result["train_images"], 400 - result["train_images"]))

    def test_fine_tuning_and_unknown_shards_give_lower_bounds(self):
        train("--iterations 2 --set data.partition=diet data.fraction=0.25")
        shutil.copy("run/generator.safetensors", ".")
        self.assertTrue(self.attack("generator.safetensors --data real.safetensors --samples 200", 500)["lower_bound"])
        agon("train run.toml --data real.safetensors --iterations 2 --set generator.init_from=run --out tuned --quiet")
        self.assertTrue(self.attack("tuned --samples 200", 500)["lower_bound"])
        pack("unseen", 3, [0, 1] * 20)
        self.assertFalse(self.attack("tuned --samples 200 --unseen unseen.safetensors", 40)["lower_bound"])

    def test_images_of_one_patient_are_not_independent(self):
        def widths(**columns):
            for name, seed in ("real", 1), ("real-test", 2):  # 20 patients with 8 similar images each
                patients = b"".join(noise(100 * seed + patient, 1) * 8 for patient in range(20))
                write(name, jittered(seed, patients, 20), **columns)
            low, high = self.attack("fake.safetensors --data real.safetensors", 160)["auc_interval"]
            return high - low

        write("fake", noise(3, 200))
        self.assertGreater(widths(groups=[i // 8 for i in range(160)]), widths() + 0.1)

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
