"""Certificates by ACME, from Pebble, Let's Encrypt's test server. A small mock CA plays the failures that Pebble cannot.

Everything runs on loopback. Every gateway is given a local directory URL, so the default CA is never contacted.
"""

from __future__ import annotations

import base64
import contextlib
import datetime
import email.utils
import http.server
import json
import os
import pathlib
import re
import shutil
import socket
import ssl
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import boto3
import pytest
from conftest import BIN, Cluster, wait_for
from cryptography import x509
from pools import Pool
from ports import free_port

pytestmark = pytest.mark.skipif(not shutil.which("pebble"), reason="pebble is not installed")

NAME, OTHER_NAME = "s3.hayloft.test", "www.hayloft.test"
ACME_ALPN = "acme-tls/1"
ACME_IDENTIFIER = x509.ObjectIdentifier("1.3.6.1.5.5.7.1.31")


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Process:
    """A server that a test starts and stops, with its log."""

    def __init__(self, log: pathlib.Path) -> None:
        self.log = log
        self.process: subprocess.Popen[bytes] | None = None

    def spawn(self, *args: str | pathlib.Path, **env: str) -> None:
        self.stop()
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(args, stdout=log, stderr=log, env={**os.environ, **env})

    def stop(self) -> int | None:
        process, self.process = self.process, None
        if process is None:
            return None
        process.terminate()
        code = process.wait(20)
        print(self.said())
        return code

    def said(self) -> str:
        return self.log.read_text()

    def wait_until(self, condition: Callable[[], object]) -> None:
        def is_reached() -> object:
            assert self.process and self.process.poll() is None, self.said()
            return condition()

        wait_for(is_reached)


@pytest.fixture(scope="module")
def dns(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A DNS server that resolves every name to 127.0.0.1."""
    server, port = Process(tmp_path_factory.mktemp("dns") / "log"), free_port()
    unused = ["-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6="]
    server.spawn("pebble-challtestsrv", f"-dns01=127.0.0.1:{port}", "-management=127.0.0.1:0", *unused)
    try:
        server.wait_until(lambda: is_listening(port))
        yield f"127.0.0.1:{port}"
    finally:
        server.stop()


@pytest.fixture(scope="module")
def ca_file(tmp_path_factory: pytest.TempPathFactory) -> pathlib.Path:
    """The certificate of the CAs' HTTPS ports. Its key is beside it."""
    path = tmp_path_factory.mktemp("ca") / "https.pem"
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=ca"
    options = ["-addext", "subjectAltName=IP:127.0.0.1", "-out", str(path), "-keyout", str(path.with_suffix(".key"))]
    subprocess.run([*request.split(), *options], check=True, capture_output=True)
    return path


class Pebble(Process):
    """Each start makes a new root certificate and forgets all accounts."""

    def __init__(self, directory: pathlib.Path, ca_file: pathlib.Path, dns: str) -> None:
        super().__init__(directory / "pebble.log")
        self.ca_file, self.dns, self.root = ca_file, dns, directory / "root.pem"
        self.port, self.management_port, self.validation_port = free_port(), free_port(), free_port()

    @property
    def url(self) -> str:
        return f"https://127.0.0.1:{self.port}/dir"

    def start(self, lifetime: int = 90 * 86400, **env: str) -> None:
        config = {
            "listenAddress": f"127.0.0.1:{self.port}",
            "managementListenAddress": f"127.0.0.1:{self.management_port}",
            "certificate": str(self.ca_file),
            "privateKey": str(self.ca_file.with_suffix(".key")),
            "tlsPort": self.validation_port,
            "certificateValidityPeriod": lifetime,
            "domainBlocklist": ["blocked.test"],
        }
        file = self.log.with_suffix(".json")
        file.write_text(json.dumps({"pebble": config}))
        env = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0", "PEBBLE_AUTHZREUSE": "0", **env}
        self.spawn("pebble", "-strict", "-config", file, "-dnsserver", self.dns, **env)
        self.wait_until(lambda: is_listening(self.port) and is_listening(self.management_port))
        https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=self.ca_file))
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), https)
        self.root.write_bytes(opener.open(f"https://127.0.0.1:{self.management_port}/roots/0").read())

    def orders(self) -> int:
        return self.said().count("Added order")


class Gateway(Process):
    """One more gateway of the cluster. Its S3 port is the one that Pebble validates."""

    def __init__(self, directory: pathlib.Path, cluster: Cluster, pebble: Pebble) -> None:
        super().__init__(directory / "gateway.log")
        self.cluster, self.file, self.state = cluster, directory / "gateway.toml", directory / "state" / "acme"
        self.port, self.admin_port = pebble.validation_port, free_port()
        self.keys: dict[str, object] = {
            "acme_names": [NAME],
            "acme_accept_terms": True,
            "acme_directory": pebble.url,
            "acme_ca_file": str(pebble.ca_file),
            "acme_state_dir": str(self.state),
        }

    def configure(self, **keys: object) -> None:
        self.keys |= keys
        assert str(self.keys["acme_directory"]).startswith("https://127.0.0.1:")
        lines = [
            self.cluster.extra_gateway,
            f"[admin]\napi_bind_addr = '127.0.0.1:{self.admin_port}'",
            f"[s3_api]\napi_bind_addr = '127.0.0.1:{self.port}'",
            *(f"{key} = {json.dumps(value)}" for key, value in self.keys.items() if value is not None),
        ]
        self.file.write_text("\n".join(lines))

    def start(self, **keys: object) -> None:
        self.configure(**keys)
        self.spawn(BIN / "hayloft-gateway", "--config", self.file, HAYLOFT_ADMIN_TOKEN=self.cluster.info["admin"]["token"])
        self.wait_for_log("gateway is up")

    def check(self, **keys: object) -> subprocess.CompletedProcess[str]:
        self.configure(**keys)
        return subprocess.run([BIN / "hayloft-gateway", "--check", "--config", self.file], capture_output=True, text=True)

    def wait_for_log(self, text: str, times: int = 1) -> None:
        self.wait_until(lambda: self.said().count(text) >= times)

    def wait_for_certificate(self, times: int = 1) -> None:
        self.wait_for_log("obtained a certificate", times)

    def status(self, *options: str) -> str:
        args = [BIN / "hayloft", "--cluster", self.cluster.file, "--admin-url", f"http://127.0.0.1:{self.admin_port}"]
        return " ".join(subprocess.run([*args, "status", *options], capture_output=True, text=True).stdout.split())

    def wait_for_failure(self, *phrases: str) -> str:
        """Returns the status once it reports a failure. The log must have the same phrases."""
        self.wait_until(lambda: "ACME failed" in self.status())
        status = self.status()
        for phrase in phrases:
            assert phrase in status and phrase in self.said()
        return status

    def wait_until_healthy(self) -> None:
        self.wait_until(lambda: (status := self.status()) and "certificate" not in status and "healthy" in status.lower())

    def connect(self, root: pathlib.Path | None, name: str = NAME, alpn: tuple[str, ...] = ()) -> ssl.SSLSocket:
        """Without `root`, any certificate is accepted."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if root:
            context.load_verify_locations(root)
        else:
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        if alpn:
            context.set_alpn_protocols(alpn)
        return context.wrap_socket(socket.create_connection(("127.0.0.1", self.port), 20), server_hostname=name)

    def certificate(self, root: pathlib.Path | None, name: str = NAME, alpn: tuple[str, ...] = ()) -> x509.Certificate:
        with self.connect(root, name, alpn) as connection:
            return x509.load_der_x509_certificate(connection.getpeercert(binary_form=True) or b"")


@pytest.fixture
def pebble(tmp_path: pathlib.Path, ca_file: pathlib.Path, dns: str) -> Iterator[Pebble]:
    server = Pebble(tmp_path, ca_file, dns)
    yield server
    server.stop()


@pytest.fixture
def gateway(tmp_path: pathlib.Path, home: Cluster, pebble: Pebble) -> Iterator[Gateway]:
    server = Gateway(tmp_path, home, pebble)
    yield server
    assert server.stop() in (0, None) and not (server.log.exists() and "panicked" in server.said())


@pytest.fixture
def issued(pebble: Pebble, gateway: Gateway) -> x509.Certificate:
    """The first certificate of a running gateway."""
    pebble.start()
    gateway.start(acme_email="me@hayloft.test")
    gateway.wait_for_certificate()
    gateway.wait_until((gateway.state / "certificate.json").exists)
    return gateway.certificate(pebble.root)


Reply = tuple[int, dict[str, str], object]


@contextlib.contextmanager
def mock_ca(ca_file: pathlib.Path, replies: dict[str, Reply]) -> Iterator[tuple[str, list[str]]]:
    """Yields a directory URL and the paths requested so far. Its order for NAME stays pending; `replies` overrides paths."""
    requested: list[str] = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def reply(self) -> None:
            self.rfile.read(int(self.headers.get("content-length", 0)))
            requested.append(self.path)
            status, headers, body = (usual | replies)[self.path]
            content = json.dumps(body).encode()
            self.send_response(status)
            for name, value in {"replay-nonce": "nonce", "content-length": str(len(content)), **headers}.items():
                self.send_header(name, value)
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(content)

        do_GET = do_HEAD = do_POST = reply

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(ca_file, ca_file.with_suffix(".key"))
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        base = f"https://127.0.0.1:{server.server_port}"
        order = {"status": "pending", "authorizations": [f"{base}/authorization"], "finalize": f"{base}/finalize"}
        challenge = {"type": "tls-alpn-01", "url": f"{base}/challenge", "token": "token", "status": "pending"}
        usual: dict[str, Reply] = {
            "/dir": (200, {}, {name: f"{base}/{name}" for name in ("newNonce", "newAccount", "newOrder")}),
            "/newNonce": (200, {}, {}),
            "/newAccount": (201, {"location": f"{base}/account"}, {"status": "valid"}),
            "/account": (200, {}, {"status": "valid"}),
            "/newOrder": (201, {"location": f"{base}/order"}, order),
            "/order": (200, {}, order),
            "/authorization": (
                200,
                {},
                {"identifier": {"type": "dns", "value": NAME}, "status": "pending", "challenges": [challenge]},
            ),
            "/challenge": (200, {}, challenge),
        }
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"{base}/dir", requested
        finally:
            server.shutdown()


def problem(kind: str, detail: str) -> dict[str, str]:
    return {"type": f"urn:ietf:params:acme:error:{kind}", "detail": detail}


def seconds_to_next_attempt(status: str) -> float:
    (date,) = set(re.findall(r"Next attempt: (.*? GMT)", status))
    return (email.utils.parsedate_to_datetime(date) - datetime.datetime.now(datetime.UTC)).total_seconds()


def test_s3_is_served_with_the_obtained_certificate(
    issued: x509.Certificate, gateway: Gateway, pebble: Pebble, home: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve = socket.getaddrinfo

    def resolve_to_loopback(_host: str, *args: Any, **options: Any) -> Any:
        return resolve("127.0.0.1", *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_to_loopback)
    monkeypatch.setenv("no_proxy", "*")
    s3 = boto3.client(
        "s3",
        endpoint_url=f"https://{NAME}:{gateway.port}",
        verify=str(pebble.root),
        region_name=home.s3["region"],
        aws_access_key_id=home.s3["access_key"],
        aws_secret_access_key=home.s3["secret_key"],
    )
    s3.put_object(Bucket=home.s3["bucket"], Key="acme", Body=b"hay")
    assert s3.get_object(Bucket=home.s3["bucket"], Key="acme")["Body"].read() == b"hay"
    gateway.wait_until_healthy()
    modes = {path.name: path.stat().st_mode & 0o777 for path in [gateway.state, *gateway.state.iterdir()]}
    assert modes == {"acme": 0o700, "account.key": 0o600, "certificate.json": 0o600}
    # The challenge is withdrawn.
    with pytest.raises(ssl.SSLError):
        gateway.connect(None, alpn=(ACME_ALPN,))


def test_a_restart_reuses_the_certificate(issued: x509.Certificate, gateway: Gateway, pebble: Pebble) -> None:
    gateway.start()
    assert gateway.certificate(pebble.root) == issued
    gateway.wait_until_healthy()
    assert "ordering" not in gateway.said() and pebble.orders() == 1


def test_changed_names_get_a_new_certificate_from_the_same_account(
    issued: x509.Certificate, gateway: Gateway, pebble: Pebble
) -> None:
    gateway.start(acme_names=[OTHER_NAME, NAME])
    gateway.wait_for_certificate()
    assert gateway.certificate(pebble.root, OTHER_NAME) == gateway.certificate(pebble.root) != issued
    assert re.findall(r"now (\d+) accounts", pebble.said()) == ["1"]
    gateway.wait_until(lambda: OTHER_NAME in (gateway.state / "certificate.json").read_text())
    gateway.start(acme_names=[NAME, OTHER_NAME])
    gateway.wait_until_healthy()
    assert "ordering" not in gateway.said() and pebble.orders() == 2


def test_the_old_certificate_is_served_until_a_new_ca_is_up(
    issued: x509.Certificate, gateway: Gateway, pebble: Pebble
) -> None:
    pebble.stop()
    pebble.port = free_port()
    gateway.start(acme_directory=pebble.url)
    assert "could not be renewed" in gateway.wait_for_failure("the CA is unavailable", "refused")
    assert gateway.certificate(pebble.root) == issued
    pebble.start()
    gateway.wait_for_certificate()
    assert gateway.certificate(pebble.root) != issued
    gateway.wait_until_healthy()


@pytest.mark.parametrize("reuse", ["0", "100"], ids=["validated again", "authorization reused"])
def test_a_short_lived_certificate_is_renewed_before_it_expires(gateway: Gateway, pebble: Pebble, reuse: str) -> None:
    pebble.start(lifetime=24, PEBBLE_AUTHZREUSE=reuse)
    gateway.start()
    gateway.wait_for_certificate()
    first = gateway.certificate(pebble.root)
    gateway.wait_until_healthy()
    # Each of these handshakes fails if the certificate has expired.
    gateway.wait_until(lambda: gateway.certificate(pebble.root) != first)
    second = gateway.certificate(pebble.root)
    assert second.public_key() != first.public_key() and pebble.orders() == 2
    assert (second.not_valid_after_utc - first.not_valid_after_utc).total_seconds() >= 10


def test_the_ca_can_ask_for_an_early_renewal(gateway: Gateway, pebble: Pebble, ca_file: pathlib.Path) -> None:
    """The mock adds renewal information to Pebble's directory, because older releases of Pebble have none."""
    pebble.start()
    paths = {"newNonce": "nonce-plz", "newAccount": "sign-me-up", "newOrder": "order-plz"}
    directory = {name: pebble.url.removesuffix("dir") + path for name, path in paths.items()}
    replies: dict[str, Reply] = {"/dir": (200, {}, directory)}
    with mock_ca(ca_file, replies) as (url, requested):
        directory["renewalInfo"] = url.removesuffix("dir") + "ari"
        gateway.start(acme_directory=url)
        gateway.wait_until((gateway.state / "certificate.json").exists)
        first = gateway.certificate(pebble.root)
        authority = first.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier or b""
        serial = first.serial_number.to_bytes(first.serial_number.bit_length() // 8 + 1)
        path = "/ari/" + ".".join(base64.urlsafe_b64encode(part).decode().rstrip("=") for part in (authority, serial))

        def restart_with_window(start: int, end: int) -> None:
            window = {"start": f"{start}-01-01T00:00:00Z", "end": f"{end}-01-01T00:00:00Z"}
            replies[path] = (200, {}, {"suggestedWindow": window})
            requested.clear()
            gateway.start()
            gateway.wait_until(lambda: path in requested)

        restart_with_window(2100, 2101)
        gateway.wait_until_healthy()
        restart_with_window(2021, 2020)
        gateway.wait_for_log("no valid window")
        assert pebble.orders() == 1
        restart_with_window(2020, 2021)
        gateway.wait_for_certificate()
        assert gateway.certificate(pebble.root) != first


def test_rejected_nonces_cause_no_second_order(gateway: Gateway, pebble: Pebble) -> None:
    pebble.start(PEBBLE_WFE_NONCEREJECT="60")
    gateway.start(acme_names=[NAME, OTHER_NAME], acme_email="me@hayloft.test")
    gateway.wait_for_certificate()
    assert gateway.certificate(pebble.root) and pebble.orders() == 1 and "ACME failed" not in gateway.said()


def test_a_failed_validation_is_explained_and_not_retried_soon(gateway: Gateway, pebble: Pebble) -> None:
    # The gateway is not on the port that the CA connects to, as when a port forward is missing.
    gateway.port = free_port()
    pebble.start()
    gateway.start()
    status = gateway.wait_for_failure(f"could not validate {NAME}", f"127.0.0.1:{pebble.validation_port}", "port 443")
    assert "no certificate yet" in status and seconds_to_next_attempt(status) > 180 and pebble.orders() == 1
    with pytest.raises(ssl.SSLError):
        gateway.connect(None)


def test_a_refused_name_is_explained(gateway: Gateway, pebble: Pebble) -> None:
    pebble.start()
    gateway.start(acme_names=["blocked.test"])
    gateway.wait_for_failure("the CA refused", "blocked.test", "rejectedIdentifier")


def test_a_private_ca_is_trusted_only_when_named(gateway: Gateway, pebble: Pebble) -> None:
    pebble.start()
    gateway.start(acme_ca_file=None)
    gateway.wait_for_failure("not trusted", "acme_ca_file")


def test_a_ca_that_hangs_delays_neither_start_nor_stop(gateway: Gateway, pebble: Pebble) -> None:
    with socket.create_server(("127.0.0.1", pebble.port)):
        gateway.start()
        assert "no certificate yet" in gateway.status()
        gateway.wait_for_failure("timed out")
        gateway.wait_for_log("ordering", times=2)
        began = time.monotonic()
        assert gateway.stop() == 0 and time.monotonic() - began < 8


def test_a_damaged_certificate_is_replaced_and_a_damaged_account_key_is_reported(
    issued: x509.Certificate, gateway: Gateway, pebble: Pebble
) -> None:
    for file in gateway.state.iterdir():
        file.write_text(file.read_text()[:100])
    gateway.start()
    gateway.wait_for_failure("account.key is damaged")
    assert "certificate.json is damaged" in gateway.said()
    (gateway.state / "account.key").unlink()
    gateway.wait_for_certificate()
    assert gateway.certificate(pebble.root) != issued


def test_a_failed_write_is_retried_without_another_order(gateway: Gateway, pebble: Pebble) -> None:
    obstacle = gateway.state / "certificate.json.new"
    obstacle.mkdir(parents=True)
    pebble.start()
    gateway.start()
    gateway.wait_for_failure("cannot write", "certificate.json")
    assert gateway.certificate(pebble.root)
    obstacle.rmdir()
    gateway.wait_until_healthy()
    assert (gateway.state / "certificate.json").exists() and pebble.orders() == 1


def test_the_challenge_certificate_is_only_for_validation(
    issued: x509.Certificate, gateway: Gateway, ca_file: pathlib.Path
) -> None:
    with mock_ca(ca_file, {}) as (url, requested):
        gateway.start(acme_directory=url)
        gateway.wait_until(lambda: "/challenge" in requested)
        assert gateway.certificate(None, alpn=(ACME_ALPN,)).extensions.get_extension_for_oid(ACME_IDENTIFIER).critical
        for alpn in [(), ("h2",), ("http/1.1",), (ACME_ALPN, "http/1.1"), (ACME_ALPN, "other")]:
            assert gateway.certificate(None, alpn=alpn) == issued
        with pytest.raises(ssl.SSLError):
            gateway.connect(None, OTHER_NAME, (ACME_ALPN,))

        def response(*alpn: str) -> bytes:
            with gateway.connect(None, alpn=alpn) as connection, contextlib.suppress(ConnectionError, ssl.SSLEOFError):
                connection.sendall(b"GET / HTTP/1.1\r\nhost: s3\r\n\r\n")
                return connection.recv(4)
            return b""

        assert [response(ACME_ALPN), response(ACME_ALPN, "other"), response(ACME_ALPN, "http/1.1")] == [b"", b"", b"HTTP"]


@pytest.mark.parametrize(
    ("path", "reply", "message", "wait"),
    [
        ("/newOrder", (429, {"retry-after": "7200"}, problem("rateLimited", "too\x1bmany")), "is reached: too many", 7200),
        ("/newOrder", (429, {"retry-after": str(2**64 - 1)}, "slow down"), "rate limit", 48 * 3600),
        ("/dir", (503, {"retry-after": "600"}, "<html>"), "returned 503", 600),
        ("/dir", (404, {}, "<html>"), "returned 404", 300),
        ("/dir", (200, {}, {"newNonce": "not a URL", "newAccount": "", "newOrder": ""}), "not an ACME directory", 300),
        ("/newAccount", (400, {}, problem("badNonce", "stale")), "nonces", 300),
    ],
)
def test_a_failure_of_the_ca_sets_the_next_attempt(
    gateway: Gateway, ca_file: pathlib.Path, path: str, reply: Reply, message: str, wait: int
) -> None:
    with mock_ca(ca_file, {path: reply}) as (url, _):
        gateway.start(acme_directory=url)
        assert 0.6 * wait < seconds_to_next_attempt(gateway.wait_for_failure(message)) <= wait + 1


def test_check_finds_unusable_files_and_writes_nothing(gateway: Gateway) -> None:
    assert gateway.check().returncode == 0 and not gateway.state.parent.exists()
    valid = dict(gateway.keys)
    for keys, message in [
        ({"acme_ca_file": str(gateway.state / "missing.pem")}, "missing.pem"),
        ({"acme_ca_file": str(gateway.file)}, "BEGIN CERTIFICATE"),
        ({"acme_state_dir": str(gateway.file / "acme")}, "acme_state_dir"),
        ({"acme_directory": "https://127.0.0.1:1/<dir>"}, "not a valid HTTPS URL"),
        ({"acme_names": [f"*.{NAME}"]}, "wildcard"),
    ]:
        checked = gateway.check(**valid | keys)
        assert checked.returncode == 1 and message in checked.stderr, checked.stderr


def test_a_pool_orders_one_certificate_and_any_gateway_answers_the_ca(
    own_cluster: Cluster, pebble: Pebble, tmp_path: pathlib.Path
) -> None:
    own_cluster.options |= {"storage": 1, "zones": 1, "gateways": 1, "replication": 1}
    client = Gateway(tmp_path, own_cluster.start(), pebble)
    keys = client.keys | {"acme_state_dir": "/proc/unwritable"}
    acme = {f"HAYLOFT_S3_API_{key.upper()}": json.dumps(value) for key, value in keys.items()}
    with Pool(own_cluster, **acme) as pool:
        # The first gateway keeps the lease while the CA is down, and the CA reaches only the second.
        first = pool.start()
        wait_for(lambda: "ACME failed" in first.log.read_text())
        second = pool.start(pebble.validation_port)
        pebble.start()
        wait_for(lambda: "obtained a certificate" in first.log.read_text())
        second.kill()
        pool.start(pebble.validation_port)
        assert client.certificate(pebble.root) and pebble.orders() == 1
        Pool(own_cluster).remove()
        pool.start()
        wait_for(lambda: pebble.orders() == 2)
