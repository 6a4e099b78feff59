"""Tunes seven algorithms on CIFAR-10, and ranks them on the suite's blood cells and polyps; see docs/results/ranking.md.

Results are appended to tools/experiments/reports/ranking.jsonl, and only what is missing there is run; --out repeats everything.
The tables are written to ranking.md beside the record.
"""
import concurrent.futures
import itertools
import json
import os
import pathlib
import statistics
import tempfile
import typing

from . import suite
from .common import AGON, ROOT, add_folder_arguments, build_commit, charts, fail, log, plain_ticks, require, resolve_folders, table, write_generated


class Task(typing.NamedTuple):
    title: str
    data: str  # The argument of suite.load().
    tflop: float  # The same for each pixel, and therefore networks of the same width.
    samples: int
    utility: str = ""  # The name of the score. For data with masks, the GAN must then draw them.


TASKS = {
    "cifar10-part": Task("Tuning", "cifar10-part", 3, 500),
    "blood": Task("Blood cells", "blood", 12, suite.SAMPLES, "Accuracy, %"),
    "polyps-images": Task("Polyps", "polyps", 12, suite.SCORED),
    "polyps": Task("Polyps with drawn masks", "polyps", 12, suite.SAMPLES, "Dice"),
}
TUNING, *RANKED = TASKS
TUNING_SEED, MIN_GAIN = 100, 0.05

# For each key, `auto`'s value for blood cells on four workers, and the factor that the search tries first.
COMMON = {"generator.learning_rate": (2e-3, 2), "discriminator.learning_rate": (4e-3, 2), "algorithm.batch_size": (8, 0.5)}
SPACES = {
    "md-gan": {**COMMON, "algorithm.batch_size": (2, 2)},
    "fl-gan": {**COMMON, "algorithm.round_iterations": (32, 0.25)},
    "gossip": {**COMMON, "algorithm.round_iterations": (9, 0.25)},
    "ren-serial": {**COMMON, "algorithm.generator_steps": (5, 2)},
    "lipizzaner": {**COMMON, "algorithm.tournament": (2, 0.5)},
    "cyclic": {**COMMON, "algorithm.local_steps": (100, 0.4)},
    "local": COMMON,
}


def search(space, distance_of):
    """Returns the settings after a pass of coordinate search: each key is multiplied by its factor, or else divided by it, if that helps."""
    best = {key: first for key, (first, _) in space.items()}
    for key, (first, factor) in space.items():
        trials = ({**best, key: round(value) if isinstance(first, int) else value} for value in (first * factor, first / factor))
        limit = (1 - MIN_GAIN) * distance_of(best)
        best = next((trial for trial in trials if distance_of(trial) < limit), best)
    return best


def with_masks_as_channel(sites, folder):
    """Writes the sites' images with their masks as a last channel, which the GAN must then draw itself, and returns `folder`."""
    import numpy as np
    folder.mkdir()
    for n, site in enumerate(sites):
        np.savez(folder / f"{n}.npz", images=np.concatenate([site["images"], np.uint8(255) * (site["masks"][:, None] > 0)], 1))
    return folder


def measure(algorithm, name, seed, settings, options):
    """Trains without a teacher, and returns the scores and costs of the run."""
    from .suite_scores import distance, utility
    with tempfile.TemporaryDirectory() as folder:
        folder, task = pathlib.Path(folder), TASKS[name]
        test, sites, _, data = suite.load(task.data, seed, options, folder)
        if draws_masks := task.utility and "masks" in test:
            data |= {"data.sites": with_masks_as_channel(sites, pathlib.Path(folder, "joint")), "data.masks": "none"}
        if algorithm == "md-gan":  # Its workers share the generator's batch.
            settings = {**settings, "algorithm.batch_size": settings["algorithm.batch_size"] * suite.WORKERS // len(sites)}
        settings = {**data, **settings, "algorithm.name": algorithm, "run.tflop": task.tflop, "run.seed": seed,
                    "teacher.steps": 0, "run.threads": 1, "run.evaluate_every": 10**8}  # The final evaluation ranks Lipizzaner's mixtures.
        suite.train_into(folder / "run", settings, options)
        samples = suite.sample_from(folder / "run", task.samples, options, folder)
        summary = json.loads((folder / "run/summary.json").read_text())
    if draws_masks:
        samples = {"images": samples["images"][:, :-1], "masks": samples["images"][:, -1] > 127}
    if seed == 1:
        suite.draw(options.out / f"figures/ranking/{name}-{algorithm}.jpg", samples, spread=False)
    return {"distance": distance(samples["images"][:suite.SCORED], test["images"][:suite.SCORED], options.runs / "features"),
            **({"utility": utility([[samples]], test)} if task.utility else {}), **suite.facts_of(summary)}


def read_record(folder):
    path = folder / "ranking.jsonl"
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def result_of(algorithm, name, seed, settings, options):
    """Returns the record's line for a run, which is made first if it is missing."""
    run = {"algorithm": algorithm, "dataset": name, "seed": seed, "settings": settings}
    if not (line := next((line for line in read_record(options.out) if run.items() <= line.items()), None)):
        log(text := json.dumps(line := run | {"commit": build_commit(options.agon, options.out)} | measure(algorithm, name, seed, settings, options)))
        with (options.out / "ranking.jsonl").open("a") as file:
            file.write(text + "\n")
    return line


def tune(algorithm, options):
    return search(SPACES[algorithm], lambda settings: result_of(algorithm, TUNING, TUNING_SEED, settings, options)["distance"])


def page(record, folder):
    """Draws the plot, and returns the tables."""
    def lines_of(algorithm, name):
        return sorted((line for line in record if (line["algorithm"], line["dataset"]) == (algorithm, name)), key=lambda line: line["seed"])

    runs = {name: {algorithm: lines for algorithm in SPACES if (lines := lines_of(algorithm, name))} for name in RANKED}
    plotted = [name for name in RANKED if TASKS[name].utility]
    with charts(folder / "figures/ranking.png", 1, len(plotted), legend_columns=len(SPACES)) as (axes,):
        for axis, name in zip(axes, plotted):
            for algorithm, lines in runs[name].items():
                axis.plot(*([line[key] for line in lines] for key in ("distance", "utility")), "o-", color=f"C{list(SPACES).index(algorithm)}", label=algorithm)
            axis.set(title=TASKS[name].title, xlabel="distance in DINOv2's features", ylabel=TASKS[name].utility, xscale="log")
            plain_ticks(axis.xaxis, (1, 1.5, 2, 2.5, 3, 5, 7))
    text = ["![Utility over distance](figures/ranking.png)", ""]
    for name in RANKED:
        title, utility = TASKS[name].title, TASKS[name].utility
        columns = {"Distance": lambda line: f"{line['distance']:,.0f}",
                   **({utility: lambda line: str(line["utility"])} if utility else {}),
                   "Warned": lambda line: "yes" if line["warned"] else "no"}
        rows = [[f"`{algorithm}`", *(" / ".join(map(cell, lines)) for cell in columns.values()), f"{lines[0]['bytes'] / 1e6:,.0f}",
                 f"![{title}, {algorithm}](figures/ranking/{name}-{algorithm}.jpg)" * (folder / f"figures/ranking/{name}-{algorithm}.jpg").exists()]
                for algorithm, lines in sorted(runs[name].items(), key=lambda run: statistics.mean(line["distance"] for line in run[1]))]
        text += [f"## {title}", "", *table(["Algorithm", *columns, "MB", "Unselected samples"], rows), ""]
    rows = []
    for algorithm, space in SPACES.items():
        if trials := {json.dumps(line["settings"]): line["distance"] for line in lines_of(algorithm, TUNING)}:
            chosen = search(space, lambda settings, trials=trials: trials.get(json.dumps(settings), float("inf")))
            rows.append([f"`{algorithm}`", len(trials), f"{next(iter(trials.values())):,.0f}", f"{trials[json.dumps(chosen)]:,.0f}",
                         ", ".join(f"`{key}` = {value:g}" for key, value in chosen.items() if value != space[key][0])])
    return "\n".join([*text, "## Tuning", "", *table(["Algorithm", "Trials", "First distance", "Chosen distance", "Changed settings"], rows), ""])


def add_arguments(parser):
    parser.add_argument("--data", type=pathlib.Path, default=os.environ.get("AGON_DATA", ROOT / "data"), help="(default: $AGON_DATA, or data/)")
    parser.add_argument("--algorithms", nargs="+", choices=SPACES, default=list(SPACES))
    parser.add_argument("--seeds", nargs="*", type=int, default=[1, 2], help="none: only tune; the figures show seed 1")
    parser.add_argument("--draw", action="store_true", help="run nothing; only rewrite the page")
    parser.add_argument("--agon", default=AGON, help="the program")
    add_folder_arguments(parser, "suite")
    parser.add_argument("--jobs", type=int, default=2, help="number of runs at a time")


def run(options):
    resolve_folders(options)
    if not options.draw:
        for path in (options.data / suite.DATASETS.get(task.data, task.data) for task in TASKS.values()):
            if not path.exists():
                fail(f"there is no {path}; pass the datasets' folder as --data, or run `tools/reproduce data`")
        require("torch", "transformers", "PIL", "matplotlib")
        (options.runs / "features").mkdir(parents=True, exist_ok=True)
        with concurrent.futures.ProcessPoolExecutor(options.jobs) as pool:
            tuned = dict(zip(options.algorithms, pool.map(tune, options.algorithms, itertools.repeat(options))))
            for future in [pool.submit(result_of, algorithm, name, seed, settings, options)
                           for seed in options.seeds for name in RANKED for algorithm, settings in tuned.items()]:
                future.result()
    require("matplotlib")
    write_generated(options.out / "ranking.md", page(read_record(options.out), options.out))
