"""Train GANs on distributed data, with arrays in and arrays out.

    run = agon.train(images, labels, workers=10, minutes=2)
    images, labels = run.sample(1000)
"""
from ._core import VERSION as __version__
from ._errors import DataError, Error, RunError, UsageError
from ._results import Generator, Metrics, Run, load
from ._training import join, plan, serve, train

__all__ = ["train", "plan", "load", "serve", "join", "Run", "Generator", "Metrics", "Error", "UsageError", "DataError",
           "RunError"]

for _type in (Error, UsageError, DataError, RunError):  # Tracebacks show agon.DataError, not the private module.
    _type.__module__ = __name__
