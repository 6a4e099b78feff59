#!/usr/bin/env python3
"""Times MD-GAN (Hardy et al. 2019, Algorithm 1) in PyTorch, on a GPU if there is one: what agon is measured against.

Networks, batches, steps, gradient penalty and EMA follow a preset or a finished run; data are noise. Heads on a pretrained backbone need
timm, and take part in the same fraction of the iterations as in agon. Exits if a layer is not supported,
or if the number of parameters differs from agon's. Prints one JSON line: iterations per second of whole global iterations.

    torch_baseline.py md-gan-mnist-cnn --agon build/bin/agon --mode fused
    torch_baseline.py runs/mnist --mode grouped --channels-last --threads 2
"""
import argparse
import contextlib
import itertools
import json
import math
import pathlib
import subprocess
import sys
import time

import torch
import torch.nn.functional as F
from torch import nn

try:
    import tomllib
except ImportError:  # Before Python 3.11.
    from pip._vendor import tomli as tomllib

MODES = {
    "eager": "a loop over N discriminators",
    "fused": "the same with Adam(fused=True)",
    "grouped": "as fused, with the discriminators stacked as grouped convolutions and batched GEMMs",
    "fused-compiled": "as fused, with the networks compiled by torch.compile",
    "grouped-compiled": "as grouped, compiled",
    "fused-graph": "as fused, with a whole iteration captured in one CUDA graph",
    "grouped-graph": "as grouped, captured",
}
# The option that the short form of a layer sets, as in "linear 128".
FIRST_OPTION = {"linear": "out_features", "leaky_relu": "negative_slope", "dropout": "p", "upsample": "scale_factor", "scale": "factor",
                "conditional_batch_norm": "classes", "concatenate_class": "classes", "class_embedding": "classes",
                "avg_pool2d": "kernel_size", "max_pool2d": "kernel_size"}


def fail(message):
    sys.exit("torch_baseline.py: " + message)


def parse_layer(layer):
    """Returns a layer of config.toml as a table of options."""
    if isinstance(layer, dict):
        return layer
    name, *values = layer.split()
    if not values:
        return {"layer": name}
    if len(values) > 1 or name not in FIRST_OPTION:
        fail(f'cannot parse the layer "{layer}"; write it as a table')
    return {"layer": name, FIRST_OPTION[name]: values[0] if values[0] == "heads" else json.loads(values[0])}


def integers(end, *shape):
    return torch.randint(end, shape, device=device)


def augment(x, color, translation, cutout):
    """Applies DiffAugment (Zhao et al. 2020) to x [B, C, H, W]."""
    B, _, H, W = x.shape
    if color:
        brightness, saturation, contrast = color * (torch.rand(3, B, 1, 1, 1, device=device) - 0.5)
        x = x + brightness
        if x.shape[1] > 1:
            x = torch.lerp(x.mean(1, keepdim=True), x, 1 + 2 * saturation)
        x = torch.lerp(x.mean((1, 2, 3), keepdim=True), x, 1 + contrast)
    if translation:
        down, right = round(H * translation), round(W * translation)
        rows, columns = integers(2 * down + 1, B, 1, 1), integers(2 * right + 1, B, 1, 1)
        index = (rows + torch.arange(H, device=device)[:, None]) * (W + 2 * right) + columns + torch.arange(W, device=device)
        x = F.pad(x, (right, right, down, down)).flatten(2).gather(2, index.view(B, 1, -1).expand(-1, x.shape[1], -1)).view(x.shape)
    if cutout:
        in_rows, in_columns = ((torch.arange(side, device=device) - integers(side, B, 1)).abs() < cutout * side / 2 for side in (H, W))
        x = x * ~(in_rows[:, None, :, None] & in_columns[:, None, None, :])
    return x


class Network(nn.Module):
    """Holds R replicas of a list of layers. Images are [B, R C, H, W], vectors [R, B, features] and labels [R, B]."""

    def __init__(self, layers, shape, replicas, classes):
        super().__init__()
        self.replicas, self.classes = replicas, classes
        self.weights, self.parts, self.steps = nn.ParameterList(), nn.ModuleList(), []
        x = torch.zeros(2, replicas * shape[0], *shape[1:]) if len(shape) == 3 else torch.zeros(replicas, 2, *shape)
        for layer in layers:
            self.steps.append(self.make_step(layer, x))
            x = self.steps[-1](x, torch.zeros(replicas, 2, dtype=torch.long))
        self.output_shape = x.shape[1:]

    def forward(self, x, labels):
        for step in self.steps:
            x = step(x, labels)
        return x

    def parameter(self, *shape, mean=0.0):
        self.weights.append(nn.Parameter(mean + 0.05 * torch.randn(shape)))
        return self.weights[-1]

    def weight(self, options, *shape):
        """Returns a function that gives a new weight, with spectral normalization of each replica if the layer has it."""
        w = self.parameter(*shape)
        if not options.get("spectral_norm"):
            return lambda: w
        rows = shape[0] // self.replicas if len(shape) == 4 else shape[1]
        u = torch.randn(self.replicas, 1, rows)

        def normalized():
            matrix = w.reshape(self.replicas, rows, -1)
            with torch.no_grad():
                v = F.normalize(u @ matrix, dim=2).mT
                u.copy_(F.normalize(matrix @ v, dim=1).mT)
            sigma = u.clone() @ matrix @ v
            return w / (sigma.repeat_interleave(rows, 0)[..., None] if w.dim() == 4 else sigma)
        return normalized

    def make_step(self, options, x):
        """Returns a layer as a function of its input, which is shaped like x, and the labels."""
        R, name, get = self.replicas, options["layer"], options.get
        channels = x.shape[1] // R if x.dim() == 4 else x.shape[2]
        if name == "linear":
            units = 1 + self.classes if options["out_features"] == "heads" else options["out_features"]
            w = self.weight(options, R, channels, units)
            bias = self.parameter(R, 1, units) if get("bias", True) else torch.zeros(())
            return lambda x, _: torch.baddbmm(bias, x, w())
        if name in ("conv2d", "conv_transpose2d"):
            filters, stride, groups = options["out_channels"], get("stride", 1), get("groups", 1)
            kernel, pad = nn.modules.utils._pair(options["kernel_size"]), get("padding", 0)
            bias = self.parameter(R * filters) if get("bias", True) else None
            if name == "conv2d":
                w = self.weight(options, R * filters, channels // groups, *kernel)
                return lambda x, _: F.conv2d(x, w(), bias, stride, pad, groups=R * groups)
            w = self.weight(options, R * channels, filters // groups, *kernel)
            return lambda x, _: F.conv_transpose2d(x, w(), bias, stride, pad, get("output_padding", 0), R * groups)
        if name == "batch_norm" and x.dim() == 4:
            self.parts.append(norm := nn.BatchNorm2d(R * channels))
            return lambda x, _: norm(x)
        if name == "group_norm":
            self.parts.append(norm := nn.GroupNorm(R * options["num_groups"], R * channels))
            return lambda x, _: norm(x)
        if name == "batch_norm" and R == 1:
            self.parts.append(norm := nn.BatchNorm1d(channels))
            return lambda x, _: norm(x[0])[None]
        if name == "conditional_batch_norm" and x.dim() == 4 and R == 1:
            self.parts.append(norm := nn.BatchNorm2d(channels, affine=False))
            gain, shift = self.parameter(self.classes, channels, mean=1.0), self.parameter(self.classes, channels)
            return lambda x, y: torch.addcmul(shift[y[0], :, None, None], norm(x), gain[y[0], :, None, None])
        if name == "concatenate_class" and R == 1:
            table = self.parameter(self.classes, get("features", 32))
            return lambda x, y: torch.cat((x, table[y]), 2)
        if name == "class_embedding" and R == 1:
            table = self.parameter(self.classes, channels, mean=1.0)
            return lambda x, y: x * table[y]
        if name == "augment":
            strengths = get("color", 1), get("translation", 0.125), get("cutout", 0.5)
            return lambda x, _: augment(x.reshape(-1, channels, *x.shape[2:]), *strengths).reshape(x.shape).contiguous(memory_format=layout)
        pool = get("kernel_size", 2), get("stride", get("kernel_size", 2)), get("padding", 0)
        steps = {
            "relu": lambda x, _: F.relu(x, inplace=True),
            "leaky_relu": lambda x, _: F.leaky_relu(x, get("negative_slope", 0.01), inplace=True),
            "tanh": lambda x, _: x.tanh(),
            "dropout": lambda x, _: F.dropout(x, options["p"]),
            "scale": lambda x, _: x * options["factor"],
            "upsample": lambda x, _: F.interpolate(x, scale_factor=get("scale_factor", 2)),
            "avg_pool2d": lambda x, _: F.avg_pool2d(x, *pool, count_include_pad=bool(get("count_include_pad", True))),
            "max_pool2d": lambda x, _: F.max_pool2d(x, *pool),
            "adaptive_avg_pool2d": lambda x, _: F.adaptive_avg_pool2d(x, options["output_size"]),
            "crop": lambda x, _: x[:, :, :options["height"], :options["width"]],
            "flatten": lambda x, _: x.reshape(len(x), R, -1).transpose(0, 1),
            "reshape": lambda x, _: x.transpose(0, 1).reshape(x.shape[1], -1, options["height"], options["width"]).contiguous(memory_format=layout),
            "projection": lambda x, y: x[..., :1] + x.gather(2, 1 + y[..., None]),
        }
        if x.dim() == 3:
            steps["pixel_norm"] = lambda x, _: x * (x.square().mean(2, keepdim=True) + 1e-8).rsqrt()
        if name not in steps:
            fail(f'the layer "{name}" is not supported here, with {R} replicas and an input of {list(x.shape)}')
        return steps[name]


class Backbone(nn.Module):
    """Returns the features of "pretrained" layers by their names. The weights are random and frozen, with the batch norms folded in."""

    def __init__(self, layers):
        super().__init__()
        import timm
        self.size, self.names = layers[0]["size"], [layer["name"] for layer in layers]
        self.model = timm.create_model(layers[0]["model"].removeprefix("timm/"), features_only=True,
                                       out_indices=[layer["last_stage"] for layer in layers]).eval()
        for parent in list(self.model.modules()):
            for (first, conv), (second, norm) in itertools.pairwise(list(parent.named_children())):
                if isinstance(conv, nn.Conv2d) and isinstance(norm, nn.BatchNorm2d):
                    setattr(parent, first, nn.utils.fuse_conv_bn_eval(conv, norm))
                    setattr(parent, second, getattr(norm, "act", nn.Identity()))
        self.requires_grad_(False)

    def forward(self, images, _=None):
        x = F.interpolate(images.flatten(0, 1).contiguous(memory_format=layout), self.size, mode="bilinear")
        return {name: features.unflatten(0, images.shape[:2]) for name, features in zip(self.names, self.model(x))}


class Discriminator(nn.Module):
    """Holds a Network for the pixels, and one for each layer that reads the backbone's `features` [N, B, C, H, W]."""

    def __init__(self, layers, shape, features, replicas, classes):
        super().__init__()
        self.replicas, chains = replicas, []  # each with the name of its input
        for layer in layers:
            if "input" in layer or not chains:
                chains.append((layer.get("input", "input"), []))
            chains[-1][1].append(layer)
        self.pixels = Network(dict(chains)["input"], shape, replicas, classes)
        self.stages = [name for name, _ in chains if name != "input"]
        self.heads = nn.ModuleList(Network(chain, features[name].shape[2:], replicas, classes) for name, chain in chains if name != "input")

    def forward(self, features, labels):
        """Returns the logits of each head: [R, B, patches], or [R, B, 2 classes] of a classifier."""
        logits = [head(stacked(features[name]), labels) for name, head in zip(self.stages, self.heads)]
        return [y.transpose(0, 1).flatten(2) if y.dim() == 4 else y for y in logits]


def feature_loss(heads, labels, sign, for_generator=False):
    """Returns the sum of gan.terms, which are in the order of the logits `heads`; sign is as in adversarial_loss()."""
    loss = 0
    for term, logits in zip(config["gan"]["terms"], heads):
        if term["term"] != "adc":  # The other losses cost about the same as the hinge loss.
            loss = loss + (-logits if for_generator else F.relu(1 - sign[:, None] * logits)).mean()
        elif for_generator:
            loss = loss + (logits[..., classes:] - logits[..., :classes]).gather(2, labels[..., None]).mean()
        else:
            loss = loss + F.cross_entropy(logits.transpose(1, 2).float(), labels + classes * (sign < 0))
    return loss


def adversarial_loss(logits, labels, sign, for_generator=False):
    """Returns the sum over the replicas of the mean loss of logits [R, B, heads]; sign is 1 for real and -1 for generated."""
    margin = sign * logits[..., 0].float()
    if config["gan"]["loss"] == "hinge":
        loss = -margin if for_generator else F.relu(1 - margin)
    else:  # The other losses cost about the same.
        loss = F.softplus(-margin)
    if logits.shape[2] > 1:  # ACGAN
        loss = loss + F.cross_entropy(logits[..., 1:].transpose(1, 2).float(), labels, reduction="none")
    return loss.sum() / b


def stacked(images):
    """Converts images [R, B, C, H, W] to [B, R C, H, W]."""
    return images.transpose(0, 1).flatten(1, 2).contiguous(memory_format=layout)


def discriminator_loss(D, real, real_labels, fake, fake_labels, features, with_penalty):
    x, labels = stacked(torch.cat((real, fake), 1)).requires_grad_(with_penalty), torch.cat((real_labels, fake_labels), 1)
    with autocast():
        logits = D.pixels(x, labels) if with_penalty else forward(D.pixels, x, labels)  # torch.compile has no double backward
        heads = forward(D, features, labels) if features else []
    loss = adversarial_loss(logits, labels, signs) + feature_loss(heads, labels, signs)
    if with_penalty:
        part = {"r1": slice(b), "r2": slice(b, None), "r1r2": slice(None)}[penalty]
        gradient, = torch.autograd.grad(logits[:, part, 0].float().sum(), x, create_graph=True)
        loss = loss + gradient.square().sum() / (2 * b)
    return loss


def features_of(images):
    with autocast():
        return forward(backbone, images, None)


def split(features):
    """Returns the part of the backbone's features of each Discriminator."""
    return [{name: values[first:first + R] for name, values in features.items()} for first in range(0, N, R)]


def iteration(number, with_heads=False):
    labels = integers(max(classes, 1), k, b)
    with autocast():
        X = forward(G, torch.randn(1, k * b, latent, device=device), labels.view(1, -1))
    batches = X.detach().float().unflatten(0, (k, b))
    fake, fake_labels, scored = batches[for_training], labels[for_training], batches[for_feedback].requires_grad_()
    # As in agon, the real images' features are cached, and one forward pass serves a batch that is used twice.
    scored_features = features_of(scored) if with_heads else {}
    fake_features = features_of(fake) if with_heads and for_training is not for_feedback else scored_features
    for _ in range(algorithm["local_steps"]):
        own = worker[:, None], integers(SHARD, N, b)
        features = {name: torch.cat((cache[name][own], values.detach()), 1) for name, values in fake_features.items()}
        with_penalty = penalty != "none" and number % config["discriminator"]["penalty_every"] == 0
        step_discriminators.zero_grad()
        for D, *samples in zip(discriminators, *(t.split(R) for t in (shards[own], shard_labels[own], fake, fake_labels)), split(features)):
            discriminator_loss(D, *samples, with_penalty).backward(inputs=list(D.parameters()))
        step_discriminators.step()
    loss = 0
    for D, x, y, features in zip(discriminators, scored.split(R), labels[for_feedback].split(R), split(scored_features)):
        with autocast():
            logits, heads = forward(D.pixels, stacked(x), y), forward(D, features, y) if features else []
        loss = loss + adversarial_loss(logits, y, 1, for_generator=True) + feature_loss(heads, y, 1, for_generator=True)
    feedback, = torch.autograd.grad(loss, scored)
    step_generator.zero_grad()
    X.backward(torch.zeros_like(batches).index_add_(0, for_feedback, feedback, alpha=1 / N).flatten(0, 1).to(X.dtype))
    step_generator.step()
    if decay := config["generator"]["ema_decay"]:
        with torch.no_grad():
            torch._foreach_lerp_(ema, list(G.parameters()), 1 - decay)


def forward(network, x, labels):
    return network(x, labels)


def autocast():
    half = torch.float16 if device == "cuda" else torch.bfloat16  # PyTorch's defaults; a T4 has no bfloat16
    return torch.autocast(device, half if options.precision == "amp" else torch.bfloat16, enabled=options.precision in ("bf16", "amp"))


def adam(parameters):
    return torch.optim.Adam(parameters, lr=2e-4, betas=(0.5, 0.999), fused=options.mode != "eager" or None, capturable=options.mode.endswith("graph"))


def layers_of(network):
    """Returns the layers of the "generator" or the "discriminator": those of the settings, or of the paper's named networks."""
    def up(side, first, *channels):
        layers = [f"linear {side * side * first}", "relu", {"layer": "reshape", "height": side, "width": side}]
        for filters in channels:
            layers += [{"layer": "conv_transpose2d", "out_channels": filters, "kernel_size": 5, "stride": 2, "padding": 2, "output_padding": 1}, "relu"]
        return [*layers[:-1], "tanh"]

    down = [layer for i in range(6) for layer in ({"layer": "conv2d", "out_channels": 16 << i, "kernel_size": 3,
                                                   "stride": 2 - i % 2, "padding": 1}, "leaky_relu 0.2")]
    hidden = 2 * ["linear 512", "leaky_relu 0.2"]
    named = {"mnist-mlp": ([*hidden, "linear 784", "tanh", {"layer": "reshape", "height": 28, "width": 28}], ["flatten", *hidden, "linear heads"]),
             "mnist-cnn": (up(7, 128, 32, 1), [*down, "flatten", "linear heads"]),
             "cifar10-cnn": (up(4, 384, 192, 96, 3), [*down, "flatten", "linear heads"])}
    settings = config[network]
    if not settings["layers"] and settings["net"] not in named:
        fail(f'expected {network}.layers, or a {network}.net among {", ".join(named)}, got "{settings["net"]}"')
    return [parse_layer(layer) for layer in settings["layers"] or named[settings["net"]][network == "discriminator"]]


def read_subject(name):
    """Returns the resolved settings and the numbers of parameters of a run folder or a preset."""
    def agon(*arguments):
        done = subprocess.run([options.agon, *arguments], stdout=subprocess.PIPE, text=True)
        return done.stdout if done.returncode == 0 else sys.exit(done.returncode)

    run = pathlib.Path(name)
    if run.is_dir():
        return tomllib.loads((run / "config.toml").read_text()), json.loads((run / "summary.json").read_text())["parameters"]
    return tomllib.loads(agon("presets", name, "--all")), json.loads(agon("plan", name, "--json"))["parameters"]


def captured():
    """Returns a function that replays an iteration as one CUDA graph."""
    stream = torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        for _ in range(3):
            iteration(0)
    torch.cuda.current_stream().wait_stream(stream)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        iteration(0)
    return lambda *_: graph.replay()


def run(iterations):
    for number in range(iterations):
        step(number, bool(backbone) and number >= config["discriminator"]["backbone_start"] * iterations)
    if device == "cuda":
        torch.cuda.synchronize()


def check_size(name, network, expected):
    found = sum(math.prod(p.shape) for p in network.parameters()) // network.replicas
    if found != expected:
        fail(f"the {name} has {found} parameters, but agon's has {expected}")


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("subject", metavar="PRESET|RUN")
parser.add_argument("--agon", default="agon", help="the program, which describes presets")
parser.add_argument("--mode", choices=MODES, default="grouped", help="; ".join(f"{mode}: {what}" for mode, what in MODES.items()))
parser.add_argument("--precision", choices=["fp32", "tf32", "bf16", "amp"], default="fp32",
                    help="bf16: by autocast; amp: by autocast with the device's default type, without the cost of a GradScaler")
parser.add_argument("--channels-last", action="store_true", help="memory layout of convolutions")
parser.add_argument("--threads", type=int)
parser.add_argument("--warmup", type=int, default=3, help="iterations before the clock starts")
parser.add_argument("--iterations", type=int, default=20)
parser.add_argument("--seconds", type=float, default=0, help="repeat the iterations for at least so long")
options = parser.parse_args()

config, sizes = read_subject(options.subject)
algorithm, latent, penalty = config["algorithm"], config["gan"]["latent_dim"], config["discriminator"]["penalty"]
if algorithm["name"] != "md-gan" or penalty == "wgan-gp":
    fail(f'expected md-gan without WGAN-GP, got {algorithm["name"]} with the penalty "{penalty}"')
device = "cuda" if torch.cuda.is_available() else "cpu"
torch.backends.cuda.matmul.allow_tf32 = torch.backends.cudnn.allow_tf32 = options.precision == "tf32"
torch.backends.cudnn.benchmark = True
torch.manual_seed(1)
if options.threads:
    torch.set_num_threads(options.threads)
layout = torch.channels_last if options.channels_last else torch.contiguous_format

N, b = config["world"]["workers"], algorithm["batch_size"]
R = N if options.mode.startswith("grouped") else 1
if options.mode.endswith("compiled"):
    forward = torch.compile(forward, dynamic=False)
worker = torch.arange(N, device=device)
if algorithm.get("scatter") == "class-aware":
    k, for_feedback, for_training = N, worker, worker
else:
    k = algorithm["kappa"]
    k = max(1, int({"log": math.log, "log2": math.log2}[k](N))) if isinstance(k, str) else min(k, N)
    for_feedback, for_training = worker % k, (worker + 1) % k

generator_layers = layers_of("generator")
classes = max(layer.get("classes", 0) for layer in generator_layers)
if not classes and sizes["embedding"]:  # agon conditions such a generator through its latent vector.
    classes = sizes["embedding"] // latent
    generator_layers.insert(0, {"layer": "class_embedding"})
SHARD = 100
with torch.device(device) if device == "cuda" else contextlib.nullcontext():  # Only here: the context slows down every call.
    G = Network(generator_layers, (latent,), 1, classes).to(memory_format=layout)
    shards, shard_labels = torch.rand(N, SHARD, *G.output_shape) * 2 - 1, torch.randint(max(classes, 1), (N, SHARD))
    layers = layers_of("discriminator")
    frozen = [layer for layer in layers if layer["layer"] == "pretrained"]
    backbone = Backbone(frozen).to(memory_format=layout) if frozen else None
    cache = backbone(shards) if backbone else {}
    discriminators = [Discriminator(layers[len(frozen):], G.output_shape, cache, R, classes).to(memory_format=layout) for _ in range(N // R)]
    signs = torch.tensor([1.0, -1.0]).repeat_interleave(b)
check_size("generator", G, sizes["generator"] + sizes["embedding"])
check_size("discriminator", discriminators[0], sizes["discriminator"])
step_generator, step_discriminators = adam(G.parameters()), adam([p for D in discriminators for p in D.parameters()])
ema = [p.detach().clone() for p in G.parameters()]

if backbone and options.mode.endswith("graph"):
    fail("a CUDA graph of an iteration with a backbone is not supported")
step = captured() if options.mode.endswith("graph") else iteration
run(max(options.warmup, 16 * bool(backbone)))  # with and without heads and penalty
start, done = time.perf_counter(), 0
while not done or time.perf_counter() - start < options.seconds:
    run(options.iterations)
    done += options.iterations
print(json.dumps({"peer": f"PyTorch {torch.__version__}", "device": device, "mode": options.mode,
                  "iters_per_s": done / (time.perf_counter() - start)}))
