"""Runs the Helm chart on a real Kubernetes, while a client without retries uses it.

The tests share one release, and run in order. Run by `deploy/scripts/test.sh kubernetes`, inside `kubernetes.sh`.
"""

import contextlib
import json
import os
import pathlib
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Iterator
from typing import Any

import boto3
import pytest
from botocore.config import Config
from test_containers import eventually

ROOT = pathlib.Path(__file__).resolve().parents[2]
KEY, SECRET = "laptop", "a8Jq2LmZ0xT5vB7nC4dE"
VALUES = {
    "storage": {"shareMachines": True, "capacity": "2Gi"},
    "server": {"environment": {"HAYLOFT_ACCESS_KEY": KEY, "HAYLOFT_SECRET_KEY": SECRET, "HAYLOFT_BUCKETS": "photos"}},
}
SERVERS = [f"s3-server-{number}" for number in range(3)]


def run(*command: str, given: str | None = None) -> str:
    done = subprocess.run(command, input=given, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
    return done.stdout


def hayloft(pod: str, *words: str, given: str = "") -> str:
    return run("kubectl", "exec", "--stdin", pod, "--", "hayloft", *words, given=given)


def get(name: str, path: str) -> str:
    return run("kubectl", "get", name, f"--output=jsonpath={{{path}}}")


def helm_upgrade(*options: str) -> None:
    run("helm", "upgrade", "s3", str(ROOT / "deploy/helm"), "--reuse-values", *options)


def endpoint() -> str:
    return f"http://{get('service/s3', '.spec.clusterIP')}:3900"


def client() -> Any:
    config = Config(retries={"total_max_attempts": 1}, connect_timeout=10)
    credentials = {"aws_access_key_id": KEY, "aws_secret_access_key": SECRET}
    return boto3.client("s3", endpoint_url=endpoint(), region_name="hayloft", config=config, **credentials)


@contextlib.contextmanager
def no_request_fails(prefix: str) -> Iterator[None]:
    """Writes and reads meanwhile, on kept and on new connections. Afterwards, it reads everything again."""
    s3, stop = client(), threading.Event()
    written: dict[str, bytes] = {}
    errors: list[str] = []

    def work() -> None:
        while not stop.wait(0.2):
            name, data = f"{prefix}/{len(written)}", os.urandom(20_000)
            try:
                s3.put_object(Bucket="photos", Key=name, Body=data)
                written[name] = data
                with urllib.request.urlopen(
                    s3.generate_presigned_url("get_object", {"Bucket": "photos", "Key": name})
                ) as read:
                    assert read.read() == data
            except Exception as error:
                errors.append(f"{time.strftime('%T')} {error!r}")

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
    print(f"{prefix}: {2 * len(written)} requests")
    assert written and not errors, errors
    assert all(s3.get_object(Bucket="photos", Key=name)["Body"].read() == data for name, data in written.items())


def node_process(pod: str) -> int | None:
    """The storage node of a pod."""
    for process in pathlib.Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            is_node = b"storage" in b" ".join((process / "cmdline").read_bytes().split(b"\0")[:2])
            if is_node and f"POD={pod}\0".encode() in (process / "environ").read_bytes():
                return int(process.name)
    return None


@pytest.fixture(scope="module")
def recovery_key() -> Iterator[str]:
    """Installs the release, and takes its recovery key away."""
    try:
        run("helm", "install", "s3", str(ROOT / "deploy/helm"), "--wait", "--values=-", given=json.dumps(VALUES))
        key = hayloft(SERVERS[0], "recovery-key", "export")
        hayloft(SERVERS[0], "recovery-key", "remove", given=key)
        yield key
    finally:
        subprocess.run(["kubectl", "get", "pods,jobs,events"])
        subprocess.run(["kubectl", "logs", "--selector=app", "--prefix", "--tail=40"])


def test_an_installation_serves_at_once_with_three_copies(recovery_key: str) -> None:
    with no_request_fails("installed"):
        assert "survives the loss of 2 zones" in hayloft(SERVERS[1], "status")
        time.sleep(3)


def test_clients_need_only_a_service_accounts_token(recovery_key: str, tmp_path: pathlib.Path) -> None:
    """The chart's job declares a key that fetches the issuer's keys, and the manual's commands one that is given them."""
    issuer = json.loads(run("kubectl", "get", "--raw", "/.well-known/openid-configuration"))["issuer"]
    role = ["--clusterrole=system:service-account-issuer-discovery", "--group=system:unauthenticated"]
    run("kubectl", "create", "clusterrolebinding", "discovery", *role)
    run("kubectl", "create", "serviceaccount", "web")
    rule = {"issuer": issuer, "audience": "hayloft", "subject": "system:serviceaccount:default:web"}
    trust = "".join(f"{name} = {json.dumps(value)}\n" for name, value in rule.items())
    ca = json.dumps(get("configmap/kube-root-ca.crt", ".data.ca\\.crt"))
    file = f'[[key]]\nid = "web"\n[[key.trust]]\n{trust}ca = {ca}\n[[bucket]]\nname = "shop"\nwrite = ["web"]\n'
    (tmp_path / "hayloft.toml").write_text(file)
    helm_upgrade(f"--set-file=provision.file={tmp_path}/hayloft.toml", "--wait", "--wait-for-jobs")

    hayloft(SERVERS[0], "key", "create", "given", "--hide-secret")
    hayloft(SERVERS[0], "bucket", "allow", "shop", "--read", "--write", "--key", "given")
    options = [f"--{name}={value}" for name, value in rule.items()]
    keys = run("kubectl", "get", "--raw", "/openid/v1/jwks")
    hayloft(SERVERS[0], "key", "trust", "add", "given", *options, "--jwks-file", "-", given=keys)

    (tmp_path / "token").write_text(run("kubectl", "create", "token", "web", "--audience=hayloft"))
    for key in ("web", "given"):
        variables = [
            f"HOME={tmp_path}",
            "AWS_REGION=hayloft",
            *(f"AWS_ENDPOINT_URL{to}={endpoint()}" for to in ("", "_STS")),
        ]
        variables += [f"AWS_ROLE_ARN=arn:aws:iam::000000000000:role/{key}", f"AWS_WEB_IDENTITY_TOKEN_FILE={tmp_path}/token"]
        for command in [
            [sys.executable, "-c", f"import boto3; boto3.client('s3').put_object(Bucket='shop', Key='{key}/boto3')"],
            [sys.executable, "-m", "awscli", "s3", "cp", f"{tmp_path}/token", f"s3://shop/{key}/cli"],
            [str(ROOT / "target/clients/go-identity"), "shop", f"{key}/go"],
        ]:
            run("env", "--ignore-environment", *variables, *command)
    assert json.loads(hayloft(SERVERS[1], "--json", "bucket", "info", "shop"))["objects"] == 6


def test_a_rolling_upgrade_waits_for_a_slow_node(recovery_key: str) -> None:
    token, old_node, next_pod = (
        get("secret/s3-server", ".data"),
        node_process(SERVERS[2]),
        get(f"pod/{SERVERS[1]}", ".metadata.uid"),
    )
    with no_request_fails("upgrade"):
        helm_upgrade("--set-string=server.environment.HAYLOFT_NODE_ADMIN_ADDRESS=[::]:3905")
        deadline = time.monotonic() + 120
        while (node := node_process(SERVERS[2])) in (old_node, None):
            assert time.monotonic() < deadline
        os.kill(node, signal.SIGSTOP)
        time.sleep(45)
        assert get(f"pod/{SERVERS[1]}", ".metadata.uid") == next_pod, "the upgrade went on without the slow node"
        os.kill(node, signal.SIGCONT)
        run("kubectl", "rollout", "status", "statefulset/s3-server")
    assert get("secret/s3-server", ".data") == token
    with urllib.request.urlopen(f"http://{get(f'pod/{SERVERS[0]}', '.status.podIP')}:3905/metrics") as metrics:
        assert b"disk" in metrics.read()


@pytest.mark.parametrize("lost", [SERVERS[0], SERVERS[2]])
def test_one_invitation_replaces_a_lost_volume(recovery_key: str, lost: str) -> None:
    other = SERVERS[1]
    uid = get(f"pod/{other}", ".metadata.uid")
    with no_request_fails(f"without-{lost}"):
        run("kubectl", "delete", f"pvc/data-{lost}", f"pod/{lost}")
        eventually(lambda: run("sh", "-c", f"kubectl logs {lost} | grep -F 'hayloft invite {lost} --replace'"), 120)
        eventually(lambda: hayloft(other, "invite", lost, "--replace", "--recovery-key-file=/dev/stdin", given=recovery_key))
        run("kubectl", "wait", "--for=condition=Ready", "--timeout=10m", f"pod/{lost}")
        hayloft(other, "layout", "wait")
    assert get(f"pod/{other}", ".metadata.uid") == uid
    # The new copy counts: it and one other serve everything.
    with no_request_fails(f"with-{lost}"):
        run("kubectl", "delete", f"pod/{other}")
        assert len(client().list_objects_v2(Bucket="photos", Prefix="installed/")["Contents"]) > 1
        eventually(lambda: run("kubectl", "wait", "--for=condition=Ready", "--timeout=5m", f"pod/{other}"))
