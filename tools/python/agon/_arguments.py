"""Turns keyword arguments into the structs of tools/app, or into the flags of a child process."""
from __future__ import annotations

import difflib
import json
import os
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from . import _core
from ._data import is_path
from ._errors import UsageError

_SEPARATORS = {"size": "x", "window": ":", "classes": ","}  # size=(48, 64) is --size 48x64
_QUOTES = ("'", '"')
_READ_KEYS = {key.split(".")[1]: key for key in _core.read_keys()}
_READ_KEYS["pattern"] = _READ_KEYS.pop("images")  # The argument `images` is the dataset itself.


def encode(path: Any) -> bytes:
    """Return what may be a path as the bytes that the engine expects, with a leading ~ expanded."""
    return os.path.expanduser(encode_text(path))


def quoted_name(name: str) -> str:
    """Return `name` as an item of a list such as `--classes`: in double quotes, if it needs them."""
    is_plain = name and name == name.strip() and not set(name) & set(',"')
    return name if is_plain else '"' + name.replace('"', '""') + '"'


def encode_text(word: Any) -> bytes:
    """Return a string as the bytes that the engine expects, unchanged."""
    encoded = os.fsencode(word)
    if b"\0" in encoded:
        raise UsageError(f"expected an argument without null characters, got {word!r}")
    return encoded


def fields_of(struct: Any) -> list[str]:
    """Return the keywords that `struct` accepts, other than configuration keys."""
    own = [name for name in dir(struct) if name[0] != "_" and name not in ("source", "assign", "read_with")]
    return [*own, "plugin", "download", *_READ_KEYS]


def fill(struct: Any, *keywords: Mapping[str, Any]) -> Any:
    """Set the fields of `struct` and return it. Other keywords are configuration keys; None means the default."""
    fields = fields_of(struct)
    has_keys = isinstance(struct, _core.SettingsArguments)
    for name, value in (item for mapping in keywords for item in mapping.items() if item[1] is not None):
        if has_keys and (name not in fields or isinstance(value, Mapping)):
            for key, item in _assignments(name, value, fields):
                struct.assign(encode(f"{key}={_to_toml(item)}"))
        elif name not in fields:
            raise UsageError(f"unknown option {name!r}; expected one of {', '.join(sorted(fields))}")
        elif name in _READ_KEYS:
            text = _to_text(name, value)  # An assignment would lose the quotes around it, unless it is a TOML string.
            struct.read_with(encode(f"{_READ_KEYS[name]}={_to_toml(text) if text.startswith(_QUOTES) else text}"))
        elif name == "plugin":
            for file in value if isinstance(value, (list, tuple)) else [value]:
                _core.load_plugin(encode(file))
        elif name == "download":
            for model in value if isinstance(value, (list, tuple)) else [value]:
                _core.download_model(_core.Frontend(lambda text: None, 0), encode(model))
        else:
            _set_field(struct, name, value)
    return struct


def to_flags(keywords: Mapping[str, Any], flags: Collection[str] | None = None) -> list[str]:
    """Return `keywords` as a command line. If `flags` is given, all other keywords are configuration keys."""
    words = []
    for name, value in keywords.items():
        flag = "--images" if name == "pattern" else "--" + name.replace("_", "-")
        if value is None:
            continue
        if flags is not None and (name not in flags or isinstance(value, Mapping)):
            words += [f"--set={key}={_to_toml(item)}" for key, item in _assignments(name, value, list(flags))]
        elif _is_bool(value):
            words += [flag] if value else []
        else:
            for item in value if isinstance(value, (list, tuple)) and name not in _SEPARATORS else [value]:
                words += [flag, _to_text(name, item)]
    return words


def _set_field(struct: Any, name: str, value: Any) -> None:
    default = getattr(struct, name)
    if isinstance(default, str):
        if not (text := _to_text(name, value)):
            raise UsageError(f"{name} is empty, expected a value")
        return setattr(struct, name, encode_text(text) if name == "label" else encode(text))
    kind = bool if isinstance(default, bool) else float if name == "minutes" else int
    try:
        if kind is float or kind(value) == value or kind is int and isinstance(value, str):
            return setattr(struct, name, kind(value))
    except (OverflowError, TypeError, ValueError):
        pass
    expected = {bool: "True or False", float: "a number", int: "an integer from 0 to 2**63 - 1"}[kind]
    raise UsageError(f"{name} is {value!r}, expected {expected}")


def _is_bool(value: Any) -> bool:
    return type(value).__name__ in ("bool", "bool_")  # Also NumPy's.


def _assignments(name: str, value: Any, flags: list[str]) -> Iterator[tuple[str, Any]]:
    """Yield the keys and values for a keyword: a section, a key, or a name that only one key has."""
    if isinstance(value, Mapping) and "." not in name:
        yield from ((f"{name}.{key}", item) for key, item in value.items() if item is not None)
    elif "." in name:
        yield name, value
    else:
        keys = sorted(set(_core.keys()))
        found = [key for key in keys if name in (key.split(".")[1], key.replace(".", "_")) or key == name + ".name"]
        if not found or name == "epsilon":
            raise _unknown(name, flags + [short for key in keys for short in (key.split(".")[1], key.replace(".", "_"))])
        if len(found) > 1:
            raise UsageError(f"{name} is ambiguous; expected {' or '.join(key.replace('.', '_') for key in found)}")
        yield found[0], value


def _unknown(name: str, known: list[str]) -> UsageError:
    if "epsilon" in name or "privacy" in name:  # The closest name, Adam's epsilon, gives no privacy.
        return UsageError(f"unknown setting {name!r}; agon has no differential privacy, and gives no formal guarantee of privacy")
    close = difflib.get_close_matches(name, known, 1)
    return UsageError(f"unknown setting {name!r}; " + (f"did you mean {close[0]!r}?" if close else "see help(agon.train)"))


def _to_text(name: str, value: Any) -> str:
    if name in _SEPARATORS and isinstance(value, (list, tuple)):
        return _SEPARATORS[name].join(quoted_name(str(item)) for item in value)
    return os.fsdecode(value) if is_path(value) else str(value).lower() if _is_bool(value) else str(value)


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
