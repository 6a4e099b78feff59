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

interpreter.require_or_skip("torch", "numpy")
import numpy as np  # noqa: E402
import torch  # noqa: E402
from torch import nn  # noqa: E402
from torch.nn import functional as F  # noqa: E402

# The module behind agon.Generator.to_torch(). It needs nothing else of the package, which may not be built.
sys.path.append(os.path.join(ROOT, "tools", "python", "agon"))
from _torch import from_onnx  # noqa: E402


def read(path):
    """Returns {name: tensor} and the metadata of a safetensors file."""
    with open(path, "rb") as file:
        data = file.read()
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
    groups = 1  # of the batch: real and generated samples


def groups_of(module, x):
    return x.chunk(Label.groups if module.training else 1)


class ClassEmbedding(nn.Embedding):
    def forward(self, x):
        return x * super().forward(Label.now)


class ConcatenateClass(nn.Embedding):
    def forward(self, x):
        return torch.cat([x, super().forward(Label.now)], dim=1)


class WorkerOneHot(nn.Module):
    def __init__(self, workers, classes=0):
        super().__init__()
        self.register_buffer("running_counts", torch.ones(max(1, classes), workers))

    def forward(self, x):
        counts = self.running_counts[Label.now] if len(self.running_counts) > 1 else self.running_counts.expand(len(x), -1)
        drawn = torch.searchsorted(counts.cumsum(1) / counts.sum(1, keepdim=True), 0.99999 * torch.sigmoid(1.702 * x[:, :1]))
        return F.one_hot(drawn[:, 0], counts.shape[1]).to(x.dtype)


class Projection(nn.Module):
    def forward(self, x):
        return x[:, :1] + x.gather(1, 1 + Label.now[:, None])


class MinibatchDiscrimination(nn.Module):
    def __init__(self, features, kernels, dims):
        super().__init__()
        self.weight, self.kernels = nn.Parameter(torch.zeros(features, kernels * dims)), kernels

    def forward(self, x):
        return torch.cat([self.within(part) for part in groups_of(self, x)])

    def within(self, x):
        m = (x @ self.weight).view(len(x), self.kernels, -1).transpose(0, 1)
        return torch.cat([x, torch.exp(-(m[:, :, None] - m[:, None]).abs().sum(3)).sum(2).T - 1], dim=1)


class BatchNorm(nn.modules.batchnorm._BatchNorm):
    """Normalizes the real and the generated half of a training batch separately."""

    def _check_input_dim(self, x):
        pass

    def forward(self, x):
        return torch.cat([nn.modules.batchnorm._BatchNorm.forward(self, part) for part in groups_of(self, x)])


class ConditionalBatchNorm(nn.Module):
    def __init__(self, classes, channels, **options):
        super().__init__()
        self.norm = BatchNorm(channels, affine=False, **options)
        self.gain, self.shift = nn.Embedding(classes, channels), nn.Embedding(classes, channels)

    def forward(self, x):
        gain, shift = (table(Label.now).view(*x.shape[:2], *[1] * (x.dim() - 2)) for table in (self.gain, self.shift))
        return self.norm(x) * gain + shift


class DomainBatchNorm(nn.Module):
    def __init__(self, channels, domains=3, eps=1e-5):
        super().__init__()
        self.eps = eps
        self.weight, self.bias = nn.Parameter(torch.ones(channels)), nn.Parameter(torch.zeros(channels))
        for name, shape in ("mean", (domains, channels)), ("var", (domains, channels)), ("count", (domains,)):
            self.register_buffer(f"running_{name}", torch.ones(shape))

    def forward(self, x, one_hot):
        return torch.cat([F.batch_norm(one[None], self.running_mean[d], self.running_var[d], self.weight, self.bias, eps=self.eps)
                          for one, d in zip(x, one_hot.argmax(1))])


class LayerNorm(nn.LayerNorm):
    def forward(self, x):
        return super().forward(x.movedim(1, -1)).movedim(-1, 1)


class Equalized(nn.Module):
    """Takes over the parameters of a linear or convolution `module`."""

    def __init__(self, function, module, gain=1, lr_multiplier=1):
        super().__init__()
        self.function, self.weight, self.bias, self.gain = function, module.weight, module.bias, gain * lr_multiplier

    def forward(self, x):
        return self.gain * self.function(x, self.weight / self.weight[0].numel() ** 0.5, self.bias)


def blur(x, padding=1, up=1, down=1):
    taps = torch.tensor([1, 3, 3, 1]) / 8
    filters = (up ** 2 * torch.outer(taps, taps)).expand(x.shape[1], 1, 4, 4)
    return (F.conv_transpose2d if up > 1 else F.conv2d)(x, filters, stride=up * down, padding=padding, groups=x.shape[1])


class ModulatedConv2d(nn.Module):
    """Scales the weights for each sample, as the paper does. It has no noise."""

    def __init__(self, shape, branches, out_channels, kernel_size=3, demodulate=True, upsample=False, gain=1, latent=0, noise=False):
        super().__init__()
        self.branches, self.options = nn.ModuleList(branches), (demodulate, upsample, gain, latent)
        channels, features = (branch.eval()(torch.zeros(2, *shape)).shape[1] for branch in branches)
        self.affine = Equalized(F.linear, nn.Linear(features, channels))
        self.weight = nn.Parameter(torch.ones(out_channels, channels, kernel_size, kernel_size))
        self.bias = nn.Parameter(torch.zeros(out_channels))

    def forward(self, x):
        (demodulate, upsample, gain, latent), kernel = self.options, self.weight.shape[2]
        x, w = (as_image(branch(x)) for branch in self.branches)
        weights = self.weight * self.affine(w.flatten(2)[:, :, latent])[:, None, :, None, None]
        weights = weights / (weights.square().sum((2, 3, 4), True) + 1e-8 if demodulate else self.weight[0].numel()) ** 0.5
        if upsample:
            x, weights = F.pad(blur(x, padding=0, up=2), [kernel // 2 - 1] * 4), weights.flip(3, 4)
        y = torch.cat([F.conv2d(one[None], own, padding=0 if upsample else kernel // 2) for one, own in zip(x, weights)])
        return gain * (y + self.bias[:, None, None])


class MinibatchStddev(nn.Module):
    def __init__(self, group_size=4):
        super().__init__()
        self.group_size = group_size

    def forward(self, x):
        return torch.cat([self.within(as_image(part)) for part in groups_of(self, x)])

    def within(self, x):
        size = max(n for n in range(1, self.group_size + 1) if len(x) % n == 0)
        stddev = (x.unflatten(0, (size, -1)).var(0, unbiased=False) + 1e-8).sqrt().mean((1, 2, 3), True)
        return torch.cat([x, stddev.repeat(size, 1, *x.shape[2:])], 1)


class Truncation(nn.Module):
    def __init__(self, features, psi=1):
        super().__init__()
        self.psi = psi
        self.register_buffer("w_avg", torch.zeros(features))

    def forward(self, x):
        if self.training:
            self.w_avg.lerp_(x.detach().mean(0), 0.005)
        return x if self.training else self.w_avg + self.psi * (x - self.w_avg)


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


class Merge(nn.Module):
    """Applies a function to several inputs, or to several branches of one."""

    def __init__(self, function, branches):
        super().__init__()
        self.function, self.branches = function, nn.ModuleList(branches)

    def forward(self, *xs):
        return self.function(*[as_image(x) for x in [branch(xs[0]) for branch in self.branches] or xs])


class Scale(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))

    def forward(self, x):
        return self.weight * x


class Linear(nn.Linear):
    def forward(self, x):
        return super().forward(x.movedim(1, -1)).movedim(-1, 1)


class MultiheadAttention(nn.MultiheadAttention):
    def forward(self, x):
        tokens = x.reshape(*x.shape[:2], -1).permute(2, 0, 1)
        return super().forward(tokens, tokens, tokens)[0].permute(1, 2, 0).reshape(x.shape)


class InstanceNorm(nn.InstanceNorm2d):
    """Gives the backward pass a contiguous gradient. With that of attention, PyTorch's fails its own gradcheck."""

    def forward(self, x):
        y = super().forward(x)
        return y.flatten().clone().view(y.shape)


class Hardsigmoid(nn.Module):
    """Equals nn.Hardsigmoid, which has no double backward."""

    def forward(self, x):
        return F.relu6(x + 3) / 6


def attention(query, key, value, heads, scale):
    q, k, v = (x.reshape(len(x), heads, x.shape[1] // heads, -1) for x in (query, key, value))
    weights = torch.softmax(q.transpose(2, 3) @ k * (scale or q.shape[2] ** -0.5), -1)
    return (v @ weights.transpose(2, 3)).reshape(len(q), -1, *query.shape[2:])


def sides(padding=0, **others):
    return [others.get(side, padding) for side in ("left", "right", "top", "bottom")]


def as_image(x):
    return x[:, :, None, None] if x.dim() == 2 else x


def like_agon(module, kind):
    """Makes a module treat 1x1 images and vectors as interchangeable, as agon does."""
    if kind.endswith("2d") or kind in ("upsample", "interpolate", "crop", "pixel_shuffle", "blur"):
        module.register_forward_pre_hook(lambda _, x: as_image(x[0]))
    module.register_forward_hook(lambda _, x, y: y.flatten(1) if y.dim() == 4 and y.shape[2:] == (1, 1) else None)
    return module


class Sequence(nn.Sequential):
    """Holds the layers for inputs of `shape`. A leading class embedding is named "embedding", not numbered."""

    def __init__(self, specs, shape):
        super().__init__()
        self.specs = [as_table(spec) for spec in specs]
        x, Label.now = torch.zeros(2, *shape), torch.zeros(2, dtype=torch.long)
        values = {"input": x}
        for spec in self.specs:
            added = layer(spec, inputs_of(spec, values, x)[0].shape[1:]).eval()
            in_front = len(self) == 0 and isinstance(added, nn.Embedding)
            self.add_module(spec.get("name", "embedding" if in_front else str(len(self) - hasattr(self, "embedding"))), added)
            with torch.no_grad():
                x = values[spec.get("name")] = added(*inputs_of(spec, values, x))
            if spec.get("frozen"):
                added.requires_grad_(False).train = lambda _: None

    def forward(self, x):
        values = {"input": x}
        for spec, module in zip(self.specs, self):
            x = values[spec.get("name")] = module(*inputs_of(spec, values, x))
        return x


def inputs_of(spec, values, previous):
    return [values[name] for name in spec.get("inputs", [spec["input"]] if "input" in spec else [])] or [previous]


def as_table(spec):
    if not isinstance(spec, str):
        return spec
    kind, *numbers = spec.split()
    first = {"linear": "out_features", "dropout": "p", "avg_pool2d": "kernel_size", "max_pool2d": "kernel_size",
             "upsample": "scale_factor", "scale": "factor", "group_norm": "num_groups", "leaky_relu": "negative_slope",
             "elu": "alpha", "pixel_shuffle": "upscale_factor", "adaptive_avg_pool2d": "output_size",
             "multihead_attention": "num_heads", "interpolate": "size", "softmax": "scale", "dropout2d": "p",
             "reflection_pad2d": "padding", "equalized_linear": "out_features", "truncation": "psi"}
    pairs = [word.split("=") if "=" in word else (first.get(kind, "classes"), word) for word in numbers]
    return {"layer": kind, **{key: float(value) for key, value in pairs}}


def layer(spec, shape):
    """Builds the module for one entry of a layer list, for inputs of `shape`. Arguments keep their names."""
    kind = spec["layer"]
    options = {key: bool(value) if key in ("bias", "antialias", "count_include_pad") else
               int(value) if isinstance(value, float) and value.is_integer() else value for key, value in spec.items()
               if key not in ("layer", "name", "input", "inputs", "frozen", "spectral_norm", "channels_last", "branches")}
    get = options.get
    normalized = nn.utils.parametrizations.spectral_norm if spec.get("spectral_norm") else lambda module: module

    def merge(function):
        return Merge(function, [Sequence(branch, shape) for branch in spec.get("branches", [])])

    makers = {
        "residual": lambda: Residual(Sequence(spec["body"], shape), Sequence(spec.get("shortcut", []), shape)),
        "cat": lambda: merge(lambda *xs: torch.cat(xs, 1)),
        "add": lambda: merge(lambda *xs: sum(xs)),
        "mul": lambda: merge(torch.mul),
        "scaled_dot_product_attention": lambda: merge(lambda *xs: attention(*xs, get("num_heads", 1), get("scale"))),
        "multihead_attention": lambda: MultiheadAttention(shape[0], **options),
        "linear": lambda: normalized(Linear(shape[0], **options)),
        "conv2d": lambda: normalized(nn.Conv2d(shape[0], **options)),
        "conv_transpose2d": lambda: normalized(nn.ConvTranspose2d(shape[0], **options)),
        "batch_norm": lambda: BatchNorm(shape[0], **options),
        "conditional_batch_norm": lambda: ConditionalBatchNorm(channels=shape[0], **options),
        "domain_batch_norm": lambda: DomainBatchNorm(shape[0], **options),
        "instance_norm": lambda: InstanceNorm(shape[0], **options),
        "dropout2d": lambda: nn.Dropout2d(**options),
        "prelu": lambda: nn.PReLU(**options),
        "reflection_pad2d": lambda: nn.ReflectionPad2d(sides(**options)),
        "zero_pad2d": lambda: nn.ZeroPad2d(sides(**options)),
        "group_norm": lambda: nn.GroupNorm(num_channels=shape[0], **options),
        "layer_norm": lambda: LayerNorm(shape[0], **options),
        "class_embedding": lambda: ClassEmbedding(get("classes"), shape[0]),
        "concatenate_class": lambda: ConcatenateClass(get("classes"), get("features", 32)),
        "worker_one_hot": lambda: WorkerOneHot(**options),
        "crop": lambda: Function(lambda x: x[:, :, :get("height"), :get("width")]),
        "projection": Projection,
        "minibatch_discrimination": lambda: MinibatchDiscrimination(shape[0], get("kernels", 50), get("dims", 5)),
        "max_pool2d": lambda: nn.MaxPool2d(**{"kernel_size": 2, **options}),
        "avg_pool2d": lambda: nn.AvgPool2d(**{"kernel_size": 2, **options}),
        "upsample": lambda: nn.Upsample(**{"scale_factor": 2, **options}),
        "interpolate": lambda: Function(lambda x: F.interpolate(x, **options)),
        "reshape": lambda: nn.Unflatten(1, (get("channels"), get("height"), get("width"))),
        "scale": lambda: Scale() if get("learned") else Function(lambda x: spec["factor"] * x),
        "softmax": lambda: Function(lambda x: torch.softmax(get("scale", 1) * x, 1)),
        "hardsigmoid": Hardsigmoid,
        "equalized_linear": lambda: Equalized(F.linear, nn.Linear(shape[0], get("out_features"), get("bias", True)),
                                              get("gain", 1), get("lr_multiplier", 1)),
        "equalized_conv2d": lambda: Equalized(lambda *arguments: F.conv2d(*arguments, get("stride", 1), get("padding", 0)),
                                              nn.Conv2d(shape[0], get("out_channels"), get("kernel_size"), bias=get("bias", True)), get("gain", 1)),
        "modulated_conv2d": lambda: ModulatedConv2d(shape, [Sequence(branch, shape) for branch in spec["branches"]], **options),
        "blur": lambda: Function(lambda x: blur(x, **options)),
        "pixel_norm": lambda: Function(lambda x: x * (x.square().mean(1, True) + 1e-8).rsqrt()),
        "minibatch_stddev": lambda: MinibatchStddev(**options),
        "truncation": lambda: Truncation(shape[0], **options),
    }
    same_name = {name.lower(): module for name, module in vars(nn).items()}.get(kind.replace("_", ""))
    if kind not in makers and not same_name:
        sys.exit(f'export_check.py: layer "{kind}" has no PyTorch equivalent here; add one to `makers`')
    return like_agon(makers[kind]() if kind in makers else same_name(**options), kind)


def module(tensors, metadata):
    """Returns the generator as an nn.Sequential in evaluation mode. If it is conditional, set Label.now before a call."""
    net = Sequence(json.loads(metadata["layers"]), (int(metadata["latent"]),)).eval()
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
    net = Sequence(about["layers"], real.shape[1:]).train()
    if any(isinstance(part, nn.Dropout) and part.p > 0 for part in net.modules()):
        sys.exit("export_check.py: PyTorch's dropout masks differ from agon's; set its rate to 0")
    load(net, before)
    optimizer = torch.optim.Adam(net.parameters(), lr=about["learning_rate"], betas=(0.5, 0.999), eps=about["epsilon"])
    softplus = nn.functional.softplus
    for _ in range(about["steps"]):
        Label.now, Label.groups = labels, 2
        logits = net(torch.cat([real, fake]))
        real_logits, fake_logits = logits[:, 0].chunk(2)
        if about["relativistic"]:
            loss = softplus(fake_logits - real_logits).mean()
        else:
            loss = softplus(-real_logits).mean() + softplus(fake_logits).mean()
        if logits.shape[1] > 1:
            loss = loss + 2 * nn.functional.cross_entropy(logits[:, 1:], labels)
        if about["penalty_weight"] > 0:
            x, Label.now, Label.groups = real.clone().requires_grad_(), labels[:len(real)], 1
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
    agrees = moved > 0.1 * about["learning_rate"] and all(error < about["tolerance"] * about["learning_rate"] for error in errors.values())
    if not agrees:
        print("FAILED:", tuple(real.shape), about)
    return agrees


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
    # Among random networks, a few have only dead ReLUs.
    assert "random" in folder or wanted.std(axis=0).mean() > 1e-3, "the expected samples do not depend on the noise"
    exported = wanted.clip(-1, 1) if wanted.ndim == 4 else wanted  # pixels are clamped
    errors = {"PyTorch": np.abs(y - wanted).max(), "to_torch": to_torch_error(folder, expected, exported),
              **onnx_error(folder, expected, exported)}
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
    except ImportError as error:
        print(f"partly skipped: {error}")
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
