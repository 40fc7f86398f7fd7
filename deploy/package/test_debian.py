"""Installs the Debian package on this machine, serves S3 by its units' own command lines, upgrades and removes it.

Run by `deploy/scripts/test.sh packages`. Skipped where Hayloft is installed already, or packages can't be.
"""

import contextlib
import json
import os
import pathlib
import pwd
import shlex
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import ClassVar

import pytest
from conftest import s3_client

ROOT = pathlib.Path(__file__).resolve().parents[2]
USERS = ["hayloft-anna-gateway", "hayloft-anna", "hayloft-gateway", "hayloft"]
DROP_INS = pathlib.Path("/etc/systemd/system/hayloft-gateway.service.d")
OURS = [DROP_INS, *(pathlib.Path(parent, user) for parent in ["/etc", "/var/lib"] for user in USERS)]


def run(*arguments: str | pathlib.Path) -> str:
    result = subprocess.run([str(a) for a in arguments], capture_output=True, text=True)
    assert result.returncode == 0, f"{arguments}\n{result.stdout}\n{result.stderr}"
    return result.stdout


def unit(name: str) -> dict[str, str]:
    """The settings of a unit; of those that stand there twice, the last."""
    daemon, at, instance = name.partition("@")
    files = [pathlib.Path(f"/usr/lib/systemd/system/hayloft-{daemon}{at}.service")]
    files += pathlib.Path(f"/etc/systemd/system/hayloft-{name}.service.d").glob("*.conf")
    text = "".join(file.read_text() for file in files).replace("%i", instance)
    return dict(line.split("=", 1) for line in text.splitlines() if "=" in line and not line.startswith("#"))


class Service:
    """What systemd does with a unit, where it does not run: its user, its command line, and the socket to notify."""

    started: ClassVar[list[Service]] = []

    def __init__(self, name: str, directory: pathlib.Path) -> None:
        settings = unit(name)
        assert settings["Type"] == "notify"
        address = directory / f"{name}.notify"
        address.unlink(missing_ok=True)
        self.told = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.told.bind(str(address))
        address.chmod(0o777)
        self.log = directory / f"{name}.log"
        user = settings["User"]
        command = ["setpriv", f"--reuid={user}", f"--regid={settings['Group']}", "--init-groups"]
        env = {"PATH": "/usr/bin:/bin", "NOTIFY_SOCKET": str(address), "WATCHDOG_USEC": "3000000"}
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*command, *shlex.split(settings["ExecStart"])], stdout=log, stderr=log, env=env, cwd="/"
            )
        self.started.append(self)

    def wait(self, message: bytes, seconds: float = 60) -> None:
        """Waits until the service says so."""
        self.told.settimeout(seconds)
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            try:
                if message in self.told.recv(4096):
                    return
            except TimeoutError:
                break
        raise AssertionError(f"no {message!r} in {seconds} s:\n{self.log.read_text()[-3000:]}")

    def kill(self) -> None:
        """For a test that failed; one that ended is fine."""
        self.process.kill()
        self.process.wait()

    def stop(self) -> None:
        self.process.terminate()
        assert self.process.wait(60) == 0, self.log.read_text()[-3000:]
        self.told.close()


@pytest.fixture
def machine(directory: pathlib.Path) -> Iterator[pathlib.Path]:
    """A directory on a machine without Hayloft; what the test installed is gone afterwards."""
    if os.geteuid() != 0 or not shutil.which("dpkg") or not shutil.which("systemd-sysusers"):
        pytest.skip("packages can be installed only by root, on a Debian system")
    if shutil.which("hayloft", path="/usr/bin") or any(path.exists() for path in OURS):
        pytest.skip("Hayloft is installed on this machine: its data is not for tests")
    known = {user.pw_name for user in pwd.getpwall()}
    yield directory
    for service in Service.started:
        service.kill()
    subprocess.run(["dpkg", "--purge", "hayloft"], capture_output=True)
    for path in OURS:
        shutil.rmtree(path, ignore_errors=True)
    for user in USERS:
        if user not in known:
            subprocess.run(["userdel", user], capture_output=True)


@contextlib.contextmanager
def serving(directory: pathlib.Path, suffix: str = "") -> Iterator[tuple[Service, Service]]:
    """A storage node and a gateway that are ready, and stop in good order."""
    storage = Service(f"storage{suffix}", directory)
    storage.wait(b"READY=1")
    gateway = Service(f"gateway{suffix}", directory)
    gateway.wait(b"READY=1")
    yield storage, gateway
    gateway.stop()
    storage.stop()


@contextlib.contextmanager
def dev_cluster(directory: pathlib.Path) -> Iterator[pathlib.Path]:
    """Runs `hayloft dev` in a new directory, and yields its cluster file."""
    directory.mkdir()
    with (directory.parent / "dev.log").open("wb") as log:
        dev = subprocess.Popen(["hayloft", "dev"], cwd=directory, stdout=log, stderr=log, env={"PATH": "/usr/bin:/bin"})
    try:
        cluster = directory / "hayloft-dev/cluster.json"
        end = time.monotonic() + 60
        while not cluster.exists():
            assert dev.poll() is None and time.monotonic() < end, (directory.parent / "dev.log").read_text()
            time.sleep(0.1)
        yield cluster
    finally:
        dev.terminate()
        assert dev.wait(60) == 0


def try_out(directory: pathlib.Path, version: str) -> None:
    """`hayloft dev` and the AWS CLI in an empty directory, with nothing of ours but the package."""
    with dev_cluster(directory) as cluster:
        s3 = json.loads(cluster.read_text())["s3"]
        env = {
            "AWS_ACCESS_KEY_ID": s3["access_key"],
            "AWS_SECRET_ACCESS_KEY": s3["secret_key"],
            "AWS_REGION": s3["region"],
            "AWS_ENDPOINT_URL": s3["endpoints"][0],
        }
        (directory / "hay").write_text(version)
        for copy in [["hay", f"s3://{s3['bucket']}/hay"], [f"s3://{s3['bucket']}/hay", "back"]]:
            aws = [sys.executable, "-m", "awscli", "s3", "cp", *copy]
            subprocess.run(aws, cwd=directory, env=env, check=True)
        assert (directory / "back").read_text() == version


def build(revision: int) -> pathlib.Path:
    lines = run(ROOT / "deploy/scripts/package.sh", "--quick", "--deb-revision", str(revision)).splitlines()
    return ROOT / lines[-1]


def readers(file: str | pathlib.Path) -> list[str]:
    """The daemons' users that exist and can read the file."""
    check = ["--", "test", "-r", str(file)]
    return [user for user in USERS if subprocess.run(["runuser", "-u", user, *check], capture_output=True).returncode == 0]


def test_an_instance_outlives_upgrade_and_purge(machine: pathlib.Path) -> None:
    run("dpkg", "--install", build(1))
    anna = ["hayloft", "--instance", "anna"]
    run(*anna, "init", "--address", "127.0.0.1", "--no-start", "--recovery-key-file", machine / "key")
    run("systemd-analyze", "verify", "hayloft-storage@anna.service", "hayloft-gateway@anna.service")
    with serving(machine, "@anna"):
        run(*anna, "init", "--no-start")
        run(*anna, "bucket", "create", "photos")
        run("dpkg", "--install", package := build(2))
    assert "/etc/hayloft-anna" in run("dpkg", "--purge", "hayloft")
    run("dpkg", "--install", package)
    for file in ["/etc/hayloft-anna/admin_token", "/var/lib/hayloft-anna-gateway/gateway_key.pem"]:
        assert readers(file) == ["hayloft-anna-gateway"]
    with serving(machine, "@anna"):
        assert "photos" in run(*anna, "bucket", "list")


def test_a_host_uses_its_commands_beside_the_unedited_gateway_file(machine: pathlib.Path) -> None:
    run("dpkg", "--install", build(1))
    with dev_cluster(machine / "owner") as cluster:
        token = json.loads(run("hayloft", "--cluster", cluster, "--json", "invite", "lyon"))["token"]
        run("hayloft", "join", token, "--capacity", "500M", "--no-start")
        Service("storage", machine).wait(b"READY=1")
        assert "of 500.0 MB offered" in run("hayloft", "status")
        assert "of 1.0 GB offered" in run("hayloft", "capacity", "1G")
        assert json.loads(run("hayloft", "--json", "leave"))["isLeaving"]


def test_an_installation_with_one_user_keeps_running_and_can_be_separated(machine: pathlib.Path) -> None:
    run("dpkg", "--install", build(1))
    # Without the second user, `init` writes the files as 0.3 did.
    run("userdel", "hayloft-gateway")
    run("hayloft", "init", "--address", "127.0.0.1", "--no-start", "--recovery-key-file", machine / "key")
    package = build(2)
    assert "Separate the gateway's user" in run("dpkg", "--install", package)
    with serving(machine):
        run("hayloft", "init", "--no-start")
        run("hayloft", "bucket", "create", "photos")

    section = (ROOT / "deploy/docs/upgrading.md").read_text().partition("### Separate the gateway's user")[2]
    run("sh", "-ec", "systemctl() { :; }" + section.split("```")[1].removeprefix("sh"))
    run("dpkg", "--install", package)
    for file in ["/etc/hayloft/admin_token", "/var/lib/hayloft-gateway/gateway_key.pem"]:
        assert readers(file) == ["hayloft-gateway"]
    with serving(machine):
        assert "photos" in run("hayloft", "bucket", "list")


def test_data_outlives_upgrade_and_removal(machine: pathlib.Path) -> None:
    run("dpkg", "--install", build(1))
    for command in ["hayloft", "hayloft-storage", "hayloft-gateway"]:
        assert run(command, "--version").endswith(" 0.6.0\n")
    try_out(machine / "empty", run("hayloft", "--version"))
    run("systemd-analyze", "verify", "hayloft-storage.service", "hayloft-gateway.service")
    assert pathlib.Path("/usr/share/man/man1/hayloft-storage.1.gz").exists()
    config = pathlib.Path("/etc/hayloft/gateway.toml")
    assert readers(config) == readers("/etc/hayloft/admin_token") == ["hayloft-gateway"]

    with serving(machine) as (storage, gateway):
        storage.wait(b"WATCHDOG=1")
        hayloft = ["hayloft", "--admin-token-file", "/etc/hayloft/admin_token"]
        run("hayloft", "health", "--admin-url", "http://127.0.0.1:3905")
        node = run("setpriv", "--reuid=hayloft", "--regid=hayloft", "--clear-groups", "hayloft-storage", "--print-node-id")
        run(*hayloft, "layout", "assign", node.strip(), "--zone", "home", "--capacity", "1G")
        run(*hayloft, "layout", "config", "--replication-factor", "1")
        run(*hayloft, "layout", "apply", "--version", "1")
        run("hayloft", "health")
        key = run(*hayloft, "--json", "key", "create", "test")
        run(*hayloft, "bucket", "create", "photos")
        run(*hayloft, "bucket", "allow", "photos", "--read", "--write", "--key", "test")
        s3 = s3_client("http://127.0.0.1:3900", key)
        body = os.urandom(3_000_000)
        s3.put_object(Bucket="photos", Key="hay", Body=body)

        config.write_text(config.read_text() + '\n[log]\nlevel = "debug"\n[limits]\nmax_connections = 77\n')
        gateway.process.send_signal(1)
        end = time.monotonic() + 20
        while "configuration reloaded" not in gateway.log.read_text():
            assert time.monotonic() < end, gateway.log.read_text()
            time.sleep(0.05)
        assert "limits.max_connections" in gateway.log.read_text()

        run("dpkg", "--install", build(2))
        assert "max_connections = 77" in config.read_text(), "an upgrade keeps what was edited"
    with serving(machine):
        assert s3.get_object(Bucket="photos", Key="hay")["Body"].read() == body

    run("dpkg", "--remove", "hayloft")
    assert not shutil.which("hayloft", path="/usr/bin")
    run("dpkg", "--install", build(2))
    with serving(machine):
        assert s3.get_object(Bucket="photos", Key="hay")["Body"].read() == body
