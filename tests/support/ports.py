"""Ports for the servers that tests start."""
import atexit
import contextlib
import socket


def reserve_port(count=1):
    """Returns the first of `count` consecutive ports that the system gives to nobody else until this process ends.

    A server can listen there with SO_REUSEADDR.
    """
    def bind(port):
        reserved = socket.socket()
        atexit.register(reserved.close)
        reserved.bind(("", port))
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # only now, so that a port is not reserved twice
        return reserved.getsockname()[1]

    while True:
        first = bind(0)
        with contextlib.suppress(OSError):
            for port in range(first + 1, first + count):
                bind(port)
            return first
