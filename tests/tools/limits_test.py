#!/usr/bin/env python3
"""Exceeds the limits of docs/reference/limits.md, and expects a refusal within a cap on memory and processor time.

    limits_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: no Python with Pillow, NumPy and h5py here
"""
import contextlib
import gzip
import http.server
import io
import json
import os
import re
import resource
import runpy
import struct
import subprocess
import sys
import tarfile
import tempfile
import threading
import unittest
import zipfile
import zlib
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
sys.dont_write_bytecode = True
sys.path[:0] = [str(ROOT / "tools/dev/lib"), str(ROOT / "tests/support")]
import interpreter  # noqa: E402

interpreter.require_or_skip("PIL", "numpy", "h5py", "tifffile")
import h5py  # noqa: E402
import numpy as np  # noqa: E402
import tifffile  # noqa: E402
from packed_file import packed, read_packed  # noqa: E402
from PIL import Image  # noqa: E402

BUILD = Path(sys.argv.pop(1)).absolute()
REFERENCE = runpy.run_path(str(ROOT / "tools/dev/limits-reference"))
LIMITS = {limit.name: limit.values()[-1] for limits in REFERENCE["SECTIONS"].values() for limit in limits}
MEMORY, SECONDS = 400 << 20, 10
RANDOM = np.random.default_rng(0)
# A model of ONNX's limit is larger than the cap, so export_test exceeds that one. The limits of sites are in site_limits_test.py.
TESTED_ELSEWHERE = {"onnx", *(limit.name for limit in REFERENCE["SECTIONS"]["Sites"])}


class Probe(NamedTuple):
    command: Callable[[int], str]  # writes an input that has this many of what is limited, and returns the command
    message: str  # part of the error; {} stands for the limit
    plugin: str = ""
    program: str = "agon"


def put(name: str, contents: str | bytes) -> str:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_bytes(contents.encode() if isinstance(contents, str) else contents)
    return name


def info(name: str, contents: str | bytes) -> str:
    return "data info " + put(name, contents)


def saved(save: Callable[..., object], *arguments: object, **keywords: object) -> bytes:
    """Returns what `save` writes into the file that is its first argument."""
    file = io.BytesIO()
    save(file, *arguments, **keywords)
    return file.getvalue()


def with_axes(count: int) -> bytes:
    """Returns a safetensors file of one byte, which has `count` axes. NumPy allows too few."""
    header = json.dumps({"images": {"dtype": "U8", "shape": [1] * count, "data_offsets": [0, 1]}}).encode()
    return struct.pack("<Q", len(header)) + header + b"\0"


def repacked(contents: dict[str, str | np.ndarray]) -> bytes:
    """Returns a safetensors file of the metadata and the tensors that read_packed() has returned, without their checksums."""
    return packed({key: value for key, value in contents.items() if "checksum" not in key})


def sample(side: int, flags: str) -> str:
    """Returns `agon sample` for a generator of color images of this `side`."""
    layers = [{"layer": "linear", "out_features": 3072, "bias": False}, {"layer": "reshape", "height": 32, "width": 32, "channels": 3},
              {"layer": "interpolate", "size": side}]
    put("model/model.safetensors", packed({"kind": "agon generator", "latent": "4", "classes": "0", "layers": json.dumps(layers),
                                           "0.weight": np.zeros((3072, 4), np.float32)}))
    return f"sample model {flags}"


def plan(settings: str) -> str:
    return "plan " + put("settings.toml", 'extends = "md-gan-ring-mlp"\n' + settings)


def plan_layers(*layers: str) -> str:
    return plan(f"[discriminator]\nlayers = [{', '.join(layers)}, 'linear 1']")


def png(height: int, width: int, size: int) -> bytes:
    """Returns a PNG file of about `size` bytes that claims this many pixels."""
    chunks = {b"IHDR": struct.pack(">IIB4x", width, height, 8), b"IDAT": bytes(max(0, size - 57)), b"IEND": b""}
    return b"\x89PNG\r\n\x1a\n" + b"".join(struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))
                                           for kind, data in chunks.items())


def image(kind: str, **options: object) -> bytes:
    return saved(Image.new("L", (8, 8)).save, kind, **options)


def large_jpeg(ratio: int) -> bytes:
    file = image("JPEG")
    at = file.index(b"\xff\xc0") + 5
    return file[:at] + struct.pack(">HH", len(file), ratio) + file[at + 4:]


def jpeg_with_scans(count: int) -> bytes:
    file = image("JPEG", progressive=True)
    first, second = file.index(b"\xff\xda"), file.index(b"\xff\xc4", file.index(b"\xff\xda"))
    scan = bytearray(file[first:second])
    scan[9] = 0  # A scan of all bits of the DC coefficients may be repeated.
    return file[:first] + scan * count + b"\xff\xd9"


def large_tiff(ratio: int) -> str:
    size = len(saved(tifffile.imwrite, np.zeros((8, 8), np.uint8), compression="zlib", metadata=None))
    tifffile.imwrite("x.tif", np.zeros((8, 8), np.uint8), compression="zlib", metadata=None)
    with tifffile.TiffFile("x.tif", mode="r+b") as file:
        for tag, value in ("ImageWidth", ratio), ("ImageLength", size), ("RowsPerStrip", size):
            file.pages[0].tags[tag].overwrite(value)
    return "data info x.tif"


def nifti(slices: int) -> bytes:
    """Returns a NIfTI-1 file with at least this many `slices` of one pixel."""
    header = bytearray(352)
    struct.pack_into("<i36x8h14xhh2x8ff", header, 0, 348, 4, 1, 1, 1024, -(-slices // 1024), 1, 1, 1, 2, 8, *[1] * 8, 352)
    header[344:348] = b"n+1\0"
    return bytes(header) + bytes(slices + 1024)


def npy(shape: Iterable[int], padding: int = 0) -> bytes:
    """Returns the header of an .npy file, without elements."""
    text = f"{{'descr': '|u1', 'fortran_order': False, 'shape': {tuple(shape)}, }}".ljust(padding).encode() + b"\n"
    return b"\x93NUMPY\2\0" + struct.pack("<I", len(text)) + text


def zip_of(members: dict[str, bytes]) -> bytes:
    def write(file: io.BytesIO) -> None:
        with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
            for name, contents in members.items():
                archive.writestr(name, contents)
    return saved(write)


def bomb(_ratio: int) -> str:
    with zipfile.ZipFile("x.zip", "w", zipfile.ZIP_DEFLATED) as archive, archive.open("0.png", "w") as member:
        for _ in range(257):
            member.write(bytes(1 << 20))
    return "data info x.zip"


def shard(fields: int) -> str:
    with tarfile.open("train-000000.tar", "w") as archive:
        members = {f"{key}.{field}": contents for key in range(3) for field, contents in (("png", image("PNG")), ("cls", b"1"))}
        for name, contents in {**members, **{f"2.field{i}": b"1" for i in range(fields - 2)}}.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(contents)
            archive.addfile(entry, io.BytesIO(contents))
    return "data convert webdataset train-000000.tar out.safetensors"


def hdf5(arrays: int) -> str:
    with h5py.File("x.h5", "w") as file:
        file["0"] = [0]
        for i in range(1, arrays):
            file[str(i)] = file["0"]
    return "data info x.h5"


def arrays(**more: np.ndarray) -> str:
    return info("x.npz", saved(np.savez, images=RANDOM.integers(0, 256, (20, 8, 8), np.uint8), **more))


def image_folder(flags: str = "", name: str = "0.png", **files: str) -> str:
    put(f"images/{name}", image("PNG"))
    for stem, contents in files.items():
        put(f"images/{stem.replace('_', '.')}", contents)
    return f"data info images {flags}"


def statistics(features: int) -> str:
    put("stats.npz", zip_of({"mu.npy": saved(np.save, np.zeros(features)), "sigma.npy": npy((features, features)).replace(b"|u1", b"<f8")}))
    return sample(32, "--data stats.npz --extractor random").replace("sample", "eval")


def wide_extractor(features: int) -> str:
    layers = [f"interpolate size=1,{features}", "flatten", "linear 2"]
    subprocess.run([BUILD / "bin/agon", "extractor", "--data", arrays(labels=np.arange(20) % 2).split()[-1], "--epochs", "1", "--out", "good.safetensors"],
                   check=True, capture_output=True)
    metadata = {key: value for key, value in read_packed("good.safetensors").items() if isinstance(value, str)}
    metadata["card"] = json.dumps({**json.loads(metadata["card"]), "layers": json.dumps(layers)})
    put("wide.safetensors", repacked(metadata | {"2.weight": np.zeros((2, features), np.float32), "2.bias": np.zeros(2, np.float32)}))
    return "eval x.npz --data x.npz --extractor wide.safetensors"


def many_bands(values: int, dtype: type = np.uint8) -> str:
    """Returns a command for a TIFF file whose header claims one strip of more than this many `values`, in 1,024 bands."""
    tifffile.imwrite("x.tif", (256 * RANDOM.random((8, 8, 1024))).astype(dtype), compression="zlib", photometric="minisblack", planarconfig="contig",
                     metadata=None, rowsperstrip=8)
    with tifffile.TiffFile("x.tif", mode="r+b") as file:
        for tag, value in ("ImageWidth", 512), ("ImageLength", values // (512 * 1024) + 1), ("RowsPerStrip", 1024):
            file.pages[0].tags[tag].overwrite(value)
    return "data info x.tif"


def large_volume(side: int, slices: int, flags: str) -> str:
    """Returns a command for a gzipped NIfTI file that claims `slices` of bytes, and is large enough to hold them."""
    header = bytearray(nifti(1)[:352])
    struct.pack_into("<8h", header, 40, 3, side, side, slices, 1, 1, 1, 1)
    return info("x.nii.gz", gzip.compress(header + RANDOM.bytes(side * side * slices // 1000), 1)) + " " + flags


def many_modes(modes: int) -> str:
    subprocess.run([BUILD / "bin/agon", "data", "synth", "ring", "ring.safetensors", "--count", "2000"], check=True, capture_output=True)
    contents = read_packed("ring.safetensors") | {"centers": RANDOM.random((modes, 2), np.float32)}
    return "train md-gan-ring-mlp --iterations 1 --out run --data " + put("x.safetensors", repacked(contents))


def many_cells(cells: int) -> str:
    subprocess.run([BUILD / "bin/agon", *"train md-gan-ring-mlp --iterations 2 --workers 4 --out run --set algorithm.name=lipizzaner".split()],
                   check=True, capture_output=True)
    put("run/config.toml", Path("run/config.toml").read_text().replace("workers = 4", f"workers = {cells}"))
    return "report run --out x.html"


def long_name(size: int) -> str:
    with h5py.File("x.h5", "w") as file:
        file.update(images=RANDOM.integers(0, 256, (20, 8, 8), np.uint8), labels=np.arange(20) % 2, class_names=["a" * size, "b"])
    return "data info x.h5"


def parquet_bomb(_ratio: int) -> str:
    import pyarrow.parquet
    cell = {"bytes": image("PNG") + bytes(4 << 20), "path": "0.png"}
    pyarrow.parquet.write_table(pyarrow.table({"image": [cell] * 10}), "x.parquet", compression="zstd", use_dictionary=False, row_group_size=1)
    return "data info x.parquet"


class SizedFiles(http.server.BaseHTTPRequestHandler):
    """Serves the file NAME of the model SIZE/NAME with SIZE bytes, and its other files with two."""

    def do_HEAD(self) -> int:
        _, size, name, *_, file = self.path.split("/")
        length = int(size) if file == name else 2
        self.send_response(200)
        for header, value in ("Content-Length", length), ("X-Repo-Commit", "a" * 40), ("ETag", '"b"'):
            self.send_header(header, str(value))
        self.end_headers()
        return length

    def do_GET(self) -> None:
        length = self.do_HEAD()
        with contextlib.suppress(ConnectionError):
            for first in range(0, length, 1 << 20):
                self.wfile.write(b"{}".ljust(min(1 << 20, length - first)))

    def log_message(self, *_: object) -> None:
        pass


PROBES = {
    "samples": Probe(lambda n: sample(32, f"--count {n} --out x.npy"), "expected 1 to {:,}"),
    "grid_images": Probe(lambda n: sample(32, f"--count {n} --out x.png"), "at most {:,} images"),
    "grid_side": Probe(lambda n: sample(128, f"--count {n // 130 + 1} --interpolate 2 --out x.png"), "request fewer images"),
    "grid_bytes": Probe(lambda n: sample(256, f"--count {n // (3 * 256 * 256) + 1} --out x.png"), "request fewer images"),
    "nifti_slices": Probe(lambda n: sample(32, f"--count {n} --out x.nii.gz"), "at most {} slices", "nifti"),
    "nifti_bytes": Probe(lambda n: sample(160, f"--count {n // (3 * 160 * 160) + 1} --out x.nii.gz"), "2 GiB for a NIfTI file", "nifti"),
    "webp_side": Probe(lambda n: sample(512, f"--count {(n // 512) ** 2} --interpolate 2 --out x.webp"), "at most {} pixels a side"),
    "size": Probe(lambda n: image_folder(f"--size {n}"), "{}"),
    "synthetic": Probe(lambda n: f"data synth strokes x.safetensors --count {n}", "from 1 to {}"),
    "epochs": Probe(lambda n: f"extractor --data strokes --epochs {n} --out x.safetensors", "at most {} epochs"),
    "ranks": Probe(lambda n: f"launch --ranks {n} -- train", "1 to {}"),
    "runs": Probe(lambda n: "sweep " + put("sweep.toml", f"base = 'md-gan-ring-mlp'\n[grid]\nrun.iterations = {list(range(1, n + 1))}"), "more than {} runs"),
    "certificates": Probe(lambda n: f"certificates folder --sites {n}", "expected 1 to {}"),
    "dashboard_cells": Probe(many_cells, "from 1 to {}"),
    "metrics": Probe(lambda _: "train --out run --set algorithm.mistake=many-metrics", "at most {} metrics", program="faulty_program"),
    "name_bytes": Probe(long_name, "expected short names", "hdf5"),
    "modes": Probe(many_modes, "at most {} modes"),
    "toml_bytes": Probe(lambda n: "plan " + put("x.toml", "#" * n), "at most {}"),
    "toml_nesting": Probe(lambda n: plan("x = " + "[" * n + "]" * n), "more than {} deep"),
    "toml_key": Probe(lambda n: plan("x." * n + "x = 1"), "more than {} parts"),
    "terms": Probe(lambda n: plan(f"gan.terms = {['l1'] * n}"), "expected at most {}"),
    "layers": Probe(lambda n: plan_layers(*["'relu'"] * (n - 1)), "more than {} layers"),
    "random_layers": Probe(lambda n: plan_layers(*["'dropout'"] * n), "more than {} random layers"),
    "layer_inputs": Probe(lambda n: plan_layers("{layer = 'relu', name = 'a'}", f"{{layer = 'add', inputs = {['a'] * n}}}"), "at most {} inputs"),
    "layer_text": Probe(lambda n: plan_layers(repr("relu;".ljust(n - 4) + "relu")), "expected at most {}"),
    "layer_integer": Probe(lambda n: plan_layers(f"'linear {n}'"), "expected at most {}"),
    "layer_values": Probe(lambda n: plan_layers(f"{{layer = 'add', inputs = {[0] * n}}}"), "more than {} layers and arguments"),
    "layer_floats": Probe(lambda n: plan_layers("'reshape height=1 width=2 channels=1'", f"'interpolate size={1 << 16},{(n >> 16) + 1}'", "'flatten'"),
                          "too large"),
    "group_size": Probe(lambda n: plan_layers(f"'minibatch_stddev group_size={n}'"), "expected at most {}"),
    "one_hot_workers": Probe(lambda n: plan_layers(f"'worker_one_hot workers={n}'"), "at most {} workers"),
    "auto_side": Probe(lambda n: "plan --data " + put("x.npy", saved(np.save, RANDOM.integers(0, 256, (20, 8, n), np.uint8))) + f" --size 8x{n}", "{}"),
    "auto_values": Probe(lambda n: "plan --data " + put("x.npy", saved(np.save, RANDOM.random((20, 1, 256, n // 256 + 1), np.float32) * 999)),
                         "at most {} values"),
    "attributes": Probe(lambda n: arrays(attributes=RANDOM.normal(size=(20, n))), "{}"),
    "mask_classes": Probe(lambda n: arrays(masks=np.arange(20 * 64).reshape(20, 8, 8) % n) + " --mask-classes " + ",".join(map(str, range(n))), "{}"),
    "sample_values": Probe(lambda n: info("x.npy", npy((2, n))), "{}"),
    "pattern_parts": Probe(lambda n: image_folder("--images " + "*a" * n), "at most {} parts"),
    "pattern_steps": Probe(lambda _: image_folder("--images " + "*a" * 20 + "b.png", name="a" * 100 + ".png"), "too many wildcards"),
    "table_keys": Probe(lambda n: image_folder(metadata_jsonl=json.dumps({"file_name": "0.png", **{f"k{i}": 0 for i in range(n - 1)}})), "the same few keys"),
    "frame_pixels": Probe(lambda n: info("x.png", png(8192, n // 8192 + 1, 10000)), "at most {} in total"),
    "frames": Probe(lambda n: info("x.nii", nifti(n)), "expected at most {}", "nifti"),
    "png_ratio": Probe(lambda n: info("x.png", png(100, n, 100)), "impossible"),
    "jpeg_ratio": Probe(lambda n: info("x.jpg", large_jpeg(n)), "impossible"),
    "jpeg_scans": Probe(lambda n: info("x.jpg", jpeg_with_scans(n)), "more than {} scans"),
    "tiff_ratio": Probe(large_tiff, "impossible", "tiff"),
    "tiff_bands": Probe(lambda n: info("x.tif", saved(tifffile.imwrite, np.zeros((8, 8, n), np.uint8), photometric="minisblack", planarconfig="contig")),
                        "1025", "tiff"),
    "tiff_strip": Probe(lambda n: many_bands(n // 8, np.float64), "strips or tiles of more than 1 GiB", "tiff"),
    "nifti_volume": Probe(lambda n: large_volume(2048, n // 2048**2 + 1, "--slice-axis 0"), "more than 4 GiB", "nifti"),
    "stack_values": Probe(lambda n: large_volume(2048, 2, f"--depth {n // 2048**2 + 1}"), "at most {} values", "nifti"),
    "parquet_ratio": Probe(parquet_bomb, "more than {} times its size", "parquet"),
    "archive_ratio": Probe(bomb, "more than {} times its size"),
    "archive_depth": Probe(lambda n: info("x.zip", zip_of({"a/" * n + "0.png": image("PNG")})), "{} folders"),
    "webdataset_fields": Probe(shard, "is no WebDataset shard"),
    "npy_header": Probe(lambda n: info("x.npy", npy((1, 1), padding=n) + b"\0"), "a complete header"),
    "npy_axes": Probe(lambda n: info("x.npy", npy([1] * n) + b"\0"), "integers as its shape"),
    "npz_arrays": Probe(lambda n: info("x.npz", zip_of({f"{i}.npy": npy((0,)) for i in range(n)})), "at most {} arrays"),
    "hdf5_arrays": Probe(hdf5, "over {:,}", "hdf5"),
    "safetensors_header": Probe(lambda n: info("x.safetensors", struct.pack("<Q", n) + b"{}".ljust(n)), "claims"),
    "safetensors_axes": Probe(lambda n: info("x.safetensors", with_axes(n)), "at most {} sizes"),
    "json_nesting": Probe(lambda n: image_folder(dataset_json='{"labels": null, "x": ' + "[" * (n - 1) + "]" * (n - 1) + "}"), "not valid JSON"),
    "features": Probe(wide_extractor, "at most {} features"),
    "hub_file": Probe(lambda n: f"plan md-gan-ring-mlp --download {n}/model.safetensors", "more than {} bytes", "curl"),
    "hub_config": Probe(lambda n: f"plan md-gan-ring-mlp --download {n}/config.json", "config.json is too large", "curl"),
    "statistics": Probe(statistics, "{}"),
}


def cap_memory() -> None:
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:2])  # The stacks of threads count as memory.
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY, MEMORY))


def cap() -> None:
    cap_memory()
    resource.setrlimit(resource.RLIMIT_CPU, (SECONDS, SECONDS))


class LimitsTest(unittest.TestCase):
    def test_the_page_is_current(self) -> None:
        self.assertEqual(REFERENCE["PAGE"].read_text(), REFERENCE["page"](), "run tools/dev/limits-reference")
        self.assertEqual(set(LIMITS) - TESTED_ELSEWHERE, set(PROBES))

    def test_each_limit_is_enforced(self) -> None:
        self.addCleanup(os.chdir, ROOT)
        hub = self.enterContext(http.server.ThreadingHTTPServer(("127.0.0.1", 0), SizedFiles))
        threading.Thread(target=hub.serve_forever, daemon=True).start()
        self.addCleanup(hub.shutdown)
        environment = {name: value for name, value in os.environ.items() if not name.startswith("HF_")}
        environment.update(AGON_CACHE="cache", CUDA_VISIBLE_DEVICES="", HF_HOME="hub", HF_ENDPOINT=f"http://127.0.0.1:{hub.server_port}", no_proxy="127.0.0.1")
        in_tiff = "stack_values", Probe(many_bands, "{} values", "tiff")  # The TIFF reader checks this limit too.
        for name, probe in [*PROBES.items(), in_tiff]:
            if probe.plugin and not (BUILD / f"lib/libagon_{probe.plugin}.so").exists():
                continue
            with self.subTest(name), tempfile.TemporaryDirectory() as folder:
                os.chdir(folder)
                result = subprocess.run([BUILD / "bin" / probe.program, *probe.command(LIMITS[name] + 1).split()], capture_output=True, text=True, timeout=120,
                                        preexec_fn=cap, env=environment)
                self.assertIn(result.returncode, (2, 3), result.stderr)
                self.assertIn(probe.message.format(LIMITS[name]), result.stderr)

    def test_a_run_beyond_the_cap_is_told_a_batch_that_fits(self) -> None:
        def agon(*words: str) -> str:
            done = subprocess.run([BUILD / "bin/agon", *words, "md-gan-strokes-mlp", "--device", "cpu", "--iterations", "2", "--set", "run.evaluate_every=0"],
                                  capture_output=True, text=True, timeout=120, preexec_fn=cap_memory)
            self.assertEqual(done.returncode, 0, done.stderr)
            return done.stderr
        (advice,) = re.findall(r"may use only 0.3 GiB; pass (--set) (algorithm.batch_size=\d+)", agon("plan", "--set", "algorithm.batch_size=4000"))
        with tempfile.TemporaryDirectory() as folder:
            self.assertNotIn("may use only", agon("train", *advice, "--out", folder))

    def test_what_the_flags_show_to_be_too_large_is_refused_first(self) -> None:
        self.addCleanup(os.chdir, ROOT)
        os.chdir(self.enterContext(tempfile.TemporaryDirectory()))
        sample(32, "")
        np.save("real.npy", RANDOM.integers(0, 256, (200, 32, 32, 3), np.uint8))

        def error(command: str, code: int) -> str:
            def cap_files() -> None:
                cap()
                resource.setrlimit(resource.RLIMIT_FSIZE, (10**7, 10**7))
            done = subprocess.run([BUILD / "bin/agon", *command.split(), "--device", "cpu"], capture_output=True, text=True, timeout=120, preexec_fn=cap_files)
            self.assertEqual(done.returncode, code, done.stderr)
            return done.stderr
        self.assertIn("use fewer samples", error("eval model --data real.npy --extractor random --samples 200000", 2))
        self.assertIn("lower --samples", error("audit model --data real.npy --extractor none --samples 200000", 2))
        self.assertIn("the models of a checkpoint need", error("train md-gan-strokes-mlp --out run --set run.checkpoint_every=0", 4))
        if (BUILD / "lib/libagon_grpc.so").exists():
            self.assertIn("the models of a checkpoint need", error("launch --ranks 3 --over grpc -- train md-gan-strokes-mlp --out ranks", 4))


if __name__ == "__main__":
    unittest.main()
