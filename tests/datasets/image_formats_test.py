#!/usr/bin/env python3
"""Compares agon's image decoders with Pillow, tifffile, pydicom and nibabel, and feeds them corrupt files.

    image_formats_test.py BUILD              runs the tests; exit code 77: no Python here has the references
    image_formats_test.py BUILD FOLDER...    compares all images in these folders, and prints those that are not equal
"""
import collections
import gzip
import importlib.util
import io
import json
import logging
import pathlib
import random
import struct
import subprocess
import sys
import tempfile
import unittest
import warnings
import zlib

sys.dont_write_bytecode = True
sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "tools/dev/lib"))
import interpreter  # noqa: E402

interpreter.require_or_skip("PIL", "tifffile", "pydicom", "gdcm", "nibabel")
import gdcm  # noqa: E402
import nibabel  # noqa: E402
import numpy as np  # noqa: E402
import pydicom  # noqa: E402
import tifffile  # noqa: E402
from PIL import Image, ImageOps, ImageSequence  # noqa: E402
from pydicom.pixel_data_handlers import apply_color_lut, apply_modality_lut, apply_voi_lut, convert_color_space  # noqa: E402

BUILD = pathlib.Path(sys.argv[1])
RNG = np.random.default_rng(0)


def decode(paths, axis=2):
    """Returns for each file its header with "frames" [n, H, W, C] and their "details", or its "error"."""
    run = subprocess.run([BUILD / "bin/print_frames", str(axis), *paths], capture_output=True, timeout=300)
    assert run.returncode == 0 and not run.stderr, (run.returncode, run.stderr, run.stdout[-300:])
    results, stream = {}, io.BytesIO(run.stdout)
    for line in map(json.loads, iter(stream.readline, b"")):
        if "path" in line:
            result = results[line["path"]] = line | {"frames": [], "details": []}
            assert "error" not in line or (line["exit_code"] == 3 and line["path"] in line["error"]), line
        else:
            samples = np.frombuffer(stream.read(line["bytes"]), np.float32 if result["deep"] else np.uint8)
            result["frames"].append(samples.reshape(result["shape"][1:]))
            result["details"].append(line)
    return [results[str(path)] for path in paths]


def pillow_frames(path, channels):
    with Image.open(path) as file:
        frames = []
        for image in ImageSequence.Iterator(file) if file.format in ("TIFF", "WEBP") else [file]:
            image = image.copy() if file.format == "TIFF" else ImageOps.exif_transpose(image)  # loading turns a TIFF
            mode = image.mode if image.mode[0] in "IF" else [None, "L", "LA", "RGB", "RGBA"][channels]
            assert channels > 2 or mode == image.mode or image.mode in ("1", "L", "P"), "lost the colors"
            assert channels % 2 == 0 or not (image.mode.endswith("A") or "transparency" in image.info), "lost the alpha"
            frames.append(np.atleast_3d(image.convert(mode)))
        return frames


def pydicom_frames(path):
    data = pydicom.dcmread(path, force=True)
    if "TransferSyntaxUID" not in data.file_meta:
        data.file_meta.TransferSyntaxUID = pydicom.uid.ImplicitVRLittleEndian
    pixels, colors = data.pixel_array, data.PhotometricInterpretation
    if colors == "PALETTE COLOR":
        pixels = apply_color_lut(pixels, data) >> 8
    elif colors.startswith("YBR_FULL") and pydicom.__version__.startswith("2."):  # Later versions give RGB.
        pixels = convert_color_space(pixels, colors, "RGB")
    else:
        pixels = pixels * 255 if data.BitsAllocated == 1 else apply_modality_lut(pixels, data)
    frames = pixels.reshape(int(data.get("NumberOfFrames") or 1), data.Rows, data.Columns, -1)
    groups = [item.get("PixelValueTransformationSequence") for item in data.get("PerFrameFunctionalGroupsSequence", [])]
    return [apply_modality_lut(frame, group[0]) for frame, group in zip(frames, groups)] if groups and all(groups) else frames


def nibabel_frames(path, axis=2):
    data = nibabel.load(path).get_fdata()
    volumes = data.reshape(*(data.shape + (1, 1))[:3], -1, order="F")
    return [volumes[..., t].take(i, axis)[..., None] for t in range(volumes.shape[3]) for i in range(volumes.shape[axis])]


def equal(frames, expected):
    return len(frames) == len(expected) and all(
        np.array_equal(a, np.asarray(b).astype(np.float32), equal_nan=True) for a, b in zip(frames, expected))


def compare(path, result):
    """Returns "equal", "refused", "no pixels", "no reference" or "different", and a remark."""
    try:
        if path.suffix == ".dcm" or path.name.endswith(".dcm.gz"):
            expected = pydicom_frames(path)
        elif ".nii" in path.suffixes:
            expected = nibabel_frames(path)
        else:
            expected = pillow_frames(path, result.get("shape", [4])[-1] or 4)
    except AssertionError as error:
        return "different", str(error)
    except Exception as error:
        expected, failure = None, repr(error)[:80]
    if "error" in result:
        return "refused" if expected is None else "refused, but the reference reads it", result["error"].replace(str(path), "it")
    if not result["frames"]:
        return "no pixels" if expected is None else "different", result["note"]
    if expected is None:
        return "no reference", failure
    frames = result["frames"]
    if result["note"]:
        expected = [frame for frame in expected if frame.shape == frames[0].shape]
    if result["deep"] and len(expected) and expected[0].dtype == np.uint8 and result["details"][0]["range"] == [0, 65535]:
        has_alpha = frames[0].shape[2] % 2 == 0  # Pillow keeps only the high byte of 16-bit colors
        frames = [np.round(frame * ([1] * (frame.shape[2] - 1) + [257 if has_alpha else 1])) // 256 for frame in frames]
    if equal(frames, expected):
        return "equal", ""
    if np.shape(frames) != (len(expected), *(expected[0].shape if len(expected) else ())):
        return "different", f"shape {np.shape(frames)}, expected {[frame.shape for frame in expected][:3]}"
    return "different", f"by up to {np.abs(np.array(frames, float) - np.array(expected, float)).max()}"


def compare_folders(folders):
    """Returns {verdict: {file name: remark}} for the images in the folders."""
    suffixes = ".png .jpg .jpeg .mpo .tif .tiff .webp .bmp .pbm .pgm .ppm .dcm .nii .nii.gz".split()
    paths = sorted(path for folder in folders for path in folder.rglob("*") if path.name.endswith(tuple(suffixes)))
    verdicts = collections.defaultdict(dict)
    for path, result in zip(paths, decode(paths)):
        verdict, remark = compare(path, result)
        verdicts[verdict][f"{path.parent.name}/{path.name}"] = remark
    return verdicts


def package_folder(name):
    spec = importlib.util.find_spec(name)
    if spec is None:
        raise unittest.SkipTest(f"{name} is not installed")
    return pathlib.Path(spec.origin).parent


def needs(*plugins):
    missing = [name for name in plugins if not (BUILD / f"lib/libagon_{name}.so").exists()]
    return unittest.skipIf(missing, f"this build lacks the plugins {missing}")


def noise(*shape, dtype=np.uint8):
    if np.dtype(dtype).kind == "f":
        return RNG.normal(size=shape).astype(dtype)
    return RNG.integers(np.iinfo(dtype).min, np.iinfo(dtype).max, shape, dtype, endpoint=True)


def random_image(mode):
    image = Image.fromarray(noise(13, 19, 4))
    return image.convert(mode) if "A" in mode else image.convert("RGB").convert(mode)


def pillow_file(image, form, **options):
    image.save(file := io.BytesIO(), form, **options)
    return file.getvalue()


def tiff_file(array, **options):
    tifffile.imwrite(file := io.BytesIO(), array, **options)
    return file.getvalue()


def interlaced_png(values):
    """Returns a 16-bit Adam7 PNG, which Pillow cannot write."""
    def chunk(kind, body):
        return struct.pack(">I", len(body)) + kind + body + struct.pack(">I", zlib.crc32(kind + body))
    passes = [(0, 0, 8, 8), (0, 4, 8, 8), (4, 0, 8, 4), (0, 2, 4, 4), (2, 0, 4, 2), (0, 1, 2, 2), (1, 0, 2, 1)]
    rows = b"".join(b"\0" + row.astype(">u2").tobytes() for y, x, dy, dx in passes for row in values[y::dy, x::dx])
    header = struct.pack(">IIBBBBB", values.shape[1], values.shape[0], 16, [0, 4, 2, 6][values.shape[2] - 1], 0, 0, 1)
    return (b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", header) + chunk(b"gAMA", struct.pack(">I", 100000)) +
            chunk(b"IDAT", zlib.compress(rows)) + chunk(b"IEND", b""))


def bmp_file(width, height, bits, compression, table, data):
    offset = 54 + len(table)
    colors = len(table) // 4 if bits <= 8 else 0
    return struct.pack("<2sIIIIiiHHIIIIII", b"BM", offset + len(data), 0, offset, 40, width, height, 1, bits, compression,
                       len(data), 0, 0, colors, 0) + table + data


def dataset(**attributes):
    data = pydicom.Dataset()
    data.update(attributes)
    return data


def dicom_file(pixels, colors="MONOCHROME2", syntax=pydicom.uid.ExplicitVRLittleEndian, **attributes):
    """Returns a DICOM file of `pixels` [frames, H, W, samples]."""
    frames, rows, columns, samples = pixels.shape
    data = dataset(SOPClassUID=pydicom.uid.SecondaryCaptureImageStorage, SOPInstanceUID="1.2", PatientName="Doe^Jane",
                   NumberOfFrames=frames, Rows=rows, Columns=columns, SamplesPerPixel=samples, PlanarConfiguration=0,
                   PhotometricInterpretation=colors, BitsAllocated=8 * pixels.itemsize, BitsStored=8 * pixels.itemsize,
                   PixelRepresentation=int(pixels.dtype.kind == "i"), PixelData=pixels.tobytes())
    data.update(attributes)
    data.file_meta = pydicom.dataset.FileMetaDataset()
    data.file_meta.TransferSyntaxUID = syntax
    data.is_little_endian, data.is_implicit_VR = True, syntax.is_implicit_VR
    data.save_as(file := io.BytesIO(), write_like_original=False)
    return file.getvalue()


class ImageFormats(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder, self.count = pathlib.Path(folder.name), 0

    def put(self, contents, suffix=""):
        self.count += 1
        path = self.folder / f"{self.count}{suffix}"
        path.write_bytes(contents)
        return path

    def assert_equal_to_reference(self, files, suffix=""):
        paths = [self.put(contents, suffix) for contents in files]
        for index, (path, result) in enumerate(zip(paths, decode(paths))):
            self.assertEqual(compare(path, result), ("equal", ""), f"file {index}")

    def assert_frames(self, contents, expected):
        [result] = decode([self.put(contents)])
        self.assertTrue(equal(result["frames"], expected), result.get("error"))
        return result

    def assert_survives_corruption(self, files, mutations):
        """Checks that truncated files are refused, and, in decode(), that mutated ones cause no crash and no output."""
        generator = random.Random(0)
        truncated = [self.put(file[:int(len(file) * fraction)]) for file in files for fraction in (0.05, 0.3, 0.6, 0.9)]
        for path, result in zip(truncated, decode(truncated)):
            self.assertIn("error", result, path)
        mutated = []
        for file in files * mutations:
            file = bytearray(file)
            for _ in range(generator.randint(1, 4)):
                file[generator.randrange(len(file))] = generator.choice([0, 1, 127, 255, generator.randrange(256)])
            mutated.append(self.put(file))
        results = decode(mutated + [self.put(files[0])])
        self.assertNotIn("error", results[-1])
        self.assertFalse([result for result in results if "Doe" in result.get("error", "")])

    def test_png_and_jpeg(self):
        files = [pillow_file(random_image(mode), "PNG") for mode in ("1", "L", "LA", "P", "RGB", "RGBA")]
        files += [pillow_file(random_image("P"), "PNG", transparency=bytes(range(200))),
                  pillow_file(random_image("RGB").quantize(4), "PNG", bits=2),
                  pillow_file(random_image("L"), "PNG", transparency=100)]
        files += [pillow_file(random_image(mode), "JPEG", progressive=progressive)
                  for mode in ("L", "RGB", "CMYK") for progressive in (False, True)]
        self.assert_equal_to_reference(files)
        self.assert_survives_corruption(files[3:5] + files[-4:-2], 50)

    def test_many_jpeg_markers_take_no_time(self):
        file = pillow_file(random_image("L"), "JPEG")
        self.assert_frames(file[:2] + b"\xff\xe1\0\2" * 2000000 + file[2:], pillow_frames(io.BytesIO(file), 1))

    def test_interlaced_png_with_16_bits_and_gamma(self):
        for channels in (1, 2, 3, 4):
            values = noise(16, 17, channels, dtype=np.uint16)
            scale = np.float32([1] * (channels - 1) + [1 if channels % 2 else 257])
            result = self.assert_frames(interlaced_png(values), [values / scale])
            self.assertEqual(result["details"][0]["range"], [0, 65535])

    @needs("tiff", "webp")
    def test_orientation(self):
        image = random_image("RGB")
        for orientation in range(1, 9):
            exif = Image.Exif()
            exif[274] = orientation
            self.assert_equal_to_reference([pillow_file(image, form, exif=exif.tobytes()) for form in ("JPEG", "PNG", "WEBP")])
            upright = ImageOps.exif_transpose(Image.open(io.BytesIO(pillow_file(image, "PNG", exif=exif.tobytes()))))
            self.assert_frames(pillow_file(image, "TIFF", tiffinfo={274: orientation}), [upright])

    @needs("tiff", "webp")
    def test_further_frames_are_read_or_reported(self):
        first, second = random_image("RGB"), random_image("RGB")
        # Pillow 12 leaves one format's options in an appended image, so each gets a copy.
        files = [pillow_file(first, form, save_all=True, append_images=[second.copy()]) for form in ("TIFF", "WEBP", "PNG", "MPO")]
        files.append(pillow_file(first, "TIFF", save_all=True, append_images=[second.resize((4, 4)), second]))
        self.assert_equal_to_reference(files)
        results = decode([self.put(file) for file in files])
        self.assertEqual([(len(result["frames"]), bool(result["note"])) for result in results],
                         [(2, False), (2, False), (1, True), (1, True), (2, True)])

    @needs("tiff")
    def test_tiff(self):
        files = [pillow_file(random_image(mode), "TIFF", compression=compression)
                 for mode in ("1", "L", "LA", "P", "RGB", "RGBA", "CMYK", "I", "F") for compression in (None, "tiff_lzw")]
        files += [pillow_file(random_image("1"), "TIFF", compression="group4"),
                  pillow_file(random_image("YCbCr"), "TIFF", compression="jpeg"),
                  tiff_file(noise(9, 7), photometric="miniswhite")]
        self.assert_equal_to_reference(files)
        layouts = [{}, {"tile": (16, 16), "compression": "zlib"}, {"rowsperstrip": 4, "byteorder": ">", "bigtiff": True}]
        for dtype, layout in zip("u1 i1 u2 i2 u4 i4 f2 f4 f8".split(), layouts + layouts[::-1] + layouts):
            pages = noise(2, 19, 21, 3, dtype=dtype)
            self.assert_frames(tiff_file(pages, photometric="rgb", **layout), pages)
            files.append(tiff_file(pages.transpose(0, 3, 1, 2), photometric="rgb", planarconfig="separate", **layout))
            self.assert_frames(files[-1], pages)
        values = noise(1, 5, 6, 1, dtype=np.uint16)
        self.assertTrue(self.assert_frames(tiff_file(values[0], photometric="miniswhite"), values)["details"][0]["inverted"])
        self.assert_survives_corruption([files[6], tiff_file(noise(32, 32), **layouts[1])], 100)

    @needs("webp")
    def test_webp(self):
        files = [pillow_file(random_image(mode), "WEBP", lossless=lossless) for mode in ("RGB", "RGBA") for lossless in (False, True)]
        self.assert_equal_to_reference(files)
        self.assert_survives_corruption(files, 25)

    def test_bmp_and_pnm(self):
        files = [pillow_file(random_image(mode), "PPM") for mode in ("1", "L", "RGB")]
        files += [b"P1 3 2 010\n1 1 0", b"P2\n# comment\n2 2 15 0 7\n8 15", b"P3 1 1 255 1 2 3", b"P6 2 1 100\n\0\1\x32\x33\x63\x64",
                  b"P5 2 1 65535\n\1\2\3\4"]
        files += [pillow_file(random_image(mode), "BMP") for mode in ("1", "L", "P")]
        files.append(bmp_file(5, 2, 8, 1, noise(16).tobytes(), b"\2\1\0\3\3\2\1\0\0\0\5\2\0\1"))
        if "stb" not in decode([self.put(pillow_file(random_image("RGB"), "BMP"))])[0].get("error", ""):
            files += [pillow_file(random_image("RGB"), "BMP"), bmp_file(4, -3, 32, 0, b"", noise(48).tobytes()),
                      bmp_file(4, 9, 16, 3, struct.pack("<3I", 0xF800, 0x7E0, 0x1F), noise(72).tobytes())]
        self.assert_equal_to_reference(files)
        self.assert_frames(b"P5 2 1 4095\n\1\2\3\4", [[[[258], [772]]]])  # Pillow would stretch them to 16 bits
        self.assert_survives_corruption(files[:3] + files[8:], 20)

    def test_gif(self):
        files = [pillow_file(random_image(mode), "GIF", interlace=interlace) for mode in ("L", "P") for interlace in (False, True)]
        if "stb" in decode([self.put(files[0])])[0].get("error", ""):
            self.skipTest("this build lacks stb_image")
        self.assert_equal_to_reference(files)
        self.assertIn("end of file", decode([self.put(files[0][:-20])])[0]["error"])
        self.assert_survives_corruption(files, 20)

    @needs("nifti")
    def test_nifti(self):
        files = []
        for kind, dtype, order in ((nibabel.Nifti1Image, "i2", ">"), (nibabel.Nifti2Image, "f8", ">"), (nibabel.Nifti1Image, "u1", "<")):
            image = kind(noise(5, 6, 7, 2, dtype="f8"), np.eye(4), kind.header_class(endianness=order))
            image.set_data_dtype(dtype)  # nibabel chooses scl_slope and scl_inter
            image.header["cal_min"], image.header["cal_max"] = -1, 2
            files += [image.to_bytes(), gzip.compress(image.to_bytes())]
            paths = [self.put(files[-2], ".nii"), self.put(files[-1], ".nii.gz")]
            for axis in range(3):
                for result in decode(paths, axis):
                    self.assertTrue(equal(result["frames"], nibabel_frames(paths[0], axis)), (dtype, axis))
                    self.assertEqual(result["details"][-1]["window"], [-1, 2])
        self.assertIn("checksum", decode([self.put(files[1][:-8] + bytes(8))])[0]["error"])
        self.assert_survives_corruption(files, 30)

    @needs("dicom")
    def test_dicom_window_equals_pydicom(self):
        stored = noise(1, 8, 8, 1, dtype=np.uint16) >> 4
        file = dicom_file(stored | 0x8000, "MONOCHROME1", BitsStored=12, RescaleSlope=2, RescaleIntercept=-1024,
                          WindowCenter=[3000, 40], WindowWidth=[4000, 400])
        result = self.assert_frames(file, stored * 2.0 - 1024)
        self.assertEqual((result["details"][0]["inverted"], result["details"][0]["range"]), (True, [-1024, 7166]))
        windowed = apply_voi_lut(stored[0] * 2.0 - 1024, pydicom.dcmread(io.BytesIO(file)))
        np.testing.assert_allclose(np.interp(result["frames"][0], result["details"][0]["window"], [-1024, 7166]), windowed)

    @needs("dicom")
    def test_dicom_frames_have_their_own_rescale_and_window(self):
        stored = noise(2, 4, 6, 1, dtype=np.int16)
        shared = dataset(PixelValueTransformationSequence=[dataset(RescaleSlope=3, RescaleIntercept=5)],
                         FrameVOILUTSequence=[dataset(WindowCenter=50, WindowWidth=100)])
        per_frame = [dataset(PixelValueTransformationSequence=[dataset(RescaleSlope=0.5, RescaleIntercept=0)]),
                     dataset(FrameVOILUTSequence=[dataset(WindowCenter=10, WindowWidth=20, VOILUTFunction="LINEAR_EXACT")])]
        for syntax in (pydicom.uid.ImplicitVRLittleEndian, pydicom.uid.DeflatedExplicitVRLittleEndian):
            file = dicom_file(stored, syntax=syntax, SharedFunctionalGroupsSequence=[shared], PerFrameFunctionalGroupsSequence=per_frame)
            result = self.assert_frames(file, [stored[0] * 0.5, stored[1] * 3.0 + 5])
            self.assertEqual([frame["window"] for frame in result["details"]], [[0, 99], [0, 20]])

    @needs("dicom")
    def test_dicom_colors_and_lookup_tables(self):
        gray, colors, implicit = noise(2, 4, 6, 1), noise(2, 4, 6, 3), pydicom.uid.ImplicitVRLittleEndian
        palette = {}
        for color in ("Red", "Green", "Blue"):
            palette[f"{color}PaletteColorLookupTableDescriptor"] = [200, 20, 16]
            palette[f"{color}PaletteColorLookupTableData"] = noise(200, dtype=np.uint16).tobytes()
        lut = dataset()
        lut.add_new("LUTDescriptor", "US", [200, 20, 16])
        lut.add_new("LUTData", "US", noise(200, dtype=np.uint16).tolist())
        jpegs = [pillow_file(Image.fromarray(frame[..., 0]), "JPEG") for frame in gray]
        fragmented = dicom_file(gray, syntax=pydicom.uid.JPEGBaseline8Bit, PixelData=pydicom.encaps.encapsulate(jpegs, 3))
        self.assert_equal_to_reference([dicom_file(gray, "PALETTE COLOR", implicit, **palette), dicom_file(gray, ModalityLUTSequence=[lut]),
                                        dicom_file(colors, "RGB", PlanarConfiguration=1), dicom_file(colors, "YBR_FULL")], ".dcm")
        self.assert_frames(fragmented, [np.atleast_3d(Image.open(io.BytesIO(jpeg))) for jpeg in jpegs])
        self.assert_frames(dicom_file(gray, "MONOCHROME1"), 255 - gray)
        self.assert_frames(dicom_file(gray)[132:], gray)  # without the preamble
        cut = pydicom.encaps.encapsulate([jpeg[:-12] + jpeg[-2:] for jpeg in jpegs])
        self.assertIn("error", decode([self.put(dicom_file(gray, syntax=pydicom.uid.JPEGBaseline8Bit, PixelData=cut))])[0])

    @needs("dicom")
    def test_corrupt_dicom(self):
        folder = package_folder("pydicom") / "data/test_files"
        files = [(folder / f"{name}.dcm").read_bytes() for name in ("MR_small_jp2klossless", "SC_rgb_rle", "SC_rgb_jpeg_gdcm", "image_dfl")]
        self.assert_survives_corruption(files + [dicom_file(noise(1, 8, 8, 1))], 15)
        [index] = decode([folder / "dicomdirtests/DICOMDIR"])
        self.assertEqual((index["shape"][0], index["note"]), (0, "a DICOMDIR is an index without pixels"))

    @needs("dicom")
    def test_dicom_with_more_pixels_than_declared_is_refused(self):
        for name in ("MR_small", "MR_small_jp2klossless", "MR_small_jpeg_ls_lossless", "MR_small_RLE", "SC_rgb_jpeg_gdcm"):
            data = pydicom.dcmread(package_folder("pydicom") / f"data/test_files/{name}.dcm")
            data.Columns //= 2
            data.save_as(path := self.put(b""))
            self.assertIn("error", decode([path])[0], name)

    def test_other_formats_are_named(self):
        files = {"HEIC": b"\0\0\0\x18ftypheic", "AVIF": b"\0\0\0\x1cftypavif",
                 "JPEG XL": b"\xff\x0a\0\0", "found something else": b"P1 is a patient", "found no bytes": b""}
        for name, result in zip(files, decode([self.put(file) for file in files.values()])):
            self.assertIn(name, result["error"])

    @needs("dicom", "nifti", "tiff")
    def test_files_that_the_references_ship(self):
        verdicts = compare_folders([package_folder(name) for name in ("pydicom", "nibabel", "skimage")])
        self.assertGreater(len(verdicts["equal"]), 100)
        self.assertEqual(verdicts["different"], {})
        self.assertEqual(list(verdicts["refused, but the reference reads it"]),
                         ["data/row_major.dconn.nii", "test_files/JPEG2000-embedded-sequence-delimiter.dcm"])


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    logging.disable()
    gdcm.Trace.WarningOff()
    gdcm.Trace.ErrorOff()
    if len(sys.argv) == 2:
        unittest.main(argv=sys.argv[:1], warnings="ignore", verbosity=2)
    for verdict, remarks in compare_folders(map(pathlib.Path, sys.argv[2:])).items():
        print(f"{verdict}: {len(remarks)}", *(f"  {name}: {remark}" for name, remark in remarks.items() if remark), sep="\n")
