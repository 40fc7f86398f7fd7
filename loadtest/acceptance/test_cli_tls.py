"""The `hayloft` command over TLS: admin commands, `k2v` and `lock`.

S3 and K2V are served by a gateway with a certificate. The admin port has no TLS, so it is reached through a proxy, as the
manual describes. The same proxy presents the certificates that must be rejected.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import ipaddress
import os
import pathlib
import secrets
import selectors
import socket
import socketserver
import ssl
import subprocess
import threading
import urllib.parse
from collections.abc import Iterator

import pytest
from conftest import BIN, Cluster, wait_for
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from ports import free_port

every_command = pytest.mark.parametrize("command", ["admin", "k2v", "lock"])
LOOPBACK = [x509.IPAddress(ipaddress.ip_address(address)) for address in ("127.0.0.1", "::1")]


@dataclasses.dataclass
class Certificate:
    name: x509.Name
    key: ec.EllipticCurvePrivateKey
    path: pathlib.Path  # Holds the certificate and its key.


def issue(
    path: pathlib.Path, names: list[x509.GeneralName], issuer: Certificate | None = None, days_left: int = 7
) -> Certificate:
    """Without an issuer it is self-signed and marked as a CA, like those of `openssl req -x509`."""
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, path.stem)])
    made = Certificate(subject, ec.generate_private_key(ec.SECP256R1()), path)
    signer, now = issuer or made, datetime.datetime.now(datetime.UTC)
    certificate = (
        x509.CertificateBuilder(signer.name, subject, made.key.public_key(), x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=30))
        .not_valid_after(now + datetime.timedelta(days=days_left))
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.BasicConstraints(ca=issuer is None, path_length=None), critical=True)
        .sign(signer.key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    key = made.key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    path.touch(mode=0o600)
    path.write_bytes(certificate.public_bytes(pem) + key)
    return made


@contextlib.contextmanager
def tls_proxy(upstream: str, certificate: Certificate, host: str = "127.0.0.1") -> Iterator[str]:
    """Terminates TLS in front of the plain HTTP address `upstream`; yields its own URL."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate.path)
    target = urllib.parse.urlsplit(upstream)

    class Relay(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with (
                contextlib.suppress(OSError),  # The client rejects certificates, and closes without a TLS alert.
                context.wrap_socket(self.request, server_side=True) as front,
                socket.create_connection((target.hostname, target.port)) as back,
                selectors.DefaultSelector() as selector,
            ):
                for end in (front, back):
                    selector.register(end, selectors.EVENT_READ, end)
                while True:
                    source = selector.select()[0][0].data
                    if not (data := source.recv(1 << 16)):
                        return
                    (back if source is front else front).sendall(data)

    class Server(socketserver.ThreadingTCPServer):
        address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        daemon_threads = True

    with Server((host, 0), Relay) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield f"https://{f'[{host}]' if ':' in host else host}:{server.server_address[1]}"
        finally:
            server.shutdown()


@dataclasses.dataclass
class Site:
    cluster: Cluster
    ca: Certificate
    server: Certificate
    plain: dict[str, str]  # URLs, by command.
    tls: dict[str, str]

    def run(self, command: str, url: str, *options: str | pathlib.Path, **env: str) -> subprocess.CompletedProcess[str]:
        key, bucket = secrets.token_hex(6), self.cluster.s3["bucket"]
        words = {
            "admin": ["bucket", "info", bucket, "--admin-url", url],
            "k2v": ["k2v", "list", key, "--endpoint", url],
            "lock": ["lock", "acquire", f"{bucket}/{key}", "--wait", "0s", "--endpoint", url],
        }[command]
        args = [BIN / "hayloft", "--cluster", self.cluster.file, *words, *options]
        return subprocess.run(args, env={**os.environ, "HAYLOFT_CA_CERT": "", **env}, capture_output=True, text=True)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("cli-tls")
    ca = issue(directory / "ca.pem", [x509.DNSName("ca.invalid")])
    server = issue(directory / "server.pem", LOOPBACK, ca)
    with contextlib.ExitStack() as stack:
        cluster = Cluster(directory, storage=1, zones=1, gateways=1, replication=1)
        stack.callback(cluster.stop)
        info = cluster.start().info
        s3, k2v, admin = (f"127.0.0.1:{free_port()}" for _ in range(3))
        (directory / "gateway.toml").write_text(
            f"{cluster.extra_gateway}"
            f"[s3_api]\napi_bind_addr = '{s3}'\ntls_cert = '{server.path}'\ntls_key = '{server.path}'\n"
            f"[k2v_api]\napi_bind_addr = '{k2v}'\n[admin]\napi_bind_addr = '{admin}'\n"
        )
        log = stack.enter_context(open(directory / "gateway.log", "wb"))
        args = [BIN / "hayloft-gateway", "--config", directory / "gateway.toml"]
        stack.callback(stack.enter_context(subprocess.Popen(args, stdout=log, stderr=log)).terminate)
        health = [BIN / "hayloft", "health", "--admin-url", f"http://{admin}"]
        wait_for(lambda: subprocess.run(health, capture_output=True).returncode == 0)
        plain = {"admin": info["admin"]["url"], "k2v": info["k2v"]["endpoints"][0], "lock": info["s3"]["endpoints"][0]}
        proxy = stack.enter_context(tls_proxy(plain["admin"], server))
        yield Site(cluster, ca, server, plain, {"admin": proxy, "k2v": f"https://{k2v}", "lock": f"https://{s3}"})


def assert_succeeds(result: subprocess.CompletedProcess[str]) -> None:
    assert result.returncode == 0 and result.stdout and not result.stderr, result.stderr


def assert_fails(result: subprocess.CompletedProcess[str], *phrases: str) -> None:
    assert result.returncode == 1 and all(phrase in result.stderr for phrase in phrases), result.stderr


@every_command
def test_a_private_ca_is_trusted_only_when_named(site: Site, command: str, tmp_path: pathlib.Path) -> None:
    url, ca, other = site.tls[command], str(site.ca.path), str(issue(tmp_path / "other.pem", LOOPBACK).path)
    assert_fails(site.run(command, url), "not issued by a trusted CA", "--ca-cert")
    assert_fails(site.run(command, url, "--ca-cert", other), "not issued by a trusted CA")
    assert_succeeds(site.run(command, url, "--ca-cert", ca, HAYLOFT_CA_CERT=other))
    assert_succeeds(site.run(command, url, HAYLOFT_CA_CERT=ca))
    # The system's CAs stay trusted beside the named one.
    assert_succeeds(site.run(command, url, "--ca-cert", other, SSL_CERT_FILE=ca))


def test_lock_still_accepts_ca_file(site: Site) -> None:
    assert_succeeds(site.run("lock", site.tls["lock"], "--ca-file", site.ca.path))


@every_command
@pytest.mark.parametrize("is_self_signed", [False, True])
def test_name_and_expiry_are_checked(site: Site, command: str, is_self_signed: bool, tmp_path: pathlib.Path) -> None:
    def run(names: list[x509.GeneralName], days_left: int) -> subprocess.CompletedProcess[str]:
        certificate = issue(tmp_path / "server.pem", names, None if is_self_signed else site.ca, days_left)
        with tls_proxy(site.plain[command], certificate) as url:
            assert_fails(site.run(command, url), "certificate")
            return site.run(command, url, "--ca-cert", (certificate if is_self_signed else site.ca).path)

    assert_succeeds(run(LOOPBACK, 7))
    assert_fails(run([x509.DNSName("other.invalid")], 7), "not valid for name", "other.invalid", "Use a host name")
    assert_fails(run(LOOPBACK, -1), "it has expired")


@every_command
def test_an_ipv6_literal(site: Site, command: str) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6 loopback address")
    with tls_proxy(site.plain[command], site.server, "::1") as url:
        assert_succeeds(site.run(command, url, "--ca-cert", site.ca.path))


@every_command
def test_the_wrong_scheme_is_explained(site: Site, command: str) -> None:
    assert_fails(site.run(command, site.plain[command].replace("http:", "https:")), "does not use TLS", "use http://")
    result = site.run(command, site.tls[command].replace("https:", "http:"))
    assert result.returncode != 0 and "use https://" in result.stderr, result.stderr


@every_command
def test_an_unusable_ca_file_is_named(site: Site, command: str, tmp_path: pathlib.Path) -> None:
    (tmp_path / "text").write_text("not a certificate")
    for path in (tmp_path / "missing", tmp_path / "text"):
        assert_fails(site.run(command, site.tls[command], "--ca-cert", path), str(path), "PEM")
