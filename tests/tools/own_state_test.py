#!/usr/bin/env python3
"""What no collective sends stays with its worker. Usage: own_state_test.py BUILD [TEST...]"""
import json
import shutil
import signal
import socket
import sys
import threading
import unittest
from pathlib import Path

import numpy as np

sys.dont_write_bytecode = True
from site_policy_test import PACED, SitesTest, logged_iteration, reserve_port, wait_until  # noqa: E402
from packed_file import read_packed  # noqa: E402

PROGRAM = "own_state_program"
FAILS = "--set 'world.crash=[\"5:1\"]' 'world.join=[\"12:1\"]'"


def constant(path):
    """Returns the value that all weights of a model's file have."""
    (values,) = (np.unique(one) for one in read_packed(path).values() if isinstance(one, np.ndarray))
    (value,) = values
    return value


def mark(worker):
    return 1000.25 + worker


class Relay:
    """Passes connections on to a port of this machine, and records all that the clients send."""

    def __init__(self, address):
        self.target = ("127.0.0.1", int(address.split(":")[1]))
        self.listener = socket.create_server(("127.0.0.1", reserve_port()))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.sent = []
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with self.listener:
            while True:
                try:
                    client = self.listener.accept()[0]
                except OSError:
                    return
                threading.Thread(target=self.connect, args=(client,), daemon=True).start()

    def connect(self, client):
        with client, socket.socket() as server:
            if server.connect_ex(self.target) == 0:
                self.sent.append(record := bytearray())
                threading.Thread(target=self.copy, args=(server, client, bytearray()), daemon=True).start()
                self.copy(client, server, record)

    @staticmethod
    def copy(source, target, record):
        try:
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                record += data
                target.sendall(data)
            target.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass

    def close(self):
        self.listener.shutdown(socket.SHUT_RDWR)

    def has_carried(self, value):
        return any(np.full(4, value, "<f4").tobytes() in record for record in self.sent)


class Simulated(SitesTest):
    def run_program(self, command):
        return self.agon(command, program=PROGRAM).wait()

    def at_sites(self, command, flags="", models=("head", "count")):
        """Trains at three simulated sites, and returns the messages, and each worker's constant in each of the `models`."""
        Path("sites").mkdir(exist_ok=True)
        for name in "abc":
            shutil.copy("a.safetensors", f"sites/{name}.safetensors")
        said = self.run_program(f"{command} --out run --set data.sites=sites {flags}")
        return said, *([constant(f"run/{name}-worker-{n}.safetensors") for n in range(3)] for name in models)

    def test_a_worker_returns_with_its_own_state(self):
        said, heads, counts = self.at_sites("train", FAILS)
        self.assertEqual((heads, counts), ([mark(0), mark(1), mark(2)], [120, 113, 120]))
        self.assertNotIn("afresh", said)
        self.assertEqual(constant("run/head.safetensors"), mark(0))

    def test_also_after_resuming_while_it_is_away_on_other_processes(self):
        self.at_sites("train", FAILS)
        expected = {path.name: path.read_bytes() for path in Path("run").glob("*.safetensors")}
        launch = "launch --ranks {} --over grpc -- train"
        for first, second in ("train", launch.format(4)), (launch.format(4), "train"), (launch.format(2), launch.format(3)):
            shutil.rmtree("run")
            self.run_program(f"{first} --out run --set data.sites=sites run.checkpoint_every=4 run.keep_checkpoints=9 {FAILS}")
            for path in [*Path("run/checkpoints").glob("iteration-*"), *Path("run").glob("*.safetensors")]:
                if not path.name.startswith("iteration-000000008"):
                    path.unlink()
            self.assertIn("resuming from iteration 8", self.run_program(f"{second} --resume --out run"))
            self.assertTrue({path.name: path.read_bytes() for path in Path("run").glob("*.safetensors")} == expected, second)

    def test_a_new_worker_starts_afresh_and_says_so(self):
        said, counts = self.at_sites("train --iterations 9", "--set 'world.join=[\"4:2\"]'", ["count"])
        self.assertIn("worker 2 has no saved state", said)
        self.assertEqual(counts, [109, 109, 105])

    def test_a_shared_model_is_copied(self):
        self.run_program(f"train --out run --iterations 12 --set algorithm.shares_head=true {FAILS}")
        traffic = json.loads(Path("run/summary.json").read_text())["traffic"]
        self.run_program(f"train --out own --iterations 12 {FAILS}")
        self.assertNotEqual(json.loads(Path("own/summary.json").read_text())["traffic"], traffic)
        heads = read_packed("run/checkpoints/iteration-000000012.safetensors")["head (model 2).weights"]
        np.testing.assert_allclose(heads, np.full((3, 64), mark(1)), rtol=1e-6)

    def test_a_run_without_sites_saves_the_first_worker(self):
        self.run_program("train --out run")
        self.assertEqual(sorted(path.stem for path in Path("run").glob("*.safetensors")), ["adapter", "count", "head", "trunk"])
        self.assertEqual(constant("run/head.safetensors"), mark(0))

    def test_the_example_passes_its_check(self):
        self.assertIn("keeps its own state", self.agon("check --data strokes", program="fedper").wait())


class RealSites(SitesTest):
    def serve(self, flags=""):
        return self.agon(f"serve --sites 3 --listen {self.address} --out run --rejoin-delay 0 --iterations 10000000 {flags} "
                         "--set run.log_every=5 run.checkpoint_every=10", [PACED], PROGRAM)

    def join(self, n, flags=""):
        return self.agon(f"join {self.relay.address} --data a.safetensors --name site-{n} --out site-{n} --trust-server {flags}",
                         program=PROGRAM)

    def setUp(self):
        super().setUp()
        self.relay = Relay(self.address)
        self.addCleanup(self.relay.close)

    def train_on(self):
        start = logged_iteration()
        self.assertTrue(wait_until(lambda: logged_iteration() >= start + 30))

    def finish(self, server, sites):
        """Stops the run, and returns the folder of each site."""
        server.child.send_signal(signal.SIGTERM)
        server.wait(128 + signal.SIGTERM)
        for site in sites:
            site.wait()
        return [next(Path(f"site-{n}").glob("*/trunk.safetensors")).parent for n in range(3)]

    def test_a_killed_site_rejoins_with_its_own_head_which_is_never_on_the_wire(self):
        server = self.serve()
        self.assertEqual(self.join(0, "--check --json").result()["outgoing"],
                         ["a copy of the trunk with its optimizer, to a site that rejoins", "the weights of the trunk, to the server",
                          "the weights of the trunk, to the server and other sites"])
        sites = [self.join(n) for n in range(3)]
        self.train_on()
        for n, loses_its_files in (1, False), (2, True):
            sites[n].kill()
            server.wait_for(f"worker {n} lost")
            self.train_on()
            if loses_its_files:
                shutil.rmtree(f"site-{n}")
            if not loses_its_files:  # The site is also absent from the checkpoint that the server resumes.
                server.kill()
                server = self.serve("--resume")
                server.wait_for("site site-0 connected")
            sites[n] = self.join(n)
            sites[n].wait_for("start afresh" if loses_its_files else "continues with its own models and buffers")
            self.train_on()
        sites[0].kill()
        server.wait_for("worker 0 lost")
        sites[0] = self.join(0)
        sites[0].wait_for("continues with its own models and buffers")
        self.train_on()
        folders = self.finish(server, sites)
        self.assertEqual([constant(folder / "head.safetensors") for folder in folders[:2]], [mark(0), mark(1)])
        self.assertLess(abs(read_packed(folders[2] / "head.safetensors")["0.weight"]).max(), 10)
        self.assertEqual({(folder / "trunk.safetensors").read_bytes() for folder in folders}, {Path("run/trunk.safetensors").read_bytes()})
        self.assertEqual([path.name for path in Path("run").glob("*.safetensors")], ["trunk.safetensors"])
        self.assertFalse(any(self.relay.has_carried(mark(n)) for n in range(3)))

    def test_the_relay_sees_a_head_that_is_shared(self):
        server = self.serve("--set algorithm.shares_head=true")
        sites = [self.join(n) for n in range(3)]
        self.train_on()
        self.finish(server, sites)
        self.assertTrue(all(self.relay.has_carried(mark(n)) for n in range(3)))


if __name__ == "__main__":
    unittest.main()
