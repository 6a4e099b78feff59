"""Times the products of real training iterations against the oneDNN that agon is built with, and rewrites tools/experiments/reports/kernels.md."""
import json
import pathlib
from statistics import median

from .common import PAGES, ROOT, fail, json_of, log, number, output_of, table, write_generated

BENCH = ROOT / "build/bin/agon-bench"
# Trains the heads from the start. Each worker gets few images, because their frozen features are computed first.
HEADS = "discriminator.backbone_start=0", "data.partition=diet", "data.fraction=0.01"
# The name of each row, its preset, and settings. The largest networks get fewer workers or samples than in their papers.
NETWORKS = {
    "MLP, MNIST": ("md-gan-mnist-mlp",),
    "CNN, MNIST": ("md-gan-mnist-cnn",),
    "CNN, CIFAR-10": ("md-gan-cifar10-cnn",),
    "CNN, CelebA": ("md-gan-celeba-cnn", "world.workers=2", "algorithm.batch_size=2"),
    "Lipizzaner's MLP, MNIST": ("lipizzaner-mnist-mlp", "algorithm.name=md-gan"),
    "TF-GAN, MNIST": ("gossip-mnist-tfgan", "world.workers=2"),
    "DCGAN, MNIST": ("md-gan-mnist-dcgan",),
    "DCGAN, CelebA": ("md-gan-celeba-dcgan", "world.workers=2", "algorithm.batch_size=8"),
    "`auto`, MNIST": ("auto", "data.path=mnist"),
    "`auto`, CIFAR-10": ("auto", "data.path=cifar10", "discriminator.backbone=none"),
    "`auto`, CIFAR-10, with heads": ("auto", "data.path=cifar10", *HEADS),
    "`auto`, CelebA": ("auto", "data.path=celeba", "discriminator.backbone=none"),
    "`auto`, CelebA, with heads": ("auto", "data.path=celeba", *HEADS),
}


def measure_iteration(name, preset, *settings):
    log(f"measuring {name}")
    result = json_of(BENCH, "--benchmark_min_time=0.003", "iteration", preset, "--device=cpu", "--parts", "--json",
                     *(f"--set={setting}" for setting in settings))
    if HEADS[0] in settings and not any(part["what"].startswith("SqueezeExcitation") for part in result["parts"]):
        fail(f"expected the frozen MobileNetV3 in {name}, found none; see docs/reference/pretrained.md for its download")
    return result


def measure():
    """Returns the output of agon-bench for a large GEMM, and for an iteration of each network."""
    gemm = output_of(BENCH, "linear", "--batch=960", "--in=960", "--out=960", "--device=cpu", "--benchmark_min_time=0.2", "--benchmark_format=json")
    return {"gemm": json.loads(gemm), "iterations": {name: measure_iteration(name, *settings) for name, settings in NETWORKS.items()}}


def gemm_rates(result):
    """Returns the GFLOP/s of each large GEMM: those of agon and oneDNN at the start, and agon's after each network."""
    rows = [row for row in result["gemm"]["benchmarks"] if row["run_type"] == "iteration"]
    return [*(row["GFLOP/s"] for row in rows), *(row["GFLOP/s"] / row["speedup"] for row in rows if "speedup" in row),
            *(iteration["roofline"]["flops_per_second"] / 1e9 for iteration in result["iterations"].values())]


def cells(iteration, rate):
    """Returns the columns of a network. The times of its parts are sums over all their calls in one iteration."""
    products = [part["product_microseconds"] for part in iteration["parts"] if "product_microseconds" in part]
    agon, onednn, with_reorder = (sum(product[side] for product in products) for side in ("agon", "onednn", "onednn_with_reorder"))
    gaps = sum(max(0, product["agon"] - product["onednn"]) for product in products)
    microseconds = median(row["real_time"] for row in iteration["benchmarks"])
    gflops = sum(part["flops"] for part in iteration["parts"]) / microseconds / 1000
    return [f"{iteration['workers']} x {iteration['batch']}", number(microseconds / 1000), f"{onednn / agon:.2f}", f"{with_reorder / agon:.2f}",
            f"{gaps / microseconds:.0%}", f"{gflops / rate:.0%}"]


def report(result):
    for name, iteration in result["iterations"].items():
        if (waiting := iteration["benchmarks"][0]["waiting%"]) > 20:  # OpenMP's barriers then take milliseconds, which would flatter agon.
            fail(f"expected a quiet machine, but threads waited for a core for {waiting:.0f}% of the time of {name}; stop other programs")
    context, rates = result["gemm"]["context"], gemm_rates(result)
    return "\n".join([
        f"{context['cpu']}; {context['cpu library']}. Large GEMMs ran at {min(rates):.0f} to {max(rates):.0f} GFLOP/s.", "",
        *table(["Networks", "Workers x batch", "Iteration, ms", "Speedup", "With packing", "Lost in slower products", "Share of the GEMM rate"],
               [[name, *cells(iteration, max(rates))] for name, iteration in result["iterations"].items()]), ""])


def add_arguments(parser):
    parser.add_argument("--result", type=pathlib.Path, help="save the measurements in this JSON file; if it exists, use it instead of measuring")


def run(options):
    is_saved = options.result and options.result.exists()
    result = json.loads(options.result.read_text()) if is_saved else measure()
    if options.result and not is_saved:
        options.result.write_text(json.dumps(result))
    write_generated(PAGES / "kernels.md", report(result))
