"""Details of S3's object API that clients and conformance suites rely on."""

import base64
import concurrent.futures
import datetime
import hashlib
import json
from typing import Any

import boto3
import pytest
from conftest import Cluster
from test_conditions import EXISTS, MISSING, get, refused

INVALID = (400, "InvalidArgument")


def enable_versioning(s3: Any, bucket: str) -> None:
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})


def all_versions(s3: Any, bucket: str) -> list[dict[str, str]]:
    page = s3.list_object_versions(Bucket=bucket)
    found = page.get("Versions", []) + page.get("DeleteMarkers", [])
    return [{"Key": version["Key"], "VersionId": version["VersionId"]} for version in found]


def other_client(cluster: Cluster, name: str) -> tuple[str, Any]:
    """The id of a new access key without rights, and a client that uses it."""
    key = cluster.ctl("key", "create", name)
    credentials = {"aws_access_key_id": key["accessKeyId"], "aws_secret_access_key": key["secretAccessKey"]}
    endpoint, region = cluster.s3["endpoints"][0], cluster.s3["region"]
    return key["accessKeyId"], boto3.client("s3", endpoint_url=endpoint, region_name=region, **credentials)


def allow_put(s3: Any, bucket: str, key_id: str, **statement: Any) -> None:
    statement |= {"Effect": "Allow", "Principal": {"AWS": key_id}, "Action": "s3:PutObject"}
    statement["Resource"] = f"arn:aws:s3:::{bucket}/*"
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))


@pytest.mark.parametrize("versioned", [False, True])
def test_writes_take_lists_of_etags(s3: Any, bucket: str, versioned: bool) -> None:
    if versioned:
        enable_versioning(s3, bucket)
    target = {"Bucket": bucket, "Key": "k"}
    assert refused(s3.put_object, **target, IfMatch='"a", "b"') == MISSING
    etag = s3.put_object(**target, Body=b"1", IfNoneMatch='"a"')["ETag"]
    for condition in [
        {"IfNoneMatch": etag},
        {"IfNoneMatch": f'"a", W/{etag}'},
        {"IfMatch": f'"a", W/{etag}'},
        {"IfMatch": etag, "IfNoneMatch": "*"},
    ]:
        assert refused(s3.put_object, **target, Body=b"2", **condition) == EXISTS
    assert refused(s3.put_object, **target, IfNoneMatch='*, "a"') == INVALID
    assert get(s3, bucket, "k") == b"1"
    etag = s3.put_object(**target, Body=b"3", IfMatch=f'"a", {etag}', IfNoneMatch='"b"')["ETag"]
    assert refused(s3.delete_object, **target, IfMatch='"a", "b"') == EXISTS
    s3.delete_object(**target, IfMatch=f'"a", {etag}')
    assert refused(s3.get_object, **target) == MISSING


def test_one_of_many_writers_with_the_same_list_wins(cluster: Cluster, s3: Any, bucket: str) -> None:
    etag = s3.put_object(Bucket=bucket, Key="k", Body=b"first")["ETag"]
    clients = [cluster.client(gateway) for gateway in (0, 1)]
    write = {"Bucket": bucket, "Key": "k", "IfMatch": f'"a", {etag}'}
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        writes = [pool.submit(clients[n % 2].put_object, **write, Body=bytes([n])) for n in range(8)]
    assert [bytes([n]) for n, done in enumerate(writes) if not done.exception()] == [get(s3, bucket, "k")]


def test_an_etag_in_if_none_match_does_not_satisfy_a_create_only_policy(cluster: Cluster, s3: Any, bucket: str) -> None:
    key_id, writer = other_client(cluster, f"writer-{bucket}")
    allow_put(s3, bucket, key_id, Condition={"Null": {"s3:if-none-match": "false"}})
    writer.put_object(Bucket=bucket, Key="k", Body=b"first", IfNoneMatch="*")
    assert refused(writer.put_object, Bucket=bucket, Key="k", Body=b"second", IfNoneMatch='"a"')[0] == 403
    assert get(s3, bucket, "k") == b"first"


@pytest.mark.parametrize("by_version", [False, True])
def test_deletes_depend_on_size_and_time(s3: Any, bucket: str, by_version: bool) -> None:
    if by_version:
        enable_versioning(s3, bucket)

    def put() -> tuple[dict[str, str], datetime.datetime]:
        done = s3.put_object(Bucket=bucket, Key="k", Body=b"data")
        name = {"Key": "k", "VersionId": done["VersionId"]} if by_version else {"Key": "k"}
        return name, s3.head_object(Bucket=bucket, **name)["LastModified"]

    name, modified = put()
    earlier = modified - datetime.timedelta(seconds=1)
    assert refused(s3.delete_object, Bucket=bucket, **name, IfMatchSize=5) == EXISTS
    assert refused(s3.delete_object, Bucket=bucket, **name, IfMatchSize=4, IfMatchLastModifiedTime=earlier) == EXISTS
    s3.delete_object(Bucket=bucket, **name, IfMatch="*", IfMatchSize=4, IfMatchLastModifiedTime=modified)
    assert all_versions(s3, bucket) == []
    # Without an object, these two conditions hold.
    s3.delete_object(Bucket=bucket, **name, IfMatchSize=5, IfMatchLastModifiedTime=earlier)

    name, modified = put()
    wrong = [{**name, "Size": 5}, {**name, "LastModifiedTime": earlier}, {**name, "Size": 4, "ETag": "a"}]
    errors = s3.delete_objects(Bucket=bucket, Delete={"Objects": wrong})["Errors"]
    assert [error["Code"] for error in errors] == ["PreconditionFailed"] * 3
    s3.delete_objects(Bucket=bucket, Delete={"Objects": [{**name, "Size": 4, "LastModifiedTime": modified}]})
    assert all_versions(s3, bucket) == []


@pytest.mark.parametrize("ends_with_marker", [False, True])
def test_one_request_deletes_many_versions_of_a_key(s3: Any, bucket: str, ends_with_marker: bool) -> None:
    s3.put_object(Bucket=bucket, Key="k", Body=b"null")
    enable_versioning(s3, bucket)
    survivor = s3.put_object(Bucket=bucket, Key="k", Body=b"survivor")["VersionId"]
    markers = set()
    for n in range(70 + ends_with_marker):
        if n % 10 == 0:
            markers.add(s3.delete_object(Bucket=bucket, Key="k")["VersionId"])
        else:
            s3.put_object(Bucket=bucket, Key="k", Body=bytes([n]))
    named = [version for version in all_versions(s3, bucket) if version["VersionId"] != survivor]
    answer = s3.delete_objects(Bucket=bucket, Delete={"Objects": named})
    assert [deleted["VersionId"] for deleted in answer["Deleted"]] == [version["VersionId"] for version in named]
    assert {deleted["VersionId"] for deleted in answer["Deleted"] if deleted.get("DeleteMarker")} == markers
    assert all_versions(s3, bucket) == [{"Key": "k", "VersionId": survivor}]
    assert get(s3, bucket, "k") == b"survivor"


def test_deleting_many_versions_spares_the_protected_ones(cluster: Cluster, s3: Any, bucket: str) -> None:
    enable_versioning(s3, bucket)
    s3.put_object_lock_configuration(Bucket=bucket, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})

    def put(count: int) -> list[str]:
        return [s3.put_object(Bucket=bucket, Key="k", Body=b"x")["VersionId"] for _ in range(count)]

    def delete_all() -> set[str]:
        errors = s3.delete_objects(Bucket=bucket, Delete={"Objects": all_versions(s3, bucket)})["Errors"]
        left = {version["VersionId"] for version in all_versions(s3, bucket)}
        assert {error["VersionId"] for error in errors} == left
        return left

    held = put(5)[2]
    s3.put_object_legal_hold(Bucket=bucket, Key="k", VersionId=held, LegalHold={"Status": "ON"})
    assert delete_all() == {held}
    in_snapshot = put(3)[-1]
    cluster.ctl("bucket", "snapshot", bucket, "s1")
    put(3)
    assert delete_all() == {held, in_snapshot}


def test_two_gateways_delete_the_same_versions(cluster: Cluster, s3: Any, bucket: str) -> None:
    enable_versioning(s3, bucket)
    for _ in range(40):
        s3.put_object(Bucket=bucket, Key="k", Body=b"x")
    delete = {"Bucket": bucket, "Delete": {"Objects": all_versions(s3, bucket)}}
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        answers = list(pool.map(lambda client: client.delete_objects(**delete), [s3, cluster.client(1)]))
    assert [answer.get("Errors") for answer in answers] == [None, None]
    assert all_versions(s3, bucket) == []


@pytest.mark.parametrize("directive", ["COPY", "REPLACE"])
def test_copies_refuse_metadata_above_the_limit(s3: Any, bucket: str, directive: str) -> None:
    s3.put_object(Bucket=bucket, Key="k", Body=b"x")
    copy = {"Bucket": bucket, "Key": "copy", "CopySource": f"{bucket}/k", "MetadataDirective": directive}
    assert refused(s3.copy_object, **copy, Metadata={"a": "x" * 2048}) == (400, "MetadataTooLarge")


def test_answers_name_the_lifecycle_rule_that_applies(s3: Any, bucket: str) -> None:
    rules = [
        {"ID": "abort", "Filter": {"Prefix": "tmp/"}, "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 2}},
        {"ID": "expire", "Filter": {"Tag": {"Key": "a", "Value": "b"}}, "Expiration": {"Days": 1}},
    ]
    configuration = {"Rules": [{**rule, "Status": "Enabled"} for rule in rules]}
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration=configuration)
    assert "AbortRuleId" not in s3.create_multipart_upload(Bucket=bucket, Key="other")
    created = s3.create_multipart_upload(Bucket=bucket, Key="tmp/k", Tagging="a=b")
    upload = {"Bucket": bucket, "Key": "tmp/k", "UploadId": created["UploadId"]}
    for answer in [created, s3.list_parts(**upload)]:
        assert answer["AbortRuleId"] == "abort"
        assert (answer["AbortDate"] - datetime.datetime.now(datetime.UTC)).days in (1, 2)
    part = {"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"x")["ETag"]}
    assert 'rule-id="expire"' in s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})["Expiration"]
    copy = {"Bucket": bucket, "Key": "copy", "CopySource": f"{bucket}/tmp/k"}
    assert 'rule-id="expire"' in s3.copy_object(**copy)["Expiration"]
    assert "Expiration" not in s3.copy_object(**copy, TaggingDirective="REPLACE")


def test_uploads_are_listed_with_their_initiator(cluster: Cluster, s3: Any, bucket: str) -> None:
    key_id, writer = other_client(cluster, f"writer of {bucket}")
    allow_put(s3, bucket, key_id)
    upload_id = writer.create_multipart_upload(Bucket=bucket, Key="k")["UploadId"]
    (upload,) = s3.list_multipart_uploads(Bucket=bucket)["Uploads"]
    for answer in [upload, s3.list_parts(Bucket=bucket, Key="k", UploadId=upload_id)]:
        assert answer["Initiator"] == {"ID": key_id, "DisplayName": f"writer of {bucket}"}


def test_the_policy_status_counts_the_acl(s3: Any, bucket: str) -> None:
    def is_public() -> bool:
        return s3.get_bucket_policy_status(Bucket=bucket)["PolicyStatus"]["IsPublic"]

    assert not is_public()
    s3.put_bucket_acl(Bucket=bucket, ACL="public-read")
    assert is_public()
    s3.put_public_access_block(Bucket=bucket, PublicAccessBlockConfiguration={"IgnorePublicAcls": True})
    assert not is_public()


def test_invalid_encryption_headers_are_client_errors(s3: Any, bucket: str) -> None:
    key = bytes(32)
    customer = {
        "SSECustomerAlgorithm": "AES256",
        "SSECustomerKey": base64.b64encode(key).decode(),
        "SSECustomerKeyMD5": base64.b64encode(hashlib.md5(key).digest()).decode(),
    }
    target = {"Bucket": bucket, "Key": "k"}
    for options in [
        {"ServerSideEncryption": "rot13"},
        {"SSEKMSKeyId": "key"},
        {"SSEKMSKeyId": "key", "ServerSideEncryption": "AES256"},
        {**customer, "ServerSideEncryption": "AES256"},
        {**customer, "SSECustomerKeyMD5": "AAAA"},
        {"SSECustomerAlgorithm": "AES256"},
    ]:
        assert refused(s3.put_object, **target, **options) == INVALID, options
    s3.put_object(**target)
    header = {"x-amz-server-side-encryption": "aws:kms"}
    s3.meta.events.register("before-call.s3.GetObject", lambda params, **_: params["headers"].update(header))
    assert refused(s3.get_object, **target) == INVALID
