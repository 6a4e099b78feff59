#!/usr/bin/env python3
"""Images with masks and attributes: reading, training, sampling, sites, and the audit's "should we join?".

    masks_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: no Python with Pillow, nibabel and onnxruntime here
"""
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import unittest

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "../support"))
from ports import reserve_port

ROOT = os.path.abspath(os.path.join(os.path.dirname(__file__), "../.."))
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(ROOT, "tools", "dev", "lib"))
import interpreter  # noqa: E402

interpreter.require_or_skip("PIL", "numpy", "nibabel", "onnxruntime")
import nibabel  # noqa: E402
import numpy as np  # noqa: E402
import onnxruntime  # noqa: E402
from packed_file import read_packed  # noqa: E402
from PIL import Image, ImageDraw  # noqa: E402

AGON = os.path.abspath(os.path.join(sys.argv.pop(1), "bin", "agon"))
FAST = "--device cpu --quiet --set run.threads=1 --set run.evaluate_every=0 --set run.sample_every=0"


def disks(count, side=16, seed=0, share=1.0, gain=120):
    """Returns images [count, side, side], of which `share` have a bright disk, and their masks of 0 and 1."""
    random = np.random.default_rng(seed)
    y, x = np.mgrid[:side, :side]
    masks = np.stack([(np.hypot(x - a, y - b) < side / 4.5) & (random.random() < share)
                      for a, b in random.uniform(side / 4, 3 * side / 4, (count, 2))])
    return (random.integers(50, 70, masks.shape) + gain * masks).astype(np.uint8), masks.astype(np.uint8)


def dice(a, b):
    return 2 * (a & b).sum() / (a.sum() + b.sum())


def put(path, values, affine=np.eye(4), **options):
    os.makedirs(os.path.dirname(path), exist_ok=True)
    if ".nii" in path:
        nibabel.save(nibabel.Nifti1Image(values, affine), path)
    else:
        Image.fromarray(values).save(path, **options)


def put_pairs(folder, images, masks, image="images/{}.png", mask="masks/{}.png", **options):
    for i, (one, other) in enumerate(zip(images, masks)):
        put(f"{folder}/{image.format(f'{i:03}')}", one)
        put(f"{folder}/{mask.format(f'{i:03}')}", other, **options)


class Case(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.addCleanup(os.chdir, ROOT)
        os.chdir(folder.name)
        self.environment = {**os.environ, "XDG_CACHE_HOME": os.path.abspath("cache"), "XDG_STATE_HOME": os.path.abspath("state")}

    def agon(self, command, code=0, says=""):
        done = subprocess.run([AGON, *command.split()], capture_output=True, text=True, timeout=300, env=self.environment)
        self.assertEqual(done.returncode, code, done.stderr)
        self.assertIn(says, done.stdout + done.stderr)
        self.stderr = done.stderr
        return done.stdout

    def read(self, source, says=""):
        self.agon(f"data convert {source.split()[0]} out.safetensors --hold-out no {' '.join(source.split()[1:])}", says=says)
        return read_packed("out.safetensors")

    def sample(self, flags):
        self.agon(f"sample run --device cpu --out samples.npz {flags}")
        return dict(np.load("samples.npz"))


class ReadingTest(Case):
    def test_layouts(self):
        images, masks = disks(6, share=0.7)
        layouts = [("images/{}.png", "masks/{}.png"), ("x/images/{}.bmp", "x/masks/{}.tif"), ("train/images/{}.png", "train/masks/{}.png"),
                   ("imagesTr/case_{}_0000.png", "labelsTr/case_{}.png")]
        for n, (image, mask) in enumerate(layouts):
            with self.subTest(image):
                put_pairs(f"d{n}", images, 255 * masks, image, mask)
                data = self.read(f"d{n}")
                np.testing.assert_array_equal(data["images"][:, 0], images)
                np.testing.assert_array_equal(data["masks"], 255 * masks)
        data = self.read("d0")
        self.assertEqual(json.loads(data["class_names"]), ["background", "foreground"])
        np.testing.assert_array_equal(data["labels"], masks.any((1, 2)))
        self.assertEqual({"images"}, {"images", "masks", "labels"} & set(data := self.read("d0 --masks none")))
        self.assertEqual(len(data["images"]), 6)

    def test_other_layouts_and_patterns(self):
        images, masks = disks(12, share=0.8)
        images += np.arange(16, dtype=np.uint8) * 4
        layouts = [("CXR_png/C_{}_0.png", "masks/C_{}_0_mask.png"), ("Original/{}.png", "Truth/{}.png"), ("{}.png", "{}Mask.png"),
                   ("a/x{}.png", "b/y{}.png")]
        for n, (image, mask) in enumerate(layouts):
            put_pairs(f"d{n}", images, masks, image, mask)
            for part in "*", "{id}":
                with self.subTest(image, part=part):
                    data = self.read(f"d{n} --images {image.format(part)} --masks {mask.format(part)}")
                    np.testing.assert_array_equal(data["images"][:, 0], images)
                    np.testing.assert_array_equal(data["masks"], masks)
                    self.assertEqual(json.loads(data["class_names"]), ["background", "foreground"])
        for source in "d1/Original", "d1/Truth":
            self.read(source)
            self.assertEqual("warning" in self.stderr, source == "d1/Truth")  # whose images are nearly black

    def test_values_that_are_almost_whole(self) -> None:
        images, masks = disks(6)
        classes = masks * np.uint8([1, 2, 7, 1, 2, 7])[:, None, None]
        np.savez("near.npz", images=images, masks=classes * np.float32(0.99998))
        np.testing.assert_array_equal(self.read("near.npz")["masks"], classes)
        np.savez("far.npz", images=images, masks=classes * np.float32(0.9))
        self.agon("data info far.npz", 3, "expected integer classes")

    def test_geometry_of_volumes(self):
        images, masks = (part.transpose(1, 2, 0) for part in disks(4))
        put("d/images/0.nii", images)
        put("d/masks/0.nii", masks[..., ::-1], affine=np.diag([1.0, 1, -1, 1]))
        self.agon("data info d", 3, "opposite order")
        for affine in np.diag([2.0, 2, 2, 1]), np.eye(4) + 5 * np.eye(4, k=3):
            put("d/masks/0.nii", masks, affine=affine)
            self.agon("data info d", 3, "another spacing or origin")
            self.agon("data info d --mask-alignment upright", 3, "another spacing or origin")
            self.assertEqual(self.read("d --mask-alignment stored", says="voxel by voxel")["masks"].sum(), masks.sum())
        put("d/masks/0.nii", masks, affine=np.eye(4) + 0.01 * np.eye(4, k=3))
        self.read("d")
        self.assertNotIn("warning", self.stderr)

    def test_patients_in_names(self):
        for p in range(2):
            put_pairs("flat", *disks(3), f"images/patient0{p}_slice{{}}.png", f"masks/patient0{p}_slice{{}}.png")
            put_pairs(f"tcga/TCGA_CS_494{p}", *disks(3), f"TCGA_CS_494{p}_{{}}.tif", f"TCGA_CS_494{p}_{{}}_mask.tif")
        for source in ("flat --images images/{group}_slice{id} --masks masks/{group}_slice{id}",
                       "tcga --images {group}/{group}_{id} --masks {group}/{group}_{id}_mask"):
            data = self.read(source)
            np.testing.assert_array_equal(data["groups"], [0, 0, 0, 1, 1, 1])
            self.assertEqual(json.loads(data["class_names"]), ["foreground"])

    def test_classes_that_are_called_mask(self):
        for name in "with_mask", "without_mask", "other":
            for i, image in enumerate(disks(3)[0]):
                put(f"faces/{name}/{i}.png", image)
        self.assertEqual(len(self.read("faces")["images"]), 9)

    def test_contrasts_become_channels(self):
        random = np.random.default_rng(0)
        volumes, labels = random.integers(0, 256, (2, 8, 9, 5, 3), np.uint8), random.choice(np.int16([0, 1, 2, 4]), (2, 8, 9, 5))
        for n in range(2):
            put(f"brats/case_{n}/case_{n}_seg.nii.gz", labels[n])
            put(f"decathlon/labelsTr/x_{n}.nii.gz", labels[n].astype(np.float32))
            put(f"decathlon/imagesTr/x_{n}.nii.gz", volumes[n])
            for c, name in enumerate(["flair", "t1", "t2"]):
                put(f"brats/case_{n}/case_{n}_{name}.nii.gz", volumes[n, ..., c])
        brats = "brats --images {id}/{id}_{channel} --masks {id}/{id}_seg"
        for folder in brats, "decathlon":
            data = self.read(folder)
            np.testing.assert_array_equal(data["images"], volumes.transpose(0, 3, 4, 1, 2).reshape(10, 3, 8, 9))
            np.testing.assert_array_equal(data["masks"], labels.transpose(0, 3, 1, 2).reshape(10, 8, 9))
            np.testing.assert_array_equal(data["groups"], [0] * 5 + [1] * 5)
        os.remove("brats/case_1/case_1_t1.nii.gz")
        self.agon(f"data info {brats}", 3, "with 2 channels, unlike the 3 of most")
        np.testing.assert_array_equal(self.read(brats.replace("{channel}", "{channel=t2,flair}"))["images"][:5], volumes[0].transpose(2, 3, 0, 1)[:, [2, 0]])

    def test_arrays(self):
        images, masks = disks(60)
        patients = np.repeat([f"p{i}" for i in range(20)], 3)
        np.savez("a.npz", images=images, masks=masks > 0, patient=patients)
        np.savez("b.npz", x=images[..., None], y=masks[..., None].astype(np.float32))
        np.save("c.npy", np.stack([images, masks], 1))
        for source in "a.npz", "b.npz", "c.npy --masks last-channel":
            data = self.read(source)
            np.testing.assert_array_equal(data["images"][:, 0], images)
            np.testing.assert_array_equal(data["masks"], masks)
        self.read("c.npy --accept masks", says="pass --masks last-channel")
        self.agon("data convert a.npz split.safetensors")
        held = read_packed("split-test.safetensors")
        self.assertEqual(set(np.bincount(held["groups"])), {3})
        self.assertIn(held["checksum"], self.agon("data info a.npz"))

    def test_resizing_keeps_small_structures(self):
        images, masks = disks(4, side=64)
        masks[:, 3, 60] = 2
        put_pairs("d", images, masks)
        np.savez("d.npz", images=images, masks=masks)
        for source in "d", "d.npz":
            data = self.read(f"{source} --size 16")
            self.assertEqual((data["masks"][:, 0, 15] == 2).tolist(), [True] * 4)
            self.assertGreater(dice(data["masks"] == 1, data["images"][:, 0] > 120), 0.97)

    def test_thin_structures_keep_their_area(self):
        random, masks = np.random.default_rng(0), []
        for _ in range(3):
            mask = Image.new("L", (256, 256))
            for k in range(12):
                ImageDraw.Draw(mask).line(random.integers(0, 256, 4).tolist(), 1 + k % 2, 2 + k % 3)
            masks.append(np.array(mask))
        masks = np.stack(masks)
        np.savez("d.npz", images=200 * np.uint8(masks > 0), masks=masks)
        data = self.read("d.npz --size 32")
        for value in 1, 2:
            self.assertAlmostEqual((data["masks"] == value).mean() / (masks == value).mean(), 1, delta=0.15)
        self.assertGreater(data["images"][:, 0][data["masks"] > 0].min(), 30)

    def test_ignored_pixels(self):
        images, masks = disks(4, side=32)
        masks[:, :3, :3] = 2
        masks[:, :, 24:] = 3  # not annotated
        expected = np.uint8([0, 1, 2, 255])[masks]
        sources = []
        for n, (values, flags) in enumerate([([0, 1, 2, 255], ""), ([0, 1, 2, -1], ""), ([0, 1, 2, -100], ""),
                                             ([0, 1, 2, 65535], "--mask-ignore 65535"), ([5, 255, 9, -1], "--mask-classes 5,255,9"),
                                             ([1, 2, 3, 0], "--mask-classes 1,2,3 --mask-ignore 0")]):
            np.savez(f"{n}.npz", images=images, masks=np.int32(values)[masks])
            sources.append(f"{n}.npz {flags}")
        put_pairs("voc", images, np.uint8([[0, 0, 0], [128, 0, 0], [0, 128, 0], [224, 224, 192]])[masks])
        put_pairs("task", images, masks, image="imagesTr/c{}_0000.png", mask="labelsTr/c{}.png")
        pathlib.Path("task/dataset.json").write_text(json.dumps({"labels": {"background": 0, "a": 1, "b": 2, "ignore": 3}}))
        for source in *sources, "voc", "task":
            with self.subTest(source):
                data = self.read(source, says="are ignored")
                np.testing.assert_array_equal(data["masks"], expected)
                self.assertEqual(json.loads(data["mask_values"]), [0, 1, 2])
        self.assertRegex(self.agon("data info out.safetensors --size 16"), r"ignored +25% of the pixels")
        np.savez("trimap.npz", images=images, masks=np.uint8([0, 255, 255, 128])[masks])
        for flags in "", "--mask-threshold 1":
            np.testing.assert_array_equal(self.read(f"trimap.npz --mask-ignore 128 {flags}")["masks"], np.uint8([0, 1, 1, 255])[masks])
        self.assertEqual(json.loads(self.read("trimap.npz")["mask_values"]), [0, 128, 255])
        self.agon("data info 0.npz --mask-classes 0,1,2", 3, "--mask-ignore '255'")

    def test_jpeg_and_color(self):
        images, masks = disks(4, side=32)
        put_pairs("jpeg", images, 255 * masks, mask="masks/{}.jpg", quality=70)
        np.testing.assert_array_equal(self.read("jpeg", says="noise or soft edges")["masks"], 255 * masks)
        palette = np.uint8([[0, 0, 0], [255, 0, 0], [0, 128, 0]])
        put_pairs("red", images, palette[masks])
        np.testing.assert_array_equal(self.read("red")["masks"], masks)
        masks[:, :6, :6] = 2
        put_pairs("two", images, palette[masks])
        self.agon("data info two", 3, "--mask-classes '0,#008000,#ff0000'")
        np.testing.assert_array_equal(self.read("two --mask-classes 0,#ff0000,#008000")["masks"], masks)
        put_pairs("levels", images, np.uint8([0, 255, 128])[masks], mask="masks/{}.jpg")
        self.agon("data info levels", 3, "cannot be told from noise")

    def test_doubts_are_errors(self):
        images, masks = disks(4)
        ramp = np.arange(256, dtype=np.uint8).reshape(16, 16)
        for n, (change, says) in enumerate([
                (lambda d: os.remove(f"{d}/masks/001.png"), "has no mask"),
                (lambda d: os.remove(f"{d}/images/001.png"), "has no image"),
                (lambda d: put(f"{d}/masks/001.png", masks[0, :8]), "but its mask 1 x 8 x 16"),
                (lambda d: pathlib.Path(f"{d}/masks/001.png").write_bytes(b"\x89PNG"), "001.png"),
                (lambda d: put(f"{d}/masks/001.png", 255 * masks[0]), "the same as 1"),
                (lambda d: put(f"{d}/masks/001.png", ramp), "soft edges")]):
            with self.subTest(says):
                put_pairs(f"d{n}", images, masks)
                change(f"d{n}")
                self.agon(f"data info d{n}", 3, says)
                self.assertEqual(len(self.read(f"d{n} " + ("--skip-bad" if n < 4 else "--mask-threshold 1"))["masks"]), 3 + (n >= 4))

    def test_one_hot_columns_and_blank_cells(self):
        def put_table(path, header, row, count=12):
            pathlib.Path(path).write_text("\n".join([header, *(f"{i:02}.png,{row(i)}" for i in range(count))]))

        for split in "train", "test":
            for i, image in enumerate(disks(12)[0]):
                put(f"d/{split}/{i:02}.png", image)
        for yes, no in ("1", " 0"), ("1.0", "0.0"), ("TRUE", "FALSE"), ("x", ""):
            for split in "train", "test":
                put_table(f"d/{split}/_classes.csv", "filename, green, ripe, rotten", lambda i: ",".join(yes if i % 3 == k else no for k in range(3)))
            for source in "d --labels {split}/_classes.csv", "d --labels _classes.csv:green,ripe,rotten":
                for data in self.read(source, says="one-hot"), read_packed("out-test.safetensors"):
                    self.assertEqual((data["labels"].tolist(), json.loads(data["class_names"])), ([0, 1, 2] * 4, ["green", "ripe", "rotten"]))
        os.remove("out-test.safetensors")
        put_table("d/train/ticks.csv", "file_name,edema,mass", lambda i: f"{'x' * (i % 2)},{'1' * (i % 3 == 0)}")
        data = self.read("d/train/ticks.csv --attributes edema,mass", says="a blank means no")
        self.assertEqual(data["attributes"].tolist(), [[i % 2, i % 3 == 0] for i in range(12)])
        put_table("d/train/gaps.csv", "file_name,edema", lambda i: ["0", "1", "", "#N/A"][i % 4])
        self.agon("data info d/train/gaps.csv --attributes edema", 3, "6 of 12 have a blank cell, such as 02.png")
        self.assertEqual(self.read("d/train/gaps.csv --skip-bad --attributes edema")["attributes"].tolist(), [[0], [1]] * 3)

    def test_attributes(self):
        has = np.random.default_rng(0).random((12, 3)) < 0.5
        names = np.array(["edema", "effusion", "mass"])
        for folder in "pipes", "vector", "tuple":
            for i, image in enumerate(disks(12)[0]):
                put(f"{folder}/{i:02}.png", image)
        rows = [f"{i:02}.png,{'|'.join(names[row]) or 'none'},{20 + i},{i / 2}\n" for i, row in enumerate(has)]
        pathlib.Path("pipes/table.csv").write_text("file,labels,age,angle\n" + "".join(rows))
        lists = list(enumerate(has.astype(int).tolist()))
        pathlib.Path("vector/dataset.json").write_text(json.dumps({"labels": [[f"{i:02}.png", row] for i, row in lists]}))
        pathlib.Path("tuple/dataset.json").write_text(json.dumps({"labels": [[f"{i:02}.png", *row] for i, row in lists]}))
        np.savez("hot.npz", train_images=disks(12)[0], train_labels=has.astype(np.uint8))
        for source in "pipes --labels table.csv", "vector", "tuple", "hot.npz":
            np.testing.assert_array_equal(self.read(source)["attributes"], has)
        np.testing.assert_array_equal(self.read("pipes --labels table.csv:angle")["attributes"][:, 0], np.arange(12) / 2)
        data = self.read("pipes --attributes age")
        self.assertEqual(json.loads(data["attribute_names"]), ["age", *names])
        for cell in ">89", '"31,5"':
            pathlib.Path("pipes/table.csv").write_text("file,labels,age,angle\n" + "".join(rows).replace(",31,", f",{cell},"))
            self.agon("data info pipes --attributes age", 3, cell)


class TrainingTest(Case):
    def teacher(self, images, *outputs):
        """Returns what the run's teacher says of 8-bit images, in onnxruntime."""
        self.agon("export run/teacher.safetensors --out teacher.onnx")
        return onnxruntime.InferenceSession("teacher.onnx").run(outputs, {"image": np.float32(images / 127.5 - 1)})

    def test_masks_are_discrete_and_fit_their_images(self):
        images, masks = disks(600, share=0.1)
        np.savez("d.npz", images=images, masks=7 * masks)
        self.agon(f"train {FAST} --data d.npz --workers 2 --set run.tflop=0.15 teacher.steps=150 --out run")
        samples = self.sample("--count 200 --labels foreground")
        self.assertEqual(set(np.unique(samples["masks"])), {0, 7})
        self.assertGreater(samples["masks"].any((1, 2)).mean(), 0.9)
        self.assertGreater(dice(samples["masks"] > 0, samples["images"][:, 0] > 120), 0.85)
        self.assertAlmostEqual(self.sample("--count 200")["masks"].any((1, 2)).mean(), masks.any((1, 2)).mean(), delta=0.03)

        for out in "folder/", "nnunet/ --layout nnunet", "packed.safetensors", "grid.png":
            self.agon(f"sample run --device cpu --count 200 --labels foreground --out {out}")
        for source, top in ("folder", 7), ("nnunet", 1), ("packed.safetensors", 7):
            data = self.read(source)
            np.testing.assert_array_equal(data["images"], samples["images"])
            np.testing.assert_array_equal(data["masks"], samples["masks"] // 7 * top)
        self.assertEqual(json.loads(pathlib.Path("nnunet/dataset.json").read_text())["labels"], {"background": 0, "value 7": 1})
        for grid in "grid.png", *pathlib.Path("run/samples").glob("*.png"):
            self.assertTrue((np.asarray(Image.open(grid)) == (255, 0, 0)).all(2).any())

        self.agon("export run --out model.onnx", says="masks come from the teacher")
        mask, = self.teacher(samples["images"], "mask")
        self.assertGreater(dice(mask[:, 0] > 0, samples["masks"] > 0), 0.999)

    def test_ignored_pixels_teach_nothing(self):
        """Three of four disks are not annotated. As background, they would teach that disks are background."""
        images, masks = disks(200)
        partial = np.where((np.arange(200) % 4 > 0)[:, None, None] & (masks > 0), -1, np.int8(masks))
        for name, part in ("a", slice(100)), ("b", slice(100, 200)):
            os.makedirs("sites", exist_ok=True)
            np.savez(f"sites/{name}.npz", images=images[part], masks=partial[part], labels=np.zeros(100, int))
        self.agon(f"train {FAST} --set data.sites=sites --iterations 2 --set teacher.steps=100 --out run")
        self.assertLessEqual(set(np.unique(self.sample("--count 20")["masks"])), {0, 1})
        mask, = self.teacher(images[:, None], "mask")
        self.assertGreater(dice(mask[:, 0] > 0, masks > 0), 0.8)
        out = self.agon("audit sites/a.npz --data sites/a.npz --unseen sites/b.npz --extractor none --steps 60 --device cpu --threads 1 --json")
        self.assertGreater(json.loads(out)["joining"]["segmentation"]["samples"], 0.8)

    def test_masks_and_classes_beside_another_algorithm(self):
        images, masks = disks(300, side=15)
        labels = np.arange(300) % 2
        masks[labels == 1, :2], images[labels == 1, :2] = 2, 0  # A dark stripe is the second class of both.
        np.savez("d.npz", images=images, masks=masks, labels=labels)
        self.agon(f"train {FAST} --data d.npz --workers 2 --set run.tflop=0.06 teacher.steps=100 algorithm.name=cyclic --out run")
        samples = self.sample("--count 100")
        self.assertGreater(dice(samples["masks"] == 1, samples["images"][:, 0] > 120), 0.8)
        self.assertGreater(dice(samples["masks"] == 2, samples["images"][:, 0] < 25), 0.8)
        mask, soft_labels = self.teacher(samples["images"], "mask", "soft_labels")
        np.testing.assert_allclose(soft_labels, samples["soft_labels"], atol=1e-4)
        self.assertGreater((np.where(mask.max(1) > 0, 1 + mask.argmax(1), 0) == samples["masks"]).mean(), 0.999)
        self.assertGreater((self.teacher(images[:, None], "soft_labels")[0].argmax(1) == labels).mean(), 0.95)

    def test_a_run_with_a_teacher_resumes_and_initializes(self):
        np.savez("d.npz", **dict(zip(("images", "masks"), disks(100, share=0.5))))
        train = f"train {FAST} --data d.npz --workers 2 --iterations 6 --set teacher.steps=25"
        self.agon(f"{train} run.checkpoint_every=4 --out run")
        whole = pathlib.Path("run/teacher.safetensors").read_bytes()
        self.agon(f"{train} generator.init_from=run discriminator.init_from=run --out next")
        max(pathlib.Path("run/checkpoints").iterdir()).unlink()
        os.remove("run/teacher.safetensors")
        self.assertNotIn("masks", self.sample("--count 2 --no-teacher"))
        self.agon("sample run --count 2 --out x.npz", 3, "teacher.safetensors is missing, which gives the samples their masks")
        self.agon("train --resume run --quiet")
        self.assertEqual(pathlib.Path("run/teacher.safetensors").read_bytes(), whole)

    def test_a_teacher_that_guesses(self):
        """It takes one step, and one class has two images."""
        np.savez("d.npz", images=disks(62, side=8)[0], labels=[0, 1] * 30 + [2, 2])
        self.agon(f"train {FAST} --data d.npz --hold-out no --iterations 2 --set teacher.steps=1 --out run")
        self.assertEqual(np.bincount(self.sample("--count 62 --no-teacher")["arr_1"]).tolist(), [30, 30, 2])
        samples = self.sample("--count 62")
        self.assertIn("or pass --no-teacher", self.stderr)
        np.testing.assert_array_equal(samples["labels"], samples["soft_labels"].argmax(1))
        np.testing.assert_allclose(samples["soft_labels"].sum(1), 1, atol=1e-6)
        os.rename("samples.npz", "first.npz")
        np.testing.assert_array_equal(self.sample("--latents first.npz")["images"], samples["images"])
        self.assertNotIn("latent_labels", self.agon("data info first.npz"))
        for out in "folder/", "packed.safetensors":
            self.agon(f"sample run --device cpu --count 62 --out {out}")
        np.testing.assert_array_equal(read_packed("packed.safetensors")["soft_labels"], samples["soft_labels"])
        np.testing.assert_array_equal(np.float32(json.loads(pathlib.Path("folder/dataset.json").read_text())["soft_labels"]), samples["soft_labels"])
        never = samples["soft_labels"].mean(0).argmin()
        self.assertNotIn(never, self.sample(f"--count 5 --labels {never}")["labels"])
        self.assertIn("did not accept 5 of 5 samples", self.stderr)

    def test_masks_that_are_nearly_all_the_same(self):
        images, _ = disks(60, side=8)
        for full in 0, 58, 60:
            with self.subTest(full):
                shutil.rmtree("run", ignore_errors=True)
                np.savez("d.npz", images=images, masks=np.broadcast_to(np.uint8(np.arange(60) < full)[:, None, None], images.shape))
                self.agon(f"train {FAST} --data d.npz --hold-out no --mask-classes 0,1 --iterations 100 --set teacher.steps=40 --out run")
                self.assertAlmostEqual(self.sample("--count 60")["masks"].mean(), full / 60, delta=0.15)
        self.agon("plan --data d.npz", 3, "plan --data d.npz --mask-classes 0,1")

    def test_attributes_can_be_set(self):
        random = np.random.default_rng(0)
        os.mkdir("sites")
        for name, count, offset in ("a", 500, 0), ("b", 150, 80):  # Age brightens the top, and a finding the bottom left.
            values = np.stack([random.uniform(20, 80, count).round(), random.random(count) < 0.3], 1)
            images = random.integers(20, 30, (count, 8, 8)).astype(float)
            images[:, :4] += 2 * values[:, 0, None, None]
            images[:, 4:, :4] += 120 * values[:, 1, None, None]
            images[:, 4:, 4:] += offset
            np.savez(f"sites/{name}.npz", images=images.astype(np.uint8), attributes=np.c_[values, np.tile([name == "a", name == "b"], (count, 1))],
                     attribute_names=["age", "edema", "view=ap", "view=pa"])
        self.agon(f"train {FAST} --set data.sites=sites --set run.tflop=0.02 --out run")
        for setting, expected in ("age=30,edema=1,view=ap", (85, 145, 25)), ("age=70,edema=0,view=pa", (165, 25, 105)):
            x = self.sample(f"--count 100 --attributes {setting}")["images"][:, 0]
            np.testing.assert_allclose([x[:, :4].mean(), x[:, 4:, :4].mean(), x[:, 4:, 4:].mean()], expected, atol=20)
        drawn = self.sample("--count 2000")
        np.testing.assert_allclose(drawn["attributes"].mean(0), [50, 0.3, 500 / 650, 150 / 650], rtol=0.15)
        self.assertFalse((drawn["attributes"] % 1).any())
        self.agon("sample run --count 1 --out x.npz --attributes view=ap,view=pa", 2, "only one of them")
        self.agon("sample run --count 1 --out x.npz --attributes edema=2", 2, "0 or 1")
        self.agon("sample run --count 1 --out x.npz --attributes weight=2", 2, "age, edema")
        self.agon(f"train {FAST} --set data.sites=sites --set algorithm.name=md-gan --out other", 2, "must stay at the sites")


class SitesTest(Case):
    def put_sites(self, **tops):
        os.makedirs("sites", exist_ok=True)
        for n, (name, top) in enumerate(tops.items()):
            images, masks = disks(30 + 20 * n, seed=n, share=0.5)
            masks[:, 0, 0] = 2 * (top == "two")
            put_pairs(f"sites/{name}", images, masks * (1 if top == "two" else top))

    def test_mask_values_must_agree(self):
        self.put_sites(a=1, b=255, c=0)
        self.agon(f"train {FAST} --set data.sites=sites --iterations 2 --out run", says="all masks of site c are empty")
        self.put_sites(a=1, b="two")
        self.agon("plan --set data.sites=sites", 3, "--mask-classes")
        self.agon("plan --set data.sites=sites --mask-classes 0,1,2", says="teachers")
        self.put_sites(a=1, b=2)
        self.agon("plan --set data.sites=sites", 3, "--mask-classes")

    def test_classes_are_compared_unless_masks_gave_them(self):
        images, _ = disks(20)
        for site, label in ("a", "background"), ("b", "foreground"):
            for i, image in enumerate(images):
                put(f"plain/{site}/{label}/{i}.png", image)
        self.agon(f"train --iterations 1 {FAST} --set data.sites=plain --out run", says="classes are matched by name")

    def test_different_meanings_are_noticed(self):
        images, masks = disks(20)
        for site, color, contrasts, value in ("a", [255, 0, 0], ("flair", "t1"), 1), ("b", [0, 255, 0], ("t1", "t2"), 2):
            put_pairs(f"colors/{site}", images, np.uint8([[0, 0, 0], color])[masks])
            for contrast in contrasts:
                put_pairs(f"contrasts/{site}", images, masks, f"images/{{}}_{contrast}.png")
            put_pairs(f"names/{site}", images, masks, "imagesTr/x_{}_0000.png", "labelsTr/x_{}.png")
            pathlib.Path(f"names/{site}/dataset.json").write_text(json.dumps({"labels": {"background": 0, "liver": value, "tumor": 3 - value}}))
        for sites, says in ("colors", "#ff0000 in site a, but #00ff00"), ("contrasts", "flair,t1 in site a, but t1,t2"), ("names", "but 1:tumor,2:liver"):
            patterns = "--images images/{id}_{channel} --masks masks/{id}" * (sites == "contrasts")
            self.agon(f"train {FAST} --set data.sites={sites} {patterns} --iterations 1 --out run-{sites}", says=says)
        shutil.rmtree("colors/b/masks")
        self.agon("plan --set data.sites=colors", 3, "expected masks as in site a")

    def test_larger_images_take_turns(self):
        os.mkdir("sites")
        for side, algorithm in (28, "md-gan"), (32, "cyclic"):
            for name in "ab":
                np.savez(f"sites/{name}.npz", images=disks(40, side, seed=ord(name))[0])
            self.assertEqual(json.loads(self.agon("plan --set data.sites=sites run.tflop=0.01 --json"))["algorithm"], algorithm)

    def test_serve_and_join_equal_one_process(self):
        self.put_sites(a=1, b=255)
        flags = "--iterations 12 --set algorithm.local_steps=3 teacher.steps=25 --json"
        together = json.loads(self.agon(f"train {FAST} --set data.sites=sites {flags} --out run"))
        address = f"127.0.0.1:{reserve_port()}"
        sites = [subprocess.Popen([AGON, *f"join {address} --data sites/{name} --name {name} --out {name} --trust-server --device cpu --quiet".split()],
                                  env=self.environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) for name in "ab"]
        for site in sites:
            self.addCleanup(site.wait)
            self.addCleanup(site.kill)
        apart = json.loads(self.agon(f"serve {FAST} --sites 2 --listen {address} {flags} --out served").splitlines()[-1])
        self.assertEqual(apart["weights_hash"], together["weights_hash"])
        self.assertEqual(apart["events"], [])
        self.assertEqual([site.wait(60) for site in sites], [0, 0])
        self.assertEqual(apart["traffic"]["teachers"], together["traffic"]["teachers"])
        teachers = [path.read_bytes() for path in pathlib.Path().rglob("teacher.safetensors")]
        self.assertEqual((len(teachers), len(set(teachers))), (4, 1))  # in one process, on the server, and at both sites


class AuditTest(Case):
    def joining(self, images, masks):
        np.savez("samples.npz", images=images, masks=masks)
        out = self.agon("audit samples.npz --data own.npz --unseen test.npz --extractor none --steps 60 --device cpu --threads 1 --json")
        return json.loads(out)["joining"]["segmentation"]

    def test_gain_is_found_only_where_it_is(self):
        """The site has seen only bright disks, and its future patients have dark ones too."""
        def both_kinds(count, seed):
            return [np.concatenate(parts) for parts in zip(disks(count, seed=seed), disks(count, seed=seed + 1, gain=-45))]

        np.savez("own.npz", **dict(zip(("images", "masks"), disks(60))))
        images, masks = both_kinds(40, seed=1)
        np.savez("test.npz", images=images, masks=masks, patient=np.arange(80) // 4)
        useful = self.joining(*both_kinds(50, seed=3))
        site = useful["sites"][0]
        self.assertEqual((useful["test_patients"], site["pays"]), (20, "yes"))
        self.assertAlmostEqual(site["own"], 0.5, delta=0.1)
        self.assertGreater(min(site["both"], useful["samples"]), 0.8)
        # Ten patients score about 1 and ten about 0, so Student's interval has the radius 2.093 * 0.513 / sqrt(20).
        self.assertAlmostEqual(site["own_interval"][1] - site["own"], 0.24, delta=0.04)
        self.assertIn("Should we join?", pathlib.Path("audit.html").read_text())
        images, masks = disks(100, seed=5)
        self.assertNotEqual(self.joining(images, masks[::-1])["sites"][0]["pays"], "yes")

    def test_a_teacher_that_memorizes_is_found(self):
        """The masks have nothing to do with the images, so the teacher can only learn them by heart."""
        for name, seed in ("own", 0), ("test", 2):
            coarse = np.random.default_rng(seed).integers(0, 256, (30, 4, 4), np.uint8)
            np.savez(f"{name}.npz", images=coarse.repeat(4, 1).repeat(4, 2), masks=disks(30, seed=seed + 1, share=0.8)[1])
        self.agon(f"train {FAST} --data own.npz --hold-out no --workers 1 --iterations 2 --set teacher.steps=400 --out run")
        audit = "--unseen test.npz --extractor none --steps 10 --samples 100 --device cpu --threads 1 --json"
        result = json.loads(self.agon(f"audit run {audit}"))
        self.assertGreater(result["membership"]["teacher"]["auc"], 0.8)
        self.assertIn("An attack on the teacher reveals", str([one["text"][:32] for one in result["reasons"] if one["verdict"] == "review"]))
        self.assertLessEqual({"discriminator", "soft_labels"}, set(result["membership"]))
        self.assertLess(result["joining"]["segmentation"]["teacher"], 0.5)
        self.assertIsNone(result["joining"]["classification"], "the classes come from the masks")


def all_but_reading():
    """Returns the tests that CTest runs as masks_test. ReadingTest is masks_test.reading, which also runs under the sanitizers."""
    return unittest.TestSuite(map(unittest.defaultTestLoader.loadTestsFromTestCase, [one for one in Case.__subclasses__() if one is not ReadingTest]))


if __name__ == "__main__":
    unittest.main()
