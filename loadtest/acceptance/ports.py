"""Ports for the servers of tests.

A port is unbound before its server starts and while it restarts. A UDP socket of the same number reserves it.
"""

import contextlib
import json
import pathlib
import random
import resource
import socket

# Below the ports that `hayloft dev` picks, and those of outgoing connections.
PORTS = range(12_000, 20_000)
_reservations = contextlib.ExitStack()
# A whole run can hold more reservations than the usual limit of 1,024 open files.
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)


def reserve(reservations: contextlib.ExitStack, host: str, port: int) -> None:
    with contextlib.ExitStack() as pending:
        pending.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind((host, port))
        reservations.push(pending.pop_all())


def free_port(candidates: range = PORTS) -> int:
    """A port that no other test gets while this process runs."""
    for port in random.sample(candidates, len(candidates)):
        with contextlib.suppress(OSError):
            # On an address that no server uses, because the DNS server needs the UDP port too.
            reserve(_reservations, "127.255.255.254", port)
            socket.create_server(("127.0.0.1", port)).close()
            return port
    raise OSError(f"no port in {candidates} is free")


def reserve_dev_ports(reservations: contextlib.ExitStack, directory: pathlib.Path) -> None:
    """Keeps other runs of `hayloft dev` from picking the ports of a stopped one."""
    with contextlib.suppress(FileNotFoundError):
        for node in json.loads((directory / "state.json").read_text())["nodes"]:
            for port in filter(None, map(node.get, ("port", "admin_port", "k2v_port", "front"))):
                # From the second stop on, it is reserved already.
                with contextlib.suppress(OSError):
                    reserve(reservations, "127.0.0.1", port)
