"""Measures what a classifier learns from differentially private samples, and writes docs/results/privacy.md.

Each of three sites has a random third of a dataset and runs `agon summarize`; `agon train --summaries` fits a generator.
A small CNN is then trained on 10,000 samples and tested on the real test set. Results are appended to
docs/results/privacy.jsonl, and runs that are already there are skipped; --out repeats them, which takes one or two
hours of CPU time. The noise is not seeded, so a repeated run gives other numbers.

    tools/reproduce privacy blood-cells.zip cifar-10-binary.tar.gz mnist/ fashion-mnist/
"""
import concurrent.futures
import itertools
import json
import pathlib
import shutil
import statistics

from .common import AGON, add_folder_arguments, build_commit, charts, log, output_of, read_arrays, require, resolve_folders, table, write_generated

RECORD, FIGURE = "privacy.jsonl", "figures/privacy.png"
DATASETS, SITES = ["Blood cells", "Part of CIFAR-10", "MNIST", "Fashion-MNIST"], 3
CASES = [("Blood cells", 1), ("Blood cells", 8), ("Part of CIFAR-10", 10), ("MNIST", 1), ("Fashion-MNIST", 1)]
PLAIN, SECURE = "summaries", "secure aggregation"
RUNS = [(*case, variant, seed) for seed in (1, 2, 3) for case in CASES for variant in (PLAIN, SECURE)]


def folder_of(options, *names):
    return options.runs / "_".join(map(str, names)).replace(",", "").replace(" ", "-").lower()


def prepare(options):
    """Writes the sites' certificates, and for each dataset its two splits and the sites' parts."""
    if not (options.runs / "keys").exists():
        output_of(options.agon, "certificates", options.runs / "keys", "--sites", SITES)
    for dataset, source in zip(DATASETS, options.data):
        folder = folder_of(options, dataset)
        if not (folder / "sites").exists():
            folder.mkdir(exist_ok=True)
            output_of(options.agon, "data", "convert", source, folder / "data.safetensors")
            output_of(options.agon, "data", "split", folder / "data.safetensors", folder / "sites", "--workers", SITES)


def summarize(options, data, folder, epsilon, is_secure):
    """Returns the paths of the sites' summaries. Each run has new ledgers, as if it were the only one."""
    keys, request = options.runs / "keys", folder / "request.toml"
    images, labels, classes = map(read_arrays(data / "data-test.safetensors").get, ["images", "labels", "class_names"])
    request.write_text(f"privacy.epsilon = {epsilon}\nalgorithm.expected_sites = {SITES}\n"
                       f"data.size = '{images.shape[2]}'\ndata.channels = {images.shape[1]}\n"
                       f"data.classes = '{','.join(classes or map(str, range(labels.max() + 1)))}'\n")
    files = [folder / f"site-{n + 1}.safetensors" for n in range(SITES)]
    for n, file in enumerate(files):
        secure = ["--cert", keys / f"{file.stem}.crt", "--key", keys / f"{file.stem}.key", "--honest", SITES - 1,
                  "--peers", *keys.glob("site-*.crt")]
        output_of(options.agon, "summarize", request, "--data", data / f"sites/worker-{n}.safetensors", "--max-epsilon", epsilon,
                  "--unit", "image", "--ledger", folder / f"ledger-{n + 1}", "--out", file, *(secure if is_secure else []))
    return files


def measure(run, options):
    from .downstream import accuracy
    dataset, epsilon, variant, seed = run
    data, folder = folder_of(options, dataset), folder_of(options, *run)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    files = summarize(options, data, folder, epsilon, variant == SECURE)
    output_of(options.agon, "train", "--seed", seed, "--out", folder / "run", "--set", "run.threads=1", "--summaries", *files)
    output_of(options.agon, "sample", folder / "run", "--count", 10_000, "--out", folder / "samples.safetensors")
    samples, test = ([arrays["images"], arrays["labels"]] for arrays in map(read_arrays, [folder / "samples.safetensors", data / "data-test.safetensors"]))
    return {"run": run, "accuracy": round(accuracy(samples, test), 2), "bytes": sum(file.stat().st_size for file in files)}


def read_record(folder):
    """Returns the results by (dataset, epsilon, variant, seed)."""
    path = folder / RECORD
    return {tuple(line["run"]): line for line in map(json.loads, path.read_text().splitlines() if path.exists() else [])}


def seeds_of(results, *case, key="accuracy"):
    return [result[key] for run, result in results.items() if run[:3] == case]


def tables(results):
    def spread(values):
        return f"{statistics.mean(values):.1f} ± {statistics.stdev(values):.1f}"

    accuracies = [[*case, *(spread(seeds_of(results, *case, variant)) for variant in (PLAIN, SECURE)),
                   " / ".join(f"{max(seeds_of(results, *case, variant, key='bytes')) / SITES / 1e6:.1f}" for variant in (PLAIN, SECURE))]
                  for case in CASES]
    return "\n".join([*table(["Dataset", "Epsilon", "Accuracy, %", "With secure aggregation", "MB per site"], accuracies), ""])


def draw(results, options):
    import numpy as np
    with charts(options.out / FIGURE, len(CASES), 2, (10, 6), width_ratios=[1, 2]) as axes:
        for (dataset, epsilon), (bars, images) in zip(CASES, axes):
            for y, variant in enumerate((PLAIN, SECURE)):
                bar = bars.barh(-y, statistics.mean(seeds_of(results, dataset, epsilon, variant)), label=variant)
                bars.bar_label(bar, fmt="%.0f%%", label_type="center", color="white")
            bars.set(title=f"{dataset}, ε = {epsilon}", xlim=(0, 100), xticks=[], yticks=[])
            samples = read_arrays(folder_of(options, dataset, epsilon, SECURE, 1) / "samples.safetensors")["images"][:8]
            images.imshow(np.hstack(samples.transpose(0, 2, 3, 1)).squeeze(), cmap="gray", vmin=0, vmax=255)
            images.axis("off")
        axes[-1, 0].set_xlabel("accuracy on real images")
        axes[0, 1].set_title("unselected samples, with secure aggregation")


def add_arguments(parser):
    parser.add_argument("data", type=pathlib.Path, nargs=len(DATASETS), metavar="DATA", help=f"with a test split: {', '.join(DATASETS)}")
    parser.add_argument("--agon", default=AGON, help="the program")
    add_folder_arguments(parser, "privacy")
    parser.add_argument("--jobs", type=int, default=2, help="number of runs at a time")


def run(options):
    resolve_folders(options)
    commit = build_commit(options.agon, options.out)
    require("matplotlib", "torch")
    options.runs.mkdir(parents=True, exist_ok=True)
    prepare(options)
    done = read_record(options.out)
    with concurrent.futures.ProcessPoolExecutor(options.jobs) as pool:
        for result in pool.map(measure, [run for run in RUNS if run not in done], itertools.repeat(options)):
            log(result)
            with (options.out / RECORD).open("a") as record:
                print(json.dumps({**result, "commit": commit}), file=record)
    write_generated(options.out / "privacy.md", tables(read_record(options.out)))
    if all((folder_of(options, *case, SECURE, 1) / "samples.safetensors").exists() for case in CASES):
        draw(read_record(options.out), options)
    else:
        log(f"{options.runs} lacks the samples of some runs, so the figure is unchanged")
