"""Compares `auto` on labeled images with its earlier recipe, and writes the table of tools/experiments/reports/labels.md.

Results are appended to labels.jsonl beside that page, and only what is missing there is run; --out repeats everything.

    tools/reproduce labels --out runs/labels --datasets groceries --variants auto before --seeds 1 2 3
"""
import concurrent.futures
import itertools
import json
import os
import pathlib
import shutil
import statistics
import subprocess
import tempfile
import time
import zipfile

from . import suite
from .common import AGON, ROOT, add_folder_arguments, build_commit, fail, log, output_of, require, resolve_folders, table, write_generated

DATASETS = {"blood": "blood", "groceries": "groceries", "xray": "xray", "cifar": "cifar10-part"}  # their names for suite.load()
SETTINGS = {"run.tflop": 10, "data.partition": "iid", "teacher.steps": 0, "run.threads": 1, "run.evaluate_every": 0,
            "run.sample_every": 0, "run.checkpoint_every": 1780, "run.keep_checkpoints": 20}
FOLLOWED = 250  # samples of the last checkpoint before the feature discriminators start

# The settings of each variant. Those whose names begin with "before" also get the earlier recipe.
VARIANTS = {"auto": {}, "no-labels": {"gan.conditional": "no"}, "before": {}, "before-shuffled": {}, "before-one-worker": {"world.workers": 1}}


def position(layers, key, value):
    return next(i for i, layer in enumerate(layers) if isinstance(layer, dict) and layer.get(key) == value)


def use_earlier_recipe(config):
    """Replaces the auxiliary classifier with projections in two feature discriminators, and undoes what was tuned for it."""
    generator, discriminator = config["generator"], config["discriminator"]
    layers = discriminator["layers"]
    del layers[position(layers, "name", "head4") + 1:position(layers, "name", "classes") + 1]
    for name in "head3", "head4":  # Each ends with a pooling, a flatten and a linear layer.
        last = position(layers, "name", name)
        layers[last - 2:last + 1] = ["flatten", "linear heads", {"layer": "projection", "name": name, "output": True}]
    config["gan"]["terms"] = [term | {"term": "hinge"} for term in config["gan"]["terms"] if term["term"] != "adc"]
    embedding = generator["layers"][0]
    embedding["features"] = max(4, 1 + (embedding["classes"] - 1).bit_length())
    generator["learning_rate"] = 2e-3
    discriminator |= {"learning_rate": 4e-3, "backbone_start": 0.625}
    config["run"]["iterations"] = "auto"


def toml(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key} = {toml(one)}" for key, one in value.items()) + "}"
    return "[" + ", ".join(map(toml, value)) + "]" if isinstance(value, list) else json.dumps(value)


def shuffle_labels(source, target):
    """Copies an archive of class folders, and permutes the classes of its training images."""
    import numpy as np
    with zipfile.ZipFile(source) as original, zipfile.ZipFile(target, "w") as archive:
        train = [path for path in original.namelist() if path.startswith("train/")]
        classes = np.random.default_rng(0).permutation([path.split("/")[1] for path in train])
        moved = {path: f"train/{name}/{i}.jpg" for i, (path, name) in enumerate(zip(train, classes))}
        for path in original.namelist():
            archive.writestr(moved.get(path, path), original.read(path))
    return target


def configure(variant, settings, options, temporary):
    """Returns the configuration of a variant. Starts a run to learn that of `auto`, and ends it at once."""
    import tomllib
    file = temporary / "auto/config.toml"
    settings = settings | SETTINGS | VARIANTS[variant]
    if variant == "before-shuffled":
        if not zipfile.is_zipfile(settings["data.path"]):
            fail("before-shuffled needs an archive of class folders; choose the datasets blood or groceries")
        settings["data.path"] = shuffle_labels(settings["data.path"], temporary / "shuffled.zip")
    with subprocess.Popen([options.agon, "train", "--quiet", "--out", file.parent, "--set", *(f"{key}={value}" for key, value in settings.items())]) as run:
        while not file.exists() and run.poll() is None:
            time.sleep(0.1)
        run.kill()
    config = tomllib.loads(file.read_text())
    if not config["gan"]["terms"]:
        fail("expected feature discriminators, but their pretrained model is not available")
    if variant.startswith("before"):
        use_earlier_recipe(config)
    return config


def train(config, folder, options, temporary):
    (file := temporary / "variant.toml").write_text("".join(f"{key} = {toml(value)}\n" for key, value in config.items()))
    shutil.rmtree(folder, ignore_errors=True)
    output_of(options.agon, "train", file, "--out", folder, "--quiet")


def moments(samples, test, has_labels, cache):
    """Returns the squared distance between the mean features, and the samples' variance: in all, and between their classes."""
    import torch
    from .suite_scores import features
    x, real = features(samples["images"], cache), features(test["images"], cache)
    variance = float(x.var(0).sum())
    result = {"mean": round(float((x.mean(0) - real.mean(0)).square().sum())), "variance": round(variance)}
    if has_labels:
        classes, y = torch.tensor(samples["labels"]).unique(return_inverse=True)
        means = torch.stack([x[y == k].mean(0) for k in range(len(classes))])
        result["between"] = round(variance - float((x - means[y]).square().sum()) / (len(x) - len(classes)))
    return result


def measure(key, options):
    """Trains and scores the run (dataset, variant, seed), and appends it to the record."""
    from .suite_scores import distance, probe
    name, variant, seed = key
    folder, cache, has_labels = options.runs / f"{name}-{variant}-{seed}", options.runs / "features", variant != "no-labels"
    result = {"run": key, "commit": build_commit(options.agon, options.out)}
    with tempfile.TemporaryDirectory() as temporary:
        test, _, _, settings = suite.load(DATASETS[name], seed, options, temporary := pathlib.Path(temporary))
        test = {key: array[:suite.SCORED] for key, array in test.items()}
        config = configure(variant, settings | {"run.seed": seed}, options, temporary)
        train(config, folder, options, temporary)
        summary = json.loads((folder / "summary.json").read_text())
        start = int(config["discriminator"]["backbone_start"] * summary["iterations"])
        checkpoint = folder / f"checkpoints/iteration-{start - start % SETTINGS['run.checkpoint_every']:09}.safetensors"
        result["before_heads"] = moments(suite.sample_from(checkpoint, FOLLOWED, options, temporary), test, has_labels, cache)
        samples = suite.sample_from(folder, suite.SCORED, options, temporary)
    result |= {"distance": round(distance(samples["images"], test["images"], cache)), "end": moments(samples, test, has_labels, cache),
               "weights_hash": summary["weights_hash"]}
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
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=["auto", "before"], metavar="NAME", help=", ".join(VARIANTS))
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
