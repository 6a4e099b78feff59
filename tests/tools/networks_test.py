#!/usr/bin/env python3
"""Trains graphs with tensor conditions, frozen layers and the layers of a plugin, through the program."""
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

BUILD = Path(sys.argv.pop(1)).resolve()
QUIET = "run.threads = 1\nrun.evaluate_every = 0\nrun.sample_every = 0\nworld.workers = 3\nalgorithm.batch_size = 4\n"
PAIRED = QUIET + """
[gan]
latent_dim = 0
condition_channels = 1
terms = ["l1 100"]
[generator]
learning_rate = 2e-2
layers = [{layer = "conv2d", out_channels = 8, kernel_size = 1}, {layer = "gelu", name = "hidden"},
          {layer = "cat", inputs = ["hidden", "condition"]}, {layer = "conv2d", out_channels = 3, kernel_size = 1}]
[discriminator]
penalty = "r1"
layers = [{layer = "cat", inputs = ["input", "condition"]},
          {layer = "conv2d", out_channels = 4, kernel_size = 3}, "silu", {layer = "conv2d", out_channels = 1, kernel_size = 3}]
"""
FROZEN = QUIET + """
gan.latent_dim = 4
generator.layers = ["linear 9", {layer = "linear", out_features = 256, frozen = true},
                    {layer = "reshape", height = 8, width = 8, channels = 4}, "tanh"]
discriminator.layers = ["flatten", {layer = "linear", out_features = 500, name = "backbone", frozen = true}, "relu", "linear 1"]
"""
# SGD keeps rounding errors small, where Adam would turn them into steps.
HEADS = QUIET + """
[gan]
latent_dim = 4
[generator]
optimizer = "sgd"
learning_rate = 0.05
layers = ["linear 256", {layer = "reshape", height = 8, width = 8, channels = 4}, "tanh"]
[discriminator]
optimizer = "sgd"
learning_rate = 0.05
penalty = "r1r2"
penalty_weight = 0.1
penalty_every = 2
layers = [{layer = "conv2d", out_channels = 24, kernel_size = 3, frozen = true}, {layer = "silu", frozen = true, name = "fine", output = true},
          {layer = "conv2d", out_channels = 8, kernel_size = 3, frozen = true}, {layer = "relu", name = "coarse"},
          {layer = "conv2d", out_channels = 1, kernel_size = 1, input = "fine", name = "a", output = true},
          {layer = "conv2d", out_channels = 1, kernel_size = 4, input = "coarse", name = "b", output = true},
          {layer = "flatten", input = "input"}, "linear 8", "leaky_relu 0.2", "linear 1"]
"""
TERMS = '{term="hinge",output="a",weight=0.5},{term="hinge",output="b"},{term="l1",output="fine"}'


def safetensors_header(path):
    data = Path(path).read_bytes()
    return json.loads(data[8:8 + int.from_bytes(data[:8], "little")])


def write_backbone(path, seed):
    values = np.random.default_rng(seed).normal(0, 0.1, 500 * 257).astype(np.float32)
    header = json.dumps({"backbone.weight": {"dtype": "F32", "shape": [500, 256], "data_offsets": [0, 512000]},
                         "backbone.bias": {"dtype": "F32", "shape": [500], "data_offsets": [512000, 514000]}}).ljust(248).encode()
    Path(path).write_bytes(len(header).to_bytes(8, "little") + header + values.tobytes())


class Case(unittest.TestCase):
    def setUp(self):
        os.chdir(self.enterContext(tempfile.TemporaryDirectory()))
        self.addCleanup(os.chdir, BUILD)
        mask = np.random.default_rng(0).integers(256, size=(300, 1, 8, 8), dtype=np.uint8)
        self.pairs = np.concatenate([255 - mask, mask // 2, mask, mask], 1)
        np.savez("pairs.npz", images=self.pairs)
        Path("paired.toml").write_text(PAIRED)
        Path("frozen.toml").write_text(FROZEN)

    def agon(self, command, code=0):
        done = subprocess.run([BUILD / "bin/agon", *command.split()], capture_output=True, text=True, timeout=300)
        self.assertEqual(done.returncode, code, done.stderr)
        return json.loads(done.stdout.splitlines()[-1]) if "--json" in command else done.stderr

    def train(self, arguments, launch=""):
        return self.agon(f"{launch} train {arguments} --data pairs.npz --device cpu --quiet --json")


class Conditions(Case):
    def test_learns_the_mapping(self):
        np.savez("masks.npz", images=self.pairs[:5, 3:])
        for algorithm in "md-gan", "fl-gan":
            with self.subTest(algorithm):
                self.train(f"paired.toml --iterations 300 --set algorithm.name={algorithm} --set generator.schedule=linear --out {algorithm}")
                self.agon(f"sample {algorithm} --count 5 --conditions masks.npz --out {algorithm}.npy")
                samples = np.load(f"{algorithm}.npy").astype(int)
                samples = samples if samples.shape[1] == 4 else samples.transpose(0, 3, 1, 2)
                np.testing.assert_array_equal(samples[:, 3], self.pairs[:5, 3])
                self.assertLess(np.abs(samples - self.pairs[:5]).mean(), 5)
        self.assertTrue(list(Path("md-gan/samples").glob("*.png")))
        self.assertIn("--conditions", self.agon("sample md-gan --count 5 --out x.npy", 2))
        self.agon("sample md-gan --count 1 --conditions pairs.npz --out x.png")
        self.assertEqual(Path("x.png").read_bytes()[25], 2, "expected RGB, without the condition as alpha")
        self.train("paired.toml --iterations 1 --set generator.init_from=md-gan --set discriminator.init_from=md-gan --out again")
        self.agon("eval md-gan --data pairs.npz --extractor random --samples 50")
        self.agon("export md-gan --out generator.onnx")

    def test_placement_and_resume(self):
        run = "paired.toml --set world.crash=[\"3:1\"] --set algorithm.local_steps=2 --iterations"
        expected = self.train(f"{run} 8 --out whole")["weights_hash"]
        self.assertEqual(self.train(f"{run} 8 --out ranks", "launch --ranks 4 --over grpc --")["weights_hash"], expected)
        self.train(f"{run} 5 --out parts")
        self.assertEqual(self.agon("train --resume --out parts --iterations 8 --quiet --json")["weights_hash"], expected)

    def test_refusals(self):
        for settings, message in [("algorithm.name=md-gan-async gan.terms=[]", "on the server, which has no conditions"),
                                  ("algorithm.discriminators=1 algorithm.swap_optimizer_state=reset", "a discriminator for each worker"),
                                  ("gan.conditional=yes", "a class or a tensor"),
                                  ("algorithm.kappa=2", "each worker gets its own batch"),
                                  ("gan.condition_channels=4", "expected at most 3"),
                                  ('gan.terms=["l2"]', 'gan.terms[0] "l2": unknown term "l2"; did you mean "l1"?'),
                                  ('gan.terms=[{term="l1",output="x"}]', 'the discriminator has no output "x"')]:
            with self.subTest(settings):
                self.assertIn(message, self.agon(f"plan paired.toml --data pairs.npz --set {settings}", 2))
        self.assertIn("the server must not see", self.agon("serve paired.toml --sites 2 --listen 127.0.0.1:7431 --out s", 2))
        Path("wrong.toml").write_text(PAIRED.replace('"hidden", "condition"', '"hiden", "condition"'))
        self.assertIn('wrong.toml line 14: generator.layers[2] "cat": unknown input "hiden"; did you mean "hidden"?',
                      self.agon("plan wrong.toml --data pairs.npz", 2))


class FrozenLayers(Case):
    def test_are_neither_sent_nor_checkpointed(self):
        write_backbone("backbone.safetensors", 1)
        run = "frozen.toml --set discriminator.frozen_weights=backbone.safetensors --set algorithm.swap_epochs=0.1 --iterations 6"
        summary = self.train(f"{run} --out one")
        swaps = summary["traffic"]["discriminators"]
        self.assertEqual(swaps["bytes"], swaps["messages"] * 501 * 4)
        self.assertLess(max(path.stat().st_size for path in Path("one/checkpoints").iterdir()), 100_000)
        self.assertEqual(self.train(f"{run} --out two", "launch --ranks 2 --over grpc --")["weights_hash"], summary["weights_hash"])
        self.assertIn("1.weight", safetensors_header("one/generator.safetensors"))
        self.agon("sample one --count 2 --out samples.npy")
        self.assertEqual(self.agon("plan frozen.toml --data pairs.npz --json")["frozen"], {"generator": 2560, "discriminator": 128500})
        self.train(f"{run} --set discriminator.init_from=one --out tuned")
        self.assertIn("would stay random", self.agon("plan frozen.toml --data pairs.npz --set generator.init_from=one", 2))

        write_backbone("backbone.safetensors", 2)
        self.assertNotEqual(self.train(f"{run} --out other")["weights_hash"], summary["weights_hash"])
        self.assertIn("frozen", self.agon("train --resume --out one --iterations 8", 3))
        self.assertIn("reads no file that the server names", self.agon(f"serve {run} --sites 2 --listen 127.0.0.1:7431 --out s", 2))


class SharedFeatures(Case):
    def setUp(self):
        super().setUp()
        Path("heads.toml").write_text(HEADS)

    def heads(self, out, settings="", terms=TERMS, launch="", iterations=6):
        """Returns the summary of a run, and its generator's weights."""
        summary = self.train(f"heads.toml --iterations {iterations} --out {out} --set gan.terms=[{terms}] {settings}", launch)
        file = Path(out, "generator.safetensors")
        data, (begin, end) = file.read_bytes(), safetensors_header(file)["0.weight"]["data_offsets"]
        return summary, np.frombuffer(data[8 + int.from_bytes(data[:8], "little"):][begin:end], np.float32)

    def test_equal_passes_through_the_whole_network(self):
        whole = ',{term="r1",output="a",weight=0,every=1000}'  # A penalty on a head keeps the network in one piece.
        without_moments = TERMS.rpartition(",{")[0]
        Path("ren.toml").write_text(HEADS.replace('name = "fine", output = true', 'name = "fine"'))
        for number, settings in enumerate(["algorithm.scatter=class-aware algorithm.local_steps=2", "algorithm.kappa=2",
                                           "algorithm.byzantine_workers=1 algorithm.attack=free-rider algorithm.scatter=class-aware",
                                           "algorithm.name=md-gan-async", "algorithm.name=fl-gan algorithm.round_iterations=2",
                                           "algorithm.name=fegan algorithm.round_iterations=2", "algorithm.name=ren-serial"]):
            terms = TERMS
            if "ren" in settings:  # Its server has no real samples.
                terms = without_moments
                Path("ren.toml").replace("heads.toml")
            with self.subTest(settings):
                _, expected = self.heads(f"whole{number}", settings, terms + whole)
                # In md-gan-async, the simulated time for the cache changes the order of the turns.
                for cache in [0] if "async" in settings else [0, 100]:
                    _, weights = self.heads(f"split{number}-{cache}", f"{settings} discriminator.feature_cache={cache}", terms)
                    np.testing.assert_allclose(weights, expected, atol=2e-6)
                _, other = self.heads(f"other{number}", settings, terms.replace("0.5", "0.6"))
                self.assertGreater(np.abs(other - expected).max(), 2e-5, "expected the heads to matter")

    def test_the_backbone_runs_once_for_each_generated_sample(self):
        def flops(settings):
            plan = self.agon(f"plan heads.toml --data pairs.npz --json --iterations 1000 --set gan.terms=[{TERMS}] {settings}")
            return plan["flops"]["per_iteration"]
        forward = 12 * 2 * (6 * 6 * 9 * 4 * 24 + 4 * 4 * 9 * 24 * 8)  # of all workers' batches
        once = flops("algorithm.scatter=class-aware")
        self.assertAlmostEqual((flops("algorithm.scatter=class-aware discriminator.feature_cache=0") - once) / forward, 1, delta=0.1)
        self.assertAlmostEqual((flops("algorithm.kappa=3") - once) / forward, 1, delta=0.1)

    def test_late_start(self):
        never = [self.heads(f"never{i}", "discriminator.backbone_start=1", TERMS.replace("0.5", weight))[0] for i, weight in enumerate(("0.5", "9"))]
        self.assertEqual(never[0]["weights_hash"], never[1]["weights_hash"])
        late = "discriminator.backbone_start=0.5 algorithm.scatter=class-aware run.checkpoint_every=1 run.keep_checkpoints=9"
        expected = self.heads("late", late, iterations=8)[0]
        planned = self.agon(f"plan heads.toml --data pairs.npz --json --iterations 8 --set gan.terms=[{TERMS}] {late}")
        self.assertEqual(planned["flops"]["per_iteration"], expected["flops"]["per_iteration"])
        self.assertGreater(expected["flops"]["per_iteration"], 5 * never[0]["flops"]["per_iteration"])
        self.assertEqual(self.heads("ranks", late, launch="launch --ranks 4 --over grpc --", iterations=8)[0]["weights_hash"], expected["weights_hash"])
        for kept in 6, 2:
            for path in sorted(Path("late/checkpoints").glob("iteration-*"))[kept:]:
                path.unlink()
            resumed = self.agon("train --resume --out late --quiet --json")
            self.assertEqual((resumed["weights_hash"], resumed["flops"]), (expected["weights_hash"], expected["flops"]))
        self.assertIn("set it to 0", self.agon("plan frozen.toml --data pairs.npz --set discriminator.backbone_start=0.5", 2))


class Plugin(Case):
    def test_layer_and_term(self):
        Path("mine.so").symlink_to(BUILD / "lib/liblayer_and_term.so")
        plugin = "--plugin ./mine.so"
        Path("mine.toml").write_text(FROZEN.replace('"linear 9"', '"linear 9", "squared_relu"') + 'gan.terms = ["total-variation 0.1"]')
        self.assertIn('unknown layer "squared_relu"', self.agon("plan mine.toml --data pairs.npz", 2))
        self.train(f"mine.toml --iterations 3 --out run {plugin}")
        self.agon(f"sample run --count 2 --out samples.npy {plugin}")
        self.agon(f"export run --out generator.onnx {plugin}")


if __name__ == "__main__":
    unittest.main()
