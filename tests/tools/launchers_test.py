#!/usr/bin/env python3
"""Runs the recipes of docs/how-to/multi-gpu.md under a real one-node SLURM and under torchrun. Usage: launchers_test.py BUILD"""
import getpass
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "../support"))
from ports import reserve_port

AGON = str(Path(sys.argv.pop(1)).resolve() / "bin/agon")
TRAIN = [AGON, "train", "md-gan-ring-mlp", "--iterations", "50", "--json", "--quiet"]
os.environ["PATH"] += ":/usr/sbin"


class LaunchersTest(unittest.TestCase):
    def setUp(self):
        self.folder = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.folder)
        self.environment = dict(os.environ)
        self.run_command(*TRAIN, "--out", "alone")

    def run_command(self, *command):
        done = subprocess.run(command, cwd=self.folder, env=self.environment, capture_output=True, text=True, timeout=90)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        return done.stdout

    def start(self, *command):
        with open(self.folder / f"{command[0]}.log", "w") as log:
            process = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)
        self.addCleanup(process.wait, 20)
        self.addCleanup(process.terminate)

    def wait_until(self, condition, daemon):
        deadline = time.monotonic() + 40
        while not condition():
            self.assertLess(time.monotonic(), deadline, (self.folder / f"{daemon}.log").read_text())
            time.sleep(0.2)

    def assert_distributed(self, run):
        alone, found = (json.loads((self.folder / name / "summary.json").read_text()) for name in ("alone", run))
        self.assertEqual(found["transport"], "grpc")
        self.assertEqual(found["weights_hash"], alone["weights_hash"])

    def start_slurm(self, cpus):
        folder, host, user = self.folder, socket.gethostname().split(".")[0], getpass.getuser()
        (folder / "munge.key").write_bytes(os.urandom(128))
        self.start("munged", "--foreground", "--force", f"--socket={folder}/munge", f"--key-file={folder}/munge.key",
                   f"--pid-file={folder}/munge.pid", f"--seed-file={folder}/munge.seed")
        self.wait_until((folder / "munge").exists, "munged")
        settings = {
            "ClusterName": "test", "SlurmctldHost": f"{host}(127.0.0.1)", "SlurmUser": user, "SlurmdUser": user,
            "SlurmctldPort": reserve_port(), "SlurmdPort": reserve_port(), "AuthInfo": f"socket={folder}/munge",
            "StateSaveLocation": folder / "state", "SlurmdSpoolDir": folder / "spool",
            "SlurmctldPidFile": folder / "slurmctld.pid", "SlurmdPidFile": folder / "slurmd.pid",
            "ProctrackType": "proctrack/linuxproc", "MpiDefault": "none", "SlurmdParameters": "config_overrides",
            "CommunicationParameters": "NoAddrCache", "SchedulerParameters": "batch_sched_delay=0",
            "NodeName": f"{host} NodeAddr=127.0.0.1 CPUs={cpus}", "PartitionName": "all Nodes=ALL Default=YES"}
        (folder / "slurm.conf").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        self.environment["SLURM_CONF"] = str(folder / "slurm.conf")
        self.start("slurmctld", "-D")
        self.start("slurmd", "-D")
        state = ["sinfo", "--noheader", "--format=%T"]
        self.wait_until(lambda: subprocess.run(state, env=self.environment, capture_output=True, text=True, timeout=30).stdout == "idle\n", "slurmd")

    @unittest.skipUnless(shutil.which("slurmd") and os.getuid() == 0, "needs root and the packages slurmd and slurmctld")
    def test_slurm(self):
        self.start_slurm(cpus=3)
        train = " ".join(TRAIN)
        (self.folder / "job").write_text(f"""#!/bin/sh -e
export MASTER_ADDR=$(hostname) MASTER_PORT={reserve_port()}
srun --ntasks=3 --no-kill {train} --out srun
{train} --out without-srun
""")
        self.run_command("sbatch", "--wait", "--ntasks=3", "--output=job.log", "job")
        self.assert_distributed("srun")
        self.assertIn("the SLURM job has 3 tasks, but this program was not started by srun", (self.folder / "job.log").read_text())

    def test_torchrun(self):
        python = "/usr/bin/python3"
        if subprocess.run([python, "-c", "import importlib.util as u; assert u.find_spec('torch')"], capture_output=True).returncode:
            self.skipTest("needs the package python3-torch")
        store = ["--rdzv_endpoint", f"localhost:{reserve_port(2)}"]
        probe = subprocess.run([python, "-c", "import torch; torch.distributed.TCPStore('localhost', 0, 1, True)"], capture_output=True, timeout=90)
        if b"without libuv" in probe.stderr:  # Debian 13's torchrun cannot use its own TCP store.
            store = ["--rdzv_conf", "store_type=file", "--rdzv_endpoint", self.folder / "store", "--local_addr", "localhost"]
            self.environment["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        # With Python 3.11, PyTorch 1.13 cannot parse its own defaults of --redirects and --tee.
        self.run_command(python, "-m", "torch.distributed.run", "--nnodes", "1", "--nproc_per_node", "3", "--rdzv_backend", "c10d",
                         *store, "--redirects", "1", "--tee", "1", "--no_python", *TRAIN, "--out", "torchrun")
        self.assert_distributed("torchrun")


if __name__ == "__main__":
    unittest.main()
