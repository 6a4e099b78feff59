#!/usr/bin/env python3
"""Repeats the rows of autograd_test.cpp in PyTorch, in double precision. Usage: autograd_check.py FOLDER"""
import json
import sys
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools"))
from export_check import F, nn, read, torch  # noqa: E402

torch.set_default_dtype(torch.float64)
torch.set_num_threads(1)
FOLDER = Path(sys.argv[1])


class Critic(nn.Module):
    """Takes two images and a class, and returns logits and features."""

    def __init__(self):
        super().__init__()
        self.conv, self.table, self.head = nn.Conv2d(4, 2, 3), nn.Embedding(3, 12), nn.Linear(12, 1)

    def forward(self, a, b, labels):
        features = F.silu(self.conv(torch.cat([a, b], 1)))
        return self.head(features.flatten(1) * self.table(labels))[:, :, None, None], features


def models():
    return {"f": nn.Sequential(nn.utils.parametrizations.spectral_norm(nn.Conv2d(2, 3, 3, padding=1, bias=False)), nn.BatchNorm2d(3),
                               nn.Tanh(), nn.Conv2d(3, 2, 1)),
            "g": nn.Sequential(nn.ReflectionPad2d(1), nn.Conv2d(2, 2, 3, bias=False), nn.InstanceNorm2d(2), nn.PReLU()),
            "h": nn.Sequential(nn.Conv2d(2, 3, 1), nn.LeakyReLU(0.2), nn.Conv2d(3, 1, 2)),
            "n": nn.Sequential(nn.Conv2d(2, 2, 2, bias=False), nn.BatchNorm2d(2), nn.ELU()),
            "d": Critic()}


def grad(output, x):
    return torch.autograd.grad(output.sum(), x, create_graph=True)[0]


failures = 0
for number, row in enumerate(json.loads((FOLDER / "rows.json").read_text())):
    x, y = (torch.tensor(row[name]).view(3, 2, 4, 5).requires_grad_() for name in "xy")
    nets = models()
    for name, net in nets.items():
        net.load_state_dict(read(FOLDER / f"{name}.safetensors")[0])
    result = eval(row["torch"], {**nets, "x": x, "y": y, "labels": torch.tensor([2, 0, 1]), "F": F, "torch": torch, "grad": grad})
    loss = (result.flatten() * torch.tensor(row["weights"])).sum() + (x * y).mean()
    if row["twice"]:
        loss = loss + grad(loss, x).square().mean()
    loss.backward()
    pairs = {"result": (result, row["result"]), "dx": (x.grad, row["dx"]), "dy": (y.grad, row["dy"])}
    for name in row["models"]:
        torch.optim.SGD(nets[name].parameters(), lr=1).step()
        pairs |= {f"{name}.{key}": (nets[name].state_dict()[key], value) for key, value in read(FOLDER / f"{name}{number}.safetensors")[0].items()}
    for name, (expected, found) in pairs.items():
        error = (expected.flatten() - torch.as_tensor(found).flatten()).abs().max() / expected.abs().max()
        if not error < 1e-4:
            failures += 1
            print(f"{row['torch']}: {name} is off by {error:.2g}")
sys.exit(failures > 0)
