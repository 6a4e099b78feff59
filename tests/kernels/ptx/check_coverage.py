#!/usr/bin/env python3
"""Checks that every kernel in nvcc's PTX ran in the interpreter with several blocks and several warps.

Usage: check_coverage.py LOG, where LOG is the file that the tests on the device cuda-ptx wrote ($AGON_PTX_COVERAGE).
"""
import collections
import sys

# Kernels that cannot have two blocks with two busy warps each, by a part of their name. They must still run.
SMALL_BY_DESIGN = {
    "::advance(": "one thread increments a counter",
    "::Count>": "each block has one thread, which increments a replica's step count",
}


def main(path):
    states = collections.defaultdict(set)
    with open(path, encoding="utf-8") as log:
        for line in log:
            state, symbol, name = line.rstrip("\n").split("\t")
            states[name, symbol].add(state)

    problems = [f"no kernel is named like {part}; remove it from SMALL_BY_DESIGN" for part in SMALL_BY_DESIGN
                if not any(part in name for name, _ in states)]
    covered = 0
    for (name, _), seen in sorted(states.items()):
        reason = next((reason for part, reason in SMALL_BY_DESIGN.items() if part in name), None)
        if "covered" in seen:
            covered += 1
        elif "ran" not in seen:
            problems.append(f"never ran: {name}")
        elif reason:
            print(f"small by design, since {reason}: {name}")
        else:
            problems.append(f"ran only with small shapes: {name}")

    print(f"{covered} of {len(states)} kernels ran with at least two blocks in which two warps accessed global memory")
    for problem in problems:
        print(problem, flush=True)
    if problems:
        sys.exit("FAILED: expected such a launch of every kernel; add a row to its test in tests/kernels")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
