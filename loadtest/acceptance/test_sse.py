"""S3's server-side encryption: SSE-S3, SSE-KMS, SSE-C, a bucket's default, and policies that require them."""

import base64
import hashlib
import io
import json
import os
import pathlib
import socket
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlencode

import pytest
from botocore.exceptions import ClientError
from callers import Caller, document, http, rule, status
from conftest import Cluster
from console_http import console, fetch, sign_in
from test_conditions import refused
from test_signatures import SINGLE, configured

SSE = "x-amz-server-side-encryption"
INVALID, BAD_REQUEST = (400, "InvalidArgument"), (400, "InvalidRequest")
DENIED, LACKING = (403, "AccessDenied"), (501, "NotImplemented")
PART = 5 << 20
Options = dict[str, Any]


def b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def customer(key: bytes) -> Options:
    md5 = hashlib.md5(key).digest()
    return {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": b64(key), "SSECustomerKeyMD5": b64(md5)}


KEY, OTHER_KEY = customer(hashlib.sha256(b"one").digest()), customer(hashlib.sha256(b"two").digest())
KEY_HEADERS = {
    f"{SSE}-customer-algorithm": "AES256",
    f"{SSE}-customer-key": KEY["SSECustomerKey"],
    f"{SSE}-customer-key-md5": KEY["SSECustomerKeyMD5"],
}
AES256 = {"ServerSideEncryption": "AES256"}
KMS = {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": "alias/photos", "BucketKeyEnabled": True}
MODES: dict[str, Options] = {"none": {}, "AES256": AES256, "kms": KMS, "customer": KEY}
BLOCKED = {"BlockedEncryptionTypes": {"EncryptionType": ["SSE-C"]}}


def key_of(mode: Options) -> Options:
    """What requests on an existing object or upload must send."""
    return mode if "SSECustomerKey" in mode else {}


def source_key_of(mode: Options) -> Options:
    return {f"CopySource{name}": value for name, value in key_of(mode).items()}


def reported(response: Options) -> Options:
    return {name: value for name, value in response.items() if name.startswith(("SSE", "ServerSide", "BucketKey"))}


def expected(mode: Options) -> Options:
    """What an encrypted cluster reports for an object that was written with this mode."""
    return {name: value for name, value in mode.items() if name != "SSECustomerKey"} or AES256


def read(s3: Any, bucket: str, key: str, mode: Options, **options: Any) -> bytes:
    response = s3.get_object(Bucket=bucket, Key=key, **key_of(mode), **options)
    assert reported(response) == expected(mode)
    return response["Body"].read()


def set_rule(s3: Any, bucket: str, **fields: Any) -> None:
    s3.put_bucket_encryption(Bucket=bucket, ServerSideEncryptionConfiguration={"Rules": [fields]})


def get_rule(s3: Any, bucket: str) -> Options:
    (found,) = s3.get_bucket_encryption(Bucket=bucket)["ServerSideEncryptionConfiguration"]["Rules"]
    return found


def by_default(algorithm: str, **more: str) -> Options:
    return {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": algorithm, **more}}


def begin(s3: Any, bucket: str, mode: Options) -> Options:
    """Creates an upload, and returns the arguments that name it."""
    return {"Bucket": bucket, "Key": "k", "UploadId": s3.create_multipart_upload(Bucket=bucket, Key="k", **mode)["UploadId"]}


def parts(*etags: str) -> Options:
    return {"MultipartUpload": {"Parts": [{"PartNumber": number, "ETag": etag} for number, etag in enumerate(etags, 1)]}}


@pytest.mark.parametrize("size", [0, 100, (2 << 20) + 7])
@pytest.mark.parametrize("mode", MODES.values(), ids=list(MODES))
def test_an_object_is_read_back_and_reports_its_mode(s3: Any, bucket: str, mode: Options, size: int) -> None:
    data, target = os.urandom(size), {"Bucket": bucket, "Key": "k"}
    put = s3.put_object(**target, Body=data, **mode)
    assert reported(put) == reported(s3.head_object(**target, **key_of(mode))) == expected(mode)
    assert (put["ETag"].strip('"') == hashlib.md5(data).hexdigest()) == (mode is not KEY)
    assert s3.get_object_attributes(**target, ObjectAttributes=["ObjectSize"], **key_of(mode))["ObjectSize"] == size
    assert read(s3, bucket, "k", mode) == data
    if size:
        assert read(s3, bucket, "k", mode, Range=f"bytes={size // 3}-{size - 2}") == data[size // 3 : -1]


@pytest.mark.parametrize("size", [100, 300_000])
@pytest.mark.parametrize("source", MODES.values(), ids=list(MODES))
def test_a_copy_has_the_mode_of_its_own_request(s3: Any, bucket: str, source: Options, size: int) -> None:
    data = os.urandom(size)
    s3.put_object(Bucket=bucket, Key="source", Body=data, **source)
    copied = {"CopySource": f"{bucket}/source", **source_key_of(source)}
    for mode in [*MODES.values(), OTHER_KEY]:
        assert reported(s3.copy_object(Bucket=bucket, Key="k", **copied, **mode)) == expected(mode)
        assert read(s3, bucket, "k", mode) == data


def test_a_copy_onto_itself_may_change_only_the_encryption(s3: Any, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="k", Body=b"kept", Metadata={"a": "b"})
    itself, before = {"Bucket": bucket, "Key": "k", "CopySource": f"{bucket}/k"}, {}
    for mode in [AES256, KMS, KEY, OTHER_KEY, {}]:
        s3.copy_object(**itself, **source_key_of(before), **mode)
        assert read(s3, bucket, "k", mode) == b"kept"
        before = mode
    assert s3.head_object(Bucket=bucket, Key="k")["Metadata"] == {"a": "b"}
    assert refused(s3.copy_object, **itself) == BAD_REQUEST


@pytest.mark.parametrize("mode", MODES.values(), ids=list(MODES))
def test_every_step_of_an_upload_reports_its_mode(s3: Any, bucket: str, mode: Options) -> None:
    first, second = os.urandom(PART), os.urandom(200_000)
    s3.put_object(Bucket=bucket, Key="source", Body=second, **OTHER_KEY)
    created = s3.create_multipart_upload(Bucket=bucket, Key="k", **mode)
    upload = {"Bucket": bucket, "Key": "k", "UploadId": created["UploadId"], **key_of(mode)}
    sent = s3.upload_part(**upload, PartNumber=1, Body=first)
    copied = s3.upload_part_copy(**upload, PartNumber=2, CopySource=f"{bucket}/source", **source_key_of(OTHER_KEY))
    assert reported(created) == reported(sent) == reported(copied) == expected(mode)
    etags = [sent["ETag"], copied["CopyPartResult"]["ETag"]]
    assert [part["ETag"] for part in s3.list_parts(**upload)["Parts"]] == etags
    # The second one is a retry. botocore's model of this response has no fields for SSE-C.
    for _ in range(2):
        assert reported(s3.complete_multipart_upload(**upload, **parts(*etags))) == ({} if mode is KEY else expected(mode))
    assert read(s3, bucket, "k", mode) == first + second
    assert read(s3, bucket, "k", mode, PartNumber=2) == second


def test_kms_has_a_default_key_and_returns_the_context_only_to_its_writer(s3: Any, bucket: str) -> None:
    target, context = {"Bucket": bucket, "Key": "k"}, {"SSEKMSEncryptionContext": b64(b'{"app": "photos"}')}
    stored = {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": "alias/aws/s3"}
    assert reported(s3.put_object(**target, ServerSideEncryption="aws:kms", **context)) == stored | context
    assert reported(s3.head_object(**target)) == stored
    for options in [context, KMS | {"SSEKMSEncryptionContext": b64(b"[]")}, KMS | {"SSEKMSKeyId": "k" * 2049}]:
        assert refused(s3.put_object, **target, **options) == INVALID
    assert refused(s3.put_object, **target, ServerSideEncryption="aws:kms:dsse") == LACKING


def test_a_read_needs_exactly_the_objects_key(s3: Any, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="secret", Body=b"x", **KEY)
    s3.put_object(Bucket=bucket, Key="plain", Body=b"x")
    for key, sent, error in [("secret", {}, BAD_REQUEST), ("secret", OTHER_KEY, DENIED), ("plain", KEY, BAD_REQUEST)]:
        target = {"Bucket": bucket, "Key": key, **sent}
        assert refused(s3.get_object, **target) == error
        assert refused(s3.get_object_attributes, **target, ObjectAttributes=["Checksum"]) == error
        assert status(s3.head_object, **target) == error[0]
        assert refused(s3.copy_object, Bucket=bucket, Key="k", CopySource=f"{bucket}/{key}", **source_key_of(sent)) == error
    s3.put_object_tagging(Bucket=bucket, Key="secret", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    assert read(s3, bucket, "secret", KEY) == b"x"
    s3.delete_object(Bucket=bucket, Key="secret")
    assert [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket)["Contents"]] == ["plain"]


def test_parts_need_the_uploads_key_and_completion_does_not(s3: Any, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="source", Body=b"x")
    upload = begin(s3, bucket, KEY)
    for to, sent in [(upload, {}), (upload, OTHER_KEY), (begin(s3, bucket, {}), KEY)]:
        assert refused(s3.upload_part, **to, PartNumber=1, Body=b"x", **sent) == BAD_REQUEST
        assert refused(s3.upload_part_copy, **to, PartNumber=1, CopySource=f"{bucket}/source", **sent) == BAD_REQUEST
    named = parts(s3.upload_part(**upload, PartNumber=1, Body=b"part", **KEY)["ETag"])
    assert refused(s3.list_parts, **upload, **OTHER_KEY) == BAD_REQUEST
    assert refused(s3.complete_multipart_upload, **upload, **named, **OTHER_KEY) == BAD_REQUEST
    for response in [s3.list_parts(**upload)["Parts"][0], s3.complete_multipart_upload(**upload, **named)]:
        assert not [name for name in response if name.startswith("Checksum")]
    assert read(s3, bucket, "k", KEY) == b"part"


def test_forms_and_presigned_urls_take_every_mode(cluster: Cluster, s3: Any, bucket: str) -> None:
    owner, target = Caller.owner(cluster), {"Bucket": bucket, "Key": "k"}
    kms = {SSE: "aws:kms", f"{SSE}-aws-kms-key-id": "alias/photos", f"{SSE}-bucket-key-enabled": "true"}
    for mode, fields in [(AES256, {SSE: "AES256"}), (KMS, kms), (KEY, KEY_HEADERS)]:
        assert owner.post(bucket, "k", fields) == 204
        assert read(s3, bucket, "k", mode) == b"by form"
        url = owner.client().generate_presigned_url("put_object", target | mode)
        assert http("PUT", url, b"signed headers", fields)[0] == 200
        assert read(s3, bucket, "k", mode) == b"signed headers"
        # Version 2 moves the headers into the query. Only older versions of botocore do that with a customer's key.
        url = owner.client("s3").generate_presigned_url("put_object", target | mode)
        if mode is KEY:
            assert http("PUT", url, b"headers", fields)[0] == 200
            url += f"&{urlencode(fields)}"
        assert http("PUT", url, b"query")[0] == 200
        assert read(s3, bucket, "k", mode) == b"query"
    url = owner.client().generate_presigned_url("get_object", target | {"SSECustomerAlgorithm": "AES256"})
    assert http("GET", url, None, KEY_HEADERS)[::2] == (200, b"query")
    assert http("GET", owner.client().generate_presigned_url("get_object", target), None, KEY_HEADERS)[0] == 403


def test_errors_do_not_repeat_the_key(cluster: Cluster, bucket: str) -> None:
    target, wrong = {"Bucket": bucket, "Key": "k", **KEY}, Caller(cluster, cluster.s3["access_key"], "wrong")
    with pytest.raises(ClientError, match="SignatureDoesNotMatch") as error:
        wrong.client().get_object(**target)
    url = Caller.owner(cluster).client().generate_presigned_url("get_object", target)
    code, _, body = http("GET", f"{url}&{SSE}-customer-key={KEY['SSECustomerKey'][:40]}", None, KEY_HEADERS)
    assert code == 400 and KEY["SSECustomerKey"][:40] not in f"{error.value.response} {body!r}"


def test_the_buckets_default_applies_to_every_write(cluster: Cluster, s3: Any, bucket: str) -> None:
    unset = by_default("AES256") | {"BucketKeyEnabled": False}
    assert get_rule(s3, bucket) == unset
    s3.put_object(Bucket=bucket, Key="earlier", Body=b"x")
    wanted = by_default("aws:kms", KMSMasterKeyID="alias/photos") | {"BucketKeyEnabled": True}
    set_rule(s3, bucket, **wanted)
    assert get_rule(s3, bucket) == wanted
    s3.put_object(Bucket=bucket, Key="put", Body=b"x")
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/earlier")
    assert Caller.owner(cluster).post(bucket, "form") == 204
    upload = begin(s3, bucket, {})
    s3.complete_multipart_upload(**upload, **parts(s3.upload_part(**upload, PartNumber=1, Body=b"x")["ETag"]))
    for mode in [AES256, KEY]:
        assert reported(s3.put_object(Bucket=bucket, Key="own", **mode)) == expected(mode)
    s3.delete_bucket_encryption(Bucket=bucket)
    assert get_rule(s3, bucket) == unset
    for key, mode in [("put", KMS), ("copy", KMS), ("form", KMS), ("k", KMS), ("earlier", AES256)]:
        assert reported(s3.head_object(Bucket=bucket, Key=key)) == mode, key
    cluster.ctl("bucket", "set", bucket, "encryption", json.dumps({"Rules": [wanted]}))
    assert get_rule(s3, bucket) == wanted


def test_a_bucket_can_block_customer_keys(cluster: Cluster, s3: Any, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="earlier", Body=b"x", **KEY)
    upload, target = begin(s3, bucket, KEY), {"Bucket": bucket, "Key": "k"}
    copied = {"CopySource": f"{bucket}/earlier", **source_key_of(KEY)}
    set_rule(s3, bucket, **BLOCKED)
    assert get_rule(s3, bucket) == by_default("AES256") | BLOCKED | {"BucketKeyEnabled": False}
    assert refused(s3.put_object, **target, **KEY) == DENIED
    assert refused(s3.create_multipart_upload, **target, **KEY) == DENIED
    assert refused(s3.copy_object, **target, **copied, **KEY) == DENIED
    assert refused(s3.upload_part, **upload, PartNumber=1, **KEY) == DENIED
    assert Caller.owner(cluster).post(bucket, "k", KEY_HEADERS) == 403
    assert read(s3, bucket, "earlier", KEY) == b"x"
    s3.copy_object(**target, **copied)
    set_rule(s3, bucket, BlockedEncryptionTypes={"EncryptionType": ["NONE"]})
    s3.put_object(**target, **KEY)


@pytest.mark.parametrize(
    ("condition", "mode", "fields", "other"),
    [
        ({"Null": {f"s3:{SSE}": "true"}}, AES256, {SSE: "AES256"}, KEY),
        ({"StringNotEquals": {f"s3:{SSE}": "aws:kms"}}, KMS, {SSE: "aws:kms"}, AES256),
        (
            {"StringNotEquals": {f"s3:{SSE}-aws-kms-key-id": "alias/photos"}},
            KMS,
            {SSE: "aws:kms", f"{SSE}-aws-kms-key-id": "alias/photos"},
            KMS | {"SSEKMSKeyId": "other"},
        ),
        ({"Null": {f"s3:{SSE}-customer-algorithm": "true"}}, KEY, KEY_HEADERS, KMS),
    ],
    ids=["any", "kms", "key id", "customer"],
)
def test_a_policy_can_require_a_mode(
    cluster: Cluster, s3: Any, bucket: str, condition: Options, mode: Options, fields: dict[str, str], other: Options
) -> None:
    s3.put_object(Bucket=bucket, Key="source", Body=b"x")
    s3.put_bucket_policy(Bucket=bucket, Policy=document(rule("Deny", None, "s3:PutObject", f"{bucket}/*", **condition)))
    for sent, code in [({}, 403), (other, 403), (mode, 200)]:
        target = {"Bucket": bucket, "Key": "k", **sent}
        assert status(s3.put_object, **target) == code
        assert status(s3.copy_object, **target, CopySource=f"{bucket}/source") == code
        assert status(s3.create_multipart_upload, **target) == code
    assert [Caller.owner(cluster).post(bucket, "k", form) for form in ({}, fields)] == [403, 204]
    upload = begin(s3, bucket, mode) | key_of(mode)
    s3.upload_part_copy(**upload, PartNumber=1, CopySource=f"{bucket}/source")
    s3.complete_multipart_upload(**upload, **parts(s3.upload_part(**upload, PartNumber=1, Body=b"part")["ETag"]))
    assert read(s3, bucket, "k", mode) == b"part"


def test_the_check_at_creation_waives_no_other_condition(cluster: Cluster, s3: Any, bucket: str) -> None:
    guest, upload = Caller.with_rights(cluster, bucket), begin(s3, bucket, AES256)
    for network, code in [("127.0.0.0/8", 200), ("192.0.2.0/24", 403)]:
        condition = {"StringEquals": {f"s3:{SSE}": "AES256"}, "IpAddress": {"aws:SourceIp": network}}
        allowed = rule("Allow", guest, "s3:PutObject", f"{bucket}/*", **condition)
        s3.put_bucket_policy(Bucket=bucket, Policy=document(allowed))
        assert status(guest.client().upload_part, **upload, PartNumber=1, Body=b"x") == code


def test_the_console_says_that_it_lacks_the_key(cluster: Cluster, s3: Any, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="secret", Body=b"x", **KEY)
    s3.put_object(Bucket=bucket, Key="plain", Body=b"x")
    cookie, link = sign_in(cluster), json.dumps({"bucket": bucket, "object": "secret", "seconds": 60}).encode()
    download = fetch(f"{console(cluster)}/s3/{bucket}/secret", cookie)
    share = fetch(f"{console(cluster)}/share", cookie, "POST", link)
    assert (download.status, share.status) == (400, 409) and b"SSE-C" in download.body and b"SSE-C" in share.body
    archive = zipfile.ZipFile(io.BytesIO(fetch(f"{console(cluster)}/archive?bucket={bucket}", cookie).body))
    assert archive.namelist() == ["plain", "hayloft-customer-keys.txt"]
    assert archive.read("hayloft-customer-keys.txt").endswith(b"\nsecret\n")


@dataclass
class Unencrypted:
    """An unencrypted cluster with a website."""

    cluster: Cluster
    s3: Any
    website: str

    def bucket(self) -> str:
        name = f"test-{os.urandom(6).hex()}"
        self.s3.create_bucket(Bucket=name)
        return name


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Unencrypted]:
    top = tmp_path_factory.mktemp("unencrypted")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    more = top / "more.toml"
    more.write_text(f'[s3_web]\nbind_addr = "127.0.0.1:{port}"\n')
    cluster = Cluster(top, encrypted=False, **SINGLE, **{"gateway-toml": more}).start()
    yield Unencrypted(cluster, cluster.client(), f"http://127.0.0.1:{port}")
    cluster.stop()


def test_an_unencrypted_cluster_claims_no_encryption(plain: Unencrypted) -> None:
    s3, bucket = plain.s3, plain.bucket()
    assert reported(s3.put_object(Bucket=bucket, Key="k")) == reported(s3.head_object(Bucket=bucket, Key="k")) == {}
    for algorithm in ["AES256", "aws:kms"]:
        with pytest.raises(ClientError, match=r"NotImplemented.*hayloft encrypt"):
            s3.put_object(Bucket=bucket, Key="k", ServerSideEncryption=algorithm)
        with pytest.raises(ClientError, match=r"NotImplemented.*hayloft encrypt"):
            set_rule(s3, bucket, **by_default(algorithm))
        setting = json.dumps({"Rules": [by_default(algorithm)]})
        result = plain.cluster.ctl("bucket", "set", bucket, "encryption", setting, check=False)
        assert result.returncode != 0 and "hayloft encrypt" in result.stdout + result.stderr
    assert refused(s3.get_bucket_encryption, Bucket=bucket) == (404, "ServerSideEncryptionConfigurationNotFoundError")
    set_rule(s3, bucket, **BLOCKED)
    assert get_rule(s3, bucket) == BLOCKED | {"BucketKeyEnabled": False}


def test_customer_keys_work_in_an_unencrypted_cluster(plain: Unencrypted) -> None:
    bucket, secret, control = plain.bucket(), os.urandom(100), os.urandom(100)
    plain.s3.put_object(Bucket=bucket, Key="control", Body=control)
    for data in [secret, secret + os.urandom(300_000)]:
        plain.s3.put_object(Bucket=bucket, Key=str(len(data)), Body=data, **KEY)
        assert read(plain.s3, bucket, str(len(data)), KEY) == data
    files = [path for path in plain.cluster.dir.rglob("*") if path.is_file()]
    marks = [control, secret, KEY["SSECustomerKey"].encode(), base64.b64decode(KEY["SSECustomerKey"])]
    assert {mark for path in files for mark in found_in(path, marks)} == {control}


def found_in(path: pathlib.Path, marks: list[bytes]) -> list[bytes]:
    """The marks that occur in the first 16 MiB of a file."""
    try:
        with path.open("rb") as file:
            start = file.read(16 << 20)
    except FileNotFoundError:  # Merged into another file meanwhile.
        return []
    return [mark for mark in marks if mark in start]


def test_a_key_is_refused_if_it_crossed_a_network_in_plaintext(own_cluster: Cluster) -> None:
    cluster = configured(own_cluster, 'trusted_proxies = ["127.0.0.1"]', before="storage_peers")
    target = {"Bucket": "inner", "Key": "k", **KEY}
    url = Caller.owner(cluster).client().generate_presigned_url("put_object", target)
    for scheme, code in [("http", 400), ("https", 200)]:
        forwarded = {"X-Forwarded-For": "192.0.2.7", "X-Forwarded-Proto": scheme}
        assert http("PUT", url, b"x", KEY_HEADERS | forwarded)[0] == code


def test_a_website_says_that_a_page_needs_its_key(plain: Unencrypted) -> None:
    bucket = plain.bucket()
    plain.cluster.ctl("bucket", "website", bucket, "on")
    plain.s3.put_object(Bucket=bucket, Key="index.html", Body=b"secret", **KEY)
    code, _, body = http("GET", f"{plain.website}/", None, {"Host": bucket, **KEY_HEADERS})
    assert code == 400 and b"SSE-C" in body


def test_encrypted_disks_count_as_aes256_only(own_cluster: Cluster) -> None:
    own_cluster.encrypted = False
    s3, bucket = configured(own_cluster, "disks_are_encrypted = true", before="s3_region").client(), "inner"
    assert get_rule(s3, bucket) == by_default("AES256") | {"BucketKeyEnabled": False}
    set_rule(s3, bucket, **by_default("AES256"))
    for mode in [{}, AES256, KEY]:
        assert reported(s3.put_object(Bucket=bucket, Key="k", Body=b"x", **mode)) == expected(mode)
        assert read(s3, bucket, "k", mode) == b"x"
    assert refused(s3.put_object, Bucket=bucket, Key="k", **KMS) == LACKING
