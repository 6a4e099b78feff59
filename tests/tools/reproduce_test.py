#!/usr/bin/env python3
"""Tests tools/reproduce: verdicts on fixed numbers, and two small figures that are interrupted, resumed, drawn and share runs;
and the suite and the ranking on tiny datasets.

    reproduce_test.py BUILD     BUILD contains bin/agon. Exits with 77 (skipped) if matplotlib or scipy is missing.
"""
import argparse
import concurrent.futures
import filecmp
import json
import os
import pathlib
import runpy
import signal
import subprocess
import sys
import tempfile
import time
import zipfile
from unittest import mock

ROOT = os.path.abspath(os.path.join(os.path.dirname(__file__), "../.."))
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(ROOT, "tools"))
from experiments.common import BEGIN, END, PAGES, build_commit, interpreter, write_generated  # noqa: E402

FIGURE = """
about = "A ring, with and without learning"
base = "standalone-ring-mlp"
seeds = [1, 2, 3]
[grid]
generator.learning_rate = [{}]
[set]
run.iterations = {}
run.evaluate_every = 100
[set_for.standalone-ring-mlp]
run.evaluate_every = 200
[figure]
finding = "Training improves the generator."
shows = ["samples"]
better = [{}]
"""


def reproduce(folder):
    """Returns the module of the figures, which then uses the build, experiments and pages in `folder`."""
    from experiments import figures
    figures.BUILD, figures.EXPERIMENTS, figures.PAGES = (pathlib.Path(folder, name) for name in ("build", "experiments", "results"))
    return figures


def start(folder, *arguments):
    return subprocess.Popen([sys.executable, os.path.abspath(__file__), "--reproduce", folder, *arguments], text=True,
                            stdout=subprocess.PIPE, stderr=subprocess.STDOUT)


def finish(process):
    output = process.communicate(timeout=300)[0]
    return process.returncode, output


def write_figure(folder, name, rates, better="", iterations=1000):
    with open(os.path.join(folder, "experiments", "paper", name + ".toml"), "w", encoding="utf-8") as file:
        file.write(FIGURE.format(rates, iterations, better))


def runs(folder, figure):
    try:
        with open(os.path.join(folder, "experiments", "paper", figure + ".json"), encoding="utf-8") as file:
            return {(point, seed): run for point, seeds in json.load(file).items() for seed, run in seeds.items()}
    except FileNotFoundError:
        return {}


def test_verdicts(folder):
    module = reproduce(folder)
    figure = module.Figure(os.path.join(folder, "experiments", "paper", "learns.toml"))

    def verdict(kind, first, second, score="ms"):
        figure.runs = {name: {seed: {"iteration": [500, 900, 1000], score: [0, value, value]} for seed, value in enumerate(values)}
                       for name, values in (("first", first), ("second", second))}
        return module.verdict_of(figure, kind, "first", "second", score).split(" (")[0]
    assert verdict("better", [8.1, 8.2, 8.3], [7.1, 7.3, 7.2]) == "agrees"
    assert verdict("better", [7.1, 7.3, 7.2], [8.1, 8.2, 8.3]) == "disagrees"
    assert verdict("better", [71, 73, 72], [81, 82, 83], "fd") == "agrees"  # For a distance, lower is better.
    assert verdict("better", [7.1, 8.3, 7.2], [8.1, 7.2, 7.1]) == "not decided"
    assert verdict("better", [8.1], [7.1]) == "not decided"
    assert verdict("better", [8.5, 8.5, 8.5], [7.5, 7.5, 7.5]) == "not decided"  # No variance, so no test.
    assert verdict("better", [], [7.1]) == "not run"
    assert verdict("alike", [81, 82, 83], [82, 82, 82], "fd") == "agrees"
    assert verdict("alike", [8.1, 8.2, 8.3], [8.2, 8.2, 8.2]) == "not decided"  # The margin of the MNIST score is 2%.
    assert verdict("alike", [8.15, 8.2, 8.25], [8.2, 8.2, 8.2]) == "agrees"
    assert verdict("alike", [7.9, 7.91, 7.92], [8.2, 8.2, 8.2]) == "disagrees"
    assert verdict("alike", [8.1, 8.2, 8.3], [7.1, 7.3, 7.2]) == "disagrees"
    assert verdict("alike", [8.1, 7.2, 9.3], [7.1, 8.3, 8.2]) == "not decided"
    assert verdict("alike", [91, 92, 93], [82, 82, 82], "fd") == "disagrees"
    figure.figure["within"] = {"fd": 25}
    assert verdict("alike", [91, 92, 93], [82, 82, 82], "fd") == "agrees"
    assert verdict("alike", [7.9, 7.91, 7.92], [8.2, 8.2, 8.2]) == "disagrees"  # Other scores keep their margin.

    for mean, seeds in (1, 13), (0.5, 44):  # G*Power's sample sizes for a paired t-test with these effect sizes
        verdict("better", [mean - 1, mean, mean + 1], [0, 0, 0])
        assert module.seeds_needed(figure, "better", "first", "second", "ms") in (seeds, seeds + 1)

    verdict("better", [71, 73, 72], [81, 82, 83], "fd")
    figure.figure["better"] = [["first", "second"], *2 * [["second", "first"]], *3 * [["first", "third"]]]
    figure.planned = [{"name": f"{point}_seed-{seed}", "seed": seed, "seconds": 1} for point in ("first", "second", "third") for seed in range(3)]
    assert "| [learns](paper.md#learns) | 6 of 9, **not finished** | 1 | 2 | 3 |" in module.overview([figure])
    assert "Of the papers' 6 claims, 3 are not decided." in module.overview([figure])


def test_settings_are_recognized(folder):
    holds, settings = reproduce(folder).holds, {"data": {"size": "14", "fraction": 0.2}}
    assert holds(settings, "data.size=14") and holds(settings, "data.fraction=0.2")
    assert not holds(settings, "data.size=28")


def test_machines(folder):
    module = reproduce(folder)
    figure = module.Figure(os.path.join(folder, "experiments", "paper", "learns.toml"))
    figure.figure["shows"] = ["machines"]
    figure.runs = {"many": {1: {}, 2: {"machines": module.machines_of({"fd": 50.0, "fd_deviation": 12.0, "fd_best": 31.0})}},
                   "one": {1: {"machines": module.machines_of({"fd": 40.0})}}, "old": {1: {}}}
    text = module.machines(figure)
    assert text[-2:] == ["| `many`, seed 2 | 50 ± 12 | 31 |", "| `one`, seed 1 | 40 ± 0 | 40 |"], text
    assert "Not recorded for `old`." in text[1], text
    assert os.path.getsize(os.path.join(folder, "results", "figures", "learns-machines.png")) > 10000


def test_handwritten_text_is_kept(folder):
    path = pathlib.Path(folder, "results", "notes.md")
    path.write_text(f"before\n{BEGIN}old\n{END}after\n")
    write_generated(path, "new")
    assert path.read_text() == f"before\n{BEGIN}\nnew\n{END}after\n"


def test_commits(folder):
    """The project's records take only a clean commit, and other records any."""
    for commit, is_clean in ("0123456789ab", True), ("0123456789ab-dirty", False), ("unknown", False):
        with mock.patch.multiple("experiments.common", output_of=lambda *_: f"agon 0.1.0 ({commit})\n", fail=(fail := mock.Mock())):
            assert build_commit("agon", pathlib.Path(folder)) == commit and not fail.called
            assert build_commit("agon", PAGES) == commit and fail.called != is_clean


def test_kernels():
    """Speedups are weighted by time, and the GEMM rate is the highest of either side."""
    from experiments import kernels

    def product(flops, *microseconds):
        return {"flops": flops, "product_microseconds": dict(zip(("agon", "onednn", "onednn_with_reorder"), microseconds))}

    iteration = {"workers": 2, "batch": 8, "benchmarks": [{"real_time": time, "waiting%": 1} for time in (1900, 2000, 9000)],
                 "roofline": {"flops_per_second": 9e10},
                 "parts": [product(9e7, 900, 1800, 2000), product(1e7, 100, 20, 50), {"flops": 0}]}
    gemm = {"context": {"cpu": "A processor", "cpu library": "oneDNN 3"},
            "benchmarks": [{"run_type": "iteration", "GFLOP/s": rate, "speedup": speedup} for rate, speedup in ((110, 1.1), (100, 0.8))]}
    result = {"gemm": gemm, "iterations": {"MLP": iteration}}
    assert "| MLP | 2 x 8 | 2 | 1.82 | 2.05 | 4% | 40% |" in kernels.report(result), kernels.report(result)
    iteration["benchmarks"][0]["waiting%"] = 30
    try:
        kernels.report(result)
    except SystemExit as error:
        assert "expected a quiet machine" in str(error), error
    else:
        raise AssertionError("times from a busy machine were accepted")


def test_x_values(folder, planned):
    """A point is drawn at the value that the sweep sets, or else at the preset's."""
    figure = reproduce(folder).Figure(os.path.join(folder, "experiments", "paper", "learns.toml"))
    figure.figure["planned"] = planned
    for over, values in (("generator.learning_rate", [0, 0.001]), ("algorithm.name", 2 * ["standalone"])):
        figure.figure["over"] = over
        figure.plan(os.path.join(folder, "build"))
        assert list(figure.at.values()) == values, figure.at
    for misspelt in ("generator.learning_rat", "iterations"):
        figure.figure["over"] = misspelt
        try:
            figure.plan(os.path.join(folder, "build"))
        except SystemExit as error:
            assert f"the figure is drawn over {misspelt}" in str(error), error
        else:
            raise AssertionError(f"{misspelt} was accepted")


def test_baseline(folder):
    """The baseline of `speed` exits unless its networks have as many parameters as agon's."""
    python, agon, run = interpreter.with_modules("torch"), os.path.join(folder, "build", "bin", "agon"), os.path.join(folder, "auto")
    if not python:
        return print("partly skipped: no Python here has torch")
    data = os.path.join(folder, "strokes.safetensors")
    subprocess.run([agon, "data", "synth", "strokes", data, "--count", "6000"], check=True, timeout=300, stdout=subprocess.DEVNULL)
    subprocess.run([agon, "train", "--data", data, "--workers", "2", "--iterations", "1", "--out", run, "--quiet", "--set", "run.threads=1",
                    "run.evaluate_every=0", "generator.ema_decay=0"], check=True, timeout=300, stdout=subprocess.DEVNULL)
    for subject in (run, "md-gan-mnist-mlp"):
        subprocess.run([python, os.path.join(ROOT, "tools", "dev", "lib", "torch_baseline.py"), subject, "--agon", agon, "--mode", "eager",
                        "--threads", "1", "--warmup", "0", "--iterations", "1"], check=True, timeout=300)


def test_runs(folder):
    process, limit = start(folder, "learns"), time.monotonic() + 300
    while not runs(folder, "learns") and process.poll() is None and time.monotonic() < limit:
        time.sleep(0.05)
    process.send_signal(signal.SIGINT)
    code, output = finish(process)
    before = runs(folder, "learns")
    assert code == 1 and "stopped; run the same command to resume" in output and 0 < len(before) < 6, output

    os.remove(os.path.join(folder, "build"))  # From here on, only the copy next to the runs exists.
    code, output = finish(start(folder, "learns"))
    after = runs(folder, "learns")
    assert code == 0 and len(after) == 6 and all(after[key] == run for key, run in before.items()), output
    with open(os.path.join(folder, "results", "paper.md"), encoding="utf-8") as file:
        page = file.read()
    assert "| `learning-rate-0.001` is better than `learning-rate-0.0` |" in page and "not run" not in page, page
    parts = ("## learns", "![learns](", "**Samples**", "<details", "| Claim |", "| Last fifth", "</details>")
    assert sorted(parts, key=page.index) == list(parts), page
    with open(os.path.join(folder, "results", "index.md"), encoding="utf-8") as file:
        assert "| [learns](paper.md#learns) | 6 |" in file.read()
    assert os.path.getsize(os.path.join(folder, "results", "figures", "learns.svg")) > 2000
    images = {point: (seed, run["image"]) for (point, seed), run in after.items() if "image" in run}
    assert len(images) == sum("image" in run for run in after.values()) == 2, images
    for point, (seed, image) in images.items():
        last = os.path.join(folder, "runs", "learns", f"{point}_seed-{seed}", "samples", "001000.png")
        assert f"![{point}]({image})" in page and filecmp.cmp(last, os.path.join(folder, "results", image), shallow=False), page

    code, output = finish(start(folder, "twin"))  # All its runs are shared.
    shared = runs(folder, "twin")
    assert code == 0 and len(shared) == 3 and all(run in after.values() for run in shared.values()), output
    assert not os.path.exists(os.path.join(folder, "runs", "twin"))
    assert finish(start(folder))[1].count(" done ") == 2

    write_figure(folder, "learns", "0.0, 0.001", '["learning-rate-0.001", "learning-rate-0.0"]', iterations=400)
    code, output = finish(start(folder, "learns"))
    shorter = runs(folder, "learns")
    assert code == 0 and len(shorter) == 6 and all(run["iteration"] == [200, 400] for run in shorter.values()), output
    assert output.count("has other settings and will be repeated") == 6, output

    path = os.path.join(folder, "experiments", "paper", "learns.json")
    with open(path, encoding="utf-8") as file:
        text = file.read()
    with open(path, "w", encoding="utf-8") as file:
        file.write(text.replace('"extractor":null', '"extractor":"another"'))
    code, output = finish(start(folder, "learns"))
    assert code == 1 and "were scored by another, not by None" in output and len(runs(folder, "learns")) == 6, output

    write_figure(folder, "learns", "0.0, 0.001", '["learning-rate-0.001", "learning-rate-1"]')
    code, output = finish(start(folder, "--draw"))
    assert code == 1 and "a claim is about learning-rate-1, which is not a point of this sweep" in output, output


def write_suite_data(folder):
    """Writes 16 x 16 images: groceries whose brightness is their class, and a dark and a bright site with squares as masks."""
    import numpy as np
    from PIL import Image
    random = np.random.default_rng(0)
    with zipfile.ZipFile(folder / "groceries-64.zip", "w") as archive:
        for path, level in {"train/Apple": 0, "train/Brown-Cap-Mushroom": 190, "test/Apple": 0, "test/Mushroom": 190}.items():
            for n in range(60):
                with archive.open(f"{path}/{n}.png", "w") as file:
                    Image.fromarray(random.integers(level, level + 60, (16, 16, 3), np.uint8)).save(file, "png")
    (folder / "polyps-64/sites").mkdir(parents=True)
    for name, count, level in ("sites/a", 30, 0), ("sites/b", 90, 100), ("test", 20, 50):
        masks = np.stack([np.roll(np.pad(np.ones((8, 8), np.uint8), 4), random.integers(-4, 5, 2), (0, 1)) for _ in range(count)])
        images = random.integers(level, level + 20, (count, 3, 16, 16), np.uint8) + 100 * masks[:, None]
        np.savez(folder / f"polyps-64/{name}.npz", images=images, masks=masks, patient=np.arange(count) // 5)


def test_suite(folder):
    """Runs the suite with few steps, and with mean colors in place of DINOv2's features."""
    import numpy as np
    from experiments import suite
    from experiments import suite_scores as scores
    import torch
    folder = pathlib.Path(folder)
    write_suite_data(folder)
    suite.SAMPLES, suite.require, scores.STEPS = 50, lambda *modules: None, 40
    scores.features = lambda images, cache: torch.tensor(images).double().mean((2, 3))
    dark, bright = (dict(np.load(folder / f"polyps-64/sites/{name}.npz")) for name in "ab")
    assert scores.site_shares(np.concatenate([dark["images"][:4], bright["images"][:1]]) + 1, [dark, bright]) == [80, 20]
    assert scores.distance(dark["images"] + 10, dark["images"], None) == 3 * 10**2

    def run(*arguments):
        suite.add_arguments(parser := argparse.ArgumentParser())
        with mock.patch("concurrent.futures.ProcessPoolExecutor", concurrent.futures.ThreadPoolExecutor):  # which sees the changes above
            suite.run(parser.parse_args(["--data", str(folder), "--runs", str(folder / "suite"), "--agon", str(folder / "agon"),
                                         "--seeds", "1", "--jobs", "1", "--out", str(folder / "results"), *arguments]))
        return suite.read_record(folder / "results")

    first = run("--label", "tiny", "--set", "run.iterations=2", "teacher.steps=20")
    assert sorted(first) == [(label, name, 1) for label in ("real", "tiny") for name in ("groceries", "polyps")], first
    assert first["real", "groceries", 1]["utility"] == 100 and first["real", "polyps", 1]["utility"] > 0.8, first
    assert first["real", "polyps", 1]["shares"] == [25, 75] and "hard" in first["tiny", "groceries", 1], first
    assert first["tiny", "groceries", 1]["distance"] > 10 * first["real", "groceries", 1]["distance"], first
    assert first["real", "groceries", 1]["probe"] == 100 and "probe" in first["tiny", "groceries", 1], first
    assert all(result["commit"] for result in first.values()), first
    assert run("--label", "tiny", "--agon", "nowhere") == first  # Nothing is missing.

    (folder / "suite/current-polyps-1").symlink_to("tiny-polyps-1")
    linked = run("--datasets", "polyps", "--sites")["current", "polyps", 1]
    assert len(linked["sites"]) == 2 and all(linked[key] == first["tiny", "polyps", 1][key] for key in ("weights_hash", "distance", "utility")), linked
    page = (folder / "results/suite.md").read_text()
    assert page.index("| polyps | real |") < page.index("| polyps | current |") < page.index("| polyps | tiny `run.iterations=2`"), page
    assert "| 25, 75 |" in page and page.count("](figures/suite/") == page.count("![") == 3, page
    assert "](polyps-real.jpg)" in (folder / "suite/suite.md").read_text() and not list((folder / "results").rglob("*-real.jpg"))

    # An interrupted run resumes, although its copy of the archive is now in another temporary folder.
    stopped = (folder / "suite/tiny-groceries-1").rename(folder / "suite/stopped-groceries-1")
    (stopped / "summary.json").unlink()
    (stopped / "kept").touch()
    run("--label", "stopped", "--datasets", "groceries", "--set", "run.iterations=3", "teacher.steps=20")
    assert (stopped / "kept").exists() and json.loads((stopped / "summary.json").read_text())["iterations"] == 3


def test_ranking(folder):
    """Tunes one key on the groceries and ranks on the polyps, with the data and the changes of test_suite()."""
    from experiments import ranking
    distances = {(1, 8): 100, (2, 8): 97, (0.5, 8): 90, (0.5, 4): 80}  # A gain of 3% is too small, and one that suffices ends a key's search.
    assert ranking.search({"a": (1.0, 2), "b": (8, 0.5)}, lambda settings: distances[tuple(settings.values())]) == {"a": 0.5, "b": 4}

    folder = pathlib.Path(folder)
    ranking.require, ranking.SPACES = lambda *modules: None, {"md-gan": {"algorithm.batch_size": (2, 2)}}
    ranking.RANKED.remove("blood")
    ranking.TASKS = {ranking.TUNING: ranking.TASKS[ranking.TUNING]._replace(data="groceries", tflop=1e-4),
                     **{name: ranking.TASKS[name]._replace(tflop=1e-4) for name in ranking.RANKED}}
    ranking.add_arguments(parser := argparse.ArgumentParser())
    for program in folder / "agon", "nowhere":  # The second time, nothing is missing.
        with mock.patch("concurrent.futures.ProcessPoolExecutor", concurrent.futures.ThreadPoolExecutor):
            ranking.run(parser.parse_args(["--data", str(folder), "--runs", str(folder / "suite"), "--agon", str(program), "--seeds", "1",
                                           "--out", str(folder / "results")]))
    *trials, images, final = ranking.read_record(folder / "results")
    assert len({trial["weights_hash"] for trial in trials}) == len(trials) > 1 and final["settings"] in [trial["settings"] for trial in trials], trials
    assert f"| `md-gan` | {final['distance']:,.0f} | {final['utility']} |" in (folder / "results/ranking.md").read_text()
    assert (folder / "results/figures/ranking/polyps-md-gan.jpg").exists()
    assert "utility" not in images and images["weights_hash"] != final["weights_hash"], images  # Without the masks' channel.


def test_product(folder):
    """The fastest peer of the first round is compared in turn, and a command's own memory is reported."""
    from experiments import product
    calls = []

    def side(name, *seconds):
        times = iter(seconds)
        return lambda: calls.append(name) or product.Cost(next(times), 10 * len(name))

    job = product.Job("work", side("agon", 1, 2, 4), {"slow": side("slow", 9), "quick": side("quick", 3, 4, 20)})
    out = pathlib.Path(folder, "out")
    assert product.compare(job, out, rounds=3) == ["work", "2 s", "40", "quick", "4 s", "50", "3"]
    assert calls == ["agon", "slow", "quick", "agon", "quick", "agon", "quick"], calls
    cost = product.reported(sys.executable, "-c", "x = b'x' * 600_000_000; print('{\"seconds\": 7}')")()
    assert cost.seconds == 7 and 570 < cost.megabytes < 700, cost


def test_photographs_differ(folder):
    """The conversion benchmark's files are no near duplicates, whose search would dominate the time."""
    from experiments import convert
    photographs = convert.write_photographs(pathlib.Path(folder, "photographs"), height=218, width=178, count=200)
    command = [os.path.join(folder, "agon"), "data", "convert", photographs, f"{photographs}.safetensors", "--size", "64"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    assert "near duplicates" not in done.stderr, done.stderr


def main():
    if sys.argv[1] == "--reproduce":
        folder = sys.argv[2]
        sys.argv = ["reproduce", "--runs", os.path.join(folder, "runs"), *sys.argv[3:]]
        reproduce(folder)
        return runpy.run_path(os.path.join(ROOT, "tools", "reproduce"), run_name="__main__")
    interpreter.require_or_skip("matplotlib", "scipy", "tomllib")
    with tempfile.TemporaryDirectory() as folder:
        for name in ("experiments/paper", "results"):
            os.makedirs(os.path.join(folder, name))
        os.symlink(os.path.abspath(sys.argv[1]), os.path.join(folder, "build"))
        write_figure(folder, "learns", "0.0, 0.001", '["learning-rate-0.001", "learning-rate-0.0"]')
        write_figure(folder, "twin", "0.001")
        with open(os.path.join(folder, "experiments", "paper", "twin.toml"), "a", encoding="utf-8") as file:
            file.write('over = "generator.learning_rate"\n')  # The same runs, plotted against a setting.
        test_settings_are_recognized(folder)
        test_x_values(folder, planned=None)
        test_x_values(folder, planned="work")
        test_verdicts(folder)
        test_machines(folder)
        test_handwritten_text_is_kept(folder)
        test_commits(folder)
        test_kernels()
        test_product(folder)
        test_baseline(folder)
        test_runs(folder)
        if interpreter.with_modules("torch", "PIL") == os.path.abspath(sys.executable):
            os.symlink(os.path.abspath(os.path.join(sys.argv[1], "bin", "agon")), os.path.join(folder, "agon"))
            test_photographs_differ(folder)
            test_suite(folder)
            test_ranking(folder)
        else:
            print("SKIPPED: the suite needs PyTorch and Pillow: bash tools/dev/lib/setup.sh torch")
    print("verdicts and figures are right")
    return None


if __name__ == "__main__":
    main()
