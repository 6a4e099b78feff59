#!/usr/bin/env python3
"""Latents, samples in their source's format, flips and crops, and releases, against Pillow, tifffile and nibabel.

    generator_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: this Python lacks the references
"""
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import unittest

sys.dont_write_bytecode = True
sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "tools/dev/lib"))
import interpreter  # noqa: E402

interpreter.require_or_skip("nibabel", "numpy", "tifffile", "PIL")
import nibabel  # noqa: E402
import numpy as np  # noqa: E402
import tifffile  # noqa: E402
from PIL import Image, ImageSequence  # noqa: E402

BUILD = pathlib.Path(sys.argv.pop(1)).absolute()
FAST = "--device cpu --workers 1 --quiet --set run.threads=1 run.evaluate_every=0 algorithm.batch_size=8"
AUDIT = "--steps 10 --samples 60 --max-workers 0 --extractor none --threads 1"
RANDOM = np.random.default_rng(0)


def needs(*plugins):
    return unittest.skipUnless(all((BUILD / f"lib/libagon_{one}.so").exists() for one in plugins), f"needs the plugins {plugins}")


def noise(*shape, high=256, dtype=np.uint8):
    return RANDOM.integers(0, high, shape).astype(dtype)


def new(path):
    pathlib.Path(path).parent.mkdir(parents=True, exist_ok=True)
    return path


class Case(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(folder.name)

    def agon(self, words, code=0):
        result = subprocess.run([BUILD / "bin/agon", *words.split()], capture_output=True, text=True, timeout=300,
                                env=dict(os.environ, AGON_CACHE="cache", XDG_STATE_HOME=os.path.abspath("state"), OMP_NUM_THREADS="1"))
        self.assertEqual(result.returncode, code, result.stderr)
        return result.stdout + result.stderr

    def train(self, data, iterations=2):
        self.agon(f"train --data {data} --iterations {iterations} --out run {FAST}")

    def sample(self, words):
        self.agon(f"sample run {words} --out x.npz")
        with np.load("x.npz") as file:
            return dict(file)

    def read(self, words):
        """Returns the tensors of a dataset as agon reads it."""
        self.agon(f"data convert {words} packed.safetensors --hold-out no")
        file = pathlib.Path("packed.safetensors").read_bytes()
        size = int.from_bytes(file[:8], "little")
        return {name: np.frombuffer(file[8 + size:][slice(*one["data_offsets"])], {"U8": "u1", "I32": "i4", "F32": "f4"}[one["dtype"]]).reshape(one["shape"])
                for name, one in json.loads(file[8:8 + size]).items() if name != "__metadata__"}

    def exact_copies(self, samples, data):
        return json.loads(self.agon(f"audit {samples} --data {data} --steps 10 --max-workers 0 --extractor none --json")
                          .splitlines()[0])["memorization"]["exact_copies"]


class Latents(Case):
    def setUp(self):
        super().setUp()
        self.agon("data synth strokes strokes.safetensors --count 300")

    def test_saved_given_truncated_and_interpolated(self):
        self.train("strokes.safetensors")
        first = self.sample("--count 3 --labels 4 --seed 7")
        self.assertEqual(first["arr_0"].shape, (3, 28, 28, 1))  # Gray stays gray.
        os.rename("x.npz", "first.npz")
        self.agon("sample run --count 3 --labels 4 --seed 7 --out plain.npy")
        np.save("z.npy", np.asfortranarray(first["latents"].astype(float)))
        for words in ("--latents first.npz", "--latents z.npy --labels 4"):
            np.testing.assert_array_equal(self.sample(words)["arr_0"], np.load("plain.npy"))
        np.testing.assert_array_equal(self.sample("--count 3 --seed 7 --truncation 0.5")["latents"], first["latents"] / 2)
        self.assertNotIn("Not used", self.agon("data info first.npz").replace('Not used: "provenance"', ""))

        path = self.sample("--latents first.npz --interpolate 5")
        np.testing.assert_array_equal(path["arr_0"][[0, 4, 5, 9]], first["arr_0"][[0, 1, 1, 2]])
        a, b = first["latents"][:2].astype(float)
        angle = np.arccos(a @ b / np.linalg.norm(a) / np.linalg.norm(b))
        np.testing.assert_allclose(path["latents"][1], (np.sin(0.75 * angle) * a + np.sin(0.25 * angle) * b) / np.sin(angle), atol=1e-5)
        self.assertEqual(self.sample("--count 2 --interpolate 3")["arr_1"].tolist(), [0, 0, 0, 1, 1, 1])

        np.save("short.npy", first["latents"][:, 1:])
        np.save("nan.npy", first["latents"] * np.nan)
        np.savez("label.npz", latents=first["latents"], labels=[0, 1, 99])
        for words, code, message in (("--latents short.npy", 3, "shape"), ("--latents nan.npy", 3, "finite"), ("--latents label.npz", 3, "99"),
                                     ("--latents first.npz --count 4", 2, "has 3"), ("--latents first.npz --count 1 --interpolate 3", 2, "two"),
                                     ("--count 1 --truncation nan", 2, "truncation"), ("", 2, "--count is required")):
            self.assertIn(message, self.agon(f"sample run {words} --out y.png", code))

    @needs("webp")
    def test_an_animation_shows_the_columns_of_the_grid(self):
        self.train("strokes.safetensors", iterations=20)
        for suffix in ("png", "webp"):
            self.agon(f"sample run --count 1 --interpolate 4 --out path.{suffix}")
        frames = [np.asarray(frame.convert("L")) for frame in ImageSequence.Iterator(Image.open("path.webp"))]
        grid = np.asarray(Image.open("path.png"))
        np.testing.assert_array_equal(frames, [grid[:, 58 * column:][:, :60] for column in (0, 1, 2, 3, 2, 1)])

    def test_project_recovers_samples(self):
        self.train("strokes.safetensors", iterations=150)
        self.agon("sample run --count 10 --seed 5 --out wanted/")
        result = json.loads(self.agon("project run wanted --out z.npz --json").splitlines()[0])
        wanted = np.stack([Image.open(path) for path in sorted(pathlib.Path("wanted").glob("*.png"))]).astype(float)
        errors = ((self.sample("--latents z.npz")["arr_0"][..., 0] - wanted)**2).mean((1, 2))
        psnr = 10 * np.log10(255**2 / np.maximum(errors, 1e-3))
        self.assertGreaterEqual((psnr > 30).sum(), 9, psnr)
        np.testing.assert_allclose(np.minimum(result["psnr"], 40), np.minimum(psnr, 40), atol=1)
        self.assertEqual(result["images"][:2], ["wanted[0]", "wanted[1]"])
        Image.fromarray(noise(40, 50, 3)).save("photo.jpg")
        self.assertRegex(self.agon("project run photo.jpg --label 3 --steps 5 --out z.npz"), r"photo.jpg: PSNR \d\.\d dB, class 3")


class Sources(Case):
    def test_class_folders(self):
        np.savez("data.npz", images=noise(60, 8, 8), labels=np.array(["../up", "a/b", "a_b"])[np.arange(60) % 3])
        self.train("data.npz")
        self.assertIn("--seed", self.agon("sample run --count 6 --layout classes --out out/"))
        self.assertEqual(sorted(str(path) for path in pathlib.Path("out").rglob("*3.png")), ["out/_.._up/0000003.png"])
        self.assertEqual([len(os.listdir(path)) for path in pathlib.Path("out").iterdir() if path.is_dir()], [2, 2, 2])
        self.assertEqual(Image.open("out/a_b/0000001.png").mode, "L")
        self.assertIn("already contains images", self.agon("sample run --count 6 --layout classes --out out/", 2))

    @needs("tiff", "nifti")
    def test_units_of_the_source(self):
        for i in range(40):
            tifffile.imwrite(new(f"ct/{i}.tif"), noise(16, 12, high=1400, dtype=np.int16) - 1000)
        self.train("ct --window=-1000:400")
        values = self.sample("--count 20")["arr_0"][..., 0]
        self.agon("sample run --count 20 --out pixels.safetensors")
        pixels = self.read("pixels.safetensors")["images"][:, 0]
        np.testing.assert_allclose(values, pixels / 255 * 1400 - 1000, atol=1400 / 255 / 2 + 0.01)
        self.assertGreater(len(np.unique(values.round())), 256)
        for out in ("x.tif", "x.nii.gz", "out/"):
            self.agon(f"sample run --count 20 --out {out}")
        for found in (tifffile.imread("x.tif")[3], nibabel.load("x.nii.gz").dataobj[..., 3], tifffile.imread("out/0000003.tif")):
            self.assertEqual(found.dtype, np.int16)
            np.testing.assert_allclose(found, values[3], atol=0.501)
        for samples in ("out", "x.nii.gz"):  # The audit reads samples with the window of the real images.
            self.assertEqual(self.exact_copies(samples, "out --window=-1000:400 --hold-out no"), 20)

    def test_png_of_16_bits(self):
        for i in range(40):
            Image.fromarray(noise(8, 8, high=4096, dtype=np.uint16)).save(new(f"xray/{i}.png"))
        self.agon("train --data xray --window 0:4095 --iterations 2 --out run --quiet --set run.evaluate_every=0")
        self.agon("sample run --count 2 --out out/")
        image = Image.open("out/0000001.png")
        np.testing.assert_allclose(image, self.sample("--count 2")["arr_0"][1, ..., 0], atol=0.501)

    @needs("nifti")
    def test_volumes(self):
        volumes = noise(30, 10, 8, 12)
        for i, volume in enumerate(volumes):
            nibabel.Nifti1Image(volume, np.eye(4)).to_filename(new(f"scans/{i:02}.nii.gz"))
        np.testing.assert_array_equal(self.read("scans --depth 12")["images"], volumes.transpose(0, 3, 1, 2))
        np.testing.assert_array_equal(self.read("scans --depth 4")["images"], volumes[..., 1::3].transpose(0, 3, 1, 2))
        self.train("scans --depth 10 --slice-axis 0")
        samples = self.sample("--count 8")["arr_0"]
        self.agon("sample run --count 8 --out out/")
        self.agon("sample run --count 8 --out all.nii")
        np.testing.assert_array_equal(nibabel.load("out/0000002.nii.gz").dataobj, samples[2])
        np.testing.assert_array_equal(nibabel.load("all.nii").dataobj, samples.transpose(1, 2, 3, 0))
        self.assertTrue(os.listdir("run/samples"))
        self.assertEqual(self.exact_copies("scans", "scans --depth 10 --slice-axis 0 --hold-out no"), 30)

    @needs("tiff")
    def test_bands(self):
        bands = noise(30, 6, 8, 10)
        for i, one in enumerate(bands):
            tifffile.imwrite(new(f"rgbn/{i:02}.tif"), one[:4].transpose(1, 2, 0), photometric="rgb", extrasamples=["unspecified"])
            tifffile.imwrite(new(f"six/{i:02}.tif"), one, photometric="minisblack", planarconfig="separate")
            tifffile.imwrite(new(f"deep/{i:02}.tif"), 257 * one[:2].transpose(1, 2, 0).astype(np.uint16), photometric="minisblack", planarconfig="contig")
            tifffile.imwrite(new(f"stains/{i:02}.tif"), one.reshape(2, 3, 8, 10), imagej=True, metadata={"axes": "ZCYX"})
        for words, expected in (("rgbn", bands[:, :4]), ("rgbn --channels 3", bands[:, :3]), ("six", bands),
                                ("deep --window 0:65535", bands[:, :2]), ("stains", bands.reshape(60, 3, 8, 10))):
            np.testing.assert_array_equal(self.read(words)["images"], expected, words)
        self.assertEqual(self.read("six --size 4")["images"].shape, (30, 6, 4, 4))
        self.train("rgbn")
        self.agon("sample run --count 2 --out out/")
        np.testing.assert_array_equal(tifffile.imread("out/0000001.tif"), self.sample("--count 2")["arr_0"][1])
        os.rename("six/00.tif", "rgbn/other.tif")
        self.assertIn("expected 4 bands", self.agon("data info rgbn", 3))

    def test_flips_and_crops(self):
        y, x = np.mgrid[:20, :24]
        images = np.stack([np.stack([y, x, 0 * x + i], -1) for i in range(30)]).astype(np.uint8)  # Pixels tell their place.
        masks = (images[..., 0] + images[..., 1] // 3) % 2
        np.savez("arrays.npz", images=images, masks=masks)
        for i in range(30):
            Image.fromarray(images[i]).save(new(f"pairs/images/{i:02}.png"))
            Image.fromarray(masks[i]).save(new(f"pairs/masks/{i:02}.png"))
        for source in ("arrays.npz", "pairs"):
            data = self.read(f"{source} --size 8x6 --resize random-crop --crops 5 --flip")
            patches = data["images"].transpose(0, 2, 3, 1)
            for patch in patches[::2]:
                top, left, number = patch[0, 0]
                np.testing.assert_array_equal(patch, images[number, top:top + 8, left:left + 6])
            np.testing.assert_array_equal(patches[1::2], patches[::2, :, ::-1])
            np.testing.assert_array_equal(data["masks"], (patches[..., 0] + patches[..., 1] // 3) % 2)
            np.testing.assert_array_equal(data["groups"], np.arange(300) // 10)
            self.assertEqual([len(set(patches[::2, 0, 0, axis])) for axis in (0, 1)], [13, 19])
        self.train("pairs/images --size 8 --resize random-crop --flip")


class Releases(Case):
    def test_a_release(self):
        for i in range(80):
            Image.fromarray(noise(8, 8)).save(new(f"secret-place/{['cat', 'dog'][i % 2]}/{i}.png"))
        self.train("secret-place")
        self.agon(f"release run --out release --description Pets {AUDIT}")
        self.assertEqual(sorted(os.listdir()), sorted({"release", "run", "secret-place", *{"cache"} & set(os.listdir())}))
        self.assertEqual(sorted(os.listdir("release")), ["README.md", "SHA256SUMS", "audit.html", "config.json", "model.safetensors", "samples"])
        files = [path for path in pathlib.Path("release").rglob("*") if path.is_file()]
        checked = subprocess.run(["sha256sum", "--check", "SHA256SUMS"], cwd="release", capture_output=True, check=True, timeout=60)
        self.assertEqual(checked.stdout.count(b"OK"), len(files) - 1)
        self.assertFalse([path for path in files if b"secret-place" in path.read_bytes()])
        self.assertNotIn("data:image", pathlib.Path("release/audit.html").read_text())
        kept = len(list(pathlib.Path("release/samples").glob("*/*.png")))
        self.assertRegex(pathlib.Path("release/README.md").read_text(), rf"(?s)Pets.*cat and dog.*no formal guarantee.*verdict is.*holds {kept} of")
        self.agon("sample release --count 2 --out x.npy")
        np.testing.assert_array_equal(np.load("x.npy"), self.sample("--count 2")["arr_0"])
        self.assertIn("exists already", self.agon(f"release run --out release {AUDIT}", 2))

        self.agon("export run --out model/")
        self.assertIn("verdict is", pathlib.Path("model/README.md").read_text())
        self.agon("train --resume --out run --iterations 3 --quiet")
        self.assertIn("not been audited", self.agon("export run --out model/"))
        self.assertIn("holds a run", self.agon("export run --out run/", 2))

        # A generator whose samples are the real images.
        self.agon("sample run --count 60 --seed 1 --labels cat --out copies/cat/")
        self.agon("sample run --count 60 --seed 1 --labels dog --out copies/dog/")
        for path in pathlib.Path("copies").rglob("dataset.json"):
            path.unlink()
        self.assertIn("verdict is fail", self.agon(f"release run/generator.safetensors --data copies --images {{class}}/* --out refused {AUDIT}", 5))

        # A weaker audit does not undo that.
        self.assertIn("that verdict stands", self.agon(f"audit run {AUDIT}"))
        self.assertIn("that verdict stands", self.agon(f"release run --out refused {AUDIT}", 5))
        self.assertIn("verdict is fail", self.agon("export run --out model/", 5))
        os.remove("run/verdict.json")
        self.assertIn("Too few samples", self.agon(f"audit run {AUDIT}"))
        self.assertFalse([name for name in os.listdir() if "refused" in name])


class OutputsTest(Case):
    def check_refused(self, words, path):
        before = pathlib.Path(path).read_bytes()
        self.assertIn("--force", self.agon(words, 2))
        self.assertEqual(pathlib.Path(path).read_bytes(), before)

    @needs("tiff", "nifti", "webp")
    def test_commands_replace_only_their_own_files(self):
        np.savez("data.npz", images=noise(120, 16, 16), labels=np.arange(120) % 2)
        self.train("data.npz")
        rows = [(f"sample run --count 2 --out a.{suffix}", f"a.{suffix}") for suffix in "png npy npz safetensors tif nii nii.gz".split()]
        rows += [(words, words.split()[-1]) for words in (
            "sample run --count 1 --interpolate 3 --out a.webp", "sample run --count 1 --out b.png",
            "project run b.png --steps 1 --out c.npz", "eval run --data data.npz --extractor random --samples 20 --save-stats d.npz",
            "export run --out a.onnx", "report run --out a.html",
            f"audit run {AUDIT} --out b.html", "data preview data.npz c.png",
            "data convert data.npz b.safetensors", "extractor --data data.npz --epochs 1 --out c.safetensors")]
        rows += [("data synth ring d.safetensors --count 9", "d-test.safetensors"), ("compare run --out t", "t.csv"),
                 ("compare run --out t", "t.tex"), ("data split data.npz parts --workers 2", "parts/worker-1.safetensors"),
                 ("export run --out model/", "model/README.md"), ("reference pages", "pages/keys.md")]
        for words, path in rows:
            with self.subTest(words):
                pathlib.Path(new(path)).write_text("my thesis")
                self.check_refused(words, path)
                self.agon(f"{words} --force")
                self.assertNotEqual(pathlib.Path(path).read_bytes(), b"my thesis")
                self.agon(words)
        pathlib.Path(new("folder/dataset.json")).write_text("{}")
        self.check_refused("sample run --count 2 --out folder/", "folder/dataset.json")
        np.save("a.npy", np.load("a.npy"))
        Image.open("a.png").save("a.png")
        for path in "a.npy", "a.png", "b.safetensors", "b-test.safetensors", "c.safetensors":
            self.check_refused(f"sample run --count 2 --out {path}", path)
        self.check_refused("data convert b.safetensors b.safetensors --size 8", "b.safetensors")
        self.check_refused("data convert data.npz run/generator.safetensors", "run/generator.safetensors")

    def test_the_data_of_a_run_stay_even_if_agon_wrote_them(self):
        np.save("real.npy", noise(60, 16, 16))
        self.train("real.npy")
        self.check_refused("sample run --count 2 --out real.npy", "real.npy")
        self.agon("sample run --count 60 --out fake.npy")
        self.agon(f"train --data fake.npy --iterations 2 --out second {FAST}")
        os.symlink("fake.npy", "link.npy")
        for source, out in ("second", "fake.npy"), ("second/generator.safetensors", "link.npy"):
            self.check_refused(f"sample {source} --count 2 --out {out}", out)

    @needs("tiff", "nifti")
    def test_samples_are_data_only_if_they_are_named(self):
        for i in range(60):
            Image.fromarray(noise(16, 16)).save(new(f"data/train/c{i % 3}/{i}.png"))
        real = self.read("data")
        self.train("data")
        self.assertIn("already contains images", self.agon("sample run --count 9 --out data/", 2))
        for out in "generated/", "train/c3/", "train/c0/grid.png", "train/c1/stack.tif", "train/c2/stack.nii.gz", "images.npy":
            self.agon(f"sample run --count 9 --out data/{out}")
        shutil.copytree("run", "data/train/run")
        shutil.copytree("run/samples", "data/train/grids")
        self.agon("data preview data data/train/c0/preview.png")
        self.agon("sample run --count 9 --out data/train/c0/grid.png")
        for source in "data", shutil.make_archive("data", "zip", "data"):
            np.testing.assert_equal(self.read(source), real)
            self.assertIn("generated by agon", self.agon(f"data info {source}"))
        self.assertEqual(len(self.read("data/generated")["images"]), 9)
        shutil.copytree("data/train/c0", "data/train/c3", dirs_exist_ok=True)
        self.assertEqual(len(self.read("data --images {split}/{class}/*")["images"]), 80)

        self.agon("sample run --count 9 --out beside/fake/")
        shutil.move("data.zip", "beside")
        self.assertIn("only generated ones", self.agon("data info beside", 3))
        np.save("beside/x_train.npy", noise(30, 16, 16))
        self.assertEqual(len(self.read("beside")["images"]), 30)

        self.agon("data split data sites --workers 2 --images {split}/{class}/*")
        self.agon("sample run --count 30 --out sites/fake.safetensors")
        self.assertIn("fake.safetensors (generated by agon)", self.agon("plan --set data.sites=sites"))
        self.agon("sample run --count 30 --out sites/worker-0-test.safetensors")
        self.assertIn("found generated samples", self.agon("data info sites/worker-0.safetensors", 3))


if __name__ == "__main__":
    unittest.main()
