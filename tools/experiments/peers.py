"""The other side of `tools/reproduce product`: the same work with other libraries, and the inputs of both sides.

    peers.py FUNCTION ARGUMENT...     calls a function, and prints its result as JSON

Each function imports what it needs before it starts its clock.
"""
import concurrent.futures
import functools
import importlib.metadata
import json
import multiprocessing
import os
import pathlib
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

CORES = len(os.sched_getaffinity(0))
DINOV2 = "facebook/dinov2-small"
Array = NDArray[Any]
Result = dict[str, float]


def timed(work: Callable[[], object], repeats: int = 1) -> Result:
    start = time.perf_counter()
    for _ in range(repeats):
        work()
    return {"seconds": (time.perf_counter() - start) / repeats}


def timed_calls(call: Callable[[], object]) -> Result:
    """Returns the median time of the calls in about a second."""
    call()
    repeats = max(5, int(1 / timed(call)["seconds"]))
    return {"seconds": statistics.median(timed(call)["seconds"] for _ in range(repeats))}


def versions() -> dict[str, str]:
    return {name: importlib.metadata.version(name) for name in ("torch", "jax", "onnxruntime", "pillow")}


def photograph(random: np.random.Generator, height: int, width: int) -> Array:
    """Returns noise [height, width, 3] with detail at all scales, which takes as many bytes in a file as a photograph."""
    from PIL import Image
    pixels = np.full((height, width, 3), 128, np.float32)
    for step, weight in (64, 0.7), (16, 0.3), (4, 0.2), (1, 0.1):
        coarse = random.integers(0, 256, (height // step + 2, width // step + 2, 3), np.uint8)
        pixels += weight * (np.asarray(Image.fromarray(coarse).resize((width, height), Image.Resampling.BICUBIC), np.float32) - 128)
    return pixels.clip(0, 255).astype(np.uint8)


def write_images(path: str, count: int, side: int, channels: int, classes: int, seed: int) -> None:
    from safetensors.numpy import save_file
    random = np.random.default_rng(seed)
    arrays = {"images": np.stack([photograph(random, side, side).transpose(2, 0, 1)[:channels].copy() for _ in range(count)])}
    save_file(arrays | ({"labels": np.arange(count, dtype=np.int32) % classes} if classes else {}), path)


def write_folder(folder: str, count: int, height: int, width: int, suffix: str) -> None:
    from PIL import Image
    random = np.random.default_rng(0)
    for i in range(count):
        path = pathlib.Path(folder, "abcdefghij"[i % 10], f"{i}.{suffix}")
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(photograph(random, height, width)).save(path, quality=85)


def train_mlp_in_jax(workers: int, batch: int, iterations: int) -> Result:
    """Times an iteration of md-gan-mnist-mlp as one compiled function, on data that are already batches."""
    import jax
    import jax.numpy as jnp
    latent, pixels, classes, kappa = 100, 784, 10, 2

    def init(key: Any, *sizes: int) -> Any:
        return [(jax.random.normal(jax.random.fold_in(key, i), (n, m)) / n**0.5, jnp.zeros(m)) for i, (n, m) in enumerate(zip(sizes, sizes[1:]))]

    def mlp(layers: Any, x: Any) -> Any:
        for i, (weight, bias) in enumerate(layers):
            x = (jax.nn.leaky_relu(x, 0.2) if i else x) @ weight + bias
        return x

    def loss(layers: Any, x: Any, is_real: Any, labels: Any) -> Any:
        logits = mlp(layers, x)
        log_likelihood = (jax.nn.log_softmax(logits[:, 1:]) * jax.nn.one_hot(labels, classes)).sum(1)
        return jnp.mean(jax.nn.softplus(logits[:, 0]) - is_real * logits[:, 0] - log_likelihood)

    def adam(state: Any, gradients: Any, step: Any) -> Any:
        m = jax.tree.map(lambda old, g: 0.5 * old + 0.5 * g, state[1], gradients)
        v = jax.tree.map(lambda old, g: 0.999 * old + 0.001 * g * g, state[2], gradients)
        return jax.tree.map(lambda w, m, v: w - 2e-4 / (1 - 0.5**step) * m / (jnp.sqrt(v / (1 - 0.999**step)) + 1e-8), state[0], m, v), m, v

    @functools.partial(jax.jit, donate_argnums=(0, 1))
    def iterate(generator: Any, discriminators: Any, step: Any, real: Any, real_labels: Any) -> Any:
        noise_key, label_key = jax.random.split(jax.random.key(step))
        labels = jax.random.randint(label_key, (kappa, batch), 0, classes)
        noise = jax.random.normal(noise_key, (kappa, batch, latent))
        fake, pull_back = jax.vjp(lambda weights: jnp.tanh(mlp(weights[0], noise * weights[1][labels])), generator[0])
        for_generator, for_discriminator = jnp.arange(workers) % kappa, (jnp.arange(workers) + 1) % kappa
        gradients = jax.vmap(jax.grad(loss), (0, 0, None, 0))(discriminators[0], jnp.concatenate([real, fake[for_discriminator]], 1),
                                                              jnp.arange(2 * batch) < batch, jnp.concatenate([real_labels, labels[for_discriminator]], 1))
        discriminators = adam(discriminators, gradients, step)
        feedback = jax.vmap(jax.grad(loss, 1), (0, 0, None, 0))(discriminators[0], fake[for_generator], 1, labels[for_generator])
        return adam(generator, pull_back(jnp.zeros_like(fake).at[for_generator].add(feedback / workers))[0], step), discriminators

    keys = jax.random.split(jax.random.key(0), workers)
    models = (init(keys[0], latent, 512, 512, pixels), jnp.ones((classes, latent))), jax.vmap(lambda key: init(key, pixels, 512, 512, 1 + classes))(keys)
    states = [(weights, jax.tree.map(jnp.zeros_like, weights), jax.tree.map(jnp.zeros_like, weights)) for weights in models]
    data = jax.random.uniform(keys[0], (workers, batch, pixels)), jax.random.randint(keys[0], (workers, batch), 0, classes)
    steps = iter(range(1, iterations + 2))

    def step() -> None:
        states[:] = jax.block_until_ready(iterate(*states, next(steps), *data))

    step()
    return timed(step, iterations)


def session_of(model: str) -> Any:
    import onnxruntime
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = CORES
    return onnxruntime.InferenceSession(model, options)


def noise_for(session: Any, count: int) -> dict[str, Array]:
    return {"noise": np.random.default_rng().standard_normal((count, session.get_inputs()[0].shape[1]), np.float32)}


def to_bytes(images: Array) -> Array:
    images *= 127.5
    images += 128
    return images.astype(np.uint8)


def sample(model: str, count: int, out: str) -> Result:
    """Writes samples into an .npy file, or into a folder of PNG files at zlib's fastest level."""
    import onnxruntime  # noqa: F401
    from PIL import Image
    size = 25

    def batches() -> Iterator[Array]:
        session = session_of(model)
        for first in range(0, count, size):
            yield to_bytes(session.run(None, noise_for(session, min(size, count - first)))[0]).transpose(0, 2, 3, 1)

    def write_array() -> None:
        array = None
        for i, images in enumerate(batches()):
            if array is None:
                array = np.lib.format.open_memmap(out, "w+", np.uint8, (count, *images.shape[1:]))
            array[i * size:(i + 1) * size] = images

    def write_files() -> None:
        os.mkdir(out)
        with concurrent.futures.ThreadPoolExecutor(CORES) as pool:
            for i, images in enumerate(batches()):
                list(pool.map(lambda j, image: Image.fromarray(image).save(f"{out}/{j}.png", compress_level=1), range(i * size, count), images))

    return timed(write_array if out.endswith(".npy") else write_files)


def infer(model: str, count: int, result: str) -> Result:
    session = session_of(model)
    noise = noise_for(session, count)
    return timed_calls(lambda: session.run(None, noise) if result == "floats" else to_bytes(session.run(None, noise_for(session, count))[0]))


def infer_in_agon(run: str, count: int) -> Result:
    import agon
    generator = agon.load(run)
    return timed_calls(lambda: generator.sample(count, device="cpu"))


def export_dinov2(path: str, side: int) -> None:
    import torch
    from transformers import AutoModel
    torch.onnx.export(AutoModel.from_pretrained(DINOV2).eval(), (torch.zeros(25, 3, side, side),), path, input_names=["images"])


def evaluate(fake: str, real: str, side: int, model: str) -> Result:
    """Computes the Fréchet distance in DINOv2, which is in PyTorch or in an ONNX file for batches of 25."""
    import onnxruntime  # noqa: F401
    from PIL import Image
    from safetensors.numpy import load_file
    if model == "torch":
        import torch
        from transformers import Dinov2Model
    mean, deviation = (np.array(values, np.float32).reshape(3, 1, 1) * 255 for values in ([0.485, 0.456, 0.406], [0.229, 0.224, 0.225]))

    def distance() -> Any:
        network = Dinov2Model.from_pretrained(DINOV2).eval() if model == "torch" else session_of(model)

        def features(images: Array) -> Any:
            resized = np.stack([np.asarray(Image.fromarray(image.transpose(1, 2, 0)).resize((side, side))).transpose(2, 0, 1) for image in images])
            x = np.ascontiguousarray((resized - mean) / deviation)
            if model != "torch":
                return network.run(None, {"images": x})[1]
            with torch.inference_mode():
                return network(torch.from_numpy(x)).pooler_output.numpy()

        sets = (load_file(path)["images"] for path in (fake, real))
        a, b = (np.concatenate([features(part) for part in np.split(images, len(images) // 25)]) for images in sets)
        first, second = np.cov(a.T), np.cov(b.T)
        return np.square(a.mean(0) - b.mean(0)).sum() + np.trace(first + second) - 2 * np.sqrt(np.linalg.eigvals(first @ second).real.clip(0)).sum()

    return timed(distance)


def shrunk(side: int, path: pathlib.Path) -> Array:
    from PIL import Image, ImageOps
    with Image.open(path) as image:
        image.draft("RGB", (side, side))  # libjpeg then decodes at a lower resolution.
        return np.asarray(ImageOps.fit(image, (side, side), Image.Resampling.BICUBIC))


def all_shrunk(paths: list[pathlib.Path], side: int) -> Array:
    with multiprocessing.get_context("fork").Pool(CORES) as pool:
        return np.stack(pool.map(functools.partial(shrunk, side), paths))


def convert(folder: str, out: str, side: int) -> Result:
    from PIL import Image
    Image.preinit()
    return timed(lambda: np.save(out, all_shrunk(sorted(pathlib.Path(folder).glob("*/*")), side)))


def preview(folder: str, out: str, side: int) -> Result:
    from PIL import Image
    Image.preinit()

    def draw() -> None:
        images = all_shrunk([path for row in sorted(pathlib.Path(folder).iterdir()) for path in sorted(row.iterdir())[:16]], side)
        Image.fromarray(images.reshape(-1, 16, side, side, 3).swapaxes(1, 2).reshape(-1, 16 * side, 3)).save(out, compress_level=1)

    return timed(draw)


def save(path: str, size: int, count: int, library: str) -> Result:
    """Saves tensors of `size` bytes durably, as a checkpoint needs."""
    import torch
    from safetensors.torch import save_file
    state = {str(i): torch.randn(size // 4 // 32) for i in range(32)}

    def write() -> None:
        (save_file if library == "safetensors" else torch.save)(state, path + ".new")
        with open(path + ".new") as file:
            os.fsync(file.fileno())
        os.replace(path + ".new", path)

    return timed(write, count)


if __name__ == "__main__":
    print(json.dumps(globals()[sys.argv[1]](*(int(word) if word.isdigit() else word for word in sys.argv[2:]))))
