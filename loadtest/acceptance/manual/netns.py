"""Lets a thread in the sandbox open sockets on another of its machines (homes.sh)."""

import contextlib
import ctypes
import pathlib
from collections.abc import Iterator
from typing import BinaryIO

CLONE_NEWNET = 0x40000000


def enter(namespace: BinaryIO) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), f"cannot enter {namespace.name}")


@contextlib.contextmanager
def network_of(machine: str) -> Iterator[None]:
    """Sockets that this thread opens meanwhile belong to that machine, also afterwards."""
    holder = int(pathlib.Path("/run/hosts", machine).read_text())
    with open("/proc/thread-self/ns/net", "rb") as own, open(f"/proc/{holder}/ns/net", "rb") as other:
        enter(other)
        try:
            yield
        finally:
            enter(own)
