#!/usr/bin/env python3
"""One record, however odd, moves the sums by at most 1, and changes nothing else that leaves the site.

Each case compares summaries without noise (--trust-server), which are the mechanism's sums.

    neighbors_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: no Python with Pillow and NumPy here
"""
import io
import json
import os
import pathlib
import shlex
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
SHAPE = "--size 8 --channels 1"
ABC = SHAPE + " --classes a,b,c"
COUNT = 60


def pixels(seed, shape=(8, 8), high=256):
    return np.random.default_rng(seed).integers(0, high, shape, np.uint8 if high <= 256 else np.uint16)


def png(values):
    file = io.BytesIO()
    Image.fromarray(values).save(file, "PNG")
    return file.getvalue()


def dicom(values, patient, name="Doe"):
    """Returns a DICOM file (explicit VR, little endian) with 8 x 8 bytes."""
    def tag(group, element, kind, data):
        data += b"\0" * (len(data) % 2)
        return struct.pack("<HH2s2xI" if kind == b"OB" else "<HH2sH", group, element, kind, len(data)) + data
    sop = b"1.2.840.10008.5.1.4.1.1.7"
    meta = tag(2, 2, b"UI", sop) + tag(2, 0x10, b"UI", b"1.2.840.10008.1.2.1")
    numbers = b"".join(tag(0x28, element, b"US", struct.pack("<H", n))
                       for element, n in ((0x10, 8), (0x11, 8), (0x100, 8), (0x101, 8), (0x102, 7), (0x103, 0)))
    return (bytes(128) + b"DICM" + tag(2, 0, b"UL", struct.pack("<I", len(meta))) + meta + tag(8, 0x16, b"UI", sop)
            + tag(0x10, 0x10, b"PN", name.encode()) + tag(0x10, 0x20, b"LO", patient.encode())
            + tag(0x28, 2, b"US", b"\1\0") + tag(0x28, 4, b"CS", b"MONOCHROME2 ")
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


def write_arrays(records, names=("images", "labels")):
    os.mkdir("data")
    np.savez("data/x.npz", **{name: np.stack(column) for name, column in zip(names, zip(*records))})
    return "--data data/x.npz"


def pages(*seeds):
    file = io.BytesIO()
    first, *others = (Image.fromarray(pixels(seed)) for seed in seeds)
    first.save(file, "TIFF", save_all=True, append_images=others)
    return file.getvalue()


def npy(values):
    file = io.BytesIO()
    np.save(file, values)
    return file.getvalue()


def class_folders(count=COUNT, high=256):
    return [(f"{'abc'[i % 3]}/{i:03}.png", png(pixels(i, high=high))) for i in range(count)]


NEW = ("a/!first.png", png(pixels(1000)))
HOSTILE = [("c/x.png", png(pixels(1001, (9, 12)))), ("c/x.png", png(pixels(1002, (8, 8, 3)))), ("0/x.png", NEW[1]),
           ("c/x.png", png(pixels(1003, high=4096))), ("train/a/x.png", NEW[1]), ("test/a/x.png", NEW[1]), ("x.png", NEW[1]),
           ("a/x.tif", pages(*[7] * 30)), ("a/x.png", NEW[1][:60]), ("a/x.dcm", dicom(pixels(1), "P1")), ("a/000_mask.png", NEW[1]),
           ("images.npy", npy([pixels(i) for i in range(9)])), ("x.safetensors", b""), ("dataset.json", b'{"labels": null}'),
           ("metadata.csv", b"file_name,label\na/000.png,b\na/003.png,c\n")]


class NeighborsTest(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.addCleanup(os.chdir, ROOT)
        os.chdir(folder.name)

    def agon(self, command, codes=(0,)):
        """Runs agon, checks its exit code, and returns whether it succeeded. Keeps its output in self.said."""
        done = subprocess.run([AGON, *shlex.split(command)], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=100,
                              env={**os.environ, "XDG_CACHE_HOME": os.path.abspath("cache"), "XDG_STATE_HOME": os.path.abspath("state")})
        self.said = done.stdout
        self.assertIn(done.returncode, codes, done.stdout)
        return done.returncode == 0

    def release(self, write, records, flags):
        """Returns the sums, and the description without the number of records, which gets noise too."""
        shutil.rmtree("data", ignore_errors=True)
        self.agon(f"summarize {write(records)} --trust-server --set algorithm.frequencies=6 --name site --out s.safetensors {flags}")
        about = json.loads(read_tensor("s.safetensors", None, None)[1]["summary"])
        sums = [read_tensor("s.safetensors", name, "<f4")[0].ravel() for name in ("counts", "mean", "pooled_second_moment", "second_moment")]
        self.records = about.pop("records")
        return np.concatenate(sums), about

    def check(self, write, records, neighbors, flags=ABC, count=COUNT):
        """Adds each of `neighbors`, which is the list of what one record consists of. The first one must show."""
        sums, public = self.release(write, records, flags)
        self.assertEqual(self.records, count, self.said)
        for i, more in enumerate(neighbors):
            with self.subTest(i):
                other = self.release(write, more + records, flags)
                self.assertEqual(other[1], public)
                self.assertIn(self.records - count, (0, 1))
                self.assertLess(np.linalg.norm(other[0] - sums), 1.0001)
                self.assertTrue(i > 0 or np.linalg.norm(other[0] - sums) > 0.7)

    def test_class_folders(self):
        self.check(write_files, class_folders(), [[one] for one in [NEW, *HOSTILE]])

    def test_what_does_not_fit_is_told_to_the_site(self):
        self.release(write_files, class_folders() + [("d/x.png", NEW[1]), ("test/a/y.png", NEW[1]), HOSTILE[3]], ABC)
        for text in "60 records", "left out 2 that do not fit", "d/x.png", "--window", "left out 1 that are in a test":
            self.assertIn(text, self.said)

    def test_an_archive_whose_top_folder_is_a_class(self):
        def write(records):
            os.mkdir("data")
            with zipfile.ZipFile("data/x.zip", "w") as archive:
                for path, contents in records:
                    archive.writestr(path, contents)
            return "--data data/x.zip"
        self.check(write, [(f"a/{i}.png", png(pixels(i))) for i in range(COUNT)], [[("b/x.png", NEW[1])], [HOSTILE[6]]])

    def test_16_bits(self):
        neighbors = [[("a/!.png", png(pixels(1000, high=4096)))], [("a/hot.png", png(np.full((8, 8), 65535, np.uint16)))]]
        self.check(write_files, class_folders(high=4096), neighbors, ABC + " --window 0:4095")

    def test_masks(self):
        def pair(name, seed, top=255):
            return [(f"images/{name}", png(pixels(seed))), (f"masks/{name}", png((pixels(seed) > (200 if seed % 2 else 255)).astype(np.uint8) * top))]

        odd = pair("x.png", 1001)
        neighbors = [odd, pair("x.png", 1001, top=7), odd[:1], odd[1:], [odd[0], (odd[1][0], png(pixels(1, (9, 9)) // 255))]]
        self.check(write_files, [file for i in range(COUNT) for file in pair(f"{i:03}.png", i)], neighbors,
                   SHAPE + " --classes background,foreground --mask-classes 0,255")

    def test_a_table_names_the_patients(self):
        def write(records):
            rows = "".join(f"{path},{label},{patient},{age}\n" for path, _, label, patient, age in records)
            return write_files([record[:2] for record in records] + [("t.csv", f"file,label,patient,age\n{rows}".encode())])
        records = [(f"patient{i}/{i:03}.png", png(pixels(i)), "ab"[i % 2], f"P{i // 2}", i) for i in range(COUNT)]
        neighbors = [[(f"{folder}/{i}.png", NEW[1], label, patient, age) for i in range(12)]
                     for folder, label, patient, age in (("n", "a", "Q", 1e30), ("train", "b", "Q", 5), ("n", "rare", "Q", 5),
                                                         ("n", "a", "", 5), ("n", "a", "Q", "old"))]
        self.check(write, records, neighbors, count=COUNT // 2,
                   flags=ABC + " --labels t.csv:label --group-column patient --attributes age --set privacy.attribute_ranges=age=0:99")

    def test_a_row_names_only_its_own_file(self):
        """Files with the names of others once took their rows, and rows for another suffix erased them."""
        def write(records):
            rows = "".join(f"{path},a,{patient}\n" for path, patient in records if patient)
            return write_files([(path, png(pixels(len(path) + int(pathlib.Path(path).stem)))) for path, _ in records]
                               + [("t.csv", f"file,label,patient\n{rows}".encode()), ("evil/t.csv", b"file\n")])
        neighbors = [[("99.png", "Q")], [(f"{i}.jpg", "Q") for i in range(COUNT)], [(f"evil/{i}.png", None) for i in range(COUNT)]]
        self.check(write, [(f"{i}.png", f"P{i}") for i in range(COUNT)], neighbors, ABC + " --labels t.csv:label --group-column patient")

    def test_rows_without_suffixes(self):
        def write(paths):
            rows = "".join(f"{path.rpartition('.')[0]},a,{'Q' if path.endswith('.jpg') else path}\n" for path in paths)
            return write_files([(path, png(pixels(len(path) + int(path.split(".")[0])))) for path in paths]
                               + [("t.csv", f"id,label,patient\n{rows}".encode())])
        self.check(write, [f"{i}.png" for i in range(COUNT)], [["99.jpg"], [f"{i}.png.jpg" for i in range(COUNT)]],
                   ABC + " --labels t.csv:label --group-column patient")

    def test_a_mask_of_another_patient_is_not_used(self):
        def write(records):
            rows = "".join(f"{path},{patient}\n" for path, _, patient in records if patient)
            return write_files([record[:2] for record in records] + [("t.csv", f"file,patient\n{rows}".encode())])

        def pair(i):
            return [(f"images/{i}.png", png(pixels(i)), f"P{i}"), (f"masks/{i}.png", png(pixels(i) // 128), None)]
        self.check(write, [file for i in range(COUNT) for file in pair(i)],
                   [pair(99), [(f"scans/{i}_seg.png", NEW[1], "Q") for i in range(COUNT)]],
                   SHAPE + " --classes background,foreground --group-column patient --mask-classes 0,1")

    def test_a_folder_is_never_read_as_arrays(self):
        """One added image would replace all of their rows."""
        write_arrays([(pixels(i), 0) for i in range(9)])
        self.agon(f"summarize --data data {SHAPE} --classes 0,1 --trust-server --out s.safetensors", (3,))
        self.assertIn("name the file of an array", self.said)

    def test_a_link_to_a_folder_repeats_nothing(self):
        def write(records):
            source = write_files(records)
            os.symlink("../a", "data/b/link")
            return source
        sums = self.release(write_files, class_folders(), ABC)[0]
        self.assertTrue((self.release(write, class_folders(), ABC)[0] == sums).all())
        self.assertIn("links to folders", self.said)

    def test_a_forgotten_flag_spends_nothing(self):
        write_files([(f"images/{i}.png", png(pixels(i))) for i in range(9)]
                    + [("t.csv", ("file,label\n" + "".join(f"images/{i}.png,a\n" for i in range(9))).encode())])
        self.agon(f"summarize --data data {ABC} --max-epsilon 1 --set privacy.epsilon=1 --unit image --out s.safetensors", (2,))
        self.agon(self.said.splitlines()[-1].split(None, 1)[1])
        self.assertIn("has 9 records", self.said)

    def test_a_dicom_patient_is_the_patient_id_alone(self):
        """Series folders once counted as patients, and so did each spelling of a name."""
        records = [(f"{'ab'[i % 2]}/1.2.840.{i}/{i:03}.dcm", dicom(pixels(i), f"P{i // 3}")) for i in range(COUNT)]
        series = [(f"a/1.2.841.{i}/0.dcm", dicom(pixels(1000), "Q", f"Doe^{i}")) for i in range(12)]
        nameless = [(f"a/patient7/{i}.dcm", dicom(pixels(1000), "")) for i in range(12)]
        self.check(write_files, records, [series, nameless, [NEW]], ABC + " --unit group", count=COUNT // 3)

    def test_no_patient_comes_from_a_path(self):
        write_files([(f"a/patient{i // 3}/{i}.png", png(pixels(i))) for i in range(30)])
        command = f"summarize {ABC} --max-epsilon 1 --set privacy.epsilon=1 --unit group --out s.safetensors --data "
        for flags, code, text in ("data", 2, "--group-column COLUMN"), ("data --group-column folder", 2, "no patient from a path"):
            self.agon(command + flags, (code,))
            self.assertIn(text, self.said)
        self.agon("data convert data packed.safetensors")
        self.agon(command + "packed.safetensors --group-column groups", (3,))
        self.assertIn("groups that were guessed", self.said)

    def test_arrays(self):
        records = [(pixels(i).astype(np.float32), float(i % 3)) for i in range(COUNT)]
        new = records[0][0].T
        neighbors = [(new, 0), (new * 1e30, 0), (new * np.nan, 0), (new, 7), (new, -1), (new, 0.5), (new, np.nan)]
        self.check(write_arrays, records, [[one] for one in neighbors], SHAPE + " --classes 0,1,2 --window 0:255")

    def test_arrays_with_masks_and_patients(self):
        records = [(pixels(i, (12, 12)), pixels(i, (12, 12)) // 128, i % 2, f"p{i // 2}") for i in range(COUNT)]
        image, mask, *_ = records[0]
        neighbors = [[(image, mask, 0, "q")] * 50, [(image, mask * 7, 0, "q")], [(image, mask, 0, "")] * 50]
        self.check(lambda rows: write_arrays(rows, ("images", "masks", "labels", "who")), records, neighbors,
                   SHAPE + " --classes 0,1 --mask-classes 0,1 --group-column who", count=COUNT // 2)

    def test_all_formats_give_the_same_sums(self):
        records = class_folders()
        sums = self.release(write_files, records, "--size 6 --channels 3 --classes a,b,c")[0]
        arrays = [(pixels(i), "abc"[i % 3]) for i in range(COUNT)]
        self.assertTrue((self.release(write_arrays, arrays, "--size 6 --channels 3 --classes a,b,c")[0] == sums).all())

        def write_packed(records):
            self.agon(f"data convert {write_files(records).split()[1]} data/packed.safetensors --hold-out no")
            return "--data data/packed.safetensors"
        self.assertTrue((self.release(write_packed, records, "--size 6 --channels 3 --classes a,b,c")[0] == sums).all())

    def test_a_stray_file_cannot_replace_the_images_of_an_ordinary_run(self):
        np.save("images.npy", [pixels(100 + i) for i in range(9)])
        write_files([(f"{i}.png", png(pixels(i))) for i in range(9)])
        shutil.copy("images.npy", "data")
        self.agon("data info data", (3,))
        self.assertIn("leaves out 9 image files", self.said)

        os.mkdir("arrays")
        for file in "images.npy", "data/0.png":
            shutil.copy(file, "arrays")
        self.agon("data info arrays")
        self.assertIn("leaves out 1 image file", self.said)
        os.remove("arrays/images.npy")
        for i in range(9):
            np.save(f"arrays/{i}.npy", pixels(i))
        self.agon("data info arrays", (3,))
        self.assertIn("leaves out 9 .npy files", self.said)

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
