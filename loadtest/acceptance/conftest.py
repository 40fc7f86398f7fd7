"""A local cluster for the client tests: `hayloft dev` as a person would start it, from the test build.

Set HAYLOFT_BIN to use other binaries, HAYLOFT_CLUSTER to a file written by `hayloft dev --json` to use a running
cluster (the tests that break a cluster start their own all the same).
"""

import contextlib
import functools
import gc
import json
import os
import pathlib
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import tomllib
import weakref

import boto3
import pytest
from botocore.config import Config
from machines import Machine
from paths import BIN, ROOT
from ports import free_port, reserve_dev_ports

# The first is the same engine without a window's bars and tabs, which take most of the time that a new page costs.
CHROMIUM = shutil.which("chromium-headless-shell") or shutil.which("chromium")
AWS = [sys.executable, "-m", "awscli"]

# The SDKs' models are millions of objects that stay; looking through them again and again takes a tenth of Python's time.
gc.set_threshold(100_000)
# Only the tests of pools have a load balancer to wait for.
os.environ["HAYLOFT_SHUTDOWN_DELAY"] = "0s"


def pytest_configure(config: pytest.Config) -> None:
    """Refuses a disk that nodes would report as nearly full. No cluster would be healthy, and many tests would time out."""
    directory = pathlib.Path(config.option.basetemp or tempfile.gettempdir()).absolute()
    directory = next(path for path in (directory, *directory.parents) if path.exists())
    disk = shutil.disk_usage(directory)
    # NEARLY_FULL in gateway/admin/src/health/problems.rs, and space for the tests' own data.
    needed = min(disk.total // 20, 10 << 30) + (1 << 30)
    if disk.free < needed:
        raise pytest.UsageError(
            f"the disk of {directory} has {disk.free / 2**30:.1f} GiB free, so storage nodes would report it as nearly full. "
            f"The tests need {needed / 2**30:.1f} GiB: free some space, or set TMPDIR to a directory on another disk."
        )


class Cluster:
    """A running cluster and ways to hurt it. One that release 0.1 or 0.2 starts is never encrypted."""

    def __init__(self, directory, encrypted=True, **options):
        self.dir = pathlib.Path(directory)
        self.encrypted = encrypted
        self.file = self.dir / "cluster.json"
        self.options = {"storage": 3, "zones": 3, "gateways": 2, "replication": 3, **options}
        self.process = None
        self.restarted = []
        self.reservations = contextlib.ExitStack()
        weakref.finalize(self, self.reservations.close)

    def start(self, timeout=90, programs=BIN):
        self.file.unlink(missing_ok=True)
        args = [str(programs / "hayloft"), "dev", "--dir", str(self.dir / "data"), "--json", str(self.file)]
        for name, value in self.options.items():
            args += [f"--{name}"] if value is True else [f"--{name}", str(value)]
        args += [] if self.encrypted else ["--no-encryption"]
        self.log = open(self.dir / "dev.log", "ab")
        self.process = subprocess.Popen(args, stdout=self.log, stderr=self.log)
        end = time.time() + timeout
        while not self.file.exists():
            if self.process.poll() is not None or time.time() > end:
                raise AssertionError("hayloft dev did not start:\n" + (self.dir / "dev.log").read_text()[-4000:])
            time.sleep(0.1)
        self.info = json.loads(self.file.read_text())
        return self

    def stop(self, timeout=30):
        for process in self.restarted:
            process.kill()
            process.wait()
        self.restarted = []
        if self.process:
            self.process.send_signal(signal.SIGTERM)
            code = self.process.wait(timeout)
            reserve_dev_ports(self.reservations, self.dir / "data")
            self.process = None
            self.log.close()
            return code

    @property
    def s3(self):
        return self.info["s3"]

    @property
    def recovery_key(self) -> pathlib.Path:
        return pathlib.Path(self.info["processes"][0]["dir"]).with_name("recovery_key")

    @functools.cached_property
    def extra_gateway(self) -> str:
        """The top-level configuration of one more gateway, which has joined and has the keys. Run only one at a time."""
        first = tomllib.loads(pathlib.Path(self.info["config"]["gateway1"]).read_text())
        keys = {key: first[key] for key in ("storage_peers", "rpc_secret_file") if key in first}
        if "roster_file" in first:
            name = f"extra-{secrets.token_hex(4)}"
            token = self.ctl("invite", name, "--gateway", "--recovery-key-file", str(self.recovery_key))["token"]
            ports = ["--bind", "127.0.0.1", "--s3-port", free_port(), "--admin-port", free_port()]
            run([BIN / "hayloft", "join", token, "--no-storage", "--no-start", "--prefix", self.dir / name, *ports], {})
            joined = tomllib.loads((self.dir / name / "etc/hayloft/gateway.toml").read_text())
            keys |= {key: joined[key] for key in ("identity_file", "roster_file")}
            wait_for(lambda: any(machine["name"] == name for machine in self.ctl("machines")["machines"]))
            wait_for(lambda: not self.ctl("encryption")["gatewaysWithoutKey"])
            # With its share in its roster file, it serves from its first request on.
            shutil.copy(first["roster_file"], joined["roster_file"])
        return "".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items())

    def processes(self, role):
        return [p for p in self.info["processes"] if p["role"] == role]

    def client(self, gateway=0, **config):
        options = {"retries": {"max_attempts": 1}, "s3": {"addressing_style": "path"}, **config}
        return boto3.client(
            "s3",
            endpoint_url=self.s3["endpoints"][gateway],
            region_name=self.s3["region"],
            aws_access_key_id=self.s3["access_key"],
            aws_secret_access_key=self.s3["secret_key"],
            config=Config(**options),
        )

    def env(self):
        """Environment for command line clients."""
        # A custom CA bundle is nothing for a plain HTTP endpoint, and some clients refuse to start with one.
        inherited = {k: v for k, v in os.environ.items() if k != "AWS_CA_BUNDLE"}
        return {
            **inherited,
            "AWS_ACCESS_KEY_ID": self.s3["access_key"],
            "AWS_SECRET_ACCESS_KEY": self.s3["secret_key"],
            "AWS_DEFAULT_REGION": self.s3["region"],
            "AWS_ENDPOINT_URL": self.s3["endpoints"][0],
            "AWS_CONFIG_FILE": "/dev/null",
            "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    def kill(self, process):
        os.kill(process["pid"], signal.SIGKILL)

    def replace(self, process, programs=BIN):
        """Stops a daemon and starts it again, from the programs of any release; returns when all see it."""
        os.kill(process["pid"], signal.SIGTERM)
        wait_for(lambda: has_ended(process["pid"]))
        log = self.dir / f"{process['name']}.restarted.log"
        log.touch()
        starts = log.read_text().count("is up")
        self.restart(process, programs)
        wait_for(lambda: log.read_text().count("is up") > starts)
        wait_for(lambda: self.ctl("status", check=False).returncode == 0)
        wait_for(lambda: all(node["isUp"] for node in self.ctl("status")["nodes"]))

    def restart(self, process, programs=BIN):
        """Starts a killed daemon again, from its configuration file."""
        binary = programs / f"hayloft-{process['role']}"
        log = open(self.dir / f"{process['name']}.restarted.log", "ab")
        child = subprocess.Popen([str(binary), "--config", self.info["config"][process["name"]]], stdout=log, stderr=log)
        self.restarted.append(child)
        process["pid"] = child.pid

    def ctl(self, *args, check=True):
        """Runs the `hayloft` command line with --json and returns what it printed."""
        result = subprocess.run(
            [str(BIN / "hayloft"), "--cluster", str(self.file), "--json", *args], capture_output=True, text=True
        )
        if check:
            assert result.returncode == 0, result.stderr
            return json.loads(result.stdout) if result.stdout.strip() else None
        return result


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    """The cluster that most tests share; they leave it healthy."""
    given = os.environ.get("HAYLOFT_CLUSTER")
    if given:
        shared = Cluster(pathlib.Path(given).parent)
        shared.file = pathlib.Path(given)
        shared.info = json.loads(shared.file.read_text())
        yield shared
        return
    shared = Cluster(tmp_path_factory.mktemp("cluster")).start()
    yield shared
    assert shared.stop() == 0, "hayloft dev did not stop cleanly on SIGTERM"


@pytest.fixture(scope="session")
def browser():
    from playwright.sync_api import sync_playwright  # The basic tier does not install it.

    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
        yield browser
        browser.close()


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    """A cluster of one node for a file of console tests. A file that needs more overrides this fixture."""
    own = Cluster(tmp_path_factory.mktemp("console"), storage=1, zones=1, gateways=1, replication=1).start()
    yield own
    own.stop()


@pytest.fixture(scope="module")
def operator(home, browser):
    """A browser whose user has signed in to the console of `home` with the admin token."""
    context = browser.new_context()
    admin = home.info["admin"]
    assert context.request.post(f"{admin['url']}/session", data={"token": admin["token"]}, headers={"x-hayloft-console": "1"}).ok
    context.add_init_script("try { localStorage.setItem('hayloft signed in', 'yes') } catch {}")
    yield context
    context.close()


@pytest.fixture
def own_cluster(tmp_path):
    """A cluster of its own for a test that breaks it."""
    own = Cluster(tmp_path)
    yield own
    own.stop()


@pytest.fixture
def new(tmp_path):
    """Makes a `Machine` of the given name, and stops it after the test."""
    made = []

    def make(name):
        made.append(Machine(tmp_path / name))
        return made[-1]

    yield make
    for machine in made:
        machine.stop()


@pytest.fixture
def closed_address():
    """An address that refuses connections, like a port that is not forwarded."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"


@pytest.fixture
def s3(cluster):
    return cluster.client()


@pytest.fixture
def bucket(cluster, s3):
    """A fresh bucket."""
    name = f"test-{secrets.token_hex(6)}"
    s3.create_bucket(Bucket=name)
    return name


@pytest.fixture
def tree(tmp_path):
    """A directory of files with awkward names and sizes."""
    top = tmp_path / "tree"
    sizes = [0, 1, 4095, 65536, 1 << 20, (1 << 20) + 1, 3_333_333]
    names = ["empty", "plain.txt", "with space", "per%cent", "plus+plus", "déjà vu 🦀.bin", "deep/er/and/deeper/file"]
    for name, size in zip(names, sizes, strict=True):
        path = top / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.urandom(size))
    for i in range(60):
        path = top / f"many/{i % 7}/{i:03}.dat"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.urandom(i * 997))
    return top


def wait_for(condition, timeout=60):
    end = time.time() + timeout
    while not condition():
        assert time.time() < end, "condition not reached in time"
        time.sleep(0.2)


def has_ended(pid):
    try:
        is_zombie = pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
        # Its ports stay open until its last thread has ended.
        return is_zombie and len(os.listdir(f"/proc/{pid}/task")) == 1
    except (FileNotFoundError, ProcessLookupError):
        return True


def contents(top, pattern="*"):
    """Every matching file below `top` with its bytes. A running node may delete a file after it was listed."""
    top, found = pathlib.Path(top), {}
    for path in filter(pathlib.Path.is_file, top.rglob(pattern)):
        with contextlib.suppress(FileNotFoundError):
            found[str(path.relative_to(top))] = path.read_bytes()
    return found


def run(args, env, **kwargs):
    """Runs a client; its output is shown if it fails."""
    result = subprocess.run([str(a) for a in args], env=env, capture_output=True, text=True, **kwargs)
    assert result.returncode == 0, f"{args}\n{result.stdout}\n{result.stderr}"
    return result.stdout
