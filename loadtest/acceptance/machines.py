"""Machines on loopback that are set up with `hayloft init`, `invite` and `join`, each below its own prefix."""

import json
import os
import pathlib
import subprocess
import time
from typing import Any

import boto3
from botocore.config import Config
from paths import BIN
from ports import free_port

Word = str | int | pathlib.Path
Result = subprocess.CompletedProcess[str]
# A variable of the developer's shell must not choose the cluster or its keys.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("HAYLOFT_")}
ENVIRONMENT["HAYLOFT_SHUTDOWN_DELAY"] = "0s"


def hayloft(*words: Word, env: dict[str, str] | None = None) -> Result:
    """Runs the program without a terminal."""
    command = [str(word) for word in (BIN / "hayloft", *words)]
    env = {**ENVIRONMENT, **(env or {})}
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, env=env, timeout=120)


def parsed(result: Result) -> Any:
    """The JSON of a command that must succeed."""
    assert result.returncode == 0, f"{result.args}\n{result.stdout}\n{result.stderr}"
    return json.loads(result.stdout)


class Machine:
    """One machine, named after its directory. Call `stop` when it is no longer needed."""

    def __init__(self, directory: pathlib.Path) -> None:
        self.dir, self.name = directory, directory.name
        self.rpc_port, self.s3_port, self.admin_port, self.metrics_port = (free_port() for _ in range(4))
        self.k2v_port: int | None = None
        self.recovery_key = directory.with_name(f"{self.name}.recovery-key")
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.rpc_port}"

    @property
    def admin_url(self) -> str:
        return f"http://127.0.0.1:{self.admin_port}"

    @property
    def s3_url(self) -> str:
        return f"http://127.0.0.1:{self.s3_port}"

    @property
    def admin_token(self) -> str:
        return (self.dir / "etc/hayloft/admin_token").read_text()

    def config(self, daemon: str) -> pathlib.Path:
        return self.dir / f"etc/hayloft/{daemon}.toml"

    def options(self) -> list[Word]:
        """What keeps this machine apart from the others on this host."""
        return [
            *("--prefix", self.dir, "--bind", "127.0.0.1", "--rpc-port", self.rpc_port, "--s3-port", self.s3_port),
            *("--admin-port", self.admin_port, "--metrics-port", self.metrics_port),
        ]

    def init_command(self) -> list[Word]:
        key: list[Word] = ["--recovery-key-file", self.recovery_key]
        return ["init", "--name", self.name, "--address", self.address, *key, *self.options()]

    def init(self, *words: Word) -> Any:
        """Creates a cluster and starts it."""
        parsed(hayloft(*self.init_command(), "--json", *words))
        self.launch()
        outcome = parsed(hayloft("init", "--prefix", self.dir, "--json"))
        self.start()
        assert outcome["layoutApplied"], outcome
        return outcome

    def invite(self, name: str, *words: Word) -> str:
        """Returns the token."""
        key = ["--recovery-key-file", self.recovery_key] if "--gateway" in words else []
        return self.ctl("invite", name, *words, *key)["token"]

    def join(self, token: str, *words: Word) -> Any:
        """Joins, and starts the daemons."""
        outcome = parsed(hayloft("join", token, *self.options(), "--json", *words))
        self.start()
        return outcome

    def join_closed(self, token: str, closed_address: str, *words: Word) -> None:
        """Joins and starts as a machine that nobody can dial, not even through the local socket."""
        parsed(hayloft("join", token, *self.options(), "--address", closed_address, "--json", *words))
        self.disable_local_socket()
        self.start()

    def disable_local_socket(self) -> None:
        """Makes peers on this host reach the storage node over TCP, from its next start."""
        config = self.config("storage")
        config.write_text("rpc_local_socket = false\n" + config.read_text())

    def log(self, daemon: str) -> pathlib.Path:
        """The output of its last start."""
        return self.dir.with_name(f"{self.name}.{daemon}.log")

    def launch(self) -> None:
        """Starts the configured daemons that do not run."""
        for daemon in ["storage", "gateway"]:
            if daemon not in self.daemons and self.config(daemon).exists():
                with self.log(daemon).open("wb") as output:
                    command = [BIN / "hayloft", daemon, "--config", self.config(daemon)]
                    self.daemons[daemon] = subprocess.Popen(command, stdout=output, stderr=output, env=ENVIRONMENT)

    def start(self) -> None:
        """Also waits until they are up. A gateway takes 10 s for that if the cluster has no layout."""
        self.launch()
        end = time.monotonic() + 60
        for daemon, process in self.daemons.items():
            while " is up" not in self.log(daemon).read_text():
                assert process.poll() is None and time.monotonic() < end, self.log(daemon).read_text()[-3000:]
                time.sleep(0.05)

    def stop(self, *daemons: str) -> None:
        """Kills these daemons, or all."""
        for daemon in daemons or list(reversed(self.daemons)):
            process = self.daemons.pop(daemon)
            process.kill()
            process.wait()

    def serve_k2v(self) -> str:
        """Returns the gateway's K2V address. The first call restarts the gateway with that port."""
        if self.k2v_port is None:
            self.k2v_port, config = free_port(), self.config("gateway")
            config.write_text(f'{config.read_text()}\n[k2v_api]\napi_bind_addr = "127.0.0.1:{self.k2v_port}"\n')
            self.stop("gateway")
            self.start()
        return f"http://127.0.0.1:{self.k2v_port}"

    def connection(self) -> list[Word]:
        return ["--admin-url", self.admin_url, "--admin-token-file", self.dir / "etc/hayloft/admin_token"]

    def run(self, *words: Word, env: dict[str, str] | None = None) -> Result:
        """Runs a command against this machine's gateway."""
        return hayloft(*self.connection(), *words, env=env)

    def ctl(self, *words: Word) -> Any:
        return parsed(self.run("--json", *words))

    def nodes_up(self) -> int:
        return sum(node["isUp"] for node in self.ctl("status")["nodes"])

    def s3(self, key: dict[str, Any]) -> Any:
        """A client of this machine's gateway; `key` is the JSON of `hayloft key create`."""
        return boto3.client(
            "s3",
            endpoint_url=self.s3_url,
            region_name="hayloft",
            aws_access_key_id=key["accessKeyId"],
            aws_secret_access_key=key["secretAccessKey"],
            config=Config(s3={"addressing_style": "path"}),
        )


class Gateways:
    """Machines with gateways and an access key, in the shape that `K2V` and `Load` expect of a `Cluster`."""

    def __init__(self, *machines: Machine, key: dict[str, Any] | None = None) -> None:
        self.machines = machines
        self.info = {"k2v": {"endpoints": [machine.serve_k2v() for machine in machines]}}
        self.key = key or machines[0].ctl("key", "create", "test", "--allow-create-bucket")
        self.s3: dict[str, Any] = {
            "endpoints": [machine.s3_url for machine in machines],
            "region": "hayloft",
            "bucket": "load",
            "access_key": self.key["accessKeyId"],
            "secret_key": self.key["secretAccessKey"],
        }

    def client(self, gateway: int = 0) -> Any:
        return self.machines[gateway].s3(self.key)
