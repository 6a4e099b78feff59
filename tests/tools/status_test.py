#!/usr/bin/env python3
"""agon status, --metrics with a real Prometheus, and reports of servers and sites.

    status_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: a plugin or Prometheus is missing
"""
import contextlib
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
import unittest.mock
import urllib.parse
import urllib.request
from pathlib import Path

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "../support"))
from ports import reserve_port

BUILD = Path(sys.argv.pop(1)).resolve()
if not shutil.which("promtool") or not all((BUILD / f"lib/libagon_{kind}.so").exists() for kind in ("grpc", "prometheus")):
    print("skipped: needs Prometheus, and the gRPC and prometheus plugins")
    sys.exit(77)
PACED = Path(__file__).resolve().parents[1] / "support/paced"
LIMIT = 60  # seconds for anything to happen
SMALL = """
run = {threads = 1, evaluate_every = 0, sample_every = 0, iterations = 10000000, log_every = 20}
algorithm = {batch_size = 8}
generator = {layers = ["linear 16", "relu", "linear 2"]}
discriminator = {layers = ["linear 16", "leaky_relu 0.2", "linear heads"]}
"""


def get(port, path, host="127.0.0.1"):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{host}:{port}{path}", timeout=LIMIT) as response:
        return response.read().decode()


def metrics(port):
    lines = (line.rpartition(" ") for line in get(port, "/metrics").splitlines() if line.startswith("agon_"))
    return {name: float(value) for name, _, value in lines}


def site_states(status):
    return {site["name"]: site["state"] for site in status["sites"]}


class StatusTest(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(folder.name)
        os.environ.update(AGON_CACHE=f"{folder.name}/cache", XDG_STATE_HOME=f"{folder.name}/state", CUDA_VISIBLE_DEVICES="")
        Path("small.toml").write_text(SMALL)
        self.address = f"127.0.0.1:{reserve_port()}"
        self.agon("data synth ring a.safetensors --count 400")

    def start(self, command, program=BUILD / "bin/agon", log="log", prefix=()):
        with open(log, "a") as file:
            process = subprocess.Popen([*prefix, program, *shlex.split(command)], stdout=file, stderr=file)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return process

    def agon(self, command, code=0):
        done = subprocess.run([BUILD / "bin/agon", *shlex.split(command)], capture_output=True, text=True, timeout=LIMIT)
        self.assertEqual(done.returncode, code, done.stderr)
        return done.stdout + done.stderr

    def until(self, read, condition):
        """Returns the first result of read() that meets the condition."""
        deadline, value = time.monotonic() + LIMIT, None
        while time.monotonic() < deadline:
            with contextlib.suppress(OSError, AssertionError):
                if condition(value := read()):
                    return value
            time.sleep(0.1)
        self.fail(f"timed out at {value}\n{Path('log').read_text()}")

    def status(self, folder, condition=None):
        def read():
            return json.loads(self.agon(f"status {folder} --json"))
        return self.until(read, condition) if condition else read()

    def report(self, folder):
        self.agon(f"report {folder} --out report.html")
        return Path("report.html").read_text()

    def test_sees_a_killed_run_without_file_locks(self):
        os.symlink(BUILD / "lib/libfile_faults.so", "faults.so")  # LD_PRELOAD does not allow spaces.
        with unittest.mock.patch.dict(os.environ, LD_PRELOAD=os.path.abspath("faults.so"), FILE_FAULTS_KIND="unlocked", FILE_FAULTS_IN=os.getcwd()):
            process = self.start("train small.toml --data a.safetensors --workers 2 --out run")
            self.status("run", lambda now: now["state"] == "training")
            process.kill()
            os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
            self.assertEqual(self.status("run")["state"], "killed")
            Path("run/status.lock").write_text("another-machine 7 100")
            self.assertEqual(self.status("run")["state"], "training")
            os.utime("run/status.lock", (0, time.time() - 121))
            self.assertEqual(self.status("run")["state"], "killed")

    def test_tells_live_killed_interrupted_and_finished_runs_apart(self):
        self.assertIn("is not a run folder", self.agon("status run", code=3))
        train = "train small.toml --data a.safetensors --workers 2 --out run --resume"
        process = self.start(train)
        status = self.status("run", lambda now: now["seconds_left"])
        self.assertEqual((status["state"], status["live"], status["iterations"]), ("training", True, 10_000_000))
        self.assertGreater(status["traffic_bytes"], 0)
        process.kill()
        process.wait()
        status = self.status("run")
        self.assertEqual((status["state"], status["live"], status["seconds_left"]), ("killed", False, None))
        process = self.start(train)
        self.status("run", lambda now: now["state"] == "training" and now["iteration"] > 0)
        process.terminate()
        self.assertEqual(process.wait(LIMIT), 143)
        status, summary = self.status("run"), json.loads(Path("run/summary.json").read_text())
        self.assertEqual((status["state"], status["iteration"]), ("interrupted", summary["iterations"]))
        self.assertIn(f"unfinished: it has had {summary['iterations']:,} of", self.agon("sample run --count 1 --out s.npy"))
        end = status["iteration"] + 5
        self.agon(f"{train} --iterations {end}")
        self.assertNotIn("unfinished", self.agon("sample run --count 1 --out s.npy"))
        self.assertRegex(self.agon("status run"), rf"state +finished\n(.*\n)*progress +{end:,} of {end:,} iterations \(100%\)")
        status = self.status("run")
        os.remove("run/status.json")  # as in the folder of a program of one's own
        for key in "state", "iteration", "iterations", "traffic_bytes", "algorithm":
            self.assertEqual(self.status("run")[key], status[key], key)
        os.remove("a.safetensors")
        page = self.report("run")
        self.assertIn("a plan needs the data", page)
        self.assertNotIn("--data", page.partition("All settings")[0])

    def test_failures_are_recorded_and_a_failed_write_stops_nothing(self):
        train = "train small.toml --data a.safetensors --iterations 40"
        self.agon(f"{train} --out diverged --set gan.loss=least-squares "
                  "discriminator.optimizer=sgd discriminator.learning_rate=1000", code=4)
        status = self.status("diverged")
        self.assertEqual(status["state"], "failed")
        self.assertIn("diverged", status["error"])
        os.makedirs("run/status.json")
        self.assertIn("agon status does not describe this run", self.agon(f"{train} --out run"))
        self.assertEqual(json.loads(Path("run/summary.json").read_text())["iterations"], 40)
        os.remove("diverged/status.lock")
        os.mkfifo("diverged/status.lock")
        self.assertIn("found a pipe", self.agon("status diverged", code=3))
        os.remove("diverged/status.lock")
        os.remove("diverged/status.json")
        Path("diverged/summary.json").write_text('{"scores":' + "[" * 200_000 + "]" * 200_000 + "}")
        self.agon("status diverged", code=3)

    def test_a_waiting_server_names_its_sites(self):
        serve = f"serve small.toml --sites 2 --listen {self.address} --out run"
        self.agon("certificates keys --sites 2")
        for flags, awaited in (("", "2 more"), ("--allow x,y,z", "2 of x, y and z"),
                               ("--cert keys/server.crt --key keys/server.key --ca keys/ca.crt", "site-1 and site-2")):
            server = self.start(f"{serve} {flags}")  # The status that a killed server leaves does not occupy the folder.
            self.until(lambda: self.agon("status run"), lambda text: f"awaited    {awaited}\n" in text)
            self.assertIn(awaited, self.report("run"))
            if flags:
                self.assertIn(f"waiting for 2 sites at {self.address}: {awaited}\n", Path("log").read_text())
            server.kill()
            server.wait()
            self.assertEqual(self.status("run")["state"], "killed")
        self.assertIn("expected PORT or HOST:PORT", self.agon(f"{serve} --metrics nine", code=2))
        with socket.create_server(("127.0.0.1", 0)) as taken:
            self.assertIn("(--metrics)", self.agon(f"{serve} --metrics {taken.getsockname()[1]}", code=2))

    def test_prometheus_follows_a_run_that_loses_a_site(self):
        at_server, at_site, at_prometheus = reserve_port(), reserve_port(), reserve_port()
        Path("prometheus.yml").write_text(json.dumps({"global": {"scrape_interval": "500ms"}, "scrape_configs": [
            {"job_name": "agon", "static_configs": [{"targets": [f"127.0.0.1:{at_server}", f"127.0.0.1:{at_site}"]}]}]}))
        self.start(f"--config.file=prometheus.yml --storage.tsdb.path=tsdb --web.listen-address=127.0.0.1:{at_prometheus}",
                   program="prometheus", log="prometheus.log")
        join = f"join {self.address} --data a.safetensors --trust-server --threads 1"
        north = self.start(f"{join} --name north --out north --metrics {at_site}")
        self.status("north", lambda now: now["state"] == "connecting")
        self.assertIn('agon_state{state="connecting"} 1', get(at_site, "/healthz"))
        with self.assertRaises(OSError):  # A bare port is bound to one address only.
            get(at_site, "/healthz", host="127.0.0.2")
        serve = f"serve small.toml --sites 2 --listen {self.address} --out run"
        server = self.start(f"{serve} --allow north,south --metrics {at_server}", prefix=[PACED])
        self.status("run", lambda now: site_states(now) == {"north": "connected", "south": "awaited"})
        self.status("north", lambda now: now["state"] == "waiting")
        self.assertIn("still awaiting south\n", Path("log").read_text())

        south = self.start(f"{join} --name south --out south")
        self.status("run", lambda now: now["seconds_left"] and set(site_states(now).values()) == {"connected"})
        self.status("north", lambda now: now["seconds_left"])
        for port in at_server, at_site:
            subprocess.run(["promtool", "check", "metrics"], input=get(port, "/metrics"), text=True, check=True, timeout=LIMIT)
        self.assertEqual({name.partition("{")[0] for name in metrics(at_site)}, {  # nothing that is computed from samples
            "agon_state", "agon_info", "agon_completed_iterations", "agon_planned_iterations", "agon_remaining_seconds",
            "agon_site_connected", "agon_site_sent_bytes_total", "agon_site_received_bytes_total"})
        south.kill()
        self.status("run", lambda now: site_states(now) == {"north": "connected", "south": "lost"})
        self.assertEqual(self.status("south")["state"], "killed")

        def query(text):
            return json.loads(get(at_prometheus, "/api/v1/query?" + urllib.parse.urlencode({"query": text})))["data"]["result"]
        self.until(lambda: [row["metric"]["site"] for row in query("agon_site_connected == 0")], ["south"].__eq__)
        self.until(lambda: query('rate(agon_site_sent_bytes_total{site="north"}[5s]) > 0'), lambda rows: len(rows) == 2)

        server.terminate()
        self.assertEqual((server.wait(LIMIT), north.wait(LIMIT)), (143, 0))
        served, joined = self.status("run"), self.status("north")
        self.assertEqual((served["state"], joined["state"], joined["iteration"]), ("interrupted", "interrupted", served["iteration"]))
        self.assertEqual(joined["sites"], served["sites"][:1])
        self.assertEqual(self.status(f"north/{joined['run_folder']}"), joined)
        page = self.report("run")
        self.assertIn("<td>1 (south)<td>lost", page)
        self.assertIn("Classes: " + ", ".join(served["classes"][:3]), page)
        self.assertEqual(len(served["classes"]), 8)
        self.assertNotIn("No plan", page)
        self.assertRegex(self.report("north"), r"(?s)<td>north<td>disconnected.*batch_size")
        self.start(f"{serve} --resume")  # The names now come from the run.
        status = self.status("run", lambda now: now["state"] == "waiting")
        self.assertEqual((site_states(status), status["iteration"]), ({"north": "awaited", "south": "awaited"}, served["iteration"]))


unittest.main()
