"""Converts a generator to a torch.nn.Module by way of its ONNX graph, so that no layer needs a second implementation."""
from __future__ import annotations

import collections
import struct
from typing import Any, Callable, NamedTuple

import numpy as np

try:
    import torch
except ModuleNotFoundError as error:
    raise ModuleNotFoundError("to_torch() needs PyTorch; run pip install torch", name="torch") from error
import torch.nn.functional as F


def _gather(x, index, axis=0):
    return x.index_select(axis, index)


def _slice(x, starts, ends, axes):
    for start, end, axis in zip(starts, ends, axes):
        x = x.narrow(axis, start, end - start)
    return x


def _resize(x, sizes, mode, **_):
    """Takes scales, which are floats, or the sizes of the result."""
    if isinstance(sizes[0], float):
        sizes = [round(side * scale) for side, scale in zip(x.shape, sizes)]
    return F.interpolate(x, sizes[2:], mode={"linear": "bilinear", "cubic": "bicubic"}.get(mode, mode))


def _unsqueeze(x, axes):
    for axis in axes:
        x = x.unsqueeze(axis)
    return x


# The operators of ONNX opset 17, as far as agon's layers use them. Inputs are positional, attributes are keywords.
_OPERATORS: dict[str, Callable[..., torch.Tensor]] = {
    "Add": torch.add,
    "AveragePool": lambda x, kernel_shape, strides, pads, count_include_pad=0: F.avg_pool2d(
        x, kernel_shape, strides, pads[:2], count_include_pad=bool(count_include_pad)),
    "BatchNormalization": lambda x, weight, bias, mean, variance, epsilon: F.batch_norm(
        x, mean, variance, weight, bias, eps=epsilon),
    "Cast": lambda x, to: x.to({1: torch.float32, 7: torch.int64}[to]),
    "Clip": torch.clamp,
    "Concat": lambda *xs, axis: torch.cat(xs, axis),
    "Conv": lambda x, weight, bias=None, *, strides, pads, group=1: F.conv2d(x, weight, bias, strides, pads[:2], groups=group),
    "ConvTranspose": lambda x, weight, bias=None, *, strides, pads, group=1, output_padding=0: F.conv_transpose2d(
        x, weight, bias, strides, pads[:2], output_padding, group),
    "DepthToSpace": lambda x, blocksize, mode: F.pixel_shuffle(x, blocksize),
    "Div": torch.div,
    "Elu": lambda x, alpha: F.elu(x, alpha),
    "Equal": torch.eq,
    "Erf": torch.erf,
    "Exp": torch.exp,
    "Expand": lambda x, shape: x.expand(torch.broadcast_shapes(x.shape, tuple(shape))),
    "Flatten": lambda x: x.flatten(1),
    "Floor": torch.floor,
    "Gather": _gather,
    "GatherElements": lambda x, index, axis: x.gather(axis, index),
    "Gemm": lambda x, weight, bias=None, transB=0: F.linear(x, weight if transB else weight.T, bias),
    "GlobalAveragePool": lambda x: x.mean((2, 3), keepdim=True),
    "HardSigmoid": lambda x, alpha, beta: (alpha * x + beta).clamp(0, 1),
    "HardSwish": F.hardswish,
    "Identity": lambda x: x,
    "InstanceNormalization": lambda x, weight, bias, epsilon: F.group_norm(x, x.shape[1], weight, bias, epsilon),
    "LayerNormalization": lambda x, weight, bias, axis, epsilon: F.layer_norm(x, x.shape[axis:], weight, bias, epsilon),
    "LeakyRelu": lambda x, alpha: F.leaky_relu(x, alpha),
    "Less": torch.lt,
    "MatMul": torch.matmul,
    "MaxPool": lambda x, kernel_shape, strides, pads: F.max_pool2d(x, kernel_shape, strides, pads[:2]),
    "Mod": torch.remainder,
    "Mul": torch.mul,
    "Neg": torch.neg,
    "Pad": lambda x, pads, mode: F.pad(x, [pads[i] for i in (3, 7, 2, 6)], mode),
    "PRelu": lambda x, weight: F.prelu(x, weight.flatten()),
    "Reciprocal": torch.reciprocal,
    "ReduceL1": lambda x, axes, keepdims: x.abs().sum(axes, bool(keepdims)),
    "ReduceMax": lambda x: x.amax(tuple(range(x.dim())), keepdim=True),
    "ReduceMean": lambda x, axes: x.mean(axes, keepdim=True),
    "ReduceSumSquare": lambda x, axes, keepdims: x.square().sum(axes, bool(keepdims)),
    "Relu": torch.relu,
    "Reshape": lambda x, shape: x.reshape([size or x.shape[axis] for axis, size in enumerate(shape)]),
    "Resize": _resize,
    "Shape": lambda x, start=0, end=None: torch.tensor(x.shape[start:end], device=x.device),
    "Sigmoid": torch.sigmoid,
    "Slice": _slice,
    "Softmax": lambda x, axis: x.softmax(axis),
    "Sqrt": torch.sqrt,
    "Sub": torch.sub,
    "Tanh": torch.tanh,
    "Transpose": lambda x, perm: x.permute(perm),
    "Unsqueeze": _unsqueeze,
    "Where": torch.where,
}
_TAKE_LISTS = {"Expand", "Pad", "Reshape", "Resize", "Slice", "Unsqueeze"}  # in PyTorch, all their inputs but the first are Python lists


def _fields(message: bytes) -> dict[int, list]:
    """Decodes a protobuf message into lists of ints, floats and bytes, by field number."""
    fields, at = collections.defaultdict(list), 0

    def varint():
        nonlocal at
        value = shift = 0
        while True:
            byte, at = message[at], at + 1
            value, shift = value | (byte & 127) << shift, shift + 7
            if byte < 128:
                return value - (value >> 63 << 64)  # two's complement

    while at < len(message):
        number, wire_type = divmod(varint(), 8)
        if wire_type == 0:
            fields[number].append(varint())
            continue
        size = 4 if wire_type == 5 else varint()
        data, at = message[at:at + size], at + size
        fields[number].append(struct.unpack("<f", data)[0] if wire_type == 5 else data)
    return fields


def _attribute(message: bytes) -> tuple[str, Any]:
    """Returns the name and the value of an AttributeProto."""
    fields = _fields(message)
    values = fields[2] or fields[3] or [text.decode() for text in fields[4]] or [fields[8]]  # f, i, s, ints
    return fields[1][0].decode(), values[0]


def _initializer(message: bytes) -> tuple[str, np.ndarray]:
    """Returns the name and the values of a TensorProto."""
    fields = _fields(message)
    dtype = {1: np.float32, 7: np.int64}[fields[2][0]]
    return fields[8][0].decode(), np.frombuffer(fields[9][0], dtype).reshape(fields[1])


def _dimensions(message: bytes) -> list[int | None]:
    """Returns the shape of a ValueInfoProto, with None for a dynamic size."""
    for number in (2, 1, 2):  # type.tensor_type.shape
        message = _fields(message)[number][0]
    return [next(iter(_fields(dimension)[1]), None) for dimension in _fields(message)[1]]


class _Node(NamedTuple):
    operator: str
    inputs: list[str]  # names of tensors
    lists: list[list | str]  # the inputs that follow them: constants, or names of computed sizes
    attributes: dict[str, Any]
    output: str


class TorchGenerator(torch.nn.Module):
    """Computes a generator in PyTorch, from the ONNX model that agon writes for it.

    Like that model, it always computes as in evaluation mode: dropout is off, batch norm uses fixed statistics, and
    spectral normalization is folded into the weights. It is differentiable in the noise and in its parameters.

    Attributes:
        latent_dim: The length of a noise vector.
        conditional: Whether `forward` needs labels.
    """

    def __init__(self, model: bytes):
        super().__init__()
        graph = _fields(_fields(model)[7][0])
        inputs = {_fields(value)[1][0].decode(): _dimensions(value) for value in graph[11]}
        self._outputs = [_fields(value)[1][0].decode() for value in graph[12]]
        # A program names its own inputs. The noise is a vector and comes first.
        names = [name for name, shape in inputs.items() if len(shape) > 1]
        self._noise = names.pop(0) if len(inputs[names[0]]) == 2 and names[0] != "condition" else None
        self._condition = names[0] if names else None
        self.latent_dim: int = (inputs[self._noise][1] or 0) if self._noise else 0
        self.conditional: bool = any(len(shape) == 1 for shape in inputs.values())

        arrays = dict(map(_initializer, graph[5]))
        self._nodes = []
        for node in map(_fields, graph[1]):
            operator, names = node[4][0].decode(), [name.decode() for name in node[1] if name]
            if operator not in _OPERATORS:
                raise NotImplementedError(f"a layer of this generator uses the ONNX operator {operator}, expected one of "
                                          f"{', '.join(_OPERATORS)}; run the exported model with onnxruntime instead")
            tensors = 1 if operator in _TAKE_LISTS else len(names)
            lists = [arrays[name].tolist() if name in arrays else name for name in names[tensors:]]
            self._nodes.append(_Node(operator, names[:tensors], lists, dict(map(_attribute, node[5])), node[2][0].decode()))
        used = {name for node in self._nodes for name in node.inputs}
        for name, array in arrays.items():
            if name in used:
                self._register(name, torch.tensor(array))

    def _register(self, name: str, tensor: torch.Tensor) -> None:
        """Adds a parameter or a buffer under a dotted name."""
        *path, leaf = name.split(".")
        module: Any = self
        for part in path:
            if not hasattr(module, part):
                module.add_module(part, torch.nn.Module())
            module = getattr(module, part)
        if leaf.endswith(("weight", "bias")):
            module.register_parameter(leaf, torch.nn.Parameter(tensor))
        else:
            module.register_buffer(leaf, tensor, persistent=leaf.startswith("running_"))

    def forward(self, noise: torch.Tensor, label: torch.Tensor | None = None, condition: torch.Tensor | None = None) -> Any:
        """Generates samples.

        Args:
            noise: Standard normal values, `[n, latent_dim]`.
            label: Class indices, `[n]`, if and only if the generator is conditional.
            condition: Values `[n, C, H, W]` in [-1, 1], if and only if it was trained with `gan.condition_channels`;
                or normalized attributes `[n, A]`, as the input "condition" of the ONNX model.

        Returns:
            Images `[n, C, H, W]` in [-1, 1], or points `[n, features]`. A generator that draws masks itself, without a
            teacher, returns a pair of images and scores `[n, classes - 1, H, W]`, as the output "mask" of the ONNX model.

        Raises:
            ValueError: If a shape is wrong, or the labels are missing or superfluous.
        """
        if noise.dim() != 2 or noise.shape[1] != self.latent_dim:
            raise ValueError(f"expected noise of shape [n, {self.latent_dim}], got {list(noise.shape)}")
        if not self.conditional and label is not None:
            raise ValueError("expected no label, because the generator is unconditional")
        if (self._condition is None) != (condition is None):
            raise ValueError("expected a condition" if self._condition else "expected no condition")
        values: dict[Any, Any] = {self._noise: noise, self._condition: condition, **dict(self.named_parameters()), **dict(self.named_buffers())}
        if self.conditional:
            if label is None or label.shape != noise.shape[:1] or label.is_floating_point():
                found = "none" if label is None else f"{label.dtype} {list(label.shape)}"
                raise ValueError(f"the generator is conditional: expected integer labels of shape [{len(noise)}], got {found}")
            values["label"] = label.long()
        for operator, inputs, lists, attributes, output in self._nodes:
            sizes = [values[one].tolist() if isinstance(one, str) else one for one in lists]
            values[output] = _OPERATORS[operator](*[values[name] for name in inputs], *sizes, **attributes)
        outputs = tuple(values[name] for name in self._outputs)
        return outputs if len(outputs) > 1 else outputs[0]


def from_onnx(model: bytes) -> TorchGenerator:
    """Returns the module for the contents of a file that `agon export` wrote."""
    return TorchGenerator(model).eval()
