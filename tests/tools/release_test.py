#!/usr/bin/env python3
"""What releases and audits let pass, and what a model's file can make agon allocate.

    release_test.py BUILD [TEST...]     a folder with bin/agon
"""
import json
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools/dev/lib"))
import interpreter  # noqa: E402

interpreter.require_or_skip("numpy")
import numpy as np  # noqa: E402

BUILD = Path(sys.argv.pop(1)).absolute()
AUDIT = "--steps 10 --samples 100 --max-workers 0 --extractor none --threads 1"
TRAIN = "train --iterations 2 --device cpu --quiet --set run.threads=1"
RANDOM = np.random.default_rng(0)


def noise(*shape):
    return RANDOM.integers(0, 256, shape, np.uint8)


def read_tensors(path):
    """Returns the tensors of a safetensors file of floats, and its metadata without the checksums."""
    data = Path(path).read_bytes()
    start = 8 + int.from_bytes(data[:8], "little")
    header = json.loads(data[8:start])
    metadata = {key: value for key, value in header.pop("__metadata__").items() if "checksum" not in key}
    return {name: np.frombuffer(data[start:][slice(*one["data_offsets"])], "<f4").reshape(one["shape"]) for name, one in header.items()}, metadata


def write_tensors(path, tensors, metadata):
    header, data = {"__metadata__": metadata}, b""
    for name, values in tensors.items():
        header[name] = {"dtype": "F32", "shape": values.shape, "data_offsets": [len(data), len(data) + 4 * values.size]}
        data += values.astype("<f4").tobytes()
    text = json.dumps(header).encode()
    Path(path).parent.mkdir(exist_ok=True)
    Path(path).write_bytes(len(text).to_bytes(8, "little") + text + data)


def files_of(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


class Case(unittest.TestCase):
    def setUp(self):
        os.chdir(self.enterContext(tempfile.TemporaryDirectory()))
        self.addCleanup(os.chdir, BUILD)

    def agon(self, words, code=0):
        """Returns the JSON result if `words` ask for one, and else all that agon printed."""
        done = subprocess.run([BUILD / "bin/agon", *words.split()], capture_output=True, text=True, timeout=300,
                              env=dict(os.environ, AGON_CACHE="cache", OMP_NUM_THREADS="1"))
        self.assertEqual(done.returncode, code, done.stderr)
        return json.loads(done.stdout.splitlines()[-1]) if "--json" in words else done.stdout + done.stderr


class Verdicts(Case):
    def test_the_test_split_is_searched_if_the_training_images_are_unknown(self):
        images, labels = noise(200, 8, 8), np.arange(200) % 2
        np.savez("data.npz", images=images, labels=labels)
        self.agon(f"{TRAIN} run.evaluate_every=0 --data data.npz --hold-out no --workers 1 --out run")
        self.agon("sample run --count 100 --out samples.npy")
        np.savez("copied.npz", images=images, labels=labels, test_images=np.load("samples.npy")[..., 0], test_labels=labels[:100])
        tensors, metadata = read_tensors("run/generator.safetensors")
        write_tensors("g.safetensors", tensors, {**metadata, "provenance": ""})
        for data, verdict in ("data.npz", "review"), ("copied.npz", "fail"):  # The release draws samples.npy again.
            self.assertIn(f"verdict is {verdict}", self.agon(f"release g.safetensors --data {data} {AUDIT} --fail-on review --out release", 5))

    def test_fewer_samples_improve_no_verdict(self):
        random = np.random.default_rng(1)
        for name in "data", "unseen":
            np.savez(name, images=random.integers(0, 256, (400, 8, 8), np.uint8), labels=np.arange(400) % 2)
        self.agon(f"{TRAIN} run.evaluate_every=0 --data data.npz --hold-out no --workers 1 --out run")
        few, many = f"--unseen unseen.npz {AUDIT}", AUDIT.replace("--samples 100", "--samples 2000")

        self.assertEqual(self.agon(f"audit run {few} --json")["verdict"], "pass")
        self.assertIn("so few samples", self.agon(f"release run {few} --fail-on review --out release", 5))

        self.assertEqual(self.agon(f"audit run {many} --json")["verdict"], "review")  # There are no unseen images.
        for words, code in (f"audit run {few}", 0), (f"release run {few} --fail-on review --out release", 5):
            self.assertIn("2,000 samples gave the verdict review", self.agon(words, code))
        self.assertIn("verdict is review", self.agon("export run --out model/"))

        self.assertEqual(self.agon(f"audit run --unseen unseen.npz {many} --json")["verdict"], "pass")
        self.assertEqual(self.agon(f"release run {few} --out release --json")["verdict"], "pass")


class Teachers(Case):
    def train(self, name, contrast, count, steps):
        """Trains on images whose class adds `contrast` to their brightness. Without that, a teacher can only memorize."""
        random = np.random.default_rng(count)
        for file in name, "unseen":
            labels = np.arange(count) % 2
            images = random.integers(0, 256 - contrast, (count, 4, 4)) + contrast * labels[:, None, None]
            np.savez(f"{file}.npz", images=images.astype(np.uint8).repeat(3, 1).repeat(3, 2), labels=labels)
        self.agon(f"{TRAIN} run.evaluate_every=0 teacher.steps={steps} --data {name}.npz --hold-out no --workers 1 --out {name}")

    def test_a_teacher_that_memorizes_is_not_released(self):
        self.train("run", contrast=0, count=60, steps=400)
        result = self.agon(f"audit run --unseen unseen.npz {AUDIT} --json")
        self.assertGreater(result["membership"]["teacher"]["auc"], 0.7)
        self.assertIn(("review", "An attack on the teacher reveals"), [(one["verdict"], one["text"][:32]) for one in result["reasons"]])
        self.agon(f"release run --with-teacher --out release {AUDIT}")  # This audit cannot attack the teacher.
        self.assertNotIn("teacher.safetensors", os.listdir("release"))
        self.assertIn("left out, because an attack on the teacher reveals", Path("release/README.md").read_text())
        self.assertNotIn("missing", self.agon("sample release --count 2 --out x.npz"))

        self.agon("export run --with-teacher --out model/")
        self.assertNotIn("teacher.safetensors", os.listdir("model"))
        self.assertIn("attack on the teacher", self.agon("export run/teacher.safetensors --out teacher.onnx", 5))
        self.agon("export run/teacher.safetensors --out teacher.onnx --allow-leaks")
        self.assertIn(b"allowed_leaks", Path("teacher.onnx").read_bytes())

        # The training images with soft labels leak them too.
        real = np.load("run.npz")
        np.savez("soft.npz", **real, soft_labels=np.eye(2)[real["labels"]])
        result = self.agon("audit soft.npz --data run.npz --unseen unseen.npz --steps 300 --threads 1 --json")
        self.assertTrue(result["membership"]["soft_labels"]["flagged"])
        self.assertIn("soft labels or masks reveals", str(result["reasons"]))

    def test_only_the_audited_teacher_is_shared(self):
        self.train("run", contrast=60, count=200, steps=60)
        self.assertIn("FedAvg is the better tool", self.agon(f"release run --unseen unseen.npz --out release {AUDIT}"))
        self.assertRegex(Path("release/README.md").read_text(), "(?s)teacher has seen real images.*verdict is")
        self.assertIn("teacher.safetensors", Path("release/SHA256SUMS").read_text())
        self.agon("export run --out model/")
        self.assertIn("verdict is", Path("model/README.md").read_text())
        for source in "run", "model":
            self.agon(f"sample {source} --count 20 --out {source}-samples.npz")
        np.testing.assert_array_equal(*(np.load(f"{source}-samples.npz")["soft_labels"] for source in ("run", "model")))

        tensors, metadata = read_tensors("run/teacher.safetensors")
        write_tensors("run/teacher.safetensors", {**tensors, "0.weight": 2 * tensors["0.weight"]}, metadata)
        self.assertIn("not been audited", self.agon("export run --out model/"))
        task = json.loads(metadata["task"])
        for changed, changes, says in (({**tensors, "0.weight": np.nan * tensors["0.weight"]}, {}, "cannot load the teacher"),
                                       (tensors, {"classes": 1 << 24}, "do not fit its task"), (tensors, {"height": 13}, "expected a teacher for"),
                                       (tensors, {"height": 1 << 16, "width": 1 << 16}, "cannot load the teacher")):
            write_tensors("run/teacher.safetensors", changed, {**metadata, "task": json.dumps({**task, **changes})})
            for words in "export run --out other/", f"release run --out other {AUDIT}", f"audit run {AUDIT}":
                self.assertIn(says, self.agon(words, 3))
        os.remove("run/teacher.safetensors")
        for words in "sample run --count 2 --out x.npz", f"audit run {AUDIT}":
            self.assertIn("teacher.safetensors is missing", self.agon(words, 3))
        self.agon("sample run --count 2 --out x.npz --no-teacher")
        self.agon("export run --out model/")
        self.agon("sample model --count 2 --out x.npz")
        self.assertNotIn("teacher.safetensors", os.listdir("model"))

        tensors, metadata = read_tensors("release/model.safetensors")
        write_tensors("release/model.safetensors", tensors, {**metadata, "provenance": json.dumps({**json.loads(metadata["provenance"]), "workers": 7})})
        self.assertIn("was trained on other data", self.agon("release release --samples 4 --out other", 3))

    def test_soft_labels_are_audited_in_every_format(self):
        self.train("run", contrast=60, count=100, steps=60)
        results = []
        for out in "x.safetensors", "x.npz", "x/", "classes/ --layout classes":
            self.agon(f"sample run --count 40 --out {out}")
            results.append(self.agon(f"audit {out.split()[0]} --data run.npz --unseen unseen.npz --steps 10 --threads 1 --json"))
            self.assertIn("soft_labels", results[-1]["membership"], out)
            self.assertNotIn("not audited", str(results[-1]["reasons"]))
        for result in results[1:3]:
            self.assertEqual(result["membership"], results[0]["membership"])
        self.assertEqual(*(self.agon(f"eval x.{kind} --data run.npz --extractor random --json")["fd"] for kind in ("npz", "safetensors")))
        os.remove("x/0000000.png")
        self.assertIn("do not match the samples", self.agon("audit x --data run.npz --steps 10 --threads 1"))


class Limits(Case):
    def peak_mib(self, words, code):
        """Returns the peak resident memory of agon, and what it printed to stderr."""
        process = subprocess.Popen(["timeout", "300", BUILD / "bin/agon", *words.split()], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
        with process.stderr:
            message = process.stderr.read()
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        self.assertEqual(process.returncode, code, message)
        return usage.ru_maxrss / 1024, message

    def check_refused(self, words, reason):
        peak, message = self.peak_mib(words, 3)
        self.assertIn(reason, message)
        self.assertLess(peak, 500)

    def write_generator(self, layers, **metadata):
        """Writes a model folder whose generator makes 8 x 8 images, and then applies `layers`."""
        start = ["linear 64", {"layer": "reshape", "height": 8, "width": 8, "channels": 1}]
        write_tensors("model/model.safetensors", {"0.weight": np.ones((64, 4)), "0.bias": np.zeros(64)},
                      {"kind": "agon generator", "latent": "4", "classes": "0", "layers": json.dumps(start + layers), **metadata})

    def test_a_small_generator_file_cannot_ask_for_much(self):
        np.save("real.npy", noise(30, 8, 8))
        grown, shrunk = ({"layer": "interpolate", "size": size} for size in (40000, 8))
        for layers, metadata, reason in (
                (["flatten", "linear 16000000"], {}, "the file holds only 320"),
                (["flatten", {"layer": "linear", "out_features": 16000000, "frozen": True}], {}, "the file holds only 320"),
                ([grown, shrunk], {}, "for one sample"),
                ([{"layer": "interpolate", "size": size, "mode": "bilinear"} for size in ([1, 40000], [40000, 1])] + [shrunk], {}, "for one sample"),
                ([{"layer": "interpolate", "size": 4000}], {}, "too few for samples"),
                ([], {"classes": str(1 << 24)}, "too few for samples")):
            self.write_generator(layers, **metadata)
            for words in ("sample model --count 100 --out x.npy", "export model --out x.onnx", "release model --out release",
                          "eval model --data real.npy --extractor random", "audit model --data real.npy --extractor none",
                          "project model real.npy --out x.npz"):
                with self.subTest(layers=layers, words=words):
                    self.check_refused(words, reason)

    def test_batches_shrink_for_large_activations(self):
        self.write_generator([{"layer": "interpolate", "size": size} for size in (4000, 8)])  # 61 MiB a sample
        self.assertLess(self.peak_mib("sample model --count 40 --device cpu --out x.npy", 0)[0], 1500)
        self.assertEqual(len(np.load("x.npy")), 40)

    def test_a_small_backbone_cannot_ask_for_much(self):
        np.save("real.npy", noise(30, 16, 16))
        block = "encoder.layer.0."
        linears = [f"attention.attention.{name}" for name in ("query", "key", "value")] + ["attention.output.dense", "mlp.fc1", "mlp.fc2"]
        tensors = {"embeddings.patch_embeddings.projection.weight": np.ones((4, 3, 1, 1)), "layernorm.weight": np.ones(4),
                   **{f"{block}{name}.weight": np.ones((4, 4)) for name in linears}, **{f"{block}norm{i}.weight": np.ones(4) for i in (1, 2)}}
        config = {"model_type": "dinov2", "patch_size": 1, "num_attention_heads": 1, "layer_norm_eps": 1e-6}
        write_tensors("backbone/model.safetensors", tensors, {})
        Path("backbone/config.json").write_text(json.dumps(config))
        self.check_refused("eval real.npy --data real.npy --extractor backbone --extractor-size 200", "for one sample")  # 40,000 tokens
        write_tensors("backbone/model.safetensors", {**tensors, "embeddings.patch_embeddings.projection.weight": np.ones((1, 3, 18000, 1))}, {})
        self.check_refused("eval real.npy --data real.npy --extractor backbone", "square kernel")

    def test_a_small_feature_extractor_cannot_ask_for_much(self):
        np.savez("real.npz", images=noise(120, 8, 8), labels=np.arange(120) % 2)
        self.agon("extractor --data real.npz --epochs 1 --out good.safetensors")
        metadata = read_tensors("good.safetensors")[1]
        for layers, reason in ((["flatten", "linear 16000000", "linear 2"], "the file holds only"),
                               ([{"layer": "interpolate", "size": 200}, "flatten", "linear 2"], "at most 4096 features")):
            card = json.dumps({**json.loads(metadata["card"]), "layers": json.dumps(layers)})
            write_tensors("bad.safetensors", {"2.weight": np.ones((2, 40000)), "2.bias": np.ones(2)}, {**metadata, "card": card})
            self.check_refused("eval real.npz --data real.npz --extractor bad.safetensors", reason)


if __name__ == "__main__":
    unittest.main()
