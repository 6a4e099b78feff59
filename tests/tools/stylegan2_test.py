#!/usr/bin/env python3
"""Runs tools/examples/stylegan2.cpp, and repeats it in PyTorch. Usage: stylegan2_test.py BUILD

The reference follows the papers, and differs from the example where they allow it: it modulates the weights of each
sample, and resamples by inserting zeros. It has been compared with the authors' code; see tools/experiments/reports/stylegan2.md.
"""
import json
import math
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

sys.dont_write_bytecode = True
from own_loop_test import BUILD, DATA, F, TrainedExample, nn, np, read, setUpModule, torch  # noqa: E402, F401

SIDE, LATENTS, Z, BATCH, STEPS = 16, 6, 8, 4, 17
FILTER = torch.outer(*[torch.tensor([1., 3, 3, 1]) / 8] * 2)


def activate(x):
    return math.sqrt(2) * F.leaky_relu(x, 0.2)


def blur(x, before, after):
    return F.conv2d(F.pad(x, [before, after] * 2), FILTER.expand(x.shape[1], 1, 4, 4), groups=x.shape[1])


def upsample(x, before, after):
    spread = x.new_zeros(*x.shape[:2], 2 * x.shape[2], 2 * x.shape[3])
    spread[:, :, ::2, ::2] = x
    return 4 * blur(spread, before, after)


class Weights:
    """Applies the equalized layers of a state_dict."""

    def __init__(self, state):
        self.state = {name: nn.Parameter(value.clone()) for name, value in state.items()}

    def state_dict(self):
        return {name: value.detach() for name, value in self.state.items()}

    def scaled(self, name, rate=1):
        weight, bias = self.state[f"{name}.weight"], self.state.get(f"{name}.bias")
        return rate * weight / math.sqrt(weight[0].numel()), None if bias is None else rate * bias

    def linear(self, name, x, rate=1):
        return F.linear(x, *self.scaled(name, rate))

    def conv(self, name, x, **options):
        return F.conv2d(x, *self.scaled(name), **options)


class Generator(Weights):
    def mapping(self, z):
        w = z / (z.square().mean(1, True) + 1e-8).sqrt()
        for i in range(sum(name.startswith("mapping.fc") for name in self.state) // 2):
            w = activate(self.linear(f"mapping.fc{i}", w, 0.01))
        return w

    def layer(self, name, x, w, noise):
        weights = self.state[f"{name}.weight"] * self.linear(f"{name}.affine", w)[:, None, :, None, None]
        weights = weights / (weights.square().sum((2, 3, 4), True) + 1e-8).sqrt()
        x, weights = (upsample(x, 3, 2), weights.flip(3, 4)) if name.endswith("conv0") else (F.pad(x, [1] * 4), weights)
        y = torch.cat([F.conv2d(one[None], own) for one, own in zip(x, weights)])
        return activate(y + self.state[f"{name}.noise_strength"] * noise(name, y.shape[2]) + self.state[f"{name}.bias"][:, None, None])

    def synthesis(self, ws, noise):
        x, image, side, index = self.state["synthesis.b4.const"].expand(len(ws), -1, -1, -1), None, 4, 0
        while f"{(block := f'synthesis.b{side}')}.conv1.weight" in self.state:
            for name in ["conv0", "conv1"][side == 4:]:
                x, index = self.layer(f"{block}.{name}", x, ws[:, index], noise), index + 1
            rgb = self.conv(f"{block}.torgb", x * self.linear(f"{block}.torgb.affine", ws[:, index])[:, :, None, None])
            image, side = rgb if image is None else rgb + upsample(image, 2, 1), 2 * side
        return image


class Discriminator(Weights):
    def __call__(self, image, group=2):
        x = activate(self.conv(f"b{image.shape[2]}.fromrgb", image))
        while (side := x.shape[2]) > 4:
            body = activate(self.conv(f"b{side}.conv1", blur(activate(self.conv(f"b{side}.conv0", x, padding=1)), 2, 2), stride=2))
            x = (body + self.conv(f"b{side}.skip", blur(x, 1, 1), stride=2)) / math.sqrt(2)
        stddev = (x.unflatten(0, (group, -1)).var(0, unbiased=False) + 1e-8).sqrt().mean((1, 2, 3), True)
        x = activate(self.conv("b4.conv", torch.cat([x, stddev.repeat(group, 1, 4, 4)], 1), padding=1))
        return self.linear("b4.out", activate(self.linear("b4.fc", x.flatten(1))))


def lazy_adam(models, every):
    c = every / (every + 1)
    return torch.optim.Adam([value for model in models for value in model.state.values()], 0.0025 * c, (0., 0.99 ** c))


def step(optimizer, loss):
    """Also updates the moments of weights on which the loss does not depend, as the authors' code does."""
    for weight in optimizer.param_groups[0]["params"]:
        weight.grad = torch.zeros_like(weight)
    loss.backward()
    optimizer.step()


def save(tensors, path):
    header, data = {}, b""
    for name, value in tensors.items():
        own = value.float().numpy().tobytes()
        header[name] = {"dtype": "F32", "shape": list(value.shape), "data_offsets": [len(data), len(data) + len(own)]}
        data += own
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    path.write_bytes(len(text).to_bytes(8, "little") + text + data)
    return path


class StyleGan2(TrainedExample):
    name, workers, loaders, gpu_iterations, check_flags = "stylegan2", 2, [], 4, []
    data = ["--data", DATA / "fruit.npz", "--size", SIDE, "--workers", 2, "--set", f"algorithm.batch_size={BATCH}"]
    narrow = ["--set", "algorithm.channel_base=48", "algorithm.channel_max=5", f"algorithm.latent_dim={Z}", "algorithm.mapping_layers=2",
              "algorithm.group_size=2"]

    def train(self, device="cpu", iterations=STEPS, ranks=1):
        return {name: data for name, data in super().train(device, iterations, ranks).items() if name != "augmentation"}

    def draw_arguments(self):
        return ["train", *self.data, "--iterations", STEPS, "--out", self.new_folder()]

    def distance(self, name, found, expected):
        """Compares whole networks, because Adam turns the rounding in a single number, the noise's strength, into a large step."""
        keys = [key for key in found if not key.endswith("w_avg")]
        own, other, start = (torch.cat([state[key].flatten() for key in keys]) for state in (found, expected, self.initial[name]))
        return (own - other).norm() / (own - start).norm()

    def test_follows_pytorch(self):
        self.keys = [*self.keys, "algorithm.ada_kimg=0", "algorithm.swap_every=0"]
        self.assert_close(self.distances_from_pytorch)

    def generate(self, G, count):
        """Returns the images and the latents [places, count, ...] of the server, or of each worker."""
        on_workers = int(not self.md_gan)

        def draw(request, *shape):
            return self.draw(f"{request} {math.prod(shape)}", self.workers if on_workers else 1, *shape)

        z = draw(f"randn {on_workers}", 2 * count, Z)
        cutoff, chance = draw(f"rand {on_workers}", 1, 1, 1), draw(f"rand {on_workers}", 1, 1, 1)
        first, second = G.mapping(z.flatten(0, 1)).view(len(z), 2, count, 1, Z).unbind(1)
        ws = torch.where((chance < 0.9) & (torch.arange(LATENTS)[:, None] > cutoff * (LATENTS - 1)), second, first)
        self.draw(f"call {on_workers}", 0)
        layers = iter(range(LATENTS))
        images = G.synthesis(ws.flatten(0, 1), lambda name, side: draw(f"noise {next(layers)}", count, 1, side, side).flatten(0, 1))
        return images.unflatten(0, (len(z), count)), ws, draw

    def reference(self):
        G = Generator(self.initial["generator"])
        Ds = [Discriminator(self.initial["discriminator"]) for _ in range(self.workers if self.md_gan else 1)]
        g, d = lazy_adam([G], 4), lazy_adam(Ds, 16)
        count, path_length = BATCH * (self.workers if self.md_gan else 1), 0

        def logits(images):
            self.draw("call 1", 0)  # of the augmentation, whose p is 0
            return torch.stack([Ds[n % len(Ds)](x) for n, x in enumerate(images.view(self.workers, BATCH, 3, SIDE, SIDE))])

        for i in range(1, STEPS + 1):
            self.draw("next", 0)
            step(g, F.softplus(-logits(self.generate(G, count)[0])).mean())
            if i % 4 == 0:
                images, ws, draw = self.generate(G, count // 2)
                direction = draw(f"randn {int(not self.md_gan)}", count // 2, SIDE, SIDE, 3).movedim(4, 2) / SIDE
                lengths = torch.autograd.grad((images * direction).sum(), ws, create_graph=True)[0].square().sum(3).mean(2).sqrt()
                target = 0.99 * path_length + 0.01 * lengths.mean(1, True)
                path_length = target.detach()
                step(g, 4 * 2 * (lengths - target).square().mean())
            real = self.draw("data 0", self.workers, BATCH, 3, SIDE, SIDE).requires_grad_()
            fake = self.generate(G, count)[0].detach()
            step(d, len(Ds) * (F.softplus(-logits(real)) + F.softplus(logits(fake))).mean())
            if i % 16 == 0:
                gradient = torch.autograd.grad(logits(real).sum(), real, create_graph=True)[0]
                step(d, len(Ds) * 16 / 2 * gradient.square().sum((2, 3, 4)).mean())
        return {"generator": [G], "discriminator": Ds[:1]}


class DataParallelTest(StyleGan2, unittest.TestCase):
    md_gan, keys = False, [*StyleGan2.narrow, "algorithm.ada_kimg=0.1"]


class MdGanTest(StyleGan2, unittest.TestCase):
    md_gan, keys = True, [*DataParallelTest.keys, "algorithm.md_gan=true", "algorithm.swap_every=4"]


class UsageTest(unittest.TestCase):
    def call(self, program, *arguments, code=0):
        done = subprocess.run([BUILD / "bin" / program, *map(str, arguments)], capture_output=True, text=True, timeout=600)
        self.assertEqual(done.returncode, code, done.stderr)
        return done.stdout + done.stderr

    def train(self, *keys, iterations=1, code=0):
        self.out = Path(tempfile.mkdtemp(dir=DATA))
        return self.call("stylegan2", "train", *StyleGan2.data, *StyleGan2.narrow, *keys, "--iterations", iterations, "--out", self.out, code=code)

    def authors_state_dict(self, name):
        """Returns a model's tensors with other values, and with the buffers that the authors' modules also have."""
        state = {key: (value + 0.1 * torch.randn_like(value)).float().double() for key, value in read(self.out / f"{name}.safetensors")[0].items()}
        return state, {key.replace("weight", "resample_filter"): FILTER for key in state if key.endswith("conv1.weight")}

    def test_the_defaults_have_the_published_size(self):
        plan = self.call("stylegan2", "plan", "--data", DATA / "fruit.npz", "--size", 256)
        self.assertRegex(plan, r"generator +24,767,458")
        self.assertRegex(plan, r"discriminator +24,001,089")

    def test_the_narrow_settings_have_the_stated_cost(self):
        settings = Path(__file__).parents[2] / "tools/examples/stylegan2-narrow.toml"
        self.assertRegex(self.call("stylegan2", "plan", settings, "--data", DATA / "fruit.npz"), r"3(19|20)\.\d+ TFLOP")

    def test_starts_from_the_authors_state_dicts(self):
        torch.manual_seed(0)
        self.train()
        states = {name: self.authors_state_dict(name) for name in ("generator", "discriminator")}
        keys = [f"{name}.init_from={save(state | filters, DATA / f'{name}.safetensors')}" for name, (state, filters) in states.items()]
        for source in "files", "run":
            self.train(*keys, "algorithm.learning_rate=0")
            for name, (state, _) in states.items():
                for key, value in read(self.out / f"{name}.safetensors")[0].items():
                    self.assertLess((value - state[key]).abs().max(), 0.5 if key.endswith("w_avg") else 1e-6, (source, key))
            keys = [f"{name}.init_from={self.out}" for name in states]

        z = torch.randn(3, Z)
        np.savez(DATA / "z.npz", latents=z.float().numpy())
        G = Generator(read(self.out / "generator.safetensors")[0])
        for psi in 1, 0.5:
            self.call("agon", "sample", self.out, "--latents", DATA / "z.npz", "--truncation", psi, "--out", DATA / f"{psi}.npz")
            ws = G.state["mapping.w_avg"].lerp(G.mapping(z), psi)[:, None].expand(-1, LATENTS, -1)
            images = G.synthesis(ws, lambda name, side: G.state[f"{name}.noise_const"]).detach()
            self.assertLess(images.abs().min(), 1, "expected pixels that are not clipped")
            found = np.load(DATA / f"{psi}.npz")["arr_0"].transpose(0, 3, 1, 2)
            self.assertLess(np.abs(found - 127.5 * (1 + images.clamp(-1, 1).numpy())).max(), 0.52)

    def test_agon_audits_its_run_and_explains_its_checkpoints(self):
        self.train()
        self.assertIn("--data", self.call("agon", "audit", self.out, code=2))
        quick = ["--samples", 20, "--steps", 10, "--extractor", "none"]
        self.assertNotIn("does not know", self.call("agon", "audit", self.out, "--data", DATA / "fruit.npz", *quick))
        checkpoint = next(self.out.glob("checkpoints/iteration-*.safetensors"))
        sample = ["agon", "sample", checkpoint, "--count", 1, "--out", DATA / "of-checkpoint.png"]
        self.call(*sample)
        for snapshot in self.out.glob("checkpoints/generator-*"):
            snapshot.unlink()
        (DATA / "of-checkpoint.png").unlink()
        self.assertIn(f"pass {self.out},", self.call(*sample, code=2))
        self.assertIn("name its run folder", self.train(f"generator.init_from={checkpoint}", code=3))

    def test_refuses_weights_that_do_not_fit(self):
        self.train()
        state, filters = self.authors_state_dict("generator")
        for changed, message in [({"synthesis.b8.conv0.weight": torch.zeros(5, 4, 3, 3)}, r"synthesis.b8.conv0.weight.*\[5, 5, 3, 3\].*\[5, 4, 3, 3\]"),
                                 ({"synthesis.b8.conv1.resample_filter": torch.full((4, 4), 1 / 16)}, "Unexpected.*resample_filter"),
                                 ({"mapping.fc2.bias": torch.zeros(Z)}, "Unexpected.*mapping.fc2.bias")]:
            path = save(state | filters | changed, DATA / "misfit.safetensors")
            self.assertRegex(self.train(f"generator.init_from={path}", code=3), message)

    def test_augmentation_rises_once_the_discriminator_is_sure(self):
        self.train("algorithm.ada_kimg=0.64", "run.log_every=4", iterations=120)
        p = [line["p"] for line in map(json.loads, (self.out / "metrics.jsonl").read_text().splitlines()) if "p" in line]
        self.assertGreaterEqual(min(p), 0)
        self.assertLess(np.diff(p).min(), 0, "expected that p also falls")
        self.assertGreater(max(p), 0.2)
        self.assertLessEqual(np.abs(np.diff(p)).max(), 4 * 2 * BATCH / 640 + 1e-6)


if __name__ == "__main__":
    unittest.main()
