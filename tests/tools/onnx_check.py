#!/usr/bin/env python3
"""Compares exported networks with agon in ONNX Runtime. Exit code 77: no Python with it here.

    onnx_check.py FOLDER...    the cases that export_test has written (it calls this script)

A folder holds model.onnx, and files of agon's inputs and outputs at several sizes. Those named required-*.npz must fit
the shapes that the model declares; the others are compared if they do.
"""
import sys
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools/dev/lib"))
import interpreter  # noqa: E402

interpreter.require_or_skip("numpy", "onnx", "onnxruntime")
import numpy as np  # noqa: E402
import onnx  # noqa: E402
import onnxruntime  # noqa: E402


def fits(declared, array):
    return len(declared.shape) == array.ndim and all(isinstance(size, str) or size == own for size, own in zip(declared.shape, array.shape))


def compare(session, path):
    arrays = np.load(path)
    inputs = {declared.name: arrays[f"input{i}"] for i, declared in enumerate(session.get_inputs())}
    if not all(map(fits, session.get_inputs(), inputs.values())):
        assert not path.name.startswith("required"), f"{path.name} does not fit {[one.shape for one in session.get_inputs()]}"
        return
    assert len(arrays) == len(inputs) + len(session.get_outputs()), "an input or an output is missing"
    for i, (declared, found) in enumerate(zip(session.get_outputs(), session.run(None, inputs))):
        wanted = arrays[f"output{i}"]
        assert fits(declared, found), f"{path.name}: {declared.name} is declared as {declared.shape}, but has {found.shape}"
        found = found.reshape(*found.shape, 1, 1) if found.ndim == 2 and wanted.ndim == 4 else found
        wanted = wanted.reshape(*wanted.shape, 1, 1) if wanted.ndim == 2 and found.ndim == 4 else wanted
        assert found.shape == wanted.shape, f"{path.name}: expected {wanted.shape} as {declared.name}, got {found.shape}"
        error = np.abs(found - wanted).max()
        assert error < 2e-5 * max(1, np.abs(wanted).max()), f"{path.name}: {declared.name} differs by {error:.1e}"


def check(folder):
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    try:
        onnx.checker.check_model(onnx.load(folder / "model.onnx"), full_check=True)
        session = onnxruntime.InferenceSession(str(folder / "model.onnx"), options)
        assert any(folder.glob("required-*.npz")), "nothing to compare"
        for path in sorted(folder.glob("*.npz")):
            compare(session, path)
    except Exception as error:
        print(f"FAILED {folder.name}: {error}\n  {(folder / 'layers.json').read_text()}")
        return False
    return True


if __name__ == "__main__":
    sys.exit(0 if all([check(Path(folder)) for folder in sys.argv[1:]]) else 1)
