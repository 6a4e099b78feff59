"""Measures agon against MD-GAN written in PyTorch (tools/dev/lib/torch_baseline.py), on this machine's processor.

A short search first finds PyTorch's fastest configuration: 1 or 2 threads, channels last, looped or grouped discriminators, eager or
compiled, fp32 or bf16 autocast. That configuration and agon then run in interleaved pairs, so that drift of the machine affects both.
The reported ratio is the median over the pairs. agon in fp32 is compared with PyTorch's fastest fp32 configuration, and agon in bf16
with PyTorch's fastest overall. Neither evaluates. With a pretrained backbone, only agon's time includes filling the feature cache,
so short measurements understate the ratio; raise --scale.

    tools/reproduce speed                     the paper's MLP and CNNs; prints a Markdown table
    tools/reproduce speed runs/mnist          the networks, workers and batches of a finished MD-GAN run
    tools/reproduce speed md-gan-mnist-mlp --data strokes --pairs 15 --out speed.json

The newest PyTorch is installed from PyPI into a folder of its own, ~/.cache/agon/pytorch (5.3 GB, most of it for GPUs).
"""
import datetime
import json
import os
import pathlib
import statistics
import tempfile

from .common import AGON, ROOT, fail, install_pytorch, interpreter, json_of, log, output_of, row, table

PRESETS = ["md-gan-mnist-mlp", "md-gan-mnist-cnn", "md-gan-cifar10-cnn"]
PRECISIONS = ("fp32", "bf16")
TIMEOUT = 600  # Seconds for one measurement, most of them for torch.compile.
LENGTHS = {"pytorch": (1e11, 8), "agon": (3e11, 20)}  # A measurement has at least so many FLOPs and iterations.


class Subject:
    """Times the training of a preset, or of a finished run's configuration, in iterations per second."""

    def __init__(self, name, options):
        self.name, self.options = name, options
        is_run = os.path.isdir(name)
        self.config = [os.path.join(name, "config.toml") if is_run else name, *(["--data", options.data] if options.data else [])]
        plan = json.loads(pathlib.Path(name, "summary.json").read_text()) if is_run else json_of(options.agon, "plan", name, "--json")
        self.iterations = {side: max(1, round(options.scale * max(flops / plan["flops"]["per_iteration"], least)))
                           for side, (flops, least) in LENGTHS.items()}

    def agon(self, precision, fraction=1):
        with tempfile.TemporaryDirectory() as folder:
            return json_of(self.options.agon, "train", *self.config, "--device", "cpu", "--seed", 1, "--out", f"{folder}/run", "--json", "--quiet",
                           "--iterations", max(2, round(fraction * self.iterations["agon"])), "--set", f"run.precision={precision}", "run.threads=2",
                           "run.evaluate_every=0", "run.checkpoint_every=0", "run.sample_every=0", timeout=TIMEOUT)["iterations_per_second"]

    def pytorch(self, config, fraction=1):
        mode, precision, threads, channels_last = config
        return json_of(self.options.python, ROOT / "tools/dev/lib/torch_baseline.py", self.name, "--agon", self.options.agon, "--mode", mode,
                       "--precision", precision, "--threads", threads, "--iterations", max(2, round(fraction * self.iterations["pytorch"])),
                       *["--channels-last"] * channels_last, timeout=TIMEOUT)["iters_per_s"]


def describe(config):
    mode, precision, threads, channels_last = config
    return f"{mode}, {precision}, {threads} thread{'s' * (threads > 1)}{', channels last' * channels_last}"


def interleave(rounds, measure, cases):
    """Measures the `cases` in turn, and returns the rates of each."""
    rates = {case: [] for case in cases}
    for number in range(rounds):
        for case, values in rates.items():
            values.append(measure(case))
            log(f"  {number + 1}: {case}: {1e3 / values[-1]:.1f} ms")
    return rates


def fastest_pytorch(subject):
    """Returns PyTorch's fastest configuration in fp32 and in any precision, and the rates of all that were tried."""
    rates, best = {}, []

    def fastest(configs):
        for config in (config for config in configs if config not in rates):
            try:
                rates[config] = subject.pytorch(config, 0.25)
                log(f"  {describe(config)}: {1e3 / rates[config]:.1f} ms")
            except SystemExit as reason:  # PyTorch cannot compile or group every network.
                rates[config] = 0
                log(f"  {describe(config)}: {str(reason).splitlines()[-1]}")
        return max(configs, key=rates.get)

    for precision in PRECISIONS:
        config = fastest([("fused", precision, *(best[0][2:] if best else (1, False)))])
        if not best or rates[config] > rates[best[0]] / 4:  # Nothing else makes up for more.
            config = fastest([(mode, precision, threads, layout) for mode in ("fused", "grouped") for threads in (1, 2) for layout in (False, True)])
            if not rates[fastest([config, (config[0] + "-compiled", *config[1:])])]:
                fail(f"PyTorch cannot train {subject.name}; see the messages above")
            finalists = sorted((config for config in rates if config[1] == precision and rates[config]), key=rates.get)[-3:]
            rates.update({config: statistics.median(values) for config, values in interleave(3, subject.pytorch, finalists).items()})
            config = max(finalists, key=rates.get)  # They were measured again, because a short measurement is noisy.
        best.append(config)
    return [best[0], max(best, key=rates.get)], {describe(config): rate for config, rate in rates.items()}


def compare(subject, pairs):
    """Prints the row of `subject`, and returns its measurements."""
    peers, tried = fastest_pytorch(subject)
    cases = [case for pair in zip(peers, PRECISIONS) for case in pair]
    rates = interleave(pairs, lambda case: subject.agon(case) if case in PRECISIONS else subject.pytorch(case), cases)
    cells = [subject.name]
    for peer, precision in zip(peers, PRECISIONS):
        theirs, ours = (f"{1e3 / statistics.median(rates[case]):.1f} ms" for case in (peer, precision))
        cells += [f"{theirs} ({describe(peer)})", ours, f"{statistics.median(a / b for a, b in zip(rates[precision], rates[peer])):.1f} x"]
    print(row(cells), flush=True)
    return {"tried": tried, "iterations_per_second": {f"agon {case}" if case in PRECISIONS else describe(case): rates[case] for case in rates}}


def add_arguments(parser):
    parser.add_argument("subjects", nargs="*", default=PRESETS, metavar="PRESET|RUN", help=f"default: {', '.join(PRESETS)}")
    parser.add_argument("--data", help="images for agon, instead of those of the preset or run")
    parser.add_argument("--pairs", type=int, default=7, help="number of interleaved measurements of each side (default 7)")
    parser.add_argument("--scale", type=float, default=1.0, help="longer (> 1) or shorter measurements")
    parser.add_argument("--agon", default=AGON, help="the program")
    parser.add_argument("--python", help="an interpreter with PyTorch 2.4 or later, instead of installing the newest")
    parser.add_argument("--out", type=pathlib.Path, metavar="FILE.json", help="every measurement, with the machine and the versions")


def run(options):
    if options.pairs < 1:
        fail("expected --pairs of at least 1")
    os.environ["CUDA_VISIBLE_DEVICES"] = ""  # Both sides use the processor.
    subjects = [Subject(name, options) for name in options.subjects]
    for subject in subjects:  # Fail now if data are missing.
        subject.agon("fp32", 0)
    if not options.python:
        install_pytorch("timm")
        options.python = interpreter.PYTORCH
    record = {"date": str(datetime.date.today()), "load": os.getloadavg()[0], "agon": output_of(options.agon, "info"),
              "torch": output_of(options.python, "-c", "import torch; print(torch.__version__)").strip(), "results": {}}
    if record["load"] > 0.5:
        log(f"the machine is busy (load {record['load']:.1f}); the figures will be too low")
    processor = next(line.split(None, 1)[1] for line in record["agon"].splitlines() if line.startswith("  cpu "))
    print(f"{processor}; {record['date']}; medians of {options.pairs} rounds; PyTorch {record['torch']}\n")
    print(*table(["Networks", "PyTorch fp32", "agon fp32", "Ratio", "PyTorch's fastest", "agon bf16", "Ratio"]), sep="\n")
    for subject in subjects:
        record["results"][subject.name] = compare(subject, options.pairs)
        if options.out:
            options.out.write_text(json.dumps(record, indent=1) + "\n")
