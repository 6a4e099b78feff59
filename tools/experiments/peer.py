"""Gives agon's `auto` and lightweight-gan, which implements FastGAN, the same time on one CPU core for the suite's faces.

Results are appended to tools/experiments/reports/peer.jsonl, and only what is missing there is run; --out repeats everything.
"""
import ctypes
import importlib.util
import json
import os
import pathlib
import sys
import tempfile
import time
import types
import zipfile

from .common import AGON, ROOT, add_folder_arguments, build_commit, log, output_of, read_arrays, require, resolve_folders
from .suite import DATASETS, SCORED, draw, load

# Its defaults are for GPUs: on a CPU core, their first step takes six minutes.
PEER_OPTIONS = {"image_size": 64, "fmap_max": 64, "batch_size": 4, "gradient_accumulate_every": 1, "attn_res_layers": [],
                "aug_types": ["cutout", "translation"], "num_workers": 0, "use_aim": False}


def lightweight_gan(options, temporary):
    """Returns its samples, and facts about its run. It refuses CPUs, so its calls of CUDA are replaced."""
    import torch
    torch.manual_seed(1)
    for option, value in (-4, 0), (-1, -1):  # M_MMAP_MAX and M_TRIM_THRESHOLD: keeping freed memory makes it faster.
        ctypes.CDLL(None).mallopt(option, value)
    torch.cuda.is_available, torch.Tensor.cuda, torch.nn.Module.cuda = lambda: True, lambda self, *_: self, lambda self, *_: self
    import lightweight_gan.lightweight_gan as package
    torch.cuda.is_available = lambda: False
    package.torch = types.SimpleNamespace(**{**vars(torch), "device": lambda name: "cpu"})
    trainer = package.Trainer(base_dir=temporary, **PEER_OPTIONS)
    trainer.save = trainer.evaluate = lambda *arguments, **keywords: None
    with zipfile.ZipFile(options.data / DATASETS["faces"]) as archive:
        archive.extractall(temporary)
    trainer.set_data_src(temporary / "train")
    start = time.process_time()
    while time.process_time() - start < 60 * options.minutes:
        trainer.train()
    with torch.no_grad():  # Its EMA starts only after 20,000 steps.
        images = trainer.generate_(trainer.GAN.eval().G, torch.randn(SCORED, trainer.GAN.latent_dim))
    return (255 * images).round().byte().numpy(), {"steps": trainer.steps, "seconds": round(time.process_time() - start)}


def agon(options, temporary):
    """Returns the samples of `auto` with four workers, and facts about its run."""
    start, run = sum(os.times()[2:4]), options.runs / "agon"
    output_of(options.agon, "train", "--data", options.data / DATASETS["faces"], "--workers", 4, "--minutes", options.minutes, "--out", run,
              "--quiet", "--set", "run.threads=1", "run.evaluate_every=0")
    seconds, summary = sum(os.times()[2:4]) - start, json.loads((run / "summary.json").read_text())
    output_of(options.agon, "sample", run, "--count", SCORED, "--out", temporary / "samples.safetensors")
    return read_arrays(temporary / "samples.safetensors")["images"], {"steps": summary["iterations"], "seconds": round(seconds)}


PROGRAMS = {"agon": agon, "lightweight-gan": lightweight_gan}


def add_arguments(parser):
    parser.add_argument("--data", type=pathlib.Path, default=os.environ.get("AGON_DATA", ROOT / "data"), help="(default: $AGON_DATA, or data/)")
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=list(PROGRAMS))
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--agon", default=AGON, help="the program")
    add_folder_arguments(parser, "peer")


def run(options):
    resolve_folders(options)
    commit = build_commit(options.agon, options.out)
    require("torch", "transformers", "PIL")
    if not importlib.util.find_spec("lightweight_gan"):
        output_of(sys.executable, "-m", "pip", "install", "lightweight-gan==1.2.1")
    from .suite_scores import distance
    options.runs.mkdir(parents=True, exist_ok=True)
    record = options.out / "peer.jsonl"
    done = [json.loads(line)["run"] for line in record.read_text().splitlines()] if record.exists() else []
    for name in (name for name in options.programs if [name, options.minutes] not in done):
        with tempfile.TemporaryDirectory() as temporary:
            test = load("faces", 1, options, pathlib.Path(temporary))[0]
            images, facts = PROGRAMS[name](options, pathlib.Path(temporary))
        draw(options.out / f"figures/peer/{name}-{options.minutes:g}.jpg", {"images": images}, spread=False)
        log(line := json.dumps({"run": [name, options.minutes], "commit": commit,
                                "distance": distance(images, test["images"][:SCORED], options.runs), **facts}))
        with record.open("a") as file:
            file.write(line + "\n")
