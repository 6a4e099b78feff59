#!/usr/bin/env python3
"""Parquet files and WebDataset shards give the images, splits and classes that were written into them.

    shards_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: no Python with Hugging Face's datasets here
"""
import io
import json
import os
import random
import re
import resource
import shlex
import shutil
import subprocess
import sys
import tarfile
import tempfile
import unittest
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools/dev/lib"))
sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))
import interpreter  # noqa: E402

interpreter.require_or_skip("numpy", "PIL", "pyarrow", "datasets")
import datasets  # noqa: E402
import numpy as np  # noqa: E402
import pyarrow as pa  # noqa: E402
import pyarrow.parquet as pq  # noqa: E402
from packed_file import read_packed  # noqa: E402
from PIL import Image  # noqa: E402

BUILD = Path(sys.argv.pop(1)).absolute()
NAMES = ["rust", "spot", "healthy"]
SIDE = 16
datasets.disable_progress_bars()


def new(path):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    return Path(path)


def pixels(i):
    """Returns noise with the shape [3, SIDE, SIDE], whose first two values state `i`."""
    image = np.random.default_rng(i).integers(0, 256, (3, SIDE, SIDE), np.uint8)
    image[0, 0, :2] = divmod(i, 256)
    return image


def mask_pixels(i):
    return (np.arange(SIDE * SIDE) <= i).astype(np.uint8).reshape(SIDE, SIDE)


def encoded(image, kind="png"):
    file = io.BytesIO()
    Image.fromarray(image.transpose(1, 2, 0) if image.ndim == 3 else image).save(file, kind)
    return file.getvalue()


def packed(path):
    """Returns the tensors and the metadata of a packed file, with the `numbers` of its images and their class `names`."""
    if not os.path.exists(path):
        return {"numbers": [], "names": [], "images": []}
    found = read_packed(path)
    found["numbers"] = [256 * int(image[0, 0, 0]) + int(image[0, 0, 1]) for image in found["images"]]
    found["names"] = [json.loads(found["class_names"])[label] for label in found.get("labels", [])]
    return found


class Case(unittest.TestCase):
    def setUp(self):
        os.chdir(self.enterContext(tempfile.TemporaryDirectory()))
        self.addCleanup(os.chdir, BUILD)
        self.environment = os.environ | {"XDG_CACHE_HOME": os.path.abspath("cache")}

    def agon(self, command, code=0, *says):
        done = subprocess.run([BUILD / "bin/agon", *shlex.split(command)], stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                              errors="replace", timeout=100, env=self.environment)
        self.assertEqual(done.returncode, code, done.stdout)
        for text in says:
            self.assertIn(text, done.stdout)
        return done.stdout

    def read(self, source, *says):
        """Returns both splits."""
        shutil.rmtree("out", ignore_errors=True)
        hold_out = "" if "--hold-out" in source else "--hold-out no"
        self.agon(f"data convert {source} {new('out/d.safetensors')} {hold_out}", 0, *says)
        return packed("out/d.safetensors"), packed("out/d-test.safetensors")

    def check(self, source, train, test=(), names=None):
        """Checks that the splits have exactly these images, and that image i is of the class names(i)."""
        splits = self.read(source)
        self.assertEqual([sorted(split["numbers"]) for split in splits], [list(train), list(test)])
        for split in splits:
            np.testing.assert_array_equal(split["images"], [pixels(i) for i in split["numbers"]])
            self.assertEqual(split["names"], [names(i) for i in split["numbers"]] if names else [])
        return splits[0]

    def refuse(self, source, *says):
        said = self.agon(f"data convert {source} no.safetensors", 3, *says)
        self.assertFalse(list(Path().glob("*no*.safetensors*")))
        return said

    def advice(self, source, *says):
        """Returns `source` with the flag that agon suggests when it refuses it."""
        return source + " " + re.search(r"as in (--\S+ ('.*?'|[^\s,]+))", self.refuse(source, *says))[1]


def class_of(i):
    return NAMES[i % 3]


def write_tar(path, numbers, fields=lambda i: {"cls": str(i % 3)}, key=None):
    """Writes a shard whose samples are numbered from 0, unless key(i) names them."""
    with tarfile.open(new(path), "w:gz" if path.endswith("gz") else "w") as archive:
        for position, i in enumerate(numbers):
            for field, value in ({"png": encoded(pixels(i))} | fields(i)).items():
                if value is not None:
                    data = value.encode() if isinstance(value, str) else value
                    member = tarfile.TarInfo(f"{key(i) if key else f'{position:06}'}.{field}")
                    member.size = len(data)
                    archive.addfile(member, io.BytesIO(data))


class WebDataset(Case):
    def test_splits_and_classes_with_any_sharding(self):
        choose = random.Random(0)
        layouts = "{}-{:06}.tar", "{}/{}.tar", "data/plants-{}-{:04}.tar", "{}_{:02}.tar.gz"
        for n, layout in enumerate(layouts):
            for split, numbers in ("train", range(40)), (choose.choice(["val", "test", "validation"]), range(40, 52)):
                shards = choose.randint(1, 4)
                for shard in range(shards):
                    write_tar(f"d{n}/" + layout.format(split, shard), numbers[shard::shards])
            self.check(f"d{n}", range(40), range(40, 52), lambda i: str(i % 3))
        new("d1/classnames.txt").write_text("\r\n".join(NAMES) + "\r\n")
        self.assertEqual(json.loads(self.check("d1", range(40), range(40, 52), class_of)["class_names"]), NAMES)
        self.check("d1 --labels none", range(40), range(40, 52))

    def test_one_shard(self):
        write_tar("plants.tar", range(20))
        self.check("plants.tar", range(20), names=lambda i: str(i % 3))

    def test_fields_of_json_members(self):
        def fields(i):
            return {"json": json.dumps({"disease": class_of(i), "patient": i // 4, "exif": {"iso": 100}}), "txt": "a leaf"}
        write_tar("d/00000.tar", range(40), fields), write_tar("d/00001.tar", range(40, 80), fields)
        self.check("d --labels disease", range(80), names=class_of)
        train, test = self.read("d --labels disease --group-column patient --hold-out yes")
        self.assertTrue(test["numbers"])
        self.assertFalse({i // 4 for i in train["numbers"]} & {i // 4 for i in test["numbers"]})
        self.refuse("d --labels desease", '"disease"')

    def test_patients_in_the_names_of_samples(self):
        write_tar("d/0.tar", range(80), key=lambda i: f"patient{i // 4}_{i % 4}")
        train, test = ({i // 4 for i in split["numbers"]} for split in self.read("d --hold-out yes"))
        self.assertTrue(test)
        self.assertEqual(train ^ test, set(range(20)))

    def test_masks(self):
        write_tar("d/train-0.tar", range(20), lambda i: {"mask.png": encoded(mask_pixels(i))})
        train = self.read("d")[0]
        np.testing.assert_array_equal(train["masks"], [mask_pixels(i) for i in train["numbers"]])
        self.check("d --masks none", range(20))

    def test_advice_for_several_images_in_a_sample(self):
        write_tar("d/0.tar", range(20), lambda i: {"png": None, "left.png": encoded(pixels(i + 50)), "right.png": encoded(pixels(i))})
        self.check(self.advice("d", "several images"), range(20))

    def test_advice_for_shards_of_several_datasets(self):
        write_tar("d/full-train-0.tar", range(20)), write_tar("d/full-test-0.tar", range(20, 26))
        write_tar("d/small-train-0.tar", range(100, 110))
        self.check(self.advice("d", "different datasets"), range(20), range(20, 26), lambda i: str(i % 3))

    def test_advice_for_folders_in_a_shard(self):
        write_tar("d/0.tar", range(21), lambda i: {"txt": "a leaf"}, key=lambda i: f"{class_of(i)}/{i}")
        self.check(self.advice("d", "lie in folders"), range(21), names=class_of)
        self.check("d --images '**'", range(21))

    def test_advice_for_splits_inside_a_training_shard(self):
        write_tar("d/train-0.tar", range(30), key=lambda i: f"{'train' if i < 24 else 'test'}/{i}")
        self.check(self.advice("d", "lie in folders"), range(24), range(24, 30), names=lambda i: str(i % 3))

    def test_shards_for_each_class(self):
        for first, name in enumerate(NAMES):
            write_tar(f"d/{name}-000.tar", range(first, 21, 3), lambda i: {})
        self.refuse("d", "classes")
        self.check("d --images '{class}-*.tar/*'", range(21), names=class_of)

    def test_more_shards_than_file_descriptors(self):
        for i in range(200):
            write_tar(f"d/train-{i:06}.tar", [i])
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (100, limits[1]))
        self.addCleanup(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        self.check("d", range(200), names=lambda i: str(i % 3))

    def test_hidden_labels_of_the_test_split(self):
        write_tar("d/train-0.tar", range(21)), write_tar("d/val-0.tar", range(21, 27))
        write_tar("d/test-0.tar", range(27, 33), lambda i: {"cls": "-1"})
        self.check("d", range(21), range(21, 27), lambda i: str(i % 3))

    def test_classes_with_equal_names(self):
        write_tar("d/0.tar", range(21))
        new("d/classnames.txt").write_text("crane\nstork\ncrane\n")
        self.check("d", range(21), names=lambda i: ("crane (0)", "stork", "crane (2)")[i % 3])

    def test_output_of_img2dataset(self):
        for shard in range(2):
            write_tar(f"d/{shard:05}.tar", range(shard, 40, 2), lambda i: {"txt": "a leaf", "json": '{"status": "success"}'})
            pq.write_table(pa.table({"status": ["success"] * 20}), f"d/{shard:05}.parquet")
            new(f"d/{shard:05}_stats.json").write_text('{"count": 20}')
        self.check("d", range(40))

    def test_flawed_samples(self):
        write_tar("no_image/0.tar", range(20), lambda i: {"cls": str(i % 3)} | ({"png": None} if i == 7 else {}))
        self.refuse("no_image", "has no image", "--skip-bad")
        self.check("no_image --skip-bad", [i for i in range(20) if i != 7], names=lambda i: str(i % 3))
        write_tar("no_label/0.tar", range(20), lambda i: {"cls": "-1" if i == 7 else str(i % 3)})
        self.refuse("no_label", "-1")
        write_tar("json/0.tar", range(20), lambda i: {"json": '{"label": 1'})
        self.refuse("json", "000000.json is not valid JSON")
        write_tar("cut/0.tar", range(20)), write_tar("cut/1.tar", range(20, 40))
        os.truncate("cut/1.tar", 5000)
        self.refuse("cut", "1.tar", "truncated")


def write_parquet(path, numbers, features=None, **columns):
    """Writes a file with Hugging Face's datasets. Each of `columns` returns the value for a number."""
    columns = {"image": lambda i: {"bytes": encoded(pixels(i)), "path": f"{i}.png"}, "label": lambda i: i % 3} | columns
    features = {"image": datasets.Image(), "label": datasets.ClassLabel(names=NAMES)} | (features or {})
    table = {name: [value(i) for i in numbers] for name, value in columns.items() if value}
    datasets.Dataset.from_dict(table, datasets.Features({name: features[name] for name in table})).to_parquet(new(path))


@unittest.skipUnless((BUILD / "lib/libagon_parquet.so").exists(), "no Parquet plugin")
class Parquet(Case):
    def test_download_from_the_hub(self):
        for shard in range(3):
            write_parquet(f"d/data/train-{shard:05}-of-00003-{shard}f3a.parquet", range(shard, 150, 3))
        write_parquet("d/data/test-00000-of-00001.parquet", range(150, 170))
        new("d/README.md").write_text("# Leaves\n"), new("d/example.png").write_bytes(encoded(pixels(900)))
        train = self.check("d", range(150), range(150, 170), class_of)
        self.assertEqual(json.loads(train["class_names"]), NAMES)
        self.check("d/data/train-00001-of-00003-1f3a.parquet --labels none", range(1, 150, 3))
        self.agon("train --data d --out run --iterations 1 --workers 2 --device cpu --set run.evaluate_every=0 run.tflop=0.001")

    def test_images_of_any_size_equal_those_of_a_folder(self):
        def photo(i):
            return encoded(np.tile(pixels(i), (1, 1 + i % 3, 1 + i % 4)), ("jpeg", "png")[i % 2])
        write_parquet("d.parquet", range(24), image=lambda i: {"bytes": photo(i), "path": None}, label=None)
        for i in range(24):
            new(f"files/{i:02}.{('jpg', 'png')[i % 2]}").write_bytes(photo(i))
        np.testing.assert_array_equal(self.read("d.parquet --size 16")[0]["images"], self.read("files --size 16")[0]["images"])

    def test_plain_tables_with_any_encoding(self):
        images, labels = [encoded(pixels(i)) for i in range(30)], [class_of(i) for i in range(30)]
        for compression, kind in ("none", pa.binary()), ("zstd", pa.large_binary()), ("gzip", pa.binary_view()):
            table = pa.table({"hash": [bytes([i]) * 16 for i in range(30)], "photo": pa.array(images, kind),
                              "Label": pa.array(labels).dictionary_encode(), "split": ["train"] * 24 + ["test"] * 6,
                              "boxes": [[{"x": 1}]] * 30})
            pq.write_table(table, "d.parquet", compression=compression, row_group_size=7)
            self.check("d.parquet", range(24), range(24, 30), class_of)

    def test_advice_for_several_kinds_of_classes(self):
        features = {"coarse": datasets.ClassLabel(names=["even", "odd"]), "fine": datasets.ClassLabel(names=NAMES)}
        write_parquet("d.parquet", range(24), features, label=None, coarse=lambda i: i % 2, fine=lambda i: i % 3)
        self.check(self.advice("d.parquet", "coarse", "fine"), range(24), names=lambda i: ("even", "odd")[i % 2])
        self.check("d.parquet --labels fine", range(24), names=class_of)

    def test_advice_for_several_configurations(self):
        for config, first in ("full", 0), ("mini", 100):
            write_parquet(f"d/{config}/train-00000-of-00001.parquet", range(first, first + 21))
            write_parquet(f"d/{config}/test-00000-of-00001.parquet", range(first + 21, first + 27))
        self.check(self.advice("d", "different datasets"), range(21), range(21, 27), class_of)
        self.check("d/mini", range(100, 121), range(121, 127), class_of)

    def test_test_split_without_labels(self):
        write_parquet("d/train.parquet", range(21)), write_parquet("d/test.parquet", range(21, 27), label=lambda i: -1)
        train, test = self.read("d")
        self.assertEqual(train["names"], [class_of(i) for i in train["numbers"]])
        self.assertEqual((sorted(train["numbers"]), test["names"]), (list(range(21)), []))

    def test_masks(self):
        write_parquet("d.parquet", range(20), {"annotation": datasets.Image()}, label=None,
                      annotation=lambda i: {"bytes": encoded(mask_pixels(i)), "path": None})
        train = self.read("d.parquet")[0]
        np.testing.assert_array_equal(train["masks"], [mask_pixels(i) for i in train["numbers"]])

    def test_a_training_split_alone_is_checked_like_no_split(self):
        for column in "is_test", "partition", "split", "holdout":
            write_parquet(f"{column}/train.parquet", range(40), {column: datasets.Value("int64")}, **{column: lambda i: i % 2})
            self.refuse(column, f'the column "{column}"', "--hold-out")
            self.check(column, range(40), names=class_of)
        write_parquet("d/train.parquet", range(80), image=lambda i: {"bytes": encoded(pixels(i)), "path": f"patient{i // 4}_{i}.png"})
        train, test = ({i // 4 for i in split["numbers"]} for split in self.read("d --hold-out yes"))
        self.assertTrue(test)
        self.assertEqual(train ^ test, set(range(20)))

    def test_a_column_called_label_goes_before_other_classes(self):
        features = {"label": datasets.Value("string"), "source": datasets.ClassLabel(names=["flickr", "web"])}
        write_parquet("d.parquet", range(21), features, label=class_of, source=lambda i: i % 2)
        self.check("d.parquet", range(21), names=class_of)

    def test_names_that_count_the_shards(self):
        write_parquet("d/train-00000-of-00002-aa.parquet", range(21))
        self.read("d", "Only 1 of 2 shards")
        for stale in "d/train-00000-of-00002-bb.parquet", "d/train-00001-of-00003-bb.parquet":
            write_parquet(stale, range(21, 42))
            self.refuse("d", "different versions", Path(stale).name)
            os.remove(stale)

    def test_flawed_files(self):
        write_parquet("d.parquet", range(21))
        new("cut.parquet").write_bytes(Path("d.parquet").read_bytes()[:-100])
        self.refuse("cut.parquet", "cut.parquet", "download it again")
        new("clone/train.parquet").write_text(f"version https://git-lfs.github.com/spec/v1\noid sha256:{0:064x}\nsize 1000\n")
        self.refuse("clone", "git lfs pull")
        write_parquet("broken.parquet", range(21), image=lambda i: {"bytes": encoded(pixels(i))[:99 if i == 7 else None], "path": None})
        self.refuse("broken.parquet", "00000007.image", "--skip-bad")
        self.check("broken.parquet --skip-bad", [i for i in range(21) if i != 7], names=class_of)
        table = pq.read_table("d.parquet")
        pq.write_table(table.set_column(1, "label", pa.array([3] * 21)), "range.parquet")
        self.refuse("range.parquet", "a class from 0 to 2")
        pq.write_table(pa.table({"image": [encoded(pixels(0)) + bytes(1 << 20)] * 200}), "bomb.parquet", compression="zstd")
        self.refuse("bomb.parquet", "1000 times its size")

    def test_tables_without_images(self):
        pq.write_table(pa.table({f"pixel{i}": [0, 255] for i in range(784)}), "pixels.parquet")
        self.refuse("pixels.parquet", "reshape")
        for i in range(21):
            new(f"d/{class_of(i)}/{i}.png").write_bytes(encoded(pixels(i)))
        shutil.copy("pixels.parquet", "d/features.parquet")
        self.check("d", range(21), names=class_of)

    def test_build_without_arrow(self):
        write_parquet("d.parquet", range(21))
        new("plugins/libagon_parquet.skipped").write_text("run tools/add-parquet\n")
        self.environment["AGON_PLUGIN_PATH"] = os.path.abspath("plugins")
        self.refuse("d.parquet", "run tools/add-parquet")


if __name__ == "__main__":
    unittest.main()
