"""Tunes every algorithm with the same budget, and compares them on Fashion-MNIST with ten workers.

    tools/reproduce benchmark                     run what is not recorded yet, and redraw tools/experiments/reports/benchmark.md
    tools/reproduce benchmark --out runs/again    repeat everything (about ten hours of CPU time)
    tools/reproduce benchmark --draw              run nothing
    tools/reproduce benchmark mine --plugin libmine.so --tune algorithm.rounds=20:2:200    add an algorithm to the comparison

Optuna chooses each algorithm's settings by the downstream accuracy on a part of the training set. The chosen settings
then run with three fresh seeds on each partition, and are scored on the test set. The command can be interrupted at any
time; the same command resumes.
"""
import argparse
import concurrent.futures
import contextlib
import fcntl
import gzip
import hashlib
import importlib.machinery
import importlib.util
import io
import json
import math
import multiprocessing
import os
import pathlib
import sys
import tempfile
import threading

from . import benchmark_report
from .common import PAGES, ROOT, build_commit, fail, log, require, set_up

if (ROOT / f"build/python/agon/_core{importlib.machinery.EXTENSION_SUFFIXES[0]}").exists():  # Else an installed agon is used.
    sys.path.insert(0, str(ROOT / "build/python"))
os.environ["OPENBLAS_NUM_THREADS"] = "1"  # Debian's PyTorch would start a thread per core in every job.

RECORD = ROOT / "algorithms/experiments/comparison/benchmark.jsonl"
EXTRACTOR = RECORD.with_name("benchmark-extractor.safetensors")  # `agon extractor` gives another one on another CPU.
TUNED = ROOT / "algorithms/presets/parts/tuned.toml"
PARTITIONS = {"iid": {"data.partition": "iid"}, "dirichlet": {"data.partition": "dirichlet", "data.alpha": 0.1}}
WIDE_AREA_LINK = {"sim.latency": 0.025, "sim.bandwidth": 1e8, "sim.server_bandwidth": 1e9}
TUNING_SEED, SEEDS = 100, (1, 2, 3)
VALIDATION_IMAGES = 10_000

# The search spaces, as (first trial, low, high). Values are drawn on a log scale, and are integers if the bounds are.
COMMON = {"generator.learning_rate": (2e-3, 5e-4, 8e-3), "discriminator.learning_rate": (5e-3, 1e-3, 1.2e-2),
          "algorithm.batch_size": (10, 4, 32)}
REN = {**COMMON, "algorithm.local_steps": (5, 1, 5), "algorithm.server_batch": (10, 10, 100)}
SPACES = {
    "md-gan": COMMON,
    "fedgan": {**COMMON, "algorithm.round_iterations": (20, 2, 600)},
    "cyclic": {**COMMON, "algorithm.batch_size": (32, 8, 64), "algorithm.local_steps": (40, 4, 250)},
    "all-reduce": COMMON,
    "ua-gan": COMMON,
    "gossip": {**COMMON, "algorithm.round_iterations": (200, 2, 600)},
    "ren-serial": REN,
    "standalone": {**COMMON, "algorithm.batch_size": (32, 16, 128)},
    "local": COMMON,
    "md-gan-async": {**COMMON, "generator.learning_rate": (2e-3, 5e-4, 2e-2)},  # Staleness divides it by about ten.
    "f2u": COMMON,
    "fegan": {**COMMON, "algorithm.round_iterations": (30, 2, 600), "algorithm.client_fraction": (0.2, 0.2, 1.0)},
    "fl-gan": {**COMMON, "algorithm.round_iterations": (600, 2, 600)},
    "lipizzaner": COMMON,
    "ren-parallel": REN,
    "gossip-ind": {**COMMON, "algorithm.round_iterations": (200, 2, 600)},
}


def partitions_of(algorithm):
    """Returns the partitions to run; one is enough for an algorithm whose result does not depend on it."""
    return ["iid"] if algorithm == benchmark_report.POOLED else list(PARTITIONS)


def arguments_of(algorithm, settings, partition, tflop, seed, options):
    """Returns the keyword arguments of agon.train() and agon.plan()."""
    return {"workers": 1 if algorithm == "standalone" else 10, "plugin": options.plugin or None,
            "config": {"algorithm.name": algorithm, "run.tflop": tflop, "run.seed": seed, "run.sample_every": 0,
                       "run.threads": 1 if options.jobs > 1 else 0, **WIDE_AREA_LINK, **PARTITIONS[partition], **settings}}


def accuracy_of(generator, test, options):
    from . import downstream
    return downstream.accuracy(generator.sample(options.samples, seed=1), test, options.steps)


def run_trial(algorithm, settings, options):
    """Returns the validation accuracy by partition. The partitions share the budget of one run."""
    import agon
    from . import downstream
    images, labels = downstream.read_split(options.data, "train")
    count = len(images) - min(VALIDATION_IMAGES, len(images) // 6)
    validation, accuracies = (images[count:], labels[count:]), {}
    for partition in partitions_of(algorithm):
        arguments = arguments_of(algorithm, settings, partition, options.tflop / len(PARTITIONS), TUNING_SEED, options)
        with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stderr(io.StringIO()):  # Poor trials warn a lot.
            try:
                run = agon.train(images[:count], labels[:count], eval_data=validation, out=folder, quiet=True, **arguments)
                accuracies[partition] = accuracy_of(run, validation, options)
            except agon.RunError:  # A run that has finished fails by samples that are not finite.
                if not any(pathlib.Path(folder, name).exists() for name in (".diverged", "summary.json")):
                    raise
                accuracies[partition] = 0
    return accuracies


def run_seed(algorithm, settings, partition, seed, options):
    """Returns the test scores and the costs after a quarter, half and all of a run."""
    import agon
    from . import downstream
    arguments = arguments_of(algorithm, settings, partition, options.tflop, seed, options)
    quarter = math.ceil(agon.plan(options.data, **arguments)["iterations"] / 4)
    with tempfile.TemporaryDirectory() as folder:
        run = agon.train(options.data, out=folder, quiet=True, evaluate_every=quarter, checkpoint_every=quarter,
                         keep_checkpoints=1000, **arguments)
        *earlier, last = (line for line in run.metrics if line["kind"] == "evaluation")
        summary, test, points = run.summary, downstream.read_split(options.data, "t10k"), []
        for line in (*earlier[:2], last):
            generator = run if line is last else agon.load(run.path / f"checkpoints/iteration-{line['iteration']:09}.safetensors")
            scores = generator.evaluate(options.data, extractor=EXTRACTOR, samples=options.samples // 2)
            points.append({"iteration": line["iteration"], "bytes": line["bytes"], "seconds": round(line["seconds_simulated"], 2),
                           "tflop": round(summary["flops"]["per_iteration"] * line["iteration"] / 1e12, 4), "fd": round(scores["fd"], 2),
                           "accuracy": accuracy_of(generator, test, options)})
        if seed == SEEDS[0]:
            benchmark_report.save_samples(options.pages, algorithm, partition, run.sample(10, seed=1)[0])
    return {"points": points, "worker_bytes": summary["worker_bytes"], "weights_hash": summary["weights_hash"], "device": summary["device"],
            "worker_tflop": round(summary["flops"]["worker_per_iteration"] * summary["iterations"] / 1e12, 4)}


def suggest(space, trials):
    """Returns the settings that Optuna's TPE sampler proposes after `trials`."""
    import optuna
    if not trials:
        return {key: first for key, (first, _, _) in space.items()}
    optuna.logging.set_verbosity(optuna.logging.ERROR)
    kinds = {int: optuna.distributions.IntDistribution, float: optuna.distributions.FloatDistribution}
    distributions = {key: kinds[type(low)](low, high, log=True) for key, (_, low, high) in space.items()}
    study = optuna.create_study(direction="maximize", sampler=optuna.samplers.TPESampler(n_startup_trials=4, seed=len(trials)))
    study.add_trials([optuna.trial.create_trial(params=trial["settings"], distributions=distributions,
                                                value=benchmark_report.objective(trial)) for trial in trials])
    return {key: value if isinstance(value, int) else min(max(float(f"{value:.2g}"), space[key][1]), space[key][2])
            for key, value in study.ask(distributions).params.items()}


def benchmark(algorithm, options):
    """Runs and records the trials and the seeds that `algorithm` lacks."""
    def record(**fields):
        with options.record.open("a") as file:
            print(json.dumps({"algorithm": algorithm, "commit": options.commit, **fields}), file=file)

    def recorded():
        return benchmark_report.read(options.record).get(algorithm, benchmark_report.Result())

    while len(trials := recorded().trials) < options.trials:
        settings = suggest(SPACES.get(algorithm, {**COMMON, **dict(options.tune)}), trials)
        accuracies = run_trial(algorithm, settings, options)
        record(settings=settings, validation=accuracies)
        log(f"{algorithm}: trial {len(trials) + 1} of {options.trials}: {accuracies} with {settings}")
    settings = recorded().chosen()["settings"]
    for seed in SEEDS:
        for partition in partitions_of(algorithm):
            if seed not in recorded().runs(partition):
                result = run_seed(algorithm, settings, partition, seed, options)
                record(settings=settings, partition=partition, seed=seed, **result)
                log(f"{algorithm}: {partition}, seed {seed}: {result['points'][-1]}")


def exit_with_parent():
    """Ends this job when the script is killed, so that a restarted script is the only writer of the record."""
    threading.Thread(target=lambda: (multiprocessing.parent_process().join(), os._exit(1)), daemon=True).start()


def protocol_of(options):
    """Returns what all runs of a record must have in common."""
    checksum = hashlib.sha256()
    for split in ("train", "t10k"):
        for kind in ("images-idx3", "labels-idx1"):
            checksum.update(gzip.decompress((options.data / f"{split}-{kind}-ubyte.gz").read_bytes()))
    return {"tflop": options.tflop, "samples": options.samples, "steps": options.steps, "data": checksum.hexdigest()[:16]}


def open_record(options):
    """Locks the record for as long as the returned file is open. Raises ValueError if it is in use or has another protocol."""
    protocol = protocol_of(options)
    options.pages.mkdir(parents=True, exist_ok=True)
    file = options.record.open("a", buffering=1)
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise ValueError(f"another benchmark is writing {options.record}; wait for it, or use another --out") from None
    complete, newline, rest = options.record.read_bytes().rpartition(b"\n")
    if rest:
        log(f"the last line of {options.record} is incomplete; repeating its run")
        file.truncate(len(complete + newline))
    lines = benchmark_report.read_lines(options.record)
    if len(lines) < 2:
        file.truncate(0)
        print(json.dumps({"protocol": protocol}), file=file)
    elif changes := [f"--{key} is {protocol[key]}, but was {value}" for key, value in lines[0]["protocol"].items() if protocol[key] != value]:
        raise ValueError(f"the runs in {options.record} are not comparable: {'; '.join(changes)}; use the same values, or another --out")
    return file


def positive(kind):
    """Returns an argument type for numbers of `kind` above zero."""
    def number(text):
        if not 0 < kind(text) < math.inf:
            raise argparse.ArgumentTypeError(f"expected a positive number, got {text}")
        return kind(text)
    return number


def search_range(text):
    """Parses KEY=FIRST:LOW:HIGH."""
    try:
        key, values = text.split("=")
        first, low, high = values = [json.loads(value) for value in values.split(":")]
        if 0 < low <= first <= high:
            return key, tuple(map(int if all(isinstance(value, int) for value in values) else float, values))
    except (ValueError, TypeError):
        pass
    raise argparse.ArgumentTypeError(f"expected KEY=FIRST:LOW:HIGH with 0 < LOW <= FIRST <= HIGH, got {text}")


def add_arguments(parser):
    parser.add_argument("algorithms", nargs="*", metavar="ALGORITHM", help="algorithms to run (default: all that are built in)")
    parser.add_argument("--plugin", action="append", default=[], metavar="FILE.so", help="plugin to load")
    parser.add_argument("--tune", action="append", default=[], type=search_range, metavar="KEY=FIRST:LOW:HIGH",
                        help="key to tune for a plugin's algorithm, besides the learning rates and the batch size")
    parser.add_argument("--out", type=pathlib.Path, metavar="DIR", help="folder for a new record and page, instead of the project's")
    parser.add_argument("--data", type=pathlib.Path, default=pathlib.Path("/usr/share/datasets/fashion-mnist"), metavar="DIR",
                        help="the four .gz files of Fashion-MNIST (default: %(default)s)")
    parser.add_argument("--tflop", type=positive(float), default=5.0, help="budget of a run or trial (default: 5)")
    parser.add_argument("--trials", type=positive(int), default=8, help="trials per algorithm (default: 8)")
    parser.add_argument("--samples", type=positive(int), default=10_000, help="samples that the classifier trains on (default: 10,000)")
    parser.add_argument("--steps", type=positive(int), default=600, help="training steps of the classifier (default: 600)")
    parser.add_argument("--jobs", type=positive(int), default=len(os.sched_getaffinity(0)), help="algorithms at a time (default: one per core)")
    parser.add_argument("--draw", action="store_true", help="only redraw the page")
    parser.set_defaults(default_of=parser.get_default)


def run(options):
    default_of = vars(options).pop("default_of")  # The options are sent to other processes.
    if not options.out and any(getattr(options, name) != default_of(name) for name in ("tflop", "trials", "samples", "steps")):
        fail("results with other --tflop, --trials, --samples or --steps are not comparable with the project's; add --out")
    if options.tune and SPACES.keys() & set(options.algorithms or SPACES):
        fail("--tune applies to a plugin's algorithm, but a built-in one would run; name only the plugin's")
    require("matplotlib", *([] if options.draw else ["agon", "optuna", "torch", "PIL"]))
    if not options.draw and options.data == default_of("data"):
        set_up("install_packages data")
    if not options.draw and not (options.data / "train-images-idx3-ubyte.gz").exists():
        fail(f"expected the .gz files of Fashion-MNIST in {options.data}; install dataset-fashion-mnist, or pass --data")
    options.record, options.pages = (options.out / RECORD.name, options.out) if options.out else (RECORD, PAGES)
    if not options.draw:
        options.commit = build_commit(pathlib.Path(importlib.util.find_spec("agon").origin).parent / "bin/agon", options.pages)
    with contextlib.nullcontext() if options.draw else open_record(options):
        return run_and_draw(options)


def run_and_draw(options):
    """Runs what the record lacks, writes the page and the tuned defaults, and returns the exit code."""
    algorithms, failures = [] if options.draw else list(dict.fromkeys(options.algorithms or SPACES)), 0
    options.jobs = max(1, min(options.jobs, len(algorithms)))
    with concurrent.futures.ProcessPoolExecutor(options.jobs, multiprocessing.get_context("spawn"), exit_with_parent) as pool:
        futures = {pool.submit(benchmark, algorithm, options): algorithm for algorithm in algorithms}
        try:
            for future in concurrent.futures.as_completed(futures):
                if error := future.exception():
                    log(f"{futures[future]} failed: {error}")
                    failures += 1
        except KeyboardInterrupt:
            for child in multiprocessing.active_children():
                child.kill()
            fail("stopped; run the same command to resume")
    started = benchmark_report.read(options.record)
    if not started:
        fail(f"{options.record} has no runs to draw")
    results = benchmark_report.finished(started, len(SEEDS))
    print(f"wrote {benchmark_report.write_page(options.pages, results, started if options.out else SPACES)}")
    tuned = benchmark_report.tuned_defaults(results, SPACES)
    if not options.out and tuned != TUNED.read_text():
        TUNED.write_text(tuned)
        print(f"wrote {TUNED}; rebuild agon to use these defaults")
    return 1 if failures else 0
