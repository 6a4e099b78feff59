#!/usr/bin/env python3
"""How agon turns image files into a dataset: sizes against Pillow, windows, alpha, frames, bad files and warnings.

    image_dataset_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: no Python with Pillow and NumPy here
"""
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import unittest

ROOT = os.path.abspath(os.path.join(os.path.dirname(__file__), "../.."))
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(ROOT, "tools", "dev", "lib"))
sys.path.append(str(pathlib.Path(__file__).resolve().parents[1] / "support"))
import interpreter  # noqa: E402

interpreter.require_or_skip("PIL", "numpy")
import numpy as np  # noqa: E402
from packed_file import read_packed  # noqa: E402
from PIL import Image, ImageOps  # noqa: E402

AGON = os.path.abspath(os.path.join(sys.argv.pop(1), "bin", "agon"))
TRAIN = "train --iterations 1 --workers 2 --device cpu --set run.evaluate_every=0 --set run.tflop=0.001"


def put(path, values):
    os.makedirs(os.path.dirname(path), exist_ok=True)
    Image.fromarray(values).save(path)


def packed(path):
    """Returns the images [N, H, W, C] and the metadata of a packed file."""
    found = read_packed(path)
    return found.pop("images").transpose(0, 2, 3, 1), found


class ImageDatasetTest(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.addCleanup(os.chdir, ROOT)
        os.chdir(folder.name)
        self.random = np.random.default_rng(0)

    def noise(self, *shape):
        return self.random.integers(0, 256, shape, np.uint8)

    def agon(self, command, code=0):
        """Runs agon, checks its exit code, and returns all that it printed."""
        done = subprocess.run([AGON, *command.split()], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=100,
                              env={**os.environ, "XDG_CACHE_HOME": os.path.abspath("cache")})
        self.assertEqual(done.returncode, code, done.stdout)
        return done.stdout

    def convert(self, arguments):
        """Returns the training images of a conversion, and sets self.log and self.notes."""
        pathlib.Path("out-test.safetensors").unlink(missing_ok=True)
        self.log = self.agon(f"data convert {arguments} out.safetensors")
        images, metadata = packed("out.safetensors")
        self.notes = " ".join(one["text"] for one in json.loads(metadata.get("findings", "[]")) if one["kind"] != "layout_name")
        return images

    def test_a_preview_decodes_only_the_images_that_it_shows(self):
        for label, count in ("a", 40), ("b", 3):
            for i in range(count):
                put(f"in/{label}/{i:02}.png", self.noise(16, 16, 3))
        self.convert("in --hold-out no")
        self.agon("data preview out.safetensors packed.png --hold-out no")
        self.assertRegex(self.agon("data preview in split.png --hold-out yes"), r"training and [1-9]\d* test")
        last = pathlib.Path("in/a/39.png")
        last.write_bytes(last.read_bytes()[:-200])
        self.assertIn("43 samples of 3 x 16 x 16 in 2 classes: a (40) and b (3)", self.agon("data preview in folder.png"))
        np.testing.assert_array_equal(Image.open("folder.png"), Image.open("packed.png"))
        self.assertIn("39.png", self.agon("data info in", 3))

    def test_a_preview_says_which_classes_it_leaves_out(self):
        np.savez("x.npz", images=self.noise(140, 32, 32), labels=np.arange(140) % 70)
        self.assertIn("shows the first 64 classes", self.agon("data preview x.npz x.png"))

    def test_large_jpegs_shrink_while_they_are_decoded(self):
        os.mkdir("in")
        for i in range(32):  # every orientation and reduction, with partial blocks at the edges
            height, width = [(67, 81), (133, 99), (203, 301), (485, 403)][i // 8]
            image, exif = Image.fromarray(self.noise(12, 12, 3)).resize((width, height), Image.BICUBIC), Image.Exif()
            exif[0x0112] = 1 + i % 8
            image.convert("L" if i % 5 == 0 else "RGB").save(f"in/{i:02}.jpg", quality=95, subsampling=i % 3, exif=exif)
        reduced, exact = (self.convert(f"in --size 48 --hold-out no{flag}") for flag in ("", " --resize crop"))
        for i in range(32):
            image = ImageOps.exif_transpose(Image.open(f"in/{i:02}.jpg")).convert("RGB")
            np.testing.assert_array_equal(exact[i], ImageOps.fit(image, (48, 48), Image.BICUBIC))
            side = min(image.size)
            left, top = ((size - side) // 2 for size in image.size)
            expected = image.resize((48, 48), Image.BICUBIC, (left, top, left + side, top + side))
            self.assertLess(np.abs(reduced[i].astype(int) - expected).mean(), [1.2, 6, 1.5][i % 3], i)  # Subsampled colors get coarser.

    def test_a_large_jpeg_keeps_its_side_of_the_split(self):
        for i in range(60):
            pixels = np.full((100, 100), 4 * i, np.uint8)
            put(f"in/{i}.jpg", pixels)
            os.makedirs("other", exist_ok=True)
            Image.fromarray(pixels).save(f"other/{99 - i}.jpg", dpi=(300, 300))
        kept = [sorted(self.convert(source)[:, 0, 0, 0]) for source in ("in", "in --size 16", "other --size 40")]
        self.assertTrue(45 < len(kept[0]) < 60)
        self.assertEqual(kept, 3 * kept[:1])

    def test_sizes_equal_pillow(self):
        shapes = [(75, 100, 3), (100, 75, 3), (33, 33, 3), (9, 14), (24, 32, 3), (27, 32), (201, 67, 3), (24, 90)]
        for i, shape in enumerate(shapes):
            put(f"in/{i}.png", self.noise(*shape))
        originals = [Image.open(f"in/{i}.png").convert("RGB") for i in range(len(shapes))]
        for mode, resize in ("crop", ImageOps.fit), ("pad", ImageOps.pad), ("stretch", Image.Image.resize):
            for size, width_height in ("24x32", (32, 24)), ("17", (17, 17)):
                with self.subTest(mode=mode, size=size):
                    expected = [np.asarray(resize(image, width_height, Image.BICUBIC)) for image in originals]
                    np.testing.assert_array_equal(self.convert(f"in --size {size} --resize {mode}"), expected)
        self.assertIn("of 1 x 5 x 7", self.agon("data info out.safetensors --size 5x7 --channels 1"))

    def test_mixed_sizes_get_a_default(self):
        for i, side in enumerate([20, 20, 20, 90]):
            put(f"in/{i}.png", self.noise(side, side + 4))
        self.assertEqual(self.convert("in").shape, (4, 20, 24, 1))  # the size of most
        self.assertIn("2 different sizes", self.log)
        for i, side in enumerate([100, 110, 120, 130]):
            put(f"in/large{i}.png", self.noise(side, side))
        self.assertEqual(self.convert("in").shape, (8, 64, 64, 1))
        self.assertIn("64 x 64", self.notes)

    def test_a_run_records_how_it_reads(self):
        for i in range(40):
            put(f"in/{i % 2}/{i}.png", self.noise(20 + i, 30).astype(np.uint16) * 16)
        pathlib.Path("in/0/empty.png").touch()
        self.agon(f"{TRAIN} --data in --size 8x12 --resize pad --window -10:4095 --skip-bad --out run")
        config = pathlib.Path("run/config.toml").read_text()
        self.assertIn('size = "8x12"', config)
        self.assertRegex(config, "# Data: .*--window -10:4095")
        self.assertIn("resuming from iteration 1", self.agon("train --resume --out run --iterations 2"))
        self.agon("data convert in small.safetensors --size 8x12 --skip-bad")
        self.agon("extractor --data small.safetensors --epochs 1 --out extractor.safetensors")
        self.assertIn("--window -10:4095", self.agon("eval run --data in --extractor extractor.safetensors --samples 8"))
        self.assertNotIn("differs", self.agon("audit run --samples 20 --steps 10 --max-workers 0"))
        for i in range(6):
            put(f"theirs/{i}.png", self.noise(10 + i, 9))
        self.agon("eval theirs --data in --size 8x12 --skip-bad --extractor extractor.safetensors")

    def test_the_size_follows_the_budget(self):
        for i in range(30):
            put(f"in/{i}.png", self.noise(128, 128))
        flags = "--data in --device cpu --set run.tflop=0.005 run.evaluate_every=0 run.threads=1"
        for command in "plan", "train --quiet --out run", "launch --ranks 2 --over grpc -- train --out two":
            self.assertIn("to 64 x 64 pixels, to suit the budget; 128 x 128 would take --set run.tflop=17", self.agon(f"{command} {flags}"))
        self.assertIn("64x64x1", self.agon("train --resume --out run --set run.tflop=0.007"))
        self.assertNotIn("not exactly", self.agon("audit run --samples 20 --extractor none"))
        self.assertIn("128 x 128 pixels need about 17 TFLOP", self.agon(f"train {flags} --size 128 --quiet --out large"))
        self.assertIn("to 64 x 64 pixels", self.agon(f"plan {flags} generator.init_from=run"))
        self.assertNotIn("shrink", self.agon(f"plan {flags} generator.init_from=large"))
        self.agon("train --data in --size 32 --iterations 1 --out r3gan --set run.recipe=r3gan run.tflop=1 algorithm.batch_size=2 run.evaluate_every=0")
        self.assertNotIn("shrink", self.agon("plan --data in --device cpu --set run.tflop=5 generator.init_from=r3gan"))

    def test_mixed_sizes_follow_the_budget_up_to_their_median(self):
        for i in range(31):
            put(f"in/{i}.png", self.noise(135 + i, 200))
        for tflop, side in (5, 64), (20, 128), (100, 150):
            log = self.agon(f"plan --data in --device cpu --json --set run.tflop={tflop} discriminator.backbone=none")
            self.assertIn("median shorter side has 150 pixels", log)
            self.assertIn(f'"feedback":{8 * side * side * 4}', log)  # bytes of eight gray images

    def test_windows(self):
        ramp = np.linspace(0, 1, 4096).reshape(64, 64)
        for name, values in ("xray", ramp * 4095), ("ct", 31768 + ramp * 2000):
            values = values.astype(np.uint16)
            values[0, 0] = 65535  # a hot pixel
            put(f"{name}/train/0.png", values)
            put(f"{name}/test/0.png", values // 2)  # must not influence the window
            low, high = np.sort(values, axis=None)[[20, -21]].astype(int)
            np.testing.assert_allclose(self.convert(name)[0, ..., 0], np.clip((values - float(low)) / (high - low), 0, 1) * 255, atol=0.501)
            for text in self.log, self.agon("data info out.safetensors"):
                self.assertIn(f"window {low}:{high}", text)
        np.testing.assert_allclose(self.convert("ct --window 32000:32255 --accept pixels")[0, ..., 0], np.clip(values - 32000., 0, 255))
        full = (ramp * 65535).astype(np.uint16)
        put("full/0.png", full)
        np.testing.assert_array_equal(self.convert("full")[0, ..., 0], np.round(full / 257))

    def test_held_out_images_do_not_influence_the_window(self):
        for i in range(20):
            put(f"in/{i:02}.png", np.full((4, 4), 1000 + 100 * i, np.uint16))
        self.convert("in --window 1000:26500")  # the pixels are the files' numbers
        for i in packed("out-test.safetensors")[0][:, 0, 0, 0]:
            put(f"in/{i:02}.png", np.full((4, 4), 30000, np.uint16))
        images = self.convert("in")
        self.assertEqual((images.min(), images.max()), (0, 255))

    def test_sites_never_use_percentiles(self):
        for i in range(30):
            put(f"sites/{i % 2}/{i}.png", self.noise(8, 8).astype(np.uint16) * 16)
        self.convert("sites/0")
        for command in "plan --set data.sites=sites", "join localhost:1 --trust-server --check --data sites/0":
            self.assertIn("pass the same --window", self.agon(command, 3))
        self.assertIn("convert it again with --window", self.agon("join localhost:1 --trust-server --check --data out.safetensors", 3))
        self.agon("plan --iterations 10 --set data.sites=sites --window 0:4095")

    def test_near_duplicates_across_the_split(self):
        scenes = [Image.fromarray(one).resize((48, 48), Image.BICUBIC) for one in self.noise(120, 8, 8, 3)]
        copies = {"mirrored": lambda one: one.transpose(Image.FLIP_LEFT_RIGHT), "turned": lambda one: one.rotate(90),
                  "rotated": lambda one: one.rotate(7, Image.BILINEAR), "darker": lambda one: one.point(lambda v: 0.7 * v),
                  "cropped": lambda one: one.resize(one.size, box=(2, 3, 46, 47))}
        for name, copy in copies.items():
            np.savez(f"{name}.npz", x=np.stack(scenes[:100]), x_test=np.stack([*scenes[100:], *map(copy, scenes[:20])]))
            self.assertRegex(self.agon(f"data convert {name}.npz {name}.safetensors"), r"(1[6-9]|20) of 40 held-out images examined are near duplicates")
        for count, warns in ((4, False), (6, True)):  # Ordinary datasets have a few.
            np.savez("few.npz", x=np.stack(scenes[:80]), x_test=np.stack([*scenes[80 + count:], *map(copies["mirrored"], scenes[:count])]))
            self.assertEqual("near duplicates" in self.agon("data info few.npz"), warns)
        frames = np.stack([scenes[0].resize((32, 32), box=(i / 25, 0, i / 25 + 40, 40)) for i in range(200)])
        np.save("video.npy", frames)  # One clip cannot be divided.
        self.assertIn("are near duplicates", self.agon("data info video.npy"))

    def test_own_split_keeps_near_duplicates_together(self):
        scenes = [Image.fromarray(one).resize((48, 48), Image.BICUBIC) for one in self.noise(200, 8, 8)]
        for clips, length in (200, 2), (40, 5), (6, 30):
            frames = np.stack([scene.resize((32, 32), box=(x, 0, x + 40, 40)) for scene in scenes[:clips] for x in np.arange(length) * 4 / length])
            frames[:, 0, 0] = np.arange(clips).repeat(length)
            np.save("clips.npy", frames)
            train, test = self.convert("clips.npy"), packed("out-test.safetensors")[0]
            self.assertFalse(set(train[:, 0, 0, 0]) & set(test[:, 0, 0, 0]), clips)
            np.testing.assert_array_equal(train[..., 0], frames[np.isin(frames[:, 0, 0], train[:, 0, 0, 0])])
            self.assertNotIn("are near duplicates", self.log)
            self.assertEqual(*(self.agon(f"data info {name}").splitlines()[1:3] for name in ("clips.npy", "out.safetensors")))

    def test_versions_under_other_names_are_no_classes(self):
        for i, one in enumerate(self.noise(60, 8, 8)):
            scene = np.asarray(Image.fromarray(one).resize((32, 32), Image.BICUBIC))
            put(f"in/day/{i}.png", scene)
            put(f"in/dusk/{one.tobytes()[:5].hex()}.png", np.uint8(scene * 0.9))
        self.assertRegex(self.agon("data convert in out.safetensors", code=3), "(?s)near duplicate in another class.*--images '{class}/\\*'$")
        self.assertFalse(os.path.exists("out.safetensors"))
        self.convert("in --images {class}/*")

    def test_parts_of_one_design_are_no_duplicates(self):
        random = np.random.default_rng(1)
        designs = random.uniform(100, 220, (10, 4, 4)).repeat(8, 1).repeat(8, 2)
        designs[:, 4::9] = 50
        parts = np.uint8(designs[np.arange(300) % 10] + random.normal(0, 3, (300, 32, 32)))
        np.save("frames.npy", parts)  # Without scratches, they are what a fixed camera records.
        self.assertIn("Near duplicates stay", self.agon("data info frames.npy"))
        for part, (y, x) in zip(parts, random.integers(0, 26, (300, 2))):
            part[y, x:x + 6] -= 35
        np.save("parts.npy", parts)
        self.assertNotIn("are near duplicates", self.agon(f"{TRAIN} --data parts.npy --out run"))
        self.assertNotRegex(self.agon("audit run --samples 20 --extractor none"), "inference: not measured")

    def test_gray_but_for_marks(self):
        gray = self.noise(40, 32, 32, 1).repeat(3, 3)
        marked, tinted, sprites, rare = gray.copy(), gray // 2 + np.uint8([10, 0, 0]), np.zeros_like(gray), gray.copy()
        marked[::4, :4, :4] = sprites[:, :3, :3] = rare[-1, :8] = 255, 0, 0
        lights = gray.copy()
        lights[::2, :2, :2], lights[1::2, :2, :2] = (255, 0, 0), (0, 255, 0)
        for name, images, channels in [("gray", gray, 1), ("marked", marked, 1), ("tinted", tinted, 3), ("sprites", sprites, 3), ("rare", rare, 3),
                                       ("lights", lights, 3)]:
            for i, image in enumerate(images):
                put(f"{name}/{'ab'[i == 39]}/{i:02}.png", image)
            self.assertEqual(self.convert(name).shape[-1], channels, name)
            self.assertEqual("--channels 3 keeps" in self.log, channels == 1)
        self.assertEqual(self.convert("marked --channels 3").shape[-1], 3)
        self.assertIn("pass --channels 1 at all sites", self.agon("plan --set data.sites=gray --iterations 2"))

    def test_transparent_colors_do_not_bleed(self):
        images = self.noise(2, 32, 32, 4)
        images[:, :, :13, 3] = 0
        for i, image in enumerate(images):
            put(f"in/{i}.png", image)
        expected = [Image.fromarray(image).resize((12, 12), Image.BICUBIC) for image in images]
        np.testing.assert_array_equal(self.convert("in --channels 4 --size 12 --resize stretch"), np.stack(expected))
        self.assertIn("weighted the colors by alpha", self.notes)

    def test_alpha(self):
        images = self.noise(12, 8, 8, 4)
        for i, image in enumerate(images):
            put(f"in/{i:02}.png", image)
        put("opaque/0.png", np.full((8, 8, 4), 255, np.uint8))
        np.testing.assert_array_equal(self.convert("in --channels 4"), images)
        self.assertEqual(self.notes, "")
        alpha = images[..., 3:] / 255
        np.testing.assert_allclose(self.convert("in"), images[..., :3] * alpha + 255 * (1 - alpha), atol=0.501)
        self.assertIn("agon: in: Transparent pixels were composited on white", self.log)
        self.convert("in --channels 3")
        self.assertRegex(self.log, "agon: in: Transparent pixels were composited")
        self.convert("opaque")
        self.assertNotIn("composited", self.notes)
        self.agon(f"{TRAIN} --data in --channels 4 --out run")
        self.agon("sample run --count 4 --out grid.png")
        self.agon("sample run --count 4 --out fake/")
        self.agon("data preview in --channels 4 preview.png")
        for path in "grid.png", "preview.png", next(pathlib.Path("fake").glob("*.png")):
            with Image.open(path) as image:
                self.assertEqual(image.mode, "RGBA")
        self.agon("data convert in rgba.safetensors --channels 4")
        self.agon("extractor --data rgba.safetensors --epochs 1 --out extractor.safetensors")
        self.agon("eval fake --data in --channels 4 --extractor extractor.safetensors")
        self.agon("audit run --samples 20 --steps 10 --max-workers 0")

    def test_shapes_that_only_alpha_holds(self):
        icons = np.full((8, 8, 8, 4), 255, np.uint8)
        icons[..., 3] = self.noise(8, 8, 8)
        for i, icon in enumerate(icons):
            put(f"in/{i}.png", icon)
        advice = self.agon("data convert in out.safetensors", 3).splitlines()[-1]
        np.testing.assert_array_equal(self.convert("in " + advice.split("out.safetensors")[1]), icons)

    def test_errors_are_grouped_by_cause(self):
        for i in range(300):
            put(f"in/{i}.png", self.noise(8, 8))
            if i % 3 > 0:
                pathlib.Path(f"in/{i}.png").write_bytes(b"<html>" if i % 3 == 1 else pathlib.Path(f"in/{i}.png").read_bytes()[:60 + i % 20])
        lines = self.agon("data convert in out.safetensors", 3).splitlines()
        self.assertEqual([line.split(" like this")[0] for line in lines[1:-2]], ["  100", "  100"], lines)

    def test_each_frame_is_an_image(self):
        os.mkdir("in")
        volumes = self.noise(30, 3, 6, 5)
        for i, volume in enumerate(volumes):
            first, *others = map(Image.fromarray, volume)
            first.save(f"in/{i:02}.tif", save_all=True, append_images=others)
        splits = self.convert("in"), packed("out-test.safetensors")[0]
        self.assertIn("30 image files hold 90 images", self.notes)
        found = [volume.tobytes() for split in splits for volume in split.reshape(-1, 3, 6, 5)]
        self.assertCountEqual(found, [volume.tobytes() for volume in volumes])  # no volume is in both splits

    def test_all_bad_files_are_named(self):
        for i in range(8):
            put(f"in/{i}.jpg", self.noise(32, 32, 3))
        good = self.convert("in")
        os.remove("out.safetensors")
        jpeg = pathlib.Path("in/0.jpg").read_bytes()
        bad = {}
        for more in {"0-half.jpg": jpeg[:900], "9-half.jpg": jpeg[:1000]}, {"empty.jpg": b""}:  # only the last has a bad header
            bad.update(more)
            for name, data in more.items():
                pathlib.Path("in", name).write_bytes(data)
            log = self.agon("data convert in out.safetensors", 3)
            for text in *bad, "--skip-bad":
                self.assertIn(text, log)
            self.assertEqual(os.listdir(), ["in"])
        np.testing.assert_array_equal(self.convert("in --skip-bad"), good)
        self.assertIn("Left out 3 files", self.notes)
        info = self.agon("data info in --skip-bad")
        for name in bad:
            self.assertIn(name, self.log)
            self.assertNotIn(name, self.notes)
            self.assertIn(f"left out in/{name}", info)

    def test_info_warns(self):
        a, b, c = self.noise(3, 8, 8, 3)
        for name, image in {"train/x/0": a, "train/x/1": b, "test/x/0": c}.items():
            put(f"in/{name}.png", image)
        self.assertNotIn("warning", self.agon("data info in"))
        for name, image in {"train/y/0": a, "train/y/1": np.full((8, 8, 3), (9, 0, 200), np.uint8), "test/x/1": b}.items():
            put(f"in/{name}.png", image)
        self.assertEqual([line for line in self.agon("data info in").splitlines() if line.startswith("warning")], [
            "warning: duplicates within a split: 1, namely train[2] = train[0]",
            "warning: duplicates with different labels: 1, namely train[2] = train[0]",
            "warning: images in both splits, which make test scores too good: 1, namely test[1] = train[1]",
            "warning: empty or constant images: 1, namely train[3]"])


unittest.main()
