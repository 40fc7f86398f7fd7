"""The manual's recipes for reverse proxies, what proxies do to signed requests, and slow clients."""

import contextlib
import gzip
import http.client
import os
import pathlib
import time
import urllib.parse
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import proxies
import pytest
from benchmarks.slow_clients import upload_through_proxy
from botocore import auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from conftest import BIN, Cluster
from pools import client_at
from slow_links import Line, crowd
from test_server import KEY, NewServer, new_server

__all__ = ["new_server"]
DECLARED = {**KEY, "HAYLOFT_BUCKETS": "photos"}
Headers = dict[str, str]


@pytest.fixture(scope="module")
def cluster(home: Cluster) -> Cluster:
    return home


@pytest.fixture
def gateway(cluster: Cluster) -> int:
    return int(cluster.s3["endpoints"][0].rpartition(":")[2])


@pytest.fixture(params=proxies.PROGRAMS)
def program(request: pytest.FixtureRequest) -> str:
    if not proxies.find(request.param):
        pytest.skip(f"{request.param} is not installed: run deploy/scripts/test.sh")
    return str(request.param)


@pytest.fixture
def proxy(program: str, gateway: int, tmp_path: pathlib.Path) -> Iterator[int]:
    with proxies.load_balancer(program, tmp_path, [gateway]) as port:
        yield port


class SignAllHeaders(auth.S3SigV4Auth):
    def headers_to_sign(self, request: AWSRequest) -> http.client.HTTPMessage:
        headers = http.client.HTTPMessage()
        for name, value in request.headers.items():
            headers[name.lower()] = value
        return headers


def sign(cluster: Cluster, port: int, method: str, path: str, headers: Headers, body: bytes = b"") -> Headers:
    request = AWSRequest(method, f"http://127.0.0.1:{port}{path}", {"host": f"127.0.0.1:{port}"} | headers, body)
    SignAllHeaders(Credentials(cluster.s3["access_key"], cluster.s3["secret_key"]), "s3", "us-east-1").add_auth(request)
    return dict(request.headers)


def send(port: int, method: str, path: str, headers: Headers, body: bytes = b"") -> tuple[int, bytes]:
    """Sends exactly these headers."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=10)) as connection:
        connection.putrequest(method, path, skip_host="host" in headers, skip_accept_encoding=True)
        for name, value in headers.items():
            connection.putheader(name, value)
        connection.endheaders(body or None)
        response = connection.getresponse()
        return response.status, response.read()


def test_a_recipe_passes_what_clients_sign(cluster: Cluster, bucket: str, proxy: int) -> None:
    s3, body = client_at(cluster, proxy), gzip.compress(os.urandom(2 << 20))
    for key in ("/rooted", "a//b c+d/../e", "50%/x;y?#"):
        s3.put_object(Bucket=bucket, Key=key, Body=body, Metadata={"my_key": "value"}, ContentEncoding="gzip")
        url = urllib.parse.urlsplit(s3.generate_presigned_url("get_object", {"Bucket": bucket, "Key": key}))
        assert send(proxy, "GET", f"{url.path}?{url.query}", {}) == (200, body), key
    path, upload = f"/{bucket}/k", {"content-length": "1", "expect": "100-continue"}
    assert send(proxy, "PUT", path, sign(cluster, proxy, "PUT", path, upload, b"x"), b"x")[0] == 200
    for method, status in (("GET", 200), ("HEAD", 200), ("DELETE", 204)):
        assert send(proxy, method, path, sign(cluster, proxy, method, path, {"content-length": "0"}))[0] == status


def test_harmless_changes_are_accepted_and_others_name_the_setting(cluster: Cluster, bucket: str, gateway: int) -> None:
    cluster.client().put_object(Bucket=bucket, Key="k", Body=b"x")
    path, empty = f"/{bucket}/k", {"content-length": "0"}

    def changed(signed: Headers, changes: Headers, method: str = "GET", signed_path: str = path) -> tuple[int, bytes]:
        """An empty value removes the header."""
        headers = sign(cluster, gateway, method, signed_path, signed) | {"x-forwarded-for": "192.0.2.1"} | changes
        return send(gateway, "GET", path, {name: value for name, value in headers.items() if value})

    transport = empty | {"expect": "100-continue", "accept-encoding": "identity"}
    assert changed(transport, {"content-length": "", "expect": "", "accept-encoding": "gzip, br"}) == (200, b"x")
    for (status, error), advice in [
        (changed({}, {}, method="HEAD"), b"proxy_cache_convert_head off"),
        (changed({}, {"host": "gateway", "x-forwarded-host": f"127.0.0.1:{gateway}"}), b"trusted_proxies"),
        (changed({}, {}, signed_path=f"/{bucket}//k"), b"sanitizePath"),
        (changed({"x-amz-meta-a_b": "c"}, {"x-amz-meta-a_b": ""}), b"ignore_invalid_headers"),
        (changed({"range": "bytes=0-0"}, {"range": ""}), b"proxy_cache off"),
        (changed({"content-length": "5"}, {"content-length": ""}), b"does not match"),
    ]:
        assert status == 403 and advice in error, error
    assert any(b"proxy_cache_convert_head" in log.read_bytes() for log in cluster.dir.rglob("*log") if log.is_file())

    signed_as_empty = sign(cluster, gateway, "PUT", path, empty)
    del signed_as_empty["content-length"]
    chunked = signed_as_empty | {"transfer-encoding": "chunked"}
    assert send(gateway, "PUT", path, chunked, b"1\r\ny\r\n0\r\n\r\n")[0] == 403


def test_a_gateway_without_power_is_dropped_within_seconds(program: str, gateway: int, tmp_path: pathlib.Path) -> None:
    with Line(gateway) as failing, proxies.load_balancer(program, tmp_path, [failing.port, gateway]) as port:

        def probe(_: int) -> int:
            return send(port, "GET", "/health/ready", {})[0]

        assert set(map(probe, range(10))) == {200}
        failing.cut()
        # nginx learns only from requests. Those that reach the gateway before it is dropped may hang.
        with ThreadPoolExecutor(10) as threads:
            for n in range(10):
                threads.submit(probe, n)
            time.sleep(5)
            began = time.monotonic()
            assert set(map(probe, range(20))) == {200}
            assert time.monotonic() - began < 2, "a request waited for the connect timeout"
            failing.close()


@pytest.mark.parametrize("client", ["boto3", "aws"])
def test_default_clients_finish_on_a_thin_uplink(
    program: str, client: str, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", f"{BIN}:{os.environ['PATH']}")
    assert upload_through_proxy(tmp_path, program, client, mib=120)["error"] is None


def test_slow_transfers_go_on_and_do_not_starve_others(new_server: NewServer) -> None:
    s3 = new_server().start(**DECLARED, HAYLOFT_BLOCK_RAM_BUFFER_MAX="16MiB").ready().client()
    bucket, photo = "photos", os.urandom(3 << 20)
    s3.put_object(Bucket=bucket, Key="video", Body=os.urandom(16 << 20))
    transfers = [
        (method, s3.generate_presigned_url(f"{method.lower()}_object", {"Bucket": bucket, "Key": key}))
        for n in range(40)
        for method, key in (("PUT", f"backup{n}"), ("GET", "video"))
    ]
    with crowd(transfers, rate=10_000) as slow:
        for _ in range(3):
            s3.put_object(Bucket=bucket, Key="photo", Body=photo)
            assert s3.get_object(Bucket=bucket, Key="photo")["Body"].read() == photo
            time.sleep(1)
        assert slow.aborted.value == 0 and slow.moved_bytes.value > 0


def test_a_proxy_may_pause_reading_and_passes_its_health_check_at_the_limit(new_server: NewServer) -> None:
    limits = {"HAYLOFT_LIMITS_BODY_TIMEOUT": "2s", "HAYLOFT_LIMITS_MAX_CONCURRENT_REQUESTS": "2"}
    server = new_server().start(**DECLARED, **limits, HAYLOFT_TRUSTED_PROXIES="127.0.0.1").ready()
    s3, video = server.client(), os.urandom(24 << 20)
    s3.put_object(Bucket="photos", Key="video", Body=video)
    bodies = [s3.get_object(Bucket="photos", Key="video")["Body"] for _ in range(2)]
    time.sleep(4)
    assert [server.get(path)[0] for path in ("/photos/video", "/health/ready")] == [503, 200]
    assert all(body.read() == video for body in bodies)
