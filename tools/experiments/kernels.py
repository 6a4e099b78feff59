"""Times the presets' linear layers and convolutions against the oneDNN that agon is built with, and rewrites docs/results/kernels.md."""
import json
import pathlib
from statistics import geometric_mean

from .common import PAGES, ROOT, charts, fail, output_of, plain_ticks, require, table, write_generated

PASSES = "forward", "input grad", "weight grad"


def summary(rows):
    speedups = [row["speedup"] for row in rows]
    in_training = [row["speedup"] * (1 + row["reorder us"] / row["oneDNN us"]) for row in rows]
    return [len(rows), *(cell for x in (speedups, in_training) for cell in (f"{geometric_mean(x):.2f}", f"{min(x):.2f}", sum(one < 0.9 for one in x)))]


def add_arguments(parser):
    parser.add_argument("--result", type=pathlib.Path, help="draw this JSON file of agon-bench instead of measuring")


def run(options):
    require("matplotlib")
    result = json.loads(options.result.read_text() if options.result else output_of(
        ROOT / "build/bin/agon-bench", "--device=cpu", "--benchmark_filter=^(linear|conv2d|conv_t)", "--benchmark_min_time=0.01", "--benchmark_format=json"))
    layers, kinds = {}, {}
    for row in sorted(result["benchmarks"], key=lambda row: row["family_index"]):
        if row.get("aggregate_name") == "median" and "speedup" in row:
            kind, layer, shape, direction = row["run_name"].split("/")[:4]
            layers.setdefault((layer, kind, shape), {})[direction] = row
            kinds.setdefault(kind, []).append(row)
    every = [row for rows in kinds.values() for row in rows]
    disturbed = sum(row["waiting%"] > 20 for row in every)
    if disturbed > len(every) / 5:  # OpenMP's barriers then take milliseconds, which would flatter agon.
        fail(f"expected a quiet machine, but threads waited for a core in {disturbed} of {len(every)} rows; stop other programs")
    with charts(PAGES / "figures/kernels.png", 1, 3, size=(11, 3.8), sharey=True) as axes:
        for chart, direction in zip(axes[0], PASSES):
            for kind, rows in kinds.items():
                chart.loglog(*zip(*((row["oneDNN us"], row["speedup"]) for row in rows if direction in row["run_name"])), ".", label=kind)
            chart.axhline(1, color="black", linewidth=0.8)
            chart.set(title=direction, xlabel="oneDNN's time, µs")
            plain_ticks(chart.yaxis, (1, 2, 5))
        axes[0, 0].set_ylabel("agon's speed / oneDNN's")
    kinds |= {"Of the papers": [row for row in every if "/auto-" not in row["run_name"]],
              "Of `auto`": [row for row in every if "/auto-" in row["run_name"]],
              "Over 1 ms in oneDNN": [row for row in every if row["oneDNN us"] > 1000], "**All**": every}
    write_generated(PAGES / "kernels.md", "\n".join([
        f"{result['context']['cpu']}; {result['context']['cpu library']}. In {disturbed} rows, `waiting%` exceeded 20.", "",
        *table(["Layers", "Rows", "Geometric mean", "Worst", "Below 0.9", "With reorder: mean", "Worst", "Below 0.9"],
               [[kind, *summary(rows)] for kind, rows in kinds.items() if rows]),
        "", '<details markdown="1">', "<summary>The speedup of every layer</summary>", "",
        *table(["Layer", "Kind", "Shape", *PASSES],
               [[*layer, *(f"{rows[one]['speedup']:.2f}" if one in rows else "" for one in PASSES)] for layer, rows in layers.items()]),
        "", "</details>", ""]))
