"""Other stores from which people move to Hayloft: their real programs, as `loadtest/stores.sh` provides them."""

import fcntl
import json
import os
import pathlib
import re
import secrets
import shutil
import socket
import subprocess
import urllib.parse
import zipfile
from collections.abc import Callable, Iterable
from typing import Any

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError
from conftest import ROOT, run, wait_for
from ports import free_port

# The folder with the programs; without it, Hayloft itself plays the old store where it can.
STORES = os.environ.get("HAYLOFT_STORES")


def find_mc() -> pathlib.Path:
    """MinIO's client, which is installed if necessary. Skips the test if that is impossible."""
    if STORES:
        return pathlib.Path(STORES, "mc")
    if not shutil.which("micromamba") and not shutil.which("mc"):
        pytest.skip("neither mc nor micromamba is installed")
    script, folder = ROOT / "loadtest/stores.sh", ROOT / "target/stores"
    with script.open() as lock:
        # Tests in other processes may be installing it too.
        fcntl.flock(lock, fcntl.LOCK_EX)
        run([script, folder, "mc"], {**os.environ}, timeout=600)
    return folder / "mc"


def is_open(url: str) -> bool:
    address = urllib.parse.urlsplit(url)
    with socket.socket() as connection:
        return connection.connect_ex((address.hostname, address.port)) == 0


def client(s3: dict[str, Any]) -> Any:
    return boto3.client(
        "s3",
        endpoint_url=s3["endpoints"][0],
        region_name=s3["region"],
        aws_access_key_id=s3["access_key"],
        aws_secret_access_key=s3["secret_key"],
        config=Config(retries={"max_attempts": 10}, s3={"addressing_style": "path"}),
    )


def statement(effect: str, actions: str, *resources: str, **more: Any) -> dict[str, Any]:
    return {"Effect": effect, "Action": actions.split(), "Resource": [f"arn:aws:s3:::{one}" for one in resources], **more}


def policy(*statements: dict[str, Any]) -> dict[str, Any]:
    return {"Version": "2012-10-17", "Statement": list(statements)}


def allows(operation: Callable[..., Any], **arguments: Any) -> bool:
    """Whether a request is authorized. Any failure other than a denial is raised."""
    try:
        operation(**arguments)
    except ClientError as error:
        if error.response["ResponseMetadata"]["HTTPStatusCode"] != 403:
            raise
        return False
    return True


def allowed_requests(s3: Any, bucket: str, objects: Iterable[str]) -> set[str]:
    """Which of a fixed set of requests a client may make. The given objects must exist, and are left unchanged."""
    results = {"versioning": allows(s3.get_bucket_versioning, Bucket=bucket)}
    for prefix in ("", "kid/"):
        results[f"list {prefix}"] = allows(s3.list_objects_v2, Bucket=bucket, Prefix=prefix)
    for name in objects:
        results[f"get {name}"] = allows(s3.get_object, Bucket=bucket, Key=name)
        results[f"tags {name}"] = allows(s3.get_object_tagging, Bucket=bucket, Key=name)
        results[f"put {name}"] = allows(s3.put_object, Bucket=bucket, Key=f"{name}.new", Body=b"x")
        results[f"delete {name}"] = allows(s3.delete_object, Bucket=bucket, Key=f"{name}.new")
    return {request for request, is_allowed in results.items() if is_allowed}


class Minio:
    def __init__(self, directory: pathlib.Path) -> None:
        ports = [free_port(), free_port()]
        secret = secrets.token_hex(16)
        self.s3 = {"endpoints": [f"http://127.0.0.1:{ports[0]}"], "access_key": "minio-root", "secret_key": secret}
        self.s3["region"] = "us-east-1"
        addresses = ["--address", f"127.0.0.1:{ports[0]}", "--console-address", f"127.0.0.1:{ports[1]}"]
        environment = {**os.environ, "MINIO_ROOT_USER": "minio-root", "MINIO_ROOT_PASSWORD": secret, "MINIO_UPDATE": "off"}
        self.work = directory.parent
        self.process = subprocess.Popen(
            [f"{STORES}/minio", "server", "--quiet", *addresses, str(directory)], env=environment, stdout=subprocess.DEVNULL
        )
        wait_for(lambda: is_open(self.s3["endpoints"][0]))

    def mc(self, *arguments: str | dict[str, Any]) -> None:
        """Runs MinIO's client, which knows this server as `old`. A dict is passed as a JSON file."""
        root = self.s3["endpoints"][0].replace("//", f"//{self.s3['access_key']}:{self.s3['secret_key']}@")
        environment = {**os.environ, "MC_HOST_old": root, "MC_CONFIG_DIR": str(self.work / "mc")}
        words = []
        for argument in arguments:
            if isinstance(argument, dict):
                (self.work / "argument.json").write_text(json.dumps(argument))
            words.append(argument if isinstance(argument, str) else "argument.json")
        subprocess.run([f"{STORES}/mc", *words], env=environment, cwd=self.work, check=True, stdout=subprocess.DEVNULL)

    def export(self) -> str:
        """Exports users and bucket settings, and returns the folder that holds them."""
        for part in ("iam", "bucket"):
            self.mc("admin", "cluster", part, "export", "old")
        for packed in self.work.glob("*.zip"):
            zipfile.ZipFile(packed).extractall(self.work / "export")
        return str(self.work / "export")

    def client(self) -> Any:
        return client(self.s3)

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()


class SeaweedFS:
    """All of its services in one process."""

    def __init__(self, directory: pathlib.Path) -> None:
        ports = {f"{part}.port{kind}": free_port() for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")}
        self.s3 = {"endpoints": [f"http://127.0.0.1:{ports['s3.port']}"], "region": "us-east-1"}
        self.s3 |= {"access_key": "seaweed", "secret_key": secrets.token_hex(16)}
        key = {"accessKey": self.s3["access_key"], "secretKey": self.s3["secret_key"]}
        directory.mkdir()
        identity = {"name": "app", "credentials": [key], "actions": ["Admin"]}
        (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
        options = "-ip=127.0.0.1 -volume.max=0 -master.volumeSizeLimitMB=64 -master.telemetry=false -s3 -s3.port.iceberg=0"
        command = [f"{STORES}/seaweedfs", "server", f"-dir={directory}", "-s3.config=s3.json", *options.split()]
        command += [f"-{name}={port}" for name, port in ports.items()]
        self.process = subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        wait_for(lambda: is_open(self.s3["endpoints"][0]), 120)

    def client(self) -> Any:
        return client(self.s3)

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()


class Garage:
    """One node with a key `app` that may do all with the bucket `photos`."""

    def __init__(self, directory: pathlib.Path) -> None:
        rpc, s3, web, admin = (free_port() for _ in range(4))
        self.token = secrets.token_hex(16)
        self.admin = f"http://127.0.0.1:{admin}"
        directory.mkdir()
        self.config = directory / "garage.toml"
        self.config.write_text(f"""
            metadata_dir = "{directory}/meta"
            data_dir = "{directory}/data"
            db_engine = "lmdb"
            replication_factor = 1
            rpc_bind_addr = "127.0.0.1:{rpc}"
            rpc_public_addr = "127.0.0.1:{rpc}"
            rpc_secret = "{secrets.token_hex(32)}"
            [s3_api]
            s3_region = "garage"
            api_bind_addr = "127.0.0.1:{s3}"
            [s3_web]
            bind_addr = "127.0.0.1:{web}"
            root_domain = ".web.garage"
            [admin]
            api_bind_addr = "127.0.0.1:{admin}"
            admin_token = "{self.token}"
        """)
        command = [f"{STORES}/garage", "-c", str(self.config), "server"]
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        wait_for(lambda: is_open(self.admin) and is_open(f"http://127.0.0.1:{rpc}"))
        node = self.ctl("node", "id", "-q").partition("@")[0].strip()
        self.ctl("layout", "assign", "-z", "home", "-c", "1G", node)
        self.ctl("layout", "apply", "--version", "1")
        self.ctl("bucket", "create", "photos")
        self.ctl("key", "create", "app")
        self.ctl("bucket", "allow", "--read", "--write", "--owner", "photos", "--key", "app")
        key = self.ctl("key", "info", "app", "--show-secret")
        found = dict(re.findall(r"^(Key ID|Secret key):\s+(\S+)", key, re.MULTILINE))
        self.s3 = {"endpoints": [f"http://127.0.0.1:{s3}"], "region": "garage"}
        self.s3 |= {"access_key": found["Key ID"], "secret_key": found["Secret key"]}

    def ctl(self, *arguments: str) -> str:
        command = [f"{STORES}/garage", "-c", str(self.config), *arguments]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    def client(self) -> Any:
        return client(self.s3)

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()
