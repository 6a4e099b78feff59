#!/usr/bin/env python3
"""Exceeds the limits of sites in docs/reference/limits.md, while agon serve and agon join have a cap on memory and processor time.

    site_limits_test.py BUILD [TEST...]     a folder with bin/agon
"""
import itertools
import json
import os
import pathlib
import runpy
import select
import socket
import sys
import time
import unittest
from collections.abc import Iterable, Iterator

sys.dont_write_bytecode = True
import protocol_test  # noqa: E402
from protocol_test import LIMIT, call, grpc, heartbeats, once, visit, wire  # noqa: E402

REFERENCE = runpy.run_path(str(pathlib.Path(__file__).resolve().parents[2] / "tools/dev/limits-reference"))
LIMITS = {limit.name: limit.values() for limit in REFERENCE["SECTIONS"]["Sites"]}
MEMORY, SECONDS = 1 << 30, 30
CORES = ",".join(map(str, sorted(os.sched_getaffinity(0))[:2]))  # The stacks of threads count as memory.


class Run(protocol_test.Run):
    def start(self, name, *words, prefix=()):
        cap = ["taskset", "-c", CORES, "prlimit", f"--data={MEMORY}", f"--cpu={SECONDS}", "env", "HF_HOME=hub", "HF_HUB_CACHE=hub"]
        super().start(name, *words, prefix=[*cap, *prefix])


def claim(name="c", shape=(1, 8, 8), classes=("x", "y"), workers=1, participates=False, count=9):
    metadata = {"site": name, "shape": shape, "points": False, "classes": classes, "workers": [[count] * len(classes)] * workers}
    return wire.Join(version=wire.VERSION_CURRENT, name=name.encode(), metadata=json.dumps(metadata).encode(), participates=participates)


def numbers(count: int) -> list[str]:
    return [str(k) for k in range(count)]


class Limits(protocol_test.Test):
    def setUp(self):
        self.limit, *self.more = LIMITS.get(self._testMethodName.removeprefix("test_"), [None])

    def server(self, sites=2, **options):
        return Run(self, sites, preset="md-gan-strokes-mlp", defaults=["run.threads=1"], **options)

    def assert_serves(self, run):
        self.assertTrue(visit(run.port, claim("honest", (1, 28, 28)), "accept")[-1].HasField("accept"))

    def assert_refuses(self, join, message):
        run = self.server()
        self.assertIn(message, visit(run.port, join, "accept"))
        self.assert_serves(run)

    def test_every_limit_has_a_test(self):
        self.assertEqual([name for name in LIMITS if not hasattr(self, f"test_{name}")], [])

    def test_site_workers(self):
        self.assert_refuses(claim(workers=self.limit + 1), f"the server allows {self.limit};")

    def test_site_metadata(self):
        self.assert_refuses(claim(classes=["x" * self.limit, "y"]), "bytes of metadata")

    def test_site_values(self):
        self.assert_refuses(claim(shape=(1, 4096, self.limit // 4096 + 1)), "values in a sample")

    def test_site_classes(self):
        self.assert_refuses(claim(classes=numbers(self.limit + 1)), str(self.limit))

    def test_unlisted_classes(self):
        self.assert_refuses(claim(classes=numbers(self.limit + 1)), f"allows {self.limit} unless --classes")

    def test_site_counts(self):
        classes, workers = numbers(20_000), LIMITS["site_workers"][0]
        sites = self.limit // (len(classes) * workers) + 1
        run = self.server(sites + 1, flags=["--classes", ",".join(classes)])
        for k in range(sites):
            responses = call(run.port, heartbeats(claim(f"s{k}", (1, 28, 28), classes[:2], workers, participates=True)))
            self.addCleanup(responses.cancel)
            next(frame for frame in responses if frame.HasField("accept"))
        self.assertIn("class counts", visit(run.port, claim("last", (1, 28, 28), classes), "accept"))

    def test_scatter_images(self):
        run = self.server(1, flags=["--set", "algorithm.scatter=class-aware"])
        visit(run.port, claim(shape=(1, 28, 28), classes=numbers(10), count=self.limit // 10 + 1, participates=True), "abort")
        self.assertEqual(run.exit_code("server"), 2, run.log("server"))
        self.assertIn(f"supports {self.limit} images", run.log("server"))

    def test_join_rate(self):
        run = self.server()
        answers = [visit(run.port, claim(shape=(0, 8, 8)), "accept") for _ in range(2 * self.limit)]
        self.assertNotIn("too many requests", "".join(answers[:self.limit]))
        self.assertIn("too many requests", "".join(answers))

    def test_wire_frame(self):
        run = self.server()
        responses = call(run.port, iter([wire.ClientFrame(join=wire.Join(metadata=bytes(self.limit)))]))
        self.assertEqual(responses.code(), grpc.StatusCode.RESOURCE_EXHAUSTED)
        self.assert_serves(run)

    def test_strangers(self):
        def silence() -> Iterator[wire.ClientFrame]:
            while not time.sleep(1):
                yield wire.ClientFrame(heartbeat=True)

        run = self.server()
        streams = [call(run.port, silence()) for _ in range(self.limit + 10)]
        self.assertIn("it was idle while too many were connected", "".join(stream.details() for stream in streams))
        self.assert_serves(run)

    def test_idle(self):
        run = self.server()
        self.assert_serves(run)
        idle = [self.enterContext(socket.create_connection(("127.0.0.1", run.port), LIMIT)) for _ in range(self.limit + 10)]
        closed, _, _ = select.select(idle[:8], [], [], self.more[0] / 2)
        self.assertNotEqual(closed, [], "the oldest connections are closed before their timeout")
        self.assert_serves(run)

    def test_inboxes(self):
        def fill_every_window(start: wire.ServerFrame) -> Iterable[bytes | wire.ServerFrame]:
            start.start.size = 1000
            yield start
            for peer in range(2, 1000):
                yield from [wire.ServerFrame(data=wire.Data(peer=peer, chunks=[bytes(1 << 18)])).SerializeToString()] * 3

        self.assertGreater(998 * 3 << 18, self.limit)
        run = Run(self, 1).join("a", down=once("start", fill_every_window))
        self.assertEqual(run.exit_code("a"), 3, run.log("a"))
        self.assertIn("more data than this process has asked for", run.log("a"))

    def test_pinned_model(self):
        part, requests = bytes(3 << 20), itertools.count()
        settings = """generator.layers = ["linear 2"]
                      discriminator.layers = [{layer = "pretrained", model = "timm/resnet18.a1_in1k"}, "linear heads"]"""

        def answer(_) -> Iterator[wire.ServerFrame]:
            offer = {"run": "ab", "others": [], "missing_sites": 0, "settings": settings}
            yield wire.ServerFrame(accept=part if next(requests) else json.dumps(offer).encode())

        run = Run(self, 1).join("a", down=answer, flags=["--check"])
        self.assertEqual(run.exit_code("a"), 3, run.log("a"))
        self.assertIn("SHA-256", run.log("a"))
        self.assertEqual(next(requests), 2 + self.limit // len(part))


if __name__ == "__main__":
    unittest.main()
