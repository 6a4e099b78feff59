#!/usr/bin/env python3
"""agon summarize and agon train --summaries: the guarantee, secure aggregation, and files that must be refused.

    summaries_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: no NumPy or SciPy
"""
import fcntl
import hashlib
import json
import os
import random
import shlex
import shutil
import struct
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

BUILD = Path(sys.argv.pop(1)).resolve()
try:
    import numpy as np
    from scipy import stats
except ImportError:
    if sys.executable != "/usr/bin/python3" and os.path.exists("/usr/bin/python3"):
        os.execv("/usr/bin/python3", ["/usr/bin/python3", sys.argv[0], str(BUILD), *sys.argv[1:]])
    print("skipped: needs NumPy and SciPy")
    sys.exit(77)

DTYPES = {"F32": np.float32, "U64": np.uint64, "U8": np.uint8, "I32": np.int32, "I64": np.int64}
REQUEST = 'privacy.epsilon = 2\nalgorithm.frequencies = 12\ndata.classes = "0,1"\nalgorithm.expected_records = 1200\n'
FAST = "--set run.threads=1 --iterations"


def agon(command, code=0):
    """Runs agon, checks its exit code unless that is None, and returns the completed process."""
    done = subprocess.run([BUILD / "bin/agon", *shlex.split(command)], capture_output=True, text=True, errors="replace", timeout=300,
                          env={**os.environ, "XDG_STATE_HOME": os.path.abspath("state"), "CUDA_VISIBLE_DEVICES": ""})
    assert code is None or done.returncode == code, f"agon {command}: exit code {done.returncode}\n{done.stderr}"
    return done


def read(path):
    """Returns the tensors and the metadata of a safetensors file."""
    data = Path(path).read_bytes()
    size = struct.unpack("<Q", data[:8])[0]
    header = json.loads(data[8:8 + size])
    metadata = header.pop("__metadata__")
    return {name: np.frombuffer(data[8 + size:][slice(*entry["data_offsets"])], DTYPES[entry["dtype"]]).reshape(entry["shape"]).copy()
            for name, entry in header.items()}, metadata


def sha256(data):
    return hashlib.sha256(data).hexdigest()


def forge(source, path, change, key=None):
    """Copies a summary after change(tensors, description), as an attacker would: without stale checksums, and signed with `key`."""
    tensors, metadata = read(source)
    description = json.loads(metadata["summary"])
    change(tensors, description)
    header = {"__metadata__": {key: value for key, value in metadata.items() if "checksum" not in key} | {"summary": json.dumps(description)}}
    body = b""
    for name, tensor in tensors.items():
        dtype = next(key for key, value in DTYPES.items() if value == tensor.dtype)
        header[name] = {"dtype": dtype, "shape": tensor.shape, "data_offsets": [len(body), len(body) + tensor.nbytes]}
        body += tensor.tobytes()
    if key:
        plain, masked = (b"", body) if "aggregation" in description else (body, b"")
        digest = sha256((json.dumps(description, separators=(",", ":"), sort_keys=True) + sha256(plain) + sha256(masked)).encode())
        header["__metadata__"]["signature"] = subprocess.check_output(["openssl", "dgst", "-sha256", "-sign", key], input=digest.encode()).hex()
    text = json.dumps(header).encode()
    Path(path).write_bytes(struct.pack("<Q", len(text)) + text + body)


def flat(path):
    return np.concatenate([tensor.ravel() for _, tensor in sorted(read(path)[0].items())])


def write_site(name, seed, count=400, **more):
    """Writes images whose class is 0 if they are bright on the left, and 1 if on the right."""
    generator = np.random.default_rng(seed)
    labels = np.arange(count) % 2
    images = generator.integers(20, 80, (count, 1, 8, 8)) + 150 * ((np.arange(8) >= 4) == labels[:, None])[:, None, None]
    np.savez(name, **{"images": images.astype(np.uint8), "labels": labels, **more})


def summarize(site, flags="", request="request.toml", code=0, out=None):
    return agon(f"summarize {request} --data {site}.npz --max-epsilon 3 --out {out or site}.safetensors --json {flags}", code)


def sample(run, count=200):
    agon(f"sample {run} --count {count} --labels cycle --out samples.safetensors")
    return read("samples.safetensors")[0]


def result_of(run):
    return json.loads(Path(run, "summary.json").read_text())


class Case(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        os.chdir(folder.name)
        Path("request.toml").write_text(REQUEST)
        for seed, name in enumerate("abc"):
            write_site(name, seed)

    def assert_learned(self, run):
        samples = sample(run)
        right = samples["images"][..., 4:].mean((1, 2, 3)) > samples["images"][..., :4].mean((1, 2, 3))
        self.assertGreater((right == samples["labels"]).mean(), 0.95)


class FilesTest(Case):
    def test_trains_without_the_sites_and_again_at_no_cost(self):
        for site in "abc":
            self.assertAlmostEqual(json.loads(summarize(site).stdout)["ledger"]["epsilon"], 2, delta=0.01)
        page = Path("a.html").read_text()
        for text in "epsilon 2</strong>", "<strong>image</strong>", *read("a.safetensors")[0]:
            self.assertIn(text, page)
        first = Path("a.safetensors").read_bytes()
        self.assertTrue(json.loads(summarize("a").stdout)["repeated"])
        self.assertEqual(Path("a.safetensors").read_bytes(), first)
        self.assertIn("above --max-epsilon 3", summarize("a", "--set privacy.epsilon=2.5", code=2).stderr)
        self.assertAlmostEqual(json.loads(summarize("a", request="", out="rest").stdout)["ledger"]["epsilon"], 3, delta=0.01)
        for site in "abc":
            os.remove(site + ".npz")

        agon(f"train --summaries a.safetensors b.safetensors --out two {FAST} 20 --set generator.schedule=constant")
        agon("train --resume --out two --iterations 40")
        agon(f"train request.toml --summaries b.safetensors a.safetensors --out whole {FAST} 40 --set generator.schedule=constant")
        self.assertEqual(result_of("two")["weights_hash"], result_of("whole")["weights_hash"])
        self.assertIn("costs no epsilon", agon("train --resume --out two --summaries a.safetensors c.safetensors", 2).stderr)
        agon(f"train --summaries two/summaries c.safetensors --out late {FAST} 200")
        self.assert_learned("late")
        provenance = json.loads(read("late/generator.safetensors")[1]["provenance"])
        self.assertEqual((provenance["sites"], provenance["privacy"]["unit"]), (3, "image"))
        self.assertAlmostEqual(provenance["privacy"]["epsilon"], 2, delta=0.01)

    def test_refuses_bad_files_by_name_and_uses_the_others(self):
        for site in "abc":
            summarize(site)
        Path("truncated.safetensors").write_bytes(Path("c.safetensors").read_bytes()[:-9])
        Path("flipped.safetensors").write_bytes(Path("c.safetensors").read_bytes()[:-2] + b"ab")
        shutil.copy("a.safetensors", "copy.safetensors")
        forge("a.safetensors", "renamed.safetensors", lambda _, about: (about["site"].update(site="z"), about.update(source="z")))
        forge("c.safetensors", "nan.safetensors", lambda tensors, _: tensors["mean"].fill(np.nan))
        forge("c.safetensors", "large.safetensors", lambda tensors, _: tensors["mean"].__imul__(30))
        forge("c.safetensors", "backbone.safetensors", lambda tensors, about: (
            about["features"].update(backbone_sha256="0" * 64, backbone_features=1), about.update(backbone="../model"),
            tensors.update(backbone_features=np.zeros((2, 1), np.float32), backbone_squares=np.zeros((2, 1), np.float32))))
        for seed, (name, flags) in enumerate({"classes": "--classes 0,1,2", "size": "--size 4", "study": "--set algorithm.request=other"}.items()):
            write_site(name, 10 + seed)
            summarize(name, flags)
        agon("data convert c.npz dataset.safetensors")
        reasons = {"truncated": "", "flipped": "checksum", "copy": "second summary", "renamed": "second summary", "nan": "finite",
                   "large": "forged", "backbone": "backbone", "classes": 'got "2"', "size": "4x4x1", "study": '"other"',
                   "dataset": "agon summarize", "missing": ""}
        log = agon(f"train --summaries {' '.join(name + '.safetensors' for name in ['a', 'b', *reasons])} --out run {FAST} 5").stderr
        for name, reason in reasons.items():
            self.assertRegex(log, f"refused {name}.safetensors: .*{reason}")
        agon(f"train --summaries a.safetensors b.safetensors --out clean {FAST} 5")
        self.assertEqual(result_of("run")["weights_hash"], result_of("clean")["weights_hash"])
        self.assertIn("found none", agon("train --summaries nan.safetensors --out none", 3).stderr)

    def test_one_file_cannot_displace_the_others(self):
        for site in "abc":
            summarize(site)
        summarize("a", "--size 4 --ledger other", out="small")
        forge("c.safetensors", "floats.safetensors", lambda _, about: about["site"].update(points=True))
        forge("c.safetensors", "many.safetensors", lambda _, about: about["site"].update(workers=[[60000, 60000]]))
        forge("c.safetensors", "delta.safetensors", lambda _, about: (about["site"].update(workers=[[10**6, 10**6]]),
                                                                      about["privacy"].update(delta=1e-100)))
        files = "floats small small small many delta a b".split()
        log = agon(f"train --summaries {' '.join(name + '.safetensors' for name in files)} --out run {FAST} 1").stderr
        self.assertEqual([line.split()[3] for line in log.splitlines() if "refused" in line],
                         [name + ".safetensors:" for name in "many floats small small small".split()])
        privacy = json.loads(read("run/generator.safetensors")[1]["provenance"])["privacy"]
        self.assertTrue(2 < privacy["epsilon"] < 3 and 1e-9 < privacy["delta"] < 0.5e-6, privacy)

    def test_whether_a_repeat_is_free_tells_nothing_about_the_data(self):
        np.savez("deep.npz", images=np.full((400, 1, 8, 8), 1000, np.uint16), labels=np.arange(400) % 2)
        results = [json.loads(summarize("deep", f"--set privacy.epsilon=1 --set data.window={window}").stdout)["repeated"]
                   for window in ("5000:5001", "4000:4001", "5000:5001")]  # All make all images black.
        self.assertEqual(results, [False, False, True])

    def test_pays_for_no_file_that_a_server_would_refuse(self):
        for assignment in "algorithm.request=" + "x" * 300, "privacy.delta=1e-200":
            self.assertIn("nothing has been spent", summarize("a", f"--allow-hopeless --set {assignment}", code=2).stderr)
        self.assertAlmostEqual(json.loads(summarize("a").stdout)["ledger"]["epsilon"], 2, delta=0.01)

    def test_survives_any_description(self):
        """Replaces one value of the metadata at a time. The file is then refused or used, but the run always ends well."""
        for site in "ab":
            summarize(site)

        def leaves(value):
            for key, one in value.items() if isinstance(value, dict) else enumerate(value):
                yield value, key
                if isinstance(one, (dict, list)):
                    yield from leaves(one)

        chance = random.Random(1)
        count = len(list(leaves(json.loads(read("b.safetensors")[1]["summary"]))))
        for index in range(count):
            value = chance.choice([0, -1, 1e-300, 1e6, 2**31 - 1, 2**63, "", "\x1b/..", [], {}, None, True])

            def change(_, description):
                parent, key = list(leaves(description))[index]
                parent[key] = value

            forge("b.safetensors", "fuzzed.safetensors", change)
            agon(f"train --summaries a.safetensors fuzzed.safetensors --out run{index} {FAST} 1")

    def test_a_request_names_no_file(self):
        for line in 'data.labels = "/etc/passwd:root"', 'run.plugins = ["x.so"]', 'algorithm.backbone = "/tmp"', "privacy.noise_multiplier = 0.01":
            Path("hostile.toml").write_text(line)
            self.assertIn(line.split()[0], summarize("a", request="hostile.toml", code=2).stderr)
        self.assertFalse(os.path.exists("state"))

    def test_links_no_network_library_and_cannot_open_a_socket(self):
        self.assertNotRegex(subprocess.check_output(["ldd", BUILD / "bin/agon"], text=True), "libssl|grpc|curl|libmpi")
        summarize("a")
        # The process waits for the ledger's lock, by when it has opened the data.
        with open("state/agon/ledger/summaries/.lock") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            child = subprocess.Popen([BUILD / "bin/agon", *"summarize request.toml --data b.npz --max-epsilon 3 --out b.safetensors".split(),
                                      "--ledger", "state/agon/ledger"], stderr=subprocess.PIPE, text=True)
            self.addCleanup(child.kill)
            self.assertIn("summarizing", next(line for line in child.stderr if "summarizing" in line or "seccomp" in line))
            self.assertRegex(Path(f"/proc/{child.pid}/status").read_text(), r"Seccomp:\s*2")
        child.communicate(timeout=300)

    def test_precise_summaries_give_samples_without_grain(self):
        generator = np.random.default_rng(0)
        images = generator.normal(128, 25, (2000, 1, 1, 1)) + generator.normal(0, 2, (2000, 1, 8, 8))
        np.savez("d.npz", images=images.clip(0, 255).astype(np.uint8), labels=np.arange(2000) % 2)
        agon("summarize --data d.npz --max-epsilon 500 --out d.safetensors")
        agon(f"train --summaries d.safetensors --out run {FAST} 500")
        samples = sample("run")["images"].reshape(-1, 64)
        self.assertAlmostEqual(samples.mean(1).std(), 25, delta=5)
        self.assertLess(samples.std(1).mean(), 1.2)

    def test_masks_and_attributes(self):
        generator = np.random.default_rng(0)
        ages, bright = generator.normal(60, 8, 3000), generator.random(3000) < 0.25
        masks = np.zeros((3000, 16, 16), np.uint8)
        for mask, (y, x) in zip(masks, generator.integers(2, 10, (3000, 2))):
            mask[y:y + 4, x:x + 4] = 1
        images = 40 + 100 * masks + 80 * bright[:, None, None]
        np.savez("d.npz", images=images[:, None].astype(np.uint8), masks=masks, labels=np.zeros(3000, int), age=ages, bright=bright * 1)
        flags = "--attributes age,bright --mask-classes 0,1 --classes 0 --set algorithm.frequencies=64"
        self.assertIn("privacy.attribute_ranges", summarize("d", flags, request="", code=3).stderr)
        summarize("d", flags + " --set privacy.attribute_ranges=age=0:100", request="")
        agon(f"train --summaries d.safetensors --out run {FAST} 300")
        samples = sample("run", 400)
        age, is_bright = samples["attributes"].T
        image, mask = samples["images"][:, 0].astype(float), samples["masks"].reshape(-1, 16, 16) > 0
        self.assertAlmostEqual(age.mean(), 60, delta=4)
        self.assertAlmostEqual(age.std(), 8, delta=4)
        self.assertAlmostEqual(is_bright.mean(), 0.27, delta=0.12)
        self.assertAlmostEqual(image[is_bright == 1].mean() - image[is_bright == 0].mean(), 80, delta=25)
        self.assertAlmostEqual(mask.mean(), 1 / 16, delta=0.03)
        self.assertGreater(image[mask].mean() - image[~mask].mean(), 30)


class UnitTest(Case):
    def test_groups_are_the_unit_where_they_are_known(self):
        write_site("p", 5, 600, groups=np.arange(600) // 60)
        self.assertRegex(summarize("p", "--set algorithm.expected_records=0", code=2).stderr, "10 groups .* too few.*No privacy budget")
        result = json.loads(summarize("p").stdout)
        self.assertEqual((result["records"], result["privacy"]["unit"]), (10, "group"))
        self.assertNotIn("600", json.dumps(json.loads(read("p.safetensors")[1]["summary"])["site"]), "the number of images is private")
        self.assertEqual([entry["unit"] for path in Path("state/agon/ledger").glob("*.json") for entry in json.loads(path.read_text())["releases"]],
                         ["group"])
        self.assertIn("has 60 images, the bound is 579", summarize("p", "--unit image --ledger other").stderr)
        for index, (flags, unit) in enumerate([("", "group"), ("privacy.unit=image", "image"), ("algorithm.name=md-gan", "group"),
                                               ("algorithm.name=md-gan privacy.unit=image", "image")]):
            log = agon(f"train --data p.npz --classes 0,1 --out run{index} {FAST} 3 --set privacy.epsilon=1 {flags}").stderr
            self.assertEqual(json.loads(read(f"run{index}/generator.safetensors")[1]["provenance"])["privacy"]["unit"], unit)
            self.assertEqual("which has 60 images" in log, unit == "image")
        agon("audit run0 --data p.npz --samples 100 --steps 10 --out audit.html")
        self.assertIn("for each group", Path("audit.html").read_text())
        self.assertIn("--group-column", agon("train --data a.npz --set privacy.epsilon=1 privacy.unit=group --out none", 2).stderr)

    def test_one_patient_cannot_change_what_is_sent_without_noise(self):
        groups = np.arange(400) // 20
        masks = np.zeros((400, 8, 8), np.uint8)
        masks[:, 0, 0] = 1 + (groups == 0)
        write_site("rare", 0, groups=groups, labels=np.where(groups == 0, 2, np.arange(400) % 2))
        write_site("masks", 0, groups=groups, masks=masks)
        for odd, header in ("color", "P6 8 8"), ("size", "P5 9 9"):
            for i in range(8):
                Path(odd, f"patient{i // 2}").mkdir(parents=True, exist_ok=True)
                Path(odd, f"patient{i // 2}/{i}.pgm").write_bytes(f"{header if i < 2 else 'P5 8 8'} 255\n".encode() + bytes(range(i, i + 192)))
        folders = " --labels none --group-column folder"
        for data, remedy in ("rare.npz", "--classes 0,1,2"), ("masks.npz", "--mask-classes 0,1,2"), ("color" + folders, "--channels 1"), \
                            ("size" + folders, "--size 8"):
            command = f"summarize --data {data} --max-epsilon 1 --set algorithm.frequencies=4 --allow-hopeless --out p.safetensors --ledger l{remedy[2:5]}"
            self.assertIn("a private run needs " + remedy.split()[0], agon(command, 3).stderr)
            agon(f"{command} {remedy}")

    def test_canaries_stay_under_epsilon_unless_a_patient_is_not_bounded(self):
        """Audits one summary (Steinke et al. 2023). Each canary is a patient with 6 equal images and a class of its own.

        The planted fault hides the groups from agon, which then bounds images, so that a patient has 6 times the effect.
        """
        count, epsilon, delta = 1000, 2, 1e-5
        generator = np.random.default_rng(0)
        images, included = generator.integers(0, 256, (count, 1, 4, 4), np.uint8), np.flatnonzero(generator.random(count) < 0.5)
        np.savez("all.npz", images=images, labels=np.arange(count))
        np.savez("d.npz", **{key: values.repeat(6, 0) for key, values in {"images": images[included], "labels": included, "groups": included}.items()})
        Path("request.toml").write_text(f'privacy.epsilon = {epsilon}\ndata.classes = "{",".join(map(str, range(count)))}"')
        agon("summarize request.toml --data all.npz --trust-server --out all.safetensors")
        expected = read("all.safetensors")[0]

        def canary_scores(flags):
            summarize("d", "--allow-hopeless " + flags)
            released = read("d.safetensors")[0]
            directions = expected["mean"] / np.linalg.norm(expected["mean"], axis=1, keepdims=True)
            return np.sqrt(0.55) * (directions * released["mean"]).sum(1) + np.sqrt(0.03) * released["counts"][:, 0]

        def lower_bound(flags):
            # The noise has no seed. With a single draw, the bound sometimes misses the planted fault.
            scores = np.stack([canary_scores(f"{flags}-{draw}") for draw in range(8)], axis=1)
            members, others = scores[included].ravel(), np.delete(scores, included, 0).ravel()
            self.assertGreater(members.mean(), others.mean())
            hits, false = (members > 3).sum(), (others > 3).sum()  # two standard deviations of the noise
            low, high = stats.beta.ppf(1e-4, hits, len(members) - hits + 1), stats.beta.ppf(1 - 1e-4, false + 1, len(others) - false)
            return np.log((low - delta) / high)  # Clopper-Pearson

        self.assertLess(lower_bound("--ledger honest"), epsilon)
        self.assertGreater(lower_bound("--group-column none --ledger faulty"), epsilon)


class SecureAggregationTest(Case):
    def setUp(self):
        super().setUp()
        agon("certificates keys --sites 4")

    def masked(self, site, honest=2, peers=(1, 2, 3), flags="", **more):
        own = f"keys/site-{'abc'.index(site) + 1}"
        return summarize(site, f"--cert {own}.crt --key {own}.key --honest {honest} {flags} --peers " +
                         " ".join(f"keys/site-{n}.crt" for n in peers), **more)

    def test_the_server_sees_one_sum_with_the_noise_that_each_site_counts_on(self):
        Path("request.toml").write_text(REQUEST.replace("12\n", "64\n"))
        for honest, variance in ((2, 2, 2), 1), ((0, 1, 2), 2):
            flags = f"--set algorithm.request=round{variance} --ledger ledger{variance}"
            results = [json.loads(self.masked(site, h, flags=flags).stdout) for site, h in zip("abc", honest)]
            noise = results[0]["privacy"]["noise_multiplier"]
            values = [read(site + ".safetensors")[0]["second_moment"] for site in "abc"]
            total = (values[0] + values[1] + values[2]).view(np.int64) * noise / np.sqrt(3) / 1024
            self.assertAlmostEqual(stats.median_abs_deviation(total.ravel(), scale="normal") / noise, np.sqrt(variance), delta=0.1)
            for partial in values[0], values[0] + values[1]:
                self.assertGreater(stats.kstest(partial.ravel() / 2.0**64, "uniform").pvalue, 1e-6)
            for result, h in zip(results, honest):
                for part in "privacy", "ledger":
                    self.assertAlmostEqual(result[part]["epsilon"], 2, delta=0.01)
                    self.assertAlmostEqual(result[part]["epsilon_if_all_collude"], {0: 2, 1: 2.51, 2: 3.72}[h], delta=0.03)
        self.assertIn("epsilon is 3.7", Path("c.html").read_text())
        agon(f"train --summaries a.safetensors b.safetensors c.safetensors --ca keys/ca.crt --out run {FAST} 200")
        self.assert_learned("run")
        agon("train --resume --out run --iterations 201")

    def test_a_certified_site_cannot_displace_others(self):
        for site in "abc":
            self.masked(site)
        train = f"train --ca keys/ca.crt {FAST} 1 --summaries forged.safetensors a.safetensors b.safetensors c.safetensors --out "
        for source, reason in ("site-4", "not one of the participants"), ("site-2", "signature"):
            forge("a.safetensors", "forged.safetensors", lambda _, about, source=source: (
                about["site"].update(site="site-4"),
                about.update(certificate=Path("keys/site-4.crt").read_text(), source=sha256(source.encode())[:32])), key="keys/site-4.key")
            self.assertRegex(agon(train + source).stderr, f"refused forged.safetensors: .*{reason}.*\n.*training on 3 of 4")

    def test_an_incomplete_aggregation_does_not_outvote_a_usable_file(self):
        self.assertIn("data.classes", self.masked("a", request="", flags="--set privacy.epsilon=2", code=2).stderr)
        for site in "ab":
            self.masked(site)
        summarize("c", "--set algorithm.request=alone")
        self.assertIn("training on 1 of 3", agon(f"train --summaries a.safetensors b.safetensors c.safetensors --out run {FAST} 1").stderr)

    def test_a_server_that_drops_invents_or_replays_sites(self):
        for site in "abc":
            self.masked(site)
        train = f"train --out run {FAST} 1 --summaries a.safetensors b.safetensors "
        self.assertRegex(agon(train, 3).stderr, "refused a.safetensors: .*site-3.*nothing has been revealed")
        self.assertIn("second summary", agon(train + "a.safetensors", 3).stderr)
        self.masked("c", peers=(1, 2, 4), flags="--ledger other", out="invented")
        self.assertIn("site-4", agon(train + "invented.safetensors", 3).stderr)
        self.masked("c", flags="--ledger old --set algorithm.request=old", out="replayed")
        self.assertIn('for the request "old"', agon(train + "replayed.safetensors", 3).stderr)
        forge("c.safetensors", "changed.safetensors", lambda tensors, _: tensors["mean"].__iadd__(np.uint64(1)))
        self.assertRegex(agon(train + "changed.safetensors", 3).stderr, "refused changed.safetensors: .*signature")
        agon("certificates others --sites 1")
        self.assertIn("does not vouch", agon(train + "c.safetensors --ca others/ca.crt", 3).stderr)

        # Asking again gives the same values, and never other ones under the same masks.
        self.masked("a", out="again")
        self.assertTrue((flat("again.safetensors") == flat("a.safetensors")).all())
        self.assertIn("masks twice", self.masked("a", honest=1, code=2).stderr)
        write_site("a", 9)
        self.assertIn("masks twice", self.masked("a", code=2).stderr)


if __name__ == "__main__":
    unittest.main()
