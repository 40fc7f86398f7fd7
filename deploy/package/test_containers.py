"""Loads the image that `deploy/scripts/release.sh` made, and runs it in podman.

Run by `deploy/scripts/test.sh packages`, as root.
"""

import hashlib
import http.client
import json
import os
import pathlib
import re
import shlex
import shutil
import socket
import subprocess
import tarfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from conftest import s3_client

DIST = pathlib.Path(__file__).resolve().parents[2] / "target/dist"
NETWORK = f"hayloft-test-{os.getpid()}"
HARDENED = ["--read-only", "--read-only-tmpfs=false", "--cap-drop=ALL", "--security-opt=no-new-privileges"]
# Docker's 1,024 open files, here also as the hard limit, and the memory of a small NAS.
LIMITS = ["--ulimit=nofile=1024:1024", "--memory=512m", "--ulimit=nproc=4096:4096"]
USER, PASSWORD = "laptop", "Winter2026!"
KEY = {"HAYLOFT_ACCESS_KEY": USER, "HAYLOFT_SECRET_KEY": PASSWORD, "HAYLOFT_BUCKETS": "photos"}


def podman(*words: str, given: str | None = None) -> str:
    done = subprocess.run(["podman", "--runtime=runc", *words], input=given, capture_output=True, text=True, timeout=180)
    assert done.returncode == 0, f"{words}\n{done.stdout}\n{done.stderr}"
    return done.stdout + (done.stderr if words[0] == "logs" else "")


def eventually(attempt: Callable[[], Any], seconds: float = 90) -> Any:
    end = time.monotonic() + seconds
    while True:
        try:
            return attempt()
        except (AssertionError, OSError):
            if time.monotonic() > end:
                raise
        time.sleep(0.02)


class Container:
    def __init__(
        self, image: str, name: str, *command: str, user: str = "10001", s3: int = 3900, ip: str = "", **variables: str
    ) -> None:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        self.name, self.url = f"{NETWORK}-{name}", f"http://127.0.0.1:{port}"
        self.s3 = s3_client(self.url, json.dumps({"accessKeyId": USER, "secretAccessKey": PASSWORD}))
        options = [f"--name={self.name}", f"--network={NETWORK}", f"--user={user}", f"--publish=127.0.0.1:{port}:{s3}"]
        options += [f"--env={name}={value}" for name, value in variables.items()] + ([f"--ip={ip}"] if ip else [])
        podman("run", "--detach", *HARDENED, *LIMITS, *options, f"--volume={self.name}:/data", image, *command)

    def ready(self) -> Container:
        eventually(lambda: urllib.request.urlopen(f"{self.url}/minio/health/ready", timeout=5).close())
        return self

    def run(self, *words: str, given: str = "") -> str:
        return podman("exec", "--interactive", self.name, "hayloft", *words, given=given)

    def inspect(self, template: str) -> str:
        return podman("inspect", f"--format={template}", self.name).strip()

    def stop(self) -> None:
        podman("stop", "--time=10", self.name)
        assert self.inspect("{{.State.ExitCode}}") == "0", podman("logs", self.name)


@pytest.fixture
def image() -> Iterator[str]:
    (archive,) = DIST.glob("*.image.tar")
    podman("network", "create", "--disable-dns", NETWORK)
    podman("load", "--quiet", f"--input={archive}")
    yield "hayloft"
    for name in podman("ps", "--all", "--format={{.Names}}", f"--filter=name={NETWORK}").split():
        print(name, podman("logs", name)[-3000:])
        podman("rm", "--force", "--time=0", name)
        podman("volume", "rm", name)
    podman("network", "rm", NETWORK)


def test_every_file_of_the_release_has_its_checksum() -> None:
    sums = dict(reversed(line.split()) for line in (DIST / "SHA256SUMS").read_text().splitlines())
    assert sums == {f.name: hashlib.sha256(f.read_bytes()).hexdigest() for f in DIST.iterdir() if f.name != "SHA256SUMS"}
    assert sorted(name.rsplit(".", 1)[1] for name in sums) == ["deb", "gz", "json", "tar", "tgz"]
    with tarfile.open(next(DIST.glob("*.image.tar"))) as archive:
        assert "manifest.json" in archive.getnames(), "`docker load` needs it"


@pytest.mark.parametrize("user", ["10001", "4242:4242", "0"])
def test_first_start_upload_and_restart(image: str, user: str) -> None:
    began = time.monotonic()
    server = Container(image, "paris", user=user, **KEY).ready()
    server.s3.put_object(Bucket="photos", Key="hay", Body=b"hay" * 1_000_000)
    print(f"first object after {time.monotonic() - began:.2f} s")
    assert "recovery-key export" in server.run("status")
    key = server.run("recovery-key", "export")
    server.run("recovery-key", "remove", given=key)
    server.stop()
    podman("start", server.name)
    assert server.ready().s3.get_object(Bucket="photos", Key="hay")["Body"].read() == b"hay" * 1_000_000
    assert key.strip() not in podman("logs", server.name) and "recovery-key export" not in server.run("status")


def test_a_service_that_was_written_for_minio(image: str) -> None:
    variables = {"MINIO_ROOT_USER": USER, "MINIO_ROOT_PASSWORD": PASSWORD, "MINIO_DEFAULT_BUCKETS": "photos"}
    server = Container(image, "minio", "minio", "server", "/data", "--console-address", ":9001", s3=9000, **variables)
    podman("exec", server.name, "mc", "ready", "local")
    server.s3.put_object(Bucket="photos", Key="hay")


def test_three_containers_join_and_one_reads_its_copy_offline(image: str) -> None:
    paris = Container(image, "paris", HAYLOFT_NAME="paris", **KEY).ready()
    address = paris.inspect("{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}")
    others = []
    for name in ("lyon", "nantes"):
        token = json.loads(paris.run("--json", "invite", name, "--address", f"{address}:3901"))["token"]
        others.append(Container(image, name, HAYLOFT_JOIN_TOKEN=token))
    eventually(lambda: paris.run("layout", "apply", "--copies", "3"))
    paris.run("layout", "wait")
    paris.run("bucket", "set-offline-reads", "photos", "on")
    assert "8 Mbit/s" in paris.run("bandwidth", "--upload", "8Mbit")
    data, began = os.urandom(6 << 20), time.monotonic()
    paris.s3.put_object(Bucket="photos", Key="hay", Body=data)
    assert time.monotonic() - began > 4, "the limit holds"
    for other in others:
        assert "healthy" in other.run("status")
        other.stop()
    read = paris.s3.get_object(Bucket="photos", Key="hay")
    assert read["Body"].read() == data and "x-hayloft-stale" in read["ResponseMetadata"]["HTTPHeaders"]


def redundant(image: str) -> Container:
    options = ["--redundant", "--capacity=60G", *(f"--data=/data/disk{n}" for n in range(3))]
    return Container(image, "nas", "server", "/data", *options, **KEY | {"HAYLOFT_BUCKETS": "photos:public"}).ready()


def test_printed_commands_work_in_a_running_and_in_a_temporary_container(image: str) -> None:
    server = redundant(image)
    server.s3.put_object(Bucket="photos", Key="hay", Body=os.urandom(2_000_000))
    server.stop()
    temporary = ["run", "--rm", "--network=none", *HARDENED, *LIMITS, f"--volumes-from={server.name}", image]
    assert "is valid" in podman(*temporary, "hayloft", "storage", "--check")
    assert "Restart the server" in podman(*temporary, "hayloft", "add-peer", "127.0.0.1:3901")
    shutil.rmtree(podman("volume", "inspect", "--format={{.Mountpoint}}", server.name).strip() + "/disk1")
    podman("start", server.name)
    (command,) = re.findall("`hayloft (storage accept-disk .*?)`", " ".join(server.ready().run("status").split()))
    server.run(*shlex.split(command))
    eventually(lambda: server.run("health", "--strict"))


def test_a_redundant_machine_stores_200_000_objects_and_stops_in_time(image: str) -> None:
    server = redundant(image)
    address = server.url.removeprefix("http://")

    def request(method: str, numbers: range) -> None:
        connection = http.client.HTTPConnection(address, timeout=120)
        for number in numbers:
            body = hashlib.shake_128(b"%d" % number).digest(1000 + number % 15_000)
            connection.request(method, f"/photos/{number}", body if method == "PUT" else None)
            response = connection.getresponse()
            assert (response.status, response.read()) == (200, b"" if method == "PUT" else body)

    with ThreadPoolExecutor(32) as pool:
        list(pool.map(lambda first: request("PUT", range(first, 200_000, 32)), range(32)))
    stalled = http.client.HTTPConnection(address)
    stalled.request("PUT", "/photos/stalled", b"x", {"Content-Length": "99"})
    server.stop()
    podman("start", server.name)
    server.ready()
    request("GET", range(0, 200_000, 97))
    assert not re.search("open files|Starting it again", podman("logs", server.name))


def test_the_archives_load_tester_rehearses_in_its_image(tmp_path: pathlib.Path) -> None:
    deploy, stage, tag = DIST.parents[1] / "deploy", tmp_path / "stage", f"{NETWORK}-loadtest"
    subprocess.run(["tar", "-xf", next(DIST.glob("*.tar.gz")), "--strip-components=1"], cwd=tmp_path, check=True)
    programs = [tmp_path / "hayloft", stage / "loadtest", tmp_path / "hayloft-loadtest"]
    subprocess.run([deploy / "scripts/image.sh", *programs], check=True)
    recipe = deploy.parent / "loadtest/Containerfile"
    podman("build", "--pull=never", f"--build-context=build={stage}", f"--file={recipe}", f"--tag={tag}", str(stage))
    (documented,) = re.findall(r"--device .*unconfined", (deploy.parent / "loadtest/README.md").read_text())
    run = ["run", "--rm", "--network=none", LIMITS[0], LIMITS[2], f"--volume={tmp_path}:/out"]
    try:
        with pytest.raises(AssertionError, match="A container needs"):
            podman(*run, tag, "rehearse")
        podman(*run, *documented.split(), tag, "rehearse", "--calls=3", "--site=home2")
    finally:
        podman("rmi", tag)
    assert "With home2 cut off" in (tmp_path / "hayloft-report.html").read_text()
