#!/usr/bin/env python3
"""A federation that changes: more certificates, runs that start from an earlier one, and late sites.

    federation_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: the build has no gRPC plugin
"""
import json
import struct
import unittest
from pathlib import Path

import site_policy_test as sites

FAST = "--set run.threads=1 run.evaluate_every=0 run.sample_every=0"
FROZEN = "--set generator.learning_rate=0 discriminator.learning_rate=0"
TRUST = "--trust-server --threads 1"


def read(path):
    """Returns the metadata of a safetensors file, and the bytes of its tensors by name."""
    stored = Path(path).read_bytes()
    end = 8 + struct.unpack_from("<Q", stored)[0]
    header = json.loads(stored[8:end])
    return header.pop("__metadata__"), {
        name: stored[end + entry["data_offsets"][0]:end + entry["data_offsets"][1]] for name, entry in header.items()}


def pack(name, count, classes):
    """Writes images of 32 x 32 pixels, for which the server chooses cyclic."""
    pixels = bytes(i * 7 % 251 for i in range(count * 32 * 32))
    header = json.dumps({
        "labels": {"dtype": "I32", "shape": [count], "data_offsets": [0, 4 * count]},
        "images": {"dtype": "U8", "shape": [count, 1, 32, 32], "data_offsets": [4 * count, 4 * count + len(pixels)]}})
    labels = struct.pack(f"<{count}i", *(i % classes for i in range(count)))
    Path(name + ".safetensors").write_bytes(struct.pack("<Q", len(header)) + header.encode() + labels + pixels)


def folder_of(site, run):
    return next(Path(site).glob(Path(run, ".identity").read_text() + "*"))


def discriminator(site, run):
    return read(max(folder_of(site, run).glob("iteration-*")))[1]["discriminators.weights"]


def provenance(folder):
    return json.loads(read(Path(folder, "generator.safetensors"))[0]["provenance"])


def contents(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


class FederationTest(sites.SitesTest):
    def train(self, flags, names, out="run", settings="small.toml"):
        """Runs a server and its sites to the end, and returns all processes by name."""
        processes = {"server": self.serve(flags, len(names), out, settings)}
        processes["server"].wait_for("waiting for")
        processes.update({name: self.join(TRUST + " --json", name) for name in names})
        for process in processes.values():
            process.wait()
        return processes

    def synthesize(self, name, count, seed):
        self.agon(f"data synth ring {name}.safetensors --count {count} --seed {seed}").wait()

    def test_certificates_are_added_and_none_is_replaced(self):
        self.agon("certificates keys --sites 2").wait()
        self.agon("certificates keys --revoke keys/site-1.crt").wait()
        Path("keys/site-1.crt").rename("site-1.crt")
        before = contents("keys")
        del before[Path("keys/ca.crl")]
        self.assertIn("Added site-3 to keys", self.agon("certificates keys --sites 3").wait())
        self.assertIn("raise --sites", self.agon("certificates keys --sites 3").wait(2))
        self.assertIn("remove --host", self.agon("certificates keys --sites 4 --host example.org").wait(2))
        self.assertLessEqual(before.items(), contents("keys").items())
        self.serve("--cert keys/server.crt --key keys/server.key --ca keys/ca.crt --crl keys/ca.crl").wait_for("waiting for")
        check = TRUST + " --check --ca keys/ca.crt --cert {}.crt --key keys/{}.key"
        self.join(check.format("keys/site-3", "site-3"), "site-3", "a.safetensors").wait()
        self.join(check.format("site-1", "site-1"), "site-1", "a.safetensors").wait(2)

    def test_md_gan_starts_from_the_generator_of_an_earlier_run(self):
        self.train("", "ab")
        before = contents("run"), contents(folder_of("a", "run"))
        self.synthesize("b", 500, 2)
        self.synthesize("c", 300, 3)
        self.assertIn("generator.init_from=run", self.serve("--resume", sites=3, settings="").wait(2))
        self.assertIn("have stayed at its sites", self.serve("--set discriminator.init_from=run", 3, "next", "run").wait(2))
        self.train(f"--set generator.init_from=run --iterations 2 {FROZEN}", "abc", "next", "run")
        self.assertEqual(read("next/generator.safetensors")[1], read("run/generator.safetensors")[1])
        self.assertEqual([part["images"] for part in provenance("next")["data"]], [400, 500, 300])
        self.assertEqual((contents("run"), contents(folder_of("a", "run"))), before)
        # A server cannot get at what a site has kept of another run.
        self.assertNotEqual(discriminator("a", "next"), discriminator("a", "run"))

    def test_a_run_belongs_to_its_server(self):
        self.train("", "a")
        before = contents(folder_of("a", "run"))
        self.address = self.address.replace("127.0.0.1", "localhost")
        server = self.serve("--resume --iterations 50", settings="")
        self.assertIn("only if you know that its server has moved", self.join(TRUST).wait(2))
        server.kill()
        self.assertEqual(contents(folder_of("a", "run")), before)
        (folder_of("a", "run") / "origin.json").unlink()
        self.assertIn("resuming from", self.train("--resume --iterations 50", "a", settings="")["server"].text())

    def test_the_consent_holds_if_the_server_fails_as_the_run_starts(self):
        server = self.serve()
        server.wait_for("waiting for")
        consent = f"{TRUST} --consent {sites.events('run/audit.jsonl', 'serve')[0]['settings_hash']}"
        Path("run/.offer").mkdir()  # The server cannot write that file.
        site = self.join(consent)
        self.assertNotEqual(server.child.wait(sites.LIMIT), 0)
        site.kill()
        Path("run/.offer").rmdir()
        for file in Path("a").glob("*/consent"):  # as if the manifest had never arrived
            file.unlink()
        server = self.serve("--resume")
        self.join(consent).wait()
        server.wait()

    def test_cyclic_starts_from_an_earlier_run_with_a_new_class_and_resumes(self):
        for name, classes in ("x", 2), ("y", 2), ("z", 3):
            pack(name, 30 + ord(name), classes)
        self.train(f"--iterations 2 {FAST} algorithm.local_steps=1 --set algorithm.batch_size=4", "xy", settings="")
        self.assertIn('name = "cyclic"', Path("run/config.toml").read_text())
        start = "--set generator.init_from=run discriminator.init_from=run"
        log = self.train(start + " --iterations 3", "xyz", "next", "run")["server"].text()
        for network in "generator", "discriminator":
            self.assertRegex(log, network + r": loaded \d+ of \d+ parameters")
            self.assertIn(network + ": classes not in the file, initialized anew: 2", log)
        self.assertNotIn("not loaded", log)
        resumed = self.train(start + " --resume --iterations 4", "xyz", "next", "run")
        self.assertIn("resuming from", resumed["server"].text())

    def test_automatic_networks_do_not_follow_the_initial_generator_which_the_sites_lack(self):
        pack("x", 150, 2)
        small = f"--iterations 2 {FAST} algorithm.name=fl-gan algorithm.batch_size=4"  # Its two widths have a layer in common.
        self.agon(f"train --data x.safetensors {small} run.tflop=1 --out narrow").wait()
        server = self.serve(f"{small} run.tflop=10 generator.init_from=narrow", 1, "wide", "")
        self.assertIn("is from another architecture", self.join(TRUST, "x").wait(3))
        self.assertIn("Name the earlier run's folder", server.wait(3))
        for out, flags, settings in ("advised", "--set", "narrow"), ("equal", f"{small} run.tflop=1", ""):
            log = self.train(f"{flags} generator.init_from=narrow", "x", out, settings)["server"].text()
            self.assertRegex(log, r"generator: loaded (\d+) of \1 parameters")

    def test_sites_learn_why_the_server_cannot_start(self):
        header = json.dumps({"weight": {"dtype": "F32", "shape": [1, 1], "data_offsets": [0, 4]}}).encode()
        Path("other.safetensors").write_bytes(struct.pack("<Q", len(header)) + header + bytes(4))
        server = self.serve("--set generator.init_from=other.safetensors", sites=2)
        for site in [self.join(TRUST, name) for name in "ab"]:
            self.assertIn("the server cannot start the run: no layer of", site.wait(3))
        server.wait(3)

    def test_the_server_names_the_sites_that_missed_the_generator(self):
        server = self.serve("--late 2", sites=3)
        server.wait_for("waiting for")
        for name in "bc":
            self.join(TRUST + " --check", name, "b.safetensors").wait()
        self.join(TRUST).wait()
        self.assertIn("b and c missed the generator", server.wait())

    def test_consent_survives_a_resume(self):
        server = self.serve()
        server.wait_for("waiting for")
        consent = self.join(TRUST + " --check --json").result()["settings_hash"]
        self.join(TRUST).wait()
        server.wait()
        self.serve("--resume").wait_for("waiting for")
        self.assertEqual(self.join(TRUST + " --check --json").result()["settings_hash"], consent)
        self.join(f"{TRUST} --consent {consent}").wait()


if __name__ == "__main__":
    unittest.main()
