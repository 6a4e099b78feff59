"""Runs calls in a thread of this process, and servers and sites in a child process.

During a call, the calling thread only waits. It therefore sees Ctrl-C at once, runs the callbacks with its own thread-local state, and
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
from ._arguments import encode_text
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
            is_training: bool = False, silent: bool = False, force: bool = False) -> T:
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
    frontend.force = force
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


class Child:
    """Runs the program `agon` as a child process, which a thread looks after.

    Servers and sites need a process of their own: they set its limits and umask, and end it if a peer makes it use too
    much memory.
    """

    def __init__(self, words: list[str], resources: contextlib.ExitStack, monitor: Monitor | None = None) -> None:
        """Start the process. It stops if `monitor` returns True or raises, and `resources` are closed when it has ended."""
        self._command = [encode_text(word) for word in (PROGRAM, *words)]
        self._started: queue.SimpleQueue[subprocess.Popen[str] | OSError] = queue.SimpleQueue()
        self._output = ""
        self._failure: BaseException | None = None
        self._has_ended = threading.Event()
        threading.Thread(target=self._run, args=[_Console(silent=False), resources.pop_all(), monitor], name="agon").start()
        if isinstance(process := self._started.get(), OSError):
            raise RunError(f"cannot start {PROGRAM}: {process.strerror}")
        self._process = process

    def is_running(self) -> bool:
        return not self._has_ended.is_set()

    def has_failed(self) -> bool:
        return self._failure is not None

    def stop(self) -> None:
        """Ask the process to stop, as Ctrl-C would."""
        self._process.terminate()

    def wait(self, timeout: float | None = None) -> str:
        """Return what the process has printed to stdout. KeyboardInterrupt stops it, and a second one kills it."""
        try:
            has_ended = self._has_ended.wait(timeout)
        except BaseException:
            self.stop()
            try:
                self._has_ended.wait()
            finally:
                self._process.kill()
            raise
        if not has_ended:
            raise TimeoutError(f"agon {os.fsdecode(self._command[1])} is still running after {timeout} seconds")
        if self._failure:
            raise self._failure
        return self._output

    def _run(self, console: _Console, resources: contextlib.ExitStack, monitor: Monitor | None) -> None:
        try:
            with resources:
                try:  # In this thread, because the kernel stops the child when the thread that started it ends.
                    process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
                                               encoding="utf-8", errors="replace", preexec_fn=_core.stop_with_parent)
                except OSError as error:
                    return self._started.put(error)
                self._started.put(process)
                self._follow(process, console, monitor)
        except BaseException as error:
            self._failure = self._failure or error
        finally:
            self._has_ended.set()

    def _follow(self, process: subprocess.Popen[str], console: _Console, monitor: Monitor | None) -> None:
        message = ""

        def read(stream: IO[str]) -> None:
            nonlocal message
            with stream:
                for line in stream:
                    if stream is process.stdout:
                        self._output += line
                        continue
                    console.write(line)
                    message = line.removeprefix("agon: ") if line.startswith("agon: ") else message + line

        readers = [threading.Thread(target=read, args=[stream], daemon=True) for stream in (process.stdout, process.stderr)]
        for reader in readers:
            reader.start()
        is_stopping = has_ended = False
        while not has_ended:
            with contextlib.suppress(subprocess.TimeoutExpired):
                has_ended = process.wait(_POLL_SECONDS) is not None
            try:
                stops = bool(monitor and monitor())
            except BaseException as error:
                self._failure, monitor, stops = error, None, True
            if stops and not is_stopping:
                is_stopping = True
                process.terminate()
        for reader in readers:
            reader.join()
        if process.returncode < 0:
            raise RunError(f"agon {os.fsdecode(self._command[1])} was ended by signal {-process.returncode}")
        if 0 < process.returncode < 128:  # Above that, a signal has stopped the run, and its summary says so.
            raise BY_EXIT_CODE.get(process.returncode, RunError)(message.strip())
