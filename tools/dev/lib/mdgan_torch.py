#!/usr/bin/env python3
"""MD-GAN (Hardy et al. 2019, Algorithm 1) as a researcher would write it in PyTorch today: what agon is measured against.

One process has the server's generator and the discriminators of all N workers, as in the paper's own experiments, with the
paper's networks, batches and steps; data are noise. Prints one JSON line: iterations per second of whole global iterations.

    mdgan_torch.py mnist-mlp --mode fused --threads 2
"""
import argparse
import json
import time

import torch
import torch.nn.functional as F
from torch import nn

LATENT, CLASSES = 100, 10
IMAGE_SHAPES = {"mnist-mlp": (1, 28, 28), "mnist-mlp-r1": (1, 28, 28), "mnist-cnn": (1, 28, 28), "cifar10-cnn": (3, 32, 32),
            "cifar10-r3gan-tiny": (3, 32, 32)}
MODES = {
    "eager": "a loop over N discriminators, each with its Adam",
    "fused": "the same with Adam(fused=True)",
    "compiled": "the same, networks and losses compiled by torch.compile",
    "vmap": "N discriminators stacked, one batched pass for all",
    "vmap-compiled": "the same, compiled",
    "graph": "fused, a whole iteration captured in one CUDA graph",
    "vmap-graph": "vmap, captured likewise",
}


class Block(nn.Sequential):
    """R3GAN's residual block, without groups (Huang et al. 2024)."""

    def __init__(self, width):
        super().__init__(nn.Conv2d(width, width, 1), nn.LeakyReLU(0.2), nn.Conv2d(width, width, 3, padding=1),
                         nn.LeakyReLU(0.2), nn.Conv2d(width, width, 1))

    def forward(self, x):
        return x + 0.3 * super().forward(x)


def generator(network):
    def up(inputs, outputs):
        return nn.ConvTranspose2d(inputs, outputs, 5, stride=2, padding=2, output_padding=1)

    if network == "cifar10-r3gan-tiny":
        layers = [nn.Linear(LATENT, 1536), nn.Unflatten(1, (96, 4, 4)), Block(96)]
        for inputs, outputs in ((96, 96), (96, 64), (64, 32)):
            layers += [nn.Upsample(scale_factor=2), nn.Conv2d(inputs, outputs, 1), Block(outputs)]
        return nn.Sequential(*layers, nn.Conv2d(32, 3, 1), nn.Tanh())
    if network.startswith("mnist-mlp"):
        return nn.Sequential(nn.Linear(LATENT, 512), nn.LeakyReLU(0.2), nn.Linear(512, 512), nn.LeakyReLU(0.2),
                             nn.Linear(512, 784), nn.Tanh(), nn.Unflatten(1, (1, 28, 28)))
    if network == "mnist-cnn":
        return nn.Sequential(nn.Linear(LATENT, 6272), nn.ReLU(), nn.Unflatten(1, (128, 7, 7)),
                             up(128, 32), nn.ReLU(), up(32, 1), nn.Tanh())
    return nn.Sequential(nn.Linear(LATENT, 6144), nn.ReLU(), nn.Unflatten(1, (384, 4, 4)),
                         up(384, 192), nn.ReLU(), up(192, 96), nn.ReLU(), up(96, 3), nn.Tanh())


def discriminator(network):
    """Its outputs are one logit for real or generated, and one for each class (ACGAN; R3GAN has none)."""
    if network == "cifar10-r3gan-tiny":
        layers = [nn.Conv2d(3, 32, 1)]
        for inputs, outputs in ((32, 64), (64, 96), (96, 96)):
            layers += [Block(inputs), nn.AvgPool2d(2), nn.Conv2d(inputs, outputs, 1)]
        return nn.Sequential(*layers, Block(96), nn.Flatten(), nn.Linear(1536, 1))
    if network.startswith("mnist-mlp"):
        return nn.Sequential(nn.Flatten(), nn.Linear(784, 512), nn.LeakyReLU(0.2), nn.Linear(512, 512), nn.LeakyReLU(0.2),
                             nn.Linear(512, 1 + CLASSES))
    channels, size, _ = IMAGE_SHAPES[network]
    layers = []
    for filters, stride in zip((16, 32, 64, 128, 256, 512), (2, 1, 2, 1, 2, 1)):
        layers += [nn.Conv2d(channels, filters, 3, stride, padding=1), nn.LeakyReLU(0.2)]
        channels, size = filters, (size + stride - 1) // stride
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(channels * size * size, 1 + CLASSES))


def acgan_loss(logits, is_real, labels):
    return (F.binary_cross_entropy_with_logits(logits[:, 0], torch.full_like(logits[:, 0], is_real))
            + F.cross_entropy(logits[:, 1:], labels))


def with_penalty(D, x, count):
    """D(x), and half of its squared input gradient at the first `count` of these images, by one pass: R1 at real ones, R2 at generated ones
    (Mescheder et al. 2018)."""
    def discriminate(x):
        logits = D(x)
        return logits[:count, 0].float().sum(), logits
    gradient, logits = torch.func.grad(discriminate, has_aux=True)(x)
    return logits, gradient.square().sum() / (2 * options.batch)


def discriminator_loss(D, x, labels, fake, fake_labels):
    """What a discriminator minimizes. One pass is for both kinds of images."""
    both, penalty = torch.cat((x, fake)), 0
    if options.network == "cifar10-r3gan-tiny":
        logits, penalty = with_penalty(D, both, len(both))
        of_real, of_fake = logits.chunk(2)
        return F.softplus(of_fake - of_real).mean() + 0.05 * penalty
    if options.network.endswith("-r1"):
        logits, penalty = with_penalty(D, both, len(x))
    else:
        logits = D(both)
    of_real, of_fake = logits.chunk(2)
    return acgan_loss(of_real, 1.0, labels) + acgan_loss(of_fake, 0.0, fake_labels) + penalty


def feedback_loss(D, fake, labels, x):
    """What the generator minimizes at a worker, whose own images are x."""
    if options.network == "cifar10-r3gan-tiny":
        of_real, of_fake = D(torch.cat((x, fake))).chunk(2)
        return F.softplus(of_real - of_fake).mean()
    return acgan_loss(D(fake), 1.0, labels)


class Separate:
    """The workers' discriminators as N modules, one after the other."""

    def __init__(self, discriminators, adam, compile_):
        self.models = [(D, adam(D.parameters())) for D in discriminators]
        self.discriminator_loss, self.feedback_loss = compile_(discriminator_loss), compile_(feedback_loss)

    def train_step(self, real, generated):
        for (D, optimizer), x, labels, fake, fake_labels in zip(self.models, *real, *generated):
            optimizer.zero_grad()
            with autocast():
                loss = self.discriminator_loss(D, x, labels, fake, fake_labels)
            loss.backward()
            optimizer.step()

    def feedback(self, for_feedback):
        """Gradients of the generator's loss by the images that each worker gets for feedback."""
        gradients = []
        for (D, _), fake, labels, x in zip(self.models, *for_feedback):
            fake.requires_grad_()
            with autocast():
                loss = self.feedback_loss(D, fake, labels, x)
            gradients += torch.autograd.grad(loss, fake)
        return torch.stack(gradients)


class Stacked:
    """The workers' discriminators as one, every weight with a dimension for the worker."""

    def __init__(self, discriminators, adam, compile_):
        weights, _ = torch.func.stack_module_state(discriminators)
        self.weights = {name: w.detach().requires_grad_() for name, w in weights.items()}
        self.optimizer = adam(self.weights.values())

        def with_weights(loss):
            return lambda weights, *samples: loss(
                lambda x: torch.func.functional_call(discriminators[0], weights, (x,)), *samples)

        self.weight_gradients = compile_(torch.func.vmap(torch.func.grad(with_weights(discriminator_loss))))
        self.input_gradients = compile_(torch.func.vmap(torch.func.grad(with_weights(feedback_loss), argnums=1)))

    def train_step(self, real, generated):
        with autocast():
            gradients = self.weight_gradients(self.values(), *real, *generated)
        for name, weight in self.weights.items():
            weight.grad = gradients[name]
        self.optimizer.step()

    def feedback(self, for_feedback):
        with autocast():
            return self.input_gradients(self.values(), *for_feedback)

    def values(self):
        return {name: weight.detach() for name, weight in self.weights.items()}


def captured(iteration, warmup):
    """The iteration as one CUDA graph."""
    stream = torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        for _ in range(max(3, warmup)):
            iteration()
    torch.cuda.current_stream().wait_stream(stream)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        iteration()
    return graph.replay


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("network", choices=IMAGE_SHAPES)
parser.add_argument("--mode", choices=MODES, default="eager", help="; ".join(f"{mode}: {what}" for mode, what in MODES.items()))
parser.add_argument("--precision", choices=["fp32", "tf32", "bf16"], default="fp32", help="bf16: by autocast")
parser.add_argument("--channels-last", action="store_true", help="memory layout of convolutions")
parser.add_argument("--threads", type=int, help="of the CPU")
parser.add_argument("--workers", type=int, default=10, metavar="N")
parser.add_argument("--batch", type=int, default=10, metavar="b")
parser.add_argument("--kappa", type=int, default=2, metavar="k", help="batches that the generator makes in an iteration")
parser.add_argument("--warmup", type=int, default=3, help="iterations before the clock starts")
parser.add_argument("--iterations", type=int, default=20)
parser.add_argument("--seconds", type=float, default=0, help="run for at least this many seconds")
options = parser.parse_args()

device = "cuda" if torch.cuda.is_available() else "cpu"
torch.manual_seed(1)
if options.threads:
    torch.set_num_threads(options.threads)
if device == "cuda":
    torch.backends.cuda.matmul.allow_tf32 = torch.backends.cudnn.allow_tf32 = options.precision == "tf32"
    torch.backends.cudnn.benchmark = True


def autocast():
    return torch.autocast(device, torch.bfloat16, enabled=options.precision == "bf16")


def adam(parameters):
    on_graph = options.mode.endswith("graph")
    return torch.optim.Adam(parameters, lr=2e-4, betas=(0.5, 0.999), fused=options.mode != "eager" or None, capturable=on_graph)


N, b, k, image = options.workers, options.batch, options.kappa, IMAGE_SHAPES[options.network]
layout = torch.channels_last if options.channels_last else torch.contiguous_format
compile_ = torch.compile if options.mode.endswith("compiled") else lambda function: function
G = generator(options.network).to(device, memory_format=layout)
step_generator = adam(G.parameters())
class_vectors = torch.randn(CLASSES, LATENT, device=device)
workers = (Stacked if options.mode.startswith("vmap") else Separate)(
    [discriminator(options.network).to(device, memory_format=layout) for _ in range(N)], adam, compile_)
G = compile_(G)

SHARD = 600
shards, shard_labels = torch.rand(N, SHARD, *image, device=device) * 2 - 1, torch.randint(CLASSES, (N, SHARD), device=device)
worker = torch.arange(N, device=device)
for_feedback, for_training = worker % k, (worker + 1) % k  # X^(g) and X^(d) of each worker


def iteration():
    labels = torch.randint(CLASSES, (k, b), device=device)
    noise = torch.randn(k, b, LATENT, device=device) * class_vectors[labels]
    with autocast():
        X = G(noise.view(k * b, LATENT)).view(k, b, *image)
    batches = X.detach().float()
    own = torch.randint(SHARD, (N, b), device=device)
    real = shards[worker[:, None], own]
    workers.train_step((real, shard_labels[worker[:, None], own]), (batches[for_training], labels[for_training]))
    feedback = workers.feedback((batches[for_feedback], labels[for_feedback], real))
    step_generator.zero_grad()
    X.backward(torch.zeros_like(batches).index_add_(0, for_feedback, feedback / N).to(X.dtype))
    step_generator.step()


run = captured(iteration, options.warmup) if options.mode.endswith("graph") else iteration
for _ in range(options.warmup):
    run()
if device == "cuda":
    torch.cuda.synchronize()
start, done, seconds = time.perf_counter(), 0, 0.0
while not done or seconds < options.seconds:
    for _ in range(options.iterations):
        run()
    if device == "cuda":
        torch.cuda.synchronize()
    done, seconds = done + options.iterations, time.perf_counter() - start
print(json.dumps({"peer": f"PyTorch {torch.__version__}", "device": device, "mode": options.mode,
                  "iters_per_s": done / seconds}))
