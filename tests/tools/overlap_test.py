#!/usr/bin/env python3
"""algorithm.overlap over sites: the next batch travels before the feedback on this one, with unchanged results.

    overlap_test.py BUILD [TEST...]     a folder with bin/agon
"""
import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
import unittest

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "../support"))
from ports import reserve_port

BUILD = os.path.abspath(sys.argv.pop(1))
LIMIT = 120  # seconds for anything
RUN = "md-gan-ring-mlp --json --set algorithm.overlap=true algorithm.swap_epochs=0 run.evaluate_every=0 run.threads=1 world.timeout=300"
if not os.path.exists(os.path.join(BUILD, "lib", "libagon_grpc.so")):
    print("skipped: this build has no gRPC plugin")
    sys.exit(77)


class Overlap(unittest.TestCase):
    def start(self, command):
        process = subprocess.Popen([os.path.join(BUILD, "bin", "agon"), *command.split()], stdout=subprocess.PIPE,
                                   stderr=subprocess.PIPE, text=True)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return process

    def finish(self, process):
        out, err = process.communicate(timeout=LIMIT)
        self.assertEqual(process.returncode, 0, err)
        return out

    def test_second_batch_arrives_while_the_first_feedback_is_held_up(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        os.chdir(folder.name)
        os.environ.update(AGON_CACHE=f"{folder.name}/cache", XDG_STATE_HOME=f"{folder.name}/state", CUDA_VISIBLE_DEVICES="")
        os.mkdir("sites")
        self.finish(self.start("data synth ring sites/a.safetensors --count 4000"))
        # Two batches of labeled points outweigh one batch and all other messages, and fit into HTTP/2's first window.
        batch, point_bytes = 2000, 12
        run = f"{RUN} run.iterations=4 algorithm.batch_size={batch} algorithm.kappa=1 gan.conditional=yes"
        port = reserve_port()
        server = self.start(f"serve {run} --sites 1 --listen 127.0.0.1:{port} --out run")
        for _ in range(20 * LIMIT):
            with socket.socket() as probe:
                if server.poll() is not None or probe.connect_ex(("127.0.0.1", port)) == 0:
                    break
            time.sleep(0.05)
        listener = socket.create_server(("127.0.0.1", 0))
        listener.settimeout(LIMIT)
        site = self.start(f"join 127.0.0.1:{listener.getsockname()[1]} --data sites/a.safetensors --trust-server --name a")
        two_batches, held = threading.Event(), []

        def copy(source, target, upstream):
            total = 0
            with contextlib.suppress(OSError):
                while data := source.recv(65536):
                    total += len(data)
                    if upstream and total > batch * 8 and not held:  # the end of the first feedback, at the latest
                        held.append(two_batches.wait(LIMIT / 2))
                    if not upstream and total > 2 * batch * point_bytes:
                        two_batches.set()
                    target.sendall(data)
                target.shutdown(socket.SHUT_WR)

        with listener, listener.accept()[0] as near, socket.create_connection(("127.0.0.1", port)) as far:
            for direction in ((near, far, True), (far, near, False)):
                threading.Thread(target=copy, args=direction, daemon=True).start()
            served = json.loads(self.finish(server))
            self.finish(site)
        self.assertEqual(held, [True])
        alone = json.loads(self.finish(self.start(f"train {run} data.sites=sites --out alone")))
        for key in ("weights_hash", "traffic", "seconds_simulated"):
            self.assertEqual(served[key], alone[key], key)


unittest.main()
