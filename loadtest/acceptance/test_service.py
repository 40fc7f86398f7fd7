"""What systemd hears of the daemons: ready, well only while they are, stopping; and that a stop lets requests end."""

import concurrent.futures
import contextlib
import http.client
import json
import os
import pathlib
import socket
import subprocess
import urllib.parse
from collections.abc import Iterator

import pytest
from conftest import BIN, Cluster, has_ended, wait_for
from syncs import Syncs

WATCHDOG_SECONDS = 1.5
BODY = os.urandom(3 << 20)


class Manager:
    """The socket that a daemon tells, and that daemon."""

    def __init__(self, told: socket.socket, process: subprocess.Popen[bytes]) -> None:
        self.told, self.process = told, process

    def hears(self, message: bytes, seconds: float = 60) -> bool:
        """Whether it comes before the daemon has been silent for so long."""
        self.told.settimeout(seconds)
        try:
            while self.told.recv(4096) != message:
                pass
        except TimeoutError:
            return False
        return True


@contextlib.contextmanager
def managed(cluster: Cluster, role: str, env: dict[str, str]) -> Iterator[Manager]:
    """Puts a daemon that is started as systemd does it in the place of the cluster's own; it is ready."""
    (daemon,) = cluster.processes(role)
    cluster.kill(daemon)
    wait_for(lambda: has_ended(daemon["pid"]))
    name = f"hayloft-test-{os.urandom(8).hex()}"
    env = {**os.environ, **env, "NOTIFY_SOCKET": f"@{name}", "WATCHDOG_USEC": str(int(WATCHDOG_SECONDS * 1e6))}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as told:
        told.bind(f"\0{name}")
        process = subprocess.Popen([BIN / "hayloft", role, "--config", cluster.info["config"][daemon["name"]]], env=env)
        try:
            manager = Manager(told, process)
            assert manager.hears(b"READY=1")
            yield manager
        finally:
            process.kill()
            process.wait()


@pytest.fixture
def home(own_cluster: Cluster) -> Cluster:
    own_cluster.options |= {"storage": 1, "zones": 1, "gateways": 1, "replication": 1}
    return own_cluster.start()


def test_a_hung_engine_fails_the_watchdog(home: Cluster, tmp_path: pathlib.Path) -> None:
    syncs = Syncs(tmp_path)
    s3, bucket = home.client(retries={"max_attempts": 10}), home.s3["bucket"]
    with managed(home, "storage", syncs.env) as manager, concurrent.futures.ThreadPoolExecutor(1) as pool:
        s3.put_object(Bucket=bucket, Key="before", Body=b"hay")
        assert manager.hears(b"WATCHDOG=1")
        syncs.hang.touch()
        try:
            put = pool.submit(s3.put_object, Bucket=bucket, Key="meanwhile", Body=b"hay")
            wait_for(lambda: not manager.hears(b"WATCHDOG=1", WATCHDOG_SECONDS), timeout=20)
            assert manager.process.poll() is None and not put.done()
        finally:
            syncs.hang.unlink()
        # A disk that was only slow to wake up.
        assert manager.hears(b"WATCHDOG=1")
        put.result()
        manager.process.terminate()
        assert manager.hears(b"STOPPING=1")
        assert manager.process.wait(60) == 0


def begin_upload(cluster: Cluster, length: int) -> http.client.HTTPConnection:
    """Of the key `late`; returns when the gateway asks for the body."""
    place = {"Bucket": cluster.s3["bucket"], "Key": "late"}
    url = urllib.parse.urlsplit(cluster.client(signature_version="s3v4").generate_presigned_url("put_object", place))
    put = http.client.HTTPConnection(url.netloc, timeout=60)
    put.request("PUT", f"{url.path}?{url.query}", headers={"content-length": str(length), "expect": "100-continue"})
    assert put.sock.recv(100) == b"HTTP/1.1 100 Continue\r\n\r\n"
    return put


def test_a_gateway_that_is_stopped_lets_an_upload_end(home: Cluster) -> None:
    with managed(home, "gateway", {}) as manager:
        assert manager.hears(b"WATCHDOG=1")
        with contextlib.closing(begin_upload(home, len(BODY))) as put:
            manager.process.terminate()
            assert manager.hears(b"STOPPING=1")
            put.send(BODY)
            assert put.getresponse().status == 200
        assert manager.process.wait(60) == 0


def test_dev_keeps_its_storage_nodes_until_uploads_have_ended(home: Cluster) -> None:
    with contextlib.closing(begin_upload(home, len(BODY))) as put:
        home.process.terminate()
        wait_for(lambda: "stopping" in (home.dir / "data/gateway1/log").read_text())
        put.send(BODY)
        assert put.getresponse().status == 200
    assert home.stop() == 0
    assert home.start().client().get_object(Bucket=home.s3["bucket"], Key="late")["Body"].read() == BODY


@pytest.mark.parametrize(
    ("log_format", "level"),
    [
        ("text", "info"),
        ("json", "info"),
        ("text", "hayloft_gateway=debug"),
        ("text", "error,hayloft_gateway::api::s3=info,hayloft_gateway::http=info"),
        ("text", "error,[request]=info"),
    ],
)
def test_a_log_line_names_its_request(home: Cluster, capfd: pytest.CaptureFixture[str], log_format: str, level: str) -> None:
    s3, bucket = home.client(retries={"max_attempts": 10}), home.s3["bucket"]
    with managed(home, "gateway", {"HAYLOFT_LOG_FORMAT": log_format, "RUST_LOG": level}):
        s3.put_object(Bucket=bucket, Key="logged", Body=b"hay")
        s3.meta.events.register("before-sign.s3", lambda request, **_: request.headers.add_header("x-amz-novel", "1"))
        request_id = s3.head_object(Bucket=bucket, Key="logged")["ResponseMetadata"]["RequestId"]
    (line,) = (line for line in capfd.readouterr().err.splitlines() if "ignoring an unknown request header" in line)
    if log_format == "json":
        span = {"name": "request", "id": request_id, "http.request.method": "HEAD", "url.path": f"/{bucket}/logged"}
        assert (json.loads(line)["span"], json.loads(line)["spans"]) == (span, [span])
    else:
        assert line.count(f'request{{id={request_id} http.request.method="HEAD" url.path="/{bucket}/logged"}}') == 1
