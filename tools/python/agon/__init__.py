"""Train GANs on distributed data, with arrays in and arrays out.

    run = agon.train(images, labels, workers=10, minutes=2)
    images, labels = run.sample(1000)
"""
import importlib
from typing import TYPE_CHECKING

from ._core import VERSION as __version__  # noqa: F401
from ._errors import AuditError, DataError, Error, RunError, UsageError

if TYPE_CHECKING:
    from ._outputs import AuditResult, Output, Plan, Projection, Samples, Scores, SiteResult, Status
    from ._results import Generator, Metrics, Run, load
    from ._training import Handle, Server, Site, join, plan, serve, train
else:
    def __getattr__(name):  # NumPy is imported on first use, because the command `agon` imports this package too.
        if name not in __all__:
            raise AttributeError(f"module 'agon' has no attribute {name!r}")
        modules = (importlib.import_module(module, __name__) for module in ("._outputs", "._results", "._training"))
        return next(getattr(module, name) for module in modules if hasattr(module, name))

    def __dir__():
        return sorted({*globals(), *__all__})

__all__ = ["train", "plan", "load", "serve", "join", "Run", "Generator", "Handle", "Server", "Site", "Output", "Samples",
           "Projection", "Scores", "AuditResult", "Plan", "SiteResult", "Status", "Metrics", "Error", "UsageError", "DataError",
           "RunError", "AuditError"]

for _type in (Error, UsageError, DataError, RunError, AuditError):  # Tracebacks show agon.DataError, not the module.
    _type.__module__ = __name__
