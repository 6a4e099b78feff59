#!/usr/bin/env python3
"""What a binary gets from run_program(), and a plain loop from its World. Usage: program_test.py BUILD [TEST...]"""
import json
import os
import re
import signal
import sys
import unittest
from pathlib import Path
from unittest import mock

import numpy as np

sys.dont_write_bytecode = True
from site_policy_test import LIMIT, PACED, SitesTest, events, logged_iteration, reserve_port, wait_until  # noqa: E402


def summary(folder):
    return json.loads(Path(folder, "summary.json").read_text())


class ProgramTest(SitesTest):
    def faulty(self, command, code=0):
        return self.agon(command, program="faulty_program").wait(code)

    def test_writes_a_run_folder_that_the_commands_open(self):
        self.assertRegex(self.faulty("train --set run.sample_every=10 run.log_every=5"), r"<total> 1\.\d+")
        run = Path("runs/faulty-1")
        self.assertEqual(sorted(path.name for path in run.glob("samples/*")), ["000010.png", "000020.png"])
        self.assertEqual(summary(run)["parameters"], {"generator": 74, "discriminator": 33})
        self.assertNotRegex((run / "config.toml").read_text(), r"\[(gan|teacher)\]|\n(tflop|layers)")
        self.faulty(f"report {run} --out report.html")
        self.assertIn("&lt;total&gt;", Path("report.html").read_text())
        self.agon(f"sample {run}/generator.safetensors --count 3 --out points.safetensors").wait()
        self.assertIn(f"pass {run}/generator-ema.safetensors", self.agon(f"export {run} --out g.onnx").wait())
        self.assertIn("output output [n, 2]", self.agon(f"export {run}/generator-ema.safetensors --out ema.onnx").wait())
        self.assertIn("another program", self.agon(f"train --resume --out {run}").wait(2))

    def test_neither_resuming_nor_samples_nor_processes_change_the_result(self):
        self.faulty("train --out whole")
        self.faulty("train --out parts --iterations 7 --set run.sample_every=1 run.checkpoint_every=1")
        self.assertNotEqual(summary("parts")["weights_hash"], summary("whole")["weights_hash"])
        self.faulty("launch --ranks 3 --over grpc -- train --resume --out parts --iterations 20")
        for name in "generator.safetensors", "generator-ema.safetensors", "samples/000020.png":
            self.assertTrue(Path("whole", name).read_bytes() == Path("parts", name).read_bytes(), name)
        planned = self.agon("plan --json", program="faulty_program").result()
        self.assertEqual(planned["traffic"]["total"], summary("whole")["traffic"])
        self.assertEqual(summary("parts")["traffic"], summary("whole")["traffic"])

    def test_its_models_have_the_precision_of_the_run(self):
        self.faulty("train --out default")
        self.assertIn('precision = "tf32"', Path("default/config.toml").read_text())
        for precision in "fp32", "bf16":
            self.faulty(f"train --out {precision} --set run.precision={precision}")
        self.assertEqual(summary("fp32")["weights_hash"], summary("default")["weights_hash"], "on a CPU, tf32 is fp32")
        self.assertNotEqual(summary("bf16")["weights_hash"], summary("default")["weights_hash"])

    def test_sites_fine_tune_weights_that_only_the_server_has(self):
        def served(out, flags):
            server = self.agon(f"serve --sites 1 --listen {self.address} --out {out} --iterations 1 {flags}", program="faulty_program")
            self.faulty(f"join {self.address} --data a.safetensors --name a --out {out}-site --trust-server")
            server.wait()
            return next(Path(f"{out}-site").glob("*/generator.safetensors")).read_bytes()

        self.faulty("train --out first")
        self.assertNotEqual(served("tuned", "--set generator.init_from=first"), served("new", ""))
        self.assertIn("has no discriminator.safetensors", self.faulty("train --set discriminator.init_from=first", 3))
        self.assertIn("does not fit the discriminator", self.faulty("train --set discriminator.init_from=first/generator.safetensors", 3))

    def test_profiles_its_iterations_by_layer(self):
        with mock.patch.dict(os.environ, AGON_PROFILE="trace.json"):
            table = self.faulty("train --out profiled")
        self.faulty("train --out plain")
        self.assertEqual(summary("profiled")["weights_hash"], summary("plain")["weights_hash"])
        shares = {layer: float(share) for share, layer in re.findall(r"(?m)^ +[\d.]+ +([\d.]+)% +[\d.]+  (.*)$", table)}
        self.assertEqual(shares.pop("all"), 100)
        self.assertAlmostEqual(sum(shares.values()), 100, delta=1)

        spans = json.loads(Path("trace.json").read_text())["traceEvents"]
        names = {kind: {span["name"] for span in spans if span["cat"] == kind} for kind in ("iteration", "layer", "operation")}
        self.assertEqual(names["iteration"], {f"iteration {i}" for i in range(1, 21)})
        self.assertEqual(names["layer"], shares.keys() - {"outside the layers"})
        self.assertIn('generator.layers[0] "linear"', names["layer"])
        self.assertIn("Gemm", names["operation"])
        with mock.patch.dict(os.environ, AGON_PROFILE="missing/trace.json"):
            self.assertIn("AGON_PROFILE: cannot create missing/trace.json", self.faulty("train", 2))

    def test_minutes_are_a_deadline(self):
        self.faulty("train --iterations 100000000 --minutes 0.02 --out run")
        self.assertFalse(summary("run")["interrupted"])

    def test_ends_when_no_worker_is_left(self):
        self.assertIn("no worker was left", self.faulty("train --workers 2 --set 'world.crash=[\"3:0\", \"5:1\"]'"))

    def test_refuses_what_its_code_decides_and_advises_its_own_commands(self):
        for flags, says in (("--set discriminator.learning_rate=2e-4", "discriminator.learning_rate does not apply"),
                            ("--set run.tflop=1", "run.tflop does not apply"), ("--set run.iterations=auto", "expected an integer"),
                            ("--set algorithm.kappa=1", "algorithm.kappa"),
                            ("--sed 1", "See faulty_program train --help")):
            self.assertIn(says, self.faulty(f"train {flags}", 2))
        self.assertIn("algorithm.mistake", self.faulty("--help"))
        self.assertNotRegex(self.faulty("--help") + self.faulty("train --help") + self.faulty("join --help"), "agon (train|serve|join)")

    def test_explains_mistakes_with_advice_that_works(self):
        for mistake, command, code, says in (("host-state", "check", 4, "context().state().add"),
                                             ("late-model", "train", 2, "make it a member"),
                                             ("early-collective", "train", 2, "move it to iterate()"),
                                             ("own-loop", "train", 2, "remove next_iteration()"),
                                             ("wrong-samples", "train", 2, "samples() at iteration 1: expected images"),
                                             ("same-names", "train", 2, "different names"),
                                             ("stale-ema", "train", 2, "update_bn"),
                                             ("training-samples", "train", 2, "mix() would make the run depend on when it is sampled"),
                                             ("metric-name", "train", 2, "which logs use"),
                                             ("nan", "train", 4, 'the metric "<total>" is NaN')):
            with self.subTest(mistake):
                out = f"--out {mistake}" if command == "train" else ""
                self.assertIn(says, self.faulty(f"{command} {out} --set algorithm.mistake={mistake}", code))
                self.assertEqual(Path(mistake).exists(), mistake == "nan", "expected the error before the run")
                self.faulty(f"check --set algorithm.mistake={mistake} algorithm.follows_advice=true")

    def test_a_site_sends_only_what_it_has_announced(self):
        def run(flags):
            server = self.agon(f"serve --sites 1 --listen {self.address} --set algorithm.mistake=secret {flags}", program="faulty_program")
            return server, self.agon(f"join {self.address} --data a.safetensors --name a --out a --trust-server", program="faulty_program")

        server, site = run("--out first")
        self.assertIn("would send real images (2 features), to the server, which the dry run", site.wait(2))
        server.kill()
        server, site = run("--out second --set algorithm.follows_advice=true")
        self.assertRegex(site.wait(), r"will send:(\n  .*)*\n  real images")
        server.wait()

    def test_a_site_refuses_another_version_of_its_program(self):
        server = self.agon(f"serve --sites 1 --listen {self.address}", program="faulty_program")
        join = f"join {self.address} --data a.safetensors --name a --out a --trust-server"
        with mock.patch.dict(os.environ, OTHER_VERSION="1"):
            self.assertIn("build both from the same source", self.faulty(join, 2))
        self.faulty(join)
        server.wait()

    def test_a_site_runs_only_its_own_program(self):
        self.serve().wait_for("waiting for")
        self.assertIn('expected the algorithm "faulty"', self.faulty(f"join {self.address} --data a.safetensors --trust-server --check", 2))
        address = f"127.0.0.1:{reserve_port()}"
        self.agon(f"serve --sites 1 --listen {address}", program="faulty_program").wait_for("waiting for")
        self.assertIn("needs that program", self.agon(f"join {address} --data a.safetensors --trust-server --check").wait(2))


class Pix2pixAtSitesTest(SitesTest):
    def test_survives_a_killed_site_and_a_killed_server(self):
        def tls(name):
            return f"--cert keys/{name}.crt --key keys/{name}.key --ca keys/ca.crt"

        def serve(flags, prefix=()):
            return self.agon(f"serve --sites 4 --listen {self.address} {tls('server')} --out run --rejoin-delay 0 --iterations 10000000 {flags} "
                             "--set algorithm.width=2 run.threads=1 run.log_every=5 run.checkpoint_every=10", prefix, "pix2pix")

        def join(n, flags=""):
            return self.agon(f"join {self.address} --data {n}.npz --out site-{n} --threads 1 --trust-server {tls(f'site-{n}')} {flags}",
                             program="pix2pix")

        def train_on():
            start = logged_iteration()
            self.assertTrue(wait_until(lambda: logged_iteration() >= start + 20), server.text())

        random = np.random.default_rng(0)
        for n in range(1, 5):
            np.savez(f"{n}.npz", images=random.integers(256, size=(20, 3, 16, 16), dtype=np.uint8),
                     masks=random.integers(2, size=(20, 16, 16), dtype=np.uint8))
        self.agon("certificates keys --sites 4", program="pix2pix").wait()
        server = serve("", [PACED])
        self.assertEqual(join(1, "--check --json").result()["outgoing"],
                         ["gradients of what the server has sent (16x16x3), to the server", "masks (16x16x1), to the server",
                          'the metric "l1", to everybody'])
        sites = [join(n) for n in range(1, 5)]
        train_on()
        sites[1].kill()
        server.wait_for("worker 1 lost")
        sites[1] = join(2)
        server.wait_for("worker 1 joined")
        train_on()
        server.kill()
        server = serve("--resume", [PACED])
        server.wait_for("resuming from iteration")
        train_on()
        server.child.send_signal(signal.SIGTERM)
        server.wait(128 + signal.SIGTERM)
        for n, site in enumerate(sites, 1):
            site.wait()
            self.assertTrue(next(Path(f"site-{n}").glob("*/generator.safetensors")).read_bytes() == Path("run/generator.safetensors").read_bytes())
            self.assertTrue(events(f"site-{n}/audit.jsonl", "outgoing"))
        self.assertEqual([event["kind"] for event in summary("run")["events"]], ["lost", "joined"])
        for checkpoint in Path("run/checkpoints").glob("iteration-*.safetensors"):
            data = checkpoint.read_bytes()
            header = json.loads(data[8:8 + int.from_bytes(data[:8], "little")])
            self.assertEqual([header[f"{model}.weights"]["shape"][0] for model in ("generator (model 0)", "discriminator (model 1)")], [1, 0])


class PlainLoopTest(SitesTest):
    def start(self, iterations):
        port = reserve_port()
        ranks = []
        for rank in range(3):
            with mock.patch.dict(os.environ, MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), WORLD_SIZE="3", RANK=str(rank)):
                ranks.append(self.agon(f"loop {iterations}", program="faulty_program"))
        ranks[0].wait_for("running")
        return ranks

    def test_stops_on_a_signal_to_any_rank_and_resumes(self):
        ranks = self.start(LIMIT * 1000)
        ranks[2].child.terminate()
        last = int([rank.wait() for rank in ranks][0].split()[-1]) + 5
        models = []
        for _ in "resumed", "whole":
            self.agon(f"loop {last}", program="faulty_program").wait()
            models.append(Path("model.safetensors").read_bytes())
            Path("checkpoints").rename(f"checkpoints-{len(models)}")
        self.assertTrue(models[0] == models[1])

    def test_a_failed_rank_is_an_exception(self):
        ranks = self.start(LIMIT * 1000)
        ranks[1].kill()
        self.assertEqual(ranks[0].wait(4).splitlines()[-1], "caught: another process of this run has failed or timed out")
        self.assertIn("caught: ", ranks[2].wait(4))


if __name__ == "__main__":
    unittest.main()
