#!/usr/bin/env python3
"""Runs agon's client of the Hugging Face Hub and huggingface_hub against one local mock. Usage: hub_test.py BUILD"""
import collections
import concurrent.futures
import hashlib
import http.server
import os
import random
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import unittest
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools/dev/lib"))
import interpreter  # noqa: E402

interpreter.require_or_skip("huggingface_hub")

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "../support"))
from ports import reserve_port  # noqa: E402

AGON = Path(sys.argv.pop(1)).resolve() / "bin/agon"
COMMIT = "ab" * 20
FILES = {"config.json": b'{"architecture": "resnet18"}', "model.safetensors": random.Random(0).randbytes(300_000)}
WEIGHTS = FILES["model.safetensors"]
REFERENCE = """import sys, huggingface_hub
for file in "config.json", "model.safetensors":
    huggingface_hub.hf_hub_download(sys.argv[1], file)"""
Request = collections.namedtuple("Request", "method model file token range is_cdn time")


class Mock(http.server.BaseHTTPRequestHandler):
    """Serves FILES for any model. As on the Hub, the weights are behind a redirect to another host.

    server.faults[model, file] lists what happens to the next requests for the file's contents. The file "*" stands for
    all requests to the Hub itself.
    """

    def answer(self, status, headers, body=b"", length=None):
        self.send_response(status)
        for name, value in {"Content-Length": len(body) if length is None else length, **headers}.items():
            if value is not None:
                self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def do_GET(self):
        _, owner, name, route, _, file = self.path.split("/")
        model, is_cdn, token = f"{owner}/{name}", route == "cdn", self.headers["Authorization"]
        self.server.requests.append(Request(self.command, model, file, token, self.headers["Range"], is_cdn, time.monotonic()))
        if not is_cdn and self.server.faults[model, "*"]:
            return self.fail(self.server.faults[model, "*"].pop(0), {}, b"")
        if name.startswith("private") and not is_cdn and token != "Bearer secret":
            return self.answer(401, {"X-Error-Code": "RepoNotFound"})
        data = FILES[file]
        metadata = {"X-Repo-Commit": COMMIT, "ETag": f'"{hashlib.sha1(data).hexdigest()}"'}
        if data is WEIGHTS and not is_cdn:
            return self.answer(302, {**metadata, "Location": f"{self.server.cdn}/{model}/cdn/{COMMIT}/{file}",
                                     "X-Linked-ETag": f'"{hashlib.sha256(data).hexdigest()}"', "X-Linked-Size": len(data)})
        faults = self.server.faults[model, file] if self.command == "GET" else []
        fault = faults.pop(0) if faults else None
        headers = {"ETag": f'"{"c" * 64}"'} if is_cdn else metadata
        start = 0 if fault == "no ranges" else int((self.headers["Range"] or "bytes=0-")[6:-1])
        if start:
            headers["Content-Range"] = f"bytes {start}-{len(data) - 1}/{len(data)}"
        if fault in (None, "no ranges"):
            return self.answer(206 if start else 200, headers, data[start:])
        self.fail(fault, headers, data[start:])

    do_HEAD = do_GET

    def fail(self, fault, headers, rest):
        status = 206 if "Content-Range" in headers else 200
        if isinstance(fault, tuple):
            self.answer(*fault)
        elif fault == "corrupt":
            self.answer(status, headers, rest[:-1] + b"?")
        elif fault != "hang up":
            self.answer(status, {**headers, "Content-Length": None if fault == "drop silently" else len(rest)}, rest[:10_000])
            time.sleep(15 if fault == "stall" else 0)

    def log_message(self, *_):
        pass


class Case(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.hub = self.serve()
        self.endpoint = f"http://127.0.0.1:{self.hub.server_port}"

    def serve(self, context=None):
        hub = self.enterContext(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Mock))
        hub.requests, hub.faults = [], collections.defaultdict(list)
        hub.cdn = f"{'https' if context else 'http'}://localhost:{hub.server_port}"
        if context:
            hub.socket = context.wrap_socket(hub.socket, server_side=True)
        threading.Thread(target=hub.serve_forever, args=[0.05], daemon=True).start()
        self.addCleanup(hub.shutdown)
        return hub

    def run_at_home(self, home, command, **variables):
        """Runs a command as a user with the folder `home`, who has no other variables of huggingface_hub."""
        (self.folder / home).mkdir(parents=True, exist_ok=True)
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("HF_", "HUGGING", "XDG_", "TRANSFORMERS_"))}
        environment = {**inherited, "HOME": str(self.folder / home), "HF_ENDPOINT": self.endpoint, "no_proxy": "127.0.0.1,localhost",
                       "HF_HUB_DISABLE_TELEMETRY": "1", "HF_HUB_DISABLE_XET": "1", **variables}
        return subprocess.run(command, cwd=self.folder / home, env=environment, capture_output=True, text=True, timeout=120)

    def download(self, model, home=None, client=None, **variables):
        """Downloads `model` with the client that its owner names, "agon" or "reference"."""
        is_agon = (client or model.split("/")[0]) == "agon"
        command = [AGON, "plan", "md-gan-ring-mlp", "--download", model] if is_agon else [sys.executable, "-c", REFERENCE, model]
        return self.run_at_home(home or model, command, **variables)

    def requests(self, model):
        return [request for request in self.hub.requests if request.model == model]

    def assert_cached(self, model, cache=".cache/huggingface/hub"):
        folder = self.folder / model / cache / f"models--{model.replace('/', '--')}"
        self.assertEqual((folder / "refs/main").read_text(), COMMIT)
        self.assertEqual({file.name: file.read_bytes() for file in (folder / "snapshots" / COMMIT).iterdir()}, FILES)

    def each(self, check, rows):
        """Calls check(name, *row) for all rows at the same time, because most of them wait."""
        with concurrent.futures.ThreadPoolExecutor(8) as pool:
            for name, future in [(name, pool.submit(check, name, *row)) for name, row in rows.items()]:
                with self.subTest(name):
                    future.result()


def for_both(rows):
    return {f"{client}/{name}": row for client in ("agon", "reference") for name, row in rows.items()}


class BothClients(Case):
    def test_recover_from_hiccups(self):
        def check(model, file, faults, wait=0):
            self.hub.faults[model, file] = list(faults)
            done = self.download(model, HF_HUB_DOWNLOAD_TIMEOUT="2")
            self.assertEqual(done.returncode, 0, done.stderr)
            self.assert_cached(model)
            self.assertEqual(self.hub.faults[model, file], [])
            times = [request.time for request in self.requests(model)]
            self.assertGreaterEqual(times[-1] - times[0], wait)

        self.each(check, {**for_both({
            "retry-after": ("model.safetensors", [(429, {"Retry-After": "3"})], 3),
            "ratelimit": ("model.safetensors", [(429, {"RateLimit": '"resolvers";r=0;t=3'})], 3),
            "outage": ("*", [(503, {}), (500, {})]),
            "dropped": ("model.safetensors", ["drop", "hang up", "drop"]),
            "no-ranges": ("model.safetensors", ["drop", "no ranges"]),
            "stalled": ("model.safetensors", ["stall"])}),
            "agon/many-drops": ("model.safetensors", ["drop"] * 7),
            "agon/no-length": ("model.safetensors", ["drop silently"]),
            "agon/bad-gateway": ("model.safetensors", ["drop", (502, {}, b"<html>")]),
            "agon/no-answer": ("*", ["hang up"] * 3)})
        ranges = [request.range for request in self.requests("agon/dropped") if request.is_cdn]
        self.assertEqual(ranges, [None, "bytes=10000-", "bytes=10000-", "bytes=20000-"])

    def test_read_the_same_variables(self):
        def check(model, variables, token_file, cache):
            if token_file:
                (self.folder / model / token_file).parent.mkdir(parents=True)
                (self.folder / model / token_file).write_text(" secret\r\n")
            done = self.download(model, **variables)
            self.assertEqual(done.returncode == 0, cache is not None, done.stderr)
            if cache:
                self.assert_cached(model, cache)
                self.assertEqual({request.token for request in self.requests(model) if request.is_cdn}, {None})
            if "offline" in model:
                self.assertEqual(self.requests(model), [])

        default, login = ".cache/huggingface/hub", ".cache/huggingface/token"
        self.each(check, for_both({
            "private-login": ({"HF_ENDPOINT": self.endpoint + "//"}, login, default),
            "private-home": ({"HF_HOME": "~/${PLACE}/$PLACE", "PLACE": "hf"}, "hf/hf/token", "hf/hf/hub"),
            "private-path": ({"HF_TOKEN_PATH": "~/keys/hf", "HF_HUB_CACHE": "~/new", "HUGGINGFACE_HUB_CACHE": "old"}, "keys/hf", "new"),
            "private-legacy": ({"HUGGING_FACE_HUB_TOKEN": "secret\n", "HUGGINGFACE_HUB_CACHE": "~/old"}, None, "old"),
            "private-xdg": ({"XDG_CACHE_HOME": "~/xdg"}, "xdg/huggingface/token", "xdg/huggingface/hub"),
            "private-overridden": ({"HF_TOKEN": "expired"}, login, None),
            "private-withheld": ({"HF_HUB_DISABLE_IMPLICIT_TOKEN": "yes"}, login, None),
            "offline": ({"TRANSFORMERS_OFFLINE": "True"}, None, None)}))

    def test_read_each_others_cache(self):
        for writer, reader in ("agon", "reference"), ("reference", "agon"):
            self.assertEqual(self.download(f"{writer}/model").returncode, 0)
            done = self.download(f"{writer}/model", client=reader, HF_HUB_OFFLINE="1")
            self.assertEqual(done.returncode, 0, done.stderr)


class Failures(Case):
    def test_are_explained_and_leave_nothing(self):
        def check(model, file, faults, message, variables):
            self.hub.faults[model, file] = list(faults)
            done = self.download(model, **variables)
            self.assertEqual(done.returncode, 3, done.stderr)
            self.assertRegex(done.stderr, message)
            self.assertNotIn("wrong-token", done.stderr)
            self.assertEqual(self.hub.faults[model, file], [])
            self.assertEqual(list((self.folder / model).glob("**/models--*")), [])

        token = {"HF_TOKEN": "wrong-token"}
        self.each(check, {
            "agon/private": ("*", [], "401.*private or does not exist; agon sent no token.*hf auth login", {}),
            "agon/private-expired": ("*", [], "401.*invalid or has expired; agon sent the token in HF_TOKEN", token),
            "agon/gated": ("*", [(403, {"X-Error-Code": "GatedRepo"})], f"gated.*Request access at {self.endpoint}/agon/gated", token),
            "agon/forbidden": ("*", [(403, {"X-Error-Message": "Wrong scope"})], '403, "Wrong scope".*permission to read', token),
            "agon/limited": ("*", [(429, {"Retry-After": "0"})] * 6, "429.*rate limit.*log in", {}),
            "agon/long-wait": ("*", [(429, {"Retry-After": "3600"})], "Try again in 3600 s", {}),
            "agon/down": ("model.safetensors", [(503, {"Retry-After": "0"})] * 6, "503.*try again later", {}),
            "agon/corrupt": ("model.safetensors", ["drop", "corrupt"], "SHA-256", {}),
            "agon/wrong-range": ("model.safetensors", [(206, {"Content-Range": "bytes 5-6/7"}, b"ab")], "from byte 0 on", {}),
            "agon/portal": ("*", [(200, {}, b"<html>")], "reported no revision", {}),
            "agon/to-a-file": ("*", [(302, {"Location": f"file://{self.folder}/none"})], "Check HF_ENDPOINT", {})})
        self.assertEqual(self.download("agon/private", HF_TOKEN="secret").returncode, 0)
        done = self.download("agon/model", HF_HUB_ETAG_TIMEOUT="soon")
        self.assertEqual((done.returncode, "HF_HUB_ETAG_TIMEOUT" in done.stderr), (2, True), done.stderr)

    def test_the_token_stays_away_from_other_ports(self):
        other = self.serve()
        self.hub.cdn = f"http://127.0.0.1:{other.server_port}"
        self.assertEqual(self.download("agon/private", HF_TOKEN="secret").returncode, 0)
        self.assertEqual([request.token for request in other.requests], [None])

    def test_the_token_follows_a_renamed_model(self):
        self.hub.faults["agon/private-old", "*"] = [(307, {"Location": "/agon/private-new/resolve/main/config.json"})]
        self.assertEqual(self.download("agon/private-old", HF_TOKEN="secret").returncode, 0)

    def test_certificates_are_checked(self):
        key, certificate = self.folder / "key.pem", self.folder / "certificate.pem"
        subprocess.run(["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=localhost", "-addext",
                        "subjectAltName=DNS:localhost", "-keyout", key, "-out", certificate], check=True, capture_output=True)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate, key)
        self.endpoint = self.serve(context).cdn
        self.assertIn("SSL_CERT_FILE", self.download("agon/model").stderr)
        self.assertEqual(self.download("agon/model", SSL_CERT_FILE=str(certificate)).returncode, 0)

    def test_auto_trains_without_its_backbone_only_offline(self):
        self.run_at_home("home", [AGON, "data", "synth", "strokes", "data.safetensors", "--count", "60"])

        def run(command, *more, **variables):
            return self.run_at_home("home", [AGON, command, "--data", "data.safetensors", "--set", "data.size=32", *more], **variables)

        for faults in [(403, {})], [(503, {"Retry-After": "0"})] * 6:
            self.hub.faults["timm/mobilenetv3_small_100.lamb_in1k", "*"] = faults
            done = run("train", "--out", "run")
            self.assertEqual(done.returncode, 3, done.stderr)
            self.assertRegex(done.stderr, "set HF_HUB_OFFLINE=1.*discriminator.backbone=none")
            self.assertFalse((self.folder / "home/run").exists())
        self.assertEqual(run("plan", "--set", "discriminator.backbone=none").returncode, 0)
        (self.folder / "home/file").touch()
        for offline in {"HF_HUB_OFFLINE": "1"}, {"HF_ENDPOINT": f"http://127.0.0.1:{reserve_port()}", "HF_HUB_CACHE": "file/cache"}:
            done = run("plan", **offline)
            self.assertEqual((done.returncode, done.stderr.count("without a pretrained backbone")), (0, 1), done.stderr)

    def test_a_start_that_is_stopped_in_a_download_advises_no_resume(self):
        silent = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        command = ["timeout", "3", AGON, "train", "--data", "strokes", "--set", "data.size=32", "--out", "run"]
        done = self.run_at_home("home", command, HF_ENDPOINT=f"http://127.0.0.1:{silent.getsockname()[1]}", HF_HUB_ETAG_TIMEOUT="60")
        self.assertIn("there is no checkpoint yet; repeat the command", done.stderr)
        self.assertFalse((self.folder / "home/run/config.toml").exists())

    def test_only_a_download_loads_libcurl(self):
        self.assertNotIn("libcurl", self.run_at_home("home", [AGON, "plan", "md-gan-ring-mlp"], LD_DEBUG="files").stderr)


if __name__ == "__main__":
    unittest.main()
