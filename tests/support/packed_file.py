"""Reads and writes safetensors files with NumPy alone, independently of agon."""
import json
import struct
from pathlib import Path

import numpy as np

DTYPES = {"U8": "u1", "I32": "<i4", "I64": "<i8", "F32": "<f4"}


def read_packed(path):
    """Returns the metadata and the tensors of the file, by name."""
    data = Path(path).read_bytes()
    start = 8 + struct.unpack_from("<Q", data)[0]
    header = json.loads(data[8:start])
    return header.pop("__metadata__") | {
        name: np.frombuffer(data[start:][slice(*one["data_offsets"])], DTYPES[one["dtype"]]).reshape(one["shape"])
        for name, one in header.items()}


def packed(contents):
    """Returns the bytes of a file with `contents` as read_packed() returns them: text is metadata, and arrays are tensors."""
    metadata = {key: value for key, value in contents.items() if isinstance(value, str)}
    header, data = {"__metadata__": metadata} if metadata else {}, b""
    for name, tensor in contents.items():
        if name not in metadata:
            dtype = next(key for key in DTYPES if tensor.dtype == DTYPES[key])
            header[name] = {"dtype": dtype, "shape": tensor.shape, "data_offsets": [len(data), len(data) + tensor.nbytes]}
            data += tensor.tobytes()
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    return struct.pack("<Q", len(text)) + text + data
