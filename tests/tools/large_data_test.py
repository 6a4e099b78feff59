#!/usr/bin/env python3
"""Data larger than the heap: converting and training under `ulimit -d`, and what temporary files leave behind.

    large_data_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: no Python with Pillow, NumPy and h5py here

With AGON_FULL_SIZE=1 in the environment, the images have 4 GiB, the limit is 1 GB, and TMPDIR needs 20 GB.
"""
import json
import os
import pathlib
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import unittest
import zipfile

ROOT = os.path.abspath(os.path.join(os.path.dirname(__file__), "../.."))
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(ROOT, "tools", "dev", "lib"))
import interpreter  # noqa: E402

interpreter.require_or_skip("PIL", "numpy", "h5py")
import h5py  # noqa: E402
import numpy as np  # noqa: E402
from PIL import Image  # noqa: E402

BUILD = pathlib.Path(sys.argv.pop(1)).resolve()
DATA, HEAP, SIDE, SECONDS = (4 << 30, 10**9, 128, 1800) if os.environ.get("AGON_FULL_SIZE") else (210 << 20, 200 << 20, 64, 120)
KINDS = 64  # The images repeat, which makes them cheap to write.
COUNT = -(-DATA // (3 * SIDE * SIDE * KINDS)) * KINDS
TRAIN = "train --iterations 2 --workers 1 --device cpu --out run --set run.evaluate_every=0 run.threads=1 run.tflop=0.1"

# Some STRIPES are near duplicates of others, which starts a slow search of all images. IMAGES add gray blocks, and so have none.
STRIPES, IMAGES = np.zeros((2, KINDS, 3, SIDE, SIDE), np.uint8)
MASKS = np.zeros((KINDS, SIDE, SIDE), np.uint8)
for i in range(KINDS):
    random = np.random.default_rng(i)
    STRIPES[i] = random.integers(0, 256, (3, 8, 1)).repeat(SIDE // 8, 1)
    IMAGES[i] = STRIPES[i] // 2 + random.integers(0, 128, (8, 8)).repeat(SIDE // 8, 0).repeat(SIDE // 8, 1)
    MASKS[i, i // 2:i // 2 + 20] = 1


def write_npy(file, kinds, count=COUNT):
    np.lib.format.write_array_header_1_0(file, {"descr": "|u1", "fortran_order": False, "shape": (count, *kinds.shape[1:])})
    for _ in range(count // KINDS):
        file.write(kinds.tobytes())


def write_files(folder, kinds, suffix):
    """Writes each kind of image once, and the others as hard links."""
    os.makedirs(folder)
    for i in range(COUNT):
        if i < KINDS:
            Image.fromarray(kinds[i]).save(f"{folder}/{i:06}{suffix}")
        else:
            os.link(f"{folder}/{i % KINDS:06}{suffix}", f"{folder}/{i:06}{suffix}")


def tensor(path, name):
    """Maps a tensor of bytes in a packed file."""
    with open(path, "rb") as file:
        size = int.from_bytes(file.read(8), "little")
        entry = json.loads(file.read(size))[name]
    return np.memmap(path, np.uint8, "r", 8 + size + entry["data_offsets"][0], tuple(entry["shape"]))


class LargeDataTest(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.addCleanup(os.chdir, ROOT)
        os.chdir(folder.name)
        os.mkdir("tmp")

    def start(self, command, max_file=None):
        def limit():
            os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:2])  # The stacks of threads count as heap.
            resource.setrlimit(resource.RLIMIT_DATA, (HEAP, HEAP))
            if max_file:  # Writes fail as on a full disk.
                resource.setrlimit(resource.RLIMIT_FSIZE, (max_file, max_file))
        process = subprocess.Popen([BUILD / "bin/agon", *command.split()], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
                                   env={**os.environ, "TMPDIR": "tmp", "AGON_CACHE": "cache", "CUDA_VISIBLE_DEVICES": ""}, preexec_fn=limit)
        self.addCleanup(process.__exit__, None, None, None)
        self.addCleanup(process.kill)
        return process

    def agon(self, command, code=0, max_file=None):
        process = self.start(command, max_file)
        log = process.communicate(timeout=SECONDS)[0]
        self.assertEqual(process.returncode, code, log)
        self.assertEqual(os.listdir("tmp"), [])
        return log

    def convert_and_train(self, source, has_masks=False, tolerance=0):
        """Converts `source`, compares some of the training images with the most similar kind, and trains on `source`."""
        self.agon(f"data convert {source} out.safetensors")
        train, test = (tensor(f"{name}.safetensors", "images") for name in ("out", "out-test"))
        self.assertEqual(len(train) + len(test), COUNT)
        for i in [*range(0, len(train), len(train) // 50), -1]:
            kind = np.abs(IMAGES[:, :, SIDE // 16::SIDE // 8, 0].astype(int) - train[i, :, SIDE // 16::SIDE // 8, 0]).sum((1, 2)).argmin()
            self.assertLessEqual(np.abs(train[i].astype(int) - IMAGES[kind]).mean(), tolerance)
            if has_masks:
                np.testing.assert_array_equal(tensor("out.safetensors", "masks")[i], MASKS[kind])
        self.agon(f"{TRAIN} --data {source}")

    def write_hdf5(self, kinds=IMAGES):
        with h5py.File("in.h5", "w") as file:
            images = file.create_dataset("images", (COUNT, *IMAGES.shape[1:]), np.uint8, chunks=(KINDS, *IMAGES.shape[1:]), compression="gzip")
            images[:KINDS] = kinds
            chunk = images.id.read_direct_chunk((0, 0, 0, 0))[1]
            for first in range(KINDS, COUNT, KINDS):
                images.id.write_direct_chunk((first, 0, 0, 0), chunk)

    def test_folder_with_masks(self):
        write_files("in/images", IMAGES.transpose(0, 2, 3, 1), ".jpg")
        write_files("in/masks", MASKS, ".png")
        self.convert_and_train("in", has_masks=True, tolerance=8)

    def test_npy_and_a_packed_file_without_a_test_split(self):
        with open("in.npy", "wb") as file:
            write_npy(file, IMAGES)
        self.convert_and_train("in.npy")
        os.remove("out-test.safetensors")
        self.agon(f"{TRAIN.replace('--out run', '--out packed')} --data out.safetensors")

    def test_compressed_npz_with_masks(self):
        with zipfile.ZipFile("in.npz", "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
            for name, kinds in ("images", IMAGES), ("masks", MASKS):
                with archive.open(f"{name}.npy", "w", force_zip64=True) as file:
                    write_npy(file, kinds)
        self.convert_and_train("in.npz", has_masks=True)

    def test_hdf5(self):
        self.write_hdf5()
        self.convert_and_train("in.h5")

    def test_near_duplicates(self):
        self.write_hdf5(STRIPES)
        self.assertIn("Near duplicates stay on one side", self.agon(f"{TRAIN} --data in.h5"))

    def test_sites_that_each_would_fit(self):
        os.mkdir("sites")
        for site in range(5):
            with open(f"sites/{site}.npy", "wb") as file:
                write_npy(file, IMAGES + site, COUNT // 5 // KINDS * KINDS + KINDS)
        self.agon(f"{TRAIN.replace('--workers 1', '')} data.sites=sites data.path= algorithm.name=md-gan")

    def test_a_full_disk_is_explained_and_leaves_nothing(self):
        self.write_hdf5()
        write_files("in", IMAGES.transpose(0, 2, 3, 1), ".jpg")
        for command in f"{TRAIN} --data in", "data convert in.h5 out.safetensors":
            self.assertRegex(self.agon(command, 4, max_file=1 << 20), r"\(\d+ MB\) in a temporary file in tmp: .*; set TMPDIR to")
        self.assertIn("cannot write out.safetensors", self.agon("data convert in out.safetensors", 4, max_file=1 << 20))
        self.assertEqual(sorted(set(os.listdir()) - {"cache"}), ["in", "in.h5", "tmp"])

    def test_auto_lists_a_folder_once_and_reads_a_deep_image_little_more_often_than_another(self):
        if not shutil.which("strace") or subprocess.run(["strace", "true"], capture_output=True, check=False).returncode != 0:
            self.skipTest("needs strace")
        reads = {}
        for name, scale, dtype in ("shallow", 1, np.uint8), ("deep", 16, np.uint16):
            for i in range(KINDS):
                os.makedirs(f"{name}/class-{i % 2}", exist_ok=True)
                Image.fromarray(IMAGES[i, 0].astype(dtype) * scale).save(f"{name}/class-{i % 2}/{i}.png")
            subprocess.run(["strace", "-f", "-e", "trace=openat", "-o", "calls", BUILD / "bin/agon", "plan", "--data", name, "--set",
                            "discriminator.backbone=none"], check=True, capture_output=True, env={**os.environ, "AGON_CACHE": "cache"})
            opened = [line.split('"')[1].rstrip("/") for line in pathlib.Path("calls").read_text().splitlines() if '"' in line]
            self.assertEqual(opened.count(f"{name}/class-1"), 1)
            self.assertLessEqual(opened.count(name), 4)  # The others check the permission, and look for known formats.
            reads[name] = opened.count(f"{name}/class-1/33.png")
        self.assertEqual(reads["deep"], reads["shallow"] + 2)  # to choose the window, and to check it

    def test_temporary_files_have_no_name_and_a_killed_process_leaves_none(self):
        self.write_hdf5(STRIPES)  # The search keeps the process alive until it is killed.
        process, deadline = self.start("data convert in.h5 out.safetensors"), time.monotonic() + SECONDS
        proc, seen = pathlib.Path(f"/proc/{process.pid}"), {}
        while len(seen) < 2:  # The array, which is decompressed, and then the output.
            self.assertTrue(process.poll() is None and time.monotonic() < deadline, seen)
            time.sleep(0.002)
            for link in (proc / "fd").iterdir():
                try:
                    folder, status = pathlib.Path(os.readlink(link)).parent, link.stat()
                except OSError:  # It has been closed.
                    continue
                if folder.is_relative_to(pathlib.Path.cwd()) and status.st_size > 1 << 20 and not os.path.samestat(status, os.stat("in.h5")):
                    seen[folder.name] = status
        process.send_signal(signal.SIGKILL)
        process.wait(SECONDS)
        self.assertEqual([status.st_nlink for status in seen.values()], [0, 0])
        self.assertEqual(seen["tmp"].st_mode & 0o077, 0)
        self.assertEqual([sorted(os.listdir()), os.listdir("tmp")], [["in.h5", "tmp"], []])


if __name__ == "__main__":
    unittest.main()
