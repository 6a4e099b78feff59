#!/usr/bin/env python3
"""Structure-aware fuzzing of a whole `agon join` and a whole `agon serve`. CI also runs it under the sanitizers.

    peer_fuzz_test.py BUILD [TEST...]     a folder with bin/agon

To play the server, the fuzzer records honest runs with starts, swaps, checkpoints, failures, rejoins and resumes, and
replays them to a site with mutated JSON, integers, tensors and control frames, or with invented failures and rejoins.
To play a site, it mutates the frames of a real one. AGON_FUZZ_CASES is the number of cases for each recording, and
AGON_FUZZ_SEED their seed.
"""
import collections
import concurrent.futures
import contextlib
import copy
import itertools
import json
import math
import os
import random
import re
import shutil
import struct
import subprocess
import tempfile
import time
import unittest
import unittest.mock
from pathlib import Path

from protocol_test import BUILD, LIMIT, call, grpc, offer_of, reserve_port, serialize, wire

CASES = int(os.environ.get("AGON_FUZZ_CASES", 7))
SEED = os.environ.get("AGON_FUZZ_SEED", "1")

SMALL = """
run = {threads = 1, evaluate_every = 0, sample_every = 0, iterations = 60, log_every = 20, checkpoint_every = 10, keep_checkpoints = 99}
world.timeout = 60
algorithm.batch_size = 8
gan.latent_dim = 4
generator.layers = ["linear 8", "relu", "linear 2"]
discriminator.layers = ["linear 40", "leaky_relu 0.2", "linear heads"]
"""
SWAPS = ["algorithm.swap_epochs=0.2", "algorithm.swap_optimizer_state=transfer"]
SCENARIOS = {
    "swaps": SWAPS + ["algorithm.compress_feedback=top-k"],
    "roaming": SWAPS + ["algorithm.discriminators=1", "run.seed=1"],  # the model is at worker 1 at a checkpoint
    "unscreened": SWAPS + ["world.screening=off"],
    "async": SWAPS + ["algorithm.name=md-gan-async"],
    "fedavg": ["algorithm.name=fl-gan", "algorithm.round_iterations=4"],
    "all-reduce": ["algorithm.name=all-reduce"],
    # On images, and long enough for the final check.
    "cyclic": ["algorithm.name=cyclic", "algorithm.local_steps=4", "algorithm.model_bits=16", "teacher.steps=40",
               'discriminator.layers=["flatten", "linear 40", "leaky_relu 0.2", "linear heads"]',
               'generator.layers=["linear 8", "relu", "linear 16", {layer="reshape", height=4, width=4, channels=1}]'],
    "fegan": ["algorithm.name=fegan", "algorithm.round_iterations=4"],
    "program": [],  # of run_program()
}
WITH_DEADLINE = "fegan"  # Its server also sends the schedule. The deadline is too far for the clock to matter.
WORKERS = {"a": [0, 1], "b": [2]}
REPORT = struct.Struct("<8i")  # of one worker, in the final check
CHECKPOINT_STATUS_BYTES = 512  # one more message, the end of a barrier, completes the checkpoint
# A sanitizer has fired, or something got past the boundary and was stopped only by a later barrier.
FAULT = re.compile("Sanitizer|runtime error:|replica index out of range|internal error|threw \"|"
                   "json\\.exception|_M_range_check|terminate called")
INTEGERS = [-1, 0, 1, 2, 3, 4, 255, 10**6, 2**31 - 1, 2**31, 2**53, 2**63 - 1, -2**63]

Message = collections.namedtuple("Message", "peer generation data sent", defaults=[0])  # the site had `sent` so many before it
Wait = collections.namedtuple("Wait", "iteration sent", defaults=[-1, 0])  # until the site has reported and sent so much
SETTLE = object()  # in a script: wait until the site has used what it can
TRAINING = object()  # in a transcript: the site has reported its first iteration


def wait_until(condition):
    deadline = time.monotonic() + LIMIT
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.01)


class Agon:
    """A process in `folder`, with its output in a file."""

    def __init__(self, stack, folder, name, *words, program="agon"):
        self.path = folder / f"{name}.log"
        with open(self.path, "w") as log:
            self.process = subprocess.Popen([BUILD / "bin" / program, *map(str, words)], cwd=folder, stdout=log, stderr=log,
                                            env=dict(os.environ, XDG_STATE_HOME=str(folder / "state")))
        stack.callback(self.kill)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def log(self):
        return self.path.read_text(errors="replace")

    def exit_code(self):
        with contextlib.suppress(subprocess.TimeoutExpired):
            return self.process.wait(LIMIT)
        raise AssertionError(f"{self.path.stem} hangs:\n{self.log()}")

    def wait_until_idle(self, is_ready=lambda: False):
        """Returns when `is_ready`, when the process has ended, or when all its threads have slept for a while."""
        def is_idle():
            with contextlib.suppress(OSError):
                threads = Path(f"/proc/{self.process.pid}/task").glob("*/stat")
                return all(path.read_text().rpartition(")")[2].split()[0] == "S" for path in threads)

        polls = collections.deque(maxlen=4)
        wait_until(lambda: is_ready() or self.process.poll() is not None or (polls.append(is_idle()) or sum(polls) == 4))


def listen(stack, handler):
    """Serves the coordinator's method with `handler`, and returns the port."""
    method = grpc.stream_stream_rpc_method_handler(handler, wire.ClientFrame.FromString, serialize)
    server = grpc.server(concurrent.futures.ThreadPoolExecutor(4),
                         [grpc.method_handlers_generic_handler("agon.wire.Coordinator", {"Run": method})],
                         options=[("grpc.so_reuseport", 0)])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    stack.callback(server.stop, 0)
    return port


def relay(stack, port, up=iter, down=iter):
    """Returns the port of a relay to `port`. `up` and `down` rewrite the streams of frames."""
    def handler(requests, context):
        responses = call(port, up(requests))
        context.add_callback(responses.cancel)
        try:
            yield from down(responses)
        except grpc.RpcError as error:
            context.abort(error.code(), error.details())
    return listen(stack, handler)


class Federation:
    """The folder of a server and its sites."""

    def __init__(self, stack, scenario):
        self.stack, self.settings = stack, SCENARIOS[scenario]
        self.data = DATA / "images" if "teacher.steps=40" in self.settings else DATA
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        budget = "minutes = 600, tflop = 1, " if scenario == WITH_DEADLINE else ""  # --set would discard the iterations.
        self.program = "faulty_program" if scenario == "program" else "agon"
        text = SMALL.partition("gan.")[0].replace("evaluate_every = 0, ", "") if scenario == "program" else SMALL
        (self.folder / "small.toml").write_text(text.replace("run = {", "run = {" + budget))
        self.port = reserve_port()

    def serve(self, *words, sites=2):
        sets = [word for setting in self.settings for word in ("--set", setting)]
        return Agon(self.stack, self.folder, "server", "serve", "small.toml", "--sites", sites, "--listen",
                    f"127.0.0.1:{self.port}", "--out", "run", "--json", "--rejoin-delay", 0, *sets, *words, program=self.program)

    def join(self, name, port=None, folder=None, stack=None):
        for origin in (folder or self.folder).glob(f"{name}/*/origin.json"):  # Each relay has a port of its own.
            origin.unlink()
        return Agon(stack or self.stack, folder or self.folder, name, "join", f"127.0.0.1:{port or self.port}", "--data",
                    self.data / name, "--name", name, "--out", name, "--device", "cpu", "--threads", 1, "--trust-server",
                    program=self.program)

    def checkpoint_state(self, iteration):
        file = (self.folder / f"run/checkpoints/iteration-{iteration:09}.safetensors").read_bytes()
        header = json.loads(file[8:8 + struct.unpack_from("<Q", file)[0]])
        description = json.loads(header["__metadata__"]["description"])
        return {key: description[key] for key in ("iteration", "living", "hosts", "journal", "algorithm")}


class Recording:
    """What one connection of a site has received, and the site's folder before it.

    If `disturb` returns true for the status of a checkpoint, the whole run stands still there until a site has failed
    or rejoined. A replay could not find again a moment that a race has chosen.
    """

    def __init__(self, federation, site, disturb=lambda: False):
        self.federation, self.site, self.items, self.sent = federation, site, [], 0
        self.before = Path(federation.stack.enter_context(tempfile.TemporaryDirectory()))
        if (federation.folder / site).exists():
            shutil.copytree(federation.folder / site, self.before / site)
        self.state = None  # of the server at the first checkpoint

        def up(frames):
            for frame in frames:
                if frame.HasField("progress") and TRAINING not in self.items:
                    self.items.append(TRAINING)
                self.sent += len(frame.data.chunks)
                yield frame

        def down(frames):
            held = []
            for frame in frames:
                is_status = any(len(chunk) == CHECKPOINT_STATUS_BYTES for chunk in frame.data.chunks)
                is_readmission = frame.HasField("start") and frame.start.iteration >= 0  # Its decision must precede TRAINING.
                if (held and frame.HasField("data")) or is_readmission or (is_status and disturb()):
                    held.append(frame)
                    continue
                batch = [frame]
                if frame.HasField("failure") or frame.decision.rejoined:
                    batch, held = [*held, frame], []
                for passed in batch:
                    if passed.HasField("data"):
                        for chunk in passed.data.chunks:
                            self.add(Message(passed.data.peer, passed.data.generation, chunk, self.sent))
                    elif not passed.HasField("heartbeat"):
                        self.items.append(passed)
                yield from batch

        self.process = federation.join(site, relay(federation.stack, federation.port, up, down))

    def add(self, message):
        """Records a message. JSON goes right after its size, even if a control frame has come between them."""
        size = message._replace(data=struct.pack("<q", len(message.data)))[:3]
        last = max((i for i, item in enumerate(self.items) if isinstance(item, Message) and item.peer == message.peer), default=None)
        follows_size = last is not None and self.items[last][:3] == size and parse_json(message.data) is not None
        self.items.insert(last + 1 if follows_size else len(self.items), message)

    def replay(self, items, until=None):
        """Plays the server with `items`. Returns the site's exit code and output, and the generation of each message sent.

        The replay ends when the site hangs up, or until(messages) is true. Without `until`, a changed transcript may leave
        the site waiting for ever, so the replay goes on whenever the site seems idle; any outcome of that is valid.
        """
        sent, calls, progress = [], [], [-1]

        def read(requests):
            with contextlib.suppress(grpc.RpcError):
                for frame in requests:
                    sent.extend(frame.data.generation for _ in frame.data.chunks)
                    if frame.HasField("progress"):
                        progress.append(frame.progress)

        def play(requests, context):
            calls.append(context)
            if len(calls) == 1:
                reader = readers.submit(read, requests)
                is_unchanged = True  # So far. The site then must do what it did, however long that takes.
                for step, recorded in itertools.zip_longest(script_of(items), script_of(self.items)):
                    is_unchanged = is_unchanged and type(step) is type(recorded) and step == recorded
                    if isinstance(step, Wait):
                        def is_ready(step=step):
                            return reader.done() or (progress[-1] >= step.iteration and len(sent) >= step.sent)
                        (wait_until if is_unchanged else site.wait_until_idle)(is_ready)
                    elif step is SETTLE:
                        site.wait_until_idle()
                    elif isinstance(step, Message):
                        yield wire.ServerFrame(data=wire.Data(peer=step.peer, generation=step.generation, chunks=[step.data]))
                    elif step is not None:
                        yield step
                (wait_until if is_unchanged or until else site.wait_until_idle)(lambda: reader.done() or (until and until(sent)))
            context.abort(grpc.StatusCode.PERMISSION_DENIED, "the fuzzer has ended")

        with concurrent.futures.ThreadPoolExecutor(1) as readers, contextlib.ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            shutil.copytree(self.before, folder, dirs_exist_ok=True)
            site = self.federation.join(self.site, listen(stack, play), folder, stack)
            code = site.exit_code()
            last = json.loads((folder / self.site / "audit.jsonl").read_text().splitlines()[-1])
            return code, site.log(), sent, last


def script_of(items):
    """Yields the frames and messages of a transcript, and what to wait for between them.

    A site accepts no decision for an iteration that it has begun. So decisions are sent as early as possible: at the
    first iteration, or right after a failure, before the site has the data to go on.
    """
    def is_kind(item, kind):
        return isinstance(item, wire.ServerFrame) and item.HasField(kind)

    trains = False
    for index, item in enumerate(items):
        if item is TRAINING or is_kind(item, "failure"):
            trains |= item is TRAINING
            yield from [Wait(iteration=0)] if item is TRAINING else [SETTLE, item]
            for later in items[index + 1:] if trains else []:
                if is_kind(later, "failure"):
                    break
                if is_kind(later, "decision"):
                    yield from (wire.ServerFrame(query=True), later)
        elif isinstance(item, Message):
            if len(item.data) == CHECKPOINT_STATUS_BYTES:  # a failure may follow
                yield Wait(sent=item.sent)
            yield item
        elif is_kind(item, "progress"):  # must not be beyond the site's own
            yield from (Wait(iteration=item.progress), item)
        elif not (is_kind(item, "query") or (trains and is_kind(item, "decision"))):
            yield item


def record(stack, scenario):
    """Returns recordings of a start in which the other site fails and rejoins, of that rejoin, and of a resume."""
    federation, recordings, checkpoints = Federation(stack, scenario), {}, itertools.count(1)

    def disturb():
        checkpoint = next(checkpoints)
        if checkpoint == 2:
            other.kill()
        elif checkpoint == 3:
            recordings["rejoin"] = Recording(federation, "b")
        return checkpoint in (2, 3)

    def finish(server, name, first_checkpoint):
        assert server.exit_code() == 0, server.log()
        for recording in recordings.values():
            assert recording.process.exit_code() == 0, recording.process.log()
        recordings[name].state = federation.checkpoint_state(first_checkpoint)

    server, other = federation.serve(), federation.join("b")
    recordings["start"] = Recording(federation, "a", *([] if scenario == "roaming" else [disturb]))
    finish(server, "start", 10)
    has_schedule = any(isinstance(item, Message) and item.data == b"60:60" for item in recordings["start"].items)
    assert has_schedule == (scenario == WITH_DEADLINE)
    other.exit_code()
    server, other = federation.serve("--resume", "--iterations", 75), federation.join("b")
    recordings["resume"] = Recording(federation, "a")
    finish(server, "resume", 70)
    return recordings


# ---- Mutations -------------------------------------------------------------------------------------------------------

def parse_json(text):
    with contextlib.suppress(ValueError):
        if text[:1] in ("{", "[", b"{", b"["):
            return json.loads(text)


def mutated_json(value, rng):
    """Returns `value` with one change at some depth. JSON and TOML within strings are changed in the same way."""
    if isinstance(value, (dict, list)) and value and rng.random() < (0.95 if isinstance(value, dict) else 0.5):
        value = copy.copy(value)
        key = rng.choice(list(value) if isinstance(value, dict) else range(len(value)))
        value[key] = mutated_json(value[key], rng)
        return value
    if rng.random() < 0.1:
        return rng.choice([None, "", "\x1b[2J", [], {}, 0.5, True, json.loads("[" * 200 + "]" * 200)])
    if isinstance(value, list):
        return rng.choice([value[1:], value[:-1], value + value[:1], value * 50, value[::-1], rng.sample(range(3), rng.randint(1, 3))])
    if isinstance(value, str) and parse_json(value) is not None:
        return json.dumps(mutated_json(parse_json(value), rng))
    if isinstance(value, str) and (numbers := list(re.finditer(r"(?<== )[\d.]+", value))):
        number = rng.choice(numbers)
        return value[:number.start()] + str(rng.choice(INTEGERS)) + value[number.end():]
    if isinstance(value, str):
        return rng.choice(["", "../" + value, value * 300, "not in JSON: nan"])
    if isinstance(value, dict):
        return dict(list(value.items())[1:])
    return (not value) if isinstance(value, bool) else rng.choice(INTEGERS + [1e308, -1.0] * isinstance(value, float))


def mutated_bytes(data, rng):
    at = rng.randrange(len(data) // 4 or 1) * 4
    word = rng.choice([b"\xff\xff\xff\xff", b"\xff\xff\xff\x7f", b"\0\0\x80\x7f", b"\xff\xff\x7f\x7f", b"\x09\0\0\0"])
    same_size = [rng.randbytes(len(data)), (data[:at] + word + data[at + 4:])[:len(data)], (word * len(data))[:len(data)]]
    integers = [struct.pack("<q", rng.choice(INTEGERS)) for _ in range(9)] if len(data) == 8 else []
    return rng.choice(3 * same_size + integers + [data[1:], data + b"?"])


def mutated_frame(frame, rng):
    """Returns a copy of a control frame with one field changed."""
    frame = copy.deepcopy(frame)
    parent, (field, value) = frame, frame.ListFields()[0]
    if field.message_type:
        parent, field = value, rng.choice(list(field.message_type.fields))
    value = getattr(parent, field.name)
    with contextlib.suppress(ValueError, TypeError):  # The integer does not fit.
        if isinstance(value, bytes) and parse_json(value) is not None:
            setattr(parent, field.name, json.dumps(mutated_json(parse_json(value), rng)).encode())
        elif hasattr(value, "extend"):  # a repeated field, in every version of protobuf
            value[:] = rng.sample(range(-1, 4), rng.randint(0, 2))
        else:
            setattr(parent, field.name, rng.choice(INTEGERS))
    return frame


def text_messages(value, generation=0):
    """Returns the messages of Communicator::broadcast() for JSON."""
    text = json.dumps(value).encode()
    return [Message(0, generation, struct.pack("<q", len(text))), Message(0, generation, text)]


def json_indices(items):
    """Returns the positions of the JSON messages, without the empty list of inherited warnings that ends a run."""
    return [i for i, item in enumerate(items) if isinstance(item, Message) and parse_json(item.data) not in (None, [])
            and isinstance(items[i - 1], Message) and items[i - 1].data == struct.pack("<q", len(item.data))]


def with_json(items, index, value):
    return items[:index - 1] + text_messages(value, items[index].generation) + items[index + 1:]


def with_failure(items, state, gone, rejoin=None):
    """Returns a transcript in which rank 2 fails just before the end of the first checkpoint, where the server claims
    `state`, and that the workers `gone` have left. If it claims a state for a `rejoin`, the rank then comes back."""
    messages = [i for i, item in enumerate(items) if isinstance(item, Message)]
    at = next(later for i, later in zip(messages, messages[1:]) if len(items[i].data) == CHECKPOINT_STATUS_BYTES)
    episode = [wire.ServerFrame(failure=wire.Failure(absent=[2])), *text_messages(state, 1),
               *(Message(0, 1, struct.pack("<q", worker in gone)) for worker in range(3))]
    if rejoin:
        episode += [wire.ServerFrame(decision=wire.Decision(iteration=state["iteration"], rejoined=[2])), *text_messages(rejoin, 1)]
    rest = [item._replace(generation=item.generation + 1) if isinstance(item, Message) else item for item in items[at + 1:]]
    return items[:at] + episode + rest


def mutated_transcript(recording, rng):
    items = recording.items
    kind = rng.choice(["json"] * 4 + ["bytes", "bytes", "frame", "order"] + ["rejoin", "rejoin", "failure"] * bool(recording.state))
    if kind == "json":
        index = rng.choice(json_indices(items)[-2:] * 3 + json_indices(items))  # The last ones hold the run's state.
        return with_json(items, index, mutated_json(parse_json(items[index].data), rng))
    if kind in ("rejoin", "failure"):
        alive = sorted(rng.sample(range(3), rng.randint(1, 3)))
        if kind == "rejoin" and len(alive) != 2:  # Most lies must be plausible to get past the first checks.
            alive = WORKERS["a"]
        state = dict(recording.state, living=alive, hosts=rng.choice([alive, alive[-1:], recording.state["hosts"]]))
        if rng.random() < 0.3:
            state = mutated_json(state, rng)
        if kind == "rejoin":
            return with_failure(items, recording.state, [2], rejoin=state)
        return with_failure(items, state, rng.sample(range(3), rng.randint(0, 2)))
    groups = collections.defaultdict(list)  # Rare kinds of item are chosen as often as frequent ones.
    for index, item in enumerate(items):
        if item is not TRAINING and (kind == "order" or isinstance(item, Message) == (kind == "bytes")):
            groups[len(item.data) if isinstance(item, Message) else item.WhichOneof("kind")].append(index)
    index = rng.choice(rng.choice(list(groups.values())))
    item = items[index]
    changed = (rng.choice([[], [item, item]]) if kind == "order" else
               [item._replace(data=mutated_bytes(item.data, rng)) if kind == "bytes" else mutated_frame(item, rng)])
    return items[:index] + changed + items[index + 1:]


# ---- Tests -----------------------------------------------------------------------------------------------------------

def setUpModule():
    global DATA
    DATA = Path(tempfile.mkdtemp())
    unittest.addModuleCleanup(shutil.rmtree, DATA)
    for site, workers in {**WORKERS, "c": [3]}.items():
        (DATA / site).mkdir()
        for worker in workers:
            subprocess.run([BUILD / "bin/agon", "data", "synth", "ring", DATA / f"{site}/worker-{worker}.safetensors", "--count",
                            "200", "--seed", str(worker + 1)], check=True, capture_output=True, timeout=LIMIT)
            (DATA / f"{site}/worker-{worker}-test.safetensors").unlink(missing_ok=True)
            images = DATA / f"images/{site}/worker-{worker}.safetensors"
            images.parent.mkdir(parents=True, exist_ok=True)
            header = json.dumps({"images": {"dtype": "U8", "shape": [40, 1, 4, 4], "data_offsets": [160, 800]},
                                 "labels": {"dtype": "I32", "shape": [40], "data_offsets": [0, 160]}}).encode().ljust(248)
            images.write_bytes(struct.pack("<Q", 248) + header + struct.pack("<40i", *[0, 1] * 20) + random.Random(worker).randbytes(640))


class HostileServer(unittest.TestCase):
    def replay(self, recording, items, until=None):
        code, log, sent, last_event = recording.replay(items, until)
        self.assertIn(code, (0, 2, 3, 4), log)
        self.assertNotRegex(log, FAULT)
        self.assertNotIn("\x1b", log)
        self.assertEqual(last_event["event"] == "finished", code == 0, log)
        return code, log, sent

    def record(self, stack, scenario):
        """Returns recordings, after checking that they hold the run's state and run to their end unchanged."""
        recordings = record(stack, scenario)
        for recording in recordings.values():
            code, log, _ = self.replay(recording, recording.items)
            self.assertEqual(code, 0, log)
            self.assertTrue(json_indices(recording.items))
        return recordings

    def expect_no_more_than(self, sent, recording, items, failures=0):
        """Checks that a site has `sent` no more than it does after `items`. What it sends just before `failures` is a race.

        The site must accept `items`: if it hangs up, it drops the messages that are still queued.
        """
        def count(generations):
            return sum(generation >= failures for generation in generations)
        self.assertLessEqual(count(sent), count(self.replay(recording, items, until=lambda more: count(more) >= count(sent))[2]))

    def test_fuzz(self):
        codes = collections.Counter()
        for scenario in SCENARIOS:
            with self.subTest(scenario), contextlib.ExitStack() as stack:
                for name, recording in self.record(stack, scenario).items():
                    for case in range(CASES):
                        seed = f"{SEED} {scenario} {name} {case}"
                        with self.subTest(seed):
                            codes[self.replay(recording, mutated_transcript(recording, random.Random(seed)))[0]] += 1
        print("cases by exit code:", dict(codes))

    def test_sends_a_teacher_or_reports_that_are_invalid(self):
        with contextlib.ExitStack() as stack:
            recording = self.record(stack, "cyclic")["resume"]
            messages = {i: item.data for i, item in enumerate(recording.items) if isinstance(item, Message)}
            reports = max(i for i, data in messages.items() if len(data) == 3 * REPORT.size)
            teacher = max(i for i, data in messages.items() if i < reports and len(data) > 10_000)
            for index, word, code, text in (reports, 101, 3, "results of the final check"), (reports, 99, 0, ""), (teacher, -1, 4, "teacher"):
                items = list(recording.items)
                items[index] = items[index]._replace(data=struct.pack("<i", word) * (len(messages[index]) // 4))
                found, log, _ = self.replay(recording, items, until=lambda _: False)
                self.assertEqual(found, code, log)
                self.assertIn(text, log)

    def test_sends_another_model_than_the_pinned_one(self):
        def play(requests, context):
            offer = offer_of('generator.layers = ["linear 2"]\ndiscriminator.layers = [{layer = "pretrained", model = "timm/resnet18.a1_in1k"}]')
            yield wire.ServerFrame(accept=b"{}") if b"model_file" in next(requests).join.metadata else offer
            list(requests)

        with contextlib.ExitStack() as stack:
            folder = Federation(stack, "fegan").folder
            stack.enter_context(unittest.mock.patch.dict(os.environ, HF_HUB_CACHE=str(folder / "cache")))
            site = Agon(stack, folder, "a", "join", f"127.0.0.1:{listen(stack, play)}", "--data", DATA / "a", "--trust-server", "--check")
            self.assertEqual(site.exit_code(), 3, site.log())
            self.assertIn("but the server sent one with", site.log())
            self.assertEqual([path for path in (folder / "cache").rglob("*") if path.is_file()], [])

    def test_asks_for_the_model_of_a_worker_that_has_none(self):
        """The site must notice, say so, and send nothing more: it once sent the memory before its models."""
        with contextlib.ExitStack() as stack:
            recordings = self.record(stack, "roaming")
            vulnerable = [recording for recording in recordings.values() if recording.state["hosts"] == [1]]
            self.assertTrue(vulnerable, "expected a checkpoint at which worker 0 has no model, and its site has one")
            for recording in vulnerable:
                items = with_failure(recording.items, recording.state, [2], rejoin=dict(recording.state, living=[0, 1]))
                code, log, sent = self.replay(recording, items, until=lambda _: False)
                self.assertEqual(code, 3, log)
                self.assertIn("expected no site to rejoin", log)
                rejoin = next(i for i, item in enumerate(items) if isinstance(item, wire.ServerFrame) and item.decision.rejoined)
                self.expect_no_more_than(sent, recording, items[:rejoin], failures=1)

            resume = recordings["resume"]
            index = json_indices(resume.items)[-1]
            for hosts, living in ([0, 1, 2], [0, 1, 2]), ([2], [0, 1]), ([-1], [0, 1, 2]), ([], [0, 1, 2]):
                header = parse_json(resume.items[index].data)
                header["description"].update(hosts=hosts, living=living)
                code, log, sent = self.replay(resume, with_json(resume.items, index, header), until=lambda _: False)
                self.assertEqual(code, 3, log)
                self.assertRegex(log, "at /description/hosts.* the server is faulty or has been modified")
                self.expect_no_more_than(sent, resume, resume.items[:index])


def is_finite(path):
    """Returns whether all floats in a safetensors file are finite."""
    stored = path.read_bytes()
    end = 8 + struct.unpack_from("<Q", stored)[0]
    spans = [entry["data_offsets"] for entry in json.loads(stored[8:end]).values() if entry.get("dtype") == "F32"]
    return all(math.isfinite(value) for begin, stop in spans for value, in struct.iter_unpack("<f", stored[end + begin:end + stop]))


class HostileSite(unittest.TestCase):
    def test_fuzz(self):
        for scenario in sorted(set(SCENARIOS) - {"roaming", "unscreened"}):  # These trust the sites to stay, or to be honest.
            for case in range(max(1, CASES // 5)):
                seed = f"{SEED} {scenario} {case}"
                with self.subTest(seed), contextlib.ExitStack() as stack:
                    self.fuzz(Federation(stack, scenario), random.Random(seed))

    def run_until_report(self, others, on_report):
        """Runs site b beside `others`, and replaces its report with on_report(its process). Returns the server's log and result."""
        def up(frames):
            for frame in frames:
                for i, chunk in enumerate(frame.data.chunks):
                    if len(chunk) == REPORT.size:
                        frame.data.chunks[i] = on_report(site)
                yield frame

        with contextlib.ExitStack() as stack:
            federation = Federation(stack, "cyclic")
            server = federation.serve(sites=1 + len(others))
            honest = [federation.join(name) for name in others]
            site = federation.join("b", relay(stack, federation.port, up))
            for process in server, *honest:
                self.assertEqual(process.exit_code(), 0, process.log())
            self.assertTrue((federation.folder / "run/generator.safetensors").exists())
            summary = json.loads((federation.folder / "run/summary.json").read_text())
            self.assertEqual((summary["iterations"], summary["interrupted"]), (60, False))
            return server.log(), summary

    def test_lies_in_the_final_check(self):
        log, summary = self.run_until_report("c", lambda _: REPORT.pack(-1, -1, -1, -1, 2**31 - 1, -1, -1, -1))
        self.assertIn("results of the final check", log)
        self.assertNotIn("masks", summary.get("collapse", ""))
        self.assertIn("all masks are full", self.run_until_report("c", lambda _: REPORT.pack(100, -1, -1, -1, 100, -1, -1, -1))[1]["collapse"])

    def test_dies_in_the_final_check(self):
        def die(site):
            site.kill()
            raise RuntimeError("the report never arrives")

        self.assertIn("lost", [event["kind"] for event in self.run_until_report("c", die)[1]["events"]])
        self.assertIn("all sites left before", self.run_until_report("", die)[0])

    def fuzz(self, federation, rng):
        rate = rng.choice([0.02, 0.1, 0.5])

        def up(frames):
            trains = False
            for frame in frames:
                if frame.HasField("join"):  # Lies about the data are sent as checks, which take no part in the run.
                    for _ in range(3):
                        check = wire.Join(version=frame.join.version, name=frame.join.name, metadata=json.dumps(
                            mutated_json(json.loads(frame.join.metadata), rng)).encode())
                        with contextlib.suppress(grpc.RpcError):
                            next(call(federation.port, iter([wire.ClientFrame(join=check)])), None)
                elif trains and frame.HasField("data") and rng.random() < rate:
                    index = rng.randrange(len(frame.data.chunks))
                    frame.data.chunks[index] = mutated_bytes(frame.data.chunks[index], rng)
                elif trains and not frame.HasField("heartbeat") and rng.random() < rate / 10:
                    yield mutated_frame(frame, rng)
                trains |= frame.HasField("progress")
                yield frame

        server = federation.serve("--set", "world.stall_timeout=20", sites=3)
        honest = [federation.join(name) for name in "ac"]
        federation.join("b", relay(federation.stack, federation.port, up))
        code = server.exit_code()
        for process in server, *honest:
            self.assertNotRegex(process.log(), FAULT)
        self.assertNotRegex(server.log(), '(removed|banned) "[ac]"')
        for checkpoint in federation.folder.rglob("iteration-*.safetensors"):
            self.assertTrue(is_finite(checkpoint), checkpoint)
        if code == 4:  # Finite values can make training diverge, and a site can refuse to write its part.
            self.assertRegex(server.log(), "training (has )?diverged|b cannot write its part")
            return
        self.assertEqual([process.exit_code() for process in (server, *honest)], [0, 0, 0], server.log())
        result = json.loads(re.findall(r"^\{.*", server.log(), re.MULTILINE)[-1])  # A warning about the site may follow.
        self.assertEqual(result["iterations"], 60)
        self.assertEqual([event for event in result["events"] if event["kind"] == "lost" and event["worker"] != 2], [])


if __name__ == "__main__":
    unittest.main()
