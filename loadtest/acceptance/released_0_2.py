"""The rows and records that release 0.2 added: writing them, reading them, and checking that they still take effect.

The archive is read years later, so nothing in it may expire or become due.
"""

import contextlib
import datetime
import errno
import hashlib
import json
import os
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from botocore.exceptions import ClientError
from conftest import wait_for
from hostile_store import HostileStore, error
from k2v_http import K2V, b64
from released_home import Home, pattern
from test_admin import call, done

FAR_FUTURE = datetime.datetime(2120, 1, 1, tzinfo=datetime.UTC)
CENTURY_IN_DAYS = 36_500
# The archive contains the origin's address, so the port is fixed. It is below those of `free_port`.
ORIGIN_PORT = 11_902
ORIGIN_OBJECTS = {name: pattern(20_000, seed) for seed, name in enumerate(["deleted", "fetched", "pending", "replaced"])}
VERSIONED = ["versions", "suspended", "locked", "protected"]
OPEN_UPLOAD = {"Bucket": "versions", "Key": "open"}
LAST_OBJECT = {"Bucket": "last", "Key": "before the crash"}
SITE_SETTINGS: dict[str, dict[str, Any]] = {
    "bucket_ownership_controls": {"OwnershipControls": {"Rules": [{"ObjectOwnership": "ObjectWriter"}]}},
    "public_access_block": {"PublicAccessBlockConfiguration": {"BlockPublicAcls": False, "BlockPublicPolicy": False}},
    "bucket_acl": {"ACL": "authenticated-read"},
    "bucket_tagging": {"Tagging": {"TagSet": [{"Key": "team", "Value": "web"}]}},
    "bucket_request_payment": {"RequestPaymentConfiguration": {"Payer": "BucketOwner"}},
    "bucket_accelerate_configuration": {"AccelerateConfiguration": {"Status": "Suspended"}},
    "bucket_cors": {
        "CORSConfiguration": {"CORSRules": [{"AllowedMethods": ["GET"], "AllowedOrigins": ["*"], "MaxAgeSeconds": 60}]}
    },
    "bucket_website": {
        "WebsiteConfiguration": {
            "IndexDocument": {"Suffix": "index.html"},
            "ErrorDocument": {"Key": "404.html"},
            "RoutingRules": [{"Condition": {"KeyPrefixEquals": "old/"}, "Redirect": {"ReplaceKeyPrefixWith": "new/"}}],
        }
    },
    "bucket_lifecycle_configuration": {
        "LifecycleConfiguration": {
            "Rules": [
                {
                    "ID": "logs",
                    "Status": "Enabled",
                    "Filter": {"Prefix": "logs/"},
                    "Expiration": {"Days": 30},
                    "NoncurrentVersionExpiration": {"NoncurrentDays": 7},
                    "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1},
                }
            ]
        }
    },
    "bucket_policy": {
        "Policy": json.dumps(
            {
                "Version": "2012-10-17",
                "Statement": [
                    {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::site/pub/*"},
                    {"Effect": "Deny", "Principal": "*", "Action": "s3:DeleteObject", "Resource": "arn:aws:s3:::site/*"},
                ],
            }
        )
    },
}


@contextlib.contextmanager
def origin_store() -> Iterator[HostileStore]:
    """The origin of the bucket `moving`. It refuses the object `pending`, so the migration stays unfinished."""
    deadline = time.monotonic() + 300
    while True:
        try:
            store = HostileStore(ORIGIN_PORT)
            break
        except OSError as failure:
            # Another run of this test has the port.
            if failure.errno != errno.EADDRINUSE or time.monotonic() > deadline:
                raise
            time.sleep(0.5)
    store.objects, store.modified = dict(ORIGIN_OBJECTS), 1_700_000_000
    store.intercept = lambda request: error(403, "AccessDenied") if request.key == "pending" else None
    try:
        yield store
    finally:
        store.shutdown()
        store.server_close()


def create_bucket(home: Home, name: str) -> None:
    home.ctl("bucket", "create", name)
    home.ctl("bucket", "allow", name, "--read", "--write", "--owner", "--key", "reader")


def set_versioning(s3: Any, bucket: str, status: str) -> None:
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})


def fill_versions(home: Home) -> None:
    s3, document = home.client(), {"Bucket": "versions", "Key": "document"}
    s3.put_object(**document, Body=b"before versioning")
    set_versioning(s3, "versions", "Enabled")
    first = s3.put_object(**document, Body=pattern(150_000, 200), Tagging="state=draft")["VersionId"]
    s3.put_object(Bucket="versions", Key="deleted", Body=pattern(30_000, 201))
    home.ctl("bucket", "snapshot", "versions", "early")
    removed = s3.put_object(**document, Body=b"removed")["VersionId"]
    s3.put_object(**document, Body=b"latest", ChecksumAlgorithm="CRC32C")
    s3.delete_object(**document, VersionId=removed)
    s3.put_object_tagging(**document, VersionId=first, Tagging={"TagSet": [{"Key": "state", "Value": "final é"}]})
    s3.delete_object(Bucket="versions", Key="deleted")
    s3.copy_object(Bucket="versions", Key="copy", CopySource=document | {"VersionId": first})
    upload = s3.create_multipart_upload(**OPEN_UPLOAD, Tagging="in=parts", ChecksumAlgorithm="SHA256")["UploadId"]
    s3.upload_part(**OPEN_UPLOAD, UploadId=upload, PartNumber=1, Body=pattern(70_000, 202), ChecksumAlgorithm="SHA256")
    set_versioning(s3, "suspended", "Enabled")
    s3.put_object(Bucket="suspended", Key="key", Body=b"versioned")
    set_versioning(s3, "suspended", "Suspended")
    s3.put_object(Bucket="suspended", Key="key", Body=b"null version")
    s3.delete_object(Bucket="suspended", Key="null marker")


def fill_locks(home: Home) -> None:
    s3 = home.client()
    set_versioning(s3, "locked", "Enabled")
    s3.put_object_lock_configuration(Bucket="locked", ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
    s3.put_object(Bucket="locked", Key="held", Body=b"held", ObjectLockLegalHoldStatus="ON")
    s3.put_object(
        Bucket="locked", Key="fixed", Body=b"fixed", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=FAR_FUTURE
    )
    rule = {"DefaultRetention": {"Mode": "GOVERNANCE", "Years": 90}}
    s3.put_object_lock_configuration(Bucket="locked", ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule})
    s3.put_object(Bucket="locked", Key="by default", Body=b"by default")


def fill_site(home: Home) -> None:
    s3 = home.client()
    for name, arguments in SITE_SETTINGS.items():
        getattr(s3, f"put_{name}")(Bucket="site", **arguments)
    s3.put_object(Bucket="site", Key="pub/index.html", Body=b"by policy", WebsiteRedirectLocation="/elsewhere")
    s3.put_object(Bucket="site", Key="shared", Body=b"by ACL", ACL="public-read")
    s3.put_object(Bucket="site", Key="private", Body=b"private", Tagging="a=1&b=2")
    items = [{"pk": "mail", "sk": str(n), "ct": None, "v": b64(f"message {n}")} for n in range(3)]
    assert K2V(home, "site").insert_batch(items).status == 204


def fill_from_origin(home: Home, origin: HostileStore) -> None:
    s3 = home.client()
    os.environ["HAYLOFT_OTHER_SECRET"] = "secret"
    home.ctl("bucket", "origin", "set", "moving", *origin.options)
    wait_for(lambda: home.ctl("bucket", "origin", "status", "moving")["objects"] == len(ORIGIN_OBJECTS) - 1)
    s3.delete_object(Bucket="moving", Key="deleted")
    s3.put_object(Bucket="moving", Key="replaced", Body=b"written here")


def fill(home: Home, origin: HostileStore) -> dict[str, Any]:
    """Writes something of every kind. Returns the credentials that it created."""
    for bucket in ["versions", "suspended", "locked", "site", "moving", "last"]:
        create_bucket(home, bucket)
    fill_versions(home)
    fill_locks(home)
    fill_site(home)
    fill_from_origin(home, origin)
    backup = home.ctl("bucket", "create", "protected", "--protect", "30d")["key"]
    home.ctl("bucket", "allow", "protected", "--read", "--owner", "--key", "reader")
    home.client(backup).put_object(Bucket="protected", Key="dump", Body=b"backup")
    home.ctl("key", "create", "expiring", "--expires-in", str(CENTURY_IN_DAYS), "--allow-create-bucket")
    token = done(home, "CreateAdminToken", {"name": "viewer", "scope": ["ListBuckets"]})["secretToken"]
    return {"backup": backup, "token": token}


def write_and_crash(home: Home) -> None:
    """Kills the daemons right after a put, so that the next release has to replay this one's journal and redo records."""
    home.client().put_object(**LAST_OBJECT, Body=pattern(30_000, 203))
    home.crash()


def answer(operation: Callable[..., Any], **arguments: Any) -> Any:
    """An operation's result or error code, as JSON."""
    try:
        result = operation(**arguments)
    except ClientError as failure:
        return failure.response["Error"]["Code"]
    del result["ResponseMetadata"]
    if "Grants" in result:
        # S3 promises no order.
        result["Grants"].sort(key=lambda grant: (grant["Permission"], grant["Grantee"]["Type"]))
    if "Body" in result:
        result["Body"] = hashlib.sha256(result["Body"].read()).hexdigest()
    return json.loads(json.dumps(result, default=lambda date: date.astimezone(datetime.UTC).isoformat()))


def look(home: Home) -> dict[str, Any]:
    """All that a client can see of it, without what changes by itself."""
    s3, seen = home.client(), dict[str, Any]()
    for bucket in [*VERSIONED, "site"]:
        seen[f"bucket {bucket}"] = home.ctl("bucket", "info", bucket)
        listing = seen[f"versions {bucket}"] = answer(s3.list_object_versions, Bucket=bucket)
        for version in listing["Versions"]:
            target = {"Bucket": bucket, "Key": version["Key"], "VersionId": version["VersionId"]}
            reads = [s3.get_object, s3.get_object_tagging, s3.get_object_acl]
            seen[f"version {bucket}/{version['Key']} {version['VersionId']}"] = [answer(read, **target) for read in reads]
    for bucket in VERSIONED:
        seen[f"versioning {bucket}"] = answer(s3.get_bucket_versioning, Bucket=bucket)
    for name in SITE_SETTINGS:
        seen[name] = answer(getattr(s3, f"get_{name}"), Bucket="site")
    seen["object lock"] = answer(s3.get_object_lock_configuration, Bucket="locked")
    seen["snapshots"] = home.ctl("bucket", "snapshot", "list", "versions")
    for bucket, keys in [
        ("versions_early", ["document", "deleted", "copy"]),
        ("moving", ["deleted", "fetched", "replaced"]),
    ]:
        seen[f"objects {bucket}"] = [answer(s3.get_object, Bucket=bucket, Key=key) for key in keys]
        seen[f"keys {bucket}"] = [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket)["Contents"]]
    status = home.ctl("bucket", "origin", "status", "moving")
    seen["origin"] = [status["origin"], status["filled"]]
    (upload,) = s3.list_multipart_uploads(Bucket="versions")["Uploads"]
    seen["parts"] = answer(s3.list_parts, **OPEN_UPLOAD, UploadId=upload["UploadId"])
    k2v = K2V(home, "site")
    seen["item index"] = k2v.index().json
    seen["items"] = k2v.search([{"partitionKey": "mail"}]).json
    seen["admin tokens"] = [token for token in done(home, "ListAdminTokens") if token["name"] == "viewer"]
    return seen


def anonymous_status(home: Home, path: str) -> int:
    try:
        with urllib.request.urlopen(f"{home.s3['endpoints'][0]}/{path}", timeout=30) as response:
            return int(response.status)
    except urllib.error.HTTPError as failure:
        return failure.code


def check_rules_still_apply(home: Home, credentials: dict[str, Any]) -> None:
    """Locks, snapshots, policies, ACLs and scopes are enforced, not just shown."""
    s3, backup = home.client(), home.client(credentials["backup"])
    for client, bucket, key in [(s3, "locked", ""), (s3, "versions", "deleted"), (backup, "protected", "dump")]:
        for version in s3.list_object_versions(Bucket=bucket, Prefix=key)["Versions"]:
            with pytest.raises(ClientError, match="AccessDenied"):
                client.delete_object(Bucket=bucket, Key=version["Key"], VersionId=version["VersionId"])
    assert [anonymous_status(home, f"site/{key}") for key in ["pub/index.html", "shared", "private"]] == [200, 200, 403]
    assert answer(s3.delete_object, Bucket="site", Key="private") == "AccessDenied"
    assert [call(home, path, token=credentials["token"])[0] for path in ["ListBuckets", "ListKeys"]] == [200, 403]


def check_work_continues(home: Home, origin: HostileStore) -> None:
    """What the release left unfinished can be finished."""
    s3 = home.client()
    assert s3.get_object(**LAST_OBJECT)["Body"].read() == pattern(30_000, 203)
    (upload,) = s3.list_multipart_uploads(Bucket="versions")["Uploads"]
    target = OPEN_UPLOAD | {"UploadId": upload["UploadId"]}
    parts = [
        {name: part[name] for name in ["PartNumber", "ETag", "ChecksumSHA256"]} for part in s3.list_parts(**target)["Parts"]
    ]
    s3.complete_multipart_upload(**target, MultipartUpload={"Parts": parts})
    assert s3.get_object(**OPEN_UPLOAD)["Body"].read() == pattern(70_000, 202)
    assert s3.get_object_tagging(**OPEN_UPLOAD)["TagSet"] == [{"Key": "in", "Value": "parts"}]
    (marker,) = s3.list_object_versions(Bucket="versions", Prefix="deleted")["DeleteMarkers"]
    s3.delete_object(Bucket="versions", Key="deleted", VersionId=marker["VersionId"])
    assert s3.get_object(Bucket="versions", Key="deleted")["Body"].read() == pattern(30_000, 201)
    origin.intercept = lambda _: None
    wait_for(lambda: home.ctl("bucket", "origin", "status", "moving")["filled"], timeout=120)
    origin.objects.clear()
    assert s3.get_object(Bucket="moving", Key="pending")["Body"].read() == ORIGIN_OBJECTS["pending"]
    assert s3.get_object(Bucket="moving", Key="replaced")["Body"].read() == b"written here"
    assert answer(s3.get_object, Bucket="moving", Key="deleted") == "NoSuchKey"
