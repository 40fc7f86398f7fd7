"""Reports of effective access, compared with what real requests are allowed."""

import fnmatch
import json
import secrets
from collections.abc import Iterator
from typing import Any

import boto3
import pytest
from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import ClientError
from conftest import Cluster
from test_admin import done
from test_commands import refusal, text

OBJECTS = ["top", "pub/a", "pub/a.jpg", "pub/secret/a", "home/guest/a", "home/other/a"]
ALL = "read, list, write, delete (key rights)"


def rule(effect: str, action: str, resource: str = "/*", **more: Any) -> dict[str, Any]:
    field = "NotResource" if resource.startswith("!") else "Resource"
    arn = "arn:aws:s3:::BUCKET" + resource.removeprefix("!")
    return {"Effect": effect, "Principal": "*", "Action": f"s3:{action}", field: arn, **more}


GUEST = {"AWS": "GUEST"}
FROM_LAN = {"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}}
BLOCK = {"RestrictPublicBuckets": True, "IgnorePublicAcls": True}
# The policy's statements, other settings, and the summaries for anonymous callers, a key without rights and a key with them.
CASES: dict[str, tuple[list[dict[str, Any]], dict[str, Any], str, str, str]] = {
    "private": ([], {}, "none", "none", ALL),
    "prefix": (
        [
            rule("Allow", "GetObject", "/pub/*"),
            rule("Allow", "ListBucket", "", Condition={"StringLike": {"s3:prefix": "pub/*"}}),
        ],
        {},
        "pub/*: read, list (policy)",
        "pub/*: read, list (policy)",
        ALL,
    ),
    "exception": (
        [rule("Allow", "GetObject", "/pub/*"), rule("Deny", "GetObject*", "/pub/secret/*")],
        {},
        "read pub/* except pub/secret/* (policy)",
        "read pub/* except pub/secret/* (policy)",
        "read except pub/secret/* (key rights); read K2V items, list, write, delete (key rights)",
    ),
    "several operations": (
        [rule("Allow", action, "/pub/*", Principal=GUEST) for action in ("GetObject", "PutObject", "DeleteObject")],
        {},
        "none",
        "pub/*: read, write, delete (policy)",
        ALL,
    ),
    "overlap": (
        [rule("Allow", "DeleteObject", "/pub/*"), rule("Deny", "DeleteObject*", "!/*.jpg")],
        {},
        "delete pub/*.jpg (policy)",
        "delete pub/*.jpg (policy)",
        "read, list, write (key rights); delete *.jpg (key rights)",
    ),
    "all but": ([rule("Allow", "GetObject", "!/home/*", Principal=GUEST)], {}, "none", "read except home/* (policy)", ALL),
    "allowed again": (
        [rule("Allow", "GetObject", "!/home/*"), rule("Allow", "GetObject", "/home/guest/*")],
        {},
        "read except home/* (policy); read home/guest/* (policy)",
        "read except home/* (policy); read home/guest/* (policy)",
        ALL,
    ),
    "variable": ([rule("Allow", "PutObject", "/home/${aws:username}/*")], {}, "none", "write home/guest/* (policy)", ALL),
    "condition": (
        [rule("Allow", "GetObject", Condition=FROM_LAN), rule("Deny", "PutObject", Condition=FROM_LAN)],
        {},
        "read depending on aws:SourceIp (policy)",
        "read depending on aws:SourceIp (policy)",
        "read, list, delete (key rights); write depending on aws:SourceIp (key rights)",
    ),
    "create only": (
        [rule("Allow", "PutObject", Principal=GUEST, Condition={"StringEquals": {"s3:if-none-match": "*"}})],
        {},
        "none",
        "write without overwriting (policy)",
        ALL,
    ),
    "versions": ([rule("Allow", "GetObjectVersion")], {}, "read versions (policy)", "read versions (policy)", ALL),
    "acl": ([], {"acl": {"Canned": "public-read-write"}}, "list, write, delete (ACL)", "list, write, delete (ACL)", ALL),
    "any key": ([], {"acl": {"Canned": "authenticated-read"}}, "none", "list (ACL)", ALL),
    "blocked": (
        [rule("Allow", "GetObject")],
        {"acl": {"Canned": "public-read"}, "publicAccessBlock": BLOCK},
        "none",
        "none",
        ALL,
    ),
}


@pytest.fixture(scope="module")
def guest(cluster: Cluster) -> Iterator[dict[str, Any]]:
    key = done(cluster, "CreateKey", {"name": "guest"})
    yield key
    done(cluster, f"DeleteKey?id={key['accessKeyId']}", {})


def client(cluster: Cluster, key: dict[str, Any] | None) -> Any:
    if key is None:
        return cluster.client(signature_version=UNSIGNED)
    credentials = {"aws_access_key_id": key["accessKeyId"], "aws_secret_access_key": key["secretAccessKey"]}
    config = Config(s3={"addressing_style": "path"})
    return boto3.client("s3", cluster.s3["region"], endpoint_url=cluster.s3["endpoints"][0], config=config, **credentials)


def is_allowed(s3: Any, operation: str, bucket: str, key: str) -> bool:
    try:
        match operation:
            case "read":
                s3.get_object(Bucket=bucket, Key=key)
            case "list":
                s3.list_objects_v2(Bucket=bucket, Prefix=key)
            case "write":
                s3.put_object(Bucket=bucket, Key=key, Body=b"")
            case _:
                s3.delete_object(Bucket=bucket, Key=key)
    except ClientError as error:
        return error.response["Error"]["Code"] != "AccessDenied"
    return True


def assert_truthful(s3: Any, access: dict[str, Any], bucket: str, operation: str) -> None:
    for key in OBJECTS:
        grants = [
            grant
            for grant in access["grants"]
            if grant["operation"] == operation
            and fnmatch.fnmatchcase(key, grant["objects"])
            and not any(fnmatch.fnmatchcase(key, pattern) for pattern in grant["except"])
        ]
        if any(grant["createOnly"] for grant in grants):
            assert [is_allowed(s3, operation, bucket, name) for name in (key, f"{key}-new")] == [False, True]
        elif not any(grant["conditions"] for grant in grants):
            assert is_allowed(s3, operation, bucket, key) == bool(grants), (operation, key, access["summary"])


@pytest.mark.parametrize("case", CASES)
def test_the_report_matches_real_requests(cluster: Cluster, s3: Any, bucket: str, guest: dict[str, Any], case: str) -> None:
    statements, settings, *summaries = CASES[case]
    for key in OBJECTS:
        s3.put_object(Bucket=bucket, Key=key, Body=b"")
    if statements:
        policy = json.dumps({"Version": "2012-10-17", "Statement": statements})
        s3.put_bucket_policy(Bucket=bucket, Policy=policy.replace("BUCKET", bucket).replace("GUEST", guest["accessKeyId"]))
    bucket_id = done(cluster, f"GetBucketInfo?globalAlias={bucket}")["id"]
    done(cluster, f"UpdateBucket?id={bucket_id}", {"settings": settings})
    access = done(cluster, f"GetBucketInfo?id={bucket_id}&access=true")["access"]
    keys = {key["accessKeyId"]: key for key in access["keys"]}
    reports = [access["anonymous"], keys.get(guest["accessKeyId"], access["otherKeys"]), keys[cluster.s3["access_key"]]]
    assert [report["summary"] for report in reports] == summaries
    [listed] = done(cluster, f"ListBuckets?access=true&ids={bucket_id}")
    assert access["public"] == listed["access"]["public"] == (summaries[0] != "none")
    of_key = done(cluster, f"GetKeyInfo?id={guest['accessKeyId']}&access=true")["access"]
    assert next((entry["summary"] for entry in of_key if entry["id"] == bucket_id), "none") == summaries[1]
    callers = [client(cluster, None), client(cluster, guest), s3]
    for operation in ("read", "list", "write", "delete"):
        for caller, report in zip(callers, reports, strict=True):
            assert_truthful(caller, report, bucket, operation)


def test_commands_show_public_buckets_and_keys_that_only_a_policy_names(cluster: Cluster, bucket: str) -> None:
    scanner = cluster.ctl("key", "create", f"scanner-{bucket}")["accessKeyId"]
    cluster.ctl("bucket", "allow", bucket, "--create", "--key", scanner)
    assert "write without overwriting (policy)" in line_with(text(cluster, "key", "info", scanner), bucket + " ")
    assert "public" not in line_with(text(cluster, "bucket", "list"), bucket)
    cluster.ctl("bucket", "publish", bucket)
    assert "public" in line_with(text(cluster, "bucket", "list"), bucket)
    info = text(cluster, "bucket", "info", bucket)
    assert "YES" in line_with(info, "Public:") and "read (policy)" in line_with(info, "(anonymous)")
    assert f"scanner-{bucket}" in line_with(info, "without overwriting")
    assert '"Effect": "Allow",\n' in info and '\\"' not in info, "the policy is printed as a document"


def line_with(output: str, word: str) -> str:
    return next(line for line in output.splitlines() if word in line)


def test_an_expired_key_has_no_access(cluster: Cluster, bucket: str) -> None:
    key = done(cluster, "CreateKey", {"name": secrets.token_hex(6)})["accessKeyId"]
    cluster.ctl("bucket", "allow", bucket, "--read", "--key", key)
    done(cluster, f"UpdateKey?id={key}", {"expiration": "2001-01-01T00:00:00Z"})
    [entry] = [entry for entry in cluster.ctl("bucket", "info", bucket)["access"]["keys"] if entry["accessKeyId"] == key]
    assert entry["grants"] == [] and "expired" in entry["summary"]


def test_a_long_policy_is_never_reported_as_private(cluster: Cluster, s3: Any, bucket: str) -> None:
    statements = [rule("Deny", "GetObject", f"/{n}/*") for n in range(80)] + [rule("Allow", "GetObject", "/pub/*")]
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": statements}).replace("BUCKET", bucket))
    access = cluster.ctl("bucket", "info", bucket)["access"]
    assert access["public"] and "depending on the object key" in access["anonymous"]["summary"]


def test_locked_buckets_are_marked(cluster: Cluster, s3: Any) -> None:
    name = f"locked-{secrets.token_hex(6)}"
    s3.create_bucket(Bucket=name, ObjectLockEnabledForBucket=True)
    assert cluster.ctl("bucket", "info", name)["access"]["labels"] == ["versioned", "locked"]


def test_a_denial_names_the_action_and_not_a_right_that_the_key_has(cluster: Cluster, s3: Any, bucket: str) -> None:
    s3.put_bucket_policy(
        Bucket=bucket, Policy=json.dumps({"Statement": [rule("Deny", "PutObject")]}).replace("BUCKET", bucket)
    )
    with pytest.raises(ClientError, match="s3:PutObject is not allowed"):
        s3.put_object(Bucket=bucket, Key="a", Body=b"")
    assert "k2v:InsertItem is not allowed" in refusal(cluster, "k2v", "insert", "a", "b", "c", "--bucket", bucket)
