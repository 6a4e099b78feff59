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
from protocol_test import LIMIT, call, claim, grpc, heartbeats, offer_of, once, visit, wire  # noqa: E402

REFERENCE = runpy.run_path(str(pathlib.Path(__file__).resolve().parents[2] / "tools/dev/limits-reference"))
LIMITS = {limit.name: limit.values() for limit in REFERENCE["SECTIONS"]["Sites"]}
MEMORY, SECONDS = 1 << 30, 30
CORES = ",".join(map(str, sorted(os.sched_getaffinity(0))[:2]))  # The stacks of threads count as memory.


class Run(protocol_test.Run):
    def start(self, name, *words, prefix=()):
        cap = ["taskset", "-c", CORES, "prlimit", f"--data={MEMORY}", f"--cpu={SECONDS}", "env", "HF_HOME=hub", "HF_HUB_CACHE=hub"]
        super().start(name, *words, prefix=[*cap, *prefix])


def numbers(count: int) -> list[str]:
    return [str(k) for k in range(count)]


class Test(protocol_test.Test):
    def setUp(self):
        self.limit, *self.more = LIMITS.get(self._testMethodName.removeprefix("test_"), [None])

    def check_offer(self, settings: str, others: Iterable[str] = (), later_answer: bytes = b"") -> tuple[int, str, int]:
        """Returns the exit code and the log of a site that checks an offer, and the number of its further requests."""
        requests = itertools.count()
        offer = offer_of('generator.layers = ["linear 2"]\n' + settings, others=list(others))

        def answer(_) -> Iterator[wire.ServerFrame]:
            yield wire.ServerFrame(accept=later_answer) if next(requests) else offer
            time.sleep(0.1)

        run = Run(self, 1).join("a", down=answer, flags=["--check"])
        return run.processes["a"].wait(3 * LIMIT), run.log("a"), next(requests) - 1


class Quick(Test):
    def server(self, sites=2, **options):
        return Run(self, sites, preset="md-gan-strokes-mlp", defaults=["run.threads=1"], **options)

    def assert_serves(self, run):
        self.assertTrue(visit(run.port, claim("honest", (1, 28, 28)), "accept")[-1].HasField("accept"))

    def assert_refuses(self, join, message):
        run = self.server()
        self.assertIn(message, visit(run.port, join, "accept"))
        self.assert_serves(run)

    def test_every_limit_has_a_test(self):
        self.assertEqual([name for name in LIMITS if f"test_{name}" not in vars(Quick) | vars(Slow)], [])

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

    def test_scatter_images(self):
        others = [json.dumps({"site": f"s{k}", "shape": [2, 1, 1], "points": True, "classes": numbers(8), "workers": [[10**6] * 8]})
                  for k in range(self.limit // (8 * 10**6) + 1)]
        code, log, _ = self.check_offer('discriminator.layers = ["linear heads"]\nalgorithm.scatter = "class-aware"', others)
        self.assertEqual(code, 2, log)
        self.assertIn(f"supports {self.limit} images", log)


class Slow(Test):
    """Takes three minutes, because a site paces its connections."""

    def test_pinned_model(self):
        part, layers = bytes(3 << 20), '[{layer = "pretrained", model = "timm/resnet18.a1_in1k"}, "linear heads"]'
        code, log, parts = self.check_offer(f"discriminator.layers = {layers}", later_answer=part)
        self.assertEqual(code, 3, log)
        self.assertIn("SHA-256", log)
        self.assertEqual(parts, self.limit // len(part) + 1)


if __name__ == "__main__":
    unittest.main()
