#!/usr/bin/env python3
"""Attacks on agon serve and agon join: a relay, built from protocol.proto alone, rewrites the frames between them.

    protocol_test.py BUILD [TEST...]     a folder with bin/agon
"""
import concurrent.futures
import contextlib
import itertools
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time
import unittest

sys.dont_write_bytecode = True
sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "tools/dev/lib"))
import interpreter  # noqa: E402

interpreter.require_or_skip("grpc", "google.protobuf")
import grpc  # noqa: E402

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "../support"))
from ports import reserve_port  # noqa: E402

BUILD = pathlib.Path(sys.argv.pop(1)).resolve()
if not shutil.which("protoc") or not (BUILD / "lib/libagon_grpc.so").exists():
    print("skipped: needs protoc and the gRPC plugin")
    sys.exit(77)
with tempfile.TemporaryDirectory() as generated:
    subprocess.run(["protoc", "--python_out", generated, "protocol.proto"], check=True,
                   cwd=pathlib.Path(__file__).resolve().parents[2] / "engine/comm/grpc")
    sys.path.append(generated)
    import protocol_pb2 as wire

PACED = pathlib.Path(__file__).resolve().parents[1] / "support/paced"
LIMIT = 120  # seconds, for everything that waits
SMALL = ["run.threads=1", "algorithm.batch_size=8", "run.evaluate_every=0", "run.sample_every=0", "run.log_every=0",
         "run.checkpoint_every=0", "run.iterations=100000000", "world.timeout=60", 'generator.layers=["linear 16", "linear 2"]',
         'discriminator.layers=["linear 128", "relu", "linear heads"]']
HONEST_RANK = 1  # of the site "a"


SITE_TO_SITE = "world.screening=off"  # with screening, all messages go to the server


def once(kind, attack, skip=0):
    """Returns a rewrite that applies `attack` to one frame of `kind` in each connection, after `skip` others."""
    def rewrite(frames):
        seen = itertools.count()
        for frame in frames:
            if frame.WhichOneof("kind") == kind and next(seen) == skip:
                yield from attack(frame)
                break
            yield frame
        yield from frames
    return rewrite


def each(attack):
    """Returns a rewrite that replaces each frame with the list that `attack` returns."""
    return lambda frames: (changed for frame in frames for changed in attack(frame))


def flood(frame_type, peer, generation=0):
    """Returns 400 MB of well-formed data frames."""
    return [frame_type(data=wire.Data(peer=peer, generation=generation, chunks=[bytes(1 << 18)])).SerializeToString()] * 1600


def serialize(frame):
    return frame if isinstance(frame, bytes) else frame.SerializeToString()


def call(port, frames, method="/agon.wire.Coordinator/Run", **options):
    channel = grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)])
    stream = channel.stream_stream(method, serialize, wire.ServerFrame.FromString)
    return stream(frames, wait_for_ready=True, timeout=LIMIT, **options)


def claim(name="c", shape=(1, 8, 8), classes=("x", "y"), workers=1, participates=False, count=9):
    """Returns the request of a site whose workers each claim `count` images of every class."""
    metadata = {"site": name, "shape": shape, "points": False, "classes": classes, "workers": [[count] * len(classes)] * workers}
    return wire.Join(version=wire.VERSION_CURRENT, name=name.encode(), metadata=json.dumps(metadata).encode(), participates=participates)


def offer_of(settings, **fields):
    """Returns the frame in which a server offers a run with `settings`."""
    return wire.ServerFrame(accept=json.dumps({"run": "ab", "others": [], "missing_sites": 0, "settings": settings, **fields}).encode())


def heartbeats(join):
    yield wire.ClientFrame(join=join)
    while not time.sleep(0.1):
        yield wire.ClientFrame(heartbeat=True)


def visit(port, join, until):
    """Joins, and leaves at the first frame of the kind `until`. Returns the frames so far, or the refusal's text."""
    responses, frames = call(port, heartbeats(join)), []
    try:
        while not frames or not frames[-1].HasField(until):
            frames.append(next(responses))
        return frames
    except grpc.RpcError as error:
        return error.details()
    finally:
        responses.cancel()


class Run:
    """A server and its sites, each with its stderr in a file."""

    def __init__(self, test, sites, *settings, preset="md-gan-ring-mlp", defaults=SMALL, flags=()):
        self.test, self.processes = test, {}
        self.folder = pathlib.Path(tempfile.mkdtemp())
        test.addCleanup(shutil.rmtree, self.folder)
        self.port = reserve_port()
        sets = [word for setting in defaults + list(settings) for word in ("--set", setting)]
        self.start("server", "serve", preset, "--sites", sites, "--listen", f"127.0.0.1:{self.port}",
                   "--out", "run", "--json", *sets, *flags, prefix=[PACED])

    def start(self, name, *words, prefix=()):
        environment = dict(os.environ, XDG_STATE_HOME=str(self.folder / "state"))
        with open(self.folder / name, "w") as log:
            process = subprocess.Popen([*prefix, BUILD / "bin/agon", *map(str, words)], cwd=self.folder, env=environment,
                                       stdout=log, stderr=log)
        self.processes[name] = process
        self.test.addCleanup(process.wait)
        self.test.addCleanup(process.kill)

    def join(self, name, up=None, down=None, flags=(), prefix=()):
        """Starts a site. With `up` or `down`, which rewrite a stream of frames, it connects through a relay."""
        def relay(requests, context):
            responses = call(self.port, up(requests) if up else requests)
            context.add_callback(responses.cancel)
            try:
                yield from down(responses) if down else responses
            except grpc.RpcError as error:
                context.abort(error.code(), error.details())
            except ConnectionError as error:
                context.abort(grpc.StatusCode.UNAVAILABLE, str(error))
            except PermissionError as error:
                context.abort(grpc.StatusCode.PERMISSION_DENIED, str(error))

        port = self.port
        if up or down:
            handler = grpc.stream_stream_rpc_method_handler(relay, wire.ClientFrame.FromString, serialize)
            server = grpc.server(concurrent.futures.ThreadPoolExecutor(4),
                                 [grpc.method_handlers_generic_handler("agon.wire.Coordinator", {"Run": handler})],
                                 options=[("grpc.so_reuseport", 0)])
            port = server.add_insecure_port("127.0.0.1:0")
            server.start()
            self.test.addCleanup(server.stop, 0)
        self.start(name, "join", f"127.0.0.1:{port}", "--data", self.test.data, "--name", name, "--out", name + "-parts",
                   "--trust-server", "--device", "cpu", *flags, prefix=prefix)
        return self

    def log(self, name):
        return (self.folder / name).read_text(errors="replace")

    def join_request(self, name):
        """Returns the join request that the server has accepted from the site `name`."""
        events = map(json.loads, self.log("run/audit.jsonl").split("\n")[:-1])
        metadata = next(event["metadata"] for event in events if event["event"] == "accepted" and event["peer"] == name)
        return wire.Join(version=wire.VERSION_CURRENT, name=name.encode(), metadata=json.dumps(metadata).encode(), participates=True)

    def wait_for(self, name, text):
        deadline = time.monotonic() + LIMIT
        while text not in self.log(name) and self.processes[name].poll() is None and time.monotonic() < deadline:
            time.sleep(0.02)
        self.test.assertIn(text, self.log(name))

    def exit_code(self, name):
        return self.processes[name].wait(LIMIT)

    def expect_to_finish_without(self, name):
        """Stops the run, which must end well for the site "a" although it has lost the site `name`."""
        self.wait_for("server", "worker 1 lost")
        self.processes[name].kill()
        self.processes["server"].terminate()
        self.test.assertEqual((self.exit_code("server"), self.exit_code("a")), (143, 0), self.log("server"))
        self.test.assertNotIn("worker 0 lost", self.log("server"))


class Test(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        folder = tempfile.mkdtemp()
        cls.addClassCleanup(shutil.rmtree, folder)
        cls.data = folder + "/ring.safetensors"
        subprocess.run([BUILD / "bin/agon", "data", "synth", "ring", cls.data, "--count", "200"], check=True,
                       capture_output=True, timeout=LIMIT)


class HostileSite(Test):
    def test_swaps_a_discriminator_of_the_wrong_length(self):
        def truncate(frame):
            for index, chunk in enumerate(frame.data.chunks):
                if len(chunk) > 1000:  # only the weights are this long
                    frame.data.chunks[index] = chunk[4:]
            return [frame]

        run = Run(self, 2, "algorithm.swap_epochs=0.2").join("a").join("b", up=each(truncate))
        run.wait_for("server", 'banned "b" because it sent a message of the wrong size')
        self.assertEqual(run.exit_code("b"), 2)
        self.assertIn("was banned from the run", run.log("b"))
        self.assertIn("it is banned", visit(run.port, run.join_request("b"), "accept"))
        run.expect_to_finish_without("b")
        for log in "run/audit.jsonl", "b-parts/audit.jsonl":
            events = [json.loads(line) for line in run.log(log).splitlines()]
            self.assertLessEqual({"connected", "removed", "disconnected", "refused"}, {event["event"] for event in events})
            self.assertTrue(all("wrong size" in event["reason"] for event in events if event["event"] == "removed"))

    def test_sends_another_site_the_wrong_length(self):
        def extend(frame):
            if frame.data.peer == HONEST_RANK:
                frame.data.chunks[0] += b"?"
            return [frame]

        run = Run(self, 2, SITE_TO_SITE).join("a").join("b", up=each(extend))
        run.wait_for("server", 'removed "b" because it sent a message of the wrong size to rank 1')
        self.assertNotIn('"a" because', run.log("server"))

    def test_sends_nan(self):
        def poison(frame):
            for index, chunk in enumerate(frame.data.chunks):
                if len(chunk) == 64 or len(chunk) > 1000:  # feedback and weights
                    frame.data.chunks[index] = b"\xff" * 4 + chunk[4:]
            return [frame]

        for settings in [], ["algorithm.name=all-reduce"]:
            run = Run(self, 2, "run.iterations=60", "run.log_every=20", *settings).join("a").join("b", up=each(poison))
            self.assertEqual([run.exit_code(name) for name in ("server", "a", "b")], [0, 0, 0], run.log("server"))
            self.assertRegex(run.log("server"), "b sent non-finite .* 10 times; dropped")
            self.assertNotIn("a sent", run.log("server"))

    def test_floods_another_site(self):
        senders = set()

        def record(frame):
            senders.add(frame.data.peer)
            return [frame]

        run = Run(self, 2, "algorithm.swap_epochs=0.0").join("a", down=each(record))
        run.join("b", up=once("progress", lambda frame: flood(wire.ClientFrame, HONEST_RANK)))
        run.wait_for("server", 'removed "b" because it sent more data than the receiver has asked for')
        run.expect_to_finish_without("b")
        self.assertEqual(senders, {0})

    def test_rejoins_and_leaves_again_and_again(self):
        run = Run(self, 2, "run.log_every=10", flags=["--rejoin-delay", 0.002])
        run.join("a").join("b").wait_for("server", "10/")
        run.processes["b"].kill()
        run.wait_for("server", "worker 1 lost")
        join, visits, deadline = run.join_request("b"), [], time.monotonic() + LIMIT
        while "it is banned" not in (frames := visit(run.port, join, "start")) and time.monotonic() < deadline:
            visits += [] if isinstance(frames, str) else [frames]  # the last connection may still count as open
        self.assertIn('banned "b" because it has left the run 12 times', run.log("server"))
        self.assertEqual(len(visits), 11)
        self.assertTrue(any(frame.backoff for frames in visits for frame in frames))
        self.assertNotIn('"a"', run.log("server").partition("10/")[2])  # A slow start names all sites.
        run.expect_to_finish_without("b")

    def test_leaves_before_it_is_readmitted(self):
        kinds = []
        run = Run(self, 2, "run.log_every=10", flags=["--rejoin-delay", 60])
        run.join("a", down=each(lambda frame: kinds.append(frame.WhichOneof("kind")) or [frame])).join("b")
        run.wait_for("server", "10/")
        run.processes["b"].kill()
        run.wait_for("server", "worker 1 lost")
        for _ in range(10):
            visit(run.port, run.join_request("b"), "accept")
        run.expect_to_finish_without("b")
        self.assertEqual(kinds.count("failure"), 1)

    def test_claims_a_huge_dataset_and_floods_with_checks(self):
        run = Run(self, 2, preset="auto", defaults=["run.threads=1"])

        def check(shape, classes=("x", "y"), count=1000, workers=1):
            return visit(run.port, claim("c", shape, classes, workers, count=count), "accept")

        self.assertIn("values in a sample", check([2**31 - 1] * 3))
        self.assertIn("bytes of metadata", check([1, 8, 8], ["x" * 200] * 10000))
        self.assertIn("32768", check([1, 8, 8], [str(k) for k in range(32769)], count=1))
        self.assertIn("the server allows 32", check([1, 8, 8], workers=33))
        for channels in 16, 256:
            check([channels, 256, 256], count=10**9)
        peak = pathlib.Path(f"/proc/{run.processes['server'].pid}/status").read_text().split("VmHWM:")[1].split()[0]
        self.assertLess(int(peak), 500 << 10)  # kB
        names = [f"{k:0250}" for k in range(1000)]
        check([1, 8, 8], names)
        self.assertTrue(any("too many requests" in check([0, 8, 8], names) for _ in range(60)))
        self.assertLess(len(run.log("run/audit.jsonl") + run.log("server")), 50000)

    def test_asks_for_other_files_than_pinned_models(self):
        run = Run(self, 1)
        for name, part, message in ("../../etc/passwd", 0, "no pinned model"), ("0" * 64, -1, "/part"), (7, 0, "/model_file"):
            metadata = json.dumps({"model_file": name, "part": part}, separators=(",", ":")).encode()
            self.assertIn(message, visit(run.port, wire.Join(version=wire.VERSION_CURRENT, name=b"a", metadata=metadata), "accept"))

    def test_forges_frames(self):
        rounds = [[(wire.ClientFrame(abort=0), "an abort"),
                   (b"\xff\xff", "a frame that is malformed"),
                   (wire.ClientFrame(data=wire.Data(peer=-1, chunks=[b""])), "an invalid rank")],
                  [(wire.ClientFrame(progress=2**63 - 1), "an invalid iteration"),
                   (wire.ClientFrame(credit=wire.Credit(peer=0, generation=1)), "credit for data"),
                   (wire.ClientFrame(data=wire.Data(peer=HONEST_RANK, generation=2, chunks=[b"?"])), "unrequested data")]]
        for forgeries in rounds:
            frames = iter(forgeries)
            run = Run(self, 2, "algorithm.swap_epochs=0.0").join("a")
            run.join("b", up=once("progress", lambda frame: [frame, next(frames)[0]], skip=1))
            for _, reason in forgeries:
                run.wait_for("server", f'"b" because it sent {reason}')
            self.assertEqual(run.exit_code("b"), 2)
            run.expect_to_finish_without("b")

    def test_stalls(self):
        def after_the_start(attack):
            def rewrite(frames):
                started = False
                for frame in frames:
                    started |= frame.HasField("progress")
                    yield from attack(frame) if started else [frame]
            return rewrite

        def without(kind):
            return after_the_start(lambda frame: [] if frame.HasField(kind) else [frame])

        stall = "world.stall_timeout=10"  # also the time that an honest site has on a busy machine
        no_rejoin = ["--rejoin-delay", "3600"]  # Else "b" may stall again when the server stops, which abandons the iteration.
        endless = [Run(self, 2, stall, flags=no_rejoin).join("a").join("b", up=without("data")),
                   Run(self, 2, stall, flags=no_rejoin).join("a").join("b", up=without("progress"))]
        starves_a = Run(self, 2, stall, SITE_TO_SITE).join("a")
        starves_a.join("b", up=each(lambda frame: [] if frame.data.peer == HONEST_RANK else [frame]))
        alone = Run(self, 1, stall).join("b", up=without("data"))
        never_ready = Run(self, 2, stall, "run.iterations=5").join("a").join("b", up=without("ready"))
        never_answers = Run(self, 3, stall, "run.log_every=10", flags=no_rejoin).join("a").join("b", up=without("iteration")).join("c")
        never_answers.wait_for("server", "10/")
        never_answers.processes["c"].kill()  # the checkpoint after a failure needs every rank's answer
        endless.append(never_answers)
        for run in *endless, starves_a, alone, never_ready:
            run.wait_for("server", 'removed "b" because it held up the run for 10 s')
            run.processes["b"].kill()
            self.assertNotIn('"a" because', run.log("server"))
            if run in endless:
                run.expect_to_finish_without("b")
        starves_a.processes["server"].kill()
        alone.wait_for("server", "lost all sites")
        self.assertEqual((never_ready.exit_code("server"), never_ready.exit_code("a")), (0, 0), never_ready.log("server"))

    def test_rejoins_stalls_and_leaves_in_time(self):
        run = Run(self, 2, "world.stall_timeout=5", "run.log_every=10").join("a").join("b")
        run.wait_for("server", "10/")
        run.processes["b"].kill()
        run.wait_for("server", "worker 1 lost")
        join = run.join_request("b")
        deadline = time.monotonic() + LIMIT
        while "repeatedly held up the run" not in run.log("server") and time.monotonic() < deadline:
            responses = call(run.port, heartbeats(join))
            with contextlib.suppress(grpc.RpcError):  # the last connection may still count as open
                next(frame for frame in responses if frame.HasField("start"))
                time.sleep(2)
            responses.cancel()
            time.sleep(0.1)
        self.assertIn('"b" has repeatedly held up the run', run.log("server"))

    def test_rejoins_and_stalls_while_the_server_stops(self):
        run = Run(self, 2, "world.stall_timeout=3600", "run.log_every=10").join("a").join("b")
        run.wait_for("server", "10/")
        run.processes["b"].kill()
        run.wait_for("server", "worker 1 lost")
        responses = call(run.port, heartbeats(run.join_request("b")))
        self.addCleanup(responses.cancel)
        next(frame for frame in responses if frame.HasField("start"))
        run.processes["server"].terminate()
        self.assertEqual((run.exit_code("server"), run.exit_code("a")), (143, 2), run.log("server") + run.log("a"))
        self.assertIn("the last checkpoint is intact", run.log("server"))
        self.assertNotIn('"a" because', run.log("server"))

    def test_speaks_another_protocol(self):
        run = Run(self, 1)
        join = wire.Join(version=wire.VERSION_CURRENT, name=b"\x1b[2J")
        for frame, method, message in [
                (bytes(24) + b"protocol version 5\0a\0", ["/agon/run"], "got an earlier one; install the same agon release"),
                (wire.ClientFrame(join=wire.Join(version=1000)), [], "uses protocol version 1000"),
                (wire.ClientFrame(ready=0), [], "did not begin with a join request"),
                (wire.ClientFrame(join=join), [], "not printable")]:
            responses = call(run.port, iter([frame]), *method)
            self.assertEqual(responses.code(), grpc.StatusCode.PERMISSION_DENIED)
            self.assertIn(message, responses.details())
        self.assertNotIn("\x1b", run.log("server"))
        bomb = wire.ClientFrame(join=wire.Join(metadata=bytes(1 << 20)))
        self.assertEqual(call(run.port, iter([bomb]), compression=grpc.Compression.Gzip).code(), grpc.StatusCode.UNIMPLEMENTED)


class HostileServer(Test):
    def offer(self, run, name, settings, as_manifest=False, more=(), **options):
        """Lets the site `name` check an offer with `settings`, or one of a run whose manifest has them."""
        fields = dict(more)

        def answer(_):
            if as_manifest:
                metadata = json.loads(run.log(name + "-parts/audit.jsonl").splitlines()[0])["metadata"]
                fields["manifest"] = json.dumps({"sites": [json.dumps(metadata)], "settings": settings, "resumes": False,
                                                 "pretrained": [False, False]})
            yield offer_of("" if as_manifest else settings, **fields)
            time.sleep(0.5)

        run.join(name, down=answer, flags=["--check"], **options)
        return run.exit_code(name), run.log(name)

    def test_has_other_recipes(self):
        run = Run(self, 2)
        for version, side in (0, "on the server"), (99, "at this site"):
            code, log = self.offer(run, "a", 'generator.net = "auto"', more={"recipes": version})
            self.assertEqual((code, f"upgrade agon {side}" in log), (2, True), log)

    def test_asks_whether_a_path_exists(self):
        """The site once opened this path to choose its networks, and went on only if the patient's folder existed."""
        if not shutil.which("strace") or subprocess.run(["strace", "true"], capture_output=True, check=False).returncode != 0:
            self.skipTest("needs strace")
        run = Run(self, 2)
        settings = f'generator.net = "auto"\ngenerator.init_from = "scans/patient1006/../../../..{self.data}"'
        for as_manifest in False, True:
            outcomes = []
            for exists in False, True:
                for folder in "scans", "a-parts":
                    shutil.rmtree(run.folder / folder, ignore_errors=True)
                (run.folder / "scans" / ("patient1006" if exists else "other")).mkdir(parents=True)
                outcomes.append(self.offer(run, "a", settings, as_manifest, prefix=["strace", "-f", "-e", "trace=%file", "-o", "calls"]))
                self.assertIn(self.data, run.log("calls"))
                self.assertNotIn("scans", run.log("calls"))
            self.assertEqual(outcomes[0], outcomes[1])
            self.assertEqual(outcomes[0][0], 2)
            self.assertIn("sets generator.init_from, which a site does not accept", outcomes[0][1])

    def test_offers_settings_that_are_not_listed(self):
        run = Run(self, 2)
        keys = ["discriminator.init_from", "generator.frozen_weights", "data.path", "data.sites", "data.labels", "data.masks",
                "eval.extractor", "run.device", "run.plugins", "extends", '"generator.init_from"', "algorithm.of_a_plugin"]
        nested = '[{layer = "residual", body = [{layer = "pretrained", model = "scans/x"}]}, "linear 1"]'
        cases = [(f'{key} = "scans/x"', f"sets {key.strip(chr(34))}, which a site does not accept") for key in keys]
        cases += [(settings, "loads only those whose hashes it knows") for settings in (
            'discriminator.backbone = "scans/x"', f"generator.layers = {nested}", f"discriminator.layers = {nested}")]
        for k, ((settings, message), as_manifest) in enumerate(itertools.product(cases, (False, True))):
            with self.subTest(settings, as_manifest=as_manifest):
                code, log = self.offer(run, f"site-{k}", settings, as_manifest)
                self.assertEqual(code, 2, log)
                self.assertIn(message, log)

    def test_an_honest_one_keeps_its_paths_to_itself(self):
        first = Run(self, 1, "run.iterations=2").join("a")
        self.assertEqual(first.exit_code("server"), 0, first.log("server"))
        received = []
        run = Run(self, 1, "run.iterations=2", f"generator.init_from={first.folder}/run", flags=["--data", self.data])
        run.join("a", down=each(lambda frame: received.append(serialize(frame)) or [frame]))
        self.assertEqual((run.exit_code("server"), run.exit_code("a")), (0, 0), run.log("server"))
        self.assertRegex(run.log("server"), r"generator: loaded (\d+) of \1 parameters")
        self.assertIn(b"generator.layers", b"".join(received))
        for path in first.folder, self.data:
            self.assertNotIn(str(path).encode(), b"".join(received))
        self.assertEqual(next(run.folder.glob("a-parts/*/generator.safetensors")).read_bytes(),
                         (run.folder / "run/generator.safetensors").read_bytes())

    def test_violates_the_protocol(self):
        def give_rank_0(frame):
            frame.start.rank = 0
            return [frame]

        def extend(frame):
            frame.data.chunks[0] += b"?"
            return [frame]

        for kind, attack, violation in [
                ("data", extend, "a message of the wrong size"),
                ("start", lambda frame: [frame, wire.ServerFrame(failure=wire.Failure())], "a failure that contradicts"),
                ("accept", lambda frame: [frame, wire.ServerFrame(backoff=-1)], "an invalid backoff"),
                ("start", give_rank_0, "an invalid rank"),
                ("start", lambda frame: [frame, frame], "a frame that is malformed or out of order"),
                ("start", lambda frame: [frame, *flood(wire.ServerFrame, 1)], "more data than this process has asked for"),
                ("start", lambda frame: [frame, wire.ServerFrame(progress=2**63 - 1)], "an invalid iteration"),
                ("start", lambda frame: [frame, wire.ServerFrame(decision=wire.Decision())], "an invalid decision")]:
            with self.subTest(violation):
                run = Run(self, 1).join("a", down=once(kind, attack))
                self.assertEqual(run.exit_code("a"), 3, run.log("a"))
                self.assertIn("the server violated the protocol: it sent " + violation, run.log("a"))

    def test_chooses_the_exit_code(self):
        run = Run(self, 1).join("a", down=once("start", lambda frame: [frame, wire.ServerFrame(abort=7)]))
        run.wait_for("a", "reconnecting")
        run = Run(self, 1).join("a", down=once("start", lambda frame: [frame, wire.ServerFrame(abort=0)]))
        self.assertEqual(run.exit_code("a"), 2, run.log("a"))

    def test_restarts_before_it_has_answered(self):
        answers = []

        def interrupt_once(frames):
            answers.append(frames)
            if len(answers) == 1:
                raise ConnectionError("Cancelling all calls")
            yield from frames

        run = Run(self, 1, "run.iterations=20").join("a", down=interrupt_once)
        self.assertEqual(run.exit_code("a"), 0, run.log("a"))
        self.assertGreater(len(answers), 1)

    def test_sends_terminal_escapes(self):
        def refuse(_):
            raise PermissionError("\x1b[2J\x9b" + "x" * 5000)

        run = Run(self, 1).join("a", down=once("accept", refuse))
        self.assertEqual(run.exit_code("a"), 2)
        self.assertRegex(run.log("a"), r"agon: \?\[2J\?x{900,1000}\n")


if __name__ == "__main__":
    unittest.main()
