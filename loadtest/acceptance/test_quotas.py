"""Quotas as operators set them and clients meet them: S3 and K2V fill the same bucket."""

import io

import pytest
from boto3.s3.transfer import TransferConfig
from k2v_http import K2V, b64

MIB = 1 << 20


def set_quotas(cluster, bucket, *limits):
    return cluster.ctl("bucket", "set-quotas", bucket, *limits)


def refused(s3, call, **arguments):
    with pytest.raises(s3.exceptions.ClientError) as error:
        getattr(s3, call)(**arguments)
    answer = error.value.response
    assert (answer["Error"]["Code"], answer["ResponseMetadata"]["HTTPStatusCode"]) == ("QuotaExceeded", 403)
    return answer["Error"]["Message"]


def test_limits_are_set_shown_and_taken_away(cluster, bucket):
    assert cluster.ctl("bucket", "info", bucket)["quotas"] == {"maxSize": None, "maxObjects": None}
    set_quotas(cluster, bucket, "--max-size", "10GiB")
    assert set_quotas(cluster, bucket, "--max-objects", "5")["quotas"] == {"maxSize": 10 << 30, "maxObjects": 5}
    set_quotas(cluster, bucket, "--max-size", "none")
    assert cluster.ctl("bucket", "info", bucket)["quotas"] == {"maxSize": None, "maxObjects": 5}
    for bad in [[], ["--max-size", "much"], ["--max-objects", "-1"]]:
        assert cluster.ctl("bucket", "set-quotas", bucket, *bad, check=False).returncode != 0


def test_objects_are_taken_up_to_the_last_byte(cluster, s3, bucket):
    set_quotas(cluster, bucket, "--max-size", str(20 * MIB))
    s3.put_object(Bucket=bucket, Key="a", Body=b"x" * 12 * MIB)
    # Long bodies are refused before they are sent, short ones when they have been.
    for size in [8 * MIB + 1, 9 * MIB]:
        message = refused(s3, "put_object", Bucket=bucket, Key="b", Body=b"x" * size)
        assert str(20 * MIB) in message and str(12 * MIB) in message
    s3.put_object(Bucket=bucket, Key="b", Body=b"x" * 8 * MIB)
    refused(s3, "put_object", Bucket=bucket, Key="c", Body=b"x")
    refused(s3, "copy_object", Bucket=bucket, Key="c", CopySource=f"{bucket}/b")
    s3.put_object(Bucket=bucket, Key="a", Body=b"y" * 12 * MIB)
    # The same in parts: in the place of what is there, and as a new object.
    parts = TransferConfig(multipart_threshold=5 * MIB, multipart_chunksize=5 * MIB)
    s3.upload_fileobj(io.BytesIO(b"z" * 12 * MIB), bucket, "a", Config=parts)
    upload = s3.create_multipart_upload(Bucket=bucket, Key="c")["UploadId"]
    refused(s3, "upload_part", Bucket=bucket, Key="c", UploadId=upload, PartNumber=1, Body=b"x" * 5 * MIB)
    s3.delete_object(Bucket=bucket, Key="b")
    s3.upload_part(Bucket=bucket, Key="c", UploadId=upload, PartNumber=1, Body=b"x" * 5 * MIB)
    s3.abort_multipart_upload(Bucket=bucket, Key="c", UploadId=upload)


def test_items_and_objects_count_together(cluster, s3, bucket):
    k2v = K2V(cluster, bucket)
    set_quotas(cluster, bucket, "--max-objects", "3", "--max-size", "100")
    s3.put_object(Bucket=bucket, Key="a", Body=b"x" * 50)
    assert k2v.put("p", "s", b"x" * 50).status == 204
    over = k2v.put("p", "t", b"x")
    assert (over.status, over.code) == (403, "QuotaExceeded")
    assert "100 bytes" in over.json["message"]
    refused(s3, "put_object", Bucket=bucket, Key="b", Body=b"x")
    assert k2v.put("p", "s", b"y" * 49, k2v.get("p", "s").token).status == 204, "a smaller one in its place"
    assert k2v.insert_batch([{"pk": "p", "sk": "t", "ct": None, "v": b64("x")}]).status == 204
    both = [{"pk": "p", "sk": "u", "ct": None, "v": ""}, {"pk": "p", "sk": "t", "ct": k2v.get("p", "t").token, "v": None}]
    assert k2v.insert_batch(both[:1]).code == "QuotaExceeded"
    assert k2v.insert_batch(both).status == 204, "one comes, one goes"
    assert k2v.delete_batch([{"partitionKey": "p"}]).json[0]["deletedItems"] == 2
    info = cluster.ctl("bucket", "info", bucket)
    assert (info["objects"], info["bytes"], info["items"], info["itemBytes"]) == (1, 50, 0, 0)
