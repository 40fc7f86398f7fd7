"""Gateway pools of a test cluster."""

import contextlib
import http.client
import os
import pathlib
import secrets
import subprocess
import time
from typing import Any, Self

import boto3
from botocore.config import Config
from conftest import BIN, Cluster
from console_http import fetch
from k2v_http import K2V
from ports import free_port

LISTENERS = {"s3": "S3_API_API", "admin": "ADMIN_API", "k2v": "K2V_API_API", "web": "S3_WEB"}
# A gateway also reads this file, which would send it to the cluster that is installed on this machine.
INSTALLED_CONFIG = pathlib.Path("/etc/hayloft/gateway.toml")


def status_of(port: int, path: str) -> int | None:
    try:
        return fetch(f"http://127.0.0.1:{port}{path}").status
    except (OSError, http.client.HTTPException):
        return None


def client_at(cluster: Cluster, port: int, service: str = "s3", **credentials: str) -> Any:
    """A client that never retries."""
    own = {"aws_access_key_id": cluster.s3["access_key"], "aws_secret_access_key": cluster.s3["secret_key"]}
    config = Config(retries={"total_max_attempts": 1}, region_name="us-east-1")
    return boto3.client(service, endpoint_url=f"http://127.0.0.1:{port}", config=config, **(credentials or own))


class Instance:
    """A gateway that has only its variables."""

    def __init__(self, cluster: Cluster, variables: dict[str, str], ports: dict[str, int]) -> None:
        self.cluster, self.log = cluster, cluster.dir / f"pool-{secrets.token_hex(4)}.log"
        self.ports = {name: ports.get(name) or free_port() for name in LISTENERS}
        self.admin_url = f"http://127.0.0.1:{self.ports['admin']}"
        addresses = {f"HAYLOFT_{key}_BIND_ADDR": f"127.0.0.1:{self.ports[name]}" for name, key in LISTENERS.items()}
        with self.log.open("wb") as log:
            command = [BIN / "hayloft", "gateway", *(["--config", os.devnull] if INSTALLED_CONFIG.exists() else [])]
            self.process = subprocess.Popen(command, env=addresses | variables, cwd="/proc", stdout=log, stderr=log)

    def ready(self) -> Self:
        end = time.monotonic() + 60
        while status_of(self.ports["admin"], "/health/ready") != 200:
            assert self.process.poll() is None and time.monotonic() < end, self.log.read_text()
            time.sleep(0.02)
        return self

    def error(self) -> str:
        assert self.process.wait(30) == 1
        return self.log.read_text()

    def stop(self) -> None:
        self.process.terminate()
        assert self.process.wait(60) == 0 and "ERROR" not in self.log.read_text(), self.log.read_text()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def s3(self, **options: str) -> Any:
        return client_at(self.cluster, self.ports["s3"], **options)

    def k2v(self) -> K2V:
        client = K2V(self.cluster, self.cluster.s3["bucket"])
        client.url = f"http://127.0.0.1:{self.ports['k2v']}"
        return client


class Pool(contextlib.ExitStack):
    def __init__(self, cluster: Cluster, **variables: str) -> None:
        super().__init__()
        self.cluster, self.name, self.variables = cluster, f"pool-{secrets.token_hex(3)}", variables
        self.key = ["--recovery-key-file", str(cluster.recovery_key)]
        self.secret: str = cluster.ctl("invite", self.name, "--gateway", "--pool", *self.key)["token"]

    def spawn(self, ports: dict[str, int] | None = None, **variables: str) -> Instance:
        instance = Instance(self.cluster, {"HAYLOFT_JOIN_TOKEN": self.secret} | self.variables | variables, ports or {})
        self.callback(instance.kill)
        return instance

    def start(self, s3_port: int = 0, **variables: str) -> Instance:
        return self.spawn({"s3": s3_port}, **variables).ready()

    def size(self) -> int:
        return next(
            machine["poolSize"] for machine in self.cluster.ctl("machines")["machines"] if machine["name"] == self.name
        )

    def remove(self) -> None:
        self.cluster.ctl("remove", self.name, "--yes", *self.key)
