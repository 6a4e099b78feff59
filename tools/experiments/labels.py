"""Trains variants of `auto` on labeled images, and writes the tables of docs/results/labels.md, which describes them.

Results are appended to docs/results/labels.jsonl, and only what is missing there is run; --out repeats everything.
The auxiliary classifiers are a plugin, which needs a C++ compiler and the libraries beside --agon.

    tools/reproduce labels --out runs/labels --datasets groceries --variants auto adc --seeds 1 2 3
"""
import functools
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

SETTINGS = {"run.tflop": 10, "data.partition": "iid", "teacher.steps": 0, "run.threads": 1, "run.evaluate_every": 0,
            "run.sample_every": 0, "run.checkpoint_every": 1780, "run.keep_checkpoints": 20}
BEFORE_HEADS = 7120  # the last checkpoint before the heads start
FOLLOWED = 250  # samples of that checkpoint


def position(layers, key, value):
    return next(i for i, layer in enumerate(layers) if isinstance(layer, dict) and layer.get(key) == value)


def unconditional_heads(config):
    layers = config["discriminator"]["layers"]
    for name in "head3", "head4":
        i = position(layers, "name", name)
        layers[i - 1:i + 1] = [{"layer": "linear", "out_features": 1, "name": name, "output": True}]


def auxiliary_classifier(config, term, scale=1.0, embedding=None):
    """Replaces the heads' projections with a linear classifier on the pooled and normalized features of the last stage."""
    unconditional_heads(config)
    first, layers = config["generator"]["layers"][0], config["discriminator"]["layers"]
    first["features"] = embedding or first["features"]
    logits = 2 * first["classes"] if term == "adc" else "heads"
    head = [{"layer": "adaptive_avg_pool2d", "output_size": 1, "input": "stage4"}, "flatten", "pixel_norm",
            {"layer": "linear", "out_features": logits, "init_gain": 0}, {"layer": "scale", "factor": scale}]
    if term == "adc":  # An adversarial term takes any number of logits only as patches.
        head.append({"layer": "reshape", "height": logits, "width": 1, "channels": 1})
    head[-1] |= {"name": "classes", "output": True}
    i = position(layers, "input", "input")
    layers[i:i] = head
    config["gan"]["terms"].append({"term": term, "output": "classes", "weight": 0.1})


def normalized_projection(config):
    layers, linear = config["discriminator"]["layers"], ["pixel_norm", {"layer": "equalized_linear", "out_features": "heads"}]
    for name in "head3", "head4":
        i = position(layers, "name", name)
        layers[i - 1:i] = linear
    layers[-2:-1] = linear


def minibatch_stddev(config):
    layers = config["discriminator"]["layers"]
    layers.insert(len(layers) - 1 - layers[::-1].index("flatten"), "minibatch_stddev")
    config["algorithm"]["batch_size"] = 4
    config["run"]["iterations"] = "auto"


def stylegan2_generator(config):
    """Replaces the generator with a mapping network and one modulated convolution a level, for about the same FLOPs."""
    def activation(name):
        return {"layer": "leaky_relu", "negative_slope": 0.2, "name": name}

    mapping = {"layer": "equalized_linear", "out_features": 64, "lr_multiplier": 0.1, "gain": 1.414}
    layers = [config["generator"]["layers"][0], "pixel_norm", mapping, "leaky_relu 0.2", mapping, activation("w"),
              {"layer": "constant", "channels": 64, "name": "x0"}]
    for i, channels in enumerate([64, 64, 32, 16, 8]):
        layers += [{"layer": "modulated_conv2d", "out_channels": channels, "inputs": [f"x{i}", "w"], "upsample": i > 0, "noise": True, "gain": 1.414},
                   activation(f"x{i + 1}")]
    layers += [{"layer": "modulated_conv2d", "out_channels": 3, "inputs": ["x5", "w"], "kernel_size": 1, "demodulate": False}, "scale 0.3"]
    config["generator"] |= {"layers": layers, "learning_rate": 0.01}
    config["run"]["iterations"] = "auto"


# Settings for `auto`, or a function that changes the configuration that it has chosen.
VARIANTS = {"auto": {}, "no-labels": {"gan.conditional": "no"}, "shuffled": {}, "one-worker": {"world.workers": 1},
            "unconditional-heads": unconditional_heads,
            "adc": functools.partial(auxiliary_classifier, term="adc", scale=0.25),
            "adc-unscaled": functools.partial(auxiliary_classifier, term="adc"),
            "classifier": functools.partial(auxiliary_classifier, term="classifier"),
            "classifier-embedding-24": functools.partial(auxiliary_classifier, term="classifier", embedding=24),
            "minibatch-stddev": minibatch_stddev, "normalized-projection": normalized_projection,
            "long-ema": {"generator.ema_decay": 0.999}, "stylegan2-generator": stylegan2_generator}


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
    change, file = VARIANTS[variant], temporary / "auto/config.toml"
    settings = settings | SETTINGS | ({} if callable(change) else change)
    if variant == "shuffled":
        settings["data.path"] = shuffle_labels(settings["data.path"], temporary / "shuffled.zip")
    with subprocess.Popen([options.agon, "train", "--quiet", "--out", file.parent, "--set", *(f"{key}={value}" for key, value in settings.items())]) as run:
        while not file.exists() and run.poll() is None:
            time.sleep(0.1)
        run.kill()
    config = tomllib.loads(file.read_text())
    if not config["gan"]["terms"]:
        fail("expected discriminators with heads, but their pretrained model is not available")
    if callable(change):
        change(config)
    return config


def train(config, folder, options, temporary):
    flags = []
    if any(term["output"] == "classes" for term in config["gan"]["terms"]):
        flags = ["--plugin", temporary / "terms.so"]
        output_of(os.environ.get("CXX", "c++"), "-std=c++20", "-O1", "-fPIC", "-shared", f"-I{ROOT}", pathlib.Path(__file__).with_name("labels_terms.cpp"),
                  "-o", flags[1], f"-L{pathlib.Path(options.agon).resolve().parents[1] / 'lib'}", "-lagon", "-lagon_engine")
    (file := temporary / "variant.toml").write_text("".join(f"{key} = {toml(value)}\n" for key, value in config.items()))
    shutil.rmtree(folder, ignore_errors=True)
    output_of(options.agon, "train", file, "--out", folder, "--quiet", *flags)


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


def measure(name, variant, seed, options):
    """Trains and scores one run, and returns its record."""
    from .suite_scores import distance, probe
    folder, cache, has_labels = options.runs / f"{name}-{variant}-{seed}", options.runs / "features", variant != "no-labels"
    result = {"run": [name, variant, seed], "commit": build_commit(options.agon, options.out)}
    with tempfile.TemporaryDirectory() as temporary:
        test, _, _, settings = suite.load(name, seed, options, temporary := pathlib.Path(temporary))
        test = {key: array[:suite.SCORED] for key, array in test.items()}
        train(configure(variant, settings | {"run.seed": seed}, options, temporary), folder, options, temporary)
        samples = suite.sample_from(folder, suite.SCORED, options, temporary)
        if not callable(VARIANTS[variant]):
            early = suite.sample_from(folder / f"checkpoints/iteration-{BEFORE_HEADS:09}.safetensors", FOLLOWED, options, temporary)
            result["before_heads"] = moments(early, test, has_labels, cache)
    result |= {"distance": round(distance(samples["images"], test["images"], cache)), "end": moments(samples, test, has_labels, cache),
               "weights_hash": json.loads((folder / "summary.json").read_text())["weights_hash"]}
    return result | ({"probe": probe(samples, test, suite.SCORED, cache)} if has_labels else {})


def page(results):
    """Returns the table of all runs."""
    def cell(values, text):
        each = " / ".join(map(text.format, values))
        return f"**{text.format(statistics.mean(values))}** ({each})" if len(values) > 1 else each

    rows = []
    for name, variant in itertools.product(("blood", "groceries"), VARIANTS):
        if runs := [results[run] for run in sorted(results) if run[:2] == (name, variant)]:
            rows.append([name, f"`{variant}`", ", ".join(str(run["run"][2]) for run in runs), cell([run["distance"] for run in runs], "{:,.0f}"),
                         cell([run["probe"] for run in runs if "probe" in run], "{:.1f}")])
    return "\n".join([*table(["Dataset", "Variant", "Seeds", "Distance", "Probe"], rows), ""])


def add_arguments(parser):
    parser.add_argument("--data", type=pathlib.Path, default=os.environ.get("AGON_DATA", ROOT / "data"), help="(default: $AGON_DATA, or data/)")
    parser.add_argument("--datasets", nargs="+", choices=("blood", "groceries"), default=["blood", "groceries"])
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=["auto", "adc"], metavar="NAME", help=", ".join(VARIANTS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--draw", action="store_true", help="run nothing; only rewrite the page")
    parser.add_argument("--agon", default=AGON, help="the program")
    add_folder_arguments(parser, "labels")


def run(options):
    resolve_folders(options)
    record = options.out / "labels.jsonl"
    results = {tuple(line["run"]): line for line in map(json.loads, record.read_text().splitlines() if record.exists() else [])}
    if not options.draw:
        require("torch", "transformers", "PIL", "tomllib")
        (options.runs / "features").mkdir(parents=True, exist_ok=True)
        for key in itertools.product(options.datasets, options.variants, options.seeds):
            if key not in results:
                results[key] = measure(*key, options)
                log(line := json.dumps(results[key]))
                with record.open("a") as file:
                    file.write(line + "\n")
    write_generated(options.out / "labels.md", page(results))
