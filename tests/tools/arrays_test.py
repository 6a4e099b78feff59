#!/usr/bin/env python3
"""Array formats and float samples: files that NumPy, h5py and pickle write go through agon and are compared with NumPy.

    arrays_test.py BUILD [TEST...]     BUILD is a folder with bin/agon; exit code 77: no Python with numpy here
"""
import gzip
import json
import os
import pathlib
import pickle
import struct
import subprocess
import sys
import tarfile
import tempfile
import unittest
import zipfile

ROOT = os.path.abspath(os.path.join(os.path.dirname(__file__), "../.."))
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(ROOT, "tools", "dev", "lib"))
sys.path.append(str(pathlib.Path(__file__).resolve().parents[1] / "support"))
import interpreter  # noqa: E402

MODULES = ("numpy", "h5py") if interpreter.with_modules("numpy", "h5py") else ("numpy",)
interpreter.require_or_skip(*MODULES)
import numpy as np  # noqa: E402
from packed_file import packed, read_packed  # noqa: E402

BUILD = pathlib.Path(sys.argv.pop(1)).resolve()
RANDOM = np.random.default_rng(0)


def pixels(*shape):
    return RANDOM.integers(0, 256, shape, np.uint8)


def save_idx(path, array):
    os.makedirs(os.path.dirname(path), exist_ok=True)
    header = bytes([0, 0, 8 if array.dtype == np.uint8 else 12, array.ndim]) + struct.pack(f">{array.ndim}I", *array.shape)
    pathlib.Path(path).write_bytes(gzip.compress(header + array.tobytes()))


class Case(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        os.chdir(folder.name)

    def agon(self, command, code=0):
        """Runs agon and returns its standard output, followed by its standard error."""
        done = subprocess.run([BUILD / "bin" / "agon", *command.split()], capture_output=True, text=True, timeout=120,
                              env={**os.environ, "AGON_CACHE": os.path.abspath("cache")})
        self.assertEqual(done.returncode, code, f"agon {command}\n{done.stderr}")
        return done.stdout + done.stderr

    def read(self, source):
        """Converts a dataset, which needs a test split or under 20 samples to stay whole, and returns its training split."""
        for old in pathlib.Path().glob("out*.safetensors"):
            old.unlink()
        self.agon(f"data convert {source} out.safetensors")
        return read_packed("out.safetensors")

    def check(self, source, images, labels=None, names=None):
        found = self.read(source)
        np.testing.assert_array_equal(found["images"], images, source)
        self.assertEqual(found["labels"].tolist() if "labels" in found else None, labels and list(labels), source)
        if names:
            self.assertEqual(json.loads(found["class_names"]), names)
        return found.get("findings")

    def refused(self, source, *parts):
        message = self.agon(f"data convert {source} refused.safetensors", code=3)
        for part in (source.split()[0], *parts):
            self.assertIn(part, message)
        self.assertFalse(list(pathlib.Path().glob("*refused*")))


class Reading(Case):
    def test_axes_and_element_types(self):
        x = pixels(3, 3, 6, 5)
        nhwc = x.transpose(0, 2, 3, 1)
        for array, images in [(x, x), (nhwc.copy(), x), (np.asfortranarray(nhwc), x), (x[:, 0], x[:, :1]),
                              (nhwc[..., :1], x[:, :1]), (x.astype(">i8"), x), (x > 99, (x > 99) * 255),
                              ((x - 128).astype("i1"), x)]:
            np.save("x.npy", array)
            self.check("x.npy", images)
        np.save("x.npy", x[:, :, :, :3])
        self.assertIn("by assumption", self.check("x.npy", x[:, :, :, :3].transpose(0, 3, 1, 2)))

    def test_one_sample_in_each_file(self):
        x = RANDOM.uniform(-80, 0, (4, 6, 5)).astype("f4")
        for i, name in enumerate(("bird/0", "bird/1", "frog/0", "frog/1")):
            os.makedirs(f"d/{name[:4]}", exist_ok=True)
            np.save(f"d/{name}.npy", np.asfortranarray(x[i]) if i % 2 else x[i])
        found = self.read("d --window=-80:0")
        np.testing.assert_allclose(found["images"][:, 0], x / 40 + 1, atol=1e-6)
        self.assertEqual((found["labels"].tolist(), json.loads(found["class_names"])), ([0, 0, 1, 1], ["bird", "frog"]))
        np.save("d/frog/short.npy", x[0, :3])
        pathlib.Path("d/frog/empty.npy").touch()
        self.refused("d", "short.npy", "empty.npy")

    def test_volumes_of_bytes_are_floats(self):
        x = pixels(3, 6, 6, 6) // 2
        np.save("x.npy", x)
        np.testing.assert_allclose(self.read("x.npy")["images"], x / 127.5 - 1, atol=1e-6)

    def test_deep_integers_are_windowed(self):
        x = RANDOM.integers(-1000, 3000, (4, 1, 16, 16)).astype(">i2")
        np.save("x.npy", x)
        self.check("x.npy --window=-500:2000", np.clip(np.floor((x + 500) / 2500 * 255 + 0.5), 0, 255))
        found = self.read("x.npy")
        self.assertIn("percentiles", found["findings"])
        self.assertAlmostEqual(found["images"].mean(), 127.5, delta=8)

    def test_names_of_splits(self):
        x, test, y = pixels(4, 5, 5), pixels(2, 5, 5), np.array([0, 1, 1, 0])
        np.savez_compressed("med.npz", val_images=x, val_labels=y, train_images=x, train_labels=y[:, None],
                            test_images=test, test_labels=y[:2, None])
        np.savez("keras.npz", x_test=test, y_test=y[:2], x_train=x, y_train=y)
        os.mkdir("files")
        for name, array in np.load("keras.npz").items():
            np.save(f"files/{name}.npy", array)
        for source in ("keras.npz", "files", "files/x_train.npy", "med.npz"):
            notes = self.check(source, x[:, None], y.tolist())
            np.testing.assert_array_equal(read_packed("out-test.safetensors")["images"], test[:, None])
        self.assertRegex(notes, "Not used: .*val_images.*val_labels")
        pathlib.Path("as-is.safetensors").write_bytes(packed({"images": x, "labels": y[:, None]}))
        self.check("as-is.safetensors", x[:, None], y.tolist())
        self.assertIn("2 classes", self.agon("data info as-is.safetensors"))

    def test_labels(self):
        x = pixels(3, 1, 5, 5)
        for y, labels, names in [(np.eye(3, dtype="f2")[[2, 0, 1]], [2, 0, 1], None), ([7, -1, 7], [1, 0, 1], ["-1", "7"]),
                                 (["ü€", "a", "a"], [1, 0, 0], ["a", "ü€"]), ([b"b", b"a", b"b"], [1, 0, 1], ["a", "b"])]:
            np.savez("x.npz", x, y)
            self.check("x.npz", x, labels, names)
        np.savez("x.npz", images=x, labels=[[1, 1], [0, 1], [1, 0]], grade=[2, 1, 1])
        np.save("other.npy", [0, 0, 1])
        self.assertRegex(self.check("x.npz", x, None), "The attributes are ..labels")
        np.testing.assert_array_equal(read_packed("out.safetensors")["attributes"], [[1, 1], [0, 1], [1, 0]])
        self.refused("x.npz --labels grad", "grade")
        for option, labels in [("labels:1", [1, 1, 0]), ("grade", [1, 0, 0]), ("other.npy", [0, 0, 1]), ("none", None)]:
            self.check(f"x.npz --labels {option}", x, labels)

    def test_bad_files(self):
        x = pixels(4, 8, 8)
        np.save("objects.npy", np.array([x, x[0]], object))
        np.savez("short.npz", x=x, y=[0, 1])
        np.savez("two.npz", a=x, b=x)
        np.save("nan.npy", np.array([[0, 1], [np.nan, np.inf], [np.nan, 0]], "f2"))
        np.save("whole.npy", x)
        np.savez("whole.npz", x)
        npy, npz = pathlib.Path("whole.npy").read_bytes(), pathlib.Path("whole.npz").read_bytes()
        huge = npy.replace(b"(4, 8, 8), }" + 9 * b" ", b"(4000000000, 8, 8), }")
        for name, data in {"cut.npy": npy[:-1], "huge.npy": huge, "cut.npz": npz[:-30],
                           "flipped.npz": npz[:300] + bytes([npz[300] ^ 1]) + npz[301:]}.items():
            pathlib.Path(name).write_bytes(data)
        for name, data in {"bomb.npz": npy + bytes(1 << 22), "huge.npz": huge}.items():
            with zipfile.ZipFile(name, "w", zipfile.ZIP_DEFLATED) as archive:
                archive.writestr("x.npy", data)
        for source, part in {"objects.npy": "Python objects", "short.npz": "expected 4 labels", "two.npz": "one array",
                             "nan.npy": "2 NaN and 1 infinite", "cut.npy": "truncated", "huge.npy": "truncated",
                             "cut.npz": "truncated", "flipped.npz": "CRC", "bomb.npz": "longer than", "huge.npz": "too many"}.items():
            self.refused(source, part)

    @unittest.skipUnless("h5py" in MODULES and (BUILD / "lib/libagon_hdf5.so").exists(), "no h5py or no HDF5 plugin")
    def test_hdf5(self):
        import h5py
        x = pixels(3, 6, 5, 3)
        with h5py.File("x.h5", "w") as file:
            file.create_dataset("train/images", data=x.astype(">u2"), compression="gzip", shuffle=True)
            file["train/labels"] = ["dog", "cat", "dog"]
        self.check("x.h5", x.transpose(0, 3, 1, 2), [1, 0, 1], ["cat", "dog"])
        x.tofile("secret")
        with h5py.File("link.h5", "w") as link, h5py.File("raw.h5", "w") as raw, h5py.File("lzf.h5", "w") as lzf, \
                h5py.File("huge.h5", "w") as huge:
            link["images"] = h5py.ExternalLink("x.h5", "train/images")
            raw.create_dataset("images", x.shape, "u1", external=[("secret", 0, x.size)])
            lzf.create_dataset("images", data=x, compression="lzf")
            huge.create_dataset("images", (10**9, 8, 8), "u1", chunks=(1, 8, 8))
        pathlib.Path("cut.h5").write_bytes(pathlib.Path("x.h5").read_bytes()[:-9])
        for source, part in {"link.h5": "not followed", "raw.h5": "other files", "lzf.h5": "filter 32000",
                             "huge.h5": "far more values", "cut.h5": "truncated"}.items():
            self.refused(source, part)

    def test_cifar_pickles(self):
        x, names = pixels(5, 3072), list("abcdefghij")
        folder = pathlib.Path("root/cifar-10-batches-py")
        folder.mkdir(parents=True)
        for i, protocol in enumerate(range(2, 6)):
            batch = {b"data": x[i:i + 1], b"labels": [np.int64(i) if i % 2 else i], b"filenames": [b"a.png"]}
            (folder / f"data_batch_{i + 1}").write_bytes(pickle.dumps(batch, protocol))
        (folder / "data_batch_5").write_bytes(  # as Python 2 writes it
            b"\x80\2}q\1(U\4dataq\2cnumpy.core.multiarray\n_reconstruct\nq\3cnumpy\nndarray\nq\4K\0\x85U\1b\x87Rq\5(K\1K\1M\0\x0c"
            b"\x86cnumpy\ndtype\nq\6U\2u1K\0K\1\x87Rq\7(K\3U\1|NNNJ\xff\xff\xff\xffJ\xff\xff\xff\xffK\0tb\x89T\0\x0c\0\0"
            + x[4].tobytes() + b"tbU\6labels]K\4au.")
        np.testing.assert_array_equal(pickle.loads((folder / "data_batch_5").read_bytes(), encoding="latin1")["data"], x[4:])
        (folder / "batches.meta").write_bytes(pickle.dumps({"label_names": names, "num_vis": 3072}))
        with tarfile.open("download.tar.gz", "w:gz") as archive:
            archive.add(folder, folder.name)
        for source in ("root", "download.tar.gz"):
            self.check(source, x.reshape(5, 3, 32, 32), range(5), names)
        (folder / "data_batch_1").write_bytes(b"\x80\2cos\nmkdir\nU\3ran\x85R.")
        self.refused("root", "os.mkdir")
        self.assertFalse(os.path.exists("ran"))
        os.mkdir("cifar-100-python")
        pathlib.Path("cifar-100-python/train").write_bytes(pickle.dumps({"data": x, "fine_labels": [99] * 5, "coarse_labels": [1] * 5}))
        self.check("cifar-100-python", x.reshape(5, 3, 32, 32), [99] * 5)

    def test_idx_family(self):
        x, y = pixels(3, 4, 4), np.array([1, 26, 2], np.uint8)
        for name in ("letters-train", "letters-test", "byclass-train"):
            save_idx(f"e/EMNIST/raw/emnist-{name}-images-idx3-ubyte.gz", x)
            save_idx(f"e/EMNIST/raw/emnist-{name}-labels-idx1-ubyte.gz", y)
        self.refused("e", "different datasets")
        self.check("e/EMNIST/raw/emnist-letters-train-images-idx3-ubyte.gz", x.transpose(0, 2, 1)[:, None], [0, 25, 1],
                   list("abcdefghijklmnopqrstuvwxyz"))
        self.assertTrue(os.path.exists("out-test.safetensors"))
        save_idx("q/QMNIST/raw/qmnist-train-images-idx3-ubyte.gz", x)
        save_idx("q/QMNIST/raw/qmnist-train-labels-idx2-int.gz", (np.arange(24).reshape(3, 8) % 7).astype(">i4"))
        self.check("q", x[:, None], [0, 1, 2])
        save_idx("k/train-images.idx3-ubyte.gz", x)
        save_idx("k/train-labels.idx1-ubyte.gz", y % 10)
        self.check("k", x[:, None], [1, 6, 2])

    def test_floats_are_scaled_per_channel(self):
        for shape, axes, dtype in [((5, 3, 4, 6), (0, 1, 2, 3), "f8"), ((5, 6, 7, 5), (0, 3, 1, 2), ">f4"),
                                   ((5, 40, 9, 2), (0, 3, 1, 2), "f2")]:
            x = RANDOM.normal(50, 100, shape).astype(dtype)
            np.save("x.npy", x)
            x = x.transpose(axes).astype("f8")
            low, high = x.min((0, 2, 3), keepdims=True), x.max((0, 2, 3), keepdims=True)
            np.testing.assert_allclose(self.read("x.npy --exact-range")["images"], 2 * (x - low) / (high - low) - 1, atol=1e-6)
            rounded = self.read("x.npy")["images"]
            for c in range(x.shape[1]):  # The range is rounded outward, by at most a tenth of its width at each end.
                slope, offset = np.polyfit(rounded[:, c].ravel(), x[:, c].ravel(), 1)
                np.testing.assert_allclose(slope * rounded[:, c] + offset, x[:, c], atol=1e-3)
                margins = np.array([x[:, c].min() - (offset - slope), offset + slope - x[:, c].max()]) / np.ptp(x[:, c])
                self.assertTrue(((margins > 0) & (margins <= 0.1)).all(), margins)


class Training(Case):
    TRAIN = "train --quiet --device cpu --set eval.samples=50 --iterations"

    def test_float_samples_come_back_in_their_units(self):
        means, y = np.array([-300., 0.02]), np.arange(200) % 2
        x = means + np.array([20, 0.001]) * np.sin(np.arange(72).reshape(9, 8, 1) / 9 + RANDOM.uniform(0, 7, (200, 1, 1, 2)))
        np.savez("data.npz", x=x, y=y)  # [N, H, W, C]
        self.assertIn('"fd"', self.agon(f"{self.TRAIN} 150 --out run --data data.npz --json"))
        self.assertTrue(os.listdir("run/samples"))
        for out in ("s.npy", "s.npz", "s.safetensors", "s.png"):
            self.agon(f"sample run --count 100 --out {out}")
        samples = np.load("s.npy")
        self.assertEqual((samples.shape, samples.dtype), ((100, 9, 8, 2), np.float32))
        np.testing.assert_array_equal(np.load("s.npz")["arr_0"], samples)
        np.testing.assert_array_less(abs(samples.mean((0, 1, 2)) - means), x.std((0, 1, 2)))
        np.testing.assert_allclose(samples.std((0, 1, 2)), x.std((0, 1, 2)), rtol=0.7)
        self.agon("data convert data.npz packed.safetensors")
        scores = [json.loads(self.agon(f"eval {source} --data {data} --extractor random --json").splitlines()[0])["fd"]
                  for source, data in [("s.npy", "data.npz"), ("s.safetensors", "packed.safetensors")]]
        self.assertAlmostEqual(*scores, delta=0.02 * scores[0])
        np.savez("copies.npz", x[:100], y[:100])
        audit = json.loads(self.agon("audit copies.npz --data data.npz --steps 10 --json").splitlines()[0])
        self.assertGreater(audit["memorization"]["copies"], 0.5)
        self.assertIn("[9,8,2]", self.agon("export run --out g.onnx"))

    def test_tables_and_signals_are_refused(self):
        for shape in [(5,), (70,), (5, 1, 1), (2, 100), (100, 2), (3, 1, 100)]:
            np.save("x.npy", RANDOM.normal(size=(30, *shape)))
            self.refused("x.npy", "like a table or like signals")

    def test_other_float_shapes(self):
        for shape in [(2,), (5, 8, 12), (2, 3, 4, 4)]:
            np.save("x.npy", RANDOM.normal(1000, 1, (30, *shape)))
            self.agon(f"{self.TRAIN} 2 --data x.npy --out run{shape[0]}{len(shape)}")
            self.agon(f"sample run{shape[0]}{len(shape)} --count 3 --out s.npy")
            self.agon("data preview x.npy x.png")
            np.testing.assert_allclose(np.load("s.npy"), np.full((3, *shape), 1000), atol=50)

    def test_sites_need_a_window(self):
        os.mkdir("sites")
        for name in "ab":
            np.save(f"sites/{name}.npy", RANDOM.normal(5, 1, (30, 2, 4, 4)))
        self.assertIn("--window", self.agon(f"{self.TRAIN} 2 --out run --set data.sites=sites --set data.path=", code=3))
        self.agon(f"{self.TRAIN} 2 --out run --set data.sites=sites --set data.path= --window 0:10")
        self.assertEqual(json.loads(read_packed("run/generator.safetensors")["units"]), {"shape": [2, 4, 4], "windows": [[0, 10]] * 2})
        os.mkdir("packed")
        for name, window in {"a": "0:10", "b": "0:9"}.items():
            self.agon(f"data convert sites/{name}.npy packed/{name}.safetensors --window {window}")
        self.assertIn("one --window", self.agon("plan --set data.sites=packed --set data.path=", code=3))

    def test_agon_reads_its_samples(self):
        np.savez("data.npz", x=pixels(40, 8, 8), y=["zebra", "äffchen"] * 20)
        self.agon(f"{self.TRAIN} 2 --out run --data data.npz")
        scores = set()
        for out in ("s.safetensors", "s.npz", "s/", "s.npy"):
            self.agon(f"sample run --count 12 --labels cycle --out {out}")
            labels = (None, None) if out == "s.npy" else ([0, 1] * 6, ["zebra", "äffchen"])
            self.check(f"{out} --channels 1", read_packed("s.safetensors")["images"], *labels)
            scores.add(json.loads(self.agon(f"eval {out} --data data.npz --extractor random --json").splitlines()[0])["fd"])
        self.assertEqual(len(scores), 1)
        self.assertEqual(np.load("s.npz")["class_names"].tolist(), ["zebra", "äffchen"])
        self.assertIn('"synthetic"', self.agon("audit s.npz --data data.npz --steps 10 --json"))


unittest.main()
