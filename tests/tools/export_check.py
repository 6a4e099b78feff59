#!/usr/bin/env python3
"""Compares agon with PyTorch, which computes in double precision. Exit code 77: no Python with PyTorch here.

    export_check.py my.toml md-gan-mnist-cnn    the networks of these settings or presets, by build/bin/export_test
    export_check.py FOLDER...                   the cases that export_test has written (it calls this script)

A folder holds either an exported generator.safetensors and expected.safetensors (noise z, labels and agon's output y),
or before.safetensors (a discriminator and its data) and after.safetensors (its weights after some steps in agon).

`module` also shows how to load any exported generator into an nn.Sequential (docs/how-to/export.md).
"""
import json
import os
import subprocess
import sys

ROOT = os.path.abspath(os.path.join(os.path.dirname(__file__), "../.."))
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(ROOT, "tools", "dev", "lib"))
import interpreter  # noqa: E402

if not interpreter.with_modules("torch", "numpy"):
    print("no Python here has torch and numpy (Debian's python3-torch, or tools/reproduce speed installs one)")
    sys.exit(77)
interpreter.require("torch", "numpy")
import numpy as np  # noqa: E402
import torch  # noqa: E402
from torch import nn  # noqa: E402

# The module behind agon.Generator.to_torch(). It needs nothing else of the package, which may not be built.
sys.path.append(os.path.join(ROOT, "tools", "python", "agon"))
from _torch import from_onnx  # noqa: E402


def read(path):
    """Returns {name: tensor} and the metadata of a safetensors file."""
    data = open(path, "rb").read()
    begin = 8 + int.from_bytes(data[:8], "little")
    arrays = json.loads(data[8:begin])
    metadata = arrays.pop("__metadata__", {})
    types = {"F32": np.float32, "I32": np.int32}
    tensors = {}
    for name, array in arrays.items():
        low, high = array["data_offsets"]
        values = np.frombuffer(data[begin + low:begin + high], types[array["dtype"]]).reshape(array["shape"])
        tensors[name] = torch.from_numpy(values.astype(np.float64 if array["dtype"] == "F32" else np.int64))
    return tensors, metadata


class Label:
    """Holds the labels of the current batch, because nn.Sequential passes only one argument."""
    now = None


class ClassEmbedding(nn.Embedding):
    def forward(self, x):
        return x * super().forward(Label.now)


class ConcatenateClass(nn.Embedding):
    def forward(self, x):
        return torch.cat([x, super().forward(Label.now)], dim=1)


class Projection(nn.Module):
    def forward(self, x):
        return x[:, :1] + x.gather(1, 1 + Label.now[:, None])


class MinibatchDiscrimination(nn.Module):
    def __init__(self, features, kernels, dims):
        super().__init__()
        self.weight, self.kernels = nn.Parameter(torch.zeros(features, kernels * dims)), kernels

    def forward(self, x):
        m = (x @ self.weight).view(len(x), self.kernels, -1).transpose(0, 1)
        return torch.cat([x, torch.exp(-torch.cdist(m, m, p=1)).sum(2).T - 1], dim=1)


class BatchNorm(nn.modules.batchnorm._BatchNorm):
    """Normalizes the real and the generated half of a training batch separately."""

    def _check_input_dim(self, x):
        pass

    def forward(self, x):
        parts = x.chunk(2) if self.training else [x]
        return torch.cat([nn.modules.batchnorm._BatchNorm.forward(self, part) for part in parts])


class ConditionalBatchNorm(nn.Module):
    def __init__(self, classes, channels, **options):
        super().__init__()
        self.norm = BatchNorm(channels, affine=False, **options)
        self.gain, self.shift = nn.Embedding(classes, channels), nn.Embedding(classes, channels)

    def forward(self, x):
        gain, shift = (table(Label.now).view(*x.shape[:2], *[1] * (x.dim() - 2)) for table in (self.gain, self.shift))
        return self.norm(x) * gain + shift


class LayerNorm(nn.LayerNorm):
    def forward(self, x):
        return super().forward(x.movedim(1, -1)).movedim(-1, 1)


class Function(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.forward = function


class Residual(nn.Module):
    def __init__(self, body, shortcut):
        super().__init__()
        self.body, self.shortcut = body, shortcut

    def forward(self, x):
        return self.body(x) + self.shortcut(x)


class Concatenate(nn.Module):
    def __init__(self, branches):
        super().__init__()
        self.branches = nn.ModuleList(branches)

    def forward(self, x):
        return torch.cat([branch(x) for branch in self.branches], dim=1)


def like_agon(module, kind):
    """Makes a module treat 1x1 images and vectors as interchangeable, as agon does."""
    if kind.endswith("2d") or kind == "upsample":
        module.register_forward_pre_hook(lambda _, x: x[0][:, :, None, None] if x[0].dim() == 2 else None)
    module.register_forward_hook(lambda _, x, y: y.flatten(1) if y.dim() == 4 and y.shape[2:] == (1, 1) else None)
    return module


def sequence(specs, shape):
    """Builds an nn.Sequential for inputs of `shape`. A leading class embedding is named "embedding", not numbered."""
    net, x, Label.now = nn.Sequential(), torch.zeros(2, *shape), torch.zeros(2, dtype=torch.long)
    for spec in specs:
        added = layer(spec, x.shape[1:]).eval()
        in_front = len(net) == 0 and isinstance(added, nn.Embedding)
        net.add_module("embedding" if in_front else str(len(net) - hasattr(net, "embedding")), added)
        with torch.no_grad():
            x = added(x)
    return net


def layer(spec, shape):
    """Builds the module for one entry of a layer list, for inputs of `shape`."""
    if isinstance(spec, str):
        kind, *numbers = spec.split()
        first = {"dense": "units", "dropout": "rate", "average_pool2d": "kernel", "max_pool2d": "kernel", "upsample": "factor",
                 "scale": "factor", "class_embedding": "classes", "concatenate_class": "classes", "conditional_batch_norm": "classes",
                 "group_norm": "groups"}
        spec = {"layer": kind, **dict(zip([first.get(kind, "slope")], map(float, numbers)))}
    kind = spec["layer"]
    get = lambda key, default=None: int(spec.get(key, default))  # noqa: E731
    normalized = nn.utils.parametrizations.spectral_norm if spec.get("spectral_norm") else lambda module: module
    norm = {"eps": spec.get("epsilon", 1e-5)}

    def convolution(module, **options):
        size, pad = get("kernel"), get("pad", 0)
        return normalized(module(shape[0], get("filters"), (size, get("kernel_width", size)), get("stride", 1),
                                 (pad, get("pad_width", pad)), groups=get("groups", 1), bias=bool(get("bias", 1)), **options))

    def pooling(module, **options):
        size = get("kernel", 2)
        return module(size, get("stride", size), get("pad", 0), **options)

    makers = {
        "residual": lambda: Residual(sequence(spec["body"], shape), sequence(spec.get("shortcut", []), shape)),
        "concatenate": lambda: Concatenate([sequence(branch, shape) for branch in spec["branches"]]),
        "dense": lambda: normalized(nn.Linear(shape[0], get("units"), bias=bool(get("bias", 1)))),
        "conv2d": lambda: convolution(nn.Conv2d),
        "conv_transpose2d": lambda: convolution(nn.ConvTranspose2d, output_padding=get("output_pad", 0)),
        "batch_norm": lambda: BatchNorm(shape[0], momentum=spec.get("momentum", 0.1), **norm),
        "conditional_batch_norm": lambda: ConditionalBatchNorm(get("classes"), shape[0], momentum=spec.get("momentum", 0.1),
                                                               **norm),
        "group_norm": lambda: nn.GroupNorm(get("groups"), shape[0], **norm),
        "layer_norm": lambda: LayerNorm(shape[0], **norm),
        "class_embedding": lambda: ClassEmbedding(get("classes"), shape[0]),
        "concatenate_class": lambda: ConcatenateClass(get("classes"), get("features", 32)),
        "crop": lambda: Function(lambda x: x[:, :, :get("height"), :get("width")]),
        "projection": Projection,
        "minibatch_discrimination": lambda: MinibatchDiscrimination(shape[0], get("kernels", 50), get("dims", 5)),
        "max_pool2d": lambda: pooling(nn.MaxPool2d),
        "average_pool2d": lambda: pooling(nn.AvgPool2d, count_include_pad=False),
        "upsample": lambda: nn.Upsample(scale_factor=get("factor", 2)),
        "flatten": nn.Flatten,
        "reshape": lambda: nn.Unflatten(1, (get("channels"), get("height"), get("width"))),
        "scale": lambda: Function(lambda x: spec["factor"] * x),
        "dropout": lambda: nn.Dropout(spec.get("rate", 0.5)),
        "relu": nn.ReLU,
        "leaky_relu": lambda: nn.LeakyReLU(spec.get("slope", 0.2)),
        "elu": lambda: nn.ELU(spec.get("slope", 1.0)),
        "tanh": nn.Tanh,
        "sigmoid": nn.Sigmoid,
    }
    if kind not in makers:
        sys.exit(f'export_check.py: layer "{kind}" has no PyTorch equivalent here; add one to `makers`')
    return like_agon(makers[kind](), kind)


def module(tensors, metadata):
    """Returns the generator as an nn.Sequential in evaluation mode. If it is conditional, set Label.now before a call."""
    net = sequence(json.loads(metadata["layers"]), (int(metadata["latent"]),)).eval()
    load(net, tensors)
    return net


def load(net, tensors):
    missing, unexpected = net.load_state_dict(tensors, strict=False)
    missing = [name for name in missing if not name.endswith("num_batches_tracked")]  # agon does not count batches
    assert not missing and not unexpected, f"missing {missing}, unexpected {unexpected}"


def check_training(folder):
    """Returns whether the same Adam steps give the same discriminator weights in PyTorch."""
    before, about = read(os.path.join(folder, "before.safetensors"))
    after, _ = read(os.path.join(folder, "after.safetensors"))
    about = json.loads(about["about"])
    real, fake, labels = (before.pop(name) for name in ("real", "fake", "labels"))
    if real.shape[2:] == (1, 1):  # points
        real, fake = real.flatten(1), fake.flatten(1)
    net = sequence(about["layers"], real.shape[1:]).train()
    if any(isinstance(part, nn.Dropout) and part.p > 0 for part in net.modules()):
        sys.exit("export_check.py: PyTorch's dropout masks differ from agon's; set its rate to 0")
    load(net, before)
    optimizer = torch.optim.Adam(net.parameters(), lr=about["learning_rate"], betas=(0.5, 0.999), eps=about["epsilon"])
    softplus = nn.functional.softplus
    for _ in range(about["steps"]):
        Label.now = labels
        logits = net(torch.cat([real, fake]))
        real_logits, fake_logits = logits[:, 0].chunk(2)
        if about["relativistic"]:
            loss = softplus(fake_logits - real_logits).mean()
        else:
            loss = softplus(-real_logits).mean() + softplus(fake_logits).mean()
        if logits.shape[1] > 1:
            loss = loss + 2 * nn.functional.cross_entropy(logits[:, 1:], labels)
        if about["penalty_weight"] > 0:
            x, Label.now = real.clone().requires_grad_(), labels[:len(real)]
            input_grad, = torch.autograd.grad(net(x)[:, 0].sum(), x, create_graph=True)
            distance = input_grad.flatten(1).norm(dim=1) - about["penalty_target"]
            loss = loss + about["penalty_weight"] / 2 * (distance ** 2).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    state = net.state_dict()
    moved = max((after[name] - before[name]).abs().max().item() for name in before)
    errors = {name: (state[name] - after[name]).abs().max().item() for name in before}
    worst = max(errors, key=errors.get)
    print(f"{os.path.basename(folder)}: weights move by up to {moved:.1e}, and differ by up to {errors[worst]:.1e} ({worst})")
    return moved > about["learning_rate"] and all(error < about["tolerance"] * about["learning_rate"] for error in errors.values())


def check(folder):
    """Returns whether PyTorch reproduces agon's results for the case in `folder`."""
    if os.path.exists(os.path.join(folder, "before.safetensors")):
        return check_training(folder)
    tensors, metadata = read(os.path.join(folder, "generator.safetensors"))
    expected, _ = read(os.path.join(folder, "expected.safetensors"))
    z, y, left = expected["z"], None, 1
    for i, weight in enumerate(json.loads(metadata.get("mixture", "[1]"))):  # frac(4096 z[0]) selects the member
        begin = f"members.{i}."
        net = module({k.removeprefix(begin): v for k, v in tensors.items() if k.startswith(begin) or "mixture" not in metadata}, metadata)
        Label.now = expected["labels"]
        with torch.no_grad():
            generated = net(z)
        chosen = 4096 * z[:, 0] % 1 >= 1 - left
        y = generated if y is None else torch.where(chosen.view(-1, *[1] * (generated.dim() - 1)), generated, y)
        left -= weight
    y = y.numpy()
    wanted = expected["y"].numpy()
    if y.ndim == 4:
        wanted = wanted.transpose(0, 3, 1, 2)  # agon keeps channels last in memory
    wanted = wanted.reshape(y.shape)
    assert wanted.std(axis=0).mean() > 1e-3, "the expected samples do not depend on the noise"
    errors = {"PyTorch": np.abs(y - wanted).max(), "to_torch": to_torch_error(folder, expected, wanted),
              **onnx_error(folder, expected, wanted)}
    print(f"{os.path.basename(folder)}: largest difference " + ", ".join(f"{e:.1e} in {where}" for where, e in errors.items()))
    return all(error < 1e-5 * max(1, np.abs(wanted).max()) for error in errors.values())  # false for NaN


def to_torch_error(folder, expected, wanted):
    """Returns the largest error of the module that Generator.to_torch() returns, after checking that it is differentiable."""
    with open(os.path.join(folder, "generator.onnx"), "rb") as file:
        net = from_onnx(file.read())
    generated = net(expected["z"].float(), expected["labels"] if net.conditional else None)
    generated.sum().backward()
    assert all(parameter.grad is not None for parameter in net.parameters()) and generated.shape == wanted.shape
    return np.abs(generated.detach().numpy() - wanted).max()


def onnx_error(folder, expected, wanted):
    """Returns the largest error of the ONNX model, or {} if onnx or onnxruntime is not installed."""
    try:
        import onnx
        import onnxruntime
    except ImportError:
        return {}
    path = os.path.join(folder, "generator.onnx")
    onnx.checker.check_model(onnx.load(path), full_check=True)
    session = onnxruntime.InferenceSession(path)
    inputs = {"noise": expected["z"].numpy().astype(np.float32), "label": expected["labels"].numpy()}
    generated, = session.run(["image"], {entry.name: inputs[entry.name] for entry in session.get_inputs()})
    return {"onnxruntime": np.abs(generated - wanted).max()}


if __name__ == "__main__":
    torch.set_default_dtype(torch.float64)
    given = sys.argv[1:]
    if given and not os.path.isdir(given[0]):
        test = os.path.join(ROOT, "build", "bin", "export_test")
        sys.exit(subprocess.run([test], env={**os.environ, "AGON_NETWORKS": " ".join(given)}).returncode)
    sys.exit(0 if all([check(folder) for folder in given]) else 1)
