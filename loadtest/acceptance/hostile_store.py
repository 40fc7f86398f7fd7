"""A mock S3 store with one bucket, on loopback, that tests can make misbehave."""

import email.utils
import hashlib
import http.server
import socket
import ssl
import threading
import time
import urllib.parse
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any


@dataclass
class Reply:
    status: int
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)


@dataclass
class Request:
    method: str
    key: str
    query: dict[str, str]
    headers: dict[str, str]
    body: bytes
    # The path and the query as they were sent.
    target: str = ""

    @property
    def is_list(self) -> bool:
        return "list-type" in self.query


def error(status: int, code: str) -> Reply:
    return Reply(status, f"<Error><Code>{code}</Code><Message>{code}</Message></Error>".encode())


class HostileStore(http.server.ThreadingHTTPServer):
    """Lists folder by folder as SeaweedFS does, with opaque tokens, and dates everything an hour ahead."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.objects: dict[str, bytes] = {}
        self.headers: dict[str, dict[str, str]] = {}
        self.requests: list[Request] = []
        # Answers a request in place of the store, unless it returns None.
        self.intercept: Callable[[Request], Reply | None] = lambda _: None
        self.tls: ssl.SSLContext | None = None
        self.has_empty_pages = False
        self.has_opaque_etags = False
        self.modified = time.time() + 3600
        self.options = ["--url", f"http://127.0.0.1:{self.server_port}", "--key", "key"]
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def get_request(self) -> tuple[socket.socket, Any]:
        connection, address = super().get_request()
        return self.tls.wrap_socket(connection, server_side=True) if self.tls else connection, address

    def etag(self, key: str) -> str:
        return hashlib.md5(self.objects[key] + b"salt" * self.has_opaque_etags).hexdigest()

    def describe(self, key: str) -> str:
        date = time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(self.modified))
        size = len(self.objects[key])
        return f"<Key>{key}</Key><Size>{size}</Size><ETag>{self.etag(key)}</ETag><LastModified>{date}</LastModified>"

    def page(self, query: dict[str, str]) -> Reply:
        kind, _, after = query.get("continuation-token", "start:" + query.get("start-after", "")).partition(":")
        names = [key for key in list(self.objects) if key.startswith(query.get("prefix", ""))]
        names = sorted((key for key in names if key.split("/") > after.split("/")), key=lambda key: key.split("/"))
        most = int(query.get("max-keys", 1000))
        token = f"full:{names[most - 1]}" if len(names) > most else ""
        if self.has_empty_pages and kind != "empty":
            names, token = [], f"empty:{after}"
        text = f"<IsTruncated>{str(bool(token)).lower()}</IsTruncated><NextContinuationToken>{token}</NextContinuationToken>"
        text += "".join(f"<Contents>{self.describe(key)}</Contents>" for key in names[:most])
        return Reply(200, f"<ListBucketResult>{text}</ListBucketResult>".encode())

    def answer(self, request: Request) -> Reply:
        key = request.key
        if request.is_list:
            return self.page(request.query)
        if "versioning" in request.query:
            return Reply(200, b"<VersioningConfiguration/>")
        if request.query.keys() & {"acl", "object-lock", "tagging", "retention", "legal-hold", "uploads"}:
            return error(501, "NotImplemented")
        if request.method == "DELETE":
            self.objects.pop(key, None)
            return Reply(204)
        if request.method == "PUT":
            self.objects[key] = request.body
            self.headers[key] = {name: value for name, value in request.headers.items() if name.startswith("x-amz-meta-")}
        if key not in self.objects:
            return error(404, "NoSuchKey")
        body = b"" if request.method == "PUT" else self.objects[key]
        headers = {"ETag": f'"{self.etag(key)}"', "Last-Modified": email.utils.formatdate(self.modified, usegmt=True)}
        headers |= self.headers.get(key, {})
        if self.has_opaque_etags:
            headers["x-amz-server-side-encryption"] = "aws:kms"
        if "range" not in request.headers:
            return Reply(200, body, headers)
        first, last = request.headers["range"].removeprefix("bytes=").split("-")
        part = body[int(first) : int(last or len(body)) + 1]
        return Reply(206, part, headers | {"Content-Range": f"bytes {first}-{int(first) + len(part) - 1}/{len(body)}"})


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: HostileStore

    def log_message(self, format: str, *args: Any) -> None:
        pass

    def do_GET(self) -> None:
        url = urllib.parse.urlsplit(self.path)
        request = Request(
            self.command,
            urllib.parse.unquote(url.path[1:].partition("/")[2]),
            dict(urllib.parse.parse_qsl(url.query, keep_blank_values=True)),
            {name.lower(): value for name, value in self.headers.items()},
            self.rfile.read(int(self.headers.get("Content-Length", 0))),
            self.path,
        )
        self.server.requests.append(request)
        reply = self.server.intercept(request) or self.server.answer(request)
        self.send_response(reply.status)
        for name, value in {"Content-Length": str(len(reply.body)), **reply.headers}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(reply.body)

    do_HEAD = do_PUT = do_POST = do_DELETE = do_GET
