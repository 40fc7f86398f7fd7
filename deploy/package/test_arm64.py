"""Unpacks the Debian package for arm64, and serves S3 from it under QEMU, on loopback.

Run by `deploy/scripts/test.sh arm64`, which builds the package first. It installs nothing, and needs no root.
"""

import base64
import contextlib
import gzip
import hashlib
import os
import pathlib
import random
import re
import socket
import subprocess
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from awscrt import checksums
from conftest import s3_client

ROOT = pathlib.Path(__file__).resolve().parents[2]
# The core of a Raspberry Pi 4: instructions from after ARMv8.0 are illegal on it.
QEMU = ["qemu-aarch64", "-cpu", "cortex-a72", "-L", "/usr/aarch64-linux-gnu"]
BUCKET = "photos"
# Empty, inline in the metadata, one block, and several blocks with an odd remainder.
SIZES = [0, 1024, 100_001, 5_000_003]
# The checksums that have code of their own for Arm.
CHECKSUMS: dict[str, Callable[[bytes], bytes]] = {
    "CRC32": lambda body: zlib.crc32(body).to_bytes(4),
    "CRC32C": lambda body: checksums.crc32c(body).to_bytes(4),
    "CRC64NVME": lambda body: checksums.crc64nvme(body).to_bytes(8),
    "SHA1": lambda body: hashlib.sha1(body).digest(),
    "SHA256": lambda body: hashlib.sha256(body).digest(),
}


def run(*arguments: str | pathlib.Path, **environment: str) -> str:
    """What a command that succeeds prints, on both outputs."""
    env = {"PATH": os.environ["PATH"], **environment}
    result = subprocess.run(arguments, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert result.returncode == 0, f"{arguments}\n{result.stdout}"
    return result.stdout


def free_addresses(count: int) -> list[str]:
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]


@contextlib.contextmanager
def daemon(program: pathlib.Path, log: pathlib.Path, **environment: str) -> Iterator[None]:
    """Runs a daemon, which must stop cleanly and log no error."""
    with log.open("wb") as file:
        env = {"PATH": os.environ["PATH"], **environment}
        process = subprocess.Popen([*QEMU, program], env=env, stdout=file, stderr=file)
    try:
        yield
    finally:
        process.terminate()
        try:
            process.wait(120)
        finally:
            process.kill()
            print(log.read_text()[-3000:])
    assert process.returncode == 0
    # If the NEON code for MD5 fails its self-test, the gateway logs an error and computes correct ETags without it.
    assert "ERROR" not in log.read_text()


@pytest.fixture(scope="module")
def package() -> pathlib.Path:
    found = list(ROOT.glob("target/package/arm64/hayloft_*.deb"))
    assert len(found) == 1, "build the package first: deploy/scripts/package.sh --arch arm64"
    return found[0]


@pytest.fixture(scope="module")
def usr(package: pathlib.Path, tmp_path_factory: pytest.TempPathFactory) -> pathlib.Path:
    """The package's /usr, unpacked."""
    root = tmp_path_factory.mktemp("unpacked")
    run("dpkg-deb", "--extract", package, root)
    return root / "usr"


@pytest.fixture(scope="module")
def s3(usr: pathlib.Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """A client of one storage node and one gateway, which have a bucket."""
    directory = tmp_path_factory.mktemp("cluster")
    secret, token = directory / "rpc_secret", directory / "admin_token"
    for path in [secret, token]:
        path.touch(0o600)
        path.write_text(os.urandom(32).hex())
    rpc, storage_admin, endpoint, admin = free_addresses(4)
    storage = daemon(
        usr / "bin/hayloft-storage",
        directory / "storage.log",
        HAYLOFT_RPC_SECRET_FILE=str(secret),
        HAYLOFT_METADATA_DIR=str(directory / "meta"),
        HAYLOFT_DATA_DIR=str(directory / "data"),
        HAYLOFT_RPC_BIND_ADDR=rpc,
        HAYLOFT_ADMIN_API_BIND_ADDR=storage_admin,
    )
    gateway = daemon(
        usr / "bin/hayloft-gateway",
        directory / "gateway.log",
        HAYLOFT_RPC_SECRET_FILE=str(secret),
        HAYLOFT_STORAGE_PEERS=rpc,
        HAYLOFT_S3_API_API_BIND_ADDR=endpoint,
        HAYLOFT_ADMIN_API_BIND_ADDR=admin,
        HAYLOFT_ADMIN_TOKEN_FILE=str(token),
    )
    hayloft = [*QEMU, str(usr / "bin/hayloft"), "--admin-url", f"http://{admin}", "--admin-token-file", str(token)]
    with storage, gateway:
        run(*hayloft, "layout", "init", "--nodes", "1", "--capacity", "1G", "--timeout", "2m")
        client = s3_client(f"http://{endpoint}", run(*hayloft, "--json", "key", "create", "test", "--allow-create-bucket"))
        client.create_bucket(Bucket=BUCKET)
        yield client


def store_and_read(s3: Any, key: str, body: bytes, algorithm: str) -> None:
    """Checks the ETag, the checksum and the content against values that this machine computed."""
    field = f"Checksum{algorithm}"
    expected = (f'"{hashlib.md5(body).hexdigest()}"', base64.b64encode(CHECKSUMS[algorithm](body)).decode())
    stored = s3.put_object(Bucket=BUCKET, Key=key, Body=body, ChecksumAlgorithm=algorithm)
    assert (stored["ETag"], stored[field]) == expected
    read = s3.get_object(Bucket=BUCKET, Key=key, ChecksumMode="ENABLED")
    assert (read["ETag"], read[field]) == expected
    assert read["Body"].read() == body


def test_the_package_is_for_arm64_and_depends_on_libc(package: pathlib.Path) -> None:
    assert run("dpkg-deb", "--field", package, "Architecture") == "arm64\n"
    assert re.search(r"\blibc6(:arm64)? \(>= ", run("dpkg-deb", "--field", package, "Depends"))


def test_the_program_is_stripped(usr: pathlib.Path) -> None:
    sections = run("readelf", "--section-headers", usr / "bin/hayloft")
    assert ".text" in sections and ".symtab" not in sections


def test_man_pages_and_completions_are_included(usr: pathlib.Path) -> None:
    assert b".TH" in gzip.decompress((usr / "share/man/man1/hayloft-storage.1.gz").read_bytes())
    assert "layout" in (usr / "share/bash-completion/completions/hayloft").read_text()


def test_jemalloc_supports_pages_of_64_kib(usr: pathlib.Path) -> None:
    assert "Page size: 65536" in run(*QEMU, usr / "bin/hayloft", "--version", MALLOC_CONF="stats_print:true")


@pytest.mark.parametrize("algorithm", CHECKSUMS)
def test_objects_have_their_etags_and_checksums(s3: Any, algorithm: str) -> None:
    for size in SIZES:
        store_and_read(s3, f"{algorithm}/{size}", random.Random(f"{algorithm}{size}").randbytes(size), algorithm)


def test_a_compressible_object_is_read_back(s3: Any) -> None:
    store_and_read(s3, "text", b"".join(b"line %d\n" % n for n in range(300_000)), "CRC32")


def test_concurrent_uploads_have_their_own_etags(s3: Any) -> None:
    """The gateway hashes up to eight uploads together, if NEON is faster on the processor."""

    def upload(n: int) -> None:
        store_and_read(s3, f"concurrent/{n}", random.Random(n).randbytes(3_000_000 + 1001 * n), "CRC32")

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(upload, range(8)))
