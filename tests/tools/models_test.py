#!/usr/bin/env python3
"""Downloads a tiny model from an imitation of the Hugging Face Hub, trains on its features and scores with them."""
import hashlib
import http.server
import json
import os
import re
import subprocess
import sys
import tempfile
import threading
import unittest
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools/dev/lib"))
import interpreter  # noqa: E402

interpreter.require_or_skip("numpy", "PIL")
import numpy as np  # noqa: E402

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "../support"))
from ports import reserve_port  # noqa: E402

BUILD = Path(sys.argv.pop(1)).resolve()
MOBILENET = "timm/mobilenetv3_small_100.lamb_in1k"
REVISION = "ab" * 20
CONFIG = {"architecture": "resnet18", "pretrained_cfg": {"mean": [0.5, 0.4, 0.3], "std": [0.2, 0.2, 0.3]}}
HEADS = """
run = {threads = 1, evaluate_every = 0, sample_every = 0}
world.workers = 3
algorithm.batch_size = 4
generator.net = "auto"
[discriminator]
layers = [{layer = "pretrained", model = "lab/tiny", last_stage = 1, size = 32, name = "features"},
          {layer = "conv2d", out_channels = 1, kernel_size = 3, output = true},
          {layer = "flatten", input = "input"}, "linear heads", "projection"]
"""


def tiny_resnet():
    """Returns the state_dict of a ResNet with one block of 6 channels in each stage."""
    random, tensors = np.random.default_rng(0), {}

    def add(conv, norm, channels, kernel):
        tensors[f"{conv}.weight"] = random.normal(0, 0.2, (6, channels, kernel, kernel))
        for name in "weight", "bias", "running_mean", "running_var":
            tensors[f"{norm}.{name}"] = random.uniform(0.5, 1, 6) - 0.6 * (name == "running_mean")

    add("conv1", "bn1", 3, 7)
    for block in (f"layer{stage}.0." for stage in range(1, 5)):
        for conv, norm, kernel in ("conv1", "bn1", 3), ("conv2", "bn2", 3), ("downsample.0", "downsample.1", 1):
            add(block + conv, block + norm, 6, kernel)
    return tensors


def safetensors(tensors):
    header, data = {}, b""
    for name, values in tensors.items():
        header[name] = {"dtype": "F32", "shape": values.shape, "data_offsets": [len(data), len(data) + 4 * values.size]}
        data += values.astype("<f4").tobytes()
    text = json.dumps(header).encode()
    return len(text).to_bytes(8, "little") + text + data


class Hub(http.server.BaseHTTPRequestHandler):
    """Serves the same files for every model but lab/unknown. As on the Hub, the weights are behind a redirect."""

    def do_GET(self):
        self.server.requests.append((self.path, self.headers["Authorization"]))
        weights = safetensors(tiny_resnet())
        status, headers, body = 200, {"X-Repo-Commit": REVISION}, json.dumps(CONFIG).encode()
        if "unknown" in self.path:
            status = 404
        elif self.path == "/blob":
            headers, body = {"ETag": '"other"'}, self.server.damage(weights)
        elif self.path.endswith(".safetensors"):
            status, body = 302, b""
            headers.update({"Location": "/blob", "X-Linked-ETag": f'"{hashlib.sha256(weights).hexdigest()}"'})
        self.send_response(status)
        for name, value in {**headers, "Content-Length": len(body)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Case(unittest.TestCase):
    def setUp(self):
        os.chdir(self.enterContext(tempfile.TemporaryDirectory()))
        self.addCleanup(os.chdir, BUILD)
        self.hub = self.enterContext(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub))
        self.hub.requests, self.hub.damage = [], bytes
        threading.Thread(target=self.hub.serve_forever, args=[0.01], daemon=True).start()
        self.addCleanup(self.hub.shutdown)
        self.environment = {**os.environ, "HF_ENDPOINT": f"http://127.0.0.1:{self.hub.server_port}", "HF_HUB_CACHE": "cache",
                            "HF_HUB_OFFLINE": "", "HF_TOKEN": "", "no_proxy": "127.0.0.1"}
        random, self.labels = np.random.default_rng(0), np.arange(600) % 3
        self.real, self.fake = (random.integers(0, 60, (2, 600, 16, 16)) + 90 * self.labels[:, None, None]).astype(np.uint8)
        np.savez("real.npz", x=self.real, y=self.labels)
        np.savez("fake.npz", x=self.fake, y=self.labels)

    def agon(self, command, code=0, **variables):
        done = subprocess.run([BUILD / "bin/agon", *command.split()], capture_output=True, text=True, timeout=300,
                              env={**self.environment, **variables})
        self.assertEqual(done.returncode, code, done.stderr)
        return json.loads(done.stdout.splitlines()[-1]) if code == 0 and "--json" in command else done.stderr

    def score(self, more="", code=0, model="lab/tiny", samples="fake.npz", data="real.npz", size=32, **variables):
        return self.agon(f"eval {samples} --data {data} --extractor {model} --extractor-size {size} --json {more}", code, **variables)


class Downloads(Case):
    def test_happen_once_and_equal_a_folder(self):
        self.assertIn("HF_HUB_OFFLINE", self.score(code=3, HF_HUB_OFFLINE="1"))
        scores = self.score(HF_TOKEN="secret")
        self.assertEqual(self.hub.requests[:2], [("/lab/tiny/resolve/main/config.json", "Bearer secret"),
                                                 (f"/lab/tiny/resolve/{REVISION}/model.safetensors", "Bearer secret")])
        self.assertEqual(Path("cache/models--lab--tiny/refs/main").read_text(), REVISION)
        self.hub.requests.clear()
        self.assertEqual(self.score(), scores)
        self.assertEqual(self.score(model=f"cache/models--lab--tiny/snapshots/{REVISION}")["fd"], scores["fd"])
        self.assertEqual(self.hub.requests, [])

    def test_failures_leave_no_model(self):
        self.assertRegex(self.score(code=3, model="lab/unknown"), "404.* pass a folder")
        self.assertIn("pass a folder", self.score(code=3, HF_ENDPOINT="http://127.0.0.1:1"))
        self.assertIn("SHA-256 hash a15887d3", self.score(code=3, model="timm/resnet18.a1_in1k"))  # pinned
        self.assertEqual(list(Path().glob("cache/*")), [])
        self.hub.damage = lambda weights: weights[:-1] + b"x"
        self.assertIn("SHA-256", self.score(code=3))
        self.hub.damage = bytes
        self.score()

    def test_broken_models(self):
        good = tiny_resnet()
        Path("model").mkdir()
        for config, weights, message in [
                (CONFIG, safetensors(good)[:-9], "cannot load the model model"),
                (CONFIG, safetensors({k: v for k, v in good.items() if "layer3" not in k}), "layer3.0.conv1.weight"),
                (CONFIG, safetensors({**good, "bn1.bias": np.zeros(5)}), "bn1.bias"),
                (CONFIG, safetensors({**good, "conv1.weight": np.zeros((0, 3, 7, 7))}), "not empty"),
                (CONFIG, safetensors({**good, "conv1.weight": np.zeros((6, 3, 7, 5))}), "square kernel"),
                (CONFIG, safetensors({**good, "bn1.running_var": -np.ones(6)}), "finite"),
                ({**CONFIG, "architecture": "convnext_tiny"}, safetensors(good), '"convnext_tiny", expected timm'),
                ({"architecture": "resnet18"}, safetensors(good), "config.json is invalid"),
                ([], safetensors(good), "config.json is invalid")]:
            with self.subTest(message):
                Path("model/config.json").write_text(json.dumps(config))
                Path("model/model.safetensors").write_bytes(weights)
                self.assertIn(message, self.score(code=3, model="model"))
        Path("model/config.json").write_text('{"architecture": "res')
        self.assertIn("expected JSON in model/config.json", self.score(code=3, model="model"))
        self.assertIn("such as facebook/dinov2-small", self.score(code=3, model="resnet18"))
        np.savez("five.npz", images=np.zeros((50, 5, 16, 16), np.uint8))
        self.assertIn("1 or 3 channels", self.score(code=2, samples="five.npz", data="five.npz"))


class Scores(Case):
    def test_tell_wrong_labels_apart(self):
        np.savez("wrong.npz", x=self.fake, y=(self.labels + 1) % 3)
        right, wrong = self.score(), self.score(samples="wrong.npz")
        self.assertEqual(right["fd"], wrong["fd"])
        self.assertEqual(sorted(right["fd_by_class"]), ["0", "1", "2"])
        self.assertGreater(wrong["intra_fd"], 20 * right["intra_fd"])

    def test_one_class_has_no_mean_over_classes(self):
        np.savez("one.npz", x=self.fake, y=np.where(np.arange(len(self.fake)) < 3, self.labels, 0))
        scores = self.score(samples="one.npz")
        self.assertEqual(list(scores["fd_by_class"]), ["0"])
        self.assertNotIn("intra_fd", scores)

    def test_features_of_real_images_are_computed_once(self):
        self.environment["AGON_CACHE"] = "own-cache"
        first = self.score()["fd"]
        folder = Path(f"own-cache/private-{os.geteuid()}")
        self.assertEqual(folder.stat().st_mode & 0o077, 0)

        def files():
            return {file: file.stat().st_mtime_ns for file in folder.iterdir()}
        written = files()
        self.assertEqual((self.score()["fd"], files()), (first, written))
        intact = (file := min(written)).read_bytes()
        file.write_bytes(intact[:-4] + bytes(255 - byte for byte in intact[-4:]))
        self.assertEqual((self.score()["fd"], file.read_bytes()), (first, intact))
        self.score(size=48)
        self.assertEqual(len(files()), 2 * len(written))
        np.savez("real.npz", x=self.real + 9, y=self.labels)
        self.assertGreater(self.score()["fd"], first)

    def test_images_are_resized_to_bytes_as_by_pillow(self):
        from PIL import Image
        for shape in (16, 16), (50, 40, 3):
            images = np.random.default_rng(0).integers(256, size=(40, *shape), dtype=np.uint8)
            np.savez("own.npz", x=images)
            np.savez("pillow.npz", x=[np.asarray(Image.fromarray(image).resize((32, 32), Image.BICUBIC)) for image in images])
            for name in "own", "pillow":
                self.score(f"--save-stats {name}-stats.npz --force", samples=f"{name}.npz", data=f"{name}.npz")
            np.testing.assert_array_equal(np.load("own-stats.npz")["mu"], np.load("pillow-stats.npz")["mu"])

    def test_statistics_in_and_out(self):
        np.savez("brighter.npz", x=self.fake + 9)
        scores = self.score("--save-stats real-stats.npz", samples="brighter.npz")
        self.assertEqual((scores["samples"], scores["real_samples"], scores["split"]), (600, 600, "all"))
        self.assertRegex(scores["features"], r"^[^/]+ at \d+ px$")
        self.score("--save-stats brighter-stats.npz", data="brighter.npz")
        a, b = np.load("real-stats.npz"), np.load("brighter-stats.npz")
        expected = (np.square(a["mu"] - b["mu"]).sum() + np.trace(a["sigma"] + b["sigma"])
                    - 2 * np.sqrt(np.linalg.eigvals(a["sigma"] @ b["sigma"]).real.clip(0)).sum())  # as in pytorch-fid
        np.savez_compressed("theirs.npz", mu=a["mu"], sigma=a["sigma"])
        for data in "real-stats.npz", "theirs.npz":
            self.assertAlmostEqual(self.score(samples="brighter.npz", data=data)["fd"] / expected, 1, 3)
        self.assertAlmostEqual(scores["fd"] / expected, 1, 3)

        self.assertIn("--extractor-size", self.score(code=3, data="real-stats.npz", size=48))
        self.assertIn("pass --extractor", self.agon("eval fake.npz --data theirs.npz --extractor auto", 2))
        for mu, sigma, message in (np.zeros(7), np.eye(7), "7 features"), (np.zeros(6), np.eye(5), "sigma [D, D]"), \
                                  (np.zeros(6), np.full((6, 6), np.nan), "finite"):
            np.savez("bad.npz", mu=mu, sigma=sigma)
            self.assertIn(message, self.score(code=3, data="bad.npz"))


class Audits(Case):
    def audit(self, samples, more="", code=0, **variables):
        return self.agon(f"audit {samples}.npz --data train.npz --unseen unseen.npz {more}", code, **variables)

    def setUp(self):
        super().setUp()
        random, (y, x) = np.random.default_rng(0), np.mgrid[:32, :32]

        def stripes(kinds):  # two colors, an angle and a frequency. The phase is random, so pixels show no copy.
            angle, frequency = np.pi * kinds[:, 6, None, None], 1.5 + kinds[:, 7, None, None]
            wave = np.sin(frequency * (x * np.cos(angle) + y * np.sin(angle)) + random.uniform(0, 7, angle.shape))[..., None] / 2 + 0.5
            colors = wave * kinds[:, None, None, :3] + (1 - wave) * kinds[:, None, None, 3:6]
            return (240 * colors + random.integers(0, 4, colors.shape)).astype(np.uint8)

        kinds = random.random((500, 8))
        for name, part in {"train": kinds[:200], "unseen": kinds[200:400], "copies": kinds[:60], "new": kinds[400:]}.items():
            np.savez(f"{name}.npz", images=stripes(part))

    def test_find_copies_that_only_features_show(self):
        self.environment = dict(os.environ)  # the real Hub
        done = subprocess.run([BUILD / "bin/agon", "eval", "new.npz", "--data", "unseen.npz", "--extractor", MOBILENET, "--json"],
                              capture_output=True, text=True, timeout=300)
        if "cannot get the model" in done.stderr:
            self.skipTest(f"needs the model hub: {done.stderr}")
        pixels, both, new = (self.audit(samples, f"--extractor {model} --json")
                             for samples, model in [("copies", "none"), ("copies", MOBILENET), ("new", MOBILENET)])
        self.assertEqual((pixels["scores"], pixels["memorization"]["extractor"]), (None, None))
        self.assertGreater(both["memorization"]["copies"], pixels["memorization"]["copies"] + 0.5)
        self.assertEqual([result["memorization"]["verdict"] == "fail" for result in (pixels, both, new)], [False, True, False])
        self.assertAlmostEqual(new["memorization"]["expected"], pixels["memorization"]["expected"], delta=0.02)

    def test_the_probe_learns_the_hard_labels(self):
        for name in "train", "unseen", "new":
            images = np.load(f"{name}.npz")["images"]
            labels = np.arange(len(images)) % 2
            np.savez(f"{name}.npz", images=images // 4 + np.uint8(180 * labels)[:, None, None, None], labels=labels ^ (name == "new"))
        probe = self.audit("new", "--extractor lab/tiny --steps 10 --json")["utility"]["probe"]
        self.assertEqual((probe["real"] > 0.95, probe["synthetic"] < 0.05), (True, True), probe)
        self.assertIn("A linear probe", Path("audit.html").read_text())

    def test_score_as_eval_does(self):
        expected = self.agon("eval new.npz --data unseen.npz --all --extractor lab/tiny --extractor-size 98 --json")
        self.assertAlmostEqual(self.audit("new", "--extractor lab/tiny --json")["scores"]["fd"] / expected["fd"], 1, 3)
        self.assertIn("Quality: Frechet distance", Path("audit.html").read_text())
        self.assertIn("cannot get the model", self.audit("new", "--extractor lab/unknown", 3))
        self.assertIn("auditing without DINOv2", self.audit("new", HF_HUB_OFFLINE="1"))


class Training(Case):
    def test_heads_on_frozen_features(self):
        Path("heads.toml").write_text(HEADS)
        run = "train heads.toml --download lab/tiny --data real.npz --quiet --json --iterations"
        expected = self.agon(f"launch --ranks 3 --over grpc -- {run} 6 --out ranks")["weights_hash"]
        self.assertEqual([path for path, _ in self.hub.requests].count("/blob"), 1, "expected one download for all ranks")
        self.assertEqual(self.agon(f"{run} 6 --out one")["weights_hash"], expected)
        self.agon(f"{run} 1 --set discriminator.init_from=one --out tuned")
        self.agon("train --resume --out one --iterations 8 --quiet")
        self.score("--save-stats stats.npz --samples 60", samples="one")
        self.assertEqual(self.score("--samples 60", samples="one", data="stats.npz")["samples"], 60)

    def test_refusals_download_nothing(self):
        Path("heads.toml").write_text(HEADS)
        self.assertIn("loads only those whose hashes it knows", self.agon("serve heads.toml --sites 2 --listen 127.0.0.1:7432 --out s", 2))
        Path("generator.toml").write_text(HEADS.replace('generator.net = "auto"', "").replace("[discriminator]", "[generator]"))
        self.assertIn("only a discriminator", self.agon("plan generator.toml --data real.npz", 2))
        Path("dino").mkdir()
        Path("dino/config.json").write_text('{"model_type": "dinov2"}')
        Path("dino.toml").write_text(HEADS.replace("lab/tiny", "dino"))
        self.assertIn("reserved for scores", self.agon("plan dino.toml --data real.npz", 2))
        self.assertEqual(self.hub.requests, [])


class Automatic(Case):
    FAST = "--set run.threads=1 run.evaluate_every=0 run.sample_every=0"

    def images(self, name, side, channels=3, count=60):
        np.savez(name, x=np.random.default_rng(0).integers(256, size=(count, side, side, channels), dtype=np.uint8), y=np.arange(count) % 2)
        return f"--data {name}"

    def test_works_without_the_default_models(self):
        data = self.images("color.npz", 32)
        self.assertIn("without a pretrained backbone", self.agon(f"plan {data}", HF_HUB_OFFLINE="1"))
        self.assertIn("SHA-256", self.agon(f"plan {data}", 3), "expected the imitation to be told from the pinned model")
        for quiet in f"{data} --set discriminator.backbone=none", f"{data} --iterations 20", "--data real.npz":
            self.assertNotIn("backbone", self.agon(f"plan {quiet}", HF_HUB_OFFLINE="1"))
        data = self.images("few.npz", 32, count=6)  # The network's batches are then as small.
        self.assertIn("scoring with a small network", self.agon(f"eval few.npz {data}", HF_HUB_OFFLINE="1", AGON_CACHE="extractors"))

    def test_takes_a_backbone_by_name(self):
        train = f"--iterations 4 {self.FAST} discriminator.backbone=lab/tiny"
        for name, side, channels in ("gray", 16, 1), ("odd", 45, 3):
            self.assertIn("computing the frozen features", self.agon(f"train {self.images(name + '.npz', side, channels)} {train} --out {name}"))
        self.assertIn("1 or 3 channels", self.agon(f"train {self.images('five.npz', 16, 5)} {train} --out five", 2))
        self.assertIn("at least 8 x 8", self.agon(f"train {self.images('tiny.npz', 6)} {train} --out tiny", 2))
        self.assertIn("cannot get the model", self.agon(f"plan --data gray.npz {self.FAST} discriminator.backbone=lab/unknown", 3))

    def test_several_classes_get_an_auxiliary_classifier(self):
        pixels = np.random.default_rng(0).integers(256, size=(60, 32, 32, 3), dtype=np.uint8)

        def has_classifier(run, classes, settings=""):
            np.savez(f"{classes}.npz", x=pixels, y=np.arange(60) % classes)
            self.agon(f"train --data {classes}.npz --iterations 4 --out {run} {self.FAST} discriminator.backbone=lab/tiny {settings}")
            return 'term = "adc"' in Path(run, "config.toml").read_text()

        self.assertFalse(has_classifier("one", 1))
        self.assertFalse(has_classifier("unlabeled", 3, "gan.conditional=no"))
        for name in "md-gan", "md-gan-async", "ua-gan", "f2u", "fl-gan", "cyclic", "ren-serial", "lipizzaner":
            self.assertTrue(has_classifier(name, 3, f"algorithm.name={name} world.workers=4"), name)
        for source in "md-gan", "unlabeled":  # fine-tuning with other classes
            self.assertTrue(has_classifier(f"from-{source}", 5, f"generator.init_from={source} discriminator.init_from={source}"))

    def test_starts_without_heads_from_a_run_with_them(self):
        train = f"train {self.images('color.npz', 32)} --iterations 1 {self.FAST}"
        self.agon(f"{train} discriminator.backbone=lab/tiny --out heads")
        log = self.agon(f"{train} discriminator.backbone=none discriminator.init_from=heads --out plain")
        self.assertRegex(log, r"loaded (\d+) of \1 parameters")
        self.hub.requests.clear()
        log = self.agon(f"{train} discriminator.backbone=none discriminator.init_from=heads --out elsewhere", 2, HF_HUB_CACHE="empty")
        self.assertIn("add --download lab/tiny", log)
        self.assertEqual(self.hub.requests, [])

    def test_never_ignores_the_backbone(self):
        train = f"train {self.images('color.npz', 32)} --iterations 1 {self.FAST}"
        self.agon(f"{train} discriminator.backbone=lab/tiny --out heads")
        self.agon(f"{train} --out plain")
        for run, backbone in ("heads", "none"), ("heads", "lab/other"), ("plain", "lab/tiny"):
            self.assertIn("of a new run", self.agon(f"train --resume --out {run} --iterations 2 --set discriminator.backbone={backbone}", 2))
        self.assertIn("without a preset", self.agon("plan md-gan-strokes-mlp --set discriminator.backbone=lab/tiny", 2))

    def test_finds_a_models_folder_from_elsewhere(self):
        Path("lab/own").mkdir(parents=True)
        Path("lab/own/config.json").write_text(json.dumps(CONFIG))
        Path("lab/own/model.safetensors").write_bytes(safetensors(tiny_resnet()))
        Path("heads.toml").write_text(HEADS.replace("lab/tiny", "lab/own"))
        self.agon(f"train --data real.npz --iterations 1 {self.FAST} discriminator.backbone=lab/own --out runs/automatic")
        self.agon("train heads.toml --data real.npz --iterations 1 --out runs/written")
        os.chdir("runs")
        for run in "automatic", "written":
            self.agon(f"train --resume --out {run} --iterations 2")
        self.assertEqual(self.hub.requests, [])

    def test_keeps_the_heads_when_a_run_is_extended(self):
        self.agon(f"train --data real.npz --iterations 20 {self.FAST} discriminator.backbone=lab/tiny --out run")
        self.agon("train --resume --out run --iterations 40")
        self.assertIn("backbone_start = 0.225\n", Path("run/config.toml").read_text())  # after 9 iterations, as before

    def test_keeps_the_heads_when_a_run_is_extended_by_minutes(self):
        self.agon(f"train --data real.npz --iterations 2 {self.FAST} discriminator.backbone=lab/tiny discriminator.backbone_start=0.5 --out run")
        self.assertIn("with --iterations", self.agon("serve --resume --out run --minutes 0.1 --sites 1 --listen 127.0.0.1:1", 2))
        self.agon("train --resume --out run --minutes 0.1")
        iterations = int(re.search(r"^iterations = (\d+)", Path("run/config.toml").read_text(), re.MULTILINE)[1])  # as planned
        start = re.search(r"^backbone_start = (\S+)", Path("run/config.toml").read_text(), re.MULTILINE)[1]
        self.assertAlmostEqual(float(start) * iterations, 1)

    def test_continues_at_twice_the_size(self):
        for side, channels in (28, 1), (64, 3):
            data = self.images(f"{side}.npz", side, channels)
            self.agon(f"train {data} --iterations 1 {self.FAST} run.tflop=20 --out small{side}")
            log = self.agon(f"train {data} --size {2 * side} --iterations 1 {self.FAST} generator.init_from=small{side} "
                            f"discriminator.init_from=small{side} --out large{side}")
            counts = re.findall(r"loaded (\d+) of (\d+) parameters", log)
            self.assertEqual([int(loaded) > 0.9 * int(all) for loaded, all in counts], [True, True], log)
        self.agon(f"train {self.images('512.npz', 512, count=12)} --iterations 1 {self.FAST} --out largest")
        self.assertIn("at most 512 x 512", self.agon("plan --data 512.npz --size 513", 3))


class Sites(Case):
    def test_get_a_pinned_model_from_the_server(self):
        Path("heads.toml").write_text(HEADS.replace("lab/tiny", MOBILENET))
        plan = subprocess.run([BUILD / "bin/agon", "plan", "heads.toml", "--data", "real.npz"], capture_output=True, text=True, timeout=300)
        if "cannot get the model" in plan.stderr:
            self.skipTest(f"needs the model hub: {plan.stderr}")
        address = f"127.0.0.1:{reserve_port()}"
        serve = f"serve heads.toml --sites 1 --iterations 3 --listen {address} --out run --quiet"
        server = self.enterContext(subprocess.Popen([BUILD / "bin/agon", *serve.split()]))
        self.addCleanup(server.kill)
        log = self.agon(f"join {address} --data real.npz --trust-server --name a --out a", XDG_STATE_HOME=os.path.abspath("state"))
        self.assertIn(f"downloading {MOBILENET} from the server", log)
        self.assertEqual((server.wait(300), self.hub.requests), (0, []))

        # The files may also be in a folder with the model's name, where they are checked as well.
        Path("timm").mkdir()
        next(Path("cache").glob("*/snapshots/*")).rename(MOBILENET)
        self.agon("plan heads.toml --data real.npz", HF_HUB_OFFLINE="1")
        Path(MOBILENET, "config.json").write_text("{}")
        self.assertIn("is corrupt", self.agon("plan heads.toml --data real.npz", 3))


if __name__ == "__main__":
    unittest.main()
