"""`hayloft server` as a process: first start, declared keys and buckets, MinIO's conventions, growth, access log."""

import json
import os
import pathlib
import re
import shutil
import signal
import socket
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError
from conftest import BIN, has_ended, wait_for
from console_http import fetch
from ports import free_port
from shares import eventually

USER, PASSWORD = "backup@example.org", "Winter2026! p@ss#word$1"
KEY = {"HAYLOFT_ACCESS_KEY": USER, "HAYLOFT_SECRET_KEY": PASSWORD}
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("HAYLOFT", "MINIO"))}
ENVIRONMENT["HAYLOFT_SHUTDOWN_DELAY"] = "0s"


class Server:
    def __init__(self, directory: pathlib.Path, ip: str = "127.0.0.1", admin_port: int = 0) -> None:
        self.dir, self.log = directory, directory.with_suffix(".log")
        self.rpc, s3 = f"{ip}:{free_port()}", f"{ip}:{free_port()}"
        self.url, self.admin_port = f"http://{s3}", admin_port or free_port()
        self.options = [
            "--address",
            s3,
            "--bind",
            ip,
            "--admin-port",
            str(self.admin_port),
            "--metrics-port",
            str(free_port()),
        ]
        self.options += ["--rpc-port", self.rpc.split(":")[1]]
        self.launcher: list[str] = []
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, **variables: str) -> Server:
        with self.log.open("wb") as log:
            command = [*self.launcher, BIN / "hayloft", "server", self.dir, *self.options]
            self.process = subprocess.Popen(command, env={**ENVIRONMENT, **variables}, stdout=log, stderr=log)
        return self

    def ready(self) -> Server:
        def is_ready() -> bool:
            assert self.process and self.process.poll() is None, self.log.read_text()
            return bool(re.search("Hayloft (is ready|runs) as", self.log.read_text()))

        wait_for(is_ready, 120)
        return self

    def fails(self, **variables: str) -> str:
        assert self.start(**variables).process and self.process and self.process.wait(60) == 1
        return self.log.read_text()

    def stop(self) -> None:
        if self.process and self.process.poll() is None:
            self.process.terminate()
            assert self.process.wait(90) == 0, self.log.read_text()

    def daemons(self) -> list[int]:
        assert self.process
        tasks = pathlib.Path(f"/proc/{self.process.pid}/task").glob("*/children")
        return [int(pid) for task in tasks for pid in task.read_text().split()]

    def command(self, *words: str) -> tuple[list[Any], dict[str, str]]:
        return [BIN / "hayloft", *words], {**ENVIRONMENT, "HAYLOFT_DIR": str(self.dir)}

    def run(self, *words: str, given: str = "", code: int = 0) -> str:
        command, variables = self.command(*words)
        done = subprocess.run(command, env=variables, input=given, capture_output=True, text=True, timeout=120)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout if code == 0 else done.stderr

    def client(self, key: str = USER, secret: str = PASSWORD, service: str = "s3") -> Any:
        signature = "s3v4" if service == "s3" else None
        config = Config(retries={"total_max_attempts": 1}, s3={"addressing_style": "path"}, signature_version=signature)
        credentials = {"aws_access_key_id": key, "aws_secret_access_key": secret}
        return boto3.client(service, endpoint_url=self.url, region_name="us-east-1", config=config, **credentials)

    def get(self, path: str) -> tuple[int, bytes]:
        try:
            with urllib.request.urlopen(self.url + path, timeout=30) as response:
                return response.status, response.read()
        except urllib.error.HTTPError as error:
            return error.code, error.read()


NewServer = Callable[..., Server]


@pytest.fixture
def new_server(tmp_path: pathlib.Path) -> Iterator[NewServer]:
    servers: list[Server] = []

    def make(name: str = "paris", **more: Any) -> Server:
        servers.append(Server(tmp_path / name, **more))
        return servers[-1]

    yield make
    for server in servers:
        server.stop()


def error_of(call: Callable[..., Any], **arguments: Any) -> dict[str, str]:
    with pytest.raises(ClientError) as raised:
        call(**arguments)
    return raised.value.response["Error"]


def test_declarations_exist_when_s3_opens_and_a_restart_deletes_nothing(
    new_server: NewServer, tmp_path: pathlib.Path
) -> None:
    (tmp_path / "reader").write_text("four words with spaces\n")
    (tmp_path / "reader").chmod(0o600)
    file = tmp_path / "provision.toml"
    file.write_text(
        '[[key]]\nid = "reader"\nsecret_file = "reader"\n'
        f'[[bucket]]\nname = "logs"\nversioning = true\nread = ["reader"]\nwrite = ["{USER}"]\n'
    )
    server = new_server().start(**KEY, HAYLOFT_BUCKETS="photos,site:download", HAYLOFT_PROVISION_FILE=str(file))

    def is_open() -> bool:
        try:
            return server.get("/minio/health/live")[0] == 200
        except OSError:
            return False

    wait_for(is_open)
    s3, reader = server.client(), server.client("reader", "four words with spaces")
    for bucket in ("logs", "site", "photos"):
        s3.put_object(Bucket=bucket, Key="a", Body=b"hay")
    assert reader.get_object(Bucket="logs", Key="a")["VersionId"] != "null"
    assert error_of(reader.put_object, Bucket="logs", Key="b")["Code"] == "AccessDenied"
    assert (server.get("/site/a"), server.get("/photos/a")[0]) == ((200, b"hay"), 403)
    assert json.loads(server.run("--json", "encryption"))["state"] == "on"
    assert "another `hayloft server`" in server.run("server", str(server.dir), code=1)
    server.stop()

    log = server.start(HAYLOFT_BUCKETS="photos,site", HAYLOFT_NAME="other", HAYLOFT_JOIN_TOKN="x").ready().log.read_text()
    assert re.findall("The bucket (.*) keeps its policy", log) == ["site"] and "keeps the name" in log
    assert re.findall("The variable (.*) is unknown", log) == ["HAYLOFT_JOIN_TOKN"]
    server.run("bucket", "unset", "site", "policy")
    assert s3.get_object(Bucket="photos", Key="a")["Body"].read() == b"hay"
    settings = server.run("bucket", "create", "laptop", "--with-key")
    shown = subprocess.run(["sh", "-ec", settings + "env"], capture_output=True, text=True, check=True).stdout
    given = dict(line.split("=", 1) for line in shown.splitlines() if "=" in line)
    assert given["RESTIC_REPOSITORY"] == f"s3:{server.url}/laptop"
    server.client(given["AWS_ACCESS_KEY_ID"], given["AWS_SECRET_ACCESS_KEY"]).put_object(Bucket="laptop", Key="a")

    daemons = server.daemons()
    assert server.process and len(daemons) == 2
    server.process.send_signal(signal.SIGKILL)
    wait_for(lambda: all(map(has_ended, daemons)))
    server.process.wait()


def test_commands_wait_for_the_start_and_a_token_of_another_cluster_is_refused(new_server: NewServer) -> None:
    paris, lyon = new_server(), new_server("lyon")
    for server in (paris, lyon):
        server.start(**KEY, HAYLOFT_BUCKETS="site:download", HAYLOFT_PUBLIC_ADDRESS=server.rpc)
        wait_for((server.dir / ".starting").exists)
        server.run("health")
        server.client().put_object(Bucket="site", Key="a")
    lyon.stop()
    token = json.loads(paris.run("--json", "invite", "lyon"))["token"]
    assert "use an empty volume" in lyon.fails(HAYLOFT_JOIN_TOKEN=token)
    joining = new_server("joining").start(HAYLOFT_JOIN_TOKEN=token)
    wait_for((joining.dir / ".starting").exists)
    assert "Storage node: " in joining.run("status")
    assert "keeps its policy" not in lyon.start(HAYLOFT_BUCKETS="site:download").ready().log.read_text()


def test_the_recovery_key_is_never_logged_and_is_deleted_only_for_a_copy(new_server: NewServer) -> None:
    server = new_server().start(**KEY).ready()
    key = server.run("recovery-key", "export")
    assert key.strip() not in server.log.read_text() and PASSWORD not in server.log.read_text()
    assert "recovery-key export" in server.run("status")
    for wrong in ("", key[:20]):
        assert "nothing was deleted" in server.run("recovery-key", "remove", given=wrong, code=1)
    server.run("recovery-key", "remove", given=key)
    assert "recovery-key export" not in server.run("status")
    server.stop()
    assert "recovery key" not in server.start().ready().log.read_text()


def test_it_stands_where_minio_stood(new_server: NewServer) -> None:
    server = new_server()
    (server.dir / ".minio.sys").mkdir(parents=True)
    assert "import minio" in server.fails()
    (server.dir / ".minio.sys").rmdir()
    assert not list(server.dir.iterdir())
    server.start(MINIO_ROOT_USER=USER, MINIO_ROOT_PASSWORD=PASSWORD, MINIO_DEFAULT_BUCKETS="photos").ready()
    s3 = server.client()
    for path in (
        "/health",
        "/minio/health/live",
        "/minio/health/ready",
        "/minio/health/cluster",
        "/minio/health/cluster/read",
    ):
        assert server.get(path) == (200, b""), path
    assert server.get("/minio/health/cluster?maintenance=true")[0] == 412
    status, body = server.get("/minio/admin/v3/info")
    assert status == 501 and b"hayloft key" in body
    s3.put_object(Bucket="photos", Key="a", StorageClass="REDUCED_REDUNDANCY")
    error = error_of(s3.put_object, Bucket="photos", Key="a.tar", Metadata={"snowball-auto-extract": "true"})
    assert error["Code"] == "NotImplemented" and [o["Key"] for o in s3.list_objects_v2(Bucket="photos")["Contents"]] == ["a"]
    role = {"RoleArn": "arn:aws:iam::0:role/any", "RoleSessionName": "any", "WebIdentityToken": "token"}
    assert "not a signed JWT" in error_of(server.client(service="sts").assume_role_with_web_identity, **role)["Message"]
    server.stop()

    server.start(**KEY, HAYLOFT_BUCKETS="minio:download").ready()
    s3.put_object(Bucket="minio", Key="health/live", Body=b"mine")
    assert s3.get_object(Bucket="minio", Key="health/live")["Body"].read() == b"mine"
    assert (server.get("/minio/health/live"), server.get("/minio/health/ready")) == ((200, b"mine"), (200, b""))


def test_buckets_without_cors_rules_allow_the_origins_that_minio_would(new_server: NewServer) -> None:
    server, page, other = new_server(), "https://photos.example.org", "https://other.example.org"
    minio = {"MINIO_ROOT_USER": USER, "MINIO_ROOT_PASSWORD": PASSWORD}

    def allowed(origin: str, bucket: str = "photos") -> str | None:
        preflight = {"access-control-request-method": "PUT", "access-control-request-headers": "content-md5"}
        reply = fetch(f"{server.url}/{bucket}/k", method="OPTIONS", origin=origin, **preflight)
        return reply.headers["access-control-allow-origin"]

    server.start(**minio, MINIO_DEFAULT_BUCKETS="photos,own").ready()
    s3 = server.client()
    rule = {"AllowedOrigins": [page], "AllowedMethods": ["GET"]}
    s3.put_bucket_cors(Bucket="own", CORSConfiguration={"CORSRules": [rule]})
    assert (allowed(other), allowed(other, "own")) == ("*", None)
    upload = fetch(s3.generate_presigned_url("put_object", {"Bucket": "photos", "Key": "k"}), method="PUT", origin=page)
    assert upload.status == 200 and "ETag" in upload.headers["access-control-expose-headers"]
    assert "access-control-allow-credentials" not in upload.headers
    # A cache must not reuse this response for a request with an origin.
    assert s3.get_object(Bucket="photos", Key="k")["ResponseMetadata"]["HTTPHeaders"]["vary"] == "Origin"
    for variables, expected in [
        (minio | {"MINIO_API_CORS_ALLOW_ORIGIN": f"http://localhost:*,{page}"}, (page, None)),
        (minio | {"HAYLOFT_S3_API_CORS_ALLOW_ORIGINS": "[]"}, (None, None)),
        (KEY, (None, None)),
    ]:
        server.stop()
        server.start(**variables).ready()
        assert (allowed(page), allowed(other)) == expected and "is unknown" not in server.log.read_text()


def test_the_access_log_names_keys_and_no_secrets(new_server: NewServer, tmp_path: pathlib.Path) -> None:
    file = tmp_path / "access.log"
    server = new_server().start(**KEY, HAYLOFT_BUCKETS="photos", HAYLOFT_ACCESS_LOG=str(file)).ready()
    s3, odd = server.client(), 'sal"aries\n.ods'
    s3.put_object(Bucket="photos", Key=odd, Body=b"hay")
    url = s3.generate_presigned_url("get_object", {"Bucket": "photos", "Key": odd})
    server.get(url.removeprefix(server.url))
    s3.copy_object(Bucket="photos", Key="b", CopySource={"Bucket": "photos", "Key": odd})
    s3.delete_objects(Bucket="photos", Delete={"Objects": [{"Key": odd}, {"Key": "b"}], "Quiet": True})
    server.get("/photos/c")
    server.stop()
    lines = [line for line in map(json.loads, file.read_text().splitlines()) if line["api"] == "s3"]
    assert sorted((line["operation"], line.get("key", ""), line.get("accessKey"), line.get("result")) for line in lines) == [
        ("CopyObject", "b", USER, None),
        ("DeleteObjects", "", USER, None),
        ("DeleteObjects", "b", USER, "Deleted"),
        ("DeleteObjects", odd, USER, "Deleted"),
        ("GetObject", "c", None, "AccessDenied"),
        ("GetObject", odd, USER, None),
        ("PutObject", odd, USER, None),
    ]
    assert not re.search("(?i)signature|bearer|Winter", file.read_text())


def test_a_full_disk_under_the_access_log_fails_no_request(new_server: NewServer) -> None:
    server = new_server().start(**KEY, HAYLOFT_BUCKETS="photos", HAYLOFT_ACCESS_LOG="/dev/full").ready()
    server.client().put_object(Bucket="photos", Key="a")
    wait_for(lambda: "cannot write the access log" in server.log.read_text())
    server.client().put_object(Bucket="photos", Key="b")


def copies(server: Server) -> int:
    return json.loads(server.run("--json", "status"))["health"]["redundancy"]["copies"]


def test_one_directory_grows_to_three_homes(new_server: NewServer, tmp_path: pathlib.Path) -> None:
    paris = new_server().start(**KEY, HAYLOFT_BUCKETS="photos", HAYLOFT_NAME="paris").ready()
    paris.client().put_object(Bucket="photos", Key="a", Body=b"hay" * 100_000)
    paris.stop()
    paris.start(HAYLOFT_PUBLIC_ADDRESS=paris.rpc).ready()
    command, variables = paris.command("invite", "lyon", "nantes", "--apply")
    with (tmp_path / "tokens").open("w") as printed, subprocess.Popen(command, env=variables, stderr=printed) as invite:
        try:
            wait_for(lambda: "Waiting" in (tmp_path / "tokens").read_text())
            tokens = re.findall(r"hayloft join (\S+)", (tmp_path / "tokens").read_text())
            lyon, nantes = (
                new_server(n).start(HAYLOFT_JOIN_TOKEN=t) for n, t in zip(("lyon", "nantes"), tokens, strict=True)
            )
            assert invite.wait(120) == 0
        finally:
            invite.kill()
    paris.run("layout", "wait")
    wait_for(lambda: copies(paris) == 3)
    assert "Storage node: healthy" in lyon.run("status")
    lyon.run("bandwidth", "--upload", "4Mbit")
    nantes.stop()
    assert len(paris.client().get_object(Bucket="photos", Key="a")["Body"].read()) == 300_000
    lyon.stop()
    lyon.start(HAYLOFT_JOIN_TOKEN=json.loads(paris.run("--json", "invite", "lyon", "--gateway"))["token"]).ready()
    lyon.client().put_object(Bucket="photos", Key="b")


@pytest.mark.parametrize("option", ["--address", "--admin-port", "--metrics-port", "--rpc-port"])
def test_a_port_in_use_is_reported_with_the_option_that_set_it(new_server: NewServer, option: str) -> None:
    server = new_server()
    port = int(server.options[server.options.index(option) + 1].split(":")[-1])
    with socket.create_server(("127.0.0.1", port)):
        assert f"choose another with {option}" in server.fails(**KEY)


def test_a_restarted_server_is_not_ready_on_a_port_in_use(new_server: NewServer) -> None:
    server = new_server()
    server.start(**KEY).ready().stop()
    with socket.create_server(("127.0.0.1", int(server.url.split(":")[-1]))):
        log = server.fails(**KEY)
    assert "choose another with --address" in log and "is ready" not in log, log


def test_a_copy_of_a_running_node_is_reported(new_server: NewServer) -> None:
    paris = new_server()
    paris.start(**KEY, HAYLOFT_BUCKETS="photos", HAYLOFT_PUBLIC_ADDRESS=paris.rpc).ready()
    lyon, _ = (
        new_server(name).start(HAYLOFT_JOIN_TOKEN=json.loads(paris.run("--json", "invite", name))["token"]).ready()
        for name in ("lyon", "nantes")
    )
    eventually(lambda: paris.run("layout", "apply", "--copies", "3"))
    paris.run("layout", "wait")
    lyon.stop()
    clone = new_server("clone")
    shutil.copytree(lyon.dir, clone.dir, symlinks=True)
    config = clone.dir / "etc/hayloft/storage.toml"
    config.write_text(config.read_text().replace(lyon.rpc, clone.rpc))
    lyon.start().ready()
    clone.start(HAYLOFT_ADMIN_API_BIND_ADDR=f"127.0.0.1:{free_port()}").ready()
    wait_for(lambda: "Two copies of" in paris.run("status"), 120)
    paris.client().put_object(Bucket="photos", Key="a", Body=b"hay" * 100_000)
    clone.stop()
    assert len(paris.client().get_object(Bucket="photos", Key="a")["Body"].read()) == 300_000


def count_objects(server: Server) -> int | None:
    try:
        return int(server.client().list_objects_v2(Bucket="photos")["KeyCount"])
    except ClientError:
        return None


def test_members_form_a_cluster_by_themselves_and_never_a_second(new_server: NewServer) -> None:
    port = free_port()
    servers = [new_server(f"pod{n}", ip=f"127.0.0.{n}", admin_port=port) for n in (2, 3, 4)]
    shared = {**KEY, "HAYLOFT_BUCKETS": "photos", "HAYLOFT_ADMIN_TOKEN": "ab" * 32}
    shared["HAYLOFT_MEMBERS"] = ",".join(server.rpc for server in servers)

    def variables(server: Server) -> dict[str, str]:
        return {
            **shared,
            "HAYLOFT_PUBLIC_ADDRESS": server.rpc,
            "HAYLOFT_ADMIN_API_BIND_ADDR": f"{server.rpc.split(':')[0]}:{port}",
        }

    for server in reversed(servers):
        server.start(**variables(server))
    for server in servers:
        server.ready().client().put_object(Bucket="photos", Key=server.dir.name)
    first = servers[0]
    first.run("--admin-url", f"http://127.0.0.2:{port}", "--admin-token", "ab" * 32, "layout", "wait")
    roster = f"http://127.0.0.2:{port}/v2/GetRoster?showMemberSalt=true"
    scoped = first.run("--admin-url", roster.split("/v2")[0], "--admin-token", "ab" * 32, "--json", "token", "create", "x")
    for token, is_shown in [("ab" * 32, True), (json.loads(scoped)["secretToken"], False)]:
        with urllib.request.urlopen(urllib.request.Request(roster, headers={"Authorization": f"Bearer {token}"})) as reply:
            assert ("memberSalt" in json.load(reply)) == is_shown
    recovery_key = first.run("recovery-key", "export")
    first.stop()
    # A gateway may learn only with its next ping that reads no longer go to the first node alone.
    wait_for(lambda: count_objects(servers[1]) == 3, 10)
    first.dir.rename(first.dir.with_name("lost"))
    first.start(**variables(first))
    wait_for(lambda: "run `hayloft invite 127-0-0-2 --replace`" in first.log.read_text())
    assert not (first.dir / "recovery.key").exists() and count_objects(servers[1]) == 3

    command, environment = servers[2].command("invite", "127-0-0-2", "--replace")
    environment |= {**variables(servers[2]), "HAYLOFT_RECOVERY_KEY": recovery_key}
    wait_for(lambda: subprocess.run(command, env=environment).returncode == 0)
    first.ready()
    wait_for(lambda: status_of(f"http://127.0.0.2:{port}/health/started") == 200, 300)
    servers[1].stop()
    wait_for(lambda: count_objects(first) == 3, 10)


def status_of(url: str) -> int:
    try:
        with urllib.request.urlopen(url, timeout=30) as response:
            return response.status
    except urllib.error.HTTPError as error:
        return error.code


def test_a_discarded_server_gets_no_data(new_server: NewServer) -> None:
    paris = new_server()
    paris.start(HAYLOFT_PUBLIC_ADDRESS=paris.rpc, **KEY).ready()
    tokens = [json.loads(paris.run("invite", name, "--gateway", "--json"))["token"] for name in ("edge", "pod")]
    edge = new_server("edge")
    edge.options.append("--no-storage")
    assert "needs a cluster to join" in edge.fails()
    assert edge.start(HAYLOFT_JOIN_TOKEN=tokens[0]).ready().client().list_buckets()["Buckets"] == []
    assert len(edge.daemons()) == 1 and "no changes are staged" in paris.run("layout", "apply", "--version", "2", code=1)

    new_server("pod").start(HAYLOFT_JOIN_TOKEN=tokens[1]).ready().stop()
    assert "is down: pod" in paris.run("layout", "apply", "--version", "2", code=1)
    assert json.loads(paris.run("layout", "apply", "--version", "2", "--force", "--json"))["layout"]["version"] == 2
