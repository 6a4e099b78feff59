#!/usr/bin/env python3
"""Every worker with data trains, and a run's outputs name only what has reached its generator.

    participation_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: no gRPC plugin, or no Python with numpy
"""
import json
import random
import re
import shutil
import sys
import unittest
from pathlib import Path

sys.path[:0] = [str(Path(__file__).resolve().parents[2] / folder) for folder in ("tools/dev/lib", "tests/support")]
import interpreter  # noqa: E402

interpreter.require_or_skip("numpy")
import numpy as np  # noqa: E402
import site_policy_test as sites  # noqa: E402
from packed_file import packed  # noqa: E402

STORED_RUN = Path(__file__).resolve().parents[1] / "compatibility/0.1.0/cyclic-run"
QUIET = "--quiet --set run.threads=1 run.evaluate_every=0 run.sample_every=0 run.checkpoint_every=0"
CLASSES = ["cat", "dog", "owl"]
# The schedules that choose workers, and the steps of one turn.
SCHEDULES = {
    "algorithm.name=cyclic algorithm.local_steps=2": 2,
    "algorithm.name=fegan algorithm.round_iterations=2 algorithm.client_fraction=0.3": 2,
    "algorithm.name=ren-serial algorithm.local_steps=1 algorithm.generator_steps=1 algorithm.schedule=best-channels "
    "algorithm.client_fraction=0.3 sim.kind=cell": 1,
    "algorithm.discriminators=2 algorithm.swap_optimizer_state=reset algorithm.swap_epochs=every-iteration": 1,
}


def pack(path, labels, side=0, seed=0):
    """Writes a packed dataset of random points, or of gray images if a side is given."""
    values, count = random.Random(f"{path.name} {seed}"), len(labels)
    if side:
        samples = np.frombuffer(values.randbytes(count * side * side), np.uint8).reshape(count, 1, side, side)
    else:
        samples = np.float32([values.uniform(-1, 1) for _ in range(2 * count)]).reshape(count, 2, 1, 1)
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(packed({"class_names": json.dumps(CLASSES), "labels": np.int32(labels), "images": samples}))


def pack_sites(folder, sizes, side=0):
    """Writes sites s000, s001, ... Those with fewer than 20 samples have only cats, and the others also dogs."""
    for n, size in enumerate(sizes):
        pack(Path(folder, f"s{n:03}.safetensors"), [i % 2 * (size >= 20) for i in range(size)], side)


def summary(run):
    return json.loads(Path(run, "summary.json").read_text())


class ParticipationTest(sites.SitesTest):
    def train(self, out, flags, source="small.toml", code=0):
        return self.agon(f"train {source} --out {out} {QUIET} {flags}").wait(code)

    def test_every_schedule_gives_every_site_its_turns(self):
        values = random.Random(1)
        for case in range(3):
            sizes = [values.choice([3, 10, 300, 900]) for _ in range(values.randint(4, 9))] + [900]
            pack_sites(f"sites{case}", sizes)
            for k, (schedule, steps) in enumerate(SCHEDULES.items()):
                with self.subTest(sizes=sizes, schedule=schedule):
                    flags = f"data.sites=sites{case} {schedule}"
                    said = self.train("refused", f"{flags} --iterations 1", code=2)
                    self.assertFalse(Path("refused").exists())
                    needed = int(re.search(r"pass --iterations (\d+) or more", said)[1])
                    for factor, turns in (1, 1), (8, 3):
                        run = f"run-{case}-{k}-{factor}"
                        self.train(run, f"{flags} --iterations {factor * needed}")
                        self.assertGreaterEqual(min(summary(run)["worker_steps"]), turns * steps)
                        self.assertNotIn("workers_left_out", summary(run))

    def test_turns_follow_the_sizes_above_the_floor(self):
        pack_sites("sites", [900, 3, 300])
        self.train("run", "data.sites=sites algorithm.name=cyclic algorithm.local_steps=2 --iterations 200")
        steps = summary("run")["site_steps"]
        self.assertEqual(list(steps.values()), summary("run")["worker_steps"])
        self.assertEqual(sum(steps.values()), 400)
        self.assertIn(steps["s001"], (14, 16))  # a turn by 3, 6, 12, 24, 48, 96 and 192
        self.assertAlmostEqual(steps["s000"] / steps["s002"], 3, delta=0.4)

    def test_a_resumed_run_keeps_its_turns(self):
        pack_sites("sites", [900, 3, 300, 10, 10])
        for k, schedule in enumerate(SCHEDULES):
            flags = f"data.sites=sites {schedule}"
            self.train(f"whole{k}", f"{flags} --iterations 50")
            self.train(f"parts{k}", f"{flags} --iterations 17")
            self.train(f"parts{k}", f"{flags} --iterations 50 --resume")
            for field in "weights_hash", "worker_steps":
                self.assertEqual(summary(f"parts{k}")[field], summary(f"whole{k}")[field], schedule)

    def test_a_stored_run_resumes_with_its_own_schedule(self):
        """The run has 4 iterations of `cyclic` at these sites, from a release whose turns had no floor."""
        pack_sites("sites", [900, 3, 300])
        shutil.copytree(STORED_RUN, "run")
        for iterations in 20, 40:
            self.agon(f"train --resume --out run --iterations {iterations} --set data.sites=sites").wait()
        golden = [i * (1 + 5 ** 0.5) / 2 % 1 * 1203 for i in range(5, 41)]
        turns = [sum(low < position <= high for position in golden) for low, high in ((0, 900), (900, 903), (903, 1203))]
        self.assertEqual(turns[1], 0)
        self.assertEqual(summary("run")["worker_steps"], turns)
        self.assertTrue(summary("run")["steps_are_partial"])
        self.assertEqual(summary("run")["workers_left_out"], [1])

    def test_a_budget_must_cover_200_sites_and_the_advice_works(self):
        pack_sites("sites", [4] * 199 + [400], side=32)
        flags = "data.sites=sites teacher.steps=0 discriminator.backbone=none algorithm.batch_size=2"
        said = self.train("run", f"{flags} run.tflop=0.005", source="", code=2)
        self.assertIn("each of the 200 workers 3 turns", said)
        self.assertFalse(Path("run").exists())
        self.train("run", f"{flags} {re.search(r'run.tflop=[0-9.]+', said)[0]}", source="")
        self.assertGreaterEqual(min(summary("run")["worker_steps"]), 3)

    def test_automatic_rounds_fit_into_a_short_run(self):
        pack(Path("all.safetensors"), [0, 1] * 100, side=8)
        for name in "fl-gan", "fegan", "gossip":
            self.train(name, f"algorithm.name={name} --data all.safetensors --workers 4 --iterations 9", source="")
            self.assertNotIn("workers_left_out", summary(name))

    def test_a_deadline_leaves_no_site_out(self):
        pack_sites("sites", [10] * 60)
        Path("timed.toml").write_text(sites.SMALL.replace("iterations = 40", "iterations = 5000, tflop = 1, minutes = 0.0001"))
        self.train("run", "data.sites=sites algorithm.name=cyclic algorithm.local_steps=100", source="timed.toml")
        self.assertLess(summary("run")["iterations"], 5000)
        self.assertGreaterEqual(min(summary("run")["worker_steps"]), 100)

    def test_discriminators_that_never_move_are_refused(self):
        flags = "algorithm.discriminators=1 algorithm.swap_optimizer_state=reset --data a.safetensors --workers 3"
        advice = re.search(r"pass (--set \S+)", self.train("run", f"algorithm.swap_epochs=0 {flags}", code=2))[1]
        self.train("run", f"{flags} {advice}")
        self.assertEqual(sum(summary("run")["worker_steps"]), 40)

    def test_a_short_simulation_says_who_was_left_out(self):
        said = self.train("run", "algorithm.name=fl-gan algorithm.round_iterations=50 --data a.safetensors --workers 2")
        self.assertEqual(summary("run")["workers_left_out"], [0, 1])
        self.agon("train --out run " + re.search(r"add (--resume --iterations \d+)", said)[1]).wait()
        self.assertEqual(summary("run")["worker_steps"], [50, 50])
        self.assertNotIn("workers_left_out", summary("run"))

    def test_a_paper_s_preset_has_a_floor_at_sites_or_on_request(self):
        pack_sites("sites", [10] * 5)
        preset = "ren-serial-ring-mlp"
        flags = "algorithm.schedule=best-channels algorithm.client_fraction=0.2 --iterations 20"
        for run, more, left_out in ("paper", "world.workers=5", 4), ("floor", "world.workers=5 algorithm.turn_floor=always", 0), ("at", "data.sites=sites", 0):
            self.train(run, f"{more} {flags}", source=preset)
            self.assertEqual(summary(run)["worker_steps"].count(0), left_out, run)

    def test_serve_counts_the_steps_of_each_site_and_refuses_a_short_run(self):
        flags = "--set algorithm.name=cyclic algorithm.local_steps=3 --iterations"
        for iterations, code in (1, 2), (4, 0):
            server = self.serve(f"{flags} {iterations}", sites=2, out=f"run{iterations}")
            server.wait_for("waiting for")
            joined = [self.join("--trust-server --threads 1", name) for name in "ab"]
            said = server.wait(code)
            for site in joined:
                self.assertEqual(site.child.wait(sites.LIMIT) == 0, code == 0, site.text())
            self.assertEqual("pass --iterations 2 or more" in said, code == 2)
        self.assertFalse(Path("run1/config.toml").exists())
        self.assertEqual(summary("run4")["site_steps"], {"a": 6, "b": 6})

    def test_outputs_leave_out_a_site_that_failed_before_its_turn(self):
        pack_sites("sites", [100, 100], side=8)
        pack(Path("sites/s002.safetensors"), [2] * 10, side=8)
        self.train("run", "data.sites=sites algorithm.name=cyclic algorithm.local_steps=1 'world.crash=[\"1:2\"]' "
                          "--iterations 6", source="")
        self.assertEqual(summary("run")["site_steps"]["s002"], 0)
        self.agon("export run --out model/").wait()
        card = Path("model/README.md").read_text()
        self.assertIn("200 samples, at 2 sites", card)
        self.assertIn("cat and dog", card)
        self.assertNotIn("owl", card)
        self.assertIn("no training image", self.agon("sample run --count 4 --labels owl --out owls/").wait(2))
        self.agon("release run --out release --samples 100 --steps 10 --max-workers 0 --extractor none --force --allow-leaks").wait()
        self.assertEqual({path.parent.name for path in Path("release/samples").rglob("*.png")}, {"cat", "dog"})

    def test_a_class_without_training_images_is_never_drawn(self):
        pack(Path("all.safetensors"), [0, 2] * 50, side=8)
        pack(Path("dogs.safetensors"), [1] * 20, side=8)
        self.train("run", "--data all.safetensors --workers 2 --iterations 2", source="")
        for labels in "dog", "1", "dogs.safetensors":
            said = self.agon(f"sample run --count 4 --labels {labels} --out refused/").wait(2)
            self.assertRegex(said, '"dog".*no training image')
            self.assertFalse(Path("refused").exists())
        for folder, labels in ("typical", ""), ("cycled", "--labels cycle"):
            self.agon(f"sample run --count 6 {labels} --layout classes --out {folder}/").wait()
            self.assertEqual({path.parent.name for path in Path(folder).rglob("*.png")}, {"cat", "owl"})


if __name__ == "__main__":
    unittest.main()
