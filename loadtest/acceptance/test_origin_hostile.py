"""Migration and export against a store that misbehaves: nothing may be lost without an error."""

import base64
import concurrent.futures
import gzip
import hashlib
import json
import pathlib
import ssl
import subprocess
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from botocore.exceptions import ClientError
from conftest import Cluster, wait_for
from hostile_store import HostileStore, Reply, Request, error

LOCKED = {
    "x-amz-object-lock-mode": "COMPLIANCE",
    "x-amz-object-lock-retain-until-date": "2099-01-01T00:00:00.000Z",
    "x-amz-object-lock-legal-hold": "ON",
}


@dataclass
class Move:
    """A local bucket and the other store."""

    home: Cluster
    s3: Any
    bucket: str
    store: HostileStore

    def origin(self, command: str, *more: str, check: bool = True) -> Any:
        return self.home.ctl("bucket", "origin", command, self.bucket, *more, check=check)

    def attach(self) -> None:
        self.origin("set", *self.store.options)

    def export(self, *more: str) -> Any:
        return self.home.ctl("bucket", "export", self.bucket, *self.store.options, *more)

    def wait_until_filled(self) -> None:
        wait_for(lambda: self.origin("status")["filled"])

    def wait_for_failure(self, text: str) -> None:
        wait_for(lambda: any(text in failure for failure in self.origin("status")["failures"]))
        assert not self.origin("status")["filled"]

    def keys(self, size: int = 1000) -> list[str]:
        pages = self.s3.get_paginator("list_objects_v2").paginate(Bucket=self.bucket, MaxKeys=size)
        return [entry["Key"] for page in pages for entry in page.get("Contents", [])]

    def put(self, key: str, body: bytes = b"x") -> None:
        self.s3.put_object(Bucket=self.bucket, Key=key, Body=body)

    def get(self, key: str, **more: str) -> bytes:
        return bytes(self.s3.get_object(Bucket=self.bucket, Key=key, **more)["Body"].read())

    def keep_versions(self) -> None:
        self.s3.put_bucket_versioning(Bucket=self.bucket, VersioningConfiguration={"Status": "Enabled"})


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("home"), storage=1, zones=1, gateways=1, replication=1).start()
    yield cluster
    cluster.stop()


@pytest.fixture
def move(home: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Move]:
    monkeypatch.setenv("HAYLOFT_OTHER_SECRET", "secret")
    move = Move(home, home.client(retries={"total_max_attempts": 1}), f"b-{uuid.uuid4().hex}", HostileStore())
    move.s3.create_bucket(Bucket=move.bucket)
    yield move
    move.origin("remove", "--yes", "--incomplete", check=False)
    move.store.shutdown()
    move.store.server_close()


def status_of(call: Any, **parameters: str) -> int:
    with pytest.raises(ClientError) as raised:
        call(**parameters)
    return int(raised.value.response["ResponseMetadata"]["HTTPStatusCode"])


def test_empty_pages_and_folder_order_lose_nothing(move: Move) -> None:
    names = [f"logs/{n}" for n in range(10)] + [f"logs-old/{n:04}" for n in range(1020)]
    move.store.objects = dict.fromkeys(names, b"x")
    move.store.has_empty_pages = True
    move.attach()
    assert move.keys() == move.keys(300) == sorted(names)
    move.wait_until_filled()
    move.put("mine")
    move.store.objects["logs/late"] = b"x"
    assert "logs/late" in move.origin("verify", check=False).stdout
    del move.store.objects["logs/late"]
    compared = move.origin("verify")
    assert (compared["same"], compared["onlyHere"]) == (len(names), 1)
    move.origin("remove", "--yes")
    assert move.keys() == sorted([*names, "mine"])
    planned = move.export("--delete")
    assert (planned["copied"], planned["deleted"], planned["same"]) == (1, 0, len(names))


def test_a_malformed_listing_is_not_an_empty_bucket(move: Move) -> None:
    truncated = b"<ListBucketResult><IsTruncated>true</IsTruncated>%s</ListBucketResult>"
    replies = [
        Reply(200, b"<ListBucketResult/>"),
        Reply(200, truncated % b""),
        Reply(200, truncated % b"<NextContinuationToken>again</NextContinuationToken>"),
        error(200, "InternalError"),
    ]
    current = replies[0]
    move.store.intercept = lambda request: current if request.is_list and request.query["max-keys"] != "1" else None
    move.attach()
    for current in replies:
        assert move.origin("verify", check=False).returncode != 0, current
        assert status_of(move.s3.list_objects_v2, Bucket=move.bucket) == 503
    move.wait_for_failure("InternalError")


def test_only_no_such_key_means_not_found(move: Move) -> None:
    move.store.objects["k"] = b"x"
    move.store.intercept = lambda request: Reply(404, b"404 page not found") if request.key else None
    move.attach()
    for call in (move.s3.get_object, move.s3.head_object):
        assert status_of(call, Bucket=move.bucket, Key="k") == 503
    move.store.intercept = lambda request: error(404, "NoSuchKey") if request.key else None
    assert status_of(move.s3.head_object, Bucket=move.bucket, Key="k") == 404
    move.wait_for_failure("lists the object")


def test_versions_are_followed_by_marker_and_a_refusal_is_an_error(move: Move) -> None:
    store = move.store
    store.objects["k"] = b"x"
    store.modified = time.time() - 3600
    move.keep_versions()
    store.intercept = lambda request: error(403, "AccessDenied") if "versioning" in request.query else None
    move.attach()
    move.wait_for_failure("s3:GetBucketVersioning")
    assert move.origin("verify", check=False).returncode != 0

    def with_versions(request: Request) -> Reply | None:
        if "versioning" in request.query:
            return Reply(200, b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>")
        if "versionId" in request.query:
            return error(403, "AccessDenied")
        if "versions" not in request.query:
            return None
        text = "<IsTruncated>true</IsTruncated><NextKeyMarker>j</NextKeyMarker>"
        if request.query.get("key-marker") == "j":
            text = "<IsTruncated>false</IsTruncated>"
            text += "<Version><Key>k</Key><VersionId>v1</VersionId><Size>2</Size><ETag>e</ETag></Version>"
        return Reply(200, f"<ListVersionsResult>{text}</ListVersionsResult>".encode())

    store.intercept = with_versions
    assert "k (version v1)" in move.origin("verify", check=False).stdout
    wait_for(lambda: any(request.query.get("versionId") == "v1" for request in store.requests))


def test_export_to_the_origin_deletes_only_what_was_deleted_here(move: Move) -> None:
    move.store.objects = dict.fromkeys(["deleted", "waiting"], b"x")
    move.store.intercept = lambda request: error(403, "AccessDenied") if request.key and request.method == "GET" else None
    move.attach()
    move.s3.delete_object(Bucket=move.bucket, Key="deleted")
    assert move.export("--delete", "--yes")["deleted"] == 1
    assert list(move.store.objects) == ["waiting"]


def test_export_checks_again_before_it_deletes(move: Move) -> None:
    move.store.objects = {f"{n:02}": b"x" for n in range(40)}

    def write_meanwhile(request: Request) -> None:
        if request.method == "DELETE":
            move.put("39")

    move.store.intercept = write_meanwhile
    assert move.export("--delete", "--yes")["deleted"] == 39
    assert list(move.store.objects) == ["39"]


@pytest.mark.parametrize("has_opaque_etags", [False, True])
def test_export_compares_content_and_not_dates(move: Move, has_opaque_etags: bool) -> None:
    move.store.has_opaque_etags = has_opaque_etags
    move.store.objects["plain"] = b"old"
    move.put("plain", b"new")
    target = {"Bucket": move.bucket, "Key": "parts"}
    target["UploadId"] = move.s3.create_multipart_upload(**target)["UploadId"]
    etag = move.s3.upload_part(**target, PartNumber=1, Body=b"part")["ETag"]
    move.s3.complete_multipart_upload(**target, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    assert move.export("--yes")["copied"] == 2
    assert move.store.objects == {"plain": b"new", "parts": b"part"}
    assert bool(move.store.headers["plain"]) == has_opaque_etags
    move.put("plain", b"NEW")
    assert move.export("--yes")["copied"] == 1
    assert move.store.objects["plain"] == b"NEW"


def test_export_retries_and_sends_a_checksum(move: Move) -> None:
    refusals = [error(503, "SlowDown"), error(429, "TooManyRequests")]
    move.store.intercept = lambda request: refusals.pop() if request.method == "PUT" and refusals else None
    move.put("k", b"content")
    move.export("--yes")
    sent = [(request.body, request.headers["content-md5"]) for request in move.store.requests if request.method == "PUT"]
    assert sent == [(b"content", base64.b64encode(hashlib.md5(b"content").digest()).decode())] * 3


@pytest.mark.parametrize("in_ranges", [False, True])
def test_concurrent_reads_fetch_an_object_once(move: Move, in_ranges: bool) -> None:
    body = bytes(range(256)) * 4096
    move.store.objects["film"] = body
    move.store.intercept = lambda request: time.sleep(1) if request.key else None
    move.attach()

    def read(n: int) -> bool:
        if in_ranges:
            return move.get("film", Range=f"bytes={n * 100}-{n * 100 + 99}") == body[n * 100 : n * 100 + 100]
        return move.get("film") == body

    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        assert all(pool.map(read, range(8)))
    move.wait_until_filled()
    downloads = [request for request in move.store.requests if (request.method, request.key) == ("GET", "film")]
    assert [request.headers.get("range") for request in downloads if request.headers.get("range") != "bytes=0-0"] == [None]


def test_a_lock_arrives_or_the_fetch_fails(move: Move) -> None:
    move.store.objects["k"] = b"x"
    move.store.headers["k"] = LOCKED
    move.attach()
    assert move.get("k") == b"x"
    move.wait_for_failure("no Object Lock")
    move.keep_versions()
    move.s3.put_object_lock_configuration(Bucket=move.bucket, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
    move.wait_until_filled()
    head = move.s3.head_object(Bucket=move.bucket, Key="k")
    assert (head["ObjectLockMode"], head["ObjectLockLegalHoldStatus"]) == ("COMPLIANCE", "ON")
    assert head["ObjectLockRetainUntilDate"].year == 2099
    assert status_of(move.s3.delete_object, Bucket=move.bucket, Key="k", VersionId=head["VersionId"]) == 403


def test_set_names_what_the_key_cannot_copy(move: Move) -> None:
    hidden = {"acl", "tagging", "retention", "object-lock", "versioning"}
    move.store.objects["k"] = b"x"
    move.store.intercept = lambda request: error(403, "AccessDenied") if request.query.keys() & hidden else None
    warnings = " ".join(move.origin("set", *move.store.options, "--dry-run")["warnings"])
    assert all(f"s3:Get{name}" in warnings for name in ("ObjectAcl", "ObjectTagging", "ObjectRetention", "BucketVersioning"))
    assert move.origin("status", check=False).returncode != 0, "a dry run sets nothing"
    move.attach()
    move.wait_until_filled()
    for result in (move.origin("status"), move.origin("verify"), move.origin("remove", "--yes")):
        assert " ".join(sorted(result["warnings"])).count("s3:Get") == warnings.count("s3:Get")


def test_remove_needs_a_passed_verification_or_force(move: Move) -> None:
    move.store.objects["k"] = b"x"
    move.attach()
    move.wait_until_filled()
    assert move.origin("verify", "--deep")["passed"] and move.origin("status")["verifiedAt"]
    move.store.headers["k"] = {"x-amz-meta-changed": "there"}
    failed = move.origin("verify", check=False)
    assert failed.returncode == 1 and json.loads(failed.stdout)["different"] == ["k: the header x-amz-meta-changed differs"]
    refused = move.origin("remove", "--yes", check=False)
    assert refused.returncode == 1 and "x-amz-meta-changed" in refused.stderr and "--force" in refused.stderr
    move.origin("remove", "--yes", "--force")
    assert move.get("k") == b"x"


def test_acls_arrive_unless_the_bucket_blocks_them_and_foreign_grants_are_reported(move: Move) -> None:
    grantees = {"public": "<URI>http://acs.amazonaws.com/groups/global/AllUsers</URI>", "shared": "<ID>partner</ID>"}

    def with_acls(request: Request) -> Reply | None:
        grantee = grantees.get(request.key.partition("/")[0], "")
        grants = f"<AccessControlList><Grant><Grantee>{grantee}</Grantee><Permission>READ</Permission></Grant>"
        text = f"<AccessControlPolicy><Owner><ID>me</ID></Owner>{grants}</AccessControlList></AccessControlPolicy>"
        return Reply(200, text.encode()) if "acl" in request.query else None

    def is_public(key: str) -> bool:
        return "AllUsers" in str(move.s3.get_object_acl(Bucket=move.bucket, Key=key)["Grants"])

    move.store.objects = dict.fromkeys(["private", "public/1", "shared"], b"x")
    move.store.intercept = with_acls
    move.attach()
    assert [key for key in move.store.objects if is_public(key)] == ["public/1"]
    move.s3.put_public_access_block(Bucket=move.bucket, PublicAccessBlockConfiguration={"BlockPublicAcls": True})
    move.store.objects["public/2"] = b"x"
    assert not is_public("public/2")
    assert json.loads(move.origin("verify", check=False).stdout)["different"] == [
        "public/2: its ACL is private here and public-read there",
        "shared: the ACL grant READ for partner has no counterpart here",
    ]


def test_the_default_retention_applies_to_what_arrives_without_one(move: Move) -> None:
    move.keep_versions()
    lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 1}}}
    move.s3.put_object_lock_configuration(Bucket=move.bucket, ObjectLockConfiguration=lock)
    move.store.objects["k"] = b"x"
    move.attach()
    move.wait_until_filled()
    assert move.s3.head_object(Bucket=move.bucket, Key="k")["ObjectLockMode"] == "GOVERNANCE"
    assert move.origin("verify")["same"] == 1


def test_every_way_of_deleting_outlasts_the_origin(move: Move) -> None:
    move.store.objects = dict.fromkeys(["batch/1", "by-rule", "by-version", "kept", "marker"], b"x")
    move.attach()
    move.s3.delete_object(Bucket=move.bucket, Key="by-version", VersionId="null")
    move.s3.delete_objects(Bucket=move.bucket, Delete={"Objects": [{"Key": "batch/1", "VersionId": "null"}]})
    for key in ("by-rule", "marker"):
        move.s3.delete_object(Bucket=move.bucket, Key=key)
    move.s3.delete_object(Bucket=move.bucket, Key="marker", VersionId="null")
    rule = {"Status": "Enabled", "Filter": {}, "Expiration": {"ExpiredObjectDeleteMarker": True}}
    move.s3.put_bucket_lifecycle_configuration(Bucket=move.bucket, LifecycleConfiguration={"Rules": [rule]})
    wait_for(lambda: "DeleteMarkers" not in move.s3.list_object_versions(Bucket=move.bucket))
    assert move.keys() == ["kept"]
    assert "CommonPrefixes" not in move.s3.list_objects_v2(Bucket=move.bucket, Delimiter="/")
    assert all(status_of(move.get, key=key) == 404 for key in move.store.objects if key != "kept")
    move.wait_until_filled()
    assert move.origin("verify")["newer"] == 4


def test_large_metadata_compressed_and_archived_objects(move: Move) -> None:
    packed = gzip.compress(b"text " * 100)
    move.store.objects = {"archived": b"x", "noted": b"x", "packed": packed}
    move.store.headers = {"noted": {"x-amz-meta-note": "n" * 8000}, "packed": {"Content-Encoding": "gzip"}}

    def like_r2(request: Request) -> Reply | None:
        if request.key == "packed" and not request.query and "gzip" not in request.headers.get("accept-encoding", ""):
            return Reply(200, gzip.decompress(packed), {"ETag": f'W/"{move.store.etag("packed")}"'})
        return error(403, "InvalidObjectState") if request.key == "archived" else None

    move.store.intercept = like_r2
    move.attach()
    assert status_of(move.get, key="archived") == 403
    move.wait_for_failure("archived")
    assert move.get("packed") == packed
    assert move.s3.head_object(Bucket=move.bucket, Key="noted")["Metadata"] == {"note": "n" * 8000}
    assert json.loads(move.origin("verify", "--deep", check=False).stdout)["same"] == 2


def test_a_session_token_is_sent_and_a_region_redirect_is_followed(move: Move, monkeypatch: pytest.MonkeyPatch) -> None:
    def in_paris(request: Request) -> Reply | None:
        signed = request.headers["authorization"]
        if request.headers.get("x-amz-security-token") != "temporary" or "x-amz-security-token" not in signed:
            return error(403, "InvalidToken")
        return None if "/eu-west-3/" in signed else Reply(301, headers={"x-amz-bucket-region": "eu-west-3"})

    move.store.objects["k"] = b"x"
    move.store.intercept = in_paris
    assert "InvalidToken" in move.origin("set", *move.store.options, check=False).stderr
    monkeypatch.setenv("HAYLOFT_OTHER_SESSION_TOKEN", "temporary")
    move.attach()
    assert move.get("k") == b"x"
    assert "temporary" not in str(move.origin("status"))


@pytest.mark.parametrize("is_self_signed", [False, True])
def test_a_private_certificate_is_trusted_only_when_given(move: Move, tmp_path: pathlib.Path, is_self_signed: bool) -> None:
    def certificate(name: str, *more: str) -> None:
        new_key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{name}.key"]
        command = ["openssl", "req", "-x509", *new_key, "-subj", f"/CN={name}", "-out", f"{name}.pem", *more]
        subprocess.run(command, cwd=tmp_path, check=True, capture_output=True)

    certificate("ca")
    certificate("other")
    issued = [] if is_self_signed else ["-CA", "ca.pem", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:FALSE"]
    certificate("server", "-addext", "subjectAltName=IP:127.0.0.1", *issued)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem", tmp_path / "server.key")
    move.store.tls = context
    move.store.objects["k"] = b"x"
    options = [word.replace("http:", "https:") for word in move.store.options]
    for wrong in ([], ["--ca-file", str(tmp_path / "other.pem")], ["--ca-file", str(tmp_path / "ca.key")]):
        assert "certificate" in move.origin("set", *options, *wrong, check=False).stderr
    move.origin("set", *options, "--ca-file", str(tmp_path / ("server.pem" if is_self_signed else "ca.pem")))
    assert move.get("k") == b"x"


def test_versions_below_a_delete_marker_arrive_from_a_store_like_minio(move: Move) -> None:
    def like_minio(request: Request) -> Reply | None:
        if "acl" in request.query:
            return error(404, "NoSuchKey") if request.key else Reply(200, b"<AccessControlPolicy/>")
        if "versioning" in request.query:
            return Reply(200, b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>")
        text = "<IsTruncated>false</IsTruncated>"
        if "versions" not in request.query:
            return Reply(200, f"<ListBucketResult>{text}</ListBucketResult>".encode()) if request.is_list else None
        text += f"<DeleteMarker>{move.store.describe('k')}<VersionId>2</VersionId><IsLatest>true</IsLatest></DeleteMarker>"
        text += f"<Version>{move.store.describe('k')}<VersionId>1</VersionId></Version>"
        return Reply(200, f"<ListVersionsResult>{text}</ListVersionsResult>".encode())

    move.store.objects["k"] = b"x"
    move.store.intercept = like_minio
    move.keep_versions()
    move.attach()
    move.wait_until_filled()
    assert move.origin("verify", "--deep")["passed"]
    assert len(move.s3.list_object_versions(Bucket=move.bucket)["Versions"]) == 1


def test_remove_respects_a_failed_deep_verification_and_late_objects(move: Move) -> None:
    move.store.objects["k"] = b"hello"
    move.store.has_opaque_etags = True
    about = {"ETag": move.store.etag("k"), "x-amz-server-side-encryption": "aws:kms"}
    move.store.intercept = lambda request: Reply(200, b"jello", about) if request.key and not request.query else None
    move.attach()
    move.wait_until_filled()
    assert move.origin("verify")["passed"]
    move.store.objects["late"] = b"x"
    assert "late is missing" in move.origin("remove", "--yes", check=False).stderr
    del move.store.objects["late"]
    move.store.intercept = lambda _: None
    assert move.origin("verify", "--deep", check=False).returncode == 1
    assert "contents differ" in move.origin("remove", "--yes", check=False).stderr


@pytest.mark.parametrize("is_versioned", [False, True])
def test_later_writes_to_the_old_store_fail_verify_and_survive_an_export(move: Move, is_versioned: bool) -> None:
    if is_versioned:
        move.keep_versions()
    move.store.objects, move.store.modified = {"copied": b"old", "deleted": b"old"}, time.time() - 100
    move.attach()
    move.wait_until_filled()
    version = move.s3.head_object(Bucket=move.bucket, Key="deleted")["VersionId"]
    move.s3.delete_object(Bucket=move.bucket, Key="deleted", VersionId=version)
    move.store.objects, move.store.modified = {"copied": b"new", "deleted": b"new"}, time.time() + 2
    found = json.loads(move.origin("verify", check=False).stdout)
    assert sorted(name.partition(":")[0] for name in found["missing"] + found["different"]) == ["copied", "deleted"]
    move.put("mine")
    refused = move.home.ctl("bucket", "export", move.bucket, *move.store.options, "--delete", "--yes", check=False)
    assert refused.returncode == 1 and refused.stderr.count("written there after") == 2
    assert move.store.objects == {"copied": b"new", "deleted": b"new", "mine": b"x"}


def test_export_names_keys_that_the_store_refuses_or_does_not_keep(move: Move) -> None:
    keys = [f"{n:02}" for n in range(40)]
    for key in keys:
        move.put(key)
    lost = Reply(200, headers={"ETag": hashlib.md5(b"x").hexdigest()})
    for reply, message in ((error(400, "InvalidObjectName"), "03: "), (lost, "03 was sent 3 times")):
        move.store.intercept = lambda request, reply=reply: reply if request.key == "03" else None
        failed = move.home.ctl("bucket", "export", move.bucket, *move.store.options, "--yes", check=False)
        assert failed.returncode == 1 and message in failed.stderr
        assert sorted(move.store.objects) == [key for key in keys if key != "03"]


def test_an_unfilled_bucket_refuses_restore_and_deletion_and_itself_as_origin(
    move: Move, monkeypatch: pytest.MonkeyPatch
) -> None:
    move.keep_versions()
    move.store.objects["k"] = b"x"
    move.store.intercept = lambda request: error(403, "AccessDenied") if request.key else None
    move.attach()
    assert status_of(move.s3.delete_bucket, Bucket=move.bucket) == 409
    assert "migrated" in move.home.ctl("bucket", "restore", move.bucket, "--at", "1s", "--yes", check=False).stderr
    monkeypatch.setenv("HAYLOFT_OTHER_SECRET", move.home.s3["secret_key"])
    own = ["--url", move.home.s3["endpoints"][0], "--key", move.home.s3["access_key"]]
    assert "itself" in move.origin("set", *own, check=False).stderr
