#!/usr/bin/env python3
"""Samples that span many blocks, in every format: their values, their memory, and what a failure leaves behind.

    sampling_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: this Python lacks the references
"""
import csv
import json
import os
import re
import resource
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

sys.dont_write_bytecode = True
sys.path[:0] = [str(Path(__file__).resolve().parents[2] / folder) for folder in ("tools/dev/lib", "tests/support")]
import interpreter  # noqa: E402

interpreter.require_or_skip("nibabel", "numpy", "tifffile", "PIL")
import nibabel  # noqa: E402
import numpy as np  # noqa: E402
import tifffile  # noqa: E402
from packed_file import packed, read_packed  # noqa: E402
from PIL import Image  # noqa: E402

BUILD = Path(sys.argv.pop(1)).absolute()
RANDOM = np.random.default_rng(0)
COUNT = 300  # three blocks, of which the last is shorter
TRAIN = "train --iterations 1 --workers 1 --hold-out no --device cpu --quiet --out run --set run.threads=1 run.evaluate_every=0"
# A child inherits the peak memory of its parent, so a small process starts agon.
PRINT_PEAK = (sys.executable, "-S", "-c", "import os, sys; print(os.wait4(os.posix_spawn(sys.argv[1], sys.argv[1:], os.environ), 0)[2].ru_maxrss)")


def plugin_files(*names: str) -> list[str]:
    """Returns those of the TIFF and NIfTI `names` that this build can write."""
    return [name for name in names if (BUILD / f"lib/libagon_{'tiff' if name.endswith('.tif') else 'nifti'}.so").exists()]


def write_generator(weight: np.ndarray, shape: tuple[int, int, int], *more_layers: dict[str, object]) -> None:
    """Writes the model folder `run`, whose generator multiplies with `weight` [C * H * W, latent]."""
    layers = [{"layer": "linear", "out_features": len(weight), "bias": False},
              {"layer": "reshape", **dict(zip(("channels", "height", "width"), shape))}, *more_layers]
    os.makedirs("run", exist_ok=True)
    Path("run/model.safetensors").write_bytes(packed({"kind": "agon generator", "latent": str(weight.shape[1]), "classes": "0",
                                                      "layers": json.dumps(layers), "0.weight": weight.astype("<f4")}))


def read_images(folder: str) -> np.ndarray:
    """Returns the PNG files below `folder` in the order of their names."""
    return np.stack([np.asarray(Image.open(path)) for path in sorted(Path(folder).rglob("*.png"), key=lambda path: path.name)])


def files_of(folder: str) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


class Case(unittest.TestCase):
    def setUp(self) -> None:
        os.chdir(self.enterContext(tempfile.TemporaryDirectory()))
        self.addCleanup(os.chdir, BUILD)

    def agon(self, words: str, code: int = 0, *, cores: int = 2, limits: dict[int, int] | None = None,
             faults: dict[str, str] | None = None, wrapper: tuple[str, ...] = ()) -> str:
        """Runs agon under the `limits` of setrlimit(), and with the variables `faults` of tests/tools/file_faults.cpp."""
        def limit() -> None:
            os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:cores])
            for kind, value in (limits or {}).items():
                resource.setrlimit(kind, (value, value))
        env = dict(os.environ, AGON_CACHE="cache", XDG_STATE_HOME=os.path.abspath("state"), HF_HUB_OFFLINE="1", CUDA_VISIBLE_DEVICES="")
        if faults:
            shutil.copy(BUILD / "lib/libfile_faults.so", "faults.so")  # LD_PRELOAD does not allow spaces.
            env.update({f"FILE_FAULTS_{key}": value for key, value in faults.items()}, LD_PRELOAD="./faults.so", FILE_FAULTS_IN=os.path.realpath("out"))
        result = subprocess.run([*wrapper, BUILD / "bin/agon", *words.split()], capture_output=True, text=True, timeout=300, env=env, preexec_fn=limit)
        self.assertEqual(result.returncode, code, result.stderr)
        return result.stdout + result.stderr

    def sample(self, *outputs: str, count: int = COUNT) -> dict[str, np.ndarray]:
        """Writes the same samples into each of `outputs`, and returns their arrays."""
        for out in "x.npz", *outputs:
            self.agon(f"sample run --count {count} --out {out}")
        return dict(np.load("x.npz"))


class Values(Case):
    def test_every_format_holds_the_product_that_numpy_computes(self) -> None:
        for channels in 1, 3, 4:
            with self.subTest(channels=channels):
                weight = RANDOM.normal(0, 0.1, (channels * 9 * 11, 100))
                write_generator(weight, (channels, 9, 11))
                stacks = plugin_files("x.tif", "x.nii", "x.nii.gz")
                arrays = self.sample("x.npy", "x.safetensors", f"{channels}/", *stacks, count=900)  # The latents need a temporary file.
                images = arrays["arr_0"]
                self.assertEqual(len(np.unique(arrays["latents"], axis=0)), 900)
                exact = ((arrays["latents"] @ weight.T).clip(-1, 1) + 1) * 127.5
                self.assertLess(np.abs(images - exact.reshape(-1, channels, 9, 11).transpose(0, 2, 3, 1)).max(), 0.501)
                np.testing.assert_array_equal(np.load("x.npy"), images)
                np.testing.assert_array_equal(read_packed("x.safetensors")["images"], images.transpose(0, 3, 1, 2))
                files = sorted(Path(str(channels)).glob("0*"))
                stored = [tifffile.imread(path) if path.suffix == ".tif" else np.asarray(Image.open(path)) for path in files]
                np.testing.assert_array_equal(stored, images.squeeze())
                for path in stacks:
                    if path.endswith(".tif"):
                        np.testing.assert_array_equal(tifffile.imread(path), images.squeeze())
                    else:  # [H, W, N], with the channels as a record or as the fourth axis
                        voxels = np.ascontiguousarray(nibabel.load(path).dataobj).view(np.uint8).reshape(9, 11, 900, channels)
                        np.testing.assert_array_equal(voxels.transpose(2, 0, 1, 3), images)

    def test_pixels_are_rounded_and_clipped(self) -> None:
        halves = np.float32((np.arange(255) + 0.5) / 127.5 - 1)
        values = np.float32([*halves, *np.nextafter(halves, -2), *np.nextafter(halves, 2), -1, 1, -1.5, 1.5, -1e29, 1e29, 0, -0.0, 1e-40])
        write_generator(values[:, None], (1, 18, 43))
        np.save("one.npy", np.ones((1, 1), np.float32))
        self.agon("sample run --latents one.npy --out x.npy")
        scaled = (values.clip(-1, 1) + np.float32(1)) * np.float32(127.5)
        np.testing.assert_array_equal(np.load("x.npy").ravel(), np.floor(scaled.astype(float) + 0.5))

    def test_files_do_not_depend_on_the_threads(self) -> None:
        write_generator(RANDOM.normal(0, 0.1, (3 * 9 * 11, 100)), (3, 9, 11))
        for cores in 1, 2:
            self.agon(f"sample run --count {COUNT} --out {cores}/", cores=cores)
        self.assertEqual(files_of("1"), files_of("2"))

    def test_masks_and_attributes_stay_with_their_images(self) -> None:
        np.savez("data.npz", images=RANDOM.integers(0, 256, (40, 32, 32), np.uint8), labels=np.arange(40) % 2,
                 masks=RANDOM.integers(0, 2, (40, 32, 32), np.uint8), attributes=RANDOM.normal(size=(40, 2)).astype(np.float32))
        self.agon(f"{TRAIN} teacher.steps=2 --data data.npz")
        arrays = self.sample("x.safetensors", "x/")
        for name, values in read_packed("x.safetensors").items():
            if isinstance(values, np.ndarray):  # not metadata
                np.testing.assert_array_equal(values, arrays[name], name)
        np.testing.assert_array_equal(read_images("x/images"), arrays["images"][:, 0])
        np.testing.assert_array_equal(read_images("x/masks"), arrays["masks"])
        rows = list(csv.reader(Path("x/attributes.csv").read_text().splitlines()))[1:]
        self.assertEqual([row[0] for row in rows], [f"images/{i:07}.png" for i in range(COUNT)])
        np.testing.assert_array_equal(np.float32([row[1:] for row in rows]), arrays["attributes"])
        self.agon("data info x.safetensors")  # verifies the checksum
        self.agon("sample run --latents x.npz --out again.npz")
        for name, values in np.load("again.npz").items():
            np.testing.assert_array_equal(values, arrays[name], name)

    def test_soft_labels_of_many_classes_are_an_array(self) -> None:
        for classes in 32, 33:
            with self.subTest(classes=classes):
                np.savez("data.npz", images=RANDOM.integers(0, 256, (5 * classes, 16, 16), np.uint8), labels=np.arange(5 * classes) % classes)
                for folder in "run", "x":
                    shutil.rmtree(folder, ignore_errors=True)
                self.agon(f"{TRAIN} teacher.steps=2 --data data.npz")
                arrays = self.sample("x/", count=1200)  # The soft labels need a temporary file.
                table = json.loads(Path("x/dataset.json").read_text())
                self.assertEqual(table["labels"], [[f"{i:07}.png", label] for i, label in enumerate(arrays["labels"])])
                self.assertEqual(("soft_labels" in table, os.path.exists("x/soft_labels.npy")), (classes == 32, classes == 33))
                soft_labels = np.float32(table["soft_labels"]) if classes == 32 else np.load("x/soft_labels.npy")
                np.testing.assert_array_equal(soft_labels, arrays["soft_labels"])
        self.assertIn("1200 images", self.agon("data info x --hold-out no"))

        shutil.rmtree("x")
        self.sample("x/", count=60)
        np.savez("unseen.npz", images=RANDOM.integers(0, 256, (66, 16, 16), np.uint8), labels=np.arange(66) % 33)
        audit = "--data data.npz --unseen unseen.npz --steps 10 --max-workers 0 --extractor none --threads 1 --json"
        from_folder, from_archive = (json.loads(self.agon(f"audit {source} {audit}").splitlines()[0]) for source in ("x", "x.npz"))
        self.assertEqual(from_folder["membership"]["soft_labels"], from_archive["membership"]["soft_labels"])
        self.assertNotIn("not audited", str(from_folder["reasons"]))
        np.save("x/soft_labels.npy", np.load("x/soft_labels.npy")[1:])
        self.assertIn("soft_labels.npy do not match the samples", self.agon(f"audit x {audit}"))


class Resources(Case):
    def setUp(self) -> None:
        super().setUp()
        write_generator(RANDOM.normal(0, 0.1, (3 * 4 * 4, 100)), (3, 4, 4), {"layer": "interpolate", "size": 32})
        os.mkdir("out")

    def test_memory_does_not_grow_with_the_count(self) -> None:
        for out in "x.npy", "x.npz", "x.safetensors", "/", *plugin_files("x.tif", "x.nii.gz"):
            with self.subTest(out=out):
                small, large = (int(self.agon(f"sample run --count {count} --out out/{count}{out}", wrapper=PRINT_PEAK).split()[0])
                                for count in (2000, 20000))
                self.assertTrue(os.path.exists(f"out/20000{out}"))
                self.assertLess(large, 1.1 * small)

    def test_what_cannot_fit_is_refused_before_it_is_written(self) -> None:
        small_disk = {"KIND": "small", "AT": "900000", "LOG": "calls"}
        for out in "x.npy", "x.npz", "x.safetensors", "x/", *plugin_files("x.tif", "x.nii"):
            with self.subTest(out=out):
                self.assertRegex(self.agon(f"sample run --count 10000 --out out/{out}", 4, faults=small_disk), r"10,000 samples .* only 0.9 MB free")
                self.assertLess(Path("calls").read_text().count("write") if os.path.exists("calls") else 0, 20)  # only headers
                self.assertEqual(os.listdir("out"), [])
        self.assertIn("`ulimit -f` allows only 1.0 MB", self.agon("sample run --count 1000 --out out/x.npy", 4, limits={resource.RLIMIT_FSIZE: 10**6}))
        self.assertIn("may use only 0.2 GB", self.agon("sample run --count 10000 --out out/x.png", 2, limits={resource.RLIMIT_DATA: 2 * 10**8}))
        for out in plugin_files("x.nii.gz"):
            self.assertIn("at most 32767 slices", self.agon(f"sample run --count 10000000 --out out/{out}", 2))
        self.assertEqual(os.listdir("out"), [])

    def test_too_long_interpolations_are_refused_before_their_latent_vectors_are_drawn(self) -> None:
        for flags, message in (("--count 10000000 --interpolate 100 --out out/x.npy", "--interpolate 100 makes 1,000,000,000 samples"),
                               ("--count 100000 --interpolate 100 --out out/x.npy", "latent vectors of 10,000,000 samples need 4.1 GB"),
                               ("--count 2000 --interpolate 10 --out out/x.png", "would hold 20,000 images")):
            self.assertIn(message, self.agon(f"sample run {flags}", 2, limits={resource.RLIMIT_DATA: 2 * 10**8}))
        self.agon("sample run --count 3 --out three.npz")
        self.agon("sample run --latents three.npz --interpolate 5 --out out/x.npy")
        self.assertEqual(len(np.load("out/x.npy")), 10)

    def test_a_limit_on_the_size_of_files_covers_tables_and_headers(self) -> None:
        np.savez("data.npz", images=RANDOM.integers(0, 256, (66, 16, 16), np.uint8), labels=np.arange(66) % 33)
        shutil.rmtree("run")
        self.agon(f"{TRAIN} teacher.steps=2 --data data.npz")
        for out, flags in ("x/", "--count 300"), ("y/", "--count 1500 --no-teacher"), *((name, "--count 300 --no-teacher") for name in plugin_files("x.tif")):
            with self.subTest(out=out):
                self.agon(f"sample run {flags} --out {out}")
                largest = max(path.stat().st_size for path in (Path(out), *Path(out).glob("*")) if path.is_file())
                refusal = self.agon(f"sample run {flags} --out out/{out}", 4, limits={resource.RLIMIT_FSIZE: int(0.9 * largest)})
                needed, allowed = map(float, re.search(r"need a file of ([\d.]+) MB, but `ulimit -f` allows only ([\d.]+) MB", refusal).groups())
                self.assertGreater(needed, allowed)
                self.assertFalse(os.path.exists(f"out/{out}"))
                self.agon(f"sample run {flags} --out out/{out}", limits={resource.RLIMIT_FSIZE: int(1.01 * largest)})

    def test_a_late_failure_keeps_the_earlier_output(self) -> None:
        write_generator(np.full((3 * 4 * 4, 1), 1e20), (3, 4, 4))
        np.save("z.npy", np.float32([[0]] * (COUNT - 1) + [[1e20]]))  # Only the last sample is infinite.
        outputs = ["x.npy", "x.npz", "x.safetensors", *plugin_files("x.tif", "x.nii.gz")]
        for out in outputs:
            self.agon(f"sample run --count 2 --out out/{out}")
        before = files_of("out")
        for out in *outputs, "x/":
            self.assertIn("NaN or infinite", self.agon(f"sample run --latents z.npy --out out/{out}", 4))
            self.assertEqual(files_of("out"), before)

    def test_a_power_cut_leaves_all_files_of_a_folder_or_none(self) -> None:
        command = f"sample run --count {COUNT} --out out/x/"
        for exists, commit_target in (False, "/out/x"), (True, "/.agon-replacing"):  # A new folder is replaced as a whole.
            def run(code: int, **faults: str) -> None:
                shutil.rmtree("out")
                os.makedirs("out/x" if exists else "out")
                self.agon(command, code, faults=faults)
            run(0, LOG=f"calls-{exists}")
            whole, calls = files_of("out/x"), Path(f"calls-{exists}").read_text().splitlines()
            commit = next(i for i, call in enumerate(calls, 1) if call.startswith("rename") and call.endswith(commit_target))
            for at in len(calls) // 4, commit, commit + 1, min(commit + 50, len(calls)):
                with self.subTest(exists=exists, at=at):
                    run(-9, KIND="cut", AT=str(at))
                    if at <= commit:
                        self.assertEqual(list(Path("out/x").glob("[!.]*")), [])
                    self.agon(command, 0 if at <= commit else 2)  # It starts again, or it finishes the move and then refuses.
                    self.assertEqual((os.listdir("out"), files_of("out/x")), (["x"], whole))

    def test_only_one_of_several_commands_fills_a_folder(self) -> None:
        commands = [[BUILD / "bin/agon", *f"sample run --count 2000 --device cpu --seed {seed} --out out/x/".split()] for seed in range(3)]
        codes = [process.wait(300) for process in [subprocess.Popen(command, stderr=subprocess.DEVNULL) for command in commands]]
        self.assertEqual(sorted(codes), [0, 2, 2])
        self.agon(f"sample run --count 2000 --seed {codes.index(0)} --out alone/")
        self.assertEqual(files_of("out"), {f"x/{name}": contents for name, contents in files_of("alone").items()})


if __name__ == "__main__":
    unittest.main()
