#!/usr/bin/env python3
"""Folders and files from somebody else reach nothing outside themselves, grant no rights, and cannot cost much.

    foreign_files_test.py BUILD [TEST...]     a folder with bin/agon
"""
import contextlib
import ctypes
import http.server
import json
import os
import re
import shutil
import struct
import subprocess
import sys
import tempfile
import threading
import unittest
import zipfile
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools/dev/lib"))
import interpreter  # noqa: E402

interpreter.require_or_skip("numpy", "PIL")
import numpy as np  # noqa: E402
from PIL import Image  # noqa: E402

BUILD = Path(sys.argv.pop(1)).absolute()
TINY = """
run = {iterations = 4, threads = 1, evaluate_every = 2, sample_every = 2, checkpoint_every = 2, device = "cpu"}
eval = {extractor = "random", samples = 20}
world = {workers = 2}
gan = {latent_dim = 4}
generator.layers = ["linear 64", {layer = "reshape", height = 8, width = 8, channels = 1}, "tanh"]
discriminator.layers = ["flatten", "linear heads"]
"""
AUDIT = "--samples 20 --steps 10 --max-workers 1 --extractor none --threads 1"
ESCAPE = "\x1b]0;title\x07\x9b"


def save_images(folder, count=30):
    os.makedirs(folder)
    for i, pixels in enumerate(np.random.default_rng(count).integers(0, 256, (count, 8, 8), np.uint8)):
        Image.fromarray(pixels).save(f"{folder}/{i}.png")


def edit(path, old, new):
    text = Path(path).read_text()
    assert old in text, f"{path} lacks {old}"
    Path(path).write_text(text.replace(old, new))


@contextlib.contextmanager
def watching(folder):
    """Yields a list that afterwards has an item if anything in `folder` was opened, changed, created or removed."""
    libc, all_events = ctypes.CDLL(None), 0xfff
    watcher, events = libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC), []
    for path in [folder, *(path for path in Path(folder).rglob("*") if path.is_dir())]:
        assert libc.inotify_add_watch(watcher, os.fsencode(path), all_events) > 0
    yield events
    with contextlib.suppress(BlockingIOError):
        events.append(os.read(watcher, 4096))
    os.close(watcher)


class Case(unittest.TestCase):
    def setUp(self):
        os.chdir(self.enterContext(tempfile.TemporaryDirectory()))
        self.addCleanup(os.chdir, BUILD)
        Path("tiny.toml").write_text(TINY)
        self.environment = dict(os.environ, PATH=f"{BUILD}/bin:{os.environ['PATH']}", AGON_CACHE=os.path.abspath("cache"), OMP_NUM_THREADS="1")

    def agon(self, words, *codes):
        """Runs `agon WORDS` in a shell, expects one of the exit `codes` (by default 0), and returns all that it printed."""
        done = subprocess.run(["bash", "-c", f"exec agon {words}"], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=120, env=self.environment)
        said = done.stdout.decode(errors="replace")
        self.assertIn(done.returncode, codes or (0,), f"agon {words}: {said}")
        return said


class Links(Case):
    def setUp(self):
        super().setUp()
        images = np.random.default_rng(0).integers(0, 256, (60, 8, 8), np.uint8)
        np.savez("data.npz", images=images, labels=np.arange(60) % 2)
        self.agon("train tiny.toml --data data.npz --out run --set teacher.steps=1")

    def check_links(self, folder, commands, other_names=()):
        """Replaces each entry that `folder` has or gets by a link to the outside, and runs the `commands` on it."""
        def run_commands(*codes):
            for words in commands:
                with watching("outside") as events:
                    said = self.agon(words, *codes)
                self.assertEqual(events, [], f"agon {words}: {said}")
                self.assertNotIn("internal error", said)

        def restore():
            for name in folder, "outside", "out":
                shutil.rmtree(name, ignore_errors=True)
            shutil.copytree("before", folder)
            for name in "outside", "out":
                os.mkdir(name)

        shutil.copytree(folder, "before")
        restore()
        run_commands(0)
        shutil.copytree(folder, "after")
        names = {str(path.relative_to(copy)) for copy in ("before", "after") for path in Path(copy).rglob("*")}
        for name in sorted({*names, *other_names}):
            with self.subTest(name):
                restore()
                link, target = Path(folder, name), Path("outside/target").absolute()
                if link.exists():
                    link.rename(target)
                elif Path("after", name).is_dir():
                    target.mkdir()
                elif name in other_names:
                    target.write_text("secret")
                link.parent.mkdir(exist_ok=True)
                link.symlink_to(target)
                run_commands(0, 2, 3, 4)

    def test_a_run(self):
        self.agon("launch --ranks 2 --over grpc -- train --resume --out run --iterations 6")  # for a checkpoint in parts
        self.check_links("run", [
            "status run", "report run --out out/r.html", "compare run", "plan run", "sample run --count 1 --out out/s.png",
            "eval run --data data.npz --samples 20 --extractor random", "export run --out out/model/", f"audit run {AUDIT}",
            "train tiny.toml --data data.npz --iterations 1 --out out/tuned --set generator.init_from=run discriminator.init_from=run",
            "train --resume --out run --iterations 8",
        ], ["failure.txt", ".diverged", ".identity", ".sites", "cells", "trained-on", "reading.toml", "config.json", "audit.jsonl",
            ".config.toml.partial", ".agon-group.partial", ".agon-replacing", "samples/000099.png"])

    def test_a_model(self):
        self.agon("export run --out model/")
        self.check_links("model", [
            "sample model --count 1 --out out/s.npz", "export model --out out/g.onnx", "export model --out out/copy/",
            f"audit model --data data.npz --out out/a.html {AUDIT}", "export run --out model/",
            "train tiny.toml --data data.npz --iterations 1 --out out/tuned --set generator.init_from=model",
        ], ["summary.json", "verdict.json", "config.toml", "checkpoints", ".agon-group.partial", ".agon-replacing"])

    def test_a_link_is_an_error_that_names_it(self):
        os.rename("run/generator-best.safetensors", "victim")
        os.symlink("../victim", "run/generator-best.safetensors")
        self.assertIn("run/generator-best.safetensors is a link to ../victim", self.agon("train --resume --out run --iterations 6", 3))
        os.remove("run/generator-best.safetensors")  # as advised
        self.agon("train --resume --out run --iterations 6")

    def test_a_hidden_folder_replaces_no_settings(self):
        os.mkdir("run/.agon-replacing")
        Path("run/.agon-replacing/config.toml").write_text("planted = true")
        self.assertIn("was not written by agon", self.agon("sample run --count 1 --out s.png", 3))
        self.assertNotIn("planted", Path("run/config.toml").read_text())

    def test_the_test_split_is_not_written_through_a_link(self):
        os.mkdir("out")
        os.symlink("../victim", "out/d-test.safetensors")
        self.assertIn("is a link", self.agon("data synth strokes out/d.safetensors --count 100", 3))
        self.assertFalse(os.path.exists("victim"))

    def test_a_status_names_no_folder_outside(self):
        os.mkdir("site")
        status = json.loads(Path("run/status.json").read_text())
        for other in "../run", os.path.abspath("run"):
            Path("site/status.json").write_text(json.dumps({**status, "role": "site", "run_folder": other}))
            with watching("run") as events:
                self.agon("report site --out r.html", 3)
            self.assertEqual(events, [])

    def test_the_user_may_name_a_folder_by_a_link(self):
        os.symlink("run", "latest")
        self.agon("train --resume --out latest --iterations 6")
        self.agon("report latest --out r.html")

    def test_a_snapshot_of_huggingface_hub_loads(self):
        self.agon("export run --out models--me--gan/blobs/")
        os.makedirs(snapshot := "models--me--gan/snapshots/0123")
        for name in os.listdir("models--me--gan/blobs"):
            os.symlink(f"../../blobs/{name}", f"{snapshot}/{name}")
        self.agon(f"sample {snapshot} --count 1 --out s.npz")
        self.assertIn("soft_labels", np.load("s.npz"))


class Rights(Case):
    def check_right(self, data, flags):
        """Checks that the run with `flags` reads "private" only if they are repeated, as the error says."""
        self.agon(f"train tiny.toml --data {data} {flags} --out run")
        Path("sweep.toml").write_text('base = "run/config.toml"\nseeds = [1]')
        Path("run/checkpoints/generator-000000004.safetensors").unlink()  # so that sample reads the checkpoint's settings
        with watching("private") as events:
            self.agon("report run --out r.html")
            self.assertIn("if you trust it, add", Path("r.html").read_text())
            self.agon(sample := "sample run/checkpoints/iteration-*4.safetensors --count 1 --out s.png", 3)
            advice = {words: self.agon(words, 2).split("if you trust it, add")[1].strip() for words in (
                "train run --out again", "plan run/config.toml", "train --resume --out run --iterations 6", f"audit run {AUDIT}",
                "sweep sweep.toml --out swept")}
        self.assertEqual(events, [])
        self.agon(f"{sample} {flags}")
        self.agon(f"report run --out r.html {flags}")
        self.assertNotIn("No plan", Path("r.html").read_text())
        for words, flag in advice.items():
            self.agon(f"{words} {flag}")

    def test_following_links(self):
        save_images("private")
        os.mkdir("images")
        os.symlink("../private", "images/a")
        self.check_right("images", "--follow-links")

    def test_another_root(self):
        save_images("private/it's $(here)")
        Path("table.csv").write_text("file\n" + "".join(f"{i}.png\n" for i in range(30)))
        self.check_right("table.csv", "--root private/it*")

    def test_downloads(self):
        save_images("images")
        self.agon("train tiny.toml --data images --out run")
        asked = []

        class Hub(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                asked.append(self.path)
                self.send_error(404)

        hub = self.enterContext(http.server.HTTPServer(("127.0.0.1", 0), Hub))
        threading.Thread(target=hub.serve_forever, daemon=True).start()
        self.addCleanup(hub.shutdown)
        self.environment.update(HF_ENDPOINT=f"http://127.0.0.1:{hub.server_port}", no_proxy="127.0.0.1", HF_HUB_OFFLINE="0",
                                HF_HUB_CACHE=os.path.abspath("hub"))
        recorded = Path("run/config.toml").read_text()
        os.mkdir("some")
        Path("some/file").touch()
        layer = '{layer = "pretrained", model = "NAME"}, "flatten"'
        for name in "some/model.safetensors", "some/file", "some/one":
            for old, new in ('extractor = "random"', 'extractor = "NAME"'), ('"flatten"', layer):
                Path("run/config.toml").write_text(recorded)
                edit("run/config.toml", old, new.replace("NAME", name))
                for words in "report run --out r.html", "plan run", f"audit run {AUDIT}":
                    self.agon(words, 0, 2, 3)
                said = self.agon("train run --out again", 2, 3)
                if name == "some/one":
                    self.assertIn("add --download some/one", said)
                self.assertEqual(asked, [])
        self.agon("plan run --download some/one", 3)
        self.assertEqual(asked, ["/some/one/resolve/main/config.json"])


class Terminal(Case):
    def test_no_control_character_is_printed(self):
        for name in ESCAPE, "plain":
            save_images(f"images/{name}")
        with zipfile.ZipFile("bad.zip", "w") as archive:
            archive.writestr(f"{ESCAPE}.png", b"\x89PNG\r\n\x1a\n")
        Path("bad.toml").write_text(f"run.{json.dumps(ESCAPE)} = {json.dumps(ESCAPE)}")
        for words in ("data convert images packed.safetensors", "data info packed.safetensors", "data info bad.zip", "plan bad.toml",
                      "data split images --preview --workers 2", "train tiny.toml --data images --out run", "status run",
                      "sample run --count 2 --labels 9 --out s.png", "export run --out model/", f"audit run {AUDIT}"):
            self.assertNotRegex(self.agon(words, 0, 2, 3), "[\x00-\x08\x0b-\x1f\x7f-\x9f]", words)

    def test_an_advised_plugin_is_quoted(self):
        name = f"$(touch ran){ESCAPE}.so"
        Path("plugin.toml").write_text(f"run.plugins = [{json.dumps(name)}]")
        flag = self.agon("plan plugin.toml", 2).split("add --plugin")[1]
        self.assertEqual(subprocess.check_output(["bash", "-c", f"printf %s {flag}"], timeout=10).decode(), name)
        self.assertFalse(os.path.exists("ran"))


class Costs(Case):
    def test_deep_json(self):
        save_images("images")
        self.agon("train tiny.toml --data images --out run")
        with open("run/metrics.jsonl", "a") as file:
            print('{"iteration": 1, "a": ' + "[" * 200_000 + "]" * 200_000 + "}", file=file)
        for words in "report run --out r.html", "train --resume --out run --iterations 6":
            self.assertIn("is damaged and was skipped", self.agon(words))

    def test_many_seeds(self):
        Path("sweep.toml").write_text(f'base = "tiny.toml"\nseeds = {list(range(20_000))}')
        self.assertIn("more than 10000 runs", self.agon("sweep sweep.toml", 2))

    def test_long_outlines(self):
        save_images("coco", 2)
        images = [{"id": i, "file_name": f"{i}.png", "height": 8, "width": 8} for i in range(2)]
        shapes = [{"image_id": 0, "category_id": 1, "segmentation": [[-120, -120, 120, 120] * 5000]}]
        Path("coco/_annotations.coco.json").write_text(json.dumps({"images": images, "annotations": shapes}))
        self.assertIn("far longer or larger than the image", self.agon("data convert coco d.safetensors", 3))

    def test_many_layers_and_many_members(self):
        start = [{"layer": "reshape", "height": 1, "width": 1, "channels": 1}, "upsample 64"]
        pool = {"layer": "max_pool2d", "kernel_size": 63, "stride": 1, "padding": 31}
        for layers, members in (start + [pool] * 200, 1), (start + ["tanh"] * 1000, 20_000):
            metadata = {"kind": "agon generator", "latent": "1", "classes": "0", "layers": json.dumps(layers), "mixture": json.dumps([1] * members)}
            header = json.dumps({"__metadata__": metadata}).encode()
            Path("g.safetensors").write_bytes(struct.pack("<Q", len(header)) + header)
            for words in "sample g.safetensors --count 1 --out s.png", "export g.safetensors --out g.onnx":
                self.assertIn("times the work that is plausible", self.agon(words, 3))

    def test_a_model_says_that_a_deadline_cut_its_run(self):
        save_images("images")
        for last, is_cut in (12, True), (30, False):
            self.agon(f"train tiny.toml --data images --iterations 40 --set run.rescheduled=1:{last} --out run{last}")
            said = self.agon(f"export run{last} --out model{last}/")
            for text in said, Path(f"model{last}/README.md").read_text():
                self.assertEqual(bool(re.search(f"deadline cut .* from 40 to {last} iterations", text)), is_cut)


if __name__ == "__main__":
    unittest.main()
