"""Computes the Fréchet distance of DINOv2 features for runs, next to the distance that each run measured. DINOv2 agrees better with
human judgment than Inception-v3 (Stein et al. 2023).

    tools/reproduce dinov2 mnist/ runs/a runs/b
    tools/reproduce dinov2 celeba/ runs/a --samples 50000 --model facebook/dinov2-large     as in that paper

Generated images are compared with training images; the row `real` has other training images in their place. Installs torch and
transformers from PyPI if no Python has them. The model is one of Hugging Face's hub, or a folder.
With the small one an image takes 0.2 seconds on a core.
"""
import json
import os
import tempfile

from common import AGON, install_pytorch, interpreter, output_of

SIDE, CHUNK = 224, 32
MEAN, STD = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)  # of ImageNet


def features(model, images):
    """Returns the features [n, D] of uint8 images [n, C, H, W]."""
    import torch
    chunks, (mean, std) = [], torch.tensor([MEAN, STD]).view(2, 3, 1, 1)
    with torch.inference_mode():
        for chunk in torch.from_numpy(images).split(CHUNK):
            x = torch.nn.functional.interpolate(chunk.float() / 255, (SIDE, SIDE), mode="bicubic", antialias=True).clamp(0, 1)
            chunks.append(model(((x - mean) / std).to(model.device)).pooler_output.cpu())
    return torch.cat(chunks).double().numpy()


def frechet(a, b):
    import numpy as np
    s, t = np.cov(a, rowvar=False), np.cov(b, rowvar=False)
    roots = np.sqrt(np.maximum(np.linalg.eigvals(s @ t).real, 0))
    return ((a.mean(0) - b.mean(0)) ** 2).sum() + np.trace(s) + np.trace(t) - 2 * roots.sum()


def add_arguments(parser):
    parser.add_argument("data", metavar="DATA", help="the real images, as for `agon train --data`")
    parser.add_argument("runs", nargs="+", metavar="RUN", help="run folders")
    parser.add_argument("--samples", type=int, default=500, metavar="N", help="samples per run (default 500)")
    parser.add_argument("--model", default="facebook/dinov2-small", help="a DINOv2 (default facebook/dinov2-small)")


def run(options):
    if not interpreter.with_modules("torch", "transformers"):
        install_pytorch("transformers")
    interpreter.require("torch", "transformers")
    import numpy as np
    import torch
    import transformers
    from safetensors.numpy import load_file
    model = transformers.AutoModel.from_pretrained(options.model).eval().to("cuda" if torch.cuda.is_available() else "cpu")
    with tempfile.TemporaryDirectory() as folder:
        output_of(AGON, "data", "split", options.data, folder, "--workers", "1")
        packed = os.path.join(folder, "worker-0.safetensors")
        real = load_file(packed)["images"]
        chosen = real[np.random.default_rng(1).permutation(len(real))[:2 * options.samples]]
        known, others = (features(model, half) for half in np.array_split(chosen, 2))
        print(f"{'DINOv2':>10}{'agon':>10}\n{frechet(known, others):>10.1f}{'':>10}  real")
        for run in options.runs:
            output_of(AGON, "sample", run, "--count", options.samples, "--labels", packed, "--out", os.path.join(folder, "generated.safetensors"))
            generated = load_file(os.path.join(folder, "generated.safetensors"))["images"]
            with open(os.path.join(run, "summary.json"), encoding="utf-8") as file:
                scores = json.load(file)["scores"]
            own = scores.get("ranking", [scores])[0].get("fd", float("nan"))
            print(f"{frechet(known, features(model, generated)):>10.1f}{own:>10.1f}  {run}", flush=True)
