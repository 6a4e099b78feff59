#!/usr/bin/env python3
"""Nothing leaves that the user did not name, no warning is lost, and data grant themselves no access.

    disclosure_test.py BUILD [TEST...]     a folder with bin/agon
"""
import concurrent.futures
import contextlib
import csv
import gzip
import hashlib
import json
import os
import pty
import re
import shlex
import socket
import subprocess
import sys
import tempfile
import threading
import unittest
import zipfile
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools/dev/lib"))
import interpreter  # noqa: E402

interpreter.require_or_skip("numpy", "PIL")
import numpy as np  # noqa: E402
from PIL import Image, PngImagePlugin  # noqa: E402

sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))
from dicom import dicom  # noqa: E402
from ports import reserve_port  # noqa: E402

AGON = Path(sys.argv.pop(1)).absolute() / "bin/agon"
FAST = "--iterations 2 --device cpu --set run.threads=1 run.evaluate_every=0 run.tflop=0.001"
AUDIT = "--steps 10 --samples 100 --max-workers 0 --extractor none --threads 1"
MARKER = "ZQXJKV"
RANDOM = np.random.default_rng(0)


def image(path, patient="", values=None, **tags):
    """Writes an image with the marker in its metadata, and returns its path."""
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    values = RANDOM.integers(0, 256, (8, 8), np.uint8) if values is None else values
    if path.endswith(".dcm"):
        Path(path).write_bytes(dicom(values, patient, MARKER, text=MARKER, **tags))
    else:
        exif, text = Image.Exif(), PngImagePlugin.PngInfo()
        exif[0x010e] = exif[0x013b] = MARKER  # ImageDescription and Artist
        text.add_text("Author", MARKER)
        Image.fromarray(values).save(path, exif=exif, pnginfo=text)
    return path


def table(path, **columns):
    with open(path, "w", newline="") as file:
        csv.writer(file).writerows([columns, *zip(*columns.values())])
    return path


def contents_of(path):
    """Returns the name and all bytes of a file, also decompressed."""
    data = path.read_bytes()
    if path.suffix == ".npz":
        with zipfile.ZipFile(path) as archive:
            data += b"".join(map(archive.read, archive.namelist()))
    return bytes(path) + data + (gzip.decompress(data) if path.suffix == ".gz" else b"")


def hash_of(*names):
    return hashlib.sha256(json.dumps(names, separators=(",", ":")).encode()).hexdigest()


def recording_relay(listener, port, streams):
    """Forwards connections to `port`, and appends all bytes of each direction to `streams`."""
    def forward(source, target):
        streams.append(stream := bytearray())
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                stream += data
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    def connect(client):
        with contextlib.suppress(OSError), client, socket.create_connection(("127.0.0.1", port), 100) as server:
            (back := threading.Thread(target=forward, args=(server, client), daemon=True)).start()
            forward(client, server)
            back.join(100)

    with contextlib.suppress(OSError):
        while True:
            threading.Thread(target=connect, args=listener.accept()[:1], daemon=True).start()


class Case(unittest.TestCase):
    def setUp(self):
        os.chdir(self.enterContext(tempfile.TemporaryDirectory()))
        self.addCleanup(os.chdir, AGON.parent)
        os.environ.update(AGON_CACHE="cache", XDG_STATE_HOME=os.path.abspath("state"))
        RANDOM.bit_generator.state = np.random.PCG64(0).state  # A few in 100 datasets fail an audit, so each test has fixed data.

    def agon(self, words, code=0, *says):
        done = subprocess.run([AGON, *shlex.split(words)], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=200)
        self.assertEqual(done.returncode, code, done.stdout)
        for text in says:
            self.assertIn(text, done.stdout)
        return done.stdout

    def federate(self, sites, flags=""):
        """Trains over the `sites`, which are flags. Returns what the server and each site printed, and the bytes between them."""
        port, streams = reserve_port(), []
        listener = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        threading.Thread(target=recording_relay, args=(listener, port, streams), daemon=True).start()
        commands = [f"serve --sites {len(sites)} --listen 127.0.0.1:{port} --out out/served {FAST} {flags}",
                    *(f"join 127.0.0.1:{listener.getsockname()[1]} {site} --trust-server --device cpu --quiet --out site{n}" for n, site in enumerate(sites))]
        with concurrent.futures.ThreadPoolExecutor(len(commands)) as pool:
            return list(pool.map(self.agon, commands)), b"".join(streams)


class Markers(Case):
    def assert_unmarked(self, **more):
        files = {path: contents_of(path) for path in Path("out").rglob("*") if path.is_file()}
        self.assertTrue(files)
        # Without zeros, the search also finds UTF-16 and NumPy's UTF-32.
        self.assertEqual([name for name, data in (files | more).items() if MARKER.encode() in data.replace(b"\0", b"").upper()], [])

    def marked_table(self, name, **more):
        files = [image(f"{MARKER}{name}/{MARKER}{i // 2}/{i}_{MARKER}.{('png', 'jpg', 'dcm', 'tif')[i % 4]}", f"{MARKER}{i // 2}") for i in range(40)]
        return table(f"{MARKER}{name}.csv", file_name=files, label=["benign", "malignant"] * 20, group=[f"{MARKER}{i // 2}" for i in range(40)],
                     age=range(40), **more)

    def wide_table(self, name):
        second = [image(f"{MARKER}{name}/second/{i}_{MARKER}.png") for i in range(40)]
        unused = {column: [f"{MARKER}{i // 10}" for i in range(40)] for column in ("patient_name", "ward", "diagnosis", "site", MARKER)}
        return self.marked_table(name, file_name_2=second, **unused)

    def share(self, run, *shown):
        self.agon(f"release {run} --out out/{run}/release {AUDIT}", 0, *shown)
        for out in "model/", "model.onnx":
            self.agon(f"export {run} --out out/{run}/{out}", 0, *shown)
        nifti = [".nii.gz"] if (AGON.parents[1] / "lib/libagon_nifti.so").exists() else []  # conda-forge lacks its library
        for out in "/", ".png", ".npz", ".safetensors", ".tif", *nifti:
            self.agon(f"sample {run} --count 2 --out out/{run}/samples{out}")

    def test_releases_exports_and_samples(self):
        self.agon(f"data convert {self.wide_table('a')} {MARKER}.safetensors --attributes age")
        for i in range(40):
            image(f"{MARKER}/{MARKER}{i // 20}/{('benign', 'malignant')[i % 2]}/{MARKER}{i}.dcm", f"{MARKER}{i // 2}")
        np.save(f"images_{MARKER}.npy", RANDOM.integers(0, 256, (40, 8, 8), np.uint8)), np.save(f"labels_{MARKER}.npy", RANDOM.random(40))
        for run, data, shown in (("table", f"--data {MARKER}a.csv --workers 2", "classes: benign, malignant"),
                                 ("packed", f"--data {MARKER}.safetensors --workers 2", "attributes: age"),
                                 ("sites", f"--set data.sites={MARKER}", "classes: benign, malignant"),
                                 ("arrays", f"--data images_{MARKER}.npy --workers 2", "attributes: labels")):
            self.agon(f"train {data} --out {run} {FAST}")
            self.share(run, shown)
        self.assert_unmarked()

    def test_messages(self):
        said, sent = self.federate([f"--data {self.wide_table(name)} --classes benign,malignant" for name in "ab"])
        self.assertIn(b"malignant", sent)
        self.assertIn("classes: benign, malignant", said[1])
        self.assertIn(f"site: {socket.gethostname()}-{hash_of(MARKER + 'a.csv')[:6]}", said[1])
        self.assertNotIn("contrasts", said[0])
        self.assert_unmarked(messages=sent, server=said[0].encode())


class Names(Case):
    """A site sends names from its data only if the user has confirmed them."""

    def setUp(self):
        super().setUp()
        self.images = RANDOM.integers(0, 256, (40, 8, 8), np.uint8)
        np.savez("named.npz", images=self.images, labels=["Smith", "Chen"] * 20)

    def refused(self, flags):
        """Returns the message of a join that must stop before it connects or writes."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            said = self.agon(f"join 127.0.0.1:{listener.getsockname()[1]} {flags} --trust-server --out site", 2, "nothing has been sent")
            listener.setblocking(False)
            self.assertRaises(BlockingIOError, listener.accept)
        self.assertFalse(os.path.exists("site"))
        return said

    def consent(self, flags):
        return re.search(r"--consent names-\w+$", self.refused(flags).strip())[0]

    def test_no_terminal_is_no_yes(self):
        for flags in "", "--quiet", "--check", "--json":
            self.assertIn("--classes", self.refused(f"--data named.npz {flags}"))
        self.refused("--data named.npz --consent yes")
        np.savez("numbers.npz", images=self.images, labels=["4711", "4712"] * 20)
        self.refused("--data numbers.npz")

    def test_classes_and_consent_confirm(self):
        _, sent = self.federate(["--data named.npz --name a --classes Chen,Smith", f"--data named.npz --name b {self.consent('--data named.npz')}"])
        self.assertIn(b"Smith", sent)

    def test_a_consent_does_not_cover_other_names(self):
        np.savez("other.npz", images=self.images, labels=["Smith", "Garcia"] * 20)
        self.refused(f"--data other.npz {self.consent('--data named.npz')}")

    def test_classes_do_not_confirm_other_names(self):
        files = [image(f"d/{i}.png") for i in range(40)]
        data = f"--data {table('t.csv', file_name=files, label=['a', 'b'] * 20, smoker=[0, 0, 1, 1] * 10)} --attributes smoker --classes a,b"
        self.assertIn("names of the attributes", self.refused(data))
        self.assertIn(b"smoker", self.federate([f"{data} {self.consent(data)}"])[1])

        for i in range(4):
            image(f"task/imagesTr/case{i}_0000.png"), image(f"task/labelsTr/case{i}.png", values=np.eye(8, dtype=np.uint8))
        Path("task/dataset.json").write_text(json.dumps({"channel_names": {"0": "Smith"}, "labels": {"background": 0, "Chen": 1}, "file_ending": ".png"}))
        self.assertIn("contrasts and mask classes", self.refused("--data task"))

    def test_a_terminal_is_asked(self):
        user, terminal = pty.openpty()
        self.addCleanup(os.close, user), self.addCleanup(os.close, terminal)
        address = f"127.0.0.1:{reserve_port()}"
        server = self.enterContext(subprocess.Popen([AGON, *f"serve --sites 1 --listen {address} --out run --quiet {FAST}".split()]))
        self.addCleanup(server.kill)
        for answer, code in (b"n\n", 2), (b"\n", 2), (b"y\n", 0):
            os.write(user, answer)
            command = [AGON, "join", address, "--data", "named.npz", "--trust-server", "--quiet"]
            self.assertEqual(subprocess.run(command, stdin=terminal, stderr=terminal, timeout=100).returncode, code)
            self.assertRegex(os.read(user, 1 << 16), b"(?s)Chen, Smith.*Send it")


class Identifiers(Case):
    def setUp(self):
        super().setUp()
        self.files = [image(f"d/{i}.png") for i in range(90)]
        self.patients = np.arange(90) // 3
        self.names = [f"Doe {n}" for n in self.patients]

    def test_a_column_that_tells_patients_apart_is_refused(self):
        table("t.csv", file_name=self.files, group=self.patients, who=self.names, number=4711 + 3 * self.patients, born=19500101 + self.patients // 2,
              PatientName=["x", "y"] * 45, patient_age=20 + self.patients, class_name=self.patients % 3)
        for column in "who", "number", "PatientName", "group", "file_name":
            for flag in "--labels", "--attributes", "--site-column":
                self.agon(f"data info t.csv {flag} {column}", 3, "tells patients apart")
        self.agon("data info t.csv --attributes born", 3, "dates")
        self.assertNotIn("attributes\n", self.agon("data info t.csv", 0, "not read: who, number"))
        self.agon("data info t.csv --attributes patient_age", 0, "3 classes", "1 attribute")

    def test_so_is_a_label_from_any_source(self):
        np.savez("a.npz", images=np.zeros((90, 8, 8), np.uint8), labels=self.names, groups=self.patients)
        for i in range(12):
            image(f"scans/{self.names[i * 3 // 2]}/{i}.dcm", f"P{i // 2}")
        for source in ("a.npz", "scans --images {class}/*", table("a.csv", file_name=self.files, label=self.names, patient_id=self.patients),
                       table("b.csv", file_name=self.files, label=[f"Doe {i}" for i in range(90)])):
            self.agon(f"data info {source}", 3, "tells patients apart", "--classes")
        self.agon(f"data info a.npz --classes '{','.join(self.names[::3])}'")

    def test_without_patients_rare_classes_get_a_warning(self):
        self.agon(f"data info {table('t.csv', file_name=self.files, label=self.names)}", 0, "warning: the label has 30 rare values")

    def test_an_unread_identifier_gives_another_away(self):
        for label in self.names, self.patients:
            table("t.csv", file_name=self.files, label=label, mrn=["", *self.patients[1:]], group=range(90))
            self.agon("data info t.csv", 3, 'tells patients apart, as "mrn" does')

    def test_a_small_shard_is_not_refused(self):
        np.savez("a.npz", images=np.zeros((2000, 8, 8), np.uint8), labels=np.arange(2000) % 100)
        self.agon("data split a.npz parts --workers 40 --hold-out no")
        self.agon("data info parts/worker-0.safetensors")

    def test_a_label_cannot_swallow_other_cells(self):
        Path("t.csv").write_text('file_name,patient_name,label\nd/0.png,Doe,"a\nd/1.png,Roe,a"\n')
        self.agon("data info t.csv", 3, "row 2", "stray quote")

    def test_an_index_keeps_the_patients_of_a_table(self):
        columns = {"file_name": [Path(file).name for file in self.files], "label": ["a"] * 90, "group": ["control", "treated"] * 45}
        table("d/metadata.csv", **columns, patient_id=self.patients)
        self.agon("data index d --out a.csv")
        self.agon("data info a.csv --hold-out no", 0, "30 groups")
        table("d/metadata.csv", **columns, mrn=self.patients)
        self.agon("data index d --out b.csv", 0, "--group-column mrn", "guessed_group")
        self.agon("data info d --labels metadata.csv:group", 0, "treated")

    def test_an_index_keeps_the_patients_of_dicom_files(self):
        for i in range(90):
            image(f"export/S{i}0/I0.dcm", f"P{i // 3}")
            image(f"export/S{i}0/I1.dcm") if i < 9 else None
        self.agon("data index export --out index.csv")
        with open("index.csv") as file:
            rows = list(csv.DictReader(file))
        self.assertEqual(len({row["group"] for row in rows} - {""}), 30)
        table("guessed.csv", file_name=[row["file_name"] for row in rows], guessed_group=[row["file_name"].split("/")[1] for row in rows])
        checksums = [re.findall(r"checksum \w+", self.agon(f"data info {source}", 0, "\ntest ")) for source in ("export", "index.csv", "guessed.csv")]
        self.assertEqual(checksums, checksums[:1] * 3)


class Warnings(Case):
    def study(self, folder):
        return [image(f"{folder}/{i}.dcm", burned_in="NO" if i else "YES") for i in range(12)]

    def test_burned_in_text_is_left_out(self):
        files = self.study("d")
        masks = [image(f"m/{i}.png", values=np.eye(8, dtype=np.uint8)) for i in range(12)]
        for source in "d", table("a.csv", file_name=files, mask=masks), table("b.csv", file_name=masks, file_name_2=files):
            self.agon(f"data convert {source} d.safetensors", 0, "burned into the pixels; --keep-burned-in-text")
            self.agon("data info d.safetensors", 0, "11 images")
        self.agon("data info d/0.dcm", 3, "--keep-burned-in-text")

    def test_a_warning_is_shown_and_kept_all_the_way(self):
        self.study("d")
        self.agon("data convert d d.safetensors --keep-burned-in-text", 0, "warning: d: In 1 file, identifying text")
        self.agon("data split d.safetensors parts --workers 1", 0, "burned")
        self.agon(f"train --data parts/worker-0.safetensors --workers 1 --quiet --out run {FAST}", 0, "burned")
        self.agon("export run --out model/", 0, "burned")
        self.agon(f"train --data d --labels none --workers 1 --out tuned {FAST} generator.init_from=run", 0, "Samples may show it")
        self.agon(f"release run --out release {AUDIT}", 0, "burned")
        for file in "run/config.toml", "model/README.md", "release/README.md", "release/audit.html":
            self.assertIn("burned", Path(file).read_text(), file)

    def test_fine_tuning_inherits_a_warning(self):
        self.study("d")
        data = "--data d --labels none"
        self.agon(f"train {data} --keep-burned-in-text --workers 1 --out run {FAST}")
        self.agon(f"train {data} --workers 1 --out tuned {FAST} generator.init_from=run")
        os.rename("run", "gone")
        self.agon("train --resume --out tuned --iterations 3")
        self.federate([data], "generator.init_from=tuned")
        generator, = Path("site0").rglob("generator.safetensors")
        for n, source in enumerate(["tuned", "out/served", generator]):
            self.agon(f"export {source} --out model{n}/")
            self.assertIn("burned", Path(f"model{n}/README.md").read_text(), source)

    def test_a_warning_of_another_site_reaches_the_verdict(self):
        self.study("a"), self.study("b")
        said, _ = self.federate(["--data a --labels none", "--data b --labels none --keep-burned-in-text"])
        self.assertIn("burned", said[0])
        generator, = Path("site0").rglob("generator.safetensors")
        result = json.loads(self.agon(f"audit {generator} --data a {AUDIT} --json").splitlines()[-1])
        self.assertEqual([reason["verdict"] for reason in result["reasons"] if "burned" in reason["text"]], ["review"])


class Access(Case):
    def setUp(self):
        super().setUp()
        for i in range(3):
            image(f"private/{i}.png"), image(f"download/own{i}.png")

    def test_only_a_flag_moves_the_root_outside(self):
        os.symlink("../private", "download/link")
        for root in "..", "../private", os.path.abspath("private"), "link":
            self.agon(f"data info {table('download/t.csv', file_name=range(3), root=[root] * 3)}", 3, "pass --root")
        self.agon(f"train --data download/t.csv --root private --workers 1 --out run {FAST}")
        os.chdir("download")
        self.agon(f"audit ../run {AUDIT}", 2, "add --root")
        self.agon(f"audit ../run --root ../private {AUDIT}")

    def test_only_a_flag_follows_a_link_outside(self):
        os.mkdir("download/.hidden"), os.symlink("../../private/0.png", "download/.hidden/0.png")
        self.agon("data info download")
        for link, target, file in ("x.png", "../private/0.png", "x.png"), ("x", "../private", "x/0.png"), ("x", ".hidden", "x/0.png"):
            os.symlink(target, f"download/{link}")
            table("download/index.csv", file_name=[file], root=["."])
            for command in "info download", "index download --out i.csv", "info download/index.csv":
                self.agon(f"data {command}", 3, "--follow-links")
            self.agon("data info download/index.csv --follow-links")
            os.remove(f"download/{link}")

    def test_nor_do_arrays_packed_files_and_sites(self):
        os.mkdir("sites")
        self.agon("data convert private private/p.safetensors"), self.agon("data convert download sites/a.safetensors")
        os.symlink("../private/p.safetensors", "sites/a-test.safetensors")
        np.save("private/y.npy", range(3)), np.save("download/x.npy", np.zeros((3, 8, 8), np.uint8))
        os.symlink("../private/y.npy", "download/y.npy")
        for command in "data info sites/a.safetensors", "data info download/x.npy", "plan --set data.sites=sites run.tflop=0.001":
            self.agon(command, 3, "--follow-links")
            self.agon(command + " --follow-links")

    def test_written_cells_are_no_formulas(self):
        classes = ["=1+1", "'=1+1", "+a", "-a", "@a", "-1"]
        for name in classes:
            image(f"d/{name}/0.png")
        self.agon("data index d --out d/t.csv")
        with open("d/t.csv") as file:
            self.assertEqual([cell for row in csv.reader(file) for cell in row if cell[0] in "=+-@"], ["-1"])
        self.agon("data info d/t.csv", 0, "6 classes", *(f"\n  {name} " for name in classes))
        table("t.csv", file_name=[f"private/{i}.png" for i in range(3)], **{"=1+1": range(3)})
        self.agon(f"train --data t.csv --attributes =1+1 --workers 1 --out run {FAST}")
        self.agon("sample run --count 1 --out samples/")
        self.assertEqual(Path("samples/attributes.csv").read_text().split()[0], "file,'=1+1")

    def test_a_teacher_of_several_sites_is_released_only_on_request(self):
        for site in "ab":
            np.savez(site, images=RANDOM.integers(0, 256, (40, 32, 32), np.uint8), labels=np.arange(40) % 2)
        self.federate(["--data a.npz --name a", "--data b.npz --name b"], "teacher.steps=2 algorithm.name=cyclic algorithm.local_steps=1")
        generator, = Path("site0").rglob("generator.safetensors")
        for n, command in enumerate([f"export {generator}", f"release {generator} --data a.npz {AUDIT}"]):
            for flag in "", "--with-teacher":
                self.agon(f"{command} --out {n}{flag}/ {flag}", 0, "several sites")
                self.assertEqual(os.path.exists(f"{n}{flag}/teacher.safetensors"), bool(flag))
                self.assertEqual("does not cover the others" in Path(f"{n}{flag}/README.md").read_text(), bool(flag))
        self.agon(f"export {generator.with_name('teacher.safetensors')} --out teacher.onnx", 0, "several sites")
        self.agon(f"export {generator} --out model.onnx", 0, "which site has a rare class")
        self.assertIn("which site has a rare class", Path("0/README.md").read_text())


unittest.main()
