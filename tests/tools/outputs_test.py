#!/usr/bin/env python3
"""Outputs land where they are meant to, replace nothing, and say what they cover; names can be given back.

    outputs_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: this Python lacks the references
"""
import fcntl
import json
import os
import pwd
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools/dev/lib"))
import interpreter  # noqa: E402

interpreter.require_or_skip("numpy", "PIL")
import numpy as np  # noqa: E402
from PIL import Image  # noqa: E402

BUILD = Path(sys.argv.pop(1)).absolute()
FAST = "--device cpu --iterations 1 --workers 1 --quiet --set run.threads=1 run.evaluate_every=0 algorithm.batch_size=4"
RANDOM = np.random.default_rng(0)


def noise(count):
    return RANDOM.integers(0, 256, (count, 8, 8), np.uint8)


def put_images(folder, count=6):
    Path(folder).mkdir(parents=True, exist_ok=True)
    for i, image in enumerate(noise(count)):
        Image.fromarray(image).save(f"{folder}/{i}.png")


def contents(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


class Case(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(folder.name)
        os.mkdir("home")
        self.environment = dict(os.environ, HOME=os.path.abspath("home"), AGON_CACHE="cache", HF_HUB_OFFLINE="1", OMP_NUM_THREADS="1")

    def start(self, words, program="agon"):
        process = subprocess.Popen([BUILD / "bin" / program, *shlex.split(words)], stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                                   text=True, env=self.environment)
        self.addCleanup(process.kill)
        return process

    def finish(self, process, code=0):
        said = process.communicate(timeout=300)[0]
        self.assertEqual(process.returncode, code, said)
        return said

    def agon(self, words, code=0, program="agon"):
        return self.finish(self.start(words, program), code)

    def result(self, words):
        return json.loads(self.agon(f"{words} --json").splitlines()[-1])

    def train(self, names=("a", "b"), more="", **arrays):
        np.savez("data.npz", images=noise(24 * len(names)), labels=list(names) * 24, **arrays)
        return self.agon(f"train --data data.npz --out run {FAST} {more}")


class Locks(Case):
    def refused_under_lock(self, words, lock, meanwhile, kept):
        """Holds `lock` until the command waits for it, and lets another writer come first. `kept` must stay as that leaves it."""
        descriptor = os.open(lock, os.O_RDONLY if os.path.isdir(lock) else os.O_RDWR | os.O_CREAT)
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        process, deadline = self.start(words), time.monotonic() + 120
        while not any("->" in line and str(process.pid) in line.split() for line in Path("/proc/locks").read_text().splitlines()):
            self.assertTrue(process.poll() is None and time.monotonic() < deadline, "the command did not wait for the lock")
            time.sleep(0.01)
        meanwhile()
        before = contents(kept)
        before.pop(Path(lock), None)
        os.close(descriptor)
        said = self.finish(process, 2)
        self.assertEqual(contents(kept), before)
        return said

    def test_folders(self):
        self.train()
        for words, other, message in [
            ("sample run --count 4 --out out/", "sample run --count 2 --seed 2 --out other/", "already contains images"),
            ("data split data.npz out --workers 2", "data split data.npz other --workers 3", "more than 2 workers"),
            ("certificates out --sites 1", "certificates other --sites 1", "already exists"),
        ]:
            with self.subTest(words):
                os.mkdir("out")
                self.agon(other)
                self.assertIn(message, self.refused_under_lock(words, "out", lambda: shutil.copytree("other", "out", dirs_exist_ok=True), "out"))
            for folder in "out", "other":
                shutil.rmtree(folder)

    def test_a_model_folder(self):
        self.train()
        os.mkdir("out")
        self.refused_under_lock("export run --out out/", "out", lambda: Path("out/README.md").write_text("mine"), "out")

    def test_files(self):
        self.train()
        put_images("photos")
        os.mkdir("out")
        for words, name in [
            ("sample run --count 4 --out", "x.npz"), ("sample run --count 4 --out", "x.png"), ("data index photos --out", "x.csv"),
            ("data preview photos --out", "y.png"), ("data convert photos --hold-out no", "x.safetensors"),
            ("data synth ring --count 10 --out", "y.safetensors"), ("report run --out", "x.html"), ("compare run --out", "y.csv"),
            ("export run --out", "x.onnx"), ("project run photos/0.png --steps 1 --extractor none --out", "y.npz"),
            ("eval run --data data.npz --extractor random --samples 4 --save-stats", "z.npz"),
        ]:
            with self.subTest(words):
                said = self.refused_under_lock(f"{words} out/{name}", f"out/.{name}.partial", lambda: Path("out", name).write_text("mine"), "out")
                self.assertIn("pass --force to replace it", said)


class Tilde(Case):
    def tearDown(self):
        self.assertEqual(list(Path().glob("~*")), [])

    def test_flags_keys_files_and_variables(self):
        put_images("home/photos", 24)
        self.environment["AGON_CACHE"] = "~/cache"
        self.agon(f"train --data=~/photos --out=~/run {FAST}")
        Path("home/my.toml").write_text('extends = "auto"\ndata.path = "~/photos"\n')
        self.agon(f"train ~/my.toml --out ~/again {FAST} generator.init_from=~/run")
        config = Path("home/again/config.toml").read_text()
        for line in f'path = "{Path("home/photos").absolute()}"', f'init_from = "{Path("home/run").absolute()}"':
            self.assertIn(line, config)
        self.agon("sample ~/run --count 2 --out=~/fake/")
        self.assertEqual(len(list(Path("home/fake").glob("*.png"))), 2)
        self.environment["AGON_DATA"] = "~"
        self.agon("data info photos")

    def test_tables(self):
        put_images("photos")
        Path("home/t.csv").write_text("file,dx\n" + "".join(f"{i}.png,{'pq'[i % 2]}\n" for i in range(6)))
        self.assertIn("2 classes", self.agon("data preview photos --labels=~/t.csv:dx --out=~/x.png"))

    def test_sweeps_and_plugins(self):
        shutil.copy(BUILD / "lib/libmd_gan_weighted.so", "home/mine.so")
        Path("home/base.toml").write_text('extends = "md-gan-ring-mlp"\nrun = {iterations = 1, evaluate_every = 0, threads = 1}\n')
        Path("home/s.toml").write_text('base = "~/base.toml"\nseeds = [1]\n')
        self.agon("sweep ~/s.toml --plugin=~/mine.so --out=~/swept")
        self.assertTrue(Path("home/swept/sweep.csv").exists())

    def test_the_benchmarks(self):
        self.assertIn(os.path.abspath("home/a.json"), self.start("--compare ~/a.json ~/b.json", "agon-bench").communicate()[0])

    def test_another_user(self):
        user = pwd.getpwuid(os.getuid())
        self.assertIn(f"{user.pw_dir}/no-such-run", self.agon(f"status ~{user.pw_name}/no-such-run", 3))

    def test_text_stays(self):
        self.train(["~", "~/b"], "--classes ~/b,~")
        self.agon("sample run --count 2 --no-teacher --labels ~ --out x.npz")
        with np.load("x.npz") as file:
            self.assertEqual((list(file["class_names"]), list(file["arr_1"])), (["~/b", "~"], [1, 1]))
        self.agon("export run --out model/ --description ~/day")
        self.assertIn("~/day", Path("model/README.md").read_text().replace("\\", ""))


class Code(Case):
    SWEEP = "sweep s.toml --plugin mine.so --out s"

    def setUp(self):
        super().setUp()
        shutil.copy(BUILD / "lib/libmd_gan_weighted.so", "mine.so")
        Path("s.toml").write_text('base = "md-gan-ring-mlp"\nseeds = [1]\nset.run = {iterations = 2, evaluate_every = 0, threads = 1}\n'
                                  'grid = {algorithm.name = ["md-gan", "md-gan-weighted"]}\n')

    def rebuild(self, file="mine.so"):
        with open(file, "ab") as code:
            code.write(b"\0")

    def test_a_sweep_refuses_the_runs_of_another_build(self):
        self.agon(self.SWEEP)
        self.assertEqual(self.agon(self.SWEEP).count("already finished"), 2)
        mine = next(Path("s").glob("*weighted*"))
        summary = json.loads((mine / "summary.json").read_text())
        self.rebuild()
        for state in "finished", "unfinished", "without a hash":
            if state == "unfinished":
                (mine / "summary.json").write_text(json.dumps(summary | {"interrupted": True}))
            if state == "without a hash":
                (mine / ".code").unlink()
            before = contents("s")
            said = self.agon(self.SWEEP, 2)
            self.assertEqual(contents("s"), before)
            self.assertTrue(said.endswith(f"rm -r {mine}\n"), said)
        shutil.rmtree(mine)
        self.assertEqual(self.agon(self.SWEEP).count("already finished"), 1)
        self.assertNotEqual(json.loads((mine / "summary.json").read_text())["code_hash"], summary["code_hash"])

    def test_resuming_records_both_builds(self):
        train = f"train md-gan-ring-mlp --plugin mine.so {FAST} algorithm.name=md-gan-weighted"
        old = self.result(f"{train} --out old")["code_hash"]
        for copy in "mixed", "unknown":
            shutil.copytree("old", copy)
        os.remove("unknown/.code")
        self.rebuild()
        new = self.result(f"{train} --out new")["code_hash"]
        self.assertIn(f"the code changed from {old} to {new}", self.agon(f"{train} --out mixed --resume --iterations 2"))
        self.agon(f"{train} --out unknown --resume --iterations 2")
        self.assertEqual([run["settings"]["run.code"] for run in self.result("compare old new mixed unknown")],
                         [old, new, f"{old}, then {new} after iteration 1", f"unknown, then {new} after iteration 1"])
        self.assertNotIn("skipping", self.agon("compare old new --out table"))

    def test_a_program(self):
        put_images("photos", 24)
        shutil.copy(BUILD / "bin/fedprox", "program")
        self.environment["LD_LIBRARY_PATH"] = f"{BUILD}/lib:{os.environ.get('LD_LIBRARY_PATH', '')}"
        hashes = []
        for out in "abc":
            self.agon(f"train --data ring --out {out} --iterations 1 --workers 2 --set run.threads=1", program=os.path.abspath("program"))
            hashes.append(json.loads(Path(out, "summary.json").read_text())["code_hash"])
            if out == "b":
                self.rebuild("program")
        self.assertEqual([hashes[0] == other for other in hashes], [True, True, False])


class Means(Case):
    def test_the_mean_over_classes(self):
        self.train("abcd")
        np.savez("real.npz", x_train=noise(48), y_train=list("abcd") * 12, x_test=noise(28), y_test=list("ab") * 12 + list("cd") * 2)
        evaluate = "eval run --data real.npz --extractor random --samples 200"
        self.assertIn("mean over 2 of 4 classes", self.agon(evaluate))
        self.assertEqual([self.result(evaluate)[f"classes_{key}"] for key in ("intra_fd", "generated", "real", "total")], [2, 4, 4, 4])
        self.assertIn("mean over 4 of 4 classes", self.agon(f"{evaluate} --all"))

    def test_data_with_fewer_classes(self):
        self.train("abcd")
        np.savez("real.npz", images=noise(48), labels=list("ab") * 24)
        self.assertIn("the samples cover 2 of 4 classes", self.agon("eval run --data real.npz --extractor random --samples 40"))

    def test_training_scores_reports_and_tables(self):
        np.savez("real.npz", x_train=noise(48), y_train=list("abcd") * 12, x_test=noise(24), y_test=list("ab") * 12)
        covered = "the real images 2 of 4"
        for seed in 1, 2:
            flags = f"{FAST.replace('--quiet', '')} run.evaluate_every=1 eval.samples=20"
            self.assertIn(covered, self.agon(f"train --data real.npz --out {seed} --seed {seed} {flags}"))
        summary = json.loads(Path("2/summary.json").read_text())
        del summary["scores"]["fd"]
        Path("2/summary.json").write_text(json.dumps(summary))
        self.agon("report 1 --out report.html")
        self.assertIn(covered, Path("report.html").read_text())
        self.agon("compare 1 2 --out table")
        for suffix in "html", "csv", "tex":
            for note in covered, "fd is the mean over 1 of 2 runs":
                self.assertIn(note, Path(f"table.{suffix}").read_text())


class Names(Case):
    NAMES = ["tench, Tinca tinca", 'say "cheese"', '"quoted"', "it's", "a\nb", "a|b", "a:b", "a=b", "007", "7", "-x", "back\\slash", "#1"]

    def classes(self, words):
        self.agon(f"data convert {words} x.safetensors --hold-out no")
        file = Path("x.safetensors").read_bytes()
        return json.loads(json.loads(file[8:8 + int.from_bytes(file[:8], "little")])["__metadata__"]["class_names"])

    def listed(self, names):
        return shlex.quote(",".join('"' + name.replace('"', '""') + '"' for name in names))

    def test_folders_and_their_index(self):
        for name in self.NAMES:
            put_images(f"d/{name}")
        self.agon("data index d --out d.csv")
        for source in "d", "d.csv":
            self.assertEqual(self.classes(source), sorted(self.NAMES))
            self.assertEqual(self.classes(f"{source} --classes {self.listed(self.NAMES)}"), self.NAMES)

    def test_arrays_training_and_sampling(self):
        names = [*self.NAMES, " spaced ", "cycle"]
        self.train(names, f"data.classes={self.listed(names)}")
        self.agon("train --resume --out run --iterations 2 --quiet")
        for index, name in enumerate(names):
            self.agon(f"sample run --count 2 --no-teacher --labels={shlex.quote(name)} --out x.npz")
            with np.load("x.npz") as file:
                self.assertEqual((list(file["class_names"]), list(file["arr_1"])), (names, [index] * 2))
        self.agon("""sample run --count 2 --no-teacher --labels '"tench, Tinca tinca"' --out x.npz""")
        self.assertEqual(list(np.load("x.npz")["arr_1"]), [0, 0])
        self.assertIn("""classes: "tench, Tinca tinca", say "cheese", ""\"quoted""\", it's,""", self.agon("export run --out g.onnx"))
        self.assertIn("tench, Tinca tinca", self.agon("data split data.npz --preview --workers 2"))

    def test_the_advice_for_an_unlisted_class(self):
        for name in "a, b", "c":
            put_images(f"d/{name}")
        self.assertIn("""list it as '"a, b"',""", self.agon("data info d --classes 'a, b,c'", 3))
        self.assertEqual(self.classes("""d --classes 'c,"a, b"'"""), ["c", "a, b"])

    def test_columns_and_attributes(self):
        put_images("d", 24)
        rows = "".join(f"{i}.png,{'pq'[i % 2]},{20 + i % 6 * 10},{i % 3 % 2}\n" for i in range(24))
        Path("t.csv").write_text('file,dx: a|b,"age, years",ratio 1:2\n' + rows)
        reading = """--labels 't.csv:"dx: a|b"' --attributes 't.csv:"age, years","ratio 1:2"'"""
        self.assertEqual(self.classes(f"d {reading}"), ["p", "q"])
        self.agon(f"train --data d {reading} --out run {FAST}")
        self.agon("""sample run --count 2 --attributes '"age, years"=45,ratio 1:2' --out x.npz""")
        with np.load("x.npz") as file:
            self.assertEqual(dict(zip(file["attribute_names"], file["attributes"][0])), {"age, years": 45, "ratio 1:2": 1})
        self.assertIn("has learned only", self.agon("""sample run --count 2 --attributes '"age, years"=200' --out y.npz""", 2))
        self.assertFalse(Path("y.npz").exists())


class DamagedRuns(Case):
    def test_no_internal_errors(self):
        self.train()
        Path("run/.sites").write_text('["{\\"site\\": \\"north\\"}"]')
        Path("run/.code").write_text("0 0123456789abcdef\n")
        for name in ".sites", ".code", "config.toml", "summary.json", "status.json", "metrics.jsonl":
            file = Path("run", name)
            whole = file.read_bytes()
            for damaged in whole[:len(whole) // 2], b"", b"[1]", b"\xff\0":
                file.write_bytes(damaged)
                for words in "report run --out x.html", "compare run", "status run", "sample run --count 1 --out x.npz":
                    with self.subTest(name=name, damaged=damaged[:10], words=words):
                        process = self.start(words)
                        said = process.communicate(timeout=300)[0]
                        self.assertIn(process.returncode, (0, 2, 3), said)
            file.write_bytes(whole)
        Path("run/.sites").write_text('["{')
        self.agon("report run --out x.html")
        self.assertIn("sites, is damaged", Path("x.html").read_text())


unittest.main()
