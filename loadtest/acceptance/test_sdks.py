"""The SDKs that programs are built on, each with its default settings, over plain HTTP and over TLS.

The sessions in `sdks` do what most programs do: objects, empty ones too, ranges, parts, streams, copies, listings, links.
Each is checked and built by its language's own tools in `target/clients`, from the package registries.
"""

from __future__ import annotations

import dataclasses
import datetime
import ipaddress
import os
import pathlib
import socket
import subprocess
import time
from collections.abc import Iterator

import boto3
import pyarrow.fs
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError
from building import built
from conftest import AWS, BIN, Cluster, contents, run
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from old_stores import find_mc
from ports import free_port

# What the settings of most clients say, whatever the store's own region is.
REGION = "us-east-1"


@dataclasses.dataclass(frozen=True)
class Endpoint:
    """A gateway's S3 port, and the environment in which clients find it."""

    url: str
    certificate: pathlib.Path | None
    env: dict[str, str]


def make_certificate(directory: pathlib.Path) -> tuple[pathlib.Path, pathlib.Path]:
    """A certificate for 127.0.0.1 that is its own authority, and its key."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "Hayloft's tests")])
    now = datetime.datetime.now(datetime.UTC)
    names = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=7))
        .add_extension(names, critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    files = directory / "cert.pem", directory / "key.pem"
    files[0].write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    secret = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    files[1].touch(mode=0o600)
    files[1].write_bytes(secret)
    return files


@pytest.fixture(scope="module")
def tls(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, pathlib.Path]]:
    """One gateway more, with TLS: its address and certificate."""
    directory = tmp_path_factory.mktemp("tls")
    certificate, key = make_certificate(directory)
    port = free_port()
    (directory / "gateway.toml").write_text(
        f"{cluster.extra_gateway}"
        f"[s3_api]\napi_bind_addr = '127.0.0.1:{port}'\ntls_cert = '{certificate}'\ntls_key = '{key}'\n"
        f"[admin]\napi_bind_addr = '127.0.0.1:{free_port()}'\n"
    )
    with open(directory / "log", "wb") as log:
        gateway = subprocess.Popen([BIN / "hayloft-gateway", "--config", directory / "gateway.toml"], stdout=log, stderr=log)
    end = time.monotonic() + 30
    while True:
        try:
            socket.create_connection(("127.0.0.1", port)).close()
            break
        except ConnectionRefusedError:
            assert gateway.poll() is None and time.monotonic() < end, (directory / "log").read_text()
            time.sleep(0.05)
    yield f"https://127.0.0.1:{port}", certificate
    gateway.terminate()
    assert gateway.wait(30) == 0


@pytest.fixture(params=["http", "https"])
def endpoint(request: pytest.FixtureRequest, cluster: Cluster, bucket: str) -> Endpoint:
    env = {**cluster.env(), "AWS_DEFAULT_REGION": REGION, "AWS_REGION": REGION, "BUCKET": bucket}
    if request.param == "http":
        return Endpoint(env["AWS_ENDPOINT_URL"], None, env)
    url, certificate = request.getfixturevalue("tls")
    trusting = dict.fromkeys(["AWS_CA_BUNDLE", "NODE_EXTRA_CA_CERTS", "SSL_CERT_FILE"], str(certificate))
    return Endpoint(url, certificate, {**env, **trusting, "AWS_ENDPOINT_URL": url})


def test_java_sdk_2(endpoint: Endpoint, tmp_path: pathlib.Path) -> None:
    # Each ends before the optimising compiler would pay; Maven has the same in `.mvn`.
    brief = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
    javac = ["javac", *(f"-J{option}" for option in brief)]
    folder = built(
        "java",
        ["mvn", "-q", "-B", "dependency:copy-dependencies", "-DoutputDirectory=jars", "-DincludeScope=runtime"],
        [*javac, "--release", "25", "-Xlint:all", "-Werror", "-cp", "jars/*", "-d", "classes", "Session.java"],
    )
    trust = []
    if endpoint.certificate:
        store = tmp_path / "trusted"
        imported = ["-importcert", "-noprompt", "-file", endpoint.certificate, "-keystore", store, "-storepass", "secret"]
        run(["keytool", *imported], endpoint.env)
        trust = [f"-Djavax.net.ssl.trustStore={store}", "-Djavax.net.ssl.trustStorePassword=secret"]
    shown = run(["java", *brief, *trust, "-cp", "classes:jars/*", "Session"], endpoint.env, cwd=folder, timeout=120)
    assert shown == "all is as it should be\n"


def test_javascript_sdk_3(endpoint: Endpoint) -> None:
    folder = built("js", ["npm", "install", "--no-audit", "--no-fund"], ["npx", "eslint", "."])
    assert run(["node", "session.js"], endpoint.env, cwd=folder, timeout=120) == "all is as it should be\n"


def test_go_sdks(endpoint: Endpoint) -> None:
    folder = built("go", ["go", "vet", "."], ["go", "build", "."])
    assert run(["./session"], endpoint.env, cwd=folder, timeout=120) == "all is as it should be\n"


def test_cpp_sdk(endpoint: Endpoint) -> None:
    """Through pyarrow, whose file system is made of it."""
    s3 = pyarrow.fs.S3FileSystem(
        access_key=endpoint.env["AWS_ACCESS_KEY_ID"],
        secret_key=endpoint.env["AWS_SECRET_ACCESS_KEY"],
        endpoint_override=endpoint.url,
        tls_ca_file_path=endpoint.certificate and str(endpoint.certificate),
    )
    top = endpoint.env["BUCKET"]
    large = os.urandom(11 << 20)
    for name, data in {"a": b"some bytes", "empty": b"", "large": large}.items():
        with s3.open_output_stream(f"{top}/dir/{name}") as out:
            out.write(data)
        with s3.open_input_file(f"{top}/dir/{name}") as file:
            assert file.read() == data
    with s3.open_input_file(f"{top}/dir/large") as file:
        assert file.read_at(1000, 5 << 20) == large[5 << 20 :][:1000]
    s3.copy_file(f"{top}/dir/a", f"{top}/b")
    s3.move(f"{top}/b", f"{top}/dir/b")
    found = s3.get_file_info(pyarrow.fs.FileSelector(top, recursive=True))
    assert {(f.path.removeprefix(top), f.size) for f in found if f.is_file} == {
        ("/dir/a", 10),
        ("/dir/b", 10),
        ("/dir/empty", 0),
        ("/dir/large", len(large)),
    }
    s3.delete_dir_contents(top)
    assert s3.get_file_info(pyarrow.fs.FileSelector(top, recursive=True)) == []


def test_boto3_after_an_empty_object(endpoint: Endpoint) -> None:
    """It waits to be asked for a body of nothing; if it isn't, its next call on that connection hangs, then misreads."""
    config = Config(retries={"max_attempts": 0}, read_timeout=10, max_pool_connections=1)
    s3 = boto3.client(
        "s3",
        endpoint_url=endpoint.url,
        region_name=REGION,
        aws_access_key_id=endpoint.env["AWS_ACCESS_KEY_ID"],
        aws_secret_access_key=endpoint.env["AWS_SECRET_ACCESS_KEY"],
        verify=str(endpoint.certificate) if endpoint.certificate else None,
        config=config,
    )
    bucket = endpoint.env["BUCKET"]
    for _ in range(3):
        s3.put_object(Bucket=bucket, Key="empty", Body=b"")
        assert "ETag" in s3.put_object(Bucket=bucket, Key="next", Body=b"content")
        with pytest.raises(ClientError, match="PreconditionFailed"):
            s3.put_object(Bucket=bucket, Key="empty", Body=b"", IfNoneMatch="*")
        assert s3.get_object(Bucket=bucket, Key="next")["Body"].read() == b"content"
    s3.create_bucket(Bucket=f"{bucket}-eu", CreateBucketConfiguration={"LocationConstraint": "eu-west-1"})


def test_aws_cli_syncs_a_tree_of_empty_files(endpoint: Endpoint, tmp_path: pathlib.Path) -> None:
    tree = tmp_path / "tree"
    tree.mkdir()
    for i in range(20):
        (tree / f"empty{i}").touch()
        (tree / f"small{i}").write_text(f"{i}")
    aws = [*AWS, "--cli-read-timeout", "10", "s3", "sync", "--only-show-errors"]
    env = {**endpoint.env, "AWS_MAX_ATTEMPTS": "1"}
    run([*aws, tree, f"s3://{env['BUCKET']}"], env)
    run([*aws, f"s3://{env['BUCKET']}", tmp_path / "back"], env)
    assert contents(tmp_path / "back") == contents(tree)


def test_mc_uploads_with_a_checksum(endpoint: Endpoint, tmp_path: pathlib.Path) -> None:
    mc = find_mc()
    scheme, address = endpoint.url.split("://")
    user = f"{endpoint.env['AWS_ACCESS_KEY_ID']}:{endpoint.env['AWS_SECRET_ACCESS_KEY']}"
    env = {**endpoint.env, "MC_HOST_h": f"{scheme}://{user}@{address}", "MC_CONFIG_DIR": str(tmp_path / "mc")}
    target = f"h/{env['BUCKET']}"
    (tmp_path / "file").write_bytes(b"some bytes")
    for checksum in ("CRC32C", "CRC64NVME", "SHA256"):
        run([mc, "cp", "--checksum", checksum, tmp_path / "file", f"{target}/{checksum}"], env)
        assert run([mc, "cat", f"{target}/{checksum}"], env) == "some bytes"
    run([mc, "cp", "-a", tmp_path / "file", f"{target}/attributes"], env)
    run([mc, "cp", "-a", f"{target}/attributes", tmp_path / "back"], env)
    assert (tmp_path / "back").read_bytes() == b"some bytes"
