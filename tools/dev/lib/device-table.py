#!/usr/bin/env python3
"""Puts what tools/device-check found into one page of Markdown: device-table.py FOLDER."""
import json
import os
import re
import sys

folder = sys.argv[1]
STEPS = ("look", "tests", "speed", "pytorch", "train", "nccl", "bench", "sanitizer", "forecast")
MODES = ("eager", "fused", "compiled", "graph", "vmap", "vmap-compiled", "vmap-graph")


def lines(name):
    path = os.path.join(folder, name)
    if not os.path.exists(path):
        return []
    with open(path, encoding="utf-8", errors="replace") as file:
        return [line.rstrip("\n") for line in file if line.strip()]


def rows(name):
    """Rows of a file by their names; of one that was cut off, those that are whole."""
    found = {}
    for line in lines(name):
        try:
            row = json.loads(line)
            found[row["name"]] = row
        except ValueError:
            pass
    return found


def table(head, cells):
    print("| " + " | ".join(head) + " |\n|" + " --- |" * len(head))
    for row in cells:
        print("| " + " | ".join(str(cell) for cell in row) + " |")
    print()


measured, forecast, runs = rows("iterations.jsonl"), rows("forecast.jsonl"), rows("runs.jsonl")
gpu = next((match[1] for match in (re.match(r"  cuda:\d+ +([^,]+)", line) for line in lines("look-gpu.txt")) if match), None)
print(f"# {gpu or 'Without a GPU'}\n\nBy `device-check`.\n")
print("\n".join("    " + line for line in lines("look.txt")) + "\n")

steps = [[step, *lines(f"steps/{step}")[0].split()] for step in STEPS if lines(f"steps/{step}")]
if steps:
    table(["step", "outcome", "seconds"], steps)

peers = {}  # microseconds by network and precision, then mode
for name, row in rows("pytorch.jsonl").items():
    what, mode = name.rsplit(" ", 1)
    peers.setdefault(what, {})[mode] = 1e6 / row["iters_per_s"]


def times(dividend, divisor):
    return f"{dividend / divisor:.2f}" if dividend and divisor else "-"


def by_kind(parts):
    """The kinds of operations that take longest: "Convolution 1379, Adam 117"."""
    sums = {}
    for part in parts:
        kind = part["what"].split()[0]
        sums[kind] = sums.get(kind, 0) + part["microseconds"]
    return ", ".join(f"{kind} {us:.0f}" for kind, us in sorted(sums.items(), key=lambda item: -item[1])[:4])


def against(name, ours):
    """An iteration beside PyTorch in the same precision: its eager mode, and its best one."""
    modes = peers.get(name)
    if not modes:
        return ["-", "-"]
    best = min(modes, key=modes.get)
    return [f"{modes['eager'] / ours:.1f} x" if "eager" in modes else "-", f"{modes[best] / ours:.1f} x ({best})" if len(modes) > 1 else "-"]


if measured:
    print("Whole iterations; k = 2, but for the rows by number of workers, where k = 1:\n")
    cells = []
    for name, row in measured.items():
        ours, roofline, memory = row["microseconds"], row["roofline"], row["memory"]
        expected = forecast.get(name, {}).get("microseconds")
        cells.append([name, row["workers"], row["batch"], f"{ours:.1f}", f"{expected:.0f}" if expected else "-",
                      times(ours, expected), f"{roofline['microseconds']:.1f}", times(ours, roofline["microseconds"]),
                      f"{row['microseconds_queueing']:.1f}", f"{memory['bytes'] / 2**20:.0f}",
                      f"{memory['planned'] / 2**20:.0f}", *against(name, ours)])
    table(["what", "N", "b", "us an iteration", "expected", "ratio", "roofline, us", "times of it", "host's share, us",
           "memory, MiB", "planned, MiB", "against PyTorch eager", "against its best mode"], cells)
    print("Expected is what `agon-bench iteration --forecast` says. A roofline is the larger of bytes / copy bandwidth + launch of a\n"
          "graph, and FLOPs / rate of square products, all measured; `agon-bench iteration` says what it counts.\n")
    print("Where the time goes, each operation by itself; R: replicas, x: how often in an iteration:\n")
    cells = []
    for name in ("mnist-mlp fp32", "mnist-cnn fp32", "cifar10-cnn fp32", "mnist-cnn bf16", "mnist-mlp N=1000"):
        expected = {part["what"]: part["microseconds"] for part in forecast.get(name, {}).get("parts", [])}
        for part in (measured.get(name, {}).get("parts") or [])[:12]:
            us, other = part["microseconds"], expected.get(part["what"])
            cells.append([name, part["what"], part["times"], f"{us:.1f}", f"{other:.1f}" if other else "-", times(us, other)])
    table(["iteration", "operation", "x", "us", "expected", "ratio"], cells)
elif forecast:
    print("Expected of an H200; k = 2, but for the rows by number of workers, where k = 1:\n")
    table(["what", "N", "b", "us an iteration", "nodes", "MB", "of these us"],
          [[name, row["workers"], row["batch"], f"{row['microseconds']:.0f}", row["nodes"], f"{row['bytes'] / 1e6:.0f}",
            by_kind(row["parts"])]
           for name, row in forecast.items()])
if peers:
    version = next(iter(rows("pytorch.jsonl").values())).get("peer", "PyTorch")
    table([f"{version}, us an iteration", *MODES],
          [[what, *(f"{modes[mode]:.0f}" if mode in modes else "-" for mode in MODES)] for what, modes in peers.items()])

if runs:
    table(["`agon train`", "workers", "iterations", "seconds of training", "of scoring", "scores"],
          [[name, row["workers"], row["iterations"], f"{row['seconds_training']:.1f}", f"{row.get('seconds_evaluating', 0):.1f}",
            json.dumps(row.get("scores", {}))] for name, row in runs.items()])

text = "\n".join(lines("bench.json"))
if text:
    try:
        found = json.loads(text)
    except ValueError:  # it was ended early: the rows so far
        begin = text.find('"benchmarks": [')
        whole = text.rfind("    },\n", max(begin, 0))
        found = json.loads(text[:whole] + "    }]}") if begin > 0 and whole > 0 else {"context": {}, "benchmarks": []}
        print("agon-bench did not end; these are the rows it came to.\n")
    for key, value in found["context"].items():
        if "roofline" in key:
            print(f"{key}: {value}\n")
    chosen = ("adam/", "copy/", "mix/", "bias + ")
    table(["row", "us", "GB/s", "GFLOP/s", "% of the roofline"],
          [[b["name"].rsplit("/real_time", 1)[0], f"{b['real_time']:.1f}", f"{b.get('GB/s', 0):.0f}", f"{b.get('GFLOP/s', 0):.0f}",
            f"{b.get('roofline%', 0):.0f}"] for b in found["benchmarks"] if b["name"].startswith(chosen) and "error_occurred" not in b])

for step in ("tests", "nccl", "sanitizer"):
    said = lines(f"{step}.txt")
    if said:
        shown = [line for line in said[:-40] if "FAILED" in line] + said[-40:]
        print(f"{step}:\n\n" + "\n".join("    " + line for line in shown) + "\n")

commands = [line for step in STEPS for line in dict.fromkeys(lines(f"commands/{step}"))]
if commands:
    print("Commands:\n\n" + "\n".join("    " + line for line in commands))
