"""Event records of each dialect, checked by that dialect's real consumers and against a real MinIO."""

import pathlib
import threading
from typing import Any

import minio
import pytest
from aws_lambda_powertools.utilities.parser.models import S3Model
from conftest import Cluster, wait_for
from feeds import Json, Receiver, key_of, wait_until_delivered
from old_stores import STORES, Minio
from test_notifications import CREATED, REMOVED, cluster, configure, hook, put, queue

__all__ = ["cluster", "hook"]

KEY = "recordings/a b+ü~*.mp4"
ATTRIBUTES = {"ContentType": "video/mp4", "CacheControl": "no-cache", "Metadata": {"room-no": "7"}}
# Fields whose values differ between any two servers, or that Hayloft leaves empty.
VARIABLE = {"eventTime", "sequencer", "versionId", "awsRegion", "region", "x-amz-request-id", "x-amz-id-2", "userAgent"}
ONLY_MINIO = {"x-minio-deployment-id", "x-minio-origin-endpoint", "content-length"}


def subscribe_as_minio(s3: Any, bucket: str, target: str) -> None:
    configure(s3, bucket, queue(target) | {"QueueArn": f"arn:minio:sqs::{target}:webhook"})


def write_in_every_way(s3: Any, bucket: str, hook: Receiver) -> None:
    s3.put_object(Bucket=bucket, Key=KEY, Body=b"film", **ATTRIBUTES)
    put(s3, bucket, "plain")
    s3.copy_object(Bucket=bucket, Key="copy", CopySource={"Bucket": bucket, "Key": KEY})
    upload = {"Bucket": bucket, "Key": "parts"}
    upload["UploadId"] = s3.create_multipart_upload(**upload, **ATTRIBUTES)["UploadId"]
    part = s3.upload_part(**upload, PartNumber=1, Body=b"part")
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]})
    wait_for(lambda: len(hook.records()) == 4)
    s3.delete_object(Bucket=bucket, Key="copy")
    wait_for(lambda: len(hook.records()) == 5)


def expire_all(s3: Any, bucket: str) -> None:
    rule = {"Status": "Enabled", "Filter": {}, "Expiration": {"Date": "2020-01-01T00:00:00Z"}}
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})


def test_powertools_parses_records_of_aws(s3: Any, bucket: str, hook: Receiver) -> None:
    configure(
        s3, bucket, queue(bucket, CREATED, REMOVED, "s3:ObjectTagging:*", "s3:ObjectAcl:Put", "s3:LifecycleExpiration:*")
    )
    write_in_every_way(s3, bucket, hook)
    s3.put_object_tagging(Bucket=bucket, Key=KEY, Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    s3.delete_object_tagging(Bucket=bucket, Key=KEY)
    s3.put_object_acl(Bucket=bucket, Key=KEY, ACL="public-read")
    expire_all(s3, bucket)
    wait_for(lambda: ("LifecycleExpiration:Delete", KEY) in hook.events())
    assert len({S3Model.model_validate(request.json()).Records[0].eventName for request in hook.accepted}) == 8


def test_an_expiry_is_a_removal_for_minio(s3: Any, bucket: str, hook: Receiver) -> None:
    subscribe_as_minio(s3, bucket, bucket)
    put(s3, bucket, "old")
    expire_all(s3, bucket)
    wait_for(lambda: ("s3:ObjectRemoved:Delete", "old") in hook.events())


def test_a_record_never_has_the_metadata_of_a_later_write(cluster: Cluster, s3: Any, bucket: str, hook: Receiver) -> None:
    subscribe_as_minio(s3, bucket, bucket)
    hook.respond = lambda _: 503
    put(s3, bucket, KEY)
    wait_for(lambda: hook.refused)
    s3.put_object(Bucket=bucket, Key=KEY, Body=b"x", **ATTRIBUTES)
    hook.respond = lambda _: 200
    wait_until_delivered(cluster, bucket)
    first, second = (record["s3"]["object"] for record in hook.records())
    assert first.get("contentType") != second["contentType"] == "video/mp4"
    assert second["key"] == "recordings%2Fa+b%2B%C3%BC~%2A.mp4"


def test_minio_py_listens(cluster: Cluster, s3: Any, bucket: str) -> None:
    address, keys = cluster.s3["endpoints"][0].removeprefix("http://"), (cluster.s3["access_key"], cluster.s3["secret_key"])
    client = minio.Minio(address, *keys, secure=False, region=cluster.s3["region"])
    heard: list[Json] = []

    def listen() -> None:
        with client.listen_bucket_notification(bucket, suffix="*.mp4") as events:
            heard.extend(next(events)["Records"])

    threading.Thread(target=listen, daemon=True).start()
    # The client does not say when it is connected. New keys keep the earlier objects in place.
    keys_to_write = (f"{number}/{KEY}" for number in range(10_000))
    wait_for(lambda: s3.put_object(Bucket=bucket, Key=next(keys_to_write), Body=b"x", **ATTRIBUTES) and heard)
    entity = heard[0]["s3"]["object"]
    assert entity["key"].endswith(KEY)
    assert (entity["contentType"], entity["userMetadata"]["X-Amz-Meta-Room-No"]) == ("video/mp4", "7")


def comparable(value: Any, access_key: str) -> Any:
    if isinstance(value, list):
        return [comparable(item, access_key) for item in value]
    if isinstance(value, dict):
        kept = value.keys() - ONLY_MINIO
        return {name: type(value[name]) if name in VARIABLE else comparable(value[name], access_key) for name in kept}
    return "the writer" if value == access_key else value


@pytest.mark.skipif(not STORES, reason="HAYLOFT_STORES names no folder with other stores: loadtest/stores.sh")
@pytest.mark.parametrize("is_versioned", [False, True])
def test_whole_records_equal_those_of_minio(
    cluster: Cluster,
    bucket: str,
    hook: Receiver,
    tmp_path: pathlib.Path,
    monkeypatch: pytest.MonkeyPatch,
    is_versioned: bool,
) -> None:
    def messages(store: Cluster | Minio, target: str, receiver: Receiver) -> dict[tuple[str, str], Json]:
        s3 = store.client()
        if is_versioned:
            s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
        subscribe_as_minio(s3, bucket, target)
        write_in_every_way(s3, bucket, receiver)
        bodies = [comparable(request.json(), store.s3["access_key"]) for request in receiver.accepted]
        return {(body["EventName"], key_of(body["Records"][0])): body for body in bodies}

    with Receiver() as reference:
        monkeypatch.setenv("MINIO_NOTIFY_WEBHOOK_ENABLE_HOOK", "on")
        monkeypatch.setenv("MINIO_NOTIFY_WEBHOOK_ENDPOINT_HOOK", reference.url)
        real = Minio(tmp_path / "minio")
        try:
            real.mc("ready", "old")
            real.client().create_bucket(Bucket=bucket)
            expected = messages(real, "HOOK", reference)
        finally:
            real.stop()
    assert messages(cluster, bucket, hook) == expected
