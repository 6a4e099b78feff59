"""Measures training loops on the tape, on this machine's processor. Both sides run in turn; ratios are medians over the pairs.

    tools/examples/dcgan.cpp against libtorch's example in eager PyTorch, with one thread and with two
"""
import statistics
import tempfile
import time
from operator import truediv

from .common import ROOT, install_pytorch, interpreter, json_of, output_of, row, table

ITERATIONS = 40
# The loop of pytorch/examples, cpp/dcgan, without its data loader.
DCGAN = f"""
import time, torch
from torch import nn
from torch.nn.functional import binary_cross_entropy as bce
def up(*sizes): return nn.ConvTranspose2d(*sizes, bias=False), nn.BatchNorm2d(sizes[1]), nn.ReLU()
def down(*sizes): return nn.Conv2d(*sizes, bias=False), nn.BatchNorm2d(sizes[1]), nn.LeakyReLU(0.2)
G = nn.Sequential(*up(100, 256, 4), *up(256, 128, 3, 2, 1), *up(128, 64, 4, 2, 1), up(64, 1, 4, 2, 1)[0], nn.Tanh())
D = nn.Sequential(*down(1, 64, 4, 2, 1)[::2], *down(64, 128, 4, 2, 1), *down(128, 256, 4, 2, 1), down(256, 1, 3)[0], nn.Sigmoid(), nn.Flatten(0))
g, d = (torch.optim.Adam(net.parameters(), 2e-4, (0.5, 0.5)) for net in (G, D))
real = torch.rand(64, 1, 28, 28) * 2 - 1
for i in range(-3, {ITERATIONS} // 2):
    if i == 0: start = time.perf_counter()
    D.zero_grad()
    bce(D(real), torch.empty(64).uniform_(0.8, 1)).backward()
    fake = G(torch.randn(64, 100, 1, 1))
    bce(D(fake.detach()), torch.zeros(64)).backward()
    d.step()
    G.zero_grad()
    bce(D(fake), torch.ones(64)).backward()
    g.step()
print((time.perf_counter() - start) / (i + 1))
"""


def dcgan_seconds(launcher, iterations):
    with tempfile.TemporaryDirectory() as folder:
        start = time.perf_counter()
        output_of(*launcher, "env", "-C", folder, ROOT / "build/bin/dcgan", "strokes", "cpu", iterations)
        return time.perf_counter() - start


def cells(pairs, unit, factor=1):
    """Returns the median of the first side, and the ratios of the others to it."""
    first, *others = zip(*pairs)
    return [f"{factor * statistics.median(first):.0f} {unit}", *(f"{statistics.median(map(truediv, side, first)):.2f} x" for side in others)]


def add_arguments(parser):
    parser.add_argument("--pairs", type=int, default=5, help="number of measurements of each side (default 5)")
    parser.add_argument("--python", help="an interpreter with PyTorch, instead of installing the newest")


def run(options):
    output_of("cmake", "--build", ROOT / "build", "--target", "dcgan")
    if not options.python:
        install_pytorch()
    python = options.python or interpreter.PYTORCH
    print(*table(["Threads", "agon", "PyTorch " + output_of(python, "-c", "import torch; print(torch.__version__)").strip()]), sep="\n")
    for threads in 1, 2:
        launcher = ["taskset", "-c", f"0-{threads - 1}", "env", f"OMP_NUM_THREADS={threads}"]
        pairs = [((dcgan_seconds(launcher, 3 + ITERATIONS) - dcgan_seconds(launcher, 3)) / ITERATIONS, json_of(*launcher, python, "-c", DCGAN))
                 for _ in range(options.pairs)]
        print(row([threads, *cells(pairs, "ms", 1e3)]), flush=True)
