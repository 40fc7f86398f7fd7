"""Every checksum algorithm of S3, on objects, parts and copies."""

import base64
import hashlib
import os
from collections.abc import Callable
from typing import Any

import pytest
from awscrt import checksums as crt
from conftest import Cluster
from test_conditions import refused

MIB = 1 << 20
BAD_DIGEST = (400, "BadDigest")
DIGESTS: dict[str, Callable[[bytes], bytes]] = {
    "CRC32": lambda data: crt.crc32(data).to_bytes(4),
    "CRC32C": lambda data: crt.crc32c(data).to_bytes(4),
    "CRC64NVME": lambda data: crt.crc64nvme(data).to_bytes(8),
    "SHA1": lambda data: hashlib.sha1(data).digest(),
    "SHA256": lambda data: hashlib.sha256(data).digest(),
    "SHA512": lambda data: hashlib.sha512(data).digest(),
    "MD5": lambda data: hashlib.md5(data).digest(),
    "XXHASH64": crt.XXHash.compute_xxhash64,
    "XXHASH3": crt.XXHash.compute_xxhash3_64,
    "XXHASH128": crt.XXHash.compute_xxhash3_128,
}
COMPOSITE = [algorithm for algorithm in DIGESTS if algorithm != "CRC64NVME"]
PARTS = [os.urandom(5 * MIB), b"the last part"]


def checksum(algorithm: str, data: bytes) -> str:
    return base64.b64encode(DIGESTS[algorithm](data)).decode()


def composite(algorithm: str) -> str:
    return checksum(algorithm, b"".join(DIGESTS[algorithm](part) for part in PARTS))


def stored_checksums(s3: Any, bucket: str, key: str, **options: int) -> dict[str, str]:
    head = s3.head_object(Bucket=bucket, Key=key, ChecksumMode="ENABLED", **options)
    return {name.removeprefix("Checksum"): value for name, value in head.items() if name.startswith("Checksum")}


def upload_parts(s3: Any, bucket: str, algorithm: str, **create: str) -> dict[str, Any]:
    """Uploads PARTS to the key `k`, and returns the arguments of CompleteMultipartUpload."""
    upload = {"Bucket": bucket, "Key": "k"}
    upload["UploadId"] = s3.create_multipart_upload(**upload, **create)["UploadId"]
    parts = []
    for number, data in enumerate(PARTS, 1):
        stated = {f"Checksum{algorithm}": checksum(algorithm, data)}
        etag = s3.upload_part(**upload, PartNumber=number, Body=data, **stated)["ETag"]
        parts.append({"PartNumber": number, "ETag": etag, **stated})
    return {**upload, "MultipartUpload": {"Parts": parts}}


@pytest.mark.parametrize("algorithm", DIGESTS)
@pytest.mark.parametrize("size", [9, MIB + 1])
def test_object_checksums_are_verified_and_stored(s3: Any, bucket: str, algorithm: str, size: int) -> None:
    data, field = os.urandom(size), f"Checksum{algorithm}"
    for wrong in [checksum(algorithm, b"other"), "malformed"]:
        assert refused(s3.put_object, Bucket=bucket, Key="k", Body=data, **{field: wrong}) == BAD_DIGEST
    right = checksum(algorithm, data)
    assert s3.put_object(Bucket=bucket, Key="k", Body=data, **{field: right})[field] == right
    s3.put_object_tagging(Bucket=bucket, Key="k", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    copy = {"Bucket": bucket, "CopySource": f"{bucket}/k"}
    s3.copy_object(**copy, Key="same", MetadataDirective="REPLACE")
    for key in ["k", "same"]:
        assert stored_checksums(s3, bucket, key) == {algorithm: right, "Type": "FULL_OBJECT"}
    s3.copy_object(**copy, Key="other", ChecksumAlgorithm="XXHASH3")
    assert stored_checksums(s3, bucket, "other") == {"XXHASH3": checksum("XXHASH3", data), "Type": "FULL_OBJECT"}


@pytest.mark.parametrize("algorithm", COMPOSITE)
def test_composite_checksums(cluster: Cluster, s3: Any, bucket: str, algorithm: str) -> None:
    field, right = f"Checksum{algorithm}", composite(algorithm)
    complete = upload_parts(s3, bucket, algorithm, ChecksumAlgorithm=algorithm)
    # The other gateway knows only what is stored.
    s3 = cluster.client(1)
    listed = s3.list_parts(Bucket=bucket, Key="k", UploadId=complete["UploadId"])
    assert listed["ChecksumAlgorithm"] == algorithm
    assert [part[field] for part in listed["Parts"]] == [checksum(algorithm, part) for part in PARTS]
    wrong = checksum(algorithm, b"other")
    for stated in [wrong, f"{wrong}-2", f"{right}-3"]:
        assert refused(s3.complete_multipart_upload, **complete, **{field: stated}) == BAD_DIGEST
    assert s3.complete_multipart_upload(**complete, **{field: right})[field] == f"{right}-2"
    # A repeated request is checked too.
    s3.complete_multipart_upload(**complete, **{field: f"{right}-2"})
    assert refused(s3.complete_multipart_upload, **complete, **{field: wrong}) == BAD_DIGEST

    assert stored_checksums(s3, bucket, "k") == {algorithm: f"{right}-2", "Type": "COMPOSITE"}
    assert stored_checksums(s3, bucket, "k", PartNumber=2)[algorithm] == checksum(algorithm, PARTS[1])
    attributes = s3.get_object_attributes(Bucket=bucket, Key="k", ObjectAttributes=["Checksum"])
    assert attributes["Checksum"] == {field: right, "ChecksumType": "COMPOSITE"}
    whole = {algorithm: checksum(algorithm, b"".join(PARTS)), "Type": "FULL_OBJECT"}
    for options in [{}, {"ChecksumAlgorithm": algorithm}]:
        s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/k", **options)
        assert stored_checksums(s3, bucket, "copy") == whole


@pytest.mark.parametrize("kind", ["COMPOSITE", "FULL_OBJECT"])
def test_the_crc_of_all_bytes_is_verified(s3: Any, bucket: str, kind: str) -> None:
    complete = upload_parts(s3, bucket, "CRC32", ChecksumAlgorithm="CRC32", ChecksumType=kind)
    assert refused(s3.complete_multipart_upload, **complete, ChecksumCRC32="AAAAAA==") == BAD_DIGEST
    s3.complete_multipart_upload(**complete, ChecksumCRC32=checksum("CRC32", b"".join(PARTS)))


def test_a_checksum_that_cannot_be_verified_is_refused(s3: Any, bucket: str) -> None:
    complete = upload_parts(s3, bucket, "CRC32")
    wrong = checksum("CRC64NVME", b"other")
    assert refused(s3.complete_multipart_upload, **complete, ChecksumCRC64NVME=wrong) == (400, "InvalidRequest")
    s3.complete_multipart_upload(**complete)


def test_object_attributes_page_through_parts(s3: Any, bucket: str) -> None:
    s3.complete_multipart_upload(**upload_parts(s3, bucket, "CRC32", ChecksumAlgorithm="CRC32"))

    def page(**options: int) -> tuple[list[int], int, bool]:
        found = s3.get_object_attributes(Bucket=bucket, Key="k", ObjectAttributes=["ObjectParts"], **options)
        parts = found["ObjectParts"]
        return [part["PartNumber"] for part in parts["Parts"]], parts["NextPartNumberMarker"], parts["IsTruncated"]

    assert page() == ([1, 2], 2, False)
    assert page(MaxParts=1) == ([1], 1, True)
    assert page(MaxParts=1, PartNumberMarker=1) == ([2], 2, False)


def test_request_documents_take_every_algorithm(s3: Any, bucket: str) -> None:
    for algorithm in ["SHA512", "XXHASH64", "XXHASH3", "XXHASH128"]:
        s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "k"}]}, ChecksumAlgorithm=algorithm)
