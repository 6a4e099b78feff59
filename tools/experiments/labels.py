"""Compares `auto` with and without class labels; see docs/results/labels.md.

Results are appended to tools/experiments/reports/labels.jsonl, and only what is missing there is run; --out repeats everything.
Their table is written to labels.md beside the record.

    tools/reproduce labels --out runs/labels --datasets groceries --seeds 1 2 3
"""
import concurrent.futures
import itertools
import json
import os
import pathlib
import shutil
import statistics
import tempfile

from . import suite
from .common import AGON, ROOT, add_folder_arguments, build_commit, fail, log, require, resolve_folders, table, write_generated

DATASETS = {"blood": "blood", "groceries": "groceries", "xray": "xray", "cifar": "cifar10-part"}  # their names for suite.load()
SETTINGS = {"run.tflop": 10, "data.partition": "iid", "teacher.steps": 0, "run.threads": 1, "run.evaluate_every": 0, "run.sample_every": 0}
VARIANTS = {"auto": {}, "no-labels": {"gan.conditional": "no"}}


def measure(key, options):
    """Trains and scores the run (dataset, variant, seed), and appends it to the record."""
    import tomllib
    from .suite_scores import distance, probe
    name, variant, seed = key
    folder, cache, has_labels = options.runs / f"{name}-{variant}-{seed}", options.runs / "features", variant != "no-labels"
    result = {"run": key, "commit": build_commit(options.agon, options.out)}
    with tempfile.TemporaryDirectory() as temporary:
        test, _, _, settings = suite.load(DATASETS[name], seed, options, temporary := pathlib.Path(temporary))
        test = {key: array[:suite.SCORED] for key, array in test.items()}
        shutil.rmtree(folder, ignore_errors=True)
        suite.train_into(folder, settings | {"run.seed": seed} | SETTINGS | VARIANTS[variant], options)
        if not tomllib.loads((folder / "config.toml").read_text())["gan"]["terms"]:
            fail("expected feature discriminators, but their pretrained model is not available")
        summary = json.loads((folder / "summary.json").read_text())
        samples = suite.sample_from(folder, suite.SCORED, options, temporary)
    result |= {"distance": round(distance(samples["images"], test["images"], cache)), "weights_hash": summary["weights_hash"]}
    if has_labels:
        result["probe"] = probe(samples, test, suite.SCORED, cache)
    log(line := json.dumps(result))
    with (options.out / "labels.jsonl").open("a") as file:
        file.write(line + "\n")


def read_record(folder):
    """Returns the results by (dataset, variant, seed)."""
    path = folder / "labels.jsonl"
    return {tuple(line["run"]): line for line in map(json.loads, path.read_text().splitlines() if path.exists() else [])}


def page(results):
    """Returns the table of all runs."""
    def cell(values, text):
        each = " / ".join(map(text.format, values))
        return f"**{text.format(statistics.mean(values))}** ({each})" if len(values) > 1 else each

    rows = []
    for name, variant in itertools.product(DATASETS, VARIANTS):
        if runs := [results[run] for run in sorted(results) if run[:2] == (name, variant)]:
            rows.append([name, f"`{variant}`", ", ".join(str(run["run"][2]) for run in runs), cell([run["distance"] for run in runs], "{:,.0f}"),
                         cell([run["probe"] for run in runs if "probe" in run], "{:.1f}")])
    return "\n".join([*table(["Dataset", "Variant", "Seeds", "Distance", "Probe"], rows), ""])


def add_arguments(parser):
    parser.add_argument("--data", type=pathlib.Path, default=os.environ.get("AGON_DATA", ROOT / "data"), help="(default: $AGON_DATA, or data/)")
    parser.add_argument("--datasets", nargs="+", choices=DATASETS, default=list(DATASETS))
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=list(VARIANTS), metavar="NAME", help=", ".join(VARIANTS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--draw", action="store_true", help="run nothing; only rewrite the page")
    parser.add_argument("--agon", default=AGON, help="the program")
    add_folder_arguments(parser, "labels")
    parser.add_argument("--jobs", type=int, default=2, help="number of runs at a time")


def run(options):
    resolve_folders(options)
    if not options.draw:
        require("torch", "transformers", "PIL", "tomllib")
        (options.runs / "features").mkdir(parents=True, exist_ok=True)
        done = read_record(options.out)
        missing = [key for key in itertools.product(options.datasets, options.variants, options.seeds) if key not in done]
        with concurrent.futures.ProcessPoolExecutor(options.jobs) as pool:
            list(pool.map(measure, missing, itertools.repeat(options)))
    write_generated(options.out / "labels.md", page(read_record(options.out)))
