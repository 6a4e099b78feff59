#!/usr/bin/env python3
"""Runs a build for ARM under QEMU, and compares its training with that of a build for this machine.

    QEMU_LD_PREFIX=SYSROOT arm_test.py BUILD_ARM BUILD

Any computation by oneDNN ends a program, so the results are those of agon's tiled kernels.
"""
import array
import json
import pathlib
import subprocess
import sys
import tempfile

ARM, NATIVE = (pathlib.Path(folder).resolve() for folder in sys.argv[1:3])
# LD_PRELOAD does not allow spaces.
QEMU = ["qemu-aarch64", "-cpu", "neoverse-n1", "-E", f"LD_LIBRARY_PATH={ARM}/lib", "-E", "LD_PRELOAD=libforbid_dnnl.so"]
AGON_ARM, AGON_NATIVE = [*QEMU, ARM / "bin/agon"], [NATIVE / "bin/agon"]

# Emulation is slow, so the large shapes are checked only for their values in fp32.
KERNEL_TESTS = "*-*_large", "Rows/GemmTest.EqualsLoops/*_fp32_split_large:Rows/ConvolutionTest.EqualsLoops/*_fp32_split_large"
CUDA_TESTS = "Rows/GemmTest.EqualsLoops/odd_*:Rows/ConvolutionTest.EqualsLoops/5x7_k3_*"

# The networks have linear layers, and direct, transposed, Winograd and depthwise convolutions. Adam's usual epsilon
# would amplify the rounding errors of gradients near 0.
SETTINGS = """
run = { iterations = 5, log_every = 1, evaluate_every = 0, sample_every = 0, checkpoint_every = 0 }
world.workers = 2
algorithm = { name = "md-gan", batch_size = 6 }
gan.latent_dim = 30
[generator]
epsilon = 1e-3
layers = [
  "linear 1568", {layer = "reshape", height = 7, width = 7, channels = 32}, "batch_norm", "relu",
  {layer = "conv_transpose2d", out_channels = 16, kernel_size = 4, stride = 2, padding = 1}, "relu",
  {layer = "conv_transpose2d", out_channels = 1, kernel_size = 4, stride = 2, padding = 1}, "tanh"]
[discriminator]
epsilon = 1e-3
layers = [
  {layer = "conv2d", out_channels = 18, kernel_size = 4, stride = 2, padding = 1}, "leaky_relu",
  {layer = "conv2d", out_channels = 18, kernel_size = 3, padding = 1}, "leaky_relu",
  {layer = "conv2d", out_channels = 18, kernel_size = 3, stride = 2, padding = 1, groups = 18}, "flatten", "linear 11"]
"""
TOLERANCE = 1e-5


def output_of(*command):
    return subprocess.run(list(map(str, command)), stdout=subprocess.PIPE, text=True, check=True, timeout=1800).stdout


def run_tests(cases, device):
    command = [*QEMU, "-E", f"AGON_TEST_DEVICE={device}", "-E", "AGON_REQUIRE_CUDA=1", "-E", "AGON_CUDA_ALGO=tiles", ARM / "bin/kernels_tests"]
    done = subprocess.run([*command, "--gtest_brief=1", f"--gtest_filter={cases}"], stdout=subprocess.PIPE, text=True, timeout=3600)
    print(done.stdout, end="", flush=True)
    assert done.returncode == 0 and "] 0 tests" not in done.stdout, f"expected {cases} to run and to pass on {device}"


def train(agon, threads, folder):
    """Returns the hash of all weights, the losses of each iteration, and the generator's weights."""
    run = pathlib.Path(tempfile.mkdtemp(dir=folder))
    summary = output_of(*agon, "train", folder / "settings.toml", "--data", folder / "data.safetensors", "--hold-out", "no",
                        "--device", "cpu", "--out", run, "--quiet", "--json", "--set", f"run.threads={threads}")
    lines = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    losses = [value for line in lines for key, value in line.items() if key.startswith("loss_")]
    saved = (run / "generator.safetensors").read_bytes()
    weights = array.array("f", saved[8 + int.from_bytes(saved[:8], "little"):])
    return json.loads(summary.splitlines()[-1])["weights_hash"], losses, weights


def test_training(folder):
    (folder / "settings.toml").write_text(SETTINGS)
    output_of(*AGON_NATIVE, "data", "synth", "strokes", folder / "data.safetensors", "--count", 100)
    one, two, native = train(AGON_ARM, 1, folder), train(AGON_ARM, 2, folder), train(AGON_NATIVE, 1, folder)
    assert one == two, "expected bitwise identical results with one and two threads"
    for name, found, expected in zip(("losses", "weights"), one[1:], native[1:]):
        errors = [abs(a - b) for a, b in zip(found, expected, strict=True)]
        print(f"MD-GAN: {len(errors)} {name} differ from this machine's by at most {max(errors):.2g}")
        assert all(error <= TOLERANCE for error in errors), f"expected differences of at most {TOLERANCE}"


def main():
    loaded = output_of(*QEMU, "-E", "LD_TRACE_LOADED_OBJECTS=1", ARM / "bin/agon")
    assert "lib/libforbid_dnnl.so" in loaded, "expected the library that forbids oneDNN to be loaded"
    with tempfile.TemporaryDirectory() as folder:
        test_training(pathlib.Path(folder))
    for cases in KERNEL_TESTS:
        run_tests(cases, "cpu")
    run_tests(CUDA_TESTS, "cuda-emulated")


if __name__ == "__main__":
    main()
