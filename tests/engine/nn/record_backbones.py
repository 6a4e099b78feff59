#!/usr/bin/env python3
"""Writes backbones.json: values from timm and transformers that backbones_test.cpp compares with.

Needs torch, timm and transformers. For each model it keeps 48 evenly spaced values of every stage's output, channels
last, and of the input gradient of <last output, cos(index)>.
"""
import json
import pathlib

import timm
import torch
import transformers

MODELS = ["timm/resnet18.a1_in1k", "timm/resnet50.a1_in1k", "timm/mobilenetv3_small_100.lamb_in1k", "timm/efficientnet_b0.ra_in1k",
          "facebook/dinov2-small"]
MEAN, STD = (torch.tensor(values, dtype=torch.float64).view(1, 3, 1, 1) for values in ([0.485, 0.456, 0.406], [0.229, 0.224, 0.225]))


def stages(name, x):
    if name.startswith("timm/"):
        model = timm.create_model(name.removeprefix("timm/"), pretrained=True, features_only=True).double().eval()
        return [y.permute(0, 2, 3, 1) for y in model(x)]
    output = transformers.AutoModel.from_pretrained(name).double().eval()(x, output_hidden_states=True)
    return [*output.hidden_states[0:12:3], output.last_hidden_state]


def summary(tensor):
    values = tensor.detach().flatten()
    return {"size": len(values), "max": float(f"{values.abs().max():.4g}"),
            "values": [float(f"{values[(i * len(values) // 48 + i) % len(values)]:.7g}") for i in range(48)]}


lines = []
for name in MODELS:
    index = torch.arange(2 * 70 * 84 * 3, dtype=torch.float64)
    images = (0.6 * (0.013 * index).sin() + 0.4 * (0.7 * index).sin()).view(2, 70, 84, 3).requires_grad_()
    outputs = stages(name, ((images.permute(0, 3, 1, 2) + 1) / 2 - MEAN) / STD)
    last = outputs[-1].flatten()
    (last * torch.arange(len(last), dtype=torch.float64).cos()).sum().backward()
    lines.append(f'"{name}": [\n' + ",\n".join(json.dumps(summary(tensor)) for tensor in [*outputs, images.grad]) + "]")
pathlib.Path(__file__).with_name("backbones.json").write_text("{" + ",\n".join(lines) + "}\n")
