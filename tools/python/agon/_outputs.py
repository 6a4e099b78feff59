"""The results of calls."""
from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np


class Output(dict[str, Any]):
    """Holds named results as attributes. Like the outputs of diffusers and transformers, it is also a dict."""

    if not TYPE_CHECKING:  # Type checkers know only the declared fields.
        def __getattr__(self, name):
            if name in self or name in getattr(type(self), "__annotations__", ()):
                return self.get(name)
            raise AttributeError(f"{type(self).__name__} has no field {name!r}; it has {', '.join(self)}")

        def __dir__(self):
            return [*super().__dir__(), *self]


class Samples(Output):
    """Holds generated samples. Fields that the generator lacks are None.

    Attributes:
        images: See `Generator.sample()`.
        labels: int64 [n].
        soft_labels: The teacher's probabilities, float32 [n, K], in the order of `Generator.class_names`.
        latents: float32 [n, latent_dim].
        latent_labels: int64 [n], the classes that were generated from `latents`; None unless the teacher changed a label.
        masks: uint8 [n, H, W].
        attributes: float32 [n, A].
        attribute_names: A names.
    """

    images: Any
    labels: np.ndarray
    soft_labels: np.ndarray | None
    latents: np.ndarray | None
    latent_labels: np.ndarray | None
    masks: np.ndarray | None
    attributes: np.ndarray | None
    attribute_names: list[str] | None


class Projection(Output):
    """Holds the inputs with which a generator comes closest to some images. `Generator.sample()` takes it as `latents`.

    Attributes:
        latents: float32 [n, latent_dim].
        labels: int64 [n], as `Generator.sample()` returns them.
        attributes: float32 [n, A], or None.
        psnr: Peak signal-to-noise ratio [n] of each sample against its image, in dB.
    """

    latents: np.ndarray
    labels: np.ndarray
    attributes: np.ndarray | None
    psnr: np.ndarray


class Scores(Output):
    """Holds the result of `agon eval`. Scores that were not computed are None.

    Attributes:
        features: What the scores are measured in, such as "dinov2-small at 224 px". Compare only scores that share it.
        fd: Frechet distance; lower is better.
        kid: Kernel distance; lower is better.
        precision: Fraction of the samples that resemble real images.
        recall: Fraction of the real images that resemble samples.
    """

    features: str | None
    fd: float | None
    kid: float | None
    precision: float | None
    recall: float | None


class AuditResult(Output):
    """Holds the result of `agon audit`.

    Attributes:
        verdict: "pass", "review" or "fail".
        reasons: Each with its `verdict` and `text`, worst first.
        utility: Test accuracies after training on `synthetic` and on `real` images; None if the classes come from masks.
        memorization: The fraction of `copies`, and more.
        membership: The `auc` and `tpr_at_1pct_fpr` of each attack.
        page: Path of the report.
        release: The `folder` and its number of `samples`; only from `Generator.release()`.
    """

    verdict: str
    reasons: list[dict[str, str]]
    utility: dict[str, Any]
    memorization: dict[str, Any]
    membership: dict[str, Any]
    page: str
    release: dict[str, Any] | None


class Plan(Output):
    """Holds the result of `agon plan`.

    Attributes:
        iterations: Length of the run.
        parameters: Of the `generator` and the `discriminator`.
        flops: FLOPs of training.
        memory: In bytes.
        traffic: In bytes.
    """

    iterations: int
    parameters: dict[str, int]
    flops: dict[str, Any]
    memory: dict[str, Any]
    traffic: dict[str, Any]


class SiteResult(Output):
    """Holds the result of `agon join`. With `check=True`, it has the run's settings and costs as further fields.

    Attributes:
        site: Name of the site.
        iterations: Length of the run.
        generator: Path of this site's copy, for `load()`.
    """

    site: str
    iterations: int
    generator: str | None


class Status(Output):
    """Holds the result of `agon status`.

    Attributes:
        state: "starting", "connecting", "waiting" or "training", and then "finished", "interrupted", "failed" or "killed".
        live: Whether the process runs.
        iteration: Iterations completed.
        iterations: Iterations planned.
        seconds_left: Only while training.
        traffic_bytes: Of the training messages.
        sites: Each with its `name` and `state`, such as "connected" or "awaited".
        error: Why the run has failed.
    """

    state: str
    live: bool
    iteration: int | None
    iterations: int | None
    seconds_left: float | None
    traffic_bytes: int | None
    sites: list[dict[str, Any]] | None
    error: str | None
