#!/usr/bin/env python3
"""Runs the recipes of docs/how-to/multi-gpu.md under a real one-node SLURM, torchrun and MPICH's mpiexec, and under
imitations of their variables. Usage: launchers_test.py BUILD"""
import getpass
import json
import os
import shlex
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
MPIEXEC = "mpiexec.mpich"
TORCH_PYTHON = "/usr/bin/python3"
os.environ["PATH"] += ":/usr/sbin"
os.environ.update(OMPI_ALLOW_RUN_AS_ROOT="1", OMPI_ALLOW_RUN_AS_ROOT_CONFIRM="1")
needs_slurm = unittest.skipUnless(shutil.which("slurmd") and os.getuid() == 0, "needs root and the packages slurmd and slurmctld")
needs_mpich = unittest.skipUnless(shutil.which(MPIEXEC), "needs the package mpich")
needs_mpi = unittest.skipUnless(shutil.which("mpirun") and (Path(AGON).parents[1] / "lib/libagon_mpi.so").exists(), "this build has no MPI")


def srun_variables(rank, size):
    """Returns what srun sets with the plugin pmi2."""
    return {"SLURM_JOB_ID": 1, "SLURM_STEP_ID": 0, "SLURM_NTASKS": size, "SLURM_STEP_NUM_TASKS": size, "SLURM_PROCID": rank,
            "PMI_SIZE": size, "PMI_RANK": rank}


def with_variables(variables, *command):
    return ["env", *(f"{name}={value}" for name, value in variables.items()), *command]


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

    def assert_refused(self, message, *launcher):
        done = subprocess.run([*launcher, *TRAIN, "--out", "refused"], cwd=self.folder, env=self.environment, capture_output=True,
                              text=True, timeout=90)
        self.assertEqual(done.returncode, 2, done.stderr)
        self.assertRegex(done.stderr, message)
        self.assertFalse((self.folder / "refused").exists())

    def rendezvous(self):
        return {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": reserve_port(2)}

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

    def assert_distributed(self, run, transport="grpc"):
        alone, found = (json.loads((self.folder / name / "summary.json").read_text()) for name in ("alone", run))
        self.assertEqual(found["transport"], transport, run)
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
            "ProctrackType": "proctrack/linuxproc", "MpiDefault": "pmi2", "SlurmdParameters": "config_overrides",
            "CommunicationParameters": "NoAddrCache", "SchedulerParameters": "batch_sched_delay=0",
            "NodeName": f"{host} NodeAddr=127.0.0.1 CPUs={cpus}", "PartitionName": "all Nodes=ALL Default=YES"}
        (folder / "slurm.conf").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        self.environment["SLURM_CONF"] = str(folder / "slurm.conf")
        self.start("slurmctld", "-D")
        self.start("slurmd", "-D")
        state = ["sinfo", "--noheader", "--format=%T"]
        self.wait_until(lambda: subprocess.run(state, env=self.environment, capture_output=True, text=True, timeout=30).stdout == "idle\n", "slurmd")

    def torchrun(self, nodes, processes):
        """Returns the words that start torchrun."""
        if subprocess.run([TORCH_PYTHON, "-c", "import importlib.util as u; assert u.find_spec('torch')"], capture_output=True).returncode:
            self.skipTest("needs the package python3-torch")
        store = ["--rdzv_endpoint", f"localhost:{reserve_port(2)}"]
        probe = subprocess.run([TORCH_PYTHON, "-c", "import torch; torch.distributed.TCPStore('localhost', 0, 1, True)"], capture_output=True, timeout=90)
        if b"without libuv" in probe.stderr:  # Debian 13's torchrun cannot use its own TCP store.
            store = ["--rdzv_conf", "store_type=file", "--rdzv_endpoint", self.folder / "store", "--local_addr", "localhost"]
            self.environment["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        # With Python 3.11, PyTorch 1.13 cannot parse its own defaults of --redirects and --tee.
        return [TORCH_PYTHON, "-m", "torch.distributed.run", "--nnodes", str(nodes), "--nproc_per_node", str(processes),
                "--rdzv_backend", "c10d", *store, "--redirects", "1", "--tee", "1", "--no_python"]

    @needs_slurm
    def test_slurm(self):
        self.start_slurm(cpus=3)
        train = shlex.join(TRAIN)
        (self.folder / "job").write_text(f"""#!/bin/sh -e
export MASTER_ADDR=$(hostname) MASTER_PORT={reserve_port()}
srun --ntasks=3 --no-kill {train} --out pmi2
srun --ntasks=3 --mpi=none {train} --out none
{train} --out without-srun
""")
        self.run_command("sbatch", "--wait", "--ntasks=3", "--output=job.log", "job")
        self.assert_distributed("pmi2")
        self.assert_distributed("none")
        self.assertIn("the SLURM job has 3 tasks, but this program was not started by srun", (self.folder / "job.log").read_text())
        self.assert_refused("srun has started 2 processes.*export MASTER_ADDR.*agon launch --ranks 1 --", "srun", "--ntasks=2")
        self.assert_refused("srun has started 2 processes.*WORLD_SIZE is 3", *with_variables({"WORLD_SIZE": 3}, "srun", "--ntasks=2"))

    @needs_slurm
    @needs_mpich
    @needs_mpi
    def test_slurm_around_other_launchers(self):
        self.start_slurm(cpus=3)
        agon, train, launched = shlex.quote(AGON), shlex.join(TRAIN), shlex.join(TRAIN[1:])
        (self.folder / "job").write_text(f"""#!/bin/sh -e
mpirun -n 2 {train} --out mpirun
srun --ntasks=1 mpirun --oversubscribe -n 2 {train} --out srun-mpirun
{agon} launch --ranks 4 -- {launched} --out launch
srun --ntasks=1 {agon} launch --ranks 2 --over grpc -- {launched} --out srun-launch
srun --ntasks=2 sh -c '"$0" launch --ranks 1 -- {launched} --out separate-$SLURM_PROCID' {agon}
MASTER_ADDR=127.0.0.1 MASTER_PORT={reserve_port()} {MPIEXEC} -launcher slurm -n 3 {train} --out mpiexec
""")
        self.run_command("sbatch", "--wait", "--ntasks=3", "--output=job.log", "job")
        self.run_command("srun", "--ntasks=2", *self.torchrun(nodes=2, processes=2), *TRAIN, "--out", "torchrun")
        for run, transport in {"mpirun": "mpi", "srun-mpirun": "mpi", "launch": "mpi", "srun-launch": "grpc", "separate-0": "local",
                               "separate-1": "local", "mpiexec": "grpc", "torchrun": "grpc"}.items():
            self.assert_distributed(run, transport)

    def test_torchrun(self):
        self.run_command(*self.torchrun(nodes=1, processes=3), *TRAIN, "--out", "torchrun")
        self.assert_distributed("torchrun")

    @needs_mpich
    def test_mpich(self):
        self.assertNotIn("HYDRA", self.run_command("mpirun", "--version"), "expected Open MPI to remain the default")
        self.assert_refused("mpiexec has started 3 processes.*export MASTER_ADDR", MPIEXEC, "-n", "3")
        self.assert_refused("does not state how many", MPIEXEC, "-pmi-port", "-n", "2")
        self.run_command(*with_variables(self.rendezvous(), MPIEXEC, "-n", "3", *TRAIN, "--out", "mpiexec"))
        self.assert_distributed("mpiexec")

    def test_variables_of_the_innermost_launcher_count(self):
        inner = {"RANK": "{rank}", "WORLD_SIZE": 2, "LOCAL_RANK": "{rank}"}
        torchrun = {**inner, "TORCHELASTIC_RUN_ID": "id"}
        for name, variables in {
                "srun": srun_variables("{rank}", 2),
                "copied": {**srun_variables("{rank}", 2), **inner},
                "srun-torchrun": {**srun_variables(0, 1), **torchrun},
                "mpirun-torchrun": {"OMPI_COMM_WORLD_SIZE": 2, "OMPI_COMM_WORLD_RANK": "{rank}", **torchrun},
                "srun-mpiexec": {**srun_variables(0, 3), "PMI_SIZE": 2, "PMI_RANK": "{rank}", "MPI_LOCALNRANKS": 2}}.items():
            command = shlex.join(with_variables({**variables, **self.rendezvous()}, *TRAIN, "--out", name))
            self.run_command("sh", "-ec", f"{command.format(rank=1)} & {command.format(rank=0)}; wait $!")
            self.assert_distributed(name)

    def test_variables_never_let_one_of_several_train_alone(self):
        srun, address = srun_variables(0, 2), self.rendezvous()
        for variables, message in [
                (srun, "srun has started 2 processes.*MASTER_ADDR is not set"),
                ({"RANK": 0, "WORLD_SIZE": 2}, "WORLD_SIZE is 2.*MASTER_ADDR is not set"),
                ({**srun, "MASTER_ADDR": "127.0.0.1"}, "not MASTER_PORT"),
                ({**srun, **address, "PMI_SIZE": 3}, "disagree.*PMI_SIZE is 3"),
                ({**srun, **address, "WORLD_SIZE": 1}, "disagree.*unset WORLD_SIZE"),
                ({**srun, **address, "RANK": 0, "WORLD_SIZE": 4}, "disagree.*unset RANK and WORLD_SIZE"),
                ({**srun, **address, "RANK": 0, "WORLD_SIZE": 1, "LOCAL_RANK": 0}, "disagree"),
                ({**srun, "RANK": 0, "WORLD_SIZE": 1, "TORCHELASTIC_RUN_ID": "id"}, "disagree.*torchrun has started 1 process"),
                ({**srun, "SLURM_PROCID": 2}, "SLURM_PROCID is .2., expected a number from 0 to 1"),
                ({"PMIX_RANK": 1}, "does not state how many")]:
            with self.subTest(variables):
                self.assert_refused(message, *with_variables(variables))

    @needs_mpi
    def test_variables_must_agree_with_mpi(self):
        self.assert_refused("the launcher and MPI disagree", *with_variables({"OMPI_COMM_WORLD_SIZE": 2, "OMPI_COMM_WORLD_RANK": 0}))
        copy = 'RANK=$OMPI_COMM_WORLD_RANK WORLD_SIZE=$OMPI_COMM_WORLD_SIZE exec "$@"'
        self.run_command("mpirun", "--oversubscribe", "-n", "2", "sh", "-c", copy, "sh", *TRAIN, "--out", "copied")
        self.assert_distributed("copied", "mpi")

    @needs_mpi
    def test_variables_of_outer_launchers_do_not_reach_agon_launch(self):
        outer = {**srun_variables(1, 4), "RANK": 3, "WORLD_SIZE": 8, "TORCHELASTIC_RUN_ID": "id"}
        for ranks, over, transport in (2, "mpi", "mpi"), (2, "grpc", "grpc"), (1, "mpi", "local"):
            self.run_command(*with_variables(outer, AGON, "launch", "--ranks", str(ranks), "--over", over, "--", *TRAIN[1:], "--out", transport))
            self.assert_distributed(transport, transport)


if __name__ == "__main__":
    unittest.main()
