"""S3's own model, which botocore carries, against the gateway: every operation and header that it names is honoured or
refused by name. A new version of botocore that knows more makes these tests say what to decide."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import botocore.session
import pytest
from botocore.model import OperationModel
from conftest import Cluster
from test_malformed import send, sign

MODEL = botocore.session.get_session().get_service_model("s3")

HAVE = """
ListBuckets CreateBucket HeadBucket DeleteBucket GetBucketLocation GetBucketVersioning GetBucketAcl ListObjects ListObjectsV2
ListMultipartUploads DeleteObjects GetObject HeadObject GetObjectAcl GetObjectAttributes PutObject CopyObject DeleteObject
CreateMultipartUpload UploadPart UploadPartCopy ListParts CompleteMultipartUpload AbortMultipartUpload
ListObjectVersions GetObjectTagging DeleteObjectTagging
GetBucketTagging PutBucketTagging DeleteBucketTagging GetBucketRequestPayment PutBucketRequestPayment
GetBucketAccelerateConfiguration PutBucketAccelerateConfiguration GetBucketCors PutBucketCors DeleteBucketCors
GetBucketOwnershipControls PutBucketOwnershipControls DeleteBucketOwnershipControls PutBucketAcl PutObjectAcl
GetBucketPolicy PutBucketPolicy DeleteBucketPolicy GetBucketPolicyStatus
GetPublicAccessBlock PutPublicAccessBlock DeletePublicAccessBlock GetBucketWebsite PutBucketWebsite DeleteBucketWebsite
GetBucketEncryption PutBucketEncryption DeleteBucketEncryption
PutBucketVersioning PutObjectTagging GetObjectLockConfiguration PutObjectLockConfiguration
GetObjectRetention PutObjectRetention GetObjectLegalHold PutObjectLegalHold
GetBucketLifecycle PutBucketLifecycle GetBucketLifecycleConfiguration PutBucketLifecycleConfiguration DeleteBucketLifecycle
GetBucketNotification PutBucketNotification GetBucketNotificationConfiguration PutBucketNotificationConfiguration
GetBucketReplication PutBucketReplication DeleteBucketReplication
""".split()

# Settings that are never set: reading them is answered in S3's words.
NEVER_SET = ["GetBucketLogging"]

# Headers that are honoured, or ask for nothing, wherever the model names them; with such a value.
ACCEPTED = {
    **dict.fromkeys(["cache-control", "content-disposition", "content-encoding", "content-language", "content-type"], "a"),
    **dict.fromkeys(["expires", "if-modified-since", "if-unmodified-since"], "Wed, 21 Oct 2037 07:28:00 GMT"),
    **dict.fromkeys(["if-match", "if-none-match"], "*"),
    **dict.fromkeys([f"x-amz-checksum-{kind}" for kind in ("crc32", "crc32c", "crc64nvme", "sha1", "sha256")], "AAAAAA=="),
    **dict.fromkeys(["x-amz-metadata-directive", "x-amz-tagging-directive", "x-amz-object-annotation-directive"], "COPY"),
    **dict.fromkeys(["x-amz-checksum-algorithm", "x-amz-sdk-checksum-algorithm"], "CRC32"),
    **dict.fromkeys([f"x-amz-checksum-{kind}" for kind in ("md5", "sha512", "xxhash64", "xxhash3", "xxhash128")], "AAAA"),
    "x-amz-if-match-size": "1",
    "x-amz-if-match-last-modified-time": "Wed, 21 Oct 2037 07:28:00 GMT",
    "content-length": "0",
    "content-md5": "1B2M2Y8AsgTpgAmY7PhCfg==",
    "range": "bytes=0-",
    "x-amz-acl": "private",
    **dict.fromkeys([f"x-amz-grant-{to}" for to in ("full-control", "read", "read-acp", "write", "write-acp")], "id=KEY"),
    # An owner can always change the policy, so there is nothing to confirm.
    "x-amz-confirm-remove-self-bucket-access": "true",
    "x-amz-bypass-governance-retention": "true",
    "x-amz-checksum-mode": "ENABLED",
    "x-amz-checksum-type": "COMPOSITE",
    "x-amz-copy-source": "no-such-bucket/k",
    "x-amz-copy-source-if-match": "a",
    "x-amz-copy-source-if-modified-since": "Wed, 21 Oct 2037 07:28:00 GMT",
    "x-amz-copy-source-if-none-match": "a",
    "x-amz-copy-source-if-unmodified-since": "Wed, 21 Oct 2037 07:28:00 GMT",
    "x-amz-copy-source-range": "bytes=0-1",
    **dict.fromkeys(["x-amz-expected-bucket-owner", "x-amz-source-expected-bucket-owner"], "KEY"),
    "x-amz-max-parts": "1",
    "x-amz-meta-": "a",
    "x-amz-mfa": "1 2",
    "x-amz-mp-object-size": "1",
    "x-amz-object-attributes": "ETag",
    "x-amz-object-ownership": "ObjectWriter",
    "x-amz-part-number-marker": "1",
    "x-amz-request-payer": "requester",
    "x-amz-bucket-object-lock-enabled": "false",
    "x-amz-bucket-object-lock-token": "a",
    "x-amz-object-lock-legal-hold": "ON",
    "x-amz-object-lock-mode": "GOVERNANCE",
    "x-amz-object-lock-retain-until-date": "2037-10-21T07:28:00Z",
    "x-amz-server-side-encryption": "AES256",
    "x-amz-server-side-encryption-bucket-key-enabled": "true",
    "x-amz-server-side-encryption-context": "e30=",
    # Destinations are not called when a configuration is stored.
    "x-amz-skip-destination-validation": "true",
    "x-amz-storage-class": "STANDARD",
    "x-amz-tagging": "a=b",
    "x-amz-transition-default-minimum-object-size": "varies_by_storage_class",
    "x-amz-website-redirect-location": "/a",
}


def ask(cluster: Cluster, bucket: str, operation: OperationModel, headers: dict[str, str]) -> tuple[int, str]:
    """Sends a request of the operation, without a body: its status and text."""
    path, _, query = operation.http["requestUri"].partition("?")
    path = path.replace("{Bucket}", bucket).replace("{Key+}", "k")
    parameters = [p if "=" in p else f"{p}=" for p in query.split("&") if p]
    members: dict[str, Any] = operation.input_shape.members if operation.input_shape else {}
    if "UploadId" in members:
        parameters += ["uploadId=x"] + (["partNumber=1"] if "PartNumber" in members else [])
    if "CopySource" in members:
        headers = {"x-amz-copy-source": "no-such-bucket/k", **headers}
    query = "&".join(sorted(parameters))
    signed = sign(cluster, operation.http["method"], path, query, headers)
    target = f"{path}?{query}" if query else path
    return send(cluster, operation.http["method"], target, {"content-length": "0", **signed})


def headers_of(operation: OperationModel) -> Iterator[str]:
    for member in operation.input_shape.members.values() if operation.input_shape else []:
        if member.serialization.get("location") in ("header", "headers"):
            yield member.serialization["name"].lower()


def test_operations_that_we_lack_are_never_taken_for_others(cluster: Cluster, s3: Any, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="k", Body=b"kept")
    assert {*HAVE, *NEVER_SET} <= set(MODEL.operation_names)
    taken = {}
    # ListDirectoryBuckets is told from ListBuckets by its host only.
    for name in set(MODEL.operation_names) - {*HAVE, *NEVER_SET, "ListDirectoryBuckets"}:
        status, text = ask(cluster, bucket, MODEL.operation_model(name), {})
        if status != 501:
            taken[name] = (status, text)
    assert taken == {}
    assert s3.get_object(Bucket=bucket, Key="k")["Body"].read() == b"kept"


def test_headers_are_honoured_or_refused(cluster: Cluster, request: pytest.FixtureRequest) -> None:
    # CreateBucket makes it.
    request.addfinalizer(lambda: cluster.ctl("bucket", "delete", "no-such-bucket", "--yes", check=False))
    undecided = []
    for name in [*HAVE, *NEVER_SET]:
        operation = MODEL.operation_model(name)
        for header in headers_of(operation):
            value = ACCEPTED.get(header)
            value = value and value.replace("KEY", cluster.s3["access_key"])
            sent = {f"{header}a" if header.endswith("-") else header: value or "x"}
            status, _ = ask(cluster, "no-such-bucket", operation, sent)
            # A KMS key id and the headers of SSE-C are invalid alone. test_sse.py sends them complete.
            is_refused = status == 501 or (status == 400 and "-server-side-encryption-" in header and value is None)
            if is_refused != (value is None) or status == 0:
                undecided.append((name, sent, status))
    assert undecided == []
