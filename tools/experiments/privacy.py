"""Measures what a classifier learns from differentially private samples, and draws docs/results/figures/privacy.png.

Each run trains a generator with `agon train --set privacy.epsilon=...` on IID shards, one per site. A small CNN is then
trained on 10,000 samples and tested on the real test set. Results are appended to docs/results/privacy.jsonl, and runs
that are already there are skipped; delete it and --out to repeat them, which takes about an hour of CPU time. Prints the
table of docs/results/privacy.md.

    tools/reproduce privacy data/mnist data/fashion-mnist
"""
import concurrent.futures
import itertools
import json
import math
import pathlib
import shutil
import statistics

from common import AGON, PAGES, ROOT, charts, json_of, log, output_of, require, table

RECORD, FIGURE = PAGES / "privacy.jsonl", PAGES / "figures/privacy.png"
EPSILONS, SITES = [1, 3, 10, math.inf], [1, 3, 10]
# Accuracy at epsilon 1 and 10 with one curator, from DPImageBench (Gong et al. 2025).
PUBLISHED = {"MNIST": {"DP-MERF": (80, 81), "DP-GAN": (92, 93)}, "Fashion-MNIST": {"DP-MERF": (62, 62), "DP-GAN": (72, 70)}}
DP_GAN = ["algorithm.name=dp-gan", "run.tflop=2"]
LOW_WEIGHT = [*DP_GAN, "algorithm.embedding_weight=0.005"]
VARIANTS = {
    "dp-merf": ["algorithm.name=dp-merf"],
    "dp-gan": DP_GAN,
    "dp-gan, weight 0.005": LOW_WEIGHT,
    "dp-gan, weight 0.005, 10 TFLOP": [*LOW_WEIGHT, "run.tflop=10"],
    "dp-gan, weight 0.005, a discriminator per site": [*LOW_WEIGHT, "algorithm.shared_discriminator=false"],
}


def all_runs():
    """Yields (dataset, variant, epsilon, sites, seed). Without noise, dp-merf does not depend on the number of sites."""
    for dataset in PUBLISHED:
        yield from itertools.product([dataset], ["dp-merf"], EPSILONS[:-1], SITES, [1])
        yield from itertools.product([dataset], ["dp-merf"], [1, 10], [3], [2, 3])
        yield dataset, "dp-merf", math.inf, 3, 1
        yield from itertools.product([dataset], ["dp-gan", "dp-gan, weight 0.005"], [1, 10], [3], [1])
    yield from itertools.product(["MNIST"], list(VARIANTS)[3:], [10], [3], [1])


def folder_of(run, options):
    return options.out / "_".join(map(str, run)).replace(",", "").replace(" ", "-").lower()


def read_samples(folder):
    import numpy as np
    samples = np.load(folder / "samples.npz")
    return samples["arr_0"][..., 0], samples["arr_1"]


def measure(run, options):
    from downstream import accuracy, read_split
    dataset, variant, epsilon, sites, seed = run
    data, folder = options.data[list(PUBLISHED).index(dataset)], folder_of(run, options)
    privacy = [] if epsilon == math.inf else [f"privacy.epsilon={epsilon}", "privacy.delta=1e-5"]
    if not (folder / "samples.npz").exists():
        shutil.rmtree(folder, ignore_errors=True)
        output_of(options.agon, "train", "--data", data, "--workers", sites, "--seed", seed, "--out", folder, "--set", "run.threads=1",
                  "run.evaluate_every=0", *VARIANTS[variant], *privacy)
        output_of(options.agon, "sample", folder, "--count", 10_000, "--labels", "cycle", "--out", folder / "samples.npz")
    summary = json.loads((folder / "summary.json").read_text())
    scores = json_of(options.agon, "eval", folder / "generator.safetensors", "--data", data, "--samples", 1000, "--extractor", "auto", "--json")
    return {"run": list(map(str, run)), "accuracy": accuracy(read_samples(folder), read_split(data, "t10k")),
            "fd": round(scores["fd"], 1), "epsilon_spent": summary.get("privacy", {}).get("epsilon"),
            "iterations": summary["iterations"], "bytes": sum(kind["bytes"] for kind in summary["traffic"].values())}


def read_record():
    """Returns the results of all seeds by (dataset, variant, epsilon, sites)."""
    results = {}
    for line in map(json.loads, RECORD.read_text().splitlines() if RECORD.exists() else []):
        dataset, variant, epsilon, sites, seed = line["run"]
        results.setdefault((dataset, variant, float(epsilon), int(sites)), {})[int(seed)] = line
    return results


def mean(seeds, key="accuracy"):
    return statistics.mean(result[key] for result in seeds.values())


def print_table(results):
    rows = []
    for (dataset, variant, epsilon, sites), seeds in sorted(results.items()):
        spread = f" ± {statistics.stdev(r['accuracy'] for r in seeds.values()):.1f}" if len(seeds) > 1 else ""
        rows.append([dataset, variant, f"{epsilon:g}".replace("inf", "∞"), sites, len(seeds), f"{mean(seeds):.1f}{spread}",
                     f"{mean(seeds, 'fd'):.0f}", f"{mean(seeds, 'bytes') / 1e6:,.1f}"])
    print(*table(["Dataset", "Algorithm", "Epsilon", "Sites", "Seeds", "Accuracy, %", "Fréchet distance", "MB sent"], rows), sep="\n")


def draw(results, options):
    import numpy as np
    with charts(FIGURE, 2, 2, (10, 6.4)) as axes:
        for dataset, curves, images in zip(PUBLISHED, *axes):
            for sites in SITES:
                curves.plot([mean(results[dataset, "dp-merf", epsilon, 3 if epsilon == math.inf else sites]) for epsilon in EPSILONS],
                            "o-", label=f"dp-merf, {sites} site{'s' * (sites > 1)}")
            curves.plot([0, 2], [mean(results[dataset, "dp-gan", epsilon, 3]) for epsilon in (1, 10)], "D", label="dp-gan, 3 sites")
            for (name, values), marker in zip(PUBLISHED[dataset].items(), "x+"):
                curves.plot([0, 2], values, "k" + marker, markersize=8, label=f"{name}, published, one curator")
            curves.set(title=dataset, xlabel="ε", ylabel="accuracy on real images, %")
            curves.set_xticks(range(4), ["1", "3", "10", "∞"])
            rows = [*(("dp-merf", epsilon) for epsilon in EPSILONS), ("dp-gan", 10)]
            samples = np.stack([read_samples(folder_of((dataset, *row, 3, 1), options))[0][:10] for row in rows])
            images.imshow(samples.reshape(-1, 10, 28, 28).transpose(0, 2, 1, 3).reshape(-1, 280), cmap="gray")
            images.set_yticks(range(14, 28 * len(rows), 28), [f"{name}, ε = {epsilon}".replace("inf", "∞") for name, epsilon in rows])
            images.set(xticks=[], xlabel="unselected samples, 3 sites")
            images.grid(False)


def add_arguments(parser):
    parser.add_argument("data", type=pathlib.Path, nargs=2, metavar="FOLDER", help="the .gz files of MNIST, and of Fashion-MNIST")
    parser.add_argument("--agon", default=AGON, help="the program")
    parser.add_argument("--out", type=pathlib.Path, default=ROOT / "runs/privacy", help="folder of the runs")
    parser.add_argument("--jobs", type=int, default=2, help="number of runs at a time")


def run(options):
    require("matplotlib", "torch")
    options.out.mkdir(parents=True, exist_ok=True)
    done = read_record()
    missing = [run for run in all_runs() if run[4] not in done.get(run[:4], {})]
    with concurrent.futures.ProcessPoolExecutor(options.jobs) as pool:
        for result in pool.map(measure, missing, itertools.repeat(options)):
            log(result)
            with RECORD.open("a") as record:
                print(json.dumps(result), file=record)
    print_table(read_record())
    if all((folder_of(run, options) / "samples.npz").exists() for run in all_runs()):
        draw(read_record(), options)
    else:
        log(f"{options.out} lacks the samples of some runs, so the figure is unchanged")
