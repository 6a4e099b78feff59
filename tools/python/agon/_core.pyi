from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

# Arrays by name, each as NumPy's type string, its shape, and its bytes in C order.
_Arrays = Mapping[str, tuple[str, Sequence[int], NDArray[np.uint8]]]

VERSION: str
SESSION_DATA: str  # The value of --data or data.sites that selects a session's arrays.

def flags(command: str, /) -> dict[str, int]:
    """Return the long flags of a command, without dashes, and how many values each takes at most."""

def keys() -> list[str]:
    """Return the configuration keys of all algorithms."""

def has_preset(name: str, /) -> bool:
    """Return whether `agon presets` knows the name."""

def provenance(path: bytes, /) -> str: ...
def read_run(folder: bytes, /) -> str:
    """Return the `config`, `metrics` and `summary` of a run folder as a JSON object."""

def stop_with_parent() -> None:
    """Make this process receive SIGTERM when its parent dies."""

class Session:
    """Runs one command without the GIL (tools/agon/common/session.h).

    The garbage collector cannot see the functions that a session holds, so they must not refer to it.
    """

    def __init__(self, write_stderr: Callable[[str], object], columns: int, /) -> None: ...
    def set_data(self, arrays: _Arrays, /) -> None: ...
    def set_sites(self, sites: Mapping[str, _Arrays], /) -> None: ...
    def set_observer(self, on_new_metrics: Callable[[], object], /) -> None: ...
    def stop(self) -> None: ...
    def cancel(self) -> None: ...
    def run(self, arguments: Sequence[bytes], /) -> str:
        """Run a command, and return what it prints to stdout."""

    def class_names(self, path: bytes, /) -> list[str]: ...
    def sample(self, path: bytes, count: int, labels: Sequence[str], seed: int, device: str, /,
               ) -> tuple[NDArray[Any], NDArray[np.int32], list[str]]:
        """Return samples, their class indices, and the class names. `labels` has one choice for all samples, or for each."""
