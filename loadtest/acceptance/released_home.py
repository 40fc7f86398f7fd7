"""A cluster of one node on a given data directory, run with the programs of any release."""

import json
import pathlib
import subprocess
import time
from typing import Any

import boto3
from botocore.config import Config
from conftest import BIN
from ports import free_port

SECRET = "5" * 64
TOKEN = "for tests only"


def hide(path: pathlib.Path, text: str) -> pathlib.Path:
    path.write_text(text)
    path.chmod(0o600)
    return path


class Home:
    """One storage node and one gateway on a directory of data; programs of any release."""

    def __init__(self, programs: pathlib.Path, data: pathlib.Path, membership: str | None = None) -> None:
        """`membership` replaces the gateway's settings for its peers and the shared secret."""
        self.programs, self.data, self.running = programs, data, list[subprocess.Popen[bytes]]()
        rpc, s3, k2v, self.admin, health = (free_port() for _ in range(5))
        storage = hide(
            data.parent / "storage.toml",
            f'metadata_dir = "{data}/meta"\ndata_dir = "{data}/blocks"\nrpc_secret = "{SECRET}"\n'
            f'rpc_bind_addr = "127.0.0.1:{rpc}"\nrpc_local_socket = false\n'
            f'[admin]\napi_bind_addr = "127.0.0.1:{health}"\n',
        )
        self.storage = [storage]
        membership = membership or f'storage_peers = ["127.0.0.1:{rpc}"]\nrpc_secret = "{SECRET}"\n'
        self.gateway = hide(
            data.parent / "gateway.toml",
            f'{membership}block_size = "64KiB"\n'
            f'[s3_api]\napi_bind_addr = "127.0.0.1:{s3}"\n[k2v_api]\napi_bind_addr = "127.0.0.1:{k2v}"\n'
            f'[admin]\napi_bind_addr = "127.0.0.1:{self.admin}"\nadmin_token = "{TOKEN}"\n',
        )
        self.info: dict[str, Any] = {
            "k2v": {"endpoints": [f"http://127.0.0.1:{k2v}"]},
            "admin": {"url": f"http://127.0.0.1:{self.admin}", "token": TOKEN},
        }
        self.s3 = {"endpoints": [f"http://127.0.0.1:{s3}"], "region": "hayloft", "access_key": "", "secret_key": ""}

    def __enter__(self) -> Home:
        for name, config in [*(("storage", path) for path in self.storage), ("gateway", self.gateway)]:
            with (self.data.parent / f"{config.stem}.log").open("ab") as log:
                program = self.programs / f"hayloft-{name}"
                self.running.append(subprocess.Popen([program, "--config", config], stdout=log, stderr=log))
        return self

    def __exit__(self, *_: object) -> None:
        for process in reversed(self.running):
            process.terminate()
            process.wait(60)

    def crash(self) -> None:
        for process in reversed(self.running):
            process.kill()
            process.wait(60)

    def ctl(self, *arguments: str) -> Any:
        """What `hayloft` answers. Always the present one: the admin interface stays."""
        admin = ["--admin-url", f"http://127.0.0.1:{self.admin}", "--admin-token", TOKEN, "--json"]
        command = [BIN / "hayloft", *admin, *arguments]
        for _ in range(100):
            done = subprocess.run(command, capture_output=True, text=True)
            if done.returncode == 0:
                return json.loads(done.stdout) if done.stdout.strip() else None
            time.sleep(0.3)
        logs = [path.read_text()[-2000:] for path in self.data.parent.glob("*.log")]
        raise AssertionError(f"{arguments}: {done.stderr}\n{logs}")

    def use(self, key: dict[str, str]) -> None:
        self.s3 |= {"access_key": key["accessKeyId"], "secret_key": key["secretAccessKey"]}

    def client(self, key: dict[str, str] | None = None) -> Any:
        """An S3 client with `key`, or else with the key in use."""
        return boto3.client(
            "s3",
            endpoint_url=self.s3["endpoints"][0],
            region_name="hayloft",
            aws_access_key_id=key["accessKeyId"] if key else self.s3["access_key"],
            aws_secret_access_key=key["secretAccessKey"] if key else self.s3["secret_key"],
            config=Config(retries={"max_attempts": 10}, s3={"addressing_style": "path"}),
        )


def pattern(length: int, seed: int) -> bytes:
    """Bytes that pack well, though no two blocks are alike."""
    lines = b"".join(b"%d: hay %08d\n" % (seed, n) for n in range(length // 16 + 1))
    return lines[:length]
