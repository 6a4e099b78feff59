#!/usr/bin/env python3
"""A key that the user sets has its effect, or the run stops: keys of other algorithms, and robust aggregation.

    algorithm_keys_test.py BUILD [TEST...]     a folder with bin/agon
"""
import json
import os
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

AGON = Path(sys.argv.pop(1), "bin/agon").resolve()
RING = """
run = {iterations = 6, evaluate_every = 0, sample_every = 0, threads = 1, device = "cpu"}
world.workers = 5
data.path = "ring"
gan = {latent_dim = 4, conditional = "no"}
generator.layers = ["linear 8", "relu", "linear 2"]
discriminator.layers = ["linear 8", "relu", "linear heads"]
"""


class Case(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(folder.name)
        Path("ring.toml").write_text(RING)

    def agon(self, command, code=0):
        before = sorted(Path().rglob("*"))
        done = subprocess.run([AGON, *command.split()], capture_output=True, text=True, timeout=60)
        self.assertEqual(done.returncode, code, done.stderr)
        if code != 0:
            self.assertEqual(sorted(Path().rglob("*")), before)
        return done

    def weights(self, settings):
        shutil.rmtree("runs", ignore_errors=True)
        return json.loads(self.agon(f"train ring.toml --json --set {settings}").stdout.splitlines()[-1])["weights_hash"]

    def refusal(self, settings):
        return self.agon(f"train ring.toml --set {settings}", 2).stderr


class OtherAlgorithmsTest(Case):
    def test_their_keys_are_refused(self):
        for name, key in ("cyclic", "aggregation=median"), ("fl-gan", "byzantine_workers=1"), ("md-gan", "round_iterations=2"):
            self.assertIn(f"algorithm.{key.split('=')[0]} belongs to another algorithm", self.refusal(f"algorithm.name={name} algorithm.{key}"))
        Path("ring.toml").write_text(RING + "algorithm.round_iterations = 2")
        self.assertRegex(self.refusal("run.seed=1"), r"ring.toml line 8\); remove it, or set algorithm.name")
        self.weights("algorithm.name=fl-gan")

    def test_a_replaced_algorithm_takes_its_keys_with_it(self):
        Path("ring.toml").write_text(RING + "algorithm.kappa = 2")
        self.assertEqual(self.agon("train ring.toml --set algorithm.name=fl-gan").stderr.count("fl-gan has no key algorithm.kappa"), 1)
        self.agon("plan md-gan-ring-mlp --set algorithm.name=gossip")

    def test_a_sweep_needs_one_algorithm_that_has_the_key(self):
        sweep = 'base = "ring.toml"\nseeds = [1]\nset.algorithm.kappa = 2\ngrid.algorithm.name = ["fl-gan", "{}"]'
        Path("sweep.toml").write_text(sweep.format("gossip"))
        self.assertIn("algorithm.kappa belongs to none", self.agon("sweep sweep.toml --out runs", 2).stderr)
        Path("sweep.toml").write_text(sweep.format("md-gan"))
        self.assertIn("fl-gan has no key algorithm.kappa", self.agon("sweep sweep.toml --out runs").stderr)
        self.assertEqual(sorted("\nkappa = 2" in config.read_text() for config in Path("runs").glob("*/config.toml")), [False, True])


class RobustAggregationTest(Case):
    def test_a_rule_withstands_one_attacker_by_default(self):
        for rule in "trimmed-mean", "krum":
            settings = f"algorithm.kappa=1 algorithm.aggregation={rule}"
            self.assertEqual(self.weights(settings), self.weights(f"{settings} algorithm.byzantine_tolerance=1"))

    def test_a_median_of_two_is_refused(self):
        self.assertIn("needs 3 workers per batch", self.refusal("algorithm.aggregation=median algorithm.kappa=2"))
        self.weights("algorithm.aggregation=median algorithm.kappa=2 world.workers=6")

    def test_rounds_with_too_few_clients_are_refused(self):
        for algorithm in "ren-serial algorithm.schedule=round-robin", "fegan algorithm.round_iterations=2":
            settings = f"algorithm.aggregation=median algorithm.name={algorithm} algorithm.client_fraction="
            self.assertIn("a larger algorithm.client_fraction", self.refusal(settings + "0.4"))
            self.weights(settings + "0.6")

    def test_scheduled_crashes_must_leave_enough_workers(self):
        for algorithm in "md-gan algorithm.kappa=1", "fl-gan algorithm.round_iterations=2":
            settings = f'algorithm.aggregation=median algorithm.name={algorithm} world.crash=["2:0","3:1","4:2"]'
            self.assertRegex(self.refusal(settings), "may be only 2.*fewer scheduled failures")
            self.weights(settings + " world.workers=6")

    def test_a_failure_that_leaves_too_few_workers_stops_the_run(self):
        """Of five workers, the four that remain would fill a round, but the round in progress has lost one of its three."""
        train = "train ring.toml --set algorithm.name=fegan algorithm.aggregation=median algorithm.round_iterations=2 algorithm.client_fraction=0.65"
        runs = [subprocess.run([AGON, *train.split(), f'world.crash=["1:{n}"]', "--out", f"run{n}"], capture_output=True, text=True, timeout=60)
                for n in range(5)]
        self.assertEqual(sorted((run.returncode, "failures have left 2" in run.stderr) for run in runs), 2 * [(0, False)] + 3 * [(4, True)])


if __name__ == "__main__":
    unittest.main()
