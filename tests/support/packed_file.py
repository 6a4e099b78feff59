"""Reads a packed dataset with NumPy alone, independently of agon's reader."""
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
