"""A figure is a sweep with a [figure] table, algorithms/experiments/PAPER/NAME.toml; the README in algorithms/experiments
describes the table. Results are recorded next to the sweep, in NAME.json. Recorded runs are not repeated, whichever
machine made them. Plots and tables go to tools/experiments/reports/.

The command can be interrupted at any time; the same command resumes. --runs holds the run folders and a copy of the
program, so that a rebuild does not affect an experiment in progress. Datasets are looked up in data/ and $AGON_DATA.
"""
import collections
import concurrent.futures
import ctypes
import functools
import glob
import json
import math
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
import tomllib
from typing import Any

from .common import PAGES, ROOT, build_commit, charts, fail, log, number, require, table, write_generated

BUILD = ROOT / "build"
EXPERIMENTS = ROOT / "algorithms/experiments"
# For each score: its title, its sign (1: higher is better), and the default equivalence margin in percent.
SCORES = {"fd": ("Fréchet distance", -1, 5), "ms": ("MNIST score", 1, 2), "is": ("inception score", 1, 5), "tvd": ("class TVD", -1, 5),
          "modes": ("modes covered", 1, 5), "high_quality": ("fraction of points near a mode", 1, 5)}
COSTS = (("GB sent", "bytes", 1e9), ("simulated seconds", "seconds_simulated", 1))
CURVES = ("iteration", "bytes", "seconds_simulated", "fd_logits", *SCORES)


def commit_of(run):
    """Returns the commit that made a run, or an empty string if an earlier copy of the program started it."""
    path = os.path.normpath(os.path.join(run, "..", "..", "program", "commit"))
    if not os.path.exists(path) or os.path.getmtime(os.path.join(run, ".lock")) < os.path.getmtime(path):
        return ""
    with open(path, encoding="utf-8") as file:
        return file.read().strip()


def agon(program, *arguments, **options):
    return subprocess.run([os.path.join(program, "bin", "agon"), *arguments], text=True, **options)


@functools.cache
def answer_of(program: str | os.PathLike[str], request: str) -> dict[str, Any]:
    """Returns what `agon figure` answers to a request."""
    with tempfile.NamedTemporaryFile("w", encoding="utf-8") as file:
        print(request, file=file, flush=True)
        answer = agon(program, "figure", file.name, capture_output=True)
    if answer.returncode:
        fail(f"{answer.stderr.strip()} (reported by {program}, which may be older than this script; if so, delete that copy)")
    return dict(json.loads(answer.stdout))


class Figure:
    """Holds a sweep, the paper's claims, and the recorded runs by point and seed: {"md-gan-mnist-mlp": {1: {"fd": [...], ...}}}."""

    def __init__(self, path):
        with open(path, "rb") as file:
            self.sweep = tomllib.load(file)
        self.path = path
        self.program = BUILD
        self.name = os.path.splitext(os.path.basename(path))[0]
        self.about = self.sweep.get("about", "")
        self.figure = self.sweep.get("figure")
        self.paper = os.path.basename(os.path.dirname(path))
        self.file = os.path.splitext(path)[0] + ".json"
        self.runs, self.points, self.planned, self.plans, self.costs = {}, [], [], [], {}
        self.at = {}  # For each point, the value of the setting on the x axis.
        if os.path.exists(self.file):
            with open(self.file, encoding="utf-8") as file:
                self.runs = {point: {int(seed): run for seed, run in seeds.items()} for point, seeds in json.load(file).items()}

    def plan(self, program):
        """Asks agon for the sweep's runs and their estimated durations. A `planned` figure needs only `agon plan`."""
        self.program = program

        def ask(*arguments, read=json.loads):
            answer = agon(program, *arguments, capture_output=True)
            return read(answer.stdout) if answer.returncode == 0 else fail(
                f"{answer.stderr.strip()} (reported by {program}, which may be older than this figure; if so, delete that copy)")

        def plan_of(run):
            return ask("plan", run["preset"], "--json", *(word for setting in run["settings"] for word in ("--set", setting)))

        def value_of(run, key):
            given = dict(map(parsed, run["settings"]))
            value = given[key] if key in given else value_in(ask("presets", run["preset"], "--all", read=tomllib.loads), key)
            if value is None:
                fail(f"{self.path}: the figure is drawn over {key}, which is not a key; `agon presets {run['preset']} --all` lists them")
            return value
        runs = ask("sweep", self.path, "--plan", "--json")["runs"]
        points = {point_of(run["name"]): run for run in runs}
        over = self.figure.get("over")
        for what in set(self.figure.get("shows", [])) - {"samples", "machines"}:
            fail(f"{self.path}: the figure shows {what}; expected samples or machines")
        if over and ("." in over or self.figure.get("planned")):
            self.at = {point: value_of(run, over) for point, run in points.items()}
        elif over and over not in CURVES:
            fail(f"{self.path}: the figure is drawn over {over}; expected a setting or one of {', '.join(CURVES)}")
        if self.figure.get("planned"):
            self.plans = [(run, plan_of(run)) for run in runs]
            return
        if self.figure.get("costs"):
            self.costs = {point_of(run["name"]): PLANNED[self.figure["costs"]](plan_of(run)) for run in runs if run["seed"] == runs[0]["seed"]}
        for run in runs:  # If a key is set more than once, the last value wins.
            run["settings"] = [f"{key}={value}" for key, value in dict(setting.split("=", 1) for setting in run["settings"]).items()]
        self.planned, self.points = runs, list(points)
        for run in runs:  # Drop records that were made with other settings.
            seeds = self.runs.get(point_of(run["name"]), {})
            if run["seed"] in seeds and sorted(seeds[run["seed"]].get("settings", run["settings"])) != sorted(run["settings"]):
                del seeds[run["seed"]]
        self.runs = {point: seeds for point, seeds in self.runs.items() if seeds}
        for _, *points in claims(self):
            for point in set(points) - set(self.points):
                fail(f"{self.path}: a claim is about {point}, which is not a point of this sweep; expected one of {', '.join(self.points)}")

    def missing(self):
        """Returns the runs without a record: nearly complete seeds first, and the shortest runs first within a seed."""
        runs = [run for run in self.planned if not self.record(run)]
        left = collections.Counter(run["seed"] for run in runs)
        return sorted(runs, key=lambda run: (left[run["seed"]], run["seed"], run["seconds"]))

    def record(self, run):
        return self.runs.get(point_of(run["name"]), {}).get(run["seed"])

    def extractors(self):
        return {run["extractor"] for seeds in self.runs.values() for run in seeds.values()}

    def reuse_runs(self, others, writes=True):
        """Copies the records of identical runs from other figures, so that shared runs are made only once."""
        made = {identity(run): other.record(run) for other in others for run in other.planned if other.record(run)}
        for run in self.missing():
            record = made.get(identity(run))
            if record and self.extractors() <= {record["extractor"]}:
                self.runs.setdefault(point_of(run["name"]), {})[run["seed"]] = record
                if writes:
                    self.write()

    def collect(self, folder):
        """Records the finished runs in a folder, and deletes their checkpoints, which take hundreds of MB each.

        A run is moved aside and repeated if its settings differ from the sweep's, or if its feature extractor differs from that of the
        recorded runs (without any: from that of the newest run), because scores from different extractors are not comparable.
        """
        recorded, ended = self.extractors(), []
        known = recorded
        planned = {run["name"]: sorted(run["settings"]) for run in self.planned}
        for path in sorted(glob.glob(os.path.join(folder, "*", "config.toml")), key=os.path.getmtime, reverse=True):
            run = os.path.dirname(path)
            name = os.path.basename(run)
            if name not in planned:
                continue
            with open(path, "rb") as file:
                settings = tomllib.load(file)
            if not all(holds(settings, setting) for setting in planned[name]):
                set_aside(run, "has other settings")
                continue
            try:
                with open(os.path.join(run, "summary.json"), encoding="utf-8") as file:
                    summary = json.load(file)
            except FileNotFoundError:
                continue
            if summary["interrupted"]:
                continue
            extractor = summary["scores"].get("extractor_hash")
            if known and extractor not in known:
                set_aside(run, "was scored by another feature extractor")
                if recorded:
                    fail(f"the runs in {self.file} were scored by {', '.join(map(str, recorded))}, not by {extractor}, the feature extractor "
                         "that this machine has for this dataset. Copy the extractor from the cache (~/.cache/agon) of the machine that made "
                         "those runs, or delete them to start over")
                continue
            known = {extractor}
            ended.append(run)
            seeds, seed = self.runs.setdefault(point_of(name), {}), settings["run"]["seed"]
            if seeds.get(seed, {}).get("weights_hash") != summary["weights_hash"]:
                seeds[seed] = {**self.record_of(run, summary), "settings": planned[name]}
                if self.shows("samples") and not any("image" in other for other in seeds.values()):
                    seeds[seed]["image"] = keep_samples(run, f"figures/samples/{self.name}-{point_of(name)}.png")
        self.write()
        for run in ended:
            shutil.rmtree(os.path.join(run, "checkpoints"), ignore_errors=True)

    def record_of(self, run, summary):
        """Returns the record of a finished run: its curves and its provenance."""
        with open(os.path.join(run, "metrics.jsonl"), encoding="utf-8") as lines:  # Lipizzaner's result is its best-ranked mixture.
            evaluations = {r["iteration"]: {**r, **r.get("ranking", [{}])[0]} for r in map(json.loads, lines) if r["kind"] == "evaluation"}
        curves = {key: [rounded(evaluations[i][key]) for i in sorted(evaluations)] for key in CURVES if all(key in r for r in evaluations.values())}
        return {**curves, "weights_hash": summary["weights_hash"], "device": summary["device"], "commit": commit_of(run),
                "extractor": summary["scores"].get("extractor_hash"), "samples": summary["scores"]["samples"],
                **({"machines": machines_of(evaluations[max(evaluations)])} if self.shows("machines") else {})}

    def write(self):
        self.runs = {point: self.runs[point] for point in self.points if self.runs.get(point)}
        if self.runs:
            with open(self.file + ".partial", "w", encoding="utf-8") as file:
                def runs_of(seeds):
                    return ",\n".join(f'  "{seed}": {json.dumps(seeds[seed], separators=(",", ":"))}' for seed in sorted(seeds))
                blocks = [f' "{point}": {{\n{runs_of(seeds)}\n }}' for point, seeds in self.runs.items()]
                file.write("{\n" + ",\n".join(blocks) + "\n}\n")
            os.replace(self.file + ".partial", self.file)

    def analysis(self) -> dict[str, Any]:
        """Returns agon's plot and statistics of the recorded runs; see tools/reports/commands/figure.cpp."""
        runs = {point: {seed: {key: run[key] for key in CURVES if key in run} for seed, run in seeds.items()} for point, seeds in self.runs.items()}
        request = {"runs": runs, "points": list(runs), "x": self.axis(), "scores": self.scores()}
        if self.at and self.figure:
            request |= {"over": self.figure["over"],
                        "lines": [{"name": name, "points": self.line(pattern)} for name, pattern in self.figure.get("lines", {"": ".*"}).items()]}
        return answer_of(self.program, json.dumps(request))

    def line(self, pattern: str) -> list[tuple[Any, str]]:
        """Returns the value of the setting on the x axis, and the name, of each point that matches `pattern`."""
        at = [(self.at[point], point) for point in self.runs if re.fullmatch("(.*-)?" + pattern, point)]
        return sorted(at) if all(isinstance(x, (int, float)) for x, _ in at) else [(str(x), point) for x, point in at]

    def paired_test(self, first: str, second: str, score: str) -> dict[str, float]:
        """Returns the paired t-test of the final scores of two points, over the seeds that both have."""
        return self.analysis()["final"][first][score]["against"][second] if first in self.runs and second in self.runs else {"seeds": 0}

    def seeds(self):
        """Returns the number of seeds per point: "3", or "2 to 3" while runs are missing."""
        counts = [len(seeds) for seeds in self.runs.values()]
        return f"{max(counts)}" if min(counts) == max(counts) else f"{min(counts)} to {max(counts)}"

    def evaluation(self):
        """Describes how the scores were computed: the number of samples and the feature extractor."""
        run = next(iter(next(iter(self.runs.values())).values()))
        return f"{run['samples']:,} samples" + (f", feature extractor `{run['extractor']}`" if run["extractor"] else "")

    def finding(self):
        """Returns the paper's finding, or for our own experiments the expectation."""
        return f"**Paper:** {self.figure['finding']}" if "finding" in self.figure else f"**Expected:** {self.figure['expected']}"

    def has_results(self):
        """Returns whether there are runs, and a claim (if there is any) has runs on both sides."""
        return self.runs and (not claims(self) or any(first in self.runs and second in self.runs for _, first, second in claims(self)))

    def is_pending(self):
        return not self.has_results() and not self.plans

    def link(self):
        return f"[{self.name}]({self.paper}.md#{self.name})"

    def shows(self, what):
        return what in self.figure.get("shows", [])

    def recorded(self, key):
        """Returns an optional field of the records, by point and seed."""
        kept = {point: {seed: run[key] for seed, run in seeds.items() if run.get(key)} for point, seeds in self.runs.items()}
        return {point: seeds for point, seeds in kept.items() if seeds}

    def seen(self):
        return [f"**Observed:** {self.figure['seen']}", ""] if "seen" in self.figure else []

    def axis(self):
        over = self.figure.get("over", "iteration")
        return "iteration" if "." in over else over

    def scores(self):
        return [score for score in SCORES if any(score in run for seeds in self.runs.values() for run in seeds.values())]


def machines_of(evaluation):
    """Returns the mean, standard deviation and best of the scores of the workers' generators."""
    return {score: {"mean": rounded(evaluation[score]), "stddev": rounded(evaluation.get(score + "_deviation", 0)),
                    "best": rounded(evaluation.get(score + "_best", evaluation[score]))} for score in ("fd", "ms", "is") if score in evaluation}


def keep_samples(run, name):
    """Copies a run's last sample grid to `name`, relative to the pages, and returns the name. A large grid becomes a JPEG."""
    from PIL import Image
    os.makedirs(os.path.dirname(os.path.join(PAGES, name)), exist_ok=True)
    grid = max(glob.glob(os.path.join(glob.escape(run), "samples", "*.png")), key=os.path.getmtime)
    if os.path.getsize(grid) > 100_000:
        name = name.removesuffix(".png") + ".jpg"
        Image.open(grid).save(os.path.join(PAGES, name), quality=80)
    else:
        shutil.copyfile(grid, os.path.join(PAGES, name))
    return name


def point_of(run):
    """base-md-gan-mnist-mlp_seed-1 -> md-gan-mnist-mlp"""
    return re.sub("^base-|_?seed-[0-9]+$", "", run)


def identity(run):
    """Returns a key that is equal for identical runs of different figures."""
    return (run["preset"], *sorted(run["settings"]))


def parsed(setting):
    """world.workers=10 -> ("world.workers", 10)"""
    key, value = setting.split("=", 1)
    try:
        return key, tomllib.loads(f"value = {value}")["value"]
    except tomllib.TOMLDecodeError:
        return key, value  # An unquoted string.


def value_in(settings, key):
    section, _, name = key.partition(".")
    return settings.get(section, {}).get(name)


def holds(settings, setting):
    """Returns whether a run's settings contain this "key=value". The location of the data may differ."""
    key, value = parsed(setting)
    return key == "data.path" or value_in(settings, key) in (value, str(value))  # data.size=14 is a string.


def set_aside(run, why):
    folder, name = os.path.split(run)
    to = os.path.join(folder + "-aside", f"{name}-{int(os.path.getmtime(run))}")
    os.renames(run, to)
    log(f"{run} {why} and will be repeated; it was moved to {to}")


def rounded(value):
    return float(f"{value:.5g}") if isinstance(value, float) else value


def verdict_of(figure, kind, first, second, score):
    """Tests a claim with a paired t-test over seeds, and returns the verdict with the effect size."""
    test = figure.paired_test(first, second, score)
    if test["seeds"] < 3:  # Too few seeds for a test.
        return ("not run", "not decided (one seed)", "not decided (two seeds)")[test["seeds"]]
    difference = test["difference"] * SCORES[score][1]
    if "p" not in test:  # The t-test is undefined without variance.
        return f"not decided ({number(difference, 3, '+')})"
    if kind == "better":
        verdict = "not decided" if not test["p"] < 0.05 else "agrees" if difference > 0 else "disagrees"
        return f"{verdict} ({number(difference, 3, '+')}, p = {test['p']:.2g})"
    low, high = (100 * (test["difference"] + sign * test["radius"]) / test["second"] for sign in (-1, 1))
    margin = limit(figure, score)
    verdict = "agrees" if -margin < low and high < margin else "disagrees" if low > margin or high < -margin else "not decided"
    return f"{verdict} ({low:+.1f} to {high:+.1f}%)"


def seeds_needed(figure, kind, first, second, score):
    """Returns the number of seeds that decide a claim with a power of 90%, if the differences so far have the true mean and variance.

    Returns infinity for 1,000 or more, or if there is no variance to go by.
    """
    from scipy import stats
    test = figure.paired_test(first, second, score)
    if "p" not in test:
        return math.inf
    margin, alpha = (0, 0.025) if kind == "better" else (limit(figure, score) / 100 * test["second"], 0.05)
    effect = abs(abs(test["difference"]) - margin) / test["deviation"]
    return next((n for n in range(3, 1000) if effect * math.sqrt(n) >= stats.t.ppf([1 - alpha, 0.9], n - 1).sum()), math.inf)


def limit(figure, score):
    """Returns the equivalence margin of a score, in percent."""
    return figure.figure.get("within", {}).get(score, SCORES[score][2])


def claims(figure):
    return [(kind, first, second) for kind in ("better", "alike") for first, second in figure.figure.get(kind, [])]


def claim_text(kind, first, second):
    return f"`{first}` {'is better than' if kind == 'better' else 'is equivalent to'} `{second}`"


def plots(name, count):
    return charts(PAGES / "figures" / f"{name}.png", 1, count)


def set_title(axis, score):
    axis.set_title(SCORES[score][0] + (" (higher is better)" if SCORES[score][1] > 0 else " (lower is better)"), fontsize=10)


def draw(figure):
    (PAGES / "figures").mkdir(parents=True, exist_ok=True)
    (PAGES / "figures" / f"{figure.name}.svg").write_text(figure.analysis()["svg"], encoding="utf-8")


def mebibytes(messages, direction):
    return sum(kind[direction + "_bytes"] for kind in messages.values()) / 2**20


def traffic(plan):
    """Returns the MiB sent per exchange, and the number of exchanges."""
    server, worker, workers = plan["traffic"]["server"], plan["traffic"]["worker"], plan["workers"]
    sent, received = mebibytes(server["per_exchange"], "sent"), mebibytes(server["per_exchange"], "received")
    swapped = mebibytes(worker["per_exchange"], "sent") - received / workers
    swaps = (mebibytes(worker["total"], "sent") - mebibytes(server["total"], "received") / workers) / swapped if swapped > 1e-9 else None
    return {"server to worker (MiB)": sent / workers, "worker to server (MiB)": received / workers,
            "server sends (MiB)": sent, "server receives (MiB)": received,
            "exchanges": mebibytes(server["total"], "sent") / sent, "worker to worker (MiB)": swapped if swaps else None, "swaps": swaps}


def ingress(plan):
    """Returns the maximum MiB that a worker and the server receive in one exchange."""
    return {f"MiB at {who}": mebibytes(plan["traffic"][side]["per_exchange"], "received") for who, side in (("a worker", "worker"), ("the server", "server"))}


def work(plan):
    """Returns the FLOPs per iteration, and the number of parameters at a worker."""
    flops, weights = plan["flops"], plan["parameters"]
    at_worker = weights["discriminator"] + (weights["generator"] if flops["generator_at_worker_per_iteration"] else 0)
    return {"worker (MFLOP)": flops["worker_per_iteration"] / 1e6, "of which generator": flops["generator_at_worker_per_iteration"] / 1e6,
            "server (MFLOP)": flops["server_per_iteration"] / 1e6, "parameters per worker (millions)": at_worker / 1e6}


def worker(plan):
    """Returns a worker's traffic and generator FLOPs over the whole run."""
    moved = sum(mebibytes(plan["traffic"]["worker"]["total"], direction) for direction in ("sent", "received"))
    return {"GB per worker": moved * 2**20 / 1e9, "generator TFLOP per worker": plan["flops"]["generator_at_worker_per_iteration"] * plan["iterations"] / 1e12}


def duration(plan):
    """Returns the simulated time per iteration, on the machines and links of the sim.* keys."""
    return {"simulated minutes": plan["seconds_simulated"] / plan["iterations"] / 60}


PLANNED = {"traffic": traffic, "ingress": ingress, "work": work, "worker": worker, "duration": duration}
PLANNED_UNITS = {"ingress": "MiB", "duration": "minutes"}  # Units of the y axis.


def draw_plans(figure, over):
    """Plots one line per preset against a setting. The server's lines are dotted."""
    with plots(figure.name, 1) as ((axis,),):
        for color, preset in enumerate(dict.fromkeys(run["preset"] for run, _ in figure.plans)):
            at = [(figure.at[point_of(run["name"])], PLANNED[figure.figure["planned"]](plan)) for run, plan in figure.plans if run["preset"] == preset]
            for name, style in zip(at[0][1], ("-", ":")):
                axis.plot([x for x, _ in at], [values[name] for _, values in at], style, marker=".", color=f"C{color}", label=f"{preset}: {name}")
        ys = [y for line in axis.lines for y in line.get_ydata()]
        if max(ys) > 10 * min(ys):
            axis.loglog()
        else:
            axis.set_ylim(0, 1.2 * max(ys))
        axis.set_xlabel(over)
        axis.set_ylabel(PLANNED_UNITS[figure.figure["planned"]])


def plans_section(figure):
    first, _ = figure.plans[0]
    command = " ".join(["agon plan", first["preset"], *(f"--set {setting}" for setting in first["settings"] if not setting.startswith("run.seed=")), "--json"])
    if over := figure.figure.get("over"):
        draw_plans(figure, over)
        shown = [f"![{figure.name}](figures/{figure.name}.png)"]
    else:
        rows = [(run["preset"], PLANNED[figure.figure["planned"]](plan)) for run, plan in figure.plans]
        shown = table(["", *rows[0][1]], [[f"`{preset}`", *("-" if value is None else number(value) for value in values.values())] for preset, values in rows])
    caption = f"{figure.about}. Computed without training, by commands such as `{command}`."
    return "\n".join([f"## {figure.name}", "", *shown, "", figure.finding(), "", *figure.seen(), caption]) + "\n"


def folded(summary, lines):
    """Returns `lines` in a collapsed block. MkDocs needs the attribute to render them, and GitHub the blank lines."""
    return ["", '<details markdown="1">', f"<summary>{summary}</summary>", "", *lines, "", "</details>"]


def claims_table(figure):
    """Returns a table with the verdict on each claim by each score."""
    scores = figure.scores()
    text = table(["Claim", *(SCORES[score][0] for score in scores)],
                 [[claim_text(*claim), *(verdict_of(figure, *claim, score) for score in scores)] for claim in claims(figure)])
    if "within" in figure.figure:
        text += ["", f"Equivalence margins for this figure: {', '.join(f'{limit(figure, s)}% ({SCORES[s][0]})' for s in scores)}."]
    return text


def section(figure):
    """Returns a figure's section of the page: the plot, the finding, and then the details."""
    if figure.plans:
        return plans_section(figure)
    text = [f"## {figure.name}", "", f"![{figure.name}](figures/{figure.name}.svg)", "", figure.finding(), "", *figure.seen(),
            figure.about + f". {figure.seeds()} of {len(figure.sweep['seeds'])} seeds, {figure.evaluation()}."]
    lacking = [point for point in figure.points if point not in figure.runs]
    if lacking:
        text += ["", f"Not run yet: {', '.join(f'`{point}`' for point in lacking)}."]
    # Without claims, the table of scores is the result.
    scores = ["", *scores_table(figure)]
    tables = folded("Tests of the claims, and final scores", claims_table(figure) + scores) if claims(figure) else scores
    workers = machines(figure)
    return "\n".join(text + samples(figure) + tables + (folded("Scores of individual workers", workers[1:]) if workers else [])) + "\n"


def not_recorded(figure, kept):
    lacking = [f"`{point}`" for point in figure.runs if point not in kept]
    return f" Not recorded for {', '.join(lacking)}." if lacking else ""


def samples(figure):
    """Returns a table with a sample grid for each point."""
    kept = figure.recorded("image")
    if not figure.shows("samples"):
        return []
    if not kept:
        return ["", "The paper shows samples; none have been recorded for these runs."]
    cells = [(f"`{point}`, seed {min(seeds)}", f"![{point}]({seeds[min(seeds)]})") for point, seeds in kept.items()]
    return ["", "**Samples** at the end of training, not cherry-picked. If every worker has a generator, they are from the first worker."
            + not_recorded(figure, kept), "",
            *table([name for name, _ in cells], [[image for _, image in cells]])]


def machines(figure):
    """Plots how the workers of each run differ at its end, and returns the same data as a table."""
    kept = figure.recorded("machines")
    if not figure.shows("machines") or not kept:
        return []
    runs = [(point, seed, run) for point, seeds in kept.items() for seed, run in sorted(seeds.items())]
    names, scores = [f"{point}, seed {seed}" for point, seed, _ in runs], list(runs[0][2])
    with plots(figure.name + "-machines", len(scores)) as (axes,):
        for axis, score in zip(axes, scores):
            mean, stddev, best = ([run[score][key] for _, _, run in runs] for key in ("mean", "stddev", "best"))
            axis.errorbar(mean, names, xerr=stddev, fmt="o", capsize=3, label="mean ± std over workers")
            axis.plot(best, names, "*", markersize=9, zorder=3, label="best worker")
            axis.invert_yaxis()
            axis.tick_params(labelleft=axis is axes[0])
            set_title(axis, score)
    text = ["", "**Individual workers** at the last evaluation. The best worker is selected by the score shown, so part of its lead is selection bias."
            + not_recorded(figure, kept), "",
            f"![{figure.name}-machines](figures/{figure.name}-machines.png)", "",
            f"| Mean ± std over workers | {' | '.join(SCORES[score][0] + ' | best' for score in scores)} |", "| --- |" + " --- |" * 2 * len(scores)]
    for point, seed, run in runs:
        cells = [f"{number(run[s]['mean'], 4)} ± {number(run[s]['stddev'], 2)} | {number(run[s]['best'], 4)}" for s in scores]
        text.append(f"| `{point}`, seed {seed} | {' | '.join(cells)} |")
    return text


def scores_table(figure):
    """Returns a table of the final scores and the costs of each point."""
    scores = figure.scores()
    costs = [(name, key, unit) for name, key, unit in COSTS if all(key in run for seeds in figure.runs.values() for run in seeds.values())]
    over = "one seed" if figure.seeds() == "1" else f"mean ± std over {figure.seeds()} seeds"
    columns = [SCORES[s][0] for s in scores] + [name for name, _, _ in costs] + list(next(iter(figure.costs.values()), {}))
    rows, finals = [], figure.analysis()["final"]
    for point in figure.runs:
        final = finals[point]
        cells = [number(value["mean"] if value["seeds"] else math.nan, 4) + (f" ± {number(value['deviation'], 2)}" if value["seeds"] > 1 else "")
                 for value in map(final.get, scores)]
        means = [final[key]["mean"] / unit for _, key, unit in costs]
        cells += [number(mean, 3) for mean in [*means, *figure.costs.get(point, {}).values()]]
        rows.append([f"`{point}`", *cells])
    return table([f"Last fifth, {over}", *columns], rows)


def overview(figures):
    """Returns a table of the figures that have runs: their progress, and the verdicts by their first score."""
    kinds = ("agrees", "disagrees")
    rows = table(["Figure", "Runs", "Claims that agree", "Claims that disagree", "Not decided"])
    total, undecided = 0, []  # Of the papers' claims.
    for figure in filter(Figure.has_results, figures):
        score = figure.scores()[0]
        verdicts = [verdict_of(figure, *claim, score).split()[0] for claim in claims(figure)]
        counts = [*map(verdicts.count, kinds), sum(verdict not in kinds for verdict in verdicts)]
        planned, missing = len(figure.planned), len(figure.missing())
        runs = f"{planned - missing} of {planned}, **not finished**" if missing else planned
        ours = "" if "finding" in figure.figure else " (ours)"
        rows.append(f"| {figure.link()}{ours} | {runs} | {' | '.join(str(count or '') for count in counts)} |")
        if not ours:
            total += len(verdicts)
            undecided += [[figure.link(), claim_text(*claim), figure.seeds(), f"{seeds_needed(figure, *claim, score):g}".replace("inf", "?")]
                          for claim, verdict in zip(claims(figure), verdicts) if verdict not in kinds]
    rows += ["", "For images, this table counts the verdicts by Fréchet distance; each figure's section also has the other scores. "
             "Figures marked \"ours\" test our own expectations, not a paper's.", ""]
    rows += [f"Of the papers' {total} claims, {len(undecided)} are not decided.",
             *folded("These claims, and the seeds that they need", table(["Figure", "Claim", "Seeds", "Seeds needed"], undecided)), ""]
    if calculated := [figure.link() for figure in figures if figure.plans]:
        rows += [f"Computed by `agon plan`, without training: {', '.join(calculated)}.", ""]
    if pending := [f"`{figure.name}`" for figure in figures if figure.is_pending()]:
        rows += [f"**Not run yet**, or only started: {', '.join(pending)}.", ""]
    return rows


def pending_section(figures):
    """Returns the section that lists figures without results, or nothing if there are none."""
    rows = [f"- `{figure.name}`: {figure.about}. {figure.finding()}" for figure in figures if figure.is_pending()]
    return ["\n".join(["## Not run yet", "", "These sweeps are defined, but have no results that can be compared.", "", *rows, ""])] if rows else []


def write_pages(figures):
    """Draws all plots, and writes the overview and one page per paper."""
    write_generated(PAGES / "index.md", "\n".join(overview(figures)))
    for paper in sorted({figure.paper for figure in figures}):
        own = [figure for figure in figures if figure.paper == paper]
        for figure in filter(Figure.has_results, own):
            draw(figure)
        sections = [section(figure) for figure in sorted(own, key=lambda figure: bool(figure.plans)) if not figure.is_pending()]  # Measured first.
        write_generated(PAGES / f"{paper}.md", "\n".join(sections + pending_section(own)))


def train(program, folder, waiting, stops):
    """Executes the (figure, name) runs in `waiting`, and yields each with its exit code when it ends.

    Small networks cannot use many cores, so without a GPU each core gets a run of its own.
    """
    cores = sorted(os.sched_getaffinity(0))
    has_gpu = not re.search(r"cuda +none", agon(program, "info", capture_output=True).stdout)
    places = 1 if has_gpu else min(len(cores), len(waiting))
    free, running, last_report = [cores[i::places] for i in range(places)], [], 0
    while running or (waiting and not stops):
        while waiting and free and not stops:
            (figure, name), place = waiting.pop(0), free.pop()
            command = [os.path.join(program, "bin", "agon"), "sweep", figure.path, "--only", name,
                       "--out", os.path.join(folder, figure.name), "--retry", "--quiet"]

            def prepare(place=place):
                os.sched_setaffinity(0, place)
                ctypes.CDLL(None).prctl(1, signal.SIGINT)  # PR_SET_PDEATHSIG: checkpoint and stop if this script is killed.
            process = subprocess.Popen(command, stdout=subprocess.DEVNULL, preexec_fn=prepare)
            running.append((figure, name, place, process))
        if time.monotonic() > last_report + 60:
            last_report = time.monotonic()
            now = [f"{figure.name}/{name} at {iteration(os.path.join(folder, figure.name, name)):,}" for figure, name, _, _ in running]
            log(f"{len(waiting)} runs queued; {', '.join(now)}")
        time.sleep(0.5)
        for ended in [run for run in running if run[3].poll() is not None]:
            running.remove(ended)
            figure, name, place, process = ended
            free.append(place)
            yield figure, name, process.returncode


def iteration(run):
    """Returns the last iteration that a run has logged."""
    try:
        with open(os.path.join(run, "metrics.jsonl"), encoding="utf-8") as file:
            return json.loads(file.readlines()[-1])["iteration"]
    except (OSError, IndexError, KeyError, ValueError):
        return 0


def add_arguments(parser):
    parser.add_argument("figures", nargs="*", metavar="FIGURE", help="figures to run, or `all`")
    parser.add_argument("--runs", default="runs/reproduce", metavar="DIR", help="folder for the runs (default: runs/reproduce)")
    parser.add_argument("--draw", action="store_true", help="only redraw the plots and rewrite the pages")


def run(options):
    require("matplotlib", "scipy", "tomllib")
    sweeps = map(Figure, glob.glob(os.path.join(EXPERIMENTS, "*", "*.toml")))
    figures = sorted((sweep for sweep in sweeps if sweep.figure), key=lambda figure: figure.name)
    names = [figure.name for figure in figures]
    for name in options.figures:
        if name not in names + ["all"]:
            fail(f"there is no figure {name}; expected one of {', '.join(names)}")
    program = os.path.join(options.runs, "program")
    if not os.path.exists(os.path.join(program, "bin", "agon")):
        if not os.path.exists(os.path.join(BUILD, "bin", "agon")):
            fail("there is no build/bin/agon; build it first: tools/quickstart, or cmake --preset default && cmake --build --preset agon")
        if options.figures:
            partial, commit = program + ".partial", build_commit(BUILD / "bin/agon", PAGES)
            for folder in (partial, program):
                shutil.rmtree(folder, ignore_errors=True)
            for folder in ("bin", "lib"):
                shutil.copytree(os.path.join(BUILD, folder), os.path.join(partial, folder), symlinks=True,
                                ignore=shutil.ignore_patterns("*_test", "*_fuzz", "libgtest*"))
            with open(os.path.join(partial, "commit"), "w", encoding="utf-8") as file:
                file.write(commit)
            os.rename(partial, program)
        else:
            program = BUILD
    chosen = [figure for figure in figures if figure.name in options.figures] or figures
    writes = options.draw or options.figures
    asked = [figure for figure in figures if (figure in chosen and not options.draw) or figure.runs or (writes and figure.figure.get("planned"))]
    log(f"planning {len(asked)} figures")
    with concurrent.futures.ThreadPoolExecutor(len(os.sched_getaffinity(0))) as planners:
        list(planners.map(lambda figure: figure.plan(program), asked))
    for figure in figures:
        figure.reuse_runs(figures, writes)
    if options.draw:
        return write_pages(figures)

    def hours(figure):
        return sum(run["seconds"] for run in figure.missing()) / 3600
    chosen.sort(key=lambda figure: -(len(claims(figure)) + 0.5) / (hours(figure) + 0.01))
    if not options.figures:
        for figure in chosen:
            print(f"{figure.name:<28}{f'about {hours(figure):.1f} h' if figure.missing() else 'done':<16}{figure.about}")
        return None
    for figure in chosen:
        figure.collect(os.path.join(options.runs, figure.name))
    if not any(figure.missing() for figure in chosen):
        log("nothing is missing; `agon sweep FIGURE` repeats the runs of a figure")
    is_drawn = True
    stops, failed = [], []  # Ctrl-C also reaches the runs, which write checkpoints.
    signal.signal(signal.SIGINT, lambda *_: stops.append(True))
    runs = {identity(run): (figure, run["name"]) for figure in reversed(chosen) for run in reversed(figure.missing())}
    for figure, name, code in train(program, options.runs, list(runs.values())[::-1], stops):
        figure.collect(os.path.join(options.runs, figure.name))
        for other in figures:
            other.reuse_runs(figures)
        is_drawn = not figure.missing()  # Drawing takes as long as a short run.
        if is_drawn:
            write_pages(figures)
        if code and not stops:
            failed.append(f"{figure.name}/{name}")
    if not is_drawn:
        write_pages(figures)
    if stops:
        fail("stopped; run the same command to resume")
    if failed:
        fail(f"these runs failed: {', '.join(failed)}; run the same command to retry them")
    return None
