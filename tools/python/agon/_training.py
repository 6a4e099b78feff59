"""Training: in this process, or as the server or a site of a federated run."""
from __future__ import annotations

import contextlib
import itertools
import json
import os
import pathlib
import socket
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Union

import numpy as np

from . import _core, _engine
from ._arguments import encode, fields_of, fill, to_flags
from ._data import ANNOTATIONS, Data, as_array, is_path, to_data
from ._errors import DataError, Error, UsageError
from ._outputs import Plan, SiteResult, Status
from ._results import Metrics, PathLike, Run

Config = Union[PathLike, Mapping[str, Any], None]
Callback = Callable[[Metrics], object]
_SERVER_FLAGS = "listen sites late allow cert key ca crl metrics".split()


def train(images: Any = None, labels: Any = None, *, workers: int | None = None, out: PathLike | None = None,
          config: Config = None, preset: PathLike | None = None, eval_data: Any = None, callback: Callback | None = None,
          minutes: float | None = None, iterations: int | None = None, algorithm: str | Mapping[str, Any] | None = None,
          size: int | tuple[int, int] | None = None, seed: int | None = None,
          device: str | None = None, resume: bool = False,
          quiet: bool = False, **settings: Any) -> Run:
    """Train a GAN, like `agon train` and with bitwise the same result.

    Other Python threads keep running meanwhile. Ctrl-C saves a checkpoint and raises `KeyboardInterrupt`.

    Args:
        images: An array or DLPack tensor [N, C, H, W], [N, H, W, C] or [N, H, W], of integers or floats; a PyTorch or
            Hugging Face dataset; a path or the name of a built-in dataset; or sites, as a list or dict of
            `(images, labels)`. Do not modify arrays while the run uses them.
        labels: Integers or strings [N], or one-hot rows [N, classes]. For a Hugging Face dataset, the name of a column;
            for a path, "FILE:COLUMN". "none" ignores the labels of a dataset.
        workers: Number of workers that the data are partitioned among; by default one per 500 images, at most 10.
            Sites bring one worker each.
        out: The run folder; by default a new one, `runs/run-N`.
        config: Settings as a dict, by key (`{"data.alpha": 0.1}`) or by section (`{"data": {"alpha": 0.1}}`); or what
            `preset` accepts.
        preset: A preset, a TOML file or a run folder to take the settings from; by default they follow from the data.
        eval_data: `(images, labels)` or a dataset that scores are computed on. By default a tenth of `images` is held
            out for this, and a run on sites has no scores.
        callback: A function that receives each `Metrics` as it is written, in the calling thread. If it returns True,
            the run saves a checkpoint and stops. If it raises an exception, so does `train()`, after the checkpoint.
        minutes: Training time on this machine, from which the networks and the number of iterations follow.
        iterations: Number of iterations, in place of `minutes`.
        algorithm: Such as "md-gan" or "fl-gan"; by default it follows from the data.
        size: Pixels to which images are resized, as N or (height, width).
        seed: Seed of the run; by default 1, so that a call can be repeated and resumed.
        device: "auto", "cpu", "cuda" or "cuda:K".
        resume: Continue the run in `out`.
        quiet: Print only warnings.
        **settings: Further flags of `agon train` (`flip=True`) and configuration keys (`generator_learning_rate=2e-4`). A
            key's section may be left out if that is unambiguous (`batch_size=32`). Beside an array of
            images, `masks` [N, H, W], `conditions` [N, C', H', W'], `attributes` [N, A], `attribute_names` [A] and `groups`
            [N] may be arrays. Beside a path, `pattern`, `masks` and `conditions` take path patterns; `pattern` is
            `--images`, as in `pattern="{split}/{class}/*"`.

    Returns:
        The run. It keeps a reference to the arrays, for `audit()` and `evaluate()`.

    Raises:
        UsageError: If a setting is unknown or invalid.
        DataError: If the data are missing or malformed.
        RunError: If training diverges, or its files cannot be written.
    """
    arguments = _core.TrainArguments()
    settings.update(workers=workers, minutes=minutes, iterations=iterations, algorithm=algorithm,
                    size=size, seed=seed, device=device, resume=resume, quiet=quiet)
    data = _fill_settings(arguments, images, labels, eval_data, config, preset, settings)
    with _run_folder(out, arguments.resume) as folder:
        arguments.out = encode(folder)
        _engine.execute(_core.train, arguments, data=data, monitor=_monitor(folder, callback), is_training=True)
    run = Run(folder)
    run._data = data
    return run


def plan(images: Any = None, labels: Any = None, *, workers: int | None = None, config: Config = None,
         preset: PathLike | None = None, eval_data: Any = None, minutes: float | None = None, iterations: int | None = None,
         **settings: Any) -> Plan:
    """Estimate the cost of a run without training, like `agon plan`. The arguments are those of `train()`."""
    arguments = _core.SettingsArguments()
    settings.update(workers=workers, minutes=minutes, iterations=iterations)
    data = _fill_settings(arguments, images, labels, eval_data, config, preset, settings)
    return Plan(json.loads(_engine.execute(_core.plan, arguments, data=data)))


class Handle:
    """Represents a server or a site that runs in a child process. Python does not exit before that has ended.

    As a context manager, it stops the process when the block is left.
    """

    def __init__(self, child: _engine.Child, folder: PathLike) -> None:
        self._child, self._folder = child, folder

    @property
    def path(self) -> pathlib.Path:
        """Return the output folder."""
        return pathlib.Path(os.fsdecode(self._folder))

    @property
    def status(self) -> Status:
        """Return what `agon status` shows now. Until `path` holds a run, it has only `state` and `live`."""
        is_running = self._child.is_running()
        with contextlib.suppress(DataError):
            if (status := Status(json.loads(_core.read_status(encode(self.path))))).live:
                return status
            if not is_running and (status.state != "finished" or not self._child.has_failed()):
                return status  # Otherwise it may be that of an earlier process.
        return Status(state="starting" if is_running else "failed" if self._child.has_failed() else "finished", live=is_running)

    def stop(self) -> None:
        """Stop the process as Ctrl-C would, and wait for its end. A server that trains saves a checkpoint first."""
        self._child.stop()
        with contextlib.suppress(Error):
            self._child.wait()

    def __enter__(self) -> Any:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def __repr__(self) -> str:
        return f"<agon.{type(self).__name__}, {self.status.state}>"


class Server(Handle):
    """Represents a server that `serve()` has started."""

    def wait(self, timeout: float | None = None) -> Run:
        """Wait for the end of the run, for at most `timeout` seconds, and return it. Ctrl-C stops the server.

        Raises:
            Error: If the server has failed.
            TimeoutError: If it is still running.
        """
        self._child.wait(timeout)
        return Run(self._folder)


class Site(Handle):
    """Represents a site that `join()` has started."""

    def wait(self, timeout: float | None = None) -> SiteResult:
        """Wait for the end of the run, for at most `timeout` seconds. Ctrl-C stops the site.

        Raises:
            Error: If the site has failed.
            TimeoutError: If it is still running.
        """
        return SiteResult(json.loads(self._child.wait(timeout)))


def serve(listen: str, sites: int | None = None, *, out: PathLike | None = None, config: Config = None, preset: PathLike | None = None,
          eval_data: Any = None, callback: Callback | None = None, minutes: float | None = None, iterations: int | None = None,
          cert: PathLike | None = None, key: PathLike | None = None, ca: PathLike | None = None,
          allow: Sequence[str] | None = None, metrics: int | str | None = None, resume: bool = False, **settings: Any) -> Server:
    """Start the server of a federated run in a child process, like `agon serve`, and return at once.

    The other arguments are those of `train()`. `callback` runs in another thread. The run does not wait for it, so it
    stops a little later.

    Args:
        listen: "HOST:PORT" to listen on.
        sites: Number of sites that take part, each with `join()` or `agon join`.
        cert: The server's certificate, from `agon certificates`.
        key: Its private key.
        ca: Certificate of the authority that has signed those of the sites.
        allow: Names of the sites that may join.
        metrics: Port, or "HOST:PORT", for a health check and Prometheus metrics.
        **settings: Further flags of `agon serve`, and configuration keys.
    """
    source, keys = _source_and_keys(config, preset)
    flags = fields_of(_core.TrainArguments) + _SERVER_FLAGS
    settings.update(listen=listen, sites=sites, minutes=minutes, iterations=iterations, cert=cert, key=key,
                    ca=ca, allow=allow, metrics=metrics, resume=resume)
    words = ["serve", *source, *to_flags(keys, flags), *to_flags(settings, flags)]
    with contextlib.ExitStack() as resources:
        folder, data = resources.enter_context(_run_folder(out, resume)), resources.enter_context(_as_file(to_data(eval_data)))
        return Server(_engine.Child([*words, *data, "--out", os.fspath(folder)], resources, _monitor(folder, callback)), folder)


def join(server: str, images: Any, labels: Any = None, *, trust_server: bool = False,
         name: str | None = None, cert: PathLike | None = None, key: PathLike | None = None, ca: PathLike | None = None,
         out: PathLike | None = None, metrics: int | str | None = None, check: bool = False, **options: Any) -> Site:
    """Take part in a federated run as a site, in a child process, like `agon join`, and return at once.

    Args:
        server: "HOST:PORT" of the server. The site waits for a server that has not started yet.
        images: This site's data, as for `train()`. Arrays are stored in a private temporary file during the run.
        labels: Their labels [N].
        trust_server: Must be True. The server and the other sites can learn about the images, and spoil the model.
        name: Name of the site. To resume a run later, a site with arrays needs a name or a certificate.
        cert: The site's certificate, from `agon certificates`.
        key: Its private key.
        ca: Certificate of the authority that has signed that of the server.
        out: Folder for the site's checkpoints, log and copy of the generator.
        metrics: Port, or "HOST:PORT", for a health check and Prometheus metrics.
        check: Only ask for the run's settings and costs.
        **options: Further flags of `agon join`.
    """
    options.update(trust_server=trust_server, name=name, cert=cert, key=key, ca=ca, metrics=metrics, check=check)
    with contextlib.ExitStack() as resources:
        data = resources.enter_context(_as_file(to_data(images, labels)))
        folder = os.path.abspath(os.fsdecode(encode(out))) if out else _default_site_folder(name, cert, data[1] if data else "")
        return Site(_engine.Child(["join", server, *data, *to_flags(options), "--out", folder, "--json"], resources), folder)


def _default_site_folder(name: str | None, cert: PathLike | None, data: str) -> str:
    """Return a folder for a site without `out`, named as `agon join` names it."""
    dataset = os.path.basename(os.path.abspath(data)).removesuffix(".safetensors")
    name = name or (pathlib.Path(os.fsdecode(cert)).stem if cert else f"{socket.gethostname()}-{dataset}")
    return os.path.abspath(f"{os.path.expanduser(os.environ.get('XDG_STATE_HOME') or '~/.local/state')}/agon/sites/{name}")


def _source_and_keys(config: Config, *presets: Any) -> tuple[list[str], Mapping[str, Any]]:
    """Return the preset or settings file, if there is one, and the keys of `config`."""
    if not (config is None or isinstance(config, Mapping) or is_path(config)):
        raise UsageError(f"expected a dict, a preset or a path as config, got {type(config).__name__}")
    sources = [os.fsdecode(source) for source in (*presets, config) if source is not None and not isinstance(source, Mapping)]
    if len(sources) > 1 or "" in sources:
        raise UsageError(f"expected one preset or settings file, got {sources}")
    return sources, config if isinstance(config, Mapping) else {}


def _pop_annotations(settings: dict[str, Any]) -> dict[str, Any]:
    """Remove the arrays of masks, attributes and groups from `settings`, and return them."""
    return {name: settings.pop(name) for name in ANNOTATIONS if not isinstance(settings.get(name, ""), (str, type(None)))}


def _add_annotations(data: Data, annotations: dict[str, Any]) -> None:
    if annotations and not data.arrays or annotations and data.sites:
        raise UsageError(f"arrays of {' and '.join(annotations)} need one array of images; for sites, use .npz files and data_sites=FOLDER")
    data.arrays.update({name: as_array(value) for name, value in annotations.items()})


def _fill_settings(arguments: _core.SettingsArguments, images: Any, labels: Any, eval_data: Any, config: Config,
                   preset: PathLike | None, settings: dict[str, Any]) -> Data:
    """Set the fields of `arguments`, and return the data."""
    is_preset = is_path(images) and (os.fsdecode(images).endswith(".toml") or isinstance(images, str) and _core.has_preset(images))
    sources, keys = _source_and_keys(config, preset, images if is_preset else None)
    arguments.source = encode("".join(sources))
    annotations = _pop_annotations(settings)
    fill(arguments, keys, settings)  # Before the data, whose reading may take long.
    data = to_data(None if is_preset else images, labels, eval_data)
    _add_annotations(data, annotations)
    fill(arguments, data.keywords)
    return data


@contextlib.contextmanager
def _run_folder(out: PathLike | None, resumes: bool) -> Iterator[pathlib.Path]:
    """Yield the absolute path of `out`, or of a new folder that is removed again if it stays empty."""
    if out is not None:
        if not os.fspath(out):
            raise UsageError("out is empty, expected the path of a folder")
        yield pathlib.Path(os.fsdecode(encode(out))).absolute()
        return
    if resumes:
        raise UsageError("resume=True needs the folder of the run; pass it as out")
    for number in itertools.count(1):
        folder = pathlib.Path("runs", f"run-{number}").absolute()
        try:
            folder.mkdir(parents=True)
            break
        except OSError as error:
            if not os.path.lexists(folder):
                raise UsageError(f"cannot create {folder}: {error.strerror}; choose another folder with out") from None
    try:
        yield folder
    finally:
        with contextlib.suppress(OSError):
            folder.rmdir()


@contextlib.contextmanager
def _as_file(data: Data) -> Iterator[list[str]]:
    """Yield the arguments with which a child process reads `data`."""
    if data.sites:
        raise DataError("expected one dataset, got a list of sites; each site passes its own")
    if not data.arrays:
        yield to_flags(data.keywords)
        return
    with tempfile.TemporaryDirectory(prefix="agon-") as folder:
        path = os.path.join(folder, f"arrays-{os.urandom(4).hex()}.npz")  # Gives a local site its own default name.
        np.savez(path, **data.arrays)  # type: ignore[arg-type]
        yield ["--data", path]


def _monitor(folder: pathlib.Path, callback: Callback | None) -> _engine.Monitor | None:
    """Return a function that passes the lines that are new in metrics.jsonl to `callback`."""
    if callback is None:
        return None
    if not callable(callback):
        raise UsageError(f"expected a function as callback, got {type(callback).__name__}")
    seen: set[bytes] = set()
    inode = offset = 0

    def new_lines() -> list[bytes]:
        nonlocal inode, offset
        try:
            with open(folder / "metrics.jsonl", "rb") as file:
                replaced = inode != (inode := os.fstat(file.fileno()).st_ino)  # Resuming rewrites the file.
                offset = file.seek(0 if replaced else offset)
                lines = [line for line in file if line.endswith(b"\n")]
        except OSError:
            return []
        offset += sum(map(len, lines))
        lines = [line for line in lines if not (replaced and line in seen)]
        seen.update(lines)
        return lines

    def monitor() -> bool:
        answers = [callback(Metrics(json.loads(line))) for line in new_lines()]
        return any(answer is True or getattr(answer, "shape", None) == () and answer.item() is True  # type: ignore[attr-defined]
                   for answer in answers)

    new_lines()  # Skips those of the run that is resumed.
    return monitor
