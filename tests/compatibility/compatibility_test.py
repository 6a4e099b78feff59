#!/usr/bin/env python3
"""Stable names and files of earlier versions keep working, and files of later ones are refused and left as they are.

    compatibility_test.py BUILD [TEST...]
    compatibility_test.py BUILD --record VERSION     adds a folder of files beside this script, and their hashes to SHA256SUMS
"""
import hashlib
import json
import os
import re
import shutil
import struct
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools/dev/lib"))
import interpreter  # noqa: E402

interpreter.require_or_skip("numpy")
import numpy as np  # noqa: E402

BUILD = Path(sys.argv.pop(1)).resolve()
HERE = Path(__file__).resolve().parent
TINY = """
run = {iterations = 4, threads = 1, evaluate_every = 0, sample_every = 0, log_every = 1, checkpoint_every = 2, device = "cpu"}
world = {workers = 2}
gan = {latent_dim = 4}
[generator]
learning_rate = 0.01
layers = ["linear 32", {layer = "reshape", height = 4, width = 4, channels = 2}, "batch_norm", "leaky_relu", "upsample",
          {layer = "conv2d", out_channels = 1, kernel_size = 3, padding = 1}, "tanh"]
[discriminator]
layers = ["flatten", "linear 4", "leaky_relu", "linear heads"]
"""
DATA = "--data data.safetensors"
RESUME = "train --resume --out run --iterations 8"
AUDIT = "audit run --samples 20 --steps 10 --max-workers 0 --extractor none"
EVAL = f"eval run {DATA} --extractor extractor.safetensors --samples 40 --json"
FINE_TUNE = f"train run {DATA} --iterations 1 --out tuned --set discriminator.init_from=critic.safetensors"
# A file of each kind that agon reads, and a command that reads it.
READERS = [
    ("data.safetensors", "data info data.safetensors"), ("data-test.safetensors", RESUME), ("extractor.safetensors", EVAL),
    ("run/config.toml", RESUME), ("run/config.toml", AUDIT), ("run/summary.json", RESUME), ("run/summary.json", "report run --out r.html"),
    ("run/checkpoints/iteration-*4.safetensors", RESUME), ("run/checkpoints/*4.part-*", RESUME), ("run/status.json", "status run"),
    ("run/generator.safetensors", "export run --out g.onnx"), ("run/generator.safetensors", RESUME), ("run/verdict.json", "export run --out new/"),
    ("model/teacher.safetensors", "sample model --count 1 --out s.npz"), ("model/config.json", "export model --out new/"),
    ("model/model.safetensors", "export run --out model/"), ("run/checkpoints/iteration-*2.safetensors", RESUME),
    ("extractor.safetensors", f"extractor {DATA} --out extractor.safetensors"),
    ("critic.safetensors", FINE_TUNE),
]


def agon(command, code=0):
    done = subprocess.run([BUILD / "bin/agon", *command.split()], capture_output=True, text=True, timeout=120,
                          env={**os.environ, "AGON_CACHE": os.path.abspath("cache"), "CUDA_VISIBLE_DEVICES": ""})
    assert done.returncode == code, f"agon {command} ended with {done.returncode}:\n{done.stderr}"
    return done.stdout + done.stderr


def sample(source):
    agon(f"sample {source} --count 2 --out s.npz")
    return dict(np.load("s.npz"))


def results():
    """Returns what the files in the current folder give, and extends their run."""
    found = {"pixels": sample("run")["arr_0"] / 255}
    found.update(soft_labels=sample("model")["soft_labels"], log_fd=np.log(json.loads(agon(EVAL).splitlines()[0])["fd"]))
    agon(RESUME)
    last = json.loads(Path("run/metrics.jsonl").read_text().splitlines()[-1])
    found.update(resumed_pixels=sample("run")["arr_0"] / 255, losses=[last["loss_generator"], last["loss_discriminator"]])
    return {key: np.float64(values).round(4).ravel().tolist() for key, values in found.items()}


def write_files():
    """Writes a file of every kind into the current folder."""
    labels = np.arange(60) % 2
    images = np.uint8(np.random.default_rng(0).integers(0, 128, (60, 8, 8)) + 100 * labels[:, None, None])
    np.savez("data.npz", x_train=images[:40], y_train=labels[:40], x_test=images[40:], y_test=labels[40:])
    Path("tiny.toml").write_text(TINY)
    for command in ("data convert data.npz data.safetensors", f"launch --ranks 2 --over grpc -- train tiny.toml {DATA} --out run", AUDIT,
                    f"train tiny.toml {DATA} --out taught --set teacher.steps=4", "export taught --out model/",
                    f"extractor {DATA} --out extractor.safetensors"):
        agon(command)
    subprocess.run([BUILD / "bin/save_critic"], check=True, timeout=60)
    edit("run/config.toml", re.escape(os.getcwd() + "/"), "")


def checksums(folder):
    """Returns the lines of SHA256SUMS for the files in `folder`."""
    return [f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.relative_to(HERE)}" for path in sorted(folder.rglob("*")) if path.is_file()]


def record(version):
    if (HERE / version).exists() or f"  {version}/" in (HERE / "SHA256SUMS").read_text():
        print(f"the files of {version} are recorded already, and must never change; record under another name", file=sys.stderr)
        sys.exit(2)
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        write_files()
        shutil.copytree(".", HERE / version, ignore=shutil.ignore_patterns(".*", "*.lock", "*.html", "*.md", "*.npz", "tiny.*", "taught", "cache", "samples"))
        (HERE / version / "expected.json").write_text(json.dumps(results()) + "\n")
    with open(HERE / "SHA256SUMS", "a") as sums:
        print(*checksums(HERE / version), sep="\n", file=sums)


def edit(path, pattern, replacement):
    """Changes a text file, or the header of a safetensors file."""
    data = Path(path).read_bytes()
    begin, end = (8, 8 + struct.unpack_from("<Q", data)[0]) if str(path).endswith(".safetensors") else (0, len(data))
    text, count = re.subn(pattern.encode(), replacement.encode(), data[begin:end])
    assert count, f"{path} lacks {pattern}"
    Path(path).write_bytes(struct.pack("<Q", len(text))[:begin] + text + data[end:])


def snapshot():
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file() and not path.name.endswith(".lock")}


def documented_stable_names():
    """Yields (command, flag), (command, "") and (page, name) for all that the reference of this build marks as stable."""
    agon("reference pages")
    for page in "keys.md", "presets.md":
        yield from ((page, name) for name in re.findall(r"(?m)^\| `(\S+)` \| \*\*stable", Path("pages", page).read_text()))
    for section in re.split(r"(?m)^#+ ", Path("pages/commands.md").read_text().replace("# Commands", "# agon"))[1:]:
        command = section.split("\n")[0]
        if command == "agon" or "This command is **stable**" in section:
            yield from ((command, flag) for flag in ["", *re.findall(r"(?m)^\| [^|]*?(--\w[\w-]*)[^|]*\| \*\*stable", section)])
    # These two pages are not generated by agon.
    reference = HERE.parents[1] / "docs/reference"
    yield from (("python.md", name) for name in re.findall(r"(?m)^#+ (\S+)\n\nStatus: \*\*stable", (reference / "python.md").read_text()))
    for command, flags in re.findall(r"(?m)^\| `(agon-bench.*?)` \| (.*)", (reference / "compatibility.md").read_text()):
        usage = subprocess.run([BUILD / "bin/agon-bench", *command.split()[1:], "--help"], capture_output=True, text=True, timeout=60).stdout
        if f"{command} [OPTIONS]" in usage:
            yield from ((command, flag) for flag in ["", *re.findall(r"--[\w-]+", flags)] if f"  {flag} " in usage)


class CompatibilityTest(unittest.TestCase):
    def enter(self, source=None):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        if source:
            shutil.copytree(HERE / source, folder.name, dirs_exist_ok=True)
        os.chdir(folder.name)
        return folder.name

    def test_stable_names_stay(self):
        self.enter()
        pinned = set()
        for line in (HERE / "stable_names.txt").read_text().splitlines()[1:]:
            place, names = line.split(":")
            pinned |= {(place, name) for name in names.split() + [""] * place.startswith("agon")}
        found = set(documented_stable_names())
        self.assertEqual(pinned - found, set(), "these stable names are gone, or no longer marked as stable")
        self.assertEqual(found - pinned, set(), "add these stable names to stable_names.txt")

    def test_recorded_files_never_change(self):
        for version in "0.1.0", "0.1.0-fd5b450d":
            done = subprocess.run([sys.executable, HERE / "compatibility_test.py", BUILD, "--record", version], capture_output=True, text=True, timeout=60)
            self.assertEqual((done.returncode, "recorded already" in done.stderr), (2, True))
        found = [line for file in HERE.glob("*/expected.json") for line in checksums(file.parent)]
        self.assertCountEqual(found, (HERE / "SHA256SUMS").read_text().splitlines())

    def test_earlier_files_give_their_results(self):
        for file in HERE.glob("*/expected.json"):
            with self.subTest(file.parent.name):
                self.enter(file.parent)
                self.assertIn("finished", agon("status run"))
                self.assertNotIn("No discriminator was attacked", agon(AUDIT + " --json"))
                agon("plan run/config.toml")
                for pattern, _ in READERS:
                    self.assertTrue(list(Path().glob(pattern)), pattern)
                for key, values in results().items():
                    np.testing.assert_allclose(values, json.loads(file.read_text())[key], atol=5e-3, err_msg=key)
                for _, command in READERS:
                    if command not in (RESUME, AUDIT, EVAL, "export run --out model/"):
                        agon(command)

    def test_earlier_runs_resume_from_each_checkpoint(self):
        for file in HERE.glob("*/expected.json"):
            with self.subTest(file.parent.name):
                self.enter(file.parent)
                for newest in Path("run/checkpoints").glob("iteration-*4.*"):
                    newest.unlink()
                self.assertIn("resuming from iteration 2", agon(RESUME))
                np.testing.assert_allclose(sample("run")["arr_0"].ravel() / 255, json.loads(file.read_text())["resumed_pixels"], atol=5e-3)

    def test_newer_files_are_refused_and_stay(self):
        own = self.enter()
        write_files()
        for pattern, command in READERS:
            with self.subTest(f"{pattern}: {command}"):
                self.enter(own)
                file = next(Path().glob(pattern))
                edit(file, r'(format_version"? ?[:=] ?"?)\d+', r"\g<1>99")
                before = snapshot()
                self.assertRegex(agon(command, 3), rf"{file.name} is an agon .* version 99, from {re.escape(agon('--version').strip())}.*upgrade agon")
                self.assertEqual(snapshot(), before)

    def test_a_stored_run_with_a_removed_feature_does_not_train_without_it(self):
        self.enter("0.1.0-fd5b450d")
        edit("run/config.toml", r"(?s)(\[privacy\].*?\nepsilon = )0.0", r"\g<1>1.0")
        before = snapshot()
        for command in RESUME, "train run --out again", "train run/config.toml --out again":
            self.assertIn("has privacy.epsilon = 1.0", agon(command, 2))
        self.assertEqual(snapshot(), before)

    def test_a_damaged_kind_is_no_newer_version(self):
        self.enter("0.1.0")
        edit("run/checkpoints/iteration-000000004.safetensors", "agon checkpoint", "agon checkpoinu")
        self.assertIn("resuming from iteration 2", agon(RESUME))

    def test_a_run_that_was_killed_after_an_extension_is_unfinished(self):
        self.enter("0.1.0")
        edit("run/config.toml", "iterations = 4", "iterations = 9")
        edit("run/summary.json", '"interrupted": false', '"interrupted": true')
        self.assertIn("had 4 of its run's 9", agon("export run --out g.onnx"))
        self.assertIn(b"4 of 9 iterations", Path("g.onnx").read_bytes())

    def test_the_layers_of_a_teacher_are_not_trusted(self):
        slow = ["upsample 512", {"layer": "max_pool2d", "kernel_size": 255, "stride": 1}, "adaptive_avg_pool2d 1"]
        for more, says in (slow, "for one sample"), (["upsample 2"], "do not fit its task"):
            self.enter("0.1.0")
            edit("model/teacher.safetensors", "header_checksum", "unused")
            edit("model/teacher.safetensors", r'}\]",', "}," + json.dumps(json.dumps(more))[2:] + ",")
            self.assertIn(says, agon("sample model --count 1 --out s.npz", 3))

    def test_removed_keys(self):
        self.enter("0.1.0")
        edit("run/config.toml", r"\[generator\]", "[generator]\nunheard_of = 1")
        before = snapshot()
        for command in AUDIT, RESUME:
            self.assertRegex(agon(command, 2), "was written by agon 0.1.0.*generator.unheard_of.*remove the key")
        self.assertEqual(snapshot(), before)
        agon("report run --out r.html")
        edit("run/config.toml", "unheard_of = 1", "")
        agon(AUDIT)

    def test_an_unfinished_generator_says_so_everywhere(self):
        self.enter("0.1.0")
        agon(RESUME)
        early, says = "run/checkpoints/iteration-000000006.safetensors", "unfinished: it has had 6 of its run's 8 iterations"
        self.assertIn(says, agon(f"export {early} --out early/"))
        self.assertIn(says, Path("early/README.md").read_text())
        self.assertIn(says, agon("sample early --count 1 --out s.png"))
        self.assertIn(says, agon(f"{AUDIT.replace('run', 'early')} {DATA} --json").splitlines()[0])
        self.assertNotIn("unfinished", agon("export run --out whole/") + Path("whole/README.md").read_text())


if __name__ == "__main__":
    record(sys.argv[2]) if "--record" in sys.argv else unittest.main()
