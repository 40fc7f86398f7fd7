"""Ports for the servers of tests."""

import random
import socket


def free_port() -> int:
    """Below those that systems give to outgoing connections: else one of these could take it before the server does."""
    while True:
        port = random.randrange(12_000, 32_000)
        try:
            with socket.socket(type=socket.SOCK_DGRAM) as claim:
                claim.bind(("127.0.0.1", port))  # So `hayloft dev` marks the ports of its daemons.
                socket.create_server(("127.0.0.1", port)).close()
                return port
        except OSError:
            continue
