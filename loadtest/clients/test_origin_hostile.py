"""Migration and export against a store that misbehaves: nothing may be lost without an error."""

import base64
import concurrent.futures
import hashlib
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
    move.store.intercept = lambda request: None if request.query.get("max-keys") == "1" else current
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
    assert sum(request.key == "film" and "range" not in request.headers for request in move.store.requests) == 1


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
