"""Runs the `agon` command: `agon ...` and `python -m agon ...`."""
import os
import signal
import sys

from ._engine import PROGRAM


def main() -> None:
    """Replaces this process by the native program."""
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, and the program would inherit that
    os.execv(PROGRAM, ["agon", *sys.argv[1:]])


if __name__ == "__main__":
    main()
