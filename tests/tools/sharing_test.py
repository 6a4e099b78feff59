#!/usr/bin/env python3
"""What exports and releases let leave, and what their files hold.

    sharing_test.py BUILD [TEST...]     a folder with bin/agon
"""
import html
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools/dev/lib"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))
import interpreter  # noqa: E402
from ports import reserve_port  # noqa: E402

interpreter.require_or_skip("numpy", "onnxruntime", "markdown_it")
import numpy as np  # noqa: E402
import onnxruntime  # noqa: E402
from markdown_it import MarkdownIt  # noqa: E402

BUILD = Path(sys.argv.pop(1)).absolute()
AUDIT = "--steps 10 --samples 100 --max-workers 0 --extractor none --threads 1"
TRAIN = "train --iterations 2 --workers 1 --hold-out no --device cpu --quiet --out run --set run.threads=1 run.evaluate_every=0"
SAMPLE_LEAK = "Somebody who has a real image and the samples can tell slightly better than by guessing whether it was in the training data (AUC 0.58)."
SOFT_LABEL_LEAK = "An attack on the samples' soft labels or masks reveals who was in the training data (AUC 0.58)."


def noise(*shape, seed=0):
    return np.random.default_rng(seed).integers(0, 256, shape, np.uint8)


def metadata_of(path):
    if path.endswith(".onnx"):
        return onnxruntime.InferenceSession(path).get_modelmeta().custom_metadata_map
    data = Path(path).read_bytes()
    return json.loads(data[8:8 + int.from_bytes(data[:8], "little")])["__metadata__"]


def edit_json(path, drop=(), **changes):
    contents = {**json.loads(Path(path).read_text()), **changes}
    Path(path).write_text(json.dumps({key: value for key, value in contents.items() if key not in drop}))


class Case(unittest.TestCase):
    launcher = ()

    def setUp(self):
        os.chdir(self.enterContext(tempfile.TemporaryDirectory()))
        self.addCleanup(os.chdir, BUILD)

    def agon(self, words, code=0, *more):
        done = subprocess.run([*self.launcher, BUILD / "bin/agon", *words.split(), *more], capture_output=True, text=True, timeout=300,
                              env=dict(os.environ, AGON_CACHE="cache", OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1"))
        self.assertEqual(done.returncode, code, done.stderr)
        return done.stdout + done.stderr

    def train(self, more="", **arrays):
        np.savez("data.npz", **{"images": noise(120, 8, 8), "labels": np.arange(120) % 2, **arrays})
        self.agon(f"{TRAIN} {more} --data data.npz")


class Leaks(Case):
    def train(self, more="", **arrays):
        """Trains a generator that ignores its input, so that an audit draws the same image as `agon sample`."""
        layers = '[{layer="scale",factor=0},{layer="linear",out_features=64},{layer="reshape",height=8,width=8,channels=1},"tanh"]'
        super().train(f"generator.layers={layers} {more}", **arrays)

    def fail_audit(self, source):
        """Audits `source` against data that hold its samples."""
        self.agon(f"sample {source} --count 100 --out samples.npy")
        np.savez("copies.npz", images=np.concatenate([noise(120, 8, 8), np.load("samples.npy")[..., 0]]), labels=np.arange(220) % 2)
        self.assertIn("Verdict: fail", self.agon(f"audit {source} --data copies.npz {AUDIT}"))

    def store_finding(self, reason):
        """Leaves a verdict.json that states a leak only among its reasons, as agon 0.1.0 does."""
        self.agon(f"audit run {AUDIT}")
        edit_json("run/verdict.json", drop=("audits", "attacks"), verdict="review", reasons=[reason])

    def assert_refused(self, source, says, code=5):
        for words in f"export {source} --out no.onnx", f"export {source} --out no/":
            self.assertIn(says, self.agon(words, code))
        self.assertEqual(list(Path().glob("*no*")), [])

    def test_every_way_out_obeys_a_failed_audit(self):
        self.train()
        self.fail_audit("run")
        self.agon(f"audit run {AUDIT.replace('100', '200')}")  # It has more samples, and finds nothing.
        os.symlink("run/generator.safetensors", "link.safetensors")
        for source in "run", "run/generator.safetensors", "link.safetensors", max(Path("run/checkpoints").iterdir()):
            self.assert_refused(source, "the samples copy training images")
        self.assertIn("--allow-leaks", self.agon(f"release run --force --out no {AUDIT}", 5))
        self.agon("export run --force --with-teacher --out no/", 5)

        self.agon("export run --out g.onnx --allow-leaks")
        self.assertEqual(json.loads(metadata_of("g.onnx")["allowed_leaks"]), ["the samples copy training images"])
        self.agon(f"release run --out no --allow-leaks --fail-on fail {AUDIT}", 5)
        for words, folder in ("export run --out model/", "model"), (f"release run --out release {AUDIT}", "release"):
            self.agon(f"{words} --allow-leaks")
            self.assertRegex(Path(folder, "README.md").read_text(), r"(?s)`--allow-leaks`, although the samples copy.*verdict is \*\*fail")
            self.assert_refused(folder, "the samples copy training images")

        os.remove("run/verdict.json")
        self.agon("export run --out g.onnx")
        self.assertNotIn("audit", metadata_of("g.onnx"))

    def test_a_leak_holds_for_other_weights_until_they_are_audited(self):
        self.train()
        self.fail_audit("run")
        failed = max(Path("run/checkpoints").iterdir())
        self.agon("train --resume --out run --iterations 3 --quiet")
        self.assert_refused("run", "Run agon audit on these weights, with the training data and at least 100 samples")
        np.savez("other.npz", images=noise(120, 8, 8, seed=1), labels=np.arange(120) % 2)
        self.agon(f"audit run --data other.npz {AUDIT}")
        self.assert_refused("run", "other weights")
        self.agon(f"release run --data other.npz --force --out no {AUDIT}", 5)
        self.agon(f"audit run {AUDIT.replace('100', '20')}")
        self.assert_refused("run", "other weights")
        self.agon(f"audit run {AUDIT}")
        self.agon("export run --out model/")
        self.agon("export model --out g.onnx")
        self.assert_refused(failed, "that verdict stands")

    def test_an_audit_with_other_data_hides_no_reason(self):
        self.train()
        self.agon(f"audit run {AUDIT}")
        first = json.loads(Path("run/verdict.json").read_text())
        np.savez("other.npz", images=noise(120, 8, 8, seed=1), labels=np.arange(120) % 2)
        self.assertIn("not exactly those", self.agon(f"audit run --data other.npz {AUDIT}"))
        self.assertEqual((first["verdict"], json.loads(Path("run/verdict.json").read_text())["reasons"]), ("review", first["reasons"]))

    def test_audits_of_a_model_and_of_a_single_file_are_kept(self):
        self.train()
        self.agon("export run --out model/")
        shutil.copy("run/generator.safetensors", "g.safetensors")
        for source in "model", "g.safetensors":
            self.fail_audit(source)
            self.assert_refused(source, "the samples copy training images")

    def test_a_weak_attack_on_the_samples_counts(self):
        self.train()
        self.store_finding(SAMPLE_LEAK)
        self.agon(f"audit run {AUDIT.replace('100', '200')}")
        self.assert_refused("run", "an attack on the samples reveals")
        self.agon(f"release run --out no {AUDIT}", 5)

    def test_soft_labels_that_leak_are_left_out(self):
        self.train("teacher.steps=2")
        self.store_finding(SOFT_LABEL_LEAK)
        self.agon("export run --out g.onnx")
        self.agon("export run/teacher.safetensors --out no.onnx", 5)
        for n, flags in enumerate(["", "--allow-leaks"]):
            self.agon(f"release run --with-teacher --out {n} {flags} {AUDIT}")
            self.assertEqual("soft_labels" in Path(f"{n}/samples/dataset.json").read_text(), bool(flags))
            self.assertEqual(os.path.exists(f"{n}/teacher.safetensors"), bool(flags))
            self.assertIn("an attack on the teacher's soft labels", Path(f"{n}/README.md").read_text())

    def test_a_record_that_cannot_be_read_or_written_stops(self):
        self.train()
        for damaged in '{"verdict": "fa', '{"verdict": "fail"}', "[]":
            Path("run/verdict.json").write_text(damaged)
            self.assert_refused("run", "remove it and run agon audit", 3)
        self.agon(f"audit run {AUDIT}", 3)
        os.remove("run/verdict.json")
        self.agon(f"audit run {AUDIT}")
        self.agon("export run --out g.onnx")

        os.chmod("run", 0o555)
        self.addCleanup(os.chmod, Path("run").absolute(), 0o755)
        self.launcher = ["setpriv", "--bounding-set=-dac_override"] if os.geteuid() == 0 else []
        self.assertIn("cannot be recorded", self.agon(f"audit run {AUDIT} --out audit.html", 2))


class SmallSites(Case):
    def test_unseen_images_may_have_classes_that_a_site_lacks(self):
        os.mkdir("sites")
        for seed, (path, labels) in enumerate({"sites/big": "abc" * 40, "sites/small": "c" * 10, "unseen": "abc" * 20}.items()):
            np.savez(path, images=noise(len(labels), 8, 8, seed=seed), labels=list(labels))
        self.agon(f"{TRAIN.replace('--workers 1', '')} data.sites=sites")
        shutil.copy("run/generator.safetensors", "g.safetensors")
        self.agon("sample run --count 100 --out samples.safetensors")
        self.agon(f"{TRAIN.replace('--out run', '--out alone')} --data sites/small.npz")
        for source in "g.safetensors", "samples.safetensors", "alone":
            flags = AUDIT.replace("--samples 100", "") if source.startswith("samples") else AUDIT
            output = self.agon(f"audit {source} --data sites/small.npz --unseen unseen.npz {flags} --json")
            result = json.loads(output.splitlines()[0])
            attack = result["membership"]["nearest_neighbor"]
            self.assertEqual((attack["members"], attack["non_members"], attack["lower_bound"]), (10, 20, False), source)


class Cards(Case):
    def test_an_edited_card_stays(self):
        self.train()
        card = Path("model/README.md")
        for has_checksum in True, False:
            self.agon("export run --out model/ --description First")
            self.agon("export run --out model/ --description Second")
            if not has_checksum:
                edit_json("model/config.json", drop=["card_sha256"])
            card.write_text(card.read_text().replace("tags:", "license: mit\ntags:"))
            before = {path: path.read_bytes() for path in Path("model").iterdir()}
            self.assertIn("edited; move it away", self.agon("export run --out model/", 2))
            self.assertEqual({path: path.read_bytes() for path in Path("model").iterdir()}, before)
            card.rename("mine.md")
            self.agon("export run --out model/")

    def test_names_and_texts_are_shown_as_they_are(self):
        names = ["_a_", "__b__", "~~c~~", "R&amp;D", "<b>x</b>", "a\\|b", "`d`", "[e](f)", "![g](h)", "*i*", "$j$", "&#35;", "z\\"]
        lines = ["# one", "1. two", "- three_", "> four", "===", "    five_six_ <!-- x", "```"]
        self.train(labels=np.array(names)[np.arange(120) % len(names)])
        self.agon("export run --out model/ --description", 0, "\n".join(lines))
        page = MarkdownIt().enable(["table", "strikethrough"]).render(Path("model/README.md").read_text())
        shown = html.unescape(re.sub("<[^>]*>", "", page))
        self.assertEqual([text for text in names + lines if text.strip() not in shown], [])


class Values(Case):
    def test_a_model_holds_no_persons_attribute(self):
        weights = 60. + np.arange(120) % 30
        weights[:6], weights[6] = 213.25, 41.75  # Six images of one patient are the only ones of their class.
        self.train(attributes=weights[:, None], attribute_names=["weight"], labels=np.arange(120) < 6)
        checkpoint = max(Path("run/checkpoints").iterdir())
        for words in "run --out model/", "run --out g.onnx", f"{checkpoint} --out early/":
            self.agon(f"export {words}")
        stored = {metadata_of(file)["annotations"] for file in ("run/generator.safetensors", "model/model.safetensors", "early/model.safetensors", "g.onnx")}
        self.assertEqual(len(stored), 1)
        info = json.loads(stored.pop())
        self.assertEqual([info["attributes"][0][end] for end in ("low", "high")], [50, 170])  # The mean is 81, and the deviation 32.
        np.testing.assert_allclose([one["means"][0] - weights.mean() for one in info["components"]], [-10, 90])
        for n, source in enumerate(["run", checkpoint]):
            self.agon(f"sample {source} --count 200 --out {n}.npz")
        np.testing.assert_array_equal(np.load("0.npz")["attributes"], np.load("1.npz")["attributes"])

    def test_a_site_sends_no_persons_attribute(self):
        os.mkdir("sites")
        for name, weights, groups in ("a", np.r_[213.25, 60 + np.arange(39)], np.arange(40)), ("b", np.full(10, 73.375), np.zeros(10, int)):
            np.savez(f"sites/{name}.npz", images=noise(len(groups), 8, 8, seed=len(groups)), groups=groups,
                     attributes=weights[:, None], attribute_names=["weight"])
        address = f"127.0.0.1:{reserve_port()}"
        joins = [f"join {address} --data sites/{name}.npz --name {name} --out {name} --hold-out no --trust-server" for name in "ab"]
        joins = [join + re.search(r" --consent names-\w+", self.agon(join, 2))[0] for join in joins]
        with ThreadPoolExecutor() as pool:
            list(pool.map(self.agon, [f"serve --sites 2 --listen {address} --iterations 2 --out run", *joins]))
        sent = [json.loads(json.loads(site)["annotations"]) for site in json.loads(Path("run/.sites").read_text())]
        self.assertEqual([[site["attributes"][0][end] for end in ("low", "high")] for site in sent], [[60, 150], [70, 70]])
        self.assertNotRegex(str(sent), r"213\.25|73\.37")

    def test_the_range_of_floats_is_rounded_except_in_a_run_that_has_the_exact_one(self):
        images = np.random.default_rng(0).uniform(500, 900, (120, 1, 8, 8)).astype(np.float32)
        images[0, 0, 0, :2] = 2132.5, 417.5
        self.train(images=images)
        self.assertEqual(json.loads(metadata_of("run/generator.safetensors")["units"])["windows"], [[400, 2200]])
        shutil.rmtree("run")
        self.train("data.exact_range=true", images=images)
        config = Path("run/config.toml")
        config.write_text(config.read_text().replace("exact_range = true", ""))  # as agon 0.1.0 writes it
        self.assertNotIn("not exactly those", self.agon(f"audit run {AUDIT}"))
        self.agon("train --resume --out run --iterations 3 --quiet")
        self.assertEqual(json.loads(metadata_of("run/generator.safetensors")["units"])["windows"], [[417.5, 2132.5]])


class Programs(Case):
    def export(self, layers, shape, weight):
        """Writes a program's model with one `weight`, and returns the function of its ONNX export."""
        metadata = {"kind": "agon generator", "latent": str(shape[0]), "classes": "0", "layers": json.dumps(layers),
                    "inputs": '["input"]', "input_shapes": json.dumps([shape])}
        header = json.dumps({"__metadata__": metadata, "0.weight": {"dtype": "F32", "shape": weight.shape, "data_offsets": [0, 4 * weight.size]}}).encode()
        Path("g.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + weight.astype("<f4").tobytes())
        self.agon("export g.safetensors --out g.onnx")
        session = onnxruntime.InferenceSession("g.onnx")
        return lambda x: session.run(None, {session.get_inputs()[0].name: x.astype(np.float32)})[0]

    def test_an_image_is_that_of_agon_sample(self):
        layers = ["linear 64 bias=false", {"layer": "reshape", "height": 8, "width": 8, "channels": 1}]
        generate = self.export(layers, [4, 1, 1], np.random.default_rng(0).normal(size=(64, 4)))
        self.agon("sample g.safetensors --count 8 --out x.npz")
        samples = np.load("x.npz")
        np.testing.assert_allclose((generate(samples["latents"])[:, 0] + 1) * 127.5, samples["arr_0"][..., 0], atol=0.51)

    def test_scores_are_not_clipped(self):
        for channels, stride, largest in (3, 1, 1), (3, 2, 3), (1, 1, 3), (5, 1, 3):
            apply = self.export([f"conv2d {channels} kernel_size=1 stride={stride} bias=false"], [3, 8, 8], np.ones((channels, 3, 1, 1)))
            self.assertEqual(apply(np.ones((1, 3, 8, 8))).max(), largest)


if __name__ == "__main__":
    unittest.main()
