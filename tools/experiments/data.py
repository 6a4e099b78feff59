"""Prepares the datasets of the results from their authors' downloads, which docs/results/datasets.md lists.

Unpack the downloads into one folder, and keep the names of the folders in them. Datasets that already exist are kept.

    tools/reproduce data downloads/                      prepare every dataset whose download is there
    tools/reproduce data downloads/ --datasets blood
"""
import collections
import gzip
import itertools
import os
import pathlib
import random
import tempfile
import zipfile
from xml.etree import ElementTree

from .common import AGON, ROOT, fail, log, output_of, require

SIDE, JPEG = 64, {"format": "jpeg", "quality": 95, "subsampling": 0}


def files_in(folder, pattern, count):
    """Returns the sorted files that match `pattern`, except hidden ones. Warns unless there are `count`, as in the authors' download."""
    files = sorted(path for path in folder.glob(pattern) if not path.name.startswith("."))
    if not files:
        fail(f"expected files like {pattern} in {folder}; unpack the authors' download there")
    if len(files) != count:
        log(f"warning: expected {count:,} files like {pattern} in {folder}, found {len(files):,}")
    return files


def shuffled(paths):
    draw = random.Random(0).random  # Unlike shuffle(), it gives the same sequence in all versions of Python.
    return sorted(paths, key=lambda _: draw())


def read_image(path, mode="RGB"):
    import tifffile
    from PIL import Image, UnidentifiedImageError
    try:
        return Image.open(path).convert(mode)
    except UnidentifiedImageError:
        if path.suffix != ".tif":
            raise
        return Image.fromarray(tifffile.imread(path)).convert(mode)  # Pillow cannot open CVC-ClinicDB's frames.


def resize(image, side=SIDE):
    from PIL import Image
    return image.resize((side, side), Image.LANCZOS)


def center_crop(image, side=None):
    """Returns the central square of `side` pixels, by default the largest."""
    side = side or min(image.size)
    left, top = (image.width - side) // 2, (image.height - side) // 2
    return image.crop((left, top, left + side, top + side))


def write_zip(path, images):
    """Writes (folder, image) pairs as numbered JPEG files."""
    with zipfile.ZipFile(path, "w") as archive:
        for n, (folder, image) in enumerate(images):
            with archive.open(f"{folder}/{n:05}.jpg", "w") as file:
                image.save(file, **JPEG)


def write_idx(path, array):
    header = bytes([0, 0, 8, array.ndim]) + b"".join(size.to_bytes(4, "big") for size in array.shape)
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(gzip.compress(header + array.tobytes(), 6, mtime=0))


def write_sites(folder, rows):
    """Writes rows of (site, patient, image, mask) to sites/SITE.npz, or to test.npz if the site is None. A patient may be None."""
    import numpy as np
    files = collections.defaultdict(list)
    for site, patient, image, mask in rows:
        files["test" if site is None else f"sites/{site}"].append((patient, np.array(resize(image)), np.array(resize(mask)) > 127))
    (folder / "sites").mkdir(parents=True)
    for name, own in files.items():
        patients, images, masks = zip(*own)
        np.savez_compressed(folder / f"{name}.npz", images=np.stack(images).transpose(0, 3, 1, 2), masks=np.uint8(masks),
                            **{} if None in patients else {"patient": patients})


def faces(out, source):
    files = files_in(source, "00????.jpg", 9999)
    splits = {split: [path for path in files if first <= int(path.stem) <= last] for split, first, last in [("train", 1, 4000), ("test", 8001, 9000)]}
    write_zip(out, ((split, resize(center_crop(read_image(path)))) for split in splits for path in splits[split]))


def celeba(out, source):
    out.mkdir()
    for path in files_in(source, "20????.jpg", 2600)[-1000:]:
        center_crop(read_image(path), 128).save(out / path.name, **JPEG)


def blood(out, source):
    files, names = shuffled(files_in(source, "*/*.jpg", 17_092))[:10_000], {"ig": "immature-granulocyte"}
    write_zip(out, ((f"{'train' if n % 5 else 'test'}/{names.get(path.parent.name, path.parent.name)}", resize(center_crop(read_image(path), 200)))
                    for n, path in enumerate(files)))


def groceries(out, source):
    def folder_of(path):
        split, _, name, *_ = path.relative_to(source).parts
        return f"{split}/{'Brown-Cap-Mushroom' if name == 'Mushroom' else name}"  # The splits have different names for this class.

    files = files_in(source, "train/**/*.jpg", 2640) + shuffled(files_in(source, "test/**/*.jpg", 2485))[:1000]
    write_zip(out, ((folder_of(path), resize(center_crop(read_image(path)))) for path in files))


def ultrasound(out, source):
    write_zip(out, ((path.parent.name, resize(read_image(path), 256)) for path in files_in(source, "*/*).png", 780)))


def xray(out, source):
    import numpy as np
    files, classes = files_in(source, "*/*", 1125), ["No_findings", "Pneumonia", "Covid-19"]
    write_idx(out / "images-idx3-ubyte.gz", np.stack([resize(read_image(path, "L")) for path in files]))
    write_idx(out / "labels-idx1-ubyte.gz", np.uint8([classes.index(path.parent.name) for path in files]))


def brains(out, source):
    """Holds out every fourth patient of each hospital. A patient's folder is called TCGA_HOSPITAL_ID_DATE."""
    def rows():
        for hospital, files in itertools.groupby(files_in(source, "TCGA_*/*[0-9].tif", 3929), lambda path: path.name.split("_")[1]):
            for n, (patient, slices) in enumerate(itertools.groupby(files, lambda path: path.parent.name)):
                for path in slices:
                    yield hospital if n % 4 else None, patient, read_image(path), read_image(path.with_stem(f"{path.stem}_mask"), "L")

    write_sites(out, rows())


def polyps(out, clinic, kvasir):
    """Holds out CVC-ClinicDB's last frames, and a fifth of Kvasir-SEG. Each test image counts as a patient."""
    files = [("clinic" if int(path.stem) < 504 else None, path, clinic / "Ground Truth") for path in files_in(clinic, "Original/*.tif", 612)]
    files += [("kvasir" if n % 5 else None, path, kvasir / "masks") for n, path in enumerate(files_in(kvasir, "images/*.jpg", 1000))]
    write_sites(out, ((site, None if site else n, read_image(path), read_image(masks / path.name, "L")) for n, (site, path, masks) in enumerate(files)))


def nuclei(out, train, test):
    """Cuts each patient's image into 8 x 8 patches. The first 30 training patients are divided among four sites."""
    from PIL import Image, ImageDraw

    def patches(path, annotations):
        image = read_image(path)
        mask = Image.new("L", image.size)
        for region in ElementTree.parse(annotations / f"{path.stem}.xml").iter("Region"):
            if len(polygon := [(float(vertex.get("X")), float(vertex.get("Y"))) for vertex in region.iter("Vertex")]) > 2:
                ImageDraw.Draw(mask).polygon(polygon, fill=255)
        pair, starts = [resize(whole, 8 * SIDE) for whole in (image, mask)], range(0, 8 * SIDE, SIDE)
        return [[whole.crop((x, y, x + SIDE, y + SIDE)) for whole in pair] for y in starts for x in starts]

    sites = [0] * 3 + [1] * 8 + [2] * 9 + [3] * 10
    files = [(site, path, train / "Annotations") for site, path in zip(sites, files_in(train, "Tissue Images/*.tif", 37))]
    files += [(None, path, test) for path in files_in(test, "*.tif", 14)]
    write_sites(out, ((site, path.stem, *pair) for site, path, annotations in files for pair in patches(path, annotations)))


def cifar10(out, source):
    record_bytes = 1 + 3 * 32 * 32
    out.mkdir()
    for name, size in ("data_batch_1.bin", 7728 * record_bytes), ("test_batch.bin", 932 * record_bytes), ("batches.meta.txt", None):
        (out / name).write_bytes((source / name).read_bytes()[:size])


def mnist(out, source):
    import numpy as np
    for split, (kind, header, shape) in itertools.product(["train", "t10k"], [("images-idx3", 16, (-1, 28, 28)), ("labels-idx1", 8, -1)]):
        name = f"{split}-{kind}-ubyte.gz"
        write_idx(out / name, np.frombuffer(gzip.decompress((source / name).read_bytes()), "u1", offset=header).reshape(shape)[:15_000])


# For each dataset: its function, the file or folder that this writes, and the folders of the downloads that it reads.
DATASETS = {
    "faces": (faces, "faces-64.zip", "img_align_celeba"),
    "celeba": (celeba, "celeba-part", "img_align_celeba"),
    "blood": (blood, "blood-cells-64.zip", "PBC_dataset_normal_DIB"),
    "groceries": (groceries, "groceries-64.zip", "GroceryStoreDataset*/dataset"),
    "xray": (xray, "chest-xray-64", "X-Ray Image DataSet"),
    "ultrasound": (ultrasound, "ultrasound-256.zip", "Dataset_BUSI_with_GT"),
    "brains": (brains, "brain-mri-64", "kaggle_3m"),
    "polyps": (polyps, "polyps-64", "CVC-ClinicDB", "Kvasir-SEG"),
    "nuclei": (nuclei, "nuclei-64", "MoNuSeg 2018 Training Data", "MoNuSegTestData"),
    "cifar10": (cifar10, "cifar10-part", "cifar-10-batches-bin"),
    "mnist": (mnist, "mnist-part", "mnist"),
}
ALSO_AT_64 = ("celeba", "cifar10")  # for the papers' scaled-down figures


def find(downloads, pattern):
    """Returns the deepest folder like `pattern` within three levels, or None. Unpacking often nests a folder in one of the same name."""
    folders = (path for depth in (2, 1, 0) for path in sorted(downloads.glob("*/" * depth + pattern)))
    return next((path for path in folders if path.is_dir() and "__MACOSX" not in path.parts), None)


def add_arguments(parser):
    parser.add_argument("downloads", type=pathlib.Path, help="folder with the unpacked downloads")
    parser.add_argument("--datasets", nargs="+", choices=DATASETS, help="(default: all whose download is found)")
    parser.add_argument("--out", type=pathlib.Path, default=os.environ.get("AGON_DATA") or ROOT / "data", help="(default: $AGON_DATA, or data/)")
    parser.add_argument("--agon", default=AGON, help="the program")


def run(options):
    require("numpy", "PIL", "tifffile")
    options.out.mkdir(parents=True, exist_ok=True)
    for name in options.datasets or DATASETS:
        prepare, target, *folders = DATASETS[name]
        if (options.out / target).exists():
            log(f"{name}: keeping {options.out / target}")
        elif None in (sources := [find(options.downloads, folder) for folder in folders]):
            (fail if options.datasets else log)(f"{name}: there is no folder {folders[sources.index(None)]} in {options.downloads}")
        else:
            with tempfile.TemporaryDirectory(dir=options.out) as stage:  # An error leaves no partial dataset.
                prepare(draft := pathlib.Path(stage, target), *sources)
                if name in ALSO_AT_64:
                    output_of(options.agon, "data", "convert", draft, options.out / f"{target}-64.safetensors", "--size", 64)
                log(f"{name}: wrote {draft.rename(options.out / target)}")
    if not any((options.out / target).exists() for _, target, *_ in DATASETS.values()):
        fail(f"found none of the downloads in {options.downloads}; docs/results/datasets.md lists them")
