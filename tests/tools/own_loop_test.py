#!/usr/bin/env python3
"""Runs the training loops in tools/examples, and repeats them in PyTorch. Usage: own_loop_test.py BUILD"""
import cmath
import collections
import copy
import math
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

sys.dont_write_bytecode = True
from export_check import F, nn, np, read, torch  # noqa: E402

BUILD = Path(sys.argv.pop(1)).resolve()
DATA = Path(tempfile.mkdtemp())
EXTRACTOR = BUILD / "source/algorithms/metrics/mnist.safetensors"
MPI = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1", "OMPI_MCA_mpi_yield_when_idle": "1"}
needs_mpi = unittest.skipUnless(shutil.which("mpirun") and (BUILD / "lib/libagon_mpi.so").exists(), "this build has no MPI")
STEPS, W = 10, 2  # iterations, and the width of the networks
torch.set_default_dtype(torch.float64)
torch.set_num_threads(1)


def write_data(seed):
    random = np.random.default_rng(seed)
    (DATA / "sites").mkdir(exist_ok=True)
    for name, side, channels in ("gray", 28, 1), ("fruit", 64, 3), ("sites/a", 16, 3), ("sites/b", 16, 3):
        masks = {"masks": random.integers(2, size=(70, side, side), dtype=np.uint8)} if side == 16 else {}
        masks |= {"labels": np.arange(70) % 2} if name == "fruit" else {}
        np.savez(DATA / f"{name}.npz", images=random.integers(256, size=(70, channels, side, side), dtype=np.uint8), **masks)


def setUpModule():
    write_data(0)
    unittest.addModuleCleanup(shutil.rmtree, DATA)


def bce(logits, target):
    return F.binary_cross_entropy_with_logits(logits, target + torch.zeros_like(logits))


def adam(models, rate, betas=(0.5, 0.999)):
    return torch.optim.Adam(nn.ModuleList(models).parameters(), rate, betas)


def step(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def down(inputs, outputs, kernel=4, stride=2, padding=1, bias=False):
    return nn.Conv2d(inputs, outputs, kernel, stride, padding, bias=bias)


def up(inputs, outputs, kernel=4, stride=2, padding=1):
    return nn.ConvTranspose2d(inputs, outputs, kernel, stride, padding, bias=False)


def normed(conv, norm=nn.BatchNorm2d, slope=0.):
    return conv, norm(conv.out_channels), nn.LeakyReLU(slope)


class Program:
    """Runs an example in a new folder."""
    data = []

    def new_folder(self):
        return Path(tempfile.mkdtemp(dir=DATA))

    def execute(self, folder, *command, **variables):
        environment = {**os.environ, **MPI, **variables, "TMPDIR": str(folder), "AGON_CUDA_ALGO": "tiles"}
        done = subprocess.run(list(map(str, command)), cwd=folder, env=environment, capture_output=True, text=True, timeout=600)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def train(self, device="cpu", iterations=STEPS, ranks=1, folder=None):
        """Returns the bytes of the saved models by name, and sets self.folder and self.output."""
        self.temporary = self.folder = folder or self.new_folder()
        launcher = ["mpirun", "--oversubscribe", "-n", ranks] if ranks > 1 else []
        self.output = self.execute(self.folder, *launcher, BUILD / "bin" / self.name, *self.data, device, iterations, W)
        return {path.stem: path.read_bytes() for path in self.folder.glob("*.safetensors")}


class Example(Program):
    """Tests a GAN whose reference() trains it in PyTorch, from the same weights, random numbers and batches."""
    gpu_iterations = 3  # eager, captured, replayed

    def states(self, *arguments):
        return {name: read(self.folder / f"{name}.safetensors")[0] for name in self.train(*arguments)}

    def draw_arguments(self):
        return [self.workers, *self.loaders]

    def load(self, name, *layers):
        model = nn.Sequential(*layers)
        model.load_state_dict(self.initial[name])
        return model

    def draw(self, request, *shape):
        self.draws.stdin.write(f"{request}\n".encode())
        self.draws.stdin.flush()
        return torch.tensor(np.frombuffer(self.draws.stdout.read(4 * math.prod(shape)), np.float32), dtype=torch.float64).view(shape)

    def on_server(self, kind, *shape):
        return self.draw(f"{kind} 0 {math.prod(shape)}", *shape)

    def on_workers(self, kind, *shape):
        return self.draw(f"{kind} 1 {math.prod(shape)}", self.workers, *shape)

    def iterations(self):
        for i in range(STEPS):
            self.draw("next", 0)
            yield i

    def distance(self, name, found, expected):
        """Returns the largest difference between two state_dicts' tensors, relative to how far training has moved each."""
        return np.max([(value - expected[key]).norm() / ((value - self.initial[name][key]).norm() + 1e-9) for key, value in found.items()])

    def assert_close(self, distances):
        """Tries several datasets. Where rounding flips a ReLU, CycleGAN's weights soon differ by a tenth, also between two runs of
        PyTorch; otherwise they agree within 1e-5. A fault would show on every dataset."""
        found = []
        for seed in range(2, 18):
            write_data(seed)
            found.append(np.max(distances()))
            if found[-1] < 0.01:
                return
        self.fail(f"expected a distance below 0.01, found {found}")

    def test_follows_pytorch(self):
        self.assert_close(self.distances_from_pytorch)

    def distances_from_pytorch(self):
        self.initial, trained = self.states("cpu", 0), self.states()
        command = ["timeout", 600, BUILD / "bin/print_draws", *self.draw_arguments()]
        with subprocess.Popen(list(map(str, command)), stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as self.draws:
            expected = self.reference()
        self.assertEqual(set(trained), set(expected))
        return [min(self.distance(name, trained[name], model.state_dict()) for model in candidates) for name, candidates in expected.items()]

    @needs_mpi
    def test_weights_do_not_depend_on_the_processes(self):
        alone = self.train(), self.output
        for ranks in {2, self.workers + 1}:
            self.assertTrue((self.train(ranks=ranks), self.output) == alone, ranks)

    @needs_mpi
    def test_runs_on_emulated_gpus_with_nccl(self):
        def distances():
            self.initial, on_cpu = self.states("cpu", 0), self.states("cpu", self.gpu_iterations)
            on_gpus = self.states("cuda-emulated", self.gpu_iterations, min(3, self.workers + 1))
            return [self.distance(name, state, on_cpu[name]) for name, state in on_gpus.items()]

        self.assert_close(distances)
        self.assertEqual(len(list(self.temporary.glob("agon-nccl-*/rank-1"))), 1, "expected one NCCL communicator")


class TrainedExample(Example):
    """Tests an example with run_program(), whose `data` are the flags that print_draws needs too."""
    keys = ["--set", f"algorithm.width={W}"]

    def train(self, device="cpu", iterations=STEPS, ranks=1):
        self.temporary, self.folder = self.new_folder(), self.new_folder()
        launcher = ["mpirun", "--oversubscribe", "-n", ranks] if ranks > 1 else []
        self.output = self.execute(self.temporary, *launcher, BUILD / "bin" / self.name, "train", *self.data, *self.keys, "--device", device,
                                   "--iterations", max(1, iterations), "--out", self.folder, "--quiet", ALL_MODELS="trained" if iterations else "initial")
        return {path.stem: path.read_bytes() for path in self.folder.glob("*.safetensors")}

    def draw_arguments(self):
        return ["train", *self.data, *self.loaders, "--iterations", STEPS, "--out", self.new_folder()]

    def test_passes_the_checks(self):
        lines = self.execute(self.new_folder(), BUILD / "bin" / self.name, "check", *self.data, *self.keys, *self.check_flags).splitlines()
        self.assertEqual([line.split()[0] for line in lines], ["ok"] * 6)


class OwnLoopTest(Example, unittest.TestCase):
    name, workers, loaders, gpu_iterations = "own_loop", 4, [1, 0], 11

    def reference(self):
        def mlp(name, inputs, outputs):
            return self.load(name, nn.Linear(inputs, 96), nn.LeakyReLU(0.2), nn.Linear(96, 96), nn.LeakyReLU(0.2), nn.Linear(96, outputs))

        G, Ds = mlp("generator", 8, 2), [mlp("discriminator", 2, 1) for _ in range(4)]
        g, d = adam([G], 1e-3), adam(Ds, 1e-3)
        angles = torch.arange(128.).view(4, 32) * 2 * math.pi / 5
        for _ in self.iterations():
            real = torch.stack([angles.cos(), angles.sin()], 2) + 0.05 * self.on_workers("randn", 32, 2)
            fake = G(self.on_server("randn", 4, 32, 8))
            step(d, sum(bce(D(x), 1) + bce(D(y.detach()), 0) for D, x, y in zip(Ds, real, fake)))
            step(g, sum(bce(D(y), 1) for D, y in zip(Ds, fake)) / 4)
        return {"generator": [G], "discriminator": Ds[1:]}  # The first worker has just got another's.

    def test_learns_every_mode(self):
        corners = [cmath.rect(1, 2 * math.pi * i / 5) for i in range(5)]
        points = [complex(*map(float, line.split())) for line in self.execute(self.new_folder(), BUILD / "bin/own_loop").splitlines()]
        hits = collections.Counter(corner for corner in corners for point in points if abs(point - corner) < 0.2)
        self.assertGreater(sum(hits.values()), 0.7 * len(points), hits)
        self.assertGreater(min(hits[corner] for corner in corners), 0.08 * len(points), hits)

    @needs_mpi
    def test_gpus_give_equal_weights_on_request(self):
        self.assertTrue(self.train("cuda-emulated", 11, ranks=3) == self.train("cuda-emulated", 11))

    @needs_mpi
    def test_a_rank_that_ends_early_stops_the_others(self):
        program = ["sh", "-c", 'exec "$0" cpu $((3 - OMPI_COMM_WORLD_RANK))', BUILD / "bin/own_loop"]
        folder = self.new_folder()
        subprocess.run(["mpirun", "--oversubscribe", "-n", "2", BUILD / "source/tests/support/record-exit", *program], cwd=folder, env={**os.environ, **MPI},
                       capture_output=True, timeout=120)
        self.assertEqual((folder / "exit-codes").read_text().split()[0], "2")  # Then mpirun kills the other.
        self.assertRegex((folder / "errors").read_text(), r"rank 0 is at scatter\(\) of \[128, 2 features\].* in iteration 3, but rank 1 is at save")

    def test_runs_over_grpc(self):
        with socket.create_server(("127.0.0.1", 0)) as free:
            rendezvous = {**os.environ, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1]), "WORLD_SIZE": "3"}
        folder = self.new_folder()
        ranks = [subprocess.Popen(["timeout", "120", BUILD / "bin/own_loop", "cpu", str(STEPS)], cwd=folder, env={**rendezvous, "RANK": str(rank)},
                                  stdout=subprocess.DEVNULL) for rank in range(3)]
        self.assertEqual([rank.wait() for rank in ranks], [0, 0, 0])
        self.assertTrue((folder / "generator.safetensors").read_bytes() == self.train()["generator"])

    def test_links_the_engine_alone(self):
        libraries = subprocess.check_output(["ldd", BUILD / "bin/own_loop"], text=True)
        self.assertIn("libagon_engine.so", libraries)
        self.assertNotRegex(libraries, r"libagon\.so|libssl|libcrypto|libgrpc|libarchive|libjpeg|libpng")


class DcganTest(Example, unittest.TestCase):
    name, workers, data = "dcgan", 1, [DATA / "gray.npz"]
    loaders = [64, 0, *data]

    def reference(self):
        G = self.load("generator", *normed(up(100, 4 * W, 4, 1, 0)), *normed(up(4 * W, 2 * W, 3)), *normed(up(2 * W, W)), up(W, 1), nn.Tanh())
        D = self.load("discriminator", down(1, W), nn.LeakyReLU(0.2), *normed(down(W, 2 * W), slope=0.2),
                      *normed(down(2 * W, 4 * W), slope=0.2), down(4 * W, 1, 3, 1, 0))
        g, d = adam([G], 2e-4, (0.5, 0.5)), adam([D], 2e-4, (0.5, 0.5))
        for _ in self.iterations():
            real, fake = self.draw("data 0", 64, 1, 28, 28), G(self.on_server("randn", 64, 100, 1, 1))
            step(d, bce(D(real), 0.8 + 0.2 * self.on_workers("rand", 64, 1, 1, 1)[0]) + bce(D(fake.detach()), 0))
            step(g, bce(D(fake), 1))
        return {"generator": [G], "discriminator": [D]}

    def test_resumes_bitwise_and_the_commands_open_its_generator(self):
        whole, grid = self.train(), (self.folder / "samples/000010.png").read_bytes()
        self.assertNotEqual(self.train(iterations=4), whole)
        self.assertTrue(self.train(folder=self.folder) == whole)
        self.assertEqual((self.folder / "samples/000010.png").read_bytes(), grid)
        evaluate = ["eval", "--data", self.data[0], "--extractor", EXTRACTOR, "--samples", 70]
        for command in "sample --count 5 --out s.npz".split(), "export --out g.onnx".split(), evaluate:
            self.execute(self.folder, BUILD / "bin/agon", *command, "generator.safetensors")
        self.assertEqual(np.load(self.folder / "s.npz")["arr_0"].size, 5 * 28 * 28)


class WganGpTest(Example, unittest.TestCase):
    name, workers, data = "wgan_gp", 2, [DATA / "gray.npz"]
    loaders = [16, 32, *data]

    def reference(self):
        G = self.load("generator", *normed(up(64, 4 * W, 4, 1, 0)), *normed(up(4 * W, 2 * W)), *normed(up(2 * W, W)), up(W, 1), nn.Tanh())
        relu = nn.LeakyReLU(0.2)
        D = self.load("critic", down(1, W, bias=True), relu, down(W, 2 * W, bias=True), relu, down(2 * W, 4 * W, bias=True), relu,
                      nn.Flatten(), nn.Linear(64 * W, 1, bias=False))
        average, second = copy.deepcopy(G), copy.deepcopy(G, {id(p): p for p in G.parameters()})  # only its buffers are its own
        g, d = adam([G], 1e-3, (0., 0.9)), adam([D], 1e-3, (0., 0.9))

        def generate():
            return torch.cat([replica(z) for replica, z in zip((G, second), self.on_workers("randn", 16, 64, 1, 1))])

        for i in self.iterations():
            for _ in range(5):
                real, fake = self.draw("data 0", 32, 1, 32, 32), generate().detach()
                mixed = torch.lerp(fake, real, self.on_workers("rand", 16).view(32, 1, 1, 1)).requires_grad_()
                slope = torch.autograd.grad(D(mixed).sum(), mixed, create_graph=True)[0].flatten(1).norm(dim=1)
                step(d, 10 * (slope - 1).square().mean() - D(real).mean() + D(fake).mean())
            step(g, -D(generate()).mean())
            t = 2 ** int(math.log2(i + 1))
            for value, source in zip(average.parameters(), G.parameters()):
                value.data.lerp_(source, 1 - (1 + t) / (10 + t))
        self.draw("end", 0)
        torch.optim.swa_utils.update_bn([self.on_workers("randn", 16, 64, 1, 1)[0] for _ in range(8)], average)
        return {"generator": [average], "critic": [D]}


class CycleganTest(TrainedExample, unittest.TestCase):
    name, workers, data = "cyclegan", 1, ["--data", DATA / "fruit.npz"]
    loaders = "--workers 1 --set algorithm.batch_size=1 algorithm.by_class=true".split()
    check_flags = ["--size", 16]

    def generator(self, name):
        pad, norm, C = nn.ReflectionPad2d, nn.InstanceNorm2d, 4 * W
        blocks = [layer for _ in range(3) for layer in (pad(1), *normed(down(C, C, 3, 1, 0), norm), pad(1), down(C, C, 3, 1, 0), norm(C), nn.Identity())]
        net = self.load(name, pad(3), *normed(down(3, W, 7, 1, 0), norm), *normed(down(W, 2 * W, 3), norm), *normed(down(2 * W, C, 3), norm), *blocks,
                        *normed(up(C, 2 * W), norm), *normed(up(2 * W, W), norm), pad(1), nn.Conv2d(W, 3, 3), nn.Tanh())

        def forward(x):
            x = net[:10](x)
            for first in 10, 18, 26:
                x = x + net[first:first + 8](x)
            return net[34:](x)

        net.forward = forward
        return net

    def reference(self):
        G, H = self.generator("G"), self.generator("F")
        D_X, D_Y = (self.load(name, down(3, W, bias=True), nn.LeakyReLU(0.2), *normed(down(W, 2 * W), nn.InstanceNorm2d, 0.2),
                              *normed(down(2 * W, 4 * W), nn.InstanceNorm2d, 0.2), nn.Conv2d(4 * W, 1, 3, padding=1)) for name in ("D_X", "D_Y"))
        g, d = adam([G, H], 4e-4), adam([D_X, D_Y], 4e-4)
        for i in self.iterations():
            g.param_groups[0]["lr"] = d.param_groups[0]["lr"] = 4e-4 * (1 - i / STEPS)
            x, y = self.draw("data 0", 1, 3, 64, 64), self.draw("data 1", 1, 3, 64, 64)
            fake_y, fake_x = G(x), H(y)
            step(g, (D_Y(fake_y) - 1).square().mean() + (D_X(fake_x) - 1).square().mean() +
                 10 * (F.l1_loss(H(fake_y), x) + F.l1_loss(G(fake_x), y)) + 5 * (F.l1_loss(G(y), y) + F.l1_loss(H(x), x)))
            step(d, sum((D(real) - 1).square().mean() + D(fake.detach()).square().mean() for D, real, fake in ((D_X, x, fake_x), (D_Y, y, fake_y))) / 2)
        return {"G": [G], "F": [H], "D_X": [D_X], "D_Y": [D_Y]}


class Pix2pixTest(TrainedExample, unittest.TestCase):
    name, workers, data = "pix2pix", 2, ["--set", f"data.sites={DATA}/sites"]
    loaders, check_flags = ["--set", "algorithm.batch_size=3"], []

    def reference(self):
        cat = nn.Identity()  # keeps the numbers of the layers
        G = self.load("generator", *normed(down(1, W), slope=0.2), *normed(down(W, 2 * W), slope=0.2), *normed(down(2 * W, 4 * W), slope=0.2),
                      *normed(up(4 * W, 2 * W)), cat, *normed(up(4 * W, W)), cat, up(2 * W, W), nn.ReLU(), nn.Conv2d(W, 3, 3, padding=1), nn.Tanh())
        Ds = [self.load("discriminator", cat, down(4, W), nn.LeakyReLU(0.2), *normed(down(W, 2 * W), nn.InstanceNorm2d, 0.2),
                        nn.Conv2d(2 * W, 1, 4, padding=1)) for _ in range(2)]
        g, d = adam([G], 5e-4), adam(Ds, 5e-4)
        for _ in self.iterations():
            real = self.draw("data 0", 6, 4, 16, 16)  # with the mask as its last channel
            first = G[:3](real[:, 3:])
            second = G[3:6](first)
            images = G[17:](torch.cat([G[13:16](torch.cat([G[6:12](second), second], 1)), first], 1))
            fake = torch.cat([images, real[:, 3:]], 1).chunk(2)
            step(d, sum(bce(D(x), 1) + bce(D(y.detach()), 0) for D, x, y in zip(Ds, real.chunk(2), fake)) / 2)
            step(g, sum(bce(D(y), 1) for D, y in zip(Ds, fake)) / 2 + 10 * F.l1_loss(images, real[:, :3]))
        return {"generator": [G], "discriminator": Ds[:1], "discriminator-worker-0": Ds[:1], "discriminator-worker-1": Ds[1:]}


class FedproxTest(TrainedExample, unittest.TestCase):
    name, workers, data = "fedprox", 4, "--data ring --workers 4 --set data.partition=quantity".split()
    keys, loaders, check_flags = "--set algorithm.mu=5 algorithm.clients=2".split(), ["--set", "algorithm.batch_size=64"], []

    def reference(self):
        def hidden(inputs):
            return nn.Linear(inputs, 96), nn.LeakyReLU(0.2), nn.Linear(96, 96), nn.LeakyReLU(0.2)

        G, D = self.load("generator", *hidden(8), nn.Linear(96, 2)), self.load("discriminator", nn.Flatten(), *hidden(2), nn.Linear(96, 1))
        Gs, Ds = ([copy.deepcopy(model) for _ in range(4)] for model in (G, D))
        optimizers = {model: adam([model], 1e-3) for model in Gs + Ds}
        sizes = self.draw("sizes", 4)

        def proximal(model, start):
            return 5 / 2 * sum((w - w0.detach()).square().sum() for w, w0 in zip(model.parameters(), start.parameters()))

        for _ in self.iterations():
            clients = self.draw("shuffle", 4).int().tolist()[:2]
            batches = [(self.draw("data 0", 4, 64, 2), self.on_workers("randn", 64, 8)) for _ in range(5)]
            for n in clients:
                Gs[n].load_state_dict(G.state_dict())
                Ds[n].load_state_dict(D.state_dict())
                for real, z in batches:
                    fake = Gs[n](z[n])
                    step(optimizers[Ds[n]], bce(Ds[n](real[n]), 1) + bce(Ds[n](fake.detach()), 0) + proximal(Ds[n], D))
                    step(optimizers[Gs[n]], bce(Ds[n](fake), 1) + proximal(Gs[n], G))
            for model, replicas in (G, Gs), (D, Ds):
                model.load_state_dict({key: sum(sizes[n] * replicas[n].state_dict()[key] for n in clients) / sizes[clients].sum()
                                       for key in model.state_dict()})
        return {"generator": [G], "discriminator": [D]}


class OwnKernelTest(Program, unittest.TestCase):
    name = "own_kernel"

    def test_learns_on_both_devices_and_runs_dry(self):
        for device in "cpu", "cuda-emulated":
            self.train(device)
            dry, real = (line.split() for line in self.output.splitlines())
            self.assertEqual(dry[0], real[0])
            self.assertTrue(float(real[0]) > 0 and 0 < float(real[-1]) < 1e-3, real)


if __name__ == "__main__":
    unittest.main()
