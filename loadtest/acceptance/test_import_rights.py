"""`hayloft import` gives no key more than it had. These tests need no other store: they write its export or mock its API."""

import contextlib
import datetime
import http.server
import json
import pathlib
import secrets
import threading
import urllib.parse
from collections.abc import Iterator
from typing import Any

import boto3
import pytest
from botocore import UNSIGNED
from botocore.config import Config
from conftest import Cluster, wait_for
from old_stores import allowed_requests, allows, client, policy, statement

Json = dict[str, Any]
SECRET = "long-secret"
OBJECTS = ("a", "kid/a", "kid/private/a")


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("import"), storage=1, zones=1, gateways=1, replication=1).start()
    yield cluster
    cluster.stop()


class Export:
    """A MinIO export with one bucket. Its names are unique, so tests can share a cluster."""

    def __init__(self, home: Cluster, directory: pathlib.Path) -> None:
        self.home, self.directory, self.suffix = home, directory, secrets.token_hex(4)
        self.bucket = self.named("photos")
        self.iam: dict[str, Json] = {
            name: {} for name in ("users", "svcaccts", "groups", "policies", "user_mappings", "group_mappings")
        }
        (directory / self.bucket).mkdir()
        (directory / "iam-assets").mkdir()
        self.everything = statement("Allow", "s3:*", self.bucket, f"{self.bucket}/*")

    def named(self, name: str) -> str:
        return f"{name}-{self.suffix}"

    def user(self, name: str, *statements: Json, **fields: Any) -> str:
        key = self.named(name)
        self.iam["users"][key] = {"secretKey": SECRET, "status": "enabled", **fields}
        self.iam["policies"][key] = policy(*statements)
        self.iam["user_mappings"][key] = {"policy": key}
        return key

    def service(self, name: str, parent: str, /, *statements: Json, **fields: Any) -> str:
        own = policy(*statements) if statements else None
        defaults = {"secretKey": SECRET, "status": "on", "expiration": "1970-01-01T00:00:00Z", "sessionPolicy": own}
        self.iam["svcaccts"][self.named(name)] = {"parent": parent, **defaults, **fields}
        return self.named(name)

    def command(self) -> list[str]:
        for name, content in self.iam.items():
            (self.directory / "iam-assets" / f"{name}.json").write_text(json.dumps(content))
        return ["import", "minio", str(self.directory)]

    def run(self, *options: str) -> str:
        """Imports, adds objects, and returns what was left out. The dry run must have listed the same."""
        admin = self.user("admin", self.everything)
        planned = self.home.ctl(*self.command(), *options)
        assert self.home.ctl(*self.command(), *options, "--yes")["left"] == planned["left"]
        for name in OBJECTS:
            self.client(admin).put_object(Bucket=self.bucket, Key=name, Body=b"x")
        return "\n".join(planned["left"])

    def client(self, key: str, secret: str = SECRET) -> Any:
        return client({**self.home.s3, "access_key": key, "secret_key": secret})

    def readable(self, s3: Any) -> list[str]:
        return [name for name in OBJECTS if allows(s3.get_object, Bucket=self.bucket, Key=name)]

    def reads(self, key: str) -> list[str]:
        return self.readable(self.client(key))


@pytest.fixture
def export(home: Cluster, tmp_path: pathlib.Path) -> Export:
    return Export(home, tmp_path)


def test_inactive_and_unusable_keys_are_left_out(export: Export) -> None:
    parent = export.user("parent", export.everything)
    statuses = ("disabled", "Disabled ", "")
    keys = [export.user(f"user{i}", export.everything, status=status) for i, status in enumerate(statuses)]
    keys += [
        export.service("off", parent, status="off"),
        export.service("expired", parent, expiration="2020-01-01T00:00:00Z"),
        export.service("undated", parent, expiration="soon"),
        export.service("of-disabled", keys[0]),
        export.service("of-ldap", "uid=guest,dc=example,dc=org", export.everything),
        export.service("unreadable", parent, sessionPolicy="text"),
        export.user("misspelled", export.everything, {**export.everything, "Effect": "deny"}),
        export.user("odd-secret", export.everything, secretKey="line\nbreak"),
        export.user("in-group"),
    ]
    export.iam["groups"]["closed"] = {"status": "disabled", "members": [keys[-1]]}
    export.iam["group_mappings"]["closed"] = {"policy": "readwrite"}
    of_root = export.service("of-root", "root")
    assert of_root in str(export.home.ctl(*export.command())["left"])
    left = export.run("--root-user", "root")
    for key in keys:
        assert key in left and export.reads(key) == [], key
    assert export.reads(of_root) == list(OBJECTS)


def test_an_expiry_is_kept(export: Export) -> None:
    key = export.service("app", export.user("parent", export.everything), expiration="2099-01-01T02:00:00+02:00")
    export.run()
    expires = datetime.datetime.fromisoformat(export.home.ctl("key", "info", key)["expiration"])
    assert expires == datetime.datetime(2099, 1, 1, tzinfo=datetime.UTC)


def test_a_service_account_has_what_both_policies_allow(export: Export) -> None:
    bucket = export.bucket
    parent = export.user("parent", statement("Allow", "s3:GetObject", f"{bucket}/kid/*"))
    wider = export.service("wider", parent, statement("Allow", "s3:*", "*"))
    narrower = export.service("narrower", parent, statement("Allow", "s3:*", f"{bucket}/kid/private/*"))
    crossing = export.service("crossing", parent, statement("Allow", "s3:*", f"{bucket}/*a"))
    left = export.run()
    assert allowed_requests(export.client(wider), bucket, OBJECTS) == {"get kid/a", "get kid/private/a"}
    assert export.reads(narrower) == ["kid/private/a"]
    assert export.reads(crossing) == [] and crossing in left and wider not in left


def test_folders_and_single_actions_become_a_bucket_policy(export: Export) -> None:
    bucket = export.bucket
    listing = statement("Allow", "s3:ListBucket", bucket, Condition={"StringLike": {"s3:prefix": ["kid/*"]}})
    kid = export.user("kid", statement("Allow", "s3:GetObject", f"{bucket}/kid/*"), listing)
    camera = export.user("camera", statement("Allow", "s3:PutObject", f"{bucket}/*"))
    denied = export.user("denied", export.everything, statement("Deny", "s3:*", f"{bucket}/kid/private/*"))
    own = export.user("own", statement("Allow", "s3:*", f"{bucket}/${{aws:username}}/*"))
    app = export.service("app", own, name="kid")
    left = export.run()
    assert allowed_requests(export.client(kid), bucket, OBJECTS) == {"get kid/a", "get kid/private/a", "list kid/"}
    assert allowed_requests(export.client(camera), bucket, OBJECTS) == {f"put {name}" for name in OBJECTS}
    assert not allows(export.client(camera).put_object_acl, Bucket=bucket, Key="a", ACL="public-read")
    assert export.reads(denied) == ["a", "kid/a"]
    assert not allows(export.client(denied).delete_bucket_policy, Bucket=bucket) and denied in left
    assert export.reads(app) == [] and allows(export.client(app).put_object, Bucket=bucket, Key=f"{own}/a")
    assert kid not in left and camera not in left


def test_what_cannot_be_expressed_narrows_access(export: Export) -> None:
    bucket, unknown = export.bucket, {"StringEquals": {"jwt:groups": ["staff"]}}
    expected = {
        export.user("allow-if", {**export.everything, "Condition": unknown}): [],
        export.user("deny-if", export.everything, statement("Deny", "s3:*", f"{bucket}/kid/*", Condition=unknown)): ["a"],
        export.user("variable", export.everything, statement("Deny", "s3:*", f"{bucket}/kid/${{jwt:sub}}/*")): ["a"],
        export.user("not", {"Effect": "Allow", "Action": "s3:*", "NotResource": f"arn:aws:s3:::{bucket}/kid/*"}): [],
        export.user("no+principal", statement("Allow", "s3:GetObject", f"{bucket}/kid/*")): [],
    }
    left = export.run()
    for key, readable in expected.items():
        assert key in left and export.reads(key) == readable, key


def test_a_bucket_policy_applies_to_anonymous_callers_only(export: Export) -> None:
    bucket, named = export.bucket, export.user("named")
    document = policy(
        statement("Allow", "s3:GetObject", f"{bucket}/kid/*", Principal={"AWS": ["*"]}),
        statement("Deny", "s3:GetObject", f"{bucket}/kid/private/*", Principal="*"),
        statement("Allow", "s3:GetObject", f"{bucket}/*", Principal={"AWS": [named]}),
    )
    (export.directory / bucket / "policy.json").write_text(json.dumps(document))
    assert "named principals" in export.run()
    anonymous = boto3.client("s3", endpoint_url=export.home.s3["endpoints"][0], config=Config(signature_version=UNSIGNED))
    assert export.readable(anonymous) == ["kid/a"]
    assert export.reads(named) == [] and export.reads(export.named("admin")) == list(OBJECTS)


def test_a_repeated_import_keeps_statements_added_here(export: Export) -> None:
    kid = export.user("kid", statement("Allow", "s3:GetObject", f"{export.bucket}/kid/*"))
    export.run()
    admin = export.client(export.named("admin"))
    document = json.loads(admin.get_bucket_policy(Bucket=export.bucket)["Policy"])
    document["Statement"].append(statement("Deny", "s3:GetObject", f"{export.bucket}/kid/private/*", Principal="*"))
    admin.put_bucket_policy(Bucket=export.bucket, Policy=json.dumps(document))
    export.home.ctl(*export.command(), "--yes")
    assert export.reads(kid) == ["kid/a"]
    assert len(json.loads(admin.get_bucket_policy(Bucket=export.bucket)["Policy"])["Statement"]) == 2


def test_keys_and_buckets_that_exist_here_are_not_merged(export: Export) -> None:
    key = export.user("anna")
    (export.directory / export.bucket).rmdir()
    export.home.ctl(*export.command(), "--yes")
    (export.directory / export.bucket).mkdir()
    export.home.client().create_bucket(Bucket=export.bucket)
    export.home.client().put_object(Bucket=export.bucket, Key="a", Body=b"x")
    export.user("anna", export.everything, secretKey="another-secret")
    ben = export.user("ben", export.everything)
    refused = export.home.ctl(*export.command(), "--yes", check=False)
    assert refused.returncode != 0 and "--into-existing" in refused.stderr and export.reads(ben) == []
    assert "another secret" in export.run("--into-existing")
    assert export.reads(key) == [] and export.reads(ben) == list(OBJECTS)


@contextlib.contextmanager
def serving(answers: dict[str, Any]) -> Iterator[str]:
    """Answers a GET with the entry for the end of its path and its `id`, or with 403."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            url = urllib.parse.urlsplit(self.path)
            name = " ".join([url.path.strip("/").split("/")[-1], *urllib.parse.parse_qs(url.query).get("id", [])])
            body = json.dumps(answers.get(name)).encode()
            self.send_response(200 if name in answers else 403)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def test_the_dry_run_tries_the_key_that_would_fill(export: Export) -> None:
    export.user("denied", export.everything, statement("Deny", "s3:GetObject", f"{export.bucket}/kid/*"))
    export.iam["user_mappings"][export.user("viewer")] = {"policy": "readonly"}
    with serving({export.bucket: "listing"}) as accepting, serving({}) as refusing:

        def left(url: str) -> str:
            return str(export.home.ctl(*export.command(), "--fill-from", url)["left"])

        assert "is not filled: no imported key may list it" in left(accepting)
        reader = export.user("reader", statement("Allow", "s3:GetObject s3:ListBucket", "*"))
        assert "is not filled" not in left(accepting)
        assert f"with the key {reader} failed" in left(refusing)


def test_garage_keys_keep_their_own_buckets_and_limits(export: Export) -> None:
    one, two, gone, writer, owner = (export.named(name) for name in ("one", "two", "gone", "writer", "owner"))
    expires = "2099-01-01T00:00:00.000Z"

    def grant(key: str, rights: str, *local: str) -> Json:
        permissions = {right: right in rights for right in ("read", "write", "owner")}
        return {"accessKeyId": key, "name": key, "permissions": permissions, "bucketLocalAliases": local}

    shared = [grant(one, "read write"), grant(gone, "read", "old"), grant(writer, "write"), grant(owner, "owner")]
    buckets = {
        secrets.token_hex(32): {"globalAliases": [], "keys": [grant(one, "read write owner", "backup")]},
        secrets.token_hex(32): {"globalAliases": [], "keys": [grant(two, "read write owner", "backup")]},
        secrets.token_hex(32): {"globalAliases": [export.bucket], "keys": shared},
    }
    keys = [{"id": key, "name": key, "expired": key == gone} for key in (one, two, gone, writer, owner)]
    answers: Json = {"ListKeys": keys, "ListBuckets": [{"id": bucket} for bucket in buckets]}
    answers |= {f"GetBucketInfo {bucket}": info for bucket, info in buckets.items()}
    for key in (one, two, writer, owner):
        info = {"accessKeyId": key, "name": key, "secretAccessKey": SECRET, "expiration": expires}
        answers[f"GetKeyInfo {key}"] = {**info, "permissions": {"createBucket": False}}
    token = export.directory / "token"
    token.write_text("token")
    token.chmod(0o600)
    with serving(answers) as url:
        for _ in range(2):
            left = str(export.home.ctl("import", "garage", "--url", url, "--token-file", str(token), "--yes")["left"])
    assert gone in left and owner in left
    for key in (one, two):
        wait_for(lambda key=key: allows(export.client(key).put_object, Bucket="backup", Key=key))
    for key in (one, two):
        assert [entry["Key"] for entry in export.client(key).list_objects_v2(Bucket="backup")["Contents"]] == [key]
    assert export.home.ctl("key", "info", one)["expiration"].startswith("2099-01-01")
    export.client(writer).put_object(Bucket=export.bucket, Key="a")
    assert not allows(export.client(writer).put_object_acl, Bucket=export.bucket, Key="a", ACL="public-read")
    assert not allows(export.client(owner).put_bucket_acl, Bucket=export.bucket, ACL="public-read")
