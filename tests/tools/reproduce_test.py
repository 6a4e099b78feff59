#!/usr/bin/env python3
"""tools/reproduce: its verdicts by hand; two small figures stopped and continued, drawn, and what they have in common made once.

    reproduce_test.py BUILD     a folder with bin/agon; exit code 77: no Python with matplotlib and scipy here
"""
import filecmp
import importlib.machinery
import importlib.util
import json
import os
import signal
import subprocess
import sys
import tempfile
import time

ROOT = os.path.abspath(os.path.join(os.path.dirname(__file__), "../.."))
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(ROOT, "tools", "dev", "lib"))
import interpreter  # noqa: E402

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
finding = "Who learns is better."
shows = ["samples"]
better = [{}]
"""


def reproduce(folder):
    """The script as a module, with the folder's build, sweeps and results in place of the project's."""
    loader = importlib.machinery.SourceFileLoader("reproduce", os.path.join(ROOT, "tools", "reproduce"))
    module = importlib.util.module_from_spec(importlib.util.spec_from_loader("reproduce", loader))
    loader.exec_module(module)
    module.BUILD, module.SWEEPS, module.RESULTS = (os.path.join(folder, name) for name in ("build", "sweeps", "results"))
    return module


def start(folder, *arguments):
    return subprocess.Popen([sys.executable, os.path.abspath(__file__), "--reproduce", folder, *arguments], text=True,
                            stdout=subprocess.PIPE, stderr=subprocess.STDOUT)


def finish(process):
    said = process.communicate(timeout=300)[0]
    return process.returncode, said


def write_figure(folder, name, rates, better="", iterations=1000):
    with open(os.path.join(folder, "sweeps", name + ".toml"), "w", encoding="utf-8") as file:
        file.write(FIGURE.format(rates, iterations, better))


def runs(folder, figure):
    try:
        with open(os.path.join(folder, "results", figure + ".json"), encoding="utf-8") as file:
            return {(point, seed): run for point, seeds in json.load(file).items() for seed, run in seeds.items()}
    except FileNotFoundError:
        return {}


def test_verdicts(folder):
    module = reproduce(folder)
    figure = module.Figure(os.path.join(folder, "sweeps", "learns.toml"))

    def verdict(kind, first, second, score="ms"):
        figure.runs = {name: {seed: {"iteration": [500, 900, 1000], score: [0, value, value]} for seed, value in enumerate(values)}
                       for name, values in (("first", first), ("second", second))}
        return module.judge(figure, kind, "first", "second", score).split(" (")[0]
    assert verdict("better", [8.1, 8.2, 8.3], [7.1, 7.3, 7.2]) == "agrees"
    assert verdict("better", [7.1, 7.3, 7.2], [8.1, 8.2, 8.3]) == "disagrees"
    assert verdict("better", [71, 73, 72], [81, 82, 83], "fd") == "agrees"  # a distance: the lower the better
    assert verdict("better", [7.1, 8.3, 7.2], [8.1, 7.2, 7.1]) == "not decided"
    assert verdict("better", [8.1], [7.1]) == "not decided"
    assert verdict("better", [8.5, 8.5, 8.5], [7.5, 7.5, 7.5]) == "not decided"  # a test knows no spread to compare with
    assert verdict("better", [], [7.1]) == "not run"
    assert verdict("alike", [81, 82, 83], [82, 82, 82], "fd") == "agrees"
    assert verdict("alike", [8.1, 8.2, 8.3], [8.2, 8.2, 8.2]) == "not decided"  # MNIST scores are alike within 2%
    assert verdict("alike", [8.15, 8.2, 8.25], [8.2, 8.2, 8.2]) == "agrees"
    assert verdict("alike", [7.9, 7.91, 7.92], [8.2, 8.2, 8.2]) == "disagrees"
    assert verdict("alike", [8.1, 8.2, 8.3], [7.1, 7.3, 7.2]) == "disagrees"
    assert verdict("alike", [8.1, 7.2, 9.3], [7.1, 8.3, 8.2]) == "not decided"
    assert verdict("alike", [91, 92, 93], [82, 82, 82], "fd") == "disagrees"
    figure.figure["within"] = {"fd": 25}
    assert verdict("alike", [91, 92, 93], [82, 82, 82], "fd") == "agrees"
    assert verdict("alike", [7.9, 7.91, 7.92], [8.2, 8.2, 8.2]) == "disagrees"  # of other scores the limit stays

    verdict("better", [71, 73, 72], [81, 82, 83], "fd")
    figure.figure["better"] = [["first", "second"], *2 * [["second", "first"]], *3 * [["first", "third"]]]
    figure.planned = [{"name": f"{point}_seed-{seed}", "seed": seed, "seconds": 1} for point in ("first", "second", "third") for seed in range(3)]
    assert "| [learns](#learns) | 6 of 9, **not finished** | 1 | 2 | 3 |" in module.overview([figure])


def test_machines(folder):
    module = reproduce(folder)
    figure = module.Figure(os.path.join(folder, "sweeps", "learns.toml"))
    figure.figure["shows"] = ["machines"]
    figure.runs = {"many": {1: {}, 2: {"machines": module.machines_of({"fd": 50.0, "fd_deviation": 12.0, "fd_best": 31.0})}},
                   "one": {1: {"machines": module.machines_of({"fd": 40.0})}}, "old": {1: {}}}
    text = module.machines(figure)
    assert text[-2:] == ["| `many`, seed 2 | 50 ± 12 | 31 |", "| `one`, seed 1 | 40 ± 0 | 40 |"], text
    assert "No run of `old` has kept them yet." in text[1], text
    assert os.path.getsize(os.path.join(folder, "results", "learns-machines.png")) > 10000


def test_places(folder, planned):
    """A point is drawn at the value that the sweep sets, or else at the preset's."""
    figure = reproduce(folder).Figure(os.path.join(folder, "sweeps", "learns.toml"))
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


def test_runs(folder):
    process, limit = start(folder, "learns"), time.monotonic() + 300
    while not runs(folder, "learns") and process.poll() is None and time.monotonic() < limit:
        time.sleep(0.05)
    process.send_signal(signal.SIGINT)
    code, said = finish(process)
    before = runs(folder, "learns")
    assert code == 1 and "stopped; the same command goes on" in said and 0 < len(before) < 6, said

    os.remove(os.path.join(folder, "build"))  # from here on there is only the copy beside the runs
    code, said = finish(start(folder, "learns"))
    after = runs(folder, "learns")
    assert code == 0 and len(after) == 6 and all(after[key] == run for key, run in before.items()), said
    with open(os.path.join(folder, "results", "figures.md"), encoding="utf-8") as file:
        page = file.read()
    assert "| `learning-rate-0.001` is better than `learning-rate-0.0` |" in page and "not run" not in page, page
    assert "| [learns](#learns) | 6 |" in page, page
    assert os.path.getsize(os.path.join(folder, "results", "learns.png")) > 10000
    pictures = {point: (seed, run["picture"]) for (point, seed), run in after.items() if "picture" in run}
    assert len(pictures) == sum("picture" in run for run in after.values()) == 2, pictures
    for point, (seed, picture) in pictures.items():
        last = os.path.join(folder, "runs", "learns", f"{point}_seed-{seed}", "samples", "001000.png")
        assert f"![{point}]({picture})" in page and filecmp.cmp(last, os.path.join(folder, "results", picture), shallow=False), page

    code, said = finish(start(folder, "twin"))  # has nothing of its own
    shared = runs(folder, "twin")
    assert code == 0 and len(shared) == 3 and all(run in after.values() for run in shared.values()), said
    assert not os.path.exists(os.path.join(folder, "runs", "twin"))
    assert finish(start(folder))[1].count(" done ") == 2

    write_figure(folder, "learns", "0.0, 0.001", '["learning-rate-0.001", "learning-rate-0.0"]', iterations=400)
    code, said = finish(start(folder, "learns"))
    shorter = runs(folder, "learns")
    assert code == 0 and len(shorter) == 6 and all(run["iteration"] == [200, 400] for run in shorter.values()), said
    assert said.count("has other settings and is made again") == 6, said

    path = os.path.join(folder, "results", "learns.json")
    with open(path, encoding="utf-8") as file:
        text = file.read()
    with open(path, "w", encoding="utf-8") as file:
        file.write(text.replace('"extractor":null', '"extractor":"another"'))
    code, said = finish(start(folder, "learns"))
    assert code == 1 and "were scored by another, not by None" in said and len(runs(folder, "learns")) == 6, said

    write_figure(folder, "learns", "0.0, 0.001", '["learning-rate-0.001", "learning-rate-1"]')
    code, said = finish(start(folder, "--draw"))
    assert code == 1 and "a claim is about learning-rate-1, which is no point of this sweep" in said, said


def main():
    if sys.argv[1] == "--reproduce":
        folder = sys.argv[2]
        sys.argv = ["reproduce", "--runs", os.path.join(folder, "runs"), *sys.argv[3:]]
        return reproduce(folder).main()
    if not interpreter.with_modules("matplotlib", "scipy", "tomllib"):
        print("skipped: no Python here has matplotlib and scipy: bash tools/dev/lib/setup.sh plots")
        sys.exit(77)
    interpreter.require("matplotlib", "scipy", "tomllib")
    with tempfile.TemporaryDirectory() as folder:
        for name in ("sweeps", "results"):
            os.makedirs(os.path.join(folder, name))
        os.symlink(os.path.abspath(sys.argv[1]), os.path.join(folder, "build"))
        write_figure(folder, "learns", "0.0, 0.001", '["learning-rate-0.001", "learning-rate-0.0"]')
        write_figure(folder, "twin", "0.001")
        with open(os.path.join(folder, "sweeps", "twin.toml"), "a", encoding="utf-8") as file:
            file.write('over = "generator.learning_rate"\n')  # the same runs, drawn over a setting
        test_places(folder, planned=None)
        test_places(folder, planned="work")
        test_verdicts(folder)
        test_machines(folder)
        test_runs(folder)
    print("verdicts and figures are right")
    return None


if __name__ == "__main__":
    main()
