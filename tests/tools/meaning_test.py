#!/usr/bin/env python3
"""Names, pixels and sites that could be read differently than meant: each gets the right value, or a message.

    meaning_test.py BUILD [TEST...]     a folder with bin/agon; exit code 77: no Python here has the references
"""
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import unicodedata
import unittest

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "../support"))
from ports import reserve_port

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.dont_write_bytecode = True
sys.path.insert(0, str(ROOT / "tools/dev/lib"))
import interpreter  # noqa: E402

interpreter.require_or_skip("PIL", "numpy", "pydicom", "nibabel")
import nibabel  # noqa: E402
import numpy as np  # noqa: E402
import pydicom  # noqa: E402
from packed_file import read_packed  # noqa: E402
from PIL import Image  # noqa: E402
from pydicom.pixel_data_handlers import apply_modality_lut  # noqa: E402

BUILD = pathlib.Path(sys.argv.pop(1)).absolute()
FAST = "--iterations 1 --device cpu --set run.threads=1 run.evaluate_every=0 run.tflop=0.001"
PLAN = "plan --set data.sites=sites data.path="
NFC, NFD = (unicodedata.normalize(form, "ödem") for form in ("NFC", "NFD"))
RANDOM = np.random.default_rng(0)
RAMP = np.linspace(0, 1400, 64).reshape(8, 8).astype(np.int16)
CT = dict(Modality="CT", RescaleSlope=1, RescaleIntercept=-1000)


def needs(plugin):
    return unittest.skipUnless((BUILD / f"lib/libagon_{plugin}.so").exists(), f"no {plugin} plugin")


def noise(*shape):
    return RANDOM.integers(0, 256, shape, np.uint8)


def new(path):
    path = pathlib.Path(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


def put(path, values=None):
    Image.fromarray(noise(8, 8) if values is None else values).save(new(path))


def put_classes(folder, *names):
    for name in names:
        for i in range(4):
            put(f"{folder}/{name}/{i}.png")


def put_dicom(path, stored=RAMP, **attributes):
    data = pydicom.Dataset()
    data.update(dict(SOPClassUID=pydicom.uid.SecondaryCaptureImageStorage, SOPInstanceUID="1.2", Rows=8, Columns=8,
                     SamplesPerPixel=1, PhotometricInterpretation="MONOCHROME2", BitsAllocated=16, BitsStored=16,
                     PixelRepresentation=int(stored.dtype.kind == "i"), PixelData=stored.tobytes()) | attributes)
    data.file_meta = pydicom.dataset.FileMetaDataset()
    data.file_meta.TransferSyntaxUID = pydicom.uid.ExplicitVRLittleEndian
    data.is_little_endian, data.is_implicit_VR = True, False
    data.save_as(new(path), write_like_original=False)


def windowed(values, low, high):
    return np.clip((values - float(low)) / (high - low), 0, 1) * 255


def packed(path):
    """Returns the tensors and the metadata of a .safetensors file, with the class name of each sample as "names"."""
    found = read_packed(path)
    found["class_names"] = json.loads(found.get("class_names", "[]"))
    found["names"] = [found["class_names"][label] for label in found.get("labels", [])]
    return found


class Case(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.addCleanup(os.chdir, ROOT)
        os.chdir(folder.name)

    def start(self, command):
        process = subprocess.Popen([BUILD / "bin/agon", *command.split()], stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                                   errors="replace", env=os.environ | {"XDG_CACHE_HOME": os.path.abspath("cache"),
                                                                       "XDG_STATE_HOME": os.path.abspath("state")})
        self.addCleanup(process.communicate)
        self.addCleanup(process.kill)
        return process

    def finish(self, process, code=0):
        """Waits for agon, checks its exit code, and returns all that it printed."""
        said = process.communicate(timeout=100)[0]
        self.assertEqual(process.returncode, code, said)
        return said

    def agon(self, command, code=0):
        return self.finish(self.start(command), code)

    def convert(self, arguments):
        """Returns packed() of the training split, and keeps the messages in self.said."""
        pathlib.Path("out-test.safetensors").unlink(missing_ok=True)
        self.said = self.agon(f"data convert {arguments} out.safetensors")
        return packed("out.safetensors")


class Releases(Case):
    """Releases with copies of training images where the audit may not look."""

    def setUp(self):
        super().setUp()
        random = np.random.default_rng(1)
        self.real, self.fresh = (random.integers(0, 256, (count, 8, 8), np.uint8) for count in (40, 30))
        np.save("real.npy", self.real)

    def audit(self, samples):
        said = self.agon(f"audit {samples} --data real.npy --threads 1 --steps 10 --json")
        return json.loads(next(line for line in said.splitlines() if line.startswith("{")))

    def test_unread_samples_rule_out_a_pass(self):
        for folder in "clean", "table", "split/train", "hidden", "animated":
            for i, image in enumerate(self.fresh):
                put(f"{folder}/{i}.png", image)
        new("clean/README.md").write_text("samples")
        for path in "table/copy.png", "split/test/copy.png", "hidden/.hidden/copy.png":
            put(path, self.real[0])
        new("table/metadata.csv").write_text("file_name,label\n" + "".join(f"{i}.png,{i % 2}\n" for i in range(30)))
        Image.fromarray(self.fresh[0]).save("animated/0.png", save_all=True, append_images=[Image.fromarray(self.real[0])])
        np.savez("two.npz", x_train=self.fresh, x_extra=self.real[:3])
        np.savez("test.npz", x_train=self.fresh, x_test=self.real[:3])
        np.savez("clean.npz", x=self.fresh, provenance="")
        np.save(new("arrays/x.npy"), self.fresh)
        np.savez(new("arrays/more/x.npz"), x=self.real)
        for samples in "clean", "clean.npz":
            self.assertNotIn("not audited", str(self.audit(samples)["reasons"]))
        for samples in "table", "split", "hidden", "animated", "two.npz", "test.npz", "arrays":
            with self.subTest(samples):
                result = self.audit(samples)
                self.assertEqual((result["verdict"], result["memorization"]["verdict"]), ("review", "review"))
                reason, = (one for one in result["reasons"] if "not audited" in one["text"])
                self.assertEqual(reason["verdict"], "review")
                self.assertIn(reason["text"], pathlib.Path("audit.html").read_text("utf-8"))

    def test_floats_of_an_ambiguous_range_are_refused(self):
        for low, high, outlier in (0, 1, 2.1), (0, 1, -0.3), (0, 1, 300), (-1, 1, 2.1), (0, 255, 300):
            with self.subTest(low=low, high=high, outlier=outlier):
                floats = low + np.concatenate([self.fresh, self.real[:3]]) / 255 * (high - low)
                floats[0, 0, 0] = outlier
                np.save("x.npy", floats)
                for command in "audit", "eval":
                    self.assertIn(f"most images fit {low} to {high}", self.agon(f"{command} x.npy --data real.npy", 3))
                np.save("x.npy", floats.clip(low, high))
                self.assertEqual(self.audit("x.npy")["memorization"]["exact_copies"], 3)
        np.save("x.npy", np.concatenate([self.fresh, self.real[:3] / 255]))
        self.assertIn("ambiguous", self.agon("audit x.npy --data real.npy", 3))
        np.save("x.npy", self.fresh.astype(np.int16) * 9 - 500)
        self.assertIn("with 8 bits", self.agon("audit x.npy --data real.npy", 3))
        np.save("x.npy", self.fresh / 255)
        result = self.audit("x.npy")
        self.assertEqual(result["memorization"]["verdict"], "pass")

    def test_samples_from_elsewhere_do_not_pass_unless_membership_was_measured(self):
        np.save("x.npy", self.fresh)
        result = self.audit("x.npy")
        self.assertEqual((result["memorization"]["verdict"], result["verdict"]), ("pass", "review"))
        self.assertIn("who was in the training data", result["reasons"][0]["text"])


class Names(Case):
    def train(self, *names):
        np.savez("data.npz", x=noise(6 * len(names), 8, 8), y=np.array(names * 6))
        run = "run-" + "-".join(map(str, names))
        self.agon(f"train --data data.npz --workers 1 --out {run} {FAST} algorithm.batch_size=2")
        return run

    def sample(self, run, labels):
        self.said = self.agon(f"sample {run} --count 2 --labels {labels} --out s.safetensors")
        return packed("s.safetensors")["names"]

    def test_a_number_is_no_index_among_numbered_classes(self):
        ages, grades = self.train(20, 30, 40), self.train("01", "02", "03")
        self.assertEqual(self.sample(ages, 30), ["30", "30"])
        self.assertEqual(self.sample(ages, "30.0"), ["30", "30"])
        self.assertEqual(self.sample(grades, 1), ["01", "01"])
        self.assertIn("20, 30 or 40", self.agon(f"sample {ages} --count 2 --labels 1 --out s.npz", 2))
        self.assertIn("01, 02 or 03", self.agon(f"sample {grades} --count 2 --labels 0 --out s.npz", 2))

    def test_sampling_by_name(self):
        run = self.train("car", "cycle", NFD)
        self.assertEqual(self.sample(run, NFD), [NFC, NFC])
        self.assertEqual(self.sample(run, "cycle"), ["cycle", "cycle"])
        self.assertEqual(self.sample(run, 0), ["car", "car"])
        self.assertIn('index, from 0, of the class "car"', self.said)
        self.agon(f"sample {run} --count 3 --out s.safetensors")
        self.assertEqual(packed("s.safetensors")["names"], ["car", "cycle", NFC])

    def test_unicode_forms_are_one_name(self):
        put_classes("splits/train", "a", NFD, NFC)
        put_classes("splits/test", NFD)
        self.assertEqual(self.convert("splits")["class_names"], ["a", NFC])
        self.assertEqual(packed("out-test.safetensors")["names"], [NFC] * 4)
        for name in "a", "b", NFD:
            put(f"table/{name}.png")
        new("table/t.csv").write_text(f"file,label\na.png,{NFD}\nb.png,x\n{NFC}.png,{NFC}\n", "utf-8")
        self.assertEqual(self.convert("table --labels t.csv")["names"], [NFC, "x", NFC])
        np.savez("x.npz", x=noise(3, 8, 8), y=[NFD, NFC, "x"])
        self.assertEqual(self.convert("x.npz")["class_names"], ["x", NFC])

    def test_spellings_of_a_class_in_an_array(self) -> None:
        for usual, other in ("cat", "Cat"), ("cat", "cat "), ("cat", "cat\u200b"), ("no finding", "no\xa0finding"), ("a b", "a_b"):
            with self.subTest(other):
                np.savez("x.npz", x=noise(3, 8, 8), y=[other, usual, usual])
                self.assertEqual(self.convert("x.npz")["names"], [usual] * 3)

    def test_minus_one_in_an_array(self) -> None:
        np.savez("x.npz", x=noise(3, 8, 8), y=[-1, 0, 1])
        self.assertIn("--classes=-1,0,1", self.agon("data info x.npz", 3))
        self.assertEqual(self.convert("x.npz --classes=-1,0,1")["names"], ["-1", "0", "1"])

    def test_doubtful_classes(self):
        for names, message in [(["1", "01"], "trained as two"), (["1", "1.0"], "trained as two"),
                               (["a", "nan"], "missing label"), (["a", ""], "missing label"),
                               (["cat", "\u0441at"], "trained as two"), (["HER2-", "HER2\u2212"], "trained as two"),
                               (["True", "1"], "trained as two"), (["True", "False"], None),
                               (["Edema", "Edema|Mass"], "look like lists"),
                               ([-1, 1], None), (["A", "a"], None), (["HER2", "HER2-", "HER2+"], None), (["1", "10", "100"], None)]:
            with self.subTest(names):
                np.savez("x.npz", x=noise(len(names), 8, 8), y=names)
                self.assertEqual(len(self.convert("x.npz")["class_names"]), len(names))
                self.assertIn(message, self.said) if message else self.assertNotIn("trained as", self.said)

    def test_a_test_split_with_other_numbers(self):
        x = noise(3, 8, 8)
        np.savez("x.npz", images=x, labels=[0, 1, 2], test_images=x, test_labels=[1, 2, 3])
        self.assertIn('class "3" is only in the test split', self.agon("data convert x.npz out.safetensors", 3))
        splits = dict(images=x, labels=[0, 1, 2], class_names=list("abc"), test_images=x, test_labels=[0, 1, 1])
        np.savez("x.npz", **splits, test_class_names=list("bc"))
        self.convert("x.npz")
        self.assertEqual(packed("out-test.safetensors")["names"], list("bcc"))
        np.savez("x.npz", **splits, test_class_names=list("bd"))
        self.assertIn('class "d" of the test split', self.agon("data info x.npz", 3))

    def test_patients_and_sites_in_a_table(self):
        for i in range(4):
            put(f"d/{i}.png")
        new("d/t.csv").write_text("file,label,split,patient,site\n0,a,train,P1,North\n1,b,train,7,north\n"
                                  "2,a,test,p1,North\n3,b,test,007,North\n")
        self.assertIn("2 of the 2 patients", self.agon("data info d --group-column patient"))
        self.assertIn('"North" and "north" in column site are two sites', self.agon("data info d --site-column site"))

    def test_evaluation_data_with_other_classes(self):
        run = self.train("cat", "dog")
        np.savez("other.npz", x=noise(12, 8, 8), y=["cat", "Dog"] * 6)
        self.assertIn('only the generator has "dog"', self.agon(f"eval {run} --data other.npz --extractor random --samples 4", 3))
        self.agon(f"sample {run} --count 4 --out fake.npz")
        self.agon("eval fake.npz --data other.npz --extractor random")
        self.assertNotIn("warning", self.agon(f"eval {run} --data data.npz --extractor random --samples 4"))


class Pixels(Case):
    @needs("dicom")
    def test_ct_gets_one_window(self) -> None:
        for name, window in ("0", {"WindowCenter": 40, "WindowWidth": 400}), ("1", {"WindowCenter": -600, "WindowWidth": 1500}), ("2", {}):
            put_dicom(f"d/{name}.dcm", **CT | window)
        np.testing.assert_allclose(self.convert("d")["images"][:, 0], [windowed(RAMP - 1000, -1350, 239)] * 3, atol=0.501)
        self.assertNotIn("warning", self.said)

    @needs("dicom")
    def test_files_that_differ(self):
        window = dict(WindowCenter=40, WindowWidth=400)
        for n, (one, other, message) in enumerate([
            ({}, {}, None),
            ({"Modality": "MR"}, {"Modality": "MR", "WindowCenter": -600, "WindowWidth": 1500},
             "own windows differ, so the same value becomes different pixels: -1350:149 (1) and -160:239 (1)"),
            ({}, dict(Modality="MR"), "differ in modality, but are read as one kind of image: CT (1) and MR (1)"),
            (dict(ImageOrientationPatient=[1, 0, 0, 0, 1, 0]), dict(ImageOrientationPatient=[-1, 0, 0, 0, 0.1, -0.99]), "LP (1) and RI (1)"),
            (dict(PatientOrientation=["L", "F"]), dict(PatientOrientation=["R", "F"]), "LI (1) and RI (1)"),
            (dict(Units="BQML"), dict(Units="CNTS"), "differ in units"),
            (dict(PresentationIntentType="FOR PROCESSING"), dict(PresentationIntentType="FOR PRESENTATION"), "differ in intent"),
            (dict(PixelSpacing=[1, 1]), dict(PixelSpacing=[5, 5]), "from 8 to 40 mm wide"),
            ({}, dict(PixelSpacing=[2, 1]), "In 1 file, the pixels are not square"),
            ({}, dict(PixelAspectRatio=[4, 3]), "In 1 file, the pixels are not square"),
            ({}, dict(RescaleSlope=None, RescaleIntercept=None), "its stored values are used"),
            ({}, dict(VOILUTFunction="SIGMOID"), "replaces the VOI LUT or sigmoid"),
            ({}, dict(PhotometricInterpretation="MONOCHROME1", PresentationLUTShape="IDENTITY"), "although"),
        ]):
            with self.subTest(other):
                put_dicom(f"{n}/0.dcm", **CT | window | one)
                put_dicom(f"{n}/1.dcm", **CT | window | other)
                self.convert(n)
                self.assertIn(message, self.said) if message else self.assertEqual(len(self.said.splitlines()), 4, self.said)
        images = self.convert("1 --window -160:240")["images"]
        self.assertNotIn("differ", self.said)
        data = pydicom.dcmread("1/1.dcm")
        np.testing.assert_allclose(images[:, 0], [windowed(apply_modality_lut(data.pixel_array, data), -160, 240)] * 2, atol=0.501)

    @needs("dicom")
    def test_presentation_lut_shape_and_high_bit(self):
        put_dicom("d/0.dcm", PresentationLUTShape="INVERSE")
        put_dicom("d/1.dcm", PresentationLUTShape="INVERSE", PhotometricInterpretation="MONOCHROME1")  # inverted once
        put_dicom("d/2.dcm", RAMP.astype(np.uint16) << 4, BitsStored=12, HighBit=15)
        expected = windowed(RAMP, 0, 1400)
        np.testing.assert_allclose(self.convert("d --window 0:1400")["images"][:, 0], [255 - expected, 255 - expected, expected], atol=0.501)
        self.assertIn("share a window with files in which they are black", self.said)

    @needs("dicom")
    def test_padding_is_black_and_does_not_stretch_the_window(self):
        for padding in -30000, 30000:
            stored = RAMP.copy()
            stored[3] = padding
            put_dicom("d/0.dcm", stored, **CT)
            data = pydicom.dcmread("d/0.dcm")
            data.add_new("PixelPaddingValue", "SS", padding)
            data.save_as("d/0.dcm")
            np.testing.assert_allclose(self.convert("d")["images"][0, 0], windowed(RAMP, 0, 1400) * (stored != padding), atol=0.501)

    @needs("nifti")
    def test_nifti_geometry(self):
        volume, expected = np.stack([RAMP] * 2, -1), []
        for i, affine in enumerate([np.eye(4), np.diag([-1., 1, 1, 1]), np.eye(4)[[2, 0, 1, 3]] * [1, -1, 1, 1]]):
            image = nibabel.Nifti1Image(volume, affine)
            if i == 2:
                image.set_qform(affine, 1)
                image.set_sform(None, 0)
            nibabel.save(image, new(f"d/{i}.nii"))
            down, right, _ = nibabel.aff2axcodes(affine)
            expected.append(f"{right}{down} (1)")
        self.convert("d")
        for text in "differ in orientation", *expected:
            self.assertIn(text, self.said)
        nibabel.save(nibabel.Nifti1Image(np.stack([volume] * 2, -1), np.diag([1., 1, 5, 1])), "thick.nii")
        self.convert("thick.nii")
        self.assertIn("4D volume", self.said)
        self.assertNotIn("not square", self.said)
        self.convert("thick.nii --slice-axis 0")
        self.assertIn("not square", self.said)

    @needs("dicom")
    def test_localizers_and_screenshots_are_left_out(self):
        scan = dict(SOPClassUID=pydicom.uid.CTImageStorage, Modality="CT")
        for i in range(8):
            put_dicom(f"ct/{i}.dcm", **scan)
        put_dicom("ct/scout.dcm", ImageType=["ORIGINAL", "PRIMARY", "LOCALIZER"], **scan), put_dicom("ct/dose.dcm", Modality="CT")
        self.assertRegex(self.agon("data info ct"), r"(?s) 8 images.*dose.dcm \(a localizer or screenshot")
        self.assertIn(" 10 images", self.agon("data info ct --keep-burned-in-text"))

    def test_mixed_bit_depths(self):
        for name, scales in {"same": (16, 16), "deep": (16, 256), "bytes": (16, 1)}.items():
            for i, scale in enumerate(scales):
                put(f"{name}/{i}.png", noise(8, 8).astype(np.uint16) * scale if scale > 1 else None)
        for arguments, message in [("deep", "1 of 2 files examined"), ("deep --window 0:4095", "1 of 2 files examined"),
                                   ("same --window 0:65535", "2 of 2 files examined"), ("bytes", "The bit depths differ")]:
            self.assertIn(message, self.agon(f"data convert {arguments} no.safetensors", 0 if arguments == "bytes" else 3))
        self.convert("same")
        self.assertEqual(len(self.said.splitlines()), 4, self.said)

    @needs("nifti")
    def test_volumes_without_a_common_unit_get_a_window_each(self):
        noises = np.random.default_rng(1).uniform(40, 80, (3, 8, 8, 5))
        volumes = [np.uint8(noises[0]), np.float32(noises[1]), np.float32(1000 * noises[2])]
        for i, volume in enumerate(volumes):
            nibabel.save(nibabel.Nifti1Image(volume, np.eye(4)), new(f"d/{i}.nii"))
            low, high = np.percentile(volume, 0.5, method="lower"), np.percentile(volume, 99.5, method="higher")
            nibabel.save(nibabel.Nifti1Image((np.float32(volume) - low) / np.float32(high - low), np.eye(4)), new(f"scaled/{i}.nii"))
        self.assertIn("--window each", self.agon("data info d"))
        self.assertNotIn("warning", self.agon("data info d --window each"))
        np.testing.assert_allclose(np.int16(self.convert("d --window each")["images"]), self.convert("scaled --window 0:1")["images"], atol=1)

    def test_arrays_in_other_units(self):
        x = RANDOM.random((6, 8, 8), np.float32)
        for arrays, flags, message in [(dict(x_train=x, x_test=255 * x), "", "but 0"), (dict(x_train=x, x_test=2 * x - 1), "", "in its test split"),
                                       (dict(x=np.concatenate([x, 255 * x])), "", "6 of 12 samples"), (dict(x=x), "--window 0:255", "6 of 6 samples"),
                                       (dict(x=noise(6, 8, 8)), "--window 0:100", "--window has no effect")]:
            np.savez("x.npz", **arrays)
            self.assertIn(message, self.agon(f"data convert x.npz out.safetensors {flags}", 3))
        np.save("real.npy", x)
        np.save("fake.npy", 2 * x - 1)
        self.assertIn("the range of values is", self.agon("eval fake.npy --data real.npy --extractor random"))
        self.assertNotIn("the range of values is", self.agon("eval real.npy --data real.npy --extractor random"))

    def test_samples_get_the_window_of_the_real_images(self):
        x = RANDOM.integers(-1000, 400, (12, 8, 8), np.int16)
        np.save("ct.npy", x)
        np.save("floats.npy", x.astype(np.float32))
        np.save("pixels.npy", np.floor(windowed(x, -160, 241) + 0.5).astype(np.uint8))
        scores = [json.loads(self.agon(f"eval {name}.npy --data ct.npy --window -160:241 --extractor random --json").splitlines()[-1])["fd"]
                  for name in ("pixels", "ct", "floats")]
        np.testing.assert_allclose(scores, scores[0], atol=1e-6)

    def test_a_run_and_a_test_split_with_another_window(self):
        np.save("ct.npy", RANDOM.integers(-1000, 400, (12, 8, 8), np.int16))
        self.agon("data convert ct.npy lung.safetensors --window -1000:400")
        self.agon("data convert ct.npy soft.safetensors --window -160:240")
        self.agon(f"train --data lung.safetensors --workers 1 --out run {FAST} algorithm.batch_size=2")
        evaluate = "eval run --extractor random --samples 4 --data"
        self.assertIn("the window is -1000:400 in the run's training data, but -160:240", self.agon(f"{evaluate} soft.safetensors", 3))
        self.assertIn("the scores also measure that the window", self.agon(f"{evaluate} soft.safetensors --window -160:240"))
        self.assertNotIn("the window is", self.agon(f"{evaluate} ct.npy --window -1000:400"))
        self.assertNotIn("warning", self.agon(f"{evaluate} lung.safetensors"))
        os.rename("soft.safetensors", "lung-test.safetensors")
        self.assertIn("but -160:240 in its test split", self.agon("data info lung.safetensors"))


class Sites(Case):
    def test_unicode_forms_are_one_class(self):
        put_classes("sites/a", "normal", NFC)
        put_classes("sites/b", "normal", NFD)
        self.assertNotIn("differ", self.agon(f"train --out run {FAST} data.sites=sites algorithm.batch_size=2"))
        self.assertEqual(packed("run/generator.safetensors")["class_names"], ["normal", NFC])

    def test_classes_that_differ(self):
        for one, other, code, message in [(["ödem"], ["Ödem"], 3, "rename one"), (["cat"], ["cat "], 3, "rename one"),
                                          (["1", "2"], ["01", "02"], 3, "rename one"), (["cat"], ["\ufeffcat"], 3, "rename one"),
                                          (["ok", "tumor"], ["ok", "tumour"], 0, 'only site b.npz has "tumour"'),
                                          ([0, 1, 2], [1, 2, 3], 0, 'only site a.npz has "0" and only site b.npz has "3"'),
                                          (["a", "b", "c"], ["b", "c"], 0, None)]:
            with self.subTest(other):
                for site, names in ("a", one), ("b", other):
                    np.savez(new(f"sites/{site}.npz"), x=noise(20 * len(names), 8, 8), y=names * 20)
                said = self.agon(PLAN, code)
                self.assertIn(message, said) if message else self.assertNotIn("differ", said)

    def test_pixels_that_differ(self):
        ct, floats = RANDOM.integers(-1000, 400, (40, 8, 8), np.int16), RANDOM.random((40, 8, 8), np.float32)
        wide = noise(40, 3, 8, 16)
        for (one, one_flags), (other, other_flags), message in [
            ((ct, "--window -1000:400"), (ct, "--window -1000:400"), None),
            ((ct, "--window -1000:400"), (ct, "--window -160:240"), "the window is -1000:400 in site a, but -160:240 in site b"),
            ((ct, "--window -1000:400"), (ct + 1024, "--window -1000:400"), "the range of values is -1000:400 in site a, but 24:1400"),
            ((ct, "--window -1000:400"), (noise(40, 8, 8), ""), "but none (8-bit images) in site b"),
            ((floats, "--window -1:1"), (2 * floats - 1, "--window -1:1"), "the range of values"),
            ((wide, "--size 8"), (wide, "--size 8 --resize pad"), "the resize mode is crop in site a, but pad in site b"),
            ((wide, ""), (wide[:, :1], "--channels 3"), "in color in site a, but gray in site b"),
        ]:
            with self.subTest(message):
                for site, x, flags in ("a", one, one_flags), ("b", other, other_flags):
                    np.save("x.npy", x)
                    self.agon(f"data convert x.npy {new(f'sites/{site}.safetensors')} {flags}")
                said = self.agon(PLAN)
                self.assertIn(message, said) if message else self.assertNotIn("in site b", said)

    @needs("dicom")
    def test_dicom_files_that_differ(self):
        for i in range(20):
            put_dicom(f"sites/a/{i}.dcm", RAMP + i, **CT, WindowCenter=40, WindowWidth=400, PixelSpacing=[1, 1])
            put_dicom(f"sites/b/{i}.dcm", RAMP - i, Modality="MR", WindowCenter=700, WindowWidth=1400, PixelSpacing=[3, 3])
        said = self.agon(PLAN)
        for text in "the window is -160:239 in site a, but 0:1399", "modality is CT in site a, but MR", "mm is 8 in site a, but 24":
            self.assertIn(text, said)

    def serve(self, flags):
        address = f"127.0.0.1:{reserve_port()}"
        return address, self.start(f"serve --sites 2 --listen {address} --out run {FAST} {flags}")

    @needs("grpc")
    def test_server_and_sites_are_told(self):
        np.savez("ct.npz", x=RANDOM.integers(-1000, 400, (40, 8, 8), np.int16), y=["normal", NFC] * 20)
        address, server = self.serve(f"--classes normal,{NFD} --data ct.npz --window 0:400")
        sites = [self.start(f"join {address} --name {name} --data ct.npz --window {window} --classes normal,{NFC} --trust-server --threads 1 --quiet")
                 for name, window in (("a", "-1000:400"), ("b", "-160:240"))]
        for process in *sites, server:
            self.assertIn("the window is -1000:400 in site a, but -160:240 in site b", said := self.finish(process))
        self.assertIn("but 0:400 in the evaluation data", said)
        self.assertEqual(said.count("-160:240 in site b"), 1, said)


unittest.main()
