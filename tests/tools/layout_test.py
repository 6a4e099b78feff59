#!/usr/bin/env python3
"""How agon finds the images, splits, labels, patients and sites of a dataset in folders, archives and tables.

    layout_test.py BUILD [TEST...]     a folder with bin/agon
"""
import csv
import io
import json
import os
import pathlib
import shutil
import struct
import subprocess
import sys
import tarfile
import tempfile
import unittest
import unittest.mock
import zipfile
import zlib

AGON = os.path.abspath(os.path.join(sys.argv.pop(1), "bin", "agon"))
TRAIN = "--iterations 2 --device cpu --set run.evaluate_every=0 --set run.tflop=0.001 --json"


def png(value, side=8):
    """Returns a PNG file whose pixels are all `value`, by which the tests recognize it."""
    def chunk(kind, data):
        return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))
    return (b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", struct.pack(">IIBBBBB", side, side, 8, 0, 0, 0, 0))
            + chunk(b"IDAT", zlib.compress((b"\0" + bytes([value]) * side) * side)) + chunk(b"IEND", b""))


def dicom(value, patient, name="Doe^Jane"):
    """Returns a DICOM file (explicit VR, little endian) like png()."""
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
            + numbers + tag(0x7fe0, 0x10, b"OB", bytes([value]) * 64))


def put(path, contents):
    os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
    pathlib.Path(path).write_bytes(contents.encode() if isinstance(contents, str) else contents)


def put_images(folder, paths, side=8):
    for value, path in enumerate(paths):
        put(f"{folder}/{path}", png(value, side))


def packed(path):
    """Returns the value and the class name of each image of a packed file, or None if there is no such file."""
    if not os.path.exists(path):
        return None
    data = pathlib.Path(path).read_bytes()
    start = 8 + struct.unpack_from("<Q", data)[0]
    header = json.loads(data[8:start])
    images, labels = (data[start:][slice(*header.get(name, {}).get("data_offsets", (0, 0)))] for name in ("images", "labels"))
    names = json.loads(header["__metadata__"].get("class_names", "[]"))
    values = images[::len(images) // header["images"]["shape"][0]]
    return list(zip(values, [names[label] for label, in struct.iter_unpack("<i", labels)] or [None] * len(values)))


def groups_of(path):
    """Returns the number of groups in a packed file, and its metadata `groups`."""
    data = pathlib.Path(path).read_bytes()
    start = 8 + struct.unpack_from("<Q", data)[0]
    header = json.loads(data[8:start])
    return len(set(struct.iter_unpack("<i", data[start:][slice(*header["groups"]["data_offsets"])]))), header["__metadata__"]["groups"]


class LayoutTest(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(folder.name)
        self.environment = {**os.environ, "XDG_CACHE_HOME": os.path.abspath("cache")}

    def agon(self, command, code=0):
        """Runs agon, checks its exit code, and returns all that it printed."""
        done = subprocess.run([AGON, *command.split()], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=100,
                              env=self.environment, errors="replace")
        self.assertEqual(done.returncode, code, done.stdout)
        return done.stdout

    def convert(self, source, flags=""):
        """Returns packed() of both splits, and keeps the messages in self.said."""
        shutil.rmtree("out", ignore_errors=True)
        os.mkdir("out")
        self.said = self.agon(f"data convert {source} out/d.safetensors {flags}")
        return packed("out/d.safetensors"), packed("out/d-test.safetensors")

    def labels(self, source, flags=""):
        """Returns the labels of the images that put_images() wrote, in its order; * marks the test split."""
        train, test = self.convert(source, flags)
        found = {value: label or "?" for value, label in train} | {value: "*" + (label or "?") for value, label in test or []}
        return " ".join(found.get(value, "-") for value in range(max(found) + 1))

    def refuse(self, source, message, flags="", code=3):
        self.assertIn(message, self.agon(f"data convert {source} no.safetensors {flags}", code))
        self.assertFalse(os.path.exists("no.safetensors"))

    def weights_hash(self, command):
        return next(json.loads(line) for line in self.agon(command).splitlines() if line.startswith("{"))["weights_hash"]

    def test_folders(self):
        for n, (paths, flags, expected, message) in enumerate([
            ("cat/1.png cat/x/y/2.png dog/z/3.png", "--images {class}/**", "cat cat dog", "Layout: path patterns"),
            ("a/b/cat/1.png a/b/dog/1.png", "", "cat dog", ""),
            ("a/cat/1.png b/dog/1.png", "--images {class}/*/*", "a b", ""),
            ("a/cat/1.png dog/1.png", "--images **/{class}/*", "cat dog", ""),
            ("cat/1.png 2.png", "--labels none", "? ?", ""),
            ("1.png cat/2.png", "--images {class}/*", "- cat", "1 file (an image that matches no pattern)"),
            ("cat/1 dog/2.dat", "", "cat dog", ""),
            ("x/val/a/1.png x/train/a/1.png x/train/b/1.png x/test/b/1.png", "", "*a a b *b", "class folders + splits"),
            ("seg_train/seg_train/a/1.png seg_train/seg_train/b/1.png seg_test/seg_test/a/1.png", "--images seg_{split}/*/{class}/*", "a b *a", ""),
            ("trainingset/images/1.png testset/images/1.png", "", "? *?", "flat + splits"),
            ("train/train/1.png train/bus/1.png train/car/1.png test/train/1.png test/car/1.png", "", "train bus car *train *car", ""),
            ("trainsets/1.png testsets/1.png", "", "? *?", ""),
            ("trn/1.png tst/1.png", "", "? *?", ""),
            ("cat/1.png dog/1.png", "", "cat dog", "2 training and 0 test samples of 1 x 8 x 8 in 2 classes: cat (1) and dog (1)"),
            ("kittens/1.png kittens/2.png", "", "? ?", "Layout: flat"),
            ("kittens/1.png", "--classes kittens,owls", "kittens", ""),
            ("cat/1.png dog/1.png dog/1_x.png owl/1.png", "--images {class}/* --images !owl/ --images !*/*_x", "cat dog", "2 files (an image that"),
            ("a/train/1.png a/test/1.png b/train/1.png", "", "a *a b", ""),
            ("train/a/1.png train/b/1.png test/1.png", "", "a b *?", "test split has no labels"),
            ("00000/00000_00000.png 00001/00000_00000.png", "", "00000 00001", ""),  # GTSRB
            ("images_part_1/1.png images_part_2/2.png", "--images {class}/*", "images_part_1 images_part_2", ""),
            ("photos/a/1.png other/2.png", "--images photos", "?", "matches no pattern"),
            ("train/a/p1/1.png train/b/p2/1.png test/a/p1/2.png", "--images {split}/{class}/{group}/* --accept splits", "a b *a", "in both splits"),
        ]):
            with self.subTest(paths=paths, flags=flags):
                put_images(n, paths.split())
                self.assertEqual(self.labels(n, flags), expected)
                self.assertIn(message, self.said)

    def test_folders_that_no_convention_explains(self):
        for n, (paths, message) in enumerate([
            ("cat/1.png cat/x/2.png dog/3.png", "no convention"),
            ("a/cat/1.png b/dog/1.png", "no convention"),
            ("val/1.png test/1.png", "is named like a split"),
            ("cats/1.png images/1.png", "images would be a class"),
            ("cats/1.png my_test/1.png", "my_test would be a class"),
            ("cat/1.png dog/1.png results/1.png", "results would be a class"),
            ("trainA/1.png trainB/1.png testA/1.png testB/1.png", "'{split}A/1.png'"),
            ("00000/00000.png 01000/01000.png", "parts of a download"),
            ("images_part_1/1.png images_part_2/2.png", "parts of a download"),
            ("patient1/1.png patient2/1.png", "patients"),
            ("train/ann/1.png train/bob/1.png test/eve/1.png", "none in common"),
            ("train_1.png train_2.png test_1.png", "name a held-out split"),
        ]):
            with self.subTest(paths=paths):
                put_images(n, paths.split())
                self.refuse(n, message)

    def test_order_and_odd_files(self):
        put_images("d", ["a/1.png", "a/10.png", "a/2.png", "a-b/\udcff.png"])
        put("d/a/notes.txt", "BMI 23")
        put("d/.DS_Store", "")
        os.mkfifo("d/a/pipe")
        os.symlink("..", "d/a/loop")
        put("more/1.png", png(4))
        os.symlink("../more", "d/b")
        self.assertEqual(self.convert("d", "--follow-links")[0], [(0, "a"), (1, "a"), (2, "a"), (3, "a-b"), (4, "b")])
        for name in ("notes.txt", ".DS_Store", "pipe", "loop"):
            self.assertIn(name, self.said)
        os.remove("d/b"), os.rename("more", "d/b")
        put("d/a/page.jpg", "<html>")
        put("d/a/empty.png", "")
        os.symlink("unmounted", "d/c")
        for name in ("d/a/page.jpg", "d/a/empty.png", "d/c is a broken link"):
            self.refuse("d", name)
        self.assertEqual(len(self.convert("d", "--skip-bad")[0]), 5)
        self.assertEqual(self.convert("d/a/2.png")[0], [(2, None)])
        self.refuse("out", "data.sites=out")

    def test_dicom_folders_do_not_leak(self):
        for value in range(24):
            name = ("DOE_JOHN", "ROE_JANE", "POE_ALAN", "LOE_MARY")[value % 4]
            put(f"tree/{name}/chest/axial/IM{value}", dicom(value, "anonymous"))
            put(f"flat/{name}/{value}.dcm", dicom(value, name.replace("_", "^")))
            put(f"classes/{('normal', 'covid')[value % 2]}/{value}.dcm", dicom(value, name))
        self.refuse("tree", "the PatientIDs do not tell")
        for source, flags in ("tree", "--images {group}/**"), ("flat", ""):
            train, test = self.convert(source, flags)
            self.assertEqual({label for _, label in train}, {None})
            self.assertFalse({value % 4 for value, _ in train} & {value % 4 for value, _ in test or []})
            self.assertNotIn(b"OE_", pathlib.Path("out/d.safetensors").read_bytes())
        self.assertEqual({label for _, label in self.convert("classes")[0]}, {"normal", "covid"})

    def test_dicom_headers_tell_classes_from_patients(self):
        for value in range(48):
            patient, label = "abcdefghijklmnopqrstuvwx"[value % 24], ("normal", "covid")[value % 2]
            put(f"classes/{label}/Mc{patient}/{value}.dcm", dicom(value, patient))
            put(f"renamed/Mc{patient}/{value}.dcm", dicom(value, patient))
            put(f"flat/{value}.dcm", dicom(value, patient))
            put(f"anonymous/{label}/Mc{patient}/{value}.dcm", dicom(value, "anonymous"))
            put(f"names/Bo Mc{patient}/{value}.dcm", dicom(value, "anonymous"))
        for source in "anonymous", "names":
            self.refuse(source, "the PatientIDs do not tell")
        for source, flags, labels in (("classes", "", {"normal", "covid"}), ("renamed", "", {None}), ("flat", "", {None}),
                                      ("anonymous", "--images {class}/{group}/*", {"normal", "covid"}), ("names", "--images {group}/*", {None})):
            train, test = self.convert(source, flags)
            self.assertEqual({label for _, label in train}, labels)
            self.assertFalse({value % 24 for value, _ in train} & {value % 24 for value, _ in test}, source)

    def groups(self, source, flags=""):
        """Returns the number of groups in the packed file of `source`, and whether they are stated or guessed."""
        self.convert(source, f"--hold-out no {flags}")
        return groups_of("out/d.safetensors")

    def test_only_a_person_overrides_the_patient_id(self):
        for value in range(48):
            patient, series = value % 6, f"1.2.840.{value % 24}"
            put(f"series/{'ab'[patient % 2]}/{series}/{value}.dcm", dicom(value, f"P{patient}", name=f"Spelling^{value % 5}"))
        self.assertEqual(self.groups("series"), (6, "stated"))
        self.assertEqual(self.groups("series", "--flip"), (6, "stated"))
        self.assertEqual(self.groups("series", "--images */{group}/*"), (24, "stated"))
        put("series/t.csv", "file,ward\n" + "".join(f"{value}.dcm,W{value % 4}\n" for value in range(48)))
        self.assertEqual(self.groups("series", "--group-column ward"), (4, "stated"))
        os.remove("series/t.csv")
        put("series/a/1.2.840.99/48.dcm", dicom(48, ""))
        self.assertEqual(self.groups("series", "--images **"), (7, "guessed"))

    def test_packed_files_record_whether_groups_were_guessed(self):
        put_images("d", [f"patient{i % 5}/{i}.png" for i in range(30)])
        put_images("flat", [f"{i}.png" for i in range(30)])
        self.assertEqual(self.groups("flat", "--flip"), (30, "guessed"))
        for first, flags, expected in (("P0", "--images {group}/*", (5, "stated")), ("", "--group-column id", (4, "guessed")),
                                       ("P0", "--group-column id", (3, "stated"))):
            put("d/t.csv", f"file,id\n0.png,{first}\n" + "".join(f"{i}.png,P{i % 3}\n" for i in range(1, 30)))
            self.assertEqual(self.groups("d", f"--labels none {flags}"), expected)
            self.agon("data split out/d.safetensors out/parts --workers 2")
            self.assertEqual(groups_of("out/parts/worker-1.safetensors")[1], expected[1])

    def test_warns_of_cropping_and_black_images(self):
        put_images("d", ["0.png", "1.png"])
        self.convert("d", "--size 4x8")
        self.assertIn("cuts off up to 50%", self.said)
        self.assertIn("2 of the 2 training images are black", self.said)
        self.convert("d", "--size 4x8 --resize crop")
        self.assertNotIn("cuts off", self.said)

    def test_archives_equal_their_folder(self):
        put_images("top/set", ["cat/1.png", "cat/ü.png", "dog/" + "long" * 40 + ".png"])
        os.link("top/set/cat/1.png", "top/set/dog/z.png")
        os.symlink("../cat/1.png", "top/set/dog/zz.png")
        put("top/__MACOSX/set/cat/._1.png", "resource fork")
        expected = self.convert("top/set")
        self.assertEqual(len(expected[0]), 5)
        for kind in ("zip", "tar", "gztar", "bztar", "xztar"):
            os.rename(shutil.make_archive("a", kind, "top"), "archive")
            self.assertEqual(self.convert("archive"), expected, kind)
        for method in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED, zipfile.ZIP_BZIP2):
            for seekable in {True, method == zipfile.ZIP_BZIP2}:  # a stream has the sizes after the data
                stream = io.BytesIO()
                if not seekable:
                    stream = type("Pipe", (io.BytesIO,), {"seek": property()})()
                with unittest.mock.patch("zipfile.ZIP64_LIMIT", 10), zipfile.ZipFile(stream, "w", method) as archive:
                    for value in range(3):
                        archive.writestr(f"images\\{value}.png", png(value))
                put("64.zip", stream.getvalue())
                self.assertEqual(self.labels("64.zip"), "? ? ?", (method, seekable))

    def test_bad_archives(self):
        def zipped(*members):
            stream = io.BytesIO()
            with zipfile.ZipFile(stream, "w") as archive:
                for name in members:
                    archive.writestr(name, png(1))
            return bytearray(stream.getvalue())

        def changed(data, at, values):
            return data[:at] + values + data[at + len(values):]

        good = zipped("1.png", "2.png")
        entry = good.index(b"PK\1\2")
        put_images("d", [f"{i}.png" for i in range(9)])
        tar, gzipped = (pathlib.Path(shutil.make_archive("d", kind, "d")).read_bytes() for kind in ("tar", "gztar"))
        with tarfile.open("d.tar") as archive:
            between = archive.getmembers()[4].offset
        for name, contents, message in [
            ("cut.zip", good[:-30], "cut.zip is truncated"),
            ("crc.zip", changed(good, 60, b"x"), "crc.zip/1.png is corrupt"),
            ("secret.zip", changed(good, entry + 8, b"\1"), "secret.zip/1.png is encrypted"),
            ("bomb.zip", changed(good, entry + 24, struct.pack("<I", 1 << 31)), "bomb.zip/1.png decompresses to more"),
            ("slip.zip", zipped("../../1.png"), "slip.zip has a member outside"),
            ("none.zip", zipped(), "image files in none.zip"),
            ("cut.tar", tar[:between], "cut.tar is truncated"),
            ("cut.tar.gz", gzipped[:-5], "cut.tar.gz is truncated"),
            ("crc.tar.gz", changed(gzipped, len(gzipped) - 8, b"1234"), "corrupt"),
        ]:
            with self.subTest(name):
                put(name, bytes(contents))
                self.refuse(name, message)
        self.assertEqual(len(self.convert("crc.zip", "--skip-bad")[0]), 1)

    def test_tables(self):
        flat, parts = "0.png 1.png 2.png", "x/0.png x/1.png y/2.png"
        for n, (paths, tables, flags, expected, message) in enumerate([
            (parts, {"dataset.json": '{"labels": [["x/0.png", 10], ["x/1.png", 2], ["y/2.png", 2]]}'}, "", "10 2 2", ""),
            (parts, {"dataset.json": '{"labels": null}'}, "", "? ? ?", ""),
            ("0.png", {"dataset.json": '{"labels": [["0.png", 1]], "class_names": ["a", "b"]}'}, "", "b", ""),
            (parts, {"metadata.csv": "file_name,label\n0.png,a\n1.png,b\n2.png,b\n"}, "", "a b b", "metadata.csv lists"),
            (parts, {"t.csv": "id,label\n0,7\n1,7\n2,8\n"}, "--labels t.csv", "7 7 8", ""),
            (parts, {"metadata.jsonl": "".join(f'{{"file_name": "{path}", "text": "a"}}\n' for path in parts.split())}, "", "? ? ?", "not read: text"),
            (flat, {"metadata.jsonl": '{"file_name": "2.png", "label": 1}\n\n{"label": 0, "file_name": "./1.png"}'},
             "--labels label", "- 0 1", "without a row"),
            (flat, {"t.csv": "\ufeffn;image_id;dx\r\n0;2;c\r\n1;1;b\r\n2;0;a\r\n2;0;a\r\n3;9;a\r\n"}, "--labels dx", "a b c", "1 of the 5 rows"),
            (flat, {"t.tsv": "f\tclass\nC:\\d\\0.jpg\t1.0\n1.jpg\t\n2.jpg\t1\n".encode("utf-16")}, "--labels class", "1 - 1", "without a label"),
            (flat, {"t.csv": "0.png,a\n1.png,b\n2.png,a"}, "--labels t.csv", "a b a", ""),
            (flat, {"t.csv": "f,kind,age\n0,a,1\n1,b,2\n2,a,3"}, "--images *", "? ? ?", "a table or list that is not read"),
            (flat, {"t.csv": "f,kind,age\n0,a,1\n1,b,2\n2,a,3"}, "--labels t.csv:kind", "a b a", ""),
            (flat, {"t.csv": "f,kind\n0,a\n0,b\n1,a\n2,b"}, "--labels kind --skip-bad", "- a b", "without a label"),
            (flat, {"t.csv": "f,label,split\n0,a,train\n1,b,test\n2,b,train"}, "--labels t.csv", "a *b b", ""),
            (flat, {"t.csv": "f,label,Usage\n0,a,Training\n1,b,PublicTest\n2,b,Training"}, "--labels t.csv", "a *b b", ""),
            (flat, {"train.txt": "0.png 7\n2.png 8", "val.txt": "1.png 7"}, "--labels {split}.txt", "7 *7 8", ""),
            (parts, {"train.txt": "0\n2", "val.txt": "1", "trainval.txt": "0\n1\n2"}, "--images {class}/* --labels {split}.txt", "x *x y", ""),
            (parts, {"t.csv": "who,kind\nx,a\ny,b"}, "--labels t.csv:kind", "a a b", ""),
            ("train/1.png train/2.png test/1.png", {"train/metadata.csv": "file_name,label\n1.png,a\n2.png,b",
                                                    "test/metadata.csv": "file_name,label\n1.png,b"}, "", "a b *b", ""),
            ("train/1.png train/2.png test/1.png", {"train.csv": "id,target\n1,0\n2,1", "sample_submission.csv": "id,target\n1,0"},
             "--labels target", "0 1 *?", ""),
        ]):
            with self.subTest(tables=tables, flags=flags):
                put_images(n, paths.split())
                for name, text in tables.items():
                    put(f"{n}/{name}", text)
                self.assertEqual(self.labels(n, flags), expected)
                self.assertIn(message, self.said)
        self.assertEqual(self.labels(shutil.make_archive("stylegan", "zip", "0")), "10 2 2")

    def test_quoting_equals_pythons(self):
        names = ['a, "b"', "c;d", "é"]
        put_images("d", ["0,.png", "1.png", "2.png"])
        with open("t.csv", "w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows([("file", "kind", "note"), *zip(["0,.png", "1.png", "2.png"], names, ["two\nlines"] * 3)])
        self.assertEqual(self.convert("d", "--labels t.csv:kind")[0], list(enumerate(names)))

    def test_bad_tables(self):
        put_images("d", ["a/0.png", "a/1.png", "b/1.png"])
        for text, message in [("f,kinds\n0,a", 'did you mean "kinds"'), ("f,kind\n0,a\n0,b", "two rows, row 2 and row 3"),
                              ("f,kind\n1.png,a", "may be a/1.png or b/1.png"), ('f,kind\n0,"a', "never closed"),
                              ("f,kind\n0,x,y", "row 2"), ("f,kind\n7,x", "names the images")]:
            put("t.csv", text)
            self.refuse("d", message, "--labels t.csv:kind")
        self.refuse("d", "no file u.csv", "--labels u.csv:kind")
        put("d/dataset.json", '{"labels": [["a/0.png", 1]')
        self.refuse("d", "d/dataset.json is not valid JSON")

    def test_patients_and_sites(self):
        put_images("d", [f"{i}.png" for i in range(80)])
        site = lambda i: "north" if i % 20 < 12 else "south/east"  # noqa: E731
        put("d/t.csv", "file,label,patient,hospital\n" + "".join(f"{i}.png,{'ab'[i % 2]},P{i % 20},{site(i)}\n" for i in range(80)))
        train, test = self.convert("d", "--group-column patient")
        self.assertEqual(len(train) + len(test), 80)
        self.assertFalse({value % 20 for value, _ in train} & {value % 20 for value, _ in test})

        columns = "--group-column patient --site-column hospital"
        self.agon(f"data split d sites {columns}")
        for name in ("north", "south/east"):
            self.assertEqual(packed(f"sites/{name.replace('/', '%2F')}.safetensors"), [one for one in train if site(one[0]) == name])
        self.assertEqual(self.weights_hash(f"train --data d {columns} --out one {TRAIN}"),
                         self.weights_hash(f"train --set data.sites=sites --out two {TRAIN}"))

    def test_sites_in_paths_stay_with_a_packed_file(self):
        put_images("d", [f"{site}/{name}/{i}.png" for site in ("art", "photo") for name in "ab" for i in range(4 + len(site))])
        self.convert("d", "--images {site}/{class}/* --hold-out no")
        self.assertIn("2 sites: art and photo", self.said)
        self.assertRegex(self.agon("data info out/d.safetensors --hold-out no"), r"art +14\n +photo +18")
        self.agon("data split out/d.safetensors sites --site-column site --hold-out no")
        self.assertNotIn(b"photo", pathlib.Path("sites/art.safetensors").read_bytes())
        runs = ["--data d --images {site}/{class}/*", "--data out/d.safetensors --site-column site", "--set data.sites=sites"]
        self.assertEqual(len({self.weights_hash(f"train {data} --hold-out no --out run{n} {TRAIN}") for n, data in enumerate(runs)}), 1)
        self.assertIn("the sites bring the workers", self.agon(f"train {runs[0]} --workers 3", 2))

    def test_sites_lack_classes_and_images(self):
        put_images("sites/a", [f"{name}/{i}.png" for name in ("covid", "normal") for i in range(3)], 28)
        put_images("sites/b", ["normal/1.png", "pneumonia/1.png"], 28)
        flags = "md-gan-mnist-mlp --iterations 2 --device cpu --set run.evaluate_every=0 --set data.path= --set data.sites=sites --json"
        self.assertIn("the smallest has 2", self.agon(f"plan {flags}"))
        by_name = self.weights_hash(f"train {flags} --out one")
        for folder in ("sites/a/pneumonia", "sites/b/covid"):
            os.mkdir(folder)
        self.assertEqual(self.weights_hash(f"train {flags} --out two"), by_name)


unittest.main()
