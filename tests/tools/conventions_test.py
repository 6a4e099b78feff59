#!/usr/bin/env python3
"""Compares what agon reads without flags with torchvision's ImageFolder and Hugging Face's imagefolder, on random trees.

    conventions_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: no Python with torchvision and datasets here
"""
import csv
import json
import os
import pathlib
import random
import subprocess
import sys
import tempfile
import unittest

sys.dont_write_bytecode = True
sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "tools/dev/lib"))
sys.path.append(str(pathlib.Path(__file__).resolve().parents[1] / "support"))
import interpreter  # noqa: E402

os.environ.update(HF_HUB_OFFLINE="1", HF_DATASETS_DISABLE_PROGRESS_BARS="1")
interpreter.require_or_skip("PIL", "torchvision", "datasets")
import datasets  # noqa: E402
import numpy as np  # noqa: E402
import torchvision  # noqa: E402
from packed_file import read_packed  # noqa: E402
from PIL import Image  # noqa: E402

AGON = os.path.abspath(os.path.join(sys.argv.pop(1), "bin", "agon"))
TREES = int(os.environ.get("AGON_RANDOM_TREES", 60))
CLASSES = ["cat", "Dog", "sea lion", "n01440764", "a.b", "mask", "no_mask", "7", "10", "x{y}", "r\u00e9cif", "A", "blur", "sharp"]


def put(path, number):
    """Writes noise whose first pixel is `number`."""
    pixels = np.random.default_rng(number).integers(0, 256, (8, 8), np.uint8)
    pixels[0, 0] = number
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(pixels).save(path)


def number_of(image):
    return image.convert("L").getpixel((0, 0))


def packed(path):
    """Returns the class of each image of a packed file, by its number."""
    if not path.exists():
        return {}
    found = read_packed(path)
    names = json.loads(found.get("class_names", "[]"))
    numbers = found["images"][:, 0, 0, 0].tolist()
    return dict(zip(numbers, [names[label] for label in found.get("labels", [])] or [None] * len(numbers)))


class Conventions(unittest.TestCase):
    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))

    def agon(self, root, *flags):
        """Returns packed() of both splits, or None if agon stops and shows the folder's files."""
        done = subprocess.run([AGON, "data", "convert", root, f"{root}.safetensors", "--hold-out", "no", *flags], capture_output=True, text=True, timeout=100)
        if done.returncode == 3 and "It holds these files" in done.stderr:
            return None
        self.assertEqual(done.returncode, 0, done.stderr)
        return [packed(pathlib.Path(f"{root}{end}.safetensors")) for end in ("", "-test")]

    def write_classes(self, pick, root, splits, nested=False):
        """Writes class folders, and returns the paths in each split."""
        classes, paths, numbers = pick.sample(CLASSES, pick.randint(2, 5)), {split: [] for split in splits}, iter(range(256))
        for split in splits:
            for name in classes:
                for i in range(pick.randint(2, 8)):
                    below = pick.choice(["", "more", "a/b"]) if nested else ""
                    paths[split].append(pathlib.Path(name, below, f"{pick.choice(['', 'img_', 'IMG '])}{i}.{pick.choice(['png', 'PNG', 'bmp', 'tif'])}"))
                    put(root / split / paths[split][-1], next(numbers))
        for name in pick.sample(["README.md", "LICENSE", ".DS_Store", "main.py"], 2):
            (root / name).write_text("text")
        return paths

    def test_torchvision(self):
        for seed in range(TREES):
            with self.subTest(seed=seed):
                pick, root, nested = random.Random(seed), self.folder / f"t{seed}", seed % 4 == 3
                splits = pick.choice([[""], ["train", "val"], ["Training", "Testing"]])
                self.write_classes(pick, root, splits, nested)
                folders = [torchvision.datasets.ImageFolder(root / split) for split in splits]
                expected = [{number_of(image): folder.classes[label] for image, label in folder} for folder in folders] + [{}]
                found = self.agon(root)
                if found is None and nested:
                    found = self.agon(root, "--images", "{split}/{class}/**" if splits[0] else "{class}/**")
                self.assertEqual(found, expected[:2])

    def test_hugging_face(self):
        for seed in range(TREES // 2):
            with self.subTest(seed=seed):
                pick, root = random.Random(seed), self.folder / f"h{seed}"
                splits = pick.choice([[""], ["train", "test"], ["train", "validation", "test"]])
                table, columns = pick.choice([None, "metadata.csv", "metadata.jsonl"]), pick.choice([["label"], ["text"], ["text", "label"]])
                for split, paths in self.write_classes(pick, root, splits).items() if table else []:
                    rows = [{"file_name": str(path)} | {column: pick.choice(["red", "green"]) for column in columns} for path in paths]
                    with open(root / split / table, "w", newline="", encoding="utf-8") as file:
                        if table.endswith("csv"):
                            csv.writer(file).writerows([rows[0], *(row.values() for row in rows)])
                        else:
                            file.writelines(json.dumps(row) + "\n" for row in rows)
                if not table:
                    self.write_classes(pick, root, splits)
                expected = [{}, {}]
                for split, data in datasets.load_dataset("imagefolder", data_dir=str(root), cache_dir=str(self.folder / "cache")).items():
                    name_of = getattr(data.features.get("label"), "int2str", lambda label: label)
                    expected[split != "train"] |= {number_of(row["image"]): name_of(row.get("label")) for row in data}
                self.assertEqual(self.agon(root), expected)


unittest.main()
