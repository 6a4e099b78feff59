"""Turns keyword arguments into those of the command line."""
from __future__ import annotations

import difflib
import json
import os
from collections.abc import Iterator, Mapping
from typing import Any

from . import _core
from ._data import is_path
from ._errors import UsageError

_SEPARATORS = {"size": "x", "window": ":", "classes": ","}  # size=(48, 64) is --size 48x64


def to_arguments(command: str, keywords: Mapping[str, Any]) -> list[str]:
    """Return the flags of `command` for `keywords`. Those that are no flag become --set; None means the default."""
    flags = {flag.replace("-", "_"): count for flag, count in _core.flags(command).items() if flag not in ("help", "json")}
    has_keys = flags.pop("set", None) is not None
    words = []
    for name, value in keywords.items():
        flag = "--" + name.replace("_", "-")
        if value is None:
            continue
        if has_keys and (name not in flags or isinstance(value, Mapping)):
            for key, item in _assignments(name, value, list(flags)):
                words += ["--set", f"{key}={_to_toml(item)}"]
        elif name not in flags:
            raise UsageError(f"unknown option {name!r}; expected one of {', '.join(sorted(flags))}")
        elif flags[name] == 0:
            if value not in (True, False):
                raise UsageError(f"{name} is {value!r}, expected True or False")
            words += [flag] if value else []
        else:
            for item in value if flags[name] > 1 and isinstance(value, (list, tuple)) else [value]:
                words += [flag, _to_text(name, item)]
    return words


def _assignments(name: str, value: Any, flags: list[str]) -> Iterator[tuple[str, Any]]:
    """Yield the keys and values for a keyword: a section, a key, or a name that only one key has."""
    if isinstance(value, Mapping) and "." not in name:
        yield from ((f"{name}.{key}", item) for key, item in value.items() if item is not None)
    elif "." in name:
        yield name, value
    else:
        keys = sorted(set(_core.keys()))
        found = [key for key in keys if name in (key.split(".")[1], key.replace(".", "_")) or key == name + ".name"]
        if not found:
            raise _unknown(name, flags + [short for key in keys for short in (key.split(".")[1], key.replace(".", "_"))])
        if len(found) > 1:
            raise UsageError(f"{name} is ambiguous; expected {' or '.join(key.replace('.', '_') for key in found)}")
        yield found[0], value


def _unknown(name: str, known: list[str]) -> UsageError:
    # Adam's epsilon is often the closest name, and would give no privacy.
    close = ["privacy_epsilon"] if "epsilon" in name else difflib.get_close_matches(name, known, 1)
    return UsageError(f"unknown setting {name!r}; " + (f"did you mean {close[0]!r}?" if close else "see help(agon.train)"))


def _to_text(name: str, value: Any) -> str:
    if name in _SEPARATORS and isinstance(value, (list, tuple)):
        return _SEPARATORS[name].join(map(str, value))
    return os.fsdecode(value) if is_path(value) else str(value)


def _to_toml(value: Any) -> str:
    if hasattr(value, "tolist"):
        value = value.tolist()
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{_to_toml(str(key))} = {_to_toml(item)}" for key, item in value.items()) + "}"
    if isinstance(value, (list, tuple)):
        return "[" + ", ".join(map(_to_toml, value)) + "]"
    if is_path(value):
        return json.dumps(os.fsdecode(value), ensure_ascii=False)
    if isinstance(value, (int, float)):
        return str(value).lower()
    raise UsageError(f"expected a number, a string, a list or a dict as a setting, got {value!r}")
