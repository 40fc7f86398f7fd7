"""Replication to another store: a real MinIO if `HAYLOFT_STORES` has one, and otherwise a second Hayloft."""

import io
import os
import pathlib
import secrets
from collections.abc import Iterator
from typing import Any

import pytest
from boto3.s3.transfer import TransferConfig
from botocore.exceptions import ClientError
from conftest import Cluster, wait_for
from feeds import ODD_KEYS, Json, Receiver, add_store, secret_file, subscriber
from filling import fill
from old_stores import STORES, Minio

# MinIO stores a key as a path, so a part of it must fit into a file name.
KEYS = [key for key in ODD_KEYS if len(key.encode()) < 255]
VERSIONED = {"VersioningConfiguration": {"Status": "Enabled"}}


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    top = tmp_path_factory.mktemp("store")
    other = Minio(top / "minio") if STORES else Cluster(top, storage=1, zones=1, gateways=1, replication=1).start()
    yield other
    other.stop()


@pytest.fixture(scope="module")
def cluster(store: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    own = Cluster(tmp_path_factory.mktemp("replication")).start()
    try:
        add_store(own, "offsite", store, own.dir, "--all-buckets")
        yield own
    finally:
        own.stop()


@pytest.fixture
def there(store: Any, bucket: str) -> Any:
    """A client of the other store, which has an empty bucket of the same name."""
    client = store.client()
    client.create_bucket(Bucket=bucket)
    return client


def replicate(cluster: Cluster, bucket: str, *options: str) -> None:
    cluster.ctl("bucket", "replicate", bucket, "--to", f"offsite/{bucket}", *options)


def wait_until_in_step(cluster: Cluster, bucket: str) -> None:
    def is_in_step() -> bool:
        state = subscriber(cluster, bucket)
        return state["backlog"] == 0 and "comparedAt" in state["replication"] and not state["replication"]["comparing"]

    wait_for(is_in_step, 120)


def etags(s3: Any, bucket: str) -> dict[str, str]:
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket=bucket)
    return {entry["Key"]: entry["ETag"] for page in pages for entry in page.get("Contents", [])}


def upload_in_parts(s3: Any, bucket: str, key: str) -> bytes:
    body = os.urandom((10 << 20) + 7)
    s3.upload_fileobj(io.BytesIO(body), bucket, key, Config=TransferConfig(multipart_chunksize=5 << 20))
    return body


def rule(bucket: str, **more: Any) -> Json:
    return {
        "ID": "copy",
        "Priority": 1,
        "Status": "Enabled",
        "Filter": {"Prefix": ""},
        "Destination": {"Bucket": f"arn:aws:s3:::{bucket}"},
        "DeleteMarkerReplication": {"Status": "Disabled"},
        **more,
    }


def test_the_first_copy_and_later_changes(cluster: Cluster, s3: Any, there: Any, bucket: str) -> None:
    fill(cluster, bucket, 300, lambda number: b"x" * number)
    upload_in_parts(s3, bucket, "parts/before")
    # In this order, because a newer object in the replica is kept.
    there.put_object(Bucket=bucket, Key="same size", Body=b"old!")
    s3.put_object(Bucket=bucket, Key="same size", Body=b"new!")
    replicate(cluster, bucket, "--deletes")
    wait_until_in_step(cluster, bucket)
    assert etags(there, bucket) == etags(s3, bucket)

    other_gateway = cluster.client(1)
    for key in KEYS:
        other_gateway.put_object(Bucket=bucket, Key=key, Body=b"", ContentType="text/x", Metadata={"a": "1"}, Tagging="t=u")
    body = upload_in_parts(s3, bucket, "parts/after")
    for number in range(20):
        other_gateway.put_object(Bucket=bucket, Key="same size", Body=b"%04d" % number)
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/0000100")
    s3.put_object_tagging(Bucket=bucket, Key="0000003", Tagging={"TagSet": [{"Key": "late", "Value": "yes"}]})
    s3.delete_object(Bucket=bucket, Key="0000001")
    s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "0000002"}, {"Key": "parts/before"}]})
    wait_until_in_step(cluster, bucket)
    copied = etags(there, bucket)
    assert copied == etags(s3, bucket) and copied["parts/after"].endswith('-3"')
    assert there.get_object(Bucket=bucket, Key="parts/after")["Body"].read() == body
    head = there.head_object(Bucket=bucket, Key=KEYS[1])
    assert (head["ContentType"], head["Metadata"]["a"]) == ("text/x", "1")
    assert there.get_object_tagging(Bucket=bucket, Key="0000003")["TagSet"] == [{"Key": "late", "Value": "yes"}]
    found = cluster.ctl("bucket", "verify", bucket, "--deep")
    assert (found["same"], found["extra"], found["missing"], found["different"]) == (len(copied), 0, [], [])


def test_deletions_and_other_prefixes_stay_behind(cluster: Cluster, s3: Any, there: Any, bucket: str) -> None:
    configuration = {"Role": "arn:aws:iam:::role/offsite", "Rules": [rule(bucket, Filter={"Prefix": "in/"})]}
    s3.put_bucket_replication(Bucket=bucket, ReplicationConfiguration=configuration)
    assert cluster.client(1).get_bucket_replication(Bucket=bucket)["ReplicationConfiguration"] == configuration
    for key in ["in/a", "out/a"]:
        s3.put_object(Bucket=bucket, Key=key, Body=b"x")
    wait_until_in_step(cluster, bucket)
    s3.delete_object(Bucket=bucket, Key="in/a")
    s3.put_object(Bucket=bucket, Key="in/b", Body=b"x")
    wait_until_in_step(cluster, bucket)
    assert set(etags(there, bucket)) == {"in/a", "in/b"}
    assert cluster.ctl("bucket", "verify", bucket)["extra"] == 1
    s3.delete_bucket_replication(Bucket=bucket)
    with pytest.raises(ClientError, match="ReplicationConfigurationNotFoundError"):
        s3.get_bucket_replication(Bucket=bucket)
    assert cluster.ctl("bucket", "feed", bucket)["subscribers"] == []


def test_versions_arrive_in_order_and_are_never_deleted(cluster: Cluster, s3: Any, there: Any, bucket: str) -> None:
    for side in (s3, there):
        side.put_bucket_versioning(Bucket=bucket, **VERSIONED)
    replicate(cluster, bucket, "--deletes")
    wait_until_in_step(cluster, bucket)
    written = [s3.put_object(Bucket=bucket, Key="k", Body=b"%d" % number) for number in range(4)]
    wait_until_in_step(cluster, bucket)
    s3.delete_object(Bucket=bucket, Key="k", VersionId=written[0]["VersionId"])
    s3.delete_object(Bucket=bucket, Key="k")
    wait_until_in_step(cluster, bucket)
    listed = there.list_object_versions(Bucket=bucket)
    # Delivery is at least once, so a version may be there twice.
    arrived = list(dict.fromkeys(version["ETag"] for version in reversed(listed["Versions"])))
    assert arrived == [version["ETag"] for version in written]
    assert listed["DeleteMarkers"][0]["IsLatest"]


def test_verify_finds_what_was_changed_in_the_replica(cluster: Cluster, s3: Any, there: Any, bucket: str) -> None:
    for key in ["deleted", "overwritten", "intact"]:
        s3.put_object(Bucket=bucket, Key=key, Body=b"x")
    replicate(cluster, bucket)
    wait_until_in_step(cluster, bucket)
    there.delete_object(Bucket=bucket, Key="deleted")
    there.put_object(Bucket=bucket, Key="overwritten", Body=b"y")
    result = cluster.ctl("bucket", "verify", bucket, "--deep", check=False)
    assert result.returncode == 1 and "deleted" in result.stdout and "overwritten" in result.stdout
    assert "intact" not in result.stdout


def test_what_cannot_be_copied_is_no_failure(cluster: Cluster, s3: Any, there: Any, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="secret", Body=b"x", SSECustomerAlgorithm="AES256", SSECustomerKey="k" * 32)
    s3.put_object(Bucket=bucket, Key="moved", Body=b"x", WebsiteRedirectLocation="/other")
    replicate(cluster, bucket)
    wait_until_in_step(cluster, bucket)
    state = subscriber(cluster, bucket)["replication"]
    assert (state["failedObjects"], state["skippedEncrypted"]) == (0, 1)
    # MinIO drops the redirect by itself.
    there.put_object(Bucket=bucket, Key="moved", Body=b"x")
    found = cluster.ctl("bucket", "verify", bucket, "--deep")
    assert [warning.split(":")[0] for warning in found["warnings"]] == ["moved", "secret"]


def test_the_command_checks_the_destination(cluster: Cluster, s3: Any, there: Any, bucket: str) -> None:
    def refusal(source: str, remote: str) -> str:
        result = cluster.ctl("bucket", "replicate", source, "--to", f"offsite/{remote}", check=False)
        assert result.returncode == 1 and cluster.ctl("bucket", "feed", source)["subscribers"] == []
        return str(result.stderr)

    assert "NoSuchBucket" in refusal(bucket, "missing")
    replicate(cluster, bucket, "--deletes")
    second = f"{bucket}-second"
    s3.create_bucket(Bucket=second)
    assert f"`{bucket}` is replicated to the same keys" in refusal(second, bucket)
    cluster.ctl("bucket", "replicate", second, "--to", f"offsite/{bucket}", "--force")
    assert subscriber(cluster, second)["replication"]["remoteBucket"] == bucket


def test_replication_catches_up_once_the_key_is_corrected(
    cluster: Cluster, store: Any, s3: Any, there: Any, bucket: str, tmp_path: pathlib.Path
) -> None:
    add_store(cluster, bucket, store, tmp_path, "--bucket", bucket)
    cluster.ctl("bucket", "replicate", bucket, "--to", f"{bucket}/{bucket}")
    wait_until_in_step(cluster, bucket)
    cluster.ctl("target", "test", bucket)
    wrong = secrets.token_hex(16)
    cluster.ctl("target", "update", bucket, "--secret-file", secret_file(tmp_path, wrong))
    assert cluster.ctl("target", "test", bucket, check=False).returncode == 1

    def write_and_look() -> bool:
        """A gateway takes a few seconds to notice a target's change."""
        s3.put_object(Bucket=bucket, Key=secrets.token_hex(4), Body=b"x")
        return "SignatureDoesNotMatch" in subscriber(cluster, bucket).get("lastError", "")

    wait_for(write_and_look)
    state = subscriber(cluster, bucket)
    assert state["backlog"] > 0 and wrong not in str(state)
    cluster.ctl("target", "update", bucket, "--secret-file", secret_file(tmp_path, store.s3["secret_key"]))
    wait_until_in_step(cluster, bucket)
    assert etags(there, bucket) == etags(s3, bucket)


def test_a_configuration_that_cannot_work_is_refused(cluster: Cluster, s3: Any, bucket: str) -> None:
    with Receiver() as hook:
        cluster.ctl("target", "add", "hook", "--webhook", hook.url, "--bucket", bucket)
        for role, rules, says in [
            ("missing", [rule(bucket)], "InvalidArgument.*does not exist"),
            ("hook", [rule(bucket)], "InvalidArgument.*needs an S3 store"),
            ("offsite", [rule("../other")], "InvalidArgument.*is not a bucket"),
            ("offsite", [rule(bucket, Filter={"Tag": {"Key": "a", "Value": "b"}})], "NotImplemented.*Tag"),
            ("offsite", [rule(bucket), rule("other", ID="second")], "NotImplemented.*more than one destination"),
        ]:
            with pytest.raises(ClientError, match=says):
                s3.put_bucket_replication(Bucket=bucket, ReplicationConfiguration={"Role": role, "Rules": rules})
    assert cluster.ctl("bucket", "feed", bucket)["subscribers"] == []
