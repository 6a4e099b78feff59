"""Repeats the steps that training_step_test has written to FOLDER, in double precision.

The modules follow the structure of their authors' code, and share nothing with agon's layer lists. Gradients must agree
to 1e-4 of their norm, and every weight and buffer after the step to 1e-4.
"""
import sys
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools"))
from export_check import read, torch  # noqa: E402 (exits with 77 without PyTorch)

nn, F = torch.nn, torch.nn.functional
spectral = nn.utils.parametrizations.spectral_norm
torch.set_default_dtype(torch.float64)


class Lambda(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.forward = function


class Residual(nn.Module):
    def __init__(self, body, shortcut=()):
        super().__init__()
        self.body, self.shortcut = nn.Sequential(*body), nn.Sequential(*shortcut)

    def forward(self, x):
        return self.body(x) + self.shortcut(x)


def squared_gradient(logits, x):
    return torch.autograd.grad(logits.sum(), x, create_graph=True)[0].square().sum([1, 2, 3])


def r3gan(widths=(64, 64, 64, 64), depth=1):
    taps = torch.tensor([1., 3, 3, 1]) / 8
    kernel = taps.outer(taps)[None, None]

    def resample(convolve, gain):
        def apply(x):
            y = convolve(x.reshape(-1, 1, *x.shape[2:]), gain * kernel, stride=2, padding=1)
            return y.view(*x.shape[:2], *y.shape[2:])
        return Lambda(apply)

    def blocks(c):
        return [Residual([nn.Conv2d(c, 2 * c, 1), nn.LeakyReLU(0.2), nn.Conv2d(2 * c, 2 * c, 3, padding=1, groups=c // 8),
                          nn.LeakyReLU(0.2), nn.Conv2d(2 * c, c, 1, bias=False)]) for _ in range(depth)]

    def transition(a, b):
        return nn.Identity() if a == b else nn.Conv2d(a, b, 1, bias=False)

    class GenerativeBasis(nn.Module):
        def __init__(self):
            super().__init__()
            self.linear, self.basis = nn.Linear(64, widths[0], bias=False), nn.ParameterList([torch.empty(widths[0], 4, 4)])

        def forward(self, z):
            return self.basis[0] * self.linear(z)[:, :, None, None]

    c, pairs = widths[0], list(zip(widths, widths[1:]))
    G = nn.Sequential(GenerativeBasis(), *blocks(c),
                      *[m for a, b in pairs for m in (transition(a, b), resample(F.conv_transpose2d, 4), *blocks(b))], transition(widths[-1], 3))
    D = nn.Sequential(transition(3, widths[-1]), *[m for a, b in pairs[::-1] for m in (*blocks(b), resample(F.conv2d, 1), transition(b, a))],
                      *blocks(c), nn.Conv2d(c, c, 4, groups=c, bias=False), nn.Flatten(), nn.Linear(c, 1, bias=False))

    def d_loss(real, fake, _):
        of_real, of_fake = D(real.requires_grad_()), D(fake.requires_grad_())
        penalties = squared_gradient(of_real, real) + squared_gradient(of_fake, fake)
        return F.softplus(of_fake - of_real).mean() + 0.05 / 2 * penalties.mean()

    return G, D, d_loss, lambda real, fake, _: F.softplus(D(real) - D(fake)).mean(), (2e-4, 2e-4), (0., 0.99)


def r3gan_stages():
    return r3gan((16, 16, 16, 16, 8), 2)


def sagan():
    def conv(a, b, size):
        return spectral(nn.Conv2d(a, b, size, padding=size // 2))

    class SelfAttention(nn.Module):
        def __init__(self, c):
            super().__init__()
            self.theta, self.phi, self.g, self.o = conv(c, c // 8, 1), conv(c, c // 8, 1), conv(c, c // 2, 1), conv(c // 2, c, 1)
            self.gamma = nn.ParameterList([torch.zeros(())])

        def forward(self, x):
            theta, phi, g = self.theta(x).flatten(2), F.max_pool2d(self.phi(x), 2).flatten(2), F.max_pool2d(self.g(x), 2).flatten(2)
            beta = torch.softmax(torch.bmm(theta.transpose(1, 2), phi), -1)
            return self.gamma[0] * self.o(torch.bmm(g, beta.transpose(1, 2)).view(len(x), -1, *x.shape[2:])) + x

    def up(a, b):
        return Residual([nn.BatchNorm2d(a), nn.ReLU(), nn.Upsample(scale_factor=2), conv(a, b, 3), nn.BatchNorm2d(b), nn.ReLU(),
                         conv(b, b, 3)], [nn.Upsample(scale_factor=2), conv(a, b, 1)])

    def down(a, b):
        return Residual([nn.ReLU()] * (a > 3) + [conv(a, b, 3), nn.ReLU(), conv(b, b, 3), nn.AvgPool2d(2)], [nn.AvgPool2d(2), conv(a, b, 1)])

    G = nn.Sequential(spectral(nn.Linear(128, 2048)), nn.Unflatten(1, (128, 4, 4)), up(128, 128), up(128, 64), SelfAttention(64),
                      up(64, 32), nn.BatchNorm2d(32), nn.ReLU(), conv(32, 3, 3), nn.Tanh())
    D = nn.Sequential(down(3, 32), SelfAttention(32), down(32, 64), down(64, 128), nn.ReLU(), Lambda(lambda x: x.sum([2, 3])),
                      spectral(nn.Linear(128, 1)))

    def d_loss(real, fake, _):
        of_real, of_fake = D(torch.cat([real, fake])).chunk(2)
        return F.relu(1 - of_real).mean() + F.relu(1 + of_fake).mean()

    return G, D, d_loss, lambda _, fake, __: -D(fake).mean(), (1e-4, 4e-4), (0., 0.9)


def pix2pix():
    class SkipConnectionBlock(nn.Module):
        def __init__(self, outer, inner, submodule=None, channels=None):
            super().__init__()
            down = nn.Conv2d(channels or outer, inner, 4, 2, 1, bias=False)
            up = nn.ConvTranspose2d(2 * inner if submodule else inner, outer, 4, 2, 1, bias=bool(channels))
            middle = [nn.BatchNorm2d(inner), submodule] if submodule else []
            self.is_outermost = bool(channels)
            self.model = nn.Sequential(*([down, submodule, nn.ReLU(), up, nn.Tanh()] if channels else
                                         [nn.LeakyReLU(0.2), down, *middle, nn.ReLU(), up, nn.BatchNorm2d(outer)]))

        def forward(self, x):
            return self.model(x) if self.is_outermost else torch.cat([x, self.model(x)], 1)

    G = None
    for outer, inner in (256, 256), (256, 256), (128, 256), (64, 128), (32, 64):
        G = SkipConnectionBlock(outer, inner, G)
    G = SkipConnectionBlock(3, 32, G, channels=3)
    D = nn.Sequential(nn.Conv2d(6, 32, 4, 2, 1), nn.LeakyReLU(0.2),
                      *[m for c, stride in ((32, 2), (64, 2), (128, 1))
                        for m in (nn.Conv2d(c, 2 * c, 4, stride, 1, bias=False), nn.BatchNorm2d(2 * c), nn.LeakyReLU(0.2))],
                      nn.Conv2d(256, 1, 4, 1, 1))

    def gan_loss(image, condition, target):
        logits = D(torch.cat([condition, image], 1))
        return F.binary_cross_entropy_with_logits(logits, torch.full_like(logits, target))

    return (G, D, lambda real, fake, c: gan_loss(real, c, 1) + gan_loss(fake, c, 0),
            lambda real, fake, c: gan_loss(fake, c, 1) + 100 * F.l1_loss(fake, real), (2e-4, 2e-4), (0.5, 0.999))


def features():
    squared_relu = Lambda(lambda x: F.relu(x).square())
    G = nn.Sequential(nn.Linear(8, 192), nn.Unflatten(1, (12, 4, 4)), squared_relu, nn.PixelShuffle(2), nn.Tanh())
    backbone, depthwise = nn.Sequential(nn.Conv2d(3, 6, 3), nn.BatchNorm2d(6), nn.Hardswish()), nn.Conv2d(5, 5, 3, groups=5)
    patches = nn.Sequential(nn.Conv2d(6, 4, 3), squared_relu, nn.Conv2d(4, 1, 1))
    head = nn.Sequential(nn.Conv2d(6, 5, 3), nn.GELU(), Lambda(lambda x: depthwise(x)), nn.Flatten(), nn.Linear(20, 1))
    D = nn.ModuleList([patches, head])
    D.__dict__["frozen"] = nn.Sequential(backbone, depthwise).eval()

    def d_loss(real, fake, _):
        of_real, of_fake = ([part(backbone(x.requires_grad_())) for part in D] for x in (real, fake))
        loss = sum(((r - 1).square().mean() + f.square().mean()) / 2 + (F.relu(1 - r).mean() + F.relu(1 + f).mean()) / 2
                   for r, f in zip(of_real, of_fake))
        return loss + (10 * squared_gradient(sum(r.sum() for r in of_real), real) + 3 * squared_gradient(of_fake[0], fake)).mean() / 2

    def g_loss(real, fake, _):
        r, f = (backbone(x).transpose(0, 1).flatten(1) for x in (real, fake))
        variation = (fake.diff(dim=2).abs().sum() + fake.diff(dim=3).abs().sum()) / fake.numel()
        logits = [part(backbone(fake)) for part in D]
        return sum((x - 1).square().mean() / 2 - x.mean() / 2 for x in logits) + F.l1_loss(f, r) + 2 * variation

    return G, D, d_loss, g_loss, (2e-4, 2e-4), (0.5, 0.999)


def adc_gan():
    tensors, _ = read(Path(sys.argv[1], "adc_gan"))
    y, y0, y1 = (tensors[name].flatten(1).argmax(1) for name in ("y", "y0", "y1"))  # real, and generated for each step
    embedding, linear, draws = nn.Embedding(3, 2), nn.Linear(10, 48), iter((y0, y1))
    G = nn.ModuleList([embedding, linear])
    G.forward = lambda z: linear(torch.cat([z, embedding(next(draws))], 1)).view(-1, 3, 4, 4)
    hidden, classifier, critic = D = nn.ModuleList([nn.Sequential(nn.Flatten(), nn.Linear(48, 5), nn.Tanh()), nn.Linear(5, 6), nn.Linear(5, 1)])

    def d_loss(real, fake, _):
        r, f = hidden(real), hidden(fake)
        classes = F.cross_entropy(classifier(r), y) + F.cross_entropy(classifier(f), 3 + y0)
        return F.softplus(-critic(r)).mean() + F.softplus(critic(f)).mean() + classes / 2

    def g_loss(_, fake, __):
        f = hidden(fake)
        return F.softplus(-critic(f)).mean() + (F.cross_entropy(classifier(f), y1) - F.cross_entropy(classifier(f), 3 + y1)) / 2

    return G, D, d_loss, g_loss, (2e-4, 2e-4), (0.5, 0.999)


def paired(module, tensors, prefix):
    """Yields each parameter and buffer of `module` with agon's array, matched by their order within each kind."""
    def kind(name):
        leaf = name.rsplit(".", 1)[-1]
        return leaf if leaf in ("bias", "running_mean", "running_var", "_u", "_v") else "weight"

    theirs = sorted(name for name in tensors if name.startswith(prefix + "."))
    ours = {name: value for name, value in module.state_dict(keep_vars=True).items() if "num_batches" not in name}
    for name, other in zip(sorted(ours, key=kind), sorted(theirs, key=kind), strict=True):
        yield ours[name], tensors[other].view_as(ours[name])


def relative_error(pairs):
    expected, found = (torch.cat([x.detach().flatten() for x in side]) for side in zip(*pairs))
    return ((found - expected).norm() / expected.norm()).item()


def check(make):
    tensors, _ = read(Path(sys.argv[1], make.__name__))
    real, condition, *latents = (tensors[name].permute(0, 3, 1, 2) if name in tensors else None for name in ("real", "condition", "z0", "z1"))
    inputs = [condition if z is None else z.flatten(1) for z in latents]
    G, D, d_loss, g_loss, rates, betas = make()
    for prefix, module in ("G", G), ("D", D), ("frozen", getattr(D, "frozen", nn.Module())):
        for ours, theirs in paired(module, tensors, prefix):
            ours.data.copy_(theirs)
    errors = {}
    for name, module, rate, loss in (("D", D, rates[1], lambda: d_loss(real.clone(), G(inputs[0]).detach(), condition)),
                                     ("G", G, rates[0], lambda: g_loss(real, G(inputs[1]), condition))):
        module.zero_grad()
        loss().backward()
        errors[name + " gradient"] = relative_error((p.grad, q) for p, q in paired(module, tensors, name + "_gradient")
                                                    if p.requires_grad)
        torch.optim.Adam(module.parameters(), rate, betas, eps=1e-3).step()
    for name, module in ("D", D), ("G", G):
        errors[name + " after the step"] = max((p - q).abs().max().item() for p, q in paired(module, tensors, name + "_after"))
    print(f"{make.__name__}: " + ", ".join(f"{name} {error:.1e}" for name, error in errors.items()))
    return all(error < 1e-4 for error in errors.values())  # false for NaN


sys.exit(not all([check(make) for make in (r3gan, r3gan_stages, sagan, pix2pix, features, adc_gan)]))
