"""Reads the benchmark's record, and writes its figures and tables."""
import dataclasses
import json
import statistics

from .common import charts, number, plain_ticks, table, write_generated

DEFAULT = "md-gan"
POOLED = "standalone"  # Needs all data in one place, so it is only a reference.
PARTITIONS = {"dirichlet": "Dirichlet 0.1", "iid": "IID"}
MIN_GAIN = 0.5  # Points of accuracy by which a trial must beat the first; the best of several equal trials gains about as much.
SCALED = ("generator.learning_rate", "discriminator.learning_rate", "algorithm.batch_size")  # `auto` derives these from the data.
OWN_RULES = ("cyclic",)  # `auto` derives their settings from the link and the images, and not from this benchmark.
SCORES = {"accuracy": ("downstream accuracy, %", 1), "fd": ("Fréchet distance", -1)}  # title, and 1 if higher is better
COSTS = {"tflop": ("TFLOP of all participants", 1), "bytes": ("traffic, GB", 1e9), "seconds": ("simulated seconds", 1)}  # title, unit
FAMILIES = {"#0072B2": ("md-gan", "md-gan-async", "ua-gan", "f2u"), "#E69F00": ("fedgan", "fl-gan", "fegan", "cyclic"),
            "#009E73": ("ren-serial", "ren-parallel"), "#CC79A7": ("gossip", "gossip-ind", "lipizzaner"), "#D55E00": ("all-reduce",),
            "#000000": ("standalone", "local")}
STYLES = {name: (color, marker) for color, names in FAMILIES.items() for name, marker in zip(names, "os^D")}


def objective(trial):
    """Returns the mean validation accuracy of a trial over the partitions."""
    return statistics.mean(trial["validation"].values())


@dataclasses.dataclass
class Result:
    """Holds the lines of the record that belong to one algorithm."""
    trials: list = dataclasses.field(default_factory=list)
    finals: list = dataclasses.field(default_factory=list)

    def chosen(self):
        """Returns the trial whose settings are used."""
        best = max(self.trials, key=objective)
        return best if objective(best) > objective(self.trials[0]) + MIN_GAIN else self.trials[0]

    def runs(self, partition):
        """Returns the runs with the chosen settings, by seed."""
        return {run["seed"]: run for run in self.finals if run["settings"] == self.chosen()["settings"] and
                (run["partition"] == partition or run["algorithm"] == POOLED)}


def read_lines(record):
    """Returns the complete lines of `record`: its protocol, then trials and runs. Raises ValueError for a corrupt line."""
    lines = []
    for position, text in enumerate(record.read_text(errors="replace").split("\n")[:-1], 1):
        key = "algorithm" if lines else "protocol"
        try:
            line = json.loads(text)
            line[key]
        except (ValueError, LookupError, TypeError):
            raise ValueError(f"{record}, line {position}: expected a JSON object with the key \"{key}\", found {text[:40]!r}; "
                             "repair or delete that line, or use another --out") from None
        lines.append(line)
    return lines


def read(record):
    """Returns the Result of each algorithm."""
    results = {}
    for line in read_lines(record)[1:]:
        result = results.setdefault(line["algorithm"], Result())
        (result.finals if "seed" in line else result.trials).append(line)
    return results


def samples_path(pages, algorithm, partition):
    return pages / "figures" / "benchmark" / f"{algorithm}-{partition}.png"


def save_samples(pages, algorithm, partition, images):
    """Saves uint8 `images` [n, 1, H, W] side by side."""
    from PIL import Image
    path = samples_path(pages, algorithm, partition)
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(images[:, 0].transpose(1, 0, 2).reshape(images.shape[2], -1)).save(path)


def mean_curve(runs):
    """Returns the points of `runs`, averaged over the seeds."""
    return [{key: statistics.mean(point[key] for point in points) for key in points[0]}
            for points in zip(*(run["points"] for run in runs.values()))]


def pareto_front(points, cost, score):
    """Returns the `points` that no other beats in `cost` or `score` without losing in the other, cheapest first."""
    sign, front = SCORES[score][1], []
    for point in sorted(points, key=lambda point: (point[cost], -sign * point[score])):
        if not front or sign * point[score] > sign * front[-1][score]:
            front.append(point)
    return front


def challengers(results, default):
    """Returns the algorithms that have a higher accuracy than `default` on both partitions, with no more traffic."""
    def beats(name, partition):
        ours, theirs = (mean_curve(results[each].runs(partition))[-1] for each in (name, default))
        return ours["accuracy"] > theirs["accuracy"] and ours["bytes"] <= theirs["bytes"]
    return [name for name in results if name != POOLED and all(beats(name, partition) for partition in PARTITIONS)]


def draw(path, curves):
    """Plots each score over each cost. `curves` holds the mean points of each algorithm."""
    with charts(path, len(SCORES), len(COSTS), (13, 7.5), legend_columns=6, sharex="col", sharey="row") as axes:
        for row, (score, (score_title, _)) in zip(axes, SCORES.items()):
            for axis, (cost, (cost_title, unit)) in zip(row, COSTS.items()):
                for name, points in curves.items():
                    color, marker = STYLES.get(name, ("red", "*"))
                    axis.plot([point[cost] / unit for point in points], [point[score] for point in points], color=color, marker=marker,
                              markevery=[-1], linewidth=1, label=name)
                front = pareto_front([point for name, points in curves.items() if name != POOLED for point in points], cost, score)
                axis.step([point[cost] / unit for point in front], [point[score] for point in front], where="post", color="gray",
                          linewidth=6, alpha=0.25, zorder=0, label="Pareto front")
                if cost == "bytes":
                    axis.set_xscale("symlog", linthresh=0.01, linscale=0.3)  # The baselines send nothing.
                elif cost == "seconds":
                    axis.set_xscale("log")
                axis.set(xlabel=cost_title, ylabel=score_title, yscale="log" if score == "fd" else "linear")
                plain_ticks(axis.xaxis)
                plain_ticks(axis.yaxis, (1, 3) if score == "fd" else None)
                axis.label_outer()


def partition_section(pages, results, partition):
    """Draws the figure of a partition, and returns its section of the page."""
    curves = {name: mean_curve(result.runs(partition)) for name, result in results.items()}
    draw(pages / "figures" / f"benchmark-{partition}.png", curves)
    ends = [{**points[-1], "name": name} for name, points in curves.items() if name != POOLED]
    fronts = {cost: [point["name"] for point in pareto_front(ends, cost, "accuracy")] for cost in ("bytes", "seconds")}
    rows = []
    for name in sorted(results, key=lambda name: -curves[name][-1]["accuracy"]):
        runs, end = results[name].runs(partition).values(), curves[name][-1]
        scores = [f"{end[score]:.1f} ± {statistics.stdev(run['points'][-1][score] for run in runs):.1f}" for score in SCORES]
        costs = [("**{}**" if name in front else "{}").format(number(end[cost] / COSTS[cost][1])) for cost, front in fronts.items()]
        samples = samples_path(pages, name, next(iter(runs))["partition"])
        rows.append([f"`{name}`", *scores, *costs, number(statistics.mean(run["worker_tflop"] for run in runs)),
                     f"![Samples of {name}]({samples.relative_to(pages)})" if samples.exists() else ""])
    return [f"## {PARTITIONS[partition]}", "", f"![Quality over cost, {PARTITIONS[partition]}](figures/benchmark-{partition}.png)", "",
            *table(["Algorithm", "Accuracy, %", "Fréchet distance", "Traffic, GB", "Simulated seconds", "TFLOP per worker", "Samples, seed 1"], rows), ""]


def settings_section(results):
    rows = [[f"`{name}`", str(len(result.trials)), f"{objective(result.trials[0]):.1f}", f"{objective(result.chosen()):.1f}",
             ", ".join(f"`{key}` = {value:g}" for key, value in result.chosen()["settings"].items())] for name, result in results.items()]
    return ["## Tuned settings", "", "Mean validation accuracy over the partitions, in percent.", "",
            *table(["Algorithm", "Trials", "First trial", "Chosen trial", "Chosen settings"], rows), ""]


def finished(results, seeds):
    """Returns the results that have all `seeds` on all partitions."""
    return {name: result for name, result in results.items() if all(len(result.runs(partition)) == seeds for partition in PARTITIONS)}


def write_page(pages, results, expected):
    """Writes the generated part of `pages`/benchmark.md, and its figures. Lists the `expected` algorithms that `results` lacks."""
    lines = []
    if missing := [f"`{name}`" for name in expected if name not in results]:
        lines += [f"**Not run yet:** {', '.join(missing)}.", ""]
    if DEFAULT in results and len(results) > 1:
        better = [f"`{name}`" for name in challengers(results, DEFAULT)]
        lines += [f"More accurate than `{DEFAULT}` on both partitions, with no more traffic: {', '.join(better) or 'none of these'}.", ""]
    if results:
        lines += [line for partition in PARTITIONS for line in partition_section(pages, results, partition)] + settings_section(results)
    write_generated(pages / "benchmark.md", "\n".join(lines))
    return pages / "benchmark.md"


def tuned_defaults(results, built_in):
    """Returns the text of algorithms/presets/parts/tuned.toml, for the algorithms that are `built_in`."""
    lines = ["# What tuning changes in the settings of `auto`, by algorithm: `scale` multiplies the value that the rules give, and",
             "# `set` replaces the default. Generated by tools/reproduce benchmark; see tools/experiments/reports/benchmark.md."]
    for name, result in sorted(results.items()):
        first, chosen = result.trials[0]["settings"], result.chosen()["settings"]
        if name in built_in and name not in OWN_RULES and chosen != first:
            lines += ["", f"[{name}]"]
            lines += [f'scale."{key}" = {value / first[key]:.6g}' if key in SCALED else f'set."{key}" = {value}' for key, value in chosen.items()]
    return "\n".join(lines) + "\n"
