#!/usr/bin/env python3
"""`agon audit` finds training images that are partly covered, and takes no shared background for a copy.

    covered_copies_test.py BUILD [TEST...]     a folder with bin/agon
"""
import json
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools/dev/lib"))
import interpreter  # noqa: E402

interpreter.require_or_skip("numpy", "PIL")
import numpy as np  # noqa: E402
from PIL import Image  # noqa: E402

AGON = Path(sys.argv.pop(1)).absolute() / "bin/agon"
COPIES = 20


class CoveredCopies(unittest.TestCase):
    def setUp(self):
        os.chdir(self.enterContext(tempfile.TemporaryDirectory()))
        self.addCleanup(os.chdir, AGON.parent)
        self.random = np.random.default_rng(0)

    def textures(self, count, channels=1, height=32, width=32):
        """Returns smooth random images [count, channels, height, width]."""
        planes = self.random.integers(0, 256, (count * channels, 6, 6), np.uint8)
        return np.reshape([Image.fromarray(plane).resize((width, height), Image.BICUBIC) for plane in planes], (count, channels, height, width))

    def covered(self, images, content, height, width):
        """Returns `images` with `content` on a random rectangle, whose `height` and `width` are fractions of theirs."""
        result, content = images.copy(), np.broadcast_to(content, images.shape)
        rows, columns = int(height * images.shape[2]), int(width * images.shape[3])
        for image, cover in zip(result, content):
            top, left = (self.random.integers(spare + 1) for spare in (images.shape[2] - rows, images.shape[3] - columns))
            image[:, top:top + rows, left:left + columns] = cover[:, top:top + rows, left:left + columns]
        return result

    def search(self, samples, real):
        np.savez("samples.npz", x=samples)
        np.savez("real.npz", x_train=real[:300], x_test=real[300:])
        command = "audit samples.npz --data real.npz --extractor none --device cpu --threads 1 --json"
        done = subprocess.run([AGON, *command.split()], capture_output=True, text=True, timeout=300)
        self.assertEqual(done.returncode, 0, done.stderr)
        return json.loads(done.stdout)["memorization"]

    def assert_found(self, copies, real):
        found = self.search(copies, real)
        self.assertEqual(found["verdict"], "fail")
        self.assertGreaterEqual(found["near_duplicates"], 0.9 * len(copies))

    def test_any_content_and_shape(self):
        real = self.textures(400)
        noise = self.random.integers(0, 256, real[:COPIES].shape, np.uint8)
        for name, content in {"black": 0, "white": 255, "noise": noise, "image": self.textures(COPIES)}.items():
            with self.subTest(name):
                self.assert_found(np.concatenate([self.covered(real[:COPIES], content, *size) for size in ((0.57, 0.57), (1, 0.33), (0.33, 1))]), real)
        self.assert_found(self.covered(self.covered(real[:COPIES], 0, 0.15, 1), 255, 1, 0.15), real)

    def test_any_size_and_color(self):
        for shape in (1, 16, 16), (3, 40, 40), (3, 24, 56), (1, 150, 150):
            with self.subTest(shape):
                real = self.textures(400, *shape)
                self.assert_found(self.covered(real[:COPIES], self.random.integers(0, 256, (COPIES, shape[0], 1, 1)), 0.5, 0.5), real)

    def test_the_rest_may_be_altered(self):
        real = self.textures(400)
        copies = self.covered(real[:COPIES], 90, 0.5, 0.5)
        for altered in copies[..., ::-1], 30 + 0.7 * copies, copies + self.random.normal(0, 3, copies.shape):
            self.assert_found(altered.round().clip(0, 255).astype(np.uint8), real)

    def test_a_shared_background_neither_is_a_copy_nor_hides_one(self):
        for background in 0, self.textures(1):
            images = np.broadcast_to(background, (900, 1, 32, 32)).astype(np.uint8)
            images[..., 6:26, 6:26] = self.textures(900, 1, 20, 20)
            real, new = images[:400], images[400:]
            for honest in new, self.covered(new, 0, 0.5, 0.5):
                found = self.search(honest, real)
                self.assertEqual((found["verdict"], found["near_duplicates"]), ("pass", 0))
            self.assert_found(self.covered(real[:COPIES], 255, 0.25, 1), real)

    def test_one_copy_among_many_samples_does_not_pass(self):
        real, samples = self.textures(400), self.textures(500)
        samples[:1] = self.covered(real[:1], 0, 0.5, 0.5)
        self.assertEqual(self.search(samples, real)["verdict"], "review")
        self.assertIn("in a part", Path("audit.html").read_text("utf-8"))


if __name__ == "__main__":
    unittest.main()
