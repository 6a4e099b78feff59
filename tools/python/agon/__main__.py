"""Runs the commands `agon` (also as `python -m agon`) and `agon-bench`."""
import os
import signal
import sys

from ._engine import PROGRAM


def main(name: str = "agon") -> None:
    """Replaces this process by the native program `name`."""
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, and the program would inherit that
    os.execv(os.path.join(os.path.dirname(PROGRAM), name), [name, *sys.argv[1:]])


def bench() -> None:
    """Replaces this process by agon-bench."""
    main("agon-bench")


if __name__ == "__main__":
    main()
