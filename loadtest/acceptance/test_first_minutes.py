"""A new user's first minutes with `hayloft server`: the sign-in link, one public URL, advice for containers, and traces."""

import http.server
import json
import pathlib
import re
import socket
import subprocess
import threading
import urllib.request

import pytest
from conftest import wait_for
from console_browser import check_page
from playwright.sync_api import Browser, expect
from pools import status_of
from ports import free_port
from test_server import KEY, NewServer, new_server  # noqa: F401

WITHOUT_IPV6 = """
#include <errno.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>
int socket(int family, int type, int protocol) {
    if (family != AF_INET6) return syscall(SYS_socket, family, type, protocol);
    errno = EAFNOSUPPORT;
    return -1;
}
"""


def test_a_link_signs_in_once_and_reaches_no_log(new_server: NewServer, browser: Browser) -> None:  # noqa: F811
    server = new_server()
    access_log = server.dir.with_name("access.log")
    server.start(HAYLOFT_ACCESS_LOG=str(access_log), HAYLOFT_BUCKETS="photos", **KEY).ready()
    link = json.loads(server.run("--json", "sign-in"))["url"]
    console, _, code = link.partition("#sign-in=")

    page = browser.new_page()
    page.goto(f"{console}#sign-in={code.partition('.')[0]}.AAAA")
    expect(page.get_by_text("docker exec -it hayloft hayloft sign-in")).to_be_visible()
    check_page(page, "sign-in-container")
    page.context.add_cookies([{"name": "hayloft", "value": code, "url": console}])
    assert page.request.get(f"{console}api/ListBuckets").status == 401, "a code is not a session"

    page = browser.new_page()
    page.goto(link)
    expect(page.get_by_role("link", name="Buckets").first).to_be_visible()
    assert code not in page.url

    server.stop()
    first_log = server.log.read_text()
    server.start(**KEY).ready()
    page = browser.new_page()
    page.goto(link)
    expect(page.get_by_role("heading", name="Sign in to Hayloft")).to_be_visible()
    assert "hayloft sign-in`" in first_log and code not in first_log + access_log.read_text()


def test_client_settings_and_invitations_fit_the_installation(new_server: NewServer) -> None:  # noqa: F811
    server = new_server().start(HAYLOFT_PUBLIC_URL="https://s3.example.org", HAYLOFT_PUBLIC_ADDRESS="paris.invalid").ready()
    assert "AWS_ENDPOINT_URL='https://s3.example.org'" in server.run("bucket", "create", "photos", "--with-key")
    assert "HAYLOFT_PUBLIC_URL" not in server.run("status")
    invitation = server.run("invite", "lyon")
    assert re.search(r"(?s)docker run .* -e HAYLOFT_JOIN_TOKEN=hl1-.*sudo hayloft join", invitation)
    assert re.search("paris.invalid.* resolve", invitation), invitation


def test_a_request_joins_its_callers_trace(new_server: NewServer) -> None:  # noqa: F811
    received = bytearray()

    class Collector(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            received.extend(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(200)
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Collector) as collector:
        threading.Thread(target=collector.serve_forever, daemon=True).start()
        tracing = {
            "HAYLOFT_TRACE_OTLP_ENDPOINT": f"http://127.0.0.1:{collector.server_port}",
            "HAYLOFT_TRACE_SAMPLE_RATIO": "0",
        }
        server = new_server().start(HAYLOFT_BUCKETS="photos:public", **tracing, **KEY).ready()
        trace, parent = bytes(range(1, 17)), bytes(range(101, 109))
        headers = {"traceparent": f"00-{trace.hex()}-{parent.hex()}-01", "Content-Type": "text/plain"}
        urllib.request.urlopen(urllib.request.Request(f"{server.url}/photos/a", b"hay", headers, method="PUT")).close()
        # In OTLP's encoding, a span's parent (field 4) precedes its name (field 5).
        expected = [trace, b"\x22\x08" + parent + b"\x2a\x09PutObject", b"hayloft-storage", b"service.instance.id"]
        wait_for(lambda: all(part in received for part in expected))
        server.stop()
        collector.shutdown()


def test_a_server_starts_on_a_kernel_without_ipv6(new_server: NewServer, tmp_path: pathlib.Path) -> None:  # noqa: F811
    source, library = tmp_path / "no_ipv6.c", tmp_path / "no_ipv6.so"
    source.write_text(WITHOUT_IPV6)
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
    server, port = new_server(), free_port()
    server.start(LD_PRELOAD=str(library), HAYLOFT_ADMIN_API_BIND_ADDR=f"[::]:{port}").ready()
    wait_for(lambda: status_of(port, "/health/started") == 200)
    with pytest.raises(OSError):
        socket.create_connection(("::1", port))
