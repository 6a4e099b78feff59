"""Runs calls in a thread of this process, and servers and sites in a child process.

The calling thread only waits. It therefore sees Ctrl-C at once, runs the callbacks with its own thread-local state, and
keeps its OpenMP settings, which the engine changes in the threads that it uses.
"""
from __future__ import annotations

import contextlib
import os
import queue
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable
from typing import IO, Any, TypeVar

from . import _core
from ._arguments import encode
from ._data import Data
from ._errors import BY_EXIT_CODE, RunError

T = TypeVar("T")
Monitor = Callable[[], bool]  # Looks at new metrics, and returns True to stop the run.

PROGRAM = os.path.join(os.path.dirname(__file__), "bin", "agon")
_POLL_SECONDS = 0.1
_ERASE_LINE = "\r\x1b[K"


class _Console:
    """Writes messages and the progress bar to sys.stderr."""

    def __init__(self, silent: bool) -> None:
        self.stream = None if silent else sys.stderr
        self.is_notebook = type(self.stream).__module__.startswith(("ipykernel", "google.colab"))
        is_terminal = hasattr(self.stream, "isatty") and sys.stderr.isatty() and os.environ.get("TERM", "dumb") != "dumb"
        self.columns = 110 if self.is_notebook else shutil.get_terminal_size().columns if is_terminal else 0

    def write(self, text: str) -> None:
        if self.is_notebook:  # Notebooks understand only the carriage return.
            text = text.replace(_ERASE_LINE, "\r" + " " * self.columns + "\r")
        if self.stream is not None:
            with contextlib.suppress(OSError, ValueError):  # A closed terminal must not stop a run.
                self.stream.write(text)
                self.stream.flush()


def execute(work: Callable[..., T], *arguments: Any, data: Data, monitor: Monitor | None = None,
            is_training: bool = False, silent: bool = False) -> T:
    """Return work(frontend, *arguments), which runs in a new thread.

    Training waits for `monitor`, so that it stops at the iteration that the monitor has seen. If an exception such as
    KeyboardInterrupt arrives meanwhile, it is raised once the checkpoint is saved; a second one is raised at once.
    """
    console = _Console(silent)
    # KeyboardInterrupt cannot leave a SimpleQueue locked, unlike a Future or a Semaphore.
    events: queue.SimpleQueue[str | None] = queue.SimpleQueue()  # Text to print, or None for new metrics.
    monitored: queue.SimpleQueue[None] = queue.SimpleQueue()
    result: list[T] = []
    failure: list[BaseException] = []
    failing = False

    def on_new_metrics() -> None:
        if not failing:
            events.put(None)
            monitored.get()

    def run() -> None:
        try:
            result.append(work(frontend, *arguments))
        except BaseException as error:
            failure.append(error)
        events.put("")

    def wait() -> None:
        while not ((result or failure) and events.empty()):
            try:
                event = events.get(timeout=_POLL_SECONDS)
            except queue.Empty:
                continue
            if event is not None:
                console.write(event)
            elif monitor and not failing:
                if monitor():
                    frontend.stop()
                monitored.put(None)

    frontend = _core.Frontend(events.put, console.columns)
    data.attach(frontend)
    if monitor:
        frontend.set_observer(on_new_metrics)
    thread = threading.Thread(target=run, name="agon", daemon=False)
    try:
        thread.start()
        wait()
    except BaseException as error:
        frontend.stop()
        failing = True
        monitored.put(None)
        try:
            if is_training and thread.is_alive():
                if isinstance(error, KeyboardInterrupt):
                    console.write("\nagon: stopping after this iteration and saving a checkpoint; interrupt again not to wait\n")
                wait()
        finally:
            frontend.cancel()
        if is_training and failure:
            console.write(f"agon: {failure[0]}\n")
        raise
    if failure:
        raise failure.pop()
    return result[0]


def spawn(words: list[str], monitor: Monitor | None = None) -> str:
    """Run the program `agon` as a child process, and return what it prints to stdout.

    Servers and sites need a process of their own: they set its limits, umask and floating-point mode, and end it if a
    peer makes it use too much memory. An exception stops the child as Ctrl-C would, and a second one kills it.
    """
    console = _Console(silent=False)
    lines: queue.SimpleQueue[tuple[IO[str], str]] = queue.SimpleQueue()
    output, message = "", ""

    def read(stream: IO[str]) -> None:
        with stream:
            for line in stream:
                lines.put((stream, line))

    def wait(monitor: Monitor | None) -> None:
        nonlocal output, message
        stopped = False
        while True:
            ended = child.poll() is not None and not any(reader.is_alive() for reader in readers) and lines.empty()
            if monitor and monitor() and not stopped:
                stopped = True
                child.terminate()
            if ended:
                return
            with contextlib.suppress(queue.Empty):
                stream, line = lines.get(timeout=_POLL_SECONDS)
                if stream is child.stdout:
                    output += line
                else:
                    console.write(line)
                    message = line.removeprefix("agon: ") if line.startswith("agon: ") else message + line

    child = subprocess.Popen([encode(word) for word in (PROGRAM, *words)], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                             stderr=subprocess.PIPE, encoding="utf-8", errors="replace", preexec_fn=_core.stop_with_parent)
    readers = [threading.Thread(target=read, args=[stream], daemon=True) for stream in (child.stdout, child.stderr)]
    try:
        for reader in readers:
            reader.start()
        wait(monitor)
    except BaseException:
        child.terminate()
        wait(None)
        raise
    finally:
        child.kill()
        child.wait()
    if child.returncode < 0:
        raise RunError(f"agon {words[0]} was ended by signal {-child.returncode}")
    if child.returncode > 0:
        raise BY_EXIT_CODE.get(child.returncode, RunError)(message.strip())
    return output
