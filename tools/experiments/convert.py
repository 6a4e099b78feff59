"""Measures `agon data convert` on folders of JPEG files against a Pillow script with one process for each core.

The script crops and resizes each image with ImageOps.fit and the bicubic filter, and writes it into a memory-mapped .npy file. Its
second version calls Image.draft() first, which lets libjpeg decode at a reduced size, as agon does. agon also chooses the held-out
images, searches for their near duplicates, computes checksums and syncs its files. All three run in turn, from start to exit, with the
files in the page cache. A ratio is the median over the rounds.

    tools/reproduce convert                   synthetic photographs of three sizes; prints a Markdown table
    tools/reproduce convert photos/           the files *.jpg in and below a folder
"""
import os
import pathlib
import resource
import statistics
import sys
import tempfile
import time

from .common import AGON, fail, interpreter, output_of, row, table

FOLDERS = [(218, 178, 2000), (375, 500, 600), (1200, 1600, 60)]  # height, width and number of files; CelebA's and ImageNet's sizes
SCRIPT = """
import multiprocessing, os, pathlib, sys
import numpy as np
from PIL import Image, ImageOps

paths, size, drafts = sorted(pathlib.Path(sys.argv[1]).rglob("*.jpg")), int(sys.argv[3]), sys.argv[4] == "True"
images = np.lib.format.open_memmap(sys.argv[2], "w+", np.uint8, (len(paths), size, size, 3))

def convert(i):
    with Image.open(paths[i]) as image:
        if drafts:
            image.draft("RGB", (size, size))
        images[i] = ImageOps.fit(image if image.mode == "RGB" else image.convert("RGB"), (size, size), Image.BICUBIC)

with multiprocessing.get_context("fork").Pool(len(os.sched_getaffinity(0))) as pool:
    pool.map(convert, range(len(paths)))
    pool.close()
    pool.join()
"""


def write_photographs(folder, height, width, count):
    """Writes files that each have their own noise, because copies would measure the search for near duplicates and not the conversion."""
    import numpy as np
    from PIL import Image

    from .peers import photograph
    random = np.random.default_rng(0)
    folder.mkdir()
    for i in range(count):
        Image.fromarray(photograph(random, height, width)).save(folder / f"{i}.jpg", quality=85)
    return folder


def seconds_of(command):
    """Returns the elapsed time and the CPU time of a command."""
    def clocks():
        return time.perf_counter(), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    before = clocks()
    output_of(*command, timeout=3600)
    return [end - start for start, end in zip(before, clocks())]


def compare(name, folder, scratch, options):
    """Returns the cells of a folder's row."""
    commands = [[options.agon, "data", "convert", folder, scratch / "out.safetensors", "--size", options.size],
                *([sys.executable, "-c", SCRIPT, folder, scratch / "out.npy", options.size, drafts] for drafts in (False, True))]
    sizes = [len(path.read_bytes()) for path in folder.rglob("*.jpg")]  # This also fills the page cache.
    if not sizes:
        fail(f"expected files *.jpg in {folder}, found none")
    rounds = [[seconds_of(command) for command in commands] for _ in range(options.rounds)]
    for path in scratch.glob("out*"):
        path.unlink()
    cells = [f"{len(sizes):,} {name}, {statistics.mean(sizes) / 1000:.0f} kB each"]
    for side in range(len(commands)):
        cells.append(f"{statistics.median(times[side][0] for times in rounds):.2f} s")
        if side > 0:
            cells.append("{:.1f} x ({:.1f} x)".format(*(statistics.median(times[side][clock] / times[0][clock] for times in rounds) for clock in (0, 1))))
    return cells


def add_arguments(parser):
    parser.add_argument("folders", nargs="*", type=pathlib.Path, metavar="FOLDER", help="default: synthetic files")
    parser.add_argument("--size", type=int, default=64, help="side of the converted images, in pixels (default 64)")
    parser.add_argument("--rounds", type=int, default=3, help="number of measurements of each program (default 3)")
    parser.add_argument("--agon", default=AGON, help="the program")


def run(options):
    if options.rounds < 1:
        fail("expected --rounds of at least 1")
    interpreter.require("PIL", "numpy")
    import PIL
    print(f"{len(os.sched_getaffinity(0))} cores, load {os.getloadavg()[0]:.1f}; medians of {options.rounds} rounds; Pillow {PIL.__version__}\n")
    print(*table(["Files", "agon", "Pillow", "Ratio (of CPU time)", "Pillow with draft()", "Ratio (of CPU time)"]), sep="\n")
    with tempfile.TemporaryDirectory() as scratch:
        scratch = pathlib.Path(scratch)
        folders = {f"in {folder}": folder for folder in options.folders} or {
            f"of {width} x {height}": write_photographs(scratch / str(width), height, width, count) for height, width, count in FOLDERS}
        for name, folder in folders.items():
            print(row(compare(name, folder, scratch, options)), flush=True)
