"""Starts clusters and runs clients against them. All programs are taken from PATH."""

import contextlib
import json
import os
import pathlib
import secrets
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

Json = dict[str, Any]
Word = str | int | float | pathlib.Path

START_SECONDS = 120
STOP_SECONDS = 60


class BenchmarkError(Exception):
    """A measurement or its results cannot be used."""


def words(*command: Word) -> list[str]:
    return [str(word) for word in command]


def run(*command: Word) -> str:
    """Runs a command to its end and returns its output."""
    done = subprocess.run(words(*command), stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode != 0:
        raise BenchmarkError(f"`{command[0]} {command[1]}` exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def loadtest(work: pathlib.Path, *arguments: Word) -> Json:
    """Runs a command of the load tester and returns its JSON report."""
    file = work / "report.json"
    run("hayloft-loadtest", *arguments, "--json", file)
    report: Json = json.loads(file.read_text())
    return report


@contextlib.contextmanager
def running(log: pathlib.Path, is_ready: Callable[[], bool], *command: Word) -> Iterator[int]:
    """Keeps a server running, and yields its process id once it is ready."""
    with log.open("wb") as output:
        process = subprocess.Popen(words(*command), stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        deadline = time.monotonic() + START_SECONDS
        while not is_ready():
            if process.poll() is not None or time.monotonic() > deadline:
                raise BenchmarkError(f"`{command[0]} {command[1]}` did not start:\n{log.read_text()}")
            time.sleep(0.1)
        yield process.pid
    finally:
        process.terminate()
        process.wait(STOP_SECONDS)


@dataclass(frozen=True)
class Endpoint:
    """A bucket of a cluster that exists only for the measurement, so its key may appear on command lines."""

    url: str
    bucket: str
    access_key: str
    secret_key: str
    region: str = "hayloft"
    # The emulated host on which `transfer` runs; by default the topology's client.
    host: str | None = None

    def bench(self, work: pathlib.Path, *arguments: Word) -> Json:
        access = ["--access-key", self.access_key, "--secret-key", self.secret_key, "--region", self.region]
        return loadtest(work, "bench", "--endpoint", self.url, "--bucket", self.bucket, *access, *arguments)

    def curl(self) -> list[str]:
        """The start of a command that sends signed requests."""
        curl = ["ip", "netns", "exec", f"hlw-{self.host}", "curl"] if self.host else ["curl"]
        signature = ["--aws-sigv4", f"aws:amz:{self.region}:s3", "--user", f"{self.access_key}:{self.secret_key}"]
        options = ["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "--noproxy", "*", "--max-time", "600"]
        return [*curl, "--fail", "-sS", *signature, *options]

    def transfer(self, key: str, upload: pathlib.Path | None = None) -> float:
        """Uploads a file or downloads the object in one request, and returns the rate in MB/s."""
        options = ["--upload-file", str(upload)] if upload else []
        report = ["--output", os.devnull, "--write-out", "%{size_upload} %{size_download} %{time_total}"]
        output = run(*self.curl(), *options, *report, f"{self.url}/{self.bucket}/{key}")
        sent, received, seconds = map(float, output.split())
        return (sent + received) / seconds / 1e6

    def s3_client(self, **options: object) -> Any:
        """A boto3 client with these options of botocore's `Config`."""
        import boto3  # The other measurements need only the standard library.
        from botocore.config import Config

        return boto3.client(
            "s3",
            endpoint_url=self.url,
            region_name=self.region,
            aws_access_key_id=self.access_key,
            aws_secret_access_key=self.secret_key,
            config=Config(proxies={}, **options),
        )


@dataclass(frozen=True)
class Local:
    """A cluster of `hayloft dev`."""

    file: pathlib.Path
    info: Json

    def endpoint(self, url: str | None = None) -> Endpoint:
        s3 = self.info["s3"]
        return Endpoint(url or s3["endpoints"][0], s3["bucket"], s3["access_key"], s3["secret_key"], s3["region"])


@contextlib.contextmanager
def local(directory: pathlib.Path, *options: Word) -> Iterator[Local]:
    file = directory.with_suffix(".json")
    with running(directory.with_suffix(".log"), file.exists, "hayloft", "dev", "--dir", directory, "--json", file, *options):
        # An installed cluster has them from the start.
        run("hayloft", "--cluster", file, "recovery-points", "enable")
        yield Local(file, json.loads(file.read_text()))


@contextlib.contextmanager
def distant(work: pathlib.Path, *wan_options: Word, store: str = "hayloft") -> Iterator[Endpoint]:
    """An idle cluster of `hayloft` or `garage` on an emulated network, with an endpoint at the topology's first host."""
    log, directory = work / "wan.log", work / "wan"
    # `wan` keeps its cluster only while a workload runs. This one reads a single object every 100 seconds.
    idle = words("--workload", "website", "--objects", 1, "--rate", 0.01, "--warm-up", 0, "--seconds", 3600)
    command = ["hayloft-loadtest", "wan", "--dir", str(directory), *idle]
    if store == "garage":
        command += ["--without-hayloft", "--peer", f"garage={shutil.which('garage')}"]
    with running(log, lambda: f"{store}: load for" in log.read_text(), *command, *wan_options):
        key, secret = secrets.token_hex(12), secrets.token_hex(32)
        if store == "garage":
            endpoint = Endpoint("http://10.213.0.1:4900", "loadtest", f"GK{key}", secret, "garage")
            admin = words("garage", "-c", min(directory.glob("garage/*/garage.toml")))
            run(*admin, "key", "import", "--yes", "-n", "benchmark", endpoint.access_key, secret)
        else:
            endpoint = Endpoint("http://10.213.0.1:3900", "loadtest", f"HK{key}", secret)
            token = directory / "hayloft" / "admin_token"
            admin = words("hayloft", "--admin-url", "http://10.213.0.1:3903", "--admin-token-file", token)
            run(*admin, "key", "import", endpoint.access_key, secret, "--name", "benchmark")
        run(*admin, "bucket", "allow", endpoint.bucket, "--read", "--write", "--key", endpoint.access_key)
        yield endpoint
