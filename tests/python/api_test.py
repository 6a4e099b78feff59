#!/usr/bin/env python3
"""Tests the Python package, from the build tree or installed, against the command line. Needs only NumPy."""
import concurrent.futures
import contextlib
import faulthandler
import gc
import http.server
import io
import json
import locale
import os
import pathlib
import pty
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import unittest
import unittest.mock
import weakref

import numpy as np

import agon
from agon._engine import PROGRAM

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "../support"))
from ports import reserve_port

with contextlib.suppress(locale.Error):
    locale.setlocale(locale.LC_ALL, "")  # as many applications do; tools/release-check has a locale with a decimal comma

LIMIT = 300  # seconds
ENDLESS = 10**8  # iterations
# Small networks and no feature extractor keep a run short.
QUICK = {"quiet": True, "device": "cpu", "threads": 1, "batch_size": 8, "evaluate_every": 0, "sample_every": 0, "log_every": 2}
QUICK_FLAGS = ["--quiet", "--device", "cpu", "--set", "run.threads=1", "algorithm.batch_size=8", "run.evaluate_every=0",
               "run.sample_every=0", "run.log_every=2"]


def make_data(count=120, channels=3, seed=0):
    return np.random.default_rng(seed).integers(256, size=(count, channels, 8, 8), dtype=np.uint8), np.arange(count) % 3


IMAGES, LABELS = make_data()


def train(*data, **settings):
    return agon.train(*data, **{**QUICK, "iterations": 4, **settings})


def weights(*data, **settings):
    return train(*data, **settings).summary["weights_hash"]


def command(*words, check=True):
    result = subprocess.run([PROGRAM, *map(str, words)], capture_output=True, text=True, timeout=LIMIT)
    assert result.returncode == 0 or not check, result.stderr
    return result


def command_json(*words):
    return json.loads(command(*words, "--json").stdout)


def reserve_address():
    return f"127.0.0.1:{reserve_port()}"


class Case(unittest.TestCase):
    """Runs each test in an empty folder, with its own cache, and collects what it prints in self.stderr."""

    def setUp(self):
        faulthandler.dump_traceback_later(2 * LIMIT, exit=True, file=sys.__stderr__)
        self.addCleanup(faulthandler.cancel_dump_traceback_later)
        stack = contextlib.ExitStack()
        self.addCleanup(stack.close)
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        stack.callback(os.chdir, os.getcwd())
        os.chdir(folder)
        os.environ.update(AGON_CACHE=folder + "/cache", XDG_STATE_HOME=folder + "/state")
        self.stderr = stack.enter_context(contextlib.redirect_stderr(io.StringIO()))
        signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job starts with SIGINT ignored.


class SameAsTheCommandLine(Case):
    def test_train_sample_evaluate_audit_and_plan(self):
        images, labels = make_data(600, channels=1)
        np.savez("data.npz", images=images, labels=labels)
        flags = ["--data", "data.npz", "--workers", 3, "--seed", 5, "--iterations", 4, "--set", "eval.extractor=random"]
        expected = command_json("train", *flags, *QUICK_FLAGS, "--out", "cli")
        settings = {"workers": 3, "seed": 5, "iterations": 4, "extractor": "random"}
        run = train(images, labels, **settings)
        self.assertEqual(run.summary["weights_hash"], expected["weights_hash"])
        self.assertEqual(weights("data.npz", **settings), expected["weights_hash"])
        self.assertEqual(agon.plan(images, labels, **settings), command_json("plan", *flags))

        command("sample", "cli", "--count", 7, "--seed", 2, "--labels", 1, "--out", "fake.npy")
        for source in (run, run.generator, agon.load("cli"), agon.load(run.path / "generator.safetensors")):
            fake, fake_labels = source.sample(7, labels=1, seed=2)
            np.testing.assert_array_equal(fake, np.load("fake.npy").transpose(0, 3, 1, 2))
            self.assertEqual((fake.dtype, fake_labels.tolist()), (np.uint8, [1] * 7))

        self.assertEqual(run.evaluate(extractor="random", samples=50)["fd"],
                         command_json("eval", "cli", "--data", "data.npz", "--extractor", "random", "--samples", 50)["fd"])
        self.assertEqual(run.evaluate(extractor="random", samples=50).features, "untrained CNN")
        options = {"steps": 10, "samples": 100, "max_workers": 1, "threads": 1}
        expected = command_json("audit", "cli", "--steps", 10, "--samples", 100, "--max-workers", 1, "--threads", 1)
        audit = run.audit(**options)
        self.assertNotIn("not exactly those", str(audit["reasons"]))
        for part in ("utility", "memorization", "membership"):
            self.assertEqual(audit[part], expected[part])
        with self.assertRaisesRegex(agon.DataError, "trained on arrays in Python"):
            agon.load(run.path).audit(**options)

    def test_an_audit_after_load_notices_another_split(self):
        test = make_data(30, seed=1)
        run = agon.load(train(IMAGES, LABELS, eval_data=test).path)
        options = {"steps": 10, "samples": 20, "max_workers": 0, "threads": 1}
        same, other = run.audit(IMAGES, LABELS, eval_data=test, **options), run.audit(IMAGES, LABELS, **options)
        self.assertEqual(same["membership"]["nearest_neighbor"]["non_members"], 30)
        self.assertNotIn("not exactly those", str(same["reasons"]))
        self.assertIn("not exactly those", str(other["reasons"]))

    def test_a_request_for_privacy_is_refused(self):
        for request in {"privacy_epsilon": 3}, {"target_epsilon": 3}, {"epsilon": 3}, {"config": {"privacy": {"epsilon": 3}}}:
            with self.assertRaisesRegex(agon.UsageError, "privacy"):
                train(IMAGES, LABELS, **request)

    def test_arrays_that_are_used_in_place(self):
        test = make_data(30, seed=1)
        np.savez("data.npz", images=IMAGES, labels=LABELS, test_images=test[0], test_labels=test[1])
        expected = weights("data.npz")
        self.assertEqual(weights(IMAGES, LABELS, eval_data=test), expected)
        self.assertEqual(weights(IMAGES.transpose(0, 2, 3, 1), LABELS, eval_data=(test[0].transpose(0, 2, 3, 1), test[1])), expected)
        self.assertNotEqual(weights(IMAGES, LABELS), expected)

    def test_sites(self):
        sites = [make_data(40 + 10 * seed, seed=seed) for seed in range(2)]
        os.mkdir("sites")
        for number, (images, labels) in enumerate(sites):
            np.savez(f"sites/{number}.npz", images=images, labels=labels)
        expected = command_json("train", "--set", "data.sites=sites", "--iterations", 4, *QUICK_FLAGS, "--out", "cli")["weights_hash"]
        self.assertEqual(weights(sites), expected)
        self.assertEqual(weights({"b": sites[1], "a": sites[0]}), expected)
        with self.assertRaisesRegex(agon.DataError, "sites without labels"):
            train([images[:40, 0] for images, _ in sites])
        run = train(sites, eval_data=(IMAGES, LABELS), evaluate_every=4, extractor="random", samples=20)
        self.assertEqual((run.summary["workers"], run.metrics[-1]["kind"]), (2, "evaluation"))

    def test_settings(self):
        layers = agon.train(IMAGES, LABELS, **QUICK, iterations=1).config["generator"]["layers"]
        expected = weights(IMAGES, LABELS, algorithm="all-reduce", generator_learning_rate=np.float64(0.01), alpha=2)
        for config in ({"algorithm.name": "all-reduce", "generator.learning_rate": 0.01},
                       {"algorithm": {"name": "all-reduce"}, "generator": {"learning_rate": 0.01, "layers": layers}}):
            self.assertEqual(weights(IMAGES, LABELS, config=config), expected)
        self.assertNotEqual(weights(IMAGES, LABELS, algorithm="all-reduce"), expected)
        self.assertEqual(agon.plan("md-gan-mnist-mlp")["parameters"]["discriminator"], 670_219)
        self.assertEqual(train(config="md-gan-ring-mlp").sample(5)[0].shape, (5, 2))
        self.assertEqual(train(IMAGES, size=(4, 6)).sample(1)[0].shape, (1, 3, 4, 6))

    def test_error_messages(self):
        for error, settings, flags in ((agon.UsageError, {"config": {"run.sed": 1}}, ["--set", "run.sed=1"]),
                                       (agon.UsageError, {"workers": 0}, ["--workers", 0]),
                                       (agon.DataError, {"data": "./nowhere"}, ["--data", "./nowhere"])):
            with self.assertRaises(error) as raised:
                agon.train(preset="md-gan-ring-mlp", **settings)
            self.assertEqual(f"agon: {raised.exception}\n", command("train", "md-gan-ring-mlp", *flags, check=False).stderr)
        self.assertEqual(os.listdir("runs"), [])


class Data(Case):
    def test_layouts_and_containers(self):
        class DLPackOnly:
            def __dlpack__(self, **options):
                return IMAGES.__dlpack__(**options)

            def __dlpack_device__(self):
                return IMAGES.__dlpack_device__()

        class Dataset:
            def __len__(self):
                return len(IMAGES)

            def __getitem__(self, i):
                return IMAGES[i], int(LABELS[i])

        expected = weights(IMAGES, LABELS)
        read_only = np.frombuffer(IMAGES.tobytes(), np.uint8).reshape(IMAGES.shape)
        for name, data in {"channels last": (IMAGES.transpose(0, 2, 3, 1), LABELS), "Fortran": (np.asfortranarray(IMAGES), LABELS),
                           "strided": (IMAGES.repeat(2, 0)[::2], LABELS[::-1].copy()[::-1]), "read-only": (read_only, list(LABELS)),
                           "big-endian": (IMAGES.astype(">i8"), LABELS.astype(float)), "one-hot": (IMAGES, np.eye(3)[LABELS]),
                           "strings": (IMAGES, np.array(["a", "b", "c"], object)[LABELS]), "DLPack": (DLPackOnly(), LABELS),
                           "list": (list(IMAGES), LABELS), "pair": ((IMAGES, LABELS),), "dataset": (Dataset(),),
                           "items": (list(zip(IMAGES, LABELS)),), "one-hot items": (list(zip(IMAGES, np.eye(3)[LABELS])),)}.items():
            with self.subTest(name):
                self.assertEqual(weights(*data), expected)

    def test_path_patterns_and_conditions(self):
        images = np.random.default_rng(0).integers(0, 256, (24, 8, 8), np.uint8)
        for i, image in enumerate(images):
            os.makedirs(f"d/{'ab'[i % 2]}/in", exist_ok=True)
            pathlib.Path(f"d/{'ab'[i % 2]}/in/{i}.pgm").write_bytes(b"P5 8 8 255\n" + image.tobytes())
        self.assertEqual(train("d", pattern="{class}/in/*").class_names, ["a", "b"])
        with self.assertRaisesRegex(agon.DataError, "'a/in/\\*.pgm'"):
            train("d")
        with self.assertRaisesRegex(agon.DataError, "a condition for each of the 24"):
            train(images, conditions=images[:5])

    def test_samples_are_in_the_units_of_the_data(self):
        floats = train(100 + IMAGES.transpose(0, 2, 3, 1) / 255, LABELS).sample(4)[0]
        self.assertEqual((floats.dtype, floats.shape), (np.float32, (4, 3, 8, 8)))
        self.assertTrue(100 <= floats.min() < floats.max() <= 101)
        points, labels = train(IMAGES[:, 0, 0, :2] / 255).sample(4)
        self.assertEqual((points.shape, labels.tolist()), ((4, 2), [0] * 4))

        run = train(IMAGES, 10 * LABELS - 10)
        self.assertEqual(run.sample(4)[1].tolist(), [-10, 0, 10, -10])
        images, labels = run.sample(3, labels=np.array([10, 0, 10]), seed=1)
        self.assertEqual(labels.tolist(), [10, 0, 10])
        np.testing.assert_array_equal(images[::2], run.sample(3, labels=10, seed=1)[0][::2])
        with self.assertRaisesRegex(agon.UsageError, "-10, 0 or 10"):
            run.sample(1, labels=1)
        self.assertEqual(train(IMAGES, np.array(["01", "02", "03"])[LABELS]).sample(2, [3, 1])[1].tolist(), [3, 1])
        run = train(IMAGES, np.array(["cat", "bee", "ant"])[LABELS])
        self.assertEqual((run.class_names, run.sample(2, ["cat", "ant"])[1].tolist()), (["ant", "bee", "cat"], [2, 0]))

    def test_bad_input(self):
        with_nan = np.where(IMAGES == 7, np.nan, IMAGES)
        for error, message, data, settings in (
                (agon.DataError, "complex numbers", (IMAGES * 1j,), {}),
                (agon.DataError, "Python objects", (IMAGES.astype(object),), {}),
                (agon.DataError, "real numbers", (IMAGES.astype("M8[s]"),), {}),
                (agon.DataError, "NaN", (with_nan,), {}),
                (agon.DataError, "masked", (np.ma.masked_equal(IMAGES, 7),), {}),
                (agon.DataError, r"\[samples, \.\.\.\]", (LABELS,), {}),
                (agon.DataError, r"\[samples, \.\.\.\]", (IMAGES[:0], LABELS[:0]), {}),
                (agon.DataError, r"\[samples, \.\.\.\]", (np.array(1),), {}),
                (agon.DataError, "expected 120 labels", (IMAGES, LABELS[1:]), {}),
                (agon.DataError, "integers or strings as labels", (IMAGES, LABELS * np.nan), {}),
                (agon.DataError, "in item 1", ([IMAGES[0], IMAGES[1, :, 1:]],), {}),
                (agon.DataError, "empty", ([],), {}),
                (agon.DataError, "got int", (5,), {}),
                (agon.DataError, "site-2", ([(IMAGES, LABELS), (IMAGES[:, :1], LABELS)],), {}),
                (agon.DataError, "test samples", (IMAGES,), {"eval_data": IMAGES[:, :1]}),
                (agon.UsageError, "no columns", (IMAGES, "label"), {}),
                (agon.UsageError, "in memory", ("ring", LABELS), {}),
                (agon.UsageError, "did you mean 'minutes'", (IMAGES,), {"minuts": 1}),
                (agon.UsageError, "generator_learning_rate", (IMAGES,), {"learning_rate": 1}),
                (agon.UsageError, "integer", (IMAGES,), {"workers": 2.5}),
                (agon.UsageError, "null characters", (IMAGES,), {"device": "cpu\0"}),
                (agon.UsageError, "pass it as out", (IMAGES,), {"resume": True}),
                (agon.UsageError, "function", (IMAGES,), {"callback": 1}),
                (agon.RunError, "diverged", (IMAGES,), {"generator": {"optimizer": "sgd", "learning_rate": 1000}, "loss": "least-squares", "iterations": 50,
                                                         "discriminator": {"optimizer": "sgd", "learning_rate": 1000}})):
            with self.subTest(message), self.assertRaisesRegex(error, message):
                train(*data, **settings)
        run = train(IMAGES, LABELS)
        for arguments in ((0,), (-1,), (10**30,), (2, 3), (2, "dog"), (2, [0]), (2, [0, -1]), (2, 0.5)):
            with self.subTest(arguments), self.assertRaises(agon.UsageError):
                run.sample(*arguments)
        pathlib.Path("junk.safetensors").write_bytes(b"junk" * 10)
        for path in ("nowhere", "junk.safetensors", "."):
            with self.subTest(path), self.assertRaises(agon.DataError):
                agon.load(path)

    def test_a_run_owns_its_arrays_until_it_is_freed(self):
        expected = weights(IMAGES, LABELS, eval_data=(IMAGES, LABELS))
        owner = [IMAGES.copy()]
        images = weakref.ref(owner[0])
        run = train(owner[0], LABELS, eval_data=(IMAGES, LABELS), callback=lambda _: (owner.clear(), gc.collect()))
        self.assertEqual(run.summary["weights_hash"], expected)
        self.assertIsNotNone(images())
        del run
        for thread in threading.enumerate():
            if thread.name == "agon":
                thread.join(LIMIT)
        gc.collect()
        self.assertIsNone(images())

    def test_arrays_are_not_copied(self):
        images = IMAGES.copy()
        expected = weights(images, LABELS, eval_data=(IMAGES, LABELS))
        self.assertNotEqual(weights(images, LABELS, eval_data=(IMAGES, LABELS), callback=lambda _: images.fill(0)), expected)


class Control(Case):
    def test_a_callback_gets_every_metric_in_the_calling_thread(self):
        calls = []
        run = train(IMAGES, LABELS, evaluate_every=2, extractor="random", samples=20,
                    callback=lambda metrics: calls.append((metrics, threading.current_thread())))
        self.assertEqual(calls, [(metrics, threading.current_thread()) for metrics in run.metrics])
        self.assertEqual([(m["kind"], m["iteration"]) for m in run.metrics], [("log", 2), ("evaluation", 2), ("log", 4), ("evaluation", 4)])
        self.assertLessEqual({"loss_generator", "loss_discriminator"}, set(run.metrics[0].scalars) - {"kind"})

    def test_every_way_to_stop_saves_a_checkpoint_that_resumes(self):
        def interrupt():
            signal.raise_signal(signal.SIGINT)

        expected = weights(IMAGES, LABELS, iterations=8)
        for out, stop, error in (("true", lambda: True, None), ("raise", lambda: 1 / 0, ZeroDivisionError), ("signal", interrupt, KeyboardInterrupt)):
            with self.subTest(out):
                with self.assertRaises(error) if error else contextlib.nullcontext():
                    train(IMAGES, LABELS, iterations=8, out=out, callback=lambda m: m["iteration"] == 4 and stop())
                summary = agon.load(out).summary
                self.assertEqual((summary["iterations"], summary["interrupted"]), (4, True))
                seen = []
                self.assertEqual(weights(IMAGES, LABELS, iterations=8, out=out, resume=True, callback=seen.append), expected)
                self.assertEqual([m["iteration"] for m in seen], [6, 8])

    def test_ctrl_c_in_a_terminal(self):
        script = ("import agon, signal; signal.signal(signal.SIGINT, signal.default_int_handler)\n"
                  f"try: agon.train('md-gan-ring-mlp', iterations={ENDLESS}, evaluate_every=0, threads=1, out='run')\n"
                  "except KeyboardInterrupt: raise SystemExit(42)")
        ours, theirs = pty.openpty()
        child = subprocess.Popen([sys.executable, "-c", script], stderr=theirs, env={**os.environ, "TERM": "xterm", "COLUMNS": "200"})
        self.addCleanup(child.kill)
        os.close(theirs)
        with open(ours, "rb", buffering=0) as terminal:
            text = b""
            while "╌".encode() not in text:
                text += terminal.read(4096)
            child.send_signal(signal.SIGINT)
            with contextlib.suppress(OSError):  # Reading fails once the child has exited.
                while more := terminal.read(4096):
                    text += more
        self.assertEqual(child.wait(LIMIT), 42)
        self.assertIn(b"resume=True", text)
        self.assertTrue(agon.load("run").summary["interrupted"])

    def test_two_runs_in_threads(self):
        data = [make_data(seed=seed) for seed in range(2)]
        expected = [weights(*one, iterations=8, threads=2) for one in data]
        both = threading.Barrier(2, timeout=LIMIT)
        with concurrent.futures.ThreadPoolExecutor(2) as pool:
            found = pool.map(lambda one: weights(*one, iterations=8, threads=2, callback=lambda _: both.wait()), data)
            self.assertEqual(list(found), expected)
        with self.assertRaisesRegex(agon.UsageError, "another agon process|unfinished run"):
            train(IMAGES, out="taken", callback=lambda _: train(IMAGES, out="taken", resume=True))

    def test_import_is_light_and_ignores_launchers(self):
        script = ("import agon, sys; assert not {'torch', 'numpy'} & set(sys.modules)\n"
                  "agon.train('md-gan-ring-mlp', iterations=2, quiet=True); assert 'torch' not in sys.modules")
        launcher = {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "localhost", "MASTER_PORT": "1"}
        result = subprocess.run([sys.executable, "-c", script], env={**os.environ, **launcher}, capture_output=True, timeout=LIMIT)
        self.assertEqual((result.returncode, result.stdout, result.stderr), (0, b"", b""))

    def test_progress_and_report(self):
        run = train(IMAGES, LABELS, quiet=False, sample_every=2)
        self.assertRegex(self.stderr.getvalue(), r"(?s)is read as \[N, channels, height, width\].*4/4 .* it/s.*written to")
        self.assertRegex(run._repr_html_(), "(?s)^<iframe.*(svg.*data:image/png|data:image/png.*svg)")


class Generators(Case):
    def test_seeds_and_latents(self):
        run = train(IMAGES, 10 * LABELS)
        self.assertFalse(np.array_equal(run.sample(4)[0], run.sample(4)[0]))
        samples = run.sample_arrays(4, [20, 0, 0, 10])
        self.assertEqual((samples.latents.shape, samples.masks, samples["labels"].tolist()), ((4, run.latent_dim), None, [20, 0, 0, 10]))
        for images, labels in (run.sample(latents=samples), run.sample(labels=samples.labels, latents=samples.latents)):
            np.testing.assert_array_equal(images, samples.images)
            np.testing.assert_array_equal(labels, samples.labels)
        np.testing.assert_array_equal(run.sample_arrays(latents=samples, truncation=0.5).latents, samples.latents / 2)
        path = run.sample(2, latents=samples, interpolate=5)[0]
        np.testing.assert_array_equal((len(path), *path[[0, -1]].ravel()), (5, *samples.images[:2].ravel()))
        found = run.project(samples.images[:1], steps=100)
        self.assertGreater(found.psnr[0], 30)
        self.assertLess(np.abs(run.sample(latents=found)[0] - samples.images[:1].astype(float)).mean(), 8)
        with self.assertRaisesRegex(agon.DataError, "shape"):
            run.sample(latents=np.zeros((2, 3)))

    def test_default_labels_follow_the_data(self):
        run = train(IMAGES, LABELS // 2, hold_out="no")
        self.assertEqual([np.bincount(run.sample(30, labels)[1]).tolist() for labels in (None, "cycle")], [[20, 10], [15, 15]])
        self.assertIsNone(run.sample_arrays(2).soft_labels)
        with self.assertRaisesRegex(agon.UsageError, "with a teacher"):
            run.export_teacher("teacher.onnx")

    def test_a_teacher_labels_the_samples(self):
        run = train((IMAGES // 4 + 90 * LABELS[:, None, None, None]).astype(np.uint8), 10 * LABELS, teacher_steps=40)
        samples, plain = (run.sample_arrays(6, seed=1, teacher=teacher) for teacher in (True, False))
        command("sample", run.path, "--count", 6, "--out", "fake.npz")
        np.testing.assert_array_equal(samples.soft_labels, np.load("fake.npz")["soft_labels"])
        np.testing.assert_array_equal(samples.labels, 10 * samples.soft_labels.argmax(1))
        self.assertEqual((plain.labels.tolist(), plain.soft_labels), ([0, 10, 20] * 2, None))
        np.testing.assert_array_equal(samples.latent_labels, plain.labels)  # An untrained generator misses some classes.
        np.testing.assert_array_equal(run.sample(latents=samples)[0], samples.images)
        command("export", run.path / "teacher.safetensors", "--out", "expected.onnx")
        agon.load(run.path / "generator.safetensors").export_teacher("teacher.onnx")
        self.assertEqual(pathlib.Path("teacher.onnx").read_bytes(), pathlib.Path("expected.onnx").read_bytes())

        run = train(IMAGES, masks=(IMAGES[:, 0] > 127).astype(np.uint8), teacher_steps=20)
        self.assertEqual((run.sample_arrays(2).masks.shape, run.sample_arrays(2, teacher=False).masks), ((2, 8, 8), None))

    def test_nothing_leaves_against_an_audit(self):
        one_image = ["scale 0", "linear 192", {"layer": "reshape", "height": 8, "width": 8, "channels": 3}, "tanh"]
        run = train(IMAGES, LABELS, generator_layers=one_image)
        copies = np.concatenate([IMAGES, run.sample(120, seed=1)[0]]), np.tile(LABELS, 2)
        audit = {"steps": 10, "samples": 120, "threads": 1, "extractor": "none"}
        self.assertEqual(run.audit(*copies, **audit).verdict, "fail")
        for write, path, more in (run.export, "g.onnx", {}), (run.save_pretrained, "model", {}), (run.release, "release", audit):
            with self.assertRaisesRegex(agon.AuditError, "copy training images"):
                write(path, **more)
            self.assertFalse(os.path.exists(path))
            write(path, allow_leaks=True, **more)
            self.assertIn(b"allowed_leaks", pathlib.Path(path if path == "g.onnx" else f"{path}/config.json").read_bytes())

    def test_save_pretrained_and_from_pretrained(self):
        run = train(IMAGES, LABELS, teacher_steps=20)
        run.save_pretrained("model", description="Noise of three kinds.")
        self.assertIn("have not been audited", pathlib.Path("model/README.md").read_text())
        verdict = run.audit(steps=10, samples=20, threads=1).verdict
        run.save_pretrained("model", description="Noise of three kinds.")
        self.assertFalse(os.path.exists("model/teacher.safetensors"), "the teacher has memorized the labels of the noise")
        run.save_pretrained("model", description="Noise of three kinds.", allow_leaks=True)
        agon.Generator.from_pretrained("model").save_pretrained("copy", allow_leaks=True)
        self.assertRegex(pathlib.Path("copy/README.md").read_text(), rf"(?s)Noise of three kinds.*\d samples.*\*\*{verdict}\*\*")

        class Hub(http.server.SimpleHTTPRequestHandler):
            def translate_path(self, path):
                return "copy/" + path.split("/")[-1] if path.startswith("/owner/noise/resolve/") else "nowhere"

            def end_headers(self):
                self.send_header("X-Repo-Commit", "a" * 40)
                super().end_headers()

        hub = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
        threading.Thread(target=hub.serve_forever, daemon=True).start()
        self.addCleanup(hub.shutdown)
        variables = {"HF_ENDPOINT": f"http://127.0.0.1:{hub.server_port}", "HF_HUB_CACHE": "hub", "HF_HUB_OFFLINE": "0", "no_proxy": "*"}
        with unittest.mock.patch.dict(os.environ, variables):
            for name in "copy", "owner/noise":
                np.testing.assert_equal(agon.Generator.from_pretrained(name).sample_arrays(3, seed=1), run.sample_arrays(3, seed=1))
            os.remove("copy/teacher.safetensors")
            shutil.rmtree("hub", ignore_errors=True)
            for name in "copy", "owner/noise":
                self.assertIsNone(agon.Generator.from_pretrained(name).sample_arrays(3).soft_labels)
            with self.assertRaisesRegex(agon.DataError, "cannot get the model owner/other"):
                agon.Generator.from_pretrained("owner/other")


class Sites(Case):
    def start(self, handle):
        self.addCleanup(handle.stop)
        return handle

    def test_serve_and_join(self):
        address, seen, sites = reserve_address(), [], {"a": make_data(seed=1), "b": make_data(seed=2)}
        server = self.start(agon.serve(address, 2, allow=["a", "b"], callback=seen.append, iterations=4, world_timeout=LIMIT, **QUICK))
        joined = [self.start(agon.join(address, *sites["a"], name="a", trust_server=True, device="cpu"))]
        while {site["name"]: site["state"] for site in server.status.sites or []} != {"a": "connected", "b": "awaited"}:
            self.assertRaises(TimeoutError, server.wait, 0.1)
        joined.append(self.start(agon.join(address, *sites["b"], name="b", trust_server=True, device="cpu")))
        run = server.wait(LIMIT)
        self.assertEqual((seen, server.status.state, run.status.iteration), (run.metrics, "finished", 4))
        expected = train(sites).sample(3, seed=1)[0]
        for generator in (run, *(agon.load(site.wait(LIMIT).generator) for site in joined)):
            np.testing.assert_array_equal(generator.sample(3, seed=1)[0], expected)
        self.assertEqual((joined[0].status.role, joined[0].status.live), ("site", False))

    def test_a_quiet_site_knows_its_folder(self):
        site = self.start(agon.join(reserve_address(), IMAGES, name="a", trust_server=True, device="cpu", quiet=True))
        self.assertEqual(str(site.path), os.environ["XDG_STATE_HOME"] + "/agon/sites/a")
        while site.status.state != "connecting":
            self.assertRaises(TimeoutError, site.wait, 0.1)

    def test_a_callback_stops_the_server(self):
        np.savez("data.npz", IMAGES, LABELS)
        for out, stop, error in (("true", lambda: True, None), ("raise", lambda: 1 / 0, ZeroDivisionError)):
            site = subprocess.Popen([PROGRAM, "join", address := reserve_address(), "--data", "data.npz", "--trust-server", "--device", "cpu"],
                                    stderr=subprocess.DEVNULL)
            self.addCleanup(site.wait)
            self.addCleanup(site.kill)
            with self.assertRaises(error) if error else contextlib.nullcontext():
                agon.serve(address, 1, out=out, callback=lambda m: m["iteration"] > 10 and stop(), iterations=ENDLESS,
                           checkpoint_every=10, world_timeout=LIMIT, **QUICK).wait(LIMIT)
            self.assertTrue(agon.load(out).summary["interrupted"])

    def test_errors(self):
        with self.assertRaisesRegex(agon.UsageError, "--trust-server"):
            agon.join("localhost:1", IMAGES).wait(LIMIT)
        with self.assertRaisesRegex(agon.DataError, "expected 120 labels"):
            agon.join("localhost:1", IMAGES, LABELS[1:], trust_server=True).wait(LIMIT)
        with self.assertRaisesRegex(agon.UsageError, "--sites is 0"):
            agon.serve("localhost:1", 0).wait(LIMIT)


if __name__ == "__main__":
    unittest.main()
