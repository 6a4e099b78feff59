#!/usr/bin/env python3
"""Writes state_dicts of PyTorch networks for pretrained_test.cpp. Exit code 77: no Python with PyTorch here.

    state_dicts.py FOLDER

Each case is a folder with settings.toml, weights.safetensors, and expected.safetensors: noise z, images x = G(z) in
NHWC, and logits y = D(x), all in evaluation mode.
"""
import copy
import json
import os
import sys

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(os.path.dirname(__file__), "../../../tools/dev/lib"))
import interpreter  # noqa: E402

interpreter.require_or_skip("torch", "numpy")
import torch  # noqa: E402
from torch import nn  # noqa: E402

DTYPES = {torch.float16: "F16", torch.bfloat16: "BF16", torch.float32: "F32", torch.float64: "F64", torch.int64: "I64"}
DCGAN = 'generator.net = "dcgan-64"\ndiscriminator.net = "dcgan-64"\n'
SMALL = '''generator.layers = [{layer = "conv_transpose2d", out_channels = 6, kernel_size = 4}, "batch_norm", "relu",
  {layer = "conv_transpose2d", out_channels = 6, kernel_size = 4, stride = 2, padding = 1}, "batch_norm", "relu",
  {layer = "conv_transpose2d", out_channels = 3, kernel_size = 3, padding = 1}, "tanh"]
discriminator.layers = ["flatten", {layer = "linear", out_features = 7, spectral_norm = %d}, "leaky_relu 0.2",
  "linear 7", "leaky_relu 0.2", "linear 7", "leaky_relu 0.2", "linear heads"]
'''


def save(path, tensors):
    """Writes a safetensors file, sorted by name like the library's."""
    header, data = {}, b""
    for name, tensor in sorted(tensors.items()):
        raw = tensor.contiguous().flatten().view(torch.uint8).numpy().tobytes()
        header[name] = {"dtype": DTYPES[tensor.dtype], "shape": list(tensor.shape), "data_offsets": [len(data), len(data) + len(raw)]}
        data += raw
    text = json.dumps(header).encode()
    with open(path, "wb") as file:
        file.write(len(text).to_bytes(8, "little") + text + data)


def named(**modules):
    """Returns a sequence of modules with these names."""
    sequence = nn.Sequential()
    for name, module in modules.items():
        sequence.add_module(name, module)
    return sequence


def dcgan():
    """Returns the networks of PyTorch's DCGAN tutorial, without the last sigmoid."""
    G, D = [], [nn.Conv2d(3, 64, 4, 2, 1, bias=False), nn.LeakyReLU(0.2)]
    for a, b, stride, pad in ((100, 512, 1, 0), (512, 256, 2, 1), (256, 128, 2, 1), (128, 64, 2, 1)):
        G += [nn.ConvTranspose2d(a, b, 4, stride, pad, bias=False), nn.BatchNorm2d(b), nn.ReLU()]
    for a in (64, 128, 256):
        D += [nn.Conv2d(a, 2 * a, 4, 2, 1, bias=False), nn.BatchNorm2d(2 * a), nn.LeakyReLU(0.2)]
    return (named(main=nn.Sequential(*G, nn.ConvTranspose2d(64, 3, 4, 2, 1, bias=False), nn.Tanh())),
            named(main=nn.Sequential(*D, nn.Conv2d(512, 1, 4, bias=False))))


def small(norm_G=lambda layer: layer, norm_D=lambda layer: layer):
    """Returns networks with layers of equal shapes, and other names and numbers than agon's."""
    G = named(up1=norm_G(nn.ConvTranspose2d(100, 6, 4)), bn1=nn.BatchNorm2d(6), relu1=nn.ReLU(),
              up2=norm_G(nn.ConvTranspose2d(6, 6, 4, 2, 1)), bn2=nn.BatchNorm2d(6), relu2=nn.ReLU(),
              out=nn.ConvTranspose2d(6, 3, 3, 1, 1), tanh=nn.Tanh())
    D = [nn.Flatten()]
    for layer in (norm_D(nn.Linear(192, 7)), nn.Linear(7, 7), nn.Linear(7, 7)):
        D += [layer, nn.LeakyReLU(0.2), nn.Dropout(), nn.Identity(), nn.Identity()]  # numbers 1, 6, 11 and 16
    return G, nn.Sequential(*D, nn.Linear(7, 1))


@torch.no_grad()
def write_case(name, settings, networks, prefixes, dtype=torch.float32, others=()):
    G, D = networks
    for layer in [*G.modules(), *D.modules()]:
        if isinstance(layer, nn.BatchNorm2d):
            layer.momentum = 0.9
            layer.weight.uniform_(0.5, 1.5)
            layer.bias.normal_(0, 0.3)
    D(G(torch.randn(4, 100, 1, 1)))  # updates running statistics and singular vectors
    tensors = dict(others)
    for network, prefix in zip(networks, prefixes):
        tensors.update(copy.deepcopy(network.eval().to(dtype).state_dict(prefix=prefix)))
        network.float()
    z = torch.randn(2, 100, 1, 1)
    x = G(z)
    folder = os.path.join(sys.argv[1], name)
    os.mkdir(folder)
    with open(f"{folder}/settings.toml", "w") as file:
        file.write(settings)
    save(f"{folder}/weights.safetensors", tensors)
    save(f"{folder}/expected.safetensors", {"z": z, "x": x.permute(0, 2, 3, 1), "y": D(x)})


torch.manual_seed(0)
torch.set_num_threads(1)
old_norm, new_norm = nn.utils.spectral_norm, nn.utils.parametrizations.spectral_norm
write_case("dcgan", DCGAN, dcgan(), ("netG.module.", "netD.module."))
write_case("f16", SMALL % 0, small(), ("_orig_mod.generator.", "_orig_mod.critic."), torch.float16)
write_case("bf16-ema", SMALL % 0, small(), ("G_ema.", "D."), torch.bfloat16, small()[0].state_dict(prefix="G."))
write_case("f64", SMALL % 0, small(), ("generator_state_dict.", "discriminator_state_dict."), torch.float64)
write_case("weight-orig", SMALL % 1, small(norm_D=old_norm), ("g.", "d."))
write_case("parametrizations", SMALL % 1, small(norm_D=new_norm), ("g.", "d."))
write_case("spectral-norm-folded", SMALL % 0, small(old_norm, new_norm), ("g.", "d."))
