"""Helpers for the tests of the change feed: a webhook receiver, targets, and programs that print events."""

import http.server
import json
import os
import pathlib
import subprocess
import threading
import urllib.parse
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Self

from conftest import Cluster, wait_for
from old_stores import find_mc

Json = dict[str, Any]
ODD_KEYS = ["a+b c%2F.txt", "grüße/ü & <b>\"'.txt", "two\nlines", "q?x=1#y", "🦀" * 250]


@dataclass
class Request:
    path: str
    # With names in lower case.
    headers: dict[str, str]
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Receiver

    def do_POST(self) -> None:
        headers = {name.lower(): value for name, value in self.headers.items()}
        request = Request(self.path, headers, self.rfile.read(int(headers["content-length"])))
        status = self.server.respond(request)
        if status is None:
            self.close_connection = True
            return
        (self.server.accepted if status < 300 else self.server.refused).append(request)
        self.send_response(status)
        self.send_header("Location", "/moved")
        headers, body = ({}, b"") if status < 300 else (self.server.error_headers, self.server.error_body)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass


class Receiver(http.server.ThreadingHTTPServer):
    """A webhook on loopback. `respond` gives the status for a request, or None to close the connection without one."""

    request_queue_size = 64

    def __init__(self, port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/hook"
        self.respond: Callable[[Request], int | None] = lambda _: 200
        self.error_headers: dict[str, str] = {}
        self.error_body = b""
        self.accepted: list[Request] = []
        self.refused: list[Request] = []

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def records(self) -> list[Json]:
        """The accepted event records without duplicates, in the order of their sequencers."""
        records = (record for request in list(self.accepted) for record in request.json()["Records"])
        unique = {(record["s3"]["object"]["sequencer"], key_of(record), record["eventName"]): record for record in records}
        return [unique[identity] for identity in sorted(unique)]

    def events(self) -> list[tuple[str, str]]:
        """The name and the key of each record."""
        return [(record["eventName"], key_of(record)) for record in self.records()]

    def keys(self) -> set[str]:
        return {key for _, key in self.events()}


def key_of(record: Json) -> str:
    return urllib.parse.unquote_plus(record["s3"]["object"]["key"])


def secret_file(directory: pathlib.Path, secret: str) -> str:
    path = directory / "secret"
    path.touch(0o600)
    path.write_text(secret)
    return str(path)


def add_store(cluster: Cluster, name: str, store: Any, directory: pathlib.Path, *options: str) -> None:
    """Adds a target for `store`, a `Cluster` or a `Minio`."""
    address = ["--url", store.s3["endpoints"][0], "--region", store.s3["region"]]
    key = ["--key", store.s3["access_key"], "--secret-file", secret_file(directory, store.s3["secret_key"])]
    cluster.ctl("target", "add", name, *address, *key, *options)


def subscriber(cluster: Cluster, bucket: str) -> Json:
    """The state of the bucket's only subscriber."""
    (state,) = cluster.ctl("bucket", "feed", bucket)["subscribers"]
    return dict(state)


def wait_until_delivered(cluster: Cluster, bucket: str) -> None:
    """Afterwards, an event of an earlier write that has not arrived will never arrive."""
    wait_for(lambda: all(state["backlog"] == 0 for state in cluster.ctl("bucket", "feed", bucket)["subscribers"]), 120)


def mc_command(cluster: Cluster, directory: pathlib.Path, *arguments: str) -> tuple[list[str], dict[str, str]]:
    """The command line and the environment for MinIO's client, which knows the cluster as `h`."""
    s3 = cluster.s3
    host = s3["endpoints"][0].replace("//", f"//{s3['access_key']}:{s3['secret_key']}@")
    return [str(find_mc()), "--json", *arguments], {**os.environ, "MC_HOST_h": host, "MC_CONFIG_DIR": str(directory / "mc")}


class Watcher:
    """A program that prints a line for each event until it is killed."""

    def __init__(self, command: list[str], environment: dict[str, str], directory: pathlib.Path) -> None:
        self.output, self.errors = directory / "watch.out", directory / "watch.err"
        with self.output.open("wb") as output, self.errors.open("wb") as errors:
            self.process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=errors)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()

    def lines(self) -> list[str]:
        """The complete lines so far. Fails if the program has ended."""
        assert self.process.poll() is None, self.errors.read_text() + self.output.read_text()
        return [line.decode() for line in self.output.read_bytes().split(b"\n")[:-1]]

    def json(self) -> list[Json]:
        return [json.loads(line) for line in self.lines()]

    def wait_until_watching(self) -> None:
        """For `hayloft watch`."""
        wait_for(lambda: self.lines() or "hayloft: watching" in self.errors.read_text())
