"""Turns tensors and datasets into NumPy arrays. The engine interprets these like the arrays of an .npz file."""
from __future__ import annotations

import dataclasses
import os
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from . import _core
from ._errors import DataError, UsageError

ANNOTATIONS = ("masks", "conditions", "attributes", "attribute_names", "groups")
Arrays = dict[str, np.ndarray]  # images, and optionally labels, class_names, and the same with the prefix test_


@dataclasses.dataclass
class Data:
    """Holds the data of a call: the keywords that name them, and those that are in memory."""

    keywords: dict[str, Any] = dataclasses.field(default_factory=dict)
    arrays: Arrays = dataclasses.field(default_factory=dict)
    sites: dict[str, Arrays] = dataclasses.field(default_factory=dict)

    def attach(self, frontend: _core.Frontend) -> None:
        """Give the front end references to the arrays."""
        if self.arrays:
            frontend.set_data(_as_bytes(self.arrays))
        if self.sites:
            frontend.set_sites({name: _as_bytes(arrays) for name, arrays in self.sites.items()})


def is_path(value: Any) -> bool:
    return isinstance(value, (str, bytes, os.PathLike))


def to_data(images: Any, labels: Any = None, eval_data: Any = None) -> Data:
    """Return the Data for the arguments of agon.train()."""
    if sites := _sites_of(images):
        if labels is not None:
            raise UsageError("expected the labels of each site in its pair (images, labels), got `labels` as well")
        data = to_data(eval_data)
        if data.sites:
            raise UsageError("expected one dataset as eval_data, got sites")
        data.sites = {name: _arrays_of(*site) for name, site in sites.items()}
        data.keywords["data.sites"] = _core.IN_MEMORY
        return data
    if images is None or is_path(images):
        if eval_data is not None or not (labels is None or is_path(labels)):
            raise UsageError("arrays of labels and eval_data need images in memory; with a path, pass labels='FILE:COLUMN'")
        return Data({name: path for name, path in (("data", images), ("labels", labels)) if path is not None})
    if isinstance(images, Mapping) and "train" in images:  # A DatasetDict of Hugging Face.
        if eval_data is None:
            eval_data = images.get("test", images.get("validation"))
        images = images["train"]
    arrays = _arrays_of(images, labels)
    if eval_data is not None:
        test = _arrays_of(eval_data, labels if isinstance(labels, str) else None)
        arrays.update({"test_" + name: test[name] for name in test})
    return Data({"data": _core.IN_MEMORY}, arrays)


def as_array(value: Any) -> np.ndarray:
    """Return `value` as an array in C order, which shares its memory if possible."""
    if type(value) is not np.ndarray and np.ma.isMaskedArray(value) and np.ma.is_masked(value):
        raise DataError("expected an array without masked values; replace them with its method filled()")
    try:
        if hasattr(value, "detach"):  # PyTorch exports no tensor that requires gradients, and NumPy lacks bfloat16.
            value = value.detach().cpu()
            value = (value.float() if "bfloat16" in str(value.dtype) else value).numpy()
        elif hasattr(value, "__dlpack__") and not isinstance(value, np.ndarray):
            options: dict[str, Any] = {} if value.__dlpack_device__()[0] == 1 else {"device": "cpu"}  # 1 is kDLCPU.
            value = np.from_dlpack(value, **options)
        array = np.asarray(value, order="C")
    except (BufferError, RuntimeError, TypeError, ValueError) as error:
        raise DataError(f"expected an array, got a {type(value).__name__} that NumPy cannot convert: {error}") from error
    if array.dtype.kind in "OT" and array.size > 0 and all(isinstance(item, str) for item in array.flat):
        return np.array(array.tolist())  # Strings from pandas.
    return array


def _as_bytes(arrays: Arrays) -> dict[str, Any]:
    # The engine rejects the other types by their names.
    return {name: (a.dtype.str, a.shape, (a.reshape(-1) if a.dtype.kind in "biufSU" else np.empty(0)).view(np.uint8))
            for name, a in arrays.items()}


def _is_array(value: Any) -> bool:
    return any(hasattr(value, name) for name in ("__array__", "__dlpack__", "__array_interface__"))


def _is_pair(value: Any) -> bool:
    """Return whether `value` is (images, labels), as opposed to one sample and its label, or two samples."""
    if not isinstance(value, (tuple, list)) or len(value) != 2 or not _is_array(value[0]):
        return False
    images, labels = (x.ndim if hasattr(x, "ndim") else as_array(x).ndim for x in value)
    return images >= 2 and (value[1] is None or 1 <= labels and (labels < images or isinstance(value, tuple)))


def _is_batch(value: Any) -> bool:
    """Return whether `value` is an array [N, C, H, W] or [N, H, W], as opposed to one image of up to four channels."""
    shape: tuple[int, ...] = getattr(value, "shape", ())
    return len(shape) == 4 or len(shape) == 3 and min(shape[0], shape[2]) > 4


def _sites_of(value: Any) -> dict[str, tuple[Any, Any]]:
    """Return the (images, labels) of each site by name, or nothing if `value` is one dataset."""
    def is_site(item: Any) -> bool:
        is_dataset = hasattr(item, "__getitem__") and not isinstance(item, (tuple, list, Mapping))
        return _is_pair(item) or is_dataset and not _is_array(item) and not is_path(item)

    if isinstance(value, Mapping) and "train" not in value:
        if not value or not all(map(is_site, value.values())):
            raise DataError(f"expected a dict with a split 'train', or with (images, labels) for each site, got the keys {list(value)}")
        named = {str(name): site for name, site in value.items()}
    elif isinstance(value, (tuple, list)) and all(map(is_site, value)):
        if all(_is_pair(item) and len(as_array(item[0])) <= 4 for item in value):
            return {}  # These are images [C, H, W], each with an array as its label.
        named = {f"site-{number}": site for number, site in enumerate(value, 1)}
    elif isinstance(value, list) and all(map(_is_batch, value)):
        raise DataError("expected a list of images or of (images, labels), got one of batches; for sites without labels "
                        "pass [(images, None), ...], and for samples of more than four channels, one stacked array")
    else:
        return {}
    return {name: (site[0], site[1]) if _is_pair(site) else (site, None) for name, site in named.items()}


def _arrays_of(images: Any, labels: Any) -> Arrays:
    if labels is None and _is_pair(images):
        images, labels = images
    if hasattr(images, "batch_size") and hasattr(images, "dataset"):
        raise UsageError("expected a dataset, got a DataLoader; pass its .dataset, because agon draws the batches")
    if _is_array(images):
        arrays = {"images": as_array(images)}
    elif not is_path(images) and (isinstance(images, Iterable) or hasattr(images, "__getitem__")):
        arrays = _read_dataset(images, labels if isinstance(labels, str) else None)
    else:
        raise DataError(f"expected an array or a dataset as images, got {type(images).__name__}")
    if isinstance(labels, str) and labels == "none" or labels is not None and not isinstance(labels, str):
        arrays = {"images": arrays["images"]}
        if not isinstance(labels, str):
            arrays["labels"] = as_array(labels)
    elif labels is not None and "labels" not in arrays:
        raise UsageError(f"labels is {labels!r}, but the data have no columns; expected an array [N]")
    return arrays


def _read_dataset(dataset: Any, label_column: str | None) -> Arrays:
    """Read each item once: an image, a pair (image, label), or a dict of columns."""
    features = getattr(dataset, "features", None)
    features = features if isinstance(features, Mapping) else {}
    indexed = hasattr(dataset, "__len__") and not isinstance(dataset, Iterable)
    images: list[np.ndarray] = []
    labels: list[np.ndarray] = []
    columns: list[str] = []
    for item in (dataset[i] for i in range(len(dataset))) if indexed else dataset:
        if isinstance(item, Mapping):
            columns = columns or _choose_columns(item, features, label_column)
            item = tuple(item[name] for name in columns)
        elif not isinstance(item, tuple) and not (isinstance(item, list) and len(item) == 2 and np.ndim(item[0]) > np.ndim(item[1])):
            item = (item,)
        if len(item) not in (1, 2):
            raise DataError(f"expected an image or (image, label) as item {len(images)}, got {len(item)} values")
        images.append(_pixels(item[0]))
        labels += map(as_array, item[1:])
    if not images:
        raise DataError("expected at least one sample, got an empty dataset")
    shapes = {image.shape for image in images}
    if len(shapes) == 2 and (*min(shapes, key=len), 3) in shapes:  # Gray images among RGB ones.
        images = [np.dstack([image] * 3) if image.ndim == 2 else image for image in images]
    arrays = {"images": _stack(images, "image")}
    if labels:
        arrays["labels"] = _stack(labels, "label")
        names = getattr(features.get(columns[1]), "names", None) if columns else getattr(dataset, "classes", None)
        if isinstance(names, list) and arrays["labels"].dtype.kind in "iu":
            arrays["class_names"] = np.array(names, str)
    return arrays


def _choose_columns(row: Mapping[str, Any], features: Mapping[str, Any], label_column: str | None) -> list[str]:
    """Return the column of images and, if there is one, that of labels: by their types, or else by their usual names."""
    def find(feature: str, *usual: str) -> list[str]:
        return [name for name in row if type(features.get(name)).__name__ == feature] or [name for name in row if name in usual]

    images = find("Image", "image", "images", "img", "pixel_values", "x")
    if len(images) != 1:
        raise DataError(f"expected one column of images, found {images or 'none'} among {list(row)}; remove the others, or rename it to 'image'")
    labels = find("ClassLabel", "label", "labels", "target", "y") if label_column is None else [label_column]
    if labels == ["none"]:
        return images
    if len(labels) > 1 or not set(labels) <= set(row) or not labels and len(row) > 1:
        raise DataError(f"expected one column of labels among {list(row)}; choose it with labels='NAME', or pass labels='none'")
    return images + labels


def _pixels(image: Any) -> np.ndarray:
    if hasattr(image, "getbands") and image.mode not in ("L", "RGB", "RGBA", "F") and not image.mode.startswith("I"):
        transparent = "A" in image.mode or "transparency" in image.info  # Pillow's palettes and other color spaces.
        image = image.convert("RGBA" if transparent else "L" if image.mode == "1" else "RGB")
    return as_array(image).copy()  # A dataset may reuse its buffer.


def _stack(arrays: list[np.ndarray], what: str) -> np.ndarray:
    first = arrays[0]
    for index, array in enumerate(arrays):
        if array.shape != first.shape or what == "image" and array.dtype != first.dtype:
            raise DataError(f"expected every {what} to be {first.dtype} {list(first.shape)} like the first, found {array.dtype} "
                            f"{list(array.shape)} in item {index}; convert them to one size and type, with a transform or map()")
    return as_array(arrays)
