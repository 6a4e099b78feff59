#!/usr/bin/env python3
"""A reading is right, or it stops: each doubt ends a command, and the flags that its message names settle it.

    doubts_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: no Python here has the references
"""
import io
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import unittest
import zipfile
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools/dev/lib"))
sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))
import interpreter  # noqa: E402

interpreter.require_or_skip("numpy", "PIL")
import numpy as np  # noqa: E402
from packed_file import read_packed  # noqa: E402
from PIL import Image  # noqa: E402

BUILD = Path(sys.argv.pop(1)).absolute()
TRAIN = "train --iterations 1 --workers 1 --device cpu --quiet --set run.evaluate_every=0 run.tflop=0.001"


def put(path, contents):
    path = Path(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    if isinstance(contents, np.ndarray):
        Image.fromarray(contents).save(path)
    else:
        path.write_bytes(contents)


class Case(unittest.TestCase):
    def setUp(self):
        os.chdir(self.enterContext(tempfile.TemporaryDirectory()))
        self.addCleanup(os.chdir, BUILD)
        self.random = np.random.default_rng(0)

    def noise(self, *shape, high=256):
        return self.random.integers(0, high, shape or (8, 8), np.uint8 if high <= 256 else np.uint16)

    def agon(self, command, code=0, **variables):
        done = subprocess.run([BUILD / "bin/agon", *shlex.split(command)], stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                              errors="replace", timeout=100, env=os.environ | {"XDG_CACHE_HOME": os.path.abspath("cache")} | variables)
        self.assertEqual(done.returncode, code, done.stdout)
        return done.stdout

    def convert(self, source, **variables):
        """Returns the training split, with the kinds of its `warnings`, and the test split or None."""
        shutil.rmtree("out", ignore_errors=True)
        os.mkdir("out")
        self.agon(f"data convert {source} out/d.safetensors", **variables)
        train = read_packed("out/d.safetensors")
        train["warnings"] = {one["kind"] for one in json.loads(train.get("findings", "[]")) if one["severity"] == "warning"}
        return train, read_packed("out/d-test.safetensors") if os.path.exists("out/d-test.safetensors") else None


class Doubts(Case):
    def check_doubt(self, source, kind, flags=None):
        """Checks that converting and training stop, that --accept records a warning, and that `flags` leave none."""
        source += " --hold-out no"
        said = self.agon(f"data convert {source} no.safetensors", 3)
        self.assertFalse(list(Path().glob("*no*.safetensors*")))
        self.assertTrue(said.strip().endswith(f"--accept {kind}"), said)
        self.assertEqual(self.convert(f"{source} --accept {kind}")[0]["warnings"] - {"blank_images"},
                         {"splits_overlap" if kind == "splits" else f"doubtful_{kind}"})
        other = "masks" if kind == "labels" else "labels"
        self.assertIn(f"--accept {kind}", self.agon(f"{TRAIN} --out run --data {source} --accept {other}", 3))
        if flags is None:
            return None
        self.assertIn(flags.split()[0], said)
        settled = self.convert(f"{source} {flags}")[0]
        self.assertEqual(settled["warnings"], set())
        return settled

    def test_files_in_other_units(self):
        for i in range(20):
            put(f"in/{i}.png", self.noise(high=60_000 if i % 2 else 1000))
        images = self.check_doubt("in", "pixels", "--window each")["images"]
        self.assertGreater(images.std(axis=(1, 2, 3)).min(), 50)

    def test_a_given_window_that_saturates(self):
        for i in range(20):
            put(f"in/{i}.png", self.noise(high=4000))
        self.check_doubt("in --window 0:300", "pixels")
        self.assertEqual(self.convert("in --window 0:4000 --hold-out no")[0]["warnings"], set())

    def test_a_few_dim_images_are_no_doubt(self):
        for i in range(20):
            put(f"in/{i}.png", self.noise(high=60_000 if i > 1 else 1000))
        self.assertEqual(self.convert("in --hold-out no")[0]["warnings"], set())

    def test_a_window_for_8_bits(self):
        np.save("x.npy", self.noise(20, 8, 8))
        for i in range(20):
            put(f"in/{i}.png", self.noise())
        for source in "in", "x.npy":
            self.check_doubt(f"{source} --window 0:100", "pixels")
        self.convert("in")
        self.assertIn("--window cannot apply", self.agon("plan --data out/d.safetensors --window 0:100", 2))

    def test_bytes_are_never_in_doubt(self):
        images = self.noise(20, 8, 8, high=10)
        images[::2] = 0
        np.save("x.npy", images)
        converted = self.convert("x.npy --hold-out no")[0]
        self.assertEqual(converted["warnings"], {"blank_images"})
        np.testing.assert_array_equal(converted["images"][:, 0], images)

    def test_a_mask_in_the_last_channel(self):
        np.save("x.npy", np.concatenate([self.noise(20, 3, 8, 8), self.noise(20, 1, 8, 8, high=2)], 1))
        self.assertEqual(self.check_doubt("x.npy", "masks", "--masks last-channel")["masks"].shape, (20, 8, 8))
        self.assertEqual(self.check_doubt("x.npy", "masks", "--masks none")["images"].shape, (20, 4, 8, 8))

    def test_labels_of_a_table(self):
        for i in range(20):
            put(f"in/{i}.png", self.noise())
        for labels in ("1", "01", "2"), ("scratch", "dent", "none"):
            put("in/metadata.csv", ("file_name,label\n" + "".join(f"{i}.png,{labels[i % 3]}\n" for i in range(20))).encode())
            self.check_doubt("in", "labels")
            self.assertEqual(self.convert(f"in --hold-out no --classes {','.join(labels)}")[0]["warnings"], set())

    def test_splits_that_number_their_classes_differently(self):
        np.savez("x.npz", x_train=self.noise(30, 8, 8), y_train=np.arange(30) % 3, x_test=self.noise(12, 8, 8),
                 y_test=np.arange(12) % 3 + 1)
        self.check_doubt("x.npz", "labels")

    def test_patients_in_both_given_splits(self):
        for i in range(60):
            put(f"in/{'test' if i % 6 == 0 else 'train'}/p{i // 3}/{i}.png", self.noise())
        self.check_doubt("in --images '{split}/{group}/*'", "splits")
        rows = (f"{path.relative_to('in')},{path.parts[1]},{path.parts[2]}\n" for path in Path("in").rglob("*.png"))
        put("in/t.csv", ("file_name,split,patient_id\n" + "".join(rows)).encode())
        self.check_doubt("in/t.csv", "splits")

    def test_patients_that_the_file_names_of_both_splits_number(self):
        for first_tested, warnings in (0, {"poor_split"}), (10, set()):
            for i in range(40):
                put(f"{first_tested}/train/patient{i // 4}_{i}.png", self.noise())
                put(f"{first_tested}/test/patient{first_tested + i // 4}_{40 + i}.png", self.noise())
            self.assertEqual(self.convert(first_tested)[0]["warnings"], warnings)

    def test_an_empty_table(self):
        put("in/t.csv", b"")
        self.assertIn("t.csv is empty", self.agon("data info in/t.csv", 3))

    def test_only_a_test_image_has_16_bits(self):
        deep = self.noise(high=65536)
        put("in/test/a.png", deep)
        put("in/train/b.png", self.noise())
        np.testing.assert_array_equal(self.convert("in")[1]["images"][0, 0], np.round(deep / 257))

    def test_a_file_of_arrays_for_each_split(self):
        os.mkdir("in")
        for split, count in ("train", 30), ("test", 12):
            np.savez(f"in/{split}_cats.npz", **{f"{split}_set_x": self.noise(count, 8, 8), f"{split}_set_y": np.arange(count) % 2})
        self.assertEqual([len(split["labels"]) for split in self.convert("in")], [30, 12])

    def test_plain_class_folders_never_stop(self):
        for split, names in ("train", ["none", "1", "01"]), ("test", ["none", "new"]):
            for name in names:
                for i in range(6):
                    put(f"in/{split}/{name}/{name}{split}{i}x.png", self.noise())
        self.agon("data index in --out index.csv")
        for source in "in", "in --images '{split}/{class}/*'", "index.csv":
            self.assertEqual(self.convert(source)[0]["warnings"], {"poor_split"})

    def test_inspecting_and_packed_files_need_no_flag(self):
        np.save("x.npy", np.concatenate([self.noise(10, 8, 8, high=high) for high in (1000, 60_000)]))
        self.assertIn("warning", self.agon("data info x.npy"))
        self.agon("data preview x.npy x.png")
        self.convert("x.npy --accept pixels")
        self.agon(f"{TRAIN} --out run --data out/d.safetensors --size 16")

    def test_an_unknown_kind(self):
        self.assertIn("expected labels, masks, pixels or splits", self.agon("data info strokes --accept all", 2))

    def test_a_run_without_the_keys_resumes_with_its_doubts_and_its_split(self):
        for i in range(120):
            put(f"in/patient{i // 4}_{i % 4}.png", self.noise(high=60_000 if i % 2 else 1000))
        self.agon(f"{TRAIN} --out run --data in --accept pixels --split-version 1")
        config = Path("run/config.toml")
        config.write_text(re.sub(r"(?m)^(accept|split_version) = .*\n", "", config.read_text()))  # as agon 0.1.0 writes it
        self.agon("train --resume --out run --iterations 2 --quiet")
        self.assertNotIn("not exactly those", self.agon("audit run --samples 20 --extractor none"))


class Names(Case):
    def put_classes(self, encoding, *names):
        for name in names:
            for i in range(3):
                put(os.fsdecode(f"in/{name}/{name}{i}.png".encode(encoding)), self.noise())

    def test_classes_that_are_not_utf8(self):
        self.put_classes("gbk", "猫", "狗")
        for source in "in", "in --images '{class}/*'":
            self.assertIn("--encoding", self.agon(f"data info {source}"))
            self.assertCountEqual(json.loads(self.convert(f"{source} --encoding gbk")[0]["class_names"]), ["猫", "狗"])

    def test_names_in_utf8_beside_others(self):
        self.put_classes("cp1252", "café")
        self.put_classes("utf-8", "größe")
        self.assertCountEqual(json.loads(self.convert("in --encoding cp1252")[0]["class_names"]), ["café", "größe"])

    def test_a_table_finds_files_in_its_encoding(self):
        names = ["кот", "пёс", "ёж"]
        for name in names:
            put(os.fsdecode(f"in/{name}.png".encode("cp1251")), self.noise())
        put("in/metadata.csv", ("file_name,label\n" + "".join(f"{name}.png,{name}\n" for name in names)).encode("cp1251"))
        self.assertCountEqual(json.loads(self.convert("in --encoding cp1251")[0]["class_names"]), names)

    def test_other_file_names_need_no_encoding(self):
        for name in b"cat/\xe9.png", b"cat/\xe8.png", b"dog/\xe9x.png":
            put(os.fsdecode(b"in/" + name), self.noise())
        expected = self.convert("in")[0]["images"]
        self.agon("data index in --out in/index.csv")
        self.assertIn("cat/%E9.png", Path("in/index.csv").read_text())
        np.testing.assert_array_equal(self.convert("in/index.csv")[0]["images"], expected)

    def test_a_zip_archive_has_cp437_unless_the_user_says_otherwise(self):
        for encoding, names, flag in ("cp437", ["café", "thé"], ""), ("gbk", ["猫", "狗"], "--encoding gbk"), \
                                     ("cp932", ["ソファ", "表"], "--encoding cp932"):  # These have the byte of a backslash.
            stored = {f"{'QZ'[i] * len(name.encode(encoding))}/im": name.encode(encoding) + b"/im" for i, name in enumerate(names)}
            stream = io.BytesIO()
            with zipfile.ZipFile(stream, "w") as archive:  # zipfile writes only ASCII and UTF-8, so the names are replaced.
                for i, stand_in in enumerate([*stored] * 3):
                    with archive.open(f"{stand_in}{i}.png", "w") as member:
                        Image.fromarray(self.noise()).save(member, "png")
            contents = stream.getvalue()
            for stand_in, name in stored.items():
                contents = contents.replace(stand_in.encode(), name)
            put("in.zip", contents)
            self.assertCountEqual(json.loads(self.convert(f"in.zip {flag}")[0]["class_names"]), names)


class HeldOut(Case):
    def test_shifted_and_cropped_copies_stay_together(self):
        def shifted(scene):
            x, y = (8 + self.random.choice([-7, -5, -3, 4, 6], 2)).tolist()
            return scene.crop((x, y, x + 64, y + 64))

        def cropped(scene):
            side = int(self.random.integers(52, 60))
            x, y = (8 + self.random.integers(0, 65 - side, 2)).tolist()
            return scene.crop((x, y, x + side, y + side)).resize((64, 64), Image.BICUBIC)

        scenes = [Image.fromarray(self.noise(10, 10)).resize((80, 80), Image.BICUBIC) for _ in range(250)]
        for copy in shifted, cropped, lambda scene: cropped(scene).transpose(Image.FLIP_LEFT_RIGHT):
            images = np.stack([one for scene in scenes for one in (scene.crop((8, 8, 72, 72)), copy(scene))])
            images[:, 0, 0] = np.arange(500) // 2
            np.save("x.npy", images)
            train, test = (split["images"][:, 0, 0, 0] for split in self.convert("x.npy"))
            self.assertGreater(len(test), 25)
            self.assertLessEqual(np.isin(test, train).mean(), 0.05)

    def test_ten_patients_get_a_test_split(self):
        for first in range(0, 80, 10):
            shutil.rmtree("in", ignore_errors=True)
            for i in range(40):
                image = self.noise()
                image[0, 0] = first + i // 4
                put(f"in/p{first + i // 4}/{i}.png", image)
            train, test = (set(split["images"][:, 0, 0, 0]) for split in self.convert("in --images '{group}/*'"))
            self.assertTrue(test and len(train | test) == len(train) + len(test) == 10)

    def test_the_result_does_not_depend_on_room_for_decoded_samples(self):
        for i in range(40):
            put(f"in/{i}.png", self.noise(20 + i % 3, 24, 3 + i % 2))
        for flags in "--size 12", "--size 12 --flip --resize random-crop --crops 3", "--size 12 --window each":
            kept, decoded_again = (self.convert(f"in {flags}", TMPDIR=folder) for folder in (".", "missing"))
            self.assertEqual([split["checksum"] for split in kept], [split["checksum"] for split in decoded_again])


if __name__ == "__main__":
    unittest.main()
