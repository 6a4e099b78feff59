"""Trains FedAvg, gossip and MD-GAN in agon and in plain PyTorch, and prints their Fréchet distances; see docs/results/papers.md.

The two share only the resized data and `agon eval`. The settings are those of the sweep gossip-fig2-narrow, with ten workers.
"""
import pathlib
import statistics
import tempfile

from .common import AGON, json_of, log, output_of, read_arrays, require, table

SAMPLES = 500
SETTINGS = ["world.workers=10", "algorithm.batch_size=32", "gan.latent_dim=32", "gan.conditional=no", "run.threads=1", "run.evaluate_every=0",
            *(f"{network}.{setting}" for network in ("generator", "discriminator") for setting in ("net=mnist-mlp-narrow", "init=torch", "learning_rate=2e-3"))]
# For each case: agon's preset, and its further settings.
CASES = {"fedavg": ["fl-gan-mnist-mlp", "algorithm.round_iterations=200"], "gossip": ["gossip-mnist-mlp", "algorithm.round_iterations=200"],
         "md-gan": ["md-gan-mnist-mlp", "algorithm.kappa=3"], "md-gan-crashes": ["md-gan-mnist-mlp", "algorithm.kappa=3", "world.crash_every=auto"]}


def distances(case, seed, data, options):
    """Returns the distances of agon's and of PyTorch's final generator. For gossip, that is the first worker's."""
    from . import crosscheck_torch
    import numpy as np
    (preset, *settings), run = CASES[case], data.with_name(f"{case}-{seed}")
    output_of(options.agon, "train", preset, "--data", data, "--iterations", options.iterations, "--seed", seed, "--out", run, "--set", *SETTINGS, *settings)
    output_of(options.agon, "sample", run, "--count", SAMPLES, "--out", ours := run / "agon.npz")
    np.savez(theirs := run / "pytorch.npz", images=crosscheck_torch.train_and_sample(case, read_arrays(data)["images"], options.iterations, seed, SAMPLES))
    found = [json_of(options.agon, "eval", samples, "--data", data, "--samples", SAMPLES, "--json")["fd"] for samples in (ours, theirs)]
    log(f"{case}, seed {seed}: agon {found[0]:.1f}, PyTorch {found[1]:.1f}")
    return found


def add_arguments(parser):
    parser.add_argument("data", help="mnist-part, from `tools/reproduce data`")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--iterations", type=int, default=5000)
    parser.add_argument("--agon", default=AGON, help="the program")


def run(options):
    def spread(values):
        return f"{statistics.mean(values):.1f}" + (f" ± {statistics.stdev(values):.1f}" if len(values) > 1 else "")

    require("torch")
    with tempfile.TemporaryDirectory() as folder:
        output_of(options.agon, "data", "convert", options.data, data := pathlib.Path(folder, "data.safetensors"), "--size", 14)
        rows = [[case, *map(spread, zip(*(distances(case, seed, data, options) for seed in options.seeds)))] for case in options.cases]
    print(*table(["Distance", "agon", "PyTorch"], rows), sep="\n")
