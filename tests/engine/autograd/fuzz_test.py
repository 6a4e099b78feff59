#!/usr/bin/env python3
"""Compares random networks and expressions, and a step along their gradients, with PyTorch.

    fuzz_test.py BUILD [COUNT [FIRST_SEED [DEVICE]]]
"""
import json
import math
import random
import subprocess
import sys
import tempfile
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools"))
from export_check import F, nn, read, torch  # noqa: E402

torch.set_num_threads(1)
WORKERS = 2

# What each operation does on one worker, given its arguments `a`. interpret.cpp has the same list.
OPERATIONS = {
    "abs": lambda a, x: x.abs(), "square": lambda a, x: x.square(), "relu": lambda a, x: x.relu(), "sigmoid": lambda a, x: x.sigmoid(),
    "softplus": lambda a, x: F.softplus(x), "tanh": lambda a, x: x.tanh(), "detach": lambda a, x: x.detach(),
    "softmax": lambda a, x: x.softmax(1), "log_softmax": lambda a, x: x.log_softmax(1), "affine": lambda a, x: x * a[0] + a[1],
    "scale": lambda a, x: x * a[0], "clamp": lambda a, x: x.clamp(-0.6, 0.9), "log": lambda a, x: (x.square() + 1).sqrt().log(),
    "add": lambda a, x, y: x + y, "sub": lambda a, x, y: x - y, "mul": lambda a, x, y: x * y, "div": lambda a, x, y: x / (y.square() + 1),
    "sum": lambda a, x: x.sum(a[0], True), "mean": lambda a, x: x.mean(a[0], True),
    "var": lambda a, x: x.var(a[0], unbiased=False, keepdim=True), "narrow": lambda a, x: x.narrow(*a),
    "cat": lambda a, *x: torch.cat(x, a[0]), "rechunk": lambda a, x: x.roll(-a[0], 0), "transpose": lambda a, x: x.transpose(*a),
    "max": lambda a, x: x.max(a[0], True)[0], "matmul": lambda a, x, y: matmul(x, y),
    "reshape": lambda a, x: x.reshape(a), "expand": lambda a, x: x.expand(a),
    "bce": lambda a, x: F.binary_cross_entropy_with_logits(1.5 * x, torch.full_like(x, a[0])).view(1, 1, 1, 1),
    "hinge": lambda a, x: (1 - a[0] * 1.5 * x).relu().mean().view(1, 1, 1, 1),
    "l1": lambda a, x: (x - 0.3).abs().mean().view(1, 1, 1, 1), "mse": lambda a, x, y: F.mse_loss(x, y).view(1, 1, 1, 1)}


def matmul(x, y):
    """Multiplies the channels of `x` by the matrix [K, M, 1, 1], or by each sample's [B, M, 1, K]."""
    if y.shape[0] == x.shape[1] and y.shape[2:] == (1, 1):
        return torch.einsum("bkhw,km->bmhw", x, y[:, :, 0, 0])
    return torch.einsum("bkhw,bmk->bmhw", x, y[:, :, 0])


def normalized(kind):
    return lambda *arguments: nn.utils.parametrizations.spectral_norm(kind(*arguments))


def random_network(rng, sizes):
    """Returns the text of some layers for inputs of these sizes, and a function that builds them in PyTorch."""
    texts, makers = [], []

    def build():
        return nn.Sequential(*(make() for make in makers))

    for position in range(rng.randint(1, 5)):
        B, C, H, W = build()(torch.randn(sizes)).shape
        out, stride, padding, bias = rng.randint(1, 4), rng.randint(1, 2), rng.randint(0, 1), rng.random() < 0.5
        kernel = rng.randint(1 + padding, min(3, H + 2 * padding, W + 2 * padding))
        options = f"{out} kernel_size={kernel} stride={stride} bias={str(bias).lower()}"
        choices = [(f"conv2d {options} padding={padding}", nn.Conv2d, C, out, kernel, stride, padding, 1, 1, bias)]
        if H * W < 40:
            choices += [(f"conv_transpose2d {options}", nn.ConvTranspose2d, C, out, kernel, stride, 0, 0, 1, bias)]
        if rng.random() < 0.3:
            choices = [(text + " spectral_norm=true", normalized(kind), *arguments) for text, kind, *arguments in choices]
        if position > 0:
            choices += [("leaky_relu 0.2", nn.LeakyReLU, 0.2), ("tanh", nn.Tanh), ("silu", nn.SiLU), ("gelu", nn.GELU), ("elu", nn.ELU),
                        ("prelu", nn.PReLU), ("zero_pad2d 1", nn.ZeroPad2d, 1)]
            choices += [("upsample 2", nn.Upsample, None, 2)] * (H * W < 40)
            choices += [("batch_norm", nn.BatchNorm2d, C), ("batch_norm affine=false", nn.BatchNorm2d, C, 1e-5, 0.1, False)] * (B * H * W > 3)
            if min(H, W) > 1:
                choices += [("instance_norm", nn.InstanceNorm2d, C), ("group_norm 1", nn.GroupNorm, 1, C), ("avg_pool2d 2", nn.AvgPool2d, 2),
                            ("reflection_pad2d 1", nn.ReflectionPad2d, 1)]
        text, kind, *arguments = rng.choice(choices)
        texts.append(text)
        makers.append(lambda kind=kind, arguments=arguments: kind(*arguments))
    return "; ".join(texts), build


class Program:
    """Draws a program while it evaluates it, so that all shapes fit."""

    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        self.seed, self.twice, self.models, self.builders, self.steps = seed, rng.random() < 0.4, [], [], []
        self.inputs = [[rng.randint(1, 4), rng.randint(1, 3), rng.randint(1, 5), rng.randint(2, 5)]] * 2
        self.nets = []
        self.values = [[torch.randn(sizes, requires_grad=True) for _ in range(WORKERS)] for sizes in self.inputs]
        self.call(0)
        first_output = len(self.values) - 1
        for _ in range(rng.randint(2, 14)):
            self.add_random_step()
        if self.twice:
            self.add("square", [self.add("grad", [self.add("add", [self.scalar(first_output), self.scalar(len(self.values) - 2)]), 0])])
        self.losses = [self.loss(first_output) for _ in range(rng.randint(1, 2))]
        self.trained = [i for i in range(len(self.models)) if all(self.reaches(loss, i) for loss in self.losses) and (i == 0 or rng.random() < 0.8)]
        for index in range(len(self.values)):
            users = [step for step in self.steps if index in step["inputs"]]
            if users and index not in self.losses and rng.random() < 0.7:
                users[-1]["drops"].append(index)

    def add(self, op, inputs, *arguments):
        self.steps.append({"op": op, "inputs": inputs, "arguments": arguments, "drops": []})
        self.values.append(evaluate(self.steps[-1], self.values, self.nets))
        return len(self.values) - 1

    def sizes(self, index):
        return list(self.values[index][0].shape)

    def call(self, x):
        fitting = [i for i, model in enumerate(self.models) if model["input"] == self.sizes(x)]
        if not fitting or self.rng.random() < 0.3:
            layers, build = random_network(self.rng, self.sizes(x))
            self.models.append({"input": self.sizes(x), "layers": layers})
            self.builders.append(build)
            self.nets.append([build() for _ in range(WORKERS)])
            fitting = [len(self.models) - 1]
        twins = [i for i in range(len(self.values)) if self.sizes(i) == self.sizes(x)]
        model = self.rng.choice(fitting)
        is_one_pass = self.rng.random() < 0.2 and "spectral" not in self.models[model]["layers"]  # It makes one power iteration.
        self.add(*(("each", [x, self.rng.choice(twins)]) if is_one_pass else ("call", [x])), model)

    def add_random_step(self):
        rng, count = self.rng, len(self.values)
        x = rng.choice([count - 1, rng.randrange(count)])
        sizes, dim = self.sizes(x), rng.randrange(4)

        def partner(fits):
            return rng.choice([i for i in range(count) if all(fits(d, a, b) for d, (a, b) in enumerate(zip(sizes, self.sizes(i))))])

        op = rng.choice([*OPERATIONS, "center", *["call", "add", "cat", "narrow"] * 3])
        if math.prod(sizes) > 500 or op in ("bce", "hinge", "l1", "mse"):
            op = "mean"
        if op == "call":
            self.call(x)
        elif op in ("add", "sub", "mul", "div"):
            self.add(op, [x, partner(lambda d, a, b: a == b or 1 in (a, b))])
        elif op == "matmul":
            B, K, M = *sizes[:2], rng.randint(1, 3)
            shape = rng.choice([[K, M, 1, 1], [B, M, 1, K]])
            row = self.add("reshape", [x], 1, math.prod(sizes), 1, 1)
            row = self.add("narrow", [self.add("cat", [row] * M, 1)], 1, 0, math.prod(shape))
            self.add(op, [x, self.add("reshape", [self.add("tanh", [row])], *shape)])
        elif op == "cat":
            self.add(op, [x, partner(lambda d, a, b: a == b or d == dim)], dim)
        else:
            start = rng.randrange(sizes[dim])
            arguments = {"affine": [rng.uniform(-2, 2), rng.uniform(-1, 1)], "scale": [rng.uniform(-2, 2)], "sum": [dim], "mean": [dim],
                         "var": [dim], "max": [dim], "narrow": [dim, start, rng.randint(1, sizes[dim] - start)], "rechunk": [rng.randrange(sizes[0])],
                         "transpose": rng.sample(range(4), 2), "reshape": rng.sample(sizes, 4),
                         "expand": [size if size > 1 else rng.randint(1, 3) for size in sizes]}
            self.add(op, [x], *arguments.get(op, []))

    def scalar(self, x):
        return self.add("mse", [x, self.add("affine", [x], -0.5, 0.7)])

    def loss(self, first_output):
        """Adds a sum of losses that depends on the first model."""
        rng, total = self.rng, self.scalar(first_output)
        last = len(self.values) - 3
        for x in [last, *rng.sample(range(last), 2)]:
            op, *arguments = rng.choice([["bce", 1], ["bce", 0], ["bce", 0.9], ["hinge", 1], ["hinge", -1], ["l1"]])
            term = self.add(op, [x], *arguments) if rng.random() < 0.9 else self.add("decay", [], rng.randrange(len(self.models)))
            total = self.add("add", [total, self.add("scale", [term], rng.uniform(-2, 2)) if rng.random() < 0.5 else term])
        return total

    def reaches(self, loss, model):
        weights = list(self.nets[model][0].parameters())
        return any(g is not None for g in torch.autograd.grad(self.values[loss][0], weights, retain_graph=True, allow_unused=True))

    def text(self):
        return json.dumps({key: getattr(self, key) for key in ("seed", "twice", "inputs", "models", "steps", "losses", "trained")})


def evaluate(step, values, nets):
    """Returns the result of a step on each worker."""
    op, arguments, inputs = step["op"], step["arguments"], [values[i] for i in step["inputs"]]
    if op == "center":
        return [x - torch.cat(inputs[0]).mean(0, True) for x in inputs[0]]
    if op == "grad":
        return torch.autograd.grad(sum(inputs[0]).sum(), inputs[1], create_graph=True)
    if op == "decay":
        return [nn.utils.parameters_to_vector(net.parameters()).square().mean().view(1, 1, 1, 1) for net in nets[arguments[0]]]
    if op in ("call", "each"):
        return [torch.cat([net(x[n].contiguous()) for x in inputs]) for n, net in enumerate(nets[arguments[0]])]
    return [OPERATIONS[op](arguments, *(x[n] for x in inputs)) for n in range(WORKERS)]


def replay(program, found, folder, dtype):
    """Returns what interpret.cpp should have computed and what it has, by name."""
    nets = [[build().to(dtype) for _ in range(WORKERS)] for build in program.builders]
    for i, replicas in enumerate(nets):
        for net in replicas:
            net.load_state_dict(read(folder / f"{program.seed}-{i}-before.safetensors")[0])
    values = [[x.clone().requires_grad_() for x in torch.tensor(elements, dtype=dtype).view(WORKERS, *sizes)]
              for elements, sizes in zip(found["inputs"], program.inputs)]
    for step in program.steps:
        values.append(evaluate(step, values, nets))
    sum(sum(values[loss]) for loss in program.losses).backward()
    kept = [i for i in range(len(values)) if not any(i in step["drops"] for step in program.steps)]
    pairs = {f"value {i}": (torch.cat(list(values[i])).flatten(), torch.tensor(elements, dtype=dtype)) for i, elements in zip(kept, found["values"])}
    for i, replicas in enumerate(nets):
        if i in program.trained:
            torch.optim.SGD(replicas[1].parameters(), lr=1).step()
        for key, tensor in read(folder / f"{program.seed}-{i}-after.safetensors")[0].items():
            pairs[f"model {i} {key}"] = replicas[1].state_dict()[key], tensor
    return pairs


def difference(program, found, folder):
    """Returns what differs by more than rounding can explain, or None."""
    if "error" in found:
        return found["error"]
    exact, rounded = (replay(program, found, folder, dtype) for dtype in (torch.float64, torch.float32))
    for name, (expected, got) in exact.items():
        allowed = 2e-4 * (1 + expected.abs().max()) + 30 * (rounded[name][0] - expected).abs().max()
        if not (error := (got - expected).abs().max()) <= allowed:
            return f"{name} is off by {error:.3g}, expected at most {allowed:.3g}"
    return None


def main(build, count=300, first=0, device="cpu"):
    programs = [Program(seed) for seed in range(int(first), int(first) + int(count))]
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "programs.jsonl").write_text("".join(program.text() + "\n" for program in programs))
        lines = subprocess.check_output([Path(build, "bin/interpret"), folder, device], text=True, timeout=3000).splitlines()
        assert len(lines) == len(programs)
        failures = [(program, text) for program, line in zip(programs, lines) if (text := difference(program, json.loads(line), Path(folder)))]
    for program, text in failures:
        print(f"seed {program.seed}: {text}")
    print(f"{len(failures)} of {len(programs)} programs differ" + (f"; the first is\n{failures[0][0].text()}" if failures else ""))
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
