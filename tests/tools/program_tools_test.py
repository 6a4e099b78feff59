#!/usr/bin/env python3
"""A program's scores, checkpoints, sweeps, compressed messages and steering. Usage: program_tools_test.py BUILD [TEST...]"""
import csv
import json
import os
import re
import shlex
import shutil
import sys
import unittest
from pathlib import Path
from unittest import mock
from xml.etree import ElementTree

import numpy as np

sys.dont_write_bytecode = True
from own_state_test import Relay  # noqa: E402
from site_policy_test import BUILD, SitesTest  # noqa: E402
from packed_file import read_packed  # noqa: E402

PLUGIN = shlex.join(["--plugin", f"{BUILD}/lib/libfedadam_plugin.so"])
SMALL = "--data images.npz --workers 2 --set eval.extractor=random eval.samples=50 algorithm.steps=2 run.threads=1"
SWEEP = """
base = ["fedadam", "md-gan-strokes-mlp"]
seeds = [1, 2]
set = {world.workers = 2, run.iterations = 6, run.evaluate_every = 2, run.threads = 1, gan.conditional = "no", algorithm.steps = 2}
set_for.fedadam = {eval.samples = 50, eval.extractor = "random"}
set_for.md-gan-strokes-mlp = {eval.samples = 50, eval.extractor = "random"}
"""


def summary(folder):
    return json.loads(Path(folder, "summary.json").read_text())


def evaluations(folder):
    return [line for line in map(json.loads, Path(folder, "metrics.jsonl").read_text().splitlines()) if line["kind"] == "evaluation"]


def shapes(svg, tag):
    return ElementTree.parse(svg).findall(f".//{{http://www.w3.org/2000/svg}}{tag}")


class ToolsTest(SitesTest):
    def setUp(self):
        super().setUp()
        self.agon("data synth strokes strokes.safetensors --count 300").wait()
        np.savez("images.npz", images=np.random.default_rng(0).integers(256, size=(200, 1, 8, 8), dtype=np.uint8))

    def fedadam(self, command, code=0):
        return self.agon(command, program="fedadam").wait(code)

    def test_scores_its_generator_and_keeps_the_best(self):
        self.fedadam(f"train {SMALL} run.evaluate_every=2 --iterations 6 --out run")
        lines = evaluations("run")
        self.assertEqual([line["iteration"] for line in lines], [2, 4, 6])
        self.assertEqual(summary("run")["best"]["iteration"], min(lines, key=lambda line: line.get("fd_train", line["fd"]))["iteration"])
        self.assertEqual(lines[-1]["flops"], 6 * summary("run")["flops"]["per_iteration"])
        self.assertEqual(summary("run")["traffic"].keys(), {"generators", "discriminators", "updates"})
        self.assertTrue(Path("run/generator-best.safetensors").exists() and Path("run/samples/000006.png").exists())
        self.assertIn("FD", self.fedadam("eval run --data images.npz --extractor random --samples 50").upper())
        self.agon("audit run --samples 50 --extractor none --steps 10 --out audit.html", program="fedadam").wait()

    def test_each_checkpoint_gives_the_generator_of_its_iteration(self):
        self.fedadam(f"train {SMALL} run.checkpoint_every=2 run.keep_checkpoints=2 --iterations 6 --out long")
        self.fedadam(f"train {SMALL} --iterations 4 --out short")
        self.assertEqual(sorted(path.name for path in Path("long/checkpoints").glob("generator-0*")),
                         ["generator-000000004.safetensors", "generator-000000006.safetensors"])
        checkpoint = "long/checkpoints/iteration-000000004.safetensors"
        for name, source in ("early", checkpoint), ("short", "short"), ("late", "long"):
            self.agon(f"sample {source} --count 4 --out {name}.npy").wait()
        self.assertTrue(np.array_equal(np.load("early.npy"), np.load("short.npy")))
        self.assertFalse(np.array_equal(np.load("early.npy"), np.load("late.npy")))
        self.agon(f"eval {checkpoint} --data images.npz --extractor random --samples 50").wait()
        self.agon(f"export {checkpoint} --out early.onnx").wait()
        Path("long/checkpoints/generator-000000004.safetensors").unlink()
        self.assertIn("run this command with that program", self.agon(f"sample {checkpoint} --out x.npy").wait(2))
        self.fedadam(f"sample {checkpoint} --count 4 --out rebuilt.npy")
        self.assertTrue(np.array_equal(np.load("rebuilt.npy"), np.load("short.npy")))

    def test_the_same_source_is_a_plugin(self):
        self.fedadam(f"train {SMALL} --iterations 3 --out binary")
        self.agon(f"train fedadam {PLUGIN} {SMALL} --iterations 3 --out plugin").wait()
        self.assertEqual(summary("plugin")["weights_hash"], summary("binary")["weights_hash"])
        self.agon(f"check fedadam {PLUGIN} --set data.path=images.npz").wait()
        timing = self.agon(f"iteration fedadam {PLUGIN} --set data.path=images.npz --iterations 2 --json", program="agon-bench")
        self.assertGreater(timing.result()["roofline"]["flops"], 0)

    def test_a_preset_means_its_built_in_algorithm(self):
        for program in "agon", "fedadam":
            for name, preset in ("paper", "md-gan-ring-mlp"), ("auto", "auto --data ring"):
                self.agon(f"train {preset} --iterations 3 --out {program}-{name} --set run.evaluate_every=0", program=program).wait()
        for name in "paper", "auto":
            self.assertEqual(summary(f"fedadam-{name}")["weights_hash"], summary(f"agon-{name}")["weights_hash"])

    def test_a_sweep_draws_scores_against_costs_and_is_scored_again(self):
        def sweep(plot, flags="", code=0):
            Path("s.toml").write_text(SWEEP + plot)
            return self.fedadam(f"sweep s.toml --data strokes.safetensors --out s --quiet {flags}", code)

        def mean_scores(name):
            with open(f"s/{name}.csv", newline="") as file:
                return [float(row["fd"]) for row in csv.DictReader(file)]

        for x, title in ("bytes", "bytes sent"), ("flops", "FLOPs"), ("seconds_training", "seconds of training"):
            sweep(f'plot = {{x = "{x}", score = "fd"}}')
            self.assertLessEqual({title, "fedadam", "md-gan-strokes-mlp"}, {text.text for text in shapes("s/sweep.svg", "text")})
            self.assertEqual([len(band.get("points").split()) for band in shapes("s/sweep.svg", "polygon")], [6, 6])
        runs = [[f"s/base-{base}_seed-{seed}" for seed in (1, 2)] for base in ("fedadam", "md-gan-strokes-mlp")]
        drawn = [float(re.search(r": (\S+) at", title.text)[1].replace(",", "")) for title in shapes("s/sweep.svg", "title")]
        means = [np.mean([[line["fd"] for line in evaluations(run)] for run in seeds], 0) for seeds in runs]
        np.testing.assert_allclose(drawn, np.concatenate(means), rtol=5e-3)
        self.assertRegex(Path("s/sweep.tex").read_text(), r"bytes sent \\\\\n(.*\n)+fedadam & .* & [\d.]+ MiB \\\\")

        before = Path("s/sweep.csv").read_text()
        sweep("", "--rescore random")  # The same network gives the scores of the last evaluation.
        np.testing.assert_allclose(mean_scores("sweep-random"), [mean[-1] for mean in means], rtol=1e-6)
        self.agon("extractor --data strokes.safetensors --epochs 1 --out other.safetensors").wait()
        sweep("", "--rescore other.safetensors")
        self.assertNotEqual(mean_scores("sweep-other"), mean_scores("sweep-random"))
        self.assertEqual(Path("s/sweep.csv").read_text(), before)
        self.assertTrue(Path("s/sweep-other.svg").exists())
        self.assertRegex(sweep("", "--rescore random --set run.log_every=3", code=2), r"run.log_every is \d+ there, and 3 here")
        Path("rebuilt").write_bytes((BUILD / "bin/fedadam").read_bytes() + b"\0")
        Path("rebuilt").chmod(0o755)
        for flags, code in ("", 2), ("--rescore random", 0):  # Another build may score, but not train.
            self.agon(f"sweep s.toml --data strokes.safetensors --out s --quiet {flags}", ["env", f"LD_LIBRARY_PATH={BUILD}/lib"],
                      Path("rebuilt").absolute()).wait(code)
        self.assertIn("or seconds_simulated", sweep('plot = {x = "time", score = "fd"}', code=2))


class SteeringTest(SitesTest):
    def steered(self, command, code=0):
        return self.agon(command, program="steered_program").wait(code)

    def test_passes_the_checks_with_a_plan_that_is_an_estimate(self):
        self.steered("check")
        self.assertIn("This is an estimate", self.steered("plan"))
        plan = self.agon("plan --json", program="steered_program").result()
        self.steered("train --out run")
        self.assertTrue(plan["estimated"] and plan["steered"])
        self.assertLess(summary("run")["traffic"]["heads"]["bytes"], plan["traffic"]["total"]["heads"]["bytes"])
        sizes = plan["parameters"]
        trunk = 4 * 6 + 6
        self.assertEqual(plan["memory"]["weights"], 4 * (trunk + 4 * sizes["head"] + 2 * sizes["even"] + 2 * sizes["odd"]))

    def test_models_of_some_workers_survive_failures_and_other_placements(self):
        fails = "--set run.checkpoint_every=6 'world.crash=[\"3:1\"]' 'world.join=[\"8:1\"]'"
        self.steered(f"train --out whole {fails}")
        self.steered(f"launch --ranks 3 --over grpc -- train --out parts {fails}")
        for path in Path("parts").glob("checkpoints/*12*"):
            path.unlink()
        self.assertIn("resuming from iteration 6", self.steered("train --resume --out parts"))
        for name in "generator", "head", "even", "odd":
            self.assertTrue(Path(f"whole/{name}.safetensors").read_bytes() == Path(f"parts/{name}.safetensors").read_bytes(), name)

    def test_a_worker_returns_with_its_state_in_a_run_that_is_extended(self):
        crash, join = "--set 'world.crash=[\"3:1\"]'", "--set 'world.join=[\"8:1\"]'"
        self.steered(f"train --out whole {crash} {join}")
        for name, first, then in ("listed", join, ""), ("added", "", join):
            self.steered(f"train --out {name} --iterations 6 {crash} {first}")
            self.assertNotIn("afresh", self.steered(f"train --resume --out {name} --iterations 12 {then}"))
            self.assertEqual(summary(name)["weights_hash"], summary("whole")["weights_hash"])
        self.assertIn("the first of 4 workers", self.steered("sample whole/checkpoints/iteration-000000012.safetensors --count 1 --out x.npy"))

    def test_an_error_in_the_dry_run_says_that_its_values_are_made_up(self):
        with mock.patch.dict(os.environ, CHOOSES_NOBODY="1"):
            self.assertRegex(self.steered("train --out run", 2), "positive sum, got 0 .*return only ones")

    def test_its_generator_is_its_models_in_order(self):
        self.steered("train --out run")
        whole, *parts = ([one for one in read_packed(f"run/{name}.safetensors").values() if isinstance(one, np.ndarray)]
                         for name in ("generator", "trunk", "head"))
        self.assertEqual(sorted(one.tobytes() for one in whole), sorted(one.tobytes() for part in parts for one in part))
        self.assertEqual(summary("run")["scores"]["generators"], 4)
        with mock.patch.dict(os.environ, WRONG_ORDER="1"):
            self.assertIn("in the order in which they are applied", self.steered("train --out wrong", 2))


class RealSitesTest(SitesTest):
    def setUp(self):
        super().setUp()
        for seed, name in enumerate("abc"):
            np.savez(f"{name}.npz", images=np.random.default_rng(seed).integers(256, size=(64, 1, 8, 8), dtype=np.uint8))

    def served(self, program, flags):
        """Trains at three sites, and returns what they have sent."""
        for folder in "run", "a", "b", "c":
            shutil.rmtree(folder, ignore_errors=True)
        server = self.agon(f"serve --sites 3 --listen {self.address} --out run --set run.threads=1 {flags}", program=program)
        server.wait_for("waiting for")
        relay = Relay(self.address)
        for site in [self.agon(f"join {relay.address} --data {name}.npz --name {name} --out {name} --trust-server", program=program)
                     for name in "abc"]:
            site.wait()
        server.wait()
        relay.close()
        return b"".join(relay.sent)

    def check_generators_stay(self, sent, last_layer):
        generators = [read_packed(next(Path(name).glob("*/generator.safetensors"))) for name in "abc"]
        biases = [next(one for key, one in generator.items() if re.fullmatch(last_layer, key)).tobytes() for generator in generators]
        self.assertEqual(len(set(biases)), 3)
        self.assertFalse(any(bias[:16] in sent for bias in biases))
        self.assertFalse(Path("run/generator.safetensors").exists())

    def test_one_percent_of_the_values_take_under_three_percent_of_the_bytes(self):
        sparse = len(self.served("choco", "--iterations 200"))
        counted = summary("run")["traffic"]["changes"]["bytes"]
        self.served("choco", "--iterations 1 --set algorithm.fraction=1")
        dense = 200 * 3 * 2 * 4 * sum(summary("run")["parameters"].values())  # three sites, each to two neighbors
        print(f"on the wire: {sparse / dense:.2%} of the dense bytes")
        self.assertLess(counted, sparse)
        self.assertLess(sparse, 0.03 * dense)

    def test_each_site_gets_its_personal_generator(self):
        self.check_generators_stay(self.served("fedper", "--iterations 10"), r"3\.bias|4\.bias")
        trunks = {next(Path(name).glob("*/trunk.safetensors")).read_bytes() for name in "abc"}
        self.assertEqual(trunks, {Path("run/trunk.safetensors").read_bytes()})

    def test_local_gans_stay_at_their_sites(self):
        layers = """'generator.layers=["linear 64", "tanh", "reshape height=8 width=8 channels=1"]' """
        layers += """'discriminator.layers=["flatten", "linear heads"]'"""
        self.check_generators_stay(self.served("agon", f"algorithm.name=local {layers} --iterations 10"), r"0\.bias")


if __name__ == "__main__":
    unittest.main()
