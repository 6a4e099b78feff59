#!/usr/bin/env python3
"""Applies translation models to new image files with `agon sample`, and exports them. Usage: translation_test.py BUILD"""
import json
import os
import shutil
import struct
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools/dev/lib"))
import interpreter  # noqa: E402

interpreter.require_or_skip("numpy", "PIL", "onnxruntime")
import numpy as np  # noqa: E402
import onnxruntime  # noqa: E402
from PIL import Image  # noqa: E402

BUILD = Path(sys.argv.pop(1)).resolve()
RANDOM = np.random.default_rng(0)
SHORT = "--iterations 2 --set run.threads=1 --quiet --out run"
NETWORKS = """
world.workers = 1
run.evaluate_every = 0
algorithm = {name = "md-gan", batch_size = 4}
gan = {latent_dim = 0, condition_channels = 3}
generator.layers = [{layer = "conv2d", out_channels = 3, kernel_size = 1}, "tanh"]
discriminator.layers = [{layer = "cat", inputs = ["condition", "input"]}, {layer = "conv2d", out_channels = 1, kernel_size = 4}]
"""


def photo(height=64, width=64):
    return np.array(Image.fromarray(RANDOM.integers(0, 256, (8, 8, 3), np.uint8)).resize((width, height), Image.BICUBIC))


def save(path, pixels):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(pixels).save(path)


def images(folder):
    """Returns the pixels of all files below `folder`, by their path in it."""
    return {str(path.relative_to(folder)): np.array(Image.open(path)) for path in Path(folder).rglob("*") if path.is_file()}


def write_model(path, layers, inputs, tensors):
    """Writes a model file as Model::save() does. `inputs` maps names to [C, H, W]."""
    header = {"__metadata__": {"kind": "agon model", "format_version": "1", "agon_version": "0.1.0", "layers": json.dumps(layers),
                               "inputs": json.dumps(list(inputs)), "input_shapes": json.dumps(list(inputs.values()))}}
    data = b""
    for name, tensor in tensors.items():
        begin, data = len(data), data + tensor.astype(np.float32).tobytes()
        header[name] = {"dtype": "F32", "shape": tensor.shape, "data_offsets": [begin, len(data)]}
    text = json.dumps(header).encode()
    Path(path).write_bytes(struct.pack("<Q", len(text)) + text + data)


class Case(unittest.TestCase):
    def setUp(self):
        os.chdir(self.enterContext(tempfile.TemporaryDirectory()))
        self.addCleanup(os.chdir, BUILD)

    def agon(self, command, code=0, program="agon"):
        done = subprocess.run([BUILD / "bin" / program, *command.split()], capture_output=True, text=True, timeout=300)
        self.assertEqual(done.returncode, code, done.stderr)
        return done.stderr

    def assert_computes(self, model, values, pixels):
        """Checks that the ONNX `model` maps `values` [H, W, C] in [-1, 1] to `pixels`."""
        session = onnxruntime.InferenceSession(model)
        output, = session.run(None, {session.get_inputs()[0].name: values.astype(np.float32).transpose(2, 0, 1)[None]})
        np.testing.assert_allclose(pixels, (output[0].transpose(1, 2, 0).clip(-1, 1) + 1) * 127.5, atol=0.51)
        self.assertGreater(np.ptp(pixels.astype(int), axis=(0, 1)).max(), 4, "too flat to tell inputs apart")


class BuiltIn(Case):
    """A translator is trained on pairs, shrunk to 16 pixels."""

    def setUp(self):
        super().setUp()
        for i in range(40):
            save(f"pairs/{i}.png", np.hstack([x := photo(), 255 - x]))
        for i in range(12):
            save(f"new/house{i}.png", photo())
        Path("net.toml").write_text(NETWORKS)
        self.agon(f"train net.toml --data pairs --paired right --size 16 {SHORT}")

    def test_reads_new_images_as_in_training_and_keeps_their_names(self):
        self.agon("sample run --count 12 --conditions new --out out/")
        found = images("out")
        self.assertEqual({name: x.shape for name, x in found.items()}, {f"house{i}.png": (16, 16, 3) for i in range(12)})
        self.agon("data convert new new.safetensors --size 16 --hold-out no")
        for conditions in "new.safetensors", "new":
            self.agon(f"sample run --count 12 --conditions {conditions} --out all.npy --force")
            self.assertEqual(sorted(x[..., :3].tobytes() for x in np.load("all.npy")), sorted(x.tobytes() for x in found.values()))
        self.agon("sample run --count 2 --conditions new.safetensors --out numbered/")
        self.assertEqual(np.array(Image.open("numbered/0000001.png")).shape, (16, 16, 3))

    def test_takes_the_condition_of_pairs(self):
        save("half/0.png", np.array(Image.open("pairs/0.png"))[:, 64:])
        shutil.copytree("pairs", "copy")
        self.agon("sample run --conditions half/0.png --out from-half/")
        self.assertIn("pass --paired right", self.agon("sample run --conditions copy --out from-copy/", 3))
        for folder, flags in ("pairs", ""), ("copy", "--paired right"):
            self.agon(f"sample run --count 12 --conditions {folder} {flags} --out from-{folder}/")
            self.assertEqual(len(found := images(f"from-{folder}")), 12)
            np.testing.assert_array_equal(found["0.png"], images("from-half")["0.png"])
        self.agon("sample run --count 1 --conditions copy --paired no --out whole/")
        self.assertFalse(np.array_equal(images("whole")["0.png"], found["0.png"]))

    def test_two_folders_and_a_packed_file_train_like_halves(self):
        for i in range(40):
            pair = np.array(Image.open(f"pairs/{i}.png"))
            save(f"two/out/{i}.png", pair[:, :64]), save(f"two/in/{i}.png", pair[:, 64:])
        patterns, whole = "--images out/{id} --conditions in/{id}", "--hold-out no --set run.threads=1 --iterations 2 --quiet"
        self.agon(f"data convert two two.safetensors {patterns} --hold-out no")
        for name, data in ("a", "pairs --paired right"), ("b", f"two {patterns}"), ("c", "two.safetensors"):
            self.agon(f"train net.toml --data {data} {whole} --out {name}")
            self.agon(f"eval {name} --data {data.split()[0]} --extractor random --samples 4")
        self.assertEqual(len({json.loads(Path(name, "summary.json").read_text())["weights_hash"] for name in "abc"}), 1)
        self.agon("sample b --conditions two --out translated/")
        self.assertEqual(sorted(images("translated")), sorted(f"in/{i}.png" for i in range(40)))
        self.agon("sample c --conditions two --images in/1* --out some/")
        self.assertEqual(len(images("some")), 11)
        self.agon("sample c --conditions two.safetensors --count 2 --out grid.png")
        self.assertIn("gan.condition_channels=3", self.agon(f"train net.toml --data two.safetensors {SHORT}2 --set gan.condition_channels=1", 2))

    def test_conditions_get_the_window_of_training(self):
        for i in range(12):
            save(f"dim/in/{i}.png", photo() // 4), save(f"dim/out/{i}.png", photo())
        reading = "--images out/{id} --conditions in/{id} --window each --size 16 --hold-out no"
        self.agon(f"data convert dim dim.safetensors {reading}")
        self.agon(f"train net.toml --data dim {reading} {SHORT}2")
        for conditions, out in ("dim/in", "files.npy"), ("dim.safetensors", "packed.npy"):
            self.agon(f"sample run2 --count 12 --conditions {conditions} --out {out}")
        self.assertEqual(*(sorted(x.tobytes() for x in np.load(out)) for out in ("files.npy", "packed.npy")))

    def test_other_sizes_and_other_files(self):
        save("mixed/a.png", wide := photo(20, 36))
        save("mixed/a.tif", photo(9, 7))
        save("mixed/sub/gray.png", photo()[..., 0])
        Path("mixed/notes.txt").write_text("no image")
        self.assertIn("notes.txt", self.agon("sample run --conditions mixed --size original --out out/"))
        found = images("out")
        self.assertEqual({name: x.shape[:2] for name, x in found.items()}, {"a.png.png": (20, 36), "a.tif.png": (9, 7), "sub/gray.png": (64, 64)})
        self.agon("export run --out g.onnx")
        self.assert_computes("g.onnx", wide / 127.5 - 1, found["a.png.png"])
        self.agon("sample run --conditions mixed --size 10x12 --out small/")
        self.assertEqual({x.shape for x in images("small").values()}, {(10, 12, 3)})

    def test_refusals(self):
        self.assertIn("already contains images", self.agon("sample run --conditions new --out new/", 2))
        self.assertIn("end --out in /", self.agon("sample run --count 2 --conditions new --size 8 --out grid.png", 2))
        self.assertIn("only to --conditions", self.agon("sample run --count 2 --paired left --out grid.png", 2))
        Path("new/house5.png").write_bytes(Path("new/house5.png").read_bytes()[:200])
        self.assertIn("house5.png", self.agon("sample run --conditions new --out out/", 3))
        self.assertEqual(images("out"), {})
        self.assertIn("house5.png", self.agon("sample run --conditions new --skip-bad --out out/"))
        self.assertEqual(len(images("out")), 11)
        os.symlink(Path("pairs/0.png").resolve(), "new/link.png")
        self.assertIn("--follow-links", self.agon("sample run --conditions new --out linked/", 3))


class Programs(Case):
    def test_pix2pix_reads_masks_with_its_classes(self):
        def mask(*classes):
            return RANDOM.choice(np.array(classes, np.uint8), (4, 4)).repeat(4, 0).repeat(4, 1)

        for values, new in ((0, 255), (0, 1)), ((0, 1, 2, 5), (0, 5)):
            with self.subTest(values):
                os.chdir(tempfile.mkdtemp(dir="."))
                for i in range(24):
                    save(f"data/images/{i}.png", photo(16, 16))
                    save(f"data/masks/{i}.png", mask(0, *values))
                self.agon(f"train --data data --workers 1 --set algorithm.width=8 {SHORT} --iterations 100", program="pix2pix")
                save("new/cells.png", drawn := mask(*new))
                self.assertIn("as masks", self.agon("sample run --conditions new --out out/"))
                self.assertIn("input input [n, ", self.agon("export run --out g.onnx"))
                channels = [drawn > 0] if len(values) == 2 else [drawn == value for value in values[1:]]
                self.assert_computes("g.onnx", 2. * np.stack(channels, -1) - 1, images("out")["cells.png"])

    def test_pix2pix_learns_from_pairs_at_sites(self):
        for i in range(32):
            save(f"sites/{i % 2}/in/{i}.png", x := photo(16, 16)), save(f"sites/{i % 2}/out/{i}.png", 255 - x)
        self.agon(f"train --set data.sites=sites algorithm.width=8 --images out --conditions in {SHORT} --iterations 300", program="pix2pix")
        save("new/a.png", x := photo(16, 16))
        self.agon("sample run --conditions new --out out/")
        self.assertLess(np.corrcoef(x.ravel(), images("out")["a.png"].ravel())[0, 1], -0.5)

    def test_cyclegan_has_a_model_for_each_direction(self):
        for i in range(24):
            save(f"data/{'apples' if i % 2 else 'oranges'}/{i}.png", photo())
        self.agon(f"train --data data --size 16 --set algorithm.width=4 {SHORT}", program="cyclegan")
        save("new/apple.png", apple := photo(24, 40))
        for command in "sample run --conditions new --out out/", "export run --out g.onnx":
            self.assertIn("run/F.safetensors or run/G.safetensors", self.agon(command, 2))
        self.agon("sample run/G.safetensors --conditions new --out out/")
        self.assertEqual(images("out")["apple.png"].shape, (16, 16, 3))
        self.agon("sample run/G.safetensors --conditions new --size original --out large/")
        self.agon("export run/G.safetensors --out g.onnx")
        self.assert_computes("g.onnx", apple / 127.5 - 1, images("large")["apple.png"])
        self.assertIn("choose another --size", self.agon("sample run/G.safetensors --conditions new --size 2 --out tiny/", 3))

    def test_super_resolution_keeps_the_size_of_its_inputs(self):
        write_model("enlarge.safetensors", ["upsample 3"], {"input": [3, 8, 8]}, {})
        save("new/a.png", small := photo(5, 11))
        self.agon("sample enlarge.safetensors --conditions new --out out/")
        np.testing.assert_array_equal(images("out")["a.png"], small.repeat(3, 0).repeat(3, 1))
        write_model("critic.safetensors", ["flatten"], {"input": [3, 8, 8]}, {})
        self.assertIn("from an image to an image", self.agon("sample critic.safetensors --conditions new --out none/", 2))

    def test_no_result_gets_the_name_of_another_input(self):
        write_model("same.safetensors", ["scale 1"], {"input": [1, 4, 4]}, {})
        names = {"a.bmp": "a.bmp.png", "a.png": "a.png.png", "a_2.png": "a_2.png", "q.bmp": "q.bmp.png", "q.png/r.png": "q.png/r.png",
                 "B.png": "B.png.png", "b.png": "b.png_2.png"}
        for value, name in enumerate(names):
            save(f"new/{name}", np.full((4, 4), value, np.uint8))
        self.assertIn("becomes b.png_2", self.agon("sample same.safetensors --conditions new --out out/"))
        self.assertEqual({name: x.max() for name, x in images("out").items()}, {name: value for value, name in enumerate(names.values())})

    def test_a_small_file_cannot_take_much_memory_at_another_size(self):
        write_model("huge.safetensors", ["blur up=2"] * 9, {"input": [3, 2, 2]}, {})
        save("new/a.png", photo(16, 16))
        self.assertRegex(self.agon("sample huge.safetensors --conditions new --out out/", 3), "image a at 16x16x3.*at most 256 MiB")
        save("dot/a.png", photo(1, 1))
        self.assertRegex(self.agon("sample huge.safetensors --conditions dot --out out/", 3), "image a .*single pixel")

    def test_noise_and_classes(self):
        layers = ["class_embedding 2 name=table", "add inputs=table,image"]
        write_model("noisy.safetensors", layers, {"z": [1, 1, 1], "image": [1, 4, 4]}, {"table.weight": np.array([[0], [0.2]])})
        save("new/a.png", np.full((4, 4), 100, np.uint8))
        for label in 0, 1:
            self.agon(f"sample noisy.safetensors --conditions new --count 3 --labels {label} --out out{label}/")
            found = images(f"out{label}")
            self.assertEqual(sorted(found), ["a.png", "a_2.png", "a_3.png"])
            self.assertEqual(len({x.tobytes() for x in found.values()}) > 1, label == 1, "only class 1 gets noise")


if __name__ == "__main__":
    unittest.main()
