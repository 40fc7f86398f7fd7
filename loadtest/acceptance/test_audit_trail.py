"""The event log and the access log record what a request did, whatever else it says, and before its answer."""

import contextlib
import datetime
import http.client
import json
import socket
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from typing import Any

import pytest
import shares
from conftest import Cluster, wait_for
from test_admin import call, done
from test_server import KEY, Server

PUBLIC = {"enabled": True}


class Audited(Server):
    def call(self, path: str, body: Any = None) -> tuple[int, Any]:
        with contextlib.closing(self.send(path, body)) as connection:
            response = connection.getresponse()
            return response.status, json.load(response)

    def send(self, path: str, body: Any) -> http.client.HTTPConnection:
        token = (self.dir / "etc/hayloft/admin_token").read_text().strip()
        connection = http.client.HTTPConnection("127.0.0.1", self.admin_port, timeout=60)
        method, data = ("GET", None) if body is None else ("POST", json.dumps(body))
        connection.request(method, f"/v2/{path}", data, {"authorization": f"Bearer {token}"})
        return connection

    def done(self, path: str, body: Any = None) -> Any:
        status, answer = self.call(path, body)
        assert status == 200, answer
        return answer

    def bucket(self, name: str) -> str:
        self.client().create_bucket(Bucket=name)
        return str(self.done(f"GetBucketInfo?globalAlias={name}")["id"])

    def last_change(self) -> str:
        return str(next(event["what"] for event in self.done("ListEvents")["events"] if event["kind"] == "change"))

    def logged(self, operation: str) -> Any:
        def lines() -> list[Any]:
            text = self.dir.with_suffix(".access").read_text()
            return [json.loads(line) for line in text.splitlines() if f'"operation":"{operation}"' in line]

        wait_for(lines)
        return lines()[-1]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Audited]:
    server = Audited(tmp_path_factory.mktemp("audited") / "paris")
    server.start(**KEY, HAYLOFT_ACCESS_LOG=str(server.dir.with_suffix(".access"))).ready()
    yield server
    server.stop()


def test_a_restore_is_recorded_with_its_bucket_and_counts(server: Audited) -> None:
    s3, bucket = server.client(), server.bucket("payroll")
    server.run("recovery-points", "take")
    time.sleep(0.05)
    request = {"bucketId": bucket, "at": datetime.datetime.now(datetime.UTC).isoformat(), "exact": True, "after": ""}
    time.sleep(0.05)
    for month in ("march", "april"):
        s3.put_object(Bucket="payroll", Key=month, Body=b"x")
    status, answer = server.call("RestoreObjects?bucket=scratch", request)
    assert status == 400 and "`bucket`" in answer["message"] and s3.list_objects_v2(Bucket="payroll")["KeyCount"] == 2
    server.done("RestoreObjects", request)
    assert s3.list_objects_v2(Bucket="payroll")["KeyCount"] == 0
    event, line = server.last_change(), server.logged("RestoreObjects")
    assert event.startswith('restored the bucket "payroll" to ') and event.endswith("(2 deleted)")
    assert (line["bucket"], line["bucketId"], line["counts"]["deleted"]) == ("payroll", bucket, 2)
    server.done("RestoreObjects", {**request, "dryRun": True})
    assert server.last_change() == event


def test_no_part_of_a_request_relabels_or_hides_its_change(server: Audited) -> None:
    bucket, decoy, empty = (server.bucket(name) for name in ("ledger", "decoy", "empty"))
    key = server.done("CreateKey", {"name": "k"})["accessKeyId"]
    ignored = {"bucket": "decoy", "bucketId": decoy, "name": "decoy", "dryRun": True}
    padding = {f"a{number}": None for number in range(1000)}
    for path, body, expected in [
        (f"DeleteBucket?id={empty}", ignored, 'deleted the bucket "empty"'),
        ("RevertClusterLayout", ignored, "discarded the staged layout changes"),
        # A structure may be sent as the array of its fields.
        ("AllowBucketKey", [bucket, key, [True, True, False]], 'granted read, write access on the bucket "ledger"'),
        ("AddBucketAlias", {"bucketId": bucket, "globalAlias": "more", "localAlias": "decoy"}, 'added the alias "more"'),
        (f"UpdateBucket?id={bucket}", {"settings": {**padding, "policy": None}}, '"ledger": policy removed'),
        ("CreateAdminToken", {"name": "n" * 1000, "scope": ["Metrics"] * 60 + ["*"]}, "scope Metrics, *"),
        (f"DeleteKey?id={key}", ignored, f'deleted the access key "k" ({key})'),
    ]:
        server.done(path, body)
        assert expected in server.last_change() and "decoy" not in server.last_change(), path
        assert "decoy" not in json.dumps(server.logged(path.partition("?")[0])), path
    server.done(f"GetBucketFeed?id={bucket}&bucket=decoy")
    assert server.logged("GetBucketFeed")["bucket"] == "ledger"


def test_an_s3_change_names_the_bucket_and_not_the_local_alias(server: Audited) -> None:
    alias = {"bucketId": server.bucket("secrets"), "accessKeyId": KEY["HAYLOFT_ACCESS_KEY"], "localAlias": "harmless"}
    server.done("AddBucketAlias", alias)
    server.client().put_bucket_tagging(Bucket="harmless", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    assert 'the bucket "secrets"' in server.last_change()


def test_a_change_is_recorded_if_its_request_then_fails_or_is_abandoned(server: Audited) -> None:
    bucket = server.bucket("site")
    assert server.call(f"UpdateBucket?id={bucket}", {"websiteAccess": PUBLIC, "settings": {"cors": 1}})[0] == 400
    assert server.done(f"GetBucketInfo?id={bucket}")["websiteAccess"]
    assert "website enabled" in server.last_change() and "the request failed" in server.last_change()
    # The answer to this change waits for the other gateways to see it.
    connection = server.send(f"UpdateBucket?id={bucket}", {"settings": {"versioning": {"Status": "Enabled"}}})
    wait_for(lambda: "versioning" in server.done(f"GetBucketInfo?id={bucket}")["settings"])
    connection.sock.shutdown(socket.SHUT_RDWR)
    connection.close()
    wait_for(lambda: "versioning enabled" in server.last_change())


def test_oversized_names_are_refused_and_panic_no_node(server: Audited) -> None:
    bucket, long = server.bucket("names"), "n" * 70_000
    permissions = {"read": True, "write": True, "owner": True}
    for path, body in [
        ("RestoreObjects", {"bucketId": bucket, "at": "0s", "prefix": long}),
        ("RestoreObjects", {"bucketId": bucket, "at": "0s", "after": long}),
        ("RestoreObjects", {"bucket": long, "at": "0s"}),
        ("AllowBucketKey", {"bucketId": bucket, "accessKeyId": long, "permissions": permissions}),
        ("DenyBucketKey", [bucket, long, permissions]),
        ("RemoveBucketAlias", {"bucketId": bucket, "globalAlias": long}),
        ("CreateBucket", {"localAlias": {"accessKeyId": long, "alias": "abc"}}),
        (f"GetKeyInfo?id={long[:9000]}", None),
    ]:
        status, answer = server.call(path, body)
        assert status == 400 and "too long" in answer["message"] and len(answer["message"]) < 200, path[:20]
    assert "panicked" not in server.log.read_text()


@pytest.mark.parametrize(
    "words",
    [
        "storage --config /dev/zero",
        "gateway --config /dev/zero",
        "status --config /dev/zero",
        "--cluster /dev/zero status",
        "--admin-url https://127.0.0.1:{port} --ca-cert /dev/zero status",
    ],
)
def test_an_endless_file_is_refused(server: Audited, words: str) -> None:
    command, variables = server.command(*words.format(port=server.admin_port).split())
    limited = ["prlimit", f"--as={4 << 30}", *command]
    ended = subprocess.run(limited, env=variables, capture_output=True, text=True, timeout=60)
    assert ended.returncode > 0 and "/dev/zero" in ended.stderr and "larger than" in ended.stderr, ended.stderr


def test_no_answered_change_loses_its_event_with_its_gateway(own_cluster: Cluster) -> None:
    cluster = shares.start(own_cluster, storage=1, zones=1, gateways=1, replication=1)
    done(cluster, "CreateBucket", {"globalAlias": "by-admin"})
    cluster.client().put_bucket_acl(Bucket="dev", ACL="private")
    (gateway,) = cluster.processes("gateway")
    cluster.kill(gateway)
    cluster.restart(gateway)
    shares.eventually(lambda: cluster.ctl("events"))
    events = json.dumps(cluster.ctl("events"))
    assert "by-admin" in events and "PutBucketAcl" in events


def test_a_change_without_a_quorum_says_that_its_event_is_pending(own_cluster: Cluster) -> None:
    cluster = shares.start(own_cluster, gateways=1)
    nodes, admin = shares.members(cluster), cluster.info["admin"]
    for node in nodes[1:]:
        shares.stop(node)
    body = json.dumps({"variable": "scrub-tranquility", "value": "7"}).encode()
    request = urllib.request.Request(
        f"{admin['url']}/v2/SetWorkerVariable", body, {"Authorization": f"Bearer {admin['token']}"}
    )
    with urllib.request.urlopen(request, timeout=60) as answer:
        assert answer.headers["x-hayloft-event"] == "pending" and len(json.load(answer)["success"]) == 1
    shares.bring_back(cluster, nodes[1])
    wait_for(lambda: "set scrub-tranquility to 7" in json.dumps(call(cluster, "ListEvents")))
