#!/usr/bin/env python3
"""Path patterns, pairs and the index table: the layouts of public datasets, what stops a command, and bad tables.

    index_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: no Python with Pillow, pandas and pycocotools here
"""
import csv
import json
import os
import pathlib
import random
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import unittest

ROOT = os.path.abspath(os.path.join(os.path.dirname(__file__), "../.."))
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(ROOT, "tools", "dev", "lib"))
sys.path.append(os.path.join(ROOT, "tests", "support"))
import interpreter  # noqa: E402
from ports import reserve_port  # noqa: E402

interpreter.require_or_skip("PIL", "pandas", "pycocotools")
import numpy as np  # noqa: E402
import pandas  # noqa: E402
from packed_file import read_packed  # noqa: E402
from PIL import Image, ImageOps  # noqa: E402
from pycocotools import mask as rle  # noqa: E402
from pycocotools.coco import COCO  # noqa: E402

AGON = os.path.abspath(os.path.join(sys.argv.pop(1), "bin", "agon"))
FAST = "--iterations 1 --workers 2 --device cpu --set run.threads=1 run.evaluate_every=0 run.tflop=0.001"
SIDE = 32


def new(path):
    os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
    return pathlib.Path(path)


def photo(path, i=0):
    """Writes noise around a gray level that stands for `i`, which is below 40."""
    Image.fromarray(np.uint8(30 + 5 * i + np.random.default_rng(i).integers(-25, 26, (SIDE, SIDE)))).save(new(path), quality=95)


def mask(path, i=0, value=255, background=0):
    """Writes a mask whose area stands for `i`."""
    Image.fromarray(np.where(np.arange(SIDE * SIDE) < 16 * (i + 1), value, background).astype(np.uint8).reshape(SIDE, SIDE)).save(new(path))


def pairs(image, truth, numbers=range(8), **values):
    for i in numbers:
        photo(image.format(i), i)
        mask(truth.format(i), i, **values)


def packed(path):
    """Returns the tensors and metadata of a packed file, with `numbers` and `areas`, the i of photo() and mask()."""
    if not os.path.exists(path):
        return {"numbers": [], "names": []}
    found = read_packed(path)
    found["numbers"] = [round((image.mean() - 30) / 5) for image in found["images"]]
    found["names"] = [json.loads(found["class_names"])[label] for label in found.get("labels", [])]
    found["areas"] = [(one == one[0, 0]).sum() // 16 - 1 for one in found.get("masks", [])]
    return found


def rows_of(path):
    with open(path, newline="", encoding="utf-8") as file:
        return list(csv.DictReader(file))


class Case(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.addCleanup(os.chdir, ROOT)
        os.chdir(folder.name)
        self.environment = {**os.environ, "XDG_CACHE_HOME": os.path.abspath("cache"), "XDG_STATE_HOME": os.path.abspath("state")}

    def agon(self, command, code=0, *says):
        done = subprocess.run([AGON, *shlex.split(command)], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=100, env=self.environment,
                              errors="replace")
        self.assertEqual(done.returncode, code, done.stdout)
        for text in says:
            self.assertIn(text, done.stdout)
        return done.stdout

    def read(self, source, *says):
        """Returns both splits."""
        shutil.rmtree("out", ignore_errors=True)
        said = self.agon(f"data convert --hold-out no {source} {new('out/d.safetensors')}", 0, *says)
        self.assertLessEqual(sum(not line.startswith("wrote") for line in said.splitlines()), 10, said)
        return packed("out/d.safetensors"), packed("out/d-test.safetensors")

    def refuse(self, source, *says):
        said = self.agon(f"data convert {source} no.safetensors", 3, *says)
        self.assertEqual([name for name in os.listdir() if name.startswith(("no", ".no")) and "safetensors" in name], [])
        return said

    def check(self, source, train, test=(), names=None, masks=True, flags=""):
        """Checks the images of both splits and their masks, and that the index of a folder is read as the folder is."""
        splits = self.read(f"{source} {flags}")
        self.assertEqual([sorted(split["numbers"]) for split in splits], [list(train), list(test)])
        for split in splits[:1 + bool(test)]:
            self.assertEqual(split["areas"], split["numbers"] if masks else [])
            self.assertEqual(split["names"], [names(i) if names else "foreground" for i in split["numbers"] if names or masks])
        if not source.split()[0].endswith(".csv"):
            self.agon(f"data index {source} --out index.csv --force")
            self.assertEqual([split.get("checksum") for split in self.read(f"index.csv {flags}")], [split.get("checksum") for split in splits])
        return splits[0]

    def stops(self, source, *says):
        """Checks that agon stops and shows what the folder holds, on one screen. Returns the patterns of the images.

        Each must match as many files as its line says, and together they must match every image once.
        """
        said = self.refuse(source, "It holds these files", *says)
        self.assertLessEqual(len(said.splitlines()), 26, said)
        lines, folder, listed = re.findall(r"^  (\S.*?) +(\d+)  \d+ x \d+", said, re.M), source.split()[0], []
        for pattern, count in lines:
            self.agon(f"data index {folder} --images {pattern} --out shown.csv --force")
            self.assertEqual(len(rows_of("shown.csv")), int(count), said)
            listed += [row["file_name"] for row in rows_of("shown.csv")]
        self.assertEqual(len(listed), len(set(listed)), said)
        return [shlex.split(pattern)[0] for pattern, count in lines]


class PublicLayouts(Case):
    """Each is named and arranged as its authors' download, with fewer and smaller images."""

    def test_isic_2018(self):
        for split, numbers in ("Training", range(8)), ("Validation", [8]), ("Test", [9, 10]):
            folders = f"d/ISIC2018_Task1-2_{split}_Input", f"d/ISIC2018_Task1_{split}_GroundTruth"
            pairs(folders[0] + "/ISIC_{:07}.jpg", folders[1] + "/ISIC_{:07}_segmentation.png", numbers)
            for folder in folders:
                new(f"{folder}/LICENSE.txt").write_text("CC0")
        masks, images = sorted(self.stops("d", "like masks"), key=lambda pattern: "Input" in pattern)
        self.check(f"d --images '{images}' --masks '{masks}'", range(8), [8, 9, 10])

    def test_cvc_clinicdb(self):
        pairs("d/CVC-ClinicDB/Original/{}.tif", "d/CVC-ClinicDB/Ground Truth/{}.tif")
        masks, images = self.stops("d", "look like masks")
        self.check(f"d --images '{images}' --masks '{masks}'", range(8))

    def test_busi(self):
        kind = lambda i: ("benign", "malignant", "normal")[i % 3]  # noqa: E731
        for i in range(24):
            name = f"d/Dataset_BUSI_with_GT/{kind(i)}/{kind(i)} ({i // 3 + 1})"
            photo(name + ".png", i), mask(name + "_mask.png", i)
        self.stops("d", "look like masks")
        source = "d --images '*/{class}/{id}' --masks '*/{class}/{id}_mask'"
        self.check(source, range(24), names=kind)
        mask(name + "_mask_1.png")
        self.refuse(source, "(8)_mask_1.png has no mask", "--skip-bad")
        self.refuse(source.replace("_mask", "_mask*"), "ambiguous")
        self.check(source + " --images '!**/*_1'", range(24), names=kind)

    def test_oxford_pets(self):
        name = lambda i: f"{('Abyssinian', 'american_bulldog')[i % 2]}_{i}"  # noqa: E731
        for i in range(24):
            photo(f"d/images/{name(i)}.jpg", i), mask(f"d/annotations/trimaps/{name(i)}.png", i, 1, 2)
            new(f"d/annotations/trimaps/._{name(i)}.png").write_bytes(b"fork")
        with Image.open("d/annotations/trimaps/Abyssinian_0.png") as image:
            image.putpixel((20, 20), 3), image.save(image.filename)
        for file, numbers in ("list", range(23)), ("trainval", range(12)), ("test", range(12, 23)):
            new(f"d/annotations/{file}.txt").write_text("".join(f"{name(i)} {1 + i % 2} {1 + i % 2} 1\n" for i in numbers))
        self.stops("d", "2 kinds of names", "list.txt, test.txt and trainval.txt")
        self.refuse("d --images 'images/{class}_{id}'", '{class} may be "american" or "american_bulldog"', "{id:d}")
        source = "d --images 'images/{class}_{id:d}' --masks 'annotations/trimaps/{class}_{id:d}' --labels '{split}.txt'"
        self.refuse(source, "--mask-classes 2,1 --mask-ignore 3")
        train = self.check(source, range(12), range(12, 23), names=lambda i: name(i).rsplit("_", 1)[0], flags="--mask-classes 2,1 --mask-ignore 3")
        self.assertEqual(train["masks"][0, [0, 31], 0].tolist(), [1, 0])

    def test_cityscapes(self):
        for i, place in enumerate(["train/aachen", "train/aachen", "train/bremen", "val/lindau", "test/berlin"]):
            name = f"{place}/{place.split('/')[1]}_{i:06}_000019"
            photo(f"d/leftImg8bit/{name}_leftImg8bit.png", i), mask(f"d/gtFine/{name}_gtFine_labelIds.png", i, 26)
            mask(f"d/gtFine/{name}_gtFine_color.png", 30), mask(f"d/gtFine/{name}_gtFine_instanceIds.png", 30)
            new(f"d/gtFine/{name}_gtFine_polygons.json").write_text("{}")
        self.stops("d")
        self.check(source := "d --images 'leftImg8bit/{split}/*/*_leftImg8bit' --masks 'gtFine/{split}/*/*_gtFine_labelIds'", range(3), [3, 4])
        for i in range(2):
            values = np.uint8(17 * i + np.arange(SIDE * SIDE) * 17 // SIDE**2).reshape(SIDE, SIDE)
            Image.fromarray(values).save(f"d/gtFine/train/aachen/aachen_{i:06}_000019_gtFine_labelIds.png")
        self.refuse(source, "--mask-classes")  # The real masks have more values than agon has classes.
        self.read(source + " --mask-classes " + ",".join(map(str, range(7, 34))) + " --mask-ignore 0,1,2,3,4,5,6")

    def test_pascal_voc(self):
        top = "d/VOCdevkit/VOC2012"
        pairs(top + "/JPEGImages/2007_{:06}.jpg", top + "/SegmentationClass/2007_{:06}.png", range(6))
        for i in range(30):
            photo(f"{top}/JPEGImages/2007_{i:06}.jpg", i) if i >= 6 else mask(f"{top}/SegmentationObject/2007_{i:06}.png", 30)
        for file, numbers in (("Segmentation/train", range(4)), ("Segmentation/val", [4, 5]), ("Segmentation/trainval", range(6)),
                              ("Main/train", range(0, 30, 2)), ("Main/val", range(1, 30, 2)), ("Action/train", [5])):
            new(f"{top}/ImageSets/{file}.txt").write_text("".join(f"2007_{i:06}\n" for i in numbers))
        images, masks, _ = self.stops("d")
        source = f"d --images '{images}' --masks '{masks}' --labels 'Segmentation/{{split}}.txt'"
        self.refuse(source, "6 of the 30 images", "2007_000006.jpg has no mask")
        self.check(source + " --skip-bad", range(4), [4, 5])

    def test_drive(self):
        pairs("d/training/images/2{}_training.tif", "d/training/1st_manual/2{}_manual1.gif", range(4))
        pairs("d/test/images/0{}_test.tif", "d/test/1st_manual/0{}_manual1.gif", range(4, 8))
        for i in range(4):
            mask(f"d/training/mask/2{i}_training_mask.gif", 30), mask(f"d/test/mask/0{i + 4}_test_mask.gif", 30)
            mask(f"d/test/2nd_manual/0{i + 4}_manual2.gif", 30)
        self.stops("d")
        source = "d --images '{split}/images/{id}_*' --masks '{split}/1st_manual/{id}_*'"
        self.check(source, range(4), range(4, 8))
        self.refuse(source.replace("1st_", "*_"), "both test/1st_manual/04_manual1.gif and test/2nd_manual/04_manual2.gif would be the mask")
        shutil.rmtree("d/test/1st_manual"), shutil.rmtree("d/test/2nd_manual")  # as it is distributed now
        self.check(source, range(4))

    def test_mvtec_ad(self):
        for i in range(8):
            photo(f"d/{('train', 'test')[i // 6]}/good/{i % 6:03}.png", 30)
        for i in range(6):
            name = f"{('broken_large', 'contamination')[i // 3]}/{i % 3:03}"
            photo(f"d/test/{name}.png", i), mask(f"d/ground_truth/{name}_mask.png", i)
        self.stops("d")
        self.refuse("d --images 'test/*/{id}' --masks 'ground_truth/*/{id}_mask'", "would be the image of", "into both patterns")
        self.check("d --images 'test/{class}/{id}|!*/good/*' --masks 'ground_truth/{class}/{id}_mask'", range(6),
                   names=lambda i: ("broken_large", "contamination")[i // 3])

    def test_ham10000(self):
        for i in range(12):
            photo(f"d/HAM10000_images_part_{1 + i % 2}/ISIC_{24306 + i:07}.jpg", i)
        new("d/HAM10000_metadata.csv").write_text("lesion_id,image_id,dx,dx_type,age,sex,localization\n" + "".join(
            f"HAM_{i // 3:07},ISIC_{24306 + i:07},{('bkl', 'nv')[i // 6]},histo,{'80.0' * (i > 0)},male,scalp\n" for i in range(12)))
        self.stops("d", "HAM10000_metadata.csv names images", "lesion_id,image_id,dx,", "--labels FILE:COLUMN")
        train = self.check("d --labels HAM10000_metadata.csv:dx", range(12), names=lambda i: ("bkl", "nv")[i // 6], masks=False)
        self.assertEqual(len({(group, i // 3) for group, i in zip(train["groups"], train["numbers"])}), 4)

    def test_chest_xray_14(self):
        name, findings = lambda i: f"{i // 2:08}_{i % 2:03}.png", ["No Finding", "Cardiomegaly|Effusion", "Effusion"]
        for i in range(12):
            photo(f"d/images/{name(i)}", i)
        new("d/Data_Entry_2017.csv").write_text(
            "Image Index,Finding Labels,Follow-up #,Patient ID,Patient Age,Patient Gender,View Position,OriginalImage[Width,Height],"
            "OriginalImagePixelSpacing[x,y],\n" + "".join(f"{name(i)},{findings[i % 3]},0,{i // 2},58,M,PA,2682,2749,0.143,0.143,\n" for i in range(12)))
        new("d/BBox_List_2017.csv").write_text("Image Index,Finding Label,Bbox [x,y,w,h],,,\n" + "".join(
            f"{name(i)},{one},225.1,547.0,86.8,79.2,,,\n" for i in (1, 4) for one in ("Effusion", "Cardiomegaly")))
        for file, numbers in ("train_val", range(8)), ("test", range(8, 12)):
            new(f"d/{file}_list.txt").write_text("\n".join(map(name, numbers)))
        self.stops("d --labels Data_Entry_2017.csv", "seems to define splits")
        self.agon("data index d --labels Data_Entry_2017.csv --labels '*_list.txt' --out index.csv")
        for source in "d --labels Data_Entry_2017.csv --labels '*_list.txt'", "index.csv":
            train, test = self.read(source)
            self.assertEqual((train["numbers"], test["numbers"]), (list(range(8)), [8, 9, 10, 11]))
            self.assertEqual(train["attributes"].tolist(), [[i % 3 == 1, i % 3 > 0] for i in range(8)])
            self.assertEqual(train["groups"].tolist(), [i // 2 for i in range(8)])

    def test_camvid(self):
        pairs("d/701_StillsRaw_full/0001TP_{:06}.png", "d/LabeledApproved_full/0001TP_{:06}_L.png")
        pairs("e/train/{}.png", "e/trainannot/{}.png"), pairs("e/val/{}.png", "e/valannot/{}.png", range(8, 12))
        for source, test in ("d", []), ("e", range(8, 12)):
            images, masks = self.stops(source)
            self.check(f"{source} --images '{images}' --masks '{masks}'", range(8), test)

    def test_glas(self):
        for split, numbers in ("train", range(5)), ("testA", [5, 6]), ("testB", [7]):
            pairs(f"d/{split}_{{}}.bmp", f"d/{split}_{{}}_anno.bmp", numbers)
        self.stops("d")
        self.check("d --images '{split}*_{id:d}' --masks '{split}*_{id:d}_anno'", range(5), [5, 6, 7])

    def test_acdc(self):
        """The download has NIfTI files."""
        for i in range(8):
            name = f"d/{('training', 'testing')[i // 6]}/patient{i // 2:03}/patient{i // 2:03}"
            photo(f"{name}_4d.tif", 30), photo(f"{name}_frame{i % 2:02}.tif", i), mask(f"{name}_frame{i % 2:02}_gt.tif", i)
        self.stops("d")
        train = self.check("d --images '{split}/{group}/*_frame{id}' --masks '{split}/{group}/*_frame{id}_gt'", range(6), [6, 7])
        self.assertEqual((train["groups"].tolist(), train["groups"].size), ([0, 0, 1, 1, 2, 2], 6))

    def test_two_domains(self):
        for i in range(6):
            photo(f"d/{('train', 'test')[i // 4]}{'AB'[i % 2]}/{i // 2}.png", i)
        self.assertEqual(self.stops("d"), ["{split}A/*.png", "{split}B/*.png"])
        self.check("d --images '{split}{class}/*'", range(4), [4, 5], names=lambda i: "AB"[i % 2], masks=False)


def photos(pattern, numbers=range(24)):
    for i in numbers:
        photo(pattern.format(i, "ab"[i % 2]), i)


def scene(seed, height=SIDE, width=SIDE):
    """Returns a smooth color image."""
    return Image.fromarray(np.random.default_rng(seed).integers(0, 256, (6, 6, 3), np.uint8)).resize((width, height), Image.BICUBIC)


def planes(images):
    return np.stack(images).transpose(0, 3, 1, 2)


class Patterns(Case):
    def test_nothing_is_guessed_beside_a_pattern(self):
        pairs("d/images/{}.png", "d/masks/{}.png")
        new("d/labels.csv").write_text("file,label\n" + "".join(f"images/{i}.png,a\n" for i in range(8)))
        shutil.make_archive("d/more", "zip", "d/masks")
        train = self.read("d --images 'images/*'", "8 files (an image that matches no pattern)", "1 file (a table", "1 file (an archive")[0]
        self.assertEqual((train["numbers"], train["areas"], train["names"]), (list(range(8)), [], []))

    def test_mistakes_in_patterns(self):
        pairs("d/a/x{}.png", "d/b/y{}.png")
        self.refuse("d --images 'd/a/*'", "matches no image", "'a/x*.png'")
        self.refuse("d --images 'a/*' --masks 'c/*'", "--masks 'c/*' matches no image", "'b/y*.png'")
        self.refuse("d --images '*/*' --masks '*/*'", "matches the patterns of both")
        for flag in "", " --skip-bad":
            self.assertNotIn("--skip-bad", self.refuse("d --images 'a/*' --masks 'b/*'" + flag, "a/x0.png has no mask", "b/y7.png has no image"))
        for flags, says in ("--masks 'b/*'", "add --images"), ("--images 'a/{id}' --masks 'b/*'", "in both"), ("--images '{kind}/*'", "unknown"):
            self.agon(f"data info d {flags}", 2, says)

    def test_a_missing_partner_is_an_error(self):
        for n, (lost, says) in enumerate([("masks/3.png", "images/3.png has no mask"), ("images/3.png", "masks/3.png has no image")]):
            pairs(f"{n}/images/{{}}.png", f"{n}/masks/{{}}.png", range(40))
            os.remove(f"{n}/{lost}")
            for source in str(n), f"{n} --images images --masks masks":
                self.refuse(source, says, "no.safetensors --skip-bad\n")
                self.check(source + " --skip-bad", [i for i in range(40) if i != 3])

    def test_unread_splits_are_pointed_out_and_numbered_patients_stay_together(self) -> None:
        for i in range(40):
            photo(f"d/{('train', 'test')[i % 2]}/{'ab'[i // 20]}/{i}.png", i)
            photo(f"e/{'ab'[i // 20]}/patient{i // 2}_slice{i % 2}.png", i)
        self.read("d --images '*/{class}/*'", "The pattern has no {split}")
        self.agon("data convert e e.safetensors", 0, "The file names number patients")
        train, test = ({i // 2 for i in packed(name)["numbers"]} for name in ("e.safetensors", "e-test.safetensors"))
        self.assertTrue(test)
        self.assertEqual(train ^ test, set(range(20)))
        for source in "d --images '{split}/{class}/*'", "e --images '{class}/{group}_*'", "e --hold-out no":
            self.assertNotRegex(self.agon(f"data info {source}"), "has no {split}|number patients")

    def test_numbered_patients_always_leave_a_test_split(self):
        for first in range(0, 300, 20):
            for i in range(40):
                photo(f"{first}/patient{first + i // 5}_{i % 5}.png", i)
            self.agon(f"data convert {first} {first}.safetensors")
            train, test = ({i // 5 for i in packed(f"{first}{split}.safetensors")["numbers"]} for split in ("", "-test"))
            self.assertTrue(test)
            self.assertEqual(train ^ test, set(range(8)))

    def test_classes_that_file_names_number_are_pointed_out(self):
        for i in range(40):
            photo(f"d/obj{i // 10}__{i % 10}.png", i)
            photo(f"e/object_{i}.png", i)
            photo(f"f/{2007 + i // 10}_{i:06}.png", i)
        self.refuse("d", "seem to number classes", "--images 'obj{class:d}_*'")
        advised = "d --images 'obj{class:d}_*'"
        self.assertEqual(sorted(set(self.read(advised)[0]["names"])), list("0123"))
        for source in advised, "d --labels none", "e", "f":
            self.assertNotIn("number classes", self.agon(f"data info {source}"))

    def test_names_in_paths_and_of_tables_are_not_recorded(self):
        for i in range(40):
            photo(f"d/{(name := f'Marker_{chr(65 + i // 2)}')}_{i}.png", i)
            new(f"d/{name}.csv").write_text(f"file,label\n{name}_{i - 1}.png,a\n{name}_{i}.png,b\n")
        flags = "--images '{group}_{id:d}.png' --labels '{group}.csv:label'"
        self.assertEqual(self.agon(f"data convert d d.safetensors {flags}").count("The labels are from"), 1)
        self.agon(f"train --data d {flags} {FAST} --out run")
        for path in "d.safetensors", "d-test.safetensors", *filter(pathlib.Path.is_file, pathlib.Path("run").rglob("*")):
            self.assertNotIn(b"Marker", pathlib.Path(path).read_bytes(), path)

    def test_channels_named_by_color_keep_their_order(self):
        for i in range(4):
            for name, band in zip("rgb", scene(i).split()):
                band.save(new(f"d/{i}_{name}.png"))
        np.testing.assert_array_equal(self.read("d --images '{id}_{channel}.png'")[0]["images"], planes([scene(i) for i in range(4)]))

    def test_a_run_keeps_its_patterns(self):
        photos("d/{1}/in/{0}.png", range(40)), photos("other/x/{1}/{0}.png", range(10))
        self.agon(f"train --data d --images '{{class}}/in/*' --size 8 {FAST} --out run")
        self.agon("train --resume --out run --iterations 2")
        self.agon("eval run --data d --extractor random --samples 8")
        self.agon("eval run --data other --images 'x/{class}/*' --extractor random --samples 8", 0, "path patterns")
        self.agon("audit run --unseen other --extractor none --samples 20 --steps 10 --max-workers 0")

    def test_shown_patterns_of_random_trees(self):
        names = ["cat", "a b", "it's", "{x}", "a,b", "a|b", "*", "!a", "[1]", "e\u0301", "train", "test", "images", "p1", "p2", "p3", "x.png"]
        for seed in range(int(os.environ.get("AGON_RANDOM_TREES", 12))):
            pick = random.Random(seed)
            levels = [pick.sample(names, pick.randint(2, 8)) for _ in range(2)] + [pick.sample(names, 2)][:seed % 2]
            for i in range(40):
                stem = os.path.join(*map(pick.choice, levels), f"{pick.choice(['', 'img_'])}{i}")
                for ending in ["", "_mask"][:1 + seed % 3 // 2]:
                    photo(f"{seed}/{stem}{ending}.png", i)
            with self.subTest(seed=seed):
                self.assertTrue(self.stops(str(seed)))


class Pairs(Case):
    def test_conditions_keep_their_scale(self):
        large = [scene(i, 32, 48) for i in range(30)]
        small = [image.resize((12, 8)).convert("L") for image in large]
        for i in range(30):
            large[i].save(new(f"d/high/{i:02}.png")), small[i].save(new(f"d/low/{i:02}x4.png"))
        images, conditions = self.stops("d", "may be pairs")
        source = f"d --images '{images}' --conditions '{conditions}'"
        self.agon(f"data index {source} --out index.csv")
        np.savez("d.npz", images=np.stack(large), conditions=np.stack(small))
        self.agon(f"data convert {source} d.safetensors --hold-out no", 0, "with conditions of 1 x 8 x 12")
        for one in source, "index.csv", "d.npz", "d.safetensors":
            train = self.read(one)[0]
            np.testing.assert_array_equal(train["images"], planes(large))
            np.testing.assert_array_equal(train["conditions"][:, 0], np.stack(small))
            train = self.read(f"{one} --size 16x24 --resize stretch --flip")[0]
            expected = np.stack([image.resize((6, 4), Image.BICUBIC) for image in small])
            np.testing.assert_array_equal(train["conditions"][:, 0], np.stack([expected, expected[..., ::-1]], 1).reshape(60, 4, 6))
        self.assertIn(packed("d.safetensors")["checksum"], self.agon(f"data info {source} --hold-out no"))

    def test_other_aspect_ratios_offer_both_remedies(self):
        for i in range(8):
            scene(i).save(new(f"d/a/{i}.png")), scene(i, SIDE, SIDE + 16 * (i % 2)).save(new(f"d/b/{i}.png"))
        self.refuse(source := "d --images 'a/*' --conditions 'b/*'", "4 of the 8 images", "--resize stretch", "--skip-bad")
        self.assertEqual([len(self.read(f"{source} {flag}")[0]["conditions"]) for flag in ("--resize stretch", "--skip-bad")], [8, 4])

    def test_pairs_stay_together_in_splits_shards_and_patches(self):
        for i in range(60):
            coarse = np.random.default_rng(i).integers(0, 256, (8 + i % 3, 12), np.uint8)
            Image.fromarray(coarse).save(new(f"d/low/{i}.png")), Image.fromarray(coarse.repeat(2, 0).repeat(2, 1)).save(new(f"d/high/{i}.png"))
        for images, conditions, size in ("high", "low", 8), ("low", "high", 4):
            self.agon(f"data convert d {images}.safetensors --images {images} --conditions {conditions} --resize random-crop --size {size} --crops 3")
            self.agon(f"data split {images}.safetensors {images} --workers 2")
            self.agon(f"data convert {images}.safetensors {images}2.safetensors --resize random-crop --size {size // 2} --crops 2")
            for file in f"{images}", f"{images}-test", f"{images}/worker-1", f"{images}2":
                data = packed(file + ".safetensors")
                fine, coarse = (data["images"], data["conditions"])[::1 if images == "high" else -1]
                np.testing.assert_array_equal(fine, coarse.repeat(2, 2).repeat(2, 3))
        self.refuse("d --images high --conditions low --resize random-crop --size 7", "a --size that this number divides")
        scene(0, 8, 40).save("d/low/5.png")
        self.refuse("d --images high --conditions low", "high/5.png has 20 x 24 pixels, but its condition 8 x 40")

    def test_two_images_side_by_side(self):
        left, right = [scene(i) for i in range(6)], [scene(10 + i) for i in range(6)]
        for i in range(6):
            Image.fromarray(np.hstack([left[i], right[i]])).save(new(f"d/{i}.png"))
            scene(i, SIDE, 2 * SIDE).save(new(f"wide/{i}.jpg"), quality=20)
        for flags in "", " --size 16", " --images '*'":
            self.refuse("d" + flags, "--paired left")
        self.assertEqual([self.read(source)[0]["images"].shape for source in ("d --paired no", "wide")], [(6, 3, 32, 64)] * 2)
        for side, halves in ("right", [left, right]), ("left", [right, left]):
            train = self.read(f"d --paired {side}")[0]
            np.testing.assert_array_equal([train["images"], train["conditions"]], [planes(half) for half in halves])
        train = self.read("d --paired right --size 4 --resize crop")[0]
        np.testing.assert_array_equal(train["conditions"], planes([half.resize((4, 4), Image.BICUBIC) for half in right]))

        self.agon("data preview d p.png --paired right", 0, "with conditions of 3 x 32 x 32")
        with Image.open("p.png") as preview:
            shown = np.asarray(preview).tobytes()
        line = np.hstack([right[0], left[0]])[5]
        self.assertTrue(any(line.repeat(zoom, 0).tobytes() in shown for zoom in range(1, 9)))
        self.agon(f"train --data d --paired right {FAST} --out run", 2, "--set gan.condition_channels=0")
        self.assertFalse(os.path.exists("run"))
        self.agon(f"train --data d --paired right {FAST} --out run --set gan.condition_channels=0")

    def test_two_images_one_above_the_other(self):
        for i in range(6):
            Image.fromarray(np.vstack([scene(i), scene(10 + i)])).save(new(f"d/{i}.png"))
            scene(i, 2 * SIDE, SIDE).save(new(f"tall/{i}.jpg"), quality=20)
        self.refuse("d", "one above the other", "--paired no")
        for source in "d --paired no", "tall":
            self.assertNotIn("one above the other", self.agon(f"data info {source}"))


class Doubts(Case):
    def test_plain_class_folders_never_stop(self):
        for n, names in enumerate([("bus", "car", "train"), ("mask", "no_mask"), ("full", "empty"), ("all", "hem"), ("cat_images", "dog_images"),
                                   ("0", "1"), ("raw", "cooked"), ("test tube", "beaker"), ("photos", "paintings"), ("face", "face_mask")]):
            files = [f"{names[i % len(names)]}/{i // len(names)}.png" for i in range(36)]
            for i, file in enumerate(files):
                photo(f"{n}/{file}", i)
            for file in "README.md", "LICENSE.txt", "md5sums.txt", "train.py":
                new(f"{n}/{file}").write_text("\n".join(files))
            new(f"{n}/history.csv").write_text("epoch,loss\n" + "".join(f"{i},0.5\n" for i in range(40)))
            shutil.move(shutil.make_archive("download", "zip", str(n)), str(n))
            photo(f"{n}/teaser.png")
            with self.subTest(names):
                self.check(str(n), range(36), names=lambda i: names[i % len(names)], masks=False)
        self.check("9 --masks none", range(36), names=lambda i: names[i % 2], masks=False)
        self.agon(f"train --data 0 --hold-out no {FAST} --out run", 0, "Layout: class folders", "bus (12), car (12) and train (12)")

    def test_masks_are_never_taken_for_photos(self):
        pairs("d/a/x{}.png", "d/b/y{}.png"), pairs("soft/a/{}.jpg", "soft/b/{}.jpg"), pairs("beside/{}.jpg", "beside/{}.png")
        pairs("suffix/{}.png", "suffix/{}_mask.png"), pairs("prefix/image-{}.png", "prefix/seg-{}.png")
        for source in "d", "soft", "beside", "suffix", "prefix":
            images, masks = self.stops(source, "look like masks")
            self.check(f"{source} --images '{images}' --masks '{masks}'", range(8))
        self.assertEqual(len(self.read("d --masks none")[0]["numbers"]), 16)

    def test_few_masks_or_few_photos(self):
        pairs("few/photos/{}.png", "few/outlines/{}.png", range(4)), pairs("tiny/photos/{}.png", "tiny/outlines/{}.png", range(3))
        for i in range(4, 40):
            photo(f"few/photos/{i}.png", i)
        for organ in "liver", "kidney", "spleen", "aorta", "lung":
            pairs("many/ct/{}.png", f"many/{organ}/{{}}.png", range(6))
        pairs("parts/pitted/{}.jpg", "parts/pitted/{}.png", range(4)), pairs("parts/good/{}.jpg", "parts/good/{}.png", range(4, 12))
        for source in "few", "tiny", "many", "parts":
            self.stops(source, "look like masks")

    def test_file_names_become_classes_only_by_a_pattern(self):
        photos("d/{1}.{0}.png")
        self.stops("d", "2 kinds of names")
        self.assertEqual([self.read(f"d {flag}")[0]["names"] for flag in ("--images '*'", "--labels none")], [[], []])
        self.check("d --images '{class}.*'", range(24), names=lambda i: "ab"[i % 2], masks=False)

    def test_annotation_formats_are_named(self):
        for name, file, text in [("Pascal VOC", "xml/{}.xml", "<annotation><bndbox>"), ("YOLO", "labels/{}.txt", "0 0.5 0.5 0.1 0.1"),
                                 ("LabelMe", "{}.json", '{"shapes": []}'), ("annotate", "truth/gt_{}.mat", "\0"),
                                 ("COCO", "a.json", '{"images": [], "annotations": [{"category_id": 1, "bbox": [0, 0, 1, 1]}]}')]:
            photos(name[0] + "/{}.png")
            for i in range(24):
                new(f"{name[0]}/{file.format(i)}").write_text(text)
            self.check(f"{name[0]} --images '{self.stops(name[0], name)[0]}'", range(24), masks=False)

    def test_tables_and_lists_that_are_not_read(self):
        ab = lambda i: "ab"[i % 2]  # noqa: E731
        for n, (file, header, row, column) in enumerate([("legend.csv", "user.id,image,mood\n", "{2},{0}.png,{1}\n", "mood"),
                                                         ("it's.txt", "", "images/{0}.png  0.{2}  {1}\n", "3")]):
            photos(f"{n}/images/{{}}.png")
            new(f"{n}/{file}").write_text(header + "".join(row.format(i, ab(i), i % 3) for i in range(24)))
            self.stops(str(n), f"{file} names images")
            self.check(f"{n} --labels {shlex.quote(file)}:{column}", range(24), names=ab, masks=False)
        photos("e/images/a{}.png")
        for name, numbers in ("animal", range(24)), ("train", range(20)), ("test", range(20, 24)):
            new(f"e/data/{name}_labels.csv").write_text("filename,class\n" + "".join(f"a{i}.png,{ab(i)}\n" for i in numbers))
        for flags in "", " --labels animal_labels.csv:class":
            self.stops("e" + flags, "train_labels.csv seems to define splits")
        self.check("e --labels 'data/{split}_labels.csv'", range(20), range(20, 24), ab, masks=False)
        photos("d/{1}/{0}.png")
        new("d/splits.json").write_text(json.dumps({"train": [f"{i}.png" for i in range(20)], "test": ["20.png"]}))
        self.stops("d", "seems to define splits")
        os.remove("d/splits.json")
        for column in "split", "is_valid":
            new("d/t.csv").write_text(f"file,label,{column}\n" + "".join(f"{i}.png,{i % 3},{i // 20}\n" for i in range(24)))
            self.refuse("d --labels t.csv", f'the column "{column}"')
            self.read("d --labels t.csv", "a column that may define splits is ignored")

    def test_files_that_agon_cannot_read_are_named_with_advice(self):
        photos("zipped/{1}/{0}.png"), photos("wild/{}.png", range(6))
        shutil.make_archive("zipped/wild", "zip", ".", "wild")
        self.stops("zipped", "wild.zip may hold further images", "unpack it")
        new("records/train.tfrecord-00000-of-00001").write_bytes(bytes(20))
        self.refuse("records", "tf.data.TFRecordDataset")
        for i in range(300):
            new(f"clone/{i}.png").write_text(f"version https://git-lfs.github.com/spec/v1\noid sha256:{i:064x}\nsize 1000\n")
        shutil.copy("clone/0.png", "data.zip"), shutil.copy("clone/0.png", "data.npz")
        for source in "clone", "clone --skip-bad", "data.zip", "data.npz":
            said = self.refuse(source, "git lfs pull")
            self.assertTrue(len(said.splitlines()) < 3 and "skip-bad" not in said, said)

    def test_a_table_of_pixels_gets_advice(self):
        images = np.random.default_rng(0).integers(0, 256, (24, 8, 8), np.uint8)
        pandas.DataFrame(images.reshape(24, -1)).add_prefix("pixel").to_csv("digits.csv", index=False)
        self.refuse("digits.csv", "reshape them to [N, H, W]", "numpy.savez()")
        np.savez("digits.npz", pandas.read_csv("digits.csv").to_numpy().reshape(-1, 8, 8))
        np.testing.assert_array_equal(self.read("digits.npz")[0]["images"][:, 0], images)

    def test_one_scene_in_two_modalities(self):
        noise = np.random.default_rng(0)
        for i in range(60):
            objects = noise.integers(0, 6, (4, 4)).repeat(8, 0).repeat(8, 1)
            for kind in "visible", "infrared":
                image = np.uint8(noise.integers(0, 200, 6)[objects] + noise.integers(0, 50, (SIDE, SIDE)))
                image[0, 0] = i
                for path in f"d/{kind}/{i}.png", f"flat/{i}_{kind}.png", f"shifted/{kind}/{i + len(kind)}.png", f"x/{kind}/{i}_x{len(kind)}.png":
                    Image.fromarray(image).save(new(path))
        for source in "d", "flat", "x":
            conditions, images = self.stops(source, "show the same")
            train = self.read(f"{source} --images '{images}' --conditions '{conditions}'")[0]
            np.testing.assert_array_equal(train["images"][:, 0, 0, 0], train["conditions"][:, 0, 0, 0])
        self.read("shifted")
        train, test = self.read("d --images '{class}/{group}' --hold-out yes")
        self.assertFalse(set(train["images"][:, 0, 0, 0]) & set(test["images"][:, 0, 0, 0]))

    def test_a_flawed_table_gets_an_index(self):
        photos("d/images/f{}.png"), photo("d/more/f5.png")
        rows = [f"f{i}.png,{('calm', 'glad')[i % 2]}" for i in range(24)] + ["f7.png,calm"]
        rows[2] += ",very"
        new("d/legend.csv").write_text("\n".join(["image,mood", *rows]))
        self.refuse("d --labels legend.csv:mood", "21 of the 25 images", "--skip-bad")
        self.agon("data index d --labels legend.csv:mood --out index.csv", 0, "4 files are incomplete")
        doubts = {row["file_name"][-5]: row["doubt"] for row in rows_of("index.csv") if row["doubt"]}
        self.assertEqual(sorted(doubts), list("257"))
        for name, says in zip("257", ["other fields", "may be", "two rows"]):
            self.assertIn(says, doubts[name])
        new("d/legend.csv").write_text('image,mood\nf0.png,"calm')
        self.refuse("d --labels legend.csv:mood", "never closed")

    def test_only_notes_on_the_layout_are_folded(self):
        for site in range(4):
            pairs(f"sites/{site}/images/{{}}.png", f"sites/{site}/masks/{{}}.jpg", range(4))
            for name in ".hidden", "t.csv":
                new(f"sites/{site}/{name}").write_text("id,label,patient\n" + "".join(f"{i},a,{i}\n" for i in range(5)))
        said = self.agon("plan --set data.sites=sites run.tflop=0.001 --labels label --size 8x16 --json", 0, "4 files (hidden", "more notes",
                         "Center-cropping", "0 is the background", "soft edges")
        self.assertEqual(said.count("rows of a table have no image file"), 4)

    def test_black_on_white_masks(self):
        pairs("d/images/{}.png", "d/masks/{}.png", value=0, background=255)
        self.refuse("d", "92% of the pixels", "no.safetensors --mask-classes 255,0\n")
        self.assertEqual(self.read("d --mask-classes 255,0")[0]["masks"][0, [0, 31], 0].tolist(), [1, 0])

    def test_masks_of_another_scale(self):
        pairs("d/images/{}.png", "d/masks/{}.png")
        with Image.open("d/masks/3.png") as image:
            image.resize((2 * SIDE, 2 * SIDE), Image.NEAREST).save(image.filename)
        self.read("d", "1 of the masks have another size")
        self.check("d", range(8))

    def test_stray_values_and_soft_edges(self):
        for value, marks, values, result in [(255, [[32, 77]], [0, 1], [255, 255]), (1, [[2, 9]], [0, 1], [255, 255]), (1, [[2] * 3] * 3, [0, 1, 2], [2] * 3),
                                             (255, [range(5, 255, 25)], [0, 255], [0] * 5 + [255] * 5)]:
            pairs("d/images/{}.png", "d/masks/{}.png", range(12), value=value)
            with Image.open("d/masks/0.png") as image:
                image.paste(Image.fromarray(np.uint8(marks)), (5, 20)), image.save(image.filename)
            train = self.read("d")[0]
            self.assertEqual((json.loads(train["mask_values"]), train["masks"][0, 20, 5:5 + len(result)].tolist()), (values, result))

    def test_random_trees_equal_their_index(self):
        names = ["cat", "Cat", "NA", "null", "0.5", "1.0", "007", "7", "-1", "=a", "'=a", "a,b", 'a"b', "a|b", "e\u0301", " a", "b ", "train", "images",
                 "patient1", "patient2", "part1", "results", "\udce9", "x.png"]
        converted = 0
        for seed in range(count := int(os.environ.get("AGON_RANDOM_TREES", 40))):
            pick, table = random.Random(seed), []
            splits = pick.choice([[""], [""], ["train", "train", "test"], ["trainingset", "val", "extra"], ["", "test"]])
            levels = [pick.sample(names + [""], pick.randint(1, 3)) for _ in range(pick.randrange(3))]
            with_masks, start = pick.random() < 0.3, pick.choice(["", "", *names])
            for i in range(pick.randint(8, 40)):
                stem = os.path.join(pick.choice(splits), *map(pick.choice, levels), f"{start}{i}")
                photo(f"{seed}/{stem}.png", i)
                if with_masks and pick.random() < 0.95:
                    mask(f"{seed}/{stem}_mask.png", i)
                table += [(stem.replace("\udce9", "%E9") + ".png",
                           pick.choice([["x", "y", ""], [0.5, 1.5], ["x|y", "y"]][seed % 3]), i // 2)] * pick.choice([0, *[1] * 20, 2])
            stem = "{split}/" * all(splits) + ("**/{class}/*" if levels and "" not in levels[-1] else "**/*")
            flags = ["--images", stem, "--skip-bad", *["--masks", stem + "_mask"] * with_masks]
            if pick.random() < 0.4:
                flags += ["--labels", "t.csv:label"]
                pandas.DataFrame(table, columns=["file", "label", pick.choice(["patient_id", "other"])], dtype=object).to_csv(f"{seed}/t.csv")
            with self.subTest(seed=seed):
                self.agon(f"data index {seed} {shlex.join(flags)} --out {seed}.csv")
                results, said = [], []
                for source, own in (seed, flags), (f"{seed}.csv", ["--skip-bad"]):
                    done = subprocess.run([AGON, "data", "convert", str(source), f"{source}.safetensors", *own], capture_output=True, timeout=100)
                    said.append(done.stderr)
                    results.append([done.returncode] + [{key: value.tobytes() if isinstance(value, np.ndarray) else value for key, value in
                                                         packed(f"{source}{end}.safetensors").items() if key not in ("source", "findings", "header_checksum")}
                                                        for end in ("", "-test")])
                self.assertTrue(results[0] == results[1], said[::-1])
                converted += done.returncode == 0
        self.assertGreater(converted, 0.7 * count)


class Coco(Case):
    def write(self, path, numbers, categories):
        """Writes random polygons, which leave the image and cross themselves, and run lengths. Returns pycocotools' masks."""
        noise, annotations = np.random.default_rng(len(path)), []
        for i in numbers[1:]:
            shapes = [[noise.uniform(-6, 46, 2 * noise.integers(3, 9)).round(i % 3).tolist() for _ in range(1 + i % 2)]]
            text = rle.encode(np.asfortranarray(np.uint8(noise.random((SIDE, 40)) < 0.02)))
            shapes += [text | {"counts": text["counts"].decode()}, {"size": [SIDE, 40], "counts": [i, 50, SIDE * 40 - 50 - i]}]
            annotations += [dict(id=3 * i + k, image_id=i, category_id=int(noise.choice(list(categories))), segmentation=one) for k, one in enumerate(shapes)]
        new(path).write_text(json.dumps(dict(images=[dict(id=i, file_name=f"{i:02}.png", height=SIDE, width=40) for i in numbers], annotations=annotations,
                                             categories=[dict(id=id, name=name) for id, name in categories.items()])))
        masks, coco = np.zeros((len(numbers), SIDE, 40), np.uint8), COCO(path)
        for one in annotations:
            masks[one["image_id"]][coco.annToMask(one) > 0] = one["category_id"]
        return masks

    def setUp(self):
        super().setUp()
        for split in "train", "val":
            for i in range(60):
                Image.effect_noise((40, SIDE), 40).save(new(f"d/{split}2017/{i:02}.png"))
        self.masks = [self.write(f"d/annotations/instances_{split}2017.json", range(60), {3: "door", 7: "wheel"}) for split in ("train", "val")]

    def test_masks_equal_pycocotools(self):
        self.agon("data index d --out index.csv")
        for source in "d", "index.csv", shutil.make_archive("d", "zip", "d"):
            np.testing.assert_array_equal([split["masks"] for split in self.read(source, "3:door and 7:wheel")], self.masks)
        self.assertEqual(json.loads(self.read("d --mask-classes 0,7")[0]["mask_values"]), [0, 1])

    def test_the_names_of_the_files_give_the_splits(self):
        shutil.rmtree("d/val2017"), os.rename("d/train2017", "d/images")
        self.write("d/annotations/instances_train2017.json", range(40), {3: "door"})
        table = json.loads(pathlib.Path("d/annotations/instances_val2017.json").read_text())
        table |= {"images": table["images"][40:], "annotations": [one for one in table["annotations"] if one["image_id"] >= 40]}
        new("d/annotations/instances_val2017.json").write_text(json.dumps(table))
        self.stops("d", "name a held-out split")
        train, test = self.read("d --images 'images/*' --masks 'annotations/instances_{split}2017.json'")
        np.testing.assert_array_equal(test["masks"], self.masks[1][40:])

    def test_files_that_number_their_categories_differently(self):
        other = self.write("d/annotations/instances_val2017.json", range(60), {3: "wheel", 7: "door"})
        train, test = self.read("d", "1:door and 2:wheel")
        np.testing.assert_array_equal([train["masks"] == 1, test["masks"] == 1], [self.masks[0] == 3, other == 7])

    def test_annotations_are_not_lost(self):
        path = pathlib.Path("d/annotations/instances_val2017.json")
        good = path.read_text()
        path.write_text(re.sub(r'"image_id": \d+', r"\g<0>.0", good))
        np.testing.assert_array_equal(self.read("d")[1]["masks"], self.masks[1])
        path.write_text(good.replace('"image_id": 1', '"image_id": 99'))
        self.stops("d", "no shape or no image")
        self.read("d --images '{split}/*' --masks 'annotations/*.json'", "count as background")

    def test_broken_files(self):
        path = pathlib.Path("d/annotations/instances_val2017.json")
        good = path.read_text()
        for old, bad, says in [('"width": 40', '"width": 41', "but its mask"), ('"counts": [', '"counts": [-', "out of range"),
                               ('"counts": "', '"counts": "~', "corrupt"),
                               ("[[", "[[1e30, 0, ", "far outside"), ("[32, 40]", "[40, 32]", "another size"), ("}]}", "", "no valid COCO")]:
            path.write_text(good.replace(old, bad, 1))
            self.refuse("d", says)


class Tables(Case):
    def setUp(self):
        super().setUp()
        for i in range(6):
            photo(f"d/images/{i:03}.png", i), mask(f"d/masks/{i:03}.png", i)
        self.table = pandas.DataFrame({"file_name": [f"images/{i:03}.png" for i in range(6)], "mask": [f"masks/{i:03}.png" for i in range(6)],
                                       "label": ["é, \"a\"", "b;c"] * 3, "group": ["01", "01", "02", "02", "03", "03"],
                                       "split": ["train"] * 4 + ["val"] * 2, "age": range(20, 26)})

    def test_what_pandas_and_excel_write(self):
        table, names = self.table, lambda i: self.table.label[i]
        for changed, options in [(table, {}), (table, dict(index=False, encoding="utf-8-sig", lineterminator="\r\n")),
                                 (table, dict(sep="\t", encoding="utf-16")), (table, {"sep": ";"}),
                                 (table[::-1], dict(quoting=csv.QUOTE_ALL)), (table.rename(columns=str.upper), {}),
                                 (table.replace("/", r"\\", regex=True), {}), (table.assign(file_name=os.getcwd() + "/d/" + table.file_name), {})]:
            with self.subTest(options=options, first=changed.iloc[0, 0]):
                changed.to_csv("d/t.csv", **options)
                train = self.check("d/t.csv", range(4), [4, 5], names, flags="--attributes age")
                self.assertEqual(train["attributes"].tolist(), [[20 + i] for i in train["numbers"]])
                self.assertEqual(train["groups"].tolist(), [0, 0, 1, 1])
        table.assign(label=[1, 2, None, 1, 2, 1], text=None).to_csv("d/t.csv")
        self.check("d/t.csv", [0, 1, 3], [4, 5], lambda i: "12-121"[i])

    def test_decimal_commas(self):
        self.table.assign(age=[-0.5, 1.25, 2, 2**-20, 4, 5]).to_csv("d/t.csv", sep=";", decimal=",")
        self.assertEqual(self.read("d/t.csv --attributes age")[0]["attributes"].tolist(), [[-0.5], [1.25], [2], [2**-20]])

    def test_other_names_of_the_mask_column(self):
        for name in "label", "masks", "segmentation", "mask_path":
            with self.subTest(name):
                pandas.DataFrame({name: self.table["mask"], "image": self.table.file_name, "source": self.table.file_name}).to_csv("d/t.csv")
                self.assertNotIn("attributes", self.check("d/t.csv", range(6)))

    def test_a_table_needs_a_header(self):
        self.table[["file_name", "label"]].to_csv("d/t.csv", header=False, index=False)
        self.refuse("d/t.csv", "expected a header in row 1")

    def test_a_second_table_is_not_read(self):
        self.table.to_csv("d/t.csv"), self.table.to_csv("other.csv")
        self.agon("data info d/t.csv --labels other.csv:label", 2, "other.csv cannot be read")

    def test_keys_without_zeros_beside_row_numbers(self):
        pandas.DataFrame({"id": np.float64([3, 4, 5, 0, 1, 2]), "label": list("bbbaaa")}).to_csv("d/t.csv")
        self.check("d --labels t.csv", range(6), names=lambda i: "ab"[i // 3])
        self.refuse("d/t.csv", "may be images/003.png or masks/003.png")
        shutil.rmtree("d/masks")
        self.check("d/t.csv", range(6), names=lambda i: "ab"[i // 3], masks=False)

    def test_file_names_in_any_encoding(self):
        for i, name in enumerate(["e\u0301", "\udcff", 'a,"b"']):
            photo(f"odd/{i}{name}.png", i)
        self.agon("data index odd --out index.csv")
        self.assertEqual(self.read("index.csv")[0]["numbers"], [0, 1, 2])
        new("odd/t.csv").write_text("file_name\n0é.png\n", "cp1252")
        self.assertEqual(self.read("odd/t.csv --encoding cp1252")[0]["numbers"], [0])

    def test_a_table_may_be_anywhere(self):
        os.mkdir("elsewhere"), os.mkdir("linked"), shutil.make_archive("d", "zip", ".", "d")
        for name in "images", "masks":
            os.symlink(f"../d/{name}", f"linked/{name}")
        for source, out, first in [("d", "d/t.csv", "images/000.png"), ("d", "a.csv", "d/images/000.png"), ("d", "elsewhere/a.csv", "images/000.png"),
                                   ("d.zip", "b.csv", "images/000.png"), ("linked", "linked/t.csv", "images/000.png")]:
            links, root = " --follow-links" * (source == "linked"), " --root d" * out.startswith("elsewhere")
            self.agon(f"data index {source} --out {out}{links}", 0, "6 rows", root)
            self.assertEqual(rows_of(out)[0]["file_name"], first)
            self.check(out, range(6), flags=links + root)
        self.agon("data index d --out a.csv", 2, "--force")

    def test_a_folder_is_read_by_its_index(self):
        self.table.to_csv("d/index.csv")
        self.assertEqual(self.read("d", "index.csv")[1]["numbers"], [4, 5])
        photo("d/images/new.png")
        self.stops("d", "leaves out 1 of the images")
        self.read("d --skip-bad", "1 file (without a row)")

    def test_bad_rows(self):
        photo("outside.png"), os.symlink("../outside.png", "d/link.png")
        os.symlink("images", "d/alias"), os.symlink("images/000.png", "d/alias.png")
        for column, cell, says in [("file_name", "images/9.png", "no file"), ("file_name", "", "no file"), ("file_name", "images", "no file"),
                                   ("file_name", "003.png", "no file"), ("mask", "masks/9.png", "no file"),
                                   ("file_name", "images/000.png", "twice, in row 2"), ("file_name", ".\\images//000.png", "twice, in row 2"),
                                   ("file_name", "alias/000.png", "twice, in row 2"), ("file_name", "alias.png", "twice, in row 2"),
                                   ("mask", "images/003.png", "twice"), ("file_name", "masks/000.png", "twice"),
                                   ("split", "Test", "train in row 4"), ("split", "other", "expected the split"),
                                   ("file_name", "../outside.png", "leaves"), ("mask", "images/../../outside.png", "leaves"),
                                   ("file_name", "..\\outside.png", "leaves"), ("file_name", os.path.abspath("outside.png"), "leaves"),
                                   ("file_name", "C:\\outside.png", "leaves"), ("file_name", "link.png", "leaves")]:
            with self.subTest(cell):
                table = self.table.copy()
                table.loc[3, column] = cell
                table.to_csv("d/t.csv")
                self.refuse("d/t.csv", says, "row 5 of d/t.csv")
        self.table.assign(group=["P1", 1, 1, 2, 3, "p1"]).to_csv("d/t.csv")
        self.agon(f"train --data d/t.csv {FAST} --out run", 3, "row 7 of")
        self.assertFalse(os.path.exists("run"))
        self.table.to_csv("d/t.csv"), os.remove("d/images/001.png")
        self.assertEqual(self.read("d/t.csv --skip-bad", "does not exist")[0]["numbers"], [0, 2, 3])

    def test_bad_rows_of_hugging_face(self):
        for cell, says in ("9.png", "no file"), ("000.png", "named twice"), ("../../001.png", "leaves"):
            new("d/images/metadata.csv").write_text(f"file_name,label\n000.png,a\n{cell},a\n")
            self.refuse("d/images", says, "row 3 of")

    def test_later_commands_read_as_the_run_did(self):
        for i in range(40):
            photo(f"e/{i}.png", i)
        new("t.csv").write_text("file,kind,ward\n" + "".join(f"{i}.png,{'ab'[i % 2]},{i // 2}\n" for i in range(40)))
        self.agon(f"train --data e --labels t.csv:kind --group-column ward --size 8 {FAST} --out run")
        shutil.copytree("e", "copy")
        os.chdir("d")
        scores = [self.agon(f"eval ../run --data ../{data} --extractor random --samples 8 --json", 0, "column kind").splitlines()[-1] for data in ("e", "copy")]
        self.assertEqual(*(json.loads(one)["fd"] for one in scores))
        self.assertNotIn("not exactly", self.agon("audit ../run --extractor none --samples 20 --steps 10 --max-workers 0", 0, "column kind"))
        for command in "eval", "audit", "release":
            self.assertNotRegex(self.agon(f"{command} --help"), "--(labels|attributes|group-column|site-column) ")

    def test_a_site_is_read_as_it_joined(self):
        new("t.csv").write_text("file,kind,ward\n" + "".join(f"{i:03}.png,{'ab'[i % 2]},1\n" for i in range(6)))
        address = f"127.0.0.1:{reserve_port()}"
        join = f"join {address} --data d/images --labels t.csv:kind --classes a,b --size 8 --out site --trust-server --device cpu --quiet"
        site = subprocess.Popen([AGON, *join.split()], env=self.environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.addCleanup(site.wait), self.addCleanup(site.kill)
        self.agon(f"serve --sites 1 --listen {address} {FAST.replace('--workers 2', '')} --out served")
        self.assertEqual(site.wait(60), 0)
        generator, = pathlib.Path("site").rglob("generator.safetensors")
        self.agon(f"eval {generator.parent} --data d/images --extractor random --samples 4", 0, "column kind")


class RightOrStopped(Case):
    def put_table(self, header: str, cells: list[str], encoding: str = "utf-8") -> None:
        """Writes d/t.csv with a row and an image for each of `cells`, which follow the name of the image."""
        for i in range(len(cells)):
            photo(f"d/{i}.png", i)
        new("d/t.csv").write_text(header + "\n" + "".join(f"{i}.png,{cell}\n" for i, cell in enumerate(cells)), encoding)

    def names(self, source: str, *says: str) -> list[str]:
        """Returns the class of each training image, in the order of their numbers."""
        train = self.read(source, *says)[0]
        return [name for _, name in sorted(zip(train["numbers"], train["names"], strict=True))]

    def test_regional_encodings(self) -> None:
        for encoding, names in (("gbk", ["正常", "肺炎"]), ("cp1251", ["норма", "опухоль"]), ("cp932", ["正常", "ポリープ"]),
                                ("cp1252", ["café", "thé"])):
            self.put_table("file_name,label", ["plain", *names], encoding)
            for source in "d --labels t.csv:label", "d/t.csv":
                with self.subTest(encoding=encoding, source=source):
                    self.refuse(source, "line 3 of", "--encoding")
                    self.assertEqual(self.names(f"{source} --encoding {encoding}"), ["plain", *names])
        self.agon("data info d/t.csv --encoding klingon", 2, "klingon")
        self.put_table("file_name,label", ["café", "thé"], "utf-8-sig")
        self.assertEqual(self.names("d/t.csv --encoding gbk"), ["café", "thé"])

    def test_titles_above_the_header(self) -> None:
        for title in "Skin study,,\n,,\n", "Skin study\r\n\r\n", '"Skin, hair",,\n\n', "# Exported: May 2, 2024\n# Rows: 4\n", \
                ",,\n,Skin,\n", "Study\nExported:,2024-05-02\n":
            with self.subTest(title):
                self.put_table(title + "file_name,age,dx", ["1,a", "2,b", "3,b", "4,a"])
                for source in "d --labels t.csv:dx", "d/t.csv --labels dx":
                    self.assertEqual(self.names(source), list("abba"))
                os.remove("d/1.png")
                self.refuse("d/t.csv", "row 5 of")

    def test_attributes_do_not_hide_an_empty_label_column(self):
        self.put_table("file_name,age,dx", ["1,", "2,", "3,", "4,"])
        for source in "d --labels t.csv:dx", "d/t.csv --labels dx":
            self.refuse(source + " --attributes age", 'expected values in the column "dx"')

    def test_a_workbook_is_refused_with_advice(self) -> None:
        photo("d/0.png")
        self.refuse(f"d --labels {shutil.move(shutil.make_archive('t', 'zip', 'd'), 't.xlsx')}:dx", "CSV UTF-8")

    def test_a_named_column_needs_values(self) -> None:
        self.put_table("file_name,patient_id,dx,visit,label", [f"P{i // 2},,,{i % 2}" for i in range(8)])
        for source in "d --labels t.csv:dx --group-column patient_id", "d/t.csv --labels dx":
            self.refuse(source, 'expected values in the column "dx"')
        for source in "d --labels t.csv", "d/t.csv":
            self.refuse(source + " --group-column visit", 'expected values in the column "visit"')
            self.refuse(source + " --site-column visit", 'expected values in the column "visit"')

    def test_marked_test_images_are_not_trained_on(self) -> None:
        for column in "partition", "is_test":
            self.put_table(f"file_name,label,{column}", [f"{i % 2},{i // 6}" for i in range(8)])
            for source in "d --labels t.csv:label", "d/t.csv":
                self.refuse(source, f'the column "{column}"', "--hold-out")
                self.assertEqual(len(self.names(source)), 8)  # with --hold-out no

    def test_spellings_and_missing_labels_are_no_classes(self) -> None:
        self.put_table("file_name,label", ["cat", "Cat", "cat", "big dog", "big  dog", "big dog", "-1", "NaN", "?"])
        for source in "d --labels t.csv", "d/t.csv":
            self.assertEqual(self.names(source, "without a label"), ["cat"] * 3 + ["big dog"] * 3)
        self.put_table("file_name,label", ["-1", "0", "1"])
        self.refuse("d/t.csv", "--classes=-1,0,1")
        self.assertEqual(self.names("d/t.csv --classes=-1,0,1"), ["-1", "0", "1"])

    def test_class_folders_in_two_spellings(self) -> None:
        for i, folder in enumerate(["train/cat", "train/cat", "train/dog", "test/Cat", "test/dog"]):
            photo(f"d/{folder}/{i}.png", i)
        self.check("d", range(3), [3, 4], lambda i: "dog" if i in (2, 4) else "cat", masks=False)
        self.assertEqual(self.read("d --classes cat,Cat,dog")[1]["names"], ["Cat", "dog"])

    def test_flags_for_a_packed_file_are_obeyed_or_refused(self) -> None:
        self.put_table("file_name,label", ["cat", "dog"] * 4)
        self.read("d/t.csv")
        self.agon("data info out/d.safetensors --labels none", 0, "no labels")
        for flag in "--labels label", "--group-column who", "--images '*'", "--conditions '*'", "--mask-threshold 1":
            self.agon(f"data info out/d.safetensors {flag}", 2, f"so {flag.split()[0]} cannot apply")

    def test_images_without_a_mask(self) -> None:
        pairs("d/photos/crack/{}.png", "d/truth/crack/{}.png", range(4, 8))
        for i in range(4):
            photo(f"d/photos/a-good/{i}.png", i)
        source = "d --images 'photos/{class}/{id}' --masks 'truth/{class}/{id}'"
        self.refuse(source, "--missing-masks empty")
        self.agon(f"data index {source} --out index.csv")
        for one in source, "index.csv":
            train = self.read(one + " --missing-masks empty", "4 images have no mask file")[0]
            self.assertEqual(train["numbers"], list(range(8)))
            self.assertEqual((train["masks"] > 0).sum((1, 2)).tolist(), [0, 0, 0, 0, 80, 96, 112, 128])

    def test_a_class_of_two_folders(self) -> None:
        names = ["north/a", "north/b", "south/a", "south/b"]
        for i in range(8):
            photo(f"d/{names[i % 4]}/{i}.png", i)
        self.refuse("d --images '{class}/{class}/*'", "{class}/{subclass}")
        self.check("d --images '{class}/{subclass}/*'", range(8), names=lambda i: names[i % 4], masks=False)

    def test_masks_of_turned_photos(self) -> None:
        for width, turn in (24, 3), (16, 6), (24, 6), (24, 7):
            stored = Image.new("L", (width, 16))
            stored.paste(255, (1, 2, 7, 5))
            exif = Image.Exif()
            exif[0x112] = turn
            stored.save(new("d/images/0.png"), exif=exif)
            with Image.open("d/images/0.png") as file:
                upright = np.asarray(ImageOps.exif_transpose(file))
            for alignment, drawn in ("stored", np.asarray(stored)), ("upright", upright):
                with self.subTest(width=width, turn=turn, alignment=alignment):
                    Image.fromarray(drawn).save(new("d/masks/0.png"))
                    if upright.shape == (16, width):
                        self.refuse("d", "EXIF orientation", "--mask-alignment")
                    else:
                        np.testing.assert_array_equal(self.read("d")[0]["masks"], [upright])
                    np.testing.assert_array_equal(self.read(f"d --mask-alignment {alignment}")[0]["masks"], [upright])


unittest.main()
