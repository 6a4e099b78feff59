#!/usr/bin/env python3
"""Runs tools/examples/own_loop.cpp, an MD-GAN on the engine alone. Usage: own_loop_test.py BUILD"""
import cmath
import collections
import math
import os
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

BUILD = Path(sys.argv.pop(1)).resolve()
PROGRAM = BUILD / "bin/own_loop"
MPI = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1", "OMPI_MCA_rmaps_base_oversubscribe": "1",
       "OMPI_MCA_mpi_yield_when_idle": "1", "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe"}
needs_mpi = unittest.skipUnless(shutil.which("mpirun") and (BUILD / "lib/libagon_mpi.so").exists(), "this build has no MPI")


class OwnLoopTest(unittest.TestCase):
    def setUp(self):
        self.folder = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.folder)

    def train(self, *arguments, ranks=1):
        """Returns the generated points as complex numbers, and the bytes of the saved generator."""
        launcher = ["mpirun", "-n", str(ranks)] if ranks > 1 else []
        environment = {**os.environ, **MPI, "TMPDIR": str(self.folder), "AGON_CUDA_ALGO": "tiles"}
        done = subprocess.run([*launcher, PROGRAM, *arguments], cwd=self.folder, env=environment, capture_output=True, text=True, timeout=300)
        self.assertEqual(done.returncode, 0, done.stderr)
        saved = self.folder / "generator.safetensors"
        weights = saved.read_bytes()
        saved.unlink()
        return [complex(*map(float, line.split())) for line in done.stdout.splitlines()], weights

    def test_learns_every_mode(self):
        corners = [cmath.rect(1, 2 * math.pi * i / 5) for i in range(5)]
        points, _ = self.train("cpu")
        hits = collections.Counter(corner for corner in corners for point in points if abs(point - corner) < 0.2)
        self.assertGreater(sum(hits.values()), 0.7 * len(points), hits)
        self.assertGreater(min(hits[corner] for corner in corners), 0.08 * len(points), hits)

    @needs_mpi
    def test_weights_do_not_depend_on_the_processes(self):
        alone = self.train("cpu", "25")
        self.assertNotEqual(self.train("cpu", "24")[1], alone[1])
        for ranks in (2, 5):  # the server with two workers, and alone
            self.assertEqual(self.train("cpu", "25", ranks=ranks), alone, ranks)

    @needs_mpi
    def test_runs_on_emulated_gpus_with_nccl(self):
        alone = self.train("cuda-emulated", "11")  # one iteration after the first exchange
        self.assertEqual(self.train("cuda-emulated", "11", ranks=3), alone)
        self.assertEqual(len(list(self.folder.glob("agon-nccl-*/rank-2"))), 1, "expected one NCCL communicator")
        for point, on_cpu in zip(alone[0], self.train("cpu", "11")[0], strict=True):
            self.assertLess(abs(point - on_cpu), 0.02)

    def test_links_the_engine_alone(self):
        libraries = subprocess.check_output(["ldd", PROGRAM], text=True)
        self.assertIn("libagon_engine.so", libraries)
        self.assertNotRegex(libraries, r"libagon\.so|libsodium|libssl|libcrypto|libgrpc|libarchive|libjpeg|libpng")


if __name__ == "__main__":
    unittest.main()
