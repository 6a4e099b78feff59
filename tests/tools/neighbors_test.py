#!/usr/bin/env python3
"""Adding, removing or replacing one file moves what a private mechanism sees by no more than is accounted.

Each case trains dp-merf with almost no noise, and compares the sums that the workers released.

    neighbors_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: no Python with Pillow and NumPy here
"""
import io
import json
import os
import pathlib
import shutil
import struct
import subprocess
import sys
import tempfile
import unittest
import zipfile

ROOT = os.path.abspath(os.path.join(os.path.dirname(__file__), "../.."))
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(ROOT, "tools", "dev", "lib"))
import interpreter  # noqa: E402

if not interpreter.with_modules("PIL", "numpy"):
    print("skipped: no Python here has Pillow and NumPy")
    sys.exit(77)
interpreter.require("PIL", "numpy")
import numpy as np  # noqa: E402
from PIL import Image  # noqa: E402

AGON = os.path.abspath(os.path.join(sys.argv.pop(1), "bin", "agon"))
FAST = "--device cpu --quiet --set run.threads=1 --set run.evaluate_every=0"
PRIVATE = (f"train {FAST} --iterations 1 --set algorithm.name=dp-merf --set algorithm.frequencies=6 "
           "--set privacy.noise_multiplier=0.001 --set privacy.delta=1e-5")
SLACK = 0.06  # for the noise, whose norm is about 0.03
COUNT = 60


def pixels(seed, shape=(8, 8), high=256):
    return np.random.default_rng(seed).integers(0, high, shape, np.uint8 if high <= 256 else np.uint16)


def png(values):
    file = io.BytesIO()
    Image.fromarray(values).save(file, "PNG")
    return file.getvalue()


def dicom(values, patient):
    """Returns a DICOM file (explicit VR, little endian) with 8 x 8 bytes."""
    def tag(group, element, kind, data):
        data += b"\0" * (len(data) % 2)
        return struct.pack("<HH2s2xI" if kind == b"OB" else "<HH2sH", group, element, kind, len(data)) + data
    sop = b"1.2.840.10008.5.1.4.1.1.7"
    meta = tag(2, 2, b"UI", sop) + tag(2, 0x10, b"UI", b"1.2.840.10008.1.2.1")
    numbers = b"".join(tag(0x28, element, b"US", struct.pack("<H", n))
                       for element, n in ((0x10, 8), (0x11, 8), (0x100, 8), (0x101, 8), (0x102, 7), (0x103, 0)))
    return (bytes(128) + b"DICM" + tag(2, 0, b"UL", struct.pack("<I", len(meta))) + meta + tag(8, 0x16, b"UI", sop)
            + tag(0x10, 0x10, b"PN", patient.encode()) + tag(0x28, 2, b"US", b"\1\0") + tag(0x28, 4, b"CS", b"MONOCHROME2 ")
            + numbers + tag(0x7fe0, 0x10, b"OB", values.tobytes()))


def read_tensor(path, name, dtype):
    """Returns a tensor and the metadata of a safetensors file."""
    data = pathlib.Path(path).read_bytes()
    start = 8 + struct.unpack_from("<Q", data)[0]
    header = json.loads(data[8:start])
    values = name and np.frombuffer(data[start:][slice(*header[name]["data_offsets"])], dtype).reshape(header[name]["shape"])
    return values, header["__metadata__"]


def write_files(records):
    """Writes (path, bytes) records, and returns the flags that read them."""
    for path, contents in records:
        os.makedirs(os.path.dirname(f"data/{path}"), exist_ok=True)
        pathlib.Path("data", path).write_bytes(contents)
    return "--data data"


def write_arrays(records):
    os.mkdir("data")
    np.savez("data/x.npz", images=np.stack([x for x, _ in records]), labels=[y for _, y in records])
    return "--data data/x.npz"


def class_folders(count=COUNT, high=256):
    return [(f"{'abc'[i % 3]}/{i:03}.png", png(pixels(i, high=high))) for i in range(count)]


NEW = ("a/!first.png", png(pixels(1000)))
HOSTILE = [("c/x.png", png(pixels(1001, (9, 12)))), ("c/x.png", png(pixels(1002, (8, 8, 3)))), ("0/x.png", NEW[1]),
           ("c/x.png", png(pixels(1003, high=4096))), ("train/a/x.png", NEW[1]), ("x.png", NEW[1])]


class NeighborsTest(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.addCleanup(os.chdir, ROOT)
        os.chdir(folder.name)

    def agon(self, command, codes=(0,)):
        """Runs agon, checks its exit code, and returns whether it succeeded. Keeps its output in self.said."""
        done = subprocess.run([AGON, *command.split()], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=100,
                              env={**os.environ, "XDG_CACHE_HOME": os.path.abspath("cache"), "XDG_STATE_HOME": os.path.abspath("state")})
        self.said = done.stdout
        self.assertIn(done.returncode, codes, done.stdout)
        return done.returncode == 0

    def release(self, write, records, flags, codes=(0,)):
        """Returns all workers' sums and the generator's metadata, or None if the data are refused."""
        for folder in "data", "run":
            shutil.rmtree(folder, ignore_errors=True)
        source = write(records)
        if source is None or not self.agon(f"{PRIVATE} {source} {flags} --out run", codes):
            return None
        sums = [read_tensor(path, "values", "<f4")[0] for path in sorted(pathlib.Path("run/checkpoints").glob("release-*"))]
        metadata = read_tensor("run/generator.safetensors", None, None)[1]
        return np.concatenate(sums), {key: metadata.get(key) for key in ("class_names", "units", "layers")}

    def check(self, write, records, new, hostile=(), flags="--workers 3 --hold-out yes", least=0.9):
        """Checks the neighbors of `records`. Only those with a `hostile` record may be refused."""
        sums, public = self.release(write, records, flags)
        neighbors = [("add", [new] + records, 1, (0,)), ("remove", records[1:], 1, (0,)),
                     ("replace", [new] + records[:-1], 2, (0,))]
        neighbors += [(f"hostile {i}", records + [one], 1, (0, 3)) for i, one in enumerate(hostile)]
        distances = []
        for name, neighbor, bound, codes in neighbors:
            with self.subTest(name):
                if other := self.release(write, neighbor, flags, codes):
                    self.assertEqual(other[1], public)
                    distances.append(np.linalg.norm(other[0] - sums))
                    self.assertLess(distances[-1], bound + SLACK)
        self.assertGreater(max(distances), least)  # the sums do show a record

    def test_masks(self):
        def pair(name, seed, top=255):
            return name, png(pixels(seed)), png((pixels(seed) > (200 if seed % 2 else 255)).astype(np.uint8) * top)

        def write_pairs(records):
            return write_files([(f"{kind}/{name}", file) for name, *files in records for kind, file in zip(("images", "masks"), files) if file])

        hostile = [pair("x.png", 1001, top=7), (*pair("x.png", 1001)[:2], None), (*pair("x.png", 1001)[:2], png(pixels(1, (8, 8, 3)) // 255))]
        self.check(write_pairs, [pair(f"{i:03}.png", i) for i in range(COUNT)], pair("!.png", 1003), hostile)

    def converted(self, write, flags=""):
        def write_packed(records):
            source = write(records).split()[1]
            if self.agon(f"data convert {source} data/packed.safetensors {flags}", (0, 3)):
                return "--data data/packed.safetensors"
        return write_packed

    def test_class_folders(self):
        self.check(write_files, class_folders(), NEW, HOSTILE)

    def test_a_lone_file_in_train_beside_a_rare_class(self):
        """The half of the files that lacks the rare class cannot be read, which once counted as agreement."""
        records = [(f"set/{split}/{name}/{i}.png", png(pixels(i))) for split, counts in (("train", (30, 1, 31)), ("test", (4, 2, 4)))
                   for name, count in zip(("a", "rare", "z"), counts) for i in range(count)]
        self.release(write_files, records + [("train/a/x.png", NEW[1])], "--classes a,rare,z --labels folders", (3,))
        self.assertIn("the same layout for all files", self.said)

    def test_given_options_accept_odd_files(self):
        flags = "--size 8 --channels 1 --window 0:4095 --classes 0,a,b,c"
        self.check(write_files, class_folders(), HOSTILE[2], flags=flags)
        self.release(write_files, class_folders() + [(f"c/x{i}.png", HOSTILE[i][1]) for i in (0, 1, 3)], flags)

    def test_partitions_and_duplicates(self):
        records = class_folders() + [(f"a/copy{i}.png", NEW[1]) for i in range(9)]
        for kind in "dirichlet", "quantity", "shards", "one-class", "skew --set data.skew=50":
            with self.subTest(kind):
                self.check(write_files, records, NEW, flags=f"--workers 3 --set data.alpha=5 --set data.partition={kind}")

    def test_table_with_groups(self):
        def write(records):
            rows = "".join(f"{path},{label},{patient}\n" for path, _, label, patient in records)
            return write_files([record[:2] for record in records] + [("t.csv", f"file,label,patient\n{rows}".encode())])
        records = [(f"{i:03}.png", png(pixels(i)), "xy"[i % 2], f"P{(i + 1) // 2}") for i in range(COUNT)]
        hostile = [("n.png", NEW[1], label, "Q") for label in ("rare", "1.5")]
        self.check(write, records, ("!.png", NEW[1], "x", "A"), hostile, "--workers 3 --hold-out yes --labels t.csv:label --group-column patient")
        self.check(write, records, ("!.png", NEW[1], "x", "A"), hostile, "--labels t.csv:label")

    def test_an_added_table_or_link_cannot_change_other_files(self):
        rows = "".join(f"{path},{'abc'[i // 20]}\n" for i, (path, _) in enumerate(class_folders()))
        sums = self.release(write_files, class_folders(), "")[0]
        for table in ("metadata.csv", f"file_name,label\n{rows}".encode()), ("dataset.json", b'{"labels": null}'):
            self.release(write_files, class_folders() + [table], "", (3,))
            self.assertIn("--labels FILE:COLUMN", self.said)
            self.assertLess(np.linalg.norm(self.release(write_files, class_folders() + [table], "--labels folders")[0] - sums), SLACK)
        os.symlink("../b", "data/a/link")
        self.agon(f"{PRIVATE} --data data --labels folders --out linked", (3,))
        self.assertIn("Links repeat images", self.said)

    def test_a_stray_file_cannot_replace_the_images(self):
        np.save("images.npy", [pixels(100 + i) for i in range(9)])
        np.savez("x.npz", x=np.load("images.npy"))
        self.agon("data convert x.npz x.safetensors")
        write_files([(f"{i}.png", png(pixels(i))) for i in range(9)])
        join, audit = "join localhost:1 --max-epsilon 1 --check", "audit x.npz"
        for stray in "images.npy", "x.npz", "x.safetensors":
            shutil.copy(stray, "data")
            for command in (join, audit) if stray == "x.safetensors" else (join, audit, "data info"):
                self.agon(f"{command} {'data' if command == 'data info' else '--data data'}", (3,))
                self.assertIn("leaves out 9 image files", self.said)
            os.remove(f"data/{stray}")
        shutil.copy("x.safetensors", "data")
        self.agon("data info data")  # as after a conversion

        os.mkdir("arrays")
        for file in "images.npy", "data/0.png":
            shutil.copy(file, "arrays")
        self.agon("data info arrays")
        self.assertIn("leaves out 1 image file", self.said)
        for command in join, audit:
            self.agon(f"{command} --data arrays", (3,))
        os.remove("arrays/images.npy")
        for i in range(9):
            np.save(f"arrays/{i}.npy", pixels(i))
        self.agon("data info arrays", (3,))
        self.assertIn("leaves out 9 .npy files", self.said)

    def test_16_bits(self):
        hostile = [("a/hot.png", png(np.full((8, 8), 65535, np.uint16)))]
        self.check(write_files, class_folders(high=4096), ("a/!.png", png(pixels(1000, high=4096))), hostile,
                   "--workers 3 --hold-out yes --window 0:4095")

    def test_dicom(self):
        records = [(f"{'ab'[i % 2]}/{i:03}.dcm", dicom(pixels(i), f"P{i}")) for i in range(24)]
        self.check(write_files, records, ("a/!.dcm", dicom(pixels(1000), "P1")), flags="--hold-out yes --labels folders",
                   least=0.5)  # The new image joins a patient.
        self.assertIsNone(self.release(write_files, records, "", (3,)))
        self.assertIn("--labels folders", self.said)

    def test_integer_arrays(self):
        records = [(pixels(i).astype(np.int32), i % 3) for i in range(COUNT)]
        new = records[0][0].T
        self.check(write_arrays, records, (new, 0), [(new + 5000, 0), (new, 7), (new, -1)])

    def test_float_arrays(self):
        records = [(pixels(i) / 255, i % 3) for i in range(COUNT)]
        new = records[0][0].T
        for write in write_arrays, self.converted(write_arrays):
            self.check(write, records, (new, 0), [(-new, 0), (new * 200, 0), (new * 1e6, 0)])

    def test_packed(self):
        self.check(self.converted(write_files), class_folders(), NEW, HOSTILE + [("test/a/x.png", NEW[1])], "--workers 3")

    def test_archive(self):
        def write(records):
            os.mkdir("data")
            with zipfile.ZipFile("data/x.zip", "w") as archive:
                for path, contents in records:
                    archive.writestr(f"top/{path}", contents)
            return "--data data/x.zip"
        self.check(write, class_folders(), NEW, HOSTILE[2:3] + [("train/a/x.png", NEW[1])])

    def test_sites(self):
        def write(records):
            write_files([(f"north/{path}", contents) for path, contents in records]
                        + [(f"south/{'ab'[i % 2]}/{i}.png", png(pixels(500 + i))) for i in range(10)])
            return "--set data.sites=data --set data.path="
        self.check(write, class_folders(), NEW, HOSTILE[:3], "")
        write(class_folders() + HOSTILE[2:3])
        self.agon("join localhost:1 --max-epsilon 1 --check --data data/north", (3,))
        self.assertIn("--classes", self.said)

    def test_one_digit_among_thousands(self):
        """When images were held out by their position in label order, this moved the sums by 20."""
        records = [(pixels(i), i % 10) for i in range(5000)]
        for write in write_arrays, self.converted(write_arrays):
            a, b = (self.release(write, [(pixels(9999), label)] + records[1:], "")[0] for label in (0, 9))
            self.assertLess(np.linalg.norm(a - b), 2 ** 0.5 + SLACK)

    def test_a_private_run_holds_out_only_if_asked(self):
        def trained(flags):
            return round(self.release(write_files, class_folders(), flags)[0][:3].sum() / 0.03 ** 0.5)  # the counts
        self.assertEqual(trained(""), COUNT)
        self.assertLess(trained("--hold-out yes"), COUNT)

    def test_dp_sgd_is_planned_without_the_labels(self):
        flags = (f"{FAST} --iterations 2 --workers 3 --set data.partition=one-class --set privacy.epsilon=5 "
                 "--set algorithm.name=dp-gan --set algorithm.warm_start=1 --json")
        found = []
        for records in class_folders(), [NEW] + class_folders()[:-1]:
            shutil.rmtree("data", ignore_errors=True)
            self.agon(f"train {write_files(records)} {flags} --out run{len(found)}")
            found.append(json.loads(self.said.splitlines()[-1])["privacy"])
        self.assertEqual(*found)
        self.assertGreater(found[0]["epsilon_replace"], 1.4 * found[0]["epsilon"])

    def test_files_of_several_frames_are_groups(self):
        os.mkdir("data")
        for i in range(4):
            Image.fromarray(pixels(i)).save(f"data/{i}.tif", save_all=True, append_images=[Image.fromarray(pixels(9 + i))] * 2)
        self.agon("data convert data packed.safetensors")
        self.assertNotIn("epsilon", self.said)
        for source in "data", "packed.safetensors":
            self.agon(f"{PRIVATE} --data {source} --out run-{source[0]}")
            self.assertEqual(json.loads(pathlib.Path(f"run-{source[0]}/summary.json").read_text())["privacy"]["unit"], "group")

    def test_the_split_survives_new_images_other_options_and_formats(self):
        def split(source, flags=""):
            self.agon(f"data convert {source} out.safetensors {flags}")
            return [read_tensor(f"out{part}.safetensors", "images", "u1")[0] for part in ("", "-test")]

        def as_set(images):
            return {image.tobytes() for image in images}
        write_files(class_folders(200))
        train, test = split("data")
        self.agon(f"train --data data {FAST} --iterations 1 --out first")
        np.savez("x.npz", images=[pixels(i) for i in range(200)])
        self.assertEqual(as_set(split("x.npz")[1]), as_set(test))
        self.assertEqual(as_set(split("data", "--channels 3")[1][:, :1]), as_set(test))
        self.assertEqual(len(split("data", "--size 5")[1]), len(test))

        write_files(class_folders(230))
        self.agon("train --resume --iterations 2 --out first", (3,))
        self.assertIn("generator.init_from=RUN", self.said)
        self.agon(f"train --data data {FAST} --iterations 1 --set generator.init_from=first --set discriminator.init_from=first --out second")
        more_train, more_test = map(as_set, split("data"))
        self.assertTrue(as_set(train) <= more_train and as_set(test) <= more_test)


unittest.main()
