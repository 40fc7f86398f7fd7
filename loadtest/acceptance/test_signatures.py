"""Signature version 2, STS requests and client addresses behind a proxy."""

import http.client
import json
import pathlib
import re
import time
import urllib.parse
from email.utils import formatdate
from typing import Any

import boto3
from botocore.auth import HmacV1Auth, S3SigV4QueryAuth, SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from conftest import Cluster
from test_access import DENIED, refusal, statement

OK = (200, None)
MISMATCH = (403, "SignatureDoesNotMatch")
SINGLE = {"storage": 1, "zones": 1, "gateways": 1, "replication": 1}


def send(method: str, url: str, headers: dict[str, Any] | None = None, body: str | None = None) -> tuple[int, str | None]:
    """The status and the error code. No header is added, because version 2 signs Content-Type."""
    at = urllib.parse.urlsplit(url)
    connection = http.client.HTTPConnection(at.netloc, timeout=30)
    connection.request(method, url.split(at.netloc, 1)[1], body, headers or {})
    answer = connection.getresponse()
    code = re.search(rb"<Code>(\w+)<", answer.read())
    connection.close()
    return answer.status, code[1].decode() if code else None


def client(cluster: Cluster, service: str = "s3", session: dict[str, str] | None = None, **config: Any) -> Any:
    """A client with boto3's defaults, which presign with version 2."""
    return boto3.client(
        service,
        endpoint_url=cluster.s3["endpoints"][0],
        region_name="us-east-1",
        aws_access_key_id=session["AccessKeyId"] if session else cluster.s3["access_key"],
        aws_secret_access_key=session["SecretAccessKey"] if session else cluster.s3["secret_key"],
        aws_session_token=session["SessionToken"] if session else None,
        config=Config(**config),
    )


def credentials(cluster: Cluster) -> Credentials:
    return Credentials(cluster.s3["access_key"], cluster.s3["secret_key"])


def link(s3: Any, operation: str, seconds: int = 60, **parameters: Any) -> str:
    url: str = s3.generate_presigned_url(operation, parameters, ExpiresIn=seconds)
    assert "AWSAccessKeyId=" in url
    return url


def test_version_2_urls_carry_headers_and_tokens(cluster: Cluster, s3: Any, bucket: str) -> None:
    where = {"Bucket": bucket, "Key": "a b+ü"}
    url = link(client(cluster), "put_object", ContentType="text/x-a", Metadata={"a": "b c"}, ACL="public-read", **where)
    for headers in ({}, {"Content-Type": "text/x-a", "x-amz-meta-a": "b c"}):
        assert send("PUT", url, headers, "x") == OK
        head = s3.head_object(**where)
        assert (head["ContentType"], head["Metadata"]) == ("text/x-a", {"a": "b c"})
        assert send("GET", url.partition("?")[0]) == OK, "the ACL was applied"
        s3.delete_object(**where)
    temporary = client(cluster, session=client(cluster, "sts").get_session_token()["Credentials"])
    assert send("PUT", link(temporary, "put_object", **where), body="x") == OK
    assert send("GET", link(temporary, "list_objects", Bucket=bucket)) == OK
    assert send("GET", link(temporary, "get_object", -5, **where)) == DENIED


def test_a_version_2_url_cannot_be_changed(cluster: Cluster, s3: Any, bucket: str) -> None:
    old, where = client(cluster), {"Bucket": bucket, "Key": "a"}
    put = link(old, "put_object", Metadata={"a": "1", "b": "2"}, **where)
    for added in ("x-amz-acl=public-read", "X-Amz-Tagging=a%3Db", "content-type=text%2Fhtml", "acl", "legal-hold"):
        assert send("PUT", f"{put}&{added}", body="x") == MISMATCH, added
    for header in ("x-amz-acl", "x-amz-meta-a", "Content-Type", "x-amz-copy-source"):
        assert send("PUT", put, {header: "private"}, "x") == MISMATCH, header
    assert send("PUT", put.replace("&x-amz-meta-b=", "%0Ax-amz-meta-b:"), body="x")[0] == 400
    assert send("PUT", put, {"Authorization": "AWS a:b"}, "x") == (400, "InvalidArgument")
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 0

    assert send("GET", link(old, "get_object", **where) + "&attributes") == MISMATCH
    listing = link(old, "list_objects", Bucket=bucket).replace("encoding-type=url&", "")
    for added in ("policy", "policyStatus", "publicAccessBlock", "ownershipControls", "versions"):
        assert send("GET", f"{listing}&{added}") == MISMATCH, added
    get = link(old, "get_object", ResponseContentType="a", **where).replace("type=a", "type=a%26versionId%3Dnull")
    assert send("GET", get) == (400, "AuthorizationQueryParametersError")


def test_version_2_headers(cluster: Cluster, bucket: str) -> None:
    old = cluster.client(signature_version="s3")
    old.put_object(Bucket=bucket, Key="a", Body=b"x")
    assert [found["Key"] for found in old.list_objects(Bucket=bucket)["Contents"]] == ["a"]
    signer = HmacV1Auth(credentials(cluster))
    for date, expected in [
        (formatdate(usegmt=True), OK),
        (formatdate(time.time() - 3600), (403, "RequestTimeTooSkewed")),
        ("Mon, 01 Jan 2000 00:00:00 GMT", (403, "RequestTimeTooSkewed")),
        ("soon", DENIED),
    ]:
        signature = signer.sign_string(f"GET\n\n\n\nx-amz-date:{date}\n/{bucket}/a")
        headers = {"x-amz-date": date, "Authorization": f"AWS {cluster.s3['access_key']}:{signature}"}
        assert send("GET", f"{cluster.s3['endpoints'][0]}/{bucket}/a", headers) == expected, date


def test_a_version_4_url_without_validity_has_expired(cluster: Cluster, bucket: str) -> None:
    for seconds in (0, -7):
        request = AWSRequest("GET", f"{cluster.s3['endpoints'][0]}/{bucket}")
        S3SigV4QueryAuth(credentials(cluster), "s3", "any", expires=seconds).add_auth(request)
        assert send("GET", request.url) == DENIED


def test_sts_requests(cluster: Cluster, s3: Any, bucket: str) -> None:
    def sts(body: str, query: str = "") -> tuple[int, str | None]:
        kind = {"Content-Type": "application/x-www-form-urlencoded"}
        request = AWSRequest("POST", f"{cluster.s3['endpoints'][0]}/{query}", kind, body)
        SigV4Auth(credentials(cluster), "sts", "").add_auth(request)
        return send("POST", request.url, dict(request.headers), body)

    assert sts("Action=AssumeRole") == OK, "the region may be empty"
    assert sts("Action=GetSessionToken&Policy=%7B%7D") == (400, "InvalidArgument")
    assert sts("Action=AssumeRole", "?Policy=%7B%7D") == (400, "MalformedPolicy"), "a policy in the URL is read"
    assert sts("Action=AssumeRole&Policy=&Policy=%7B%7D") == (400, "InvalidArgument")
    s3.list_objects_v2(Bucket=bucket, ExpectedBucketOwner=client(cluster, "sts").get_caller_identity()["Account"])
    assert refusal(s3.list_objects_v2, Bucket=bucket, ExpectedBucketOwner="111111111111") == DENIED


def configured(cluster: Cluster, line: str, before: str) -> Cluster:
    """Starts a cluster with a bucket, and restarts its gateway with one more line in the configuration."""
    cluster.options |= SINGLE
    cluster.start().client().create_bucket(Bucket="inner")
    gateway = cluster.processes("gateway")[0]
    file = pathlib.Path(cluster.info["config"][gateway["name"]])
    file.write_text(file.read_text().replace(before, f"{line}\n{before}", 1))
    cluster.replace(gateway)
    return cluster


def test_version_2_can_be_switched_off(own_cluster: Cluster) -> None:
    cluster = configured(own_cluster, "signature_version_2 = false", before="s3_region")
    assert send("GET", link(client(cluster), "list_objects", Bucket="inner")) == (400, "InvalidRequest")
    assert refusal(cluster.client(signature_version="s3").list_buckets) == (400, "InvalidRequest")


def test_a_client_does_not_get_the_address_of_its_proxy(own_cluster: Cluster) -> None:
    cluster = configured(own_cluster, 'trusted_proxies = ["127.0.0.1"]', before="storage_peers")
    inside = statement("inner", "s3:ListBucket", "", Condition={"IpAddress": {"aws:SourceIp": "127.0.0.0/8"}})
    cluster.client().put_bucket_policy(Bucket="inner", Policy=json.dumps({"Version": "2012-10-17", "Statement": [inside]}))
    url = f"{cluster.s3['endpoints'][0]}/inner"
    assert send("GET", url, {"X-Forwarded-For": b"\xff, 127.0.0.9:4000"}) == OK
    for forwarded in (b"\xff, 192.0.2.1", b"192.0.2.1:4000", b"unknown", b""):
        assert send("GET", url, {"X-Forwarded-For": forwarded}) == DENIED, forwarded
