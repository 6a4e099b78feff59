"""Times everything that users call, on a usual input and on one ten times as large, in turn with the fastest peer that runs here.

The first round tries every peer (tools/experiments/peers.py), and later rounds only the fastest. A speedup is the median over the
rounds. agon's commands are timed from start to exit, and the peers without their imports. Training, inference, checkpoints and
collectives are timed inside both programs. Memory is the peak resident size of the largest process.

    tools/reproduce product                       prints a Markdown table of the shapes that are published
    tools/reproduce product --tuning sample eval  some rows, at the shapes on which changes are chosen

The newest peers are installed from PyPI into ~/.cache/agon/pytorch, and DINOv2 is downloaded.
"""
import argparse
import dataclasses
import functools
import json
import os
import pathlib
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from .common import AGON, PYTORCH, ROOT, fail, install_pytorch, json_of, log, number, output_of, row, set_up, table

PEERS = ("-P", ROOT / "tools/experiments/peers.py")  # The names of its neighbors would hide packages.
PACKAGES = ("jax", "onnx", "onnxruntime", "onnxscript", "pillow", "safetensors", "timm", "transformers")
QUIET = ("--device", "cpu", "--quiet", "--set", "run.evaluate_every=0", "run.sample_every=0")


@dataclasses.dataclass(frozen=True)
class Shapes:
    """The usual inputs."""
    side: int  # pixels of the generated images
    tflop: int  # the budget, from which the generator's width follows
    samples: int
    workers: int
    batch: int
    feature_side: int  # pixels of DINOv2's input
    photograph: tuple[int, int]  # height and width
    message_bytes: int


TUNING = Shapes(side=64, tflop=1000, samples=2000, workers=10, batch=10, feature_side=98, photograph=(375, 500), message_bytes=1 << 20)
PUBLISHED = Shapes(side=96, tflop=3000, samples=500, workers=8, batch=12, feature_side=112, photograph=(480, 640), message_bytes=1_500_000)


class Cost(NamedTuple):
    seconds: float
    megabytes: float


Side = Callable[[], Cost]


class Job(NamedTuple):
    """The same work for agon and for each peer."""
    size: str
    agon: Side
    peers: dict[str, Side]


def run_measured(*command: object) -> tuple[Cost, str]:
    """Returns the elapsed time, the peak memory and the output of a command. Exits if it fails."""
    with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as errors:
        start = time.perf_counter()
        process = subprocess.Popen(list(map(str, command)), stdout=out, stderr=errors)
        _, status, usage = os.wait4(process.pid, 0)
        cost = Cost(time.perf_counter() - start, usage.ru_maxrss * 1024 / 1e6)
        process.returncode = os.waitstatus_to_exitcode(status)
        out.seek(0)
        errors.seek(0)
        if process.returncode != 0:
            fail(f"`{' '.join(map(str, command))}` ended with {process.returncode}:\n{errors.read()[-2000:]}")
        return cost, out.read()


def whole(*command: object) -> Side:
    """Times a command from start to exit."""
    return lambda: run_measured(*command)[0]


def reported(*command: object, seconds: Callable[[Any], float] = lambda result: result["seconds"]) -> Side:
    """Takes the time from the JSON on the last line that a command prints."""
    def measure() -> Cost:
        cost, output = run_measured(*command)
        return cost._replace(seconds=seconds(json.loads(output.splitlines()[-1])))
    return measure


def peer(*arguments: object) -> Side:
    return reported(PYTORCH, *PEERS, *arguments)


class Jobs:
    """Has a method for each row, which takes the factor of its input. Inputs are created in `folder` on first use."""

    def __init__(self, shapes: Shapes, folder: pathlib.Path) -> None:
        self.shapes, self.folder = shapes, folder
        self.out = folder / "out"  # It is emptied before each measurement.

    def made(self, name: str, maker: str, *arguments: object) -> pathlib.Path:
        """Returns the input `name`, which a function of peers.py writes."""
        path = self.folder / name
        if not path.exists():
            output_of(PYTORCH, *PEERS, maker, path, *arguments)
        return path

    def images(self, count: int, side: int, channels: int = 3, classes: int = 0, seed: int = 0) -> pathlib.Path:
        return self.made(f"{count}-{side}-{channels}-{classes}-{seed}.safetensors", "write_images", count, side, channels, classes, seed)

    def photographs(self, count: int, suffix: str) -> pathlib.Path:
        return self.made(f"{suffix}-{count}", "write_folder", count, *self.shapes.photograph, suffix)

    def trained(self, name: str, *arguments: object) -> pathlib.Path:
        if not (self.folder / name).exists():
            output_of(AGON, "train", *arguments, "--out", self.folder / name)
        return self.folder / name

    @functools.cached_property
    def generator(self) -> pathlib.Path:
        """Returns a run with the networks that `auto` chooses for the budget, and the export generator.onnx."""
        run = self.trained("generator", "--data", self.images(5000, self.shapes.side), "--hold-out", "no", "--iterations", 2, *QUIET,
                           f"run.tflop={self.shapes.tflop}", "discriminator.backbone=none")
        output_of(AGON, "export", run, "--out", run / "generator.onnx")
        return run

    def paper(self, preset: str, workers: int, batch: int) -> tuple[object, ...]:
        """Returns the arguments that train a preset of MD-GAN for MNIST."""
        return preset, "--data", self.images(12000, 28, 1, 10), "--workers", workers, *QUIET, f"algorithm.batch_size={batch}"

    def training(self, preset: str, factor: int, iterations: int) -> Job:
        workers, batch = self.shapes.workers, self.shapes.batch * factor
        arguments = self.paper(preset, workers, batch)
        run = self.trained(f"{preset}-{batch}", *arguments, "--iterations", 1)
        iterations = max(4, iterations // factor)
        baseline = (PYTORCH, ROOT / "tools/dev/lib/torch_baseline.py", run, "--agon", AGON, "--threads", len(os.sched_getaffinity(0)),
                    "--channels-last", "--iterations", max(2, iterations // 3), "--mode")
        peers = {f"PyTorch, {mode}": reported(*baseline, mode, seconds=lambda result: 1 / result["iters_per_s"])
                 for mode in ("fused", "grouped", "fused-compiled")}
        if preset.endswith("mlp"):  # JAX is far slower than PyTorch for the CNN.
            peers["JAX"] = peer("train_mlp_in_jax", workers, batch, max(2, iterations // 3))
        return Job(f"an iteration of {workers} workers with {batch} images each",
                   reported(AGON, "train", *arguments, "run.checkpoint_every=0", "--iterations", iterations, "--out", self.out / "run", "--json",
                            seconds=lambda result: 1 / result["iterations_per_second"]), peers)

    def train_mlp(self, factor: int) -> Job:
        return self.training("md-gan-mnist-mlp", factor, 300)

    def train_cnn(self, factor: int) -> Job:
        return self.training("md-gan-mnist-cnn", factor, 20)

    def sampling(self, out: str, factor: int, peer_name: str) -> Job:
        count, target = self.shapes.samples * factor, f"{self.out}/{out}"
        return Job(f"{count:,} images of {self.shapes.side} pixels",
                   whole(AGON, "sample", self.generator, "--count", count, "--device", "cpu", "--out", target),
                   {peer_name: peer("sample", self.generator / "generator.onnx", count, target)})

    def sample_arrays(self, factor: int) -> Job:
        return self.sampling("samples.npy", factor, "ONNX Runtime, NumPy")

    def sample_png(self, factor: int) -> Job:
        return self.sampling("samples/", factor, "ONNX Runtime, Pillow")

    def inference_cpp(self, factor: int) -> Job:
        return Job(f"a batch of {factor}, at {self.shapes.side} pixels",
                   reported(AGON.with_name("time-inference"), self.generator / "generator.safetensors", factor),
                   {"ONNX Runtime": peer("infer", self.generator / "generator.onnx", factor, "floats")})

    def inference_python(self, factor: int) -> Job:
        count = self.shapes.batch * factor
        return Job(f"a batch of {count}, at {self.shapes.side} pixels",
                   reported(ROOT / "build/references/bin/python", *PEERS, "infer_in_agon", self.generator, count),
                   {"ONNX Runtime, NumPy": peer("infer", self.generator / "generator.onnx", count, "bytes")})

    def eval(self, factor: int) -> Job:
        count, side = 50 * factor, self.shapes.feature_side
        fake, real = (self.images(count, self.shapes.side, seed=seed) for seed in (1, 2))
        return Job(f"two sets of {count:,} images in DINOv2 at {side} pixels",
                   whole("env", f"AGON_CACHE={self.out}", AGON, "eval", fake, "--data", real, "--all", "--hold-out", "no", "--device", "cpu",
                         "--extractor", "facebook/dinov2-small", "--extractor-size", side),
                   {"PyTorch": peer("evaluate", fake, real, side, "torch"),
                    "ONNX Runtime": peer("evaluate", fake, real, side, self.made("dinov2.onnx", "export_dinov2", side))})

    def audit(self, factor: int) -> Job:
        count = self.shapes.samples * factor
        fake, real = (self.images(count, self.shapes.side, classes=10, seed=seed) for seed in (1, 2))
        return Job(f"two sets of {count:,} images, 50 steps", whole(AGON, "audit", fake, "--data", real, "--steps", 50, "--extractor", "none",
                                                            "--device", "cpu", "--out", self.out / "audit.html"), {})

    def conversion(self, count: int, suffix: str) -> Job:
        folder = self.photographs(count, suffix)
        return Job("{:,} files of {} x {}".format(count, *self.shapes.photograph[::-1]),
                   whole(AGON, "data", "convert", folder, self.out / "data.safetensors", "--size", self.shapes.side),
                   {"Pillow": peer("convert", folder, self.out / "data.npy", self.shapes.side)})

    def convert_jpeg(self, factor: int) -> Job:
        return self.conversion(200 * factor, "jpg")

    def convert_png(self, factor: int) -> Job:
        return self.conversion(50 * factor, "png")

    def preview(self, factor: int) -> Job:
        folder = self.photographs(200 * factor, "jpg")
        return Job(f"{200 * factor:,} JPEG files", whole(AGON, "data", "preview", folder, self.out / "grid.png", "--size", self.shapes.side),
                   {"Pillow": peer("preview", folder, self.out / "grid.png", self.shapes.side)})

    def report(self, factor: int) -> Job:
        first = self.trained("run-0", *self.paper("md-gan-mnist-mlp", 1, 10), "run.sample_every=50", "--iterations", 500)
        runs = [self.folder / f"run-{i}" for i in range(10 * factor)]
        for run in runs:
            if not run.exists():
                shutil.copytree(first, run, copy_function=os.link)
        return Job(f"{len(runs)} runs", whole(AGON, "report", *runs, "--out", self.out / "report.html"), {})

    def checkpoint(self, factor: int) -> Job:
        workers, count = self.shapes.workers * factor, 4
        arguments = self.paper("md-gan-mnist-mlp", workers, 1)
        run = self.trained(f"checkpoints-{workers}", *arguments, "--iterations", 1)
        size = sum(path.stat().st_size for path in run.glob("checkpoints/**/*.safetensors"))

        def agon() -> Cost:  # Both runs write a last checkpoint.
            few, many = (whole(AGON, "train", *arguments, f"run.checkpoint_every={every}", "--iterations", count + 1, "--out", self.out / f"{every}")()
                         for every in (0, 1))
            return many._replace(seconds=(many.seconds - few.seconds) / count)

        return Job(f"{size / 1e6:.0f} MB", agon, {name: peer("save", self.out / "state", size, count, name) for name in ("torch.save", "safetensors")})

    def collective_times(self, size: int, over: str, field: str, *environment: str) -> Side:
        """Takes the mean of `field`, in microseconds, over the collectives that agon-bench times between two processes."""
        def measure() -> Cost:
            cost, output = run_measured("env", *environment, AGON, "launch", "--ranks", 2, "--over", over, "--", "bench", "collectives",
                                        "--bytes", size, "--device", "cpu", "--benchmark_format=json")
            return cost._replace(seconds=statistics.mean(one[field] for one in json.loads(output)["benchmarks"] if one["run_type"] == "iteration") / 1e6)
        return measure

    def collectives_mpi(self, factor: int) -> Job:
        size = self.shapes.message_bytes * factor
        return Job(f"{size / 1e6:.1f} MB between 2 processes", self.collective_times(size, "mpi", "real_time"),
                   {"Open MPI": self.collective_times(size, "mpi", "MPI us")})

    def collectives_grpc(self, factor: int) -> Job:
        size, tcp = self.shapes.message_bytes * factor, ("OMPI_MCA_pml=ob1", "OMPI_MCA_btl=tcp,self", "OMPI_MCA_btl_tcp_if_include=lo")
        return Job(f"{size / 1e6:.1f} MB on loopback", self.collective_times(size, "grpc", "real_time"),
                   {"Open MPI over TCP": self.collective_times(size, "mpi", "MPI us", *tcp)})


ROWS = {"train_mlp": "Training MD-GAN's MLP", "train_cnn": "Training MD-GAN's CNN", "sample_arrays": "`sample` to an array",
        "sample_png": "`sample` to PNG files", "inference_cpp": "Inference in C++", "inference_python": "`sample()` in Python", "eval": "`eval`",
        "audit": "`audit`", "convert_jpeg": "`data convert`, JPEG", "convert_png": "`data convert`, PNG", "preview": "`data preview`",
        "report": "`report`", "checkpoint": "A checkpoint", "collectives_mpi": "Fault-tolerant collectives",
        "collectives_grpc": "The same over gRPC"}


def time_text(seconds: float) -> str:
    return f"{number(seconds, 2)} s" if seconds >= 1 else f"{number(1000 * seconds, 2)} ms"


def compare(job: Job, out: pathlib.Path, rounds: int) -> list[str]:
    """Returns the cells of a job, whose outputs go to `out`."""
    def measure(name: str, side: Side) -> Cost:
        shutil.rmtree(out, ignore_errors=True)
        out.mkdir()
        os.sync()  # A side must not wait for the files of another.
        cost = side()
        log(f"  {job.size}, {name}: {time_text(cost.seconds)}")
        return cost

    def cells(costs: list[Cost]) -> list[str]:
        return [time_text(statistics.median(cost.seconds for cost in costs)), number(max(cost.megabytes for cost in costs), 2)]

    ours = [measure("agon", job.agon)]
    tried = {name: measure(name, side) for name, side in job.peers.items()}
    fastest = min(tried, key=lambda name: tried[name].seconds, default="")
    theirs = [tried[fastest]] if fastest else []
    for _ in range(rounds - 1):
        ours.append(measure("agon", job.agon))
        if fastest:
            theirs.append(measure(fastest, job.peers[fastest]))
    if not fastest:
        return [job.size, *cells(ours), "none", "", "", ""]
    speedup = statistics.median(other.seconds / own.seconds for own, other in zip(ours, theirs))
    return [job.size, *cells(ours), fastest, *cells(theirs), number(speedup, 2)]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"the beginnings of some of {', '.join(ROWS)} (default: all)")
    parser.add_argument("--tuning", action="store_true", help="use the shapes on which changes are chosen, and not the published ones")
    parser.add_argument("--rounds", type=int, default=3, help="number of measurements of each side (default 3)")


def run(options: argparse.Namespace) -> None:
    if options.rounds < 1:
        fail("expected --rounds of at least 1")
    for start in options.rows:
        if not any(name.startswith(start) for name in ROWS):
            fail(f"expected the beginning of one of {', '.join(ROWS)}, got {start}")
    install_pytorch(*PACKAGES)
    if not set_up("set_up_dependencies venv; install_references numpy nanobind; build_preset python; "
                  "run_cmake --build build --target agon_bench time-inference"):
        fail("could not build agon")
    os.environ.update(CUDA_VISIBLE_DEVICES="", JAX_PLATFORMS="cpu", PYTHONPATH=str(ROOT / "build/python"))
    processor = next(line.split(None, 1)[1] for line in output_of(AGON, "info").splitlines() if line.startswith("  cpu "))
    versions = ", ".join(f"{name} {version}" for name, version in json_of(PYTORCH, *PEERS, "versions").items())
    print(f"{processor}; medians of {options.rounds} rounds; {versions}\n")
    print(*table(["Work", "Input", "agon", "MB", "Fastest peer", "Its time", "Its MB", "Speedup"]), sep="\n")
    with tempfile.TemporaryDirectory() as folder:
        jobs = Jobs(TUNING if options.tuning else PUBLISHED, pathlib.Path(folder))
        for name, title in ROWS.items():
            for factor in (1, 10) if name.startswith(tuple(options.rows or [""])) else ():
                print(row([title if factor == 1 else "", *compare(getattr(jobs, name)(factor), jobs.out, options.rounds)]), flush=True)
