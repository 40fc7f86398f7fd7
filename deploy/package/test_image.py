"""Runs the container image's files in an empty root directory, configured by the environment alone.

Run by `deploy/scripts/test.sh packages`. It needs root, for `chroot`; a container engine is not needed.
"""

import os
import pathlib
import shutil
import subprocess
from collections.abc import Iterator

import pytest
from conftest import s3_client

ROOT = pathlib.Path(__file__).resolve().parents[2]
USER = 10001


class Image:
    """The root directory of a container, and what runs in it."""

    def __init__(self, directory: pathlib.Path) -> None:
        self.root = directory / "image"
        self.running: list[subprocess.Popen[bytes]] = []
        program = ROOT / "target/debug/hayloft"
        subprocess.run([ROOT / "deploy/scripts/image.sh", program, self.root], check=True)
        # Container engines write this file, and hand out secrets readable by all.
        (self.root / "etc/hosts").write_text("127.0.0.1 localhost\n")
        for name in ["rpc_secret", "admin_token"]:
            path = self.root / "run/secrets" / name
            path.write_text(os.urandom(32).hex())
            path.chmod(0o444)

    def command(self, *arguments: str) -> list[str]:
        return [shutil.which("chroot") or "chroot", f"--userspec={USER}:{USER}", str(self.root), *arguments]

    def start(self, *arguments: str, **environment: str) -> None:
        env = {"PATH": "/usr/bin", "HAYLOFT_RPC_SECRET_FILE": "/run/secrets/rpc_secret", **environment}
        with (self.root.parent / "log").open("ab") as log:
            self.running.append(subprocess.Popen(self.command(*arguments), env=env, stdout=log, stderr=log))

    def run(self, *arguments: str) -> str:
        env = {
            "PATH": "/usr/bin",
            "HAYLOFT_ADMIN_URL": "http://127.0.0.1:4913",
            "HAYLOFT_ADMIN_TOKEN_FILE": "/run/secrets/admin_token",
        }
        result = subprocess.run(self.command("hayloft", *arguments), env=env, capture_output=True, text=True)
        assert result.returncode == 0, f"{arguments}: {result.stderr}\n{(self.root.parent / 'log').read_text()[-3000:]}"
        return result.stdout


@pytest.fixture
def image(directory: pathlib.Path) -> Iterator[Image]:
    if os.geteuid() != 0:
        pytest.skip("only root can change the root directory")
    made = Image(directory)
    yield made
    for process in made.running:
        process.terminate()
        assert process.wait(60) == 0


def test_an_empty_root_directory_is_all_it_needs(image: Image) -> None:
    image.start(
        "hayloft-storage",
        HAYLOFT_METADATA_DIR="/var/lib/hayloft/meta",
        HAYLOFT_DATA_DIR="/var/lib/hayloft/data",
        HAYLOFT_RPC_BIND_ADDR="127.0.0.1:4911",
        HAYLOFT_ADMIN_API_BIND_ADDR="127.0.0.1:4915",
    )
    image.start(
        "hayloft",
        "gateway",
        HAYLOFT_STORAGE_PEERS="localhost:4911",
        HAYLOFT_S3_API_API_BIND_ADDR="127.0.0.1:4910",
        HAYLOFT_ADMIN_API_BIND_ADDR="127.0.0.1:4913",
        HAYLOFT_ADMIN_TOKEN_FILE="/run/secrets/admin_token",
    )
    image.run("layout", "init", "--nodes", "1", "--capacity", "1G", "--timeout", "1m")
    assert "stays" in image.run("layout", "init", "--nodes", "1", "--capacity", "1G")
    image.run("health", "--admin-url", "http://127.0.0.1:4915")
    image.run("health")
    key = image.run("--json", "key", "create", "test", "--allow-create-bucket")
    s3 = s3_client("http://127.0.0.1:4910", key)
    s3.create_bucket(Bucket="photos")
    s3.put_object(Bucket="photos", Key="hay", Body=b"in a container")
    assert s3.get_object(Bucket="photos", Key="hay")["Body"].read() == b"in a container"
