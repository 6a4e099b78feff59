"""Trains `auto` on nine datasets and scores the samples; docs/results/suite.md describes the scores.

Results are appended to tools/experiments/reports/suite.jsonl by label, dataset and seed, and only what is missing there is run; --out
repeats everything. A finished run in the folder LABEL-DATASET-SEED of --runs is scored without training it again, and an
interrupted one resumes from its checkpoint. The tables are written to suite.md beside the record.

    tools/reproduce suite --data datasets/ --label flips --datasets blood nuclei --seeds 1 --set data.flip=true
"""
import concurrent.futures
import io
import itertools
import json
import os
import pathlib
import shutil
import statistics
import tempfile
import zipfile

from .common import AGON, ROOT, add_folder_arguments, build_commit, fail, log, output_of, read_arrays, require, resolve_folders, table, write_generated

DATASETS = {"faces": "faces-64.zip", "blood": "blood-cells-64.zip", "groceries": "groceries-64.zip", "xray": "chest-xray-64",
            "brains": "brain-mri-64", "polyps": "polyps-64", "nuclei": "nuclei-64", "ultrasound": "ultrasound-256.zip", "celeba": "celeba-part"}
UNLABELED = ("faces", "celeba")
LARGE = {"ultrasound": {"data.size": 256, "data.channels": 1, "run.tflop": 90}, "celeba": {"data.size": 128, "run.tflop": 45}}
RENAMED = ("test/Mushroom/", "test/Brown-Cap-Mushroom/")  # The groceries' splits have different names for this class.
REAL, CURRENT = "real", "current"
WORKERS, ALPHA, SCORED, SAMPLES, SHOWN = 4, 0.5, 1000, 10_000, 10


def load(name, seed, options, temporary):
    """Returns a dataset's test arrays, the arrays of each site, some shuffled training images, and the settings of its run."""
    import numpy as np
    from PIL import Image
    source, partition = options.data / DATASETS.get(name, name), "iid" if name in UNLABELED else "dirichlet"
    if (source / "sites").is_dir():
        sites, test = [dict(np.load(path)) for path in sorted(source.glob("sites/*.npz"))], dict(np.load(source / "test.npz"))
        train = np.random.default_rng(0).permutation(np.concatenate([site["images"] for site in sites]))
        return test, sites, train, {"data.sites": source / "sites", "run.tflop": 30}
    own = LARGE.get(name, {})
    reading = [f"--{key.removeprefix('data.')}={value}" for key, value in own.items() if key.startswith("data.")]
    if has_splits := source.suffix == ".zip" and name not in LARGE:
        with zipfile.ZipFile(source) as original, zipfile.ZipFile(source := temporary / source.name, "w") as archive:
            files = {path.replace(*RENAMED): original.read(path) for path in original.namelist() if not path.endswith("/")}
            for path, contents in files.items():
                archive.writestr(path, contents)
    output_of(options.agon, "data", "split", source, temporary / "sites", "--workers", WORKERS, "--partition", partition, "--seed", seed,
              *reading, *["--alpha", ALPHA] * (partition == "dirichlet"))
    sites = [read_arrays(temporary / f"sites/worker-{n}.safetensors") for n in range(WORKERS)]
    if has_splits:
        paths = [np.random.default_rng(0).permutation([path for path in files if path.startswith(split)]) for split in ("train/", "test/")]
        train, images = (np.stack([Image.open(io.BytesIO(files[path])) for path in part]).transpose(0, 3, 1, 2) for part in (paths[0][:SCORED], paths[1]))
        test = {"images": images, "labels": np.array([sites[0]["class_names"].index(path.split("/")[1]) for path in paths[1] if name != "faces"])}
    else:
        output_of(options.agon, "data", "convert", source, temporary / "data.safetensors", *reading)
        train = np.random.default_rng(0).permutation(read_arrays(temporary / "data.safetensors")["images"])
        test = read_arrays(temporary / "data-test.safetensors")
    return test, sites, train, {"data.path": source, "world.workers": WORKERS, "data.partition": partition, "data.alpha": ALPHA, "run.tflop": 20, **own}


def train_into(folder, settings, options, *flags):
    output_of(options.agon, "train", "--out", folder, "--quiet", *flags, "--set", *(f"{key}={value}" for key, value in settings.items()))


def sample_from(folder, count, options, temporary):
    """Returns the arrays of `count` samples from the run in `folder`."""
    output_of(options.agon, "sample", folder, "--count", count, "--out", temporary / "samples.safetensors")
    return read_arrays(temporary / "samples.safetensors")


def facts_of(summary):
    """Returns what a record keeps of a run's summary.json."""
    return {"warned": bool(summary.get("collapse")), "bytes": sum(kind["bytes"] for kind in summary["traffic"].values()),
            "weights_hash": summary["weights_hash"]}


def generate(result, settings, options, temporary):
    """Returns the samples of a run, and what the record says about it. Trains or resumes the run unless it is finished."""
    label, name, seed = result["run"]
    folder = options.runs / f"{label}-{name}-{seed}"
    file, clock, commits = folder / "summary.json", folder / "cpu-seconds", options.runs / f"{folder.name}.commits"
    if "weights_hash" not in result and (not file.exists() or json.loads(file.read_text())["interrupted"]):
        resumes = any(folder.glob("checkpoints/*.safetensors"))
        if folder.exists() and not resumes:
            shutil.rmtree(folder)
        with commits.open("a" if resumes else "w") as lines:
            print(build_commit(options.agon, options.out), file=lines)
        settings, start = {**settings, "run.seed": seed, "run.threads": 1, "run.evaluate_every": 0, **dict(options.set)}, sum(os.times()[2:4])
        train_into(folder, settings, options, *["--resume"] * resumes)
        if resumes:  # The earlier part's CPU time is unknown.
            clock.unlink(missing_ok=True)
        else:
            clock.write_text(str(sum(os.times()[2:4]) - start))
    summary = json.loads(file.read_text()) if file.exists() else None
    if not summary or summary["interrupted"] or summary["weights_hash"] != result.get("weights_hash", summary["weights_hash"]):
        fail(f"expected a finished run with the weights of suite.jsonl in {folder}; pass its --runs, or delete its lines to repeat it")
    return sample_from(folder, SCORED if name in UNLABELED else SAMPLES, options, temporary), {
        "seconds": round(float(clock.read_text()) if clock.exists() else summary["seconds_training"]), **facts_of(summary), "set": dict(options.set),
        "commit": " ".join(dict.fromkeys(commits.read_text().split())) if commits.exists() else "unknown"}  # Those that trained it.


def figure_path(name, label, options):
    """Returns the path of a row of images. Real ones stay out of the repository, because of their licenses."""
    return (options.runs if label == REAL else options.out / "figures/suite") / f"{name}-{label}.jpg"


def draw(path, data, spread):
    """Writes a row of the first images of `data`, or with `spread` of evenly spaced ones, and a row with their masks outlined, if any."""
    import numpy as np
    from PIL import Image
    shown = np.arange(SHOWN) * (len(data["images"]) // SHOWN if spread else 1)
    rows = [data["images"][shown].repeat(3 // data["images"].shape[1], 1).transpose(0, 2, 3, 1)]
    if "masks" in data:
        masks = np.pad(data["masks"][shown, ..., None] > 0, [(0, 0), (1, 1), (1, 1), (0, 0)], "edge")
        inner = masks[:, :-2, 1:-1] & masks[:, 2:, 1:-1] & masks[:, 1:-1, :-2] & masks[:, 1:-1, 2:]
        rows.append(np.where(masks[:, 1:-1, 1:-1] & ~inner, np.uint8([255, 255, 0]), rows[0]))
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(np.vstack([np.hstack(row) for row in rows])).save(path, quality=92, subsampling=0)


def measure(result, options):
    """Appends to the record what `result` lacks."""
    import numpy as np
    from .suite_scores import distance, fedavg_bytes, probe, site_shares, utility

    def record(**values):
        log(line := json.dumps({"run": result["run"], "commit": commit, **values}))
        with (options.out / "suite.jsonl").open("a") as file:
            file.write(line + "\n")

    label, name, seed = result["run"]
    wanted = {"distance": True, "utility": name not in UNLABELED and (label != REAL or options.fedavg), "sites": name not in UNLABELED and options.sites}
    if not (missing := [key for key in wanted if wanted[key] and key not in result]):
        return
    commit = build_commit(options.agon, options.out)
    with tempfile.TemporaryDirectory() as temporary:
        test, sites, train, settings = load(name, seed, options, pathlib.Path(temporary))
        samples, facts = ({"images": train}, {}) if label == REAL else generate(result, settings, options, pathlib.Path(temporary))
    if "distance" in missing:
        if seed == 1:
            draw(figure_path(name, label, options), test if label == REAL else samples, spread=label == REAL)
        if "masks" in test:
            facts["shares"] = site_shares(None if label == REAL else samples["images"][:SCORED], sites)
        elif name not in UNLABELED:
            order = np.random.default_rng(0).permutation(sum(len(site["images"]) for site in sites))[:SCORED]
            real = {key: np.concatenate([site[key] for site in sites])[order] for key in ("images", "labels")}
            facts["probe"] = probe(real if label == REAL else samples, test, SCORED, options.runs / "features")
        record(distance=distance(samples["images"][:SCORED], test["images"][:SCORED], options.runs / "features"), **facts)
    if "utility" in missing and label == REAL:
        record(utility=utility([[site] for site in sites], test), bytes=fedavg_bytes(len(sites), test))
    elif "utility" in missing:
        record(utility=utility([[samples]], test), **{"hard": utility([[samples | {"soft_labels": None}]], test)} if "soft_labels" in samples else {})
    if "sites" in missing:
        record(sites=[utility([[site] if label == REAL else [site, samples]], test) for site in sites])


def read_record(folder):
    """Returns the results by (label, dataset, seed), each merged from its lines."""
    results, path = {}, folder / "suite.jsonl"
    for line in map(json.loads, path.read_text().splitlines() if path.exists() else []):
        results.setdefault(tuple(line["run"]), {}).update(line)
    return results


def page(results, options, folder):
    """Returns the tables and figures of a page in `folder`."""
    scores, sites, figures = [], [], []
    for name, label in itertools.product(DATASETS, dict.fromkeys([REAL, CURRENT, *(run[0] for run in results)])):
        if not (runs := [results[run] for run in sorted(results) if run[:2] == (label, name)]):
            continue
        row = [name, " ".join([label, *(f"`{key}={value}`" for key, value in runs[0].get("set", {}).items())])]
        utility = ("{:.3f}" if "shares" in runs[0] else "{:.1f}").format
        columns = {"distance": "{:,.0f}".format, "utility": utility, "hard": utility, "probe": utility, "seconds": "{:,}".format,
                   "bytes": lambda count: f"{count / 1e6:,.0f}", "warned": lambda warned: "yes" if warned else "no"}
        scores.append(row + [" / ".join(text(run[key]) for run in runs if key in run) for key, text in columns.items()])
        means = [", ".join(text(statistics.mean(values)) for values in zip(*(run[key] for run in runs if key in run)))
                 for key, text in [("shares", "{:.0f}".format), ("sites", utility)]]
        sites += [row + means] * any(means)
        if (path := figure_path(name, label, options)).exists() and (label != REAL or folder != options.out):
            figures.append([f"{name}, {label}", f"![{name}, {label}]({os.path.relpath(path, folder)})"])
    return "\n".join(["## Scores", "",
                      *table(["Dataset", "Run", "Distance", "Utility", "With hard labels", "Probe", "CPU seconds", "MB", "Warned"], scores), "",
                      "## Sites", "", *table(["Dataset", "Run", "Share of each site, %", "Utility at each site"], sites), "",
                      "## Samples", "", *table(["Run", "Unselected images"], figures), ""])


def add_arguments(parser):
    parser.add_argument("--data", type=pathlib.Path, default=os.environ.get("AGON_DATA", ROOT / "data"), help="(default: $AGON_DATA, or data/)")
    parser.add_argument("--datasets", nargs="+", choices=DATASETS, default=list(DATASETS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2], help="the figures show seed 1")
    parser.add_argument("--label", default=CURRENT, help=f"name of these runs in the tables; `{REAL}` scores only the real data")
    parser.add_argument("--set", nargs="+", type=lambda text: text.partition("=")[::2], default=[], metavar="KEY=VALUE", help="needs a --label")
    parser.add_argument("--sites", action="store_true", help="also train each site alone, and with samples")
    parser.add_argument("--no-fedavg", dest="fedavg", action="store_false", help="leave out FedAvg on the real data")
    parser.add_argument("--draw", action="store_true", help="run nothing; only rewrite the page")
    parser.add_argument("--agon", default=AGON, help="the program")
    add_folder_arguments(parser, "suite")
    parser.add_argument("--jobs", type=int, default=2, help="number of runs at a time")


def run(options):
    resolve_folders(options)
    if options.set and options.label == CURRENT:
        fail(f"the label `{CURRENT}` is for the defaults; give runs with --set a --label of their own")
    if not options.draw:
        names = [name for name in options.datasets if (options.data / DATASETS[name]).exists()]
        for name in sorted(set(options.datasets) - set(names)):
            log(f"skipping {name}: there is no {options.data / DATASETS[name]}; `tools/reproduce data` prepares it")
        if not names:
            fail(f"found none of the datasets in {options.data}; pass their folder as --data")
        require("torch", "transformers", "PIL")
        (options.runs / "features").mkdir(parents=True, exist_ok=True)
        done = read_record(options.out)
        runs = [(label, name, seed) for seed in options.seeds for label in dict.fromkeys([options.label, REAL]) for name in names]
        with concurrent.futures.ProcessPoolExecutor(options.jobs) as pool:
            list(pool.map(measure, [done.get(run, {"run": run}) for run in runs], itertools.repeat(options)))
    write_generated(options.out / "suite.md", page(read_record(options.out), options, options.out))
    if options.runs.is_dir():
        write_generated(options.runs / "suite.md", page(read_record(options.out), options, options.runs))
        log(f"{options.runs / 'suite.md'} shows the samples beside real images")
