#!/usr/bin/env python3
"""Attacks of a server's operator on a site, with stock programs: budget, consent, limits, admission and audit logs.

    site_policy_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: the build has no gRPC plugin
"""
import json
import os
import shlex
import shutil
import signal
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
LIMIT = 300  # seconds for anything to happen, also under the sanitizers on a busy machine

SMALL = """
run = {threads = 1, evaluate_every = 0, sample_every = 0, iterations = 40, log_every = 20}
algorithm = {batch_size = 8}
generator = {layers = ["linear 16", "relu", "linear 2"]}
discriminator = {layers = ["linear 16", "leaky_relu 0.2", "linear heads"]}
"""
PRIVATE = "--set privacy.noise_multiplier=1.5 --set privacy.max_grad_norm=1 --set privacy.delta=1e-3"
HOPELESS = "--set privacy.allow_hopeless=true"
# Each SGD step adds one image to a linear discriminator, and the feedback shows its weights.
COPYING = """
run = {iterations = 50, threads = 1, evaluate_every = 0}
algorithm = {name = "md-gan", batch_size = 1, swap_epochs = 0.0}
gan = {loss = "wasserstein", latent_dim = 1, conditional = "no"}
discriminator = {layers = ["flatten", "linear heads"], optimizer = "sgd", learning_rate = 1.0}
generator = {learning_rate = 0.0, beta1 = 0.0, layers = ["linear 2"]}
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

    def __init__(self, command, prefix=()):
        self.out, self.err = (tempfile.NamedTemporaryFile(dir=".") for _ in range(2))
        environment = {**os.environ, "XDG_STATE_HOME": os.path.abspath("state"), "AGON_CACHE": os.path.abspath("cache"),
                       "CUDA_VISIBLE_DEVICES": ""}
        self.child = subprocess.Popen([*prefix, BUILD / "bin/agon", *shlex.split(command)], stdout=self.out, stderr=self.err,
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

    def agon(self, command, prefix=()):
        process = Process(command, prefix)
        for cleanup in process.out.close, process.err.close, process.kill:
            self.addCleanup(cleanup)
        return process

    def serve(self, more="", sites=1, out="run", settings="small.toml"):
        return self.agon(f"serve {settings} --sites {sites} --listen {self.address} --out {out} --json {more}")

    def join(self, more, name="a", data=None):
        return self.agon(f"join {self.address} --data {data or name + '.safetensors'} --name {name} --out {name} {more}")


class SitePolicyTest(SitesTest):
    def recorded_steps(self):
        ledgers = [json.loads(path.read_text()) for path in Path("state/agon/ledger").glob("*.json")]
        return sum(entry["steps"] for ledger in ledgers for entry in ledger["releases"])

    def test_a_site_must_choose_a_policy(self):
        for flags, message in [("", "got neither"), ("--trust-server --max-epsilon 1", "got both"),
                               ("--max-epsilon nan", "--max-epsilon is nan"), ("--max-epsilon 0", "--max-epsilon is 0"),
                               ("--max-epsilon 1 --delta 0.01", "less than 1 / 400")]:
            self.assertIn(message, self.join(flags).wait(2))

    def test_settings_that_copy_images_are_refused(self):
        Path("copying.toml").write_text(COPYING)
        self.serve(settings="copying.toml")
        self.assertIn("requires differential privacy", self.join("--max-epsilon 8").wait(2))
        self.assertIn("requires differential privacy", events("a/audit.jsonl", "refused")[-1]["reason"])
        self.assertEqual(events("a/audit.jsonl", "consent"), [])
        self.assertEqual(self.recorded_steps(), 0)

    def test_the_budget_holds_across_runs_servers_and_copies_of_the_data(self):
        def run(out, more, data):
            server = self.serve(f"{PRIVATE} {more}", out=out)
            return server, self.join("--max-epsilon 1.5 --json", data=data)

        server, site = run("first", "--iterations 100", "a.safetensors")
        first = site.result()["privacy"]
        self.assertEqual(first["delta"], 1e-5)  # the site's own
        self.assertGreater(first["epsilon"], server.result()["privacy"]["epsilon"])
        self.assertEqual(self.recorded_steps(), 100)

        shutil.copy("a.safetensors", "copy.safetensors")
        server, site = run("second", "--iterations 100000", "copy.safetensors")
        second = site.result()
        self.assertIn("the privacy budget (--max-epsilon) stopped the run", site.text())
        self.assertTrue(1.45 < second["privacy"]["epsilon"] <= 1.5, second)
        self.assertEqual(self.recorded_steps(), 100 + second["iterations"])
        self.assertTrue(server.result()["interrupted"])
        self.assertTrue(os.path.exists("second/generator.safetensors"))

        server, site = run("third", "--set privacy.noise_multiplier=0.7", "a.safetensors")
        self.assertIn("one iteration of the run would exceed --max-epsilon 1.5", site.wait(2))
        self.assertEqual(self.recorded_steps(), 100 + second["iterations"])

    def test_a_site_leaves_at_its_limit_and_the_others_continue(self):
        server = self.serve(f"{PRIVATE} --iterations 600", sites=2)
        strict, generous = self.join("--max-epsilon 1"), self.join("--max-epsilon 10 --json", "b")
        self.assertIn("another step would exceed --max-epsilon 1", strict.wait(4))
        self.assertIn("this site will stop by iteration", strict.text())
        self.assertTrue(0.99 < events("a/audit.jsonl", "failed")[-1]["epsilon"] <= 1)
        self.assertEqual(generous.result()["iterations"], 600)
        self.assertEqual([event["kind"] for event in server.result()["events"] if event["kind"] != "clipped"], ["lost"])

    def test_a_target_epsilon_fits_the_same_limit_at_the_sites(self):
        for algorithm, more in ("dp-merf", ""), ("dp-gan", "--set algorithm.warm_start=5"):
            server = self.serve(f"--set privacy.epsilon=1 {HOPELESS} --set algorithm.name={algorithm} {more}", sites=2, out=algorithm)
            sites = [self.join(f"--max-epsilon 1 --json --ledger {algorithm}-ledger", name) for name in "ab"]
            for site in sites:
                self.assertEqual(site.result()["iterations"], 40)
                self.assertTrue(0.99 < site.result()["privacy"]["epsilon"] <= 1, site.result())
            self.assertEqual(server.result()["traffic"]["statistics"]["messages"], 2)
        self.serve(f"--set privacy.epsilon=1 {HOPELESS} --set algorithm.name=dp-merf", out="again")
        self.assertIn("would exceed --max-epsilon 1", self.join("--max-epsilon 1 --ledger dp-merf-ledger").wait(2))

    def test_dp_merf_needs_a_site_only_for_one_message(self):
        flags = f"--set privacy.epsilon=1 {HOPELESS} --set algorithm.name=dp-merf --iterations 10000000"
        server, site = self.serve(flags), self.join("--max-epsilon 1")
        self.assertTrue(wait_until(logged_iteration))
        server.kill()  # before its first checkpoint: the site sends the same message again
        os.remove("run/metrics.jsonl")
        server = self.serve(f"{flags} --resume")
        self.assertTrue(wait_until(logged_iteration), site.text())
        site.kill()
        server.wait_for("worker 0 lost")
        reached = logged_iteration()
        self.assertTrue(wait_until(lambda: logged_iteration() > reached + 100), server.text())
        site = self.join("--max-epsilon 1 --json")  # comes back for the generator
        server.wait_for("worker 0 joined")
        server.child.terminate()
        self.assertTrue(os.path.exists(site.result()["generator"]))
        self.assertEqual(self.recorded_steps(), 1)
        server.wait()

    def test_a_missing_range_does_not_show_the_server_what_values_a_site_has(self):
        for i in range(40):
            Path("scans").mkdir(exist_ok=True)
            Path(f"scans/{i}.pgm").write_bytes(b"P5 8 8 255\n" + bytes(range(i, i + 64)))
        Path("table.csv").write_text("file,age\n" + "".join(f"{i}.pgm,{50 + i % 4}\n" for i in range(40)))
        server = self.serve(f"--set privacy.epsilon=1 algorithm.frequencies=4 run.threads=1 {HOPELESS} --iterations 2", settings="auto")
        self.assertIn("clipped to [0, 1]", self.join("--max-epsilon 1 --labels none --attributes table.csv:age", data="scans").wait())
        self.assertNotIn("clipped to [0, 1]", server.wait())

    def test_the_server_of_dp_merf_resumes_without_its_sites(self):
        flags = f"--set privacy.epsilon=1 {HOPELESS} --set algorithm.name=dp-merf --set generator.schedule=constant --json"
        server, site = self.serve(flags), self.join("--max-epsilon 1 --json")
        kept = Path(site.result()["generator"]).parent / "summaries"
        server.wait()
        self.assertEqual([path.read_bytes() for path in kept.iterdir()], [path.read_bytes() for path in Path("run/summaries").iterdir()])
        resumed = self.serve(f"{flags} --resume --iterations 80").result()
        whole = Process(f"train small.toml --summaries {kept} --out whole --iterations 80 --set generator.schedule=constant --json").result()
        self.assertEqual((resumed["iterations"], resumed["weights_hash"]), (80, whole["weights_hash"]))
        self.assertEqual(Process("train --resume --out run --iterations 90 --json").result()["iterations"], 90)
        self.assertEqual(self.recorded_steps(), 1)

    def test_a_killed_site_has_recorded_every_step(self):
        server = self.serve(f"{PRIVATE} --iterations 10000000")
        site = self.join("--max-epsilon 1000")
        self.assertTrue(wait_until(lambda: logged_iteration() >= 200))
        site.kill()
        server.wait_for("lost all sites")
        self.assertGreaterEqual(self.recorded_steps(), logged_iteration())

    def test_a_copied_run_id_does_not_carry_consent_to_other_settings(self):
        server = self.serve(f"{PRIVATE} --iterations 10000000")
        site = self.join("--max-epsilon 1000")
        self.assertTrue(wait_until(logged_iteration))
        server.kill()
        os.mkdir("other")
        shutil.copy("run/.identity", "other")
        self.serve(f"{PRIVATE} --iterations 10000000 --set discriminator.learning_rate=1.0", out="other")
        self.assertIn("has changed discriminator.learning_rate from", site.wait(2))

    def test_check_predicts_the_run_and_binds_consent(self):
        server = self.serve(f"{PRIVATE} --set run.tflop=0.0005 --set run.evaluate_every=0", sites=2, settings="auto")
        server.wait_for("waiting for 2 sites")
        text = self.join("--max-epsilon 50 --max-run-epsilon 40 --check").wait()
        for part in "[discriminator]", "noise_multiplier = 1.5", "memory ", "traffic ", "after the run":
            self.assertIn(part, text)
        forecast = self.join("--max-epsilon 50 --max-run-epsilon 40 --check --json").result()
        self.assertIn("review them with --check", self.join(f"--max-epsilon 50 --consent {'0' * 64}").wait(2))
        site, other = (self.join(f"--max-epsilon 50 --max-run-epsilon 40 --json --consent {forecast['settings_hash']}"),
                       self.join("--trust-server", "b"))
        result = site.result()
        self.assertEqual(result["iterations"], forecast["settings"]["run"]["iterations"])
        self.assertAlmostEqual(result["privacy"]["epsilon"], forecast["privacy"]["epsilon"])
        self.assertEqual(sum(kind["sent_bytes"] for kind in result["traffic"].values()), forecast["traffic"]["sent_bytes"])
        self.assertIn("can reconstruct this site's images", other.wait())
        server.wait()

    def test_consent_survives_a_restart_of_both_sides(self):
        server = self.serve("--iterations 10000000")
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

    def test_class_counts_and_checksums_stay_at_a_private_site(self):
        self.serve(PRIVATE).wait_for("waiting for 1 site")
        self.join("--trust-server --check").wait()
        self.assertEqual(self.join("--max-epsilon 3 --check --json").result()["privacy"]["spent"], 0)
        exact, private = (event["metadata"] for event in events("run/audit.jsonl", "checked"))
        self.assertEqual(set(exact) - set(private), {"checksum", "checksums"})
        self.assertEqual(private["workers"], [[400 // 8] * 8])

    def test_restarts_cannot_spend_more_than_was_agreed(self):
        """The operator keeps only the run's ID, and starts over shortly before the end."""
        flags = f"{PRIVATE} --iterations 3000 --set run.checkpoint_every=0"
        server, site = self.serve(flags), self.join("--max-epsilon 1000 --json")
        self.assertTrue(wait_until(lambda: logged_iteration() >= 1000))
        server.kill()
        for out, more in ("again", ""), ("third", ""), ("fourth", "--max-run-epsilon 100"):
            os.mkdir(out)
            shutil.copy("run/.identity", out)
            server = self.serve(flags, out=out)
            if out == "again":
                self.assertLess(site.result()["iterations"], 2400)
                self.assertIn("the privacy budget (--max-run-epsilon) stopped the run", site.text())
                self.assertTrue(3280 <= self.recorded_steps() <= 3300, self.recorded_steps())
            elif not more:  # A new process does not renew the consent.
                self.assertIn(self.join("--max-epsilon 1000").child.wait(LIMIT), (0, 2, 4))
                self.assertLessEqual(self.recorded_steps(), 3300)
            else:
                self.assertEqual(self.join(f"--max-epsilon 1000 --json {more}").result()["iterations"], 3000)
            server.kill()

    def test_a_new_run_id_does_not_renew_the_consent(self):
        """A service manager restarts the site with the same flags, and the operator offers the same run as a new one."""
        server = self.serve(PRIVATE)
        server.wait_for("waiting for 1 site")
        consent = "--max-epsilon 1000 --consent " + self.join("--max-epsilon 1000 --check --json").result()["settings_hash"]
        self.join(consent).wait()
        server.wait()
        self.serve(PRIVATE, out="again")
        self.assertIn(self.join(consent).child.wait(LIMIT), (0, 2, 4))
        self.assertLessEqual(self.recorded_steps(), 44)

    def test_a_decoy_site_cannot_make_the_run_look_cheap(self):
        """The noise is calibrated to the smallest site, so a tiny one makes --check show a tiny epsilon."""
        self.agon("data synth ring tiny.safetensors --count 16").wait()
        server = self.serve(f"--set privacy.epsilon=3 --set algorithm.name=md-gan {HOPELESS}", sites=2)
        decoy = self.join("--trust-server", "b", "tiny.safetensors")
        server.wait_for("site b connected")
        shown = self.join("--max-epsilon 10 --check --json").result()
        self.assertLess(shown["privacy"]["max_run_epsilon"], 0.5)
        decoy.kill()
        self.assertTrue(wait_until(lambda: events("run/audit.jsonl", "disconnected")))
        self.join("--trust-server", "b")
        self.assertIn("agreed to spend", self.join(f"--max-epsilon 10 --consent {shown['settings_hash']}").wait(2))
        self.assertEqual(self.recorded_steps(), 0)
        self.assertIn("HASH:EPSILON", self.join("--max-epsilon 10 --consent 00:much").wait(2))

    def test_the_server_cannot_choose_epsilon_after_consent(self):
        self.serve(f"{PRIVATE} --minutes 0.01").wait_for("waiting for 1 site")
        for flags in "--check", "":
            self.assertIn("do not bound its epsilon", self.join(f"--max-epsilon 1000 {flags}").wait(2))
        self.assertEqual(self.recorded_steps(), 0)

    def test_a_flaky_site_costs_the_others_no_budget(self):
        # Between two rounds of FedAvg, a site runs ahead of the server, and must repeat those iterations after a failure.
        flags = f"--set privacy.epsilon=1 {HOPELESS} --set algorithm.name=fl-gan --set algorithm.round_iterations=7"
        server = self.serve(f"{flags} --iterations 6000", sites=2)
        honest = self.join("--max-epsilon 1 --json")
        for failures in 1, 2:
            flaky = self.join("--trust-server", "b")
            self.assertTrue(wait_until(lambda: logged_iteration() and server.text().count("worker 1 joined") == failures - 1))
            honest.child.send_signal(signal.SIGSTOP)
            flaky.kill()
            honest.child.send_signal(signal.SIGCONT)
            self.assertTrue(wait_until(lambda: server.text().count("worker 1 lost") == failures), server.text())
        self.assertEqual(honest.result()["iterations"], 6000)
        self.assertLessEqual(self.recorded_steps(), 6000)
        self.assertEqual(server.result()["privacy"]["mechanisms"][0]["steps"], 6000)

    def test_a_hopeless_run_is_announced_and_refused_before_anything_is_spent(self):
        flags = "--set privacy.epsilon=1 --set algorithm.name=dp-merf"
        server = self.serve(flags)
        server.wait_for("waiting for 1 site")
        check = self.join("--max-epsilon 1 --check --json")
        self.assertTrue(check.result()["hopeless"])
        self.assertIn("400 samples are too few for privacy.epsilon = 1, so expect mostly noise", check.text())
        for process in self.join("--max-epsilon 1"), server:
            self.assertIn("privacy.allow_hopeless", process.wait(2))
        self.assertEqual(self.recorded_steps(), 0)
        self.serve(f"{flags} {HOPELESS}", out="forced")
        self.assertRegex(self.join("--max-epsilon 1").wait(), r"(?s)not worth its privacy budget.*saving this site's")

    def test_the_administrator_overrides_flags(self):
        as_root = ["--map-root-user"] if os.getuid() else []  # A chroot has no user namespaces.
        prefix = ["unshare", *as_root, "--mount", "sh", "-c", 'mount --bind etc /etc && exec "$@"', "sh"]
        os.makedirs("etc/agon")
        for name in "ld.so.cache", "alternatives":
            subprocess.run(["cp", "-a", f"/etc/{name}", "etc"], check=False)
        if not shutil.which("unshare") or subprocess.run([*prefix, "true"], check=False).returncode != 0:
            self.skipTest("no mount namespaces here")

        def join(policy, flags):
            Path("etc/agon/policy.toml").write_text(policy)
            return self.agon(f"join {self.address} --data a.safetensors --name a --out a --check {flags}", prefix)

        self.serve(PRIVATE).wait_for("waiting for 1 site")
        strict = f'max_epsilon = 2\nledger = "{os.path.abspath("shared-ledger")}"\nmax_memory_mb = 500\n'
        for flags, epsilon in ("", 2), ("--trust-server", 2), ("--max-epsilon 9 --ledger mine --delta 1e-3", 2), ("--max-epsilon 1.5", 1.5):
            self.assertIn("/etc/agon/policy.toml sets", join(strict, flags).wait())
            event = events("a/audit.jsonl", "check")[-1]
            self.assertEqual((event["policy"], event["limits"]["memory"]), ({"max_epsilon": epsilon, "delta": 1e-5, "unit": "image"}, 500 << 20))
        self.assertEqual((os.path.exists("shared-ledger"), os.path.exists("mine")), (True, False))
        for policy, message in [('servers = ["x:1"]', "expected a server that"), ("require_tls = true", "requires TLS"),
                                ("max_epsilom = 1", 'got "max_epsilom"'), ("max_epsilon = 1", "both max_epsilon and ledger"),
                                ("threads = 'many'", "expected an integer"), ("[", "administrator")]:
            self.assertIn(message, join(policy, "--trust-server").wait(2))

    def test_the_audit_log_counts_as_disk_space(self):
        os.mkdir("a")
        Path("a/audit.jsonl").write_text('{"event": "disconnected"}\n' * 50000)
        self.assertIn("exceeded --max-disk", self.join("--trust-server --max-disk 1MB").wait(4))

    def test_huge_networks_are_refused(self):
        for out, units, flags, message in [("one", 100000, "", "--max-memory is 2"), ("two", 10000, "", "--max-disk is"),
                                           ("three", 40000, "--max-memory 600MB", "--max-memory is 600")]:
            server = self.serve(f"""--set 'discriminator.layers=["linear 2000", "linear {units}", "linear heads"]'""", out=out)
            self.assertIn(message, self.join(f"--trust-server {flags}").wait(2))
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
