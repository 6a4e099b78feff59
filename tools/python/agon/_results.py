"""Runs and generators."""
from __future__ import annotations

import html
import json
import operator
import os
import pathlib
import secrets
import tempfile
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Literal, Union

import numpy as np

from . import _core, _engine
from ._arguments import encode, encode_text, fill, quoted_name
from ._data import Data, as_array, is_path, to_data
from ._errors import DataError, UsageError
from ._outputs import AuditResult, Projection, Samples, Scores, Status

if TYPE_CHECKING:
    import torch

PathLike = Union[str, "os.PathLike[str]"]


class Metrics(dict[str, Any]):
    """Holds one line of a run's `metrics.jsonl`, as a dict.

    Every line has an `iteration` and a `kind`: "log" (with `loss_generator` and `loss_discriminator`), "evaluation"
    (with scores such as `fd`, and the name of their `features`), "event" (a worker has failed or joined) or
    "settings" (changed on resume).
    """

    @property
    def scalars(self) -> dict[str, float]:
        """Return the numbers other than `iteration`, as experiment trackers expect them."""
        return {name: value for name, value in self.items() if type(value) in (int, float) and name != "iteration"}


class Generator:
    """Represents a trained generator on the disk, at `path`. Create one with `load()` or `from_pretrained()`."""

    def __init__(self, path: PathLike) -> None:
        self.path = pathlib.Path(os.path.expanduser(os.fsdecode(path))).absolute()
        self._data = Data()

    def __repr__(self) -> str:
        return f"agon.{type(self).__name__}({str(self.path)!r})"

    @staticmethod
    def from_pretrained(name_or_path: PathLike) -> Generator:
        """Load a generator from a folder of `save_pretrained()` or `release()`, or from the Hugging Face Hub.

        Args:
            name_or_path: A folder, or a name such as "owner/model". That model is downloaded once into the cache of
                huggingface_hub, whose variables `HF_TOKEN`, `HF_HUB_CACHE`, `HF_HUB_OFFLINE` and `HF_ENDPOINT` apply.

        Raises:
            DataError: If the model cannot be had, is corrupt, or is not a generator of agon.
        """
        if not os.path.exists(encode(name_or_path)):
            name_or_path = os.fsdecode(_engine.execute(_core.download_model, encode(name_or_path), data=Data()))
        generator = Generator(name_or_path)
        generator._describe()  # Validates the file.
        return generator

    def save_pretrained(self, folder: PathLike, *, description: str = "", with_teacher: bool = False, allow_leaks: bool = False,
                        force: bool = False) -> None:
        """Write `config.json`, `model.safetensors` and the model card `README.md`, like `agon export --out FOLDER/`.

        The card holds `description`, the size and the classes of the training data, and the verdict of `audit()` on
        these weights.
        A teacher, which has seen real images, is written as `teacher.safetensors`, unless an audit has found that it
        leaks. One that has seen several sites needs `with_teacher`. `allow_leaks` writes the parts that leak too, and
        the card records that.
        `huggingface_hub.upload_folder()` publishes the folder.

        Raises:
            AuditError: If an audit has found that the generator leaks. Nothing is written then.
            UsageError: If `folder` holds a run or, without `force`, an edited card or files that agon did not write.
        """
        _engine.execute(_core.save_model, encode(self.path), encode(folder), encode_text(description), bool(with_teacher), bool(allow_leaks),
                        data=self._data, force=force)

    def _describe(self) -> dict[str, Any]:
        return json.loads(_engine.execute(_core.model_config, encode(self.path), data=self._data, silent=True))

    @property
    def class_names(self) -> list[str]:
        """Return the name of each class; empty if the generator is unconditional."""
        return self._describe()["class_names"]

    @property
    def latent_dim(self) -> int:
        """Return the length of a latent vector, whose elements are standard normal."""
        return self._describe()["latent_dim"]

    @property
    def provenance(self) -> dict[str, Any] | None:
        """Return what the generator records about its training; None if its file has no such record."""
        return json.loads(_core.provenance(encode(self.path)))

    def sample(self, n: int | None = None, labels: Any = None, *, latents: Any = None, truncation: float = 1.0,
               interpolate: int | None = None, conditions: PathLike = "", attributes: Mapping[str, float] | None = None,
               output_type: Literal["np", "pil"] = "np", teacher: bool = True, seed: int | None = None, device: str = "auto") -> tuple[Any, np.ndarray]:
        """Generate samples, like `agon sample`.

        Args:
            n: Number of samples; by default that of `latents`.
            labels: None follows the class frequencies of the training data, and "cycle" takes the classes in turn. Otherwise
                one class for all samples, an array [n] with the class of each, or the path of a dataset whose class
                distribution is followed. A class is a name, or an index if no class is named by a number.
            latents: Latent vectors in place of random ones: an array [n, latent_dim], or a result of `sample_arrays()` or
                `project()` or a file of `agon sample` or `agon project`, which also give their labels and attributes.
            truncation: Scales the latent vectors. Below 1, samples are more typical and less varied.
            interpolate: Generates paths of this many samples: from each of `latents` to the next, or else `n` paths
                between random samples of one class.
            conditions: Path of a dataset that gives the conditions in turn, for a generator with `gan.condition_channels`.
            attributes: Values of attributes, such as `{"age": 60, "edema": 1}`; the others are drawn as in the training data.
            output_type: "np" for an array, or "pil" for a list of 8-bit `PIL.Image.Image`.
            teacher: Whether the generator's teacher, if it has one, gives labels, soft labels and masks. A sample that it does
                not accept as the class that was asked for is drawn again, and in the end gets the teacher's label.
            seed: The same seed gives the same samples; by default every call gives new ones.
            device: "auto", "cpu", "cuda" or "cuda:K".

        Returns:
            `(images, labels)`. Images are [n, C, H, W]: uint8, or float32 in the units of the training data if those
            had more than 8 bits. Points keep the shape of the training array. Labels are int64 [n]: the numbers
            that were trained on, indices into `class_names` if the classes have names, or zeros if there are no classes.

        Raises:
            UsageError: If `n` is not positive, or the generator lacks a class.
            DataError: If `latents` do not suit the generator.
        """
        samples = self.sample_arrays(n, labels, latents=latents, truncation=truncation, interpolate=interpolate, conditions=conditions,
                                     attributes=attributes, output_type=output_type, teacher=teacher, seed=seed, device=device)
        return samples.images, samples.labels

    def sample_arrays(self, n: int | None = None, labels: Any = None, *, latents: Any = None, truncation: float = 1.0,
                      interpolate: int | None = None, conditions: PathLike = "", attributes: Mapping[str, float] | None = None,
                      output_type: Literal["np", "pil"] = "np", teacher: bool = True, seed: int | None = None, device: str = "auto") -> Samples:
        """Generate samples with their soft labels, masks, attributes and latent vectors. The arguments are those of `sample()`."""
        if output_type not in ("np", "pil"):
            raise UsageError(f"output_type is {output_type!r}, expected 'np' or 'pil'")
        seed = secrets.randbits(63) if seed is None else operator.index(seed)
        n, interpolate = (None if value is None else operator.index(value) for value in (n, interpolate))
        if not (max(abs(n or 0), abs(interpolate or 0)) < 2**63 and 0 <= seed < 2**63):
            raise UsageError(f"expected n and seed from 0 to 2**63 - 1, got {n} and {seed}")
        arguments = _core.SampleArguments()
        arguments.source, arguments.device, arguments.seed = encode(self.path), str(device), seed
        arguments.truncation, arguments.eight_bit, arguments.no_teacher = float(truncation), output_type == "pil", not teacher
        arguments.conditions, arguments.attributes = encode(conditions), _attribute_text(attributes)
        for name, value in (("count", n), ("interpolate", interpolate)):
            if value is not None:
                setattr(arguments, name, value)
        if labels is None and isinstance(latents, Mapping) and "labels" in latents and self.class_names:
            labels = latents.get("latent_labels", latents["labels"])[:n]
        arguments.labels = _label_choices(labels)
        if not is_path(labels) and np.ndim(labels) == 1 and n not in (None, len(labels)):
            raise UsageError(f"expected one label or an array [{n}], got an array [{len(labels)}]")
        with tempfile.TemporaryDirectory() as folder:
            if latents is not None and not is_path(latents):
                given = latents if isinstance(latents, Mapping) else {"latents": latents}
                latents = os.path.join(folder, "latents.npz")
                arrays: dict[str, Any] = {name: as_array(given[name]) for name in ("latents", "attributes") if name in given}
                np.savez(latents, **arrays)
            arguments.latents = encode(latents or "")
            images, indices, names, more = _engine.execute(_core.sample, arguments, data=self._data)
        if "latent_labels" in more:
            more["latent_labels"] = _to_labels(more["latent_labels"], names)
        return Samples(images=_to_pil(images) if output_type == "pil" else images, labels=_to_labels(indices, names), **more)

    def project(self, images: Any, *, label: int | str | None = None, attributes: Mapping[str, float] | None = None,
                extractor: PathLike | None = None, steps: int = 300, seed: int = 1, device: str = "auto") -> Projection:
        """Find the latent vectors of images, like `agon project`. They reveal these images.

        Args:
            images: An array [n, C, H, W] or [n, H, W, C] in the size of the samples; or PIL images or paths, alone or
                in a list, which are center-cropped and resized.
            label: The class of all images; by default the one that fits each best.
            attributes: As for `sample()`; the others are the best of random ones.
            extractor: A pretrained model of timm whose features are compared beside the pixels, or "none".
            steps: Steps of gradient descent for each image.
            seed: Seed of the random samples from which the search starts.
            device: "auto", "cpu", "cuda" or "cuda:K".

        Raises:
            DataError: If the images cannot be read, or do not suit the generator.
        """
        arguments = fill(_core.ProjectArguments(), {"label": label, "extractor": extractor, "steps": steps, "seed": seed, "device": device})
        arguments.source, arguments.attributes = encode(self.path), _attribute_text(attributes)
        with tempfile.TemporaryDirectory(prefix="agon-") as folder:
            is_list = isinstance(images, (list, tuple)) and all(is_path(one) or hasattr(one, "getbands") for one in images)
            paths: list[Any] = []
            for one in images if is_list else [images]:
                paths.append(one if is_path(one) else os.path.join(folder, f"{len(paths)}.{'png' if hasattr(one, 'getbands') else 'npy'}"))
                if hasattr(one, "getbands"):
                    one.save(paths[-1])
                elif not is_path(one):
                    np.save(paths[-1], as_array(one))
            arguments.images, arguments.out = [encode(path) for path in paths], encode(out := os.path.join(folder, "latents.npz"))
            psnr = np.array(json.loads(_engine.execute(_core.project, arguments, data=self._data))["psnr"])
            with np.load(out) as file:
                found = dict(file)
        labels = _to_labels(found.pop("labels", np.zeros(len(psnr), np.int32)), self.class_names)
        return Projection(found, labels=labels, psnr=psnr)

    def evaluate(self, images: Any = None, labels: Any = None, *, samples: int | None = None, extractor: PathLike | None = None,
                 seed: int | None = None, device: str | None = None, **options: Any) -> Scores:
        """Score the generator against real data, like `agon eval`.

        Args:
            images: Real data, as for `train()`; by default those of the run.
            labels: Their labels [N].
            samples: Number of samples; by default 500.
            extractor: Feature extractor, by name or path.
            seed: Seed of the samples; by default 1, so that scores can be compared.
            device: "auto", "cpu", "cuda" or "cuda:K".
            **options: Further flags of `agon eval`, such as `all=True`.
        """
        if images is None and isinstance(self, Run) and (path := self.config["data"]["path"]):
            data = Data({"data": path}, self._data.arrays)
        elif images is None:
            raise UsageError("there are no real data to compare with; pass them as evaluate(images, labels)")
        else:
            data = to_data(images, labels)
        force = options.pop("force", False)
        arguments = fill(_core.EvalArguments(), data.keywords, dict(options, samples=samples, extractor=extractor, seed=seed, device=device))
        arguments.source = encode(self.path)
        return Scores(json.loads(_engine.execute(_core.evaluate, arguments, data=data, force=force)))

    def audit(self, images: Any = None, labels: Any = None, *, eval_data: Any = None, samples: int | None = None,
              fail_on: Literal["review", "fail"] | None = None, no_images: bool = False, out: PathLike | None = None,
              **options: Any) -> AuditResult:
        """Measure whether the samples are useful, and whether they copy or reveal training images, like `agon audit`.

        Args:
            images: The training data, as for `train()`; by default those of the run. A run folder holds no arrays, so
                pass them again after `load()`.
            labels: Their labels [N].
            eval_data: The same as for `train()`, if `images` is given. It determines which images were held out.
            samples: Number of samples to generate and check.
            fail_on: The verdict from which on AuditError is raised.
            no_images: Leave images and names out of the report, which otherwise shows real training images.
            out: Path of the report; by default `audit.html` in the run folder.
            **options: Further flags of `agon audit`, such as `unseen="held-out/"`.

        Raises:
            AuditError: If the verdict is at least `fail_on`.
        """
        return self._audit(_core.audit, images, labels, eval_data, dict(options, samples=samples, fail_on=fail_on, no_images=no_images, out=out))

    def release(self, folder: PathLike, images: Any = None, labels: Any = None, *, eval_data: Any = None, description: str = "",
                with_teacher: bool = False, allow_leaks: bool = False, samples: int | None = None,
                fail_on: Literal["review", "fail"] | None = None, **options: Any) -> AuditResult:
        """Audit the generator, and put all that may be shared into the new `folder`, like `agon release`.

        The other arguments are those of `audit()` and `save_pretrained()`.

        Raises:
            AuditError: If the generator leaks, or the verdict is at least `fail_on`. Nothing is written then.
        """
        return self._audit(_core.release, images, labels, eval_data, dict(options, samples=samples, fail_on=fail_on),
                           encode(folder), encode_text(description), bool(with_teacher), bool(allow_leaks))

    def _audit(self, call: Any, images: Any, labels: Any, eval_data: Any, options: dict[str, Any], *more: bytes | bool) -> AuditResult:
        if images is None and eval_data is not None:
            raise UsageError("expected eval_data together with the training images, got only eval_data")
        data = self._data if images is None else to_data(images, labels, eval_data)
        force = options.pop("force", False)
        arguments = fill(_core.AuditArguments(), {} if images is None or data.sites else data.keywords, options)
        arguments.source = encode(self.path)
        return AuditResult(json.loads(_engine.execute(call, arguments, *more, data=data, force=force)))

    def export(self, out: PathLike, *, allow_leaks: bool = False, force: bool = False) -> None:
        """Write the generator as an ONNX model, like `agon export`.

        The model maps `noise` [n, latent_dim] and, if it is conditional, `label` [n] (indices into `class_names`) to
        `image` [n, C, H, W] in [-1, 1], also if the training data had other units. `force` replaces a file that agon
        did not write.

        Raises:
            AuditError: If an audit has found that the generator leaks. `allow_leaks` exports it all the same, and the
                model's metadata record that.
        """
        _engine.execute(_core.export_onnx, encode(self.path), encode(out), bool(allow_leaks), data=self._data, force=force)

    def export_teacher(self, out: PathLike, *, allow_leaks: bool = False, force: bool = False) -> None:
        """Write the generator's teacher as an ONNX model, like `agon export RUN/teacher.safetensors`.

        The model maps `image` [n, C, H, W] in [-1, 1] to `soft_labels` [n, K] and to the logits `mask` [n, M, H, W], as far
        as it has them. The arguments are those of `export()`.

        Raises:
            AuditError: If an audit has found that the teacher or its soft labels leak.
            UsageError: If the generator's folder has no teacher.
        """
        if not (file := (self.path if self.path.is_dir() else self.path.parent) / "teacher.safetensors").exists():
            raise UsageError(f"expected a generator with a teacher, but there is no {file}; train with teacher_steps above 0")
        _engine.execute(_core.export_onnx, encode(file), encode(out), bool(allow_leaks), data=self._data, force=force)

    def to_torch(self) -> torch.nn.Module:
        """Return a PyTorch module with the inputs and outputs of `export()`, in evaluation mode. It lacks the teacher.

        Raises:
            ImportError: If PyTorch is not installed.
        """
        from ._torch import from_onnx
        with tempfile.TemporaryDirectory() as folder:
            model = pathlib.Path(folder, "generator.onnx")
            # Like samples in memory, the module does not leave this process, so no audit forbids it.
            _engine.execute(_core.export_onnx, encode(self.path), encode(model), True, data=self._data, silent=True)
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
    def status(self) -> Status:
        """Return what `agon status` shows."""
        return Status(json.loads(_core.read_status(encode(self.path))))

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
    """Open a run folder, a checkpoint in one, a model folder, or a generator file.

    Returns:
        A `Run` for a run folder, and else a `Generator`.

    Raises:
        DataError: If `path` is missing, corrupt, or none of these.
    """
    if not os.path.exists(path):
        raise DataError(f"there is no run folder or generator file {os.fsdecode(path)}")
    if os.path.isfile(os.path.join(path, "config.toml")):
        run = Run(path)
        _ = run.summary  # Validates the folder.
        return run
    return Generator.from_pretrained(path)


def _attribute_text(attributes: Mapping[str, float] | None) -> str:
    return ",".join(f"{quoted_name(str(name))}={float(value)!r}" for name, value in (attributes or {}).items())


def _label_choices(labels: Any) -> list[str]:
    """Return `labels` as SampleArguments::labels takes them."""
    if labels is None:
        return [""]
    if not is_path(labels) and (labels := as_array(labels)).ndim > 1:
        raise UsageError(f"expected one label or an array [n], got an array {list(labels.shape)}")
    choices = [os.fsdecode(labels)] if is_path(labels) else [str(label) for label in labels.reshape(-1).tolist()]
    if "" in choices:
        raise UsageError("expected a class as each label, got an empty string")
    return choices


def _to_labels(indices: np.ndarray, names: list[str]) -> np.ndarray:
    """Return the numbers that name the classes at `indices`, or the indices if the classes have other names."""
    numbers = [int(name) for name in names if name.isascii() and name.removeprefix("-").isdecimal() and len(name) < 19]
    return np.array(numbers, np.int64)[indices] if names and len(set(numbers)) == len(names) else indices.astype(np.int64)


def _to_pil(images: np.ndarray) -> list[Any]:
    from PIL import Image
    if images.ndim != 4 or images.shape[1] not in (1, 3, 4):
        raise UsageError(f"PIL images have 1, 3 or 4 channels, but the samples are {list(images.shape)}; pass output_type='np'")
    return [Image.fromarray(image[0] if len(image) == 1 else image.transpose(1, 2, 0)) for image in images]
