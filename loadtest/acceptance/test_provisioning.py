"""Provision files: `hayloft apply`, `hayloft dump`, and what a server's start applies."""

import json
import pathlib
import subprocess
from typing import Any

import pytest
from conftest import BIN, Cluster
from test_server import NewServer, Server, new_server  # noqa: F401

TRUST = """[[key.trust]]
issuer = "cluster"
audience = "hayloft"
subject = "system:serviceaccount:shop:*"
jwks = '{"keys": [{"kty": "RSA"}]}'
"""
POLICY = {
    "Version": "2012-10-17",
    "Statement": [{"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::site/é/*"}],
}
FILE = f"""[[key]]
id = "shop"
{TRUST}
[[key]]
id = "restic"
name = "Anna's \\"laptop\\""
secret = "a8Jq2LmZ0xT5vB7nC4dE"
expires = 2099-01-01
create_buckets = true

[[bucket]]
name = "site"
aliases = ["www.example.org"]
write = ["shop"]
max_size = "1.5GB"
policy = '{json.dumps(POLICY)}'
settings.website.IndexDocument.Suffix = "index.html"

[[bucket.lifecycle]]
ID = "old"
Filter.Prefix = "tmp/"
Expiration.Days = 7

[[bucket.cors]]
AllowedOrigins = ["*"]
AllowedMethods = ["GET"]

[[bucket]]
name = "backups"
protect = "4w"
write = ["restic"]

[[bucket]]
grant = [{{ key = "restic", write = true, local_aliases = ["drop"] }}]
max_objects = 5
"""


def text_of(cluster: Cluster, *words: str, given: str = "", code: int = 0) -> str:
    done = subprocess.run([BIN / "hayloft", "--cluster", cluster.file, *words], input=given, capture_output=True, text=True)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stderr if code else done.stdout


def apply(cluster: Cluster, text: str, *options: str, code: int = 0) -> str:
    return text_of(cluster, "apply", "-", *options, given=text, code=code)


def access(cluster: Cluster) -> Any:
    """Each key's effective access, and each bucket's settings, without the IDs of buckets."""
    keys = {key["id"]: cluster.ctl("key", "info", key["id"]) for key in cluster.ctl("key", "list")}
    buckets = [cluster.ctl("bucket", "info", bucket["id"]) for bucket in cluster.ctl("bucket", "list")]
    for bucket in buckets:
        if policy := bucket.get("settings", {}).get("policy"):
            policy["Policy"] = json.loads(policy["Policy"])
    return (
        {
            name: [sorted(json.dumps(each | {"id": 0}) for each in key["access"]), key["trusts"], key["name"]]
            for name, key in keys.items()
        },
        sorted(
            json.dumps([bucket["globalAliases"], bucket.get("settings"), bucket["quotas"], bucket["keys"]], sort_keys=True)
            for bucket in buckets
        ),
    )


@pytest.fixture
def small(tmp_path: pathlib.Path) -> Any:
    clusters: list[Cluster] = []

    def start() -> Cluster:
        (tmp_path / str(len(clusters))).mkdir()
        clusters.append(Cluster(tmp_path / str(len(clusters)), storage=1, zones=1, gateways=1, replication=1).start())
        return clusters[-1]

    yield start
    for cluster in clusters:
        cluster.stop()


def test_a_file_is_applied_once_and_revokes_only_on_request(small: Any) -> None:
    cluster = small()
    before = access(cluster)
    assert 'WILL DELETE DATA: the rule "old"' in apply(cluster, FILE, "--dry-run") and access(cluster) == before
    assert "a8Jq2" not in apply(cluster, FILE)
    events = cluster.ctl("events")
    assert (
        "No changes" in apply(cluster, "\ufeff" + FILE.replace("\n", "\r\n"), "--revoke") and cluster.ctl("events") == events
    )
    site = cluster.ctl("bucket", "info", "www.example.org")
    assert site["quotas"]["maxSize"] == 1_500_000_000 and site["lifecycleRules"][0]["Expiration"] == {"Days": 7}
    assert cluster.ctl("key", "info", "restic", "--show-secret")["secretAccessKey"] == "a8Jq2LmZ0xT5vB7nC4dE"

    applied = access(cluster)
    less = (
        FILE.replace('write = ["shop"]', 'read = ["shop"]')
        .replace(TRUST, "generate_secret = true\n")
        .partition("[[bucket.cors]]")[0]
    )
    assert "unless you add --revoke" in apply(cluster, less) and access(cluster) == applied
    assert "Applied 3 changes" in apply(cluster, less, "--revoke")
    shop = cluster.ctl("key", "info", "shop")
    assert shop["trusts"] == [] and shop["buckets"][0]["permissions"] == {"read": True, "write": False, "owner": False}
    assert cluster.ctl("bucket", "info", "backups")["keys"]


def test_a_file_with_an_error_changes_nothing_and_names_its_line(home: Cluster) -> None:
    before = access(home)
    for right, wrong, cause in [
        ('write = ["restic"]', 'write = ["rustic"]', "no key with the ID"),
        ('name = "backups"', 'name = "Backups"', "lower-case"),
        ('name = "backups"', 'name = "www.example.org"', "another bucket"),
        ('protect = "4w"', 'protect = "36h"', "whole days"),
        ('protect = "4w"', 'protection = "4w"', "unknown field"),
        ('max_size = "1.5GB"', 'max_size = "lots"', "size"),
        ("expires = 2099-01-01", "expires = 30", "date"),
        (f"policy = '{json.dumps(POLICY)}'", f"policy = '{json.dumps(POLICY).replace('site', 'other')}'", "policy"),
        (f"policy = '{json.dumps(POLICY)}'", 'policy_file = "missing.json"', "cannot read"),
        ('[[bucket.lifecycle]]\nID = "old"', '[[bucket.lifecycle]]\nName = "old"', "Name"),
        ('[[bucket.lifecycle]]\nID = "old"\nFilter.Prefix = "tmp/"', "[[bucket.lifecycle]]", "no Filter"),
        ("[[bucket.cors]]", "[bucket.cors]", "double brackets"),
        (TRUST, TRUST.replace("shop:*", "*"), "allow_wide"),
    ]:
        line = FILE[: FILE.index(right)].count("\n") + 1
        error = apply(home, FILE.replace(right, wrong), code=1)
        assert f"line {line}" in error and cause in error, (wrong, error)
    assert access(home) == before


def test_a_restriction_or_the_end_of_a_protection_needs_a_request(small: Any) -> None:
    home = small()
    apply(home, FILE)
    before = access(home)
    for text in [
        '[[bucket]]\nname = "site"\nanonymous = "none"',
        '[[bucket]]\nname = "site"\ngrant = [{ key = "shop", read = true, write = false }]',
        '[[key]]\nid = "restic"\ngenerate_secret = true\ncreate_buckets = false',
        '[[bucket]]\nname = "backups"\nanonymous = "download"',
    ]:
        assert "add --revoke" in apply(home, text, code=1)
    assert "ENDS PROTECTION" in apply(home, '[[bucket]]\nname = "backups"', "--revoke", "--dry-run")
    assert access(home) == before
    key = home.ctl("key", "create", "gallery")["accessKeyId"]
    for text in ['[[key]]\nid = "gallery"\ngenerate_secret = true', '[[bucket]]\nname = "site"\nread = ["gallery"]']:
        assert key in apply(home, text, code=1)


def test_a_dump_gives_an_empty_cluster_the_same_access(small: Any) -> None:
    first, second = small(), small()
    apply(first, FILE)
    s3 = first.client()
    s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    s3.create_bucket(Bucket="shared", ObjectOwnership="ObjectWriter")
    s3.put_bucket_acl(Bucket="shared", ACL="public-read")
    s3.put_bucket_versioning(Bucket="shared", VersioningConfiguration={"Status": "Suspended"})
    s3.put_bucket_tagging(Bucket="shared", Tagging={"TagSet": [{"Key": "a b", "Value": ""}]})
    first.ctl("key", "rename", "shop", "\u202e'''\x1b\\")
    dump = text_of(first, "dump")
    assert "a8Jq2" not in dump and first.s3["secret_key"] not in dump and 'protect = "28d"' in dump
    assert "No changes" in apply(first, dump, "--revoke")

    second.ctl("bucket", "delete", second.s3["bucket"], "--yes")
    second.ctl("key", "delete", second.s3["access_key"], "--yes")
    apply(second, dump)
    assert access(second) == access(first) and text_of(second, "dump") == dump


def test_a_start_applies_only_what_has_changed(new_server: NewServer, tmp_path: pathlib.Path) -> None:  # noqa: F811
    def start(server: Server, text: str, **variables: str) -> Any:
        server.stop()
        (tmp_path / "hayloft.toml").write_text(text)
        server.start(HAYLOFT_PROVISION_FILE=str(tmp_path / "hayloft.toml"), **variables).ready()
        return json.loads(server.run("--json", "key", "trust", "list"))

    paris = new_server()
    (trust,) = start(paris, FILE, HAYLOFT_PUBLIC_ADDRESS=paris.rpc)
    assert "No changes" in paris.run("apply", str(tmp_path / "hayloft.toml"), "--revoke")
    paris.run("key", "trust", "remove", trust["id"])
    assert start(paris, FILE.replace("Days = 7", "Days = 9")) == []
    assert json.loads(paris.run("--json", "bucket", "info", "site"))["lifecycleRules"][0]["Expiration"] == {"Days": 9}
    assert "trust differs from the provision file" in " ".join(paris.run("status").split())

    lyon = new_server("lyon")
    assert (
        start(lyon, FILE, HAYLOFT_JOIN_TOKEN=json.loads(paris.run("--json", "invite", "lyon", "--gateway"))["token"]) == []
    )
    assert start(lyon, FILE) == []
    assert json.loads(paris.run("--json", "bucket", "info", "site"))["lifecycleRules"][0]["Expiration"] == {"Days": 9}
    assert len(start(lyon, FILE.replace("shop:*", "shop:web"))) == 1
