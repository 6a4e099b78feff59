"""Measures how a network's round-trip time slows down a run of `agon serve` with three sites on this machine.

The sites share the data evenly, train with the default configuration (`auto`), and connect with TLS through a relay
that delays every byte by half the round-trip time. The relay limits no bandwidth, loses no packets and does not show
TCP's slow start. Each row of the Markdown table on stdout gives the seconds of training and the utility of `agon audit`.

    tools/reproduce latency data/mnist        0 and 50 ms
    tools/reproduce latency data/mnist --rtt 0 20 --set run.tflop=2 algorithm.batch_size=128
"""
import contextlib
import json
import os
import queue
import socket
import subprocess
import tempfile
import threading
import time

from .common import AGON, fail, json_of, output_of, row, table

SITES = 3


def in_background(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


def forward(source, target, delay):
    """Copies one direction of a connection, `delay` seconds late."""
    in_flight = queue.SimpleQueue()

    def deliver():
        with contextlib.suppress(OSError):
            while True:
                due, data = in_flight.get()
                time.sleep(max(0, due - time.monotonic()))
                if not data:
                    return target.shutdown(socket.SHUT_WR)
                target.sendall(data)

    target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    in_background(deliver)
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 20):
            in_flight.put((time.monotonic() + delay, data))
    in_flight.put((time.monotonic() + delay, b""))


def start_relay(port, rtt):
    """Returns the port of a new relay to `port` with a round-trip time of `rtt` milliseconds."""
    listener = socket.create_server(("127.0.0.1", 0))

    def accept():
        while True:
            near = listener.accept()[0]
            with contextlib.suppress(ConnectionRefusedError):  # the server is still starting
                far = socket.create_connection(("127.0.0.1", port))
                in_background(forward, near, far, rtt / 2000)
                in_background(forward, far, near, rtt / 2000)
            del near

    in_background(accept)
    return listener.getsockname()[1]


def train(agon, settings, rtt):
    """Returns the summary and the folder of a run over sites."""
    def tls(name):
        return ["--cert", f"keys/{name}.crt", "--key", f"keys/{name}.key", "--ca", "keys/ca.crt"]

    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    folder = tempfile.mkdtemp(dir=".")
    address = f"127.0.0.1:{start_relay(port, rtt)}"
    commands = [["serve", "--sites", str(SITES), "--listen", f"127.0.0.1:{port}", "--out", f"{folder}/run", "--json",
                 *tls("server"), "--set", "run.threads=1", "run.evaluate_every=0", *settings]]
    commands += [["join", address, "--data", f"shards/worker-{k}.safetensors", "--out", f"{folder}/site-{k + 1}", "--quiet",
                  *tls(f"site-{k + 1}"), "--trust-server"] for k in range(SITES)]
    with open(f"{folder}/out", "w+") as out, open(f"{folder}/err", "a+") as err:
        processes = [subprocess.Popen([agon, *command], stdout=out, stderr=err) for command in commands]
        try:
            while set(codes := [process.poll() for process in processes]) != {0}:
                if any(codes):
                    err.seek(0)
                    fail(f"the run failed:\n{err.read()}")
                time.sleep(0.2)
        finally:
            for process in processes:
                process.kill()
        out.seek(0)
        return json.loads(out.readlines()[-1]), f"{folder}/run"


def measure_round_trips(options):
    print(*table(["Round trip, ms", "Iterations", "Seconds", "Slowdown", "Utility, %", "Weights hash"]), sep="\n")
    utilities = {}  # by weights hash, which does not depend on the round-trip time
    first = None
    for rtt in options.rtt:
        summary, folder = train(options.agon, options.set, rtt)
        weights, seconds = summary["weights_hash"], summary["seconds_training"]
        first = first or seconds
        if weights not in utilities and not options.no_audit:
            audit = json_of(options.agon, "audit", folder, "--data", options.data, "--max-workers", "0", "--json")
            utilities[weights] = f"{100 * audit['utility']['synthetic']:.1f}"
        print(row([f"{rtt:g}", summary["iterations"], f"{seconds:.1f}", f"{seconds / first:.2f}",
                   utilities.get(weights, "not measured"), weights]), flush=True)


def add_arguments(parser):
    parser.add_argument("data", type=os.path.abspath, help="labeled images, such as MNIST")
    parser.add_argument("--agon", type=os.path.abspath, default=AGON, help="the program")
    parser.add_argument("--rtt", type=float, nargs="+", default=[0, 50], metavar="MS",
                        help="round-trip times; slowdowns are relative to the first")
    parser.add_argument("--set", nargs="+", default=[], metavar="KEY=VALUE", help="settings of the run")
    parser.add_argument("--no-audit", action="store_true", help="measure only the time")


def run(options):
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        os.environ.update(no_proxy="*", XDG_STATE_HOME=os.path.join(folder, "state"))
        output_of(options.agon, "certificates", "keys", "--sites", SITES)
        output_of(options.agon, "data", "split", options.data, "shards", "--workers", SITES, "--partition", "iid")
        measure_round_trips(options)
