#!/usr/bin/env python3
"""Attacks of a server's operator on a site, with stock programs: consent, limits, admission and audit logs.

    site_policy_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: the build has no gRPC plugin
"""
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "../support"))
from ports import reserve_port

BUILD = Path(sys.argv.pop(1)).resolve()
if not (BUILD / "lib/libagon_grpc.so").exists():
    print("skipped: this build has no gRPC plugin")
    sys.exit(77)
PACED = Path(__file__).resolve().parents[1] / "support/paced"
# A server with this flag is paced, so that its run outlasts LIMIT. A longer run would only slow down `join --check`.
ENDLESS = "--iterations 100000"
LIMIT = 300  # seconds for anything to happen, also under the sanitizers on a busy machine

SMALL = """
run = {threads = 1, evaluate_every = 0, sample_every = 0, iterations = 40, log_every = 20}
algorithm = {batch_size = 8}
generator = {layers = ["linear 16", "relu", "linear 2"]}
discriminator = {layers = ["linear 16", "leaky_relu 0.2", "linear heads"]}
"""


def events(path, name):
    lines = map(json.loads, Path(path).read_text().splitlines()) if os.path.exists(path) else []
    return [line for line in lines if line["event"] == name]


def wait_until(condition):
    deadline = time.monotonic() + LIMIT
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.01)
    return condition()


def logged_iteration():
    """Returns the last iteration in the server's metrics."""
    lines = Path("run/metrics.jsonl").read_text().split("\n")[:-1] if os.path.exists("run/metrics.jsonl") else []
    return json.loads(lines[-1])["iteration"] if lines else 0


class Process:
    """Runs agon in the background, with its output in files."""

    def __init__(self, command, prefix=(), program="agon"):
        self.out, self.err = (tempfile.NamedTemporaryFile(dir=".") for _ in range(2))
        environment = {**os.environ, "XDG_STATE_HOME": os.path.abspath("state"), "AGON_CACHE": os.path.abspath("cache"),
                       "CUDA_VISIBLE_DEVICES": ""}
        self.child = subprocess.Popen([*prefix, BUILD / "bin" / program, *shlex.split(command)], stdout=self.out, stderr=self.err,
                                      env=environment)

    def text(self):
        return Path(self.out.name).read_text() + Path(self.err.name).read_text()

    def wait(self, code=0):
        """Checks the exit code, and returns all that the process printed."""
        assert self.child.wait(LIMIT) == code, f"exit code {self.child.returncode}, expected {code}:\n{self.text()}"
        return self.text()

    def result(self):
        self.wait()
        return json.loads(Path(self.out.name).read_text().splitlines()[-1])

    def wait_for(self, text):
        wait_until(lambda: text in self.text() or self.child.poll() is not None)
        assert text in self.text(), f"expected {text!r}:\n{self.text()}"

    def kill(self):
        self.child.kill()
        self.child.wait()


class SitesTest(unittest.TestCase):
    """Gives each test a folder with two datasets, and a port."""

    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(folder.name)
        self.address = f"127.0.0.1:{reserve_port()}"
        Path("small.toml").write_text(SMALL)
        for seed, name in enumerate("ab", 1):
            self.agon(f"data synth ring {name}.safetensors --count 400 --seed {seed}").wait()

    def agon(self, command, prefix=(), program="agon"):
        process = Process(command, prefix, program)
        for cleanup in process.out.close, process.err.close, process.kill:
            self.addCleanup(cleanup)
        return process

    def serve(self, more="", sites=1, out="run", settings="small.toml"):
        return self.agon(f"serve {settings} --sites {sites} --listen {self.address} --out {out} --json {more}",
                         prefix=[PACED] if ENDLESS in more else [])

    def join(self, more, name="a", data=None):
        return self.agon(f"join {self.address} --data {data or name + '.safetensors'} --name {name} --out {name} {more}")


class SitePolicyTest(SitesTest):
    def test_a_site_must_say_that_it_trusts_its_partners(self):
        self.assertRegex(self.join("").wait(2), "expected --trust-server, because the server and the other sites can learn")
        self.assertIn("requires TLS", self.agon("join example.org:7000 --data a.safetensors --trust-server").wait(2))
        self.assertIn("the server and the other sites can learn", " ".join(self.agon("join --help").wait().split()))

    def test_a_copied_run_id_does_not_carry_consent_to_other_settings(self):
        server = self.serve(ENDLESS)
        site = self.join("--trust-server")
        self.assertTrue(wait_until(logged_iteration))
        server.kill()
        os.mkdir("other")
        shutil.copy("run/.identity", "other")
        self.serve(f"{ENDLESS} --set discriminator.learning_rate=1.0", out="other")
        self.assertIn("has changed discriminator.learning_rate from", site.wait(2))

    def test_check_predicts_the_run_and_binds_consent(self):
        server = self.serve("--set run.tflop=0.0005 --set run.evaluate_every=0", sites=2, settings="auto")
        server.wait_for("waiting for 2 sites")
        text = self.join("--trust-server --check").wait()
        for part in "[discriminator]", "memory ", "traffic ":
            self.assertIn(part, text)
        forecast = self.join("--trust-server --check --json").result()
        self.assertIn("review them with --check", self.join(f"--trust-server --consent {'0' * 64}").wait(2))
        site, other = (self.join(f"--trust-server --json --consent {forecast['settings_hash']}"),
                       self.join("--trust-server", "b"))
        result = site.result()
        self.assertEqual(result["iterations"], forecast["settings"]["run"]["iterations"])
        self.assertEqual(sum(kind["sent_bytes"] for kind in result["traffic"].values()), forecast["traffic"]["sent_bytes"])
        self.assertIn("the server and the other sites can learn about this site's images", other.wait())
        server.wait()

    def test_consent_survives_a_restart_of_both_sides(self):
        server = self.serve(ENDLESS)
        consent = self.join("--trust-server --check --json").result()["settings_hash"]
        site = self.join(f"--trust-server --consent {consent}")
        self.assertTrue(wait_until(logged_iteration))
        site.kill()
        server.wait_for("lost all sites")  # from now on it offers the resolved settings
        self.join(f"--trust-server --consent {consent}").wait_for("saving this site's checkpoints")

    def test_the_audit_at_a_site_invents_no_non_members_or_workers(self):
        for name, count in ("a", 200), ("b", 30):
            self.agon(f"data synth strokes {name}.safetensors --count {count} --seed {count}").wait()
            os.remove(f"{name}-test.safetensors")
        layers = '["linear 784", "tanh", {layer = "reshape", height = 28, width = 28, channels = 1}]'
        self.serve(f"""--iterations 2 --set 'generator.layers={layers}' 'discriminator.layers=["flatten", "linear heads"]'""", sites=2)
        site, _ = self.join("--trust-server --json"), self.join("--trust-server", "b")
        audit = self.agon(f"audit {site.result()['generator']} --data a.safetensors --samples 50 --steps 10 --threads 1 --json").result()
        self.assertEqual((audit["train_images"], audit["workers"], audit["membership"]), (200, 0, {}))
        self.assertEqual((audit["verdict"], audit["not_measured"][-1]), ("review", "membership"))

    def test_a_site_cannot_bring_unexpected_classes(self):
        self.serve("--classes cat,dog")
        self.assertIn("expected only the classes cat and dog", self.join("--trust-server").wait(3))

    def test_the_administrator_overrides_flags(self):
        as_root = ["--map-root-user"] if os.getuid() else []  # A chroot has no user namespaces.
        prefix = ["unshare", *as_root, "--mount", "sh", "-c", 'mount --bind etc /etc && exec "$@"', "sh"]
        os.makedirs("etc/agon")
        for name in "ld.so.cache", "alternatives":
            subprocess.run(["cp", "-a", f"/etc/{name}", "etc"], check=False)
        if not shutil.which("unshare") or subprocess.run([*prefix, "true"], check=False).returncode != 0:
            self.skipTest("needs root: this user cannot create a mount namespace")

        def join(policy, flags):
            Path("etc/agon/policy.toml").write_text(policy)
            return self.agon(f"join {self.address} --data a.safetensors --name a --out a --check {flags}", prefix)

        self.serve().wait_for("waiting for 1 site")
        for flags, megabytes in ("", 500), ("--max-memory 900MB", 500), ("--max-memory 400MB", 400):
            join("max_memory_mb = 500", f"--trust-server {flags}").wait()
            self.assertEqual(events("a/audit.jsonl", "check")[-1]["limits"]["memory"], megabytes << 20)
        for policy, message in [('servers = ["x:1"]', "expected a server that"), ("require_tls = true", "requires TLS"),
                                ("thread = 1", 'got "thread"'),
                                ("threads = 'many'", "expected an integer"), ("[", "administrator")]:
            self.assertIn(message, join(policy, "--trust-server").wait(2))

    def test_the_audit_log_counts_as_disk_space(self):
        os.mkdir("a")
        Path("a/audit.jsonl").write_text('{"event": "disconnected"}\n' * 50000)
        self.assertIn("exceeded --max-disk", self.join("--trust-server --max-disk 1MB").wait(4))

    def test_huge_networks_are_refused(self):
        for out, units, flags, message in [("one", 100000, "", "--max-memory is 2.*--max-disk is.*raise both"), ("two", 10000, "", "--max-disk is"),
                                           ("three", 40000, "--max-memory 600MB", "--max-memory is 600")]:
            server = self.serve(f"""--set 'discriminator.layers=["linear 2000", "linear {units}", "linear heads"]'""", out=out)
            self.assertRegex(self.join(f"--trust-server {flags}").wait(2), message)
            server.kill()

    def test_only_allowed_sites_join_and_both_sides_keep_a_log(self):
        self.agon("certificates keys --sites 3").wait()
        tls = "--cert keys/{0}.crt --key keys/{0}.key --ca keys/ca.crt".format
        sites = [self.join(f"--trust-server --json {tls(f'site-{k}')}", f"site-{k}", f"{data}.safetensors")
                 for k, data in enumerate("ab", 1)]
        sites[0].wait_for("trying again")  # a site may start before its server
        server = self.serve(f"--allow site-1,site-2 {tls('server')}", sites=2)
        summary = server.result()
        for site in sites:
            self.assertEqual(Path(site.result()["generator"]).read_bytes(), Path("run/generator.safetensors").read_bytes())
        self.assertEqual(events("run/audit.jsonl", "finished")[0]["traffic"]["site-1"]["feedback"]["sent_bytes"] * 2,
                         summary["traffic"]["feedback"]["bytes"])
        self.assertEqual(events("site-1/audit.jsonl", "consent")[0]["settings"]["algorithm"],
                         events("run/audit.jsonl", "training")[0]["settings"]["algorithm"])

        self.serve(f"--allow site-1,site-2 {tls('server')}", sites=2, out="again")
        self.assertIn("not on the server's list", self.join(f"--trust-server {tls('site-3')}", "site-3", "a.safetensors").wait(2))


if __name__ == "__main__":
    unittest.main()
