"""Ports for the servers of tests."""

import random
import socket

# Ports that were handed out, and that their server may not have bound yet.
_taken: set[int] = set()


def free_port() -> int:
    """Below those that systems give to outgoing connections: else one of these could take it before the server does."""
    while True:
        port = random.randrange(12_000, 32_000)
        if port in _taken:
            continue
        _taken.add(port)
        try:
            with socket.socket(type=socket.SOCK_DGRAM) as claim:
                claim.bind(("127.0.0.1", port))  # So `hayloft dev` marks the ports of its daemons.
                socket.create_server(("127.0.0.1", port)).close()
                return port
        except OSError:
            continue
