"""Runs and generators."""
from __future__ import annotations

import html
import json
import operator
import os
import pathlib
import tempfile
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Union

import numpy as np

from . import _core, _engine
from ._arguments import encode, fill
from ._data import Data, as_array, is_path, to_data
from ._errors import UsageError

if TYPE_CHECKING:
    import torch

PathLike = Union[str, "os.PathLike[str]"]


class Metrics(dict[str, Any]):
    """Holds one line of a run's `metrics.jsonl`, as a dict.

    Every line has an `iteration` and a `kind`: "log" (with `loss_generator` and `loss_discriminator`), "evaluation"
    (with scores such as `fd`), "event" (a worker has failed or joined) or "settings" (changed on resume).
    """

    @property
    def scalars(self) -> dict[str, float]:
        """Return the numbers other than `iteration`, as experiment trackers expect them."""
        return {name: value for name, value in self.items() if type(value) in (int, float) and name != "iteration"}


class Generator:
    """Represents a trained generator on the disk, at `path`. Create one with `load()`."""

    def __init__(self, path: PathLike) -> None:
        self.path = pathlib.Path(os.fsdecode(path)).absolute()
        self._data = Data()

    def __repr__(self) -> str:
        return f"agon.{type(self).__name__}({str(self.path)!r})"

    @property
    def class_names(self) -> list[str]:
        """Return the name of each class; empty if the generator is unconditional."""
        return _engine.execute(_core.class_names, encode(self.path), data=self._data, silent=True)

    @property
    def provenance(self) -> dict[str, Any] | None:
        """Return what the generator records about its training; None if its file has no such record.

        Its field `privacy` holds the `epsilon`, `delta` and `unit` that cover the generator and all its samples, or is
        None if nothing does. Arrays have no metadata, so store it beside the samples that you release.
        """
        return json.loads(_core.provenance(encode(self.path)))

    def sample(self, n: int, labels: Any = None, *, conditions: PathLike = "", attributes: Mapping[str, float] | None = None,
               seed: int = 1, device: str = "auto") -> tuple[np.ndarray, np.ndarray]:
        """Generate samples, like `agon sample`.

        Args:
            n: Number of samples.
            labels: None cycles through the classes. Otherwise one class for all samples, an array [n] with the class of
                each, or the path of a dataset whose class distribution is followed. A class is a name, or an
                index if no class is named by a number.
            conditions: Path of a dataset that gives the conditions in turn, for a generator with `gan.condition_channels`
                or `gan.masks="condition"`.
            attributes: Values of attributes, such as `{"age": 60, "site=A": 1}`; the others are drawn as in the training data.
            seed: Seed of the latent vectors. The same seed gives the same samples.
            device: "auto", "cpu", "cuda" or "cuda:K".

        Returns:
            `(images, labels)`. Images are [n, C, H, W]: uint8, or float32 in the units of the training data if those
            were floats. Tables and signals keep the shape of the training array. Labels are int64 [n]: the numbers that
            were trained on, indices into `class_names` if the classes have names, or zeros if there are no classes.

        Raises:
            UsageError: If `n` is not positive, or the generator lacks a class.
        """
        arrays = self.sample_arrays(n, labels, conditions=conditions, attributes=attributes, seed=seed, device=device)
        return arrays["images"], arrays["labels"]

    def sample_arrays(self, n: int, labels: Any = None, *, conditions: PathLike = "", attributes: Mapping[str, float] | None = None,
                      seed: int = 1, device: str = "auto") -> dict[str, Any]:
        """Generate samples with their masks and attributes. The arguments are those of `sample()`.

        Returns:
            `images` and `labels` as from `sample()` and, as far as the generator has them, uint8 `masks` [n, H, W],
            float32 `attributes` [n, A] and the list `attribute_names`.
        """
        n, seed = operator.index(n), operator.index(seed)
        if not (abs(n) < 2**63 and 0 <= seed < 2**63):
            raise UsageError(f"expected n and seed from 0 to 2**63 - 1, got {n} and {seed}")
        if labels is None or is_path(labels):
            choices = ["" if labels is None else os.fsdecode(labels)]
        elif (array := as_array(labels)).shape in ((), (n,)):
            choices = [str(label) for label in array.reshape(-1).tolist()]
        else:
            raise UsageError(f"expected one label or an array [{n}], got an array {list(array.shape)}")
        if labels is not None and "" in choices:
            raise UsageError("expected a class as each label, got an empty string")
        arguments = _core.SampleArguments()
        arguments.source, arguments.device = encode(self.path), str(device)
        arguments.count, arguments.labels, arguments.seed = n, choices, seed
        arguments.conditions = encode(conditions)
        arguments.attributes = ",".join(f"{name}={float(value)!r}" for name, value in (attributes or {}).items())
        images, indices, names, annotations = _engine.execute(_core.sample, arguments, data=self._data)
        numbers = [int(name) for name in names if name.isascii() and name.removeprefix("-").isdecimal() and len(name) < 19]
        is_numbered = names and len(set(numbers)) == len(names)
        return {"images": images, "labels": np.array(numbers, np.int64)[indices] if is_numbered else indices.astype(np.int64), **annotations}

    def evaluate(self, images: Any = None, labels: Any = None, **options: Any) -> dict[str, Any]:
        """Score the generator against real data, like `agon eval`.

        Args:
            images: Real data, as for `train()`; by default those of the run.
            labels: Their labels [N].
            **options: Flags of `agon eval`, such as `samples=10000`.

        Returns:
            The scores, such as `fd`, `kid`, `precision` and `recall`.
        """
        if images is None and isinstance(self, Run) and (path := self.config["data"]["path"]):
            data = Data({"data": path}, self._data.arrays)
        elif images is None:
            raise UsageError("there are no real data to compare with; pass them as evaluate(images, labels)")
        else:
            data = to_data(images, labels)
        arguments = fill(_core.EvalArguments(), data.keywords, options)
        arguments.source = encode(self.path)
        return json.loads(_engine.execute(_core.evaluate, arguments, data=data))

    def audit(self, images: Any = None, labels: Any = None, *, eval_data: Any = None, **options: Any) -> dict[str, Any]:
        """Measure whether the samples are useful, and whether they copy or reveal training images, like `agon audit`.

        Args:
            images: The training data, as for `train()`; by default those of the run. A run folder holds no arrays, so
                pass them again after `load()`.
            labels: Their labels [N].
            eval_data: The same as for `train()`, if `images` is given. It determines which images were held out.
            **options: Flags of `agon audit`, such as `samples=5000`, `fail_on="review"`, `no_images=True` or
                `without_copies="release.npz"`.

        Returns:
            The `verdict` ("pass", "review" or "fail") with its `reasons`, `scores`, `utility`, `memorization`,
            `membership` and `provenance`, and as `page` the path of a report. Without `no_images`, that page shows real
            training images.

        Raises:
            AuditError: If the verdict is at least `fail_on`.
        """
        if images is None and eval_data is not None:
            raise UsageError("expected eval_data together with the training images, got only eval_data")
        data = self._data if images is None else to_data(images, labels, eval_data)
        arguments = fill(_core.AuditArguments(), {} if images is None or data.sites else data.keywords, options)
        arguments.source = encode(self.path)
        return json.loads(_engine.execute(_core.audit, arguments, data=data))

    def export(self, out: PathLike) -> None:
        """Write the generator as an ONNX model, like `agon export`.

        The model maps `noise` [n, latent_dim] and, if it is conditional, `label` [n] (indices into `class_names`) to
        `image` [n, C, H, W] in [-1, 1], also if the training data had other units.
        """
        _engine.execute(_core.export_onnx, encode(self.path), encode(out), data=self._data)

    def to_torch(self) -> torch.nn.Module:
        """Return a PyTorch module with the inputs and outputs of `export()`, in evaluation mode.

        Raises:
            ImportError: If PyTorch is not installed.
        """
        from ._torch import from_onnx
        with tempfile.TemporaryDirectory() as folder:
            self.export(model := pathlib.Path(folder, "generator.onnx"))
            return from_onnx(model.read_bytes())


class Run(Generator):
    """Represents a run folder, at `path`. A run has all methods of its generator, and shows its report in a notebook.

    Its properties read the folder on every access, so they also follow a run that is in progress.
    """

    def _read(self, part: str) -> Any:
        return json.loads(_core.read_run(encode(self.path)))[part]

    @property
    def config(self) -> dict[str, dict[str, Any]]:
        """Return the resolved settings by section, from `config.toml`."""
        return self._read("config")

    @property
    def metrics(self) -> list[Metrics]:
        """Return the lines of `metrics.jsonl`. `pandas.DataFrame(run.metrics)` makes a table of them."""
        return [Metrics(line) for line in self._read("metrics")]

    @property
    def summary(self) -> dict[str, Any]:
        """Return `summary.json`, with `iterations`, `scores`, `traffic` and `interrupted`; empty before a checkpoint."""
        return self._read("summary")

    @property
    def generator(self) -> Generator:
        """Return the run's generator: the last one, or the best one if training has collapsed."""
        generator = Generator(self.path)
        generator._data = self._data
        return generator

    def _repr_html_(self) -> str:
        source = html.escape(_engine.execute(_core.report_page, encode(self.path), data=self._data, silent=True))
        return f'<iframe srcdoc="{source}" style="width: 100%; height: 800px; border: 0"></iframe>'


def load(path: PathLike) -> Any:
    """Open a run folder, a checkpoint in one, or a generator file.

    Returns:
        A `Run` for a folder, and a `Generator` for a file.

    Raises:
        DataError: If `path` is missing, corrupt, or none of these.
    """
    if os.path.isfile(os.path.join(path, "config.toml")):
        run = Run(path)
        _ = run.summary  # Validates the folder.
        return run
    generator = Generator(path)
    _ = generator.class_names  # Validates the file.
    return generator
