"""Clients on slow lines, and a line that goes silent."""

import contextlib
import multiprocessing
import os
import socket
import threading
import time
import urllib.parse
from collections.abc import Iterator
from dataclasses import dataclass
from multiprocessing.sharedctypes import Synchronized
from multiprocessing.synchronize import Event
from typing import Self

TICK_SECONDS = 0.25
SOCKET_BUFFER = 32 << 10
UPLOAD_BYTES = 1 << 30


def open_transfer(method: str, url: str) -> socket.socket:
    at, peer = urllib.parse.urlsplit(url), socket.socket()
    peer.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF if method == "PUT" else socket.SO_RCVBUF, SOCKET_BUFFER)
    peer.connect((at.hostname, at.port))
    length = f"Content-Length: {UPLOAD_BYTES}\r\n" if method == "PUT" else ""
    peer.sendall(f"{method} {at.path}?{at.query} HTTP/1.1\r\nHost: {at.netloc}\r\n{length}\r\n".encode())
    peer.setblocking(False)
    return peer


def advance(method: str, peer: socket.socket, size: int) -> int | None:
    """Moves up to `size` bytes, and returns how many. None if the server has ended the transfer."""
    try:
        if method == "PUT":
            return peer.send(os.urandom(size))
        data = peer.recv(size)
        return len(data) if data and not data.startswith(b"HTTP/1.1 5") else None
    except BlockingIOError:
        return 0
    except OSError:
        return None


@dataclass(frozen=True)
class Crowd:
    """What slow transfers have done so far."""

    aborted: Synchronized[int]
    moved_bytes: Synchronized[int]


def run_crowd(transfers: list[tuple[str, str]], rate: int, counts: Crowd, started: Event) -> None:
    waiting, running = list(transfers), list[tuple[str, socket.socket]]()
    while True:
        # Transfers take turns within a tick, because real clients are not in step.
        began, count = time.monotonic(), len(running)
        for n, (method, peer) in enumerate(list(running)):
            time.sleep(max(0, began + TICK_SECONDS * n / count - time.monotonic()))
            moved = advance(method, peer, int(rate * TICK_SECONDS))
            if moved is None:
                running.remove((method, peer))
                counts.aborted.value += 1
            counts.moved_bytes.value += moved or 0
        for method, url in waiting[: len(transfers) // 8 + 1]:
            running.append((method, open_transfer(method, url)))
            del waiting[0]
        if not waiting:
            started.set()
        time.sleep(max(0, began + TICK_SECONDS - time.monotonic()))


@contextlib.contextmanager
def crowd(transfers: list[tuple[str, str]], rate: int) -> Iterator[Crowd]:
    """Runs a PUT or GET of each presigned URL at `rate` bytes a second, in a process of its own."""
    context = multiprocessing.get_context("spawn")
    counts, started = Crowd(context.Value("q", 0), context.Value("q", 0)), context.Event()
    process = context.Process(target=run_crowd, args=(transfers, rate, counts, started), daemon=True)
    process.start()
    try:
        assert started.wait(60), "the slow transfers did not start"
        yield counts
    finally:
        process.kill()
        process.join()


class Line(contextlib.ExitStack):
    """Forwards connections to a local port. Together they send at most `rate` bytes a second to it."""

    def __init__(self, target: int, rate: float = float("inf")) -> None:
        super().__init__()
        self.target, self.rate, self.lock, self.free_at = target, rate, threading.Lock(), 0.0
        self.is_cut = False
        self.listener = self.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SOCKET_BUFFER)
        # Small segments keep the sender's buffer as small as on a real line.
        self.listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
        self.port: int = self.listener.getsockname()[1]

    def __enter__(self) -> Self:
        threading.Thread(target=self.accept, daemon=True).start()
        self.callback(self.listener.shutdown, socket.SHUT_RDWR)
        return self

    def accept(self) -> None:
        with contextlib.suppress(OSError):
            while not self.is_cut:
                near = self.enter_context(self.listener.accept()[0])
                far = self.enter_context(socket.create_connection(("127.0.0.1", self.target)))
                for ends in ((near, far, self.rate), (far, near, float("inf"))):
                    threading.Thread(target=self.forward, args=ends, daemon=True).start()

    def forward(self, source: socket.socket, sink: socket.socket, rate: float) -> None:
        with contextlib.suppress(OSError):
            while (data := source.recv(8192)) and not self.is_cut:
                with self.lock:
                    due = self.free_at = max(self.free_at, time.monotonic()) + len(data) / rate
                time.sleep(max(0, due - time.monotonic()) if source.getsockname()[1] == self.port else 0)
                sink.sendall(data)
            if not self.is_cut:
                sink.shutdown(socket.SHUT_WR)

    def cut(self) -> None:
        """Acts like a machine without power: nothing is answered. A full accept queue drops new connections."""
        self.is_cut = True
        self.listener.listen(0)
        with contextlib.suppress(TimeoutError):
            while True:
                self.enter_context(socket.create_connection(("127.0.0.1", self.port), 0.2))
